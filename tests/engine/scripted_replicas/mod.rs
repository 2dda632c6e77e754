//! Tests rare situations of groups, built step by step.

mod disks;
mod groups;
mod messages;
mod progress;
mod quiescence;
mod recover;
mod refusals;
mod repair;
mod support;
