//! Functions to corrupt files as the input of a fuzzer specifies: as a list of edits.

use std::io::IoSlice;

use quipu::storage::fs::{Fs as _, OpenMode};
use quipu_engine_testing::sim_fs::SimFs;

/// An edit consists of a position, a length byte and the new bytes.
const POSITION_BYTES: usize = 2;
const LENGTH_MAX: u8 = 32;

/// Applies the edits in `input` to `bytes`. Positions wrap around.
pub(crate) fn apply(bytes: &mut [u8], mut input: &[u8]) {
    while let Some((head, rest)) = input.split_at_checked(POSITION_BYTES + 1) {
        let at = usize::from(u16::from_le_bytes([head[0], head[1]]));
        let len = usize::from(head[2] % LENGTH_MAX + 1).min(rest.len());
        let (new, rest) = rest.split_at(len);
        for (n, byte) in new.iter().enumerate() {
            let at = (at + n) % bytes.len();
            bytes[at] = *byte;
        }
        input = rest;
    }
}

/// Returns the CRC-32 of `bytes` with an initial value.
pub(crate) fn crc_from(seed: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(bytes);
    hasher.finalize()
}

/// Copies the files to a new disk, without the preallocated space of the meta journal. This makes
/// the targets faster.
pub(crate) fn fresh_copy(fs: &SimFs) -> SimFs {
    let copy = SimFs::new();
    for path in fs.paths() {
        let mut bytes = fs.durable_bytes(&path).expect("every file must be durable");
        if path.starts_with("/data/meta") || path.starts_with("/meta") {
            let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            bytes.truncate(end.next_multiple_of(8));
        }
        let dir = path.parent().expect("a file must have a directory");
        copy.create_dir_all(dir).expect("the simulated disk must not fail");
        let file = copy.open(&path, OpenMode::Create).expect("the file must not exist");
        file.write_at(&[IoSlice::new(&bytes)], 0).expect("the simulated disk must not fail");
        file.sync().expect("the simulated disk must not fail");
    }
    copy.power_cut(|_| true);
    copy
}
