//! Orders the tails of a listing, and finds those that are missing or have a wrong time. No I/O.
//!
//! A restore finds its tails by the times in their names. If the clocks of a cluster were a day
//! ahead for a minute, the tails of that minute would count as the newest tails for a day. So each
//! name also has the generation of the lease, which never falls. Where the times fall although the
//! generations rise, some of these times are wrong:
//!
//! ```text
//! generation   1    2    3    4    5    6
//! ahead       100  130 [900  930] 220  250    the clocks were corrected: the later tails count
//! behind      800  830  860  [20] 920  950    a short run is out of line: all other tails count
//! ```
//!
//! A node begins a new series after its clock has jumped, so no tail needs the entries of an
//! ignored tail.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use quipu_engine::partition::archive::CLOCK_JUMP_MS;

use super::tail::TailName;

/// The tails of a bucket.
#[derive(Debug, Default)]
pub(super) struct Tails {
    /// The tails with a credible time, the oldest one first.
    pub(super) valid: Vec<TailName>,
    /// The tails whose time contradicts other tails.
    pub(super) ignored: Vec<TailName>,
}

impl Tails {
    /// Separates the listed tails into those with a credible time and those to ignore. Walks
    /// through the tails by generation, and decides at each fall of the time which side of the fall
    /// is wrong: see the examples at the top of this file.
    pub(super) fn of(mut listed: Vec<TailName>) -> Self {
        listed.sort_unstable_by_key(|tail| (tail.generation, *tail));
        let mut valid: Vec<TailName> = Vec::new();
        let mut ignored = Vec::new();
        let mut rest = &listed[..];
        while let Some(next) = rest.first() {
            let is_later =
                |tail: &&TailName| tail.time_ms > next.time_ms.saturating_add(CLOCK_JUMP_MS);
            // The number of last accepted tails that are much later than `next`, although their
            // generations are not higher.
            let contradicted = valid.iter().rev().take_while(is_later).count();
            if contradicted > 0 {
                // Count the tails until the clocks are back at about the time from which they fell.
                let left_ms = valid[valid.len() - 1].time_ms - CLOCK_JUMP_MS;
                let until_return = rest.iter().position(|tail| tail.time_ms >= left_ms);
                if let Some(count) = until_return
                    && 2 * count < contradicted
                {
                    // The clocks were behind for a short time, and have returned.
                    ignored.extend(&rest[..count]);
                    rest = &rest[count..];
                    continue;
                }
                // Otherwise, the clocks were ahead, and have been corrected.
                ignored.extend(valid.drain(valid.len() - contradicted..));
            }
            valid.push(*next);
            rest = &rest[1..];
        }
        valid.sort_unstable();
        Self { valid, ignored }
    }

    /// Returns the highest generation of a lease that a tail has.
    pub(super) fn last_generation(&self) -> u64 {
        self.valid.iter().chain(&self.ignored).map(|tail| tail.generation).max().unwrap_or(0)
    }

    /// Returns the periods in which tails are missing between two tails of one series.
    pub(super) fn holes(&self) -> Vec<RangeInclusive<i64>> {
        let mut last_of_series = HashMap::new();
        let mut holes = Vec::new();
        for tail in &self.valid {
            if let Some(last) = last_of_series.insert(tail.series, tail)
                && tail.number > last.number + 1
            {
                holes.push(last.time_ms..=tail.time_ms);
            }
        }
        holes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the valid times of tails whose generations rise. The times are in minutes.
    fn valid(minutes: &[i64]) -> Vec<i64> {
        let tail = |(generation, minute): (u64, &i64)| TailName {
            time_ms: minute * 60_000,
            generation,
            ..TailName::default()
        };
        let tails = Tails::of((1..).zip(minutes).map(tail).collect());
        assert_eq!(tails.valid.len() + tails.ignored.len(), minutes.len());
        tails.valid.iter().map(|tail| tail.time_ms / 60_000).collect()
    }

    #[test]
    fn tails_from_a_wrong_clock_are_ignored() {
        assert_eq!(valid(&[1, 2, 900, 901, 902, 6]), [1, 2, 6], "the clocks were ahead");
        assert_eq!(
            valid(&[90, 91, 92, 93, 94, 5, 96]),
            [90, 91, 92, 93, 94, 96],
            "they were behind"
        );
        assert_eq!(valid(&[1, 2, 900, 901]), [1, 2, 900, 901], "the cluster was off");
        assert_eq!(valid(&[1, 3, 2, 4]), [1, 2, 3, 4], "two nodes differ a little");
    }

    #[test]
    fn a_lasting_correction_replaces_the_tails_of_the_repeated_period() {
        let minutes: Vec<_> = (1..=20).chain(10..=30).collect();
        let expected: Vec<_> = (1..=10).chain([10, 11]).chain(11..=30).collect();
        assert_eq!(valid(&minutes), expected);
    }

    #[test]
    fn a_missing_number_is_a_hole_and_a_repeated_number_is_none() {
        let tail =
            |(time_ms, series, number)| TailName { time_ms, series, number, ..TailName::default() };
        let listed = [(10, 1, 0), (11, 2, 7), (20, 1, 1), (21, 1, 1), (31, 2, 9), (40, 1, 2)];
        assert_eq!(Tails::of(listed.map(tail).into()).holes(), std::slice::from_ref(&(11..=31)));
    }
}
