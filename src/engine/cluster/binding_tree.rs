//! Finds the bindings that match a record without testing the others.
//!
//! The bindings of an exchange hang in a tree. In the tree for patterns, the path to a binding
//! consists of the words of its key. In the tree for headers, names and values alternate.

use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::exchanges::{ANY_VALUE, Binding, HeaderLookup};

/// The number of headers in a path. It bounds the depth of the tree.
const PATH_HEADERS_MAX: usize = 8;

/// Bindings by their paths, which begin with the name of the exchange. Clones share the tree.
///
/// * Only the root can be empty, so equal bindings make equal trees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BindingTree {
    bindings: RedBlackTreeSetSync<Binding>,
    children: RedBlackTreeMapSync<String, Self>,
}

impl BindingTree {
    pub(super) fn insert(&mut self, path: &[&str], binding: &Binding) {
        let Some((first, rest)) = path.split_first() else {
            return self.bindings.insert_mut(binding.clone());
        };
        if !self.children.contains_key(*first) {
            self.children.insert_mut((*first).to_owned(), Self::default());
        }
        self.children.get_mut(*first).expect("the child exists").insert(rest, binding);
    }

    pub(super) fn remove(&mut self, path: &[&str], binding: &Binding) {
        let Some((first, rest)) = path.split_first() else {
            self.bindings.remove_mut(binding);
            return;
        };
        let Some(child) = self.children.get_mut(*first) else { return };
        child.remove(rest, binding);
        if child.bindings.is_empty() && child.children.is_empty() {
            self.children.remove_mut(*first);
        }
    }

    /// Returns the bindings of an exchange whose patterns match a routing key.
    ///
    /// It follows all paths at once, and each tree only once for each word. So the time is never
    /// exponential.
    pub(super) fn matching_words(&self, exchange: &str, key: &str) -> Vec<&Binding> {
        // Each tree that the words so far lead to, and whether a `#` leads to it.
        let mut reached = Vec::new();
        if let Some(root) = self.children.get(exchange) {
            root.reach(false, &mut reached);
        }
        // The empty key has no word, so `*` does not match it.
        for word in key.split('.').filter(|_| !key.is_empty()) {
            for (tree, is_after_hash) in std::mem::take(&mut reached) {
                if is_after_hash {
                    tree.reach(true, &mut reached);
                }
                for child in [word, "*"].into_iter().filter_map(|part| tree.children.get(part)) {
                    child.reach(false, &mut reached);
                }
            }
            reached.sort_by_key(|(tree, is_after_hash)| (&raw const **tree, *is_after_hash));
            reached.dedup_by_key(|(tree, is_after_hash)| (&raw const **tree, *is_after_hash));
        }
        reached.into_iter().flat_map(|(tree, _)| &tree.bindings).collect()
    }

    /// Adds this tree, and those that follow it after a `#`, which can stand for no word.
    fn reach<'a>(&'a self, is_after_hash: bool, reached: &mut Vec<(&'a Self, bool)>) {
        reached.push((self, is_after_hash));
        if let Some(child) = self.children.get("#") {
            child.reach(true, reached);
        }
    }

    /// Returns the bindings of an exchange whose paths have only headers of a record.
    pub(super) fn with_headers(&self, exchange: &str, header: &HeaderLookup<'_>) -> Vec<&Binding> {
        let mut found = Vec::new();
        let mut pending = Vec::from_iter(self.children.get(exchange));
        while let Some(tree) = pending.pop() {
            found.extend(&tree.bindings);
            for (name, values) in &tree.children {
                let Some(value) = header(name) else { continue };
                pending.extend(values.children.get(ANY_VALUE));
                if value != ANY_VALUE {
                    pending.extend(values.children.get(&value));
                }
            }
        }
        found
    }
}

/// Returns the path of a binding in the tree for patterns, if its key has a wildcard.
pub(super) fn pattern_path(binding: &Binding) -> Option<Vec<&str>> {
    if !binding.key.contains(['*', '#']) {
        return None;
    }
    Some([&*binding.source].into_iter().chain(binding.key.split('.')).collect())
}

/// Returns the paths of a binding in the tree for headers. A record that matches the binding has
/// all headers of one path.
pub(super) fn header_paths(binding: &Binding) -> Vec<Vec<&str>> {
    let source = &*binding.source;
    if !binding.needs_all_headers() {
        return binding.headers().map(|(name, value)| vec![source, name, value]).collect();
    }
    let headers = binding.headers().take(PATH_HEADERS_MAX).flat_map(<[&str; 2]>::from);
    vec![[source].into_iter().chain(headers).collect()]
}
