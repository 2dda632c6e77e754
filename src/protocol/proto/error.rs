//! Errors on the wire. `error.proto` declares each reason with its gRPC code and the next step for
//! users.
//!
//! A failed call carries a `google.rpc.Status` with an `ErrorInfo`. Inside a stream that continues,
//! an `ErrorDetail` message has the same values.

use std::error::Error as _;
use std::time::Duration;

use prost::Message as _;
use tonic::ConnectError;
use tonic::metadata::MetadataValue;
pub use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _, pb};

use super::v1::{ErrorDetail, ErrorReason as Reason};

/// The domain of the reasons in an `ErrorInfo`.
pub const DOMAIN: &str = "quipu.v1";

const NAME_PREFIX: &str = "ERROR_REASON_";
/// The type of the status detail that has the same fields as errors inside responses.
const DETAIL_URL: &str = "type.googleapis.com/quipu.v1.ErrorDetail";
/// The message of a local status if hyper has not sent the request.
const UNSENT: &str = "operation was canceled";
/// The header with the delay before the client's gRPC library retries, by gRFC A6. A negative
/// number forbids retries.
const PUSHBACK_HEADER: &str = "grpc-retry-pushback-ms";

/// The trailer for [`ErrorDetail::is_not_stored`].
const NOT_STORED_HEADER: &str = "quipu-not-stored";

/// The effect of a failed call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Nothing was changed, and the same call may succeed now or later.
    NotApplied,
    /// The call may have been applied.
    Unknown,
    /// Nothing was changed, and the same call will fail again.
    Final,
}

/// The consequences of a reason, as `error.proto` declares them.
#[derive(Debug, Clone, Copy)]
pub struct Handling {
    /// The gRPC code.
    pub code: Code,
    /// The delay in milliseconds after which the same call may succeed.
    pub retry_after_ms: Option<u32>,
    /// The cause, as a sentence.
    pub cause: &'static str,
    /// The next step for the user.
    pub remedy: &'static str,
    /// The keys of the metadata that an error with this reason can have.
    pub metadata: &'static [&'static str],
}

macro_rules! reasons {
    ($(
        $name:ident $code:ident $retry_after_ms:literal $cause:literal $remedy:literal $metadata:tt;
    )*) => {
        impl Reason {
            /// All reasons that servers send, in the order of their numbers.
            pub const ALL: &'static [Self] = {
                let [_unspecified, sent @ ..] = &[$(Self::$name),*];
                sent
            };

            /// Returns the consequences of the reason.
            pub const fn handling(self) -> Handling {
                match self {
                    $(Self::$name => Handling {
                        code: Code::$code,
                        retry_after_ms: if $retry_after_ms == 0 {
                            None
                        } else {
                            Some($retry_after_ms)
                        },
                        cause: $cause,
                        remedy: $remedy,
                        metadata: &$metadata,
                    }),*
                }
            }
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/reasons.rs"));

// DURABILITY: a delay would tell clients to repeat a call that may have been applied.
const _: () = assert!(Reason::OutcomeUnknown.handling().retry_after_ms.is_none());

impl Reason {
    /// Returns the name of the reason in an `ErrorInfo`.
    pub fn name(self) -> &'static str {
        let name = self.as_str_name();
        name.strip_prefix(NAME_PREFIX).unwrap_or(name)
    }

    /// Returns the effect of a call that failed for this reason.
    pub fn effect(self) -> Effect {
        match self {
            Self::OutcomeUnknown | Self::PartlyStored => Effect::Unknown,
            _ if self.handling().retry_after_ms.is_some() => Effect::NotApplied,
            _ => Effect::Final,
        }
    }
}

/// Returns the reason of a status, or `None` if it comes from another system.
pub fn reason_of(status: &Status) -> Option<Reason> {
    let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN)?;
    Reason::from_str_name(&format!("{NAME_PREFIX}{}", info.reason))
}

/// Returns the message of a status without the reason at its beginning.
pub fn message_of(status: &Status) -> &str {
    let message = status.message();
    match (reason_of(status), message.split_once(": ")) {
        (Some(reason), Some((name, text))) if name == reason.name() => text,
        _ => message,
    }
}

/// Returns false if the server has certainly not processed a failed call: there was no connection,
/// or the server was closing it.
pub fn was_sent(status: &Status) -> bool {
    // After a server has announced the end of a connection, the first call is not sent.
    let is_unsent = status.message() == UNSENT && status.code() == Code::Cancelled;
    let mut cause = status.source();
    let is_local = cause.is_some();
    while let Some(error) = cause {
        if error.is::<ConnectError>() || is_after_end(error) {
            return false;
        }
        cause = error.source();
    }
    !(is_local && is_unsent)
}

/// Returns true if the server had announced the end of the connection, and has not processed this
/// call. Others end with their results, or with another error.
///
/// Source: RFC 9113, section 6.8.
fn is_after_end(error: &(dyn std::error::Error + 'static)) -> bool {
    let error = error.downcast_ref::<h2::Error>();
    error.is_some_and(|error| {
        error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
    })
}

/// Converts the status of a failed call to a message. The reason is `Unspecified` if the status
/// comes from another system.
pub fn detail_of(status: &Status) -> ErrorDetail {
    let details = status.get_error_details();
    let retry_after = details.retry_info().and_then(|info| info.retry_delay);
    let metadata = details.error_info().map_or_default(|info| info.metadata.clone());
    ErrorDetail {
        code: status.code().into(),
        reason: reason_of(status).unwrap_or(Reason::Unspecified).into(),
        message: message_of(status).to_owned(),
        metadata,
        is_not_stored: status.metadata().contains_key(NOT_STORED_HEADER),
        retry_after_ms: retry_after.and_then(|delay| u32::try_from(delay.as_millis()).ok()),
    }
}

/// Returns the status of a call that fails with this error. `more` is the type and the encoding of
/// another detail.
pub fn to_status(detail: ErrorDetail, more: Option<(&str, Vec<u8>)>) -> Status {
    let code = Code::from(detail.code);
    let mut details = ErrorDetails::new();
    let own_detail = detail.encode_to_vec();
    let reason = detail.reason();
    let mut message = detail.message;
    if reason != Reason::Unspecified {
        // Many gRPC libraries need a further package to read the details, so the message has the
        // reason, too.
        message = format!("{}: {message}", reason.name());
        details.set_error_info(reason.name(), DOMAIN, detail.metadata);
    }
    if let Some(delay) = detail.retry_after_ms {
        details.set_retry_info(Some(Duration::from_millis(delay.into())));
    }
    let standard = Status::with_error_details(code, message.as_str(), details);
    let mut encoded = pb::Status::decode(standard.details()).expect("it was just encoded");
    for (type_url, value) in [(DETAIL_URL, own_detail)].into_iter().chain(more) {
        let mut own = encoded.details.first().cloned().unwrap_or_default();
        type_url.clone_into(&mut own.type_url);
        own.value = value;
        encoded.details.push(own);
    }
    let mut status = Status::with_details(code, message, encoded.encode_to_vec().into());
    if detail.is_not_stored {
        status.metadata_mut().insert(NOT_STORED_HEADER, MetadataValue::from_static("true"));
    }
    if detail.retry_after_ms.is_none() {
        // DURABILITY: the call may have stored records. A gRPC library that retries every
        // UNAVAILABLE would store them twice.
        status.metadata_mut().insert(PUSHBACK_HEADER, MetadataValue::from_static("-1"));
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_code_alone_says_whether_a_retry_can_help() {
        for reason in Reason::ALL {
            let code = reason.handling().code;
            let allows_retry = matches!(code, Code::Unavailable | Code::ResourceExhausted);
            let may_help = reason.effect() != Effect::Final && *reason != Reason::PartlyStored;
            assert_eq!(allows_retry, may_help, "{reason:?} has {code:?}");
        }
    }

    #[test]
    fn the_message_of_a_status_begins_with_its_reason_once() {
        let detail = ErrorDetail {
            code: Code::NotFound.into(),
            reason: Reason::UnknownTopic.into(),
            message: "no topic: create it".to_owned(),
            ..ErrorDetail::default()
        };
        let status = to_status(detail.clone(), None);
        assert_eq!(status.message(), "UNKNOWN_TOPIC: no topic: create it");
        // A node that forwards a call converts the status of the other node back.
        assert_eq!(detail_of(&status), detail);
    }
}
