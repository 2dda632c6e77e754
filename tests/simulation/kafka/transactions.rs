//! Transactions of Kafka clients, with requests that real clients send only after faults.
//! `real_clients` has the others.

use std::mem::replace;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use quipu::amqp::codec::Method;
use quipu::amqp::codec::methods::{QueueDelete, QueuePurge};
use quipu::client::{NewTopic, OffsetSpec};
use quipu::kafka::codec::Value;
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::groups::{FindCoordinatorRequest, FindCoordinatorResponse};
use quipu::kafka::messages::records::{
    InitProducerIdRequest, InitProducerIdResponse, ProduceRequest, ProduceResponse,
};
use quipu::kafka::messages::transactions::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, AddPartitionsToTxnTopic, DescribeTransactionsRequest,
    DescribeTransactionsResponse, EndTxnRequest, EndTxnResponse, ListTransactionsRequest,
    ListTransactionsResponse, TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition,
    TxnOffsetCommitRequestTopic, TxnOffsetCommitResponse,
};
use quipu::proto::v1::{
    CreateGroupRequest, DescribeReplicaFilesRequest, DrainNodeRequest, GroupMode, MaxLength,
    ReceiveRequest, ResumeNodeRequest,
};
use quipu::types::now_ms;
use quipu_testing::http1::get;
use quipu_testing::kafka::{Client, batch, fetch, produce, record_in_transaction, settle};
use quipu_testing::queues::{self, QUEUE};
use quipu_testing::{TIMEOUT, wait_for};
use tokio::time::{sleep, timeout};

use super::classic::Member;
use super::{LATEST, TOPIC, connect_to_leader, find_offset, find_offset_with, start, values_of};
use crate::cluster::Cluster;
use crate::load_balancer;

const ID: &str = "worker";
const TIMEOUT_MS: i32 = 60_000;
const NONE: (i64, i16) = (-1, -1);
const OUT_OF_ORDER_SEQUENCE: i16 = 45;
const UNKNOWN_PRODUCER_ID: i16 = 59;

/// A client that writes to one partition in transactions.
pub struct Producer {
    /// The key of its records.
    pub key: Option<&'static [u8]>,
    nodes: Vec<SocketAddr>,
    /// The connection to the coordinator.
    pub(super) client: Client,
    id: i64,
    epoch: i16,
    next_sequence: i32,
}

/// Connects to the coordinator of transactions.
async fn connect(nodes: &[SocketAddr]) -> Client {
    let find = async || {
        let mut client = Client::connect(nodes[0]).await.ok()?;
        let key = ID.to_owned();
        let request = FindCoordinatorRequest { key, key_type: 1, ..Default::default() };
        let found = client.call(Api::FindCoordinator, 2, &request).await;
        let FindCoordinatorResponse { host, port, .. } = found.ok()?;
        Client::connect(format!("{host}:{port}").parse().ok()?).await.ok()
    };
    wait_for("the coordinator", find).await
}

/// Begins the next epoch. A client that continues names its producer, and others name none.
async fn init(
    client: &mut Client,
    transaction_timeout_ms: i32,
    (producer_id, producer_epoch): (i64, i16),
) -> InitProducerIdResponse {
    let transactional_id = Some(ID.to_owned());
    let request = InitProducerIdRequest {
        transactional_id,
        transaction_timeout_ms,
        producer_id,
        producer_epoch,
    };
    let mut response = InitProducerIdResponse::default();
    settle(async || {
        response = client.call(Api::InitProducerId, 4, &request).await.unwrap();
        client.follow_coordinator(response.error_code).await;
        response.error_code
    })
    .await;
    response
}

impl Producer {
    pub async fn start(nodes: &[SocketAddr], timeout_ms: i32) -> Self {
        let mut client = connect(nodes).await;
        let InitProducerIdResponse { error_code, producer_id: id, producer_epoch: epoch, .. } =
            init(&mut client, timeout_ms, NONE).await;
        assert_eq!(error_code, 0);
        Self { key: None, nodes: nodes.to_vec(), client, id, epoch, next_sequence: 0 }
    }

    /// Connects to the coordinator of other nodes, and keeps the producer.
    pub async fn move_to(&mut self, nodes: &[SocketAddr]) {
        self.nodes = nodes.to_vec();
        self.client = connect(nodes).await;
    }

    /// Asks for the next producer, as a client does after UNKNOWN_PRODUCER_ID.
    pub(super) async fn renew(&mut self) {
        let renewed = init(&mut self.client, TIMEOUT_MS, (self.id, self.epoch)).await;
        assert_eq!(renewed.error_code, 0);
        self.id = renewed.producer_id;
        self.epoch = renewed.producer_epoch;
        self.next_sequence = 0;
    }

    /// Like [`Self::renew`], but only returns the error code.
    pub async fn try_renew(&mut self) -> i16 {
        init(&mut self.client, TIMEOUT_MS, (self.id, self.epoch)).await.error_code
    }

    /// Adds an offset in another topic to the open transaction.
    pub async fn consume(&mut self, topic: &str, offset: i64) {
        let mut request = self.offset_request(offset);
        topic.clone_into(&mut request.topics[0].name);
        let code = |held: &TxnOffsetCommitResponse| held.topics[0].partitions[0].error_code;
        assert_eq!(self.call(Api::TxnOffsetCommit, 3, &request, code).await, 0);
    }

    /// Sends a request to the coordinator until its error code is final.
    async fn call<R: Value>(
        &mut self,
        api: Api,
        version: i16,
        request: &impl Value,
        code: impl Fn(&R) -> i16,
    ) -> i16 {
        self.client.ask_coordinator(api, version, request, code).await
    }

    fn add_request(&self) -> AddPartitionsToTxnRequest {
        let topics = vec![AddPartitionsToTxnTopic { name: TOPIC.to_owned(), partitions: vec![0] }];
        AddPartitionsToTxnRequest {
            transactional_id: ID.to_owned(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            topics,
        }
    }

    pub(super) async fn add_partition(&mut self) -> i16 {
        let request = self.add_request();
        let code = |added: &AddPartitionsToTxnResponse| {
            added.results_by_topic[0].results_by_partition[0].partition_error_code
        };
        self.call(Api::AddPartitionsToTxn, 3, &request, code).await
    }

    pub(super) async fn add_offsets(&mut self) -> i16 {
        let request = AddOffsetsToTxnRequest {
            transactional_id: ID.to_owned(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            group_id: "billing".to_owned(),
        };
        self.call(Api::AddOffsetsToTxn, 3, &request, |added: &AddOffsetsToTxnResponse| {
            added.error_code
        })
        .await
    }

    fn produce_request(&self, value: &str) -> ProduceRequest {
        let record = quipu::batch::Record {
            key: self.key,
            value: Some(value.as_bytes()),
            ..Default::default()
        };
        let producer = (self.id, self.epoch, self.next_sequence);
        record_in_transaction(ID, TOPIC, record, producer)
    }

    async fn produce(&mut self, value: &str) -> i16 {
        let request = self.produce_request(value);
        let store = async || {
            let mut leader = connect_to_leader(&self.nodes).await;
            let stored: ProduceResponse = leader.call(Api::Produce, 9, &request).await.unwrap();
            stored.responses[0].partition_responses[0].error_code
        };
        let code = settle(store).await;
        self.next_sequence += i32::from(code == 0);
        code
    }

    /// Stores a record in the next transaction, or in the open one.
    pub async fn write(&mut self, value: &str) {
        assert_eq!((self.add_partition().await, self.produce(value).await), (0, 0), "{value}");
    }

    fn offset_request(&self, committed_offset: i64) -> TxnOffsetCommitRequest {
        let partitions =
            vec![TxnOffsetCommitRequestPartition { committed_offset, ..Default::default() }];
        let topics = vec![TxnOffsetCommitRequestTopic { name: TOPIC.to_owned(), partitions }];
        TxnOffsetCommitRequest {
            transactional_id: ID.to_owned(),
            group_id: "billing".to_owned(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            topics,
            ..TxnOffsetCommitRequest::default()
        }
    }

    async fn hold_offset(&mut self) -> i16 {
        self.hold(0).await
    }

    pub(super) async fn hold(&mut self, offset: i64) -> i16 {
        let request = self.offset_request(offset);
        let code = |held: &TxnOffsetCommitResponse| held.topics[0].partitions[0].error_code;
        self.call(Api::TxnOffsetCommit, 3, &request, code).await
    }

    fn end_request(&self, committed: bool) -> EndTxnRequest {
        let Self { id: producer_id, epoch: producer_epoch, .. } = *self;
        EndTxnRequest { transactional_id: ID.to_owned(), producer_id, producer_epoch, committed }
    }

    pub async fn end(&mut self, committed: bool) -> i16 {
        let request = self.end_request(committed);
        self.call(Api::EndTxn, 3, &request, |ended: &EndTxnResponse| ended.error_code).await
    }

    /// Returns the state of the transaction, in Kafka's words.
    async fn state(&mut self) -> String {
        let request = DescribeTransactionsRequest { transactional_ids: vec![ID.to_owned()] };
        let described = self.client.call(Api::DescribeTransactions, 0, &request).await;
        let mut described: DescribeTransactionsResponse = described.unwrap();
        described.transaction_states.remove(0).transaction_state
    }
}

/// Waits until the partition has the outcomes of all transactions up to `end`.
async fn wait_for_end(nodes: &[SocketAddr], end: i64) {
    let is_over = async || {
        let found = find_offset(&mut connect_to_leader(nodes).await, LATEST).await.ok()?;
        (found.offset == end).then_some(())
    };
    wait_for("the end of the transaction", is_over).await;
}

/// Reads up to `end` like a client: each batch moves the position, also one without records for the
/// user.
async fn read(nodes: &[SocketAddr], end: i64) -> Vec<String> {
    let mut client = connect_to_leader(nodes).await;
    let mut position = 0;
    let mut values = Vec::new();
    let read = async {
        while position < end {
            let found = fetch(&mut client, TOPIC, position).await.unwrap();
            assert_eq!(found.error_code, 0);
            let mut records = found.records.unwrap();
            while !records.is_empty() {
                let number =
                    |at: usize| i32::from_be_bytes(records[at..at + 4].try_into().unwrap());
                let (len, base_offset, last) = (number(8), number(4), number(23));
                let batch: Bytes = records.split_to(12 + len as usize);
                position = i64::from(base_offset + last) + 1;
                let is_control = batch[22] & 0x20 != 0;
                values.extend(if is_control { Vec::new() } else { values_of(&batch) });
            }
        }
    };
    timeout(TIMEOUT, read).await.expect("the client reaches the end");
    assert_eq!(position, end);
    values
}

#[apply(simulated)]
async fn readers_continue_after_aborted_records() {
    let (_cluster, nodes) = start().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    for (value, is_committed) in
        [("a", false), ("b", true), ("c", false), ("d", false), ("e", true), ("f", false)]
    {
        producer.write(value).await;
        assert_eq!(producer.end(is_committed).await, 0);
    }
    assert_eq!(read(&nodes, 6).await, ["b", "e"]);
}

/// Each step of a queue is an entry in the log of the partition.
#[apply(simulated)]
async fn a_queue_passes_aborted_records_in_one_step() {
    const ABORTED: u64 = 200;
    let (cluster, nodes) = start().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    assert_eq!(producer.add_partition().await, 0);
    for _ in 0..ABORTED {
        assert_eq!(producer.produce("aborted").await, 0);
    }
    assert_eq!(producer.end(false).await, 0);
    super::store(&nodes, &batch(&["job".to_owned()], None)).await;
    let client = cluster.client();
    queues::create_group(&client, "workers", GroupMode::Queue).await;
    let request = ReceiveRequest { group: "workers".to_owned(), ..ReceiveRequest::default() };
    let receive = async || client.call(request.clone()).await.ok()?.deliveries.pop();
    assert_eq!(wait_for("the job", receive).await.offset, ABORTED);
    let request = DescribeReplicaFilesRequest { topic: TOPIC.to_owned(), partition: 0 };
    let entries = client.call(request).await.unwrap().files.unwrap().end_index;
    assert!(entries < ABORTED + 50, "{entries} entries");
}

/// Replaces the topic by a queue of its name with a maximum length.
async fn limit_length(client: &quipu::client::Client, records: u64, reject_new: bool) {
    client.delete_topic(TOPIC).await.unwrap();
    let max_length = Some(MaxLength { records, reject_new });
    client
        .create_group(CreateGroupRequest { max_length, ..queues::with_own_topic(TOPIC) })
        .await
        .unwrap();
}

#[apply(simulated)]
async fn a_queue_drops_no_record_for_aborted_records() {
    let (cluster, nodes) = start().await;
    let client = cluster.client();
    limit_length(&client, 2, false).await;
    super::store(&nodes, &batch(&["a".to_owned(), "b".to_owned()], None)).await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    assert_eq!(producer.add_partition().await, 0);
    for _ in 0..10 {
        assert_eq!(producer.produce("aborted").await, 0);
    }
    assert_eq!(producer.end(false).await, 0);
    super::store(&nodes, &batch(&["c".to_owned()], None)).await;
    tokio::time::sleep(Duration::from_secs(3)).await;

    assert_eq!(queues::next(&client, TOPIC).await.offset, 1);
}

#[apply(simulated)]
async fn a_redrive_leaves_room_for_the_records_of_an_open_transaction() {
    use quipu::proto::v1::{FailedRecordFilter, NackRequest, RedriveRecordsRequest};

    let (cluster, nodes) = start().await;
    let client = cluster.client();
    limit_length(&client, 1, false).await;
    super::store(&nodes, &batch(&["failed".to_owned()], None)).await;
    let receipts = vec![queues::next(&client, TOPIC).await.receipt];
    client.call(NackRequest { receipts, dead_letter: true, ..Default::default() }).await.unwrap();
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    assert_eq!(producer.add_partition().await, 0);
    assert_eq!(producer.produce("open").await, 0);
    let filter = Some(FailedRecordFilter { group: TOPIC.to_owned(), ..Default::default() });
    let redrive = RedriveRecordsRequest { filter, ..Default::default() };
    let refused = client.call(redrive).await.unwrap_err();
    assert!(refused.to_string().contains("maximum length"), "{refused}");
}

#[apply(simulated)]
async fn aborted_records_do_not_keep_a_queue_without_workers_full() {
    let (cluster, nodes) = start().await;
    let client = cluster.client();
    limit_length(&client, 1, true).await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    assert_eq!(producer.add_partition().await, 0);
    assert_eq!(producer.produce("aborted").await, 0);
    assert_eq!(producer.end(false).await, 0);
    tokio::time::sleep(Duration::from_secs(3)).await;
    queues::send_one(&client, TOPIC, "key", "job", Duration::ZERO).await;
}

/// Streams and Connect read up to the end with `read_uncommitted` before they continue with the
/// state of another process.
#[apply(simulated)]
async fn a_reader_can_wait_for_the_records_behind_an_open_transaction() {
    let (_cluster, nodes) = start().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    producer.write("open").await;
    super::store(&nodes, &batch(&["behind".to_owned()], None)).await;
    let mut client = connect_to_leader(&nodes).await;
    let stable = find_offset(&mut client, LATEST).await.unwrap();
    let end = find_offset_with(&mut client, LATEST, 0).await.unwrap();
    assert_eq!((stable.offset, end.offset), (0, 2));
    for offset in 0..=3 {
        let found = fetch(&mut client, TOPIC, offset).await.unwrap();
        let records = found.records.unwrap_or_default();
        let out_of_range = i16::from(offset > end.offset);
        assert_eq!((found.error_code, records.len()), (out_of_range, 0), "offset {offset}");
    }
    assert_eq!(producer.end(true).await, 0);
    assert_eq!(read(&nodes, 2).await, ["open", "behind"]);
}

/// A replay up to a time would otherwise end early, and lack acknowledged records.
#[apply(simulated)]
async fn a_time_is_found_behind_an_open_transaction() {
    let (cluster, nodes) = start().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    producer.write("open").await;
    let mut times = Vec::new();
    for value in ["first", "second"] {
        super::store(&nodes, &batch(&[value.to_owned()], None)).await;
        sleep(Duration::from_secs(1)).await;
        times.push(now_ms());
        sleep(Duration::from_secs(1)).await;
    }
    let client = cluster.client();
    for (time_ms, expected) in times.into_iter().zip([2, 3]) {
        let found = client.list_offsets(TOPIC, vec![0], OffsetSpec::TimeMs(time_ms)).await.unwrap();
        assert_eq!((found[0].offset, found[0].high_watermark), (expected, 0));
    }
}

#[apply(simulated)]
async fn deleting_all_records_leaves_none_behind_an_open_transaction() {
    let (cluster, nodes) = start().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    producer.write("open").await;
    super::store(&nodes, &batch(&["behind".to_owned()], None)).await;
    let client = cluster.client();
    let commit = async {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(producer.end(true).await, 0);
    };
    let (deleted, ()) = tokio::join!(client.delete_all_records(TOPIC), commit);
    assert_eq!(deleted.unwrap(), 2);
}

#[apply(simulated)]
async fn a_key_keeps_its_order_if_partitions_are_added_during_a_transaction() {
    let (cluster, nodes) = start().await;
    let client = cluster.client();
    queues::create_group(&client, QUEUE, GroupMode::KeyedQueue).await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    producer.write("aborted").await;
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    for key in keys {
        queues::send_one(&client, TOPIC, key, "earlier", Duration::ZERO).await;
    }
    client.add_partitions(TOPIC, 5).await.unwrap();
    for key in keys {
        queues::send_one(&client, TOPIC, key, "later", Duration::ZERO).await;
    }
    sleep(Duration::from_secs(1)).await;
    assert_eq!(queues::receive_now(&client, QUEUE).await, None);
    assert_eq!(producer.end(false).await, 0);
    for expected in ["earlier", "later"] {
        let mut jobs = Vec::new();
        for _ in keys {
            jobs.push(queues::next(&client, QUEUE).await);
        }
        for job in jobs {
            assert_eq!(queues::value(&job), expected);
            queues::ack(&client, &job).await;
        }
    }
}

#[apply(simulated)]
async fn an_http_read_names_the_records_behind_an_open_transaction() {
    let (_cluster, nodes) = start().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    producer.write("open").await;
    super::store(&nodes, &batch(&["behind".to_owned()], None)).await;
    let body_of = async |query: &str| get(nodes[0], &format!("/topics/{TOPIC}?{query}")).await.body;
    for query in ["last=5", "from=earliest", "from=0:0"] {
        let body = body_of(query).await;
        assert!(body.contains("held_back") && body.contains(r#""to_offset":2"#), "{body}");
    }
    assert_eq!(producer.end(true).await, 0);
    wait_for_end(&nodes, 2).await;
    let body = body_of("from=0:0").await;
    assert!(body.contains("behind") && !body.contains("held_back"), "{body}");
}

#[apply(simulated)]
async fn a_purge_leaves_no_record_behind_an_open_transaction() {
    let (cluster, nodes) = start().await;
    let client = cluster.client();
    queues::create_group(&client, QUEUE, GroupMode::Queue).await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    producer.write("open").await;
    super::store(&nodes, &batch(&["behind".to_owned()], None)).await;
    let refused = client.purge_queue(QUEUE, false).await.unwrap();
    assert!(refused[0].error.is_some(), "{refused:?}");
    let commit = async {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(producer.end(true).await, 0);
    };
    let (purged, ()) = tokio::join!(client.purge_queue(QUEUE, false), commit);
    assert_eq!(purged.unwrap()[0].new_offset, 2);
    assert_eq!(queues::receive_now(&client, QUEUE).await, None);
}

#[apply(simulated)]
async fn amqp_does_not_take_a_queue_with_an_open_transaction_for_empty() {
    let (cluster, nodes) = start().await;
    let client = cluster.client();
    queues::create_group(&client, QUEUE, GroupMode::Queue).await;
    let mut amqp = crate::amqp::connect(&cluster, 1).await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    let mut call_in_transaction = async |method: Method| {
        producer.write("open").await;
        super::store(&nodes, &batch(&["behind".to_owned()], None)).await;
        let commit = async {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(producer.end(true).await, 0);
        };
        tokio::join!(amqp.call(method), commit).0
    };
    let purge = QueuePurge { queue: QUEUE.to_owned(), ..Default::default() };
    let result = call_in_transaction(purge.into()).await;
    assert!(matches!(result, Ok(Method::QueuePurgeOk(ref ok)) if ok.messages == 2), "{result:?}");
    assert_eq!(queues::receive_now(&client, QUEUE).await, None);
    let delete = QueueDelete { queue: QUEUE.to_owned(), if_empty: true, ..Default::default() };
    assert_eq!(call_in_transaction(delete.into()).await.unwrap_err().code, 406);
}

/// No node remembers the transaction after its start, and the client never returns.
#[apply(simulated)]
async fn an_abandoned_transaction_ends_although_all_nodes_restart() {
    let (mut cluster, nodes) = start().await;
    Producer::start(&nodes, 10_000).await.write("abandoned").await;
    super::store(&nodes, &batch(&["behind".to_owned()], None)).await;
    for node in &mut cluster.nodes[..nodes.len()] {
        node.stop().await;
        node.restart().await;
    }
    let nodes = cluster.addresses();
    wait_for_end(&nodes, 2).await;
    assert_eq!(read(&nodes, 2).await, ["behind"]);
}

/// Lets a request arrive whose client has left the connection, and waits for its effect.
async fn deliver(late: &mut Client, api: Api, request: &impl Value) {
    late.send(api, 3, request).await.unwrap();
    drop(late.receive_raw().await);
}

/// Drains the other nodes until a node leads the metadata.
async fn move_coordinator(cluster: &Cluster, target: u64) {
    let client = cluster.client();
    let others = || (1..=3).filter(|id| *id != target);
    wait_for("the move of the coordinator", async || {
        let leader = client.describe_cluster().await.ok()?.metadata_leader_id;
        if leader != target {
            for node_id in others() {
                client.call(DrainNodeRequest { node_id }).await.ok()?;
            }
        }
        (leader == target).then_some(())
    })
    .await;
    for node_id in others() {
        client.call(ResumeNodeRequest { node_id }).await.unwrap();
    }
}

/// The first coordinator knows nothing of the connection that the client has used in the meantime.
#[apply(simulated)]
async fn a_late_request_does_not_end_the_next_transaction_after_the_coordinator_has_returned() {
    let (cluster, nodes) = start().await;
    move_coordinator(&cluster, 1).await;
    let mut producer = Producer::start(&nodes, 5 * TIMEOUT_MS).await;
    producer.write("committed").await;
    move_coordinator(&cluster, 2).await;
    let mut late = replace(&mut producer.client, connect(&nodes).await);
    assert_eq!(producer.end(true).await, 0);
    producer.write("aborted").await;
    move_coordinator(&cluster, 1).await;
    deliver(&mut late, Api::EndTxn, &producer.end_request(true)).await;
    assert_eq!(producer.end(false).await, 0);
    assert_eq!(read(&nodes, 2).await, ["committed"]);
}

/// The client aborts instead of sending its requests again.
#[apply(simulated)]
async fn late_offsets_and_records_do_not_join_the_next_transaction() {
    let (_cluster, nodes) = start().await;
    super::store(&nodes, &batch(&["input".to_owned()], None)).await;
    let mut member = Member::new(&nodes).await;
    member.join().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    assert_eq!(producer.add_partition().await, 0);
    let mut late_records = connect_to_leader(&nodes).await;
    let mut late_offsets = connect(&nodes).await;
    let mut late_partitions = connect(&nodes).await;
    assert_eq!(producer.end(false).await, 0);

    // The next transaction has neither records nor offsets of its own.
    assert_eq!(producer.add_offsets().await, 0);
    deliver(&mut late_partitions, Api::AddPartitionsToTxn, &producer.add_request()).await;
    deliver(&mut late_records, Api::Produce, &producer.produce_request("aborted")).await;
    deliver(&mut late_offsets, Api::TxnOffsetCommit, &producer.offset_request(1)).await;
    producer.client = connect(&nodes).await;
    assert_eq!(producer.end(true).await, 0);
    super::store(&nodes, &batch(&["behind".to_owned()], None)).await;
    let end =
        find_offset_with(&mut connect_to_leader(&nodes).await, LATEST, 0).await.unwrap().offset;
    assert_eq!(read(&nodes, end).await, ["input", "behind"]);
    assert_eq!(member.committed().await, -1);
}

/// After a failed send, kafkajs aborts, and gives the sequence number of the failed batch to its
/// next batch.
#[apply(simulated)]
async fn a_batch_of_an_aborted_transaction_does_not_pass_for_a_new_one() {
    let (_cluster, nodes) = start().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    producer.write("payment").await;
    assert_eq!((producer.end(false).await, producer.add_partition().await), (0, 0));
    producer.next_sequence = 0;
    assert_eq!(producer.produce("payment").await, UNKNOWN_PRODUCER_ID);
}

/// The next transaction reads the partition, so none of its batches has the same sequence number.
#[apply(simulated)]
async fn a_late_batch_does_not_join_a_transaction_that_has_only_an_offset() {
    let (_cluster, nodes) = start().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    assert_eq!((producer.add_partition().await, producer.end(false).await), (0, 0));
    assert_eq!((producer.add_offsets().await, producer.hold_offset().await), (0, 0));
    assert_eq!(producer.produce("aborted").await, 48);
    producer.write("committed").await;
    assert_eq!(producer.end(true).await, 0);
    assert_eq!(read(&nodes, 1).await, ["committed"]);
}

/// No fetch returns these batches yet. Two of the three nodes forward them to the leader.
#[apply(simulated)]
async fn retries_are_compared_with_their_batch_while_a_transaction_is_open() {
    let (cluster, _) = load_balancer::start().await;
    let admin = cluster.client();
    admin.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let nodes = cluster.addresses();
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    assert_eq!(producer.add_partition().await, 0);
    for node in nodes {
        let mut client = Client::connect(node).await.unwrap();
        let refused = [UNKNOWN_PRODUCER_ID, OUT_OF_ORDER_SEQUENCE];
        for (value, codes) in [("first", [0, 0]), ("other", refused)] {
            let behind = produce(TOPIC, batch(&[value.to_owned()], Some((7, 0))));
            for (request, expected) in [producer.produce_request(value), behind].iter().zip(codes) {
                let store = async || {
                    let stored: ProduceResponse =
                        client.call(Api::Produce, 9, request).await.unwrap();
                    stored.responses[0].partition_responses[0].error_code
                };
                assert_eq!(settle(store).await, expected, "{value} through {node}");
            }
        }
    }
}

#[apply(simulated)]
async fn offsets_in_a_transaction_follow_the_rules_of_other_commits() {
    let (_cluster, nodes) = start().await;
    super::store(&nodes, &super::nine_records()).await;
    let mut member = Member::new(&nodes).await;
    member.join().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    // The first offset comes from a deleted topic of the same name.
    for (offset, expected) in [(900, -1), (8, 8), (2, 2), (900, 9)] {
        assert_eq!((producer.add_offsets().await, producer.hold(offset).await), (0, 0));
        assert_eq!(producer.end(true).await, 0);
        assert_eq!(member.committed().await, expected, "after offset {offset}");
    }
}

/// A client that gets no answer asks again on a new connection.
#[apply(simulated)]
async fn a_late_request_does_not_end_the_next_transaction() {
    let (_cluster, nodes) = start().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    producer.write("first").await;
    let mut late = replace(&mut producer.client, connect(&nodes).await);
    assert_eq!(producer.end(true).await, 0);
    producer.write("second").await;
    deliver(&mut late, Api::EndTxn, &producer.end_request(true)).await;
    assert_eq!(producer.state().await, "Ongoing");
    assert_eq!(producer.end(false).await, 0);
    assert_eq!(read(&nodes, 2).await, ["first"]);
}

/// The late request is the first one of its connection, which is also the newest connection that
/// the coordinator knows.
#[apply(simulated)]
async fn a_late_request_of_the_newest_connection_does_not_end_the_next_transaction() {
    let (_cluster, nodes) = start().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    producer.write("committed").await;
    let mut late = connect(&nodes).await;
    assert_eq!(producer.end(true).await, 0);
    producer.write("aborted").await;
    // The client has sent the request twice before it has left the connection.
    let request = late.encode(Api::EndTxn, 3, &producer.end_request(true));
    late.send_together(&[&request, &request]).await.unwrap();
    for _ in 0..2 {
        let ended = late.receive(Api::EndTxn, 3).await;
        assert!(!ended.is_ok_and(|ended: EndTxnResponse| ended.error_code == 0));
    }
    producer.client = connect(&nodes).await;
    assert_eq!(producer.end(false).await, 0);
    assert_eq!(read(&nodes, 2).await, ["committed"]);
}

/// Clients stop at other codes for ever.
#[apply(simulated)]
async fn clients_get_the_codes_with_which_they_continue() {
    let (_cluster, nodes) = start().await;
    let mut client = connect(&nodes).await;
    for timeout_ms in [0, -1, 60 * 60 * 1000 + 1] {
        assert_eq!(init(&mut client, timeout_ms, NONE).await.error_code, 50, "{timeout_ms}");
    }
    let mut former = Producer::start(&nodes, TIMEOUT_MS).await;
    former.write("of the former client").await;

    let mut producer = Producer::start(&nodes, 5_000).await;
    former.client = connect(&nodes).await;
    let fenced = (former.add_partition().await, former.hold_offset().await);
    assert_eq!(fenced, (90, 90));
    // The coordinator waits only one second for the partition.
    wait_for_end(&nodes, 1).await;
    assert_eq!((former.produce("late").await, former.end(true).await), (47, 90));

    producer.client = connect(&nodes).await;
    producer.write("too late").await;
    wait_for_end(&nodes, 2).await;
    assert_eq!(producer.produce("later").await, 48);
    assert_eq!((producer.add_partition().await, producer.hold_offset().await), (59, 22));
    // The client aborts what is aborted already.
    assert_eq!((producer.end(true).await, producer.end(false).await), (59, 0));
    // It also begins a new epoch.
    let known = (producer.id, producer.epoch);
    let next = init(&mut producer.client, TIMEOUT_MS, known).await;
    assert_eq!((next.error_code, next.producer_id, next.producer_epoch), (0, known.0, known.1 + 1));
    producer = Producer { epoch: next.producer_epoch, next_sequence: 0, ..producer };
    producer.write("good").await;
    // Some clients do not name the member whose offsets they commit.
    let mut member = Member::new(&nodes).await;
    member.join().await;
    assert_eq!((producer.hold_offset().await, member.committed().await), (0, -1));
    assert_eq!(producer.end(true).await, 0);
    wait_for_end(&nodes, 3).await;
    assert_eq!(member.committed().await, 0);
    // It cannot abort a committed one. It must stop, because it would repeat the work.
    assert_eq!((producer.end(true).await, producer.end(false).await), (0, 48));
    assert_eq!(read(&nodes, 3).await, ["good"]);
}

/// Each request arrives at another node. The metadata has one leader, so most are forwarded.
#[apply(simulated)]
async fn transactions_work_through_a_load_balancer() {
    let (cluster, _) = load_balancer::start().await;
    let admin = cluster.client();
    admin.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let nodes = cluster.addresses();
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    let mut former = Vec::new();
    for node in nodes.iter().cycle().take(4) {
        former.push(replace(&mut producer.client, Client::connect(*node).await.unwrap()));
        producer.write("committed").await;
        assert_eq!((producer.hold_offset().await, producer.end(true).await), (0, 0));
    }
    producer.write("aborted").await;
    for mut late in former {
        // The connection ends, or the client must look for the coordinator.
        let ended = late.call(Api::EndTxn, 3, &producer.end_request(true)).await;
        assert!(!ended.is_ok_and(|ended: EndTxnResponse| ended.error_code == 0));
    }
    assert_eq!(producer.end(false).await, 0);
    assert_eq!(read(&nodes, 5).await, ["committed"; 4]);
}

/// The client has left a connection before its first request arrived through another node.
#[apply(simulated)]
async fn a_late_request_of_an_unknown_connection_ends_no_transaction() {
    let (cluster, _) = load_balancer::start().await;
    let admin = cluster.client();
    admin.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let nodes = cluster.addresses();
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    let mut late = Client::connect(nodes[0]).await.unwrap();
    producer.client = Client::connect(nodes[1]).await.unwrap();
    producer.write("committed").await;
    assert_eq!(producer.end(true).await, 0);
    producer.client = Client::connect(nodes[2]).await.unwrap();
    producer.write("aborted").await;
    let ended = late.call(Api::EndTxn, 3, &producer.end_request(true)).await;
    assert!(!ended.is_ok_and(|ended: EndTxnResponse| ended.error_code == 0));
    producer.client = Client::connect(nodes[2]).await.unwrap();
    assert_eq!(producer.end(false).await, 0);
    assert_eq!(read(&nodes, 2).await, ["committed"]);
}

#[apply(simulated)]
async fn a_transaction_cannot_continue_after_a_missing_batch() {
    let (_cluster, nodes) = super::start().await;
    let mut producer = Producer::start(&nodes, 60_000).await;
    producer.write("first").await;
    producer.next_sequence += 1;
    let request = producer.produce_request("third");
    let mut leader = connect_to_leader(&nodes).await;
    let code = settle(async || {
        let stored: ProduceResponse = leader.call(Api::Produce, 9, &request).await.unwrap();
        stored.responses[0].partition_responses[0].error_code
    });
    assert_eq!(code.await, OUT_OF_ORDER_SEQUENCE);
}

#[apply(simulated)]
async fn a_client_that_reuses_the_number_of_an_aborted_batch_gets_a_code_at_which_it_can_abort() {
    let (_cluster, nodes) = super::start().await;
    let mut producer = Producer::start(&nodes, 60_000).await;
    producer.write("aborted").await;
    assert_eq!(producer.end(false).await, 0);
    producer.next_sequence = 0;
    assert_eq!((producer.add_partition().await, producer.produce("next").await), (0, 59));
}

#[apply(simulated)]
async fn a_fenced_producer_gets_a_code_that_its_version_has() {
    let (_cluster, nodes) = super::start().await;
    let mut fenced = Producer::start(&nodes, 60_000).await;
    Producer::start(&nodes, 60_000).await;
    let request = fenced.end_request(true);
    for (version, expected) in [(1, 47), (2, 90)] {
        assert_eq!(
            fenced
                .call(Api::EndTxn, version, &request, |ended: &EndTxnResponse| ended.error_code)
                .await,
            expected
        );
    }
}

/// Clients join the lists of all brokers.
#[apply(simulated)]
async fn each_transaction_is_listed_by_one_node() {
    let (_cluster, nodes) = start().await;
    let mut producer = Producer::start(&nodes, TIMEOUT_MS).await;
    assert_eq!(producer.add_partition().await, 0);
    let mut listed = Vec::new();
    for node in nodes {
        let mut client = Client::connect(node).await.unwrap();
        let request = ListTransactionsRequest { duration_filter: -1, ..Default::default() };
        let found: ListTransactionsResponse =
            client.call(Api::ListTransactions, 1, &request).await.unwrap();
        listed.extend(found.transaction_states.into_iter().map(|it| it.transactional_id));
    }
    assert_eq!(listed, [ID]);
}
