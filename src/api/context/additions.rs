//! Remembers since when this node knows the number of a topic's partitions. The metadata has no
//! time for an addition of partitions, but the addition is at least as old as this knowledge.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Id, Topic};
use tokio::time::Instant;

/// The number of partitions of each topic with an addition, and the first time it was asked for.
#[derive(Debug, Default)]
pub(crate) struct Additions(Mutex<HashMap<Id, (usize, Instant)>>);

impl Additions {
    /// Returns the earlier numbers of a topic's partitions, unless its last addition is certainly
    /// older than `age`.
    pub(crate) fn recent_counts(&self, state: &State, topic: &Topic, age: Duration) -> Vec<u32> {
        if topic.additions.is_empty() {
            return Vec::new();
        }
        let count = topic.partitions.len();
        let mut known = self.0.lock().expect("no thread panics with the lock");
        match known.get(&topic.id) {
            Some((known_count, since)) if *known_count == count => {
                if since.elapsed() > age {
                    return Vec::new();
                }
            }
            _ => {
                known.retain(|id, _| state.topic(*id).is_some());
                known.insert(topic.id, (count, Instant::now()));
            }
        }
        topic.additions.iter().map(|addition| addition.log_ends.len() as u32).collect()
    }
}
