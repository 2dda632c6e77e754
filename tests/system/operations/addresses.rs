//! Nodes that others cannot reach.

use std::net::SocketAddr;

use quipu_testing::load::TOPIC;
use quipu_testing::{Cluster, Load, free_address, leader, wait_for};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

const UNREACHABLE: u64 = 3;

/// Forwards connections to a node while `is_open` is true. Otherwise, connections stay open without
/// traffic.
async fn forward(listener: TcpListener, to: SocketAddr, is_open: watch::Receiver<bool>) {
    while let Ok((mut from, _)) = listener.accept().await {
        let mut is_open = is_open.clone();
        tokio::spawn(async move {
            let copy = async {
                let Ok(mut to) = TcpStream::connect(to).await else { return };
                // An error closes the connection, as it does without a proxy.
                let _ = copy_bidirectional(&mut from, &mut to).await;
            };
            tokio::select! {
                biased;
                _ = is_open.wait_for(|is_open| !is_open) => {}
                () = copy => return,
            }
            let _ = is_open.wait_for(|is_open| *is_open).await;
        });
    }
}

/// Returns the number of partitions that a node leads, as the first node sees it.
async fn leader_count(cluster: &Cluster, id: u64) -> Option<u32> {
    let seen = cluster.seen_by(1).await?;
    seen.nodes.iter().find(|node| node.id == id).map(|node| node.leader_count)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_others_cannot_reach_leads_no_partitions() {
    let (open, is_open) = watch::channel(true);
    let mut cluster = Cluster::start_with(3, |node| {
        if node.id == UNREACHABLE {
            let address = free_address();
            let listener = std::net::TcpListener::bind(address).unwrap();
            listener.set_nonblocking(true).unwrap();
            node.set(&format!("--peer-advertise={address}"));
            let to = std::mem::replace(&mut node.addresses.peers, address);
            let listener = TcpListener::from_std(listener).unwrap();
            tokio::spawn(forward(listener, to, is_open.clone()));
        }
    })
    .await;
    cluster.create_topic(6, 3).await;
    let client = cluster.client();
    let mut load = Load::start(&client).await;
    load.progress(50).await;
    open.send_replace(false);
    wait_for("the unreachable node to lead no partitions", async || {
        (leader_count(&cluster, UNREACHABLE).await? == 0).then_some(())
    })
    .await;
    load.progress(50).await;
    let transfers = |cluster: &mut Cluster| {
        let is_transfer = |line: &&str| line.contains("transferring") && line.contains("to=3.");
        let logs = [1, 2].map(|id| cluster.node(id).log());
        logs.iter().flat_map(|log| log.lines()).filter(is_transfer).count()
    };
    let before = transfers(&mut cluster);
    // Leaderships return to their preferred replicas after a while. One that returns to a node that
    // can be reached shows that this time has passed.
    let partitions = client.describe_topic(TOPIC).await.unwrap().partitions;
    for (preferred, other) in [(1, 2), (2, 1)] {
        let moved = partitions.iter().find(|found| found.replicas[0] == preferred).unwrap().index;
        // The call fails if the leadership returns before the server has seen the transfer.
        wait_for("the transfer", async || client.transfer_leadership(TOPIC, moved, other).await)
            .await;
        let leader_is = async |id| leader(&client, TOPIC, moved as usize).await == id;
        wait_for("the return of a leadership", async || leader_is(preferred).await).await;
    }
    assert_eq!(transfers(&mut cluster), before);
    load.progress(50).await;

    let doctor = ["doctor", "--timeout", "5s"];
    cluster.wait_for_output(&doctor, "no connection from nodes 1 and 2").await;
    open.send_replace(true);
    cluster.wait_until_healthy().await;
    // Some leaderships may return to the preferred replicas at this moment.
    wait_for("a leader of each partition", async || {
        let topic = client.describe_topic(TOPIC).await.unwrap();
        topic.partitions.iter().all(|partition| partition.leader_id != 0).then_some(())
    })
    .await;
    load.progress(50).await;
    load.stop().await.expect_all(&client).await;
}
