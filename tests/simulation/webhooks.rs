//! Webhooks with an endpoint in the simulation. `tests/system/webhooks.rs` has a real
//! endpoint, TLS and signatures.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use quipu::client::Client;
use quipu::config::ServerConfig;
use quipu::proto::v1::{
    AlterGroupRequest, CreateGroupRequest, DropRecordsRequest, FailedRecordFilter, GroupMode,
    GroupOffset, Webhook,
};
use quipu_testing::queues::{QUEUE, TOPIC, create_topic, send_one};
use quipu_testing::subscriptions::{group, total};
use quipu_testing::{leader, wait_for};
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::cluster::Cluster;

/// The answer to a request.
#[derive(Debug, Clone, Copy, Default)]
pub struct Answer {
    pub status: u16,
    pub retry_after_s: Option<u64>,
    pub delay: Duration,
}

/// A request that the endpoint has got.
#[derive(Debug, Clone)]
pub struct Seen {
    pub body: String,
    pub status: u16,
    pub at: Instant,
}

/// An HTTP server. A cheap clone.
#[derive(Clone, Default)]
pub struct Endpoint(Arc<Mutex<Vec<Seen>>>);

impl Answer {
    pub fn of(status: u16) -> Self {
        Self { status, ..Self::default() }
    }

    /// Returns the answer that a body such as `429 first` names. Other bodies are accepted.
    pub fn named_by(body: &str) -> Self {
        Self::of(body.get(..3).and_then(|status| status.parse().ok()).unwrap_or(204))
    }
}

impl Endpoint {
    /// `answer` gets the body and the attempt of each request.
    pub async fn start(answer: impl Fn(&str, u32) -> Answer + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:9001").await.unwrap();
        let endpoint = Self::default();
        let shared = Arc::new((endpoint.clone(), answer));
        let respond = move |request: Request<Incoming>| {
            let shared = shared.clone();
            async move {
                let (endpoint, answer) = &*shared;
                let attempt = request.headers()["quipu-attempt"].to_str().unwrap().parse().unwrap();
                let Ok(body) = request.into_body().collect().await else {
                    return Ok(Response::default());
                };
                let body = String::from_utf8(body.to_bytes().into()).unwrap();
                let Answer { status, retry_after_s, delay } = answer(&body, attempt);
                endpoint.0.lock().unwrap().push(Seen { body, status, at: Instant::now() });
                sleep(delay).await;
                let mut response = Response::builder().status(status);
                if let Some(seconds) = retry_after_s {
                    response = response.header("retry-after", seconds);
                }
                Ok::<_, Infallible>(response.body(String::new()).unwrap())
            }
        };
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(
                    http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service_fn(respond.clone())),
                );
            }
        });
        endpoint
    }

    pub fn seen(&self) -> Vec<Seen> {
        self.0.lock().unwrap().clone()
    }

    /// Returns the bodies that the endpoint has accepted.
    pub fn accepted(&self) -> BTreeSet<String> {
        self.seen().into_iter().filter(|seen| seen.status == 204).map(|seen| seen.body).collect()
    }
}

pub fn configure(config: &mut ServerConfig) {
    config.limits.webhook_allow =
        quipu::api::limits::allow_list::AllowList::parse("loopback").unwrap();
}

/// Returns a queue that sends to the endpoint.
pub fn queue(mode: GroupMode, concurrency: u32) -> CreateGroupRequest {
    let secrets = vec![format!("whsec_{}", "A".repeat(32))];
    let webhook = Webhook {
        url: Some("http://127.0.0.1:9001/hook".to_owned()),
        secrets,
        concurrency,
        timeout_ms: 5_000,
    };
    CreateGroupRequest { webhook: Some(webhook), ..group(QUEUE, mode, "") }
}

pub async fn resume(client: &Client) -> bool {
    let resume =
        AlterGroupRequest { group: QUEUE.to_owned(), paused: Some(false), ..Default::default() };
    client.alter_group(resume).await.is_ok()
}

async fn start(nodes: u32, queue: CreateGroupRequest) -> (Cluster, Client) {
    let cluster = Cluster::start_with(nodes.into(), configure).await;
    let client = cluster.client();
    create_topic(&client, 1, nodes).await;
    client.create_group(queue).await.unwrap();
    (cluster, client)
}

/// Stores records with the values `PREFIX 0`, `PREFIX 1` and so on. Each has its value as its key.
async fn send(client: &Client, prefix: &str, count: usize) {
    for number in 0..count {
        let value = format!("{prefix} {number}");
        send_one(client, TOPIC, &value, &value, Duration::ZERO).await;
    }
}

async fn wait_for_open_breaker(client: &Client) {
    wait_for("the breaker", async || {
        total(client, QUEUE, |offset| offset.breaker_open().into()).await == Some(1)
    })
    .await;
}

#[apply(simulated)]
async fn bad_records_that_open_the_breaker_stop_no_other_key() {
    let endpoint = Endpoint::start(|body, _| Answer::named_by(body)).await;
    let (_cluster, client) = start(1, queue(GroupMode::KeyedQueue, 8)).await;
    send(&client, "400", 30).await;
    wait_for_open_breaker(&client).await;
    // By now, each bad record was a probe.
    sleep(Duration::from_secs(150)).await;
    send(&client, "good", 50).await;
    sleep(Duration::from_secs(20)).await;
    assert!(!endpoint.accepted().is_empty());
    wait_for("all good records", async || endpoint.accepted().len() == 50).await;
}

#[apply(simulated)]
async fn the_breaker_notices_an_outage_in_which_only_retries_fail() {
    let is_accepted =
        |body: &str, attempt| attempt == 1 && body.ends_with(['1', '3', '5', '7', '9']);
    let _endpoint = Endpoint::start(move |body, attempt| {
        Answer::of(if is_accepted(body, attempt) { 204 } else { 500 })
    })
    .await;
    let (_cluster, client) =
        start(1, CreateGroupRequest { max_attempts: 4, ..queue(GroupMode::Queue, 1) }).await;
    send(&client, "job", 60).await;
    sleep(Duration::from_secs(60)).await;
    assert!(total(&client, QUEUE, GroupOffset::dead_letters).await.unwrap() <= 10);
    wait_for_open_breaker(&client).await;
}

#[apply(simulated)]
async fn a_record_that_is_gone_pauses_its_queue_at_most_twice_and_can_be_dropped() {
    let endpoint = Endpoint::start(|body, _| Answer::named_by(body)).await;
    let (_cluster, client) = start(1, queue(GroupMode::Queue, 8)).await;
    send(&client, "410", 1).await;
    for _ in 0..2 {
        wait_for("the pause", async || {
            client.describe_group(QUEUE).await.unwrap().paused == Some(true)
        })
        .await;
        assert!(resume(&client).await);
    }
    sleep(Duration::from_secs(10)).await;
    send(&client, "good", 20).await;
    wait_for("the other records", async || endpoint.accepted().len() == 20).await;
    let filter = FailedRecordFilter {
        group: QUEUE.to_owned(),
        retrying: true,
        error: "410".to_owned(),
        ..Default::default()
    };
    let drop = DropRecordsRequest { filter: Some(filter), ..Default::default() };
    wait_for("the drop", async || client.call(drop.clone()).await.unwrap().records == 1).await;
}

#[apply(simulated)]
async fn a_record_that_always_gets_429_slows_no_other_record() {
    let endpoint = Endpoint::start(|body, _| Answer::named_by(body)).await;
    let (_cluster, client) = start(1, queue(GroupMode::KeyedQueue, 1)).await;
    send(&client, "429", 1).await;
    sleep(Duration::from_secs(5)).await;
    send(&client, "good", 100).await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(endpoint.accepted().len(), 100);
}

#[apply(simulated)]
async fn a_new_sender_keeps_the_pause_that_the_endpoint_has_requested() {
    let endpoint =
        Endpoint::start(|body, _| Answer { retry_after_s: Some(60), ..Answer::named_by(body) })
            .await;
    let (mut cluster, client) = start(1, queue(GroupMode::Queue, 1)).await;
    send(&client, "429", 1).await;
    sleep(Duration::from_secs(3)).await;
    send(&client, "good", 1).await;
    cluster.node(1).kill();
    cluster.start_all().await;
    sleep(Duration::from_secs(150)).await;
    let seen = endpoint.seen();
    assert!(seen[1].at - seen[0].at >= Duration::from_secs(59), "{seen:?}");
    assert_eq!(endpoint.accepted().len(), 1);
}

#[apply(simulated)]
async fn a_planned_stop_waits_for_running_requests() {
    let endpoint =
        Endpoint::start(|_, _| Answer { delay: Duration::from_secs(4), ..Answer::of(204) }).await;
    let (mut cluster, client) =
        start(3, CreateGroupRequest { max_attempts: 1, ..queue(GroupMode::Queue, 8) }).await;
    send(&client, "job", 8).await;
    wait_for("the requests", async || endpoint.seen().len() == 8).await;
    cluster.node(leader(&client, TOPIC, 0).await).stop().await;
    sleep(Duration::from_secs(30)).await;
    assert_eq!(total(&client, QUEUE, |offset| offset.lag() + offset.dead_letters()).await, Some(0));
    assert_eq!(endpoint.seen().len(), 8);
}
