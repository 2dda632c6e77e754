//! `quipu dump` and `quipu apply`: the definitions of a cluster as a file.
//!
//! | file | purpose |
//! |---|---|
//! | `dump`, `apply` | the commands |
//! | `model` | definitions, wherever they come from |
//! | `document` | parses YAML and JSON |
//! | `read`, `write` | the format of the file |
//! | `rabbitmq`, `policy` | translates the export of RabbitMQ |
//! | `present` | reads the definitions of a cluster |
//! | `check` | checks the references between objects |
//! | `plan`, `plan_group` | compares the file with the cluster |
//! | `step` | the requests of a plan, and their order |
//!
//! The cluster decides what a step loses: see [`quipu_api::change`].

pub(super) mod apply;
mod check;
mod document;
pub(super) mod dump;
mod model;
mod plan;
mod plan_group;
mod policy;
mod present;
mod rabbitmq;
mod read;
mod step;
mod write;
