//! Messages of SQS as records.
//!
//! | message | record |
//! |---|---|
//! | body | value |
//! | attribute | header of the same name; a type other than `String` is in header `sqs-type:NAME` |
//! | system attribute | header `sqs:NAME` |
//! | subject of SNS | header `sns:Subject` |
//! | group id | key |
//! | delay | header `deliver-at-ms` |
//!
//! The names of attributes have no colon. So a message equals the record of any other client with
//! the same headers.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::Digest;
use quipu_protocol::proto::v1::{Delivery, Header, LogRecord};
use quipu_protocol::types::DELIVER_AT;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::number;
use crate::aws::error::{Fault, FaultKind};
use crate::aws::query::clean;

const TYPE_PREFIX: &str = "sqs-type:";
pub(super) const SYSTEM_PREFIX: &str = "sqs:";
pub(super) const SUBJECT: &str = "sns:Subject";
/// System attributes that senders can set.
const TRACE: &str = "AWSTraceHeader";
const DEDUPLICATION_ID: &str = "MessageDeduplicationId";
/// The type of most attributes.
const STRING: &str = "String";
const BINARY: &str = "Binary";
const ATTRIBUTES_MAX: usize = 10;
/// Maximum length of the name and of the type of an attribute.
const NAME_BYTES_MAX: usize = 256;
/// The attribute of a message whose value is no text, and therefore encoded.
const ENCODING: &str = "content-transfer-encoding";

/// The value of an attribute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Attribute {
    data_type: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    string_value: Option<String>,
    /// In base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    binary_value: Option<String>,
}

/// Attributes by name.
pub(super) type Attributes = BTreeMap<String, Attribute>;

impl Attribute {
    fn string(value: impl Into<String>) -> Self {
        Self { data_type: STRING.to_owned(), string_value: Some(value.into()), binary_value: None }
    }

    /// Returns the attribute as the envelope of SNS has it.
    pub(super) fn in_envelope(self) -> serde_json::Value {
        serde_json::json!({
            "Type": self.data_type,
            "Value": self.string_value.or(self.binary_value),
        })
    }

    fn is_binary(&self) -> bool {
        self.data_type.starts_with(BINARY)
    }

    /// Returns the attribute of a header with this type.
    fn of(value: &[u8], data_type: Option<&str>) -> Self {
        let text = std::str::from_utf8(value).ok();
        let data_type = data_type.unwrap_or(if text.is_some() { STRING } else { BINARY });
        let is_binary = data_type.starts_with(BINARY);
        if !is_binary && let Some(text) = text {
            let string_value = Some(text.to_owned());
            return Self { data_type: data_type.to_owned(), string_value, binary_value: None };
        }
        // A client of another protocol can name a type for text, but store bytes that are no UTF-8.
        let data_type = if is_binary { data_type } else { BINARY };
        let binary_value = Some(STANDARD.encode(value));
        Self { data_type: data_type.to_owned(), string_value: None, binary_value }
    }

    /// Returns the value, or `None` if it does not fit the type.
    fn value(&self) -> Option<Vec<u8>> {
        match (self.is_binary(), &self.string_value, &self.binary_value) {
            (true, None, Some(encoded)) => STANDARD.decode(encoded).ok(),
            (false, Some(text), None) => Some(text.clone().into_bytes()),
            _ => None,
        }
    }

    /// Checks the name, the type and the value of an attribute that a client sends. Returns the
    /// value as the bytes of a header.
    fn check(&self, name: &str) -> Result<Vec<u8>, Fault> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
        if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_plain) {
            let expected = format!("1 to {NAME_BYTES_MAX} of A-Z a-z 0-9 _ - . as the name");
            return Err(Fault::value("MessageAttributes", name, &expected));
        }
        // A type can have a label after a dot, such as `Number.float`.
        let kind = self.data_type.split('.').next().unwrap_or_default();
        if !matches!(kind, STRING | "Number" | BINARY) || self.data_type.len() > NAME_BYTES_MAX {
            let expected = "String, Number or Binary, and optionally a dot and a label";
            return Err(Fault::value("DataType", &self.data_type, expected));
        }
        self.value().filter(|value| !value.is_empty()).ok_or_else(|| {
            let message = format!(
                "the message attribute {name:?} must have a value that is not empty and fits its \
                 type {:?}",
                self.data_type
            );
            Fault::new(FaultKind::InvalidParameterValue, message)
        })
    }
}

/// A message that a client sends.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NewMessage {
    pub(super) message_body: String,
    #[serde(default, deserialize_with = "number")]
    pub(super) delay_seconds: Option<u64>,
    #[serde(default)]
    pub(super) message_attributes: Attributes,
    #[serde(default)]
    pub(super) message_system_attributes: Attributes,
    pub(super) message_group_id: Option<String>,
    pub(super) message_deduplication_id: Option<String>,
    /// Only for SNS.
    #[serde(skip)]
    pub(super) subject: Option<String>,
}

/// Copies the trace context of a request into its record, unless the message has one.
pub(super) fn add_trace(record: &mut LogRecord, request: &http::HeaderMap) {
    let names = [
        ("x-amzn-trace-id", format!("{SYSTEM_PREFIX}{TRACE}")),
        ("traceparent", "traceparent".to_owned()),
    ];
    for (in_request, name) in names {
        if let Some(value) = request.get(in_request)
            && record.headers.iter().all(|header| header.name != name)
        {
            record.headers.push(Header { name, value: Some(value.as_bytes().to_vec().into()) });
        }
    }
}

impl NewMessage {
    /// Returns the size that `MaximumMessageSize` limits: that of the body, and of the names, types
    /// and values of the attributes.
    pub(super) fn bytes(&self) -> usize {
        let of_attributes = self.message_attributes.iter().map(|(name, attribute)| {
            name.len() + attribute.data_type.len() + attribute.value().map_or(0, |it| it.len())
        });
        self.message_body.len() + of_attributes.sum::<usize>()
    }

    /// Returns the record to store. It is not delivered before `deliver_at_ms`, unless that is 0.
    ///
    /// # Errors
    /// An attribute is invalid.
    pub(super) fn into_record(self, deliver_at_ms: i64) -> Result<LogRecord, Fault> {
        if self.message_attributes.len() > ATTRIBUTES_MAX {
            let message = format!("a message can have at most {ATTRIBUTES_MAX} attributes");
            return Err(Fault::new(FaultKind::InvalidParameterValue, message));
        }
        let mut headers = Vec::new();
        let mut add = |name: String, value: Vec<u8>| {
            headers.push(Header { name, value: Some(value.into()) });
        };
        for (name, attribute) in self.message_attributes {
            let value = attribute.check(&name)?;
            if attribute.data_type != STRING {
                add(format!("{TYPE_PREFIX}{name}"), attribute.data_type.into_bytes());
            }
            add(name, value);
        }
        for (name, attribute) in self.message_system_attributes {
            if name != TRACE {
                return Err(Fault::value("MessageSystemAttributes", &name, TRACE));
            }
            add(format!("{SYSTEM_PREFIX}{name}"), attribute.check(&name)?);
        }
        if let Some(id) = self.message_deduplication_id {
            add(format!("{SYSTEM_PREFIX}{DEDUPLICATION_ID}"), id.into_bytes());
        }
        if let Some(subject) = self.subject {
            add(SUBJECT.to_owned(), subject.into_bytes());
        }
        if deliver_at_ms > 0 {
            add(DELIVER_AT.to_owned(), deliver_at_ms.to_string().into_bytes());
        }
        Ok(LogRecord {
            key: self.message_group_id.map(|id| id.into_bytes().into()),
            value: Some(self.message_body.into_bytes().into()),
            headers,
            event_time_ms: None,
        })
    }
}

/// A message that a worker gets.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Message {
    message_id: String,
    receipt_handle: String,
    body: String,
    #[serde(rename = "MD5OfBody")]
    body_md5: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    attributes: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    message_attributes: Attributes,
    #[serde(rename = "MD5OfMessageAttributes", skip_serializing_if = "Option::is_none")]
    attributes_md5: Option<String>,
}

/// The attributes that a worker requests.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Selection {
    #[serde(default)]
    attribute_names: Vec<String>,
    #[serde(default)]
    message_system_attribute_names: Vec<String>,
    #[serde(default)]
    message_attribute_names: Vec<String>,
}

impl Selection {
    fn has_system(&self, name: &str) -> bool {
        let mut names = self.attribute_names.iter().chain(&self.message_system_attribute_names);
        names.any(|selected| selects(selected, name))
    }

    fn has(&self, name: &str) -> bool {
        self.message_attribute_names.iter().any(|selected| match selected.strip_suffix(".*") {
            Some(prefix) => name.starts_with(prefix),
            None => selects(selected, name),
        })
    }
}

/// Amazon documents only `All`, but also treats `*` that way.
fn selects(selected: &str, name: &str) -> bool {
    matches!(selected, "All" | "*") || selected == name
}

impl Message {
    /// Creates a message for a worker that has received a record at `now_ms`. `source` is the ARN
    /// of the queue that has a dead letter. With `is_xml`, the text has only characters that XML
    /// can have.
    pub(super) fn new(
        delivery: Delivery,
        message_id: String,
        now_ms: i64,
        source: Option<String>,
        selection: &Selection,
        is_xml: bool,
    ) -> Self {
        let LogRecord { key, value, headers, .. } = delivery.record.unwrap_or_default();
        let mut system = BTreeMap::new();
        system.extend([
            ("SenderId".to_owned(), "quipu".to_owned()),
            ("SentTimestamp".to_owned(), delivery.append_time_ms.to_string()),
            ("ApproximateReceiveCount".to_owned(), delivery.attempt.to_string()),
            ("ApproximateFirstReceiveTimestamp".to_owned(), now_ms.to_string()),
        ]);
        system.extend(source.map(|source| ("DeadLetterQueueSourceArn".to_owned(), source)));
        let printable = |text: String| if is_xml { clean(text) } else { text };
        let text = |value: &[u8]| printable(String::from_utf8_lossy(value).into_owned());
        if let Some(key) = &key {
            system.insert("MessageGroupId".to_owned(), text(key));
            system.insert("SequenceNumber".to_owned(), sequence_number(delivery.offset));
        }
        for header in &headers {
            if let Some(name) = header.name.strip_prefix(SYSTEM_PREFIX) {
                system.insert(text(name.as_bytes()), text(header.value()));
            }
        }
        let (body, own) = content_of(value, &headers);
        let body = printable(body);
        let mut own: Attributes = own
            .into_iter()
            .map(|(name, Attribute { data_type, string_value, binary_value })| {
                let data_type = printable(data_type);
                (
                    printable(name),
                    Attribute {
                        data_type,
                        string_value: string_value.map(printable),
                        binary_value,
                    },
                )
            })
            .collect();
        system.retain(|name, _| selection.has_system(name));
        own.retain(|name, _| selection.has(name));
        Self {
            message_id,
            receipt_handle: delivery.receipt,
            body_md5: md5_of(&body),
            body,
            attributes: system,
            attributes_md5: md5_of_attributes(&own),
            message_attributes: own,
        }
    }
}

/// Returns the body and the attributes of a record.
pub(super) fn content_of(value: Option<bytes::Bytes>, headers: &[Header]) -> (String, Attributes) {
    let mut types = BTreeMap::new();
    let mut own = BTreeMap::new();
    for header @ Header { name, .. } in headers {
        if let Some(name) = name.strip_prefix(TYPE_PREFIX) {
            types.insert(name, String::from_utf8_lossy(header.value()));
        } else if !name.starts_with(SYSTEM_PREFIX) && name != DELIVER_AT && name != SUBJECT {
            own.insert(name.as_str(), header.value());
        }
    }
    let attribute = |(name, value): (&str, &[u8])| {
        (name.to_owned(), Attribute::of(value, types.get(name).map(AsRef::as_ref)))
    };
    let mut own: Attributes = own.into_iter().map(attribute).collect();
    let body = String::from_utf8(value.unwrap_or_default().into()).unwrap_or_else(|error| {
        own.insert(ENCODING.to_owned(), Attribute::string("base64"));
        STANDARD.encode(error.as_bytes())
    });
    (body, own)
}

/// Returns the number that orders the messages of a group.
pub(super) fn sequence_number(offset: u64) -> String {
    format!("{offset:020}")
}

/// Returns the id of a message, which its sender and its workers see. `topic` is the id of the
/// topic.
pub(super) fn message_id(topic: Uuid, partition: u32, offset: u64) -> String {
    let Digest(digest) = md5::compute(format!("{topic}/{partition}/{offset}"));
    uuid::Builder::from_md5_bytes(digest).into_uuid().to_string()
}

/// Returns the checksum of a body, which SDKs compare.
pub(super) fn md5_of(body: &str) -> String {
    format!("{:x}", md5::compute(body))
}

/// Returns the checksum of attributes, which SDKs compare. `None` if there are none.
pub(super) fn md5_of_attributes(attributes: &Attributes) -> Option<String> {
    if attributes.is_empty() {
        return None;
    }
    let mut encoded = Vec::new();
    for (name, attribute) in attributes {
        let value = attribute.value().unwrap_or_default();
        let kind = if attribute.is_binary() { 2 } else { 1 };
        let parts = [(None, name.as_bytes()), (None, attribute.data_type.as_bytes())];
        for (kind, part) in parts.into_iter().chain([(Some(kind), value.as_slice())]) {
            encoded.extend(kind);
            encoded.extend((part.len() as u32).to_be_bytes());
            encoded.extend(part);
        }
    }
    Some(format!("{:x}", md5::compute(encoded)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn all() -> Selection {
        let all = vec!["All".to_owned()];
        Selection {
            attribute_names: all.clone(),
            message_attribute_names: all,
            ..Selection::default()
        }
    }

    fn received(record: LogRecord, selection: &Selection) -> Message {
        let delivery = Delivery { record: Some(record), offset: 7, ..Delivery::default() };
        Message::new(delivery, "id".to_owned(), 5, None, selection, false)
    }

    #[test]
    fn a_message_survives_its_record() {
        let sent = json!({
            "MessageBody": "é",
            "MessageGroupId": "alice",
            "MessageDeduplicationId": "1",
            "MessageAttributes": {
                "color": {"DataType": "String", "StringValue": "red"},
                "code": {"DataType": "Binary.gif", "BinaryValue": "/wA="},
                "n": {"DataType": "Number", "StringValue": "7"},
            },
            "MessageSystemAttributes": {
                "AWSTraceHeader": {"DataType": "String", "StringValue": "Root=1"},
            },
        });
        let sent: NewMessage = serde_json::from_value(sent).unwrap();
        let attributes = sent.message_attributes.clone();
        let record = sent.into_record(9).unwrap();
        let of = |name: &str| record.headers.iter().find(|h| h.name == name).unwrap().value.clone();
        assert_eq!(of("code").unwrap(), [0xff, 0].as_slice(), "other clients read the bytes");
        assert_eq!(of(DELIVER_AT).unwrap(), "9");
        let message = received(record.clone(), &all());
        assert_eq!(message.body, "é");
        assert_eq!(message.attributes_md5, md5_of_attributes(&attributes));
        assert_eq!(message.message_attributes, attributes);
        for (name, value) in [
            ("AWSTraceHeader", "Root=1"),
            ("MessageGroupId", "alice"),
            ("MessageDeduplicationId", "1"),
        ] {
            assert_eq!(message.attributes[name], value);
        }
        let star = Selection { message_attribute_names: vec!["*".to_owned()], ..all() };
        assert_eq!(received(record.clone(), &star).message_attributes, attributes);
        let selected = vec!["co.*".to_owned(), "n".to_owned()];
        let selection = Selection { message_attribute_names: selected, ..Selection::default() };
        let message = received(record, &selection);
        assert_eq!(
            message.message_attributes.into_keys().collect::<Vec<_>>(),
            ["code", "color", "n"]
        );
        assert_eq!(message.attributes.len(), 0);
    }

    /// Other clients store any bytes, and headers without a value.
    #[test]
    fn a_record_of_another_client_becomes_a_message() {
        let header = |name: &str, value: Option<&'static [u8]>| Header {
            name: name.to_owned(),
            value: value.map(Into::into),
        };
        let headers = vec![
            header("x", Some(b"\xff")),
            header("y", None),
            header("z", Some(b"\xff")),
            header("sqs-type:z", Some(b"Number")),
        ];
        let value = Some(b"\xff\x00".as_slice().into());
        let message = received(LogRecord { value, headers, ..LogRecord::default() }, &all());
        assert_eq!(message.body, "/wA=");
        let of = |name: &str| &message.message_attributes[name];
        assert_eq!(*of(ENCODING), Attribute::string("base64"));
        assert_eq!((of("x").data_type.as_str(), of("z").data_type.as_str()), (BINARY, BINARY));
        assert_eq!(*of("y"), Attribute::string(""));
    }
}
