//! The two encodings of requests and responses. A service sees both as JSON.

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use quipu_protocol::types::input::decode;
use serde_json::{Map, Value, json};
use tonic::body::Body;
use uuid::Uuid;

use super::error::{Fault, FaultKind};
use super::{Service, query};

/// The header that names the operation in the AWS JSON protocol, like `AmazonSQS.SendMessage`.
const TARGET: &str = "x-amz-target";
/// Maximum number of values in a request. A parsed value needs up to a hundred times the memory of
/// its text. Ten messages with ten attributes each have less than a thousand.
const VALUES_MAX: usize = 2_000;

/// The encoding of one request and its response.
#[derive(Debug, Clone, Copy)]
pub(super) struct Envelope {
    service: &'static Service,
    /// True for the AWS Query protocol, false for AWS JSON.
    pub(super) is_query: bool,
}

impl Envelope {
    pub(super) fn of(service: &'static Service, header: &HeaderMap) -> Self {
        Self { service, is_query: !header.contains_key(TARGET) }
    }

    /// Returns the operation of a request, and its parameters.
    pub(super) fn parse(self, head: &Parts, body: &[u8]) -> Result<(String, Value), Fault> {
        if count_values(body, self.is_query) > VALUES_MAX {
            let message = format!("the request has more than {VALUES_MAX} values");
            return Err(Fault::new(FaultKind::InvalidParameterValue, message));
        }
        let Some(target) = head.headers.get(TARGET) else {
            return Ok(query::parse(self.service.collections, &head.uri, body));
        };
        let operation = target.to_str().ok().and_then(|target| target.rsplit('.').next());
        let operation = operation.unwrap_or_default();
        let body = decode(body).map_err(<serde_json::Error as serde::de::Error>::custom)?;
        let mut fields = if body.is_empty() { Map::new() } else { serde_json::from_str(&body)? };
        query::convert_numbered(self.service.collections, operation, &mut fields);
        Ok((operation.to_owned(), fields.into()))
    }

    pub(super) fn respond(self, operation: &str, content: &Value) -> Response<Body> {
        let xml = |id: &str| query::respond(self.service.collections, operation, content, id);
        self.encode(StatusCode::OK, content, xml)
    }

    pub(super) fn fail(self, Fault { kind, message }: Fault) -> Response<Body> {
        let (name, _) = kind.names();
        let (status, code) = (self.service.error_code)(kind);
        let culprit = if status.is_server_error() { "Receiver" } else { "Sender" };
        let name = format!("com.amazonaws.{}#{name}", self.service.name);
        let json = json!({"__type": name, "message": message});
        let xml = |id: &str| query::fail(culprit, &code, &message, id);
        let mut response = self.encode(status, &json, xml);
        let code = HeaderValue::try_from(format!("{code};{culprit}")).expect("a code is ASCII");
        response.headers_mut().insert("x-amzn-query-error", code);
        response
    }

    /// Creates a response with a new request id, which `xml` gets.
    fn encode(
        self,
        status: StatusCode,
        json: &Value,
        xml: impl FnOnce(&str) -> String,
    ) -> Response<Body> {
        let id = Uuid::new_v4().to_string();
        let mut response = if self.is_query {
            crate::respond(status, "text/xml", Bytes::from(xml(&id)))
        } else {
            let json = serde_json::to_vec(json).expect("the keys are text");
            crate::respond(status, "application/x-amz-json-1.0", Bytes::from(json))
        };
        let id = HeaderValue::try_from(id).expect("an id is ASCII");
        response.headers_mut().insert("x-amzn-requestid", id);
        response
    }
}

/// Returns the number of values in the body of a request, or a few more.
fn count_values(body: &[u8], is_query: bool) -> usize {
    if is_query {
        return memchr::memchr_iter(b'&', body).count();
    }
    let mut count = 0;
    let mut is_text = false;
    let mut bytes = body.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_text = !is_text,
            b'\\' => drop(bytes.next()),
            b',' | b'[' | b'{' if !is_text => count += 1,
            _ => {}
        }
    }
    count
}
