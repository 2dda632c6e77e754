//! Errors of the storage engine. Each variant is something that callers handle differently.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quipu_protocol::types::LogId;

use super::fs::is_out_of_files;

/// Result of a storage call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Failure of a storage call.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The operating system refused a call. The log is as it was before.
    #[error("{operation} {}: {source}", path.display())]
    Io {
        /// The attempted operation, as a verb.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: Arc<io::Error>,
    },
    /// There is no space for another segment or file extension. Nothing was appended. The same
    /// append succeeds once there is enough free space.
    #[error(
        "no space in {}: {free} bytes are free, {needed} are needed including the low-water mark; \
         free some space or lower the retention, then retry",
        path.display()
    )]
    NoSpace {
        /// The data directory.
        path: PathBuf,
        /// Free bytes.
        free: u64,
        /// Bytes that must be free.
        needed: u64,
    },
    /// An earlier write or sync failed, so the state of the disk is unknown. The data directory
    /// takes no more writes until the process has restarted and recovered it.
    #[error("the data directory failed and takes no more writes until restart: {reason}")]
    Failed {
        /// The first failure.
        reason: Arc<str>,
    },
    /// Stored bytes differ from what was written. The entries cannot be read until they are
    /// repaired.
    #[error("corrupt: {0}")]
    Corrupt(Corruption),
    /// The pages are not in memory, and reading them could block on the disk.
    #[error("the pages are not in memory: read again on a thread that may block")]
    WouldBlock,
    /// The entry does not continue the log.
    #[error("entry {index} does not continue the log: {field} is {found}, expected {expected}")]
    Misordered {
        /// Index of the rejected entry.
        index: u64,
        /// Header field with the wrong value.
        field: &'static str,
        /// Value that would continue the log.
        expected: u64,
        /// Value in the entry.
        found: u64,
    },
    /// The payload of an entry exceeds the format's limit.
    #[error("entry {index} has a payload of {bytes} bytes, the format's limit is {max}")]
    TooLarge {
        /// Index of the rejected entry.
        index: u64,
        /// Its payload length.
        bytes: u64,
        /// The limit, [`super::entry::PAYLOAD_BYTES_MAX`].
        max: u64,
    },
    /// The log has no entry at this index.
    #[error("index {requested} is outside the log, which has entries {first} to {last}")]
    IndexOutOfRange {
        /// The requested index.
        requested: u64,
        /// First index in the log.
        first: u64,
        /// Last index in the log, inclusive; `first - 1` for an empty log.
        last: u64,
    },
    /// The log has no record at this offset.
    #[error(
        "offset {requested} is outside the log: it starts at {log_start} and ends at {log_end}"
    )]
    OffsetOutOfRange {
        /// The requested offset.
        requested: u64,
        /// Log start offset.
        log_start: u64,
        /// Log end offset, exclusive.
        log_end: u64,
    },
    /// The end of the log is corrupt: acknowledged entries up to `last` cannot be read. Appends are
    /// rejected until [`super::Log::repair`] has restored them.
    #[error(
        "log {log} lost entries {first} to {last} to corruption; they must be repaired \
         from another replica before the log accepts appends"
    )]
    TailLost {
        log: LogId,
        /// First missing index.
        first: u64,
        /// Last missing index, inclusive.
        last: u64,
    },
    /// Entries offered for a repair do not match the missing ones.
    #[error("these entries do not repair the log: {0}")]
    RepairRejected(String),
    /// Another process uses the data directory.
    #[error(
        "{} is in use by another process; stop it first or choose another directory", path.display()
    )]
    InUse {
        /// The data directory.
        path: PathBuf,
    },
    /// The path is not a data directory of Quipu, or it contains unexpected files.
    #[error("{}: {reason}; nothing was changed", path.display())]
    NotADataDirectory {
        path: PathBuf,
        /// Reason for the error.
        reason: String,
    },
    /// A newer version of this program wrote the file.
    #[error(
        "{} has format version {found}, this program reads up to {supported}; \
         run the newer program on it, nothing was changed",
        path.display()
    )]
    FutureVersion {
        /// The file.
        path: PathBuf,
        /// The format version of the file.
        found: u32,
        /// The highest version that this program supports.
        supported: u32,
    },
    /// A file holds intact data of a kind that this version does not know.
    #[error(
        "{} holds {what}, which this version does not know; \
         run a newer version on it, nothing was changed",
        path.display()
    )]
    Unknown {
        /// The file.
        path: PathBuf,
        /// The data.
        what: String,
    },
    /// Both copies of the meta journal are corrupt and a durable record is lost. This node must not
    /// vote with its old replica ids.
    #[error(
        "the meta journal in {} lost record {sequence}: both copies are corrupt, so this \
         node's votes are unknown; remove it from the cluster and let it join anew",
        path.display()
    )]
    JournalLost {
        /// The journal's directory.
        path: PathBuf,
        /// Sequence number of the first lost record.
        sequence: u64,
    },
    /// Files of the redo log are missing after a crash.
    #[error(
        "the redo log in {dir} lacks files, which can have acknowledged records; put them back, or \
         start the node with an empty data directory; to start without these records, create \
         the file {dir}/accept-loss",
        dir = path.display()
    )]
    RedoLost {
        /// The directory of the redo log.
        path: PathBuf,
    },
    /// The data directory has no log with this id.
    #[error("no log {log} in {}", path.display())]
    UnknownLog {
        /// The requested log.
        log: LogId,
        /// The data directory.
        path: PathBuf,
    },
}

impl Error {
    /// Wraps the system's error for `operation` on `path`.
    pub(crate) fn io(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io { operation, path: path.to_path_buf(), source: Arc::new(source) }
    }

    /// Returns true if the system has no more disk space, quota, inodes, open files or memory.
    /// Nothing is corrupt, and the same call succeeds once there is more.
    pub fn is_full(&self) -> bool {
        match self {
            Self::Io { source, .. } => is_full_disk(source) || is_out_of_files(source),
            Self::NoSpace { .. } => true,
            _ => false,
        }
    }

    /// Returns true if the same call may succeed later without a repair.
    pub fn is_retriable(&self) -> bool {
        match self {
            Self::NoSpace { .. } | Self::WouldBlock | Self::InUse { .. } => true,
            Self::Io { .. } => self.is_full(),
            Self::Failed { .. }
            | Self::Corrupt(_)
            | Self::Misordered { .. }
            | Self::TooLarge { .. }
            | Self::IndexOutOfRange { .. }
            | Self::OffsetOutOfRange { .. }
            | Self::TailLost { .. }
            | Self::RepairRejected(_)
            | Self::NotADataDirectory { .. }
            | Self::FutureVersion { .. }
            | Self::Unknown { .. }
            | Self::JournalLost { .. }
            | Self::RedoLost { .. }
            | Self::UnknownLog { .. } => false,
        }
    }
}

/// Returns true if an I/O error means that the disk or quota is full.
pub(super) fn is_full_disk(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// A position where stored bytes differ from what was written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, serde::Serialize)]
#[error("{} at position {position}: {what}", file.display())]
pub struct Corruption {
    pub file: PathBuf,
    /// Byte position in the file where the check failed.
    pub position: u64,
    /// The failed check, with the expected and the found value.
    pub what: String,
}

/// Adds a path and an operation to an [`io::Result`].
pub(crate) trait IoContext<T> {
    /// Converts an I/O error to [`Error::Io`].
    fn at(self, operation: &'static str, path: &Path) -> Result<T>;
}

impl<T> IoContext<T> for io::Result<T> {
    fn at(self, operation: &'static str, path: &Path) -> Result<T> {
        self.map_err(|source| Error::io(operation, path, source))
    }
}
