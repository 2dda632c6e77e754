//! Compares the tables of `src/docs/internals/storage-format.md` with the files of a replica.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use crc32fast::Hasher;
use quipu_engine::cluster::Metadata;
use quipu_engine::raft::{Membership, create_replica};
use quipu_engine::storage::fs::os::OsFs;
use quipu_engine::storage::{
    Change, Compacted, Config, DataDir, Entry, Kind, Log, Origin, RecordKind,
};
use quipu_engine_testing::logs::{append, sync_round};
use quipu_protocol::batch::Codec;
use quipu_protocol::batch::compact::PlacedBatch;
use quipu_protocol::types::{LogId, NodeId, ReplicaId};
use uuid::Uuid;

const PAGE: &str = include_str!("../../../src/docs/internals/storage-format.md");
const LOG: LogId = LogId(Uuid::from_u128(7));
const TIME_MS: i64 = 1_700_000_000_000;

/// Compares the fields in the table below a heading with real bytes. `expected` has the value of
/// each field, or `None` for a random one. Returns the length of all fields.
fn compare(heading: &str, bytes: &[u8], expected: &[Option<u128>]) -> usize {
    let section = PAGE.split("\n## ").find(|section| section.lines().next() == Some(heading));
    let rows = section.expect("the page has the section").lines().filter_map(|line| {
        let cells: Vec<_> = line.split('|').map(str::trim).collect();
        Some((cells.get(1)?.parse::<usize>().ok()?, cells[2], cells[3]))
    });
    let rows: Vec<_> = rows.collect();
    assert_eq!(rows.len(), expected.len(), "{heading}");
    let mut end = 0;
    for ((position, kind, field), expected) in rows.into_iter().zip(expected) {
        assert_eq!(position, end, "{heading}: {field}");
        end += match kind {
            "u8" => 1,
            "u16" => 2,
            "u32" => 4,
            "u64" | "i64" => 8,
            array => array.trim_end_matches(']').rsplit(' ').next().unwrap().parse().unwrap(),
        };
        if let Some(expected) = expected {
            assert_eq!(number(&bytes[position..end]), *expected, "{heading}: {field}");
        }
    }
    end
}

fn number(bytes: &[u8]) -> u128 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u128::from(*byte))
}

/// Returns the checksum of the parts, started from `seed`.
fn checksum(seed: u32, parts: &[&[u8]]) -> Option<u128> {
    let mut hasher = Hasher::new_with_initial(seed);
    parts.iter().for_each(|part| hasher.update(part));
    Some(hasher.finalize().into())
}

fn new_replica(root: &Path) -> (DataDir, Log, Membership) {
    let dir = DataDir::open(Arc::new(OsFs::new()), root, Config::tiny()).unwrap();
    let members = Membership::of_voters([ReplicaId::new(NodeId(1), 1)]);
    let log = create_replica::<Metadata>(&dir, LOG, Some(&members)).unwrap();
    (dir, log, members)
}

#[test]
fn the_page_describes_the_files_of_a_replica() {
    let root = tempfile::tempdir().unwrap();
    let (dir, mut log, members) = new_replica(root.path());
    let first = log.tip();
    let payload = Bytes::from_static(b"payload");
    let mut entry = Entry::new(Kind::Records, 2, 3, payload.clone(), crc32fast::hash(&payload));
    entry = entry.with_records(0, 5).at_time(TIME_MS);
    let header = &mut entry.header;
    (header.format, header.flags) = (1, 2);
    (header.producer_id, header.producer_epoch, header.base_sequence) = (99, 6, 12);
    let mut entries = [entry];
    log.append(&mut entries).unwrap();
    let entry = entries[0].header;
    let segment = *log.reader().segments()[0].header();
    let end = segment.entries_position() + entry.frame_bytes();
    dir.close_log(log).unwrap();
    let value = Some(Bytes::from_static(&[0xAB; 13]));
    let synced = dir.journal().sync().unwrap();
    let change = Change { log: LOG, kind: RecordKind::Opened, value };
    let sequence = dir.journal().record(&[change]).unwrap();
    dir.journal().sync().unwrap();

    let id = Some(number(LOG.0.as_bytes()));
    let file = root.path().join("logs").join(LOG.to_string()).join(segment.file_name());
    check_segment(&fs::read(&file).unwrap(), id, &members);
    let bytes = fs::read(&file).unwrap();
    let seed = checksum(0, &[LOG.0.as_bytes(), &bytes[32..48]]);
    let at = segment.entries_position() as usize;
    let of_entry = [
        checksum(segment.seed(), &[&bytes[at + 4..at + 80]]),
        checksum(first.chain_checksum, &[&bytes[at + 8..at + 56], &bytes[at + 64..at + 80]]),
        Some(2),
        Some(3),
        Some(0),
        Some(5),
        Some(payload.len() as u128),
        checksum(0, &[&payload]),
        Some(1),
        Some(1),
        Some(2),
        Some(TIME_MS as u128),
        Some(entry.synced_index.into()),
        Some(99),
        Some(6),
        Some(0),
        Some(12),
    ];
    assert_eq!(compare("Entry", &bytes[at..], &of_entry), 80);

    let index = fs::read(file.with_extension("idx")).unwrap();
    let of_index = [
        Some(number(b"quipuidx")),
        Some(1),
        seed,
        Some(end.into()),
        Some(1),
        checksum(0, &[&index[..28], &index[32..]]),
        Some(entry.frame_bytes().into()),
    ];
    assert_eq!(compare("Index", &index, &of_index), 40);
    assert_eq!(index[40..48], 2_u64.to_le_bytes(), "the index of the entry");
    assert_eq!(index[64..], (at as u64).to_le_bytes(), "the position of the entry");
    check_journal(root.path(), id, (synced, sequence));
}

#[test]
fn the_page_describes_a_compacted_file() {
    let root = tempfile::tempdir().unwrap();
    let (_dir, mut log, _) = new_replica(root.path());
    append(&mut log, 20, 100).unwrap();
    log.sync().unwrap();
    let payload = Bytes::from_static(b"payload");
    let batch = PlacedBatch {
        base_offset: 3,
        offset_count: 2,
        leader_epoch: 1,
        append_time_ms: TIME_MS,
        codec: Codec::None,
        payload_crc: crc32fast::hash(&payload),
        payload,
    };
    let reader = log.reader();
    let mut writer = reader.write_compacted(0).unwrap();
    writer.append(Entry::of_compacted(0, batch)).unwrap();
    let state = Compacted { compared_before: 12, replaced_before: 15, first_deletion: 4 };
    assert!(writer.finish(9, state).unwrap());

    let files = fs::read_dir(root.path().join("logs").join(LOG.to_string())).unwrap();
    let is_compacted = |name: &str| name.starts_with("compacted-") && name.ends_with(".seg");
    let file =
        files.map(Result::unwrap).find(|file| is_compacted(&file.file_name().to_string_lossy()));
    let bytes = fs::read(file.unwrap().path()).unwrap();
    for extent in [&bytes[4608..], &bytes[5120..]] {
        let of_extent = [
            Some(9),
            Some(1),
            Some(TIME_MS as u128),
            Some(12),
            Some(15),
            Some(4),
            checksum(0, &[&extent[..48]]),
        ];
        assert_eq!(compare("Compacted file", extent, &of_extent), 52);
    }
}

#[test]
fn the_page_describes_a_frame_of_the_redo_log() {
    let root = tempfile::tempdir().unwrap();
    let (dir, mut log, _) = new_replica(root.path());
    log.sync().unwrap();
    let segment = log.reader().segments()[0].clone();
    let start = segment.end() as usize;
    append(&mut log, 1, 8).unwrap();
    sync_round(&dir, [&log]).unwrap();

    let files = fs::read_dir(root.path().join("redo")).unwrap().map(Result::unwrap);
    let file = files.max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    let name = file.file_name().into_string().unwrap();
    let salt = u128::from_str_radix(name.strip_suffix("-1.redo").unwrap(), 16).unwrap();
    let bytes = fs::read(file.path()).unwrap();
    let of_frame = [
        Some(salt),
        checksum(0, &[&bytes[12..72 + 88]]),
        Some(88),
        Some(number(LOG.0.as_bytes())),
        Some(number(&segment.header().salt)),
        Some(2),
        Some(1),
        Some(start as u128),
    ];
    assert_eq!(compare("Redo log", &bytes, &of_frame), 72);
    let path = root.path().join("logs").join(LOG.to_string()).join(segment.header().file_name());
    assert_eq!(bytes[72..][..88], fs::read(path).unwrap()[start..][..88]);
}

fn check_segment(bytes: &[u8], id: Option<u128>, members: &Membership) {
    let length = members.encode().len() as u128;
    let checkpoint = number(&bytes[100..104]) as usize;
    let of_header = [
        Some(number(b"quipuseg")),
        Some(1),
        checksum(0, &[&bytes[..12], &bytes[16..128]]),
        id,
        None,
        Some(1),
        Some(2),
        Some(0),
        Some(1),
        Some(i64::MIN.cast_unsigned().into()),
        Some(0),
        checksum(0, &[LOG.0.as_bytes()]),
        Some(checkpoint as u128),
        checksum(0, &[&bytes[4608..4608 + checkpoint]]),
        Some(Origin::Reset as u128),
        Some(1),
        Some(0),
        Some(1),
        Some(0),
    ];
    assert_eq!(compare("Segment header", bytes, &of_header), 128);
    assert_eq!(bytes[..128], bytes[4096..4224], "the second copy");
    assert_eq!(compare("Checkpoint", &bytes[4608..], &[Some(1), Some(length)]), 5);
}

fn check_journal(root: &Path, id: Option<u128>, (synced, sequence): (u64, u64)) {
    let files = fs::read_dir(root.join("meta")).unwrap().map(|entry| entry.unwrap().path());
    let is_journal = |path: &std::path::PathBuf| path.to_string_lossy().contains("journal-");
    let files: Vec<_> = files.filter(is_journal).collect();
    assert_eq!(files.len(), 2);
    let bytes = fs::read(&files[0]).unwrap();
    assert_eq!(bytes, fs::read(&files[1]).unwrap());
    let of_file = [
        Some(number(b"quipujrn")),
        Some(1),
        checksum(0, &[&bytes[..12], &bytes[16..64]]),
        None,
        Some(1),
        Some(1),
        Some(0),
        Some(0),
    ];
    assert_eq!(compare("Journal", &bytes, &of_file), 64);
    let at = bytes.windows(13).position(|window| window == [0xAB; 13]).unwrap() - 48;
    let salt = checksum(0, &[&bytes[16..32]]).unwrap() as u32;
    let of_change = [
        checksum(salt, &[&bytes[at + 4..at + 64]]),
        Some(13),
        Some(sequence.into()),
        Some(synced.into()),
        Some(RecordKind::Opened as u128),
        Some(1),
        Some(0),
        id,
    ];
    assert_eq!(compare("Change in the journal", &bytes[at..], &of_change), 48);
}
