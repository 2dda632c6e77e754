//! The state of the mirrors that this node runs.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use quipu_protocol::proto::v1::{ErrorDetail, MirrorState, OffsetRange};
use quipu_protocol::skips;
use quipu_protocol::types::{EARLIEST_TIME_MS, LogId, now_ms};

/// Time for which an answer of the origin counts as current. Nodes ask every second.
const CURRENT_FOR: Duration = Duration::from_secs(2);
/// Time without an answer of the origin after which it counts as unreachable.
const SILENT_AFTER: Duration = Duration::from_secs(5);
/// Time without an answer of the origin after which a mirror counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(30);

/// The state of a copied partition that this node leads.
#[derive(Debug, Clone)]
pub struct MirrorStatus {
    /// The name of the link.
    pub link: String,
    pub is_paused: bool,
    /// True while a task copies the partition.
    has_task: bool,
    /// True while the stream of the mirror is open.
    pub is_open: bool,
    /// The version of the topic's role in which the origin has confirmed that its log continues
    /// this one, or has refused to. 0 until then.
    pub confirmed_version: u64,
    /// The first offset that is not copied yet.
    pub end_offset: u64,
    /// Append time of the last copied entry.
    pub append_time_ms: i64,
    /// The first offset that is not committed in the origin, as last reported.
    pub high_watermark: u64,
    /// The offsets that the origin has skipped, as last reported.
    pub skips: Vec<OffsetRange>,
    /// The age of the first missing record at the last measurement.
    pub lag_ms_then: u64,
    /// The last measurement by the leader of the origin, or the start of the task.
    pub measured: Instant,
    /// The time of the last contact, or of the start of the task.
    pub contact: Instant,
    /// True once the leader of the origin has answered.
    pub has_contact: bool,
    pub received_bytes: u64,
    /// The state and the error since the last failure. `None` while the mirror runs.
    pub failure: Option<(MirrorState, ErrorDetail)>,
    /// The first offset that the origin may lack, from a divergence until the next stream opens.
    pub diverged_offset: Option<u64>,
    /// The reason why the last report to the origin has failed.
    pub report_error: Option<ErrorDetail>,
}

impl MirrorStatus {
    /// Creates the state of a mirror that starts.
    pub fn new(link: &str) -> Self {
        Self {
            link: link.to_owned(),
            is_paused: false,
            has_task: false,
            is_open: false,
            confirmed_version: 0,
            end_offset: 0,
            append_time_ms: 0,
            high_watermark: 0,
            skips: Vec::new(),
            lag_ms_then: 0,
            measured: Instant::now(),
            contact: Instant::now(),
            has_contact: false,
            received_bytes: 0,
            failure: None,
            diverged_offset: None,
            report_error: None,
        }
    }

    /// Notes the answer of the origin's leader: its high watermark, and the age of the first record
    /// that is missing here.
    pub fn note_lag(&mut self, high_watermark: u64, lag_ms: u64) {
        // Answers can overtake each other.
        self.high_watermark = self.high_watermark.max(high_watermark);
        self.lag_ms_then = lag_ms;
        self.measured = Instant::now();
        self.contact = self.measured;
        self.has_contact = true;
    }

    /// Notes why the mirror was interrupted. An outage of the origin does not hide that it has
    /// deleted the topic.
    pub fn note_failure(&mut self, state: MirrorState, error: ErrorDetail) {
        self.is_open = false;
        let is_deleted = matches!(self.failure, Some((MirrorState::OriginDeleted, _)));
        if !(is_deleted && state == MirrorState::Connecting) {
            self.failure = Some((state, error));
        }
    }

    /// Returns the offset from which the origin may have other records than the mirror, or none.
    pub fn common_end(&self) -> Option<u64> {
        match self.failure {
            Some((MirrorState::OriginDeleted, _)) => Some(0),
            Some((MirrorState::Diverged, _)) => Some(self.diverged_offset.unwrap_or(0)),
            _ => self.diverged_offset,
        }
    }

    /// Returns the number of records that are missing, as far as known.
    pub fn lag_records(&self) -> u64 {
        skips::count(&self.skips, self.end_offset..self.high_watermark)
    }

    /// Notes the skips of the origin, unless a later answer has overtaken these.
    pub fn note_skips(&mut self, skips: &[OffsetRange]) {
        let end = |skips: &[OffsetRange]| skips.last().map(|skip| skip.end);
        if end(skips) > end(&self.skips) {
            self.skips = skips.to_vec();
        }
    }

    /// Returns the age of the first record that is missing or may be missing. While the origin does
    /// not answer, it may have new records, so the result grows.
    pub fn lag_ms(&self) -> u64 {
        let silence = self.contact.elapsed();
        match self.lag_records() {
            // All records since the last one that was copied may be missing.
            _ if !self.has_contact && self.append_time_ms > EARLIEST_TIME_MS => {
                u64::try_from(now_ms().saturating_sub(self.append_time_ms)).unwrap_or(0)
            }
            0 if self.has_contact && silence <= CURRENT_FOR => 0,
            0 => silence.as_millis() as u64,
            _ => self.lag_ms_then + self.measured.elapsed().as_millis() as u64,
        }
    }

    /// Returns the state for users.
    pub fn state(&self) -> MirrorState {
        let silence = self.contact.elapsed();
        match &self.failure {
            _ if self.is_paused => MirrorState::Paused,
            None | Some((MirrorState::Connecting, _)) if silence > STALLED_AFTER => {
                MirrorState::Stalled
            }
            Some((state, _)) => *state,
            None if !self.is_open || !self.has_contact => MirrorState::Connecting,
            None if silence > SILENT_AFTER => MirrorState::Connecting,
            None if self.end_offset >= self.high_watermark => MirrorState::Live,
            None => MirrorState::Behind,
        }
    }
}

/// The mirrors that this node runs.
#[derive(Debug, Default)]
pub struct Mirrors(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The mirrors by local log, also those of paused links.
    running: HashMap<LogId, MirrorStatus>,
    /// Counters by link.
    totals: BTreeMap<String, LinkTotals>,
}

/// The counters of a link since the start of the node.
#[derive(Debug, Clone, Copy, Default)]
pub struct LinkTotals {
    /// Size of the copied entries.
    pub received_bytes: u64,
    /// Records that the origin deleted before they were copied.
    pub missed_records: u64,
    /// Matching topics that are not copied. Only on the node that compares the topics.
    pub not_mirrored: u64,
}

impl Mirrors {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("no thread panics while it holds the lock")
    }

    /// Notes that a stream for a mirror starts.
    pub fn start(&self, log: LogId, link: &str) {
        let mut inner = self.lock();
        let status = inner.running.entry(log).or_insert_with(|| MirrorStatus::new(link));
        link.clone_into(&mut status.link);
        status.has_task = true;
        status.is_paused = false;
        status.failure = None;
    }

    /// Notes that a mirror no longer has a stream.
    pub fn end(&self, log: LogId) {
        self.update(log, |status| {
            status.has_task = false;
            status.is_open = false;
            status.failure = None;
        });
    }

    /// Notes the end that the local log had a moment ago. An open stream can have copied more
    /// since.
    pub fn note_stored(&self, log: LogId, end_offset: u64, append_time_ms: i64) {
        self.update(log, |status| {
            if !status.is_open {
                status.end_offset = end_offset;
                status.append_time_ms = append_time_ms;
            }
        });
    }

    /// Keeps the given mirrors of a link, and those with a task, which can have started since.
    pub fn set_all(&self, link: &str, is_paused: bool, logs: &HashSet<LogId>) {
        let mut inner = self.lock();
        let is_kept = |log: &LogId, status: &MirrorStatus| status.has_task || logs.contains(log);
        inner.running.retain(|log, status| status.link != link || is_kept(log, status));
        for log in logs {
            let status = inner.running.entry(*log).or_insert_with(|| MirrorStatus::new(link));
            status.is_paused = is_paused;
        }
    }

    /// Removes everything about deleted links.
    pub fn retain_links(&self, is_there: impl Fn(&str) -> bool) {
        let mut inner = self.lock();
        inner.running.retain(|_, status| status.has_task || is_there(&status.link));
        inner.totals.retain(|link, _| is_there(link));
    }

    /// Changes the state of a mirror.
    pub fn update(&self, log: LogId, change: impl FnOnce(&mut MirrorStatus)) {
        if let Some(status) = self.lock().running.get_mut(&log) {
            change(status);
        }
    }

    /// Adds to the counters of a link.
    pub fn count(&self, link: &str, received_bytes: u64, missed_records: u64) {
        self.change_totals(link, |totals| {
            totals.received_bytes += received_bytes;
            totals.missed_records += missed_records;
        });
    }

    /// Notes the number of matching topics that a link does not copy.
    pub fn note_not_mirrored(&self, link: &str, topics: u64) {
        self.change_totals(link, |totals| totals.not_mirrored = topics);
    }

    /// Forgets these numbers, because another node compares the topics.
    pub fn forget_not_mirrored(&self) {
        self.lock().totals.values_mut().for_each(|totals| totals.not_mirrored = 0);
    }

    fn change_totals(&self, link: &str, change: impl FnOnce(&mut LinkTotals)) {
        let mut inner = self.lock();
        if !inner.totals.contains_key(link) {
            inner.totals.insert(link.to_owned(), LinkTotals::default());
        }
        change(inner.totals.get_mut(link).expect("it was just inserted"));
    }

    /// Returns the state of a mirror.
    pub fn get(&self, log: LogId) -> Option<MirrorStatus> {
        self.lock().running.get(&log).cloned()
    }

    /// Returns the state of all mirrors.
    pub fn all(&self) -> Vec<(LogId, MirrorStatus)> {
        self.lock().running.iter().map(|(log, status)| (*log, status.clone())).collect()
    }

    /// Returns the counters by link.
    pub fn totals(&self) -> BTreeMap<String, LinkTotals> {
        self.lock().totals.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_zero_only_if_the_origin_answers_and_no_record_is_missing() {
        let mut status = MirrorStatus::new("hq");
        assert_eq!(status.state(), MirrorState::Connecting);
        status.append_time_ms = now_ms() - 90_000;
        assert!(status.lag_ms() >= 90_000, "the origin has never answered");
        status.is_open = true;
        status.note_lag(0, 0);
        assert_eq!((status.state(), status.lag_ms()), (MirrorState::Live, 0));
        status.note_lag(5, 8_000);
        assert_eq!((status.state(), status.lag_records()), (MirrorState::Behind, 5));
        assert!(status.lag_ms() >= 8_000);
        status.end_offset = 5;
        assert_eq!((status.state(), status.lag_ms()), (MirrorState::Live, 0));
    }

    #[test]
    fn late_reports_do_not_undo_the_progress_of_a_mirror() {
        let mirrors = Mirrors::default();
        let log = LogId(uuid::Uuid::from_u128(1));
        mirrors.start(log, "hq");
        mirrors.update(log, |status| {
            status.is_open = true;
            status.end_offset = 6;
        });
        mirrors.retain_links(|_| false);
        mirrors.set_all("hq", false, &HashSet::new());
        mirrors.note_stored(log, 0, 0);
        assert_eq!(mirrors.get(log).map(|status| status.end_offset), Some(6));
        mirrors.end(log);
        mirrors.set_all("hq", false, &HashSet::new());
        assert!(mirrors.get(log).is_none());
    }

    #[test]
    fn a_mirror_whose_origin_is_silent_does_not_count_as_current() {
        let mut status = MirrorStatus { is_open: true, ..MirrorStatus::new("hq") };
        status.note_lag(0, 0);
        status.contact -= SILENT_AFTER * 2;
        assert_eq!(status.state(), MirrorState::Connecting, "the stream hangs without an error");
        assert!(status.lag_ms() >= 10_000);
        status.contact -= STALLED_AFTER;
        assert_eq!(status.state(), MirrorState::Stalled);
        status.failure = Some((MirrorState::Connecting, ErrorDetail::default()));
        assert_eq!(status.state(), MirrorState::Stalled);
        status.is_paused = true;
        assert_eq!(status.state(), MirrorState::Paused);
        assert!(status.lag_ms() >= 40_000);
    }
}
