//! Tests that start servers in their own process, and can therefore inspect the servers' state.
//!
//! `security` covers permissions and TLS, and `client` runs the Rust client against a fake cluster.
//! Most other modules send invalid input or floods over gRPC, HTTP and SQS:
//!
//! | Input or fault | Test |
//! |---|---|
//! | all calls: limits, counters, nodes that stop | `methods` |
//! | invalid names | `bad_input`, `admin` |
//! | ids of deleted topics | `admin` |
//! | fenced producers, wrong sequence numbers | `records` |
//! | messages, batches and records above the limits | `bad_input`, `grpc_clients` |
//! | corrupt batches, decompression bombs | `bad_input` |
//! | offsets and numbers out of range | `bad_input`, `admin` |
//! | malformed protobuf messages | `bad_input` |
//! | floods, slow and silent connections | `floods` |
//! | consumers that do not read | `consume` |
//! | calls to followers | `forward` |
//! | no quorum, corrupt records | `states` |
//! | nodes that drain | `records`, `streams` |

#![allow(unreachable_pub, reason = "the test modules share helpers")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod admin;
mod bad_input;
mod client;
mod compression;
mod consume;
mod floods;
mod forward;
mod grpc_clients;
mod limits;
mod methods;
mod metrics;
mod peers;
mod records;
mod security;
mod sqs;
mod states;
mod streams;
mod support;
mod traces;
mod web;
mod web_records;
