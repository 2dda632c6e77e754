//! The task of a group member. It keeps a stream open, sends requests and receives messages.
//!
//! If the stream breaks, the task joins again through another node, as the same member with its
//! current offsets. So the application does not get records twice.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quipu_protocol::proto::Method;
use quipu_protocol::proto::v1::consume_request::Message;
use quipu_protocol::proto::v1::{ConsumeRequest, ConsumeResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::Shared;
use super::member::Intent;
use super::rejoin::StreamEnd;
use crate::call::Target;
use crate::connection::Route;
use crate::decode::Decoder;
use crate::retry::Failures;
use crate::{Client, Error, ErrorDetail, ErrorReason};

/// The maximum number of queued requests.
const REQUESTS_MAX: usize = 16;
/// The time limit for the server to end a stream after the client has left the group.
const STREAM_END_TIMEOUT: Duration = Duration::from_secs(2);

/// An open stream.
struct Stream {
    requests: mpsc::Sender<ConsumeRequest>,
    responses: Streaming<ConsumeResponse>,
}

/// The task of a group member.
#[derive(Debug)]
pub(super) struct Driver {
    client: Client,
    shared: Arc<Shared>,
    decoder: Decoder,
    failures: Failures,
    /// The address of the node with the last stream. Empty before the first stream.
    last_node: Arc<str>,
}

/// A guard that resets the flag for a running task, also after a panic or a cancellation.
struct Running(Arc<Shared>);

impl Drop for Running {
    fn drop(&mut self) {
        let mut is_running = self.0.is_running.lock().expect("no thread panics with the lock");
        *is_running = false;
        // A commit that is requested from now on starts another task.
        if let Ok(mut member) = self.0.member.lock() {
            member.on_stopped();
        }
        self.0.to_application.notify_one();
    }
}

impl Driver {
    pub(super) fn new(client: Client, shared: Arc<Shared>) -> Self {
        Self {
            client,
            shared,
            decoder: Decoder::default(),
            failures: Failures::default(),
            last_node: "".into(),
        }
    }

    /// Runs until the member has left the group or fails permanently.
    pub(super) async fn run(mut self) {
        let _running = Running(self.shared.clone());
        loop {
            let end = self.serve().await;
            let failure = self.shared.member().on_stream_end(Instant::now(), end);
            self.shared.to_application.notify_one();
            let Some(failure) = failure else { return };
            self.back_off(&failure).await;
            if self.shared.member().is_idle() {
                return;
            }
        }
    }

    /// Runs the member on one stream until the stream ends.
    async fn serve(&mut self) -> StreamEnd {
        let client = self.client.clone();
        let nodes = client.nodes();
        let route = nodes.reachable(nodes.any_but(&self.last_node)).await;
        self.last_node = route.address.clone();
        let done = match self.open(&route).await {
            Ok(stream) => self.exchange(stream).await,
            Err(failure) => Err(failure.into()),
        };
        match done {
            Ok(()) => StreamEnd::Left,
            Err(StreamEnd::Failed(failure)) if !is_go_away(&failure) => {
                let failure = route.explain(failure);
                client.note_failure(Target::Any, &route, &failure);
                StreamEnd::Failed(failure)
            }
            Err(end) => end,
        }
    }

    async fn open(&self, route: &Route) -> Result<Stream, ErrorDetail> {
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        let join = self.shared.member().begin(Instant::now());
        let join = ConsumeRequest { message: Some(Message::Join(join)) };
        requests.try_send(join).expect("the channel is empty");
        let responses = self
            .wait_and_run_timers(route.open(Method::Consume, ReceiverStream::new(receiver)))
            .await??;
        Ok(Stream { requests, responses })
    }

    /// Waits for a future, and handles timers in the meantime.
    ///
    /// # Errors
    /// Returns a failure if the server has sent nothing for too long, or if the member can leave
    /// now.
    async fn wait_and_run_timers<T>(
        &self,
        awaited: impl Future<Output = T>,
    ) -> Result<T, ErrorDetail> {
        tokio::pin!(awaited);
        loop {
            let wake_at = self.shared.member().wake_at(Instant::now());
            tokio::select! {
                output = &mut awaited => return Ok(output),
                () = self.shared.to_driver.notified() => {}
                () = tokio::time::sleep_until(wake_at.into()) => self.on_timer()?,
            }
            if self.shared.member().is_idle() {
                return Err(ErrorDetail::cut("the member leaves the group"));
            }
        }
    }

    fn on_timer(&self) -> Result<(), ErrorDetail> {
        let done = self.shared.member().on_timer(Instant::now());
        self.shared.to_application.notify_one();
        done
    }

    async fn exchange(&mut self, mut stream: Stream) -> Result<(), StreamEnd> {
        let mut request = None;
        loop {
            let (wake_at, has_left) = {
                let now = Instant::now();
                let mut member = self.shared.member();
                request = request.or_else(|| member.next_request(now));
                let has_left = member.session.as_ref().is_some_and(|session| session.has_left);
                (member.wake_at(now), has_left)
            };
            if request.is_none() && has_left {
                if self.shared.member().intent != (Intent::Leave { sends_leave: false }) {
                    stream.end().await;
                }
                return Ok(());
            }
            tokio::select! {
                permit = stream.requests.reserve(), if request.is_some() => {
                    let ended = |_| ErrorDetail::cut("the server ended the stream");
                    let permit = permit.map_err(ended)?;
                    permit.send(ConsumeRequest { message: request.take() });
                }
                message = stream.responses.message() => {
                    let message = message.map_err(ErrorDetail::from)?;
                    self.on_message(message)?;
                }
                () = self.shared.to_driver.notified() => {}
                () = tokio::time::sleep_until(wake_at.into()) => self.on_timer()?,
            }
        }
    }

    fn on_message(&mut self, message: Option<ConsumeResponse>) -> Result<(), StreamEnd> {
        let message = match message {
            Some(ConsumeResponse { message: Some(message) }) => message,
            Some(ConsumeResponse { message: None }) => return Ok(()),
            None => return Err(ErrorDetail::cut("the server ended the stream").into()),
        };
        self.shared.receive(Instant::now(), message, &mut self.decoder)?;
        self.client.refresh();
        if self.failures.clear() {
            self.client.note_recovery();
        }
        self.shared.to_application.notify_one();
        Ok(())
    }

    /// Waits before the next attempt. Tells the application if the attempts have failed for long.
    async fn back_off(&mut self, failure: &ErrorDetail) {
        let is_first = self.failures.is_empty();
        let failing_for = self.failures.add(Instant::now());
        if is_first && is_go_away(failure) {
            return;
        }
        if failing_for >= self.client.config().timeout {
            self.failures.clear();
            self.shared.member().fail(Error::of_read(failure.clone()));
            self.shared.to_application.notify_one();
        }
        let pause = self.failures.next_pause(failure, false);
        // The pause ends at once if the member leaves.
        let _ = self.wait_and_run_timers(self.client.wait_to_retry(failure, pause)).await;
    }
}

impl Stream {
    /// Closes the sending side, and waits for the server to end the stream.
    async fn end(self) {
        let Self { requests, mut responses } = self;
        drop(requests);
        let rest = async { while let Ok(Some(_)) = responses.message().await {} };
        let _ = tokio::time::timeout(STREAM_END_TIMEOUT, rest).await;
    }
}

/// Returns true if the node closes its streams, so that the member has to join through another one.
fn is_go_away(failure: &ErrorDetail) -> bool {
    matches!(failure.reason, ErrorReason::NodeDraining | ErrorReason::ConnectionExpired)
}
