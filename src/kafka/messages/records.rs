//! The messages for records: produce and fetch, and the requests that clients need for them. The
//! number behind the name of a request is its key.

use crate::codec::{Bytes, Malformed, Reader, Uuid, Value, Writer, messages};

messages! {
    // ProduceRequest 0: versions 3 to 11, flexible from 9.
    ProduceRequest {
        transactional_id: Option<String> = ..,
        acks: i16 = ..,
        timeout_ms: i32 = ..,
        topic_data: Vec<TopicProduceData> = ..,
    }
    TopicProduceData {
        name: String = ..,
        partition_data: Vec<PartitionProduceData> = ..,
    }
    PartitionProduceData {
        index: i32 = ..,
        records: Option<Bytes> = ..,
    }
    // ProduceResponse 0: versions 3 to 11, flexible from 9.
    ProduceResponse {
        responses: Vec<TopicProduceResponse> = ..,
        throttle_time_ms: i32 = ..,
        node_endpoints: Vec<NodeEndpoint> = 10.. => 0,
    }
    TopicProduceResponse {
        name: String = ..,
        partition_responses: Vec<PartitionProduceResponse> = ..,
    }
    PartitionProduceResponse {
        index: i32 = ..,
        error_code: i16 = ..,
        base_offset: i64 = ..,
        log_append_time_ms: i64 = ..; -1,
        log_start_offset: i64 = 5..; -1,
        record_errors: Vec<BatchIndexAndErrorMessage> = 8..,
        error_message: Option<String> = 8..,
        current_leader: Option<LeaderIdAndEpoch> = 10.. => 0,
    }
    BatchIndexAndErrorMessage {
        batch_index: i32 = 8..,
        batch_index_error_message: Option<String> = 8..,
    }
    LeaderIdAndEpoch {
        leader_id: i32 = ..; -1,
        leader_epoch: i32 = ..; -1,
    }
    NodeEndpoint {
        node_id: i32 = ..,
        host: String = ..,
        port: i32 = ..,
        rack: Option<String> = ..,
    }
    // FetchRequest 1: versions 4 to 16, flexible from 12.
    FetchRequest {
        replica_id: i32 = 4..=14; -1,
        max_wait_ms: i32 = ..,
        min_bytes: i32 = ..,
        max_bytes: i32 = ..; 0x7fffffff,
        isolation_level: i8 = ..,
        session_id: i32 = 7..,
        session_epoch: i32 = 7..; -1,
        topics: Vec<FetchTopic> = ..,
        forgotten_topics_data: Vec<ForgottenTopic> = 7..,
        rack_id: String = 11..,
    }
    FetchTopic {
        topic: String = 4..=12,
        topic_id: Uuid = 13..,
        partitions: Vec<FetchPartition> = ..,
    }
    FetchPartition {
        partition: i32 = ..,
        current_leader_epoch: i32 = 9..; -1,
        fetch_offset: i64 = ..,
        last_fetched_epoch: i32 = 12..; -1,
        log_start_offset: i64 = 5..; -1,
        partition_max_bytes: i32 = ..,
    }
    ForgottenTopic {
        topic: String = 7..=12,
        topic_id: Uuid = 13..,
        partitions: Vec<i32> = 7..,
    }
    // FetchResponse 1: versions 4 to 16, flexible from 12.
    FetchResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = 7..,
        session_id: i32 = 7..,
        responses: Vec<FetchableTopicResponse> = ..,
        node_endpoints: Vec<NodeEndpoint> = 16.. => 0,
    }
    FetchableTopicResponse {
        topic: String = 4..=12,
        topic_id: Uuid = 13..,
        partitions: Vec<PartitionData> = ..,
    }
    PartitionData {
        partition_index: i32 = ..,
        error_code: i16 = ..,
        high_watermark: i64 = ..,
        last_stable_offset: i64 = ..; -1,
        log_start_offset: i64 = 5..; -1,
        current_leader: Option<LeaderIdAndEpoch> = 12.. => 1,
        aborted_transactions: Option<Vec<AbortedTransaction>> = ..,
        preferred_read_replica: i32 = 11..; -1,
        records: Option<Bytes> = ..,
    }
    AbortedTransaction {
        producer_id: i64 = ..,
        first_offset: i64 = ..,
    }
    // ListOffsetsRequest 2: versions 1 to 8, flexible from 6.
    ListOffsetsRequest {
        replica_id: i32 = ..,
        isolation_level: i8 = 2..,
        topics: Vec<ListOffsetsTopic> = ..,
    }
    ListOffsetsTopic {
        name: String = ..,
        partitions: Vec<ListOffsetsPartition> = ..,
    }
    ListOffsetsPartition {
        partition_index: i32 = ..,
        current_leader_epoch: i32 = 4..; -1,
        timestamp: i64 = ..,
    }
    // ListOffsetsResponse 2: versions 1 to 8, flexible from 6.
    ListOffsetsResponse {
        throttle_time_ms: i32 = 2..,
        topics: Vec<ListOffsetsTopicResponse> = ..,
    }
    ListOffsetsTopicResponse {
        name: String = ..,
        partitions: Vec<ListOffsetsPartitionResponse> = ..,
    }
    ListOffsetsPartitionResponse {
        partition_index: i32 = ..,
        error_code: i16 = ..,
        timestamp: i64 = ..; -1,
        offset: i64 = ..; -1,
        leader_epoch: i32 = 4..; -1,
    }
    // OffsetForLeaderEpochRequest 23: versions 2 to 4, flexible from 4.
    OffsetForLeaderEpochRequest {
        replica_id: i32 = 3..; -2,
        topics: Vec<OffsetForLeaderTopic> = ..,
    }
    OffsetForLeaderTopic {
        topic: String = ..,
        partitions: Vec<OffsetForLeaderPartition> = ..,
    }
    OffsetForLeaderPartition {
        partition: i32 = ..,
        current_leader_epoch: i32 = ..; -1,
        leader_epoch: i32 = ..,
    }
    // OffsetForLeaderEpochResponse 23: versions 2 to 4, flexible from 4.
    OffsetForLeaderEpochResponse {
        throttle_time_ms: i32 = ..,
        topics: Vec<OffsetForLeaderTopicResult> = ..,
    }
    OffsetForLeaderTopicResult {
        topic: String = ..,
        partitions: Vec<EpochEndOffset> = ..,
    }
    EpochEndOffset {
        error_code: i16 = ..,
        partition: i32 = ..,
        leader_epoch: i32 = ..; -1,
        end_offset: i64 = ..; -1,
    }
    // MetadataRequest 3: versions 0 to 12, flexible from 9.
    MetadataRequest {
        topics: Option<Vec<MetadataRequestTopic>> = ..,
        allow_auto_topic_creation: bool = 4..; true,
        include_cluster_authorized_operations: bool = 8..=10,
        include_topic_authorized_operations: bool = 8..,
    }
    MetadataRequestTopic {
        topic_id: Uuid = 10..,
        name: Option<String> = ..,
    }
    // MetadataResponse 3: versions 0 to 12, flexible from 9.
    MetadataResponse {
        throttle_time_ms: i32 = 3..,
        brokers: Vec<MetadataResponseBroker> = ..,
        cluster_id: Option<String> = 2..,
        controller_id: i32 = 1..; -1,
        topics: Vec<MetadataResponseTopic> = ..,
        cluster_authorized_operations: i32 = 8..=10; -2147483648,
    }
    MetadataResponseBroker {
        node_id: i32 = ..,
        host: String = ..,
        port: i32 = ..,
        rack: Option<String> = 1..,
    }
    MetadataResponseTopic {
        error_code: i16 = ..,
        name: Option<String> = ..,
        topic_id: Uuid = 10..,
        is_internal: bool = 1..,
        partitions: Vec<MetadataResponsePartition> = ..,
        topic_authorized_operations: i32 = 8..; -2147483648,
    }
    MetadataResponsePartition {
        error_code: i16 = ..,
        partition_index: i32 = ..,
        leader_id: i32 = ..,
        leader_epoch: i32 = 7..; -1,
        replica_nodes: Vec<i32> = ..,
        isr_nodes: Vec<i32> = ..,
        offline_replicas: Vec<i32> = 5..,
    }
    // DescribeClusterRequest 60: versions 0 to 1, flexible from 0.
    DescribeClusterRequest {
        include_cluster_authorized_operations: bool = ..,
        endpoint_type: i8 = 1..; 1,
    }
    // DescribeClusterResponse 60: versions 0 to 1, flexible from 0.
    DescribeClusterResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        endpoint_type: i8 = 1..; 1,
        cluster_id: String = ..,
        controller_id: i32 = ..; -1,
        brokers: Vec<NodeEndpoint> = ..,
        cluster_authorized_operations: i32 = ..; -2147483648,
    }
    // InitProducerIdRequest 22: versions 0 to 4, flexible from 2.
    InitProducerIdRequest {
        transactional_id: Option<String> = ..,
        transaction_timeout_ms: i32 = ..,
        producer_id: i64 = 3..; -1,
        producer_epoch: i16 = 3..; -1,
    }
    // InitProducerIdResponse 22: versions 0 to 4, flexible from 2.
    InitProducerIdResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        producer_id: i64 = ..; -1,
        producer_epoch: i16 = ..,
    }
}
