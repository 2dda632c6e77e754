//! The sender of one queue. Each of its *slots* leases a record, sends the record, and reports the
//! outcome to the queue, again and again.
//!
//! # Invariants
//! * One record pauses the other requests to a webhook at most twice, so that it cannot block its
//!   queue forever.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::header::RETRY_AFTER;
use http::response::Parts;
use prost::Message as _;
use quipu_engine::cluster::command::CommandKind;
use quipu_engine::group::AlterGroup;
use quipu_protocol::proto::stream::{Client, ClientMemory};
use quipu_protocol::proto::v1::{AckRequest, Delivery, NackRequest, ReceiveRequest};
use quipu_protocol::types::now_ms;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{Assignment, Slot, request};
use crate::counters::add;
use crate::outbound::endpoint::Endpoint;
use crate::outbound::http_client::{Connection, Connector};
use crate::peer::{CallSource, RequestContext};
use crate::queue::session::Session;
use crate::queue::{receive, settle};
use crate::receipt::Receipt;
use crate::tasks::{Failures, Status};
use crate::{Context, Error};

/// The name of a sender among the tasks of a node.
pub(super) const TASK: &str = "webhook";
/// Pause after a call to the queue has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Limits for the pause that an endpoint requests.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The number of deliveries of a record whose answers can stop all requests. An endpoint that still
/// refuses the record after that means only this record. One delivery would be too few, because a
/// record can return without a request.
const STOPPING_DELIVERIES_MAX: u32 = 2;

/// Sends the records of a queue until `stop` is cancelled. Running requests are completed.
pub(super) async fn run(
    context: Context,
    connector: Arc<Connector>,
    assignment: Assignment,
    slots: Vec<Slot>,
    stop: CancellationToken,
) {
    let status = context.runner().register(TASK, "the webhook gets no records, or gets some twice");
    let Ok(endpoint) = Endpoint::parse(&assignment.webhook.url) else {
        tracing::error!(queue = assignment.name, "the URL of a webhook is invalid");
        let subject = format!("group {}", assignment.name);
        status.end_step(Err(Failures::about(subject, "the URL is invalid; set it again")));
        return stop.cancelled().await;
    };
    let memory = context.clients().memory.get().cloned().unwrap_or_else(ClientMemory::unlimited);
    let _running = context.webhook_senders().read().await;
    let sender = Sender {
        context: context.clone(),
        connector,
        status,
        assignment,
        endpoint: Arc::new(endpoint),
        session: Session::until(stop),
        waiting: Mutex::default(),
        resume_at: watch::Sender::new(Instant::now()),
    };
    // If the node needs memory, it closes the account like the connection of a client.
    while !sender.is_stopping() {
        let account = memory.open(CancellationToken::new(), true);
        let running = slots.iter().enumerate().map(|(n, slot)| sender.run_slot(n, slot, &account));
        running.collect::<FuturesUnordered<_>>().collect::<()>().await;
    }
}

struct Sender {
    context: Context,
    connector: Arc<Connector>,
    /// The results of the calls to the queue. The queue itself has the failures of the endpoint.
    status: Arc<Status>,
    assignment: Assignment,
    endpoint: Arc<Endpoint>,
    session: Session,
    /// Locked by the one slot that waits on an empty queue. So a new record does not wake all
    /// slots.
    waiting: Mutex<()>,
    /// The time before which the endpoint wants no request.
    resume_at: watch::Sender<Instant>,
}

/// The outcome of a delivery. The text is the reason, for operators.
enum Outcome {
    Delivered,
    Failed(String),
    /// The record returns to the queue for a while, and has used no attempt.
    Postponed(String, Duration),
}

impl Sender {
    /// Leases, delivers and settles one record at a time, until the sender stops or the node closes
    /// `account` to free memory. `number` counts the slots of the queue from 0.
    async fn run_slot(&self, number: usize, slot: &Slot, account: &Client) {
        // The previous sender of the queue holds the slot until its last request has ended.
        let Some(_slot) = self.session.ending.run_until_cancelled(slot.lock()).await else {
            return;
        };
        let mut connection = None;
        let mut memory = account.share();
        let is_over = || self.is_stopping() || account.disconnect().is_cancelled();
        // True if the last call of `receive` has returned a record.
        let mut is_busy = false;
        while !is_over() {
            let waiting = if is_busy { None } else { Some(self.waiting.lock().await) };
            let pause = self.pause_left();
            if !pause.is_zero() {
                // The metadata can end the pause, and the node can stop.
                sleep(pause.min(BACKOFF_MIN)).await;
                continue;
            }
            // The first slot always works, so that the queue advances while the node is short of
            // memory.
            if is_over() || (number > 0 && memory.is_crowded()) {
                drop(waiting);
                sleep(RETRY_PAUSE).await;
                continue;
            }
            // A busy slot does not hold `waiting`, so it must not wait on an empty queue.
            let wait_ms = if is_busy { Some(0) } else { None };
            let delivery = self.receive(wait_ms).await;
            drop(waiting);
            is_busy = delivery.is_some();
            let Some(delivery) = delivery else { continue };
            memory.set(delivery.encoded_len());
            let receipt = delivery.receipt.clone();
            let outcome = account
                .disconnect()
                .run_until_cancelled(self.deliver(delivery, &mut connection))
                .await;
            memory.set(0);
            // The node has closed the account, which has cancelled the request.
            let outcome = outcome.unwrap_or_else(|| {
                self.stop_for(BACKOFF_MIN);
                Outcome::Postponed("the node is short of memory".to_owned(), Duration::ZERO)
            });
            self.settle(receipt, outcome).await;
        }
    }

    /// Leases one record. By default, the call waits for a record for some seconds.
    async fn receive(&self, wait_ms: Option<u32>) -> Option<Delivery> {
        let mut request = ReceiveRequest {
            group: self.assignment.name.clone(),
            lease_ms: self.lease().as_millis() as u64,
            wait_ms,
            call_id: Uuid::new_v4().as_u64_pair().1,
            ..ReceiveRequest::default()
        };
        while !self.is_stopping() {
            let queue = Some(self.assignment.queue);
            let received =
                receive::receive_from(&self.context, &self.session, &request, queue, call()).await;
            self.report(&received);
            if let Ok(mut response) = received {
                return response.deliveries.pop();
            }
            request.repetition += 1;
            sleep(RETRY_PAUSE).await;
        }
        None
    }

    /// Sends one record to the endpoint as a signed request, and counts the outcome. `connection`
    /// keeps the HTTP connection of the slot for the next request.
    async fn deliver(&self, delivery: Delivery, connection: &mut Option<Connection>) -> Outcome {
        // While the slot waited for this record, the queue can have been paused or changed, or the
        // endpoint can have requested a pause.
        let unsent = Outcome::Postponed(String::new(), Duration::ZERO);
        if !self.is_current() || !self.pause_left().is_zero() {
            return unsent;
        }
        // The receipt says which delivery of the record this is, counted from 1.
        let number = Receipt::parse(&delivery.receipt).map_or(1, |receipt| receipt.id.delivery);
        let deadline = Instant::now() + self.timeout();
        let queue = self.assignment.queue;
        let endpoint = self.endpoint.clone();
        let secrets = self.assignment.webhook.secrets.clone();
        // The signature covers the whole body, so a large record needs another thread.
        let request = self.context.compute(delivery.encoded_len(), move |_| {
            Ok(request::build(&endpoint, queue, &secrets, delivery, now_ms() / 1_000))
        });
        let Ok(request) = request.await else { return unsent };
        let outcome = match self.connector.send(&self.endpoint, connection, request, deadline).await
        {
            Ok(response) => self.on_response(&response, number).await,
            Err(error) => Outcome::Failed(error.to_string()),
        };
        let counters = self.context.counters();
        let counter = match outcome {
            Outcome::Delivered => &counters.webhook_delivered,
            Outcome::Failed(_) => &counters.webhook_failed,
            Outcome::Postponed(..) => &counters.webhook_postponed,
        };
        add(counter, 1);
        outcome
    }

    /// Acts on the answer to delivery `number` of a record, counted from 1.
    async fn on_response(&self, response: &Parts, number: u32) -> Outcome {
        let status = response.status.as_u16();
        let reason = format!("status {status}");
        let pause = match (status, retry_after(response)) {
            (200..=299, _) => return Outcome::Delivered,
            (429 | 503, Some(pause)) => pause.clamp(BACKOFF_MIN, BACKOFF_MAX),
            (429 | 410, _) => BACKOFF_MIN,
            _ => return Outcome::Failed(reason),
        };
        if number > STOPPING_DELIVERIES_MAX {
            let doublings = (number - STOPPING_DELIVERIES_MAX).min(10);
            return Outcome::Postponed(
                reason,
                (BACKOFF_MIN * (1 << doublings)).clamp(pause, BACKOFF_MAX),
            );
        }
        self.stop_for(pause);
        let queue = &self.assignment.name;
        if status == 410 {
            if self.alter(AlterGroup { is_paused: Some(true), ..AlterGroup::default() }).await {
                tracing::warn!(queue, "paused a queue, because its webhook has answered 410 Gone");
            }
        } else if pause > BACKOFF_MIN {
            tracing::info!(queue, ?pause, reason, "a webhook requests a pause");
            // The next sender must keep the pause, too.
            let webhook_resume_ms = Some(now_ms() + pause.as_millis() as i64);
            self.alter(AlterGroup { webhook_resume_ms, ..AlterGroup::default() }).await;
        }
        Outcome::Postponed(reason, pause)
    }

    /// Stops all slots of this sender for a while.
    fn stop_for(&self, pause: Duration) {
        let until = Instant::now() + pause;
        self.resume_at.send_modify(|resume_at| *resume_at = until.max(*resume_at));
    }

    /// Returns the time for which the endpoint still wants no request, from this sender or from an
    /// earlier sender.
    fn pause_left(&self) -> Duration {
        let own = self.resume_at.borrow().saturating_duration_since(Instant::now());
        let state = self.context.node().state();
        let resume_ms = state
            .groups()
            .get(self.assignment.queue)
            .map_or(0, |queue| queue.settings().webhook_resume_ms);
        let stored =
            Duration::from_millis(resume_ms.saturating_sub(now_ms()).max(0).unsigned_abs());
        // A much longer pause is from a wrong clock.
        if stored > 2 * BACKOFF_MAX { own } else { own.max(stored) }
    }

    /// Changes the queue, and returns true if that has worked. Otherwise, the next answer of the
    /// endpoint causes another attempt.
    async fn alter(&self, change: AlterGroup) -> bool {
        let change = AlterGroup { id: self.assignment.queue, ..change };
        self.is_current() && self.context.propose(CommandKind::AlterGroup(change)).await.is_ok()
    }

    /// Reports an outcome to the queue. If that fails until the lease ends, the record is sent
    /// again.
    async fn settle(&self, receipt: String, outcome: Outcome) {
        let until = Instant::now() + self.lease();
        loop {
            let receipts = vec![receipt.clone()];
            let settled = match &outcome {
                Outcome::Delivered => {
                    settle::ack(&self.context, AckRequest { receipts }, call()).await.map(drop)
                }
                Outcome::Failed(error) => {
                    let nack =
                        NackRequest { receipts, error: error.clone(), ..NackRequest::default() };
                    settle::nack(&self.context, nack, call()).await.map(drop)
                }
                Outcome::Postponed(reason, delay) => {
                    let nack = NackRequest {
                        receipts,
                        error: reason.clone(),
                        retry_after_ms: Some(delay.as_millis() as u64),
                        postpone: true,
                        dead_letter: false,
                    };
                    settle::nack(&self.context, nack, call()).await.map(drop)
                }
            };
            self.report(&settled);
            if settled.is_ok() || Instant::now() >= until {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn report<T>(&self, result: &Result<T, Error>) {
        self.status.end_step(match result {
            Ok(_) => Ok(()),
            Err(error) => Err(Failures::about(format!("group {}", self.assignment.name), error)),
        });
    }

    /// Returns false if the queue was paused, or its webhook was changed or removed.
    fn is_current(&self) -> bool {
        let state = self.context.node().state();
        let queue = state.groups().get(self.assignment.queue);
        queue.is_some_and(|queue| {
            !queue.settings().is_paused
                && queue.settings().webhook.as_ref() == Some(&self.assignment.webhook)
        })
    }

    fn is_stopping(&self) -> bool {
        self.session.ending.is_cancelled() || self.context.is_draining()
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.assignment.webhook.timeout_ms.into())
    }

    /// Returns the length of a lease. Its second half is for the report of the outcome.
    fn lease(&self) -> Duration {
        2 * self.timeout()
    }
}

/// Returns the pause that a response requests, as seconds or as a date.
fn retry_after(response: &Parts) -> Option<Duration> {
    let text = response.headers.get(RETRY_AFTER)?.to_str().ok()?;
    if let Ok(seconds) = text.parse::<u64>() {
        return Some(Duration::from_secs(seconds));
    }
    let date = httpdate::parse_http_date(text).ok()?;
    // A date in the past means no pause.
    Some(date.duration_since(SystemTime::now()).unwrap_or_default())
}

fn call() -> RequestContext {
    RequestContext::with_default_timeout(CallSource::INTERNAL)
}
