//! Applies the `MessageRetentionPeriod` of SQS dead-letter queues to the dead letters that they
//! show. These are stored in their source queues, where no time to live reaches them.

use std::time::Duration;

use quipu_engine::cluster::{State, tick};
use quipu_engine::group::Group;
use quipu_engine::partition::{Handle, QueueRef};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::Level;

use crate::access::dead_letter_queue_of;
use crate::peer::{CallSource, RequestContext};
use crate::progress::partitions::GroupPartition;
use crate::queue::receive::served_partitions;
use crate::queue::{failed, sqs};
use crate::tasks::{Failures, Task};
use crate::{Context, Error, Freshness, clock};

const INTERVAL: Duration = Duration::from_secs(10);

/// Drops expired dead letters in the partitions that this node leads.
pub(super) struct SqsRetention(pub(super) Context);

impl Task for SqsRetention {
    const NAME: &'static str = "sqs_retention";
    const EFFECT: &'static str = "dead-letter queues of SQS keep expired messages";

    async fn step(&mut self) -> Result<(), Failures> {
        let state = self.0.node().state();
        let mut failures = Failures::default();
        for source in state.groups().iter() {
            if retention_ms(&state, source).is_none() {
                continue;
            }
            for partition in served_partitions(&state, source) {
                if let Err(error) = drop_expired(&self.0, source, &partition).await {
                    failures.add(format!("group {}", source.name), error);
                }
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        tick(INTERVAL).await;
    }
}

/// Returns the time for which a queue keeps its dead letters, if that is limited.
///
/// DURABILITY: only a period that is in effect counts. A time to live alone spares dead letters.
fn retention_ms(state: &State, source: &Group) -> Option<u64> {
    let target = state.groups().named(&dead_letter_queue_of(state, source)?)?;
    let ttl_ms = target.settings().ttl_ms;
    let is_in_effect = ttl_ms > 0 && ttl_ms == sqs::requested_ttl_ms(state, target);
    (is_in_effect && state.level() >= Level::SECOND).then_some(ttl_ms)
}

async fn drop_expired(
    context: &Context,
    source: &Group,
    GroupPartition { topic, target }: &GroupPartition,
) -> Result<(), Error> {
    let Some(handle) = context.node().replica(target.log).filter(Handle::is_leader) else {
        return Ok(());
    };
    let start = source.start_offset(target.topic(), target.partition).unwrap_or(0);
    let queue = QueueRef { group: source.id, start };
    if !target.accepts_records || handle.queue_counts(queue).await?.dead == 0 {
        return Ok(());
    }
    // DURABILITY: a node that was down must not delete by a period that has been raised since.
    let state = context.state(Freshness::Linearizable).await?;
    let period_ms = state.groups().get(source.id).and_then(|source| retention_ms(&state, source));
    let (Some(period_ms), Some(stored)) = (period_ms, state.topic(target.topic())) else {
        return Ok(());
    };
    // DURABILITY: nothing expires while the clocks disagree, which `quipu doctor` reports.
    let Ok(time) = clock::read(context.node()) else { return Ok(()) };
    let filter = api::FailedRecordFilter {
        group: source.name.clone(),
        topic: topic.clone(),
        partition: Some(target.partition),
        failed_until_ms: Some(time.before_in(stored, period_ms)),
        ..api::FailedRecordFilter::default()
    };
    let request = api::DropRecordsRequest { filter: Some(filter), ..Default::default() };
    let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
    failed::drop_counted(context, request, &context.counters().queue_expired, call).await?;
    Ok(())
}
