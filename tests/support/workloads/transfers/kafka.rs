//! Transfers of a transactional Kafka client whose requests the network holds back.
//!
//! The client gets no response to a held request, so it goes on with a new connection. The request
//! arrives during a later transaction, often after the faults have moved the coordinator. The
//! client aborts every third transaction.

use std::mem::take;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quipu::kafka::codec::Value;
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records::{
    InitProducerIdRequest, InitProducerIdResponse, MetadataResponse, ProduceResponse,
};
use quipu::kafka::messages::transactions::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, AddPartitionsToTxnTopic, EndTxnRequest,
    EndTxnResponse, TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition,
    TxnOffsetCommitRequestTopic, TxnOffsetCommitResponse,
};
use quipu::proto::v1::FetchOffsetsRequest;
use tokio::time::{sleep, timeout};

use super::{Outcomes, PARTITIONS, TOPIC};
use crate::Rng;
use crate::kafka::{Client, RETRIABLE, in_transaction, metadata_of};
use crate::workloads::clients::Shared;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const TRANSACTION_TIMEOUT_MS: i32 = 10_000;
const ATTEMPTS: usize = 10;
/// The code with which the coordinator asks for a repetition on the same connection.
const REPEAT: i16 = 14;
/// The chance that the network holds a request back, in thousandths.
const HELD_PER_MILLE: u64 = 100;
const HELD_ENDS_PER_MILLE: u64 = 400;
const HELD_MAX: usize = 40;
/// All of these requests have this version.
const VERSION: i16 = 3;

/// The connections of the client, as librdkafka has them.
#[derive(Debug, Clone, Copy)]
enum Route {
    Transactions,
    Offsets,
    Partition(usize),
}

/// A request that the network holds back.
struct Held {
    connection: Client,
    request: Vec<u8>,
    /// The number of moves of the coordinator before the request.
    moves: u64,
}

struct Producer {
    shared: Arc<Shared>,
    rng: Rng,
    /// The transactional id, and the name of the group.
    id: String,
    /// The producer id and epoch. `None` if the client has to begin a new epoch.
    epoch: Option<(i64, i16)>,
    sequences: [i32; PARTITIONS as usize],
    connections: [Option<Client>; 2 + PARTITIONS as usize],
    held: Vec<Held>,
    coordinator: i32,
    moves: u64,
}

/// Makes transfers until `is_stopped`, and until one of them has succeeded.
pub(super) async fn transfer(
    shared: Arc<Shared>,
    n: u64,
    rng: Rng,
    is_stopped: Arc<AtomicBool>,
) -> Outcomes {
    let mut producer = Producer {
        shared,
        rng,
        id: format!("kafka-{n}"),
        epoch: None,
        sequences: Default::default(),
        connections: Default::default(),
        held: Vec::new(),
        coordinator: 0,
        moves: 0,
    };
    let mut outcomes = Outcomes::default();
    for number in 1.. {
        if is_stopped.load(Ordering::SeqCst) && !outcomes.acknowledged.is_empty() {
            break;
        }
        let name = format!("{}.{number}", producer.id);
        let Some(epoch) = producer.start().await else { continue };
        let is_complete = producer.write(epoch, &name).await.is_some();
        // The coordinator can move during this pause, and get a late request before the client's
        // next request.
        producer.shared.think(Duration::from_millis(producer.rng.below(30))).await;
        producer.deliver_held().await;
        let is_committed = is_complete && number % 3 != 0;
        let is_ended = producer.end(epoch, is_committed).await.is_some();
        if !is_committed {
            outcomes.aborted.push(name);
        } else if is_ended {
            outcomes.acknowledged.push(name);
        }
        // After a failure, Java and librdkafka begin a new epoch. kafkajs uses its sequence numbers
        // again.
        let keeps_epoch = is_complete || producer.rng.chance(500);
        if !is_ended || !keeps_epoch {
            producer.epoch = None;
        }
        outcomes.seen_in_offsets.extend(producer.committed_name().await);
    }
    outcomes
}

impl Producer {
    /// Returns the producer id and epoch. Begins a new epoch if necessary.
    async fn start(&mut self) -> Option<(i64, i16)> {
        if self.epoch.is_none() {
            let request = InitProducerIdRequest {
                transactional_id: Some(self.id.clone()),
                transaction_timeout_ms: TRANSACTION_TIMEOUT_MS,
                producer_id: -1,
                producer_epoch: -1,
            };
            let code = |started: &InitProducerIdResponse| started.error_code;
            let started =
                self.call(Route::Transactions, Api::InitProducerId, &request, code).await?;
            self.epoch = Some((started.producer_id, started.producer_epoch));
            self.sequences = Default::default();
        }
        self.epoch
    }

    /// Writes both halves of a transfer, and sometimes holds an offset with its name.
    async fn write(&mut self, (producer_id, producer_epoch): (i64, i16), name: &str) -> Option<()> {
        let from = self.rng.below(PARTITIONS.into()) as usize;
        for (partition, amount) in [(from, -1), ((from + 1) % PARTITIONS as usize, 1)] {
            let partitions = vec![partition as i32];
            let request = AddPartitionsToTxnRequest {
                transactional_id: self.id.clone(),
                producer_id,
                producer_epoch,
                topics: vec![AddPartitionsToTxnTopic { name: TOPIC.to_owned(), partitions }],
            };
            let code = |added: &AddPartitionsToTxnResponse| {
                added.results_by_topic[0].results_by_partition[0].partition_error_code
            };
            self.call(Route::Transactions, Api::AddPartitionsToTxn, &request, code).await?;
            self.deliver_held().await;
            let numbers = (producer_id, producer_epoch, self.sequences[partition]);
            let mut request = in_transaction(&self.id, TOPIC, &format!("{name} {amount}"), numbers);
            request.topic_data[0].partition_data[0].index = partition as i32;
            let code =
                |stored: &ProduceResponse| stored.responses[0].partition_responses[0].error_code;
            self.call(Route::Partition(partition), Api::Produce, &request, code).await?;
            self.sequences[partition] += 1;
        }
        // Otherwise, the offset of this transaction would always replace a late one.
        if self.rng.chance(500) {
            return Some(());
        }
        let committed_metadata = Some(name.to_owned());
        let partitions =
            vec![TxnOffsetCommitRequestPartition { committed_metadata, ..Default::default() }];
        let request = TxnOffsetCommitRequest {
            transactional_id: self.id.clone(),
            group_id: self.id.clone(),
            producer_id,
            producer_epoch,
            topics: vec![TxnOffsetCommitRequestTopic { name: TOPIC.to_owned(), partitions }],
            ..TxnOffsetCommitRequest::default()
        };
        let code = |held: &TxnOffsetCommitResponse| held.topics[0].partitions[0].error_code;
        self.call(Route::Offsets, Api::TxnOffsetCommit, &request, code).await.map(drop)
    }

    async fn end(
        &mut self,
        (producer_id, producer_epoch): (i64, i16),
        committed: bool,
    ) -> Option<()> {
        let transactional_id = self.id.clone();
        let request = EndTxnRequest { transactional_id, producer_id, producer_epoch, committed };
        let code = |ended: &EndTxnResponse| ended.error_code;
        self.call(Route::Transactions, Api::EndTxn, &request, code).await.map(drop)
    }

    /// Returns the name of the transfer whose offset the group has.
    async fn committed_name(&self) -> Option<String> {
        let request = FetchOffsetsRequest { group: self.id.clone(), ..Default::default() };
        let found =
            timeout(REQUEST_TIMEOUT, self.shared.client().call(request)).await.ok()?.ok()?;
        found.offsets.into_iter().next().map(|offset| offset.metadata)
    }

    /// Sends a request until it succeeds. Returns `None` if it fails, or if the client gives up.
    async fn call<R: Value>(
        &mut self,
        route: Route,
        api: Api,
        request: &impl Value,
        code_of: impl Fn(&R) -> i16,
    ) -> Option<R> {
        let slot = match route {
            Route::Transactions => 0,
            Route::Offsets => 1,
            Route::Partition(partition) => 2 + partition,
        };
        let per_mille = if api == Api::EndTxn { HELD_ENDS_PER_MILLE } else { HELD_PER_MILLE };
        for _ in 0..ATTEMPTS {
            let known = self.connections[slot].take();
            let connection = if known.is_some() { known } else { self.connect(route).await };
            let Some(mut connection) = connection else {
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            if self.held.len() < HELD_MAX && self.rng.chance(per_mille) {
                let request = connection.encode(api, VERSION, request);
                self.held.push(Held { connection, request, moves: self.moves });
                if api != Api::EndTxn && self.rng.chance(300) {
                    return None;
                }
                continue;
            }
            let Ok(Ok(response)) =
                timeout(REQUEST_TIMEOUT, connection.call(api, VERSION, request)).await
            else {
                continue;
            };
            let code = code_of(&response);
            // After the other codes, the client looks for the right node.
            if code == REPEAT || !RETRIABLE.contains(&code) {
                self.connections[slot] = Some(connection);
            }
            match code {
                0 => return Some(response),
                code if RETRIABLE.contains(&code) => sleep(Duration::from_millis(20)).await,
                _ => return None,
            }
        }
        None
    }

    /// Connects to the node for a route.
    async fn connect(&mut self, route: Route) -> Option<Client> {
        let any = *self.rng.pick(&self.shared.servers())?;
        let connect = async {
            let mut client = Client::connect(any).await.ok()?;
            let found: MetadataResponse =
                client.call(Api::Metadata, 12, &metadata_of(TOPIC)).await.ok()?;
            let node = match route {
                Route::Transactions | Route::Offsets => found.controller_id,
                Route::Partition(n) => found.topics.first()?.partitions.get(n)?.leader_id,
            };
            let broker = found.brokers.iter().find(|broker| broker.node_id == node)?;
            let address: SocketAddr = format!("{}:{}", broker.host, broker.port).parse().ok()?;
            Some((Client::connect(address).await.ok()?, found.controller_id))
        };
        let (client, coordinator) = timeout(REQUEST_TIMEOUT, connect).await.ok()??;
        if coordinator > 0 && coordinator != self.coordinator {
            self.coordinator = coordinator;
            self.moves += 1;
        }
        Some(client)
    }

    /// Lets some of the held requests arrive. Most of the older ones wait until the coordinator has
    /// moved.
    async fn deliver_held(&mut self) {
        let newest = self.held.len().saturating_sub(3);
        for (n, mut held) in take(&mut self.held).into_iter().enumerate() {
            let has_moved = held.moves < self.moves;
            if !self.rng.chance(if has_moved || n >= newest { 100 } else { 2 }) {
                self.held.push(held);
                continue;
            }
            let arrive = async {
                held.connection.send_raw(&held.request).await?;
                held.connection.receive_raw().await
            };
            let _ = timeout(REQUEST_TIMEOUT, arrive).await;
        }
    }
}
