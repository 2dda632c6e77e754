//! Record values with the producer, a counter and a checksum.

use crate::rng::mix;

/// The number of bits for the counter in the id of a value.
const COUNTER_BITS: u32 = 40;
const HEAD_BYTES: usize = 12;
const CRC_BYTES: usize = 4;

/// The unique value of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Value {
    pub producer: u32,
    pub counter: u64,
}

impl Value {
    /// Returns a unique id, which is never 0.
    pub fn id(self) -> u64 {
        u64::from(self.producer) << COUNTER_BITS | (self.counter + 1)
    }

    pub fn of_id(id: u64) -> Self {
        let counter = (id & ((1 << COUNTER_BITS) - 1)) - 1;
        Self { producer: (id >> COUNTER_BITS) as u32, counter }
    }

    /// Encodes the value. Its id determines the length, which is mostly small, and whether the
    /// value shrinks. So nodes store some batches compressed, and others plain.
    pub fn bytes(self) -> Vec<u8> {
        let random = mix(self.id());
        let filler = match random % 400 {
            0 => 8_000 + (random >> 32) % 24_000,
            1..=10 => 2_000 + (random >> 32) % 4_000,
            _ => (random >> 32) % 240,
        };
        let mut bytes = Vec::with_capacity(HEAD_BYTES + filler as usize + CRC_BYTES);
        bytes.extend_from_slice(&self.producer.to_le_bytes());
        bytes.extend_from_slice(&self.counter.to_le_bytes());
        let words = (0..).flat_map(|word| mix(random.wrapping_add(word)).to_le_bytes());
        let mask = if self.shrinks() { 0x03 } else { 0xFF };
        bytes.extend(words.take(filler as usize).map(|byte| byte & mask));
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    fn shrinks(self) -> bool {
        mix(!self.id()).is_multiple_of(2)
    }

    /// Decodes a value. Returns `None` if the bytes are corrupt.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (body, crc) = bytes.split_at_checked(bytes.len().checked_sub(CRC_BYTES)?)?;
        let producer = u32::from_le_bytes(body.get(..4)?.try_into().ok()?);
        let counter = u64::from_le_bytes(body.get(4..HEAD_BYTES)?.try_into().ok()?);
        (crc == crc32fast::hash(body).to_le_bytes()).then_some(Self { producer, counter })
    }
}

#[test]
fn a_value_is_decoded_unless_a_bit_is_flipped() {
    for counter in 0..1000 {
        let value = Value { producer: 7, counter };
        let mut bytes = value.bytes();
        assert_eq!(Value::parse(&bytes), Some(value));
        assert_eq!(Value::of_id(value.id()), value);
        let at = mix(counter) as usize % bytes.len();
        bytes[at] ^= 1;
        assert_eq!(Value::parse(&bytes), None);
    }
}
