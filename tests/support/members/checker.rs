//! Checks the history of a group.
//!
//! A reset starts a new phase of its partition: positions may decrease, and records are delivered
//! again. The phase starts at some time between the request and the response. Events in between can
//! belong to either phase, and are only violations if they violate a rule in both.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::history::{Event, EventKind, FinalOffset, Owner};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// A record was skipped within a generation.
    Skip,
    /// A record was delivered twice within a generation.
    Order,
    /// A committed offset was lost.
    Regress,
    /// A commit was accepted after a later generation had started.
    Zombie,
    /// Two members owned a partition in the same generation.
    TwoOwners,
    /// A partition was reassigned although its owner was not asked to release it.
    NotRevoked,
    /// A partition had no owner for too long.
    NoOwner,
    /// The committed offset is above a record that was not delivered.
    GroupSkip,
    /// A member continued at its old position after another owner or a reset.
    WrongResume,
    /// A record was never delivered.
    Undelivered,
    /// The group did not commit the end of a partition.
    NotCommitted,
}

#[derive(Debug, Clone)]
pub struct Violation {
    pub rule: Rule,
    /// The index of the event.
    pub event: usize,
    pub reason: String,
}

/// The violations and statistics of a history.
#[derive(Debug, Default)]
pub struct Report {
    pub violations: Vec<Violation>,
    pub assigned: u64,
    pub resumed: u64,
    pub accepted: u64,
    pub rejected: u64,
    pub resets: u64,
    pub faults: u64,
    pub delivered: u64,
    /// Records that were delivered again, also because of resets.
    pub redelivered: u64,
    /// The longest time without an owner, in total and since the last fault.
    pub without_owner: Duration,
    pub without_owner_after_fault: Duration,
}

impl Report {
    pub fn violated_rules(&self) -> Vec<Rule> {
        let mut rules: Vec<_> = self.violations.iter().map(|violation| violation.rule).collect();
        rules.sort();
        rules.dedup();
        rules
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { assigned, resumed, accepted, rejected, resets, faults, .. } = self;
        write!(f, "{assigned} assignments ({resumed} resumed), {accepted} commits accepted, ")?;
        write!(f, "{rejected} rejected, {resets} resets, {faults} faults, ")?;
        write!(f, "{} deliveries ({} repeated), ", self.delivered, self.redelivered)?;
        write!(f, "longest time without owner {:?}, ", self.without_owner)?;
        write!(f, "{:?} after the last fault", self.without_owner_after_fault)?;
        let mut shown = self.violations.iter().take(20);
        shown.try_for_each(|Violation { rule, event, reason }| {
            write!(f, "\nevent {event} violates {rule:?}: {reason}")
        })
    }
}

/// Offsets as disjoint ranges.
#[derive(Debug, Clone, Default)]
struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    /// Adds a range. Returns the number of offsets that already existed.
    fn add(&mut self, from: u64, to: u64) -> u64 {
        let (mut low, mut high, mut known) = (from, to, 0);
        let touching = self.0.range(..=to).rev().take_while(|(_, end)| **end >= from);
        let touching: Vec<_> = touching.map(|(start, end)| (*start, *end)).collect();
        for (start, end) in touching {
            known += end.min(to).saturating_sub(start.max(from));
            (low, high) = (low.min(start), high.max(end));
            self.0.remove(&start);
        }
        self.0.insert(low, high);
        known
    }

    fn contains(&self, from: u64, to: u64) -> bool {
        let before = self.0.range(..=from).next_back();
        from >= to || before.is_some_and(|(_, end)| *end >= to)
    }
}

/// The phases to which an event can belong, inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Phases {
    first: usize,
    last: usize,
}

impl Phases {
    fn is_certain(self) -> bool {
        self.first == self.last
    }
}

#[derive(Debug, Clone, Copy)]
struct Assignment {
    member: u64,
    event: usize,
    next_offset: u64,
    phases: Phases,
}

#[derive(Debug, Clone, Copy)]
struct Commit {
    owner: Owner,
    offset: u64,
    phases: Phases,
    /// The latest generation and the committed offset when the commit was sent.
    latest_generation: u64,
    committed: u64,
}

#[derive(Debug)]
struct Partition {
    /// The start offset of each phase, and the records that were delivered in it.
    phases: Vec<(u64, Ranges)>,
    /// The last phase that has started for certain.
    certain_phase: usize,
    /// The events of the request and the response of each reset.
    resets: Vec<(usize, Option<usize>)>,
    delivered: Ranges,
    assignments: BTreeMap<u64, Assignment>,
    /// The next offset of each generation, and whether a record was delivered.
    expected: BTreeMap<u64, (u64, bool)>,
    accepted: Vec<Commit>,
    /// The highest offset that was committed for certain in each phase.
    committed: BTreeMap<usize, u64>,
    owner: Option<Owner>,
    revoked: Option<Owner>,
    without_owner_since: Option<Duration>,
}

impl Partition {
    fn new() -> Self {
        Self {
            phases: vec![(0, Ranges::default())],
            certain_phase: 0,
            resets: Vec::new(),
            delivered: Ranges::default(),
            assignments: BTreeMap::new(),
            expected: BTreeMap::new(),
            accepted: Vec::new(),
            committed: BTreeMap::new(),
            owner: None,
            revoked: None,
            without_owner_since: None,
        }
    }

    /// Returns the phases to which an event can belong now.
    fn phases(&self) -> Phases {
        Phases { first: self.certain_phase, last: self.phases.len() - 1 }
    }

    fn latest_generation(&self) -> u64 {
        self.assignments.last_key_value().map_or(0, |(generation, _)| *generation)
    }

    /// Returns the offset that was committed for certain, or 0 during a reset.
    fn committed(&self) -> u64 {
        let phases = self.phases();
        let committed = self.committed.get(&phases.last).copied().unwrap_or(0);
        if phases.is_certain() { committed } else { 0 }
    }

    fn remove_owner(&mut self, at: Duration) {
        self.owner = None;
        self.without_owner_since = Some(at);
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub partitions: u32,
    /// The time limit for partitions without an owner after a fault.
    pub without_owner_max: Duration,
}

/// Checks a history. `last` has the committed offsets after the group had time to read everything.
pub fn check(events: &[Event], last: &[FinalOffset], limits: Limits) -> Report {
    let mut checker = Checker {
        limits,
        report: Report::default(),
        partitions: (0..limits.partitions).map(|_| Partition::new()).collect(),
        commits: BTreeMap::new(),
        fetches: BTreeMap::new(),
        members: BTreeMap::new(),
        last_fault: Duration::ZERO,
        event: 0,
        at: Duration::ZERO,
    };
    for (n, event) in events.iter().enumerate() {
        checker.event = n;
        checker.at = event.at;
        checker.handle(&event.kind);
    }
    checker.finish(last);
    checker.report
}

struct Checker {
    limits: Limits,
    report: Report,
    partitions: Vec<Partition>,
    commits: BTreeMap<u64, Commit>,
    /// The committed offset of each partition when a fetch was sent.
    fetches: BTreeMap<u64, Vec<(Phases, u64)>>,
    /// The event by which each member joined, and whether it is still a member.
    members: BTreeMap<u64, (usize, bool)>,
    last_fault: Duration,
    event: usize,
    at: Duration,
}

impl Checker {
    fn violation(&mut self, rule: Rule, reason: String) {
        self.report.violations.push(Violation { rule, event: self.event, reason });
    }

    fn partition(&mut self, partition: u32) -> &mut Partition {
        &mut self.partitions[partition as usize]
    }

    fn handle(&mut self, kind: &EventKind) {
        match *kind {
            EventKind::Joined { member } => self.join(member),
            EventKind::Left { member } => self.leave(member),
            EventKind::Assigned { owner, next_offset, resumed } => {
                self.assign(owner, next_offset, resumed);
            }
            EventKind::Delivered { owner, from, to } => self.deliver(owner, from, to),
            EventKind::Revoked(owner) => self.partition(owner.partition).revoked = Some(owner),
            EventKind::Released(owner) => self.release(owner),
            EventKind::Lost { owner, is_reassigned } => {
                if is_reassigned && self.partition(owner.partition).revoked != Some(owner) {
                    self.violation(Rule::NotRevoked, format!("{owner:?} lost the partition"));
                }
                self.release(owner);
            }
            EventKind::CommitSent { id, owner, offset } => self.send_commit(id, owner, offset),
            EventKind::CommitAccepted { id } => self.accept_commit(id),
            EventKind::CommitRejected { .. } => self.report.rejected += 1,
            EventKind::FetchSent { id } => {
                let committed = self.partitions.iter().map(|p| (p.phases(), p.committed()));
                self.fetches.insert(id, committed.collect());
            }
            EventKind::Fetched { id, partition, offset } => self.fetch(id, partition, offset),
            EventKind::ResetSent { partition, to } => {
                let event = self.event;
                let partition = self.partition(partition);
                partition.phases.push((to, Ranges::default()));
                partition.resets.push((event, None));
            }
            EventKind::ResetDone { partition } => {
                let event = self.event;
                let partition = self.partition(partition);
                partition.certain_phase = partition.phases.len() - 1;
                partition.resets.last_mut().expect("the reset was sent").1 = Some(event);
                self.report.resets += 1;
            }
            EventKind::Fault(_) => {
                self.last_fault = self.at;
                self.report.faults += 1;
            }
        }
    }

    fn has_members(&self) -> bool {
        self.members.values().any(|(_, is_member)| *is_member)
    }

    fn join(&mut self, member: u64) {
        let at = self.at;
        if !self.has_members() {
            self.last_fault = at;
            let free = self.partitions.iter_mut().filter(|partition| partition.owner.is_none());
            free.for_each(|partition| partition.without_owner_since = Some(at));
        }
        self.members.insert(member, (self.event, true));
    }

    fn leave(&mut self, member: u64) {
        let at = self.at;
        self.last_fault = at;
        if let Some((_, is_member)) = self.members.get_mut(&member) {
            *is_member = false;
        }
        let is_owner = |partition: &&mut Partition| {
            partition.owner.is_some_and(|owner| owner.member == member)
        };
        self.partitions.iter_mut().filter(is_owner).for_each(|owned| owned.remove_owner(at));
    }

    fn release(&mut self, owner: Owner) {
        let at = self.at;
        let partition = self.partition(owner.partition);
        if partition.owner == Some(owner) {
            partition.remove_owner(at);
        }
    }

    fn assign(&mut self, owner: Owner, next_offset: u64, resumed: Option<u64>) {
        let Owner { member, partition, generation } = owner;
        self.report.assigned += 1;
        self.check_time_without_owner(partition);
        let other =
            self.partition(partition).assignments.get(&generation).map(|other| other.member);
        // A Kafka member that repeats a lost request to join gets the same assignment.
        if let Some(other) = other.filter(|other| *other != member) {
            self.violation(Rule::TwoOwners, format!("{owner:?} and member {other}"));
        }
        if let Some(before) = resumed {
            self.report.resumed += 1;
            self.check_resume(owner, before);
        }
        let event = self.event;
        let partition = self.partition(partition);
        partition.owner = Some(owner);
        partition.without_owner_since = None;
        partition.expected.insert(generation, (next_offset, false));
        let assignment = Assignment { member, event, next_offset, phases: partition.phases() };
        partition.assignments.insert(generation, assignment);
        let mut accepted = partition.accepted.iter();
        let lost = accepted.find(|commit| is_commit_lost(generation, &assignment, commit));
        if let Some(Commit { owner: before, offset, .. }) = lost.copied() {
            let reason =
                format!("{owner:?} starts at {next_offset}, {before:?} committed {offset}");
            self.violation(Rule::Regress, reason);
        }
    }

    fn check_time_without_owner(&mut self, partition: u32) {
        let (at, last_fault) = (self.at, self.last_fault);
        let Some(since) = self.partition(partition).without_owner_since.take() else { return };
        let after_fault = at - since.max(last_fault).min(at);
        let report = &mut self.report;
        report.without_owner = report.without_owner.max(at - since);
        report.without_owner_after_fault = report.without_owner_after_fault.max(after_fault);
        if after_fault > self.limits.without_owner_max {
            let reason = format!("partition {partition} had no owner for {after_fault:?}");
            self.violation(Rule::NoOwner, reason);
        }
    }

    fn check_resume(&mut self, owner: Owner, before: u64) {
        let Owner { member, partition, generation } = owner;
        let joined = self.members.get(&member).map_or(0, |(event, _)| *event);
        let partition = self.partition(partition);
        let other = partition.assignments.range(before + 1..generation.max(before + 1)).next();
        let assigned = partition.assignments.get(&before).map_or(0, |before| before.event);
        let is_between = |(sent, done): &&(usize, Option<usize>)| {
            *sent > assigned && done.is_some_and(|done| done < joined)
        };
        let cause = match (other, partition.resets.iter().find(is_between)) {
            (Some((other, _)), _) => format!("another owner in generation {other}"),
            (None, Some((reset, _))) => format!("the reset by event {reset}"),
            (None, None) => return,
        };
        let reason = format!("{owner:?} resumes generation {before} after {cause}");
        self.violation(Rule::WrongResume, reason);
    }

    fn deliver(&mut self, owner: Owner, from: u64, to: u64) {
        let partition = self.partition(owner.partition);
        let phases = partition.phases();
        let expected = partition.expected.get(&owner.generation).copied().unwrap_or((from, true));
        partition.expected.insert(owner.generation, (to, true));
        for (_, delivered) in &mut partition.phases[phases.first..] {
            delivered.add(from, to);
        }
        let repeated = partition.delivered.add(from, to);
        self.report.delivered += to - from;
        self.report.redelivered += repeated;
        let (next, has_records) = expected;
        let reason = format!("{owner:?} received {from}..{to}, expected {next}");
        if from > next {
            self.violation(Rule::Skip, reason);
        } else if to <= next || (has_records && from < next) {
            self.violation(Rule::Order, reason);
        }
    }

    fn send_commit(&mut self, id: u64, owner: Owner, offset: u64) {
        let partition = self.partition(owner.partition);
        let commit = Commit {
            owner,
            offset,
            phases: partition.phases(),
            latest_generation: partition.latest_generation(),
            committed: partition.committed(),
        };
        self.commits.insert(id, commit);
    }

    fn accept_commit(&mut self, id: u64) {
        self.report.accepted += 1;
        let mut commit = self.commits[&id];
        let Commit { owner, offset, latest_generation, committed, .. } = commit;
        let partition = self.partition(owner.partition);
        commit.phases.last = partition.phases().last;
        let phases = commit.phases;
        if phases.is_certain() {
            let max = partition.committed.entry(phases.last).or_default();
            *max = offset.max(*max);
        }
        partition.accepted.push(commit);
        let is_delivered = partition.phases[phases.first..=phases.last]
            .iter()
            .any(|(start, delivered)| delivered.contains((*start).min(offset), offset));
        let mut assignments = partition.assignments.iter();
        let later = assignments.find(|(later, found)| is_commit_lost(**later, found, &commit));
        let later = later.map(|(later, found)| (*later, found.next_offset));
        let commit = format!("{owner:?} committed {offset}");
        if latest_generation > owner.generation {
            let reason = format!("{commit} in generation {latest_generation}");
            self.violation(Rule::Zombie, reason);
        }
        if let Some((later, next)) = later {
            let reason = format!("{commit}, but generation {later} starts at {next}");
            self.violation(Rule::Regress, reason);
        }
        if phases.is_certain() && offset < committed {
            self.violation(Rule::Regress, format!("{commit} after {committed}"));
        }
        if !is_delivered {
            self.violation(Rule::GroupSkip, format!("{commit} before all records were delivered"));
        }
    }

    fn fetch(&mut self, id: u64, partition: u32, offset: u64) {
        let (phases, committed) = self.fetches[&id][partition as usize];
        let is_same_phase = phases.is_certain() && phases == self.partition(partition).phases();
        if is_same_phase && offset < committed {
            let reason = format!("partition {partition} is at {offset}, {committed} was committed");
            self.violation(Rule::Regress, reason);
        }
    }

    fn finish(&mut self, last: &[FinalOffset]) {
        if self.has_members() {
            (0..self.limits.partitions).for_each(|id| self.check_time_without_owner(id));
        }
        for FinalOffset { partition, committed, high_watermark } in last.iter().copied() {
            let delivered = &self.partition(partition).delivered;
            if !delivered.contains(0, high_watermark) {
                let reason = format!("partition {partition}: {delivered:?} of {high_watermark}");
                self.violation(Rule::Undelivered, reason);
            }
            if committed != high_watermark {
                let reason = format!("partition {partition}: {committed} of {high_watermark}");
                self.violation(Rule::NotCommitted, reason);
            }
        }
    }
}

/// Returns true if a generation started below an offset that an earlier generation has committed.
fn is_commit_lost(generation: u64, assignment: &Assignment, commit: &Commit) -> bool {
    let is_same_phase = assignment.phases.is_certain() && assignment.phases == commit.phases;
    let is_earlier = commit.owner.generation < generation;
    is_same_phase && is_earlier && assignment.next_offset < commit.offset
}
