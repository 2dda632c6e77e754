//! The sparse index of one segment.
//!
//! The index has one row for about every [`super::Config::index_interval_bytes`] of entries: the
//! position, index, base offset and append time of an entry. All four increase from row to row, so
//! one table serves look-ups by each of them. The caller scans the few entries from the returned
//! row on.
//!
//! The table of a full segment is written to a file, so that opening the segment need not read it.
//! The file has a checksum and the segment's seed, and is rebuilt if it does not match.
//!
//! `docs/internals/storage-format.md` has the layout.

use std::io::{self, IoSlice};

use super::entry::{EntryHeader, u32_at, u64_at};
use super::fs::{File, read_exact_at};

const MAGIC: &[u8; 8] = b"quipuidx";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 40;
const ROW_BYTES: usize = 32;

/// Position of an entry, and the keys by which it can be found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexEntry {
    /// Raft index.
    pub index: u64,
    pub base_offset: u64,
    /// Append time in milliseconds.
    pub append_time_ms: i64,
    /// Byte in the segment where the entry starts.
    pub position: u64,
}

/// The index rows of one segment, ascending in every column.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SparseIndex {
    rows: Vec<IndexEntry>,
    /// Length of all entries with records. Retention by size counts only these.
    record_bytes: u64,
}

impl SparseIndex {
    /// Adds an entry, with a row if it is at least `interval_bytes` after the last row.
    pub fn add_lazily(&mut self, header: &EntryHeader, position: u64, interval_bytes: u64) {
        let is_due = self.rows.last().is_none_or(|row| position >= row.position + interval_bytes);
        if is_due {
            self.push(header, position);
        } else {
            self.count(header);
        }
    }

    fn count(&mut self, header: &EntryHeader) {
        if header.record_count > 0 {
            self.record_bytes += header.frame_bytes();
        }
    }

    /// Adds an entry with a row.
    pub(super) fn push(&mut self, header: &EntryHeader, position: u64) {
        self.count(header);
        if let Some(last) = self.rows.last() {
            assert!(
                last.position < position,
                "a row for position {position} follows one for {}",
                last.position
            );
            assert!(
                last.index < header.index,
                "a row for entry {} follows one for entry {}",
                header.index,
                last.index
            );
        }
        self.rows.push(IndexEntry {
            index: header.index,
            base_offset: header.base_offset,
            append_time_ms: header.append_time_ms,
            position,
        });
    }

    /// Adds the rows of an index that a scan of the same segment has built. If the two conflict,
    /// the file has changed, and only rows of the scan are kept.
    pub(super) fn merge(&mut self, scanned: Self) {
        self.record_bytes = self.record_bytes.max(scanned.record_bytes);
        self.rows.extend_from_slice(&scanned.rows);
        self.rows.sort_by_key(|row| row.index);
        self.rows.dedup_by_key(|row| row.index);
        if !self.rows.is_sorted_by(follows) {
            self.rows.clear();
            for row in scanned.rows {
                if self.rows.last().is_none_or(|last| follows(last, &row)) {
                    self.rows.push(row);
                }
            }
        }
    }

    /// Returns the last row with an index of at most `index`.
    pub fn at_or_before_index(&self, index: u64) -> Option<IndexEntry> {
        let guess = self.guess(index as f64, |row| row.index as f64);
        self.last_where(guess, |row| row.index <= index)
    }

    /// Returns the last row with a base offset of at most `offset`.
    pub fn at_or_before_offset(&self, offset: u64) -> Option<IndexEntry> {
        let guess = self.guess(offset as f64, |row| row.base_offset as f64);
        self.last_where(guess, |row| row.base_offset <= offset)
    }

    /// Returns the last row with an append time before `time_ms`.
    pub fn before_time(&self, time_ms: i64) -> Option<IndexEntry> {
        let guess = self.guess(time_ms as f64, |row| row.append_time_ms as f64);
        self.last_where(guess, |row| row.append_time_ms < time_ms)
    }

    /// Estimates the number of rows before `target` by linear interpolation. The estimate is close
    /// if entries are similar, and otherwise only a start for the search.
    fn guess(&self, target: f64, column: impl Fn(&IndexEntry) -> f64) -> usize {
        let (Some(first), Some(last)) = (self.rows.first(), self.rows.last()) else {
            return 0;
        };
        let share = (target - column(first)) / (column(last) - column(first));
        (1.0 + share * (self.rows.len() - 1) as f64) as usize
    }

    /// Returns the last row for which `holds` is true, searching outwards from `guess`. `holds` is
    /// true for a prefix of the rows.
    ///
    /// Measured on 10 GB with the rows in memory: each step of a binary search misses the cache and
    /// the TLB. The estimate reduces a look-up from 3.4 to 2 us.
    fn last_where(&self, guess: usize, holds: impl Fn(&IndexEntry) -> bool) -> Option<IndexEntry> {
        let rows = &self.rows;
        let mut low = guess.min(rows.len());
        let mut high = guess.min(rows.len());
        let mut step = 1;
        while low > 0 && !holds(&rows[low - 1]) {
            low = low.saturating_sub(step);
            step *= 2;
        }
        let mut step = 1;
        while high < rows.len() && holds(&rows[high]) {
            high = (high + step).min(rows.len());
            step *= 2;
        }
        let count = low + rows[low..high].partition_point(holds);
        rows[..count].last().copied()
    }

    /// Returns all rows in order.
    pub(super) fn rows(&self) -> &[IndexEntry] {
        &self.rows
    }

    /// Returns the length of all entries with records.
    pub(super) fn record_bytes(&self) -> u64 {
        self.record_bytes
    }

    /// Frees unused memory.
    pub fn trim(&mut self) {
        self.rows.shrink_to_fit();
    }

    /// Writes the table to an empty file. The segment has this `seed`, and its entries end at
    /// `end_position`.
    ///
    /// DURABILITY: not synced. After a crash, a torn table fails its checksum and is rebuilt.
    pub fn write_to(&self, file: &dyn File, seed: u32, end_position: u64) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + self.rows.len() * ROW_BYTES);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&seed.to_le_bytes());
        bytes.extend_from_slice(&end_position.to_le_bytes());
        let count = u32::try_from(self.rows.len()).map_err(io::Error::other)?;
        bytes.extend_from_slice(&count.to_le_bytes());
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&self.record_bytes.to_le_bytes());
        for row in &self.rows {
            bytes.extend_from_slice(&row.index.to_le_bytes());
            bytes.extend_from_slice(&row.base_offset.to_le_bytes());
            bytes.extend_from_slice(&row.append_time_ms.to_le_bytes());
            bytes.extend_from_slice(&row.position.to_le_bytes());
        }
        let crc = checksum(&bytes);
        bytes[28..32].copy_from_slice(&crc.to_le_bytes());
        file.write_at(&[IoSlice::new(&bytes)], 0)
    }

    /// Reads a table and the end position of its segment.
    ///
    /// Returns `None` if the file is not a complete, valid table for a segment with `seed`. The
    /// caller then rebuilds it from the segment.
    pub fn read_from(file: &dyn File, seed: u32) -> Option<(Self, u64)> {
        let len = usize::try_from(file.length().ok()?).ok()?;
        if len < HEADER_BYTES || !(len - HEADER_BYTES).is_multiple_of(ROW_BYTES) {
            return None;
        }
        let mut bytes = vec![0; len];
        read_exact_at(file, &mut bytes, 0).ok()?;
        Self::parse(&bytes, seed)
    }

    /// Parses the bytes of a table; see [`Self::read_from`].
    pub fn parse(bytes: &[u8], seed: u32) -> Option<(Self, u64)> {
        let (header, rows) = bytes.split_at_checked(HEADER_BYTES)?;
        let good = &header[..8] == MAGIC
            && u32_at(header, 8) == VERSION
            && u32_at(header, 12) == seed
            && u32_at(header, 24) as usize * ROW_BYTES == rows.len()
            && u32_at(header, 28) == checksum(bytes);
        if !good {
            return None;
        }
        let rows: Vec<IndexEntry> =
            rows.as_chunks::<ROW_BYTES>().0.iter().map(|row| parse_row(row)).collect();
        let record_bytes = u64_at(header, 32);
        rows.is_sorted_by(follows).then(|| (Self { rows, record_bytes }, u64_at(header, 16)))
    }
}

/// Returns the CRC-32 of a table's bytes without the CRC field.
fn checksum(bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..28]);
    hasher.update(&bytes[32..]);
    hasher.finalize()
}

fn parse_row(bytes: &[u8]) -> IndexEntry {
    IndexEntry {
        index: u64_at(bytes, 0),
        base_offset: u64_at(bytes, 8),
        append_time_ms: u64_at(bytes, 16).cast_signed(),
        position: u64_at(bytes, 24),
    }
}

fn follows(a: &IndexEntry, b: &IndexEntry) -> bool {
    a.index < b.index
        && a.base_offset <= b.base_offset
        && a.append_time_ms <= b.append_time_ms
        && a.position < b.position
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bytes::Bytes;

    use super::*;
    use crate::storage::entry::{Entry, Kind};
    use crate::storage::fs::sim::SimFs;
    use crate::storage::fs::{Fs as _, OpenMode};

    fn table() -> SparseIndex {
        let mut table = SparseIndex::default();
        for n in 0..100u64 {
            let entry = Entry::new(Kind::Records, 10 + n, 1, Bytes::new(), 0)
                .with_records(5 * n, 5)
                .at_time(1000 + 10 * (n as i64 / 2));
            table.add_lazily(&entry.header, 512 + n * 80, 240);
        }
        table
    }

    #[test]
    fn the_index_has_one_row_for_each_interval() {
        let table = table();
        assert_eq!(table.rows.len(), 34);
        assert_eq!(table.rows[1].position, 512 + 240);
    }

    #[test]
    fn lookups_return_the_last_row_at_or_before_the_target() {
        let table = table();
        assert_eq!(table.at_or_before_index(9), None);
        assert_eq!(table.at_or_before_index(10).unwrap().index, 10);
        assert_eq!(table.at_or_before_index(15).unwrap().index, 13);
        assert_eq!(table.at_or_before_offset(44).unwrap().base_offset, 30);
        assert_eq!(table.before_time(1000), None);
        assert_eq!(table.before_time(1001).unwrap().index, 10);
        assert_eq!(table.before_time(i64::MAX).unwrap().index, 109);
    }

    #[test]
    fn lookups_are_correct_for_unevenly_growing_rows() {
        let mut table = SparseIndex::default();
        let growths: [fn(u64) -> u64; 4] = [|n| n, |n| n * n, |n| 1 << (n / 8), |n| n / 20 * 500];
        for growth in growths {
            table.rows.clear();
            for n in 0..300u64 {
                let entry = Entry::new(Kind::Records, 1 + n, 1, Bytes::new(), 0)
                    .with_records(growth(n), 1)
                    .at_time(growth(n).cast_signed());
                table.push(&entry.header, 80 * n);
            }
            for n in 0..300 {
                for target in [growth(n).saturating_sub(1), growth(n), growth(n) + 1, u64::MAX] {
                    let rows = table.rows.iter().rev();
                    let expected = rows.clone().find(|row| row.base_offset <= target).copied();
                    assert_eq!(table.at_or_before_offset(target), expected, "offset {target}");
                    let time = i64::try_from(target).unwrap_or(i64::MIN);
                    let expected = rows.clone().find(|row| row.append_time_ms < time).copied();
                    assert_eq!(table.before_time(time), expected, "time {time}");
                }
            }
        }
    }

    #[test]
    fn a_table_survives_writing_and_any_flipped_bit_is_detected() {
        let fs = SimFs::new();
        let path = Path::new("/t.idx");
        let file = fs.open(path, OpenMode::Create).unwrap();
        let written = table();
        written.write_to(&*file, 77, 9000).unwrap();
        assert_eq!(SparseIndex::read_from(&*file, 77), Some((written, 9000)));
        assert_eq!(SparseIndex::read_from(&*file, 78), None, "another segment's table");
        let mut bytes = vec![0; file.length().unwrap() as usize];
        read_exact_at(&*file, &mut bytes, 0).unwrap();
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SparseIndex::parse(&bytes, 77), None, "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        assert_eq!(SparseIndex::parse(&bytes[..20], 77), None);
    }
}
