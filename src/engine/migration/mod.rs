//! Opens the data of levels 1 and 2, which builds before 0.1.0 wrote.
//!
//! Segments, the journal and the bucket's objects have the same layout at these levels. Only
//! commands and checkpoints differ. They cannot be rewritten in place, because an entry's chain
//! must be equal on all replicas and the bucket's objects never change. So this module converts
//! them whenever they are read, and the state machines see only today's forms. Each checkpoint that
//! a node writes has today's form, so the earlier ones disappear with their segments.
//!
//! | module | content |
//! |---|---|
//! | `directory` | checks a whole data directory, and then raises its level |
//! | `metadata` | converts the metadata's commands and checkpoints |
//! | `queues`, `links`, `losses` | the rules under which earlier commands were applied |
//! | `partition` | converts a partition's commands and checkpoints |
//! | `fields` | edits a protobuf message without its schema |
//!
//! # Invariants
//! * A conversion depends only on the bytes and the state before them, so that all replicas, and a
//!   restore, reach the same state.
//! * An earlier metadata command can have the same bytes as one of today, and another effect. The
//!   level in the state tells them apart: it is [`EARLIER`] until a leader of a later version
//!   appends [`end_of_earlier_commands`], which it does before any command of its own.
//! * The numbers of the removed fields are never used again.

mod directory;
mod fields;
mod links;
mod losses;
mod metadata;
mod partition;
mod queues;

use quipu_protocol::types::Level;

pub use self::directory::{MigrationError, migrate};
pub use self::metadata::without_link_access;
pub(crate) use self::metadata::{
    apply_command, end_of_earlier_commands, is_earlier, metadata_checkpoint,
};
pub(crate) use self::partition::{partition_checkpoint, partition_command};

/// The level of metadata whose log can continue with earlier commands.
const EARLIER: Level = Level(2);

/// The way out if only the history in the metadata's log is in the way.
const THROUGH_A_BACKUP: &str = "then back the cluster up to an empty bucket, and restore that \
                                backup in a new cluster of this version";
/// The way out that always works.
const THROUGH_AN_EXPORT: &str = "start the build that wrote the data, save each topic with `quipu \
                                 topic export`, and load the files into a new cluster with `quipu \
                                 topic import`";

/// The reason why earlier data cannot be converted with certainty, and the way out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The bytes are from no known build.
    #[error("it has parts that this version does not know; {THROUGH_AN_EXPORT}")]
    Unknown,
    /// A single topic is moving or has moved between clusters, which this version cannot express.
    #[error(
        "topic {topic} has taken part in a move between clusters; with the build that wrote the \
         data, finish the move, and delete the topic unless this cluster owns it, \
         {THROUGH_A_BACKUP}"
    )]
    Move { topic: String },
    /// A read-only copy has outlived its link.
    #[error(
        "topic {topic} is a copy whose link was deleted; with the build that wrote the data, \
         delete the topic, {THROUGH_A_BACKUP}"
    )]
    CopyWithoutLink { topic: String },
    /// A restore has not ended.
    #[error(
        "a restore from a bucket is in progress; with the build that wrote the data, let it \
         finish or cancel it"
    )]
    UnfinishedRestore,
    /// A restore has recorded too little to be replayed.
    #[error(
        "the cluster was restored by a build before level 1; start the build that wrote the data, \
         {THROUGH_A_BACKUP}"
    )]
    EarlyRestore,
    /// A circuit breaker may have opened at other times than today's would.
    #[error(
        "the circuit breaker of queue {queue} has counted failures by the rule of a build before \
         level 1; with the build that wrote the data, finish the queue's jobs and delete it"
    )]
    Breaker { queue: String },
    /// A command that today's coordinator accepts was rejected.
    #[error(
        "two users have used the transactional id {id:?} in a build before level 1; \
         {THROUGH_AN_EXPORT}"
    )]
    SharedTransactionalId { id: String },
}
