//! Translates the `definitions.json` of RabbitMQ. No I/O.
//!
//! # Invariants
//! * Whatever is left out has a note. The notes repeat no value, because a parameter can contain a
//!   password.
//! * A queue is declared with the arguments of its application, and policies only change its
//!   settings. A further argument would make the application's own declaration fail.

use std::collections::{BTreeMap, HashMap};

use quipu_api::exchange::message::{Value as AmqpValue, comparable};
use quipu_api::group::arguments::{HONORED, QUEUE_TYPE};
use quipu_api::names::{RESERVED_PREFIX, host_of_exchange, stored_name};
use quipu_protocol::proto::v1::{self as api, Declaration};

use super::check::{check_exchange, dead_end};
use super::document::{Fields, Mistake, Node, Value};
use super::model::{Binding, Definitions, Exchange, Group, Kind};
use super::policy::Policy;
use super::read::exchange_type;

/// The keys that only describe the export.
const HEAD: [&str; 8] = [
    "rabbit_version",
    "rabbitmq_version",
    "product_name",
    "product_version",
    "rabbitmq_definition_format",
    "original_vhost_name",
    "explanation",
    "description",
];
/// The lists that are not translated, with the noun for an entry and the reason.
const LEFT_OUT: [(&str, &str, &str); 5] = [
    ("users", "user", "passwords cannot be imported; see `quipu user create`"),
    ("permissions", "permissions of", "`quipu user grant` takes patterns, not regular expressions"),
    ("topic_permissions", "topic permissions of", "permissions do not depend on routing keys"),
    ("parameters", "parameter", "there are no shovels, upstreams, limits or operator policies"),
    ("global_parameters", "global parameter", "it has no counterpart"),
];
const TRANSLATED: [&str; 5] = ["vhosts", "policies", "queues", "exchanges", "bindings"];

/// An entry of one of the lists.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) line: usize,
    pub(super) fields: Fields<'a>,
    /// Empty for `/`.
    pub(super) host: &'a str,
}

#[derive(Debug, Default)]
struct Translation {
    all: Definitions,
    notes: Vec<String>,
}

/// Returns true if a document is an export of RabbitMQ, and not Quipu's own format as JSON.
pub(super) fn is_export(text: &str, root: &Node) -> bool {
    let is_foreign = |(key, node): &(String, Node)| {
        HEAD.contains(&key.as_str()) || matches!(node.value, Value::List(_))
    };
    text.trim_start().starts_with('{') && root.entries().is_ok_and(|it| it.0.iter().any(is_foreign))
}

/// Returns the definitions in an export, and a note for each part that does not translate.
pub(super) fn translate(text: &str, root: &Node) -> Result<(Definitions, Vec<String>), Mistake> {
    // The parser of YAML would take a comment or a missing quote for a part of a name.
    serde_json::from_str::<serde::de::IgnoredAny>(text)
        .map_err(|error| Mistake::new(error.line(), format!("invalid JSON: {error}")))?;
    let root = root.entries()?;
    let host = root.read("original_vhost_name", Node::text)?;
    let entries = |key| {
        let list = root.items(key).iter().map(|node| Entry::of(node, host.unwrap_or_default()));
        list.collect::<Result<Vec<_>, _>>().map_err(|mistake| mistake.within(key))
    };
    let mut done = Translation::default();
    done.all.is_imported = true;
    done.all.kinds.extend([Kind::Queue, Kind::Exchange]);
    let mut policies = Vec::new();
    for entry in entries("policies")? {
        policies.push(Policy::of(entry, &mut done.notes)?);
    }
    let queues = entries("queues")?;
    let exchanges = entries("exchanges")?;
    if host.is_none() && queues.iter().chain(&exchanges).any(|it| it.fields.get("vhost").is_none())
    {
        done.notes.push("virtual host: the file does not name it, so `/` is used".to_owned());
    }
    for entry in queues {
        done.queue(entry, &policies).map_err(|it| it.within(entry.title("queue")))?;
    }
    for entry in exchanges {
        done.exchange(entry).map_err(|it| it.within(entry.title("exchange")))?;
    }
    for entry in entries("bindings")? {
        done.binding(entry).map_err(|it| it.within("binding"))?;
    }
    done.drop_dead_ends();
    for (name, Exchange { settings, .. }) in &done.all.exchanges {
        if !settings.alternate.is_empty()
            && let Err(reason) = check_exchange(&settings.alternate, &done.all)
        {
            done.notes.push(format!("alternate exchange of {name}: {reason}"));
        }
    }
    for entry in entries("vhosts")? {
        done.virtual_host(entry.fields)?;
    }
    done.virtual_host(root)?;
    for (key, noun, reason) in LEFT_OUT {
        done.notes.extend(entries(key)?.iter().map(|it| format!("{}: {reason}", it.title(noun))));
    }
    for (key, _) in root.0 {
        let mut known = HEAD.iter().chain(&TRANSLATED).chain(LEFT_OUT.iter().map(|it| &it.0));
        if !known.any(|known| known == key) && key != "metadata" && key != "limits" {
            done.notes.push(format!("section {key}: it is unknown"));
        }
    }
    Ok((done.all, done.notes))
}

impl<'a> Entry<'a> {
    fn of(node: &'a Node, default_host: &'a str) -> Result<Self, Mistake> {
        let fields = node.entries()?;
        let host = fields.read("vhost", Node::text)?.unwrap_or(default_host);
        Ok(Self { line: node.line, fields, host: host.trim_start_matches('/') })
    }

    pub(super) fn required(self, key: &str) -> Result<&'a str, Mistake> {
        let missing = || Mistake::new(self.line, format!("{key} is missing"));
        self.fields.read(key, Node::text)?.ok_or_else(missing)
    }

    /// Returns a map. Some versions of RabbitMQ export an empty one as a list.
    pub(super) fn map(self, key: &str) -> Result<Fields<'a>, Mistake> {
        if self.fields.items(key).is_empty() { Ok(Fields(&[])) } else { self.fields.entries(key) }
    }

    /// Returns the name that a queue or an exchange of this entry's host has in the cluster.
    pub(super) fn stored(self, name: &str) -> String {
        stored_name(self.host, name).into_owned()
    }

    pub(super) fn title(self, noun: &str) -> String {
        let name = self.required("name").or_else(|_| self.required("user")).unwrap_or("?");
        let host = if self.host.is_empty() { String::new() } else { format!(" in {}", self.host) };
        format!("{noun} {name}{host}")
    }
}

impl Translation {
    fn queue(&mut self, entry: Entry<'_>, policies: &[Policy<'_>]) -> Result<(), Mistake> {
        let title = entry.title("queue");
        let name = entry.required("name")?;
        if entry.fields.flag("auto_delete", false)? || entry.fields.flag("exclusive", false)? {
            self.notes.push(format!("{title}: it is temporary, so its application declares it"));
            return Ok(());
        }
        let mut arguments = HashMap::new();
        if let Some(kind) = entry.fields.read("type", Node::text)? {
            arguments.insert(QUEUE_TYPE.to_owned(), kind.to_owned());
        }
        for (key, value) in entry.map("arguments")?.0 {
            if HONORED.contains(&key.as_str()) {
                arguments
                    .insert(key.clone(), value.text().map_err(|it| it.within(key))?.to_owned());
            } else {
                self.notes.push(format!("{title}: the argument {key} has no counterpart"));
            }
        }
        // RabbitMQ exports this word for a virtual host without a default type.
        arguments.retain(|key, value| key != QUEUE_TYPE || value != "undefined");
        let declaration = Declaration {
            virtual_host: entry.host.to_owned(),
            name: name.to_owned(),
            transient: !entry.fields.flag("durable", true)?,
            arguments,
            ..Declaration::default()
        };
        let (stored, mut queue) = match Group::declared(declaration) {
            Ok(declared) => declared,
            Err(error) => {
                self.notes.push(format!("{title}: {error}"));
                return Ok(());
            }
        };
        queue.line = entry.line;
        if let Some(policy) = Policy::choose(policies, entry.host, name, &queue) {
            policy.apply(&mut queue)?;
        }
        add(&mut self.all.groups, stored, queue, entry)
    }

    fn exchange(&mut self, entry: Entry<'_>) -> Result<(), Mistake> {
        let title = entry.title("exchange");
        let name = entry.required("name")?;
        let stored = entry.stored(name);
        if name.is_empty() || Exchange::predeclared(&stored).is_some() {
            return Ok(());
        }
        if name.starts_with(RESERVED_PREFIX) {
            self.notes.push(format!("{title}: it belongs to RabbitMQ itself"));
            return Ok(());
        }
        let arguments = entry.map("arguments")?;
        let delayed = entry.required("type")? == "x-delayed-message";
        let kind =
            if delayed { arguments.text("x-delayed-type")? } else { entry.fields.text("type")? };
        let Ok(kind) = exchange_type(&kind) else {
            self.notes.push(format!("{title}: the type {kind} has no counterpart"));
            return Ok(());
        };
        for (key, _) in arguments.0 {
            if key != "alternate-exchange" && key != "x-delayed-type" {
                self.notes.push(format!("{title}: the argument {key} has no counterpart"));
            }
        }
        let alternate = arguments.text("alternate-exchange")?;
        let settings = api::Exchange {
            name: stored.clone(),
            r#type: kind.into(),
            alternate: if alternate.is_empty() { alternate } else { entry.stored(&alternate) },
            delayed,
            internal: entry.fields.flag("internal", false)?,
            auto_delete: entry.fields.flag("auto_delete", false)?,
            transient: !entry.fields.flag("durable", true)?,
            virtual_host: host_of_exchange(entry.host, &stored).to_owned(),
        };
        let exchange = Exchange { line: entry.line, settings, ..Exchange::default() };
        add(&mut self.all.exchanges, stored, exchange, entry)
    }

    fn binding(&mut self, entry: Entry<'_>) -> Result<(), Mistake> {
        let source = entry.stored(entry.required("source")?);
        let destination = entry.stored(entry.required("destination")?);
        let title = format!("binding from {source} to {destination}");
        let is_to_exchange = match entry.required("destination_type")? {
            "queue" => false,
            "exchange" => true,
            other => {
                return Err(Mistake::new(
                    entry.line,
                    format!("unknown destination_type {other:?}"),
                ));
            }
        };
        let is_exchange = |name: &String| {
            self.all.exchanges.contains_key(name) || Exchange::predeclared(name).is_some()
        };
        let has_destination = if is_to_exchange {
            is_exchange(&destination)
        } else {
            self.all.groups.contains_key(&destination)
        };
        if !has_destination || !is_exchange(&source) {
            self.notes.push(format!("{title}: one of the two is left out"));
            return Ok(());
        }
        let mut headers = BTreeMap::new();
        for (key, node) in entry.map("arguments")?.0 {
            let Some(value) = header_of(node) else {
                self.notes.push(format!("{title}: the value of {key} has no counterpart"));
                return Ok(());
            };
            headers.insert(key.clone(), comparable(&value));
        }
        let key = entry.fields.text("routing_key")?;
        let binding = Binding { is_to_exchange, destination, key, headers };
        quipu_api::exchange::binding_of(Some(binding.message(&source)))
            .map_err(|error| Mistake::new(entry.line, format!("{title}: {error}")))?;
        let predeclared = Exchange::predeclared(&source).unwrap_or_default();
        self.all
            .exchanges
            .entry(source)
            .or_insert(predeclared)
            .bindings
            .insert(binding, entry.line);
        Ok(())
    }

    /// Removes the dead-letter routes of policies that lead nowhere, which the cluster refuses.
    fn drop_dead_ends(&mut self) {
        let mut found = Vec::new();
        for (name, queue) in &self.all.groups {
            if let Some(route) = &queue.settings.route
                && queue.settings.route != queue.defaults.route
                && let Some(reason) = dead_end(route, &self.all)
            {
                self.notes.push(format!("dead-letter exchange of the queue {name}: {reason}"));
                found.push(name.clone());
            }
        }
        for (_, queue) in self.all.groups.iter_mut().filter(|(name, _)| found.contains(name)) {
            queue.settings.route.clone_from(&queue.defaults.route);
        }
    }

    /// Notes the settings of a virtual host, which is otherwise only a prefix of names.
    fn virtual_host(&mut self, fields: Fields<'_>) -> Result<(), Mistake> {
        let name = fields.read("name", Node::text)?.unwrap_or("of the export");
        let has_entries = |node: &Node| node.entries().map_or(true, |it| !it.0.is_empty());
        if fields.items("limits").iter().any(has_entries) {
            self.notes.push(format!("limits of the virtual host {name}: see `quipu user quota`"));
        }
        let metadata = fields.items("metadata").iter().filter_map(|node| node.entries().ok());
        let mut types = metadata.chain([fields]).filter_map(|it| it.get("default_queue_type"));
        if types.any(|kind| kind.text().is_ok_and(|kind| !matches!(kind, "classic" | "undefined")))
        {
            self.notes.push(format!(
                "default queue type of the virtual host {name}: further queues get a delivery \
                 limit only from their arguments"
            ));
        }
        Ok(())
    }
}

fn add<T>(
    all: &mut BTreeMap<String, T>,
    name: String,
    object: T,
    entry: Entry<'_>,
) -> Result<(), Mistake> {
    let text = format!("an earlier entry has the same name in the cluster, {name}");
    all.insert(name, object).map_or(Ok(()), |_| Err(Mistake::new(entry.line, text)))
}

/// Converts the value of a header in a binding, unless it is a fraction, a list or a map.
fn header_of(node: &Node) -> Option<AmqpValue> {
    match &node.value {
        Value::Null => Some(AmqpValue::VOID),
        Value::Quoted(text) => Some((&**text).into()),
        Value::Plain(text) => match text.parse::<bool>() {
            Ok(flag) => Some(flag.into()),
            Err(_) => text.parse::<i64>().ok().map(AmqpValue::from),
        },
        Value::List(_) | Value::Map(_) => None,
    }
}
