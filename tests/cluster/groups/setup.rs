//! Connections to the servers of a test, and short forms of common calls.

use quipu::batch::{BatchBuilder, Codec, Limits, Record};
use quipu::proto::v1::log_service_client::LogServiceClient;
use quipu::proto::v1::topic_service_client::TopicServiceClient;
use quipu::proto::v1::{CreateGroupRequest, CreateTopicRequest, ProduceRequest};
use quipu_testing::Servers;
use quipu_testing::members::{Groups, TOPIC, group};
use quipu_testing::tls::{Channel, connect};
use tonic::transport::Endpoint;

pub async fn channel(cluster: &Servers, n: usize) -> Channel {
    let address = cluster.server(n).addresses().clients;
    connect(&Endpoint::from_shared(format!("http://{address}")).unwrap()).await.unwrap()
}

pub async fn groups(cluster: &Servers, n: usize) -> Groups {
    Groups::new(channel(cluster, n).await)
}

/// Returns the request for a group whose members keep their partitions during the pauses of a busy machine.
pub fn patient_group() -> CreateGroupRequest {
    CreateGroupRequest { session_timeout_ms: 30_000, ..group() }
}

pub async fn create_topic(cluster: &Servers, name: &str, partitions: u32) {
    let request = CreateTopicRequest {
        name: name.to_owned(),
        partition_count: partitions,
        replication_factor: cluster.servers.len() as u32,
        ..Default::default()
    };
    TopicServiceClient::new(channel(cluster, 0).await).create_topic(request).await.unwrap();
}

pub async fn producer(cluster: &Servers, n: usize) -> LogServiceClient<Channel> {
    LogServiceClient::new(channel(cluster, n).await)
}

/// Produces a record. Retries during a change of leaders. Its id lets the partition store it once.
pub async fn produce_through(client: &mut LogServiceClient<Channel>, partition: u32, value: &[u8]) {
    let mut builder = BatchBuilder::new(Limits::default());
    builder.append(&Record { value: Some(value), ..Record::default() }).unwrap();
    let request = ProduceRequest {
        topic: TOPIC.to_owned(),
        partition: Some(partition),
        batch: builder.build(Codec::None).unwrap(),
        message_id: uuid::Uuid::new_v4().to_string(),
        ..ProduceRequest::default()
    };
    while let Err(status) = client.produce(request.clone()).await {
        assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}");
    }
}

/// Produces `count` records, each in its own batch.
pub async fn produce(cluster: &Servers, partition: u32, count: usize) {
    let mut client = producer(cluster, 0).await;
    for n in 0..count {
        produce_through(&mut client, partition, &n.to_le_bytes()).await;
    }
}
