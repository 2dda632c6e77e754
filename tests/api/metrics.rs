//! All metrics of the catalog.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quipu::amqp::codec::Table;
use quipu::batch::{self, BatchBuilder, Codec};
use quipu::client::{
    Client, Commit, ConsumerConfig, GroupConsumer, GroupConsumerConfig, GroupEvent, NewTopic,
    OffsetSpec, ProducerConfig, deliver_at, expires_at,
};
use quipu::kafka::messages::apis::{Api, ApiVersionsRequest, ApiVersionsResponse};
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{
    CreateGroupRequest, CreateLinkRequest, CreateTopicRequest, FetchRequest, GetMetricsRequest,
    GroupMode, InitProducerRequest, ListOffsetsRequest, LogBoundary, NackRequest, ProduceRequest,
    ProducerSequence, ReceiveRequest, Webhook, WriteRequest,
};
use quipu::server::metrics_catalog;
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::tls::{Channel, admin_token, channel, client_config, optional, origin_access};
use quipu_testing::{Servers, amqp, kafka, noise, wait_for};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const TOPIC: &str = "t";
/// Metrics that are zero on healthy nodes, or almost always.
const ZERO_WHEN_HEALTHY: [&str; 61] = [
    "quipu_task_failures",
    "quipu_amqp_processing_timeouts",
    // `tests/simulation/queues/removal.rs` checks the metrics of jobs that nobody finishes.
    "quipu_queue_overdue_partitions",
    "quipu_queue_purged_records",
    "quipu_queue_discarded_records",
    // `tests/simulation/bucket` checks the metrics of clusters with a bucket.
    "quipu_bucket_requests",
    "quipu_bucket_errors",
    "quipu_bucket_read_bytes",
    "quipu_bucket_written_bytes",
    "quipu_bucket_restore_age_seconds",
    // `logins` and `tests/simulation/quotas.rs` check the metrics of clusters with users.
    "quipu_oidc_fetch_failed",
    "quipu_user_written_bytes",
    "quipu_user_read_bytes",
    "quipu_user_connections",
    "quipu_user_calls",
    "quipu_user_throttled_seconds",
    "quipu_group_member_stalled_seconds",
    "quipu_group_lag_unknown_partitions",
    "quipu_queue_full_partitions",
    "quipu_tls_certificate_validity_seconds",
    "quipu_tls_reload_failed",
    "quipu_storage_disk_wait_seconds",
    "quipu_retention_delay_seconds",
    "quipu_read_buffer_used_bytes",
    "quipu_client_memory_used_bytes",
    "quipu_standby_is_primary",
    "quipu_standby_is_ready",
    "quipu_standby_stopped",
    "quipu_standby_lag_seconds",
    "quipu_standby_diverged_topics",
    "quipu_link_lag_records",
    "quipu_link_lag_seconds",
    "quipu_link_records_missed",
    "quipu_link_topics_not_mirrored",
    "quipu_storage_failed",
    "quipu_storage_truncated_bytes",
    "quipu_storage_redo_bypasses",
    "quipu_log_lines_dropped",
    "quipu_storage_disk_free_limit_bytes",
    "quipu_cluster_partitions_offline",
    "quipu_cluster_partitions_under_replicated",
    "quipu_node_draining",
    "quipu_raft_messages_dropped",
    "quipu_raft_inbox_full",
    "quipu_raft_invalid_messages_received",
    "quipu_raft_send_queue_full",
    "quipu_raft_appends_blocked_by_disk_space",
    "quipu_raft_catch_up_reads",
    "quipu_http_connections_refused",
    "quipu_rpc_connections_refused",
    "quipu_rpc_requests_in_flight",
    "quipu_append_buffer_used_bytes",
    "quipu_rpc_open_streams",
    "quipu_group_partitions_rebalancing",
    "quipu_group_offset_commit_failures",
    "quipu_group_records_missed",
    "quipu_group_members_expired",
    "quipu_records_compacted",
    "quipu_partitions_not_compacted",
    "quipu_transactions_recovered",
    "quipu_transaction_open_seconds",
];

async fn scrape(address: SocketAddr) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

/// Returns the sum of all samples by metric name.
fn sums(text: &str) -> BTreeMap<String, f64> {
    let mut sums = BTreeMap::new();
    for line in
        text.lines().filter(|line| line.starts_with("quipu_") || line.starts_with("process_"))
    {
        let (sample, value) = line.rsplit_once(' ').unwrap();
        let name = sample.split('{').next().unwrap().to_owned();
        *sums.entry(name).or_default() += value.parse::<f64>().unwrap();
    }
    sums
}

/// Calls each method of the log service.
async fn use_every_method(
    mut node: LogServiceClient<Channel>,
    base_sequence: u32,
    producer_id: &mut u64,
) {
    let mut builder = BatchBuilder::new(batch::Limits::default());
    builder.append(&batch::Record { value: Some(b"x"), ..Default::default() }).unwrap();
    let batch: Bytes = builder.build(Codec::None).unwrap();
    if *producer_id == 0 {
        let init = InitProducerRequest { topic: TOPIC.into(), ..Default::default() };
        *producer_id = node.init_producer(init).await.unwrap().into_inner().producer_id;
    }
    let producer_id = *producer_id;
    let sequence = ProducerSequence { producer_id, producer_epoch: 0, base_sequence };
    let produce = ProduceRequest {
        topic: TOPIC.into(),
        partition: Some(0),
        batch,
        producer: Some(sequence),
        ..ProduceRequest::default()
    };
    for _ in 0..2 {
        // The second request is a duplicate.
        node.produce(produce.clone()).await.unwrap();
    }
    node.produce(ProduceRequest { topic: "unknown".into(), ..produce }).await.unwrap_err();
    let fetch = FetchRequest { topic: TOPIC.into(), leader_only: true, ..Default::default() };
    node.fetch(fetch).await.unwrap();
    let position = Some(quipu::proto::v1::OffsetSpec {
        spec: Some(Spec::Boundary(LogBoundary::Latest.into())),
        ..Default::default()
    });
    let list = ListOffsetsRequest { topic: TOPIC.into(), spec: position, ..Default::default() };
    node.list_offsets(list).await.unwrap();
}

/// Lets an AMQP client publish more messages than its queue keeps.
async fn overflow_queue(node: SocketAddr) {
    let mut client =
        amqp::Client::log_in(node, &optional(), &admin_token(&optional())).await.unwrap();
    let arguments = Table::default().with("x-max-length", 1).with("x-dead-letter-exchange", "dead");
    client.declare(amqp::durable("short", arguments)).await.unwrap();
    for _ in 0..2 {
        client.publish("", "short", "").await.unwrap();
    }
}

/// Starts nodes with an HTTP port.
async fn start() -> Servers {
    let start = Servers::start_with(3, |settings| {
        settings.http_listen = Some("127.0.0.1:0".parse().unwrap());
        // The Kafka client has no token.
        settings.tls = optional();
        settings.limits.webhook_allow =
            quipu::api::limits::allow_list::AllowList::parse("loopback").unwrap();
    });
    start.await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_metric_changes() {
    let cluster = start().await;
    let addresses: Vec<_> = (0..3).map(|n| cluster.server(n).addresses()).collect();
    let servers = addresses.iter().map(|address| address.clients.to_string());
    let client = Client::new(client_config(servers)).unwrap();
    let request = CreateTopicRequest {
        name: TOPIC.into(),
        partition_count: 1,
        replication_factor: 3,
        ..CreateTopicRequest::default()
    };
    client.create_topic(request).await.unwrap();
    let mut producer_id = 0;
    for (base_sequence, address) in (0..).zip(&addresses) {
        let node = LogServiceClient::new(channel(address.clients));
        use_every_method(node, base_sequence, &mut producer_id).await;
    }
    let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    let value = noise(100 << 10).into_bytes();
    for _ in 0..10 {
        let record = batch::Record { key: Some(b"key"), value: Some(&value), ..Default::default() };
        producer.send(&record).await.unwrap().await.unwrap();
    }
    client.latest(TOPIC, "key", false).await.unwrap();
    let origin = Servers::start(1).await;
    let address = origin.server(0).addresses().clients.to_string();
    let origin_client = Client::new(client_config([address.clone()])).unwrap();
    origin_client.create_topic(NewTopic::new("copied")).await.unwrap();
    let producer = origin_client.producer(ProducerConfig::new("copied")).await.unwrap();
    producer.send(&batch::Record::default()).await.unwrap().await.unwrap();
    let link = CreateLinkRequest {
        name: "hq".into(),
        servers: vec![address],
        topics: vec!["copied".into()],
        access: origin_access(),
        ..CreateLinkRequest::default()
    };
    client.create_link(link).await.unwrap();
    // A consumer that reads nothing runs out of credit.
    let mut config = ConsumerConfig::new(TOPIC, OffsetSpec::Earliest);
    config.credit_bytes = 64 << 10;
    let mut consumer = client.consumer(config);
    consumer.start().await.unwrap().for_each(drop);
    let member = read_in_group(&client).await;
    use_queue(&client).await;
    delay_record(&client).await;
    push_to_closed_port(&cluster).await;
    write_in_transaction(&client).await;
    overflow_queue(addresses[0].clients).await;
    let mut kafka = kafka::Client::connect(addresses[0].clients).await.unwrap();
    let versions = ApiVersionsRequest {
        client_software_name: "test".to_owned(),
        client_software_version: "1".to_owned(),
    };
    let _: ApiVersionsResponse = kafka.call(Api::ApiVersions, 3, &versions).await.unwrap();
    wait_for("all metrics to change", async || {
        let mut text = String::new();
        for address in &addresses {
            text += &scrape(address.http.unwrap()).await;
        }
        let sums = sums(&text);
        let has_changed = |name: &String| sums.get(name).is_some_and(|sum| *sum > 0.0);
        let unchanged: Vec<_> = metrics_catalog()
            .iter()
            .filter(|metric| !ZERO_WHEN_HEALTHY.contains(&metric.name.as_str()))
            .filter(|metric| !metric.samples().iter().all(has_changed))
            .map(|metric| metric.name.clone())
            .collect();
        println!("unchanged: {unchanged:?}");
        unchanged.is_empty().then_some(())
    })
    .await;
    member.close().await.unwrap();
    expect_same_metrics_from_every_node(&cluster).await;
}

/// Each node returns the metrics of each other one.
async fn expect_same_metrics_from_every_node(cluster: &Servers) {
    // Each server has its own time.
    let name = "process_start_time_seconds";
    let names = vec![name.to_owned()];
    for of in 0..3 {
        let http = scrape(cluster.server(of).addresses().http.unwrap()).await;
        let expected = http.lines().find(|line| line.starts_with(name)).unwrap();
        for address in cluster.addresses() {
            let client = Client::new(client_config([address.to_string()])).unwrap();
            let request = GetMetricsRequest {
                node_id: of as u64 + 1,
                names: names.clone(),
                history_of_group: None,
            };
            let text = client.call(request).await.unwrap().text;
            assert!(text.contains(expected) && !text.contains("quipu_"), "{expected}: {text}");
            let unknown = GetMetricsRequest { node_id: 9, ..Default::default() };
            client.call(unknown).await.unwrap_err();
        }
    }
}

/// Joins a group, reads a record and commits it.
async fn read_in_group(client: &Client) -> GroupConsumer {
    let group = CreateGroupRequest {
        name: "g".into(),
        topics: vec![TOPIC.into()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
    let mut config = GroupConsumerConfig::new("g");
    config.commit = Commit::Manual;
    let mut member = client.group_consumer(config);
    loop {
        if let GroupEvent::Record(record) = member.next().await.unwrap() {
            member.commit(&record).await.unwrap();
            return member;
        }
    }
}

/// Leaves one record of a queue leased, one that waits for a retry, and a dead letter.
async fn use_queue(client: &Client) {
    let group = CreateGroupRequest {
        name: "queue".into(),
        topics: vec![TOPIC.into()],
        start: Some(OffsetSpec::Earliest.into()),
        mode: GroupMode::Queue.into(),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
    let an_hour = 60 * 60 * 1000;
    let mut receipts = Vec::new();
    while receipts.len() < 3 {
        let receive = ReceiveRequest {
            group: "queue".into(),
            lease_ms: an_hour,
            ..ReceiveRequest::default()
        };
        let received = client.call(receive).await.unwrap();
        receipts.extend(received.deliveries.into_iter().map(|delivery| delivery.receipt));
    }
    let later = NackRequest {
        receipts: receipts[..1].to_vec(),
        retry_after_ms: Some(an_hour),
        ..NackRequest::default()
    };
    client.call(later).await.unwrap();
    let rejected = NackRequest {
        receipts: receipts[1..2].to_vec(),
        dead_letter: true,
        ..NackRequest::default()
    };
    client.call(rejected).await.unwrap();
}

/// Writes a record with a method that uses a transaction.
async fn write_in_transaction(client: &Client) {
    let mut builder = BatchBuilder::new(batch::Limits::default());
    builder.append(&batch::Record::default()).unwrap();
    let batch = builder.build(Codec::None).unwrap();
    let record = ProduceRequest { topic: TOPIC.into(), batch, ..ProduceRequest::default() };
    let write = WriteRequest { records: vec![record], ..WriteRequest::default() };
    assert_eq!(client.call(write).await.unwrap().batches.len(), 1);
}

/// Leaves a record of a queue that waits for its delivery time.
async fn delay_record(client: &Client) {
    client.create_topic(NewTopic::new("reminders")).await.unwrap();
    let (name, time) = deliver_at(SystemTime::now() + Duration::from_secs(3_600));
    let headers = [(name, Some(time.as_bytes()))];
    let record = batch::Record { headers: &headers, ..batch::Record::default() };
    let producer = client.producer(ProducerConfig::new("reminders")).await.unwrap();
    producer.send(&record).await.unwrap().await.unwrap();
    let group = CreateGroupRequest {
        name: "reminders".into(),
        topics: vec!["reminders".into()],
        start: Some(OffsetSpec::Earliest.into()),
        mode: GroupMode::Queue.into(),
        ..CreateGroupRequest::default()
    };
    client.create_group(group).await.unwrap();
    let receive =
        ReceiveRequest { group: "reminders".into(), wait_ms: Some(0), ..ReceiveRequest::default() };
    assert_eq!(client.call(receive).await.unwrap().deliveries, []);
}

/// Lets a filtered queue drop an expired record, and open its circuit breaker at the next record.
async fn push_to_closed_port(cluster: &Servers) {
    let client = cluster.client();
    wait_for("a reliable time", async || cluster.server(0).node().state().timeline().last_ms).await;
    client.create_topic(NewTopic::new("pushed")).await.unwrap();
    let producer = client.producer(ProducerConfig::new("pushed")).await.unwrap();
    let (name, value) = expires_at(SystemTime::now());
    for headers in [&[(name, Some(value.as_bytes()))][..], &[]] {
        producer
            .send(&batch::Record { headers, ..Default::default() })
            .await
            .unwrap()
            .await
            .unwrap();
    }
    let webhook = Webhook {
        url: Some("http://127.0.0.1:1".into()),
        secrets: vec![format!("whsec_{}", "A".repeat(32))],
        ..Webhook::default()
    };
    let queue = CreateGroupRequest {
        name: "pushed".into(),
        mode: GroupMode::Queue.into(),
        topics: vec!["pushed".into()],
        start: Some(OffsetSpec::Earliest.into()),
        filter: "TRUE".into(),
        breaker_failures: Some(1),
        webhook: Some(webhook),
        ..CreateGroupRequest::default()
    };
    client.create_group(queue).await.unwrap();
}
