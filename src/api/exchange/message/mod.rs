//! Converts between AMQP messages and records. No I/O.
//!
//! Clients of other protocols should understand the record, and AMQP clients must get back exactly
//! what was published. So all text is where other clients expect it, and one header keeps the rest:
//!
//! | message | record |
//! |---|---|
//! | body, routing key | value, key |
//! | exchange | the header `amqp:exchange`, unless it is the default exchange |
//! | text properties, such as `correlation_id` | headers, such as `correlation-id` |
//! | headers that are strings or have no value | headers with the same names |
//! | all other properties and headers | the header `amqp:typed`, in the encoding of AMQP |
//!
//! The conversion belongs to exchanges rather than to the AMQP server, because a queue routes its
//! dead letters by their AMQP headers even if no AMQP client is involved.

pub mod fields;
mod properties;
mod table;

use std::collections::HashMap;

use bytes::{Bytes, BytesMut};
use quipu_engine::cluster::ANY_VALUE;
use quipu_protocol::proto::v1::{Header, LogRecord};
use quipu_protocol::types::{DELIVER_AT, EXPIRES_AT};

pub use self::fields::{Malformed, Short};
pub use self::properties::Properties;
pub use self::table::{Table, Value};
use crate::exchange::publish::{DELAY, EXCHANGE, KEY_BYTES_MAX};

/// The headers with further routing keys. Consumers get the first one, but not the second one.
pub const CC: &str = "CC";
pub const BCC: &str = "BCC";
/// The header with the time before which no queue delivers a message, in milliseconds since 1970.
pub const DELIVERY_TIME: &str = "x-opt-delivery-time";
/// The header of a record with the queues that have passed the message on as a dead letter since a
/// client has last published or rejected it. Commas separate their names in the cluster. The list
/// begins with the topic of the record, and has no effect in another topic.
pub(crate) const PASSED: &str = "amqp:passed";
/// The header of a record that proves its property `user_id`.
pub const SIGNATURE: &str = "amqp:signature";
/// The reason of a message that a consumer has rejected.
pub const REJECTED: &str = "rejected";
const TYPED: &str = "amqp:typed";
/// The header of a record that keeps [`BCC`] for its dead letter, in the encoding of [`TYPED`].
const STORED_BCC: &str = "amqp:bcc";
/// A record can have 1,000 headers. The further headers of a message stay in [`TYPED`].
const PLAIN_HEADERS_MAX: usize = 900;

type TextProperty = fn(&mut Properties) -> &mut Option<Short>;

/// The properties that become headers, with the names of the headers.
const TEXT_PROPERTIES: [(&str, TextProperty); 7] = [
    ("content-type", |properties| &mut properties.content_type),
    ("content-encoding", |properties| &mut properties.content_encoding),
    ("correlation-id", |properties| &mut properties.correlation_id),
    ("reply-to", |properties| &mut properties.reply_to),
    ("message-id", |properties| &mut properties.message_id),
    ("type", |properties| &mut properties.kind),
    ("app-id", |properties| &mut properties.app_id),
];

/// A message, with the names by which it was published.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    pub exchange: String,
    pub routing_key: String,
    pub properties: Properties,
    pub body: Bytes,
}

impl Message {
    /// Returns the message in a record. A record without a key gets the name of its `queue` as the
    /// routing key, like a message from the default exchange.
    pub fn of(record: LogRecord, queue: &str) -> Self {
        let typed = record.headers.iter().find(|header| header.name == TYPED);
        // Any client can write this header, so it can be invalid.
        let typed = typed.and_then(|header| Properties::decode(header.value.clone()?).ok());
        let key = record.key.as_deref().and_then(short_text);
        let mut message = Self {
            exchange: String::new(),
            routing_key: key.unwrap_or(queue).to_owned(),
            properties: typed.unwrap_or_default(),
            body: record.value.unwrap_or_default(),
        };
        for header in record.headers {
            message.add_header(header);
        }
        message
    }

    fn add_header(&mut self, Header { name, value }: Header) {
        if name == EXCHANGE {
            value
                .as_deref()
                .and_then(short_text)
                .unwrap_or_default()
                .clone_into(&mut self.exchange);
            return;
        }
        if is_internal(&name) || name.len() > KEY_BYTES_MAX {
            // A table cannot have a longer name.
            return;
        }
        if let Some((_, property)) = TEXT_PROPERTIES.iter().find(|(known, _)| *known == name)
            && let Some(short) = value.clone().and_then(Short::new)
        {
            *property(&mut self.properties) = Some(short);
            return;
        }
        self.headers_mut().0.push((name, value.map_or(Value::VOID, Value::string)));
    }

    /// Returns the record for the message.
    pub fn into_record(self) -> LogRecord {
        let Self { exchange, routing_key, mut properties, body } = self;
        let mut headers = Vec::new();
        let mut add = |name: String, value: Option<Bytes>| headers.push(Header { name, value });
        if !exchange.is_empty() {
            add(EXCHANGE.to_owned(), Some(exchange.into()));
        }
        for (name, property) in TEXT_PROPERTIES {
            if let Some(text) = property(&mut properties).take() {
                add(name.to_owned(), Some(text.bytes().clone()));
            }
        }
        if let Some(Table(entries)) = properties.headers.take_if(|table| !table.0.is_empty()) {
            let mut typed = Vec::new();
            for (n, (name, value)) in entries.into_iter().enumerate() {
                match value.as_string() {
                    Some(text) if n < PLAIN_HEADERS_MAX && !is_reserved(&name) => {
                        add(name, Some(text.clone()));
                    }
                    // Without a value, a header cannot be mistaken for a property.
                    None if n < PLAIN_HEADERS_MAX
                        && value == Value::VOID
                        && !is_internal(&name) =>
                    {
                        add(name, None);
                    }
                    _ => typed.push((name, value)),
                }
            }
            properties.headers = if typed.is_empty() { None } else { Some(Table(typed)) };
        }
        if properties != Properties::default() {
            let mut typed = BytesMut::new();
            properties.put(&mut typed);
            add(TYPED.to_owned(), Some(typed.freeze()));
        }
        LogRecord { key: Some(routing_key.into()), value: Some(body), headers, event_time_ms: None }
    }

    pub fn header(&self, name: &str) -> Option<&Value> {
        self.properties.headers.as_ref()?.get(name)
    }

    pub fn headers_mut(&mut self) -> &mut Table {
        self.properties.headers.get_or_insert_default()
    }

    pub fn remove_header(&mut self, name: &str) -> Option<Value> {
        self.properties.headers.as_mut()?.remove(name)
    }

    /// Returns the delay in milliseconds, or 0 if its header is not a number.
    pub fn delay_ms(&self) -> u64 {
        self.requested_delay_ms().unwrap_or(0)
    }

    /// Returns the delay in milliseconds, unless its header is not a number. As in RabbitMQ's
    /// plugin, a negative number means no delay.
    pub fn requested_delay_ms(&self) -> Option<u64> {
        let Some(value) = self.header(DELAY).filter(|value| **value != Value::VOID) else {
            return Some(0);
        };
        let fraction = || value.as_fraction().or_else(|| value.as_text()?.parse().ok());
        let delay_ms = value.as_integer().or_else(|| Some(fraction()? as i64))?;
        Some(u64::try_from(delay_ms).unwrap_or(0))
    }

    /// Returns the routing key, and the strings in the headers [`CC`] and [`BCC`].
    pub fn routing_keys(&self) -> Vec<String> {
        let mut keys = vec![self.routing_key.clone()];
        for name in [CC, BCC] {
            for element in self.header(name).and_then(Value::as_array).unwrap_or_default() {
                keys.extend(element.as_text().map(str::to_owned));
            }
        }
        keys
    }
}

/// Returns the header of a record for the value of [`BCC`].
pub fn bcc_header(keys: Value) -> Header {
    let headers = Some(Table::default().with(BCC, keys));
    let mut value = BytesMut::new();
    Properties { headers, ..Properties::default() }.put(&mut value);
    Header { name: STORED_BCC.to_owned(), value: Some(value.freeze()) }
}

/// Returns the value that [`bcc_header`] has stored in a record.
pub(crate) fn bcc_of(record: &LogRecord) -> Option<Value> {
    let header = record.headers.iter().find(|header| header.name == STORED_BCC)?;
    // Any client can write this header, so it can be invalid.
    Properties::decode(header.value.clone()?).ok()?.headers?.remove(BCC)
}

/// Returns the headers of a record that [`Message::of`] has no place for: those with long names,
/// and the values of a repeated property before its last value.
pub(crate) fn omitted_headers(record: &LogRecord) -> Vec<Header> {
    let mut omitted = Vec::new();
    let mut properties = HashMap::new();
    for header in &record.headers {
        if header.name.len() > KEY_BYTES_MAX {
            omitted.push(header.clone());
        } else if TEXT_PROPERTIES.iter().any(|(known, _)| *known == header.name)
            && header.value.clone().and_then(Short::new).is_some()
            && let Some(earlier) = properties.insert(header.name.as_str(), header)
        {
            omitted.push(earlier.clone());
        }
    }
    omitted
}

/// Returns a value as text that is equal for equal values, for the arguments of bindings and
/// queues. A string stays as it is, so that it matches the header of any client. As in RabbitMQ,
/// the width of an integer does not matter, but the number 1 differs from the string "1".
pub fn comparable(value: &Value) -> String {
    if let Some(text) = value.as_text() {
        text.to_owned()
    } else if let Some(number) = value.as_integer() {
        format!("(integer) {number}")
    } else if let Some(truth) = value.as_bool() {
        format!("(boolean) {truth}")
    } else if *value == Value::VOID {
        ANY_VALUE.to_owned()
    } else {
        let (kind, bytes) = value.encoded();
        format!("({kind}) {}", bytes.escape_ascii())
    }
}

/// Returns bytes as a name, if a short string can hold them.
fn short_text(bytes: &[u8]) -> Option<&str> {
    if bytes.len() > KEY_BYTES_MAX { None } else { str::from_utf8(bytes).ok() }
}

/// Returns true for the headers of records that consumers do not get.
fn is_internal(name: &str) -> bool {
    matches!(name, TYPED | STORED_BCC | PASSED | SIGNATURE | EXCHANGE | DELIVER_AT | EXPIRES_AT)
}

/// Returns true if the header of a record with this name would have another meaning.
fn is_reserved(name: &str) -> bool {
    is_internal(name) || TEXT_PROPERTIES.iter().any(|(known, _)| *known == name)
}

/// Returns the header with the signature of a record. The signature can be wrong.
pub fn signature_of(record: &LogRecord) -> Option<Header> {
    record.headers.iter().find(|header| header.name == SIGNATURE).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(name: &str, value: &str) -> Header {
        Header { name: name.to_owned(), value: Some(value.to_owned().into()) }
    }

    #[test]
    fn a_message_comes_back_with_all_its_types_and_reserved_names() {
        let headers = Table::default()
            .with("count", 7)
            .with("type", "a header, not the property")
            .with(DELIVER_AT, "99999999999999")
            .with("nested", Table::default().with("flag", true))
            .with("region", "eu");
        let properties = Properties {
            headers: Some(headers),
            kind: Short::new("order"),
            correlation_id: Short::new(&[0xFF, 0][..]),
            timestamp: Some(1),
            ..Properties::default()
        };
        let message = Message {
            exchange: "events".into(),
            routing_key: "a.b".into(),
            properties,
            body: "x".into(),
        };
        let record = message.clone().into_record();
        assert!(record.headers.contains(&header("region", "eu")));
        assert!(record.headers.contains(&header("type", "order")));
        assert!(record.headers.iter().all(|header| header.name != DELIVER_AT), "it has no effect");
        assert_eq!(Message::of(record, "jobs"), message);
    }

    #[test]
    fn a_record_of_another_client_comes_from_the_default_exchange() {
        let headers =
            vec![header("reply-to", "answers"), header("region", "eu"), header(TYPED, "\u{7f}")];
        let message = Message::of(LogRecord { headers, ..LogRecord::default() }, "jobs");
        assert_eq!((&*message.exchange, &*message.routing_key), ("", "jobs"));
        assert_eq!(message.properties.reply_to, Short::new("answers"));
        assert_eq!(message.properties.headers, Some(Table::default().with("region", "eu")));
    }
}
