//! Serves `quipu link promote`: checks that topics can move to this cluster, begins the move, and
//! waits for its end. [`super::hand_over`] takes the steps.

use std::time::Duration;

use quipu_api::convert::OffsetSpec;
use quipu_api::group::buffered;
use quipu_api::group::partitions::{GroupPartition, partitions_of};
use quipu_api::limits::NAMED_PARTITIONS_MAX;
use quipu_api::log::offsets::look_up;
use quipu_api::peer::{CallSource, RequestContext};
use quipu_api::{Context, Error, Freshness};
use quipu_engine::cluster::command::{
    CommandKind, HandOver, HandOverPhase, Link, MovingTopic, OpenMirrors, SetHandOver, Topic,
};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::subscription::{is_in_use, reads};
use quipu_engine::group::to_groups;
use quipu_protocol::proto::v1::{self as api, MirroredPartition};
use quipu_protocol::skips;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::partner::Origin;
use super::preconditions::{
    self, check_needed_records, existing_groups, groups_of, is_moving_group, lag_records, names_of,
};
use super::rules::{self, is_replaced, moving_topics};
use super::{describe, find};

/// Time for which a call waits for the confirmation of the origin.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(12);
/// Time for which a move waits for an answer that it can do without.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Moves the topics of a link to this cluster.
///
/// If the origin answers, the call first tries a planned hand-over, which loses no record. Only if
/// that fails, and the request has `force`, does this cluster take over without the origin.
pub async fn promote(
    context: &Context,
    request: api::PromoteLinkRequest,
    call: RequestContext,
) -> Result<api::PromoteLinkResponse, Error> {
    let state = context.state(Freshness::Linearizable).await?;
    let link = find(&state, &request.name)?;
    let topics = selected(&state, &link, &request.topics)?;
    let described = api::DescribeLinkRequest { name: request.name.clone(), ..Default::default() };
    let (origin, described) = tokio::join!(
        Origin::describe(&link.servers, link.access.as_ref()),
        describe::describe_all(context, described, call)
    );
    let origin = origin.and_then(|origin| origin.check(&link).map(|()| origin));
    let mut copies = described?.partitions;
    copies.retain(|copy| topics.iter().any(|topic| topic.name == copy.topic));
    let mut response = response(&state, &link, &topics, &copies, origin.is_ok());
    let known = origin.as_ref().map_or(&[][..], |origin| &origin.topics[..]);
    let hand_over = HandOver {
        token: Uuid::new_v4().into(),
        topics: moving_topics(&link, topics.iter().copied(), known),
        phase: HandOverPhase::Sealing.into(),
        may_skip_records: request.force,
    };
    response.split_groups = split_groups(&state, &link, origin.as_ref().ok(), &hand_over.topics)?;
    if request.force {
        response.warnings = preconditions::warnings(&state, &link, &copies, &topics);
    }
    let planned = match &origin {
        // The validation of a forced move only reports what would be missing.
        Ok(_) if request.force && request.validate_only => return Ok(response),
        Ok(origin) => {
            let is_forced = request.force;
            let planned =
                Planned { state: &state, link: &link, hand_over: &hand_over, origin, is_forced };
            planned.run(context, &copies, request.validate_only, call.deadline).await
        }
        Err(error) => Err(lost_origin(error)),
    };
    if matches!(planned, Ok(true)) && !request.validate_only {
        retain_staying(&mut response.split_groups, &link, call).await;
    }
    if !request.force {
        let is_confirmed = planned?;
        response.unconfirmed = !is_confirmed;
        return Ok(response);
    }
    match planned {
        Ok(true) => {
            // The planned hand-over has succeeded, so no record is lost.
            response.missing_records = Some(0);
            response.missing_ms = 0;
        }
        Ok(false) | Err(_) => {
            response.aborted = aborted_records(context, &topics).await;
            let latest = context.local_state()?;
            if origin.is_ok()
                && let Some(current) = latest.link(&link.name)
                && current.hand_overs.iter().any(|other| other.token != hand_over.token)
            {
                // Another call may be about to move the topics without a loss.
                return Err(in_progress());
            }
            if !request.validate_only {
                let reason = planned.err().map(|error| error.to_string());
                tracing::warn!(link = link.name, reason, "taking over without the other cluster");
                for records in &response.aborted {
                    tracing::warn!(
                        topic = records.topic,
                        partition = records.partition,
                        first_offset = records.first_offset,
                        "a forced move may abort transactions that the other cluster has committed"
                    );
                }
                open(context, &link, hand_over, &copies).await?;
            }
            response.aborted.truncate(NAMED_PARTITIONS_MAX);
        }
    }
    Ok(response)
}

/// A hand-over in which the origin takes part.
struct Planned<'a> {
    state: &'a State,
    link: &'a Link,
    hand_over: &'a HandOver,
    origin: &'a Origin,
    /// Also moves topics whose copies lack many records, or whose clients cannot follow.
    is_forced: bool,
}

impl Planned<'_> {
    /// Moves the topics, or only checks that this can succeed soon. Returns false if the origin
    /// does not confirm the move in time.
    async fn run(
        &self,
        context: &Context,
        copies: &[MirroredPartition],
        validate_only: bool,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let Self { state, link, hand_over, origin, is_forced } = self;
        // The origin cannot hand over topics that it has deleted. Their copies are opened directly.
        let mut deleted = Vec::new();
        let mut topics = Vec::new();
        for moving in &hand_over.topics {
            if rules::is_deleted(moving, &origin.topics) {
                deleted.push(*moving);
            } else {
                topics.push(*moving);
            }
        }
        for moving in &deleted {
            let Some(copy) = state.topic(moving.id) else { continue };
            if is_replaced(copy, &origin.topics) {
                return Err(Error::Precondition(format!(
                    "the other cluster has deleted {0}, and has another topic with this name; its \
                     former records are only here; if nobody needs them, get the new topic with \
                     `quipu topic delete {0}` and `quipu link alter {1} --copy-again {0}`",
                    copy.name, link.name
                )));
            }
        }
        if !is_forced {
            preconditions::check_move(context, state, link, origin, copies, &topics).await?;
        }
        if validate_only {
            return Ok(true);
        }
        if !deleted.is_empty() {
            // No other cluster accepts their records.
            open(context, link, HandOver { topics: deleted, ..(*hand_over).clone() }, copies)
                .await?;
        }
        if topics.is_empty() {
            return Ok(true);
        }
        let hand_over = HandOver { topics, ..(*hand_over).clone() };
        begin(context, link, &hand_over).await?;
        let moved = wait_for(context, &link.name, &hand_over, deadline).await;
        if moved.is_err() && !is_forced {
            // The copy can have deleted more records since the first check. If that has aborted the
            // hand-over, the caller gets this reason.
            let copies = describe::copies_of_all_nodes(context, &link.name).await?;
            check_needed_records(state, link, &copies, &hand_over.topics).await?;
        }
        moved
    }
}

/// Returns the consumer groups that a move of `topics` may split: those with another topic, or with
/// a pattern. Only the origin knows all topics that match a pattern.
fn split_groups(
    state: &State,
    link: &Link,
    origin: Option<&Origin>,
    topics: &[MovingTopic],
) -> Result<Vec<String>, Error> {
    let groups = match origin {
        Some(origin) => groups_of(origin)?,
        None => to_groups(&link.groups),
    };
    let moving = names_of(state, topics);
    let mut split = Vec::new();
    for group in groups {
        let is_whole = group.topics.iter().all(|entry| moving.contains(entry.as_str()));
        if !is_whole && is_moving_group(state, &group, &moving) {
            split.push(group.name);
        }
    }
    Ok(split)
}

/// Keeps the `groups` that the origin still runs after a hand-over, or all if it does not answer.
async fn retain_staying(groups: &mut Vec<String>, link: &Link, call: RequestContext) {
    if groups.is_empty() {
        return;
    }
    // The caller must still learn that the topics have moved.
    let timeout = LOOK_UP_TIMEOUT.min(call.time_left() / 2);
    if let Ok(origin) = Origin::describe_within(timeout, &link.servers, link.access.as_ref()).await
        && origin.check(link).is_ok()
    {
        groups.retain(|name| origin.groups.iter().any(|group| group.name == *name));
    }
}

/// Returns the response for a move of `topics`, with the records that a forced move would lose.
fn response(
    state: &State,
    link: &Link,
    topics: &[&Topic],
    copies: &[MirroredPartition],
    origin_answers: bool,
) -> api::PromoteLinkResponse {
    let partitions: usize = topics.iter().map(|topic| topic.partitions.len()).sum();
    let lacks_priorities = to_groups(&link.groups).iter().any(|queue| {
        preconditions::lacks_priorities(state, queue)
            && topics.iter().any(|topic| topic.name == queue.name)
    });
    let is_known = !lacks_priorities
        && copies.len() == partitions
        && copies.iter().all(|copy| copy.last_contact_ms.is_some());
    // The origin can have accepted records since its last answer.
    let age_ms = |copy: &MirroredPartition| copy.lag_ms.max(copy.last_contact_ms.unwrap_or(0));
    api::PromoteLinkResponse {
        topics: topics.iter().map(|topic| topic.name.clone()).collect(),
        missing_records: is_known
            .then(|| copies.iter().map(lag_records).fold(0, u64::saturating_add)),
        missing_ms: copies.iter().map(age_ms).max().unwrap_or(0),
        existing_groups: existing_groups(state, link).map(|group| group.name.clone()).collect(),
        queues_without_webhook: queues_without_webhook(state, link, topics),
        origin_answers,
        unconfirmed: false,
        split_groups: Vec::new(),
        aborted: Vec::new(),
        warnings: Vec::new(),
    }
}

/// Stores a hand-over in the metadata. From then on, the leader of the metadata takes its steps.
async fn begin(context: &Context, link: &Link, hand_over: &HandOver) -> Result<(), Error> {
    let link = link.name.clone();
    let set = SetHandOver { link, before: None, after: Some(hand_over.clone()) };
    match context.propose(CommandKind::SetHandOver(set)).await {
        Err(Error::Metadata(Rejection::Stale)) => Err(in_progress()),
        begun => begun.map(drop),
    }
}

fn in_progress() -> Error {
    Error::Precondition("another hand-over of the link is in progress".to_owned())
}

/// Makes copies accept records without the origin.
async fn open(
    context: &Context,
    link: &Link,
    hand_over: HandOver,
    copies: &[MirroredPartition],
) -> Result<(), Error> {
    let skips = skips_for(&*context.local_state()?, &hand_over, copies);
    let open = OpenMirrors { link: link.name.clone(), hand_over, is_forced: true, skips };
    context.propose(CommandKind::OpenMirrors(open)).await.map(drop)
}

/// Returns the number of skips that pass all offsets which the origin may have assigned.
fn skips_for(state: &State, hand_over: &HandOver, copies: &[MirroredPartition]) -> u64 {
    let lag = copies.iter().map(lag_records).max().unwrap_or(0);
    // DURABILITY: the origin may have taken the topic from this cluster by force, and its skip may
    // never have been copied.
    let mut topics = hand_over.topics.iter().filter_map(|moving| state.topic(moving.id));
    let returns = topics.any(|topic| topic.successor().is_some());
    skips::needed_for(lag).max(1 + u64::from(returns))
}

/// Returns the partitions whose copies have records of open transactions, or do not answer.
///
/// DURABILITY: a forced move aborts these transactions, although the origin may have committed
/// them. A commit has no offset, so the lag does not show that it is missing.
async fn aborted_records(context: &Context, topics: &[&Topic]) -> Vec<api::AbortedRecords> {
    let deadline = Instant::now() + LOOK_UP_TIMEOUT;
    let call =
        RequestContext { deadline, ..RequestContext::with_default_timeout(CallSource::INTERNAL) };
    let mut partitions: Vec<GroupPartition> = Vec::new();
    for topic in topics {
        partitions.extend(partitions_of(topic));
    }
    let one = |copy: GroupPartition| aborted_in(context, copy, call);
    buffered(partitions.into_iter().map(one)).await.into_iter().flatten().collect()
}

async fn aborted_in(
    context: &Context,
    GroupPartition { topic, target }: GroupPartition,
    call: RequestContext,
) -> Option<api::AbortedRecords> {
    let found = look_up(context, &topic, vec![(OffsetSpec::Readable, target)], call).await;
    let first_offset = match found.as_deref() {
        Ok([ends]) if ends.high_watermark >= ends.acknowledged_end => return None,
        Ok([ends]) => Some(ends.high_watermark),
        _ => None,
    };
    Some(api::AbortedRecords { topic, partition: target.partition, first_offset })
}

fn lost_origin(error: &Error) -> Error {
    Error::Precondition(format!(
        "{error}; if the other cluster is lost, `--force` continues here without the records that \
         were not copied"
    ))
}

/// Waits until a hand-over has ended. Returns false if the origin does not confirm it in time.
async fn wait_for(
    context: &Context,
    link: &str,
    hand_over: &HandOver,
    deadline: Instant,
) -> Result<bool, Error> {
    let deadline = deadline.min(Instant::now() + CONFIRMATION_TIMEOUT);
    loop {
        let state = context.local_state()?;
        let current = state
            .link(link)
            .and_then(|link| link.hand_overs.iter().find(|other| other.token == hand_over.token));
        let has_moved = hand_over
            .topics
            .iter()
            .all(|moving| state.topic(moving.id).is_some_and(Topic::accepts_records));
        match current {
            None if has_moved => return Ok(true),
            None => {
                let text = "the hand-over was aborted, because the copies did not get all records \
                            in time; the other cluster accepts records again within 10 seconds";
                return Err(Error::Precondition(text.to_owned()));
            }
            Some(current) if Instant::now() + CHECK_INTERVAL >= deadline => {
                return match current.phase() {
                    HandOverPhase::Confirming => Ok(false),
                    HandOverPhase::Sealing => Err(Error::OutcomeUnknown),
                };
            }
            Some(_) => sleep(CHECK_INTERVAL).await,
        }
    }
}

/// Returns the copies that a request names, or all copies of the link if it names none.
fn selected<'a>(state: &'a State, link: &Link, names: &[String]) -> Result<Vec<&'a Topic>, Error> {
    if !link.rename.is_empty() {
        let text = "copies with another name cannot accept records; create a link without `rename`";
        return Err(Error::Precondition(text.to_owned()));
    }
    let is_copied =
        |topic: &&Topic| state.link_of(topic).is_some_and(|other| other.name == link.name);
    if names.is_empty() {
        let all: Vec<_> = state.topics().filter(is_copied).collect();
        if all.is_empty() {
            let text = "the link copies no topics: none matches, or this cluster owns them already";
            return Err(Error::Precondition(text.to_owned()));
        }
        return Ok(all);
    }
    let mut topics = Vec::new();
    for name in names {
        let topic = state.topic_named(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
        if topic.accepts_records() {
            return Err(Error::Precondition(format!("this cluster already owns {name}")));
        }
        if !is_copied(&topic) {
            let text = format!("the link {} does not copy {name}", link.name);
            return Err(Error::Precondition(text));
        }
        topics.push(topic);
    }
    Ok(topics)
}

/// Returns the queues of these topics whose webhooks this cluster does not know.
fn queues_without_webhook(state: &State, link: &Link, topics: &[&Topic]) -> Vec<String> {
    let mut names = Vec::new();
    for group in &to_groups(&link.groups) {
        let lacks_url = match state.groups().get(group.id) {
            // A queue that is in use here keeps its own webhook.
            Some(local) if is_in_use(state, group.id, &[]) => local.lacks_webhook_url(),
            _ => group.lacks_webhook_url(),
        };
        if lacks_url && topics.iter().any(|topic| reads(group, topic)) {
            names.push(group.name.clone());
        }
    }
    names
}
