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
//! | producers | `producers` | epochs and last batches of producers, so that a retry is stored once |
//! | message ids | `message_ids` | ids of recent messages, so that each one is stored once |
//! | group offsets | `group_offsets` | committed offsets of consumer groups |
//! | queues | `queue`, `queue_command`, `open_records` | records that were given to single workers |
//! | transactions | `transactions`, `coordinator` | records of several partitions that become visible together |
//! | role | `role` | changes of the cluster that accepts the records |
//! | mirror | `mirror` | copies of partitions in other clusters |
//! | command | `command` | control commands and their encoding |
//! | replica | `replica` | the state machine with its waiting requests |
//! | handle | `handle` | the interface for the rest of the server |
//! | readers | `fetch`, `outcomes` | committed records, without those of aborted transactions |
//! | compaction | `compaction` | removes the records that later ones with their keys have replaced |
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

mod checkpoint;
mod command;
mod compaction;
mod coordinator;
mod error;
mod fetch;
mod group_offsets;
mod handle;
mod message_ids;
mod mirror;
mod open_records;
mod origin;
mod outcomes;
mod producers;
mod queue;
mod queue_command;
mod queues;
mod replica;
mod role;
mod state;
#[cfg(test)]
mod tests;
mod transactions;

pub use self::command::{
    Command, Compact, FenceGeneration, GroupId, InitProducer, METADATA_BYTES_MAX, NO_START,
    OffsetCommit, ResetOffsets, SetRole,
};
pub use self::compaction::{
    CompactError, CompactFacts, CompactReport, CompactionConfig, CopiedRecords, Pass, RecordCopy,
    compact, compacted_before, is_compaction_due,
};
pub use self::coordinator::{
    Ask, Confirm, Coordinate, Finish, Join, ProducerEpoch, Sender, Start, Step, TRANSACTIONS_TOPIC,
    Write,
};
pub use self::error::{CommandError, Rejection};
pub use self::fetch::{CommittedLog, FetchError, Fetched};
pub use self::group_offsets::{
    CommittedOffset, GROUPS_MAX, Group, GroupOffsets, Position, QueueCall, QueueRef,
};
pub use self::handle::{
    AppendBudget, Appended, CopyFuture, CurrentRole, Handle, PendingAppend, RequestError,
};
pub use self::message_ids::{FIRST_MESSAGE_ID, MESSAGE_ID_MS, MESSAGE_IDS_MAX, set_message_id};
pub use self::mirror::{CopyError, CopyStart, Mirror, OriginPosition, decode_entry, encode_header};
pub use self::origin::{LogEnd, NextPart, copy_start, copy_start_at, has_position, next_part};
pub use self::outcomes::Outcomes;
pub use self::producers::{
    AppendResult, PRODUCER_IDLE_MS, PRODUCERS_KEPT, PRODUCERS_MAX, ProducerBatchId, Producers,
    RECENT_BATCHES_MAX, RETRY_WINDOW_MS, SequenceCheck,
};
pub use self::producers::{CONTINUES, MAY_REPEAT_CHANGED};
pub use self::queue::{FAILURES_MAX, KEPT_BYTES_MAX, OPEN_RECORDS_MAX, QueueCounts};
pub use self::queue_command::{
    Content, DeliveryId, ERROR_BYTES_MAX, LeaseDead, LeaseRecords, Leased, Return, SETTLED_MAX,
    SettleRecords, Settled, Settlement, UPCOMING_MAX, Upcoming, UpcomingRecord,
};
pub use self::queues::TOTAL_OPEN_RECORDS_MAX;
pub use self::replica::{Acks, Replica, Request, Response};
pub use self::role::Role;
pub use self::state::{Applied, Effect, Reply, State, StoredBatch};
pub use self::transactions::{EndTransaction, HoldOffset, HoldRecords, OpenTransaction};
