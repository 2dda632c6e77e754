//! Converts record batches between Quipu's format and Kafka's.
//!
//! ```text
//! Kafka's record batch, all numbers big-endian:
//!  0 i64 base offset     8 i32 length of the rest   12 i32 leader epoch   16 i8 format, 2
//! 17 u32 CRC-32C of the bytes from 21 on
//! 21 i16 attributes     23 i32 last offset delta    27 i64 base time      35 i64 highest time
//! 43 i64 producer id    51 i16 producer epoch       53 i32 base sequence  57 i32 record count
//! 61 records, compressed together
//!
//! record: length, i8 attributes, time delta, offset delta, key length, key, value length, value,
//!         header count, headers: name length, name, value length, value
//! ```
//! The numbers in a record are zigzag varints. The length -1 stands for null.
//!
//! Both formats have the same records, but a Kafka record always has a time. A record without one
//! gets the time at which it was appended.
//!
//! Quipu stores batches with LZ4 or Zstandard, but a Kafka consumer often has only the codec that
//! its producers use. So a compressed batch begins with a field for the producer's codec, and
//! [`to_kafka`] compresses with that codec again.
//!
//! # Invariants
//! * Equal Kafka batches convert to equal records, so that retries can be recognized.

use std::io::{Read, Write as _};
use std::ops::Range;

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::encoding::{encode_varint, encoded_len_varint};

use super::compress;
use super::error::{Error, Fault, Measure};
use super::skim::{Summary, Verified, corrupt, decompressed_bytes, payload_crc, verify};
use super::{BatchBuilder, Codec, Limits, Record, RecordView, Scratch, Uncompressed, lz4};

const FORMAT: u8 = 2;
/// The position after the field with the length.
const LENGTH_END: usize = 12;
/// The position of the first byte that the checksum covers.
const CHECKED_FROM: usize = 21;
const PRODUCER_AT: usize = 43;
/// The size of a batch without records, in bytes.
pub const HEADER_BYTES: usize = 61;
/// The usual maximum by which a record grows in the conversion.
const RECORD_GROWTH_BYTES: usize = 8;

const CODEC_MASK: u16 = 0x07;
/// Kafka's numbers of the codecs.
pub const GZIP: u16 = 1;
pub const SNAPPY: u16 = 2;
pub const LZ4: u16 = 3;
pub const ZSTD: u16 = 4;
/// A consumer waits for this compression, and the higher levels take twice the time for a few
/// percent.
const GZIP_LEVEL: u32 = 4;
/// The key of field 15 of `RecordBatch`, whose value is one of these numbers.
const PRODUCER_CODEC_KEY: u8 = 15 << 3;
const LOG_APPEND_TIME: u16 = 0x08;
const TRANSACTIONAL: u16 = 0x10;
const CONTROL: u16 = 0x20;
/// The time of a record without one.
const NO_TIME: i64 = -1;
/// The id of no producer.
const NO_PRODUCER: i64 = -1;

/// Most bytes that a byte of a snappy block can stand for: three bytes copy up to 64.
const SNAPPY_GROWTH_MAX: usize = 22;
/// The first bytes of the frames that Java clients put around snappy blocks. Two numbers follow.
const SNAPPY_FRAME: &[u8] = b"\x82SNAPPY\0";
const SNAPPY_VERSIONS_BYTES: usize = 8;
/// Usual size of decompressed records, relative to the compressed ones.
const USUAL_GROWTH: usize = 4;
/// First size of the buffer for frames that do not state the size of their content.
const PLAIN_BYTES_FIRST: usize = 64 << 10;

/// A batch of a Kafka producer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KafkaBatch {
    /// The same records in Quipu's format, as a valid batch.
    pub batch: Bytes,
    /// The properties of `batch`.
    pub summary: Summary,
    /// The CRC-32 of `batch`.
    pub crc: u32,
    /// The producer, if it numbers its records.
    pub producer: Option<KafkaProducer>,
    /// True if the batch belongs to a transaction of the producer.
    pub is_transactional: bool,
    /// False if a record has no key.
    pub has_all_keys: bool,
}

/// Compresses a batch as [`compress_by_node`](super::compress_by_node) does.
pub type Compress<'a> = &'a dyn Fn(Uncompressed<'_>, &mut Scratch) -> Option<(Bytes, Summary)>;

/// The producer of a Kafka batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KafkaProducer {
    pub id: u64,
    pub epoch: u16,
    /// The sequence number of the first record.
    pub base_sequence: u32,
}

/// The place of a stored batch in its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    pub base_offset: u64,
    pub leader_epoch: u64,
    pub append_time_ms: i64,
}

/// The source of the times of records: Kafka's `message.timestamp.type`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Times {
    /// `CreateTime`.
    #[default]
    OfProducer,
    /// `LogAppendTime`.
    OfLog,
}

/// The form in which a consumer gets a batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Format {
    /// Kafka's number of a codec, or 0 for no compression.
    pub codec: u16,
    pub times: Times,
}

/// Returns Kafka's number of the codec with which a Kafka producer has sent a stored batch, and 0
/// for all other batches.
pub fn producer_codec(stored: &[u8]) -> u16 {
    match stored {
        [PRODUCER_CODEC_KEY, codec @ 1..=4, ..] => (*codec).into(),
        _ => 0,
    }
}

/// Returns true if a Kafka batch that is not checked yet claims to be compressed.
pub fn is_compressed(bytes: &[u8]) -> bool {
    bytes.get(CHECKED_FROM + 1).is_some_and(|attributes| attributes & CODEC_MASK as u8 != 0)
}

/// Returns the producer of a Kafka batch that is not checked yet, if it numbers its records.
pub fn producer_of(bytes: &[u8]) -> Option<KafkaProducer> {
    let mut input = Input(bytes.get(PRODUCER_AT..)?);
    let id = i64::from_be_bytes(input.array().ok()?);
    let epoch = i16::from_be_bytes(input.array().ok()?);
    let base_sequence = i32::from_be_bytes(input.array().ok()?);
    producer(id, epoch, base_sequence).ok()?
}

/// Returns the size of the records of a Kafka batch without compression, in bytes. It is an
/// estimate, because not all clients write the size.
pub fn plain_bytes(bytes: &[u8]) -> usize {
    if is_compressed(bytes) { bytes.len().saturating_mul(USUAL_GROWTH) } else { bytes.len() }
}

/// Checks and converts the batch of a Kafka producer. `scratch` receives the decompressed result.
///
/// `compress` gets the first try with records that would be stored plain or with LZ4, which shrinks
/// them far less. Some clients use snappy by default.
///
/// # Errors
/// Any [`Error`].
pub fn from_kafka(
    bytes: &[u8],
    limits: &Limits,
    times: Times,
    compress: Option<Compress<'_>>,
    scratch: &mut Scratch,
) -> Result<KafkaBatch, Error> {
    let header = Header::read(bytes)?;
    let codec = header.attributes & CODEC_MASK;
    let compressed = &bytes[HEADER_BYTES..];
    let plain = match codec {
        0 => None,
        _ => Some(decompress(codec, compressed, limits.uncompressed_bytes_max as usize)?),
    };
    let mut input = Input(plain.as_deref().unwrap_or(compressed));
    // A stored record is a few bytes longer, because its time is not relative. The count is not
    // verified yet, so the reserve has a bound.
    let growth = (RECORD_GROWTH_BYTES * header.record_count as usize).min(input.0.len());
    let mut builder = BatchBuilder::with_capacity(*limits, input.0.len() + growth);
    let mut headers = Vec::new();
    let mut has_all_keys = true;
    let mut latest_event_ms = None;
    for ordinal in 0..header.record_count {
        let len = input.length()?.ok_or(invalid("a record has no length"))?;
        let mut record = Input(input.take(len)?);
        let place = (ordinal, header.base_time);
        let mut read = read_record(&mut record, place, limits.headers_max, &mut headers)?;
        if times == Times::OfLog {
            read.event_time_ms = None;
        }
        has_all_keys &= read.key.is_some();
        latest_event_ms = latest_event_ms.max(read.event_time_ms);
        builder.append(&Record { headers: &headers, ..read })?;
        if !record.0.is_empty() {
            return Err(invalid("a record is longer than its fields"));
        }
    }
    if !input.0.is_empty() {
        return Err(invalid("bytes follow the last record"));
    }
    let head: &[u8] = if codec == 0 { &[] } else { &[PRODUCER_CODEC_KEY, codec as u8] };
    // The builder has checked each record.
    let summary =
        Summary::plain(header.record_count, builder.encoded_bytes() as u32, latest_event_ms);
    let converted = |batch, summary, crc| KafkaBatch {
        batch,
        summary,
        crc,
        producer: header.producer,
        is_transactional: header.attributes & TRANSACTIONAL != 0,
        has_all_keys,
    };
    // Readers without zstd get the plain batch, so that must be within the limit.
    if let Some(compress) = compress
        && stored_codec(codec) != Codec::Zstd
        && summary.payload_bytes <= limits.batch_bytes_max
    {
        let plain = builder.plain();
        let crc = payload_crc(plain);
        if let Some((batch, summary)) =
            compress(Uncompressed { plain, summary, crc, head }, scratch)
        {
            return Ok(converted(batch, summary, crc));
        }
    }
    let batch = builder.build(stored_codec(codec))?;
    if decompressed_bytes(&batch).is_none() {
        let crc = payload_crc(&batch);
        return Ok(converted(batch, summary, crc));
    }
    let batch = Bytes::from([head, &batch[..]].concat());
    // DURABILITY: no reader has seen the compressed bytes yet. If they were wrong, records that the
    // server acknowledges would be lost.
    let verified = verify(&batch, None, limits, scratch)?;
    Ok(converted(batch.clone(), verified.summary(), verified.crc()))
}

/// Returns true if two stored batches have the same keys and values, and with `compares_headers`
/// also the same headers. Their times and their encodings can differ.
pub fn have_same_records(first: &[u8], second: &[u8], compares_headers: bool) -> bool {
    let limits = Limits::STORED;
    let mut scratch = Scratch::default();
    let mut other_scratch = Scratch::default();
    let Ok(first) = verify(first, None, &limits, &mut scratch) else { return false };
    let Ok(second) = verify(second, None, &limits, &mut other_scratch) else { return false };
    let is_same = |(first, second): (RecordView<'_>, RecordView<'_>)| {
        (first.key, first.value) == (second.key, second.value)
            && (!compares_headers || first.headers().eq(second.headers()))
    };
    first.records().len() == second.records().len()
        && first.records().zip(second.records()).all(is_same)
}

/// Returns the codec for records that a Kafka producer has compressed with `codec`.
fn stored_codec(codec: u16) -> Codec {
    match codec {
        0 => Codec::None,
        GZIP | ZSTD => Codec::Zstd,
        _ => Codec::Lz4,
    }
}

/// Appends the records from the offset `start` on to `to`, as one Kafka batch of about `bytes_max`
/// bytes before compression, but with at least one record. Returns the offset after the last one.
///
/// # Panics
/// If the batch ends before `start`.
pub fn to_kafka(
    batch: &Verified<'_>,
    place: Place,
    format: Format,
    start: u64,
    bytes_max: usize,
    to: &mut BytesMut,
) -> u64 {
    let begin = to.len();
    let time =
        |record: &RecordView<'_>| record.event_time_ms.unwrap_or(place.append_time_ms).max(0);
    let mut base_delta = 0;
    let mut last_delta = 0;
    let mut base_time = 0;
    let mut highest_time = 0;
    let mut count = 0;
    let mut attributes = 0;
    to.put_bytes(0, HEADER_BYTES);
    for record in batch.records().skip_to(start.saturating_sub(place.base_offset)) {
        let end = to.len();
        let has_append_time = format.times == Times::OfLog && record.event_time_ms.is_none();
        let time_attribute = if has_append_time { LOG_APPEND_TIME } else { 0 };
        if count == 0 {
            base_delta = record.offset_delta;
            base_time = time(&record);
            attributes = time_attribute;
        } else if attributes != time_attribute {
            // All records of a batch have the same kind of time.
            break;
        }
        let offset_delta = record.offset_delta - base_delta;
        put_record(to, &record, time(&record) - base_time, offset_delta.into());
        if count > 0 && to.len() - begin > bytes_max {
            to.truncate(end);
            break;
        }
        highest_time = highest_time.max(time(&record));
        last_delta = offset_delta;
        count += 1;
    }
    assert!(count > 0, "a batch at offset {} ends before offset {start}", place.base_offset);
    if let Some(compressed) = compress_records(format.codec, &to[begin + HEADER_BYTES..]) {
        to.truncate(begin + HEADER_BYTES);
        to.put_slice(&compressed);
        attributes |= format.codec;
    }
    let base_offset = place.base_offset + u64::from(base_delta);
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.put_u64(base_offset);
    header.put_u32((to.len() - begin - LENGTH_END) as u32);
    header.put_i32(i32::try_from(place.leader_epoch).unwrap_or(i32::MAX));
    header.put_u8(FORMAT);
    header.put_u32(0);
    header.put_u16(attributes);
    header.put_u32(last_delta);
    header.put_i64(base_time);
    header.put_i64(highest_time);
    header.put_i64(NO_PRODUCER);
    header.put_i16(-1);
    header.put_i32(-1);
    header.put_i32(count);
    to[begin..begin + HEADER_BYTES].copy_from_slice(&header);
    let crc = crc32c::crc32c(&to[begin + CHECKED_FROM..]);
    to[begin + CHECKED_FROM - 4..begin + CHECKED_FROM].copy_from_slice(&crc.to_be_bytes());
    base_offset + u64::from(last_delta) + 1
}

/// Compresses the records of a batch. Returns `None` without a codec, or if the records do not
/// become smaller.
fn compress_records(codec: u16, plain: &[u8]) -> Option<Vec<u8>> {
    // Compression into memory cannot fail. If it did, the consumer would get the plain records.
    let compressed = match codec {
        GZIP => {
            let mut encoder =
                flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(GZIP_LEVEL));
            encoder.write_all(plain).ok()?;
            encoder.finish().ok()?
        }
        SNAPPY => snap::raw::Encoder::new().compress_vec(plain).ok()?,
        LZ4 => lz4::compress(plain).ok()?,
        ZSTD => compress::compress(Codec::Zstd, plain).ok()?,
        _ => return None,
    };
    (compressed.len() < plain.len()).then_some(compressed)
}

/// Appends a batch without records, as Kafka's compaction leaves it. Clients continue after its
/// offsets.
pub fn put_empty(offsets: Range<u64>, to: &mut BytesMut) {
    let begin = to.len();
    to.put_u64(offsets.start);
    to.put_u32((HEADER_BYTES - LENGTH_END) as u32);
    // No leader epoch.
    to.put_i32(-1);
    to.put_u8(FORMAT);
    to.put_u32(0);
    to.put_u16(0);
    to.put_i32(i32::try_from(offsets.end - offsets.start - 1).unwrap_or(i32::MAX));
    to.put_i64(NO_TIME);
    to.put_i64(NO_TIME);
    to.put_i64(NO_PRODUCER);
    to.put_i16(-1);
    to.put_i32(-1);
    to.put_i32(0);
    let crc = crc32c::crc32c(&to[begin + CHECKED_FROM..]);
    to[begin + CHECKED_FROM - 4..begin + CHECKED_FROM].copy_from_slice(&crc.to_be_bytes());
}

/// Appends a batch that covers the offsets of an aborted transaction. Otherwise, clients would ask
/// for them again and again. It is the end of a transaction, which clients do not show.
pub fn put_gap(offsets: Range<u64>, to: &mut BytesMut) {
    let begin = to.len();
    let last_delta = i32::try_from(offsets.end - offsets.start - 1).unwrap_or(i32::MAX);
    to.put_u64(offsets.start);
    to.put_u32(0);
    // No leader epoch.
    to.put_i32(-1);
    to.put_u8(FORMAT);
    to.put_u32(0);
    to.put_u16(CONTROL | TRANSACTIONAL);
    to.put_i32(last_delta);
    to.put_i64(0);
    to.put_i64(0);
    // Another producer than that of any record.
    to.put_i64(0);
    to.put_i16(0);
    to.put_i32(-1);
    to.put_i32(1);
    // The attributes and deltas of the record, the key with a version and the outcome, the value
    // with a version and an epoch, and no headers.
    let key: [u8; 4] = [0; 4];
    let value: [u8; 6] = [0; 6];
    let mut record = BytesMut::new();
    record.put_bytes(0, 2);
    // The record has the last offset of the gap, because librdkafka continues after the record and
    // not after the batch.
    put_varint(&mut record, last_delta.into());
    put_nullable(&mut record, Some(&key));
    put_nullable(&mut record, Some(&value));
    put_varint(&mut record, 0);
    put_varint(to, record.len() as i64);
    to.put_slice(&record);
    let length = (to.len() - begin - LENGTH_END) as u32;
    to[begin + LENGTH_END - 4..begin + LENGTH_END].copy_from_slice(&length.to_be_bytes());
    let crc = crc32c::crc32c(&to[begin + CHECKED_FROM..]);
    to[begin + CHECKED_FROM - 4..begin + CHECKED_FROM].copy_from_slice(&crc.to_be_bytes());
}

/// The header of a batch from a producer.
struct Header {
    attributes: u16,
    base_time: i64,
    producer: Option<KafkaProducer>,
    record_count: u32,
}

impl Header {
    fn read(bytes: &[u8]) -> Result<Self, Error> {
        let mut input = Input(bytes);
        let _base_offset: [u8; 8] = input.array()?;
        let length = u32::from_be_bytes(input.array()?) as usize;
        let _leader_epoch: [u8; 4] = input.array()?;
        let [format] = input.array()?;
        if format != FORMAT {
            return Err(invalid("the format is not the one of Kafka 0.11 and later"));
        }
        if length != bytes.len() - LENGTH_END || bytes.len() < HEADER_BYTES {
            return Err(invalid("the batch does not have the length in its header"));
        }
        let expected = u32::from_be_bytes(input.array()?);
        let found = crc32c::crc32c(input.0);
        if expected != found {
            return Err(Error::ChecksumMismatch { expected, found });
        }
        let attributes = u16::from_be_bytes(input.array()?);
        let last_offset_delta = u32::from_be_bytes(input.array()?);
        let base_time = i64::from_be_bytes(input.array()?);
        let _highest_time: [u8; 8] = input.array()?;
        let producer_id = i64::from_be_bytes(input.array()?);
        let producer_epoch = i16::from_be_bytes(input.array()?);
        let base_sequence = i32::from_be_bytes(input.array()?);
        let record_count = u32::from_be_bytes(input.array()?);
        if attributes & CONTROL != 0 {
            return Err(invalid("only brokers write control batches"));
        }
        if record_count == 0 {
            return Err(Error::Empty);
        }
        if last_offset_delta != record_count - 1 {
            return Err(invalid("the last offset does not fit the number of records"));
        }
        let producer = producer(producer_id, producer_epoch, base_sequence)?;
        if attributes & TRANSACTIONAL != 0 && producer.is_none() {
            return Err(invalid("the batch belongs to a transaction and has no producer"));
        }
        Ok(Self { attributes, base_time, producer, record_count })
    }
}

fn producer(id: i64, epoch: i16, base_sequence: i32) -> Result<Option<KafkaProducer>, Error> {
    if id == NO_PRODUCER {
        return Ok(None);
    }
    let numbers = (u64::try_from(id), u16::try_from(epoch), u32::try_from(base_sequence));
    let (Ok(id), Ok(epoch), Ok(base_sequence)) = numbers else {
        return Err(invalid("the producer has a negative id, epoch or sequence number"));
    };
    Ok(Some(KafkaProducer { id, epoch, base_sequence }))
}

/// Reads a record, and its headers into `headers`.
fn read_record<'a>(
    input: &mut Input<'a>,
    (ordinal, base_time): (u32, i64),
    headers_max: u32,
    headers: &mut Vec<super::Header<'a>>,
) -> Result<Record<'a>, Error> {
    let _attributes: [u8; 1] = input.array()?;
    let time_delta = input.varint()?;
    if input.varint()? != i64::from(ordinal) {
        return Err(invalid("the offsets of the records are not consecutive"));
    }
    let key = input.nullable()?;
    let value = input.nullable()?;
    headers.clear();
    let count = input.length()?.ok_or(invalid("the number of headers is negative"))?;
    if count > headers_max as usize {
        let measure = Measure::Headers;
        return Err(Error::RecordTooLarge {
            ordinal,
            measure,
            found: count as u64,
            max: headers_max,
        });
    }
    for _ in 0..count {
        let name = input.nullable()?.ok_or(invalid("a header has no name"))?;
        let name = std::str::from_utf8(name).map_err(|_| corrupt(0, Fault::HeaderName))?;
        headers.push((name, input.nullable()?));
    }
    let time = base_time.checked_add(time_delta).ok_or(invalid("a time is out of range"))?;
    let event_time_ms = (time != NO_TIME).then_some(time);
    Ok(Record { key, value, headers: &[], event_time_ms })
}

fn put_record(to: &mut BytesMut, record: &RecordView<'_>, time_delta: i64, offset_delta: i64) {
    let bytes_of = |bytes: Option<&[u8]>| match bytes {
        Some(bytes) => varint_bytes(bytes.len() as i64) + bytes.len(),
        None => varint_bytes(-1),
    };
    let header_bytes: usize = record
        .headers()
        .map(|(name, value)| bytes_of(Some(name.as_bytes())) + bytes_of(value))
        .sum();
    let header_count = record.headers().count() as i64;
    let len = 1
        + varint_bytes(time_delta)
        + varint_bytes(offset_delta)
        + bytes_of(record.key)
        + bytes_of(record.value)
        + varint_bytes(header_count)
        + header_bytes;
    to.reserve(varint_bytes(len as i64) + len);
    put_varint(to, len as i64);
    to.put_u8(0);
    put_varint(to, time_delta);
    put_varint(to, offset_delta);
    put_nullable(to, record.key);
    put_nullable(to, record.value);
    put_varint(to, header_count);
    for (name, value) in record.headers() {
        put_nullable(to, Some(name.as_bytes()));
        put_nullable(to, value);
    }
}

fn put_nullable(to: &mut BytesMut, bytes: Option<&[u8]>) {
    put_varint(to, bytes.map_or(-1, |bytes| bytes.len() as i64));
    to.put_slice(bytes.unwrap_or_default());
}

fn zigzag(value: i64) -> u64 {
    (value << 1 ^ value >> 63).cast_unsigned()
}

fn varint_bytes(value: i64) -> usize {
    encoded_len_varint(zigzag(value))
}

fn put_varint(to: &mut BytesMut, value: i64) {
    encode_varint(zigzag(value), to);
}

#[cold]
fn invalid(reason: &'static str) -> Error {
    corrupt(0, Fault::Kafka(reason))
}

/// The unread bytes of a batch.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], Error> {
        let (taken, rest) = self.0.split_at_checked(len).ok_or(corrupt(0, Fault::PastEnd))?;
        self.0 = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(corrupt(0, Fault::PastEnd))?;
        self.0 = rest;
        Ok(*taken)
    }

    fn varint(&mut self) -> Result<i64, Error> {
        let mut value = 0_u64;
        for shift in (0..70).step_by(7) {
            let [byte] = self.array()?;
            value |= u64::from(byte & 0x7F) << shift;
            if byte < 0x80 {
                return Ok((value >> 1).cast_signed() ^ -(value & 1).cast_signed());
            }
        }
        Err(corrupt(0, Fault::Varint))
    }

    /// Reads a length or a count. Each of the counted things has at least one byte. `None` for -1.
    fn length(&mut self) -> Result<Option<usize>, Error> {
        match self.varint()? {
            -1 => Ok(None),
            length => match usize::try_from(length) {
                Ok(length) if length <= self.0.len() => Ok(Some(length)),
                _ => Err(corrupt(0, Fault::PastEnd)),
            },
        }
    }

    fn nullable(&mut self) -> Result<Option<&'a [u8]>, Error> {
        self.length()?.map(|length| self.take(length)).transpose()
    }
}

/// Decompresses the records of a batch. The memory grows with the output, up to `bytes_max`.
fn decompress(codec: u16, compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, Error> {
    match codec {
        GZIP => read_up_to(bytes_max, compressed, flate2::read::GzDecoder::new(compressed)),
        SNAPPY => decompress_snappy(compressed, bytes_max),
        LZ4 => decompress_into_buffer(compressed, bytes_max, |plain| {
            lz4::decompress(compressed, plain)
        }),
        ZSTD => {
            decompress_into_buffer(compressed, bytes_max, |plain| compress::fill(compressed, plain))
        }
        _ => Err(Error::UnsupportedCodec { codec: codec.into() }),
    }
}

fn too_large(compressed: &[u8], bytes_max: usize) -> Error {
    Error::CompressionLimit {
        compressed_bytes: compressed.len() as u64,
        uncompressed_bytes: bytes_max as u64 + 1,
        uncompressed_bytes_max: bytes_max as u64,
    }
}

fn read_up_to(bytes_max: usize, compressed: &[u8], decoder: impl Read) -> Result<Vec<u8>, Error> {
    let mut plain = Vec::new();
    let read = decoder.take(bytes_max as u64 + 1).read_to_end(&mut plain);
    read.map_err(|_| corrupt(0, Fault::Frame))?;
    if plain.len() > bytes_max {
        return Err(too_large(compressed, bytes_max));
    }
    Ok(plain)
}

fn decompress_snappy(compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, Error> {
    let mut plain = Vec::new();
    let mut add_block = |block: &[u8]| {
        let len = snap::raw::decompress_len(block).map_err(|_| corrupt(0, Fault::Frame))?;
        if len > block.len().saturating_mul(SNAPPY_GROWTH_MAX) {
            return Err(corrupt(0, Fault::Frame));
        }
        let start = plain.len();
        if start + len > bytes_max {
            return Err(too_large(compressed, bytes_max));
        }
        plain.resize(start + len, 0);
        let written = snap::raw::Decoder::new().decompress(block, &mut plain[start..]);
        match written {
            Ok(written) if written == len => Ok(()),
            _ => Err(corrupt(0, Fault::Frame)),
        }
    };
    match compressed.strip_prefix(SNAPPY_FRAME) {
        None => add_block(compressed)?,
        Some(frame) => {
            let mut input = Input(frame);
            input.take(SNAPPY_VERSIONS_BYTES)?;
            while !input.0.is_empty() {
                let len = u32::from_be_bytes(input.array()?) as usize;
                add_block(input.take(len)?)?;
            }
        }
    }
    Ok(plain)
}

/// Decompresses a frame of unknown size: `decompress` begins again with a larger buffer until that
/// is large enough.
fn decompress_into_buffer(
    compressed: &[u8],
    bytes_max: usize,
    mut decompress: impl FnMut(&mut [u8]) -> Result<usize, Fault>,
) -> Result<Vec<u8>, Error> {
    let mut size =
        compressed.len().saturating_mul(USUAL_GROWTH).max(PLAIN_BYTES_FIRST).min(bytes_max);
    loop {
        let mut plain = vec![0; size];
        match decompress(&mut plain) {
            Ok(written) => {
                plain.truncate(written);
                return Ok(plain);
            }
            Err(Fault::UncompressedLong { .. }) if size < bytes_max => {
                size = size.saturating_mul(4).min(bytes_max);
            }
            Err(Fault::UncompressedLong { .. }) => return Err(too_large(compressed, bytes_max)),
            Err(fault) => return Err(corrupt(0, fault)),
        }
    }
}

#[cfg(test)]
mod tests;
