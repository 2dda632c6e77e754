//! A job leaves its queue only by an acknowledgement, by a limit of the queue, or as a dead letter.

use std::time::Duration;

use prost::Message as _;
use quipu::client::{Client, GroupConsumerConfig, GroupEvent, NewTopic, OffsetSpec};
use quipu::proto::v1::{self as api, GroupMode};
use quipu_testing::queues::{QUEUE, TOPIC, ack, create_topic, next, value, with_own_topic};
use quipu_testing::subscriptions::group;
use quipu_testing::transactions::records;
use quipu_testing::{http1, leader, wait_for};
use tokio::time::sleep;

use crate::cluster::Cluster;

async fn store(client: &Client, topic: &str, value: &str, header: Option<(&str, String)>) {
    let header = header
        .map(|(name, value)| api::Header { name: name.to_owned(), value: Some(value.into()) });
    let value = Some(value.to_owned().into());
    let record = api::LogRecord { value, headers: Vec::from_iter(header), ..Default::default() };
    let batch = api::RecordBatch { records: vec![record], ..Default::default() };
    let batch = batch.encode_to_vec().into();
    client.call(api::ProduceRequest { batch, ..records(topic, Some(0), &[]) }).await.unwrap();
}

fn of_queue(queue: &str) -> Option<api::FailedRecordFilter> {
    Some(api::FailedRecordFilter { group: queue.to_owned(), ..Default::default() })
}

/// Returns the offset and the error of each dead letter.
async fn dead_letters(client: &Client, queue: &str) -> Vec<(u64, String)> {
    let request = api::ListFailedRecordsRequest { filter: of_queue(queue), ..Default::default() };
    let found = client.call(request).await.unwrap().records;
    found.into_iter().map(|letter| (letter.offset, letter.error)).collect()
}

/// Returns the offsets that a worker gets within five seconds, and finishes them.
async fn work(client: &Client, queue: &str) -> Vec<u64> {
    let request =
        api::ReceiveRequest { group: queue.into(), wait_ms: Some(5_000), ..Default::default() };
    let mut offsets = Vec::new();
    while let [job] = &client.call(request.clone()).await.unwrap().deliveries[..] {
        offsets.push(job.offset);
        ack(client, job).await;
    }
    offsets
}

async fn wait_for_finding(client: &Client, text: &str) {
    wait_for(text, async || {
        let found = client.call(api::FindProblemsRequest::default()).await.unwrap();
        format!("{found:?}").contains(text)
    })
    .await;
}

#[apply(simulated)]
async fn an_age_limit_waits_for_a_queue_but_not_for_a_group() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    let topic = NewTopic::new(TOPIC).partitions(1).config("retention.ms", "10000");
    client.create_topic(topic).await.unwrap();
    client.create_group(group(QUEUE, GroupMode::Queue, "")).await.unwrap();
    client.create_group(group("readers", GroupMode::Ordered, "")).await.unwrap();
    for job in ["done", "waiting"] {
        store(&client, TOPIC, job, None).await;
    }
    ack(&client, &next(&client, QUEUE).await).await;
    let log_start =
        async || client.list_offsets(TOPIC, vec![0], OffsetSpec::Earliest).await.unwrap()[0].offset;
    sleep(Duration::from_secs(120)).await;
    assert_eq!(log_start().await, 1);
    wait_for_finding(&client, "past the age limit").await;
    let node = cluster.node(leader(&client, TOPIC, 0).await);
    let overdue = format!("quipu_queue_overdue_partitions{{group=\"{QUEUE}\"}}");
    assert_eq!(node.metric(&overdue).await, Some(1.0));
    node.kill();
    sleep(Duration::from_secs(120)).await;
    assert_eq!(work(&client, QUEUE).await, [1]);
    wait_for("the deletion", async || log_start().await == 2).await;
}

#[apply(simulated)]
async fn a_value_that_the_filter_cannot_read_is_a_dead_letter_even_after_a_redrive() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    create_topic(&client, 1, 3).await;
    client.create_group(group(QUEUE, GroupMode::Queue, "value.total >= 100")).await.unwrap();
    for order in [r#"{"total": 5}"#, "\u{6}cup", r#"{"total": 250}"#] {
        store(&client, TOPIC, order, None).await;
    }
    assert_eq!(work(&client, QUEUE).await, [2]);
    let expected = [(1, quipu::partition::UNDECIDED.to_owned())];
    assert_eq!(dead_letters(&client, QUEUE).await, expected);
    cluster.node(leader(&client, TOPIC, 0).await).kill();
    sleep(Duration::from_secs(5)).await;
    let redrive = api::RedriveRecordsRequest { filter: of_queue(QUEUE), ..Default::default() };
    assert_eq!(client.call(redrive).await.unwrap().records, 1);
    assert_eq!(work(&client, QUEUE).await, [0; 0]);
    assert_eq!(dead_letters(&client, QUEUE).await, expected);
}

#[apply(simulated)]
async fn other_readers_are_warned_of_values_that_their_filter_cannot_read_without_tls() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    create_topic(&client, 1, 1).await;
    client.create_group(group("large", GroupMode::Ordered, "value.total >= 100")).await.unwrap();
    for order in ["\u{6}cup", r#"{"total": 250}"#] {
        store(&client, TOPIC, order, None).await;
    }
    let path = format!("/topics/{TOPIC}?from=earliest&filter=value.total%3E100");
    let lines = http1::get_text(cluster.nodes[0].address(), &path).await;
    assert!(lines.contains(r#""unreadable":1"#), "{lines}");
    let mut member = client.group_consumer(GroupConsumerConfig::new("large"));
    while !matches!(member.next().await.unwrap(), GroupEvent::Record(_)) {}
    wait_for_finding(&client, "has skipped 1 record").await;
}

#[apply(simulated)]
async fn a_delay_is_honored_or_makes_a_dead_letter() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.create_group(with_own_topic(QUEUE)).await.unwrap();
    let later_ms = quipu::types::now_ms() + 60_000;
    for (name, time) in [
        ("deliver-at-ms", format!("{later_ms}.5")),
        ("deliver-at-ms", (later_ms / 1000).to_string()),
        ("expires-at-ms", "tomorrow".to_owned()),
        ("deliver-at-ms", "0".to_owned()),
    ] {
        store(&client, QUEUE, "job", Some((name, time))).await;
    }
    assert_eq!(work(&client, QUEUE).await, [3]);
    let letters = dead_letters(&client, QUEUE).await;
    assert_eq!(Vec::from_iter(letters.iter().map(|(offset, _)| *offset)), [1, 2]);
    assert!(letters[0].1.contains("Unix time in milliseconds"), "{letters:?}");
    sleep(Duration::from_secs(60)).await;
    assert_eq!(work(&client, QUEUE).await, [0]);
}

#[apply(simulated)]
async fn a_dead_letter_stays_until_its_route_leads_to_a_queue() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    for queue in [QUEUE, "parked"] {
        client.create_group(with_own_topic(queue)).await.unwrap();
    }
    let exchange = api::Exchange { name: "failed".to_owned(), ..Default::default() };
    client.call(api::CreateExchangeRequest { exchange: Some(exchange) }).await.unwrap();
    let bind = async |key: &str| {
        let binding = api::Binding {
            source: "failed".to_owned(),
            destination: "parked".to_owned(),
            key: key.to_owned(),
            ..Default::default()
        };
        client.call(api::BindRequest { binding: Some(binding) }).await.unwrap();
    };
    bind("invoices").await;
    store(&client, QUEUE, "letter", None).await;
    quipu_testing::queues::reject_one(&client).await;
    let to = api::DeadLetterRoute { exchange: "failed".into(), routing_key: Some("mails".into()) };
    let change = api::AlterGroupRequest { group: QUEUE.to_owned(), ..Default::default() };
    client.call(api::AlterGroupRequest { dead_letter_route: Some(to), ..change }).await.unwrap();
    wait_for_finding(&client, "its route leads to no queue").await;
    bind("mails").await;
    assert_eq!(value(&next(&client, "parked").await), "letter");
}

#[apply(simulated)]
async fn jobs_that_clients_give_up_are_counted() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let mut amqp = crate::amqp::connect(&cluster, 1).await;
    amqp.declare(quipu_testing::amqp::durable(QUEUE, Default::default())).await.unwrap();
    for job in ["rejected", "dropped", "purged", "purged"] {
        store(&client, QUEUE, job, None).await;
    }
    let rejected = amqp.get(QUEUE).await.unwrap().unwrap();
    amqp.reject(&rejected, false).await.unwrap();
    quipu_testing::queues::reject_one(&client).await;
    let drop = api::DropRecordsRequest { filter: of_queue(QUEUE), ..Default::default() };
    client.call(drop).await.unwrap();
    let target = Some(OffsetSpec::Latest.into());
    let purge = api::ResetOffsetsRequest { group: QUEUE.to_owned(), target, ..Default::default() };
    client.call(purge).await.unwrap();
    assert_eq!(cluster.nodes[0].metric("quipu_queue_discarded_records_total").await, Some(1.0));
    assert_eq!(cluster.nodes[0].metric("quipu_queue_purged_records_total").await, Some(3.0));
}
