//! Places records by their keys, as Kafka's Java clients do.

/// Returns the partition for a key. All clients of a topic must use the same hash, so that records
/// with the same key stay in order.
///
/// # Panics
/// If there are no partitions.
pub fn partition_of(key: &[u8], partitions: u32) -> u32 {
    (murmur2(key) & i32::MAX as u32) % partitions
}

/// Returns the MurmurHash2 of some bytes, with the seed of Kafka.
fn murmur2(bytes: &[u8]) -> u32 {
    const MULTIPLIER: u32 = 0x5BD1_E995;
    const SEED: u32 = 0x9747_B28C;
    let mut hash = SEED ^ bytes.len() as u32;
    let (words, rest) = bytes.as_chunks();
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(MULTIPLIER);
        hash = hash.wrapping_mul(MULTIPLIER) ^ (word ^ word >> 24).wrapping_mul(MULTIPLIER);
    }
    if !rest.is_empty() {
        let rest = rest.iter().rev().fold(0, |rest, byte| rest << 8 | u32::from(*byte));
        hash = (hash ^ rest).wrapping_mul(MULTIPLIER);
    }
    hash = (hash ^ hash >> 13).wrapping_mul(MULTIPLIER);
    hash ^ hash >> 15
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_placed_as_kafka_places_them() {
        let hashes = ["", "x", "21", "abc", "alice", "foobar"].map(|key| murmur2(key.as_bytes()));
        assert_eq!(
            hashes,
            [0x106E_08D9, 0x7E73_E736, 0xC5F2_F8EC, 0x1C94_221B, 0x7450_4595, 0xD0E4_7BBE]
        );
        assert_eq!(partition_of(b"21", 1_000), 0x45F2_F8EC % 1_000);
    }
}
