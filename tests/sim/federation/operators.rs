//! Operators who move topics and use other commands at the wrong time, and the check that a topic has one
//! owner.

use quipu::cluster::command::{
    CommandKind, HandOver, HandOverPhase, Link, OpenMirrors, RemoveLink, RoleState, SetHandOver,
    SetLink,
};
use quipu::group::subscription::moved_topic;
use quipu::link::rules::{command_for, moving_topics};
use quipu::partition::{Command, Request, ResetOffsets};
use quipu::proto::v1::{HandOverRequest, HandOverStep, MovingTopic};

use super::clients::group;
use super::{Cluster, PARTITIONS, TOPIC, World, new_id};

/// Time after which two owners that can reach each other are a failure.
const OWNERS_US: u64 = 6_000_000;
/// Time after which a topic without an owner is a failure.
const NO_OWNER_US: u64 = 12_000_000;
const CHECK_US: u64 = 50_000;

impl World {
    /// Runs a random command of an operator.
    pub(super) fn operate(&mut self) {
        if self.are_faults_over {
            return;
        }
        let next_us = self.delay(2_000_000);
        self.after(next_us, Self::operate);
        let n = self.rng.below(self.clusters.len() as u64) as usize;
        if self.clusters[n].node.running.is_none() {
            return;
        }
        match self.rng.below(10) {
            0 => self.change_links(n),
            1 => self.reset_group(n),
            2 | 3 if self.plan.has_forced => self.reopen(),
            _ => self.promote(n),
        }
    }

    /// Moves the topic to a cluster.
    fn promote(&mut self, n: usize) {
        let state = self.clusters[n].state().clone();
        let Some(topic) = state.topic_named(TOPIC) else { return };
        let Some(link) = state.link_of(topic).cloned() else { return };
        let is_forced = self.plan.has_forced && self.rng.chance(300);
        let hand_over = HandOver {
            token: new_id(&mut self.rng),
            topics: moving_topics(&link, [topic], &[]),
            phase: HandOverPhase::Sealing.into(),
            may_skip_records: false,
        };
        if is_forced {
            let open = OpenMirrors { link: link.name, hand_over, is_forced: true };
            return self.propose(n, CommandKind::OpenMirrors(open));
        }
        if !link.hand_overs.is_empty() {
            return;
        }
        let topic = topic.clone();
        let from = self.cluster_named(link.cluster);
        self.describe_cluster(n, from, move |world, topics| {
            let topics = moving_topics(&link, [&topic], &topics);
            let after = Some(HandOver { topics, ..hand_over });
            let set = SetHandOver { link: link.name, before: None, after };
            world.propose(n, CommandKind::SetHandOver(set));
        });
    }

    /// Opens a topic that moves or has moved to another cluster.
    fn reopen(&mut self) {
        let is_closed = |cluster: &Cluster| {
            let role = cluster.topic().and_then(|topic| topic.role.state);
            cluster.is_running() && matches!(role, Some(RoleState::Sealed(_) | RoleState::Moved(_)))
        };
        let Some(n) = self.clusters.iter().position(is_closed) else { return };
        let state = self.clusters[n].state().clone();
        let topic = state.topic_named(TOPIC).expect("the topic was just found");
        let topic_id = topic.id.uuid().to_string();
        let step = HandOverStep::Reopen.into();
        let topics = vec![MovingTopic { topic_id, ..MovingTopic::default() }];
        let request = HandOverRequest { step, topics, ..HandOverRequest::default() };
        if let Ok(Some(command)) = command_for(&state, &request) {
            self.propose(n, command);
            self.tally.add("topic-reopened", 1);
        }
    }

    /// Deletes the links of a cluster, or creates them again.
    fn change_links(&mut self, n: usize) {
        let state = self.clusters[n].state().clone();
        if state.links().len() == 0 {
            return self.create_links(n);
        }
        for link in state.links() {
            let remove =
                CommandKind::RemoveLink(RemoveLink { name: link.name.clone(), lost_cluster: None });
            let is_done = self.apply(n, remove);
            self.tally.add("link-deleted", u64::from(is_done));
        }
    }

    /// Creates the missing links of a cluster.
    pub(super) fn create_links(&mut self, n: usize) {
        for origin in (0..self.clusters.len()).filter(|origin| *origin != n) {
            // Without all links, the clusters know each other only through the first one.
            if self.plan.is_meshed || n == 0 || origin == 0 || self.clusters.len() == 2 {
                let link = Link {
                    name: format!("from-{origin}"),
                    cluster: self.clusters[origin].id,
                    servers: vec![format!("cluster-{origin}")],
                    topics: vec!["*".to_owned()],
                    ..Link::default()
                };
                let set = SetLink { link, previous: None, nodes: Vec::new() };
                self.apply(n, CommandKind::SetLink(set));
            }
        }
    }

    /// Resets the offset of the consumer group in a cluster with a copy. Only the owner may do that.
    fn reset_group(&mut self, n: usize) {
        let state = self.clusters[n].state().clone();
        let Some(topic) = state.topic_named(TOPIC).filter(|topic| topic.origin().is_some()) else {
            return;
        };
        let Some(known) = state.groups().iter().next() else { return };
        if moved_topic(&state, known).is_some() {
            return self.tally.add("reset-rejected-in-copy", 1);
        }
        let partition = self.rng.below(PARTITIONS.into()) as u32;
        let reset = Command::ResetOffsets(ResetOffsets {
            group: group(),
            offset: 0,
            above: 0,
            id: 0,
            after: None,
            keeps_dead_letters: false,
        });
        self.request(n, topic.log_id(partition), Request::Command(reset), |_, _| ());
    }

    /// Returns true if a cluster accepts records.
    pub(super) fn accepts_records(&self, n: usize) -> bool {
        let cluster = &self.clusters[n];
        cluster.is_running()
            && cluster.unchecked.is_none()
            && cluster.topic().is_some_and(quipu::cluster::command::Topic::accepts_records)
    }

    /// Checks that the topic has no two owners that can reach each other, and is not without an owner, for
    /// longer than stated.
    pub(super) fn check_number_of_owners(&mut self) {
        self.after(CHECK_US, Self::check_number_of_owners);
        let reachable: Vec<_> = (0..self.clusters.len())
            .filter(|n| self.clusters[*n].is_running() && !self.clusters[*n].is_isolated)
            .collect();
        let owners: Vec<_> =
            reachable.iter().copied().filter(|n| self.accepts_records(*n)).collect();
        let since = self.several_owners_since.take();
        if owners.len() > 1 {
            // The time starts again if one of them changes.
            let since = since.filter(|(known, _)| *known == owners);
            let (_, since_us) = since.unwrap_or((owners.clone(), self.time_us));
            assert!(
                self.time_us - since_us < OWNERS_US,
                "{owners:?} own the topic and can reach each other\n{}",
                self.describe()
            );
            self.tally.add("several-owners", 1);
            self.several_owners_since = Some((owners, since_us));
        }
        // A cluster that is down can be the owner. And if the connection breaks at the wrong moment, one of
        // them waits for the answer of the other one.
        let is_connected = reachable.len() == self.clusters.len();
        let is_idle = (0..self.clusters.len()).all(|n| {
            let is_waiting = !is_connected && self.is_unconfirmed(n);
            self.clusters[n].is_running() && !self.accepts_records(n) && !is_waiting
        });
        match is_idle {
            true => {
                let since_us = *self.no_owner_since.get_or_insert(self.time_us);
                assert!(
                    self.time_us - since_us < NO_OWNER_US,
                    "no cluster accepts records\n{}",
                    self.describe()
                );
            }
            false => self.no_owner_since = None,
        }
    }

    /// Returns true if a cluster has all records, but does not know whether the origin has given up the topic.
    fn is_unconfirmed(&self, n: usize) -> bool {
        let state = self.clusters[n].state();
        let is_copy = |topic: &quipu::cluster::command::Topic| {
            matches!(topic.role.state, Some(RoleState::Copy(_)))
        };
        let mut hand_overs = state.links().flat_map(|link| &link.hand_overs);
        hand_overs.any(|hand_over| hand_over.phase() == HandOverPhase::Confirming)
            && self.clusters[n].topic().is_some_and(is_copy)
    }
}
