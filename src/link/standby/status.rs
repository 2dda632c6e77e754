//! Describes this cluster for its peer, and the pair for the operator.

use std::time::Duration;

use bytes::Bytes;
use quipu_api::context::pair::Contact;
use quipu_api::limits::NAMED_PARTITIONS_MAX;
use quipu_api::peer::RequestContext;
use quipu_api::topic_settings::{LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS};
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Id, PairRole, Stage, Topic};
use quipu_engine::wait;
use quipu_protocol::advice;
use quipu_protocol::proto::v1::{
    self as api, ClusterRole, ClusterStatus, DescribeStandbyResponse, Finding, MirrorState,
    MirroredPartition, StandbyState,
};
use quipu_protocol::types::text::count;
use tokio::time::{Instant, sleep};

use super::rules::{ABOUT, CHOOSE_HISTORY, Sides};
use super::watch::{connect, delay, silence};
use super::{definitions, pair_id};
use crate::describe::mirrors_of_standby;
use crate::source::PRIMARY;

/// The time after which [`watch`] answers although nothing has changed.
const WATCH_TIME: Duration = Duration::from_secs(1);
/// The minimum time between two comparisons of the status, which can be expensive.
const WATCH_PAUSE: Duration = Duration::from_millis(10);
/// The lag up to which a standby counts as in sync.
const IN_SYNC_MS: u64 = 5_000;
/// The time that the newest topics get to connect before they count as an obstacle, and the pause
/// between two checks. It must be well below the peer's time limit.
const CONNECT_WAIT: Duration = Duration::from_millis(1_500);
const CONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Returns the status of this cluster, without the digest of its definitions.
pub(super) fn own_status(context: &Context, state: &State) -> ClusterStatus {
    let pair = state.pair();
    let text = |id: Id| id.uuid().to_string();
    let cluster_id = context.node().cluster().0.to_string();
    let named = state.nodes().map(|node| &*node.cluster_name).find(|name| !name.is_empty());
    let role = match pair.role() {
        PairRole::Primary => ClusterRole::Primary,
        PairRole::Sealed => ClusterRole::Sealed,
        PairRole::Standby => ClusterRole::Standby,
    };
    let has_id = pair.id.is_some() || !pair.is_standby();
    let is_tiered = |topic: &Topic| {
        let mut limits = [LOCAL_RETENTION_MS, LOCAL_RETENTION_BYTES].into_iter();
        limits.any(|key| topic.settings.get(key).is_some_and(|limit| !limit.starts_with('-')))
    };
    let settings = state.nodes().next().map(|node| node.shared_settings.clone());
    ClusterStatus {
        name: named.unwrap_or(&cluster_id[..8]).to_owned(),
        cluster_id,
        role: role.into(),
        pair_id: if has_id { text(pair_id(context, state)) } else { String::new() },
        peer_id: pair.peer.as_ref().map_or_default(|peer| text(peer.cluster)),
        epoch: pair.epoch,
        takeovers: pair.takeovers,
        switchover_token: pair.switchover.map_or_default(|it| text(it.token)),
        switchover_epoch: pair.switchover.map_or(0, |switchover| switchover.epoch),
        sync_count: pair.sync_count,
        digest: Bytes::new(),
        skips_max: state.skips_max(),
        level: state.level().0,
        supported_level: state.level_of_nodes().0,
        finalize_after_ms: state.finalize_after_ms_of_nodes(),
        settings: settings.into_iter().flatten().collect(),
        diverged_topics: state.set_aside_topics().filter(|(_, it)| it.has_unsent()).count() as u32,
        relies_on_bucket: state.bucket().is_some() && state.topics().any(is_tiered),
        node_count: state.nodes().len() as u32,
        is_incomplete: pair.is_standby() && (!pair.is_following() || is_copying(state)),
    }
}

/// Returns true if a standby lacks definitions, or has topics that have not caught up.
fn is_copying(state: &State) -> bool {
    let pair = state.pair();
    pair.is_incomplete || pair.digest.is_empty() || state.linked_topics().any(is_pending)
}

pub(super) fn is_pending(topic: &Topic) -> bool {
    topic.origin().is_some_and(|origin| origin.stage() != Stage::Following)
}

/// Serves the peer's long poll for the status of this cluster.
pub async fn watch(
    context: &Context,
    request: api::WatchPeerRequest,
    _: RequestContext,
) -> Result<api::WatchPeerResponse, Error> {
    let deadline = Instant::now() + WATCH_TIME;
    let mut states = context.node().watch_state();
    loop {
        states.mark_unchanged();
        // DURABILITY: the peer changes its role because of this answer, so it must be current.
        let state = context.state(Freshness::Linearizable).await?;
        if state.nodes().next().is_none() {
            // A new cluster gets its role with its first node. Until then, it would pass for a
            // primary, and a new standby would follow it.
            return Err(Error::Starting);
        }
        let mut status = own_status(context, &state);
        if !state.pair().is_standby() && state.pair().peer.is_some() {
            status.digest = definitions::digest_of(context, &state);
        }
        if request.known.as_ref() != Some(&status) || Instant::now() >= deadline {
            return Ok(api::WatchPeerResponse { status: Some(status) });
        }
        sleep(WATCH_PAUSE).await;
        wait::until(deadline, states.changed()).await;
    }
}

/// Describes the pair.
pub async fn describe(
    context: &Context,
    request: api::DescribeStandbyRequest,
    _: RequestContext,
) -> Result<DescribeStandbyResponse, Error> {
    if !request.is_brief {
        context.try_catch_up().await;
    }
    let state = context.local_state()?;
    let mut response = DescribeStandbyResponse {
        cluster: Some(own_status(context, &state)),
        is_serving: context.check_primary(&state).is_ok(),
        ..DescribeStandbyResponse::default()
    };
    let addresses = state.peer_addresses();
    if request.is_brief || addresses.is_empty() {
        return Ok(response);
    }
    let contact = context.peer().contact().clone();
    response.silent_ms = silence(&contact).map(|silence| silence.as_millis() as u64);
    response.peer = contact.status.clone().or_else(|| {
        let peer = state.pair().peer.as_ref()?;
        let cluster_id = peer.cluster.uuid().to_string();
        Some(ClusterStatus { cluster_id, name: peer.name.clone(), ..ClusterStatus::default() })
    });
    response.set_state(StandbyState::Behind);
    if let Some(stop) = stop_of(context, &state, &contact) {
        response.set_state(StandbyState::Stopped);
        response.obstacles.push(stop);
    } else if response.silent_ms.is_some() {
        response.obstacles.push(unreachable(&response, &addresses, &contact));
    }
    if state.pair().is_standby() {
        describe_standby(context, &state, &mut response).await;
    } else if response.obstacles.is_empty() {
        ask_standby(context, &state, &mut response).await;
    }
    Ok(response)
}

/// Returns the reason why the pair does not work until an operator intervenes.
pub(super) fn stop_of(context: &Context, state: &State, contact: &Contact) -> Option<Finding> {
    let pair = state.pair();
    if !pair.stop_reason.is_empty() {
        let what = format!("the standby has stopped, because {}", pair.stop_reason);
        return Some(Finding::problem(ABOUT, what, CHOOSE_HISTORY));
    }
    if let Some(link) = state.links().next() {
        let what = "a cluster with links cannot have a standby";
        let remedy = advice!(
            "run `quipu link delete {name} --detach`, or remove standby.peer",
            name = link.name
        );
        return Some(Finding::problem(ABOUT, what, remedy));
    }
    let cluster = context.node().cluster().0.into();
    Sides { cluster, pair, peer: contact.status.as_ref()?, addresses: &[] }.mismatch()
}

fn unreachable(pair: &DescribeStandbyResponse, addresses: &[String], contact: &Contact) -> Finding {
    let name = pair.peer.as_ref().map_or("the other cluster", |peer| &peer.name);
    let what = format!("{name} does not answer at {}: {}", addresses.join(", "), contact.error);
    let check = "check that it runs with the same cluster.key, and that standby.peer is right";
    // The primary shows the findings of its standby, so they name the cluster.
    let own = pair.cluster.as_ref().map_or("", |cluster| &cluster.name);
    if pair.is_serving {
        let remedy =
            format!("{check}; if it is gone for good, run `quipu standby detach` in {own}");
        return Finding::problem(ABOUT, what, remedy);
    }
    let remedy = format!("{check}; if it is lost, run `quipu standby failover` in {own}");
    Finding::problem(ABOUT, format!("{own} serves no applications, and {what}"), remedy)
}

/// Completes the description in a primary with what its standby knows.
async fn ask_standby(context: &Context, state: &State, response: &mut DescribeStandbyResponse) {
    if response.peer.as_ref().is_none_or(|peer| peer.role() != ClusterRole::Standby) {
        let what = "the other cluster is not a standby yet";
        response.obstacles.push(Finding::problem(ABOUT, what, "it yields within seconds"));
        return;
    }
    let asked =
        async { connect(context, state)?.call(api::DescribeStandbyRequest::default()).await };
    match asked.await {
        Ok(standby) => {
            response.state = standby.state;
            response.obstacles = standby.obstacles;
            response.lag_ms = standby.lag_ms;
            response.lag_records = standby.lag_records;
            response.incomplete_topics = standby.incomplete_topics;
        }
        Err(error) => {
            let what = format!("the standby does not describe itself: {error}");
            response.obstacles.push(Finding::problem(ABOUT, what, "run `quipu doctor` there"));
        }
    }
}

/// Adds the lag of this standby, and what keeps it from taking over.
async fn describe_standby(
    context: &Context,
    state: &State,
    response: &mut DescribeStandbyResponse,
) {
    let wait = if response.obstacles.is_empty() { CONNECT_WAIT } else { Duration::ZERO };
    let (mirrored, partitions) = connected_mirrors(context, state, Instant::now() + wait).await;
    let mirrors = || state.topics().filter_map(|topic| Some((topic, topic.origin()?)));
    let contact = context.peer().contact().clone();
    // A node that has restarted does not know when the standby last heard from its primary.
    let is_known = contact.status.is_some() && response.state() != StandbyState::Stopped;
    if mirrored.len() == partitions && state.pair().is_following() && is_known {
        let lag_ms = mirrored.iter().map(|mirror| mirror.lag_ms).max().unwrap_or(0);
        response.lag_ms = Some(lag_ms.max(delay(&contact).as_millis() as u64));
        if mirrored.iter().all(|mirror| mirror.last_contact_ms.is_some()) {
            response.lag_records =
                Some(mirrored.iter().map(lag_records).fold(0, u64::saturating_add));
        }
    }
    let copying = mirrors().filter(|(_, origin)| origin.stage() == Stage::Incomplete);
    response.incomplete_topics =
        copying.map(|(topic, _)| topic.name.clone()).take(NAMED_PARTITIONS_MAX).collect();
    if !response.obstacles.is_empty() {
        return;
    }
    let (Some(own), Some(peer)) = (&response.cluster, &response.peer) else { return };
    let differences = differences(state, own, peer);
    match delay_of(state, response, &mirrored) {
        Some(delay) => response.obstacles.push(delay),
        None => response.set_state(StandbyState::InSync),
    }
    response.obstacles.extend(differences);
}

/// Returns the mirrors of the partitions that `state` has, and the number of these partitions.
///
/// While applications create and delete topics, some partition is always connecting or gone. So
/// this waits until `deadline` for these partitions, and ignores those that come or go meanwhile.
async fn connected_mirrors(
    context: &Context,
    state: &State,
    deadline: Instant,
) -> (Vec<MirroredPartition>, usize) {
    loop {
        let mut mirrored = mirrors_of_standby(context).await;
        let newest = context.node().state();
        let remains = |topic: &&Topic| topic.origin().is_some() && newest.topic(topic.id).is_some();
        mirrored.retain(|mirror| {
            let topic = state.topic_named(&mirror.topic).filter(remains);
            topic.is_some_and(|topic| (mirror.partition as usize) < topic.partitions.len())
        });
        let partitions = state.topics().filter(remains).map(|topic| topic.partitions.len()).sum();
        let running = mirrored.iter().filter(|mirror| is_following(mirror)).count();
        if running == partitions || Instant::now() >= deadline {
            return (mirrored, partitions);
        }
        sleep(CONNECT_PAUSE).await;
    }
}

/// Returns true if a mirror runs, or is new. Until it has connected, its lag grows.
fn is_following(mirror: &MirroredPartition) -> bool {
    let is_new = mirror.end_offset == 0 && mirror.error.is_none() && mirror.lag_ms <= IN_SYNC_MS;
    is_running(mirror.state()) || is_new
}

fn is_running(mirror: MirrorState) -> bool {
    matches!(mirror, MirrorState::Live | MirrorState::Behind)
}

pub(super) fn lag_records(mirror: &MirroredPartition) -> u64 {
    mirror.lag()
}

/// Returns the reason why a standby that reaches its peer is not in sync.
fn delay_of(
    state: &State,
    pair: &DescribeStandbyResponse,
    mirrored: &[MirroredPartition],
) -> Option<Finding> {
    let (own, peer) = (pair.cluster.as_ref()?, pair.peer.as_ref()?);
    let problem = |what: String, remedy: &str| Some(Finding::problem(ABOUT, what, remedy));
    let wait = "wait, and run `quipu doctor` in both clusters if this lasts";
    if peer.role() == ClusterRole::Standby {
        let remedy = "after a fence, or if a switchover does not complete, run `quipu standby \
                      failover` in the one that had the newest data";
        return problem("neither cluster is the primary".to_owned(), remedy);
    }
    if peer.peer_id != own.cluster_id {
        let what = format!("{} has not accepted {} as its standby", peer.name, own.name);
        return problem(
            what,
            "set standby.peer there, too; `quipu standby status` there shows more",
        );
    }
    if state.pair().is_incomplete || state.pair().digest.is_empty() {
        return problem("the standby has not received all definitions yet".to_owned(), wait);
    }
    let pending: Vec<_> = state.topics().filter(|topic| is_pending(topic)).collect();
    if let Some(first) = pending.first() {
        let topics = count(pending.len() as u64, "topic");
        let mut what = format!("the standby is still copying {topics}, like {}", first.name);
        let mut of_first = mirrored.iter().filter(|mirror| mirror.topic == first.name);
        if let Some(error) = of_first.find_map(|mirror| mirror.error.as_ref()) {
            what += &format!(": {}", error.message);
        }
        return problem(what, wait);
    }
    if let Some(mirror) = mirrored.iter().find(|mirror| !is_following(mirror)) {
        let cause = mirror.error.as_ref().map_or("it is connecting", |error| &error.message);
        return problem(
            format!("{}/{} is not copied: {cause}", mirror.topic, mirror.partition),
            wait,
        );
    }
    match pair.lag_ms {
        None => problem("some partitions of the standby have no leader".to_owned(), wait),
        Some(lag_ms) if lag_ms > IN_SYNC_MS => {
            let what = format!("the standby is {} s behind", lag_ms / 1_000);
            problem(what, "check the bandwidth between the clusters, and the standby's disks")
        }
        Some(_) => None,
    }
}

/// Returns the differences with which applications would fail after a takeover.
pub(super) fn differences(
    state: &State,
    own: &ClusterStatus,
    peer: &ClusterStatus,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (key, here) in &own.settings {
        // During an upgrade, the version of the peer may not have this setting yet.
        if let Some(there) = peer.settings.get(key)
            && here != there
        {
            let what = format!("{key} is {here:?} in {}, but {there:?} in {}", own.name, peer.name);
            findings.push(Finding::problem(ABOUT, what, "give both clusters the same setting"));
        }
    }
    if own.level != peer.level {
        let (earlier, later) = if own.level < peer.level { (own, peer) } else { (peer, own) };
        let what = format!("{} has finalized an upgrade, but {} has not", later.name, earlier.name);
        let remedy = format!("upgrade {}, and run `quipu cluster finalize` there", earlier.name);
        findings.push(Finding::problem(ABOUT, what, remedy));
    }
    if peer.relies_on_bucket && state.bucket().is_none() {
        let what = "the primary keeps older records only in a bucket, but the standby has none";
        let remedy = "give the standby a bucket of its own with `quipu backup set`";
        findings.push(Finding::problem(ABOUT, what, remedy));
    }
    findings
}

/// The values of the standby's metrics on this node.
#[derive(Debug, Clone)]
pub struct Gauges {
    pub name: String,
    pub is_primary: bool,
    pub is_stopped: bool,
    /// False if this node knows of an obstacle to a switchover.
    pub is_ready: bool,
    pub lag: Duration,
    pub diverged_topics: u32,
}

/// Returns the values of the metrics, or `None` if the cluster belongs to no pair.
pub fn gauges(context: &Context, state: &State) -> Option<Gauges> {
    if state.peer_addresses().is_empty() {
        return None;
    }
    let contact = context.peer().contact().clone();
    let own = own_status(context, state);
    let is_stopped = stop_of(context, state, &contact).is_some();
    let mut lag = silence(&contact).unwrap_or_default();
    let mut is_ready = !is_stopped && silence(&contact).is_none();
    for (_, mirror) in context.mirrors().all().into_iter().filter(|(_, it)| it.link == PRIMARY) {
        lag = lag.max(Duration::from_millis(mirror.lag_ms()));
        // A new partition, and one that the primary has just deleted, only lag for a moment.
        is_ready &= mirror.lag_ms() <= IN_SYNC_MS;
        is_ready &= is_running(mirror.state())
            || matches!(mirror.state(), MirrorState::Connecting | MirrorState::OriginDeleted);
    }
    is_ready &= contact.status.is_some_and(|peer| {
        (peer.role() == ClusterRole::Standby) != state.pair().is_standby()
            && peer.peer_id == own.cluster_id
            && !(own.is_incomplete || peer.is_incomplete)
            && differences(state, &own, &peer).is_empty()
    });
    let is_primary = context.check_primary(state).is_ok();
    let ClusterStatus { name, diverged_topics, .. } = own;
    Some(Gauges { name, is_primary, is_stopped, is_ready, lag, diverged_topics })
}
