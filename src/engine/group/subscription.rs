//! Subscriptions: the topics that a group reads. No I/O.

use crate::cluster::State;
use crate::cluster::command::Topic;
use crate::group::{Group, Mode};

/// Matches any number of characters in a pattern, including none.
const WILDCARD: char = '*';
/// Topics that begin with this match no pattern of a link. A link can name them.
const INTERNAL_PREFIX: &str = "__";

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
    match group.mode() {
        Mode::Stream | Mode::Queue | Mode::KeyedQueue | Mode::Classic => {
            group.topics.iter().any(|pattern| matches(pattern, topic))
        }
        Mode::Link => is_linked(&group.topics, &group.excluded_topics, topic),
    }
}

/// Returns true if the group reads the topic. Another cluster only counts if the topic keeps records for
/// it, and does not begin to copy copies.
pub fn reads(group: &Group, topic: &Topic) -> bool {
    match group.mode() {
        Mode::Stream | Mode::Queue | Mode::KeyedQueue | Mode::Classic => {
            reads_name(group, &topic.name)
        }
        Mode::Link => topic.origin().is_none() && may_need(group, topic),
    }
}

/// Returns true if the group stands for another cluster for which the topic keeps records, if that
/// cluster copies the topic. A compacted topic keeps the records that delete their keys.
pub fn may_need(group: &Group, topic: &Topic) -> bool {
    let is_kept = topic.config.is_kept_until_consumed || topic.is_compacted();
    group.mode() == Mode::Link && is_kept && reads_name(group, &topic.name)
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

/// Returns a topic of a group whose topics have all moved to the same other cluster. Groups that were
/// created since then read the local copies.
pub fn moved_topic<'a>(state: &'a State, group: &'a Group) -> Option<&'a Topic> {
    moved_topic_among(state.topics(), group)
}

fn moved_topic_among<'a>(all: impl Iterator<Item = &'a Topic>, group: &Group) -> Option<&'a Topic> {
    if !group.has_moved_topics {
        return None;
    }
    let mut topics = all.filter(|topic| reads(group, topic));
    let first = topics.next().filter(|first| first.successor().is_some())?;
    topics.all(|topic| topic.successor() == first.successor()).then_some(first)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::command::{Id, RemoteTopic, RoleState};

    #[test]
    fn a_group_moves_if_all_its_topics_have_moved_to_one_cluster() {
        let topic = |(name, successor): (&str, Option<u64>)| {
            let owner =
                |low| RemoteTopic { cluster: Id { high: 0, low }, ..RemoteTopic::default() };
            let mut topic = Topic { name: name.to_owned(), ..Topic::default() };
            topic.role.state = successor.map(owner).map(RoleState::Moved);
            topic
        };
        let all =
            [("east1", Some(1)), ("east2", Some(1)), ("here", None), ("west", Some(2))].map(topic);
        // The topics of the group, whether it is older than their move, and the result.
        for (topics, has_moved_topics, expected) in [
            ("east*", true, Some("east1")),
            ("west", true, Some("west")),
            ("east*", false, None),
            ("missing", true, None),
            ("here", true, None),
            ("east1 here", true, None),
            ("here west", true, None),
            ("east1 west", true, None),
        ] {
            let topics = topics.split(' ').map(str::to_owned).collect();
            let group = Group { topics, has_moved_topics, ..Group::default() };
            let moved = moved_topic_among(all.iter(), &group).map(|topic| topic.name.as_str());
            assert_eq!(moved, expected, "{:?}", group.topics);
        }
    }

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
