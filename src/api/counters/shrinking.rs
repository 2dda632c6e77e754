//! Notices a topic whose batches do not shrink, so that a node rarely tries to compress them.

use std::sync::atomic::{AtomicU32, Ordering};

/// Number of consecutive batches that do not shrink, after which a node only samples their topic.
const MISSES_MAX: u32 = 8;
/// Number of batches for each sample. As a prime, it does not fall into step with producers that
/// take turns.
const SAMPLE_INTERVAL: u32 = 61;

/// The number of batches of a topic that this node has left plain since one has shrunk.
#[derive(Debug, Default)]
pub(crate) struct Misses(AtomicU32);

impl Misses {
    /// Returns true if the next batch is worth an attempt. Otherwise, counts it as a miss.
    pub(crate) fn admit(&self) -> bool {
        let misses = self.0.load(Ordering::Relaxed);
        let is_due = misses < MISSES_MAX || misses.is_multiple_of(SAMPLE_INTERVAL);
        if !is_due {
            self.count(false);
        }
        is_due
    }

    pub(crate) fn count(&self, has_shrunk: bool) {
        if has_shrunk {
            self.0.store(0, Ordering::Relaxed);
        } else {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of attempts for these batches.
    fn attempts(misses: &Misses, shrink: impl Iterator<Item = bool>) -> usize {
        shrink.filter(|_| misses.admit()).inspect(|shrinks| misses.count(*shrinks)).count()
    }

    #[test]
    fn a_topic_that_does_not_shrink_is_only_sampled_until_it_does() {
        let misses = Misses::default();
        assert_eq!(attempts(&misses, std::iter::repeat_n(false, 6_100)), 8 + 99);
        assert_eq!(attempts(&misses, std::iter::repeat_n(false, 1)), 1);
        assert_eq!(attempts(&misses, std::iter::repeat_n(true, 160)), 100);
        assert_eq!(attempts(&misses, (0..100).map(|n| n % 5 == 0)), 100);
    }
}
