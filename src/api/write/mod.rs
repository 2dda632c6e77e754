//! Stores records.
//!
//! | file | purpose |
//! |---|---|
//! | `produce`, `by_key`, `conditional` | Produce |
//! | `produce_stream`, `oversized` | ProduceStream |
//! | `submit` | the batches of Kafka clients |
//! | `retry` | the difference between a retry and a reused id |
//! | `event_times` | the limits on the timestamps of records |
//! | `compression` | the compression of plain batches |
//! | `append`, `leader_streams` | the way of every batch to its leader |
//! | `init_producer` | InitProducer |

mod append;
pub(crate) mod by_key;
pub(crate) mod compression;
pub mod conditional;
pub mod event_times;
pub mod init_producer;
pub(crate) mod leader_streams;
mod oversized;
pub mod produce;
pub mod produce_stream;
pub(crate) mod retry;
pub mod submit;
