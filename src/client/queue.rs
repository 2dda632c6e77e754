//! Workers of queues: receive records, and acknowledge them after their work.
//!
//! A worker has a record during a *lease*. [`Worker::process`] extends the lease until the work is done. If
//! that fails, another worker may get the record, so the work is stopped before the lease ends.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use quipu_protocol::proto::UnaryRequest;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1 as api;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::call::Target;
use super::current_cluster::{Choice, CurrentCluster};
use super::retry::{Failures, random_number};
use super::{Client, Error, ErrorDetail, Header, Record};

/// Maximum time that the server waits for a record before it answers.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// Time for the rest of the call.
const ANSWER_TIME: Duration = Duration::from_secs(8);
/// Pause after the lease could not be extended.
const PAUSE: Duration = Duration::from_millis(100);

/// The configuration of a [`Worker`].
#[derive(Debug, Clone)]
pub struct WorkerConfig {
    /// The name of the queue.
    pub group: String,
    /// The time after which another worker gets a record if this one has stopped. Default: 30 s.
    pub lease: Duration,
}

impl WorkerConfig {
    /// Creates the default configuration for a queue.
    pub fn new(group: impl Into<String>) -> Self {
        Self { group: group.into(), lease: Duration::from_secs(30) }
    }
}

/// A worker of a queue. To process several records at the same time, call its methods from several tasks.
///
/// When the topics of the queue move to another cluster, the worker continues there. It also looks for the queue in other
/// clusters if its own one does not respond.
#[derive(Debug, Clone)]
pub struct Worker {
    first_client: Client,
    /// The client of the cluster that has the topics.
    client: Arc<Mutex<Client>>,
    /// The id of the queue in the first cluster. Empty if it is unknown.
    group_id: Arc<Mutex<String>>,
    config: WorkerConfig,
}

/// A record that was given to this worker.
#[derive(Debug, Clone)]
pub struct Job {
    /// The record. Its leader epoch is unknown.
    pub record: Record,
    /// The number of the delivery. 1 for the first one.
    pub attempt: u32,
    receipt: String,
    /// The client of the cluster that has the topic.
    client: Client,
    /// The work must end before this time, unless the lease is extended.
    end: Instant,
}

/// The reason why a [`Job`] was not done. Any error that can be printed converts to it.
///
/// It does not implement `Display`, which would conflict with this conversion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The reason, for operators.
    pub error: String,
    /// True if no worker can process the record. It becomes a dead letter at once.
    pub is_rejected: bool,
}

impl<E: std::fmt::Display> From<E> for Failure {
    fn from(error: E) -> Self {
        Self { error: error.to_string(), is_rejected: false }
    }
}

/// The outcome of a [`Job`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobOutcome {
    /// The record is finished.
    Done,
    /// The work has failed. The record comes again later.
    Failed,
    /// The lease has ended, and another worker may get the record.
    Lost,
}

impl Client {
    /// Creates a worker of a queue.
    pub fn worker(&self, config: WorkerConfig) -> Worker {
        let client = Arc::new(Mutex::new(self.clone()));
        Worker { first_client: self.clone(), client, group_id: Arc::default(), config }
    }
}

impl Worker {
    /// Waits for a record.
    ///
    /// Cancel safe: a record that was not returned comes again.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such group, [`Error::FailedPrecondition`] if it is no queue,
    /// [`Error::CorruptBatch`] or [`Error::Unavailable`] if a record cannot be read.
    pub async fn next(&self) -> Result<Job, Error> {
        let mut failures = Failures::default();
        let mut call_id = random_number();
        let mut repetition = 0;
        let mut cluster = CurrentCluster::at(self.first_client.clone(), self.client());
        loop {
            match self.receive(cluster.client(), call_id, repetition).await {
                Ok(job) => {
                    cluster.on_success();
                    if failures.clear() {
                        let client = cluster.client();
                        client.note_recovery();
                        *self.client.lock().expect("no holder of the lock panics") = client.clone();
                    }
                    if let Some(job) = job {
                        return Ok(job);
                    }
                    call_id = random_number();
                    repetition = 0;
                }
                Err(failure) => {
                    if let Some(id) = failure.metadata.get("group_id") {
                        self.group_id().clone_from(id);
                    }
                    match cluster.after(&failure, Instant::now().into_std()) {
                        // Another cluster can have another queue with the same name.
                        Choice::Change(next) if next.is_guess() && self.group_id().is_empty() => {}
                        Choice::Change(next) => cluster = next,
                        Choice::Stay if failure.effect() == Effect::Final => {
                            return Err(failure.into());
                        }
                        Choice::Stay | Choice::Wait => {}
                    }
                    let pause = failures.next_pause(&failure, false);
                    cluster.client().wait_to_retry(&failure, pause).await;
                    repetition += 1;
                }
            }
        }
    }

    /// Requests a record. Returns `None` if there was none for a while. After an error, a call with the same
    /// number gets the record that may have been lost with the response.
    async fn receive(
        &self,
        client: &Client,
        call_id: u64,
        repetition: u32,
    ) -> Result<Option<Job>, ErrorDetail> {
        // The lease counts from the request on. A short wait leaves most of it for the work.
        let wait = (self.config.lease / 3).min(WAIT_MAX);
        let is_first = client.id() == self.first_client.id();
        let group_id = if is_first { String::new() } else { self.group_id().clone() };
        let request = api::ReceiveRequest {
            group: self.config.group.clone(),
            max_records: 1,
            lease_ms: self.config.lease.as_millis() as u64,
            wait_ms: Some(wait.as_millis() as u32),
            call_id,
            repetition,
            group_id,
            ..api::ReceiveRequest::default()
        };
        let nodes = client.nodes();
        let route = nodes.reachable(nodes.any()).await;
        let end = Instant::now() + self.usable_lease();
        let time_max = wait + ANSWER_TIME;
        let response = match timeout(time_max, route.call(request, time_max)).await {
            Ok(response) => response.map_err(ErrorDetail::from),
            Err(_) => Err(ErrorDetail::silent(time_max)),
        };
        let response = response.map_err(|failure| {
            let failure = failure.requested_from(&route.address);
            client.note_failure(Target::Any, &route, &failure);
            failure
        })?;
        nodes.on_response(&route.address);
        client.refresh();
        if is_first {
            *self.group_id() = response.group_id;
        }
        client.note_full_queue(response.queue_full);
        Ok(response.deliveries.into_iter().next().map(|delivery| job(delivery, client, end)))
    }

    /// Runs `work` and acknowledges the record if it succeeds. If it fails, the record comes again after a
    /// delay, or is a dead letter after 20 failures. If the lease is lost, `work` is dropped.
    ///
    /// # Errors
    /// [`Error::Unavailable`]. The record comes again.
    pub async fn process<E: Into<Failure>>(
        &self,
        job: &Job,
        work: impl Future<Output = Result<(), E>>,
    ) -> Result<JobOutcome, Error> {
        if Instant::now() >= job.end {
            return Ok(JobOutcome::Lost);
        }
        let done = tokio::select! {
            biased;
            () = self.keep(job) => return Ok(JobOutcome::Lost),
            done = work => done,
        };
        let receipts = vec![job.receipt.clone()];
        let (lost, outcome) = match done {
            Ok(()) => {
                let ack = api::AckRequest { receipts };
                (self.call(job, ack).await?.lost, JobOutcome::Done)
            }
            Err(failure) => {
                let Failure { error, is_rejected: dead_letter } = failure.into();
                let nack = api::NackRequest { receipts, error, dead_letter, ..Default::default() };
                (self.call(job, nack).await?.lost, JobOutcome::Failed)
            }
        };
        Ok(if lost.is_empty() { outcome } else { JobOutcome::Lost })
    }

    fn client(&self) -> Client {
        self.client.lock().expect("no holder of the lock panics").clone()
    }

    fn group_id(&self) -> MutexGuard<'_, String> {
        self.group_id.lock().expect("no holder of the lock panics")
    }

    /// Sends a request to the cluster that has the topic of the record. The queue may have other topics, which have
    /// not moved.
    async fn call<R: UnaryRequest>(&self, job: &Job, request: R) -> Result<R::Response, Error> {
        let until = Instant::now() + self.first_client.config().timeout;
        let mut cluster = CurrentCluster::at(self.first_client.clone(), job.client.clone());
        loop {
            let error = match cluster.client().call(request.clone()).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let now = Instant::now();
            match error.failure().map(|failure| cluster.after(failure, now.into_std())) {
                Some(Choice::Change(next)) if now < until => cluster = next,
                Some(Choice::Wait) if now < until => {}
                _ => return Err(error),
            }
            sleep(PAUSE).await;
        }
    }

    /// Returns the part of a lease in which the worker may rely on it.
    fn usable_lease(&self) -> Duration {
        self.config.lease * 9 / 10
    }

    /// Extends the lease of a record. Returns when it is lost.
    async fn keep(&self, job: &Job) {
        let mut end = job.end;
        // The application may have held the record for a while.
        let left = end.saturating_duration_since(Instant::now());
        let mut pause = (self.config.lease / 3).min(left / 2);
        loop {
            if before(end, sleep(pause)).await.is_none() {
                return;
            }
            let sent = Instant::now();
            let receipts = vec![job.receipt.clone()];
            let lease_ms = self.config.lease.as_millis() as u64;
            let extend =
                self.call(job, api::ExtendRequest { receipts, lease_ms, may_shorten: false });
            match before(end, extend).await {
                Some(Ok(response)) if response.lost.is_empty() => {
                    end = sent + self.usable_lease();
                    pause = self.config.lease / 3;
                }
                Some(Err(_)) => pause = PAUSE,
                Some(Ok(_)) | None => return,
            }
        }
    }
}

/// Waits for a future until `end`. Unlike [`timeout_at`], it also ends at the first poll after `end` if the timer has
/// not fired yet: the process can have been suspended, and another worker can have the record.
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

fn job(delivery: api::Delivery, client: &Client, end: Instant) -> Job {
    let api::Delivery { receipt, record, attempt, topic, partition, offset, append_time_ms } =
        delivery;
    let record = record.unwrap_or_default();
    let header =
        |header: api::Header| Header { name: header.name, value: header.value.unwrap_or_default() };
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
    Job { record, attempt, receipt, client: client.clone(), end }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join;

    use super::*;
    use crate::ClientConfig;

    #[tokio::test]
    async fn work_does_not_continue_if_the_lease_ended_while_the_process_was_suspended() {
        let client = Client::new(ClientConfig::new(["127.0.0.1:1"])).unwrap();
        let lease = Duration::from_millis(200);
        let worker = client.worker(WorkerConfig { lease, ..WorkerConfig::new("jobs") });
        let job = job(api::Delivery::default(), &client, Instant::now() + lease);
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
        assert_eq!((outcome.unwrap(), polls), (JobOutcome::Lost, 1));
    }
}
