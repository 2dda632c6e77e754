//! Messages between nodes.

use std::sync::Arc;

use quipu::client::NewTopic;
use quipu::peer::{self, CallSource, Channels, RequestContext};
use quipu::proto::internal::{FindRecordsRequest, GroupPartition};
use quipu::tls::NodeTls;
use quipu::types::NodeId;
use quipu_testing::{tls, wait_for};
use uuid::Uuid;

use crate::cluster::Cluster;

/// A repeated call of a worker would otherwise lease other records than its first one.
#[apply(simulated)]
async fn only_a_leader_says_that_a_partition_has_no_records_for_a_worker() {
    let cluster = Cluster::start(2).await;
    let topic = NewTopic::new("jobs").partitions(1).replicas(1);
    let topic = cluster.client().create_topic(topic).await.unwrap();
    let leader = topic.partitions[0].replicas[0];
    let log: Uuid = topic.partitions[0].log_id.parse().unwrap();
    let partitions = vec![GroupPartition { log_id: Some(log.into()), start: 0, end: None }];
    let find = FindRecordsRequest { partitions, ..FindRecordsRequest::default() };
    let channels = Channels::new(NodeTls::open(&tls::of_nodes(), "").unwrap().map(Arc::new));
    let ask = async |node: u64| {
        let address = cluster.nodes[node as usize - 1].config.peer_listen.to_string();
        let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
        peer::forward(channels.get(NodeId(node), &address).unwrap(), find.clone(), call).await
    };
    let found = wait_for("an answer of the leader", async || ask(leader).await.ok()).await;
    assert_eq!(found.partition, None);
    assert!(ask(3 - leader).await.is_err());
}
