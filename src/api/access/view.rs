//! Decides which topics, groups and users a client sees in lists, so that the teams on one cluster
//! see only their own.

use std::collections::BTreeSet;
use std::sync::Arc;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{KafkaAcl, Topic, User};
use quipu_engine::group::Group;
use quipu_engine::group::subscription::{is_pattern, matches};
use quipu_protocol::proto::access::Permission::{self, Manage};
use quipu_protocol::proto::v1::{DescribeNodeResponse, Finding};

use super::permission::{is_of_foreign_link, may_use_topic, shows_its_topics};
use super::reach::{Action, may};

/// The part of a cluster that a client sees.
#[derive(Debug)]
pub struct View {
    state: Arc<State>,
    /// `None` if the client sees everything.
    limited: Option<Limited>,
}

/// The view of a user that does not see everything.
#[derive(Debug)]
struct Limited {
    user: User,
    /// The topics that the user's groups read, by name.
    topics: BTreeSet<String>,
    /// The patterns by which the user's groups read further topics.
    patterns: BTreeSet<String>,
}

impl Limited {
    /// Returns true if the user manages a topic that `entry` selects. `entry` is a topic name or a
    /// pattern from the definition of a group.
    fn manages_topic_of(&self, state: &State, entry: &str) -> bool {
        for grant in &self.user.grants {
            if grant.permission() != Manage {
                continue;
            }
            if matches(&grant.name, entry) && may(state, &self.user, Manage, Action::See, entry) {
                return true;
            }
            // Two patterns like `orders-*` and `*-eu` overlap, although neither matches the other.
            // So look for an existing topic that matches both.
            if is_pattern(entry) {
                for topic in state.topics() {
                    if matches(entry, &topic.name) && matches(&grant.name, &topic.name) {
                        return true;
                    }
                }
            }
        }
        false
    }
}

impl View {
    /// Returns the view of a client that sees everything.
    pub fn complete(state: Arc<State>) -> Self {
        Self { state, limited: None }
    }

    /// Returns the view of the user with this name. A user that was just deleted sees nothing.
    pub(crate) fn of_user(state: Arc<State>, name: &str) -> Self {
        let user = state.user(name).cloned().unwrap_or_default();
        if user.sees_all() {
            return Self::complete(state);
        }
        let groups =
            state.defined_groups().iter().filter(|group| shows_its_topics(&state, &user, group));
        let (patterns, topics) =
            groups.flat_map(|group| group.topics.clone()).partition(|entry| is_pattern(entry));
        Self { state, limited: Some(Limited { user, topics, patterns }) }
    }

    /// Returns the visible topics by name, beginning at the name `first`.
    pub fn topics_from(&self, first: &str) -> impl Iterator<Item = &Topic> {
        self.state.topics_from(first).filter(|topic| self.has_topic(&topic.name))
    }

    pub fn topics(&self) -> impl Iterator<Item = &Topic> {
        self.state.topics().filter(|topic| self.has_topic(&topic.name))
    }

    pub fn topic(&self, name: &str) -> Option<&Topic> {
        self.state.topic_named(name).filter(|_| self.has_topic(name))
    }

    /// Returns the visible groups by name, beginning at the name `first`.
    pub fn groups_from(&self, first: &str) -> impl Iterator<Item = &Arc<Group>> {
        self.state.defined_groups().named_from(first).filter(|group| self.has_group(group))
    }

    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.state.users().filter(|user| self.has_user(&user.name))
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.state.user(name).filter(|_| self.has_user(name))
    }

    /// Returns true if the client sees everything.
    pub fn is_complete(&self) -> bool {
        self.limited.is_none()
    }

    /// Returns true if the user has a permission for a topic, or reads the topic through a group.
    pub fn has_topic(&self, name: &str) -> bool {
        let Some(view) = &self.limited else { return true };
        may_use_topic(&self.state, &view.user, name)
            || view.topics.contains(name)
            || view.patterns.iter().any(|pattern| matches(pattern, name))
    }

    /// Returns true if the user sees a topic name or a pattern in the definition of a group.
    pub(crate) fn has_entry(&self, entry: &str) -> bool {
        let Some(view) = &self.limited else { return true };
        self.has_topic(entry) || view.manages_topic_of(&self.state, entry)
    }

    /// Returns true if the user may use a group, or manages one of the group's topics: deleting the
    /// topic affects the group.
    pub(crate) fn has_group(&self, group: &Group) -> bool {
        let Some(view) = &self.limited else { return true };
        if (may(&self.state, &view.user, Permission::Group, Action::See, &group.name)
            && !is_of_foreign_link(&self.state, &view.user, &group.name))
            || view.user.has_describe(KafkaAcl::GROUP, &group.name)
        {
            return true;
        }
        if group.topics.iter().any(|entry| view.manages_topic_of(&self.state, entry)) {
            return true;
        }
        // The senders of an SQS queue have permissions only for its topic, but see the queue.
        group.has_inbox() && may_use_topic(&self.state, &view.user, &group.name)
    }

    /// Returns true if the client sees a user. With a limited view, a user sees only itself.
    pub(crate) fn has_user(&self, name: &str) -> bool {
        self.limited.as_ref().is_none_or(|view| view.user.name == name)
    }

    /// Removes the samples of other teams from metrics in the OpenMetrics format.
    pub fn limit_metrics(&self, text: &mut String) {
        if self.is_complete() {
            return;
        }
        let mut shown = String::new();
        for line in text.split_inclusive('\n') {
            // The first label names the object of a sample, as in `metric{topic="orders"} 1`.
            if let Some((_, labels)) = line.split_once('{')
                && let Some((kind, rest)) = labels.split_once("=\"")
            {
                let name = rest.split('"').next().unwrap_or_default();
                if !self.has(kind, name) {
                    continue;
                }
            }
            shown.push_str(line);
        }
        *text = shown;
    }

    /// Removes the findings about the objects of other teams.
    pub fn limit_problems(&self, findings: &mut Vec<Finding>) {
        for finding in findings.iter_mut() {
            finding.about.retain(|subject| self.has_subject(subject));
        }
        findings.retain(|finding| self.is_complete() || !finding.about.is_empty());
    }

    /// Removes the topics and clients of other teams from the description of a node.
    pub fn limit_node(&self, node: &mut DescribeNodeResponse) {
        node.stopped_replicas.retain(|replica| self.has_topic(&replica.topic));
        node.quarantined_logs.retain(|log| self.has_topic(&log.topic));
        node.uncompacted_partitions.retain(|partition| self.has_topic(&partition.topic));
        node.full_users.retain(|user| self.has_user(user));
        node.refused_calls.retain(|call| self.has_user(&call.client));
        node.task_failures
            .retain(|failure| failure.subject.is_empty() || self.has_subject(&failure.subject));
    }

    /// Returns true if the user sees the subject of a finding, such as `orders/3`, `group billing`
    /// or `cluster`.
    fn has_subject(&self, subject: &str) -> bool {
        match (subject.split_once(' '), subject.split_once('/')) {
            (Some((kind, name)), _) => self.has(kind, name),
            (None, Some((topic, _))) => self.has_topic(topic),
            (None, None) => subject == "cluster" || self.has_topic(subject),
        }
    }

    /// Returns true if the user sees an object. An unknown kind is hidden, so that a new metric or
    /// finding cannot reveal the names of another team by accident.
    fn has(&self, kind: &str, name: &str) -> bool {
        if self.is_complete() {
            return true;
        }
        match kind {
            "topic" | "exchange" => self.has_topic(name),
            "group" => {
                self.state.defined_groups().named(name).is_some_and(|group| self.has_group(group))
            }
            "user" | "client" => self.has_user(name),
            // These are the same for all teams.
            "node" | "log" | "cause" | "le" | "limit" | "method" | "name" | "outcome"
            | "reason" | "task" | "version" => true,
            _ => false,
        }
    }
}
