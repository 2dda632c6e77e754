//! The example clients in `proto/examples`: each survives the loss of the node that it is connected to.

use std::path::PathBuf;
use std::process::Output;
use std::time::Duration;

use quipu::client::{ConsumerConfig, Event, NewTopic, OffsetSpec};
use quipu::proto::v1::CreateGroupRequest;
use quipu_testing::tls::optional;
use quipu_testing::{Cluster, wait_for};
use tokio::process::Command;
use tokio::time::timeout;

use crate::programs::{self, expect_success};

const RUN_TIMEOUT: Duration = Duration::from_secs(120);
const BUILD_TIMEOUT: Duration = Duration::from_secs(600);
/// The output of each example.
const EXPECTED: &str = "processed 100 orders\nreplayed 100 orders\n";
const TOPIC: &str = "orders";
const GROUP: &str = "billing";

/// An example with the commands that build it and run it with the addresses `$SERVERS`.
struct Example {
    name: &'static str,
    build: &'static str,
    run: &'static str,
}

/// They are built in seconds. The first one uses TLS.
const SCRIPTS: [Example; 2] = [
    Example {
        name: "python",
        build: "protoc --python_out=. --grpc_python_out=.",
        run: r#"
            export QUIPU_CA="$TLS/ca.crt" QUIPU_TOKEN="$TLS/admin.token"
            PYTHONPATH=. python "$PROTO/examples/python/orders.py" "$SERVERS"
        "#,
    },
    Example {
        name: "node",
        build: r#"node --check "$PROTO/examples/node/orders.js""#,
        run: r#"PROTOS="$PROTO" node "$PROTO/examples/node/orders.js" "$SERVERS""#,
    },
];

/// Their compilers need minutes.
const PROGRAMS: [Example; 2] = [
    Example {
        name: "go",
        build: r#"
            cp "$PROTO"/examples/go/* .
            export GOBIN="$BUILD/bin"
            go install google.golang.org/protobuf/cmd/protoc-gen-go@v1.35.2
            go install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.5.1
            PATH="$PATH:$GOBIN" protoc --go_out=. --go-grpc_out=.
            go mod tidy
            go build -o orders .
        "#,
        run: r#"./orders "$SERVERS""#,
    },
    Example {
        name: "java",
        build: r#"
            cp -r "$PROTO"/examples/java/. .
            mvn --quiet --batch-mode compile -Dprotos="$PROTO"
        "#,
        // Maven adds escape sequences to the output.
        run: r#"
            mvn --quiet --batch-mode exec:java -Dprotos="$PROTO" -Dexec.args="$SERVERS" |
                grep -oE '(processed|replayed) 100 orders'
        "#,
    },
];

/// The worker of a queue, a service that answers requests, and a saga.
const QUEUES: &str = r#"
    export PYTHONPATH=. QUIPU_SERVER=$SERVERS
    quipu() { "$QUIPU" "$@"; }
    programs=$PROTO/examples/python
    # The first lines of the programs have the commands that they need.
    eval "$(grep -hE '^(printf .*)?quipu ' "$programs"/{reply,saga,stream_worker}.py)" >&2
    python "$programs/worker.py" "$SERVERS"
    python "$programs/stream_worker.py" "$SERVERS"
    python "$programs/reply.py" "$SERVERS" &
    trap "kill $!" EXIT
    python "$programs/request.py" "$SERVERS" cup pot
    python "$programs/saga.py" "$SERVERS" | awk -F ': ' '{ s[$1] = s[$1] ", " $2 } END { for (o in s) print o ":" substr(s[o], 2) }' | sort
"#;
const QUEUES_EXPECTED: &str = "\
charged 20 orders
sent 1000 emails
a cup costs 3 EUR
a pot costs 12 EUR
order 1: reserve, charge, ship
order 2: reserve, charge, ship, refund, release
";

/// Stores the topic in a database, and kills the program in between. Ends when the database has all records.
const SINK: &str = r#"
    rm -f orders.db
    run() { PYTHONPATH=. python "$PROTO/examples/python/sink.py" "$SERVERS" orders.db & }
    count() {
        python -c 'if True:
            import sqlite3
            print(sqlite3.connect("orders.db").execute("SELECT count(*) FROM orders").fetchone()[0])'
    }
    run
    until test "$(count 2>/dev/null || echo 0)" -gt 0; do sleep 0.1; done
    kill -9 $!
    run
    until test "$(count)" -ge "$RECORDS"; do sleep 0.1; done
    kill -9 $!
    count
"#;

/// Stores an invoice for each order. The first program is killed once it has stored some.
const INVOICES: &str = r#"
    export PYTHONPATH=.
    python "$PROTO/examples/python/invoices.py" "$SERVERS" &
    "$QUIPU" consume invoices --from earliest --max-records 1 --server "$SERVERS" >/dev/null
    kill -9 $!
    exec python "$PROTO/examples/python/invoices.py" "$SERVERS"
"#;

const PROTOC: &str = r#"
    protoc() { python -m grpc_tools.protoc -I "$PROTO" "$@" "$PROTO"/quipu/v1/*.proto; }
"#;

async fn shell(name: &str, servers: &str, script: &str, limit: Duration) -> Output {
    let prepare = |shell: &mut Command| {
        shell.env("PROTO", PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("proto"));
        shell.env("TLS", optional().dir.unwrap()).env("SERVERS", servers);
        shell.env("QUIPU", env!("CARGO_BIN_EXE_quipu"));
    };
    programs::shell(&format!("examples/{name}"), script, limit, prepare).await
}

/// Runs an example, and kills the node that it is connected to: the first one.
async fn run(example: &Example, nodes: &mut Cluster) {
    let client = nodes.client();
    let servers = nodes.servers().join(",");
    let running = shell(example.name, &servers, example.run, RUN_TIMEOUT);
    let killing = async {
        let has_members = async || {
            let group = client.describe_group(GROUP).await.ok()?;
            (group.members.len() == 2).then_some(())
        };
        wait_for("two members", has_members).await;
        nodes.node(1).kill();
    };
    let (output, ()) = tokio::join!(running, killing);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(String::from_utf8_lossy(&output.stdout), EXPECTED, "{}: {errors}", example.name);
    assert!(errors.contains("joining again"), "{}: it did not use the first node", example.name);
    let members = client.describe_group(GROUP).await.unwrap().members;
    // They leave after a while, because the program has ended.
    assert!(members.len() <= 2, "{}: a member joined under another id", example.name);
}

/// Checks that each order has one invoice, although the program and a node are killed.
async fn store_invoices(nodes: &mut Cluster, orders: u64) {
    let client = nodes.client();
    client.create_topic(NewTopic::new("invoices").partitions(4)).await.unwrap();
    let group = CreateGroupRequest {
        name: "invoicing".to_owned(),
        topics: vec![TOPIC.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
    let servers = nodes.servers().join(",");
    let running = shell("python", &servers, INVOICES, RUN_TIMEOUT);
    let mut consumer = client.consumer(ConsumerConfig::new("invoices", OffsetSpec::Earliest));
    let reading = async {
        for n in 0..orders {
            if n == orders / 2 {
                nodes.node(2).kill();
            }
            let event = timeout(RUN_TIMEOUT, consumer.next()).await.expect("all invoices").unwrap();
            assert!(matches!(event, Event::Record(_)), "{event:?}");
        }
        timeout(Duration::from_secs(2), consumer.next()).await.expect_err("no invoice comes twice");
    };
    tokio::select! {
        output = running => panic!("{output:?}"),
        () = reading => {}
    }
    nodes.node(2).start();
    nodes.wait_until_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_order_service_survives_the_loss_of_a_node_in_python_and_node_js() {
    build_and_run(SCRIPTS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the compilers need minutes"]
async fn the_order_service_survives_the_loss_of_a_node_in_go_and_java() {
    build_and_run(PROGRAMS).await;
}

async fn build_and_run(examples: [Example; 2]) {
    for example in &examples {
        let build = format!("{PROTOC}\n{}", example.build);
        let output = shell(example.name, "", &build, BUILD_TIMEOUT).await;
        expect_success(&format!("the build of the example in {}", example.name), &output);
    }
    let mut nodes = Cluster::start_with(3, |node| node.set_tls(&optional())).await;
    if examples.iter().any(|example| example.name == "python") {
        let servers = nodes.servers().join(",");
        let output = shell("python", &servers, QUEUES, RUN_TIMEOUT).await;
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(String::from_utf8_lossy(&output.stdout), QUEUES_EXPECTED, "{errors}");
    }
    for example in examples {
        run(&example, &mut nodes).await;
        nodes.node(1).start();
        nodes.wait_until_healthy().await;
        if example.name == "python" {
            let ends = nodes.client().list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest).await;
            let records: u64 = ends.unwrap().iter().map(|end| end.offset).sum();
            let script = format!("RECORDS={records}\n{SINK}");
            let servers = nodes.servers().join(",");
            let output = shell("python", &servers, &script, RUN_TIMEOUT).await;
            let errors = String::from_utf8_lossy(&output.stderr);
            let stored = String::from_utf8_lossy(&output.stdout);
            assert_eq!(stored.trim(), records.to_string(), "each order is there once: {errors}");
            store_invoices(&mut nodes, records).await;
        }
        // The next example begins without members.
        let client = nodes.client();
        client.delete_group(GROUP, true).await.unwrap();
        client.delete_topic(TOPIC).await.unwrap();
    }
}
