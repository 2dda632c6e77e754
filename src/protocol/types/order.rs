//! Sorts slices with less generated code.

use std::cmp::Ordering;

/// Stable sorting for code that runs rarely. Each call of [`slice::sort_by`] would add a copy of the algorithm.
pub trait OrderBy<T> {
    /// Like [`slice::sort_by`].
    fn order_by(&mut self, compare: impl Fn(&T, &T) -> Ordering);

    /// Like [`slice::sort_by_key`].
    fn order_by_key<K: Ord>(&mut self, key: impl Fn(&T) -> K) {
        self.order_by(|a, b| key(a).cmp(&key(b)));
    }
}

impl<T> OrderBy<T> for [T] {
    fn order_by(&mut self, compare: impl Fn(&T, &T) -> Ordering) {
        let mut targets = targets(self.len(), &|a, b| compare(&self[a], &self[b]));
        for n in 0..self.len() {
            while targets[n] != n {
                let target = targets[n];
                self.swap(n, target);
                targets.swap(n, target);
            }
        }
    }
}

/// Returns the index of each element in the sorted slice.
fn targets(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut sorted: Vec<usize> = (0..len).collect();
    sorted.sort_by(|a, b| compare(*a, *b));
    let mut targets = vec![0; len];
    for (target, n) in sorted.into_iter().enumerate() {
        targets[n] = target;
    }
    targets
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_order_is_that_of_a_stable_sort(mut numbers: Vec<u8>) {
            let mut expected = numbers.clone();
            expected.sort_by_key(|number| number % 8);
            numbers.order_by_key(|number| number % 8);
            prop_assert_eq!(numbers, expected);
        }
    }
}
