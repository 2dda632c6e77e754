//! Tests of the `quipu` command with real processes and directories.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod connection;
mod damage;
mod demo;
mod dev;
mod offline;
mod open_files;
mod serve;
mod support;
mod systemd;
