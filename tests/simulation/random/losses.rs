//! Loses acknowledged records on purpose, up to three times in a row, after readers have seen them.
//!
//! No offset may name two records. Every reader must receive each record that is acknowledged after
//! a loss, and the readers of streams must be told of the skip.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use quipu::client::{
    Client, ConsumerConfig, Event, GroupConsumerConfig, GroupEvent, GroupStart, NewTopic,
    OffsetSpec,
};
use quipu::proto::v1::{self as api, GroupMode};
use quipu_testing::load::TOPIC;
use quipu_testing::wait_for;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::SEEDS;
use crate::bucket::store::{Store, URL};
use crate::bucket::{restore, start_cluster, wait_for_backup};
use crate::cluster::Cluster;
use crate::links;
use crate::standby::{self, Pair};
use crate::{kafka, kernel};

/// A time in which background tasks notice a change.
const SETTLE_TIME: Duration = Duration::from_secs(6);
const PAUSE: Duration = Duration::from_millis(500);
const GROUPS: [(&str, GroupMode); 4] = [
    ("group", GroupMode::Ordered),
    ("queue", GroupMode::Queue),
    ("keyed", GroupMode::KeyedQueue),
    ("filtered", GroupMode::Queue),
];
const READERS: [&str; 6] = ["stored", "kafka", "group", "queue", "keyed", "filtered"];

#[test]
fn no_offset_names_two_records() {
    SEEDS.run(async || {
        let losses = kernel::rng().between(1, 3);
        match kernel::rng().below(3) {
            0 => recover(losses).await,
            1 => fail_over(losses).await,
            _ => restore_one_time(losses).await,
        }
    });
}

/// Recovers the partition from a replica that was down, while the other two are.
async fn recover(losses: u64) {
    let mut run = Run::start(start_cluster(5).await).await;
    wait_for("five voters", async || {
        run.cluster.wait_until_seen_by(1).await.metadata_voter_ids.len() == 5
    })
    .await;
    for _ in 0..losses {
        let topic = run.client().describe_topic(TOPIC).await.unwrap();
        let mut lost = topic.partitions[0].replicas.clone();
        let node = lost.remove(kernel::rng().below(3) as usize);
        run.cluster.node(node).kill();
        run.exchange().await;
        lost.iter().for_each(|id| run.cluster.node(*id).kill());
        run.cluster.node(node).start();
        let request = api::RecoverPartitionRequest {
            topic: TOPIC.into(),
            node_id: node,
            ..Default::default()
        };
        wait_for("the recovery", async || run.client().call(request.clone()).await).await;
        run.cluster.revive();
        run.check_after_loss().await;
        wait_for("three replicas", async || {
            sleep(PAUSE).await;
            let topic = run.client().describe_topic(TOPIC).await.unwrap();
            topic.partitions[0].target_replicas.is_empty()
        })
        .await;
    }
}

/// Continues in a standby that was down.
async fn fail_over(losses: u64) {
    let mut run = Run::start(start_cluster(1).await).await;
    let standby = Cluster::new(if kernel::rng().chance(300) { 3 } else { 1 });
    let primary = std::mem::replace(&mut run.cluster, Cluster::new(0));
    let mut pair = Pair::join(primary, standby).await;
    for _ in 0..losses {
        pair.settle().await;
        standby::kill(pair.standby());
        std::mem::swap(&mut run.cluster, pair.primary());
        run.exchange().await;
        run.readers.shutdown().await;
        std::mem::swap(&mut run.cluster, pair.primary());
        standby::kill(pair.primary());
        pair.standby().start_all().await;
        pair.fail_over().await;
        pair.bring_back().await;
        std::mem::swap(&mut run.cluster, pair.primary());
        run.start_readers();
        run.check_after_loss().await;
        std::mem::swap(&mut run.cluster, pair.primary());
    }
}

/// Deletes the topic, and restores it to the same time each time.
async fn restore_one_time(losses: u64) {
    let _store = Store::start().await;
    let mut run =
        Run::start(start_cluster(if kernel::rng().chance(300) { 3 } else { 1 }).await).await;
    let client = run.client();
    let bucket =
        api::SetBucketRequest { url: URL.into(), history_ms: 1 << 40, ..Default::default() };
    client.call(bucket).await.unwrap();
    sleep(SETTLE_TIME).await;
    let time_ms = wait_for_backup(&client).await;
    for _ in 0..losses {
        run.exchange().await;
        client.delete_topic(TOPIC).await.unwrap();
        restore(
            &client,
            api::RestoreRequest { topics: vec![TOPIC.into()], time_ms, ..Default::default() },
        )
        .await;
        run.check_after_loss().await;
    }
}

#[derive(Default)]
struct Seen {
    by_offset: BTreeMap<u64, u32>,
    by_reader: BTreeSet<(&'static str, u32)>,
    /// The readers that were told of a skip since the last check.
    warned: BTreeSet<&'static str>,
    /// The position of an application that keeps it in its own database.
    stored_offset: u64,
}

impl Seen {
    fn note(&mut self, reader: &'static str, offset: u64, value: &[u8]) {
        let value = str::from_utf8(value).unwrap().parse().unwrap();
        assert_eq!(*self.by_offset.entry(offset).or_insert(value), value, "at offset {offset}");
        self.by_reader.insert((reader, value));
    }
}

struct Run {
    cluster: Cluster,
    seen: Rc<RefCell<Seen>>,
    readers: JoinSet<()>,
    kafka_offset: i64,
    next_value: u32,
}

impl Run {
    async fn start(cluster: Cluster) -> Self {
        let client = cluster.client();
        client.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
        for (name, mode) in GROUPS {
            let group = api::CreateGroupRequest {
                name: name.into(),
                mode: mode.into(),
                topics: vec![TOPIC.into()],
                start: Some(GroupStart::At(OffsetSpec::Earliest).into()),
                filter: if name == "filtered" { "key <> 'x'".into() } else { String::new() },
                ..Default::default()
            };
            client.create_group(group).await.unwrap();
        }
        let mut run = Self {
            cluster,
            seen: Rc::default(),
            readers: JoinSet::new(),
            kafka_offset: 0,
            next_value: 0,
        };
        run.start_readers();
        run.exchange().await;
        run
    }

    fn client(&self) -> Client {
        self.cluster.client()
    }

    fn start_readers(&mut self) {
        self.readers.spawn_local(read_from_stored_offset(self.client(), self.seen.clone()));
        self.readers.spawn_local(read_in_group(self.client(), self.seen.clone()));
        for (queue, _) in &GROUPS[1..] {
            self.readers.spawn_local(work(self.client(), queue, self.seen.clone()));
        }
    }

    /// Stores some records, and waits until every reader has them.
    async fn exchange(&mut self) {
        let values = self.next_value..self.next_value + kernel::rng().between(1, 20) as u32;
        self.next_value = values.end;
        links::produce(&self.client(), TOPIC, values.clone()).await;
        wait_for("the records at all readers", async || {
            sleep(PAUSE).await;
            let mut consumer = kafka::connect_to_leader(&self.cluster.addresses()).await;
            let records = kafka::poll(&mut consumer, &mut self.kafka_offset).await;
            let mut seen = self.seen.borrow_mut();
            for (offset, value) in records {
                seen.note("kafka", offset.cast_unsigned(), &value);
            }
            let mut expected = values.clone().flat_map(|value| READERS.map(|name| (name, value)));
            expected.find(|pair| !seen.by_reader.contains(pair)).map_or(Ok(()), Err)
        })
        .await;
    }

    async fn check_after_loss(&mut self) {
        if kernel::rng().chance(500) {
            let id = kernel::rng().between(1, self.cluster.nodes.len() as u64);
            self.cluster.node(id).kill();
            self.cluster.node(id).start();
        }
        self.exchange().await;
        assert_eq!(std::mem::take(&mut self.seen.borrow_mut().warned), ["group", "stored"].into());
        for (name, _) in GROUPS {
            let found = self.client().fetch_offsets(name, Vec::new()).await.unwrap().remove(0);
            assert!(
                found.lag() <= self.next_value.into() && found.dead_letters() == 0,
                "{found:?}"
            );
        }
    }
}

async fn read_from_stored_offset(client: Client, seen: Rc<RefCell<Seen>>) {
    loop {
        let start = OffsetSpec::Offset(seen.borrow().stored_offset);
        let mut consumer = client.consumer(ConsumerConfig::new(TOPIC, start));
        while let Ok(event) = consumer.next().await {
            let mut seen = seen.borrow_mut();
            match event {
                Event::Record(record) => {
                    seen.note("stored", record.offset, &record.value.unwrap());
                    seen.stored_offset = record.offset + 1;
                }
                Event::Gap(gap) => seen.warned.extend(gap.is_skip.then_some("stored")),
            }
        }
        sleep(PAUSE).await;
    }
}

async fn read_in_group(client: Client, seen: Rc<RefCell<Seen>>) {
    loop {
        let mut member = client.group_consumer(GroupConsumerConfig::new("group"));
        while let Ok(event) = member.next().await {
            let mut seen = seen.borrow_mut();
            match event {
                GroupEvent::Record(record) => {
                    seen.note("group", record.offset, &record.value.unwrap());
                }
                GroupEvent::Gap(gap) => seen.warned.extend(gap.is_skip.then_some("group")),
                _ => {}
            }
        }
        sleep(PAUSE).await;
    }
}

async fn work(client: Client, queue: &'static str, seen: Rc<RefCell<Seen>>) {
    let receive = api::ReceiveRequest {
        group: queue.into(),
        max_records: 10,
        lease_ms: 3_000,
        wait_ms: Some(5_000),
        ..Default::default()
    };
    loop {
        let Ok(response) = client.call(receive.clone()).await else {
            sleep(PAUSE).await;
            continue;
        };
        for delivery in response.deliveries {
            seen.borrow_mut().note(queue, delivery.offset, delivery.record.unwrap().value());
            // After a failure, the record comes again.
            drop(client.call(api::AckRequest { receipts: vec![delivery.receipt] }).await);
        }
    }
}
