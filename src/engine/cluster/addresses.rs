//! Addresses of the other nodes.
//!
//! A node can have up to four addresses, and any of them can be outdated:
//! 1. the address that it announced when it last connected,
//! 2. the one in the metadata,
//! 3. the one in `--seeds`,
//! 4. the one from the bootstrap of the cluster.
//!
//! The first one is used until a connection to it fails, then the others in turn. So nodes find
//! each other after all of them have moved, although the metadata has no leader before that.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};

use quipu_protocol::types::NodeId;

/// Maximum number of nodes that are not in the metadata but have announced an address.
const NODES_MAX: usize = 1024;

/// The addresses of the other nodes.
#[derive(Debug, Default)]
pub struct Addresses(Mutex<HashMap<NodeId, Known>>);

#[derive(Debug, Default)]
struct Known {
    announced: Option<String>,
    seed: Option<String>,
    /// The address to which a connection last failed.
    failed: Option<String>,
}

impl Addresses {
    fn lock(&self) -> MutexGuard<'_, HashMap<NodeId, Known>> {
        self.0.lock().expect("no thread panics with the lock")
    }

    /// Sets the addresses in `--seeds`.
    pub fn set_seeds(&self, seeds: impl IntoIterator<Item = (NodeId, String)>) {
        let mut known = self.lock();
        for (node, address) in seeds {
            known.entry(node).or_default().seed = Some(address);
        }
    }

    /// Records the address that a node announced when it connected.
    pub fn announce(&self, node: NodeId, address: &str) {
        let mut known = self.lock();
        if known.len() >= NODES_MAX && !known.contains_key(&node) {
            return;
        }
        let known = known.entry(node).or_default();
        if known.announced.as_deref() != Some(address) {
            known.announced = Some(address.to_owned());
            known.failed = None;
        }
    }

    /// Returns the address of a node. `registered` is its address in the metadata, and `initial`
    /// the one from the bootstrap.
    pub fn choose(
        &self,
        node: NodeId,
        registered: Option<String>,
        initial: Option<String>,
    ) -> Option<String> {
        let known = self.lock();
        let known = known.get(&node);
        let announced = known.and_then(|known| known.announced.clone());
        let seed = known.and_then(|known| known.seed.clone());
        let all = [announced, registered, seed, initial].into_iter().flatten();
        let mut addresses: Vec<String> = Vec::with_capacity(4);
        for address in all {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        let failed = known
            .and_then(|known| known.failed.as_ref())
            .and_then(|failed| addresses.iter().position(|at| at == failed));
        let next = failed.map_or(0, |failed| (failed + 1) % addresses.len());
        (next < addresses.len()).then(|| addresses.swap_remove(next))
    }

    /// Returns the addresses that do not depend on the metadata: the announced ones and the seeds.
    pub fn unregistered(&self) -> Vec<(NodeId, String)> {
        let mut all = Vec::new();
        for (node, known) in self.lock().iter() {
            all.extend(known.announced.iter().chain(&known.seed).map(|it| (*node, it.clone())));
        }
        all
    }

    /// Records that a connection to `address` failed or reached another node.
    pub fn fail(&self, node: NodeId, address: &str) {
        self.lock().entry(node).or_default().failed = Some(address.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(3);

    fn choose(addresses: &Addresses) -> String {
        addresses.choose(NODE, Some("registered".into()), Some("initial".into())).unwrap()
    }

    #[test]
    fn the_announced_address_of_a_node_comes_first() {
        let addresses = Addresses::default();
        assert_eq!(addresses.choose(NODE, None, None), None);
        addresses.set_seeds([(NODE, "seed".to_owned())]);
        assert_eq!(addresses.choose(NODE, None, None).as_deref(), Some("seed"));
        assert_eq!(choose(&addresses), "registered");
        addresses.announce(NODE, "announced");
        assert_eq!(choose(&addresses), "announced");
    }

    #[test]
    fn addresses_are_tried_in_turn_until_the_node_announces_a_new_one() {
        let addresses = Addresses::default();
        addresses.set_seeds([(NODE, "registered".to_owned())]);
        addresses.announce(NODE, "old");
        for expected in ["old", "registered", "initial", "old"] {
            let chosen = choose(&addresses);
            assert_eq!(chosen, expected);
            addresses.fail(NODE, &chosen);
        }
        addresses.announce(NODE, "new");
        assert_eq!(choose(&addresses), "new");
    }
}
