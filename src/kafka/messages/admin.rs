//! The messages for the administration of topics and nodes.

use super::describe::NamedPartitions;
use crate::codec::{Malformed, Reader, Uuid, Value, Writer, messages};

messages! {
    // CreateTopicsRequest 19: versions 0 to 7, flexible from 5.
    CreateTopicsRequest {
        topics: Vec<CreatableTopic> = ..,
        timeout_ms: i32 = ..; 60000,
        validate_only: bool = 1..,
    }
    CreatableTopic {
        name: String = ..,
        num_partitions: i32 = ..,
        replication_factor: i16 = ..,
        assignments: Vec<CreatableReplicaAssignment> = ..,
        configs: Vec<CreatableTopicConfig> = ..,
    }
    CreatableReplicaAssignment {
        partition_index: i32 = ..,
        broker_ids: Vec<i32> = ..,
    }
    CreatableTopicConfig {
        name: String = ..,
        value: Option<String> = ..,
    }
    // CreateTopicsResponse 19: versions 0 to 7, flexible from 5.
    CreateTopicsResponse {
        throttle_time_ms: i32 = 2..,
        topics: Vec<CreatableTopicResult> = ..,
    }
    CreatableTopicResult {
        name: String = ..,
        topic_id: Uuid = 7..,
        error_code: i16 = ..,
        error_message: Option<String> = 1..,
        num_partitions: i32 = 5..; -1,
        replication_factor: i16 = 5..; -1,
        configs: Option<Vec<CreatableTopicConfigs>> = 5..,
    }
    CreatableTopicConfigs {
        name: String = 5..,
        value: Option<String> = 5..,
        read_only: bool = 5..,
        config_source: i8 = 5..; -1,
        is_sensitive: bool = 5..,
    }
    // DeleteTopicsRequest 20: versions 1 to 6, flexible from 4.
    DeleteTopicsRequest {
        topics: Vec<DeleteTopicState> = 6..,
        topic_names: Vec<String> = 1..=5,
        timeout_ms: i32 = ..,
    }
    DeleteTopicState {
        name: Option<String> = 6..,
        topic_id: Uuid = 6..,
    }
    // DeleteTopicsResponse 20: versions 1 to 6, flexible from 4.
    DeleteTopicsResponse {
        throttle_time_ms: i32 = ..,
        responses: Vec<DeletableTopicResult> = ..,
    }
    DeletableTopicResult {
        name: Option<String> = ..,
        topic_id: Uuid = 6..,
        error_code: i16 = ..,
        error_message: Option<String> = 5..,
    }
    // DeleteRecordsRequest 21: versions 0 to 2, flexible from 2.
    DeleteRecordsRequest {
        topics: Vec<DeleteRecordsTopic> = ..,
        timeout_ms: i32 = ..,
    }
    DeleteRecordsTopic {
        name: String = ..,
        partitions: Vec<DeleteRecordsPartition> = ..,
    }
    DeleteRecordsPartition {
        partition_index: i32 = ..,
        offset: i64 = ..,
    }
    // DeleteRecordsResponse 21: versions 0 to 2, flexible from 2.
    DeleteRecordsResponse {
        throttle_time_ms: i32 = ..,
        topics: Vec<DeleteRecordsTopicResult> = ..,
    }
    DeleteRecordsTopicResult {
        name: String = ..,
        partitions: Vec<DeleteRecordsPartitionResult> = ..,
    }
    DeleteRecordsPartitionResult {
        partition_index: i32 = ..,
        low_watermark: i64 = ..,
        error_code: i16 = ..,
    }
    // DescribeConfigsRequest 32: versions 1 to 4, flexible from 4.
    DescribeConfigsRequest {
        resources: Vec<DescribeConfigsResource> = ..,
        include_synonyms: bool = ..,
        include_documentation: bool = 3..,
    }
    DescribeConfigsResource {
        resource_type: i8 = ..,
        resource_name: String = ..,
        configuration_keys: Option<Vec<String>> = ..,
    }
    // DescribeConfigsResponse 32: versions 1 to 4, flexible from 4.
    DescribeConfigsResponse {
        throttle_time_ms: i32 = ..,
        results: Vec<DescribeConfigsResult> = ..,
    }
    DescribeConfigsResult {
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        resource_type: i8 = ..,
        resource_name: String = ..,
        configs: Vec<DescribeConfigsResourceResult> = ..,
    }
    DescribeConfigsResourceResult {
        name: String = ..,
        value: Option<String> = ..,
        read_only: bool = ..,
        config_source: i8 = ..; -1,
        is_sensitive: bool = ..,
        synonyms: Vec<DescribeConfigsSynonym> = ..,
        config_type: i8 = 3..,
        documentation: Option<String> = 3..,
    }
    DescribeConfigsSynonym {
        name: String = ..,
        value: Option<String> = ..,
        source: i8 = ..,
    }
    // AlterConfigsRequest 33: versions 0 to 2, flexible from 2.
    AlterConfigsRequest {
        resources: Vec<ReplacedConfigs> = ..,
        validate_only: bool = ..,
    }
    ReplacedConfigs {
        resource_type: i8 = ..,
        resource_name: String = ..,
        configs: Vec<CreatableTopicConfig> = ..,
    }
    // AlterConfigsResponse 33: versions 0 to 2, flexible from 2.
    // IncrementalAlterConfigsResponse 44: versions 0 to 1, flexible from 1.
    AlterConfigsResponse {
        throttle_time_ms: i32 = ..,
        responses: Vec<AlterConfigsResourceResponse> = ..,
    }
    AlterConfigsResourceResponse {
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        resource_type: i8 = ..,
        resource_name: String = ..,
    }
    // DescribeLogDirsRequest 35: versions 1 to 4, flexible from 2.
    DescribeLogDirsRequest {
        topics: Option<Vec<DescribableLogDirTopic>> = ..,
    }
    DescribableLogDirTopic {
        topic: String = ..,
        partitions: Vec<i32> = ..,
    }
    // DescribeLogDirsResponse 35: versions 1 to 4, flexible from 2.
    DescribeLogDirsResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = 3..,
        results: Vec<DescribeLogDirsResult> = ..,
    }
    DescribeLogDirsResult {
        error_code: i16 = ..,
        log_dir: String = ..,
        topics: Vec<DescribeLogDirsTopic> = ..,
        total_bytes: i64 = 4..; -1,
        usable_bytes: i64 = 4..; -1,
    }
    DescribeLogDirsTopic {
        name: String = ..,
        partitions: Vec<DescribeLogDirsPartition> = ..,
    }
    DescribeLogDirsPartition {
        partition_index: i32 = ..,
        partition_size: i64 = ..,
        offset_lag: i64 = ..,
        is_future_key: bool = ..,
    }
    // CreatePartitionsRequest 37: versions 0 to 3, flexible from 2.
    CreatePartitionsRequest {
        topics: Vec<CreatePartitionsTopic> = ..,
        timeout_ms: i32 = ..,
        validate_only: bool = ..,
    }
    CreatePartitionsTopic {
        name: String = ..,
        count: i32 = ..,
        assignments: Option<Vec<CreatePartitionsAssignment>> = ..,
    }
    CreatePartitionsAssignment {
        broker_ids: Vec<i32> = ..,
    }
    // CreatePartitionsResponse 37: versions 0 to 3, flexible from 2.
    CreatePartitionsResponse {
        throttle_time_ms: i32 = ..,
        results: Vec<CreatePartitionsTopicResult> = ..,
    }
    CreatePartitionsTopicResult {
        name: String = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
    }
    // ElectLeadersRequest 43: versions 0 to 2, flexible from 2.
    ElectLeadersRequest {
        election_type: i8 = 1..,
        topics: Option<Vec<NamedPartitions>> = ..,
        timeout_ms: i32 = ..,
    }
    // ElectLeadersResponse 43: versions 0 to 2, flexible from 2.
    ElectLeadersResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = 1..,
        topics: Vec<TopicResults> = ..,
    }
    TopicResults {
        name: String = ..,
        partitions: Vec<PartitionResult> = ..,
    }
    PartitionResult {
        partition_index: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
    }
    // AlterPartitionReassignmentsRequest 45: version 0, flexible.
    AlterPartitionReassignmentsRequest {
        timeout_ms: i32 = ..,
        topics: Vec<ReassignableTopic> = ..,
    }
    ReassignableTopic {
        name: String = ..,
        partitions: Vec<ReassignablePartition> = ..,
    }
    ReassignablePartition {
        partition_index: i32 = ..,
        replicas: Option<Vec<i32>> = ..,
    }
    // AlterPartitionReassignmentsResponse 45: version 0, flexible.
    AlterPartitionReassignmentsResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        topics: Vec<TopicResults> = ..,
    }
    // IncrementalAlterConfigsRequest 44: versions 0 to 1, flexible from 1.
    IncrementalAlterConfigsRequest {
        resources: Vec<AlterConfigsResource> = ..,
        validate_only: bool = ..,
    }
    AlterConfigsResource {
        resource_type: i8 = ..,
        resource_name: String = ..,
        configs: Vec<AlterableConfig> = ..,
    }
    AlterableConfig {
        name: String = ..,
        config_operation: i8 = ..,
        value: Option<String> = ..,
    }
}
