//! Clusters over loopback, with servers in this process or in processes of their own.
//!
//! `tests/run` runs these tests, because some of them need root or programs in other languages.

#![allow(missing_docs, unreachable_pub, clippy::unwrap_used)]

mod access;
mod alerts;
mod attacks;
mod bootstrap;
mod compacted_links;
mod console;
mod examples;
mod group_clients;
mod groups;
mod kafka;
mod keyed_queues;
mod large_records;
mod limits;
mod link_faults;
mod link_owners;
mod link_progress;
mod links;
mod load_balancer;
mod metrics;
mod needed_records;
mod operations;
mod pages;
mod peers;
mod producers;
mod programs;
mod queues;
mod readiness;
mod restarts;
mod retention;
mod sns;
mod sqs;
mod startup;
mod subscriptions;
mod tls;
mod tls_changes;
mod tls_tools;
mod transactions;
mod web;
mod work_streams;
mod worker_calls;
