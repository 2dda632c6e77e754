//! Checks the history of a run.
//!
//! All readers must see the same record at an offset. The topic keeps all records, so every record
//! that a quorum has acknowledged must exist at the end.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::time::Duration;

use crate::workloads::history::{AckLevel, Append, End, Event, Outcome, Poll};
use crate::workloads::value::Value;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// An acknowledged record does not exist at the end.
    Lost,
    /// A record is not at the acknowledged offset.
    Moved,
    /// A record was stored twice.
    Duplicate,
    /// Two readers saw different records at an offset.
    Inconsistent,
    /// The records of a producer are not in the order in which it sent them.
    Reordered,
    /// A record was sent after another one was acknowledged, but has a lower offset.
    RealTime,
    /// An offset below the end has no record.
    Gap,
    /// A rejected record was stored.
    Rejected,
    /// A record is corrupt, or was never sent to this partition.
    Phantom,
    /// A reader received an uncommitted record.
    Dirty,
    /// The end of a partition was below an acknowledged record.
    Stale,
    /// An offset that must not decrease has decreased for a reader.
    Regress,
    /// A response did not continue at the requested offset.
    Skip,
    /// Replicas differ at the end.
    Diverged,
    /// A partition made no progress after the end of the faults.
    Stuck,
    /// A violation that a client or the schedule noticed.
    Other,
}

#[derive(Debug, Clone)]
pub struct Violation {
    pub rule: Rule,
    pub reason: String,
}

/// The header of a stored batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchInfo {
    pub base_offset: u64,
    pub records: u32,
    pub append_time_ms: i64,
    pub leader_epoch: u64,
    pub crc: u32,
}

/// The content of the topic at the end of a run.
#[derive(Debug, Clone, Default)]
pub struct FinalState {
    /// The end of each partition.
    pub ends: Vec<u64>,
    /// The batches of each replica, by host and partition.
    pub replicas: BTreeMap<(u64, u32), Vec<BatchInfo>>,
}

impl FinalState {
    /// Compares the batches of all replicas of each partition. Returns the differences.
    pub fn differences(&self) -> Vec<String> {
        let mut differences = Vec::new();
        for partition in 0..self.ends.len() {
            let mut replicas = self.replicas.iter().filter(|((_, p), _)| *p as usize == partition);
            let Some(((first, _), expected)) = replicas.next() else {
                differences.push(format!("partition {partition} has no replica"));
                continue;
            };
            for ((host, _), found) in replicas {
                let difference = expected.iter().zip(found).find(|(a, b)| a != b);
                if difference.is_some() || expected.len() != found.len() {
                    let hosts = format!("partition {partition}, hosts {first} and {host}");
                    let lengths = format!("{} and {} batches", expected.len(), found.len());
                    differences.push(format!("{hosts}: {lengths}; {difference:?}"));
                }
            }
        }
        differences
    }
}

/// The violations and statistics of a run.
#[derive(Debug, Default)]
pub struct Report {
    pub violations: Vec<Violation>,
    pub operations: u64,
    /// Records that a quorum has acknowledged, and records with a weaker acknowledgment.
    pub acknowledged: u64,
    pub weakly_acknowledged: u64,
    pub rejected: u64,
    pub unknown: u64,
    pub read: u64,
    /// Records with an unknown outcome that were stored.
    pub found: u64,
    /// Records of producers without idempotence that were stored twice.
    pub repeated: u64,
    pub faults: BTreeMap<String, u64>,
    pub recoveries: u64,
    pub slowest_recovery: Duration,
}

impl Report {
    fn violation(&mut self, rule: Rule, reason: String) {
        self.violations.push(Violation { rule, reason });
    }

    /// Adds the report of another run.
    pub fn add(&mut self, other: Self) {
        self.violations.extend(other.violations);
        self.operations += other.operations;
        self.acknowledged += other.acknowledged;
        self.weakly_acknowledged += other.weakly_acknowledged;
        self.rejected += other.rejected;
        self.unknown += other.unknown;
        self.read += other.read;
        self.found += other.found;
        self.repeated += other.repeated;
        for (fault, count) in other.faults {
            *self.faults.entry(fault).or_default() += count;
        }
        self.recoveries += other.recoveries;
        self.slowest_recovery = self.slowest_recovery.max(other.slowest_recovery);
    }

    /// Returns the number of violations of each rule.
    pub fn violated_rules(&self) -> BTreeMap<Rule, u64> {
        let mut rules = BTreeMap::new();
        self.violations.iter().for_each(|found| *rules.entry(found.rule).or_default() += 1);
        rules
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operations, acknowledged, weakly_acknowledged, rejected, unknown, .. } = self;
        writeln!(f, "{operations} operations, {acknowledged} records acknowledged by a quorum, ")?;
        writeln!(f, "{weakly_acknowledged} by less, {rejected} rejected, {unknown} unknown ")?;
        writeln!(f, "({} of them stored), {} read", self.found, self.read)?;
        writeln!(f, "{} recoveries, slowest {:?}", self.recoveries, self.slowest_recovery)?;
        for (fault, count) in &self.faults {
            writeln!(f, "{count:>8}  {fault}")?;
        }
        write!(f, "{} violations {:?}", self.violations.len(), self.violated_rules())?;
        let mut shown = self.violations.iter().take(20);
        shown.try_for_each(|found| write!(f, "\n  {:?}: {}", found.rule, found.reason))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Acknowledged,
    Weakly,
    Rejected,
    Unknown,
}

#[derive(Debug, Clone, Copy)]
struct Sent {
    partition: u32,
    status: Status,
    is_idempotent: bool,
}

/// Checks a history. `last` is missing if the run failed before its end. After the end of faults,
/// every partition must acknowledge a record within `recovery_max`.
pub fn check(
    events: &[Event],
    partitions: u32,
    last: Option<&FinalState>,
    recovery_max: Duration,
) -> Report {
    let mut checker = Checker {
        report: Report::default(),
        logs: vec![Vec::new(); partitions as usize],
        sent: HashMap::new(),
        recovery_max,
    };
    events.iter().for_each(|event| checker.count(event));
    for event in events {
        if let Event::Poll(poll) = event {
            checker.read(poll);
        }
    }
    checker.check_real_time(events);
    checker.check_sessions(events);
    if let Some(last) = last {
        for (partition, end) in (0..).zip(&last.ends) {
            checker.check_log(partition, *end);
        }
        checker.check_acknowledged(events);
        for difference in last.differences() {
            checker.violation(Rule::Diverged, difference);
        }
    }
    checker.report
}

struct Checker {
    report: Report,
    /// The id of the value at each offset of each partition, or 0.
    logs: Vec<Vec<u64>>,
    sent: HashMap<u64, Sent>,
    recovery_max: Duration,
}

impl Checker {
    fn violation(&mut self, rule: Rule, reason: String) {
        self.report.violation(rule, reason);
    }

    fn count(&mut self, event: &Event) {
        match event {
            Event::Append(append) => self.count_append(append),
            Event::Poll(_) | Event::End(_) => self.report.operations += 1,
            Event::Fault { fault, .. } => {
                let kind = fault.split(':').next().unwrap_or_default().to_owned();
                *self.report.faults.entry(kind).or_default() += 1;
            }
            Event::Recovered { took, stuck, at } => {
                self.report.recoveries += 1;
                self.report.slowest_recovery = self.report.slowest_recovery.max(*took);
                if *took > self.recovery_max || !stuck.is_empty() {
                    let reason = format!("at {at:?}: took {took:?}, no progress in {stuck:?}");
                    self.violation(Rule::Stuck, reason);
                }
            }
            Event::Violation { violation, at } => {
                self.violation(Rule::Other, format!("{at:?}: {violation}"));
            }
        }
    }

    fn count_append(&mut self, append: &Append) {
        let Append { partition, is_idempotent, .. } = *append;
        let report = &mut self.report;
        report.operations += 1;
        let (counter, status) = match (&append.outcome, append.ack_level) {
            (Outcome::Acknowledged(_), AckLevel::Quorum) => {
                (&mut report.acknowledged, Status::Acknowledged)
            }
            (Outcome::Acknowledged(_), AckLevel::Weak) => {
                (&mut report.weakly_acknowledged, Status::Weakly)
            }
            (Outcome::Rejected(_), _) => (&mut report.rejected, Status::Rejected),
            (Outcome::Unknown(_), _) => (&mut report.unknown, Status::Unknown),
        };
        *counter += append.values.len() as u64;
        for value in &append.values {
            self.sent.insert(value.id(), Sent { partition, status, is_idempotent });
        }
    }

    /// Checks a response, and adds its records to the log.
    fn read(&mut self, poll: &Poll) {
        let Poll { reader, host, partition, from, next, .. } = poll;
        let source = || format!("reader {reader}, host {host:?}, partition {partition}");
        self.report.read += poll.records.len() as u64;
        let offsets = poll.records.iter().map(|(offset, _)| *offset);
        if !offsets.eq(*from..*next) {
            let found: Vec<_> = poll.records.iter().map(|(offset, _)| *offset).take(3).collect();
            let reason = format!("{}: {from} to {next} requested, found {found:?}..", source());
            self.violation(Rule::Skip, reason);
        }
        let end = poll.high_watermark.unwrap_or(u64::MAX);
        for (offset, value) in &poll.records {
            if *offset >= end {
                let reason = format!("{}: {offset}, high watermark {end}", source());
                self.violation(Rule::Dirty, reason);
            }
            let Some(value) = value else {
                self.violation(Rule::Phantom, format!("{}: corrupt record {offset}", source()));
                continue;
            };
            let log = &mut self.logs[*partition as usize];
            let at = usize::try_from(*offset).expect("the log is short");
            if log.len() <= at {
                log.resize(at + 1, 0);
            }
            let known = std::mem::replace(&mut log[at], value.id());
            if known != 0 && known != value.id() {
                let known = Value::of_id(known);
                let reason = format!("{}: {value:?} at {offset}, before {known:?}", source());
                self.violation(Rule::Inconsistent, reason);
            }
        }
    }

    /// Checks the records of a partition and their order.
    fn check_log(&mut self, partition: u32, end: u64) {
        let log = std::mem::take(&mut self.logs[partition as usize]);
        if log.len() as u64 > end {
            let last = log.len() - 1;
            let reason = format!("partition {partition}: end {end}, but {last} was read");
            self.violation(Rule::Dirty, reason);
        }
        let mut offsets: HashMap<u64, usize> = HashMap::new();
        let mut latest: HashMap<u32, u64> = HashMap::new();
        for (offset, id) in log.iter().enumerate() {
            if *id == 0 {
                self.violation(Rule::Gap, format!("partition {partition}: no record {offset}"));
                continue;
            }
            let value = Value::of_id(*id);
            let Some(sent) = self.sent.get(id).copied() else {
                self.violation(Rule::Phantom, format!("{value:?} at {offset} was never sent"));
                continue;
            };
            if sent.partition != partition {
                let reason = format!("{value:?} of {} is in {partition}", sent.partition);
                self.violation(Rule::Phantom, reason);
            }
            match sent.status {
                Status::Rejected => {
                    self.violation(Rule::Rejected, format!("{value:?} is at {partition}/{offset}"));
                }
                Status::Unknown => self.report.found += 1,
                Status::Acknowledged | Status::Weakly => {}
            }
            if let Some(first) = offsets.insert(*id, offset) {
                if sent.is_idempotent || sent.status != Status::Unknown {
                    let reason = format!("{value:?} is at {partition}/{first} and {offset}");
                    self.violation(Rule::Duplicate, reason);
                } else {
                    self.report.repeated += 1;
                }
            }
            let previous = latest.insert(value.producer, value.counter);
            if sent.is_idempotent && previous.is_some_and(|previous| previous >= value.counter) {
                let reason = format!("{value:?} at {partition}/{offset} is after {previous:?}");
                self.violation(Rule::Reordered, reason);
            }
        }
        if (log.len() as u64) < end {
            let reason = format!("partition {partition}: end {end}, {} records", log.len());
            self.violation(Rule::Gap, reason);
        }
        self.logs[partition as usize] = log;
    }

    /// Checks that acknowledged records are at their offsets.
    fn check_acknowledged(&mut self, events: &[Event]) {
        let mut positions: HashMap<u64, (usize, usize)> = HashMap::new();
        for (partition, log) in self.logs.iter().enumerate() {
            positions.extend(log.iter().enumerate().map(|(at, id)| (*id, (partition, at))));
        }
        for (append, stored) in acknowledged(events) {
            for (value, offset) in stored {
                let expected = (append.partition as usize, *offset as usize);
                match positions.get(&value.id()) {
                    Some(found) if *found == expected => {}
                    Some(found) => {
                        let reason = format!("{value:?}: expected at {expected:?}, is {found:?}");
                        self.violation(Rule::Moved, reason);
                    }
                    None => {
                        let at = append.ended;
                        let reason = format!("{value:?}, acknowledged at {expected:?} by {at:?}");
                        self.violation(Rule::Lost, reason);
                    }
                }
            }
        }
    }

    /// Checks that the order of offsets matches the order of calls that did not overlap.
    fn check_real_time(&mut self, events: &[Event]) {
        let mut appended = vec![MaxOffset::default(); self.logs.len()];
        let mut listed = appended.clone();
        for (append, stored) in acknowledged(events) {
            let end = stored.iter().map(|(_, offset)| *offset + 1).max().unwrap_or(0);
            appended[append.partition as usize].0.push((append.ended, end));
        }
        let ends = events.iter().filter_map(|event| match event {
            Event::End(end) => Some(*end),
            _ => None,
        });
        let ends: Vec<End> = ends.collect();
        for end in &ends {
            listed[end.partition as usize].0.push((end.ended, end.offset));
        }
        appended.iter_mut().chain(&mut listed).for_each(MaxOffset::sort);
        for (append, stored) in acknowledged(events) {
            let Append { partition, invoked, .. } = append;
            let first = stored.iter().map(|(_, offset)| *offset).min().unwrap_or(u64::MAX);
            let end = appended[*partition as usize].before(*invoked);
            if first < end {
                let reason = format!("{partition}/{first}, sent at {invoked:?} after end {end}");
                self.violation(Rule::RealTime, reason);
            }
        }
        for End { invoked, partition, offset, .. } in ends {
            let known = [(Rule::Stale, &appended), (Rule::Regress, &listed)];
            for (rule, known) in known {
                let known = known[partition as usize].before(invoked);
                if offset < known {
                    let end = format!("partition {partition}: end {offset} at {invoked:?}");
                    self.violation(rule, format!("{end}, before {known}"));
                }
            }
        }
    }

    /// Checks that each session of a reader continues where it was.
    fn check_sessions(&mut self, events: &[Event]) {
        let mut sessions: HashMap<(u32, u32, u32), (u64, u64, u64)> = HashMap::new();
        for event in events {
            let Event::Poll(poll) = event else { continue };
            let key = (poll.reader, poll.session, poll.partition);
            let (next, end, start) = sessions.entry(key).or_insert((poll.from, 0, 0));
            let new_end = poll.high_watermark.unwrap_or(*end);
            let new_start = poll.log_start.unwrap_or(*start);
            // The offsets can only be compared if they are from the same replica.
            let is_lower = poll.host.is_some() && (new_end < *end || new_start < *start);
            if poll.from != *next || is_lower {
                let known = format!("next {next}, end {end}, start {start}");
                let found = format!("{}, {new_end}, {new_start}", poll.from);
                self.report.violation(Rule::Regress, format!("{key:?}: {known}; then {found}"));
            }
            (*next, *end, *start) = (poll.next, new_end, new_start);
        }
    }
}

/// Returns the appends that a quorum has acknowledged, with the offsets of their records.
fn acknowledged(events: &[Event]) -> impl Iterator<Item = (&Append, &[(Value, u64)])> {
    events.iter().filter_map(|event| match event {
        Event::Append(append) if append.ack_level == AckLevel::Quorum => match &append.outcome {
            Outcome::Acknowledged(stored) => Some((append, stored.as_slice())),
            Outcome::Rejected(_) | Outcome::Unknown(_) => None,
        },
        _ => None,
    })
}

/// The highest offset of a partition over time.
#[derive(Debug, Clone, Default)]
struct MaxOffset(Vec<(Duration, u64)>);

impl MaxOffset {
    /// Sorts the samples by time, and replaces each by the maximum so far.
    fn sort(&mut self) {
        self.0.sort_unstable();
        let mut max = 0;
        for (_, offset) in &mut self.0 {
            max = max.max(*offset);
            *offset = max;
        }
    }

    fn before(&self, time: Duration) -> u64 {
        let count = self.0.partition_point(|(at, _)| *at < time);
        count.checked_sub(1).map_or(0, |last| self.0[last].1)
    }
}
