//! The checksum that tells the retry of a numbered Write from other content with the same number.
//!
//! It covers the topics, keys and values of the records, and the committed offsets. A retry by a
//! restarted process can differ in everything else: headers, times, encoding, and the order and
//! the partitions of its batches. Coordinators store the checksum, so it must never change.

use quipu_protocol::batch::{self, Limits, Scratch, plain_bytes};
use quipu_protocol::proto::v1::WriteRequest;

use crate::write::retry::hash_fields;
use crate::{Context, Error};

/// Returns the checksum of a request, which is never 0.
pub(super) async fn checksum(context: &Context, request: &WriteRequest) -> Result<u32, Error> {
    let mut sum = 0_u32;
    for commit in &request.offsets {
        for offset in &commit.offsets {
            let fields: [&[u8]; 4] = [
                commit.group.as_bytes(),
                offset.topic.as_bytes(),
                &offset.partition.to_le_bytes(),
                &offset.next_offset.to_le_bytes(),
            ];
            sum = sum.wrapping_add(crc_of(fields.map(Some)));
        }
    }
    let batches: Vec<_> =
        request.records.iter().map(|it| (it.topic.clone(), it.batch.clone())).collect();
    let bytes = batches.iter().map(|(_, batch)| plain_bytes(batch)).sum();
    let add_records = move |scratch: &mut Scratch| {
        for (topic, batch) in &batches {
            for record in batch::verify(batch, None, &Limits::LARGEST, scratch)?.records() {
                sum = sum.wrapping_add(crc_of([Some(topic.as_bytes()), record.key, record.value]));
            }
        }
        Ok(sum.max(1))
    };
    context.compute(bytes, add_records).await
}

fn crc_of<const N: usize>(fields: [Option<&[u8]>; N]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hash_fields(&mut hasher, fields);
    // A CRC is linear, so sums of similar records would often be equal without this step.
    let crc = u64::from(hasher.finalize());
    let mixed = (crc << 32 | crc).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((mixed ^ mixed >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32) as u32
}
