//! A fake cluster of two nodes with a common state and scripted faults.

pub mod groups;
mod services;
mod subscribe;

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quipu::client::{Client, ClientConfig};
use quipu::proto::v1::{self as api, ErrorReason};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::body::Body;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt as _};
use tower::{Service as _, service_fn};

use self::groups::Groups;
use crate::stubs::{
    ClusterServiceServer, GroupServiceServer, LogService, LogServiceServer, TopicServiceServer,
};

pub const TOPIC: &str = "orders";
pub const TOPIC_ID: &str = "6f3c2a1e-0000-4000-8000-000000000001";

/// The treatment of a received batch.
#[derive(Debug, Clone)]
pub enum Fault {
    /// Stores the batch.
    None,
    /// Disconnects without storing the batch.
    DisconnectBefore,
    /// Stores the batch, but disconnects before the response.
    DisconnectAfter,
    /// Rejects the batch.
    Reject(ErrorReason),
    /// Stores the batch, but responds with an error.
    StoreAndFail(ErrorReason),
    /// Forgets all producers, then stores the batch.
    ForgetProducers,
}

/// A received batch.
#[derive(Debug, Clone)]
pub struct ReceivedBatch {
    pub node: u64,
    pub sequence: Option<api::ProducerSequence>,
    pub values: Vec<String>,
}

#[derive(Debug, Default)]
pub struct Partition {
    pub leader: u64,
    pub batches: Vec<api::StoredBatch>,
    pub next_offset: u64,
    pub log_start_offset: u64,
    /// The start of a transaction that is open for `ListOffsets`, and committed for readers.
    pub transaction_start: Option<u64>,
    producers: HashMap<u64, Producer>,
}

#[derive(Debug, Default)]
struct Producer {
    producer_epoch: u32,
    next_sequence: u32,
    /// Base offsets by base sequence.
    stored: HashMap<u32, u64>,
}

#[derive(Debug, Default)]
pub struct State {
    pub partitions: Vec<Partition>,
    /// Faults of the next batches, in order.
    pub faults: VecDeque<Fault>,
    /// The fault of all later batches.
    pub default_fault: Option<Fault>,
    pub received: Vec<ReceivedBatch>,
    /// Number of opened produce streams.
    pub streams: usize,
    /// The leader in the topology, if it differs from the real one.
    pub reported_leader: Option<u64>,
    /// Errors of the next administrative calls, in order.
    pub errors: VecDeque<ErrorReason>,
    /// The node of each administrative call.
    pub admin_calls: Vec<u64>,
    pub created: Vec<api::CreateTopicRequest>,
    pub assigns: Vec<api::ConsumeAssign>,
    /// Number of data messages after which each subscription disconnects.
    pub disconnects: VecDeque<usize>,
    /// Maximum number of sent bytes whose credit was not returned.
    pub in_flight_bytes_max: u64,
    pub groups: Groups,
    next_producer_id: u64,
}

/// A cluster of two nodes, 1 and 2.
pub struct FakeCluster {
    pub state: Arc<Mutex<State>>,
    /// Responses to batches wait while this is false.
    pub may_respond: watch::Sender<bool>,
    pub addresses: [SocketAddr; 2],
}

impl FakeCluster {
    /// Starts the nodes. Node 1 leads all partitions.
    pub async fn start(partitions: usize) -> Self {
        Self::start_advertising(partitions, None).await
    }

    /// Like [`Self::start`], but clients get `leader` as the address of node 1.
    pub async fn start_advertising(partitions: usize, leader: Option<SocketAddr>) -> Self {
        let partition = || Partition { leader: 1, ..Default::default() };
        let partitions = (0..partitions).map(|_| partition()).collect();
        let state = Arc::new(Mutex::new(State { partitions, ..Default::default() }));
        let may_respond = watch::Sender::new(true);
        let listeners = [listener().await, listener().await];
        let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
        for (id, listener) in (1..).zip(listeners) {
            let node = Node {
                id,
                addresses: [leader.unwrap_or(addresses[0]), addresses[1]],
                state: state.clone(),
                may_respond: may_respond.subscribe(),
            };
            tokio::spawn(serve(node, listener));
        }
        Self { state, may_respond, addresses }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Returns the addresses in the format of `QUIPU_SERVER`.
    pub fn servers(&self) -> String {
        self.addresses.map(|address| address.to_string()).join(",")
    }

    pub fn client(&self) -> Client {
        self.client_with(Duration::from_secs(10))
    }

    pub fn client_with(&self, timeout: Duration) -> Client {
        let servers = self.addresses.map(|address| address.to_string());
        Client::new(ClientConfig { timeout, ..ClientConfig::new(servers) }).unwrap()
    }

    /// Returns the values in a partition, in order.
    pub fn stored(&self, partition: usize) -> Vec<String> {
        self.state().partitions[partition].batches.iter().flat_map(values_of).collect()
    }

    /// Stores records of 100 bytes in batches of 10.
    pub fn fill(&self, partition: usize, records: u64) {
        let mut state = self.state();
        let partition = &mut state.partitions[partition];
        for first in (0..records).step_by(10) {
            let value = |n: u64| Some(format!("{n:0100}").into());
            let record = |n| api::LogRecord { value: value(n), ..Default::default() };
            let records = (first..first + 10).map(record).collect();
            let batch = api::RecordBatch { records, ..Default::default() };
            partition.store(batch.encode_to_vec().into());
        }
    }
}

async fn listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

async fn serve(node: Node, listener: TcpListener) {
    let route = service_fn(move |request: http::Request<Body>| {
        let node = node.clone();
        match request.uri().path().split('/').nth(1) {
            Some("quipu.v1.ClusterService") => ClusterServiceServer::new(node).call(request),
            Some("quipu.v1.GroupService") => GroupServiceServer::new(node).call(request),
            Some("quipu.v1.TopicService") => TopicServiceServer::new(node).call(request),
            // A generated server answers the calls of other services with `UNIMPLEMENTED`.
            _ => LogServiceServer::new(node).max_decoding_message_size(8 << 20).call(request),
        }
    });
    Server::builder().serve_with_incoming(route, TcpListenerStream::new(listener)).await.unwrap();
}

pub fn values_of(batch: &api::StoredBatch) -> Vec<String> {
    record_values(&batch.batch)
}

fn record_values(batch: &[u8]) -> Vec<String> {
    let value = |record: &api::LogRecord| {
        String::from_utf8_lossy(record.value.as_deref().unwrap_or_default()).into_owned()
    };
    decode(batch).records.iter().map(value).collect()
}

pub fn decode(batch: &[u8]) -> api::RecordBatch {
    api::RecordBatch::decode(batch).unwrap()
}

impl Partition {
    fn store(&mut self, batch: Bytes) -> u64 {
        let base_offset = self.next_offset;
        let record_count = decode(&batch).records.len() as u32;
        self.next_offset += u64::from(record_count);
        self.batches.push(api::StoredBatch {
            base_offset,
            record_count,
            append_time_ms: 1_700_000_000_000,
            leader_epoch: 1,
            crc: crc32fast::hash(&batch),
            batch,
            compacted: Bytes::new(),
        });
        base_offset
    }

    /// Stores a batch unless it is a duplicate or invalid.
    fn produce(&mut self, request: &api::ProduceRequest) -> Result<u64, api::ErrorDetail> {
        let batch = request.batch.clone();
        let Some(sequence) = request.producer else {
            return Ok(self.store(batch));
        };
        if sequence.base_sequence == 0 {
            let new = Producer { producer_epoch: sequence.producer_epoch, ..Default::default() };
            self.producers.entry(sequence.producer_id).or_insert(new);
        }
        let Some(producer) = self.producers.get_mut(&sequence.producer_id) else {
            return Err(error(ErrorReason::UnknownProducerId));
        };
        if sequence.producer_epoch != producer.producer_epoch {
            return Err(error(ErrorReason::ProducerFenced));
        }
        if let Some(base_offset) = producer.stored.get(&sequence.base_sequence) {
            return Ok(*base_offset);
        }
        if sequence.base_sequence != producer.next_sequence {
            let expected = producer.next_sequence;
            let found = sequence.base_sequence;
            return Err(out_of_order(expected, found));
        }
        producer.next_sequence += decode(&batch).records.len() as u32;
        let base_offset = self.next_offset;
        producer.stored.insert(sequence.base_sequence, base_offset);
        Ok(self.store(batch))
    }

    pub fn assignment(&self, partition: u32, next_offset: u64) -> api::Assignment {
        api::Assignment {
            assignment_id: partition.into(),
            topic: TOPIC.into(),
            topic_id: TOPIC_ID.into(),
            partition,
            next_offset,
            high_watermark: self.next_offset,
            log_start_offset: self.log_start_offset,
            ..Default::default()
        }
    }
}

fn out_of_order(expected: u32, found: u32) -> api::ErrorDetail {
    let values = [("expected", expected), ("found", found)];
    let metadata = values.map(|(name, value)| (name.to_owned(), value.to_string())).into();
    api::ErrorDetail { metadata, ..error(ErrorReason::OutOfOrderSequence) }
}

pub fn error(reason: ErrorReason) -> api::ErrorDetail {
    let code = reason.handling().code as i32;
    let message = format!("scripted {}", reason.name());
    api::ErrorDetail { code, reason: reason.into(), message, ..Default::default() }
}

pub fn status(reason: ErrorReason) -> Status {
    let mut details = ErrorDetails::new();
    details.set_error_info(reason.name(), "quipu.v1", HashMap::new());
    let message = format!("scripted {}", reason.name());
    Status::with_error_details(reason.handling().code, message, details)
}

/// A node of the fake cluster.
#[derive(Clone)]
pub struct Node {
    pub id: u64,
    pub addresses: [SocketAddr; 2],
    pub state: Arc<Mutex<State>>,
    may_respond: watch::Receiver<bool>,
}

type ResponseStream<T> = Pin<Box<dyn tokio_stream::Stream<Item = Result<T, Status>> + Send>>;
pub type GrpcResult<T> = Result<Response<T>, Status>;

impl Node {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Records an administrative call. Returns its scripted error, if there is one.
    pub fn record_admin_call(&self) -> Result<(), Status> {
        let mut state = self.state();
        state.admin_calls.push(self.id);
        state.errors.pop_front().map_or(Ok(()), |reason| Err(status(reason)))
    }

    fn not_leader(&self, leader: u64) -> api::ErrorDetail {
        let address = self.addresses[leader as usize - 1].to_string();
        let metadata = HashMap::from([
            ("leader_node".to_owned(), leader.to_string()),
            ("leader_address".to_owned(), address),
        ]);
        api::ErrorDetail { metadata, ..error(ErrorReason::NotLeader) }
    }

    /// Handles a batch. `Err` ends the stream.
    fn produce_one(
        &self,
        request: &api::ProduceRequest,
        may_forward: bool,
    ) -> Result<Result<u64, api::ErrorDetail>, Status> {
        let mut state = self.state();
        assert_eq!(request.crc, Some(crc32fast::hash(&request.batch)));
        let node = self.id;
        let sequence = request.producer;
        let values = record_values(&request.batch);
        state.received.push(ReceivedBatch { node, sequence, values });
        let default_fault = state.default_fault.clone();
        let fault = state.faults.pop_front().or(default_fault).unwrap_or(Fault::None);
        let partition = &mut state.partitions[request.partition.unwrap() as usize];
        if !may_forward && partition.leader != self.id {
            return Ok(Err(self.not_leader(partition.leader)));
        }
        match fault {
            Fault::None => Ok(partition.produce(request)),
            Fault::DisconnectBefore => Err(Status::unavailable("scripted disconnect")),
            Fault::DisconnectAfter => {
                let _ = partition.produce(request);
                Err(Status::unavailable("scripted disconnect"))
            }
            Fault::Reject(reason) => Ok(Err(error(reason))),
            Fault::StoreAndFail(reason) => {
                let _ = partition.produce(request);
                Ok(Err(error(reason)))
            }
            Fault::ForgetProducers => {
                partition.producers.clear();
                Ok(partition.produce(request))
            }
        }
    }

    async fn produce_all(
        mut self,
        mut requests: Streaming<api::ProduceStreamRequest>,
        may_forward: bool,
        responses: mpsc::Sender<Result<api::ProduceStreamResponse, Status>>,
    ) {
        use api::produce_stream_response::Outcome;
        while let Ok(Some(request)) = requests.message().await {
            let produce = request.produce.unwrap();
            let outcome = self.produce_one(&produce, may_forward);
            self.may_respond.wait_for(|may_respond| *may_respond).await.unwrap();
            let response = outcome.map(|outcome| api::ProduceStreamResponse {
                request_id: request.request_id,
                throttled: false,
                outcome: Some(match outcome {
                    Ok(base_offset) => {
                        let produced = api::ProduceResponse { base_offset, ..Default::default() };
                        Outcome::Produced(produced)
                    }
                    Err(error) => Outcome::Error(error),
                }),
            });
            let is_disconnect = response.is_err();
            if responses.send(response).await.is_err() || is_disconnect {
                return;
            }
        }
    }
}

#[tonic::async_trait]
impl LogService for Node {
    type ProduceStreamStream = ResponseStream<api::ProduceStreamResponse>;
    type ConsumeStream = ResponseStream<api::ConsumeResponse>;

    async fn produce(
        &self,
        request: Request<api::ProduceRequest>,
    ) -> GrpcResult<api::ProduceResponse> {
        let may_forward = request.metadata().get("quipu-forward").is_none_or(|on| on != "off");
        match self.produce_one(&request.into_inner(), may_forward)? {
            Ok(base_offset) => {
                Ok(api::ProduceResponse { base_offset, ..Default::default() }.into())
            }
            Err(error) => Err(status(error.reason())),
        }
    }

    async fn produce_stream(
        &self,
        request: Request<Streaming<api::ProduceStreamRequest>>,
    ) -> GrpcResult<Self::ProduceStreamStream> {
        let may_forward = request.metadata().get("quipu-forward").is_none_or(|on| on != "off");
        self.state().streams += 1;
        let (responses, receiver) = mpsc::channel(64);
        tokio::spawn(self.clone().produce_all(request.into_inner(), may_forward, responses));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn fetch(&self, _: Request<api::FetchRequest>) -> GrpcResult<api::FetchResponse> {
        Err(Status::unimplemented("no test calls this"))
    }

    async fn fetch_latest(
        &self,
        _: Request<api::FetchLatestRequest>,
    ) -> GrpcResult<api::FetchLatestResponse> {
        Err(Status::unimplemented("no test calls this"))
    }

    async fn consume(
        &self,
        request: Request<Streaming<api::ConsumeRequest>>,
    ) -> GrpcResult<Self::ConsumeStream> {
        use api::consume_request::Message;
        let (responses, receiver) = mpsc::channel(16);
        let mut requests = request.into_inner();
        let node = self.clone();
        tokio::spawn(async move {
            let first = requests.message().await.unwrap().and_then(|request| request.message);
            match first {
                Some(Message::Assign(assign)) => {
                    subscribe::run(node, assign, requests, responses).await;
                }
                Some(Message::Join(join)) => node.open_session(join, requests, responses).await,
                other => panic!("unexpected first message {other:?}"),
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn list_offsets(
        &self,
        request: Request<api::ListOffsetsRequest>,
    ) -> GrpcResult<api::ListOffsetsResponse> {
        let request = request.into_inner();
        if request.topic != TOPIC {
            return Err(status(ErrorReason::UnknownTopic));
        }
        let state = self.state();
        let place = request.spec.and_then(|spec| spec.spec);
        let offsets = (0..).zip(&state.partitions).map(|(partition, log)| api::PartitionOffset {
            partition,
            offset: subscribe::resolve(log, place.as_ref())
                .min(log.transaction_start.unwrap_or(u64::MAX)),
            log_start_offset: log.log_start_offset,
            high_watermark: log.transaction_start.unwrap_or(log.next_offset),
            leader_epoch: 1,
            acknowledged_end: log.next_offset,
            ..api::PartitionOffset::default()
        });
        let offsets = offsets.collect();
        Ok(Response::new(api::ListOffsetsResponse {
            topic_id: TOPIC_ID.into(),
            offsets,
            ..Default::default()
        }))
    }

    async fn init_producer(
        &self,
        request: Request<api::InitProducerRequest>,
    ) -> GrpcResult<api::InitProducerResponse> {
        let request = request.into_inner();
        let mut state = self.state();
        state.next_producer_id += 1;
        let new_id = state.next_producer_id;
        if request.topic.is_empty() {
            let response = api::InitProducerResponse { producer_id: new_id, ..Default::default() };
            return Ok(Response::new(response));
        }
        let producers = &mut state.partitions[request.partition as usize].producers;
        let producer_id = if request.producer_id == 0 { new_id } else { request.producer_id };
        let known = producers.get(&request.producer_id);
        let ended_sequence = known.map(|known| known.next_sequence);
        let producer_epoch = match producers.get(&request.producer_id) {
            Some(known) => known.producer_epoch + 1,
            None => u32::from(request.producer_id != 0),
        };
        producers.insert(producer_id, Producer { producer_epoch, ..Default::default() });
        Ok(Response::new(api::InitProducerResponse {
            topic_id: TOPIC_ID.into(),
            producer_id,
            producer_epoch,
            next_sequence: 0,
            fenced_end_sequence: ended_sequence,
            fenced_epoch: producer_epoch.saturating_sub(1),
        }))
    }
}
