//! Detects retries and missing batches of producers.
//!
//! A producer numbers its records. A batch has the sequence number of its first record. The number
//! after 2^31 - 1 is 0. The last [`RECENT_BATCHES_MAX`] batches of each producer are kept, so
//! that a retry is stored only once and returns the original offset.
//!
//! A producer has one id for all partitions. Its first batch, with sequence number 0, registers it
//! with the partition. [`InitProducer`] does the same and fences earlier batches. A batch with
//! [`CONTINUES`] registers it with any sequence number.
//!
//! # Check and apply
//! The leader calls [`Producers::check`] before it appends a batch, so that duplicates and rejected
//! batches do not enter the log. Every replica then calls [`Producers::apply`] with the entry,
//! which makes the same check. An entry that should not be in the log changes nothing.
//!
//! Before the leader appends a batch, it must check it against all earlier entries of the log. So
//! [`UncommittedBatches`] applies each entry a second time, at the tip of the log. This is the same
//! function on the same entries. So an accepted batch is also accepted when it is applied, even if
//! an entry in between fences or expires a producer.
//!
//! # Expiry
//! A producer expires after [`PRODUCER_IDLE_MS`] of log time without activity. If there are more
//! than [`PRODUCERS_KEPT`], the longest idle ones expire earlier. But no producer expires within
//! [`RETRY_WINDOW_MS`]: a retry of its first batch would register it again and be stored twice.
//!
//! # Invariants
//! * A retry must match in producer, sequence number and content. Otherwise, a different batch
//!   would be acknowledged without being stored. `api/write/retry.rs` compares the content of Kafka
//!   batches.
//! * A leader tracks the unapplied batches of transactions, even in a mirror, so that readers do
//!   not see undecided records.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost::Message;
use quipu_protocol::proto::internal::TransactionRef;
use quipu_protocol::types::{is_sequence_from, sequence_after, sequence_distance};

use super::command::{Command, InitProducer, Reply};
use super::error::Rejection;
use super::message_ids::{FIRST_MESSAGE_ID, MessageId, MessageIds};
use super::state::{Effect, State};
use super::transaction::{EndTransaction, OPEN_TRANSACTIONS_MAX, OpenTransaction};
use crate::storage::{EntryHeader, HAS_CONTENT_CRC, Kind};

/// Number of batches kept of each producer, which limits the batches in flight.
pub const RECENT_BATCHES_MAX: usize = 8;
/// Number of producers that a partition keeps even if they are idle.
pub const PRODUCERS_KEPT: usize = 4096;
/// Maximum number of producers of a partition. Further ones are rejected.
pub const PRODUCERS_MAX: usize = 65_536;
/// Time in which a producer may retry a batch: five minutes.
pub const RETRY_WINDOW_MS: i64 = 5 * 60 * 1000;
/// Time after which an idle producer expires: seven days.
pub const PRODUCER_IDLE_MS: i64 = 7 * 24 * 60 * 60 * 1000;

/// Identification of a producer's batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerBatchId {
    /// The producer, or 0 for none. Batches without a producer are not checked.
    pub producer_id: u64,
    pub producer_epoch: u16,
    /// Sequence number of the first record.
    pub base_sequence: u32,
    /// Number of records.
    pub record_count: u32,
    /// CRC-32 of the payload, or 0 with [`MAY_REPEAT_CHANGED`].
    pub payload_crc: u32,
    /// True with [`CONTINUES`].
    pub continues: bool,
    /// True if the batch belongs to a transaction.
    pub is_transactional: bool,
    /// True with [`HAS_CONTENT_CRC`].
    pub has_content_crc: bool,
}

/// Entry flag: the client may change a batch before it repeats it, so only the sequence numbers
/// identify it. Some Kafka clients give the records new times.
pub const MAY_REPEAT_CHANGED: u16 = 1;
/// Entry flag: the batch may follow missing ones, and registers a producer that the partition has
/// forgotten. Kafka clients cannot begin again at 0.
///
/// DURABILITY: no earlier batch of the producer may be on its way. It would be rejected as too old.
pub const CONTINUES: u16 = 2;

impl ProducerBatchId {
    /// Returns the identification in the header of an entry.
    pub fn of(header: &EntryHeader) -> Self {
        let may_change = header.flags & MAY_REPEAT_CHANGED != 0;
        Self {
            producer_id: header.producer_id,
            producer_epoch: header.producer_epoch,
            base_sequence: header.base_sequence,
            record_count: header.record_count,
            payload_crc: if may_change { 0 } else { header.payload_crc },
            continues: header.flags & CONTINUES != 0,
            is_transactional: header.is_transactional(),
            has_content_crc: header.flags & HAS_CONTENT_CRC != 0,
        }
    }

    /// Returns the id of the message, if the entry has one instead of a producer.
    fn message_id(&self) -> Option<MessageId> {
        let Self { producer_id, producer_epoch, base_sequence, .. } = *self;
        if producer_id < FIRST_MESSAGE_ID {
            return None;
        }
        let id = u128::from(producer_id) << 48 | u128::from(producer_epoch) << 32;
        Some(MessageId { hash: id | u128::from(base_sequence), has_crc: self.has_content_crc })
    }
}

/// Response to a producer: the offset of the batch's first record.
pub type AppendResult = Result<u64, Rejection>;

/// Result of checking a batch against the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SequenceCheck {
    /// The batch comes next, or has no producer.
    Next,
    /// The batch is already in the log.
    Duplicate {
        /// Offset of its first record.
        base_offset: u64,
    },
    /// The batch must not be stored.
    Rejected(Rejection),
}

/// The state of a producer, for tools.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerSummary {
    pub producer_id: u64,
    pub producer_epoch: u16,
    /// The sequence number of its last record. `None` if it has stored none in this producer epoch.
    pub last_sequence: Option<u32>,
    /// Log time of the producer's last entry.
    pub active_ms: i64,
    /// The offset of the first record of its open transaction.
    pub transaction_offset: Option<u64>,
}

/// A stored batch.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Batch {
    #[prost(uint32, tag = "1")]
    base_sequence: u32,
    /// At least 1.
    #[prost(uint32, tag = "2")]
    record_count: u32,
    #[prost(fixed32, tag = "3")]
    payload_crc: u32,
    #[prost(uint64, tag = "4")]
    base_offset: u64,
}

impl Batch {
    fn next_sequence(&self) -> u32 {
        sequence_after(self.base_sequence, self.record_count)
    }

    fn contains(&self, sequence: u32) -> bool {
        sequence_distance(self.base_sequence, sequence) < self.record_count
    }

    fn is_same(&self, batch_id: &ProducerBatchId) -> bool {
        self.base_sequence == batch_id.base_sequence
            && self.record_count == batch_id.record_count
            && self.payload_crc == batch_id.payload_crc
    }
}

/// A producer.
///
/// * `batches` belong to this producer epoch, oldest first, at most [`RECENT_BATCHES_MAX`]. Each
///   starts with the sequence number after the previous one, or with a later one if it
///   [`CONTINUES`].
/// * `producer_epoch` is at most [`u16::MAX`].
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Producer {
    #[prost(uint32, tag = "1")]
    producer_epoch: u32,
    /// Log time of the producer's last entry.
    #[prost(int64, tag = "2")]
    active_ms: i64,
    #[prost(message, repeated, tag = "3")]
    batches: Vec<Batch>,
    /// The open transaction. Its batches have the same epoch.
    #[prost(message, optional, tag = "4")]
    transaction: Option<OpenTransaction>,
    /// The number of the last transaction of this epoch that has held an offset with `may_rewind`.
    /// 0 for none.
    #[prost(uint64, tag = "5")]
    held_in: u64,
}

impl Producer {
    fn new(producer_epoch: u16, active_ms: i64) -> Self {
        Self { producer_epoch: producer_epoch.into(), active_ms, ..Self::default() }
    }

    /// Begins a later epoch, in which the sequence numbers start at 0 again.
    fn advance_to(&mut self, producer_epoch: u32) {
        if producer_epoch > self.producer_epoch {
            self.producer_epoch = producer_epoch;
            self.held_in = 0;
            self.batches.clear();
        }
    }

    fn epoch(&self) -> u16 {
        self.producer_epoch as u16
    }

    fn next_sequence(&self) -> u32 {
        self.batches.last().map_or(0, Batch::next_sequence)
    }

    /// Checks the order of a batch, and that a transactional batch belongs to the open transaction.
    fn check(&self, batch_id: &ProducerBatchId) -> SequenceCheck {
        let checked = self.check_order(batch_id);
        if !batch_id.is_transactional || matches!(checked, SequenceCheck::Rejected(_)) {
            return checked;
        }
        let Some(open) = &self.transaction else {
            return SequenceCheck::Rejected(Rejection::NoTransaction);
        };
        if open.refuses_records {
            // The open transaction has only offsets here, so this is a delayed batch of an earlier
            // transaction.
            return SequenceCheck::Rejected(Rejection::NoTransaction);
        }
        if open.id.producer_epoch != u32::from(batch_id.producer_epoch) {
            // The transaction of the batch begins after the end of the open one.
            return SequenceCheck::Rejected(Rejection::TransactionOpen);
        }
        match checked {
            // DURABILITY: the stored batch belongs to an earlier transaction, which the client may
            // have aborted. A commit of the open transaction would not make its records visible.
            SequenceCheck::Duplicate { base_offset }
                if open.first_offset.is_none_or(|first| base_offset < first) =>
            {
                let base_sequence = batch_id.base_sequence;
                SequenceCheck::Rejected(Rejection::SequenceReused { base_sequence, base_offset })
            }
            checked => checked,
        }
    }

    /// Checks the producer epoch and the sequence number of a batch.
    fn check_order(&self, batch_id: &ProducerBatchId) -> SequenceCheck {
        let current = self.epoch();
        if batch_id.producer_epoch < current {
            return SequenceCheck::Rejected(Rejection::ProducerFenced { current });
        }
        if batch_id.producer_epoch > current {
            return check_sequence(0, batch_id);
        }
        let found = batch_id.base_sequence;
        let expected = self.next_sequence();
        // The next sequence number belongs to a new batch, even if it was used before the numbers
        // wrapped around.
        if found == expected {
            return SequenceCheck::Next;
        }
        match self.batches.iter().rev().find(|batch| batch.contains(found)) {
            Some(batch) if batch.is_same(batch_id) => {
                SequenceCheck::Duplicate { base_offset: batch.base_offset }
            }
            Some(batch) => SequenceCheck::Rejected(Rejection::SequenceReused {
                base_sequence: found,
                base_offset: batch.base_offset,
            }),
            None => check_sequence(expected, batch_id),
        }
    }

    /// Records a new batch.
    fn note(&mut self, batch_id: &ProducerBatchId, base_offset: u64) {
        assert!(
            batch_id.producer_epoch >= self.epoch(),
            "a batch of producer epoch {} cannot be new, because the epoch is {}",
            batch_id.producer_epoch,
            self.producer_epoch
        );
        self.advance_to(batch_id.producer_epoch.into());
        assert!(
            check_sequence(self.next_sequence(), batch_id) == SequenceCheck::Next,
            "sequence {} cannot be new, because {} comes next",
            batch_id.base_sequence,
            self.next_sequence()
        );
        if self.batches.len() == RECENT_BATCHES_MAX {
            self.batches.remove(0);
        }
        let ProducerBatchId { base_sequence, record_count, payload_crc, .. } = *batch_id;
        self.batches.push(Batch { base_sequence, record_count, payload_crc, base_offset });
    }
}

fn check_sequence(expected: u32, batch_id: &ProducerBatchId) -> SequenceCheck {
    let found = batch_id.base_sequence;
    if found == expected || (batch_id.continues && is_sequence_from(found, expected)) {
        SequenceCheck::Next
    } else {
        SequenceCheck::Rejected(Rejection::OutOfOrderSequence { expected, found })
    }
}

/// Change of an entry to the producers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ProducerUpdate {
    /// No change.
    Unrelated,
    /// A batch.
    Records(SequenceCheck),
    /// A command.
    Init(Result<Reply, Rejection>),
}

/// All producers of a partition.
///
/// * At most [`PRODUCERS_MAX`].
/// * `by_activity` has exactly one (`active_ms`, id) for each producer without an open transaction.
/// * `in_transaction` has exactly one (offset of the first record, id) for each of the others. The
///   offset is [`u64::MAX`] if the transaction has no record yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Producers {
    by_id: BTreeMap<u64, Producer>,
    by_activity: BTreeSet<(i64, u64)>,
    in_transaction: BTreeSet<(u64, u64)>,
    messages: MessageIds,
}

impl Producers {
    /// Checks a batch as if it were the next entry, at this log time. Changes nothing.
    pub fn check(&self, batch_id: &ProducerBatchId, now_ms: i64) -> SequenceCheck {
        if let Some(id) = batch_id.message_id() {
            return self.messages.check(id, now_ms);
        }
        if batch_id.producer_id == 0 {
            return SequenceCheck::Next;
        }
        if batch_id.record_count == 0 {
            return SequenceCheck::Rejected(Rejection::EmptyBatch);
        }
        match self.by_id.get(&batch_id.producer_id) {
            Some(producer) => producer.check(batch_id),
            None if batch_id.is_transactional => SequenceCheck::Rejected(Rejection::NoTransaction),
            None if batch_id.base_sequence != 0 && !batch_id.continues => {
                SequenceCheck::Rejected(Rejection::UnknownProducer)
            }
            // Each entry of the log removes idle producers.
            None if self.by_id.len() >= PRODUCERS_MAX => {
                SequenceCheck::Rejected(Rejection::TooManyProducers { max: PRODUCERS_MAX })
            }
            None => SequenceCheck::Next,
        }
    }

    /// Returns the number of producers.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns true if there are no producers.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub fn producer_epoch(&self, producer_id: u64) -> Option<u16> {
        self.by_id.get(&producer_id).map(Producer::epoch)
    }

    /// Applies an entry. `command` is its decoded command, and `now_ms` the log time.
    ///
    /// Producers only expire after the entry is applied, so that a batch never expires its own
    /// producer. Message ids expire before, because a new message can have one again.
    pub(super) fn apply(
        &mut self,
        header: &EntryHeader,
        command: Option<&Command>,
        now_ms: i64,
    ) -> ProducerUpdate {
        self.messages.expire(now_ms);
        let update = match (header.kind, command) {
            (Kind::Records, _) => ProducerUpdate::Records(self.apply_records(header, now_ms)),
            (_, Some(Command::InitProducer(init))) => ProducerUpdate::Init(self.init(init, now_ms)),
            _ => ProducerUpdate::Unrelated,
        };
        self.expire_idle(now_ms);
        update
    }

    fn apply_records(&mut self, header: &EntryHeader, now_ms: i64) -> SequenceCheck {
        let batch_id = ProducerBatchId::of(header);
        let verdict = self.check(&batch_id, now_ms);
        if verdict != SequenceCheck::Next {
            return verdict;
        }
        if let Some(id) = batch_id.message_id() {
            self.messages.insert(id, header.base_offset, now_ms);
        } else if batch_id.producer_id != 0 {
            if !self.by_id.contains_key(&batch_id.producer_id) {
                let new = Producer::new(batch_id.producer_epoch, now_ms);
                self.insert(batch_id.producer_id, new);
            }
            let producer = self.touch(batch_id.producer_id, now_ms);
            producer.note(&batch_id, header.base_offset);
            if batch_id.is_transactional {
                self.note_first_offset(batch_id.producer_id, header.base_offset);
            }
        }
        verdict
    }

    /// Notes the offset of a batch of a transaction, if the batch is its first one.
    fn note_first_offset(&mut self, producer_id: u64, offset: u64) {
        let Some(producer) = self.by_id.get_mut(&producer_id) else { return };
        let Some(transaction) = &mut producer.transaction else { return };
        if transaction.first_offset.is_none() {
            transaction.first_offset = Some(offset);
            self.in_transaction.remove(&(u64::MAX, producer_id));
            self.in_transaction.insert((offset, producer_id));
        }
    }

    /// Returns the offset of the first record of an open transaction.
    pub(super) fn first_undecided(&self) -> Option<u64> {
        let &(first, _) = self.in_transaction.first()?;
        if first == u64::MAX {
            // No open transaction has a record yet.
            return None;
        }
        Some(first)
    }

    /// Returns all producers, by id.
    pub fn summaries(&self) -> Vec<ProducerSummary> {
        let summary = |(id, producer): (&u64, &Producer)| ProducerSummary {
            producer_id: *id,
            producer_epoch: producer.epoch(),
            last_sequence: producer
                .batches
                .last()
                .map(|last| sequence_after(last.base_sequence, last.record_count - 1)),
            active_ms: producer.active_ms,
            transaction_offset: producer.transaction.as_ref().and_then(|open| open.first_offset),
        };
        self.by_id.iter().map(summary).collect()
    }

    /// Returns the open transactions.
    pub fn open_transactions(&self) -> impl Iterator<Item = &OpenTransaction> {
        self.in_transaction.iter().filter_map(|(_, id)| self.transaction(*id))
    }

    /// Returns the open transaction of a producer.
    pub(super) fn transaction(&self, producer_id: u64) -> Option<&OpenTransaction> {
        self.by_id.get(&producer_id)?.transaction.as_ref()
    }

    /// Changes all open transactions.
    pub(super) fn change_transactions(&mut self, change: impl Fn(&mut OpenTransaction)) {
        for (_, id) in &self.in_transaction {
            if let Some(producer) = self.by_id.get_mut(id)
                && let Some(transaction) = &mut producer.transaction
            {
                change(transaction);
            }
        }
    }

    /// Fails if the transaction cannot begin. It can have begun already.
    pub(super) fn check_begin(&self, id: &TransactionRef) -> Result<(), Rejection> {
        let max = OPEN_TRANSACTIONS_MAX;
        let is_full = self.in_transaction.len() >= max;
        let Some(producer) = self.by_id.get(&id.producer_id) else {
            return if self.by_id.len() >= PRODUCERS_MAX || is_full {
                Err(Rejection::TooManyTransactions { max })
            } else {
                Ok(())
            };
        };
        if id.producer_epoch < producer.producer_epoch {
            return Err(Rejection::ProducerFenced { current: producer.epoch() });
        }
        match &producer.transaction {
            Some(open) if open.id == *id => Ok(()),
            Some(_) => Err(Rejection::TransactionOpen),
            None if is_full => Err(Rejection::TooManyTransactions { max }),
            None => Ok(()),
        }
    }

    /// Begins a transaction unless it has begun already. The caller has checked it.
    pub(super) fn begin(&mut self, id: &TransactionRef, now_ms: i64) -> &mut OpenTransaction {
        if !self.by_id.contains_key(&id.producer_id) {
            let new = Producer::new(id.producer_epoch as u16, now_ms);
            self.insert(id.producer_id, new);
        }
        let producer = self.touch(id.producer_id, now_ms);
        producer.advance_to(id.producer_epoch);
        if producer.transaction.is_none() {
            self.by_activity.remove(&(now_ms, id.producer_id));
            self.in_transaction.insert((u64::MAX, id.producer_id));
        }
        let producer = self.by_id.get_mut(&id.producer_id).expect("it was just inserted");
        producer.transaction.get_or_insert_with(|| OpenTransaction::new(*id))
    }

    /// Returns true if a transaction has held an offset with `may_rewind`, and has ended since.
    pub(super) fn has_ended_with_offset(&self, id: &TransactionRef) -> bool {
        let Some(producer) = self.by_id.get(&id.producer_id) else { return false };
        if id.producer_epoch != producer.producer_epoch {
            // `held_in` describes only the current producer epoch.
            return false;
        }
        if id.number < producer.held_in {
            // A later transaction has held an offset, so this transaction has ended.
            return true;
        }
        let is_open = producer.transaction.as_ref().is_some_and(|open| open.id == *id);
        id.number == producer.held_in && !is_open
    }

    /// Notes that an open transaction holds an offset with `may_rewind`.
    pub(super) fn note_offset(&mut self, id: &TransactionRef) {
        self.by_id.get_mut(&id.producer_id).expect("the transaction is open").held_in = id.number;
    }

    /// Ends a transaction, and advances the producer to the epoch in `end`, which fences earlier
    /// epochs. Returns the transaction if it was open.
    ///
    /// Fails if another transaction of the producer is open.
    pub(super) fn end(
        &mut self,
        end: &EndTransaction,
        now_ms: i64,
    ) -> Result<Option<OpenTransaction>, Rejection> {
        if self.transaction(end.producer_id).is_some_and(|open| open.id.number != end.number) {
            return Err(Rejection::TransactionOpen);
        }
        let Some(producer) = self.by_id.get_mut(&end.producer_id) else { return Ok(None) };
        let ended = producer.transaction.take();
        if let Some(ended) = &ended {
            let first = ended.first_offset.unwrap_or(u64::MAX);
            self.in_transaction.remove(&(first, end.producer_id));
            self.by_activity.insert((producer.active_ms, end.producer_id));
        }
        self.touch(end.producer_id, now_ms).advance_to(end.producer_epoch);
        Ok(ended)
    }

    /// Returns true if the end of a transaction would change something.
    pub(super) fn is_changed_by(&self, end: &EndTransaction) -> bool {
        self.by_id.get(&end.producer_id).is_some_and(|producer| match &producer.transaction {
            Some(open) => open.id.number == end.number,
            None => producer.producer_epoch < end.producer_epoch,
        })
    }

    fn init(&mut self, init: &InitProducer, now_ms: i64) -> Result<Reply, Rejection> {
        let InitProducer { producer_id, fence_previous } = *init;
        if producer_id == 0 || producer_id >= FIRST_MESSAGE_ID {
            return Err(Rejection::ReservedProducerId);
        }
        let producer_epoch = self.producer_epoch_after(producer_id, fence_previous)?;
        // The reply tells the producer which sequence numbers the fenced epoch has stored.
        let ended_sequence = match self.by_id.get(&producer_id) {
            Some(fenced) if fence_previous => Some(fenced.next_sequence()),
            _ => None,
        };
        if self.by_id.contains_key(&producer_id) {
            *self.touch(producer_id, now_ms) = Producer::new(producer_epoch, now_ms);
        } else {
            self.insert(producer_id, Producer::new(producer_epoch, now_ms));
        }
        Ok(Reply::ProducerInitialized { producer_id, producer_epoch, ended_sequence })
    }

    /// Returns the epoch that an init assigns.
    fn producer_epoch_after(
        &self,
        producer_id: u64,
        fence_previous: bool,
    ) -> Result<u16, Rejection> {
        match self.by_id.get(&producer_id) {
            Some(known) if known.transaction.is_some() => Err(Rejection::TransactionOpen),
            Some(known) if fence_previous => {
                known.epoch().checked_add(1).ok_or(Rejection::ProducerEpochExhausted)
            }
            // The same command may have been proposed twice. That makes no difference until a batch
            // is stored.
            Some(known) if known.producer_epoch == 0 && known.batches.is_empty() => Ok(0),
            Some(_) => Err(Rejection::ProducerIdTaken),
            None if self.by_id.len() >= PRODUCERS_MAX => {
                Err(Rejection::TooManyProducers { max: PRODUCERS_MAX })
            }
            // Batches of epoch 0 may still be in flight and would register the producer.
            None => Ok(u16::from(fence_previous)),
        }
    }

    /// Adds a producer.
    fn insert(&mut self, producer_id: u64, producer: Producer) {
        self.by_activity.insert((producer.active_ms, producer_id));
        let before = self.by_id.insert(producer_id, producer);
        assert!(before.is_none(), "producer {producer_id} already exists");
        self.assert_in_step();
    }

    /// Updates the last activity of a producer.
    fn touch(&mut self, producer_id: u64, now_ms: i64) -> &mut Producer {
        let producer = self
            .by_id
            .get_mut(&producer_id)
            .expect("the caller has checked that the producer exists");
        if producer.transaction.is_none() {
            let was_there = self.by_activity.remove(&(producer.active_ms, producer_id));
            assert!(was_there, "producer {producer_id} has no activity at {}", producer.active_ms);
            self.by_activity.insert((now_ms, producer_id));
        }
        producer.active_ms = now_ms;
        producer
    }

    /// Forgets the producers that have been idle for too long. Producers with an open transaction
    /// are not in `by_activity`, so they stay.
    fn expire_idle(&mut self, now_ms: i64) {
        while let Some(&(active_ms, producer_id)) = self.by_activity.first() {
            let idle_max =
                if self.by_id.len() > PRODUCERS_KEPT { RETRY_WINDOW_MS } else { PRODUCER_IDLE_MS };
            if active_ms > now_ms.saturating_sub(idle_max) || active_ms == now_ms {
                break;
            }
            self.by_activity.pop_first();
            self.by_id.remove(&producer_id);
        }
        self.assert_in_step();
    }

    fn assert_in_step(&self) {
        let ids = self.by_id.len();
        let activities = self.by_activity.len() + self.in_transaction.len();
        assert!(ids == activities, "{activities} times of activity for {ids} producers");
        assert!(ids <= PRODUCERS_MAX, "{ids} producers exceed the maximum of {PRODUCERS_MAX}");
    }

    /// Returns the message ids for a checkpoint.
    pub(super) fn messages(&self) -> &MessageIds {
        &self.messages
    }

    /// Returns the producers for a checkpoint.
    pub(super) fn by_id(&self) -> &BTreeMap<u64, Producer> {
        &self.by_id
    }

    /// Restores the producers of a checkpoint.
    pub(super) fn from_map(by_id: BTreeMap<u64, Producer>, messages: MessageIds) -> Self {
        let mut producers = Self { messages, ..Self::default() };
        for (id, producer) in &by_id {
            match &producer.transaction {
                Some(open) => {
                    producers.in_transaction.insert((open.first_offset.unwrap_or(u64::MAX), *id));
                }
                None => {
                    producers.by_activity.insert((producer.active_ms, *id));
                }
            }
        }
        Self { by_id, ..producers }
    }
}

/// The leader's decision about a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AppendDecision {
    /// Append the batch, and respond when the entry is committed.
    Append,
    /// Do not append the batch, and respond at once.
    Duplicate(AppendResult),
    /// Do not append the batch. Respond once the entry at `index` is applied with the leader's
    /// term. If it was replaced by another entry, the outcome is unknown and the producer can
    /// retry.
    RespondAfterCommit {
        /// The entry that the response depends on.
        index: u64,
        response: AppendResult,
    },
}

/// The state at the end of a leader's log. Dropped when the replica is no longer the leader.
///
/// * Created only after all entries of earlier terms are applied, so it includes the whole log.
/// * `pending` has the record batches above the applied index, with ascending indices and offsets.
#[derive(Debug, Clone)]
pub(super) struct UncommittedBatches {
    tip: State,
    pending: VecDeque<PendingBatch>,
    /// The unapplied batches that belong to transactions, copied ones included.
    in_transaction: VecDeque<PendingBatch>,
}

#[derive(Debug, Clone, Copy)]
struct PendingBatch {
    index: u64,
    base_offset: u64,
}

impl UncommittedBatches {
    /// Creates the view from the state of a leader that has applied its whole log.
    pub(super) fn new(state: &State) -> Self {
        Self { tip: state.clone(), pending: VecDeque::new(), in_transaction: VecDeque::new() }
    }

    /// Returns the offset of the first unapplied batch that belongs to a transaction.
    pub(super) fn first_in_transaction(&self) -> Option<u64> {
        self.in_transaction.front().map(|pending| pending.base_offset)
    }

    /// Returns the state after the last entry.
    pub(super) fn tip(&self) -> &State {
        &self.tip
    }

    /// Checks a new batch that will be appended at `append_ms`. `applied` are the applied producers
    /// of the same replica.
    ///
    /// After [`AppendDecision::Append`], the caller must append the batch before it checks another
    /// one.
    pub(super) fn check(
        &self,
        applied: &Producers,
        batch_id: &ProducerBatchId,
        append_ms: i64,
    ) -> AppendDecision {
        let mut time = self.tip.time;
        time.advance(append_ms);
        let verdict = self.tip.producers().check(batch_id, time.now_ms);
        let response = match verdict {
            SequenceCheck::Next => return AppendDecision::Append,
            SequenceCheck::Duplicate { base_offset } => Ok(base_offset),
            SequenceCheck::Rejected(rejection) => Err(rejection),
        };
        if applied.check(batch_id, time.now_ms) == verdict {
            // The committed entries alone give the same response.
            return AppendDecision::Duplicate(response);
        }
        // The response depends on an entry that can still be lost: on the first copy of the batch
        // if that is pending, and otherwise on any entry up to the last.
        let first_copy = match response {
            Ok(base_offset) => self.pending_at(base_offset),
            Err(_) => None,
        };
        let index = first_copy.unwrap_or(self.tip_index());
        AppendDecision::RespondAfterCommit { index, response }
    }

    /// Returns the index of the pending batch at an offset.
    fn pending_at(&self, base_offset: u64) -> Option<u64> {
        let at = self.pending.binary_search_by_key(&base_offset, |pending| pending.base_offset);
        at.ok().map(|at| self.pending[at].index)
    }

    /// Adds an entry that the leader has appended. Must be called for every entry of any kind.
    ///
    /// # Panics
    /// If the entry is not the next one, or is a batch that [`UncommittedBatches::check`] rejects.
    pub(super) fn append(&mut self, header: &EntryHeader, payload: &[u8]) {
        let is_mirror = self.tip.mirror().is_some();
        let Effect::Records(stored) = self.tip.apply(header, payload).effect else { return };
        let index = header.index;
        let base_offset = header.base_offset;
        if header.is_transactional() {
            self.in_transaction.push_back(PendingBatch { index, base_offset });
        }
        if is_mirror {
            return;
        }
        let verdict = stored.verdict;
        assert!(
            verdict == SequenceCheck::Next,
            "the batch at {index} was appended although it is {verdict:?}"
        );
        let before = self.pending.back().map(|pending| pending.base_offset);
        assert!(
            before.is_none_or(|before| before < base_offset),
            "the batch at {index} has offset {base_offset}, but the previous one has {before:?}"
        );
        self.pending.push_back(PendingBatch { index, base_offset });
    }

    /// Removes applied batches up to `index`, inclusive.
    ///
    /// # Panics
    /// If the entry was never added.
    pub(super) fn commit(&mut self, index: u64) {
        let tip = self.tip_index();
        assert!(index <= tip, "entry {index} is committed, but {tip} is the last appended");
        for pending in [&mut self.pending, &mut self.in_transaction] {
            while pending.front().is_some_and(|pending| pending.index <= index) {
                pending.pop_front();
            }
        }
    }

    /// Returns the index of the last added entry.
    pub(super) fn tip_index(&self) -> u64 {
        self.tip.applied_index()
    }

    /// Returns the number of unapplied record batches.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }
}
