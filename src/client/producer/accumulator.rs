//! The accumulator collects the records of one partition in batches.
//!
//! Callers of [`Accumulator::append`] hold a lock while they copy a record into the open batch. The
//! partition's sender task takes the closed batches.
//!
//! * `closed` has the batches in the order of their records. The records of `open` come after them.
//! * A batch is open for at most the linger time after its first record.
//! * `taken + closed.len()` is the number of batches closed so far.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use quipu_protocol::batch::{self, BatchBuilder, Limits, Record};
use tokio::sync::{Notify, oneshot, watch};

use super::partitioner::Partitioner;
use super::{Outcome, ProducerConfig};
use crate::Error;

/// The maximum number of records in a batch. Every server accepts it.
const RECORDS_MAX: u32 = 100_000;

/// The records of a batch before it is encoded.
#[derive(Debug)]
pub(super) struct PendingBatch {
    pub(super) builder: BatchBuilder,
    pub(super) waiters: Vec<oneshot::Sender<Outcome>>,
    /// The buffer space of its records, in bytes.
    pub(super) reserved_bytes: usize,
    pub(super) since: Instant,
}

/// The records of one partition that the sender task has not taken yet.
#[derive(Debug)]
pub(super) struct Accumulator {
    partition: u32,
    batch_bytes: usize,
    linger: Duration,
    partitioner: Arc<Partitioner>,
    state: Mutex<State>,
    has_sender: AtomicBool,
    /// Wakes the sender task after a batch was opened or closed, or when the producer is closed.
    changed: Notify,
    /// The number of batches with an outcome, either a success or a failure.
    done: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct State {
    open: Option<PendingBatch>,
    closed: VecDeque<PendingBatch>,
    /// The length of the last closed batch. The next batch starts with this capacity.
    last_batch_bytes: usize,
    /// The number of batches that the sender task has taken.
    taken: u64,
    is_ending: bool,
}

/// The next step of the sender task.
#[derive(Debug)]
pub(super) enum Next {
    Batch(PendingBatch),
    /// The producer is closed, and all batches are taken.
    End,
}

impl Accumulator {
    pub(super) fn new(
        partition: u32,
        config: &ProducerConfig,
        partitioner: Arc<Partitioner>,
    ) -> Self {
        Self {
            partition,
            batch_bytes: config.batch_bytes,
            linger: config.linger,
            partitioner,
            state: Mutex::default(),
            has_sender: AtomicBool::new(false),
            changed: Notify::new(),
            done: watch::Sender::new(0),
        }
    }

    pub(super) fn partition(&self) -> u32 {
        self.partition
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics with the lock")
    }

    /// Returns true for the first caller only. This caller starts the partition's sender task.
    pub(super) fn claim_sender(&self) -> bool {
        // This runs for each record. The load avoids a write to shared memory each time.
        !self.has_sender.load(Ordering::Relaxed) && !self.has_sender.swap(true, Ordering::Relaxed)
    }

    /// Appends a record that uses `reserved_bytes` bytes of buffer space.
    ///
    /// # Errors
    /// [`Error::Record`] if the record exceeds a limit, [`Error::Closed`] if the producer is
    /// closed. The record is then not appended.
    pub(super) fn append(
        &self,
        record: &Record<'_>,
        reserved_bytes: usize,
        waiter: oneshot::Sender<Outcome>,
    ) -> Result<(), Error> {
        let mut state = self.state();
        if state.is_ending {
            return Err(Error::Closed);
        }
        if state.open.as_ref().is_some_and(|open| self.is_full(open, record)) {
            self.close_open(&mut state);
        }
        let usual_bytes = state.last_batch_bytes;
        let mut open = state.open.take().unwrap_or_else(|| PendingBatch::new(usual_bytes));
        let is_first = open.builder.is_empty();
        let appended = open.append(record, reserved_bytes, waiter);
        let is_full = open.builder.encoded_bytes() >= self.batch_bytes;
        state.open = (!open.builder.is_empty()).then_some(open);
        appended?;
        if is_full {
            self.close_open(&mut state);
        }
        drop(state);
        if is_first || is_full {
            self.changed.notify_one();
        }
        Ok(())
    }

    fn is_full(&self, open: &PendingBatch, record: &Record<'_>) -> bool {
        let bytes = open.builder.encoded_bytes() + BatchBuilder::growth_bytes(record);
        bytes > self.batch_bytes || open.builder.record_count() >= RECORDS_MAX
    }

    fn close_open(&self, state: &mut State) {
        if let Some(open) = state.open.take() {
            state.last_batch_bytes = open.builder.encoded_bytes();
            state.closed.push_back(open);
            self.partitioner.on_batch_closed(self.partition);
        }
    }

    /// Closes the open batch. Returns the number of batches closed so far. When that many batches
    /// have an outcome, every record appended before the call has one.
    pub(super) fn close_batch(&self) -> u64 {
        let mut state = self.state();
        self.close_open(&mut state);
        let closed = state.taken + state.closed.len() as u64;
        drop(state);
        self.changed.notify_one();
        closed
    }

    /// Rejects further records. The sender task ends after it has sent the remaining ones.
    pub(super) fn end(&self) {
        let mut state = self.state();
        state.is_ending = true;
        self.close_open(&mut state);
        drop(state);
        self.changed.notify_one();
    }

    /// Notes that a batch has an outcome.
    pub(super) fn on_done(&self) {
        self.done.send_modify(|done| *done += 1);
    }

    /// Waits until `batches` batches have an outcome.
    pub(super) async fn wait_done(&self, batches: u64) {
        let mut done = self.done.subscribe();
        done.wait_for(|done| *done >= batches).await.expect("the sender is in `self`");
    }

    /// Waits for a batch that is closed, or whose linger time is over. Cancel safe: the batch is
    /// only removed when it is returned.
    pub(super) async fn next(&self) -> Next {
        loop {
            let changed = self.changed.notified();
            let lingers_until = match self.try_next(Instant::now()) {
                Ok(next) => return next,
                Err(until) => until,
            };
            match lingers_until {
                None => changed.await,
                Some(until) => {
                    let _ = tokio::time::timeout_at(until.into(), changed).await;
                }
            }
        }
    }

    /// Returns the next batch. If there is none, returns the end of the open batch's linger time,
    /// or `None` without an open batch.
    fn try_next(&self, now: Instant) -> Result<Next, Option<Instant>> {
        let mut state = self.state();
        if state.closed.is_empty() {
            match state.open.as_ref().map(|open| open.since + self.linger) {
                Some(until) if until > now => return Err(Some(until)),
                Some(_) => self.close_open(&mut state),
                None if state.is_ending => return Ok(Next::End),
                None => return Err(None),
            }
        }
        state.taken += 1;
        Ok(Next::Batch(state.closed.pop_front().expect("there is a closed batch")))
    }
}

impl PendingBatch {
    fn new(usual_bytes: usize) -> Self {
        let builder = BatchBuilder::with_capacity(Limits::LARGEST, usual_bytes);
        Self { builder, waiters: Vec::new(), reserved_bytes: 0, since: Instant::now() }
    }

    fn append(
        &mut self,
        record: &Record<'_>,
        reserved_bytes: usize,
        waiter: oneshot::Sender<Outcome>,
    ) -> Result<(), batch::Error> {
        self.builder.append(record)?;
        self.waiters.push(waiter);
        self.reserved_bytes += reserved_bytes;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accumulator(batch_bytes: usize, linger: Duration) -> Accumulator {
        let config = ProducerConfig { batch_bytes, linger, ..ProducerConfig::new("t") };
        Accumulator::new(0, &config, Arc::new(Partitioner::new(1, 0)))
    }

    fn append(accumulator: &Accumulator, value: &[u8]) -> Result<(), Error> {
        let record = Record { value: Some(value), ..Default::default() };
        accumulator.append(&record, value.len(), oneshot::channel().0)
    }

    fn take(accumulator: &Accumulator, now: Instant) -> Option<(u32, usize)> {
        match accumulator.try_next(now) {
            Ok(Next::Batch(closed)) => Some((closed.builder.record_count(), closed.reserved_bytes)),
            Ok(Next::End) | Err(_) => None,
        }
    }

    #[test]
    fn a_batch_is_closed_when_it_is_full() {
        let accumulator = accumulator(100, Duration::from_secs(60));
        append(&accumulator, &[0; 40]).unwrap();
        append(&accumulator, &[0; 40]).unwrap();
        assert_eq!(take(&accumulator, Instant::now()), None);
        append(&accumulator, &[0; 40]).unwrap();
        assert_eq!(take(&accumulator, Instant::now()), Some((2, 80)));
        append(&accumulator, &[0; 200]).unwrap();
        assert_eq!(take(&accumulator, Instant::now()), Some((1, 40)));
        assert_eq!(
            take(&accumulator, Instant::now()),
            Some((1, 200)),
            "a large record has its own batch"
        );
    }

    #[test]
    fn a_batch_is_closed_after_the_linger_time() {
        let accumulator = accumulator(1000, Duration::from_secs(60));
        append(&accumulator, &[0; 40]).unwrap();
        let now = Instant::now();
        assert!(matches!(accumulator.try_next(now), Err(Some(until)) if until > now));
        assert_eq!(take(&accumulator, now + Duration::from_secs(60)), Some((1, 40)));
        assert!(matches!(accumulator.try_next(now), Err(None)));
    }

    #[test]
    fn a_record_over_a_limit_does_not_affect_other_records() {
        let accumulator = accumulator(1000, Duration::ZERO);
        assert!(matches!(append(&accumulator, &[0; 17 << 20]), Err(Error::Record(_))));
        append(&accumulator, b"a").unwrap();
        assert!(append(&accumulator, &[0; 17 << 20]).is_err());
        assert_eq!(take(&accumulator, Instant::now()), Some((1, 1)));
    }

    #[test]
    fn records_appended_before_the_end_are_returned() {
        let accumulator = accumulator(1000, Duration::from_secs(60));
        append(&accumulator, b"a").unwrap();
        assert_eq!(accumulator.close_batch(), 1);
        append(&accumulator, b"b").unwrap();
        accumulator.end();
        assert!(matches!(append(&accumulator, b"c"), Err(Error::Closed)));
        assert_eq!(take(&accumulator, Instant::now()), Some((1, 1)));
        assert_eq!(take(&accumulator, Instant::now()), Some((1, 1)));
        assert!(matches!(accumulator.try_next(Instant::now()), Ok(Next::End)));
        assert_eq!(accumulator.close_batch(), 2);
    }
}
