//! `Consume` streams of the fake cluster. They respect credit and disconnect as scripted.

use std::collections::BTreeMap;

use prost::Message as _;
use quipu::proto::v1::consume_request::Message as ToServer;
use quipu::proto::v1::consume_response::Message as ToClient;
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{self as api, ErrorReason};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::{Node, Partition, State, TOPIC, status};

type ResponseStream = mpsc::Sender<Result<api::ConsumeResponse, Status>>;

/// Serves a subscription until it ends.
pub(super) async fn run(
    node: Node,
    start: api::ConsumeAssign,
    mut requests: Streaming<api::ConsumeRequest>,
    responses: ResponseStream,
) {
    if start.topic != TOPIC {
        let _ = responses.send(Err(status(ErrorReason::UnknownTopic))).await;
        return;
    }
    let mut session = begin(&node, start);
    let assignments = session.assignments(&node);
    let mut next =
        Some(ToClient::Assigned(api::ConsumeAssigned { assignments, ..Default::default() }));
    loop {
        if let Some(message) = next.take() {
            let response = api::ConsumeResponse { message: Some(message) };
            if responses.send(Ok(response)).await.is_err() {
                return;
            }
        } else {
            match requests.message().await {
                Ok(Some(api::ConsumeRequest { message: Some(ToServer::Credit(credit)) })) => {
                    session.credit += i64::from(credit.bytes);
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return,
            }
        }
        if session.messages_left == 0 {
            let _ = responses.send(Err(Status::unavailable("scripted disconnect"))).await;
            return;
        }
        next = session.next(&mut node.state.lock().unwrap());
    }
}

struct Session {
    offsets: BTreeMap<u32, u64>,
    credit_bytes: i64,
    credit: i64,
    messages_left: usize,
}

fn begin(node: &Node, start: api::ConsumeAssign) -> Session {
    let mut state = node.state.lock().unwrap();
    let wanted: Vec<_> = match start.partitions.is_empty() {
        true => (0..state.partitions.len() as u32).map(|p| (p, start.start.clone())).collect(),
        false => start.partitions.iter().map(|p| (p.partition, p.start.clone())).collect(),
    };
    let resumed = start.position.clone().unwrap_or_default().offsets;
    let offset = |(partition, start): (u32, Option<api::OffsetSpec>)| {
        let log = &state.partitions[partition as usize];
        let first = resolve(log, start.and_then(|start| start.spec).as_ref());
        (partition, resumed.get(&partition).copied().unwrap_or(first))
    };
    let offsets = wanted.into_iter().map(offset).collect();
    let credit_bytes = i64::from(start.credit_bytes);
    let messages_left = state.disconnects.pop_front().unwrap_or(usize::MAX);
    state.assigns.push(start);
    Session { offsets, credit_bytes, credit: credit_bytes, messages_left }
}

/// Returns the offset at a position of a partition.
pub(super) fn resolve(log: &Partition, spec: Option<&Spec>) -> u64 {
    match spec {
        Some(Spec::Offset(offset)) => *offset,
        Some(Spec::Boundary(boundary)) if *boundary == api::LogBoundary::Latest as i32 => {
            log.next_offset
        }
        _ => log.log_start_offset,
    }
}

impl Session {
    fn assignments(&self, node: &Node) -> Vec<api::Assignment> {
        let state = node.state.lock().unwrap();
        let position = |(partition, offset): (&u32, &u64)| {
            state.partitions[*partition as usize].assignment(*partition, *offset)
        };
        self.offsets.iter().map(position).collect()
    }

    /// Returns the next message, if there is one and credit for it.
    fn next(&mut self, state: &mut State) -> Option<ToClient> {
        if self.credit <= 0 {
            return None;
        }
        for (partition, offset) in &mut self.offsets {
            let log = &state.partitions[*partition as usize];
            if *offset < log.log_start_offset {
                let from_offset = *offset;
                let to_offset = log.log_start_offset;
                *offset = to_offset;
                let assignment_id = u64::from(*partition);
                return Some(ToClient::Gap(api::ConsumeGap {
                    follows_lost_records: false,
                    is_skip: false,
                    assignment_id,
                    from_offset,
                    to_offset,
                }));
            }
            let ends_after = |batch: &&api::StoredBatch| {
                batch.base_offset + u64::from(batch.record_count) > *offset
            };
            let Some(batch) = log.batches.iter().find(ends_after) else { continue };
            *offset = batch.base_offset + u64::from(batch.record_count);
            let cost_bytes = batch.encoded_len() as u32;
            self.credit -= i64::from(cost_bytes);
            self.messages_left -= 1;
            let data = api::ConsumeData {
                assignment_id: (*partition).into(),
                topic: TOPIC.into(),
                partition: *partition,
                records: Vec::new(),
                batches: vec![batch.clone()],
                next_offset: *offset,
                high_watermark: log.next_offset,
                credit_used_bytes: cost_bytes,
            };
            let in_flight_bytes = u64::try_from(self.credit_bytes - self.credit).unwrap();
            state.in_flight_bytes_max = state.in_flight_bytes_max.max(in_flight_bytes);
            return Some(ToClient::Data(data));
        }
        None
    }
}
