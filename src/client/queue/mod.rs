//! Workers of queues: receive records, and acknowledge them after their work.
//!
//! A worker has a record during a *lease*. [`Worker::process`] extends the lease until the work is
//! done, or exceeds the processing timeout. If an extension fails, another worker may get the
//! record, so the work is stopped before the lease ends.
//!
//! | file | purpose |
//! |---|---|
//! | `task` | the background task, and the records that wait for the application |
//! | `prefetch` | decides how many records to request |
//! | `outbox` | collects the outcomes of jobs in batches |
//! | `calls` | repeats calls, also across a takeover by a standby |
//! | `stream` | the Work stream to a node |
//!
//! # Invariants
//! * Work does not resume if its lease expired while the process was suspended, because another
//!   worker may hold the record by then.

mod calls;
mod outbox;
mod prefetch;
mod stream;
mod task;

use std::future::{Future, pending, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use quipu_protocol::proto::v1 as api;
use tokio::sync::oneshot;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, timeout_at};

use self::calls::Calls;
use self::task::{Shared, Stage};
use super::{Client, Error, Header, Record};

/// Pause before a failed call is repeated.
const PAUSE: Duration = Duration::from_millis(100);

/// The configuration of a [`Worker`].
#[derive(Debug, Clone)]
pub struct WorkerConfig {
    /// The name of the queue.
    pub group: String,
    /// The time after which a record is redelivered if this worker has stopped. Default: 30 s.
    pub lease: Duration,
    /// The maximum number of records that the worker leases before a task asks for them, at most
    /// 1,000. Default: 256.
    ///
    /// The worker leases only as many as it will process in about 0.2 s, and returns a record that
    /// has waited for a second. If the process crashes, each prefetched record uses an attempt,
    /// but none becomes a dead letter.
    pub prefetch: usize,
    /// The time after which [`Worker::process`] cancels the work, and fails the attempt. A longer
    /// `lease` takes its place. With `None`, work that hangs keeps its record forever. Default: 30
    /// minutes.
    pub processing_timeout: Option<Duration>,
}

impl WorkerConfig {
    /// Creates the default configuration for a queue.
    pub fn new(group: impl Into<String>) -> Self {
        Self {
            group: group.into(),
            lease: Duration::from_secs(30),
            prefetch: 256,
            processing_timeout: Some(Duration::from_mins(30)),
        }
    }

    /// Returns the part of a lease in which the worker may rely on it.
    fn usable_lease(&self) -> Duration {
        self.lease * 9 / 10
    }
}

/// A worker of a queue. To process several records concurrently, call its methods from several
/// tasks.
///
/// With the addresses of a primary and of its standby, the worker follows each takeover.
///
/// Call [`Worker::close`] before the program ends. Otherwise, the last records may be redelivered.
#[derive(Debug, Clone)]
pub struct Worker(Arc<Handle>);

/// Closes the worker when its last clone is dropped.
#[derive(Debug)]
struct Handle {
    shared: Arc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.enter(Stage::Dropped);
    }
}

/// A record that was leased to this worker.
#[derive(Debug, Clone)]
pub struct Job {
    /// The record. Its leader epoch is unknown.
    pub record: Record,
    /// The delivery attempt, starting at 1.
    pub attempt: u32,
    receipt: String,
    /// The work must end before this time, unless the lease is extended.
    end: Instant,
    /// The time when the application got the record.
    started: Instant,
}

/// The reason why a [`Job`] failed. Any error that can be printed converts to [`Failure::Retry`].
///
/// This type does not implement `Display`, which would conflict with that conversion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The attempt has failed with this error. The record is redelivered after a backoff.
    Retry(String),
    /// Retrying cannot help. The record becomes a dead letter with this error immediately.
    DeadLetter(String),
    /// The cause is the worker and not the record, for example because the worker has to stop. The
    /// record returns to the queue immediately, and the attempt does not count.
    Postpone,
}

impl<E: std::fmt::Display> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Retry(error.to_string())
    }
}

/// The outcome of a [`Job`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobOutcome {
    /// The record is finished.
    Done,
    /// The work has failed. The record is redelivered later.
    Failed,
    /// The lease has expired, and the record may be redelivered to another worker.
    Lost,
}

/// Resolves when the cluster has stored the outcome of a job. If it is dropped, the worker still
/// sends the outcome.
///
/// After [`Error::Unavailable`], the record may be redelivered.
#[derive(Debug)]
pub struct OutcomeFuture {
    /// `None` if the lease was lost during the work.
    result: Option<oneshot::Receiver<Result<JobOutcome, Error>>>,
}

impl Future for OutcomeFuture {
    type Output = Result<JobOutcome, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(result) = &mut self.result else { return Poll::Ready(Ok(JobOutcome::Lost)) };
        Pin::new(result).poll(cx).map(|result| result.unwrap_or(Err(Error::Closed)))
    }
}

impl Client {
    /// Creates a worker of a queue.
    ///
    /// # Panics
    /// Panics if it is called outside of a Tokio runtime.
    pub fn worker(&self, config: WorkerConfig) -> Worker {
        Worker(Arc::new(Handle { shared: Shared::start(Calls::new(self, config)) }))
    }
}

impl Worker {
    /// Waits for a record.
    ///
    /// Cancel safe: the next call receives the record, or the worker returns it to the queue.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such group, [`Error::FailedPrecondition`] if it is not a
    /// queue, [`Error::CorruptBatch`] or [`Error::Unavailable`] if a record cannot be read, and
    /// [`Error::Closed`] after [`Self::close`].
    pub async fn next(&self) -> Result<Job, Error> {
        // Jobs that never wait would keep the background task from sending their outcomes.
        consume_budget().await;
        self.0.shared.next().await
    }

    /// Runs `work` and acknowledges the record if it succeeds. If it fails, the [`Failure`] decides
    /// what happens to the record. If the lease is lost, `work` is dropped.
    ///
    /// The lease is extended while `work` runs. After [`WorkerConfig::processing_timeout`], `work`
    /// is dropped, the attempt fails, and a warning is logged with `tracing`.
    ///
    /// Returns as soon as the work completes, so that the next job need not wait for the cluster.
    /// To confirm that the cluster has stored the outcome, await the result, too.
    pub async fn process<E: Into<Failure>>(
        &self,
        job: &Job,
        work: impl Future<Output = Result<(), E>>,
    ) -> OutcomeFuture {
        let done = tokio::select! {
            biased;
            () = self.keep(job) => return OutcomeFuture { result: None },
            done = work => done.map_err(Into::into),
            failure = self.time_out(job) => Err(failure),
        };
        OutcomeFuture { result: Some(self.0.shared.settle(job, done)) }
    }

    /// Stops this worker and its clones from receiving records. Releases prefetched records without
    /// counting a failed attempt, and waits until the cluster has stored all outcomes so far. If a
    /// node does not answer for 3 s, the records that it was about to deliver are redelivered when
    /// their leases expire.
    ///
    /// # Errors
    /// The first error of an outcome whose [`OutcomeFuture`] was dropped. Its record may be
    /// redelivered.
    pub async fn close(&self) -> Result<(), Error> {
        self.0.shared.enter(Stage::Closed);
        self.0.shared.emptied().await
    }

    /// Waits for the processing timeout. Returns the failure of the job.
    async fn time_out(&self, job: &Job) -> Failure {
        let config = &self.0.shared.calls.config;
        let Some(timeout) = config.processing_timeout else { return pending().await };
        let limit = timeout.max(config.lease);
        sleep(limit).await;
        let error = format!(
            "the handler exceeded the processing timeout of {}; raise `processing_timeout` for \
             longer jobs",
            humantime::format_duration(limit)
        );
        let Record { topic, partition, offset, .. } = &job.record;
        tracing::warn!(queue = config.group, %topic, partition, offset, "{error}");
        Failure::Retry(error)
    }

    /// Extends the lease of a record. Returns when it is lost.
    async fn keep(&self, job: &Job) {
        let calls = &self.0.shared.calls;
        let mut end = job.end;
        // The application may have held the record for a while.
        let left = end.saturating_duration_since(Instant::now());
        let mut pause = (calls.config.lease / 3).min(left / 2);
        loop {
            if before(end, sleep(pause)).await.is_none() {
                return;
            }
            let sent = Instant::now();
            let receipts = vec![job.receipt.clone()];
            let lease_ms = calls.config.lease.as_millis() as u64;
            let extend = api::ExtendRequest { receipts, lease_ms, may_shorten: false };
            // The call is large and rare. In a box, it is not copied for each job.
            match before(end, Box::pin(calls.client.call(extend))).await {
                Some(Ok(response)) if response.lost.is_empty() => {
                    end = sent + calls.config.usable_lease();
                    pause = calls.config.lease / 3;
                }
                Some(Err(_)) => pause = PAUSE,
                Some(Ok(_)) | None => return,
            }
        }
    }
}

/// Waits for a future until `end`. Unlike [`timeout_at`], it also ends at the first poll after
/// `end` if the timer has not fired yet: the process can have been suspended, and another worker
/// can have the record.
async fn before<T>(end: Instant, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(timeout_at(end, future));
    poll_fn(|context| {
        if Instant::now() < end {
            future.as_mut().poll(context).map(Result::ok)
        } else {
            Poll::Ready(None)
        }
    })
    .await
}

impl Job {
    fn new(delivery: api::Delivery, end: Instant) -> Self {
        let api::Delivery {
            receipt,
            record,
            attempt,
            topic,
            partition,
            offset,
            append_time_ms,
            ..
        } = delivery;
        let record = record.unwrap_or_default();
        let header = |header: api::Header| Header { name: header.name, value: header.value };
        let record = Record {
            topic: topic.into(),
            partition,
            offset,
            append_time_ms,
            key: record.key,
            value: record.value,
            headers: record.headers.into_iter().map(header).collect(),
            event_time_ms: record.event_time_ms,
            ..Record::default()
        };
        Self { record, attempt, receipt, end, started: Instant::now() }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join;

    use super::*;
    use crate::ClientConfig;

    #[tokio::test]
    async fn work_that_hangs_is_cancelled() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let servers = [silent.local_addr().unwrap().to_string()];
        let client = Client::new(ClientConfig::new(servers)).unwrap();
        let lease = Duration::from_millis(10);
        let processing_timeout = Some(2 * lease);
        let config = WorkerConfig { lease, processing_timeout, ..WorkerConfig::new("jobs") };
        let job = Job::new(api::Delivery::default(), Instant::now() + Duration::from_secs(20));
        let outcome = client.worker(config).process(&job, pending::<Result<(), Failure>>()).await;
        assert!(outcome.result.is_some(), "the work has run until its lease was lost");
    }

    #[tokio::test]
    async fn work_does_not_continue_if_the_lease_ended_while_the_process_was_suspended() {
        let client = Client::new(ClientConfig::new(["127.0.0.1:1"])).unwrap();
        let lease = Duration::from_millis(200);
        let worker = client.worker(WorkerConfig { lease, ..WorkerConfig::new("jobs") });
        let job = Job::new(api::Delivery::default(), Instant::now() + lease);
        let mut polls = 0;
        let work = poll_fn(|_| {
            polls += 1;
            Poll::<Result<(), Failure>>::Pending
        });
        // The work is polled again before the runtime looks at its timers.
        let mut is_first = true;
        let suspend = poll_fn(|context| {
            context.waker().wake_by_ref();
            if std::mem::take(&mut is_first) {
                return Poll::Pending;
            }
            std::thread::sleep(lease);
            Poll::Ready(())
        });
        let ((), outcome) = join(suspend, worker.process(&job, work)).await;
        assert_eq!((outcome.await.unwrap(), polls), (JobOutcome::Lost, 1));
    }
}
