//! Hides the records of aborted transactions from readers.
//!
//! A record batch of a transaction does not say how the transaction has ended. A reader finds that
//! out from the next entry that ends one of the same producer. Only headers are read for this, and
//! such an entry is usually near.
//!
//! # Invariants
//! * Where a mirror lacks entries, all transactions that are still open count as aborted.
//!   Otherwise, readers could see aborted records or part of a transaction.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::storage::{ABORTED, Access, Entry, EntryHeader, Kind, LogReader, Result};

/// Maximum number of outcomes that are remembered.
const REMEMBERED_MAX: usize = 1_000;
/// The producer id of an entry that ends the open transactions of all producers. The log of a
/// mirror has such an entry where it lacks the ends of transactions.
pub(in crate::partition) const ALL: u64 = 0;

/// The outcomes that readers of a partition have found last, by producer.
#[derive(Debug, Default)]
pub struct Outcomes(Mutex<HashMap<u64, Outcome>>);

/// The end of a transaction. It is the first one of its producer from the entry `first_index` on.
#[derive(Debug, Clone, Copy)]
struct Outcome {
    first_index: u64,
    end: EntryHeader,
}

/// Returns the producer if an entry ends its transaction.
pub(in crate::partition) fn ended_producer(header: &EntryHeader) -> Option<u64> {
    if header.kind == Kind::Records || !header.is_transactional() {
        return None;
    }
    Some(header.producer_id)
}

pub(in crate::partition) fn is_aborted(end: &EntryHeader) -> bool {
    end.flags & ABORTED != 0
}

impl Outcomes {
    /// Removes the record batches of aborted transactions from consecutive entries. All
    /// transactions of these have ended before the entry after `last_index`.
    pub(crate) fn remove_aborted(
        &self,
        entries: &mut Vec<Entry>,
        reader: &LogReader,
        last_index: u64,
        access: Access,
    ) -> Result<()> {
        if !entries.iter().any(|entry| entry.header.is_transactional()) {
            return Ok(());
        }
        let next_index = entries.last().map_or(0, |entry| entry.header.index + 1);
        remove(entries, |producer| self.find(producer, next_index, reader, last_index, access))
    }

    /// Looks for the first entry from `first_index` to `last_index` that ends a transaction of the
    /// producer. Returns true if that entry aborts the transaction, or if there is no such entry.
    fn find(
        &self,
        producer: u64,
        first_index: u64,
        reader: &LogReader,
        last_index: u64,
        access: Access,
    ) -> Result<bool> {
        let known = self.lock().get(&producer).copied();
        if let Some(known) = known
            && (known.first_index..=known.end.index).contains(&first_index)
        {
            // A log with the durability `memory` can lose entries after a power failure. So the
            // remembered entry counts only if the log still has it.
            let found = reader.header(known.end.index, access)?;
            if found.chain_checksum == known.end.chain_checksum {
                return Ok(is_aborted(&known.end));
            }
        }
        let is_end = |header: &EntryHeader| {
            ended_producer(header).is_some_and(|ended| ended == producer || ended == ALL)
        };
        let Some(end) = reader.find(first_index, last_index, access, is_end)? else {
            return Ok(true);
        };
        let mut remembered = self.lock();
        if remembered.len() >= REMEMBERED_MAX {
            remembered.clear();
        }
        remembered.insert(producer, Outcome { first_index, end });
        Ok(is_aborted(&end))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Outcome>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes the record batches of aborted transactions. `find` returns true if a producer aborts its
/// first transaction that ends after the entries.
fn remove(entries: &mut Vec<Entry>, mut find: impl FnMut(u64) -> Result<bool>) -> Result<()> {
    // For each producer, true if its next end in the log aborts its transaction.
    let mut next_ends = HashMap::new();
    let mut kept = Vec::with_capacity(entries.len());
    for entry in entries.drain(..).rev() {
        let header = &entry.header;
        if let Some(producer) = ended_producer(header) {
            if producer == ALL {
                next_ends.clear();
            }
            next_ends.insert(producer, is_aborted(header));
        } else if header.is_transactional() {
            let producer = header.producer_id;
            let known = next_ends.get(&producer).or(next_ends.get(&ALL)).copied();
            let is_hidden = match known {
                Some(is_hidden) => is_hidden,
                // The transaction ends after these entries.
                None => find(producer)?,
            };
            next_ends.insert(producer, is_hidden);
            if is_hidden {
                continue;
            }
        }
        kept.push(entry);
    }
    kept.reverse();
    *entries = kept;
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::storage::TRANSACTIONAL;

    fn entry(kind: Kind, producer_id: u64, flags: u16) -> Entry {
        let mut entry = Entry::new(kind, 0, 1, Bytes::new(), 0);
        entry.header.producer_id = producer_id;
        entry.header.flags = TRANSACTIONAL | flags;
        entry
    }

    /// The log of a mirror can lack the end of a transaction. Its batches must not get the outcome
    /// of the next one.
    #[test]
    fn a_batch_has_the_first_outcome_after_it() {
        let mut entries = vec![
            entry(Kind::Records, 7, 0),
            entry(Kind::Records, 8, 0),
            entry(Kind::Control, 8, 0),
            entry(Kind::Mirrored, ALL, ABORTED),
            entry(Kind::Records, 7, 0),
            entry(Kind::Records, 9, 0),
            entry(Kind::Control, 7, 0),
            entry(Kind::Records, 7, 0),
        ];
        let expected = [1, 2, 3, 4, 6].map(|n: usize| entries[n].clone());
        remove(&mut entries, |_| Ok(true)).unwrap();
        assert_eq!(entries, expected);
    }
}
