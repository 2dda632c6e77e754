//! A bare tonic server: it exchanges the messages of the log service, but does not store them.
//!
//! Its windows, frames and socket options are those of Quipu's servers. It runs in a process of its
//! own, as Quipu does.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quipu::proto::limits::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, MESSAGE_BYTES_MAX, STREAM_WINDOW_BYTES,
};
use quipu::proto::v1 as api;
use quipu::proto::v1::consume_response::Message;
use quipu::proto::v1::produce_stream_response::Outcome;
use quipu_benches::processes::Process;
use quipu_benches::stream::{RECORDS, batch};
use quipu_testing::stubs::{LogService, LogServiceServer};
use tokio_stream::Stream;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use crate::BATCHES;

/// The role of a process that runs a bare server.
pub(crate) const ROLE: &str = "bare-tonic";

/// Starts a bare server, and returns it with its address.
pub(crate) fn start(root: &Path) -> (Process, String) {
    let (process, mut pipes) = Process::start_role(ROLE, &[], &root.join("bare-tonic.log"));
    let address = pipes.read_line();
    (process, address)
}

/// Runs a bare server until the process is killed.
pub(crate) fn run_process(_: &[String]) {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.expect("the system starts threads").block_on(async {
        let any = "127.0.0.1:0".parse().expect("the address must be valid");
        let incoming = TcpIncoming::bind(any).expect("a port is free").with_nodelay(Some(true));
        println!("{}", incoming.local_addr().expect("the socket must be bound"));
        let service = LogServiceServer::new(Bare::new())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let server = Server::builder()
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX);
        let served = server.serve_with_incoming(service, incoming).await;
        served.expect("the server runs");
    });
}

struct Bare {
    /// The batches of one lap, each in memory of its own like those of a log. A single batch would
    /// stay in the processor's cache.
    batches: Arc<[Bytes]>,
}

impl Bare {
    fn new() -> Self {
        let batch = batch();
        Self { batches: (0..BATCHES).map(|_| Bytes::copy_from_slice(&batch)).collect() }
    }
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl LogService for Bare {
    type ProduceStreamStream = Answers<api::ProduceStreamResponse>;
    type ConsumeStream = Answers<api::ConsumeResponse>;

    /// Returns the same response to each batch as Quipu.
    async fn produce_stream(
        &self,
        request: Request<Streaming<api::ProduceStreamRequest>>,
    ) -> Result<Response<Self::ProduceStreamStream>, Status> {
        let answer = |request: Result<api::ProduceStreamRequest, Status>| {
            let request_id = request?.request_id;
            let produced = api::ProduceResponse {
                topic_id: uuid::Uuid::nil().to_string(),
                base_offset: request_id * u64::from(RECORDS),
                record_count: RECORDS,
                durability: api::Durability::Memory.into(),
                ..api::ProduceResponse::default()
            };
            let outcome = Some(Outcome::Produced(produced));
            Ok(api::ProduceStreamResponse { request_id, outcome, throttled: false })
        };
        Ok(Response::new(Box::pin(request.into_inner().map(answer))))
    }

    /// Sends the requested records: one message for each "partition", with the requested number of
    /// batches in it.
    async fn consume(
        &self,
        request: Request<Streaming<api::ConsumeRequest>>,
    ) -> Result<Response<Self::ConsumeStream>, Status> {
        let request = request.into_inner().next().await.transpose()?;
        let start = request.and_then(|request| request.message);
        let Some(api::consume_request::Message::Assign(start)) = start else {
            return Err(Status::invalid_argument("the request must have a start"));
        };
        let parts: Vec<usize> =
            start.partitions.iter().map(|part| part.partition as usize).collect();
        let stored = api::StoredBatch {
            record_count: RECORDS,
            append_time_ms: 1_700_000_000_000,
            leader_epoch: 1,
            crc: 1,
            ..api::StoredBatch::default()
        };
        let kept = self.batches.clone();
        let mut sent = 0;
        let message = move |count| {
            let next = (sent..sent + count).map(|n| kept[n % kept.len()].clone());
            let batches = next.map(|batch| api::StoredBatch { batch, ..stored.clone() }).collect();
            sent += count;
            let data = api::ConsumeData { batches, ..api::ConsumeData::default() };
            Ok(api::ConsumeResponse { message: Some(Message::Data(data)) })
        };
        Ok(Response::new(Box::pin(stream::iter(parts.into_iter().map(message)))))
    }

    async fn produce(
        &self,
        _: Request<api::ProduceRequest>,
    ) -> Result<Response<api::ProduceResponse>, Status> {
        Err(Status::unimplemented("not measured"))
    }

    async fn fetch(
        &self,
        _: Request<api::FetchRequest>,
    ) -> Result<Response<api::FetchResponse>, Status> {
        Err(Status::unimplemented("not measured"))
    }

    async fn fetch_latest(
        &self,
        _: Request<api::FetchLatestRequest>,
    ) -> Result<Response<api::FetchLatestResponse>, Status> {
        Err(Status::unimplemented("not measured"))
    }

    async fn list_offsets(
        &self,
        _: Request<api::ListOffsetsRequest>,
    ) -> Result<Response<api::ListOffsetsResponse>, Status> {
        Err(Status::unimplemented("not measured"))
    }

    async fn init_producer(
        &self,
        _: Request<api::InitProducerRequest>,
    ) -> Result<Response<api::InitProducerResponse>, Status> {
        Err(Status::unimplemented("not measured"))
    }
}
