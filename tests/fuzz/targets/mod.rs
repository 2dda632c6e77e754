//! The fuzz targets. Each is a function that panics if it finds a bug.
//!
//! `tests/fuzz` runs them with libFuzzer, `tests/program/project/corpus.rs` replays their corpora.
//! A new target needs a file here, a row in [`TARGETS`], a file in `tests/fuzz/bin` and a `[[bin]]`
//! in `tests/fuzz/Cargo.toml`.

pub(crate) mod amqp_frames;
pub(crate) mod batch_skim;
mod edits;
pub(crate) mod entry_decode;
pub(crate) mod filter_parse;
pub(crate) mod index_parse;
pub(crate) mod journal_open;
pub(crate) mod kafka_batch;
pub(crate) mod kafka_request;
pub(crate) mod log_open;
mod sample;
pub(crate) mod segment_open;

/// The folder in `tests/fuzz/corpus` and the function of a target.
type Target = (&'static str, fn(&[u8]));

#[allow(dead_code, reason = "each fuzzer uses one target")]
pub(crate) const TARGETS: &[Target] = &[
    ("amqp_frames", amqp_frames::run),
    ("batch_skim", batch_skim::run),
    ("entry_decode", entry_decode::run),
    ("filter_parse", filter_parse::run),
    ("index_parse", index_parse::run),
    ("journal_open", journal_open::run),
    ("kafka_batch", kafka_batch::run),
    ("kafka_request", kafka_request::run),
    ("log_open", log_open::run),
    ("segment_open", segment_open::run),
];
