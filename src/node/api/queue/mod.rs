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
mod receipt;
pub(crate) mod receive;
pub(crate) mod search;
pub(crate) mod settle;
pub(crate) mod upcoming;

use quipu_protocol::types::Id;

use self::receipt::Receipt;

/// Returns true if a node can have created this text as the receipt of a delivery.
pub(crate) fn is_receipt(text: &str) -> bool {
    Receipt::parse(text).is_some()
}

/// Returns the group in a receipt. `None` if the text is none.
pub(super) fn group_of_receipt(receipt: &str) -> Option<Id> {
    Receipt::parse(receipt).map(|receipt| receipt.group)
}
