//! The parts that clients and nodes share: the messages of the API, record batches, TLS and ids.

pub mod batch;
pub mod proto;
pub mod tls;
pub mod types;
