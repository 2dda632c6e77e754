//! The replicated logs of a node, and the states that it computes from them.

#![allow(missing_docs, reason = "only the other crates of Quipu use this one")]
// Nothing fails in silence: a result is handled, or ignored with a stated reason.
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod cluster;
pub mod group;
pub mod migration;
pub mod partition;
pub mod raft;
pub mod shutdown;
pub mod storage;
pub mod telemetry;
pub mod wait;

/// For the simulated file system, which unit tests share with the other tests.
#[cfg(test)]
extern crate self as quipu_engine;

const _: () = assert!(usize::BITS == 64, "Quipu maps whole segments and needs 64-bit addresses");
