//! Applications for RabbitMQ on three nodes: without TLS, and with TLS and a user.
//!
//! Each program takes the URLs of the nodes, and with TLS also the certificate of the authority. It
//! connects to several nodes, and checks its results itself. All programs also pass with RabbitMQ.

use std::time::Duration;

use quipu::client::{Client, ClientConfig};
use quipu::proto::v1::Permission;
use quipu_testing::Cluster;
use quipu_testing::tls::{admin_token, authorities, is_required, optional};
use quipu_testing::users::create_user;

use crate::programs::{expect_success, shell};

/// Longer than the limits of the programs, whose errors say what they have waited for.
const TIMEOUT: Duration = Duration::from_secs(300);
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/amqp");

const BUILD_JAVA: &str = r#"
    cp "$SOURCES"/java/* .
    cmp --silent pom.xml installed || {
        rm -rf libs
        mvn --quiet --batch-mode dependency:copy-dependencies -DoutputDirectory=libs
        cp pom.xml installed
    }
    javac -d classes -cp 'libs/*' ./*.java
"#;
const JAVA: &str = "java -Xmx256m -XX:TieredStopAtLevel=1 -cp 'libs/*:classes'";

/// Runs a command in the directory `name` of the cache, on two clusters at the same time.
async fn run(name: &str, command: &str) {
    tokio::join!(run_without_tls(name, command), run_with_tls(name, command));
}

async fn run_without_tls(name: &str, command: &str) {
    if is_required() {
        // In this run of the tests, all nodes have TLS.
        return;
    }
    let nodes = Cluster::start(3).await;
    let url = |address: &String| format!("amqp://guest:guest@{address}/");
    let arguments: Vec<String> = nodes.servers().iter().map(url).collect();
    run_program(name, command, &arguments, "without TLS").await;
}

async fn run_with_tls(name: &str, command: &str) {
    let tls = optional();
    let nodes = Cluster::start_with(3, |node| node.set_tls(&tls)).await;
    let config = ClientConfig {
        tls: Some(authorities(&tls)),
        token: Some(admin_token(&tls)),
        ..ClientConfig::new(nodes.servers())
    };
    let admin = Client::new(config).unwrap();
    let permissions = [Permission::Read, Permission::Write, Permission::Manage, Permission::Group];
    let grants = permissions.map(|permission| (permission, "*"));
    let token = create_user(&admin, "shop", &grants).await;
    nodes.settle().await;

    let url = |address: &String| format!("amqps://shop:{}@{address}/", token.reveal());
    let mut arguments: Vec<String> = nodes.servers().iter().map(url).collect();
    arguments.push(tls.dir.as_ref().unwrap().join("ca.crt").display().to_string());
    run_program(name, command, &arguments, "with TLS").await;
}

async fn run_program(name: &str, command: &str, arguments: &[String], mode: &str) {
    let script = format!("exec {command} \"$@\"");
    let output = shell(name, &script, TIMEOUT, |shell| {
        shell.args(arguments).env("SOURCES", SOURCES);
    })
    .await;
    expect_success(&format!("{command} {mode}"), &output);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_situations_of_the_tutorials_work_with_pika() {
    run("amqp-pika", r#"python "$SOURCES/tutorials.py""#).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn celery_has_results_retries_events_and_control_commands() {
    run("amqp-celery", r#"python "$SOURCES/celery_tasks.py""#).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn amqplib_has_confirms_retry_loops_and_direct_replies() {
    run("amqp-amqplib", r#"node "$SOURCES/amqplib.js""#).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Spring and the JMS client"]
async fn spring_and_the_jms_client_work() {
    let name = "amqp-java";
    let built = shell(name, BUILD_JAVA, TIMEOUT, |shell| {
        shell.env("SOURCES", SOURCES);
    })
    .await;
    expect_success("the build of the Java programs", &built);
    for class in ["Spring", "Jms"] {
        run(name, &format!("{JAVA} {class}")).await;
    }
}
