//! The steps that make a group or a queue equal to its definition. No I/O.

use std::collections::HashMap;

use quipu_api::group::arguments::{self, STRATEGY};
use quipu_client::OffsetSpec;
use quipu_engine::group::UNLIMITED_FAILURES;
use quipu_engine::group::subscription::is_pattern;
use quipu_protocol::proto::v1::{self as api, Declaration, GroupMode};

use super::model::{Group, Kind, QueueSettings};
use super::plan::{Action, Edit};
use super::present::{Present, default_breaker};
use super::step::{Phase, Request};
use super::write;

impl Edit {
    pub(super) fn group(&mut self, new: &Group, present: &Present) -> Result<(), String> {
        let name = self.name.clone();
        let known = present.definitions.groups.get(&name);
        if let Some((_, from)) = &new.from
            && new.topics.iter().any(|topic| known.is_none_or(|it| !it.topics.contains(topic)))
        {
            self.details.push(format!("from: {from}"));
        }
        let (Some(old), Some(found)) = (known, present.groups.get(&name)) else {
            if new.own_topic.is_some() && present.topics.contains_key(&name) {
                return Err(format!("the topic {name} exists; to read it, add `topics: [{name}]`"));
            }
            self.describe(None, &write::group(&name, new));
            let created = self.create_group(new);
            self.alter_queue(&created.settings, &new.settings, 0);
            return self.subscribe(&created, new, &[]);
        };
        if old.mode == GroupMode::Classic && new.kind() == Kind::Group {
            self.notes.push("Kafka clients use it, and choose its topics and settings".to_owned());
            return Ok(());
        }
        check_changeable(old, new)?;
        // Only differences that have a step are shown.
        let mut shown =
            Group { amqp: old.amqp.clone(), defaults: old.defaults.clone(), ..new.clone() };
        if let (Some(own), Some(known)) = (&mut shown.own_topic, &old.own_topic) {
            own.partitions = own.partitions.or(known.partitions);
        }
        shown.settings.breaker = new.settings.breaker.filter(|it| *it != default_breaker(found));
        let mut before = old.clone();
        if let (Some(own), Some(known)) = (&mut shown.own_topic, &mut before.own_topic)
            && own.partitions == known.partitions
        {
            // Whether the number is written depends on the other settings.
            (own.partitions, known.partitions) = (None, None);
        }
        self.describe(Some(write::group(&name, &before)), &write::group(&name, &shown));
        if let Some(own) = &new.own_topic {
            for topic in found.own_topics.iter().filter_map(|topic| present.topics.get(topic)) {
                self.alter_topic(own, topic, Phase::OwnTopics)?;
            }
        }
        self.alter_queue(&old.settings, &new.settings, default_breaker(found));
        self.subscribe(old, new, &found.subscriptions)
    }

    /// Adds the step that creates a group. Returns the group as it is after that step.
    fn create_group(&mut self, new: &Group) -> Group {
        let name = self.name.clone();
        let mut created = new.clone();
        let own_topic = new.own_topic.as_ref().map(|own| api::OwnTopic {
            partition_count: own.partitions.unwrap_or(new.settings.is_closed().into()),
            config: HashMap::from_iter(own.config.clone()),
        });
        if own_topic.is_some() {
            created.topics.clear();
        }
        if let Some(declaration) = new.amqp.clone() {
            let request =
                api::CreateAmqpQueueRequest { name, declaration: Some(declaration), own_topic };
            self.push(Phase::QueuesWithTopics, Request::CreateAmqpQueue(Box::new(request)));
            created.filters.clear();
            return Group { settings: new.defaults.clone(), ..created };
        }
        let filter = created.common_filter(&name).unwrap_or_default().to_owned();
        if filter.is_empty() {
            created.filters.clear();
        }
        // The destination of the route may not exist yet.
        created.settings.route = None;
        let settings = &created.settings;
        let phase = if own_topic.is_some() { Phase::QueuesWithTopics } else { Phase::Groups };
        let request = api::CreateGroupRequest {
            name,
            mode: new.mode.into(),
            topics: created.topics.clone(),
            start: own_topic.is_none().then(|| start(new)),
            session_timeout_ms: new.session_timeout_ms.unwrap_or(0),
            idle_expiry_ms: new.idle_expiry_ms,
            max_attempts: if new.kind() == Kind::Queue { attempts(settings) } else { 0 },
            filter,
            ttl_ms: settings.ttl_ms,
            breaker_failures: settings.breaker,
            returned_first: settings.returned_first,
            max_length: settings.max_length,
            own_topic,
            ..api::CreateGroupRequest::default()
        };
        self.push(phase, Request::CreateGroup(Box::new(request)));
        created
    }

    fn alter_queue(&mut self, old: &QueueSettings, new: &QueueSettings, default_breaker: u32) {
        let unchanged = api::AlterGroupRequest { group: self.name.clone(), ..Default::default() };
        let breaker = |settings: &QueueSettings| settings.breaker.unwrap_or(default_breaker);
        let timeout_ms = new.processing_timeout_ms;
        let request = api::AlterGroupRequest {
            max_attempts: (old.max_attempts != new.max_attempts).then(|| attempts(new)),
            ttl_ms: (old.ttl_ms != new.ttl_ms).then_some(new.ttl_ms),
            breaker_failures: (breaker(old) != breaker(new)).then(|| breaker(new)),
            returned_first: (old.returned_first != new.returned_first)
                .then_some(new.returned_first),
            max_length: (old.max_length != new.max_length)
                .then(|| new.max_length.unwrap_or_default()),
            dead_letter_route: (old.route != new.route)
                .then(|| new.route.clone().unwrap_or_default()),
            processing_timeout_ms: timeout_ms.filter(|_| old.processing_timeout_ms != timeout_ms),
            ..unchanged.clone()
        };
        if request == unchanged {
            return;
        }
        let opens = old.is_closed() && !new.is_closed();
        let phase = if opens { Phase::OpenQueues } else { Phase::QueueSettings };
        match self.action {
            Action::Create => self.push(phase, Request::AlterNewQueue(Box::new(request))),
            _ => self.push(phase, Request::change(request)),
        }
    }

    /// Adds the steps for the topics of a group and their filters.
    fn subscribe(
        &mut self,
        old: &Group,
        new: &Group,
        known: &[api::Subscription],
    ) -> Result<(), String> {
        let group = self.name.clone();
        let is_queue = new.kind() == Kind::Queue;
        for topic in new.entries(&group) {
            let is_new = old.entries(&group).all(|known| known != topic);
            if !is_new && old.filter(topic) == new.filter(topic) {
                continue;
            }
            if is_new && is_queue && is_pattern(topic) {
                return Err(format!(
                    "only a new queue without own-topic can read the pattern {topic}"
                ));
            }
            let is_ending = known.iter().any(|it| it.topic == topic && it.ending);
            if is_ending {
                self.details.push(format!(
                    "it returns to {topic}, without any records that it has passed since it left"
                ));
            }
            let request = api::SubscribeRequest {
                group: group.clone(),
                topic: topic.to_owned(),
                filter: new.filter(topic).to_owned(),
                start: Some(if is_ending { OffsetSpec::Latest.into() } else { start(new) }),
                config: HashMap::new(),
            };
            match self.action {
                Action::Create => {
                    let alone = api::CreateGroupRequest {
                        name: group.clone(),
                        mode: new.mode.into(),
                        topics: vec![request.topic.clone()],
                        start: request.start.clone(),
                        filter: request.filter.clone(),
                        ttl_ms: new.settings.ttl_ms,
                        ..api::CreateGroupRequest::default()
                    };
                    let request = Request::SubscribeNewGroup(request, Box::new(alone));
                    self.push(Phase::Subscriptions, request);
                }
                _ => self.push(Phase::Subscriptions, Request::change(request)),
            }
        }
        for topic in old.topics.iter().filter(|topic| !new.topics.contains(topic)) {
            // A queue finishes the records of a topic first, which it cannot do for a pattern.
            let force = is_queue && is_pattern(topic);
            let request =
                api::UnsubscribeRequest { group: group.clone(), topic: topic.clone(), force };
            self.push(Phase::Unsubscriptions, Request::change(request));
        }
        let kept = old.topics.iter().filter(|topic| new.topics.contains(topic));
        let added = new.topics.iter().filter(|topic| !old.topics.contains(topic));
        if is_queue && !kept.chain(added).eq(&new.topics) {
            return Err(format!(
                "the order of its topics is their priority, which cannot be changed; keep {}, and \
                 put new topics last",
                old.topics.join(", ")
            ));
        }
        Ok(())
    }
}

/// Fails if two groups differ in something that is fixed when a group is created.
fn check_changeable(old: &Group, new: &Group) -> Result<(), String> {
    let fixed = [
        (old.kind() != new.kind(), "being a queue or a group"),
        (old.mode != new.mode, "keyed"),
        (old.session_timeout_ms != new.session_timeout_ms, "session-timeout"),
        (old.idle_expiry_ms != new.idle_expiry_ms, "idle-expiry"),
        (old.own_topic.is_some() != new.own_topic.is_some(), "owning a topic"),
        (!is_same_declaration(old.amqp.as_ref(), new.amqp.as_ref()), "amqp"),
    ];
    match fixed.iter().find(|(differs, _)| *differs) {
        Some((_, what)) => Err(format!(
            "it exists and differs in {what}, which cannot be changed; copy its definition from \
             `quipu dump`, or delete it first"
        )),
        None => Ok(()),
    }
}

fn is_same_declaration(old: Option<&Declaration>, new: Option<&Declaration>) -> bool {
    let (Some(old), Some(new)) = (old, new) else { return old == new };
    let stored = |given| arguments::preview(given).ok()?.declaration;
    let mut new = stored(new).unwrap_or_default();
    // Version 0.1 has not stored this argument.
    if !old.arguments.contains_key(STRATEGY) {
        new.arguments.remove(STRATEGY);
    }
    *old == new
}

fn start(group: &Group) -> api::OffsetSpec {
    group.from.clone().map_or_else(|| OffsetSpec::Earliest.into(), |(start, _)| start.into())
}

fn attempts(settings: &QueueSettings) -> u32 {
    if settings.max_attempts == 0 { UNLIMITED_FAILURES } else { settings.max_attempts }
}
