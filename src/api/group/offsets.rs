//! Commits, fetches and resets the offsets of groups.
//!
//! # Invariants
//! * A reset starts a generation above that of every Kafka member, so that a member that has not
//!   committed yet cannot undo the reset.

use std::sync::Arc;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::Id;
use quipu_engine::group::{Group, Mode, RaisedGeneration};
use quipu_engine::partition::{Command, METADATA_BYTES_MAX, OffsetCommit, ResetOffsets};
use quipu_protocol::proto::internal::GroupOffset;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::skips;
use quipu_protocol::types::{LogId, now_ms};
use uuid::Uuid;

use super::run_valid;
use crate::commands::{execute, execute_in_generation, fence, raise_generations};
use crate::context::lookup::{PartitionRef, find_described_group, find_group};
use crate::convert::{Clock, OffsetSpec};
use crate::page::{Page, page_size, parse_partition_token, partition_token};
use crate::peer::RequestContext;
use crate::progress::lag;
use crate::progress::partitions::GroupStart;
use crate::progress::partitions::{self, GroupPartition};
use crate::queue::declared::check_not_exclusive;
use crate::queue::open::keeps_any;
use crate::queue::upcoming::count_delayed;
use crate::{Context, Error};

/// Maximum number of partitions whose offsets one call resets.
const RESETS_MAX: usize = 5_000;
/// Number of future generations that a reset fences in a group with Kafka's classic protocol.
///
/// Members can begin new generations during the reset, and read the old offset. A partition learns
/// of such a generation only from its first commit, so the reset fences them in advance.
const JOINS_MAX: u64 = 1_000;
/// The member id of commits by clients that are not members.
const NO_MEMBER: Id = Id { high: u64::MAX, low: u64::MAX };

/// A checked offset commit.
#[derive(Debug, Clone)]
pub(crate) struct Commit {
    pub log: LogId,
    pub generation: u64,
    pub next_offset: u64,
    pub leader_epoch: u64,
    pub metadata: String,
}

impl Commit {
    pub(crate) fn of(self, group: Id, member: Id) -> OffsetCommit {
        OffsetCommit {
            group,
            generation: self.generation,
            member,
            offset: self.next_offset,
            leader_epoch: self.leader_epoch,
            metadata: self.metadata,
        }
    }
}

/// Commits those offsets of a group that are valid, each in its partition. Returns the outcomes in
/// the order of the commits.
///
/// A commit can be repeated: the same offset has no further effect.
pub(crate) async fn commit(
    context: &Context,
    group: &Group,
    member: Id,
    commits: Vec<Result<Commit, Error>>,
    call: RequestContext,
) -> Vec<Result<u64, Error>> {
    let command = |commit: Commit| {
        let log = commit.log;
        (log, Command::OffsetCommit(commit.of(group.id, member)))
    };
    let commands = commits.into_iter().map(|commit| commit.map(command)).collect();
    let execute = |commands| async move {
        let committed = execute_in_generation(context, group.id, commands, call).await;
        context.counters().count_commits(&committed);
        committed
    };
    let committed = run_valid(commands, execute).await;
    committed.into_iter().map(|committed| committed.map(|committed| committed.offset)).collect()
}

/// Checks the metadata that a client stores with its offset.
pub(crate) fn check_metadata(metadata: &str) -> Result<(), Error> {
    if metadata.len() > METADATA_BYTES_MAX {
        return Err(Error::field("metadata", format!("at most {METADATA_BYTES_MAX} bytes")));
    }
    Ok(())
}

/// Serves a call that commits offsets.
pub async fn commit_call(
    context: &Context,
    request: api::CommitOffsetsRequest,
    call: RequestContext,
) -> Result<api::CommitOffsetsResponse, Error> {
    let CheckedCommits { group, member, commits } = check_commits(context, &request, call).await?;
    let outcomes = commit(context, &group, member, commits, call).await;
    let outcomes = request.offsets.into_iter().zip(outcomes).map(|(offset, outcome)| {
        use api::offset_commit_outcome::Outcome;
        let outcome = match outcome {
            Ok(next_offset) => Outcome::NextOffset(next_offset),
            Err(error) => Outcome::Error(error.detail()),
        };
        let topic = offset.topic;
        let partition = offset.partition;
        api::OffsetCommitOutcome { topic, partition, outcome: Some(outcome) }
    });
    Ok(api::CommitOffsetsResponse { outcomes: outcomes.collect() })
}

/// The offset commits of a request. An invalid commit does not affect the others.
pub(crate) struct CheckedCommits {
    pub group: Arc<Group>,
    pub member: Id,
    pub commits: Vec<Result<Commit, Error>>,
}

/// Checks a request that commits offsets.
pub(crate) async fn check_commits(
    context: &Context,
    request: &api::CommitOffsetsRequest,
    call: RequestContext,
) -> Result<CheckedCommits, Error> {
    let (state, group) = known_or_new(context, request).await?;
    crate::progress::partitions::check_count("offsets", request.offsets.len(), &state, &group)?;
    if group.mode().is_queue() {
        let text = format!("group {:?} is a queue: acknowledge its records with Ack", group.name);
        return Err(Error::WrongGroupMode(text));
    }
    let member = member_of(&request.member_id)?;
    let offsets = request.offsets.iter();
    let mut commits = offsets.map(|offset| checked(&state, &group, member, offset)).collect();
    if member.is_none() {
        let complete = |commits| add_generations(context, &group, commits, call);
        commits = run_valid(commits, complete).await;
    }
    let member = member.unwrap_or(NO_MEMBER);
    Ok(CheckedCommits { group, member, commits })
}

/// Returns the group of a commit. Uses the metadata of this node if the request shows that this
/// metadata is recent enough, and otherwise the newest metadata.
async fn known_or_new(
    context: &Context,
    request: &api::CommitOffsetsRequest,
) -> Result<(Arc<State>, Arc<Group>), Error> {
    let state = context.local_state()?;
    let newest = request.offsets.iter().map(|offset| offset.generation).max().unwrap_or(0);
    let Some(group) = state.groups().named(&request.group).cloned() else {
        // The group may be new.
        return find_group(context, &request.group).await;
    };
    if newest == 0 {
        // Without a generation, the request does not show how recent the metadata must be.
        return find_group(context, &request.group).await;
    }
    if newest > group.generation {
        // The client may know a later generation than this node.
        return find_group(context, &request.group).await;
    }
    if request.offsets.iter().any(|offset| state.topic_named(&offset.topic).is_none()) {
        // The topic may be new.
        return find_group(context, &request.group).await;
    }
    Ok((state, group))
}

/// Parses the optional id of a member.
pub(crate) fn member_of(text: &str) -> Result<Option<Id>, Error> {
    if text.is_empty() {
        return Ok(None);
    }
    let Ok(id) = uuid::Uuid::try_parse(text) else {
        return Err(Error::field("member_id", "a UUID that this group gave"));
    };
    Ok(Some(Id::from(id)))
}

/// Checks the commit of one offset, and determines its generation. `member` is `None` for a client
/// that is not a member of the group.
fn checked(
    state: &State,
    group: &Group,
    member: Option<Id>,
    offset: &api::OffsetCommit,
) -> Result<Commit, Error> {
    check_metadata(&offset.metadata)?;
    let target = target_of(state, group, offset)?;
    let assigned = group.assignment(target.topic(), target.partition);
    let generation = match (member, offset.generation) {
        // A commit without a generation counts for the current assignment, which must be the
        // member's own.
        (Some(member), 0) => match assigned {
            Some(assigned) if assigned.member == member => assigned.generation,
            _ => return Err(Error::NotOwner),
        },
        // No member has this generation yet. Only the log knows whether a generation is too old.
        (Some(_), given) if given > group.generation => {
            let expected = "the one in which the member got the partition";
            return Err(Error::field("generation", expected));
        }
        (Some(member), given) => {
            // DURABILITY: a deleted group of the same name had the same generations, so the log
            // could accept the commit of its member, and this group would skip records.
            let is_outdated = assigned.is_some_and(|assigned| given < assigned.generation);
            if !is_outdated && group.member(member).is_none() {
                return Err(Error::NotOwner);
            }
            given
        }
        // A client that is not a member may commit only in a partition that no member reads.
        (None, 0) if assigned.is_none() => 0,
        (None, 0) => return Err(Error::NotOwner),
        (None, _) => return Err(Error::field("generation", "0 without a member")),
    };
    Ok(Commit {
        log: target.log,
        generation,
        next_offset: offset.next_offset,
        leader_epoch: offset.leader_epoch,
        metadata: offset.metadata.clone(),
    })
}

/// Returns the partition that an offset commit names. Fails if the group does not read the topic,
/// or if the commit has the id of another topic, such as a deleted one with the same name.
fn target_of(
    state: &State,
    group: &Group,
    offset: &api::OffsetCommit,
) -> Result<PartitionRef, Error> {
    let Some(topic) = state.topic_named(&offset.topic) else {
        return Err(Error::UnknownTopic(offset.topic.clone()));
    };
    partitions::check_reads(group, topic)?;
    let requested = crate::convert::topic_id(&offset.topic_id)?;
    if requested.is_some_and(|requested| requested != topic.root.uuid()) {
        return Err(Error::UnknownTopicId(offset.topic_id.clone()));
    }
    let partitions = topic.partitions.len();
    if offset.partition as usize >= partitions {
        let topic = offset.topic.clone();
        let partition = offset.partition;
        return Err(Error::UnknownPartition { topic, partition, partitions });
    }
    Ok(partitions::target(topic, offset.partition))
}

/// Adds the current generations to the commits of a client without membership. A later member
/// fences this client.
async fn add_generations(
    context: &Context,
    group: &Group,
    commits: Vec<Commit>,
    call: RequestContext,
) -> Vec<Result<Commit, Error>> {
    // The fence registers the group where it is new. Elsewhere it is rejected, and the error has
    // the current generation.
    let fences = commits.iter().map(|commit| fence(group, commit.log, 0)).collect();
    let fenced = execute(context, fences, call).await;
    let mut completed = Vec::with_capacity(commits.len());
    for (commit, fenced) in commits.into_iter().zip(fenced) {
        let generation = match fenced {
            Ok(fenced) => fenced.generation,
            Err(error) => error.generation().unwrap_or(0),
        };
        // DURABILITY: a later generation can belong to a member that this node does not know yet.
        // The commit could skip records that this member has not read. So the commit gets at most
        // the generation that this node knows, and the log then rejects it.
        completed.push(Ok(Commit { generation: generation.min(group.generation), ..commit }));
    }
    completed
}

/// Returns a page of the offsets of a group.
pub async fn fetch(
    context: &Context,
    request: api::FetchOffsetsRequest,
    call: RequestContext,
) -> Result<api::FetchOffsetsResponse, Error> {
    let (state, group) = find_described_group(context, &request.group).await?;
    let partitions = partitions::named(&state, &group, &request.topics)?;
    let (partitions, after_page) =
        page_of(partitions, &request.page_token, page_size(request.page_size))?;
    let starts = partitions::starts(&group, &partitions);
    let found = lag::inspect(context, group.id, starts, call).await;
    let now_ms = now_ms();
    let finds_delayed = request.find_delayed && group.mode().is_queue();
    let mut offsets = Vec::new();
    for (partition, found) in partitions.into_iter().zip(found) {
        let mut offset = shown(&group, partition.clone(), found, now_ms);
        if finds_delayed {
            let unread = offset.next_offset.max(offset.log_start_offset)..offset.high_watermark;
            // The numbers are estimates, so an unreadable record does not fail the call.
            let delayed =
                count_delayed(context, &group, &partition, unread, call).await.unwrap_or(0);
            offset.lag = offset.lag.map(|lag| lag - delayed);
            offset.delayed = offset.delayed.map(|known| known + delayed);
        }
        offsets.push(offset);
    }
    // The metadata of offsets can be long, so not all offsets may fit into the response.
    let mut response = api::FetchOffsetsResponse::default();
    let (offsets, next) = Page::beside(&response).take(offsets, usize::MAX);
    response.offsets = offsets;
    response.next_page_token =
        next.map_or(after_page, |next| partition_token(&next.topic, next.partition));
    Ok(response)
}

/// Returns the offsets of a group in all partitions, as their leaders know them.
pub async fn measure(
    context: &Context,
    state: &State,
    group: &Group,
    call: RequestContext,
) -> Vec<api::GroupOffset> {
    let partitions = partitions::all(state, group);
    let starts = partitions::starts(group, &partitions);
    let found = lag::measure(context, group.id, starts, call).await;
    let now_ms = now_ms();
    let found = partitions.into_iter().zip(found);
    found.map(|(partition, found)| shown(group, partition, found, now_ms)).collect()
}

/// Returns the partitions of a page, and the token of the next one.
fn page_of(
    mut partitions: Vec<GroupPartition>,
    token: &str,
    count_max: usize,
) -> Result<(Vec<GroupPartition>, String), Error> {
    let start = parse_partition_token(token)?;
    partitions.retain(|found| (found.topic.as_str(), found.target.partition) >= start);
    let rest = partitions.split_off(partitions.len().min(count_max));
    let next = rest.first().map(|next| partition_token(&next.topic, next.target.partition));
    Ok((partitions, next.unwrap_or_default()))
}

/// Converts the answer of a partition's leader for clients, and computes the lag. If the leader has
/// not answered, the result has only the partition, its member and the error.
fn shown(
    group: &Group,
    partition: GroupPartition,
    found: Result<GroupOffset, Error>,
    now_ms: i64,
) -> api::GroupOffset {
    let GroupPartition { topic, target } = partition;
    let assigned = group.assignment(target.topic(), target.partition);
    let shown = api::GroupOffset {
        topic,
        partition: target.partition,
        member_id: assigned.map_or_default(|assigned| assigned.member.uuid().to_string()),
        ..api::GroupOffset::default()
    };
    let progress = match found {
        Ok(progress) => progress,
        Err(error) => {
            return api::GroupOffset { error: Some(error.detail()), ..shown };
        }
    };
    let is_needed =
        group.first_needed((target.topic(), &shown.topic), target.partition, None).is_some();
    if !progress.is_stored && (!is_needed || !group.knows_start(target.topic(), target.partition)) {
        // Wherever the group starts, an empty partition has no lag.
        let lag = (!is_needed || lag::unread(&progress) == 0).then_some(0);
        let GroupOffset { offset, generation, log_start_offset, high_watermark, .. } = progress;
        return api::GroupOffset {
            lag,
            lag_ms: lag,
            next_offset: offset,
            generation,
            log_start_offset,
            high_watermark,
            ..shown
        };
    }
    // `without_match` counts the next offsets that the filter of a queue is known to skip.
    let next_offset = progress.offset + progress.without_match;
    // Records that retention has deleted count as `missed_records`, not as lag.
    let next_readable = next_offset.max(progress.log_start_offset);
    let unread = lag::unread(&progress);
    let is_queue = group.mode().is_queue();
    let age_ms = progress.oldest_unread_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms));
    api::GroupOffset {
        next_offset,
        committed: progress.is_committed,
        metadata: progress.metadata,
        leader_epoch: progress.leader_epoch,
        generation: progress.generation,
        log_start_offset: progress.log_start_offset,
        high_watermark: progress.high_watermark,
        // A queue has passed its blocked, leased and retrying records, but has not finished them.
        // Dead letters and delayed records are no lag.
        lag: Some(unread + progress.blocked + progress.leased + progress.retrying),
        lag_ms: Some(u64::try_from(age_ms).unwrap_or(0)),
        missed_records: skips::count(&progress.skips, next_offset..next_readable),
        skips: progress.skips,
        leased: is_queue.then_some(progress.leased),
        retrying: is_queue.then_some(progress.retrying),
        dead_letters: is_queue.then_some(progress.dead_letters),
        delayed: is_queue.then_some(progress.delayed),
        full: is_queue.then_some(progress.is_full),
        // With `breaker_failures` 0, the queue has no circuit breaker. The partition learns that
        // only with the next lease, and can report an open breaker until then.
        breaker_open: is_queue
            .then_some(progress.is_breaker_open && group.settings().breaker_failures > 0),
        ..shown
    }
}

/// Serves a call that resets offsets.
pub async fn reset(
    context: &Context,
    request: api::ResetOffsetsRequest,
    call: RequestContext,
) -> Result<api::ResetOffsetsResponse, Error> {
    reset_as(context, request, false, call).await
}

/// Like [`reset`]. `is_owner` is true for an AMQP client, which reaches only its own exclusive
/// queues.
pub(super) async fn reset_as(
    context: &Context,
    request: api::ResetOffsetsRequest,
    is_owner: bool,
    call: RequestContext,
) -> Result<api::ResetOffsetsResponse, Error> {
    let to = GroupStart::parse(request.target.clone(), "to")?;
    let latest = Some(api::offset_spec::Spec::Boundary(api::LogBoundary::Latest.into()));
    if request.keep_dead_letters
        && request.target.as_ref().is_some_and(|target| target.spec != latest)
    {
        return Err(Error::field(
            "keep_dead_letters",
            "false, unless the target is the latest offset",
        ));
    }
    if request.keep_leased && !request.keep_dead_letters {
        return Err(Error::field("keep_leased", "false, unless `keep_dead_letters` is true"));
    }
    let (state, group) = find_group(context, &request.group).await?;
    if !is_owner {
        check_not_exclusive(&group)?;
    }
    let partitions = partitions::named(&state, &group, &request.topics)?;
    let (partitions, next_page_token) = page_of(partitions, &request.page_token, RESETS_MAX)?;
    let starts = partitions::starts(&group, &partitions);
    let before = lag::inspect(context, group.id, starts, call).await;
    let after = if group.mode().is_queue() && to == GroupStart::LATEST {
        // A purge up to the high watermark would leave the records behind an open transaction.
        partitions::acknowledged_ends(context, &partitions, call).await
    } else {
        partitions::offsets(context, &to, &partitions, call).await?
    };
    let mut changes: Vec<Result<Change, Error>> = Vec::with_capacity(partitions.len());
    for (before, after) in before.into_iter().zip(after) {
        changes.push(match (before, after) {
            (Ok(before), Ok(after)) => Ok((before, after)),
            (Err(error), _) | (_, Err(error)) => Err(error),
        });
    }
    check_replayable(context, &group, &to, &partitions, &changes, call).await?;
    if !request.validate_only {
        changes = move_positions(context, &group, &partitions, changes, &request, call).await?;
    }
    let mut resets = Vec::with_capacity(partitions.len());
    for (GroupPartition { topic, target }, change) in partitions.into_iter().zip(changes) {
        let mut reset =
            api::OffsetReset { topic, partition: target.partition, ..Default::default() };
        let mut unfinished = 0;
        match change {
            Ok((before, after)) => {
                reset.old_offset = before.offset;
                reset.new_offset = after;
                unfinished = lag::unfinished(&before);
                if group.mode().is_queue() && !request.validate_only {
                    let unread = before.offset.max(before.log_start_offset)..after;
                    let purged = quipu_protocol::skips::count(&before.skips, unread);
                    crate::counters::add(&context.counters().queue_purged, purged);
                }
                reset.skips = before.skips;
            }
            Err(error) => reset.error = Some(error.detail()),
        }
        if group.mode().is_queue() {
            reset.unfinished = Some(unfinished);
        }
        resets.push(reset);
    }
    Ok(api::ResetOffsetsResponse { resets, next_page_token })
}

/// The state of a group in a partition before a reset, and its new offset.
type Change = (GroupOffset, u64);

/// Fails if a replay includes unfinished records that the log no longer contains.
///
/// DURABILITY: the reset would discard the queue's copies instead of redelivering them.
async fn check_replayable(
    context: &Context,
    group: &Group,
    to: &GroupStart,
    partitions: &[GroupPartition],
    changes: &[Result<Change, Error>],
    call: RequestContext,
) -> Result<(), Error> {
    let since_ms = match to {
        // The queue knows only the append times of its records.
        GroupStart::At(OffsetSpec::Earliest | OffsetSpec::Time(_, Clock::Event)) => i64::MIN,
        GroupStart::At(OffsetSpec::Time(time_ms, _)) => *time_ms,
        GroupStart::At(_) | GroupStart::Group(_) => return Ok(()),
    };
    for (GroupPartition { topic, target }, change) in partitions.iter().zip(changes) {
        let Ok((before, after)) = change else { continue };
        if lag::unfinished(before) > 0
            && keeps_any(context, group.id, target.log, since_ms, *after, call).await?
        {
            return Err(Error::Precondition(format!(
                "the reset would lose unfinished records or dead letters of {topic}/{}, because \
                 queue {:?} holds their only copies; finish them first, replay with a second \
                 queue, or discard them by resetting this partition to offset {after}",
                target.partition, group.name
            )));
        }
    }
    Ok(())
}

/// Resets offsets in the logs of the partitions, and makes the members restart from there. Returns
/// the changes that were made.
///
/// If the call ends between the two steps, the next commit of each member is rejected, and the
/// member restarts then: see [`execute_in_generation`].
async fn move_positions(
    context: &Context,
    group: &Group,
    partitions: &[GroupPartition],
    changes: Vec<Result<Change, Error>>,
    request: &api::ResetOffsetsRequest,
    call: RequestContext,
) -> Result<Vec<Result<Change, Error>>, Error> {
    // DURABILITY: unless the reset fences its generation, a Kafka member would undo the reset with
    // its next commit.
    let above = if group.mode() == Mode::Classic { group.generation + JOINS_MAX } else { 0 };
    // The id makes the command idempotent. If a retry reset a queue again, the queue would deliver
    // the records again that workers have acknowledged since the first attempt.
    let id = Uuid::new_v4().as_u64_pair().0;
    let command = |(target, (before, offset)): &(PartitionRef, Change)| {
        // If this node hangs now, the client may reset the group through another node. `after` lets
        // the partition reject this command if it arrives after that other reset.
        let after = Some(before.reset_id);
        let reset = ResetOffsets {
            group: group.id,
            offset: *offset,
            above,
            id,
            after,
            keeps_dead_letters: request.keep_dead_letters,
            keeps_leases: request.keep_leased,
            is_of_link: false,
        };
        (target.log, Command::ResetOffsets(reset))
    };
    let resets = partitions
        .iter()
        .zip(changes)
        .map(|(partition, change)| Ok((partition.target, change?)))
        .collect();
    let reset = |resets: Vec<(PartitionRef, Change)>| async move {
        let done = execute(context, resets.iter().map(command).collect(), call).await;
        let done = resets.into_iter().zip(done);
        done.map(|((target, change), done)| Ok((target, change, done?.generation))).collect()
    };
    let done: Vec<Result<_, Error>> = run_valid(resets, reset).await;
    let raised = done.iter().flatten().map(|(target, _, log_generation)| RaisedGeneration {
        topic: target.topic(),
        partition: target.partition,
        log_generation: *log_generation,
    });
    raise_generations(context, group.id, raised.collect()).await?;
    Ok(done.into_iter().map(|done| done.map(|(_, change, _)| change)).collect())
}
