//! Fences the former owner of a partition and loads the committed offset.
//!
//! The fence comes first. All earlier commits are then in the response, and the former owner can
//! commit nothing more. So the offset that is read cannot change any more.
//!
//! # Invariants
//! * The new owner waits until no transaction holds an offset of its group, so that it does not
//!   process the records of that transaction again.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::group::Group;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::internal::GroupOffset;
use quipu_protocol::proto::v1::ResumePosition;
use tokio::time::sleep;

use crate::commands::{execute_in_generation, fence};
use crate::context::lookup::PartitionRef;
use crate::peer::{CallSource, RequestContext};
use crate::progress::lag;
use crate::transaction::coordinator::ask_outcome;
use crate::{Context, Error};

const PAUSE: Duration = Duration::from_millis(100);

/// A partition whose log has a fence for this member.
#[derive(Debug)]
pub(super) struct FencedPartition {
    /// The next offset to read.
    pub(super) next_offset: u64,
    /// True if the member continues from its own position.
    pub(super) is_resumed: bool,
    /// The group's committed offset.
    pub(super) progress: GroupOffset,
}

/// Fences a partition for its owner in `generation`. Retries until it succeeds.
///
/// `resume` is the member's last position. The member continues there if no other member had the
/// partition since.
///
/// Cancel safe: a fence without a waiting caller rejects only members that no longer own the
/// partition.
///
/// # Errors
/// `ILLEGAL_GENERATION` if the partition has a later generation, which the next
/// metadata shows. All other errors are final.
pub(super) async fn fence_and_load(
    context: Context,
    group: Arc<Group>,
    target: PartitionRef,
    generation: u64,
    resume: Option<ResumePosition>,
) -> Result<FencedPartition, Error> {
    let (previous, progress) = fence_partition(&context, &group, target, generation).await?;
    let GroupOffset { offset, high_watermark, .. } = progress;

    let resumed = match resume {
        None => None,
        // Another member has had the partition since, or the offsets were reset.
        Some(resume) if resume.generation != previous => None,
        // The group has committed a later offset.
        Some(resume) if resume.next_offset < offset => None,
        // The member cannot have read records that the log does not have.
        Some(resume) if resume.next_offset > high_watermark.max(offset) => None,

        Some(resume) => Some(resume.next_offset),
    };
    let next_offset = resumed.unwrap_or(offset);
    Ok(FencedPartition { next_offset, is_resumed: resumed.is_some(), progress })
}

/// Fences all earlier generations, then reads the group's offset. Also returns the previous
/// generation.
async fn fence_partition(
    context: &Context,
    group: &Group,
    target: PartitionRef,
    generation: u64,
) -> Result<(u64, GroupOffset), Error> {
    let start = group.start_offset(target.topic(), target.partition).unwrap_or(0);
    let fence = || {
        let commands = vec![fence(group, target.log, generation)];
        execute_in_generation(context, group.id, commands, call())
    };
    let inspect = || lag::inspect(context, group.id, vec![(target.log, start)], call());
    loop {
        let fenced = repeat(&fence).await?;
        let progress = repeat(&inspect).await?;
        if !progress.is_stored && progress.offset > progress.high_watermark {
            // A mirror that is copied again has not reached the group's start yet.
            sleep(PAUSE).await;
            continue;
        }
        if progress.generation == generation && progress.held_by.is_none() {
            return Ok((fenced.previous, progress));
        }
        if let Some(transaction) = &progress.held_by {
            // An open transaction holds an offset commit, so the offset can still change. If the
            // transaction belongs to a former owner and is undecided, the coordinator aborts it.
            let is_urgent = progress.held_generation < generation;
            let resolved = ask_outcome(context, target.log, transaction, Duration::ZERO, is_urgent);
            if !resolved.await.unwrap_or(false) {
                sleep(PAUSE).await;
            }
        }
        // Offsets were reset in the meantime, or another member has the partition. The log rejects
        // the next fence.
    }
}

fn call() -> RequestContext {
    RequestContext::with_default_timeout(CallSource::INTERNAL)
}

/// Repeats a request to one partition until it succeeds or fails for good.
async fn repeat<T, F: Future<Output = Vec<Result<T, Error>>>>(
    request: impl Fn() -> F,
) -> Result<T, Error> {
    loop {
        match request().await.pop().expect("the request has a result") {
            Err(error) if error.effect() != Effect::Final => {}
            done => return done,
        }
        sleep(PAUSE).await;
    }
}
