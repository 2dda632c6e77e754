//! `quipu consume --last`: prints the newest records of a topic.

use std::collections::BTreeMap;

use quipu_client::{Client, ConsumerConfig, Event, OffsetSpec, Record};
use quipu_protocol::newest::{Newest, Rank, WIDENING, first_offset};
use quipu_protocol::proto::v1::PartitionOffset;

use super::{Args, Printer, Reader, announce_held_back};
use crate::connection::with_topic_hint;
use crate::output::Output;

/// Prints the last `count` records of all partitions in the order of their append times.
pub(super) async fn print(
    args: &Args,
    topic: &str,
    count: u32,
    client: &Client,
    printer: &Printer,
    output: &mut Output,
) -> anyhow::Result<()> {
    let call = client.list_offsets(topic, args.partitions.clone(), OffsetSpec::Latest);
    let ends = with_topic_hint(client, topic, call).await?;
    announce_held_back(topic, &ends);
    let mut unread: Vec<_> =
        ends.into_iter().filter(|end| end.log_start_offset < end.offset).collect();
    let mut newest = Newest::new(count as usize);
    // The nodes find a key without a scan, wherever its last records are.
    let mut span = if args.filter.key.is_some() { u64::MAX } else { u64::from(count) };
    while !unread.is_empty() {
        let found = read(args, client, &unread, span, &mut newest, output).await?;
        unread.retain(|end| {
            found.get(&end.partition).is_none_or(|found| *found < u64::from(count))
                && first_offset(end, span) > end.log_start_offset
        });
        span = span.saturating_mul(WIDENING);
    }
    newest.into_records().try_for_each(|record| printer.print(&record, output))
}

/// Reads the last `span` offsets of partitions. Returns the number of records in each.
async fn read(
    args: &Args,
    client: &Client,
    ends: &[PartitionOffset],
    span: u64,
    newest: &mut Newest<Record>,
    output: &mut Output,
) -> anyhow::Result<BTreeMap<u32, u64>> {
    let start =
        |end: &PartitionOffset| (end.partition, OffsetSpec::Offset(first_offset(end, span)));
    let partitions = ends.iter().map(start).collect();
    let config = ConsumerConfig { partitions, ..args.config(args.topic()) };
    let ends = ends.iter().map(|end| (end.partition, end.offset)).collect();
    let consumer = client.consumer(config);
    let filter = args.filter.clone();
    let mut reader = Reader { consumer, ends: Some(ends), left: u64::MAX, filter };
    let mut found = BTreeMap::new();
    while let Some(event) = reader.next(output).await? {
        if let Event::Record(record) = event {
            *found.entry(record.partition).or_default() += 1;
            let Record { append_time_ms: time_ms, partition, offset, .. } = record;
            let rank = Rank { time_ms, partition, offset };
            if newest.admits(rank) {
                newest.insert(rank, record);
            }
        }
    }
    Ok(found)
}
