//! Webhooks, on nodes with TLS and users. The endpoint checks each request with the library
//! `standardwebhooks`. URLs and secrets contain [`SECRET`], for which the harness searches all
//! logs.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quipu::client::{
    Client, ClientConfig, GroupConsumerConfig, GroupEvent, NewTopic, WorkerConfig,
};
use quipu::proto::v1::{self as api, GroupMode, Permission};
use quipu::tls::{TlsConfig, Token};
use quipu_testing::queues::{QUEUE, TOPIC, create_topic};
use quipu_testing::subscriptions::{
    EU, KEYS, drain, group, number_in, send, subscription, total, wait_for_lag,
};
use quipu_testing::tls::{SECRET, admin_token, authorities, expect_no_secret, files};
use quipu_testing::users::create_user;
use quipu_testing::{Cluster, Node, TIMEOUT, free_address, temp_dir, wait_for};
use serde_json::Value;
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::programs;

fn secret() -> String {
    format!("whsec_{SECRET}{SECRET}")
}

/// A process of `webhooks.py`.
struct Endpoint {
    scheme: &'static str,
    address: SocketAddr,
    _process: tokio::process::Child,
    files: TempDir,
}

impl Endpoint {
    async fn start(scheme: &'static str) -> Self {
        let files = temp_dir();
        let address = free_address();
        let mut process = programs::script("webhooks", r#"exec python "$@""#);
        process.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/webhooks.py"));
        process.arg(address.port().to_string()).arg(files.path()).arg(secret());
        if scheme == "https" {
            let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
            for (name, pem) in
                [("ca.crt", own.cert.pem()), ("key", own.signing_key.serialize_pem())]
            {
                fs::write(files.path().join(name), pem).unwrap();
                process.arg(files.path().join(name));
            }
        }
        let _process = process.spawn().unwrap();
        wait_for("the endpoint", async || {
            tokio::net::TcpStream::connect(("127.0.0.1", address.port())).await
        })
        .await;
        Self { scheme, address, _process, files }
    }

    fn push(&self, name: &str) -> api::Webhook {
        let url =
            Some(format!("{}://localhost:{}/{name}/{SECRET}", self.scheme, self.address.port()));
        api::Webhook {
            url,
            secrets: vec![format!("whsec_{}", "A".repeat(32)), secret()],
            concurrency: 0,
            timeout_ms: 5_000,
        }
    }

    /// Returns a queue that pushes to the path of its name.
    fn queue(&self, name: &str, filter: &str) -> api::CreateGroupRequest {
        api::CreateGroupRequest {
            webhook: Some(self.push(name)),
            ..group(name, GroupMode::Queue, filter)
        }
    }

    fn answer(&self, name: &str, mode: &str) {
        let next = self.files.path().join("next");
        fs::write(&next, mode).unwrap();
        fs::rename(next, self.files.path().join(format!("{name}.mode"))).unwrap();
    }

    fn requests(&self, name: &str) -> Vec<Value> {
        let log =
            fs::read_to_string(self.files.path().join(format!("{name}.log"))).unwrap_or_default();
        let requests: Vec<Value> =
            log.lines().map_while(|line| serde_json::from_str(line).ok()).collect();
        assert_eq!(requests.iter().find(|request| request["signed"] != true), None);
        requests
    }

    /// Returns the numbers of the accepted records.
    fn numbers(&self, name: &str) -> Vec<u64> {
        let accepted = self.requests(name).into_iter().filter(|request| request["mode"] == "200");
        accepted.map(|request| request["body"]["n"].as_u64().unwrap()).collect()
    }
}

/// A cluster that requires TLS, and that may call loopback addresses.
struct Site {
    nodes: Cluster,
    tls: TlsConfig,
    admin: Client,
}

impl Site {
    async fn start(count: u64, webhook_ca: Option<&Path>) -> Self {
        let mut nodes = Cluster::new(count);
        let tls = files(nodes.root(), "tls");
        for node in nodes.iter_mut() {
            node.set_tls(&tls);
            node.set("--webhook-allow=loopback");
            node.set("--log-level=info,quipu=debug");
            webhook_ca.inspect(|path| node.set(&format!("--webhook-ca={}", path.display())));
            node.start();
        }
        nodes.iter_mut().for_each(Node::wait_until_ready);
        let admin = client(&nodes, &tls, admin_token(&tls));
        Self { nodes, tls, admin }
    }

    async fn with_topic() -> Self {
        let site = Self::start(1, None).await;
        create_topic(&site.admin, 1, 1).await;
        site
    }

    fn restart(&mut self, id: u64) {
        self.nodes.node(id).kill();
        self.nodes.node(id).start();
        self.nodes.node(id).wait_until_ready();
    }

    async fn alter(&self, queue: &str, change: api::AlterGroupRequest) {
        self.admin
            .alter_group(api::AlterGroupRequest { group: queue.to_owned(), ..change })
            .await
            .unwrap();
    }

    async fn wait_for_problem(&self, text: &str) {
        wait_for(text, async || {
            format!("{:?}", self.admin.call(api::FindProblemsRequest {}).await).contains(text)
        })
        .await;
    }

    /// Waits until the first record has failed in a queue, with an error that contains `text`.
    async fn wait_for_failure(&self, queue: &str, text: &str) {
        wait_for(text, async || {
            let events = self.admin.trace_record(TOPIC, 0, 0).await.unwrap().events;
            expect_no_secret(&format!("{events:?}"));
            if events.iter().any(|event| event.group == queue && event.error.contains(text)) {
                Ok(())
            } else {
                Err(events)
            }
        })
        .await;
    }

    /// Makes the first node the peer of another site's, from its next start on.
    fn set_peer(&mut self, peer: &Cluster) {
        self.nodes.node(1).set(&format!("--standby-peer={}", peer.servers()[0]));
    }

    /// Starts a standby with one node.
    fn add_standby(&mut self) -> Self {
        let mut nodes = Cluster::new(1);
        nodes.node(1).set_tls(&self.tls);
        nodes.node(1).set("--webhook-allow=loopback");
        let admin = client(&nodes, &self.tls, admin_token(&self.tls));
        let mut standby = Self { nodes, tls: self.tls.clone(), admin };
        standby.set_peer(&self.nodes);
        self.set_peer(&standby.nodes);
        standby.restart(1);
        self.restart(1);
        standby
    }

    async fn take_over(&self) {
        wait_for("the switchover", async || self.admin.call(api::SwitchoverRequest {}).await).await;
    }
}

fn client(nodes: &Cluster, tls: &TlsConfig, token: Token) -> Client {
    Client::new(ClientConfig {
        tls: Some(authorities(tls)),
        token: Some(token),
        timeout: TIMEOUT,
        ..ClientConfig::new(nodes.servers())
    })
    .unwrap()
}

/// Waits until a subscriber has all matching records below `end`. It must have no other record, and
/// the first deliveries of each key must be in order.
async fn expect_matches(name: &str, end: u64, numbers: impl Fn() -> Vec<u64>) {
    let expected: BTreeSet<_> = (0..end).step_by(3).collect();
    wait_for(name, async || BTreeSet::from_iter(numbers()).is_superset(&expected)).await;
    let mut seen = BTreeSet::new();
    let mut first = numbers();
    first.retain(|n| seen.insert(*n));
    assert_eq!(seen, expected, "{name}");
    assert!(
        (0..KEYS).all(|key| first.iter().filter(|n| *n % KEYS == key).is_sorted()),
        "{name}: {first:?}"
    );
}

type Numbers = Arc<Mutex<Vec<u64>>>;

async fn work(client: Client, numbers: Numbers) {
    let worker =
        client.worker(WorkerConfig { lease: Duration::from_secs(5), ..WorkerConfig::new(QUEUE) });
    loop {
        let job = worker.next().await.unwrap();
        numbers.lock().unwrap().push(number_in(job.record.value.as_deref().unwrap()));
        drop(worker.process(&job, async { Ok::<_, &str>(()) }).await.await);
    }
}

async fn consume(client: Client, numbers: Numbers) {
    let mut member = client.group_consumer(GroupConsumerConfig::new("stream"));
    loop {
        if let GroupEvent::Record(record) = member.next().await.unwrap() {
            numbers.lock().unwrap().push(number_in(record.value.as_deref().unwrap()));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_subscriber_gets_exactly_its_records_while_leaders_are_killed() {
    const ROUND: u64 = 450;
    let endpoint = Endpoint::start("https").await;
    let mut site = Site::start(3, Some(&endpoint.files.path().join("ca.crt"))).await;
    create_topic(&site.admin, 3, 3).await;
    let grants = [(Permission::Read, "*"), (Permission::Write, TOPIC), (Permission::Group, "*")];
    let user = client(&site.nodes, &site.tls, create_user(&site.admin, "shop", &grants).await);
    user.create_group(group(QUEUE, GroupMode::KeyedQueue, EU)).await.unwrap();
    user.create_group(group("stream", GroupMode::Ordered, EU)).await.unwrap();
    site.admin
        .create_group(api::CreateGroupRequest {
            mode: GroupMode::KeyedQueue.into(),
            ..endpoint.queue("hook", EU)
        })
        .await
        .unwrap();

    let [worked, consumed] = [(); 2].map(|()| Numbers::default());
    let mut subscribers = JoinSet::new();
    subscribers.spawn(work(user.clone(), worked.clone()));
    subscribers.spawn(work(user.clone(), worked.clone()));
    subscribers.spawn(consume(user.clone(), consumed.clone()));
    // Each node leads a partition, and one of them sends to the webhook.
    for id in 1..=3 {
        let half = id * ROUND - ROUND / 2;
        send(&user, TOPIC, (id - 1) * ROUND..half).await;
        site.nodes.node(id).kill();
        send(&user, TOPIC, half..id * ROUND).await;
        site.restart(id);
    }
    expect_matches("the queue", 3 * ROUND, || worked.lock().unwrap().clone()).await;
    expect_matches("the stream", 3 * ROUND, || consumed.lock().unwrap().clone()).await;
    expect_matches("the webhook", 3 * ROUND, || endpoint.numbers("hook")).await;
    for group in [QUEUE, "stream", "hook"] {
        wait_for_lag(&user, group, 0).await;
    }
    let ids = BTreeSet::from_iter(
        endpoint.requests("hook").iter().map(|request| request["webhook-id"].to_string()),
    );
    assert_eq!(ids.len() as u64, ROUND, "each record has one id");
    expect_no_secret(&format!("{:?}", site.admin.describe_group("hook").await.unwrap()));
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_and_webhooks_continue_after_a_switchover_and_after_the_one_back() {
    let endpoint = Endpoint::start("http").await;
    let mut first = Site::with_topic().await;
    let second = first.add_standby();
    first.admin.create_group(group(QUEUE, GroupMode::Queue, EU)).await.unwrap();
    let hook = api::CreateGroupRequest {
        mode: GroupMode::KeyedQueue.into(),
        ..endpoint.queue("hook", EU)
    };
    first.admin.create_group(hook).await.unwrap();
    send(&first.admin, TOPIC, 0..5).await;
    second.take_over().await;
    send(&second.admin, TOPIC, 5..10).await;
    assert_eq!(drain(&second.admin, QUEUE).await, [0, 3, 6, 9]);
    expect_matches("the webhook", 10, || endpoint.numbers("hook")).await;
    second.admin.subscribe_group(subscription(QUEUE, TOPIC, "value.n = 11")).await.unwrap();
    first.take_over().await;
    send(&first.admin, TOPIC, 10..13).await;
    assert_eq!(drain(&first.admin, QUEUE).await, [11]);
    expect_matches("the webhook", 13, || endpoint.numbers("hook")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_endpoints_harm_no_other_queue() {
    let endpoint = Endpoint::start("http").await;
    let site = Site::with_topic().await;
    send(&site.admin, TOPIC, 0..300).await;
    // Together, these queues want more requests than the node has.
    endpoint.answer("hang", "hang");
    for n in 0..5 {
        let webhook =
            Some(api::Webhook { concurrency: 256, timeout_ms: 300_000, ..endpoint.push("hang") });
        site.admin
            .create_group(api::CreateGroupRequest {
                webhook,
                ..endpoint.queue(&format!("hang-{n}"), "")
            })
            .await
            .unwrap();
    }
    for (name, mode) in
        [("endless", "endless"), ("redirect", "307"), ("late", "hang"), ("good", "200")]
    {
        endpoint.answer(name, mode);
        site.admin.create_group(endpoint.queue(name, "value.n < 20")).await.unwrap();
    }
    wait_for_lag(&site.admin, "good", 0).await;
    wait_for_lag(&site.admin, "endless", 0).await;
    site.wait_for_failure("redirect", "status 307").await;
    site.wait_for_failure("late", "timeout").await;
    assert!(endpoint.requests("elsewhere").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn pausing_and_resuming_adds_no_request_to_an_endpoint_that_hangs() {
    let endpoint = Endpoint::start("http").await;
    let site = Site::with_topic().await;
    send(&site.admin, TOPIC, 0..10).await;
    endpoint.answer("hang", "hang");
    let webhook =
        Some(api::Webhook { concurrency: 2, timeout_ms: 300_000, ..endpoint.push("hang") });
    let queue = api::CreateGroupRequest { webhook, ..endpoint.queue("hang", "") };
    site.admin.create_group(queue).await.unwrap();
    wait_for("two requests", async || endpoint.requests("hang").len() == 2).await;
    for (paused, witness) in [(true, "after-pause"), (false, "after-resumption")] {
        let change = api::AlterGroupRequest { paused: Some(paused), ..Default::default() };
        site.alter("hang", change).await;
        // When a later queue has sent its records, the node has acted on the change.
        site.admin.create_group(endpoint.queue(witness, "")).await.unwrap();
        wait_for_lag(&site.admin, witness, 0).await;
    }
    assert_eq!(endpoint.requests("hang").len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_administrator_gives_a_webhook_a_topic() {
    let endpoint = Endpoint::start("http").await;
    let site = Site::with_topic().await;
    let grants = [(Permission::Read, "*"), (Permission::Group, "*")];
    let user = client(&site.nodes, &site.tls, create_user(&site.admin, "shop", &grants).await);
    let expect_refusal = async || {
        let refused = user.subscribe_group(subscription("hook", "own", "")).await.unwrap_err();
        assert!(refused.to_string().contains("--admin"), "{refused}");
    };
    endpoint.answer("hook", "500");
    site.admin.create_group(endpoint.queue("hook", "")).await.unwrap();
    site.admin.create_topic(NewTopic::new("own").partitions(1)).await.unwrap();
    expect_refusal().await;

    // The failing record keeps the subscription from ending.
    site.admin.subscribe_group(subscription("hook", "own", "")).await.unwrap();
    send(&site.admin, "own", 0..1).await;
    let request =
        api::UnsubscribeRequest { group: "hook".into(), topic: "own".into(), force: false };
    site.admin.unsubscribe_group(request).await.unwrap();
    expect_refusal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_calls_only_allowed_addresses_with_trusted_certificates() {
    let endpoint = Endpoint::start("https").await;
    let mut site = Site::with_topic().await;
    for host in ["169.254.169.254", "[::ffff:10.0.0.1]", "0.0.0.0", "167772161"] {
        let webhook = Some(api::Webhook {
            url: Some(format!("http://{host}/{SECRET}")),
            ..endpoint.push("")
        });
        let refused = site
            .admin
            .create_group(api::CreateGroupRequest { webhook, ..endpoint.queue("hook", "") })
            .await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("webhook.allow") && !refused.contains(SECRET), "{refused}");
    }
    site.admin.create_group(endpoint.queue("hook", "")).await.unwrap();
    send(&site.admin, TOPIC, 0..1).await;
    site.wait_for_failure("hook", "certificate").await;
    // The name was allowed when the queue was created, and now resolves to a forbidden address.
    site.nodes.node(1).set("--webhook-allow=public,private");
    site.restart(1);
    site.wait_for_failure("hook", "webhook.allow").await;
    assert!(endpoint.requests("hook").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn records_wait_while_their_service_is_down_busy_or_gone() {
    let endpoint = Endpoint::start("http").await;
    let mut site = Site::with_topic().await;
    send(&site.admin, TOPIC, 0..20).await;
    for (status, max_attempts) in [("500", 2), ("429", 1), ("410", 1)] {
        endpoint.answer(status, status);
        site.admin
            .create_group(api::CreateGroupRequest {
                max_attempts,
                breaker_failures: Some(1),
                ..endpoint.queue(status, "")
            })
            .await
            .unwrap();
    }
    site.wait_for_problem("circuit breaker of queue 500").await;
    site.wait_for_problem("webhook of queue 410 is paused").await;
    site.wait_for_failure("429", "status 429").await;
    endpoint.answer("429", "200");
    endpoint.answer("410", "200");
    site.alter("410", api::AlterGroupRequest { paused: Some(false), ..Default::default() }).await;
    wait_for_lag(&site.admin, "429", 0).await;
    wait_for_lag(&site.admin, "410", 0).await;

    site.restart(1);
    assert_eq!(total(&site.admin, "500", |offset| offset.breaker_open().into()).await, Some(1));
    endpoint.answer("500", "200");
    wait_for_lag(&site.admin, "500", 0).await;
    for queue in ["500", "429", "410"] {
        assert_eq!(BTreeSet::from_iter(endpoint.numbers(queue)).len(), 20, "{queue}");
    }
}
