//! The Connect protocol: a call is a POST of its request, in JSON or binary, to
//! `/quipu.v1.SERVICE/METHOD`.
//!
//! Calls that change nothing can also be a GET, with the request in the parameter `message`.
//! Other calls need a POST, because other websites can make a browser send a GET.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::{Buf as _, Bytes};
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use prost::Message as _;
use prost_reflect::MessageDescriptor;
use prost_reflect::prost_types::Any;
use quipu_api::Error;
use quipu_protocol::proto::error::message_of;
use quipu_protocol::proto::limits::MESSAGE_BYTES_MAX;
use quipu_protocol::proto::stream::{BytesList, Client};
use quipu_protocol::proto::{self, DESCRIPTORS, json};
use serde::Serialize;
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_types::pb;

use super::call::{self, Port};
use super::query::Query;
use super::records::IDEMPOTENCY_KEY;
use super::{TextThreads, receive, respond};

/// Maximum size of a message in JSON, which needs more bytes for payloads.
const JSON_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
/// The time limit of a call in milliseconds.
const TIMEOUT: &str = "connect-timeout-ms";
/// The largest number in gRPC's header for the time limit.
const TIMEOUT_MAX: u64 = 99_999_999;

/// The encoding of messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Json,
    Binary,
}

impl Encoding {
    /// Returns the encoding of a body. JSON is the default, also for clients that know nothing of
    /// content types.
    fn of(header: &HeaderMap) -> Option<Self> {
        let Some(media_type) = header.get(CONTENT_TYPE) else { return Some(Self::Json) };
        match media_type.to_str().ok()?.split(';').next()?.trim() {
            "application/json" | "text/plain" | "application/x-www-form-urlencoded" => {
                Some(Self::Json)
            }
            "application/proto" => Some(Self::Binary),
            _ => None,
        }
    }

    fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Binary => "application/proto",
        }
    }

    fn encode(self, kind: &MessageDescriptor, content: Bytes) -> Result<BytesList, Error> {
        let invalid = |error: serde_json::Error| {
            Error::field("the request", format!("a valid {}: {error}", kind.name()))
        };
        match self {
            Self::Json => Ok(Bytes::from(json::encode(kind, &content).map_err(invalid)?).into()),
            Self::Binary => Ok(content.into()),
        }
    }
}

/// Makes the call that a request asks for. `threads` convert large messages from and to JSON.
pub(super) async fn answer(
    port: Port,
    client: Client,
    threads: TextThreads,
    request: Request<Body>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    serve(port, client, threads, head, body).await.unwrap_or_else(|status| fail(&status))
}

/// Converts a Connect request to a unary gRPC call, makes the call, and returns its response in the
/// encoding of the request. The caller turns an error into the JSON of the Connect protocol.
async fn serve(
    port: Port,
    client: Client,
    threads: TextThreads,
    mut head: Parts,
    body: Body,
) -> Result<Response<Body>, Status> {
    let path = head.uri.path();
    let method = match proto::Method::of(path) {
        Some(method) if method.is_public() => method,
        // For a client, the calls between nodes do not exist.
        _ => return Err(Status::unimplemented(format!("there is no call {path:?}"))),
    };
    let kind = method.descriptor();
    if kind.is_client_streaming() || kind.is_server_streaming() {
        let text = "this call is a stream, which needs gRPC; GET /topics/NAME also reads records";
        return Err(Status::unimplemented(text));
    }
    if head.headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        return Err(Status::unimplemented("requests cannot be compressed"));
    }
    if let Some(timeout) = head.headers.get(TIMEOUT).and_then(|ms| ms.to_str().ok()?.parse().ok()) {
        // In `grpc-timeout`, the unit `m` is milliseconds.
        let timeout = format!("{}m", TIMEOUT_MAX.min(timeout));
        let timeout = HeaderValue::try_from(timeout).expect("digits are valid");
        head.headers.insert("grpc-timeout", timeout);
    }
    let input = kind.input();
    let (encoding, response) = if head.method == Method::POST {
        if head.uri.query().is_some_and(|query| !query.is_empty()) {
            return Err(Error::field("a parameter", "a field in the body of the request").into());
        }
        if matches!(method, proto::Method::Produce) && head.headers.contains_key(IDEMPOTENCY_KEY) {
            return Err(Error::field(IDEMPOTENCY_KEY, "left out; set `message_id` instead").into());
        }
        let Some(encoding) = Encoding::of(&head.headers) else {
            let text = "use application/json or application/proto\n";
            return Ok(respond(StatusCode::UNSUPPORTED_MEDIA_TYPE, "text/plain", text));
        };
        let client = client.clone();
        let threads = threads.clone();
        // `call::encoded` awaits this future only after it has checked the token. So the node does
        // not collect the body of a client without a valid token.
        let message = async move {
            let (content, _held) = receive(body, &client, JSON_BYTES_MAX).await?;
            // A binary message needs no conversion, and so no other thread.
            let converted_bytes = if encoding == Encoding::Json { content.len() } else { 0 };
            Ok(threads.convert(converted_bytes, move || encoding.encode(&input, content)).await??)
        };
        (encoding, call::encoded(port, &head, method, message).await?)
    } else if head.method == Method::GET && method.is_read_only() {
        let (encoding, content) = message_in(&head)?;
        let message = std::future::ready(encoding.encode(&input, content).map_err(Status::from));
        (encoding, call::encoded(port, &head, method, message).await?)
    } else {
        let text = "use POST\n";
        return Ok(respond(StatusCode::METHOD_NOT_ALLOWED, "text/plain", text));
    };
    let mut response = response;
    let bytes = response.remaining();
    let content = match encoding {
        Encoding::Json => {
            // The response counts as memory of the client while it waits for a thread.
            let mut waiting = client.share();
            waiting.set_roughly(bytes);
            let to_json = move || {
                let mut text = Vec::new();
                let message = response.copy_to_bytes(bytes);
                json::decode(&kind.output(), &message, json::BytesForm::Base64, &mut text);
                text.into()
            };
            threads.convert(bytes, to_json).await?
        }
        Encoding::Binary => response.copy_to_bytes(bytes),
    };
    Ok(respond(StatusCode::OK, encoding.media_type(), content))
}

/// Returns the message in the address of a GET.
fn message_in(head: &Parts) -> Result<(Encoding, Bytes), Error> {
    let query = Query::of(&head.uri, &["message", "encoding", "base64", "connect"])?;
    let encoding = match query.get("encoding") {
        None | Some("json") => Encoding::Json,
        Some("proto") => Encoding::Binary,
        Some(_) => return Err(Error::field("encoding", "json or proto")),
    };
    let message = query.get("message").unwrap_or_default();
    let content = match query.get("base64") {
        Some("1") => json::from_base64(message),
        _ => Some(message.as_bytes().to_vec()),
    };
    let content = content.ok_or_else(|| Error::field("message", "base64, because base64=1"))?;
    Ok((encoding, content.into()))
}

/// Returns the response to a failed call.
pub(super) fn fail(status: &Status) -> Response<Body> {
    let code = code_name(status.code());
    let details = pb::Status::decode(status.details()).unwrap_or_default().details;
    let details = details.iter().map(Detail::of).collect();
    let failure = Failure { code, message: message_of(status), details };
    let content = serde_json::to_vec(&failure).expect("it has only text");
    respond(http_status(status.code()), Encoding::Json.media_type(), content)
}

/// The content of the response to a failed call.
#[derive(Serialize)]
struct Failure<'a> {
    code: String,
    message: &'a str,
    details: Vec<Detail<'a>>,
}

#[derive(Serialize)]
struct Detail<'a> {
    #[serde(rename = "type")]
    name: &'a str,
    /// The encoded message.
    value: String,
    /// The message for people. `None` for messages of other packages.
    #[serde(skip_serializing_if = "Option::is_none")]
    debug: Option<serde_json::Value>,
}

impl<'a> Detail<'a> {
    fn of(detail: &'a Any) -> Self {
        let name = detail.type_url.rsplit('/').next().unwrap_or_default();
        let debug = DESCRIPTORS.get_message_by_name(name).and_then(|kind| {
            let mut text = Vec::new();
            json::decode(&kind, &detail.value, json::BytesForm::Base64, &mut text);
            serde_json::from_slice(&text).ok()
        });
        Self { name, value: STANDARD_NO_PAD.encode(&detail.value), debug }
    }
}

/// Returns the name of a code in the Connect protocol.
pub(super) fn code_name(code: Code) -> String {
    match code {
        Code::Cancelled => "canceled".to_owned(),
        code => quipu_api::code_name(code).to_lowercase(),
    }
}

/// Returns the HTTP status that the Connect protocol has for a code.
fn http_status(code: Code) -> StatusCode {
    let status = match code {
        Code::Ok => 200,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Cancelled => 499,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    };
    StatusCode::from_u16(status).expect("the numbers are valid")
}
