//! One `ProduceStream` for each node, shared by the sender tasks of its partitions.
//!
//! A server limits the number of streams per connection, and a topic can have more partitions than
//! that. The requests of a partition are sent in the order in which its sender task queues them.
//! The upper half of a request id is the partition. Responses are routed to the sender tasks by it.
//!
//! A stream stays open as long as a sender task uses it. When it ends, all its sender tasks get the
//! reason.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Instant;

use futures_util::future::OptionFuture;
use futures_util::stream::{StreamExt as _, TryStreamExt as _, once};
use quipu_protocol::proto::Method;
use quipu_protocol::proto::v1::produce_stream_response::Outcome;
use quipu_protocol::proto::v1::{ProduceStreamRequest, ProduceStreamResponse};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::sleep_until;
use tokio_stream::wrappers::ReceiverStream;

use super::window::Window;
use crate::ErrorDetail;
use crate::connection::Route;

/// The maximum number of queued requests of a stream. The producer's buffer space limits their
/// bytes.
const QUEUE_MAX: usize = 256;

/// The streams of a producer.
#[derive(Debug, Default)]
pub(super) struct NodeStreams {
    open: Mutex<ByNode>,
    throttled_at: ThrottledAt,
}

/// The last time at which a stream made progress while it was slowed down: by a node, because the
/// user is above its quota, or by its [`Window`].
type ThrottledAt = Arc<Mutex<Option<Instant>>>;

/// The open streams by address and [`Route::is_direct`].
type ByNode = HashMap<(Arc<str>, bool), Weak<NodeStream>>;

#[derive(Debug)]
struct NodeStream {
    requests: mpsc::Sender<ProduceStreamRequest>,
    listeners: Arc<Listeners>,
    reader: AbortHandle,
    /// A sender task got no response for too long.
    is_suspect: AtomicBool,
}

/// The sender tasks that wait for responses on a stream.
#[derive(Debug, Default)]
struct Listeners {
    /// By partition.
    waiting: Mutex<HashMap<u32, ResponseSink>>,
    /// The reason for the end of the stream.
    end: OnceLock<ErrorDetail>,
    throttled_at: ThrottledAt,
}

#[derive(Debug)]
struct ResponseSink {
    /// The id of the first request on this stream. Responses to earlier requests are dropped.
    since: u32,
    responses: mpsc::Sender<BatchResponse>,
}

/// The response to a request.
#[derive(Debug)]
pub(super) struct BatchResponse {
    /// The id that the sender task gave to the request.
    pub(super) request_id: u32,
    pub(super) outcome: Option<Outcome>,
}

/// The connection of a sender task to a stream.
#[derive(Debug)]
pub(super) struct StreamHandle {
    pub(super) requests: mpsc::Sender<ProduceStreamRequest>,
    pub(super) responses: Responses,
}

/// The responses for one sender task.
#[derive(Debug)]
pub(super) struct Responses {
    partition: u32,
    queue: mpsc::Receiver<BatchResponse>,
    stream: Arc<NodeStream>,
}

impl NodeStreams {
    /// Attaches the sender task of a partition to the stream of a route. Opens the stream if there
    /// is none. `since` is the id of the task's next request. The task may have up to `in_flight`
    /// unanswered requests.
    pub(super) fn attach(
        &self,
        route: &Route,
        partition: u32,
        since: u32,
        in_flight: usize,
    ) -> StreamHandle {
        let mut open = self.open();
        let key = (route.address.clone(), route.is_direct);
        let existing = open.get(&key).and_then(Weak::upgrade);
        let stream = existing.filter(|stream| stream.is_healthy()).unwrap_or_else(|| {
            open.retain(|_, stream| stream.strong_count() > 0);
            let stream = Arc::new(NodeStream::open(route.clone(), self.throttled_at.clone()));
            open.insert(key, Arc::downgrade(&stream));
            stream
        });
        drop(open);
        let (responses, queue) = mpsc::channel(in_flight);
        stream.listeners.waiting().insert(partition, ResponseSink { since, responses });
        if stream.has_ended() {
            stream.listeners.waiting().clear();
        }
        let requests = stream.requests.clone();
        StreamHandle { requests, responses: Responses { partition, queue, stream } }
    }

    /// Returns the last time at which a quota or the network has slowed down one of the streams.
    pub(super) fn throttled_at(&self) -> Option<Instant> {
        *self.throttled_at.lock().expect("no thread panics with the lock")
    }

    fn open(&self) -> MutexGuard<'_, ByNode> {
        self.open.lock().expect("no thread panics with the lock")
    }
}

impl NodeStream {
    fn open(route: Route, throttled_at: ThrottledAt) -> Self {
        let (requests, queue) = mpsc::channel(QUEUE_MAX);
        let listeners = Arc::new(Listeners { throttled_at, ..Listeners::default() });
        let reader = tokio::spawn(read(route, queue, listeners.clone())).abort_handle();
        Self { requests, listeners, reader, is_suspect: AtomicBool::new(false) }
    }

    /// Returns true if further sender tasks may attach to the stream.
    fn is_healthy(&self) -> bool {
        !self.has_ended() && !self.is_suspect.load(Ordering::Relaxed)
    }

    fn has_ended(&self) -> bool {
        self.listeners.end.get().is_some()
    }
}

impl Drop for NodeStream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Listeners {
    fn waiting(&self) -> MutexGuard<'_, HashMap<u32, ResponseSink>> {
        self.waiting.lock().expect("no thread panics with the lock")
    }

    fn dispatch(&self, response: ProduceStreamResponse) {
        let ProduceStreamResponse { request_id, outcome, throttled } = response;
        if throttled {
            *self.throttled_at.lock().expect("no thread panics with the lock") =
                Some(Instant::now());
        }
        let partition = (request_id >> 32) as u32;
        let request_id = request_id as u32;
        let mut waiting = self.waiting();
        let Some(listener) = waiting.get(&partition) else { return };
        if request_id.wrapping_sub(listener.since) >= 1 << 31 {
            return;
        }
        // The server sent more responses than requests. The sender task gets an error.
        if listener.responses.try_send(BatchResponse { request_id, outcome }).is_err() {
            waiting.remove(&partition);
        }
    }

    fn end(&self, failure: ErrorDetail) {
        let _ = self.end.set(failure);
        self.waiting().clear();
    }
}

impl Responses {
    /// Waits for the next response.
    ///
    /// # Errors
    /// Returns the reason if the stream has ended.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is cancelled, no response is lost.
    pub(super) async fn next(&mut self) -> Result<BatchResponse, ErrorDetail> {
        let response = self.queue.recv().await;
        response.ok_or_else(|| {
            let end = self.stream.listeners.end.get().cloned();
            end.unwrap_or_else(|| ErrorDetail::cut("the server sent more responses than requests"))
        })
    }

    /// Prevents further sender tasks from attaching to this stream. Attached tasks can still use
    /// it.
    pub(super) fn mark_suspect(&self) {
        self.stream.is_suspect.store(true, Ordering::Relaxed);
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.stream.listeners.waiting().remove(&self.partition);
    }
}

/// Returns the request id on a stream, which contains the partition.
pub(super) fn number(partition: u32, request_id: u32) -> u64 {
    u64::from(partition) << 32 | u64::from(request_id)
}

/// Passes on requests as far as the window allows, and reads responses until the stream ends.
async fn read(
    route: Route,
    mut queue: mpsc::Receiver<ProduceStreamRequest>,
    listeners: Arc<Listeners>,
) {
    let (outgoing, admitted) = mpsc::channel::<ProduceStreamRequest>(QUEUE_MAX);
    let opening = route
        .open::<_, ProduceStreamResponse>(Method::ProduceStream, ReceiverStream::new(admitted));
    let mut responses = pin!(once(opening).try_flatten());
    let mut window = Window::default();
    let end = loop {
        let blocked_until = window.blocked_until(Instant::now());
        let next_request = async {
            let permit = outgoing.reserve().await.ok()?;
            Some((permit, queue.recv().await?))
        };
        tokio::select! {
            biased;
            response = responses.next() => match response {
                Some(Ok(mut response)) => {
                    window.on_response(response.request_id, Instant::now());
                    let is_stored = matches!(response.outcome, Some(Outcome::Produced(_)));
                    response.throttled |= is_stored && blocked_until.is_some();
                    listeners.dispatch(response);
                }
                Some(Err(status)) => break route.explain(status),
                None => break ErrorDetail::cut("the server ended the stream"),
            },
            Some((permit, request)) = next_request, if blocked_until.is_none() => {
                let bytes = request.produce.as_ref().map_or(0, |produce| produce.batch.len());
                window.on_sent(request.request_id, bytes, Instant::now());
                permit.send(request);
            }
            Some(()) = OptionFuture::from(blocked_until.map(|at| sleep_until(at.into()))) => {}
        }
    };
    listeners.end(end);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClientConfig;
    use crate::connection::Nodes;

    fn listen(listeners: &Listeners, partition: u32, since: u32) -> mpsc::Receiver<BatchResponse> {
        let (responses, queue) = mpsc::channel(2);
        listeners.waiting().insert(partition, ResponseSink { since, responses });
        queue
    }

    fn respond(listeners: &Listeners, partition: u32, request_id: u32) {
        let request_id = number(partition, request_id);
        listeners.dispatch(ProduceStreamResponse { request_id, ..Default::default() });
    }

    fn received(queue: &mut mpsc::Receiver<BatchResponse>) -> Vec<u32> {
        std::iter::from_fn(|| Some(queue.try_recv().ok()?.request_id)).collect()
    }

    #[test]
    fn responses_are_routed_by_partition() {
        let listeners = Listeners::default();
        let mut one = listen(&listeners, 1, 0);
        let mut two = listen(&listeners, 2, 0);
        respond(&listeners, 2, 0);
        respond(&listeners, 1, 7);
        respond(&listeners, 3, 0);
        assert_eq!(received(&mut one), [7]);
        assert_eq!(received(&mut two), [0]);
    }

    #[test]
    fn responses_to_earlier_requests_are_dropped() {
        let listeners = Listeners::default();
        let mut queue = listen(&listeners, 1, u32::MAX);
        for request_id in [5, u32::MAX - 1, u32::MAX, 0] {
            respond(&listeners, 1, request_id);
        }
        assert_eq!(received(&mut queue), [5, u32::MAX], "the queue has a capacity of two");
        assert!(queue.is_closed(), "more responses than requests close the queue");
    }

    #[test]
    fn all_sender_tasks_get_the_end_of_the_stream() {
        let listeners = Listeners::default();
        let queues = [listen(&listeners, 1, 0), listen(&listeners, 2, 0)];
        listeners.end(ErrorDetail::cut("it broke"));
        assert!(queues.iter().all(mpsc::Receiver::is_closed));
        assert_eq!(listeners.end.get().unwrap().message, "it broke");
    }

    #[tokio::test]
    async fn only_the_suspect_stream_gets_no_further_sender_tasks() {
        let nodes = Nodes::new(&ClientConfig::new(["127.0.0.1:1"])).unwrap();
        let route = nodes.any();
        let streams = NodeStreams::default();
        let attach = |partition| streams.attach(&route, partition, 0, 1).responses;
        let is_shared = |a: &Responses, b: &Responses| Arc::ptr_eq(&a.stream, &b.stream);
        let one = attach(1);
        let two = attach(2);
        assert!(is_shared(&one, &two));
        one.mark_suspect();
        let three = attach(3);
        assert!(!is_shared(&one, &three));
        two.mark_suspect();
        assert!(is_shared(&three, &attach(4)), "only the old stream is suspect");
    }
}
