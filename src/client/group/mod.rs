//! The group consumer is a member of a consumer group.
//!
//! * The application calls [`GroupConsumer::next`] for each event. This call marks the previous
//!   record as processed. Automatic commits contain only processed records. So after a crash
//!   records can be delivered again, but none is skipped (at-least-once delivery).
//! * For at-most-once delivery, use [`Commit::Manual`] and call [`GroupConsumer::commit`] before
//!   the application processes a record.
//! * Assignments are events in the order of the records. [`GroupEvent::Assigned`] precedes the
//!   first record of a partition, and [`GroupEvent::Revoked`] follows the last one. The partition
//!   moves only after the offsets that the application commits before its next call are committed.
//! * A task sends heartbeats while the application processes records. After a lost connection it
//!   joins again through another node, as the same member with the same offsets. If the application
//!   can hang, set [`GroupConsumerConfig::processing_timeout`].
//! * Memory is bounded. The server sends no more bytes than it has credit for. The consumer returns
//!   the credit of a message after the application has taken all its records.
//!
//! [`member`] has the state of the member without I/O. [`task`] has the I/O. The files in
//! `proto/transcripts` specify the member of every library, and a unit test replays them.

mod buffer;
mod commits;
mod config;
mod event;
mod member;
mod on_message;
mod partitions;
mod rejoin;
mod send;
mod session;
mod task;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod transcripts;

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use futures_util::stream::{self, Stream};
use quipu_protocol::proto::v1::consume_response::Message as ServerMessage;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinHandle;

pub use self::commits::CommitFuture;
use self::commits::{CommitRequest, Waiter};
pub use self::config::{Commit, GroupConsumerConfig};
pub use self::event::{
    Assigned, GroupEvent, Lost, Rebalance, Revoked, RevokedPartitions, TopicPartition,
};
use self::member::{Batch, Member};
use self::rejoin::StreamEnd;
use self::task::Driver;
use super::{Client, Error, ErrorDetail, Record};
use crate::Event;
use crate::decode::Decoder;

/// The maximum number of unanswered commits with a caller that waits for them.
const COMMITS_MAX: usize = 4096;
/// The time limit for leaving the group.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

type Callback = Box<dyn FnMut(Rebalance<'_>) + Send>;

/// The state that the consumer shares with its task.
#[derive(Debug)]
pub(crate) struct Shared {
    member: Mutex<Member>,
    is_running: Mutex<bool>,
    /// Wakes the task, because it may have to send a request.
    to_driver: Notify,
    /// Wakes the application, because there may be an event or an error.
    to_application: Notify,
}

impl Shared {
    fn new(member: Member) -> Self {
        Self {
            member: Mutex::new(member),
            is_running: Mutex::new(false),
            to_driver: Notify::new(),
            to_application: Notify::new(),
        }
    }

    fn member(&self) -> MutexGuard<'_, Member> {
        self.member.lock().expect("no thread panics with the lock")
    }

    /// Sets the flag for a running task. Returns its previous value.
    fn set_running(&self, is_running: bool) -> bool {
        let mut state = self.is_running.lock().expect("no thread panics with the lock");
        std::mem::replace(&mut state, is_running)
    }

    /// Handles a message of the server. The lock is not held while batches are decoded, so the
    /// application can take buffered records.
    fn receive(
        &self,
        now: Instant,
        message: ServerMessage,
        decoder: &mut Decoder,
    ) -> Result<(), StreamEnd> {
        let mut member = self.member();
        member.on_activity(now)?;
        if let ServerMessage::Data(data) = &message {
            member.commits.on_records(now);
            if let Some(source) = member.source(data.assignment_id) {
                drop(member);
                let mut events = VecDeque::new();
                let take = |record| events.push_back(Event::Record(record));
                let of = (&source.topic, source.partition);
                decoder.decode(of, &data.batches, source.from, take).map_err(StreamEnd::Corrupt)?;
                self.member().on_data(&source, data, events);
                return Ok(());
            }
        }
        Ok(member.on_response(now, message)?)
    }

    fn commit(
        &self,
        at: &TopicPartition,
        request: CommitRequest,
        waiter: Option<Waiter>,
    ) -> Result<(), Error> {
        self.member().commit(Instant::now(), at, request, waiter)?;
        self.to_driver.notify_one();
        Ok(())
    }
}

/// A member of a consumer group. It joins the group at the first call of [`GroupConsumer::next`].
///
/// If it is dropped, the group removes the member after the session timeout. Use
/// [`GroupConsumer::close`] to leave immediately.
pub struct GroupConsumer {
    client: Client,
    shared: Arc<Shared>,
    task: Option<JoinHandle<()>>,
    /// Permits for unanswered commits, at most [`COMMITS_MAX`].
    permits: Arc<Semaphore>,
    callback: Option<Callback>,
}

impl fmt::Debug for GroupConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupConsumer").field("shared", &self.shared).finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a group consumer.
    pub fn group_consumer(&self, config: GroupConsumerConfig) -> GroupConsumer {
        let member = Member::new(config.bounded(), self.config().timeout, Instant::now());
        GroupConsumer {
            client: self.clone(),
            shared: Arc::new(Shared::new(member)),
            task: None,
            permits: Arc::new(Semaphore::new(COMMITS_MAX)),
            callback: None,
        }
    }
}

impl GroupConsumer {
    /// Sets a callback for assigned, revoked and lost partitions. [`GroupConsumer::next`] then
    /// calls it instead of returning these events. Revoked partitions are released after the
    /// callback returns.
    pub fn on_rebalance(&mut self, callback: impl FnMut(Rebalance<'_>) + Send + 'static) {
        self.callback = Some(Box::new(callback));
    }

    /// Waits for the next event. Marks the previous event as processed.
    ///
    /// After a lost connection, the consumer reconnects until the client's timeout expires.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no attempt succeeds within this time, [`Error::NotFound`] if the
    /// group does not exist, [`Error::CorruptBatch`], and other errors of the server. Permanent
    /// failures of automatic commits are returned too. The next call retries, except after
    /// [`Error::Fenced`]: another member has joined with the same instance id, and all further
    /// calls fail.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If it is cancelled, no event is lost. The previous event is
    /// marked as processed anyway.
    pub async fn next(&mut self) -> Result<GroupEvent, Error> {
        self.mark_processed();
        loop {
            if let Some(event) = self.take() {
                return Ok(event);
            }
            if let Some(error) = self.shared.member().take_error() {
                return Err(error);
            }
            self.ensure_running();
            self.shared.to_application.notified().await;
        }
    }

    /// Waits for up to `records_max` records and gaps of any partitions, at least one. Marks the
    /// previous batch as processed. Rebalances are reported only to [`Self::on_rebalance`].
    ///
    /// An incomplete batch is returned after `wait_max`, or once it reaches half of
    /// [`GroupConsumerConfig::credit_bytes`]. A cancelled call does not restart that time.
    ///
    /// # Errors
    /// Like [`GroupConsumer::next`].
    ///
    /// # Cancel safety
    /// Like [`GroupConsumer::next`].
    pub async fn next_batch(
        &mut self,
        records_max: usize,
        wait_max: Duration,
    ) -> Result<Vec<Event>, Error> {
        self.mark_processed();
        loop {
            let notice = self.shared.member().next_notice(Instant::now());
            if let Some(notice) = notice {
                self.finish_rebalance(notice);
                continue;
            }
            let wait = {
                let mut member = self.shared.member();
                let batch = member.next_batch(Instant::now(), records_max.max(1), wait_max);
                if member.has_credit_to_give() {
                    self.shared.to_driver.notify_one();
                }
                let wait = match batch {
                    Batch::Ready(events) => return Ok(events),
                    Batch::Incomplete(wait) => Some(wait),
                    Batch::Empty => None,
                };
                if let Some(error) = member.take_error() {
                    return Err(error);
                }
                wait
            };
            self.ensure_running();
            tokio::select! {
                () = self.shared.to_application.notified() => {}
                Some(()) = OptionFuture::from(wait.map(tokio::time::sleep)) => {}
            }
        }
    }

    /// Returns the events as a stream. Each event is marked as processed when the next one is
    /// requested. After an error, the stream continues with the next attempt.
    pub fn into_stream(self) -> impl Stream<Item = Result<GroupEvent, Error>> {
        stream::unfold(self, async |mut member| Some((member.next().await, member)))
    }

    /// Returns the next event that was already received. Marks the previous event as processed.
    pub fn try_next(&mut self) -> Option<GroupEvent> {
        self.mark_processed();
        self.take()
    }

    /// Begins a partition at another offset than the group's, for example at the one that the
    /// application has stored in a database. Call it right after [`GroupEvent::Assigned`].
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if the last event did not assign the partition. If the offset is
    /// beyond the end of the partition, [`GroupConsumer::next`] fails.
    pub fn start_at(&mut self, at: &TopicPartition, next_offset: u64) -> Result<(), Error> {
        self.shared.member().start_at(at, next_offset)
    }

    /// Marks the last returned event as processed. [`GroupConsumer::next`] does the same. Call this
    /// method for the last event before [`GroupConsumer::close`].
    pub fn mark_processed(&mut self) {
        let has_request = self.shared.member().finish(Instant::now());
        if has_request {
            self.shared.to_driver.notify_one();
        }
    }

    /// Returns the next received event. Calls the callback for rebalance events if there is one.
    fn take(&mut self) -> Option<GroupEvent> {
        loop {
            let event = self.next_event()?;
            if self.callback.is_none()
                || matches!(event, GroupEvent::Record(_) | GroupEvent::Gap(_))
            {
                return Some(event);
            }
            self.finish_rebalance(event);
        }
    }

    fn finish_rebalance(&mut self, mut event: GroupEvent) {
        if let Some(callback) = &mut self.callback {
            match &mut event {
                GroupEvent::Record(_) | GroupEvent::Gap(_) => {}
                GroupEvent::Assigned(assigned) => {
                    let names = Vec::from_iter(assigned.iter().map(Assigned::name));
                    callback(Rebalance::Assigned(assigned));
                    for chosen in assigned.iter().filter(|chosen| names.contains(&chosen.name())) {
                        let started =
                            self.shared.member().start_at(&chosen.name(), chosen.next_offset);
                        started.expect("the last event has assigned the partition");
                    }
                }
                GroupEvent::Revoked(revoked) => {
                    let shared = &self.shared;
                    callback(Rebalance::Revoked(RevokedPartitions { revoked, shared }));
                }
                GroupEvent::Lost(lost) => callback(Rebalance::Lost(lost)),
            }
        }
        self.mark_processed();
    }

    fn next_event(&self) -> Option<GroupEvent> {
        let mut member = self.shared.member();
        let event = member.next_event(Instant::now());
        if member.has_credit_to_give() {
            self.shared.to_driver.notify_one();
        }
        event
    }

    fn ensure_running(&mut self) {
        if !self.shared.set_running(true) {
            let driver = Driver::new(self.client.clone(), self.shared.clone());
            self.task = Some(tokio::spawn(driver.run()));
        }
    }

    /// Commits the offset after a record, and waits for the outcome. The record and all records
    /// before it in the partition then count as processed.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] if the partition is no longer assigned to the member. Its new
    /// owner then receives the record again. [`Error::OutcomeUnknown`] or [`Error::Unavailable`] if
    /// the commit does not succeed within the client's timeout.
    ///
    /// # Cancel safety
    /// If this method is cancelled, the offset may be committed anyway.
    pub async fn commit(&mut self, record: &Record) -> Result<(), Error> {
        self.commit_async(record).await?.await
    }

    /// Commits an offset with metadata, and waits for the outcome. `next_offset` is the offset of
    /// the last processed record plus one. The next owner of the partition receives the metadata.
    ///
    /// # Errors
    /// Like [`GroupConsumer::commit`], and [`Error::InvalidRequest`] if the offset is above the
    /// last returned record.
    ///
    /// # Cancel safety
    /// Like [`GroupConsumer::commit`].
    pub async fn commit_offset(
        &mut self,
        at: &TopicPartition,
        next_offset: u64,
        metadata: &str,
    ) -> Result<(), Error> {
        let request = CommitRequest::new(next_offset, metadata.to_owned());
        self.start_commit(at, request).await?.await
    }

    /// Commits like [`GroupConsumer::commit`], but returns a [`CommitFuture`] for the outcome.
    /// Waits only if too many commits are in flight.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] if the partition is not assigned to the member. The
    /// [`CommitFuture`] returns all other errors.
    ///
    /// # Cancel safety
    /// If this method is cancelled, nothing is committed.
    pub async fn commit_async(&mut self, record: &Record) -> Result<CommitFuture, Error> {
        let at = TopicPartition { topic: record.topic.clone(), partition: record.partition };
        let leader_epoch = record.leader_epoch;
        let request =
            CommitRequest { leader_epoch, ..CommitRequest::new(record.offset + 1, String::new()) };
        self.start_commit(&at, request).await
    }

    /// Commits the offsets of all processed records, and waits for the outcomes. To include the
    /// last returned event, call [`GroupConsumer::mark_processed`] first.
    ///
    /// # Errors
    /// Like [`GroupConsumer::commit`], for the first partition that failed. The offsets of the
    /// other partitions are committed anyway.
    ///
    /// # Cancel safety
    /// Like [`GroupConsumer::commit`].
    pub async fn commit_processed(&mut self) -> Result<(), Error> {
        let mut started = Vec::new();
        let mut outcome = Ok(());
        let all_done = self.shared.member().all_done();
        for (at, request) in all_done {
            match self.start_commit(&at, request).await {
                Ok(committing) => started.push(committing),
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        for committing in started {
            let committed = committing.await;
            outcome = outcome.and(committed.map(drop));
        }
        outcome
    }

    /// Commits like [`GroupConsumer::commit_offset`], but returns a [`CommitFuture`] for the
    /// outcome.
    pub(super) async fn start_commit_at(
        &mut self,
        at: &TopicPartition,
        next_offset: u64,
        metadata: String,
    ) -> Result<CommitFuture, Error> {
        self.start_commit(at, CommitRequest::new(next_offset, metadata)).await
    }

    async fn start_commit(
        &mut self,
        at: &TopicPartition,
        request: CommitRequest,
    ) -> Result<CommitFuture, Error> {
        let permit = self.permits.clone().acquire_owned().await.map_err(|_| Error::Closed)?;
        let (waiter, committing) = Waiter::new(permit);
        self.shared.commit(at, request, Some(waiter))?;
        self.ensure_running();
        Ok(committing)
    }

    /// Pauses a partition. The consumer returns no more of its records until it is resumed.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] if the partition is not assigned to the member.
    pub fn pause(&mut self, at: &TopicPartition) -> Result<(), Error> {
        self.set_paused(at, true)
    }

    /// Resumes a paused partition.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`] if the partition is not assigned to the member.
    pub fn resume(&mut self, at: &TopicPartition) -> Result<(), Error> {
        self.set_paused(at, false)
    }

    fn set_paused(&mut self, at: &TopicPartition, is_paused: bool) -> Result<(), Error> {
        self.shared.member().set_paused(at, is_paused)?;
        self.shared.to_driver.notify_one();
        Ok(())
    }

    /// Returns the member id. It is empty before the member has joined the group.
    pub fn member_id(&self) -> String {
        self.shared.member().id.clone()
    }

    /// Returns the assigned partitions.
    pub fn assignments(&self) -> Vec<TopicPartition> {
        self.shared.member().partitions.iter().map(|(_, state)| state.name()).collect()
    }

    /// Returns the offset after the last returned record of a partition. `None` if the partition is
    /// not assigned to the member.
    pub fn next_offset(&self, at: &TopicPartition) -> Option<u64> {
        let member = self.shared.member();
        let key = member.key(at).ok()?;
        member.partitions.get(key).map(|state| state.position)
    }

    /// Returns the latest known high watermark of a partition: the first offset that is not
    /// committed in the log.
    pub fn high_watermark(&self, at: &TopicPartition) -> Option<u64> {
        let member = self.shared.member();
        let key = member.key(at).ok()?;
        member.partitions.get(key).map(|state| state.high_watermark)
    }

    /// Closes the consumer. With automatic commits, commits the offsets of all processed records
    /// first.
    ///
    /// A member without an instance id leaves the group, and other members take over its partitions
    /// immediately. A member with an instance id keeps them for the session timeout, so that it can
    /// rejoin.
    ///
    /// To commit the last returned event, call [`GroupConsumer::mark_processed`] first.
    ///
    /// # Errors
    /// Returns the failure of a commit. The consumer is closed anyway.
    ///
    /// # Cancel safety
    /// Cancelling this method has the same effect as dropping the consumer.
    pub async fn close(self) -> Result<(), Error> {
        let has_instance = self.shared.member().has_instance();
        self.end(!has_instance).await
    }

    /// Closes the consumer like [`GroupConsumer::close`], but always leaves the group. Other
    /// members take over the partitions immediately, even if the member has an instance id.
    ///
    /// # Errors
    /// Like [`GroupConsumer::close`].
    ///
    /// # Cancel safety
    /// Like [`GroupConsumer::close`].
    pub async fn leave(self) -> Result<(), Error> {
        self.end(true).await
    }

    async fn end(mut self, sends_leave: bool) -> Result<(), Error> {
        self.shared.member().leave(Instant::now(), sends_leave);
        self.shared.to_driver.notify_one();
        if let Some(task) = &mut self.task {
            let ended = tokio::time::timeout(LEAVE_TIMEOUT, task).await;
            ended.map_err(|_| ErrorDetail::silent(LEAVE_TIMEOUT))?.ok();
        }
        self.shared.member().take_error().map_or(Ok(()), Err)
    }
}

impl Drop for GroupConsumer {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}
