//! Producers that follow a topic from cluster to cluster, and the final checks.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quipu::cluster::command::Topic;
use quipu::group::{CreateGroup, Group};
use quipu::partition::{
    Acks, Command, GroupId, Rejection, Replica, Request, ResetOffsets, Response,
};
use quipu::storage::{Access, Entry, Kind};
use quipu::types::LogId;

use super::{Cluster, PARTITIONS, TOPIC, World};

const CLIENTS: usize = 3;
/// Number of records that each client stores after the faults ended.
const LAST_RECORDS: u64 = 3;

/// Returns the id of the consumer group.
pub(super) fn group() -> GroupId {
    GroupId { high: 0, low: 1 }
}

pub(super) fn create_group() -> CreateGroup {
    let topics = vec![TOPIC.to_owned()];
    CreateGroup {
        group: Group { id: group(), name: "consumers".to_owned(), topics, ..Group::default() },
    }
}

/// An idempotent producer. Its records have consecutive numbers.
#[derive(Debug)]
pub(super) struct Client {
    partition: u32,
    /// The cluster that gets the next request.
    target: usize,
    producer_id: u64,
    next_sequence: u32,
    /// Number of acknowledged records, which is the value of the next one.
    acknowledged: u64,
    /// Records that are still to be stored after the faults ended.
    remaining: u64,
}

impl Client {
    pub(super) fn has_finished(&self) -> bool {
        self.remaining == 0
    }
}

impl World {
    pub(super) fn start_clients(&mut self) {
        for n in 0..CLIENTS {
            self.clients.push(Client {
                partition: n as u32 % PARTITIONS,
                target: 0,
                producer_id: n as u64 + 1,
                next_sequence: 0,
                acknowledged: 0,
                remaining: LAST_RECORDS,
            });
            self.produce(n);
        }
    }

    /// Sends the next record of a client, or repeats the last one.
    fn produce(&mut self, n: usize) {
        let client = &self.clients[n];
        if client.has_finished() {
            return;
        }
        let target = client.target;
        let payload = [n as u64, client.acknowledged].map(u64::to_le_bytes).concat();
        let payload = Bytes::from(payload);
        let crc = crc32fast::hash(&payload);
        let mut batch = Entry::new(Kind::Records, 0, 0, payload, crc).with_records(0, 1);
        batch.header.producer_id = client.producer_id;
        batch.header.base_sequence = client.next_sequence;
        let partition = client.partition;
        // The server checks the metadata, which can be old, before it asks the partition.
        let state = self.known_state(target);
        let is_checked = self.clusters[target].unchecked.is_none();
        let topic = state.topic_named(TOPIC).filter(|topic| topic.accepts_records() && is_checked);
        let Some(topic) = topic else { return self.try_other_cluster(n) };
        let request = Request::Append { batch, acks: Acks::Quorum };
        self.request_repeatedly(
            target,
            topic.log_id(partition),
            request,
            move |world, response| {
                world.handle_append_response(n, &response);
            },
        );
    }

    fn produce_later(&mut self, n: usize, mean_us: u64) {
        let delay_us = self.delay(mean_us);
        self.after(delay_us, move |world| world.produce(n));
    }

    fn try_other_cluster(&mut self, n: usize) {
        self.clients[n].target = self.rng.below(self.clusters.len() as u64) as usize;
        self.produce_later(n, 20_000);
    }

    fn handle_append_response(&mut self, n: usize, response: &Response) {
        let client = &mut self.clients[n];
        match response {
            Response::Appended { .. } => {
                client.acknowledged += 1;
                client.next_sequence += 1;
                client.remaining -= u64::from(self.are_faults_over);
                self.tally.add("acknowledged", 1);
                self.produce_later(n, 30_000);
            }
            Response::Rejected(Rejection::Sealed | Rejection::ReadOnlyMirror) => {
                self.try_other_cluster(n);
            }
            Response::Rejected(rejection) => {
                assert!(
                    self.plan.has_forced,
                    "client {n}: a record after a planned hand-over was rejected: {rejection}\n{}",
                    self.describe()
                );
                // The cluster has lost the last records of the producer.
                let client = &mut self.clients[n];
                client.producer_id += 1_000;
                client.next_sequence = 0;
                self.tally.add("producer-restarted", 1);
                self.produce_later(n, 20_000);
            }
            _ => self.produce_later(n, 20_000),
        }
    }

    /// Sets the offset of a consumer group in the cluster that accepts records.
    pub(super) fn reset_offset(&mut self, partition: u32) {
        let is_open = |cluster: &Cluster| cluster.topic().is_some_and(Topic::accepts_records);
        let open = self.clusters.iter().position(is_open);
        let found = open.and_then(|n| Some((n, self.clusters[n].topic()?.log_id(partition))));
        // In a copy, the group is independent of the one in the other cluster.
        let Some((n, log)) = found.filter(|(n, log)| !self.is_copy(*n, *log)) else {
            return self.reset_offset_later(partition);
        };
        let (reader, _, replica) = self.clusters[n].led(log).expect("the node leads the partition");
        if !self.plan.has_forced {
            self.check_offset(partition, replica);
        }
        let offset = self.rng.between(0, reader.log_end_offset());
        self.offsets.entry(partition).or_default().insert(offset);
        let reset = Command::ResetOffsets(ResetOffsets {
            group: group(),
            offset,
            above: 0,
            id: 0,
            after: None,
            keeps_dead_letters: false,
        });
        self.request(n, log, Request::Command(reset), move |world, response| {
            if matches!(response, Response::Applied(_)) && !world.is_copy(n, log) {
                world.offsets.insert(partition, BTreeSet::from([offset]));
            }
            world.reset_offset_later(partition);
        });
    }

    fn reset_offset_later(&mut self, partition: u32) {
        let delay_us = self.delay(500_000);
        self.after(delay_us, move |world| world.reset_offset(partition));
    }

    /// Returns true if a partition is a copy or has no leader.
    fn is_copy(&self, n: usize, log: LogId) -> bool {
        let led = self.clusters[n].led(log);
        led.is_none_or(|(_, _, replica)| replica.state().mirror().is_some())
    }

    /// Checks that the consumer group continues at its last offset.
    fn check_offset(&self, partition: u32, replica: &Replica) {
        let found = replica.state().groups().get(&group());
        let offset = found.and_then(|group| group.position.as_ref()).map(|at| at.offset);
        let expected = self.offsets.get(&partition);
        assert!(
            offset.is_none_or(|offset| expected.is_some_and(|all| all.contains(&offset))),
            "partition {partition}: the group is at {offset:?}, expected one of {expected:?}\n{}",
            self.describe()
        );
    }

    /// Checks that no acknowledged record is missing, and that no record is stored twice.
    pub(super) fn check(&mut self) {
        let mut stored: BTreeMap<usize, BTreeSet<u64>> = BTreeMap::new();
        for partition in 0..PARTITIONS {
            let logs: Vec<_> =
                (0..self.clusters.len()).map(|n| self.records(n, partition)).collect();
            for (cluster, log) in logs.iter().enumerate() {
                let mut next: BTreeMap<u64, u32> = BTreeMap::new();
                for record in log {
                    let next = next.entry(record.producer_id).or_default();
                    assert!(
                        record.sequence == *next,
                        "cluster {cluster} has {record:?}, but record {next} comes next\n{}",
                        self.describe()
                    );
                    *next += 1;
                    stored.entry(record.client).or_default().insert(record.value);
                }
            }
            let is_diverged = (0..logs.len()).any(|n| self.has_diverged(n, partition));
            let mut followed = logs.iter().enumerate().filter(|(n, _)| !self.is_cut_off(*n));
            let (_, first) = followed.next().expect("one cluster owns the topic");
            assert!(
                followed.all(|(_, log)| log == first) || (is_diverged && self.plan.has_forced),
                "the clusters have different records of partition {partition}\n{}",
                self.describe()
            );
            self.tally.add("partition-diverged", u64::from(is_diverged));
        }
        for (n, client) in self.clients.iter().enumerate() {
            let found = stored.get(&n).map_or(0, BTreeSet::len) as u64;
            assert!(
                found >= client.acknowledged,
                "{} records of client {n} were acknowledged, but only {found} exist\n{}",
                client.acknowledged,
                self.describe()
            );
        }
    }

    fn records(&self, cluster: usize, partition: u32) -> Vec<Stored> {
        let cluster = &self.clusters[cluster];
        let Some(topic) = cluster.topic() else { return Vec::new() };
        let log = topic.log_id(partition);
        let (reader, last_index, _) = cluster.led(log).expect("the node leads its partitions");
        let mut records = Vec::new();
        let mut index = reader.first_index();
        while index <= last_index {
            let mut entries = Vec::new();
            reader.read(index, last_index, 1 << 20, Access::Blocking, &mut entries).unwrap();
            index += entries.len() as u64;
            let batches = entries.iter().filter(|entry| entry.header.kind == Kind::Records);
            records.extend(batches.map(Stored::new));
        }
        records
    }
}

/// A record in a log.
#[derive(Debug, PartialEq, Eq)]
struct Stored {
    producer_id: u64,
    sequence: u32,
    client: usize,
    value: u64,
}

impl Stored {
    fn new(entry: &Entry) -> Self {
        let number = |at: usize| {
            u64::from_le_bytes(entry.payload[at..at + 8].try_into().expect("there are 8 bytes"))
        };
        Self {
            producer_id: entry.header.producer_id,
            sequence: entry.header.base_sequence,
            client: number(0) as usize,
            value: number(8),
        }
    }
}
