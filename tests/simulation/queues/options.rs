//! Maximum lengths and routes for dead letters, together with other features.

use std::time::Duration;

use prost::Message as _;
use quipu::client::Client;
use quipu::proto::v1 as api;
use quipu_testing::queues::{QUEUE, next, reject_one, with_own_topic};
use quipu_testing::subscriptions::wait_for_lag;

use crate::cluster::Cluster;

/// Starts a node with the closed queue [`QUEUE`].
async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create_queue(&client, QUEUE, 1).await;
    (cluster, client)
}

/// Returns a request that changes nothing yet.
fn alter(queue: &str) -> api::AlterGroupRequest {
    api::AlterGroupRequest { group: queue.to_owned(), ..Default::default() }
}

fn nack(job: api::Delivery) -> api::NackRequest {
    api::NackRequest { receipts: vec![job.receipt], ..Default::default() }
}

#[apply(simulated)]
async fn a_redrive_does_not_exceed_the_maximum_length() {
    let (_cluster, client) = start().await;
    for _ in 0..3 {
        client.call(produce(QUEUE, b"k")).await.unwrap();
        reject_one(&client).await;
    }
    let max_length = Some(api::MaxLength { records: 2, reject_new: false });
    client.alter_group(api::AlterGroupRequest { max_length, ..alter(QUEUE) }).await.unwrap();
    let filter = Some(api::FailedRecordFilter { group: QUEUE.to_owned(), ..Default::default() });
    let all = api::RedriveRecordsRequest { filter, ..Default::default() };
    let refused = client.call(all.clone()).await.unwrap_err();
    assert!(refused.to_string().contains("maximum length"), "{refused}");
    let two = api::RedriveRecordsRequest { max_records: 2, ..all };
    assert_eq!(client.call(two).await.unwrap().records, 2);
}

/// Returns a request that stores one record.
fn produce(topic: &str, key: &[u8]) -> api::ProduceRequest {
    let record = api::LogRecord { key: Some(key.to_vec().into()), ..Default::default() };
    let batch = api::RecordBatch { records: vec![record], ..Default::default() };
    api::ProduceRequest {
        topic: topic.to_owned(),
        batch: batch.encode_to_vec().into(),
        ..Default::default()
    }
}

#[apply(simulated)]
async fn a_full_queue_confirms_the_retry_of_a_stored_record() {
    let (_cluster, client) = start().await;

    let max_length = Some(api::MaxLength { records: 1, reject_new: true });
    client.alter_group(api::AlterGroupRequest { max_length, ..alter(QUEUE) }).await.unwrap();
    let with_id =
        |id: &str| api::ProduceRequest { message_id: id.to_owned(), ..produce(QUEUE, b"k") };
    client.call(with_id("first")).await.unwrap();
    let refused = client.call(with_id("second")).await.unwrap_err();
    assert_eq!(refused.reason(), api::ErrorReason::LimitReached);
    assert!(client.call(with_id("first")).await.unwrap().is_duplicate);
}

/// Creates a queue with a topic of its name.
async fn create_queue(client: &Client, name: &str, partition_count: u32) {
    let own_topic = Some(api::OwnTopic { partition_count, ..Default::default() });
    client
        .create_group(api::CreateGroupRequest { own_topic, ..with_own_topic(name) })
        .await
        .unwrap();
}

/// Returns a request that sends the dead letters of a queue to another queue.
fn route(from: &str, to: &str) -> api::AlterGroupRequest {
    let to = api::DeadLetterRoute { exchange: String::new(), routing_key: Some(to.to_owned()) };
    api::AlterGroupRequest { dead_letter_route: Some(to), ..alter(from) }
}

#[apply(simulated)]
async fn a_route_does_not_override_a_redrive_policy() {
    let (_cluster, client) = start().await;
    create_queue(&client, "work", 1).await;
    create_queue(&client, "parked", 1).await;
    let policy = r#"{"deadLetterTargetArn":"arn:aws:sqs:::parked","maxReceiveCount":3}"#;
    let set = [("sqs.RedrivePolicy".to_owned(), policy.to_owned())].into();
    let topic = api::AlterTopicRequest { name: "work".to_owned(), set, reset: Vec::new() };
    client.call(topic).await.unwrap();
    let refused = client.alter_group(route("work", "parked")).await.unwrap_err();
    assert!(refused.to_string().contains("RedrivePolicy"), "{refused}");
}

#[apply(simulated)]
async fn a_failed_record_returns_from_a_queue_in_which_it_has_waited() {
    let (_cluster, client) = start().await;
    create_queue(&client, "work", 1).await;
    create_queue(&client, "wait", 1).await;
    let work = api::AlterGroupRequest { max_attempts: Some(1), ..route("work", "wait") };
    client.alter_group(work).await.unwrap();
    let wait = api::AlterGroupRequest { ttl_ms: Some(1_000), ..route("wait", "work") };
    client.alter_group(wait).await.unwrap();
    client.call(produce("work", b"k")).await.unwrap();
    for error in ["no such product", "expired"] {
        let job = next(&client, "work").await;
        let reject = api::NackRequest { dead_letter: true, error: error.to_owned(), ..nack(job) };
        client.call(reject).await.unwrap();
    }
    assert_eq!(next(&client, "work").await.offset, 2);
}

#[apply(simulated)]
async fn a_letter_that_a_worker_produces_again_is_no_cycle() {
    let (_cluster, client) = start().await;
    create_queue(&client, "work", 1).await;
    create_queue(&client, "wait", 1).await;
    let wait = api::AlterGroupRequest { ttl_ms: Some(1_000), ..route("wait", "work") };
    client.alter_group(wait).await.unwrap();
    let mut request = produce("wait", b"k");
    client.call(request.clone()).await.unwrap();
    let records = vec![next(&client, "work").await.record.unwrap()];
    request.batch = api::RecordBatch { records, ..Default::default() }.encode_to_vec().into();
    client.call(request).await.unwrap();
    assert_eq!(next(&client, "work").await.offset, 1);
}

#[apply(simulated)]
async fn a_dead_letter_keeps_the_headers_that_amqp_cannot_express() {
    let (_cluster, client) = start().await;
    create_queue(&client, "work", 1).await;
    create_queue(&client, "parked", 1).await;
    client.alter_group(route("work", "parked")).await.unwrap();
    let long = "n".repeat(256);
    let headers = [(long.as_str(), "a"), ("type", "b"), ("type", "c")]
        .map(|(name, value)| api::Header { name: name.to_owned(), value: Some(value.into()) });
    let records = vec![api::LogRecord { headers: headers.to_vec(), ..Default::default() }];
    let batch = api::RecordBatch { records, ..Default::default() }.encode_to_vec().into();
    client.call(api::ProduceRequest { batch, ..produce("work", b"k") }).await.unwrap();
    let job = next(&client, "work").await;
    client.call(api::NackRequest { dead_letter: true, ..nack(job) }).await.unwrap();
    let mut letter = next(&client, "parked").await.record.unwrap();
    letter.headers.retain(|header| headers.contains(header));
    assert_eq!(letter.headers, headers);
}

#[apply(simulated)]
async fn a_dead_letter_with_a_binary_key_reaches_the_partition_of_its_key() {
    let (_cluster, client) = start().await;
    create_queue(&client, "work", 1).await;
    create_queue(&client, "parked", 4).await;
    let mut exchange = api::Exchange { name: "failed".to_owned(), ..Default::default() };
    exchange.set_type(api::ExchangeType::Fanout);
    client.call(api::CreateExchangeRequest { exchange: Some(exchange) }).await.unwrap();
    let binding = api::Binding {
        source: "failed".to_owned(),
        destination: "parked".to_owned(),
        ..Default::default()
    };
    client.call(api::BindRequest { binding: Some(binding) }).await.unwrap();
    let to = api::DeadLetterRoute { exchange: "failed".to_owned(), routing_key: None };
    let settings = api::AlterGroupRequest { dead_letter_route: Some(to), ..alter("work") };
    client.alter_group(settings).await.unwrap();
    for n in 0..8 {
        let key = [0xff, n];
        client.call(produce("parked", &key)).await.unwrap();
        let produced = next(&client, "parked").await;
        client.call(produce("work", &key)).await.unwrap();
        let job = next(&client, "work").await;
        client.call(api::NackRequest { dead_letter: true, ..nack(job) }).await.unwrap();
        assert_eq!(next(&client, "parked").await.partition, produced.partition);
    }
}

#[apply(simulated)]
async fn a_full_destination_holds_up_no_dead_letter_for_another_destination() {
    let (_cluster, client) = start().await;
    let mut exchange = api::Exchange { name: "failed".to_owned(), ..Default::default() };
    exchange.set_type(api::ExchangeType::Direct);
    client.call(api::CreateExchangeRequest { exchange: Some(exchange) }).await.unwrap();
    for name in ["full", "free"] {
        create_queue(&client, name, 1).await;
        let binding = api::Binding {
            source: "failed".to_owned(),
            destination: name.to_owned(),
            key: name.to_owned(),
            ..Default::default()
        };
        client.call(api::BindRequest { binding: Some(binding) }).await.unwrap();
    }
    let limit = |records| api::AlterGroupRequest {
        max_length: Some(api::MaxLength { records, reject_new: true }),
        ..alter("full")
    };
    client.alter_group(limit(1)).await.unwrap();
    let to = api::DeadLetterRoute { exchange: "failed".to_owned(), routing_key: None };
    let settings =
        api::AlterGroupRequest { dead_letter_route: Some(to), ttl_ms: Some(1_000), ..alter(QUEUE) };
    client.alter_group(settings).await.unwrap();
    let record = api::LogRecord { key: Some("full".into()), ..Default::default() };
    let batch = api::RecordBatch { records: vec![record; 2_100], ..Default::default() };
    let batch = batch.encode_to_vec().into();
    client.call(api::ProduceRequest { batch, ..produce(QUEUE, b"full") }).await.unwrap();
    client.call(produce(QUEUE, b"free")).await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    wait_for_lag(&client, "free", 1).await;

    client.alter_group(limit(10_000)).await.unwrap();
    wait_for_lag(&client, "full", 2_100).await;
}
