//! The API of Amazon SQS, so that its clients use queues.
//!
//! `SendMessage` writes to the topic of a name, and `ReceiveMessage` reads the queue of a name. `CreateQueue` creates
//! both.
//!
//! | file | purpose |
//! |---|---|
//! | `queues` | requests about queues |
//! | `messages` | requests about messages |
//! | `message` | messages as records |
//! | `dead_letters` | dead-letter queues |
//! | `settings` | attributes and tags of queues |
//! | `error` | errors in the form of SQS |
//! | `query` | the older protocol, with XML |
//!
//! # Invariants
//! * **Every access to data is a gRPC call** that [`crate::web`] makes for the client. So its permissions and all limits
//!   apply. Only the attributes of queues come from the metadata of this node, and the node itself notes a finished move task.
//! * There is no state here, and no task.

mod dead_letters;
mod message;
mod messages;
mod queues;
mod settings;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use quipu_engine::cluster::State;
use quipu_protocol::proto::UnaryRequest;
use quipu_protocol::proto::access::Guarded;
use quipu_protocol::proto::stream::Client;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize as _, Deserializer, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use uuid::Uuid;

use self::dead_letters::Sources;
use super::error::{Fault, FaultKind};
use super::query;
use crate::api::call_limit::CallPermit;
use crate::api::{Context, access};
use crate::web::{self, Port};

/// The beginning of the signature of a request. Other websites cannot make a browser send it.
const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The header that names the operation.
pub(crate) const TARGET: &str = "x-amz-target";
const TARGET_PREFIX: &str = "AmazonSQS.";
const TOKEN: &str = "x-amz-security-token";
/// Maximum size of a request. The messages of a batch have 1 MiB, before they are encoded as JSON.
const REQUEST_BYTES_MAX: usize = 8 << 20;
/// Maximum number of values in a request. A parsed value needs up to a hundred times the memory of its text. Ten messages
/// with ten attributes each have less than a thousand.
const VALUES_MAX: usize = 2_000;
/// The account in URLs and ARNs. There is only one.
const ACCOUNT: &str = "000000000000";

/// The signature of a request. Servers know only the hashes of tokens, so they cannot check it.
#[derive(Debug)]
pub(crate) struct Signature {
    region: String,
}

impl Signature {
    /// Returns the signature if a client of SQS has sent a request, and replaces it by the token for gRPC calls.
    ///
    /// That is the session token, or else the id of the access key: some clients have no setting for the first one.
    pub(crate) fn take(header: &mut HeaderMap) -> Option<Self> {
        let signature = header.get(AUTHORIZATION)?.to_str().ok()?.strip_prefix(ALGORITHM)?;
        let credential = signature.split_once("Credential=")?.1.split([',', ' ']).next()?;
        // KEY/DATE/REGION/SERVICE/aws4_request
        let mut parts = credential.rsplit('/').skip(1);
        let is_sqs = parts.next() == Some("sqs");
        let region = parts.next().filter(|_| is_sqs)?.to_owned();
        let key = credential.split('/').next()?;
        let token = header.get(TOKEN).and_then(|token| token.to_str().ok()).unwrap_or(key);
        let mut bearer = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
        bearer.set_sensitive(true);
        header.remove(TOKEN);
        header.insert(AUTHORIZATION, bearer);
        Some(Self { region })
    }
}

/// Answers the requests of clients. A cheap clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sqs {
    sources: Sources,
}

/// A request whose token was checked.
pub(crate) struct Admitted {
    pub signature: Signature,
    pub request: Request<Body>,
    /// Serves gRPC calls.
    pub port: Port,
    pub context: Context,
    /// The account of the client.
    pub client: Client,
    pub is_encrypted: bool,
    /// Counts the request as a call until its body has arrived.
    pub permit: CallPermit,
}

impl Sqs {
    pub(crate) async fn answer(self, admitted: Admitted) -> Response<Body> {
        let Admitted { signature, request, port, context, client, is_encrypted, permit } = admitted;
        let (head, body) = request.into_parts();
        let target = head.headers.get(TARGET).and_then(|target| target.to_str().ok());
        let operation = target.map(|target| target.trim_start_matches(TARGET_PREFIX).to_owned());
        let is_xml = operation.is_none();
        let receiving = web::receive(body, &client, REQUEST_BYTES_MAX);
        let late = || Status::deadline_exceeded("the request did not arrive in time");
        let (body, _held) = match timeout(context.limits().body_timeout, receiving).await {
            Ok(Ok(received)) => received,
            Ok(Err(error)) => return reject(error.into(), is_xml),
            Err(_) => return reject(late(), is_xml),
        };
        drop(permit);
        if count_values(&body, is_xml) > VALUES_MAX {
            let message = format!("the request has more than {VALUES_MAX} values");
            return fail(Fault::new(FaultKind::InvalidParameterValue, message), is_xml);
        }
        let (operation, request) = match operation {
            Some(operation) if body.is_empty() => (operation, Ok(json!({}))),
            Some(operation) => (operation, serde_json::from_slice(&body)),
            None => {
                let (operation, request) = query::parse(&head.uri, &body);
                (operation, Ok(request))
            }
        };
        let host = head
            .headers
            .get(HOST)
            .and_then(|host| host.to_str().ok())
            .or_else(|| Some(head.uri.authority()?.as_str()))
            .unwrap_or("localhost");
        let scheme = if is_encrypted { "https" } else { "http" };
        let address = format!("{scheme}://{host}/{ACCOUNT}/");
        let Signature { region } = signature;
        let port = Mutex::new(port);
        let caller = Caller { port, head, context, sources: self.sources, address, region, is_xml };
        let outcome = match request {
            Ok(request) => execute(&caller, &operation, request).await,
            Err(error) => Err(invalid(&error)),
        };
        match outcome {
            Ok(content) => {
                let request_id = Uuid::new_v4().to_string();
                let body = if is_xml {
                    query::respond(&operation, &content, &request_id).into_bytes()
                } else {
                    serde_json::to_vec(&content).expect("the keys are text")
                };
                respond(StatusCode::OK, is_xml, request_id, body.into())
            }
            Err(fault) => fail(fault, is_xml),
        }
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

/// Returns the response to a request that is not admitted.
pub(crate) fn reject(status: Status, is_xml: bool) -> Response<Body> {
    fail(status.into(), is_xml)
}

/// Returns the response to a request that failed.
fn fail(fault: Fault, is_xml: bool) -> Response<Body> {
    let request_id = Uuid::new_v4().to_string();
    let (status, query_error, body) = fault.into_response(is_xml, &request_id);
    let mut response = respond(status, is_xml, request_id, body.into());
    if let Ok(query_error) = HeaderValue::try_from(query_error) {
        response.headers_mut().insert("x-amzn-query-error", query_error);
    }
    response
}

fn respond(status: StatusCode, is_xml: bool, request_id: String, body: Bytes) -> Response<Body> {
    let media_type = if is_xml { "text/xml" } else { "application/x-amz-json-1.0" };
    let mut response = web::respond(status, media_type, body);
    let request_id = HeaderValue::try_from(request_id).expect("an id is ASCII");
    response.headers_mut().insert("x-amzn-requestid", request_id);
    response
}

/// Reads a number. Older clients send it as text.
fn number<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: TryFrom<u64>,
{
    let value = match Value::deserialize(deserializer)? {
        Value::Null => return Ok(None),
        Value::String(text) => text.parse().ok(),
        other => other.as_u64(),
    };
    let number = value.and_then(|value| T::try_from(value).ok());
    number.map(Some).ok_or_else(|| D::Error::custom("a number is negative, too large or no number"))
}

/// Returns the error of a request that lacks a parameter, or has one of the wrong type.
fn invalid(error: &serde_json::Error) -> Fault {
    let kind = if error.to_string().starts_with("missing field") {
        FaultKind::MissingParameter
    } else {
        FaultKind::InvalidParameterValue
    };
    Fault::new(kind, format!("the request is invalid: {error}"))
}

/// The response to a request that only changes something.
#[derive(Debug, Serialize)]
struct Nothing {}

/// The client that sends a request.
struct Caller {
    /// Serves gRPC calls. The lock lets several of them run at a time.
    port: Mutex<Port>,
    /// The header of the request, with the token for gRPC calls.
    head: Parts,
    context: Context,
    sources: Sources,
    /// The beginning of the URLs of queues.
    address: String,
    region: String,
    /// True if the client uses the older protocol.
    is_xml: bool,
}

impl Caller {
    /// Makes a gRPC call for the client.
    async fn call<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Status> {
        let port = self.port.lock().expect("a clone does not panic").clone();
        web::unary(port, &self.head, request).await
    }

    /// Returns true if the user has the permissions for a call, as far as this node knows.
    fn may(&self, request: &dyn Guarded) -> bool {
        let Some(user) = self.user() else { return true };
        let mut has_all = true;
        request.needs(&mut |need| has_all &= user.may(&need));
        has_all
    }

    /// Fails unless the user may make a call. A request that makes several changes checks the later calls before the
    /// first one, so that a refused request changes nothing.
    async fn check(&self, request: &dyn Guarded) -> Result<(), Status> {
        match self.user() {
            Some(user) if !self.may(request) => Ok(user.check(request).await?),
            _ => Ok(()),
        }
    }

    /// Returns the user, unless the cluster has no users.
    fn user(&self) -> Option<&Arc<access::Caller>> {
        self.head.extensions.get()
    }

    fn metadata(&self) -> Arc<State> {
        self.context.node().state()
    }

    /// Returns the queues whose dead letters a queue shows. Other users can add such queues, so a request leaves out
    /// the ones that its user may not use, and does not fail.
    fn sources_of(&self, queue: &str) -> Vec<String> {
        self.sources.of(&self.metadata(), queue)
    }

    /// Returns the URL of a queue. Clients use the address that they have.
    fn url(&self, queue: &str) -> String {
        format!("{}{queue}", self.address)
    }

    fn arn(&self, queue: &str) -> String {
        format!("arn:aws:sqs:{}:{ACCOUNT}:{queue}", self.region)
    }

    /// Returns a number that identifies the request when the client repeats it, and the number of earlier attempts.
    fn attempt(&self) -> (Option<u64>, u32) {
        let header = |name: &str| self.head.headers.get(name)?.to_str().ok();
        let id = header("amz-sdk-invocation-id").and_then(|id| Uuid::try_parse(id).ok());
        let attempt = header("amz-sdk-request").and_then(|request| {
            let attempt = request.split(';').find_map(|part| part.trim().strip_prefix("attempt="));
            attempt?.parse::<u32>().ok()
        });
        let repetition = attempt.unwrap_or(1).saturating_sub(1);
        (id.map(|id| id.as_u64_pair().1), repetition)
    }
}

/// Returns the name of the queue with this URL.
fn name_in(url: &str) -> Result<&str, Fault> {
    let name = url.rsplit('/').next().filter(|name| !name.is_empty());
    name.ok_or_else(|| Fault::value("QueueUrl", url, "the URL that GetQueueUrl returns"))
}

/// Returns the response to an operation.
async fn execute(caller: &Caller, operation: &str, request: Value) -> Result<Value, Fault> {
    /// Parses the request, calls the function for it, and encodes the result.
    async fn run<Q: DeserializeOwned, R: Serialize>(
        caller: &Caller,
        request: Value,
        function: impl AsyncFnOnce(&Caller, Q) -> Result<R, Fault>,
    ) -> Result<Value, Fault> {
        let request = serde_json::from_value(request).map_err(|error| invalid(&error))?;
        let response = function(caller, request).await?;
        Ok(serde_json::to_value(&response).expect("the keys are text"))
    }
    match operation {
        "ChangeMessageVisibility" => run(caller, request, messages::change_visibility).await,
        "ChangeMessageVisibilityBatch" => {
            run(caller, request, messages::change_visibility_batch).await
        }
        "CreateQueue" => run(caller, request, queues::create).await,
        "DeleteMessage" => run(caller, request, messages::delete).await,
        "DeleteMessageBatch" => run(caller, request, messages::delete_batch).await,
        "DeleteQueue" => run(caller, request, queues::delete).await,
        "GetQueueAttributes" => run(caller, request, queues::attributes).await,
        "GetQueueUrl" => run(caller, request, queues::url).await,
        "ListDeadLetterSourceQueues" => run(caller, request, dead_letters::list_sources).await,
        "ListMessageMoveTasks" => run(caller, request, dead_letters::list_tasks).await,
        "ListQueueTags" => run(caller, request, queues::list_tags).await,
        "ListQueues" => run(caller, request, queues::list).await,
        "PurgeQueue" => run(caller, request, queues::purge).await,
        "ReceiveMessage" => run(caller, request, messages::receive).await,
        "SendMessage" => run(caller, request, messages::send).await,
        "SendMessageBatch" => run(caller, request, messages::send_batch).await,
        "SetQueueAttributes" => run(caller, request, queues::set_attributes).await,
        "StartMessageMoveTask" => run(caller, request, dead_letters::move_messages).await,
        "TagQueue" => run(caller, request, queues::tag).await,
        "UntagQueue" => run(caller, request, queues::untag).await,
        _ => {
            let message = format!("Quipu does not support {operation:?}");
            Err(Fault::new(FaultKind::UnsupportedOperation, message))
        }
    }
}
