//! The second part of a baseline: a primary and its standby of three nodes each, with what the
//! foreign protocols store.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use bytes::Bytes;
use quipu::amqp::codec::{Properties, Table};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::groups::{
    JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse, OffsetCommitRequest,
    OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse, SyncGroupRequest,
    SyncGroupRequestAssignment, SyncGroupResponse,
};
use quipu::kafka::messages::records::{
    InitProducerIdRequest, InitProducerIdResponse, ProduceResponse,
};
use quipu::kafka::messages::transactions::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, AddPartitionsToTxnTopic,
    DescribeTransactionsRequest, DescribeTransactionsResponse, EndTxnRequest, EndTxnResponse,
};
use quipu_testing::amqp::{self, Confirm};
use quipu_testing::http1::{request, send};
use quipu_testing::kafka::{self, in_transaction};
use quipu_testing::{Cluster, Node, TIMEOUT, wait_for};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::archive::Unpacked;

pub const PARTS: [&str; 2] = ["primary", "standby"];
const WRITER: &str = "cashier";

/// Returns a primary and a standby, whose nodes have their directories below `root`.
fn prepare(root: &Path, change: impl Fn(&mut Node)) -> [Cluster; 2] {
    let mut clusters = [Cluster::new(3), Cluster::new(3)];
    let peers = [clusters[1].servers(), clusters[0].servers()];
    for ((cluster, peer), name) in clusters.iter_mut().zip(peers).zip(PARTS) {
        for node in cluster.iter_mut() {
            change(node);
            node.data_dir = root.join(name).join(node.id.to_string());
            node.set(&format!("--cluster-name={name}"));
            node.set(&format!("--standby-peer={}", peer.join(",")));
            node.set("--webhook-allow=loopback");
        }
    }
    clusters
}

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.iter().map(|node| node.addresses.clients).collect()
}

pub fn run(cluster: &Cluster, line: &str) -> String {
    let output = cluster.try_run(&Vec::from_iter(line.split(' ')));
    assert!(output.status.success(), "quipu {line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub fn json_of(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{line} -o json"))).unwrap()
}

fn produce(cluster: &Cluster, line: &str, values: &str) {
    let file = cluster.root().join("input");
    fs::write(&file, values).unwrap();
    run(cluster, &format!("produce {line} --file {}", file.display()));
}

async fn sqs(cluster: &Cluster, operation: &str, body: Value) -> Value {
    let header = format!(
        "Authorization: AWS4-HMAC-SHA256 Credential=shop/20270101/eu-1/sqs/aws4_request, \
         SignedHeaders=host, Signature=00\r\nHost: queues\r\n\
         X-Amz-Target: AmazonSQS.{operation}\r\n"
    );
    let request = request("POST", "/", &header, body.to_string().as_bytes());
    // A node can learn of a takeover later than the one that has reported it.
    wait_for(operation, async || {
        let response = send(addresses(cluster)[0], &request).await;
        if response.status == 200 { Ok(response.json()) } else { Err(format!("{response:?}")) }
    })
    .await
}

async fn connect_amqp(cluster: &Cluster) -> amqp::Client {
    wait_for("a connection", async || amqp::Client::connect(addresses(cluster)[0]).await.ok()).await
}

/// Sends a Kafka request to each node in turn, until the responsible one accepts it.
async fn ask<R: quipu::kafka::codec::Value>(
    cluster: &Cluster,
    (api, version): (Api, i16),
    request: &impl quipu::kafka::codec::Value,
    code: impl Fn(&R) -> i16,
) -> R {
    // A coordinator accepts some requests only when they are repeated on their connection.
    let mut clients = BTreeMap::new();
    wait_for("a node that accepts the request", async || {
        let mut errors = Vec::new();
        for address in addresses(cluster) {
            // A node closes the connection until it knows that its cluster is the primary.
            let mut client = match clients.remove(&address) {
                Some(client) => client,
                None => kafka::Client::connect(address).await.map_err(|error| error.to_string())?,
            };
            match client.call(api, version, request).await {
                Ok(response) if code(&response) == 0 => return Ok(response),
                Ok(response) => {
                    errors.push(code(&response).to_string());
                    clients.insert(address, client);
                }
                Err(error) => errors.push(error.to_string()),
            }
        }
        Err(format!("{api:?} has the errors {errors:?}"))
    })
    .await
}

/// Fills the directories [`PARTS`] below `root`.
pub async fn create(root: &Path) {
    let [mut primary, mut standby] = prepare(root, |_| {});
    tokio::join!(primary.start_all(), standby.start_all());
    primary.wait_for_output(&["standby", "status"], "neither").await;
    primary.run(&["standby", "failover", "--yes"]);

    primary.create("orders", 1, 3).await;
    produce(&primary, "orders", "read\nunread\n");
    create_kafka_group(&primary).await;
    create_queues(&primary).await;
    create_transactions(&primary).await;
    // A switchover and its way back leave seals and mirrored entries in the logs of both clusters.
    for cluster in [&standby, &primary] {
        switch_to(cluster).await;
    }
    begin_transaction(&primary, "open").await;
    for node in primary.iter_mut().chain(standby.iter_mut()) {
        node.kill();
    }
}

async fn switch_to(standby: &Cluster) {
    wait_for("the switchover", async || {
        let output = standby.try_run(&["standby", "switchover"]);
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
}

/// Lets a classic member join, and commit the first record.
async fn create_kafka_group(cluster: &Cluster) {
    let group_id = "billing".to_owned();
    let protocols = vec![JoinGroupRequestProtocol {
        name: "range".to_owned(),
        metadata: Bytes::from_static(b"\0\0\0\0\0\x01\0\x06orders\xff\xff\xff\xff"),
    }];
    let join = JoinGroupRequest {
        group_id: group_id.clone(),
        session_timeout_ms: 300_000,
        rebalance_timeout_ms: 30_000,
        protocol_type: "consumer".to_owned(),
        protocols,
        ..Default::default()
    };
    // Version 3 needs no second request with the member's id.
    let JoinGroupResponse { member_id, generation_id, .. } =
        ask(cluster, (Api::JoinGroup, 3), &join, |it: &JoinGroupResponse| it.error_code).await;
    let assignments = vec![SyncGroupRequestAssignment {
        member_id: member_id.clone(),
        assignment: Bytes::from_static(
            b"\0\0\0\0\0\x01\0\x06orders\0\0\0\x01\0\0\0\0\xff\xff\xff\xff",
        ),
    }];
    let sync = SyncGroupRequest {
        group_id: group_id.clone(),
        generation_id,
        member_id: member_id.clone(),
        assignments,
        ..Default::default()
    };
    ask(cluster, (Api::SyncGroup, 3), &sync, |it: &SyncGroupResponse| it.error_code).await;
    let partitions =
        vec![OffsetCommitRequestPartition { committed_offset: 1, ..Default::default() }];
    let commit = OffsetCommitRequest {
        group_id,
        generation_id_or_member_epoch: generation_id,
        member_id,
        topics: vec![OffsetCommitRequestTopic { name: "orders".to_owned(), partitions }],
        ..Default::default()
    };
    let code = |it: &OffsetCommitResponse| it.topics[0].partitions[0].error_code;
    ask(cluster, (Api::OffsetCommit, 7), &commit, code).await;
}

async fn create_queues(cluster: &Cluster) {
    let fifo = json!({"FifoQueue": "true", "ContentBasedDeduplication": "true"});
    let create = json!({"QueueName": "mails.fifo", "Attributes": fifo, "tags": {"team": "shop"}});
    sqs(cluster, "CreateQueue", create).await;
    let message = json!({
        "QueueUrl": "http://queues/000000000000/mails.fifo",
        "MessageBody": "hello",
        "MessageGroupId": "alice",
        "MessageAttributes": {"lang": {"DataType": "String", "StringValue": "en"}},
    });
    sqs(cluster, "SendMessage", message).await;

    let mut client = connect_amqp(cluster).await;
    let arguments = Table::default().with("x-max-priority", 2);
    client.declare(amqp::durable("urgent", arguments)).await.unwrap();
    client.call(amqp::bind("amq.topic", "alarm.*", "urgent")).await.unwrap();
    for (priority, body) in [(0, "low"), (2, "high")] {
        let properties = Properties { priority: Some(priority), ..Properties::default() };
        client.send(&amqp::message("amq.topic", "alarm.fire", properties, body)).await.unwrap();
        assert_eq!(client.confirm().await.unwrap(), Confirm::Stored);
    }
    client.close().await.unwrap();

    run(cluster, "queue create reminders");
    produce(cluster, "reminders --delay 300days", "later\n");
    produce(cluster, "reminders", "finished\n");
    assert_eq!(run(cluster, "consume --queue reminders --max-records 1"), "finished\n");
    produce(cluster, "reminders", "now\n");

    // Nothing listens at this port.
    run(cluster, "queue create hooks --webhook http://127.0.0.1:9/ --max-attempts 1000");
    produce(cluster, "hooks", "ping\n");
}

async fn create_transactions(cluster: &Cluster) {
    cluster.create("ledger", 1, 3).await;
    for (value, committed) in [("committed", true), ("aborted", false)] {
        let producer = begin_transaction(cluster, value).await;
        end_transaction(cluster, producer, committed).await;
    }
}

/// Stores a record in a new transaction. Returns the id and the epoch of its producer.
async fn begin_transaction(cluster: &Cluster, value: &str) -> (i64, i16) {
    let init = InitProducerIdRequest {
        transactional_id: Some(WRITER.to_owned()),
        transaction_timeout_ms: 3_600_000,
        producer_id: -1,
        producer_epoch: -1,
    };
    let code = |it: &InitProducerIdResponse| it.error_code;
    let InitProducerIdResponse { producer_id, producer_epoch, .. } =
        ask(cluster, (Api::InitProducerId, 4), &init, code).await;
    let topics = vec![AddPartitionsToTxnTopic { name: "ledger".to_owned(), partitions: vec![0] }];
    let transactional_id = WRITER.to_owned();
    let add = AddPartitionsToTxnRequest { transactional_id, producer_id, producer_epoch, topics };
    let code = |it: &AddPartitionsToTxnResponse| {
        it.results_by_topic[0].results_by_partition[0].partition_error_code
    };
    ask(cluster, (Api::AddPartitionsToTxn, 3), &add, code).await;
    let write = in_transaction(WRITER, "ledger", value, (producer_id, producer_epoch, 0));
    let code = |it: &ProduceResponse| it.responses[0].partition_responses[0].error_code;
    ask(cluster, (Api::Produce, 9), &write, code).await;
    (producer_id, producer_epoch)
}

async fn end_transaction(cluster: &Cluster, producer: (i64, i16), committed: bool) {
    let (producer_id, producer_epoch) = producer;
    let transactional_id = WRITER.to_owned();
    let end = EndTxnRequest { transactional_id, producer_id, producer_epoch, committed };
    ask(cluster, (Api::EndTxn, 3), &end, |it: &EndTxnResponse| it.error_code).await;
}

/// Checks that the primary continues its open transaction, and that the standby can take over with
/// all that [`create`] has stored.
pub async fn expect(unpacked: &Unpacked) {
    let [mut primary, mut standby] = prepare(unpacked.root(), |node| unpacked.set_clock(node));
    tokio::join!(primary.start_all(), standby.start_all());
    let describe = DescribeTransactionsRequest { transactional_ids: vec![WRITER.to_owned()] };
    let code = |it: &DescribeTransactionsResponse| it.transaction_states[0].error_code;
    let described = ask(&primary, (Api::DescribeTransactions, 0), &describe, code).await;
    let open = &described.transaction_states[0];
    assert_eq!(open.transaction_state, "Ongoing");
    end_transaction(&primary, (open.producer_id, open.producer_epoch), true).await;

    switch_to(&standby).await;
    let cluster = &standby;
    assert_eq!(run(cluster, "consume ledger --until-end"), "committed\nopen\n");
    assert_eq!(json_of(cluster, "group describe billing")["offsets"][0]["next_offset"], 1);
    expect_queues(cluster).await;
}

async fn expect_queues(cluster: &Cluster) {
    let url = "http://queues/000000000000/mails.fifo";
    let tags = sqs(cluster, "ListQueueTags", json!({"QueueUrl": url})).await;
    assert_eq!(tags["Tags"]["team"], "shop");
    let receive = json!({"QueueUrl": url, "MessageAttributeNames": ["All"], "WaitTimeSeconds": 20});
    let message = sqs(cluster, "ReceiveMessage", receive).await["Messages"][0].take();
    assert_eq!(message["Body"], "hello");
    assert_eq!(message["MessageAttributes"]["lang"]["StringValue"], "en");

    let mut client = connect_amqp(cluster).await;
    let arguments = Table::default().with("x-max-priority", 2).with("x-consumer-timeout", 60_000);
    client.declare(amqp::durable("urgent", arguments)).await.unwrap();
    assert_eq!(client.publish("amq.topic", "alarm.water", "new").await.unwrap(), Confirm::Stored);
    assert_eq!(client.drain("urgent").await.unwrap(), ["high", "low", "new"]);

    assert_eq!(run(cluster, "consume --queue reminders --max-records 1"), "now\n");
    let reminders = json_of(cluster, "queue describe reminders");
    assert_eq!(reminders["offsets"][0]["delayed"], 1, "{reminders}");

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    run(cluster, &format!("queue alter hooks --webhook http://{address}/"));
    let received = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"ping") {
            request.push(stream.read_u8().await.unwrap());
        }
        String::from_utf8(request).unwrap()
    };
    let request = timeout(TIMEOUT, received).await.expect("the webhook receives its record");
    assert!(request.contains("webhook-signature: v1,"), "{request}");
}
