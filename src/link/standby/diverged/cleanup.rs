//! Deletes what topics that are set aside no longer need to keep, and finally the topics.

use std::time::Duration;

use quipu_api::peer::{CallSource, RequestContext};
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error};
use quipu_engine::cluster::command::{CommandKind, DeleteTopic, SetAside, Topic, Unsent};
use quipu_engine::cluster::{Rejection, State, tick};
use quipu_engine::wait;
use quipu_protocol::types::Level;

use super::proof::{Proof, compare, ends_of};
use super::records::Leader;

const INTERVAL: Duration = Duration::from_secs(1);

pub(in crate::standby) struct Cleanup(pub(in crate::standby) Context);

impl Task for Cleanup {
    const NAME: &'static str = "standby_cleanup";
    const EFFECT: &'static str = "topics that are set aside keep records that exist twice";

    async fn step(&mut self) -> Result<(), Failures> {
        let context = &self.0;
        let state = context.node().state();
        let mut failures = Failures::default();
        for (topic, past) in state.set_aside_topics() {
            if !past.has_unsent() && context.node().leads_metadata() {
                failures.merge(delete_if_copied(context, &state, topic, past).await);
            }
            for leader in Leader::all(context, &state, topic, past).await {
                match clean_up(&leader).await {
                    // The next step decides again.
                    Ok(()) | Err(Error::Metadata(Rejection::Stale)) => {}
                    Err(error) => failures.add(context.partition_name(leader.handle.log()), error),
                }
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        tick(INTERVAL).await;
        let states = self.0.node().watch_state();
        wait::for_value(states, |state| state.set_aside_topics().next().is_some()).await;
    }
}

fn new_call() -> RequestContext {
    RequestContext::with_default_timeout(CallSource::INTERNAL)
}

/// Deletes the records that exist elsewhere, and notes those that the primary has lost.
async fn clean_up(leader: &Leader<'_>) -> Result<(), Error> {
    let standing = leader.standing(new_call()).await?;
    let unsent = standing.unsent;
    let has_details = leader.state.level() >= Level::SECOND;
    if unsent != leader.past.unsent(leader.partition) {
        // Before level 4, the records stay and are listed, and the note waits for the upgrade.
        return if has_details { leader.note(unsent).await } else { Ok(()) };
    }
    // DURABILITY: if the primary is lost now, the other records exist only here.
    let deletable = standing.proven_end.min(leader.handle.status().high_watermark);
    if deletable > leader.handle.log_start() {
        leader.handle.delete_records(deletable).await?;
    }
    if !unsent.is_complete()
        && (has_details || standing.proven_end >= unsent.offset)
        && leader.count(unsent).await?.records == 0
    {
        let resending = has_details.then(|| unsent.details());
        leader.note(Unsent { offset: u64::MAX, resending, ..unsent }).await?;
    }
    Ok(())
}

async fn delete_if_copied(
    context: &Context,
    state: &State,
    topic: &Topic,
    past: &SetAside,
) -> Result<(), Error> {
    for partition in 0..topic.partitions.len() as u32 {
        let own = ends_of(context, topic, partition, new_call()).await?;
        if compare(context, state, past, &own, new_call()).await.0 != Proof::Before(u64::MAX) {
            return Ok(());
        }
    }
    let delete = DeleteTopic { id: topic.id, began_ms: None };
    context.propose(CommandKind::DeleteTopic(delete)).await.map(drop)
}
