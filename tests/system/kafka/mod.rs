//! Real Kafka clients. `tests/simulation/kafka` has the tests of the
//! protocol.

mod applications;
mod java_clients;
mod messages;
mod real_clients;

use std::net::SocketAddr;

use quipu_testing::Cluster;
use quipu_testing::load::TOPIC;
use quipu_testing::tls::optional;

/// Returns three nodes that were not started yet.
fn prepare() -> Cluster {
    let mut nodes = Cluster::new(3);
    nodes.iter_mut().for_each(|node| node.set_tls(&optional()));
    nodes
}

/// Starts three nodes with the topic `orders`. Also returns their addresses for clients.
async fn start() -> (Cluster, Vec<SocketAddr>) {
    let mut nodes = prepare();
    nodes.start_all().await;
    nodes.create_topic(1, 3).await;
    let addresses = nodes.iter().map(|node| node.addresses.clients).collect();
    (nodes, addresses)
}
