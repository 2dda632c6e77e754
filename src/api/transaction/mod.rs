//! Transactions: changes in several partitions that become visible together.
//!
//! | file | purpose |
//! |---|---|
//! | `write` | Write: a whole transaction in one call |
//! | `coordinator` | the steps of all transactions, also of those of Kafka clients |
//! | `list` | ListTransactions and AbortTransaction |
//!
//! [`quipu_engine::partition`] has the state: a coordinator for each transactional id, and the open
//! transactions of each partition.

mod content;
pub mod coordinator;
pub mod list;
pub mod write;
