//! The durable state of the data directory, as reported by the worker and by recovery.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use quipu::storage::EntryHeader;
use quipu::types::LogId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Identifies an entry. The chain checksum covers all earlier entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryId {
    pub(crate) end_offset: u64,
    pub(crate) payload_crc: u32,
    pub(crate) chain: u32,
}

impl EntryId {
    pub(crate) fn of(header: &EntryHeader) -> Self {
        let EntryHeader { payload_crc, chain_checksum: chain, .. } = *header;
        Self { end_offset: header.end_offset(), payload_crc, chain }
    }
}

/// A line of the worker's report. It is written in one call, after the event that it reports.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Line {
    /// The directory and its logs are open.
    Opened,
    /// A log is about to be created.
    WillCreate { log: u64 },
    /// A log is about to be deleted.
    WillDelete { log: u64 },
    /// The start of a log is about to move.
    WillStart { log: u64, offset: u64 },
    /// The following lines were durable at this time.
    Round { at_us: u128 },
    /// Entries are durable.
    Entries { log: u64, entries: Vec<(u64, EntryId)> },
    /// This or a later hard state of a log is durable.
    HardState { log: u64, value: u64 },
    /// This or a later start of a log is durable.
    Start { log: u64, offset: u64 },
    /// The directory was closed cleanly.
    Closed { at_us: u128 },
    /// The engine has stopped after an error.
    Failed { at_us: u128, error: String },
}

impl Line {
    fn is_durable_state(&self) -> bool {
        matches!(self, Self::Entries { .. } | Self::HardState { .. } | Self::Start { .. })
    }

    fn log(&self) -> u64 {
        match self {
            Self::WillCreate { log }
            | Self::WillDelete { log }
            | Self::WillStart { log, .. }
            | Self::Entries { log, .. }
            | Self::HardState { log, .. }
            | Self::Start { log, .. } => *log,
            Self::Opened | Self::Round { .. } | Self::Closed { .. } | Self::Failed { .. } => 0,
        }
    }
}

/// The expected state after a crash.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) logs: BTreeMap<u64, DurableState>,
    /// True if the worker closed the directory.
    pub(crate) is_closed: bool,
    /// True if the worker may have closed the directory or did not open it.
    pub(crate) may_be_closed: bool,
    /// The error that stopped the worker.
    pub(crate) failure: Option<String>,
    pub(crate) entries: u64,
    pub(crate) hard_states: u64,
}

/// The durable state of a log.
#[derive(Debug, Default)]
pub(crate) struct DurableState {
    pub(crate) entries: BTreeMap<u64, EntryId>,
    pub(crate) hard_state: u64,
    pub(crate) start: u64,
    /// The highest possible log start.
    pub(crate) start_max: u64,
    /// True if the log must exist.
    pub(crate) exists: bool,
    /// True if the log was deleted. Parts of it may still exist.
    pub(crate) is_deleted: bool,
}

impl Ledger {
    /// Adds the report of a worker. `closes` is true if the worker should close the directory. An
    /// incomplete last line is ignored.
    ///
    /// Lines after `cut_us` are ignored, too. The kernel can still complete a sync after the
    /// simulated power failure. A real machine could not.
    pub(crate) fn read(&mut self, report: &Path, closes: bool, cut_us: u128) -> Result<()> {
        self.is_closed = false;
        self.may_be_closed = true;
        self.failure = None;
        let mut is_late = false;
        let text = fs::read_to_string(report)?;
        for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            match serde_json::from_str(line).with_context(|| line.to_owned())? {
                Line::Opened => self.may_be_closed = closes,
                Line::Round { at_us } => is_late = at_us >= cut_us,
                Line::Closed { at_us } => self.is_closed = at_us < cut_us,
                Line::Failed { at_us, error } if at_us < cut_us => self.failure = Some(error),
                Line::Failed { .. } => {}
                line if line.is_durable_state() && is_late => {}
                line => self.note(line),
            }
        }
        Ok(())
    }

    /// Returns the logs that were deleted.
    pub(crate) fn deleted(&self) -> Vec<u64> {
        let deleted = self.logs.iter().filter(|(_, durable_state)| durable_state.is_deleted);
        deleted.map(|(log, _)| *log).collect()
    }

    fn note(&mut self, line: Line) {
        let log = match line {
            Line::WillCreate { log } => {
                return drop(self.logs.insert(log, DurableState::default()));
            }
            _ => line.log(),
        };
        let durable_state = self.logs.get_mut(&log).expect("a log must be created first");
        match line {
            Line::WillDelete { .. } => durable_state.is_deleted = true,
            Line::WillStart { offset, .. } => {
                durable_state.start_max = durable_state.start_max.max(offset);
            }
            Line::Entries { entries, .. } => {
                self.entries += entries.len() as u64;
                durable_state.exists = true;
                durable_state.entries.extend(entries);
            }
            Line::HardState { value, .. } => {
                self.hard_states += 1;
                durable_state.hard_state = durable_state.hard_state.max(value);
            }
            Line::Start { offset, .. } => durable_state.start = durable_state.start.max(offset),
            _ => unreachable!("{line:?} does not refer to a log"),
        }
    }
}

/// Returns the time in microseconds. Both processes use the same clock.
pub(crate) fn now_us() -> u128 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.expect("the time must be after 1970").as_micros()
}

/// Returns the id of log number `log`.
pub(crate) fn id(log: u64) -> LogId {
    LogId(Uuid::from_u128(u128::from(log)))
}

/// Returns the number of the log with `id`.
pub(crate) fn number(id: LogId) -> u64 {
    u64::try_from(id.0.as_u128()).expect("the logs of the tests have small ids")
}

/// Encodes a hard state: its number and a filler of varying length.
pub(crate) fn hard_state(value: u64) -> Bytes {
    let filler = (value % 90) as usize;
    value.to_le_bytes().into_iter().chain((0..filler).map(|n| n as u8)).collect()
}

/// Decodes a hard state of [`hard_state`]. Returns `None` if the bytes are invalid.
pub(crate) fn decode_hard_state(bytes: &Bytes) -> Option<u64> {
    let value = u64::from_le_bytes(bytes.get(..8)?.try_into().ok()?);
    (hard_state(value) == *bytes).then_some(value)
}
