//! The catalog of all metrics with their types, units and labels.

use prometheus_client::collector::Collector;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::{Registry, Unit};

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A number that only increases. Its sample has the suffix `_total`.
    Counter,
    /// A number that can increase and decrease.
    Gauge,
    /// A distribution. Its samples have the suffixes `_bucket`, `_sum` and `_count`.
    Histogram,
    /// Information in labels. Its sample has the suffix `_info` and the value 1.
    Info,
}

/// The description of a metric.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricDescriptor {
    /// The name with its unit.
    pub name: String,
    /// The description, without a full stop at the end.
    pub help: &'static str,
    /// The type.
    pub kind: Kind,
    /// The unit, which is also the last word of the name.
    pub unit: Option<&'static str>,
    /// The names of the labels.
    pub labels: Vec<&'static str>,
}

/// Registers metrics and records their descriptions.
#[derive(Debug, Default)]
pub(super) struct Registrar {
    pub(super) registry: Registry,
    pub(super) catalog: Vec<MetricDescriptor>,
}

impl MetricDescriptor {
    /// Returns the names of the samples in the text format.
    pub fn samples(&self) -> Vec<String> {
        let suffixes: &[&str] = match self.kind {
            Kind::Counter => &["_total"],
            Kind::Gauge => &[""],
            Kind::Histogram => &["_bucket", "_sum", "_count"],
            Kind::Info => &["_info"],
        };
        suffixes.iter().map(|suffix| format!("{}{suffix}", self.name)).collect()
    }
}

impl Registrar {
    /// Registers a counter that the caller increases.
    pub(super) fn counter(&mut self, name: &str, help: &'static str) -> Counter {
        let counter = Counter::default();
        self.describe(name, None, help, Kind::Counter, &[]);
        self.registry.register(name, help, counter.clone());
        counter
    }

    pub(super) fn collect(&mut self, collector: impl Collector) {
        self.registry.register_collector(Box::new(collector));
    }

    /// Adds a metric to the catalog.
    ///
    /// # Panics
    /// If the catalog has a metric of this name.
    pub(super) fn describe(
        &mut self,
        name: &str,
        unit: Option<&Unit>,
        help: &'static str,
        kind: Kind,
        labels: &[&'static str],
    ) {
        let unit = unit.map(unit_name);
        let suffix = unit.map_or(String::new(), |unit| format!("_{unit}"));
        let name = format!("{name}{suffix}");
        let is_new = self.catalog.iter().all(|other| other.name != name);
        assert!(is_new, "the metric {name} is registered twice");
        self.catalog.push(MetricDescriptor { name, help, kind, unit, labels: labels.to_vec() });
    }
}

fn unit_name(unit: &Unit) -> &'static str {
    match unit {
        Unit::Bytes => "bytes",
        Unit::Seconds => "seconds",
        _ => unreachable!("metrics are in bytes, in seconds or without a unit"),
    }
}
