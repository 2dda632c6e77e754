//! Record batches: the format in which producers send records and the log stores them.
//!
//! A batch is an encoded `RecordBatch` of `proto/quipu/v1/record.proto`. The server never decodes
//! it into messages. Instead it *skims* the batch: it reads the tags and lengths once, counts the
//! records and allocates nothing. This module contains the skimmer, a lazy view of the records, the
//! codecs and the builder for clients. It uses neither the generated API types nor the log.
//!
//! * [`skim()`] checks the encoding. [`verify`] also checks the checksum and the content of a
//!   compressed batch. The server stores only verified batches.
//! * Compaction by key removes records and merges batches. Only such batches have `offset_deltas`,
//!   and only [`verify_stored`] accepts them.
//! * [`Verified`] proves that a batch is valid. Records can be read only through it, so reading
//!   cannot fail.
//! * The received bytes and [`Limits`] bound memory and time.
//! * Unknown fields are skipped and kept.
//! * Nodes compress plain batches without changing their checksums: see `by_node.rs`.
//!
//! Next, read `skim.rs` for the rules, `records.rs` for reading and `build.rs` for writing.

mod build;
#[cfg(feature = "server")]
mod by_node;
#[cfg(feature = "server")]
pub mod compact;
mod compress;
mod error;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod kafka;
pub mod key;
mod line;
mod lz4;
mod records;
#[cfg(feature = "server")]
mod schema;
mod skim;
mod split;
#[cfg(test)]
mod tests;

use std::fmt;

pub use build::{BatchBuilder, Header, Record};
#[cfg(feature = "server")]
pub use by_node::{
    Uncompressed, as_received, compress_by_node, is_compressed_by_node, received_bytes,
};
pub use compress::Scratch;
pub use error::{Error, Fault, Measure};
pub use line::{HeaderLine, HexOrText, RecordLine};
pub use records::{Headers, RecordView, Records};
#[cfg(feature = "server")]
pub use schema::split_schema_id;
pub use skim::{
    Summary, Verified, codec_of, decompressed_bytes, payload_crc, plain_bytes, skim, verify,
    verify_stored,
};
pub use split::{PlainBatch, Splitter};

/// Maximum size of a decompressed batch in any topic, in bytes.
pub const UNCOMPRESSED_BYTES_MAX: u32 = 64 << 20;

/// Limits on the size of a batch and its parts. Values equal to a limit are accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The size of an encoded batch, in bytes. Default: 4 MiB.
    pub batch_bytes_max: u32,
    /// The size of a decompressed batch, in bytes. It also limits the scratch buffer. Default: 16
    /// MiB.
    pub uncompressed_bytes_max: u32,
    /// The number of records in a batch. Default: 131,072.
    pub records_max: u32,
    /// The size of one encoded record with its headers, in bytes. Default: 1 MiB.
    pub record_bytes_max: u32,
    /// The number of headers of one record. Default: 1,000.
    pub headers_max: u32,
    /// The length of a header's name, in bytes. Default: 256.
    pub header_name_bytes_max: u32,
}

impl Limits {
    /// The limits for stored batches. They were accepted earlier, maybe with another configuration,
    /// and compaction adds times to records.
    pub const STORED: Self = Self {
        batch_bytes_max: u32::MAX,
        uncompressed_bytes_max: UNCOMPRESSED_BYTES_MAX,
        record_bytes_max: u32::MAX,
        records_max: 1 << 17,
        headers_max: u32::MAX,
        header_name_bytes_max: u32::MAX,
    };
    /// The largest limits that a topic can have.
    pub const LARGEST: Self = Self {
        batch_bytes_max: 16 << 20,
        record_bytes_max: 16 << 20,
        headers_max: 1_000,
        header_name_bytes_max: 32 << 10,
        ..Self::STORED
    };
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            batch_bytes_max: 4 << 20,
            uncompressed_bytes_max: 16 << 20,
            records_max: 1 << 17,
            record_bytes_max: 1 << 20,
            headers_max: 1_000,
            header_name_bytes_max: 256,
        }
    }
}

/// The compression of a batch's records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Codec {
    /// No compression.
    #[default]
    None,
    /// One LZ4 frame.
    Lz4,
    /// One Zstandard frame.
    Zstd,
}

impl Codec {
    /// Returns the codec for a number of the API's `Codec`.
    pub fn from_number(number: u64) -> Option<Self> {
        [Self::None, Self::Lz4, Self::Zstd].into_iter().find(|codec| codec.number() == number)
    }

    /// Returns true if this build has the codec.
    pub fn is_supported(self) -> bool {
        self != Self::Zstd || cfg!(feature = "zstd")
    }

    /// Returns the codec's number in the API.
    pub fn number(self) -> u64 {
        match self {
            Self::None => 0,
            Self::Lz4 => 1,
            Self::Zstd => 2,
        }
    }
}

impl fmt::Display for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        })
    }
}
