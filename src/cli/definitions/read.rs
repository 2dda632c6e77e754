//! Reads Quipu's file of definitions. Finds the mistakes that do not depend on the cluster.
//!
//! The keys are the options of the commands that create the same objects. The values are checked
//! by the functions that the server uses.

use std::collections::{BTreeMap, HashMap};

use quipu_api::group::admin::{self, SESSION_TIMEOUT_MS};
use quipu_api::names::{DEFAULT_HOST, host_of_exchange};
use quipu_api::topic_settings::{Setting, Settings, canonical_name};
use quipu_api::{access, convert, exchange};
use quipu_protocol::proto::v1::{
    self as api, DeadLetterRoute, Declaration, ExchangeType, GroupMode, MaxLength,
};
use quipu_protocol::types::{parse_duration, parse_size};

use super::document::{Fields, Mistake, Node};
use super::model::{
    self, Binding, Definitions, Exchange, Group, Kind, PERMISSIONS, QueueSettings, ROLES, Topic,
    User, complete,
};
use crate::group::milliseconds;
use crate::offset_spec::parse_group_start;

const GROUP_KEYS: [&str; 6] =
    ["topics", "from", "filter", "filters", "session-timeout", "idle-expiry"];
const QUEUE_KEYS: [&str; 16] = [
    "topics",
    "own-topic",
    "from",
    "filter",
    "filters",
    "keyed",
    "amqp",
    "max-attempts",
    "ttl",
    "breaker",
    "max-length",
    "reject-new",
    "returned-first",
    "dead-letter-exchange",
    "dead-letter-key",
    "processing-timeout",
];
const EXCHANGE_KEYS: [&str; 8] = [
    "type",
    "alternate",
    "delayed",
    "internal",
    "auto-delete",
    "durable",
    "virtual-host",
    "bindings",
];
const QUOTA_KEYS: [&str; 7] =
    ["write-rate", "read-rate", "connections", "calls", "partitions", "groups", "stored-bytes"];

/// Reads a document. Returns the first mistake of each object that has one.
pub(super) fn definitions(root: &Node) -> Result<Definitions, Vec<Mistake>> {
    let sections = root.fields(&Kind::ALL.map(Kind::section)).map_err(|mistake| vec![mistake])?;
    if sections.0.is_empty() {
        return Err(vec![root.mistake("the file is empty; `quipu dump` prints an example")]);
    }
    let mut all = Definitions::default();
    let mut mistakes = Vec::new();
    for kind in Kind::ALL {
        all.kinds.extend(sections.get(kind.section()).map(|_| kind));
        let objects = sections.entries(kind.section()).map_err(|mistake| vec![mistake])?;
        for (name, node) in objects.0 {
            let added = add(&mut all, kind, name, node);
            mistakes.extend(added.err().map(|it| it.within(format!("{} {name}", kind.name()))));
        }
    }
    if mistakes.is_empty() { Ok(all) } else { Err(mistakes) }
}

fn add(all: &mut Definitions, kind: Kind, name: &str, node: &Node) -> Result<(), Mistake> {
    convert::check_name(name).map_err(|error| node.mistake(error))?;
    let key = name.to_owned();
    match kind {
        Kind::Topic => {
            all.topics.insert(key, topic(node, &["partitions", "replicas", "config"])?);
        }
        Kind::Group | Kind::Queue => {
            let group = if kind == Kind::Group { group(name, node)? } else { queue(name, node)? };
            if let Some(other) = all.groups.insert(key, group) {
                return Err(node.mistake(format!("the group on line {} has this name", other.line)));
            }
        }
        Kind::Exchange => {
            all.exchanges.insert(key, exchange(name, node)?);
        }
        Kind::User => {
            all.users.insert(key, user(name, node)?);
        }
    }
    Ok(())
}

fn topic(node: &Node, keys: &[&str]) -> Result<Topic, Mistake> {
    let fields = node.fields(keys)?;
    let mut given = HashMap::new();
    let mut shown = HashMap::new();
    for (key, value) in fields.entries("config")?.0 {
        let text = if Setting::named(key).is_some() { value.amount() } else { value.text() };
        given.insert(key.clone(), text.map_err(|it| it.within(key))?.to_owned());
        // The settings are added one by one, so that an error belongs to the last line.
        shown = Settings::default().with(&given).map_err(|error| value.mistake(error))?.show();
    }
    let config = given.keys().filter_map(|key| shown.remove_entry(canonical_name(key))).collect();
    Ok(Topic {
        line: node.line,
        partitions: fields.read("partitions", positive)?,
        replicas: fields.read("replicas", positive)?,
        config,
    })
}

fn group(name: &str, node: &Node) -> Result<Group, Mistake> {
    let fields = node.fields(&GROUP_KEYS)?;
    let timeout_ms = fields.read("session-timeout", duration_ms)?;
    let timeout_ms = timeout_ms.map(|ms| u32::try_from(ms.max(1)).unwrap_or(u32::MAX));
    let group = Group {
        line: node.line,
        mode: GroupMode::Ordered,
        session_timeout_ms: timeout_ms.filter(|ms| *ms != SESSION_TIMEOUT_MS),
        idle_expiry_ms: fields.read("idle-expiry", duration_ms)?.unwrap_or(0),
        ..Group::default()
    };
    with_topics(group, name, fields)
}

fn queue(name: &str, node: &Node) -> Result<Group, Mistake> {
    if let Some(webhook) = node.entries()?.get("webhook") {
        let text = "a webhook is secret; set it with `quipu queue alter --webhook`";
        return Err(webhook.mistake(text));
    }
    let fields = node.fields(&QUEUE_KEYS)?;
    let mut queue = fields.read("amqp", |amqp| declared(name, amqp))?.unwrap_or_default();
    queue.line = node.line;
    let is_keyed = fields.flag("keyed", false)?;
    if is_keyed && queue.amqp.is_some() {
        return Err(node.mistake("a queue with `amqp` cannot be keyed"));
    }
    queue.mode = if is_keyed { GroupMode::KeyedQueue } else { GroupMode::Queue };
    if let Some(own) = fields.read("own-topic", |own| topic(own, &["partitions", "config"]))? {
        queue.own_topic = Some(own);
    } else if fields.get("topics").is_none() {
        queue.own_topic = Some(Topic::default());
    }
    queue.settings = queue_settings(fields, &queue.defaults)?;
    with_topics(queue, name, fields)
}

fn declared(name: &str, node: &Node) -> Result<Group, Mistake> {
    let fields = node.fields(&["virtual-host", "name", "durable", "arguments"])?;
    let virtual_host = fields.text("virtual-host")?.trim_start_matches('/').to_owned();
    let short_name = name.strip_prefix(&format!("{virtual_host}.")).unwrap_or(name);
    let declaration = Declaration {
        name: fields.read("name", Node::text)?.unwrap_or(short_name).to_owned(),
        virtual_host,
        transient: !fields.flag("durable", true)?,
        arguments: texts(fields, "arguments")?.into_iter().collect(),
        ..Declaration::default()
    };
    for (key, value) in fields.entries("arguments")?.0 {
        if !key.starts_with("x-dead-letter") {
            value.amount().map_err(|mistake| mistake.within(key))?;
        }
    }
    let (stored, queue) = Group::declared(declaration).map_err(|error| node.mistake(error))?;
    if stored != name {
        return Err(node.mistake(format!("a queue with this declaration has the name {stored}")));
    }
    Ok(queue)
}

fn queue_settings(fields: Fields<'_>, defaults: &QueueSettings) -> Result<QueueSettings, Mistake> {
    let attempts = |node: &Node| if node.text()? == "unlimited" { Ok(0) } else { positive(node) };
    let mut max_length = match fields.read("max-length", Node::number)? {
        Some(0) => None,
        Some(records) => Some(MaxLength { records, ..defaults.max_length.unwrap_or_default() }),
        None => defaults.max_length,
    };
    fields.read("reject-new", |node| {
        match &mut max_length {
            Some(max) => max.reject_new = node.flag()?,
            None if node.flag()? => return Err(node.mistake("it needs max-length")),
            None => {}
        }
        Ok(())
    })?;
    let routing_key = fields.read("dead-letter-key", Node::text)?.map(str::to_owned);
    let route = match (fields.read("dead-letter-exchange", Node::text)?, routing_key) {
        (Some(""), None) => None,
        (Some(exchange), routing_key) => {
            Some(DeadLetterRoute { exchange: exchange.to_owned(), routing_key })
        }
        (None, _) => {
            let text = "it needs dead-letter-exchange, which is '' if the key names a queue";
            fields.read("dead-letter-key", |node| Err::<(), _>(node.mistake(text)))?;
            defaults.route.clone()
        }
    };
    let timeout = |node: &Node| match defaults.processing_timeout_ms {
        Some(_) => duration_ms(node),
        None => Err(node.mistake("it applies only to a queue with `amqp`")),
    };
    Ok(QueueSettings {
        max_attempts: fields.read("max-attempts", attempts)?.unwrap_or(defaults.max_attempts),
        ttl_ms: fields.read("ttl", duration_ms)?.unwrap_or(defaults.ttl_ms),
        breaker: fields.read("breaker", Node::number)?,
        max_length,
        returned_first: fields.flag("returned-first", defaults.returned_first)?,
        route,
        processing_timeout_ms: fields
            .read("processing-timeout", timeout)?
            .or(defaults.processing_timeout_ms),
    })
}

/// Adds the topics, their filters and the start to a group or queue, and checks the result.
fn with_topics(mut group: Group, name: &str, fields: Fields<'_>) -> Result<Group, Mistake> {
    for node in fields.items("topics") {
        let topic = node.text()?;
        let invalid = |_| node.mistake(format!("{topic:?} is not a topic or a pattern with *"));
        convert::check_name(&topic.replace('*', "x")).map_err(invalid)?;
        if group.entries(name).any(|known| known == topic) {
            return Err(node.mistake(format!("it reads {topic} twice")));
        }
        group.topics.push(topic.to_owned());
    }
    if group.kind() == Kind::Group {
        group.topics.sort();
    }
    let entries = Vec::from_iter(group.entries(name).map(str::to_owned));
    if let Some(common) = fields.read("filter", filter)? {
        group.filters = entries.iter().map(|entry| (entry.clone(), common.clone())).collect();
    }
    for (entry, node) in fields.entries("filters")?.0 {
        if !entries.contains(entry) {
            return Err(node.mistake(format!("{entry} has a filter, but is not among its topics")));
        }
        group.filters.insert(entry.clone(), filter(node)?);
    }
    group.filters.retain(|_, filter| !filter.is_empty());
    let start = |node: &Node| {
        if group.topics.is_empty() {
            return Err(node.mistake("it needs `topics`"));
        }
        let text = node.amount()?;
        Ok((parse_group_start(text).map_err(|error| node.mistake(error))?, text.to_owned()))
    };
    group.from = fields.read("from", start)?;
    let settings = &group.settings;
    let is_chosen =
        group.kind() == Kind::Queue && settings.max_attempts != group.defaults.max_attempts;
    let request = api::CreateGroupRequest {
        name: name.to_owned(),
        mode: group.mode.into(),
        topics: entries,
        session_timeout_ms: group.session_timeout_ms.unwrap_or(0),
        max_attempts: if is_chosen { settings.max_attempts } else { 0 },
        dead_letter_route: settings.route.clone(),
        ..api::CreateGroupRequest::default()
    };
    admin::check_request(&request).map_err(|error| Mistake::new(group.line, error))?;
    Ok(group)
}

fn filter(node: &Node) -> Result<String, Mistake> {
    let text = node.text()?;
    let parsed = convert::parse_filter(text).map_err(|error| node.mistake(error))?;
    Ok(if parsed.is_some() { text.to_owned() } else { String::new() })
}

fn exchange(name: &str, node: &Node) -> Result<Exchange, Mistake> {
    let fields = node.fields(&EXCHANGE_KEYS)?;
    let mut exchange = Exchange::predeclared(name).unwrap_or_default();
    exchange.line = node.line;
    let kind =
        fields.read("type", |node| exchange_type(node.text()?).map_err(|it| node.mistake(it)))?;
    exchange.settings = api::Exchange {
        name: name.to_owned(),
        r#type: kind.unwrap_or(exchange.settings.r#type()).max(ExchangeType::Direct).into(),
        alternate: fields.text("alternate")?,
        delayed: fields.flag("delayed", false)?,
        internal: fields.flag("internal", false)?,
        auto_delete: fields.flag("auto-delete", false)?,
        transient: !fields.flag("durable", true)?,
        virtual_host: match fields.text("virtual-host")?.as_str() {
            DEFAULT_HOST => host_of_exchange("", name).to_owned(),
            host => host.trim_start_matches('/').to_owned(),
        },
    };
    exchange::exchange_of(Some(exchange.settings.clone())).map_err(|error| node.mistake(error))?;
    for item in fields.items("bindings") {
        let binding = binding(item)?;
        exchange::binding_of(Some(binding.message(name))).map_err(|error| item.mistake(error))?;
        exchange.bindings.insert(binding, item.line);
    }
    Ok(exchange)
}

pub(super) fn exchange_type(name: &str) -> Result<ExchangeType, String> {
    ExchangeType::from_str_name(&format!("EXCHANGE_TYPE_{}", name.to_uppercase()))
        .filter(|kind| *kind != ExchangeType::Unspecified)
        .ok_or_else(|| format!("use direct, fanout, topic or headers, not {name:?}"))
}

fn binding(node: &Node) -> Result<Binding, Mistake> {
    let fields = node.fields(&["queue", "exchange", "key", "headers"])?;
    let is_to_exchange = fields.get("exchange").is_some();
    if is_to_exchange == fields.get("queue").is_some() {
        return Err(node.mistake("a binding needs either `queue` or `exchange`"));
    }
    Ok(Binding {
        is_to_exchange,
        destination: fields.text(if is_to_exchange { "exchange" } else { "queue" })?,
        key: fields.text("key")?,
        headers: texts(fields, "headers")?,
    })
}

fn user(name: &str, node: &Node) -> Result<User, Mistake> {
    let mut keys = Vec::from_iter(PERMISSIONS.iter().chain(&ROLES).map(|(key, _)| *key));
    keys.extend(["identities", "quota"]);
    let fields = node.fields(&keys)?;
    let mut user = User { line: node.line, ..User::default() };
    for (key, permission) in PERMISSIONS {
        for item in fields.items(key) {
            let grant = (permission, item.text()?.to_owned());
            let invalid =
                |_| item.mistake(format!("{key}: {:?} is not a name or pattern", grant.1));
            access::user::grants(vec![model::grant(&grant)]).map_err(invalid)?;
            user.grants.insert(grant);
        }
    }
    for (key, permission) in ROLES {
        user.grants.extend(fields.flag(key, false)?.then_some((permission, String::new())));
    }
    for item in fields.items("identities") {
        user.identities.insert(item.text()?.to_owned());
    }
    user.quota = complete(fields.read("quota", quota)?.unwrap_or_default());
    access::user::user_of(user.creation(name)).map_err(|error| node.mistake(error))?;
    Ok(user)
}

fn quota(node: &Node) -> Result<api::Quota, Mistake> {
    let fields = node.fields(&QUOTA_KEYS)?;
    let size = |node: &Node| parse_size(node.amount()?).map_err(|error| node.mistake(error));
    Ok(api::Quota {
        write_bytes_per_second: fields.read("write-rate", size)?,
        read_bytes_per_second: fields.read("read-rate", size)?,
        connections: fields.read("connections", Node::number)?,
        calls: fields.read("calls", Node::number)?,
        partitions: fields.read("partitions", Node::number)?,
        groups: fields.read("groups", Node::number)?,
        stored_bytes: fields.read("stored-bytes", size)?,
    })
}

fn texts(fields: Fields<'_>, key: &str) -> Result<BTreeMap<String, String>, Mistake> {
    let text = |(name, node): &(String, Node)| {
        Ok((name.clone(), node.text().map_err(|mistake| mistake.within(name))?.to_owned()))
    };
    fields.entries(key)?.0.iter().map(text).collect()
}

fn positive(node: &Node) -> Result<u32, Mistake> {
    match node.number()? {
        0 => Err(node.mistake("use at least 1")),
        number => Ok(number),
    }
}

fn duration_ms(node: &Node) -> Result<u64, Mistake> {
    let text = node.text()?;
    let invalid = |error| node.mistake(format!("{text:?} is not a time like 30s or 7d: {error}"));
    let duration = parse_duration(text).map_err(invalid)?;
    // 0 stands for no limit, which a time below a millisecond does not mean.
    Ok(milliseconds(duration).max(u64::from(!duration.is_zero())))
}
