//! Clusters over loopback, for all that the simulation in `tests/simulated_servers` lacks: other
//! programs, real files, TLS and memory limits.
//!
//! `tests/run` runs these tests, because some of them need root or programs in other languages.

#![allow(missing_docs, unreachable_pub, clippy::unwrap_used)]

mod access;
mod alerts;
mod amqp;
mod attacks;
mod certificates;
mod console;
mod group_clients;
mod issuer;
mod kafka;
mod limits;
mod logins;
mod metrics;
mod operations;
mod pages;
mod peers;
mod programs;
mod queues;
mod sdk;
mod sns;
mod sqs;
mod teams;
mod tls;
mod tls_changes;
mod tls_tools;
mod webhooks;
