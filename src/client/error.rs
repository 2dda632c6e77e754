//! Errors of the client, by the reaction of the caller.

use std::collections::HashMap;
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use quipu_protocol::batch;
use quipu_protocol::proto::error::{Effect, detail_of, message_of, was_sent};
use quipu_protocol::proto::v1::{self as api, ErrorReason};
use tonic::{Code, Status};

/// The failure of a request, a record or a subscription. Each variant calls for different handling.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The request is invalid. Retrying it unchanged will fail again.
    #[error("{0}")]
    InvalidRequest(Arc<ErrorDetail>),
    /// An object in the request does not exist.
    #[error("{0}")]
    NotFound(Arc<ErrorDetail>),
    /// The object to create already exists.
    #[error("{0}")]
    AlreadyExists(Arc<ErrorDetail>),
    /// The state of the cluster, the topic, the group or the producer does not allow the request,
    /// or the user lacks a token or a permission.
    #[error("{0}")]
    FailedPrecondition(Arc<ErrorDetail>),
    /// The key of a conditional append has changed, or may have. Reread it before retrying.
    #[error("{0}")]
    ConditionFailed(Arc<ErrorDetail>),
    /// The topic cannot continue a position. Discard the position and the state built from it, and
    /// read from the earliest record.
    #[error("{0}")]
    StalePosition(Arc<ErrorDetail>),
    /// Another member joined the group with the same instance id. Stop this one.
    #[error("{0}")]
    Fenced(Arc<ErrorDetail>),
    /// The offset is outside the partition's range. Choose another one.
    #[error("{0}")]
    OffsetOutOfRange(Arc<ErrorDetail>),
    /// The cluster did not answer or has no leader. Nothing was changed. Retry later.
    #[error("{0}")]
    Unavailable(Arc<ErrorDetail>),
    /// A limit is reached, or memory or disk space is exhausted. Nothing was changed.
    #[error("{0}")]
    ResourceExhausted(Arc<ErrorDetail>),
    /// The change may or may not have been applied. A retry may apply it twice.
    #[error("the outcome is unknown: {0}")]
    OutcomeUnknown(Arc<ErrorDetail>),
    /// Records are corrupt on all available replicas.
    #[error("{0}")]
    DataLoss(Arc<ErrorDetail>),
    /// The server encountered an internal error.
    #[error("{0}")]
    Internal(Arc<ErrorDetail>),
    /// The record exceeds a limit. It was not sent.
    #[error(transparent)]
    Record(#[from] batch::Error),
    /// A batch was corrupted on the network. None of its records are returned.
    #[error("partition {partition}: corrupt batch at offset {base_offset}: {source}")]
    CorruptBatch {
        /// The partition of the batch.
        partition: u32,
        /// The offset of its first record.
        base_offset: u64,
        /// The reason.
        source: batch::Error,
    },
    /// Some records of a producer are not stored. Each [`DeliveryFuture`](crate::DeliveryFuture)
    /// has the outcome of its record.
    #[error("{}", undelivered(*failed, *pending, cause.as_deref()))]
    Undelivered {
        /// The number of records that have failed since the last flush.
        failed: u64,
        /// The number of records that had no outcome at the deadline. They may still be stored.
        pending: u64,
        /// The error of a failed record. It is [`Error::OutcomeUnknown`] if any of them may be
        /// stored.
        cause: Option<Box<Self>>,
    },
    /// The producer was closed before the record was sent, or the worker is closed.
    #[error("the producer or worker is closed")]
    Closed,
}

impl Error {
    /// Returns the reason from the server, or `Unspecified` without one.
    pub fn reason(&self) -> ErrorReason {
        self.failure().map_or(ErrorReason::Unspecified, |failure| failure.reason)
    }

    /// Returns true if a retry may succeed and cannot apply a change twice.
    pub fn is_retriable(&self) -> bool {
        match self {
            Self::Unavailable(_) => true,
            Self::ResourceExhausted(failure) => failure.effect() == Effect::NotApplied,
            Self::CorruptBatch { .. } => true,
            Self::InvalidRequest(_)
            | Self::NotFound(_)
            | Self::AlreadyExists(_)
            | Self::FailedPrecondition(_)
            | Self::Fenced(_)
            | Self::ConditionFailed(_)
            | Self::StalePosition(_)
            | Self::Undelivered { .. }
            | Self::OffsetOutOfRange(_)
            | Self::OutcomeUnknown(_)
            | Self::DataLoss(_)
            | Self::Internal(_)
            | Self::Record(_)
            | Self::Closed => false,
        }
    }

    /// Returns the next step for the user, if there is one.
    pub fn hint(&self) -> Option<&'static str> {
        let failure = self.failure()?;
        match failure.reason {
            ErrorReason::Unspecified if failure.origin != FailureSource::Server => {
                Some("check the address, the server and the network")
            }
            ErrorReason::Unspecified => None,
            reason => Some(reason.handling().remedy),
        }
    }

    /// Returns the details of an error of the server or the connection.
    pub fn failure(&self) -> Option<&ErrorDetail> {
        match self {
            Self::InvalidRequest(failure)
            | Self::NotFound(failure)
            | Self::AlreadyExists(failure)
            | Self::FailedPrecondition(failure)
            | Self::Fenced(failure)
            | Self::ConditionFailed(failure)
            | Self::StalePosition(failure)
            | Self::OffsetOutOfRange(failure)
            | Self::Unavailable(failure)
            | Self::ResourceExhausted(failure)
            | Self::OutcomeUnknown(failure)
            | Self::DataLoss(failure)
            | Self::Internal(failure) => Some(failure),
            Self::Undelivered { cause, .. } => cause.as_ref()?.failure(),
            Self::Record(_) | Self::CorruptBatch { .. } | Self::Closed => None,
        }
    }
}

impl Error {
    /// Converts the last failure of a request that changes nothing.
    pub(super) fn of_read(failure: ErrorDetail) -> Self {
        match failure.effect() {
            Effect::Unknown => Self::Unavailable(Arc::new(failure)),
            Effect::NotApplied | Effect::Final => Self::from(failure),
        }
    }
}

impl From<ErrorDetail> for Error {
    /// Converts the last failure of a request.
    fn from(failure: ErrorDetail) -> Self {
        let is_unknown = failure.effect() == Effect::Unknown;
        let code = failure.code;
        let failure = Arc::new(failure);
        match failure.reason {
            ErrorReason::OffsetOutOfRange => return Self::OffsetOutOfRange(failure),
            ErrorReason::ConditionFailed => return Self::ConditionFailed(failure),
            ErrorReason::StalePosition => return Self::StalePosition(failure),
            ErrorReason::FencedInstanceId => return Self::Fenced(failure),
            _ => {}
        }
        match code {
            _ if is_unknown => Self::OutcomeUnknown(failure),
            Code::InvalidArgument | Code::Unimplemented => Self::InvalidRequest(failure),
            Code::OutOfRange => Self::InvalidRequest(failure),
            Code::NotFound => Self::NotFound(failure),
            Code::AlreadyExists => Self::AlreadyExists(failure),
            Code::FailedPrecondition | Code::Unauthenticated | Code::PermissionDenied => {
                Self::FailedPrecondition(failure)
            }
            Code::ResourceExhausted => Self::ResourceExhausted(failure),
            Code::Unavailable | Code::Aborted | Code::Cancelled => Self::Unavailable(failure),
            Code::DeadlineExceeded => Self::Unavailable(failure),
            Code::DataLoss => Self::DataLoss(failure),
            Code::Internal | Code::Unknown | Code::Ok => Self::Internal(failure),
        }
    }
}

/// The details of a failure of the server or the connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}{}", at(.server))]
pub struct ErrorDetail {
    /// The reason.
    pub reason: ErrorReason,
    /// The description for users.
    pub message: String,
    /// Additional values specific to the reason.
    pub metadata: HashMap<String, String>,
    /// How long to wait before retrying, if the server specified a delay.
    pub retry_after: Option<Duration>,
    /// The source of the failure.
    pub origin: FailureSource,
    /// The address of the server. Empty if nothing was sent.
    pub server: String,
    pub(super) code: Code,
    /// True if the server has verified that no attempt has stored the records.
    pub(super) is_not_stored: bool,
    /// True if the server has refused a token, and the client has or expects another one.
    pub(super) awaits_token: bool,
}

/// The source of a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureSource {
    /// A response of the server.
    Server,
    /// The client had no connection and sent nothing.
    NotSent,
    /// The connection broke or timed out. The request may have arrived.
    Connection,
}

impl ErrorDetail {
    /// Returns a failure that the client found before it sent anything.
    pub(super) fn local(code: Code, reason: ErrorReason, message: String) -> Self {
        Self {
            reason,
            message,
            metadata: HashMap::new(),
            retry_after: None,
            origin: FailureSource::NotSent,
            server: String::new(),
            code,
            is_not_stored: false,
            awaits_token: false,
        }
    }

    /// Returns the failure of an invalid request.
    pub(super) fn invalid(message: String) -> Self {
        Self::local(Code::InvalidArgument, ErrorReason::InvalidField, message)
    }

    /// Returns the failure of a request without an answer.
    pub(super) fn silent(waited: Duration) -> Self {
        let message = format!("no answer within {} ms", waited.as_millis());
        let code = Code::DeadlineExceeded;
        Self {
            origin: FailureSource::Connection,
            ..Self::local(code, ErrorReason::Unspecified, message)
        }
    }

    /// Returns the failure of a broken connection or stream.
    pub(super) fn cut(message: &str) -> Self {
        let local = Self::local(Code::Unavailable, ErrorReason::Unspecified, message.to_owned());
        Self { origin: FailureSource::Connection, ..local }
    }

    pub(super) fn unknown_topic(topic: &str) -> Self {
        let message = format!("there is no topic `{topic}`");
        let failure = Self::local(Code::NotFound, ErrorReason::UnknownTopic, message);
        let metadata = HashMap::from([("topic".to_owned(), topic.to_owned())]);
        Self { metadata, origin: FailureSource::Server, ..failure }
    }

    /// Sets the address of the server.
    pub(super) fn requested_from(mut self, server: &str) -> Self {
        server.clone_into(&mut self.server);
        self
    }

    /// Returns true if the server does not know the method: it is older than this client, or the
    /// port is not for clients.
    pub fn is_unimplemented(&self) -> bool {
        self.code == Code::Unimplemented
    }

    /// Returns the effect of the failed request.
    pub(super) fn effect(&self) -> Effect {
        match self.origin {
            FailureSource::NotSent if matches!(self.code, Code::Unavailable | Code::Cancelled) => {
                Effect::NotApplied
            }
            FailureSource::NotSent => Effect::Final,
            FailureSource::Connection => Effect::Unknown,
            FailureSource::Server if self.awaits_token => Effect::NotApplied,
            FailureSource::Server if self.reason == ErrorReason::Unspecified => {
                self.effect_by_code()
            }
            FailureSource::Server => self.reason.effect(),
        }
    }

    /// Handles responses without a known reason: from a proxy, or from a newer server.
    fn effect_by_code(&self) -> Effect {
        match self.code {
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => Effect::Unknown,
            // A connection with too many concurrent requests rejects more of them.
            Code::Unknown | Code::Aborted | Code::ResourceExhausted => Effect::Unknown,
            _ if self.retry_after.is_some() => Effect::NotApplied,
            _ => Effect::Final,
        }
    }
}

impl From<Status> for ErrorDetail {
    fn from(status: Status) -> Self {
        let message = match (message_of(&status), innermost(&status)) {
            ("", None) => format!("the server returned {:?}", status.code()),
            ("", Some(cause)) => cause,
            (message, Some(cause)) if !message.contains(&cause) => format!("{message}: {cause}"),
            (message, _) => message.to_owned(),
        };
        // The library has this code for a call that meets the announced end of a connection. It can
        // be repeated.
        let is_closing = status.code() == Code::Internal && !was_sent(&status);
        let code = if is_closing { Code::Unavailable } else { status.code() };
        Self { message, code, origin: origin_of(&status), ..detail_of(&status).into() }
    }
}

impl From<api::ErrorDetail> for ErrorDetail {
    fn from(error: api::ErrorDetail) -> Self {
        Self {
            reason: error.reason(),
            message: error.message,
            metadata: error.metadata,
            retry_after: error.retry_after_ms.map(|ms| Duration::from_millis(ms.into())),
            origin: FailureSource::Server,
            server: String::new(),
            code: Code::from_i32(error.code),
            is_not_stored: error.is_not_stored,
            awaits_token: false,
        }
    }
}

fn undelivered(failed: u64, pending: u64, cause: Option<&Error>) -> String {
    let late = format!("{pending} of the records were not acknowledged in time");
    match cause {
        None => late,
        Some(cause) if pending == 0 => format!("{failed} of the records failed: {cause}"),
        Some(cause) => format!("{late}, and {failed} failed: {cause}"),
    }
}

fn at(server: &str) -> String {
    if server.is_empty() { String::new() } else { format!(" (server {server})") }
}

/// Returns the source of a status. Only a status that the client created has a cause.
fn origin_of(status: &Status) -> FailureSource {
    match status.source() {
        _ if !was_sent(status) => FailureSource::NotSent,
        Some(_) => FailureSource::Connection,
        None => FailureSource::Server,
    }
}

fn innermost(status: &Status) -> Option<String> {
    let mut error = status.source()?;
    while let Some(source) = error.source() {
        error = source;
    }
    Some(error.to_string())
}

#[cfg(test)]
mod tests {
    use tonic_types::{ErrorDetails, StatusExt as _};

    use super::*;

    fn status(code: Code, reason: &str) -> Status {
        let mut details = ErrorDetails::new();
        details.set_error_info(reason, "quipu.v1", HashMap::from([("k".into(), "v".into())]));
        details.set_retry_info(Some(Duration::from_millis(250)));
        Status::with_error_details(code, "no", details)
    }

    #[test]
    fn details_of_a_status_are_kept() {
        let failure = ErrorDetail::from(status(Code::Unavailable, "LEADER_NOT_AVAILABLE"));
        assert_eq!(failure.reason, ErrorReason::LeaderNotAvailable);
        assert_eq!(failure.metadata["k"], "v");
        assert_eq!(failure.retry_after, Some(Duration::from_millis(250)));
        assert_eq!(failure.effect(), Effect::NotApplied);
        let error = Error::from(failure);
        assert!(matches!(error, Error::Unavailable(_)) && error.is_retriable());
    }

    #[test]
    fn an_unknown_outcome_is_never_called_unavailable() {
        for failure in [
            ErrorDetail::from(status(Code::Unavailable, "OUTCOME_UNKNOWN")),
            ErrorDetail::cut("the stream ended"),
            ErrorDetail::silent(Duration::from_secs(1)),
            ErrorDetail::from(Status::unavailable("from a proxy")),
        ] {
            assert_eq!(failure.effect(), Effect::Unknown, "{failure:?}");
            let error = Error::from(failure);
            assert!(matches!(error, Error::OutcomeUnknown(_)) && !error.is_retriable());
        }
    }

    #[test]
    fn a_fenced_instance_id_is_not_retriable() {
        let failure = ErrorDetail::from(Status::aborted(""));
        let failure = ErrorDetail { reason: ErrorReason::FencedInstanceId, ..failure };
        let error = Error::from(failure);
        assert!(matches!(error, Error::Fenced(_)) && !error.is_retriable(), "{error:?}");
    }

    #[test]
    fn an_unknown_reason_is_handled_by_its_code() {
        let failure = ErrorDetail::from(status(Code::NotFound, "NO_SUCH_LINK"));
        assert_eq!(failure.reason, ErrorReason::Unspecified);
        assert!(matches!(Error::from(failure), Error::NotFound(_)));
    }
}
