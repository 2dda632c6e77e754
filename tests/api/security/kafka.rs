//! Logins and permissions of Kafka clients.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use Permission::{Group, Manage, Read, Write};
use quipu::client::{NewTopic, Token};
use quipu::kafka::codec::{Uuid, Value};
use quipu::kafka::messages::acls::{
    AclCreation, CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse,
    DescribeAclsRequest, DescribeAclsResponse,
};
use quipu::kafka::messages::admin::{
    AlterConfigsRequest, AlterConfigsResource, AlterConfigsResponse, CreatableTopic,
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic, CreateTopicsRequest,
    CreateTopicsResponse, DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopic, DeleteTopicsRequest, DeleteTopicsResponse, DescribeConfigsRequest,
    DescribeConfigsResource, DescribeConfigsResponse, DescribeLogDirsRequest,
    DescribeLogDirsResponse, IncrementalAlterConfigsRequest, ReplacedConfigs,
};
use quipu::kafka::messages::apis::{Api, ApiVersionsRequest, ApiVersionsResponse};
use quipu::kafka::messages::describe::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse, DescribeProducersRequest, DescribeProducersResponse,
    DescribeQuorumRequest, DescribeQuorumResponse, DescribeTopicPartitionsRequest,
    DescribeTopicPartitionsResponse, DescribeUserScramCredentialsRequest,
    DescribeUserScramCredentialsResponse, ListPartitionReassignmentsRequest,
    ListPartitionReassignmentsResponse, Named, NamedPartitions,
};
use quipu::kafka::messages::groups::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, DeleteGroupsRequest,
    DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse, FindCoordinatorRequest,
    FindCoordinatorResponse, HeartbeatRequest, HeartbeatResponse, JoinGroupRequest,
    JoinGroupRequestProtocol, JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse,
    ListGroupsRequest, ListGroupsResponse, OffsetCommitRequest, OffsetCommitRequestPartition,
    OffsetCommitRequestTopic, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse,
    OffsetFetchRequest, OffsetFetchResponse, SyncGroupRequest, SyncGroupResponse,
};
use quipu::kafka::messages::records::{
    DescribeClusterRequest, DescribeClusterResponse, FetchPartition, FetchRequest, FetchResponse,
    FetchTopic, InitProducerIdRequest, InitProducerIdResponse, ListOffsetsRequest,
    ListOffsetsResponse, ListOffsetsTopic, MetadataRequest, MetadataResponse,
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderTopic,
    ProduceResponse,
};
use quipu::kafka::messages::transactions::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, AddPartitionsToTxnTopic, DescribeTransactionsRequest,
    DescribeTransactionsResponse, EndTxnRequest, EndTxnResponse, ListTransactionsRequest,
    ListTransactionsResponse, TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition,
    TxnOffsetCommitRequestTopic, TxnOffsetCommitResponse,
};
use quipu::kafka::messages::{acls, admin, share};
use quipu::proto::v1::{self as api, Permission};
use quipu::tls::{TlsConfig, TlsMode};
use quipu_testing::kafka::{Client, batch, metadata_of, produce};
use quipu_testing::users::create_user;
use quipu_testing::{Servers, temp_dir, wait_for};

use super::tls::{admin_token, client, files};

const TOPIC: &str = "t";
const GROUP: &str = "g";
/// The codes for missing permissions.
pub(super) const REFUSED: [i16; 4] = [29, 30, 31, 53];
/// Any permission for the topic is enough to describe the topic.
const DESCRIBE: &[Permission] = &[Permission::Unspecified];
const ADMIN: &[Permission] = &[Permission::Admin];
/// Share groups with and without members.
const QUEUE: &str = "g-queue";
const IDLE_QUEUE: &str = "g-idle";
/// A wait that only an error ends in time.
const LONG_WAIT_MS: i32 = 25_000;

/// Starts a node that requires tokens, with a topic.
async fn start(root: &std::path::Path, mode: TlsMode) -> (Servers, TlsConfig, SocketAddr) {
    let tls = TlsConfig { mode, ..files(root, "tls") };
    let cluster = Servers::start_with(1, |config| config.tls = tls.clone()).await;
    client(&cluster, Some(&tls)).create_topic(NewTopic::new(TOPIC)).await.unwrap();
    let address = cluster.server(0).addresses().clients;
    (cluster, tls, address)
}

/// A producer asks for the metadata first, so this is the refusal that its operator sees.
#[tokio::test]
async fn a_client_that_may_not_describe_a_topic_is_told_both_permissions() {
    let root = temp_dir();
    let (cluster, tls, address) = start(root.path(), TlsMode::Required).await;
    let admin = client(&cluster, Some(&tls));
    let mut producer = Client::connect_with_tls(address, &tls).await;
    producer.log_in(&create_user(&admin, "shop", &[]).await).await;
    assert!(REFUSED.contains(&try_request(&mut producer, Api::Metadata).await.0));
    assert!(REFUSED.contains(&try_request(&mut producer, Api::CreateTopics).await.0));
    // The node caches its findings, so one call covers both refusals.
    let problems = admin.call(api::FindProblemsRequest {}).await.unwrap();
    for remedy in ["`quipu user grant shop --write t` for a producer", "--create"] {
        assert!(problems.findings.iter().any(|it| it.remedy.contains(remedy)), "{problems:?}");
    }
}

async fn call<R: Value>(client: &mut Client, api: Api, version: i16, request: &impl Value) -> R {
    client.call(api, version, request).await.unwrap()
}

fn fetch_of(max_wait_ms: i32) -> FetchRequest {
    let partition = FetchPartition { partition_max_bytes: 1 << 20, ..FetchPartition::default() };
    let topic = TOPIC.to_owned();
    let topics = vec![FetchTopic { topic, partitions: vec![partition], ..FetchTopic::default() }];
    FetchRequest { max_wait_ms, min_bytes: 1, topics, ..FetchRequest::default() }
}

/// Sends a request of a kind. Returns the error code of its response, and the permissions that it
/// needs. A new kind needs a row here.
pub(super) async fn try_request(client: &mut Client, api: Api) -> (i16, &'static [Permission]) {
    let topic = || TOPIC.to_owned();
    let group_id = GROUP.to_owned();
    match api {
        // These come before the login.
        Api::ApiVersions | Api::SaslHandshake | Api::SaslAuthenticate => (0, &[]),
        Api::Produce => {
            let request = produce(TOPIC, batch(&["v".to_owned()], None));
            let done: ProduceResponse = call(client, api, 9, &request).await;
            let done = &done.responses[0].partition_responses[0];
            if REFUSED.contains(&done.error_code) {
                let text = done.error_message.as_deref().unwrap();
                assert!(text.contains("--write t"), "{text}");
            }
            (done.error_code, &[Write])
        }
        Api::Fetch => {
            let done: FetchResponse = call(client, api, 12, &fetch_of(1)).await;
            (done.responses[0].partitions[0].error_code, &[Read])
        }
        Api::ListOffsets => {
            let topics =
                vec![ListOffsetsTopic { name: topic(), partitions: vec![Default::default()] }];
            let request = ListOffsetsRequest { topics, ..Default::default() };
            let done: ListOffsetsResponse = call(client, api, 5, &request).await;
            (done.topics[0].partitions[0].error_code, DESCRIBE)
        }
        Api::OffsetForLeaderEpoch => {
            let topics =
                vec![OffsetForLeaderTopic { topic: topic(), partitions: vec![Default::default()] }];
            let request = OffsetForLeaderEpochRequest { topics, ..Default::default() };
            let done: OffsetForLeaderEpochResponse = call(client, api, 4, &request).await;
            (done.topics[0].partitions[0].error_code, DESCRIBE)
        }
        Api::Metadata => {
            let done: MetadataResponse = call(client, api, 9, &metadata_of(TOPIC)).await;
            (done.topics[0].error_code, DESCRIBE)
        }
        Api::OffsetCommit => {
            let partitions = vec![OffsetCommitRequestPartition::default()];
            let topics = vec![OffsetCommitRequestTopic { name: topic(), partitions }];
            let request = OffsetCommitRequest { group_id, topics, ..Default::default() };
            let done: OffsetCommitResponse = call(client, api, 7, &request).await;
            (done.topics[0].partitions[0].error_code, &[Group, Read])
        }
        Api::OffsetFetch => {
            let request = OffsetFetchRequest { group_id, ..OffsetFetchRequest::default() };
            let done: OffsetFetchResponse = call(client, api, 7, &request).await;
            (done.error_code, &[Group])
        }
        Api::FindCoordinator => {
            let request = FindCoordinatorRequest { key: group_id, ..Default::default() };
            let done: FindCoordinatorResponse = call(client, api, 2, &request).await;
            (done.error_code, &[])
        }
        Api::JoinGroup => {
            // Otherwise gRPC members of the group could read the topic.
            let metadata = bytes::Bytes::from_static(b"\0\0\0\0\0\x01\0\x01t\xff\xff\xff\xff");
            let request = JoinGroupRequest {
                group_id,
                protocol_type: "consumer".to_owned(),
                protocols: vec![JoinGroupRequestProtocol { name: "range".to_owned(), metadata }],
                ..JoinGroupRequest::default()
            };
            let done: JoinGroupResponse = call(client, api, 5, &request).await;
            (done.error_code, &[Group, Read])
        }
        Api::Heartbeat => {
            let request = HeartbeatRequest { group_id, ..HeartbeatRequest::default() };
            let done: HeartbeatResponse = call(client, api, 3, &request).await;
            (done.error_code, &[Group])
        }
        Api::LeaveGroup => {
            let request = LeaveGroupRequest { group_id, ..LeaveGroupRequest::default() };
            let done: LeaveGroupResponse = call(client, api, 2, &request).await;
            (done.error_code, &[Group])
        }
        Api::SyncGroup => {
            let request = SyncGroupRequest { group_id, ..SyncGroupRequest::default() };
            let done: SyncGroupResponse = call(client, api, 3, &request).await;
            (done.error_code, &[Group])
        }
        Api::DescribeGroups => {
            let request = DescribeGroupsRequest { groups: vec![group_id], ..Default::default() };
            let done: DescribeGroupsResponse = call(client, api, 4, &request).await;
            (done.groups[0].error_code, &[Group])
        }
        Api::ListGroups => {
            let done: ListGroupsResponse =
                call(client, api, 2, &ListGroupsRequest::default()).await;
            (done.error_code, &[])
        }
        Api::DeleteGroups => {
            let groups_names = vec!["g-unknown".to_owned()];
            let request = DeleteGroupsRequest { groups_names };
            let done: DeleteGroupsResponse = call(client, api, 1, &request).await;
            (done.results[0].error_code, &[Group])
        }
        Api::CreateTopics => {
            let topic = CreatableTopic {
                name: topic(),
                num_partitions: 1,
                replication_factor: 1,
                ..CreatableTopic::default()
            };
            let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
            let done: CreateTopicsResponse = call(client, api, 5, &request).await;
            (done.topics[0].error_code, &[Manage])
        }
        Api::DeleteTopics => {
            let topic_names = vec!["t-unknown".to_owned()];
            let request = DeleteTopicsRequest { topic_names, ..DeleteTopicsRequest::default() };
            let done: DeleteTopicsResponse = call(client, api, 5, &request).await;
            (done.responses[0].error_code, &[Manage])
        }
        Api::CreatePartitions => {
            let topic = CreatePartitionsTopic { name: topic(), count: 1, ..Default::default() };
            let request = CreatePartitionsRequest { topics: vec![topic], ..Default::default() };
            let done: CreatePartitionsResponse = call(client, api, 1, &request).await;
            (done.results[0].error_code, &[Manage])
        }
        Api::DescribeConfigs => {
            let resource = DescribeConfigsResource {
                resource_type: 2,
                resource_name: topic(),
                ..DescribeConfigsResource::default()
            };
            let request =
                DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
            let done: DescribeConfigsResponse = call(client, api, 1, &request).await;
            (done.results[0].error_code, DESCRIBE)
        }
        Api::AlterConfigs => {
            let resource = ReplacedConfigs {
                resource_type: 2,
                resource_name: topic(),
                ..ReplacedConfigs::default()
            };
            let request = AlterConfigsRequest { resources: vec![resource], validate_only: false };
            let done: AlterConfigsResponse = call(client, api, 0, &request).await;
            (done.responses[0].error_code, &[Manage])
        }
        Api::IncrementalAlterConfigs => {
            let resource = AlterConfigsResource {
                resource_type: 2,
                resource_name: topic(),
                ..AlterConfigsResource::default()
            };
            let resources = vec![resource];
            let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
            let done: AlterConfigsResponse = call(client, api, 0, &request).await;
            (done.responses[0].error_code, &[Manage])
        }
        Api::DeleteRecords => {
            let partitions = vec![DeleteRecordsPartition::default()];
            let topics = vec![DeleteRecordsTopic { name: topic(), partitions }];
            let request = DeleteRecordsRequest { topics, timeout_ms: 5_000 };
            let done: DeleteRecordsResponse = call(client, api, 1, &request).await;
            (done.topics[0].partitions[0].error_code, &[Manage])
        }
        Api::DescribeLogDirs => {
            let request = DescribeLogDirsRequest::default();
            let done: DescribeLogDirsResponse = call(client, api, 1, &request).await;
            (done.results[0].error_code, &[])
        }
        Api::ConsumerGroupHeartbeat => {
            let request = ConsumerGroupHeartbeatRequest {
                group_id,
                member_id: "m".to_owned(),
                member_epoch: 7,
                subscribed_topic_names: Some(vec![topic()]),
                ..ConsumerGroupHeartbeatRequest::default()
            };
            let done: ConsumerGroupHeartbeatResponse = call(client, api, 1, &request).await;
            (done.error_code, &[Group, Read])
        }
        Api::OffsetDelete => {
            let request = OffsetDeleteRequest { group_id, ..OffsetDeleteRequest::default() };
            let done: OffsetDeleteResponse = call(client, api, 0, &request).await;
            (done.error_code, &[Group])
        }
        Api::DescribeCluster => {
            let request = DescribeClusterRequest::default();
            let done: DescribeClusterResponse = call(client, api, 1, &request).await;
            assert_eq!((done.brokers.len(), done.controller_id), (1, 1));
            (done.error_code, &[])
        }
        Api::DescribeAcls => {
            let request = DescribeAclsRequest { pattern_type: 1, ..Default::default() };
            let done: DescribeAclsResponse = call(client, api, 2, &request).await;
            let acls = done.resources.iter().flat_map(|shown| &shown.acls);
            let users: BTreeSet<_> = acls.clone().map(|acl| &acl.principal).collect();
            assert!(users.len() <= 1, "a user sees only its own permissions");
            if users.contains(&"User:without-3".to_owned()) {
                assert_eq!(acls.map(|acl| acl.operation).collect::<Vec<_>>(), [3, 4, 3, 6]);
            }
            (done.error_code, &[])
        }
        Api::CreateAcls => {
            let request = CreateAclsRequest { creations: vec![AclCreation::default()] };
            let done: CreateAclsResponse = call(client, api, 2, &request).await;
            (done.results[0].error_code, ADMIN)
        }
        Api::DeleteAcls => {
            let request = DeleteAclsRequest { filters: vec![DescribeAclsRequest::default()] };
            let done: DeleteAclsResponse = call(client, api, 2, &request).await;
            (done.filter_results[0].error_code, ADMIN)
        }
        Api::AlterClientQuotas => {
            let request = acls::AlterClientQuotasRequest {
                entries: vec![Default::default()],
                validate_only: false,
            };
            let done: acls::AlterClientQuotasResponse = call(client, api, 1, &request).await;
            (done.entries[0].error_code, ADMIN)
        }
        Api::AlterUserScramCredentials => {
            let request = acls::AlterUserScramCredentialsRequest {
                deletions: vec![Default::default()],
                upsertions: vec![],
            };
            let done: acls::AlterUserScramCredentialsResponse =
                call(client, api, 0, &request).await;
            (done.results[0].error_code, ADMIN)
        }
        Api::ElectLeaders => {
            let done: admin::ElectLeadersResponse =
                call(client, api, 2, &admin::ElectLeadersRequest::default()).await;
            (done.error_code, ADMIN)
        }
        Api::AlterPartitionReassignments => {
            let request = admin::AlterPartitionReassignmentsRequest::default();
            let done: admin::AlterPartitionReassignmentsResponse =
                call(client, api, 0, &request).await;
            (done.error_code, ADMIN)
        }
        Api::ShareGroupHeartbeat => {
            let request = share::ShareGroupHeartbeatRequest {
                group_id: QUEUE.to_owned(),
                member_id: Uuid::new_v4().to_string(),
                subscribed_topic_names: Some(vec![topic()]),
                ..Default::default()
            };
            let done: share::ShareGroupHeartbeatResponse = call(client, api, 1, &request).await;
            (done.error_code, &[Permission::Group, Permission::Read])
        }
        Api::ShareGroupDescribe => {
            let request = share::ShareGroupDescribeRequest {
                group_ids: vec![QUEUE.to_owned()],
                ..Default::default()
            };
            let done: share::ShareGroupDescribeResponse = call(client, api, 1, &request).await;
            (done.groups[0].error_code, &[Permission::Group])
        }
        Api::ShareFetch => {
            let found: MetadataResponse =
                call(client, Api::Metadata, 12, &metadata_of(TOPIC)).await;
            let topics = vec![share::ShareTopic {
                topic_id: found.topics[0].topic_id,
                partitions: vec![Default::default()],
            }];
            let (group_id, member_id) = (Some(QUEUE.to_owned()), Some("worker".to_owned()));
            let request = share::ShareFetchRequest {
                group_id,
                member_id,
                max_records: 1,
                topics,
                ..Default::default()
            };
            let done: share::ShareFetchResponse = call(client, api, 2, &request).await;
            let code = done
                .responses
                .first()
                .map_or(done.error_code, |topic| topic.partitions[0].error_code);
            (code, &[Permission::Group, Permission::Read])
        }
        Api::ShareAcknowledge => {
            let request = share::ShareAcknowledgeRequest {
                group_id: Some(QUEUE.to_owned()),
                ..Default::default()
            };
            let done: share::ShareAcknowledgeResponse = call(client, api, 2, &request).await;
            (done.error_code, &[Permission::Group])
        }
        Api::DescribeShareGroupOffsets => {
            let groups =
                vec![share::WantedShareOffsets { group_id: QUEUE.to_owned(), topics: None }];
            let done: share::DescribeShareGroupOffsetsResponse =
                call(client, api, 1, &share::DescribeShareGroupOffsetsRequest { groups }).await;
            (done.groups[0].error_code, &[Permission::Group])
        }
        Api::AlterShareGroupOffsets => {
            let topics = vec![share::NewShareOffsets {
                topic_name: topic(),
                partitions: vec![Default::default()],
            }];
            let request =
                share::AlterShareGroupOffsetsRequest { group_id: IDLE_QUEUE.to_owned(), topics };
            let done: share::AlterShareGroupOffsetsResponse = call(client, api, 0, &request).await;
            let code = done
                .responses
                .first()
                .map_or(done.error_code, |topic| topic.partitions[0].error_code);
            (code, &[Permission::Group, Permission::Read])
        }
        Api::DeleteShareGroupOffsets => {
            let request = share::DeleteShareGroupOffsetsRequest {
                group_id: IDLE_QUEUE.to_owned(),
                topics: vec![Named { name: topic() }],
            };
            let done: share::DeleteShareGroupOffsetsResponse = call(client, api, 0, &request).await;
            (
                done.responses.first().map_or(done.error_code, |topic| topic.error_code),
                &[Permission::Group, Permission::Read],
            )
        }
        Api::AddPartitionsToTxn => {
            let topics = vec![AddPartitionsToTxnTopic { name: topic(), partitions: vec![0] }];
            let transactional_id = format!("t-{api:?}");
            let request =
                AddPartitionsToTxnRequest { transactional_id, topics, ..Default::default() };
            let done: AddPartitionsToTxnResponse = call(client, api, 3, &request).await;
            let result = &done.results_by_topic[0].results_by_partition[0];
            (result.partition_error_code, &[Write])
        }
        Api::AddOffsetsToTxn => {
            let transactional_id = format!("t-{api:?}");
            let request =
                AddOffsetsToTxnRequest { transactional_id, group_id, ..Default::default() };
            let done: AddOffsetsToTxnResponse = call(client, api, 3, &request).await;
            (done.error_code, &[Group, Write])
        }
        Api::TxnOffsetCommit => {
            let partitions = vec![TxnOffsetCommitRequestPartition::default()];
            let topics = vec![TxnOffsetCommitRequestTopic { name: topic(), partitions }];
            let transactional_id = format!("t-{api:?}");
            let request =
                TxnOffsetCommitRequest { transactional_id, group_id, topics, ..Default::default() };
            let done: TxnOffsetCommitResponse = call(client, api, 3, &request).await;
            (done.topics[0].partitions[0].error_code, &[Group, Read, Write])
        }
        Api::EndTxn => {
            let request =
                EndTxnRequest { transactional_id: format!("t-{api:?}"), ..Default::default() };
            let done: EndTxnResponse = call(client, api, 3, &request).await;
            (done.error_code, &[Write])
        }
        Api::ListTransactions => {
            let request = ListTransactionsRequest::default();
            let done: ListTransactionsResponse = call(client, api, 1, &request).await;
            (done.error_code, &[])
        }
        Api::DescribeTransactions => {
            let request = DescribeTransactionsRequest { transactional_ids: vec![topic()] };
            let done: DescribeTransactionsResponse = call(client, api, 0, &request).await;
            (done.transaction_states[0].error_code, &[Write])
        }
        Api::InitProducerId => {
            let request = InitProducerIdRequest::default();
            let done: InitProducerIdResponse = call(client, api, 4, &request).await;
            (done.error_code, &[])
        }
        Api::ConsumerGroupDescribe => {
            let request =
                ConsumerGroupDescribeRequest { group_ids: vec![group_id], ..Default::default() };
            let done: ConsumerGroupDescribeResponse = call(client, api, 1, &request).await;
            (done.groups[0].error_code, &[Group])
        }
        // One of Read and Write is enough.
        Api::DescribeProducers => {
            let topics = vec![NamedPartitions { name: topic(), partition_indexes: vec![0] }];
            let done: DescribeProducersResponse =
                call(client, api, 0, &DescribeProducersRequest { topics }).await;
            (done.topics[0].partitions[0].error_code, DESCRIBE)
        }
        Api::DescribeTopicPartitions => {
            let mut request = DescribeTopicPartitionsRequest {
                topics: vec![Default::default()],
                ..Default::default()
            };
            request.topics[0].name = topic();
            let done: DescribeTopicPartitionsResponse = call(client, api, 0, &request).await;
            (done.topics[0].error_code, DESCRIBE)
        }
        Api::DescribeQuorum => {
            let request = DescribeQuorumRequest::default();
            let done: DescribeQuorumResponse = call(client, api, 1, &request).await;
            (done.error_code, &[])
        }
        Api::ListPartitionReassignments => {
            let request = ListPartitionReassignmentsRequest::default();
            let done: ListPartitionReassignmentsResponse = call(client, api, 0, &request).await;
            (done.error_code, &[])
        }
        Api::DescribeClientQuotas => {
            let request = DescribeClientQuotasRequest::default();
            let done: DescribeClientQuotasResponse = call(client, api, 1, &request).await;
            (done.error_code, &[])
        }
        Api::DescribeUserScramCredentials => {
            let request = DescribeUserScramCredentialsRequest::default();
            let done: DescribeUserScramCredentialsResponse = call(client, api, 0, &request).await;
            assert_eq!(done.results.len(), 1, "a user sees only itself");
            (done.error_code, &[])
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_request_needs_the_permissions_of_the_grpc_call_that_does_the_same() {
    let root = temp_dir();
    let (cluster, tls, address) = start(root.path(), TlsMode::Required).await;
    let admin = client(&cluster, Some(&tls));
    let all = [(Read, "t*"), (Write, "t*"), (Manage, "t*"), (Group, "g*")];
    let mut clients = Vec::new();
    for missing in [None, Some(Read), Some(Write), Some(Manage), Some(Group)] {
        let grants: Vec<_> = all.into_iter().filter(|(one, _)| Some(*one) != missing).collect();
        let name = format!("without-{}", missing.map_or(0, |missing| missing as i32));
        let token = create_user(&admin, &name, &grants).await;
        let mut client = Client::connect_with_tls(address, &tls).await;
        client.log_in(&token).await;
        clients.push((missing, client));
    }
    // The second user loses its permissions while its connection is open.
    let mut strangers = Vec::new();
    for name in ["other-team", "former"] {
        let token = create_user(&admin, name, &all.map(|(permission, _)| (permission, "x*"))).await;
        let grants = all.map(|(permission, name)| api::Grant {
            permission: permission.into(),
            name: name.to_owned(),
        });
        let change = api::AlterUserRequest { name: name.to_owned(), ..Default::default() };
        let mut client = Client::connect_with_tls(address, &tls).await;
        client.log_in(&token).await;
        if name == "former" {
            admin
                .call(api::AlterUserRequest { grant: grants.to_vec(), ..change.clone() })
                .await
                .unwrap();
            assert_eq!(try_request(&mut client, Api::Fetch).await.0, 0);
            admin.call(api::AlterUserRequest { revoke: grants.to_vec(), ..change }).await.unwrap();
        }
        strangers.push(client);
    }
    let mut served = 0;
    for api in (0..100).filter_map(Api::of) {
        served += 1;
        for client in &mut strangers {
            let (code, needs) = try_request(client, api).await;
            assert_eq!(REFUSED.contains(&code), !needs.is_empty(), "{api:?} of a stranger: {code}");
        }
        for (missing, client) in &mut clients {
            let (code, needs) = try_request(client, api).await;
            if api == Api::DescribeAcls {
                assert!(format!("{:?}", client.last_response).contains("User:without"));
            }
            let is_refused = REFUSED.contains(&code);
            let expected =
                needs == ADMIN || missing.is_some_and(|missing| needs.contains(&missing));
            assert_eq!(is_refused, expected, "{api:?} without {missing:?}: {code}");
        }
    }
    assert!(served > 10);
    let mut client = Client::connect_with_tls(address, &tls).await;
    client.log_in(&admin_token(&tls)).await;
    assert_eq!(try_request(&mut client, Api::Produce).await.0, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_users_of_a_group_see_the_addresses_of_its_members() {
    let root = temp_dir();
    let (cluster, tls, address) = start(root.path(), TlsMode::Required).await;
    let admin = client(&cluster, Some(&tls));
    let joining = ConsumerGroupHeartbeatRequest {
        group_id: GROUP.to_owned(),
        member_id: "m".to_owned(),
        subscribed_topic_names: Some(vec![TOPIC.to_owned()]),
        topic_partitions: Some(vec![]),
        ..ConsumerGroupHeartbeatRequest::default()
    };
    let request = DescribeGroupsRequest { groups: vec![GROUP.to_owned()], ..Default::default() };
    let users = [
        ("member", &[(Read, TOPIC), (Group, GROUP)][..], "/127.0.0.1"),
        ("other", &[(Permission::Monitor, "")], ""),
    ];
    for (name, grants, expected) in users {
        let token = create_user(&admin, name, grants).await;
        let mut client = Client::connect_with_tls(address, &tls).await;
        client.log_in(&token).await;
        if name == "member" {
            let joined: ConsumerGroupHeartbeatResponse =
                call(&mut client, Api::ConsumerGroupHeartbeat, 1, &joining).await;
            assert_eq!(joined.error_code, 0, "{joined:?}");
        }
        let found: DescribeGroupsResponse =
            call(&mut client, Api::DescribeGroups, 4, &request).await;
        let members = &found.groups[0].members;
        let hosts: Vec<_> = members.iter().map(|member| member.client_host.as_str()).collect();
        assert_eq!(hosts, [expected]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_name_with_its_token_logs_in() {
    let root = temp_dir();
    let (cluster, tls, address) = start(root.path(), TlsMode::Required).await;
    let admin = client(&cluster, Some(&tls));
    let token = create_user(&admin, "shop", &[(Read, TOPIC)]).await;
    let versions = ApiVersionsRequest::default();

    let mut plaintext = Client::connect(address).await.unwrap();
    let _: ApiVersionsResponse = call(&mut plaintext, Api::ApiVersions, 0, &versions).await;
    assert_eq!(plaintext.choose("PLAIN", 1).await, (33, vec![]), "the token would be readable");
    assert_eq!(try_request(&mut plaintext, Api::Metadata).await.0, 29);
    plaintext.send(Api::Fetch, 12, &fetch_of(1)).await.unwrap();
    assert!(plaintext.is_closed().await);

    let mut client = Client::connect_with_tls(address, &tls).await;
    assert_eq!(client.authenticate("shop", token.reveal()).await.error_code, 34);
    let (code, mechanisms) = client.choose("GSSAPI", 1).await;
    assert_eq!((code, mechanisms.len()), (33, 4));
    let other = Token::random("shop");
    let invalid = "the token is not valid";
    let no_token = "the password is no token";
    for (name, token, reason) in [
        ("shop", other.reveal(), invalid),
        ("billing", token.reveal(), "use shop as the user name"),
        ("shop", "secret", no_token),
        ("", "", no_token),
        ("\0", "", "does not fit the SASL mechanism"),
    ] {
        assert_eq!(client.choose("PLAIN", 1).await.0, 0);
        let refused = client.authenticate(name, token).await;
        assert_eq!(refused.error_code, 58, "{name:?}");
        assert!(refused.error_message.unwrap().contains(reason));
    }
    client.log_in(&token).await;
    // Clients log in again before their token expires.
    client.log_in(&token).await;
    assert_eq!(try_request(&mut client, Api::Fetch).await.0, 0);

    let mut silent = Client::connect_with_tls(address, &tls).await;
    assert_eq!(try_request(&mut silent, Api::Metadata).await.0, 29);
    let all = MetadataRequest { topics: None, ..MetadataRequest::default() };
    silent.send(Api::Metadata, 9, &all).await.unwrap();
    assert!(silent.is_closed().await, "a login is missing");
    let mut large = Client::connect_with_tls(address, &tls).await;
    large.send_length(1 << 20).await;
    assert!(large.is_closed().await, "no memory is reserved before the login");

    // Old clients send the token without a header.
    let mut old = Client::connect_with_tls(address, &tls).await;
    assert_eq!(old.choose("PLAIN", 0).await.0, 0);
    old.send_raw(format!("\0shop\0{}", token.reveal()).as_bytes()).await.unwrap();
    assert_eq!(old.receive_raw().await.unwrap(), "");
    assert_eq!(try_request(&mut old, Api::Fetch).await.0, 0);
    let mut old = Client::connect_with_tls(address, &tls).await;
    assert_eq!(old.choose("PLAIN", 0).await.0, 0);
    old.send_raw(b"\0shop\0quipu").await.unwrap();
    assert!(old.is_closed().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_request_ends_when_its_user_loses_a_permission_or_the_token() {
    let root = temp_dir();
    let (cluster, tls, address) = start(root.path(), TlsMode::Required).await;
    let admin = client(&cluster, Some(&tls));
    let token = create_user(&admin, "shop", &[(Read, TOPIC)]).await;
    let alter = async |request: api::AlterUserRequest| {
        admin.call(api::AlterUserRequest { name: "shop".to_owned(), ..request }).await.unwrap()
    };
    let grant = || vec![api::Grant { permission: Read.into(), name: TOPIC.to_owned() }];
    let mut client = Client::connect_with_tls(address, &tls).await;
    client.log_in(&token).await;
    // On a busy machine, the request can end before the user is changed.
    wait_for("an error that ends the wait", async || {
        alter(api::AlterUserRequest { grant: grant(), ..Default::default() }).await;
        client.send(Api::Fetch, 12, &fetch_of(LONG_WAIT_MS)).await.unwrap();
        alter(api::AlterUserRequest { revoke: grant(), ..Default::default() }).await;
        let ended: FetchResponse = client.receive(Api::Fetch, 12).await.unwrap();
        (ended.responses[0].partitions[0].error_code == 29).then_some(())
    })
    .await;

    alter(api::AlterUserRequest { grant: grant(), ..Default::default() }).await;
    client.send(Api::Fetch, 12, &fetch_of(LONG_WAIT_MS)).await.unwrap();
    let revoke_tokens = vec![quipu::tls::token_id(token.hash().bytes())];
    alter(api::AlterUserRequest { revoke_tokens, ..Default::default() }).await;
    assert!(client.ends().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_topic_does_not_block_the_commits_of_other_topics() {
    let root = temp_dir();
    let (cluster, tls, address) = start(root.path(), TlsMode::Required).await;
    let admin = client(&cluster, Some(&tls));
    admin.create_topic(NewTopic::new("kept")).await.unwrap();
    let token = create_user(&admin, "shop", &[(Read, "kept"), (Group, GROUP)]).await;
    let mut client = Client::connect_with_tls(address, &tls).await;
    client.log_in(&token).await;
    let topics = ["kept", TOPIC].map(|name| OffsetCommitRequestTopic {
        name: name.to_owned(),
        partitions: vec![OffsetCommitRequestPartition::default()],
    });
    let request = OffsetCommitRequest {
        group_id: GROUP.to_owned(),
        topics: topics.into(),
        ..Default::default()
    };
    let done: OffsetCommitResponse = call(&mut client, Api::OffsetCommit, 7, &request).await;
    let codes: Vec<_> = done.topics.iter().map(|topic| topic.partitions[0].error_code).collect();
    assert_eq!(codes, [0, 29]);
    assert_eq!(admin.describe_group(GROUP).await.unwrap().topics, ["kept"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_without_a_login_are_served_and_listed_while_the_cluster_changes_to_tls() {
    let root = temp_dir();
    let (cluster, tls, address) = start(root.path(), TlsMode::Optional).await;
    let admin = client(&cluster, Some(&tls));
    let mut plaintext = Client::connect(address).await.unwrap();
    assert_eq!(try_request(&mut plaintext, Api::Produce).await.0, 0);
    let token = create_user(&admin, "shop", &[]).await;
    let mut shop = Client::connect_with_tls(address, &tls).await;
    shop.log_in(&token).await;
    assert_eq!(try_request(&mut shop, Api::Fetch).await.0, 0);
    let calls = admin.describe_node().await.unwrap().refused_calls;
    for (client, method) in [("127.0.0.1", "Kafka/Produce"), ("shop", "Kafka/Fetch")] {
        let found = calls.iter().find(|call| call.client == client && call.method == method);
        assert!(found.is_some_and(|call| call.accepted), "{client} {method}: {calls:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_administrators_change_users_while_the_cluster_changes_to_tls() {
    let root = temp_dir();
    let (cluster, tls, address) = start(root.path(), TlsMode::Optional).await;
    let token = create_user(&client(&cluster, Some(&tls)), "shop", &[]).await;
    let mut shop = Client::connect_with_tls(address, &tls).await;
    shop.log_in(&token).await;
    for api in
        [Api::CreateAcls, Api::DeleteAcls, Api::AlterClientQuotas, Api::AlterUserScramCredentials]
    {
        let (code, _) = try_request(&mut shop, api).await;
        assert!(REFUSED.contains(&code), "{api:?}: {code}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_find_the_acls_that_they_have_created_and_each_acl_allows_only_its_operation() {
    let root = temp_dir();
    let (cluster, tls, address) = start(root.path(), TlsMode::Required).await;
    let token = create_user(&client(&cluster, Some(&tls)), "shop", &[]).await;
    let mut shop = Client::connect_with_tls(address, &tls).await;
    shop.log_in(&token).await;
    let mut tool = Client::connect_with_tls(address, &tls).await;
    tool.log_in(&admin_token(&tls)).await;

    let topics = vec![TOPIC.to_owned()];
    let mode = api::GroupMode::Queue.into();
    let start = Some(quipu::client::OffsetSpec::Earliest.into());
    let name = GROUP.to_owned();
    let group = api::CreateGroupRequest { name, mode, topics, start, ..Default::default() };
    client(&cluster, Some(&tls)).create_group(group).await.unwrap();

    // To describe and to create topics, and to use any transactional id.
    let created = [(2, 8), (2, 5), (5, 4)];
    let creations = created.map(|(resource_type, operation)| AclCreation {
        resource_type,
        resource_name: "*".to_owned(),
        pattern_type: 3,
        principal: "User:shop".to_owned(),
        host: "*".to_owned(),
        operation,
        permission_type: 3,
    });
    let done: CreateAclsResponse =
        call(&mut tool, Api::CreateAcls, 2, &CreateAclsRequest { creations: creations.into() })
            .await;
    assert!(done.results.iter().all(|result| result.error_code == 0), "{done:?}");
    let filter = DescribeAclsRequest {
        pattern_type: 1,
        principal: Some("User:shop".to_owned()),
        ..Default::default()
    };
    let shown: DescribeAclsResponse = call(&mut tool, Api::DescribeAcls, 2, &filter).await;
    assert_eq!(
        shown
            .resources
            .iter()
            .map(|shown| (shown.resource_type, shown.acls[0].operation))
            .collect::<Vec<_>>(),
        created
    );
    for api in [Api::Metadata, Api::CreateTopics, Api::EndTxn] {
        assert!(!REFUSED.contains(&try_request(&mut shop, api).await.0), "{api:?}");
    }
    for api in [Api::Produce, Api::Fetch, Api::DeleteTopics, Api::DescribeGroups] {
        assert!(REFUSED.contains(&try_request(&mut shop, api).await.0), "{api:?}");
    }

    let done: DeleteAclsResponse =
        call(&mut tool, Api::DeleteAcls, 2, &DeleteAclsRequest { filters: vec![filter] }).await;
    assert_eq!(done.filter_results[0].matching_acls.len(), created.len());
    assert_eq!(try_request(&mut shop, Api::Metadata).await.0, 29);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_audit_of_a_topic_sees_the_rest_of_a_revoked_acl_and_each_pattern() {
    let root = temp_dir();
    let (cluster, tls, address) = start(root.path(), TlsMode::Required).await;
    create_user(&client(&cluster, Some(&tls)), "shop", &[]).await;
    let mut tool = Client::connect_with_tls(address, &tls).await;
    tool.log_in(&admin_token(&tls)).await;
    let all = AclCreation {
        resource_type: 2,
        resource_name: "pay-eu".to_owned(),
        pattern_type: 3,
        principal: "User:shop".to_owned(),
        host: "*".to_owned(),
        operation: 2,
        permission_type: 3,
    };
    let request = CreateAclsRequest { creations: vec![all] };
    let _: CreateAclsResponse = call(&mut tool, Api::CreateAcls, 2, &request).await;
    let grant = |may: api::Permission, name: &str| api::Grant {
        permission: may.into(),
        name: name.to_owned(),
    };
    let change = api::AlterUserRequest {
        name: "shop".to_owned(),
        grant: vec![grant(api::Permission::Describe, "*-eu")],
        revoke: vec![
            grant(api::Permission::Write, "pay-eu"),
            grant(api::Permission::Manage, "pay-eu"),
        ],
        ..Default::default()
    };
    let changed = client(&cluster, Some(&tls)).call(change).await.unwrap();
    assert_eq!(changed.user.unwrap().acl_grants, [grant(api::Permission::Read, "pay-eu")]);
    let matching = DescribeAclsRequest {
        pattern_type: 2,
        resource_name: Some("pay-eu".to_owned()),
        principal: Some("User:shop".to_owned()),
        ..Default::default()
    };
    let shown: DescribeAclsResponse = call(&mut tool, Api::DescribeAcls, 2, &matching).await;
    let shown =
        shown.resources.iter().map(|shown| (&*shown.resource_name, shown.acls[0].operation));
    assert_eq!(shown.collect::<Vec<_>>(), [("pay-eu", 3), ("*-eu", 8)]);
}
