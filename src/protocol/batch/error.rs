//! The errors of record batches.

use std::fmt;

/// A record batch is invalid. Nothing of it was kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The bytes are not a record batch.
    ///
    /// `position` counts bytes from the start of the payload. For an error in the records of a
    /// compressed batch, it counts from the start of the decompressed form.
    #[error("corrupt record batch at byte {position}: {fault}")]
    Corrupt {
        /// The byte at which the invalid field, varint or frame begins.
        position: usize,
        /// The violated rule.
        fault: Fault,
    },
    /// The producer's checksum does not match the payload.
    #[error("bad checksum: expected {expected:#010x}, found {found:#010x}")]
    ChecksumMismatch {
        /// The checksum that the producer sent.
        expected: u32,
        /// The checksum of the received payload.
        found: u32,
    },
    /// The batch holds no records.
    #[error("the record batch holds no records")]
    Empty,
    /// A record exceeds a limit. The producer can send the other records without it.
    #[error("record {ordinal} of the batch has {found} {measure}, the limit is {max}")]
    RecordTooLarge {
        /// The record's position in the batch, from 0.
        ordinal: u32,
        /// The measured quantity.
        measure: Measure,
        /// The measured value.
        found: u64,
        /// The largest allowed value.
        max: u32,
    },
    /// The batch exceeds a limit. The producer can send its records in smaller batches.
    #[error("the record batch has {found} {measure}, the limit is {max}")]
    BatchTooLarge {
        /// The measured quantity.
        measure: Measure,
        /// The measured value.
        found: u64,
        /// The largest allowed value.
        max: u32,
    },
    /// The batch grows too much when it is decompressed. The producer can send it uncompressed or
    /// in smaller batches.
    #[error(
        "{compressed_bytes} compressed bytes become {uncompressed_bytes}, \
         the limit is {uncompressed_bytes_max}"
    )]
    CompressionLimit {
        /// The size of the `compressed` field, in bytes.
        compressed_bytes: u64,
        /// The declared uncompressed size, in bytes.
        uncompressed_bytes: u64,
        /// The largest allowed uncompressed size, in bytes.
        uncompressed_bytes_max: u64,
    },
    /// The codec is unknown or not part of this build.
    #[error("codec {codec} is not supported")]
    UnsupportedCodec {
        /// The codec's number in the API.
        codec: u64,
    },
}

/// A quantity that a limit applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// Encoded bytes.
    Bytes,
    /// Records.
    Records,
    /// Headers.
    Headers,
    /// Bytes of a header's name.
    HeaderNameBytes,
}

impl fmt::Display for Measure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Bytes => "bytes",
            Self::Records => "records",
            Self::Headers => "headers",
            Self::HeaderNameBytes => "bytes in a header's name",
        })
    }
}

/// A violation of the batch format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// A value extends past the end of its message.
    #[error("a value extends past the end of its message")]
    PastEnd,
    /// A varint has more than ten bytes or a value above 64 bits.
    #[error("a varint does not fit 64 bits")]
    Varint,
    /// A field key exceeds 32 bits or has the field number 0.
    #[error("a field key is out of range")]
    FieldKey,
    /// A field has the wire type of a group or an unknown wire type.
    #[error("field {field} has the unsupported wire type {wire_type}")]
    WireType {
        /// The field number.
        field: u32,
        /// The wire type in the batch.
        wire_type: u32,
    },
    /// A known field has a wire type that does not match its type.
    #[error("field {field} has the wrong wire type {wire_type}")]
    FieldType {
        /// The field number.
        field: u32,
        /// The wire type in the batch.
        wire_type: u32,
    },
    /// A field that is not a list occurs twice.
    #[error("field {field} occurs twice")]
    Repeated {
        /// The field number.
        field: u32,
    },
    /// The name of a header is not UTF-8.
    #[error("the name of a header is not UTF-8")]
    HeaderName,
    /// The batch has both uncompressed and compressed records.
    #[error("the batch has both uncompressed and compressed records")]
    BothForms,
    /// The batch has fields of a compressed batch but does not specify a codec.
    #[error("the batch has fields of a compressed batch but no codec")]
    NoCodec,
    /// The batch specifies a codec but has no compressed records.
    #[error("the batch specifies a codec but has no compressed records")]
    NoCompressed,
    /// The decompressed form is itself compressed.
    #[error("the decompressed batch is itself compressed")]
    NestedCompression,
    /// The number of records differs from the declared number.
    #[error("the batch declares {declared} records but has {found}")]
    RecordCount {
        /// The declared number of records.
        declared: u32,
        /// The number of records after decompression.
        found: u32,
    },
    /// The decompressed size is smaller than the declared size.
    #[error("the batch declares {declared} uncompressed bytes but has {found}")]
    UncompressedShort {
        /// The declared size, in bytes.
        declared: u32,
        /// The size after decompression, in bytes.
        found: u64,
    },
    /// The decompressed size is larger than the declared size.
    #[error("the batch declares {declared} uncompressed bytes but has more")]
    UncompressedLong {
        /// The declared size, in bytes.
        declared: u32,
    },
    /// Only batches that compaction has written have `offset_deltas`.
    #[error("only the server writes batches with offset_deltas")]
    Compacted,
    /// The `offset_deltas` do not rise, or are not one for each record.
    #[error("the offset_deltas do not rise, or are not one for each record")]
    OffsetDeltas,
    /// The offsets of the records differ from the declared ones.
    #[error("the batch declares {declared} offsets, but its records take {found}")]
    OffsetCount {
        /// The declared number of offsets.
        declared: u32,
        /// The number of offsets up to the last record.
        found: u32,
    },
    /// The compressed bytes are not one frame of their codec.
    #[error("the compressed bytes are not a valid frame")]
    Frame,
    /// A compressed frame needs a larger window than the limit.
    #[error("the frame needs a window of {window_bytes} bytes, the limit is {max}")]
    Window {
        /// The required window, in bytes.
        window_bytes: u64,
        /// The largest accepted window, in bytes.
        max: u64,
    },
    /// Bytes follow the compressed frame.
    #[error("bytes follow the compressed frame")]
    TrailingBytes,
    /// The batch of a Kafka producer does not follow Kafka's format.
    #[error("{0}")]
    Kafka(&'static str),
}
