//! The history of a run: all requests and responses of the clients.
//!
//! Clients read the clock before a call starts and after its response has arrived. So the checker
//! only treats two calls as sequential if they really were.

use std::fmt;
use std::io::{self, Write};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::workloads::value::Value;

/// The durability of acknowledged records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckLevel {
    Quorum,
    /// The records can be lost with the leader.
    Weak,
}

/// The outcome for the records of an append.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The records with their offsets.
    Acknowledged(Vec<(Value, u64)>),
    /// The records were not stored, with the error.
    Rejected(String),
    /// The records may have been stored, with the error.
    Unknown(String),
}

/// Records that a producer sent together.
#[derive(Debug, Clone)]
pub struct Append {
    pub invoked: Duration,
    pub ended: Duration,
    pub partition: u32,
    pub ack_level: AckLevel,
    pub is_idempotent: bool,
    pub values: Vec<Value>,
    pub outcome: Outcome,
}

impl Append {
    /// One record of an idempotent producer. Without an offset, the outcome is unknown.
    pub fn of_one(
        (invoked, ended): (Duration, Duration),
        partition: u32,
        value: Value,
        offset: Option<u64>,
    ) -> Self {
        let outcome = match offset {
            Some(offset) => Outcome::Acknowledged(vec![(value, offset)]),
            None => Outcome::Unknown("an error or no response".to_owned()),
        };
        Self {
            invoked,
            ended,
            partition,
            ack_level: AckLevel::Quorum,
            is_idempotent: true,
            values: vec![value],
            outcome,
        }
    }
}

/// Records that a reader received together.
#[derive(Debug, Clone)]
pub struct Poll {
    pub invoked: Duration,
    pub ended: Duration,
    pub reader: u32,
    /// Incremented when the reader reconnects.
    pub session: u32,
    /// The host whose replica was read, or `None` if any replica was possible.
    pub host: Option<usize>,
    pub partition: u32,
    /// The requested offset.
    pub from: u64,
    /// The next offset to request.
    pub next: u64,
    pub high_watermark: Option<u64>,
    pub log_start: Option<u64>,
    /// The offsets and values in the received order. A corrupt record has no value.
    pub records: Vec<(u64, Option<Value>)>,
}

/// The end of a partition from a linearizable read.
#[derive(Debug, Clone, Copy)]
pub struct End {
    pub invoked: Duration,
    pub ended: Duration,
    pub partition: u32,
    pub offset: u64,
}

#[derive(Debug, Clone)]
pub enum Event {
    Append(Append),
    Poll(Poll),
    End(End),
    Fault {
        at: Duration,
        fault: String,
    },
    /// All faults ended. `took` is the time until all partitions except `stuck` made progress.
    Recovered {
        at: Duration,
        took: Duration,
        stuck: Vec<u32>,
    },
    /// A client or the schedule noticed a violation.
    Violation {
        at: Duration,
        violation: String,
    },
}

pub struct History {
    started: Instant,
    events: Mutex<Vec<Event>>,
}

impl Default for History {
    fn default() -> Self {
        Self { started: Instant::now(), events: Mutex::default() }
    }
}

impl History {
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub fn push(&self, event: Event) {
        self.events.lock().expect("no holder panics").push(event);
    }

    /// Reports a violation.
    pub fn report(&self, violation: impl Into<String>) {
        let at = self.now();
        let violation = violation.into();
        println!("{:>9.3} VIOLATION: {violation}", at.as_secs_f64());
        self.push(Event::Violation { at, violation });
    }

    /// Removes and returns all events.
    pub fn take(&self) -> Vec<Event> {
        std::mem::take(&mut self.events.lock().expect("no holder panics"))
    }
}

/// Writes a history with one event per line.
pub fn write(events: &[Event], to: &mut dyn Write) -> io::Result<()> {
    events.iter().try_for_each(|event| writeln!(to, "{event}"))
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = Duration::as_secs_f64;
        match self {
            Self::Append(Append {
                invoked, ended, partition, ack_level, values, outcome, ..
            }) => {
                let (Some(first), Some(last)) = (values.first(), values.last()) else {
                    return write!(f, "empty append");
                };
                write!(f, "{:.6} {:.6} append p{partition} ", seconds(invoked), seconds(ended))?;
                write!(
                    f,
                    "{}:{}..={} {ack_level:?} ",
                    first.producer, first.counter, last.counter
                )?;
                match outcome {
                    Outcome::Acknowledged(at) => {
                        let offsets: Vec<_> = at.iter().map(|(_, offset)| *offset).collect();
                        write!(f, "at {}", ranges(&offsets))
                    }
                    other => write!(f, "{other:?}"),
                }
            }
            Self::Poll(poll) => {
                let Poll { invoked, ended, reader, session, host, partition, from, .. } = poll;
                write!(f, "{:.6} {:.6} poll p{partition} ", seconds(invoked), seconds(ended))?;
                write!(f, "reader {reader}.{session} host {host:?} from {from} ")?;
                write!(f, "next {} hw {:?} ", poll.next, poll.high_watermark)?;
                let offsets: Vec<_> = poll.records.iter().map(|(offset, _)| *offset).collect();
                write!(f, "start {:?} records {}", poll.log_start, ranges(&offsets))
            }
            Self::End(End { invoked, ended, partition, offset }) => {
                write!(f, "{:.6} {:.6} end p{partition} {offset}", seconds(invoked), seconds(ended))
            }
            Self::Fault { at, fault } => write!(f, "{:.6} fault: {fault}", seconds(at)),
            Self::Recovered { at, took, stuck } => {
                write!(f, "{:.6} recovered in {took:?}, stuck {stuck:?}", seconds(at))
            }
            Self::Violation { at, violation } => {
                write!(f, "{:.6} VIOLATION: {violation}", seconds(at))
            }
        }
    }
}

/// Formats numbers, with consecutive ones as a range.
fn ranges(numbers: &[u64]) -> String {
    let ranges = numbers.chunk_by(|a, b| a + 1 == *b);
    let ranges: Vec<_> =
        ranges.map(|range| format!("{}..={}", range[0], range[range.len() - 1])).collect();
    if ranges.is_empty() { "none".to_owned() } else { ranges.join(",") }
}
