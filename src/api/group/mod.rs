//! Consumer groups and their offsets.
//!
//! | method | file |
//! |---|---|
//! | CreateGroup, DescribeGroup, ListGroups, AlterGroup, DeleteGroup | `admin` |
//! | CommitOffsets, FetchOffsets, ResetOffsets | `offsets` |
//! | Subscribe, Unsubscribe | `subscribe` |
//! | TraceRecord | `trace` |
//!
//! `arguments` reads the arguments with which AMQP declares a queue.
//! `queues` creates, purges and deletes queues for all protocols. `cleanup` deletes the offsets of
//! deleted groups, and `removals` finished subscriptions. `webhook` checks the settings of
//! webhooks, and `measure` measures all groups in the partitions that this node leads.

pub mod admin;
pub mod arguments;
pub(crate) mod cleanup;
pub mod measure;
pub mod offsets;
pub(crate) mod queues;
pub mod removals;
pub mod subscribe;
pub mod trace;
mod webhook;

pub use self::cleanup::delete_orphaned_offsets;

/// Passes the valid requests to one call of `run`. Returns a result for each request, in order. An
/// invalid request keeps its error.
///
/// # Panics
/// If `run` returns fewer results than it got requests.
pub async fn run_valid<Q, A, E, F: Future<Output = Vec<Result<A, E>>>>(
    requests: Vec<Result<Q, E>>,
    run: impl FnOnce(Vec<Q>) -> F,
) -> Vec<Result<A, E>> {
    let mut valid = Vec::new();
    let checked: Vec<Result<(), E>> =
        requests.into_iter().map(|request| request.map(|request| valid.push(request))).collect();
    let mut results = run(valid).await.into_iter();
    let mut result = || results.next().expect("each valid request has a result");
    checked.into_iter().map(|checked| checked.and_then(|()| result())).collect()
}
