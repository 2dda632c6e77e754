//! The meaning of requests: validates them, executes them on this node, or forwards them to the
//! responsible node.
//!
//! This module knows the messages in `proto/quipu/v1`, but not how they arrive: `grpc` serves them.
//! [`quipu_engine::cluster`] and [`quipu_engine::partition`] store the records and know the leaders.
//!
//! Each feature has a folder:
//!
//! | folder | purpose |
//! |---|---|
//! | `log` | stores and reads records |
//! | `consume` | streams of records for groups and single clients |
//! | `group` | consumer groups and their offsets |
//! | `queue` | records for single workers |
//! | `transaction` | changes in several partitions that become visible together |
//! | `topic`, `cluster`, `user.rs` | administration |
//!
//! The other modules serve all features, and import from none of them:
//!
//! | module | purpose |
//! |---|---|
//! | `context` | the state that all requests share: the node, its limits, routing to leaders |
//! | `lookup` | finds the topic or partition that a request names |
//! | `commands` | applies commands in the logs of partitions |
//! | `leaders` | repeats requests until the leaders of partitions have answered |
//! | `access` | logins and permissions of clients |
//! | `audit` | the log of changes and refusals |
//! | `quota`, `rate_limit` | the limits of each user |
//! | `receipt` | the text by which a worker names a delivery |
//! | `measurements` | the sizes of partitions and the lags of groups on all nodes |
//! | `clock` | the time for deletions by age |
//! | `endpoint` | the URLs of webhooks, and the addresses that a node may call |
//! | `http_client` | the connections to webhooks and to the issuer of tokens |
//! | `scanned` | the records in which this node has found no match for a filtered queue |
//! | `history` | the load of this node in the last hour |
//! | `refused` | the calls that clients may not make |
//! | `error`, `error_detail` | the errors of requests, and their messages for clients |
//! | `limits` | limits for clients and peers |
//! | `call_limit` | divides the calls of a node between its users |
//! | `read_buffer` | the memory for records that clients have not read yet |
//! | `compute` | computations about records, which may need other threads |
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

pub mod access;
pub(crate) mod audit;
pub mod bucket;
pub(crate) mod call_limit;
pub(crate) mod clock;
pub(crate) mod cluster;
pub(crate) mod commands;
pub(crate) mod compute;
pub(crate) mod consume;
mod context;
pub mod convert;
pub mod counters;
pub mod endpoint;
mod error;
mod error_detail;
pub(crate) mod group;
mod history;
pub(crate) mod http_client;
mod leaders;
pub(crate) mod lifetime;
pub mod limits;
pub(crate) mod log;
pub(crate) mod lookup;
pub(crate) mod measurements;
mod missed;
pub(crate) mod page;
pub(crate) mod queue;
pub(crate) mod quota;
pub(crate) mod rate_limit;
pub mod read_buffer;
pub(crate) mod receipt;
pub mod refused;
pub(crate) mod scanned;
pub(crate) mod shared;
pub(crate) mod silence;
pub(crate) mod topic;
pub(crate) mod transaction;
pub(crate) mod user;

pub use self::context::{Context, Route};
pub use self::counters::{Counters, code_name};
pub use self::error::Error;
pub use self::limits::Limits;
pub use self::lookup::{PartitionRef, TopicRef};
pub use self::topic::settings as topic_settings;
