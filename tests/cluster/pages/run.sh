# Runs the examples of a page: `run.sh readme` calls the function `readme`. Fails if that leaves out an example.

set -euo pipefail
shopt -s expand_aliases
exec 2>&1
ip link set lo up
mount -t tmpfs none /var/lib
export HOME=$EXAMPLES/home XDG_CONFIG_HOME=$EXAMPLES/home/.config PYTHONPATH=$BUILD PYTHONUNBUFFERED=1
export PATH=$HOME/target/quick:$PATH
unset "${!QUIPU_@}" http_proxy https_proxy HTTP_PROXY HTTPS_PROXY
mkdir -p "$HOME/target/quick"
cd "$HOME"
ln -s "$QUIPU" target/quick/quipu
echo '127.0.0.1 localhost log-1 log-2 log-3 hq-1 hq-2 oslo-1' >hosts
mount --bind hosts /etc/hosts

# Sets `example` to the next file that has a text, and notes that it was used.
take() {
    example=$(grep --files-with-matches --fixed-strings -- "$1" "$EXAMPLES"/*.{console,python} 2>/dev/null | sort | head -n 1) || true
    [[ $example ]] || { echo "no example has: $1" && exit 1; }
    mv "$example" "$HOME/example"
    example=$HOME/example
}

# Runs a command until its output has a text.
until_printed() {
    local text=$1 pid
    setsid "${@:2}" >printed 2>&1 &
    pid=$!
    while kill -0 $pid 2>/dev/null && ! grep --quiet -- "$text" printed; do sleep 0.1; done
    kill -- -$pid 2>/dev/null || true
    wait $pid || true
    grep -- "$text" printed || { cat printed && exit 1; }
}

# Runs the commands of the example that has a text. Those that never end must print the second text.
commands() {
    local all command
    take "$1"
    mapfile -d '' all <"$example"
    for command in "${all[@]}"; do
        echo "\$ $command"
        case $command in
        'quipu consume --group'* | 'curl -N'* | 'quipu serve'*) until_printed "$2" env "Q=${Q:-}" bash -c "$command" ;;
        *) eval "$command" ;;
        esac
    done
}

# Runs the Python example that has a text, between two other lines, until it prints the second text.
program() {
    take "$1"
    until_printed "$2" python -c "${3:-}"$'\n'"$(<"$example")"$'\n'"${4:-}"
}

# Starts a cluster of one node. Its ports end with a number, and it has the other arguments as options.
node() {
    "$QUIPU" serve --node-id 1 --seeds "1@127.0.0.1:750$1" --data-dir "$(mktemp --directory --tmpdir=.)" \
        --listen "127.0.0.1:740$1" --peer-listen "127.0.0.1:750$1" --http-listen "127.0.0.1:760$1" "${@:2}" 2>>nodes.log &
    nodes+=($!)
    curl --silent --fail --retry 60 --retry-delay 1 --retry-all-errors "127.0.0.1:760$1/readyz"
}

stop_nodes() {
    kill "${nodes[@]}"
    wait "${nodes[@]}"
    nodes=()
}

readme() {
    cargo() { quipu "${@:5}"; }
    commands 'cargo run'
    commands 'quipu dev'
    commands 'create billing' '1 pot'
    commands kcat
    commands curl
    commands 'create payments' 'charged 1 pot'
    program 'import queue, grpc' '3 bowls'
    program 'import boto3' 'charging 3 bowls'
    kill %1
    wait %1
    commands 'quipu serve'
}

clients() {
    node 1
    commands 'curl -d' c-410
    commands 'mode queue' charged
    commands 'dlq list'
    commands AWS_ENDPOINT_URL
    python -c 'import boto3; boto3.client("sqs").get_queue_url(QueueName="billing")'
    quipu topic create invoices
    quipu topic create audit
    quipu group create invoicing --topic orders --from earliest
    program transactions.Write written 'import grpc
from quipu.v1 import group_pb2, log_pb2, record_pb2, transaction_pb2, transaction_pb2_grpc
WriteRequest, ProduceRequest, CommitOffsetsRequest = transaction_pb2.WriteRequest, log_pb2.ProduceRequest, group_pb2.CommitOffsetsRequest
transactions = transaction_pb2_grpc.TransactionServiceStub(grpc.insecure_channel("127.0.0.1:7401"))
invoices = entries = record_pb2.RecordBatch(records=[record_pb2.LogRecord(value=b"x")])
member, read = "", group_pb2.OffsetCommit(topic="orders", next_offset=1)' 'print("written")'
    stop_nodes
    quipu keygen tls
    node 1 --tls-dir tls --advertise log-1:7401
    cp tls/ca.crt .
    quipu user create shop --read orders --ca ca.crt --token tls/admin.token >shop.token
    program ssl_channel_credentials listed 'import grpc
from quipu.v1 import topic_pb2, topic_pb2_grpc' 'topic_pb2_grpc.TopicServiceStub(channel).ListTopics(topic_pb2.ListTopicsRequest())
print("listed")'
}

rust() {
    local programs=$BUILD/rust/target/debug
    node 1
    quipu topic create orders
    quipu group create billing --topic orders --from earliest
    until_printed '1 jug' "$programs/readme-0"
    until_printed '2 cups' "$programs/clients-1"
    stop_nodes
    quipu keygen tls
    node 1 --tls-dir tls --advertise log-1:7401
    cp tls/ca.crt .
    export QUIPU_CA=ca.crt QUIPU_TOKEN=tls/admin.token
    quipu topic create orders
    quipu user create shop --read orders >shop.token
    until_printed orders "$programs/clients-0"
}

links() {
    node 1
    node 2
    quipu topic create orders
    export QUIPU_SERVER=127.0.0.1:7402
    commands --except
    commands 'oslo-1'
    stop_nodes
    unset QUIPU_SERVER
    quipu keygen hq
    node 1 --tls-dir hq --advertise hq-1:7401
    node 2
    quipu context add hq hq-1:7401 --ca hq/ca.crt --token hq/admin.token
    quipu context add dr 127.0.0.1:7402
    quipu context use dr
    quipu --context hq topic create orders
    commands hq.token
    until quipu link status hq | grep LIVE; do sleep 0.1; done
    commands promote
}

operations() {
    commands 'quipu serve' 'log-2\|seed'
    rm -r tls /var/lib/quipu
    # The manual says in a comment that the nodes get the directory after the first command.
    quipu() {
        command quipu "$@"
        [[ $* != 'keygen tls' ]] || node 1 --tls-dir tls --advertise log-1:7401
    }
    commands 'context add'
    unset -f quipu
    quipu topic create prices
    commands cleanup.policy
    commands 'keygen next'
    stop_nodes
    mv tmp.* /var/lib/quipu
    commands 'quipu backup'
    commands 'log stats'
    # `operations/restored.rs` runs them after it has lost the disks of a cluster.
    take 'cluster recover'
}

"$1"
! ls "$EXAMPLES"/*.{console,python} 2>/dev/null | grep .
