//! Subscriptions: the topics that a group reads, and its filters for them. No I/O.

use std::collections::BTreeMap;

use prost::Message;

use crate::cluster::command::{Id, SET_ASIDE_PREFIX, Topic};
use crate::cluster::{Rejection, State};
use crate::group::{Group, GroupKind, Groups, Mode, TOPICS_MAX, TopicStartOffsets};

/// Matches any number of characters in a pattern, including none.
const WILDCARD: char = '*';
/// Topics that begin with this match no pattern of a link. A link can name them.
const INTERNAL_PREFIX: &str = "__";

/// Maximum size of all subscriptions of a group. Every node keeps them in memory.
const SUBSCRIPTIONS_BYTES_MAX: usize = 32 << 10;

/// The settings of a group for one entry of [`Group::topics`].
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct Subscription {
    /// The name or pattern.
    #[prost(string, tag = "1")]
    pub topic: String,
    /// A valid filter, or empty for all records.
    #[prost(string, tag = "2")]
    pub filter: String,
    /// The attributes of an SNS subscription.
    #[prost(btree_map = "string, string", tag = "3")]
    pub config: BTreeMap<String, String>,
    /// True if the queue was created without the topic.
    #[prost(bool, tag = "4")]
    pub is_added: bool,
    /// Set when the queue has unsubscribed. The queue gets only the records before these offsets.
    #[prost(message, optional, tag = "5")]
    pub ends: Option<LogEnds>,
    /// The filters for earlier records, the oldest one first. Only SNS subscriptions have some.
    #[prost(message, repeated, tag = "6")]
    pub former: Vec<FormerFilter>,
}

/// A replaced filter, which still applies to the records that were stored before its replacement.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct FormerFilter {
    #[prost(string, tag = "1")]
    pub filter: String,
    #[prost(message, required, tag = "2")]
    pub ends: LogEnds,
}

/// The log end offsets of a topic at some time, by partition.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct LogEnds {
    #[prost(uint64, repeated, tag = "1")]
    pub offsets: Vec<u64>,
}

/// Adds a topic to a group, changes its subscription, or removes the topic.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetSubscription {
    #[prost(message, required, tag = "1")]
    pub group: Id,
    /// The generation that the caller has read. The command is rejected in any other generation.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    #[prost(message, required, tag = "3")]
    pub subscription: Subscription,
    #[prost(bool, tag = "4")]
    pub removes_topic: bool,
    /// The start of a consumer group in the added topics, unless it has offsets there.
    #[prost(message, repeated, tag = "5")]
    pub starts: Vec<TopicStartOffsets>,
}

impl LogEnds {
    /// Returns the end of a partition, which is 0 if the partition was added later.
    pub fn of(&self, partition: u32) -> u64 {
        self.offsets.get(partition as usize).copied().unwrap_or(0)
    }
}

impl Subscription {
    /// Creates the subscription to all records of a topic.
    pub fn to(topic: &str) -> Self {
        Self { topic: topic.to_owned(), ..Self::default() }
    }

    /// Returns true if the group gets only some of the records.
    pub fn is_selective(&self) -> bool {
        !self.filter.is_empty() || self.ends.is_some() || !self.former.is_empty()
    }

    /// Returns the offset from which on the group gets no records of a partition.
    pub fn end(&self, partition: u32) -> u64 {
        self.ends.as_ref().map_or(u64::MAX, |ends| ends.of(partition))
    }

    /// Returns the filter for the record at an offset, and the offset before which that filter
    /// applies.
    pub fn filter_at(&self, partition: u32, offset: u64) -> (&str, u64) {
        let mut former =
            self.former.iter().map(|former| (&*former.filter, former.ends.of(partition)));
        former.find(|(_, end)| offset < *end).unwrap_or((&self.filter, self.end(partition)))
    }

    /// Returns true for a subscription of SNS. Only these have attributes.
    pub fn is_of_sns(&self) -> bool {
        !self.config.is_empty()
    }

    /// Keeps the present effect of the subscription for the records before `now`, whatever its next
    /// filter is. Forgets the former filters that the queue has passed with its `cursors`.
    pub fn keep_until(&mut self, now: LogEnds, cursors: &[u64]) {
        let mut filter = self.filter.clone();
        if let Some(ends) = self.ends.take() {
            self.former.push(FormerFilter { filter, ends });
            filter = "FALSE".to_owned();
        }
        // A log that has lost records can end before an earlier end.
        for former in &mut self.former {
            let ends = former.ends.offsets.iter_mut().zip(&now.offsets);
            ends.for_each(|(end, now)| *end = (*end).min(*now));
        }
        self.former.push(FormerFilter { filter, ends: now });
        self.former.dedup_by(|later, earlier| later.ends == earlier.ends);
        self.former.retain(|former| {
            cursors.iter().zip(&former.ends.offsets).any(|(cursor, end)| cursor < end)
        });
    }
}

impl Group {
    /// Returns the entry of [`Self::topics`] through which the group reads a topic: its name, or
    /// else the first matching pattern.
    pub fn entry_for(&self, topic: &str) -> Option<&String> {
        let named = self.topics.iter().find(|entry| *entry == topic);
        named.or_else(|| self.topics.iter().find(|pattern| matches(pattern, topic)))
    }

    /// Returns the settings for a topic, unless they are the defaults.
    pub fn subscription(&self, topic: &str) -> Option<&Subscription> {
        if self.subscriptions.is_empty() {
            return None;
        }
        let entry = self.entry_for(topic)?;
        self.subscriptions.iter().find(|subscription| subscription.topic == *entry)
    }

    /// Returns true if the group gets only some records of a topic.
    pub fn is_selective(&self, topic: &str) -> bool {
        self.subscription(topic).is_some_and(Subscription::is_selective)
    }

    /// Returns true if the group has a filter for any topic.
    pub fn has_filter(&self) -> bool {
        self.subscriptions.iter().any(Subscription::is_selective)
    }

    /// Returns the rank of a topic in a queue. A lower rank is more urgent. Added topics share the
    /// last rank of the other topics, so that none of them starves.
    pub fn priority(&self, topic: &str) -> Option<usize> {
        let added = self.subscriptions.iter().filter(|subscription| subscription.is_added).count();
        let position = self.topics.iter().position(|pattern| matches(pattern, topic))?;
        Some(position.min(self.topics.len().saturating_sub(added + 1)))
    }

    /// Checks the size of the subscriptions.
    ///
    /// # Errors
    /// [`Rejection::Invalid`].
    pub fn check_subscriptions(&self) -> Result<(), Rejection> {
        let bytes_of = |Subscription { filter, config, former, .. }: &Subscription| {
            former.iter().map(Message::encoded_len).sum::<usize>()
                + filter.len()
                + config.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>()
        };
        let bytes: usize = self.subscriptions.iter().map(bytes_of).sum();
        if bytes > SUBSCRIPTIONS_BYTES_MAX {
            return Err(Rejection::Invalid(format!(
                "the filters and attributes for all topics of the group have {bytes} bytes: use \
                 at most {SUBSCRIPTIONS_BYTES_MAX}"
            )));
        }
        Ok(())
    }

    /// Returns true if the group has another topic, from which it has not unsubscribed.
    fn has_topic_beside(&self, topic: &str) -> bool {
        for entry in &self.topics {
            if entry == topic {
                continue;
            }
            if self.subscription(entry).is_none_or(|other| other.ends.is_none()) {
                return true;
            }
        }
        false
    }

    pub(super) fn put_subscription(&mut self, new: Subscription) {
        if !self.topics.contains(&new.topic) {
            self.topics.push(new.topic.clone());
        }
        self.subscriptions.retain(|known| known.topic != new.topic);
        if new != Subscription::to(&new.topic) {
            self.subscriptions.push(new);
        }
    }

    /// Lets a group read restored topics as it did when it was `former`, even if it has
    /// unsubscribed since.
    pub(super) fn read_again(&mut self, former: &Self, topics: &[&str]) {
        for topic in topics.iter().filter(|topic| former.entry_for(topic).is_some()) {
            // A pattern stays as it is, because it also stands for topics that were not restored.
            if self.entry_for(topic).is_none_or(|entry| entry == topic) {
                let then = former.subscription(topic).cloned().unwrap_or_default();
                self.put_subscription(Subscription { topic: (*topic).to_owned(), ..then });
            }
        }
        self.starts.extend_from_slice(&former.starts);
    }

    pub(super) fn remove_topic(&mut self, topic: &str) {
        self.topics.retain(|known| known != topic);
        self.subscriptions.retain(|known| known.topic != topic);
    }

    /// Returns true if the group must not read the next topic that has the name of a deleted topic:
    /// after Unsubscribe, and for an SNS subscription.
    pub(super) fn ends_with_topic(&self, topic: &str) -> bool {
        let Some(subscription) = self.subscription(topic) else { return false };
        let is_of_sns = !subscription.config.is_empty();
        let has_unsubscribed = subscription.ends.is_some();
        if !is_of_sns && !has_unsubscribed {
            return false;
        }
        // A group must keep at least one topic.
        self.has_topic_beside(topic)
    }
}

impl Groups {
    pub(crate) fn set_subscription(&mut self, set: &SetSubscription) -> Result<u64, Rejection> {
        let known = self.group_mut(set.group)?;
        // DURABILITY: a late command must not remove a topic to which the queue has subscribed
        // again.
        if known.generation != set.generation {
            return Err(Rejection::Stale);
        }
        let Subscription { topic, ends, .. } = &set.subscription;
        if known.has_kafka_members() {
            let reason = "Kafka clients read the group, and their requests cannot be filtered";
            return Err(Rejection::Invalid(format!("{reason}; use another group")));
        }
        let unsubscribes = set.removes_topic || ends.is_some();
        // Only a share group may be without topics.
        if unsubscribes && !known.has_topic_beside(topic) && !known.settings().is_share_group {
            return Err(Rejection::Invalid(format!(
                "{topic:?} is the last topic of the group or queue; delete that instead"
            )));
        }
        let mut group = known.clone();
        if set.removes_topic {
            group.remove_topic(topic);
        } else {
            group.put_subscription(set.subscription.clone());
            group.starts.retain(|known| set.starts.iter().all(|new| new.topic != known.topic));
            group.starts.extend_from_slice(&set.starts);
        }
        if group.topics.len() > known.topics.len().max(TOPICS_MAX) {
            return Err(Rejection::Invalid(format!(
                "a group can have at most {TOPICS_MAX} topics"
            )));
        }
        group.check_subscriptions()?;

        group.generation += 1;
        *known = group;
        Ok(known.generation)
    }
}

/// Returns true if a topic is retired and no group of this cluster reads it any more, so that it
/// can be deleted.
pub fn is_abandoned(state: &State, topic: &Topic) -> bool {
    if !topic.is_retired() {
        return false;
    }
    if !topic.accepts_records() {
        // The topic is a mirror, or a switchover has sealed it.
        return false;
    }
    for group in state.groups().iter() {
        // The group of a link stands for another cluster, and does not count.
        if group.mode() != Mode::Link && selects(group, topic) {
            return false;
        }
    }
    true
}

/// Returns true for a pattern, and false for a name.
pub fn is_pattern(text: &str) -> bool {
    text.contains(WILDCARD)
}

/// Returns true if the name matches the pattern.
///
/// Takes at most the product of their lengths: after a mismatch, only the last wildcard is
/// extended, because extending an earlier one cannot help.
pub fn matches(pattern: &str, name: &str) -> bool {
    let pattern = pattern.as_bytes();
    let name = name.as_bytes();
    let mut p = 0;
    let mut n = 0;
    let mut last_wildcard: Option<(usize, usize)> = None;
    while n < name.len() {
        if pattern.get(p) == Some(&(WILDCARD as u8)) {
            last_wildcard = Some((p, n));
            p += 1;
        } else if pattern.get(p) == Some(&name[n]) {
            (p, n) = (p + 1, n + 1);
        } else if let Some((wildcard, from)) = last_wildcard {
            last_wildcard = Some((wildcard, from + 1));
            (p, n) = (wildcard + 1, from + 1);
        } else {
            return false;
        }
    }
    pattern[p..].iter().all(|byte| *byte == WILDCARD as u8)
}

/// Returns true if a link with these names and patterns copies the topic with this name.
pub fn is_linked(topics: &[String], excluded_topics: &[String], topic: &str) -> bool {
    let is_matched = |patterns: &[String]| {
        let is_internal = topic.starts_with(INTERNAL_PREFIX);
        patterns.iter().any(|pattern| pattern == topic || (!is_internal && matches(pattern, topic)))
    };
    is_matched(topics) && !is_matched(excluded_topics)
}

/// Returns true if the group reads topics with this name.
pub fn reads_name(group: &Group, topic: &str) -> bool {
    match &group.kind {
        _ if topic.starts_with(SET_ASIDE_PREFIX) => false,
        GroupKind::Link { is_standby: true, .. } => true,
        GroupKind::Link { excluded_topics, .. } => is_linked(&group.topics, excluded_topics, topic),
        _ => group.topics.iter().any(|pattern| matches(pattern, topic)),
    }
}

/// Returns true if the group reads the topic. The topics of an exclusive queue have no other
/// reader, even if a pattern matches them.
pub fn reads(group: &Group, topic: &Topic) -> bool {
    selects(group, topic) && (!topic.config.is_temporary || group.is_temporary())
}

/// Returns the other groups that read a topic, if the topic keeps its records for a first reader.
/// While none of them has an offset, whatever `group` passes is deleted unread.
pub fn fellow_readers<'a>(
    state: &'a State,
    group: &Group,
    topic: &Topic,
) -> Option<Vec<&'a Group>> {
    if !topic.retention().is_until_consumed
        || topic.config.needs_subscribers
        || !topic.accepts_records()
    {
        return None;
    }
    let others = state.groups().iter().map(|other| &**other).filter(|other| other.id != group.id);
    Some(others.filter(|other| other.mode() != Mode::Link && reads(other, topic)).collect())
}

/// Like [`reads`], but also for the topics of exclusive queues, as the commands of all versions
/// decide. Another cluster only counts if the topic keeps records for it, and does not begin to
/// copy copies.
pub(crate) fn selects(group: &Group, topic: &Topic) -> bool {
    match group.mode() {
        Mode::Ordered | Mode::Queue | Mode::KeyedQueue | Mode::Classic => {
            reads_name(group, &topic.name)
        }
        Mode::Link => topic.origin().is_none() && may_need(group, topic),
    }
}

/// Returns true if the group stands for another cluster for which the topic keeps records, if that
/// cluster copies the topic. A compacted topic keeps the records that delete their keys.
pub fn may_need(group: &Group, topic: &Topic) -> bool {
    // A standby that is down must not fill the disks of its primary.
    let is_kept =
        topic.is_compacted() || (topic.config.is_kept_until_consumed && !group.is_of_standby());
    let is_copied = group.mode() == Mode::Link && topic.is_shared();
    is_copied && is_kept && reads_name(group, &topic.name)
}

/// Returns the topics that a group reads, by id.
pub fn topics<'a>(state: &'a State, group: &'a Group) -> impl Iterator<Item = &'a Topic> {
    // Each Receive call gets here, so only the topics that can match are visited.
    let mut topics = Vec::new();
    for pattern in &group.topics {
        match pattern.split_once(WILDCARD) {
            Some((prefix, _)) => {
                let later = state.topics_from(prefix);
                topics.extend(later.take_while(|topic| topic.name.starts_with(prefix)));
            }
            None => topics.extend(state.topic_named(pattern)),
        }
    }
    topics.sort_unstable_by_key(|topic| topic.id);
    topics.dedup_by_key(|topic| topic.id);
    topics.into_iter().filter(|topic| reads(group, topic))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reference implementation of [`matches`].
    fn matches_reference(pattern: &[u8], name: &[u8]) -> bool {
        match (pattern.split_first(), name.split_first()) {
            (None, None) => true,
            (Some((b'*', rest)), None) => matches_reference(rest, name),
            (Some((b'*', rest)), Some((_, shorter))) => {
                matches_reference(rest, name) || matches_reference(pattern, shorter)
            }
            (Some((p, rest)), Some((n, shorter))) => p == n && matches_reference(rest, shorter),
            (None, Some(_)) | (Some(_), None) => false,
        }
    }

    #[test]
    fn a_name_matches_itself_and_a_wildcard_matches_any_text() {
        for (pattern, name, expected) in [
            ("orders", "orders", true),
            ("orders", "orders2", false),
            ("orders*", "orders", true),
            ("*.eu", "orders.eu", true),
            ("o*r*s", "orders", true),
            ("o*x*s", "orders", false),
            ("*", "anything", true),
        ] {
            assert_eq!(matches(pattern, name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn many_wildcards_do_not_take_exponential_time() {
        assert!(!matches(&"*a".repeat(120), &"a".repeat(100)));
    }

    proptest! {
        #[test]
        fn matching_agrees_with_the_reference_implementation(
            pattern in "[ab*]{0,8}",
            name in "[ab]{0,8}",
        ) {
            let expected = matches_reference(pattern.as_bytes(), name.as_bytes());
            prop_assert_eq!(matches(&pattern, &name), expected);
        }
    }
}
