# Runs an application in the directory with Kafka's libraries. See `applications.rs`.
#
# run.sh install flink|debezium|streams
# run.sh flink SERVERS DIRECTORY
# run.sh streams SERVERS DIRECTORY
# run.sh debezium SERVERS DIRECTORY DATABASE_PORT CONNECT_PORT

sources=$(dirname "$0")
# The system kills these processes when this script ends, even if the script is killed.
child=(setpriv --pdeathsig KILL)
java=("${child[@]}" java -Xmx512m -XX:TieredStopAtLevel=1)

install() {
    setpriv --version
    test "$1" != debezium || test -x "$(pg_config --bindir)/postgres" ||
        { echo "PostgreSQL is missing" >&2; exit 1; }
    test "$1" = streams || test -e "$1.done" || {
        mvn --quiet --batch-mode --file "$sources/$1.xml" dependency:copy-dependencies \
            -DoutputDirectory="$PWD/$1"
        touch "$1.done"
    }
}

# Compiles a program, and sets the class path.
compile() {
    export CLASSPATH="$2:$directory/classes"
    javac -d "$directory/classes" "$sources/Topics.java" "$sources/$1.java"
}

flink() {
    local count=20000 end status
    compile FlinkNumbers 'flink/*'
    "${java[@]}" Topics "$servers" create numbers
    local job=(
        "${java[@]}" -Djava.io.tmpdir="$directory" FlinkNumbers "$servers" "$directory" $count
    )
    for end in BEFORE_COMMIT BEFORE_CHECKPOINT BEFORE_COMMIT; do
        status=0
        "${job[@]}" $end || status=$?
        # This is the status after SIGKILL.
        test $status = 137
    done
    "${job[@]}" FINISH
    "${java[@]}" Topics "$servers" print numbers | sort -n > "$directory/numbers"
    seq $count | diff - "$directory/numbers" >&2
    echo "each of $count numbers is in the topic once"
}

streams() {
    compile Restore 'libs/*'
    "${java[@]}" Restore "$servers" "$directory"
}

debezium() {
    local programs user=("${child[@]}")
    programs=$(pg_config --bindir)
    compile Changes 'libs/*:debezium/*'
    mkdir "$directory/database"
    # PostgreSQL refuses to run as root.
    if test "$(id -u)" = 0; then
        user+=(--reuid nobody --regid "$(id -g nobody)" --clear-groups)
        chmod a+x "$directory"
        chown nobody "$directory/database"
    fi
    "${user[@]}" "$programs/initdb" --no-sync --auth trust --username postgres \
        "$directory/database" > /dev/null
    "${user[@]}" "$programs/postgres" -D "$directory/database" -h 127.0.0.1 -p "$1" -k '' \
        -c wal_level=logical -c fsync=off > "$directory/database.log" 2>&1 &
    # SIGQUIT lets PostgreSQL release its shared memory.
    trap "kill -QUIT $! && wait $! || true" EXIT
    cat > "$directory/connect.properties" <<END
bootstrap.servers=$servers
listeners=http://127.0.0.1:$2
group.id=connect
key.converter=org.apache.kafka.connect.json.JsonConverter
key.converter.schemas.enable=false
value.converter=org.apache.kafka.connect.json.JsonConverter
value.converter.schemas.enable=false
config.storage.topic=connect-configs
offset.storage.topic=connect-offsets
status.storage.topic=connect-status
offset.flush.interval.ms=500
plugin.discovery=service_load
END
    "${java[@]}" org.apache.kafka.connect.cli.ConnectDistributed \
        "$directory/connect.properties" >&2 &
    until "$programs/pg_isready" --quiet -h 127.0.0.1 -p "$1"; do sleep 1; done
    "${java[@]}" Changes "$servers" "$1" "$2"
}

if test "$1" = install; then
    install "$2"
else
    servers=$2
    directory=$3
    "$1" "${@:4}"
fi
