//! Quotas of users. The time is simulated, so the rates do not depend on the machine.

use std::future::poll_fn;
use std::time::{Duration, Instant};

use quipu::amqp::codec::Table;
use quipu::amqp::codec::methods::QueueDeclare;
use quipu::client::{
    Client, ClientConfig, Codec, ConsumerConfig, NewTopic, OffsetSpec, ProducerConfig,
    ProducerRecord, Token,
};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records::ProduceResponse;
use quipu::proto::v1::{
    AlterUserRequest, CommitOffsetsRequest, CreateGroupRequest, CreateUserRequest, FetchRequest,
    Grant, GroupMode, OffsetCommit, Permission, Quota, ReceiveRequest,
};
use quipu::tls::connect_lazy;
use quipu_testing::amqp;
use quipu_testing::kafka::{self, batch, produce};
use quipu_testing::load::{TOPIC, read_all};
use quipu_testing::tls::{admin_token, authorities, optional};
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::transport::Endpoint;

use crate::cluster::Cluster;

const RATE: u64 = 100_000;
const VALUE_BYTES: usize = 10_000;

/// A node with a topic, and with the user `shop`.
struct Shop {
    cluster: Cluster,
    admin: Client,
    token: Token,
}

impl Shop {
    async fn with(quota: Quota) -> Self {
        let cluster = Cluster::start_with(1, |config| config.tls = optional()).await;
        let admin = connect(&cluster, admin_token(&optional()));
        admin.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
        let token = Token::random("shop");
        let grant = |may: Permission| Grant { permission: may.into(), name: TOPIC.to_owned() };
        let grants = [Permission::Read, Permission::Write, Permission::Group].map(grant).into();
        let tokens = vec![token.hashes()];
        admin
            .call(CreateUserRequest {
                name: "shop".to_owned(),
                grants,
                tokens,
                ..Default::default()
            })
            .await
            .unwrap();
        admin.call(change(quota)).await.unwrap();
        Self { cluster, admin, token }
    }

    fn client(&self) -> Client {
        connect(&self.cluster, self.token.clone())
    }

    async fn kafka(&self) -> kafka::Client {
        let mut client =
            kafka::Client::connect_with_tls(self.cluster.addresses()[0], &optional()).await;
        client.log_in(&self.token).await;
        client
    }

    async fn metric(&self, name: &str) -> f64 {
        self.cluster.nodes[0].metric(name).await.unwrap()
    }
}

fn connect(cluster: &Cluster, token: Token) -> Client {
    let tls = Some(authorities(&optional()));
    Client::new(ClientConfig { tls, token: Some(token), ..ClientConfig::new(cluster.servers()) })
        .unwrap()
}

fn change(quota: Quota) -> AlterUserRequest {
    AlterUserRequest { name: "shop".to_owned(), quota: Some(quota), ..AlterUserRequest::default() }
}

/// Hands all records to a producer at once, and waits until they are stored.
async fn send(client: &Client, count: usize) {
    let delivery_timeout = Duration::from_secs(15);
    let config = ProducerConfig {
        codec: Codec::None,
        batch_bytes: 50_000,
        delivery_timeout,
        ..ProducerConfig::new(TOPIC)
    };
    let producer = client.producer(config).await.unwrap();
    let record = ProducerRecord { value: Some(&[b'x'; VALUE_BYTES]), ..ProducerRecord::default() };
    let mut deliveries = Vec::new();
    for _ in 0..count {
        deliveries.push(producer.send(&record).await.unwrap());
    }
    for delivery in deliveries {
        delivery.await.unwrap();
    }
}

#[track_caller]
fn expect_rate(what: &str, records: usize, started: Instant) {
    let ratio = (records * VALUE_BYTES) as f64 / started.elapsed().as_secs_f64() / RATE as f64;
    assert!((0.9..1.1).contains(&ratio), "{what}: {ratio} times the quota");
}

#[apply(simulated)]
async fn the_metadata_of_commits_counts_for_the_write_rate() {
    let shop = Shop::with(Quota { write_bytes_per_second: Some(RATE), ..Quota::default() }).await;
    quipu_testing::queues::create_group_of(&shop.admin, TOPIC, &[TOPIC]).await;
    let offset = OffsetCommit {
        topic: TOPIC.to_owned(),
        metadata: "x".repeat(VALUE_BYTES / 4),
        ..Default::default()
    };
    let commit = CommitOffsetsRequest {
        group: TOPIC.to_owned(),
        offsets: vec![offset],
        ..Default::default()
    };
    let client = shop.client();
    let started = Instant::now();
    for _ in 0..400 {
        client.call(commit.clone()).await.unwrap();
    }
    expect_rate("commits", 100, started);
}

#[apply(simulated)]
async fn the_writes_of_all_protocols_share_one_quota() {
    let shop = Shop::with(Quota { write_bytes_per_second: Some(RATE), ..Quota::default() }).await;
    let value = "x".repeat(VALUE_BYTES);
    let over_kafka = async {
        let mut client = shop.kafka().await;
        for _ in 0..100 {
            let request = produce(TOPIC, batch(std::slice::from_ref(&value), None));
            let stored: ProduceResponse = client.call(Api::Produce, 9, &request).await.unwrap();
            assert_eq!(stored.responses[0].partition_responses[0].error_code, 0);
        }
    };
    let over_http = async {
        let endpoint =
            Endpoint::from_shared(format!("http://{}", shop.cluster.addresses()[0])).unwrap();
        let mut channel = connect_lazy(&endpoint, Some(&authorities(&optional())));
        for _ in 0..100 {
            let request = http::Request::post(format!("/topics/{TOPIC}"));
            let request =
                request.header("authorization", format!("Bearer {}", shop.token.reveal()));
            poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
            let response =
                channel.call(request.body(Body::new(value.clone())).unwrap()).await.unwrap();
            assert_eq!(response.status(), 200);
        }
    };
    let of_another_user = async {
        let started = Instant::now();
        send(&shop.admin, 100).await;
        assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
    };
    let client = shop.client();
    let started = Instant::now();
    // The last records of the gRPC producer wait much longer than its delivery timeout.
    tokio::join!(send(&client, 200), over_kafka, over_http, of_another_user);
    expect_rate("writes", 400, started);
    assert_eq!(read_all(&shop.admin).await[&0].len(), 500);
    assert!(shop.metric("quipu_user_throttled_seconds_total{user=\"shop\"}").await > 30.0);
    assert!(shop.metric("quipu_user_written_bytes_total{user=\"shop\"}").await > 4e6);
}

#[apply(simulated)]
async fn each_way_to_read_keeps_the_quota() {
    const RECORDS: usize = 400;
    let shop = Shop::with(Quota { read_bytes_per_second: Some(RATE), ..Quota::default() }).await;
    send(&shop.admin, RECORDS).await;
    let client = shop.client();

    let started = Instant::now();
    assert_eq!(read_all(&client).await[&0].len(), RECORDS);
    expect_rate("a stream", RECORDS, started);

    let started = Instant::now();
    let mut kafka = shop.kafka().await;
    let mut offset = 0;
    while offset < RECORDS {
        let data = kafka::fetch(&mut kafka, TOPIC, offset as i64).await.unwrap();
        offset += data.records.unwrap_or_default().len() / VALUE_BYTES;
    }
    expect_rate("Kafka", RECORDS, started);

    let group = CreateGroupRequest {
        name: TOPIC.to_owned(),
        mode: GroupMode::Queue.into(),
        topics: vec![TOPIC.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    shop.admin.create_group(group).await.unwrap();
    let started = Instant::now();
    let mut received = 0;
    while received < RECORDS {
        let request =
            ReceiveRequest { group: TOPIC.to_owned(), lease_ms: 600_000, ..Default::default() };
        received += client.call(request).await.unwrap().deliveries.len();
    }
    expect_rate("a queue", RECORDS, started);
}

#[apply(simulated)]
async fn calls_above_the_limit_wait_for_their_turn() {
    let shop = Shop::with(Quota { calls: Some(2), ..Quota::default() }).await;
    let client = shop.client();
    let long_poll = async |_| {
        let request =
            FetchRequest { topic: TOPIC.to_owned(), max_wait_ms: 1_000, ..Default::default() };
        client.call(request).await.unwrap();
    };
    let started = Instant::now();
    futures_util::future::join_all((0..10).map(long_poll)).await;
    assert_eq!(started.elapsed().as_secs(), 5);
}

#[apply(simulated)]
async fn a_connection_above_the_limit_is_served_when_another_one_has_ended() {
    let shop = Shop::with(Quota { connections: Some(1), ..Quota::default() }).await;
    let kafka = shop.kafka().await;
    let second = shop.client();
    let mut failures = second.retried_failure();
    let mut consumer = second.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
    let starting = tokio::spawn(async move { consumer.start().await.map(drop) });
    let failure = failures.wait_for(Option::is_some).await.unwrap().clone().unwrap();
    assert!(failure.message.contains("connections"), "{failure:?}");
    assert_eq!(shop.metric("quipu_user_connections{user=\"shop\"}").await, 1.0);
    drop(kafka);
    starting.await.unwrap().unwrap();
}

/// Each stream waits longer for its turn than a client waits for a response.
#[apply(simulated)]
async fn many_producers_far_above_the_quota_lose_nothing() {
    let shop = Shop::with(Quota { write_bytes_per_second: Some(RATE), ..Quota::default() }).await;
    let started = Instant::now();
    futures_util::future::join_all((0..50).map(async |_| send(&shop.client(), 10).await)).await;
    expect_rate("writes", 500, started);
    assert_eq!(read_all(&shop.admin).await[&0].len(), 500);
}

#[apply(simulated)]
async fn amqp_clients_keep_the_quotas() {
    const MESSAGES: usize = 200;
    let shop = Shop::with(Quota::default()).await;
    create_queue(&shop.admin).await;
    let limits = Quota {
        write_bytes_per_second: Some(RATE),
        read_bytes_per_second: Some(RATE),
        connections: Some(1),
        partitions: Some(1),
        ..Quota::default()
    };
    shop.admin.call(change(limits)).await.unwrap();
    let log_in =
        async || amqp::Client::log_in(shop.cluster.addresses()[0], &optional(), &shop.token).await;
    let mut client = log_in().await.unwrap();
    assert_eq!(log_in().await.map(drop).unwrap_err().code, 530, "a second connection");

    let started = Instant::now();
    for _ in 0..MESSAGES {
        client.publish("", TOPIC, &"x".repeat(VALUE_BYTES)).await.unwrap();
    }
    expect_rate("publishes", MESSAGES, started);
    let started = Instant::now();
    client.consume(TOPIC, 5).await.unwrap();
    for _ in 0..MESSAGES {
        let delivery = client.delivery().await.unwrap();
        client.ack(&delivery).await.unwrap();
    }
    expect_rate("deliveries", MESSAGES, started);
    client.declare(QueueDeclare::default()).await.unwrap();
    let refused = client.declare(QueueDeclare::default()).await.unwrap_err();
    assert!(refused.text.contains("quota"), "{refused:?}");
}

#[apply(simulated)]
async fn each_priority_of_a_queue_counts_as_a_partition() {
    let shop = Shop::with(Quota { partitions: Some(5), ..Quota::default() }).await;
    let address = shop.cluster.addresses()[0];
    let mut client = amqp::Client::log_in(address, &optional(), &shop.token).await.unwrap();
    let queue = || amqp::durable("", Table::default().with("x-max-priority", 2));
    client.declare(queue()).await.unwrap();
    let refused = client.declare(queue()).await.unwrap_err();
    assert!(refused.text.contains("quota"), "{refused:?}");

    let grant = vec![Grant { permission: Permission::Manage.into(), name: "a*".to_owned() }];
    shop.admin.call(AlterUserRequest { grant, ..change(Quota::default()) }).await.unwrap();
    // The second name looks like that of another user's generated queue.
    for name in ["audit", "amq.gen-1.other"] {
        let refused = shop.admin.create_topic(NewTopic::new(name).partitions(3)).await.unwrap_err();
        assert!(refused.to_string().contains("quota"), "{refused}");
    }
}

#[apply(simulated)]
async fn concurrent_requests_give_an_identity_to_only_one_user() {
    let shop = Shop::with(Quota::default()).await;
    for round in 0..5 {
        let request = |name: &str| CreateUserRequest {
            name: format!("{name}-{round}"),
            identities: vec![format!("oidc:person-{round}")],
            ..Default::default()
        };
        let (first, second) =
            tokio::join!(shop.admin.call(request("first")), shop.admin.call(request("second")));
        assert_ne!(first.is_ok(), second.is_ok(), "{first:?} and {second:?}");
    }
}

/// Creates a queue with the name of the topic.
async fn create_queue(admin: &Client) {
    let queue = CreateGroupRequest {
        name: TOPIC.to_owned(),
        topics: vec![TOPIC.to_owned()],
        mode: GroupMode::Queue.into(),
        start: Some(OffsetSpec::Earliest.into()),
        ..Default::default()
    };
    admin.create_group(queue).await.unwrap();
}
