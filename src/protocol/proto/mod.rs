//! The messages of the public API, generated from `proto/` by `build.rs`.
//!
//! Every field of type `RecordBatch` is plain [`bytes::Bytes`]. The encoding is identical, so a
//! batch is a slice of the receive buffer, and its checksum covers the bytes that the producer has
//! encoded. [`crate::batch`] validates the contents of such a slice.

pub mod access;
mod change;
pub mod error;
mod finding;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod json;
pub mod limits;
mod method;
mod position;
pub mod replicated;
mod silence;
pub mod stream;

#[cfg(feature = "server")]
use std::sync::LazyLock;

#[cfg(feature = "server")]
use prost_reflect::DescriptorPool;

pub use self::change::Plannable;
pub use self::method::{Idempotency, Method, PeerRequest, UnaryRequest};
pub use self::position::InvalidPosition;

/// The public API.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/quipu.v1.rs"));
}

impl v1::MirroredPartition {
    /// Returns the number of records that are known to be missing, without skipped offsets.
    pub fn lag(&self) -> u64 {
        crate::skips::count(&self.skips, self.end_offset..self.origin_high_watermark)
    }
}

impl v1::StoredBatch {
    /// Returns the encoded records: as their producer sent them, or compacted.
    pub fn payload(&self) -> &bytes::Bytes {
        if self.compacted.is_empty() { &self.batch } else { &self.compacted }
    }

    /// Returns [`Self::payload`], mutably.
    pub fn payload_mut(&mut self) -> &mut bytes::Bytes {
        if self.compacted.is_empty() { &mut self.batch } else { &mut self.compacted }
    }
}

impl std::fmt::Debug for v1::OriginAccess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OriginAccess").finish_non_exhaustive()
    }
}

/// The protocol between nodes.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod internal {
    pub use self::v1::*;

    // The generated paths to the public API assume this nesting.
    mod v1 {
        include!(concat!(env!("OUT_DIR"), "/quipu.internal.v1.rs"));
    }
}

impl internal::Leased {
    /// Returns the leased records by offset, whichever level their command had.
    pub fn to_records(&self) -> Vec<internal::LeasedRecord> {
        if !self.records.is_empty() {
            return self.records.clone();
        }
        let Self { offset, count, delivery, failures, is_on_time, is_redelivered, .. } = *self;
        let record = |offset| internal::LeasedRecord {
            offset,
            delivery,
            failures,
            is_on_time,
            is_redelivered,
        };
        (offset..offset + u64::from(count)).map(record).collect()
    }
}

impl internal::QueueTotals {
    /// Adds the numbers of other partitions.
    pub fn add(&mut self, other: &Self) {
        self.leased += other.leased;
        self.retrying += other.retrying;
        self.delayed += other.delayed;
        self.dead_letters += other.dead_letters;
        self.full_partitions += other.full_partitions;
        self.open_breakers += other.open_breakers;
        self.overdue_partitions += other.overdue_partitions;
    }
}

impl std::fmt::Debug for v1::Webhook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Webhook").finish_non_exhaustive()
    }
}

/// The encoded `FileDescriptorSet` of `proto/`, for server reflection.
pub const FILE_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The descriptors of `proto/`, for messages as JSON.
#[cfg(feature = "server")]
pub static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(FILE_DESCRIPTORS).expect("the build script has read the same files")
});

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message;

    use super::{FILE_DESCRIPTORS, v1};

    fn files() -> Vec<prost_types::FileDescriptorProto> {
        prost_types::FileDescriptorSet::decode(FILE_DESCRIPTORS).unwrap().file
    }

    #[test]
    fn a_batch_is_a_slice_of_the_receive_buffer() {
        let value = Some(Bytes::from_static(b"a value"));
        let records = vec![v1::LogRecord { value, ..Default::default() }];
        let batch = v1::RecordBatch { records, ..Default::default() }.encode_to_vec();
        let sent = v1::StoredBatch { base_offset: 42, batch: batch.into(), ..Default::default() };
        let received = Bytes::from(sent.encode_to_vec());
        let stored = v1::StoredBatch::decode(received.clone()).unwrap();
        assert_eq!(stored, sent);
        let buffer = received.as_ptr_range();
        let batch = stored.batch.as_ptr_range();
        assert!(buffer.start <= batch.start && batch.end <= buffer.end, "the batch was copied");
    }

    #[test]
    fn reflection_sees_the_message_and_not_its_bytes() {
        let files = files();
        let batch = files
            .iter()
            .flat_map(|file| &file.message_type)
            .filter(|message| message.name() == "StoredBatch")
            .flat_map(|message| &message.field)
            .find(|field| field.name() == "batch")
            .unwrap();
        assert_eq!(batch.type_name(), ".quipu.v1.RecordBatch");
    }
}
