//! Collects the outcomes of jobs, so that many of them share a call.
//!
//! An outcome is sent at once, unless a call with the same [`Kind`] is running. Then the outcome
//! goes with the next call. So batches grow with the load, and nothing waits for a timer.

use std::sync::Arc;

use quipu_protocol::proto::v1::{AckRequest, NackRequest};
use tokio::sync::oneshot;

use super::calls::Calls;
use super::prefetch::RECORDS_MAX;
use super::{Failure, Job, JobOutcome};
use crate::Error;

/// Maximum number of calls at a time.
const CALLS_MAX: usize = 48;
/// Number of running calls of a partition at which further calls with an error text have to wait.
const PARTITION_CALLS_MAX: usize = 4;

/// The end of a lease.
pub(super) type Settlement = Result<(), Failure>;

/// The properties that all outcomes of a call share. Each partition has its own calls, so that a
/// partition without a leader holds up no other one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Kind {
    partition: u32,
    topic: Arc<str>,
    settlement: Settlement,
}

/// The outcomes of one call.
#[derive(Debug)]
pub(super) struct Batch {
    kind: Kind,
    /// Each receipt, with the channel for its result.
    jobs: Vec<(String, oneshot::Sender<Result<JobOutcome, Error>>)>,
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    unsent: Vec<Batch>,
    running: Vec<Kind>,
    /// The number of outcomes that the cluster has not confirmed.
    len: usize,
    /// The first error that no caller has waited for.
    pub(super) unseen_error: Option<Error>,
}

impl Outbox {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns true if so many calls wait that the worker must begin no further job.
    ///
    /// Each error text needs a call of its own. Jobs that fail quickly with different texts would
    /// otherwise pile up here until their leases end.
    pub(super) fn is_congested(&self) -> bool {
        self.unsent.len() >= CALLS_MAX
    }

    /// Adds an outcome. The channel gets the result.
    pub(super) fn push(
        &mut self,
        job: &Job,
        settlement: Settlement,
    ) -> oneshot::Receiver<Result<JobOutcome, Error>> {
        let (sender, result) = oneshot::channel();
        let Job { record, receipt, .. } = job;
        let topic = record.topic.clone();
        let kind = Kind { partition: record.partition, topic, settlement };
        let job = (receipt.clone(), sender);
        let fits = |batch: &&mut Batch| batch.kind == kind && batch.jobs.len() < RECORDS_MAX;
        match self.unsent.iter_mut().find(fits) {
            Some(batch) => batch.jobs.push(job),
            None => self.unsent.push(Batch { kind, jobs: vec![job] }),
        }
        self.len += 1;
        result
    }

    /// Begins the next call, if there is one.
    pub(super) fn next(&mut self) -> Option<Batch> {
        if self.running.len() == CALLS_MAX {
            return None;
        }
        let n = self.unsent.iter().position(|Batch { kind, .. }| {
            let is_beside =
                |other: &&Kind| other.partition == kind.partition && other.topic == kind.topic;
            let calls = self.running.iter().filter(is_beside).count();
            let has_text = !matches!(kind.settlement, Ok(()) | Err(Failure::Postpone));
            !(has_text && calls >= PARTITION_CALLS_MAX || self.running.contains(kind))
        })?;
        let batch = self.unsent.remove(n);
        self.running.push(batch.kind.clone());
        Some(batch)
    }

    /// Ends a call with the result of [`Batch::send`].
    pub(super) fn on_answer(&mut self, batch: Batch, lost: &Result<Vec<String>, Error>) {
        self.running.retain(|kind| *kind != batch.kind);
        self.len -= batch.jobs.len();
        for (receipt, sender) in batch.jobs {
            let result = match lost {
                Ok(lost) if lost.contains(&receipt) => Ok(JobOutcome::Lost),
                Ok(_) if batch.kind.settlement.is_ok() => Ok(JobOutcome::Done),
                Ok(_) => Ok(JobOutcome::Failed),
                Err(error) => Err(error.clone()),
            };
            if let Err(Err(error)) = sender.send(result) {
                self.unseen_error.get_or_insert(error);
            }
        }
    }
}

impl Batch {
    /// Makes the call. Returns the receipts that were lost.
    pub(super) async fn send(&self, calls: &Calls) -> Result<Vec<String>, Error> {
        let receipts = self.jobs.iter().map(|(receipt, _)| receipt.clone()).collect();
        let Err(failure) = self.kind.settlement.clone() else {
            return calls.ack(AckRequest { receipts }).await;
        };
        let nack = NackRequest { receipts, ..NackRequest::default() };
        let nack = match failure {
            Failure::Retry(error) => NackRequest { error, ..nack },
            Failure::DeadLetter(error) => NackRequest { error, dead_letter: true, ..nack },
            Failure::Postpone => NackRequest { postpone: true, retry_after_ms: Some(0), ..nack },
        };
        Ok(calls.client.call(nack).await?.lost)
    }
}
