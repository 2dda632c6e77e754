//! The code that the benchmarks share: it starts servers, generates load and compares results.
//!
//! `src/docs/reference/benchmarks.md` describes each benchmark and its latest results.

#![allow(missing_docs, reason = "only benchmarks use this crate")]
#![allow(clippy::unwrap_used, reason = "a bench that cannot continue fails")]

pub mod comparison;
pub mod directory;
pub mod inputs;
pub mod nats;
pub mod peers;
pub mod processes;
pub mod stream;
#[path = "../../src/cli/bench/values.rs"]
pub mod values;
pub mod workers;

use std::path::{Path, PathBuf};

/// Resolves a path against the root of the project. Cargo runs the benchmarks in `benches`.
pub fn project_path(path: impl AsRef<Path>) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}
