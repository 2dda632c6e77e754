//! The code that the tests and benches of Quipu share.
//!
//! What a test needs, and what it uses for that:
//!
//! * Nodes with simulated time, network and disks: the `Cluster` of `tests/simulation`. Only
//!   that program has the simulation.
//! * Real processes that it can kill, suspend and upgrade: [`Cluster`], whose nodes are processes
//!   of the `quipu` program.
//! * To look into a running node, or a setting without an option: [`Servers`], which run in the
//!   test's process.
//! * A server with scripted faults, for tests of clients: [`fake`].
//! * To send a single gRPC call to a chosen node: [`stubs`].
//! * To wait until something happens: [`wait_for`].
//! * To wait until all nodes know a change of the metadata: [`Cluster::settle`],
//!   [`Servers::settle`].
//! * Producers, and a check that no record is lost: [`Load`].
//! * Clients of all kinds for random faults, and their checks: [`workloads`].
//! * Random numbers: [`Rng`] with [`seed`].
//! * Values that do not shrink: [`noise()`].
//! * A disk that fails: [`sim_fs`], [`image`], [`preload`].
//!
//! `src/docs/internals/testing.md` explains the test suites and the rules for a new test.

#![allow(missing_docs, reason = "only tests use this crate")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

pub mod amqp;
mod cluster;
pub mod fake;
pub mod http1;
pub mod http2;
pub mod image;
pub mod kafka;
pub mod kernel;
pub mod load;
pub mod load_balancer;
pub mod members;
mod node;
mod noise;
pub mod preload;
mod process;
pub mod queues;
pub mod replicas;
pub mod servers;
pub mod share;
pub mod stubs;
pub mod subscriptions;
pub mod tls;
pub mod traffic;
pub mod transactions;
pub mod users;
pub mod workloads;

pub use quipu_engine_testing::*;

pub use self::cluster::{Cluster, leader};
pub use self::load::Load;
pub use self::node::{Addresses, Node, seeds};
pub use self::noise::noise;
pub use self::process::{Process, command, free_address, program};
pub use self::servers::Servers;

/// Returns true in the long runs, where tests do all of their work instead of a short case.
pub fn is_night() -> bool {
    std::env::var_os("QUIPU_NIGHT").is_some()
}
