//! Copies whose older records exist only in the bucket.

use std::time::Duration;

use quipu::client::{Client, NewTopic};
use quipu::proto::v1::{PromoteLinkRequest, SetBucketRequest};
use quipu_testing::load::TOPIC;
use quipu_testing::wait_for;
use tokio::time::sleep;

use super::store::{Store, URL};
use super::{Site, expect_refusal, produce, start_cluster};
use crate::links::{link_to, promotion};

/// Enough time for a copy to adopt the records and the settings of its origin.
const COPY_TIME: Duration = Duration::from_secs(10);

async fn warnings_of_forced_move(client: &Client) -> String {
    let dry_run = PromoteLinkRequest { validate_only: true, ..promotion(true) };
    client.promote_link(dry_run).await.unwrap().warnings.concat()
}

#[apply(simulated)]
async fn a_move_notices_the_missing_history_of_an_archived_copy() {
    let origin = start_cluster(1).await;
    let topic = NewTopic::new(TOPIC).partitions(1).config("retention.bytes", "1GiB");
    origin.client().create_topic(topic).await.unwrap();
    let cluster = start_cluster(1).await;
    let site = Site { store: Store::start().await, client: cluster.client(), cluster };
    site.client.create_link(link_to(&origin, &[TOPIC])).await.unwrap();
    sleep(COPY_TIME).await;
    site.set(TOPIC, "retention.bytes", "1MiB").await;
    produce(&origin.client(), TOPIC, 0..1_500).await;
    wait_for("a deletion", async || site.earliest().await > 0).await;

    site.set(TOPIC, "retention.bytes", "1GiB").await;
    site.client.call(SetBucketRequest { url: URL.to_owned(), ..Default::default() }).await.unwrap();
    site.set(TOPIC, "local.retention.bytes", "0").await;
    site.wait_for_eviction(1_400).await;
    expect_refusal(site.client.promote_link(promotion(false)).await, "lacks old records");
    assert!(warnings_of_forced_move(&site.client).await.contains("keep fewer records"));

    // Together with the bucket, the copy has everything that this limit keeps.
    let limit = [("retention.bytes".to_owned(), "1MiB".to_owned())].into();
    origin.client().alter_topic(TOPIC, limit, Vec::new()).await.unwrap();
    sleep(COPY_TIME).await;
    assert_eq!(warnings_of_forced_move(&site.client).await, "");
    site.client.promote_link(promotion(false)).await.unwrap();
}
