//! Readers that fetch from the replicas of one node, without the client library.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quipu::batch::{Limits, Scratch, verify};
use quipu::proto::v1::{Codec, FetchRequest, FetchResponse};
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::{CALL_TIMEOUT, PARTITIONS, Shared, TOPIC};
use crate::stubs::LogServiceClient;
use crate::workloads::checker::BatchInfo;
use crate::workloads::history::{Event, Poll};
use crate::workloads::value::Value;

const BYTES: u32 = 512 << 10;
const WAIT_MS: u32 = 50;

/// The value of the request header `quipu-forward`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forward {
    On,
    Off,
}

/// A decoded response.
pub struct Fetched {
    pub batches: Vec<BatchInfo>,
    pub records: Vec<(u64, Option<Value>)>,
    pub next: u64,
    pub high_watermark: u64,
    pub log_start: u64,
    /// The first batch. After a read at an even offset, these are the bytes on the disk.
    pub first_batch: Option<Bytes>,
}

pub async fn fetch(
    client: &mut LogServiceClient<Channel>,
    partition: u32,
    offset: u64,
    forward: Forward,
) -> Result<Fetched, Status> {
    let mut request = Request::new(FetchRequest {
        stored_batches: true,
        // Some reads get the batches that nodes have compressed as they are stored.
        accepted_codecs: if offset.is_multiple_of(2) { vec![Codec::Zstd.into()] } else { vec![] },
        topic: TOPIC.to_owned(),
        partition,
        offset,
        max_bytes: BYTES,
        max_wait_ms: WAIT_MS,
        ..FetchRequest::default()
    });
    if forward == Forward::Off {
        request.metadata_mut().insert("quipu-forward", MetadataValue::from_static("off"));
    }
    let response = timeout(CALL_TIMEOUT, client.fetch(request)).await;
    let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")))?;
    Ok(decode(&response.into_inner(), offset))
}

fn decode(response: &FetchResponse, from: u64) -> Fetched {
    let mut batches = Vec::new();
    let mut records = Vec::new();
    let mut scratch = Scratch::default();
    for stored in &response.batches {
        let base_offset = stored.base_offset;
        batches.push(BatchInfo {
            base_offset,
            records: stored.record_count,
            append_time_ms: stored.append_time_ms,
            leader_epoch: stored.leader_epoch,
            crc: stored.crc,
        });
        match verify(&stored.batch, Some(stored.crc), &Limits::default(), &mut scratch) {
            Ok(verified) => {
                let values = verified.records().map(|record| record.value.and_then(Value::parse));
                let numbered = (base_offset..).zip(values);
                records.extend(numbered.filter(|(offset, _)| *offset >= from));
            }
            Err(_) => records.push((base_offset, None)),
        }
    }
    Fetched {
        batches,
        records,
        next: response.next_offset,
        high_watermark: response.high_watermark,
        log_start: response.log_start_offset,
        first_batch: response.batches.first().map(|stored| stored.batch.clone()),
    }
}

/// Reads all partitions through the node of one host. Every other session reads only its replicas.
pub(super) async fn run(shared: Arc<Shared>, host: usize) {
    let reader = shared.next_client();
    let mut next = vec![0; PARTITIONS as usize];
    for session in 0_u32.. {
        let forward = if session.is_multiple_of(2) { Forward::Off } else { Forward::On };
        if shared.is_stopped() {
            return;
        }
        match shared.connect(host).await {
            Some(channel) => {
                let mut client = LogServiceClient::new(channel);
                let host = (forward == Forward::Off).then_some(host);
                let session = Session { reader, session, host, forward };
                read(&shared, &mut client, session, &mut next).await;
            }
            None => shared.pause(Duration::from_millis(100)).await,
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Session {
    reader: u32,
    session: u32,
    host: Option<usize>,
    forward: Forward,
}

/// Reads until a call fails.
async fn read(
    shared: &Shared,
    client: &mut LogServiceClient<Channel>,
    of: Session,
    next: &mut [u64],
) {
    while !shared.is_stopped() {
        for (partition, from) in (0..).zip(next.iter_mut()) {
            let invoked = shared.history.now();
            let Ok(fetched) = fetch(client, partition, *from, of.forward).await else {
                return shared.pause(Duration::from_millis(20)).await;
            };
            let poll = Poll {
                invoked,
                ended: shared.history.now(),
                reader: of.reader,
                session: of.session,
                host: of.host,
                partition,
                from: *from,
                next: fetched.next,
                high_watermark: Some(fetched.high_watermark),
                log_start: Some(fetched.log_start),
                records: fetched.records,
            };
            *from = fetched.next;
            shared.history.push(Event::Poll(poll));
        }
        shared.think(Duration::from_millis(10)).await;
    }
}
