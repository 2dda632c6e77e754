//! Transactions: changes in several partitions that become visible together.
//!
//! | file | purpose |
//! |---|---|
//! | `write` | Write: a whole transaction in one call |
//! | `coordinator` | the steps of all transactions, also of those of Kafka clients |
//! | `list` | ListTransactions and AbortTransaction |
//! | `results` | names the records of a transaction, so that a failover skips none |
//! | `handover` | moves the transactional ids to the standby in a switchover |
//!
//! [`quipu_engine::partition`] has the state: a coordinator for each transactional id, and the open
//! transactions of each partition.

mod content;
pub mod coordinator;
pub mod handover;
pub mod list;
pub mod results;
pub mod write;
