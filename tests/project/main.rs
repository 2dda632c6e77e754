//! Tests of the configuration, the documentation, the deployment files, the fuzz targets and the
//! house rules.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod config;
mod corpus;
mod deploy;
mod docs;
mod fields;
mod reference;
mod tidy;
