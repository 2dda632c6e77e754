//! A histogram of durations without a lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::{MetricType, TypedMetric};

/// The number of buckets. The last one has no upper bound.
const BUCKETS: usize = 18;
/// The upper bound of the first bucket. Each further bound is twice as high.
const FIRST_BOUND_MICROS: u64 = 50;

/// A histogram of durations. Clones share their counts.
///
/// * Each duration counts in one bucket: the first whose bound is not lower.
#[derive(Debug, Clone, Default)]
pub struct DurationHistogram(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    buckets: [AtomicU64; BUCKETS],
    sum_nanos: AtomicU64,
}

impl DurationHistogram {
    /// Counts a duration. Does not block or allocate.
    pub fn observe(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let is_within = |n: &usize| micros <= FIRST_BOUND_MICROS << n;
        let bucket = (0..BUCKETS - 1).find(is_within).unwrap_or(BUCKETS - 1);
        self.0.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.0.sum_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    /// Returns the number of durations.
    pub fn count(&self) -> u64 {
        self.0.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)).sum()
    }
}

impl EncodeMetric for DurationHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let bound = |n: usize| match n {
            last if last == BUCKETS - 1 => f64::MAX,
            n => Duration::from_micros(FIRST_BOUND_MICROS << n).as_secs_f64(),
        };
        let counts = self.0.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed));
        let buckets: Vec<_> = counts.enumerate().map(|(n, count)| (bound(n), count)).collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        let sum = self.0.sum_nanos.load(Ordering::Relaxed) as f64 / 1e9;
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

impl TypedMetric for DurationHistogram {
    const TYPE: MetricType = MetricType::Histogram;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_in_the_bucket_of_their_bound() {
        let timing = DurationHistogram::default();
        for micros in [0, 50, 51, 100, 101, u64::MAX / 2] {
            timing.observe(Duration::from_micros(micros));
        }
        let counts: Vec<_> =
            timing.0.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)).collect();
        assert_eq!((&counts[..3], counts[BUCKETS - 1]), (&[2, 2, 1][..], 1));
        assert_eq!(timing.count(), 6);
    }
}
