//! The *archive* of a partition: the older part of its log, as objects in a bucket.
//!
//! Each object names its predecessor, so the objects of a log form a chain. The replicated state
//! has only the last object. A leader uploads the next object, and then proposes [`SetArchive`]. An
//! object whose command was not committed is in no chain, so a late upload of a former leader does
//! no harm. A restored partition continues the chain of its source, which makes the objects of one
//! directory a tree.
//!
//! This module does no network I/O. The node's module `bucket` moves the objects.
//!
//! | file | purpose |
//! |---|---|
//! | `name` | the names of objects, and the chains that they form |
//! | `object` | the format of an object, and its creation from a log |
//! | `cut` | the places at which a restore ends the logs, so that transactions stay whole |

mod cut;
mod name;
mod object;

use prost::Message;
use quipu_protocol::types::Id;

pub use self::cut::{Boundary, CLOCK_JUMP_MS, Cut, Replay, Side, Uploaded, choose_cuts};
pub use self::name::{Names, ObjectName};
pub use self::object::{
    Block, Draft, Object, Summary, Waiting, decode_entries, encode_entries, needs_backup, seal,
    sealed_bytes, unseal,
};
use super::command::Reply;
use super::error::Rejection;
use super::state::State;
use crate::raft::Archived;

/// The objects of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Archive {
    /// The directory of the objects in the bucket.
    #[prost(message, required, tag = "1")]
    pub directory: Id,
    #[prost(message, required, tag = "2")]
    pub last: ObjectName,
    /// True while a restored partition has no object of its own, so that `last` has the indices of
    /// another log.
    #[prost(bool, tag = "3")]
    pub is_inherited: bool,
    /// The first offset of the chain.
    #[prost(uint64, tag = "4")]
    pub start_offset: u64,
    /// The offset before which the records of a restored partition have never been in its log.
    #[prost(uint64, tag = "5")]
    pub inherited_end: u64,
    /// True for a compacted topic. Its replicas keep all records, and only a restore reads the
    /// objects.
    #[prost(bool, tag = "6")]
    pub is_backup: bool,
    /// The last object of another chain, with the compacted records of a backup. These records
    /// replace the objects up to the index in the name.
    #[prost(message, optional, tag = "7")]
    pub base: Option<ObjectName>,
    /// The records before this offset can have replaced records of `base`. A restore that ends
    /// earlier would lack their keys.
    #[prost(uint64, tag = "8")]
    pub replaced_before: u64,
}

/// Notes that the bucket has an object.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetArchive {
    /// The archive that the object continues. If the partition has another one, the command is
    /// rejected.
    #[prost(message, optional, tag = "1")]
    pub before: Option<Archive>,
    #[prost(message, required, tag = "2")]
    pub after: Archive,
}

impl Archive {
    /// Returns the index of the last entry of this log that is in an object.
    pub fn last_index(&self) -> u64 {
        if self.is_inherited { 0 } else { self.last.last_index }
    }

    pub(super) fn archived(&self) -> Archived {
        let offsets = if self.is_backup { 0..0 } else { self.start_offset..self.last.end_offset };
        Archived {
            last_index: self.last_index(),
            start_offset: offsets.start,
            end_offset: offsets.end,
            inherited_end: self.inherited_end,
        }
    }
}

impl State {
    pub fn archive(&self) -> Option<Archive> {
        self.archive.as_deref().copied()
    }

    pub(super) fn set_archive(&mut self, set: &SetArchive) -> Result<Reply, Rejection> {
        if self.archive() != set.before {
            return Err(Rejection::NotContinued);
        }
        self.archive = Some(Box::new(set.after));
        Ok(Reply::Archived)
    }
}
