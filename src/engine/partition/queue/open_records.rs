//! The open records of a queue, by offset.
//!
//! There can be a million, and most of them only wait: for their delivery time, for a retry, or as
//! dead letters for an operator. So they are in *blocks*, which encode each record as its
//! difference from the previous one. A record that only waits takes about ten bytes.
//!
//! A command unpacks the blocks that it reads or changes, and packs them at its end. Checkpoints
//! have the same bytes.
//!
//! ```text
//! block    varint number of errors   then each one: varint length, text   then the records
//! record   varint columns that differ from the previous record, a bit for each
//!          zigzag varint differences
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::encoding::{decode_varint, encode_varint};

use super::FAILURES_MAX;
use super::command::Content;

/// Number of records in a block. More records take less memory, and each command takes longer.
const BLOCK_RECORDS_MAX: usize = 64;
/// Number of blocks that [`OpenRecords::near_due`] reads for each kind of time.
const DUE_BLOCKS_MAX: usize = 16;

/// The columns of a record. Columns that often differ between neighbors come first, so that the
/// bits of most records fit into a byte.
type Columns = [u64; 12];
/// The column of the offset. Its expected value is the offset after the previous record.
const OFFSET: usize = 7;

const DEAD: u64 = 1;
const ON_TIME: u64 = 2;
const KEPT: u64 = 4;
const BEHIND: u64 = 8;
const SHORTENED: u64 = 16;
const UNSEEN: u64 = 32;
const SPARED: u64 = 64;
const SUSPECT: u64 = 128;

/// The state of an open record, as of the last command. A lease or a delay whose time is over
/// counts until a command notices that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordState {
    /// The record waits for its delivery time.
    Delayed,
    /// The record waits for its first delivery: for a worker, or for an earlier record of its key.
    Undelivered,
    /// A worker has the record.
    Leased,
    /// The record was delivered before, and waits for another delivery.
    Retrying,
    /// The record has failed too often, or a worker has rejected it. It waits for an operator.
    DeadLetter,
    /// A worker has a dead letter, which stays a dead letter when the lease ends.
    LeasedDeadLetter,
}

/// A record below the cursor that is not finished.
///
/// The fields are the stored form. [`Self::state`] tells which state they stand for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct OpenRecord {
    /// The number of the last delivery, or 0 before the first delivery.
    pub(super) delivery: u32,
    /// The time of the queue from which on the record can be delivered: the end of its lease, or of
    /// its retry delay. 0 while the record waits for its delivery time, and for a dead letter that
    /// can be leased.
    pub(super) due_ms: u64,
    /// The worker's call that has leased the record, or 0 if the record is not leased. A lease
    /// counts until the worker returns the record, or a command notices that its time is over.
    pub(super) call: u64,
    /// The number of deliveries that have failed. A lease that ended without an outcome is one.
    pub(super) failures: u32,
    /// True for a dead letter.
    pub(super) is_dead: bool,
    /// The reason of the last failure. Not empty.
    pub(super) error: Option<Arc<str>>,
    /// Log times of the first and the last failure.
    pub(super) first_failed_ms: i64,
    pub(super) failed_ms: i64,
    /// See [`crate::partition::UpcomingRecord::deliver_at_ms`]. 0 from that time on.
    pub(super) deliver_at_ms: i64,
    /// Hash of the key, in a keyed queue.
    pub(super) key: Option<u32>,
    /// True if the record waits until another record of its key is finished or a dead letter.
    pub(super) is_behind: bool,
    /// See [`crate::partition::Leased::is_on_time`].
    pub(super) is_on_time: bool,
    /// True if the worker has chosen an earlier end of its lease. See
    /// [`crate::partition::Settlement::SetLease`].
    pub(super) is_shortened: bool,
    /// True if nodes have returned all earlier deliveries before a worker saw the record.
    pub(super) is_unseen: bool,
    /// True if the expiry of its lease cannot make the record a dead letter. From level 4.
    pub(super) is_spared: bool,
    /// True if no worker has reported a failure since a lease has expired. From level 4.
    pub(super) is_suspect: bool,
    /// Orders the commands that have leased it for the same call: see `repetition_after` in
    /// [`super::lease`].
    pub(super) repetition: u32,
    /// See [`crate::partition::Settlement::Keep`].
    pub(super) content: Option<Box<Content>>,
}

impl OpenRecord {
    /// Returns the state that the fields stand for.
    pub(super) fn state(&self) -> RecordState {
        if self.is_dead && self.is_leased() {
            RecordState::LeasedDeadLetter
        } else if self.is_dead {
            RecordState::DeadLetter
        } else if self.is_leased() {
            RecordState::Leased
        } else if self.deliver_at_ms > 0 {
            RecordState::Delayed
        } else if self.delivery == 0 {
            RecordState::Undelivered
        } else {
            RecordState::Retrying
        }
    }

    /// Returns true if a worker has the record, which can be a dead letter.
    pub(super) fn is_leased(&self) -> bool {
        self.call != 0
    }

    /// Returns true if workers have to process the record: it is not a dead letter, and does not
    /// wait for its delivery time.
    pub(super) fn is_pending(&self) -> bool {
        !self.is_dead && self.deliver_at_ms == 0
    }

    /// Returns true if the record was never delivered, and waits only for a worker.
    pub(super) fn is_untried(&self) -> bool {
        self.state() == RecordState::Undelivered && !self.is_behind
    }

    pub(super) fn error(&self) -> &str {
        self.error.as_deref().unwrap_or_default()
    }

    pub(super) fn kept_bytes(&self) -> u64 {
        self.content.as_ref().map_or(0, |content| content.record.len() as u64)
    }

    fn columns(&self, offset: u64, error: u64) -> Columns {
        let flags = [
            (self.is_dead, DEAD),
            (self.is_on_time, ON_TIME),
            (self.content.is_some(), KEPT),
            (self.is_behind, BEHIND),
            (self.is_shortened, SHORTENED),
            (self.is_unseen, UNSEEN),
            (self.is_spared, SPARED),
            (self.is_suspect, SUSPECT),
        ];
        [
            self.deliver_at_ms.cast_unsigned(),
            self.due_ms,
            self.failed_ms.cast_unsigned(),
            self.failed_ms.wrapping_sub(self.first_failed_ms).cast_unsigned(),
            self.key.map_or(0, |key| u64::from(key) + 1),
            self.call,
            flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum(),
            offset,
            self.delivery.into(),
            self.failures.into(),
            error,
            self.repetition.into(),
        ]
    }

    /// Returns the offset and the record. `None` if the columns are invalid.
    fn from_columns(
        columns: &Columns,
        errors: &[Arc<str>],
        contents: &BTreeMap<u64, Content>,
    ) -> Option<(u64, Self)> {
        let [deliver_at_ms, due_ms, failed_ms, failing_ms, key, call, flags, offset, ..] = *columns;
        let [.., delivery, failures, error, repetition] = *columns;
        let content = match flags & KEPT {
            0 => None,
            _ => Some(Box::new(contents.get(&offset)?.clone())),
        };
        let record = Self {
            delivery: delivery.try_into().ok()?,
            due_ms,
            call,
            failures: failures.try_into().ok()?,
            is_dead: flags & DEAD != 0,
            error: match error {
                0 => None,
                n => Some(errors.get(usize::try_from(n).ok()? - 1)?.clone()),
            },
            first_failed_ms: failed_ms.wrapping_sub(failing_ms).cast_signed(),
            failed_ms: failed_ms.cast_signed(),
            deliver_at_ms: deliver_at_ms.cast_signed(),
            key: key.checked_sub(1).map(u32::try_from).transpose().ok()?,
            is_behind: flags & BEHIND != 0,
            is_on_time: flags & ON_TIME != 0,
            is_shortened: flags & SHORTENED != 0,
            is_unseen: flags & UNSEEN != 0,
            is_spared: flags & SPARED != 0,
            is_suspect: flags & SUSPECT != 0,
            repetition: repetition.try_into().ok()?,
            content,
        };
        Some((offset, record))
    }

    /// Returns true if an operator has redriven the record after this delivery, and no worker has
    /// got it since.
    pub(super) fn was_redriven_after(&self, delivery: u32) -> bool {
        match self.state() {
            RecordState::Leased | RecordState::DeadLetter | RecordState::LeasedDeadLetter => false,
            // A redrive resets the failures and uses up one delivery number.
            RecordState::Delayed | RecordState::Undelivered | RecordState::Retrying => {
                self.failures == 0 && self.delivery == delivery.saturating_add(1)
            }
        }
    }

    /// Returns true for a dead letter that a worker has, or has returned for a while.
    pub(super) fn is_busy_letter(&self, now_ms: u64) -> bool {
        self.is_dead && self.due_ms > now_ms
    }

    pub(super) fn end_lease(&mut self) {
        self.call = 0;
        self.repetition = 0;
        self.is_shortened = false;
        self.is_unseen = false;
        self.is_spared = false;
    }

    /// Returns true if a worker may have seen the record before its last delivery.
    pub(super) fn is_redelivered(&self) -> bool {
        self.delivery > 1 && !self.is_unseen
    }

    /// Makes the record a dead letter although no worker has failed.
    pub(super) fn into_dead_letter(mut self, error: &str, log_time_ms: i64) -> Self {
        self.end_lease();
        self.note_error(error, log_time_ms);
        Self { is_dead: true, due_ms: 0, deliver_at_ms: 0, ..self }
    }

    /// Counts a failure. The last one makes the record a dead letter.
    pub(super) fn fail(&mut self, failures_max: u32) {
        self.is_dead |= self.is_last_attempt(failures_max);
        self.failures = self.failures.saturating_add(1);
    }

    /// Returns true if the next failure makes the record a dead letter.
    pub(super) fn is_last_attempt(&self, failures_max: u32) -> bool {
        let failures_max = if failures_max == 0 { FAILURES_MAX } else { failures_max };
        self.failures.saturating_add(1) >= failures_max
    }

    /// Stores the reason of a failure, before [`Self::fail`] counts the failure.
    pub(super) fn note_error(&mut self, error: &str, log_time_ms: i64) {
        self.error = if error.is_empty() { None } else { Some(error.into()) };
        self.failed_ms = log_time_ms;
        if self.failures == 0 {
            self.first_failed_ms = log_time_ms;
        }
    }

    /// Returns true after a failure, also after a redrive, or if a circuit breaker did not count
    /// the failure.
    pub(super) fn has_ever_failed(&self) -> bool {
        self.failures > 0 || self.error.is_some()
    }
}

type Records = Vec<(u64, OpenRecord)>;

/// The records of a block that the queue needs next. Dead letters, and records that are behind
/// another record of their key, do not count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Next {
    /// The lowest (`due_ms`, offset) of the records without a delivery time.
    due: Option<(u64, u64)>,
    /// The lowest (`deliver_at_ms`, offset) of the records with a delivery time.
    delayed: Option<(i64, u64)>,
}

impl Next {
    fn of((offset, record): &(u64, OpenRecord)) -> Self {
        if record.is_dead || record.is_behind {
            Self::default()
        } else if record.deliver_at_ms == 0 {
            Self { due: Some((record.due_ms, *offset)), delayed: None }
        } else {
            Self { due: None, delayed: Some((record.deliver_at_ms, *offset)) }
        }
    }

    /// Returns the earlier record of each kind.
    fn or(self, other: Self) -> Self {
        Self {
            due: self.due.into_iter().chain(other.due).min(),
            delayed: self.delayed.into_iter().chain(other.delayed).min(),
        }
    }

    fn has(&self, offset: u64) -> bool {
        let is_due = self.due.is_some_and(|(_, due)| due == offset);
        is_due || self.delayed.is_some_and(|(_, delayed)| delayed == offset)
    }
}

/// Consecutive open records, encoded. While a command has unpacked the block, only `next` is
/// current.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Block {
    bytes: Arc<[u8]>,
    next: Next,
    error_bytes: u32,
    pub(super) has_pending: bool,
    pub(super) has_failed: bool,
    pub(super) has_kept: bool,
}

impl Block {
    fn pack(records: &[(u64, OpenRecord)]) -> Self {
        let mut errors: Vec<&str> = Vec::new();
        let mut numbers: BTreeMap<&str, u64> = BTreeMap::new();
        let mut encoded = Vec::with_capacity(8 * records.len());
        let mut last = Columns::default();
        for (offset, record) in records {
            let error = record.error.as_deref().map_or(0, |error| {
                *numbers.entry(error).or_insert_with(|| {
                    errors.push(error);
                    errors.len() as u64
                })
            });
            let columns = record.columns(*offset, error);
            last[OFFSET] = last[OFFSET].wrapping_add(1);
            let differences = columns.iter().zip(&last).map(|(new, last)| new.wrapping_sub(*last));
            let changed = differences.enumerate().filter(|(_, difference)| *difference != 0);
            let bits = changed.clone().map(|(column, _)| 1u64 << column);
            encode_varint(bits.sum(), &mut encoded);
            changed.for_each(|(_, difference)| encode_varint(zigzag(difference), &mut encoded));
            last = columns;
        }
        let mut bytes = Vec::with_capacity(encoded.len() + 1);
        encode_varint(errors.len() as u64, &mut bytes);
        for error in &errors {
            encode_varint(error.len() as u64, &mut bytes);
            bytes.put_slice(error.as_bytes());
        }
        let error_bytes = bytes.len() as u32 - 1;
        bytes.put_slice(&encoded);
        Self {
            bytes: bytes.into(),
            next: records.iter().map(Next::of).fold(Next::default(), Next::or),
            error_bytes,
            has_pending: records.iter().any(|(_, record)| record.is_pending()),
            has_failed: records
                .iter()
                .any(|(_, record)| record.has_ever_failed() || record.is_dead),
            has_kept: records.iter().any(|(_, record)| record.content.is_some()),
        }
    }

    fn unpack(&self, contents: &BTreeMap<u64, Content>) -> Records {
        unpack(&self.bytes, contents).expect("a block has valid records")
    }
}

/// Decodes the records of a block. Returns `None` if they are invalid.
fn unpack(mut bytes: &[u8], contents: &BTreeMap<u64, Content>) -> Option<Records> {
    let mut errors: Vec<Arc<str>> = Vec::new();
    for _ in 0..decode_varint(&mut bytes).ok()? {
        let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
        errors.push(std::str::from_utf8(bytes.split_off(..length)?).ok()?.into());
    }
    let mut records = Vec::with_capacity(BLOCK_RECORDS_MAX);
    let mut columns = Columns::default();
    while bytes.has_remaining() {
        let changed = decode_varint(&mut bytes).ok()?;
        columns[OFFSET] = columns[OFFSET].wrapping_add(1);
        for (column, value) in columns.iter_mut().enumerate() {
            if changed & (1 << column) != 0 {
                let difference = unzigzag(decode_varint(&mut bytes).ok()?);
                *value = value.wrapping_add(difference);
            }
        }
        records.push(OpenRecord::from_columns(&columns, &errors, contents)?);
    }
    Some(records)
}

/// Maps small differences in both directions to small numbers.
fn zigzag(difference: u64) -> u64 {
    (difference << 1) ^ (difference.cast_signed() >> 63).cast_unsigned()
}

fn unzigzag(number: u64) -> u64 {
    (number >> 1) ^ (number & 1).wrapping_neg()
}

/// The open records of a queue.
///
/// * `due` and `delayed` have the [`Next`] records of each block. So their first entries are the
///   next records of the whole queue.
/// * Between two commands, no block is unpacked. Then equal records are in equal blocks on all
///   replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct OpenRecords {
    /// By the offset of their first record.
    blocks: BTreeMap<u64, Block>,
    unpacked: BTreeMap<u64, Records>,
    due: BTreeSet<(u64, u64)>,
    delayed: BTreeSet<(i64, u64)>,
    contents: BTreeMap<u64, Content>,
    count: usize,
    error_bytes: u64,
}

impl OpenRecords {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Returns the size of the errors, as of the last command. Equal ones in a block count once.
    pub(super) fn error_bytes(&self) -> u64 {
        self.error_bytes
    }

    /// Returns the contents that the queue keeps.
    pub(super) fn contents(&self) -> &BTreeMap<u64, Content> {
        &self.contents
    }

    /// Returns the time and the offset of the next record that is due.
    pub(super) fn first_due(&self) -> Option<(u64, u64)> {
        self.due.first().copied()
    }

    /// Returns the time and the offset of the next record with a delivery time.
    pub(super) fn first_delayed(&self) -> Option<(i64, u64)> {
        self.delayed.first().copied()
    }

    /// Returns the offsets of up to `count_max` records that are due at this time, in the order in
    /// which they have become due. Expired leases count, too.
    pub(super) fn due_offsets(&mut self, now_ms: u64, count_max: usize) -> Vec<u64> {
        let firsts = self.due.range(..=(now_ms, u64::MAX)).take(count_max);
        let mut earliest = BTreeSet::new();
        for first @ (_, offset) in firsts.copied().collect::<Vec<_>>() {
            if earliest.len() == count_max && earliest.last() < Some(&first) {
                // The further blocks have only later records.
                break;
            }
            let key = self.block_at(offset).expect("a due record is open");
            for due in self.unpack(key).iter().filter_map(|entry| Next::of(entry).due) {
                if due.0 <= now_ms {
                    earliest.insert(due);
                }
                if earliest.len() > count_max {
                    earliest.pop_last();
                }
            }
        }
        earliest.into_iter().map(|(_, offset)| offset).collect()
    }

    /// Returns a lower bound for the number of records that are due at this time. Unpacks no block.
    pub(super) fn due_count_min(&self, now_ms: u64) -> u64 {
        self.due.range(..=(now_ms, u64::MAX)).take(DUE_BLOCKS_MAX).count() as u64
    }

    /// Returns the records of the first blocks that have one which can be delivered at this time.
    pub(super) fn near_due(
        &self,
        now_ms: u64,
        wall_ms: i64,
    ) -> impl Iterator<Item = (u64, OpenRecord)> {
        let due = self.due.range(..=(now_ms, u64::MAX)).map(|(_, offset)| *offset);
        let delayed = self.delayed.range(..=(wall_ms, u64::MAX)).map(|(_, offset)| *offset);
        let offsets = due.take(DUE_BLOCKS_MAX).chain(delayed.take(DUE_BLOCKS_MAX));
        let blocks: BTreeSet<u64> = offsets.filter_map(|offset| self.block_at(offset)).collect();
        blocks.into_iter().flat_map(|key| self.blocks[&key].unpack(&self.contents))
    }

    /// Returns the key of the block that has the record at an offset, if it is open.
    fn block_at(&self, offset: u64) -> Option<u64> {
        self.blocks.range(..=offset).next_back().map(|(key, _)| *key)
    }

    fn unpack(&mut self, key: u64) -> &mut Records {
        let block = &self.blocks[&key];
        self.unpacked.entry(key).or_insert_with(|| block.unpack(&self.contents))
    }

    pub(super) fn get(&mut self, offset: u64) -> Option<&OpenRecord> {
        let key = self.block_at(offset)?;
        let records = self.unpack(key);
        let n = records.binary_search_by_key(&offset, |(offset, _)| *offset).ok()?;
        Some(&records[n].1)
    }

    /// Returns the records from an offset on. May skip blocks that are not selected.
    pub(super) fn range(
        &self,
        from: u64,
        is_selected: fn(&Block) -> bool,
    ) -> impl Iterator<Item = (u64, OpenRecord)> {
        let blocks = self.blocks.range(self.block_at(from).unwrap_or(from)..);
        let records = blocks.flat_map(move |(key, block)| match self.unpacked.get(key) {
            Some(records) => records.clone(),
            None if is_selected(block) => block.unpack(&self.contents),
            None => Vec::new(),
        });
        records.skip_while(move |(offset, _)| *offset < from)
    }

    pub(super) fn insert(&mut self, offset: u64, record: OpenRecord) {
        let key = self.block_for(offset);
        self.count += 1;
        if let Some(content) = &record.content {
            self.contents.insert(offset, Content::clone(content));
        }
        let records = self.unpack(key);
        let found = records.binary_search_by_key(&offset, |(offset, _)| *offset);
        assert!(found.is_err(), "the record at {offset} was open");
        let (Ok(n) | Err(n)) = found;
        records.insert(n, (offset, record));
        let next = Next::of(&records[n]);
        self.set_next(key, self.blocks[&key].next.or(next));
    }

    /// Returns the block for a new record. Begins another one if the last one is full.
    fn block_for(&mut self, offset: u64) -> u64 {
        if let Some(key) = self.block_at(offset) {
            let records = self.unpack(key);
            let is_after = records.last().is_none_or(|(last, _)| *last < offset);
            if records.len() < BLOCK_RECORDS_MAX || !is_after {
                return key;
            }
        }
        self.blocks.insert(offset, Block::default());
        self.unpacked.insert(offset, Vec::new());
        offset
    }

    pub(super) fn remove(&mut self, offset: u64) -> Option<OpenRecord> {
        let key = self.block_at(offset)?;
        let records = self.unpack(key);
        let n = records.binary_search_by_key(&offset, |(offset, _)| *offset).ok()?;
        let (_, record) = records.remove(n);
        if self.blocks[&key].next.has(offset) {
            let next = self.unpack(key).iter().map(Next::of).fold(Next::default(), Next::or);
            self.set_next(key, next);
        }
        self.contents.remove(&offset);
        self.count -= 1;
        Some(record)
    }

    fn set_next(&mut self, key: u64, next: Next) {
        let block = self.blocks.get_mut(&key).expect("the block exists");
        let before = std::mem::replace(&mut block.next, next);
        if before != next {
            if let Some(due) = before.due {
                self.due.remove(&due);
            }
            if let Some(delayed) = before.delayed {
                self.delayed.remove(&delayed);
            }
            self.due.extend(next.due);
            self.delayed.extend(next.delayed);
        }
    }

    /// Packs the blocks that a command has unpacked, and drops empty blocks. Must be called at the
    /// end of each command.
    pub(super) fn pack(&mut self) {
        for (key, records) in std::mem::take(&mut self.unpacked) {
            let before = self.blocks.remove(&key).expect("the block exists");
            self.error_bytes -= u64::from(before.error_bytes);
            if let Some((first, _)) = records.first() {
                let block = Block::pack(&records);
                assert_eq!(block.next, before.next, "the next records of a block are wrong");
                self.error_bytes += u64::from(block.error_bytes);
                self.blocks.insert(*first, block);
            }
        }
    }

    /// Encodes the records for a checkpoint, without the contents that the queue keeps.
    pub(super) fn encode(&self) -> Bytes {
        assert!(self.unpacked.is_empty(), "a command has not ended");
        let bytes: usize = self.blocks.values().map(|block| block.bytes.len() + 2).sum();
        let mut encoded = Vec::with_capacity(bytes);
        for Block { bytes, .. } in self.blocks.values() {
            encode_varint(bytes.len() as u64, &mut encoded);
            encoded.put_slice(bytes);
        }
        encoded.into()
    }

    /// Restores the records of a checkpoint. Returns `None` if they are invalid.
    pub(super) fn decode(mut bytes: &[u8], contents: BTreeMap<u64, Content>) -> Option<Self> {
        let mut open = Self::default();
        let mut next_offset = 0;
        let mut kept = 0;
        while bytes.has_remaining() {
            let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
            let records = unpack(bytes.split_off(..length)?, &contents)?;
            let first = records.first()?.0;
            for (offset, record) in &records {
                if *offset < next_offset {
                    return None;
                }
                next_offset = offset.checked_add(1)?;
                kept += usize::from(record.content.is_some());
            }
            let block = Block::pack(&records);
            open.count += records.len();
            open.error_bytes += u64::from(block.error_bytes);
            open.due.extend(block.next.due);
            open.delayed.extend(block.next.delayed);
            open.blocks.insert(first, block);
        }
        open.contents = contents;
        if kept != open.contents.len() {
            // A content belongs to no record.
            return None;
        }
        Some(open)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Step {
        Insert(u64, OpenRecord),
        Remove(usize),
        EndCommand,
    }

    fn record() -> impl Strategy<Value = OpenRecord> {
        let error = prop_oneof![Just(""), Just("timeout"), Just("no such user")];
        let numbers = (0..3u32, 0..9u64, 0..3u64, 0..4u32, any::<u32>());
        (numbers, any::<[bool; 6]>(), error, -1..4i64, any::<i64>()).prop_map(
            |((delivery, due_ms, call, failures, key), flags, error, deliver_at_ms, failed_ms)| {
                let [is_dead, is_behind, is_on_time, is_shortened, has_key, is_kept] = flags;
                let record = Bytes::from_static(b"kept");
                let content = || Box::new(Content { append_time_ms: due_ms.cast_signed(), record });
                OpenRecord {
                    delivery,
                    due_ms,
                    call: call * (u64::MAX / 2),
                    failures,
                    is_dead,
                    error: (!error.is_empty()).then(|| error.into()),
                    first_failed_ms: failed_ms / 2,
                    failed_ms,
                    deliver_at_ms,
                    key: has_key.then_some(key),
                    is_behind,
                    is_on_time,
                    is_shortened,
                    is_unseen: due_ms % 2 == 0,
                    is_spared: due_ms % 3 == 0,
                    is_suspect: due_ms % 4 == 1,
                    repetition: delivery,
                    content: is_kept.then(content),
                }
            },
        )
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => (0..400u64, record()).prop_map(|(offset, record)| Step::Insert(offset, record)),
            3 => any::<usize>().prop_map(Step::Remove),
            1 => Just(Step::EndCommand),
        ]
    }

    proptest! {
        #[test]
        fn blocks_have_the_same_records_as_a_map(steps in vec(step(), 1..400)) {
            let mut open = OpenRecords::default();
            let mut model: BTreeMap<u64, OpenRecord> = BTreeMap::new();
            for step in steps {
                match step {
                    Step::Insert(offset, record) => {
                        prop_assert_eq!(open.remove(offset), model.remove(&offset));
                        open.insert(offset, record.clone());
                        model.insert(offset, record);
                    }
                    Step::Remove(n) => {
                        let offset = model.keys().nth(n % model.len().max(1)).copied().unwrap_or(7);
                        prop_assert_eq!(open.get(offset), model.get(&offset));
                        prop_assert_eq!(open.remove(offset), model.remove(&offset));
                    }
                    Step::EndCommand => {
                        open.pack();
                        let restored = OpenRecords::decode(&open.encode(), open.contents.clone());
                        prop_assert_eq!(restored.as_ref(), Some(&open));
                    }
                }
                let next = model
                    .iter()
                    .map(|(offset, record)| (*offset, record.clone()))
                    .map(|entry| Next::of(&entry))
                    .fold(Next::default(), Next::or);
                prop_assert_eq!((open.first_due(), open.first_delayed()), (next.due, next.delayed));
                prop_assert_eq!(open.len(), model.len());
                let entries = model.iter().map(|(offset, record)| (*offset, record.clone()));
                let due = BTreeSet::from_iter(entries.filter_map(|entry| Next::of(&entry).due));
                let due = due.range(..(5, 0)).take(6).map(|(_, offset)| *offset);
                prop_assert_eq!(open.due_offsets(4, 6), Vec::from_iter(due));
                let rest = model.range(100..).map(|(offset, record)| (*offset, record.clone()));
                prop_assert!(open.range(100, |_| true).eq(rest));
            }
        }
    }

    /// A node with little memory can have millions of them.
    #[test]
    fn a_record_that_only_waits_takes_few_bytes() {
        const RECORDS: u64 = 50_000;
        let bytes_of_each = |record: &dyn Fn(u64) -> OpenRecord| {
            let mut open = OpenRecords::default();
            for offset in 0..RECORDS {
                open.insert(offset, record(offset));
                if offset % 100 == 0 {
                    open.pack();
                }
            }
            open.pack();
            assert_eq!(open.blocks.len() as u64, RECORDS.div_ceil(BLOCK_RECORDS_MAX as u64));
            open.encode().len() as u64 / RECORDS
        };
        // Times within a month, in any order.
        let time =
            |offset: u64| 1_800_000_000_000 + (offset * 7_919_000_001 % 2_600_000_000) as i64;
        let delayed = |offset| OpenRecord { deliver_at_ms: time(offset), ..OpenRecord::default() };
        assert!(bytes_of_each(&delayed) <= 7);
        let dead = |offset| OpenRecord {
            delivery: 1,
            failures: 1,
            is_dead: true,
            error: Some("no such user".into()),
            first_failed_ms: time(offset),
            failed_ms: time(offset),
            ..OpenRecord::default()
        };
        assert!(bytes_of_each(&dead) <= 7);
    }
}
