//! Corrupts the copies of a meta journal and opens it. If one copy is intact, no record may be
//! missing. Otherwise, no unknown record may appear.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quipu::storage::fs::Fs;
use quipu::storage::{Change, Error, Journal, RecordKind, Result};
use quipu::types::LogId;
use quipu_engine_testing::sim_fs::SimFs;

use super::edits;

const DIR: &str = "/meta";
const KINDS: [RecordKind; 3] = [RecordKind::HardState, RecordKind::LogStart, RecordKind::Watermark];
const CHANGES: u64 = 12;
/// If all these bits of the first byte are set, the target also writes to the journal. This is
/// slow.
const WITH_WRITES: u8 = 0b11100;

/// An intact journal and its records.
struct Sample {
    fs: SimFs,
    paths: Vec<PathBuf>,
    values: BTreeMap<RecordKind, u64>,
}

thread_local! {
    static SAMPLE: Sample = sample();
}

fn open(fs: &SimFs) -> Result<Journal> {
    let fs: Arc<dyn Fs> = Arc::new(fs.clone());
    let is_new = fs.list(Path::new(DIR)).is_err();
    Journal::open(fs, Path::new(DIR), is_new, 1 << 20, Box::new(|| false), Arc::default())
}

/// Creates a journal with a snapshot and changes, most of them synced separately.
fn sample() -> Sample {
    let fs = SimFs::new();
    let mut values = BTreeMap::new();
    let journal = open(&fs).expect("a new journal must open");
    for n in 0..CHANGES {
        let kind = KINDS[n as usize % KINDS.len()];
        let value = Some(n.to_le_bytes().to_vec().into());
        journal.record(&[Change { log: LogId::NIL, kind, value }]).expect("the disk has space");
        values.insert(kind, n);
        if n != CHANGES - 2 {
            journal.sync().expect("the simulated disk must not fail");
        }
    }
    drop(journal);
    fs.power_cut(|_| true);
    let fs = edits::fresh_copy(&fs);
    let paths = fs.paths();
    Sample { fs, paths, values }
}

/// The first byte selects the copies to corrupt and whether to write to the journal. The rest are
/// the edits.
pub(crate) fn run(input: &[u8]) {
    let Some((flags, input)) = input.split_first() else { return };
    SAMPLE.with(|sample| {
        let fs = sample.fs.fork();
        let both = flags & 2 != 0;
        let (first, second) = if both { input.split_at(input.len() / 2) } else { (input, input) };
        for (n, edits) in [first, second].into_iter().enumerate() {
            if both || n == usize::from(flags & 1) {
                let path = &sample.paths[n];
                fs.damage(path, |bytes| edits::apply(bytes, edits));
            }
        }
        check(sample, &fs, both, flags & WITH_WRITES == WITH_WRITES);
    });
}

fn check(sample: &Sample, fs: &SimFs, both: bool, has_writes: bool) {
    let journal = match open(fs) {
        Ok(journal) => journal,
        Err(Error::JournalLost { .. }) if both => return,
        Err(error) => panic!("the journal must open: {error}"),
    };
    for kind in KINDS {
        let value = journal.get(LogId::NIL, kind);
        let value =
            value.map(|bytes| u64::from_le_bytes(bytes[..].try_into().expect("eight bytes")));
        if both {
            let is_own = |n: &u64| *n < CHANGES && KINDS[*n as usize % KINDS.len()] == kind;
            assert!(value.as_ref().is_none_or(is_own), "{kind:?} {value:?} was never recorded");
        } else {
            assert_eq!(value.as_ref(), sample.values.get(&kind), "{kind:?}");
        }
    }
    if has_writes {
        check_append(fs, journal);
    }
}

fn check_append(fs: &SimFs, journal: Journal) {
    let value = Some(b"later".to_vec().into());
    let kind = RecordKind::Identity;
    journal
        .record(&[Change { log: LogId::NIL, kind, value: value.clone() }])
        .expect("it has space");
    journal.sync().expect("the simulated disk must not fail");
    drop(journal);
    let again = open(fs).expect("a repaired journal must open");
    assert_eq!(again.get(LogId::NIL, kind), value);
}
