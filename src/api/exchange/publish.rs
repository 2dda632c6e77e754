//! Finds the queues that get a published record, and serves Publish.
//!
//! > A binding applies to all records that are published after it was confirmed, on any node.
//!
//! So a caller must route with metadata that it has read after the record arrived.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::OptionFuture;
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use quipu_engine::cluster::command::Topic;
use quipu_engine::cluster::{HeaderLookup, Rejection, State};
use quipu_engine::group::{EXACT_PRIORITY_MAX, Group, priority_level, priority_topic};
use quipu_protocol::batch::key::partition_of;
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{DELIVER_AT, Id, now_ms};
use tokio::time::{Instant, timeout_at};

use super::publisher::{Publisher, Storing, Target};
use crate::counters::add;
use crate::limits::quota::Throttle;
use crate::names::{name_of, stored_name};
use crate::peer::RequestContext;
use crate::{Context, Error, Freshness, convert};

/// Maximum length of a routing key, as in AMQP.
pub const KEY_BYTES_MAX: usize = 255;
/// The header with the delay in milliseconds, for a record that passes a delayed exchange.
pub(crate) const DELAY: &str = "x-delay";
/// The header with the name of the exchange to which a record was published. A record without it
/// was stored directly in the topic of its queue.
pub(crate) const EXCHANGE: &str = "amqp:exchange";
/// Maximum number of records in a Publish request.
const RECORDS_MAX: usize = 1_000;
/// Number of copies of one request that wait for their partitions at a time.
const WAITING_COPIES_MAX: u32 = 32_000;

/// A record to store, and its partitions.
type Variant = (api::LogRecord, Vec<Target>);

/// The place to which a client publishes a record.
pub struct Address<'a> {
    /// Empty for `/`, and for clients that do not use AMQP.
    pub virtual_host: &'a str,
    /// The name in the virtual host. With the empty name, each routing key is the name of a queue.
    pub exchange: &'a str,
    /// The routing keys. A queue gets the record if any of them leads there.
    pub keys: &'a [&'a str],
}

/// The result of [`route`].
#[derive(Debug, Default)]
pub(crate) struct Routed<'a> {
    pub queues: Vec<&'a Arc<Group>>,
    /// The queues in which the header [`DELAY`] has its effect.
    pub delayed: BTreeSet<Id>,
}

/// Fails unless a client may publish to the exchange with this name in the cluster.
pub(crate) fn check_exchange(state: &State, name: &str) -> Result<(), Error> {
    match state.exchanges().get(name) {
        None => Err(Rejection::UnknownExchange(name.to_owned()).into()),
        Some(exchange) if exchange.is_internal => Err(Error::Precondition(format!(
            "exchange {name:?} is internal; publish to an exchange that has a binding to it"
        ))),
        Some(_) => Ok(()),
    }
}

/// Returns the queues that get a record. There are none if the exchange does not exist.
pub(crate) fn route<'a>(
    state: &'a State,
    address: &Address<'_>,
    header: &HeaderLookup<'_>,
) -> Routed<'a> {
    let mut routed = Routed::default();
    if address.exchange.is_empty() {
        for key in address.keys {
            let found = state.groups().named(&stored_name(address.virtual_host, key));
            routed.queues.extend(found.filter(|group| group.mode().is_queue()));
        }
        routed.queues.sort_by_key(|queue| queue.id);
        routed.queues.dedup_by_key(|queue| queue.id);
        return routed;
    }
    let exchange = stored_name(address.virtual_host, address.exchange);
    let route = state.exchanges().route(&exchange, address.keys, header);
    for (name, is_delayed) in route.queues {
        let Some(queue) = state.groups().named(name) else { continue };
        routed.queues.push(queue);
        if is_delayed {
            routed.delayed.insert(queue.id);
        }
    }
    routed
}

/// Fails if an unroutable address names a queue of its virtual host by its name in the cluster.
///
/// DURABILITY: `x-death` shows that name for a queue that was not declared with AMQP, so a replayed
/// dead letter would be confirmed and dropped.
pub(crate) fn check_unprefixed(state: &State, address: &Address<'_>) -> Result<(), Error> {
    if address.virtual_host.is_empty() || !address.exchange.is_empty() {
        return Ok(());
    }
    let prefix = format!("{}.", address.virtual_host);
    for key in address.keys {
        if let Some(name) = key.strip_prefix(&prefix)
            && state.groups().named(key).is_some_and(|queue| name_of(queue) == *key)
        {
            let text = format!("in this virtual host, publish to {name:?} instead of {key:?}");
            return Err(Error::Precondition(text));
        }
    }
    Ok(())
}

/// Returns the partition in which a queue stores a published record. The records with the same
/// `key` and `priority` go to the same partition.
///
/// # Errors
/// The queue has no topic of its own.
pub(crate) fn target(
    state: &State,
    queue: &Group,
    key: impl AsRef<[u8]>,
    priority: u8,
) -> Result<Target, Error> {
    let mut topic = inbox_of(state, queue)?;
    let topic_of = |level| state.own_topic(queue, &priority_topic(&queue.name, level));
    let max = queue.priority_max();
    // A queue that was created before level 4 has only ten levels.
    let has_few_levels = max > EXACT_PRIORITY_MAX && topic_of(EXACT_PRIORITY_MAX + 1).is_none();
    let exact_max = if has_few_levels { 0 } else { EXACT_PRIORITY_MAX };
    for level in (1..=priority_level(priority, max, exact_max)).rev() {
        if let Some(found) = topic_of(level) {
            topic = found;
            break;
        }
    }
    let partition = partition_of(key.as_ref(), topic.partitions.len() as u32);
    Ok(Target { topic: topic.id, partition })
}

/// Returns the topic that has the name of a queue. A record in any other topic of the queue would
/// also reach the other readers of that topic.
pub fn inbox_of<'a>(state: &'a State, queue: &Group) -> Result<&'a Topic, Error> {
    let name = &queue.name;
    match state.topic_named(name) {
        Some(topic) if queue.has_inbox() => Ok(topic),
        _ => Err(Error::Precondition(format!(
            "{name:?} is not a queue with a topic of the same name, so it cannot get published \
             records; use a queue that `quipu queue create` has created without --topic"
        ))),
    }
}

/// Returns the header with which queues deliver a record only after `delay_ms`.
pub fn delivery_time(delay_ms: u64) -> api::Header {
    let at_ms = now_ms().saturating_add_unsigned(delay_ms);
    api::Header { name: DELIVER_AT.to_owned(), value: Some(at_ms.to_string().into()) }
}

/// Serves a Publish request.
pub async fn publish(
    context: &Context,
    publisher: &Publisher,
    throttle: &Throttle,
    request: api::PublishRequest,
    call: RequestContext,
) -> Result<api::PublishResponse, Error> {
    let read_at = Instant::now();
    convert::check_name(&request.exchange)?;
    if !(1..=RECORDS_MAX).contains(&request.records.len()) {
        return Err(Error::field("records", format!("1 to {RECORDS_MAX} records")));
    }
    let state = context.state(Freshness::Linearizable).await?;
    check_exchange(&state, &request.exchange)?;
    // All checks come before the first copy is sent. The partitions of all copies could take much
    // more memory than the request, so each record is routed again when its turn comes.
    let route = |record| copies_of(context, &state, &request.exchange, record);
    let mut queue_counts = Vec::new();
    let mut bytes = 0;
    for record in &request.records {
        let variants = route(record.clone())?;
        queue_counts.push(variants.iter().map(|(_, targets)| targets.len() as u32).sum::<u32>());
        for (record, targets) in variants {
            bytes += record.encoded_len() * targets.len().max(1);
        }
    }
    throttle.write(bytes, call.time_left() / 2).await?;
    let is_large = queue_counts.iter().sum::<u32>() as usize > 2 * RECORDS_MAX;
    let turn = OptionFuture::from(is_large.then(|| publisher.admit_large_call()));
    let _turn = timeout_at(call.deadline, turn).await.map_err(|_| Error::Overloaded)?;
    context.check_was_awake(read_at)?;
    let unroutable = queue_counts.iter().filter(|count| **count == 0).count();
    add(&context.counters().unroutable, unroutable as u64);
    let records_at_once = WAITING_COPIES_MAX / queue_counts.iter().fold(1, |a, b| a.max(*b));
    let store = |record| {
        let send = |(it, targets): Variant| publisher.send(context, it, &targets, Some(read_at));
        let storing = route(record).map(|all| all.into_iter().map(send).collect::<Storing>());
        async { storing?.outcome().await }
    };
    // A return at the first error would cancel waiting copies, so one user's full queue would keep
    // records from the queues of other users.
    let storing =
        stream::iter(request.records).map(store).buffered(records_at_once.max(1) as usize);
    let outcomes = timeout_at(call.deadline, storing.collect::<Vec<_>>()).await;
    match outcomes.map(|all| all.into_iter().collect::<Result<(), Error>>()) {
        Ok(Ok(())) => Ok(api::PublishResponse { queue_counts }),
        // A client repeats a request that had no effect, so only the error of a single copy counts
        // as it is.
        Ok(Err(error)) if queue_counts.iter().sum::<u32>() == 1 => Err(error),
        Ok(Err(error)) => Err(Error::PartlyPublished(Box::new(error))),
        Err(_) => Err(Error::OutcomeUnknown),
    }
}

/// Routes a record of a Publish request. Returns the record for the queues that delay it, and the
/// one for the other queues.
fn copies_of(
    context: &Context,
    state: &State,
    exchange: &str,
    mut record: api::LogRecord,
) -> Result<Vec<Variant>, Error> {
    let key = record.key.clone().unwrap_or_default();
    let key = str::from_utf8(&key).ok().filter(|key| key.len() <= KEY_BYTES_MAX);
    let Some(key) = key else {
        return Err(Error::field("records.key", format!("at most {KEY_BYTES_MAX} bytes of UTF-8")));
    };
    let header = |name: &str| {
        let found = record.headers.iter().find(|header| header.name == name)?;
        Some(String::from_utf8_lossy(found.value()).into_owned())
    };
    let address = Address { virtual_host: "", exchange, keys: &[key] };
    let routed = route(state, &address, &header);
    // DURABILITY: a standby routes nothing, and an unroutable record is no error.
    context.check_primary(state)?;
    let delay_ms =
        header(DELAY).filter(|_| !routed.delayed.is_empty()).map(|delay| delay.parse::<u64>());
    let delay_ms =
        delay_ms.transpose().map_err(|_| Error::field(DELAY, "a number of milliseconds"))?;
    let value = Some(exchange.to_owned().into());
    record.headers.retain(|header| header.name != EXCHANGE);
    record.headers.push(api::Header { name: EXCHANGE.to_owned(), value });
    let mut immediate = Vec::new();
    let mut delayed = Vec::new();
    for queue in routed.queues {
        let is_delayed = delay_ms.is_some() && routed.delayed.contains(&queue.id);
        let targets = if is_delayed { &mut delayed } else { &mut immediate };
        targets.push(target(state, queue, key, 0)?);
    }
    let Some(delay_ms) = delay_ms else { return Ok(vec![(record, immediate)]) };
    let mut variants = Vec::new();
    if !immediate.is_empty() {
        variants.push((record.clone(), immediate));
    }
    // Queues obey the first such header, which may be that of an earlier delivery.
    record.headers.retain(|header| header.name != DELIVER_AT);
    record.headers.push(delivery_time(delay_ms));
    variants.push((record, delayed));
    Ok(variants)
}
