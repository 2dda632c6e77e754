//! Timeouts and limits of the Raft groups of a node.

use std::time::Duration;

/// Ticks from one heartbeat to the next.
const HEARTBEAT_TICKS: usize = 2;
/// Maximum number of times that failed elections double the election timeout.
pub(super) const TIMEOUT_DOUBLINGS_MAX: u64 = 3;
/// Interval at which a leader checks the progress of its group.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The configuration of Raft groups. The timeouts should be equal on all nodes of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Minimum election timeout. The actual timeout is random, up to twice as long, and doubles
    /// with each election that fails. A leader that does not hear the nodes of a quorum for this
    /// time steps down. It must be at least twice the heartbeat interval.
    pub election_timeout: Duration,
    /// The time between two heartbeats of a leader.
    pub heartbeat_interval: Duration,
    /// Maximum payload bytes of an append message, unless a single entry is larger.
    pub message_bytes_max: u64,
    /// Maximum number of append messages in flight to one follower.
    pub inflight_messages_max: usize,
    /// Maximum payload bytes in flight to one follower, unless a single entry is larger.
    pub in_flight_bytes_max: u64,
    /// Maximum payload bytes of applied entries that a leader keeps in memory for slower followers.
    /// An idle leader keeps none.
    pub entry_cache_bytes: usize,
    /// If a write of the leader takes longer than this, the leader transfers its leadership.
    pub slow_disk_timeout: Duration,
    /// Maximum number of queued disk reads for followers that are far behind. Further reads are
    /// delayed until the follower's next heartbeat.
    pub catch_up_reads_max: usize,
    /// Messages with a term this far above the replica's own are rejected.
    pub term_jump_max: u64,
    /// Maximum number of slices of a tick. The groups of a shard are spread over them.
    pub tick_slices: usize,
    /// Minimum number of groups in a slice. Fewer slices wake an idle shard less often.
    pub slice_groups_min: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            election_timeout: Duration::from_secs(1),
            heartbeat_interval: Duration::from_millis(200),
            message_bytes_max: 256 * 1024,
            inflight_messages_max: 32,
            in_flight_bytes_max: 32 * 1024 * 1024,
            entry_cache_bytes: 256 * 1024,
            slow_disk_timeout: Duration::from_secs(2),
            catch_up_reads_max: 64,
            term_jump_max: 1_000_000,
            tick_slices: 10,
            slice_groups_min: 200,
        }
    }
}

impl Config {
    /// Returns the length of a tick in milliseconds.
    pub(super) fn tick_ms(&self) -> u64 {
        (self.heartbeat_interval_ms() / HEARTBEAT_TICKS as u64).max(1)
    }

    pub(super) fn election_ticks(&self) -> usize {
        self.ticks(self.election_timeout) as usize
    }

    pub(super) fn slow_disk_ticks(&self) -> u64 {
        self.ticks(self.slow_disk_timeout)
    }

    pub(super) fn progress_check_ticks(&self) -> u64 {
        self.ticks(PROGRESS_CHECK_INTERVAL)
    }

    pub(super) fn heartbeat_interval_ms(&self) -> u64 {
        self.heartbeat_interval.as_millis() as u64
    }

    pub(super) fn election_timeout_ms(&self) -> u64 {
        self.election_timeout.as_millis() as u64
    }

    fn ticks(&self, time: Duration) -> u64 {
        (time.as_millis() as u64).div_ceil(self.tick_ms())
    }

    pub(super) fn to_raft(&self, id: u64, applied: u64) -> ::raft::Config {
        ::raft::Config {
            id,
            applied,
            election_tick: self.election_ticks(),
            max_election_tick: 2 * (self.election_ticks() << TIMEOUT_DOUBLINGS_MAX),
            heartbeat_tick: HEARTBEAT_TICKS,
            max_size_per_msg: self.message_bytes_max,
            max_inflight_msgs: self.inflight_messages_max,
            check_quorum: true,
            pre_vote: true,
            batch_append: true,
            // `Group::announce_commit` changes it.
            skip_bcast_commit: true,
            // Uncommitted bytes are limited elsewhere. The library would count entries without
            // payloads.
            max_uncommitted_size: ::raft::NO_LIMIT,
            max_committed_size_per_ready: 64 * 1024,
            ..::raft::Config::default()
        }
    }
}
