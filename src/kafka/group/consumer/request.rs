//! The subscription and the partitions in the heartbeat of a client. A client that continues sends
//! only what has changed.

use std::collections::BTreeSet;

use quipu_api::convert::check_name;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::Id;
use quipu_engine::group::{KAFKA_TOPICS_MAX, KafkaMember};
use regex_lite::RegexBuilder;

use super::held::PartitionId;
use crate::error::{INVALID_REGULAR_EXPRESSION, INVALID_REQUEST, UNSUPPORTED_ASSIGNOR};
use crate::group::TEXT_BYTES_MAX;
use crate::messages::groups::{ConsumerGroupHeartbeatRequest, TopicPartitions};

/// The default of Kafka clients.
const REBALANCE_TIMEOUT_MS: u32 = 5 * 60_000;
/// Maximum size of a compiled regular expression. Its author also chooses how long the compilation
/// takes.
const EXPRESSION_BYTES_MAX: usize = 1 << 20;

/// Returns true if a member with these texts fits into the metadata.
pub(super) fn is_valid(request: &ConsumerGroupHeartbeatRequest, client_id: &str) -> bool {
    let ConsumerGroupHeartbeatRequest { member_id, instance_id, rack_id, .. } = request;
    let topics = request.subscribed_topic_names.as_deref().unwrap_or_default();
    if member_id.is_empty() || topics.len() > KAFKA_TOPICS_MAX {
        return false;
    }
    let optional = [instance_id, rack_id, &request.subscribed_topic_regex].into_iter().flatten();
    let mut texts = optional.chain(topics).chain([member_id]);
    client_id.len() <= TEXT_BYTES_MAX && texts.all(|text| text.len() <= TEXT_BYTES_MAX)
}

/// Returns the partitions that the client has, if it names them.
pub(super) fn owned_partitions(
    state: &State,
    request: &ConsumerGroupHeartbeatRequest,
) -> Option<BTreeSet<PartitionId>> {
    let topics = request.topic_partitions.as_ref()?;
    let of_topic = |topic: &TopicPartitions| {
        let root = Id::from(topic.topic_id);
        let id = state.topic_with_root(root).map_or(root, |topic| topic.id);
        let partitions = topic.partitions.iter().filter_map(|number| u32::try_from(*number).ok());
        partitions.map(move |number| (id, number)).collect::<Vec<_>>()
    };
    Some(topics.iter().flat_map(of_topic).collect())
}

/// Returns the subscription of a client. `former` is the one before. `readable` are the topics that
/// a regular expression can match.
///
/// # Errors
/// An error code.
pub(super) fn subscription<'a>(
    request: &ConsumerGroupHeartbeatRequest,
    former: Option<&KafkaMember>,
    readable: impl Iterator<Item = &'a String>,
) -> Result<KafkaMember, i16> {
    let named = request.subscribed_topic_names.clone();
    let named_topics =
        named.or(former.map(|former| former.named_topics.clone())).unwrap_or_default();
    let pattern = request
        .subscribed_topic_regex
        .clone()
        .or(former.map(|former| former.pattern.clone()))
        .unwrap_or_default();
    // Kafka accepts names that no topic can have.
    let mut topics: Vec<_> =
        named_topics.iter().filter(|topic| check_name(topic).is_ok()).cloned().collect();
    if !pattern.is_empty() {
        let expression = RegexBuilder::new(&format!("^(?:{pattern})$"))
            .size_limit(EXPRESSION_BYTES_MAX)
            .build()
            .map_err(|_| INVALID_REGULAR_EXPRESSION)?;
        topics.extend(readable.filter(|topic| expression.is_match(topic)).cloned());
    }
    // With epoch 0, the client joins as a new member, even if the metadata knows its id.
    let running = if request.member_epoch == 0 { None } else { former };
    let topics = limit(topics, running.map(|former| &former.topics[..]))?;
    let rebalance_timeout_ms = match u32::try_from(request.rebalance_timeout_ms) {
        Ok(ms @ 1..) => ms,
        _ => former.map_or(REBALANCE_TIMEOUT_MS, |former| former.rebalance_timeout_ms),
    };
    let wants_range = match request.server_assignor.as_deref() {
        None => running.is_some_and(|former| former.wants_range),
        Some("uniform") => false,
        Some("range") => true,
        Some(_) => return Err(UNSUPPORTED_ASSIGNOR),
    };
    Ok(KafkaMember {
        wants_range,
        member_id: request.member_id.clone(),
        topics,
        named_topics,
        pattern,
        rebalance_timeout_ms,
    })
}

/// Sorts the topics of a member, and limits their number. `known` are the sorted topics that a
/// running member has so far, or `None` for a member that joins.
///
/// DURABILITY: a member with too many topics would never read some of them, and not notice it. So
/// it cannot join. If it runs already, it keeps its topics, and `quipu doctor` reports it.
fn limit(mut topics: Vec<String>, known: Option<&[String]>) -> Result<Vec<String>, i16> {
    topics.sort();
    topics.dedup();
    if topics.len() > KAFKA_TOPICS_MAX {
        let known = known.ok_or(INVALID_REQUEST)?;
        // The known topics come first, so that only new topics are cut off.
        topics.sort_by_key(|topic| known.binary_search(topic).is_err());
        topics.truncate(KAFKA_TOPICS_MAX);
        topics.sort();
    }
    Ok(topics)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_client_that_continues_keeps_what_it_does_not_send() {
        let known = names(&["a1", "a2", "b"]);
        let subscribe = |request: &ConsumerGroupHeartbeatRequest, former: Option<&KafkaMember>| {
            subscription(request, former, known.iter())
        };
        let first = ConsumerGroupHeartbeatRequest {
            subscribed_topic_names: Some(names(&["b", "c", "no topic"])),
            subscribed_topic_regex: Some("a.".to_owned()),
            rebalance_timeout_ms: 86_400_000,
            ..ConsumerGroupHeartbeatRequest::default()
        };
        let joined = subscribe(&first, None).unwrap();
        assert_eq!(joined.topics, names(&["a1", "a2", "b", "c"]));
        assert_eq!(joined.rebalance_timeout_ms, 86_400_000);
        let same = ConsumerGroupHeartbeatRequest {
            member_epoch: 1,
            rebalance_timeout_ms: -1,
            ..ConsumerGroupHeartbeatRequest::default()
        };
        assert_eq!(subscribe(&same, Some(&joined)), Ok(joined.clone()));
        let other = ConsumerGroupHeartbeatRequest {
            subscribed_topic_names: Some(Vec::new()),
            ..same.clone()
        };
        assert_eq!(subscribe(&other, Some(&joined)).unwrap().topics, names(&["a1", "a2"]));
        let invalid =
            ConsumerGroupHeartbeatRequest { subscribed_topic_regex: Some("(".to_owned()), ..same };
        assert_eq!(subscribe(&invalid, Some(&joined)), Err(INVALID_REGULAR_EXPRESSION));
    }

    #[test]
    fn a_member_with_too_many_topics_cannot_join_but_continues() {
        let names = |range: std::ops::Range<usize>| -> Vec<String> {
            range.map(|n| format!("{n:04}")).collect()
        };
        let all = names(0..KAFKA_TOPICS_MAX);
        assert_eq!(limit([&all[..], &all[..]].concat(), None), Ok(all.clone()));
        let more = names(0..KAFKA_TOPICS_MAX + 2);
        assert_eq!(limit(more.clone(), None), Err(INVALID_REQUEST));
        let known = names(3..KAFKA_TOPICS_MAX + 2);
        let limited = limit(more, Some(&known)).unwrap();
        let first = ["0000", "0003"].map(str::to_owned);
        assert!(limited.len() == KAFKA_TOPICS_MAX && limited.starts_with(&first), "{limited:?}");
    }
}
