//! The messages with which tools look at a cluster. None of them changes anything.

use crate::codec::{Malformed, Reader, Uuid, Value, Writer, messages};

messages! {
    // ListPartitionReassignmentsRequest 46: version 0, flexible.
    ListPartitionReassignmentsRequest {
        timeout_ms: i32 = ..,
        topics: Option<Vec<NamedPartitions>> = ..,
    }
    NamedPartitions {
        name: String = ..,
        partition_indexes: Vec<i32> = ..,
    }
    // ListPartitionReassignmentsResponse 46: version 0, flexible.
    ListPartitionReassignmentsResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        topics: Vec<TopicReassignments> = ..,
    }
    TopicReassignments {
        name: String = ..,
        partitions: Vec<Reassignment> = ..,
    }
    Reassignment {
        partition_index: i32 = ..,
        replicas: Vec<i32> = ..,
        adding_replicas: Vec<i32> = ..,
        removing_replicas: Vec<i32> = ..,
    }
    // DescribeClientQuotasRequest 48: versions 0 to 1, flexible from 1.
    DescribeClientQuotasRequest {
        components: Vec<QuotaFilter> = ..,
        strict: bool = ..,
    }
    QuotaFilter {
        entity_type: String = ..,
        match_type: i8 = ..,
        r#match: Option<String> = ..,
    }
    // DescribeClientQuotasResponse 48: versions 0 to 1, flexible from 1.
    DescribeClientQuotasResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        entries: Option<Vec<QuotaEntry>> = ..,
    }
    QuotaEntry {
        entity: Vec<QuotaEntity> = ..,
        values: Vec<QuotaValue> = ..,
    }
    QuotaEntity {
        entity_type: String = ..,
        entity_name: Option<String> = ..,
    }
    QuotaValue {
        key: String = ..,
        value: f64 = ..,
    }
    // DescribeUserScramCredentialsRequest 50: version 0, flexible.
    DescribeUserScramCredentialsRequest {
        users: Option<Vec<Named>> = ..,
    }
    Named {
        name: String = ..,
    }
    // DescribeUserScramCredentialsResponse 50: version 0, flexible.
    DescribeUserScramCredentialsResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        results: Vec<ScramCredentials> = ..,
    }
    ScramCredentials {
        user: String = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        credential_infos: Vec<ScramCredential> = ..,
    }
    ScramCredential {
        mechanism: i8 = ..,
        iterations: i32 = ..,
    }
    // DescribeQuorumRequest 55: versions 0 to 1, flexible from 0.
    DescribeQuorumRequest {
        topics: Vec<QuorumRequestTopic> = ..,
    }
    QuorumRequestTopic {
        topic_name: String = ..,
        partitions: Vec<QuorumRequestPartition> = ..,
    }
    QuorumRequestPartition {
        partition_index: i32 = ..,
    }
    // DescribeQuorumResponse 55: versions 0 to 1, flexible from 0.
    DescribeQuorumResponse {
        error_code: i16 = ..,
        topics: Vec<QuorumTopic> = ..,
    }
    QuorumTopic {
        topic_name: String = ..,
        partitions: Vec<Quorum> = ..,
    }
    Quorum {
        partition_index: i32 = ..,
        error_code: i16 = ..,
        leader_id: i32 = ..,
        leader_epoch: i32 = ..,
        high_watermark: i64 = ..,
        current_voters: Vec<QuorumReplica> = ..,
        observers: Vec<QuorumReplica> = ..,
    }
    QuorumReplica {
        replica_id: i32 = ..,
        log_end_offset: i64 = ..,
        last_fetch_timestamp: i64 = 1..; -1,
        last_caught_up_timestamp: i64 = 1..; -1,
    }
    // DescribeProducersRequest 61: version 0, flexible.
    DescribeProducersRequest {
        topics: Vec<NamedPartitions> = ..,
    }
    // DescribeProducersResponse 61: version 0, flexible.
    DescribeProducersResponse {
        throttle_time_ms: i32 = ..,
        topics: Vec<TopicProducers> = ..,
    }
    TopicProducers {
        name: String = ..,
        partitions: Vec<PartitionProducers> = ..,
    }
    PartitionProducers {
        partition_index: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        active_producers: Vec<ActiveProducer> = ..,
    }
    ActiveProducer {
        producer_id: i64 = ..,
        producer_epoch: i32 = ..,
        last_sequence: i32 = ..,
        last_timestamp: i64 = ..,
        coordinator_epoch: i32 = ..,
        current_txn_start_offset: i64 = ..,
    }
    // ConsumerGroupDescribeRequest 69: versions 0 to 1, flexible from 0.
    ConsumerGroupDescribeRequest {
        group_ids: Vec<String> = ..,
        include_authorized_operations: bool = ..,
    }
    // ConsumerGroupDescribeResponse 69: versions 0 to 1, flexible from 0.
    ConsumerGroupDescribeResponse {
        throttle_time_ms: i32 = ..,
        groups: Vec<ConsumerGroup> = ..,
    }
    ConsumerGroup {
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        group_id: String = ..,
        group_state: String = ..,
        group_epoch: i32 = ..,
        assignment_epoch: i32 = ..,
        assignor_name: String = ..,
        members: Vec<ConsumerGroupMember> = ..,
        authorized_operations: i32 = ..; -2147483648,
    }
    ConsumerGroupMember {
        member_id: String = ..,
        instance_id: Option<String> = ..,
        rack_id: Option<String> = ..,
        member_epoch: i32 = ..,
        client_id: String = ..,
        client_host: String = ..,
        subscribed_topic_names: Vec<String> = ..,
        subscribed_topic_regex: Option<String> = ..,
        assignment: MemberAssignment = ..,
        target_assignment: MemberAssignment = ..,
        member_type: i8 = 1..; -1,
    }
    MemberAssignment {
        topic_partitions: Vec<AssignedPartitions> = ..,
    }
    AssignedPartitions {
        topic_id: Uuid = ..,
        topic_name: String = ..,
        partitions: Vec<i32> = ..,
    }
    // DescribeTopicPartitionsRequest 75: version 0, flexible.
    DescribeTopicPartitionsRequest {
        topics: Vec<Named> = ..,
        response_partition_limit: i32 = ..; 2000,
        cursor: Option<Cursor> = ..,
    }
    Cursor {
        topic_name: String = ..,
        partition_index: i32 = ..,
    }
    // DescribeTopicPartitionsResponse 75: version 0, flexible.
    DescribeTopicPartitionsResponse {
        throttle_time_ms: i32 = ..,
        topics: Vec<PagedTopic> = ..,
        next_cursor: Option<Cursor> = ..,
    }
    PagedTopic {
        error_code: i16 = ..,
        name: Option<String> = ..,
        topic_id: Uuid = ..,
        is_internal: bool = ..,
        partitions: Vec<PagedPartition> = ..,
        topic_authorized_operations: i32 = ..; -2147483648,
    }
    PagedPartition {
        error_code: i16 = ..,
        partition_index: i32 = ..,
        leader_id: i32 = ..,
        leader_epoch: i32 = ..; -1,
        replica_nodes: Vec<i32> = ..,
        isr_nodes: Vec<i32> = ..,
        eligible_leader_replicas: Option<Vec<i32>> = ..,
        last_known_elr: Option<Vec<i32>> = ..,
        offline_replicas: Vec<i32> = ..,
    }
}
