//! Tests scrubbing and the repair of corrupt entries.

use quipu_engine::storage::{Access, Entry, Error, Log, TailState};
use quipu_engine_testing::logs::*;
use quipu_engine_testing::sim_fs::SimFs;

/// Creates a log of 100 synced entries in several segments. Reopens it after `damage`.
fn reopened_after(
    damage: impl FnOnce(&SimFs),
) -> (SimFs, quipu_engine::storage::DataDir, Log, Vec<Entry>) {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    for _ in 0..100 {
        append(&mut log, 1, 100).unwrap();
        log.sync().unwrap();
    }
    log.record_watermark().unwrap();
    dir.journal().sync().unwrap();
    let entries = read_all(&log);
    drop((dir, log));
    fs.power_cut(|_| false);
    damage(&fs);
    let (dir, log, _) = reopen(&fs);
    (fs, dir, log, entries)
}

fn position_of(entries: &[Entry], base: u64, index: u64) -> usize {
    let before = &entries[base as usize - 1..index as usize - 1];
    let checkpoint = format!("state at {}", base - 1).len();
    let start = if base == 1 { 4608 } else { (4608 + checkpoint).next_multiple_of(8) };
    start + before.iter().map(|entry| entry.header.frame_bytes() as usize).sum::<usize>()
}

#[test]
fn scrubbing_finds_corruption_that_can_be_repaired() {
    let (fs, _dir, mut log, entries) = reopened_after(|_| {});
    let segments = log.reader().segments();
    let base = segments[1].base_index();
    let path = segment_paths(&fs)[1].clone();
    let at = position_of(&entries, base, base + 3) + 85;
    fs.damage(&path, |bytes| bytes[at] ^= 0x10);
    let mut bytes_read = 0;
    let reader = log.reader();
    assert!(
        reader
            .scrub_segment(reader.segments()[0].base_index(), &mut |n| bytes_read += n)
            .unwrap()
            .is_empty()
    );
    assert!(bytes_read >= 2048);
    let found = reader.scrub_segment(reader.segments()[1].base_index(), &mut |_| {}).unwrap();
    assert_eq!(found.len(), 1);
    assert_eq!((found[0].first_index, found[0].last_index), (base + 3, base + 3));
    assert_eq!(found[0].damage.file, path);
    assert_eq!(reader.faulty(), found, "the corruption must be recorded");
    let wanted = &entries[base as usize + 2..=base as usize + 2];
    log.repair(wanted).unwrap();
    assert!(reader.faulty().is_empty());
    assert_eq!(summaries(&read_all(&log)), summaries(&entries));
    assert_eq!(log.reclaim().unwrap(), 1, "the corrupt file must be removed");
    assert!(
        reader.scrub_segment(reader.segments()[1].base_index(), &mut |_| {}).unwrap().is_empty()
    );
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
    drop((_dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, report) = reopen(&fs);
    assert_eq!(report.case, TailState::Whole);
    assert_eq!(summaries(&read_all(&log))[..100], summaries(&entries));
}

/// The log reads ahead, and must not fail because of a sector that nobody needs.
#[test]
fn an_unreadable_sector_is_repaired() {
    let (fs, _dir, mut log, entries) = reopened_after(|_| {});
    let reader = log.reader();
    let base = reader.segments()[1].base_index();
    let path = segment_paths(&fs)[1].clone();
    fs.make_unreadable(&path, position_of(&entries, base, base + 6) as u64 / 512 + 1);
    let found = reader.scrub_segment(base, &mut |_| {}).unwrap();
    let [faulty] = &found[..] else { panic!("{found:?}") };
    let (first, last) = (faulty.first_index as usize, faulty.last_index as usize);
    let mut before = Vec::new();
    reader.read(base, first as u64 - 1, usize::MAX, Access::Blocking, &mut before).unwrap();
    assert_eq!(summaries(&before), summaries(&entries[base as usize - 1..first - 1]));
    log.repair(&entries[first - 1..last]).unwrap();
    assert_eq!(summaries(&read_all(&log)), summaries(&entries));
}

#[test]
fn a_replaced_segment_is_no_longer_synced() {
    let fs = SimFs::new();
    let (dir, mut log) = new_log(&fs);
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
    append(&mut log, 1, 100).unwrap();
    let entries = read_all(&log);
    let at = position_of(&entries, 1, 1) + 90;
    fs.damage(&segment_paths(&fs)[0], |bytes| bytes[at] ^= 1);
    log.repair(&entries).unwrap();
    assert_eq!(log.reclaim().unwrap(), 1, "the corrupt file must be removed");
    assert_eq!(log.sync().unwrap(), 2);
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, _) = reopen(&fs);
    assert_eq!(summaries(&read_all(&log)), summaries(&entries));
}

#[test]
fn segments_before_one_without_checkpoint_are_kept() {
    let (fs, dir, mut log, entries) = reopened_after(|_| {});
    let segments = log.reader().segments();
    let base = segments[2].base_index();
    let start = segments[2].base_offset();
    log.advance_log_start(start, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    let at = position_of(&entries, base, base) + 90;
    fs.damage(&segment_paths(&fs)[2], |bytes| {
        bytes[4608] ^= 1;
        bytes[at] ^= 1;
    });
    log.repair(&entries[base as usize - 1..base as usize]).unwrap();
    assert!(!log.reader().segments()[0].header().has_checkpoint);
    assert_eq!(log.reclaim().unwrap(), 1, "only the corrupt file must be removed");
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, _) = reopen(&fs);
    assert_eq!(log.tip().index, entries.len() as u64);
    assert!(
        log.reader().segments()[0].header().has_checkpoint,
        "the first segment must have a checkpoint"
    );
}

#[test]
fn several_gaps_in_one_segment_are_repaired_together() {
    let (_fs, _dir, mut log, entries) = reopened_after(|fs| {
        let path = segment_paths(fs)[0].clone();
        fs.damage(&path, |bytes| {
            bytes[4608 + 184 + 90] ^= 1;
            bytes[4608 + 5 * 184 + 3] ^= 1;
        });
    });
    assert!(log.repair(&entries[1..2]).is_err(), "entry 6 is also missing");
    log.repair(&[entries[1].clone(), entries[5].clone()]).unwrap();
    assert_eq!(summaries(&read_all(&log)), summaries(&entries));
}

#[test]
fn a_missing_segment_can_be_restored() {
    let (_fs, _dir, mut log, entries) = reopened_after(|fs| {
        let path = segment_paths(fs)[1].clone();
        remove(fs, &path);
    });
    let hole = log.reader().faulty()[0].clone();
    let wanted = &entries[hole.first_index as usize - 1..hole.last_index as usize];
    log.repair(wanted).unwrap();
    assert_eq!(summaries(&read_all(&log)), summaries(&entries));
    assert!(log.reader().faulty().is_empty());
}

/// No reader or scrubber visits a replica that waits for its repair, so only the repair can find
/// this corruption.
#[test]
fn a_repair_records_further_corruption_of_its_segment() {
    let (fs, _dir, mut log, entries) = reopened_after(|_| {});
    let reader = log.reader();
    let base = reader.segments()[1].base_index();
    let path = segment_paths(&fs)[1].clone();
    let damage =
        |index| fs.damage(&path, |bytes| bytes[position_of(&entries, base, index) + 85] ^= 1);
    let wanted = |log: &Log| -> Vec<Entry> {
        let missing = log.missing_entries().unwrap().missing.into_iter();
        missing
            .flat_map(|(first, last)| &entries[first as usize - 1..last as usize])
            .cloned()
            .collect()
    };
    damage(base + 3);
    assert!(reader.verify_segment(base).unwrap());
    damage(base + 1);
    assert!(matches!(log.repair(&wanted(&log)), Err(Error::RepairRejected(_))));
    log.repair(&wanted(&log)).unwrap();
    assert_eq!(summaries(&read_all(&log)), summaries(&entries));
}

/// A replica skips entries that no other one has. If their segment gets more corruption, it must
/// request both.
#[test]
fn the_missing_entries_of_a_segment_include_skipped_ones() {
    let (fs, _dir, log, entries) = reopened_after(|_| {});
    let reader = log.reader();
    let base = reader.segments()[1].base_index();
    for index in [base + 1, base + 3] {
        let position = position_of(&entries, base, index) + 85;
        fs.damage(&segment_paths(&fs)[1], |bytes| bytes[position] ^= 1);
    }
    assert!(reader.verify_segment(base).unwrap());
    let missing = log.missing_after(base + 2).unwrap().missing;
    assert_eq!(missing, [(base + 1, base + 1), (base + 3, base + 3)]);
    assert_eq!(log.missing_after(base + 3), None);
}

#[test]
fn repairs_with_entries_of_another_history_are_rejected() {
    let (_fs, _dir, mut log, entries) = reopened_after(|fs| {
        let path = segment_paths(fs)[0].clone();
        fs.damage(&path, |bytes| bytes[4608 + 2 * 184 + 90] ^= 1);
    });
    assert_eq!(
        log.reader()
            .scrub_segment(log.reader().segments()[0].base_index(), &mut |_| {})
            .unwrap()
            .len(),
        1
    );
    let mut other = entries[2].clone();
    other.header.producer_id = 77;
    let rejected = log.repair(&[other]).unwrap_err();
    assert!(matches!(&rejected, Error::RepairRejected(why) if why.contains("chain")), "{rejected}");
    let mut torn = entries[2].clone();
    torn.payload = payload(9, 100);
    assert!(log.repair(&[torn]).unwrap_err().to_string().contains("corrupt"));
    assert!(log.repair(&[]).is_err());
    assert_eq!(log.reader().faulty().len(), 1, "the corruption must remain");
    log.repair(&entries[2..3]).unwrap();
    assert_eq!(summaries(&read_all(&log)), summaries(&entries));
}

#[test]
fn a_lost_tail_can_be_restored() {
    let (fs, dir, mut log, entries) = reopened_after(|fs| {
        let path = segment_paths(fs).pop().unwrap();
        fs.damage(&path, |bytes| {
            let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
            bytes[end - 200..].fill(0);
        });
    });
    let lost = log.lost_tail().unwrap();
    assert_eq!(lost.last_index, 100);
    let mut later = entries[lost.first_index as usize - 1..].to_vec();
    later.last_mut().unwrap().header.term = 9;
    assert!(log.repair(&later).is_err(), "entries of a later term must be rejected");
    log.repair(&entries[lost.first_index as usize - 1..]).unwrap();
    assert_eq!((log.lost_tail(), log.tip().index), (None, 100));
    append(&mut log, 1, 100).unwrap();
    log.sync().unwrap();
    drop((dir, log));
    fs.power_cut(|_| false);
    let (_dir, log, report) = reopen(&fs);
    assert_eq!((report.case, report.last_index), (TailState::Whole, 101));
    assert_eq!(summaries(&read_all(&log))[..100], summaries(&entries));
}

#[test]
fn a_crash_during_a_repair_leaves_a_valid_log() {
    let damage = |fs: &SimFs| {
        let path = segment_paths(fs)[0].clone();
        fs.damage(&path, |bytes| bytes[4608 + 2 * 184 + 90] ^= 1);
    };
    for failing in 0..4 {
        let (fs, dir, mut log, entries) = reopened_after(damage);
        fs.fail_sync(failing);
        let repaired = log.repair(&entries[2..3]);
        fs.fail_sync(u64::MAX);
        drop((dir, log));
        fs.power_cut(|_| failing % 2 == 0);
        let (_dir, log, report) = reopen(&fs);
        let is_repaired = log
            .reader()
            .scrub_segment(log.reader().segments()[0].base_index(), &mut |_| {})
            .unwrap()
            .is_empty();
        assert!(is_repaired || repaired.is_err(), "a successful repair must be durable");
        assert_eq!(report.last_index, 100);
        let good = read_from(&log.reader(), 4).unwrap();
        assert_eq!(summaries(&good), summaries(&entries)[3..]);
    }
}
