//! Stores and reads records.
//!
//! | method | file |
//! |---|---|
//! | Produce | `produce`, `by_key` |
//! | ProduceStream | `produce_stream`, `oversized` |
//! | Produce of Kafka clients | `submit`, `retry` |
//! | batches for other nodes | `leader_streams` |
//! | Fetch | `fetch`, `fit` |
//! | ListOffsets | `offsets` |
//! | InitProducer | `init_producer` |

pub(in crate::api) mod by_key;
pub(crate) mod fetch;
mod fit;
pub(crate) mod init_producer;
pub(crate) mod leader_streams;
pub(crate) mod offsets;
mod oversized;
pub(crate) mod produce;
pub(crate) mod produce_stream;
pub(crate) mod retry;
pub(crate) mod submit;
