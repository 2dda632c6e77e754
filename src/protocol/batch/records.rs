//! A lazy view of the records of a verified batch. Nothing is copied or allocated.

use super::build::Header;
use super::skim::Wire;
use super::skim::{batch_field, header_field, record_field};

/// The reason that reading cannot fail.
const SKIMMED: &str = "the batch was skimmed";

/// The records of a batch in order. See [`Verified::records`](super::Verified::records).
#[derive(Clone, Debug)]
pub struct Records<'a> {
    /// The records after the one returned last. They passed the skimmer.
    wire: Wire<'a>,
    /// The number of records in `wire`.
    remaining: u32,
    /// The offset of the next record, relative to the batch.
    next_delta: u32,
    /// The further offsets, if the batch is compacted. Otherwise, they have no gaps.
    deltas: Option<Wire<'a>>,
}

impl<'a> Records<'a> {
    /// Creates an iterator. `plain` must have passed the skimmer as an uncompressed batch of
    /// `record_count` records, with these `offset_deltas`.
    pub(super) fn new(plain: &'a [u8], record_count: u32, deltas: Option<Wire<'a>>) -> Self {
        let wire = Wire::new(plain);
        let mut records = Self { wire, remaining: record_count, next_delta: 0, deltas };
        records.read_delta();
        records
    }

    /// Skips the records before an offset, which is relative to the batch.
    pub fn skip_to(mut self, delta: u64) -> Self {
        while self.remaining > 0 && u64::from(self.next_delta) < delta {
            self.next_message();
        }
        self
    }

    /// Skips the next record. Returns its offset, relative to the batch, and its message.
    #[inline]
    fn next_message(&mut self) -> Option<(u32, Wire<'a>)> {
        self.remaining = self.remaining.checked_sub(1)?;
        let message = next_message(&mut self.wire, batch_field::RECORDS);
        let delta = self.next_delta;
        self.next_delta += 1;
        self.read_delta();
        Some((delta, message.expect("the skimmer has counted the records")))
    }

    #[inline]
    fn read_delta(&mut self) {
        if let Some(deltas) = self.deltas.as_mut().filter(|deltas| !deltas.is_empty()) {
            self.next_delta = deltas.varint().expect(SKIMMED) as u32;
        }
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = RecordView<'a>;

    #[inline]
    fn next(&mut self) -> Option<RecordView<'a>> {
        self.next_message().map(|(delta, message)| RecordView::read(delta, message))
    }

    fn nth(&mut self, n: usize) -> Option<RecordView<'a>> {
        for _ in 0..n {
            self.next_message()?;
        }
        self.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining as usize, Some(self.remaining as usize))
    }
}

impl ExactSizeIterator for Records<'_> {}

/// One record, borrowed from its batch.
#[derive(Clone, Copy, Debug)]
pub struct RecordView<'a> {
    /// The key. `None` differs from an empty key.
    pub key: Option<&'a [u8]>,
    /// The value. `None` differs from an empty value.
    pub value: Option<&'a [u8]>,
    /// The time of the event, in milliseconds since 1970.
    pub event_time_ms: Option<i64>,
    /// The offset, relative to the base offset of the batch. It can be larger than the position in
    /// the batch, because compaction removes records.
    pub offset_delta: u32,
    /// The encoded record. It passed the skimmer.
    wire: Wire<'a>,
}

impl<'a> RecordView<'a> {
    /// Returns the headers as pairs of name and value, in the producer's order.
    pub fn headers(&self) -> Headers<'a> {
        Headers { wire: self.wire }
    }

    /// Returns the encoded record.
    pub fn encoded(&self) -> &'a [u8] {
        self.wire.rest()
    }

    /// Returns the size of the encoded record, in bytes.
    pub fn encoded_bytes(&self) -> usize {
        self.wire.remaining()
    }

    #[inline]
    fn read(offset_delta: u32, wire: Wire<'a>) -> Self {
        let mut view = Self { key: None, value: None, event_time_ms: None, offset_delta, wire };
        let mut rest = wire;
        while !rest.is_empty() {
            let start = rest.position();
            match rest.key().expect(SKIMMED) {
                record_field::KEY => view.key = Some(rest.slice().expect(SKIMMED)),
                record_field::VALUE => view.value = Some(rest.slice().expect(SKIMMED)),
                record_field::EVENT_TIME_MS => {
                    view.event_time_ms = Some(rest.varint().expect(SKIMMED).cast_signed());
                }
                record_field::HEADERS => {
                    rest.slice().expect(SKIMMED);
                }
                key => {
                    rest = rest.skip_value(key, start).expect(SKIMMED);
                }
            }
        }
        view
    }
}

/// The headers of a record as pairs of name and value. See [`RecordView::headers`].
#[derive(Clone, Debug)]
pub struct Headers<'a> {
    wire: Wire<'a>,
}

impl<'a> Iterator for Headers<'a> {
    type Item = Header<'a>;

    fn next(&mut self) -> Option<Header<'a>> {
        next_message(&mut self.wire, record_field::HEADERS).map(read_header)
    }
}

fn read_header(mut wire: Wire<'_>) -> Header<'_> {
    let mut name = "";
    let mut value = None;
    while !wire.is_empty() {
        let start = wire.position();
        match wire.key().expect(SKIMMED) {
            header_field::NAME => {
                name = std::str::from_utf8(wire.slice().expect(SKIMMED)).expect(SKIMMED);
            }
            header_field::VALUE => value = Some(wire.slice().expect(SKIMMED)),
            key => {
                wire = wire.skip_value(key, start).expect(SKIMMED);
            }
        }
    }
    (name, value)
}

/// Returns the message of the next field with the key `target`. Skips this field and all fields
/// before it.
#[inline]
fn next_message<'a>(wire: &mut Wire<'a>, target: u32) -> Option<Wire<'a>> {
    while !wire.is_empty() {
        let start = wire.position();
        let key = wire.key().expect(SKIMMED);
        if key == target {
            return Some(wire.message().expect(SKIMMED));
        }
        *wire = wire.skip_value(key, start).expect(SKIMMED);
    }
    None
}
