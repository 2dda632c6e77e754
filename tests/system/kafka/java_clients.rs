//! Kafka's own programs: the command line, Connect and Streams.
//!
//! These tests download 100 MB and start many Java machines, so they run only at night.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use quipu::batch::Record;
use quipu::client::{Client, ConsumerConfig, Event, OffsetSpec, ProducerConfig};
use quipu::proto::v1::{AlterUserRequest, CreateTopicRequest, Quota};
use quipu_testing::{Process, Wait, cache_dir, free_address};
use rustix::process::Signal;
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::real_clients::kill_in_turn;
use super::start;
use crate::logins::Company;

/// Time for a program to start and to do its work on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(600);
const JAVA: [&str; 4] = ["-Xmx256m", "-XX:TieredStopAtLevel=1", "-cp", "libs/*:classes"];

const BUILD: &str = r#"
    cp "$SOURCES"/* .
    test -e done || {
        mvn --quiet --batch-mode dependency:copy-dependencies -DoutputDirectory=libs
        mvn --quiet --batch-mode dependency:copy \
            -Dartifact=org.apache.kafka:kafka-clients:3.9.1 -DoutputDirectory=earlier
    }
    touch done
    javac -d classes -cp 'libs/*' ./*.java
"#;
const TOOLS: &str = r#"bash -eu tools.sh "$SERVERS""#;
const TOOLS_EXPECTED: &str = "\
Created topic orders.
PartitionCount: 3
ReplicationFactor: 3
Configs: retention.ms=3600000
1
2
3
lag 0
lag 0
lag 0
billing Classic
Completed updating config for topic orders.
retention.ms=7200000
from brokers 1,2,3
stored 1000
records: 1003
1
orders-0
reset to 0
reset to 0
reset to 0
Deletion of requested consumer groups ('billing') was successful.

";

const CONSOLE: &str =
    r#"java -Xmx128m -XX:TieredStopAtLevel=1 -cp 'libs/*:classes' Console "$SERVERS""#;
const CONSOLE_EXPECTED: &str = "\
nodes: [1, 2, 3], with the controller: true
access control lists: []
features: known
configuration of a node: 1
create: done
create again: TopicExistsException
add a partition: done
configure: done
retention: 60000
topics: [orders]
replicas: [3, 3]
nodes with files: 3
ends: {orders-0=0, orders-1=0}
commit: done
groups: [billing]
state: Empty
offsets: 0
delete offsets: done
delete the group: done
delete records: done
delete the topic: done
topics: []
";

const LOGINS_EXPECTED: &str = "\
PLAIN
SCRAM-SHA-256
SCRAM-SHA-512
OAUTHBEARER
certificate with TLS 1.2
logged in again on the same connection: true
quotas: [{producer_byte_rate=1048576.0}]
SCRAM: 2
producers: 6
group: Consumer, with [orders-0]
voters: 1
reassignments: {}
";

fn directory() -> PathBuf {
    cache_dir("kafka-java")
}

/// Runs a script in the directory with the programs. Returns its output, or its errors if it fails.
pub(super) async fn shell(script: &str, servers: String) -> Result<String, String> {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/kafka/java");
    let mut shell = tokio::process::Command::new("bash");
    shell.args(["-euc", script]).current_dir(directory()).stdin(Stdio::null()).kill_on_drop(true);
    shell.env("SOURCES", sources).env("SERVERS", servers);
    let output = timeout(TIMEOUT, shell.output()).await.expect("the programs end in time").unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

/// Downloads and compiles the programs.
pub(super) async fn install() {
    static INSTALLED: OnceCell<String> = OnceCell::const_new();
    let install = async || shell(BUILD, String::new()).await.expect("Maven and javac succeed");
    INSTALLED.get_or_init(install).await;
}

/// Starts a Java program.
fn java(arguments: &[&str]) -> Process {
    let mut java = Command::new("java");
    java.args(JAVA).args(arguments).current_dir(directory());
    Process::start(java.stdin(Stdio::null()).stdout(Stdio::null()))
}

/// Reads a topic with one partition from its start until `is_last` returns true for a record.
async fn read_until(client: &Client, topic: &str, mut is_last: impl FnMut(&str, &str) -> bool) {
    let text =
        |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
    let read = async {
        let mut consumer = client.consumer(ConsumerConfig::new(topic, OffsetSpec::Earliest));
        loop {
            if let Event::Record(record) = consumer.next().await.unwrap()
                && is_last(&text(record.key.as_deref()), &text(record.value.as_deref()))
            {
                return;
            }
        }
    };
    timeout(TIMEOUT, read).await.unwrap_or_else(|_| panic!("{topic} does not get its records"));
}

async fn create(client: &Client, topic: &str) {
    let name = topic.to_owned();
    let request = CreateTopicRequest {
        name,
        partition_count: 1,
        replication_factor: 3,
        ..CreateTopicRequest::default()
    };
    client.create_topic(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Kafka, and starts many Java machines"]
async fn kafkas_command_line_works() {
    install().await;
    let (nodes, _) = start().await;
    nodes.client().delete_topic(super::TOPIC).await.unwrap();
    assert_eq!(shell(TOOLS, nodes.servers().join(",")).await.unwrap(), TOOLS_EXPECTED);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Kafka"]
async fn consoles_can_administrate_topics_and_groups() {
    install().await;
    let (nodes, _) = start().await;
    nodes.client().delete_topic(super::TOPIC).await.unwrap();
    let shown = shell(CONSOLE, nodes.servers().join(",")).await.unwrap();
    assert_eq!(shown, CONSOLE_EXPECTED);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Kafka"]
async fn the_java_client_logs_in_with_each_mechanism() {
    install().await;
    let company = Company::start().await;
    let quota = Some(Quota { write_bytes_per_second: Some(1 << 20), ..Quota::default() });
    company
        .admin
        .call(AlterUserRequest { name: "shop".to_owned(), quota, ..Default::default() })
        .await
        .unwrap();
    let variables = company.variables().map(|(name, value)| format!("{name}={value}")).join(" ");
    let script =
        format!("{variables} java {} Logins", JAVA.map(|word| format!("'{word}'")).join(" "));
    assert_eq!(shell(&script, String::new()).await.unwrap(), LOGINS_EXPECTED);
}

/// The counts are in a topic, so a program without its directory continues with them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Kafka"]
async fn a_streams_program_continues_without_its_directory() {
    install().await;
    let (nodes, _) = start().await;
    let client = nodes.client();
    create(&client, "words").await;
    create(&client, "counts").await;
    let words = client.producer(ProducerConfig::new("words")).await.unwrap();
    let servers = nodes.servers().join(",");
    for run in 1..=2 {
        let directory = nodes.root().join(format!("streams-{run}"));
        let mut program = java(&["Count", &servers, directory.to_str().unwrap(), "at_least_once"]);
        for word in ["cup", "pot", "cup"] {
            let record =
                Record { key: Some(word.as_bytes()), value: Some(b"1"), ..Record::default() };
            words.send(&record).await.unwrap().await.unwrap();
        }
        let (cups, pots) = ((2 * run).to_string(), run.to_string());
        let mut missing = vec![("cup", cups.as_str()), ("pot", pots.as_str())];
        read_until(&client, "counts", |word, count| {
            missing.retain(|expected| *expected != (word, count));
            missing.is_empty()
        })
        .await;
        program.signal(Signal::TERM);
        program.wait(TIMEOUT).unwrap();
    }
}

/// Each process has another directory, and is killed when it has counted its share.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Kafka"]
async fn a_streams_program_counts_each_record_once_although_it_and_nodes_are_killed() {
    const SHARE: usize = 300;
    install().await;
    let (mut nodes, _) = start().await;
    let client = nodes.client();
    create(&client, "words").await;
    create(&client, "counts").await;
    let words = client.producer(ProducerConfig::new("words")).await.unwrap();
    let servers = nodes.servers().join(",");
    let root = nodes.root().to_owned();
    let write = async {
        for word in ["cup", "pot"].into_iter().cycle() {
            let record =
                Record { key: Some(word.as_bytes()), value: Some(b"1"), ..Record::default() };
            words.send(&record).await.unwrap().await.unwrap();
        }
    };
    let count = async {
        let mut results = client.consumer(ConsumerConfig::new("counts", OffsetSpec::Earliest));
        let mut counts = BTreeMap::new();
        for process in 1..=4 {
            let directory = root.join(format!("streams-{process}"));
            let directory = directory.to_str().unwrap();
            let mut program = java(&["Count", &servers, directory, "exactly_once_v2"]);
            while counts.values().sum::<usize>() < SHARE * process {
                let Event::Record(result) = results.next().await.unwrap() else { panic!("a gap") };
                let count = counts.entry(result.key.unwrap()).or_default();
                *count += 1;
                assert_eq!(result.value.as_deref(), Some(count.to_string().as_bytes()));
            }
            println!("process {process} has counted its share");
            program.kill();
        }
    };
    tokio::select! {
        done = timeout(TIMEOUT, count) => done.expect("all words are counted"),
        () = write => {}
        () = kill_in_turn(&mut nodes) => {}
    }
}

/// Sends a configuration to a worker of Connect. Returns true if it accepts it.
fn configure(worker: SocketAddr) -> bool {
    let config =
        r#"{"connector.class": "Numbers", "topic": "numbers", "transaction.boundary": "interval"}"#;
    let request = format!(
        "PUT /connectors/numbers/config HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{config}",
        config.len()
    );
    let send = || {
        let mut stream = TcpStream::connect(worker)?;
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        std::io::Result::Ok(response)
    };
    send().is_ok_and(|response| response.starts_with("HTTP/1.1 20"))
}

/// Kills a worker of Connect, and then the nodes in turn. Without `exactly_once`, the next one can
/// repeat numbers.
async fn kill_a_worker(exactly_once: bool) {
    install().await;
    let (mut nodes, _) = start().await;
    let client = nodes.client();
    create(&client, "numbers").await;
    let servers = nodes.servers().join(",");
    let start_worker = |name: &str| {
        let address = free_address();
        let config = format!(
            "bootstrap.servers={servers}\nlisteners=http://{address}\ngroup.id=connect\n\
             key.converter=org.apache.kafka.connect.storage.StringConverter\n\
             value.converter=org.apache.kafka.connect.storage.StringConverter\n\
             config.storage.topic=connect-configs\noffset.storage.topic=connect-offsets\n\
             status.storage.topic=connect-status\noffset.flush.interval.ms=500\n\
             session.timeout.ms=10000\nscheduled.rebalance.max.delay.ms=1000\n\
             exactly.once.source.support={}\n",
            if exactly_once { "enabled" } else { "disabled" }
        );
        let file = nodes.root().join(name);
        std::fs::write(&file, config).unwrap();
        let class = "org.apache.kafka.connect.cli.ConnectDistributed";
        (java(&[class, file.to_str().unwrap()]), address)
    };
    // The first worker gets the connector, because it is alone.
    let (mut first, address) = start_worker("first");
    let is_configured = async || spawn_blocking(move || configure(address)).await.unwrap();
    Wait::with_limit("the start of the worker", TIMEOUT).until(is_configured).await.unwrap();
    read_until(&client, "numbers", |_, number| number == "20").await;
    let (_second, _) = start_worker("second");
    first.kill();
    let mut next = 0;
    let read = read_until(&client, "numbers", |_, number| {
        let number: u32 = number.parse().unwrap();
        assert!(number <= next, "{next} is missing");
        assert!(number == next || !exactly_once, "{number} comes twice");
        next = next.max(number + 1);
        number == 500
    });
    tokio::select! {
        () = read => {}
        () = kill_in_turn(&mut nodes) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Kafka"]
async fn connect_continues_when_a_worker_is_killed() {
    kill_a_worker(false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Kafka"]
async fn connect_stores_each_number_once_when_a_worker_is_killed() {
    kill_a_worker(true).await;
}
