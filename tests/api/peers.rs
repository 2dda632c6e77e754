//! Messages between nodes.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quipu::client::Client;
use quipu::cluster::Identity;
use quipu::proto::stream::{self, BytesList};
use quipu::raft::Frame;
use quipu::storage::fs::os::OsFs;
use quipu::storage::{self, DataDir};
use quipu::tls::{NodeTls, connect_lazy};
use quipu::types::NodeId;
use quipu_testing::{Servers, temp_dir, tls};
use tonic::Request;
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;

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
