//! Consumer groups. This file has the connections to the nodes, and short forms of common calls.

mod checker_tests;
mod clients;
mod expiry;
mod lifecycle;
mod offsets;
mod pauses;
mod rebalance;
pub mod simple;

use quipu::client::NewTopic;
use quipu_testing::members::{Groups, produce_through};
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::tls::{Channel, channel};

use crate::cluster::Cluster;

pub fn groups(cluster: &Cluster, n: usize) -> Groups {
    Groups::new(channel(cluster.nodes[n].address()))
}

pub async fn create_topic(cluster: &Cluster, name: &str, partitions: u32) {
    cluster.client().create_topic(NewTopic::new(name).partitions(partitions)).await.unwrap();
}

pub fn producer(cluster: &Cluster, n: usize) -> LogServiceClient<Channel> {
    LogServiceClient::new(channel(cluster.nodes[n].address()))
}

/// Produces `count` records, each in its own batch.
pub async fn produce(cluster: &Cluster, partition: u32, count: usize) {
    let mut client = producer(cluster, 0);
    for n in 0..count {
        produce_through(&mut client, partition, &n.to_le_bytes()).await;
    }
}
