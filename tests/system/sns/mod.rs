//! Clients of SNS on three nodes that they log in to.
//!
//! Each program subscribes the queue `eu` by an attribute, and the queue `large` by the body. It
//! publishes three orders, and prints the messages of each queue.

use quipu::client::Client;
use quipu_testing::tls::optional;
use quipu_testing::{Cluster, wait_for};

use crate::programs::{expect_success, shell};
use crate::sqs::{TIMEOUT, build, prepare, run_moto, start};

/// Runs a program, and checks the messages that its queues got.
async fn fan_out(name: &str, run: &str) -> (Cluster, Client) {
    let tls = optional();
    let (nodes, client) = start(&tls).await;
    let output = shell(name, run, TIMEOUT, |shell| prepare(shell, &nodes, &tls)).await;
    expect_success(name, &output);
    let expected =
        "eu {\"total\":5}\neu {\"total\":300}\nlarge {\"total\":200}\nlarge {\"total\":300}\n";
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{run}");
    (nodes, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_topic_stays_until_its_queues_have_finished_their_messages() {
    let (_nodes, client) = fan_out("sns-boto3", r#"python "$SOURCES/../sns/fan_out.py""#).await;
    wait_for("the deletion", async || {
        matches!(client.describe_topic("sns.orders").await, Err(quipu::client::Error::NotFound(_)))
    })
    .await;
    assert_eq!(client.describe_group("eu").await.unwrap().topics, ["eu"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the compilers need minutes"]
async fn clients_in_all_languages_publish_into_two_filtered_queues() {
    let go = r#"
        cp "$SOURCES/../sns/fan_out.go" .
        test -e go.mod || go mod init fanout
        go get \
            github.com/aws/aws-sdk-go-v2/{config@v1.34.9,service/sqs@v1.55.6,service/sns@v1.50.6}
        go mod tidy
        go build -o fan_out .
    "#;
    build("sns-go", go).await;
    fan_out("sns-go", "./fan_out").await;

    let javascript = r#"
        npm_install @aws-sdk/client-{sns@3.1197.0,sqs@3.1197.0}
        cp "$SOURCES/../sns/fan_out.mjs" .
    "#;
    build("sns-javascript", javascript).await;
    fan_out("sns-javascript", "node fan_out.mjs").await;

    let java = r#"
        cp "$SOURCES"/java/pom.xml "$SOURCES/../sns/FanOut.java" .
        test -e done || mvn --quiet --batch-mode dependency:copy-dependencies -DoutputDirectory=libs
        touch done
        javac -d classes -cp 'libs/*' FanOut.java
        rm -f trusted
        keytool -importcert -file "$CA" -keystore trusted -storepass trusted -noprompt
    "#;
    build("sns-java", java).await;
    let options = "-XX:TieredStopAtLevel=1 -Djavax.net.ssl.trustStore=trusted \
                   -Djavax.net.ssl.trustStorePassword=trusted";
    for publisher in ["sdk", "spring"] {
        fan_out("sns-java", &format!("java {options} -cp 'libs/*:classes' FanOut {publisher}"))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn the_tests_of_moto_pass_except_those_with_a_reason() {
    run_moto("sns", include_str!("moto.txt")).await;
}
