//! The conformance test, which is the same for all clients.
//!
//! Each client has a program. Its first argument has the addresses of the nodes, and the next ones
//! its task:
//!
//! * `produce` stores each line `KEY:VALUE` of its input in the topic `orders`, and succeeds if all
//!   are stored.
//! * `consume GROUP NAME SECONDS` prints `NAME PARTITION OFFSET VALUE` after the work on each
//!   record. A library accepts further topics as arguments.
//! * `sink GROUP` takes a second for each batch of 6,000, and prints its length as the name.
//! * `collect GROUP NAME` prints and commits manually: after 100 records, and before a revocation.
//! * `follow` prints all records in the same form, without a group.
//! * `transform GROUP TOPIC` copies each value to a topic, in a transaction with its offset.
//! * `work QUEUE TOPIC` copies each value to a topic, in a transaction with its acknowledgement.
//! * `store GROUP SOCKET` stores each record in the database of `database.py`, and starts each
//!   partition at the offset there. It fails if the callbacks for its partitions are inconsistent.
//! * `count TOPIC` appends the next two numbers to the key `counter` again and again, each time
//!   after catching up from the text of its last position. The first append requires a new key.
//! * `copy FROM TO` sends each record of a topic twice, with its offset as the message id.
//!
//! [`Tasks`] says which of them a program has, and the test omits the others. Each loop ends after
//! SIGTERM. All members of a group append to one file, so its lines have the order in which the
//! records were processed. The programs connect to host names with TLS, as a user without
//! administrative rights.

mod disconnects;
mod libraries;
mod lost_response;
mod sink;
mod slow_network;
pub(super) mod wide;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quipu::batch::{Codec, Record};
use quipu::client::{Client, OffsetSpec, ProducerConfig};
use quipu::proto::v1::{CreateGroupRequest, FetchRequest, GroupMode, Permission};
use quipu_testing::users::create_user;
use quipu_testing::{Cluster, Process, TIMEOUT, Wait, is_night, tls, wait_for};
use rustix::process::Signal;

use super::ROOT;
use crate::programs::script;

const TOPIC: &str = "orders";
const PARTITIONS: u32 = 6;
/// At 20 ms for each record, the backlog lasts while the members come and go.
const BACKLOG: usize = 20_000;

/// The program of a client.
#[derive(Clone, Copy)]
pub(super) struct Program {
    /// The directory in the cache in which the program runs.
    pub directory: &'static str,
    /// The script that starts the program.
    pub run: &'static str,
    pub tasks: Tasks,
}

/// The tasks of a program. Each set includes the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tasks {
    /// `produce` and `consume`.
    Generated,
    /// Also `follow`, `work`, `count` and `copy`.
    Thin,
    All,
}

impl Program {
    fn is_library(self) -> bool {
        self.tasks >= Tasks::Thin
    }
}

/// Runs the scenario. Its short case has a lost response and a backlog.
pub(super) async fn check(program: Program) {
    tls::require();
    lost_response::check(program).await;
    if !is_night() {
        let mut test = Test::start_on(program, Cluster::new(3)).await;
        return test.members_come_and_go_during_a_backlog().await;
    }
    // A library would connect to the advertised address, past the proxy.
    if !program.is_library() {
        disconnects::check(program).await;
    } else {
        slow_network::check(program).await;
    }
    let mut test = Test::start_on(program, Cluster::new(3)).await;
    test.members_come_and_go_during_a_backlog().await;
    if program.is_library() {
        test.check_consumers_of_library().await;
        test.records_are_written_back_unchanged().await;
    }
    if program.tasks == Tasks::All {
        test.check_batches_and_manual_commits().await;
        test.a_sink_with_its_own_offsets_stores_each_record_once().await;
    }
    test.client.delete_group("calm", false).await.unwrap();
    test.a_topic_is_created_again().await;
    test.nodes_and_members_fail().await;
}

struct Test {
    program: Program,
    cluster: Cluster,
    client: Client,
    /// The addresses for the programs.
    servers: Vec<String>,
}

/// A line of a member.
#[derive(Debug)]
struct Processed {
    member: String,
    partition: u32,
    offset: u64,
    value: String,
}

impl Test {
    async fn start_on(program: Program, mut cluster: Cluster) -> Self {
        cluster.start_all().await;
        let grants = [Permission::Read, Permission::Write, Permission::Group].map(|may| (may, "*"));
        let token = create_user(&cluster.client(), "shop", &grants).await;
        let servers = cluster
            .iter()
            .map(|node| format!("localhost:{}", node.addresses.clients.port()))
            .collect();
        let test = Self { program, client: cluster.client(), cluster, servers };
        fs::write(test.path("token"), token.reveal()).unwrap();
        test
    }

    /// A reader must not continue at its old offsets in the new topic.
    async fn a_topic_is_created_again(&self) {
        let follower = self.program.is_library().then(|| self.start("outdated", &["follow"]));
        if let Some(follower) = &follower {
            self.wait_for_records("outdated", BACKLOG).await;
            follower.signal(Signal::STOP);
        }
        self.client.delete_topic(TOPIC).await.unwrap();
        self.cluster.create(TOPIC, PARTITIONS, 3).await;
        if let Some(follower) = follower {
            follower.signal(Signal::CONT);
            assert!(!exit_of(follower).await.success());
        }
    }

    /// Fails only if the programs stand still, because their speed depends on the machine.
    async fn wait_for_records(&self, output: &str, count: usize) {
        let mut seen = 0;
        while seen < count {
            seen =
                wait_for(&format!("more than {seen} of {count} records in {output}"), async || {
                    let lines =
                        fs::read_to_string(self.path(output)).unwrap().matches('\n').count();
                    (lines > seen).then_some(lines)
                })
                .await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn members_come_and_go_during_a_backlog(&mut self) {
        self.cluster.create(TOPIC, PARTITIONS, 3).await;
        self.create_group("calm", GroupMode::Ordered).await;
        self.store_compressed_backlog().await;
        let mut members = BTreeMap::new();
        for name in ["a", "b", "c"] {
            members.insert(name, self.start("calm", &["consume", "calm", name, "0.02"]));
            self.wait_for_progress("calm", name).await;
        }
        for name in ["a", "b"] {
            leave(members.remove(name).unwrap()).await;
            self.wait_for_progress("calm", "c").await;
        }
        let fast = self.start("calm", &["consume", "calm", "d", "0"]);
        self.wait_for_progress("calm", "d").await;
        leave(members.remove("c").unwrap()).await;
        self.wait_for_records("calm", BACKLOG).await;
        self.wait_for_commits("calm").await;
        leave(fast).await;
        // A record that is skipped or repeated breaks this order, and so does a partition that two
        // members process at once.
        self.expect_each_record_once_in_order("calm", BACKLOG);
    }

    async fn nodes_and_members_fail(&mut self) {
        self.create_group("stormy", GroupMode::Ordered).await;
        let mut producer = self.start("producer", &["produce"]);
        let feeder = Feeder::start(&mut producer);
        let mut members = ["e", "f"].map(|name| self.start_member("stormy", name));
        let mut others = self.start_tasks_of_libraries().await;
        self.wait_for_members(&["e", "f"]).await;
        for id in 1..=3 {
            self.cluster.node(id).suspend();
            if id == 1 {
                // This member starts while its first address is frozen.
                members[1] = self.start_member("stormy", "f");
            }
            self.wait_for_members(&["e", "f"]).await;
            self.cluster.node(id).resume();
            self.cluster.wait_until_healthy().await;
        }
        members[0] = self.start_member("stormy", "g");
        if self.program.is_library() {
            // The former processes are killed, maybe during a transaction.
            others.splice(1.., self.start_copiers());
        }
        for id in 1..=3 {
            self.cluster.node(id).kill();
            self.wait_for_members(&["f", "g"]).await;
            if self.program.is_library() {
                self.wait_for_progress("followed", "follower").await;
            }
            self.cluster.node(id).start();
            self.cluster.wait_until_healthy().await;
        }
        let sent = feeder.stop();
        wait_for_success("the producer", producer).await;
        self.expect_stored_once(&sent).await;
        self.wait_for_commits("stormy").await;
        let processed: BTreeSet<_> =
            self.processed("stormy").into_iter().map(|it| it.value).collect();
        assert_eq!(processed, sent.iter().map(|(_, value)| value.clone()).collect());
        if self.program.is_library() {
            self.check_tasks_of_libraries(&sent).await;
        }
        for process in members.iter_mut().chain(&mut others) {
            assert_eq!(process.exit_status(), None, "a program has not survived the faults");
        }
        for process in others {
            leave(process).await;
        }
    }

    async fn start_tasks_of_libraries(&self) -> Vec<Process> {
        if !self.program.is_library() {
            return Vec::new();
        }
        for &(_, name, mode) in self.copiers() {
            self.cluster.create(name, PARTITIONS, 3).await;
            self.create_group(name, mode).await;
        }
        self.cluster.create("counted", PARTITIONS, 3).await;
        // The follower has to discover the other nodes.
        let mut processes = vec![self.start_at(&self.servers[1..2], "followed", &["follow"])];
        processes.extend(self.start_copiers());
        processes
    }

    /// Returns each task that copies the topic, the name of its group and output, and their mode.
    fn copiers(&self) -> &'static [(&'static str, &'static str, GroupMode)] {
        const COPIERS: &[(&str, &str, GroupMode)] = &[
            ("work", "worked", GroupMode::Queue),
            ("transform", "transformed", GroupMode::Ordered),
        ];
        if self.program.tasks == Tasks::All { COPIERS } else { &COPIERS[..1] }
    }

    fn start_copiers(&self) -> Vec<Process> {
        let copiers = self.copiers().iter();
        let copiers = copiers.map(|&(task, name, _)| self.start(name, &[task, name, name]));
        copiers.chain([(); 2].map(|()| self.start("counted", &["count", "counted"]))).collect()
    }

    async fn check_tasks_of_libraries(&self, sent: &[(String, String)]) {
        wait_for("all records of the follower", async || {
            self.processed("followed").len() >= sent.len()
        })
        .await;
        self.expect_each_record_once_in_order("followed", sent.len());
        let mut expected: Vec<_> = sent.iter().map(|(_, value)| value.clone()).collect();
        expected.sort();
        for &(_, name, _) in self.copiers() {
            self.wait_for_commits(name).await;
            // The transaction of an interrupted attempt holds back readers until its timeout.
            let wait = Wait::with_limit(&format!("all records in {name}"), 3 * TIMEOUT);
            wait.until(async || {
                let count = self.read(name).await.len();
                if count >= sent.len() { Ok(()) } else { Err(count) }
            })
            .await
            .unwrap();
            let mut copied: Vec<_> =
                self.read(name).await.into_iter().map(|(_, value)| value).collect();
            copied.sort();
            assert!(copied == expected, "{name} has {} records, not {}", copied.len(), sent.len());
        }
        let counted =
            Vec::from_iter(self.read("counted").await.into_iter().map(|(_, value)| value));
        assert!(counted.len() > 20 && counted.len() % 2 == 0, "{} numbers", counted.len());
        assert_eq!(counted, Vec::from_iter((0..counted.len()).map(|number| number.to_string())));
    }

    async fn create_group(&self, name: &str, mode: GroupMode) {
        let request = CreateGroupRequest {
            name: name.to_owned(),
            mode: mode.into(),
            session_timeout_ms: if name == libraries::IMPATIENT { 4_000 } else { 0 },
            topics: vec![TOPIC.to_owned()],
            start: Some(OffsetSpec::Earliest.into()),
            ..CreateGroupRequest::default()
        };
        self.client.create_group(request).await.unwrap();
    }

    async fn store_compressed_backlog(&self) {
        // The nodes compress the plain batches.
        for codec in [Codec::None, Codec::Lz4, Codec::Zstd, Codec::None] {
            let config = ProducerConfig { codec, ..ProducerConfig::new(TOPIC) };
            let producer = self.client.producer(config).await.unwrap();
            for number in 0..BACKLOG as u32 / 4 {
                let value = format!("order-{number}-of-the-backlog");
                let record = Record { value: Some(value.as_bytes()), ..Record::default() };
                drop(producer.send_to(number % PARTITIONS, &record).await.unwrap());
            }
            producer.close(Duration::MAX).await.unwrap();
        }
    }

    fn path(&self, output: &str) -> PathBuf {
        self.cluster.root().join(format!("{output}.txt"))
    }

    /// Starts the program. It appends its output to a file with the name `output`.
    fn start(&self, output: &str, arguments: &[&str]) -> Process {
        self.start_at(&self.servers, output, arguments)
    }

    fn start_at(&self, servers: &[String], output: &str, arguments: &[&str]) -> Process {
        let append =
            |name| File::options().create(true).append(true).open(self.path(name)).unwrap();
        let mut shell = script(self.program.directory, self.program.run);
        shell.env("ROOT", ROOT).arg(servers.join(",")).args(arguments);
        shell.env("QUIPU_CA", tls::of_nodes().dir.unwrap().join("ca.crt"));
        shell
            .env("QUIPU_TOKEN", self.path("token"))
            .env("SERVER_PROGRAM", env!("CARGO_BIN_EXE_quipu"));
        // With this variable, Python would write a line and its end separately.
        shell.env_remove("PYTHONUNBUFFERED");
        shell.stdin(Stdio::piped()).stdout(append(output)).stderr(append("errors"));
        Process::start(shell.as_std_mut())
    }

    fn start_member(&self, group: &str, name: &str) -> Process {
        self.start(group, &["consume", group, name, "0.002"])
    }

    fn processed(&self, output: &str) -> Vec<Processed> {
        let text = fs::read_to_string(self.path(output)).unwrap();
        // The last line can be incomplete.
        let complete = text.rfind('\n').map_or("", |end| &text[..end]);
        let parse = |line: &str| {
            let [member, partition, offset, value] = Vec::from_iter(line.split(' '))[..] else {
                panic!("an invalid line in {output}: {line}")
            };
            Processed {
                member: member.to_owned(),
                partition: partition.parse().unwrap(),
                offset: offset.parse().unwrap(),
                value: value.to_owned(),
            }
        };
        complete.lines().map(parse).collect()
    }

    /// Waits until a member has processed 20 further records.
    async fn wait_for_progress(&self, group: &str, member: &str) {
        let count = || self.processed(group).iter().filter(|it| it.member == member).count();
        let before = count();
        wait_for(&format!("records for member {member}"), async || count() >= before + 20).await;
    }

    /// Waits for new records at each member. So the producer has made progress, too.
    async fn wait_for_members(&self, members: &[&str]) {
        for member in members {
            self.wait_for_progress("stormy", member).await;
        }
    }

    async fn wait_for_commits(&self, group: &str) {
        // The backlog of a worker grows during the faults, and most of all on a slow machine. So
        // the time limit is for each step towards its end.
        let mut left = u64::MAX;
        while left > 0 {
            let wait = Wait::with_limit(&format!("the commits of {group}"), 3 * TIMEOUT);
            let smaller = wait.until(async || {
                let offsets = self.client.fetch_offsets(group, vec![]).await.unwrap_or_default();
                let lag: Option<u64> = offsets.iter().map(|found| found.lag).sum();
                lag.filter(|lag| *lag < left && !offsets.is_empty()).ok_or(offsets)
            });
            left = smaller.await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    #[track_caller]
    fn expect_each_record_once_in_order(&self, output: &str, count: usize) {
        let all = self.processed(output);
        let mut last: BTreeMap<u32, &Processed> = BTreeMap::new();
        for processed in &all {
            let before = last.insert(processed.partition, processed);
            // Aborted transactions of the producer leave gaps between the offsets.
            let is_later = before.is_none_or(|before| before.offset < processed.offset);
            assert!(is_later, "{processed:?} follows {before:?}");
        }
        assert_eq!(all.len(), count);
    }

    /// Returns the keys and values of a topic, in the order of each partition.
    async fn read(&self, topic: &str) -> Vec<(String, String)> {
        let text = |bytes: Option<bytes::Bytes>| {
            String::from_utf8(bytes.unwrap_or_default().into()).unwrap()
        };
        let mut records = Vec::new();
        for end in self.client.list_offsets(topic, Vec::new(), OffsetSpec::Latest).await.unwrap() {
            let mut request = FetchRequest {
                topic: topic.into(),
                partition: end.partition,
                ..Default::default()
            };
            while request.offset < end.offset {
                let fetched = self.client.call(request.clone()).await.unwrap();
                request.offset = fetched.next_offset;
                for record in fetched.records {
                    records.push((text(record.key), text(record.value)));
                }
            }
        }
        records
    }

    /// Checks that the topic has each record once, and the records of each key in their order.
    async fn expect_stored_once(&self, sent: &[(String, String)]) {
        let mut stored = self.read(TOPIC).await;
        let mut sent = sent.to_vec();
        for records in [&mut stored, &mut sent] {
            records.sort_by(|one, other| one.0.cmp(&other.0));
        }
        let difference = stored.iter().zip(&sent).find(|(stored, sent)| stored != sent);
        assert_eq!((difference, stored.len()), (None, sent.len()));
    }
}

impl Drop for Test {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let errors = fs::read_to_string(self.path("errors")).unwrap_or_default();
            println!("errors of the programs:\n{errors}");
        }
    }
}

async fn leave(member: Process) {
    member.signal(Signal::TERM);
    wait_for_success("a member", member).await;
}

async fn wait_for_success(what: &str, process: Process) {
    let status = exit_of(process).await;
    assert!(status.success(), "{what}: {status}");
}

async fn exit_of(mut process: Process) -> ExitStatus {
    tokio::task::spawn_blocking(move || process.wait(2 * TIMEOUT)).await.unwrap().unwrap()
}

/// Writes 40 lines a second to a producer.
struct Feeder {
    stop: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<Vec<(String, String)>>,
}

impl Feeder {
    fn start(producer: &mut Process) -> Self {
        let mut input = producer.0.stdin.take().unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut sent = Vec::new();
            while !is_stopped.load(Ordering::Relaxed) {
                // The repetitions let a producer compress even a single record.
                let value = format!("{}{}", "order-".repeat(20), sent.len());
                let key = format!("customer-{}", sent.len() % 50);
                input.write_all(format!("{key}:{value}\n").as_bytes()).expect("the producer runs");
                sent.push((key, value));
                std::thread::sleep(Duration::from_millis(25));
            }
            sent
        });
        Self { stop, thread }
    }

    /// Closes the input, and returns the key and the value of each line.
    fn stop(self) -> Vec<(String, String)> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}
