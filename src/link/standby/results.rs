//! Tells the partitions of a standby that the results of their provisional commits have arrived.
//!
//! A takeover undoes every commit that is not confirmed: see
//! `engine/partition/mirror/provisional.rs`. So a failure here can repeat work, but skips none.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use quipu_api::commands::execute;
use quipu_api::limits::NAMED_PARTITIONS_MAX;
use quipu_api::peer::{CallSource, RequestContext};
use quipu_api::tasks::{Failures, Task};
use quipu_api::transaction::results::ask_parts;
use quipu_api::{Context, Error};
use quipu_engine::cluster::command::{Id, topic_of};
use quipu_engine::cluster::{Rejection, State, tick};
use quipu_engine::partition::{Command, ConfirmResults, Handle, ResultPartition, has_results};
use quipu_engine::wait;
use quipu_protocol::proto::internal::{AwaitedResults, CopiedPartition, CopiedRecords};
use quipu_protocol::proto::v1::RepeatedWork;
use quipu_protocol::types::{Level, LogId};
use tokio::time::Instant;

use super::probe;

const INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a request waits for the leaders of partitions. It outlasts an election.
const REQUEST_TIME: Duration = Duration::from_secs(4);

/// The root of a topic, and the index of a partition.
type Place = (Option<Id>, u32);

/// Confirms the commits in the partitions that this node leads, so that their lists stay short and
/// their logs follow the deletions of the primary.
pub(super) struct Confirmer {
    context: Context,
    /// The partitions that awaited nothing, each with its committed index at that time.
    settled: HashMap<LogId, u64>,
}

impl Confirmer {
    pub(super) fn new(context: &Context) -> Self {
        Self { context: context.clone(), settled: HashMap::new() }
    }
}

impl Task for Confirmer {
    const NAME: &'static str = "standby_results";
    const EFFECT: &'static str = "the standby keeps records that its primary has deleted";

    async fn step(&mut self) -> Result<(), Failures> {
        let context = &self.context;
        let settled = std::mem::take(&mut self.settled);
        if !context.node().state().pair().is_standby() {
            return Ok(());
        }
        let is_led = |handle: &Handle| handle.is_leader() && handle.status().is_mirror;
        let mut waiting = Vec::new();
        let mut failures = Failures::default();
        for handle in context.node().registry().select(is_led) {
            let log = handle.log();
            let index = handle.status().committed_index;
            if settled.get(&log) != Some(&index) {
                match handle.transaction_part(0).await.map(|part| part.copied) {
                    Ok(Some(copied)) if !copied.awaited.is_empty() => {
                        waiting.push((log, copied));
                        continue;
                    }
                    Ok(_) => {}
                    Err(error) => {
                        failures.add(context.partition_name(log), error);
                        continue;
                    }
                }
            }
            self.settled.insert(log, index);
        }
        if let Err(error) = confirm(context, &waiting, &mut BTreeSet::new()).await {
            failures.add("the results of transactions".to_owned(), error);
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        tick(INTERVAL).await;
        wait::for_value(self.context.node().watch_state(), |it| it.pair().is_standby()).await;
    }
}

/// Confirms all commits whose results have arrived, and returns the work that a takeover repeats.
pub(super) async fn before_failover(context: &Context, state: &State) -> Vec<RepeatedWork> {
    if !state.pair().is_standby() || state.level() < Level::SECOND {
        return Vec::new();
    }
    let mut silent = BTreeSet::new();
    let mut waiting = ask(context, mirrors(state), &mut silent).await;
    // The second round is for the commits that have waited for a witness.
    for _ in 0..2 {
        waiting.retain(|(_, copied)| !copied.awaited.is_empty());
        if let Err(error) = confirm(context, &waiting, &mut silent).await {
            tracing::warn!(%error, "the failover may repeat transactions that have their results");
        }
        waiting = ask(context, waiting.iter().map(|(log, _)| *log).collect(), &mut silent).await;
    }
    let mut repeated = BTreeMap::<_, u64>::new();
    for (log, copied) in waiting {
        let Some(topic) = topic_of(log).and_then(|(id, _)| state.topic(id)) else { continue };
        for repetition in copied.repetitions {
            if let Some(group) = repetition.group_id.and_then(|id| state.defined_groups().get(id)) {
                *repeated.entry((&group.name, &topic.name)).or_default() += repetition.records;
            }
        }
    }
    let shown = |((group, topic), records): ((&String, &String), u64)| RepeatedWork {
        group: group.clone(),
        topic: topic.clone(),
        records,
    };
    repeated.into_iter().take(NAMED_PARTITIONS_MAX).map(shown).collect()
}

/// Confirms all commits of a standby that has copied all seals of its switchover.
pub(super) async fn confirm_sealed(
    context: &Context,
    state: &State,
    call: RequestContext,
) -> Result<(), Error> {
    let logs = mirrors(state);
    let mut commands = Vec::new();
    for (log, part) in logs.iter().zip(ask_parts(context, &logs, 0, call).await) {
        let copied = part?.copied.unwrap_or_default();
        if copied.seal != state.pair().switchover.map(|switchover| switchover.token) {
            // DURABILITY: the primary has reopened, so the seals prove nothing about later commits.
            return Err(Rejection::Stale.into());
        }
        commands.extend(command_for(*log, &copied.awaited, &as_copied(&copied.awaited)));
    }
    send(context, commands, call).await
}

/// Tells each of the `waiting` partitions which of its results have arrived. Does not ask the
/// `silent` partitions, and adds those that do not answer.
async fn confirm(
    context: &Context,
    waiting: &[(LogId, CopiedPartition)],
    silent: &mut BTreeSet<LogId>,
) -> Result<(), Error> {
    let state = context.node().state();
    let mut places = BTreeMap::new();
    let mut unknown = Vec::new();
    for awaited in waiting.iter().flat_map(|(_, copied)| &copied.awaited) {
        match awaited.root.and_then(|root| state.topic_with_root(root)) {
            Some(topic) if (awaited.partition as usize) < topic.partitions.len() => {
                places.insert(topic.log_id(awaited.partition), place_of(awaited));
            }
            _ => unknown.push(*awaited),
        }
    }
    let mut copied = BTreeMap::new();
    // DURABILITY: an unknown topic can also be a new one, whose results are still missing.
    if !unknown.is_empty() && has_all_topics(context, &state).await {
        copied = as_copied(&unknown);
    }
    for (log, partition) in ask(context, places.keys().copied().collect(), silent).await {
        copied.insert(places[&log], partition.records.unwrap_or_default());
    }
    let commands = waiting.iter().filter_map(|(log, it)| command_for(*log, &it.awaited, &copied));
    send(context, commands.collect(), new_call()).await
}

/// Returns true if `state` has all topics that the primary has at this moment.
async fn has_all_topics(context: &Context, state: &State) -> bool {
    let pair = state.pair();
    if !pair.is_following() || pair.is_incomplete || pair.digest.is_empty() {
        return false;
    }
    probe(context, state).await.is_some_and(|primary| primary.digest == pair.digest)
}

/// Describes partitions as if they had copied exactly these results.
fn as_copied(results: &[AwaitedResults]) -> BTreeMap<Place, CopiedRecords> {
    let mut partitions = BTreeMap::<_, CopiedRecords>::new();
    for awaited in results {
        let copied = partitions.entry(place_of(awaited)).or_default();
        copied.end_offset = copied.end_offset.max(awaited.last_offset + 1);
    }
    partitions
}

/// Returns the command that confirms results, unless none of them has arrived.
fn command_for(
    log: LogId,
    results: &[AwaitedResults],
    copied: &BTreeMap<Place, CopiedRecords>,
) -> Option<(LogId, Command)> {
    let has_arrived = |awaited: &&AwaitedResults| {
        copied.get(&place_of(awaited)).is_some_and(|copied| has_results(copied, awaited))
    };
    let places: BTreeSet<_> = results.iter().filter(has_arrived).map(place_of).collect();
    if places.is_empty() {
        return None;
    }
    let described = |place @ (root, partition)| ResultPartition {
        root,
        partition,
        copied: copied[&place].clone(),
    };
    let partitions = places.into_iter().map(described).collect();
    Some((log, Command::ConfirmResults(ConfirmResults { partitions })))
}

async fn send(
    context: &Context,
    commands: Vec<(LogId, Command)>,
    call: RequestContext,
) -> Result<(), Error> {
    execute(context, commands, call).await.into_iter().try_for_each(|result| result.map(drop))
}

/// Returns the answers of those partitions that are mirrors, and adds the `silent` ones to the set.
async fn ask(
    context: &Context,
    mut logs: Vec<LogId>,
    silent: &mut BTreeSet<LogId>,
) -> Vec<(LogId, CopiedPartition)> {
    logs.retain(|log| !silent.contains(log));
    let mut answers = Vec::new();
    for (log, part) in logs.iter().zip(ask_parts(context, &logs, 0, new_call()).await) {
        match part {
            Ok(part) => answers.extend(part.copied.map(|copied| (*log, copied))),
            // Its results count as missing. `quipu doctor` reports a partition without a leader.
            Err(_) => drop(silent.insert(*log)),
        }
    }
    answers
}

fn mirrors(state: &State) -> Vec<LogId> {
    let topics = state.linked_topics().filter(|topic| topic.origin().is_some());
    topics.flat_map(|topic| topic.logs().map(|(log, _)| log)).collect()
}

fn place_of(awaited: &AwaitedResults) -> Place {
    (awaited.root, awaited.partition)
}

fn new_call() -> RequestContext {
    let deadline = Instant::now() + REQUEST_TIME;
    RequestContext { deadline, ..RequestContext::with_default_timeout(CallSource::INTERNAL) }
}
