//! Serves ProduceStream.
//!
//! The task that writes the responses of a stream to the connection also reads its requests and
//! sends each batch to the leader of its partition. There is no other task and no queue in between.
//! While a client does not read its responses, its requests are not read.
//!
//! * A batch of a stream is sent once. If that fails, the response says whether the client can send
//!   it again. So a partition without a leader delays no other partition and no other call of the
//!   connection.
//! * The responses of a partition have the order of its requests.
//! * A stream that ends with an error answers all requests that it has read. The others have no
//!   effect.
//! * Batches leave in the order in which they arrived. While one waits for space or for a long
//!   check, no later one is read.
//! * A forwarded batch without a response is reported as possibly stored, so that the client does
//!   not store it twice.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, FutureExt as _, select};
use futures_util::stream::{FuturesUnordered, StreamExt as _, TryStreamExt as _, unfold};
use prost::{DecodeError, Message as _};
use quipu_protocol::proto::Method;
use quipu_protocol::proto::access::{Guarded, Need, Object, Permission};
use quipu_protocol::proto::stream::{BytesList, DecodeMessage, Share};
use quipu_protocol::proto::v1::produce_stream_response::Outcome;
use quipu_protocol::proto::v1::{ProduceStreamRequest, ProduceStreamResponse};
use quipu_protocol::types::LogId;

use super::append::{Appending, Forwarding, Produced, submit};
use super::leader_streams::LeaderStreams;
use super::produce::{ValidatedRequest, check, check_for, no_partition};
use super::{conditional, oversized};
use crate::context::lookup::is_missing;
use crate::error::AccessError;
use crate::lifetime::{Messages, StreamContext};
use crate::limits::quota::Throttle;
use crate::peer::{CallSource, RequestContext};
use crate::{Context, Error};

/// The longest wait of a request for the quota. Clients give up a stream that has not responded for
/// 15 seconds.
const QUOTA_WAIT_MAX: Duration = Duration::from_secs(10);

/// Serves a ProduceStream call. `logged_out` ends when the credential of the client does, and is
/// `None` if this node has checked none.
pub async fn produce_stream(
    context: Context,
    mut requests: Messages<StreamRequest>,
    stream: StreamContext,
    logged_out: Option<BoxFuture<'static, Error>>,
) -> Result<Messages<ProduceStreamResponse>, Error> {
    let mut lifetime = stream.lifetime(&context).map(Error::from).boxed();
    let StreamContext { source, share, throttle, _counted, .. } = stream;
    if let Some(logged_out) = logged_out {
        lifetime = select(lifetime, logged_out).map(|first| first.factor_first().0).boxed();
        requests = throttled(requests, throttle.clone());
    }
    let pipeline = ProduceStream::new(context, requests, source, share, lifetime);
    let responses = unfold(Box::new((pipeline, _counted)), |mut open| async {
        let response = open.0.next().await?;
        Some((response, open))
    });
    let mark = move |response| ProduceStreamResponse {
        throttled: !throttle.write_delay().is_zero(),
        ..response
    };
    Ok(responses.map_ok(mark).boxed())
}

/// Lets each request wait for the quota of its user.
fn throttled(requests: Messages<StreamRequest>, throttle: Throttle) -> Messages<StreamRequest> {
    let wait = move |request: StreamRequest| {
        let throttle = throttle.clone();
        async move {
            let StreamRequest::Complete(complete) = &request else { return Ok(request) };
            match throttle.write(complete.encoded_len(), QUOTA_WAIT_MAX).await {
                Ok(()) => Ok(request),
                Err(error) => request.reject(error),
            }
        }
    };
    requests.and_then(wait).boxed()
}

/// A request of a produce stream.
#[derive(Debug)]
pub enum StreamRequest {
    /// A request that fits a message.
    Complete(ProduceStreamRequest),
    /// A request above the message limit or the quota, or without the permission for its topic. Its
    /// batch was not kept.
    Rejected {
        /// The client's number for the request.
        request_id: u64,
        /// The topic and the partition determine the order of the responses.
        topic: String,
        partition: u32,
        error: Error,
    },
}

impl StreamRequest {
    /// Rejects a request. The others of its stream continue, unless the client's login is no longer
    /// valid.
    pub fn reject(self, error: Error) -> Result<Self, Error> {
        if matches!(error, Error::Access(AccessError::InvalidToken(_))) {
            return Err(error);
        }
        let Self::Complete(ProduceStreamRequest { request_id, produce }) = self else {
            return Ok(self);
        };
        let produce = produce.unwrap_or_default();
        let partition = produce.partition.unwrap_or_default();
        Ok(Self::Rejected { request_id, topic: produce.topic, partition, error })
    }
}

impl DecodeMessage for StreamRequest {
    /// Space for the fields before the batch and for the length of its first record.
    const HEAD_BYTES: usize = 1024;

    fn take(bytes: BytesList) -> Result<Self, DecodeError> {
        DecodeMessage::take(bytes).map(Self::Complete)
    }

    fn too_large(head: &[u8], len: usize) -> Option<Self> {
        Some(oversized::describe(head, len))
    }
}

impl Guarded for StreamRequest {
    fn needs(&self, visit: &mut dyn FnMut(Need<'_>)) {
        match self {
            Self::Complete(request) => request.needs(visit),
            Self::Rejected { topic, .. } => {
                visit(Need::new(Permission::Write, Object::Name, topic));
            }
        }
    }
}

/// One produce stream.
///
/// * A partition has a queue while it has unanswered requests. The oldest of them is in `heads`,
///   the others are in the queue.
struct ProduceStream {
    context: Context,
    origin: CallSource,
    requests: Messages<StreamRequest>,
    /// False once the client has closed its side, or the stream ends.
    is_open: bool,
    queues: HashMap<LogId, VecDeque<InFlightRequest>>,
    /// Waits for the outcome of the oldest unanswered request of each partition.
    heads: FuturesUnordered<BoxFuture<'static, (LogId, RequestInfo, Produced)>>,
    responses: VecDeque<ProduceStreamResponse>,
    /// The number of unanswered requests.
    in_flight: usize,
    /// Counts the batches of the unanswered requests for the memory budget of the node.
    share: Share,
    /// A request that cannot be sent at once.
    delayed: Option<BoxFuture<'static, Delayed>>,
    leaders: LeaderStreams,
    /// Resolves when the stream has to end.
    lifetime: BoxFuture<'static, Error>,
    end: Option<Error>,
}

/// The state of a delayed request.
enum Delayed {
    /// The batch was checked. The partition is unknown if it was missing in the metadata of this
    /// node.
    Checked(Option<LogId>, RequestInfo, Result<Box<ValidatedRequest>, Error>),
    /// The batch was sent, or failed.
    Sent(LogId, InFlightRequest),
}

impl ProduceStream {
    /// Creates a stream that has not read a request yet. It does its work only while `next` is
    /// polled.
    fn new(
        context: Context,
        requests: Messages<StreamRequest>,
        origin: CallSource,
        share: Share,
        lifetime: BoxFuture<'static, Error>,
    ) -> Self {
        Self {
            context,
            origin,
            requests,
            is_open: true,
            queues: HashMap::new(),
            heads: FuturesUnordered::new(),
            responses: VecDeque::new(),
            in_flight: 0,
            share,
            delayed: None,
            leaders: LeaderStreams::default(),
            lifetime,
            end: None,
        }
    }

    /// Returns the next response. Returns `None` once the client has closed its side and every
    /// request is answered.
    async fn next(&mut self) -> Option<Result<ProduceStreamResponse, Error>> {
        loop {
            if let Some(response) = self.responses.pop_front() {
                return Some(Ok(response));
            }
            if !self.is_open && self.in_flight == 0 {
                return self.end.take().map(Err);
            }
            let may_read = self.is_open && self.delayed.is_none() && self.has_space();
            tokio::select! {
                biased;
                Some((log, info, produced)) = self.heads.next() => {
                    self.complete(log, info, produced);
                }
                delayed = resume(&mut self.delayed), if self.delayed.is_some() => {
                    self.delayed = None;
                    match delayed {
                        Delayed::Checked(log, info, checked) => {
                            self.on_checked(log, info, checked.map(|checked| *checked));
                        }
                        Delayed::Sent(log, item) => self.push(Some(log), item),
                    }
                }
                request = self.requests.next(), if may_read => match request {
                    Some(Ok(request)) => self.accept(request),
                    Some(Err(error)) => self.end(error),
                    None => self.is_open = false,
                },
                end = &mut self.lifetime, if self.is_open => self.end(end),
            }
        }
    }

    /// Returns true if the stream may read another request.
    fn has_space(&self) -> bool {
        let limits = self.context.limits();
        if self.in_flight >= limits.produce_requests_max {
            return false;
        }
        if self.share.bytes() >= limits.produce_bytes_max {
            return false;
        }
        // Even if memory is scarce, a stream may have one request, so that it makes progress.
        self.in_flight == 0 || !self.share.is_crowded()
    }

    /// Reads no more requests. The stream then ends after its last response, and the client sends
    /// the other requests again.
    fn end(&mut self, end: Error) {
        self.is_open = false;
        self.end = Some(end);
    }

    /// Takes a request and sends its batch, if both can be done at once.
    fn accept(&mut self, request: StreamRequest) {
        // A client that sends all the time would delay the end of the stream.
        if self.context.is_draining() {
            return self.end(Error::Draining);
        }
        self.in_flight += 1;
        let call = RequestContext::with_default_timeout(self.origin);
        let ProduceStreamRequest { request_id, produce } = match request {
            StreamRequest::Complete(request) => request,
            StreamRequest::Rejected { request_id, topic, partition, error } => {
                let failed = RequestInfo { request_id, bytes: 0, call }.failed(error);
                let target = self.context.find_target(&topic, "", partition);
                return self.push(target.ok().map(|target| target.log), failed);
            }
        };
        let bytes = produce.as_ref().map_or(0, |produce| produce.batch.len());
        self.share.set_roughly(self.share.bytes() + bytes);
        let info = RequestInfo { request_id, bytes, call };
        let Some(produce) = produce else {
            return self.push(None, info.failed(Error::field("produce", "given")));
        };
        if conditional::has_condition(&produce) {
            let expected = "missing in a stream, like `if_absent`";
            return self.push(None, info.failed(Error::field("unchanged_since", expected)));
        }
        let Some(partition) = produce.partition else {
            return self.push(None, info.failed(no_partition()));
        };
        match self.context.find_target(&produce.topic, &produce.topic_id, partition) {
            Ok(target) => {
                let log = Some(target.log);
                match check_for(&self.context, produce, target) {
                    Either::Left(checked) => self.on_checked(log, info, checked.into_inner()),
                    Either::Right(checking) => self.delay_check(log, info, checking),
                }
            }
            Err(error) if is_missing(&error) => {
                let context = self.context.clone();
                self.delay_check(None, info, async move { check(&context, produce).await });
            }
            Err(error) => self.push(None, info.failed(error)),
        }
    }

    fn delay_check(
        &mut self,
        log: Option<LogId>,
        info: RequestInfo,
        checking: impl Future<Output = Result<ValidatedRequest, Error>> + Send + 'static,
    ) {
        let checked = async move { Delayed::Checked(log, info, checking.await.map(Box::new)) };
        self.delayed = Some(Box::pin(checked));
    }

    fn on_checked(
        &mut self,
        log: Option<LogId>,
        info: RequestInfo,
        checked: Result<ValidatedRequest, Error>,
    ) {
        match checked {
            Ok(checked) => self.send(info, checked),
            Err(error) => self.push(log, info.failed(error)),
        }
    }

    /// Sends a batch to the leader of its partition. If there is no space for it, it is delayed.
    fn send(&mut self, info: RequestInfo, checked: ValidatedRequest) {
        let log = checked.target.log;
        let forwarding = Forwarding::Streams(&mut self.leaders);
        let submission = submit(&self.context, &checked, forwarding, info.call);
        let item = move |appending| info.item(State::Submitted(appending, Box::new(checked)));
        match submission {
            Either::Left(appending) => self.push(Some(log), item(appending.into_inner())),
            Either::Right(waiting) => {
                let sent = async move { Delayed::Sent(log, item(waiting.await)) };
                self.delayed = Some(Box::pin(sent));
            }
        }
    }

    /// Adds a request to the queue of its partition. A request without a partition has failed and
    /// is answered at once.
    fn push(&mut self, log: Option<LogId>, mut item: InFlightRequest) {
        let Some(log) = log else {
            let produced = item.try_outcome(&self.context);
            return self.respond(item.info, produced.expect("it has failed"));
        };
        match self.queues.entry(log) {
            Entry::Occupied(mut queue) => queue.get_mut().push_back(item),
            Entry::Vacant(queue) => {
                queue.insert(VecDeque::new());
                self.await_outcome(log, item);
            }
        }
    }

    fn await_outcome(&mut self, log: LogId, item: InFlightRequest) {
        let context = self.context.clone();
        self.heads.push(Box::pin(async move { (log, item.info, item.outcome(&context).await) }));
    }

    /// Answers the oldest request of a partition, and those behind it whose outcome is known.
    fn complete(&mut self, log: LogId, info: RequestInfo, produced: Produced) {
        let mut completed = (info, produced);
        loop {
            let (info, produced) = completed;
            self.leaders.note(log, produced.as_ref().err());
            self.respond(info, produced);
            let queue = self.queues.get_mut(&log).expect("a partition with a request has a queue");
            let Some(mut next) = queue.pop_front() else {
                self.queues.remove(&log);
                return;
            };
            match next.try_outcome(&self.context) {
                Some(produced) => completed = (next.info, produced),
                None => return self.await_outcome(log, next),
            }
        }
    }

    /// Queues the response to a request, frees the request's part of the stream's limits, and
    /// counts the request in the metrics. Must be called exactly once for each accepted request.
    fn respond(&mut self, info: RequestInfo, produced: Produced) {
        assert!(self.in_flight > 0, "request {} was answered twice", info.request_id);
        self.in_flight -= 1;
        self.share.set_roughly(self.share.bytes() - info.bytes);
        let counters = self.context.counters();
        counters.observe(Method::ProduceStream, info.call.stream_item_age());
        counters.count(Method::ProduceStream, produced.as_ref().err());
        let outcome = Some(match produced {
            Ok(response) => Outcome::Produced(response),
            Err(error) => Outcome::Error(error.detail()),
        });
        self.responses.push_back(ProduceStreamResponse {
            request_id: info.request_id,
            outcome,
            // `produce_stream` sets the real value when the response leaves.
            throttled: false,
        });
    }
}

/// The number and the size of a request.
#[derive(Debug, Clone, Copy)]
struct RequestInfo {
    request_id: u64,
    /// Size of its batch in bytes.
    bytes: usize,
    call: RequestContext,
}

/// An unanswered request.
struct InFlightRequest {
    info: RequestInfo,
    state: State,
}

/// The source of a request's outcome.
enum State {
    Submitted(Appending, Box<ValidatedRequest>),
    /// The request has failed a check. The error is taken once.
    Failed(Option<Error>),
}

impl RequestInfo {
    fn item(self, state: State) -> InFlightRequest {
        InFlightRequest { info: self, state }
    }

    fn failed(self, error: Error) -> InFlightRequest {
        self.item(State::Failed(Some(error)))
    }
}

impl InFlightRequest {
    /// Returns the outcome if it is known. Must not be called again after that.
    fn try_outcome(&mut self, context: &Context) -> Option<Produced> {
        match &mut self.state {
            State::Submitted(appending, checked) => appending.try_outcome(context, checked),
            State::Failed(error) => error.take().map(Err),
        }
    }

    async fn outcome(self, context: &Context) -> Produced {
        match self.state {
            State::Submitted(appending, checked) => {
                appending.outcome(context, &checked, self.info.call).await
            }
            State::Failed(error) => Err(error.unwrap_or(Error::OutcomeUnknown)),
        }
    }
}

async fn resume(delayed: &mut Option<BoxFuture<'static, Delayed>>) -> Delayed {
    match delayed {
        Some(delayed) => delayed.await,
        None => std::future::pending().await,
    }
}
