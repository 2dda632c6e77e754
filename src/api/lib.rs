//! The meaning of requests: validates them, executes them on this node, or forwards them to the
//! responsible node.
//!
//! This crate knows the messages in `proto/quipu/v1`, but not how they arrive.
//! Protocols enter through [`gate`]. Start there to follow a request.
//! [`quipu_engine::cluster`] and [`quipu_engine::partition`] store the records and know the
//! leaders.
//!
//! The modules form layers. A module imports only from those that follow it in this table, which
//! `tests/program/project/tidy.rs` enforces.
//!
//! | layer | module | purpose |
//! |---|---|---|
//! | entry | `change` | finds out what a request would lose, and lists definitions |
//! | | `gate` | admits callers, and checks their permissions |
//! | features | `consume` | streams of records for groups and single clients |
//! | | `transaction` | changes in several partitions that become visible together |
//! | | `group` | creates, alters and deletes groups and queues, and commits offsets |
//! | | `topic` | administers topics |
//! | | `queue` | delivers records to workers, and runs the background tasks of queues |
//! | | `exchange` | routes published records to queues |
//! | | `cluster` | administers nodes |
//! | records | `write` | stores records |
//! | | `progress` | the offsets and lags of groups, which can also hold back producers |
//! | | `read` | reads records |
//! | requests | `access` | users, logins and permissions |
//! | | `commands` | applies commands in the logs of partitions |
//! | | `leaders` | retries requests until the leaders of partitions have responded |
//! | | `lifetime` | the end of streams, and its reasons |
//! | state | `context` | everything that a node holds between requests |
//! | | `connection` | the properties of a client's connection |
//! | | `clients` | the connections, refusals and audit log of this node's clients |
//! | | `bucket` | reads records that have left the disks |
//! | | `counters` | counters of requests, records and connections |
//! | | `oidc` | verifies the tokens of an OpenID Connect issuer |
//! | | `outbound` | HTTP requests to other services |
//! | foundations | `topic_settings` | the table of topic settings |
//! | | `limits` | quotas, rates, memory and threads, with a table of all budgets |
//! | | `error` | the errors of requests, and their messages for clients |
//! | | `peer` | the protocol between nodes |
//! | | `tasks` | runs background work, and reports its failures |
//! | values | `clock` | the time for deletions by age |
//! | | `convert` | converts between values of the API and of the server |
//! | | `names` | the names that AMQP queues and exchanges have in the cluster |
//! | | `page` | pages of long lists |
//! | | `receipt` | the text by which a worker names a delivery |
//! | | `shared` | results that concurrent callers share |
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
pub mod change;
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
