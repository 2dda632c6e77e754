//! Forwards the requests of one produce stream to another node over one stream.
//!
//! Requests are sent in the order in which they were added. The other node answers the requests of
//! one partition in order.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use quipu_engine::wait;
use quipu_protocol::proto::limits::MESSAGE_BYTES_MAX;
use quipu_protocol::proto::v1::produce_stream_response::Outcome;
use quipu_protocol::proto::v1::{
    ProduceRequest, ProduceResponse, ProduceStreamRequest, ProduceStreamResponse,
};
use quipu_protocol::proto::{Method, stream};
use quipu_protocol::types::TraceContext;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::error::CallError;
use super::request_context::mark_forwarded;

/// Maximum number of requests that wait to be sent to one node.
const QUEUE_MAX: usize = 256;

/// Receives the outcome of a request. Closed if it is unknown, because this node is stopping.
pub type ResponseReceiver = oneshot::Receiver<Result<ProduceResponse, CallError>>;
type ResponseSender = oneshot::Sender<Result<ProduceResponse, CallError>>;

/// The sender for the outcome of a request that was not sent yet. If it is dropped, the receiver
/// learns this.
#[derive(Debug)]
struct Unsent(Option<ResponseSender>);

impl Unsent {
    fn take(mut self) -> Option<ResponseSender> {
        self.0.take()
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        if let Some(response) = self.0.take() {
            wait::answer(response, Err(CallError::unsent()));
        }
    }
}

/// The receivers of responses by request number. `None` once the stream has ended.
type Waiting = Arc<Mutex<Option<HashMap<u64, ResponseSender>>>>;

/// A stream of requests to another node. It ends when this value is dropped.
#[derive(Debug)]
pub struct ForwardStream {
    requests: mpsc::Sender<(ProduceRequest, Unsent)>,
}

impl ForwardStream {
    /// Opens a stream of requests over `channel`.
    pub(crate) fn open(channel: Channel, trace: Option<TraceContext>) -> Self {
        let (requests, queue) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(run(channel, queue, trace));
        Self { requests }
    }

    /// Returns false if the stream has ended and a new one is necessary.
    pub(crate) fn is_open(&self) -> bool {
        !self.requests.is_closed()
    }

    /// Sends a request. Returns it to the caller if the queue is full or the stream has ended.
    #[allow(clippy::result_large_err, reason = "the request is sent again at once")]
    pub(crate) fn try_send(
        &self,
        request: ProduceRequest,
    ) -> Result<ResponseReceiver, ProduceRequest> {
        let (response, outcome) = oneshot::channel();
        let sent = self.requests.try_send((request, Unsent(Some(response))));
        sent.map(|()| outcome).map_err(|error| error.into_inner().0)
    }

    /// Sends a request as soon as there is space for it.
    ///
    /// Cancel safe: the request is then not sent.
    #[allow(
        clippy::async_yields_async,
        reason = "the outcome arrives later than the space in the queue"
    )]
    pub(crate) fn send(
        &self,
        request: ProduceRequest,
    ) -> impl Future<Output = ResponseReceiver> + Send + 'static {
        let requests = self.requests.clone();
        async move {
            let (response, outcome) = oneshot::channel();
            #[expect(
                clippy::let_underscore_must_use,
                reason = "a dropped `Unsent` answers the caller"
            )]
            let _ = requests.send((request, Unsent(Some(response)))).await;
            outcome
        }
    }
}

/// Runs the stream until it ends. Then fails each request that was sent and has no response, with
/// the final status of the stream.
async fn run(
    channel: Channel,
    queue: mpsc::Receiver<(ProduceRequest, Unsent)>,
    trace: Option<TraceContext>,
) {
    let waiting: Waiting = Arc::new(Mutex::new(Some(HashMap::new())));
    let end = exchange(channel, queue, &waiting, trace).await;
    // `take` leaves `None`, so that no further request can begin to wait.
    let left = waiting.lock().expect("no thread panics with the lock").take();
    for response in left.into_iter().flat_map(HashMap::into_values) {
        // The send fails only if the caller no longer waits.
        wait::answer(response, Err(end.clone().into()));
    }
}

/// Runs the stream until it ends. Returns its final status.
async fn exchange(
    mut channel: Channel,
    queue: mpsc::Receiver<(ProduceRequest, Unsent)>,
    waiting: &Waiting,
    trace: Option<TraceContext>,
) -> Status {
    let noting = waiting.clone();
    let mut request_id = 0;
    let requests = ReceiverStream::new(queue).map_while(move |(produce, response)| {
        request_id += 1;
        let mut waiting = noting.lock().expect("no thread panics with the lock");
        waiting.as_mut()?.insert(request_id, response.take()?);
        Some(Ok(ProduceStreamRequest { request_id, produce: Some(produce) }))
    });
    let mut request = Request::new(requests);
    mark_forwarded(&mut request, trace);
    let path = Method::ProduceStream.path();
    let responses = stream::call(&mut channel, path, request, MESSAGE_BYTES_MAX).await;
    let mut responses = match responses {
        Ok(responses) => responses,
        Err(status) => return status,
    };
    loop {
        match responses.message().await {
            Ok(Some(response)) => complete(waiting, response),
            Ok(None) => return Status::unavailable("the stream to the leader ended"),
            Err(status) => return status,
        }
    }
}

/// Passes a response to the caller that waits for the request with the same number.
fn complete(waiting: &Waiting, response: ProduceStreamResponse) {
    let mut waiting = waiting.lock().expect("no thread panics with the lock");
    let waiter = waiting.as_mut().and_then(|waiting| waiting.remove(&response.request_id));
    let outcome = match response.outcome {
        Some(Outcome::Produced(produced)) => Ok(produced),
        Some(Outcome::Error(detail)) => Err(detail.into()),
        None => Err(Status::unknown("the response has no outcome").into()),
    };
    if let Some(waiter) = waiter {
        // The send fails only if the caller no longer waits.
        wait::answer(waiter, outcome);
    }
}

#[cfg(test)]
mod tests {
    use tonic::transport::Endpoint;

    use super::*;

    #[tokio::test]
    async fn requests_that_were_not_sent_are_reported() {
        // Nothing listens on this port.
        let channel = Endpoint::from_static("http://127.0.0.1:1").connect_lazy();
        let stream = ForwardStream::open(channel, None);
        let outcomes = [(); 3].map(|()| stream.try_send(ProduceRequest::default()).unwrap());
        for outcome in outcomes {
            assert!(!outcome.await.unwrap().unwrap_err().was_sent);
        }
        let late = stream.send(ProduceRequest::default()).await;
        assert!(!late.await.unwrap().unwrap_err().was_sent);
    }
}
