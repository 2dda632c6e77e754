//! Decodes the input as a Kafka request: its key, its version and its content. A decoded request
//! must be equal after it is written and read again.

use quipu::kafka::codec::{Bytes, Reader, Value, Writer};
use quipu::kafka::messages::acls::{CreateAclsRequest, DeleteAclsRequest, DescribeAclsRequest};
use quipu::kafka::messages::admin::{
    AlterConfigsRequest, CreatePartitionsRequest, CreateTopicsRequest, DeleteRecordsRequest,
    DeleteTopicsRequest, DescribeConfigsRequest, DescribeLogDirsRequest,
    IncrementalAlterConfigsRequest,
};
use quipu::kafka::messages::apis::{
    Api, ApiVersionsRequest, SaslAuthenticateRequest, SaslHandshakeRequest,
};
use quipu::kafka::messages::describe::{
    ConsumerGroupDescribeRequest, DescribeClientQuotasRequest, DescribeProducersRequest,
    DescribeQuorumRequest, DescribeTopicPartitionsRequest, DescribeUserScramCredentialsRequest,
    ListPartitionReassignmentsRequest,
};
use quipu::kafka::messages::groups::{
    ConsumerGroupHeartbeatRequest, DeleteGroupsRequest, DescribeGroupsRequest,
    FindCoordinatorRequest, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest,
    ListGroupsRequest, OffsetCommitRequest, OffsetDeleteRequest, OffsetFetchRequest,
    SyncGroupRequest,
};
use quipu::kafka::messages::records::{
    DescribeClusterRequest, FetchRequest, InitProducerIdRequest, ListOffsetsRequest,
    MetadataRequest, OffsetForLeaderEpochRequest, ProduceRequest,
};
use quipu::kafka::messages::transactions::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, DescribeTransactionsRequest, EndTxnRequest,
    ListTransactionsRequest, TxnOffsetCommitRequest,
};
use quipu::kafka::messages::{acls, admin, share};

pub(crate) fn run(input: &[u8]) {
    let Some((&[key, version], content)) = input.split_first_chunk() else { return };
    let Some(api) = Api::of(key.into()) else { return };
    let version = version.into();
    if !api.is_served(version) {
        return;
    }
    let check = match api {
        Api::Produce => check::<ProduceRequest>,
        Api::Fetch => check::<FetchRequest>,
        Api::ListOffsets => check::<ListOffsetsRequest>,
        Api::OffsetForLeaderEpoch => check::<OffsetForLeaderEpochRequest>,
        Api::Metadata => check::<MetadataRequest>,
        Api::OffsetCommit => check::<OffsetCommitRequest>,
        Api::OffsetFetch => check::<OffsetFetchRequest>,
        Api::FindCoordinator => check::<FindCoordinatorRequest>,
        Api::JoinGroup => check::<JoinGroupRequest>,
        Api::Heartbeat => check::<HeartbeatRequest>,
        Api::LeaveGroup => check::<LeaveGroupRequest>,
        Api::SyncGroup => check::<SyncGroupRequest>,
        Api::DescribeGroups => check::<DescribeGroupsRequest>,
        Api::ListGroups => check::<ListGroupsRequest>,
        Api::SaslHandshake => check::<SaslHandshakeRequest>,
        Api::SaslAuthenticate => check::<SaslAuthenticateRequest>,
        Api::ApiVersions => check::<ApiVersionsRequest>,
        Api::CreateTopics => check::<CreateTopicsRequest>,
        Api::DeleteTopics => check::<DeleteTopicsRequest>,
        Api::InitProducerId => check::<InitProducerIdRequest>,
        Api::DeleteGroups => check::<DeleteGroupsRequest>,
        Api::DeleteRecords => check::<DeleteRecordsRequest>,
        Api::DescribeAcls => check::<DescribeAclsRequest>,
        Api::CreateAcls => check::<CreateAclsRequest>,
        Api::DeleteAcls => check::<DeleteAclsRequest>,
        Api::DescribeCluster => check::<DescribeClusterRequest>,
        Api::DescribeConfigs => check::<DescribeConfigsRequest>,
        Api::DescribeLogDirs => check::<DescribeLogDirsRequest>,
        Api::CreatePartitions => check::<CreatePartitionsRequest>,
        Api::AlterConfigs => check::<AlterConfigsRequest>,
        Api::IncrementalAlterConfigs => check::<IncrementalAlterConfigsRequest>,
        Api::OffsetDelete => check::<OffsetDeleteRequest>,
        Api::ConsumerGroupHeartbeat => check::<ConsumerGroupHeartbeatRequest>,
        Api::AddPartitionsToTxn => check::<AddPartitionsToTxnRequest>,
        Api::AddOffsetsToTxn => check::<AddOffsetsToTxnRequest>,
        Api::TxnOffsetCommit => check::<TxnOffsetCommitRequest>,
        Api::EndTxn => check::<EndTxnRequest>,
        Api::ListTransactions => check::<ListTransactionsRequest>,
        Api::DescribeTransactions => check::<DescribeTransactionsRequest>,
        Api::ListPartitionReassignments => check::<ListPartitionReassignmentsRequest>,
        Api::DescribeClientQuotas => check::<DescribeClientQuotasRequest>,
        Api::DescribeUserScramCredentials => check::<DescribeUserScramCredentialsRequest>,
        Api::DescribeQuorum => check::<DescribeQuorumRequest>,
        Api::DescribeProducers => check::<DescribeProducersRequest>,
        Api::ConsumerGroupDescribe => check::<ConsumerGroupDescribeRequest>,
        Api::DescribeTopicPartitions => check::<DescribeTopicPartitionsRequest>,
        Api::ElectLeaders => check::<admin::ElectLeadersRequest>,
        Api::AlterPartitionReassignments => check::<admin::AlterPartitionReassignmentsRequest>,
        Api::AlterUserScramCredentials => check::<acls::AlterUserScramCredentialsRequest>,
        Api::ShareGroupHeartbeat => check::<share::ShareGroupHeartbeatRequest>,
        Api::ShareGroupDescribe => check::<share::ShareGroupDescribeRequest>,
        Api::ShareFetch => check::<share::ShareFetchRequest>,
        Api::ShareAcknowledge => check::<share::ShareAcknowledgeRequest>,
        Api::DescribeShareGroupOffsets => check::<share::DescribeShareGroupOffsetsRequest>,
        Api::AlterShareGroupOffsets => check::<share::AlterShareGroupOffsetsRequest>,
        Api::DeleteShareGroupOffsets => check::<share::DeleteShareGroupOffsetsRequest>,
        // A rate can be NaN, which is not equal to itself.
        Api::AlterClientQuotas => return,
    };
    check(Bytes::copy_from_slice(content), version, api.is_flexible(version));
}

fn check<T: Value + PartialEq + std::fmt::Debug>(content: Bytes, version: i16, is_flexible: bool) {
    let Ok(request) = T::read(&mut Reader::new(content, version, is_flexible)) else { return };
    let mut written = Writer::new(version, is_flexible);
    request.write(&mut written);
    let mut again = Reader::new(written.finish().concat().into(), version, is_flexible);
    assert_eq!(T::read(&mut again), Ok(request));
    assert!(again.is_empty());
}
