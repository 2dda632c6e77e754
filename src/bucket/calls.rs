//! The calls that set and describe the bucket. `restore` and `verify` have the other calls of the
//! service.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quipu_api::access::View;
use quipu_api::bucket::store::Store;
use quipu_api::cluster::{is_alive, node};
use quipu_api::error::BucketError;
use quipu_api::peer::RequestContext;
use quipu_api::tasks::join_limited;
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::State;
use quipu_engine::cluster::bucket::{Bucket, BucketMode, Lease, Restore};
use quipu_engine::cluster::command::Node;
use quipu_protocol::advice;
use quipu_protocol::proto::internal::{CheckBucketRequest, CheckBucketResponse};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::NodeId;
use tokio::time::{timeout, timeout_at};
use uuid::Uuid;

use super::history::History;
use super::owner::{Owner, silence_ms};
use super::{TASK_PREFIX, is_active, is_uploaded, replace_bucket};

pub(super) const HISTORY_DEFAULT: Duration = Duration::from_secs(3 * 24 * 60 * 60);
const HISTORY_MIN: Duration = Duration::from_secs(60);
/// The number of nodes that are called at a time.
const CALLED_NODES_MAX: usize = 16;
/// The time limit for the description of another node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of topics and of problems in a description.
const LISTED_MAX: usize = 100;
const CREDENTIALS_ADVICE: &str = "check that the bucket exists, and the credentials in the node's \
                                  environment, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, \
                                  AWS_REGION, AWS_ENDPOINT and AWS_ALLOW_HTTP";

/// The result of taking a bucket whose object `owner` does not name this cluster's lease.
#[derive(Debug, Clone, Copy)]
struct Claim {
    lease: Lease,
    /// The earliest time for a restore under the former owner.
    oldest_ms: i64,
}

/// Serves SetBucket: sets the bucket and its history, or pauses or continues the uploads. Unless
/// the request pauses them, checks first that all nodes can use the bucket, and takes the bucket
/// with a new lease if this cluster is not its owner yet.
pub async fn set(
    context: &Context,
    request: api::SetBucketRequest,
    call: RequestContext,
) -> Result<api::SetBucketResponse, Error> {
    // A history of 0 keeps the current value.
    if (1..HISTORY_MIN.as_millis() as u64).contains(&request.history_ms) {
        return Err(Error::field("the history", "at least one minute"));
    }
    let state = context.state(Freshness::Linearizable).await?;
    let url = check_settings(&state, &request)?;
    // Pausing must work while the bucket does not.
    let store = if request.is_paused { None } else { Some(open(context, &url)?) };
    let claim = match &store {
        Some(store) => claim(context, &state, store, request.force, call).await?,
        None => None,
    };
    let change = |state: &State| {
        // The metadata can have changed while the nodes checked the bucket.
        check_settings(state, &request)?;
        let new = || Bucket { history_ms: HISTORY_DEFAULT.as_millis() as u64, ..Bucket::default() };
        let mut bucket = state.bucket().cloned().unwrap_or_else(new);
        if bucket.url != url {
            bucket.url.clone_from(&url);
            // This makes all nodes check that the new bucket has their objects and tails.
            bucket.check_number += 1;
        }
        bucket.set_mode(if request.is_paused { BucketMode::Paused } else { BucketMode::Active });
        if request.history_ms > 0 {
            bucket.history_ms = request.history_ms;
        }
        if let Some(Claim { lease, oldest_ms }) = claim {
            bucket.lease = lease;
            bucket.oldest_ms = bucket.oldest_ms.max(oldest_ms);
            // Tails store the changes of the metadata after this index. If no tail has stored any
            // yet, they begin with the changes from now on.
            if bucket.metadata_index == 0 {
                bucket.metadata_index = state.applied_index();
            }
        }
        Ok(Some(bucket))
    };
    let bucket = replace_bucket(context, change).await?.expect("the change returns a bucket");
    // No node gets a permit to upload until the object `owner` has the new claim, too.
    if let (Some(store), Some(_)) = (store, claim) {
        Owner::write(context, &store, &bucket).await?;
        // The audit log hides the URL of a request, because a refused URL can have a password.
        let former_url = state.bucket().map(|bucket| &*bucket.url);
        tracing::info!(url, former_url, "this cluster owns the bucket now");
    }
    Ok(api::SetBucketResponse { bucket: Some(show(&state, &bucket)) })
}

/// Checks a request against the metadata, and returns the URL of its bucket.
fn check_settings(state: &State, request: &api::SetBucketRequest) -> Result<String, Error> {
    if state.restore().is_some() {
        return Err(restore_runs());
    }
    let uploads = state.bucket().is_some_and(|bucket| bucket.mode() != BucketMode::ReadOnly);
    if request.is_paused && !uploads {
        return Err(Error::Precondition("this cluster uploads nothing anyway".to_owned()));
    }
    if request.force && !request.is_paused && !request.url.is_empty() {
        let url = request.url.trim_end_matches('/');
        // DURABILITY: a copy of a bucket that still gets uploads would lack the newest objects.
        if !state.bucket().is_some_and(|bucket| is_active(bucket) && bucket.url != url) {
            return Ok(url.to_owned());
        }
    }
    url_of(state, &request.url)
}

/// Checks that this cluster may write to a bucket, and that all nodes can. Returns `None` if the
/// cluster is the owner already.
async fn claim(
    context: &Context,
    state: &State,
    store: &Store,
    is_forced: bool,
    call: RequestContext,
) -> Result<Option<Claim>, Error> {
    let url = store.url();
    let unusable = |error| unusable(context, url, &error);
    let known = state.bucket();
    let stored = Owner::read(store).await.map_err(unusable)?;
    let is_own = stored.zip(known).is_some_and(|(owner, bucket)| owner.is(bucket));
    let mut owner = None;
    if !is_own {
        let history = History::list(store.clone()).await.map_err(unusable)?;
        owner = Owner::find(context, &history).await.map_err(unusable)?;
    }
    if let Some(owner) = &owner {
        check_may_replace(
            context,
            owner,
            url,
            known.is_some_and(|bucket| bucket.url == url),
            is_forced,
        )?;
    }

    // All nodes must see this empty object, which shows that they use the same bucket.
    let path = format!("checks/{}", Uuid::new_v4());
    store.put(&path, vec![Bytes::new()]).await.map_err(unusable)?;
    let request = CheckBucketRequest { url: url.to_owned(), path: path.clone(), writes: true };
    let checked = check_nodes(context, request, call).await;
    store.delete(vec![path]).await.map_err(unusable)?;
    checked?;
    if is_own {
        return Ok(None);
    }
    // The generations order the tails, so they continue those of the former owner.
    let owner = owner.unwrap_or_default();
    let generation = owner.generation.max(known.map_or(0, |bucket| bucket.lease.generation)) + 1;
    Ok(Some(Claim {
        lease: Lease::new(Uuid::new_v4().into(), generation),
        oldest_ms: owner.oldest_ms,
    }))
}

/// Fails unless this cluster may take a bucket from its owner. `is_known` is true if this cluster
/// uses the bucket already.
fn check_may_replace(
    context: &Context,
    owner: &Owner,
    url: &str,
    is_known: bool,
    is_forced: bool,
) -> Result<(), Error> {
    if owner.is_cluster_of(context) {
        // Without the object `owner`, no copy of this cluster can have a permit.
        return if owner.has_object() { owner.check_is_gone(is_forced, "") } else { Ok(()) };
    }
    let cluster = &owner.cluster;
    if !is_known {
        // DURABILITY: the cleaner would delete the backup of that cluster.
        return Err(Error::Precondition(advice!(
            "{url} belongs to the cluster {cluster}; choose another prefix, or take over its \
             topics with `quipu backup restore {url}`",
            url,
            cluster
        )));
    }
    if !is_forced {
        return Err(Error::Precondition(format!(
            "{url} belongs to the cluster {cluster} now; if that cluster is gone, and you need \
             nothing that only it has stored, take the bucket with --force"
        )));
    }
    owner.check_is_gone(is_forced, "")
}

/// Fails unless all nodes can use a bucket. A check that only reads leaves out the nodes that are
/// down, because a restore must work during an outage.
pub(super) async fn check_nodes(
    context: &Context,
    request: CheckBucketRequest,
    call: RequestContext,
) -> Result<(), Error> {
    let mut nodes: Vec<_> = context.node().state().nodes().map(Node::node_id).collect();
    if !request.writes {
        nodes.retain(|node| *node == context.node().id() || is_alive(context, *node));
    }
    let checks = nodes.into_iter().map(|node| {
        let request = request.clone();
        async move {
            let checked = if node == context.node().id() {
                check(context, request, call).await
            } else {
                context.forward(node, request, call).await
            };
            match checked {
                Ok(_) => Ok(()),
                Err(error) if error.reason() == Some(api::ErrorReason::FailedPrecondition) => {
                    Err(error)
                }
                Err(error) => Err(Error::Precondition(format!(
                    "node {node} must check the bucket, but does not answer ({error}); start the \
                     node, or remove it"
                ))),
            }
        }
    });
    join_limited(CALLED_NODES_MAX, checks).await.into_iter().collect()
}

/// Serves CheckBucket.
pub async fn check(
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

pub(super) fn open(context: &Context, url: &str) -> Result<Store, Error> {
    // The URL can have a password.
    let refuse = |reason| {
        Error::Precondition(format!("node {} cannot use this URL: {reason}", context.node().id()))
    };
    Store::open(url, context.bucket().counters.clone()).map_err(refuse)
}

/// Turns an error of the store at `url` into an error that tells the operator what to check.
pub(super) fn unusable(context: &Context, url: &str, error: &BucketError) -> Error {
    let node = context.node().id();
    Error::Precondition(match error {
        BucketError::Missing(_) => format!(
            "node {node} does not see the objects that another node sees in {url}; all nodes must \
             share the directory or bucket"
        ),
        _ if url.starts_with("file:") => {
            format!("node {node} {error}; check the permissions of {url}")
        }
        _ => format!("node {node} {error}; {CREDENTIALS_ADVICE}"),
    })
}

/// Returns the URL of a request, or else that of the cluster.
pub(super) fn url_of(state: &State, requested: &str) -> Result<String, Error> {
    match (state.bucket(), requested.trim_end_matches('/')) {
        (None, "") => Err(Error::Precondition(
            "this cluster has no bucket; name one, like s3://acme/prod".to_owned(),
        )),
        (None, url) => Ok(url.to_owned()),
        (Some(bucket), url) if url.is_empty() || url == bucket.url => Ok(bucket.url.clone()),
        (Some(bucket), _) => Err(Error::Precondition(format!(
            "this cluster has its records in {}; to move to another bucket, run `quipu backup set \
             --off`, copy the objects, and run `quipu backup set URL --force`; without the copy, \
             the backup and all records that have left the disks are lost",
            bucket.url
        ))),
    }
}

pub(super) fn restore_runs() -> Error {
    let text = "a restore is in progress; wait for it with `quipu backup restore --wait`, or end \
                it with `quipu backup restore --cancel`";
    Error::Precondition(text.to_owned())
}

/// Converts a bucket of the metadata to its form in the API.
fn show(state: &State, bucket: &Bucket) -> api::Bucket {
    let mode = match bucket.mode() {
        BucketMode::Active => api::BucketState::Active,
        BucketMode::Paused => api::BucketState::Paused,
        BucketMode::ReadOnly => api::BucketState::ReadOnly,
    };
    api::Bucket {
        url: bucket.url.clone(),
        state: mode.into(),
        history_ms: bucket.history_ms,
        restore: bucket.restore.as_ref().map(|restore| progress(state, restore)),
        last_restore: bucket.last_restore.clone().map(|report| api::RestoreReport {
            time_ms: report.time_ms,
            losses: report.losses,
            notes: report.notes,
        }),
    }
}

/// Returns the progress of a running restore. The numbers of partitions are 0 until the restore has
/// created all its hidden topics.
fn progress(state: &State, restore: &Restore) -> api::RestoreProgress {
    let mut progress = api::RestoreProgress {
        time_ms: restore.time_ms,
        error: restore.error.clone(),
        losses: restore.losses.clone(),
        is_partial: restore.is_partial,
        ..Default::default()
    };
    if restore.is_planned {
        for topic in state.topics() {
            if let Some(hidden) = &topic.restore {
                progress.partition_count += topic.partitions.len() as u32;
                // `cuts` has only the partitions that are not completely copied yet.
                progress.complete_partitions += (topic.partitions.len() - hidden.cuts.len()) as u32;
            }
        }
    }
    progress
}

/// Serves DescribeBucket. The response is empty if the cluster has no bucket. Only a request with
/// `with_details` reads the bucket and asks the other nodes for their problems.
pub async fn describe(
    context: &Context,
    view: &View,
    request: api::DescribeBucketRequest,
    call: RequestContext,
) -> Result<api::DescribeBucketResponse, Error> {
    let state = context.state(Freshness::Linearizable).await?;
    let Some(bucket) = state.bucket() else { return Ok(api::DescribeBucketResponse::default()) };
    let mut shown = show(&state, bucket);
    // The caller may see only a part of the cluster.
    if !view.is_complete() {
        // These texts name the topics and groups of all teams.
        shown.last_restore = None;
        if let Some(restore) = &mut shown.restore {
            restore.error.clear();
            restore.losses.clear();
        }
    }
    let mut response = api::DescribeBucketResponse { bucket: Some(shown), ..Default::default() };
    if !request.with_details {
        return Ok(response);
    }
    // These topics have no backup. The hidden topics of a running restore do not count.
    let excluded = state.topics().filter(|topic| topic.restore.is_none() && !is_uploaded(topic));
    response.excluded_topics = excluded.take(LISTED_MAX).map(|topic| topic.name.clone()).collect();
    response.problems = problems(context, &state, call).await;
    // The store has a longer time limit than the call, so the client would only try again.
    let added = timeout_at(call.deadline, add_times(context, bucket, &mut response)).await;
    let late = |_| Err(BucketError::Unavailable("the store does not answer in time".to_owned()));
    if let Err(error) = added.unwrap_or_else(late) {
        response.problems.insert(0, error.to_string());
    }
    response.problems.truncate(LISTED_MAX);
    Ok(response)
}

/// Adds the earliest and the latest time for a restore, and the partitions that hold the latest
/// time back.
async fn add_times(
    context: &Context,
    bucket: &Bucket,
    response: &mut api::DescribeBucketResponse,
) -> Result<(), BucketError> {
    let history = History::list(context.bucket().store()?).await?;
    if let Some(first_ms) = history.first_ms().await?
        && let Some(latest_ms) = history.latest(|_| true).await?
        && first_ms.max(bucket.oldest_ms) <= latest_ms
    {
        response.oldest_ms = first_ms.max(bucket.oldest_ms);
        response.newest_ms = latest_ms;
    }
    if is_active(bucket) {
        for stalled in history.stalled(silence_ms(context)).await? {
            response.problems.push(format!("{}: {}", stalled.name, stalled.problem()));
        }
    }
    Ok(())
}

/// Returns the failures of the uploads and of the checks on all running nodes.
///
/// A node that is down leads no partition. If its partitions have no other leader, [`add_times`]
/// reports that.
async fn problems(context: &Context, state: &State, call: RequestContext) -> Vec<String> {
    let own = context.node().id();
    let nodes: Vec<NodeId> = state
        .nodes()
        .map(Node::node_id)
        .filter(|id| *id == own || is_alive(context, *id))
        .collect();
    let descriptions = nodes.into_iter().map(|id| async move {
        if id == own {
            return (id, Ok(node::task_failures(context)));
        }
        let described =
            timeout(NODE_TIMEOUT, context.forward(id, api::DescribeNodeRequest {}, call)).await;
        let Ok(described) = described else {
            return (id, Err(Error::Precondition("the node does not answer in time".to_owned())));
        };
        (id, described.map(|node| node.task_failures))
    });
    // One cause often fails all partitions, so each error is listed once.
    let mut subjects: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (id, described) in join_limited(CALLED_NODES_MAX, descriptions).await {
        let failures = described.unwrap_or_else(|error| {
            let error = format!("the results of its checks are unknown: {error}");
            vec![api::TaskFailure { task: TASK_PREFIX.to_owned(), error, ..Default::default() }]
        });
        for api::TaskFailure { task, subject, error, .. } in failures {
            if task.starts_with(TASK_PREFIX) {
                let subject = if subject.is_empty() { format!("node {id}") } else { subject };
                subjects.entry(error).or_default().push(subject);
            }
        }
    }
    let describe = |(error, mut subjects): (String, Vec<String>)| {
        subjects.dedup();
        match subjects.len() {
            1 => format!("{}: {error}", subjects[0]),
            count => format!("{} and {} more: {error}", subjects[0], count - 1),
        }
    };
    subjects.into_iter().take(LISTED_MAX).map(describe).collect()
}
