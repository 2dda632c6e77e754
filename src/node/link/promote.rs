//! Serves `quipu link promote`: checks that topics can move to this cluster, begins the move, and waits for
//! its end. [`super::hand_over`] takes the steps.

use std::time::Duration;

use quipu_engine::cluster::command::{
    CommandKind, HandOver, HandOverPhase, Link, MovingTopic, OpenMirrors, SetHandOver, Topic,
};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::group::subscription::{is_in_use, reads};
use quipu_engine::group::{Group, LINK_GROUP_PREFIX};
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::v1::{self as api, ErrorReason, MirrorState, MirroredPartition};
use quipu_protocol::tls::token_id;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::hand_over::find_lost;
use super::partner::{Origin, connect, unreachable};
use super::rules::{self, is_replaced, moving_topics};
use super::{describe, find};
use crate::api::{Context, Error};
use crate::peer::RequestContext;

/// Time for which a call waits for the confirmation of the origin.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(12);
/// Lag above which copies must catch up before a hand-over, because producers wait meanwhile.
const LAG_MS_MAX: u64 = 10_000;
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Moves the topics of a link to this cluster.
pub(crate) async fn promote(
    context: &Context,
    request: api::PromoteLinkRequest,
    call: RequestContext,
) -> Result<api::PromoteLinkResponse, Error> {
    let state = context.newest_state().await?;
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
    let planned = match &origin {
        Ok(origin) if !(request.force && request.validate_only) => {
            let is_forced = request.force;
            let planned =
                Planned { state: &state, link: &link, hand_over: &hand_over, origin, is_forced };
            planned.run(context, &copies, request.validate_only, call.deadline).await
        }
        Ok(_) => return Ok(response),
        Err(error) => Err(lost_origin(error)),
    };
    match planned {
        Ok(true) if request.force => {
            // The origin answers, so no record has to be missing.
            (response.missing_records, response.missing_ms) = (Some(0), 0);
        }
        planned if request.force => {
            // Another call may be about to move the topics without a loss.
            let latest = context.local_state()?;
            let is_other = |other: &HandOver| other.token != hand_over.token;
            let moves = latest.link(&link.name).is_some_and(|l| l.hand_overs.iter().any(is_other));
            if origin.is_ok() && moves {
                return Err(in_progress());
            }
            if !request.validate_only {
                let reason = planned.err().map(|error| error.to_string());
                tracing::warn!(link = link.name, reason, "taking over without the other cluster");
                open(context, &link, hand_over).await?;
            }
        }
        planned => response.unconfirmed = !planned?,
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
    /// Moves the topics, or only checks that this can succeed soon. Returns false if the origin does not
    /// confirm the move in time.
    async fn run(
        &self,
        context: &Context,
        copies: &[MirroredPartition],
        validate_only: bool,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let Self { state, link, hand_over, origin, is_forced } = self;
        let is_deleted = |moving: &MovingTopic| rules::is_deleted(moving, &origin.topics);
        let (deleted, topics): (Vec<_>, Vec<_>) =
            hand_over.topics.iter().copied().partition(is_deleted);
        let mut deleted_copies = deleted.iter().filter_map(|moving| state.topic(moving.id));
        if let Some(copy) = deleted_copies.find(|copy| is_replaced(copy, &origin.topics)) {
            return Err(Error::Precondition(format!(
                "the other cluster has deleted {0}, and has another topic with this name; its former records \
                 are only here; if nobody needs them, get the new topic with `quipu topic delete {0}` and \
                 `quipu link alter {1} --copy-again {0}`",
                copy.name, link.name
            )));
        }
        if !is_forced {
            copies_are_close(state, copies, &topics)?;
            check_subscribers(state, link, &topics)?;
            check_access(state, link, &topics).await?;
            check_needed_records(state, link, copies, &topics).await?;
        }
        if validate_only {
            return Ok(true);
        }
        if !deleted.is_empty() {
            // No other cluster accepts their records.
            open(context, link, HandOver { topics: deleted, ..(*hand_over).clone() }).await?;
        }
        if topics.is_empty() {
            return Ok(true);
        }
        let hand_over = HandOver { topics, ..(*hand_over).clone() };
        begin(context, link, &hand_over).await?;
        let moved = wait_for(context, &link.name, &hand_over, deadline).await;
        if moved.is_err() && !is_forced {
            // The copy can have deleted more records since the first check.
            let copies = describe::copies_of_all_nodes(context, &link.name).await?;
            check_needed_records(state, link, &copies, &hand_over.topics).await?;
        }
        moved
    }
}

/// Checks that each subscriber of a topic with `retention=subscribed` can continue here.
///
/// DURABILITY: without its subscriber, such a topic deletes the records that the subscriber has not finished.
fn check_subscribers(state: &State, link: &Link, topics: &[MovingTopic]) -> Result<(), Error> {
    let topics = topics.iter().filter_map(|moving| state.topic(moving.id));
    for topic in topics.filter(|topic| topic.config.needs_subscribers) {
        if let Some(group) = existing_groups(state, link).find(|group| reads(group, topic)) {
            return Err(Error::Precondition(format!(
                "group {0:?} cannot move with {1}, because this cluster has another group of that name, so {1} \
                 would delete the records that the group has not finished; delete the group here with `quipu group \
                 delete {0}`, or add `--force` to drop these records",
                group.name, topic.name
            )));
        }
    }
    Ok(())
}

/// Checks that no group would skip records in a move of these topics.
async fn check_needed_records(
    state: &State,
    link: &Link,
    copies: &[MirroredPartition],
    topics: &[MovingTopic],
) -> Result<(), Error> {
    let lost = find_lost(state, link, copies, topics).await?;
    lost.map_or(Ok(()), |text| Err(Error::Precondition(text)))
}

/// Checks that the origin allows the hand-over, and that the clients of the topics can continue here: their
/// users need the same tokens in both clusters.
async fn check_access(state: &State, link: &Link, topics: &[MovingTopic]) -> Result<(), Error> {
    if link.access.is_none() {
        return Ok(());
    }
    let refused = |error| unreachable(&link.servers, &error);
    let client = connect(link)?;
    let topic = |moving: &MovingTopic| api::MovingTopic {
        topic_id: moving.origin.uuid().to_string(),
        ..Default::default()
    };
    // Without a step, the request is invalid, and has no effect.
    let topics = topics.iter().map(topic).collect();
    let probe = client.hand_over(api::HandOverRequest { topics, ..Default::default() }).await;
    if let Err(error) = probe
        && matches!(error.reason(), ErrorReason::InvalidToken | ErrorReason::PermissionDenied)
    {
        return Err(refused(error));
    }
    let is_known = |user: &api::User| {
        let Some(known) = state.user(&user.name) else { return false };
        let has_token =
            |token: &api::Token| known.tokens.iter().any(|known| token_id(&known.hash) == token.id);
        user.tokens.iter().any(has_token)
            || user.identities.iter().any(|entry| known.identities.contains(entry))
    };
    let is_for_client = |grant: &api::Grant| match grant.permission() {
        Permission::Write => true,
        // The users of links are no clients.
        Permission::Group => !grant.name.starts_with(LINK_GROUP_PREFIX),
        _ => false,
    };
    let has_clients = |user: &api::User| {
        !(user.tokens.is_empty() && user.identities.is_empty())
            && user.grants.iter().any(is_for_client)
    };
    let users = client.list_users().await.map_err(refused)?;
    let missing: Vec<_> = users
        .into_iter()
        .filter(|user| has_clients(user) && !is_known(user))
        .map(|user| user.name)
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(Error::Precondition(format!(
        "clients of {} could not follow, because their tokens are not valid here: add them with `quipu \
         user create NAME --existing FILE`, or add their identities with --identity",
        missing.join(", ")
    )))
}

fn response(
    state: &State,
    link: &Link,
    topics: &[&Topic],
    copies: &[MirroredPartition],
    origin_answers: bool,
) -> api::PromoteLinkResponse {
    let partitions: usize = topics.iter().map(|topic| topic.partitions.len()).sum();
    let is_known =
        copies.len() == partitions && copies.iter().all(|copy| copy.last_contact_ms.is_some());
    // The origin can have accepted records since its last answer.
    let age_ms = |copy: &MirroredPartition| copy.lag_ms.max(copy.last_contact_ms.unwrap_or(0));
    api::PromoteLinkResponse {
        topics: topics.iter().map(|topic| topic.name.clone()).collect(),
        missing_records: is_known.then(|| copies.iter().map(lag_records).sum()),
        missing_ms: copies.iter().map(age_ms).max().unwrap_or(0),
        existing_groups: existing_groups(state, link).map(|group| group.name.clone()).collect(),
        queues_without_webhook: queues_without_webhook(state, link, topics),
        origin_answers,
        unconfirmed: false,
    }
}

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
async fn open(context: &Context, link: &Link, hand_over: HandOver) -> Result<(), Error> {
    let open = OpenMirrors { link: link.name.clone(), hand_over, is_forced: true };
    context.propose(CommandKind::OpenMirrors(open)).await.map(drop)
}

fn lost_origin(error: &Error) -> Error {
    Error::Precondition(format!(
        "{error}; if the other cluster is lost, `--force` continues here without the records that were \
         not copied"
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
        let is_open = |topic: &Topic| topic.accepts_records();
        let has_moved = hand_over.topics.iter().all(|m| state.topic(m.id).is_some_and(is_open));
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

fn selected<'a>(state: &'a State, link: &Link, names: &[String]) -> Result<Vec<&'a Topic>, Error> {
    if !link.rename.is_empty() {
        let text = "copies with another name cannot accept records; create a link without `rename`";
        return Err(Error::Precondition(text.to_owned()));
    }
    let is_copied =
        |topic: &&Topic| state.link_of(topic).is_some_and(|other| other.name == link.name);
    if names.is_empty() {
        let all: Vec<_> = state.topics().filter(is_copied).collect();
        let text = "the link copies no topics: none matches, or this cluster owns them already";
        return if all.is_empty() { Err(Error::Precondition(text.to_owned())) } else { Ok(all) };
    }
    let found = names.iter().map(|name| {
        let topic = state.topic_named(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
        if topic.accepts_records() {
            Err(Error::Precondition(format!("this cluster already owns {name}")))
        } else if is_copied(&topic) {
            Ok(topic)
        } else {
            Err(Error::Precondition(format!("the link {} does not copy {name}", link.name)))
        }
    });
    found.collect()
}

fn lag_records(copy: &MirroredPartition) -> u64 {
    copy.origin_high_watermark.saturating_sub(copy.end_offset)
}

/// Returns the groups of the origin that cannot continue here, because a local group has their name.
fn existing_groups<'a>(state: &'a State, link: &'a Link) -> impl Iterator<Item = &'a Group> {
    let is_taken = |group: &&Group| {
        let local = state.groups().named(&group.name);
        local.is_some_and(|local| local.id != group.id && !local.has_moved)
    };
    link.groups.iter().filter(is_taken)
}

/// Returns the queues of these topics whose webhooks this cluster does not know.
fn queues_without_webhook(state: &State, link: &Link, topics: &[&Topic]) -> Vec<String> {
    let needs_url = |group: &&Group| {
        // A queue that is in use here keeps its own webhook.
        let local = state.groups().get(group.id).filter(|_| is_in_use(state, group.id, &[]));
        local.map_or(group.lacks_webhook_url(), |local| local.lacks_webhook_url())
            && topics.iter().any(|topic| reads(group, topic))
    };
    link.groups.iter().filter(needs_url).map(|group| group.name.clone()).collect()
}

/// Checks that a hand-over of these topics can succeed soon.
fn copies_are_close(
    state: &State,
    copies: &[MirroredPartition],
    topics: &[MovingTopic],
) -> Result<(), Error> {
    let topics: Vec<_> = topics.iter().filter_map(|moving| state.topic(moving.id)).collect();
    let expected: usize = topics.iter().map(|topic| topic.partitions.len()).sum();
    let copies: Vec<_> =
        copies.iter().filter(|copy| topics.iter().any(|topic| topic.name == copy.topic)).collect();
    let is_close = |copy: &&&MirroredPartition| {
        let is_running = matches!(copy.state(), MirrorState::Live | MirrorState::Copying);
        is_running && copy.lag_ms <= LAG_MS_MAX
    };
    let close = copies.iter().filter(is_close).count();
    if close == expected {
        return Ok(());
    }
    let missing: u64 = copies.iter().map(|copy| lag_records(copy)).sum();
    Err(Error::Precondition(format!(
        "{} of {expected} partitions are not up to date, {missing} records are missing; wait until \
         `quipu link status` shows LIVE, or move other topics with --topics",
        expected - close
    )))
}
