//! Retention by size: the number of segments to remove, and the length of segments. No I/O;
//! [`super::Log`] does the work.
//!
//! Retention by age is a command in the log, so that replicas do not depend on their own clocks.
//!
//! # Invariants
//! * Only records count towards a size limit. Otherwise, workers could delete records merely by
//!   returning them. Commands have a separate limit, which deletes no record that a group needs.

/// Properties of a segment that matter for retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentFacts {
    /// Length of its entries and its checkpoint.
    pub(super) bytes: u64,
    /// Length of its entries with records.
    pub(super) record_bytes: u64,
    pub(super) has_records: bool,
    /// True if the segment starts with a checkpoint, so that a log can start with it.
    pub(super) has_checkpoint: bool,
}

/// Number of segments of a log at its size limit. With fewer, each removal would be large and more
/// data than needed would stay. With more, the log would roll too often.
const PARTS: u64 = 4;
/// Minimum segment length chosen for retention. Each segment costs a directory sync and a
/// checkpoint.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// Returns the segment length for a log that keeps at most `kept_bytes`, or `max` without a limit.
/// Shorter lengths are powers of two, so that logs can recycle each other's files.
///
/// Measured with 16 logs of 16 MiB each: with segments of 64 MiB, a node wrote 2 GiB of files
/// before it reused the first one. On a machine that reclaims idle memory, the kernel needed a
/// quarter of all time to get it back. With segments of 4 MiB, the node uses 370 MiB.
pub(super) fn segment_bytes(kept_bytes: Option<u64>, max: u64) -> u64 {
    let Some(kept_bytes) = kept_bytes else { return max };
    let part = (kept_bytes / PARTS).max(SEGMENT_BYTES_MIN);
    let rounded = 1 << part.ilog2();
    rounded.min(max)
}

/// Returns the length of a segment with a checkpoint: at least `full`, at most `max`, and long
/// enough to consist mostly of entries.
pub(super) fn with_checkpoint(full: u64, checkpoint_bytes: u64, max: u64) -> u64 {
    full.max((PARTS * checkpoint_bytes).next_power_of_two()).min(max)
}

/// Returns the number of oldest segments to remove, of which the log does not need any for its last
/// `kept_bytes` of records.
///
/// `segments` are those of one log, oldest first. The last, active segment is never removed, and
/// the first remaining one has a checkpoint.
///
/// DURABILITY: a segment can be longer than the limit, which may be new. Without it, too few
/// records would remain, or none. Commands do not count: otherwise, workers that return the records
/// of a queue would delete them. [`excess_commands`] limits these.
pub(super) fn choose(segments: &[SegmentFacts], kept_bytes: u64) -> usize {
    let mut bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
    let mut record_bytes: u64 = segments.iter().map(|segment| segment.record_bytes).sum();
    let count = segments.iter().take_while(|segment| {
        bytes -= segment.bytes;
        record_bytes -= segment.record_bytes;
        // Without records, a segment matters for recovery only, like all segments of the metadata.
        (if segment.has_records { record_bytes } else { bytes }) >= kept_bytes
    });
    start_at(segments, count.count())
}

/// Returns the number of oldest segments to remove, so that the commands in the others take at most
/// `bytes_max`.
pub(super) fn excess_commands(segments: &[SegmentFacts], bytes_max: u64) -> usize {
    let commands = |segment: &SegmentFacts| segment.bytes - segment.record_bytes;
    let mut bytes: u64 = segments.iter().map(commands).sum();
    let count = segments.iter().take_while(|segment| {
        let is_excess = bytes > bytes_max;
        bytes -= commands(segment);
        is_excess
    });
    start_at(segments, count.count())
}

/// Returns the number of the last segment up to `count` with which the log can start.
fn start_at(segments: &[SegmentFacts], count: usize) -> usize {
    let last = count.min(segments.len().saturating_sub(1));
    (1..=last).rev().find(|first| segments[*first].has_checkpoint).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segments() -> Vec<SegmentFacts> {
        let record_bytes = 100;
        let (has_records, has_checkpoint) = (true, true);
        vec![SegmentFacts { bytes: 100, record_bytes, has_records, has_checkpoint }; 5]
    }

    #[test]
    fn commands_use_up_nothing_of_the_limit_for_records() {
        let mut segments = segments();
        // A queue whose workers return the records again and again.
        segments[1..].iter_mut().for_each(|segment| {
            (segment.record_bytes, segment.has_records) = (0, false);
        });
        assert_eq!(choose(&segments, 1), 0);
        assert_eq!([400, 399, 99].map(|max| excess_commands(&segments, max)), [0, 2, 4]);
        segments[0] = segments[1];
        assert_eq!(choose(&segments, 200), 3, "a log without records, like the metadata");
    }

    #[test]
    fn segments_are_a_fraction_of_the_size_limit() {
        const MIB: u64 = 1 << 20;
        for (kept, bytes) in
            [(1, MIB), (16 * MIB, 4 * MIB), (31 * MIB, 4 * MIB), (u64::MAX, 64 * MIB)]
        {
            assert_eq!(segment_bytes(Some(kept), 64 * MIB), bytes, "{kept} bytes are kept");
        }
        assert_eq!(segment_bytes(None, 64 * MIB), 64 * MIB);
        assert_eq!(segment_bytes(Some(16 * MIB), 8192), 8192, "never longer than configured");
        for (checkpoint, bytes) in [(0, MIB), (700_000, 4 * MIB), (17 * MIB, 64 * MIB)] {
            assert_eq!(with_checkpoint(MIB, checkpoint, 64 * MIB), bytes, "{checkpoint} bytes");
        }
    }

    #[test]
    fn the_oldest_segments_are_removed_while_the_others_are_as_long_as_the_limit() {
        for (kept_bytes, count) in [(500, 0), (401, 0), (400, 1), (300, 2), (1, 4), (0, 4)] {
            assert_eq!(choose(&segments(), kept_bytes), count, "at least {kept_bytes} bytes");
        }
        assert_eq!(choose(&[], 0), 0);
    }

    #[test]
    fn a_log_never_starts_at_a_segment_without_checkpoint() {
        let mut segments = segments();
        segments[3].has_checkpoint = false;
        assert_eq!(choose(&segments, 200), 2);
        assert_eq!(choose(&segments, 199), 2);
    }
}
