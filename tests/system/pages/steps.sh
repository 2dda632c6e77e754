# The steps that the pages describe only in words, such as "start the node on each machine".
# `run.sh` calls `prepare` once, and `before` and `after` with each command.

name=$(basename "$PAGE" .md)
declare -A pids
JAVA='java -Xmx512m -XX:TieredStopAtLevel=1'

# Repeats a command until it succeeds, for at most three minutes.
eventually() {
    local end=$((SECONDS + 180))
    until "$@" >/run/attempt 2>&1; do
        ((SECONDS < end)) || fail "no success of $*: $(tail -n 30 /run/attempt /run/*.log)"
        sleep 0.2
    done
}

ready() {
    for n in "$@"; do eventually curl --silent --show-error --fail "127.0.0.1:760$n/readyz"; done
}

# Starts a node whose ports end with N: `serve N OPTION...`.
serve() {
    QUIPU_NODE_ID=1 QUIPU_SEEDS=1@127.0.0.1:750$1 QUIPU_DATA_DIR=/var/lib/quipu${1#1} \
        QUIPU_LISTEN=127.0.0.1:740$1 \
        quipu serve --peer-listen "127.0.0.1:750$1" --http-listen "127.0.0.1:760$1" "${@:2}" \
        2>>/run/nodes.log &
    pids[$1]=$!
}

# Starts the only node of the cluster `hq` or `dr`: `serve_site NAME OPTION...`.
serve_site() {
    local n=1
    [[ $1 == hq ]] || n=2
    serve $n --cluster-name "$1" --tls-dir tls --listen 127.0.0.$n:7401 --advertise "$1-1:7401" "${@:2}"
}

# Starts some nodes of a cluster of three.
members() {
    for n in "$@"; do
        serve "$n" --node-id "$n" --rack "zone-$n" \
            --seeds 1@127.0.0.1:7501,2@127.0.0.1:7502,3@127.0.0.1:7503
    done
}

stop() { for n in "$@"; do kill -9 "${pids[$n]}" && { wait "${pids[$n]}" || true; }; done; }

fill() {
    quipu topic create orders
    quipu group create billing --topic orders --from earliest
    echo cup | quipu produce orders
    quipu consume --group billing --until-end
}

has_record() { quipu consume orders --until-end --timeout 5s | grep "$1"; }
install_library() { PYTHONPATH+=:$ROOT/src/sdk/python; }
# Other tests use the build of a library, so a page builds a copy: `copy_library NAME`.
copy_library() {
    rm src/sdk
    (cd "$ROOT" && git ls-files -z "src/sdk/$1" | xargs -0 cp --parents --target-directory ~/quipu)
}
install_packages() { PYTHONPATH+=:$ROOT/target/tools/pages-python; }

# Starts a node with users, creates a topic, and selects the context of an administrator:
# `serve_with_users [HOST]`.
serve_with_users() {
    local host=${1:-log-1}
    quipu keygen tls
    serve 1 --tls-dir tls --advertise "$host:7401" --log-format json
    ready 1
    ln -s /run/nodes.log node.log
    quipu context add prod "$host:7401" --ca tls/ca.crt --token tls/admin.token
    quipu context use prod
    quipu topic create orders
}

# Creates a key and a certificate: `certificate FILE_NAME OPTION...`.
certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc \
        -keyout "$1.key" -out "$1.crt" "${@:2}"
}

# Gives a host name a network namespace of its own, so that its node can use the same ports:
# `machine NAME NUMBER`.
machine() {
    ip netns add "$1"
    ip link add "$1" master machines up type veth peer eth0 netns "$1"
    ip -n "$1" address add "10.0.0.$2/24" dev eth0
    ip -n "$1" link set eth0 up
    ip -n "$1" link set lo up
    echo "10.0.0.$2 $1" >>/run/hosts
}

# Maven has Kafka's libraries, but not its scripts: `kafka_script NAME CLASS`.
kafka_script() {
    echo "exec $JAVA -cp '$ROOT/target/tools/kafka/*' $2 \"\$@\"" | install -D /dev/stdin "bin/$1"
}

# Starts a Kafka broker with three records, and a group that has read them.
start_kafka() {
    local java="$JAVA -cp '$ROOT/target/tools/kafka/*'"
    printf '%s\n' process.roles=broker,controller node.id=1 \
        controller.quorum.voters=1@localhost:9093 controller.listener.names=CONTROLLER \
        listeners=PLAINTEXT://kafka-1:9092,CONTROLLER://localhost:9093 \
        log.dirs=/var/lib/kafka offsets.topic.replication.factor=1 \
        offsets.topic.num.partitions=1 >kafka.properties
    eval "$java kafka.tools.StorageTool format --cluster-id quipu-manual-test-0000" \
        "--config kafka.properties"
    eval "$java kafka.Kafka kafka.properties >/run/kafka.log 2>&1 &"
    eventually kcat -L -b kafka-1:9092 -t orders
    printf 'cup\nplate\npot\n' | kcat -P -b kafka-1:9092 -t orders
    kcat -b kafka-1:9092 -X auto.offset.reset=earliest -e -G billing orders
    kafka_script connect-mirror-maker.sh org.apache.kafka.connect.mirror.MirrorMaker
}

# The tests have built the program already.
skip_build() {
    mv /run/bin/quipu target/debug
    cargo() {
        [[ $* == build ]] || { [[ $* == 'run -- demo' ]] && "$PROGRAM" demo; }
    }
}

prepare() {
    [[ $name == install ]] || mount -t tmpfs none /var/lib
    case $name in
    README) skip_build ;;
    install)
        skip_build
        ln -s "$ROOT/target/release-files" target
        # The installations must not change this machine.
        for directory in usr etc var; do
            mkdir -p /run/$directory/{upper,work}
            local layers=upperdir=/run/$directory/upper,workdir=/run/$directory/work
            mount -t overlay none -o lowerdir=/$directory,$layers /$directory
        done
        sudo() { "$@"; }
        # Podman's default runtime, crun, refuses machines that mix both versions of cgroups.
        docker() {
            podman --runtime runc --root /run/images --storage-driver vfs \
                --cgroup-manager cgroupfs --events-backend none "$@"
        }
        ;;
    rust) cd "$ROOT" && export CARGO_NET_OFFLINE=true CARGO_TARGET_DIR=$ROOT/target/tmp/pages ;;
    typescript) copy_library typescript ;;
    java)
        copy_library java
        # Maven may add the library to its repository, but only for this page.
        mkdir -p ~/.m2 /run/maven/{upper,work}
        mount -t overlay none ~/.m2 \
            -o "lowerdir=$MAVEN_FILES,upperdir=/run/maven/upper,workdir=/run/maven/work"
        export MAVEN_ARGS="--offline -Dmaven.repo.local=$HOME/.m2/repository"
        ;;
    patterns) install_library; serve 1; ready 1 ;;
    security) install_library ;;
    testing) install_library; SOURCE=$ROOT; export PYTEST_PLUGINS=quipu.testing.fixtures ;;
    schemas) install_library; install_packages; ln -s "$ROOT"/target/tools/apicurio/{*.jar,lib} . ;;
    tracing) install_library; install_packages ;;
    kafka-connect)
        echo '127.0.0.1 log-1.example.org' >>/run/hosts
        serve_with_users log-1.example.org
        kafka_script connect-distributed.sh org.apache.kafka.connect.cli.ConnectDistributed
        mkdir libs && ln -s "$ROOT"/target/tools/kafka/connect-file-*.jar libs
        ;;
    quotas | audit) serve_with_users ;;
    logins)
        serve_with_users
        certificate company -subj /CN=company
        certificate shop -subj /CN=shop.example.org -CA company.crt -CAkey company.key \
            -addext basicConstraints=CA:FALSE
        ;;
    zones) members 1 2 3; ready 1 2 3 ;;
    sizing | monitoring | upgrades | tiered-storage | snapshots | erasure) serve 1; ready 1; fill ;;
    backups) serve 1 --bucket-tail-interval 1s; ready 1; fill ;;
    disks)
        members 1 2 3; ready 1 2 3; fill; eventually has_record cup
        stop 2 3; rm -r /var/lib/quipu[23]; members 2 3
        ;;
    from-kafka) members 1 2 3; start_kafka; ready 1 2 3 ;;
    cluster)
        ip link add machines up type bridge
        ip address add 10.0.0.1/24 dev machines
        echo '10.0.0.1 log-1' >/run/hosts
        machine log-2 2
        machine log-3 3
        ;;
    standby)
        echo '127.0.0.2 dr-1' >>/run/hosts
        quipu keygen tls
        for site in hq dr; do
            quipu context add $site $site-1:7401 --ca tls/ca.crt --token tls/admin.token
        done
        serve_site hq; ready 1; stop 1
        serve_site dr --standby-peer hq-1:7401; serve_site hq --standby-peer dr-1:7401
        quipu --context hq topic create orders
        eventually quipu --context hq standby status
        ;;
    mirrors)
        echo '127.0.0.3 oslo-1' >>/run/hosts
        quipu keygen hq
        serve 1 --tls-dir hq --advertise hq-1:7401; serve 2; serve 3 --listen 127.0.0.3:7401
        ready 1 2 3
        quipu topic create orders --server oslo-1:7401
        quipu context add hq hq-1:7401 --ca hq/ca.crt --token hq/admin.token
        quipu context add branch 127.0.0.1:7402
        quipu --context hq topic create orders
        ;;
    esac
}

before() {
    case $name:$1 in
    # The dependencies of the project are downloaded already.
    rust:'cargo add quipu'*) cp "$ROOT/Cargo.lock" . ;;
    backups:'quipu backup status  '*)
        eventually sh -c 'quipu backup status | grep "restorable: from"'
        ;;
    backups:'quipu backup restore file'*)
        # The restored topic is in the bucket only after the next tail.
        eventually quipu backup restore --topics orders --time 0s --rename other --dry-run
        stop 1; rm -r /var/lib/quipu; serve 1 --bucket-tail-interval 1s; ready 1
        eventually quipu backup restore file:///var/lib/bucket --dry-run
        ;;
    snapshots:mv*) stop 1; cp -a /var/lib/quipu /var/lib/quipu-snapshot ;;
    snapshots:'quipu doctor') serve 1; ready 1; has_record cup ;;
    disks:'quipu recover --metadata'*) eventually sh -c '! curl --fail 127.0.0.1:7601/readyz' ;;
    disks:'quipu recover --all'*)
        eventually sh -c \
            'quipu node list --server 127.0.0.1:7402 && quipu node list --server 127.0.0.1:7403'
        ;;
    standby:*'standby failover'*)
        eventually quipu --context hq standby status
        stop 1; echo cup | quipu --context dr produce orders; stop 2
        serve_site hq --standby-peer dr-1:7401; ready 1
        ;;
    standby:*'diverged list'*)
        serve_site dr --standby-peer hq-1:7401
        eventually quipu --context hq standby status
        ;;
    kafka-connect:'cat copy.txt') eventually grep pot copy.txt ;;
    kafka-connect:*/offsets) eventually sh -c "$1 | grep position" ;;
    from-kafka:'quipu consume'*) eventually has_record pot ;;
    from-kafka:'quipu group describe'*)
        eventually sh -c "quipu group describe billing -o json | grep -E '\"lag\": ?0'"
        ;;
    esac
}

# Succeeds if the trace of an order has an event: `has_event PARTITION OFFSET TEXT`.
has_event() { [[ $(quipu trace orders "$1" "$2") == *"$3"* ]]; }

after() {
    case $name:$1 in
    # A person needs longer for the next command than a node needs to start, or to elect a leader.
    *:'quipu dev &'*) eventually quipu topic list ;;
    webhooks:'python shipping.py'*) eventually curl 127.0.0.1:8000 ;;
    webhooks:*'quipu produce'*) eventually has_event 0 0 finished ;;
    schemas:java*) eventually curl --fail 127.0.0.1:8080/health/ready ;;
    kafka-connect:bin/connect*) eventually curl --fail 127.0.0.1:8083/health ;;
    tracing:'quipu serve'*) eventually quipu topic list ;;
    python:'python invoices.py'*) eventually quipu topic describe invoices ;;
    tutorial:'start_node '*) ready 1 2 3 ;;
    security:'quipu keygen tls') serve 1 --tls-dir tls --advertise log-1:7401; ready 1 ;;
    logins:'cp company.crt'*)
        eventually curl --fail -k --cert shop.crt --key shop.key https://log-1:7401/topics/orders
        ;;
    audit:'quipu topic delete'*) eventually grep DeleteTopic /run/nodes.log ;;
    zones:*'quipu produce'*)
        eventually sh -c "quipu topic describe orders | grep -E '^ +0 +1 +[0-9]+ +1,2,3 +- '"
        ;;
    disks:'quipu recover --all'*) eventually has_record cup ;;
    cluster:'quipu serve'*)
        for n in 2 3; do
            ip netns exec log-$n quipu serve --config quipu.toml --data-dir /var/lib/quipu$n \
                --node-id $n --advertise log-$n:7401 --peer-advertise log-$n:7501 \
                2>>/run/nodes.log &
        done
        for n in 1 2 3; do eventually curl --fail log-$n:7601/readyz; done
        ;;
    esac
}

[[ $name != kubernetes ]] || source "$ROOT/tests/system/pages/kubernetes-steps.sh"
