//! Transactions over gRPC on three nodes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quipu::client::{
    Client, Commit, ConsumerConfig, Event, GroupConsumerConfig, GroupEvent, NewTopic, OffsetSpec,
};
use quipu::proto::error::detail_of;
use quipu::proto::v1::{
    self as api, CommitOffsetsRequest, CreateGroupRequest, ErrorReason, OffsetCommit, WriteRequest,
    WriteResponse,
};
use quipu_testing::stubs::TransactionServiceClient;
use quipu_testing::tls::{Channel, channel, client_config};
use quipu_testing::{TIMEOUT, wait_for};
use tokio::time::timeout;

use crate::cluster::Cluster;
use quipu_testing::transactions::records;

const TOPICS: [&str; 2] = ["orders", "payments"];

/// Returns a request that stores a value in both topics.
fn both(value: &str) -> WriteRequest {
    let values = [value.to_owned()];
    let records = TOPICS.map(|topic| records(topic, None, &values)).to_vec();
    WriteRequest { records, ..WriteRequest::default() }
}

struct Setting {
    cluster: Cluster,
    client: Client,
    writer: TransactionServiceClient<Channel>,
}

impl Setting {
    async fn start(nodes: u64) -> Self {
        let cluster = Cluster::start(nodes).await;
        let addresses = cluster.addresses();
        let client = Client::new(client_config(addresses.iter().map(ToString::to_string))).unwrap();
        for topic in TOPICS {
            client.create_topic(NewTopic::new(topic).partitions(3)).await.unwrap();
        }
        let writer = TransactionServiceClient::new(channel(addresses[0].to_string()));
        Self { cluster, client, writer }
    }

    /// Writes until the outcome is known.
    async fn write(&self, request: &WriteRequest) -> WriteResponse {
        let write = async || match self.writer.clone().write(request.clone()).await {
            Ok(written) => Some(written.into_inner()),
            Err(status) => {
                println!("{status:?}");
                None
            }
        };
        wait_for("the transaction", write).await
    }

    /// Returns the number of records in a topic.
    async fn count(&self, topic: &str) -> u64 {
        let ends = self.client.list_offsets(topic, Vec::new(), OffsetSpec::Latest).await.unwrap();
        ends.iter().map(|end| end.offset).sum()
    }

    /// Returns the values in a topic, sorted, when their number is at least `count`.
    async fn values(&self, topic: &str, count: usize) -> Vec<String> {
        let config = ConsumerConfig::new(topic, OffsetSpec::Earliest);
        let mut consumer = self.client.consumer(config);
        let mut values = Vec::new();
        loop {
            let limit = if values.len() < count { TIMEOUT } else { Duration::from_millis(500) };
            match timeout(limit, consumer.next()).await {
                Ok(Ok(Event::Record(record))) => {
                    values.push(String::from_utf8(record.value.unwrap().to_vec()).unwrap());
                }
                Ok(other) => panic!("{other:?}"),
                Err(_) if values.len() >= count => break,
                Err(_) => panic!("only {values:?} arrive"),
            }
        }
        values.sort();
        values
    }
}

#[apply(simulated)]
async fn records_of_several_partitions_appear_together_or_not_at_all() {
    let setting = Setting::start(3).await;
    let written = setting.write(&both("a")).await;
    assert_eq!(written.batches.len(), 2);
    assert!(written.batches.iter().all(|batch| batch.record_count == 1));
    // The second topic does not exist, or the record is too large for its partition.
    let mut unknown = both("b");
    unknown.records[1].topic = "missing".to_owned();
    let status = setting.writer.clone().write(unknown).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::NotFound, "{status}");
    let mut lost = both("c");
    lost.acks = vec![api::AckRequest { receipts: vec!["nonsense".to_owned()] }];
    setting.writer.clone().write(lost).await.unwrap_err();
    setting.write(&both("d")).await;
    for topic in TOPICS {
        assert_eq!(setting.values(topic, 2).await, ["a", "d"]);
    }
    let mut writer = setting.writer.clone();
    // The coordinator learns in the background that the partitions have the outcome.
    wait_for("the end of all transactions", async || {
        let listed = writer.list_transactions(api::ListTransactionsRequest::default()).await;
        listed.unwrap().into_inner().transactions.is_empty().then_some(())
    })
    .await;
}

/// Two members process all records of `orders`, and replace each other. Each result is stored once.
#[apply(simulated)]
async fn a_group_stores_each_result_once_with_its_offsets() {
    const RECORDS: usize = 60;
    let setting = Setting::start(3).await;
    let inputs: Vec<_> = (0..RECORDS).map(|n| format!("{n:02}")).collect();
    let input =
        WriteRequest { records: vec![records("orders", None, &inputs)], ..WriteRequest::default() };
    setting.write(&input).await;
    let group = CreateGroupRequest {
        name: "billing".to_owned(),
        topics: vec!["orders".to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    setting.client.create_group(group).await.unwrap();
    let work = async |limit: usize| {
        let config =
            GroupConsumerConfig { commit: Commit::Manual, ..GroupConsumerConfig::new("billing") };
        let mut member = setting.client.group_consumer(config);
        let mut generations = BTreeMap::new();
        for _ in 0..limit {
            let event = timeout(Duration::from_secs(5), member.next()).await;
            let Ok(Ok(event)) = event else { break };
            let record = match event {
                GroupEvent::Record(record) => record,
                GroupEvent::Assigned(assigned) => {
                    let assigned = assigned.into_iter().map(|at| (at.partition, at.generation));
                    generations.extend(assigned);
                    continue;
                }
                _ => continue,
            };
            let value = String::from_utf8(record.value.unwrap().to_vec()).unwrap();
            let offset = OffsetCommit {
                topic: record.topic.to_string(),
                partition: record.partition,
                next_offset: record.offset + 1,
                generation: generations[&record.partition],
                ..OffsetCommit::default()
            };
            let commit = CommitOffsetsRequest {
                group: "billing".to_owned(),
                member_id: member.member_id(),
                offsets: vec![offset],
            };
            let request = WriteRequest {
                records: vec![records("payments", None, &[value])],
                offsets: vec![commit],
                ..WriteRequest::default()
            };
            // After an error, another member continues at the committed offset.
            if let Err(status) = setting.writer.clone().write(request).await {
                println!("{status:?}");
                break;
            }
        }
        // The member makes no commit of its own.
        member.close().await.unwrap();
    };
    // Aborted records have offsets, too. So only the group knows whether all records were
    // processed.
    let has_work = async || {
        let offsets = setting.client.fetch_offsets("billing", Vec::new()).await.unwrap();
        offsets.iter().map(|at| at.next_offset).sum::<u64>() < RECORDS as u64
    };
    while has_work().await {
        assert!(setting.count("payments").await < 2 * RECORDS as u64, "the work is repeated");
        tokio::join!(work(25), work(15));
    }
    assert_eq!(setting.values("payments", RECORDS).await, inputs);
}

/// An outbox repeats a call after a crash, and several of its processes can run at the same time.
#[apply(simulated)]
async fn a_repeated_write_is_stored_once_although_leaders_stop() {
    let mut setting = Setting::start(3).await;
    let numbered = |number: u64| {
        let writer = "outbox".to_owned();
        WriteRequest { writer, number, ..both(&format!("{number:03}")) }
    };
    for number in 1..=30 {
        let first = setting.write(&numbered(number)).await;
        if number == 10 {
            setting.cluster.nodes[1].stop().await;
        }
        if number == 20 {
            setting.cluster.nodes[1].restart().await;
            setting.cluster.nodes[2].stop().await;
        }
        let again = setting.write(&numbered(number)).await;
        assert_eq!((again.batches, again.is_repeated), (first.batches, true));
    }
    let status = setting.writer.clone().write(numbered(29)).await.unwrap_err();
    assert_eq!(detail_of(&status).reason(), ErrorReason::WriteNumberPassed);
    let expected: Vec<_> = (1..=30).map(|number| format!("{number:03}")).collect();
    for topic in TOPICS {
        assert_eq!(setting.values(topic, 30).await, expected);
    }
}

#[apply(simulated)]
async fn a_repeated_call_names_no_wrong_positions_after_partitions_were_added() {
    let setting = Setting::start(1).await;
    let values: Vec<_> = (0..50).map(|key| key.to_string()).collect();
    let records = vec![records("orders", None, &values)];
    let request =
        WriteRequest { records, writer: "outbox".to_owned(), number: 1, ..WriteRequest::default() };
    let first = setting.write(&request).await;
    assert_eq!(setting.write(&request).await, WriteResponse { is_repeated: true, ..first });
    setting.client.add_partitions("orders", 5).await.unwrap();
    let repeated = setting.write(&request).await;
    assert_eq!(repeated, WriteResponse { is_repeated: true, batches: Vec::new() });
}

/// A new leader refuses requests until it has applied the entries of earlier terms. If it refused
/// the begin of a transaction, but checked the batch behind it, the batch would find no open
/// transaction.
#[apply(simulated)]
#[ignore = "is slow"]
async fn a_transfer_of_leadership_aborts_no_write() {
    const WRITERS: usize = 30;
    const TRANSFERS: u64 = 60;
    let Setting { cluster: _cluster, client, .. } = Setting::start(3).await;
    let is_done = Cell::new(false);
    let transfer = async {
        for n in 0..TRANSFERS {
            // A transfer that is refused only makes the test milder.
            let _ = client.transfer_leadership("orders", 0, n % 3 + 1).await;
        }
        is_done.set(true);
    };
    let write = async || {
        while !is_done.get() {
            let records = vec![records("orders", Some(0), &["a".to_owned()])];
            if let Err(error) = client.call(WriteRequest { records, ..Default::default() }).await {
                assert_ne!(error.reason(), ErrorReason::TransactionAborted, "{error}");
            }
        }
    };
    tokio::join!(transfer, join_all((0..WRITERS).map(|_| write())));
}
