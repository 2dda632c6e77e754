//! The batches of a stream that were read and not sent yet.
//!
//! Batches are sent as they are stored, or converted: decompressed, filtered, or without their first records.
//! Converted records take memory in the [read buffer](crate::api::read_buffer). They are sent in parts,
//! and only the parts that the client is about to read are kept.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quipu_protocol::batch::plain_bytes;
use quipu_protocol::filter::Filter;
use quipu_protocol::proto::v1 as api;
use tokio::time::{Instant, sleep_until};

use super::records::{is_to_convert, to_plain};
use crate::api::context::Context;
use crate::api::convert::encoded_bytes;
use crate::api::error::Error;
use crate::api::read_buffer::{Disconnect, Space};

/// Time without a sent part after which the other parts are dropped. They are converted again when the
/// client reads on.
const KEPT_FOR: Duration = Duration::from_secs(1);

/// The rest of the batches of one read.
pub(super) struct Unsent {
    /// Stored batches. The first one may be sent in part.
    batches: VecDeque<api::StoredBatch>,
    /// The next offset to send.
    next_offset: u64,
    /// The offset after the batches. There can be offsets before it whose records are not shown.
    end_offset: u64,
    wants_plain: bool,
    filter: Option<Arc<Filter>>,
    /// The rest of the first batch, converted. Empty if it is not converted, or was dropped.
    parts: VecDeque<Part>,
    converting: Option<BoxFuture<'static, Result<VecDeque<Part>, Error>>>,
    /// When a part was last converted or sent.
    active_at: Instant,
    /// The fields that all messages share.
    data: api::ConsumeData,
}

/// The converted records of a message, with the memory that they take.
struct Part {
    batches: Vec<api::StoredBatch>,
    space: Space,
}

impl Unsent {
    /// Creates the state for the batches between two offsets. Records below the first one are left out.
    pub(super) fn new(
        batches: Vec<api::StoredBatch>,
        offsets: Range<u64>,
        wants_plain: bool,
        filter: Option<Arc<Filter>>,
        data: api::ConsumeData,
    ) -> Self {
        Self {
            batches: batches.into(),
            next_offset: offsets.start,
            end_offset: offsets.end,
            wants_plain,
            filter,
            parts: VecDeque::new(),
            converting: None,
            active_at: Instant::now(),
            data,
        }
    }

    pub(super) fn assignment_id(&self) -> u64 {
        self.data.assignment_id
    }

    /// Returns the next offset to send.
    pub(super) fn next_offset(&self) -> u64 {
        self.next_offset
    }

    pub(super) fn is_empty(&self) -> bool {
        self.next_offset >= self.end_offset
    }

    /// Returns true if converted records take memory, or will soon.
    pub(super) fn takes_memory(&self) -> bool {
        !self.parts.is_empty() || self.converting.is_some()
    }

    /// Returns the next message: all batches that can be sent as stored, or a converted part. Returns
    /// `None` if the next batch needs conversion.
    pub(super) fn next_message(&mut self, client: &Disconnect) -> Option<api::ConsumeData> {
        if let Some(Part { mut batches, space }) = self.parts.pop_front() {
            space.hold(batches.iter_mut().map(|batch| &mut batch.batch), client);
            self.active_at = Instant::now();
            if self.parts.is_empty() {
                self.batches.pop_front();
            }
            return Some(self.message(batches));
        }
        if self.batches.is_empty() {
            return Some(self.message(Vec::new()));
        }
        let is_stored = |batch: &&api::StoredBatch| {
            self.filter.is_none() && !is_to_convert(batch, self.next_offset, self.wants_plain)
        };
        let stored = self.batches.iter().take_while(is_stored).count();
        (stored > 0).then(|| {
            let batches = self.batches.drain(..stored).collect();
            self.message(batches)
        })
    }

    fn message(&mut self, batches: Vec<api::StoredBatch>) -> api::ConsumeData {
        self.next_offset = match batches.last() {
            Some(last) if !self.batches.is_empty() || !self.parts.is_empty() => {
                last.base_offset + u64::from(last.record_count)
            }
            _ => self.end_offset,
        };
        let bytes = batches.iter().map(encoded_bytes).sum::<usize>();
        let credit_used_bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let next_offset = self.next_offset;
        api::ConsumeData { batches, next_offset, credit_used_bytes, ..self.data.clone() }
    }

    /// Converts the first batch, if that is necessary and there is memory. Drops converted parts if the
    /// client reads none.
    ///
    /// Cancel safe: a conversion that has begun continues with the next call.
    pub(super) async fn prepare(&mut self, context: &Context) -> Result<(), Error> {
        if !self.parts.is_empty() {
            sleep_until(self.active_at + KEPT_FOR).await;
            self.parts.clear();
            return Ok(());
        }
        let Some(first) = self.batches.front() else { return std::future::pending().await };
        let converting = self.converting.get_or_insert_with(|| {
            Box::pin(convert(context.clone(), first.clone(), self.next_offset, self.filter.clone()))
        });
        let parts = converting.await;
        self.converting = None;
        self.parts = parts?;
        self.active_at = Instant::now();
        if self.parts.is_empty() {
            self.batches.pop_front();
        }
        Ok(())
    }
}

async fn convert(
    context: Context,
    stored: api::StoredBatch,
    start: u64,
    filter: Option<Arc<Filter>>,
) -> Result<VecDeque<Part>, Error> {
    let mut reserved = context.read_buffer().reserve(plain_bytes(stored.payload())).await;
    let messages = to_plain(&context, stored, start, filter).await?.into_iter();
    let part = |batches: Vec<api::StoredBatch>| {
        let bytes = batches.iter().map(|batch| batch.batch.len()).sum();
        Part { space: reserved.split(bytes), batches }
    };
    Ok(messages.map(part).collect())
}
