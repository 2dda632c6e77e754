//! Moves groups back that start after the end of a partition, and so would skip its next records.
//!
//! The start of a group is in the metadata. A partition can lose the records before that start
//! without any command: after a power failure with `durability=memory`.

use std::time::Duration;

use quipu_api::commands::execute_one;
use quipu_api::convert::{Clock, OffsetSpec};
use quipu_api::peer::{CallSource, RequestContext};
use quipu_api::progress::partitions;
use quipu_api::read::offsets::look_up;
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error};
use quipu_engine::cluster::Rounds;
use quipu_engine::cluster::command::Topic;
use quipu_engine::group::Group;
use quipu_engine::group::subscription::reads;
use quipu_engine::partition::{Command, FenceGeneration, NO_START};
use quipu_protocol::types::now_ms;

const INTERVAL: Duration = Duration::from_secs(5);
/// The longest interval of an idle node.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Checks the starts of groups in the partitions that this node leads.
pub(crate) struct StartCheck {
    context: Context,
    rounds: Rounds,
    /// The time at which this node has started.
    started_ms: i64,
}

impl StartCheck {
    pub(crate) fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            rounds: Rounds::new(context.node(), INTERVAL),
            started_ms: now_ms(),
        }
    }

    /// Compares the `starts` of a group with the ends of the partitions of a topic.
    async fn check(&self, group: &Group, topic: &Topic, starts: &[u64]) -> Result<(), Failures> {
        let mut failures = Failures::default();
        for (partition, start) in starts.iter().enumerate() {
            let log = topic.log_id(partition as u32);
            let Some(handle) = self.context.node().replica(log) else { continue };
            let end = handle.status().committed_end;
            if !handle.is_leader() || *start <= end || *start == NO_START {
                continue;
            }
            // A replica that has just stopped leaves the check to the next leader.
            let Ok(positions) = handle.group_positions().await else { continue };
            if positions.iter().any(|known| known.group == group.id && known.offset.is_some()) {
                // The offset in the partition has replaced the start.
                continue;
            }
            if let Err(error) = self.move_back(group, topic, partition as u32, *start).await {
                failures.add(
                    format!("group {} in {}", group.name, self.context.partition_name(log)),
                    format!("the group starts at offset {start}, after the end {end}: {error}"),
                );
            }
        }
        failures.into_result()
    }

    /// Lets a group begin with the first record since the start of this node. The end of the
    /// partition would be too late, because producers can be faster than this check.
    async fn move_back(
        &self,
        group: &Group,
        topic: &Topic,
        partition: u32,
        start: u64,
    ) -> Result<(), Error> {
        let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
        let target = partitions::target(topic, partition);
        let spec = OffsetSpec::Time(self.started_ms, Clock::Append);
        let found = look_up(&self.context, &topic.name, vec![(spec, target)], call).await?;
        let found = found.first().ok_or(Error::Unexpected("a look-up found nothing"))?;
        if start <= found.acknowledged_end {
            // The replica was a new or a former leader, which did not know the end.
            return Ok(());
        }
        // A fence keeps an offset that the group has got in the meantime.
        let fence =
            FenceGeneration { group: group.id, generation: 0, is_new: true, start: found.offset };
        let fenced =
            execute_one(&self.context, target.log, Command::FenceGeneration(fence), call).await?;
        tracing::warn!(
            group = group.name,
            topic = topic.name,
            partition,
            start,
            offset = fenced.offset,
            "a group starts earlier, because the partition has lost records"
        );
        Ok(())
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
                // The mirror of another cluster's topic can still get the missing records.
                if let Some(topic) = state.topic(start.topic)
                    && topic.accepts_records()
                    && reads(group, topic)
                {
                    failures.merge(self.check(group, topic, &start.offsets).await);
                }
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        self.rounds.next(IDLE_INTERVAL).await;
    }
}
