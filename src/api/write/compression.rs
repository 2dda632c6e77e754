//! Compresses the batches that arrive without compression, on the first node that they reach.
//!
//! # Invariants
//! * A batch is compressed after it was checked, so that limits apply to what the client has sent.
//! * Nothing is compressed before level 4. A node of version 0.1 would send such batches to
//!   consumers that lack the codec.

use std::sync::Arc;

use bytes::Bytes;
use quipu_protocol::batch::{Scratch, Summary, Uncompressed, compress_by_node};
use quipu_protocol::types::{Level, LogId};

use crate::counters::TopicCounters;
use crate::topic_settings::COMPRESSION_TYPE;
use crate::{Context, PartitionRef};

/// Smaller batches shrink too little, and their producers usually wait for each of them.
const BATCH_BYTES_MIN: usize = 4 << 10;

/// An attempt to compress one batch.
pub(super) struct Compression {
    log: LogId,
    topic: Arc<TopicCounters>,
}

impl Compression {
    /// Decides whether to compress a batch of about `bytes` plain bytes.
    pub(super) fn of(context: &Context, target: &PartitionRef, bytes: usize) -> Option<Self> {
        // Workers lease a few records at a time, and each lease would decompress a whole batch.
        if bytes < BATCH_BYTES_MIN || target.config.is_kept_until_consumed {
            return None;
        }
        let state = context.node().state();
        let setting = state.topic(target.topic())?.settings.get(COMPRESSION_TYPE);
        if state.level() < Level::SECOND || setting.is_some_and(|value| value == "uncompressed") {
            return None;
        }
        let topic = context.counters().topic(target.topic().uuid());
        topic.misses.admit().then_some(Self { log: target.log, topic })
    }

    /// Returns the compressed batch, which has the same checksum, and its summary, or `None` if the
    /// batch does not shrink.
    pub(super) fn apply(
        &self,
        batch: Uncompressed<'_>,
        scratch: &mut Scratch,
    ) -> Option<(Bytes, Summary)> {
        let compressed = compress_by_node(batch, scratch).unwrap_or_else(|error| {
            tracing::error!(
                log = %self.log,
                %error,
                "a batch is stored plain, because its compressed form was wrong; check this \
                 machine's memory"
            );
            None
        });
        self.topic.misses.count(compressed.is_some());
        compressed
    }
}
