//! `quipu link`.

use quipu_testing::{Cluster, wait_for};

use super::command::out;

#[tokio::test(flavor = "multi_thread")]
async fn a_link_that_selects_only_a_mirror_says_why_it_copies_nothing() {
    let (hq, region, shop) = tokio::join!(Cluster::start(1), Cluster::start(1), Cluster::start(1));
    let link = |cluster: &Cluster, origin: &Cluster| {
        let from = &origin.servers()[0];
        let created =
            cluster.try_run(&["link", "create", "up", "--from", from, "--topics", "orders"]);
        out(&created).to_owned()
    };
    hq.run(&["topic", "create", "orders"]);
    let printed = link(&region, &hq);
    assert!(printed.contains("copies 1 topic") && !printed.contains("mirrors"), "{printed}");
    wait_for("the mirror", async || region.client().describe_topic("orders").await).await;

    let printed = link(&shop, &region);
    assert!(printed.contains("copies 0 topics") && printed.contains("own mirrors"), "{printed}");
}
