//! The bootstrap of clusters.

use quipu_testing::wait_for;

use crate::cluster::Cluster;

#[apply(simulated)]
async fn nodes_with_the_same_seeds_form_one_cluster() {
    let cluster = Cluster::start(3).await;
    let id = cluster.nodes[0].engine().cluster();
    for n in 0..3 {
        let node = cluster.nodes[n].engine();
        assert_eq!(node.cluster(), id);
        wait_for("all nodes", async || node.state().nodes().len() == 3).await;
    }
}

#[apply(simulated)]
async fn a_node_keeps_its_incarnation_after_a_restart() {
    let mut cluster = Cluster::start(3).await;
    let incarnation = cluster.nodes[1].engine().identity().incarnation;
    cluster.nodes[1].stop().await;
    cluster.nodes[1].restart().await;
    assert_eq!(cluster.nodes[1].engine().identity().incarnation, incarnation);
}
