//! Restores of a cluster that is the origin of a link, or has a standby.

use std::time::Duration;

use quipu::client::Client;
use quipu::proto::v1::{RestoreRequest, SetBucketRequest};
use quipu::types::now_ms;
use quipu_testing::load::TOPIC;
use quipu_testing::queues::create_group_of;
use tokio::time::sleep;

use super::store::{Store, URL};
use super::{expect_refusal, restore, restore_as_drill, start_cluster, wait_for_backup, whole};
use crate::cluster::Cluster;
use crate::links::progress::{commit, create_queue, log_start, start};
use crate::links::{LINK, link_to, pause, produce};
use crate::standby::Pair;

async fn start_with_bucket() -> (Store, Cluster, Client) {
    let store = Store::start().await;
    let cluster = start_cluster(1).await;
    let client = cluster.client();
    client.call(SetBucketRequest { url: URL.into(), ..Default::default() }).await.unwrap();
    (store, cluster, client)
}

#[apply(simulated)]
async fn a_restored_origin_keeps_the_records_that_its_link_has_not_copied() {
    let (_store, mut origin, client) = start_with_bucket().await;
    let (_hub, hub) = start().await;
    for topic in [TOPIC, "local"] {
        create_queue(&client, topic).await;
        produce(&client, topic, 0..5).await;
    }
    create_group_of(&client, "packing", &[TOPIC, "local"]).await;
    sleep(Duration::from_secs(5)).await;
    // The link is newer than the restored time.
    let time_ms = wait_for_backup(&client).await;
    hub.create_link(link_to(&origin, &[TOPIC])).await.unwrap();
    hub.alter_link(pause(true)).await.unwrap();
    wait_for_backup(&client).await;
    assert_eq!(restore_as_drill(0).await.client().list_groups("link.").await.unwrap(), []);

    origin.node(1).lose_disk();
    origin.start_all().await;
    sleep(Duration::from_secs(20)).await;
    let client = origin.client();
    restore(&client, RestoreRequest { time_ms, ..whole() }).await;
    assert_eq!(client.list_groups("link.").await.unwrap().len(), 1);
    // The link must be created again, because the origin has a new id.
    hub.delete_link(LINK, true).await.unwrap();
    for topic in [TOPIC, "local"] {
        commit(&client, "packing", topic, 5).await;
    }
    sleep(Duration::from_secs(30)).await;
    assert!(log_start(&client, "local").await >= 5);
    assert_eq!(log_start(&client, TOPIC).await, 0);
}

#[apply(simulated)]
async fn a_restore_reports_each_time_at_which_the_other_cluster_was_the_primary() {
    let (_store, primary, client) = start_with_bucket().await;
    primary.create_topic(1, 1).await;
    let mut pair = Pair::join(primary, Cluster::new(1)).await;
    produce(&client, TOPIC, 0..5).await;
    sleep(Duration::from_secs(5)).await;
    let before_ms = wait_for_backup(&client).await;
    pair.lose(async |lost| produce(&lost.client(), TOPIC, 99..100).await).await;
    produce(&pair.client(), TOPIC, 5..10).await;
    sleep(Duration::from_secs(2)).await;
    let outage_ms = now_ms();
    sleep(Duration::from_secs(2)).await;
    pair.bring_back().await;
    let standby_ms = now_ms();
    sleep(Duration::from_secs(2)).await;
    pair.switch_over().await;
    sleep(Duration::from_secs(2)).await;
    let after_ms = wait_for_backup(&client).await;

    let drill = start_cluster(1).await;
    for (time_ms, is_lost) in
        [(before_ms, false), (outage_ms, true), (standby_ms, true), (after_ms, false)]
    {
        let all = RestoreRequest { time_ms, is_drill: true, validate_only: true, ..whole() };
        let losses = drill.client().call(all).await.unwrap().losses;
        assert_eq!(losses.iter().any(|it| it.contains("bucket of dr")), is_lost, "{losses:?}");
        let one = RestoreRequest { rename: format!("at-{time_ms}"), ..super::of_topic(time_ms) };
        if is_lost {
            expect_refusal(client.call(one).await, "bucket of dr");
        } else {
            restore(&client, one).await;
        }
    }
}
