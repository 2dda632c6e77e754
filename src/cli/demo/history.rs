//! The ledger of the demonstration: sent, acknowledged and read records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quipu_client::{Record, RecordMetadata};

use crate::output::Output;

/// Name of the header that numbers the records of a partition.
pub(super) const NUMBER: &str = "number";

/// The records that were sent to each partition.
#[derive(Debug, Clone, Default)]
pub(super) struct Ledger(Arc<Mutex<BTreeMap<u32, Sent>>>);

#[derive(Debug, Default)]
struct Sent {
    /// Values by number.
    values: Vec<Bytes>,
    /// Numbers by offset.
    acknowledged: BTreeMap<u64, u64>,
}

/// The result of the comparison of sent and read records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub(super) struct Findings {
    pub(super) sent: u64,
    pub(super) acknowledged: u64,
    pub(super) read: u64,
    pub(super) lost: u64,
    pub(super) duplicated: u64,
    pub(super) reordered: u64,
    pub(super) altered: u64,
}

impl Findings {
    pub(super) fn is_good(&self) -> bool {
        self.lost + self.duplicated + self.reordered + self.altered == 0
    }

    pub(super) fn print(&self, output: &mut Output) -> anyhow::Result<()> {
        let Self { sent, acknowledged, read, lost, duplicated, reordered, altered } = self;
        output.line(&format!(
            "records      {sent} sent, {acknowledged} acknowledged, {read} read back"
        ))?;
        output.line(&format!(
            "anomalies    {lost} lost, {duplicated} duplicated, {reordered} reordered, {altered} \
             altered"
        ))
    }
}

impl Ledger {
    /// Adds a value before it is sent, and returns its number.
    pub(super) fn number(&self, partition: u32, value: Bytes) -> u64 {
        let mut partitions = self.0.lock().expect("nobody panics with the lock");
        let sent = partitions.entry(partition).or_default();
        sent.values.push(value);
        sent.values.len() as u64 - 1
    }

    /// Adds the acknowledgment of a record.
    pub(super) fn acknowledge(&self, receipt: &RecordMetadata, number: u64) {
        let mut partitions = self.0.lock().expect("nobody panics with the lock");
        let sent = partitions.entry(receipt.partition).or_default();
        sent.acknowledged.insert(receipt.offset, number);
    }

    /// Removes the acknowledgments of some offsets, and returns the numbers of their records.
    pub(super) fn remove(&self, partition: u32, offsets: Range<u64>) -> Vec<u64> {
        let mut partitions = self.0.lock().expect("nobody panics with the lock");
        let acknowledged = &mut partitions.entry(partition).or_default().acknowledged;
        acknowledged.extract_if(offsets, |_, _| true).map(|(_, number)| number).collect()
    }

    /// Compares the read records with the sent ones.
    pub(super) fn verify(&self, read: &[Record]) -> Findings {
        let partitions = self.0.lock().expect("nobody panics with the lock");
        let mut verdict = Findings { read: read.len() as u64, ..Findings::default() };
        let mut by_partition: BTreeMap<u32, BTreeMap<u64, &Record>> = BTreeMap::new();
        for record in read {
            by_partition.entry(record.partition).or_default().insert(record.offset, record);
        }
        for (partition, sent) in partitions.iter() {
            verdict.sent += sent.values.len() as u64;
            verdict.acknowledged += sent.acknowledged.len() as u64;
            let found = by_partition.remove(partition).unwrap_or_default();
            sent.verify(&found, &mut verdict);
        }
        verdict
    }
}

impl Sent {
    fn verify(&self, found: &BTreeMap<u64, &Record>, verdict: &mut Findings) {
        let is_there = |(offset, number): &(&u64, &u64)| {
            found.get(offset).is_some_and(|record| number_of(record) == Some(**number))
        };
        verdict.lost += self.acknowledged.iter().filter(|one| !is_there(one)).count() as u64;
        let mut numbers = BTreeSet::new();
        let mut last = None;
        for (offset, record) in found {
            let number = number_of(record);
            let value = number.and_then(|number| self.values.get(number as usize));
            verdict.altered += u64::from(value.is_none() || value != record.value.as_ref());
            verdict.duplicated += u64::from(number.is_some() && !numbers.insert(number));
            // A producer can store its last record after another one has begun. It has no
            // acknowledgment.
            if self.acknowledged.get(offset).copied() == number {
                verdict.reordered += u64::from(number < last);
                last = number;
            }
        }
    }
}

pub(super) fn number_of(record: &Record) -> Option<u64> {
    Some(u64::from_le_bytes(record.header(NUMBER)?.as_ref().try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use quipu_client::Header;

    use super::*;

    fn record(offset: u64, number: u64, value: &'static str) -> Record {
        let value = Some(Bytes::from_static(value.as_bytes()));
        let number = Bytes::copy_from_slice(&number.to_le_bytes());
        let headers = vec![Header { name: NUMBER.to_owned(), value: Some(number) }];
        Record { offset, value, headers, ..Record::default() }
    }

    fn ledger() -> Ledger {
        ledger_with([0, 1, 2])
    }

    /// Returns a ledger of three records that were stored at these offsets.
    fn ledger_with(offsets: [u64; 3]) -> Ledger {
        let ledger = Ledger::default();
        for (offset, value) in offsets.into_iter().zip(["a", "b", "c"]) {
            let number = ledger.number(0, Bytes::from_static(value.as_bytes()));
            let receipt = RecordMetadata { partition: 0, offset, received: Instant::now() };
            ledger.acknowledge(&receipt, number);
        }
        ledger
    }

    #[test]
    fn unchanged_records_are_good() {
        let read = [record(0, 0, "a"), record(1, 1, "b"), record(2, 2, "c")];
        assert!(ledger().verify(&read).is_good());
    }

    #[test]
    fn every_anomaly_is_counted() {
        let lost = ledger().verify(&[record(0, 0, "a"), record(1, 1, "b")]);
        assert_eq!((lost.lost, lost.is_good()), (1, false));
        let altered = [record(0, 0, "a"), record(1, 1, "x"), record(2, 2, "c")];
        assert_eq!(ledger().verify(&altered).altered, 1);
        let doubled = [record(0, 0, "a"), record(1, 1, "b"), record(2, 2, "c"), record(3, 2, "c")];
        assert_eq!(ledger().verify(&doubled).duplicated, 1);
        let reordered = [record(0, 1, "b"), record(1, 0, "a"), record(2, 2, "c")];
        assert_eq!(ledger_with([1, 0, 2]).verify(&reordered).reordered, 1);
    }

    #[test]
    fn a_record_without_acknowledgment_can_be_stored_late() {
        let ledger = ledger_with([0, 3, 1]);
        ledger.remove(0, 3..4);
        let read = [record(0, 0, "a"), record(1, 2, "c"), record(2, 1, "b")];
        assert!(ledger.verify(&read).is_good());
    }
}
