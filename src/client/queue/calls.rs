//! The calls of a worker, with their retries. They follow a takeover by a standby.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::proto::v1::work_request::Call;
use quipu_protocol::proto::v1::work_response::Outcome;
use tokio::time::Instant;

use super::prefetch::Demand;
use super::stream::WorkStream;
use super::{Job, WorkerConfig};
use crate::retry::{Failures, random_number};
use crate::{Client, Error, ErrorDetail};

/// Maximum time that the server waits for a record before it answers.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// Time for the rest of a Receive. The server gives up after 10 s. If this side gave up earlier,
/// the server could still lease records that no task gets.
const ANSWER_TIME: Duration = Duration::from_secs(11);
/// Time after which another node gets an Ack. Nothing extends the lease meanwhile.
const ACK_TIME: Duration = Duration::from_secs(2);

/// The connection of a worker to its queue.
#[derive(Debug)]
pub(super) struct Calls {
    pub(super) config: WorkerConfig,
    /// The client of the cluster that has the topics.
    pub(super) client: Client,
    /// Locked while a stream is opened, so that concurrent calls share the new one.
    stream: tokio::sync::Mutex<Option<Arc<WorkStream>>>,
    may_wait: AtomicBool,
}

impl Calls {
    pub(super) fn new(client: &Client, config: WorkerConfig) -> Self {
        Self {
            config,
            client: client.clone(),
            stream: tokio::sync::Mutex::default(),
            may_wait: AtomicBool::new(true),
        }
    }

    /// Lets all calls of [`Self::receive`] end without waiting for records.
    pub(super) async fn stop_waiting(&self) {
        self.may_wait.store(false, Ordering::Relaxed);
        self.stream.lock().await.take().inspect(|stream| stream.close());
    }

    /// Leases records, maybe none. Repeats the call until it succeeds or fails for good.
    pub(super) async fn receive(&self, demand: Demand) -> Result<Vec<Job>, Error> {
        let mut failures = Failures::default();
        // With the same id, a repetition gets the records that were lost with a response.
        let call_id = random_number();
        let mut repetition = 0;
        loop {
            let failure = match self.try_receive(demand, call_id, repetition).await {
                Ok(jobs) => {
                    if failures.clear() {
                        self.client.note_recovery();
                    }
                    return Ok(jobs);
                }
                Err(failure) if failure.effect() == Effect::Final => return Err(failure.into()),
                Err(failure) => failure,
            };
            let pause = failures.next_pause(&failure, false);
            self.client.wait_to_retry(&failure, pause).await;
            repetition += 1;
        }
    }

    async fn try_receive(
        &self,
        demand: Demand,
        call_id: u64,
        repetition: u32,
    ) -> Result<Vec<Job>, ErrorDetail> {
        let client = &self.client;
        let stream = self.stream().await;
        let waits = demand.waits && self.may_wait.load(Ordering::Relaxed);
        // The lease counts from the request on. A short wait leaves most of it for the work.
        let wait = if waits { (self.config.lease / 3).min(WAIT_MAX) } else { Duration::ZERO };
        let request = api::ReceiveRequest {
            group: self.config.group.clone(),
            max_records: demand.records as u32,
            lease_ms: self.config.lease.as_millis() as u64,
            wait_ms: Some(wait.as_millis() as u32),
            call_id,
            repetition,
            prefetch: !demand.waits,
            ..api::ReceiveRequest::default()
        };
        let end = Instant::now() + self.config.usable_lease();
        let outcome = stream.call(Call::Receive(request), wait + ANSWER_TIME).await?;
        let Outcome::Receive(response) = outcome else {
            return Err(ErrorDetail::cut("the server sent the response to another call"));
        };
        client.refresh();
        client.note_full_queue(response.queue_full);
        Ok(response.deliveries.into_iter().map(|record| Job::new(record, end)).collect())
    }

    /// Finishes records of one topic. Returns the receipts that were lost.
    pub(super) async fn ack(&self, request: api::AckRequest) -> Result<Vec<String>, Error> {
        match self.stream().await.call(Call::Ack(request.clone()), ACK_TIME).await {
            Ok(Outcome::Ack(response)) => Ok(response.lost),
            // The unary call has the retries, and returns the error if it lasts.
            _ => Ok(self.client.call(request).await?.lost),
        }
    }

    async fn stream(&self) -> Arc<WorkStream> {
        let mut current = self.stream.lock().await;
        current.take_if(|stream| !stream.is_open()).inspect(|former| former.close());
        match &*current {
            Some(stream) => stream.clone(),
            None => current.insert(Arc::new(WorkStream::open(&self.client).await)).clone(),
        }
    }
}
