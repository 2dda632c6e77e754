//! The requests that the server answers, with their versions.
//!
//! Clients choose the highest version that both sides know. Some clients refuse to work with
//! brokers whose highest versions are lower than these.

use crate::kafka::codec::{Bytes, Malformed, Reader, Value, Writer, messages};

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
}

/// Later versions of Produce belong to another protocol for transactions, which the server does not
/// offer.
#[rustfmt::skip]
const SERVED: [Versions; 57] = [
    Versions { api: Api::Produce, name: "Kafka/Produce", low: 3, high: 11, flexible: 9 },
    Versions { api: Api::Fetch, name: "Kafka/Fetch", low: 4, high: 16, flexible: 12 },
    Versions { api: Api::ListOffsets, name: "Kafka/ListOffsets", low: 1, high: 8, flexible: 6 },
    Versions { api: Api::Metadata, name: "Kafka/Metadata", low: 0, high: 12, flexible: 9 },
    Versions { api: Api::OffsetCommit, name: "Kafka/OffsetCommit", low: 2, high: 9, flexible: 8 },
    Versions { api: Api::OffsetFetch, name: "Kafka/OffsetFetch", low: 1, high: 9, flexible: 6 },
    Versions { api: Api::FindCoordinator, name: "Kafka/FindCoordinator", low: 0, high: 4, flexible: 3 },
    Versions { api: Api::JoinGroup, name: "Kafka/JoinGroup", low: 0, high: 9, flexible: 6 },
    Versions { api: Api::Heartbeat, name: "Kafka/Heartbeat", low: 0, high: 4, flexible: 4 },
    Versions { api: Api::LeaveGroup, name: "Kafka/LeaveGroup", low: 0, high: 5, flexible: 4 },
    Versions { api: Api::SyncGroup, name: "Kafka/SyncGroup", low: 0, high: 5, flexible: 4 },
    Versions { api: Api::DescribeGroups, name: "Kafka/DescribeGroups", low: 0, high: 5, flexible: 5 },
    Versions { api: Api::ListGroups, name: "Kafka/ListGroups", low: 0, high: 5, flexible: 3 },
    Versions { api: Api::SaslHandshake, name: "Kafka/SaslHandshake", low: 0, high: 1, flexible: i16::MAX },
    Versions { api: Api::ApiVersions, name: "Kafka/ApiVersions", low: 0, high: 4, flexible: 3 },
    Versions { api: Api::CreateTopics, name: "Kafka/CreateTopics", low: 2, high: 7, flexible: 5 },
    Versions { api: Api::DeleteTopics, name: "Kafka/DeleteTopics", low: 1, high: 6, flexible: 4 },
    Versions { api: Api::DeleteRecords, name: "Kafka/DeleteRecords", low: 0, high: 2, flexible: 2 },
    Versions { api: Api::InitProducerId, name: "Kafka/InitProducerId", low: 0, high: 4, flexible: 2 },
    Versions { api: Api::OffsetForLeaderEpoch, name: "Kafka/OffsetForLeaderEpoch", low: 2, high: 4, flexible: 4 },
    Versions { api: Api::AddPartitionsToTxn, name: "Kafka/AddPartitionsToTxn", low: 0, high: 3, flexible: 3 },
    Versions { api: Api::AddOffsetsToTxn, name: "Kafka/AddOffsetsToTxn", low: 0, high: 3, flexible: 3 },
    Versions { api: Api::EndTxn, name: "Kafka/EndTxn", low: 0, high: 3, flexible: 3 },
    Versions { api: Api::TxnOffsetCommit, name: "Kafka/TxnOffsetCommit", low: 0, high: 3, flexible: 3 },
    Versions { api: Api::DescribeAcls, name: "Kafka/DescribeAcls", low: 0, high: 3, flexible: 2 },
    Versions { api: Api::CreateAcls, name: "Kafka/CreateAcls", low: 0, high: 3, flexible: 2 },
    Versions { api: Api::DeleteAcls, name: "Kafka/DeleteAcls", low: 0, high: 3, flexible: 2 },
    Versions { api: Api::DescribeConfigs, name: "Kafka/DescribeConfigs", low: 1, high: 4, flexible: 4 },
    Versions { api: Api::AlterConfigs, name: "Kafka/AlterConfigs", low: 0, high: 2, flexible: 2 },
    Versions { api: Api::DescribeLogDirs, name: "Kafka/DescribeLogDirs", low: 1, high: 4, flexible: 2 },
    Versions { api: Api::SaslAuthenticate, name: "Kafka/SaslAuthenticate", low: 0, high: 2, flexible: 2 },
    Versions { api: Api::CreatePartitions, name: "Kafka/CreatePartitions", low: 0, high: 3, flexible: 2 },
    Versions { api: Api::DeleteGroups, name: "Kafka/DeleteGroups", low: 0, high: 2, flexible: 2 },
    Versions { api: Api::ElectLeaders, name: "Kafka/ElectLeaders", low: 0, high: 2, flexible: 2 },
    Versions { api: Api::IncrementalAlterConfigs, name: "Kafka/IncrementalAlterConfigs", low: 0, high: 1, flexible: 1 },
    Versions { api: Api::AlterPartitionReassignments, name: "Kafka/AlterPartitionReassignments", low: 0, high: 0, flexible: 0 },
    Versions { api: Api::ListPartitionReassignments, name: "Kafka/ListPartitionReassignments", low: 0, high: 0, flexible: 0 },
    Versions { api: Api::OffsetDelete, name: "Kafka/OffsetDelete", low: 0, high: 0, flexible: i16::MAX },
    Versions { api: Api::DescribeClientQuotas, name: "Kafka/DescribeClientQuotas", low: 0, high: 1, flexible: 1 },
    Versions { api: Api::AlterClientQuotas, name: "Kafka/AlterClientQuotas", low: 0, high: 1, flexible: 1 },
    Versions { api: Api::DescribeUserScramCredentials, name: "Kafka/DescribeUserScramCredentials", low: 0, high: 0, flexible: 0 },
    Versions { api: Api::AlterUserScramCredentials, name: "Kafka/AlterUserScramCredentials", low: 0, high: 0, flexible: 0 },
    Versions { api: Api::DescribeQuorum, name: "Kafka/DescribeQuorum", low: 0, high: 1, flexible: 0 },
    Versions { api: Api::DescribeCluster, name: "Kafka/DescribeCluster", low: 0, high: 1, flexible: 0 },
    Versions { api: Api::DescribeProducers, name: "Kafka/DescribeProducers", low: 0, high: 0, flexible: 0 },
    Versions { api: Api::DescribeTransactions, name: "Kafka/DescribeTransactions", low: 0, high: 0, flexible: 0 },
    Versions { api: Api::ListTransactions, name: "Kafka/ListTransactions", low: 0, high: 1, flexible: 0 },
    Versions { api: Api::ConsumerGroupHeartbeat, name: "Kafka/ConsumerGroupHeartbeat", low: 0, high: 1, flexible: 0 },
    Versions { api: Api::ConsumerGroupDescribe, name: "Kafka/ConsumerGroupDescribe", low: 0, high: 1, flexible: 0 },
    Versions { api: Api::DescribeTopicPartitions, name: "Kafka/DescribeTopicPartitions", low: 0, high: 0, flexible: 0 },
    Versions { api: Api::ShareGroupHeartbeat, name: "Kafka/ShareGroupHeartbeat", low: 1, high: 1, flexible: 0 },
    Versions { api: Api::ShareGroupDescribe, name: "Kafka/ShareGroupDescribe", low: 1, high: 1, flexible: 0 },
    Versions { api: Api::ShareFetch, name: "Kafka/ShareFetch", low: 1, high: 2, flexible: 0 },
    Versions { api: Api::ShareAcknowledge, name: "Kafka/ShareAcknowledge", low: 1, high: 2, flexible: 0 },
    Versions { api: Api::DescribeShareGroupOffsets, name: "Kafka/DescribeShareGroupOffsets", low: 0, high: 1, flexible: 0 },
    Versions { api: Api::AlterShareGroupOffsets, name: "Kafka/AlterShareGroupOffsets", low: 0, high: 0, flexible: 0 },
    Versions { api: Api::DeleteShareGroupOffsets, name: "Kafka/DeleteShareGroupOffsets", low: 0, high: 0, flexible: 0 },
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
pub(in crate::kafka) fn list(error_code: i16) -> ApiVersionsResponse {
    let version = |served: &Versions| ApiVersion {
        api_key: served.api as i16,
        // Old versions of librdkafka do not compress batches for brokers that refuse version 0.
        min_version: if served.api == Api::Produce { 0 } else { served.low },
        max_version: served.high,
    };
    let api_keys = SERVED.iter().map(version).collect();
    ApiVersionsResponse { error_code, api_keys, throttle_time_ms: 0 }
}
