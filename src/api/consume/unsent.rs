//! The batches of a stream that were read and not sent yet.
//!
//! Batches are sent as they are stored, or converted: decompressed, filtered, or without their
//! first or last records. Converted records take memory in the [read
//! buffer](crate::limits::read_buffer). They are sent in parts, and only the parts that the client
//! is about to read are kept.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quipu_protocol::batch::{is_compressed_by_node, plain_bytes};
use quipu_protocol::proto::v1 as api;
use tokio::time::{Instant, sleep_until};

use crate::limits::read_buffer::{Disconnect, Space};
use crate::read::records::{
    Form, GroupFilter, MESSAGE_BYTES, PLAIN_BYTES, Records, encoded_bytes_as_received,
    is_to_convert, to_plain,
};
use crate::{Context, Error};

/// Time without a sent part after which the other parts are dropped. They are converted again when
/// the client reads on.
const KEPT_FOR: Duration = Duration::from_secs(1);

/// The rest of the batches of one read.
pub(super) struct Unsent {
    /// Stored batches. The first one may be sent in part.
    batches: VecDeque<api::StoredBatch>,
    /// The offsets that are still to send. There can be offsets among them whose records are not
    /// shown.
    offsets: Range<u64>,
    form: Form,
    filter: GroupFilter,
    /// The rest of the first batches, converted. Empty if they are not converted, or were dropped.
    parts: VecDeque<Part>,
    /// The number of batches that `parts` or `converting` stand for.
    converted_count: usize,
    converting: Option<BoxFuture<'static, Result<VecDeque<Part>, Error>>>,
    /// When a part was last converted or sent.
    active_at: Instant,
    /// The fields that all messages share.
    data: api::ConsumeData,
}

/// Converted records of about the size of a message.
struct Part {
    batches: VecDeque<api::StoredBatch>,
    /// The memory that the records take. When the first of them is sent, their bytes take it over.
    space: Option<Space>,
}

impl Unsent {
    /// Creates the state for the batches between two offsets. Records outside of these offsets are
    /// left out.
    pub(super) fn new(
        batches: Vec<api::StoredBatch>,
        offsets: Range<u64>,
        form: Form,
        filter: GroupFilter,
        data: api::ConsumeData,
    ) -> Self {
        Self {
            batches: batches.into(),
            offsets,
            form,
            filter,
            parts: VecDeque::new(),
            converted_count: 0,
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
        self.offsets.start
    }

    pub(super) fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    /// Returns true if converted records take memory, or will soon.
    pub(super) fn takes_memory(&self) -> bool {
        !self.parts.is_empty() || self.converting.is_some()
    }

    /// Returns the next message: from a converted part, or from the batches that need no
    /// conversion. Returns `None` if the next batch needs conversion. `records_max` applies only to
    /// [`Form::Records`].
    ///
    /// # Errors
    /// [`Error::MessageTooLarge`].
    pub(super) fn next_message(
        &mut self,
        records_max: usize,
        client: &Disconnect,
    ) -> Result<Option<api::ConsumeData>, Error> {
        let mut data = self.data.clone();
        if let Some(part) = self.parts.front_mut() {
            if let Some(space) = part.space.take() {
                space.hold(part.batches.iter_mut().map(|batch| &mut batch.batch), client);
            }
            fill(&mut data, &mut part.batches, |_| true, self.form, records_max)?;
            self.active_at = Instant::now();
            if part.batches.is_empty() {
                self.parts.pop_front();
            }
            if self.parts.is_empty() {
                self.batches.drain(..self.converted_count);
            }
        } else {
            let is_ready = |batch: &api::StoredBatch| {
                self.filter.0.is_none() && !is_to_convert(batch, &self.offsets, self.form)
            };
            if self.batches.front().is_some_and(|first| !is_ready(first)) {
                return Ok(None);
            }
            fill(&mut data, &mut self.batches, is_ready, self.form, records_max)?;
        }
        self.offsets.start = match end_of_records(&data) {
            Some(end) if !self.batches.is_empty() => end,
            _ => self.offsets.end,
        };
        data.next_offset = self.offsets.start;
        Ok(Some(data))
    }

    /// Converts the first batches, if that is necessary and there is memory. Drops converted parts
    /// if the client reads none.
    ///
    /// Cancel safe: a conversion that has begun continues with the next call.
    pub(super) async fn prepare(&mut self, context: &Context) -> Result<(), Error> {
        if !self.parts.is_empty() {
            sleep_until(self.active_at + KEPT_FOR).await;
            self.parts.clear();
            return Ok(());
        }
        if self.batches.is_empty() {
            return std::future::pending().await;
        }
        let converting = self.converting.get_or_insert_with(|| {
            let first = to_convert_together(&self.batches, self.form);
            self.converted_count = first.len();
            Box::pin(convert(context.clone(), first, self.offsets.clone(), self.filter.clone()))
        });
        let parts = converting.await;
        self.converting = None;
        self.parts = parts?;
        self.active_at = Instant::now();
        if self.parts.is_empty() {
            self.batches.drain(..self.converted_count);
        }
        Ok(())
    }
}

/// Returns the first batch, and the small batches that can share its message. A slow producer
/// compresses each record alone, and a reader with a transaction for each message would never catch
/// up if each record were a message.
fn to_convert_together(batches: &VecDeque<api::StoredBatch>, form: Form) -> Vec<api::StoredBatch> {
    let mut together = Vec::new();
    let mut bytes = 0;
    for batch in batches {
        bytes += plain_bytes(batch.payload());
        let may_share = match form {
            Form::StoredBatches { accepts_zstd } => {
                !accepts_zstd && is_compressed_by_node(batch.payload())
            }
            Form::Records { .. } | Form::PlainBatches { .. } => true,
        };
        if !together.is_empty() && (bytes > PLAIN_BYTES || !may_share) {
            break;
        }
        together.push(batch.clone());
    }
    together
}

/// Returns the offset after the last record of a message, or `None` if the message has no record.
pub(super) fn end_of_records(data: &api::ConsumeData) -> Option<u64> {
    if let Some(last) = data.records.last() {
        return Some(last.offset + 1);
    }
    let last = data.batches.last()?;
    Some(last.base_offset + u64::from(last.record_count))
}

/// Moves records from the front of `batches` into a message, until the message is full or a batch
/// is not ready.
fn fill(
    data: &mut api::ConsumeData,
    batches: &mut VecDeque<api::StoredBatch>,
    is_ready: impl Fn(&api::StoredBatch) -> bool,
    form: Form,
    records_max: usize,
) -> Result<(), Error> {
    let bytes = match form {
        Form::StoredBatches { .. } | Form::PlainBatches { .. } => {
            while let Some(batch) = batches.pop_front_if(|batch| is_ready(batch)) {
                data.batches.push(batch);
            }
            // The credit bounds the memory that the client needs for the decompressed records.
            data.batches.iter().map(encoded_bytes_as_received).sum()
        }
        Form::Records { accepted_bytes } => {
            let mut records = Records::new(records_max, MESSAGE_BYTES, accepted_bytes);
            while let Some(batch) = batches.front_mut() {
                if !is_ready(batch) || !records.take_from(batch)? {
                    break;
                }
                batches.pop_front();
            }
            data.records = records.taken;
            records.encoded_bytes
        }
    };
    data.credit_used_bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
    Ok(())
}

/// Decompresses and filters stored batches, and keeps only the records at `offsets`. First waits
/// for memory in the read buffer. Each part holds its share of that memory, and the rest is freed.
async fn convert(
    context: Context,
    stored: Vec<api::StoredBatch>,
    offsets: Range<u64>,
    filter: GroupFilter,
) -> Result<VecDeque<Part>, Error> {
    let bytes = stored.iter().map(|batch| plain_bytes(batch.payload())).sum();
    let mut reserved = context.read_buffer().reserve(bytes).await;
    // `to_convert_together` passes several batches only if they are small enough for one message.
    let share_message = stored.len() > 1;
    let mut messages: Vec<Vec<api::StoredBatch>> = Vec::new();
    for batch in stored {
        messages.extend(to_plain(&context, batch, offsets.clone(), filter.clone()).await?);
    }
    if share_message && !messages.is_empty() {
        messages = vec![messages.concat()];
    }
    let mut parts = VecDeque::with_capacity(messages.len());
    for batches in messages {
        let bytes = batches.iter().map(|batch| batch.batch.len()).sum();
        parts.push_back(Part { space: Some(reserved.split(bytes)), batches: batches.into() });
    }
    Ok(parts)
}
