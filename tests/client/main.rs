//! Tests of the client and its commands against a fake cluster with scripted faults.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod admin;
mod command;
mod confirmation;
mod consume;
mod consume_group;
mod fake;
mod group_command;
mod groups;
mod produce;
mod services;
mod subscribe;
