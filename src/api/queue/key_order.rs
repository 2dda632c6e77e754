//! Keeps the order of keys in a keyed queue when its topic gets more partitions.
//!
//! Then the records of a key can be in another partition than before. They wait until the earlier
//! ones are finished or dead letters. Each partition keeps the order of its own records, see
//! [`quipu_engine::partition`]. For the others, this node compares two things:
//!
//! * The metadata has the log ends of the former partitions before each addition:
//!   [`PartitionAddition`]. Records from there on, and all those in new partitions, are *later*
//!   ones.
//! * The leaders of the former partitions know which earlier records are not finished, and their
//!   keys. A queue learns the key of a record when it reads it. So no later record is delivered
//!   before all earlier ones were read.
//!
//! The set of unfinished earlier records only shrinks, so an outdated answer of a leader is safe:
//! it only makes later records wait longer. The exception is a reset of the queue.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{PartitionAddition, Topic};
use quipu_engine::group::{Group, Mode, subscription};
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecord, OpenRecordKind};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::Id;
use tokio::time::Instant;

use super::open::{self, COUNT_MAX};
use crate::Context;
use crate::context::key_orders::{Earlier, KeyOrder, KeyOrders, Unfinished};
use crate::peer::RequestContext;
use crate::progress::buffered;

/// Time after which the leaders are queried again for the earlier records.
pub(crate) const POLL: Duration = Duration::from_secs(1);
/// Time after which a record that waits for an earlier one is checked again.
const HOLD_MS: i64 = 2_000;
/// Time limit for the answer of a leader.
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// Maximum number of earlier records of a queue and a topic whose keys are kept.
const UNFINISHED_MAX: usize = 100_000;

impl Earlier {
    fn is_over(&self, end: u64) -> bool {
        self.read_end >= end && self.unfinished.is_empty()
    }
}

impl KeyOrder {
    /// Returns true if no record has to wait for one in another partition.
    fn is_over(&self) -> bool {
        let mut former = self.partitions.iter().zip(ends(&self.additions));
        former.all(|(earlier, end)| earlier.is_over(*end))
    }

    /// Returns the time until the leaders are queried again. Longer answers make it longer.
    fn interval(&self) -> Duration {
        let unfinished = self.partitions.iter().map(|earlier| earlier.unfinished.len());
        POLL * (1 + unfinished.sum::<usize>() / COUNT_MAX as usize) as u32
    }

    /// Returns the offset in a partition from which on no record can be delivered yet, because
    /// earlier ones were not read.
    pub(crate) fn end(&self, partition: u32) -> u64 {
        for addition in &self.additions {
            let mut former = self.partitions.iter().zip(&addition.log_ends);
            if former.any(|(earlier, end)| earlier.read_end < *end) {
                return addition.end(partition);
            }
        }
        u64::MAX
    }

    /// Returns the time before which a record must not be delivered, if it has to wait for an
    /// earlier one in another partition.
    pub(super) fn held_until(&self, delivery: &api::Delivery, now_ms: i64) -> Option<i64> {
        let key = delivery.record.as_ref().and_then(|record| record.key.as_deref());
        let key = crc32fast::hash(key?);
        // The last addition of partitions before the record was stored.
        let addition = self
            .additions
            .iter()
            .rfind(|addition| delivery.offset >= addition.end(delivery.partition))?;
        let mut held_until = None;
        for (number, (earlier, end)) in self.partitions.iter().zip(&addition.log_ends).enumerate() {
            if number == delivery.partition as usize {
                // A partition keeps the order of its own records.
                continue;
            }
            if earlier.read_end < *end {
                // A node with a newer answer has added this record to the queue. This node does not
                // know the keys of all earlier records yet.
                held_until = Some(now_ms + HOLD_MS).max(held_until);
            }
            for other in &earlier.unfinished {
                if other.key == key && other.offset < *end {
                    let until = other.deliver_at_ms.max(now_ms + HOLD_MS);
                    held_until = Some(until).max(held_until);
                }
            }
        }
        held_until
    }
}

/// The state of a queue, by topic.
pub(super) type KeyOrdersByTopic = HashMap<Id, Arc<KeyOrder>>;

/// Returns the topics of a queue in which records may have to wait for others in another partition.
pub(crate) async fn of_topics(
    context: &Context,

    state: &State,
    queue: &Group,
    call: RequestContext,
) -> KeyOrdersByTopic {
    let mut found = HashMap::new();
    if queue.mode() != Mode::KeyedQueue {
        return found;
    }
    let topics = subscription::topics(state, queue);
    let has_order = |topic: &&Topic| !topic.additions.is_empty();
    let topics: Vec<&Topic> = topics.filter(has_order).collect();
    for topic in topics {
        let order = of_topic(context, context.key_orders(), queue, topic, call).await;
        if !order.is_over() {
            found.insert(topic.id, order);
        }
    }
    found
}

/// Returns the earlier records of a topic that the queue has not finished: those from before an
/// addition of partitions.
///
/// Uses the state in `orders` while it is recent, or if all earlier records are finished. Otherwise
/// asks the leaders of the former partitions, and stores the new state. Never fails: a partition
/// whose leader does not answer keeps its previous state.
async fn of_topic(
    context: &Context,
    orders: &KeyOrders,
    queue: &Group,
    topic: &Topic,
    call: RequestContext,
) -> Arc<KeyOrder> {
    let id = (queue.id, topic.id);
    let known = orders.known().get(&id).cloned();
    // A reset of the queue, which changes its generation, can make finished records unfinished
    // again. A further addition moves the log ends. Either makes the stored state invalid.
    let known = known
        .filter(|known| known.generation == queue.generation && known.additions == topic.additions);
    if let Some(known) = &known
        && (known.is_over() || known.asked.elapsed() < known.interval())
    {
        return known.clone();
    }
    let ends = ends(&topic.additions);
    let before = known.map(|known| known.partitions.clone());
    // Without a state, all earlier records count as unread, so that later records wait.
    let before = before.unwrap_or_else(|| vec![Earlier::default(); ends.len()]);
    let order = KeyOrder {
        additions: topic.additions.clone(),
        generation: queue.generation,
        asked: Instant::now(),
        partitions: before.clone(),
    };
    // With the new time in `asked`, concurrent calls use this state and do not query the leaders.
    orders.store(id, Arc::new(order.clone()));
    let former = before.into_iter().enumerate().map(|(n, before)| async move {
        // A partition whose earlier records are all finished stays so, and needs no request.
        if before.is_over(ends[n]) {
            before
        } else {
            // The leader may not answer. Then the records wait longer.
            ask(context, queue, topic, n as u32, ends[n], call).await.unwrap_or(before)
        }
    });
    let order = Arc::new(KeyOrder { partitions: buffered(former).await, ..order });
    orders.store(id, order.clone());
    order
}

/// Returns the log ends of all former partitions before the last addition.
fn ends(additions: &[PartitionAddition]) -> &[u64] {
    additions.last().map_or(&[], |last| &last.log_ends)
}

/// Requests the earlier records from the leader of a former partition.
async fn ask(
    context: &Context,
    queue: &Group,
    topic: &Topic,
    partition: u32,
    end: u64,
    call: RequestContext,
) -> Option<Earlier> {
    let count_max = UNFINISHED_MAX / ends(&topic.additions).len();
    let mut request = ListOpenRequest {
        count_max: COUNT_MAX,
        start: queue.start_offset(topic.id, partition).unwrap_or(0),
        ..ListOpenRequest::default()
    };
    request.set_kind(OpenRecordKind::Unfinished);
    let call = RequestContext { deadline: call.deadline.min(Instant::now() + ANSWER_TIME), ..call };
    let log = topic.log_id(partition);
    let mut earlier = Earlier { read_end: end, unfinished: Vec::new() };
    loop {
        let found = open::ask(context, queue.id, log, request.clone(), call).await.ok()?;
        // The cursor may advance between pages. Only its first value is true for all pages.
        earlier.read_end = earlier.read_end.min(found.cursor);
        let before = found.records.iter().filter(|record| record.offset < end);
        earlier.unfinished.extend(before.filter_map(unfinished));
        if found.records.len() < COUNT_MAX as usize {
            // This is the last page.
            return Some(earlier);
        }
        request.from_offset = found.records.last()?.offset + 1;
        if request.from_offset >= end {
            // The next page would have only later records.
            return Some(earlier);
        }
        if earlier.unfinished.len() >= count_max {
            // The remaining records count as unread, so later records keep waiting for them.
            earlier.read_end = earlier.read_end.min(request.from_offset);
            return Some(earlier);
        }
    }
}

fn unfinished(record: &OpenRecord) -> Option<Unfinished> {
    let OpenRecord { offset, key, deliver_at_ms, .. } = *record;
    key.map(|key| Unfinished { offset, key, deliver_at_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The topic had 1 partition, then 2, and now more.
    fn order(partitions: Vec<Earlier>) -> KeyOrder {
        let additions =
            [vec![10], vec![20, 5]].map(|log_ends| PartitionAddition { log_ends }).into();
        KeyOrder { additions, generation: 1, asked: Instant::now(), partitions }
    }

    fn earlier(read_end: u64, unfinished: &[(u64, &str)]) -> Earlier {
        let unfinished = unfinished.iter().map(|(offset, key)| Unfinished {
            offset: *offset,
            key: crc32fast::hash(key.as_bytes()),
            deliver_at_ms: 0,
        });
        Earlier { read_end, unfinished: unfinished.collect() }
    }

    fn is_held(order: &KeyOrder, partition: u32, offset: u64, key: &str) -> bool {
        let record = api::LogRecord { key: Some(key.to_owned().into()), ..Default::default() };
        let record = Some(record);
        let delivery = api::Delivery { record, partition, offset, ..api::Delivery::default() };
        order.held_until(&delivery, 0).is_some()
    }

    #[test]
    fn later_records_are_delivered_when_all_earlier_ones_were_read() {
        let ends = |order: KeyOrder| [0, 1, 2].map(|partition| order.end(partition));
        assert_eq!(ends(order(vec![earlier(9, &[]), earlier(0, &[])])), [10, 0, 0]);
        assert_eq!(ends(order(vec![earlier(10, &[]), earlier(0, &[])])), [20, 5, 0]);
        assert_eq!(ends(order(vec![earlier(20, &[]), earlier(4, &[])])), [20, 5, 0]);
        let read = order(vec![earlier(20, &[(7, "a")]), earlier(5, &[])]);
        assert!(!read.is_over());
        assert_eq!(ends(read), [u64::MAX; 3]);
        assert!(order(vec![earlier(20, &[]), earlier(5, &[])]).is_over());
    }

    #[test]
    fn a_later_record_waits_while_the_keys_of_earlier_records_are_unknown() {
        let outdated = order(vec![earlier(10, &[]), earlier(5, &[])]);
        assert!(is_held(&outdated, 2, 0, "a"));
        assert!(!is_held(&outdated, 1, 4, "a"), "its earlier records end at offset 10");
    }

    #[test]
    fn a_record_waits_for_an_earlier_one_of_its_key_in_another_partition() {
        let order = order(vec![earlier(30, &[(7, "a"), (15, "b")]), earlier(9, &[(3, "c")])]);
        let held =
            |partition, offset| ["a", "b", "c"].map(|k| is_held(&order, partition, offset, k));
        assert_eq!(held(2, 0), [true, true, true]);
        assert_eq!(
            held(1, 5),
            [true, true, false],
            "partition 1 keeps the order of its own records"
        );
        assert_eq!(held(1, 4), [true, false, false], "it is older than the second one");
        assert_eq!(held(0, 20), [false, false, true]);
        assert_eq!(held(0, 19), [false, false, false], "it is one of the earlier ones");
    }
}
