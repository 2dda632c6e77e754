//! Counters of requests, records, bytes and connections. They are never reset.

mod missed;
mod shrinking;

use std::collections::{BTreeMap, HashMap};
use std::ops::Index;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use quipu_engine::telemetry::DurationHistogram;
use quipu_protocol::filter::Match;
use quipu_protocol::proto::Method;
use quipu_protocol::proto::error::Code;
use quipu_protocol::proto::v1::ErrorReason;
use quipu_protocol::types::{Id, now_ms};
use tokio::sync::OwnedSemaphorePermit;
use uuid::Uuid;

use self::missed::Missed;
use self::shrinking::Misses;
use crate::Error;
use crate::limits::calls::CallPermit;

/// Returns the name of a code as the gRPC specification writes it.
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

const CODES: usize = Code::Unauthenticated as usize + 1;

/// The counters of one method.
#[derive(Debug, Default)]
struct MethodCounters {
    /// The number of calls by code.
    calls: [AtomicU64; CODES],
    durations: DurationHistogram,
    forwarded: AtomicU64,
    open_streams: AtomicU64,
}

/// The counters of each method, by its number.
#[derive(Debug)]
struct ByMethod(Vec<MethodCounters>);

impl Default for ByMethod {
    fn default() -> Self {
        Self(Method::ALL.iter().map(|_| MethodCounters::default()).collect())
    }
}

impl Index<Method> for ByMethod {
    type Output = MethodCounters;

    fn index(&self, method: Method) -> &MethodCounters {
        &self.0[method as usize]
    }
}

/// Maximum number of Kafka clients that are counted by name. Others count together.
const KAFKA_CLIENTS_MAX: usize = 50;
/// Maximum length of a Kafka client's name and of its version.
const KAFKA_NAME_BYTES_MAX: usize = 64;

/// A connection of a Kafka client. Counted until it is dropped.
#[derive(Debug)]
pub struct KafkaClient {
    counters: Arc<Counters>,
    /// Name and version.
    key: (String, String),
}

impl KafkaClient {
    /// Counts a connection. Names that no library has count as "other".
    pub fn count(counters: &Arc<Counters>, name: String, version: String) -> Self {
        let is_plain = |text: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-');
            text.len() <= KAFKA_NAME_BYTES_MAX && text.bytes().all(is_allowed)
        };
        let mut clients = counters.kafka_clients();
        let mut key = (name, version);
        let is_new = !clients.contains_key(&key);
        if !is_plain(&key.0) || !is_plain(&key.1) || (is_new && clients.len() >= KAFKA_CLIENTS_MAX)
        {
            key = ("other".to_owned(), String::new());
        }
        *clients.entry(key.clone()).or_default() += 1;
        drop(clients);
        Self { counters: counters.clone(), key }
    }
}

impl Drop for KafkaClient {
    fn drop(&mut self) {
        let mut clients = self.counters.kafka_clients();
        let count = clients.get_mut(&self.key).expect("the connection was counted");
        *count -= 1;
        if *count == 0 {
            clients.remove(&self.key);
        }
    }
}

/// The counters since the start of the process.
#[derive(Debug, Default)]
pub struct Counters {
    methods: ByMethod,
    rejected: Mutex<BTreeMap<ErrorReason, u64>>,
    /// The durations of answered requests of Kafka clients, by the name of the request.
    kafka: Mutex<BTreeMap<&'static str, DurationHistogram>>,
    /// The connections of Kafka clients, by name and version.
    kafka_clients: Mutex<BTreeMap<(String, String), u64>>,
    topics: ArcSwap<HashMap<Uuid, Arc<TopicCounters>>>,
    /// Unary calls in progress.
    pub in_flight: AtomicU64,
    /// Bytes of batches that were stored, as they were received.
    pub bytes_in: AtomicU64,
    /// Bytes of batches that were read.
    pub bytes_out: AtomicU64,
    /// Records that were stored.
    pub records_in: AtomicU64,
    /// Records that were read, including those of a first batch before the requested offset.
    pub records_out: AtomicU64,
    /// Batches that were stored.
    pub batches_in: AtomicU64,
    /// Batches in `batches_in` that an earlier attempt had stored.
    pub duplicates: AtomicU64,
    /// Batches that were read.
    pub batches_out: AtomicU64,
    /// Times that a consume stream had records to send and no credit for them.
    pub credit_stalls: AtomicU64,
    /// Reads that had to wait for a disk.
    pub cold_reads: AtomicU64,
    /// Transactions that clients committed and aborted.
    pub transactions_committed: AtomicU64,
    pub transactions_aborted: AtomicU64,
    /// Transactions that partitions ended because they asked for the outcome.
    pub transactions_resolved: AtomicU64,
    /// Time for which the oldest transaction has been open in a partition that this node leads, in
    /// milliseconds.
    pub transaction_open_ms: AtomicU64,
    /// Offsets that groups committed.
    pub offsets_committed: AtomicU64,
    /// Offsets whose commit was rejected or has an unknown outcome.
    pub offsets_rejected: AtomicU64,
    /// Records that workers of queues got.
    pub queue_deliveries: AtomicU64,
    /// Channels that were closed because an AMQP client exceeded its processing timeout.
    pub amqp_timeouts: AtomicU64,
    /// Records that workers have finished.
    pub queue_finished: AtomicU64,
    /// Records that workers could not process.
    pub queue_failed: AtomicU64,
    /// Records that workers rejected, so that they are dead letters.
    pub queue_rejected: AtomicU64,
    /// Records that workers returned before they began.
    pub queue_postponed: AtomicU64,
    /// Records that queues have dropped because of their age.
    pub queue_expired: AtomicU64,
    /// Records that queues have dropped because of their maximum length.
    pub queue_trimmed: AtomicU64,
    /// Unfinished records that operators have dropped, or skipped with a purge or a reset.
    pub queue_purged: AtomicU64,
    /// Records that AMQP consumers have rejected in a queue without a dead-letter exchange.
    pub queue_discarded: AtomicU64,
    /// Copies of published records that are stored, and that have failed.
    pub copies_stored: AtomicU64,
    pub copies_failed: AtomicU64,
    /// Published records that have reached no queue.
    pub unroutable: AtomicU64,
    /// Dead letters whose route has led to a queue, and to no queue.
    pub dead_letters_routed: AtomicU64,
    pub dead_letters_unroutable: AtomicU64,
    /// Records that the filters of groups have selected, left out, and been unable to read.
    pub filter_matched: AtomicU64,
    pub filter_skipped: AtomicU64,
    pub filter_unreadable: AtomicU64,
    /// The groups that have recently left out records which their filters cannot read.
    pub(super) unreadable: Missed,
    /// Requests to webhooks, by their outcome.
    pub webhook_delivered: AtomicU64,
    pub webhook_failed: AtomicU64,
    pub webhook_postponed: AtomicU64,
    /// Records that were deleted before a group read them.
    pub records_missed: AtomicU64,
    /// The groups that have missed these records recently.
    pub(super) missed: Missed,
    /// Records that compaction has removed.
    pub records_compacted: AtomicU64,
    /// Members that were removed after the session timeout.
    pub members_expired: AtomicU64,
    /// Connections that were accepted.
    pub connections_taken: AtomicU64,
    /// Accepted connections that have ended.
    pub connections_ended: AtomicU64,
    /// Connections that were refused because of the limit of the node.
    pub connections_refused: AtomicU64,
    /// Connections that were refused because of the limit of their address.
    pub connections_refused_of_address: AtomicU64,
    /// Connections that were closed because they did not speak HTTP/2 in time.
    pub connections_silent: AtomicU64,
}

#[derive(Debug, Default)]
pub struct TopicCounters {
    /// Records that were stored.
    pub records_in: AtomicU64,
    /// Bytes of batches that were stored, as they were received.
    pub bytes_in: AtomicU64,
    /// Bytes of the same batches in the log.
    pub bytes_appended: AtomicU64,
    /// Records that were read.
    pub records_out: AtomicU64,
    /// Bytes of batches that were read.
    pub bytes_out: AtomicU64,
    pub(crate) misses: Misses,
}

/// Measures a unary call until it is dropped.
#[derive(Debug)]
pub struct RequestTimer<'a> {
    counters: &'a Counters,
    method: Method,
    started: Instant,
}

impl RequestTimer<'_> {
    /// Counts the call, with its error if it failed.
    pub fn end(self, error: Option<&Error>) {
        self.counters.observe(self.method, self.started.elapsed());
        self.counters.count(self.method, error);
    }
}

impl Drop for RequestTimer<'_> {
    fn drop(&mut self) {
        self.counters.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts an open stream, and keeps its permit, until it is dropped.
#[derive(Debug)]
pub struct OpenStream {
    counters: Arc<Counters>,
    method: Method,
    _permit: CallPermit,
    /// The place among the streams of a client's connection.
    _slot: Option<OwnedSemaphorePermit>,
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.counters.methods[self.method].open_streams.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Counters {
    /// Starts to measure a unary call.
    pub fn begin(&self, method: Method) -> RequestTimer<'_> {
        add(&self.in_flight, 1);
        RequestTimer { counters: self, method, started: Instant::now() }
    }

    /// Counts an open stream until the returned value is dropped.
    pub fn open_stream(
        counters: &Arc<Self>,
        method: Method,
        permit: CallPermit,
        slot: Option<OwnedSemaphorePermit>,
    ) -> OpenStream {
        add(&counters.methods[method].open_streams, 1);
        OpenStream { counters: counters.clone(), method, _permit: permit, _slot: slot }
    }

    /// Counts a forwarded call.
    pub fn forward(&self, method: Method) {
        add(&self.methods[method].forwarded, 1);
    }

    /// Returns the counters of a topic. Waits and allocates only at the first use of a topic.
    pub(crate) fn topic(&self, id: Uuid) -> Arc<TopicCounters> {
        if let Some(counters) = self.topics.load().get(&id) {
            return counters.clone();
        }
        self.topics.rcu(|topics| {
            let mut topics = HashMap::clone(topics);
            topics.entry(id).or_default();
            topics
        });
        self.topics.load().get(&id).cloned().unwrap_or_default()
    }

    /// Returns the counters of all topics that were used.
    pub fn topics(&self) -> Arc<HashMap<Uuid, Arc<TopicCounters>>> {
        self.topics.load_full()
    }

    /// Removes the counters of deleted topics.
    pub fn retain_topics(&self, is_there: impl Fn(Uuid) -> bool) {
        if self.topics.load().keys().any(|id| !is_there(*id)) {
            self.topics.rcu(|topics| {
                let mut topics = HashMap::clone(topics);
                topics.retain(|id, _| is_there(*id));
                topics
            });
        }
    }

    /// Returns the numbers of forwarded calls by method.
    pub fn forwarded(&self) -> impl Iterator<Item = (Method, u64)> {
        self.by_method(|counters| &counters.forwarded)
    }

    /// Returns the numbers of open streams by method.
    pub fn streams(&self) -> impl Iterator<Item = (Method, u64)> {
        self.by_method(|counters| &counters.open_streams)
    }

    /// Records the time from the receipt of a request to its response.
    pub(crate) fn observe(&self, method: Method, duration: Duration) {
        self.methods[method].durations.observe(duration);
    }

    /// Returns the durations of requests by method.
    pub fn durations(&self) -> impl Iterator<Item = (Method, DurationHistogram)> {
        let durations =
            Method::ALL.iter().map(|method| (*method, &self.methods[*method].durations));
        let durations = durations.filter(|(_, durations)| durations.count() > 0);
        durations.map(|(method, durations)| (method, durations.clone()))
    }

    /// Counts a call, with its error if it failed.
    pub fn count(&self, method: Method, error: Option<&Error>) {
        let code = error.map_or(Code::Ok, |error| self.reject(error));
        add(&self.methods[method].calls[code as usize], 1);
    }

    fn reject(&self, error: &Error) -> Code {
        if let Error::Upstream(error) = error {
            return error.detail.code.into();
        }
        let reason = error.reason().unwrap_or(ErrorReason::Internal);
        let mut rejected = self.rejected.lock().expect("no thread panics with the lock");
        *rejected.entry(reason).or_default() += 1;
        reason.handling().code
    }

    /// Counts the reason of an error that does not fail a whole call.
    pub fn count_reason(&self, error: &Error) {
        self.reject(error);
    }

    /// Counts an answered request of a Kafka client.
    pub fn count_kafka(&self, request: &'static str, duration: Duration) {
        let mut kafka = self.kafka.lock().expect("no thread panics with the lock");
        kafka.entry(request).or_default().observe(duration);
    }

    /// Returns the durations of the answered requests of Kafka clients, by the name of the request.
    pub fn kafka(&self) -> BTreeMap<&'static str, DurationHistogram> {
        self.kafka.lock().expect("no thread panics with the lock").clone()
    }

    /// Returns the number of connections of Kafka clients, by name and version.
    pub fn kafka_clients(&self) -> MutexGuard<'_, BTreeMap<(String, String), u64>> {
        self.kafka_clients.lock().expect("no thread panics with the lock")
    }

    /// Returns the result of a filter after counting it.
    pub(crate) fn count_filtered(&self, result: Match) -> Match {
        let counter = match result {
            Match::Yes => &self.filter_matched,
            Match::No => &self.filter_skipped,
            Match::Unreadable => &self.filter_unreadable,
        };
        add(counter, 1);
        result
    }

    /// Counts the outcomes of offset commits.
    pub(crate) fn count_commits<T, E>(&self, outcomes: &[Result<T, E>]) {
        let refused = outcomes.iter().filter(|outcome| outcome.is_err()).count();
        add(&self.offsets_rejected, refused as u64);
        add(&self.offsets_committed, (outcomes.len() - refused) as u64);
    }

    /// Counts records that were deleted before a group read them.
    pub(crate) fn count_missed(&self, group: Id, records: u64) {
        if records > 0 {
            add(&self.records_missed, records);
            self.missed.add(group, records, now_ms());
        }
    }

    /// Counts members that were removed after the session timeout.
    pub fn count_expired(&self, members: u64) {
        add(&self.members_expired, members);
    }

    /// Returns the numbers of calls by method and code.
    pub fn calls(&self) -> impl Iterator<Item = (Method, Code, u64)> {
        (0..CODES).flat_map(|code| {
            let calls = self.by_method(move |counters| &counters.calls[code]);
            calls.map(move |(method, count)| (method, Code::from(code as i32), count))
        })
    }

    /// Returns a counter of each method, unless it is 0.
    fn by_method(
        &self,
        counter: impl Fn(&MethodCounters) -> &AtomicU64,
    ) -> impl Iterator<Item = (Method, u64)> {
        let count = move |method: &Method| {
            (*method, counter(&self.methods[*method]).load(Ordering::Relaxed))
        };
        Method::ALL.iter().map(count).filter(|(_, count)| *count > 0)
    }

    /// Returns the numbers of rejected calls by reason.
    pub fn rejected(&self) -> BTreeMap<ErrorReason, u64> {
        self.rejected.lock().expect("no thread panics with the lock").clone()
    }
}

pub fn add(counter: &AtomicU64, more: u64) {
    counter.fetch_add(more, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_counted_by_method_and_code() {
        let counters = Counters::default();
        counters.count(Method::Fetch, None);
        counters.count(Method::Fetch, Some(&Error::NoLeader));
        counters.count(Method::Fetch, Some(&Error::NoLeader));
        let expected = vec![(Method::Fetch, Code::Ok, 1), (Method::Fetch, Code::Unavailable, 2)];
        assert_eq!(counters.calls().collect::<Vec<_>>(), expected);
        assert_eq!(counters.rejected()[&ErrorReason::LeaderNotAvailable], 2);
    }
}
