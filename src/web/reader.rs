//! Reads the records of partitions through `Consume`, and writes them as lines or as events for
//! browsers.
//!
//! # Invariants
//! * A position is written after the records that it covers, so that a reader that resumes there
//!   misses none.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use memchr::memmem::Finder;
use quipu_protocol::batch::{HeaderLine, HexOrText, RecordLine, split_schema_id};
use quipu_protocol::filter::{Filter, Match};
use quipu_protocol::proto::Method;
use quipu_protocol::proto::error::{message_of, reason_of};
use quipu_protocol::proto::limits::PEER_MESSAGE_BYTES_MAX;
use quipu_protocol::proto::stream::{self, Client, Share};
use quipu_protocol::proto::v1::consume_response::Message;
use quipu_protocol::proto::v1::{
    Assignment, ConsumeAssign, ConsumeAssigned, ConsumeData, ConsumeGap, ConsumeRequest,
    ConsumeResponse, ErrorReason, Position, StoredRecord, consume_request,
};

use quipu_protocol::newest::{Newest, Rank};
use quipu_protocol::types::text::time;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};
use tokio_stream::StreamExt as _;
use tonic::{Code, Status, Streaming};

use super::call::{self, Port};
use super::{TextThreads, connect};

/// Bytes of records after which a position follows. A client that lost its connection gets about as
/// many again.
const POSITION_BYTES: usize = 64 << 10;
/// Time after which a position follows.
const POSITION_INTERVAL: Duration = Duration::from_secs(1);
/// Size of the text after which the reader waits for its client. The text of small records is
/// hundreds of times their size.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum size of the newest records, in bytes.
const NEWEST_BYTES_MAX: usize = 16 << 20;

/// The form of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// An object in each line.
    Lines,
    /// Server-sent events.
    Events,
}

impl Format {
    pub(super) fn media_type(self) -> &'static str {
        match self {
            Self::Lines => "application/x-ndjson",
            Self::Events => "text/event-stream",
        }
    }

    fn record(self, record: &RecordLine<'_>) -> Vec<u8> {
        let mut text = if self == Self::Events { b"data: ".to_vec() } else { Vec::new() };
        serde_json::to_writer(&mut text, record).expect("writing to memory does not fail");
        text.extend_from_slice(if self == Self::Events { b"\n\n" } else { b"\n" });
        text
    }

    /// Returns the text for a position, and for the `unreadable` records since the last one.
    fn position(self, next: &Position, unreadable: u64) -> Vec<u8> {
        let text = match (self, unreadable) {
            (Self::Lines, 0) => format!("{{\"next\":\"{next}\"}}\n"),
            (Self::Lines, _) => format!("{{\"next\":\"{next}\",\"unreadable\":{unreadable}}}\n"),
            // Browsers send the last id when they connect again.
            (Self::Events, 0) => format!("id: {next}\n\n"),
            (Self::Events, _) => format!("event: unreadable\ndata: {unreadable}\nid: {next}\n\n"),
        };
        text.into()
    }

    /// Returns the text for anything else.
    fn event(self, name: &str, content: &Value) -> Vec<u8> {
        let text = match self {
            Self::Lines => format!("{}\n", json!({ name: content })),
            Self::Events => format!("event: {name}\ndata: {content}\n\n"),
        };
        text.into()
    }
}

/// Selects the records of a response.
#[derive(Debug, Clone)]
pub(super) struct Selection {
    pub format: Format,
    /// The ends of the acknowledged records before the response began. Only an open transaction
    /// keeps the later high watermark of a leader below these ends. `None` if they are unknown.
    pub acknowledged: Option<BTreeMap<u32, u64>>,
    /// Begin with so many of the newest records.
    pub newest: Option<usize>,
    /// The maximum number of records.
    pub records_max: u64,
    /// Only records with this text in the key, the value or a header.
    pub text: Option<Finder<'static>>,
    pub filter: Option<Filter>,
    /// The only key that the stream delivers. Positions name it, so that they fit no other key.
    pub key: Option<Bytes>,
    /// Continue with new records. Otherwise, the response ends where the partitions ended when it
    /// began.
    pub follows: bool,
}

impl Selection {
    /// Decides whether a record contains the text and matches the filter, as far as these are set.
    fn wants(&self, record: &StoredRecord) -> Match {
        if let Some(text) = &self.text {
            let headers = record.headers.iter().filter_map(|header| header.value.as_ref());
            let mut parts = record.key.iter().chain(&record.value).chain(headers);
            if !parts.any(|part| text.find(part).is_some()) {
                return Match::No;
            }
        }
        let Some(filter) = &self.filter else { return Match::Yes };
        let headers = record.headers.iter().map(|it| (it.name.as_str(), it.value.as_deref()));
        filter.matches_parts(record.key.as_deref(), record.value.as_deref(), headers)
    }
}

/// Reads the records of a response.
pub(super) struct Reader {
    messages: Streaming<ConsumeResponse>,
    topic: String,
    selection: Selection,
    client: Client,
    threads: TextThreads,
    unwritten: Option<Unwritten>,
    /// The newest records, until the partitions were read to their ends.
    newest: Option<NewestText>,
    /// How many more of the newest records each partition should yield. Omits the partitions that
    /// have yielded enough, or are read from their log start.
    lacking: BTreeMap<u32, usize>,
    /// The ends that the partitions had when the response began.
    ends: BTreeMap<u32, u64>,
    next: Position,
    /// The bytes of records since the last position.
    unmarked: usize,
    /// The number of records since the last position whose values the filter cannot read.
    unreadable: u64,
    /// The time for the next position, once it has changed.
    mark_at: Option<Instant>,
    /// Text that was not sent yet.
    out: Vec<u8>,
    has_ended: bool,
}

/// The records of a message that are not written yet.
struct Unwritten {
    partition: u32,
    records: std::vec::IntoIter<StoredRecord>,
    /// The size of all records of the message.
    bytes: usize,
    /// The offset after the message.
    next_offset: u64,
}

impl Reader {
    /// Begins to read.
    ///
    /// # Errors
    /// The status of the call.
    pub(super) async fn open(
        mut port: Port,
        head: &Parts,
        request: ConsumeAssign,
        selection: Selection,
        client: Client,
        threads: TextThreads,
    ) -> Result<Self, Status> {
        let topic = request.topic.clone();
        let mut next = request.position.clone().unwrap_or_default();
        next.key = selection.key.clone().or(next.key);
        let request = ConsumeRequest { message: Some(consume_request::Message::Assign(request)) };
        let requests = call::with_head(head, tokio_stream::once(Ok(request)));
        let path = Method::Consume.path();
        let mut messages: Streaming<ConsumeResponse> =
            stream::call(&mut port, path, requests, PEER_MESSAGE_BYTES_MAX).await?;
        let Some(Message::Assigned(assigned)) = messages.message().await?.and_then(|m| m.message)
        else {
            return Err(Status::internal("the stream did not begin with its partitions"));
        };
        let ConsumeAssigned { assignments: assigned, warning } = assigned;
        next.offsets.extend(assigned.iter().map(|a| (a.partition, a.next_offset)));
        next.reading_since_ms = assigned.first().map_or(0, |a| a.reading_since_ms);
        next.topic_id = assigned.first().map_or_default(|a| a.topic_id.clone());
        let mut reader = Self {
            messages,
            topic,
            newest: selection.newest.map(|count| NewestText::new(count, client.share())),
            selection,
            client,
            threads,
            unwritten: None,
            lacking: BTreeMap::new(),
            ends: assigned.iter().map(|a| (a.partition, a.high_watermark)).collect(),
            next,
            unmarked: 0,
            unreadable: 0,
            mark_at: None,
            out: Vec::new(),
            has_ended: false,
        };
        if !warning.is_empty() {
            reader.out.extend(reader.selection.format.event("warning", &json!(warning)));
        }
        for Assignment { partition, next_offset, high_watermark, log_start_offset, .. } in assigned
        {
            if let Some(count) = reader.selection.newest
                && log_start_offset < next_offset
            {
                reader.lacking.insert(partition, count);
            }
            reader.put_held_back(partition, next_offset.max(high_watermark));
        }
        reader.check_ends();
        if reader.selection.follows && reader.mark_at.is_none() {
            // A client that loses its connection before the first record continues here.
            reader.mark();
        }
        Ok(reader)
    }

    /// Reads ahead until each partition has yielded enough of the newest records. Returns `None`
    /// if the read must begin further back.
    pub(super) async fn with_enough_newest(mut self) -> Result<Option<Self>, Status> {
        // While following, new records accumulate in `out`, which must stay bounded.
        while !self.lacking.is_empty() && self.newest.is_some() && self.out.len() < CHUNK_BYTES {
            if self.has_ended {
                break;
            }
            self = self.step().await.ok_or_else(|| Status::unavailable("the node stops"))?;
        }
        if self.newest.is_none() && !self.lacking.is_empty() {
            return Ok(None);
        }
        Ok(Some(self))
    }

    /// Returns the next part of the response, and the reader for the rest. `None` at the end.
    pub(super) async fn next(mut self) -> Option<(Bytes, Self)> {
        while self.out.is_empty() && !self.has_ended {
            self = self.step().await?;
        }
        let out = std::mem::take(&mut self.out);
        if out.is_empty() {
            return None;
        }
        Some((self.client.hold(out.into()), self))
    }

    /// Receives a message or writes a chunk of records. Returns `None` if the node stops.
    async fn step(mut self) -> Option<Self> {
        let Some(unwritten) = self.unwritten.take() else {
            self.receive().await;
            return Some(self);
        };
        let bytes = unwritten.bytes * self.selection.filter.as_ref().map_or(1, Filter::passes);
        let threads = self.threads.clone();
        let write = move || {
            self.write_chunk(unwritten);
            self
        };
        self = threads.convert(bytes, write).await.ok()?;
        // A search can go on for long without a record.
        if self.mark_at.is_some_and(|at| at <= Instant::now()) {
            self.mark();
        }
        Some(self)
    }

    /// Waits for the next message, or for the time of the next position.
    async fn receive(&mut self) {
        let next = self.messages.next();
        let message = match self.mark_at {
            Some(at) => timeout_at(at, next).await,
            None => Ok(next.await),
        };
        match message {
            Ok(Some(Ok(message))) => self.take(message),
            Ok(Some(Err(status))) => self.fail(&status),
            Ok(None) => self.fail(&Status::unavailable("the node stops")),
            Err(_) => self.mark(),
        }
    }

    /// Handles a message of the `Consume` stream. Records are only kept in `unwritten`, so that
    /// `next` can convert them in chunks, on another thread if they are large.
    fn take(&mut self, message: ConsumeResponse) {
        match message.message {
            Some(Message::Data(data)) => {
                let ConsumeData { partition, next_offset, .. } = data;
                let bytes = data.credit_used_bytes as usize;
                let records = data.records.into_iter();
                self.unwritten = Some(Unwritten { partition, records, bytes, next_offset });
            }
            Some(Message::Gap(gap)) => {
                let ConsumeGap { assignment_id, from_offset, to_offset, is_skip, .. } = gap;
                // The stream has no group, so the id of an assignment is the number of its
                // partition.
                let partition = assignment_id as u32;
                self.put_gap(partition, from_offset, to_offset, is_skip);
                self.next.includes_lost_records |= gap.follows_lost_records;
                self.advance(partition, to_offset);
                self.check_ends();
            }
            // The topic has got new partitions, which become part of the position.
            Some(Message::Assigned(added)) if self.selection.follows => {
                for Assignment { partition, next_offset, .. } in added.assignments {
                    self.advance(partition, next_offset);
                }
            }
            _ => {}
        }
    }

    /// Writes records until the text has [`CHUNK_BYTES`], and keeps the others for later.
    fn write_chunk(&mut self, mut unwritten: Unwritten) {
        let Unwritten { partition, next_offset, .. } = unwritten;
        while let Some(record) = unwritten.records.next() {
            if record.offset >= self.end_of(partition) {
                break;
            }
            self.write(partition, &record);
            if self.has_ended {
                return;
            }
            if self.out.len() >= CHUNK_BYTES {
                self.unwritten = Some(unwritten);
                return;
            }
        }
        self.advance(partition, next_offset);
        self.check_ends();
    }

    /// Writes a record, if it is selected.
    fn write(&mut self, partition: u32, record: &StoredRecord) {
        let offset = record.offset;
        let is_new = offset >= self.ends.get(&partition).copied().unwrap_or(0);
        if !is_new && let Some(lacking) = self.lacking.get_mut(&partition) {
            *lacking -= 1;
            if *lacking == 0 {
                self.lacking.remove(&partition);
            }
        }
        let rank = Rank { time_ms: record.append_time_ms, partition, offset };
        let is_too_old = !is_new && self.newest.as_mut().is_some_and(|it| !it.records.admits(rank));
        let wanted = if is_too_old { Match::No } else { self.selection.wants(record) };
        if wanted != Match::Yes {
            self.unreadable += u64::from(wanted == Match::Unreadable);
            return;
        }
        let headers = record.headers.iter().map(|header| HeaderLine {
            name: &header.name,
            value: header.value.as_deref().map(HexOrText),
        });
        let value = record.value.as_deref().map(split_schema_id);
        let line = RecordLine {
            topic: &self.topic,
            partition,
            offset,
            append_time: time(record.append_time_ms).into(),
            event_time_ms: record.event_time_ms,
            key: record.key.as_deref().map(HexOrText),
            value: value.map(|(_, value)| HexOrText(value)),
            schema_id: value.and_then(|(id, _)| id),
            headers: headers.collect(),
        };
        let text = self.selection.format.record(&line);
        match &mut self.newest {
            Some(newest) if !is_new => {
                newest.add(rank, text);
                return;
            }
            // A client that follows gets all new records, also while other partitions are still
            // read to their ends.
            Some(newest) => self.out.extend(newest.take_partition(partition)),
            None => {}
        }
        self.unmarked += text.len();
        self.out.extend(text);
        self.selection.records_max -= 1;
        self.has_ended = self.selection.records_max == 0;
        if self.has_ended || self.unmarked >= POSITION_BYTES {
            self.advance(partition, offset + 1);
            self.mark();
        }
    }

    /// Names deleted records or skipped offsets. Those before the newest ones do not matter.
    fn put_gap(&mut self, partition: u32, from_offset: u64, to_offset: u64, is_skip: bool) {
        if self.newest.is_none() {
            let gap = json!({
                "partition": partition,
                "from_offset": from_offset,
                "to_offset": to_offset,
                "is_skip": is_skip,
            });
            self.out.extend(self.selection.format.event("gap", &gap));
        }
    }

    /// Names the acknowledged records from `from_offset` on, which the response will lack. If their
    /// end is unknown, the line has no end, so that the response does not look complete.
    fn put_held_back(&mut self, partition: u32, from_offset: u64) {
        let ends = self.selection.acknowledged.as_ref();
        let to_offset = ends.map(|ends| ends.get(&partition).copied().unwrap_or(0));
        if to_offset.is_none_or(|to_offset| from_offset < to_offset) {
            let held_back = json!({
                "partition": partition,
                "from_offset": from_offset,
                "to_offset": to_offset,
            });
            self.out.extend(self.selection.format.event("held_back", &held_back));
        }
    }

    /// Returns the offset before which the response ends in a partition.
    fn end_of(&self, partition: u32) -> u64 {
        if self.selection.follows {
            return u64::MAX;
        }
        // A partition that was added after the response began had no records then.
        self.ends.get(&partition).copied().unwrap_or(0)
    }

    /// Notes that a partition was read up to an offset.
    fn advance(&mut self, partition: u32, offset: u64) {
        self.next.offsets.insert(partition, offset.min(self.end_of(partition)));
        self.mark_at.get_or_insert_with(|| Instant::now() + POSITION_INTERVAL);
    }

    /// Writes the position. It follows the records that it covers.
    fn mark(&mut self) {
        self.mark_at = None;
        self.unmarked = 0;
        if self.newest.is_none() {
            let unreadable = std::mem::take(&mut self.unreadable);
            self.out.extend(self.selection.format.position(&self.next, unreadable));
        }
    }

    /// Completes the response, or its first part, if the partitions were read to the ends that they
    /// had.
    fn check_ends(&mut self) {
        let is_at_end =
            |(partition, end)| self.next.offsets.get(partition).is_some_and(|next| next >= end);
        if !self.ends.iter().all(is_at_end) {
            return;
        }
        let newest = self.newest.take();
        self.has_ended = !self.selection.follows;
        if newest.is_some() || self.has_ended {
            self.out.extend(
                newest.into_iter().flat_map(|newest| newest.records.into_records()).flatten(),
            );
            self.mark();
        }
    }

    /// Ends the response early.
    fn fail(&mut self, status: &Status) {
        self.has_ended = true;
        if self.newest.is_none() {
            self.mark();
        }
        // A client that follows continues at another node.
        let is_temporary = match reason_of(status) {
            Some(ErrorReason::NodeDraining | ErrorReason::ConnectionExpired) => true,
            Some(reason) => reason.handling().retry_after_ms.is_some(),
            None => status.code() == Code::Unavailable,
        };
        if !self.selection.follows || !is_temporary {
            let failure =
                json!({ "code": connect::code_name(status.code()), "message": message_of(status) });
            self.out.extend(self.selection.format.event("failed", &failure));
        }
    }
}

/// The newest records that were read, as text.
#[derive(Debug)]
struct NewestText {
    records: Newest<Vec<u8>>,
    /// Counts the text for the client.
    share: Share,
    bytes: usize,
}

impl NewestText {
    fn new(count: usize, share: Share) -> Self {
        Self { records: Newest::new(count), share, bytes: 0 }
    }

    /// Removes the records of a partition, and returns their text.
    fn take_partition(&mut self, partition: u32) -> Vec<u8> {
        let taken = self.records.take_partition(partition).concat();
        self.bytes -= taken.len();
        taken
    }

    fn add(&mut self, rank: Rank, text: Vec<u8>) {
        self.bytes += text.len();
        self.bytes -= self.records.insert(rank, text).map_or(0, |oldest| oldest.len());
        while self.bytes > NEWEST_BYTES_MAX
            && let Some(oldest) = self.records.pop_oldest()
        {
            self.bytes -= oldest.len();
        }
        self.share.set_roughly(self.bytes);
    }
}
