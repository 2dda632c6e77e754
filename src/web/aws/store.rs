//! Stores the messages that clients of SQS send and clients of SNS publish.

use aws_lc_rs::digest::{SHA256, digest};
use prost::Message as _;
use quipu_api::peer::CallError;
use quipu_engine::partition::{MESSAGE_ID_MS, MESSAGE_IDS_MAX};
use quipu_protocol::proto::error::detail_of;
use quipu_protocol::proto::{Method, v1 as api};
use quipu_protocol::types::now_ms;
use serde::Serialize;
use tonic::Status;
use tonic_types::pb;
use uuid::Uuid;

use super::error::{Fault, FaultKind};
use super::message::{
    NewMessage, add_trace, md5_of, md5_of_attributes, message_id, sequence_number,
};
use super::{Caller, FIFO};

/// Maximum size of the bodies of a batch, and of a response.
pub(super) const BATCH_BYTES_MAX: usize = 1 << 20;
const DELAY_SECONDS_MAX: u64 = 900;
/// Maximum length of a deduplication id.
const ID_BYTES_MAX: usize = 128;

/// The attributes of a queue or a topic that apply to new messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    pub(super) bytes_max: u64,
    pub(super) delay_seconds: u64,
    /// True if the body identifies a message that has no deduplication id.
    pub(super) deduplicates_content: bool,
    /// True if different message groups can use the same deduplication id.
    pub(super) deduplicates_by_group: bool,
    /// Messages with different salts are never duplicates of each other.
    pub(super) salt: Option<Uuid>,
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

/// Stores messages in a topic. Returns an outcome for each.
///
/// # Errors
/// No message is stored, or that is unknown.
pub(super) async fn store(
    caller: &Caller,
    name: &str,
    rules: Rules,
    messages: Vec<NewMessage>,
) -> Result<Vec<Result<Sent, Fault>>, Fault> {
    let bytes: usize = messages.iter().map(|message| message.message_body.len()).sum();
    if messages.len() > 1 && bytes > BATCH_BYTES_MAX {
        let message =
            format!("the messages of the batch have {bytes} bytes: use at most {BATCH_BYTES_MAX}");
        return Err(Fault::new(FaultKind::BatchRequestTooLong, message));
    }
    let is_fifo = name.ends_with(FIFO);
    let mut records = Vec::new();
    let mut outcomes: Vec<Result<Sent, Fault>> = Vec::new();
    // A missing or invalid id fails the whole request, because a client that sends a batch without
    // ids would not look at the outcomes of its entries.
    let ids: Vec<String> = messages
        .iter()
        .map(|message| deduplication_id(message, rules, is_fifo))
        .collect::<Result<_, _>>()?;
    for (id, message) in ids.into_iter().zip(messages) {
        let sent = Sent {
            message_id: String::new(),
            body_md5: md5_of(&message.message_body),
            attributes_md5: md5_of_attributes(&message.message_attributes),
            sequence_number: None,
        };
        outcomes.push(prepare(message, rules, caller.is_strict()).map(|mut record| {
            add_trace(&mut record, &caller.head.headers);
            records.push((id, record));
            sent
        }));
    }
    let (stored, fault) = produce(caller, name, records).await;
    if let Some(fault) = &fault
        && stored.iter().all(Option::is_none)
    {
        // No message is known to be stored, so the request fails as a whole.
        return Err(fault.clone());
    }
    let mut stored = stored.into_iter();
    for outcome in &mut outcomes {
        // An invalid message was not sent, so `stored` has no entry for it.
        let Ok(sent) = outcome else { continue };
        if let Some((message_id, offset)) = stored.next().flatten() {
            sent.message_id = message_id;
            if is_fifo {
                sent.sequence_number = Some(sequence_number(offset));
            }
        } else {
            *outcome = Err(fault.clone().unwrap_or_else(|| {
                Fault::new(FaultKind::ServiceUnavailable, "the message may be stored")
            }));
        }
    }
    Ok(outcomes)
}

/// Stores records: together if none has a message id, and otherwise one after the other, until one
/// fails. Returns the ids of the messages with their offsets, and the first error.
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
            Err(status) => match first_with_id(&status) {
                Some(first) => (first, None),
                None => (partly_stored(&status), Some(explain(caller, name, status))),
            },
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

/// Converts the error of a Produce call. SDKs retry a message above the rate of a FIFO queue
/// without a word, so `quipu doctor` reports that error.
fn explain(caller: &Caller, topic: &str, status: Status) -> Fault {
    let Some(detail) = above_rate(topic, &status) else { return status.into() };
    let fault = Fault::new(FaultKind::ServiceUnavailable, detail.message.clone());
    caller.user.for_method(Method::Produce.name()).note_refusal(&CallError::from(detail).into());
    fault
}

/// Describes an error that says that a partition remembers no further deduplication ids.
fn above_rate(topic: &str, status: &Status) -> Option<api::ErrorDetail> {
    let detail = detail_of(status);
    if detail.metadata.get("limit")? != "message ids" {
        return None;
    }
    let rate = MESSAGE_IDS_MAX as i64 * 1_000 / MESSAGE_ID_MS;
    let message = format!(
        "{topic} accepts at most {MESSAGE_IDS_MAX} messages in five minutes, or {rate} a second, \
         in each partition"
    );
    Some(api::ErrorDetail { message, ..detail })
}

/// Returns the position of the message that has used a deduplication id first. By Amazon's rule, a
/// later message with that id succeeds, whatever its content.
fn first_with_id(status: &Status) -> Option<api::ProduceResponse> {
    let detail = Some(detail_of(status)).filter(|it| it.reason() == api::ErrorReason::IdReused)?;
    let position = api::RecordPosition {
        partition: detail.metadata.get("partition")?.parse().ok()?,
        offset: Some(detail.metadata.get("base_offset")?.parse().ok()?),
    };
    let topic_id = detail.metadata.get("topic_id")?.clone();
    Some(api::ProduceResponse { topic_id, positions: vec![position], ..Default::default() })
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
fn prepare(message: NewMessage, rules: Rules, is_strict: bool) -> Result<api::LogRecord, Fault> {
    if message.message_body.is_empty() {
        return Err(Fault::new(FaultKind::InvalidParameterValue, "the message has an empty body"));
    }
    let bytes = if is_strict { message.bytes() } else { message.message_body.len() };
    let bytes_max = rules.bytes_max;
    if bytes as u64 > bytes_max {
        let message =
            format!("the message has {bytes} bytes with its attributes: use at most {bytes_max}");
        return Err(Fault::new(FaultKind::InvalidParameterValue, message));
    }
    let delay = message.delay_seconds.unwrap_or(rules.delay_seconds);
    if delay > DELAY_SECONDS_MAX {
        let expected = format!("0 to {DELAY_SECONDS_MAX}");
        return Err(Fault::value("DelaySeconds", &delay.to_string(), &expected));
    }
    let deliver_at_ms = if delay == 0 { 0 } else { now_ms() + delay as i64 * 1_000 };
    message.into_record(deliver_at_ms)
}

/// Returns the id with which a message is stored once. Empty for none.
fn deduplication_id(message: &NewMessage, rules: Rules, is_fifo: bool) -> Result<String, Fault> {
    let group = message.message_group_id.as_deref();
    if is_fifo && group.is_none() {
        let text = "FIFO messages need a MessageGroupId";
        return Err(Fault::new(FaultKind::MissingParameter, text));
    }
    let id = match &message.message_deduplication_id {
        // Amazon deduplicates only in FIFO queues and topics.
        _ if !is_fifo => return Ok(String::new()),
        Some(id) if (1..=ID_BYTES_MAX).contains(&id.len()) => id.clone(),
        Some(id) => {
            let expected = format!("1 to {ID_BYTES_MAX} bytes");
            return Err(Fault::value("MessageDeduplicationId", id, &expected));
        }
        None if rules.deduplicates_content => {
            let hash = digest(&SHA256, message.message_body.as_bytes());
            hex::encode(hash)
        }
        None => {
            let text = "FIFO messages need a MessageDeduplicationId, unless the queue or topic has \
                        ContentBasedDeduplication=true";
            return Err(Fault::new(FaultKind::InvalidParameterValue, text));
        }
    };
    let id = rules.salt.map(|salt| format!("{salt}{id}")).unwrap_or(id);
    if rules.deduplicates_by_group {
        Ok(format!("{id}\0{}", group.unwrap_or_default()))
    } else {
        Ok(id)
    }
}

#[cfg(test)]
mod tests {
    use quipu_api::Error;
    use quipu_engine::partition::{Rejection, RequestError};

    use super::*;

    #[test]
    fn the_error_of_a_busy_fifo_queue_names_the_queue_and_its_rate() {
        let full = RequestError::Rejected(Rejection::TooManyMessageIds { max: MESSAGE_IDS_MAX });
        let detail = above_rate("a.fifo", &Error::from(full).into()).unwrap();
        let noted = Error::from(CallError::from(detail)).detail();
        assert_eq!(noted.reason(), api::ErrorReason::Overloaded);
        assert!(noted.message.starts_with("a.fifo") && noted.message.contains("333 a second"));
        assert_eq!(above_rate("a.fifo", &Error::QueueTooLong.into()), None);
    }
}
