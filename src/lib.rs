//! Quipu: a partitioned, replicated, append-only log server.
//!
//! A topic has partitions. Each partition is one log, which Raft replicates. The log contains everything
//! about the partition: records, sequence numbers of producers, and committed offsets of consumer groups.
//!
//! | You want to | Start with |
//! |---|---|
//! | write an application | [`client`] and [`docs::clients`] |
//! | run a cluster | [`docs::operations`] and [`docs::guarantees`] |
//! | change the server | [`docs::architecture`] and [`docs::storage_format`] |
//! | run a server in your process, for example in tests | [`server::Server`] |
//!
//! [`docs::architecture`] describes the modules. Only those above are documented here.

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod api;
pub mod batch;
#[cfg(feature = "server")]
mod blocking;
#[cfg(feature = "server")]
pub mod cli;
pub mod client;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod cluster;
#[cfg(feature = "server")]
pub mod config;
#[cfg(feature = "server")]
mod control;
pub mod docs;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod group;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod grpc;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod kafka;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod link;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod partition;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod peer;
pub mod proto;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod raft;
#[cfg(feature = "server")]
pub mod server;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod shutdown;
#[cfg(feature = "server")]
mod sqs;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod storage;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod telemetry;
#[doc(hidden)]
pub mod tls;
pub mod types;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod web;

/// For the simulated file system, which unit tests share with the other tests.
#[cfg(test)]
extern crate self as quipu;

/// Compiles the Rust code in the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

const _: () = assert!(usize::BITS == 64, "Quipu maps whole segments and needs 64-bit addresses");
