//! Tests of the offline tools with intact directories.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use quipu::storage::fs::Fs as _;
use quipu::storage::fs::os::OsFs;
use quipu::storage::{Config, DataDir, Tip};
use quipu::types::LogId;
use quipu_testing::program;
use uuid::Uuid;

use super::support::*;

#[test]
fn an_intact_directory_log_or_segment_is_verified() {
    let fixture = Fixture::closed(100);
    let segments = fixture.segments();
    assert!(segments.len() > 2, "the log must have several segments: {segments:?}");
    for path in [&fixture.root(), &fixture.log_dir(), &segments[0], segments.last().unwrap()] {
        for command in ["verify", "stats"] {
            let report = document(command, path, 0);
            assert_eq!(report["ok"], true, "{report:#}");
            assert_eq!(report["damage"].as_array().unwrap().len(), 0);
            assert_eq!(report["notes"].as_array().unwrap().len(), 0, "{report:#}");
            let table = log_tool("table", command, path, &[]);
            assert_eq!(table.status.code(), Some(0));
            assert_eq!(stderr(&table), "", "there must be no progress output without a terminal");
        }
    }
}

#[test]
fn stats_match_the_appended_entries() {
    let fixture = Fixture::closed(100);
    let report = document("stats", &fixture.root(), 0);
    assert_eq!(report["kind"], "data-directory");
    assert_eq!(report["in_use"], false);
    assert_eq!(report["closed_cleanly"], true);
    assert_eq!(report["totals"]["logs"], 1);
    assert_eq!(report["totals"]["entries"], 100);
    assert_eq!(report["totals"]["records"], 180);
    let log = &report["logs"][0];
    assert_eq!(log["log"], LOG.to_string());
    assert_eq!((&log["first_index"], &log["last_index"]), (&1.into(), &100.into()));
    assert_eq!((&log["log_start_offset"], &log["log_end_offset"]), (&0.into(), &180.into()));
    assert_eq!(log["watermark"], 100);
    assert_eq!(log["closed_cleanly"], true);
    let segments = log["segments"].as_array().unwrap();
    assert_eq!(segments.len(), fixture.segments().len());
    let mut next_index = 1;
    for (n, segment) in segments.iter().enumerate() {
        assert_eq!(segment["base_index"], next_index);
        assert_eq!(segment["is_damaged"], false, "{segment:#}");
        assert_eq!(segment["is_active"], n + 1 == segments.len());
        assert_eq!(segment["end"], "whole");
        assert_eq!(segment["file_bytes"], fixture.segments()[n].metadata().unwrap().len());
        next_index = segment["last_index"].as_u64().unwrap() + 1;
    }
    assert_eq!(segments[0]["first_append_time_ms"], TIME_MS + 1000);
    let table = stdout(&log_tool("table", "stats", &fixture.root(), &[]));
    assert!(table.contains("offsets 0 to 180 (exclusive), indices 1 to 100"), "{table}");
}

#[test]
fn the_documented_fields_exist() {
    let fixture = Fixture::closed(5);
    let report = document("verify", &fixture.root(), 0);
    let fields = |value: &serde_json::Value| {
        value.as_object().unwrap().keys().cloned().collect::<Vec<_>>().join(" ")
    };
    assert_eq!(
        fields(&report),
        "closed_cleanly damage failures in_use journal kind logs notes ok path totals"
    );
    assert_eq!(
        fields(&report["logs"][0]),
        "closed_cleanly dir first_index last_index log log_end_offset log_start_offset segments \
         totals watermark"
    );
    assert_eq!(
        fields(&report["logs"][0]["segments"][0]),
        "base_index base_offset checkpoint_bytes end end_offset end_position entries file \
         file_bytes first_append_time_ms first_index generation is_active is_damaged is_recycled \
         last_append_time_ms last_index origin payload_bytes records"
    );
    assert_eq!(fields(&report["totals"]), "entries file_bytes logs payload_bytes records segments");
    assert_eq!(fields(&report["journal"]), "generation records sequence");
    let line = &dump_lines(&fixture.root(), &["--records", "--max-entries", "1"], 0)[0];
    assert_eq!(
        fields(line),
        "append_time_ms base_offset base_sequence chain_checksum file flags format index kind log \
         payload_crc payload_len position producer_epoch producer_id record_count records \
         synced_index term type"
    );
    assert_eq!(fields(&line["records"][0]), "event_time_ms headers key offset value");
}

#[test]
fn dump_prints_all_entries_in_order() {
    let fixture = Fixture::closed(100);
    let lines = dump_lines(&fixture.root(), &[], 0);
    let indices: Vec<u64> = lines.iter().map(|line| line["index"].as_u64().unwrap()).collect();
    assert_eq!(indices, (1..=100).collect::<Vec<_>>());
    assert!(lines.iter().all(|line| line["type"] == "entry" && line["records"].is_null()));
    let from = dump_lines(&fixture.root(), &["--from-index", "42", "--max-entries", "3"], 0);
    assert_eq!(from, lines[41..44]);
    let offset = lines[70]["base_offset"].as_u64().unwrap() + 1;
    let from = dump_lines(&fixture.root(), &["--from-offset", &offset.to_string()], 0);
    assert_eq!(from, lines[70..], "the first entry must contain the offset");
    let table = stdout(&log_tool("table", "dump", &fixture.root(), &[]));
    assert_eq!(table.lines().filter(|line| line.contains("2023-11-14T22:")).count(), 100);
    let one = dump_lines(&fixture.segments()[1], &[], 0);
    assert!(one.len() < 100 && lines.windows(one.len()).any(|some| some == one));
}

#[test]
fn dump_prints_records_as_text_or_hex_up_to_the_preview_length() {
    let fixture = Fixture::closed(4);
    for line in &dump_lines(&fixture.root(), &["--records", "--preview", "6"], 0) {
        let index = &line["index"];
        let offset = line["base_offset"].as_u64().unwrap();
        let expected = serde_json::json!([
            {
                "offset": offset, "event_time_ms": TIME_MS,
                "key": {"bytes": 5, "text": format!("key-{index}")},
                "value": {"bytes": 10, "text": "value-"},
                "headers": [["trace", {"bytes": 3, "text": "abc"}]],
            },
            {
                "offset": offset + 1, "event_time_ms": null, "key": null,
                "value": {"bytes": 3, "hex": format!("ff000{index}")}, "headers": [],
            },
        ]);
        assert_eq!(line["records"], expected);
    }
    let table = stdout(&log_tool("table", "dump", &fixture.root(), &["--records"]));
    assert!(
        table.contains("offset 2  key \"key-2\"  value \"value-2 ä\"  trace: \"abc\""),
        "{table}"
    );
    assert!(table.contains("offset 3  key -  value 0xff0002"), "{table}");
}

#[test]
fn the_tools_do_not_change_a_directory() {
    let killed = Fixture::killed(60);
    change(&killed.segments()[1], |bytes| bytes[20] ^= 1);
    let end = killed.segments().pop().unwrap();
    change(&end, |bytes| *bytes.last_mut().unwrap() = 7);
    fs::write(killed.log_dir().join("stray"), "x").unwrap();
    fs::remove_file(killed.root().join(".lock")).unwrap();
    for fixture in [Fixture::closed(60), killed, Fixture::empty()] {
        let before = fixture.snapshot();
        for command in ["dump", "verify", "stats"] {
            for path in [fixture.root(), fixture.log_dir()] {
                log_tool("table", command, &path, &[]);
                log_tool("json", command, &path, &[]);
            }
        }
        assert_eq!(fixture.snapshot(), before);
    }
}

#[test]
fn a_directory_in_use_is_read_and_reported_as_such() {
    let fixture = Fixture::empty();
    let dir = fixture.open();
    let mut log = new_log(&dir, LOG, 50);
    let report = document("verify", &fixture.root(), 0);
    assert_eq!(report["in_use"], true);
    assert_eq!(report["closed_cleanly"], false);
    assert_eq!(report["totals"]["entries"], 50);
    let what = report["notes"][0]["what"].as_str().unwrap();
    assert!(what.contains("a process is using this data directory"), "{what}");
    append(&mut log, 50);
    dir.close_log(log).unwrap();
    dir.close().unwrap();
    assert_eq!(document("verify", &fixture.root(), 0)["in_use"], false);
}

#[test]
fn a_log_that_is_being_written_is_not_reported_as_corrupt() {
    let fixture = Fixture::empty();
    let dir = fixture.open();
    let mut log = new_log(&dir, LOG, 1);
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for _ in 0..400 {
                append(&mut log, 5);
                log.sync().unwrap();
                let end = log.reader().log_end_offset();
                log.advance_log_start(end.saturating_sub(200), u64::MAX).unwrap();
                dir.journal().sync().unwrap();
                log.reclaim().unwrap();
            }
        });
        let mut checks = 0;
        while !writer.is_finished() || checks < 3 {
            document("verify", &fixture.root(), 0);
            checks += 1;
        }
    });
}

#[test]
fn a_check_of_the_lock_does_not_prevent_a_server_start() {
    let fixture = Fixture::closed(1);
    let lock = fixture.root().join(".lock");
    // A check holds the lock briefly. Here it holds it for longer, so that the server must wait. On
    // a slow machine this may take too long, so one success is sufficient.
    let is_taken_in_time = || {
        let checking = fs::File::open(&lock).unwrap();
        rustix::fs::flock(&checking, rustix::fs::FlockOperation::LockShared).unwrap();
        thread::scope(|scope| {
            let taking = scope.spawn(|| OsFs::new().try_lock(&lock).unwrap().is_some());
            thread::sleep(Duration::from_millis(8));
            drop(checking);
            taking.join().unwrap()
        })
    };
    assert!((0..20).any(|_| is_taken_in_time()));
}

#[test]
fn a_log_with_truncations_retention_and_resets_is_intact() {
    let fixture = Fixture::empty();
    let dir = fixture.open();
    let mut log = new_log(&dir, LOG, 90);
    log.truncate_suffix(70, 10, None).unwrap();
    append(&mut log, 40);
    log.sync().unwrap();
    log.advance_log_start(60, u64::MAX).unwrap();
    dir.journal().sync().unwrap();
    log.reclaim().unwrap();
    let second = LogId(Uuid::from_u128(0x52));
    let mut other = new_log(&dir, second, 30);
    other.advance_log_start(20, u64::MAX).unwrap();
    let tip = Tip { index: 500, term: 4, end_offset: 900, ..log.tip() };
    other.reset(tip, b"a snapshot").unwrap();
    other.sync().unwrap();
    dir.close_log(other).unwrap();
    dir.close_log(log).unwrap();
    dir.close().unwrap();
    let report = document("verify", &fixture.root(), 0);
    let log = &report["logs"][0];
    assert_eq!(log["log_start_offset"], 60);
    assert_eq!(log["last_index"], 109);
    let lines = dump_lines(&fixture.root(), &["--log", &LOG.to_string()], 0);
    let entries: Vec<_> = lines.iter().filter(|line| line["type"] == "entry").collect();
    let indices: Vec<u64> = entries.iter().map(|line| line["index"].as_u64().unwrap()).collect();
    let first = log["first_index"].as_u64().unwrap();
    assert_eq!(indices, (first..=109).collect::<Vec<_>>(), "no truncated entry may be printed");
    assert_eq!(report["logs"][1]["log_start_offset"], 900, "{report:#}");
}

#[test]
fn a_single_log_can_be_selected() {
    let fixture = Fixture::empty();
    let dir = fixture.open();
    let second = LogId(Uuid::from_u128(0x52));
    drop((new_log(&dir, LOG, 3), new_log(&dir, second, 4)));
    drop(dir);
    assert_eq!(dump_lines(&fixture.root(), &[], 0).len(), 7);
    let chosen = dump_lines(&fixture.root(), &["--log", &second.to_string()], 0);
    assert_eq!(chosen.len(), 4);
    let missing = log_tool("table", "dump", &fixture.root(), &["--log", &LOG_MISSING.to_string()]);
    assert_eq!(missing.status.code(), Some(3));
    assert!(stderr(&missing).contains("hint: list all logs"), "{}", stderr(&missing));
    let wrong = log_tool("table", "dump", &fixture.root(), &["--log", "one"]);
    assert_eq!(wrong.status.code(), Some(2));
}

const LOG_MISSING: LogId = LogId(Uuid::from_u128(0x99));

#[test]
fn missing_directories_are_reported() {
    let fixture = Fixture::empty();
    for command in ["dump", "verify", "stats"] {
        let output = log_tool("table", command, &fixture.root(), &[]);
        assert_eq!(output.status.code(), Some(3), "{command}");
        let error = stderr(&output);
        assert!(
            error.contains(fixture.root().to_str().unwrap()) && error.contains("hint:"),
            "{error}"
        );
        assert_eq!(error.matches("No such file").count(), 1, "{error}");
        assert_eq!(stdout(&output), "");
    }
}

#[test]
fn a_foreign_directory_is_rejected_with_a_hint() {
    let fixture = Fixture::empty();
    fs::create_dir(fixture.root()).unwrap();
    fs::write(fixture.root().join("photo.jpg"), "x").unwrap();
    for path in [fixture.root(), fixture.root().join("photo.jpg")] {
        let output = log_tool("table", "verify", &path, &[]);
        assert_eq!(output.status.code(), Some(1));
        assert!(stderr(&output).contains("hint: use a data directory"), "{}", stderr(&output));
    }
}

#[test]
fn every_command_has_a_help_text_with_examples() {
    for args in [
        vec!["--help"],
        vec!["log", "--help"],
        vec!["log", "dump", "--help"],
        vec!["log", "verify", "--help"],
        vec!["log", "stats", "--help"],
    ] {
        let output = quipu(&args);
        assert_eq!(output.status.code(), Some(0), "{args:?}");
        let text = stdout(&output);
        assert!(text.contains("Examples:\n") && text.contains("Exit codes:"), "{args:?}: {text}");
        assert!(text.lines().all(|line| line.len() <= 100), "{text}");
    }
    for args in [vec![], vec!["log"], vec!["log", "verify"], vec!["lag"]] {
        assert_eq!(quipu(&args).status.code(), Some(2), "{args:?}");
    }
}

#[test]
fn a_closed_pipe_is_not_an_error() {
    let fixture = Fixture::empty();
    let dir = DataDir::open(Arc::new(OsFs::new()), &fixture.root(), Config::default());
    let dir = dir.unwrap();
    drop(new_log(&dir, LOG, 3000));
    let mut command = Command::new(program());
    command.args(["-o", "json", "log", "dump"]).arg(fixture.root());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), stderr(&output).as_str()), (Some(0), ""));
}

/// The directory of a client has the certificate of its cluster, but no key.
#[test]
fn keygen_keeps_a_certificate_without_a_key() {
    let dir = quipu_testing::temp_dir();
    let certificate = dir.path().join("ca.crt");
    fs::write(&certificate, "old").unwrap();
    let output = quipu(&["keygen", dir.path().to_str().unwrap()]);
    assert!(!output.status.success(), "{output:?}");
    assert_eq!(fs::read_to_string(certificate).unwrap(), "old");
}
