//! Nodes that change their addresses.

use quipu_testing::Load;

use crate::cluster::Cluster;
use crate::node::Node;

fn change_ports(Node { config, .. }: &mut Node) {
    config.listen.set_port(8401);
    config.peer_listen.set_port(8501);
    config.advertise = config.listen.to_string();
    config.peer_advertise = config.peer_listen.to_string();
}

#[apply(simulated)]
async fn a_node_can_change_its_addresses() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(3, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    cluster.node(2).stop().await;
    change_ports(cluster.node(2));
    cluster.node(2).start();
    cluster.wait_until_healthy().await;
    let sent = load.stop().await;
    // The remaining majority includes the node that moved.
    cluster.node(1).kill();
    sent.expect_all(&cluster.node(2).client()).await;
}

#[apply(simulated)]
async fn all_nodes_can_change_their_addresses_and_seeds() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic(3, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    let sent = load.stop().await;
    for id in cluster.ids() {
        cluster.node(id).stop().await;
        change_ports(cluster.node(id));
    }
    let seed = |node: &Node| (node.config.node_id, node.config.peer_advertise.clone());
    let seeds: Vec<_> = cluster.nodes.iter().map(seed).collect();
    cluster.nodes.iter_mut().for_each(|node| node.config.seeds.clone_from(&seeds));
    cluster.start_all().await;
    sent.expect_all(&cluster.client()).await;
}
