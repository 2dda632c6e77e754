//! Requests about messages: send, receive, delete, and change the time until they come again.

use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Buf as _;
use futures_util::future::join_all;
use quipu_api::gate::{Authorized, to};
use quipu_api::receipt::Receipt;
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::{Method, v1 as api};
use quipu_protocol::types::now_ms;
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::queues::missing;
use super::settings::Settings;
use super::{Caller, Nothing, name_in, number};
use crate::aws::batch::{Batch, ENTRIES_MAX, Outcomes};
use crate::aws::error::{Fault, FaultKind};
use crate::aws::message::{Message, NewMessage, Selection, message_id};
use crate::aws::store::{BATCH_BYTES_MAX, Rules, Sent, store};
use crate::aws::{FIFO, sns};

const WAIT_SECONDS_MAX: u32 = 20;
const VISIBILITY_SECONDS_MAX: u64 = 43_200;
/// The shortest lease.
const LEASE_MS_MIN: u64 = 1_000;
/// Interval at which a waiting worker of a dead-letter queue looks for dead letters.
const LETTERS_POLL_MS: u32 = 1_000;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SendMessage {
    queue_url: String,
    #[serde(flatten)]
    message: NewMessage,
}

pub(super) async fn send(caller: &Caller, request: SendMessage) -> Result<Sent, Fault> {
    let name = name_in(&request.queue_url)?;
    let mut sent = enqueue(caller, name, vec![request.message]).await?;
    sent.pop().expect("each message has an outcome")
}

pub(super) async fn send_batch(
    caller: &Caller,
    request: Batch<NewMessage>,
) -> Result<Outcomes<Sent>, Fault> {
    let url = request.target.clone();
    let (ids, messages) = request.check()?;
    Ok(Outcomes::new(caller, ids, enqueue(caller, name_in(&url)?, messages).await?))
}

/// Stores messages in the topic of a queue: see [`store`].
async fn enqueue(
    caller: &Caller,
    name: &str,
    messages: Vec<NewMessage>,
) -> Result<Vec<Result<Sent, Fault>>, Fault> {
    let state = caller.authorize::<to::Write>(Method::Produce, name).await?.state();
    let settings = Settings(state.topic_named(name));
    let rules = Rules {
        bytes_max: settings.number("MaximumMessageSize"),
        delay_seconds: settings.number("DelaySeconds"),
        deduplicates_content: settings.is("ContentBasedDeduplication"),
        deduplicates_by_group: settings.has("DeduplicationScope", "messageGroup"),
        salt: None,
    };
    store(caller, name, rules, messages).await.map_err(|fault| missing(fault, name))
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ReceiveMessage {
    queue_url: String,
    #[serde(default, deserialize_with = "number")]
    max_number_of_messages: Option<u32>,
    #[serde(default, deserialize_with = "number")]
    visibility_timeout: Option<u64>,
    #[serde(default, deserialize_with = "number")]
    wait_time_seconds: Option<u32>,
    receive_request_attempt_id: Option<String>,
    #[serde(flatten)]
    selection: Selection,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Received {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    messages: Vec<Message>,
}

/// Serves `ReceiveMessage`: leases messages for the visibility timeout, and waits if there are none
/// (long polling). The attributes of the queue are the defaults for both times.
pub(super) async fn receive(caller: &Caller, request: ReceiveMessage) -> Result<Received, Fault> {
    let name = name_in(&request.queue_url)?;
    let worker = caller.authorize_worker(name).await?;
    let state = worker.state();
    let settings = Settings(state.topic_named(name));
    let count = request.max_number_of_messages.unwrap_or(1);
    let lease = request.visibility_timeout.unwrap_or_else(|| settings.number("VisibilityTimeout"));
    let wait = match request.wait_time_seconds {
        Some(seconds) => seconds,
        None => settings.number("ReceiveMessageWaitTimeSeconds") as u32,
    };
    for (name, value, allowed) in [
        ("MaxNumberOfMessages", u64::from(count), 1..=ENTRIES_MAX as u64),
        ("VisibilityTimeout", lease, 0..=VISIBILITY_SECONDS_MAX),
        ("WaitTimeSeconds", wait.into(), 0..=WAIT_SECONDS_MAX.into()),
    ] {
        if !allowed.contains(&value) {
            let expected = format!("{} to {}", allowed.start(), allowed.end());
            return Err(Fault::value(name, &value.to_string(), &expected));
        }
    }
    let lease_ms = (lease * 1_000).max(LEASE_MS_MIN);
    // Amazon defines the id only for FIFO queues.
    let attempt_id = request.receive_request_attempt_id.as_deref();
    let attempt_id = attempt_id.filter(|id| !id.is_empty() && name.ends_with(FIFO)).map(call_id_of);
    let demand = Demand { count, lease_ms, wait_ms: wait * 1_000, attempt_id };
    let received = wait_for_messages(caller, &worker, name, demand).await?;
    if lease == 0 && !received.is_empty() {
        // A VisibilityTimeout of 0 leaves the messages visible. A lease has a minimum length, so
        // the node returns the messages to the queue at once.
        let receipts = received.iter().map(|(_, delivery)| delivery.receipt.clone()).collect();
        let retry_after_ms = Some(0);
        // A delivery counts towards `maxReceiveCount`, unless the message is a dead letter already.
        let postpone = received.iter().any(|(source, _)| source.is_some());
        let look = api::NackRequest { receipts, retry_after_ms, postpone, ..Default::default() };
        // If this call fails, the messages return when their short lease ends.
        drop(caller.call(look).await);
    }
    let now_ms = now_ms();
    let state = worker.state();
    // `source` is set for a dead letter, and names the queue in which the message has failed.
    let message = |(source, delivery): (Option<String>, api::Delivery)| {
        let topic = state.topic_named(&delivery.topic).map(|topic| topic.root.uuid());
        let id = message_id(topic.unwrap_or_default(), delivery.partition, delivery.offset);
        let delivery = sns::notification::wrap(&state, source.as_deref().unwrap_or(name), delivery);
        let source = source.map(|source| caller.arn(&source));
        Message::new(delivery, id, now_ms, source, &request.selection, caller.envelope.is_query)
    };
    Ok(Received { messages: received.into_iter().map(message).collect() })
}

/// The messages that a worker requests.
#[derive(Debug, Clone, Copy)]
struct Demand {
    count: u32,
    lease_ms: u64,
    wait_ms: u32,
    /// The hash of the `ReceiveRequestAttemptId`.
    attempt_id: Option<u64>,
}

fn call_id_of(attempt_id: &str) -> u64 {
    digest(&SHA256, attempt_id.as_bytes()).as_ref().get_u64_le()
}

/// Records, each with the queue whose dead letter it is.
type Deliveries = Vec<(Option<String>, api::Delivery)>;

/// Returns dead letters that the queue shows for others, or else its own messages. Waits if there
/// are none.
async fn wait_for_messages(
    caller: &Caller,
    worker: &Authorized<to::UseGroup>,
    name: &str,
    demand: Demand,
) -> Result<Deliveries, Fault> {
    let until = Instant::now() + Duration::from_millis(demand.wait_ms.into());
    loop {
        let sources = caller.sources_of(&worker.state(), name);
        let mut letters = Deliveries::new();
        for source in sources.iter().filter(|source| *source != name) {
            let count = demand.count - letters.len() as u32;
            if count == 0 {
                break;
            }
            let receive = api::ReceiveRequest {
                group: source.clone(),
                max_records: count,
                lease_ms: demand.lease_ms,
                dead_letters: true,
                wait_ms: Some(0),
                ..api::ReceiveRequest::default()
            };
            // Another team's source is skipped. A worker of the source must instead learn that it
            // may not read a further topic, such as that of an SNS subscription.
            let is_worker = caller.user.has(Permission::Group, source)
                && caller.user.has(Permission::Read, source);
            if !is_worker && !caller.user.may(&receive) {
                continue;
            }
            let found = match caller.call(receive).await {
                Ok(found) => found.deliveries,
                // The queue was deleted, and its topic not yet.
                Err(status) if status.code() == Code::NotFound => continue,
                Err(status) if letters.is_empty() => return Err(status.into()),
                Err(_) => break,
            };
            letters.extend(found.into_iter().map(|letter| (Some(source.clone()), letter)));
        }
        if !letters.is_empty() {
            return Ok(letters);
        }
        let left = until.saturating_duration_since(Instant::now()).as_millis() as u32;
        // A new dead letter does not wake a waiting call, so a dead-letter queue polls.
        let wait_ms = if sources.is_empty() { left } else { left.min(LETTERS_POLL_MS) };
        let own = receive_own(caller, worker, name, Demand { wait_ms, ..demand }).await?;
        if !own.is_empty() || wait_ms == left {
            return Ok(own.into_iter().map(|delivery| (None, delivery)).collect());
        }
    }
}

/// Returns messages of the queue itself.
///
/// A call returns a record alone after its visibility timeout, and has the records of only one
/// partition. So there can be several calls, and only the first one waits.
async fn receive_own(
    caller: &Caller,
    worker: &Authorized<to::UseGroup>,
    name: &str,
    Demand { count, lease_ms, wait_ms, attempt_id }: Demand,
) -> Result<Vec<api::Delivery>, Fault> {
    let (invocation_id, retries) = caller.attempt();
    let call_id = attempt_id.or(invocation_id);
    // Nothing shows whether a program uses its id for the first time, so each call is a repetition.
    let mut repetition = retries.saturating_add(attempt_id.is_some().into());
    let queue = worker.state().groups().named(name).cloned();
    let has_subscriptions = queue.as_ref().is_some_and(|queue| !queue.subscriptions.is_empty());
    // The queue would give the records of an expired lease a second attempt if they shared it.
    let has_one_attempt = queue.is_some_and(|queue| queue.settings().failures_max == 1);
    let mut deliveries: Vec<api::Delivery> = Vec::new();
    let mut bytes = 0;
    while deliveries.len() < count as usize && bytes < BATCH_BYTES_MAX {
        let call_id = call_id.map_or(0, |id| id.wrapping_add(deliveries.len() as u64).max(1));
        let receive = api::ReceiveRequest {
            group: name.to_owned(),
            max_records: if has_one_attempt { 1 } else { count - deliveries.len() as u32 },
            lease_ms,
            wait_ms: Some(if deliveries.is_empty() { wait_ms } else { 0 }),
            call_id,
            repetition: if call_id == 0 { 0 } else { repetition },
            ..api::ReceiveRequest::default()
        };
        let found = match caller.call(receive).await {
            Ok(found) => found.deliveries,
            // The SDK counts its retries anew for each call of the program. So an earlier call with
            // this id can have had a higher number, and this call seems to be a late one.
            Err(status)
                if status.code() == Code::FailedPrecondition
                    && attempt_id.is_some()
                    && repetition < u32::MAX =>
            {
                repetition = u32::MAX;
                continue;
            }
            Err(status) if deliveries.is_empty() => return Err(missing(status, name)),
            Err(_) => break,
        };
        let may_have_more = found.first().is_some_and(|first| {
            first.attempt > 1 || name.ends_with(FIFO) || has_subscriptions || has_one_attempt
        });
        bytes += found.iter().map(prost::Message::encoded_len).sum::<usize>();
        deliveries.extend(found);
        if !may_have_more {
            break;
        }
    }
    Ok(deliveries)
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Handle {
    receipt_handle: String,
}

pub(super) async fn delete(caller: &Caller, request: Handle) -> Result<Nothing, Fault> {
    finish(caller, vec![request]).await?.pop().expect("each message has an outcome")
}

pub(super) async fn delete_batch(
    caller: &Caller,
    request: Batch<Handle>,
) -> Result<Outcomes<Nothing>, Fault> {
    let (ids, handles) = request.check()?;
    Ok(Outcomes::new(caller, ids, finish(caller, handles).await?))
}

/// Finishes messages, except messages of other workers, as in SQS.
async fn finish(
    caller: &Caller,
    handles: Vec<Handle>,
) -> Result<Vec<Result<Nothing, Fault>>, Fault> {
    let outcomes: Vec<_> =
        handles.iter().map(|handle| handle.check().map(|()| Nothing {})).collect();
    let receipts: Vec<_> = handles
        .into_iter()
        .zip(&outcomes)
        .filter(|(_, outcome)| outcome.is_ok())
        .map(|(handle, _)| handle.receipt_handle)
        .collect();
    if !receipts.is_empty() {
        caller.call(api::AckRequest { receipts }).await?;
    }
    Ok(outcomes)
}

impl Handle {
    fn check(&self) -> Result<(), Fault> {
        if Receipt::parse(&self.receipt_handle).is_none() {
            let message = format!("the receipt handle {:?} is invalid", self.receipt_handle);
            return Err(Fault::new(FaultKind::ReceiptHandleIsInvalid, message));
        }
        Ok(())
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Visibility {
    #[serde(flatten)]
    handle: Handle,
    #[serde(default, deserialize_with = "number")]
    visibility_timeout: Option<u64>,
}

pub(super) async fn change_visibility_batch(
    caller: &Caller,
    request: Batch<Visibility>,
) -> Result<Outcomes<Nothing>, Fault> {
    let (ids, changes) = request.check()?;
    let changes = changes.into_iter().map(|change| change_visibility(caller, change));
    Ok(Outcomes::new(caller, ids, join_all(changes).await))
}

/// Sets the time until a message comes again.
pub(super) async fn change_visibility(
    caller: &Caller,
    change: Visibility,
) -> Result<Nothing, Fault> {
    let Visibility { handle, visibility_timeout } = change;
    handle.check()?;
    let Some(seconds) = visibility_timeout else {
        return Err(Fault::new(FaultKind::MissingParameter, "the VisibilityTimeout is missing"));
    };
    if seconds > VISIBILITY_SECONDS_MAX {
        let expected = format!("0 to {VISIBILITY_SECONDS_MAX}");
        return Err(Fault::value("VisibilityTimeout", &seconds.to_string(), &expected));
    }
    let receipts = vec![handle.receipt_handle];
    let lost = if seconds == 0 {
        let nack =
            api::NackRequest { receipts, retry_after_ms: Some(0), ..api::NackRequest::default() };
        caller.call(nack).await?.lost
    } else {
        let extend = api::ExtendRequest { receipts, lease_ms: seconds * 1_000, may_shorten: true };
        caller.call(extend).await?.lost
    };
    if lost.is_empty() {
        return Ok(Nothing {});
    }
    let message = "this worker does not have the message any more";
    Err(Fault::new(FaultKind::MessageNotInflight, message))
}
