//! Requests about messages: send, receive, delete, and change the time until they come again.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use futures_util::future::join_all;
use prost::Message as _;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::now_ms;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};
use tonic_types::pb;
use uuid::Uuid;

use super::message::{
    Message, NewMessage, Selection, md5_of, md5_of_attributes, message_id, sequence_number,
};
use super::queues::{FIFO, missing};
use super::settings::Settings;
use super::{Caller, Nothing, name_in, number};
use crate::api::receipt::Receipt;
use crate::aws::error::{FailedEntry, Fault, FaultKind};

/// Number of entries in a batch, and of messages in a response.
const ENTRIES_MAX: usize = 10;
const DELAY_SECONDS_MAX: u64 = 900;
const WAIT_SECONDS_MAX: u32 = 20;
const VISIBILITY_SECONDS_MAX: u64 = 43_200;
/// Maximum size of the bodies of a batch, and of a response.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The shortest lease.
const LEASE_MS_MIN: u64 = 1_000;
/// Interval at which a waiting worker of a dead-letter queue looks for dead letters.
const LETTERS_POLL_MS: u32 = 1_000;
/// Maximum length of a deduplication id.
const ID_BYTES_MAX: usize = 128;

/// A request with several entries.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Batch<T> {
    queue_url: String,
    entries: Vec<Entry<T>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry<T> {
    id: String,
    #[serde(flatten)]
    content: T,
}

/// The outcomes of the entries of a batch.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Outcomes<T> {
    successful: Vec<Successful<T>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    failed: Vec<FailedEntry>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Successful<T> {
    id: String,
    #[serde(flatten)]
    content: T,
}

impl<T> Batch<T> {
    /// Returns the ids and the contents of the entries.
    ///
    /// # Errors
    /// There are none or too many, or their ids are not different.
    fn check(self) -> Result<(Vec<String>, Vec<T>), Fault> {
        let (ids, contents): (Vec<_>, Vec<_>) =
            self.entries.into_iter().map(|entry| (entry.id, entry.content)).unzip();
        let is_valid = |id: &String| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
            (1..=80).contains(&id.len()) && id.chars().all(is_plain)
        };
        let fault = if ids.is_empty() {
            Some((FaultKind::EmptyBatchRequest, "the batch has no entries".to_owned()))
        } else if ids.len() > ENTRIES_MAX {
            let message = format!("the batch has {} entries: use at most {ENTRIES_MAX}", ids.len());
            Some((FaultKind::TooManyEntriesInBatchRequest, message))
        } else if ids.iter().collect::<BTreeSet<_>>().len() < ids.len() {
            let message = "two entries of the batch have the same id".to_owned();
            Some((FaultKind::BatchEntryIdsNotDistinct, message))
        } else {
            let invalid = ids.iter().find(|id| !is_valid(id));
            invalid.map(|id| {
                let message = format!("the id {id:?} is invalid: use 1 to 80 of A-Z a-z 0-9 _ -");
                (FaultKind::InvalidBatchEntryId, message)
            })
        };
        match fault {
            Some((kind, message)) => Err(Fault::new(kind, message)),
            None => Ok((ids, contents)),
        }
    }
}

impl<T> Outcomes<T> {
    fn new(ids: Vec<String>, results: Vec<Result<T, Fault>>) -> Self {
        let mut outcomes = Self { successful: Vec::new(), failed: Vec::new() };
        for (id, result) in ids.into_iter().zip(results) {
            match result {
                Ok(content) => outcomes.successful.push(Successful { id, content }),
                Err(fault) => outcomes.failed.push(fault.into_entry(id)),
            }
        }
        outcomes
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SendMessage {
    queue_url: String,
    #[serde(flatten)]
    message: NewMessage,
}

/// A stored message.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Sent {
    message_id: String,
    #[serde(rename = "MD5OfMessageBody")]
    body_md5: String,
    #[serde(rename = "MD5OfMessageAttributes", skip_serializing_if = "Option::is_none")]
    attributes_md5: Option<String>,
    /// Only in FIFO queues.
    #[serde(skip_serializing_if = "Option::is_none")]
    sequence_number: Option<String>,
}

pub(super) async fn send(caller: &Caller, request: SendMessage) -> Result<Sent, Fault> {
    let name = name_in(&request.queue_url)?;
    let mut sent = store(caller, name, vec![request.message]).await?;
    sent.pop().expect("each message has an outcome")
}

pub(super) async fn send_batch(
    caller: &Caller,
    request: Batch<NewMessage>,
) -> Result<Outcomes<Sent>, Fault> {
    let url = request.queue_url.clone();
    let (ids, messages) = request.check()?;
    let bytes: usize = messages.iter().map(|message| message.message_body.len()).sum();
    if bytes > BATCH_BYTES_MAX {
        let message =
            format!("the messages of the batch have {bytes} bytes: use at most {BATCH_BYTES_MAX}");
        return Err(Fault::new(FaultKind::BatchRequestTooLong, message));
    }
    Ok(Outcomes::new(ids, store(caller, name_in(&url)?, messages).await?))
}

/// Stores messages in the topic of a queue. Returns an outcome for each.
///
/// # Errors
/// No message is stored, or that is unknown.
async fn store(
    caller: &Caller,
    name: &str,
    messages: Vec<NewMessage>,
) -> Result<Vec<Result<Sent, Fault>>, Fault> {
    let state = caller.metadata();
    let settings = Settings(state.topic_named(name));
    let is_fifo = name.ends_with(FIFO);
    let mut records = Vec::new();
    let mut outcomes = Vec::new();
    // Clients that send a whole batch without ids would not look at the single entries.
    let ids: Vec<String> = messages
        .iter()
        .map(|message| deduplication_id(message, settings, is_fifo))
        .collect::<Result<_, _>>()?;
    for (id, message) in ids.into_iter().zip(messages) {
        let sent = Sent {
            message_id: String::new(),
            body_md5: md5_of(&message.message_body),
            attributes_md5: md5_of_attributes(&message.message_attributes),
            sequence_number: None,
        };
        outcomes.push(prepare(message, settings).map(|record| {
            records.push((id, record));
            sent
        }));
    }
    let (stored, fault) = produce(caller, name, records).await;
    if let Some(fault) = fault.clone().filter(|_| stored.iter().all(Option::is_none)) {
        return Err(fault);
    }
    let mut stored = stored.into_iter();
    for outcome in outcomes.iter_mut().filter(|outcome| outcome.is_ok()) {
        match (stored.next().flatten(), &fault) {
            (Some((message_id, offset)), _) => {
                if let Ok(sent) = outcome {
                    sent.message_id = message_id;
                    sent.sequence_number = is_fifo.then(|| sequence_number(offset));
                }
            }
            (None, fault) => {
                let unknown =
                    || Fault::new(FaultKind::ServiceUnavailable, "the message may be stored");
                *outcome = Err(fault.clone().unwrap_or_else(unknown));
            }
        }
    }
    Ok(outcomes)
}

/// Stores records: together if none has a message id, and otherwise one after the other, until one fails. Returns the ids
/// of the messages with their offsets, and the first error.
pub(super) async fn produce(
    caller: &Caller,
    name: &str,
    records: Vec<(String, api::LogRecord)>,
) -> (Vec<Option<(String, u64)>>, Option<Fault>) {
    let request = |message_id: String, records: Vec<api::LogRecord>| api::ProduceRequest {
        topic: name.to_owned(),
        batch: api::RecordBatch { records, ..Default::default() }.encode_to_vec().into(),
        message_id,
        ..api::ProduceRequest::default()
    };
    let requests: Vec<_> = if !records.is_empty() && records.iter().all(|(id, _)| id.is_empty()) {
        vec![request(String::new(), records.into_iter().map(|(_, r)| r).collect())]
    } else {
        records.into_iter().map(|(id, record)| request(id, vec![record])).collect()
    };
    let mut stored = Vec::new();
    for request in requests {
        let (response, fault) = match caller.call(request).await {
            Ok(response) => (response, None),
            Err(status) => (partly_stored(&status), Some(missing(status, name))),
        };
        let topic = Uuid::try_parse(&response.topic_id).unwrap_or_default();
        stored.extend(response.positions.into_iter().map(|position| {
            let offset = position.offset?;
            Some((message_id(topic, position.partition, offset), offset))
        }));
        if fault.is_some() {
            return (stored, fault);
        }
    }
    (stored, None)
}

/// Returns the positions of the records that a failed call has stored.
fn partly_stored(status: &Status) -> api::ProduceResponse {
    let details = pb::Status::decode(status.details()).unwrap_or_default().details;
    let name = "quipu.v1.ProduceResponse";
    let detail = details.into_iter().find(|detail| detail.type_url.ends_with(name));
    let stored = detail.and_then(|detail| api::ProduceResponse::decode(&*detail.value).ok());
    stored.unwrap_or_default()
}

/// Returns the record of a message.
fn prepare(message: NewMessage, settings: Settings<'_>) -> Result<api::LogRecord, Fault> {
    let bytes = message.message_body.len() as u64;
    let bytes_max = settings.number("MaximumMessageSize");
    if message.message_body.is_empty() || bytes > bytes_max {
        let message = format!("the message has {bytes} bytes: use 1 to {bytes_max}");
        return Err(Fault::new(FaultKind::InvalidParameterValue, message));
    }
    let delay = message.delay_seconds.unwrap_or_else(|| settings.number("DelaySeconds"));
    if delay > DELAY_SECONDS_MAX {
        let expected = format!("0 to {DELAY_SECONDS_MAX}");
        return Err(Fault::value("DelaySeconds", &delay.to_string(), &expected));
    }
    let deliver_at_ms = if delay == 0 { 0 } else { now_ms() + delay as i64 * 1_000 };
    message.into_record(deliver_at_ms)
}

/// Returns the id with which a message is stored once. Empty for none.
fn deduplication_id(
    message: &NewMessage,
    settings: Settings<'_>,
    is_fifo: bool,
) -> Result<String, Fault> {
    let group = message.message_group_id.as_deref();
    if is_fifo && group.is_none() {
        let text = "messages of a FIFO queue need a MessageGroupId";
        return Err(Fault::new(FaultKind::MissingParameter, text));
    }
    let id = match &message.message_deduplication_id {
        Some(id) if (1..=ID_BYTES_MAX).contains(&id.len()) => id.clone(),
        Some(id) => {
            let expected = format!("1 to {ID_BYTES_MAX} bytes");
            return Err(Fault::value("MessageDeduplicationId", id, &expected));
        }
        None if !is_fifo => return Ok(String::new()),
        None if settings.is("ContentBasedDeduplication") => {
            let hash = digest(&SHA256, message.message_body.as_bytes());
            hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
        }
        None => {
            let text = "messages of a FIFO queue need a MessageDeduplicationId, unless the queue has \
                        ContentBasedDeduplication=true";
            return Err(Fault::new(FaultKind::InvalidParameterValue, text));
        }
    };
    if settings.has("DeduplicationScope", "messageGroup") {
        Ok(format!("{id}\0{}", group.unwrap_or_default()))
    } else {
        Ok(id)
    }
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
    #[serde(flatten)]
    selection: Selection,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Received {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    messages: Vec<Message>,
}

pub(super) async fn receive(caller: &Caller, request: ReceiveMessage) -> Result<Received, Fault> {
    let name = name_in(&request.queue_url)?;
    let state = caller.metadata();
    let settings = Settings(state.topic_named(name));
    let count = request.max_number_of_messages.unwrap_or(1);
    let lease = request.visibility_timeout.unwrap_or_else(|| settings.number("VisibilityTimeout"));
    let default_wait = || settings.number("ReceiveMessageWaitTimeSeconds") as u32;
    let wait = request.wait_time_seconds.unwrap_or_else(default_wait);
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
    let demand =
        Demand { count, lease_ms: (lease * 1_000).max(LEASE_MS_MIN), wait_ms: wait * 1_000 };
    let received = wait_for_messages(caller, name, demand).await?;
    if lease == 0 && !received.is_empty() {
        let receipts = received.iter().map(|(_, delivery)| delivery.receipt.clone()).collect();
        let retry_after_ms = Some(0);
        // A delivery counts towards `maxReceiveCount`, unless the message is a dead letter already.
        let postpone = received.iter().any(|(source, _)| source.is_some());
        let look = api::NackRequest { receipts, retry_after_ms, postpone, ..Default::default() };
        // Otherwise, the shortest lease ends.
        drop(caller.call(look).await);
    }
    let now_ms = now_ms();
    let state = caller.metadata();
    let message = |(source, delivery): (Option<String>, api::Delivery)| {
        let topic = state.topic_named(&delivery.topic).map(|topic| topic.id.uuid());
        let id = message_id(topic.unwrap_or_default(), delivery.partition, delivery.offset);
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
}

/// Records, each with the queue whose dead letter it is.
type Deliveries = Vec<(Option<String>, api::Delivery)>;

/// Returns dead letters that the queue shows for others, or else its own messages. Waits if there are none.
async fn wait_for_messages(
    caller: &Caller,
    name: &str,
    demand: Demand,
) -> Result<Deliveries, Fault> {
    let until = Instant::now() + Duration::from_millis(demand.wait_ms.into());
    loop {
        let sources = caller.sources_of(name);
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
            if !caller.may(&receive) {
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
        // No event tells of a new dead letter.
        let wait_ms = if sources.is_empty() { left } else { left.min(LETTERS_POLL_MS) };
        let own = receive_own(caller, name, Demand { wait_ms, ..demand }).await?;
        if !own.is_empty() || wait_ms == left {
            return Ok(own.into_iter().map(|delivery| (None, delivery)).collect());
        }
    }
}

/// Returns messages of the queue itself.
///
/// A call returns a record alone if it was delivered before, or if the queue is keyed. So there can be several calls, and only
/// the first one waits.
async fn receive_own(
    caller: &Caller,
    name: &str,
    Demand { count, lease_ms, wait_ms }: Demand,
) -> Result<Vec<api::Delivery>, Fault> {
    let (call_id, repetition) = caller.attempt();
    let mut deliveries: Vec<api::Delivery> = Vec::new();
    let mut bytes = 0;
    while deliveries.len() < count as usize && bytes < BATCH_BYTES_MAX {
        let call_id = call_id.map_or(0, |id| id.wrapping_add(deliveries.len() as u64).max(1));
        let receive = api::ReceiveRequest {
            group: name.to_owned(),
            max_records: count - deliveries.len() as u32,
            lease_ms,
            wait_ms: Some(if deliveries.is_empty() { wait_ms } else { 0 }),
            call_id,
            repetition: if call_id == 0 { 0 } else { repetition },
            ..api::ReceiveRequest::default()
        };
        let found = match caller.call(receive).await {
            Ok(found) => found.deliveries,
            Err(status) if deliveries.is_empty() => return Err(missing(status, name)),
            Err(_) => break,
        };
        let is_alone = found.len() == 1 && (found[0].attempt > 1 || name.ends_with(FIFO));
        bytes += found.iter().map(prost::Message::encoded_len).sum::<usize>();
        deliveries.extend(found);
        if !is_alone {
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
    Ok(Outcomes::new(ids, finish(caller, handles).await?))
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
        let message = || format!("the receipt handle {:?} is invalid", self.receipt_handle);
        if Receipt::parse(&self.receipt_handle).is_some() {
            Ok(())
        } else {
            Err(Fault::new(FaultKind::ReceiptHandleIsInvalid, message()))
        }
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
    Ok(Outcomes::new(ids, join_all(changes).await))
}

/// Sets the time until a message comes again.
pub(super) async fn change_visibility(
    caller: &Caller,
    change: Visibility,
) -> Result<Nothing, Fault> {
    let Visibility { handle, visibility_timeout } = change;
    handle.check()?;
    let missing = || Fault::new(FaultKind::MissingParameter, "the VisibilityTimeout is missing");
    let seconds = visibility_timeout.ok_or_else(missing)?;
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
