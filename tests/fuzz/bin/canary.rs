//! A target with a bug that only a fuzzer with working coverage finds in time. `tests/fuzz/run`
//! fails if the bug stays hidden, because the other targets would then prove nothing.
#![no_main]

use std::hint::black_box;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let mut found = 0;
    // Separate branches, so that each right byte is new coverage.
    macro_rules! expect {
        ($($byte:literal)+) => {$(
            if input.get(found) != Some(&black_box($byte)) {
                return;
            }
            found += 1;
        )+};
    }
    expect!(b'c' b'a' b'n' b'a' b'r' b'y');
    panic!("the canary has died after {found} bytes");
});
