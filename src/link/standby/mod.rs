//! The standby: a second cluster that follows everything in its primary, and can take over.
//!
//! This file serves the operator's commands. `engine/cluster/pair.rs` has the roles.
//!
//! | file | purpose |
//! |---|---|
//! | `rules` | how each cluster reacts to the status of the other; no I/O |
//! | `watch` | asks for that status, and applies the reaction |
//! | `status` | this cluster's status for its peer, and the pair's for the operator |
//! | `addresses` | learns the addresses of the peer's nodes |
//! | `definitions` | transfers the topics, groups and users of the primary |
//! | `sync` | a standby adopts definitions, compares its topics, and completes switchovers |
//! | `handover` | a standby takes the writers of its sealed primary |
//! | `results` | confirms that the results of copied commits have arrived |
//! | `diverged` | lists and resends the records that a failover has left behind |

mod addresses;
pub mod definitions;
pub mod diverged;
mod handover;
mod results;
mod rules;
pub mod status;
mod sync;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use quipu_api::convert::OffsetSpec;
use quipu_api::error::NotPrimary;
use quipu_api::limits::NAMED_PARTITIONS_MAX;
use quipu_api::peer::RequestContext;
use quipu_api::progress::buffered;
use quipu_api::progress::partitions::{GroupPartition, partitions_of};
use quipu_api::read::offsets::look_up;
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::command::{
    ChangePair, CommandKind, Id, PairEvent, PairRole, Stage, Switchover, TakeOver,
};
use quipu_engine::cluster::{CommandResult, Rejection, State};
use quipu_engine::wait;
use quipu_protocol::proto::v1::{self as api, ClusterRole, DescribeStandbyResponse, StandbyState};
use quipu_protocol::skips;
use quipu_protocol::types::now_ms;
use quipu_protocol::types::text::count;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use self::rules::Sides;
use crate::source::unreachable;

/// The time for which a switchover waits until the standby is ready, because an election or a new
/// topic delays it for a moment.
const READY_WAIT: Duration = Duration::from_secs(10);
/// The time for which a failover looks for open transactions.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which a fence and the preview of a failover wait for an answer of the peer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The age of the last measurement up to which a mirror reports no lag.
const LAG_PRECISION_MS: u64 = 2_000;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Returns the id by which links know this cluster. It survives a takeover.
pub(crate) fn pair_id(context: &Context, state: &State) -> Id {
    state.pair().id.unwrap_or(context.node().cluster().0.into())
}

/// Returns the epoch of a takeover that happens now. It follows the clock, so that of two failovers
/// which know nothing of each other, the later one wins.
fn next_epoch(previous: u64) -> u64 {
    now_ms().unsigned_abs().max(previous + 1)
}

async fn change_pair(
    context: &Context,
    version: u64,
    event: PairEvent,
) -> Result<CommandResult, Error> {
    let text = match &event {
        PairEvent::Seal(_) => "pausing for a switchover",
        PairEvent::Reopen(()) => "the switchover has ended without a new primary",
        PairEvent::Yield(_) | PairEvent::Follow(_) => "this cluster is the standby now",
        PairEvent::TakeOver(_) => "this cluster is the primary now",
        PairEvent::Stop(_) => "the standby has stopped, because its primary has lost data",
        PairEvent::Detach(_) => "this cluster has left its pair",
        PairEvent::Meet(_) | PairEvent::Switch(_) | PairEvent::CountSync(()) => "",
    };
    let change = ChangePair { version, event: Some(event) };
    let result = context.propose(CommandKind::ChangePair(change)).await?;
    if !text.is_empty() {
        tracing::info!("{text}");
    }
    Ok(result)
}

/// Applies the event that `decide` returns for the newest state. Decides again if the pair changes
/// in between.
async fn change_newest(
    context: &Context,
    call: RequestContext,
    decide: impl Fn(&State) -> Result<PairEvent, Error>,
) -> Result<(), Error> {
    loop {
        let state = context.state(Freshness::Linearizable).await?;
        match change_pair(context, state.pair().version, decide(&state)?).await {
            Err(Error::Metadata(Rejection::Stale)) if Instant::now() < call.deadline => {}
            changed => return changed.map(drop),
        }
    }
}

async fn describe(
    context: &Context,
    call: RequestContext,
) -> Result<DescribeStandbyResponse, Error> {
    let described = status::describe(context, api::DescribeStandbyRequest::default(), call).await?;
    if described.state() == StandbyState::Unspecified && described.is_serving {
        let text = "this cluster has no standby; see `quipu standby --help`";
        return Err(Error::Precondition(text.to_owned()));
    }
    Ok(described)
}

/// Makes this standby the primary, in agreement with the present one.
pub async fn switch_over(
    context: &Context,
    _: api::SwitchoverRequest,
    call: RequestContext,
) -> Result<api::SwitchoverResponse, Error> {
    let Some(token) = begin_switchover(context, call).await? else {
        return Ok(api::SwitchoverResponse::default());
    };
    let began = Instant::now();
    let is_over =
        |state: &Arc<State>| state.pair().switchover.is_none_or(|current| current.token != token);
    // The leader of the metadata takes the steps, so the switchover outlives this call.
    wait::until(call.deadline, wait::for_value(context.node().watch_state(), is_over)).await;
    let state = context.local_state()?;
    if !state.pair().is_standby() {
        return Ok(api::SwitchoverResponse { pause_ms: began.elapsed().as_millis() as u64 });
    }
    if !is_over(&state) {
        // A repeated call waits for the same switchover.
        return Err(Error::OutcomeUnknown);
    }
    let text = "the switchover was given up, because the last records did not arrive in time; the \
                primary continues, and `quipu standby status` shows what delays the standby";
    Err(Error::Precondition(text.to_owned()))
}

/// Returns the token of the switchover in progress, and begins one if there is none. Returns `None`
/// in the primary.
async fn begin_switchover(context: &Context, call: RequestContext) -> Result<Option<Id>, Error> {
    let deadline = Instant::now() + READY_WAIT.min(call.time_left() / 2);
    loop {
        let state = context.state(Freshness::Linearizable).await?;
        let pair = state.pair();
        if pair.is_standby()
            && let Some(switchover) = pair.switchover
        {
            return Ok(Some(switchover.token));
        }
        let described = describe(context, call).await?;
        if !pair.is_standby() {
            return Ok(None);
        }
        let Some(obstacle) = described.obstacles.first() else {
            let switchover = Switchover { token: Uuid::new_v4().into(), epoch: 0 };
            let begin = |state: &State| match state.pair().switchover {
                None if state.pair().is_following() => Ok(PairEvent::Switch(switchover)),
                _ => Err(Error::NotReady("the role of the cluster has just changed")),
            };
            change_newest(context, call, begin).await?;
            return Ok(Some(switchover.token));
        };
        if described.state() == StandbyState::Stopped || Instant::now() > deadline {
            let api::Finding { what, remedy, .. } = obstacle;
            return Err(Error::Precondition(format!("the standby is not ready: {what}; {remedy}")));
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Makes this cluster the primary, whatever its peer does.
pub async fn fail_over(
    context: &Context,
    request: api::FailoverRequest,
    call: RequestContext,
) -> Result<api::FailoverResponse, Error> {
    let state = context.state(Freshness::Linearizable).await?;
    let (before, aborted_partitions) =
        tokio::join!(describe(context, call), open_transactions(context, &state, call));
    let mut before = before?;
    // The peer may have failed too recently to count as silent.
    let unheard_ms = context.peer().contact().answered.elapsed().as_millis() as u64;
    before.lag_ms = before.lag_ms.map(|lag_ms| lag_ms.max(unheard_ms));
    let copied_until_ms =
        before.lag_ms.map(|lag_ms| now_ms().saturating_sub_unsigned(lag_ms + LAG_PRECISION_MS));
    if request.validate_only && before.silent_ms.is_none() && probe(context, &state).await.is_none()
    {
        before.silent_ms = Some(unheard_ms);
    }
    let peer = before.peer.clone().unwrap_or_default();
    let is_followed = before.silent_ms.is_none() && peer.role() == ClusterRole::Standby;
    if before.is_serving && is_followed {
        return Err(Error::Precondition(format!(
            "this cluster is the primary already; to let {} take over, run the command there",
            peer.name
        )));
    }
    if !request.is_partial {
        check_complete(&state, is_followed && peer.pair_id.is_empty())?;
    }
    let repeated_work = results::before_failover(context, &state).await;
    if !request.validate_only {
        let take_over = |state: &State| {
            let id = pair_id(context, state);
            let epoch = next_epoch(state.pair().epoch.max(peer.epoch));
            Ok(PairEvent::TakeOver(TakeOver { id, epoch, skips: skips_for(state, &before) }))
        };
        change_newest(context, call, take_over).await?;
        // The other nodes learn from this one that they may serve.
        context.confirm_role();
    }
    let mut differences = Vec::new();
    if let Some(own) = &before.cluster
        && peer.role() != ClusterRole::Unspecified
    {
        differences = status::differences(&state, own, &peer);
    }
    Ok(api::FailoverResponse {
        before: Some(before),
        aborted_partitions,
        copied_until_ms,
        differences,
        repeated_work,
    })
}

/// Returns the present status of the peer, if it answers quickly.
async fn probe(context: &Context, state: &State) -> Option<api::ClusterStatus> {
    let asked = async { watch::ask(&watch::connect(context, state)?, None).await };
    timeout(PROBE_TIMEOUT, asked).await.ok()?.ok()
}

/// Makes this primary a standby, although it cannot reach its peer.
pub async fn fence(
    context: &Context,
    request: api::FencePrimaryRequest,
    call: RequestContext,
) -> Result<api::FencePrimaryResponse, Error> {
    let state = context.state(Freshness::Linearizable).await?;
    let peer = probe(context, &state).await;
    let decide = |state: &State| {
        rules::fence(state.pair(), peer.as_ref())
            .map_err(|text| Error::Precondition(text.to_owned()))
    };
    if state.pair().is_standby() {
        return Ok(api::FencePrimaryResponse {});
    }
    if request.validate_only {
        decide(&state)?;
    } else {
        change_newest(context, call, decide).await?;
    }
    Ok(api::FencePrimaryResponse {})
}

/// Fails if a standby lacks more than the last changes of its primary. `is_peer_new` is true if the
/// other cluster has no data.
fn check_complete(state: &State, is_peer_new: bool) -> Result<(), Error> {
    let pair = state.pair();
    let copying =
        state.topics().filter(|it| it.origin().is_some_and(|it| it.stage() == Stage::Incomplete));
    let copying: Vec<_> = copying.map(|topic| &*topic.name).collect();
    let lack = if !copying.is_empty() {
        let named = &copying[..copying.len().min(20)];
        let topics = count(copying.len() as u64, "topic");
        format!("the standby is still copying {topics} ({})", named.join(", "))
    } else if pair.is_incomplete && !(is_peer_new && pair.peer.is_none()) {
        "the standby has not received all topics, groups and users".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::Precondition(format!("{lack}; add `--partial` to take over without the rest")))
}

/// Returns the number of skips that pass all offsets which the peer may have assigned.
fn skips_for(state: &State, pair: &DescribeStandbyResponse) -> u64 {
    // DURABILITY: a cluster that does not follow its peer may have missed a failover of the peer.
    let is_following = state.pair().is_following() && !state.pair().digest.is_empty();
    skips::needed_for(pair.lag_records.unwrap_or(0)) + u64::from(!is_following)
}

/// Returns the partitions of a standby that have records of open transactions.
///
/// DURABILITY: a failover aborts these transactions, although the primary may have committed them.
/// A commit has no offset, so the lag does not show that it is missing.
async fn open_transactions(context: &Context, state: &State, call: RequestContext) -> Vec<String> {
    let call = RequestContext { deadline: Instant::now() + LOOK_UP_TIMEOUT, ..call };
    let mirrors = state.topics().filter(|topic| topic.origin().is_some());
    let partitions: Vec<_> = mirrors.flat_map(partitions_of).collect();
    let checks = partitions.into_iter().map(|partition| name_if_open(context, partition, call));
    buffered(checks).await.into_iter().flatten().take(NAMED_PARTITIONS_MAX).collect()
}

async fn name_if_open(
    context: &Context,
    GroupPartition { topic, target }: GroupPartition,
    call: RequestContext,
) -> Option<String> {
    let found = look_up(context, &topic, vec![(OffsetSpec::Readable, target)], call).await;
    match found.as_deref() {
        Ok([ends]) if ends.high_watermark >= ends.acknowledged_end => None,
        // A partition that does not answer may have some, too.
        _ => Some(format!("{topic}/{}", target.partition)),
    }
}

/// Lets this standby follow the primary that answers now, and compare all topics with it.
pub async fn resync(
    context: &Context,
    _: api::ResyncStandbyRequest,
    call: RequestContext,
) -> Result<api::ResyncStandbyResponse, Error> {
    let check_standby = |state: &State| match state.pair().is_standby() {
        true => Ok(()),
        false => Err(Error::Precondition("run this command in the standby".to_owned())),
    };
    let state = context.state(Freshness::Linearizable).await?;
    check_standby(&state)?;
    let addresses = &state.peer_addresses();
    let asked = async { watch::ask(&watch::connect(context, &state)?, None).await };
    let peer = &asked.await.map_err(|error| unreachable(addresses, &error))?;
    if peer.role() != ClusterRole::Primary {
        let text = format!("{} is not a primary; see `quipu standby status`", peer.name);
        return Err(Error::Precondition(text));
    }
    let cluster = context.node().cluster().0.into();
    let follow = |state: &State| {
        check_standby(state)?;
        Ok(PairEvent::Follow(Sides { cluster, pair: state.pair(), peer, addresses }.following()))
    };
    change_newest(context, call, follow).await?;
    Ok(api::ResyncStandbyResponse {})
}

/// Ends the pair in this cluster.
pub async fn detach(
    context: &Context,
    _: api::DetachStandbyRequest,
    call: RequestContext,
) -> Result<api::DetachStandbyResponse, Error> {
    let described = describe(context, call).await?;
    let repeated_work = results::before_failover(context, &context.node().state()).await;
    let leave = |state: &State| {
        if state.pair().is_standby() {
            // DURABILITY: with an id of its own, this cluster does not displace its former primary.
            let id = Uuid::new_v4().into();
            let epoch = next_epoch(state.pair().epoch);
            Ok(PairEvent::Detach(TakeOver { id, epoch, skips: skips_for(state, &described) }))
        } else if state.pair().role() == PairRole::Sealed {
            Err(NotPrimary::Sealed.into())
        } else {
            Ok(PairEvent::Detach(TakeOver::default()))
        }
    };
    change_newest(context, call, leave).await?;
    Ok(api::DetachStandbyResponse { repeated_work })
}

pub(crate) fn start_tasks(context: &Context, tasks: &mut JoinSet<()>) {
    let runner = context.runner();
    tasks.spawn(runner.guard("standby_confirmation", watch::confirm_role(context.clone())));
    tasks.spawn(runner.run(watch::Watcher::new(context)));
    tasks.spawn(runner.run(addresses::AddressSearch::new(context)));
    tasks.spawn(runner.run(sync::Synchronizer::new(context)));
    tasks.spawn(runner.run(results::Confirmer::new(context)));
    tasks.spawn(runner.run(diverged::Cleanup(context.clone())));
}
