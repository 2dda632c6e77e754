//! The APIs of Amazon Web Services.

mod error;
mod query;
pub(crate) mod sqs;
