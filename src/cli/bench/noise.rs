//! Content of benchmark records. The benches of this repository include this file too.

/// Bytes that do not compress, the same in every run (xorshift).
#[allow(unreachable_pub, reason = "the library of the benches exports it")]
pub fn random_bytes(bytes: usize) -> Vec<u8> {
    let mut state = 0x9E37_79B9_7F4A_7C15_u64;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()[0]
    };
    (0..bytes).map(|_| next()).collect()
}
