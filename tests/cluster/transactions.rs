//! Transactions over gRPC on three nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use quipu::client::{
    Client, Commit, ConsumerConfig, Event, GroupConsumerConfig, GroupEvent, NewTopic, OffsetSpec,
};
use quipu::proto::error::detail_of;
use quipu::proto::v1::transaction_service_client::TransactionServiceClient;
use quipu::proto::v1::{
    self as api, CommitOffsetsRequest, CreateGroupRequest, ErrorReason, LogRecord, OffsetCommit,
    ProduceRequest, RecordBatch, WriteRequest, WriteResponse,
};
use quipu::storage::back_up;
use quipu::storage::fs::os::OsFs;
use quipu_testing::tls::{Channel, channel, client_config, origin_access};
use quipu_testing::{Cluster, Servers, TIMEOUT, wait_for};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::links::{self, LINK};

const TOPICS: [&str; 2] = ["orders", "payments"];

fn records(topic: &str, partition: Option<u32>, values: &[String]) -> ProduceRequest {
    let record = |value: &String| LogRecord {
        key: Some(value.clone().into()),
        value: Some(value.clone().into()),
        ..LogRecord::default()
    };
    let batch = RecordBatch { records: values.iter().map(record).collect(), ..Default::default() };
    let batch = batch.encode_to_vec().into();
    ProduceRequest { topic: topic.to_owned(), partition, batch, ..ProduceRequest::default() }
}

/// Returns the call of an outbox that stores one record.
pub(crate) fn numbered_write(topic: &str, writer: &str, number: u64) -> WriteRequest {
    let records = vec![records(topic, Some(0), &[format!("{writer} {number}")])];
    WriteRequest { records, writer: writer.to_owned(), number, ..WriteRequest::default() }
}

/// Returns a request that stores a value in both topics.
fn both(value: &str) -> WriteRequest {
    let values = [value.to_owned()];
    let records = TOPICS.map(|topic| records(topic, None, &values)).to_vec();
    WriteRequest { records, ..WriteRequest::default() }
}

struct Setting {
    cluster: Servers,
    client: Client,
    writer: TransactionServiceClient<Channel>,
}

impl Setting {
    async fn start(nodes: u64) -> Self {
        let cluster = Servers::start(nodes).await;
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

#[tokio::test(flavor = "multi_thread")]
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

/// An outbox repeats a call after a crash, and several of its processes can run at the same time.
#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_write_is_stored_once_although_leaders_stop() {
    let mut setting = Setting::start(3).await;
    let numbered = |number: u64| {
        let writer = "outbox".to_owned();
        WriteRequest { writer, number, ..both(&format!("{number:03}")) }
    };
    for number in 1..=30 {
        let first = setting.write(&numbered(number)).await;
        if number == 10 {
            setting.cluster.stop(1).await;
        }
        if number == 20 {
            setting.cluster.restart(1).await;
            setting.cluster.stop(2).await;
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

/// Two members process all records of `orders`, and replace each other. Each result is stored once.
#[tokio::test(flavor = "multi_thread")]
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
    // Aborted records have offsets, too. So only the group knows whether all records were processed.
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

/// After a refusal, the client would store the records again in the other cluster.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_known_as_repeated_after_its_topic_has_moved() {
    let setting = Setting::start(1).await;
    let first = setting.write(&numbered_write(TOPICS[0], "outbox", 1)).await;
    let other = Servers::start(1).await;
    let client = crate::tls::client(&other, None);
    let link = api::CreateLinkRequest {
        name: LINK.into(),
        servers: setting.cluster.addresses().iter().map(ToString::to_string).collect(),
        topics: vec![TOPICS[0].into()],
        access: origin_access(),
        ..api::CreateLinkRequest::default()
    };
    client.create_link(link).await.unwrap();
    wait_for("the topic", async || client.describe_topic(TOPICS[0]).await.ok()).await;
    let promotion = api::PromoteLinkRequest { name: LINK.into(), ..Default::default() };
    links::promote(&client, promotion).await;

    let write = async |number| {
        setting.writer.clone().write(numbered_write(TOPICS[0], "outbox", number)).await
    };
    let repeated = write(1).await.unwrap().into_inner();
    assert_eq!(repeated, WriteResponse { is_repeated: true, ..first });
    wait_for("the refusal of the next call", async || {
        let reason = detail_of(&write(2).await.unwrap_err()).reason();
        (reason == ErrorReason::TopicMoved).then_some(())
    })
    .await;
    assert_eq!(setting.count(TOPICS[0]).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_a_single_node_has_whole_transactions() {
    const PARTITIONS: u32 = 8;
    let mut cluster = Cluster::start_with(1, |node| node.set("--storage-segment-size=64MiB")).await;
    cluster.create("ledger", PARTITIONS, 1).await;
    let client = cluster.client();
    let write = async move |client: Client, writer: u32| {
        for number in 1.. {
            let value = [format!("{writer}.{number}")];
            let records = (0..PARTITIONS).map(|n| records("ledger", Some(n), &value)).collect();
            drop(client.call(WriteRequest { records, ..WriteRequest::default() }).await);
        }
    };
    let writers: JoinSet<()> = (0..16).map(|writer| write(client.clone(), writer)).collect();
    let ends =
        async || client.list_offsets("ledger", Vec::new(), OffsetSpec::Latest).await.unwrap();
    // A single backup can be whole by chance.
    let backups = [1, 2, 3, 4].map(|n| cluster.root().join(format!("backup-{n}")));
    for backup in &backups {
        let written = ends().await[0].offset;
        wait_for("more transactions", async || ends().await[0].offset > written + 20).await;
        back_up(&OsFs::new(), &cluster.node(1).data_dir, backup).unwrap();
    }
    drop(writers);
    for backup in backups {
        let node = cluster.node(1);
        node.kill();
        node.data_dir = backup;
        node.start();
        cluster.wait_until_healthy().await;
        wait_for_whole_transactions(&cluster, PARTITIONS).await;
    }
}

/// Waits until each value of the topic `ledger` is in all of its partitions.
async fn wait_for_whole_transactions(cluster: &Cluster, partitions: u32) {
    let client = cluster.client();
    // The partitions abort what the coordinators have not committed.
    wait_for("the same records in all partitions", async || {
        let output = cluster.try_run(&["consume", "ledger", "--until-end", "-o", "%v\n"]);
        let mut parts: BTreeMap<String, u32> = BTreeMap::new();
        for value in String::from_utf8_lossy(&output.stdout).lines() {
            *parts.entry(value.to_owned()).or_default() += 1;
        }
        let all = parts.len();
        parts.retain(|_, count| *count != partitions);
        let is_over = client
            .call(api::ListTransactionsRequest::default())
            .await
            .is_ok_and(|open| open.transactions.is_empty());
        if is_over && all > 0 && parts.is_empty() { Ok(()) } else { Err(parts) }
    })
    .await;
}
