//! A share consumer of Kafka, as simple as the protocol allows: one session with one node.

use std::io;
use std::net::SocketAddr;

use quipu::batch::kafka::{Times, from_kafka};
use quipu::batch::{Limits, Scratch, verify};
use quipu::kafka::codec::{Bytes, Uuid};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::share::{
    AcknowledgementBatch, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest,
    ShareFetchResponse, SharePartition, ShareTopic,
};

use crate::kafka::Client;

/// The types of acknowledgements.
pub const ACCEPT: i8 = 1;
pub const RELEASE: i8 = 2;
pub const REJECT: i8 = 3;
pub const RENEW: i8 = 4;

/// A record that a consumer has got.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acquired {
    pub partition: i32,
    pub offset: i64,
    pub delivery_count: i16,
    pub value: String,
}

pub struct ShareConsumer {
    pub client: Client,
    group: String,
    member: String,
    topic_id: Uuid,
    partitions: i32,
    /// The epoch of the next request. 0 opens the session.
    pub epoch: i32,
}

impl ShareConsumer {
    /// Connects to a node, to read all `partitions` of a topic.
    pub async fn connect(
        node: SocketAddr,
        group: &str,
        topic_id: Uuid,
        partitions: i32,
    ) -> io::Result<Self> {
        let client = Client::connect(node).await?;
        Ok(Self {
            client,
            group: group.to_owned(),
            member: Uuid::new_v4().to_string(),
            topic_id,
            partitions,
            epoch: 0,
        })
    }

    /// Returns the records of one fetch. Fails if the node has refused the session.
    pub async fn fetch(&mut self, max_records: i32, max_wait_ms: i32) -> io::Result<Vec<Acquired>> {
        let partitions = (0..self.partitions)
            .map(|partition_index| SharePartition { partition_index, ..Default::default() });
        let request = ShareFetchRequest {
            group_id: Some(self.group.clone()),
            member_id: Some(self.member.clone()),
            share_session_epoch: self.epoch,
            max_wait_ms,
            max_records,
            topics: vec![ShareTopic { topic_id: self.topic_id, partitions: partitions.collect() }],
            ..Default::default()
        };
        self.epoch += 1;
        let response: ShareFetchResponse = self.client.call(Api::ShareFetch, 2, &request).await?;
        if response.error_code != 0 {
            return Err(io::Error::other(format!("code {}", response.error_code)));
        }
        let mut acquired = Vec::new();
        for partition in response.responses.into_iter().flat_map(|topic| topic.partitions) {
            for (offset, value) in values_of(&partition.records) {
                let mut ranges = partition.acquired_records.iter();
                let range =
                    ranges.find(|range| (range.first_offset..=range.last_offset).contains(&offset));
                let delivery_count =
                    range.expect("the response has only acquired records").delivery_count;
                acquired.push(Acquired {
                    partition: partition.partition_index,
                    offset,
                    delivery_count,
                    value,
                });
            }
        }
        Ok(acquired)
    }

    /// Acknowledges one record, and returns the error code.
    pub async fn acknowledge(&mut self, record: &Acquired, kind: i8) -> io::Result<i16> {
        let batch = AcknowledgementBatch {
            first_offset: record.offset,
            last_offset: record.offset,
            acknowledge_types: vec![kind],
        };
        self.send(vec![SharePartition {
            partition_index: record.partition,
            acknowledgement_batches: vec![batch],
        }])
        .await
    }

    /// Closes the session.
    pub async fn close(&mut self) -> io::Result<i16> {
        self.epoch = -1;
        self.send(Vec::new()).await
    }

    /// Sends a ShareAcknowledge request, and returns its first error code.
    pub async fn send(&mut self, partitions: Vec<SharePartition>) -> io::Result<i16> {
        let request = ShareAcknowledgeRequest {
            group_id: Some(self.group.clone()),
            member_id: Some(self.member.clone()),
            share_session_epoch: self.epoch,
            is_renew_ack: false,
            topics: vec![ShareTopic { topic_id: self.topic_id, partitions }],
        };
        self.epoch += 1;
        let response: ShareAcknowledgeResponse =
            self.client.call(Api::ShareAcknowledge, 2, &request).await?;
        let mut codes = response
            .responses
            .iter()
            .flat_map(|topic| &topic.partitions)
            .map(|partition| partition.error_code);
        Ok(codes.find(|code| *code != 0).unwrap_or(response.error_code))
    }
}

/// Returns the offsets and the values in some batches of Kafka.
pub fn values_of(records: &Bytes) -> Vec<(i64, String)> {
    let mut values = Vec::new();
    let mut rest = &records[..];
    while !rest.is_empty() {
        let base_offset = i64::from_be_bytes(rest[..8].try_into().unwrap());
        let (batch, after) =
            rest.split_at(12 + u32::from_be_bytes(rest[8..12].try_into().unwrap()) as usize);
        rest = after;
        let mut scratch = Scratch::default();
        let converted = from_kafka(batch, &Limits::STORED, Times::OfProducer, None, &mut scratch)
            .unwrap()
            .batch;
        for record in verify(&converted, None, &Limits::STORED, &mut scratch).unwrap().records() {
            let value = String::from_utf8_lossy(record.value.unwrap_or_default()).into_owned();
            values.push((base_offset + i64::from(record.offset_delta), value));
        }
    }
    values
}
