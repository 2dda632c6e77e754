//! Tests rare situations of groups, built step by step.

#![allow(unreachable_pub, reason = "the test modules share helpers")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod disks;
mod groups;
mod messages;
mod progress;
mod quiescence;
mod recover;
mod refusals;
mod repair;
mod support;
