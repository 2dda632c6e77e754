//! The attributes of SQS that depend on time. `tests/api/sqs.rs` has the details of the protocol.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::Duration;

use quipu::proto::v1::{AlterGroupRequest, CreateGroupRequest, FindProblemsRequest, OwnTopic};
use quipu_testing::http1::{request, send};
use quipu_testing::{leader, queues};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;

const RETENTION: &str = "MessageRetentionPeriod";

/// A client of one node, whose requests must succeed.
struct Aws(SocketAddr);

impl Aws {
    async fn post(&self, service: &str, target: &str, body: String) -> String {
        let header = format!(
            "{target}Authorization: AWS4-HMAC-SHA256 \
             Credential=shop/20270101/eu-1/{service}/aws4_request\r\n"
        );
        let response = send(self.0, &request("POST", "/", &header, body.as_bytes())).await;
        assert_eq!(response.status, 200, "{target} {body}: {response:?}");
        response.body
    }

    async fn sqs(&self, operation: &str, body: Value) -> Value {
        let target = format!("X-Amz-Target: AmazonSQS.{operation}\r\n");
        serde_json::from_str(&self.post("sqs", &target, body.to_string()).await).unwrap()
    }

    async fn sns(&self, form: &str) {
        self.post("sns", "", format!("Action={form}")).await;
    }

    async fn create(&self, queue: &str, attributes: Value) {
        self.sqs("CreateQueue", json!({"QueueName": queue, "Attributes": attributes})).await;
    }

    async fn set(&self, queue: &str, name: &str, value: &str) {
        let request = json!({"QueueUrl": queue, "Attributes": {name: value}});
        self.sqs("SetQueueAttributes", request).await;
    }

    async fn get(&self, queue: &str, name: &str) -> Value {
        let request = json!({"QueueUrl": queue, "AttributeNames": [name]});
        self.sqs("GetQueueAttributes", request).await["Attributes"][name].take()
    }

    async fn send(&self, queue: &str, body: &str) {
        self.sqs("SendMessage", json!({"QueueUrl": queue, "MessageBody": body})).await;
    }

    /// Returns the body of the next message, or `null` after five seconds without one.
    async fn receive(&self, queue: &str) -> Value {
        let request = json!({"QueueUrl": queue, "WaitTimeSeconds": 5});
        self.sqs("ReceiveMessage", request).await["Messages"][0]["Body"].clone()
    }

    /// Turns a message into a dead letter, in a queue whose `maxReceiveCount` is 1.
    async fn fail(&self, queue: &str, body: &str) {
        self.send(queue, body).await;
        let look = json!({"QueueUrl": queue, "WaitTimeSeconds": 5, "VisibilityTimeout": 0});
        assert_eq!(self.sqs("ReceiveMessage", look).await["Messages"][0]["Body"], body);
    }
}

async fn start(nodes: u64) -> (Cluster, Aws) {
    let cluster = Cluster::start(nodes).await;
    let aws = Aws(cluster.addresses()[0]);
    (cluster, aws)
}

fn policy(target: &str, count: u32) -> String {
    json!({"deadLetterTargetArn": format!("arn:aws:sqs:::{target}"), "maxReceiveCount": count})
        .to_string()
}

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

#[apply(simulated)]
async fn a_retention_period_deletes_messages_unless_it_is_the_default() {
    let (cluster, aws) = start(1).await;
    aws.create("created", json!({RETENTION: "60"})).await;
    aws.create("changed", json!({})).await;
    aws.set("changed", RETENTION, "60").await;
    aws.create("reset", json!({RETENTION: "60"})).await;
    aws.set("reset", RETENTION, "345600").await;
    aws.create("terraform", json!({RETENTION: "345600"})).await;
    for queue in ["created", "changed", "reset"] {
        aws.send(queue, "old").await;
    }
    wait(75).await;
    for queue in ["created", "changed"] {
        aws.send(queue, "new").await;
        assert_eq!(aws.receive(queue).await, "new");
        assert_eq!(aws.get(queue, RETENTION).await, "60");
    }
    assert_eq!(aws.receive("reset").await, "old");
    for queue in ["reset", "terraform"] {
        assert_eq!(cluster.client().describe_group(queue).await.unwrap().ttl_ms, Some(0));
    }
}

#[apply(simulated)]
async fn a_period_that_was_only_stored_takes_effect_when_it_is_set_again() {
    let (cluster, aws) = start(1).await;
    let client = cluster.client();
    let is_named = async || {
        let findings = client.call(FindProblemsRequest {}).await.unwrap().findings;
        findings.iter().any(|it| it.about == ["group jobs"] && it.what.contains(RETENTION))
    };
    aws.create("jobs", json!({})).await;
    // Version 0.1 did only this.
    let stored = [(format!("sqs.{RETENTION}"), "60".to_owned())].into();
    client.alter_topic("jobs", stored, Vec::new()).await.unwrap();
    aws.send("jobs", "first").await;
    aws.send("jobs", "second").await;
    wait(75).await;
    aws.create("jobs", json!({RETENTION: "60"})).await;
    assert_eq!(aws.receive("jobs").await, "first");
    assert_eq!(aws.get("jobs", RETENTION).await, "345600");
    assert!(is_named().await);

    aws.set("jobs", RETENTION, "60").await;
    assert_eq!(aws.receive("jobs").await, Value::Null);
    assert!(!is_named().await);
}

#[apply(simulated)]
async fn a_dead_letter_expires_only_by_the_period_of_its_dead_letter_queue() {
    let (mut cluster, aws) = start(3).await;
    aws.create("dead", json!({RETENTION: "120"})).await;
    aws.create("jobs", json!({RETENTION: "60", "RedrivePolicy": policy("dead", 1)})).await;
    aws.create("kept", json!({})).await;
    aws.create("mails", json!({"RedrivePolicy": policy("kept", 1)})).await;
    let client = cluster.client();
    let ttl =
        AlterGroupRequest { group: "kept".to_owned(), ttl_ms: Some(60_000), ..Default::default() };
    client.alter_group(ttl).await.unwrap();
    aws.fail("jobs", "bad").await;
    aws.fail("mails", "bad").await;

    let victim = leader(&client, "jobs", 0).await;
    cluster.node(victim).kill();
    let aws = Aws(cluster.running().next().unwrap().address());
    wait(90).await;
    assert_eq!(aws.get("dead", "ApproximateNumberOfMessages").await, "1");
    wait(60).await;
    assert_eq!(aws.get("dead", "ApproximateNumberOfMessages").await, "0");
    assert_eq!(aws.receive("kept").await, "bad");
}

#[apply(simulated)]
async fn a_chain_of_dead_letter_queues_is_refused() {
    let (_cluster, aws) = start(1).await;
    for queue in ["dead", "other"] {
        aws.create(queue, json!({})).await;
    }
    aws.create("jobs", json!({"RedrivePolicy": policy("dead", 1)})).await;
    aws.set("jobs", "RedrivePolicy", &policy("dead", 2)).await;
    for (queue, target) in [("dead", "other"), ("other", "jobs"), ("other", "other")] {
        let body = json!({"QueueUrl": queue, "Attributes": {"RedrivePolicy": policy(target, 1)}});
        let header = "X-Amz-Target: AmazonSQS.SetQueueAttributes\r\nAuthorization: \
                      AWS4-HMAC-SHA256 Credential=shop/20270101/eu-1/sqs/aws4_request\r\n";
        let response =
            send(aws.0, &request("POST", "/", header, body.to_string().as_bytes())).await;
        assert!(response.body.contains("part of a chain"), "{queue}: {response:?}");
    }
}

#[apply(simulated)]
async fn a_moved_message_begins_a_new_retention_period() {
    let (_cluster, aws) = start(1).await;
    aws.create("dead", json!({})).await;
    aws.create("jobs", json!({RETENTION: "60", "RedrivePolicy": policy("dead", 1)})).await;
    aws.fail("jobs", "bad").await;
    wait(75).await;
    aws.sqs("StartMessageMoveTask", json!({"SourceArn": "arn:aws:sqs:::dead"})).await;
    assert_eq!(aws.get("dead", "ApproximateNumberOfMessages").await, "0");
    assert_eq!(aws.receive("jobs").await, "bad");
}

#[apply(simulated)]
async fn a_visibility_timeout_does_not_grow() {
    let (cluster, aws) = start(1).await;
    aws.create("dead", json!({})).await;
    aws.create("plain", json!({"VisibilityTimeout": "1"})).await;
    let limited = json!({"VisibilityTimeout": "1", "RedrivePolicy": policy("dead", 20)});
    aws.create("limited", limited).await;
    for queue in ["plain", "limited"] {
        aws.send(queue, "job").await;
        let began = Instant::now();
        for _ in 0..10 {
            assert_eq!(aws.receive(queue).await, "job");
        }
        assert_eq!(began.elapsed().as_secs(), 9, "{queue}");
    }
    // Without a backoff, any limit that the client has not chosen would soon be reached.
    assert_eq!(cluster.client().describe_group("plain").await.unwrap().max_attempts, Some(0));
}

#[apply(simulated)]
async fn each_queue_delays_published_messages_by_its_own_delay() {
    let (_cluster, aws) = start(1).await;
    let topic = "TopicArn=arn:aws:sns:::news";
    aws.sns("CreateTopic&Name=news").await;
    let filter = concat!(
        "&Attributes.entry.2.key=FilterPolicy",
        r#"&Attributes.entry.2.value={"a":[{"exists":false}]}"#
    );
    for (queue, delay, more) in [("now", "0", ""), ("late", "30", ""), ("filtered", "30", filter)] {
        aws.create(queue, json!({"DelaySeconds": delay})).await;
        aws.sns(&format!(
            "Subscribe&{topic}&Protocol=sqs&Endpoint=arn:aws:sqs:::{queue}&Attributes.entry.1.\
             key=RawMessageDelivery&Attributes.entry.1.value=true{more}"
        ))
        .await;
    }
    aws.sns(&format!("Publish&{topic}&Message=hello")).await;
    assert_eq!(aws.receive("now").await, "hello");
    for queue in ["late", "filtered"] {
        assert_eq!(aws.receive(queue).await, Value::Null, "{queue}");
        assert_eq!(aws.get(queue, "ApproximateNumberOfMessagesDelayed").await, "1", "{queue}");
    }
    wait(20).await;
    for queue in ["late", "filtered"] {
        assert_eq!(aws.receive(queue).await, "hello", "{queue}");
    }
}

#[apply(simulated)]
async fn a_receive_attempt_returns_its_messages_again_after_the_death_of_the_leader() {
    let (mut cluster, aws) = start(3).await;
    let queue = "steps.fifo";
    aws.create(queue, json!({"FifoQueue": "true", "VisibilityTimeout": "3600"})).await;
    for group in ["a", "b"] {
        let message = json!({"QueueUrl": queue, "MessageBody": group, "MessageGroupId": group,
            "MessageDeduplicationId": group});
        aws.sqs("SendMessage", message).await;
    }
    let attempt = |id: &str| {
        json!({"QueueUrl": queue, "MaxNumberOfMessages": 10, "WaitTimeSeconds": 2,
            "ReceiveRequestAttemptId": id})
    };
    // The SDK has retried the first call twice.
    let retried = "X-Amz-Target: AmazonSQS.ReceiveMessage\r\namz-sdk-request: attempt=3\r\n";
    let first = aws.post("sqs", retried, attempt("first").to_string()).await;
    let first: Value = serde_json::from_str(&first).unwrap();
    assert_eq!(first["Messages"].as_array().unwrap().len(), 2);

    let victim = leader(&cluster.client(), queue, 0).await;
    cluster.node(victim).kill();
    wait(10).await;
    let aws = Aws(cluster.running().next().unwrap().address());
    assert_eq!(aws.sqs("ReceiveMessage", attempt("first")).await, first);
    assert_eq!(aws.sqs("ReceiveMessage", attempt("second")).await, json!({}));
}

#[apply(simulated)]
async fn a_deduplication_id_counts_in_all_partitions_unless_its_scope_is_the_message_group() {
    let (cluster, aws) = start(3).await;
    for (scope, expected) in [("queue", 1), ("messageGroup", 8)] {
        let queue = format!("{scope}.fifo");
        let own_topic = Some(OwnTopic { partition_count: 4, ..OwnTopic::default() });
        let create = CreateGroupRequest { own_topic, ..queues::with_own_topic(&queue) };
        cluster.client().create_group(create).await.unwrap();
        aws.set(&queue, "DeduplicationScope", scope).await;
        let mut ids = HashSet::new();
        for group in 0..8 {
            let message = json!({"QueueUrl": queue, "MessageBody": "paid",
                "MessageGroupId": group.to_string(), "MessageDeduplicationId": "order-7"});
            ids.insert(aws.sqs("SendMessage", message).await["MessageId"].to_string());
        }
        assert_eq!(ids.len(), expected, "{scope}");
    }
}
