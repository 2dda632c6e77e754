//! Stores records.
//!
//! | file | purpose |
//! |---|---|
//! | `produce`, `by_key`, `conditional` | Produce |
//! | `produce_stream`, `oversized` | ProduceStream |
//! | `submit`, `retry` | the batches of Kafka clients |
//! | `event_times` | the limits on the timestamps of records |
//! | `compression` | the compression of plain batches |
//! | `leader_streams` | batches for other nodes |
//! | `init_producer` | InitProducer |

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
