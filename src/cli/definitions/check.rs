//! Finds out what a cluster will contain after `quipu apply`, and checks that the objects of the
//! file fit into that. No I/O.

use quipu_client::{GroupStart, OffsetSpec};
use quipu_engine::cluster::command::{CLEANUP_POLICY, is_compacted};
use quipu_engine::group::subscription::is_pattern;
use quipu_protocol::proto::v1::{DeadLetterRoute, GroupMode};
use quipu_protocol::types::now_ms;

use super::document::Mistake;
use super::model::{Binding, Definitions, Exchange, Group, Kind, Topic};
use super::present::Present;
use crate::offset_spec::time_of;

/// Returns the definitions that a cluster has after a file is applied. Whatever the cluster has
/// and the result lacks must be deleted.
pub(super) fn outcome(wanted: &Definitions, present: &Present, prunes: bool) -> Definitions {
    let keeps = |kind| !prunes || !wanted.kinds.contains(&kind);
    let mut after = present.definitions.clone();
    after.topics.retain(|_, _| keeps(Kind::Topic));
    after.groups.retain(|_, group| keeps(group.kind()) || group.mode == GroupMode::Classic);
    after.exchanges.retain(|_, _| keeps(Kind::Exchange));
    after.users.retain(|name, _| keeps(Kind::User) || *name == present.user);
    after.topics.extend(wanted.topics.clone());
    after.groups.extend(wanted.groups.clone());
    after.users.extend(wanted.users.clone());
    for (name, exchange) in &wanted.exchanges {
        let mut exchange = exchange.clone();
        exchange.bindings.extend(after.exchanges.remove(name).unwrap_or_default().bindings);
        after.exchanges.insert(name.clone(), exchange);
    }
    after
}

/// Returns the references in a file that would lead nowhere, and its impossible queues.
pub(super) fn mistakes(
    wanted: &Definitions,
    present: &Present,
    after: &Definitions,
) -> Vec<Mistake> {
    let mut found = Vec::new();
    for (name, group) in &wanted.groups {
        let checked = check_topics(name, group, present, after)
            .and_then(|()| check_start(name, group, present))
            .and_then(|()| check_closed(name, group, present))
            .and_then(|()| check_route(name, group, present, after));
        let place = format!("{} {name}", group.kind().name());
        found.extend(checked.err().map(|text| Mistake::new(group.line, text).within(place)));
    }
    for (name, exchange) in &wanted.exchanges {
        let alternate = &exchange.settings.alternate;
        let is_new = !wanted.is_imported && !present.definitions.exchanges.contains_key(name);
        if is_new
            && !alternate.is_empty()
            && let Err(text) = check_exchange(alternate, after)
        {
            found.push(Mistake::new(exchange.line, text).within(format!("exchange {name}")));
        }
        for (binding, line) in &exchange.bindings {
            let mistake = check_binding(binding, after).err().map(|text| Mistake::new(*line, text));
            found.extend(mistake.map(|it| it.within(format!("exchange {name}"))));
        }
    }
    if let Some(user) = wanted.users.values().next()
        && present.user.is_empty()
    {
        found.push(Mistake::new(user.line, "users need a cluster with TLS, and a login"));
    }
    found
}

/// Returns true if a file lists each route that the cluster has afterwards. Its author has then
/// decided that these routes stay, whoever loses a permission.
pub(super) fn lists_all_routes(
    wanted: &Definitions,
    present: &Present,
    after: &Definitions,
) -> bool {
    let is_listed = |(name, exchange): (&String, &Exchange)| match wanted.exchanges.get(name) {
        Some(listed) => listed.bindings.len() == exchange.bindings.len(),
        None => exchange.bindings.is_empty() && exchange.settings.alternate.is_empty(),
    };
    let has_route = |queue: &Group| {
        let has_policy = |own: &Topic| own.config.contains_key("sqs.RedrivePolicy");
        queue.settings.route.is_some() || queue.own_topic.as_ref().is_some_and(has_policy)
    };
    !present.has_temporary_bindings
        && after.exchanges.iter().all(is_listed)
        && after.groups.iter().all(|(name, it)| wanted.groups.contains_key(name) || !has_route(it))
}

/// Returns the reason why no dead letter on a route would reach a queue, if that is so.
pub(super) fn dead_end(route: &DeadLetterRoute, all: &Definitions) -> Option<String> {
    let name = &route.exchange;
    if name.is_empty() {
        let queue = route.routing_key.as_ref().filter(|queue| !all.groups.contains_key(*queue))?;
        return Some(missing(Kind::Queue, queue));
    }
    let Some(exchange) = all.exchanges.get(name) else {
        return Some(missing(Kind::Exchange, name));
    };
    let leads_nowhere = exchange.bindings.is_empty() && exchange.settings.alternate.is_empty();
    leads_nowhere.then(|| format!("the exchange {name} has no binding"))
}

fn check_topics(
    name: &str,
    group: &Group,
    present: &Present,
    after: &Definitions,
) -> Result<(), String> {
    if group.own_topic.is_some() && after.topics.contains_key(name) {
        return Err(format!(
            "it would own the topic {name}, which is an independent topic; to read that, add \
             `topics: [{name}]`"
        ));
    }
    let stays = |topic: &str| {
        present
            .topics
            .get(topic)
            .is_some_and(|found| !found.link.is_empty() || after.groups.contains_key(&found.owner))
    };
    let exists = |topic: &str| {
        after.topics.contains_key(topic)
            || after.groups.get(topic).is_some_and(|queue| queue.own_topic.is_some())
            || stays(topic)
    };
    match group.topics.iter().find(|topic| !is_pattern(topic) && !exists(topic)) {
        Some(topic) => Err(missing(Kind::Topic, topic)),
        None => Ok(()),
    }
}

/// Checks `from` as far as the cluster cannot, because it does not have the topics yet.
fn check_start(name: &str, group: &Group, present: &Present) -> Result<(), String> {
    let Some((start, text)) = &group.from else { return Ok(()) };
    let known = present.definitions.groups.get(name).map_or(&[][..], |old| &old.topics);
    let added = Vec::from_iter(group.topics.iter().filter(|topic| !known.contains(topic)));
    if added.is_empty() {
        // `from` applies only to topics that the group does not read yet.
        return Ok(());
    }
    let is_absent = |topic: &&String| !is_pattern(topic) && !present.topics.contains_key(*topic);
    let problem = match start {
        GroupStart::Group(other) if !present.groups.contains_key(other) => {
            Some(format!("the cluster has no group {other}"))
        }
        GroupStart::Group(_) => None,
        GroupStart::At(OffsetSpec::Offset(1..)) => added
            .into_iter()
            .find(is_absent)
            .map(|topic| format!("the new topic {topic} will be empty")),
        GroupStart::At(spec) => time_of(*spec)
            .filter(|time_ms| *time_ms > now_ms())
            .map(|_| "the time is in the future; to skip all records, use `latest`".to_owned()),
    };
    problem.map_or(Ok(()), |problem| Err(format!("from: {text}: {problem}")))
}

fn check_closed(name: &str, queue: &Group, present: &Present) -> Result<(), String> {
    if !queue.settings.is_closed() {
        return Ok(());
    }
    let own = queue.own_topic.clone().unwrap_or_default();
    let partitions = own.partitions.or(present.topics.get(name).map(|it| it.partition_count));
    let obstacles = [
        (!queue.topics.is_empty(), "topics"),
        (queue.mode == GroupMode::KeyedQueue, "keyed"),
        (!queue.filters.is_empty(), "a filter"),
        (queue.settings.breaker.is_some_and(|failures| failures > 0), "breaker"),
        (partitions.is_some_and(|count| count > 1), "several partitions"),
        (is_compacted(own.config.get(CLEANUP_POLICY)), "compaction"),
    ];
    match obstacles.iter().find(|(is_set, _)| *is_set) {
        Some((_, obstacle)) => Err(format!(
            "max-length, returned-first and dead-letter-exchange cannot be combined with {obstacle}"
        )),
        None => Ok(()),
    }
}

fn check_route(
    name: &str,
    queue: &Group,
    present: &Present,
    after: &Definitions,
) -> Result<(), String> {
    let Some(route) = &queue.settings.route else { return Ok(()) };
    let is_set = match present.definitions.groups.get(name) {
        Some(known) => known.settings.route.as_ref() == Some(route),
        // As in RabbitMQ, a declaration may name any exchange.
        None => queue.defaults.route.as_ref() == Some(route),
    };
    match dead_end(route, after) {
        Some(reason) if !is_set => Err(format!("its dead letters have no destination: {reason}")),
        _ => Ok(()),
    }
}

fn check_binding(binding: &Binding, after: &Definitions) -> Result<(), String> {
    let name = &binding.destination;
    if binding.is_to_exchange {
        return check_exchange(name, after);
    }
    match after.groups.get(name).filter(|group| group.kind() == Kind::Queue) {
        Some(queue) if queue.entries(name).any(|topic| topic == name) => Ok(()),
        Some(_) => Err(format!("the queue {name} needs a topic of its own name for a binding")),
        None => Err(missing(Kind::Queue, name)),
    }
}

pub(super) fn check_exchange(name: &str, after: &Definitions) -> Result<(), String> {
    let exists = after.exchanges.contains_key(name) || Exchange::predeclared(name).is_some();
    if exists { Ok(()) } else { Err(missing(Kind::Exchange, name)) }
}

fn missing(kind: Kind, name: &str) -> String {
    format!("the {} {name} is not in the file, and would not exist", kind.name())
}
