//! `quipu consume --last`: prints the newest records of a topic.

use std::collections::BTreeMap;

use quipu_client::{Client, ConsumerConfig, Event, OffsetSpec, Record};
use quipu_protocol::proto::v1::PartitionOffset;
use quipu_protocol::skips;

use super::{Args, Filter, Printer, Reader, announce_held_back};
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
    let mut newest = Newest { count: count as usize, ..Newest::default() };
    let mut span = u64::from(count);
    // Compaction and aborted transactions leave offsets without records, so a partition is read
    // again from further back until it has yielded enough.
    while !unread.is_empty() {
        let found = read(client, topic, &unread, span, &mut newest, output).await?;
        unread.retain(|end| {
            found.get(&end.partition).is_none_or(|found| *found < u64::from(count))
                && first_of(end, span) > end.log_start_offset
        });
        span = span.saturating_mul(4);
    }
    newest.records.values().try_for_each(|record| printer.print(record, output))
}

/// Returns the first of the last `span` offsets of a partition.
fn first_of(end: &PartitionOffset, span: u64) -> u64 {
    skips::rewind(&end.skips, end.offset, span).max(end.log_start_offset)
}

/// Reads the last `span` offsets of partitions. Returns the number of records in each.
async fn read(
    client: &Client,
    topic: &str,
    ends: &[PartitionOffset],
    span: u64,
    newest: &mut Newest,
    output: &mut Output,
) -> anyhow::Result<BTreeMap<u32, u64>> {
    let start = |end: &PartitionOffset| (end.partition, OffsetSpec::Offset(first_of(end, span)));
    let partitions = ends.iter().map(start).collect();
    let config = ConsumerConfig { partitions, ..ConsumerConfig::new(topic, OffsetSpec::Earliest) };
    let ends = ends.iter().map(|end| (end.partition, end.offset)).collect();
    let consumer = client.consumer(config);
    let filter = Filter::default();
    let mut reader = Reader { consumer, ends: Some(ends), left: u64::MAX, filter };
    let mut found = BTreeMap::new();
    while let Some(event) = reader.next(output).await? {
        if let Event::Record(record) = event {
            *found.entry(record.partition).or_default() += 1;
            newest.add(record);
        }
    }
    Ok(found)
}

/// The newest records that were read.
#[derive(Default)]
struct Newest {
    count: usize,
    /// Records by append time, partition and offset.
    records: BTreeMap<(i64, u32, u64), Record>,
    /// The append time and offset of the last record that was read from each partition.
    last: BTreeMap<u32, (i64, u64)>,
}

impl Newest {
    fn add(&mut self, record: Record) {
        self.keep_order(&record);
        let key = (record.append_time_ms, record.partition, record.offset);
        self.records.insert(key, record);
        if self.records.len() > self.count {
            self.records.pop_first();
        }
    }

    /// Ranks the records of a partition before its next one, even if a clock was set back.
    fn keep_order(&mut self, next: &Record) {
        let last = self.last.insert(next.partition, (next.append_time_ms, next.offset));
        // With a lower offset, the partition is being read again from further back.
        if last
            .is_none_or(|(time_ms, offset)| time_ms <= next.append_time_ms || offset >= next.offset)
        {
            return;
        }
        for (mut key, record) in self.records.split_off(&(next.append_time_ms, 0, 0)) {
            if record.partition == next.partition && record.offset < next.offset {
                key.0 = next.append_time_ms;
            }
            self.records.insert(key, record);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_records_of_all_partitions_are_kept() {
        let mut newest = Newest { count: 2, ..Newest::default() };
        for (partition, offset, append_time_ms) in [(0, 7, 30), (0, 8, 50), (1, 3, 10), (1, 4, 40)]
        {
            newest.add(Record { partition, offset, append_time_ms, ..Record::default() });
        }
        let kept: Vec<_> = newest.records.values().map(|r| (r.partition, r.offset)).collect();
        assert_eq!(kept, [(1, 4), (0, 8)]);
    }

    #[test]
    fn a_record_from_a_fast_clock_does_not_remain_the_newest() {
        let mut newest = Newest { count: 1, ..Newest::default() };
        for (offset, append_time_ms) in [(0, 900), (1, 10)] {
            newest.add(Record { offset, append_time_ms, ..Record::default() });
        }
        assert_eq!(newest.records.pop_last().unwrap().1.offset, 1);
    }
}
