//! A Work stream to one node. Several tasks make calls over it at the same time.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quipu_protocol::proto::Method;
use quipu_protocol::proto::v1::work_request::Call;
use quipu_protocol::proto::v1::work_response::Outcome;
use quipu_protocol::proto::v1::{WorkRequest, WorkResponse};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::call::Target;
use crate::connection::Route;
use crate::{Client, ErrorDetail, ErrorReason};

/// Time after which a worker changes to another node. A node prefers the partitions that it leads,
/// and a node that is cut off from the others would answer forever that there are no records.
const AGE_MAX: Duration = Duration::from_secs(5);
/// More than the calls that `prefetch` and `outbox` allow together.
const REQUESTS_MAX: usize = 256;

/// A Work call. It is cancelled when this value is dropped.
#[derive(Debug)]
pub(super) struct WorkStream {
    client: Client,
    route: Route,
    opened: Instant,
    state: Arc<Mutex<State>>,
    reader: AbortHandle,
}

#[derive(Debug, Default)]
struct State {
    is_closed: bool,
    /// `None` once this side is closed, or the stream has ended.
    requests: Option<mpsc::Sender<WorkRequest>>,
    last_id: u64,
    unanswered: HashMap<u64, oneshot::Sender<Outcome>>,
    /// The reason why the stream has ended.
    failure: Option<ErrorDetail>,
}

impl WorkStream {
    /// Opens a stream to any node.
    pub(super) async fn open(client: &Client) -> Self {
        let nodes = client.nodes();
        let route = nodes.reachable(nodes.random()).await;
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        let state = Arc::new(Mutex::new(State { requests: Some(requests), ..State::default() }));
        let reader = tokio::spawn(read(route.clone(), queue, state.clone())).abort_handle();
        Self { client: client.clone(), route, opened: Instant::now(), state, reader }
    }

    /// Returns true if the next call to the cluster of `client` should use this stream.
    pub(super) fn is_open(&self) -> bool {
        let state = lock(&self.state);
        let is_open = !state.is_closed && state.requests.is_some();
        is_open && self.opened.elapsed() < AGE_MAX
    }

    /// Closes this side. The node stops waiting for records, and answers all calls.
    pub(super) fn close(&self) {
        let mut state = lock(&self.state);
        state.requests = None;
        state.is_closed = true;
    }

    /// Makes one attempt at a call. A failure closes the stream, so that another node gets the
    /// next.
    pub(super) async fn call(&self, call: Call, limit: Duration) -> Result<Outcome, ErrorDetail> {
        let answer = async {
            match self.send(call).await {
                Ok(Outcome::Error(error)) => Err(error.into()),
                answer => answer,
            }
        };
        match timeout(limit, answer).await.unwrap_or_else(|_| Err(ErrorDetail::silent(limit))) {
            Ok(outcome) => {
                self.client.nodes().on_response(&self.route.address);
                Ok(outcome)
            }
            Err(failure) => {
                // All waiting calls would be sent again, and add to the load.
                if failure.reason != ErrorReason::Overloaded {
                    self.close();
                }
                self.client.note_failure(Target::Any, &self.route, &failure);
                Err(self.route.explain(failure))
            }
        }
    }

    async fn send(&self, call: Call) -> Result<Outcome, ErrorDetail> {
        let outcome = lock(&self.state).send(call);
        outcome.await.map_err(|_| {
            let failure = lock(&self.state).failure.clone();
            failure.unwrap_or_else(|| ErrorDetail::cut("the stream ended without an answer"))
        })
    }
}

impl Drop for WorkStream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl State {
    /// Sends a request. The channel closes without an outcome if the stream ends.
    fn send(&mut self, call: Call) -> oneshot::Receiver<Outcome> {
        let (sender, outcome) = oneshot::channel();
        if let Some(requests) = &self.requests {
            self.last_id += 1;
            // If the connection is gone, `read` learns the reason.
            let _ = requests.try_send(WorkRequest { request_id: self.last_id, call: Some(call) });
            self.unanswered.insert(self.last_id, sender);
        }
        outcome
    }
}

/// Makes the call, and gives each response to the task that waits for it.
async fn read(route: Route, queue: mpsc::Receiver<WorkRequest>, state: Arc<Mutex<State>>) {
    let read_all = async {
        let mut responses = route.open(Method::Work, ReceiverStream::new(queue)).await?;
        while let Some(WorkResponse { request_id, outcome }) = responses.message().await? {
            let waiting = lock(&state).unanswered.remove(&request_id);
            if let Some((waiting, outcome)) = waiting.zip(outcome) {
                // The call may have reached its time limit.
                let _ = waiting.send(outcome);
            }
        }
        Ok::<(), Status>(())
    };
    let failure = read_all.await.err().map(ErrorDetail::from);
    let mut state = lock(&state);
    *state = State { failure, is_closed: state.is_closed, ..State::default() };
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("no thread panics with the lock")
}
