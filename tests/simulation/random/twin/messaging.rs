//! The random calls of AMQP clients, Kafka consumers and administrators of users. The names come
//! from small sets, so that they are used again after deletions.

use std::net::SocketAddr;
use std::time::Duration;

use quipu::amqp::codec::methods::{ExchangeDeclare, ExchangeDelete, QueueDelete, QueuePurge};
use quipu::amqp::codec::{Properties, Table};
use quipu::client::{Client, Error};
use quipu::proto::v1::{self as api, Permission};
use quipu_testing::amqp::{self, Closed, bind, durable, exchange, message, unbind};
use quipu_testing::{Rng, tls, wait_for};
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::kafka::classic::Member;

const EXCHANGES: [&str; 2] = ["events", "rest"];
const QUEUES: [&str; 3] = ["first", "second", "dead"];
const KEYS: [&str; 2] = ["paid", "sent"];
const USERS: [&str; 2] = ["ann", "bob"];
/// A time in which a queue has routed its dead letters, and has noticed new messages.
const ROUTING_TIME: Duration = Duration::from_secs(3);
/// The time after which a cluster counts as refusing a client.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Messaging<'a> {
    pub client: &'a Client,
    pub nodes: Vec<SocketAddr>,
    pub rng: Rng,
}

impl Messaging<'_> {
    /// Makes one call. Returns what it was, and what it has returned.
    pub async fn change(mut self) -> (String, Result<String, String>) {
        match self.rng.below(10) {
            0 | 1 => {
                let changed = self.change_user().await.map_err(|it| format!("{:?}", it.reason()));
                ("change a user".to_owned(), changed.map(|()| String::new()))
            }
            2 => ("commit".to_owned(), self.commit().await),
            _ => {
                let kind = self.rng.below(20);
                (format!("AMQP call {kind}"), self.use_amqp(kind).await)
            }
        }
    }

    fn pick(&mut self, names: &[&'static str]) -> &'static str {
        self.rng.pick(names).unwrap()
    }

    async fn commit(&mut self) -> Result<String, String> {
        let member = timeout(CONNECT_TIMEOUT, Member::new(&self.nodes)).await;
        let mut member = member.map_err(|_| "no coordinator")?;
        let before = member.committed().await;
        Ok(format!("{before} {}", member.commit(self.rng.below(10) as i64).await))
    }

    async fn change_user(&mut self) -> Result<(), Error> {
        let name = self.pick(&USERS).to_owned();
        let permission = *self.rng.pick(&[Permission::Read, Permission::Write]).unwrap();
        let grants =
            vec![api::Grant { permission: permission.into(), name: self.pick(&QUEUES).into() }];
        let sha256 = self.rng.next().to_le_bytes().repeat(4).into();
        let tokens = vec![api::NewToken { sha256, ..Default::default() }];
        let altered = api::AlterUserRequest { name: name.clone(), ..Default::default() };
        let client = self.client;
        match self.rng.below(6) {
            0 | 1 => {
                let request = api::CreateUserRequest { name, grants, tokens, ..Default::default() };
                client.call(request).await.map(drop)
            }
            2 => client.call(api::AlterUserRequest { grant: grants, ..altered }).await.map(drop),
            3 => client.call(api::AlterUserRequest { revoke: grants, ..altered }).await.map(drop),
            4 => {
                client.call(api::AlterUserRequest { add_tokens: tokens, ..altered }).await.map(drop)
            }
            _ => client.call(api::DeleteUserRequest { name, ..Default::default() }).await.map(drop),
        }
    }

    async fn use_amqp(&mut self, kind: u64) -> Result<String, String> {
        let node = *self.rng.pick(&self.nodes).unwrap();
        let client = timeout(CONNECT_TIMEOUT, amqp::Client::connect(node)).await;
        let mut client = client.map_err(|_| "no connection")?.map_err(|closed| closed.text)?;
        let result = self.call_amqp(kind, &mut client).await;
        let _ = client.close().await;
        result.map_err(|closed| closed.code.to_string())
    }

    async fn call_amqp(&mut self, kind: u64, client: &mut amqp::Client) -> Result<String, Closed> {
        let (source, queue, key) = (self.pick(&EXCHANGES), self.pick(&QUEUES), self.pick(&KEYS));
        let response = match kind {
            0 => client.call(unbind(source, key, queue)).await?,
            1 => {
                client
                    .call(ExchangeDelete { exchange: source.into(), ..Default::default() })
                    .await?
            }
            2 => client.call(QueueDelete { queue: queue.into(), ..Default::default() }).await?,
            3 => client.call(QueuePurge { queue: queue.into(), ..Default::default() }).await?,
            4..=8 => {
                client.call(declare_exchange(source)).await?;
                client.declare(durable(queue, arguments_of(queue))).await?;
                client.call(bind(source, key, queue)).await?
            }
            9..=14 => {
                let (source, key) = if self.rng.chance(300) { ("", queue) } else { (source, key) };
                let mut confirms = Vec::new();
                for _ in 0..self.rng.between(1, 4) {
                    let priority = Some(self.rng.below(10) as u8);
                    let properties = Properties { priority, ..Properties::default() };
                    client
                        .send(&message(source, key, properties, &self.rng.next().to_string()))
                        .await?;
                    confirms.push(client.confirm().await?);
                }
                return Ok(format!("{confirms:?}"));
            }
            _ => return self.take(client, queue).await,
        };
        Ok(format!("{response:?}"))
    }

    /// Takes some messages, and acknowledges or rejects each.
    async fn take(&mut self, client: &mut amqp::Client, queue: &str) -> Result<String, Closed> {
        let mut bodies = Vec::new();
        for _ in 0..self.rng.between(1, 3) {
            let Some(delivery) = client.get(queue).await? else { break };
            if self.rng.chance(500) {
                client.ack(&delivery).await?;
            } else {
                client.reject(&delivery, false).await?;
                sleep(ROUTING_TIME).await;
            }
            bodies.push(delivery.body);
        }
        Ok(bodies.join(" "))
    }
}

/// The second exchange receives the messages that the first one cannot route.
fn declare_exchange(name: &str) -> ExchangeDeclare {
    if name == EXCHANGES[0] {
        let arguments = Table::default().with("alternate-exchange", EXCHANGES[1]);
        ExchangeDeclare { arguments, ..exchange(name, "direct") }
    } else {
        exchange(name, "fanout")
    }
}

/// The first queue has priorities, and the last one receives the dead letters of the second.
fn arguments_of(queue: &str) -> Table {
    match QUEUES.iter().position(|name| *name == queue) {
        Some(0) => Table::default().with("x-max-priority", 9),
        Some(1) => Table::default()
            .with("x-dead-letter-exchange", "")
            .with("x-dead-letter-routing-key", QUEUES[2]),
        _ => Table::default(),
    }
}

/// Waits until all nodes of a primary accept clients.
pub async fn wait_until_served(primary: &Cluster) {
    for node in &primary.nodes {
        wait_for("a node that serves", async || node.get("/primary").await).await;
    }
}

/// Describes the exchanges, bindings and users of a cluster.
pub async fn describe(client: &Client) -> String {
    let exchanges = client.call(api::ListExchangesRequest::default()).await.unwrap();
    let bindings = client.call(api::ListBindingsRequest::default()).await.unwrap();
    let mut users = Vec::new();
    if tls::is_required() {
        for user in client.call(api::ListUsersRequest::default()).await.unwrap().users {
            let tokens: Vec<_> = user.tokens.into_iter().map(|token| token.id).collect();
            users.push((user.name, user.grants, tokens));
        }
    }
    format!("{exchanges:?} {bindings:?} {users:?}")
}

/// Takes all messages of each queue.
pub async fn drain(cluster: &Cluster) -> Vec<Option<Vec<String>>> {
    let mut messages = Vec::new();
    for queue in QUEUES {
        messages.push(crate::amqp::connect(cluster, 1).await.drain(queue).await.ok());
    }
    messages
}
