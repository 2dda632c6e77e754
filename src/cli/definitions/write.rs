//! Writes definitions in the form that [`super::read`] reads, without the values that are defaults.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use quipu_api::topic_settings::Setting;
use quipu_protocol::proto::v1::{self as api, Declaration, GroupMode};
use quipu_protocol::types::Unit;
use quipu_protocol::types::text::printable;
use serde::{Serialize, Serializer};

use super::model::{
    Binding, Definitions, Exchange, Group, Kind, PERMISSIONS, QueueSettings, ROLES, Topic, User,
};

/// The words that some readers of YAML do not take for text.
const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
const TIME_UNITS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000), ("ms", 1)];

/// A value to write as YAML or as JSON.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(untagged)]
pub(super) enum Item {
    Text(String),
    Number(u64),
    Flag(bool),
    List(Vec<Item>),
    Map(Map),
}

/// Entries in the order in which they were added.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Map(Vec<(String, Item)>);

impl Map {
    /// Returns the map as a document.
    pub(super) fn to_yaml(&self) -> String {
        let mut yaml = String::new();
        self.write_block(&mut yaml, 0);
        yaml
    }

    /// Returns each value on one line, by its key. The entries of inner maps stand for themselves.
    pub(super) fn flattened(&self) -> Vec<(String, String)> {
        let entry = |(key, item): &(String, Item)| match item {
            Item::Map(inner) => inner.flattened(),
            item => vec![(key.clone(), item.to_line())],
        };
        self.0.iter().flat_map(entry).collect()
    }

    fn add(&mut self, key: &str, item: Item) {
        self.0.push((key.to_owned(), item));
    }

    fn add_if(&mut self, is_wanted: bool, key: &str, item: Item) {
        if is_wanted {
            self.add(key, item);
        }
    }

    /// Adds an item unless it is empty, 0 or false.
    fn add_some(&mut self, key: &str, item: Item) {
        let is_empty = match &item {
            Item::Text(text) => text.is_empty(),
            Item::Number(number) => *number == 0,
            Item::Flag(flag) => !flag,
            Item::List(items) => items.is_empty(),
            Item::Map(map) => map.0.is_empty(),
        };
        self.add_if(!is_empty, key, item);
    }

    fn write_block(&self, yaml: &mut String, indent: usize) {
        for (key, item) in &self.0 {
            *yaml += &format!("{:indent$}{}:", "", scalar(key));
            match item {
                Item::Map(inner) if !inner.0.is_empty() => {
                    yaml.push('\n');
                    inner.write_block(yaml, indent + 2);
                }
                Item::List(items) if matches!(items.first(), Some(Item::Map(_))) => {
                    yaml.push('\n');
                    for item in items {
                        *yaml += &format!("{:indent$}  - {}\n", "", item.to_line());
                    }
                }
                item => *yaml += &format!(" {}\n", item.to_line()),
            }
        }
    }
}

impl Serialize for Map {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(key, item)| (key, item)))
    }
}

impl Item {
    pub(super) fn to_line(&self) -> String {
        match self {
            Self::Text(text) => scalar(text),
            Self::Number(number) => number.to_string(),
            Self::Flag(flag) => flag.to_string(),
            Self::List(items) => {
                format!("[{}]", Vec::from_iter(items.iter().map(Self::to_line)).join(", "))
            }
            Self::Map(map) => {
                let entry =
                    |(key, item): &(String, Self)| format!("{}: {}", scalar(key), item.to_line());
                format!("{{{}}}", Vec::from_iter(map.0.iter().map(entry)).join(", "))
            }
        }
    }
}

pub(super) fn definitions(all: &Definitions) -> Map {
    fn section<T>(objects: &BTreeMap<String, T>, write: impl Fn(&str, &T) -> Option<Map>) -> Item {
        let entry = |(name, it): (&String, &T)| Some((name.clone(), Item::Map(write(name, it)?)));
        Item::Map(Map(objects.iter().filter_map(entry).collect()))
    }
    let mut map = Map::default();
    for &kind in &all.kinds {
        let objects = match kind {
            Kind::Topic => section(&all.topics, |_, it| Some(topic(it))),
            // Kafka clients create their groups, and choose their topics.
            Kind::Group | Kind::Queue => section(&all.groups, |name, it| {
                (it.kind() == kind && it.mode != GroupMode::Classic).then(|| group(name, it))
            }),
            Kind::Exchange => section(&all.exchanges, |_, it| Some(exchange(it))),
            Kind::User => section(&all.users, |_, it| Some(user(it))),
        };
        map.add(kind.section(), objects);
    }
    map
}

pub(super) fn topic(topic: &Topic) -> Map {
    let mut map = Map::default();
    map.add_some("partitions", Item::Number(topic.partitions.unwrap_or(0).into()));
    map.add_some("replicas", Item::Number(topic.replicas.unwrap_or(0).into()));
    let config = topic.config.iter().map(|(key, value)| (key.clone(), setting(key, value)));
    map.add_some("config", Item::Map(Map(config.collect())));
    map
}

fn setting(key: &str, value: &str) -> Item {
    match value.parse() {
        Ok(ms) if key.ends_with(".ms") && Setting::named(key).is_some() => time(ms),
        Ok(bytes) if key.ends_with(".bytes") && Setting::named(key).is_some() => size(bytes),
        _ => text(value),
    }
}

pub(super) fn group(name: &str, group: &Group) -> Map {
    let mut map = Map::default();
    map.add_some("topics", list(&group.topics));
    if let Some(own) = &group.own_topic {
        let is_single = group.settings.is_closed() && own.partitions == Some(1);
        let own =
            topic(&Topic { partitions: own.partitions.filter(|_| !is_single), ..own.clone() });
        map.add_if(!own.0.is_empty() || !group.topics.is_empty(), "own-topic", Item::Map(own));
    }
    match group.common_filter(name) {
        Some(filter) => map.add_some("filter", text(filter)),
        None => map.add_some("filters", texts(&group.filters)),
    }
    let timeout_ms = group.session_timeout_ms.unwrap_or(0);
    map.add_if(timeout_ms > 0, "session-timeout", time(timeout_ms.into()));
    map.add_if(group.idle_expiry_ms > 0, "idle-expiry", time(group.idle_expiry_ms));
    map.add_some("keyed", Item::Flag(group.mode == GroupMode::KeyedQueue));
    if let Some(declaration) = &group.amqp {
        map.add("amqp", Item::Map(amqp(name, declaration)));
    }
    add_settings(&mut map, &group.settings, &group.defaults);
    map
}

fn amqp(name: &str, declaration: &Declaration) -> Map {
    let host = declaration.virtual_host.trim_start_matches('/');
    let short_name = name.strip_prefix(&format!("{host}.")).unwrap_or(name);
    let mut map = Map::default();
    map.add_some("virtual-host", text(host));
    map.add_if(declaration.name != short_name, "name", text(&declaration.name));
    map.add_if(declaration.transient, "durable", Item::Flag(false));
    let mut arguments = Map::default();
    for (key, value) in BTreeMap::from_iter(&declaration.arguments) {
        let number = value.parse().ok().filter(|number: &u64| number.to_string() == *value);
        arguments.add(key, number.map_or_else(|| text(value), Item::Number));
    }
    map.add_some("arguments", Item::Map(arguments));
    map
}

fn add_settings(map: &mut Map, settings: &QueueSettings, defaults: &QueueSettings) {
    let attempts = match settings.max_attempts {
        0 => text("unlimited"),
        max => Item::Number(max.into()),
    };
    map.add_if(settings.max_attempts != defaults.max_attempts, "max-attempts", attempts);
    map.add_if(settings.ttl_ms != defaults.ttl_ms, "ttl", time(settings.ttl_ms));
    if let Some(failures) = settings.breaker {
        map.add("breaker", Item::Number(failures.into()));
    }
    if settings.max_length != defaults.max_length {
        let max = settings.max_length.unwrap_or_default();
        map.add("max-length", Item::Number(max.records));
        let is_default = max.reject_new == defaults.max_length.unwrap_or_default().reject_new;
        map.add_if(!is_default && max.records > 0, "reject-new", Item::Flag(max.reject_new));
    }
    let is_first = settings.returned_first;
    map.add_if(is_first != defaults.returned_first, "returned-first", Item::Flag(is_first));
    if settings.route != defaults.route {
        let route = settings.route.clone().unwrap_or_default();
        map.add("dead-letter-exchange", text(&route.exchange));
        if let Some(key) = &route.routing_key {
            map.add("dead-letter-key", text(key));
        }
    }
    let timeout_ms = settings.processing_timeout_ms;
    let is_chosen = timeout_ms != defaults.processing_timeout_ms;
    map.add_if(is_chosen, "processing-timeout", time(timeout_ms.unwrap_or(0)));
}

fn exchange(exchange: &Exchange) -> Map {
    let mut map = exchange_settings(&exchange.settings);
    map.add_some("bindings", Item::List(exchange.bindings.keys().map(binding).collect()));
    map
}

pub(super) fn exchange_settings(exchange: &api::Exchange) -> Map {
    let mut map = Map::default();
    map.add("type", text(&crate::exchange::type_name(exchange)));
    map.add_some("alternate", text(&exchange.alternate));
    map.add_some("delayed", Item::Flag(exchange.delayed));
    map.add_some("internal", Item::Flag(exchange.internal));
    map.add_some("auto-delete", Item::Flag(exchange.auto_delete));
    map.add_if(exchange.transient, "durable", Item::Flag(false));
    map.add_some("virtual-host", text(&exchange.virtual_host));
    map
}

pub(super) fn binding(binding: &Binding) -> Item {
    let mut map = Map::default();
    map.add(if binding.is_to_exchange { "exchange" } else { "queue" }, text(&binding.destination));
    map.add_some("key", text(&binding.key));
    map.add_some("headers", texts(&binding.headers));
    Item::Map(map)
}

pub(super) fn user(user: &User) -> Map {
    let mut map = Map::default();
    for (key, permission) in PERMISSIONS {
        let granted = user.grants.iter().filter(|(granted, _)| *granted == permission);
        map.add_some(key, list(granted.map(|(_, name)| name)));
    }
    for (key, permission) in ROLES {
        map.add_some(key, Item::Flag(user.grants.contains(&(permission, String::new()))));
    }
    map.add_some("identities", list(&user.identities));
    let mut quota = Map::default();
    quota.add_some("write-rate", size(user.quota.write_bytes_per_second()));
    quota.add_some("read-rate", size(user.quota.read_bytes_per_second()));
    quota.add_some("connections", Item::Number(user.quota.connections().into()));
    quota.add_some("calls", Item::Number(user.quota.calls().into()));
    quota.add_some("partitions", Item::Number(user.quota.partitions().into()));
    quota.add_some("groups", Item::Number(user.quota.groups().into()));
    quota.add_some("stored-bytes", size(user.quota.stored_bytes()));
    map.add_some("quota", Item::Map(quota));
    map
}

fn text(text: &str) -> Item {
    Item::Text(text.to_owned())
}

fn list<'a>(texts: impl IntoIterator<Item = &'a String>) -> Item {
    Item::List(texts.into_iter().map(|it| text(it)).collect())
}

fn texts(entries: &BTreeMap<String, String>) -> Item {
    Item::Map(Map(entries.iter().map(|(key, value)| (key.clone(), text(value))).collect()))
}

/// Formats a time in the largest unit that divides it. Months and years would hide the number.
fn time(ms: u64) -> Item {
    match TIME_UNITS.iter().find(|(_, length)| ms >= *length && ms.is_multiple_of(*length)) {
        Some((unit, length)) => Item::Text(format!("{}{unit}", ms / length)),
        None => text("0s"),
    }
}

fn size(bytes: u64) -> Item {
    let shown = Unit::Bytes.show(bytes);
    if shown.ends_with('B') { Item::Text(shown) } else { Item::Number(bytes) }
}

/// Puts text in quotes, unless every reader of YAML takes it for the same text without them.
fn scalar(text: &str) -> String {
    let is_word = text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        && !KEYWORDS.contains(&text.to_lowercase().as_str());
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let is_amount = unit.len() < text.len()
        && (["KiB", "MiB", "GiB", "TiB"].contains(&unit)
            || TIME_UNITS.iter().any(|it| it.0 == unit));
    if is_word || is_amount {
        return text.to_owned();
    }
    let mut quoted = String::from('"');
    for c in text.chars() {
        let is_safe = !c.is_control()
            && !matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
            && printable(c.encode_utf8(&mut [0; 4])).chars().eq([c]);
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\n' => quoted += "\\n",
            _ if is_safe => quoted.push(c),
            _ => write!(quoted, "\\U{:08X}", u32::from(c)).expect("a string accepts any text"),
        }
    }
    quoted + "\""
}
