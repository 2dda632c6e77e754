//! What an AMQP client asks for is enforced or refused.

use std::time::Duration;

use quipu::amqp::codec::methods::{
    BasicConsume, BasicQos, BasicRecover, ChannelFlow, ExchangeBind, QueueDeclare, QueueDelete,
    QueueDeleteOk, QueuePurge, TxCommit, TxSelect,
};
use quipu::amqp::codec::{Method, Properties, Table, Value};
use quipu::client::{ConsumerConfig, GroupStart, OffsetSpec};
use quipu::proto::v1::{
    AlterGroupRequest, AlterTopicRequest, CreateGroupRequest, DropRecordsRequest,
    FailedRecordFilter, FetchRequest, Header, LogRecord, PublishRequest,
};
use quipu::types::now_ms;
use quipu_testing::amqp::{Client, Confirm, bind, durable, exchange, message};
use quipu_testing::{kafka, queues};
use tokio::time::sleep;

use super::{JOBS, connect, dead_letters_to, publish, publish_delayed, start};
use crate::cluster::Cluster;

fn with_header(name: &str, value: impl Into<Value>) -> Properties {
    Properties { headers: Some(Table::default().with(name, value)), ..Properties::default() }
}

#[apply(simulated)]
async fn a_request_that_would_have_no_effect_is_refused() {
    let (cluster, _) = start(1, Table::default()).await;
    let refusal = async |method: Method| connect(&cluster, 1).await.call(method).await.unwrap_err();
    for (name, value) in [
        ("x-max-length-bytes", Value::from(1)),
        ("x-queue-type", "stream".into()),
        ("x-max-age", "7D".into()),
        ("x-acquired-limit", 3.into()),
        ("x-delayed-retry-type", "all".into()),
        ("x-message-deduplication", true.into()),
        ("x-consumer-timeout", "1h".into()),
    ] {
        let refused = refusal(durable("new", Table::default().with(name, value)).into()).await;
        assert!(refused.code == 406 && refused.text.contains(name), "{refused:?}");
    }
    assert_eq!(cluster.client().list_groups("new").await.unwrap(), []);
    for name in ["x-stream-offset", "x-stream-filter", "x-jms-selector", "x-consumer-timeout"] {
        let arguments = Table::default().with(name, "first");
        let consume = BasicConsume { queue: JOBS.into(), arguments, ..Default::default() };
        let refused = refusal(consume.into()).await;
        assert!(refused.code == 406 && refused.text.contains(name), "{refused:?}");
    }
    for method in [
        Method::from(BasicQos { prefetch_size: 1, ..Default::default() }),
        BasicRecover { requeue: false }.into(),
        ChannelFlow { active: false }.into(),
    ] {
        assert_eq!(refusal(method).await.code, 540);
    }
}

#[apply(simulated)]
async fn the_defaults_of_frameworks_are_accepted() {
    let arguments = Table::default()
        .with("x-queue-type", "quorum")
        .with("x-queue-leader-locator", "balanced")
        .with("x-delayed-retry-type", "disabled")
        .with("owner", "billing");
    let (_cluster, mut client) = start(1, arguments).await;
    let arguments = Table::default().with("x-priority", 0).with("x-cancel-on-ha-failover", false);
    let consume =
        BasicConsume { queue: JOBS.into(), no_local: true, arguments, ..Default::default() };
    client.call(consume).await.unwrap();
    publish(&mut client, &["own"]).await;
    assert_eq!(client.delivery().await.unwrap().body, "own");
}

#[apply(simulated)]
async fn a_declaration_without_a_delivery_limit_is_refused_by_a_queue_that_has_one() {
    let quorum = || Table::default().with("x-queue-type", "quorum");
    let unlimited = |name: &str| durable(name, quorum().with("x-delivery-limit", -1));
    let (cluster, mut client) = start(1, quorum()).await;
    cluster.client().create_group(queues::with_own_topic("mails")).await.unwrap();
    for name in [JOBS, "mails"] {
        let refused = connect(&cluster, 1).await.declare(unlimited(name)).await.unwrap_err();
        assert!(refused.code == 406 && refused.text.contains("received '-1'"), "{refused:?}");
    }
    // An operator's limit leaves the declaration valid.
    client.declare(unlimited("free")).await.unwrap();
    client.declare(unlimited("free")).await.unwrap();
    let group = "free".to_owned();
    let alter = AlterGroupRequest { group, max_attempts: Some(21), ..Default::default() };
    cluster.client().alter_group(alter).await.unwrap();
    client.declare(unlimited("free")).await.unwrap();
}

#[apply(simulated)]
async fn only_the_queues_behind_a_delayed_exchange_delay_a_message() {
    let (cluster, mut client) = start(1, Table::default()).await;
    let mut delayed = exchange("later", "x-delayed-message");
    delayed.arguments.set("x-delayed-type", "fanout");
    client.call(delayed).await.unwrap();
    client.declare(durable("audit", Table::default())).await.unwrap();
    for (source, queue) in [("later", JOBS), ("later", "audit"), ("amq.fanout", "audit")] {
        client.call(bind(source, "", queue)).await.unwrap();
    }
    let (source, destination) = ("amq.fanout".to_owned(), "later".to_owned());
    client.call(ExchangeBind { source, destination, ..Default::default() }).await.unwrap();

    let frames = |body| message("amq.fanout", "", with_header("x-delay", 20_000), body);
    client.send(&frames("plain")).await.unwrap();
    assert_eq!(client.confirm().await, Ok(Confirm::Stored));
    let mut other = Client::connect_without_confirms(cluster.nodes[0].address()).await.unwrap();
    other.call(TxSelect {}).await.unwrap();
    other.send(&frames("transaction")).await.unwrap();
    other.call(TxCommit {}).await.unwrap();
    let headers = vec![Header { name: "x-delay".to_owned(), value: Some("20000".into()) }];
    let records = vec![LogRecord { headers, value: Some("grpc".into()), ..LogRecord::default() }];
    let request = PublishRequest { exchange: "amq.fanout".to_owned(), records };
    assert_eq!(cluster.client().call(request).await.unwrap().queue_counts, [2]);

    let all = ["plain", "transaction", "grpc"];
    assert_eq!(client.drain("audit").await.unwrap(), all);
    assert!(client.get(JOBS).await.unwrap().is_none());
    sleep(Duration::from_secs(25)).await;
    assert_eq!(client.drain(JOBS).await.unwrap(), all);
}

#[apply(simulated)]
async fn a_message_waits_for_its_delivery_time() {
    let (_cluster, mut client) = start(1, Table::default()).await;
    let properties = with_header("x-opt-delivery-time", now_ms() + 10_000);
    client.send(&message("", JOBS, properties, "later")).await.unwrap();
    assert!(client.get(JOBS).await.unwrap().is_none());
    sleep(Duration::from_secs(15)).await;
    assert_eq!(client.drain(JOBS).await.unwrap(), ["later"]);
}

#[apply(simulated)]
async fn a_delay_that_is_no_number_is_refused() {
    let (cluster, mut client) = start(1, Table::default()).await;
    publish_delayed(&mut client, JOBS, 60_000.0).await;
    for name in ["x-delay", "x-opt-delivery-time"] {
        let mut client = connect(&cluster, 1).await;
        client.send(&message("later", "", with_header(name, "5s"), "early")).await.unwrap();
        let refused = client.confirm().await.unwrap_err();
        assert!(refused.code == 406 && refused.text.contains(name), "{refused:?}");
    }
}

#[apply(simulated)]
async fn the_header_that_delays_records_delays_messages_too() {
    let (_cluster, mut client) = start(1, Table::default()).await;
    let at_ms = quipu::types::now_ms() + 60_000;
    for value in [Value::from(at_ms), Value::from(&*at_ms.to_string())] {
        client.send(&message("", JOBS, with_header("deliver-at-ms", value), "late")).await.unwrap();
        assert_eq!(client.confirm().await, Ok(Confirm::Stored));
    }
    assert_eq!(client.drain(JOBS).await.unwrap(), [""; 0]);
    tokio::time::sleep(std::time::Duration::from_secs(61)).await;
    assert_eq!(client.drain(JOBS).await.unwrap(), ["late", "late"]);
}

#[apply(simulated)]
async fn the_count_of_a_deletion_includes_delayed_messages() {
    let (_cluster, mut client) = start(1, Table::default()).await;
    publish_delayed(&mut client, JOBS, 60_000.0).await;
    // The message counts as waiting until the queue has read its delay.
    assert!(client.get(JOBS).await.unwrap().is_none());
    let deleted = client.call(QueueDelete { queue: JOBS.into(), ..Default::default() }).await;
    assert_eq!(deleted, Ok(QueueDeleteOk { messages: 1 }.into()));
}

#[apply(simulated)]
async fn the_readers_of_a_topic_do_not_see_bcc_keys() {
    let (cluster, mut client) = start(1, dead_letters_to("secret")).await;
    client.declare(durable("secret", Table::default())).await.unwrap();
    let properties = with_header("BCC", vec![Value::from("secret")]);
    client.send(&message("", JOBS, properties, "job")).await.unwrap();
    assert_eq!(client.confirm().await, Ok(Confirm::Stored));
    for queue in [JOBS, "secret"] {
        let record = queues::next(&cluster.client(), queue).await.record.unwrap();
        assert!(record.headers.iter().all(|header| header.name != "amqp:bcc"), "{record:?}");
    }
}

#[apply(simulated)]
async fn the_readers_of_a_dead_letter_do_not_see_bcc_keys() {
    let (cluster, mut client) =
        start(1, Table::default().with("x-dead-letter-exchange", "amq.fanout")).await;
    client.declare(durable("parked", Table::default())).await.unwrap();
    client.call(quipu_testing::amqp::bind("amq.fanout", "", "parked")).await.unwrap();
    let properties = with_header("BCC", vec![Value::from("secret")]);
    client.send(&message("", JOBS, properties, "job")).await.unwrap();
    assert_eq!(client.confirm().await, Ok(Confirm::Stored));
    let held = client.get(JOBS).await.unwrap().unwrap();
    client.reject(&held, false).await.unwrap();
    let record = queues::next(&cluster.client(), "parked").await.record.unwrap();
    assert!(record.headers.iter().all(|header| header.name != "amqp:bcc"), "{record:?}");
}

#[apply(simulated)]
async fn only_its_owner_reads_or_empties_an_exclusive_queue() {
    let cluster = Cluster::start(3).await;
    let grpc = cluster.client();
    let mut owner = connect(&cluster, 1).await;
    let exclusive = QueueDeclare { queue: JOBS.into(), exclusive: true, ..Default::default() };
    owner.declare(exclusive).await.unwrap();
    publish(&mut owner, &["first", "second"]).await;

    let name = || JOBS.to_owned();
    let start = Some(GroupStart::At(OffsetSpec::Earliest).into());
    let group = CreateGroupRequest {
        name: "spy".into(),
        topics: vec![name()],
        start,
        ..Default::default()
    };
    let filter = Some(FailedRecordFilter { group: name(), ..Default::default() });
    let set = [("retention.ms".to_owned(), "1000".to_owned())].into();
    let end = GroupStart::At(OffsetSpec::Latest);
    for (n, error) in [
        grpc.call(FetchRequest { topic: name(), ..Default::default() }).await.err(),
        grpc.consumer(ConsumerConfig::new(JOBS, OffsetSpec::Earliest)).next().await.err(),
        grpc.create_group(group).await.err(),
        grpc.reset_offsets(JOBS, Vec::new(), end, false).await.err(),
        grpc.delete_records(JOBS, 0, 1).await.err(),
        grpc.call(DropRecordsRequest { filter, ..Default::default() }).await.err(),
        grpc.call(AlterTopicRequest { name: name(), set, ..Default::default() }).await.err(),
    ]
    .into_iter()
    .enumerate()
    {
        assert!(error.is_some_and(|error| error.to_string().contains("exclusive")), "call {n}");
    }
    queues::create_group_of(&grpc, "all", &["*"]).await;
    assert_eq!(grpc.fetch_offsets("all", Vec::new()).await.unwrap(), []);
    for node in &cluster.nodes {
        let mut consumer = kafka::Client::connect(node.address()).await.unwrap();
        assert_ne!(kafka::fetch(&mut consumer, JOBS, 0).await.unwrap().error_code, 0);
    }

    assert_eq!(owner.get(JOBS).await.unwrap().unwrap().body, "first");
    owner.call(QueuePurge { queue: name(), ..Default::default() }).await.unwrap();
    assert!(owner.get(JOBS).await.unwrap().is_none());
}
