//! The test support that needs no server: simulated disks, logs, replicas, seeds and waits.
//!
//! The crate in `tests/support` re-exports it for all other tests.

#![allow(missing_docs, reason = "only tests use this crate")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod delegate;
mod files;
pub mod logs;
pub mod partitions;
pub mod rng;
pub mod shards;
pub mod sim_fs;
mod wait;

pub use self::files::{build_dir, cache_dir, copy_directory, files_in, temp_dir};
pub use self::rng::{Rng, number_variable, seed};
pub use self::wait::{TIMEOUT, Wait, block_until, wait_for};
