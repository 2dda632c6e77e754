//! Replacements for generic functions of libraries whose code is large. The compiler copies such a function for each
//! caller, which takes time and memory.

use std::collections::BTreeMap;

/// Collects pairs into a [`BTreeMap`]. [`Iterator::collect`] would add a sorting algorithm for each type of iterator.
pub(crate) trait CollectMap<K: Ord, V>: Iterator<Item = (K, V)> + Sized {
    /// Returns the map. Of pairs with the same key, the last one counts.
    fn collect_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        map.extend(self);
        map
    }
}

impl<K: Ord, V, I: Iterator<Item = (K, V)>> CollectMap<K, V> for I {}

/// Like [`tokio::task::spawn_blocking`], with one type of task for all callers. The work begins at once, and continues if
/// the future is dropped.
#[cfg(feature = "server")]
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, tokio::task::JoinError>> + Unpin {
    use futures_util::TryFutureExt as _;

    type Output = Box<dyn std::any::Any + Send>;
    let work: Box<dyn FnOnce() -> Output + Send> = Box::new(|| Box::new(work()));
    let typed = |output: Output| *output.downcast().expect("the work returns this type");
    tokio::task::spawn_blocking(work).map_ok(typed)
}
