//! Real clients keep running through a switchover, a failover from a site that has gone silent, its
//! return, and the switchover back, and through restarts of nodes. Each cluster has three nodes and
//! TLS.
//!
//! Quipu's libraries know the addresses of both clusters. All other clients know only HAProxy, with
//! the configuration in `deploy`.

mod programs;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use quipu::batch::Record;
use quipu::client::{Client, NewTopic, OffsetSpec, ProducerConfig, Token};
use quipu::proto::v1::{FetchRequest, Permission};
use quipu_testing::queues::create_group_of;
use quipu_testing::users::create_user;
use quipu_testing::{Cluster, Node, Process, Wait, command, free_address, tls};
use tokio::sync::Mutex;
use tokio::time::sleep;

use self::programs::{
    ALL_OF_KAFKA, CONFLUENT, CONFLUENT_ONCE, JAVA_ONCE, KAFKAJS, Kind, Program, USUAL,
};
use crate::programs::{expect_success, script, shell};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const BUILD_TIMEOUT: Duration = Duration::from_secs(900);
/// The time limit for a client to continue. The test prints how long each one needs.
const TIMEOUT: Duration = Duration::from_secs(120);
const PACE: Duration = Duration::from_millis(50);
/// The number of inputs for transforms, which lasts for 20 minutes.
const NUMBERS: u64 = 24_000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn clients_follow_each_takeover() {
    take_over(&USUAL).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Maven"]
async fn exactly_once_jobs_of_java_and_librdkafka_follow_each_takeover() {
    take_over(&[JAVA_ONCE, CONFLUENT_ONCE, CONFLUENT]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kafka_clients_behind_the_proxy_lose_nothing_while_nodes_are_killed() {
    restart_nodes(&[CONFLUENT, CONFLUENT_ONCE, KAFKAJS], &[Node::kill]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the compilers need minutes"]
async fn all_kafka_clients_behind_the_proxy_lose_nothing_while_nodes_are_killed() {
    let terminate = |node: &mut Node| node.terminate().unwrap();
    restart_nodes(&ALL_OF_KAFKA, &[Node::kill, terminate, Node::kill]).await;
}

/// Restarts each node of a single cluster once for each way to stop it.
async fn restart_nodes(programs: &[Program], stops: &[fn(&mut Node)]) {
    let mut test = Test::start(programs, 0).await;
    test.expect_progress("the start").await;
    for stop in stops {
        for id in test.hq.ids() {
            stop(test.hq.node(id));
            test.expect_progress(&format!("the end of node {id}")).await;
            test.hq.node(id).start();
            test.hq.wait_until_healthy().await;
        }
    }
    test.expect_no_loss().await;
    test.expect_order(&test.hq).await;
}

async fn take_over(programs: &[Program]) {
    let mut test = Test::start(programs, 3).await;
    test.expect_progress("the start").await;

    test.wait_until_ready().await;
    run(&test.dr, &["standby", "switchover"]);
    test.expect_progress("the switchover").await;
    test.expect_no_loss().await;
    test.expect_order(&test.dr).await;
    let before_failover = test.results();

    // The standby misses the last records of the primary, which then stops answering anyone.
    test.wait_until_ready().await;
    test.hq.iter_mut().for_each(Node::kill);
    test.expect_progress("the loss of the standby").await;
    test.dr.iter().for_each(Node::suspend);
    test.hq.start_all().await;
    run(&test.hq, &["standby", "failover", "--yes"]);
    test.expect_progress("the failover").await;
    let may_repeat = &test.results() - &before_failover;

    test.dr.iter().for_each(Node::resume);
    test.wait_until_ready().await;
    test.expect_progress("the return").await;
    // The transforms have computed these results again.
    for program in programs.iter().filter(|it| it.kind == Kind::Transform) {
        run(&test.dr, &["standby", "diverged", "discard", "--yes", program.name]);
    }
    // The clients repeat their keys, so most topics are resent only on request.
    let resent = run(&test.dr, &["standby", "diverged", "resend", "-o", "json"]);
    let resent: serde_json::Value = serde_json::from_str(&resent).unwrap();
    for topic in resent["skipped_topics"].as_array().unwrap() {
        run(&test.dr, &["standby", "diverged", "resend", topic.as_str().unwrap()]);
    }
    test.expect_no_loss().await;

    test.wait_until_ready().await;
    run(&test.dr, &["standby", "switchover"]);
    test.expect_progress("the switchover back").await;
    test.expect_no_loss().await;
    test.expect_records_in_topics().await;
    test.expect_each_result(&test.dr, &may_repeat).await;
}

async fn build(programs: &[Program]) {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());
    let _lock = ONE_AT_A_TIME.lock().await;
    for Program { name, build, .. } in programs {
        let directory = format!("standby/{name}");
        let built = shell(&directory, build, BUILD_TIMEOUT, |shell| {
            shell.env("ROOT", ROOT).env("SOURCES", format!("{ROOT}/tests/system/standby"));
            shell.env("NAME", name);
        });
        expect_success(name, &built.await);
    }
}

/// Creates the inputs of the transforms.
async fn create_numbers(admin: &Client) {
    admin.create_topic(NewTopic::new("numbers").partitions(1)).await.unwrap();
    let producer = admin.producer(ProducerConfig::new("numbers")).await.unwrap();
    for number in 0..NUMBERS {
        let value = number.to_string();
        let record = Record { value: Some(value.as_bytes()), ..Record::default() };
        // `close` reports the failure of any record.
        drop(producer.send(&record).await.unwrap());
    }
    producer.close(TIMEOUT).await.unwrap();
}

/// Runs a command in one cluster, and returns its output.
fn run(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.try_run(arguments);
    expect_success(&arguments.join(" "), &output);
    let text = String::from_utf8(output.stdout).unwrap();
    print!("{text}");
    text
}

struct Test {
    hq: Cluster,
    dr: Cluster,
    programs: Vec<Program>,
    processes: Vec<(&'static str, Process)>,
}

impl Test {
    /// Starts the programs with the primary `hq`. Without `standby_nodes`, it has no standby.
    async fn start(programs: &[Program], standby_nodes: u64) -> Self {
        tls::require();
        build(programs).await;
        let proxy = free_address().port();
        let (mut hq, mut dr) = (Cluster::new(3), Cluster::new(standby_nodes));
        let join = |cluster: &mut Cluster, name: &str, peer: &Cluster| {
            for node in cluster.iter_mut() {
                node.set(&format!("--cluster-name={name}"));
                if standby_nodes > 0 {
                    node.set(&format!("--standby-peer={}", peer.servers().join(",")));
                }
                node.set(&format!("--advertise=localhost:{proxy}"));
            }
        };
        join(&mut hq, "hq", &dr);
        join(&mut dr, "dr", &hq);
        let mut test = Self { hq, dr, programs: Vec::new(), processes: Vec::new() };
        test.start_proxy(proxy);
        if standby_nodes > 0 {
            tokio::join!(test.hq.start_all(), test.dr.start_all());
            test.hq.wait_for_output(&["standby", "status"], "neither").await;
            run(&test.hq, &["standby", "failover", "--yes"]);
        } else {
            test.hq.start_all().await;
        }

        let admin = test.hq.client();
        let grants = [Permission::Read, Permission::Write, Permission::Group, Permission::Manage];
        let token = create_user(&admin, "shop", &grants.map(|may| (may, "*"))).await;
        fs::write(test.path("token"), token.reveal()).unwrap();
        admin.create_topic(NewTopic::new("orders").partitions(3)).await.unwrap();
        create_numbers(&admin).await;
        for program in programs {
            match program.kind {
                Kind::Library => create_group_of(&admin, program.name, &["orders"]).await,
                Kind::Stream | Kind::Transform => {
                    admin.create_topic(NewTopic::new(program.name).partitions(3)).await.unwrap();
                }
                Kind::Queue => {}
            }
        }
        // The first program starts alone. A JVM needs seconds of processor time until it connects,
        // and would miss its timeout while all the others run.
        test.start_program(programs[0], proxy, &token);
        test.expect_progress("the first start").await;
        for program in &programs[1..] {
            test.start_program(*program, proxy, &token);
        }
        test
    }

    fn path(&self, name: &str) -> PathBuf {
        self.hq.root().join(name)
    }

    fn append_to(&self, name: &str) -> File {
        File::options().create(true).append(true).open(self.path(name)).unwrap()
    }

    fn start_proxy(&mut self, port: u16) {
        let mut config = fs::read_to_string(format!("{ROOT}/deploy/haproxy.cfg")).unwrap();
        config = config.replace("bind :7401", &format!("bind 127.0.0.1:{port}"));
        for (name, cluster) in [("hq", &self.hq), ("dr", &self.dr)] {
            for Node { id, addresses, .. } in cluster.iter() {
                let own = format!("{} port {}", addresses.clients, addresses.http.port());
                config = config.replace(&format!("{name}-{id}:7401 port 7601"), &own);
            }
        }
        // These lines belong to a standby that the test does not have.
        let lines: String =
            config.split_inclusive('\n').filter(|it| !it.contains(":7401 port")).collect();
        fs::write(self.path("haproxy.cfg"), lines).unwrap();
        let mut proxy = command("haproxy");
        proxy.args(["-db", "-n", "1000", "-f"]).arg(self.path("haproxy.cfg"));
        proxy.stderr(self.append_to("haproxy.errors"));
        self.processes.push(("haproxy", Process::start(&mut proxy)));
    }

    fn start_program(&mut self, program: Program, proxy: u16, token: &Token) {
        self.programs.push(program);
        let Program { name, run, kind, .. } = program;
        let start = |arguments: &[&str]| {
            let mut shell = script(&format!("standby/{name}"), run);
            shell.env("ROOT", ROOT).env("SOURCES", format!("{ROOT}/tests/system/standby"));
            shell.env("SERVER_PROGRAM", env!("CARGO_BIN_EXE_quipu")).env("NAME", name);
            // Go takes its authorities from the second variable.
            let ca = tls::of_nodes().dir.unwrap().join("ca.crt");
            shell.env("QUIPU_CA", &ca).env("SSL_CERT_FILE", &ca);
            shell.env("QUIPU_TOKEN", self.path("token")).env("TOKEN", token.reveal());
            shell.env("PROXY", format!("localhost:{proxy}")).env_remove("PYTHONUNBUFFERED");
            shell.args(arguments).stdin(Stdio::piped()).stdout(self.append_to(name));
            Process::start(shell.stderr(self.append_to(&format!("{name}.errors"))).as_std_mut())
        };
        if kind != Kind::Library {
            let process = start(&[]);
            return self.processes.push((name, process));
        }
        let servers = [self.dr.servers(), self.hq.servers()].concat().join(",");
        let mut producer = start(&[&servers, "produce"]);
        let consumer = start(&[&servers, "consume", name, "got", "0"]);
        let (mut input, mut sent) = (producer.0.stdin.take().unwrap(), self.append_to(name));
        // A library must deliver each record that it has accepted.
        std::thread::spawn(move || {
            for number in 0.. {
                input.write_all(format!("{number}:{name}-{number}\n").as_bytes()).ok()?;
                sent.write_all(format!("sent {name}-{number}\n").as_bytes()).ok()?;
                std::thread::sleep(PACE);
            }
            Some(())
        });
        self.processes.extend([(name, producer), (name, consumer)]);
    }

    /// Returns the numbers that a program has `sent`, or `got` from itself.
    fn numbers(&self, name: &str, verb: &str) -> BTreeSet<u64> {
        let text = fs::read_to_string(self.path(name)).unwrap();
        // The last line can be incomplete.
        let complete = text.rfind('\n').map_or("", |end| &text[..end]);
        let lines = complete.lines().filter(|line| line.starts_with(verb));
        lines.filter_map(|line| number_in(line.rsplit(' ').next()?, name)).collect()
    }

    /// Waits until a condition holds for each program, and returns how long each one has needed.
    async fn wait_for_each(
        &mut self,
        what: &str,
        check: impl Fn(&Self, usize, &str) -> Result<(), String>,
    ) -> Vec<(&'static str, Duration)> {
        let (began, wait) = (Instant::now(), Wait::with_limit(what, TIMEOUT));
        let mut waiting: Vec<_> = self.programs.iter().map(|it| it.name).enumerate().collect();
        let mut times = Vec::new();
        loop {
            let mut failures = Vec::new();
            waiting.retain(|&(n, name)| {
                let result = check(self, n, name);
                times.extend(result.is_ok().then(|| (name, began.elapsed())));
                failures.extend(result.clone().err().map(|why| (name, why, self.errors(name))));
                result.is_err()
            });
            if waiting.is_empty() {
                return times;
            }
            let mut processes = self.processes.iter_mut();
            if let Some(name) = processes.find_map(|(name, it)| it.exit_status().map(|_| *name)) {
                panic!("{name} has exited before {what}: {}", self.errors(name));
            }
            wait.pause(failures).await.unwrap();
            sleep(PACE).await;
        }
    }

    fn errors(&self, name: &str) -> String {
        let text = fs::read_to_string(self.path(&format!("{name}.errors"))).unwrap();
        text[text.floor_char_boundary(text.len().saturating_sub(3_000))..].to_owned()
    }

    /// Waits until each program has received a message that it has sent after this call.
    async fn expect_progress(&mut self, event: &str) {
        // A few messages can be on their way.
        let next = |it: &Program| self.numbers(it.name, "sent").last().map_or(0, |last| last + 3);
        let next: Vec<_> = self.programs.iter().map(next).collect();
        let check = |test: &Self, n: usize, name: &str| match test.numbers(name, "got").last() {
            Some(last) if *last >= next[n] => Ok(()),
            last => Err(format!("got {last:?}, sent {:?}", test.numbers(name, "sent").last())),
        };
        let times = self.wait_for_each(&format!("progress after {event}"), check).await;
        println!("clients continue after {event}: {times:.1?}");
    }

    /// Waits until each program has received all messages that are acknowledged now.
    async fn expect_no_loss(&mut self) {
        let sent: Vec<_> = self.programs.iter().map(|it| self.numbers(it.name, "sent")).collect();
        let check = |test: &Self, n: usize, name: &str| {
            let missing = &sent[n] - &test.numbers(name, "got");
            if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?} are missing")) }
        };
        self.wait_for_each("all acknowledged messages", check).await;
    }

    /// Checks that the primary has each record that a consumer of a topic has got.
    async fn expect_records_in_topics(&self) {
        for program in self.programs.iter().filter(|it| it.kind != Kind::Queue) {
            let got = self.numbers(program.name, "got");
            let missing = &got - &stored(&self.dr, program).await.concat().into_iter().collect();
            assert!(missing.is_empty(), "the primary lacks {missing:?} of {}", program.name);
        }
    }

    /// Checks that the partitions have all acknowledged records in the order in which they were
    /// sent. Also checks the results of transforms.
    async fn expect_order(&self, primary: &Cluster) {
        for program in self.programs.iter().filter(|it| it.kind != Kind::Queue) {
            let name = program.name;
            let sent = self.numbers(name, "sent");
            let partitions = stored(primary, program).await;
            let mut found = BTreeSet::new();
            for numbers in &partitions {
                // A producer without idempotence can store a record twice.
                let firsts = numbers.iter().filter(|n| sent.contains(n) && found.insert(**n));
                let firsts: Vec<_> = firsts.collect();
                assert!(firsts.is_sorted(), "{name} has changed the order: {firsts:?}");
            }
            // The last record of a library can still be on its way.
            if program.kind != Kind::Library {
                assert!(sent == found, "{name} has lost {:?}", &sent - &found);
            }
        }
        self.expect_each_result(primary, &BTreeSet::new()).await;
    }

    /// Checks that no transform has skipped a number, and that it has repeated only those that it
    /// has in `may_repeat`.
    async fn expect_each_result(&self, primary: &Cluster, may_repeat: &BTreeSet<(&str, u64)>) {
        for program in self.programs.iter().filter(|it| it.kind == Kind::Transform) {
            let name = program.name;
            let last = *self.numbers(name, "sent").last().unwrap();
            let results = stored(primary, program).await.concat();
            for number in 0..=last {
                let count = results.iter().filter(|result| **result == number).count();
                let is_allowed = count == 1 || (count > 1 && may_repeat.contains(&(name, number)));
                assert!(is_allowed, "{name} has {count} results for {number}");
            }
        }
    }

    /// Returns the numbers that transforms have sent, each with the name of its program.
    fn results(&self) -> BTreeSet<(&'static str, u64)> {
        let mut results = BTreeSet::new();
        for Program { name, .. } in self.programs.iter().filter(|it| it.kind == Kind::Transform) {
            results.extend(self.numbers(name, "sent").into_iter().map(|number| (*name, number)));
        }
        results
    }

    async fn wait_until_ready(&self) {
        for cluster in [&self.hq, &self.dr] {
            cluster.wait_for_output(&["standby", "status"], " and ready to take over").await;
        }
    }
}

/// Returns the numbers that a program has stored in each partition of its topic.
async fn stored(cluster: &Cluster, program: &Program) -> Vec<Vec<u64>> {
    let client = cluster.client();
    let topic = if program.kind == Kind::Library { "orders" } else { program.name };
    let mut partitions = Vec::new();
    for end in client.list_offsets(topic, Vec::new(), OffsetSpec::Latest).await.unwrap() {
        let mut request = FetchRequest {
            topic: topic.to_owned(),
            partition: end.partition,
            ..Default::default()
        };
        let mut numbers = Vec::new();
        while request.offset < end.offset {
            let fetched = client.call(request.clone()).await.unwrap();
            for value in fetched.records.into_iter().filter_map(|record| record.value) {
                numbers.extend(number_in(str::from_utf8(&value).unwrap(), program.name));
            }
            request.offset = fetched.next_offset;
        }
        partitions.push(numbers);
    }
    partitions
}

/// Returns the number in a value of this program.
fn number_in(value: &str, name: &str) -> Option<u64> {
    value.strip_prefix(name)?.strip_prefix('-')?.parse().ok()
}
