//! The commands of the scan for a filtered queue.

use std::ops::Range;

use super::*;
use crate::partition::{AddRecords, ScanStart};

/// Returns the command of a scan whose filter selects the even offsets.
fn add(offsets: Range<u64>, reset_id: u64) -> Command {
    let Range { start, end } = offsets;
    let records = offsets
        .filter(|offset| offset % 2 == 0)
        .map(|offset| UpcomingRecord { offset, ..UpcomingRecord::default() });
    let upcoming = Upcoming { start, end, records: records.collect(), ..Upcoming::default() };
    Command::AddRecords(AddRecords {
        group: group("q"),
        upcoming,
        reset_id,
        ..AddRecords::default()
    })
}

fn scan_start(cluster: &Cluster) -> ScanStart {
    cluster.replica.state.groups().scan_start(&QueueRef { group: group("q"), start: 0 }, 0)
}

#[test]
fn a_command_from_before_a_reset_skips_no_record() {
    let mut cluster = Cluster::new(10);
    let reset = ResetOffsets { group: group("q"), id: 7, ..ResetOffsets::default() };
    cluster.apply(&Command::ResetOffsets(reset)).unwrap();
    assert_eq!(cluster.apply(&add(0..10, 0)), Err(Rejection::OutdatedReset));
    assert_eq!(scan_start(&cluster), ScanStart { cursor: 0, reset_id: 7, has_enough: false });
}

#[test]
fn a_queue_without_workers_takes_each_match_once_until_it_has_enough() {
    let mut cluster = Cluster::new(3_000);
    for (offsets, cursor, has_enough) in [
        (0..1_000, 1_000, false),
        (0..1_000, 1_000, false),
        (1_500..2_000, 1_000, false),
        (500..2_000, 2_000, true),
    ] {
        cluster.apply(&add(offsets, 0)).unwrap();
        assert_eq!(scan_start(&cluster), ScanStart { cursor, reset_id: 0, has_enough });
    }
}
