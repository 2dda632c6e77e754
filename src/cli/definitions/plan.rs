//! Compares a file with a cluster, and finds the steps that make them equal. No I/O.
//!
//! # Invariants
//! * The steps depend only on the present definitions, so a run continues an interrupted one.
//! * No object is deleted to be created again. A difference that would need that is a conflict.

use std::collections::HashMap;

use quipu_protocol::advice;
use quipu_protocol::proto::v1::{self as api, RouteAction};
use serde::Serialize;

use super::check::lists_all_routes;
use super::document::Mistake;
use super::model::{Definitions, Exchange, Kind, Topic, User, grant};
use super::present::{self, Present};
use super::step::{Phase, Request, Step};
use super::write::{self, Map};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Create,
    Change,
    Delete,
}

/// What happens to one object.
#[derive(Debug)]
pub(super) struct Edit {
    pub(super) action: Action,
    pub(super) kind: Kind,
    pub(super) name: String,
    /// 0 if the object is not in the file.
    pub(super) line: usize,
    /// The settings of a new object, or the differences of an existing one.
    pub(super) details: Vec<String>,
    pub(super) steps: Vec<Step>,
    /// What the user should know about the object, even if nothing happens to it.
    pub(super) notes: Vec<String>,
}

/// Returns the edits that turn the `present` definitions into those `after` the file, or else the
/// conflicts.
pub(super) fn edits(
    wanted: &Definitions,
    present: &Present,
    after: &Definitions,
) -> Result<Vec<Edit>, Vec<Mistake>> {
    let mut edits = Vec::new();
    let mut conflicts = Vec::new();
    let mut add = |kind: Kind, name: &str, line, fill: &dyn Fn(&mut Edit) -> Result<(), String>| {
        let mut edit = Edit::new(Action::Change, kind, name, line);
        match fill(&mut edit) {
            Ok(()) => edits.push(edit),
            Err(text) => conflicts.push(Mistake::new(line, text).within(edit.title())),
        }
    };
    let known = &present.definitions;
    for (name, topic) in &wanted.topics {
        add(Kind::Topic, name, topic.line, &|edit| edit.topic(topic, present.topics.get(name)));
    }
    for (name, group) in &wanted.groups {
        add(group.kind(), name, group.line, &|edit| edit.group(group, present));
    }
    let mut exchanges = after.exchanges.clone();
    for name in known.exchanges.keys() {
        // Such an exchange cannot be deleted, so only its bindings are.
        if let Some(unbound) = Exchange::predeclared(name) {
            exchanges.entry(name.clone()).or_insert(unbound);
        }
    }
    for (name, exchange) in &exchanges {
        add(Kind::Exchange, name, exchange.line, &|it| {
            it.exchange(exchange, known.exchanges.get(name))
        });
    }
    let keeps_routes = lists_all_routes(wanted, present, after);
    let routes = if keeps_routes { RouteAction::Keep } else { RouteAction::Unspecified };
    for (name, user) in &wanted.users {
        add(Kind::User, name, user.line, &|edit| {
            edit.user(user, known.users.get(name), routes);
            Ok(())
        });
    }
    if !conflicts.is_empty() {
        return Err(conflicts);
    }
    edits.extend(deletions(known, after, routes));
    Ok(edits)
}

fn deletions(known: &Definitions, after: &Definitions, routes: RouteAction) -> Vec<Edit> {
    let mut edits = Vec::new();
    let mut delete = |kind, name: &str, phase, request| {
        let mut edit = Edit::new(Action::Delete, kind, name, 0);
        edit.push(phase, request);
        edits.push(edit);
    };
    for name in known.topics.keys().filter(|name| !after.topics.contains_key(*name)) {
        let request = api::DeleteTopicRequest { name: name.clone(), id: String::new() };
        delete(Kind::Topic, name, Phase::DeletedTopics, Request::change(request));
    }
    for (name, group) in known.groups.iter().filter(|(name, _)| !after.groups.contains_key(*name)) {
        // The plan announces the members, the unfinished records and the other readers.
        let request =
            api::DeleteGroupRequest { group: name.clone(), force: true, with_shared_topics: true };
        delete(group.kind(), name, Phase::DeletedGroups, Request::change(request));
    }
    for name in known.exchanges.keys().filter(|name| !after.exchanges.contains_key(*name)) {
        if Exchange::predeclared(name).is_none() {
            let request = api::DeleteExchangeRequest { name: name.clone(), force: true };
            delete(Kind::Exchange, name, Phase::DeletedGroups, Request::change(request));
        }
    }
    for name in known.users.keys().filter(|name| !after.users.contains_key(*name)) {
        let request = api::DeleteUserRequest { name: name.clone(), routes: routes.into() };
        delete(Kind::User, name, Phase::Users, Request::change(request));
    }
    edits
}

impl Edit {
    fn new(action: Action, kind: Kind, name: &str, line: usize) -> Self {
        let name = name.to_owned();
        Self { action, kind, name, line, details: Vec::new(), steps: Vec::new(), notes: Vec::new() }
    }

    pub(super) fn title(&self) -> String {
        format!("{} {}", self.kind.name(), self.name)
    }

    pub(super) fn push(&mut self, phase: Phase, request: Request) {
        self.steps.push(Step { phase, request, losses: Vec::new() });
    }

    /// Describes the creation of an object, or its differences from the `old` one.
    pub(super) fn describe(&mut self, old: Option<Map>, new: &Map) {
        let new = new.flattened();
        let Some(old) = old else {
            self.action = Action::Create;
            self.details.extend(new.iter().map(|(key, value)| format!("{key}: {value}")));
            return;
        };
        let old = old.flattened();
        for (key, value) in new.iter().filter(|entry| !old.contains(entry)) {
            let before = old.iter().find(|(known, _)| known == key).map_or("default", |it| &it.1);
            self.details.push(format!("{key}: {before} -> {value}"));
        }
        for (key, value) in old.iter().filter(|(key, _)| new.iter().all(|it| it.0 != *key)) {
            self.details.push(format!("{key}: {value} -> default"));
        }
    }

    fn topic(&mut self, new: &Topic, found: Option<&api::TopicDefinition>) -> Result<(), String> {
        let Some(found) = found else {
            self.describe(None, &write::topic(new));
            let request = api::CreateTopicRequest {
                name: self.name.clone(),
                partition_count: new.partitions.unwrap_or(0),
                replication_factor: new.replicas.unwrap_or(0),
                config: HashMap::from_iter(new.config.clone()),
                validate_only: false,
            };
            self.push(Phase::Topics, Request::CreateTopic(request));
            return Ok(());
        };
        if !found.link.is_empty() {
            return Err(format!("it is a mirror, which the link {} defines", found.link));
        }
        if !found.owner.is_empty() {
            return Err(format!("the queue {} owns it; use `own-topic` there", found.owner));
        }
        if new.replicas.is_some_and(|replicas| replicas != found.replication_factor) {
            return Err(format!(
                "it has {} replicas; change them with `quipu cluster move` first",
                found.replication_factor
            ));
        }
        let old = present::topic(found);
        let partitions = new.partitions.or(old.partitions);
        let shown = Topic { partitions, replicas: old.replicas, ..new.clone() };
        self.describe(Some(write::topic(&old)), &write::topic(&shown));
        self.alter_topic(new, found, Phase::TopicSettings)
    }

    pub(super) fn alter_topic(
        &mut self,
        new: &Topic,
        found: &api::TopicDefinition,
        phase: Phase,
    ) -> Result<(), String> {
        let name = found.name.clone();
        let partition_count = new.partitions.unwrap_or(found.partition_count);
        if partition_count < found.partition_count {
            return Err(format!(
                "it has {} partitions, and none can be removed",
                found.partition_count
            ));
        }
        let mut set = HashMap::from_iter(new.config.clone());
        set.retain(|key, value| found.config.get(key) != Some(value));
        let mut reset = Vec::from_iter(found.config.keys().cloned());
        reset.retain(|key| !new.config.contains_key(key));
        if !set.is_empty() || !reset.is_empty() {
            self.push(
                phase,
                Request::change(api::AlterTopicRequest { name: name.clone(), set, reset }),
            );
        }
        if partition_count > found.partition_count {
            self.details.push("keys may move to other partitions".to_owned());
            let request = api::AddPartitionsRequest { name, partition_count };
            self.push(Phase::OwnTopics, Request::AddPartitions(request));
        }
        Ok(())
    }

    fn exchange(&mut self, new: &Exchange, old: Option<&Exchange>) -> Result<(), String> {
        let predeclared = Exchange::predeclared(&self.name);
        let old = old.or(predeclared.as_ref());
        let mut settings = new.settings.clone();
        if let Some(old) = old {
            let convert =
                |it: &Exchange| quipu_api::exchange::exchange_of(Some(it.settings.clone()));
            let known = convert(old).map_err(|error| error.to_string())?;
            let declared = convert(new).map_err(|error| error.to_string())?;
            known.check_same(&declared).map_err(|error| error.to_string())?;
            if predeclared.is_some() || !known.lacks_host_of(&declared) {
                settings = old.settings.clone();
            }
        }
        let shown = write::exchange_settings(&settings);
        self.describe(old.map(|old| write::exchange_settings(&old.settings)), &shown);
        if old.is_none_or(|old| old.settings != settings) {
            let request = api::CreateExchangeRequest { exchange: Some(settings) };
            self.push(Phase::Topics, Request::CreateExchange(request));
        }
        let known = old.map_or_default(|old| old.bindings.clone());
        for binding in new.bindings.keys().filter(|binding| !known.contains_key(binding)) {
            let line = write::binding(binding).to_line();
            self.details.push(match binding.ignored_by(new.settings.r#type()) {
                Some(part) => format!("bind {line}, but this type of exchange ignores the {part}"),
                None => format!("bind {line}"),
            });
            let request = api::BindRequest { binding: Some(binding.message(&self.name)) };
            self.push(Phase::Bindings, Request::Bind(request));
        }
        for binding in known.keys().filter(|binding| !new.bindings.contains_key(binding)) {
            self.details.push(format!("unbind {}", write::binding(binding).to_line()));
            let request = api::UnbindRequest { binding: Some(binding.message(&self.name)) };
            self.push(Phase::Unbindings, Request::change(request));
        }
        Ok(())
    }

    fn user(&mut self, new: &User, old: Option<&User>, routes: RouteAction) {
        self.describe(old.map(write::user), &write::user(new));
        let name = self.name.clone();
        let Some(old) = old else {
            if new.identities.is_empty() {
                self.details.push(advice!("needs a token from `quipu user token {name}`", name));
            }
            self.push(Phase::Logins, Request::CreateUser(new.creation(&name)));
            return;
        };
        let routes = routes.into();
        let unchanged = api::AlterUserRequest { name, routes, ..Default::default() };
        if new.quota != old.quota {
            let request = api::AlterUserRequest { quota: Some(new.quota), ..unchanged.clone() };
            self.push(Phase::Quotas, Request::change(request));
        }
        let request = api::AlterUserRequest {
            grant: new.grants.difference(&old.grants).map(grant).collect(),
            revoke: old.grants.difference(&new.grants).map(grant).collect(),
            revoke_identities: old.identities.difference(&new.identities).cloned().collect(),
            ..unchanged.clone()
        };
        if request != unchanged {
            self.push(Phase::Users, Request::change(request));
        }
        let add_identities = Vec::from_iter(new.identities.difference(&old.identities).cloned());
        if !add_identities.is_empty() {
            let request = api::AlterUserRequest { add_identities, ..unchanged };
            self.push(Phase::Logins, Request::change(request));
        }
    }
}
