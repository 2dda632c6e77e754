//! Decides what a restore makes of the topics, groups and users of its moment, and tells the
//! operator. No I/O.
//!
//! There are two kinds of differences from the cluster of that time:
//!
//! * A *loss* is something that the bucket should have, or that this cluster has no place for. The
//!   restore stops until the operator accepts losses.
//! * A *note* follows from the request or from the settings. For example, a drill calls no webhook.
//!
//! # Invariants
//! * A restore skips past the offsets of all earlier restores, so that two restores to the same
//!   time never assign the same offsets.

use std::collections::{BTreeMap, BTreeSet};

use quipu_api::convert::is_internal;
use quipu_engine::cluster::State;
use quipu_engine::cluster::bucket::{GroupPlace, Restore};
use quipu_engine::cluster::command::{Binding, Topic, TopicConfig, Topology};
use quipu_engine::group::subscription::{self, reads};
use quipu_engine::group::{Group, Mode, PRIORITY_INFIX, StoredGroup, TopicStartOffsets};
use quipu_engine::partition::{DueSkips, TRANSACTIONS_TOPIC};
use quipu_protocol::skips;
use quipu_protocol::types::text::{duration, time};
use quipu_protocol::types::{Id, LogId};

use super::source::Loss;
use crate::history::{Before, Moment, Rows};
use crate::is_uploaded;

/// The maximum number of names in one note.
const NAMES_MAX: usize = 10;

/// A restore, with the cluster that it comes from and the cluster that it goes to.
#[derive(Clone, Copy)]
pub(super) struct Outcome<'a> {
    pub(super) restore: &'a Restore,
    pub(super) moment: &'a Moment,
    /// The present metadata of this cluster.
    pub(super) state: &'a State,
}

impl Outcome<'_> {
    /// Returns the topics of the moment that the restore brings back, each with its new name.
    fn topics(&self) -> impl Iterator<Item = (&Topic, &str)> {
        self.restore
            .topics
            .iter()
            .filter_map(|target| Some((self.moment.metadata.topic(target.source)?, &*target.name)))
    }

    /// Returns true if the restore brings back the topic that had this name at the moment.
    fn restores(&self, name: &str) -> bool {
        let Some(topic) = self.moment.metadata.topic_named(name) else { return false };
        self.restore.topics.iter().any(|target| target.source == topic.id)
    }

    /// Returns true if the moment has a topic of this name, and the restore leaves it out.
    fn leaves_out(&self, name: &str) -> bool {
        self.moment.metadata.topic_named(name).is_some() && !self.restores(name)
    }

    /// Returns true if a restore of single topics has only some priorities of a queue. Each
    /// priority is a topic, which the application and its operator may not know.
    fn lacks_priorities(&self, queue: &Group) -> bool {
        let own: Vec<_> = self.moment.metadata.own_topics(queue).map(|it| &it.name).collect();
        if self.restore.is_whole || own.len() < 2 || !own.iter().any(|name| self.restores(name)) {
            return false;
        }
        let mut left_out = own.iter().filter(|name| self.leaves_out(name));
        left_out.any(|name| self.state.topic_named(name).is_none() || self.is_renamed())
    }

    /// Returns true if the topic in which a queue stores published records will not exist.
    fn lacks_inbox(&self, queue: &Group) -> bool {
        queue.has_inbox()
            && self.state.topic_named(&queue.name).is_none()
            && self.leaves_out(&queue.name)
    }

    fn is_renamed(&self) -> bool {
        self.topics().any(|(topic, name)| topic.name != name)
    }

    /// Returns true if the former cluster may still be running, so that this cluster must not call
    /// its webhooks.
    fn is_drill(&self) -> bool {
        !self.is_own_backup() && !self.restore.takes_over
    }

    /// Returns true if this cluster has owned the bucket before the restore.
    pub(super) fn is_own_backup(&self) -> bool {
        self.state.bucket().is_some_and(|bucket| bucket.lease.claim != Id::default())
    }

    /// Returns the groups of the moment that come back.
    fn groups(&self) -> impl Iterator<Item = &Group> {
        let is_renamed = self.is_renamed();
        self.moment.metadata.defined_groups().iter().map(|group| &**group).filter(move |group| {
            if group.mode() == Mode::Link || is_renamed {
                // `link_groups` has the groups of other clusters. A renamed topic has other
                // readers.
                return false;
            }
            if group.is_temporary() {
                // The queue belongs to a connection that has ended.
                return false;
            }
            let is_owner = self.moment.metadata.own_topic(group, &group.name).is_some();
            if is_owner && group.topics.len() == 1 && self.lacks_inbox(group) {
                // The queue ends with its topic, so that its application can declare both again.
                return false;
            }
            self.restore.is_whole || self.topics().any(|(topic, _)| reads(group, topic))
        })
    }

    /// Returns the groups of other clusters' links that come back, from the `newest` metadata in
    /// the bucket.
    ///
    /// DURABILITY: without its group, the first workers would free the records that a link has not
    /// copied. No link reads a drill, and a cluster that restores its own backup has these groups.
    fn link_groups<'a>(&self, newest: &'a State) -> impl Iterator<Item = &'a Group> {
        let is_wanted = self.restore.takes_over && !self.is_renamed();
        newest.defined_groups().iter().map(|group| &**group).filter(move |group| {
            let is_of_link = group.mode() == Mode::Link && !group.is_of_standby();
            is_wanted && is_of_link && self.state.groups().named(&group.name).is_none()
        })
    }

    /// Returns the groups for the command that ends the restore. The hidden topics must be
    /// complete. `newest` is the newest metadata in the bucket.
    pub(super) fn final_groups(&self, newest: &State) -> Vec<StoredGroup> {
        let mut hidden = BTreeMap::new();
        for topic in self.state.topics() {
            if let Some(restore) = &topic.restore {
                hidden.insert(restore.target.source, topic.id);
            }
        }
        let mut groups = Vec::new();
        for former in self.groups().chain(self.link_groups(newest)) {
            let mut group = former.definition(Some);
            if self.is_drill() {
                group.forget_webhook_secrets();
            }
            // A deleted group keeps its start in the topics that still exist. Without that start,
            // it would get the records from before its subscription.
            let is_deleted = self.state.groups().get(former.id).is_none();
            group.starts.retain(|start| is_deleted && self.state.topic(start.topic).is_some());
            for start in &former.starts {
                let Some(id) = hidden.get(&start.topic) else { continue };
                group.starts.push(TopicStartOffsets { topic: *id, ..start.clone() });
            }
            groups.push(group.into());
        }
        groups
    }

    /// Returns the skips for each partition of a topic that is restored as `name`. `last` is the
    /// newest state of the bucket.
    ///
    /// DURABILITY: an earlier restore may have continued the same records, and its topic may be
    /// gone again. So a restore passes the skips of every partition that either cluster has had.
    pub(super) fn skips(&self, source: &Topic, name: &str, last: Option<&Before>) -> Vec<DueSkips> {
        if name != source.name {
            // Nobody holds offsets of a topic with a new name.
            return Vec::new();
        }
        let in_bucket = last.map_or(0, |last| last.metadata.state.skips_max());
        let earlier = in_bucket.max(self.state.skips_max());
        let mut all = Vec::new();
        for (log, partition) in source.logs() {
            let archived_end = |rows: &Rows| Some(rows.get(&log)?.row.archive?.last.end_offset);
            let last_end = last.and_then(|last| archived_end(&last.rows)).unwrap_or(0);
            let dropped = last_end.saturating_sub(archived_end(&self.moment.rows).unwrap_or(0));
            let total = partition.skips.map_or(0, |due| due.total) + skips::needed_for(dropped);
            all.push(DueSkips { losses: 1, total: total.max(earlier + 1) });
        }
        all
    }

    /// Returns the exchanges and bindings of the moment that come back.
    pub(super) fn topology(&self) -> Topology {
        let mut topology = self.selected_topology();
        topology.bindings.retain(|binding| !self.stays_unbound(binding));
        topology
    }

    /// Returns true for a removed binding between two exchanges that still exist. It would also
    /// send records to queues that are not restored.
    fn stays_unbound(&self, binding: &Binding) -> bool {
        let present = self.state.exchanges();
        !self.restore.is_whole
            && binding.is_to_exchange
            && present.get(&binding.source).is_some()
            && present.get(&binding.destination).is_some()
            && !present.has_binding(binding)
    }

    /// Returns the exchanges and bindings of the moment that the request selects: all of them in a
    /// whole restore, and otherwise those that lead to restored queues.
    fn selected_topology(&self) -> Topology {
        // One bound queue without its topic would make an exchange refuse the records of all.
        let usable = self.groups().filter(|group| !self.lacks_inbox(group));
        let queues: BTreeSet<_> = usable.map(|group| &*group.name).collect();
        let mut all = self.moment.metadata.defined_exchanges().topology();
        if self.restore.is_whole {
            all.bindings
                .retain(|binding| binding.is_to_exchange || queues.contains(&*binding.destination));
            return all;
        }
        all.leading_to(&queues)
    }

    /// Returns the losses that need no look at the objects.
    pub(super) fn losses(&self) -> Vec<String> {
        let moment = self.moment;
        let mut losses = Vec::new();
        if moment.has_wrong_clocks {
            let loss =
                "the clocks of the cluster were wrong around that time, so records can be missing";
            losses.push(format!("all topics: {loss}"));
        }
        if let Some(known_ms) = moment.metadata_known_ms {
            losses.push(format!(
                "all topics and groups: the bucket lacks the changes of their settings after {}",
                time(known_ms)
            ));
        }
        for log in &moment.incomplete {
            let since_ms = moment.rows.get(log).map(|last| last.row.complete_ms);
            losses.push(describe(moment, *log, &Loss::NotUploaded(since_ms)));
        }
        for group in self.groups() {
            if self.state.place_of(group) == GroupPlace::Taken {
                losses.push(format!(
                    "group {}: another group has this name now, and reads other topics; to \
                     restore the group with its offsets, delete that other group",
                    group.name
                ));
            }
            for topic in self.topics_without_offsets(group) {
                losses.push(format!(
                    "group {}: its offsets in {topic} come back only with that topic, so it would \
                     repeat the records that it has processed there",
                    group.name
                ));
            }
        }
        for queue in moment.metadata.defined_groups().iter() {
            if self.lacks_priorities(queue) {
                let name = &queue.name;
                losses.push(format!(
                    "queue {name}: the records of its other priorities are in further topics; \
                     restore all of them with --topics '{name},{name}{PRIORITY_INFIX}*'"
                ));
            }
        }
        losses
    }

    /// Returns the present topics that a deleted group reads again after a restore of its other
    /// topics. The offsets of a group are in its topics, and were deleted with it.
    fn topics_without_offsets<'a>(&'a self, group: &'a Group) -> Vec<&'a str> {
        if self.restore.is_whole || self.state.groups().get(group.id).is_some() {
            return Vec::new();
        }
        let mut names = Vec::new();
        for topic in subscription::topics(&self.moment.metadata, group) {
            if !self.restores(&topic.name) && self.state.topic(topic.id).is_some() {
                names.push(&*topic.name);
            }
        }
        names
    }

    /// Returns the notes. `newest` is the newest metadata in the bucket, which has the users.
    pub(super) fn notes(&self, newest: &State, has_tls: bool) -> Vec<String> {
        let mut notes = Notes::default();
        self.note_topics(&mut notes);
        self.note_groups(&mut notes);
        self.note_exchanges(&mut notes);
        for group in self.link_groups(newest) {
            let text = "these groups keep records for the links of other clusters; create those \
                        links again, or delete the groups";
            notes.add(text, &group.name);
        }
        if let Some(peer) = &self.moment.metadata.pair().peer
            && !self.is_own_backup()
        {
            let text = "the bucket lacks a takeover that its cluster has never learned of; in that \
                        case, use the bucket of the other cluster of the pair";
            notes.add(text, &peer.name);
        }
        if self.restore.is_whole {
            let newest = if self.is_own_backup() { self.state } else { newest };
            let then = &self.moment.metadata;
            for link in then.links() {
                notes.add("links are not restored; create them again", &link.name);
            }
            for user in then.users().filter(|user| newest.user(&user.name).is_none()) {
                notes.add("users that were deleted after that time stay deleted", &user.name);
            }
            for user in newest.users() {
                if then.user(&user.name).is_none() {
                    let text = "these users were created after that time, and keep their access; \
                                after a break-in, check them with `quipu user list`";
                    notes.add(text, &user.name);
                }
                for entry in &user.identities {
                    let owner = self.state.owner_of_identity(entry);
                    if owner.is_some_and(|owner| owner.name != user.name) {
                        notes.add("these identities stay with their present users", entry);
                    }
                }
                if self.state.user(&user.name).is_some() {
                    notes.add("users that this cluster has already stay as they are", &user.name);
                } else if !has_tls {
                    notes.add(
                        "this cluster has no TLS, so everybody has full access, and these users \
                         have no effect yet",
                        &user.name,
                    );
                }
            }
        }
        notes.into_lines()
    }

    /// Adds a note for each way in which a restored topic differs from its source, and for the
    /// topics that the restore of a whole cluster leaves out.
    fn note_topics(&self, notes: &mut Notes) {
        let nodes = self.state.nodes().len();
        for (topic, name) in self.topics() {
            if !is_uploaded(topic) {
                notes.add(
                    "topics with remote.storage.enable=false or durability=memory have no backup, \
                     and are empty",
                    name,
                );
            }
            if topic.partitions[0].desired_replicas().len() > nodes {
                notes.add(
                    "these topics get fewer replicas, because this cluster has fewer nodes",
                    name,
                );
            }
            if !topic.accepts_records() {
                notes.add(
                    "these topics belonged to another cluster, and accept records here; their \
                     last transactions can be incomplete; for a link to copy them again, delete \
                     them first",
                    name,
                );
            }
            if topic.name != name {
                notes.add(
                    "renamed topics get no groups, and keep their records without a time limit",
                    name,
                );
                for group in self.state.groups().iter() {
                    if group.mode() != Mode::Link && subscription::reads_name(group, name) {
                        notes.add(
                            "these present groups match a new name, and can repeat its records",
                            &format!("{} in {name}", group.name),
                        );
                    }
                }
                if topic.config.is_kept_until_consumed {
                    notes.add(
                        "queues move old dead letters, delayed records and retries out of their \
                         topics, so these records can be missing under a new name",
                        name,
                    );
                }
            } else if let Some(age_ms) = topic.retention().ms
                && !self.restore.is_whole
            {
                let note = format!(
                    "retention goes on where it was at that time, and deletes the records of \
                     these topics at an age of {}",
                    duration(age_ms)
                );
                notes.add(&note, name);
            }
        }
        if self.restore.is_whole {
            for topic in self.moment.metadata.topics() {
                if is_internal(&topic.name) || topic.config.is_temporary {
                    continue;
                }
                if !self.restore.topics.iter().any(|target| target.source == topic.id) {
                    notes.add("these topics are left out", &topic.name);
                }
            }
        }
    }

    /// Adds the notes about restored groups: those that meet a present group, webhooks that a drill
    /// does not call, and queues whose time to live can drop restored records.
    fn note_groups(&self, notes: &mut Notes) {
        for former in self.groups() {
            let mut ttl_ms = former.settings().ttl_ms;
            match self.state.place_of(former) {
                // A name that another group has taken is a loss, which `losses` reports.
                GroupPlace::Free | GroupPlace::Taken => {}
                GroupPlace::Survived => {
                    notes.add(
                        "these groups still exist, so they keep their present settings",
                        &former.name,
                    );
                    ttl_ms = self
                        .state
                        .groups()
                        .get(former.id)
                        .map_or(0, |group| group.settings().ttl_ms);
                }
                GroupPlace::Unused(_) => {
                    notes.add(
                        "these groups replace newer groups of the same name, which have no topic \
                         to read",
                        &former.name,
                    );
                }
            }
            if self.lacks_inbox(former) {
                notes.add(
                    "these queues lack the topic of their name, so they get no bindings back",
                    &former.name,
                );
            }
            if former.settings().webhook.is_some() && self.is_drill() {
                notes.add("a drill calls no webhook, so these queues wait", &former.name);
            }
            // After the restore of a whole cluster, the time in between does not count.
            if ttl_ms > 0 && !self.restore.is_whole {
                notes.add(
                    &format!("these queues drop records that are older than {}", duration(ttl_ms)),
                    &former.name,
                );
            }
        }
    }

    /// Adds the notes about present exchanges that route records differently than at the moment.
    fn note_exchanges(&self, notes: &mut Notes) {
        let Topology { exchanges, bindings } = self.selected_topology();
        for former in &exchanges {
            let present = self.state.exchanges().get(&former.name);
            if present.is_some_and(|present| present.check_same(former).is_err()) {
                notes.add("these exchanges have other settings now, and keep them", &former.name);
            }
        }
        for binding in bindings.iter().filter(|binding| self.stays_unbound(binding)) {
            notes.add(
                "these exchanges still exist, so they are not bound to each other again",
                &format!("{} to {}", binding.source, binding.destination),
            );
        }
    }
}

/// The names that each note concerns.
#[derive(Default)]
struct Notes(BTreeMap<String, Vec<String>>);

impl Notes {
    fn add(&mut self, note: &str, name: &str) {
        self.0.entry(note.to_owned()).or_default().push(name.to_owned());
    }

    fn into_lines(self) -> Vec<String> {
        let mut lines = Vec::new();
        for (note, names) in self.0 {
            let shown = names[..names.len().min(NAMES_MAX)].join(", ");
            lines.push(match names.len().saturating_sub(NAMES_MAX) {
                0 => format!("{note}: {shown}"),
                more => format!("{note}: {shown} and {more} more"),
            });
        }
        lines
    }
}

/// Describes the loss of a log for the operator.
pub(super) fn describe(moment: &Moment, log: LogId, loss: &Loss) -> String {
    let name = moment.partition_name(log);
    if name.starts_with(TRANSACTIONS_TOPIC) {
        return format!(
            "transactions: the last ones can be incomplete, because of their coordinator {name}: \
             {loss}"
        );
    }
    format!("{name}: {loss}")
}

/// Returns the configuration of a restored topic.
pub(super) fn config_of(source: &Topic, name: &str) -> TopicConfig {
    if name == source.name {
        return source.config;
    }
    // DURABILITY: a renamed topic has no groups, and its records may be old. Retention would empty
    // it at once.
    TopicConfig {
        retention_ms: None,
        is_kept_until_consumed: false,
        needs_subscribers: false,
        is_local: false,
        ..source.config
    }
}

/// Returns the time from which on the records of a restored topic have not aged.
///
/// DURABILITY: no consumer could read the records between the time of the restore and its end. If
/// that period counted, retention could empty the topic at once. Earlier periods that did not count
/// in the former cluster are added.
pub(super) fn downtime_start_ms(moment: &Moment, source: &Topic) -> i64 {
    let age_ms = source.retention().ms.unwrap_or(0);
    let timeline = moment.metadata.timeline();
    let mut time_ms = moment.time_ms;
    if let Some(last_ms) = timeline.last_ms
        && !timeline.is_continued_by(time_ms)
    {
        // The moment lies in an outage, which the cluster recorded only afterwards.
        time_ms = time_ms.min(last_ms);
    }
    source.time_before(timeline, time_ms, age_ms).saturating_add_unsigned(age_ms)
}
