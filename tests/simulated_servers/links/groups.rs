//! Groups and queues that move to another cluster with their topics. Each cluster has one node.

use std::time::Duration;

use quipu::client::{GroupStart, OffsetSpec};
use quipu::proto::v1::{self as api, GroupMode};
use quipu_testing::queues;
use tokio::time::sleep;

use crate::links::owners::{promote, start};
use crate::links::{self, LINK, group, produce};

/// A time in which the background tasks of both clusters notice a change.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// The link copies the groups and partitions of the origin sooner than its records.
#[apply(simulated)]
async fn a_queue_gets_all_new_records_after_a_forced_move_of_a_slow_copy() {
    let [mut lost, other] = start().await;
    let origin = lost.client();
    let copy = other.client();
    let slow =
        api::AlterLinkRequest { name: LINK.into(), rate_bytes: Some(1), ..Default::default() };
    copy.alter_link(slow).await.unwrap();
    sleep(SETTLE_TIME).await;
    produce(&origin, "orders", 100..3_000).await;
    let queue = api::CreateGroupRequest {
        mode: GroupMode::KeyedQueue.into(),
        start: Some(GroupStart::At(OffsetSpec::Latest).into()),
        ..group("jobs")
    };
    origin.create_group(queue).await.unwrap();
    origin.add_partitions("orders", 2).await.unwrap();
    sleep(SETTLE_TIME).await;
    lost.node(1).kill();

    promote(&copy, true).await;
    produce(&copy, "orders", 3_000..3_020).await;
    assert!(links::stored_records(&copy).await < 3_000, "the copy was not behind");
    for _ in 0..20 {
        queues::ack(&copy, &queues::next(&copy, "jobs").await).await;
    }
}
