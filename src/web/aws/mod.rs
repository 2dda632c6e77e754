//! The parts that the APIs of Amazon Web Services share. Each service has a folder.
//!
//! | file | purpose |
//! |---|---|
//! | `envelope` | the two encodings of requests and responses: AWS JSON and AWS Query |
//! | `query` | converts the AWS Query protocol from and to JSON |
//! | `model` | refuses the operations, fields and attributes that Quipu would not honor |
//! | `error` | errors, with their names in both protocols |
//! | `batch` | requests with several entries |
//! | `message`, `store` | messages as records, and their way into a topic |
//! | `sqs/` | Amazon SQS |
//! | `sns/` | Amazon SNS |
//!
//! # Invariants
//! * **Every access to records is a gRPC call** that [`Caller::call`] makes for the client. So the
//!   client's permissions and all limits apply.

mod batch;
mod envelope;
mod error;
mod message;
mod model;
mod query;
mod sns;
mod sqs;
mod store;

use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, HOST, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use quipu_api::gate;
use quipu_api::gate::{Authorized, NamesObject, to};
use quipu_api::limits::calls::CallPermit;
use quipu_api::names::FIFO;
use quipu_engine::cluster::State;
use quipu_protocol::proto::stream::Client;
use quipu_protocol::proto::v1::{LogBoundary, OffsetSpec, offset_spec};
use quipu_protocol::proto::{Method, UnaryRequest};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize as _, Deserializer, Serialize};
use serde_json::Value;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use uuid::Uuid;

use self::envelope::Envelope;
use self::error::{Fault, FaultKind};
use crate::Port;

/// The prefix of the `Authorization` header. Other websites cannot make a browser send it.
const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const TOKEN: &str = "x-amz-security-token";
/// Maximum size of a request. The messages of a batch have 1 MiB, before they are encoded as JSON.
const REQUEST_BYTES_MAX: usize = 8 << 20;
/// The account in URLs and ARNs. There is only one.
const ACCOUNT: &str = "000000000000";
/// The attribute with the access policy of a queue or topic: see [`check_policy`].
const POLICY: &str = "Policy";

/// The names by which a service differs from the others in requests and responses.
#[derive(Debug)]
struct Service {
    /// The name in signatures and ARNs.
    name: &'static str,
    operations: &'static model::Operations,
    collections: &'static [query::Collection],
    /// Returns the status of an error, and its code in the AWS Query protocol.
    error_code: fn(FaultKind) -> (StatusCode, String),
}

/// The signature of a request. Nodes store only the hashes of tokens, so they cannot verify it.
#[derive(Debug)]
pub struct Signature {
    service: &'static Service,
    region: String,
}

impl Signature {
    /// Removes the signature from the request of an AWS client, and puts a bearer token in its
    /// place.
    ///
    /// The token is the session token. Some clients cannot set one, so the access key id counts,
    /// too.
    pub fn take(header: &mut HeaderMap) -> Option<Self> {
        let signature = header.get(AUTHORIZATION)?.to_str().ok()?.strip_prefix(ALGORITHM)?;
        let credential = signature.split_once("Credential=")?.1.split([',', ' ']).next()?;
        // KEY/DATE/REGION/SERVICE/aws4_request
        let mut parts = credential.rsplit('/').skip(1);
        let name = parts.next()?;
        let service =
            [&sqs::SERVICE, &sns::SERVICE].into_iter().find(|service| service.name == name)?;
        let region = parts.next()?.to_owned();
        let key = credential.split('/').next()?;
        let token = header.get(TOKEN).and_then(|token| token.to_str().ok()).unwrap_or(key);
        let mut bearer = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
        bearer.set_sensitive(true);
        header.remove(TOKEN);
        header.insert(AUTHORIZATION, bearer);
        Some(Self { service, region })
    }

    /// Returns the response to a request that is not admitted.
    pub fn reject(&self, header: &HeaderMap, status: Status) -> Response<Body> {
        Envelope::of(self.service, header).fail(status.into())
    }
}

/// Answers the requests of AWS clients. A cheap clone.
#[derive(Debug, Clone, Default)]
pub struct Aws {
    sqs: sqs::Sources,
}

/// A request whose token was checked.
pub struct Admitted {
    pub signature: Signature,
    pub request: Request<Body>,
    /// Serves gRPC calls.
    pub port: Port,
    pub caller: gate::Caller,
    /// Counts the memory that the client's connection uses.
    pub client: Client,
    pub is_encrypted: bool,
    /// Counts the request as a call until its body has arrived.
    pub permit: CallPermit,
}

impl Aws {
    pub fn answer(self, admitted: Admitted) -> BoxFuture<'static, Response<Body>> {
        let envelope = Envelope::of(admitted.signature.service, admitted.request.headers());
        Box::pin(async move {
            self.try_answer(admitted, envelope).await.unwrap_or_else(|fault| envelope.fail(fault))
        })
    }

    /// Receives the body of a request, executes its operation in SNS or SQS, and encodes the
    /// response. The signature names the service.
    async fn try_answer(
        self,
        admitted: Admitted,
        envelope: Envelope,
    ) -> Result<Response<Body>, Fault> {
        let Admitted { signature, request, port, caller: user, client, is_encrypted, permit } =
            admitted;
        let (head, body) = request.into_parts();
        let receiving = crate::receive(body, &client, REQUEST_BYTES_MAX);
        let Ok(received) = timeout(user.gate().limits().body_timeout, receiving).await else {
            return Err(Status::deadline_exceeded("the request did not arrive in time").into());
        };
        // `_held` counts the body as memory of the client until the response is ready.
        let (body, _held) = received.map_err(Status::from)?;
        // From here on, each gRPC call that the operation makes takes a permit of its own.
        drop(permit);
        let (operation, request) = envelope.parse(&head, &body)?;
        // The URLs of queues use the host by which the client has reached this node. HTTP/2 has the
        // host in the URI, and not in a header.
        let host = head
            .headers
            .get(HOST)
            .and_then(|host| host.to_str().ok())
            .or_else(|| Some(head.uri.authority()?.as_str()))
            .unwrap_or("localhost");
        let scheme = if is_encrypted { "https" } else { "http" };
        let address = format!("{scheme}://{host}/{ACCOUNT}/");
        let port = Mutex::new(port);
        let caller = Caller { port, head, user, sources: self.sqs, address, signature, envelope };
        let fields = caller.signature.service.operations.fields_of(&operation)?;
        if caller.is_strict() {
            model::check_fields(fields, &request)?;
        }
        let response = if caller.signature.service.name == sns::SERVICE.name {
            sns::execute(&caller, &operation, request).await?
        } else {
            sqs::execute(&caller, &operation, request).await?
        };
        Ok(envelope.respond(&operation, &response))
    }
}

/// The response to a request that only changes something.
#[derive(Debug, Serialize)]
struct Nothing {}

/// The client that sends a request.
struct Caller {
    /// Serves gRPC calls. Each call clones the port, so calls can run concurrently.
    port: Mutex<Port>,
    /// The header of the request, with the token for gRPC calls.
    head: Parts,
    /// The same client, as the gate has admitted it.
    user: gate::Caller,
    sources: sqs::Sources,
    /// The scheme and host that the client has used, and the account: the prefix of URLs.
    address: String,
    signature: Signature,
    envelope: Envelope,
}

impl Caller {
    /// Makes a gRPC call for the client.
    async fn call<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Status> {
        let port = self.port.lock().expect("a clone does not panic").clone();
        crate::unary(port, &self.head, request).await
    }

    /// Fails unless the user may make a call. A request that makes several changes checks the later
    /// calls before the first one, so that a refused request changes nothing.
    async fn check<Q: NamesObject>(&self, request: &Q) -> Result<Authorized<to::Call>, Status> {
        let checked = self.user.for_method(Q::METHOD.name()).authorize_call(request).await;
        checked.map_err(|error| self.refuse(Q::METHOD, error))
    }

    /// Checks one permission before a call of `method`, in order to read the metadata for it.
    async fn authorize<A: to::Action>(
        &self,
        method: Method,
        name: &str,
    ) -> Result<Authorized<A>, Status> {
        let checked = self.user.for_method(method.name()).authorize(name).await;
        checked.map_err(|error| self.refuse(method, error))
    }

    /// Counts a failed check in the metrics, as if the call had been made.
    fn refuse(&self, method: Method, error: quipu_api::Error) -> Status {
        self.user.gate().counters().count(method, Some(&error));
        error.into()
    }

    /// Returns the metadata, if the user may describe a queue.
    async fn metadata(&self, queue: &str) -> Result<Arc<State>, Status> {
        Ok(self.authorize::<to::DescribeGroup>(Method::DescribeGroup, queue).await?.state())
    }

    /// Returns false during an upgrade from version 0.1, whose nodes ignore much of what this
    /// version enforces or refuses. All nodes must treat a request alike.
    fn is_strict(&self) -> bool {
        self.user.gate().is_finalized()
    }

    fn arn(&self, name: &str) -> String {
        let Signature { service, region } = &self.signature;
        format!("arn:aws:{}:{region}:{ACCOUNT}:{name}", service.name)
    }

    /// Returns a number that identifies the request when the client repeats it, and the number of
    /// earlier attempts.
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

/// Parses the request, calls the function for it, and encodes the result.
async fn run<Q: DeserializeOwned, R: Serialize>(
    caller: &Caller,
    request: Value,
    function: impl AsyncFnOnce(&Caller, Q) -> Result<R, Fault>,
) -> Result<Value, Fault> {
    let response = function(caller, serde_json::from_value(request)?).await?;
    Ok(serde_json::to_value(&response).expect("the keys are text"))
}

/// Checks the name of a queue or topic. Returns true if the name ends in [`FIFO`].
fn check_name(parameter: &str, name: &str, bytes_max: usize) -> Result<bool, Fault> {
    let stem = name.strip_suffix(FIFO).unwrap_or(name);
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
    if stem.is_empty() || name.len() > bytes_max || !stem.chars().all(is_plain) {
        let expected = format!("1 to {bytes_max} of A-Z a-z 0-9 _ -");
        return Err(Fault::value(parameter, name, &expected));
    }
    Ok(stem.len() < name.len())
}

/// Returns the name of the queue or topic with this ARN.
fn name_in_arn(arn: &str) -> &str {
    arn.rsplit(':').next().unwrap_or_default()
}

/// Accepts an access policy that only allows something. Tools set such a policy for each
/// subscription. It has no effect, because Quipu has its own permissions. Ignoring a policy that
/// denies something would be unsafe.
fn check_policy(text: &str) -> Result<(), Fault> {
    if text.is_empty() {
        return Ok(());
    }
    // Invalid JSON becomes `null`, which has no effect `Allow` and is refused below.
    let policy: Value = serde_json::from_str(text).unwrap_or_default();
    let only_allows = match &policy["Statement"] {
        Value::Array(statements) => statements.iter().all(|one| one["Effect"] == "Allow"),
        statement => statement["Effect"] == "Allow",
    };
    if only_allows {
        return Ok(());
    }
    let message = "a Policy can only have statements with the effect Allow; to limit access, use \
                   `quipu user grant`";
    Err(Fault::new(FaultKind::UnsupportedOperation, message))
}

fn at(boundary: LogBoundary) -> OffsetSpec {
    OffsetSpec { spec: Some(offset_spec::Spec::Boundary(boundary.into())), ..OffsetSpec::default() }
}

/// Reads a number. The AWS Query protocol has only text.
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
