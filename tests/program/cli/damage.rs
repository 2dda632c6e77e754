//! Tests of the offline tools with corrupt directories.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use quipu::storage::Inspector;
use quipu::storage::fs::os::OsFs;
use serde_json::Value;

use super::support::*;

/// Length of an entry header.
const HEADER_BYTES: u64 = 80;

#[test]
fn a_flipped_bit_in_a_payload_is_located() {
    let fixture = Fixture::closed(100);
    for index in [3, 97] {
        let (file, position) = position_of(&fixture, index);
        let before = fs::read(&file).unwrap();
        change(&file, |bytes| bytes[(position + HEADER_BYTES) as usize + 5] ^= 4);
        let what = format!("entries {index} to {index} cannot be read: payload checksum of entry");
        expect_damage(&fixture, &file, position, &what);
        fs::write(&file, before).unwrap();
    }
    document("verify", &fixture.root(), 0);
}

#[test]
fn a_flipped_bit_in_a_header_is_located() {
    let fixture = Fixture::closed(100);
    let (file, position) = position_of(&fixture, 15);
    change(&file, |bytes| bytes[position as usize + 33] ^= 1);
    expect_damage(&fixture, &file, position, "entries 15 to 15 cannot be read: entry header");
    let lines = dump_lines(&fixture.root(), &[], 1);
    let entries = lines.iter().filter(|line| line["type"] == "entry");
    assert_eq!(entries.count(), 99, "all other entries must be printed");
    let damage: Vec<_> = lines.iter().filter(|line| line["type"] == "damage").collect();
    assert_eq!(damage.len(), 1);
    assert_eq!(damage[0]["position"], position);
    let table = log_tool("table", "dump", &fixture.root(), &[]);
    assert_eq!(table.status.code(), Some(1));
    assert!(stdout(&table).contains(&format!("{} at position {position}", file.display())));
}

/// Checksums cover every used byte of an intact segment.
#[test]
fn every_flipped_bit_of_a_sealed_segment_is_found() {
    let fixture = Fixture::closed(60);
    // Without the journal, each inspection is faster.
    let alone = fixture.root().with_file_name(LOG.to_string());
    fs::rename(fixture.log_dir(), &alone).unwrap();
    let file = files_in(&alone, "seg").remove(1);
    let good = fs::read(&file).unwrap();
    let inspect = || {
        let inspector = Inspector::open(Arc::new(OsFs::new()), &alone, None).unwrap();
        inspector.inspect(false, &mut |_| {})
    };
    let report = inspect();
    assert!(report.is_good(), "{report:?}");
    let end = report.logs[0].segments[1].end_position as usize;
    assert!(5000 < end && end < good.len(), "entries end at {end} of {}", good.len());
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 1 << (at % 8);
        fs::write(&file, &bad).unwrap();
        let report = inspect();
        let found = report.damage.iter().find(|damage| damage.file == file);
        if at < end {
            let found = found.unwrap_or_else(|| panic!("byte {at}: {report:?}"));
            assert!(found.position <= at as u64, "byte {at}: {found}");
        } else {
            assert_eq!(found, None, "byte {at} is free space");
            assert!(!report.notes.is_empty(), "byte {at}");
        }
    }
}

#[test]
fn a_truncated_file_is_corrupt() {
    let fixture = Fixture::closed(100);
    let (file, position) = position_of(&fixture, 20);
    change(&file, |bytes| bytes.truncate(position as usize + 10));
    expect_damage(&fixture, &file, position, "cannot be read: the file ends at");
    change(&file, Vec::clear);
    expect_damage(&fixture, &file, 0, "neither header can be read");
}

#[test]
fn a_missing_end_of_a_closed_log_is_not_a_torn_tail() {
    let fixture = Fixture::closed(100);
    let (file, position) = position_of(&fixture, 99);
    change(&file, |bytes| bytes[position as usize..].fill(0));
    expect_damage(&fixture, &file, position, "entries 99 to 100 cannot be read");
}

#[test]
fn a_torn_tail_is_a_note() {
    let fixture = Fixture::killed(100);
    let (file, position) = position_of(&fixture, 100);
    change(&file, |bytes| bytes[position as usize + 40..].fill(0));
    let report = document("verify", &fixture.root(), 0);
    assert_eq!(report["ok"], true);
    assert_eq!(report["closed_cleanly"], false);
    let note = &report["notes"][0];
    assert_eq!((&note["file"], &note["position"]), (&path(&file), &position.into()));
    let what = note["what"].as_str().unwrap();
    assert!(what.starts_with("torn tail:") && what.contains("entry 99"), "{what}");
    assert_eq!(report["logs"][0]["last_index"], 99);
    let segment = report["logs"][0]["segments"].as_array().unwrap().last().unwrap();
    assert_eq!(segment["end"], "torn-tail");
    let table = log_tool("table", "verify", &fixture.root(), &[]);
    assert_eq!(table.status.code(), Some(0));
    assert!(stdout(&table).contains("note    ") && stdout(&table).contains("\nok: "));
    assert_eq!(dump_lines(&fixture.root(), &["--from-index", "99"], 0)[0]["index"], 99);
}

#[test]
fn both_copies_of_a_segment_header_are_checked() {
    let fixture = Fixture::closed(40);
    for (copy, position) in [(0, 0), (1, 4096)] {
        let file = fixture.segments().remove(0);
        let good = fs::read(&file).unwrap();
        change(&file, |bytes| bytes[position as usize + 60] ^= 8);
        let what = format!("copy {copy} of the segment header is corrupt, the other is valid");
        expect_damage(&fixture, &file, position, &what);
        let report = document("stats", &fixture.root(), 1);
        assert_eq!(report["logs"][0]["segments"][0]["is_damaged"], true);
        assert_eq!(report["totals"]["entries"], 40, "the valid copy must be used");
        fs::write(&file, good).unwrap();
    }
}

#[test]
fn a_corrupt_checkpoint_is_found() {
    let fixture = Fixture::closed(40);
    let file = fixture.segments().remove(1);
    change(&file, |bytes| bytes[4608] ^= 1);
    expect_damage(&fixture, &file, 4608, "checkpoint checksum is");
}

#[test]
fn a_torn_index_is_a_note_but_a_wrong_one_is_corruption() {
    let fixture = Fixture::closed(60);
    let index = fixture.segments()[0].with_extension("idx");
    let good = fs::read(&index).unwrap();
    change(&index, |bytes| bytes[40] ^= 1);
    let report = document("verify", &fixture.root(), 0);
    assert_eq!(report["logs"][0]["segments"][0]["is_damaged"], false);
    assert_eq!(report["notes"][0]["file"], path(&index));
    fs::remove_file(&index).unwrap();
    let report = document("verify", &fixture.root(), 0);
    assert_eq!(report["notes"].as_array().unwrap().len(), 0);
    // A row with a wrong position and a valid checksum.
    let mut forged = good;
    forged[32 + 24] ^= 8;
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&forged[..28]);
    hasher.update(&forged[32..]);
    forged[28..32].copy_from_slice(&hasher.finalize().to_le_bytes());
    fs::write(&index, forged).unwrap();
    expect_damage(&fixture, &index, 0, "row 0 points to entry 1 at position");
}

#[test]
fn a_missing_segment_is_corruption() {
    let fixture = Fixture::closed(100);
    let segments = fixture.segments();
    let range = |n: usize| {
        let report = document("stats", &fixture.root(), 0);
        let segment = &report["logs"][0]["segments"][n];
        format!("entries {} to {} is missing", segment["first_index"], segment["last_index"])
    };
    for (n, segment) in segments.iter().enumerate().rev().skip(1) {
        let what = range(n);
        let good = fs::read(segment).unwrap();
        fs::remove_file(segment).unwrap();
        expect_damage(&fixture, &fixture.log_dir(), 0, &what);
        fs::write(segment, good).unwrap();
    }
    fs::remove_file(segments.last().unwrap()).unwrap();
    let report = document("verify", &fixture.root(), 1);
    let what = report["damage"][0]["what"].as_str().unwrap();
    assert!(what.contains("to 100 cannot be read: "), "{what}");
    for file in fixture.segments() {
        fs::remove_file(file).unwrap();
    }
    expect_damage(&fixture, &fixture.log_dir(), 0, "the journal has a watermark of 100");
    fs::remove_dir_all(fixture.log_dir()).unwrap();
    expect_damage(&fixture, &fixture.log_dir(), 0, "its directory is missing");
}

#[test]
fn segments_with_different_histories_are_corruption() {
    let fixture = Fixture::closed(100);
    let other = Fixture::closed(0);
    // The same entries after a different history, so that only the chain checksums differ.
    let dir = other.open();
    let (mut log, _) = dir.open_log(LOG).unwrap();
    log.truncate_suffix(1, 0, None).unwrap();
    append(&mut log, 100);
    dir.close_log(log).unwrap();
    dir.close().unwrap();
    let report = document("verify", &other.root(), 0);
    assert_eq!(report["ok"], true);
    let file = fixture.segments().remove(2);
    change(&file, |bytes| {
        // The chain checksum in both copies of the header, with valid header checksums.
        for at in [0, 4096] {
            bytes[at + 96] ^= 1;
            let mut hasher = crc32fast::Hasher::new();
            hasher.update(&bytes[at..at + 12]);
            hasher.update(&bytes[at + 16..at + 128]);
            let crc = hasher.finalize().to_le_bytes();
            bytes[at + 12..at + 16].copy_from_slice(&crc);
        }
    });
    expect_damage(&fixture, &file, 0, "its header continues entry");
}

#[test]
fn a_corrupt_copy_of_the_journal_is_distinguished_from_a_lost_journal() {
    let fixture = Fixture::closed(20);
    let copies: Vec<_> =
        ["a", "b"].iter().flat_map(|e| files_in(&fixture.root().join("meta"), e)).collect();
    let is_current = |path: &PathBuf| !path.ends_with("standby.a") && !path.ends_with("standby.b");
    let copies: Vec<_> = copies.into_iter().filter(is_current).collect();
    assert_eq!(copies.len(), 2);
    for copy in &copies {
        let good = fs::read(copy).unwrap();
        change(copy, |bytes| bytes[64 + 20] ^= 1);
        expect_damage(&fixture, copy, 64, "cannot be read, the other copy has it");
        change(copy, |bytes| bytes[20] ^= 1);
        expect_damage(&fixture, copy, 0, "the header of this copy");
        fs::remove_file(copy).unwrap();
        expect_damage(&fixture, copy, 0, "missing or cannot be read");
        fs::write(copy, good).unwrap();
    }
    for copy in &copies {
        change(copy, |bytes| bytes[64 + 20] ^= 1);
    }
    expect_damage(&fixture, &fixture.root().join("meta"), 0, "both copies are corrupt");
    fs::remove_dir_all(fixture.root().join("meta")).unwrap();
    expect_damage(&fixture, &fixture.root().join("meta"), 0, "the meta journal is missing");
}

#[test]
fn unknown_files_are_noted() {
    let fixture = Fixture::closed(20);
    let stray = fixture.log_dir().join("stray.txt");
    fs::write(&stray, "x").unwrap();
    fs::create_dir_all(fixture.root().join("quarantine").join("old")).unwrap();
    let report = document("verify", &fixture.root(), 0);
    let notes: Vec<_> = report["notes"].as_array().unwrap().iter().map(|n| &n["file"]).collect();
    assert_eq!(notes, [&path(&fixture.root().join("quarantine/old")), &path(&stray)]);
}

#[test]
fn a_segment_of_another_log_is_corruption_and_the_rest_is_inspected() {
    let fixture = Fixture::closed(20);
    let dir = fixture.open();
    let second = quipu::types::LogId(uuid::Uuid::from_u128(0x52));
    drop(new_log(&dir, second, 5));
    dir.close().unwrap();
    let from = fixture.segments().remove(0);
    let foreign = fixture.root().join("logs").join(second.to_string());
    let foreign = foreign.join("00000000000000000099-00000009.seg");
    fs::copy(from, &foreign).unwrap();
    let report = document("verify", &fixture.root(), 1);
    // The file name contains index 99, so the entries before it are missing, too.
    let damage = report["damage"].as_array().unwrap();
    assert!(damage[0]["what"].as_str().unwrap().contains("entries 6 to 98"), "{damage:?}");
    assert_eq!(damage[1]["file"], path(&foreign));
    assert!(damage[1]["what"].as_str().unwrap().contains("belongs to log"), "{damage:?}");
    assert_eq!(damage.len(), 2);
    assert_eq!(report["totals"]["entries"], 25);
}

#[test]
fn a_later_format_version_is_not_corruption() {
    let fixture = Fixture::closed(20);
    let file = fixture.segments().remove(0);
    change(&file, |bytes| {
        bytes[8] = 7;
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&bytes[..12]);
        hasher.update(&bytes[16..128]);
        let crc = hasher.finalize().to_le_bytes();
        bytes[12..16].copy_from_slice(&crc);
    });
    let report = document("verify", &fixture.root(), 1);
    assert_eq!(report["damage"], Value::Array(Vec::new()));
    assert_eq!(report["failures"][0]["file"], path(&file));
    let what = report["failures"][0]["what"].as_str().unwrap();
    assert!(what.starts_with("format version 7") && what.contains("newer program"), "{what}");
    fs::write(fixture.root().join("format.toml"), "quipu_format = 9\n").unwrap();
    let output = log_tool("table", "verify", &fixture.root(), &[]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("has format version 9"), "{}", stderr(&output));
}

fn path(path: &std::path::Path) -> Value {
    let path: PathBuf = path.into();
    path.to_str().unwrap().into()
}
