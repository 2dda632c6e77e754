//! Hand-overs: topics move to the cluster that has copied them.
//!
//! 1. The origin seals the topics: their producers wait. If nothing else happens within
//!    [`SEAL_TIMEOUT`], it accepts records again by itself.
//! 2. A seal is an entry of the partition's log and is copied like any other. A copy with the seal
//!    has every acknowledged record.
//! 3. When all partitions have their seals, this cluster asks the origin to confirm the new owner.
//!    From then on, the origin does not accept records again by itself.
//! 4. After its answer, one metadata command opens all topics here.
//!
//! So if the connection breaks, one of the two clusters continues, except if it breaks after the
//! origin has confirmed and before its answer is here. No protocol can avoid such a moment: one of
//! the two always sends the last message without knowing whether it arrives.
//!
//! The leader of the metadata takes the steps, so a hand-over continues if a node fails.
//!
//! # Invariants
//! * A planned move requires the copy to contain every record that a group still needs and the
//!   origin still stores, so that no group skips records.
//! * A planned move adopts the settings of the sealed topics, because an outdated retention setting
//!   could delete records.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quipu_api::peer::RequestContext;
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error, Freshness};
use quipu_client::{Client, ClientConfig, OffsetSpec};
use quipu_engine::cluster::command::{CommandKind, HandOver, HandOverPhase, Id, Link, MovingTopic};
use quipu_engine::cluster::{Rejection, State};
use quipu_protocol::proto::v1::{self as api, MirroredPartition};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::follow::{follow_groups, follow_topic};
use super::partner::{Origin, client_config, connect, is_refusal, unreachable};
use super::rules::{
    self, command_for, has_all_partitions, lost_by_move, next_command, release, request_of,
    sealed_topics, step_of,
};
use super::{describe, wait_for_change};

/// Time after which the origin accepts records again if the other cluster has not taken over.
const SEAL_TIMEOUT: Duration = Duration::from_secs(8);
/// Time after which the cluster that takes over gives up, unless it has all seals by then.
const TIMEOUT: Duration = Duration::from_secs(6);
/// Time limit for the answer of a cluster that an operator considers lost.
const OWNER_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval of the steps of a hand-over, and time limit of its requests to the origin.
const STEP_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Continues hand-overs while this node leads the metadata.
pub struct HandOvers {
    context: Context,
    states: watch::Receiver<Arc<State>>,
    /// The time since which this node knows each running hand-over.
    started: HashMap<HandOver, Instant>,
    /// The time since which this node knows each seal, by its topic and its token.
    sealed: HashMap<(Id, Id), Instant>,
}

impl HandOvers {
    pub fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            states: context.node().watch_state(),
            started: HashMap::new(),
            sealed: HashMap::new(),
        }
    }

    /// Accepts records again for topics that another cluster has not taken over in time.
    async fn release_seals(&mut self, state: &State) -> Failures {
        let current: HashSet<_> = sealed_topics(state).collect();
        self.sealed.retain(|seal, _| current.contains(seal));
        let mut failures = Failures::default();
        for (topic, token) in current {
            let since = self.sealed.entry((topic, token)).or_insert_with(Instant::now);
            if since.elapsed() > SEAL_TIMEOUT {
                tracing::warn!(
                    topic = %topic.uuid(),
                    "the other cluster has not taken over a topic"
                );
                failures.merge(self.context.propose(release(topic, token)).await.map(drop));
            }
        }
        failures
    }
}

impl Task for HandOvers {
    const NAME: &'static str = "link_hand_overs";
    const EFFECT: &'static str = "topics that move between clusters accept no records";

    /// Does both sides of hand-overs, if this node leads the metadata. As the origin, releases
    /// seals that are too old. As the new owner, takes the next step of each running hand-over.
    async fn step(&mut self) -> Result<(), Failures> {
        let state = self.states.borrow_and_update().clone();
        if !self.context.node().leads_metadata() {
            // The time limits begin again if this node becomes the leader later.
            self.started.clear();
            self.sealed.clear();
            return Ok(());
        }
        let mut failures = self.release_seals(&state).await;
        let pending: Vec<_> = state
            .links()
            .flat_map(|link| link.hand_overs.iter().map(move |hand_over| (link, hand_over)))
            .collect();
        self.started.retain(|hand_over, _| pending.iter().any(|(_, other)| *other == hand_over));
        let context = &self.context;
        let mut steps = Vec::new();
        for (link, hand_over) in pending {
            let since = *self.started.entry(hand_over.clone()).or_insert_with(Instant::now);
            steps.push(async move {
                let subject = || format!("link {}", link.name);
                let config = client_config(&link.servers, link.access.as_ref());
                let config = ClientConfig { timeout: REQUEST_TIMEOUT, ..config };
                let client =
                    Client::new(config).map_err(|error| Failures::about(subject(), error))?;
                let advanced = advance(context, &client, link, hand_over, since).await;
                advanced.map_err(|error| Failures::about(subject(), error))
            });
        }
        for advanced in join_all(steps).await {
            failures.merge(advanced);
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        if self.started.is_empty() {
            wait_for_change(&mut self.states).await;
        } else {
            sleep(STEP_INTERVAL).await;
        }
    }
}

/// Takes the next step of a hand-over that began at `started`. Must be called until it has ended.
///
/// # Errors
/// The reason why the step has to be repeated.
async fn advance(
    context: &Context,
    client: &Client,
    link: &Link,
    hand_over: &HandOver,
    started: Instant,
) -> Result<(), Error> {
    let state = context.local_state()?;
    let cluster = context.node().cluster().0;
    let request = request_of(hand_over, step_of(hand_over), cluster, &state);
    let response = client.hand_over(request).await;
    // `None` if the origin has not answered, or has answered with an error.
    let accepted = response.as_ref().ok().copied();
    let is_sealed = hand_over.phase() == HandOverPhase::Sealing && accepted == Some(true);
    let is_late = started.elapsed() > TIMEOUT;
    let copies = if is_sealed {
        state_of_copies(context, client, link, hand_over, &state).await
    } else {
        Ok(Copies::Incomplete)
    };
    let copies = match copies {
        Ok(copies) => copies,
        // A lasting error must not keep a late hand-over from being aborted.
        Err(_) if is_late => Copies::Incomplete,
        Err(error) => return Err(error),
    };
    // Waiting does not bring back deleted records.
    let is_over = is_late || copies == Copies::LackNeeded;
    match next_command(link, hand_over, accepted, copies == Copies::Complete, is_over) {
        Some(command) => {
            if matches!(command, CommandKind::OpenMirrors(_)) {
                let phase = hand_over.phase();
                assert!(
                    phase == HandOverPhase::Confirming && accepted == Some(true),
                    "the copies would accept records in phase {phase:?}, answer {accepted:?}"
                );
            }
            context.propose(command).await.map(drop)
        }
        None => response.map(drop).map_err(|error| unreachable(&link.servers, &error)),
    }
}

/// The state of copies whose origin is sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Copies {
    /// A partition of the origin has no copy yet, or its copy lacks the seal.
    Incomplete,
    /// A group of the origin needs records that this cluster has deleted.
    LackNeeded,
    /// This cluster has all partitions of the topics with the seals of their origin, and the groups
    /// that read them.
    Complete,
}

/// Checks whether this cluster can take over. Also adopts the origin's current groups and settings.
async fn state_of_copies(
    context: &Context,
    client: &Client,
    link: &Link,
    hand_over: &HandOver,
    state: &State,
) -> Result<Copies, Error> {
    let copies = describe::copies_of_all_nodes(context, &link.name).await?;
    if !has_all_seals(&copies, hand_over, state) {
        return Ok(Copies::Incomplete);
    }
    // Partitions and groups can have been created since the last comparison.
    let origin = Origin::of(client).await.map_err(|error| unreachable(&link.servers, &error))?;
    // The address can belong to another cluster by now, whose groups must not replace ours.
    origin.check(link)?;
    follow_groups(context, link, &origin).await?;
    if !hand_over.may_skip_records
        && find_lost(state, link, &copies, &hand_over.topics).await?.is_some()
    {
        return Ok(Copies::LackNeeded);
    }
    if !has_all_partitions(state, hand_over, &origin.topics) {
        return Ok(Copies::Incomplete);
    }
    // DURABILITY: with an outdated retention, this cluster would delete records too early.
    for moving in &hand_over.topics {
        if let Some(topic) = rules::find(&origin.topics, moving.origin) {
            follow_topic(context, link, topic, &origin).await?;
        }
    }
    Ok(Copies::Complete)
}

/// Describes the first records that a group needs in one of these topics, that the origin has, and
/// that this cluster has deleted. Returns `None` if there are none.
pub(super) async fn find_lost(
    state: &State,
    link: &Link,
    copies: &[MirroredPartition],
    topics: &[MovingTopic],
) -> Result<Option<String>, Error> {
    for copy in copies {
        let Some(local) = state.topic_named(&copy.topic) else { continue };
        if !topics.iter().any(|moving| moving.id == local.id) {
            continue;
        }
        let Some(skipped) = &copy.skipped else { continue };
        // The move loses only those of the skipped records that the origin still has.
        let client = connect(link)?;
        let topic = link.original_name(&copy.topic);
        let partitions = vec![copy.partition];
        let starts = client.list_offsets(topic, partitions, OffsetSpec::Earliest).await;
        let starts = starts.map_err(|error| unreachable(&link.servers, &error))?;
        let start = starts.first().map_or(0, |start| start.offset);
        let lost = lost_by_move(skipped, start);
        if lost > 0 {
            return Ok(Some(format!(
                "in {}/{}, group {:?} has not read {lost} records that only the other cluster \
                 still has; wait until it has read them there, or add `--force` to skip them",
                copy.topic, copy.partition, skipped.group
            )));
        }
    }
    Ok(None)
}

/// Returns true if every partition of the topics has applied the seal of its origin.
///
/// DURABILITY: the leaders return their applied state, so a majority has the seals on disk, and
/// with them all records before.
fn has_all_seals(copies: &[MirroredPartition], hand_over: &HandOver, state: &State) -> bool {
    let mut seals = HashMap::new();
    for copy in copies {
        let Some(topic) = state.topic_named(&copy.topic) else { continue };
        // The text is empty while the copy has no seal.
        let Ok(seal) = Uuid::try_parse(&copy.seal) else { continue };
        seals.insert(topic.log_id(copy.partition), seal);
    }
    rules::has_all_seals(state, hand_over, |log| seals.get(&log).copied())
}

/// Serves the request of another cluster that takes over topics, or of an operator who opens them.
pub async fn respond(
    context: &Context,
    request: api::HandOverRequest,
    _: RequestContext,
) -> Result<api::HandOverResponse, Error> {
    let state = context.state(Freshness::SinceStart).await?;
    if request.step() == api::HandOverStep::Reopen {
        check_owners_are_lost(&state, &request).await?;
    }
    let mut command = command_for(&state, &request)?;
    if request.step() == api::HandOverStep::Reopen
        && let Some(CommandKind::ChangeRoles(roles)) = &mut command
    {
        // DURABILITY: the lost owner may have skipped once itself, without telling this cluster.
        roles.skips = 2;
    }
    let accepted = match command {
        None => true,
        Some(command) => match context.propose(command).await {
            Ok(_) => true,
            // The request does not apply to the current role, for example because it is late.
            Err(Error::Metadata(Rejection::Stale)) => false,
            Err(error) => return Err(error),
        },
    };
    Ok(api::HandOverResponse { accepted })
}

/// Checks that the owners of the topics in a request are lost.
///
/// DURABILITY: otherwise, a topic would have two owners for a moment, and the records that the
/// other one accepts would be missing here.
async fn check_owners_are_lost(state: &State, request: &api::HandOverRequest) -> Result<(), Error> {
    for moving in &request.topics {
        let id = Uuid::try_parse(&moving.topic_id).unwrap_or_default();
        let Some(topic) = state.topic(id.into()) else { continue };
        let Some(owner) = topic.remote_owner() else { continue };
        let Some(cluster) = state.cluster(owner.cluster) else { continue };
        let link = state.links().find(|link| link.cluster == cluster.id);
        let access = link.and_then(|link| link.access.as_ref());
        let config = client_config(&cluster.servers, access);
        let config = ClientConfig { timeout: OWNER_TIMEOUT, ..config };
        let Ok(client) = Client::new(config) else { continue };
        let is_owner = match Origin::of(&client).await {
            Ok(other) => rules::owns(&other.topics, owner.topic),
            // A cluster that refuses the request is running, and can still be the owner.
            Err(error) => is_refusal(&error),
        };
        if is_owner {
            let servers = cluster.servers.join(", ");
            return Err(Error::Precondition(format!(
                "{} belongs to the cluster at {servers}, which answers; to move it here, create a \
                 link to that cluster and run `quipu link promote`",
                topic.name
            )));
        }
    }
    Ok(())
}
