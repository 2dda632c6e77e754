//! InitProducer: creates producer ids, and new epochs of a producer in one partition.
//!
//! The call can be repeated: an unused id is lost without harm, and an epoch that is raised twice
//! fences the same batches.

use quipu_engine::partition::{Command, Handle, InitProducer, Rejection, Reply, RequestError};
use quipu_protocol::proto::v1::{InitProducerRequest, InitProducerResponse};
use quipu_protocol::types::NodeId;
use tokio::time::timeout_at;

use crate::context::Route;
use crate::context::lookup::PartitionRef;
use crate::leaders::{Kind, send_to_leader};
use crate::peer::RequestContext;
use crate::{Context, Error};

/// Serves an InitProducer request.
pub async fn init_producer(
    context: &Context,
    request: InitProducerRequest,
    call: RequestContext,
) -> Result<InitProducerResponse, Error> {
    if request.topic.is_empty() {
        if request.producer_id != 0 {
            return Err(Error::field("topic", "given, because `producer_id` is"));
        }
        let producer_id = context.producer_id().await?;
        return Ok(InitProducerResponse { producer_id, ..InitProducerResponse::default() });
    }
    let target = context.target(&request.topic, &request.topic_id, request.partition).await?;
    if !target.accepts_records {
        return Err(context.confirmed_read_only_error(&request.topic).await);
    }
    let request = InitProducerRequest { topic_id: target.topic_id.to_string(), ..request };
    let request = &request;
    let attempt = |hint| async move {
        let attempt = attempt(context, target, request, call, hint);
        timeout_at(call.deadline, attempt).await.unwrap_or(Err(Error::OutcomeUnknown))
    };
    let sent = send_to_leader(Kind::Command, call, attempt).await;
    sent.map_err(|error| context.explain_refusal(&request.topic, error))
}

/// Makes one attempt to register the producer at the leader of the partition, on this node or by
/// forwarding. `hint` is the leader that the error of the previous attempt has named.
async fn attempt(
    context: &Context,
    target: PartitionRef,
    request: &InitProducerRequest,
    call: RequestContext,
    hint: Option<NodeId>,
) -> Result<InitProducerResponse, Error> {
    match context.route(target.log, hint) {
        Route::Local(handle) => init_local(context, &handle, target, request.producer_id).await,
        Route::Remote(node) if call.may_forward => {
            context.forward(node, request.clone(), call).await
        }
        Route::Remote(_) | Route::Unknown => Err(context.not_leader(target.log)),
    }
}

/// Registers a producer with the local replica of the partition: a new one, or `known` with a new
/// epoch.
///
/// Only the cluster that created an id gives out its epochs. Otherwise two clusters could give out
/// the same epoch, and take a batch for another one. So a producer of another cluster is fenced and
/// gets a new id. The same happens at the last epoch, which is not given out.
async fn init_local(
    context: &Context,
    handle: &Handle,
    target: PartitionRef,
    known: u64,
) -> Result<InitProducerResponse, Error> {
    let fenced = match register(context, handle, target, known).await {
        // An earlier attempt has fenced the producer with its last epoch.
        Err(Error::Partition(RequestError::Rejected(Rejection::ProducerEpochExhausted))) => {
            InitProducerResponse::default()
        }
        registered => {
            let registered = registered?;
            if known == 0 {
                // The producer is new, so its id is from this cluster.
                return Ok(registered);
            }
            let is_last_epoch = registered.producer_epoch == u32::from(u16::MAX);
            if context.node().cluster().has_created(known) && !is_last_epoch {
                return Ok(registered);
            }
            registered
        }
    };
    let new = register(context, handle, target, 0).await?;
    let InitProducerResponse { fenced_end_sequence, fenced_epoch, .. } = fenced;
    Ok(InitProducerResponse { fenced_end_sequence, fenced_epoch, ..new })
}

/// Gives the producer `known` its next epoch in a partition. If `known` is 0, registers a new id.
async fn register(
    context: &Context,
    handle: &Handle,
    target: PartitionRef,
    known: u64,
) -> Result<InitProducerResponse, Error> {
    loop {
        let producer_id = match known {
            0 => context.producer_id().await?,
            known => known,
        };
        let command = InitProducer { producer_id, fence_previous: known != 0 };
        match handle.command(Command::InitProducer(command)).await {
            Ok(Reply::ProducerInitialized { producer_id, producer_epoch, ended_sequence }) => {
                return Ok(InitProducerResponse {
                    topic_id: target.topic_id.to_string(),
                    producer_id,
                    producer_epoch: producer_epoch.into(),
                    next_sequence: 0,
                    fenced_end_sequence: ended_sequence,
                    fenced_epoch: producer_epoch.saturating_sub(1).into(),
                });
            }
            Ok(_) => {
                return Err(Error::Unexpected(
                    "a producer command returned the response of a group",
                ));
            }
            // The partition already has this id, from earlier metadata of the cluster. Another id
            // is tried.
            Err(RequestError::Rejected(Rejection::ProducerIdTaken)) if known == 0 => {}
            Err(RequestError::NotLeader { .. }) => return Err(context.not_leader(target.log)),
            Err(error) => return Err(error.into()),
        }
    }
}
