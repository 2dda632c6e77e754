//! The calls of the API. [`ApiService`] is their only way to [`quipu_api`]: it
//! admits each call, counts it, checks its client and creates its context. Limits for all calls
//! belong here.
//!
//! A new call needs its entry in `proto/`, with the permissions for it, and its function in
//! [`dispatch`].
//!
//! # Invariants
//! * Every call takes a permit, so that no kind of call can flood the node or keep it from
//!   stopping.
//! * A request must keep arriving, so that incomplete requests cannot hold on to memory
//!   and permits.
//! * Users cannot be created without TLS. Otherwise, any client could make itself an administrator
//!   before TLS is enabled.
//! * A standby refuses the calls of applications before it checks their tokens. It may not know a
//!   new token yet, and the client would give up instead of trying the primary.
//! * A call that waits for records or holds them is terminated when its user loses the permission,
//!   so that it delivers no further records.

use std::borrow::Cow;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context as TaskContext, Poll, ready};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf as _, Bytes};
use futures_util::future::{BoxFuture, FutureExt as _, select};
use futures_util::stream::{StreamExt as _, TryStreamExt as _};
use http_body::Frame;
use http_body_util::BodyExt as _;
use quipu_api::access::{Credential, Principal, user};
use quipu_api::clients::audit::Change;
use quipu_api::connection::{Connection, Listener};
use quipu_api::context::measurements;
use quipu_api::context::primary::Availability;
use quipu_api::exchange::publisher::Publisher;
use quipu_api::gate::work::WorkStream;
use quipu_api::gate::{self, Caller, Gate, Origin};
use quipu_api::lifetime::{Messages, StreamContext};
use quipu_api::limits::PRODUCE_MESSAGE_BYTES_MAX;
use quipu_api::limits::calls::{CallPermit, Holder};
use quipu_api::limits::quota::{Throttle, WAIT_MAX};
use quipu_api::peer::RequestContext;
use quipu_api::queue::session::Session;
use quipu_api::read::{fetch, offsets};
use quipu_api::shared::Shared;
use quipu_api::write::{conditional, init_producer, produce, produce_stream};
use quipu_api::{
    Context, Counters, Error, cluster, commands, consume, exchange, group, progress, queue, topic,
    transaction,
};
use quipu_control::problems;
use quipu_engine::telemetry::tracing::request_span;
use quipu_link::standby;
use quipu_protocol::proto::access::Guarded;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::internal::{ServeKafkaRequest, ServeKafkaResponse};
use quipu_protocol::proto::limits::{
    MESSAGE_BYTES_MAX, PEER_MESSAGE_BYTES_MAX, READ_STANDBY_HEADER,
};
use quipu_protocol::proto::stream::{self, BytesList, Client, DecodeMessage, EncodeMessage, Share};
use quipu_protocol::proto::v1::{
    FetchRequest, FindProblemsRequest, GetDefinitionsRequest, ProduceRequest, PullRequest,
    PullResponse,
};
use quipu_protocol::proto::{Method, UnaryRequest};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};
use tokio_stream::Stream;
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::{Code, Status, Streaming};
use tracing::{Instrument as _, Span};

use super::decode::{decode, item_bytes};
use crate::change;
use crate::decode::BoundedProduce;

/// The response to a call.
pub type Answering = BoxFuture<'static, Response<Body>>;

/// The bytes of an incomplete request that must arrive within each `limits.body_timeout`.
const PROGRESS_BYTES_MIN: usize = 16 << 10;

/// Serves the requests of Kafka clients that other nodes forward.
#[derive(Clone)]
pub struct ServeKafka(pub Arc<dyn Fn(ServeKafkaRequest) -> KafkaResponse + Send + Sync>);

type KafkaResponse = BoxFuture<'static, Result<ServeKafkaResponse, Error>>;

impl fmt::Debug for ServeKafka {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServeKafka")
    }
}

/// The API of a running node.
#[derive(Debug, Clone)]
pub struct ApiService {
    state: Context,
    gate: Gate,
    features: Arc<Features>,
}

/// The state that single features keep between their calls.
#[derive(Debug, Default)]
struct Features {
    /// `None` if Kafka's protocol is disabled.
    kafka: Option<ServeKafka>,
    problems: Shared<problems::Found>,
    publisher: Publisher,
}

/// A call that has arrived.
struct Call {
    method: Method,
    availability: Availability,
    state: Context,
    gate: Gate,
    port: Listener,
    features: Arc<Features>,
    context: RequestContext,
    request: Request<Body>,
}

/// A unary call whose request has arrived. It holds its permit and its memory until it is dropped.
struct Received {
    method: Method,
    availability: Availability,
    arrived: Instant,

    request_bytes: usize,
    call: Admitted,
    _permit: CallPermit,
    /// Holds the memory for the encoded request.
    _body: Streaming<BytesList>,
    /// The memory for the decoded items of the request.
    _items: Share,
}

/// The arguments for the function that serves a unary call.
#[derive(Clone)]
struct Admitted {
    state: Context,
    features: Arc<Features>,
    context: RequestContext,
    caller: Caller,
    /// The account for the memory of the client.
    client: Client,
}

impl ApiService {
    pub fn new(state: Context, gate: Gate, kafka: Option<ServeKafka>) -> Self {
        Self { state, gate, features: Arc::new(Features { kafka, ..Features::default() }) }
    }

    pub fn gate(&self) -> &Gate {
        &self.gate
    }

    /// Admits a request that needs several calls, before its body is received.
    pub async fn admit(&self, request: &mut Request<Body>) -> Result<(Caller, CallPermit), Error> {
        if !self.gate.is_primary() {
            self.state.balancer_checks().until_noticed().await;
        }
        self.state.check_available(Availability::OnlyPrimary)?;
        admit(&self.gate, Listener::Clients, Method::Receive, request).await
    }

    /// Serves a call.
    ///
    /// # Panics
    /// If a call between nodes comes from the port for clients.
    pub fn call(&self, port: Listener, method: Method, request: Request<Body>) -> Answering {
        // INVARIANT: calls between nodes have no permissions, so clients must not reach them.
        assert!(
            method.is_public() || port == Listener::Peers,
            "the internal call {method:?} has arrived on the port for {port:?}"
        );
        let context = RequestContext::of(request.headers());
        let gate = self.gate.clone();
        let state = self.state.clone();
        let features = self.features.clone();
        let availability = match port {
            Listener::Clients => {
                Availability::of(method, request.headers().contains_key(READ_STANDBY_HEADER))
            }
            Listener::Peers => Availability::Always,
        };
        let call = Call { method, availability, state, gate, port, features, context, request };
        let Some(trace) = context.trace else { return dispatch(call) };
        let span = request_span(method.path().trim_start_matches('/'), &trace);
        let answering = span.in_scope(|| dispatch(call));
        let answering = async move {
            let response = answering.await;
            tracing::debug!(status = status_of(response.headers()), "answered");
            response
        };
        Box::pin(answering.instrument(span))
    }
}

/// Calls a function of [`quipu_api`] with the state of the node, the request and the context.
macro_rules! unary {
    ($call:ident, $function:path) => {
        $call.unary(async |call, request| $function(&call.state, request, call.context).await)
    };
}

/// Calls a function of [`quipu_api`] that lists the objects which the client sees.
macro_rules! list {
    ($call:ident, $function:path) => {
        $call
            .unary(async |call, request| $function(&call.state, &call.caller.view(), request).await)
    };
}

/// Calls a function of [`quipu_api`] whose result depends on the user.
macro_rules! with_caller {
    ($call:ident, $function:path) => {
        $call.unary(async |call, request| {
            $function(&call.state, &call.caller, request, call.context).await
        })
    };
}

/// Calls the function that serves a call.
fn dispatch(call: Call) -> Answering {
    match call.method {
        Method::DescribeCluster => unary!(call, cluster::describe),
        Method::DescribeNode => call.unary(async |call, request| {
            let mut node = cluster::node::describe(&call.state, request, call.context).await?;
            call.caller.view().limit_node(&mut node);
            Ok(node)
        }),
        Method::FindProblems => call.unary(async |call, _: FindProblemsRequest| {
            problems::find(&call.state, &call.features.problems, &call.caller.view(), call.context)
                .await
        }),
        Method::GetMetrics => call.unary(async |call, request| {
            let mut metrics = cluster::metrics::get(&call.state, request, call.context).await?;
            call.caller.view().limit_metrics(&mut metrics.text);
            Ok(metrics)
        }),
        Method::ListClients => unary!(call, cluster::clients::list),
        Method::GetTopology => unary!(call, cluster::topology),
        Method::DrainNode => unary!(call, cluster::drain),
        Method::ResumeNode => unary!(call, cluster::resume),
        Method::MovePartition => unary!(call, cluster::move_partition),
        Method::TransferLeadership => unary!(call, cluster::transfer),
        Method::RemoveNode => unary!(call, cluster::remove),
        Method::SkipOffsets => unary!(call, cluster::recover::skip_offsets),
        Method::RecoverMetadata => unary!(call, cluster::recover::recover_metadata),
        Method::Rebalance => unary!(call, cluster::rebalance::rebalance),
        Method::SetBucket => unary!(call, quipu_bucket::calls::set),
        Method::DescribeBucket => call.unary(async |call, request| {
            quipu_bucket::calls::describe(&call.state, &call.caller.view(), request, call.context)
                .await
        }),
        Method::VerifyBucket => unary!(call, quipu_bucket::verify::verify),
        Method::Restore => unary!(call, quipu_bucket::restore::calls::start),
        Method::CancelRestore => unary!(call, quipu_bucket::restore::calls::cancel),
        Method::CheckBucket => unary!(call, quipu_bucket::calls::check),
        Method::UploadTail => unary!(call, topic::flush::serve),
        Method::FinalizeUpgrade => unary!(call, cluster::upgrade::finalize),
        Method::CreateTopic => unary!(call, topic::create),
        Method::DescribeTopic => unary!(call, topic::describe),
        Method::ListTopics => list!(call, topic::list),
        Method::AlterTopic => unary!(call, topic::alter),
        Method::AddPartitions => unary!(call, topic::add_partitions),
        Method::DeleteTopic => unary!(call, topic::delete),
        Method::DeleteRecords => unary!(call, topic::describe::delete_records),
        Method::DeleteAllRecords => unary!(call, topic::describe::delete_all_records),
        Method::DescribeReplicaFiles => unary!(call, topic::recover::describe_replica_files),
        Method::RecoverPartition => unary!(call, topic::recover::recover),
        Method::Produce => call.unary(async |call, request: ProduceRequest| {
            if !conditional::has_condition(&request) {
                return produce::produce(&call.state, request, call.context).await;
            }
            Box::pin(gate::produce_conditionally(&call.state, &call.caller, request, call.context))
                .await
        }),
        Method::ProduceStream => call.stream(async |state, caller, request, stream| {
            // A client may send to several topics, and lack the permission for one of them. So a
            // refused request gets an error as its response, and the stream continues.
            let reject = produce_stream::StreamRequest::reject;
            let requests = requests(request, PRODUCE_MESSAGE_BYTES_MAX)?
                .map_ok(|BoundedProduce(request)| request);
            let requests = checked(requests.boxed(), caller.clone(), reject);
            let logged_out = caller.is_checked().then(|| caller.logged_out().boxed());
            produce_stream::produce_stream(state, requests, stream, logged_out).await
        }),
        Method::Fetch => call.unary(async |call, mut request: FetchRequest| {
            gate::check_fetch(&call.state, &call.caller, &request).await?;
            let throttle = call.caller.throttle();
            request.max_bytes = fetch::bytes_max(request.max_bytes).min(throttle.read_bytes_max());
            let context = call.context.waiting(fetch::wait_of(&request));
            fetch::serve(&call.state, request, context, call.client.disconnect()).await
        }),
        Method::FetchLatest => call.unary(async |call, request| {
            gate::fetch_latest(&call.state, &call.caller, request, call.context).await
        }),
        Method::Consume => call.stream(async |state, caller, request, stream| {
            consume::consume(state, messages(Method::Consume, caller, request)?, stream).await
        }),
        Method::ListOffsets => unary!(call, offsets::list_offsets),
        Method::InitProducer => unary!(call, init_producer::init_producer),
        Method::CreateGroup => unary!(call, group::admin::create),
        Method::DescribeGroup => unary!(call, group::admin::describe),
        Method::ListGroups => list!(call, group::admin::list),
        Method::AlterGroup => unary!(call, group::admin::alter),
        Method::Subscribe => with_caller!(call, gate::subscribe),
        Method::Unsubscribe => unary!(call, group::subscribe::unsubscribe),
        Method::TraceRecord => unary!(call, group::trace::trace),
        Method::DeleteGroup => unary!(call, group::admin::delete_call),
        Method::CommitOffsets => unary!(call, group::offsets::commit_call),
        Method::FetchOffsets => unary!(call, group::offsets::fetch),
        Method::ResetOffsets => unary!(call, group::offsets::reset),
        Method::Receive => call.unary(async |call, request| {
            let session = Session::default();
            queue::receive::receive(&call.state, &session, &request, call.context).await
        }),
        Method::Ack => unary!(call, queue::settle::ack),
        Method::Nack => unary!(call, queue::settle::nack),
        Method::Extend => unary!(call, queue::settle::extend),
        Method::Work => call.stream(async |context, caller, request, stream| {
            let work =
                WorkStream { context, stream, caller: caller.clone(), client: account(&request) };
            Ok(work.serve(messages(Method::Work, caller, request)?))
        }),
        Method::ListFailedRecords => unary!(call, queue::failed::list),
        Method::RedriveRecords => unary!(call, queue::failed::redrive),
        Method::DropRecords => unary!(call, queue::failed::drop),
        Method::CreateExchange => unary!(call, exchange::create),
        Method::ListExchanges => list!(call, exchange::list),
        Method::DeleteExchange => unary!(call, exchange::delete),
        Method::Bind => unary!(call, exchange::bind),
        Method::Unbind => with_caller!(call, gate::unbind),
        Method::ListBindings => list!(call, exchange::list_bindings),
        Method::Publish => call.unary(async |call, request| {
            let publisher = &call.features.publisher;
            let throttle = call.caller.throttle();
            exchange::publish::publish(&call.state, publisher, throttle, request, call.context)
                .await
        }),
        Method::Write => call.unary(async |call, request| {
            let user = call.caller.user_name().to_owned();
            transaction::write::write(&call.state, request, user, call.context).await
        }),
        Method::ListTransactions => call.unary(async |call, request| {
            transaction::list::list(&call.state, &call.caller.view(), request, call.context).await
        }),
        Method::AbortTransaction => unary!(call, transaction::list::abort),
        Method::GetTransactionalIds => unary!(call, transaction::list::serve),
        Method::GetTransactionParts => unary!(call, transaction::results::serve),
        Method::GetWriters => unary!(call, transaction::handover::send),
        Method::ListOpen => unary!(call, queue::open::serve),
        Method::FindRecords => unary!(call, queue::search::serve),
        Method::ApplyCommands => unary!(call, commands::serve),
        Method::GetGroupOffsets => unary!(call, progress::lag::serve),
        Method::GetMeasurements => unary!(call, measurements::serve),
        Method::ServeKafka => call.unary(async |call, request| match call.features.kafka.clone() {
            Some(kafka) => (kafka.0)(request).await,
            None => Err(Error::Precondition("kafka.enabled is false on this node".to_owned())),
        }),
        Method::PlanChange => with_caller!(call, change::plan),
        Method::ApplyChange => with_caller!(call, change::apply),
        Method::ListDefinitions => with_caller!(call, quipu_api::change::definitions::list),
        Method::CreateAmqpQueue => with_caller!(call, gate::create_amqp_queue),
        Method::CreateUser => unary!(call, user::create),
        Method::ListUsers => list!(call, user::list),
        Method::AlterUser => unary!(call, user::alter),
        Method::DeleteUser => unary!(call, user::delete),
        Method::CreateLink => unary!(call, quipu_link::calls::create),
        Method::ListLinks => list!(call, quipu_link::calls::list),
        Method::DescribeLink => unary!(call, quipu_link::describe::describe),
        Method::AlterLink => unary!(call, quipu_link::calls::alter),
        Method::DeleteLink => unary!(call, quipu_link::calls::delete),
        Method::DescribeStandby => unary!(call, standby::status::describe),
        Method::Switchover => unary!(call, standby::switch_over),
        Method::Failover => unary!(call, standby::fail_over),
        Method::FencePrimary => unary!(call, standby::fence),
        Method::ResyncStandby => unary!(call, standby::resync),
        Method::DetachStandby => unary!(call, standby::detach),
        Method::ListDiverged => unary!(call, standby::diverged::list),
        Method::ResendDiverged => unary!(call, standby::diverged::resend),
        Method::WatchPeer => unary!(call, standby::status::watch),
        Method::GetDefinitions => call.stream(async |state, caller, request, _| {
            let (message, _) = receive(request, MESSAGE_BYTES_MAX, &state).await?;
            let request: GetDefinitionsRequest = decode(message)?;
            caller.check(&request).await?;
            standby::definitions::send(&state, request).await
        }),
        Method::DescribeOrigin => list!(call, quipu_link::origin::describe),
        Method::KeepRecords => unary!(call, quipu_link::progress::keep_records),
        Method::ReportMirrors => unary!(call, quipu_link::progress::report),
        Method::Pull => call.stream(async |state, caller, request, stream| {
            connection(&request).inspect(|connection| connection.set_long_distance());
            let (message, _) = receive(request, MESSAGE_BYTES_MAX, &state).await?;
            item_bytes(Method::Pull, &message)?;
            let request: PullRequest = decode(message)?;
            caller.check(&request).await?;
            let throttle = stream.throttle.clone();
            Ok(throttled(quipu_link::origin::pull(state, request, stream).await?, throttle))
        }),
    }
}

impl Call {
    /// Serves a call with one request and one response.
    fn unary<Q, F>(self, serve: impl FnOnce(Admitted, Q) -> F + Send + 'static) -> Answering
    where
        Q: UnaryRequest,
        F: Future<Output = Result<Q::Response, Error>> + Send + 'static,
    {
        assert_eq!(self.method, Q::METHOD, "a call has the function of another one");
        // This function is compiled once for each call of the API. So all steps that do not need
        // the types of the messages are in functions without type parameters.
        let client = account(&self.request);
        let counters = self.state.counters().clone();
        Box::pin(async move {
            let measured = counters.begin(Q::METHOD);
            let answering = async {
                let (mut received, message) = self.receive().await?;
                let request: Q = decode(message)?;
                received.authorize(&request).await?;
                let change = received.call.caller.begin_change(&request);
                let call = received.call.clone();
                let serving = pin!(async {
                    let response = serve(call, request).await?;
                    Ok(BytesList::encode(response, Some(client.clone())))
                });
                received.serve(serving, change).await
            };
            let outcome = answering.await;
            measured.end(outcome.as_ref().err());
            unary_response(outcome, client)
        })
    }

    /// Logs in the client of a unary call, and receives its request.
    async fn receive(self) -> Result<(Received, BytesList), Error> {
        let Self { method, availability, state, gate, port, features, context, mut request } = self;
        state.check_available(availability)?;
        let arrived = Instant::now();
        let bytes_max = match method {
            Method::Produce | Method::Write | Method::Publish => PRODUCE_MESSAGE_BYTES_MAX,
            _ if method.is_public() => MESSAGE_BYTES_MAX,
            _ => PEER_MESSAGE_BYTES_MAX,
        };

        let client = account(&request);
        let (caller, permit) = admit(&gate, port, method, &mut request).await?;
        let (message, body) = receive(request, bytes_max, &state).await?;
        let mut items = client.share();
        items.set_roughly(item_bytes(method, &message)?);
        let received = Received {
            method,
            availability,
            arrived,

            request_bytes: message.remaining(),
            call: Admitted { state, features, context, caller, client },
            _permit: permit,
            _body: body,
            _items: items,
        };
        Ok((received, message))
    }

    /// Serves a call with a response stream.
    fn stream<A, F>(
        self,
        open: impl FnOnce(Context, Caller, Request<Body>, StreamContext) -> F + Send + 'static,
    ) -> Answering
    where
        A: EncodeMessage + Send + 'static,
        F: Future<Output = Result<Messages<A>, Error>> + Send + 'static,
    {
        let Self { method, availability, state, gate, port, context, mut request, .. } = self;
        let client = account(&request);
        Box::pin(async move {
            let counters = state.counters().clone();
            let unavailable = state.until_unavailable(availability);
            let opening = async {
                state.check_available(availability)?;
                let (caller, permit) = admit(&gate, port, method, &mut request).await?;
                let slot = stream_slot(&state, port, &request)?;
                // A stream ends in order when its token expires, so that clients open it again with
                // their next token.
                let lifetime = caller.user().and_then(Principal::lifetime);
                let token_end = lifetime.and_then(|lifetime| Instant::now().checked_add(lifetime));
                let connection_end =
                    connection(&request).and_then(|connection| connection.expires_at);
                let stream = StreamContext {
                    source: context.source(),
                    expires_at: token_end.into_iter().chain(connection_end).min(),
                    throttle: caller.throttle().clone(),
                    address: connection(&request).map(|connection| connection.address),
                    client: client.disconnect().clone(),
                    silence: connection(&request).map_or_default(|from| from.silence.clone()),
                    share: client.share(),
                    holder: permit.holder().clone(),
                    _counted: Counters::open_stream(&counters, method, permit, slot),
                };
                Ok((caller.clone(), open(state, caller, request, stream).await?))
            };
            match opening.await {
                Ok((caller, messages)) => {
                    let refused = if method == Method::ProduceStream {
                        // Each request of a produce stream is checked and answered. If the stream
                        // ended earlier, the client would not know which batches are stored.
                        None
                    } else {
                        let ends = select(unavailable.boxed(), caller.refused().boxed());
                        Some(ends.map(|ended| ended.factor_first().0).boxed())
                    };
                    let span = Span::current();
                    let responses = Responses { messages, refused, span, method, counters };
                    stream::response(responses, Some(client))
                }
                Err(error) => {
                    counters.count(method, Some(&error));
                    Status::from(error).into_http()
                }
            }
        })
    }
}

impl Received {
    /// Checks the permissions for the request, and waits until the quota of its user allows it.
    async fn authorize(&mut self, request: &dyn Guarded) -> Result<(), Error> {
        let caller = &self.call.caller;
        if !caller.is_checked() {
            return Ok(());
        }
        caller.check(request).await?;
        let throttle = caller.throttle();
        let wait_max = quota_wait_max(self.call.context).saturating_sub(self.arrived.elapsed());
        match self.method {
            Method::Produce | Method::Write => throttle.write(self.request_bytes, wait_max).await?,
            // Each copy of a record counts, so `publish` waits after it has routed the records.
            Method::Publish => {}
            method if reads_records(method) => throttle.wait_to_read(wait_max).await?,
            method if !method.is_read_only() => {
                throttle.change(self.request_bytes, wait_max).await?;
            }
            _ => {}
        }
        self.call.context = self.call.context.after_wait(self.arrived.elapsed());
        Ok(())
    }

    /// Waits for the response, and notes it in the audit log and in the usage of the user.
    async fn serve(
        self,
        serving: Pin<&mut (dyn Future<Output = Result<BytesList, Error>> + Send)>,
        change: Option<Change>,
    ) -> Result<BytesList, Error> {
        let Admitted { caller, state, .. } = &self.call;
        // A call that waits for records ends as soon as its user loses the permission.
        let response = tokio::select! {
            biased;
            response = serving => response,
            error = caller.clone().refused(), if waits(self.method) => Err(error),
            error = state.until_unavailable(self.availability), if waits(self.method) => Err(error),
        };
        // A cluster that has become a standby meanwhile seems to lack its groups and exchanges.
        let response = response.map_err(|error| match state.check_available(self.availability) {
            Err(not_primary) if error.effect() == Effect::Final => not_primary,
            _ => error,
        });
        let response = Change::end(change, response)?;
        if reads_records(self.method) {
            caller.throttle().count_read(response.remaining());
        }
        Ok(response)
    }
}

fn unary_response(outcome: Result<BytesList, Error>, client: Client) -> Response<Body> {
    match outcome {
        Ok(response) => stream::response(tokio_stream::once(Ok(response)), Some(client)),
        Err(error) => Status::from(error).into_http(),
    }
}

/// The responses of a stream. Counts the call at their end.
struct Responses<A> {
    messages: Messages<A>,
    /// Resolves when the client may no longer make the call.
    refused: Option<BoxFuture<'static, Error>>,
    /// The span of the call.
    span: Span,
    method: Method,
    counters: Arc<Counters>,
}

impl<A> Stream for Responses<A> {
    type Item = Result<A, Status>;

    /// Returns the next response, or an error as soon as the client may no longer make the call.
    fn poll_next(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<Option<Self::Item>> {
        let Self { messages, refused, span, method, counters } = &mut *self;
        let _entered = span.enter();
        if let Some(Poll::Ready(error)) = refused.as_mut().map(|refused| refused.poll_unpin(cx)) {
            // A future must not be polled again after it has resolved.
            *refused = None;
            counters.count(*method, Some(&error));
            return Poll::Ready(Some(Err(error.into())));
        }
        let message = ready!(messages.as_mut().poll_next(cx));
        match &message {
            Some(Ok(_)) => {}
            Some(Err(error)) => counters.count(*method, Some(error)),
            None => counters.count(*method, None),
        }
        Poll::Ready(message.map(|message| message.map_err(Status::from)))
    }
}

/// Returns true for calls that wait for records. They end when the client may no longer make them.
/// All others run to their end, so that the client learns the outcome.
fn waits(method: Method) -> bool {
    matches!(method, Method::Fetch | Method::Receive)
}

/// Returns true for unary calls whose responses count for the read quota.
fn reads_records(method: Method) -> bool {
    matches!(method, Method::Fetch | Method::Receive | Method::ListFailedRecords)
}

/// Returns the time for which a call may wait for the quota of its user. The call keeps half of its
/// time for its work.
fn quota_wait_max(context: RequestContext) -> Duration {
    context.timeout.map_or(WAIT_MAX, |timeout| WAIT_MAX.min(timeout / 2))
}

/// Lets the responses of a Pull call wait for the read quota of their user.
fn throttled(responses: Messages<PullResponse>, throttle: Throttle) -> Messages<PullResponse> {
    let wait = move |response: PullResponse| {
        let throttle = throttle.clone();
        async move {
            throttle.wait_to_read(Duration::MAX).await?;
            throttle.count_read(response.bytes());
            Ok(response)
        }
    };
    responses.and_then(wait).boxed()
}

/// Checks the token of a client, and takes a permit for its call. [`Call::unary`] and [`messages`]
/// check the permissions for its requests.
async fn admit(
    gate: &Gate,
    port: Listener,
    method: Method,
    request: &mut Request<Body>,
) -> Result<(Caller, CallPermit), Error> {
    let caller = authenticate(gate, port, method, request).await?;
    let holder = match port {
        Listener::Clients => caller.holder(),
        Listener::Peers if method.is_public() => Holder::Forwarded,
        Listener::Peers => Holder::Nodes,
    };
    let mut permit = match method {
        Method::Pull => gate.try_pull_permit(&holder)?,
        _ => gate.try_permit(&holder)?,
    };
    if caller.is_checked() {
        let wait_max = quota_wait_max(RequestContext::of(request.headers()));
        permit.slot = caller.throttle().begin_call(wait_max).await?;
    } else if method.is_about_users() {
        return Err(users_need_tls());
    }
    Ok((caller, permit))
}

/// Refuses a call about users without TLS. Any client could create a user for itself, and would be
/// an administrator once the cluster begins to use TLS.
pub(super) fn users_need_tls() -> Error {
    let text = "without tls.dir, the cluster has no users: see `quipu keygen --help`";
    Error::Precondition(text.to_owned())
}

/// Logs in the client of a call, with its token or else with its client certificate.
async fn authenticate(
    gate: &Gate,
    port: Listener,
    method: Method,
    request: &mut Request<Body>,
) -> Result<Caller, Error> {
    let connection = connection(request);
    let token = token(request.headers());
    let credential = if connection.is_some_and(|from| !from.is_encrypted) {
        Err(Error::TlsRequired)
    } else if let Some(token) = token.as_deref() {
        Ok(Some(Credential::Token(token)))
    } else {
        let certificate = connection.and_then(|from| from.certificate.clone());
        Ok(certificate.map(Credential::Certificate))
    };
    let origin = match port {
        Listener::Clients => Origin::Grpc(method),
        Listener::Peers => Origin::Node,
    };
    let address = address(request);
    let caller = gate.admit(origin, method.name(), address, credential).await?;
    if let Some(connection) = connection
        && caller.is_checked()
    {
        caller.throttle().connect(&connection.slots)?;
        connection.client.set_known();
        if let Some(user) = caller.user() {
            user.show_on(&connection.entry);
        }
    }

    Ok(caller)
}

/// Returns the token in the `Authorization` header: a bearer token, or the password of HTTP Basic
/// authentication. Returns `None` if the header is missing or is not ASCII.
///
/// Any other header gives the empty token, which is invalid. So such a call is refused, and does
/// not fall back to the client certificate.
fn token(header: &HeaderMap) -> Option<Cow<'_, str>> {
    let mut values = header.get_all(AUTHORIZATION).iter();
    let (scheme, value) = values.next()?.to_str().ok()?.split_once(' ').unwrap_or_default();
    if values.next().is_some() {
        // With several headers, it is unclear which token counts.
        return Some("".into());
    }
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(value.into());
    }
    if scheme.eq_ignore_ascii_case("basic") {
        return Some(basic_password(value).unwrap_or_default().into());
    }
    Some("".into())
}

/// Returns the password in the value of HTTP Basic authentication: `USER:PASSWORD` in base64.
fn basic_password(value: &str) -> Option<String> {
    let pair = String::from_utf8(BASE64_STANDARD.decode(value).ok()?).ok()?;
    let (_user, password) = pair.split_once(':')?;
    Some(password.to_owned())
}

/// Returns the address of the client that makes a call.
fn address(request: &Request<Body>) -> IpAddr {
    connection(request).map_or(Ipv4Addr::UNSPECIFIED.into(), |from| from.address)
}

/// Returns the connection that a request came from. Requests in tests have none.
fn connection(request: &Request<Body>) -> Option<&Connection> {
    request.extensions().get()
}

/// Returns the account for the memory of a request and its response.
fn account(request: &Request<Body>) -> Client {
    connection(request).map_or_default(|connection| connection.client.clone())
}

/// Returns the messages of a request stream. It ends with the first one that the client may not
/// send.
fn messages<Q>(method: Method, caller: Caller, request: Request<Body>) -> Result<Messages<Q>, Error>
where
    Q: DecodeMessage + Guarded + Send + 'static,
{
    let mut items = account(&request).share();
    let throttle = caller.throttle().clone();
    // These streams carry commits and acknowledgements, which count for the quota of changes.
    let wait = move |message: BytesList| {
        let throttle = throttle.clone();
        async move { throttle.change(message.remaining(), Duration::MAX).await.map(|()| message) }
    };
    let decode = move |message: Result<BytesList, Error>| {
        let message = message?;
        // The handler of the stream can keep decoded data. So the largest request so far counts
        // for the client's memory until the stream ends.
        items.set_roughly(item_bytes(method, &message)?.max(items.bytes()));
        Ok(decode(message)?)
    };
    let requests = requests(request, MESSAGE_BYTES_MAX)?.and_then(wait).map(decode).boxed();
    Ok(checked(requests, caller, |_, error| Err(error)))
}

/// Returns the messages of a request stream, without checks.
fn requests<Q: DecodeMessage>(
    request: Request<Body>,
    bytes_max: usize,
) -> Result<Messages<Q>, Error> {
    let share = Some(account(&request).share());
    Ok(stream::requests(request, bytes_max, share)?.into_inner().map_err(Error::from).boxed())
}

/// Checks the permissions for each request. `refuse` replaces the requests that the client may not
/// send.
fn checked<Q: Guarded + Send + 'static>(
    requests: Messages<Q>,
    caller: Caller,
    refuse: fn(Q, Error) -> Result<Q, Error>,
) -> Messages<Q> {
    if caller.user().is_none() {
        return requests;
    }
    let check = move |request: Q| {
        let caller = caller.clone();
        async move {
            match caller.check(&request).await {
                Ok(()) => Ok(request),
                Err(error) => refuse(request, error),
            }
        }
    };
    requests.and_then(check).boxed()
}

/// Reserves a place among the streams of a client's connection.
///
/// At the limit of HTTP/2, the gRPC library of the client would hold back all further calls without
/// an error. So streams, which can stay open forever, are refused before they reach that limit.
fn stream_slot(
    state: &Context,
    port: Listener,
    request: &Request<Body>,
) -> Result<Option<OwnedSemaphorePermit>, Error> {
    let (Listener::Clients, Some(connection)) = (port, connection(request)) else {
        return Ok(None);
    };
    match connection.open_streams.clone().try_acquire_owned() {
        Ok(slot) => Ok(Some(slot)),
        Err(_) => Err(Error::LimitReached {
            limit: "readers, consumers and other streams on one connection",
            max: state.limits().open_streams_max() as u64,
        }),
    }
}

/// Waits for the only message of a request, for as long as it makes progress: the network may be
/// slow, but a client that never completes its request must not keep its memory. Also returns the
/// rest of the request, which counts the memory of the message until it is dropped.
async fn receive(
    request: Request<Body>,
    bytes_max: usize,
    state: &Context,
) -> Result<(BytesList, Streaming<BytesList>), Error> {
    let share = Some(account(&request).share());
    let arrived_bytes = Arc::new(AtomicUsize::new(0));
    let counter = arrived_bytes.clone();
    let count = move |frame: &Frame<Bytes>| {
        counter.fetch_add(frame.data_ref().map_or(0, Bytes::len), Ordering::Relaxed);
    };
    let request = request.map(|body| Body::new(body.inspect_frame(count)));
    let mut messages = stream::requests(request, bytes_max, share)?.into_inner();
    let received = loop {
        if let Ok(received) = timeout(state.limits().body_timeout, messages.message()).await {
            break received;
        }
        if arrived_bytes.swap(0, Ordering::Relaxed) < PROGRESS_BYTES_MIN {
            return Err(Status::deadline_exceeded("the request did not arrive in time").into());
        }
    };
    match received {
        Ok(message) => {
            let message = message.ok_or_else(|| Status::invalid_argument("there is no request"))?;
            Ok((message, messages))
        }
        Err(status) if status.code() == Code::OutOfRange => {
            Err(Error::RequestTooLarge { max: bytes_max as u64 })
        }
        Err(status) => Err(status.into()),
    }
}

/// Returns the status code if the call failed before its first response message.
fn status_of(header: &HeaderMap) -> Option<&str> {
    header.get(Status::GRPC_STATUS)?.to_str().ok()
}
