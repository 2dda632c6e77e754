//! Compares the wall clocks of the nodes.
//!
//! No single clock is reliable. The time of the cluster is the one on which a majority of its nodes
//! agrees within [`CLOCK_TOLERANCE_MS`].

use quipu_protocol::types::CLOCK_TOLERANCE_MS;

/// Returns how far a clock is ahead of the cluster's time, in milliseconds. Returns 0 if a majority
/// agrees with it, and `None` if no majority agrees on any time.
///
/// `clocks` has the clocks of all nodes, or `None` for unknown ones. All are relative to the same
/// clock.
pub(super) fn deviation_ms(clock_ms: i64, clocks: &[Option<i64>]) -> Option<i64> {
    let is_majority = |count: usize| 2 * count > clocks.len();
    let is_near =
        |one: i64, other: i64| one.saturating_sub(other).saturating_abs() <= CLOCK_TOLERANCE_MS;
    let mut known: Vec<i64> = clocks.iter().copied().flatten().collect();
    if is_majority(known.iter().filter(|other| is_near(clock_ms, **other)).count()) {
        return Some(0);
    }
    known.sort_unstable();
    let agreed_ms = known.iter().enumerate().find_map(|(n, first)| {
        let count = known[n..].iter().take_while(|other| is_near(**other, *first)).count();
        is_majority(count).then(|| known[n + count / 2])
    });
    Some(clock_ms.saturating_sub(agreed_ms?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_correct_if_a_majority_agrees() {
        let month_ms = 30 * 24 * 60 * 60 * 1000;
        for (others, expected) in [
            (vec![], Some(0)),
            (vec![Some(0), None], Some(0)),
            (vec![Some(9_000), Some(month_ms)], Some(0)),
            (vec![Some(-month_ms), Some(-month_ms + 5)], Some(month_ms - 5)),
            (vec![Some(month_ms), None], None),
            (vec![None, None], None),
            (vec![Some(month_ms), Some(-month_ms)], None),
            (vec![Some(i64::MIN), Some(i64::MIN)], Some(i64::MAX)),
        ] {
            let clocks = [others.as_slice(), &[Some(0)]].concat();
            assert_eq!(deviation_ms(0, &clocks), expected, "{others:?}");
        }
    }

    #[test]
    fn the_clock_of_another_node_can_be_wrong() {
        let clocks = [Some(0), Some(-20_000), Some(3)];
        assert_eq!(deviation_ms(-20_000, &clocks), Some(-20_003));
        assert_eq!(deviation_ms(3, &clocks), Some(0));
    }
}
