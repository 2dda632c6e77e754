//! The context of a call: its deadline, its trace, and whether it may be forwarded. Nodes pass it
//! on with the calls that they forward.
//!
//! # Invariants
//! * A forwarded call is never forwarded again, so calls cannot loop between nodes.

use std::time::Duration;

use quipu_protocol::proto::limits::{
    ACCEPTED_BYTES_HEADER, MESSAGE_BYTES_MAX, PEER_MESSAGE_BYTES_MAX,
};
use quipu_protocol::types::{TRACEPARENT, TraceContext};
use tokio::time::Instant;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataValue;

use super::channels::{FORWARD_HEADER, FORWARD_OFF};

const TIMEOUT_HEADER: &str = "grpc-timeout";
/// Time limit of a call without a deadline.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// Longest time limit of a call.
const TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// Part of the deadline that is reserved for sending the response.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(100);

/// The context of a call, from its header. Every function of [`crate`] that serves one gets
/// it.
#[derive(Debug, Clone, Copy)]
pub struct RequestContext {
    /// The time at which the response is due.
    pub deadline: Instant,
    /// The time limit of the client, if it has set one.
    pub timeout: Option<Duration>,
    /// True if the call may be forwarded to another node.
    pub may_forward: bool,
    /// The trace of the call.
    pub trace: Option<TraceContext>,
    /// Maximum size of a message that the client accepts, in bytes.
    pub accepted_bytes: usize,
}

impl RequestContext {
    /// Reads a call's header.
    pub fn of(header: &HeaderMap) -> Self {
        let timeout = timeout_of(header);
        let call = Self { timeout, ..Self::with_default_timeout(CallSource::of(header)) };
        call.within(timeout.unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX))
    }

    /// Returns the context of a call that waits up to `wait` for an event. The wait does not count
    /// towards the usual time limit.
    #[must_use]
    pub fn waiting(self, wait: Duration) -> Self {
        let longest = wait.min(TIMEOUT_MAX) + TIMEOUT_DEFAULT;
        self.within(self.timeout.map_or(longest, |timeout| timeout.min(longest)))
    }

    /// Returns the context of a call that has waited for a quota. The wait counts only towards the
    /// client's own time limit.
    #[must_use]
    pub fn after_wait(self, waited: Duration) -> Self {
        let timeout = self.timeout.map(|timeout| timeout.saturating_sub(waited));
        Self { timeout, ..self }.within(timeout.unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX))
    }

    fn within(self, timeout: Duration) -> Self {
        let response_time = (timeout / 10).min(RESPONSE_TIME_MAX);
        Self { deadline: Instant::now() + (timeout - response_time), ..self }
    }

    /// Creates a context with the default time limit, for work without a deadline of a client: an
    /// item of a stream, or a call that the node makes itself.
    pub fn with_default_timeout(source: CallSource) -> Self {
        let CallSource { may_forward, trace, accepted_bytes } = source;
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        Self { deadline, timeout: None, may_forward, trace, accepted_bytes }
    }

    /// Returns the origin of the call.
    pub fn source(&self) -> CallSource {
        let Self { may_forward, trace, accepted_bytes, .. } = *self;
        CallSource { may_forward, trace, accepted_bytes }
    }

    /// Returns the context of a read for this call whose records the client does not get, or not as
    /// they are stored.
    #[must_use]
    pub fn for_node(self) -> Self {
        Self { accepted_bytes: PEER_MESSAGE_BYTES_MAX, ..self }
    }

    /// Returns the time since an item of a stream was received, at most its time limit.
    pub(crate) fn stream_item_age(&self) -> Duration {
        TIMEOUT_DEFAULT.saturating_sub(self.time_left())
    }

    /// Returns the time until the deadline.
    pub fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Creates a request to another node on behalf of this call.
    pub(crate) fn forwarded<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(self.time_left());
        mark_forwarded(&mut request, self.trace);
        mark_accepted(&mut request, self.accepted_bytes);
        request
    }
}

/// The origin of a call.
#[derive(Debug, Clone, Copy)]
pub struct CallSource {
    /// True if the call may be forwarded to another node.
    pub may_forward: bool,
    /// The trace of the call.
    pub trace: Option<TraceContext>,
    /// Maximum size of a message that the client accepts, in bytes.
    pub accepted_bytes: usize,
}

impl CallSource {
    /// A call that the node makes itself.
    pub const INTERNAL: Self =
        Self { may_forward: true, trace: None, accepted_bytes: PEER_MESSAGE_BYTES_MAX };
    /// A call that the node makes itself, for its own replicas only.
    pub const LOCAL_ONLY: Self = Self { may_forward: false, ..Self::INTERNAL };

    /// Reads a call's header.
    pub(crate) fn of(header: &HeaderMap) -> Self {
        let accepted =
            header.get(ACCEPTED_BYTES_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
        let accepted_bytes = accepted.unwrap_or(MESSAGE_BYTES_MAX);
        Self { may_forward: may_forward(header), trace: trace_of(header), accepted_bytes }
    }

    /// Creates the request of a stream to another node on behalf of this call.
    pub(crate) fn forwarded<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        mark_forwarded(&mut request, self.trace);
        mark_accepted(&mut request, self.accepted_bytes);
        request
    }
}

fn mark_accepted<T>(request: &mut tonic::Request<T>, bytes: usize) {
    request.metadata_mut().insert(ACCEPTED_BYTES_HEADER, bytes.into());
}

/// Marks a request as forwarded. The receiver does not forward it again.
pub(super) fn mark_forwarded<T>(request: &mut tonic::Request<T>, trace: Option<TraceContext>) {
    let header = request.metadata_mut();
    header.insert(FORWARD_HEADER, MetadataValue::from_static(FORWARD_OFF));
    if let Some(trace) = trace {
        let value = MetadataValue::try_from(trace.child().to_string());
        header.insert(TRACEPARENT, value.expect("a traceparent is ASCII"));
    }
}

/// Returns the trace of a call. An invalid `traceparent` counts as none, as W3C recommends.
fn trace_of(header: &HeaderMap) -> Option<TraceContext> {
    header.get(TRACEPARENT)?.to_str().ok()?.parse().ok()
}

/// Returns false if the header forbids to forward the call.
fn may_forward(header: &HeaderMap) -> bool {
    header.get(FORWARD_HEADER).is_none_or(|value| value.as_bytes() != FORWARD_OFF.as_bytes())
}

/// Parses the timeout of a client: up to eight digits and a unit.
fn timeout_of(header: &HeaderMap) -> Option<Duration> {
    let text = header.get(TIMEOUT_HEADER)?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let is_number = (1..=8).contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_digit());
    if !is_number {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(name: &'static str, value: &str) -> HeaderMap {
        let mut header = HeaderMap::new();
        header.insert(name, value.parse().unwrap());
        header
    }

    #[test]
    fn a_timeout_is_a_number_and_a_unit() {
        let timeout = |value| timeout_of(&header(TIMEOUT_HEADER, value));
        assert_eq!(timeout("3S"), Some(Duration::from_secs(3)));
        assert_eq!(timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for bad in ["", "S", "1", "1x", "-1S", "+1S", "123456789S", "1 S"] {
            assert_eq!(timeout(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn a_call_takes_30_seconds_at_most_and_answers_before_its_deadline() {
        let left = |value| RequestContext::of(&header(TIMEOUT_HEADER, value)).time_left();
        assert!(left("1H") <= TIMEOUT_MAX);
        assert!(left("1000m") <= Duration::from_millis(900));
        assert!(left("0S").is_zero());
        let default = RequestContext::of(&HeaderMap::new()).time_left();
        assert!(default > Duration::from_secs(9) && default <= TIMEOUT_DEFAULT);
    }

    #[test]
    fn a_wait_extends_the_default_but_not_the_limit_of_the_client() {
        let wait = Duration::from_secs(20);
        let left = |header| RequestContext::of(&header).waiting(wait).time_left();
        assert!(left(HeaderMap::new()) > Duration::from_secs(29));
        assert!(left(header(TIMEOUT_HEADER, "15S")) <= Duration::from_secs(15));
        assert!(left(header(TIMEOUT_HEADER, "1H")) <= Duration::from_secs(30));
    }

    #[test]
    fn a_client_can_accept_larger_messages() {
        let accepted = |value| CallSource::of(&header(ACCEPTED_BYTES_HEADER, value)).accepted_bytes;
        assert_eq!((accepted("20000000"), accepted("many")), (20_000_000, MESSAGE_BYTES_MAX));
        assert_eq!(CallSource::of(&HeaderMap::new()).accepted_bytes, MESSAGE_BYTES_MAX);
    }

    #[test]
    fn only_off_turns_forwarding_off() {
        assert!(RequestContext::of(&HeaderMap::new()).may_forward);
        assert!(RequestContext::of(&header(FORWARD_HEADER, "on")).may_forward);
        assert!(!RequestContext::of(&header(FORWARD_HEADER, "off")).may_forward);
    }
}
