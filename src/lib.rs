//! Quipu: a partitioned, replicated, append-only log server.
//!
//! A topic has partitions. Each partition is one log, which Raft replicates. The log contains
//! everything about the partition: records, sequence numbers of producers, and committed offsets of
//! consumer groups.
//!
//! To write an application, start with [`client`]. To run a node in your own process, start with
//! [`server::Server`]. The manual is in `src/docs`.

#[cfg(feature = "server")]
#[doc(inline)]
pub use quipu_cli as cli;
// A package omits the directories of other crates, so the examples are read through a link.
/// # Examples
///
/// Store records:
///
#[doc = concat!("```rust,no_run\n", include_str!("docs/clients/examples/produce.rs"), "```\n")]
/// Read records by time:
///
#[doc = concat!("```rust,no_run\n", include_str!("docs/clients/examples/consume.rs"), "```\n")]
/// Share the work in a consumer group:
///
#[doc = concat!("```rust,no_run\n", include_str!("docs/clients/examples/group.rs"), "```\n")]
/// Give each record to one worker:
///
#[doc = concat!("```rust,no_run\n", include_str!("docs/clients/examples/worker.rs"), "```\n")]
#[doc(inline)]
pub use quipu_client as client;
#[cfg(feature = "server")]
#[doc(hidden)]
pub use quipu_engine::{cluster, group, partition, raft, shutdown, storage, telemetry};
#[cfg(feature = "server")]
#[doc(inline)]
pub use quipu_node::{config, server};
#[cfg(feature = "server")]
#[doc(inline)]
pub use quipu_protocol::filter;
#[doc(hidden)]
pub use quipu_protocol::tls;
#[doc(inline)]
pub use quipu_protocol::{batch, proto, skips, types};
#[cfg(feature = "server")]
#[doc(hidden)]
pub use {quipu_amqp as amqp, quipu_api as api, quipu_api::peer, quipu_kafka as kafka};

/// Compiles the Rust programs of the manual.
#[cfg(doctest)]
#[doc = include_str!("docs/clients/rust.md")]
mod manual {}
