//! The calls of the bucket service.

use std::time::Duration;

use bytes::Bytes;
use quipu_engine::cluster::bucket::{Bucket, BucketMode, Lease, Restore, RestoredName};
use quipu_engine::cluster::command::{Node, Topic};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::subscription::{is_linked, is_pattern};
use quipu_engine::partition::TRANSACTIONS_TOPIC;
use quipu_protocol::proto::internal::{CheckBucketRequest, CheckBucketResponse};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::now_ms;
use quipu_protocol::types::text::time;
use uuid::Uuid;

use super::history::{History, Moment};
use super::owner::Owner;
use super::{change_bucket, is_uploaded};
use crate::api::bucket::BucketError;
use crate::api::bucket::store::{OWNER, Store};
use crate::api::convert::check_name;
use crate::api::{Context, Error};
use crate::peer::RequestContext;
use crate::tasks::join_limited;

const HISTORY_DEFAULT: Duration = Duration::from_secs(3 * 24 * 60 * 60);
const HISTORY_MIN: Duration = Duration::from_secs(60);
const CHECKED_NODES_MAX: usize = 16;
const EXCLUDED_MAX: usize = 100;
const CREDENTIALS_ADVICE: &str = "check that the bucket exists, and the credentials in the node's environment, such as AWS_ACCESS_KEY_ID, \
    AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT and AWS_ALLOW_HTTP";

pub(crate) async fn set(
    context: &Context,
    request: api::SetBucketRequest,
    call: RequestContext,
) -> Result<api::SetBucketResponse, Error> {
    if (1..HISTORY_MIN.as_millis() as u64).contains(&request.history_ms) {
        return Err(Error::field("the history", "at least one minute"));
    }
    context.require_second_level().await?;
    let state = context.newest_state().await?;
    let url = url_of(&state, &request.url)?;
    if state.restore().is_some() {
        return Err(restore_runs());
    }
    // Pausing must work while the bucket does not.
    let store = if request.is_paused { None } else { Some(open(context, &url)?) };
    let claim = match &store {
        Some(store) => claim(context, &state, store, call).await?,
        None => None,
    };
    let change = |state: &State| {
        let new = || Bucket {
            url: url.clone(),
            history_ms: HISTORY_DEFAULT.as_millis() as u64,
            ..Bucket::default()
        };
        let mut bucket = state.bucket().cloned().unwrap_or_else(new);
        url_of(state, &url)?;
        if request.is_paused
            && state.bucket().is_none_or(|bucket| bucket.mode() == BucketMode::ReadOnly)
        {
            return Err(Error::Precondition("this cluster uploads nothing anyway".to_owned()));
        }
        bucket.set_mode(if request.is_paused { BucketMode::Paused } else { BucketMode::Active });
        bucket.history_ms =
            Some(request.history_ms).filter(|ms| *ms > 0).unwrap_or(bucket.history_ms);
        if let Some((lease, oldest_ms)) = claim {
            bucket.lease = lease;
            bucket.oldest_ms = bucket.oldest_ms.max(oldest_ms);
        }
        Ok(Some(bucket))
    };
    let bucket = change_bucket(context, change).await?.expect("the change returns a bucket");
    if let Some(store) = store.filter(|_| claim.is_some()) {
        Owner::write(context, &store, &bucket).await?;
    }
    Ok(api::SetBucketResponse { bucket: Some(show(&state, &bucket)) })
}

/// Checks that this cluster may write to a bucket, and that all nodes can. Returns a new lease, and the earliest time for a
/// restore, unless the cluster is the owner already.
async fn claim(
    context: &Context,
    state: &State,
    store: &Store,
    call: RequestContext,
) -> Result<Option<(Lease, i64)>, Error> {
    let url = store.url();
    let owner = Owner::read(store).await.map_err(|error| unusable(context, url, &error))?;
    let is_own = owner.as_ref().zip(state.bucket()).is_some_and(|(owner, bucket)| owner.is(bucket));
    if let Some(owner) = owner.as_ref().filter(|_| !is_own) {
        if owner.cluster != context.node().cluster().0.to_string() {
            return Err(Error::Precondition(format!(
                "{url} belongs to the cluster {}; choose another prefix, or take over its topics with `quipu restore {url}`",
                owner.cluster
            )));
        }
        owner.check_is_gone("")?;
    }
    let path = format!("checks/{}", Uuid::new_v4());
    store.put(&path, vec![Bytes::new()]).await.map_err(|error| unusable(context, url, &error))?;
    let checked = check_nodes(
        context,
        CheckBucketRequest { url: url.to_owned(), path: path.clone(), writes: true },
        call,
    )
    .await;
    store.delete(vec![path]).await.map_err(|error| unusable(context, url, &error))?;
    checked?;
    Ok((!is_own)
        .then(|| (Lease::new(Uuid::new_v4().into()), owner.map_or(0, |owner| owner.oldest_ms))))
}

async fn check_nodes(
    context: &Context,
    request: CheckBucketRequest,
    call: RequestContext,
) -> Result<(), Error> {
    let nodes: Vec<_> = context.node().state().nodes().map(Node::node_id).collect();
    let checks = nodes.into_iter().map(|node| {
        let request = request.clone();
        async move {
            let checked = if node == context.node().id() { check(context, request, call).await } else { context.forward(node, request, call).await };
            checked.map(drop).map_err(|error| match error.reason() {
                Some(api::ErrorReason::FailedPrecondition) => error,
                _ => Error::Precondition(format!("node {node} must check the bucket, but does not answer ({error}); start the node, or remove it")),
            })
        }
    });
    join_limited(CHECKED_NODES_MAX, checks).await.into_iter().collect()
}

/// Serves CheckBucket.
pub(crate) async fn check(
    context: &Context,
    request: CheckBucketRequest,
    _: RequestContext,
) -> Result<CheckBucketResponse, Error> {
    let store = open(context, &request.url)?;
    let checked = async {
        store.size(&request.path).await?;
        if request.writes {
            let own = format!("{}-{}", request.path, context.node().id());
            store.put(&own, vec![Bytes::from_static(b"check")]).await?;
            store.get_range(&own, 1..3).await?;
            store.list("checks").await?;
            store.delete(vec![own]).await?;
        }
        Ok(CheckBucketResponse {})
    };
    checked.await.map_err(|error| unusable(context, &request.url, &error))
}

fn open(context: &Context, url: &str) -> Result<Store, Error> {
    // The URL can have a password.
    let refuse = |reason| {
        Error::Precondition(format!("node {} cannot use this URL: {reason}", context.node().id()))
    };
    Store::open(url, context.bucket().counters.clone()).map_err(refuse)
}

fn unusable(context: &Context, url: &str, error: &BucketError) -> Error {
    let node = context.node().id();
    Error::Precondition(match error {
        BucketError::Missing(_) => format!(
            "node {node} does not see the objects that another node sees in {url}; all nodes must share the directory or bucket"
        ),
        _ if url.starts_with("file:") => {
            format!("node {node} {error}; check the permissions of {url}")
        }
        _ => format!("node {node} {error}; {CREDENTIALS_ADVICE}"),
    })
}

/// Returns the URL of a request, or else that of the cluster.
fn url_of(state: &State, requested: &str) -> Result<String, Error> {
    match (state.bucket(), requested.trim_end_matches('/')) {
        (None, "") => Err(Error::Precondition(
            "this cluster has no bucket; name one, like s3://acme/prod".to_owned(),
        )),
        (None, url) => Ok(url.to_owned()),
        (Some(bucket), url) if url.is_empty() || url == bucket.url => Ok(bucket.url.clone()),
        (Some(bucket), _) => Err(Error::Precondition(format!(
            "this cluster has its records in {}, and cannot use another bucket",
            bucket.url
        ))),
    }
}

fn restore_runs() -> Error {
    Error::Precondition("a restore is in progress; wait for it with `quipu restore --wait`, or end it with `quipu restore --cancel`".to_owned())
}

fn show(state: &State, bucket: &Bucket) -> api::Bucket {
    let progress = |restore: &Restore| {
        let hidden = state
            .topics()
            .filter(|_| restore.is_planned)
            .filter_map(|topic| Some((topic.partitions.len(), topic.restore.as_ref()?.cuts.len())));
        let (all, left) =
            hidden.fold((0, 0), |sums, (all, left)| (sums.0 + all as u32, sums.1 + left as u32));
        api::RestoreProgress {
            time_ms: restore.time_ms,
            partitions: all,
            complete_partitions: all - left,
            error: restore.error.clone(),
        }
    };
    let mode = match bucket.mode() {
        BucketMode::Active => api::BucketState::Active,
        BucketMode::Paused => api::BucketState::Paused,
        BucketMode::ReadOnly => api::BucketState::ReadOnly,
    };
    api::Bucket {
        url: bucket.url.clone(),
        state: mode.into(),
        history_ms: bucket.history_ms,
        restore: bucket.restore.as_ref().map(progress),
    }
}

pub(crate) async fn describe(
    context: &Context,
    request: api::DescribeBucketRequest,
    _: RequestContext,
) -> Result<api::DescribeBucketResponse, Error> {
    let state = context.newest_state().await?;
    let Some(bucket) = state.bucket() else { return Ok(api::DescribeBucketResponse::default()) };
    let error = context.bucket_error().unwrap_or_default();
    let mut response = api::DescribeBucketResponse {
        bucket: Some(show(&state, bucket)),
        error,
        ..Default::default()
    };
    if request.with_details {
        let excluded =
            state.topics().filter(|topic| topic.restore.is_none() && !is_uploaded(topic));
        response.excluded_topics =
            excluded.take(EXCLUDED_MAX).map(|topic| topic.name.clone()).collect();
        let times = async {
            let history = History::list(context.store()?).await?;
            let first_ms = history.first_ms().await?.unwrap_or(i64::MAX).max(bucket.oldest_ms);
            let latest_ms =
                history.latest(i64::MAX).await?.filter(|latest_ms| first_ms <= *latest_ms);
            Ok::<_, BucketError>(latest_ms.map(|latest_ms| (first_ms, latest_ms)))
        };
        match times.await {
            Ok(times) => (response.oldest_ms, response.newest_ms) = times.unwrap_or_default(),
            Err(error) => response.error = error.to_string(),
        }
    }
    Ok(response)
}

pub(crate) async fn restore(
    context: &Context,
    request: api::RestoreRequest,
    call: RequestContext,
) -> Result<api::RestoreResponse, Error> {
    context.require_second_level().await?;
    let state = context.newest_state().await?;
    let url = url_of(&state, &request.url)?;
    let store = open(context, &url)?;
    let owner = Owner::read(&store).await.map_err(|error| unusable(context, &url, &error))?;
    let owner = owner.ok_or_else(|| {
        Error::Precondition(format!(
            "no cluster has written to {url}; check the URL, including its prefix"
        ))
    })?;
    let is_foreign = state.bucket().is_none_or(|bucket| bucket.mode() == BucketMode::ReadOnly);
    // A cluster that has begun as a copy stays one, unless the request names the bucket again.
    let takes_over = is_foreign && !request.is_copy && !request.url.is_empty();
    if takes_over && !request.topics.is_empty() {
        // DURABILITY: the cleaner of the new owner would delete the other topics.
        return Err(Error::Precondition(format!(
            "{url} belongs to another cluster; take it over with all topics, or only read some topics with --copy"
        )));
    }
    if takes_over {
        owner.check_is_gone("; to only read the bucket, use --copy")?;
    }
    check_nodes(
        context,
        CheckBucketRequest { url: url.clone(), path: OWNER.to_owned(), writes: false },
        call,
    )
    .await?;
    let history = History::list(store).await?;
    let (time_ms, moment) = find_moment(&history, &request, owner.oldest_ms).await?;
    let (names, topics) = select(&request, &moment, time_ms)?;
    let id = Uuid::new_v4().into();
    let start = |state: &State| {
        check_target(state, &request, &names, time_ms)?;
        let history_ms = moment.states[0]
            .bucket()
            .map_or(HISTORY_DEFAULT.as_millis() as u64, |bucket| bucket.history_ms);
        let new = || Bucket {
            url: url.clone(),
            mode: BucketMode::ReadOnly.into(),
            history_ms,
            ..Bucket::default()
        };
        let is_whole = request.topics.is_empty();
        let sets_bucket = state.bucket().is_none();
        let restore = Restore {
            id,
            time_ms,
            topics: names.clone(),
            takes_over,
            is_whole,
            sets_bucket,
            ..Restore::default()
        };
        Ok(Some(Bucket { restore: Some(restore), ..state.bucket().cloned().unwrap_or_else(new) }))
    };
    if request.validate_only {
        start(&state)?;
    } else {
        change_bucket(context, start).await?;
    }
    Ok(api::RestoreResponse { time_ms, topics, takes_over })
}

async fn find_moment(
    history: &History,
    request: &api::RestoreRequest,
    oldest_ms: i64,
) -> Result<(i64, Moment), Error> {
    let too_early = || {
        Error::Precondition(
            "the bucket has no complete backup yet; try again in a minute".to_owned(),
        )
    };
    let newest_ms = history.latest(i64::MAX).await?.ok_or_else(too_early)?;
    let first_ms = history.first_ms().await?.ok_or_else(too_early)?.max(oldest_ms);
    let time_ms = match request.time_ms {
        0 if request.is_partial => history.tails.last().map_or(newest_ms, |tail| tail.time_ms),
        0 => newest_ms,
        requested => requested,
    };
    if !(first_ms..=now_ms().max(newest_ms)).contains(&time_ms) {
        if newest_ms < first_ms {
            return Err(too_early());
        }
        return Err(Error::Precondition(format!(
            "cannot restore to {}; choose a time from {} to {}",
            time(time_ms),
            time(first_ms),
            time(newest_ms)
        )));
    }
    let is_selected =
        |topic: &Topic| topic.name == TRANSACTIONS_TOPIC || is_named(request, &topic.name);
    let moment = history.at(time_ms, is_selected).await?.ok_or_else(too_early)?;
    if !moment.incomplete.is_empty() && !request.is_partial {
        return Err(Error::Precondition(format!(
            "some partitions have not been uploaded up to {}; choose a time up to {}, or accept missing records and incomplete transactions with --partial",
            time(time_ms),
            time(history.latest(time_ms).await?.unwrap_or(first_ms)),
        )));
    }
    Ok((time_ms, moment))
}

fn is_named(request: &api::RestoreRequest, name: &str) -> bool {
    let all = ["*".to_owned()];
    check_name(name).is_ok()
        && is_linked(if request.topics.is_empty() { &all } else { &request.topics }, &[], name)
}

/// Returns the topics of a restore, for the metadata and for the response.
fn select(
    request: &api::RestoreRequest,
    moment: &Moment,
    time_ms: i64,
) -> Result<(Vec<RestoredName>, Vec<api::RestoredTopic>), Error> {
    let topics: Vec<_> =
        moment.topics.iter().filter(|topic| is_named(request, &topic.name)).collect();
    let is_unknown = |name: &&String| {
        !topics.iter().any(|topic| is_linked(std::slice::from_ref(name), &[], &topic.name))
    };
    if let Some(name) = request.topics.iter().find(is_unknown) {
        return Err(Error::Precondition(format!(
            "there was no topic {name:?} at {}; for a deleted topic, choose a --time before its deletion",
            time(time_ms)
        )));
    }
    if topics.len() > 1 && !request.rename.is_empty() && !is_pattern(&request.rename) {
        return Err(Error::field(
            "rename",
            "a name with *, which stands for the old name, because there are several topics",
        ));
    }
    let describe = |topic: &Topic| {
        let name = if request.rename.is_empty() {
            topic.name.clone()
        } else {
            request.rename.replace('*', &topic.name)
        };
        check_name(&name)?;
        let count = |is_counted: &dyn Fn(_) -> bool| {
            topic.logs().filter(|(log, _)| is_counted(*log)).count() as u32
        };
        let shown = api::RestoredTopic {
            name: name.clone(),
            partitions: topic.partitions.len() as u32,
            incomplete_partitions: count(&|log| moment.incomplete.contains(&log)),
            empty_partitions: count(&|log| {
                moment.rows.get(&log).is_none_or(|(_, row)| row.writer == 0)
            }),
        };
        Ok((RestoredName { source: topic.id, name }, shown))
    };
    topics.into_iter().map(describe).collect()
}

/// Checks that a restore can begin in this cluster, and would overwrite nothing.
fn check_target(
    state: &State,
    request: &api::RestoreRequest,
    names: &[RestoredName],
    time_ms: i64,
) -> Result<(), Error> {
    url_of(state, &request.url)?;
    if state.restore().is_some() {
        return Err(restore_runs());
    }
    if request.topics.is_empty() && state.topics().any(|topic| check_name(&topic.name).is_ok()) {
        return Err(Error::Precondition("this cluster has topics; restore everything into a new cluster, or name some topics with --topics".to_owned()));
    }
    if let Some(taken) = names.iter().find(|topic| state.topic_named(&topic.name).is_some()) {
        let text = format!(
            "the topic {} exists, and a restore overwrites nothing; give the restored topic another name, like --rename 'old.*'",
            taken.name
        );
        return Err(Error::Precondition(text));
    }
    // DURABILITY: the cleaner has moved this time since the request has read the bucket.
    if state.bucket().is_some_and(|bucket| time_ms < bucket.oldest_ms) {
        return Err(Rejection::Invalid(format!(
            "the history of the bucket no longer reaches back to {}",
            time(time_ms)
        ))
        .into());
    }
    Ok(())
}

pub(crate) async fn cancel(
    context: &Context,
    _: api::CancelRestoreRequest,
    _: RequestContext,
) -> Result<api::CancelRestoreResponse, Error> {
    let was_running = context.newest_state().await?.restore().is_some();
    let end = |state: &State| {
        let stays = |_: &&Bucket| !state.restore().is_some_and(|restore| restore.sets_bucket);
        Ok(state.bucket().filter(stays).map(|bucket| Bucket { restore: None, ..bucket.clone() }))
    };
    change_bucket(context, end).await?;
    Ok(api::CancelRestoreResponse { was_running })
}
