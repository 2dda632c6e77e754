//! The messages for transactions.

use crate::codec::{Malformed, Reader, Value, Writer, messages};

messages! {
    // AddPartitionsToTxnRequest 24: versions 0 to 3, flexible from 3.
    AddPartitionsToTxnRequest {
        transactional_id: String = ..,
        producer_id: i64 = ..,
        producer_epoch: i16 = ..,
        topics: Vec<AddPartitionsToTxnTopic> = ..,
    }
    AddPartitionsToTxnTopic {
        name: String = ..,
        partitions: Vec<i32> = ..,
    }
    // AddPartitionsToTxnResponse 24: versions 0 to 3, flexible from 3.
    AddPartitionsToTxnResponse {
        throttle_time_ms: i32 = ..,
        results_by_topic: Vec<AddPartitionsToTxnTopicResult> = ..,
    }
    AddPartitionsToTxnTopicResult {
        name: String = ..,
        results_by_partition: Vec<AddPartitionsToTxnPartitionResult> = ..,
    }
    AddPartitionsToTxnPartitionResult {
        partition_index: i32 = ..,
        partition_error_code: i16 = ..,
    }
    // AddOffsetsToTxnRequest 25: versions 0 to 3, flexible from 3.
    AddOffsetsToTxnRequest {
        transactional_id: String = ..,
        producer_id: i64 = ..,
        producer_epoch: i16 = ..,
        group_id: String = ..,
    }
    // AddOffsetsToTxnResponse 25: versions 0 to 3, flexible from 3.
    AddOffsetsToTxnResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
    }
    // EndTxnRequest 26: versions 0 to 3, flexible from 3.
    EndTxnRequest {
        transactional_id: String = ..,
        producer_id: i64 = ..,
        producer_epoch: i16 = ..,
        committed: bool = ..,
    }
    // EndTxnResponse 26: versions 0 to 3, flexible from 3.
    EndTxnResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
    }
    // TxnOffsetCommitRequest 28: versions 0 to 3, flexible from 3.
    TxnOffsetCommitRequest {
        transactional_id: String = ..,
        group_id: String = ..,
        producer_id: i64 = ..,
        producer_epoch: i16 = ..,
        generation_id_or_member_epoch: i32 = 3..; -1,
        member_id: String = 3..,
        group_instance_id: Option<String> = 3..,
        topics: Vec<TxnOffsetCommitRequestTopic> = ..,
    }
    TxnOffsetCommitRequestTopic {
        name: String = ..,
        partitions: Vec<TxnOffsetCommitRequestPartition> = ..,
    }
    TxnOffsetCommitRequestPartition {
        partition_index: i32 = ..,
        committed_offset: i64 = ..,
        committed_leader_epoch: i32 = 2..; -1,
        committed_metadata: Option<String> = ..,
    }
    // TxnOffsetCommitResponse 28: versions 0 to 3, flexible from 3.
    TxnOffsetCommitResponse {
        throttle_time_ms: i32 = ..,
        topics: Vec<TxnOffsetCommitResponseTopic> = ..,
    }
    TxnOffsetCommitResponseTopic {
        name: String = ..,
        partitions: Vec<TxnOffsetCommitResponsePartition> = ..,
    }
    TxnOffsetCommitResponsePartition {
        partition_index: i32 = ..,
        error_code: i16 = ..,
    }
    // DescribeTransactionsRequest 65: version 0, flexible from 0.
    DescribeTransactionsRequest {
        transactional_ids: Vec<String> = ..,
    }
    // DescribeTransactionsResponse 65: version 0, flexible from 0.
    DescribeTransactionsResponse {
        throttle_time_ms: i32 = ..,
        transaction_states: Vec<DescribedTransaction> = ..,
    }
    DescribedTransaction {
        error_code: i16 = ..,
        transactional_id: String = ..,
        transaction_state: String = ..,
        transaction_timeout_ms: i32 = ..,
        transaction_start_time_ms: i64 = ..,
        producer_id: i64 = ..,
        producer_epoch: i16 = ..,
        topics: Vec<DescribedTransactionTopic> = ..,
    }
    DescribedTransactionTopic {
        topic: String = ..,
        partitions: Vec<i32> = ..,
    }
    // ListTransactionsRequest 66: versions 0 to 1, flexible from 0.
    ListTransactionsRequest {
        state_filters: Vec<String> = ..,
        producer_id_filters: Vec<i64> = ..,
        duration_filter: i64 = 1..; -1,
    }
    // ListTransactionsResponse 66: versions 0 to 1, flexible from 0.
    ListTransactionsResponse {
        throttle_time_ms: i32 = ..,
        error_code: i16 = ..,
        unknown_state_filters: Vec<String> = ..,
        transaction_states: Vec<ListedTransaction> = ..,
    }
    ListedTransaction {
        transactional_id: String = ..,
        producer_id: i64 = ..,
        transaction_state: String = ..,
    }
}
