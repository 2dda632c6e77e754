//! Work: the calls of a worker over one stream.
//!
//! Each request runs the function of its unary call, so both forms have the same guarantees. Each
//! request also counts like a unary call: for the limit of calls, the memory and the metrics.

use bytes::Buf as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use quipu_protocol::proto::Method;
use quipu_protocol::proto::stream::{BytesList, Client, Share};
use quipu_protocol::proto::v1::work_request::Call;
use quipu_protocol::proto::v1::work_response::Outcome;
use quipu_protocol::proto::v1::{ReceiveRequest, ReceiveResponse, WorkRequest, WorkResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tracing::Instrument as _;

use super::Caller;
use crate::lifetime::{Messages, StreamContext, error_of};
use crate::limits::quota::WAIT_MAX;
use crate::peer::RequestContext;
use crate::queue::session::Session;
use crate::queue::{receive, settle};
use crate::{Context, Error};

/// Maximum number of requests that run, or whose responses wait for the connection.
const REQUESTS_MAX: usize = 256;
/// The memory of a waiting response, without its content.
const RESPONSE_BYTES: usize = 256;

/// An encoded [`WorkResponse`], with the account of its memory.
type Counted = (BytesList, Share);

/// The node's side of a Work call.
pub struct WorkStream {
    pub context: Context,
    pub stream: StreamContext,
    pub caller: Caller,
    /// The account for the memory of the client.
    pub client: Client,
}

impl WorkStream {
    /// Serves the requests in a task, and returns the encoded responses.
    pub fn serve(self, requests: Messages<WorkRequest>) -> Messages<BytesList> {
        let (responses, queue) = mpsc::channel(REQUESTS_MAX);
        let task = tokio::spawn(self.run(requests, responses).in_current_span());
        ReceiverStream::new(queue).map(|(response, _)| Ok(response)).chain(error_of(task)).boxed()
    }

    /// Answers each request that it has read, and then returns the reason for the end.
    async fn run(
        self,
        mut requests: Messages<WorkRequest>,
        responses: mpsc::Sender<Counted>,
    ) -> Result<(), Error> {
        let session = Session::default();
        let mut lifetime = self.stream.lifetime(&self.context);
        let answer = async |request, place: mpsc::Permit<'_, Counted>| {
            place.send(self.answer(&session, request).await);
        };
        let answer_all = async {
            let mut running = FuturesUnordered::new();
            let ended = loop {
                // A client that reads no responses leaves no place, and its requests are not read.
                let next = async { (responses.reserve().await, requests.try_next().await) };
                tokio::select! {
                    biased;
                    end = &mut lifetime => break Err(end.into()),
                    // A request counts for the memory budget from its first poll on, so each
                    // request is polled before the next one is read.
                    Some(()) = running.next() => {}
                    next = next => match next {
                        (Ok(place), Ok(Some(request))) => running.push(answer(request, place)),
                        (_, ended) => break ended.map(drop),
                    },
                }
            };
            session.ending.cancel();
            running.collect::<()>().await;
            ended
        };
        tokio::select! {
            biased;
            // As after a cancelled unary call, a lease in progress returns its records.
            () = responses.closed() => Ok(()),
            ended = answer_all => ended,
        }
    }

    /// Runs one request, and returns its encoded response. An error becomes part of the response,
    /// and does not end the stream. The returned share counts the response for the memory of the
    /// client until the share is dropped.
    async fn answer(&self, session: &Session, request: WorkRequest) -> Counted {
        let mut share = self.client.share();
        // Small messages count, too: a connection can have 1,000 streams with 256 of them each.
        share.set(decoded_bytes(&request));
        let outcome = match request.call {
            Some(call) => {
                let measured = self.context.counters().begin(method_of(&call));
                let outcome = self.call(session, call).await;
                measured.end(outcome.as_ref().err());
                outcome
            }
            None => Err(Error::field("call", "one of `receive`, `ack`, `nack` and `extend`")),
        };
        let outcome = outcome.unwrap_or_else(|error| Outcome::Error(error.detail()));
        let response = WorkResponse { request_id: request.request_id, outcome: Some(outcome) };
        let response = BytesList::encode(response, None);
        share.set(RESPONSE_BYTES + response.remaining());
        (response, share)
    }

    async fn call(&self, session: &Session, request: Call) -> Result<Outcome, Error> {
        let context = &self.context;
        let _permit = context.admit(&self.stream.holder)?;
        let call = RequestContext::with_default_timeout(self.stream.source);
        Ok(match request {
            Call::Receive(request) => Outcome::Receive(self.receive(session, request).await?),
            Call::Ack(request) => Outcome::Ack(settle::ack(context, request, call).await?),
            Call::Nack(request) => Outcome::Nack(settle::nack(context, request, call).await?),
            Call::Extend(request) => Outcome::Extend(settle::extend(context, request, call).await?),
        })
    }

    /// Waits for records while the user may have them. Each request can name another queue.
    async fn receive(
        &self,
        session: &Session,
        request: ReceiveRequest,
    ) -> Result<ReceiveResponse, Error> {
        let refused = self.caller.loses(&request);
        let throttle = &self.stream.throttle;
        let receiving = async {
            tokio::select! {
                biased;
                waited = throttle.wait_to_read(WAIT_MAX) => waited?,
                () = session.ending.cancelled() => return Ok(ReceiveResponse::default()),
            }
            let call = RequestContext::with_default_timeout(self.stream.source);
            let received = receive::receive(&self.context, session, &request, call).await?;
            throttle.count_read(received.encoded_len());
            Ok(received)
        };
        tokio::select! {
            biased;
            received = receiving => received,
            error = refused => Err(error),
        }
    }
}

/// Returns about the number of bytes that a request takes in memory. A short receipt takes much
/// more than on the wire.
fn decoded_bytes(request: &WorkRequest) -> usize {
    let receipts = match &request.call {
        Some(Call::Ack(request)) => request.receipts.len(),
        Some(Call::Nack(request)) => request.receipts.len(),
        Some(Call::Extend(request)) => request.receipts.len(),
        Some(Call::Receive(_)) | None => 0,
    };
    request.encoded_len() + receipts * size_of::<String>()
}

fn method_of(call: &Call) -> Method {
    match call {
        Call::Receive(_) => Method::Receive,
        Call::Ack(_) => Method::Ack,
        Call::Nack(_) => Method::Nack,
        Call::Extend(_) => Method::Extend,
    }
}
