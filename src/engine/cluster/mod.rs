//! The cluster: its nodes and topics, and the placement of replicas.
//!
//! One Raft group, the metadata, stores all of this. It has a replica on every node. Each node
//! adapts its local replicas to the metadata. This module has no network code.
//!
//! | concept | modules | content |
//! |---|---|---|
//! | commands, checkpoint | `command`, `error` | entries of the metadata log |
//! | state | `state`, `topic`, `topics` | the replicated state; no I/O |
//! | exchanges | `exchanges` | routes published records to queues; no I/O |
//! | declared queues | `queues` | queues that begin and end together with their topics |
//! | placement | `placement`, `balance` | choice of nodes for replicas; no I/O |
//! | metadata | `metadata` | the state machine of the Raft group |
//! | identity | `identity` | identity of a node, and the bootstrap of a cluster |
//! | older copies | `directories` | data directories that lost changes |
//! | addresses | `addresses` | addresses of the other nodes |
//! | liveness | `liveness` | nodes that respond |
//! | clocks | `clocks` | nodes with a wrong wall clock; no I/O |
//! | reports | `reports` | reports of the nodes about their replicas |
//! | health | `health` | health of partitions, judged from the reports; no I/O |
//! | timeline | `timeline` | the time for deletions by age; no I/O |
//! | registry | `registry` | replicas that run on this node |
//! | mirrors | `mirrors` | the state of the mirrors of other clusters' topics that this node runs |
//! | links | `links` | the effect of commands for links to other clusters |
//! | standby | `pair`, `definitions`, `sync`, `set_aside` | what a pair's clusters store; no I/O |
//! | roles | `role` | which cluster accepts the records of a topic; no I/O |
//! | rounds | `rounds` | the times of periodic work |
//! | node | `node` | the interface for the server |

mod addresses;
pub mod balance;
mod binding_tree;
pub mod bucket;
mod clocks;
pub mod command;
mod compaction;
mod definitions;
mod directories;
mod duplicates;
mod error;
mod exchanges;
mod former_mirrors;
mod health;
mod identity;
mod links;
mod liveness;
mod metadata;
mod mirrors;
mod node;
mod pair;
pub mod placement;
mod queues;
mod registry;
mod reports;
mod role;
mod rounds;
mod set_aside;
mod state;
mod sync;
#[cfg(test)]
mod tests;
mod timeline;
mod topic;
mod topics;
mod used_names;
mod users;

pub use quipu_protocol::proto::internal::Resource;

pub use self::addresses::Addresses;
pub use self::compaction::CompactionRules;
pub use self::directories::KnownDirectories;
pub use self::duplicates::Duplicates;
pub use self::error::Rejection;
pub use self::exchanges::{
    ANY_VALUE, Exchanges, HeaderLookup, MATCH_ARGUMENT, MATCH_VALUES, Route, TOPOLOGY_BYTES_MAX,
};
pub use self::health::{HealthInputs, HealthTotals, PartitionHealth, Unavailable};
pub use self::identity::{
    ClusterBootstrap, Identity, IdentityError, InitialNode, NextStart, quarantine_replica,
};
pub use self::liveness::{Connection, Liveness, MetadataReport};
pub use self::metadata::{COMMAND_BYTES_MAX, Metadata, Request, Response};
pub use self::mirrors::{LinkTotals, MirrorStatus, Mirrors};
pub use self::node::{Node, Outdated, StartError};
pub use self::placement::{PlacementError, ReplicaSlots, Slots};
pub use self::registry::{ReconcileError, Registry, StoppedReplica};
pub use self::reports::{Leader, ReplicaReport, ReplicaReports};
pub use self::rounds::{IDLE_PAUSE_MAX, Rounds, next_tick, tick};
pub use self::state::{
    CommandResult, INITIAL_INCARNATION, NODES_MAX, PARTITIONS_MAX, REPLICAS_MAX, State,
    TOPIC_PARTITIONS_MAX,
};
pub use self::timeline::{ClockJump, RECORD_INTERVAL_MS, Timeline};

/// Maximum number of voters of the metadata.
pub const VOTERS_MAX: usize = 5;
