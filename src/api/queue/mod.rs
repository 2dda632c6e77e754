//! Queues: give records to workers, and take the outcomes.
//!
//! The state of a queue is in the log of each partition: see `engine/partition/queue`.
//!
//! | file | purpose |
//! |---|---|
//! | `receive`, `search` | Receive: waits for a partition with a record to deliver |
//! | `lease`, `verdict` | leases and reads records, and decides which of them the worker gets |
//! | `settle` | Ack, Nack and Extend |
//! | `session` | what a stream remembers from one Receive to the next one |
//! | `failed` | dead letters: ListFailedRecords, RedriveRecords and DropRecords |
//! | `upcoming` | reads the keys and delivery times of the next records, and applies a filter |
//! | `expiry` | decides which records are too old to deliver |
//! | `length`, `newest` | counts the waiting records, and applies the maximum length |
//! | `declared` | the consumers of AMQP clients, and the expiry of idle queues |
//! | `key_order` | keeps the order of each key when a topic gets more partitions |
//! | `open`, `content` | lists unfinished records, and keeps their content |
//! | `full` | tells a worker why a full queue delivers nothing |
//! | `sqs` | the attributes of SQS that apply to all workers |
//! | `tasks/` | background work: filters, expiry, the maximum length and dead-letter routing |

pub mod content;
pub mod declared;
pub mod expiry;
pub mod failed;
mod full;
pub(crate) mod key_order;
mod lease;
pub(crate) mod length;
pub(crate) mod newest;
pub mod open;
pub mod receive;
pub mod search;
pub mod session;
pub mod settle;
pub mod sqs;
pub mod tasks;
mod times;
pub(crate) mod upcoming;
mod verdict;
