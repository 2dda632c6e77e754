//! The meaning of requests: validates them, executes them on this node, or forwards them to the
//! responsible node.
//!
//! This crate knows the messages in `proto/quipu/v1`, but not how they arrive.
//! Protocols enter through [`gate`]. Start there to follow a request.
//! [`quipu_engine::cluster`] and [`quipu_engine::partition`] store the records and know the
//! leaders.
//!
//! Each feature has a folder:
//!
//! | folder | purpose |
//! |---|---|
//! | `log` | stores and reads records |
//! | `consume` | streams of records for groups and single clients |
//! | `group` | consumer groups and their offsets |
//! | `queue` | records for single workers, and the background tasks of queues |
//! | `exchange` | routes published records to queues |
//! | `transaction` | changes in several partitions that become visible together |
//! | `topic`, `cluster` | administration |
//! | `bucket` | reads records that have left the disks |
//!
//! The other modules serve all features, and import from none of them:
//!
//! | module | purpose |
//! |---|---|
//! | `context` | the state that all requests share: the node, its limits, routing to leaders |
//! | `access` | users, logins, permissions and the audit log |
//! | `peer` | the protocol between nodes |
//! | `tasks` | runs background work, and reports its failures |
//! | `connection` | the properties of a client's connection |
//! | `limits` | quotas, rates, memory and threads, with a table of all budgets |
//! | `outbound` | requests to webhooks and to the issuer of tokens |
//! | `freshness` | reads the metadata, as new as a decision needs it |
//! | `lookup` | finds the topic or partition that a request names |
//! | `commands` | applies commands in the logs of partitions |
//! | `leaders` | repeats requests until the leaders of partitions have answered |
//! | `receipt` | the text by which a worker names a delivery |
//! | `measurements` | the sizes of partitions and the lags of groups on all nodes |
//! | `clock` | the time for deletions by age |
//! | `missed` | the groups that have missed records |
//! | `silence` | notices clients that are frozen or cut off |
//! | `clients` | the connections, memory, usage and refusals of the clients of this node |
//! | `obstacle` | the reasons why a partition is not compacted |
//! | `history` | the load of this node in the last hour |
//! | `error`, `error_detail`, `status` | the errors of requests, and their messages for clients |
//! | `page` | pages of long lists |
//! | `shared` | results that callers share |
//! | `lifetime` | the end of streams, and its reasons |
//! | `counters` | counters of requests, records and connections |
//! | `convert` | conversion between values of the API and of the server |
//!
//! # Invariants
//! * **Checks come before changes.** A rejected call has changed nothing.
//! * **A server retries only requests that were certainly not applied**, or that can be applied
//!   twice without harm. If a deadline ends after a proposal, the response is "outcome unknown".
//! * **Every wait has a time limit**, and every queue has a limit in bytes or elements.
//! * **Large payloads are not copied.** A batch is a slice of the bytes that were read from the
//!   connection, and is sent to other nodes and to readers from there. See
//!   [`quipu_protocol::proto::stream`].

#![allow(missing_docs, reason = "only the other crates of Quipu use this one")]
// Nothing fails in silence: a result is handled, or ignored with a stated reason.
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod access;
pub mod bucket;
pub mod clients;
pub mod clock;
pub mod cluster;
pub mod commands;
pub mod connection;
pub mod consume;
pub mod context;
pub mod convert;
pub mod counters;
pub mod error;
pub mod exchange;
pub mod gate;
pub mod group;
mod leaders;
pub mod lifetime;
pub mod limits;
pub mod names;
pub mod oidc;
pub mod outbound;
pub mod page;
pub mod peer;
pub mod progress;
pub mod queue;
pub mod read;
pub mod receipt;
pub mod shared;
pub mod tasks;
pub mod topic;
pub mod topic_settings;
pub mod transaction;
pub mod write;

pub use self::clients::Clients;
pub use self::context::freshness::Freshness;
pub use self::context::lookup::{PartitionRef, TopicRef};
pub use self::context::{Context, Route};
pub use self::counters::{Counters, code_name};
pub use self::error::Error;
pub use self::limits::Limits;
