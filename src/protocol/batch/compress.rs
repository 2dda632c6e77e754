//! Compresses and decompresses whole batches with bounded memory.
//!
//! A batch declares its decompressed size, which `Limits` bounds. [`Scratch`] gives the codec
//! exactly that much memory. The declared size is wrong if the codec needs more memory, uses less,
//! or does not read all input.

#[cfg(feature = "zstd")]
use std::cell::RefCell;

#[cfg(feature = "zstd")]
use zstd::zstd_safe::{self, CCtx, DCtx};

use super::error::{Error, Fault};
use super::skim::corrupt;
use super::skim::{Compressed, Summary};
use super::{Codec, lz4};

/// The largest accepted window of a Zstandard frame, in bytes. RFC 8878 requires every decoder to
/// support windows up to this size.
#[cfg(feature = "zstd")]
const ZSTD_WINDOW_BYTES_MAX: u64 = 8 << 20;

/// The error code `ZSTD_error_dstSize_tooSmall`. `zstd_errors.h` guarantees that it is stable.
#[cfg(feature = "zstd")]
const ZSTD_OUTPUT_TOO_SMALL: usize = 70;

// A new context takes longer than a small batch: it allocates its tables and asks the processor for
// its features, which is slow in a virtual machine.
#[cfg(feature = "zstd")]
thread_local! {
    static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::default();
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::default();
}

/// A reusable buffer for the decompressed form of one batch.
///
/// It grows to the size of the largest batch so far and does not shrink. The size is rounded up to
/// a power of two.
#[derive(Default)]
pub struct Scratch {
    plain: Vec<u8>,
}

impl Scratch {
    /// Returns the size of the buffer, in bytes.
    pub fn bytes_held(&self) -> usize {
        self.plain.capacity()
    }

    /// Decompresses the body of a skimmed batch. Returns the uncompressed form, which has not been
    /// skimmed yet.
    pub(super) fn decompress(
        &mut self,
        summary: &Summary,
        compressed: Compressed<'_>,
    ) -> Result<&[u8], Error> {
        let declared = summary.uncompressed_bytes;
        self.grow(declared as usize);
        let plain = &mut self.plain[..declared as usize];
        let found = match summary.codec {
            Codec::None => Ok(0),
            Codec::Lz4 => lz4::decompress(compressed.frame, plain),
            #[cfg(feature = "zstd")]
            Codec::Zstd => decompress_zstd(compressed.frame, plain),
            #[cfg(not(feature = "zstd"))]
            Codec::Zstd => return Err(unsupported(Codec::Zstd)),
        };
        let found = found.map_err(|fault| corrupt(compressed.position, fault))? as u64;
        if found != u64::from(declared) {
            let fault = Fault::UncompressedShort { declared, found };
            return Err(corrupt(compressed.position, fault));
        }
        Ok(plain)
    }

    /// Compresses `plain` into one Zstandard frame in this buffer. Returns `None` if the frame
    /// needs more than `bytes_max` bytes.
    #[cfg(feature = "server")]
    pub(super) fn compress_zstd(
        &mut self,
        plain: &[u8],
        level: i32,
        bytes_max: usize,
    ) -> Result<Option<&[u8]>, Error> {
        self.grow(plain.len());
        let frame = &mut self.plain[..bytes_max];
        match COMPRESSOR.with_borrow_mut(|context| context.compress(frame, plain, level)) {
            Ok(bytes) => Ok(Some(&frame[..bytes])),
            Err(code) if code.wrapping_neg() == ZSTD_OUTPUT_TOO_SMALL => Ok(None),
            Err(_) => Err(corrupt(0, Fault::Frame)),
        }
    }

    fn grow(&mut self, bytes: usize) {
        if self.plain.len() < bytes {
            // Free the old buffer first, so that both never exist at the same time.
            self.plain = Vec::new();
            self.plain = vec![0; bytes.next_power_of_two()];
        }
    }
}

/// Compresses an encoded batch into one frame.
pub(super) fn compress(codec: Codec, plain: &[u8]) -> Result<Vec<u8>, Error> {
    let frame = match codec {
        Codec::None => Ok(plain.to_vec()),
        Codec::Lz4 => lz4::compress(plain),
        #[cfg(feature = "zstd")]
        Codec::Zstd => {
            let mut frame = Vec::with_capacity(zstd_safe::compress_bound(plain.len()));
            let level = zstd::DEFAULT_COMPRESSION_LEVEL;
            match COMPRESSOR.with_borrow_mut(|context| context.compress(&mut frame, plain, level)) {
                Ok(_) => Ok(frame),
                Err(code) => Err(std::io::Error::other(zstd_safe::get_error_name(code))),
            }
        }
        #[cfg(not(feature = "zstd"))]
        Codec::Zstd => return Err(unsupported(Codec::Zstd)),
    };
    Ok(frame.expect("compression into memory cannot fail"))
}

#[cfg(not(feature = "zstd"))]
fn unsupported(codec: Codec) -> Error {
    Error::UnsupportedCodec { codec: codec.number() }
}

/// Decompresses one Zstandard frame into `plain` and returns the number of bytes written.
#[cfg(feature = "zstd")]
fn decompress_zstd(frame: &[u8], plain: &mut [u8]) -> Result<usize, Fault> {
    check_zstd_window(frame)?;
    match zstd_safe::find_frame_compressed_size(frame) {
        Ok(bytes) if bytes == frame.len() => {}
        Ok(_) => return Err(Fault::TrailingBytes),
        Err(_) => return Err(Fault::Frame),
    }
    fill(frame, plain)
}

/// Decompresses Zstandard frames with any window into `plain`, which is the window. Returns the
/// number of bytes written.
#[cfg(feature = "zstd")]
pub(super) fn fill(frames: &[u8], plain: &mut [u8]) -> Result<usize, Fault> {
    let declared = u32::try_from(plain.len()).unwrap_or(u32::MAX);
    let written = DECOMPRESSOR.with_borrow_mut(|context| context.decompress(plain, frames));
    written.map_err(|code| match code.wrapping_neg() {
        ZSTD_OUTPUT_TOO_SMALL => Fault::UncompressedLong { declared },
        _ => Fault::Frame,
    })
}

/// Checks that the window in the frame's header (RFC 8878, section 3.1.1.1) is within the limit.
///
/// This function needs no window, because it has the whole output in memory. Streaming readers need
/// one.
#[cfg(feature = "zstd")]
fn check_zstd_window(frame: &[u8]) -> Result<(), Fault> {
    const SINGLE_SEGMENT: u8 = 0x20;
    let [0x28, 0xB5, 0x2F, 0xFD, descriptor, window, ..] = *frame else {
        return Err(Fault::Frame);
    };
    if descriptor & SINGLE_SEGMENT != 0 {
        return Ok(());
    }
    let base = 1_u64 << (10 + (window >> 3));
    let window_bytes = base + base / 8 * u64::from(window & 7);
    if window_bytes > ZSTD_WINDOW_BYTES_MAX {
        return Err(Fault::Window { window_bytes, max: ZSTD_WINDOW_BYTES_MAX });
    }
    Ok(())
}
