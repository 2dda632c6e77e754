//! Raft: replicas that agree on a log.
//!
//! This module owns elections, replication and the replica set of each group. It reads entry
//! headers but not payloads. The algorithm does no I/O and reads no clock: it converts inputs to
//! outputs, and equal inputs give equal outputs.
//!
//! | concept | modules | content |
//! |---|---|---|
//! | group | `group` | one replica of a group, driving the `raft` crate |
//! | log view | `log_view` | the log as the `raft` crate sees it: terms, and the latest entries |
//! | shard | `shard`, `peers` | many groups, stepped together |
//! | input, outputs | `input`, `outputs` | events; the writes, messages, reads and responses |
//! | state machine | `state_machine`, `waiting` | its interface, and its waiting requests |
//! | disk | `persist`, `recovery` | effects on a data directory; creating and opening replicas |
//! | repair | `repair` | getting corrupt entries from other replicas |
//! | shard pool | `host` | the shards of a node, each with its own thread |
//! | membership | `membership`, `reassignment` | the replicas of a group, and changes of them |
//! | hard state, checkpoint | `hard_state` | encoding of durable state |
//! | message, frame | `message`, `codec` | messages between replicas, and their wire format |
//!
//! # Replication
//! A leader appends an entry to its log and passes it to the `raft` crate. The same step writes it
//! to disk and sends it to the followers. Each replica reports when the entry is on its disk. With
//! a majority, the entry is committed. No thread waits for a disk in between: completed writes are
//! inputs of a later step.

mod codec;
mod config;
mod error;
mod group;
mod hard_state;
mod host;
mod input;
mod log_view;
mod membership;
mod message;
mod outputs;
mod peers;
mod persist;
mod reassignment;
mod recovery;
mod repair;
mod shard;
mod state_machine;
mod waiting;

pub use self::codec::{Frame, FrameError, FrameHeader};
pub use self::config::Config;
pub use self::error::{Dropped, NotProposed};
pub use self::group::{
    Durability, Follower, Group, Impairment, InitialState, RareEvents, ReplicaStats, ReplicaView,
    Role, proposal,
};
pub use self::hard_state::{Checkpoint, HardState, LostTailVote};
pub(crate) use self::host::monotonic_start;
pub use self::host::{
    AgreedClock, ChangedLogs, Counters, Impairments, OnFatal, ReplicaHandle, Reply, SendFrame,
    ShardPool, ShardPoolConfig, ShardState, SubmitError,
};
pub use self::input::Input;
pub use self::log_view::{LogConflict, SnapshotBase, TermStart};
pub use self::membership::{Change, Membership, Operation, REPLICAS_MAX};
pub use self::message::{MessageKind, PeerMessage, Priority};
pub use self::outputs::{ColdRead, Effects, Fault, Outputs, ReplicaStatus, WriteBatch, WriteOp};
pub use self::persist::{Disk, read_base, read_checkpoint, read_cold};
pub use self::reassignment::Step;
pub use self::recovery::{
    BOOTSTRAP_INDEX, OpenError, Opened, Start, create_replica, is_unused, open_replica,
    recorded_lost_tail, recorded_membership, recover_replica,
};
pub use self::repair::{CorruptReplica, Repair, RepairAction, RepairRead, read_for_repair};
pub use self::shard::Shard;
pub use self::state_machine::{Archived, Clock, RequestId, Responses, Skipped, StateMachine};
pub use self::waiting::{Pending, Read, Reads, Waiter};
