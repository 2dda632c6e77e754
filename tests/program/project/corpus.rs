//! Replays the corpora of the fuzz targets.

#[path = "../../fuzz/targets/mod.rs"]
mod targets;

use std::fs;
use std::path::{Path, PathBuf};

fn corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus")
}

#[test]
fn every_target_accepts_its_corpus() {
    for (name, run) in targets::TARGETS {
        let mut inputs = 0;
        for entry in fs::read_dir(corpus().join(name)).unwrap() {
            let path = entry.unwrap().path();
            println!("{}", path.display());
            run(&fs::read(path).unwrap());
            inputs += 1;
        }
        assert!(inputs > 0, "{name} has no corpus");
    }
}

#[test]
fn every_corpus_has_a_target() {
    for entry in fs::read_dir(corpus()).unwrap() {
        let folder = entry.unwrap().file_name();
        let known = targets::TARGETS.iter().any(|(name, _)| folder == *name);
        assert!(known, "no target is named {}", folder.display());
    }
}

/// The first inputs fill the list of open segments, so that the corrupt one is closed and reopened.
#[test]
fn a_closed_segment_still_has_the_entries_behind_its_corruption() {
    for name in [
        "b01abdf7ec87c1e5d041867f5adcc2a96441e084",
        "16f5c68983a072c91e71c7866d9a766e17556c4a",
        "1fcd5a14c083dba3aea7c81d24f5570e2fc042b0",
        "8c48155208a97188da4a31012fb08b6d40fab618",
        "f46b864ede8801d1f32f38ee8e4ff060ee0cd8f9",
    ] {
        targets::segment_open::run(&fs::read(corpus().join("segment_open").join(name)).unwrap());
    }
}
