//! HTTP clients while leaders change and fail.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use futures_util::future::{join_all, join3, try_join_all};
use quipu::batch::Record;
use quipu::client::{Client, ConsumerConfig, Event, NewTopic, OffsetSpec, ProducerConfig};
use quipu_testing::http1::{Following, get, post};
use quipu_testing::transactions::records;
use quipu_testing::{leader, wait_for};
use serde_json::Value;

use crate::cluster::Cluster;

/// Starts three nodes with the topic `t`.
async fn start(partitions: u32) -> (Cluster, Client) {
    let nodes = Cluster::start(3).await;
    let client = nodes.client();
    client.create_topic(NewTopic::new("t").partitions(partitions).replicas(3)).await.unwrap();
    (nodes, client)
}

#[apply(simulated)]
async fn a_response_continues_after_the_failure_of_a_leader() {
    let (mut nodes, client) = start(1).await;
    let victim = leader(&client, "t", 0).await;
    let other = nodes.ids().find(|id| *id != victim).unwrap();
    let address = nodes.node(other).address();
    let mut following = Following::start(address, "t?last=1", "").await;
    assert_eq!(post(address, "/topics/t", "before").await.status, 200);
    assert_eq!(following.event().await.unwrap()["value"], "before");
    nodes.node(victim).kill();
    let stored = async || post(address, "/topics/t", "after").await.status == 200;
    wait_for("a new leader", stored).await;
    assert_eq!(following.event().await.unwrap()["value"], "after");
}

#[apply(simulated)]
async fn a_response_without_a_leader_says_that_it_can_lack_records() {
    let (mut nodes, client) = start(1).await;
    let survivor = leader(&client, "t", 0).await;
    let address = nodes.node(survivor).address();
    assert_eq!(post(address, "/topics/t", "before").await.status, 200);
    for id in [1, 2, 3] {
        if id != survivor {
            nodes.node(id).kill();
        }
    }
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    let body = get(address, "/topics/t?from=earliest").await.body;
    assert!(body.contains("before"), "{body}");
    assert!(body.contains("held_back") && body.contains(r#""to_offset":null"#), "{body}");
}

/// The records that a browser has received, with their numbers.
struct Received {
    counts: BTreeMap<(u64, u64), usize>,
    /// The last position.
    next: String,
}

impl Received {
    fn take(&mut self, json: &str) {
        let line: Value = serde_json::from_str(json).unwrap();
        if let (Some(partition), Some(offset)) =
            (line["partition"].as_u64(), line["offset"].as_u64())
        {
            *self.counts.entry((partition, offset)).or_default() += 1;
        }
    }

    /// Continues the event stream until it is cut after `bytes`. An incomplete event does not
    /// count.
    async fn follow(&mut self, address: SocketAddr, mut bytes: usize) {
        let header = format!("Accept: text/event-stream\r\nLast-Event-ID: {}\r\n", self.next);
        let mut following = Following::start(address, "t?from=earliest", &header).await;
        let mut event = Vec::new();
        while let Some(line) = following.line().await {
            let Some(left) = bytes.checked_sub(line.len() + 1) else { return };
            bytes = left;
            if !line.is_empty() {
                event.push(line);
                continue;
            }
            for line in event.drain(..) {
                match line.split_once(": ") {
                    Some(("id", next)) => next.clone_into(&mut self.next),
                    Some(("data", json)) => self.take(json),
                    _ => {}
                }
            }
        }
    }

    /// Reads the remaining records.
    async fn finish(&mut self, address: SocketAddr) {
        let path = format!("/topics/t?from={}", self.next);
        let read = async || Some(get(address, &path).await).filter(|rest| rest.status == 200);
        let rest = wait_for("the remaining records", read).await;
        rest.body.lines().for_each(|line| self.take(line));
        let last: Value = serde_json::from_str(rest.body.lines().last().unwrap()).unwrap();
        last["next"].as_str().unwrap().clone_into(&mut self.next);
    }
}

/// In each run, records arrive, a leader changes, and an event stream is cut three times and
/// continued at another node.
#[apply(simulated)]
async fn cut_event_streams_miss_no_record_while_leaders_change() {
    const VALUE: &[u8] = &[b'x'; 1000];
    let (nodes, client) = start(2).await;
    let addresses: Vec<_> = nodes.addresses();
    let producer = client.producer(ProducerConfig::new("t")).await.unwrap();
    let record = Record { value: Some(VALUE), ..Record::default() };
    let mut received = Received { counts: BTreeMap::new(), next: "earliest".to_owned() };
    let mut changes = 0;
    let runs = if quipu_testing::is_night() { 100 } else { 12 };
    for run in 0..runs {
        let is_read = Cell::new(false);
        let write = async {
            let mut stored = BTreeSet::new();
            while !is_read.get() {
                let sent = join_all((0..20).map(|_| producer.send(&record))).await;
                let positions = try_join_all(sent.into_iter().map(Result::unwrap)).await.unwrap();
                stored.extend(positions.iter().map(|at| (u64::from(at.partition), at.offset)));
            }
            stored
        };
        let read = async {
            for cut in 3 * run..3 * run + 3 {
                received.follow(addresses[(run + cut) % 3], cut * 7_919 % 100_000).await;
            }
            is_read.set(true);
        };
        let change = client.transfer_leadership("t", run as u32 % 2, run as u64 / 2 % 3 + 1);
        let (stored, (), changed) = join3(write, read, change).await;
        changes += usize::from(changed.is_ok());
        received.finish(addresses[run % 3]).await;
        let counts = std::mem::take(&mut received.counts);
        assert!(counts.keys().eq(&stored), "run {run}: stored {stored:?}, received {counts:?}");
        let repeated = counts.values().sum::<usize>() - stored.len();
        // A position follows after 64 KiB.
        assert!(
            repeated <= 3 * (64 << 10) / VALUE.len(),
            "run {run}: {repeated} records came again"
        );
    }
    assert!(changes > runs / 4, "the leaders have changed {changes} times");
}

#[apply(simulated)]
async fn readers_without_a_group_get_partitions_that_are_added_later() {
    let (mut nodes, client) = start(1).await;
    let address = nodes.node(1).address();
    let mut following = Following::start(address, "t?last=1", "").await;
    let mut whole = client.consumer(ConsumerConfig::new("t", OffsetSpec::Latest));
    assert_eq!(whole.start().await.unwrap().count(), 1);
    let only_first = ConsumerConfig {
        partitions: vec![(0, OffsetSpec::Latest)],
        ..ConsumerConfig::new("t", OffsetSpec::Latest)
    };
    let mut only_first = client.consumer(only_first);
    assert_eq!(only_first.start().await.unwrap().count(), 1);
    let partition_of = |event| match event {
        Event::Record(record) => record.partition,
        Event::Gap(gap) => panic!("{gap:?}"),
    };
    for partition in [2, 4, 0] {
        if partition > 0 {
            client.add_partitions("t", partition + 1).await.unwrap();
        }
        let request = records("t", Some(partition), &["new".to_owned()]);
        wait_for("the record", async || client.call(request.clone()).await).await;
        assert_eq!(following.event().await.unwrap()["partition"], partition);
        assert_eq!(partition_of(whole.next().await.unwrap()), partition);
    }
    assert_eq!(partition_of(only_first.next().await.unwrap()), 0);
}
