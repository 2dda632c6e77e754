//! Finds the events of one record among the commands of its log.
//!
//! The log has the commands, but not their results. So an event is what a worker or a member has
//! reported, also if the report came too late to have an effect.

use prost::Message;
use quipu_engine::partition::{
    Command, OffsetCommit, Return, SettleRecords, Settlement, UNDECIDED, Upcoming, command_in,
};
use quipu_engine::storage::{self, Access, EntryHeader, Kind, LogReader};
use quipu_protocol::proto::v1::{TraceEvent, TraceKind};
use quipu_protocol::types::Id;

/// Maximum number of entries that one page covers.
const ENTRIES_MAX: u64 = 100_000;
/// Number of events after which a page ends.
const EVENTS_MAX: usize = 500;
/// Size of the entries that are read together, because commands often follow each other.
const READ_BYTES: usize = 16 << 10;

/// Events, each with the id of its group.
type Events = Vec<(Id, TraceEvent)>;

/// The state of a search through the log. Between two pages, it is in the page token.
#[derive(Clone, PartialEq, Message)]
pub(super) struct History {
    /// The next entry to read. 0 at the beginning.
    #[prost(uint64, tag = "1")]
    next_index: u64,
    /// The groups that have passed the record, sorted. Their further commits are no events.
    #[prost(message, repeated, tag = "2")]
    passed: Vec<Id>,
    #[prost(message, repeated, tag = "3")]
    held: Vec<Held>,
}

/// An event that waits for the end of a transaction.
#[derive(Clone, PartialEq, Message)]
struct Held {
    #[prost(uint64, tag = "1")]
    producer_id: u64,
    #[prost(message, required, tag = "2")]
    group: Id,
    #[prost(message, required, tag = "3")]
    event: TraceEvent,
}

impl History {
    /// Returns the next page of events of the record at `offset`. Also returns the state for the
    /// next page, unless the search has reached `last_index`. Waits for the disk.
    pub(super) fn read(
        mut self,
        log: &LogReader,
        offset: u64,
        last_index: u64,
    ) -> storage::Result<(Events, Option<Self>)> {
        if self.next_index == 0 {
            self.next_index = match log.index_of_offset(offset, Access::Blocking) {
                // Compaction has kept the record, but not the commands of its time.
                Err(storage::Error::OffsetOutOfRange { .. }) => 0,
                found => found?,
            };
        }
        self.next_index = self.next_index.max(log.first_index());
        let page_last = last_index.min(self.next_index.saturating_add(ENTRIES_MAX));
        let may_be_command =
            |header: &EntryHeader| matches!(header.kind, Kind::Control | Kind::Mirrored);
        let mut events = Events::new();
        while events.len() < EVENTS_MAX {
            let Some(first) =
                log.find(self.next_index, page_last, Access::Blocking, may_be_command)?
            else {
                self.next_index = page_last + 1;
                break;
            };
            let mut entries = Vec::new();
            log.read(first.index, page_last, READ_BYTES, Access::Blocking, &mut entries)?;
            self.next_index = first.index + entries.len() as u64;
            for (header, command) in entries.iter().filter_map(command_in) {
                let time_ms = header.append_time_ms;
                let found = self.on_command(&command, offset).into_iter();
                events.extend(found.map(|(group, event)| (group, TraceEvent { time_ms, ..event })));
            }
        }
        if self.next_index > last_index {
            return Ok((events, None));
        }
        Ok((events, Some(self)))
    }

    /// Returns the events that one command causes for the record at `offset`.
    fn on_command(&mut self, command: &Command, offset: u64) -> Events {
        let mut events = match command {
            Command::EndTransaction(end) => {
                let ended = self.held.extract_if(.., |held| held.producer_id == end.producer_id);
                let mut events = Events::new();
                for Held { group, mut event, .. } in ended {
                    if !end.is_committed {
                        event.set_kind(TraceKind::Aborted);
                    }
                    events.push((group, event));
                }
                events
            }
            Command::HoldOffset(hold) => {
                self.hold(hold.transaction.producer_id, self.of_commit(&hold.commit, offset))
            }
            Command::HoldRecords(hold) => {
                self.hold(hold.transaction.producer_id, of_settlement(&hold.finish, offset))
            }
            other => Vec::from_iter(self.event_of(other, offset)),
        };
        events.retain(|(group, event)| self.is_change(*group, event.kind()));
        events
    }

    /// Returns the event that a command outside a transaction causes for the record at `offset`,
    /// with the id of its group. Returns `None` if the command does not concern the record.
    fn event_of(&self, command: &Command, offset: u64) -> Option<(Id, TraceEvent)> {
        match command {
            Command::SettleRecords(settle) => of_settlement(settle, offset),
            Command::AddRecords(add) => of_upcoming(add.group, &add.upcoming, offset),
            Command::LeaseRecords(lease) => {
                of_upcoming(lease.group, lease.upcoming.as_ref()?, offset)
            }
            // Kafka clients can move their group back with a commit.
            Command::SetOffset(commit) if commit.offset <= offset => {
                Some(event(commit.group, TraceKind::Rewound))
            }
            Command::OffsetCommit(commit) | Command::SetOffset(commit) => {
                self.of_commit(commit, offset)
            }
            Command::ResetOffsets(reset) if reset.offset > offset => {
                Some(event(reset.group, TraceKind::Skipped))
            }
            Command::ResetOffsets(reset) => Some(event(reset.group, TraceKind::Rewound)),
            _ => None,
        }
    }

    fn of_commit(&self, commit: &OffsetCommit, offset: u64) -> Option<(Id, TraceEvent)> {
        if commit.offset <= offset {
            // The group has not passed the record yet.
            return None;
        }
        if self.passed.binary_search(&commit.group).is_ok() {
            // Only the first commit after the record is an event.
            return None;
        }
        Some(event(commit.group, TraceKind::Committed))
    }

    /// Keeps an event until its transaction ends. There is no event to show yet.
    fn hold(&mut self, producer_id: u64, event: Option<(Id, TraceEvent)>) -> Events {
        if let Some((group, event)) = event {
            self.held.push(Held { producer_id, group, event });
        }
        Events::new()
    }

    /// Notes whether a group has passed the record. Returns false for an event that repeats what is
    /// known.
    fn is_change(&mut self, group: Id, kind: TraceKind) -> bool {
        use TraceKind::{Committed, Expired, FilteredOut, Finished, Rewound, Skipped};
        match (kind, self.passed.binary_search(&group)) {
            (Committed | Expired | FilteredOut | Finished | Skipped, Err(at)) => {
                self.passed.insert(at, group);
            }
            (Rewound, Ok(at)) => drop(self.passed.remove(at)),
            (Committed | Expired | FilteredOut | Skipped, Ok(_)) | (Rewound, Err(_)) => {
                return false;
            }
            _ => {}
        }
        true
    }
}

/// Returns an event if a queue has passed the record at `offset` without taking it.
fn of_upcoming(group: Id, upcoming: &Upcoming, offset: u64) -> Option<(Id, TraceEvent)> {
    if !(upcoming.start..upcoming.end).contains(&offset) {
        return None;
    }
    if upcoming.records.iter().any(|record| record.offset == offset) {
        // The queue has taken the record, so a later command settles it.
        return None;
    }
    if upcoming.unreadable.contains(&offset) {
        let (group, event) = event(group, TraceKind::Rejected);
        return Some((group, TraceEvent { error: UNDECIDED.to_owned(), ..event }));
    }
    let kind = if upcoming.expired.contains(&offset) {
        TraceKind::Expired
    } else {
        TraceKind::FilteredOut
    };
    Some(event(group, kind))
}

/// Returns the event for a command that settles the record at `offset`. Returns `None` if the
/// command does not name the record, or if a trace does not show its kind, such as the extension of
/// a lease.
fn of_settlement(settle: &SettleRecords, offset: u64) -> Option<(Id, TraceEvent)> {
    let delivery = settle.deliveries.iter().find(|id| id.offset == offset)?.delivery;
    let (kind, error) = match settle.settlement? {
        Settlement::Finish(_) => (TraceKind::Finished, ""),
        // `true` means that the record has expired, and `false` that the offset has no record.
        Settlement::Discard(true) => return Some(event(settle.group, TraceKind::Expired)),
        Settlement::Redrive(_) => (TraceKind::Redriven, ""),
        Settlement::Return(Return { is_rejected: true, .. }) => {
            (TraceKind::Rejected, &*settle.error)
        }
        Settlement::Return(Return { has_failed: true, .. }) => (TraceKind::Failed, &*settle.error),
        // The node has returned the record before a worker saw it.
        Settlement::Return(Return { repetition: Some(_), .. }) => (TraceKind::Postponed, ""),
        Settlement::Return(_) => (TraceKind::Postponed, &*settle.error),
        _ => return None,
    };
    Some((
        settle.group,
        TraceEvent {
            kind: kind.into(),
            delivery,
            error: error.to_owned(),
            ..TraceEvent::default()
        },
    ))
}

fn event(group: Id, kind: TraceKind) -> (Id, TraceEvent) {
    (group, TraceEvent { kind: kind.into(), ..TraceEvent::default() })
}
