//! Conditional appends, and retries of requests that a node refuses by now.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use quipu::client::{
    Append, Client, Condition, ConsumerConfig, Error, ErrorReason, Event, NewTopic, OffsetSpec,
    Position, ProducerRecord,
};
use quipu::proto::error::detail_of;
use quipu::proto::v1::{
    AlterTopicRequest, CommitOffsetsRequest, DeleteRecordsRequest, FindProblemsRequest,
    OffsetCommit, ProduceRequest, WriteRequest,
};
use quipu_testing::http1::{self, post};
use quipu_testing::load::TOPIC;
use quipu_testing::noise;
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::tls::channel;
use quipu_testing::transactions::{numbered_write, records};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::cluster::Cluster;
use crate::standby::Pair;

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(3).await;
    cluster.create_topic(1, 3).await;
    let client = cluster.client();
    (cluster, client)
}

/// Appends a record. An empty key means none. Returns its offset, or why the condition has failed.
async fn append(client: &Client, key: &str, since: u64) -> Result<u64, String> {
    let record =
        ProducerRecord { key: (!key.is_empty()).then_some(key.as_bytes()), ..Default::default() };
    let since = format!("0:{since}").parse().unwrap();
    let condition = Some(Condition::UnchangedSince(&since));
    match client.append(Append { condition, ..Append::new(TOPIC, &[record]) }).await {
        Err(Error::ConditionFailed(failure)) => Err(failure.message.clone()),
        stored => Ok(stored.unwrap()[0].offset),
    }
}

#[track_caller]
fn assert_fails(outcome: Result<u64, String>, reason: &str) {
    let message = outcome.unwrap_err();
    assert!(message.contains(reason), "{message}");
}

async fn store_megabytes(client: &Client, count: usize) {
    let request = records(TOPIC, Some(0), &[50_000; 10].map(noise));
    for _ in 0..count {
        client.call(request.clone()).await.unwrap();
    }
}

#[apply(simulated)]
async fn only_later_records_of_the_same_key_conflict() {
    let (_cluster, client) = start().await;
    client.call(records(TOPIC, Some(0), &["alice".into(), "bob".into()])).await.unwrap();
    assert_fails(append(&client, "alice", 0).await, "offset 0");
    assert_fails(append(&client, "", 1).await, "offset 1");
    assert_eq!(append(&client, "alice", 1).await, Ok(2));
    assert_eq!(append(&client, "", 3).await, Ok(3));
    let (first, second) = tokio::join!(append(&client, "bob", 2), append(&client, "bob", 2));
    assert_ne!(first.is_ok(), second.is_ok());
}

#[apply(simulated)]
async fn a_position_that_cannot_be_checked_is_refused() {
    let (_cluster, client) = start().await;
    assert_fails(append(&client, "alice", 1).await, "beyond the end");
    store_megabytes(&client, 3).await;
    assert_eq!(append(&client, "alice", 0).await, Ok(30));
    store_megabytes(&client, 70).await;
    assert_fails(append(&client, "alice", 0).await, "offset 30");
    assert_fails(append(&client, "alice", 31).await, "too far back");
    client.delete_records(TOPIC, 0, 731).await.unwrap();
    assert_fails(append(&client, "alice", 730).await, "deleted");
    assert_eq!(append(&client, "alice", 731).await, Ok(731));
}

#[apply(simulated)]
async fn a_condition_must_name_its_partition_once_partitions_were_added() {
    let (_cluster, client) = start().await;
    client.add_partitions(TOPIC, 7).await.unwrap();
    let withdrawal = |partition| ProduceRequest {
        unchanged_since: Some("0:0".parse().unwrap()),
        ..records(TOPIC, partition, &["alice".into()])
    };
    let refusal = client.call(withdrawal(None)).await.unwrap_err().to_string();
    assert!(refusal.contains("partitions were added"), "{refusal}");
    let unread = client.call(withdrawal(Some(1))).await.unwrap_err().to_string();
    assert!(unread.contains("no offset for partition"), "{unread}");
    client.call(withdrawal(Some(0))).await.unwrap();
    let repeated = client.call(withdrawal(Some(0))).await;
    assert_eq!(repeated.unwrap_err().reason(), ErrorReason::ConditionFailed);
}

#[apply(simulated)]
async fn a_key_in_a_url_is_not_altered_to_make_it_text() {
    let (cluster, _) = start().await;
    let path = format!("/topics/{TOPIC}?key=%FF&unchanged_since=0:0");
    assert_eq!(post(cluster.nodes[0].address(), &path, "-30".to_owned()).await.status, 400);
}

#[apply(simulated)]
async fn the_produce_call_refuses_options_outside_its_body() {
    let (cluster, _) = start().await;
    let body = format!(r#"{{"topic": "{TOPIC}", "batch": {{"records": [{{"key": "aw=="}}]}}}}"#);
    for (query, header, status) in
        [("", "", 200), ("?unchanged_since=0:0", "", 400), ("", "Idempotency-Key: 1\r\n", 400)]
    {
        let path = format!("/quipu.v1.LogService/Produce{query}");
        let request = http1::request("POST", &path, header, body.as_bytes());
        assert_eq!(http1::send(cluster.nodes[0].address(), &request).await.status, status);
    }
}

#[apply(simulated)]
async fn a_condition_that_would_have_no_effect_is_invalid() {
    let (cluster, client) = start().await;
    let config = ConsumerConfig::new(TOPIC, OffsetSpec::Earliest);
    let mut history = client.replay(ConsumerConfig { key: Some("alice".into()), ..config });
    assert_eq!(history.next().await.unwrap(), None);
    let request = |keys: &[&str], since| ProduceRequest {
        unchanged_since: Some(since),
        ..records(TOPIC, None, &Vec::from_iter(keys.iter().map(ToString::to_string)))
    };
    let valid = request(&["alice"], history.position());
    for invalid in [
        request(&["bob"], history.position()),
        request(&["alice", "bob"], history.position()),
        request(&["alice"], Position::default()),
    ] {
        assert_eq!(client.call(invalid).await.unwrap_err().reason(), ErrorReason::InvalidField);
    }
    let write = WriteRequest { records: vec![valid.clone()], ..Default::default() };
    assert_eq!(client.call(write).await.unwrap_err().reason(), ErrorReason::InvalidField);
    client.delete_topic(TOPIC).await.unwrap();
    cluster.create_topic(1, 3).await;
    assert_eq!(client.call(valid).await.unwrap_err().reason(), ErrorReason::StalePosition);
}

/// Reads `topic` over HTTP, and returns the position at the end of the response.
async fn position_after(address: SocketAddr, topic: &str, from: &str) -> String {
    let text = http1::get(address, &format!("/topics/{topic}?from={from}")).await.body;
    let last: serde_json::Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
    last["next"].as_str().unwrap().to_owned()
}

#[apply(simulated)]
async fn an_http_position_is_refused_after_its_topic_was_recreated() {
    let (cluster, client) = start().await;
    let address = cluster.nodes[0].address();
    append(&client, "alice", 0).await.unwrap();
    cluster.settle().await;
    let stale = position_after(address, TOPIC, "earliest").await;
    client.delete_topic(TOPIC).await.unwrap();
    cluster.create_topic(1, 3).await;
    append(&client, "alice", 0).await.unwrap();
    cluster.settle().await;
    let fresh = position_after(address, TOPIC, "earliest").await;
    for (position, status) in [(stale, 400), (fresh, 200)] {
        let read = http1::get(address, &format!("/topics/{TOPIC}?from={position}")).await;
        let path = format!("/topics/{TOPIC}?key=alice&unchanged_since={position}");
        assert_eq!([read.status, post(address, &path, "-30").await.status], [status; 2]);
    }
}

#[apply(simulated)]
async fn a_position_that_covers_lost_records_is_stale() {
    let mut pair = Pair::start(1).await;
    pair.lose(async |_| {}).await;
    let standby = pair.primary();
    let address = standby.nodes[0].address();
    assert_eq!(post(address, "/topics/orders?key=bob", "10").await.status, 200);
    // Deleting up to a lost offset must not move the log start into the skip.
    let delete =
        DeleteRecordsRequest { name: "orders".into(), before_offset: 101, ..Default::default() };
    standby.client().call(delete).await.unwrap();
    // The copy ended at offset 100, so only the first reader has seen a lost record.
    let current = position_after(address, "orders", "earliest").await;
    let refused = http1::get(address, "/topics/orders?from=0:101").await;
    assert!(format!("{refused:?}").contains("STALE_POSITION"), "{refused:?}");
    // An offset is no position, so this reader continues, and its position remembers the loss.
    let marked = position_after(address, "orders", "101").await;
    for (position, status) in [(marked, 400), (current, 200)] {
        let read = http1::get(address, &format!("/topics/orders?from={position}")).await;
        let path = format!("/topics/orders?key=alice&unchanged_since={position}");
        assert_eq!([read.status, post(address, &path, "-30").await.status], [status; 2]);
    }
}

#[apply(simulated)]
async fn a_position_survives_a_switchover() {
    let mut pair = Pair::start(1).await;
    let position = position_after(pair.primary().nodes[0].address(), "orders", "earliest").await;
    pair.switch_over().await;
    let address = pair.primary().nodes[0].address();
    assert_eq!(position_after(address, "orders", &position).await, position);
    let path = format!("/topics/orders?key=alice&unchanged_since={position}");
    assert_eq!(post(address, &path, "-30").await.status, 200);
}

#[apply(simulated)]
async fn only_one_of_several_writers_creates_a_key() {
    let (cluster, client) = start().await;
    append(&client, "bob", 0).await.unwrap();
    let path = format!("/topics/{TOPIC}?key=alice&if_absent=true&null_header=empty");
    let creations = cluster.nodes.iter().map(|node| post(node.address(), &path, "100"));
    let mut statuses = Vec::from_iter(join_all(creations).await.iter().map(|it| it.status));
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 409, 409]);
    let read = http1::get(cluster.nodes[0].address(), &format!("/topics/{TOPIC}")).await;
    let text = format!("{read:?}").replace('\\', "");
    assert!(text.contains(r#"{"name":"empty","value":null}"#), "{text}");
}

#[apply(simulated)]
async fn a_conflict_has_the_http_status_409() {
    let (cluster, _) = start().await;
    let path = format!("/topics/{TOPIC}?key=alice&unchanged_since=0:0");
    for (node, status) in cluster.nodes.iter().zip([200, 409, 409]) {
        assert_eq!(post(node.address(), &path, "-30".to_owned()).await.status, status);
    }
}

#[apply(simulated)]
async fn a_retry_finds_its_first_attempt_although_a_limit_refuses_it_now() {
    let (cluster, client) = start().await;
    let large = "x".repeat(2_000);
    let message = |id: &str| ProduceRequest {
        message_id: id.to_owned(),
        ..records(TOPIC, None, std::slice::from_ref(&large))
    };
    let conditional = ProduceRequest { unchanged_since: "0:0".parse().ok(), ..message("first") };
    let write = WriteRequest { records: vec![message("")], ..numbered_write(TOPIC, "relay", 1) };
    client.call(conditional.clone()).await.unwrap();
    assert!(client.call(conditional.clone()).await.unwrap().is_duplicate);
    client.call(write.clone()).await.unwrap();
    let mut alter = AlterTopicRequest { name: TOPIC.into(), ..Default::default() };
    alter.set.insert("max.record.bytes".into(), "1024".into());
    client.call(alter).await.unwrap();
    cluster.settle().await;
    assert!(client.call(write).await.unwrap().is_repeated);
    for node in &cluster.nodes {
        let mut node = LogServiceClient::new(channel(node.address()));
        for retry in [conditional.clone(), message("first")] {
            assert!(node.produce(retry).await.unwrap().into_inner().is_duplicate);
        }
        let refusal = detail_of(&node.produce(message("second")).await.unwrap_err());
        assert_eq!((refusal.reason(), refusal.is_not_stored), (ErrorReason::RecordTooLarge, true));
    }
}

async fn start_compacted() -> (Cluster, Client) {
    let cluster = Cluster::start_with(1, |it| it.compaction.delay = Duration::from_secs(1)).await;
    let client = cluster.client();
    let topic = NewTopic::new(TOPIC).config("cleanup.policy", "compact");
    client.create_topic(topic.config("max.compaction.lag.ms", "1000")).await.unwrap();
    (cluster, client)
}

async fn write_all_keys(client: &Client, key_bytes: usize) {
    for key in 'a'..='z' {
        client.call(records(TOPIC, Some(0), &[key.to_string().repeat(key_bytes)])).await.unwrap();
    }
}

#[apply(simulated)]
async fn an_http_read_fails_if_compaction_replaces_its_unread_records() {
    let (cluster, client) = start_compacted().await;
    write_all_keys(&client, 400_000).await;
    let mut stream = quipu_testing::tls::open(cluster.nodes[0].address()).await.unwrap();
    let request = http1::request("GET", &format!("/topics/{TOPIC}?from=earliest"), "", b"");
    stream.write_all(&request).await.unwrap();
    stream.read_u8().await.unwrap();
    write_all_keys(&client, 400_000).await;
    tokio::time::sleep(Duration::from_secs(15)).await;
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    assert!(text.contains("overtaken"), "{} records", text.matches("append_time").count());
}

#[apply(simulated)]
async fn a_replay_fails_if_compaction_replaces_its_unread_records() {
    let (_cluster, client) = start_compacted().await;
    write_all_keys(&client, 10_000).await;
    let config = ConsumerConfig::new(TOPIC, OffsetSpec::Earliest);
    let mut replay = client.replay(ConsumerConfig { credit_bytes: 64 << 10, ..config });
    replay.next().await.unwrap();
    write_all_keys(&client, 10_000).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let error = loop {
        match replay.next().await {
            Ok(event) => assert!(event.is_some(), "the replay has ended without an error"),
            Err(error) => break error,
        }
    };
    assert!(error.to_string().contains("overtaken"), "{error}");
}

#[apply(simulated)]
async fn a_position_is_stale_after_compaction_has_removed_a_tombstone_behind_it() {
    let (_cluster, client) = start_compacted().await;
    let retention = [("delete.retention.ms".to_owned(), "20000".to_owned())];
    client.alter_topic(TOPIC, retention.into(), Vec::new()).await.unwrap();
    let read = async |position: Option<Position>, count: usize| {
        let config = ConsumerConfig::new(TOPIC, OffsetSpec::Earliest);
        let mut replay = client.replay(ConsumerConfig { position, ..config });
        for _ in 0..count {
            replay.next().await?;
        }
        Ok::<_, Error>(replay.position())
    };
    write_all_keys(&client, 1).await;
    let old = read(None, 26).await.unwrap();
    let tombstone = ProducerRecord { key: Some(b"a"), ..Default::default() };
    client.append(Append::new(TOPIC, &[tombstone])).await.unwrap();
    for _ in 0..30 {
        client.call(records(TOPIC, Some(0), &["z".to_owned()])).await.unwrap();
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
    let stale = read(Some(old), 1).await;
    assert!(matches!(stale, Err(Error::StalePosition(_))), "{stale:?}");
    // This reader is behind the tombstone too, but has never seen its key.
    let new = read(None, 1).await.unwrap();
    read(Some(new.to_string().parse().unwrap()), 1).await.unwrap();
}

/// Deletes the key `z`, and gives compaction the time to remove its tombstone.
async fn delete_last_key(client: &Client) {
    let retention = [("delete.retention.ms".to_owned(), "20000".to_owned())];
    client.alter_topic(TOPIC, retention.into(), Vec::new()).await.unwrap();
    let tombstone = ProducerRecord { key: Some(b"z"), ..Default::default() };
    client.append(Append::new(TOPIC, &[tombstone])).await.unwrap();
    for _ in 0..30 {
        client.call(records(TOPIC, Some(0), &["later".to_owned()])).await.unwrap();
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
}

#[apply(simulated)]
async fn a_tombstone_stays_until_each_group_has_read_it() {
    let (_cluster, client) = start_compacted().await;
    write_all_keys(&client, 1).await;
    quipu_testing::queues::create_group_of(&client, "cache", &[TOPIC]).await;
    let commit = async |next_offset| {
        let offset = OffsetCommit { topic: TOPIC.to_owned(), next_offset, ..Default::default() };
        let request = CommitOffsetsRequest { group: "cache".to_owned(), ..Default::default() };
        client.call(CommitOffsetsRequest { offsets: vec![offset], ..request }).await.unwrap();
    };
    let has_tombstone = async || {
        let mut replay = client.replay(ConsumerConfig::new(TOPIC, OffsetSpec::Offset(26)));
        matches!(replay.next().await.unwrap(), Some(Event::Record(it)) if it.value.is_none())
    };
    delete_last_key(&client).await;
    assert!(has_tombstone().await, "the group has yet to commit");
    commit(26).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(has_tombstone().await);
    let found = client.call(FindProblemsRequest::default()).await.unwrap();
    assert!(format!("{found:?}").contains("until group cache has read them"), "{found:?}");
    commit(27).await;
    quipu_testing::wait_for("its removal", async || !has_tombstone().await).await;
}

#[apply(simulated)]
async fn a_connected_reader_fails_after_compaction_has_removed_a_tombstone_ahead_of_it() {
    let (_cluster, client) = start_compacted().await;
    client.call(records(TOPIC, Some(0), &["z".to_owned()])).await.unwrap();
    write_all_keys(&client, 10_000).await;
    let config = ConsumerConfig::new(TOPIC, OffsetSpec::Earliest);
    let mut reader = client.consumer(ConsumerConfig { credit_bytes: 64 << 10, ..config });
    reader.next().await.unwrap();
    delete_last_key(&client).await;
    let error = loop {
        match reader.next().await {
            Ok(Event::Record(record)) => assert!(record.offset < 27, "{}", record.offset),
            other => break other,
        }
    };
    assert!(matches!(error, Err(Error::StalePosition(_))), "{error:?}");
}
