//! The compacted part of a log: the records before its segments. Records that a later one with the
//! same key has replaced are missing.
//!
//! The part has files of its own, `compacted-<first offset>-<generation>.seg`. Each covers a range
//! of offsets. Raft does not know them: for it, the log begins with its first segment, as after a
//! deletion of older records.
//!
//! Invariants:
//! * All records of the part are committed.
//! * The part and the segments have no gap between them, but may overlap. So segments are deleted
//!   only after the compacted file is durable, and no crash in between does any harm.
//! * A new file covers the whole range of the files that it replaces, and has a higher generation.
//!   So files that should be deleted are recognized after a crash.
//! * The journal has the range of the part. So lost files are noticed and copied from another
//!   replica.
//!
//! `docs/internals/storage-format.md` has the layout.
//!
//! Read next: `file.rs` for one file, `part.rs` for all files of a log, `writer.rs` for a new file.

mod file;
mod part;
mod writer;

pub use self::file::{Compacted, CompactedFile};
pub(super) use self::file::{StoredFile, StoredFiles};
pub(super) use self::part::{CompactedPart, Compaction};
pub use self::writer::CompactedWriter;
