//! Builds record batches in a producer.

use bytes::{BufMut, Bytes, BytesMut};
use prost::encoding::{encode_varint, encoded_len_varint};

use super::compress::compress;
use super::error::{Error, Measure};
use super::skim::{batch_field, header_field, record_field};
use super::{Codec, Limits};

/// A record to append to a batch.
#[derive(Clone, Copy, Debug, Default)]
pub struct Record<'a> {
    /// The key. `None` differs from an empty key.
    pub key: Option<&'a [u8]>,
    /// The value. `None` differs from an empty value.
    pub value: Option<&'a [u8]>,
    /// The names and values of the headers. A name may occur several times.
    pub headers: &'a [Header<'a>],
    /// The time of the event, in milliseconds since 1970.
    pub event_time_ms: Option<i64>,
}

/// The name and the value of a header. A null value differs from an empty one.
pub type Header<'a> = (&'a str, Option<&'a [u8]>);

/// Encodes records into a batch as they are appended.
///
/// * `plain` encodes an uncompressed batch of `record_count` records. It is within all limits
///   except `batch_bytes_max`, which applies after compression.
#[derive(Debug)]
pub struct BatchBuilder {
    limits: Limits,
    plain: BytesMut,
    record_count: u32,
}

impl BatchBuilder {
    /// Creates a builder of batches that a server with these limits accepts.
    pub fn new(limits: Limits) -> Self {
        Self::with_capacity(limits, 0)
    }

    /// Creates a builder that has reserved memory for a batch of `bytes` bytes.
    pub fn with_capacity(limits: Limits, bytes: usize) -> Self {
        Self { limits, plain: BytesMut::with_capacity(bytes), record_count: 0 }
    }

    /// Returns the number of records appended since the last batch was built.
    pub fn record_count(&self) -> u32 {
        self.record_count
    }

    /// Returns whether no record was appended since the last batch was built.
    pub fn is_empty(&self) -> bool {
        self.record_count == 0
    }

    /// Returns the size of the batch so far without compression, in bytes.
    pub fn encoded_bytes(&self) -> usize {
        self.plain.len()
    }

    /// Returns the batch so far without compression.
    #[cfg(feature = "server")]
    pub(super) fn plain(&self) -> &[u8] {
        &self.plain
    }

    /// Returns by how many bytes `record` would make the batch grow without compression.
    pub fn growth_bytes(record: &Record<'_>) -> usize {
        length_delimited_bytes(record_bytes(record))
    }

    /// Appends a record.
    ///
    /// # Errors
    /// [`Error::RecordTooLarge`] or [`Error::BatchTooLarge`]. The batch is unchanged.
    pub fn append(&mut self, record: &Record<'_>) -> Result<(), Error> {
        let bytes = record_bytes(record);
        self.check_record(record.headers, bytes)?;
        let plain_bytes = self.plain.len() + length_delimited_bytes(bytes);
        check_batch(Measure::Bytes, plain_bytes, self.limits.uncompressed_bytes_max)?;
        let record_count = self.record_count + 1;
        check_batch(Measure::Records, record_count as usize, self.limits.records_max)?;

        self.plain.reserve(plain_bytes - self.plain.len());
        put_length(&mut self.plain, batch_field::RECORDS, bytes);
        put_record(&mut self.plain, record);
        self.record_count = record_count;
        assert_eq!(self.plain.len(), plain_bytes, "the computed size of a record is wrong");
        Ok(())
    }

    /// Returns the encoded batch and starts a new one.
    ///
    /// The batch is not compressed if `codec` does not make it smaller.
    ///
    /// # Errors
    /// [`Error::Empty`], [`Error::UnsupportedCodec`] or [`Error::BatchTooLarge`]. The records stay
    /// in the builder.
    pub fn build(&mut self, codec: Codec) -> Result<Bytes, Error> {
        if self.is_empty() {
            return Err(Error::Empty);
        }
        let compressed = match codec {
            Codec::None => None,
            Codec::Lz4 | Codec::Zstd => compressed(codec, self.record_count, &self.plain)?,
        };
        let bytes = compressed.as_ref().map_or(self.plain.len(), BytesMut::len);
        check_batch(Measure::Bytes, bytes, self.limits.batch_bytes_max)?;
        let plain = self.plain.split();
        self.record_count = 0;
        Ok(compressed.unwrap_or(plain).freeze())
    }

    /// Removes the records appended since the last batch was built.
    pub fn clear(&mut self) {
        self.plain.clear();
        self.record_count = 0;
    }

    fn check_record(&self, headers: &[Header<'_>], bytes: usize) -> Result<(), Error> {
        let limits = &self.limits;
        let name_bytes = headers.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        let measures = [
            (Measure::Bytes, bytes, limits.record_bytes_max),
            (Measure::Headers, headers.len(), limits.headers_max),
            (Measure::HeaderNameBytes, name_bytes, limits.header_name_bytes_max),
        ];
        let over = measures.into_iter().find(|(_, found, max)| *found > *max as usize);
        over.map_or(Ok(()), |(measure, found, max)| {
            let ordinal = self.record_count;
            Err(Error::RecordTooLarge { ordinal, measure, found: found as u64, max })
        })
    }
}

/// Encodes the compressed form of a plain batch. Returns `None` if it is not smaller.
pub(super) fn compressed(
    codec: Codec,
    record_count: u32,
    plain: &[u8],
) -> Result<Option<BytesMut>, Error> {
    let batch = wrap(&[], codec, record_count, plain.len(), &compress(codec, plain)?);
    Ok((batch.len() < plain.len()).then_some(batch))
}

/// Encodes a compressed batch around its frame. `head` has encoded fields for its beginning.
pub(super) fn wrap(
    head: &[u8],
    codec: Codec,
    record_count: u32,
    plain_bytes: usize,
    frame: &[u8],
) -> BytesMut {
    let mut batch = BytesMut::with_capacity(frame.len() + 32);
    batch.put_slice(head);
    put_varint_field(&mut batch, batch_field::CODEC, codec.number());
    put_varint_field(&mut batch, batch_field::RECORD_COUNT, record_count.into());
    put_varint_field(&mut batch, batch_field::UNCOMPRESSED_BYTES, plain_bytes as u64);
    put_bytes(&mut batch, batch_field::COMPRESSED, frame);
    batch
}

fn check_batch(measure: Measure, found: usize, max: u32) -> Result<(), Error> {
    if found > max as usize {
        return Err(Error::BatchTooLarge { measure, found: found as u64, max });
    }
    Ok(())
}

fn record_bytes(record: &Record<'_>) -> usize {
    let key = record.key.map_or(0, |key| length_delimited_bytes(key.len()));
    let value = record.value.map_or(0, |value| length_delimited_bytes(value.len()));
    let time = record.event_time_ms.map_or(0, |time| 1 + encoded_len_varint(time.cast_unsigned()));
    let headers = record.headers.iter().map(|header| length_delimited_bytes(header_bytes(*header)));
    key + value + time + headers.sum::<usize>()
}

/// Returns the encoded size. An empty name is omitted, because the format treats an absent one as
/// empty.
fn header_bytes((name, value): Header<'_>) -> usize {
    let name = Some(name.len()).filter(|bytes| *bytes > 0);
    name.into_iter().chain(value.map(<[u8]>::len)).map(length_delimited_bytes).sum()
}

/// Returns the size of a field whose value has `bytes` bytes, including its key and length.
pub(super) fn length_delimited_bytes(bytes: usize) -> usize {
    1 + encoded_len_varint(bytes as u64) + bytes
}

fn put_record(buffer: &mut BytesMut, record: &Record<'_>) {
    if let Some(key) = record.key {
        put_bytes(buffer, record_field::KEY, key);
    }
    if let Some(value) = record.value {
        put_bytes(buffer, record_field::VALUE, value);
    }
    for &(name, value) in record.headers {
        put_length(buffer, record_field::HEADERS, header_bytes((name, value)));
        if !name.is_empty() {
            put_bytes(buffer, header_field::NAME, name.as_bytes());
        }
        if let Some(value) = value {
            put_bytes(buffer, header_field::VALUE, value);
        }
    }
    if let Some(time) = record.event_time_ms {
        put_varint_field(buffer, record_field::EVENT_TIME_MS, time.cast_unsigned());
    }
}

pub(super) fn put_bytes(buffer: &mut BytesMut, key: u32, bytes: &[u8]) {
    put_length(buffer, key, bytes.len());
    buffer.put_slice(bytes);
}

pub(super) fn put_length(buffer: &mut BytesMut, key: u32, bytes: usize) {
    put_varint_field(buffer, key, bytes as u64);
}

pub(super) fn put_varint_field(buffer: &mut BytesMut, key: u32, value: u64) {
    encode_varint(key.into(), buffer);
    encode_varint(value, buffer);
}
