//! The parts that clients and nodes share: the messages of the API, record batches, TLS and ids.

pub mod batch;
#[cfg(feature = "server")]
pub mod filter;
pub mod newest;
pub mod proto;
pub mod skips;
pub mod tls;
pub mod types;

// For `batch/compact/samples.rs`, which other crates compile as well.
#[cfg(test)]
extern crate self as quipu_protocol;
