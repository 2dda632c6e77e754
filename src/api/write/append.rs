//! Submits a checked batch to the leader of its partition, on this node or on another one. Every
//! protocol stores its batches through [`submit`].

use std::future::{Ready, ready};

use futures_util::future::{BoxFuture, Either};
use quipu_engine::partition::{Handle, PendingAppend, RequestError};
use quipu_engine::raft::SubmitError;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::v1::ProduceResponse;
use quipu_protocol::types::NodeId;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::timeout_at;

use super::conditional;
use super::leader_streams::LeaderStreams;
use super::produce::ValidatedRequest;
use crate::context::Route;
use crate::peer::{CallError, RequestContext, ResponseReceiver};
use crate::{Context, Error};

/// The outcome of a batch.
pub(super) type Produced = Result<ProduceResponse, Error>;

/// A batch that was submitted at once, or the wait for space in a queue.
type Submission = Either<Ready<Appending>, BoxFuture<'static, Appending>>;

/// The way to a leader on another node.
pub(super) enum Forwarding<'a> {
    /// A call of its own, to the leader that an earlier attempt was told, if there is one.
    Call(Option<NodeId>),
    /// The streams of a connection, which keep its batches in order.
    Streams(&'a mut LeaderStreams),
}

/// The source of a batch's outcome.
pub(super) enum Appending {
    /// The partition's replica on this node.
    Here(PendingAppend),
    /// A stream to the leader's node.
    There(ResponseReceiver),
    /// A call to the leader's node, or a conditional append. It runs only in [`Self::outcome`].
    Call(BoxFuture<'static, Produced>),
    /// The batch was not submitted. The error is taken once.
    Refused(Option<Error>),
}

/// Submits a batch, without waiting for its outcome.
pub(super) fn submit(
    context: &Context,
    checked: &ValidatedRequest,
    forwarding: Forwarding<'_>,
    call: RequestContext,
) -> Submission {
    let log = checked.target.log;
    let route = match &forwarding {
        Forwarding::Call(hint) => context.route(log, *hint),
        Forwarding::Streams(streams) => streams.route(context, log),
    };
    let submitted = match route {
        Route::Local(handle) => submit_here(context, handle, checked, call),
        Route::Remote(node) if call.may_forward => {
            forward(context, node, checked, forwarding, call)
        }
        Route::Remote(_) | Route::Unknown => Err(context.not_leader(log)),
    };
    submitted.unwrap_or_else(|error| at_once(Appending::Refused(Some(error))))
}

fn submit_here(
    context: &Context,
    handle: Handle,
    checked: &ValidatedRequest,
    call: RequestContext,
) -> Result<Submission, Error> {
    context.check_has_skipped(&handle)?;
    if checked.is_lookup() {
        return Ok(at_once(Appending::Here(handle.look_up(checked.batch.clone())?)));
    }
    if let Some(position) = checked.condition() {
        let appending =
            conditional::append(context.clone(), handle, checked.clone(), position.clone());
        return Ok(at_once(Appending::Call(Box::pin(appending))));
    }
    let begun = checked.transaction_to_begin();
    if begun.is_none() {
        match handle.try_submit(checked.batch.clone(), checked.acks) {
            Err(RequestError::Overloaded(SubmitError::Overloaded)) => {}
            submitted => return Ok(at_once(Appending::Here(submitted?))),
        }
    }
    let batch = checked.batch.clone();
    let acks = checked.acks;
    Ok(when_there_is_space(call, async move {
        let submitted = match begun {
            Some(transaction) => handle.begin_and_submit(transaction, batch, acks).await,
            None => handle.submit(batch, acks).await,
        };
        Ok(Appending::Here(submitted?))
    }))
}

fn forward(
    context: &Context,
    node: NodeId,
    checked: &ValidatedRequest,
    forwarding: Forwarding<'_>,
    call: RequestContext,
) -> Result<Submission, Error> {
    checked.check_is_wanted(context)?;
    let request = checked.to_forward();
    let Forwarding::Streams(streams) = forwarding else {
        let context = context.clone();
        let calling = async move { context.forward(node, request, call).await };
        return Ok(at_once(Appending::Call(Box::pin(calling))));
    };
    let stream = streams.stream(context, node, call.trace)?;
    Ok(match stream.try_send(request) {
        Ok(outcome) => at_once(Appending::There(outcome)),
        Err(request) => {
            let sending = stream.send(request);
            when_there_is_space(call, async move { Ok(Appending::There(sending.await)) })
        }
    })
}

fn at_once(appending: Appending) -> Submission {
    Either::Left(ready(appending))
}

fn when_there_is_space(
    call: RequestContext,
    submitting: impl Future<Output = Result<Appending, Error>> + Send + 'static,
) -> Submission {
    Either::Right(Box::pin(async move {
        let submitted = timeout_at(call.deadline, submitting).await;
        let submitted = submitted.unwrap_or(Err(Error::Overloaded));
        submitted.unwrap_or_else(|error| Appending::Refused(Some(error)))
    }))
}

impl Appending {
    /// Returns the outcome if it is known. Must not be called again after that.
    pub(super) fn try_outcome(
        &mut self,
        context: &Context,
        checked: &ValidatedRequest,
    ) -> Option<Produced> {
        match self {
            Self::Here(appending) => checked.try_response(context, appending),
            Self::There(outcome) => match outcome.try_recv() {
                Err(TryRecvError::Empty) => None,
                received => Some(of_remote(received.ok())),
            },
            Self::Call(_) => None,
            Self::Refused(error) => error.take().map(Err),
        }
    }

    /// Waits for the outcome. It is unknown after the deadline of the call, which also passes if
    /// the disk of this node hangs.
    pub(super) async fn outcome(
        self,
        context: &Context,
        checked: &ValidatedRequest,
        call: RequestContext,
    ) -> Produced {
        let outcome = async {
            match self {
                Self::Here(appending) => {
                    checked.checked_response(context, appending.outcome().await).await
                }
                Self::There(outcome) => of_remote(outcome.await.ok()),
                Self::Call(calling) => calling.await,
                Self::Refused(error) => Err(error.unwrap_or(Error::OutcomeUnknown)),
            }
        };
        timeout_at(call.deadline, outcome).await.unwrap_or(Err(Error::OutcomeUnknown))
    }
}

/// Returns the outcome of a batch that went over a stream, or adds a reason to an error of the
/// connection.
///
/// DURABILITY: without an outcome, the other node may have stored the batch. This node is stopping,
/// for example because its disk has failed.
fn of_remote(received: Option<Result<ProduceResponse, CallError>>) -> Produced {
    let error = match received {
        Some(Ok(response)) => return Ok(response),
        Some(Err(error)) => Error::from(error),
        None => return Err(Error::OutcomeUnknown),
    };
    if error.reason().is_some() {
        return Err(error);
    }
    match error.effect() {
        Effect::NotApplied => Err(Error::NoLeader),
        Effect::Unknown | Effect::Final => Err(Error::OutcomeUnknown),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forwarded_batch_without_an_outcome_may_be_stored() {
        assert!(matches!(of_remote(None), Err(Error::OutcomeUnknown)));
    }
}
