//! AMQP clients on several nodes, and together with the other features. The applications in
//! `tests/system/amqp` show that real libraries work.

use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_util::future::join_all;
use quipu::amqp::codec::methods::{
    BasicConsume, BasicQos, ExchangeDelete, QueueDeclare, QueueDelete, QueuePurge, TxCommit,
    TxRollback, TxSelect,
};
use quipu::amqp::codec::{Method, Properties, Short, Table, Value};
use quipu::client::{NewTopic, OffsetSpec};
use quipu::proto::v1::{
    AlterGroupRequest, CreateGroupRequest, CreateUserRequest, DeadLetterRoute, DeleteUserRequest,
    FindProblemsRequest, Grant, Header, LogRecord, Permission, PublishRequest, ReceiveRequest,
    RouteAction, SubscribeRequest, UnsubscribeRequest,
};
use quipu_testing::amqp::{Client, Confirm, bind, durable, exchange, message, unbind};
use quipu_testing::queues::{self, send_one};
use quipu_testing::transactions::records;
use quipu_testing::wait_for;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;

mod requests;
mod timeouts;

const JOBS: &str = "jobs";

pub async fn connect(cluster: &Cluster, node: usize) -> Client {
    Client::connect(cluster.nodes[node - 1].address()).await.unwrap()
}

/// Starts a cluster with the queue [`JOBS`], and connects to the first node.
async fn start(nodes: u64, arguments: Table) -> (Cluster, Client) {
    let cluster = Cluster::start(nodes).await;
    let mut client = connect(&cluster, 1).await;
    client.declare(durable(JOBS, arguments)).await.unwrap();
    (cluster, client)
}

async fn publish(client: &mut Client, bodies: &[&str]) {
    for body in bodies {
        assert_eq!(client.publish("", JOBS, body).await, Ok(Confirm::Stored));
    }
}

/// Returns the arguments of a queue whose dead letters go to another queue.
fn dead_letters_to(queue: &str) -> Table {
    Table::default().with("x-dead-letter-exchange", "").with("x-dead-letter-routing-key", queue)
}

/// Declares an exchange that passes the key `order.paid` to the queue `mails`.
pub async fn declare_events(client: &mut Client) {
    client.call(exchange("events", "topic")).await.unwrap();
    client.declare(durable("mails", Table::default())).await.unwrap();
    client.call(bind("events", "order.*", "mails")).await.unwrap();
    assert_eq!(client.publish("events", "order.paid", "before").await, Ok(Confirm::Stored));
}

/// Checks that a cluster has the state after [`declare_events`].
pub async fn expect_events(client: &mut Client) {
    client.call(exchange("events", "topic")).await.unwrap();
    client.declare(durable("mails", Table::default())).await.unwrap();
    assert_eq!(client.publish("events", "order.sent", "after").await, Ok(Confirm::Stored));
    assert_eq!(client.publish("events", "refund", "").await, Ok(Confirm::Returned));
    assert_eq!(client.drain("mails").await.unwrap(), ["before", "after"]);
}

async fn has_queue(cluster: &Cluster, name: &str) -> bool {
    let client = cluster.client();
    let groups = wait_for("the groups", async || client.list_groups(name).await).await;
    let topics = wait_for("the topics", async || client.list_topics(name).await).await;
    !groups.is_empty() || !topics.is_empty()
}

#[apply(simulated)]
async fn exchanges_and_messages_survive_a_power_cut_of_all_nodes() {
    let mut cluster = Cluster::start(3).await;
    declare_events(&mut connect(&cluster, 1).await).await;
    cluster.nodes.iter_mut().for_each(crate::node::Node::cut_power);
    cluster.start_all().await;
    expect_events(&mut connect(&cluster, 2).await).await;
}

#[apply(simulated)]
async fn a_consumer_keeps_its_message_until_its_node_dies() {
    let (mut cluster, mut client) = start(3, Table::default()).await;
    publish(&mut client, &["slow"]).await;
    client.consume(JOBS, 1).await.unwrap();
    assert!(!client.delivery().await.unwrap().is_redelivered);
    let mut other = connect(&cluster, 2).await;
    other.consume(JOBS, 1).await.unwrap();
    assert!(timeout(Duration::from_secs(60), other.delivery()).await.is_err());

    cluster.node(1).kill();
    let killed = Instant::now();
    let again = other.delivery().await.unwrap();
    assert_eq!((&*again.body, again.is_redelivered), ("slow", true));
    assert!(killed.elapsed() < Duration::from_secs(20), "{:?}", killed.elapsed());
}

#[apply(simulated)]
async fn a_node_that_stops_returns_the_messages_of_its_consumers_at_once() {
    let (mut cluster, mut client) = start(3, Table::default().with("x-delivery-limit", 0)).await;
    publish(&mut client, &["1"]).await;
    client.consume(JOBS, 1).await.unwrap();
    client.delivery().await.unwrap();
    cluster.node(1).terminate();
    assert_eq!(client.response().await.unwrap_err().code, 320);
    assert_eq!(connect(&cluster, 2).await.drain(JOBS).await.unwrap(), ["1"], "it has not failed");
}

#[apply(simulated)]
async fn returned_messages_keep_their_place() {
    let (cluster, mut client) = start(3, Table::default()).await;
    publish(&mut client, &["1", "2", "3", "4"]).await;
    let mut taken = Vec::new();
    for _ in 0..3 {
        taken.push(client.get(JOBS).await.unwrap().unwrap());
    }
    client.reject(&taken[2], true).await.unwrap();
    client.ack(&taken[1]).await.unwrap();
    client.close().await.unwrap();
    assert_eq!(connect(&cluster, 3).await.drain(JOBS).await.unwrap(), ["1", "3", "4"]);
}

#[apply(simulated)]
async fn an_exclusive_queue_is_locked_on_all_nodes_and_ends_with_its_node() {
    let mut cluster = Cluster::start(3).await;
    let mut owner = connect(&cluster, 1).await;
    let exclusive = QueueDeclare { exclusive: true, ..QueueDeclare::default() };
    let name = owner.declare(exclusive).await.unwrap().queue;
    assert_eq!(connect(&cluster, 2).await.get(&name).await.unwrap_err().code, 405);
    assert_eq!(connect(&cluster, 3).await.publish("", &name, "reply").await, Ok(Confirm::Stored));
    sleep(Duration::from_secs(60)).await;
    assert_eq!(owner.drain(&name).await.unwrap(), ["reply"]);

    cluster.node(1).kill();
    wait_for("the end of the queue", async || !has_queue(&cluster, &name).await).await;
}

#[apply(simulated)]
async fn a_direct_reply_reaches_its_client_on_another_node() {
    let (cluster, mut server) = start(3, Table::default()).await;
    let mut client = connect(&cluster, 2).await;
    let replies = "amq.rabbitmq.reply-to";
    let consume = BasicConsume { queue: replies.to_owned(), no_ack: true, ..Default::default() };
    client.call(consume).await.unwrap();
    let properties = Properties { reply_to: Short::new(replies), ..Properties::default() };
    client.send(&message("", JOBS, properties, "ping")).await.unwrap();
    server.consume(JOBS, 1).await.unwrap();
    let reply_to = server.delivery().await.unwrap().properties.reply_to.unwrap();
    let reply_to = str::from_utf8(reply_to.bytes()).unwrap();
    assert_eq!(server.publish("", reply_to, "pong").await, Ok(Confirm::Stored));
    assert_eq!(client.delivery().await.unwrap().body, "pong");
    client.close().await.unwrap();
    assert_eq!(server.publish("", reply_to, "late").await, Ok(Confirm::Returned));
}

#[apply(simulated)]
async fn a_rejected_message_waits_in_another_queue_and_returns_with_its_history() {
    let (_cluster, mut client) = start(3, dead_letters_to("wait")).await;
    client
        .declare(durable("wait", dead_letters_to(JOBS).with("x-message-ttl", 5_000)))
        .await
        .unwrap();
    publish(&mut client, &["hard"]).await;
    client.consume(JOBS, 1).await.unwrap();
    let mut delivery = client.delivery().await.unwrap();
    for round in 1..=3 {
        let rejected = Instant::now();
        client.reject(&delivery, false).await.unwrap();
        delivery = client.delivery().await.unwrap();
        assert!((5..7).contains(&rejected.elapsed().as_secs()), "{:?}", rejected.elapsed());
        let headers = delivery.properties.headers.clone().unwrap();
        for death in headers.get("x-death").and_then(Value::as_array).unwrap() {
            assert_eq!(death.as_table().unwrap().get("count"), Some(&round.into()));
        }
    }
}

#[apply(simulated)]
async fn doctor_reports_dead_letters_that_would_reach_no_queue() {
    let (cluster, mut client) =
        start(1, Table::default().with("x-dead-letter-exchange", "dlx")).await;
    let problems =
        async || format!("{:?}", cluster.client().call(FindProblemsRequest {}).await.unwrap());
    wait_for("a finding", async || problems().await.contains("exchange dlx")).await;
    client.call(exchange("dlx", "fanout")).await.unwrap();
    client.declare(durable("parked", Table::default())).await.unwrap();
    client.call(bind("dlx", "", "parked")).await.unwrap();
    wait_for("no finding", async || !problems().await.contains("exchange dlx")).await;
}

#[apply(simulated)]
async fn a_full_queue_drops_its_oldest_messages_or_refuses_new_ones() {
    let (_cluster, mut client) = start(3, Table::default().with("x-max-length", 2)).await;
    publish(&mut client, &["1", "2", "3", "4"]).await;
    assert_eq!(client.drain(JOBS).await.unwrap(), ["3", "4"]);

    client.call(QueueDelete { queue: JOBS.to_owned(), ..Default::default() }).await.unwrap();
    let refusing = Table::default().with("x-max-length", 2).with("x-overflow", "reject-publish");
    client.declare(durable(JOBS, refusing)).await.unwrap();
    publish(&mut client, &["1", "2"]).await;
    assert_eq!(client.publish("", JOBS, "3").await, Ok(Confirm::Refused));
    client.get(JOBS).await.unwrap().unwrap();
    publish(&mut client, &["4"]).await;
    assert_eq!(client.drain(JOBS).await.unwrap(), ["2", "4"]);
}

#[apply(simulated)]
async fn a_burst_above_the_maximum_length_is_refused_only_when_consumers_are_busy() {
    let refusing = Table::default().with("x-max-length", 5).with("x-overflow", "reject-publish");
    let (cluster, mut client) = start(3, refusing).await;
    let mut consumer = connect(&cluster, 2).await;
    consumer.consume(JOBS, 20).await.unwrap();
    let burst: Vec<_> =
        (0..40).flat_map(|_| message("", JOBS, Properties::default(), "a")).collect();
    client.send(&burst).await.unwrap();
    for n in 0..40 {
        let expected = if n < 25 { Confirm::Stored } else { Confirm::Refused };
        assert_eq!(client.confirm().await, Ok(expected), "message {n}");
    }
}

#[apply(simulated)]
async fn a_full_queue_refuses_a_burst_that_its_consumer_takes_slowly() {
    let refusing = Table::default().with("x-max-length", 1).with("x-overflow", "reject-publish");
    let (cluster, mut client) = start(1, refusing).await;
    let mut consumer = connect(&cluster, 1).await;
    consumer.consume(JOBS, 1).await.unwrap();
    let burst: Vec<_> =
        (0..200).flat_map(|_| message("", JOBS, Properties::default(), "a")).collect();
    client.send(&burst).await.unwrap();
    let mut delivered = 0;
    while let Ok(delivery) = timeout(Duration::from_secs(5), consumer.delivery()).await {
        sleep(Duration::from_millis(50)).await;
        consumer.ack(&delivery.unwrap()).await.unwrap();
        delivered += 1;
    }
    assert!((2..100).contains(&delivered), "{delivered}");
}

#[apply(simulated)]
async fn clients_declare_and_delete_a_queue_at_the_same_time() {
    let cluster = &Cluster::start(3).await;
    let clients = (0..6_u64).map(|n| async move {
        let mut client = connect(cluster, 1 + n as usize % 3).await;
        for round in 0..20 {
            sleep(Duration::from_millis(n * round % 17)).await;
            let start = Instant::now();
            client.declare(durable(JOBS, Table::default())).await.unwrap();
            let delete = QueueDelete { queue: JOBS.to_owned(), ..Default::default() };
            client.call(delete).await.unwrap();
            assert!(start.elapsed() < Duration::from_secs(25), "{:?}", start.elapsed());
        }
    });
    join_all(clients).await;
}

#[apply(simulated)]
async fn a_bound_queue_keeps_its_topic_or_doctor_reports_the_queue() {
    let (cluster, mut client) = start(1, Table::default().with("x-max-priority", 2)).await;
    let grpc = cluster.client();
    client.call(bind("amq.fanout", "", JOBS)).await.unwrap();
    queues::make_open(&grpc, JOBS).await;
    let leave = UnsubscribeRequest { group: JOBS.to_owned(), topic: JOBS.to_owned(), force: false };
    for error in [
        grpc.delete_topic(JOBS).await.unwrap_err(),
        grpc.unsubscribe_group(leave.clone()).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("amq.fanout"), "{error}");
    }
    assert_eq!(client.publish("amq.fanout", "", "last").await, Ok(Confirm::Stored));

    // The queue gets a binding while it finishes the last record of its topic.
    client.call(unbind("amq.fanout", "", JOBS)).await.unwrap();
    grpc.unsubscribe_group(leave).await.unwrap();
    client.call(bind("amq.fanout", "", JOBS)).await.unwrap();
    assert_eq!(client.drain(JOBS).await.unwrap(), ["last"]);
    let problems = async || format!("{:?}", grpc.call(FindProblemsRequest {}).await.unwrap());
    wait_for("a finding", async || problems().await.contains("exchange amq.fanout")).await;
}

#[apply(simulated)]
async fn a_dead_letter_keeps_its_headers_without_a_value() {
    let (cluster, mut client) = start(1, dead_letters_to("parked").with("x-message-ttl", 1)).await;
    let grpc = cluster.client();
    client.declare(durable("parked", Table::default())).await.unwrap();
    client.call(bind("amq.fanout", "", JOBS)).await.unwrap();
    let headers = ["urgent", "type"].map(|name| Header { name: name.to_owned(), value: None });
    let records = vec![LogRecord { headers: headers.to_vec(), ..LogRecord::default() }];
    grpc.call(PublishRequest { exchange: "amq.fanout".to_owned(), records }).await.unwrap();
    let letter = queues::next(&grpc, "parked").await.record.unwrap();
    assert!(headers.iter().all(|header| letter.headers.contains(header)), "{letter:?}");
}

#[apply(simulated)]
async fn a_client_that_polls_a_queue_learns_of_its_deletion_at_once() {
    let cluster = &Cluster::start(3).await;
    let mut owner = connect(cluster, 1).await;
    for round in 0..10 {
        owner.declare(durable(JOBS, Table::default())).await.unwrap();
        let polling = (1..=3).map(|node| async move {
            let mut client = connect(cluster, node).await;
            loop {
                match client.get(JOBS).await {
                    Ok(_) => sleep(Duration::from_millis(1)).await,
                    Err(closed) => return closed.code,
                }
            }
        });
        let deleting = async {
            sleep(Duration::from_millis(100 + round)).await;
            owner.call(QueueDelete { queue: JOBS.to_owned(), ..Default::default() }).await.unwrap();
        };
        let (codes, ()) =
            tokio::join!(timeout(Duration::from_secs(25), join_all(polling)), deleting);
        assert_eq!(codes.unwrap(), [404; 3]);
    }
}

#[apply(simulated)]
async fn a_purge_leaves_the_unacknowledged_messages() {
    let (_cluster, mut client) = start(1, Table::default()).await;
    publish(&mut client, &["1", "2", "3"]).await;
    let taken = client.get(JOBS).await.unwrap().unwrap();
    let purged = client.call(QueuePurge { queue: JOBS.to_owned(), ..Default::default() }).await;
    assert!(matches!(purged, Ok(Method::QueuePurgeOk(ref ok)) if ok.messages == 2), "{purged:?}");
    client.reject(&taken, true).await.unwrap();
    assert_eq!(client.drain(JOBS).await.unwrap(), ["1"]);
}

#[apply(simulated)]
async fn a_transaction_finishes_a_message_together_with_its_result() {
    let (cluster, mut other) = start(3, Table::default()).await;
    other.declare(durable("results", Table::default())).await.unwrap();
    publish(&mut other, &["job"]).await;
    let mut client = Client::connect_without_confirms(cluster.nodes[1].address()).await.unwrap();
    client.call(TxSelect {}).await.unwrap();
    let job = client.get(JOBS).await.unwrap().unwrap();
    for (result, end) in [("first", TxRollback {}.into()), ("second", Method::from(TxCommit {}))] {
        client.send(&message("", "results", Properties::default(), result)).await.unwrap();
        client.ack(&job).await.unwrap();
        assert!(other.get("results").await.unwrap().is_none());
        client.call(end).await.unwrap();
    }
    client.close().await.unwrap();
    assert_eq!(other.drain("results").await.unwrap(), ["second"]);
    assert!(other.get(JOBS).await.unwrap().is_none());
}

#[apply(simulated)]
async fn grpc_clients_use_the_same_queues_and_exchanges() {
    let cluster = Cluster::start(3).await;
    let grpc = cluster.client();
    let mut client = connect(&cluster, 1).await;
    declare_events(&mut client).await;
    let delivery = queues::next(&grpc, "mails").await;
    assert_eq!(queues::value(&delivery), "before");
    queues::ack(&grpc, &delivery).await;

    send_one(&grpc, "mails", "key", "produced", Duration::ZERO).await;
    let record = |key: &'static str| LogRecord {
        key: Some(key.into()),
        value: Some("published".into()),
        ..LogRecord::default()
    };
    let records = vec![record("order.paid"), record("refund")];
    let published = grpc.call(PublishRequest { exchange: "events".to_owned(), records }).await;
    assert_eq!(published.unwrap().queue_counts, [1, 0]);
    assert_eq!(client.drain("mails").await.unwrap(), ["produced", "published"]);
}

#[apply(simulated)]
async fn messages_without_confirms_are_stored_before_the_connection_is_closed() {
    let (mut cluster, _) = start(3, Table::default()).await;
    let mut client = Client::connect_without_confirms(cluster.nodes[0].address()).await.unwrap();
    for node in &cluster.nodes {
        node.disk.slow_down(Duration::from_millis(100));
    }
    client.send(&message("", JOBS, Properties::default(), "last words")).await.unwrap();
    client.close().await.unwrap();
    for node in &mut cluster.nodes {
        node.cut_power();
        node.disk.repair();
    }
    cluster.start_all().await;
    assert_eq!(connect(&cluster, 2).await.drain(JOBS).await.unwrap(), ["last words"]);
}

#[apply(simulated)]
async fn consumers_on_different_nodes_share_a_light_load() {
    let (cluster, mut publisher) = start(3, Table::default()).await;
    let mut consumers = Vec::new();
    for node in 1..=3 {
        consumers.push(connect(&cluster, node).await);
        consumers[node - 1].consume(JOBS, 0).await.unwrap();
    }
    for _ in 0..60 {
        publish(&mut publisher, &["job"]).await;
        sleep(Duration::from_millis(100)).await;
    }
    let mut counts = [0; 3];
    for (consumer, count) in consumers.iter_mut().zip(&mut counts) {
        while timeout(Duration::from_secs(1), consumer.delivery()).await.is_ok() {
            *count += 1;
        }
    }
    assert!(counts.iter().all(|count| *count >= 12), "{counts:?}");
}

#[apply(simulated)]
async fn a_full_queue_keeps_no_published_record_from_other_queues() {
    let refusing = Table::default().with("x-max-length", 1).with("x-overflow", "reject-publish");
    let (cluster, mut client) = start(1, refusing).await;
    publish(&mut client, &["earlier"]).await;
    client.declare(durable("healthy", Table::default())).await.unwrap();
    client.call(exchange("events", "direct")).await.unwrap();
    let mut request = PublishRequest { exchange: "events".to_owned(), records: Vec::new() };
    for queue in [JOBS, "healthy"] {
        client.call(bind("events", queue, queue)).await.unwrap();
        request.records.push(LogRecord { key: Some(queue.into()), ..Default::default() });
    }
    // The refusal arrives while the other copy still waits for an earlier batch.
    cluster.nodes[0].disk.slow_down(Duration::from_millis(200));
    let producer = cluster.client();
    for _ in 0..20 {
        producer.call(request.clone()).await.unwrap_err();
    }
    assert_eq!(client.drain("healthy").await.unwrap().len(), 20);
}

#[apply(simulated)]
async fn a_record_that_is_published_again_with_its_headers_is_delayed_again() {
    let (cluster, mut client) = start(1, Table::default()).await;
    let grpc = cluster.client();
    let mut delayed = exchange("later", "x-delayed-message");
    delayed.arguments.set("x-delayed-type", "fanout");
    client.call(delayed).await.unwrap();
    client.call(bind("later", "", JOBS)).await.unwrap();
    let headers = vec![Header { name: "x-delay".to_owned(), value: Some("3000".into()) }];
    let mut record = LogRecord { headers, ..LogRecord::default() };
    for _ in 0..2 {
        let request = PublishRequest { exchange: "later".to_owned(), records: vec![record] };
        grpc.call(request).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(queues::receive_now(&grpc, JOBS).await, None);
        let delivery = queues::next(&grpc, JOBS).await;
        queues::ack(&grpc, &delivery).await;
        record = delivery.record.unwrap();
    }
}

#[apply(simulated)]
async fn a_full_queue_causes_no_repeated_dead_letters_in_other_queues() {
    let (_cluster, mut client) =
        start(1, Table::default().with("x-dead-letter-exchange", "dlx")).await;
    let mut delayed = exchange("dlx", "x-delayed-message");
    delayed.arguments.set("x-delayed-type", "fanout");
    client.call(delayed).await.unwrap();
    let refusing = Table::default().with("x-max-length", 1).with("x-overflow", "reject-publish");
    for (queue, arguments) in [("healthy", Table::default()), ("full", refusing)] {
        client.declare(durable(queue, arguments)).await.unwrap();
        client.call(bind("dlx", "", queue)).await.unwrap();
    }
    client.publish("", "full", "earlier").await.unwrap();
    let headers = Some(Table::default().with("x-delay", 10_000));
    client
        .send(&message("", JOBS, Properties { headers, ..Default::default() }, "dead"))
        .await
        .unwrap();
    let delivery = client.get(JOBS).await.unwrap().unwrap();
    client.reject(&delivery, false).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    assert!(client.get("healthy").await.unwrap().is_none(), "the exchange delays the letter");
    sleep(Duration::from_secs(25)).await;
    assert_eq!(client.drain("full").await.unwrap(), ["earlier"]);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(client.drain("full").await.unwrap(), ["dead"]);
    assert_eq!(client.drain("healthy").await.unwrap(), ["dead"]);
}

#[apply(simulated)]
async fn the_end_of_a_queue_deletes_no_records_that_others_read() {
    let cluster = Cluster::start(1).await;
    let grpc = cluster.client();
    let mut client = connect(&cluster, 1).await;
    client
        .declare(QueueDeclare { auto_delete: true, ..durable(JOBS, Table::default()) })
        .await
        .unwrap();
    queues::create_group_of(&grpc, "audit", &[JOBS]).await;
    publish(&mut client, &["1"]).await;
    let delete = QueueDelete { queue: JOBS.to_owned(), ..Default::default() };
    assert_eq!(client.call(delete).await.unwrap_err().code, 406);

    grpc.create_topic(NewTopic::new("orders")).await.unwrap();
    queues::make_open(&grpc, JOBS).await;
    let start = Some(OffsetSpec::Earliest.into());
    let (group, topic) = (JOBS.to_owned(), "orders".to_owned());
    grpc.subscribe_group(SubscribeRequest { group, topic, start, ..Default::default() })
        .await
        .unwrap();
    let mut consumer = connect(&cluster, 1).await;
    consumer.consume(JOBS, 1).await.unwrap();
    consumer.close().await.unwrap();
    assert_eq!(grpc.list_groups(JOBS).await.unwrap(), []);
    assert_eq!(grpc.fetch_offsets("audit", Vec::new()).await.unwrap()[0].lag(), 1);
    grpc.describe_topic("orders").await.unwrap();
}

#[apply(simulated)]
async fn an_operator_cannot_route_dead_letters_to_a_missing_exchange() {
    let (cluster, _client) = start(1, Table::default()).await;
    let dead_letter_route =
        Some(DeadLetterRoute { exchange: "typo".to_owned(), routing_key: None });
    let request =
        AlterGroupRequest { group: JOBS.to_owned(), dead_letter_route, ..Default::default() };
    let error = cluster.client().alter_group(request).await.unwrap_err().to_string();
    assert!(error.contains("exchange typo does not exist"), "{error}");
}

#[apply(simulated)]
async fn a_node_that_was_frozen_stores_no_message_that_its_publisher_may_have_abandoned() {
    let (mut cluster, mut first) = start(3, Table::default()).await;
    let mut second = connect(&cluster, 2).await;
    publish(&mut first, &["2"]).await;
    cluster.node(1).suspend();
    first.send(&message("", JOBS, Properties::default(), "3")).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    publish(&mut second, &["3", "4"]).await;
    cluster.node(1).resume();
    assert_ne!(first.confirm().await, Ok(Confirm::Stored));
    sleep(Duration::from_secs(2)).await;
    publish(&mut first, &["5"]).await;
    assert_eq!(second.drain(JOBS).await.unwrap(), ["2", "3", "4", "5"]);
}

#[apply(simulated)]
async fn the_strategy_decides_whether_an_unroutable_dead_letter_stays() {
    let (_cluster, mut client) = start(1, Table::default()).await;
    let route = || dead_letters_to("parked").with("x-overflow", "reject-publish");
    let keeping = route().with("x-dead-letter-strategy", "at-least-once");
    for (queue, arguments) in [("keeping", keeping.clone()), ("default", route())] {
        client.declare(durable(queue, arguments)).await.unwrap();
        client.publish("", queue, queue).await.unwrap();
        let held = client.get(queue).await.unwrap().unwrap();
        client.reject(&held, false).await.unwrap();
    }
    sleep(Duration::from_secs(5)).await;
    client.declare(durable("parked", Table::default())).await.unwrap();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(client.drain("parked").await.unwrap(), ["keeping"]);
    assert!(client.declare(durable("default", keeping)).await.is_err());
}

#[apply(simulated)]
async fn a_new_dead_letter_route_applies_to_unacknowledged_messages() {
    let (cluster, mut client) = start(1, Table::default()).await;
    client.declare(durable("parked", Table::default())).await.unwrap();
    publish(&mut client, &["1"]).await;
    let held = client.get(JOBS).await.unwrap().unwrap();
    let dead_letter_route =
        Some(DeadLetterRoute { exchange: String::new(), routing_key: Some("parked".to_owned()) });
    let request =
        AlterGroupRequest { group: JOBS.to_owned(), dead_letter_route, ..Default::default() };
    cluster.client().alter_group(request).await.unwrap();
    // The change restarts the task that routes dead letters, which may repeat one.
    sleep(Duration::from_secs(1)).await;
    client.reject(&held, false).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert_eq!(client.drain("parked").await.unwrap(), ["1"]);
}

#[apply(simulated)]
async fn a_forged_header_sends_no_dead_letter_to_another_queue() {
    let (cluster, mut client) = start(1, dead_letters_to("parked").with("x-message-ttl", 1)).await;
    for queue in ["parked", "secret"] {
        client.declare(durable(queue, Table::default())).await.unwrap();
    }
    client.call(exchange("events", "fanout")).await.unwrap();
    client.call(bind("events", "", JOBS)).await.unwrap();
    let headers = Some(Table::default().with("BCC", vec![Value::from("secret")]));
    let mut typed = BytesMut::new();
    Properties { headers, ..Properties::default() }.put(&mut typed);
    let headers = vec![Header { name: "amqp:typed".to_owned(), value: Some(typed.freeze()) }];
    let records = vec![LogRecord { headers, value: Some("forged".into()), ..LogRecord::default() }];
    cluster.client().call(PublishRequest { exchange: "events".to_owned(), records }).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(client.drain("parked").await.unwrap(), ["forged"]);
    assert!(client.get("secret").await.unwrap().is_none());
}

#[apply(simulated)]
async fn a_dead_letter_keeps_its_bcc_keys_until_a_route_replaces_them() {
    let expiring_to =
        |to: &str| Table::default().with("x-dead-letter-exchange", to).with("x-message-ttl", 1);
    let (_cluster, mut client) = start(1, expiring_to("amq.direct")).await;
    for (queue, arguments) in [
        ("second", expiring_to("amq.topic")),
        ("third", dead_letters_to("parked").with("x-message-ttl", 1)),
        ("parked", Table::default()),
        ("secret", Table::default()),
    ] {
        client.declare(durable(queue, arguments)).await.unwrap();
    }
    for (from, queue) in [("amq.fanout", JOBS), ("amq.direct", "second"), ("amq.topic", "third")] {
        client.call(bind(from, "secret", queue)).await.unwrap();
    }
    let headers = Some(Table::default().with("BCC", vec![Value::from("secret")]));
    let properties = Properties { headers, ..Properties::default() };
    client.send(&message("amq.fanout", "other", properties, "dead")).await.unwrap();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(client.drain("parked").await.unwrap(), ["dead"]);
    assert!(client.get("secret").await.unwrap().is_none());
}

#[apply(simulated)]
async fn a_message_for_the_prefixed_name_of_a_queue_is_not_dropped() {
    let cluster = Cluster::start(1).await;
    cluster.client().create_group(queues::with_own_topic("shop.mails")).await.unwrap();
    let address = cluster.nodes[0].address();
    let mut shop = Client::connect_to_virtual_host(address, "shop").await.unwrap();
    shop.send(&message("", "shop.mails", Properties::default(), "replayed")).await.unwrap();
    let refusal = format!("{:?}", shop.get("mails").await.unwrap_err());
    assert!(refusal.contains("instead of"), "{refusal}");
}

#[apply(simulated)]
async fn the_default_virtual_host_cannot_declare_or_delete_the_exchange_of_another_one() {
    let cluster = Cluster::start(1).await;
    let address = cluster.nodes[0].address();
    let mut shop = Client::connect_to_virtual_host(address, "shop").await.unwrap();
    shop.call(exchange("events", "fanout")).await.unwrap();
    let refusal = connect(&cluster, 1).await.call(exchange("shop.events", "fanout")).await;
    assert!(format!("{refusal:?}").contains("an exchange of vhost 'shop'"), "{refusal:?}");
    let delete = ExchangeDelete { exchange: "shop.events".to_owned(), ..Default::default() };
    let refusal = connect(&cluster, 1).await.call(delete).await;
    assert!(format!("{refusal:?}").contains("an exchange of vhost 'shop'"), "{refusal:?}");
    shop.call(exchange("events", "fanout")).await.unwrap();
}

#[apply(simulated)]
async fn another_virtual_host_cannot_take_an_exchange_of_the_default_one() {
    let (cluster, mut client) = start(1, Table::default()).await;
    client.call(exchange("shop.events", "fanout")).await.unwrap();
    // The built-in exchange stays with its host.
    client.call(exchange("shop.amq.topic", "topic")).await.unwrap();
    let address = cluster.nodes[0].address();
    let mut shop = Client::connect_to_virtual_host(address, "shop").await.unwrap();
    shop.call(exchange("amq.topic", "topic")).await.unwrap();
    let refusal = shop.call(exchange("events", "fanout")).await;
    assert!(format!("{refusal:?}").contains("an exchange of vhost '/'"), "{refusal:?}");
    client.call(exchange("shop.events", "fanout")).await.unwrap();
}

#[apply(simulated)]
async fn a_revocation_removes_the_bindings_that_are_created_at_the_same_time() {
    quipu_testing::tls::require();
    let (cluster, mut client) = start(3, Table::default()).await;
    client.call(exchange("events", "direct")).await.unwrap();
    let grant = |permission: Permission| Grant { permission: permission.into(), name: "*".into() };
    let grants = vec![grant(Permission::Read), grant(Permission::Write)];
    let admin = cluster.client();
    let name = "intern".to_owned();
    let create = CreateUserRequest { name: name.clone(), grants, ..Default::default() };
    admin.call(create).await.unwrap();
    let keys = ["a", "b", "c", "d", "e"];
    let binding = async {
        for key in keys {
            client.call(bind("events", key, JOBS)).await.unwrap();
        }
    };
    let delete = DeleteUserRequest { name, routes: RouteAction::Unbind.into() };
    let ((), deleted) = tokio::join!(binding, admin.call(delete));
    for key in keys {
        assert_eq!(client.publish("events", key, "").await, Ok(Confirm::Returned), "{key}");
    }
    assert_eq!(deleted.unwrap().routes.len(), keys.len());
}

#[apply(simulated)]
async fn a_dead_letter_stays_in_its_virtual_host() {
    let cluster = Cluster::start(1).await;
    let mut other = connect(&cluster, 1).await;
    let foreign = other.declare(QueueDeclare::default()).await.unwrap().queue;
    let address = cluster.nodes[0].address();
    let mut shop = Client::connect_to_virtual_host(address, "shop").await.unwrap();
    let own = shop.declare(QueueDeclare::default()).await.unwrap().queue;
    let arguments = Table::default().with("x-dead-letter-exchange", "").with("x-message-ttl", 1);
    shop.declare(durable(JOBS, arguments)).await.unwrap();
    shop.call(bind("amq.fanout", "", JOBS)).await.unwrap();
    for key in [&foreign, &own] {
        shop.send(&message("amq.fanout", key, Properties::default(), "dead")).await.unwrap();
    }
    sleep(Duration::from_secs(10)).await;
    assert_eq!(shop.drain(&own).await.unwrap(), ["dead"]);
    assert!(other.get(&foreign).await.unwrap().is_none());
}

#[apply(simulated)]
async fn a_queue_expires_only_after_its_expired_messages_are_published() {
    let (mut cluster, mut client) = start(3, Table::default()).await;
    // With many queues, some replicas are still behind when the coordinator reads them.
    let names: Vec<String> = (10..58).map(|n| format!("delay-{n}")).collect();
    for name in &names {
        let arguments =
            dead_letters_to(JOBS).with("x-message-ttl", 8_000).with("x-expires", 16_000);
        client.declare(durable(name, arguments)).await.unwrap();
        assert_eq!(client.publish("", name, name).await, Ok(Confirm::Stored));
    }
    cluster.nodes.iter_mut().for_each(crate::node::Node::cut_power);
    sleep(Duration::from_secs(20)).await;
    cluster.start_all().await;
    sleep(Duration::from_secs(16)).await;
    wait_for("the end of the queues", async || !has_queue(&cluster, "delay").await).await;
    let mut jobs = connect(&cluster, 2).await.drain(JOBS).await.unwrap();
    jobs.sort();
    jobs.dedup();
    assert_eq!(jobs, names);
}

#[apply(simulated)]
async fn a_queue_does_not_expire_while_its_dead_letter_is_refused() {
    let refusing = Table::default().with("x-max-length", 1).with("x-overflow", "reject-publish");
    let (cluster, mut client) = start(1, refusing).await;
    publish(&mut client, &["earlier"]).await;
    let arguments = dead_letters_to(JOBS).with("x-message-ttl", 1_000).with("x-expires", 2_000);
    client.declare(durable("delay", arguments)).await.unwrap();
    assert_eq!(client.publish("", "delay", "delayed").await, Ok(Confirm::Stored));
    sleep(Duration::from_secs(5)).await;
    assert_eq!(client.get(JOBS).await.unwrap().unwrap().body, "earlier");
    wait_for("the end of the queue", async || !has_queue(&cluster, "delay").await).await;
    assert_eq!(client.drain(JOBS).await.unwrap(), ["delayed"]);
}

#[apply(simulated)]
async fn a_queue_counts_as_empty_right_after_the_rejection_of_its_last_message() {
    let (_cluster, mut client) = start(3, dead_letters_to("parked")).await;
    client.declare(durable("parked", Table::default())).await.unwrap();
    publish(&mut client, &["last"]).await;
    let delivery = client.get(JOBS).await.unwrap().expect("the message waits");
    client.reject(&delivery, false).await.unwrap();
    let delete = QueueDelete { queue: JOBS.to_owned(), if_empty: true, ..Default::default() };
    client.call(delete).await.unwrap();
    assert_eq!(client.drain("parked").await.unwrap(), ["last"]);
}

#[apply(simulated)]
async fn a_message_that_is_rejected_just_before_the_end_of_its_queue_is_published() {
    let (cluster, mut reader) = start(3, Table::default()).await;
    for name in ["auto-delete", "exclusive", "deleted"] {
        let mut client = connect(&cluster, 2).await;
        let queue = QueueDeclare {
            auto_delete: name == "auto-delete",
            exclusive: name == "exclusive",
            ..durable(name, dead_letters_to(JOBS))
        };
        client.declare(queue).await.unwrap();
        client.consume(name, 1).await.unwrap();
        assert_eq!(client.publish("", name, name).await, Ok(Confirm::Stored));
        let delivery = client.delivery().await.unwrap();
        client.reject(&delivery, false).await.unwrap();
        if name == "deleted" {
            client
                .call(QueueDelete { queue: name.to_owned(), ..Default::default() })
                .await
                .unwrap();
        }
        client.close().await.unwrap();
        assert_eq!(reader.drain(JOBS).await.unwrap(), [name]);
    }
}

#[apply(simulated)]
async fn a_dead_letter_that_a_grpc_worker_sends_back_with_its_headers_is_no_cycle() {
    let (cluster, mut client) = start(1, Table::default()).await;
    client
        .declare(durable("wait", dead_letters_to(JOBS).with("x-message-ttl", 100)))
        .await
        .unwrap();
    client.call(exchange("retries", "fanout")).await.unwrap();
    client.call(bind("retries", "", "wait")).await.unwrap();
    let headers = vec![Header { name: "amqp:passed".to_owned(), value: Some("jobs,wait".into()) }];
    let records = vec![LogRecord { headers, value: Some("retry".into()), ..LogRecord::default() }];
    cluster
        .client()
        .call(PublishRequest { exchange: "retries".to_owned(), records })
        .await
        .unwrap();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(client.drain(JOBS).await.unwrap(), ["retry"]);
}

#[apply(simulated)]
async fn a_message_that_is_published_again_with_its_history_is_no_cycle() {
    let (_cluster, mut client) = start(1, Table::default()).await;
    for (queue, next) in [("first", "second"), ("second", JOBS)] {
        let arguments = dead_letters_to(next).with("x-message-ttl", 100);
        client.declare(durable(queue, arguments)).await.unwrap();
    }
    let mut properties = Properties::default();
    for _ in 0..3 {
        client.send(&message("", "first", properties, "retry")).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        properties = client.get(JOBS).await.unwrap().expect("the message arrives").properties;
    }
}

#[apply(simulated)]
async fn a_queue_does_not_expire_while_a_grpc_worker_waits() {
    let (cluster, _client) = start(1, Table::default().with("x-expires", 4_000)).await;
    let request =
        ReceiveRequest { group: JOBS.to_owned(), wait_ms: Some(8_000), ..Default::default() };
    cluster.client().call(request).await.unwrap();
    assert!(has_queue(&cluster, JOBS).await);
    wait_for("the end of the queue", async || !has_queue(&cluster, JOBS).await).await;
}

#[apply(simulated)]
async fn a_message_that_has_expired_at_its_consumer_is_published_before_its_queue_ends() {
    let (cluster, mut reader) = start(3, Table::default()).await;
    for name in ["first", "second", "third"] {
        let mut client = connect(&cluster, 2).await;
        let queue = durable(name, dead_letters_to(JOBS).with("x-message-ttl", 2_000));
        client.declare(QueueDeclare { auto_delete: true, ..queue }).await.unwrap();
        client.consume(name, 1).await.unwrap();
        assert_eq!(client.publish("", name, name).await, Ok(Confirm::Stored));
        client.delivery().await.unwrap();
        sleep(Duration::from_secs(4)).await;
        client.close().await.unwrap();
        assert_eq!(reader.drain(JOBS).await.unwrap(), [name]);
    }
}

#[apply(simulated)]
async fn clients_have_time_to_return_to_a_queue_that_would_expire_during_an_outage() {
    let (mut cluster, mut client) = start(3, Table::default().with("x-expires", 15_000)).await;
    publish(&mut client, &["1"]).await;
    cluster.nodes.iter_mut().for_each(crate::node::Node::cut_power);
    sleep(Duration::from_secs(30)).await;
    cluster.start_all().await;
    sleep(Duration::from_secs(7)).await;
    assert_eq!(connect(&cluster, 2).await.drain(JOBS).await.unwrap(), ["1"]);
    sleep(Duration::from_secs(15)).await;
    wait_for("the end of the queue", async || !has_queue(&cluster, JOBS).await).await;
}

#[apply(simulated)]
async fn a_time_to_live_of_zero_spares_a_slow_message_only_for_a_ready_consumer() {
    let (cluster, mut client) = start(3, Table::default().with("x-message-ttl", 0)).await;
    let mut consumer = connect(&cluster, 2).await;
    consumer.consume(JOBS, 1).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    for node in &cluster.nodes {
        node.disk.hang();
    }
    client.send(&message("", JOBS, Properties::default(), "ready")).await.unwrap();
    sleep(Duration::from_millis(600)).await;
    for node in &cluster.nodes {
        node.disk.repair();
    }
    assert_eq!(client.confirm().await, Ok(Confirm::Stored));
    let delivery = consumer.delivery().await.unwrap();

    publish(&mut client, &["busy"]).await;
    sleep(Duration::from_secs(1)).await;
    consumer.ack(&delivery).await.unwrap();
    publish(&mut client, &["ready again"]).await;
    assert_eq!(consumer.delivery().await.unwrap().body, "ready again");
}

#[apply(simulated)]
async fn a_quorum_queue_counts_deliveries_and_limits_them_by_default() {
    let quorum = || Table::default().with("x-queue-type", "quorum");
    for (arguments, is_limited) in
        [(quorum(), true), (quorum().with("x-delivery-limit", -1), false)]
    {
        let (_cluster, mut client) = start(1, arguments).await;
        publish(&mut client, &["bad"]).await;
        for expected in 0..=20 {
            let delivery = client.get(JOBS).await.unwrap().unwrap();
            let headers = delivery.properties.headers.clone().unwrap_or_default();
            assert_eq!(
                headers.get("x-delivery-count").and_then(Value::as_integer).unwrap_or(0),
                expected
            );
            client.reject(&delivery, true).await.unwrap();
        }
        assert_eq!(client.get(JOBS).await.unwrap().is_none(), is_limited);
    }
}

#[apply(simulated)]
async fn a_failing_message_does_not_block_a_quorum_queue_without_a_limit() {
    let arguments = Table::default().with("x-queue-type", "quorum").with("x-delivery-limit", -1);
    let (_cluster, mut client) = start(1, arguments).await;
    publish(&mut client, &["bad", "good", "good"]).await;
    client.consume(JOBS, 1).await.unwrap();
    let mut good = 0;
    for _ in 0..6 {
        let delivery = client.delivery().await.unwrap();
        if delivery.body == "good" {
            good += 1;
            client.ack(&delivery).await.unwrap();
        } else {
            client.reject(&delivery, true).await.unwrap();
        }
    }
    assert_eq!(good, 2);
}

#[apply(simulated)]
async fn nobody_can_hold_a_message_back_from_a_single_active_consumer() {
    let arguments = Table::default().with("x-single-active-consumer", true);
    let (cluster, mut tool) = start(1, arguments).await;
    publish(&mut tool, &["first"]).await;
    assert_eq!(tool.get(JOBS).await.unwrap_err().code, 405);
    let mut consumer = connect(&cluster, 1).await;
    consumer.consume(JOBS, 1).await.unwrap();
    assert_eq!(consumer.delivery().await.unwrap().body, "first");
}

#[apply(simulated)]
async fn a_name_collision_does_not_advise_deleting_another_queue() {
    let cluster = Cluster::start(1).await;
    let mut client = connect(&cluster, 1).await;
    client.declare(durable("jobs.priority-1", Table::default())).await.unwrap();
    let arguments = Table::default().with("x-max-priority", 3);
    let text = client.declare(durable(JOBS, arguments)).await.unwrap_err().text;
    assert!(text.contains("the queue 'jobs.priority-1'") && !text.contains("delete"), "{text}");
}

#[apply(simulated)]
async fn a_requeued_message_waits_for_the_backoff_of_its_queue() {
    let cluster = Cluster::start(1).await;
    cluster.client().create_group(queues::with_own_topic(JOBS)).await.unwrap();
    let mut client = connect(&cluster, 1).await;
    publish(&mut client, &["job"]).await;
    client.consume(JOBS, 1).await.unwrap();
    let started = Instant::now();
    for _ in 0..5 {
        let delivery = client.delivery().await.unwrap();
        client.reject(&delivery, true).await.unwrap();
    }
    assert!(started.elapsed() > Duration::from_secs(5), "{:?}", started.elapsed());
}

#[apply(simulated)]
async fn an_application_declares_and_deletes_the_queue_of_an_operator() {
    let (cluster, mut client) = start(1, Table::default()).await;
    let route = DeadLetterRoute { exchange: String::new(), routing_key: Some(JOBS.to_owned()) };
    let request = CreateGroupRequest {
        ttl_ms: 30_000,
        dead_letter_route: Some(route),
        ..queues::with_own_topic("mails")
    };
    cluster.client().create_group(request).await.unwrap();
    let with_ttl = |ms| durable("mails", dead_letters_to(JOBS).with("x-message-ttl", ms));
    client.declare(with_ttl(30_000)).await.unwrap();
    let refused = connect(&cluster, 1).await.declare(with_ttl(1)).await.unwrap_err();
    assert!(refused.text.contains("current is '30000'"), "{refused:?}");
    client.call(QueueDelete { queue: "mails".into(), ..Default::default() }).await.unwrap();
    assert!(!has_queue(&cluster, "mails").await);
}

#[apply(simulated)]
async fn a_prefetch_count_applies_to_the_next_consumer_or_else_to_the_running_ones() {
    let (_cluster, mut client) = start(1, Table::default()).await;
    client.declare(durable("idle", Table::default())).await.unwrap();
    publish(&mut client, &["first", "second"]).await;
    client.consume(JOBS, 1).await.unwrap();
    client.delivery().await.unwrap();
    client.consume("idle", 5).await.unwrap();
    assert!(timeout(Duration::from_secs(5), client.delivery()).await.is_err());
    client.call(BasicQos { prefetch_count: 2, ..Default::default() }).await.unwrap();
    timeout(Duration::from_secs(5), client.delivery()).await.unwrap().unwrap();
}

#[apply(simulated)]
async fn a_restarted_node_unlocks_its_exclusive_queues_immediately() {
    let mut cluster = Cluster::start(3).await;
    let exclusive = || QueueDeclare { queue: JOBS.into(), exclusive: true, ..Default::default() };
    let mut owner = connect(&cluster, 2).await;
    owner.declare(exclusive()).await.unwrap();
    let recovery = sleep(Duration::from_secs(5));
    cluster.node(2).kill();
    sleep(Duration::from_secs(1)).await;
    cluster.start_all().await;
    recovery.await;
    connect(&cluster, 3).await.declare(exclusive()).await.unwrap();
}

#[apply(simulated)]
async fn low_priorities_are_exact_and_high_ones_share_ten_levels() {
    let (_cluster, mut client) = start(1, Table::default().with("x-max-priority", 255)).await;
    for priority in [0, 1, 5, 9, 2, 11, 34, 35, 100, 200, 255] {
        let properties = Properties { priority: Some(priority), ..Properties::default() };
        client.send(&message("", JOBS, properties, &priority.to_string())).await.unwrap();
        assert_eq!(client.confirm().await, Ok(Confirm::Stored));
    }
    let expected = ["255", "200", "100", "35", "11", "34", "9", "5", "2", "1", "0"];
    assert_eq!(client.drain(JOBS).await.unwrap(), expected);
}

#[apply(simulated)]
async fn a_busy_queue_serves_the_partitions_of_all_nodes_equally() {
    let cluster = Cluster::start(3).await;
    let admin = cluster.client();
    let mut queue = queues::with_own_topic(JOBS);
    queue.own_topic.as_mut().unwrap().partition_count = 3;
    admin.create_group(queue).await.unwrap();
    for n in 0..3 {
        admin.call(records(JOBS, Some(n), &vec![n.to_string(); 300])).await.unwrap();
    }
    let mut client = connect(&cluster, 1).await;
    client.consume(JOBS, 1).await.unwrap();
    let mut counts = [0; 3];
    for _ in 0..300 {
        let delivery = client.delivery().await.unwrap();
        counts[delivery.body.parse::<usize>().unwrap()] += 1;
        client.ack(&delivery).await.unwrap();
    }
    assert!(counts.iter().all(|count| *count > 60), "{counts:?}");
}

#[apply(simulated)]
async fn a_client_that_polls_gets_an_unacknowledged_message_again_after_a_crash() {
    let (mut cluster, mut client) = start(1, Table::default()).await;
    publish(&mut client, &["a"]).await;
    client.get(JOBS).await.unwrap().unwrap();
    cluster.node(1).kill();
    cluster.start_all().await;
    let mut client = connect(&cluster, 1).await;
    assert!(client.get(JOBS).await.unwrap().is_none());
    sleep(Duration::from_secs(20)).await;
    assert_eq!(client.drain(JOBS).await.unwrap(), ["a"]);
}

/// Publishes a message to `queue` through a delayed exchange.
async fn publish_delayed(client: &mut Client, queue: &str, delay_ms: f64) {
    let mut delayed = exchange("later", "x-delayed-message");
    delayed.arguments.set("x-delayed-type", "fanout");
    client.call(delayed).await.unwrap();
    client.call(bind("later", "", queue)).await.unwrap();
    // Many clients compute the delay as a floating-point number.
    let entry = [&b"\x07x-delayd"[..], &delay_ms.to_be_bytes()].concat();
    let headers = Some(Table::decode(entry.into()).unwrap());
    let properties = Properties { headers, ..Properties::default() };
    client.send(&message("later", "", properties, "delayed")).await.unwrap();
    assert_eq!(client.confirm().await, Ok(Confirm::Stored));
}

#[apply(simulated)]
async fn a_delayed_message_expires_without_a_consumer() {
    let (_cluster, mut client) = start(3, Table::default()).await;
    let arguments = dead_letters_to(JOBS).with("x-message-ttl", 1_000);
    client.declare(durable("timer", arguments)).await.unwrap();
    publish_delayed(&mut client, "timer", 5_000.5).await;
    sleep(Duration::from_secs(4)).await;
    assert!(client.drain(JOBS).await.unwrap().is_empty());
    sleep(Duration::from_secs(6)).await;
    assert_eq!(client.drain(JOBS).await.unwrap(), ["delayed"]);
}

#[apply(simulated)]
async fn a_time_to_live_of_zero_spares_a_message_whose_consumer_joined_during_its_delay() {
    let (_cluster, mut client) = start(3, Table::default().with("x-message-ttl", 0)).await;
    publish_delayed(&mut client, JOBS, 5_000.5).await;
    sleep(Duration::from_secs(1)).await;
    client.consume(JOBS, 1).await.unwrap();
    timeout(Duration::from_secs(10), client.delivery()).await.unwrap().unwrap();
}

#[apply(simulated)]
async fn the_time_to_live_of_a_migrated_queue_starts_after_the_delay() {
    let (cluster, mut client) = start(1, Table::default()).await;
    let request = CreateGroupRequest {
        ttl_ms: 5_000,
        returned_first: true,
        ..queues::with_own_topic("mails")
    };
    cluster.client().create_group(request).await.unwrap();
    publish_delayed(&mut client, "mails", 20_000.0).await;
    client.consume("mails", 1).await.unwrap();
    timeout(Duration::from_secs(30), client.delivery()).await.unwrap().unwrap();
}

#[apply(simulated)]
async fn a_priority_queue_gets_its_share_of_a_global_prefetch_count() {
    let (_cluster, mut client) = start(3, Table::default()).await;
    client.declare(durable("urgent", Table::default().with("x-max-priority", 5))).await.unwrap();
    for queue in [JOBS, "urgent"].repeat(60) {
        assert_eq!(client.publish("", queue, queue).await, Ok(Confirm::Stored));
    }
    client.call(BasicQos { prefetch_count: 4, global: true, ..Default::default() }).await.unwrap();
    for queue in [JOBS, "urgent"] {
        client.call(BasicConsume { queue: queue.to_owned(), ..Default::default() }).await.unwrap();
    }
    let mut urgent = 0;
    for _ in 0..60 {
        let delivery = client.delivery().await.unwrap();
        urgent += u32::from(delivery.body == "urgent");
        sleep(Duration::from_millis(50)).await;
        client.ack(&delivery).await.unwrap();
    }
    assert!((10..=50).contains(&urgent), "{urgent} of 60");
}

#[apply(simulated)]
async fn the_waiting_copies_of_a_message_count_for_the_memory_of_its_client() {
    let (cluster, mut client) = start(1, Table::default()).await;
    client.call(exchange("prices", "fanout")).await.unwrap();
    for name in (0..100).map(|n| format!("shop-{n}")) {
        client.declare(durable(&name, Table::default())).await.unwrap();
        client.call(bind("prices", "", &name)).await.unwrap();
    }
    let frames: Vec<_> =
        (0..200).flat_map(|_| message("prices", "", Properties::default(), "1")).collect();
    client.send(&frames).await.unwrap();
    let mut most = 0.0_f64;
    while cluster.nodes[0].metric(r#"quipu_published_copies_total{outcome="stored"}"#).await
        < Some(20_000.0)
    {
        most = most.max(cluster.nodes[0].metric("quipu_client_memory_used_bytes").await.unwrap());
    }
    assert!(most > 2e6, "{most} bytes");
}
