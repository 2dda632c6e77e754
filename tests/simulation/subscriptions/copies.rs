//! Subscriptions to topics that a second cluster copies.

use quipu::client::Error;
use quipu::proto::v1::MirrorState;

use super::*;
use crate::cluster::Cluster;
use crate::links::faults::has_state;
use crate::links::{link_to, pause, wait_for_link};

/// The topic behind the SNS topic `orders`.
const ORDERS: &str = "sns.orders";

async fn create_sns_topic(client: &Client, name: &str) {
    let topic = NewTopic::new(name).partitions(1).config("retention", "subscribed");
    client.create_topic(topic).await.unwrap();
}

fn queue_of(topics: &[&str]) -> api::CreateGroupRequest {
    let topics = topics.iter().map(|topic| (*topic).to_owned()).collect();
    api::CreateGroupRequest { topics, ..group(QUEUE, GroupMode::Queue, "") }
}

async fn wait_for_deletion(client: &Client, topic: &str) {
    wait_for(&format!("the deletion of {topic}"), async || {
        matches!(client.describe_topic(topic).await, Err(Error::NotFound(_)))
    })
    .await;
}

#[apply(simulated)]
async fn a_deleted_sns_topic_stays_until_its_link_has_copied_all_messages() {
    let clusters = [Cluster::start(1).await, Cluster::start(1).await];
    let [origin, copy] = clusters.each_ref().map(Cluster::client);
    // The origin checks its topics in the order of their names.
    let topics = [ORDERS, "sns.without-link"];
    for topic in topics {
        create_sns_topic(&origin, topic).await;
    }
    copy.create_link(link_to(&clusters[0], &[ORDERS])).await.unwrap();
    wait_for_link(&copy, "not copied", has_state(ORDERS, MirrorState::Live, 0)).await;
    wait_for("the group of the link", async || !origin.list_groups("").await.unwrap().is_empty())
        .await;
    copy.create_group(queue_of(&[ORDERS])).await.unwrap();
    copy.alter_link(pause(true)).await.unwrap();
    wait_for_link(&copy, "running", has_state(ORDERS, MirrorState::Paused, 0)).await;

    send(&origin, ORDERS, 0..1).await;
    for topic in topics {
        let deleted = [("sns.Deleted".to_owned(), "true".to_owned())].into();
        origin.alter_topic(topic, deleted, Vec::new()).await.unwrap();
    }
    wait_for_deletion(&origin, topics[1]).await;
    origin.describe_topic(ORDERS).await.unwrap();
    copy.alter_link(pause(false)).await.unwrap();
    ack(&copy, &next(&copy, QUEUE).await).await;
    wait_for_deletion(&origin, ORDERS).await;
}
