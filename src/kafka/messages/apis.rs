//! The requests that the server answers, with their versions.
//!
//! Clients choose the highest version that both sides know. Some clients refuse to work with
//! brokers whose highest versions are lower than these.

use std::ops::RangeInclusive;

use crate::codec::{Bytes, Malformed, Reader, Value, Writer, messages};

/// A kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Api {
    Produce = 0,
    Fetch = 1,
    ListOffsets = 2,
    Metadata = 3,
    OffsetCommit = 8,
    OffsetFetch = 9,
    FindCoordinator = 10,
    JoinGroup = 11,
    Heartbeat = 12,
    LeaveGroup = 13,
    SyncGroup = 14,
    DescribeGroups = 15,
    ListGroups = 16,
    SaslHandshake = 17,
    ApiVersions = 18,
    CreateTopics = 19,
    DeleteTopics = 20,
    DeleteRecords = 21,
    InitProducerId = 22,
    OffsetForLeaderEpoch = 23,
    AddPartitionsToTxn = 24,
    AddOffsetsToTxn = 25,
    EndTxn = 26,
    TxnOffsetCommit = 28,
    DescribeAcls = 29,
    CreateAcls = 30,
    DeleteAcls = 31,
    DescribeConfigs = 32,
    AlterConfigs = 33,
    DescribeLogDirs = 35,
    SaslAuthenticate = 36,
    CreatePartitions = 37,
    DeleteGroups = 42,
    ElectLeaders = 43,
    IncrementalAlterConfigs = 44,
    AlterPartitionReassignments = 45,
    ListPartitionReassignments = 46,
    OffsetDelete = 47,
    DescribeClientQuotas = 48,
    AlterClientQuotas = 49,
    DescribeUserScramCredentials = 50,
    AlterUserScramCredentials = 51,
    DescribeQuorum = 55,
    DescribeCluster = 60,
    DescribeProducers = 61,
    DescribeTransactions = 65,
    ListTransactions = 66,
    ConsumerGroupHeartbeat = 68,
    ConsumerGroupDescribe = 69,
    DescribeTopicPartitions = 75,
    ShareGroupHeartbeat = 76,
    ShareGroupDescribe = 77,
    ShareFetch = 78,
    ShareAcknowledge = 79,
    DescribeShareGroupOffsets = 90,
    AlterShareGroupOffsets = 91,
    DeleteShareGroupOffsets = 92,
}

/// The versions of a request.
struct Versions {
    api: Api,
    /// Name in metrics.
    name: &'static str,
    low: i16,
    high: i16,
    /// The first version with tagged fields and short lengths.
    flexible: i16,
    is_change: bool,
}

/// Marks the requests that are charged to the quota for changes: those that can add to a log,
/// except Produce, the heartbeats of members, and requests that only administrators may send.
const CHANGE: bool = true;
const OTHER: bool = false;

const fn row(
    api: Api,
    name: &'static str,
    served: RangeInclusive<i16>,
    flexible: i16,
    is_change: bool,
) -> Versions {
    Versions { api, name, low: *served.start(), high: *served.end(), flexible, is_change }
}

/// Later versions of Produce belong to another protocol for transactions, which the server does not
/// offer.
const SERVED: [Versions; 57] = [
    row(Api::Produce, "Kafka/Produce", 3..=11, 9, OTHER),
    row(Api::Fetch, "Kafka/Fetch", 4..=16, 12, OTHER),
    row(Api::ListOffsets, "Kafka/ListOffsets", 1..=8, 6, OTHER),
    row(Api::Metadata, "Kafka/Metadata", 0..=12, 9, OTHER),
    row(Api::OffsetCommit, "Kafka/OffsetCommit", 2..=9, 8, CHANGE),
    row(Api::OffsetFetch, "Kafka/OffsetFetch", 1..=9, 6, OTHER),
    row(Api::FindCoordinator, "Kafka/FindCoordinator", 0..=4, 3, OTHER),
    row(Api::JoinGroup, "Kafka/JoinGroup", 0..=9, 6, CHANGE),
    row(Api::Heartbeat, "Kafka/Heartbeat", 0..=4, 4, OTHER),
    row(Api::LeaveGroup, "Kafka/LeaveGroup", 0..=5, 4, CHANGE),
    row(Api::SyncGroup, "Kafka/SyncGroup", 0..=5, 4, CHANGE),
    row(Api::DescribeGroups, "Kafka/DescribeGroups", 0..=5, 5, OTHER),
    row(Api::ListGroups, "Kafka/ListGroups", 0..=5, 3, OTHER),
    row(Api::SaslHandshake, "Kafka/SaslHandshake", 0..=1, i16::MAX, OTHER),
    row(Api::ApiVersions, "Kafka/ApiVersions", 0..=4, 3, OTHER),
    row(Api::CreateTopics, "Kafka/CreateTopics", 0..=7, 5, CHANGE),
    row(Api::DeleteTopics, "Kafka/DeleteTopics", 1..=6, 4, CHANGE),
    row(Api::DeleteRecords, "Kafka/DeleteRecords", 0..=2, 2, CHANGE),
    row(Api::InitProducerId, "Kafka/InitProducerId", 0..=4, 2, CHANGE),
    row(Api::OffsetForLeaderEpoch, "Kafka/OffsetForLeaderEpoch", 2..=4, 4, OTHER),
    row(Api::AddPartitionsToTxn, "Kafka/AddPartitionsToTxn", 0..=3, 3, CHANGE),
    row(Api::AddOffsetsToTxn, "Kafka/AddOffsetsToTxn", 0..=3, 3, CHANGE),
    row(Api::EndTxn, "Kafka/EndTxn", 0..=3, 3, CHANGE),
    row(Api::TxnOffsetCommit, "Kafka/TxnOffsetCommit", 0..=3, 3, CHANGE),
    row(Api::DescribeAcls, "Kafka/DescribeAcls", 0..=3, 2, OTHER),
    row(Api::CreateAcls, "Kafka/CreateAcls", 0..=3, 2, OTHER),
    row(Api::DeleteAcls, "Kafka/DeleteAcls", 0..=3, 2, OTHER),
    row(Api::DescribeConfigs, "Kafka/DescribeConfigs", 1..=4, 4, OTHER),
    row(Api::AlterConfigs, "Kafka/AlterConfigs", 0..=2, 2, CHANGE),
    row(Api::DescribeLogDirs, "Kafka/DescribeLogDirs", 1..=4, 2, OTHER),
    row(Api::SaslAuthenticate, "Kafka/SaslAuthenticate", 0..=2, 2, OTHER),
    row(Api::CreatePartitions, "Kafka/CreatePartitions", 0..=3, 2, CHANGE),
    row(Api::DeleteGroups, "Kafka/DeleteGroups", 0..=2, 2, CHANGE),
    row(Api::ElectLeaders, "Kafka/ElectLeaders", 0..=2, 2, OTHER),
    row(Api::IncrementalAlterConfigs, "Kafka/IncrementalAlterConfigs", 0..=1, 1, CHANGE),
    row(Api::AlterPartitionReassignments, "Kafka/AlterPartitionReassignments", 0..=0, 0, OTHER),
    row(Api::ListPartitionReassignments, "Kafka/ListPartitionReassignments", 0..=0, 0, OTHER),
    row(Api::OffsetDelete, "Kafka/OffsetDelete", 0..=0, i16::MAX, CHANGE),
    row(Api::DescribeClientQuotas, "Kafka/DescribeClientQuotas", 0..=1, 1, OTHER),
    row(Api::AlterClientQuotas, "Kafka/AlterClientQuotas", 0..=1, 1, OTHER),
    row(Api::DescribeUserScramCredentials, "Kafka/DescribeUserScramCredentials", 0..=0, 0, OTHER),
    row(Api::AlterUserScramCredentials, "Kafka/AlterUserScramCredentials", 0..=0, 0, OTHER),
    row(Api::DescribeQuorum, "Kafka/DescribeQuorum", 0..=1, 0, OTHER),
    row(Api::DescribeCluster, "Kafka/DescribeCluster", 0..=1, 0, OTHER),
    row(Api::DescribeProducers, "Kafka/DescribeProducers", 0..=0, 0, OTHER),
    row(Api::DescribeTransactions, "Kafka/DescribeTransactions", 0..=0, 0, OTHER),
    row(Api::ListTransactions, "Kafka/ListTransactions", 0..=1, 0, OTHER),
    row(Api::ConsumerGroupHeartbeat, "Kafka/ConsumerGroupHeartbeat", 0..=1, 0, OTHER),
    row(Api::ConsumerGroupDescribe, "Kafka/ConsumerGroupDescribe", 0..=1, 0, OTHER),
    row(Api::DescribeTopicPartitions, "Kafka/DescribeTopicPartitions", 0..=0, 0, OTHER),
    row(Api::ShareGroupHeartbeat, "Kafka/ShareGroupHeartbeat", 1..=1, 0, OTHER),
    row(Api::ShareGroupDescribe, "Kafka/ShareGroupDescribe", 1..=1, 0, OTHER),
    row(Api::ShareFetch, "Kafka/ShareFetch", 1..=2, 0, OTHER),
    row(Api::ShareAcknowledge, "Kafka/ShareAcknowledge", 1..=2, 0, CHANGE),
    row(Api::DescribeShareGroupOffsets, "Kafka/DescribeShareGroupOffsets", 0..=1, 0, OTHER),
    row(Api::AlterShareGroupOffsets, "Kafka/AlterShareGroupOffsets", 0..=0, 0, CHANGE),
    row(Api::DeleteShareGroupOffsets, "Kafka/DeleteShareGroupOffsets", 0..=0, 0, CHANGE),
];

impl Api {
    /// Returns the request with this key.
    pub fn of(key: i16) -> Option<Self> {
        SERVED.iter().map(|served| served.api).find(|api| *api as i16 == key)
    }

    fn versions(self) -> &'static Versions {
        let served = SERVED.iter().find(|served| served.api == self);
        served.expect("every request has its versions")
    }

    /// Returns the name in metrics.
    pub fn name(self) -> &'static str {
        self.versions().name
    }

    /// Returns true if the request is charged to the quota for changes.
    pub fn is_change(self) -> bool {
        self.versions().is_change
    }

    /// Returns true if the server answers this version.
    pub fn is_served(self, version: i16) -> bool {
        (self.versions().low..=self.versions().high).contains(&version)
    }

    /// Returns true if only clients that have logged in may send the request, where users exist.
    pub fn needs_login(self) -> bool {
        !matches!(self, Self::ApiVersions | Self::SaslHandshake | Self::SaslAuthenticate)
    }

    /// Returns true for requests about groups and transactions. Clients send them to the
    /// coordinator.
    pub fn is_for_coordinator(self) -> bool {
        matches!(
            self,
            Self::JoinGroup
                | Self::SyncGroup
                | Self::Heartbeat
                | Self::LeaveGroup
                | Self::OffsetCommit
                | Self::OffsetFetch
                | Self::OffsetDelete
                | Self::DescribeGroups
                | Self::ListGroups
                | Self::DeleteGroups
                | Self::ConsumerGroupHeartbeat
                | Self::InitProducerId
                | Self::AddPartitionsToTxn
                | Self::AddOffsetsToTxn
                | Self::TxnOffsetCommit
                | Self::EndTxn
                | Self::ShareGroupHeartbeat
                | Self::ShareGroupDescribe
                | Self::AlterShareGroupOffsets
                | Self::DeleteShareGroupOffsets
        )
    }

    /// Returns true for the requests of a share session. One node must get all of them, whichever
    /// connection they use.
    pub fn is_for_session(self) -> bool {
        matches!(self, Self::ShareFetch | Self::ShareAcknowledge)
    }

    /// Returns true if the version has tagged fields.
    pub fn is_flexible(self, version: i16) -> bool {
        version >= self.versions().flexible
    }
}

messages! {
    // ApiVersionsRequest 18: versions 0 to 4, flexible from 3.
    ApiVersionsRequest {
        client_software_name: String = 3..,
        client_software_version: String = 3..,
    }
    // ApiVersionsResponse 18: versions 0 to 4, flexible from 3.
    ApiVersionsResponse {
        error_code: i16 = ..,
        api_keys: Vec<ApiVersion> = ..,
        throttle_time_ms: i32 = 1..,
    }
    ApiVersion {
        api_key: i16 = ..,
        min_version: i16 = ..,
        max_version: i16 = ..,
    }
    // SaslHandshakeRequest 17: versions 0 to 1.
    SaslHandshakeRequest {
        mechanism: String = ..,
    }
    // SaslHandshakeResponse 17: versions 0 to 1.
    SaslHandshakeResponse {
        error_code: i16 = ..,
        mechanisms: Vec<String> = ..,
    }
    // SaslAuthenticateRequest 36: versions 0 to 2, flexible from 2.
    SaslAuthenticateRequest {
        auth_bytes: Bytes = ..,
    }
    // SaslAuthenticateResponse 36: versions 0 to 2, flexible from 2.
    SaslAuthenticateResponse {
        error_code: i16 = ..,
        error_message: Option<String> = ..,
        auth_bytes: Bytes = ..,
        session_lifetime_ms: i64 = 1..,
    }
}

/// Returns the list of all requests.
pub fn list(error_code: i16) -> ApiVersionsResponse {
    let version = |served: &Versions| ApiVersion {
        api_key: served.api as i16,
        // Old versions of librdkafka do not compress batches for brokers that refuse version 0.
        min_version: if served.api == Api::Produce { 0 } else { served.low },
        max_version: served.high,
    };
    let api_keys = SERVED.iter().map(version).collect();
    ApiVersionsResponse { error_code, api_keys, throttle_time_ms: 0 }
}
