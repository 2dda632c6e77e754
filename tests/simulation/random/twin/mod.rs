//! A cluster that was switched over behaves like one that never was.
//!
//! The same random calls go to a pair and to its twin, a cluster without a standby. Between the
//! calls, the pair has faults and switchovers. Each result must be the same, and so must all that
//! clients can see. Finally, the pair fails over, and often fails back while the former primary
//! returns. That may set records aside, but must lose none.
//!
//! `restores/changes` has the calls for topics, groups and queues, and `messaging` all others.

mod messaging;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quipu::client::{Client, NewTopic};
use quipu::config::ServerConfig;
use quipu::proto::v1::FailoverRequest;
use quipu_testing::load::TOPIC;
use quipu_testing::workloads::clients::Shared;
use quipu_testing::{Rng, tls};
use tokio::time::{sleep, timeout};

use self::messaging::Messaging;
use super::faults::{Fault, Schedule};
use super::restores::changes::{Application, TOPICS};
use super::restores::snapshot::Snapshot;
use crate::cluster::Cluster;
use crate::kernel::{self, Network};
use crate::node::Node;
use crate::standby::{Pair, diverged, impatient_client, kill, operator_of, records, resend};

const CALLS: u64 = 70;
/// The faults that have no effect on what clients see afterwards.
const FAULTS: &[Fault] = &[
    Fault::Kill,
    Fault::Terminate,
    Fault::Suspend,
    Fault::PowerCut,
    Fault::Isolate,
    Fault::CutBetweenClusters,
    Fault::SlowDisk,
    Fault::LeaderTransfer,
];

struct Run {
    rng: Rng,
    pair: Pair,
    twin: Cluster,
    /// The client of the pair's applications, which lives through all takeovers.
    client: Client,
}

pub async fn run() {
    let mut run = Run::start().await;
    let mut schedule = Schedule::new(&Arc::new(Shared::default()), &[FAULTS]);
    let mut calls = 0;
    while calls < CALLS {
        match run.rng.below(10) {
            0 => {
                schedule.run_round(&mut run.pair.clusters).await;
                for cluster in &mut run.pair.clusters {
                    schedule.finish(cluster).await;
                }
                // A node that has just resumed refuses writes. A power cut leaves a dead
                // connection, on which a call has an unknown outcome.
                sleep(Duration::from_secs(3)).await;
                run.client = run.pair.client();
                messaging::wait_until_served(run.pair.primary()).await;
                run.pair.wait_until_ready().await;
            }
            1 | 2 => {
                // The standby then receives several changes as one difference.
                run.interrupt_standby();
                calls += run.call_both().await;
                kernel::network(Network::heal);
                run.pair.standby().start_all().await;
                run.pair.wait_until_ready().await;
            }
            3..=5 => run.switch_over().await,
            _ => calls += run.call_both().await,
        }
    }
    for _ in 0..2 {
        run.switch_over().await;
        run.compare().await;
    }
    messaging::wait_until_served(run.pair.primary()).await;
    assert_eq!(messaging::drain(run.pair.primary()).await, messaging::drain(&run.twin).await);
    let drain = async |client| Application::repeatable(client, Rng::new(0)).drain().await;
    assert_eq!(drain(run.client.clone()).await, drain(run.twin.client()).await);
    run.fail_over().await;
}

fn configure(config: &mut ServerConfig) {
    // Compaction would remove records at different times in the two clusters.
    config.compaction.delay = Duration::from_hours(1);
}

/// Makes the call that `seed` chooses. Returns what it was, and what it has returned.
async fn call(seed: u64, client: &Client, cluster: &Cluster) -> (String, Result<String, String>) {
    let mut rng = Rng::new(seed);
    if rng.chance(500) {
        Application::repeatable(client.clone(), rng).change().await
    } else {
        Messaging { client, nodes: cluster.addresses(), rng }.change().await
    }
}

impl Run {
    async fn start() -> Self {
        let mut rng = kernel::rng();
        if rng.chance(500) {
            // Only clusters with TLS have users.
            tls::require();
        }
        let nodes = if rng.chance(200) { 3 } else { 1 };
        let [primary, twin] = [
            Cluster::start_with(nodes, configure).await,
            Cluster::start_with(nodes, configure).await,
        ];
        for cluster in [&primary, &twin] {
            cluster.client().create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
            crate::links::produce(&cluster.client(), TOPIC, 0..10).await;
        }
        let mut standby = Cluster::new(nodes);
        standby.nodes.iter_mut().for_each(|node| configure(&mut node.config));
        let pair = Pair::join(primary, standby).await;
        Self { rng, client: pair.client(), pair, twin }
    }

    fn interrupt_standby(&mut self) {
        println!("the standby is interrupted");
        if self.rng.chance(500) { kill(self.pair.standby()) } else { self.pair.cut() }
    }

    async fn switch_over(&mut self) {
        println!("a switchover");
        self.pair.switch_over().await;
        // Unlike our library, the clients of other protocols in this test do not retry.
        self.pair.primary().settle().await;
    }

    /// Makes some calls in the pair and in the twin, and returns their number.
    async fn call_both(&mut self) -> u64 {
        let count = self.rng.between(1, 8);
        messaging::wait_until_served(self.pair.primary()).await;
        // The first call on a connection that a fault has broken has an unknown outcome.
        self.client.list_topics("").await.unwrap();
        for _ in 0..count {
            let seed = self.rng.next();
            if self.rng.chance(100) {
                let standby = &self.pair.clusters[1];
                let (what, result) = call(seed, &impatient_client(standby), standby).await;
                assert!(result.is_err(), "the standby has accepted: {what}");
            }
            let twin = self.twin.client();
            let (found, expected) = tokio::join!(
                call(seed, &self.client, &self.pair.clusters[0]),
                call(seed, &twin, &self.twin)
            );
            println!("{found:?}");
            assert_eq!(found, expected, "the pair and its twin differ");
        }
        count
    }

    async fn compare(&self) {
        let twin = self.twin.client();
        let expected = Snapshot::take_portable(&twin).await;
        let differences = expected.differences(&Snapshot::take_portable(&self.client).await, &[]);
        assert!(differences.is_empty(), "{}", differences.join("\n"));
        assert_eq!(messaging::describe(&self.client).await, messaging::describe(&twin).await);
    }

    /// Fails over after calls that the standby has missed.
    async fn fail_over(&mut self) {
        self.pair.settle().await;
        self.interrupt_standby();
        self.call_both().await;
        self.call_both().await;
        let confirmed = records_of(&self.client, &TOPICS).await;
        kill(self.pair.primary());
        self.pair.standby().start_all().await;
        self.pair.operator().call(FailoverRequest::default()).await.unwrap();
        self.pair.clusters.swap(0, 1);
        kernel::network(Network::heal);
        if self.rng.chance(700) {
            self.fail_back().await;
        }
        self.pair.bring_back().await;
        self.expect_kept(&confirmed).await;
        for cluster in &self.pair.clusters {
            let operator = operator_of(cluster);
            for topic in diverged(&operator).await.iter().filter(|it| it.caution.is_empty()) {
                resend(&operator, topic, false).await.unwrap();
            }
        }
        // Each new copy lets the clusters delete what they have set aside.
        for _ in 0..2 {
            self.switch_over().await;
            self.pair.settle().await;
            self.expect_kept(&confirmed).await;
        }
    }

    /// Loses the new primary at a random moment of the former one's return.
    async fn fail_back(&mut self) {
        self.pair.standby().start_all().await;
        let operator = self.pair.operator();
        if self.rng.chance(700) {
            // If no topic has diverged, none is copied again.
            let _ = timeout(Duration::from_secs(5), self.pair.wait_for_new_copy()).await;
        }
        sleep(Duration::from_millis(self.rng.below(300) >> self.rng.below(9))).await;
        if self.rng.chance(300) {
            for topic in diverged(&operator).await.iter().filter(|it| it.caution.is_empty()) {
                // A caution can appear as the copy proceeds.
                let _ = resend(&operator, topic, false).await;
            }
        }
        println!("a second failover");
        kill(self.pair.primary());
        self.pair.fail_over_partly().await;
        if self.rng.chance(500) {
            self.pair.standby().nodes.iter_mut().for_each(Node::lose_disk);
        }
    }

    /// Checks that each record is in the primary, or among those that a cluster lists as missing.
    async fn expect_kept(&self, confirmed: &BTreeSet<Record>) {
        let mut found = BTreeSet::new();
        for operator in self.pair.clusters.iter().map(operator_of) {
            for topic in diverged(&operator).await {
                println!("{topic:?}");
                let mut listed = 0;
                for (_, key, value) in records_of(&operator, &[&topic.name]).await {
                    found.insert((topic.former_name.clone(), key, value));
                    listed += 1;
                }
                assert!(
                    listed <= topic.records + topic.shared_records,
                    "{listed} records are set aside in {topic:?}"
                );
            }
        }
        found.extend(records_of(&self.client, &TOPICS).await);
        let lost: Vec<_> = confirmed.difference(&found).collect();
        assert!(lost.is_empty(), "{} records are lost, like {:?}", lost.len(), lost[0]);
    }
}

/// The topic, key and value of a record.
type Record = (String, Option<Bytes>, Option<Bytes>);

/// Returns the topic, key and value of the records in those of some topics that exist.
async fn records_of(client: &Client, topics: &[&str]) -> BTreeSet<Record> {
    let mut found = BTreeSet::new();
    for topic in topics {
        if client.describe_topic(topic).await.is_ok() {
            let records = records(client, topic).await.into_iter();
            found.extend(records.map(|record| ((*topic).to_owned(), record.key, record.value)));
        }
    }
    found
}
