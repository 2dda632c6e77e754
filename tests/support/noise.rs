//! Values for tests that must fill a disk or a line, although nodes compress.

use std::cell::RefCell;

use crate::Rng;

/// Returns ASCII text that nodes store as it is, and another one at each call.
pub fn noise(len: usize) -> String {
    thread_local!(static RNG: RefCell<Rng> = RefCell::new(Rng::new(7)));
    let words = std::iter::repeat_with(|| RNG.with_borrow_mut(Rng::next) & 0x7F7F_7F7F_7F7F_7F7F);
    String::from_utf8(words.flat_map(u64::to_le_bytes).take(len).collect()).unwrap()
}
