//! Collects maps with less generated code.

use std::collections::BTreeMap;

/// Collects pairs into a [`BTreeMap`]. [`Iterator::collect`] would add a sorting algorithm for each type of iterator.
pub trait CollectMap<K: Ord, V>: Iterator<Item = (K, V)> + Sized {
    /// Returns the map. Of pairs with the same key, the last one counts.
    fn collect_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        map.extend(self);
        map
    }
}

impl<K: Ord, V, I: Iterator<Item = (K, V)>> CollectMap<K, V> for I {}
