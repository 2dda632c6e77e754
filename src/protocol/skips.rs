//! Arithmetic on the offsets of a partition that has skipped some.
//!
//! A partition that may have lost its last records skips [`SKIP_OFFSETS`] offsets before it accepts
//! another one, so that no offset names two records. A lag or a length is then no longer the
//! difference of two offsets. All functions expect the skips in order, and not adjacent.

use std::ops::Range;

use crate::proto::v1::OffsetRange;

/// The length of one skip. One empty batch of Kafka's protocol covers it.
pub const SKIP_OFFSETS: u64 = 1_000_000_000;

/// Returns the number of skips that pass `lost` offsets, with at least half a skip to spare.
pub fn needed_for(lost: u64) -> u64 {
    1 + lost.saturating_add(SKIP_OFFSETS / 2) / SKIP_OFFSETS
}

/// Returns true if a reader that was told to pass the `skipped` offsets has read lost records: it
/// was already beyond the start of the skip.
pub fn follows_lost_records(skipped: Range<u64>) -> bool {
    !(skipped.end - skipped.start).is_multiple_of(SKIP_OFFSETS)
}

/// Returns the length of all skips, in units of [`SKIP_OFFSETS`].
pub fn total(skips: &[OffsetRange]) -> u64 {
    skips.iter().map(|skip| (skip.end - skip.start) / SKIP_OFFSETS).sum()
}

/// Returns the number of `offsets` outside the skips, or 0 for an inverted range.
pub fn count(skips: &[OffsetRange], offsets: Range<u64>) -> u64 {
    let Range { start, end } = offsets;
    let skipped = skips.iter().map(|skip| skip.end.min(end).saturating_sub(skip.start.max(start)));
    end.saturating_sub(start).saturating_sub(skipped.sum())
}

/// Returns the skip that contains `offset`, or else the first one after it.
pub fn next(skips: &[OffsetRange], offset: u64) -> Option<OffsetRange> {
    skips.iter().copied().find(|skip| offset < skip.end)
}

/// Returns the end of the skip that contains `offset`, or else `offset` itself.
pub fn pass(skips: &[OffsetRange], offset: u64) -> u64 {
    next(skips, offset).filter(|skip| skip.start <= offset).map_or(offset, |skip| skip.end)
}

/// Returns the first of the last `count` offsets before `end` that are outside the skips.
pub fn rewind(skips: &[OffsetRange], end: u64, count: u64) -> u64 {
    let mut first = end.saturating_sub(count);
    for skip in skips.iter().rev() {
        if first < skip.end {
            first = first.saturating_sub(skip.end.min(end).saturating_sub(skip.start));
        }
    }
    first
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_arithmetic_agrees_with_a_list_of_the_offsets() {
        let skips = [OffsetRange { start: 3, end: 10 }, OffsetRange { start: 12, end: 20 }];
        let used = [0, 1, 2, 10, 11, 20, 21, 22];
        for start in 0..=22 {
            assert_eq!(Some(pass(&skips, start)), used.into_iter().find(|used| *used >= start));
            for end in 0..=23 {
                let expected =
                    used.iter().filter(|used| (start..end).contains(used)).count() as u64;
                assert_eq!(count(&skips, start..end), expected, "{start}..{end}");
                if expected > 0 {
                    assert_eq!(rewind(&skips, end, expected), pass(&skips, start));
                }
            }
        }
    }

    #[test]
    fn a_large_loss_needs_several_skips() {
        assert_eq!([0, 499_999_999, 999_999_999, 2_600_000_000].map(needed_for), [1, 1, 2, 4]);
    }
}
