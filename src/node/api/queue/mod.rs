//! Queues: give records to workers, and take the outcomes.
//!
//! | method | file |
//! |---|---|
//! | Receive | `receive` |
//! | Ack, Nack, Extend | `settle` |
//! | ListFailedRecords, RedriveRecords, DropRecords | `failed` |
//!
//! `key_order` keeps the order of keys when a topic gets more partitions.
//! `search` finds partitions with records to deliver, `upcoming` reads records whose content decides when
//! they are delivered, `open` lists the records that are not finished, `content` reads and keeps them, `full`
//! explains why there are no new ones, and `receipt` encodes the identity of a delivery.
//! The rules are in the state of the partitions: see [`quipu_engine::partition`], `queue`.

pub(crate) mod content;
pub(crate) mod failed;
mod full;
pub(crate) mod key_order;
pub(crate) mod open;
pub(crate) mod receive;
pub(crate) mod search;
pub(crate) mod settle;
pub(crate) mod upcoming;
