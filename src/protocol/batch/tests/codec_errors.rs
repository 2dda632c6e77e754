//! Tests every error of a compressed batch.

use bytes::Bytes;
use prost::Message;

use super::wire_errors::{corrupt, error_of, error_with};
use super::{CODECS, GOLDEN};
use crate::batch::{Codec, Error, Fault, Limits, Measure, Scratch, verify};
use crate::proto::v1;

/// Completes and encodes a compressed batch with a frame of [`GOLDEN`]. Fields that are already set
/// are kept.
pub(super) fn compressed(mut batch: v1::RecordBatch, frame: &[u8]) -> Vec<u8> {
    if batch.record_count == 0 {
        batch.record_count = 3;
    }
    if batch.uncompressed_bytes == 0 {
        batch.uncompressed_bytes = u32::try_from(GOLDEN.len()).unwrap();
    }
    batch.compressed = Bytes::copy_from_slice(frame);
    batch.encode_to_vec()
}

/// Returns a batch that only specifies the codec.
pub(super) fn batch(codec: Codec) -> v1::RecordBatch {
    let codec = i32::try_from(codec.number()).unwrap();
    v1::RecordBatch { codec, ..Default::default() }
}

/// Compresses `plain` and puts it into `claim`.
pub(super) fn lz4(claim: v1::RecordBatch, plain: &[u8]) -> Vec<u8> {
    let codec = v1::Codec::Lz4.into();
    compressed(v1::RecordBatch { codec, ..claim }, &frame(Codec::Lz4, plain))
}

fn frame(codec: Codec, plain: &[u8]) -> Vec<u8> {
    crate::batch::compress::compress(codec, plain).unwrap()
}

pub(super) fn compressions() -> impl Iterator<Item = Codec> {
    CODECS.iter().copied().filter(|codec| *codec != Codec::None)
}

#[test]
fn limits_apply_to_compressed_records() {
    let limits = Limits { record_bytes_max: 29, ..Limits::default() };
    let measure = Measure::Bytes;
    let error = Error::RecordTooLarge { ordinal: 0, measure, found: 30, max: 29 };
    assert_eq!(error_with(&lz4(v1::RecordBatch::default(), GOLDEN), &limits), error);
}

#[cfg(not(feature = "zstd"))]
#[test]
fn a_zstd_batch_is_rejected_by_a_build_without_it() {
    let payload = compressed(batch(Codec::Zstd), b"any frame");
    assert_eq!(crate::batch::skim(&payload, &Limits::default()).unwrap().codec, Codec::Zstd);
    assert_eq!(error_of(&payload), Error::UnsupportedCodec { codec: 2 });
}

#[test]
fn a_batch_of_both_forms_is_rejected() {
    let both = v1::RecordBatch { records: vec![Default::default()], ..Default::default() };
    assert_eq!(error_of(&lz4(both, GOLDEN)), corrupt(8, Fault::BothForms));
}

#[test]
fn a_compressed_form_without_its_parts_is_rejected() {
    assert_eq!(error_of(b"\x08\x01\x18\x03\x20\x28"), corrupt(0, Fault::NoCompressed));
    assert_eq!(error_of(b"\x12\x00\x2a\x01x"), corrupt(2, Fault::NoCodec));
    assert_eq!(error_of(b"\x12\x00\x18\x01"), corrupt(0, Fault::NoCodec));
    assert_eq!(error_of(b"\x08\x01\x20\x28\x2a\x01x"), Error::Empty);
}

#[test]
fn a_wrong_record_count_is_rejected() {
    for declared in [2, 4] {
        let claim = v1::RecordBatch { record_count: declared, ..Default::default() };
        let fault = Fault::RecordCount { declared, found: 3 };
        assert_eq!(error_of(&lz4(claim, GOLDEN)), corrupt(6, fault));
    }
}

#[test]
fn a_wrong_decompressed_size_is_rejected() {
    for codec in compressions() {
        let claim = |uncompressed_bytes| {
            let claim = v1::RecordBatch { uncompressed_bytes, ..batch(codec) };
            error_of(&compressed(claim, &frame(codec, GOLDEN)))
        };
        assert_eq!(claim(39), corrupt(6, Fault::UncompressedLong { declared: 39 }), "{codec}");
        let fault = Fault::UncompressedShort { declared: 41, found: 40 };
        assert_eq!(claim(41), corrupt(6, fault), "{codec}");
    }
}

#[test]
fn a_decompression_bomb_is_rejected_before_it_is_decompressed() {
    let bomb = vec![0; 16 << 20];
    let mut scratch = Scratch::default();
    for codec in compressions() {
        let frame = frame(codec, &bomb);
        let claim = v1::RecordBatch { uncompressed_bytes: (16 << 20) + 1, ..batch(codec) };
        let payload = compressed(claim, &frame);
        let error = verify(&payload, None, &Limits::default(), &mut scratch).unwrap_err();
        let expected = Error::CompressionLimit {
            compressed_bytes: frame.len() as u64,
            uncompressed_bytes: (16 << 20) + 1,
            uncompressed_bytes_max: 16 << 20,
        };
        assert_eq!(error, expected, "{codec}");
        assert_eq!(scratch.bytes_held(), 0);
    }
}

#[test]
fn a_decompression_bomb_gets_no_more_memory_than_it_declares() {
    let bomb = vec![0; 16 << 20];
    for codec in compressions() {
        let frame = frame(codec, &bomb);
        let claim = v1::RecordBatch { uncompressed_bytes: 1_000, ..batch(codec) };
        let mut scratch = Scratch::default();
        let payload = compressed(claim, &frame);
        let error = verify(&payload, None, &Limits::default(), &mut scratch).unwrap_err();
        assert_eq!(error, corrupt(7, Fault::UncompressedLong { declared: 1_000 }), "{codec}");
        assert_eq!(scratch.bytes_held(), 1_024);
    }
}

#[test]
fn a_declared_size_above_the_cap_is_rejected() {
    let frame = vec![0; 1 << 20];
    let claim = v1::RecordBatch { uncompressed_bytes: u32::MAX, ..batch(Codec::Lz4) };
    let expected = Error::CompressionLimit {
        compressed_bytes: 1 << 20,
        uncompressed_bytes: u32::MAX.into(),
        uncompressed_bytes_max: 16 << 20,
    };
    assert_eq!(error_of(&compressed(claim, &frame)), expected);
}

#[test]
fn a_batch_compressed_twice_is_rejected() {
    let inner = lz4(v1::RecordBatch::default(), GOLDEN);
    let uncompressed_bytes = u32::try_from(inner.len()).unwrap();
    let outer = v1::RecordBatch { uncompressed_bytes, ..Default::default() };
    assert_eq!(error_of(&lz4(outer, &inner)), corrupt(6, Fault::NestedCompression));
}

#[test]
fn a_codec_inside_a_compressed_batch_is_rejected() {
    let inner = [b"\x08\x01", GOLDEN].concat();
    let uncompressed_bytes = u32::try_from(inner.len()).unwrap();
    let outer = v1::RecordBatch { uncompressed_bytes, ..Default::default() };
    let error = corrupt(0, Fault::NestedCompression);
    assert_eq!(error_of(&lz4(outer, &inner)), error);
}

#[test]
fn bytes_after_the_frame_are_rejected() {
    for codec in compressions() {
        let one = frame(codec, GOLDEN);
        for tail in [b"x".as_slice(), &one] {
            let payload = compressed(batch(codec), &[&one, tail].concat());
            assert_eq!(error_of(&payload), corrupt(6, Fault::TrailingBytes), "{codec}");
        }
    }
}

#[test]
fn a_truncated_or_corrupt_frame_is_rejected_or_read_as_by_prost() {
    for codec in compressions() {
        let whole = frame(codec, GOLDEN);
        for end in 1..whole.len() {
            let error = error_of(&compressed(batch(codec), &whole[..end]));
            assert_eq!(error, corrupt(6, Fault::Frame), "{codec}, {end} bytes");
        }
        for bit in 0..whole.len() * 8 {
            let mut corrupt_payload = whole.clone();
            corrupt_payload[bit / 8] ^= 1 << (bit % 8);
            super::accept_only_what_prost_accepts(&compressed(batch(codec), &corrupt_payload));
        }
    }
}

#[cfg(feature = "zstd")]
#[test]
fn a_zstd_frame_with_a_large_window_is_rejected() {
    // A frame header without a content size and with a window of 16 MiB, followed by one stored
    // block.
    let size = (u32::try_from(GOLDEN.len()).unwrap() << 3 | 1).to_le_bytes();
    let frame = |window| {
        let head = [0x28, 0xB5, 0x2F, 0xFD, 0x00, window, size[0], size[1], size[2]];
        [&head[..], GOLDEN].concat()
    };
    let fault = Fault::Window { window_bytes: 16 << 20, max: 8 << 20 };
    assert_eq!(error_of(&compressed(batch(Codec::Zstd), &frame(14 << 3))), corrupt(6, fault));
    let accepted = compressed(batch(Codec::Zstd), &frame(13 << 3));
    assert_eq!(super::verified_records(&accepted), super::verified_records(GOLDEN));
}
