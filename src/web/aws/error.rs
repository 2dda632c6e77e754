//! Errors, with the names that AWS clients know.

use http::StatusCode;
use quipu_api::Error;
use quipu_protocol::proto::error::message_of;
use quipu_protocol::types::secret;
use serde::Serialize;
use tonic::{Code, Status};

use super::Service;

/// The beginning of most codes.
const PREFIX: &str = "AWS.SimpleQueueService.";

/// The reason why a request failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    pub(super) message: String,
}

/// The kinds of errors that clients tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    AccessDenied,
    BatchEntryIdsNotDistinct,
    BatchRequestTooLong,
    EmptyBatchRequest,
    InvalidAttributeName,
    InvalidAttributeValue,
    InvalidBatchEntryId,
    InvalidParameterValue,
    MessageNotInflight,
    MissingParameter,
    /// The queue, topic or subscription does not exist.
    NotFound,
    QueueNameExists,
    ReceiptHandleIsInvalid,
    /// The resource of a request about tags does not exist.
    ResourceNotFound,
    /// The only kind after which clients repeat a request.
    ServiceUnavailable,
    TooManyEntriesInBatchRequest,
    UnrecognizedClient,
    UnsupportedOperation,
}

impl FaultKind {
    /// Returns the name of the error, and its code in the AWS Query protocol, which boto3 shows.
    pub(super) fn names(self) -> (&'static str, String) {
        let own = |name: &'static str| (name, format!("{PREFIX}{name}"));
        let plain = |name: &'static str, code: &str| (name, code.to_owned());
        match self {
            Self::AccessDenied => plain("AccessDeniedException", "AccessDenied"),
            Self::BatchEntryIdsNotDistinct => own("BatchEntryIdsNotDistinct"),
            Self::BatchRequestTooLong => own("BatchRequestTooLong"),
            Self::EmptyBatchRequest => own("EmptyBatchRequest"),
            Self::InvalidAttributeName => plain("InvalidAttributeName", "InvalidAttributeName"),
            Self::InvalidAttributeValue => plain("InvalidAttributeValue", "InvalidAttributeValue"),
            Self::InvalidBatchEntryId => own("InvalidBatchEntryId"),
            Self::InvalidParameterValue => {
                plain("InvalidParameterValueException", "InvalidParameterValue")
            }
            Self::MessageNotInflight => own("MessageNotInflight"),
            Self::MissingParameter => {
                plain("MissingRequiredParameterException", "MissingParameter")
            }
            Self::NotFound => ("QueueDoesNotExist", format!("{PREFIX}NonExistentQueue")),
            Self::QueueNameExists => plain("QueueNameExists", "QueueAlreadyExists"),
            Self::ReceiptHandleIsInvalid => {
                plain("ReceiptHandleIsInvalid", "ReceiptHandleIsInvalid")
            }
            Self::ResourceNotFound => plain("ResourceNotFound", "ResourceNotFound"),
            Self::ServiceUnavailable => plain("ServiceUnavailable", "ServiceUnavailable"),
            Self::TooManyEntriesInBatchRequest => own("TooManyEntriesInBatchRequest"),
            Self::UnrecognizedClient => {
                plain("UnrecognizedClientException", "InvalidClientTokenId")
            }
            Self::UnsupportedOperation => own("UnsupportedOperation"),
        }
    }

    pub(super) fn status(self) -> StatusCode {
        match self {
            Self::ServiceUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::AccessDenied | Self::UnrecognizedClient => StatusCode::FORBIDDEN,
            _ => StatusCode::BAD_REQUEST,
        }
    }
}

/// The entry of a batch that failed.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct FailedEntry {
    id: String,
    sender_fault: bool,
    code: String,
    message: String,
}

impl Fault {
    pub(super) fn new(kind: FaultKind, message: impl Into<String>) -> Self {
        Self { kind, message: secret::hide(&message.into()) }
    }

    /// A parameter has a value that is not allowed.
    pub(super) fn value(name: &str, value: &str, expected: &str) -> Self {
        let message = format!("value {value:?} for parameter {name} is invalid: use {expected}");
        Self::new(FaultKind::InvalidParameterValue, message)
    }

    /// An attribute of a queue has a value that is not allowed.
    pub(super) fn attribute(name: &str, value: &str, expected: &str) -> Self {
        Self { kind: FaultKind::InvalidAttributeValue, ..Self::value(name, value, expected) }
    }

    pub(super) fn missing_queue(name: &str) -> Self {
        let message = format!("the queue {name:?} does not exist");
        Self::new(FaultKind::NotFound, message)
    }

    pub(super) fn into_entry(self, service: &Service, id: String) -> FailedEntry {
        let (_, code) = (service.error_code)(self.kind);
        let sender_fault = self.kind.status() != StatusCode::SERVICE_UNAVAILABLE;
        FailedEntry { id, sender_fault, code, message: self.message }
    }
}

impl From<serde_json::Error> for Fault {
    /// The request lacks a parameter, or has one of the wrong type.
    fn from(error: serde_json::Error) -> Self {
        let kind = if error.to_string().starts_with("missing field") {
            FaultKind::MissingParameter
        } else {
            FaultKind::InvalidParameterValue
        };
        Self::new(kind, format!("the request is invalid: {error}"))
    }
}

impl From<Status> for Fault {
    /// Clients repeat a call that had no effect or an unknown one. Then a message can be stored
    /// twice, as in SQS.
    fn from(status: Status) -> Self {
        let kind = match status.code() {
            Code::NotFound => FaultKind::NotFound,
            Code::PermissionDenied => FaultKind::AccessDenied,
            Code::Unauthenticated => FaultKind::UnrecognizedClient,
            Code::InvalidArgument | Code::OutOfRange => FaultKind::InvalidParameterValue,
            Code::AlreadyExists => FaultKind::QueueNameExists,
            // The queue has room again when its workers have caught up.
            Code::FailedPrecondition if Error::from(status.clone()).is_queue_too_long() => {
                FaultKind::ServiceUnavailable
            }
            Code::FailedPrecondition | Code::Unimplemented => FaultKind::UnsupportedOperation,
            _ => FaultKind::ServiceUnavailable,
        };
        Self::new(kind, message_of(&status))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_repeat_a_message_that_a_full_queue_has_refused() {
        let full = Status::from(Error::QueueTooLong);
        assert_eq!(Fault::from(full).kind, FaultKind::ServiceUnavailable);
    }
}
