//! Copies one partition of another cluster.
//!
//! A mirror reads the log of the origin from its leader there, and appends the entries to its
//! own log.
//!
//! # Invariants
//! * Records that the origin deleted before they were copied are recorded as a gap, so that the
//!   loss does not go unnoticed.
//! * If the origin has deleted the end of a transaction but still serves one of its records, the
//!   mirror commits the transaction. Otherwise, it would hide committed records.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{BoxStream, FuturesOrdered, StreamExt as _};
use quipu_api::error::BucketError;
use quipu_api::limits::rate::RateLimit;
use quipu_api::peer::Backoff;
use quipu_api::{Context, Error};
use quipu_client::{self as client, Client};
use quipu_engine::cluster::command::{
    ChangePair, CommandKind, Gap, Link, PairEvent, Stage, log_of, topic_of,
};
use quipu_engine::partition::{
    CommitCheck, Handle, InterruptedTransactions, LogEnd, MirrorError, MirrorStart, OriginPosition,
    RequestError, decode_entry,
};
use quipu_engine::storage;
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{
    self as api, ErrorDetail, ErrorReason, MirrorState, PullRequest, PullResponse, PullStart,
};
use quipu_protocol::skips;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::source::is_primary;

/// Pauses after failed attempts. Each is twice as long as the one before.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Pause after a difference between the logs was found, which takes many requests.
const DIVERGED_PAUSE: Duration = Duration::from_secs(15);
/// Maximum number of messages that are not committed yet.
const IN_FLIGHT_MAX: usize = 64;
/// Time limit for committing copied entries. Then the stream is closed, so that its unread data
/// does not delay other partitions.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

type Responses = BoxStream<'static, Result<PullResponse, client::Error>>;

/// A partition to copy.
pub(super) struct Job {
    pub(super) link: Arc<Link>,
    pub(super) handle: Handle,
    /// Name and id of the topic in the origin.
    pub(super) topic: String,
    pub(super) topic_id: Uuid,
    pub(super) partition: u32,
    pub(super) role_version: u64,
}

/// Reason for which a mirror was interrupted.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Origin(#[from] client::Error),
    #[error(transparent)]
    Partition(#[from] RequestError),
    #[error(transparent)]
    Data(#[from] MirrorError),
    #[error("copied records were not committed in time: a majority of the replicas is down")]
    NotCommitted,
    #[error("cannot read the local log: {0}")]
    Log(#[from] storage::Error),
    #[error("cannot compare the records in the bucket: {0}")]
    Bucket(#[from] BucketError),
    #[error("the origin closed the stream")]
    Closed,
    #[error("cannot note that records are missing: {0}")]
    Metadata(#[from] Error),
    #[error("{remedy}")]
    Diverged { from: u64, remedy: String },
    #[error("the new leader of the origin has entries that the former leader had deleted")]
    NotDeleted,
    #[error("the partition still accepts records of its own")]
    NotSealed,
}

impl Failure {
    /// Returns the state of the partition.
    fn state(&self) -> MirrorState {
        match self {
            Self::Origin(error) => match error.reason() {
                ErrorReason::Diverged => MirrorState::Diverged,
                ErrorReason::UnknownTopic | ErrorReason::UnknownTopicId => {
                    MirrorState::OriginDeleted
                }
                ErrorReason::DataLoss => MirrorState::Damaged,
                _ => MirrorState::Connecting,
            },
            Self::Partition(RequestError::DiskFull) => MirrorState::TargetFull,
            Self::Data(MirrorError::Damaged(_)) | Self::Log(_) => MirrorState::Damaged,
            Self::Data(MirrorError::Incompatible(_) | MirrorError::TooLarge(_)) => {
                MirrorState::Incompatible
            }
            Self::Diverged { .. } => MirrorState::Diverged,
            Self::Partition(_)
            | Self::Bucket(_)
            | Self::NotCommitted
            | Self::Closed
            | Self::NotDeleted
            | Self::NotSealed
            | Self::Metadata(_) => MirrorState::Connecting,
        }
    }

    /// Converts the failure to the error that the status of the mirror shows in the API.
    fn detail(&self) -> ErrorDetail {
        let reason = match self {
            Self::Origin(error) => error.reason(),
            Self::Partition(error) => Error::from(error.clone()).detail().reason(),
            Self::Metadata(error) => error.detail().reason(),
            Self::Diverged { .. } => ErrorReason::Diverged,
            Self::Data(_)
            | Self::Log(_)
            | Self::Bucket(_)
            | Self::NotCommitted
            | Self::Closed
            | Self::NotDeleted
            | Self::NotSealed => ErrorReason::Unspecified,
        };
        ErrorDetail {
            code: reason.handling().code.into(),
            reason: reason.into(),
            message: self.to_string(),
            ..ErrorDetail::default()
        }
    }
}

/// The mirror of one partition.
pub(super) struct Mirror {
    pub(super) context: Context,
    pub(super) client: Client,
    pub(super) job: Job,
    pub(super) limit: Arc<RateLimit>,
}

impl Mirror {
    /// Copies the partition. After a failure, continues at the end of the local log.
    pub(super) async fn run(self) {
        let log = self.job.handle.log();
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            let started = Instant::now();
            let Err(failure) = self.pull().await;
            if started.elapsed() > PAUSE_MAX {
                backoff.reset();
            }
            // `quipu link status` and `quipu doctor` show the failure from the status of the
            // mirror.
            tracing::debug!(%log, link = self.job.link.name, %failure, "a mirror was interrupted");
            let diverged_offset = match failure {
                Failure::Diverged { from, .. } => Some(from),
                _ => None,
            };
            self.context.mirrors().update(log, |status| {
                status.note_failure(failure.state(), failure.detail());
                if diverged_offset.is_some() {
                    status.diverged_offset = diverged_offset;
                    status.end_offset = self.job.handle.reader().log_end_offset();
                    status.confirmed_version = self.job.role_version;
                }
            });
            if diverged_offset.is_none() {
                sleep(backoff.next_pause()).await;
            } else if let Err(error) = self.stop_standby().await {
                // The status of the mirror shows the divergence meanwhile.
                tracing::debug!(%log, %error, "cannot stop the standby yet");
                sleep(backoff.next_pause()).await;
            } else {
                sleep(DIVERGED_PAUSE).await;
            }
        }
    }

    /// Stops a standby after a divergence in a topic that had followed the primary so far.
    ///
    /// DURABILITY: the primary has lost records that only this cluster still has. Its next changes
    /// could delete them here, so the operator must choose between the two histories.
    async fn stop_standby(&self) -> Result<(), Error> {
        let state = self.context.local_state()?;
        let topic = topic_of(self.job.handle.log()).and_then(|(id, _)| state.topic(id));
        let topic = topic.filter(|topic| topic.role.version == self.job.role_version);
        let stage = topic.and_then(|topic| Some(topic.origin()?.stage()));
        if !state.pair().is_following() || stage != Some(Stage::Following) {
            return Ok(());
        }
        let Job { topic, partition, .. } = &self.job;
        let reason = format!("the primary has lost records of {topic}/{partition}");
        tracing::error!(reason, "the standby stops");
        let event = Some(PairEvent::Stop(reason));
        let stop = ChangePair { version: state.pair().version, event };
        self.context.propose(CommandKind::ChangePair(stop)).await.map(drop)
    }

    /// Requests the entries after those of the partition. Also returns the position that they
    /// follow, unless the mirror starts with a state. `log_end` is the end of the records in the
    /// partition.
    async fn open(&self, log_end: u64) -> Result<(Responses, Option<OriginPosition>), Failure> {
        let origin = log_of(self.job.topic_id.into(), self.job.partition);
        let position = self.job.handle.origin_position().await?;
        if position.is_none() {
            // The comparison needs the final end of the log, and the outcomes of its transactions.
            let version = self.job.handle.role().await?.role.version;
            if version + 1 < self.job.role_version
                || log_end != self.job.handle.reader().log_end_offset()
            {
                return Err(Failure::NotSealed);
            }
        }
        // The partition can have copied another log before.
        let position = position.filter(|position| position.log == origin);
        let end = match position {
            // The partition has records, but has not copied them from this log, for example as a
            // former primary. The origin must confirm that its log continues these records.
            None if log_end > 0 => {
                let is_settled = self.job.handle.status().high_watermark == log_end;
                Some(api::LogEnd { is_settled, ..self.end_at(log_end).await? })
            }
            _ => None,
        };
        if end.is_some()
            && let Some(from) = self.first_lost_commit(log_end).await?
        {
            return Err(self.diverged(from));
        }
        let deleted_before = match position {
            Some(_) => self.job.handle.mirrored_deletions().await?,
            None => 0,
        };
        let request = PullRequest { deleted_before, ..self.request(position, end) };
        let opened = self.client.pull(request).await;
        let reason = opened.as_ref().err().map(client::Error::reason);
        let only_here_from = match reason {
            Some(ErrorReason::Diverged) => {
                let common_end = self.first_difference(log_end).await?;
                Some(self.first_lost_commit(common_end).await?.unwrap_or(common_end))
            }
            // The other cluster has taken over before it knew of this partition, or has lost it.
            Some(ErrorReason::UnknownPartition) => Some(self.job.handle.log_start()),
            _ => None,
        };
        if let Some(from) = only_here_from {
            return Err(self.diverged(from));
        }
        let responses = opened?;
        self.note_contact(position, None);
        Ok((responses, position))
    }

    /// Copies entries until an error.
    async fn pull(&self) -> Result<Infallible, Failure> {
        let log_end = self.job.handle.reader().log_end_offset();
        let (mut responses, mut position) = self.open(log_end).await?;
        let mut state = BytesMut::new();
        let mut in_flight = FuturesOrdered::new();
        loop {
            let limit = if in_flight.is_empty() { Duration::MAX } else { COMMIT_TIMEOUT };
            let response = tokio::select! {
                biased;
                Some(copied) = in_flight.next() => {
                    self.note_mirrored(copied?);
                    continue;
                }
                response = responses.next(), if in_flight.len() < IN_FLIGHT_MAX => {
                    response.ok_or(Failure::Closed)??
                }
                () = sleep(limit) => return Err(Failure::NotCommitted),
            };
            let received_bytes = self.note_contact(None, Some(&response));
            let pause = self.limit.add(received_bytes);
            if !pause.is_zero() {
                sleep(pause).await;
            }
            if let Some(piece) = response.start {
                state.extend_from_slice(&piece.state);
                if !piece.is_complete {
                    continue;
                }
                // The start must follow all entries before it.
                while let Some(copied) = in_flight.next().await {
                    self.note_mirrored(copied?);
                }
                let common_end = position.map_or(log_end, |position| position.tip.end_offset);
                let mut start = self.decode_start(&piece, state.split().freeze(), common_end)?;
                let interrupted = self.find_interrupted(position, piece.log_start_offset).await?;
                if let Some(offsets) = interrupted.offsets() {
                    // The unread data of this stream could block another one on its connection.
                    drop(responses);
                    start.committed = self.find_committed(interrupted, offsets).await?;
                    self.start(start, position, piece.log_start_offset).await?;
                    (responses, position) = self.open(log_end).await?;
                    continue;
                }
                position = Some(self.start(start, position, piece.log_start_offset).await?);
            }
            if response.entries.is_empty() {
                continue;
            }
            let entries: Vec<_> = response
                .entries
                .into_iter()
                .map(|entry| decode_entry(&entry.header, entry.payload))
                .collect::<Result<_, _>>()?;
            let after = position.ok_or_else(|| {
                MirrorError::Damaged("entries arrived before the state that they follow".to_owned())
            })?;
            let next = entries.last().map_or(after, |last| after.at(&last.header));
            let append =
                self.job.handle.append_mirrored(after, entries, is_primary(&self.job.link));
            let submitted = timeout(COMMIT_TIMEOUT, append).await;
            let copied = submitted.map_err(|_| Failure::NotCommitted)??;
            in_flight.push_back(async move { copied.await.map(|()| next) });
            position = Some(next);
        }
    }

    /// Decodes a start from its last piece and the state of all pieces. `common_end` is the end of
    /// the records that the local log has before the start.
    fn decode_start(
        &self,
        piece: &PullStart,
        state: Bytes,
        common_end: u64,
    ) -> Result<MirrorStart, MirrorError> {
        let start = MirrorStart::new(position_of(piece)?, state);
        MirrorStart { role_version: self.job.role_version, common_end, ..start }.check()
    }

    /// Appends a start entry to the mirror's log at the position `before`, and returns the new
    /// position.
    async fn start(
        &self,
        start: MirrorStart,
        before: Option<OriginPosition>,
        origin_log_start: u64,
    ) -> Result<OriginPosition, Failure> {
        let position = start.position;
        // A start in the middle of a mirror skips the records that the origin has deleted before
        // they were copied. The gap is recorded before the start, so that no consumer skips it
        // silently.
        let start_offset = position.tip.end_offset;
        let first_offset = before.map_or(start_offset, |before| before.tip.end_offset);
        let end_offset = start_offset.min(origin_log_start);
        // A standby misses nothing, because it deletes all that its primary deletes.
        let is_standby = is_primary(&self.job.link);
        let skips = self.context.mirrors().get(self.job.handle.log()).map_or_default(|it| it.skips);
        let missed = if is_standby { 0 } else { skips::count(&skips, first_offset..end_offset) };
        if missed > 0 {
            let (topic, partition) = topic_of(self.job.handle.log()).expect("a mirror has a topic");
            let gap =
                Gap { topic, partition, first_offset, end_offset, records: missed, time_ms: 0 };
            self.context.propose(CommandKind::NoteGap(gap)).await?;
        }
        self.job.handle.start_mirror(start).await?;
        if missed > 0 {
            tracing::error!(
                link = self.job.link.name,
                topic = self.job.topic,
                partition = self.job.partition,
                missed,
                "the origin has deleted records before they were copied"
            );
            self.context.mirrors().count(&self.job.link.name, 0, missed);
        }
        self.note_mirrored(position);
        Ok(position)
    }

    /// Returns the transactions that are open at `position`, after which the origin has deleted
    /// entries. Ignores the records that retention has deleted in the origin.
    async fn find_interrupted(
        &self,
        position: Option<OriginPosition>,
        origin_log_start: u64,
    ) -> Result<InterruptedTransactions, Failure> {
        let Some(position) = position else { return Ok(InterruptedTransactions::default()) };
        if position.is_after_records() {
            // The start before the compacted records has ended all transactions.
            return Ok(InterruptedTransactions::default());
        }
        let reader = self.job.handle.reader().clone();
        if reader.log_end_offset() < position.tip.end_offset {
            return Err(Failure::NotCommitted);
        }
        // The first open transaction begins at the high watermark.
        let offset = self.job.handle.status().high_watermark.max(origin_log_start);
        let read = spawn_blocking(move || InterruptedTransactions::find(&reader, offset));
        Ok(read.await.expect("reading headers does not panic")?)
    }

    /// Reads the origin's compacted records at `offsets`, and returns the producers whose
    /// interrupted transactions have committed.
    ///
    /// DURABILITY: the next start aborts all other transactions. So this function fails unless it
    /// has seen all records, or else the mirror would hide records that the origin still has.
    async fn find_committed(
        &self,
        mut interrupted: InterruptedTransactions,
        offsets: Range<u64>,
    ) -> Result<Vec<u64>, Failure> {
        let origin = log_of(self.job.topic_id.into(), self.job.partition);
        let position = OriginPosition::after_records(origin, offsets.start);
        let deleted_before = self.job.handle.mirrored_deletions().await?;
        // With this end, the origin fails if it may have removed a tombstone of the transactions.
        let end = api::LogEnd { offset: offsets.end, ..Default::default() };
        let request = PullRequest { deleted_before, ..self.request(Some(position), Some(end)) };
        let mut responses = self.client.pull(request).await?;
        let mut next_offset = offsets.start;
        while next_offset < offsets.end {
            let response = responses.next().await.ok_or(Failure::Closed)??;
            if let Some(piece) = response.start {
                // The origin has no further records before its start.
                next_offset = position_of(&piece)?.tip.end_offset;
            }
            for entry in response.entries {
                let entry = decode_entry(&entry.header, entry.payload)?;
                if !entry.header.is_compacted() {
                    // The next attempt can copy the ends of the transactions from that leader.
                    return Err(Failure::NotDeleted);
                }
                interrupted.note(&entry)?;
                next_offset = entry.header.end_offset();
            }
        }
        Ok(interrupted.into_committed())
    }

    /// Builds a request for the origin's log. The origin continues after `position` in its own log,
    /// or else at `end`, the end of local records that were not copied from that log. Without both,
    /// the origin sends its log from the start.
    fn request(&self, position: Option<OriginPosition>, end: Option<api::LogEnd>) -> PullRequest {
        PullRequest {
            topic: self.job.topic.clone(),
            topic_id: self.job.topic_id.to_string(),
            partition: self.job.partition,
            after: position.as_ref().map_or_default(OriginPosition::to_bytes),
            end,
            // The offset before which the mirror may lack tombstones. `open` sets it when it
            // resumes pulling.
            deleted_before: 0,
        }
    }

    /// Returns the end of the record batch with the last record before `offset`.
    async fn end_at(&self, offset: u64) -> Result<api::LogEnd, Failure> {
        let reader = self.job.handle.reader().clone();
        let read = spawn_blocking(move || LogEnd::at(&reader, offset));
        self.describe_end(read.await.expect("reading a header does not panic")?).await
    }

    /// Returns the end of the first record batch that the bucket has at these offsets.
    async fn archived_end(&self, offsets: Range<u64>) -> Result<Option<api::LogEnd>, Failure> {
        let handle = &self.job.handle;
        let mut offsets = offsets.start..offsets.end.min(handle.committed().local_start());
        while !offsets.is_empty() {
            let read = self.context.bucket().read_archived(handle, offsets.clone(), 1).await?;
            if let Some(batch) = read.batches.first() {
                return self.describe_end(LogEnd::after(&batch.header)).await.map(Some);
            }
            offsets.start = read.next_offset.max(offsets.start + 1);
        }
        Ok(None)
    }

    async fn describe_end(&self, end: LogEnd) -> Result<api::LogEnd, Failure> {
        let LogEnd { offset, last_batch, .. } = end;
        // After a takeover, the origin knows how far it has continued the former primary's log. A
        // mirror of that log has the same records.
        let copied = self.job.handle.origin_position().await?.map(|position| position.log);
        let log_id = copied.unwrap_or(self.job.handle.log()).0.to_string();
        Ok(api::LogEnd { offset, last_batch, log_id, is_settled: false })
    }

    /// Returns the first offset at which the local log, which ends at `log_end`, and that of the
    /// origin have different records.
    async fn first_difference(&self, log_end: u64) -> Result<u64, Failure> {
        // Binary search: the origin refuses a request whose end is not part of its log.
        // DURABILITY: it includes the records that are only in the bucket. Those before the result
        // count as copied, and are deleted here.
        let mut same = self.job.handle.log_start();
        let mut different = log_end;
        while same < different {
            // The records on the disk come first, because they usually include a common one.
            let local_start = self.job.handle.committed().local_start();
            let low = if different > local_start { same.max(local_start) } else { same };
            let middle = low + (different - low) / 2;
            let end = if middle < local_start {
                self.archived_end(middle..different).await?
            } else {
                Some(self.end_at(middle + 1).await?)
            };
            let Some(end) = end else {
                // These offsets have no record, so only the earlier ones remain to be compared.
                different = middle;
                continue;
            };
            let next = end.offset;
            match self.client.pull(self.request(None, Some(end))).await {
                Ok(_) => same = next,
                Err(error) if error.reason() == ErrorReason::Diverged => different = middle,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(same)
    }

    /// Returns the first offset before `common_end` whose transaction is committed here, but
    /// aborted in the origin. Waits until the origin has ended the transactions in question.
    async fn first_lost_commit(&self, common_end: u64) -> Result<Option<u64>, Failure> {
        let log_start = self.job.handle.log_start();
        if common_end <= log_start {
            return Ok(None);
        }
        let reader = self.job.handle.reader().clone();
        let read = spawn_blocking(move || CommitCheck::committed_after(&reader, common_end));
        let committed = read.await.expect("reading headers does not panic")?;
        if committed.is_empty() {
            return Ok(None);
        }
        let end = self.end_at(common_end).await?;
        let opened = self.client.pull(self.request(None, Some(end))).await;
        let reason = opened.as_ref().err().map(client::Error::reason);
        if matches!(reason, Some(ErrorReason::Diverged | ErrorReason::UnknownPartition)) {
            // The records differ, too, which the caller finds out with its own request.
            return Ok(None);
        }
        let mut responses = opened?;
        let mut state = BytesMut::new();
        let position = loop {
            let response = responses.next().await.ok_or(Failure::Closed)??;
            let Some(piece) = response.start else { continue };
            state.extend_from_slice(&piece.state);
            if piece.is_complete {
                break OriginPosition::from_bytes(&piece.position);
            }
        };
        if position.is_none_or(|position| position.tip.end_offset != common_end) {
            // The origin has deleted the entries with the outcomes.
            return Ok(None);
        }
        let mut check = CommitCheck::new(&state, &committed)?;
        while !check.is_complete() {
            let response = responses.next().await.ok_or(Failure::Closed)??;
            if response.start.is_some() {
                // The origin has deleted the next entries meanwhile.
                break;
            }
            for entry in response.entries {
                check.note(&decode_entry(&entry.header, entry.payload)?.header);
            }
        }
        Ok(check.first_lost().map(|first| first.max(log_start)))
    }

    fn diverged(&self, from: u64) -> Failure {
        let topic = self.job.link.mirror_name(&self.job.topic);
        let remedy = advice!(
            "the origin has continued without records that are only here; if you need them, save \
             them with `quipu topic export {topic} FILE`; then run `quipu topic delete {topic}`; \
             the link copies the topic again, and its groups continue after the common records",
            topic
        );
        // Records before the start of the log can have diverged, too, and live on in a queue.
        let from = if from <= self.job.handle.log_start() { 0 } else { from };
        Failure::Diverged { from, remedy }
    }

    fn note_mirrored(&self, position: OriginPosition) {
        self.context.mirrors().update(self.job.handle.log(), |status| {
            status.end_offset = position.tip.end_offset;
            status.append_time_ms = append_time_at(&self.job.handle, position);
        });
    }

    /// Notes in the status of the mirror that the origin has answered. Returns the size of the
    /// entries in the response.
    fn note_contact(
        &self,
        position: Option<OriginPosition>,
        response: Option<&PullResponse>,
    ) -> u64 {
        let size = |response: &PullResponse| {
            response.entries.iter().map(|entry| entry.payload.len() as u64).sum()
        };
        let received_bytes = response.map_or(0, size);
        self.context.mirrors().count(&self.job.link.name, received_bytes, 0);
        self.context.mirrors().update(self.job.handle.log(), |status| {
            status.failure = None;
            status.diverged_offset = None;
            status.is_open = true;
            status.confirmed_version = self.job.role_version;
            status.contact = std::time::Instant::now();
            status.received_bytes += received_bytes;
            if let Some(position) = position {
                status.end_offset = position.tip.end_offset;
                status.append_time_ms = append_time_at(&self.job.handle, position);
            }
            if let Some(response) = response {
                status.note_skips(&response.skips);
                // The response can have waited on the way, behind a limit or a slow line.
                status.high_watermark = status.high_watermark.max(response.high_watermark);
            }
        });
        received_bytes
    }
}

/// Returns the append time of the last entry of a mirror that has reached `position`, in
/// milliseconds since 1970. A position after compacted records has no time, so the local log
/// supplies it.
pub(super) fn append_time_at(mirror: &Handle, position: OriginPosition) -> i64 {
    let tip = if position.is_after_records() { mirror.reader().tip() } else { position.tip };
    tip.append_time_ms
}

/// Returns the position that the entries after a start follow.
fn position_of(start: &PullStart) -> Result<OriginPosition, MirrorError> {
    OriginPosition::from_bytes(&start.position)
        .ok_or_else(|| MirrorError::Damaged("a position is invalid".to_owned()))
}
