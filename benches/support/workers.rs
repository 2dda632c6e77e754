//! Workers of queues in Quipu, with the loads that `rivals/drivers/src/main.rs` describes for other
//! servers.

use std::time::{Duration, Instant};

use quipu::batch::Record;
use quipu::client::{Client, NewTopic, OffsetSpec, Producer, ProducerConfig};
use quipu::proto::v1::work_request::Call;
use quipu::proto::v1::work_response::Outcome;
use quipu::proto::v1::{
    AckRequest, CreateGroupRequest, Delivery, GroupMode, ReceiveRequest, WorkRequest, WorkResponse,
};
use quipu_testing::stubs::QueueServiceClient;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::comparison::Work;
use crate::peers::Load;
use crate::processes::Nodes;

pub const TOPIC: &str = "jobs";
pub const QUEUE: &str = "workers";

/// A queue with a client for each worker.
pub struct Workers {
    pub clients: Vec<Client>,
    /// The address of each partition's leader.
    leaders: Vec<String>,
    load: Load,
}

impl Workers {
    /// Creates the queue, with a replica on each node.
    pub fn create(runtime: &Runtime, nodes: &Nodes, load: Load) -> Self {
        let clients: Vec<_> = (0..load.connections).map(|_| nodes.client(runtime)).collect();
        let topic = NewTopic::new(TOPIC).partitions(load.streams as u32);
        let topic = runtime.block_on(clients[0].create_topic(topic)).unwrap();
        let group = CreateGroupRequest {
            name: QUEUE.to_owned(),
            mode: GroupMode::Queue.into(),
            topics: vec![TOPIC.to_owned()],
            start: Some(OffsetSpec::Earliest.into()),
            ..CreateGroupRequest::default()
        };
        runtime.block_on(clients[0].create_group(group)).unwrap();
        let leaders = topic.partitions.iter().map(|partition| partition.leader_id as usize);
        Self { clients, leaders: leaders.map(|id| nodes.addresses[id - 1].clone()).collect(), load }
    }

    /// Lets each worker store, receive and acknowledge records for `time`.
    pub async fn work(&self, time: Duration, asks_ahead: bool) -> Work {
        let started = Instant::now();
        let mut tasks = JoinSet::new();
        for (client, n) in self.clients.iter().zip((0..self.leaders.len()).cycle()) {
            let config = ProducerConfig { linger: Duration::ZERO, ..ProducerConfig::new(TOPIC) };
            let producer = client.producer(config).await.unwrap();
            let stream = WorkStream::open(&self.leaders[n]).await;
            let worker = ClosedLoop { producer, stream, partition: n as u32, load: self.load };
            tasks.spawn(worker.run(started + time, asks_ahead));
        }
        Work::new(tasks.join_all().await.into_iter().sum(), started.elapsed())
    }
}

/// A worker that stores as many records as it receives.
struct ClosedLoop {
    producer: Producer,
    stream: WorkStream,
    /// Like a worker of NATS, it stores its records where it receives them.
    partition: u32,
    load: Load,
}

impl ClosedLoop {
    /// Returns the number of acknowledged records.
    async fn run(mut self, end: Instant, asks_ahead: bool) -> u64 {
        let batch = self.load.in_flight / self.load.connections;
        let values = self.load.values();
        let store = async |partition, first: u64| {
            let mut stored = Vec::with_capacity(batch);
            for n in first..first + batch as u64 {
                let record = Record { value: Some(values.get(n)), ..Record::default() };
                stored.push(self.producer.send_to(partition, &record).await.unwrap());
            }
            futures_util::future::try_join_all(stored).await.unwrap();
        };
        let mut count = 0;
        while Instant::now() < end {
            let jobs = if asks_ahead {
                tokio::join!(store(self.partition, count), self.stream.receive(batch)).1
            } else {
                store(self.partition, count).await;
                self.stream.receive(batch).await
            };
            let Some(first) = jobs.first() else { continue };
            self.partition = first.partition;
            count += jobs.len() as u64;
            let receipts = jobs.into_iter().map(|job| job.receipt).collect();
            self.stream.send(Call::Ack(AckRequest { receipts }));
        }
        self.stream.close().await;
        count
    }
}

/// A Work call through the generated client.
struct WorkStream {
    requests: mpsc::Sender<WorkRequest>,
    responses: Streaming<WorkResponse>,
}

impl WorkStream {
    async fn open(address: &str) -> Self {
        let mut client = QueueServiceClient::new(quipu_testing::tls::channel(address));
        let (requests, queue) = mpsc::channel(8);
        let responses = client.work(ReceiverStream::new(queue)).await.unwrap();
        Self { requests, responses: responses.into_inner() }
    }

    fn send(&self, call: Call) {
        self.requests.try_send(WorkRequest { request_id: 0, call: Some(call) }).unwrap();
    }

    async fn receive(&mut self, records: usize) -> Vec<Delivery> {
        self.send(Call::Receive(ReceiveRequest {
            group: QUEUE.to_owned(),
            max_records: records as u32,
            wait_ms: Some(0),
            ..ReceiveRequest::default()
        }));
        next_records(&mut self.responses).await.expect("the stream is open")
    }

    /// Waits for the last acknowledgements.
    async fn close(mut self) {
        drop(self.requests);
        assert_eq!(next_records(&mut self.responses).await, None);
    }
}

async fn next_records(responses: &mut Streaming<WorkResponse>) -> Option<Vec<Delivery>> {
    loop {
        match responses.message().await.unwrap()?.outcome {
            Some(Outcome::Receive(received)) => return Some(received.deliveries),
            Some(Outcome::Ack(acknowledged)) if acknowledged.lost.is_empty() => {}
            other => panic!("a call has failed: {other:?}"),
        }
    }
}
