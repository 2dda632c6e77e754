//! Streams of batches to and from a server. Quipu and the bare server have the same client.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quipu::batch::{BatchBuilder, Codec, Limits, Record, payload_crc};
use quipu::proto::limits::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, MESSAGE_BYTES_MAX, STREAM_WINDOW_BYTES,
};
use quipu::proto::v1 as api;
use quipu::proto::v1::consume_request::Message;
use quipu::proto::v1::consume_response::Message as ResponseMessage;
use quipu::proto::v1::produce_stream_response::Outcome;
use quipu_testing::stubs::LogServiceClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

use crate::inputs::Input;

/// Size of a batch, which has records of 1 KiB.
pub const BATCH_BYTES: usize = 64 << 10;
pub const RECORDS: u32 = 64;

/// Size of the keys and lengths of a record and its value in a batch, in bytes.
const FRAMING_BYTES: usize = 6;
const CREDIT_BYTES: u32 = 64 << 20;

/// Creates a batch of [`BATCH_BYTES`] bytes with random records of 1 KiB.
pub fn batch() -> Bytes {
    let mut builder = BatchBuilder::new(Limits::default());
    let values = Input::Random.values(BATCH_BYTES / RECORDS as usize - FRAMING_BYTES);
    for n in 0..RECORDS {
        let record = Record { value: Some(values.get(n.into())), ..Record::default() };
        builder.append(&record).expect("the record is within the limits");
    }
    let batch = builder.build(Codec::None).expect("the batch is within the limits");
    assert_eq!(batch.len(), BATCH_BYTES, "the batch must be as long as the floor's");
    batch
}

/// Connects a client with the settings of Quipu's own clients.
pub async fn connect(address: &str) -> LogServiceClient<Channel> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).expect("the address must be valid");
    let endpoint = endpoint
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX);
    LogServiceClient::new(endpoint.connect().await.expect("the server listens"))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// The duration of a lap, and the times between consecutive responses.
pub struct Produced {
    pub took: Duration,
    pub waits: Vec<Duration>,
}

/// Stores the same batch `count` times over one stream, at most `in_flight` of them unanswered.
pub async fn produce(
    client: &mut LogServiceClient<Channel>,
    topic: &str,
    batch: &Bytes,
    (count, in_flight): (usize, usize),
) -> Produced {
    let produce = api::ProduceRequest {
        topic: topic.to_owned(),
        partition: Some(0),
        batch: batch.clone(),
        crc: Some(payload_crc(batch)),
        acks: api::Acks::Quorum.into(),
        ..api::ProduceRequest::default()
    };
    let (requests, receiver) = mpsc::channel(in_flight);
    let send = |request_id| {
        let request = api::ProduceStreamRequest { request_id, produce: Some(produce.clone()) };
        requests.try_send(request).expect("the queue has space for each request in flight");
    };
    let started = Instant::now();
    let mut sent = in_flight.min(count);
    (0..sent as u64).for_each(send);
    let answers = client.produce_stream(ReceiverStream::new(receiver)).await;
    let mut answers = answers.expect("the stream is opened").into_inner();
    let mut waits = Vec::with_capacity(count);
    let mut before = started;
    for expected in 0..count as u64 {
        let answer = answers.message().await.expect("the stream continues");
        let answer = answer.expect("each request is answered");
        let is_stored = matches!(&answer.outcome, Some(Outcome::Produced(_)));
        assert!(is_stored && answer.request_id == expected, "{answer:?}");
        if sent < count {
            send(sent as u64);
            sent += 1;
        }
        let now = Instant::now();
        waits.push(now - std::mem::replace(&mut before, now));
    }
    Produced { took: started.elapsed(), waits }
}

/// The source of the batches for a read.
pub enum Source<'a> {
    /// The first records of partition 0 of a topic.
    Topic(&'a str),
    /// A bare server, with this number of batches in a message.
    Bare { batches: usize },
}

/// Reads `count` batches over one stream.
pub async fn consume(
    client: &mut LogServiceClient<Channel>,
    source: &Source<'_>,
    count: usize,
) -> Duration {
    let (requests, receiver) = mpsc::channel(64);
    let request_with = |message| api::ConsumeRequest { message: Some(message) };
    let started = Instant::now();
    requests
        .try_send(request_with(Message::Assign(start(source, count))))
        .expect("the queue has space");
    let answers = client.consume(ReceiverStream::new(receiver)).await;
    let mut answers = answers.expect("the stream is opened").into_inner();
    let mut records = 0;
    let record_count = count * RECORDS as usize;
    while records < record_count {
        let answer = answers.message().await.expect("the stream continues");
        match answer.and_then(|answer| answer.message).expect("more records follow") {
            ResponseMessage::Data(data) => {
                records += data.batches.iter().map(|b| b.record_count as usize).sum::<usize>();
                if data.credit_used_bytes > 0 {
                    let credit = api::ConsumeCredit { bytes: data.credit_used_bytes };
                    requests
                        .send(request_with(Message::Credit(credit)))
                        .await
                        .expect("the stream continues");
                }
            }
            ResponseMessage::Assigned(_) | ResponseMessage::Heartbeat(_) => {}
            other => panic!("{other:?} arrived instead of records"),
        }
    }
    started.elapsed()
}

fn start(source: &Source<'_>, count: usize) -> api::ConsumeAssign {
    match source {
        Source::Topic(topic) => {
            let position = api::offset_spec::Spec::Boundary(api::LogBoundary::Earliest.into());
            let start = api::OffsetSpec { spec: Some(position), ..Default::default() };
            let partition =
                api::PartitionStart { partition: 0, start: Some(start), ..Default::default() };
            api::ConsumeAssign {
                topic: (*topic).to_owned(),
                partitions: vec![partition],
                credit_bytes: CREDIT_BYTES,
                stored_batches: true,
                ..api::ConsumeAssign::default()
            }
        }
        Source::Bare { batches } => {
            let message = api::PartitionStart { partition: *batches as u32, ..Default::default() };
            let partitions = vec![message; count / batches];
            api::ConsumeAssign { partitions, ..api::ConsumeAssign::default() }
        }
    }
}
