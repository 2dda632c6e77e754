//! Converts between errors and the statuses of gRPC calls.

use prost::Message as _;
use quipu_protocol::proto::error::{Status, to_status};

use crate::Error;
use crate::peer::CallError;

/// The type of the status detail that lists the stored records of a failed request.
const PRODUCED_URL: &str = "type.googleapis.com/quipu.v1.ProduceResponse";
/// Maximum size of that detail, which is enough for 100 records.
///
/// DURABILITY: gRPC libraries replace a larger status by an error of their own, after which a
/// client could store the records again.
const PRODUCED_BYTES_MAX: usize = 2 << 10;

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let produced = match &error {
            Error::PartlyStored { stored, .. } if stored.encoded_len() <= PRODUCED_BYTES_MAX => {
                Some((PRODUCED_URL, stored.encode_to_vec()))
            }
            _ => None,
        };
        to_status(error.detail(), produced)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        CallError::from(status).into()
    }
}

#[cfg(test)]
mod tests;
