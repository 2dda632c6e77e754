//! The stream of a subscription. It ends if the server sends nothing for too long.

use std::time::Duration;

use quipu_protocol::proto::Method;
use quipu_protocol::proto::v1::consume_request::Message;
use quipu_protocol::proto::v1::consume_response::Message as ServerMessage;
use quipu_protocol::proto::v1::{ConsumeAssign, ConsumeCredit, ConsumeRequest, ConsumeResponse};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::ErrorDetail;
use crate::connection::Route;
use crate::credit::Credit;

/// The time without a message after which the stream is closed. Servers send one every 5 s, but on
/// a slow line it waits for records.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The maximum number of queued requests. If the queue is full, the credit is sent with the next
/// request.
const REQUESTS_MAX: usize = 16;

/// An open subscription.
#[derive(Debug)]
pub(super) struct Subscription {
    requests: mpsc::Sender<ConsumeRequest>,
    responses: Streaming<ConsumeResponse>,
    credit: Credit,
    route: Route,
    /// The start of the wait for the next message. It outlives a cancelled call, because an
    /// application that polls with a short timeout would otherwise never notice a silence.
    waiting_since: Option<Instant>,
}

impl Subscription {
    pub(super) async fn open(route: &Route, assign: ConsumeAssign) -> Result<Self, ErrorDetail> {
        let credit = Credit::new(assign.credit_bytes);
        let (requests, receiver) = mpsc::channel(REQUESTS_MAX);
        let _ = requests.try_send(request(Message::Assign(assign)));
        let opened = tokio::time::timeout(
            SILENCE_MAX,
            route.open(Method::Consume, ReceiverStream::new(receiver)),
        )
        .await;
        let responses = opened.map_err(|_| ErrorDetail::silent(SILENCE_MAX))??;
        Ok(Self { requests, responses, credit, route: route.clone(), waiting_since: None })
    }

    /// Waits for the next message of the server. Cancel safe.
    pub(super) async fn on_message(&mut self) -> Result<ServerMessage, ErrorDetail> {
        let since = *self.waiting_since.get_or_insert_with(Instant::now);
        let message = timeout_at(since + SILENCE_MAX, self.responses.message()).await;
        self.waiting_since = None;
        let message = message.map_err(|_| ErrorDetail::silent(SILENCE_MAX))?;
        match message.map_err(|status| self.route.explain(status))? {
            Some(ConsumeResponse { message: Some(message) }) => Ok(message),
            Some(ConsumeResponse { message: None }) => {
                Err(ErrorDetail::cut("the server sent a message that this client does not know"))
            }
            None => Err(ErrorDetail::cut("the server ended the subscription")),
        }
    }

    /// Notes that the application has taken `bytes` of data, and returns the credit for them.
    pub(super) fn give_back(&mut self, bytes: u32) {
        self.credit.return_credit(bytes);
        let Some(bytes) = self.credit.due() else {
            return;
        };
        let credit = Message::Credit(ConsumeCredit { bytes });
        if self.requests.try_send(request(credit)).is_ok() {
            self.credit.on_returned(bytes);
        }
    }
}

fn request(message: Message) -> ConsumeRequest {
    ConsumeRequest { message: Some(message) }
}
