//! The format of tails: the entries that are in no object yet. Each node uploads one tail at each
//! interval.
//!
//! ```text
//! index | checkpoint of the metadata | changes of the metadata
//!       | entries of the first row | entries of the second row | ...
//! ```
//!
//! The first three parts each end with a CRC-32, and each entry has checksums of its own. The index
//! has a [`Row`] for each partition that the node leads. A row has only the entries that no earlier
//! row of its writer has. Only the leader of the metadata adds the metadata. A large tail is split
//! into several tails.

use std::fmt;

use bytes::Bytes;
use prost::Message;
use quipu_engine::cluster::State;
use quipu_engine::partition::archive::{Archive, decode_entries, sealed_bytes, unseal};
use quipu_protocol::types::{Id, LogId};

use super::changes::Changes;

/// A replica that leads now has also led this long ago, or no other replica has. Asking a majority
/// instead would wake all idle partitions.
pub(super) const LEADERSHIP_DELAY_MS: i64 = 5_000;

/// The name of a tail. Names are ordered by time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct TailName {
    pub(super) time_ms: i64,
    pub(super) node: u64,
    /// A random number that the node draws when it starts, and after its clock has jumped.
    pub(super) series: u64,
    /// The number of confirmed tails of the series before this tail. So a listing shows which tails
    /// are missing.
    pub(super) number: u64,
    /// The generation of the lease plus 1. It orders tails whatever the clocks show. 0 in the first
    /// format of tails, which has neither numbers nor changes of the metadata.
    pub(super) generation: u64,
    pub(super) index_bytes: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Index {
    #[prost(message, required, tag = "1")]
    pub(super) cluster: Id,
    /// 0 if the tail has no metadata.
    #[prost(uint64, tag = "2")]
    pub(super) metadata_bytes: u64,
    #[prost(message, repeated, tag = "3")]
    pub(super) rows: Vec<Row>,
    /// 0 if the tail has no [`Changes`].
    #[prost(uint64, tag = "4")]
    pub(super) changes_bytes: u64,
}

/// The end of a log.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Row {
    #[prost(message, required, tag = "1")]
    pub(super) log: Id,
    /// The objects and the tails have all entries that were committed before this time.
    #[prost(int64, tag = "2")]
    pub(super) complete_ms: i64,
    #[prost(message, optional, tag = "3")]
    pub(super) archive: Option<Archive>,
    #[prost(uint64, tag = "4")]
    pub(super) log_start: u64,
    /// A random number of the leader. 0 if the topic is not uploaded, so that the row only keeps
    /// its objects for readers.
    #[prost(uint64, tag = "5")]
    pub(super) writer: u64,
    /// The time of the oldest tail that has entries after the archive.
    #[prost(int64, tag = "6")]
    pub(super) since_ms: i64,
    /// The last entry in the objects and tails.
    #[prost(uint64, tag = "7")]
    pub(super) last_index: u64,
    /// The place of the row's entries, counted from the end of the index.
    #[prost(uint64, tag = "8")]
    pub(super) position: u64,
    #[prost(uint64, tag = "9")]
    pub(super) bytes: u64,
}

/// A row, and the tail that has it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct TailRow {
    pub(super) tail: TailName,
    pub(super) row: Row,
}

impl fmt::Display for TailName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { time_ms, node, series, number, generation, index_bytes } = self;
        write!(f, "tails/{time_ms:013}_{node}_{series}_{index_bytes}")?;
        if *generation > 0 {
            write!(f, "_{generation}_{number}")?;
        }
        Ok(())
    }
}

impl TailName {
    /// Parses the output of `Display`. Returns `None` for the path of any other file.
    pub(super) fn parse(path: &str) -> Option<Self> {
        let mut fields = path.strip_prefix("tails/")?.split('_');
        let name = Self {
            time_ms: fields.next()?.parse().ok()?,
            node: fields.next()?.parse().ok()?,
            series: fields.next()?.parse().ok()?,
            index_bytes: fields.next()?.parse().ok()?,
            generation: fields.next().unwrap_or("0").parse().ok()?,
            number: fields.next().unwrap_or("0").parse().ok()?,
        };
        (name.to_string() == path).then_some(name)
    }
}

impl Row {
    pub(super) fn log_id(&self) -> LogId {
        LogId(self.log.uuid())
    }

    /// Returns true if the row belongs to the backup of its log.
    pub(super) fn is_backed_up(&self) -> bool {
        self.writer != 0
    }
}

impl TailRow {
    /// Returns true if the log has entries up to this row that are only in tails.
    pub(super) fn needs_tails(&self) -> bool {
        self.row.archive.is_some_and(|archive| self.row.last_index > archive.last_index())
    }

    /// Returns true if `other` has some of the entries between the archive of this row and this
    /// row's end.
    pub(super) fn needs(&self, other: &Self) -> bool {
        let times = self.row.since_ms..=self.tail.time_ms;
        other.row.bytes > 0
            && other.row.writer == self.row.writer
            && times.contains(&other.tail.time_ms)
    }
}

/// Verifies all checksums of a whole tail.
///
/// # Errors
/// The reason why the bytes are no tail with this name.
pub(super) fn verify(name: TailName, bytes: &Bytes) -> Result<(), String> {
    let part = |start: u64, len: u64| match start.checked_add(len) {
        Some(end) if end <= bytes.len() as u64 => Ok(bytes.slice(start as usize..end as usize)),
        _ => Err("it is truncated".to_owned()),
    };
    let index: Index = unseal(&part(0, name.index_bytes)?)?;
    if index.metadata_bytes > 0 {
        State::from_checkpoint(sealed_bytes(&part(name.index_bytes, index.metadata_bytes)?)?)?;
    }
    if index.changes_bytes > 0 {
        let start = name.index_bytes.saturating_add(index.metadata_bytes);
        unseal::<Changes>(&part(start, index.changes_bytes)?)?;
    }
    for row in index.rows {
        decode_entries(part(name.index_bytes.saturating_add(row.position), row.bytes)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_both_formats_are_parsed() {
        for path in ["tails/1798000000000_1_77_120", "tails/1798000000000_1_77_120_5_0"] {
            assert_eq!(TailName::parse(path).unwrap().to_string(), path);
        }
        for path in ["tails/notes.txt", "tails/1798000000000_1_77_120_5", "tails/1_1_77_120#1"] {
            assert_eq!(TailName::parse(path), None);
        }
    }
}
