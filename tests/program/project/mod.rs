//! Tests of the configuration, the documentation, the deployment files, the fuzz targets and the
//! house rules.

mod config;
mod corpus;
mod deploy;
mod docs;
mod fields;
mod reference;
mod tidy;
