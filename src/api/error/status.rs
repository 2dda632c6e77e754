//! Converts between errors and the statuses of gRPC calls.

use prost::Message as _;
use quipu_protocol::proto::error::{Status, to_status};

use crate::Error;
use crate::peer::CallError;

/// The type of the status detail that lists the stored records of a failed request.
const PRODUCED_URL: &str = "type.googleapis.com/quipu.v1.ProduceResponse";

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let mut detail = error.detail();
        let Error::PartlyStored { stored, .. } = error else { return to_status(detail, None) };
        // DURABILITY: the same request would store some records twice.
        detail.retry_after_ms = None;
        to_status(detail, Some((PRODUCED_URL, stored.encode_to_vec())))
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        CallError::from(status).into()
    }
}

#[cfg(test)]
mod tests;
