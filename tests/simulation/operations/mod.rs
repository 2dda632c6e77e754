//! Nodes that start, stop and fail, and their logs.

mod addresses;
mod clocks;
mod compaction;
mod crashes;
mod erasure;
mod hangs;
mod peers;
mod readiness;
mod restarts;
pub mod retention;
mod startup;
mod topics;
