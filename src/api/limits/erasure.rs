//! The time within which deleted records leave all files, and its division among the tasks.
//!
//! Each step of an erasure waits for at most a few *rounds*, of which the deadline has eight. The
//! longest path is that of a replaced value:
//!
//! | rounds | on the disks | in the bucket |
//! |---|---|---|
//! | 2 | a pass removes it from the compacted files | an object follows the one with the value |
//! | 4 | the next pass frees the segment with the value | a pass covers that object |
//! | 6 | its copies in spare and reused files are gone | the compacted records are uploaded again |
//!
//! The other two rounds are for the work itself, and for retries.

use std::time::Duration;

/// The setting `storage.erasure_deadline`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ErasureDeadline(pub Duration);

impl ErasureDeadline {
    /// Returns the interval of the regular work. It is also the age at which a segment or an object
    /// ends.
    pub fn round(self) -> Duration {
        self.0 / 8
    }

    /// Returns the longest time for which compaction waits until a pass is worthwhile.
    pub fn compaction_lag(self) -> Duration {
        2 * self.round()
    }
}

impl Default for ErasureDeadline {
    /// A compacted topic that changes is rewritten four times within the deadline, so a much
    /// shorter one would keep the disks of large topics busy.
    fn default() -> Self {
        Self(Duration::from_secs(7 * 24 * 60 * 60))
    }
}
