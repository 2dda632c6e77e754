//! Builds the request for a record, and signs it as <https://www.standardwebhooks.com> specifies.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use http_body_util::Full;
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_encode};
use quipu_protocol::proto::v1::{Delivery, Header, LogRecord};
use quipu_protocol::types::Id;
use serde::de::IgnoredAny;

use crate::outbound::endpoint::Endpoint;

/// Limits for the key and the headers of a record in a request. Many HTTP servers refuse more.
const HEADER_BYTES_MAX: usize = 7 << 10;
const HEADERS_MAX: usize = 64;

const ENCODED_IN_NAMES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
const ENCODED_IN_VALUES: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// Returns the request for a record of a queue. `timestamp` is the time in seconds since 1970.
pub(super) fn build(
    endpoint: &Endpoint,
    queue: Id,
    secrets: &[Vec<u8>],
    delivery: Delivery,
    timestamp: i64,
) -> Request<Full<Bytes>> {
    let id = webhook_id(queue, &delivery);
    let record = delivery.record.unwrap_or_default();
    let body = record.value.clone().unwrap_or_default();
    let signatures: Vec<_> =
        secrets.iter().map(|secret| sign(secret, &id, timestamp, &body)).collect();
    let mut request = Request::post(endpoint.target.clone())
        .header(HOST, &endpoint.authority)
        .header(USER_AGENT, concat!("quipu/", env!("CARGO_PKG_VERSION")))
        .header(CONTENT_LENGTH, body.len())
        .header("webhook-id", id)
        .header("webhook-timestamp", timestamp)
        .header("webhook-signature", signatures.join(" "))
        .header("quipu-topic", delivery.topic)
        .header("quipu-partition", delivery.partition)
        .header("quipu-offset", delivery.offset)
        .header("quipu-attempt", delivery.attempt)
        .body(Full::new(body.clone()))
        .expect("hosts and the names of topics are ASCII");
    add_headers(request.headers_mut(), &record);
    request.headers_mut().entry(CONTENT_TYPE).or_insert_with(|| {
        let is_json = serde_json::from_slice::<IgnoredAny>(&body).is_ok();
        HeaderValue::from_static(if is_json {
            "application/json"
        } else {
            "application/octet-stream"
        })
    });
    request
}

/// Returns the id by which an endpoint recognizes a repeated record. The id survives a takeover by
/// a standby. If an offset is used again after a recovery, the append time gives the new record
/// another id.
fn webhook_id(queue: Id, delivery: &Delivery) -> String {
    let Delivery { topic, partition, offset, append_time_ms, .. } = delivery;
    let text = format!("{}/{topic}/{partition}/{offset}/{append_time_ms}", queue.uuid());
    format!("msg_{}", URL_SAFE_NO_PAD.encode(&digest(&SHA256, text.as_bytes()).as_ref()[..18]))
}

fn sign(secret: &[u8], id: &str, timestamp: i64, body: &[u8]) -> String {
    let mut signature = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret));
    signature.update(format!("{id}.{timestamp}.").as_bytes());
    signature.update(body);
    format!("v1,{}", STANDARD.encode(signature.sign()))
}

/// Adds the key and the headers of a record, as far as they fit.
fn add_headers(request: &mut HeaderMap, record: &LogRecord) {
    let key =
        record.key.iter().map(|key| Some((HeaderName::from_static("quipu-key"), encode(key)?)));
    let mut omitted = record.headers.len().saturating_sub(HEADERS_MAX);
    let mut free = HEADER_BYTES_MAX;
    for header in key.chain(record.headers.iter().take(HEADERS_MAX).map(convert)) {
        if let Some((name, value)) = header
            && let Some(left) = free.checked_sub(name.as_str().len() + value.len())
        {
            request.append(name, value);
            free = left;
        } else {
            omitted += 1;
        }
    }
    if omitted > 0 {
        request.insert("quipu-omitted-headers", omitted.into());
    }
}

/// Converts a header of a record. Most names get a prefix, so that a producer cannot set `host` or
/// `authorization`.
fn convert(header: &Header) -> Option<(HeaderName, HeaderValue)> {
    if header.name.len() > HEADER_BYTES_MAX {
        return None;
    }
    let name =
        percent_encode(header.name.as_bytes(), ENCODED_IN_NAMES).to_string().to_ascii_lowercase();
    // The attributes of a CloudEvent have the prefix `ce_` in Kafka, and `ce-` in HTTP.
    // Only HTTP requires percent-encoding for their values.
    if let Some(attribute) = name.strip_prefix("ce_") {
        return Some((format!("ce-{attribute}").parse().ok()?, encode(header.value())?));
    }
    let is_standard =
        matches!(&*name, "content-type" | "traceparent" | "tracestate") || name.starts_with("ce-");
    if is_standard && let Ok(value) = HeaderValue::from_bytes(header.value()) {
        return Some((name.parse().ok()?, value));
    }
    Some((format!("quipu-header-{name}").parse().ok()?, encode(header.value())?))
}

/// Percent-encodes the value of a header. Returns `None` if the value is too long for a request.
fn encode(value: &[u8]) -> Option<HeaderValue> {
    if value.len() > HEADER_BYTES_MAX {
        return None;
    }
    percent_encode(value, ENCODED_IN_VALUES).to_string().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_producer_cannot_set_the_headers_of_http() {
        let long = "x".repeat(HEADER_BYTES_MAX);
        let headers = [
            ("Host", "other"),
            ("long", &long),
            ("ce-id", "1\r\nhost: other"),
            ("ce_type", "new order"),
            ("a:b", "ä"),
            ("Content-Type", "text/csv; a=b"),
        ];
        let header = |(name, value): (&str, &str)| Header {
            name: name.into(),
            value: Some(value.to_owned().into()),
        };
        let record = LogRecord { headers: headers.map(header).into(), ..LogRecord::default() };
        let mut request = HeaderMap::new();
        add_headers(&mut request, &record);
        let lines: Vec<_> = request
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect();
        let expected = [
            "quipu-header-host: other",
            "quipu-header-ce-id: 1%0D%0Ahost:%20other",
            "ce-type: new%20order",
            "quipu-header-a%3ab: %C3%A4",
            "content-type: text/csv; a=b",
            "quipu-omitted-headers: 1",
        ];
        assert_eq!(lines, expected);
    }
}
