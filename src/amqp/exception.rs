//! The errors of AMQP. Each error closes the channel or the connection of the client.
//!
//! Libraries decide by the code, and some of them by the first words of the text. So both are those
//! of RabbitMQ. The rest of the text says what to do.

use std::fmt::Display;

use quipu_api::Error;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::ErrorReason;
use quipu_protocol::types::secret;

use super::codec::methods::{ChannelClose, ConnectionClose};
use super::codec::{Malformed, Method};

/// The reply codes of AMQP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Code {
    /// The server ends a connection although the client has made no mistake.
    ConnectionForced = 320,
    AccessRefused = 403,
    NotFound = 404,
    /// Another connection has declared the queue as exclusive.
    ResourceLocked = 405,
    PreconditionFailed = 406,
    FrameError = 501,
    CommandInvalid = 503,
    ChannelError = 504,
    UnexpectedFrame = 505,
    NotAllowed = 530,
    NotImplemented = 540,
    InternalError = 541,
}

/// The reason why the server closes a channel or a connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} - {text}", code.name())]
pub(super) struct Exception {
    pub(super) code: Code,
    text: String,
    /// The class and the number of the method that has failed, or zeros.
    method: (u16, u16),
    /// True if the method may succeed a moment later, for example after an election.
    pub(super) is_transient: bool,
}

impl Code {
    /// Creates an exception with this code.
    pub(super) fn because(self, text: impl Display) -> Exception {
        let text = secret::hide(&text.to_string());
        Exception { code: self, text, method: (0, 0), is_transient: false }
    }

    fn name(self) -> &'static str {
        match self {
            Self::ConnectionForced => "CONNECTION_FORCED",
            Self::AccessRefused => "ACCESS_REFUSED",
            Self::NotFound => "NOT_FOUND",
            Self::ResourceLocked => "RESOURCE_LOCKED",
            Self::PreconditionFailed => "PRECONDITION_FAILED",
            Self::FrameError => "FRAME_ERROR",
            Self::CommandInvalid => "COMMAND_INVALID",
            Self::ChannelError => "CHANNEL_ERROR",
            Self::UnexpectedFrame => "UNEXPECTED_FRAME",
            Self::NotAllowed => "NOT_ALLOWED",
            Self::NotImplemented => "NOT_IMPLEMENTED",
            Self::InternalError => "INTERNAL_ERROR",
        }
    }
}

impl Exception {
    /// Names the method that has failed.
    #[must_use]
    pub(super) fn in_method(self, method: (u16, u16)) -> Self {
        Self { method, ..self }
    }

    /// Returns the exception of a method that must not be repeated.
    #[must_use]
    pub(super) fn lasting(self) -> Self {
        Self { is_transient: false, ..self }
    }

    /// Returns false if the exception closes only its channel.
    pub(super) fn closes_connection(&self) -> bool {
        !(400..500).contains(&(self.code as u16))
    }

    pub(super) fn to_channel_close(&self) -> Method {
        let (class, method) = self.method;
        ChannelClose { code: self.code as u16, text: self.to_string(), class, method }.into()
    }

    pub(super) fn to_connection_close(&self) -> Method {
        let (class, method) = self.method;
        ConnectionClose { code: self.code as u16, text: self.to_string(), class, method }.into()
    }
}

impl From<Error> for Exception {
    fn from(error: Error) -> Self {
        let code = match error.reason() {
            Some(ErrorReason::PermissionDenied | ErrorReason::TlsRequired) => Code::AccessRefused,
            Some(
                ErrorReason::UnknownGroup
                | ErrorReason::UnknownExchange
                | ErrorReason::UnknownTopic,
            ) => Code::NotFound,
            // Most libraries connect again after this code: with a new token, to another node, or
            // to the cluster to which their address leads by then.
            Some(
                ErrorReason::InvalidToken | ErrorReason::NodeDraining | ErrorReason::NotPrimary,
            ) => Code::ConnectionForced,
            _ if error.effect() == Effect::Final => Code::PreconditionFailed,
            _ => Code::InternalError,
        };
        Self { is_transient: code == Code::InternalError, ..code.because(error.detail().message) }
    }
}

impl From<Malformed> for Exception {
    fn from(error: Malformed) -> Self {
        match error {
            Malformed::UnknownMethod(class, method) => {
                Code::NotImplemented.because(error).in_method((class, method))
            }
            Malformed::ForeignHeader => Code::UnexpectedFrame.because(error),
            Malformed::TooLarge { .. } | Malformed::Invalid(_) => Code::FrameError.because(error),
        }
    }
}
