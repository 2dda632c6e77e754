//! Notices that a time without a clock may mean the wrong one.
//!
//! Such a time is compared with the append times of records. That is what its user wants, unless
//! the records there have other event times, as after a copy from Kafka.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quipu_protocol::batch::{Scratch, plain_bytes};
use quipu_protocol::proto::v1::{FetchRequest, PartitionOffset};
use tokio::time::Instant;

use super::fetch::fetch_patiently;
use super::records::records_at;
use crate::Context;
use crate::context::lookup::PartitionRef;
use crate::limits::read_buffer::Disconnect;
use crate::peer::RequestContext;

/// The difference between the two times of a record from which they count as different clocks.
const DIFFERENCE_MIN: Duration = Duration::from_secs(15 * 60);
/// The number of partitions that are sampled at the same time.
const CONCURRENT_SAMPLES: usize = 8;
const SAMPLE_BYTES: u32 = 16 << 10;
/// The time limit for the comparison. Its records may be in a bucket that does not answer.
const TIME_MAX: Duration = Duration::from_secs(3);

/// Returns a warning if most records at the offsets that a time has selected have an event time
/// far from their append time.
pub(crate) async fn compare(
    context: &Context,
    topic: &str,
    mut found: Vec<(PartitionRef, PartitionOffset)>,
    call: RequestContext,
) -> Option<String> {
    let deadline = Instant::now() + TIME_MAX.min(call.time_left() / 2);
    let call = RequestContext { deadline, ..call.for_node() };
    found.retain(|(_, at)| at.offset < at.high_watermark);
    let mut differences = stream::iter(found)
        .map(|(target, at)| median_difference(context, topic, target, at.offset, call))
        .buffered(CONCURRENT_SAMPLES);
    while let Some(difference) = differences.next().await {
        if let Some(difference) = difference.filter(|it| *it >= DIFFERENCE_MIN) {
            let difference = Duration::from_secs(difference.as_secs() / 60 * 60);
            return Some(format!(
                "the time was compared with the times at which {topic} stored its records, but \
                 their event times differ from those by about {}; name the clock, as in \
                 `event:2h` or `append:2h`, or with the event time or append time of a library",
                humantime::format_duration(difference)
            ));
        }
    }
    None
}

/// Returns `None` if the records cannot be read. Their reader then gets the error.
async fn median_difference(
    context: &Context,
    topic: &str,
    target: PartitionRef,
    offset: u64,
    call: RequestContext,
) -> Option<Duration> {
    let request = FetchRequest {
        topic: topic.to_owned(),
        topic_id: target.topic_id.to_string(),
        partition: target.partition,
        offset,
        max_bytes: SAMPLE_BYTES,
        ..FetchRequest::default()
    };
    let batches = fetch_patiently(context, request, call, &Disconnect::new()).await.ok()?.batches;
    let bytes = batches.iter().map(|stored| plain_bytes(stored.payload())).sum();
    let compare = move |scratch: &mut Scratch| {
        let mut differences = Vec::new();
        for stored in &batches {
            for (_, record) in records_at(stored, offset..u64::MAX, scratch)? {
                let event_time_ms = record.event_time_ms.unwrap_or(stored.append_time_ms);
                differences.push(event_time_ms.abs_diff(stored.append_time_ms));
            }
        }
        differences.sort_unstable();
        Ok(differences.get(differences.len() / 2).copied())
    };
    context.compute(bytes, compare).await.ok()?.map(Duration::from_millis)
}
