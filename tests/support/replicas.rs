//! Reads topics that hold the latest record of each key.

use std::net::SocketAddr;

use quipu::batch::{Scratch, verify_stored};
use quipu::peer::{FORWARD_HEADER, FORWARD_OFF};
use quipu::proto::v1::FetchRequest;
use tonic::Request;

use crate::stubs::LogServiceClient;
use crate::tls::channel;

/// Reads a partition up to `end` from the replica of one node. Calls `found` with the offset, the
/// key and the value of each record.
///
/// # Errors
/// The node does not answer, or its replica ends before `end`.
pub async fn read_replica(
    node: SocketAddr,
    (topic, partition): (&str, u32),
    end: u64,
    mut found: impl FnMut(u64, &str, Option<&str>),
) -> Result<(), String> {
    let mut client = LogServiceClient::new(channel(node)).max_decoding_message_size(64 << 20);
    let mut scratch = Scratch::default();
    let mut next = 0;
    while next < end {
        let topic = topic.to_owned();
        let fetch = FetchRequest {
            topic,
            partition,
            offset: next,
            stored_batches: true,
            ..FetchRequest::default()
        };
        let mut request = Request::new(fetch);
        request.metadata_mut().insert(FORWARD_HEADER, FORWARD_OFF.parse().unwrap());
        let fetched =
            client.fetch(request).await.map_err(|status| status.to_string())?.into_inner();
        for batch in fetched.batches {
            let payload = if batch.batch.is_empty() { &batch.compacted } else { &batch.batch };
            let records = verify_stored(payload, Some(batch.crc), batch.record_count, &mut scratch);
            for record in records.unwrap().records() {
                let offset = batch.base_offset + u64::from(record.offset_delta);
                if offset >= next {
                    let text = |bytes| std::str::from_utf8(bytes).unwrap();
                    found(offset, text(record.key.unwrap()), record.value.map(text));
                }
            }
        }
        if fetched.next_offset == next {
            return Err(format!("the replica ends at {next}"));
        }
        next = fetched.next_offset;
    }
    Ok(())
}
