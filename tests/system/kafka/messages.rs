//! Compares all requests and responses, in each version that the server answers, with the classes
//! of Kafka's Java client.

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt::Debug;

use quipu::kafka::codec::{Bytes, Reader, Value, Writer};
use quipu::kafka::messages::acls::*;
use quipu::kafka::messages::admin::*;
use quipu::kafka::messages::apis::*;
use quipu::kafka::messages::describe::*;
use quipu::kafka::messages::groups::*;
use quipu::kafka::messages::records::*;
use quipu::kafka::messages::share::*;
use quipu::kafka::messages::transactions::*;

use super::java_clients::{install, shell};

/// A line that `java/Messages.java` prints.
struct Sample<'a> {
    api: Api,
    version: i16,
    is_request: bool,
    bytes: Bytes,
    /// Numbers and texts with their names, as `Debug` prints them.
    fields: Vec<&'a str>,
}

impl<'a> Sample<'a> {
    fn parse(line: &'a str) -> Self {
        let columns: Vec<_> = line.split('\t').collect();
        let byte = |at| u8::from_str_radix(&columns[3][at..at + 2], 16).unwrap();
        Self {
            api: Api::of(columns[0].parse().unwrap()).unwrap(),
            version: columns[1].parse().unwrap(),
            is_request: columns[2] == "request",
            bytes: (0..columns[3].len()).step_by(2).map(byte).collect(),
            fields: columns[4..].to_vec(),
        }
    }

    /// Returns the first difference between the sample and the message that the server reads from
    /// it, or writes again.
    fn difference<T: Value + Debug + Any>(&self) -> Option<String> {
        let is_flexible = self.api.is_flexible(self.version);
        let mut reader = Reader::new(self.bytes.clone(), self.version, is_flexible);
        let Ok(mut message) = T::read(&mut reader) else { return Some("is refused".to_owned()) };
        add_tagged_fields(&mut message, self.version);
        let mut writer = Writer::new(self.version, is_flexible);
        message.write(&mut writer);
        if writer.finish().concat() != self.bytes {
            return Some("has other bytes".to_owned());
        }
        // Two fields of the same type could have changed places.
        let text = format!("{message:?}").replace("Some(", "");
        // Some messages share a type, whose fields have the names of another message.
        let is_present = |field: &str| {
            let shared = field.replace("topic_name:", "name:").replace("topic:", "name:");
            let shared = shared.replace("partition_id:", "partition_index:");
            text.contains(field) || text.contains(&shared)
        };
        let missing = self.fields.iter().find(|field| !is_present(field))?;
        Some(format!("has another {}", missing.split(':').next()?))
    }
}

/// Sets the tagged fields like the Java program. The server writes these fields, but never reads
/// them.
fn add_tagged_fields(message: &mut dyn Any, version: i16) {
    let leader =
        |since| (version >= since).then_some(LeaderIdAndEpoch { leader_id: 9, leader_epoch: 12 });
    let rack = Some("rack".to_owned());
    let nodes = vec![NodeEndpoint { node_id: 7, host: "host".to_owned(), port: 4, rack }];
    if let Some(response) = message.downcast_mut::<ProduceResponse>() {
        let topics = response.responses.iter_mut();
        topics.flat_map(|t| &mut t.partition_responses).for_each(|p| p.current_leader = leader(10));
        response.node_endpoints = nodes;
    } else if let Some(response) = message.downcast_mut::<FetchResponse>() {
        let topics = response.responses.iter_mut();
        topics.flat_map(|t| &mut t.partitions).for_each(|p| p.current_leader = leader(12));
        response.node_endpoints = nodes;
    }
}

/// Defines the function `difference`, which knows the types of each kind of request.
macro_rules! types {
    ($($api:ident: $request:ty, $response:ty;)*) => {
        fn difference(sample: &Sample<'_>) -> Option<String> {
            match sample.api {
                $(Api::$api if sample.is_request => sample.difference::<$request>(),
                Api::$api => sample.difference::<$response>(),)*
            }
        }
    };
}

types! {
    Produce: ProduceRequest, ProduceResponse;
    Fetch: FetchRequest, FetchResponse;
    ListOffsets: ListOffsetsRequest, ListOffsetsResponse;
    Metadata: MetadataRequest, MetadataResponse;
    OffsetCommit: OffsetCommitRequest, OffsetCommitResponse;
    OffsetFetch: OffsetFetchRequest, OffsetFetchResponse;
    FindCoordinator: FindCoordinatorRequest, FindCoordinatorResponse;
    JoinGroup: JoinGroupRequest, JoinGroupResponse;
    Heartbeat: HeartbeatRequest, HeartbeatResponse;
    LeaveGroup: LeaveGroupRequest, LeaveGroupResponse;
    SyncGroup: SyncGroupRequest, SyncGroupResponse;
    DescribeGroups: DescribeGroupsRequest, DescribeGroupsResponse;
    ListGroups: ListGroupsRequest, ListGroupsResponse;
    SaslHandshake: SaslHandshakeRequest, SaslHandshakeResponse;
    ApiVersions: ApiVersionsRequest, ApiVersionsResponse;
    CreateTopics: CreateTopicsRequest, CreateTopicsResponse;
    DeleteTopics: DeleteTopicsRequest, DeleteTopicsResponse;
    DeleteRecords: DeleteRecordsRequest, DeleteRecordsResponse;
    InitProducerId: InitProducerIdRequest, InitProducerIdResponse;
    OffsetForLeaderEpoch: OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse;
    AddPartitionsToTxn: AddPartitionsToTxnRequest, AddPartitionsToTxnResponse;
    AddOffsetsToTxn: AddOffsetsToTxnRequest, AddOffsetsToTxnResponse;
    EndTxn: EndTxnRequest, EndTxnResponse;
    TxnOffsetCommit: TxnOffsetCommitRequest, TxnOffsetCommitResponse;
    DescribeAcls: DescribeAclsRequest, DescribeAclsResponse;
    CreateAcls: CreateAclsRequest, CreateAclsResponse;
    DeleteAcls: DeleteAclsRequest, DeleteAclsResponse;
    DescribeConfigs: DescribeConfigsRequest, DescribeConfigsResponse;
    AlterConfigs: AlterConfigsRequest, AlterConfigsResponse;
    DescribeLogDirs: DescribeLogDirsRequest, DescribeLogDirsResponse;
    SaslAuthenticate: SaslAuthenticateRequest, SaslAuthenticateResponse;
    CreatePartitions: CreatePartitionsRequest, CreatePartitionsResponse;
    DeleteGroups: DeleteGroupsRequest, DeleteGroupsResponse;
    IncrementalAlterConfigs: IncrementalAlterConfigsRequest, AlterConfigsResponse;
    OffsetDelete: OffsetDeleteRequest, OffsetDeleteResponse;
    DescribeCluster: DescribeClusterRequest, DescribeClusterResponse;
    DescribeTransactions: DescribeTransactionsRequest, DescribeTransactionsResponse;
    ListTransactions: ListTransactionsRequest, ListTransactionsResponse;
    ConsumerGroupHeartbeat: ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse;
    ListPartitionReassignments:
        ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse;
    DescribeClientQuotas: DescribeClientQuotasRequest, DescribeClientQuotasResponse;
    DescribeUserScramCredentials:
        DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse;
    DescribeQuorum: DescribeQuorumRequest, DescribeQuorumResponse;
    DescribeProducers: DescribeProducersRequest, DescribeProducersResponse;
    ConsumerGroupDescribe: ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse;
    ElectLeaders: ElectLeadersRequest, ElectLeadersResponse;
    AlterPartitionReassignments:
        AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse;
    AlterClientQuotas: AlterClientQuotasRequest, AlterClientQuotasResponse;
    AlterUserScramCredentials: AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse;
    ShareGroupHeartbeat: ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse;
    ShareGroupDescribe: ShareGroupDescribeRequest, ShareGroupDescribeResponse;
    ShareFetch: ShareFetchRequest, ShareFetchResponse;
    ShareAcknowledge: ShareAcknowledgeRequest, ShareAcknowledgeResponse;
    DescribeShareGroupOffsets: DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse;
    AlterShareGroupOffsets: AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse;
    DeleteShareGroupOffsets: DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse;
    DescribeTopicPartitions: DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse;
}

#[tokio::test]
#[ignore = "downloads Kafka"]
async fn all_messages_have_the_bytes_of_the_java_client() {
    install().await;
    let apis = || (0..=i16::MAX).filter_map(Api::of);
    let keys: Vec<_> = apis().map(|api| (api as i16).to_string()).collect();
    let program = format!("java -cp 'libs/*:classes' Messages {}", keys.join(" "));
    let lines = shell(&program, String::new()).await.unwrap();
    let mut compared = BTreeSet::new();
    let mut differences = BTreeSet::new();
    for sample in lines.lines().map(Sample::parse).filter(|s| s.api.is_served(s.version)) {
        let Sample { api, version, is_request, .. } = sample;
        let kind = if is_request { "request" } else { "response" };
        differences.extend(difference(&sample).map(|d| format!("{api:?} {kind} {version} {d}")));
        compared.insert((api as i16, version));
    }
    assert!(differences.is_empty(), "{differences:#?}");
    let served = apis().flat_map(|api| (0..20).map(move |version| (api, version)));
    let others =
        served.filter(|(api, v)| api.is_served(*v) && !compared.contains(&(*api as i16, *v)));
    // Kafka 4 has removed these versions.
    let removed = [
        (Api::CreateTopics, 0),
        (Api::CreateTopics, 1),
        (Api::DescribeAcls, 0),
        (Api::CreateAcls, 0),
        (Api::DeleteAcls, 0),
    ];
    assert_eq!(others.collect::<Vec<_>>(), removed);
}
