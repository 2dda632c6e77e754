//! AMQP clients, each session on a random node. The run checks:
//!
//! * Each queue gets each confirmed message once, and the messages of a channel in their order.
//! * A message that no consumer has acknowledged comes again.
//! * A binding applies on all nodes after its response, and so does the removal of a binding.
//! * No exclusive queue outlives its connection, and no auto-delete queue outlives its consumer.
//! * A message that exceeds a maximum length or expires reaches the dead-letter exchange before its
//!   queue expires. A deleted queue can be declared again, and is empty then.
//! * A revocation removes bindings only on request.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quipu::amqp::codec::methods::{QueueDeclare, QueueDelete};
use quipu::amqp::codec::{Properties, Table};
use quipu::proto::v1::{AlterUserRequest, CreateUserRequest, Grant, Permission, RouteAction};
use quipu_testing::amqp::{
    Client, Closed, Confirm, Delivery, Result, bind, durable, exchange, message, unbind,
};
use quipu_testing::workloads::clients::Shared;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::Run;
use super::faults::{COMMON, Fault, WITH_THREE_REPLICAS};
use crate::cluster::Cluster;
use crate::kernel;

const EVENTS: &str = "events";
/// Consumers work on this queue during the faults.
const WORK: &str = "work";
/// This queue gets the same messages, and is read after the faults.
const AUDIT: &str = "audit";
/// The exchange and the queue whose bindings change.
const CHANGING: &str = "changing";
/// The exchange and the queue for dead letters.
const PARKED: &str = "parked";
/// The longest session. A session also ends in the middle of its work.
const SESSION_TIME: Duration = Duration::from_secs(12);
/// Enough for a node to give up its messages, and for the leases and memberships to end after that.
const FINISH_TIME_MAX: Duration = Duration::from_secs(300);

/// The number of a publisher's session, and the number of a message in that session.
type MessageId = (u64, u64);

/// The state that the clients share.
struct Clients {
    shared: Arc<Shared>,
    last_number: Cell<u64>,
    confirmed: RefCell<BTreeSet<MessageId>>,
    /// The messages for which a consumer has sent `basic.ack`.
    acknowledged: RefCell<BTreeSet<MessageId>>,
    /// The messages that have come without the flag `redelivered`.
    delivered_as_new: RefCell<BTreeSet<MessageId>>,
    /// The auto-delete queues that have had a consumer.
    auto_deleted: RefCell<BTreeSet<String>>,
    /// The confirmed messages that must end in [`PARKED`].
    to_park: RefCell<BTreeSet<String>>,
    checked_bindings: Cell<u64>,
    /// After the faults, only the consumers continue, and acknowledge everything.
    is_calm: Cell<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Publisher,
    Consumer,
    Binder,
    Owner,
    Limiter,
    Revoker,
}

pub async fn run() {
    let Run { mut cluster, shared, mut schedule, end, .. } =
        Run::start(&[COMMON, WITH_THREE_REPLICAS]).await;
    let clients = Rc::new(Clients {
        shared,
        last_number: Cell::default(),
        confirmed: RefCell::default(),
        acknowledged: RefCell::default(),
        delivered_as_new: RefCell::default(),
        auto_deleted: RefCell::default(),
        to_park: RefCell::default(),
        checked_bindings: Cell::default(),
        is_calm: Cell::default(),
    });
    clients.declare().await.unwrap();
    let start = |role| spawn_local(clients.clone().run(role));
    let mut others = Vec::from(
        [Role::Publisher, Role::Publisher, Role::Binder, Role::Owner, Role::Revoker].map(start),
    );
    // A clock that is ahead postpones the expiry of a message or of its queue, by up to a year.
    if !schedule.has(Fault::ClockJump) {
        others.push(start(Role::Limiter));
    }
    let consumers = [Role::Consumer; 3].map(start);
    while Instant::now() < end {
        schedule.run_round(std::slice::from_mut(&mut cluster)).await;
    }
    schedule.finish(&mut cluster).await;
    clients.is_calm.set(true);
    for client in others {
        client.await.unwrap();
    }

    finish(&mut cluster, "messages that no consumer has acknowledged", async || {
        assert!(consumers.iter().all(|task| !task.is_finished()), "a consumer's check has failed");
        let acknowledged = clients.acknowledged.borrow();
        let open: Vec<_> = clients.confirmed.borrow().difference(&acknowledged).copied().collect();
        if open.is_empty() { Ok(()) } else { Err(format!("{open:?}")) }
    })
    .await;
    consumers.iter().for_each(tokio::task::JoinHandle::abort);
    finish(&mut cluster, "temporary queues", async || clients.find_leftovers().await).await;
    // The messages must be on the disks.
    cluster.nodes.iter_mut().for_each(crate::node::Node::cut_power);
    cluster.start_all().await;
    let audited = clients.check_audit().await;
    let parked = clients.check_parked().await;
    let confirmed = clients.confirmed.borrow().len();
    let bindings = clients.checked_bindings.get();
    println!("{audited} messages, {confirmed} of them confirmed; {bindings} checks of bindings");
    println!("{parked} dead letters");
}

/// Waits until `check` finds nothing left.
async fn finish(
    cluster: &mut Cluster,
    what: &str,
    check: impl AsyncFn() -> std::result::Result<(), String>,
) {
    let until = Instant::now() + FINISH_TIME_MAX;
    while let Err(left) = check().await {
        assert!(Instant::now() < until, "there are {what}: {left}");
        cluster.revive();
        sleep(Duration::from_secs(1)).await;
    }
}

fn id_of(delivery: &Delivery) -> MessageId {
    let (session, number) = delivery.body.split_once(' ').unwrap();
    (session.parse().unwrap(), number.parse().unwrap())
}

impl Clients {
    fn next_number(&self) -> u64 {
        self.last_number.update(|number| number + 1);
        self.last_number.get()
    }

    async fn connect(&self) -> Result<Client> {
        match kernel::rng().pick(&self.shared.servers()) {
            Some(node) => Client::connect(*node).await,
            None => Err(Closed { code: 0, text: "no node is running".to_owned() }),
        }
    }

    async fn declare(&self) -> Result<()> {
        let mut client = self.connect().await?;
        client.call(exchange(EVENTS, "fanout")).await?;
        client.call(exchange(CHANGING, "direct")).await?;
        client.call(exchange(PARKED, "fanout")).await?;
        for queue in [WORK, AUDIT, CHANGING, PARKED] {
            client.declare(durable(queue, Table::default())).await?;
        }
        client.call(bind(PARKED, "", PARKED)).await?;
        for queue in [WORK, AUDIT] {
            client.call(bind(EVENTS, "", queue)).await?;
        }
        client.close().await
    }

    /// Runs one session after the other.
    async fn run(self: Rc<Self>, role: Role) {
        while role == Role::Consumer || !self.is_calm.get() {
            let session = async {
                let client = self.connect().await?;
                match role {
                    Role::Publisher => self.publish(client).await,
                    Role::Consumer => self.consume(client).await,
                    Role::Binder => self.change_binding(client).await,
                    Role::Owner => self.own_queue(client).await,
                    Role::Limiter => self.overfill_queue(client).await,
                    Role::Revoker => self.revoke(client).await,
                }
            };
            if let Ok(Err(closed)) = timeout(SESSION_TIME, session).await {
                // No client makes a mistake, so libraries must be told to connect again. Only a new
                // queue can be refused, while a disk is full.
                let is_refused =
                    matches!(role, Role::Owner | Role::Limiter) && closed.text.contains("disk");
                assert!([0, 320, 541].contains(&closed.code) || is_refused, "{role:?}: {closed:?}");
            }
            sleep(Duration::from_millis(kernel::rng().between(50, 500))).await;
        }
    }

    async fn publish(&self, mut client: Client) -> Result<()> {
        let mut rng = kernel::rng();
        let session = self.next_number();
        let mut next = 0;
        for _ in 0..rng.between(1, 10) {
            let numbers = next..next + rng.between(1, 5);
            next = numbers.end;
            for number in numbers.clone() {
                let body = format!("{session} {number}");
                client.send(&message(EVENTS, "", Properties::default(), &body)).await?;
                sleep(Duration::from_millis(rng.below(30))).await;
            }
            for number in numbers {
                let confirm = client.confirm().await?;
                assert_ne!(confirm, Confirm::Returned, "the exchange has bindings");
                if confirm == Confirm::Stored {
                    self.confirmed.borrow_mut().insert((session, number));
                }
            }
            sleep(Duration::from_millis(rng.below(400))).await;
        }
        client.close().await
    }

    async fn consume(&self, mut client: Client) -> Result<()> {
        let mut rng = kernel::rng();
        // Later acknowledgments prove nothing: a first delivery can hang in the network until
        // another consumer has finished the second delivery.
        let known = self.acknowledged.borrow().clone();
        client.consume(WORK, rng.between(1, 8) as u16).await?;
        // For each publisher, the last message that has come for the first time.
        let mut last_new = BTreeMap::new();
        for _ in 0..rng.between(5, 40) {
            let delivery = client.delivery().await?;
            let id @ (session, number) = id_of(&delivery);
            if !delivery.is_redelivered {
                let is_first = self.delivered_as_new.borrow_mut().insert(id);
                assert!(is_first && !known.contains(&id), "{id:?} lacks `redelivered`");
                let last = last_new.insert(session, number);
                assert!(last < Some(number), "{id:?} comes after message {last:?}");
            }
            match rng.below(20) {
                0 if !self.is_calm.get() => {}
                1..4 if !self.is_calm.get() => client.reject(&delivery, true).await?,
                _ => {
                    self.acknowledged.borrow_mut().insert(id);
                    client.ack(&delivery).await?;
                }
            }
        }
        if rng.chance(500) { client.close().await } else { Ok(()) }
    }

    /// Adds and removes a binding, and publishes on another connection after each response.
    async fn change_binding(&self, mut client: Client) -> Result<()> {
        let key = self.next_number().to_string();
        let mut publisher = self.connect().await?;
        client.call(bind(CHANGING, &key, CHANGING)).await?;
        let confirm = publisher.publish(CHANGING, &key, "").await?;
        assert_ne!(confirm, Confirm::Returned, "the binding {key} does not apply");
        client.call(unbind(CHANGING, &key, CHANGING)).await?;
        let confirm = publisher.publish(CHANGING, &key, "").await?;
        if confirm == Confirm::Refused {
            // A node that was frozen refuses a message before it looks at the bindings.
            return Ok(());
        }
        assert_eq!(confirm, Confirm::Returned, "the removed binding {key} applies");
        self.checked_bindings.update(|count| count + 1);
        Ok(())
    }

    /// Uses an exclusive queue or an auto-delete queue for a while.
    async fn own_queue(&self, mut client: Client) -> Result<()> {
        let mut rng = kernel::rng();
        let exclusive = rng.chance(600);
        let name = if exclusive { String::new() } else { format!("auto-{}", self.next_number()) };
        let declare =
            QueueDeclare { queue: name, exclusive, auto_delete: !exclusive, ..Default::default() };
        let name = client.declare(declare).await?.queue;
        client.call(bind(EVENTS, "", &name)).await?;
        if !exclusive || rng.chance(500) {
            client.consume(&name, 10).await?;
            self.auto_deleted.borrow_mut().insert(name);
        }
        sleep(Duration::from_millis(rng.below(3_000))).await;
        if rng.chance(500) { client.close().await } else { Ok(()) }
    }

    /// Fills a queue beyond its maximum length, and leaves it to expire.
    async fn overfill_queue(&self, mut client: Client) -> Result<()> {
        let mut rng = kernel::rng();
        let name = format!("limited-{}", self.next_number());
        let arguments = Table::default()
            .with("x-max-length", 2)
            .with("x-overflow", if rng.chance(300) { "reject-publish" } else { "drop-head" })
            .with("x-dead-letter-exchange", PARKED)
            .with("x-message-ttl", 1_000)
            .with("x-expires", 30_000);
        if rng.chance(400) {
            client.declare(durable(&name, arguments.clone())).await?;
            client.publish("", &name, "deleted").await?;
            client.call(QueueDelete { queue: name.clone(), ..Default::default() }).await?;
        }
        assert_eq!(client.declare(durable(&name, arguments)).await?.messages, 0);
        for number in 0..rng.between(1, 8) {
            let body = format!("{name} {number}");
            if client.publish("", &name, &body).await? == Confirm::Stored {
                self.to_park.borrow_mut().insert(body);
            }
        }
        sleep(Duration::from_secs(3)).await;
        Ok(())
    }

    /// Revokes the permissions for a new binding, or for all routes while it keeps them.
    async fn revoke(&self, mut client: Client) -> Result<()> {
        let name = format!("team-{}", self.next_number());
        client.call(exchange(&name, "fanout")).await?;
        client.call(bind(&name, "", CHANGING)).await?;
        let unbinds = kernel::rng().chance(500);
        let (source, action) =
            if unbinds { (&*name, RouteAction::Unbind) } else { ("*", RouteAction::Keep) };
        let grant = |permission: Permission, name: &str| Grant {
            permission: permission.into(),
            name: name.to_owned(),
        };
        let grants = vec![grant(Permission::Read, source), grant(Permission::Write, "*")];
        let create =
            CreateUserRequest { name: name.clone(), grants: grants.clone(), ..Default::default() };
        let revoke = AlterUserRequest {
            name: name.clone(),
            revoke: grants,
            routes: action.into(),
            ..Default::default()
        };
        let admin = self.shared.client();
        if admin.call(create).await.is_ok() && admin.call(revoke).await.is_ok() {
            assert_eq!(client.publish(&name, "", "").await? == Confirm::Returned, unbinds);
        }
        sleep(Duration::from_secs(2)).await;
        Ok(())
    }

    /// Reads all dead letters. Returns their number.
    async fn check_parked(&self) -> usize {
        let parked = self.connect().await.unwrap().drain(PARKED).await.unwrap();
        let mut missing = self.to_park.take();
        missing.retain(|body| !parked.contains(body));
        assert!(missing.is_empty(), "dead letters are lost: {missing:?}");
        parked.len()
    }

    /// Fails if a temporary queue has left its group, its topic or its binding behind.
    async fn find_leftovers(&self) -> std::result::Result<(), String> {
        let client = self.shared.client();
        let (groups, topics, bindings) = tokio::try_join!(
            client.list_groups(""),
            client.list_topics(""),
            client.list_bindings("", "")
        )
        .map_err(|error| error.to_string())?;
        let mut names: Vec<String> = groups.into_iter().map(|group| group.name).collect();
        names.extend(topics.into_iter().map(|topic| topic.name));
        names.extend(bindings.into_iter().map(|binding| binding.destination));
        names.retain(|name| {
            name.starts_with("amq.")
                || name.starts_with("limited-")
                || self.auto_deleted.borrow().contains(name)
        });
        if names.is_empty() { Ok(()) } else { Err(names.join(", ")) }
    }

    /// Reads all messages in the order of their queue. Returns their number.
    async fn check_audit(&self) -> u32 {
        let mut client = self.connect().await.unwrap();
        let count = client.declare(durable(AUDIT, Table::default())).await.unwrap().messages;
        client.consume(AUDIT, 0).await.unwrap();
        let mut missing = self.confirmed.borrow().clone();
        let mut last_numbers = BTreeMap::new();
        for _ in 0..count {
            let id @ (session, number) = id_of(&client.delivery().await.unwrap());
            let last = last_numbers.insert(session, number);
            assert!(last < Some(number), "{id:?} is stored after message {last:?}");
            missing.remove(&id);
        }
        assert!(missing.is_empty(), "confirmed messages are lost: {missing:?}");
        count
    }
}
