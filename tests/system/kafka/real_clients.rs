//! Kafka's clients for Python, Node.js, Go and Java, on three nodes that they log in to.
//!
//! Each client has a program in `clients`:
//!
//! - `produce TOPIC` stores 200 records in each codec, ten at a time. It prints the longest time
//!   for ten of them, except the first ones.
//! - `consume GROUP RESET COUNT TOPIC...` reads topics as a member of a group until it has `COUNT`
//!   different records, and prints them. `RESET` is Kafka's `auto.offset.reset`.
//! - `transform SOURCE TARGET` copies the records of a topic to another one in transactions until
//!   it is killed. Not all programs have it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Output;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quipu::batch::{Codec, Record};
use quipu::client::{Client, ConsumerConfig, Event, NewTopic, OffsetSpec, ProducerConfig};
use quipu_testing::load_balancer::balance;
use quipu_testing::queues::create_group_of;
use quipu_testing::tls::{admin_token, optional};
use quipu_testing::{Cluster, free_address, wait_for};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::java_clients;
use crate::programs::{self, expect_success};

const TIMEOUT: Duration = Duration::from_secs(300);
const CODECS: [&str; 5] = ["none", "gzip", "snappy", "lz4", "zstd"];
const RECORDS: usize = 200;

#[derive(Clone, Copy)]
struct Program {
    name: &'static str,
    /// The value of `group.protocol` for `consume`.
    protocol: &'static str,
    build: &'static str,
    /// The arguments of the program follow.
    run: &'static str,
    /// The values of `auto.offset.reset` that the client has.
    resets: &'static [&'static str],
}

const LIBRDKAFKA: Program = Program {
    name: "librdkafka",
    protocol: "classic",
    build: "",
    run: r#"python "$SOURCES/librdkafka.py""#,
    resets: &["earliest", "latest", "none"],
};
const KAFKA_PYTHON: Program = Program {
    name: "kafka-python",
    protocol: "classic",
    build: "",
    run: r#"python "$SOURCES/kafka_python.py""#,
    resets: &["earliest", "latest", "none"],
};
const KAFKAJS: Program = Program {
    name: "kafkajs",
    protocol: "classic",
    build: "",
    run: r#"node "$SOURCES/kafkajs.js""#,
    resets: &["earliest", "latest"],
};
const FRANZ: Program = Program {
    name: "franz-go",
    protocol: "classic",
    build: r#"
        cp "$SOURCES/franz.go" .
        test -e go.mod || go mod init clients
        go get github.com/twmb/franz-go@v1.22.6
        go mod tidy
        go build -o franz .
    "#,
    run: "./franz",
    resets: &["earliest", "latest", "none"],
};
const JAVA: Program = Program {
    name: "java",
    protocol: "classic",
    build: "",
    run: "java -Xmx128m -XX:TieredStopAtLevel=1 \
          -cp '../../kafka-java/libs/*:../../kafka-java/classes' Exchange",
    resets: &["earliest", "latest", "none"],
};

/// The last client before version 4.
const EARLIER_JAVA: Program = Program {
    run: "java -Xmx128m -XX:TieredStopAtLevel=1 \
          -cp '../../kafka-java/earlier/*:../../kafka-java/libs/*:../../kafka-java/classes' \
          Exchange",
    ..JAVA
};

impl Program {
    /// Runs a script in the directory of the program.
    async fn shell(&self, servers: &str, script: &str, arguments: &[&str]) -> Output {
        let tls = optional();
        let token = admin_token(&tls);
        let prepare = |shell: &mut Command| {
            let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/kafka/clients");
            shell.args(arguments).env("SOURCES", sources).env("SERVERS", servers);
            shell.env("CA", tls.dir.unwrap().join("ca.crt"));
            shell.env("USER_NAME", token.user()).env("TOKEN", token.reveal());
            shell.env("PROTOCOL", self.protocol);
        };
        programs::shell(&format!("kafka-clients/{}", self.name), script, TIMEOUT, prepare).await
    }

    /// Runs the program, and returns the lines that it prints.
    async fn run(&self, servers: &str, arguments: &[&str]) -> Vec<String> {
        let output = self.shell(servers, &format!(r#"{} "$@""#, self.run), arguments).await;
        let errors = String::from_utf8_lossy(&output.stderr);
        // The summary of CI has only the first lines of a message.
        let last = errors.lines().last().unwrap_or_default();
        assert!(output.status.success(), "{} {arguments:?}: {last}\n{errors}", self.name);
        String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
    }
}

/// Compiles the programs that need it.
async fn build(programs: &[Program]) {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());
    let _lock = ONE_AT_A_TIME.lock().await;
    for program in programs {
        expect_success(program.name, &program.shell("", program.build, &[]).await);
    }
}

async fn send(client: &Client, codec: Codec, topic: &str, value: &str) {
    let config = ProducerConfig { codec, ..ProducerConfig::new(topic) };
    let producer = client.producer(config).await.unwrap();
    let record = Record { value: Some(value.as_bytes()), ..Record::default() };
    producer.send(&record).await.unwrap().await.unwrap();
}

/// Reads all records of a topic, and returns them like a program.
async fn read(client: &Client, topic: &str) -> Vec<String> {
    let ends = client.list_offsets(topic, Vec::new(), OffsetSpec::Latest).await.unwrap();
    let count: u64 = ends.iter().map(|end| end.offset).sum();
    let mut consumer = client.consumer(ConsumerConfig::new(topic, OffsetSpec::Earliest));
    let mut found = Vec::new();
    while found.len() < count as usize {
        if let Event::Record(record) = consumer.next().await.unwrap() {
            found.push(format!("{topic} {}", String::from_utf8_lossy(&record.value.unwrap())));
        }
    }
    found.sort();
    found
}

/// Starts three nodes. Also returns a client and the addresses for programs.
async fn start() -> (Cluster, Client, String) {
    let mut nodes = super::prepare();
    nodes.start_all().await;
    let client = nodes.client();
    let servers = nodes.servers().join(",");
    (nodes, client, servers)
}

async fn exchange_records(programs: Vec<Program>) {
    build(&programs).await;
    let (mut nodes, client, servers) = start().await;
    for topic in programs.iter().map(|program| program.name).chain(["grpc"]) {
        client.create_topic(NewTopic::new(topic).partitions(3)).await.unwrap();
    }
    let mut expected = BTreeSet::new();
    for codec in [Codec::None, Codec::Lz4, Codec::Zstd] {
        // It is large enough that a node compresses it, unless the producer has.
        let value: String = (0..1_000).map(|number| format!("{codec:?}{number}")).collect();
        send(&client, codec, "grpc", &value).await;
        expected.insert(format!("grpc {value}"));
    }

    let produce = join_all(programs.iter().map(async |program| {
        (program.name, program.run(&servers, &["produce", program.name]).await)
    }));
    let kill = async {
        for program in &programs {
            wait_for_records(&client, program).await;
        }
        nodes.node(1).kill();
    };
    let (produced, ()) = tokio::join!(produce, kill);
    println!("{produced:?}");
    // At the start, kafka-python fails if a node refuses the connection.
    nodes.node(1).start();
    nodes.wait_until_healthy().await;

    for program in &programs {
        let values = CODECS
            .iter()
            .flat_map(|codec| (0..RECORDS).map(move |n| format!("{} {codec} {n}", program.name)));
        let stored: BTreeSet<_> = values.collect();
        let found = timeout(TIMEOUT, read(&client, program.name)).await.unwrap();
        let missing: Vec<_> = stored.iter().filter(|record| !found.contains(record)).collect();
        assert!(missing.is_empty(), "{} records are missing: {missing:?}", missing.len());
        assert_eq!(found.len(), stored.len(), "records of {} are there twice", program.name);
        expected.extend(stored);
    }
    let count = expected.len().to_string();
    let topics = programs.iter().map(|program| program.name).chain(["grpc"]);
    let topics: Vec<_> = topics.collect();
    join_all(programs.iter().map(async |program| {
        let arguments =
            [&["consume", program.name, "earliest", &count], topics.as_slice()].concat();
        let found: BTreeSet<_> = program.run(&servers, &arguments).await.into_iter().collect();
        assert!(found == expected, "{} has read other records", program.name);
    }))
    .await;
}

/// Waits until a client has stored records.
async fn wait_for_records(client: &Client, program: &Program) {
    let has_records = async || {
        let ends = client.list_offsets(program.name, Vec::new(), OffsetSpec::Latest).await.ok()?;
        ends.iter().any(|end| end.offset > 0).then_some(())
    };
    wait_for("the first records", has_records).await;
}

/// The next record of the group is deleted while no member runs.
async fn reset_offsets(programs: Vec<Program>) {
    const TOPIC: &str = "resets";
    build(&programs).await;
    let (_nodes, client, servers) = start().await;
    client.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let runs = programs
        .iter()
        .flat_map(|program| program.resets.iter().map(move |reset| (program, *reset)));
    let runs: Vec<_> = runs
        .map(|(program, reset)| (program, reset, format!("{}-{reset}", program.name)))
        .collect();
    for (_, _, group) in &runs {
        create_group_of(&client, group, &[TOPIC]).await;
    }
    for value in ["deleted", "first"] {
        send(&client, Codec::None, TOPIC, value).await;
    }
    client.delete_records(TOPIC, 0, 1).await.unwrap();
    let read = join_all(runs.iter().map(async |(program, reset, group)| {
        let found = program.run(&servers, &["consume", group, reset, "1", TOPIC]).await;
        let expected = match *reset {
            "earliest" => "resets first",
            "latest" => "resets last",
            _ => "out of range",
        };
        let has_first = found.iter().any(|record| record == "resets first");
        assert!(
            has_first == (*reset == "earliest") && found.iter().any(|record| record == expected),
            "{group}: {found:?}"
        );
    }));
    let produce = async {
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            send(&client, Codec::None, TOPIC, "last").await;
        }
    };
    tokio::select! {
        _ = read => {}
        () = produce => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn python_and_node_js_read_what_the_others_have_stored() {
    exchange_records(vec![LIBRDKAFKA, KAFKA_PYTHON, KAFKAJS]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn python_and_node_js_continue_after_deleted_records() {
    reset_offsets(vec![LIBRDKAFKA, KAFKA_PYTHON, KAFKAJS]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the compilers need minutes"]
async fn all_clients_read_what_the_others_have_stored() {
    exchange_records(all().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the compilers need minutes"]
async fn all_clients_continue_after_deleted_records() {
    reset_offsets(all().await).await;
}

/// Reads topics that have skipped up to 4 * 10^9 offsets, which one batch cannot cover.
async fn read_across_skips(programs: Vec<Program>) {
    build(&programs).await;
    let (nodes, client, servers) = start().await;
    let bucket = nodes.root().join("bucket");
    std::fs::create_dir(&bucket).unwrap();
    nodes.run(&["backup", "set", &format!("file://{}", bucket.display())]);
    let topics = ["one", "two", "three", "compacted"];
    for topic in topics {
        let policy = if topic == "compacted" { "compact" } else { "delete" };
        client
            .create_topic(NewTopic::new(topic).partitions(1).config("cleanup.policy", policy))
            .await
            .unwrap();
        quipu_testing::queues::send_one(&client, topic, "before", "before", Duration::ZERO).await;
    }
    nodes.wait_for_output(&["backup", "status"], "restorable: from").await;
    // Each restore skips further than the one before.
    for topic in topics {
        nodes.run(&["topic", "delete", topic, "--yes"]);
        nodes.run(&["backup", "restore", "--topics", topic, "--yes"]);
        quipu_testing::queues::send_one(&client, topic, "after", "after", Duration::ZERO).await;
    }

    let expected: BTreeSet<_> = topics
        .iter()
        .flat_map(|topic| [format!("{topic} before"), format!("{topic} after")])
        .collect();
    for program in programs {
        let arguments = [["consume", program.name, "earliest", "8"], topics].concat();
        let found: BTreeSet<_> = program.run(&servers, &arguments).await.into_iter().collect();
        assert_eq!(found, expected, "{}", program.name);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the compilers need minutes"]
async fn all_clients_read_across_skipped_offsets() {
    read_across_skips(all().await).await;
}

async fn all() -> Vec<Program> {
    java_clients::install().await;
    vec![LIBRDKAFKA, KAFKA_PYTHON, KAFKAJS, FRANZ, JAVA]
}

/// The new protocol of consumer groups has its own assignor.
#[tokio::test(flavor = "multi_thread")]
async fn members_share_the_partitions_with_each_assignor() {
    let (_nodes, client, servers) = start().await;
    client.create_topic(NewTopic::new("shared").partitions(3)).await.unwrap();
    join_all(["range", "roundrobin", "cooperative-sticky", "consumer"].map(async |assignor| {
        LIBRDKAFKA.run(&servers, &["share", assignor, "shared"]).await;
    }))
    .await;
}

/// Kills one node after the other, each after the former one has returned.
///
/// The pauses double after each round, up to 32 seconds. A new coordinator gives each member its
/// whole session again. So with short pauses only, a group could wait forever for a dead member.
pub(super) async fn kill_in_turn(nodes: &mut Cluster) {
    for (kills, id) in [1, 2, 3].into_iter().cycle().enumerate() {
        nodes.node(id).kill();
        tokio::time::sleep(Duration::from_secs(1)).await;
        nodes.node(id).start();
        nodes.wait_until_healthy().await;
        tokio::time::sleep(Duration::from_secs(1 << (kills / 3).min(5))).await;
    }
}

/// Checks that each partition has the records in the order in which a program has sent them, and
/// returns all of them.
async fn read_in_order(client: &Client, topic: &str) -> BTreeSet<String> {
    let ends = client.list_offsets(topic, Vec::new(), OffsetSpec::Latest).await.unwrap();
    let count: u64 = ends.iter().map(|end| end.offset).sum();
    let mut consumer = client.consumer(ConsumerConfig::new(topic, OffsetSpec::Earliest));
    let mut last = BTreeMap::new();
    let mut found = BTreeSet::new();
    for _ in 0..count {
        let Event::Record(record) = consumer.next().await.unwrap() else { panic!("a gap") };
        let value = String::from_utf8(record.value.unwrap().to_vec()).unwrap();
        let (codec, number) = value.split_once(' ').unwrap();
        let number: usize = number.parse().unwrap();
        let before = last.insert((record.partition, codec.to_owned()), number);
        assert!(before.is_none_or(|before| before < number), "{topic}: {before:?}, {value}");
        found.insert(format!("{topic} {value}"));
    }
    found
}

/// The setting through which the nodes advertise the address of a load balancer.
#[derive(Clone, Copy)]
enum Setting {
    Advertise,
    Listeners,
}

/// The clients reach the nodes only through a load balancer, while one node after the other is
/// killed.
async fn use_one_address(programs: Vec<Program>, setting: Setting) {
    build(&programs).await;
    let mut nodes = super::prepare();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut addresses = Vec::new();
    for node in nodes.iter_mut() {
        match setting {
            Setting::Advertise => {
                node.set(&format!("--advertise={address}"));
                addresses.push(node.addresses.clients);
            }
            Setting::Listeners => {
                let second = free_address();
                node.set(&format!("--listeners={second}={address}"));
                addresses.push(second);
            }
        }
    }
    tokio::spawn(balance(listener, Arc::new(std::sync::Mutex::new(addresses))));
    nodes.start_all().await;
    let client = nodes.client();
    for program in &programs {
        client.create_topic(NewTopic::new(program.name).partitions(3)).await.unwrap();
    }
    let produce = join_all(programs.iter().map(async |program| {
        (program.name, program.run(&address, &["produce", program.name]).await)
    }));
    tokio::select! {
        produced = produce => println!("{produced:?}"),
        () = kill_in_turn(&mut nodes) => {}
    }
    nodes.iter_mut().filter(|node| !node.is_running()).for_each(quipu_testing::Node::start);
    nodes.wait_until_healthy().await;
    let mut expected = BTreeMap::new();
    for program in &programs {
        let found = timeout(TIMEOUT, read_in_order(&client, program.name)).await.unwrap();
        assert_eq!(found.len(), CODECS.len() * RECORDS, "{} has lost records", program.name);
        expected.insert(program.name, found);
    }
    let with_new_protocol = |program: &Program| Program { protocol: "consumer", ..*program };
    let has_new_protocol =
        |program: &&Program| ["librdkafka", "java", "franz-go"].contains(&program.name);
    let new = programs.iter().filter(has_new_protocol).map(with_new_protocol);
    let members: Vec<_> = programs.iter().copied().chain(new).collect();
    let count = (CODECS.len() * RECORDS).to_string();
    let consume = join_all(members.iter().map(async |program| {
        let group = format!("{}-{}", program.name, program.protocol);
        let arguments = ["consume", &group, "earliest", &count, program.name];
        let found: BTreeSet<_> = program.run(&address, &arguments).await.into_iter().collect();
        assert!(found == expected[program.name], "{group} has read other records");
    }));
    tokio::select! {
        _ = consume => {}
        () = kill_in_turn(&mut nodes) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_address_is_enough_for_python_and_node_js() {
    use_one_address(vec![LIBRDKAFKA, KAFKAJS], Setting::Advertise).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_listener_is_enough_for_librdkafka() {
    use_one_address(vec![LIBRDKAFKA], Setting::Listeners).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Kafka"]
async fn a_second_listener_is_enough_for_java() {
    java_clients::install().await;
    use_one_address(vec![JAVA], Setting::Listeners).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the compilers need minutes"]
async fn one_address_is_enough_for_all_clients() {
    use_one_address(all().await, Setting::Advertise).await;
}

/// With their default settings, these libraries lose records or stop if a node redirects them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn javascript_clients_survive_drains_and_a_rolling_restart() {
    const LIBRARIES: [&str; 2] = ["kafkajs", "platformatic"];
    const PAUSE: Duration = Duration::from_secs(2);
    let (mut nodes, client, servers) = start().await;
    for name in LIBRARIES {
        client.create_topic(NewTopic::new(name).partitions(6)).await.unwrap();
    }
    let files = ["restart", "stop"].map(|name| nodes.root().join(name));
    let [restart_file, stop_file] = files.each_ref().map(|file| file.to_str().unwrap());
    let program = |name| Program { name, run: r#"node "$SOURCES/maintenance.js""#, ..KAFKAJS };
    let work = join_all(LIBRARIES.map(async |name| {
        program(name).run(&servers, &[name, name, restart_file, stop_file]).await
    }));
    let maintain = async {
        for name in LIBRARIES {
            wait_for_records(&client, &program(name)).await;
        }
        for id in 1..=3 {
            client.drain_node(id).await.unwrap();
            tokio::time::sleep(PAUSE).await;
            client.resume_node(id).await.unwrap();
            tokio::time::sleep(PAUSE).await;
        }
        std::fs::write(restart_file, "").unwrap();
        for id in 1..=3 {
            nodes.node(id).terminate().unwrap();
            // Longer than the default retries of @platformatic/kafka.
            tokio::time::sleep(3 * PAUSE).await;
            nodes.node(id).start();
            nodes.wait_until_healthy().await;
            tokio::time::sleep(PAUSE).await;
        }
        std::fs::write(stop_file, "").unwrap();
    };
    let (printed, ()) = tokio::join!(work, maintain);
    println!("{printed:?}");
}

/// The new topic does not know the producers. franz-go refuses to continue in a topic that was
/// created again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Kafka"]
async fn producers_continue_in_a_topic_that_was_created_again() {
    let mut programs = all().await;
    programs.retain(|program| program.name != FRANZ.name);
    build(&programs).await;
    let (_nodes, client, servers) = start().await;
    join_all(programs.iter().map(async |program| {
        let create = async || client.create_topic(NewTopic::new(program.name).partitions(1)).await;
        create().await.unwrap();
        let create_again = async {
            wait_for_records(&client, program).await;
            client.delete_topic(program.name).await.unwrap();
            create().await.unwrap();
        };
        let arguments = ["produce", program.name];
        tokio::join!(program.run(&servers, &arguments), create_again);
        wait_for_records(&client, program).await;
    }))
    .await;
}

/// Lets workers copy a topic, one after the other, while nodes are killed. Each worker is killed
/// when it has copied its share, usually within a transaction.
async fn transform(worker: Program) {
    const COUNT: usize = 200;
    const PARTITIONS: usize = 3;
    const WORKERS: usize = 3;
    build(&[worker]).await;
    let (mut nodes, client, servers) = start().await;
    for topic in ["source", "target"] {
        client.create_topic(NewTopic::new(topic).partitions(PARTITIONS as u32)).await.unwrap();
    }
    let producer = client.producer(ProducerConfig::new("source")).await.unwrap();
    for number in 0..COUNT {
        let value = number.to_string();
        let record = Record { value: Some(value.as_bytes()), ..Default::default() };
        for partition in 0..PARTITIONS {
            // The result is that of the last one.
            let stored = producer.send_to(partition as u32, &record).await.unwrap();
            if number + 1 == COUNT {
                stored.await.unwrap();
            }
        }
    }
    let work = async {
        let mut results = client.consumer(ConsumerConfig::new("target", OffsetSpec::Earliest));
        let mut next = [0; PARTITIONS];
        for share in 1..=WORKERS {
            let check = async {
                while next.iter().sum::<usize>() < COUNT * PARTITIONS * share / WORKERS {
                    let Event::Record(result) = results.next().await.unwrap() else {
                        panic!("a gap")
                    };
                    let next = &mut next[result.partition as usize];
                    assert_eq!(result.value.as_deref(), Some(next.to_string().as_bytes()));
                    *next += 1;
                }
            };
            tokio::select! {
                _ = worker.run(&servers, &["transform", "source", "target"]) => {
                    panic!("it has stopped")
                }
                () = check => println!("worker {share} has copied its share"),
            }
        }
    };
    tokio::select! {
        done = timeout(TIMEOUT, work) => done.expect("all records are copied"),
        () = kill_in_turn(&mut nodes) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn python_copies_each_record_once_although_nodes_and_workers_are_killed() {
    transform(LIBRDKAFKA).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the compilers need minutes"]
async fn other_clients_copy_each_record_once_although_nodes_and_workers_are_killed() {
    java_clients::install().await;
    for program in [FRANZ, JAVA, EARLIER_JAVA] {
        println!("{}", program.run);
        transform(program).await;
    }
}
