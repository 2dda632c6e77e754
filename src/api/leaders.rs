//! Sends requests to the leaders of partitions, and repeats them until the leaders have answered.
//!
//! # Invariants
//! * If the outcome of any attempt is unknown, a failed call reports an unknown outcome. After a
//!   rejection, the client would resend data that may be stored.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use quipu_engine::partition::{Handle, RequestError};
use quipu_engine::raft::SubmitError;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::types::{LogId, NodeId};
use tokio::time::timeout_at;

use crate::Error;
use crate::context::{Context, Route};
use crate::peer::{Backoff, CallError, RequestContext};

/// The kind of a request to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Changes the partition. Must not be executed twice.
    Once,
    /// Changes the partition. Can be executed twice without harm.
    Command,
    /// Only reads.
    Query,
    /// As [`Self::Query`], or a command whose outcome does not matter. The partitions of a standby
    /// serve it, too.
    Standby,
}

/// Sends a request to the leader of a partition until it succeeds, fails for good, or the call is
/// out of time. `attempt` gets the leader that the last error named.
///
/// # Errors
/// The last error, or [`Error::OutcomeUnknown`] if any attempt may have changed the partition.
pub(super) async fn send_to_leader<T, F: Future<Output = Result<T, Error>>>(
    kind: Kind,
    call: RequestContext,
    attempt: impl Fn(Option<NodeId>) -> F,
) -> Result<T, Error> {
    let mut may_be_done = false;
    let mut hint = None;
    let mut pauses = Backoff::default();
    loop {
        let error = match attempt(hint).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let may_repeat = match error.effect() {
            Effect::NotApplied => call.may_forward || is_overloaded(&error),
            Effect::Unknown => kind != Kind::Once,
            Effect::Final => false,
        };
        may_be_done |= kind != Kind::Query && error.effect() == Effect::Unknown;
        hint = error.leader().filter(|leader| hint != Some(*leader));
        if !may_repeat || !pauses.wait(call.deadline).await {
            return Err(if may_be_done && !error.is_not_stored() {
                Error::OutcomeUnknown
            } else {
                error
            });
        }
    }
}

/// Returns true if this node is overloaded, so that it may execute a later attempt.
fn is_overloaded(error: &Error) -> bool {
    matches!(
        error,
        Error::Overloaded | Error::Partition(RequestError::Overloaded(SubmitError::Overloaded))
    )
}

/// A request that waits for its response.
struct PendingQuery<Q, A> {
    question: Q,
    log: LogId,
    /// The leader that the last error has named, unless the last attempt has used that hint.
    hint: Option<NodeId>,
    result: Option<Result<A, Error>>,
    kind: Kind,
    /// True if an earlier attempt at a command has an unknown outcome.
    may_be_done: bool,
}

impl<Q, A> PendingQuery<Q, A> {
    /// Returns true if there is no response yet, or if another attempt may help.
    fn is_open(&self) -> bool {
        match &self.result {
            None => true,
            Some(Ok(_)) => false,
            Some(Err(error)) => error.effect() != Effect::Final,
        }
    }

    /// Stores the result of an attempt.
    fn take(&mut self, result: Result<A, Error>) {
        let effect = result.as_ref().err().map(Error::effect);
        self.may_be_done |= self.kind == Kind::Command && effect == Some(Effect::Unknown);
        // If the last attempt changed nothing, an earlier one may still have been applied.
        let is_open = self.may_be_done && effect == Some(Effect::NotApplied);
        let leader = result.as_ref().err().and_then(Error::leader);
        self.hint = leader.filter(|leader| self.hint != Some(*leader));
        self.result = Some(if is_open { Err(Error::OutcomeUnknown) } else { result });
    }
}

/// Sends each request to the leader of its partition. `here` runs it on a replica of this node;
/// `there` sends all requests for another node at once. Failed requests are repeated until the
/// call's deadline, so they must be safe to apply twice.
///
/// Returns the responses in the order of the requests.
pub(super) async fn send_to_leaders<Q, A, H, T>(
    context: &Context,
    kind: Kind,
    questions: Vec<(LogId, Q)>,
    call: RequestContext,
    here: impl Fn(Handle, Q) -> H,
    there: impl Fn(NodeId, Vec<(LogId, Q)>) -> T,
) -> Vec<Result<A, Error>>
where
    Q: Clone,
    H: Future<Output = Result<A, Error>>,
    T: Future<Output = Result<Vec<Result<A, Error>>, Error>>,
{
    let open = |(log, question)| PendingQuery {
        question,
        log,
        hint: None,
        result: None,
        kind,
        may_be_done: false,
    };
    let mut all: Vec<PendingQuery<Q, A>> = questions.into_iter().map(open).collect();
    let mut pauses = Backoff::default();
    loop {
        attempt(context, &mut all, call, &here, &there).await;
        let is_over = !call.may_forward || !all.iter().any(PendingQuery::is_open);
        if is_over || !pauses.wait(call.deadline).await {
            break;
        }
    }
    all.into_iter().map(|open| open.result.expect("each request had an attempt")).collect()
}

/// Sends each open request once, concurrently, and stores the results in `all`.
async fn attempt<Q, A, H, T>(
    context: &Context,
    all: &mut [PendingQuery<Q, A>],
    call: RequestContext,
    here: &impl Fn(Handle, Q) -> H,
    there: &impl Fn(NodeId, Vec<(LogId, Q)>) -> T,
) where
    Q: Clone,
    H: Future<Output = Result<A, Error>>,
    T: Future<Output = Result<Vec<Result<A, Error>>, Error>>,
{
    let mut local = Vec::new();
    let mut remote: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    for (n, open) in all.iter_mut().enumerate().filter(|(_, open)| open.is_open()) {
        let route = match open.kind {
            Kind::Standby => context.route(open.log, open.hint),
            Kind::Query => context.route_for_progress(open.log, open.hint),
            Kind::Once | Kind::Command => context.route_for_groups(open.log, open.hint),
        };
        match route {
            Route::Local(handle) => local.push((n, here(handle, open.question.clone()))),
            Route::Remote(node) if call.may_forward => remote.entry(node).or_default().push(n),
            Route::Remote(_) | Route::Unknown => open.take(Err(context.not_leader(open.log))),
        }
    }
    let local = local.into_iter().map(|(n, response)| async move {
        (n, timeout_at(call.deadline, response).await.unwrap_or(Err(Error::OutcomeUnknown)))
    });
    let remote = remote.into_iter().map(|(node, indices)| {
        let questions = indices.iter().map(|n| (all[*n].log, all[*n].question.clone()));
        let response = there(node, questions.collect());
        async move {
            let results = timeout_at(call.deadline, response).await;
            (indices, results.unwrap_or(Err(Error::OutcomeUnknown)))
        }
    });
    let remote: Vec<_> = remote.collect();
    let (local, remote) = tokio::join!(join_all(local), join_all(remote));
    for (n, result) in local {
        let log = all[n].log;
        all[n].take(result.map_err(|error| name_leader(context, log, error)));
    }
    for (indices, results) in remote {
        distribute_results(all, indices, results);
    }
}

/// Assigns the results of a response to their requests. If the call failed, all of them get the
/// same error.
fn distribute_results<Q, A>(
    all: &mut [PendingQuery<Q, A>],
    indices: Vec<usize>,
    results: Result<Vec<Result<A, Error>>, Error>,
) {
    match results {
        Ok(results) if results.len() == indices.len() => {
            indices.into_iter().zip(results).for_each(|(n, result)| all[n].take(result));
        }
        Ok(_) => {
            let wrong = || Error::Unexpected("a response has the wrong number of results");
            indices.into_iter().for_each(|n| all[n].take(Err(wrong())));
        }
        Err(error) => {
            let error = CallError::from(error.detail());
            indices.into_iter().for_each(|n| all[n].take(Err(error.clone().into())));
        }
    }
}

/// Adds the current leader to the error of a replica that does not lead.
fn name_leader(context: &Context, log: LogId, error: Error) -> Error {
    match error {
        Error::Partition(RequestError::NotLeader { .. }) => context.not_leader(log),
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the error of a request after these failed attempts.
    fn client_error(kind: Kind, errors: impl IntoIterator<Item = Error>) -> Option<Error> {
        let log = LogId(uuid::Uuid::nil());
        let hint = None;
        let result = None;
        let mut open = PendingQuery { question: (), log, hint, result, kind, may_be_done: false };
        errors.into_iter().for_each(|error| open.take(Err(error)));
        open.result.and_then(|result: Result<(), Error>| result.err())
    }

    #[test]
    fn a_command_that_may_have_been_applied_is_not_reported_as_rejected() {
        let unknown = || [Error::OutcomeUnknown, Error::NoLeader];
        assert!(matches!(client_error(Kind::Command, unknown()), Some(Error::OutcomeUnknown)));
        assert!(matches!(client_error(Kind::Query, unknown()), Some(Error::NoLeader)));
        assert!(matches!(client_error(Kind::Command, [Error::NoLeader]), Some(Error::NoLeader)));
    }
}
