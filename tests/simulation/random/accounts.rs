//! Concurrent writers withdraw one unit at a time from shared accounts, with conditional appends.
//!
//! Each event lists all withdrawals of its account so far, so compaction loses no information.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quipu::client::{
    Append, Client, Condition, ConsumerConfig, Error, Event, NewTopic, OffsetSpec, Position,
    ProducerRecord,
};
use quipu::proto::v1::{
    CommitOffsetsRequest, CreateGroupRequest, CreateTopicRequest, OffsetCommit, WriteRequest,
};
use quipu_testing::transactions::records;
use quipu_testing::workloads::clients::Shared;
use quipu_testing::workloads::workers::create;
use tokio::time::sleep;

use crate::kernel;

const TOPIC: &str = "accounts";
/// Each account with its initial balance. One of them runs out of funds.
const ACCOUNTS: [(&str, usize); 2] = [("alice", 1_000), ("bob", 8)];
const WRITERS: usize = 3;

pub async fn run(shared: Arc<Shared>, end: Instant) {
    let client = shared.client();
    let is_compacted = kernel::rng().chance(500);
    let mut topic = CreateTopicRequest::from(NewTopic::new(TOPIC).partitions(1));
    if is_compacted {
        let config = [("cleanup.policy", "compact"), ("max.compaction.lag.ms", "1")];
        topic.config.extend(config.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }
    create(async || client.create_topic(topic.clone()).await.map(drop)).await.unwrap();
    let accounts = ACCOUNTS.map(async |(account, funds)| {
        let writers =
            (0..WRITERS).map(|writer| withdraw(shared.client(), writer, account, funds, end));
        let outcomes = join_all(writers).await.concat();
        let (events, _) = read(&client, account).await;
        for pair in events.windows(2) {
            let added = pair[1].strip_prefix(&*pair[0]).map_or(0, <[_]>::len);
            assert!(
                added == 1 || (is_compacted && added > 1),
                "a stale or repeated event: {pair:?}"
            );
        }
        assert!(outcomes.iter().filter(|(_, is_paid)| *is_paid).count() <= funds, "an overdraft");
        let ledger = events.last().expect("a withdrawal has succeeded");
        for (id, is_paid) in outcomes {
            assert_eq!(ledger.contains(&id), is_paid, "{id} in {ledger:?}");
        }
    });
    tokio::join!(join_all(accounts), write_transactions(&client, end));
}

/// Returns the id of each attempt with a known outcome, and whether it has succeeded.
async fn withdraw(
    client: Client,
    writer: usize,
    account: &'static str,
    funds: usize,
    end: Instant,
) -> Vec<(String, bool)> {
    let mut outcomes = Vec::new();
    for attempt in 0.. {
        let (mut events, position) = read(&client, account).await;
        let mut ledger = events.pop().unwrap_or_default();
        if ledger.len() >= funds || (Instant::now() > end && !ledger.is_empty()) {
            break;
        }
        // Without a pause, the writers race for the uncommitted end of the log.
        let pause_ms = if kernel::rng().chance(500) { 0 } else { kernel::rng().below(600) };
        sleep(Duration::from_millis(pause_ms)).await;
        let id = format!("{writer}.{attempt}");
        ledger.push(id.clone());
        let value = ledger.join(" ");
        let event = ProducerRecord {
            key: Some(account.as_bytes()),
            value: Some(value.as_bytes()),
            ..ProducerRecord::default()
        };
        let condition = Some(Condition::UnchangedSince(&position));
        match client.append(Append { condition, ..Append::new(TOPIC, &[event]) }).await {
            Err(Error::OutcomeUnknown(_)) => {}
            outcome => outcomes.push((id, outcome.is_ok())),
        }
    }
    outcomes
}

/// Returns the withdrawals that each event of an account lists.
async fn read(client: &Client, account: &'static str) -> (Vec<Vec<String>>, Position) {
    let config = ConsumerConfig::new(TOPIC, OffsetSpec::Earliest);
    let config = ConsumerConfig { key: Some(account.into()), ..config };
    let mut replay = client.replay(config.clone());
    let mut events = Vec::new();
    loop {
        match replay.next().await {
            Ok(Some(Event::Record(event))) => {
                let value = String::from_utf8(event.value.unwrap().into()).unwrap();
                events.push(value.split(' ').map(str::to_owned).collect());
            }
            Ok(None) => return (events, replay.position()),
            Err(error) if error.is_retriable() => {}
            Err(error) if error.to_string().contains("has overtaken this read") => {
                events.clear();
                replay = client.replay(config.clone());
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Commits records of other keys, some large enough for a long scan. Aborts records of an account.
async fn write_transactions(client: &Client, end: Instant) {
    let group = CreateGroupRequest {
        name: TOPIC.to_owned(),
        topics: vec![TOPIC.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    create(async || client.create_group(group.clone()).await.map(drop)).await.unwrap();
    let mut rng = kernel::rng();
    while Instant::now() < end {
        let mut write = WriteRequest::default();
        let is_aborted = rng.chance(400);
        let values = if is_aborted {
            let beyond_end = OffsetCommit {
                topic: TOPIC.to_owned(),
                next_offset: 1 << 30,
                ..Default::default()
            };
            write.offsets.push(CommitOffsetsRequest {
                group: TOPIC.to_owned(),
                offsets: vec![beyond_end],
                ..Default::default()
            });
            vec!["alice".to_owned()]
        } else {
            vec!["x".repeat(10_000); if rng.chance(200) { 15 } else { 1 }]
        };
        write.records.push(records(TOPIC, Some(0), &values));
        assert!(client.call(write).await.is_err() || !is_aborted);
        sleep(Duration::from_millis(rng.below(1_500))).await;
    }
}
