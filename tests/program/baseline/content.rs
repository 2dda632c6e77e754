//! The first part of a baseline: one node with TLS, a bucket and a mirror.
//!
//! [`expect`] runs against the baselines of all releases. When a later version adds a feature to
//! [`create`], `expect` must check it only in baselines that have it.

use std::fs::{self, File};
use std::io::{Seek as _, Write as _};
use std::path::Path;

use quipu::client::{Client, ClientConfig};
use quipu::proto::v1::{DescribeBucketRequest, WriteRequest};
use quipu::tls::TlsConfig;
use quipu::types::now_ms;
use quipu_testing::transactions::records;
use quipu_testing::{Addresses, Cluster, Node, command, files_in, program, tls, wait_for};

use super::archive::Unpacked;
use super::level_4;

pub const PARTS: [&str; 3] = ["data", "bucket", "tls"];
/// With this many lines of [`event`], a partition has more than one segment.
const EVENTS: usize = 1_500;

/// The only node of a cluster with TLS.
pub struct Server {
    node: Node,
    tls: TlsConfig,
}

impl Server {
    /// Starts a node with the directory `name` of an archive, or with a new one beside it.
    pub fn continuing(unpacked: &Unpacked, name: &str) -> Self {
        Self::start(unpacked.root(), name, |node| unpacked.set_clock(node))
    }

    /// Starts a node with the directories `root/name` and `root/tls`, or creates them.
    fn start(root: &Path, name: &str, change: impl FnOnce(&mut Node)) -> Self {
        let tls = tls::files(root, "tls");
        let mut node = Node::new(1, &root.join(name), Addresses::free());
        change(&mut node);
        node.set_tls(&tls);
        node.set("--bucket-tail-interval=200ms");
        node.set("--storage-compaction-delay=100ms");
        node.start();
        node.wait_until_ready();
        Self { node, tls }
    }

    /// Runs a command as the administrator, and returns its output.
    pub fn run(&self, line: &str) -> String {
        self.run_as("admin", line, "")
    }

    fn send(&self, line: &str, input: &str) {
        self.run_as("admin", line, input);
    }

    pub fn run_as(&self, user: &str, line: &str, input: &str) -> String {
        let dir = self.tls.dir.as_ref().unwrap();
        let mut file: File = tempfile::tempfile().unwrap();
        file.write_all(input.as_bytes()).unwrap();
        file.rewind().unwrap();
        let mut command = command(program());
        command.args(line.split(' ')).stdin(file);
        command.env("QUIPU_SERVER", self.node.addresses.clients.to_string());
        command.env("QUIPU_CA", dir.join("ca.crt"));
        command.env("QUIPU_TOKEN", dir.join(format!("{user}.token")));
        let output = command.output().unwrap();
        assert!(output.status.success(), "quipu {line}: {output:?}\n{}", self.node.log_tail());
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn client(&self) -> Client {
        let config = ClientConfig {
            tls: Some(tls::authorities(&self.tls)),
            token: Some(tls::admin_token(&self.tls)),
            ..ClientConfig::new([self.node.addresses.clients.to_string()])
        };
        Client::new(config).unwrap()
    }
}

fn event(number: usize) -> String {
    format!("{number:-<1000}\n")
}

/// Returns a transaction across two partitions, which the cluster applies only once.
fn transfer() -> WriteRequest {
    let part = |partition, value: &str| records("accounts", Some(partition), &[value.to_owned()]);
    let records = vec![part(0, "debit"), part(1, "credit")];
    WriteRequest { records, writer: "bank".to_owned(), number: 1, ..WriteRequest::default() }
}

/// Fills the directories [`PARTS`] below `root`.
pub async fn create(root: &Path) {
    let mut server = Server::start(root, "data", |_| {});
    fs::create_dir(root.join("bucket")).unwrap();
    server.run(&format!("backup set file://{}", root.join("bucket").display()));

    server.run("topic create events");
    server.send("produce events", &String::from_iter((0..EVENTS).map(event)));
    server.run("topic create orders --keep 100years");
    for codec in ["none", "lz4", "zstd"] {
        let line = format!("produce orders --codec {codec} --key-separator : --header shop=oslo");
        server.send(&line, &format!("{codec}:{}\n", codec.repeat(100)));
    }
    server.run("group create billing --topic orders --from earliest");
    server.run("consume --group billing --max-records 2");

    server.run("topic create accounts --partitions 2");
    server.client().call(transfer()).await.unwrap();

    server.run("queue create jobs --max-attempts 1");
    server.run("exchange create work --type topic");
    server.run("exchange bind work --queue jobs --key job.*");
    server.run("exchange publish work --key job.1 failed");
    server.run("consume --queue jobs --until-end --exec false");
    server.run("exchange publish work --key job.2 finished");
    server.run("consume --queue jobs --until-end --ack");
    server.run("exchange publish work --key job.3 waiting");

    let token = server.run("user create shop --read orders");
    tls::write(&server.tls, "shop.token", &token);

    create_compacted_topic(&server).await;
    create_mirror(&server).await;
    level_4::create(&server).await;
    wait_for_backup(&server).await;
    // The next start then recovers from the journal and the redo log.
    server.node.kill();
}

async fn create_compacted_topic(server: &Server) {
    server.run("topic create prices --config cleanup.policy=compact");
    server.send("produce prices --key-separator :", "cup:1\npot:5\ncup:2\n");
    server.run("topic alter prices --config max.compaction.lag.ms=1");
    wait_for("the compaction", async || {
        let mut files = files_in(&server.node.data_dir).into_iter();
        files.find(|file| file.to_string_lossy().contains("/compacted-"))
    })
    .await;
}

async fn create_mirror(server: &Server) {
    let origin = Cluster::start(1).await;
    origin.create("news", 1, 1).await;
    origin.client().call(records("news", Some(0), &["mirrored".to_owned()])).await.unwrap();
    server.run(&format!("link create origin --from {} --topics news", origin.servers()[0]));
    wait_for("the mirror", async || server.run("topic list").contains("news").then_some(())).await;
    wait_for("its record", async || {
        (server.run("consume news --until-end") == "mirrored\n").then_some(())
    })
    .await;
}

async fn wait_for_backup(server: &Server) {
    let (client, written_ms) = (server.client(), now_ms());
    let request = DescribeBucketRequest { with_details: true };
    wait_for("the backup", async || {
        (client.call(request).await.ok()?.newest_ms > written_ms).then_some(())
    })
    .await;
}

/// Checks that a node has all that [`create`] has stored, and continues from there.
pub async fn expect(server: &Server) {
    let events = server.run("consume events --until-end");
    assert!(events == String::from_iter((0..EVENTS).map(event)), "the events differ");
    assert_eq!(server.run("consume events --from 700 --max-records 1"), event(700));

    let order = |offset, codec: &str| format!("{offset},{codec},shop=oslo,{};", codec.repeat(100));
    let orders = server.run_as("shop", "consume orders --until-end -o %o,%k,%h,%v;", "");
    assert_eq!(orders, [order(0, "none"), order(1, "lz4"), order(2, "zstd")].concat());
    assert_eq!(server.run("consume --group billing --until-end -o %k;"), "zstd;");
    assert!(server.run("topic describe orders").contains("100years"));

    assert_eq!(server.run("consume accounts --until-end --partition 0"), "debit\n");
    assert_eq!(server.run("consume accounts --until-end --partition 1"), "credit\n");

    assert!(server.run("queue dead-letters jobs").contains("jobs/0@0"));
    server.run("exchange publish work --key job.4 new");
    assert_eq!(server.run("consume --queue jobs --until-end --ack"), "waiting\nnew\n");

    assert_eq!(server.run("consume prices --until-end -o %k:%v;"), "pot:5;cup:2;");
    assert_eq!(server.run("consume news --until-end"), "mirrored\n");
    level_4::expect(server).await;
}

/// Checks the state of the transaction coordinators, which a restore omits.
pub async fn expect_coordinators(server: &Server) {
    assert!(server.client().call(transfer()).await.unwrap().is_repeated);
}
