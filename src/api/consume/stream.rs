//! A consume stream: moves messages between the client, the fetcher and the member.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _, OptionFuture, pending};
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use quipu_engine::group::session_timeout;
use quipu_protocol::filter::Filter;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::proto::v1::consume_request::Message as Request;
use quipu_protocol::proto::v1::consume_response::Message as Response;
use tokio::sync::mpsc::{self, OwnedPermit};
use tokio::time::{Instant, sleep_until};

use super::assign::{self, Assigned};
use super::join::join;
use super::member::{Member, Output};
use super::multi_fetch::{FetchEvent, MultiFetcher};
use super::unsent::Unsent;
use super::{CREDIT_BYTES_MAX, credit};
use crate::connection::silence::Silence;
use crate::lifetime::{End, Lifetime, Messages, StreamContext};
use crate::limits::quota::{RECHECK_INTERVAL, Throttle};
use crate::limits::read_buffer::Disconnect;
use crate::peer::{CallSource, RequestContext};
use crate::read::position;
use crate::read::records::{Form, MESSAGE_RECORDS_MAX};
use crate::{Context, Error};

/// Maximum number of responses that wait for the client. At the limit, its requests are not read.
const OUTBOX_MAX: usize = 64;
/// The heartbeat interval of streams without a group.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which a slow member gets the records of its next partition. One read can be hours of
/// work for such a member.
const TURN_MAX: Duration = Duration::from_secs(1);
/// Time for which a stream that has to end waits for the last commits of a paced member. The member
/// would otherwise process these records again on its next stream.
const LAST_COMMITS_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection's side of a stream.
pub(super) struct Stream {
    context: Context,
    pub(super) requests: Messages<api::ConsumeRequest>,
    /// False once the client has closed its side. It still receives records.
    is_open: bool,
    responses: mpsc::Sender<Result<api::ConsumeResponse, Error>>,
    lifetime: Lifetime,
    client: Disconnect,
    silence: Silence,
    /// IP address of the client.
    address: String,
    throttle: Throttle,
}

/// A stream with its own partitions, or with partitions that a group assigns.
///
/// * The fetcher reads only while `outbox` and `unsent` are empty. So a client that does not read
///   uses the memory of one turn at most.
/// * A message with records is sent only if the client has given credit or has committed enough,
///   and if the quota of its user allows it.
struct Running {
    stream: Stream,
    feed: MultiFetcher,
    member: Option<Member>,
    /// The topic of a stream without a group.
    topic: String,
    /// Selects the only key that a stream without a group reads.
    key_filter: Option<Arc<Filter>>,
    /// True if a gap in the history of the client ends the stream.
    continues_position: bool,
    /// The partitions that are added to `topic` while the stream runs.
    additions: BoxStream<'static, Result<Assigned, Error>>,
    /// Responses that wait for space in the queue of the connection.
    outbox: VecDeque<Response>,
    /// Batches that were read and wait for credit or for conversion.
    unsent: Option<Unsent>,
    /// The time at which the batches in `unsent` were read.
    read_at: Instant,
    form: Form,
    heartbeat_interval: Duration,
    processing_timeout: Duration,
    /// Resolves when the process of a member has not answered for the session timeout.
    session_end: BoxFuture<'static, ()>,
    /// The reason why the stream has to end, and the time until which the stream waits for commits.
    ending: Option<(End, Instant)>,
    sent_at: Instant,
    /// The time at which the stream checks again whether the quota of the user allows records.
    /// Other responses do not wait.
    throttled_until: Option<Instant>,
}

impl Stream {
    /// Creates the connection's side of a stream, before the first request is read.
    pub(super) fn new(
        context: &Context,
        requests: Messages<api::ConsumeRequest>,
        responses: mpsc::Sender<Result<api::ConsumeResponse, Error>>,
        stream: &StreamContext,
    ) -> Self {
        let lifetime = stream.lifetime(context);
        let client = stream.client.clone();
        let address = stream.address.map_or_default(|address| address.to_string());
        let context = context.clone();
        Self {
            context,
            requests,
            is_open: true,
            responses,
            lifetime,
            client,
            silence: stream.silence.clone(),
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
        let form =
            form_of(request.stored_batches, request.decompress, &request.accepted_codecs, origin);
        let processing_timeout = match request.processing_timeout_ms {
            0 => self.context.limits().processing_timeout,
            ms => Duration::from_millis(ms.into()),
        };
        let joined = join(&self.context, request, self.address.clone()).await?;
        feed.group = Some(joined.group.id);
        let session_end = self.silence.clone().lasts(session_timeout(&joined.group));
        let member = Member::new(&self.context, joined, processing_timeout)?;
        let heartbeat_interval = member.heartbeat_interval();
        let mut running = Running::new(self, feed, form);
        running.session_end = session_end.boxed();
        running.member = Some(member);
        running.heartbeat_interval = heartbeat_interval;
        running.processing_timeout = processing_timeout;
        running.run().await
    }

    /// Serves a client that names its partitions, until it disconnects or the partitions have
    /// reached their ends.
    pub(super) async fn run_assigned(
        self,
        request: api::ConsumeAssign,
        origin: CallSource,
    ) -> Result<(), Error> {
        let mut feed = self.fetcher(origin, request.credit_bytes)?;
        feed.key.clone_from(&request.key);
        let call = RequestContext::with_default_timeout(origin);
        let (assigned, warning) = assign::assign(&self.context, &request, call).await?;
        let additions = assign::additions(&self.context, &request, &assigned, origin);
        let mut running = Running::new(
            self,
            feed,
            form_of(request.stored_batches, request.decompress, &request.accepted_codecs, origin),
        );
        running.continues_position = assign::exact_position(&request).is_some();
        running.key_filter = request.key.map(|key| Arc::new(Filter::of_key(&key)));
        running.topic = request.topic;
        running.additions = additions;
        running.on_assigned(assigned, warning);
        running.run().await
    }
}

impl Running {
    /// Creates a stream without a group and without partitions. The caller then sets the fields for
    /// a member, or those for a client that names its partitions.
    fn new(stream: Stream, feed: MultiFetcher, form: Form) -> Self {
        let processing_timeout = stream.context.limits().processing_timeout;
        Self {
            stream,
            feed,
            member: None,
            topic: String::new(),
            key_filter: None,
            continues_position: false,
            additions: stream::pending().boxed(),
            outbox: VecDeque::new(),
            unsent: None,
            read_at: Instant::now(),
            form,
            heartbeat_interval: HEARTBEAT_INTERVAL,
            processing_timeout,
            session_end: pending().boxed(),
            ending: None,
            sent_at: Instant::now(),
            throttled_until: None,
        }
    }

    /// Returns true if records have to wait for the quota, which all streams and calls of the user
    /// share.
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

    /// Processes events until the stream ends. Returns `Ok` if the client has disconnected, if the
    /// member has left, or if a stream without a group has sent all partitions up to their ends.
    async fn run(mut self) -> Result<(), Error> {
        while self.step().await? {
            // None of the ends below may drop a response that waits for the client.
            if !self.outbox.is_empty() {
                continue;
            }
            match &mut self.member {
                None if self.feed.is_empty() && self.unsent.is_none() => break,
                Some(member) if member.is_done() => {
                    member.leave().await;
                    break;
                }
                Some(member) if !member.has_uncommitted() => {
                    // The stream had to end, and has only waited for these last commits.
                    if let Some((end, _)) = self.ending {
                        return Err(end.into());
                    }
                }
                Some(_) | None => {}
            }
        }
        Ok(())
    }

    /// Processes one event. Returns false if the client has disconnected.
    async fn step(&mut self) -> Result<bool, Error> {
        self.take_outputs();
        let room = self.room();
        let may_send =
            room > 0 && !self.feed.is_stalled(self.unsent.is_some()) && !self.is_throttled();
        if may_send && self.outbox.is_empty() {
            self.fill_outbox(room)?;
        }
        let is_idle = self.outbox.is_empty();
        // `prepare` converts batches that can be sent now. It also continues a conversion, and
        // frees converted records that the client does not read.
        let may_prepare = match &self.unsent {
            Some(unsent) => unsent.takes_memory() || (is_idle && may_send),
            None => false,
        };
        let may_fetch = is_idle && room > 0 && self.unsent.is_none();
        let may_read = self.stream.is_open
            && self.outbox.len() < OUTBOX_MAX
            && self.member.as_ref().is_none_or(Member::accepts_requests);
        // The client is too slow if the stream waits too long for a commit, a start or a read.
        let waits_since = match &self.member {
            Some(member) if member.is_awaited() => Some(member.active_at()),
            _ if !is_idle => Some(self.sent_at),
            _ => None,
        };
        let slow_at = waits_since.map(|since| since + self.processing_timeout);
        let heartbeat_at = self.sent_at + self.heartbeat_interval;
        tokio::select! {
            // Requests and changes of the group take precedence over records.
            biased;
            request = self.stream.requests.try_next(), if may_read => match request? {
                Some(request) => self.on_request(request.message)?,
                None => self.stream.is_open = false,
            },
            done = step_member(&mut self.member) => done?,
            Some(added) = self.additions.next() => self.on_assigned(added?, None),
            permit = self.stream.responses.clone().reserve_owned(), if !is_idle => {
                let Ok(permit) = permit else { return Ok(false) };
                self.send_first(permit);
            }
            () = self.stream.responses.closed(), if is_idle => return Ok(false),
            end = &mut self.stream.lifetime, if self.ending.is_none() => {
                if !self.member.as_ref().is_some_and(Member::is_paced) {
                    return Err(end.into());
                }
                self.ending = Some((end, Instant::now() + LAST_COMMITS_TIMEOUT));
            }
            end = wait_for_end(self.ending) => return Err(end.into()),
            Some(()) = OptionFuture::from(slow_at.map(sleep_until)) => {
                self.leave().await;
                return Err(Error::SlowConsumer);
            }
            () = &mut self.session_end => {
                let address = &self.stream.address;
                tracing::info!(
                    %address,
                    "removing a member that has not answered for the session timeout"
                );
                self.stream.context.counters().count_expired(1);
                self.leave().await;
                return Err(Error::SessionExpired);
            }
            () = sleep_until(heartbeat_at), if is_idle => {
                // A slow client may first read the records that this node has.
                if self.unsent.is_none()
                    && self.feed.positions().all(|(_, at)| at.next_offset >= at.high_watermark)
                {
                    self.stream.context.check_not_cut_off()?;
                }
                self.send_heartbeat();
            }
            Some(()) = OptionFuture::from(self.throttled_until.map(sleep_until)) => {
                self.throttled_until = None;
            }
            prepared = prepare(&mut self.unsent, &self.stream.context), if may_prepare => prepared?,
            (number, event) = self.feed.next(), if may_fetch => self.on_fetched(number, event)?,
        }
        Ok(true)
    }

    /// Announces partitions of a stream without a group, and begins to read them.
    fn on_assigned(&mut self, assigned: Assigned, warning: Option<String>) {
        let mut assignments = Vec::with_capacity(assigned.len());
        for (target, position) in assigned {
            assignments.push(assign::describe(&self.topic, &target, position));
            self.feed.add(target.partition.into(), self.topic.clone(), target, position);
        }
        let warning = warning.unwrap_or_default();
        self.outbox.push_back(Response::Assigned(api::ConsumeAssigned { assignments, warning }));
    }

    /// Returns the number of single records that the next message may have. With 0, no records are
    /// sent in any form.
    fn room(&self) -> usize {
        match &self.member {
            Some(member) if member.is_leaving() || self.ending.is_some() => 0,
            Some(member) => member.room(),
            None => MESSAGE_RECORDS_MAX,
        }
    }

    /// Sends the first response of the outbox.
    fn send_first(&mut self, permit: OwnedPermit<Result<api::ConsumeResponse, Error>>) {
        let message = self.outbox.pop_front();
        if let (Some(Response::Data(data)), Some(member)) = (&message, &mut self.member) {
            member.on_delivered(data);
        }
        self.sent_at = Instant::now();
        permit.send(Ok(api::ConsumeResponse { message }));
    }

    /// Handles a message of the client after the first one. Ignores an empty message. An error ends
    /// the stream.
    fn on_request(&mut self, request: Option<Request>) -> Result<(), Error> {
        let Some(request) = request else { return Ok(()) };
        match (request, &mut self.member) {
            (Request::Heartbeat(_), _) => {}
            (Request::Credit(credit), member) => {
                if let Some(member) = member {
                    member.on_credit();
                }
                let bytes = credit.bytes;
                if self.feed.credit().saturating_add(bytes.into()) > CREDIT_BYTES_MAX.into() {
                    let expected = format!("at most {CREDIT_BYTES_MAX} unused bytes in total");
                    return Err(Error::field("credit.bytes", expected));
                }
                self.feed.add_credit(bytes);
            }
            (Request::Pause(pause), _) => {
                for id in pause.assignment_ids {
                    self.feed.pause(id, true);
                }
            }
            (Request::Resume(resume), _) => {
                for id in resume.assignment_ids {
                    self.feed.pause(id, false);
                }
            }
            (Request::Commit(commit), Some(member)) => member.on_commit(commit)?,
            (Request::RevokeAck(ack), Some(member)) => member.on_revoke_ack(ack.assignment_ids),
            (Request::Start(start), Some(member)) => member.on_start(start),
            (Request::Leave(_), Some(member)) => {
                member.on_leave();
                // A member that leaves gets no more records, but still gets the answers to its
                // commits.
                self.unsent = None;
                self.outbox.retain(|response| !matches!(response, Response::Data(_)));
            }
            (
                Request::Commit(_) | Request::RevokeAck(_) | Request::Start(_) | Request::Leave(_),
                None,
            ) => {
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
        let outputs = self.member.as_mut().map_or_default(Member::take_outputs);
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

    /// Handles an event of the fetcher. Batches wait in `unsent`, a gap is reported to the client,
    /// and a partition that cannot be read ends the stream with its error.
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
                let filter = (filter.or_else(|| self.key_filter.clone()), self.feed.group);
                // `step` fetches only while `unsent` is `None`, so this replaces no batches.
                self.unsent = Some(Unsent::new(batches, offsets, self.form, filter, data));
                self.read_at = Instant::now();
            }
            FetchEvent::Gap { from_offset, to_offset, is_skip, follows_lost_records } => {
                if let Some(group) = self.feed.group
                    && !is_skip
                {
                    self.stream.context.counters().count_missed(group, to_offset - from_offset);
                }
                let gap = api::ConsumeGap {
                    assignment_id,
                    from_offset,
                    to_offset,
                    is_skip,
                    follows_lost_records,
                };
                if self.continues_position {
                    position::check_gap(&self.topic, &gap)?;
                }
                self.outbox.push_back(Response::Gap(gap));
            }
            FetchEvent::Failed(error) => return Err(error),
        }
        Ok(())
    }

    /// Moves the next message with records to the outbox, unless they need conversion.
    fn fill_outbox(&mut self, records_max: usize) -> Result<(), Error> {
        let Some(unsent) = &mut self.unsent else { return Ok(()) };
        let Some(data) = unsent.next_message(records_max, &self.stream.client)? else {
            return Ok(());
        };
        self.feed.use_credit(data.credit_used_bytes);
        self.stream.throttle.count_read(data.credit_used_bytes as usize);
        self.outbox.push_back(Response::Data(data));
        let is_paced = self.member.as_ref().is_some_and(Member::is_paced);
        if unsent.is_empty() {
            self.unsent = None;
        } else if is_paced && self.read_at.elapsed() >= TURN_MAX {
            self.feed.rewind(unsent.assignment_id(), unsent.next_offset());
            self.unsent = None;
        }
        Ok(())
    }

    /// Queues a heartbeat that tells the client the next offset and the bounds of the log for each
    /// partition.
    fn send_heartbeat(&mut self) {
        let unsent =
            self.unsent.as_ref().map(|unsent| (unsent.assignment_id(), unsent.next_offset()));
        let mut positions = Vec::new();
        for (assignment_id, at) in self.feed.positions() {
            // The fetcher is ahead of the client by the unsent batches.
            let next_offset = match unsent {
                Some((id, next_offset)) if id == assignment_id => next_offset,
                _ => at.next_offset,
            };
            positions.push(api::AssignmentPosition {
                assignment_id,
                next_offset,
                high_watermark: at.high_watermark,
                log_start_offset: at.log_start_offset,
            });
        }
        self.outbox.push_back(Response::Heartbeat(api::ConsumeHeartbeat { positions }));
    }

    async fn leave(&mut self) {
        if let Some(member) = &mut self.member {
            member.leave().await;
        }
    }
}

fn form_of(stored_batches: bool, decompress: bool, codecs: &[i32], origin: CallSource) -> Form {
    // A newer client may accept codecs that this node does not know.
    let accepts_lz4 = codecs.contains(&api::Codec::Lz4.into());
    let accepts_zstd = codecs.contains(&api::Codec::Zstd.into());
    match (stored_batches, decompress) {
        (true, true) => Form::PlainBatches { accepts_lz4, accepts_zstd },
        (true, false) => Form::StoredBatches { accepts_zstd },
        (false, _) => Form::Records { accepted_bytes: origin.accepted_bytes },
    }
}

/// Waits until the time for the last commits is over. Cancel safe.
async fn wait_for_end(ending: Option<(End, Instant)>) -> End {
    let Some((end, until)) = ending else { return std::future::pending().await };
    sleep_until(until).await;
    end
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
