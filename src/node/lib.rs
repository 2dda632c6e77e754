//! A running node: its ports, the protocols on them, and its background tasks.

#[doc(hidden)]
pub mod api;
pub mod config;
mod control;
#[doc(hidden)]
pub mod grpc;
#[doc(hidden)]
pub mod kafka;
#[doc(hidden)]
pub mod link;
#[doc(hidden)]
pub mod peer;
pub mod server;
mod sqs;
mod tasks;
#[doc(hidden)]
pub mod web;
