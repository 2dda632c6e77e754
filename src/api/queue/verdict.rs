//! Decides for each leased record whether the worker gets it. No I/O, and no clock.

use std::collections::BTreeMap;

use prost::Message as _;
use quipu_protocol::proto::v1::Delivery;

use crate::Error;

/// Size of the records in a response, in bytes. A single record can be larger.
pub(super) const BYTES_MAX: usize = 3 << 20;
/// Space for the other fields of a response.
const RESPONSE_HEAD_BYTES: usize = 1 << 10;

/// The decision about a leased offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Deliver,
    /// The offset has no record any more: retention or compaction has deleted the record, or its
    /// transaction was aborted.
    Finish,
    /// The time to live of the record has ended.
    Expire,
    /// No worker may get the record, which becomes a dead letter with this error.
    Reject(&'static str),
    /// The record is damaged, or too large for this worker. That counts as a failed delivery, so
    /// the record comes again after a backoff, and is a dead letter in the end.
    Fail,
    /// The record is not in this response. The next call can get it at once.
    Return,
    /// The record waits until this time, in milliseconds since 1970.
    Delay {
        deliver_at_ms: i64,
    },
}

/// Offsets, each with its verdict.
pub(super) type Verdicts = Vec<(u64, Verdict)>;

/// The records of a lease, as far as the node has read them.
pub(super) struct Contents {
    /// All records before `end`.
    pub(super) records: Vec<Delivery>,
    pub(super) end: u64,
    /// The reason why the offset `end` could not be read.
    pub(super) error: Option<Error>,
}

/// Returns the verdict of each leased offset, and the response to the worker. The response is an
/// error only if it would have no record.
///
/// `accepted_bytes` is the worker's limit for a response. `withhold` returns the verdict of a
/// record that is not due yet, has expired, or is rejected.
pub(super) fn decide(
    leased: impl Iterator<Item = u64>,
    Contents { records, mut end, mut error }: Contents,
    accepted_bytes: usize,
    withhold: impl Fn(&Delivery) -> Option<Verdict>,
) -> (Verdicts, Result<Vec<Delivery>, Error>) {
    let damaged = if error.as_ref().is_some_and(Error::is_damage) { Some(end) } else { None };
    let mut records: BTreeMap<_, _> =
        records.into_iter().map(|record| (record.offset, record)).collect();
    let mut deliveries = Vec::new();
    let mut bytes = 0;
    let mut verdicts = Vec::with_capacity(leased.size_hint().0);
    for offset in leased {
        let verdict = if damaged == Some(offset) {
            Verdict::Fail
        } else if offset >= end {
            // DURABILITY: an offset that was not read can have a record, so it is never finished.
            Verdict::Return
        } else if let Some(record) = records.remove(&offset) {
            let len = record.encoded_len();
            if let Some(verdict) = withhold(&record) {
                verdict
            } else if len + RESPONSE_HEAD_BYTES > accepted_bytes {
                // The worker cannot accept this record. The later records return to the queue.
                error = Some(Error::MessageTooLarge { offset, max: accepted_bytes as u64 });
                end = offset;
                Verdict::Fail
            } else if bytes + len > BYTES_MAX && !deliveries.is_empty() {
                // The response is full. This record and the later ones return to the queue.
                end = offset;
                Verdict::Return
            } else {
                bytes += len;
                deliveries.push(record);
                Verdict::Deliver
            }
        } else {
            // The offset was read, and has no record.
            Verdict::Finish
        };
        verdicts.push((offset, verdict));
    }
    match error {
        Some(error) if deliveries.is_empty() => (verdicts, Err(error)),
        _ => (verdicts, Ok(deliveries)),
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Delay, Deliver, Fail, Finish, Return};
    use super::*;

    #[test]
    fn each_leased_offset_gets_a_verdict() {
        let later = Delay { deliver_at_ms: 9 };
        // The offsets and sizes in MiB of the records, the end of the read, and the verdicts.
        let cases = [
            (vec![(0, 0), (2, 0), (3, 0)], 4, [Deliver, Finish, Deliver, later]),
            (vec![(0, 2), (1, 2), (2, 0)], 4, [Deliver, Return, Return, Return]),
            (vec![(0, 0), (1, 5), (2, 0)], 4, [Deliver, Fail, Return, Return]),
            (vec![(0, 5)], 4, [Fail, Return, Return, Return]),
            (vec![(1, 3)], 2, [Finish, Deliver, Return, Return]),
            (vec![], 1, [Finish, Return, Return, Return]),
        ];
        for (records, end, expected) in cases {
            let record = |(offset, mib): (u64, usize)| Delivery {
                offset,
                receipt: "x".repeat(mib << 20),
                ..Delivery::default()
            };
            let records = records.into_iter().map(record).collect();
            let contents = Contents { records, end, error: (end < 4).then_some(Error::NoLeader) };
            let (verdicts, response) =
                decide(0..4, contents, 4 << 20, |record| (record.offset == 3).then_some(later));
            assert_eq!(verdicts, Vec::from_iter((0..).zip(expected)));
            let count = expected.iter().filter(|verdict| **verdict == Deliver).count();
            assert_eq!(response.ok().map(|found| found.len()), (count > 0).then_some(count));
        }
    }
}
