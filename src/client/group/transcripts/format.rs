//! The files of the transcripts. An unknown step, field, option or feature is an error.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value};

/// Values by the index of a partition, which JSON has as text.
pub(super) type ByPartition<T> = BTreeMap<String, T>;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Transcript {
    pub(super) about: String,
    #[serde(default)]
    pub(super) needs: Vec<Feature>,
    #[serde(default)]
    pub(super) options: Options,
    /// Each is a [`Step`], with an optional `within_ms`.
    pub(super) steps: Vec<Map<String, Value>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Feature {
    ReadAhead,
    Manual,
    Callbacks,
    RevokeAtStop,
    Transform,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Options {
    pub(super) commits: Commits,
    pub(super) max_records: Option<usize>,
    pub(super) max_wait_ms: u64,
    pub(super) callbacks: bool,
    pub(super) processing_timeout_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Commits {
    #[default]
    Auto,
    Manual,
    Transaction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Notice {
    Assigned,
    Revoked,
    Lost,
    Gap,
}

/// A step. The variants have braces, because unit variants would accept unknown fields.
#[derive(Debug, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Step {
    // The application.
    Take { records: ByPartition<Vec<u64>> },
    Notice { kind: Notice, partition: u32, from: Option<u64>, to: Option<u64>, start: Option<u64> },
    Error { reason: String },
    Idle { ms: u64 },
    Commit { partition: Option<u32>, offset: Option<u64>, fails: Option<bool> },
    Stop {},
    Fail {},
    Retry { max_records: Option<usize> },
    RenewToken {},
    Wait { ms: u64 },
    // The node.
    Append { partition: u32, records: Vec<u64>, next: Option<u64> },
    Gap { partition: u32, from: u64, to: u64 },
    Assign { partition: u32, committed: Option<u64>, resumable: Option<bool> },
    Revoke { partition: u32 },
    Lose { partition: u32 },
    Expel {},
    End { code: Option<Code>, reason: Option<String> },
    DropRequests {},
    Freeze {},
    Down {},
    Up {},
    ExpireToken {},
    RecreateGroup {},
    // The checks.
    ExpectCommitted { offsets: ByPartition<u64> },
    ExpectReleased { partition: u32 },
    ExpectKept { partition: u32 },
    ExpectConnected {},
    ExpectAbsent {},
    ExpectLeft {},
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum Code {
    NotFound = 5,
    ResourceExhausted = 8,
    Unavailable = 14,
    Unauthenticated = 16,
}
