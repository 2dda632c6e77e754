//! The metrics of one server.
//!
//! Metrics are read when Prometheus scrapes the node, from a sample of its state. So the components
//! count in atomics of their own and know nothing of metrics.

mod catalog;
mod collector;
mod histogram;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::SystemTime;

use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use self::catalog::Registrar;
pub use self::catalog::{Kind, MetricDescriptor};
pub use self::collector::{CollectedMetric, Read, SampleSource, Series};
pub use self::histogram::DurationHistogram;
use super::process::Process;

/// The media type of [`Metrics::text`].
pub const MEDIA_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The metrics of one server.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    catalog: Vec<MetricDescriptor>,
    /// Connections to the HTTP port that were rejected.
    pub http_connections_refused: Counter,
}

impl Metrics {
    /// Creates the metrics of a server: those of the process, and those in `table`. The latter are
    /// missing from scrapes until the returned source is set.
    pub fn new<S>(table: &'static [CollectedMetric<S>]) -> (Arc<Self>, SampleSource<S>) {
        let mut registrar = Registrar::default();
        register_process_metrics(&mut registrar);
        let source = SampleSource::register(&mut registrar, table);
        let http_connections_refused = registrar.counter(
            "quipu_http_connections_refused",
            "Connections to the HTTP port that were closed because of limits.http_connections_max",
        );
        let Registrar { registry, catalog } = registrar;
        (Arc::new(Self { registry, catalog, http_connections_refused }), source)
    }

    /// Returns the descriptions of all metrics.
    pub fn catalog(&self) -> &[MetricDescriptor] {
        &self.catalog
    }

    /// Returns all metrics in the OpenMetrics text format.
    pub fn text(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("writing to a string cannot fail");
        text
    }

    /// Returns the metrics with samples whose names begin with one of `names`, or all if there are
    /// no names.
    pub fn text_of(&self, names: &[String]) -> String {
        let text = self.text();
        if names.is_empty() { text } else { select(&text, names) }
    }
}

/// Returns the samples whose names begin with one of `names`, with the descriptions of their
/// metrics.
fn select(text: &str, names: &[String]) -> String {
    let mut selected = String::new();
    // The lines before the samples of a metric.
    let mut description = String::new();
    for line in text.split_inclusive('\n') {
        if line.starts_with("# HELP ") {
            description.clear();
        }
        if line.starts_with('#') {
            description += line;
        } else if names.iter().any(|name| line.starts_with(name)) {
            selected += &std::mem::take(&mut description);
            selected += line;
        }
    }
    selected + "# EOF\n"
}

/// Registers the metrics that Prometheus client libraries define for every process, without the
/// prefix `quipu_`.
fn register_process_metrics(registrar: &mut Registrar) {
    let version = [("version", env!("CARGO_PKG_VERSION"))];
    let help = "Version of the server";
    registrar.describe("quipu_build", None, help, Kind::Info, &["version"]);
    registrar.registry.register("quipu_build", help, Info::new(version));
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let name = "process_start_time";
    let help = "Start time of the process since the Unix epoch";
    registrar.describe(name, Some(&Unit::Seconds), help, Kind::Gauge, &[]);
    let start = ConstGauge::new(since_1970.as_secs_f64());
    registrar.registry.register_with_unit(name, help, Unit::Seconds, start);
    SampleSource::register(registrar, PROCESS).set(Process::now);
}

static PROCESS: &[CollectedMetric<Process>] = &[
    CollectedMetric::bytes(
        "process_resident_memory",
        "Resident memory",
        Read::Gauge(|s| s.resident_bytes),
    ),
    CollectedMetric::new(
        "process_open_fds",
        "Open file descriptors",
        Read::Gauge(|s| s.open_files),
    ),
    CollectedMetric::new(
        "process_max_fds",
        "Maximum number of open file descriptors",
        Read::Gauge(|s| s.open_files_max),
    ),
    CollectedMetric::new(
        "quipu_log_lines_dropped",
        "Log lines that were dropped because standard error was blocked",
        Read::Counter(|s| s.log_lines_dropped),
    ),
];
