//! The commands to queues and their results. [`super`] has their effects.

use bytes::Bytes;
use prost::{Message, Oneof};
pub use quipu_protocol::proto::internal::{Leased, LeasedRecord, Settled};

use crate::partition::command::GroupId;

/// Maximum number of deliveries in a [`SettleRecords`].
pub const SETTLED_MAX: usize = 64;
/// Maximum number of records in an [`Upcoming`].
pub const UPCOMING_MAX: usize = 1_000;
/// Maximum length of the error in a [`SettleRecords`], in bytes.
pub const ERROR_BYTES_MAX: usize = 200;

/// Leases records of a queue to a worker: either new ones, or open ones that are due.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LeaseRecords {
    #[prost(message, required, tag = "1")]
    pub group: GroupId,
    /// Offset of a queue that has none yet.
    #[prost(uint64, tag = "2")]
    pub start: u64,
    /// Maximum number of records.
    #[prost(uint32, tag = "3")]
    pub count_max: u32,
    /// Length of the lease.
    #[prost(uint64, tag = "4")]
    pub lease_ms: u64,
    /// Monotonic time of the leader, which sets it.
    #[prost(uint64, tag = "5")]
    pub leader_ms: u64,
    /// The next records, if their content matters.
    #[prost(message, optional, tag = "6")]
    pub upcoming: Option<Upcoming>,
    /// True for a keyed or filtered queue. It delivers only records that were in an [`Upcoming`].
    #[prost(bool, tag = "7")]
    pub is_keyed: bool,
    /// See [`SettleRecords::failures_max`].
    #[prost(uint32, tag = "8")]
    pub failures_max: u32,
    /// Milliseconds since 1970 by the clock of the leader, which sets it.
    #[prost(int64, tag = "9")]
    pub wall_ms: i64,
    /// Identifies the call of the worker. Not 0. If the command is repeated because its response
    /// was lost, it returns the same records.
    #[prost(uint64, tag = "10")]
    pub call: u64,
    /// The number of earlier calls with this id. The command has no effect on records that a later
    /// call has got.
    #[prost(uint32, tag = "12")]
    pub repetition: u32,
    /// First generation of the queue in the cluster that leases the records. It shows which of two
    /// clusters has changed the queue later.
    #[prost(uint64, tag = "11")]
    pub generation: u64,
    /// Number of failed records in a row that opens the circuit breaker. 0 for no breaker.
    #[prost(uint32, tag = "13")]
    pub breaker_failures: u32,
    /// True if records that come again go before new records, in the order of their offsets.
    #[prost(bool, tag = "15")]
    pub returns_first: bool,
    /// True if a record is due as soon as its lease ends, however often it has failed.
    #[prost(bool, tag = "16")]
    pub skips_backoff: bool,
    /// True if the lease may have any set of offsets. Set from level 4 on, where the other rules of
    /// [`super::lease`] begin, too.
    #[prost(bool, tag = "17")]
    pub takes_any: bool,
    /// True if the worker does not start the records at once. From level 4.
    #[prost(bool, tag = "18")]
    pub is_prefetch: bool,
}

/// Drops the oldest records that wait for a worker, until at most `length_max` are left.
///
/// One command may leave some of the excess. [`Leased::count`] is the number of dropped records.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct TrimQueue {
    #[prost(message, required, tag = "1")]
    pub group: GroupId,
    /// See [`LeaseRecords::start`].
    #[prost(uint64, tag = "2")]
    pub start: u64,
    /// See [`LeaseRecords::generation`].
    #[prost(uint64, tag = "3")]
    pub generation: u64,
    #[prost(uint64, tag = "4")]
    pub length_max: u64,
    /// New records from this offset on do not count, because workers may be about to get them. The
    /// sender also lowers this offset by the gaps among the records to keep.
    #[prost(uint64, tag = "5")]
    pub end: u64,
    /// True if the dropped records become dead letters, with the error [`super::TOO_LONG`].
    #[prost(bool, tag = "6")]
    pub keeps_dropped: bool,
    /// The cursor when the sender counted the records. The command has no effect unless the cursor
    /// is between this offset and `end`.
    #[prost(uint64, tag = "7")]
    pub cursor: u64,
}

/// Gives a filtered queue its next matching records, and moves its cursor past all other records.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AddRecords {
    #[prost(message, required, tag = "1")]
    pub group: GroupId,
    /// See [`LeaseRecords::start`].
    #[prost(uint64, tag = "2")]
    pub start: u64,
    #[prost(message, required, tag = "3")]
    pub upcoming: Upcoming,
    /// The last reset of the queue before the records were read. After another reset, the command
    /// is rejected.
    #[prost(uint64, tag = "4")]
    pub reset_id: u64,
    /// See [`LeaseRecords::generation`].
    #[prost(uint64, tag = "5")]
    pub generation: u64,
}

/// The next records of a queue. They become open records, and the cursor moves after them.
///
/// It has no effect on records that other workers have received in the meantime.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Upcoming {
    /// The offsets that were read.
    #[prost(uint64, tag = "1")]
    pub start: u64,
    #[prost(uint64, tag = "2")]
    pub end: u64,
    /// The records by offset, at most [`UPCOMING_MAX`]. The queue passes the other offsets.
    #[prost(message, repeated, tag = "3")]
    pub records: Vec<UpcomingRecord>,
    /// The offsets of expired records, for metrics and traces. They count for [`UPCOMING_MAX`].
    #[prost(uint64, repeated, tag = "4")]
    pub expired: Vec<u64>,
    /// True if the expired records become dead letters, with the error [`super::EXPIRED`].
    #[prost(bool, tag = "5")]
    pub keeps_expired: bool,
    /// The offsets of the records that the queue's filter cannot read. They become dead letters,
    /// and count for [`UPCOMING_MAX`]. From level 4.
    #[prost(uint64, repeated, tag = "6")]
    pub unreadable: Vec<u64>,
    /// The dead letters of a mirror's predecessor, by offset. They count for [`UPCOMING_MAX`]. From
    /// level 4.
    #[prost(message, repeated, tag = "7")]
    pub dead_letters: Vec<DeadLetter>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeadLetter {
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    #[prost(string, tag = "2")]
    pub error: String,
}

impl Upcoming {
    /// Returns the number of offsets that are listed.
    pub fn count(&self) -> usize {
        self.records.len() + self.expired.len() + self.unreadable.len() + self.dead_letters.len()
    }

    /// Returns the offset of the first of the records and dead letters, or else the end.
    pub fn first_unfinished(&self) -> u64 {
        self.unfinished().min().unwrap_or(self.end)
    }

    /// Returns the first `count_max` of the records and dead letters within `offsets`. The result
    /// ends before the next one, or with `offsets`.
    #[must_use]
    pub fn part(&self, offsets: std::ops::Range<u64>, count_max: usize) -> Self {
        let mut listed: Vec<_> = self.unfinished().filter(|it| offsets.contains(it)).collect();
        listed.sort_unstable();
        let end = listed.get(count_max).copied().unwrap_or(offsets.end).min(self.end);
        let is_kept = |offset| (offsets.start..end).contains(&offset);
        let records = self.records.iter().filter(|record| is_kept(record.offset));
        let letters = self.dead_letters.iter().filter(|letter| is_kept(letter.offset));
        Self {
            end,
            records: records.copied().collect(),
            dead_letters: letters.cloned().collect(),
            ..Self::default()
        }
    }

    fn unfinished(&self) -> impl Iterator<Item = u64> {
        let letters = self.dead_letters.iter().map(|letter| letter.offset);
        self.records.iter().map(|record| record.offset).chain(letters)
    }

    /// Returns the number of expired records among some offsets.
    pub(crate) fn expired_in(&self, offsets: std::ops::Range<u64>) -> u64 {
        self.expired.iter().filter(|offset| offsets.contains(offset)).count() as u64
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct UpcomingRecord {
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    /// Time before which it is not delivered, in milliseconds since 1970. 0 for none.
    #[prost(int64, tag = "2")]
    pub deliver_at_ms: i64,
    /// Hash of the key, in a keyed queue.
    #[prost(fixed32, optional, tag = "3")]
    pub key: Option<u32>,
}

/// Ends or extends the leases of records, or changes other open records.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SettleRecords {
    #[prost(message, required, tag = "1")]
    pub group: GroupId,
    /// The records, at most [`SETTLED_MAX`].
    #[prost(message, repeated, tag = "2")]
    pub deliveries: Vec<DeliveryId>,
    #[prost(oneof = "Settlement", tags = "3, 4, 5, 8, 10, 12, 13, 14, 15")]
    pub settlement: Option<Settlement>,
    /// Monotonic time of the leader, which sets it.
    #[prost(uint64, tag = "6")]
    pub leader_ms: u64,
    /// The reason of a failure, for operators. At most [`ERROR_BYTES_MAX`] bytes.
    #[prost(string, tag = "7")]
    pub error: String,
    /// Number of failed deliveries that make a record a dead letter. 0 means
    /// [`crate::partition::FAILURES_MAX`].
    #[prost(uint32, tag = "9")]
    pub failures_max: u32,
    /// The content of each record, for [`Settlement::Keep`].
    #[prost(message, repeated, tag = "11")]
    pub contents: Vec<Content>,
    /// See [`LeaseRecords::returns_first`].
    #[prost(bool, tag = "16")]
    pub returns_first: bool,
    /// See [`Upcoming::keeps_expired`].
    #[prost(bool, tag = "17")]
    pub keeps_expired: bool,
}

/// The content of a record.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Content {
    /// Time when it was appended, in milliseconds since 1970.
    #[prost(int64, tag = "1")]
    pub append_time_ms: i64,
    /// An encoded `LogRecord`.
    #[prost(bytes = "bytes", tag = "2")]
    pub record: Bytes,
}

/// Identifies one delivery of a record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct DeliveryId {
    /// See [`Leased::epoch`].
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// The number of the delivery, counted from 1.
    #[prost(uint32, tag = "3")]
    pub delivery: u32,
}

/// The change that a [`SettleRecords`] makes to its records.
///
/// Each case of a Protobuf `oneof` needs a value, so the stored form of some cases has a `bool`.
/// Create these cases with the constants, such as [`Self::FINISH`].
#[derive(Clone, Copy, PartialEq, Eq, Oneof)]
pub enum Settlement {
    /// The records are finished. See [`Self::FINISH`].
    #[prost(bool, tag = "3")]
    Finish(bool),
    /// The leases end after this time, in milliseconds.
    #[prost(uint64, tag = "4")]
    Extend(u64),
    /// The worker returns the records.
    #[prost(message, tag = "5")]
    Return(Return),
    /// An operator delivers failed records again, at once and with a new count of failures. See
    /// [`Self::REDRIVE`].
    #[prost(bool, tag = "8")]
    Redrive(bool),
    /// The queue keeps the content of the records in its state, up to
    /// [`crate::partition::KEPT_BYTES_MAX`]. So the log can be deleted before they are finished.
    /// See [`Self::KEEP`].
    #[prost(bool, tag = "10")]
    Keep(bool),
    /// The leases end after this time, in milliseconds, also if they would end later. The records
    /// come again at that time. A lease that was shortened only becomes longer: a node that hung
    /// can send an earlier command after a later one.
    #[prost(uint64, tag = "12")]
    SetLease(u64),
    /// A worker gets dead letters. They stay dead letters when their leases end.
    #[prost(message, tag = "13")]
    LeaseDead(LeaseDead),
    /// The leases end after this time, in milliseconds, because the transaction that has held them
    /// was aborted.
    #[prost(uint64, tag = "14")]
    Release(u64),
    /// The records are finished although no worker has seen them, so a circuit breaker stays open.
    /// See [`Self::DISCARD_EXPIRED`] and [`Self::DISCARD_MISSING`].
    #[prost(bool, tag = "15")]
    Discard(bool),
}

impl Settlement {
    /// Finishes the records.
    pub const FINISH: Self = Self::Finish(true);
    /// Delivers failed records again.
    pub const REDRIVE: Self = Self::Redrive(true);
    /// Keeps the content of the records in the state of the queue.
    pub const KEEP: Self = Self::Keep(true);
    /// Discards records that have expired.
    pub const DISCARD_EXPIRED: Self = Self::Discard(true);
    /// Discards offsets that have no records.
    pub const DISCARD_MISSING: Self = Self::Discard(false);
}

/// Leases dead letters, each of which its last delivery identifies.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LeaseDead {
    /// See [`LeaseRecords::call`].
    #[prost(uint64, tag = "1")]
    pub call: u64,
    #[prost(uint64, tag = "2")]
    pub lease_ms: u64,
}

/// The end of a lease without success.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Return {
    /// True if the worker has failed to process the record.
    #[prost(bool, tag = "1")]
    pub has_failed: bool,
    /// Time until the next delivery. By default it grows with the number of failures.
    #[prost(uint64, optional, tag = "2")]
    pub delay_ms: Option<u64>,
    /// True if no worker can process the record, which becomes a dead letter at once.
    #[prost(bool, tag = "3")]
    pub is_rejected: bool,
    /// The record has a delivery time, before which it was leased. See
    /// [`UpcomingRecord::deliver_at_ms`].
    #[prost(int64, tag = "4")]
    pub deliver_at_ms: i64,
    /// The [`Leased::repetition`] of a node that does not give the record to the worker. It has no
    /// effect after a later one: the worker may get the record from another node.
    #[prost(uint32, optional, tag = "5")]
    pub repetition: Option<u32>,
    /// True to store the error of the command although the worker has not failed, so that an
    /// operator finds the record.
    #[prost(bool, tag = "6")]
    pub has_reason: bool,
    /// True if the worker has not seen the record in this delivery.
    #[prost(bool, tag = "7")]
    pub is_unseen: bool,
}
