//! A consume stream: moves messages between the client, the fetcher and the member.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::OptionFuture;
use futures_util::stream::TryStreamExt as _;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::proto::v1::consume_request::Message as Request;
use quipu_protocol::proto::v1::consume_response::Message as Response;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::join::join;
use super::member::{Member, Output};
use super::multi_fetch::{FetchEvent, MultiFetcher, Position};
use super::unsent::Unsent;
use super::{CREDIT_BYTES_MAX, assign, credit};
use crate::api::context::Context;
use crate::api::counters::add;
use crate::api::error::Error;
use crate::api::lifetime::{Lifetime, Messages, StreamContext};
use crate::api::quota::{RECHECK_INTERVAL, Throttle};
use crate::api::read_buffer::Disconnect;
use crate::peer::{CallSource, RequestContext};

/// Maximum number of responses that wait for the client. At the limit, its requests are not read.
const OUTBOX_MAX: usize = 64;
/// The heartbeat interval of streams without a group.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The connection's side of a stream.
pub(super) struct Stream {
    context: Context,
    pub(super) requests: Messages<api::ConsumeRequest>,
    /// False once the client has closed its side. It still receives records.
    is_open: bool,
    responses: mpsc::Sender<Result<api::ConsumeResponse, Error>>,
    lifetime: Lifetime,
    client: Disconnect,
    /// IP address of the client.
    address: String,
    throttle: Throttle,
}

/// A stream with its own partitions, or with partitions that a group assigns.
///
/// * The fetcher reads only while `outbox` and `unsent` are empty. So a client that does not read
///   uses the memory of one turn at most.
/// * A message with records is sent only if the client has given credit, and if the quota of its user allows it.
struct Running {
    stream: Stream,
    feed: MultiFetcher,
    member: Option<Member>,
    /// Responses that wait for space in the queue of the connection.
    outbox: VecDeque<Response>,
    /// Batches that were read and wait for credit or for conversion.
    unsent: Option<Unsent>,
    plain_batches: bool,
    heartbeat_interval: Duration,
    processing_timeout: Duration,
    /// When the client last read records or committed.
    active_at: Instant,
    sent_at: Instant,
    /// The time at which the stream checks again whether the quota of the user allows records. Other responses do not wait.
    throttled_until: Option<Instant>,
}

impl Stream {
    pub(super) fn new(
        context: &Context,
        requests: Messages<api::ConsumeRequest>,
        responses: mpsc::Sender<Result<api::ConsumeResponse, Error>>,
        stream: &StreamContext,
    ) -> Self {
        let lifetime = stream.lifetime(context);
        let client = stream.client.clone();
        let address = stream.address.map(|address| address.to_string()).unwrap_or_default();
        let context = context.clone();
        Self {
            context,
            requests,
            is_open: true,
            responses,
            lifetime,
            client,
            address,
            throttle: stream.throttle.clone(),
        }
    }

    /// Returns a fetcher for a client that gave this credit.
    fn fetcher(&self, origin: CallSource, credit_bytes: u32) -> Result<MultiFetcher, Error> {
        let credit = credit(credit_bytes)?;
        Ok(MultiFetcher::new(
            self.context.clone(),
            origin,
            credit,
            self.client.clone(),
            self.throttle.clone(),
        ))
    }

    /// Serves a member of a group until it leaves or disconnects.
    pub(super) async fn run_member(
        self,
        request: api::ConsumeJoin,
        origin: CallSource,
    ) -> Result<(), Error> {
        let mut feed = self.fetcher(origin, request.credit_bytes)?;
        let plain_batches = request.plain_batches;
        let processing_timeout = match request.processing_timeout_ms {
            0 => self.context.limits().processing_timeout,
            ms => Duration::from_millis(ms.into()),
        };
        let joined = join(&self.context, request, self.address.clone()).await?;
        feed.group = Some(joined.group.id);
        let member = Member::new(&self.context, joined)?;
        let heartbeat_interval = member.heartbeat_interval();
        let mut running = Running::new(self, feed, plain_batches);
        running.member = Some(member);
        running.heartbeat_interval = heartbeat_interval;
        running.processing_timeout = processing_timeout;
        running.run().await
    }

    /// Serves a client that names its partitions, until it disconnects.
    pub(super) async fn run_assigned(
        self,
        request: api::ConsumeAssign,
        origin: CallSource,
    ) -> Result<(), Error> {
        let mut feed = self.fetcher(origin, request.credit_bytes)?;
        let found =
            assign::assign(&self.context, &request, RequestContext::for_stream_item(origin))
                .await?;
        let mut assignments = Vec::with_capacity(found.len());
        for (target, position) in found {
            assignments.push(assign::describe(&request.topic, &target, position));
            feed.add(target.partition.into(), request.topic.clone(), target, position);
        }
        let mut running = Running::new(self, feed, request.plain_batches);
        running.outbox.push_back(Response::Assigned(api::ConsumeAssigned { assignments }));
        running.run().await
    }
}

impl Running {
    fn new(stream: Stream, feed: MultiFetcher, plain_batches: bool) -> Self {
        let processing_timeout = stream.context.limits().processing_timeout;
        Self {
            stream,
            feed,
            member: None,
            outbox: VecDeque::new(),
            unsent: None,
            plain_batches,
            heartbeat_interval: HEARTBEAT_INTERVAL,
            processing_timeout,
            active_at: Instant::now(),
            sent_at: Instant::now(),
            throttled_until: None,
        }
    }

    /// Returns true if records have to wait for the quota, which all streams and calls of the user share.
    fn is_throttled(&mut self) -> bool {
        if self.throttled_until.is_none() && self.unsent.is_some() {
            let delay = self.stream.throttle.count_read(0).min(RECHECK_INTERVAL);
            if !delay.is_zero() {
                self.stream.throttle.count_delay(delay);
                self.throttled_until = Some(Instant::now() + delay);
            }
        }
        self.throttled_until.is_some()
    }

    async fn run(mut self) -> Result<(), Error> {
        while self.step().await? {
            if self.outbox.is_empty() && self.member.as_ref().is_some_and(Member::is_done) {
                return self.leave().await;
            }
        }
        Ok(())
    }

    /// Processes one event. Returns false if the client has disconnected.
    async fn step(&mut self) -> Result<bool, Error> {
        self.take_outputs();
        let has_credit = !self.feed.is_stalled(self.unsent.is_some()) && !self.is_throttled();
        if has_credit && self.outbox.is_empty() {
            self.fill_outbox();
        }
        let is_idle = self.outbox.is_empty();
        let may_prepare = self
            .unsent
            .as_ref()
            .is_some_and(|unsent| unsent.takes_memory() || is_idle && has_credit);
        let may_fetch = is_idle && self.unsent.is_none();
        let may_read = self.stream.is_open
            && self.outbox.len() < OUTBOX_MAX
            && self.member.as_ref().is_none_or(Member::accepts_requests);
        let has_uncommitted = self.member.as_ref().is_some_and(Member::has_uncommitted);
        let waits_since = if has_uncommitted { self.active_at } else { self.sent_at };
        let is_leaving = self.member.as_ref().is_some_and(Member::is_leaving);
        let heartbeat_at = self.sent_at + self.heartbeat_interval;
        tokio::select! {
            // Requests and changes of the group take precedence over records.
            biased;
            request = self.stream.requests.try_next(), if may_read => match request? {
                Some(request) => self.on_request(request.message)?,
                None => self.stream.is_open = false,
            },
            done = step_member(&mut self.member) => done?,
            sent = send_first(&self.stream.responses, &mut self.outbox), if !is_idle => {
                let Some(delivered) = sent else { return Ok(false) };
                self.on_sent(delivered);
            }
            () = self.stream.responses.closed(), if is_idle => return Ok(false),
            end = &mut self.stream.lifetime => return Err(end.into()),
            () = sleep_until(waits_since + self.processing_timeout), if has_uncommitted || !is_idle => {
                self.leave().await?;
                return Err(Error::SlowConsumer);
            }
            () = sleep_until(heartbeat_at), if is_idle => self.send_heartbeat(),
            Some(()) = OptionFuture::from(self.throttled_until.map(sleep_until)) => self.throttled_until = None,
            prepared = prepare(&mut self.unsent, &self.stream.context), if may_prepare => prepared?,
            (number, event) = self.feed.next(), if may_fetch && !is_leaving => {
                self.on_fetched(number, event)?;
            }
        }
        Ok(true)
    }

    /// Notes that a response was sent. `delivered` is the assignment and the next offset of its
    /// records, if it had any.
    fn on_sent(&mut self, delivered: Option<(u64, u64)>) {
        self.sent_at = Instant::now();
        if let Some((assignment_id, next_offset)) = delivered {
            self.active_at = self.sent_at;
            if let Some(member) = &mut self.member {
                member.on_delivered(assignment_id, next_offset);
            }
        }
    }

    fn on_request(&mut self, request: Option<Request>) -> Result<(), Error> {
        let Some(request) = request else { return Ok(()) };
        match (request, &mut self.member) {
            (Request::Heartbeat(_), _) => {}
            (Request::Credit(credit), _) => {
                let bytes = credit.bytes;
                if self.feed.credit().saturating_add(bytes.into()) > CREDIT_BYTES_MAX.into() {
                    let expected = format!("at most {CREDIT_BYTES_MAX} unused bytes in total");
                    return Err(Error::field("credit.bytes", expected));
                }
                self.feed.add_credit(bytes);
            }
            (Request::Pause(pause), _) => {
                pause.assignment_ids.iter().for_each(|id| self.feed.pause(*id, true));
            }
            (Request::Resume(resume), _) => {
                resume.assignment_ids.iter().for_each(|id| self.feed.pause(*id, false));
            }
            (Request::Commit(commit), Some(member)) => {
                self.active_at = Instant::now();
                member.on_commit(commit)?;
            }
            (Request::RevokeAck(ack), Some(member)) => member.on_revoke_ack(ack.assignment_ids),
            (Request::Leave(_), Some(member)) => {
                member.on_leave();
                self.unsent = None;
                self.outbox.retain(|response| !matches!(response, Response::Data(_)));
            }
            (Request::Commit(_) | Request::RevokeAck(_) | Request::Leave(_), None) => {
                return Err(Error::field("message", "a request that needs no group"));
            }
            (Request::Join(_) | Request::Assign(_), _) => {
                return Err(Error::field("message", "neither `join` nor `assign` after the first"));
            }
        }
        Ok(())
    }

    /// Carries out the instructions of the member.
    fn take_outputs(&mut self) {
        let outputs = self.member.as_mut().map(Member::take_outputs).unwrap_or_default();
        for output in outputs {
            match output {
                Output::Send(response) => self.outbox.push_back(response),
                Output::Read { assignment_id, topic, target, position } => {
                    self.feed.add(assignment_id, topic, target, position);
                }
                Output::Stop(assignment_id) => {
                    self.feed.remove(assignment_id);
                    self.unsent.take_if(|unsent| unsent.assignment_id() == assignment_id);
                    // The client returns the credit only for the records that it gets.
                    let mut unused_bytes = 0;
                    self.outbox.retain(|response| match response {
                        Response::Data(data) if data.assignment_id == assignment_id => {
                            unused_bytes += data.credit_used_bytes;
                            false
                        }
                        _ => true,
                    });
                    self.feed.add_credit(unused_bytes);
                }
            }
        }
    }

    fn on_fetched(&mut self, assignment_id: u64, event: FetchEvent) -> Result<(), Error> {
        match event {
            FetchEvent::Data { topic, partition, batches, from_offset, filter, position } => {
                let data = api::ConsumeData {
                    assignment_id,
                    high_watermark: position.high_watermark,
                    topic,
                    partition,
                    ..api::ConsumeData::default()
                };
                let offsets = from_offset..position.next_offset;
                let unsent = Unsent::new(batches, offsets, self.plain_batches, filter, data);
                self.unsent = Some(unsent);
            }
            FetchEvent::Gap { from_offset, to_offset } => {
                if self.member.is_some() {
                    let missed = to_offset - from_offset;
                    add(&self.stream.context.counters().records_missed, missed);
                }
                let gap = api::ConsumeGap { assignment_id, from_offset, to_offset };
                self.outbox.push_back(Response::Gap(gap));
            }
            FetchEvent::Failed(error) => return Err(error),
        }
        Ok(())
    }

    /// Moves the next message with records to the outbox, unless they need conversion.
    fn fill_outbox(&mut self) {
        let Some(unsent) = &mut self.unsent else { return };
        if let Some(data) = unsent.next_message(&self.stream.client) {
            self.feed.use_credit(data.credit_used_bytes);
            self.stream.throttle.count_read(data.credit_used_bytes as usize);
            self.outbox.push_back(Response::Data(data));
        }
        self.unsent.take_if(|unsent| unsent.is_empty());
    }

    fn send_heartbeat(&mut self) {
        let unsent =
            self.unsent.as_ref().map(|unsent| (unsent.assignment_id(), unsent.next_offset()));
        let position = |(assignment_id, at): (u64, Position)| api::AssignmentPosition {
            assignment_id,
            // The fetcher is ahead of the client by the unsent batches.
            next_offset: match unsent {
                Some((id, next_offset)) if id == assignment_id => next_offset,
                _ => at.next_offset,
            },
            high_watermark: at.high_watermark,
            log_start_offset: at.log_start_offset,
        };
        let positions = self.feed.positions().map(position).collect();
        self.outbox.push_back(Response::Heartbeat(api::ConsumeHeartbeat { positions }));
    }

    async fn leave(&mut self) -> Result<(), Error> {
        if let Some(member) = &mut self.member {
            member.leave().await;
        }
        Ok(())
    }
}

/// Sends the first response as soon as the connection has space for it. Returns the assignment and
/// the next offset of its records, if it has any, or `None` if the client has disconnected.
///
/// Cancel safe: the response then stays in the outbox.
async fn send_first(
    responses: &mpsc::Sender<Result<api::ConsumeResponse, Error>>,
    outbox: &mut VecDeque<Response>,
) -> Option<Option<(u64, u64)>> {
    let permit = responses.reserve().await.ok()?;
    let message = outbox.pop_front();
    let delivered = match &message {
        // A client that commits only the records that it gets is not slow, so offsets after the last record do not count.
        Some(Response::Data(data)) => data
            .batches
            .last()
            .map(|last| (data.assignment_id, last.base_offset + u64::from(last.record_count))),
        _ => None,
    };
    permit.send(Ok(api::ConsumeResponse { message }));
    Some(delivered)
}

/// Cancel safe.
async fn prepare(unsent: &mut Option<Unsent>, context: &Context) -> Result<(), Error> {
    match unsent {
        Some(unsent) => unsent.prepare(context).await,
        None => std::future::pending().await,
    }
}

async fn step_member(member: &mut Option<Member>) -> Result<(), Error> {
    match member {
        Some(member) => member.step().await,
        None => std::future::pending().await,
    }
}
