//! A running node: reads its configuration, opens its ports, and starts the other crates.

// Nothing fails in silence: a result is handled, or ignored with a stated reason.
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod config;
mod port;
pub mod server;
