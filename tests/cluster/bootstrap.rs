//! The bootstrap of clusters.

use std::net::TcpListener;

use quipu::types::NodeId;
use quipu_testing::{Servers, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_the_same_seeds_form_one_cluster() {
    let mut cluster = Servers::start(3).await;
    let id = cluster.server(0).node().cluster();
    for n in 0..3 {
        let node = cluster.server(n).node().clone();
        assert_eq!(node.cluster(), id);
        wait_for("all nodes", async || (node.state().nodes().len() == 3).then_some(())).await;
    }
    for n in 0..3 {
        cluster.stop(n).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_keeps_its_incarnation_after_a_restart() {
    let mut cluster = Servers::start(3).await;
    let incarnation = cluster.server(1).node().identity().incarnation;
    cluster.stop(1).await;
    cluster.restart(1).await;
    assert_eq!(cluster.server(1).node().identity().incarnation, incarnation);
}

/// The other servers would wait forever for this one.
#[tokio::test(flavor = "multi_thread")]
#[should_panic(expected = "all servers start")]
async fn a_server_that_cannot_start_fails_the_test() {
    let used = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = used.local_addr().unwrap();
    Servers::start_with(3, |settings| {
        if settings.node_id == NodeId(3) {
            settings.listen = address;
        }
    })
    .await;
}
