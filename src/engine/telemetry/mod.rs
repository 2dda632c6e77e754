//! Metrics, health checks and logging.
//!
//! * [`Metrics`]: the metrics of a server. Each server has its own registry, so that several
//!   servers can run in one process.
//! * [`http`]: the HTTP port with `/metrics`, `/healthz` and `/readyz`.
//! * [`tracing`]: the log of the process.
//!
//! This module depends on no other component of the server: it reads their state through closures.
//! Labels and log fields can contain any text of clients, which is escaped where it is written.

pub mod http;
mod log_limit;
mod metrics;
mod output;
mod process;
pub mod tracing;

pub use log_limit::LogLimit;
pub use metrics::{
    CollectedMetric, DurationHistogram, Kind, MEDIA_TYPE, MetricDescriptor, Metrics, Read,
    SampleSource, Series,
};
pub use process::{
    Process, disable_huge_pages, file_limits, filesystem_of, is_hangup_ignored, memory_max,
    raise_open_files_limit,
};
