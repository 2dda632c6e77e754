//! The messages for consumer groups.

use crate::codec::{Bytes, Malformed, Reader, Uuid, Value, Writer, messages};

messages! {
    // FindCoordinatorRequest 10: versions 0 to 4, flexible from 3.
    FindCoordinatorRequest {
        key: String = 0..=3,
        key_type: i8 = 1..,
        coordinator_keys: Vec<String> = 4..,
    }
    // FindCoordinatorResponse 10: versions 0 to 4, flexible from 3.
    FindCoordinatorResponse {
        throttle_time_ms: i32 = 1..,
        error_code: i16 = 0..=3,
        error_message: Option<String> = 1..=3,
        node_id: i32 = 0..=3,
        host: String = 0..=3,
        port: i32 = 0..=3,
        coordinators: Vec<Coordinator> = 4..,
    }
    Coordinator {
        key: String = 4..,
        node_id: i32 = 4..,
        host: String = 4..,
        port: i32 = 4..,
        error_code: i16 = 4..,
        error_message: Option<String> = 4..,
    }
    // OffsetCommitRequest 8: versions 2 to 9, flexible from 8.
    OffsetCommitRequest {
        group_id: String = ..,
        generation_id_or_member_epoch: i32 = ..; -1,
        member_id: String = ..,
        group_instance_id: Option<String> = 7..,
        retention_time_ms: i64 = 2..=4; -1,
        topics: Vec<OffsetCommitRequestTopic> = ..,
    }
    OffsetCommitRequestTopic {
        name: String = ..,
        partitions: Vec<OffsetCommitRequestPartition> = ..,
    }
    OffsetCommitRequestPartition {
        partition_index: i32 = ..,
        committed_offset: i64 = ..,
        committed_leader_epoch: i32 = 6..; -1,
        committed_metadata: Option<String> = ..,
    }
    // OffsetCommitResponse 8: versions 2 to 9, flexible from 8.
    OffsetCommitResponse {
        throttle_time_ms: i32 = 3..,
        topics: Vec<OffsetCommitResponseTopic> = ..,
    }
    OffsetCommitResponseTopic {
        name: String = ..,
        partitions: Vec<OffsetCommitResponsePartition> = ..,
    }
    OffsetCommitResponsePartition {
        partition_index: i32 = ..,
        error_code: i16 = ..,
    }
    // OffsetFetchRequest 9: versions 1 to 9, flexible from 6.
    OffsetFetchRequest {
        group_id: String = 1..=7,
        topics: Option<Vec<OffsetFetchRequestTopic>> = 1..=7,
        groups: Vec<OffsetFetchRequestGroup> = 8..,
        require_stable: bool = 7..,
    }
    OffsetFetchRequestTopic {
        name: String = 1..=7,
        partition_indexes: Vec<i32> = 1..=7,
    }
    OffsetFetchRequestGroup {
        group_id: String = 8..,
        member_id: Option<String> = 9..,
        member_epoch: i32 = 9..; -1,
        topics: Option<Vec<OffsetFetchRequestTopics>> = 8..,
    }
    OffsetFetchRequestTopics {
        name: String = 8..,
        partition_indexes: Vec<i32> = 8..,
    }
    // OffsetFetchResponse 9: versions 1 to 9, flexible from 6.
    OffsetFetchResponse {
        throttle_time_ms: i32 = 3..,
        topics: Vec<OffsetFetchResponseTopic> = 1..=7,
        error_code: i16 = 2..=7,
        groups: Vec<OffsetFetchResponseGroup> = 8..,
    }
    OffsetFetchResponseTopic {
        name: String = 1..=7,
        partitions: Vec<OffsetFetchResponsePartition> = 1..=7,
    }
    OffsetFetchResponsePartition {
        partition_index: i32 = 1..=7,
        committed_offset: i64 = 1..=7,
        committed_leader_epoch: i32 = 5..=7; -1,
        metadata: Option<String> = 1..=7,
        error_code: i16 = 1..=7,
    }
    OffsetFetchResponseGroup {
        group_id: String = 8..,
        topics: Vec<OffsetFetchResponseTopics> = 8..,
        error_code: i16 = 8..,
    }
    OffsetFetchResponseTopics {
        name: String = 8..,
        partitions: Vec<OffsetFetchResponsePartitions> = 8..,
    }
    OffsetFetchResponsePartitions {
        partition_index: i32 = 8..,
        committed_offset: i64 = 8..,
        committed_leader_epoch: i32 = 8..; -1,
        metadata: Option<String> = 8..,
        error_code: i16 = 8..,
    }
    // JoinGroupRequest 11: versions 0 to 9, flexible from 6.
    JoinGroupRequest {
        group_id: String = ..,
        session_timeout_ms: i32 = ..,
        rebalance_timeout_ms: i32 = 1..; -1,
        member_id: String = ..,
        group_instance_id: Option<String> = 5..,
        protocol_type: String = ..,
        protocols: Vec<JoinGroupRequestProtocol> = ..,
        reason: Option<String> = 8..,
    }
    JoinGroupRequestProtocol {
        name: String = ..,
        metadata: Bytes = ..,
    }
    // JoinGroupResponse 11: versions 0 to 9, flexible from 6.
    JoinGroupResponse {
        throttle_time_ms: i32 = 2..,
        error_code: i16 = ..,
        generation_id: i32 = ..; -1,
        protocol_type: Option<String> = 7..,
        protocol_name: Option<String> = ..,
        leader: String = ..,
        skip_assignment: bool = 9..,
        member_id: String = ..,
        members: Vec<JoinGroupResponseMember> = ..,
    }
    JoinGroupResponseMember {
        member_id: String = ..,
        group_instance_id: Option<String> = 5..,
        metadata: Bytes = ..,
    }
    // HeartbeatRequest 12: versions 0 to 4, flexible from 4.
    HeartbeatRequest {
        group_id: String = ..,
        generation_id: i32 = ..,
        member_id: String = ..,
        group_instance_id: Option<String> = 3..,
    }
    // HeartbeatResponse 12: versions 0 to 4, flexible from 4.
    HeartbeatResponse {
        throttle_time_ms: i32 = 1..,
        error_code: i16 = ..,
    }
    // LeaveGroupRequest 13: versions 0 to 5, flexible from 4.
    LeaveGroupRequest {
        group_id: String = ..,
        member_id: String = 0..=2,
        members: Vec<MemberIdentity> = 3..,
    }
    MemberIdentity {
        member_id: String = 3..,
        group_instance_id: Option<String> = 3..,
        reason: Option<String> = 5..,
    }
    // LeaveGroupResponse 13: versions 0 to 5, flexible from 4.
    LeaveGroupResponse {
        throttle_time_ms: i32 = 1..,
        error_code: i16 = ..,
        members: Vec<MemberResponse> = 3..,
    }
    MemberResponse {
        member_id: String = 3..,
        group_instance_id: Option<String> = 3..,
        error_code: i16 = 3..,
    }
    // SyncGroupRequest 14: versions 0 to 5, flexible from 4.
    SyncGroupRequest {
        group_id: String = ..,
        generation_id: i32 = ..,
        member_id: String = ..,
        group_instance_id: Option<String> = 3..,
        protocol_type: Option<String> = 5..,
        protocol_name: Option<String> = 5..,
        assignments: Vec<SyncGroupRequestAssignment> = ..,
    }
    SyncGroupRequestAssignment {
        member_id: String = ..,
        assignment: Bytes = ..,
    }
    // SyncGroupResponse 14: versions 0 to 5, flexible from 4.
    SyncGroupResponse {
        throttle_time_ms: i32 = 1..,
        error_code: i16 = ..,
        protocol_type: Option<String> = 5..,
        protocol_name: Option<String> = 5..,
        assignment: Bytes = ..,
    }
    // DescribeGroupsRequest 15: versions 0 to 5, flexible from 5.
    DescribeGroupsRequest {
        groups: Vec<String> = ..,
        include_authorized_operations: bool = 3..,
    }
    // DescribeGroupsResponse 15: versions 0 to 5, flexible from 5.
    DescribeGroupsResponse {
        throttle_time_ms: i32 = 1..,
        groups: Vec<DescribedGroup> = ..,
    }
    DescribedGroup {
        error_code: i16 = ..,
        group_id: String = ..,
        group_state: String = ..,
        protocol_type: String = ..,
        protocol_data: String = ..,
        members: Vec<DescribedGroupMember> = ..,
        authorized_operations: i32 = 3..; -2147483648,
    }
    DescribedGroupMember {
        member_id: String = ..,
        group_instance_id: Option<String> = 4..,
        client_id: String = ..,
        client_host: String = ..,
        member_metadata: Bytes = ..,
        member_assignment: Bytes = ..,
    }
    // ListGroupsRequest 16: versions 0 to 5, flexible from 3.
    ListGroupsRequest {
        states_filter: Vec<String> = 4..,
        types_filter: Vec<String> = 5..,
    }
    // ListGroupsResponse 16: versions 0 to 5, flexible from 3.
    ListGroupsResponse {
        throttle_time_ms: i32 = 1..,
        error_code: i16 = ..,
        groups: Vec<ListedGroup> = ..,
    }
    ListedGroup {
        group_id: String = ..,
        protocol_type: String = ..,
        group_state: String = 4..,
        group_type: String = 5..,
    }
    // DeleteGroupsRequest 42: versions 0 to 2, flexible from 2.
    DeleteGroupsRequest {
        groups_names: Vec<String> = ..,
    }
    // DeleteGroupsResponse 42: versions 0 to 2, flexible from 2.
    DeleteGroupsResponse {
        throttle_time_ms: i32 = ..,
        results: Vec<DeletableGroupResult> = ..,
    }
    DeletableGroupResult {
        group_id: String = ..,
        error_code: i16 = ..,
    }
    // OffsetDeleteRequest 47: versions 0 to 0.
    OffsetDeleteRequest {
        group_id: String = ..,
        topics: Vec<OffsetDeleteRequestTopic> = ..,
    }
    OffsetDeleteRequestTopic {
        name: String = ..,
        partitions: Vec<OffsetDeleteRequestPartition> = ..,
    }
    OffsetDeleteRequestPartition {
        partition_index: i32 = ..,
    }
    // OffsetDeleteResponse 47: versions 0 to 0.
    OffsetDeleteResponse {
        error_code: i16 = ..,
        throttle_time_ms: i32 = ..,
        topics: Vec<OffsetDeleteResponseTopic> = ..,
    }
    OffsetDeleteResponseTopic {
        name: String = ..,
        partitions: Vec<OffsetDeleteResponsePartition> = ..,
    }
    OffsetDeleteResponsePartition {
        partition_index: i32 = ..,
        error_code: i16 = ..,
    }
    // ConsumerGroupHeartbeatRequest 68: versions 0 to 1, flexible from 0.
    ConsumerGroupHeartbeatRequest {
        group_id: String = ..,
        member_id: String = ..,
        member_epoch: i32 = ..,
        instance_id: Option<String> = ..,
        rack_id: Option<String> = ..,
        rebalance_timeout_ms: i32 = ..; -1,
        subscribed_topic_names: Option<Vec<String>> = ..,
        subscribed_topic_regex: Option<String> = 1..,
        server_assignor: Option<String> = ..,
        topic_partitions: Option<Vec<TopicPartitions>> = ..,
    }
    TopicPartitions {
        topic_id: Uuid = ..,
        partitions: Vec<i32> = ..,
    }
    // ConsumerGroupHeartbeatResponse 68: versions 0 to 1, flexible from 0.
    ConsumerGroupHeartbeatResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        member_id: Option<String> = ..,
        member_epoch: i32 = ..,
        heartbeat_interval_ms: i32 = ..,
        assignment: Option<HeartbeatAssignment> = ..,
    }
    HeartbeatAssignment {
        topic_partitions: Vec<TopicPartitions> = ..,
    }
    // The subscription of a consumer. More fields follow, which the server does not need.
    Subscription {
        version: i16 = ..,
        topics: Vec<String> = ..,
    }
    // The assignment of a consumer.
    ConsumerAssignment {
        version: i16 = ..,
        topics: Vec<AssignedTopic> = ..,
        user_data: Option<Bytes> = ..,
    }
    AssignedTopic {
        name: String = ..,
        partitions: Vec<i32> = ..,
    }
}
