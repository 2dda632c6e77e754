//! Clients of SQS on three nodes that they log in to. `tests/api/sqs.rs` has the details of the
//! protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::Duration;

use quipu::client::{Client, NewTopic, OffsetSpec};
use quipu::proto::v1::{
    CreateGroupRequest, FailedRecordFilter, GroupMode, ListFailedRecordsRequest,
};
use quipu::tls::TlsConfig;
use quipu_testing::tls::{admin_token, optional};
use quipu_testing::{Cluster, wait_for};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::programs::{self, expect_success};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(150);
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/sqs");
const QUEUE: &str = "jobs";
const MESSAGES: usize = 300;
const ATTEMPTS_MAX: u32 = 3;
/// Without it, Celery deletes the messages of failed tasks.
const POLICY: &str =
    r#"{"deadLetterTargetArn":"arn:aws:sqs:eu-1:000000000000:jobs-dead","maxReceiveCount":3}"#;

/// Installs packages into an environment of their own, in the current directory.
const PIP_INSTALL: &str = r#"
    pip_install() {
        test -e bin/pip || python3 -m venv .
        bin/pip install --quiet --disable-pip-version-check --no-compile --only-binary :all: "$@"
    }
"#;

/// The packages of the AWS SDK accept newer versions of each other, which appear every day. The
/// date pins these versions, too.
const NPM_INSTALL: &str = r#"
    npm_install() {
        test -e done ||
            npm install --prefix . --before 2026-12-24 --loglevel error --no-fund --no-audit "$@"
        touch done
    }
"#;

pub(crate) async fn start(tls: &TlsConfig) -> (Cluster, Client) {
    let nodes = Cluster::start_with(3, |node| node.set_tls(tls)).await;
    let client = nodes.client();
    (nodes, client)
}

/// Adds the settings of the clients. They connect to the first node.
pub(crate) fn prepare(shell: &mut Command, nodes: &Cluster, tls: &TlsConfig) {
    shell.env("SOURCES", SOURCES);
    let mut scheme = "http";
    if let Some(dir) = &tls.dir {
        scheme = "https";
        for variable in ["AWS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS", "SSL_CERT_FILE"] {
            shell.env(variable, dir.join("ca.crt"));
        }
        shell.env("AWS_SESSION_TOKEN", admin_token(tls).reveal());
    }
    shell.env("AWS_ENDPOINT_URL", format!("{scheme}://{}", nodes.servers()[0]));
    shell.env("AWS_REGION", "eu-1").env("AWS_DEFAULT_REGION", "eu-1");
    shell.env("AWS_ACCESS_KEY_ID", "shop").env("AWS_SECRET_ACCESS_KEY", "-");
}

/// Installs what a client needs. The script can call `pip_install` and `npm_install` with packages.
pub(crate) async fn build(name: &str, script: &str) {
    let script = format!("{PIP_INSTALL}\n{NPM_INSTALL}\n{script}");
    let built = programs::shell(name, &script, TIMEOUT, |shell| {
        shell.env("SOURCES", SOURCES).env("CA", optional().dir.unwrap().join("ca.crt"));
    })
    .await;
    expect_success(&format!("the installation of {name}"), &built);
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_with_boto3_process_each_message_although_the_leader_is_killed() {
    let name = "sqs-boto3";
    let tls = optional();
    let (mut nodes, client) = start(&tls).await;
    let arguments = [MESSAGES.to_string()];
    let script = r#"python "$SOURCES/workers.py" "$@""#;
    let mut worker = programs::script(name, script);
    prepare(worker.args(&arguments), &nodes, &tls);
    let working = async { timeout(TIMEOUT, worker.output()).await.unwrap().unwrap() };
    let killing = async {
        let leader = async || {
            let partition = client.describe_topic(QUEUE).await.ok()?.partitions.pop()?;
            (partition.high_watermark? > 50).then_some(partition.leader_id)
        };
        let mut leader = wait_for("the first messages", leader).await;
        // The workers are connected to the first node.
        if leader == 1 {
            client.transfer_leadership(QUEUE, 0, 2).await.unwrap();
            leader = 2;
        }
        nodes.node(leader).kill();
    };
    let (output, ()) = tokio::join!(working, killing);
    let errors = String::from_utf8_lossy(&output.stderr);
    let expected = format!("processed {MESSAGES} messages\ndead letter: bad 7\n");
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{errors}");
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_in_the_models_of_botocore_is_classified() {
    let tls = optional();
    let nodes = Cluster::start_with(1, |node| node.set_tls(&tls)).await;
    let script = r#"python "$SOURCES/models.py""#;
    let output =
        programs::shell("sqs-models", script, TIMEOUT, |shell| prepare(shell, &nodes, &tls)).await;
    expect_success("the comparison with the models", &output);
}

/// A program that sends messages, and then processes them with two workers. It prints what it does
/// with each.
struct Program {
    name: &'static str,
    /// False if the client trusts only the certificate authorities that it contains.
    has_tls: bool,
    build: &'static str,
    run: &'static str,
}

const GO: Program = Program {
    name: "sqs-go",
    has_tls: true,
    build: r#"
        cp "$SOURCES/worker.go" .
        test -e go.mod || go mod init worker
        go get github.com/aws/aws-sdk-go-v2/{config@v1.34.9,service/sqs@v1.55.6}
        go mod tidy
        go build -o worker .
    "#,
    run: "exec ./worker $1",
};
const JAVASCRIPT: Program = Program {
    name: "sqs-javascript",
    has_tls: true,
    build: r#"
        npm_install @aws-sdk/client-sqs@3.1197.0
        cp "$SOURCES/worker.mjs" .
    "#,
    run: "exec node worker.mjs $1",
};
const JAVA: Program = Program {
    name: "sqs-java",
    has_tls: true,
    build: r#"
        cp "$SOURCES"/java/* .
        test -e done || mvn --quiet --batch-mode dependency:copy-dependencies -DoutputDirectory=libs
        touch done
        javac -d classes -cp 'libs/*' ./*.java
        rm -f trusted
        keytool -importcert -file "$CA" -keystore trusted -storepass trusted -noprompt
    "#,
    run: "exec java -Xmx256m -XX:TieredStopAtLevel=1 -Djavax.net.ssl.trustStore=trusted \
          -Djavax.net.ssl.trustStorePassword=trusted -cp 'libs/*:classes' Worker $1",
};
const SPRING: Program = Program {
    run: "exec java -Xmx256m -XX:TieredStopAtLevel=1 -Djavax.net.ssl.trustStore=trusted \
          -Djavax.net.ssl.trustStorePassword=trusted -cp 'libs/*:classes' SpringWorker $1",
    ..JAVA
};
const CELERY: Program = Program {
    name: "sqs-celery",
    has_tls: false,
    build: "pip_install 'celery[sqs]==5.7.0'",
    run: r#"
        export PYTHONPATH="$SOURCES"
        bin/python "$SOURCES/tasks.py" $1
        exec bin/celery --app tasks worker --concurrency 2 --pool threads --loglevel error
    "#,
};

/// What the workers have done with a message.
#[derive(Debug, Default)]
struct Progress {
    attempts: u32,
    is_running: bool,
    is_done: bool,
}

/// Runs a program while nodes are killed. No message may be lost, and none may be with two workers.
async fn work_while_nodes_are_killed(program: Program) {
    let Program { name, run, .. } = program;
    build(name, program.build).await;
    let tls = if program.has_tls { optional() } else { TlsConfig::default() };
    let (mut nodes, client) = start(&tls).await;
    let topic = NewTopic::new(QUEUE).replicas(3).config("retention", "consumed");
    let topic = topic.config("sqs.VisibilityTimeout", "8").config("sqs.RedrivePolicy", POLICY);
    client.create_topic(topic).await.unwrap();
    let queue = CreateGroupRequest {
        name: QUEUE.to_owned(),
        mode: GroupMode::Queue.into(),
        topics: vec![QUEUE.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        max_attempts: ATTEMPTS_MAX,
        ..CreateGroupRequest::default()
    };
    client.create_group(queue).await.unwrap();
    let mut worker = programs::script(name, run);
    prepare(worker.arg(MESSAGES.to_string()), &nodes, &tls);
    let mut worker = worker.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(worker.stdout.take().unwrap()).lines();
    let mut messages: BTreeMap<String, Progress> = BTreeMap::new();
    let working = async {
        while messages.values().filter(|progress| progress.is_done).count() < MESSAGES {
            let line = lines.next_line().await.unwrap().expect("the program runs");
            let events = ["begin", "end", "fail"];
            let event = line.split_once(' ').filter(|(event, _)| events.contains(event));
            let Some((event, body)) = event else { continue };
            let progress = messages.entry(body.to_owned()).or_default();
            let is_first = event == "begin" && !progress.is_running && !progress.is_done;
            assert!(is_first || event != "begin" && progress.is_running, "{line}: {progress:?}");
            progress.attempts += u32::from(is_first);
            progress.is_running = is_first;
            progress.is_done = event == "end";
        }
    };
    let killing = async {
        // A message that is sent again is stored twice, as in SQS.
        let all_sent = async || {
            let partition = client.describe_topic(QUEUE).await.ok()?.partitions.pop()?;
            (partition.high_watermark? > MESSAGES as u64).then_some(())
        };
        wait_for("all messages", all_sent).await;
        // The program is connected to the first node.
        for id in [2, 3].into_iter().cycle() {
            client.transfer_leadership(QUEUE, 0, id).await.unwrap();
            sleep(Duration::from_millis(500)).await;
            nodes.node(id).kill();
            sleep(Duration::from_secs(1)).await;
            nodes.node(id).start();
            nodes.wait_until_healthy().await;
        }
    };
    let working = timeout(TIMEOUT, working);
    let is_late = tokio::select! { worked = working => worked.is_err(), () = killing => true };
    let repeated = messages.values().filter(|progress| progress.attempts > 1).count();
    if is_late {
        messages.retain(|_, progress| !progress.is_done);
        panic!("{name} has not processed these messages: {messages:?}");
    }
    println!("{name}: {MESSAGES} messages, {repeated} of them more than once");
    let letters = async || {
        let filter = FailedRecordFilter { group: QUEUE.to_owned(), ..Default::default() };
        let list = ListFailedRecordsRequest { filter: Some(filter), ..Default::default() };
        client.call(list).await.ok().filter(|found| !found.records.is_empty())
    };
    let letters = wait_for("the dead letter", letters).await;
    assert_eq!(letters.records.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the compilers need minutes"]
async fn workers_in_all_languages_process_each_message_while_nodes_are_killed() {
    for program in [GO, JAVASCRIPT, JAVA, SPRING, CELERY] {
        work_while_nodes_are_killed(program).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn the_tests_of_moto_pass_except_those_with_a_reason() {
    run_moto("sqs", include_str!("sqs/moto.txt")).await;
}

/// Runs the tests of a service. Exactly the `accepted` tests must fail. `moto` is a server for
/// tests of AWS clients, and many of its tests were checked with AWS itself.
pub(crate) async fn run_moto(service: &str, accepted: &str) {
    let name = &format!("{service}-moto");
    let install = r#"
        test -e tests || {
            pip_install 'moto[sqs,server]==5.2.7' freezegun pytest pytest-timeout
            bin/pip download --quiet --no-deps --no-binary :all: moto==5.2.7
            tar --extract --gzip --strip-components=1 --file=moto-5.2.7.tar.gz moto-5.2.7/tests
        }
    "#;
    build(name, install).await;
    let tls = TlsConfig::default();
    let (nodes, _) = start(&tls).await;
    let run = r#"
        export PYTHONPATH="$SOURCES:."
        export TEST_SERVER_MODE=true TEST_SERVER_MODE_ENDPOINT="$AWS_ENDPOINT_URL"
        unset AWS_ENDPOINT_URL
        bin/python -m pytest -p moto_reset -p no:cacheprovider --color=no --quiet --timeout 60 \
            "tests/test_$1"
    "#;
    let mut tests = programs::script(name, run);
    prepare(tests.arg(service), &nodes, &tls);
    let output = timeout(6 * TIMEOUT, tests.output()).await.unwrap().unwrap();
    let output = String::from_utf8_lossy(&output.stdout);
    let failed = output.lines().filter_map(|line| {
        let test = line.strip_prefix("FAILED ").or_else(|| line.strip_prefix("ERROR "))?;
        test.split([' ', '[']).next()?.rsplit("::").next()
    });
    let failed: BTreeSet<_> = failed.collect();
    let accepted =
        accepted.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    println!("{}", output.lines().last().unwrap_or_default());
    assert_eq!(failed, accepted);
}
