//! Simulates whole nodes: real servers and real clients, with simulated threads, time, network and
//! disks. One seed determines a run, so each failure can be repeated exactly.
//!
//! | module | purpose |
//! |---|---|
//! | `kernel` | the simulated operating system |
//! | `cluster`, `node`, `disk` | servers in simulated processes, and their disks |
//! | `seeds` | runs each seed in a program of its own |
//! | `random` | tests in which the seed chooses the faults |
//! | all others | tests with a script, in which the seed chooses only the timing |
//!
//! `QUIPU_SEED` is the first seed, and `QUIPU_SIM_SEEDS` the number of seeds of each test. With one
//! seed, a test prints the log of all nodes. `RUST_LOG` selects its lines.

#![allow(unreachable_pub, reason = "the test modules share helpers")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

#[macro_use(apply)]
extern crate macro_rules_attribute;

#[macro_use]
mod seeds;

mod amqp;
mod bucket;
mod cluster;
mod conditional;
mod disk;
mod groups;
mod history;
mod kafka;
mod kernel;
mod large_records;
mod links;
mod load_balancer;
mod node;
mod operations;
mod producers;
mod queues;
mod quotas;
mod random;
mod sqs;
mod standby;
mod subscriptions;
mod tasks;
mod transactions;
mod web;
mod webhooks;
