//! The records of a topic: `POST /topics/NAME` stores one, and `GET /topics/NAME` reads them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use memchr::memmem::Finder;
use quipu_api::convert::parse_filter;
use quipu_api::limits::RECORD_BYTES_MAX;
use quipu_api::{Error, convert};
use quipu_protocol::batch::{BatchBuilder, Codec, Limits, Record};
use quipu_protocol::filter::Filter;
use quipu_protocol::newest::{WIDENING, first_offset};
use quipu_protocol::proto;
use quipu_protocol::proto::stream::{BytesList, Client};
use quipu_protocol::proto::v1::offset_spec::Spec;
use quipu_protocol::proto::v1::{
    ConsumeAssign, ListOffsetsRequest, LogBoundary, OffsetSpec, PartitionOffset, PartitionStart,
    Position, ProduceRequest, ProduceResponse,
};
use quipu_protocol::types::{DefaultZone, TimeError, parse_time};
use serde::Serialize;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Status};

use super::call::{self, Port};
use super::query::Query;
use super::reader::{Format, Reader, Selection};
use super::{TextThreads, connect, receive, respond};

/// The number of records that a request gets without a start.
const NEWEST: usize = 50;
const NEWEST_MAX: usize = 1_000;
/// Time after which a read from the log start continues without the answers of the leaders.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(2);
/// The header with the last position that a browser has received.
const LAST_EVENT_ID: &str = "last-event-id";
/// The header with the id of a message, which is stored once although it is sent twice.
pub(super) const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// The headers of a request that become headers of its record. A webhook gets them back.
const STORED_HEADERS: [&str; 3] = ["content-type", "traceparent", "tracestate"];
/// The content types that curl and browsers send for any body, also for JSON. They are not stored.
const DEFAULT_TYPES: [&str; 2] = ["application/x-www-form-urlencoded", "text/plain;charset=UTF-8"];

/// Stores or reads records. `threads` write the records as text.
pub(super) async fn answer(
    port: Port,
    client: Client,
    topic: String,
    threads: TextThreads,
    request: Request<Body>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let answered = match head.method {
        Method::POST => produce(port, client, topic, &head, body).await,
        Method::GET => consume(port, client, topic, threads, &head).await,
        _ => Ok(respond(StatusCode::METHOD_NOT_ALLOWED, "text/plain", "use GET or POST\n")),
    };
    answered.unwrap_or_else(|status| connect::fail(&status))
}

/// The position of a stored record.
#[derive(Serialize)]
struct Stored {
    partition: u32,
    offset: u64,
}

/// Stores the body as the value of a record, or a record without a value.
async fn produce(
    port: Port,
    client: Client,
    topic: String,
    head: &Parts,
    body: Body,
) -> Result<Response<Body>, Status> {
    let query = Query::of(
        &head.uri,
        &["key", "partition", "header", "null_header", "tombstone", "unchanged_since", "if_absent"],
    )?;
    let unchanged_since = query
        .get("unchanged_since")
        .map(str::parse)
        .transpose()
        .map_err(|_| Error::field("unchanged_since", "a position, such as 0:42,1:7"))?;
    let if_absent = query.flag("if_absent")?;
    let is_tombstone = query.flag("tombstone")?;
    let message_id = head
        .headers
        .get(IDEMPOTENCY_KEY)
        .map(HeaderValue::to_str)
        .transpose()
        .map_err(|_| Error::field(IDEMPOTENCY_KEY, "ASCII"))?
        .unwrap_or_default()
        .to_owned();
    let partition = query.number("partition")?;
    let key = query.get("key").map(str::to_owned);
    let mut headers: Vec<(String, Option<String>)> = Vec::new();
    for header in query.all("header") {
        headers.push(match header.split_once('=') {
            Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
            None => return Err(Error::field("header", "NAME=VALUE").into()),
        });
    }
    headers.extend(query.all("null_header").map(|name| (name.to_owned(), None)));
    for name in STORED_HEADERS {
        let value = head.headers.get(name).and_then(|value| value.to_str().ok());
        if let Some(value) = value.filter(|value| !DEFAULT_TYPES.contains(value))
            && headers.iter().all(|(other, _)| other != name)
        {
            headers.push((name.to_owned(), Some(value.to_owned())));
        }
    }
    let request = async move {
        let (value, _held) = receive(body, &client, RECORD_BYTES_MAX as usize).await?;
        let headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_deref().map(str::as_bytes)))
            .collect();
        let key = key.as_deref().map(str::as_bytes);
        if is_tombstone && !value.is_empty() {
            return Err(Error::field("tombstone", "left out, because there is a body").into());
        }
        let value = if is_tombstone { None } else { Some(&*value) };
        let record = Record { key, value, headers: &headers, event_time_ms: None };
        let mut batch = BatchBuilder::new(Limits::LARGEST);
        batch.append(&record).map_err(Error::from)?;
        let batch = batch.build(Codec::None).map_err(Error::from)?;
        let request = ProduceRequest {
            topic,
            partition,
            batch,
            message_id,
            unchanged_since,
            if_absent,
            ..Default::default()
        };
        Ok(BytesList::encode(request, None))
    };
    let stored = call::encoded(port, head, proto::Method::Produce, request).await?;
    let stored: ProduceResponse = stored.decode()?;
    let stored = match stored.positions.first() {
        Some(position) => {
            Stored { partition: position.partition, offset: position.offset.unwrap_or_default() }
        }
        None => Stored { partition: partition.unwrap_or_default(), offset: stored.base_offset },
    };
    let content = serde_json::to_vec(&stored).expect("it has only numbers");
    Ok(respond(StatusCode::OK, "application/json", content))
}

/// The first records of a response.
#[derive(Clone)]
enum Start {
    /// So many of the newest ones.
    Newest(usize),
    At(Spec),
    /// A position that the client has stored.
    Stored(Position),
    /// The last position of a response whose connection was lost.
    Resumed(Position),
}

impl Start {
    /// Reads the start from the header `Last-Event-ID`, or else from the parameter `from` or
    /// `last`. Without any of them, the response begins with the `NEWEST` newest records.
    fn of(query: &Query, header: &HeaderMap) -> Result<Self, Error> {
        if let Some(id) = header.get(LAST_EVENT_ID) {
            // A browser that lost its connection sends the same URL again, so the header must
            // override the query string.
            let position = id.to_str().ok().and_then(|id| id.parse().ok()).map(Self::Resumed);
            return position.ok_or_else(|| Error::field(LAST_EVENT_ID, "a position"));
        }
        let newest = query.number("last")?;
        let Some(from) = query.get("from") else {
            let newest = newest.unwrap_or(NEWEST);
            return match newest {
                1..=NEWEST_MAX => Ok(Self::Newest(newest)),
                _ => Err(Error::field("last", format!("from 1 to {NEWEST_MAX}"))),
            };
        };
        if newest.is_some() {
            return Err(Error::field("last", "left out, because there is `from`"));
        }
        if from.eq_ignore_ascii_case("earliest") {
            return Ok(Self::At(Spec::Boundary(LogBoundary::Earliest.into())));
        }
        if from.eq_ignore_ascii_case("latest") {
            return Ok(Self::At(Spec::Boundary(LogBoundary::Latest.into())));
        }
        if let Ok(position) = from.parse::<Position>() {
            return Ok(Self::Stored(position));
        }
        if let Ok(offset) = from.parse::<u64>() {
            return Ok(Self::At(Spec::Offset(offset)));
        }
        let expected = "earliest, latest, an offset (42), an age (15m), a time \
                        (2026-12-01T10:00:00Z; write + as %2B), either after event: or append:, or \
                        a position (0:42,1:7)";
        let (by_clock, time): (fn(i64) -> Spec, _) = match from.split_once(':') {
            Some((clock, time)) if clock.eq_ignore_ascii_case("event") => (Spec::EventTimeMs, time),
            Some((clock, time)) if clock.eq_ignore_ascii_case("append") => {
                (Spec::AppendTimeMs, time)
            }
            _ => (Spec::TimeMs, from),
        };
        match parse_time(time, DefaultZone::Utc) {
            Ok(time_ms) => Ok(Self::At(by_clock(time_ms))),
            Err(TimeError::Invalid) => Err(Error::field("from", expected)),
            Err(cause) => Err(Error::field("from", format!("one time: {cause}"))),
        }
    }
}

/// Reads records.
async fn consume(
    port: Port,
    client: Client,
    topic: String,
    threads: TextThreads,
    head: &Parts,
) -> Result<Response<Body>, Status> {
    let known = ["last", "from", "key", "partition", "max_records", "contains", "filter", "follow"];
    let query = Query::of(&head.uri, &known)?;
    let start = Start::of(&query, &head.headers)?;
    let newest = if let Start::Newest(count) = start { Some(count) } else { None };
    let records_max = query.number("max_records")?;
    if newest.is_some() && records_max.is_some() {
        return Err(Error::field("max_records", "left out, unless there is `from`").into());
    }
    if records_max == Some(0) {
        return Err(Error::field("max_records", "at least 1").into());
    }
    let text = query.get("contains").filter(|text| !text.is_empty());
    let filter = parse_filter(query.get("filter").unwrap_or_default())?;
    let key = query.get("key").map(|key| Bytes::copy_from_slice(key.as_bytes()));
    let only_key = filter.as_ref().and_then(Filter::only_key).map(|key| key.to_owned().into());
    let follows = query.flag("follow")?;
    let accepted = head.headers.get(ACCEPT).map_or_default(HeaderValue::as_bytes);
    let format =
        if accepted.starts_with(b"text/event-stream") { Format::Events } else { Format::Lines };
    let partitions = query.numbers("partition")?;
    let mut start = match start {
        // The newest records that match can be anywhere.
        Start::Newest(_) if text.is_some() || filter.is_some() || key.is_some() => {
            Start::At(Spec::Boundary(LogBoundary::Earliest.into()))
        }
        start => start,
    };
    let acknowledged = if follows {
        Some(BTreeMap::new())
    } else {
        acknowledged_ends(port.clone(), head, topic.clone(), partitions.clone(), &start).await?
    };
    // With an end, the stream fails if compaction overtakes it. Only leaders know that end.
    let end =
        if follows || acknowledged.is_none() { None } else { Some(convert::OffsetSpec::Readable) };
    let selection = Selection {
        format,
        acknowledged,
        newest,
        records_max: records_max.unwrap_or(u64::MAX),
        text: text.map(|text| Finder::new(text).into_owned()),
        filter,
        key: key.clone(),
        follows,
    };
    let reader = loop {
        let request =
            assign(port.clone(), head, topic.clone(), partitions.clone(), start.clone()).await?;
        let key = key.clone().or(only_key.clone());
        let request = ConsumeAssign { end: end.map(Into::into), key, ..request };
        let selection = selection.clone();
        let opening =
            Reader::open(port.clone(), head, request, selection, client.clone(), threads.clone());
        let reader = opening.await?;
        let Start::Newest(span) = &mut start else { break reader };
        if let Some(reader) = reader.with_enough_newest().await? {
            break reader;
        }
        match span.checked_mul(WIDENING as usize) {
            Some(wider) => *span = wider,
            None => start = Start::At(Spec::Boundary(LogBoundary::Earliest.into())),
        }
    };
    let chunks = stream::unfold(reader, |reader| async {
        let (chunk, reader) = reader.next().await?;
        Some((Ok::<_, Status>(Frame::data(chunk)), reader))
    });
    let mut response = Response::new(Body::new(StreamBody::new(chunks)));
    let media_type = HeaderValue::from_static(format.media_type());
    response.headers_mut().insert(CONTENT_TYPE, media_type);
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// Returns the offset after the acknowledged records of each partition. A read from the log start
/// needs no leader, so for such a read this returns `None` if a leader does not answer in time.
async fn acknowledged_ends(
    port: Port,
    head: &Parts,
    topic: String,
    partitions: Vec<u32>,
    start: &Start,
) -> Result<Option<BTreeMap<u32, u64>>, Status> {
    let latest = Spec::Boundary(LogBoundary::Latest.into());
    let spec = Some(OffsetSpec { spec: Some(latest), ..OffsetSpec::default() });
    let request = ListOffsetsRequest { topic, partitions, spec, ..Default::default() };
    let listing = call::unary(port, head, request);
    let earliest = Spec::Boundary(LogBoundary::Earliest.into());
    let ends = if matches!(start, Start::At(spec) if *spec == earliest) {
        match timeout(LEADERS_TIMEOUT, listing).await {
            Ok(Ok(found)) => found.offsets,
            Ok(Err(status)) if status.code() != Code::Unavailable => return Err(status),
            _ => return Ok(None),
        }
    } else {
        listing.await?.offsets
    };
    Ok(Some(ends.iter().map(|end| (end.partition, end.acknowledged_end)).collect()))
}

/// Returns the request for records from a start on. `partitions` are those to read, or none for
/// all.
async fn assign(
    port: Port,
    head: &Parts,
    topic: String,
    partitions: Vec<u32>,
    start: Start,
) -> Result<ConsumeAssign, Status> {
    let at = |spec| Some(OffsetSpec { spec: Some(spec), ..OffsetSpec::default() });
    let named = |partition: &u32| PartitionStart { partition: *partition, ..Default::default() };
    let all = ConsumeAssign {
        topic: topic.clone(),
        partitions: partitions.iter().map(named).collect(),
        ..Default::default()
    };
    let position = match start {
        Start::At(spec) => return Ok(ConsumeAssign { start: at(spec), ..all }),
        Start::Stored(position) => return Ok(ConsumeAssign { position: Some(position), ..all }),
        Start::Resumed(position) => position,
        Start::Newest(count) => {
            let spec = at(Spec::Boundary(LogBoundary::Latest.into()));
            let request = ListOffsetsRequest { topic, partitions, spec, ..Default::default() };
            let ends = call::unary(port, head, request).await?.offsets;
            let first = |end: &PartitionOffset| (end.partition, first_offset(end, count as u64));
            Position { offsets: ends.iter().map(first).collect(), ..Position::default() }
        }
    };
    Ok(ConsumeAssign { position: Some(position), allow_gaps: true, ..all })
}
