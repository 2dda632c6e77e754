//! Sizes of partitions and lags of groups, as all nodes have last measured them. The call of a
//! client measures nothing, so it is fast with any number of partitions and groups.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::Node;
use quipu_engine::group::Group;
use quipu_engine::group::subscription::reads;
use quipu_protocol::proto::internal::{
    Advance, CrashLoop, GetMeasurementsRequest, GetMeasurementsResponse, GroupLag, MissedRecords,
    ProducedBytes, ReplicaSize, Stall,
};
use quipu_protocol::types::{Id, LogId, now_ms};
use tokio::time::{Instant, timeout};

use super::history::History;
use crate::counters::Counters;
use crate::peer::{CallSource, RequestContext};
use crate::shared::Shared;
use crate::{Context, Error};

/// Time for which callers share the measurements of all nodes.
const SHARED_FOR: Duration = Duration::from_secs(1);
/// Time limit for the response of a node. Without it, the replicas and groups on this node are
/// missing.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The size of a partition, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Size {
    /// The size of the largest replica.
    pub(crate) one_replica: u64,
    pub all_replicas: u64,
}

impl Size {
    /// Adds the size of another partition.
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            one_replica: self.one_replica + other.one_replica,
            all_replicas: self.all_replicas + other.all_replicas,
        }
    }
}

/// The measurements that a node remembers.
#[derive(Debug, Default)]
pub struct Measured {
    own: ArcSwap<GetMeasurementsResponse>,
    of_all_nodes: Shared<Measurements>,
    history: Mutex<History>,
}

impl Measured {
    /// Returns the last measurements of this node.
    pub fn own(&self) -> Arc<GetMeasurementsResponse> {
        self.own.load_full()
    }

    /// Stores new measurements of this node, and adds them to its history.
    pub fn set_own(&self, counters: &Counters, measured: GetMeasurementsResponse) {
        self.history().add(Instant::now(), counters, &measured.groups);
        self.own.store(Arc::new(measured));
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("no thread panics with the lock")
    }
}

/// The measurements of all nodes that answer.
#[derive(Debug, Default)]
pub struct Measurements {
    sizes: HashMap<LogId, Size>,
    produced: HashMap<Id, ProducedBytes>,
    groups: HashMap<Id, GroupLag>,
    /// The partitions whose leaders have answered.
    led: HashSet<LogId>,
    /// The topics with any other partition.
    incomplete_topics: Vec<Id>,
    /// The time of the last advance of each member, by the ids of its group and of itself.
    advances: HashMap<(Id, Id), i64>,
    pub stalls: Vec<Stall>,
    pub crash_loops: Vec<CrashLoop>,
    pub missed: BTreeMap<Id, MissedRecords>,
    pub unreadable: BTreeMap<Id, MissedRecords>,
}

impl Measurements {
    /// Returns the size of a partition. `None` if no node has measured it.
    pub(crate) fn size(&self, log: LogId) -> Option<Size> {
        self.sizes.get(&log).copied()
    }

    /// Returns the bytes that the nodes have stored for the producers of a topic.
    pub(crate) fn produced(&self, topic: Id) -> ProducedBytes {
        self.produced.get(&topic).copied().unwrap_or_default()
    }

    /// Returns the lag of a group. `None` if no node has measured it.
    pub fn lag(&self, group: Id) -> Option<&GroupLag> {
        self.groups.get(&group)
    }

    /// Returns true if [`Self::lag`] omits partitions, because their leaders have not answered or
    /// do not know the offset of the group.
    pub(crate) fn omits_partitions_of(&self, state: &State, group: &Group) -> bool {
        let mut incomplete = self.incomplete_topics.iter().filter_map(|id| state.topic(*id));
        self.lag(group.id).is_some_and(|lag| lag.unknown_partitions > 0)
            || incomplete.any(|topic| reads(group, topic))
    }

    /// Returns the time at which a member last advanced in any partition.
    pub(crate) fn last_advance_ms(&self, group: Id, member: Id) -> Option<i64> {
        self.advances.get(&(group, member)).copied()
    }

    /// Adds the measurements of one node to the totals. Sums the counts of records and the sizes of
    /// replicas, and keeps the maximum of ages, of times and of the size of one replica.
    fn add(&mut self, node: GetMeasurementsResponse) {
        for ReplicaSize { log_id, bytes, is_leader } in node.replicas {
            if is_leader {
                self.led.insert(LogId::of(log_id));
            }
            let size = self.sizes.entry(LogId::of(log_id)).or_default();
            size.one_replica = size.one_replica.max(bytes);
            size.all_replicas += bytes;
        }
        for ProducedBytes { topic_id, received, stored } in node.produced {
            let total = self.produced.entry(topic_id.unwrap_or_default()).or_default();
            total.received += received;
            total.stored += stored;
        }
        for lag in node.groups {
            let total = self.groups.entry(lag.group_id.unwrap_or_default()).or_default();
            total.records += lag.records;
            total.unknown_partitions += lag.unknown_partitions;
            total.seconds = total.seconds.max(lag.seconds);
            if let Some(queue) = &lag.queue {
                total.queue.get_or_insert_default().add(queue);
            }
        }
        for Advance { group_id, member_id, time_ms } in node.advances {
            let member = (group_id.unwrap_or_default(), member_id.unwrap_or_default());
            let last_ms = self.advances.entry(member).or_default();
            *last_ms = time_ms.max(*last_ms);
        }
        self.stalls.extend(node.stalls);
        self.crash_loops.extend(node.crash_loops);
        for (totals, of_node) in
            [(&mut self.missed, node.missed), (&mut self.unreadable, node.unreadable)]
        {
            for missed in of_node {
                let total = totals.entry(missed.group_id.unwrap_or_default()).or_default();
                total.records += missed.records;
                total.time_ms = total.time_ms.max(missed.time_ms);
            }
        }
    }
}

/// Returns the measurements of all nodes that answer.
///
/// # Errors
/// [`Error::Starting`].
pub async fn collect(context: &Context) -> Result<Arc<Measurements>, Error> {
    let compute = async {
        let own = context.node().id();
        let state = context.local_state()?;
        let others = state.nodes().map(Node::node_id).filter(|id| *id != own);
        let alive = others.filter(|id| context.node().liveness().is_heard(*id));
        let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
        let responses = alive.map(async |node| {
            let response = context.forward(node, GetMeasurementsRequest {}, call);
            timeout(NODE_TIMEOUT, response).await.ok()?.ok()
        });
        let mut all = Measurements::default();
        all.add(of_this_node(context));
        join_all(responses).await.into_iter().flatten().for_each(|node| all.add(node));
        for topic in state.topics() {
            if !topic.logs().all(|(log, _)| all.led.contains(&log)) {
                all.incomplete_topics.push(topic.id);
            }
        }
        Ok(all)
    };
    // Only its age makes a shared result outdated, so the check of its content is always true.
    context.measured().of_all_nodes.get(SHARED_FOR, |_| true, compute).await
}

/// Returns the measurements of this node to another one.
pub async fn serve(
    context: &Context,
    _: GetMeasurementsRequest,
    _: RequestContext,
) -> Result<GetMeasurementsResponse, Error> {
    Ok(of_this_node(context))
}

fn of_this_node(context: &Context) -> GetMeasurementsResponse {
    let missed = context.counters().missed.recent(now_ms());
    let unreadable = context.counters().unreadable.recent(now_ms());
    let mut produced = Vec::new();
    for (id, topic) in context.counters().topics().iter() {
        let received = topic.bytes_in.load(Ordering::Relaxed);
        let stored = topic.bytes_appended.load(Ordering::Relaxed);
        if received > 0 {
            produced.push(ProducedBytes { topic_id: Some((*id).into()), received, stored });
        }
    }
    GetMeasurementsResponse { missed, unreadable, produced, ..(*context.measured().own()).clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measurements_of_all_nodes_are_added_up() {
        let id = Id { high: 1, low: 2 };
        let node = |bytes, records, seconds| GetMeasurementsResponse {
            replicas: vec![ReplicaSize { log_id: Some(id), bytes, is_leader: false }],
            groups: vec![GroupLag { group_id: Some(id), records, seconds, ..GroupLag::default() }],
            ..GetMeasurementsResponse::default()
        };
        let mut all = Measurements::default();
        all.add(node(10, 3, 60));
        all.add(node(12, 4, 5));
        assert_eq!(all.size(LogId::of(Some(id))), Some(Size { one_replica: 12, all_replicas: 22 }));
        let lag = all.lag(id).unwrap();
        assert_eq!((lag.records, lag.seconds), (7, 60));
        assert_eq!(all.size(LogId::of(None)), None);
    }
}
