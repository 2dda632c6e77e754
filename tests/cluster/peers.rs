//! Messages between nodes.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quipu::client::{Client, NewTopic};
use quipu::cluster::Identity;
use quipu::peer::{self, CallSource, Channels, RequestContext};
use quipu::proto::internal::{FindRecordsRequest, GroupPartition};
use quipu::proto::stream::{self, BytesList};
use quipu::raft::Frame;
use quipu::storage::fs::os::OsFs;
use quipu::storage::{self, DataDir};
use quipu::tls::{NodeTls, connect_lazy};
use quipu::types::NodeId;
use quipu_testing::{Servers, temp_dir, tls, wait_for};
use tonic::Request;
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;
use uuid::Uuid;

/// The state of a large cluster is one message, without which no new node can join.
#[tokio::test(flavor = "multi_thread")]
async fn raft_messages_can_have_any_size() {
    let cluster = Servers::start(1).await;
    let root = temp_dir();
    let dir = DataDir::open(Arc::new(OsFs::new()), root.path(), storage::Config::tiny()).unwrap();
    let identity = Identity { incarnation: 1, ..Identity::start(&dir, NodeId(2)).unwrap() };
    let peers = cluster.server(0).addresses().peers;
    let tls = NodeTls::open(&tls::of_nodes(), "").unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{peers}")).unwrap();
    let mut channel = connect_lazy(&endpoint, tls.as_ref().map(NodeTls::to_peers));
    let clients = cluster.server(0).addresses().clients.to_string();
    let client = Client::new(tls::client_config([clients])).unwrap();
    let described = client.describe_cluster().await.unwrap();
    let head = Bytes::from(vec![1; 65 << 20]);
    let frame = Frame { head, payloads: Vec::new(), missed_by: Vec::new() };
    let mut request = Request::new(tokio_stream::once(Ok(frame)));
    let headers = request.metadata_mut();
    headers.insert("quipu-cluster", described.cluster_id.parse().unwrap());
    headers.insert("quipu-shard-pool", "metadata".parse().unwrap());
    let identity = MetadataValue::from_bytes(&identity.encode_to_vec());
    headers.insert_bin("quipu-identity-bin", identity);
    let path = "/quipu.internal.v1.PeerService/Exchange";
    let answer = stream::call::<_, _, _, BytesList>(&mut channel, path, request, 1_000).await;
    let status = answer.expect_err("the message has no content");
    assert_eq!(status.message(), "not a frame");
}

/// A repeated call of a worker would otherwise lease other records than its first one.
#[tokio::test(flavor = "multi_thread")]
async fn only_a_leader_says_that_a_partition_has_no_records_for_a_worker() {
    let cluster = Servers::start(2).await;
    let topic = NewTopic::new("jobs").partitions(1).replicas(1);
    let topic = cluster.client().create_topic(topic).await.unwrap();
    let leader = topic.partitions[0].replicas[0];
    let log: Uuid = topic.partitions[0].log_id.parse().unwrap();
    let partitions = vec![GroupPartition { log_id: Some(log.into()), start: 0, end: None }];
    let find = FindRecordsRequest { partitions, ..FindRecordsRequest::default() };
    let channels = Channels::new(NodeTls::open(&tls::of_nodes(), "").unwrap().map(Arc::new));
    let ask = async |node: u64| {
        let address = cluster.server(node as usize - 1).addresses().peers.to_string();
        let call = RequestContext::for_stream_item(CallSource::INTERNAL);
        peer::forward(channels.get(NodeId(node), &address).unwrap(), find.clone(), call).await
    };
    let found = wait_for("an answer of the leader", async || ask(leader).await.ok()).await;
    assert_eq!(found.partition, None);
    assert!(ask(3 - leader).await.is_err());
}
