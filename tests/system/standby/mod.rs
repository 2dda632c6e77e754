//! Real clients keep running through a switchover, a failover from a site that has gone silent, its
//! return, and the switchover back. Both clusters have three nodes and TLS.
//!
//! Quipu's libraries know the addresses of both clusters. All other clients know only HAProxy, with
//! the configuration in `deploy`. Each program sends numbered messages and receives them again. It
//! prints `sent NAME-NUMBER` after an acknowledgement, and `got NAME-NUMBER` for each delivery.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use quipu::client::{NewTopic, Token};
use quipu::proto::v1::{FetchRequest, Permission};
use quipu_testing::queues::create_group_of;
use quipu_testing::users::create_user;
use quipu_testing::{Cluster, Node, Process, Wait, command, free_address, tls};
use tokio::time::sleep;

use crate::programs::{expect_success, script, shell};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const BUILD_TIMEOUT: Duration = Duration::from_secs(900);
/// The time limit for a client to continue. The test prints how long each one needs.
const TIMEOUT: Duration = Duration::from_secs(120);
const PACE: Duration = Duration::from_millis(50);

/// A client, with its scripts to build and to run it.
#[derive(Clone, Copy)]
struct Program {
    name: &'static str,
    build: &'static str,
    run: &'static str,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// The driver of a library's conformance test, which uses the topic `orders`.
    Library,
    /// A program that uses the topic with its name.
    Stream,
    /// A program that declares its own queue.
    Queue,
}

const fn python(name: &'static str, kind: Kind) -> Program {
    Program { name, build: "", run: r#"exec python "$SOURCES/clients.py" "$NAME""#, kind }
}

const PROGRAMS: [Program; 8] = [
    Program {
        name: "rust",
        build: "",
        run: r#"exec "$(dirname "$SERVER_PROGRAM")/examples/driver" "$@""#,
        kind: Kind::Library,
    },
    Program {
        name: "python",
        build: "",
        run: r#"PYTHONPATH=$ROOT/src/sdk/python exec python "$SOURCES/../sdk/driver.py" "$@""#,
        kind: Kind::Library,
    },
    Program {
        name: "go",
        build: r#"go build -C "$ROOT/src/sdk/go" -o "$BUILD/driver" "$SOURCES/../sdk/driver.go""#,
        run: r#"exec ./driver "$@""#,
        kind: Kind::Library,
    },
    Program {
        name: "franz",
        build: r#"
            cp "$SOURCES/franz.go" .
            test -e go.mod || go mod init clients
            go get github.com/twmb/franz-go@v1.22.6
            go mod tidy
            go build -o franz .
        "#,
        run: "exec ./franz",
        kind: Kind::Stream,
    },
    python("confluent", Kind::Stream),
    python("pika", Kind::Queue),
    python("celery", Kind::Queue),
    python("boto3", Kind::Queue),
];

const JAVA: Program = Program {
    name: "java",
    build: r#"
        cp "$SOURCES/../kafka/java/pom.xml" .
        test -e libs || mvn --quiet --batch-mode dependency:copy-dependencies -DoutputDirectory=libs
        javac -d classes -cp 'libs/*' "$SOURCES/Transactions.java"
    "#,
    run: "exec java -Xmx128m -XX:TieredStopAtLevel=1 -cp 'libs/*:classes' Transactions",
    kind: Kind::Stream,
};

#[tokio::test(flavor = "multi_thread")]
async fn clients_follow_each_takeover() {
    check(&PROGRAMS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Maven"]
async fn kafkas_java_client_follows_each_takeover_with_transactions() {
    check(&[JAVA]).await;
}

async fn check(programs: &[Program]) {
    tls::require();
    for program in programs {
        let directory = format!("standby/{}", program.name);
        let built = shell(&directory, program.build, BUILD_TIMEOUT, |shell| {
            shell.env("ROOT", ROOT).env("SOURCES", format!("{ROOT}/tests/system/standby"));
        });
        expect_success(program.name, &built.await);
    }
    let mut test = Test::start(programs).await;
    test.expect_progress("the start").await;

    test.wait_until_ready().await;
    run(&test.dr, &["standby", "switchover"]);
    test.expect_progress("the switchover").await;
    test.expect_no_loss().await;

    // The standby misses the last records of the primary, which then stops answering anyone.
    test.wait_until_ready().await;
    test.hq.iter_mut().for_each(Node::kill);
    test.expect_progress("the loss of the standby").await;
    test.dr.iter().for_each(Node::suspend);
    test.hq.start_all().await;
    run(&test.hq, &["standby", "failover", "--yes"]);
    test.expect_progress("the failover").await;

    test.dr.iter().for_each(Node::resume);
    test.wait_until_ready().await;
    test.expect_progress("the return").await;
    let resent = run(&test.dr, &["standby", "diverged", "resend"]);
    assert!(!resent.contains("resent 0 ") && !resent.contains("skipped"), "{resent}");
    test.expect_no_loss().await;

    test.wait_until_ready().await;
    run(&test.dr, &["standby", "switchover"]);
    test.expect_progress("the switchover back").await;
    test.expect_no_loss().await;
    test.expect_records_in_topics().await;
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
    async fn start(programs: &[Program]) -> Self {
        let proxy = free_address().port();
        let (mut hq, mut dr) = (Cluster::new(3), Cluster::new(3));
        let join = |cluster: &mut Cluster, name: &str, peer: &Cluster| {
            for node in cluster.iter_mut() {
                node.set(&format!("--cluster-name={name}"));
                node.set(&format!("--standby-peer={}", peer.servers().join(",")));
                node.set(&format!("--advertise=localhost:{proxy}"));
            }
        };
        join(&mut hq, "hq", &dr);
        join(&mut dr, "dr", &hq);
        let mut test = Self { hq, dr, programs: programs.to_vec(), processes: Vec::new() };
        test.start_proxy(proxy);
        tokio::join!(test.hq.start_all(), test.dr.start_all());
        test.hq.wait_for_output(&["standby", "status"], "neither").await;
        run(&test.hq, &["standby", "failover", "--yes"]);

        let admin = test.hq.client();
        let grants = [Permission::Read, Permission::Write, Permission::Group, Permission::Manage];
        let token = create_user(&admin, "shop", &grants.map(|may| (may, "*"))).await;
        fs::write(test.path("token"), token.reveal()).unwrap();
        admin.create_topic(NewTopic::new("orders").partitions(3)).await.unwrap();
        for program in programs {
            match program.kind {
                Kind::Library => create_group_of(&admin, program.name, &["orders"]).await,
                Kind::Stream => {
                    admin.create_topic(NewTopic::new(program.name).partitions(3)).await.unwrap();
                }
                Kind::Queue => {}
            }
        }
        for program in programs {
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
        fs::write(self.path("haproxy.cfg"), config).unwrap();
        let mut proxy = command("haproxy");
        proxy.args(["-db", "-n", "1000", "-f"]).arg(self.path("haproxy.cfg"));
        proxy.stderr(self.append_to("haproxy.errors"));
        self.processes.push(("haproxy", Process::start(&mut proxy)));
    }

    fn start_program(&mut self, program: Program, proxy: u16, token: &Token) {
        let Program { name, run, kind, .. } = program;
        let start = |arguments: &[&str]| {
            let mut shell = script(&format!("standby/{name}"), run);
            shell.env("ROOT", ROOT).env("SOURCES", format!("{ROOT}/tests/system/standby"));
            shell.env("SERVER_PROGRAM", env!("CARGO_BIN_EXE_quipu")).env("NAME", name);
            shell.env("QUIPU_CA", tls::of_nodes().dir.unwrap().join("ca.crt"));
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
        let client = self.dr.client();
        for Program { name, kind, .. } in self.programs.iter().filter(|it| it.kind != Kind::Queue) {
            let topic = if *kind == Kind::Library { "orders" } else { name }.to_owned();
            let mut missing = self.numbers(name, "got");
            for end in client.describe_topic(&topic).await.unwrap().partitions {
                let mut request = FetchRequest {
                    topic: topic.clone(),
                    partition: end.index,
                    ..Default::default()
                };
                while Some(request.offset) < end.high_watermark {
                    let fetched = client.call(request.clone()).await.unwrap();
                    for value in fetched.records.into_iter().filter_map(|record| record.value) {
                        let number = number_in(str::from_utf8(&value).unwrap(), name);
                        number.inspect(|number| _ = missing.remove(number));
                    }
                    request.offset = fetched.next_offset;
                }
            }
            assert!(missing.is_empty(), "the primary lacks {missing:?} of {name}");
        }
    }

    async fn wait_until_ready(&self) {
        for cluster in [&self.hq, &self.dr] {
            cluster.wait_for_output(&["standby", "status"], " and ready to take over").await;
        }
    }
}

/// Returns the number in a value of this program.
fn number_in(value: &str, name: &str) -> Option<u64> {
    value.strip_prefix(name)?.strip_prefix('-')?.parse().ok()
}
