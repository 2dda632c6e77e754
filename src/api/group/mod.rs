//! Consumer groups and their offsets.
//!
//! | method | file |
//! |---|---|
//! | CreateGroup, DescribeGroup, ListGroups, AlterGroup, DeleteGroup | `admin` |
//! | CommitOffsets, FetchOffsets, ResetOffsets | `offsets` |
//! | Subscribe, Unsubscribe | `subscribe` |
//! | TraceRecord | `trace` |
//!
//! `cleanup` deletes the offsets of deleted groups, and `webhook` checks the settings of webhooks.
//!
//! `lag` asks the leaders of partitions for offsets, and `partitions` resolves the
//! partitions of a request. `progress` measures all groups in the partitions that this node leads.

pub mod admin;
pub(crate) mod cleanup;
pub mod lag;
pub mod offsets;
pub mod partitions;
pub mod progress;
pub mod subscribe;
pub mod trace;
mod webhook;

pub use self::cleanup::delete_orphaned_offsets;
use crate::tasks::join_limited;

/// Maximum number of concurrent requests to leaders.
const AT_ONCE_MAX: usize = 32;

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

/// Runs a limited number of futures at a time. Returns their outputs in order.
pub fn buffered<F: Future<Output: Send> + Send>(
    futures: impl Iterator<Item = F> + Send,
) -> impl Future<Output = Vec<F::Output>> + Send {
    join_limited(AT_ONCE_MAX, futures)
}
