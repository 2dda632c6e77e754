//! Reports groups that start after the end of a partition, and so would skip its next records.
//!
//! The start of a group is in the metadata. A partition can lose the records before that start
//! without any command: after a return to disk snapshots of different moments, or after a power
//! failure with `durability=memory`.

use std::time::Duration;

use quipu_engine::cluster::Rounds;
use quipu_engine::cluster::command::Topic;
use quipu_engine::group::Group;
use quipu_engine::group::subscription::reads;

use crate::api::Context;
use crate::tasks::{Failures, Task};

const INTERVAL: Duration = Duration::from_secs(5);
/// The longest interval of an idle node.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Checks the starts of groups in the partitions that this node leads.
pub(crate) struct StartCheck {
    context: Context,
    rounds: Rounds,
}

impl StartCheck {
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone(), rounds: Rounds::new(context.node(), INTERVAL) }
    }
}

impl Task for StartCheck {
    const NAME: &'static str = "group_starts";
    const EFFECT: &'static str = "the group skips new records; move it back in that partition \
                                  with `quipu group reset` or `quipu queue reset`";

    async fn step(&mut self) -> Result<(), Failures> {
        let state = self.context.node().state();
        let mut failures = Failures::default();
        for group in state.groups().iter() {
            for start in &group.starts {
                // The copy of another cluster's topic can still get the missing records.
                if let Some(topic) = state.topic(start.topic)
                    && topic.accepts_records()
                    && reads(group, topic)
                {
                    failures.merge(check(&self.context, group, topic, &start.offsets).await);
                }
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        self.rounds.next(IDLE_INTERVAL).await;
    }
}

/// Compares the `starts` of a group with the ends of the partitions of a topic.
async fn check(
    context: &Context,
    group: &Group,
    topic: &Topic,
    starts: &[u64],
) -> Result<(), Failures> {
    let mut failures = Failures::default();
    for (partition, start) in starts.iter().enumerate() {
        let log = topic.log_id(partition as u32);
        let Some(handle) = context.node().replica(log) else { continue };
        let end = handle.status().committed_end;
        if !handle.is_leader() || *start <= end {
            continue;
        }
        // A replica that has just stopped leaves the check to the next leader.
        let Ok(positions) = handle.group_positions().await else { continue };
        let position = positions.iter().find(|position| position.group == group.id);
        if position.and_then(|position| position.offset).is_some_and(|offset| offset < *start) {
            // A reset has replaced the start.
            continue;
        }
        failures.add(
            format!("group {} in {}", group.name, context.partition_name(log)),
            format!("the group starts at offset {start}, but the partition ends at {end}"),
        );
    }
    failures.into_result()
}
