//! Tests that need root or other programs, or that take a cluster of processes through failures.
//!
//! `cargo test` omits them. `bash tests/run system` installs their tools and runs them.

#![allow(missing_docs, unreachable_pub, clippy::unwrap_used)]

mod alerts;
mod amqp;
mod attacks;
mod chaos;
mod console;
mod issuer;
mod kafka;
mod logins;
mod operations;
mod pages;
mod power_cuts;
mod programs;
mod sdk;
mod sns;
mod sqs;
mod standby;
mod tls_tools;
mod webhooks;
