//! The tasks of links: copies, roles, new topics and hand-overs.

use bytes::Bytes;
use quipu::cluster::command::{
    ChangeRoles, CommandKind, CreateMirror, CreateTopic, HandOver, Id, Link, RemoteCluster,
    RoleChange, RoleState, SetHandOver, SetOriginGroups, TopicConfig, log_of,
};
use quipu::link::rules::{
    Counterpart, command_for, counterpart, describe_topic, has_all_seals, is_own_group,
    next_command, origin_of, release, request_of, role_of, sealed_topics, selected, step_of,
    yields,
};
use quipu::partition::{
    Command, CopyStart, LogEnd, Mirror, OriginPosition, Request, Response, copy_start,
    copy_start_at, decode_entry, encode_header, has_position,
};
use quipu::proto::v1;
use quipu::storage::{Access, Entry, LogReader};
use quipu::types::LogId;
use uuid::Uuid;

use super::{PARTITIONS, World, new_id, placements};

const COPY_BYTES: usize = 2 * 1024;
/// Time after which a hand-over is aborted, and after which the origin continues by itself.
const HAND_OVER_US: u64 = 6_000_000;
const SEAL_US: u64 = 8_000_000;

/// Time after which a difference is regarded as permanent.
const DIVERGED_US: u64 = 5_000_000;

/// A copy of a partition.
#[derive(Debug, Clone, Copy)]
struct Job {
    /// The cluster and its partition.
    to: usize,
    partition: u32,
    log: LogId,
    role_version: u64,
    /// The origin and its log.
    from: usize,
    origin: LogId,
}

/// The response of an origin.
enum Pulled {
    Entries(OriginPosition, Vec<(Bytes, Bytes)>),
    Start(CopyStart),
    Diverged,
}

impl World {
    pub(super) fn start_tasks(&mut self, n: usize) {
        self.create_replicas(n);
        self.follow_clusters(n);
        self.apply_roles(n);
        self.continue_hand_over(n);
        (0..PARTITIONS).for_each(|partition| self.copy(n, partition));
    }

    pub(super) fn cluster_named(&self, id: Id) -> usize {
        self.clusters.iter().position(|cluster| cluster.id == id).expect("the cluster exists")
    }

    /// Copies the next entries of a partition.
    fn copy(&mut self, to: usize, partition: u32) {
        let next_us = self.delay(self.plan.delay_us + 10_000);
        self.after(next_us, move |world| world.copy(to, partition));
        let state = self.known_state(to);
        let Some(topic) = state.topic_named(super::TOPIC) else { return };
        let Some(origin) = topic.origin().filter(|_| state.link_of(topic).is_some()) else {
            return;
        };
        let job = Job {
            to,
            partition,
            log: topic.log_id(partition),
            role_version: topic.role.version,
            from: self.cluster_named(origin.remote.cluster),
            origin: log_of(origin.remote.topic, partition),
        };
        self.request(to, job.log, Request::OriginPosition, move |world, response| {
            let Response::OriginPosition(position) = response else { return };
            let Some((reader, ..)) = world.clusters[job.to].led(job.log) else { return };
            let position = position.filter(|position| position.log == job.origin);
            let log_end = reader.log_end_offset();
            let end =
                (position.is_none() && log_end > 0).then(|| LogEnd::at(&reader, log_end).unwrap());
            world.send(job.to, job.from, move |world| world.pull(job, position, end));
        });
    }

    /// Reads from the log of the origin.
    fn pull(&mut self, job: Job, position: Option<OriginPosition>, end: Option<LogEnd>) {
        let Some((reader, last_index, replica)) = self.clusters[job.from].led(job.origin) else {
            return;
        };
        let pulled = match (position, end) {
            (Some(after), _) => {
                let access = Access::Blocking;
                let next_index = after.tip.index + 1;
                match has_position(&reader, job.origin, after, last_index, access).unwrap() {
                    false => Pulled::Diverged,
                    true if next_index > last_index => return,
                    true => Pulled::Entries(after, read(&reader, next_index, last_index)),
                }
            }
            (None, Some(end)) => {
                let topic = self.clusters[job.from].topic().expect("the origin has the topic");
                let role = replica.state().role();
                if role.version < role_of(topic).version {
                    return;
                }
                let has_continued = role.has_continued(job.log, end.offset);
                let start = copy_start_at(&reader, job.origin, &end, last_index, has_continued);
                let start = start.unwrap();
                start.map_or(Pulled::Diverged, Pulled::Start)
            }
            (None, None) => {
                let start = copy_start(&reader, job.origin).unwrap();
                Pulled::Start(start.expect("the log has a checkpoint"))
            }
        };
        self.send(job.from, job.to, move |world| world.receive(job, pulled));
    }

    fn receive(&mut self, job: Job, pulled: Pulled) {
        let request = match pulled {
            Pulled::Diverged => return self.note_diverged(job),
            Pulled::Entries(after, entries) => {
                let entries = entries.into_iter();
                let entries = entries.map(|(header, bytes)| decode_entry(&header, bytes).unwrap());
                Request::Copy { after, entries: entries.collect() }
            }
            Pulled::Start(start) => {
                if start.position.tip.end_offset > 0 {
                    self.tally.add("copy-continued-in-place", 1);
                }
                let start = CopyStart { role_version: job.role_version, ..start };
                Request::StartCopy(start.check().unwrap())
            }
        };
        self.request_repeatedly(job.to, job.log, request, move |world, response| {
            if response == Response::Copied {
                world.tally.add("copied", 1);
                world.diverged.remove(&(job.to, job.partition));
            }
        });
    }

    fn note_diverged(&mut self, job: Job) {
        let topic = self.clusters[job.to].topic().expect("the cluster has the topic");
        if topic.role.version > job.role_version {
            // The role has changed again.
            return;
        }
        self.tally.add("diverged", 1);
        self.diverged.entry((job.to, job.partition)).or_insert(self.time_us);
    }

    /// Returns true if a partition has other records than its origin. The origin can say so for a short
    /// time although it is wrong, while it takes over.
    /// Without force, copies must be complete.
    pub(super) fn has_diverged(&self, n: usize, partition: u32) -> bool {
        let since = self.diverged.get(&(n, partition));
        self.plan.has_forced && since.is_some_and(|since| self.time_us - since > DIVERGED_US)
    }

    /// Changes the roles of partitions as the metadata specifies.
    fn apply_roles(&mut self, n: usize) {
        let next_us = self.delay(20_000);
        self.after(next_us, move |world| world.apply_roles(n));
        let state = self.known_state(n);
        let topic = state.topic_named(super::TOPIC).filter(|topic| topic.role.version > 0);
        let Some(topic) = topic else { return };
        let set = role_of(topic);
        for log in (0..PARTITIONS).map(|partition| topic.log_id(partition)) {
            let delay_us = self.delay(200);
            self.after(delay_us, move |world| {
                let running = world.clusters[n].node.running.as_ref();
                let replica = running.and_then(|running| running.shard.machine(log));
                if replica.is_some_and(|replica| replica.state().role().version < set.version) {
                    let request = Request::Command(Command::SetRole(set));
                    world.request_repeatedly(n, log, request, |_, _| ());
                }
            });
        }
    }

    /// Asks another cluster for its topics. It remembers this one.
    pub(super) fn describe_cluster(
        &mut self,
        n: usize,
        from: usize,
        action: impl FnOnce(&mut Self, Vec<v1::OriginTopic>) + 'static,
    ) {
        self.send(n, from, move |world| {
            world.introduce(from, n);
            let state = world.clusters[from].state();
            let topics = state.topics().map(describe_topic).collect();
            let partners: Vec<_> = state.clusters().map(|other| other.id).collect();
            world.send(from, n, move |world| {
                for partner in partners {
                    let partner = world.cluster_named(partner);
                    world.introduce(n, partner);
                }
                action(world, topics);
            });
        });
    }

    /// Stores the cluster `other` in the metadata of `n`.
    fn introduce(&mut self, n: usize, other: usize) {
        let id = self.clusters[other].id;
        if n != other && self.clusters[n].state().cluster(id).is_none() {
            let servers = vec![format!("cluster-{other}")];
            self.apply(n, CommandKind::SetCluster(RemoteCluster { id, servers }));
        }
    }

    /// Asks the other clusters after a start whether they have taken over the topic.
    pub(super) fn check_owners(&mut self, n: usize) {
        let incarnation = self.clusters[n].node.incarnation;
        let others: Vec<_> = self.clusters[n].state().clusters().map(|other| other.id).collect();
        let count = others.len();
        self.clusters[n].unchecked = Some(count);
        for other in others {
            let other = self.cluster_named(other);
            self.describe_cluster(n, other, move |world, topics| {
                if world.clusters[n].node.incarnation == incarnation {
                    world.yield_topics(n, other, &topics);
                    let unchecked = &mut world.clusters[n].unchecked;
                    *unchecked = unchecked.and_then(|count| count.checked_sub(1));
                    world.confirm_ownership(n);
                }
            });
        }
        self.confirm_ownership(n);
        self.after(3_000_000, move |world| {
            if world.clusters[n].node.incarnation == incarnation {
                world.clusters[n].unchecked = Some(0);
                world.confirm_ownership(n);
            }
        });
    }

    fn confirm_ownership(&mut self, n: usize) {
        let cluster = &mut self.clusters[n];
        if cluster.unchecked == Some(0) {
            cluster.unchecked = None;
            // The node has the newest metadata now.
            cluster.states.drain(..cluster.states.len() - 1);
        }
    }

    /// Gives up topics that another cluster has taken over.
    fn yield_topics(&mut self, n: usize, other: usize, topics: &[v1::OriginTopic]) {
        let cluster = &self.clusters[n];
        let changes = yields(cluster.state(), cluster.id, self.clusters[other].id, topics);
        for change in changes {
            let command = ChangeRoles { changes: vec![change], cluster: None };
            let is_done = self.apply(n, CommandKind::ChangeRoles(command));
            self.tally.add("topic-yielded", u64::from(is_done));
        }
    }

    /// Compares a cluster with all others that it knows. Creates the topic of the origin, or makes a moved
    /// topic a copy.
    fn follow_clusters(&mut self, n: usize) {
        let next_us = self.delay(500_000);
        self.after(next_us, move |world| world.follow_clusters(n));
        self.create_replicas(n);
        let state = self.clusters[n].state().clone();
        for other in state.clusters() {
            let id = other.id;
            let other = self.cluster_named(id);
            self.describe_cluster(n, other, move |world, topics| {
                world.yield_topics(n, other, &topics);
                let state = world.known_state(n);
                for link in state.links().filter(|link| link.cluster == id) {
                    world.follow_link(n, link, &topics);
                }
            });
        }
    }

    fn follow_link(&mut self, n: usize, link: &Link, topics: &[v1::OriginTopic]) {
        let state = self.known_state(n);
        for topic in selected(link, topics) {
            let command = match counterpart(&state, link, topic) {
                Counterpart::None => CommandKind::CreateMirror(CreateMirror {
                    topic: CreateTopic {
                        id: new_id(&mut self.rng),
                        name: topic.name.clone(),
                        config: TopicConfig::default(),
                        partitions: placements(),
                        ..CreateTopic::default()
                    },
                    origin: origin_of(link, topic, TopicConfig::default()),
                    owner_epoch: topic.owner_epoch,
                    root: Uuid::try_parse(&topic.root_id).unwrap().into(),
                    additions: Vec::new(),
                }),
                Counterpart::Follower(change) => {
                    let changes: Vec<RoleChange> = vec![change];
                    CommandKind::ChangeRoles(ChangeRoles { changes, cluster: None })
                }
                Counterpart::Copy(_) | Counterpart::Other => continue,
            };
            self.propose(n, command);
        }
    }

    /// Sends a command to the metadata leader of the same cluster.
    pub(super) fn propose(&mut self, n: usize, command: CommandKind) {
        let is_late = self.rng.chance(self.plan.repeated) && !self.are_faults_over;
        let delay_us = self.delay(if is_late { 3_000_000 } else { 2_000 });
        self.after(delay_us, move |world| {
            let name = command_name(&command);
            let is_done = world.apply(n, command);
            if is_done && name == "role-changed" {
                world.diverged.retain(|(of, _), _| *of != n);
            }
            world.tally.add(name, u64::from(is_done));
        });
    }

    /// Takes the next step of the hand-overs to a cluster, and ends those from it that take too long.
    fn continue_hand_over(&mut self, n: usize) {
        let next_us = self.delay(100_000);
        self.after(next_us, move |world| world.continue_hand_over(n));
        if self.clusters[n].node.running.is_none() {
            return;
        }
        let state = self.clusters[n].state().clone();
        let sealed: Vec<_> = sealed_topics(&state).collect();
        let time_us = self.time_us;
        self.clusters[n].sealed.retain(|seal, _| sealed.contains(seal));
        for (topic, token) in sealed {
            let since = *self.clusters[n].sealed.entry((topic, token)).or_insert(time_us);
            if time_us - since > SEAL_US {
                self.propose(n, release(topic, token));
                self.tally.add("seal-released", 1);
            }
        }
        for link in state.links() {
            for hand_over in link.hand_overs.clone() {
                self.advance(n, link.clone(), hand_over);
            }
        }
    }

    fn advance(&mut self, n: usize, link: Link, hand_over: HandOver) {
        let time_us = self.time_us;
        self.clusters[n].started.entry(hand_over.clone()).or_insert(time_us);
        // The time limit also ends a hand-over if the origin does not answer.
        self.decide(n, &link, &hand_over, None);
        let from = self.cluster_named(link.cluster);
        let cluster = self.clusters[n].id.uuid();
        let request = request_of(&hand_over, step_of(&hand_over), cluster, &self.known_state(n));
        let repeated = request.clone();
        if self.rng.chance(self.plan.repeated) && !self.are_faults_over {
            let delay_us = self.rng.between(1, 30_000_000);
            self.after(delay_us, move |world| {
                world.respond_to_hand_over(from, &repeated);
            });
        }
        self.send(n, from, move |world| {
            let accepted = world.respond_to_hand_over(from, &request);
            world.send(from, n, move |world| world.decide(n, &link, &hand_over, accepted));
        });
    }

    /// Executes the request of another cluster. Returns true if it was accepted.
    fn respond_to_hand_over(&mut self, n: usize, request: &v1::HandOverRequest) -> Option<bool> {
        match command_for(self.clusters[n].state(), request).ok()? {
            Some(command) => Some(self.apply(n, command)),
            None => Some(true),
        }
    }

    fn decide(&mut self, n: usize, link: &Link, hand_over: &HandOver, accepted: Option<bool>) {
        let from = self.cluster_named(link.cluster);
        let state = self.clusters[from].state();
        let groups = state.groups().iter().filter(|group| is_own_group(state, group));
        let groups: Vec<_> = groups.map(|group| group.definition(false)).collect();
        let cluster = &self.clusters[n];
        let copied_seal = |log| cluster.led(log)?.2.state().mirror()?.state().role().seal;
        let has_all = has_all_seals(cluster.state(), hand_over, copied_seal);
        let started = cluster.started.get(hand_over).copied();
        let is_late = started.is_some_and(|started| self.time_us - started > HAND_OVER_US);
        if has_all && accepted == Some(true) {
            let set = SetOriginGroups { link: link.name.clone(), groups };
            self.apply(n, CommandKind::SetOriginGroups(set));
        }
        if let Some(command) = next_command(link, hand_over, accepted, has_all, is_late) {
            self.propose(n, command);
        }
    }

    /// Returns true if no hand-over is in progress, one cluster owns the topic, and the copies are complete
    /// or have diverged.
    pub(super) fn is_settled(&self) -> bool {
        let is_idle =
            |n: &usize| self.clusters[*n].state().links().all(|link| link.hand_overs.is_empty());
        self.clusters.iter().all(|cluster| cluster.unchecked.is_none())
            && (0..self.clusters.len()).all(|n| is_idle(&n) && self.is_copied(n))
            && (0..self.clusters.len()).filter(|n| self.accepts_records(*n)).count() == 1
            && self.clients.iter().all(super::Client::has_finished)
    }

    /// Returns true if a cluster has given up the topic, and has no link to the new owner. Or if it has never
    /// had the topic, and has only links to copies, which it does not copy.
    pub(super) fn is_cut_off(&self, n: usize) -> bool {
        let mut links = self.clusters[n].state().links();
        let Some(topic) = self.clusters[n].topic() else {
            return links.all(|link| {
                let origin = self.clusters[self.cluster_named(link.cluster)].topic();
                origin.is_some_and(|topic| topic.origin().is_some())
            });
        };
        let Some(RoleState::Moved(owner)) = topic.role.state else { return false };
        links.all(|link| link.cluster != owner.cluster)
    }

    fn is_copied(&self, n: usize) -> bool {
        let Some(topic) = self.clusters[n].topic() else { return self.is_cut_off(n) };
        let Some(origin) = topic.origin() else {
            return topic.accepts_records() || self.is_cut_off(n);
        };
        let from = &self.clusters[self.cluster_named(origin.remote.cluster)];
        // The copy will follow the new owner.
        if from.topic().is_some_and(|topic| matches!(topic.role.state, Some(RoleState::Moved(_)))) {
            return false;
        }
        (0..PARTITIONS).all(|partition| {
            let Some((_, _, replica)) = self.clusters[n].led(topic.log_id(partition)) else {
                return false;
            };
            let copied = log_of(origin.remote.topic, partition);
            let Some((_, last_index, _)) = from.led(copied) else { return false };
            let position = replica.state().mirror().map(Mirror::position);
            let is_complete = |position: OriginPosition| {
                (position.log, position.tip.index) == (copied, last_index)
            };
            self.has_diverged(n, partition) || position.is_some_and(is_complete)
        })
    }
}

/// Reads entries and encodes them for another cluster.
fn read(reader: &LogReader, first_index: u64, last_index: u64) -> Vec<(Bytes, Bytes)> {
    let mut entries = Vec::new();
    reader.read(first_index, last_index, COPY_BYTES, Access::Blocking, &mut entries).unwrap();
    entries.into_iter().map(|entry: Entry| (encode_header(&entry.header), entry.payload)).collect()
}

fn command_name(command: &CommandKind) -> &'static str {
    use quipu::cluster::command::HandOverPhase;
    match command {
        CommandKind::OpenMirrors(open) if open.is_forced => "promoted-by-force",
        CommandKind::OpenMirrors(_) => "promoted",
        CommandKind::ChangeRoles(_) => "role-changed",
        CommandKind::CreateMirror(_) => "mirror-created",
        CommandKind::SetHandOver(SetHandOver { after: Some(after), .. }) => match after.phase() {
            HandOverPhase::Sealing => "promotion-started",
            HandOverPhase::Confirming => "promotion-ready",
        },
        CommandKind::SetHandOver(_) => "promotion-aborted",
        _ => "operated",
    }
}
