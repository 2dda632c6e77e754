//! Exchanges and bindings: the rules by which a published record reaches queues. No I/O.
//!
//! A producer that writes to a topic must know each reader's topic. A producer that publishes to an
//! *exchange* names only a routing key. Each *binding* of the exchange selects some routing keys or
//! headers, and leads to a queue or to another exchange:
//!
//! ```text
//!                         ┌── "order.*" ──▶ queue billing
//! "order.paid" ──▶ events ┤
//!                         └── "#" ────────▶ queue audit
//! ```
//!
//! An exchange stores no records. The node that gets a record [routes](Exchanges::route) it, and
//! stores a copy in the topic of each queue. The rules are those of RabbitMQ:
//! <https://www.rabbitmq.com/docs/exchanges>.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use std::sync::LazyLock;

use prost::{Enumeration, Message};
use quipu_protocol::proto::access::REDRIVE_POLICY_KEY;
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::binding_tree::{BindingTree, header_paths, pattern_path};
use super::error::Rejection;
use super::state::{CommandResult, State};
use crate::cluster::command::Id;
use crate::group::{Group, GroupKind, UNLIMITED_FAILURES};

/// Maximum size of all exchanges and bindings, in bytes. That is about 30,000 bindings. They must
/// fit into one command, because a restore brings them back together with their queues.
pub const TOPOLOGY_BYTES_MAX: usize = 2 << 20;
/// The size that an exchange or a binding has in a list, in addition to its fields.
const ELEMENT_BYTES: usize = 4;

/// The argument of a binding that says how many of its other arguments must match.
pub const MATCH_ARGUMENT: &str = "x-match";
/// The values of [`MATCH_ARGUMENT`]. Only with `-with-x` do arguments count that begin with `x-`.
pub const MATCH_VALUES: [&str; 4] = ["all", "any", "all-with-x", "any-with-x"];
/// The value of a binding's argument that matches each value of the header.
pub const ANY_VALUE: &str = "(any)";

/// The exchanges that exist without a declaration, in each virtual host.
const PREDECLARED: [(&str, ExchangeKind); 5] = [
    ("amq.direct", ExchangeKind::Direct),
    ("amq.fanout", ExchangeKind::Fanout),
    ("amq.topic", ExchangeKind::Topic),
    ("amq.headers", ExchangeKind::Headers),
    ("amq.match", ExchangeKind::Headers),
];

/// The way in which an exchange compares a record with its bindings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum ExchangeKind {
    /// The routing key is equal to the key of the binding.
    Direct = 0,
    /// Each binding matches.
    Fanout = 1,
    /// The key of the binding is a pattern of words between dots. `*` stands for one word, and `#`
    /// for any number of words.
    Topic = 2,
    /// The headers of the record are equal to the arguments of the binding.
    Headers = 3,
}

/// An exchange. As a command, creates the exchange unless one with equal settings exists.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Exchange {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(enumeration = "ExchangeKind", tag = "2")]
    pub kind: i32,
    /// The exchange that gets the records which match no binding. Empty for none.
    #[prost(string, tag = "3")]
    pub alternate: String,
    /// True if the header `x-delay` delays the records that pass this exchange.
    #[prost(bool, tag = "4")]
    pub is_delayed: bool,
    /// True if only other exchanges may send records to this exchange.
    #[prost(bool, tag = "5")]
    pub is_internal: bool,
    /// True if the exchange is deleted when it loses its last binding.
    #[prost(bool, tag = "6")]
    pub is_auto_deleted: bool,
    /// True if an AMQP client has declared the exchange as not durable. The exchange survives
    /// restarts all the same, but a later declaration must repeat the flag.
    #[prost(bool, tag = "7")]
    pub is_transient: bool,
    /// The virtual host in which an AMQP client has declared the exchange. Empty if it is unknown,
    /// and for a name without a dot, which only `/` can have. From level 4.
    #[prost(string, tag = "9")]
    pub virtual_host: String,
}

/// A rule by which an exchange passes records on. The order of the fields is the sort order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Binding {
    /// The name of the exchange.
    #[prost(string, tag = "1")]
    pub source: String,
    /// The routing key, or a pattern.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The name of a queue, or of another exchange.
    #[prost(string, tag = "3")]
    pub destination: String,
    #[prost(bool, tag = "4")]
    pub is_to_exchange: bool,
    /// The headers for [`ExchangeKind::Headers`], and [`MATCH_ARGUMENT`].
    #[prost(btree_map = "string, string", tag = "5")]
    pub arguments: BTreeMap<String, String>,
}

/// Adds or removes a binding. Succeeds if the binding is there already, or is gone already.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetBinding {
    #[prost(message, required, tag = "1")]
    pub binding: Binding,
    #[prost(bool, tag = "2")]
    pub is_removed: bool,
}

/// Deletes an exchange with all bindings from and to it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeleteExchange {
    #[prost(string, tag = "1")]
    pub name: String,
    /// Deletes the exchange even if it is the source of bindings.
    #[prost(bool, tag = "2")]
    pub force: bool,
}

/// Exchanges and bindings as lists: in a checkpoint, or on their way to another cluster.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Topology {
    #[prost(message, repeated, tag = "1")]
    pub exchanges: Vec<Exchange>,
    #[prost(message, repeated, tag = "2")]
    pub bindings: Vec<Binding>,
}

/// Routes that are removed together with a permission.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Routes {
    #[prost(message, repeated, tag = "1")]
    pub bindings: Vec<Binding>,
    /// The exchanges that lose their alternate exchange.
    #[prost(string, repeated, tag = "2")]
    pub alternates_of: Vec<String>,
    /// The queues that lose their dead-letter route.
    #[prost(message, repeated, tag = "3")]
    pub dead_letters_of: Vec<Id>,
    /// The queues that lose their `RedrivePolicy`, and with it their limit of attempts.
    #[prost(message, repeated, tag = "4")]
    pub redrive_policies_of: Vec<Id>,
}

/// The result of [`Exchanges::route`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Route<'a> {
    /// The names of the queues. A record reaches a queue once, even if several bindings lead there.
    /// The value is true if every way there passes an exchange with [`Exchange::is_delayed`].
    pub queues: BTreeMap<&'a str, bool>,
}

/// All exchanges and bindings. Clones share them.
///
/// * The source and the destination of each binding exist.
/// * `by_destination` and `by_headers` have the same bindings as `by_source`, and `patterns` has
///   those with wildcards.
/// * `bytes` is the size of the [`Topology`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Exchanges {
    by_name: RedBlackTreeMapSync<String, Exchange>,
    by_source: RedBlackTreeSetSync<Binding>,
    by_destination: RedBlackTreeSetSync<(String, Binding)>,
    patterns: BindingTree,
    by_headers: BindingTree,
    bytes: usize,
}

impl Topology {
    /// Removes what a cluster at `level` cannot store.
    pub fn limit_to(&mut self, level: quipu_protocol::types::Level) {
        if level < quipu_protocol::types::Level::SECOND {
            self.exchanges.iter_mut().for_each(|exchange| exchange.virtual_host.clear());
        }
    }
}

impl Exchange {
    /// Returns true if only `declared` has a virtual host. The declaration then adds it.
    pub fn lacks_host_of(&self, declared: &Self) -> bool {
        self.virtual_host.is_empty() && !declared.virtual_host.is_empty()
    }

    /// Returns the exchange that exists under this name without a declaration, such as `amq.topic`,
    /// or `shop.amq.topic` in the virtual host `shop`.
    pub fn predeclared(name: &str) -> Option<Self> {
        for (suffix, kind) in PREDECLARED {
            let Some(prefix) = name.strip_suffix(suffix) else { continue };
            if prefix.is_empty() || prefix.ends_with('.') {
                return Some(Self { name: name.to_owned(), kind: kind.into(), ..Self::default() });
            }
        }
        None
    }

    /// Checks that a declaration describes this exchange.
    ///
    /// # Errors
    /// [`Rejection::Invalid`], with the first setting that differs.
    pub fn check_same(&self, declared: &Self) -> Result<(), Rejection> {
        let have_hosts = !self.virtual_host.is_empty() && !declared.virtual_host.is_empty();
        let settings = |exchange: &Self| {
            [
                (
                    "virtual host",
                    if have_hosts { exchange.virtual_host.clone() } else { String::new() },
                ),
                ("type", format!("{:?}", exchange.kind()).to_lowercase()),
                ("alternate exchange", format!("{:?}", exchange.alternate)),
                ("delayed", exchange.is_delayed.to_string()),
                ("internal", exchange.is_internal.to_string()),
                ("auto-delete", exchange.is_auto_deleted.to_string()),
                ("durable", (!exchange.is_transient).to_string()),
            ]
        };
        for ((setting, known), (_, new)) in settings(self).into_iter().zip(settings(declared)) {
            if known != new {
                return Err(Rejection::Invalid(format!(
                    "exchange {:?} exists with {setting} {known}, and not {new}; use the same \
                     settings, or delete the exchange first",
                    self.name
                )));
            }
        }
        Ok(())
    }
}

impl Binding {
    /// Returns the lowest binding with this source and key.
    fn first(source: &str, key: &str) -> Self {
        Self { source: source.to_owned(), key: key.to_owned(), ..Self::default() }
    }

    fn rule(&self) -> &str {
        self.arguments.get(MATCH_ARGUMENT).map_or("all", String::as_str)
    }

    /// Returns true if a record must have all [headers](Self::headers), and not just one.
    pub(super) fn needs_all_headers(&self) -> bool {
        self.rule().starts_with("all")
    }

    /// Returns the arguments that are compared with the headers of a record.
    pub(super) fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        let counts_x = self.rule().ends_with("-with-x");
        let all = self.arguments.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        all.filter(move |(name, _)| {
            *name != MATCH_ARGUMENT && (counts_x || !name.starts_with("x-"))
        })
    }

    /// Returns true if the headers of a record match the arguments.
    fn matches_headers(&self, header: &HeaderLookup<'_>) -> bool {
        let needs_all = self.needs_all_headers();
        for (name, wanted) in self.headers() {
            let is_match = header(name).is_some_and(|found| wanted == ANY_VALUE || found == wanted);
            if is_match != needs_all {
                // One match decides for `any`, and one mismatch for `all`.
                return is_match;
            }
        }
        needs_all
    }
}

/// Returns the value of a record's header, as a binding would have it in its arguments.
pub type HeaderLookup<'a> = dyn Fn(&str) -> Option<String> + 'a;

impl<'a> Route<'a> {
    /// Follows a record from `exchange` on. `visit` returns an exchange with its matching bindings.
    fn walk(
        exchange: &str,
        visit: impl Fn(&str) -> Option<(&'a Exchange, Vec<&'a Binding>)>,
    ) -> Self {
        let mut route = Self::default();
        let mut visited = BTreeSet::new();
        let mut pending = vec![(exchange, false)];
        while let Some((name, was_delayed)) = pending.pop() {
            if !visited.insert((name, was_delayed)) {
                continue;
            }
            // An alternate exchange need not exist.
            let Some((exchange, matching)) = visit(name) else { continue };
            let is_delayed = was_delayed || exchange.is_delayed;
            if matching.is_empty() {
                pending.push((&exchange.alternate, is_delayed));
            }
            for binding in matching {
                if binding.is_to_exchange {
                    pending.push((&binding.destination, is_delayed));
                } else {
                    *route.queues.entry(&binding.destination).or_insert(true) &= is_delayed;
                }
            }
        }
        route
    }
}

impl Topology {
    /// Returns `None` for an empty topology, which commands and checkpoints leave out.
    pub fn unless_empty(self) -> Option<Self> {
        if self.exchanges.is_empty() { None } else { Some(self) }
    }

    /// Returns the bindings through which records can reach one of the `queues`, with their
    /// exchanges.
    #[must_use]
    pub fn leading_to(&self, queues: &BTreeSet<&str>) -> Self {
        // For each exchange, the exchanges that can send records to it.
        let mut senders: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        let mut pending = Vec::new();
        for binding in &self.bindings {
            if binding.is_to_exchange {
                senders.entry(&binding.destination).or_default().push(&binding.source);
            } else if queues.contains(&*binding.destination) {
                pending.push(&*binding.source);
            }
        }
        for exchange in &self.exchanges {
            senders.entry(&exchange.alternate).or_default().push(&exchange.name);
        }
        let mut needed = BTreeSet::new();
        while let Some(name) = pending.pop() {
            if needed.insert(name) {
                pending.extend(senders.get(name).into_iter().flatten());
            }
        }
        let mut selected = self.clone();
        selected.exchanges.retain(|exchange| needed.contains(&*exchange.name));
        selected.bindings.retain(|binding| {
            let destinations = if binding.is_to_exchange { &needed } else { queues };
            destinations.contains(&*binding.destination)
        });
        selected
    }
}

impl Exchanges {
    /// Returns true if at most the bindings have changed since an `earlier` version.
    pub(super) fn has_same_exchanges(&self, earlier: &Self) -> bool {
        self.by_name.ptr_eq(&earlier.by_name)
    }

    /// Returns an exchange, which can be a [predeclared](Exchange::predeclared) one.
    pub fn get(&self, name: &str) -> Option<Cow<'_, Exchange>> {
        match self.by_name.get(name) {
            Some(exchange) => Some(Cow::Borrowed(exchange)),
            None => Exchange::predeclared(name).map(Cow::Owned),
        }
    }

    /// Returns the exchanges by name, starting at `from`. A predeclared exchange is among them
    /// after its first binding.
    pub fn named_from(&self, from: &str) -> impl Iterator<Item = &Exchange> {
        self.by_name.range(from.to_owned()..).map(|(_, exchange)| exchange)
    }

    /// Returns the bindings in their order, starting at `from`.
    pub fn bindings_from(&self, from: Binding) -> impl Iterator<Item = &Binding> {
        self.by_source.range(from..)
    }

    /// Returns the bindings whose source is this exchange.
    pub fn bindings_of(&self, exchange: &str) -> impl Iterator<Item = &Binding> {
        let later = self.bindings_from(Binding::first(exchange, ""));
        later.take_while(move |binding| binding.source == exchange)
    }

    /// Returns the bindings whose destination is the queue or the exchange with this name.
    pub fn bindings_to(&self, name: &str, is_to_exchange: bool) -> Vec<Binding> {
        let mut found = Vec::new();
        let first = (name.to_owned(), Binding::default());
        for (destination, binding) in self.by_destination.range(first..) {
            if destination != name {
                break;
            }
            if binding.is_to_exchange == is_to_exchange {
                found.push(binding.clone());
            }
        }
        found
    }

    pub fn has_binding(&self, binding: &Binding) -> bool {
        self.by_source.contains(binding)
    }

    pub fn topology(&self) -> Topology {
        Topology {
            exchanges: self.by_name.values().cloned().collect(),
            bindings: self.by_source.iter().cloned().collect(),
        }
    }

    /// Returns the queues that get a record which is published to `exchange`. A binding matches if
    /// it matches one of the routing `keys`.
    ///
    /// Each exchange sees the record at most once with a delay and once without, so bindings may
    /// form a cycle.
    pub fn route(&self, exchange: &str, keys: &[&str], header: &HeaderLookup<'_>) -> Route<'_> {
        Route::walk(exchange, |name| {
            let exchange = self.by_name.get(name)?;
            Some((exchange, self.matching(exchange, keys, header)))
        })
    }

    /// Returns the bindings of an exchange that match a record, some of them maybe twice.
    fn matching<'a>(
        &'a self,
        exchange: &'a Exchange,
        keys: &[&str],
        header: &HeaderLookup<'_>,
    ) -> Vec<&'a Binding> {
        let source = &*exchange.name;
        let mut matching = Vec::new();
        match exchange.kind() {
            ExchangeKind::Fanout => matching.extend(self.bindings_of(source)),
            ExchangeKind::Headers => {
                matching = self.by_headers.with_headers(source, header);
                matching.retain(|binding| binding.matches_headers(header));
            }
            ExchangeKind::Direct | ExchangeKind::Topic => {
                for key in keys {
                    let later = self.bindings_from(Binding::first(source, key));
                    matching.extend(later.take_while(|it| it.source == source && it.key == *key));
                }
            }
        }
        if exchange.kind() == ExchangeKind::Topic {
            matching.extend(keys.iter().flat_map(|key| self.patterns.matching_words(source, key)));
        }
        matching
    }

    /// Restores the exchanges of a checkpoint.
    pub(super) fn of(topology: Topology) -> Self {
        let mut exchanges = Self::default();
        for exchange in topology.exchanges {
            exchanges.insert(exchange);
        }
        for binding in topology.bindings {
            exchanges.insert_binding(binding);
        }
        exchanges
    }

    pub(super) fn create(&mut self, exchange: &Exchange) -> Result<CommandResult, Rejection> {
        match self.get(&exchange.name) {
            Some(known) => {
                known.check_same(exchange)?;
                if known.lacks_host_of(exchange) {
                    self.remove(&exchange.name);
                    self.insert(exchange.clone());
                }
            }
            None => {
                self.check_space(exchange)?;
                self.insert(exchange.clone());
            }
        }
        Ok(0)
    }

    pub(super) fn delete(&mut self, delete: &DeleteExchange) -> Result<CommandResult, Rejection> {
        let name = &delete.name;
        if !self.by_name.contains_key(name) {
            return Err(Rejection::UnknownExchange(name.clone()));
        }
        let count = self.bindings_of(name).count();
        if count > 0 && !delete.force {
            return Err(Rejection::Invalid(format!(
                "exchange {name:?} has bindings ({count}); remove them first, or use force"
            )));
        }
        let bindings = self.remove(name);
        self.unbind(bindings);
        Ok(0)
    }

    /// Returns true if neither has changed since one was cloned from the other.
    pub(super) fn is_clone_of(&self, other: &Self) -> bool {
        self.by_name.ptr_eq(&other.by_name) && self.by_source.ptr_eq(&other.by_source)
    }

    /// Returns the exchanges and bindings that `other` lacks, or has with other settings.
    pub(super) fn without(&self, other: &Self) -> Topology {
        let exchanges = self.by_name.values().filter(|it| other.by_name.get(&it.name) != Some(it));
        // Both sets are sorted, so one pass over them suffices.
        let mut others = other.by_source.iter().peekable();
        let mut bindings = Vec::new();
        for binding in &self.by_source {
            if others.next_if_eq(&binding).is_some() {
                continue;
            }
            while others.next_if(|other| *other < binding).is_some() {}
            if others.next_if_eq(&binding).is_none() {
                bindings.push(binding.clone());
            }
        }
        Topology { exchanges: exchanges.cloned().collect(), bindings }
    }

    /// Removes the bindings to a deleted queue.
    pub(super) fn forget_queue(&mut self, queue: &str) {
        self.unbind(self.bindings_to(queue, false));
    }

    /// Removes bindings, and each [auto-deleted](Exchange::is_auto_deleted) exchange that loses its
    /// last binding. That can take the last binding from a further exchange.
    fn unbind(&mut self, mut pending: Vec<Binding>) {
        while let Some(binding) = pending.pop() {
            if !self.remove_binding(&binding) {
                continue;
            }
            let source = &binding.source;
            let is_auto_deleted = self.by_name.get(source).is_some_and(|it| it.is_auto_deleted);
            if is_auto_deleted && self.bindings_of(source).next().is_none() {
                pending.extend(self.remove(source));
            }
        }
    }

    fn check_space(&self, new: &impl Message) -> Result<(), Rejection> {
        if self.bytes + size_of(new) > TOPOLOGY_BYTES_MAX {
            return Err(Rejection::Invalid(format!(
                "the exchanges and bindings of the cluster have reached their maximum size of \
                 {TOPOLOGY_BYTES_MAX} bytes; delete unused ones: see `quipu exchange list`"
            )));
        }
        Ok(())
    }

    /// Adds an exchange, unless an exchange has its name.
    pub(super) fn insert(&mut self, exchange: Exchange) {
        if !self.by_name.contains_key(&exchange.name) {
            self.bytes += size_of(&exchange);
            self.by_name.insert_mut(exchange.name.clone(), exchange);
        }
    }

    /// Removes an exchange. Returns the bindings from and to it, which the caller must remove.
    pub(super) fn remove(&mut self, name: &str) -> Vec<Binding> {
        self.bytes -= self.by_name.get(name).map_or(0, size_of);
        self.by_name.remove_mut(name);
        let mut bindings = self.bindings_to(name, true);
        bindings.extend(self.bindings_of(name).cloned());
        bindings
    }

    pub(super) fn insert_binding(&mut self, binding: Binding) {
        if self.has_binding(&binding) {
            return;
        }
        self.bytes += size_of(&binding);
        if let Some(path) = pattern_path(&binding) {
            self.patterns.insert(&path, &binding);
        }
        for path in header_paths(&binding) {
            self.by_headers.insert(&path, &binding);
        }
        self.by_destination.insert_mut((binding.destination.clone(), binding.clone()));
        self.by_source.insert_mut(binding);
    }

    /// Returns false if there is no such binding.
    pub(super) fn remove_binding(&mut self, binding: &Binding) -> bool {
        if !self.by_source.remove_mut(binding) {
            return false;
        }
        self.bytes -= size_of(binding);
        if let Some(path) = pattern_path(binding) {
            self.patterns.remove(&path, binding);
        }
        for path in header_paths(binding) {
            self.by_headers.remove(&path, binding);
        }
        self.by_destination.remove_mut(&(binding.destination.clone(), binding.clone()));
        true
    }
}

impl State {
    /// Returns the exchanges that route records in this cluster. A standby has none.
    pub fn exchanges(&self) -> &Exchanges {
        static NONE: LazyLock<Exchanges> = LazyLock::new(Exchanges::default);
        if self.pair.is_standby() { &NONE } else { &self.exchanges }
    }

    /// Like [`Self::exchanges`], but includes the exchanges that a standby uses after a takeover.
    pub fn defined_exchanges(&self) -> &Exchanges {
        &self.exchanges
    }

    pub(super) fn set_binding(&mut self, set: &SetBinding) -> Result<CommandResult, Rejection> {
        let binding = &set.binding;
        if set.is_removed {
            self.exchanges.unbind(vec![binding.clone()]);
            return Ok(0);
        }
        let find = |name: &String| match self.exchanges.get(name) {
            Some(exchange) => Ok(exchange.into_owned()),
            None => Err(Rejection::UnknownExchange(name.clone())),
        };
        let mut exchanges = vec![find(&binding.source)?];
        if binding.is_to_exchange {
            exchanges.push(find(&binding.destination)?);
        } else if self.groups.named(&binding.destination).is_none() {
            return Err(Rejection::UnknownGroup(binding.destination.clone()));
        }
        if self.exchanges.has_binding(binding) {
            return Ok(0);
        }
        self.exchanges.check_space(binding)?;
        // This stores a predeclared exchange at its first binding.
        for exchange in exchanges {
            self.exchanges.insert(exchange);
        }
        self.exchanges.insert_binding(binding.clone());
        Ok(0)
    }

    /// Removes those of the routes that still exist.
    pub(super) fn remove_routes(&mut self, routes: &Routes) {
        self.exchanges.unbind(routes.bindings.clone());
        for name in &routes.alternates_of {
            let Some(exchange) = self.exchanges.by_name.get_mut(name) else { continue };
            self.exchanges.bytes -= size_of(exchange);
            exchange.alternate.clear();
            self.exchanges.bytes += size_of(exchange);
        }
        for id in &routes.dead_letters_of {
            if let Ok(Group { kind: GroupKind::Queue(queue), .. }) = self.groups.group_mut(*id) {
                queue.dead_letter_route = None;
            }
        }
        for id in &routes.redrive_policies_of {
            self.remove_redrive_policy(*id);
        }
    }

    /// DURABILITY: the dead letters stay in their queue, where an operator can redrive them.
    fn remove_redrive_policy(&mut self, id: Id) {
        let Ok(Group { name, kind: GroupKind::Queue(queue), .. }) = self.groups.group_mut(id)
        else {
            return;
        };
        queue.failures_max = UNLIMITED_FAILURES;
        let name = name.clone();
        let topic = self.topic_named(&name).map(|topic| topic.id);
        if let Some(topic) = topic.and_then(|id| self.topics.get_mut(&id)) {
            topic.settings.remove(REDRIVE_POLICY_KEY);
        }
    }

    /// Adds the exchanges and bindings that a restore brings back with `queues`. They replace the
    /// bindings that these queues had. An exchange that the cluster has already keeps its settings.
    pub(super) fn adopt_topology(&mut self, arriving: &Topology, queues: &BTreeSet<&str>) {
        for queue in queues {
            for binding in self.exchanges.bindings_to(queue, false) {
                self.exchanges.remove_binding(&binding);
            }
        }
        for exchange in &arriving.exchanges {
            self.exchanges.insert(exchange.clone());
        }
        for binding in &arriving.bindings {
            if binding.is_to_exchange || queues.contains(&*binding.destination) {
                self.exchanges.insert_binding(binding.clone());
            }
        }
    }
}

fn size_of(element: &impl Message) -> usize {
    element.encoded_len() + ELEMENT_BYTES
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    fn exchange(name: &str, kind: ExchangeKind) -> Exchange {
        Exchange { name: name.to_owned(), kind: kind.into(), ..Exchange::default() }
    }

    /// Destinations that begin with `x` are exchanges.
    fn binding(source: &str, key: &str, destination: &str) -> Binding {
        let is_to_exchange = destination.starts_with('x');
        Binding {
            destination: destination.to_owned(),
            is_to_exchange,
            ..Binding::first(source, key)
        }
    }

    fn queues<'a>(all: &'a Exchanges, exchange: &str, key: &str) -> Vec<&'a str> {
        all.route(exchange, &[key], &|_| None).queues.into_keys().collect()
    }

    /// Follows the definition of a pattern, in exponential time.
    fn matches_slowly(parts: &[&str], words: &[&str]) -> bool {
        match parts {
            [] => words.is_empty(),
            ["#", rest @ ..] => (0..=words.len()).any(|n| matches_slowly(rest, &words[n..])),
            [part, rest @ ..] => {
                words.first().is_some_and(|word| *part == "*" || part == word)
                    && matches_slowly(rest, &words[1..])
            }
        }
    }

    proptest! {
        #[test]
        fn patterns_match_as_defined(
            patterns in vec(vec(select(&["a", "b", "", "*", "#"][..]), 1..6), 1..12),
            words in vec(select(&["a", "b", "*", "#"][..]), 0..7),
        ) {
            let names: Vec<_> = patterns.iter().map(|parts| parts.join(".")).collect();
            let all = Exchanges::of(Topology {
                exchanges: vec![exchange("x", ExchangeKind::Topic)],
                bindings: names.iter().map(|name| binding("x", name, name)).collect(),
            });
            let routed = queues(&all, "x", &words.join("."));
            for (parts, name) in patterns.iter().zip(&names).filter(|(_, name)| !name.is_empty()) {
                let is_match = matches_slowly(parts, &words);
                prop_assert_eq!(routed.contains(&&**name), is_match, "{}", name);
            }
        }

        #[test]
        fn headers_find_the_bindings_that_a_test_of_each_would_find(
            rules in vec((select(&MATCH_VALUES[..]), headers()), 1..12),
            record in headers(),
        ) {
            let mut bindings = Vec::new();
            for (n, (rule, mut arguments)) in rules.into_iter().enumerate() {
                arguments.insert(MATCH_ARGUMENT.to_owned(), rule.to_owned());
                bindings.push(Binding { arguments, ..binding("x", "#", &n.to_string()) });
            }
            let exchanges = vec![exchange("x", ExchangeKind::Headers)];
            let empty = Exchanges::of(Topology { exchanges: exchanges.clone(), bindings: vec![] });
            let mut all = Exchanges::of(Topology { exchanges, bindings: bindings.clone() });
            let header = |name: &str| record.get(name).cloned();
            let matching = bindings.iter().filter(|binding| binding.matches_headers(&header));
            let expected = BTreeSet::from_iter(matching.map(|binding| &*binding.destination));
            prop_assert!(all.route("x", &[], &header).queues.into_keys().eq(expected));
            all.unbind(bindings);
            prop_assert_eq!(all, empty);
        }
    }

    fn headers() -> impl Strategy<Value = BTreeMap<String, String>> {
        let value = select(&["1", "2", ANY_VALUE][..]).prop_map(str::to_owned);
        btree_map(select(&["a", "b", "x-c"][..]).prop_map(str::to_owned), value, 0..3)
    }

    #[test]
    fn a_record_is_not_compared_with_the_bindings_of_other_values() {
        let of_user = |n: u32| Binding {
            arguments: [("kind".into(), "mail".into()), ("user".into(), n.to_string())].into(),
            ..binding("x", "", &n.to_string())
        };
        let exchanges = vec![exchange("x", ExchangeKind::Headers)];
        let all = Exchanges::of(Topology { exchanges, bindings: (0..500).map(of_user).collect() });
        let lookups = std::cell::Cell::new(0);
        let header = |name: &str| {
            lookups.set(lookups.get() + 1);
            Some(if name == "kind" { "mail" } else { "17" }.to_owned())
        };
        assert!(all.route("x", &[], &header).queues.into_keys().eq(["17"]));
        assert!(lookups.get() < 10, "{} lookups", lookups.get());
    }

    #[test]
    fn a_record_reaches_each_queue_once_through_cycles_and_alternate_exchanges() {
        let with_alternate =
            Exchange { alternate: "x-rest".to_owned(), ..exchange("x1", ExchangeKind::Topic) };
        let all = Exchanges::of(Topology {
            exchanges: vec![
                with_alternate,
                exchange("x2", ExchangeKind::Direct),
                exchange("x-rest", ExchangeKind::Fanout),
            ],
            bindings: vec![
                binding("x1", "order.*", "x2"),
                binding("x1", "order.#", "audit"),
                binding("x2", "order.paid", "x1"),
                binding("x2", "order.paid", "audit"),
                binding("x2", "order.paid", "billing"),
                binding("x-rest", "", "rest"),
            ],
        });
        assert_eq!(queues(&all, "x1", "order.paid"), ["audit", "billing"]);
        assert_eq!(queues(&all, "x1", "order"), ["audit"]);
        assert_eq!(queues(&all, "x1", "refund"), ["rest"]);
        let to_rest = all.topology().leading_to(&["rest"].into());
        assert_eq!((to_rest.exchanges.len(), to_rest.bindings.len()), (3, 3));
    }

    #[test]
    fn a_deleted_queue_leaves_nothing_of_a_chain_of_auto_deleted_exchanges() {
        let passing =
            |name| Exchange { is_auto_deleted: true, ..exchange(name, ExchangeKind::Topic) };
        let mut all = Exchanges::of(Topology {
            exchanges: vec![passing("x1"), passing("x2")],
            bindings: vec![binding("x1", "#", "x2"), binding("x2", "*", "jobs")],
        });
        all.forget_queue("jobs");
        assert_eq!(all, Exchanges::default());
    }
}
