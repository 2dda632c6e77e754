//! Metrics that are read from a sample when Prometheus scrapes the node.

use std::fmt;
use std::sync::{Arc, Mutex};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;

use super::catalog::{Kind, Registrar};
use super::histogram::DurationHistogram;

/// A metric that is read from a sample `S`.
#[derive(Debug)]
pub struct CollectedMetric<S: 'static> {
    name: &'static str,
    unit: Option<Unit>,
    help: &'static str,
    read: Read<S>,
}

impl<S: 'static> CollectedMetric<S> {
    /// Describes a metric without a unit.
    pub const fn new(name: &'static str, help: &'static str, read: Read<S>) -> Self {
        Self { name, unit: None, help, read }
    }

    /// Describes a metric in bytes. The unit is appended to its name.
    pub const fn bytes(name: &'static str, help: &'static str, read: Read<S>) -> Self {
        Self { name, unit: Some(Unit::Bytes), help, read }
    }

    /// Describes a metric in seconds. The unit is appended to its name.
    pub const fn seconds(name: &'static str, help: &'static str, read: Read<S>) -> Self {
        Self { name, unit: Some(Unit::Seconds), help, read }
    }
}

/// The values of a metric's labels, and the value of the metric.
pub type Series<T = u64> = (Vec<String>, T);

type Labels = &'static [&'static str];

/// The type of a metric, with the function that reads it.
#[derive(Debug)]
pub enum Read<S> {
    Counter(fn(&S) -> u64),
    Gauge(fn(&S) -> u64),
    Histogram(fn(&S) -> DurationHistogram),
    /// Counters with these labels.
    Counters(Labels, fn(&S) -> Vec<Series>),
    /// Gauges with these labels.
    Gauges(Labels, fn(&S) -> Vec<Series>),
    /// Histograms with these labels.
    Histograms(Labels, fn(&S) -> Vec<Series<DurationHistogram>>),
}

/// The source of samples. Its metrics are missing from scrapes until [`Self::set`] is called.
pub struct SampleSource<S>(Arc<Mutex<Option<Reader<S>>>>);

type Reader<S> = Arc<dyn Fn() -> S + Send + Sync>;

struct SampleCollector<S: 'static> {
    source: SampleSource<S>,
    table: &'static [CollectedMetric<S>],
}

impl<S> Clone for SampleSource<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: 'static> SampleSource<S> {
    /// Registers the metrics of `table`. They are read from the samples of the returned source.
    pub(super) fn register(
        registrar: &mut Registrar,
        table: &'static [CollectedMetric<S>],
    ) -> Self {
        for metric in table {
            let (kind, labels) = match metric.read {
                Read::Counter(_) => (Kind::Counter, &[][..]),
                Read::Gauge(_) => (Kind::Gauge, &[][..]),
                Read::Histogram(_) => (Kind::Histogram, &[][..]),
                Read::Counters(labels, _) => (Kind::Counter, labels),
                Read::Gauges(labels, _) => (Kind::Gauge, labels),
                Read::Histograms(labels, _) => (Kind::Histogram, labels),
            };
            registrar.describe(metric.name, metric.unit.as_ref(), metric.help, kind, labels);
        }
        let source = Self(Arc::default());
        registrar.collect(SampleCollector { source: source.clone(), table });
        source
    }

    /// Sets the function that returns a sample for each scrape.
    pub fn set(&self, read: impl Fn() -> S + Send + Sync + 'static) {
        *self.0.lock().expect("no thread panics with the lock") = Some(Arc::new(read));
    }

    /// Drops this function, and all that it holds.
    pub fn clear(&self) {
        *self.0.lock().expect("no thread panics with the lock") = None;
    }

    fn sample(&self) -> Option<S> {
        // Reading can take long, so the lock is released first.
        let read = self.0.lock().expect("no thread panics with the lock").clone()?;
        Some(read())
    }
}

impl<S: 'static> Collector for SampleCollector<S> {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(sample) = self.source.sample() else { return Ok(()) };
        for metric in self.table {
            let metric_type = match metric.read {
                Read::Counter(_) | Read::Counters(..) => MetricType::Counter,
                Read::Gauge(_) | Read::Gauges(..) => MetricType::Gauge,
                Read::Histogram(_) | Read::Histograms(..) => MetricType::Histogram,
            };
            let unit = metric.unit.as_ref();
            let encoder = encoder.encode_descriptor(metric.name, metric.help, unit, metric_type)?;
            metric.read.encode(&sample, encoder)?;
        }
        Ok(())
    }
}

impl<S> Read<S> {
    fn encode(&self, sample: &S, encoder: MetricEncoder<'_>) -> fmt::Result {
        match self {
            Self::Counter(read) => ConstCounter::new(read(sample)).encode(encoder),
            Self::Gauge(read) => gauge(read(sample)).encode(encoder),
            Self::Histogram(read) => read(sample).encode(encoder),
            Self::Counters(labels, read) => {
                encode_series(labels, read(sample), encoder, ConstCounter::new)
            }
            Self::Gauges(labels, read) => encode_series(labels, read(sample), encoder, gauge),
            Self::Histograms(labels, read) => {
                encode_series(labels, read(sample), encoder, |histogram| histogram)
            }
        }
    }
}

/// The encoder fails at a value above `i64::MAX`, such as the free space of a disk without a limit.
fn gauge(value: u64) -> ConstGauge<i64> {
    ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX))
}

fn encode_series<T, M: EncodeMetric>(
    names: Labels,
    series: Vec<Series<T>>,
    mut encoder: MetricEncoder<'_>,
    to_metric: fn(T) -> M,
) -> fmt::Result {
    series.into_iter().try_for_each(|(values, value)| {
        assert_eq!(names.len(), values.len(), "a series has a value for each label: {values:?}");
        let labels: Vec<_> = names.iter().copied().zip(values).collect();
        to_metric(value).encode(encoder.encode_family(&labels)?)
    })
}

impl<S> fmt::Debug for SampleCollector<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SampleCollector").finish_non_exhaustive()
    }
}

impl<S> fmt::Debug for SampleSource<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SampleSource").finish_non_exhaustive()
    }
}
