//! The log engine: entries in segment files. Synchronous, without an async runtime or network.
//!
//! It owns all files of a node's data directory. It knows nothing of Raft, clients or the meaning
//! of payloads. Time is an argument.
//!
//! * Entry (`entry`): a header of 80 bytes and an unchanged payload.
//! * Segment (`header`, `segment`, `segment_store`, `cursor`, `scan`, `buffered_read`): a
//!   checkpoint and the entries after it.
//! * Index (`index`): a sparse table of index, offset, append time and position.
//! * Log (`log`, `reader`, `repair`, `corruption`, `retention`): segments in order; one writer,
//!   many readers.
//! * Compaction (`compacted`): the latest records of their keys, before the first segment.
//! * Journal (`journal`, `records`): rarely changed data: votes, log starts, watermarks.
//! * Redo log (`redo`): small appends of all logs, until their segments are synced.
//! * Data directory (`dir`, `context`, `replica_files`, `spare_files`): all logs of a node.
//! * Erasure (`erasure`): removing the bytes of deleted records that other files still contain.
//! * Threads (`sync`, `cleaner`): syncing; deleting files.
//! * Recovery (`open`, `segment_files`, `tail_scan`, `recovery`): opening a log after a restart.
//! * Inspection (`inspect`): examining files without opening them for use.
//! * File system ([`fs`]): the operating system, or a simulated disk with faults.
//!
//! # The life of an append
//! [`Log::append`] completes the headers and writes them with their payloads in one `pwritev`. The
//! file grows in steps, and readers see the entries at once through the segment's mapping. The
//! caller then passes the log's [`LogSync`] to the [`Syncer`]. Its threads sync the segments
//! with large appends, copy the small appends to the redo log and sync that, and report once per
//! round. After a crash, only synced entries are guaranteed.
//!
//! ```
//! use std::sync::Arc;
//! use bytes::Bytes;
//! use quipu_engine::storage::{Access, Config, DataDir, Entry, Kind, Tip, fs::os::OsFs};
//! use quipu_protocol::types::LogId;
//!
//! # fn main() -> quipu_engine::storage::Result<()> {
//! # let temporary = tempfile::tempdir().expect("a directory");
//! # let path = temporary.path();
//! # let config = Config { disk_free_limit_bytes: 0, ..Config::default() };
//! let dir = DataDir::open(Arc::new(OsFs::new()), path, config)?;
//! let id = LogId(uuid::Uuid::from_u128(1));
//! let mut log = dir.create_log(id, Tip::EMPTY, b"")?;
//!
//! let payload = Bytes::from_static(b"hello");
//! let crc = crc32fast::hash(&payload);
//! let entry = Entry::new(Kind::Records, 1, 1, payload, crc).with_records(0, 1).at_time(1_700);
//! log.append(&mut [entry])?;
//! assert_eq!(log.sync()?, 1, "entry 1 is on disk");
//!
//! let mut entries = Vec::new();
//! log.reader().read(1, u64::MAX, 1 << 20, Access::Blocking, &mut entries)?;
//! assert_eq!(&entries[0].payload[..], b"hello");
//! # Ok(())
//! # }
//! ```
//!
//! # Durability
//! Every place where data could be lost has a `DURABILITY:` comment. The rules:
//! * Write, sync, rename, sync the directory.
//! * Delete a file only after its replacement is durable.
//! * Never trust a sync after a failed one.
//! * Never overwrite published entries.

mod buffered_read;
mod cleaner;
mod compacted;
mod config;
mod context;
mod corruption;
mod cursor;
mod dir;
mod earlier_dir;
mod entry;
mod erasure;
mod error;
pub mod fs;
mod header;
mod index;
mod inspect;
mod journal;
mod log;
mod log_store;
mod open;
mod reader;
mod records;
mod recovery;
mod redo;
mod repair;
mod replica_files;
mod retention;
mod scan;
mod segment;
mod segment_files;
mod segment_store;
mod spare_files;
mod sync;
mod tail_scan;
mod usage;

pub use self::compacted::{Compacted, CompactedFile, CompactedWriter};
pub use self::config::Config;
pub use self::context::PoisonFlag;
pub use self::corruption::MissingEntries;
pub use self::dir::DataDir;
pub(crate) use self::earlier_dir::EarlierDir;
pub use self::entry::{
    ABORTED, Entry, EntryHeader, HAS_CONTENT_CRC, HEADER_BYTES, HeaderError, Kind, LEAD_MS_MIN,
    PAYLOAD_BYTES_MAX, TRANSACTIONAL, frame_bytes,
};
pub use self::error::{Corruption, Error, Result};
pub use self::header::{Discontinuity, Origin, SegmentHeader, SegmentHeaderError, Tip};
pub use self::index::{IndexEntry, SparseIndex};
pub(crate) use self::inspect::Stored;
pub use self::inspect::{
    EntryTotals, EntryView, Inspector, JournalReport, LogReport, Note, OnEntry, Report, Scope,
    SegmentReport, Start, Totals,
};
pub use self::journal::{Change, Journal, RecordKind};
pub use self::log::{Log, LostTail};
pub use self::reader::{DiskUse, LogReader};
pub use self::recovery::{FaultyRange, RecoveryReport, ShutdownKind, TailState};
pub use self::redo::RedoCounts;
pub use self::replica_files::{FilesReport, ReplicaFiles, is_quarantined_log_of};
pub use self::segment::{Access, Segment};
pub(crate) use self::sync::AbortOnPanic;
pub use self::sync::{LogSync, SyncCallback, SyncRequest, Syncer};
