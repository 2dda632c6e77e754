//! A running node: its ports, the protocols on them, and its background tasks.

// Nothing fails in silence: a result is handled, or ignored with a stated reason.
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

#[doc(hidden)]
pub mod amqp;
#[doc(hidden)]
pub mod api;
mod aws;
mod bucket;
pub mod config;
mod connection;
mod control;
mod grpc;
#[doc(hidden)]
pub mod kafka;
mod link;
#[doc(hidden)]
pub mod peer;
mod port;
#[doc(hidden)]
pub mod problems;
pub mod server;
mod tasks;
mod web;
mod webhook;
