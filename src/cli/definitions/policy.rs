//! The policies of RabbitMQ, as settings of the queues that they match. No I/O.
//!
//! As in RabbitMQ, only the matching policy with the highest priority applies. Of a limit in both
//! the policy and the arguments, the lower one counts. Otherwise, an argument takes precedence.

use quipu_api::group::admin::ATTEMPTS_MAX;
use quipu_api::group::arguments::{
    CONSUMER_TIMEOUT, DELIVERY_LIMIT, EXCHANGE, QUEUE_TYPE, ROUTING_KEY,
};
use quipu_protocol::proto::v1::{DeadLetterRoute, MaxLength};
use regex_lite::Regex;

use super::document::{Fields, Mistake, Node};
use super::model::Group;
use super::rabbitmq::Entry;

const NO_COUNTERPART: &str = "has no counterpart";

#[derive(Debug)]
pub(super) struct Policy<'a> {
    entry: Entry<'a>,
    definition: Fields<'a>,
    applies_to: &'a str,
    priority: i64,
    pattern: Regex,
    /// The names that a negative lookahead excludes.
    excluded: Option<Regex>,
}

impl<'a> Policy<'a> {
    /// Reads a policy, and adds a note for each key that does not translate.
    pub(super) fn of(entry: Entry<'a>, notes: &mut Vec<String>) -> Result<Self, Mistake> {
        let title = entry.title("policy");
        let policy = Self::read(entry).map_err(|mistake| mistake.within(&title))?;
        for (key, value) in policy.definition.0 {
            let is_for_queues = !matches!(policy.applies_to, "exchanges" | "streams");
            if let Some(reason) =
                obstacle(key, value).or((!is_for_queues).then_some(NO_COUNTERPART))
            {
                notes.push(format!("{title}: {key} {reason}"));
            }
        }
        Ok(policy)
    }

    fn read(entry: Entry<'a>) -> Result<Self, Mistake> {
        let text = entry.required("pattern")?;
        // Without this policy, another one could apply in its place.
        let compile = |pattern: &str| {
            Regex::new(pattern).map_err(|error| {
                Mistake::new(entry.line, format!("simplify the pattern {text:?}: {error}"))
            })
        };
        // The library has no lookahead, but many policies begin with `^(?!amq\.)`.
        let lookahead = text.strip_prefix("^(?!").and_then(|rest| {
            let end = find_outside_groups(rest, ')')?;
            Some((&rest[..end], &rest[end + 1..]))
        });
        let (excluded, pattern) = match lookahead {
            Some((excluded, rest)) if find_outside_groups(rest, '|').is_none() => {
                (Some(compile(&format!("^(?:{excluded})"))?), compile(&format!("^{rest}"))?)
            }
            _ => (None, compile(text)?),
        };
        Ok(Self {
            entry,
            definition: entry.map("definition")?,
            applies_to: entry.fields.read("apply-to", Node::text)?.unwrap_or("all"),
            priority: entry.fields.read("priority", Node::number)?.unwrap_or(0),
            pattern,
            excluded,
        })
    }

    /// Returns the policy that applies to a queue. `name` is its name in the virtual host.
    pub(super) fn choose<'b>(
        all: &'b [Self],
        host: &str,
        name: &str,
        queue: &Group,
    ) -> Option<&'b Self> {
        let kind = if is_quorum(queue) { "quorum_queues" } else { "classic_queues" };
        let matching = all.iter().filter(|policy| {
            policy.entry.host == host
                && ["all", "queues", kind].contains(&policy.applies_to)
                && policy.pattern.is_match(name)
                && !policy.excluded.as_ref().is_some_and(|excluded| excluded.is_match(name))
        });
        matching.max_by_key(|policy| policy.priority)
    }

    pub(super) fn apply(&self, queue: &mut Group) -> Result<(), Mistake> {
        self.try_apply(queue).map_err(|mistake| mistake.within(self.entry.title("policy")))
    }

    fn try_apply(&self, queue: &mut Group) -> Result<(), Mistake> {
        let is_quorum = is_quorum(queue);
        let arguments = queue.amqp.as_ref().map_or_default(|it| it.arguments.clone());
        let argument = |name: &str| arguments.get(name).map(String::as_str);
        let settings = &mut queue.settings;
        if let Some(ms) = self.value::<u64>("message-ttl", Node::number)? {
            settings.ttl_ms = lower(settings.ttl_ms, ms.max(1));
        }
        let overflow = argument("x-overflow").or(self.definition.read("overflow", Node::text)?);
        let reject_new = overflow.is_some_and(|overflow| overflow != "drop-head");
        let declared = settings.max_length.map(|max| max.records);
        let records = declared.into_iter().chain(self.value("max-length", Node::number)?).min();
        if let Some(records @ 1..) = records {
            settings.max_length = Some(MaxLength { records, reject_new });
        }
        if is_quorum && let Some(limit) = self.value::<i64>("delivery-limit", Node::number)? {
            // The limit counts the deliveries after the first one, and is negative for none.
            let attempts = u32::try_from(limit).map_or(0, |limit| limit + 1);
            let declared =
                if argument(DELIVERY_LIMIT).is_some() { settings.max_attempts } else { 0 };
            settings.max_attempts = lower(declared, attempts);
        }
        if argument(CONSUMER_TIMEOUT).is_none()
            && let Some(ms) = self.value("consumer-timeout", Node::number)?
        {
            settings.processing_timeout_ms = Some(ms);
        }
        let key = argument(ROUTING_KEY).or(self.value("dead-letter-routing-key", Node::text)?);
        match (argument(EXCHANGE).or(self.value("dead-letter-exchange", Node::text)?), key) {
            (None, _) => {}
            (Some(""), None) if argument(EXCHANGE).is_some() => {}
            (Some(""), None) => {
                let text = "the default exchange needs a dead-letter-routing-key";
                return Err(Mistake::new(self.entry.line, text));
            }
            (Some(""), Some(queue)) => {
                let routing_key = Some(self.entry.stored(queue));
                settings.route = Some(DeadLetterRoute { exchange: String::new(), routing_key });
            }
            (Some(exchange), key) => {
                let exchange = self.entry.stored(exchange);
                settings.route =
                    Some(DeadLetterRoute { exchange, routing_key: key.map(str::to_owned) });
            }
        }
        Ok(())
    }

    /// Reads the value of a key, unless it does not translate.
    fn value<T>(
        &self,
        key: &str,
        read: fn(&'a Node) -> Result<T, Mistake>,
    ) -> Result<Option<T>, Mistake> {
        if self.definition.get(key).is_some_and(|value| obstacle(key, value).is_some()) {
            return Ok(None);
        }
        self.definition.read(key, read)
    }
}

/// Returns the reason why a key of a policy does not translate, if that is so.
fn obstacle(key: &str, value: &Node) -> Option<&'static str> {
    let text = value.text().unwrap_or_default();
    match key {
        "max-length" if text == "0" => Some("cannot be 0"),
        "overflow" if text == "reject-publish-dlx" => {
            Some("rejects messages without a dead letter")
        }
        "delivery-limit" if text.parse().is_ok_and(|it: u64| it >= ATTEMPTS_MAX.into()) => {
            Some("is too high; use -1 for none")
        }
        "message-ttl" | "max-length" | "overflow" | "delivery-limit" | "consumer-timeout" => None,
        "dead-letter-exchange" | "dead-letter-routing-key" => None,
        "expires" => Some("must be the argument x-expires in each declaration"),
        "alternate-exchange" => Some("must be an argument in each declaration"),
        _ if key.starts_with("ha-") => Some("is unnecessary, because every queue is replicated"),
        _ => Some(NO_COUNTERPART),
    }
}

/// Finds a character of a regular expression that is neither escaped nor in a group or a class.
fn find_outside_groups(pattern: &str, wanted: char) -> Option<usize> {
    let mut depth = 0;
    let mut is_in_class = false;
    let mut characters = pattern.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '\\' => _ = characters.next(),
            '[' | ']' => is_in_class = character == '[',
            _ if is_in_class => {}
            _ if character == wanted && depth == 0 => return Some(at),
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
    }
    None
}

fn is_quorum(queue: &Group) -> bool {
    let kind = queue.amqp.as_ref().and_then(|declaration| declaration.arguments.get(QUEUE_TYPE));
    kind.is_some_and(|kind| kind == "quorum")
}

/// Returns the lower of two limits, of which 0 stands for none.
fn lower<T: Ord + Default>(a: T, b: T) -> T {
    [a, b].into_iter().filter(|limit| *limit != T::default()).min().unwrap_or_default()
}
