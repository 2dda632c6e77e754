//! The calls that start and cancel a restore.

use quipu_api::bucket::flush;
use quipu_api::convert::check_name;
use quipu_api::peer::RequestContext;
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::bucket::{Bucket, BucketMode, Restore, RestoredName};
use quipu_engine::cluster::command::Topic;
use quipu_engine::cluster::{Rejection, State, placement};
use quipu_engine::group::subscription::{is_linked, is_pattern};
use quipu_engine::partition::TRANSACTIONS_TOPIC;
use quipu_protocol::proto::internal::CheckBucketRequest;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::text::time;
use quipu_protocol::types::{LogId, now_ms};
use tokio::time::timeout;
use uuid::Uuid;

use super::outcome::{self, Outcome};
use super::{Sources, hidden_losses, limit_losses, notes, refusal, replicas_of};
use crate::calls::{HISTORY_DEFAULT, check_nodes, open, restore_runs, unusable, url_of};
use crate::history::{History, Moment};
use crate::owner::Owner;
use crate::replace_bucket;

/// The longest duration of a deletion, with its two uploads. The audit log has a time within it.
const DELETION_MS: i64 = 2 * flush::WAIT_MAX.as_millis() as i64;
/// The time after which a healthy cluster has uploaded all logs.
const UPLOAD_DELAY_MS: i64 = 60_000;

/// Serves Restore: checks the request against the bucket and this cluster, and stores the restore
/// in the metadata. Returns before anything is copied, which the task `Restorer` does.
///
/// With `validate_only`, changes nothing and only reports the outcome. Otherwise, refuses a restore
/// with known losses, unless the request accepts them with `is_partial`.
pub async fn start(
    context: &Context,
    request: api::RestoreRequest,
    call: RequestContext,
) -> Result<api::RestoreResponse, Error> {
    let state = context.state(Freshness::Linearizable).await?;
    if state.pair().is_standby() {
        let text = "this cluster is a standby; restore in its primary, or in a new cluster that \
                    receives the setting standby.peer only after the restore";
        return Err(Error::Precondition(text.to_owned()));
    }
    context.check_primary(&state)?;
    let url = url_of(&state, &request.url)?;
    let unusable = |error| unusable(context, &url, &error);
    let history = History::list(open(context, &url)?).await.map_err(unusable)?;
    let Some(owner) = Owner::find(context, &history).await.map_err(unusable)? else {
        return Err(Error::Precondition(format!(
            "no cluster has written to {url}; check the URL, including its prefix"
        )));
    };
    let takes_over = takes_over(&state, &request, &owner, &url)?;
    let moment = find_moment(&history, &request, &owner, call).await?;
    // The leaders of the new partitions read the bucket themselves, so each running node must see
    // the newest tail.
    let last_tail = *history.tails.valid.last().expect("the moment has a tail");
    let seen = CheckBucketRequest { url: url.clone(), path: last_tail.to_string(), writes: false };
    check_nodes(context, seen, call).await?;

    let restore = Restore {
        id: Uuid::new_v4().into(),
        time_ms: moment.time_ms,
        topics: select(&request, &moment)?,
        takes_over,
        is_whole: request.topics.is_empty(),
        is_partial: request.is_partial,
        ..Restore::default()
    };
    check_target(&state, &request, &restore)?;
    check_room(context, &state, &restore, &moment)?;
    let outcome = Outcome { restore: &restore, moment: &moment, state: &state };
    let mut response = api::RestoreResponse {
        time_ms: moment.time_ms,
        topics: describe_topics(&restore, &moment),
        takes_over,
        losses: outcome.losses(),
        notes: notes(context, &history, outcome).await?,
    };
    response.losses.extend(hidden_losses(&history, &moment, &state).await?);

    if request.validate_only {
        // A real restore lists the objects for its plan, and then stops for the same losses.
        let suspects = state.bucket().map_or_default(|bucket| bucket.suspects.clone());
        let sources = Sources::find(&history, moment, suspects).await?;
        for source in sources.survey(&history).await? {
            let losses = source.listed_losses();
            response.losses.extend(
                losses.iter().map(|loss| outcome::describe(&sources.moment, source.log, loss)),
            );
        }
    } else if !response.losses.is_empty() && !request.is_partial {
        return Err(refusal(&response.losses));
    } else {
        // A cluster without a bucket adopts the history setting of the restored cluster.
        let history_ms = moment.metadata.bucket().map(|bucket| bucket.history_ms);
        replace_bucket(context, |state| {
            // The metadata can have changed since the first check.
            check_target(state, &request, &restore)?;
            Ok(Some(with_restore(state, &url, history_ms, restore.clone())))
        })
        .await?;
    }
    limit_losses(&mut response.losses);
    Ok(response)
}

/// Serves CancelRestore: removes the running restore, if any, from the metadata, which then deletes
/// its hidden topics.
pub async fn cancel(
    context: &Context,
    _: api::CancelRestoreRequest,
    _: RequestContext,
) -> Result<api::CancelRestoreResponse, Error> {
    let was_running = context.state(Freshness::Linearizable).await?.restore().is_some();
    let end = |state: &State| {
        if state.restore().is_some_and(|restore| restore.sets_bucket) {
            // The cluster had no bucket before this restore, so the bucket is removed, too.
            return Ok(None);
        }
        Ok(state.bucket().map(|bucket| Bucket { restore: None, ..bucket.clone() }))
    };
    replace_bucket(context, end).await?;
    Ok(api::CancelRestoreResponse { was_running })
}

/// Returns true if the restore makes this cluster the owner of the bucket. Fails if it would, but
/// must not.
fn takes_over(
    state: &State,
    request: &api::RestoreRequest,
    owner: &Owner,
    url: &str,
) -> Result<bool, Error> {
    let is_foreign = state.bucket().is_none_or(|bucket| bucket.mode() == BucketMode::ReadOnly);
    // A cluster that has begun as a drill stays one, unless the request names the bucket again.
    if !is_foreign || request.is_drill || request.url.is_empty() {
        return Ok(false);
    }
    if !request.topics.is_empty() {
        // DURABILITY: the cleaner of the new owner would delete the other topics, which the
        // operator has not named.
        return Err(Error::Precondition(format!(
            "{url} belongs to another cluster; take it over with all topics, give up some topics \
             with --exclude, or only read some topics with --drill"
        )));
    }
    owner.check_is_gone(request.force, "; to only read the bucket, use --drill")?;
    Ok(true)
}

/// Chooses the time of a restore, and returns the cluster of that time. A `time_ms` of 0 in the
/// request stands for the latest time with a complete backup, or for the deletion of the topic.
/// Fails if the time is before the history of the bucket, or in the future.
async fn find_moment(
    history: &History,
    request: &api::RestoreRequest,
    owner: &Owner,
    call: RequestContext,
) -> Result<Moment, Error> {
    let no_backup =
        || Error::Precondition("the bucket has no backup yet; try again in a minute".to_owned());
    let first_ms = history.first_ms().await?.ok_or_else(no_backup)?.max(owner.oldest_ms);
    let last_ms = history.tails.valid.last().ok_or_else(no_backup)?.time_ms;
    // The coordinators of transactions are not restored, but the plan reads their logs.
    let is_selected =
        |topic: &Topic| topic.name == TRANSACTIONS_TOPIC || is_named(request, &topic.name);
    // DURABILITY: one partition without a leader must not take the other partitions back to its
    // last upload in silence. So the default time ignores its topic, and the losses then name the
    // partition.
    let stalled = history.stalled(owner.silence_ms).await?;
    let is_current =
        |topic: &Topic| is_selected(topic) && !stalled.iter().any(|found| found.topic == topic.id);
    let complete_ms = history.latest(is_current).await?.filter(|latest_ms| *latest_ms >= first_ms);
    // If the search takes too long, the topic is missing at the time, and the error says so.
    let deleted_ms = timeout(call.time_left() / 2, time_of_deletion(history, request))
        .await
        .unwrap_or(Ok(None))?;
    let time_ms = match (deleted_ms.unwrap_or(request.time_ms), complete_ms) {
        (0, Some(complete_ms)) => complete_ms,
        // The losses then say what is missing.
        (0, None) => last_ms,
        (requested_ms, _) => requested_ms,
    };
    if !(first_ms..=now_ms().max(last_ms)).contains(&time_ms) {
        return Err(Error::Precondition(format!(
            "cannot restore to {}; choose a time from {} to {}",
            time(time_ms),
            time(first_ms),
            time(complete_ms.unwrap_or(last_ms))
        )));
    }
    let moment = history.at(time_ms, is_selected).await?.ok_or_else(no_backup)?;
    if request.time_ms == 0 && request.topics.iter().any(|name| is_pattern(name)) {
        check_not_deleted(history, &moment).await?;
    }
    let is_coordinator = |log: &LogId| moment.partition_name(*log).starts_with(TRANSACTIONS_TOPIC);
    if deleted_ms.is_some()
        && now_ms() - time_ms < UPLOAD_DELAY_MS
        && moment.incomplete.iter().any(is_coordinator)
    {
        let text = "the outcomes of the last transactions before the deletion are not uploaded \
                    yet; try again in a minute";
        return Err(Error::Precondition(text.to_owned()));
    }
    Ok(moment)
}

/// Fails if a topic of the moment has been deleted since.
///
/// DURABILITY: the latest complete time lags by up to a minute, so such a topic would come back
/// without its last records.
async fn check_not_deleted(history: &History, moment: &Moment) -> Result<(), Error> {
    let Some(newest) = history.before(i64::MAX).await? else { return Ok(()) };
    for topic in &moment.topics {
        if newest.metadata.state.topic_named(&topic.name).is_none() {
            return Err(Error::Precondition(format!(
                "{0} was deleted, and a pattern would restore it without its last records; name \
                 it with --topics {0}, or choose a --time",
                topic.name
            )));
        }
    }
    Ok(())
}

/// Returns the time just before the deletion of a named topic, if the request means that time.
async fn time_of_deletion(
    history: &History,
    request: &api::RestoreRequest,
) -> Result<Option<i64>, Error> {
    for name in request.topics.iter().filter(|name| !is_pattern(name)) {
        let Some(time_ms) = history.before_deletion(name).await? else { continue };
        if request.time_ms == 0 && request.topics.len() > 1 {
            return Err(Error::Precondition(format!(
                "{name} was deleted; restore it by itself, or take all these topics back to its \
                 deletion with --time {}",
                time(time_ms + 999)
            )));
        }
        if request.time_ms == 0 || (time_ms..time_ms + DELETION_MS).contains(&request.time_ms) {
            return Ok(Some(time_ms));
        }
    }
    Ok(None)
}

fn is_named(request: &api::RestoreRequest, name: &str) -> bool {
    if check_name(name).is_err() || is_linked(&request.excluded_topics, &[], name) {
        return false;
    }
    request.topics.is_empty() || is_linked(&request.topics, &[], name)
}

/// Returns the topics of a restore with their new names.
fn select(request: &api::RestoreRequest, moment: &Moment) -> Result<Vec<RestoredName>, Error> {
    for named in request.topics.iter().chain(&request.excluded_topics) {
        let matches = |topic: &Topic| is_linked(std::slice::from_ref(named), &[], &topic.name);
        if !moment.metadata.topics().any(matches) {
            return Err(Error::Precondition(format!(
                "there was no topic {named:?} at {}; check the name; for a deleted topic, choose \
                 a --time before its deletion, and for a new topic, try again in a minute",
                time(moment.time_ms)
            )));
        }
    }
    // A queue stores each priority in a topic, which the application and its operator may not know.
    let named = moment.topics.iter().filter(|topic| is_named(request, &topic.name));
    let queues: Vec<_> = named.filter_map(|topic| topic.owner).collect();
    let is_of_queue = |topic: &Topic| {
        topic.owner.is_some_and(|queue| queues.contains(&queue))
            && !is_linked(&request.excluded_topics, &[], &topic.name)
    };
    let is_selected = |topic: &&Topic| is_named(request, &topic.name) || is_of_queue(topic);
    let topics: Vec<_> = moment.topics.iter().filter(is_selected).collect();
    if topics.len() > 1 && !request.rename.is_empty() && !is_pattern(&request.rename) {
        let expected =
            "a name with *, which stands for the old name, because there are several topics";
        return Err(Error::field("rename", expected));
    }
    let mut names = Vec::new();
    for topic in topics {
        let pattern = if request.rename.is_empty() { "*" } else { &request.rename };
        let name = pattern.replace('*', &topic.name);
        check_name(&name)?;
        names.push(RestoredName { source: topic.id, name });
    }
    Ok(names)
}

fn describe_topics(restore: &Restore, moment: &Moment) -> Vec<api::RestoredTopic> {
    let describe = |target: &RestoredName| api::RestoredTopic {
        name: target.name.clone(),
        partition_count: moment
            .metadata
            .topic(target.source)
            .map_or(0, |topic| topic.partitions.len() as u32),
    };
    restore.topics.iter().map(describe).collect()
}

/// Checks that a restore can begin in this cluster, and would overwrite nothing.
fn check_target(
    state: &State,
    request: &api::RestoreRequest,
    restore: &Restore,
) -> Result<(), Error> {
    url_of(state, &request.url)?;
    // A restore that is stuck gives way, so that the operator can simply repeat the command with
    // other options.
    if state.restore().is_some_and(|running| running.error.is_empty()) {
        return Err(restore_runs());
    }
    if restore.is_whole && state.topics().any(|topic| check_name(&topic.name).is_ok()) {
        let text = "this cluster has topics; restore everything into a new cluster, or name some \
                    topics with --topics";
        return Err(Error::Precondition(text.to_owned()));
    }
    if let Some(taken) =
        restore.topics.iter().find(|topic| state.topic_named(&topic.name).is_some())
    {
        return Err(Error::Precondition(format!(
            "the topic {} exists, and a restore overwrites nothing; give the restored topic \
             another name, like --rename 'old.*'",
            taken.name
        )));
    }
    // DURABILITY: the cleaner has moved this time since the request has read the bucket.
    if state.bucket().is_some_and(|bucket| restore.time_ms < bucket.oldest_ms) {
        let text = format!(
            "the history of the bucket no longer reaches back to {}",
            time(restore.time_ms)
        );
        return Err(Rejection::Invalid(text).into());
    }
    Ok(())
}

/// Fails if the nodes cannot take the replicas of a restore. The plan places them for real, and
/// reports any later failure.
fn check_room(
    context: &Context,
    state: &State,
    restore: &Restore,
    moment: &Moment,
) -> Result<(), Error> {
    if state.restore().is_some() {
        // The hidden topics of the replaced restore still take their room.
        return Ok(());
    }
    let mut slots = context.node().all_replica_slots();
    for topic in restore.topics.iter().filter_map(|target| moment.metadata.topic(target.source)) {
        let placed = placement::place(
            state,
            &slots,
            &[],
            topic.partitions.len(),
            replicas_of(state, topic),
        )?;
        for node in placed.iter().flat_map(|placement| &placement.nodes) {
            if let Some(slots) = slots.get_mut(node) {
                slots.free = slots.free.saturating_sub(1);
            }
        }
    }
    Ok(())
}

/// Returns the bucket of this cluster with a new restore. A cluster without a bucket only reads the
/// bucket at first.
fn with_restore(state: &State, url: &str, history_ms: Option<u64>, mut restore: Restore) -> Bucket {
    restore.sets_bucket =
        state.bucket().is_none() || state.restore().is_some_and(|replaced| replaced.sets_bucket);
    let new = || Bucket {
        url: url.to_owned(),
        mode: BucketMode::ReadOnly.into(),
        history_ms: history_ms.unwrap_or(HISTORY_DEFAULT.as_millis() as u64),
        ..Bucket::default()
    };
    Bucket {
        restore: Some(restore),
        last_restore: None,
        ..state.bucket().cloned().unwrap_or_else(new)
    }
}
