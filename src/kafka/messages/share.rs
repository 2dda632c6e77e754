//! The messages of share groups. The number behind the name of a request is its key.

use super::admin::PartitionResult;
use super::describe::{MemberAssignment, Named, NamedPartitions};
use super::groups::{HeartbeatAssignment, TopicPartitions};
use super::records::{LeaderIdAndEpoch, NodeEndpoint};
use crate::codec::{Bytes, Malformed, Reader, Uuid, Value, Writer, messages};

messages! {
    // ShareGroupHeartbeatRequest 76: version 1, flexible.
    ShareGroupHeartbeatRequest {
        group_id: String = ..,
        member_id: String = ..,
        member_epoch: i32 = ..,
        rack_id: Option<String> = ..,
        subscribed_topic_names: Option<Vec<String>> = ..,
    }
    // ShareGroupHeartbeatResponse 76: version 1, flexible.
    ShareGroupHeartbeatResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        member_id: Option<String> = ..,
        member_epoch: i32 = ..,
        heartbeat_interval_ms: i32 = ..,
        assignment: Option<HeartbeatAssignment> = ..,
    }
    // ShareGroupDescribeRequest 77: version 1, flexible.
    ShareGroupDescribeRequest {
        group_ids: Vec<String> = ..,
        include_authorized_operations: bool = ..,
    }
    // ShareGroupDescribeResponse 77: version 1, flexible.
    ShareGroupDescribeResponse {
        throttle_time_ms: i32 = ..,
        groups: Vec<ShareGroup> = ..,
    }
    ShareGroup {
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        group_id: String = ..,
        group_state: String = ..,
        group_epoch: i32 = ..,
        assignment_epoch: i32 = ..,
        assignor_name: String = ..,
        members: Vec<ShareGroupMember> = ..,
        authorized_operations: i32 = ..; -2147483648,
    }
    ShareGroupMember {
        member_id: String = ..,
        rack_id: Option<String> = ..,
        member_epoch: i32 = ..,
        client_id: String = ..,
        client_host: String = ..,
        subscribed_topic_names: Vec<String> = ..,
        assignment: MemberAssignment = ..,
    }
    // ShareFetchRequest 78: versions 1 to 2, flexible.
    ShareFetchRequest {
        group_id: Option<String> = ..,
        member_id: Option<String> = ..,
        share_session_epoch: i32 = ..,
        max_wait_ms: i32 = ..,
        min_bytes: i32 = ..,
        max_bytes: i32 = ..; 0x7fffffff,
        max_records: i32 = ..,
        batch_size: i32 = ..,
        share_acquire_mode: i8 = 2..,
        is_renew_ack: bool = 2..,
        topics: Vec<ShareTopic> = ..,
        forgotten_topics_data: Vec<TopicPartitions> = ..,
    }
    ShareTopic {
        topic_id: Uuid = ..,
        partitions: Vec<SharePartition> = ..,
    }
    SharePartition {
        partition_index: i32 = ..,
        acknowledgement_batches: Vec<AcknowledgementBatch> = ..,
    }
    AcknowledgementBatch {
        first_offset: i64 = ..,
        last_offset: i64 = ..,
        acknowledge_types: Vec<i8> = ..,
    }
    // ShareFetchResponse 78: versions 1 to 2, flexible.
    ShareFetchResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        acquisition_lock_timeout_ms: i32 = ..,
        responses: Vec<ShareFetchedTopic> = ..,
        node_endpoints: Vec<NodeEndpoint> = ..,
    }
    ShareFetchedTopic {
        topic_id: Uuid = ..,
        partitions: Vec<ShareFetchedPartition> = ..,
    }
    ShareFetchedPartition {
        partition_index: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        acknowledge_error_code: i16 = ..,
        acknowledge_error_message: Option<String> = ..,
        current_leader: LeaderIdAndEpoch = ..,
        records: Bytes = ..,
        acquired_records: Vec<AcquiredRecords> = ..,
    }
    AcquiredRecords {
        first_offset: i64 = ..,
        last_offset: i64 = ..,
        delivery_count: i16 = ..,
    }
    // ShareAcknowledgeRequest 79: versions 1 to 2, flexible.
    ShareAcknowledgeRequest {
        group_id: Option<String> = ..,
        member_id: Option<String> = ..,
        share_session_epoch: i32 = ..,
        is_renew_ack: bool = 2..,
        topics: Vec<ShareTopic> = ..,
    }
    // ShareAcknowledgeResponse 79: versions 1 to 2, flexible.
    ShareAcknowledgeResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        acquisition_lock_timeout_ms: i32 = 2..,
        responses: Vec<ShareAcknowledgedTopic> = ..,
        node_endpoints: Vec<NodeEndpoint> = ..,
    }
    ShareAcknowledgedTopic {
        topic_id: Uuid = ..,
        partitions: Vec<ShareAcknowledgedPartition> = ..,
    }
    ShareAcknowledgedPartition {
        partition_index: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        current_leader: LeaderIdAndEpoch = ..,
    }
    // DescribeShareGroupOffsetsRequest 90: versions 0 to 1, flexible.
    DescribeShareGroupOffsetsRequest {
        groups: Vec<WantedShareOffsets> = ..,
    }
    WantedShareOffsets {
        group_id: String = ..,
        topics: Option<Vec<NamedPartitions>> = ..,
    }
    // DescribeShareGroupOffsetsResponse 90: versions 0 to 1, flexible.
    DescribeShareGroupOffsetsResponse {
        throttle_time_ms: i32 = ..,
        groups: Vec<ShareGroupOffsets> = ..,
    }
    ShareGroupOffsets {
        group_id: String = ..,
        topics: Vec<ShareTopicOffsets> = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
    }
    ShareTopicOffsets {
        topic_name: String = ..,
        topic_id: Uuid = ..,
        partitions: Vec<SharePartitionOffset> = ..,
    }
    SharePartitionOffset {
        partition_index: i32 = ..,
        start_offset: i64 = ..; -1,
        leader_epoch: i32 = ..; -1,
        lag: i64 = 1..; -1,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
    }
    // AlterShareGroupOffsetsRequest 91: version 0, flexible.
    AlterShareGroupOffsetsRequest {
        group_id: String = ..,
        topics: Vec<NewShareOffsets> = ..,
    }
    NewShareOffsets {
        topic_name: String = ..,
        partitions: Vec<NewShareOffset> = ..,
    }
    NewShareOffset {
        partition_index: i32 = ..,
        start_offset: i64 = ..,
    }
    // AlterShareGroupOffsetsResponse 91: version 0, flexible.
    AlterShareGroupOffsetsResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        responses: Vec<AlteredShareTopic> = ..,
    }
    AlteredShareTopic {
        topic_name: String = ..,
        topic_id: Uuid = ..,
        partitions: Vec<PartitionResult> = ..,
    }
    // DeleteShareGroupOffsetsRequest 92: version 0, flexible.
    DeleteShareGroupOffsetsRequest {
        group_id: String = ..,
        topics: Vec<Named> = ..,
    }
    // DeleteShareGroupOffsetsResponse 92: version 0, flexible.
    DeleteShareGroupOffsetsResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        responses: Vec<DeletedShareTopic> = ..,
    }
    DeletedShareTopic {
        topic_name: String = ..,
        topic_id: Uuid = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
    }
}
