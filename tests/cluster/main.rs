//! Clusters over loopback, with servers in this process or in processes of their own.

#![allow(missing_docs, unreachable_pub, clippy::unwrap_used)]

use std::io;

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::{TestWriter, layer};
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

/// Prints the logs of servers in this process. `RUST_LOG` selects them. Searches all of them for secrets.
pub fn log() {
    let selected = std::env::var("RUST_LOG").unwrap_or_else(|_| "error".to_owned());
    let selected: Targets = selected.parse().expect("RUST_LOG has levels and targets");
    let printed = layer().with_writer(TestWriter::new).with_filter(selected);
    let searched = layer().with_writer(|| SecretSearch).with_filter(LevelFilter::INFO);
    let _ = tracing_subscriber::registry().with(printed).with(searched).try_init();
}

/// Ends the process if a log line contains a secret. A panic would only end a task of a server.
struct SecretSearch;

impl io::Write for SecretSearch {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        if std::panic::catch_unwind(|| processes::tls::expect_no_secret(&text)).is_err() {
            std::process::exit(101);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

mod access;
mod bootstrap;
mod compacted_links;
mod console;
#[path = "../support/copies.rs"]
mod copies;
mod examples;
mod group_clients;
mod groups;
#[path = "../support/http1.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod http1;
mod kafka;
mod keyed_queues;
mod large_records;
mod limits;
mod link_faults;
mod link_owners;
mod link_progress;
mod links;
mod load_balancer;
#[path = "../support/members/mod.rs"]
mod members;
mod metrics;
mod needed_records;
mod operations;
mod pages;
mod peers;
#[path = "../support/preload/mod.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod preload;
#[path = "../support/processes.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod processes;
mod producers;
mod programs;
mod queues;
mod readiness;
#[path = "../support/replicas.rs"]
mod replicas;
mod restarts;
mod retention;
#[path = "../sim/rng.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod rng;
mod sqs;
mod startup;
mod support;
mod tls;
mod tls_changes;
mod tls_tools;
mod transactions;
mod web;
mod worker_calls;
