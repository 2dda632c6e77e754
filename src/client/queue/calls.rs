//! The calls of a worker, with their retries. They follow the queue to another cluster.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quipu_protocol::proto::UnaryRequest;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::proto::v1::work_request::Call;
use quipu_protocol::proto::v1::work_response::Outcome;
use tokio::time::{Instant, sleep};

use super::prefetch::Demand;
use super::stream::WorkStream;
use super::{Job, PAUSE, WorkerConfig};
use crate::current_cluster::{Choice, CurrentCluster};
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
    first_client: Client,
    /// The client of the cluster that has the topics.
    client: Mutex<Client>,
    /// The id of the queue in the first cluster. Empty if it is unknown.
    group_id: Mutex<String>,
    /// Locked while a stream is opened, so that concurrent calls share the new one.
    stream: tokio::sync::Mutex<Option<Arc<WorkStream>>>,
    may_wait: AtomicBool,
}

impl Calls {
    pub(super) fn new(client: &Client, config: WorkerConfig) -> Self {
        Self {
            config,
            first_client: client.clone(),
            client: Mutex::new(client.clone()),
            group_id: Mutex::default(),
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
        let mut cluster = CurrentCluster::at(self.first_client.clone(), self.client().clone());
        // With the same id, a repetition gets the records that were lost with a response.
        let call_id = random_number();
        let mut repetition = 0;
        loop {
            let failure =
                match self.try_receive(cluster.client(), demand, call_id, repetition).await {
                    Ok(jobs) => {
                        if failures.clear() {
                            cluster.client().note_recovery();
                            *self.client() = cluster.client().clone();
                        }
                        return Ok(jobs);
                    }
                    Err(failure) => failure,
                };
            if let Some(id) = failure.metadata.get("group_id") {
                self.group_id().clone_from(id);
            }
            match cluster.after(&failure, Instant::now().into_std()) {
                // Another cluster can have another queue with the same name.
                Choice::Change(next) if next.is_guess() && self.group_id().is_empty() => {}
                Choice::Change(next) => cluster = next,
                Choice::Stay if failure.effect() == Effect::Final => return Err(failure.into()),
                Choice::Stay | Choice::Wait => {}
            }
            let pause = failures.next_pause(&failure, false);
            cluster.client().wait_to_retry(&failure, pause).await;
            repetition += 1;
        }
    }

    async fn try_receive(
        &self,
        client: &Client,
        demand: Demand,
        call_id: u64,
        repetition: u32,
    ) -> Result<Vec<Job>, ErrorDetail> {
        let stream = self.stream(client).await;
        let waits = demand.waits && self.may_wait.load(Ordering::Relaxed);
        // The lease counts from the request on. A short wait leaves most of it for the work.
        let wait = if waits { (self.config.lease / 3).min(WAIT_MAX) } else { Duration::ZERO };
        let is_first = client.id() == self.first_client.id();
        let request = api::ReceiveRequest {
            group: self.config.group.clone(),
            max_records: demand.records as u32,
            lease_ms: self.config.lease.as_millis() as u64,
            wait_ms: Some(wait.as_millis() as u32),
            call_id,
            repetition,
            group_id: if is_first { String::new() } else { self.group_id().clone() },
            ..api::ReceiveRequest::default()
        };
        let end = Instant::now() + self.config.usable_lease();
        let outcome = stream.call(Call::Receive(request), wait + ANSWER_TIME).await?;
        let Outcome::Receive(response) = outcome else {
            return Err(ErrorDetail::cut("the server sent the response to another call"));
        };
        client.refresh();
        if is_first {
            *self.group_id() = response.group_id;
        }
        client.note_full_queue(response.queue_full);
        Ok(response.deliveries.into_iter().map(|record| Job::new(record, client, end)).collect())
    }

    /// Finishes records of one topic. Returns the receipts that were lost.
    pub(super) async fn ack(
        &self,
        client: &Client,
        request: api::AckRequest,
    ) -> Result<Vec<String>, Error> {
        match self.stream(client).await.call(Call::Ack(request.clone()), ACK_TIME).await {
            Ok(Outcome::Ack(response)) => Ok(response.lost),
            // The unary call has the retries, and returns the error if it lasts.
            _ => Ok(self.unary(client, request).await?.lost),
        }
    }

    /// Sends a request about records of one topic to the cluster that has the topic, beginning with
    /// that of `client`. The queue may have other topics, which have not moved.
    pub(super) async fn unary<R: UnaryRequest>(
        &self,
        client: &Client,
        request: R,
    ) -> Result<R::Response, Error> {
        let until = Instant::now() + self.first_client.config().timeout;
        let mut cluster = CurrentCluster::at(self.first_client.clone(), client.clone());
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

    async fn stream(&self, client: &Client) -> Arc<WorkStream> {
        let mut current = self.stream.lock().await;
        current.take_if(|stream| !stream.serves(client)).inspect(|former| former.close());
        match &*current {
            Some(stream) => stream.clone(),
            None => current.insert(Arc::new(WorkStream::open(client).await)).clone(),
        }
    }

    fn client(&self) -> MutexGuard<'_, Client> {
        self.client.lock().expect("no thread panics with the lock")
    }

    fn group_id(&self) -> MutexGuard<'_, String> {
        self.group_id.lock().expect("no thread panics with the lock")
    }
}
