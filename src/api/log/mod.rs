//! Stores and reads records.
//!
//! | method | file |
//! |---|---|
//! | Produce | `produce`, `by_key`, `conditional` |
//! | ProduceStream | `produce_stream`, `oversized` |
//! | Produce of Kafka clients | `submit`, `retry` |
//! | batches for other nodes | `leader_streams` |
//! | Fetch | `fetch`, `fit` |
//! | ListOffsets | `offsets`, `time_search` |
//! | conditional appends, and positions of readers | `conditional`, `position` |
//! | InitProducer | `init_producer`, `producer_ids` |

pub(crate) mod by_key;
pub mod conditional;
pub mod fetch;
mod fit;
pub mod init_producer;
pub(crate) mod leader_streams;
pub mod offsets;
mod oversized;
pub(crate) mod position;
pub mod produce;
pub mod produce_stream;
mod producer_ids;
pub(crate) mod retry;
pub mod submit;
pub(crate) mod time_search;
