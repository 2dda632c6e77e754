//! `quipu link`.

use quipu_testing::{Cluster, wait_for};

use super::command::out;
use super::support::stderr;

#[tokio::test(flavor = "multi_thread")]
async fn a_link_that_selects_only_a_mirror_is_refused() {
    let (hq, region, shop) = tokio::join!(Cluster::start(1), Cluster::start(1), Cluster::start(1));
    let link = |cluster: &Cluster, origin: &Cluster| {
        let from = &origin.servers()[0];
        cluster.try_run(&["link", "create", "up", "--from", from, "--topics", "orders"])
    };
    hq.run(&["topic", "create", "orders"]);
    let created = link(&region, &hq);
    assert!(out(&created).contains("copies 1 topic"), "{created:?}");
    wait_for("the mirror", async || region.client().describe_topic("orders").await).await;

    let refused = link(&shop, &region);
    assert!(stderr(&refused).contains("itself mirrors, such as orders"), "{refused:?}");
    assert_eq!(shop.client().list_links().await.unwrap(), []);
}
