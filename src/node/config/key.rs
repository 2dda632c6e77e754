//! A configuration key: its names, allowed values and default.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use quipu_api::limits::allow_list::AllowList;
use quipu_protocol::types::input::items;
use quipu_protocol::types::{NodeId, Unit};
use serde::Serialize;

use super::server::{ExtraListener, ServerConfig};

/// A configuration key.
#[derive(Debug)]
pub struct Key {
    /// The name in the file: `key` or `section.key`.
    pub name: &'static str,
    /// The default.
    pub fallback: DefaultValue,
    /// The description, without a full stop at the end.
    pub doc: &'static str,
    pub(super) kind: Kind,
}

/// The default of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultValue {
    /// A fixed value, in the syntax of the file.
    Text(&'static str),
    /// A value that depends on other keys or on the machine: a description and an example.
    Derived(&'static str, &'static str),
    /// No default: the key must be set. The text is an example.
    Required(&'static str),
}

/// A valid value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Value {
    /// A boolean.
    Switch(bool),
    /// A count.
    Number(u64),
    /// Any other single value. Sizes and durations include their unit: `64MiB`, `30s`.
    Text(String),
    /// A list.
    List(Vec<String>),
}

/// The type of a key's values, with the setter of its field.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Count { min: u64, max: u64, set: Set<u64> },
    Size { min: u64, max: u64, set: Set<u64> },
    Time { min_ms: u64, max_ms: u64, set: Set<Duration> },
    Switch(Set<bool>),
    Address(Set<SocketAddr>),
    Endpoint(Set<String>),
    Endpoints(Set<Vec<String>>),
    Listeners(Set<Vec<ExtraListener>>),
    Seeds(Set<Vec<(NodeId, String)>>),
    Directory(Set<PathBuf>),
    File(Set<PathBuf>),
    Networks(Set<AllowList>),
    Word { allowed: &'static [&'static str], set: Set<String> },
    Label(Set<String>),
    Text(Set<String>),
    Filter(Set<String>),
}

pub(super) type Set<T> = fn(&mut ServerConfig, T);

const LABEL_BYTES_MAX: usize = 64;
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

impl Key {
    /// Returns the name of the environment variable.
    pub fn variable(&self) -> String {
        format!("QUIPU_{}", self.name.replace('.', "_").to_uppercase())
    }

    /// Returns the name of the flag of `quipu serve`, without dashes.
    pub fn flag(&self) -> String {
        self.name.replace(['.', '_'], "-")
    }

    /// Returns the section of the file; empty for keys without a section.
    pub fn section(&self) -> &'static str {
        self.name.split_once('.').map_or("", |(section, _)| section)
    }

    /// Returns the name within the section.
    pub fn short_name(&self) -> &'static str {
        self.name.split_once('.').map_or(self.name, |(_, name)| name)
    }

    /// Returns true for a boolean key, whose flag needs no value.
    pub fn is_switch(&self) -> bool {
        matches!(self.kind, Kind::Switch(_))
    }

    pub(super) fn unit(&self) -> Unit {
        match self.kind {
            Kind::Size { .. } => Unit::Bytes,
            Kind::Time { .. } => Unit::Milliseconds,
            _ => Unit::Things,
        }
    }

    /// Describes the allowed values.
    pub fn allowed(&self) -> String {
        match self.kind {
            Kind::Count { min, max, .. } => Unit::Things.allowed(min, max),
            Kind::Size { min, max, .. } => Unit::Bytes.allowed(min, max),
            Kind::Time { min_ms, max_ms, .. } => {
                let show = |ms| Unit::Milliseconds.show(ms);
                format!("a time like 250ms, 10s or 1h from {} to {}", show(min_ms), show(max_ms))
            }
            Kind::Switch(_) => "true or false".to_owned(),
            Kind::Address(_) => "an IP address and port like 127.0.0.1:7401".to_owned(),
            Kind::Endpoint(_) => "a host and port like log-1.example.org:7401".to_owned(),
            Kind::Seeds(_) => "a comma-separated list of id@host:port, each node once".to_owned(),
            Kind::Endpoints(_) => "a comma-separated list of host:port".to_owned(),
            Kind::Listeners(_) => {
                "a comma-separated list of LISTEN=ADVERTISE like 0.0.0.0:7411=localhost:9092, \
                 where LISTEN has an IP address"
                    .to_owned()
            }
            Kind::Directory(_) => "the path of a directory, without control characters".to_owned(),
            Kind::File(_) => "the path of a file, without control characters".to_owned(),
            Kind::Networks(_) => {
                "a comma-separated list of public, private, loopback and networks like 10.1.0.0/16"
                    .to_owned()
            }
            Kind::Word { allowed, .. } => allowed.join(" or "),
            Kind::Label(_) => {
                format!("at most {LABEL_BYTES_MAX} letters, digits, dots, dashes or underscores")
            }
            Kind::Text(_) => "any text".to_owned(),
            Kind::Filter(_) => format!(
                "a level ({}), optionally followed by levels of modules, like \
                 info,quipu_engine::raft=debug",
                LEVELS.join(", ")
            ),
        }
    }

    /// Parses `text` and sets the field. Returns `None` and sets nothing if the value is not
    /// allowed.
    pub(super) fn apply(&self, text: &str, config: &mut ServerConfig) -> Option<Value> {
        let text = text.trim();
        match self.kind {
            Kind::Count { min, max, set } => {
                let number = Unit::Things.parse(text).filter(|n| (min..=max).contains(n))?;
                set(config, number);
                return Some(Value::Number(number));
            }
            Kind::Size { min, max, set } => {
                let bytes = Unit::Bytes.parse(text).filter(|bytes| (min..=max).contains(bytes))?;
                set(config, bytes);
                return Some(Value::Text(Unit::Bytes.show(bytes)));
            }
            Kind::Time { min_ms, max_ms, set } => {
                let ms = parse_time(text).filter(|ms| (min_ms..=max_ms).contains(ms))?;
                set(config, Duration::from_millis(ms));
                return Some(Value::Text(Unit::Milliseconds.show(ms)));
            }
            Kind::Switch(set) => {
                let on = parse_switch(text)?;
                set(config, on);
                return Some(Value::Switch(on));
            }
            Kind::Seeds(set) => {
                let seeds = parse_seeds(text)?;
                let value = seeds_value(&seeds);
                set(config, seeds);
                return Some(value);
            }
            Kind::Address(set) => set(config, text.parse().ok()?),
            Kind::Endpoint(set) => set(config, Some(text).filter(|t| is_endpoint(t))?.to_owned()),
            Kind::Endpoints(set) => {
                let checked = |item: &str| is_endpoint(item).then(|| item.to_owned());
                set(config, items(text).map(checked).collect::<Option<_>>()?);
            }
            Kind::Listeners(set) => {
                set(config, items(text).map(parse_listener).collect::<Option<_>>()?);
            }
            Kind::Networks(set) => set(config, AllowList::parse(text)?),
            Kind::Directory(set) | Kind::File(set) => {
                // Between double quotes, TOML reads the `\t` of `C:\temp` as a tab.
                if text.is_empty() || text.contains(char::is_control) {
                    return None;
                }
                set(config, text.into());
            }
            Kind::Word { allowed, set } => {
                let word = *allowed.iter().find(|word| word.eq_ignore_ascii_case(text))?;
                set(config, word.to_owned());
                return Some(Value::Text(word.to_owned()));
            }
            Kind::Label(set) => set(config, Some(text).filter(|t| is_label(t))?.to_owned()),
            Kind::Text(set) => set(config, Some(text).filter(|t| !t.is_empty())?.to_owned()),
            Kind::Filter(set) => {
                let filter = Vec::from_iter(items(text)).join(",").to_ascii_lowercase();
                set(config, is_filter(&filter).then(|| filter.clone())?);
                return Some(Value::Text(filter));
            }
        }
        Some(Value::Text(text.to_owned()))
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Switch(on) => on.fmt(f),
            Self::Number(number) => number.fmt(f),
            Self::Text(text) => text.fmt(f),
            Self::List(items) => items.join(",").fmt(f),
        }
    }
}

pub(super) fn seeds_value(seeds: &[(NodeId, String)]) -> Value {
    Value::List(seeds.iter().map(|(node, address)| format!("{node}@{address}")).collect())
}

/// Parses a duration into milliseconds. A number without a unit would be ambiguous, except 0.
fn parse_time(text: &str) -> Option<u64> {
    let has_unit = text.ends_with(|c: char| c.is_ascii_alphabetic());
    Some(text).filter(|text| has_unit || *text == "0").and_then(|t| Unit::Milliseconds.parse(t))
}

fn parse_switch(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

fn parse_listener(text: &str) -> Option<ExtraListener> {
    let (listen, advertise) = text.split_once('=')?;
    if !is_endpoint(advertise) {
        return None;
    }
    Some(ExtraListener { listen: listen.parse().ok()?, advertise: advertise.to_owned() })
}

fn parse_seeds(text: &str) -> Option<Vec<(NodeId, String)>> {
    let mut seeds: Vec<(NodeId, String)> = Vec::new();
    for seed in items(text) {
        let (node, address) = seed.split_once('@')?;
        let node = Unit::Things.parse(node).filter(|node| (1..=NodeId::MAX).contains(node))?;
        let is_new = seeds.iter().all(|(other, at)| other.0 != node && at != address);
        let address = Some(address).filter(|address| is_new && is_endpoint(address))?;
        seeds.push((NodeId(node), address.to_owned()));
    }
    (!seeds.is_empty()).then_some(seeds)
}

/// Returns true for `host:port`. Port 0 means the port that the server binds.
fn is_endpoint(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_number = port.bytes().all(|byte| byte.is_ascii_digit());
    let is_v6 = text.parse::<std::net::SocketAddrV6>().is_ok();
    let is_host = !host.is_empty() && host.len() <= 253 && host.chars().all(is_label_char);
    is_number && port.parse::<u16>().is_ok() && (is_host || is_v6)
}

fn is_label(text: &str) -> bool {
    text.len() <= LABEL_BYTES_MAX && text.chars().all(is_label_char)
}

fn is_label_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_')
}

/// Returns true for a level, optionally followed by `,target=level`. The logging library takes an
/// unknown word for a target, so a mistyped level would disable all logging.
fn is_filter(text: &str) -> bool {
    let mut parts = text.split(',');
    let is_level = |text: &str| LEVELS.contains(&text);
    let is_target =
        |text: &str| !text.is_empty() && text.chars().all(|c| is_label_char(c) || c == ':');
    parts.next().is_some_and(is_level)
        && parts.all(|part| {
            part.split_once('=').is_some_and(|(target, level)| is_target(target) && is_level(level))
        })
}
