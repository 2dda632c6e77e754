//! A partition: its replicated state, and the replica that connects it to the log and the Raft
//! group.
//!
//! This module defines the meaning of entries. Its [`State`] depends only on the log: it does not
//! use files, Raft, networks, clocks or randomness. It is equal on every replica at the same index,
//! whatever checkpoint it was restored from. Its only time is the append time of entries.
//!
//! | concept | modules | content |
//! |---|---|---|
//! | state | `state` | the replicated state, and [`State::apply`] |
//! | producers | `producers` | epochs and last batches of producers, to store a retry once |
//! | message ids | `message_ids` | ids of recent messages, so that each one is stored once |
//! | conditions | `condition` | the check of a conditional append |
//! | groups | `groups` | the committed offset of each consumer group, and its queue if it has one |
//! | queues | `queue/` | leases, retries and dead letters: chooses the records that a worker gets |
//! | transactions | `transaction/` | records of several partitions that become visible together |
//! | mirrors | `mirror/` | mirrors of partitions in other clusters, and takeovers |
//! | command | `command` | control commands and their encoding |
//! | replica | `replica` | the state machine with its waiting requests |
//! | handle | `handle` | the interface for the rest of the server |
//! | readers | `fetch` | committed records, without those of aborted transactions |
//! | compaction | `compaction` | removes records that later ones with the same key replace |
//! | checkpoint | `checkpoint` | encoding of the state |
//! | rejection | `error` | reasons for rejecting a batch or command |
//!
//! # Invariants
//! * **A rejected command changes nothing.** Its entry is in the log, but the state stays as it
//!   was.
//! * **Bytes from the log never cause a panic.** Invalid payloads are rejected, equally on all
//!   replicas.
//! * **Limits and times are part of the format.** Replicas with different values of
//!   [`PRODUCERS_MAX`], [`PRODUCER_IDLE_MS`] or [`GROUPS_MAX`], or another order of checks, would
//!   diverge. Changing them needs a cluster-wide switch.
//! * **An unknown command stops the replica** and is not skipped: see
//!   [`Rejection::is_deterministic`].
//!
//! # Checkpoints of new segments
//! A segment starts with the state at the *tip* of the log, which includes uncommitted entries. If
//! these are truncated later, the segment and its checkpoint are, too.
//!
//! Start with [`State::apply`], then `producers.rs`.

pub mod archive;
mod checkpoint;
mod command;
mod compaction;
mod condition;
mod error;
mod fetch;
mod groups;
mod handle;
mod message_ids;
mod mirror;
mod producers;
mod queue;
mod replica;
mod skip;
mod state;
#[cfg(test)]
mod tests;
mod transaction;

pub use self::command::{
    Command, Compact, FenceGeneration, GroupId, InitProducer, METADATA_BYTES_MAX, NO_START,
    OffsetCommit, Reply, ResetOffsets, SetRole,
};
pub use self::compaction::{
    CompactError, CompactFacts, CompactReport, CompactionConfig, Pass, RecordTransfer,
    TransferredRecords, compact, compacted_before, is_compaction_due,
};
pub use self::condition::{Condition, Conflict};
pub use self::error::{CommandError, Rejection};
pub use self::fetch::{CommittedLog, FetchError, Fetched};
pub use self::groups::{
    CommittedOffset, GROUPS_MAX, Group, Groups, Position, QueueCall, QueueRef, QueueWait, ScanStart,
};
pub use self::handle::{
    AppendBudget, Appended, CurrentRole, Handle, MirrorFuture, Opening, PendingAppend, RequestError,
};
pub use self::message_ids::{FIRST_MESSAGE_ID, MESSAGE_ID_MS, MESSAGE_IDS_MAX, set_message_id};
pub use self::mirror::commits::CommitCheck;
pub use self::mirror::interrupted::InterruptedTransactions;
pub use self::mirror::origin::{
    LogEnd, NextPart, has_position, mirror_start, mirror_start_at, next_part,
    select as select_records,
};
pub use self::mirror::provisional::{ConfirmResults, ResultPartition, has_results};
pub use self::mirror::role::Role;
pub use self::mirror::{
    Mirror, MirrorError, MirrorStart, OriginPosition, command_in, decode_entry, encode_header,
};
pub use self::producers::{
    AppendResult, CONTINUES, MAY_REPEAT_CHANGED, PRODUCER_IDLE_MS, PRODUCERS_KEPT, PRODUCERS_MAX,
    ProducerBatchId, ProducerSummary, Producers, RECENT_BATCHES_MAX, RETRY_WINDOW_MS,
    SequenceCheck,
};
pub use self::queue::by_group::TOTAL_OPEN_RECORDS_MAX;
pub use self::queue::command::{
    AddRecords, Content, DeadLetter, DeliveryId, ERROR_BYTES_MAX, LeaseDead, LeaseRecords, Leased,
    LeasedRecord, Return, SETTLED_MAX, SettleRecords, Settled, Settlement, TrimQueue, UPCOMING_MAX,
    Upcoming, UpcomingRecord,
};
pub use self::queue::{
    EXPIRED, FAILURES_MAX, KEPT_BYTES_MAX, OPEN_RECORDS_MAX, QueueCounts, TOO_LONG, UNDECIDED,
};
pub use self::replica::{Acks, Replica, Request, Response};
pub use self::skip::DueSkips;
pub use self::state::{Applied, Effect, State, StoredBatch};
pub use self::transaction::coordinator::{
    Adopt, Ask, Confirm, Coordinate, Finish, Join, ProducerEpoch, Sender, Start, Step,
    TRANSACTIONS_TOPIC, Write,
};
pub use self::transaction::outcomes::Outcomes;
pub use self::transaction::{EndTransaction, HoldOffset, HoldRecords, OpenTransaction};
