//! The work of a standby's metadata leader: it adopts the primary's definitions, decides which
//! topics have caught up or diverged, and completes switchovers.

use std::collections::BTreeMap;
use std::time::Duration;

use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error, topic};
use quipu_engine::cluster::command::{
    Change, ChangeKind, CommandKind, Difference, PairEvent, Partition, SetTopicAside, SharedTopic,
    Stage, Switchover, Synchronize, Topic,
};
use quipu_engine::cluster::{Rejection, State, placement};
use quipu_engine::wait;
use quipu_protocol::proto::v1::{ClusterRole, ClusterStatus, MirrorState, MirroredPartition};
use quipu_protocol::types::{Level, NodeId};
use tokio::time::{Instant, sleep};

use super::rules::{Sides, id_of, react};
use super::status::is_pending;
use super::watch::silence;
use super::{change_pair, definitions, next_epoch};
use crate::describe::mirrors_of_standby;

/// The interval at which the last answer of the primary is checked. That costs no request.
const STEP_INTERVAL: Duration = Duration::from_millis(20);
/// The interval at which topics are checked that have not caught up.
const STAGE_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which a switchover is given up, and its increase for each partition.
const SWITCHOVER_TIME: Duration = Duration::from_secs(10);
const PARTITION_TIME: Duration = Duration::from_millis(5);
/// A topic whose partitions all lag less has caught up.
const CAUGHT_UP_MS: u64 = 2_000;

pub(super) struct Synchronizer {
    context: Context,
    /// The switchover in progress, with the time since which this node knows it.
    switchover: Option<(Switchover, Instant)>,
    stages_checked: Instant,
    /// The level at which this node has last adopted definitions. A lower one omits some of them.
    synced_level: Option<Level>,
}

impl Task for Synchronizer {
    const NAME: &'static str = "standby_sync";
    const EFFECT: &'static str =
        "the standby does not follow the topics, groups and users of its primary";

    async fn step(&mut self) -> Result<(), Failures> {
        let state = self.context.node().state();
        if !state.pair().is_following() || !self.context.node().leads_metadata() {
            self.switchover = None;
            return Ok(());
        }
        match self.advance(&state).await {
            // The next step decides again.
            Ok(()) | Err(Error::Metadata(Rejection::Stale)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn wait(&mut self) {
        sleep(STEP_INTERVAL).await;
        let states = self.context.node().watch_state();
        wait::for_value(states, |state| state.pair().is_following()).await;
    }
}

impl Synchronizer {
    pub(super) fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            switchover: None,
            stages_checked: Instant::now(),
            synced_level: None,
        }
    }

    async fn advance(&mut self, state: &State) -> Result<(), Error> {
        let pair = state.pair();
        if self.is_switchover_late(state) {
            let mirrors = mirrors_of_standby(&self.context).await;
            let token = pair.switchover.map(|it| it.token.uuid().to_string());
            let late = mirrors.iter().find(|mirror| Some(&mirror.seal) != token.as_ref());
            let partition = late.map(|mirror| format!("{}/{}", mirror.topic, mirror.partition));
            tracing::warn!(
                partition,
                "giving up the switchover, because the last changes are late"
            );
            return change_pair(&self.context, pair.version, PairEvent::Reopen(())).await.map(drop);
        }
        let Some(primary) = self.current_primary(state) else { return Ok(()) };
        if primary.digest != pair.digest || pair.is_incomplete {
            let is_exact = !pair.is_incomplete && self.synced_level.take() == Some(state.level());
            synchronize(&self.context, state, is_exact).await?;
            self.synced_level = Some(state.level());
            return Ok(());
        }
        if let Some(switchover) = pair.switchover.filter(|switchover| switchover.epoch == 0)
            && primary.role() == ClusterRole::Sealed
            && id_of(&primary.switchover_token) == Some(switchover.token)
            && has_all_seals(state, &primary, &mirrors_of_standby(&self.context).await)
        {
            super::handover::complete(&self.context, state, &primary).await?;
            let confirm = Switchover { epoch: next_epoch(pair.epoch), ..switchover };
            change_pair(&self.context, pair.version, PairEvent::Switch(confirm)).await?;
        } else if self.stages_checked.elapsed() > STAGE_INTERVAL {
            self.stages_checked = Instant::now();
            advance_stages(&self.context, state).await?;
        }
        Ok(())
    }

    /// Returns the status of the primary, if it is newer than the last change of the pair, and
    /// gives no reason for another one.
    fn current_primary(&self, state: &State) -> Option<ClusterStatus> {
        let contact = self.context.peer().contact().clone();
        if silence(&contact).is_some() || contact.version != state.pair().version {
            return None;
        }
        let peer = contact.status?;
        let cluster = self.context.node().cluster().0.into();
        let addresses = &state.peer_addresses();
        let sides = Sides { cluster, pair: state.pair(), peer: &peer, addresses };
        let is_settled = sides.mismatch().is_none() && react(&sides).is_none();
        let is_accepted = id_of(&peer.peer_id) == Some(cluster);
        (is_settled && is_accepted && peer.role() != ClusterRole::Standby).then_some(peer)
    }

    fn is_switchover_late(&mut self, state: &State) -> bool {
        // After the request for confirmation, only the primary's answer ends a switchover.
        let Some(current) = state.pair().switchover.filter(|it| it.epoch == 0) else {
            return false;
        };
        let known = self.switchover.filter(|(known, _)| *known == current);
        let (_, since) = *self.switchover.insert(known.unwrap_or((current, Instant::now())));
        since.elapsed() > SWITCHOVER_TIME + PARTITION_TIME * state.partitions() as u32
    }
}

/// Fetches the definitions of the primary, and replaces those of this standby.
async fn synchronize(context: &Context, state: &State, is_exact: bool) -> Result<(), Error> {
    let mut initial = context.node().identity().cluster.iter().flat_map(|it| &it.initial_nodes);
    let is_starting =
        initial.any(|it| state.node(NodeId(it.node)).is_none() && !state.is_removed(it.directory));
    if is_starting && state.pair().digest.is_empty() && state.partitions() == 0 {
        // The topics would receive fewer replicas than the cluster can hold.
        return Err(Error::Starting);
    }
    let (Difference { before, mut after }, target) =
        definitions::fetch(context, state, is_exact).await?;
    after.limit_to(state.level());
    let _placing = context.lock_placement().await;
    let slots = context.node().all_replica_slots();
    let default = topic::replicas_of(0, state)?;
    let place = |state: &State, topic: &SharedTopic, present: &[Partition]| {
        let replicas = (topic.replicas as usize).max(default).min(state.nodes().len());
        let missing = topic.partition_count as usize - present.len();
        placement::place(state, &slots, present, missing, replicas)
    };
    let commands = state.plan_sync(&before, &after, &target, &place).map_err(|error| {
        Error::Precondition(format!("the standby has no room for the primary's topics: {error}"))
    })?;
    for command in commands {
        context.propose(CommandKind::Synchronize(command)).await?;
    }
    Ok(())
}

/// Returns true if every partition has applied the seal of the primary's switchover.
///
/// DURABILITY: the leaders report their applied state, so a majority has stored the seals, and with
/// them all earlier records.
fn has_all_seals(state: &State, primary: &ClusterStatus, mirrored: &[MirroredPartition]) -> bool {
    let mirrors = state.topics().filter(|topic| topic.origin().is_some());
    let partitions: usize = mirrors.map(|topic| topic.partitions.len()).sum();
    let is_sealed = |mirror: &&MirroredPartition| mirror.seal == primary.switchover_token;
    mirrored.iter().filter(is_sealed).count() == partitions
}

/// Notes the topics that have caught up, and sets those aside that have diverged.
async fn advance_stages(context: &Context, state: &State) -> Result<(), Error> {
    let pending: Vec<_> = state.linked_topics().filter(|topic| is_pending(topic)).collect();
    if pending.is_empty() {
        return Ok(());
    }
    let mirrors = mirrors_of_standby(context).await;
    let by_topic: BTreeMap<_, _> =
        mirrors.chunk_by(|a, b| a.topic == b.topic).map(|all| (&all[0].topic, all)).collect();
    let mut changes = Vec::new();
    for topic in pending {
        if let Some(kind) = by_topic.get(&topic.name).and_then(|mirrors| next_stage(topic, mirrors))
        {
            if matches!(kind, ChangeKind::SetAside(_)) {
                tracing::warn!(topic = topic.name, "setting aside records that the primary lacks");
            }
            changes.push(Change { kind: Some(kind) });
        }
    }
    if changes.is_empty() {
        return Ok(());
    }
    let command = Synchronize { version: state.pair().version, changes, target: None };
    context.propose(CommandKind::Synchronize(command)).await.map(drop)
}

/// Decides about a topic that does not follow yet, once all of its partitions have been compared
/// with the primary's.
fn next_stage(topic: &Topic, mirrors: &[MirroredPartition]) -> Option<ChangeKind> {
    let is_compared = |mirror: &MirroredPartition| {
        mirror.confirmed_version == topic.role.version && mirror.state() != MirrorState::Connecting
    };
    if mirrors.len() != topic.partitions.len() || !mirrors.iter().all(is_compared) {
        return None;
    }
    let mut offsets = BTreeMap::new();
    for mirror in mirrors {
        match mirror.state() {
            MirrorState::Diverged => {
                offsets.insert(mirror.partition, mirror.diverged_offset?);
            }
            MirrorState::Live | MirrorState::Behind | MirrorState::Damaged => {}
            _ => return None,
        }
    }
    let is_damaged = mirrors.iter().any(|mirror| mirror.state() == MirrorState::Damaged);
    let is_compared = topic.origin()?.stage() == Stage::Comparing;
    if !offsets.is_empty() || (is_damaged && is_compared) {
        let set = SetTopicAside { id: topic.id, offsets, ..SetTopicAside::default() };
        return Some(ChangeKind::SetAside(set));
    }
    let is_close = |mirror: &MirroredPartition| {
        mirror.last_contact_ms.is_some() && mirror.lag_ms <= CAUGHT_UP_MS && !is_damaged
    };
    // A topic that was only compared is as complete as before, however far it lags.
    (is_compared || mirrors.iter().all(is_close)).then_some(ChangeKind::CaughtUp(topic.id))
}
