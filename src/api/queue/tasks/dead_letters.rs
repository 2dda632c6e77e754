//! Publishes the dead letters of a queue to its dead-letter exchange.
//!
//! DURABILITY: a dead letter is finished only after all its copies are stored. So a crash in
//! between can duplicate the message, but cannot lose it.
//!
//! Each copy gets the header `x-death`, with the queues in which the message has died, the newest
//! one first. Applications count their retries with it: <https://www.rabbitmq.com/docs/dlx>.

use std::collections::BTreeSet;
use std::sync::Arc;

use quipu_engine::cluster::State;
use quipu_engine::group::{DeadLetterRoute, Group};
use quipu_engine::partition::{Content, EXPIRED, TOO_LONG};
use quipu_protocol::proto::internal::OpenRecord;
use quipu_protocol::proto::v1::{Header, LogRecord};

use crate::counters::add;
use crate::exchange::message::{
    BCC, CC, Message, PASSED, REJECTED, Table, Value, bcc_header, bcc_of, comparable,
    omitted_headers, signature_of,
};
use crate::exchange::publish::{Address, delivery_time, route, target};
use crate::exchange::publisher::{Publisher, Target};
use crate::names::{RESERVED_PREFIX, name_of};
use crate::peer::{CallSource, RequestContext};
use crate::progress::partitions::GroupPartition;
use crate::queue::content::copy_of;
use crate::queue::failed;
use crate::{Context, Error, Freshness};

const DELIVERY_LIMIT: &str = "delivery_limit";
const DEATHS: &str = "x-death";

/// Publishes the dead letters of one queue in one partition.
#[derive(Debug)]
pub(crate) struct DeadLetterRouter {
    publisher: Publisher,
    /// The stored copies of the letters that are not finished. Without them, a queue that refuses
    /// its copy would cause a further copy in all other queues at each attempt.
    stored: BTreeSet<(LetterId, Target)>,
    scan: Scan,
}

/// The search for dead letters that can be published while the oldest letters are refused. It reads
/// one page in each call, and begins again after the last letter.
#[derive(Debug, Default)]
struct Scan {
    next_offset: u64,
    /// The partitions that have refused a letter. Later letters must not overtake that letter.
    refusing: BTreeSet<Target>,
}

/// Dead letters in the order of their offsets, each with its content.
type Page = Vec<(OpenRecord, Option<Content>)>;

/// The offset of a dead letter, and the time of its death.
type LetterId = (u64, i64);

impl DeadLetterRouter {
    pub(super) fn new(publisher: Publisher) -> Self {
        Self { publisher, stored: BTreeSet::new(), scan: Scan::default() }
    }

    /// Publishes the oldest dead letters of a partition that this node leads, if their queue has a
    /// route. Returns false if there was none to publish.
    ///
    /// # Errors
    /// Some dead letters stay, for example because a queue rejects them. The next call repeats
    /// them.
    pub(crate) async fn publish_oldest(
        &mut self,
        context: &Context,
        queue: &Group,
        partition: &GroupPartition,
    ) -> Result<bool, Error> {
        if queue.settings().dead_letter_route.is_none() {
            return Ok(false);
        }
        let oldest = self.read(context, queue, partition, 0).await?;
        let Some(oldest_end) = end_of(&oldest) else { return Ok(false) };
        let state = routing_state(context).await?;
        let result =
            self.publish(context, &state, queue, partition, oldest, &BTreeSet::new()).await;
        if result.is_ok() {
            self.scan = Scan::default();
            return Ok(true);
        }
        // Refused letters can fill the first page, and would hold up all other destinations.
        let from = oldest_end.max(self.scan.next_offset);
        let later = self.read(context, queue, partition, from).await?;
        if let Some(end) = end_of(&later) {
            // DURABILITY: these letters can be younger than `state`, and need a newer binding.
            let state = routing_state(context).await?;
            self.scan.next_offset = end;
            let refusing = self.scan.refusing.clone();
            self.publish(context, &state, queue, partition, later, &refusing).await?;
        } else {
            self.scan = Scan::default();
        }
        result.map(|()| true)
    }

    /// Reads the page that begins at an offset, and forgets the copies of the letters that have
    /// left this page.
    async fn read(
        &mut self,
        context: &Context,
        queue: &Group,
        partition: &GroupPartition,
        from: u64,
    ) -> Result<Page, Error> {
        let letters = failed::oldest(context, queue, partition, from, call()).await?;
        let offsets = from..end_of(&letters).unwrap_or(u64::MAX);
        let ids: BTreeSet<_> = letters.iter().map(|(letter, _)| id_of(letter)).collect();
        self.stored.retain(|(id, _)| !offsets.contains(&id.0) || ids.contains(id));
        Ok(letters)
    }

    /// Publishes and finishes the letters that need no copy in a `skipped` partition.
    async fn publish(
        &mut self,
        context: &Context,
        state: &State,
        queue: &Group,
        partition: &GroupPartition,
        letters: Page,
        skipped: &BTreeSet<Target>,
    ) -> Result<(), Error> {
        let to = queue.settings().dead_letter_route.as_ref().expect("the caller has found a route");
        let mut result = Ok(());
        let mut finished = Vec::new();
        let mut storing = Vec::new();
        for (letter, content) in letters {
            let Some(content) = content else {
                // The offset has no record, so there is nothing to publish.
                finished.push(letter);
                continue;
            };
            let record = copy_of(content)?;
            let reason = reason_of(queue, &letter);
            let passed = passed_queues(&record, &partition.topic, &queue.name, reason);
            let targets = match copies_of(state, queue, to, &letter, &passed, record) {
                Ok(copies) => copies,
                Err(error) => {
                    // The other letters must be finished, or each attempt would copy them again.
                    result = Err(error);
                    continue;
                }
            };
            if targets.is_empty() {
                add(&context.counters().dead_letters_unroutable, 1);
                finished.push(letter);
                continue;
            }
            if targets.iter().any(|(target, _)| skipped.contains(target)) {
                // Only this node would know of the other copies, so a new leader would repeat them.
                continue;
            }
            let mut copies = Vec::new();
            for (target, mut copy) in targets {
                if !self.stored.contains(&(id_of(&letter), target)) {
                    let topic = state.topic(target.topic).expect("the target is in this state");
                    copy.headers.extend(passed_header(&topic.name, &passed));
                    copies.push((target, self.publisher.send(context, copy, &[target], None)));
                }
            }
            storing.push((letter, copies));
        }
        for (letter, copies) in storing {
            let mut is_complete = true;
            for (target, copy) in copies {
                if let Err(error) = copy.outcome().await {
                    let text = format!("a dead letter cannot be published: {error}");
                    result = Err(Error::Precondition(text));
                    is_complete = false;
                    self.scan.refusing.insert(target);
                } else {
                    self.stored.insert((id_of(&letter), target));
                }
            }
            if is_complete {
                add(&context.counters().dead_letters_routed, 1);
                finished.push(letter);
            }
        }
        failed::finish(context, queue, partition, &finished, call()).await?;
        result
    }
}

/// Returns the metadata by which to route dead letters. Fails if the route cannot be used now.
async fn routing_state(context: &Context) -> Result<Arc<State>, Error> {
    // DURABILITY: with older metadata, a binding could be missing, and the letters would be
    // dropped.
    let state = context.state(Freshness::Linearizable).await?;
    // A standby routes nothing, so the letters would be dropped there, too.
    context.check_primary(&state)?;

    Ok(state)
}

fn call() -> RequestContext {
    RequestContext::with_default_timeout(CallSource::LOCAL_ONLY)
}

/// Returns the offset after the last letter, or `None` for an empty page.
fn end_of(letters: &[(OpenRecord, Option<Content>)]) -> Option<u64> {
    letters.last().map(|(last, _)| last.offset + 1)
}

fn id_of(letter: &OpenRecord) -> LetterId {
    (letter.offset, letter.failed_ms)
}

/// Routes a dead letter. Returns its partitions, each with its copy. A letter without any is
/// dropped: it would circle forever, or its queue has chosen that.
///
/// # Errors
/// The letter must stay, because its route leads nowhere yet.
fn copies_of(
    state: &State,
    queue: &Group,
    to: &DeadLetterRoute,
    letter: &OpenRecord,
    passed: &[String],
    original: LogRecord,
) -> Result<Vec<(Target, LogRecord)>, Error> {
    let mut message = Message::of(original.clone(), name_of(queue));
    // `basic.publish` never stores this header, but a client of another protocol can forge it. Its
    // keys would lead to queues for which no permission was checked.
    message.remove_header(BCC);
    let reason = reason_of(queue, letter);
    note_death(&mut message, name_of(queue), reason, letter.failed_ms);
    message.exchange.clone_from(&to.exchange);
    if let Some(key) = &to.routing_key {
        message.routing_key.clone_from(key);
        message.remove_header(CC);
    } else if let Some(bcc) = bcc_of(&original) {
        // This route lets the message choose its keys, so forged keys reach no more than `CC` does.
        message.headers_mut().set(BCC, bcc);
    }
    let keys = message.routing_keys();
    let bcc = message.remove_header(BCC);
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let address = Address { virtual_host: &to.virtual_host, exchange: &to.exchange, keys: &keys };
    // A binary or long key is no routing key, but still selects the partition.
    let stored_key = match original.key.as_deref() {
        Some(key) if to.routing_key.is_none() => key,
        _ => message.routing_key.as_bytes(),
    };
    let mut targets = Vec::new();
    let header = |name: &str| message.header(name).map(comparable);
    let routed = route(state, &address, &header);

    // A queue can read the topic of a destination, for example through a pattern. It then drops the
    // copies of its own dead letters, and each further copy would cause another one.
    let is_repeated = passed.iter().skip(1).any(|earlier| *earlier == queue.name);
    let reachable: Vec<_> = routed.queues.into_iter().filter(|it| may_reach(to, it)).collect();
    if reachable.is_empty() && !queue.settings().discards_unroutable() {
        return Err(Error::Precondition(format!(
            "a dead letter with the routing key {:?} stays, because its route leads to no queue; \
             see `quipu exchange bind --help`",
            message.routing_key
        )));
    }
    for next in reachable {
        if !is_repeated && !passed.contains(&next.name) {
            let priority = message.properties.priority.unwrap_or(0);
            let mut own_headers = Vec::new();
            // Other protocols can read this header, so only a queue whose route needs it has it.
            let route = next.settings().dead_letter_route.as_ref();
            if route.is_some_and(|route| route.routing_key.is_none()) {
                own_headers.extend(bcc.clone().map(bcc_header));
            }
            if routed.delayed.contains(&next.id) && message.delay_ms() > 0 {
                own_headers.push(delivery_time(message.delay_ms()));
            }
            targets.push((target(state, next, stored_key, priority)?, own_headers));
        }
    }
    // A message cannot express all records of other clients, such as those with a binary key.
    let record = message.into_record();
    // These headers come first, so that the last value of a repeated property stays the last one.
    let mut headers = omitted_headers(&original);
    headers.extend(record.headers);
    headers.extend(signature_of(&original));
    let key = if to.routing_key.is_some() { record.key } else { original.key };
    let shared = LogRecord { key, headers, ..original };
    let copies = targets.into_iter().map(|(target, own_headers)| {
        let mut copy = shared.clone();
        copy.headers.extend(own_headers);
        (target, copy)
    });
    Ok(copies.collect())
}

/// Returns false if the routing key of a message has led out of the virtual host of a route, for
/// which the creator of the route needed its permission. That can happen with a generated name,
/// which is the same in all virtual hosts.
fn may_reach(route: &DeadLetterRoute, queue: &Group) -> bool {
    let is_chosen_by_message = route.exchange.is_empty() && route.routing_key.is_none();
    if !is_chosen_by_message || route.virtual_host.is_empty() {
        return true;
    }
    !queue.name.starts_with(RESERVED_PREFIX)
        || queue
            .settings()
            .declaration
            .as_ref()
            .is_some_and(|it| it.virtual_host == route.virtual_host)
}

fn reason_of(queue: &Group, letter: &OpenRecord) -> &'static str {
    match &*letter.error {
        EXPIRED => EXPIRED,
        TOO_LONG => TOO_LONG,
        REJECTED => REJECTED,
        _ if queue.settings().failures_max > 0
            && letter.failures >= queue.settings().failures_max =>
        {
            DELIVERY_LIMIT
        }
        // A worker of another protocol has rejected the record, with a reason of its own.
        _ => REJECTED,
    }
}

/// Adds a death to the headers of a message.
fn note_death(message: &mut Message, queue: &str, reason: &str, time_ms: i64) {
    let earlier = message.header(DEATHS).and_then(Value::as_array).unwrap_or_default();
    let mut deaths: Vec<Table> = earlier.iter().filter_map(Value::as_table).collect();
    let is_same = |death: &Table| text(death, "queue") == queue && text(death, "reason") == reason;
    let mut death = match deaths.iter().position(is_same) {
        Some(n) => deaths.remove(n),
        None => {
            let keys: Vec<Value> =
                message.routing_keys().iter().map(|key| Value::from(&**key)).collect();
            Table::default()
                .with("reason", reason)
                .with("queue", queue)
                .with("time", Value::timestamp(time_ms.unsigned_abs() / 1_000))
                .with("exchange", &*message.exchange)
                .with("routing-keys", keys)
        }
    };
    let count = death.get("count").and_then(Value::as_integer).unwrap_or(0);
    death.set("count", count.saturating_add(1));
    // Otherwise, the message would expire again in the next queue.
    if let Some(expiration) = message.properties.expiration.take() {
        death.set("original-expiration", Value::string(expiration.bytes().clone()));
    }
    deaths.insert(0, death);

    let exchange = message.exchange.clone();
    let headers = message.headers_mut();
    headers.set(DEATHS, deaths.into_iter().map(Value::from).collect::<Vec<_>>());
    for (name, value) in [("queue", queue), ("reason", reason), ("exchange", &exchange)] {
        let first = format!("x-first-death-{name}");
        if headers.get(&first).is_none() {
            headers.set(&first, value);
        }
        headers.set(&format!("x-last-death-{name}"), value);
    }
}

/// Returns the queues to which a record that has died in `queue` must not return, because the
/// record would circle forever. `queue` is the first one. The record is stored in `topic`.
///
/// The header `x-death` cannot tell that: to retry a message, applications publish it again with
/// all its headers.
fn passed_queues(record: &LogRecord, topic: &str, queue: &str, reason: &str) -> Vec<String> {
    if matches!(reason, REJECTED | DELIVERY_LIMIT) {
        // A consumer takes part in the loop, and can end it.
        return Vec::new();
    }
    let mut passed = vec![queue.to_owned()];
    if let Some(header) = record.headers.iter().find(|header| header.name == PASSED) {
        let value = String::from_utf8_lossy(header.value());
        let mut names = value.split(',');
        // DURABILITY: if the header names another topic, a client has produced the letter again,
        // for example to retry it. That is no cycle, so the letter must not be dropped.
        if names.next() == Some(topic) {
            passed.extend(names.map(str::to_owned));
        }
    }
    passed
}

/// Returns the header [`PASSED`] for the copy of a letter in `topic`.
fn passed_header(topic: &str, passed: &[String]) -> Option<Header> {
    if passed.is_empty() {
        return None;
    }
    let value = format!("{topic},{}", passed.join(","));
    Some(Header { name: PASSED.to_owned(), value: Some(value.into()) })
}

fn text<'a>(death: &'a Table, name: &str) -> &'a str {
    death.get(name).and_then(Value::as_text).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loop_continues_only_with_a_rejection() {
        let headers = vec![Header { name: PASSED.to_owned(), value: Some("t,b,a".into()) }];
        let record = LogRecord { headers, ..LogRecord::default() };
        assert_eq!(passed_queues(&record, "t", "c", EXPIRED), ["c", "b", "a"]);
        assert!(passed_queues(&record, "t", "c", REJECTED).is_empty());
    }

    #[test]
    fn a_loop_counts_its_rounds() {
        let mut message = Message::default();
        for _ in 0..3 {
            note_death(&mut message, "work", REJECTED, 0);
            note_death(&mut message, "wait", EXPIRED, 0);
        }
        note_death(&mut message, "work", EXPIRED, 0);
        let deaths = message.header(DEATHS).and_then(Value::as_array).unwrap();
        let deaths: Vec<Table> = deaths.iter().filter_map(Value::as_table).collect();
        let counts: Vec<_> =
            deaths.iter().map(|it| it.get("count").unwrap().as_integer()).collect();
        assert_eq!(counts, [Some(1), Some(3), Some(3)]);
        assert_eq!(message.header("x-first-death-reason"), Some(&REJECTED.into()));
        assert_eq!(message.header("x-last-death-reason"), Some(&EXPIRED.into()));
    }
}
