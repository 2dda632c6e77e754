//! Tests of the Rust client against a fake cluster with scripted faults.

mod admin;
mod consume;
mod consume_group;
mod produce;
mod slow_link;
