//! Checks a batch without decoding it.
//!
//! A protobuf decoder reads the same records from every batch that is accepted here. Some valid
//! protobuf encodings are rejected, but no usual encoder writes them: groups, repeated fields that
//! are not lists, and batches with both compressed and uncompressed records. Thus every reader
//! interprets a batch in the same way.

use super::compress::Scratch;
use super::error::{Error, Fault, Measure};
use super::records::{RecordView, Records};
use super::{Codec, Limits};

/// The wire types, stored in the low three bits of a field key.
pub(super) const VARINT: u32 = 0;
pub(super) const FIXED64: u32 = 1;
pub(super) const LENGTH_DELIMITED: u32 = 2;
pub(super) const FIXED32: u32 = 5;
const TYPES: [u32; 4] = [VARINT, FIXED64, LENGTH_DELIMITED, FIXED32];

/// Returns the key of a field, which combines its number and wire type.
pub(super) const fn key(field: u32, wire_type: u32) -> u32 {
    field << 3 | wire_type
}

/// The fields of the messages in `proto/quipu/v1/record.proto`.
pub(super) mod batch_field {
    use super::{LENGTH_DELIMITED, VARINT, key};
    pub(crate) const CODEC: u32 = key(1, VARINT);
    pub(crate) const RECORDS: u32 = key(2, LENGTH_DELIMITED);
    pub(crate) const RECORD_COUNT: u32 = key(3, VARINT);
    pub(crate) const UNCOMPRESSED_BYTES: u32 = key(4, VARINT);
    pub(crate) const COMPRESSED: u32 = key(5, LENGTH_DELIMITED);
    pub(crate) const OFFSET_DELTAS: u32 = key(6, LENGTH_DELIMITED);
    pub(crate) const END: u32 = 7;
    /// Not part of the API: see `by_node.rs`.
    #[cfg(feature = "server")]
    pub(crate) const SEAL: u32 = key(14, super::FIXED32);
}

/// See [`batch_field`].
pub(super) mod record_field {
    use super::{LENGTH_DELIMITED, VARINT, key};
    pub(crate) const KEY: u32 = key(1, LENGTH_DELIMITED);
    pub(crate) const VALUE: u32 = key(2, LENGTH_DELIMITED);
    pub(crate) const HEADERS: u32 = key(3, LENGTH_DELIMITED);
    pub(crate) const EVENT_TIME_MS: u32 = key(4, VARINT);
    pub(crate) const END: u32 = 5;
}

/// See [`batch_field`].
pub(super) mod header_field {
    use super::{LENGTH_DELIMITED, key};
    pub(crate) const NAME: u32 = key(1, LENGTH_DELIMITED);
    pub(crate) const VALUE: u32 = key(2, LENGTH_DELIMITED);
    pub(crate) const END: u32 = 3;
}

/// The properties of a batch that its outermost message specifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The compression of the records.
    pub codec: Codec,
    /// The number of records, at least 1. For a compressed batch that was only skimmed, this is the
    /// declared number.
    pub record_count: u32,
    /// The size of the payload, in bytes.
    pub payload_bytes: u32,
    /// The uncompressed size, in bytes. It equals the payload size if the batch is not compressed.
    /// For a compressed batch that was only skimmed, this is the declared size.
    pub uncompressed_bytes: u32,
    /// The latest event time of a record. Unknown for a compressed batch that was only skimmed.
    pub latest_event_ms: Option<i64>,
}

impl Summary {
    /// Creates the summary of an uncompressed batch.
    #[cfg(feature = "server")]
    pub(super) fn plain(record_count: u32, bytes: u32, latest_event_ms: Option<i64>) -> Self {
        Self {
            codec: Codec::None,
            record_count,
            payload_bytes: bytes,
            uncompressed_bytes: bytes,
            latest_event_ms,
        }
    }
}

/// A valid batch. Only [`verify`] and [`verify_stored`] create it.
#[derive(Clone, Copy, Debug)]
pub struct Verified<'a> {
    summary: Summary,
    crc: u32,
    /// The uncompressed form: the payload itself or its decompressed content. The skimmer found
    /// `summary.record_count` records in it.
    plain: &'a [u8],
    /// The `offset_deltas` of a compacted batch: one for each record.
    offset_deltas: Option<Wire<'a>>,
}

impl<'a> Verified<'a> {
    /// Returns the summary of the batch. All its values were checked.
    pub fn summary(&self) -> Summary {
        self.summary
    }

    /// Returns the CRC-32 of the payload.
    pub fn crc(&self) -> u32 {
        self.crc
    }

    /// Returns the records in order.
    pub fn records(&self) -> Records<'a> {
        Records::new(self.plain, self.summary.record_count, self.offset_deltas)
    }

    /// Returns the record at position `ordinal`, counted from 0. The time is proportional to
    /// `ordinal`.
    pub fn record(&self, ordinal: u32) -> Option<RecordView<'a>> {
        self.records().nth(ordinal as usize)
    }
}

/// Returns the CRC-32 (IEEE) of an encoded batch.
pub fn payload_crc(payload: &[u8]) -> u32 {
    crc32fast::hash(payload)
}

/// Checks the size, the checksum, the encoding and the compressed content of a batch. The checksum
/// is optional.
///
/// The size is checked before anything is computed. `scratch` receives the decompressed form and
/// can be reused.
///
/// # Errors
/// Any [`Error`]. `scratch` remains usable.
pub fn verify<'a>(
    payload: &'a [u8],
    expected_crc: Option<u32>,
    limits: &Limits,
    scratch: &'a mut Scratch,
) -> Result<Verified<'a>, Error> {
    let verified = verify_any(payload, expected_crc, limits, scratch)?;
    refuse_offset_deltas(verified.offset_deltas)?;
    Ok(verified)
}

/// Checks a batch of the log like [`verify`]. Compaction may have written it.
///
/// `offset_count` is the number of offsets that the batch takes: up to the last one of its records.
///
/// # Errors
/// Those of [`verify`], and [`Fault::OffsetCount`].
pub fn verify_stored<'a>(
    payload: &'a [u8],
    expected_crc: Option<u32>,
    offset_count: u32,
    scratch: &'a mut Scratch,
) -> Result<Verified<'a>, Error> {
    let verified = verify_any(payload, expected_crc, &Limits::STORED, scratch)?;
    let found = match verified.offset_deltas {
        None => verified.summary.record_count,
        Some(deltas) => count_offsets(deltas, verified.summary.record_count)?,
    };
    if found != offset_count {
        return Err(corrupt(0, Fault::OffsetCount { declared: offset_count, found }));
    }
    Ok(verified)
}

/// Checks a batch without its `offset_deltas`.
fn verify_any<'a>(
    payload: &'a [u8],
    expected_crc: Option<u32>,
    limits: &Limits,
    scratch: &'a mut Scratch,
) -> Result<Verified<'a>, Error> {
    payload_bytes(payload, limits)?;
    let crc = payload_crc(payload);
    if let Some(expected) = expected_crc.filter(|expected| *expected != crc) {
        return Err(Error::ChecksumMismatch { expected, found: crc });
    }
    let (summary, form) = skim_form(payload, limits)?;
    if summary.codec == Codec::None {
        return Ok(Verified { summary, crc, plain: payload, offset_deltas: form.offset_deltas });
    }
    let plain = scratch.decompress(&summary, form.compressed)?;
    let Form { offset_deltas, records_found, latest_event_ms, .. } =
        skim_decompressed(plain, limits)?;
    let declared = summary.record_count;
    if records_found != u64::from(declared) {
        let found = u32::try_from(records_found).unwrap_or(u32::MAX);
        let fault = Fault::RecordCount { declared, found };
        return Err(corrupt(form.compressed.position, fault));
    }
    Ok(Verified { summary: Summary { latest_event_ms, ..summary }, crc, plain, offset_deltas })
}

fn refuse_offset_deltas(deltas: Option<Wire<'_>>) -> Result<(), Error> {
    deltas.map_or(Ok(()), |deltas| Err(corrupt(deltas.position(), Fault::Compacted)))
}

/// Returns the number of offsets from the base offset of a batch up to the last one of its
/// `record_count` records.
fn count_offsets(mut deltas: Wire<'_>, record_count: u32) -> Result<u32, Error> {
    let start = deltas.position();
    let mut end = 0;
    for _ in 0..record_count {
        let delta = deltas.varint()?;
        if delta < u64::from(end) || delta >= u64::from(u32::MAX) {
            return Err(corrupt(start, Fault::OffsetDeltas));
        }
        end = delta as u32 + 1;
    }
    if deltas.is_empty() { Ok(end) } else { Err(corrupt(start, Fault::OffsetDeltas)) }
}

/// Checks the encoding of a `RecordBatch` and counts its records.
///
/// It does not check the content of a compressed batch. [`verify`] does.
///
/// # Errors
/// Any [`Error`] except [`Error::ChecksumMismatch`].
pub fn skim(payload: &[u8], limits: &Limits) -> Result<Summary, Error> {
    let (summary, form) = skim_form(payload, limits)?;
    refuse_offset_deltas(form.offset_deltas)?;
    Ok(summary)
}

/// Returns the size that a compressed batch declares for its content, in bytes. Returns `None` if
/// it is not compressed, or invalid. Reads no records, so the time does not depend on the size.
pub fn decompressed_bytes(payload: &[u8]) -> Option<usize> {
    compression_field(payload, batch_field::UNCOMPRESSED_BYTES)?.try_into().ok()
}

/// Returns the codec of a valid batch. Reads no records.
pub fn codec_of(payload: &[u8]) -> Codec {
    let number = compression_field(payload, batch_field::CODEC);
    number.and_then(Codec::from_number).unwrap_or(Codec::None)
}

/// Returns a number that only a compressed batch contains.
fn compression_field(payload: &[u8], field: u32) -> Option<u64> {
    find_compression_field(payload, field)?.varint().ok()
}

/// Returns the position of the value of a field that only a compressed batch contains.
pub(super) fn find_compression_field(payload: &[u8], field: u32) -> Option<Wire<'_>> {
    let mut wire = Wire::new(payload);
    while !wire.is_empty() {
        let start = wire.position();
        match wire.key().ok()? {
            batch_field::RECORDS => return None,
            key if key == field => return Some(wire),
            key => wire = wire.skip_value(key, start).ok()?,
        }
    }
    None
}

/// Returns the size of a batch without compression, in bytes. Reads no records.
pub fn plain_bytes(payload: &[u8]) -> usize {
    decompressed_bytes(payload).unwrap_or(payload.len())
}

/// Returns the content of a compressed batch, without checking its records.
#[cfg(feature = "server")]
pub(super) fn decompress<'a>(payload: &[u8], scratch: &'a mut Scratch) -> Result<&'a [u8], Error> {
    let (summary, form) = skim_form(payload, &Limits::STORED)?;
    scratch.decompress(&summary, form.compressed)
}

/// The compressed field of a batch.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Compressed<'a> {
    pub(super) frame: &'a [u8],
    /// The position of the field in the payload.
    pub(super) position: usize,
}

/// Skims a batch and also returns its other fields. Only the records of a plain batch are checked,
/// not their offsets.
fn skim_form<'a>(payload: &'a [u8], limits: &Limits) -> Result<(Summary, Form<'a>), Error> {
    let payload_bytes = payload_bytes(payload, limits)?;
    let form = Form::read(payload, limits)?;
    let codec =
        Codec::from_number(form.codec).ok_or(Error::UnsupportedCodec { codec: form.codec })?;
    let (record_count, uncompressed_bytes) = match codec {
        Codec::None => (form.check_plain(limits)?, payload_bytes),
        Codec::Lz4 | Codec::Zstd => form.check_compressed(limits)?,
    };
    let summary = Summary {
        codec,
        record_count,
        payload_bytes,
        uncompressed_bytes,
        latest_event_ms: form.latest_event_ms,
    };
    Ok((summary, form))
}

/// Returns the size of the payload if it is within the limit.
pub(super) fn payload_bytes(payload: &[u8], limits: &Limits) -> Result<u32, Error> {
    at_most(payload.len() as u64, limits.batch_bytes_max).map_err(|found| Error::BatchTooLarge {
        measure: Measure::Bytes,
        found,
        max: limits.batch_bytes_max,
    })
}

/// Skims the decompressed form of a batch, which must not be compressed again.
fn skim_decompressed<'a>(plain: &'a [u8], limits: &Limits) -> Result<Form<'a>, Error> {
    let form = Form::read(plain, limits)?;
    if form.codec != 0 || form.has_compressed_fields() {
        return Err(corrupt(form.compressed.position, Fault::NestedCompression));
    }
    form.check_plain(limits)?;
    Ok(form)
}

/// The fields of a batch. The records are only checked and counted.
#[derive(Default)]
struct Form<'a> {
    codec: u64,
    records_found: u64,
    latest_event_ms: Option<i64>,
    record_count: u64,
    uncompressed_bytes: u64,
    compressed: Compressed<'a>,
    offset_deltas: Option<Wire<'a>>,
}

impl<'a> Form<'a> {
    #[inline]
    fn read(payload: &'a [u8], limits: &Limits) -> Result<Self, Error> {
        let mut form = Self::default();
        let mut seen = Seen::default();
        let mut wire = Wire::new(payload);
        while !wire.is_empty() {
            let start = wire.position();
            let key = wire.key()?;
            if key == batch_field::RECORDS {
                let event_ms = skim_record(wire.message()?, limits)
                    .map_err(|error| with_ordinal(error, form.records_found))?;
                form.latest_event_ms = form.latest_event_ms.max(event_ms);
                form.records_found += 1;
            } else {
                wire = form.read_rare_field(wire, key, start, &mut seen)?;
            }
        }
        Ok(form)
    }

    #[inline(never)]
    fn read_rare_field(
        &mut self,
        mut wire: Wire<'a>,
        key: u32,
        start: usize,
        seen: &mut Seen,
    ) -> Result<Wire<'a>, Error> {
        match key {
            batch_field::CODEC => self.codec = wire.varint()?,
            batch_field::RECORD_COUNT => self.record_count = wire.varint()?,
            batch_field::UNCOMPRESSED_BYTES => self.uncompressed_bytes = wire.varint()?,
            batch_field::COMPRESSED => {
                self.compressed = Compressed { frame: wire.slice()?, position: start };
            }
            batch_field::OFFSET_DELTAS => self.offset_deltas = Some(wire.message()?),
            _ => return wire.skip_unknown(key, start, batch_field::END),
        }
        seen.once(key, start)?;
        Ok(wire)
    }

    /// Returns the number of records if this is a valid uncompressed batch.
    fn check_plain(&self, limits: &Limits) -> Result<u32, Error> {
        if self.has_compressed_fields() {
            return Err(corrupt(self.compressed.position, Fault::NoCodec));
        }
        record_count(self.records_found, limits)
    }

    /// Returns the declared number of records and uncompressed bytes if the fields of a compressed
    /// batch are valid.
    fn check_compressed(&self, limits: &Limits) -> Result<(u32, u32), Error> {
        // A compacted batch has them within its compressed part.
        refuse_offset_deltas(self.offset_deltas)?;
        if self.records_found > 0 {
            return Err(corrupt(self.compressed.position, Fault::BothForms));
        }
        if self.compressed.frame.is_empty() {
            return Err(corrupt(self.compressed.position, Fault::NoCompressed));
        }
        let records = record_count(self.record_count, limits)?;
        let max = limits.uncompressed_bytes_max;
        let bytes = at_most(self.uncompressed_bytes, max).map_err(|uncompressed_bytes| {
            Error::CompressionLimit {
                compressed_bytes: self.compressed.frame.len() as u64,
                uncompressed_bytes,
                uncompressed_bytes_max: u64::from(max),
            }
        })?;
        Ok((records, bytes))
    }

    fn has_compressed_fields(&self) -> bool {
        !self.compressed.frame.is_empty() || self.record_count != 0 || self.uncompressed_bytes != 0
    }
}

/// The fields that already occurred in a message.
#[derive(Default)]
struct Seen(u32);

impl Seen {
    /// Records a field that may occur only once. The field number must be below 32.
    #[inline]
    fn once(&mut self, key: u32, start: usize) -> Result<(), Error> {
        let field = key >> 3;
        let bit = 1 << field;
        if self.0 & bit != 0 {
            return Err(corrupt(start, Fault::Repeated { field }));
        }
        self.0 |= bit;
        Ok(())
    }
}

/// Skims one record. Errors have the ordinal 0.
/// Returns the event time of the record.
#[inline]
fn skim_record(mut wire: Wire<'_>, limits: &Limits) -> Result<Option<i64>, Error> {
    if wire.remaining() > limits.record_bytes_max as usize {
        let found = wire.remaining();
        return Err(record_too_large(Measure::Bytes, found, limits.record_bytes_max));
    }
    let mut seen = Seen::default();
    let mut rare = RareFields::default();
    while !wire.is_empty() {
        let start = wire.position();
        let key = wire.key()?;
        // `if` is faster than `match` here. The indirect jump of a `match` took a quarter of the
        // time.
        if key == record_field::KEY || key == record_field::VALUE {
            wire.message()?;
            seen.once(key, start)?;
        } else {
            wire = rare.skim(wire, key, start, limits)?;
        }
    }
    if rare.headers > limits.headers_max as usize {
        return Err(record_too_large(Measure::Headers, rare.headers, limits.headers_max));
    }
    Ok(rare.event_ms)
}

/// The fields of a record except the key and the value.
#[derive(Default)]
struct RareFields {
    seen: Seen,
    headers: usize,
    event_ms: Option<i64>,
}

impl RareFields {
    #[inline(never)]
    fn skim<'a>(
        &mut self,
        mut wire: Wire<'a>,
        key: u32,
        start: usize,
        limits: &Limits,
    ) -> Result<Wire<'a>, Error> {
        match key {
            record_field::HEADERS => {
                skim_header(wire.message()?, limits)?;
                self.headers += 1;
            }
            record_field::EVENT_TIME_MS => {
                self.event_ms = Some(wire.varint()?.cast_signed());
                self.seen.once(key, start)?;
            }
            _ => wire = wire.skip_unknown(key, start, record_field::END)?,
        }
        Ok(wire)
    }
}

fn skim_header(mut wire: Wire<'_>, limits: &Limits) -> Result<(), Error> {
    let mut seen = Seen::default();
    while !wire.is_empty() {
        let start = wire.position();
        let key = wire.key()?;
        match key {
            header_field::NAME => check_header_name(wire.slice()?, start, limits)?,
            header_field::VALUE => {
                wire.message()?;
            }
            _ => {
                wire = wire.skip_unknown(key, start, header_field::END)?;
                continue;
            }
        }
        seen.once(key, start)?;
    }
    Ok(())
}

fn check_header_name(name: &[u8], start: usize, limits: &Limits) -> Result<(), Error> {
    let max = limits.header_name_bytes_max;
    if name.len() > max as usize {
        return Err(record_too_large(Measure::HeaderNameBytes, name.len(), max));
    }
    match std::str::from_utf8(name) {
        Ok(_) => Ok(()),
        Err(_) => Err(corrupt(start, Fault::HeaderName)),
    }
}

/// Returns the number of records if it is within the limits.
fn record_count(found: u64, limits: &Limits) -> Result<u32, Error> {
    if found == 0 {
        return Err(Error::Empty);
    }
    at_most(found, limits.records_max).map_err(|found| Error::BatchTooLarge {
        measure: Measure::Records,
        found,
        max: limits.records_max,
    })
}

/// Returns `found`, as an error if it exceeds `max`.
fn at_most(found: u64, max: u32) -> Result<u32, u64> {
    u32::try_from(found).ok().filter(|found| *found <= max).ok_or(found)
}

#[cold]
fn record_too_large(measure: Measure, found: usize, max: u32) -> Error {
    Error::RecordTooLarge { ordinal: 0, measure, found: found as u64, max }
}

/// Sets the ordinal in an error about a record.
#[cold]
fn with_ordinal(error: Error, record: u64) -> Error {
    match error {
        Error::RecordTooLarge { measure, found, max, .. } => {
            let ordinal = u32::try_from(record).unwrap_or(u32::MAX);
            Error::RecordTooLarge { ordinal, measure, found, max }
        }
        other => other,
    }
}

/// A position in a message.
///
/// * `at <= bytes.len()`.
/// * `bytes` begins at the start of the payload and ends at the end of the message. Thus `at` is a
///   position in the payload even in a nested message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wire<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Wire<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.at >= self.bytes.len()
    }

    /// Returns the position in the payload.
    #[inline]
    pub(super) fn position(&self) -> usize {
        self.at
    }

    /// Returns the unread part of the message.
    pub(super) fn rest(&self) -> &'a [u8] {
        &self.bytes[self.at..]
    }

    /// Returns the number of unread bytes in the message.
    #[inline]
    pub(super) fn remaining(&self) -> usize {
        self.bytes.len() - self.at
    }

    /// Reads a field key. Its parts are checked when the value is read.
    #[inline]
    pub(super) fn key(&mut self) -> Result<u32, Error> {
        let start = self.at;
        u32::try_from(self.varint()?).map_err(|_| corrupt(start, Fault::FieldKey))
    }

    /// Reads a varint of up to ten bytes. Longer encodings than necessary are accepted, because
    /// they are valid protobuf and some writers use them.
    #[inline]
    pub(super) fn varint(&mut self) -> Result<u64, Error> {
        let (value, end) = match self.bytes.get(self.at) {
            Some(&byte) if byte < 0x80 => (u64::from(byte), self.at + 1),
            _ => long_varint(self.bytes, self.at)?,
        };
        self.at = end;
        Ok(value)
    }

    /// Reads a length and skips the message that follows. Returns the message.
    #[inline]
    pub(super) fn message(&mut self) -> Result<Wire<'a>, Error> {
        let (start, bytes) = self.delimited()?;
        Ok(Wire { bytes, at: start })
    }

    /// Reads a length and the bytes that follow.
    #[inline]
    pub(super) fn slice(&mut self) -> Result<&'a [u8], Error> {
        let (start, bytes) = self.delimited()?;
        Ok(&bytes[start..])
    }

    /// Skips the value of an unknown field. `start` is the position of its key. A field number
    /// below `fields_end` is known, so its wire type must be wrong.
    ///
    /// The cursor is passed by value, so that it stays in registers. With a reference every step
    /// would access memory.
    #[cold]
    pub(super) fn skip_unknown(
        self,
        key: u32,
        start: usize,
        fields_end: u32,
    ) -> Result<Self, Error> {
        let field = key >> 3;
        let wire_type = key & 7;
        if (1..fields_end).contains(&field) && TYPES.contains(&wire_type) {
            return Err(corrupt(start, Fault::FieldType { field, wire_type }));
        }
        self.skip_value(key, start)
    }

    /// Skips the value of any field. `start` is the position of its key.
    pub(super) fn skip_value(mut self, key: u32, start: usize) -> Result<Self, Error> {
        let field = key >> 3;
        let wire_type = key & 7;
        if field == 0 {
            return Err(corrupt(start, Fault::FieldKey));
        }
        match wire_type {
            VARINT => self.varint().map(drop),
            LENGTH_DELIMITED => self.slice().map(drop),
            FIXED64 => self.advance(8),
            FIXED32 => self.advance(4),
            _ => Err(corrupt(start, Fault::WireType { field, wire_type })),
        }?;
        Ok(self)
    }

    /// Reads a length. Returns the start of the delimited bytes, and the payload up to their end.
    #[inline]
    fn delimited(&mut self) -> Result<(usize, &'a [u8]), Error> {
        let position = self.at;
        let length = self.varint()?;
        let start = self.at;
        let end = usize::try_from(length).ok().and_then(|length| start.checked_add(length));
        match end.and_then(|end| self.bytes.get(..end)) {
            Some(bytes) => {
                self.at = bytes.len();
                Ok((start, bytes))
            }
            None => Err(corrupt(position, Fault::PastEnd)),
        }
    }

    fn advance(&mut self, bytes: usize) -> Result<(), Error> {
        if bytes > self.remaining() {
            return Err(corrupt(self.at, Fault::PastEnd));
        }
        self.at += bytes;
        Ok(())
    }
}

/// Reads a varint of any size. Returns its value and its end.
#[inline]
fn long_varint(bytes: &[u8], start: usize) -> Result<(u64, usize), Error> {
    match bytes.get(start..start + 2) {
        Some(&[low, high]) if high < 0x80 => {
            Ok((u64::from(low & 0x7F) | u64::from(high) << 7, start + 2))
        }
        _ => longer_varint(bytes, start),
    }
}

#[cold]
fn longer_varint(bytes: &[u8], start: usize) -> Result<(u64, usize), Error> {
    let mut value = 0;
    for (at, shift) in (start..).zip((0..70).step_by(7)) {
        let Some(&byte) = bytes.get(at) else {
            return Err(corrupt(start, Fault::PastEnd));
        };
        let bits = u64::from(byte & 0x7F);
        if shift == 63 && bits > 1 {
            break;
        }
        value |= bits << shift;
        if byte < 0x80 {
            return Ok((value, at + 1));
        }
    }
    Err(corrupt(start, Fault::Varint))
}

#[cold]
pub(super) fn corrupt(position: usize, fault: Fault) -> Error {
    Error::Corrupt { position, fault }
}
