//! A primary and its standby. `random` has the twin test, and takeovers among random faults.
//!
//! | file | purpose |
//! |---|---|
//! | `following` | what a standby follows, and what it refuses |
//! | `switchover` | planned takeovers, and their interruption |
//! | `failover` | takeovers without the primary, its return, and the records that it sets aside |
//! | `once` | retries and transactions across takeovers |
//! | `repair` | which of these records are resent, a second failure meanwhile, and the fence |
//! | `lost_primary` | a primary that was wiped, rolled back or restored |

mod failover;
mod following;
mod lost_primary;
mod once;
mod repair;
mod switchover;

use std::time::Duration;

use quipu::client::{Client, ClientConfig, Error, NewTopic};
use quipu::proto::v1::{
    ClusterRole, DescribeStandbyRequest, DescribeStandbyResponse, DivergedTopic, FailoverRequest,
    FailoverResponse, ListDivergedRequest, ResendDivergedRequest, StandbyState, StoredRecord,
    SwitchoverRequest,
};
use quipu_testing::load::TOPIC;
use quipu_testing::{tls, wait_for};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::kernel;
use crate::links::produce;
use crate::node::Node;

/// A time in which a healthy standby receives all changes.
pub const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Two clusters. A takeover swaps them, so that the first one is always the primary.
pub struct Pair {
    pub clusters: [Cluster; 2],
}

impl Pair {
    /// Starts a pair whose primary has 100 records in the only partition of [`TOPIC`].
    pub async fn start(nodes: u64) -> Self {
        let primary = Cluster::start(nodes).await;
        primary.client().create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
        produce(&primary.client(), TOPIC, 0..100).await;
        Self::join(primary, Cluster::new(nodes)).await
    }

    /// Gives a running cluster a standby, which has not been started yet.
    pub async fn join(primary: Cluster, standby: Cluster) -> Self {
        let mut pair = Self { clusters: [primary, standby] };
        for (side, name) in [(1, "dr"), (0, "hq")] {
            let peer = pair.clusters[1 - side].servers();
            for node in &mut pair.clusters[side].nodes {
                node.config.cluster_name = name.to_owned();
                node.config.standby_peer.clone_from(&peer);
                node.kill();
            }
            pair.clusters[side].start_all().await;
        }
        pair.wait_until_ready().await;
        pair
    }

    pub fn primary(&mut self) -> &mut Cluster {
        &mut self.clusters[0]
    }

    pub fn standby(&mut self) -> &mut Cluster {
        &mut self.clusters[1]
    }

    /// Returns the client of an application, which knows both clusters.
    pub fn client(&self) -> Client {
        let [primary, standby] = self.clusters.each_ref().map(Cluster::servers);
        Client::new(tls::client_config([standby, primary].concat())).unwrap()
    }

    /// Returns the operator's client of the standby.
    pub fn operator(&self) -> Client {
        operator_of(&self.clusters[1])
    }

    /// Waits until the standby can take over.
    pub async fn wait_until_ready(&self) {
        let is_ready = |it: &DescribeStandbyResponse| {
            it.state() == StandbyState::InSync && it.obstacles.is_empty()
        };
        self.wait_for("a standby that is ready", is_ready).await;
    }

    /// Waits until the standby has received everything.
    pub async fn settle(&self) {
        self.wait_until_ready().await;
        sleep(SETTLE_TIME).await;
    }

    /// Waits until the standby's description of the pair meets a condition.
    pub async fn wait_for(&self, what: &str, is_met: impl Fn(&DescribeStandbyResponse) -> bool) {
        let operator = self.operator();
        wait_for(what, async || {
            sleep(Duration::from_millis(100)).await;
            match describe(&operator).await {
                Ok(pair) if role_of(&pair) == ClusterRole::Standby && is_met(&pair) => Ok(()),
                other => Err(other),
            }
        })
        .await;
    }

    pub async fn switch_over(&mut self) {
        self.operator().call(SwitchoverRequest {}).await.unwrap();
        self.clusters.swap(0, 1);
    }

    pub async fn fail_over(&mut self) -> FailoverResponse {
        let response = self.operator().call(FailoverRequest::default()).await.unwrap();
        self.clusters.swap(0, 1);
        response
    }

    /// Fails over although the standby is still copying.
    pub async fn fail_over_partly(&mut self) {
        let request = FailoverRequest { is_partial: true, validate_only: false };
        self.operator().call(request).await.unwrap();
        self.clusters.swap(0, 1);
    }

    /// Waits until the standby has set a topic aside, and has just begun to copy it again.
    pub async fn wait_for_new_copy(&self) {
        let node = &self.clusters[1].nodes[0];
        loop {
            let state = node.try_engine().map(|engine| engine.state());
            if state.is_some_and(|state| {
                let mut set_aside = state.set_aside_topics();
                set_aside.any(|(_, past)| state.topic_with_root(past.root).is_some())
            }) {
                return;
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Holds back all packets between the clusters, until the network heals.
    pub fn cut(&self) {
        for first in &self.clusters[0].nodes {
            for second in &self.clusters[1].nodes {
                kernel::network(|network| network.cut(first.host, second.host));
                kernel::network(|network| network.cut(second.host, first.host));
            }
        }
    }

    /// Lets the primary make changes that never reach the standby, kills it, and fails over.
    pub async fn lose(&mut self, change: impl AsyncFnOnce(&Cluster)) {
        self.settle().await;
        kill(self.standby());
        change(&self.clusters[0]).await;
        kill(self.primary());
        self.standby().start_all().await;
        self.fail_over().await;
    }

    /// Starts the cluster that was lost, and waits until it is the standby.
    pub async fn bring_back(&mut self) {
        self.standby().start_all().await;
        self.settle().await;
    }
}

pub fn kill(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Node::kill);
}

/// Returns a client that stays in one cluster, and may read from a standby.
pub fn operator_of(cluster: &Cluster) -> Client {
    let config = tls::client_config(cluster.servers());
    Client::new(ClientConfig { reads_standby: true, discovers_nodes: false, ..config }).unwrap()
}

/// Like [`operator_of`], for calls that are expected to fail.
pub fn impatient_client(cluster: &Cluster) -> Client {
    let config = tls::client_config(cluster.servers());
    let timeout = Duration::from_secs(1);
    Client::new(ClientConfig { reads_standby: true, discovers_nodes: false, timeout, ..config })
        .unwrap()
}

pub async fn describe(client: &Client) -> Result<DescribeStandbyResponse, Error> {
    client.call(DescribeStandbyRequest::default()).await
}

pub fn role_of(pair: &DescribeStandbyResponse) -> ClusterRole {
    pair.cluster.as_ref().unwrap().role()
}

/// Returns true if a cluster accepts changes. This one has no effect.
pub async fn is_serving(cluster: &Cluster) -> bool {
    impatient_client(cluster).delete_records(TOPIC, 0, 0).await.is_ok()
}

/// Returns the committed records of all partitions of a topic.
pub async fn records(client: &Client, topic: &str) -> Vec<StoredRecord> {
    let mut records = Vec::new();
    for partition in client.describe_topic(topic).await.unwrap().partitions {
        records.extend(crate::random::read(client, topic, partition.index).await.unwrap().1);
    }
    records
}

/// Returns the numbers that [`produce`] has stored in a topic.
pub async fn values(client: &Client, topic: &str) -> Vec<u32> {
    let records = records(client, topic).await.into_iter();
    records.map(|record| str::from_utf8(&record.value.unwrap()).unwrap().parse().unwrap()).collect()
}

/// Returns the topics with records that the primary lacks.
pub async fn diverged(client: &Client) -> Vec<DivergedTopic> {
    let mut topics = client.call(ListDivergedRequest::default()).await.unwrap().topics;
    topics.retain(|topic| !topic.partitions.is_empty());
    topics
}

/// Resends the records of a topic that is set aside, and returns their number.
pub async fn resend(client: &Client, topic: &DivergedTopic, force: bool) -> Result<u64, Error> {
    resend_with(client, topic, ResendDivergedRequest { force, ..Default::default() }).await
}

/// Like [`resend`], with the options of `request`.
pub async fn resend_with(
    client: &Client,
    topic: &DivergedTopic,
    request: ResendDivergedRequest,
) -> Result<u64, Error> {
    let mut records = 0;
    for &partition in &topic.partitions {
        let request = ResendDivergedRequest { topic: topic.name.clone(), partition, ..request };
        loop {
            let resent = client.call(request.clone()).await?;
            records += resent.records;
            if resent.is_complete {
                break;
            }
        }
    }
    Ok(records)
}
