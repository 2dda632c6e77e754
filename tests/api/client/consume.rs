//! The consumer under faults: no record is lost or duplicated, and gaps are reported.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use quipu::client::{Consumer, ConsumerConfig, Error, Event, Gap, OffsetSpec};
use quipu_testing::fake::{FakeCluster, TOPIC};

fn consumer(fake: &FakeCluster, start: OffsetSpec) -> Consumer {
    let config = ConsumerConfig { credit_bytes: 64 << 10, ..ConsumerConfig::new(TOPIC, start) };
    fake.client().consumer(config)
}

/// Reads events until none arrives for a while.
async fn read_all(consumer: &mut Consumer) -> Vec<Event> {
    let mut events = Vec::new();
    let limit = Duration::from_millis(1500);
    while let Ok(event) = tokio::time::timeout(limit, consumer.next()).await {
        events.push(event.unwrap());
    }
    events
}

fn offsets(events: &[Event], wanted: u32) -> Vec<u64> {
    let offset = |event: &Event| match event {
        Event::Record(record) => (record.partition == wanted).then_some(record.offset),
        Event::Gap(_) => None,
    };
    events.iter().filter_map(offset).collect()
}

/// Returns the requested start offset of each subscription.
fn requested_offsets(fake: &FakeCluster, partition: usize) -> Vec<Option<u64>> {
    let state = fake.state();
    let offset = |start: &quipu::proto::v1::ConsumeAssign| {
        start.position.as_ref()?.offsets.get(&(partition as u32)).copied()
    };
    state.assigns.iter().map(offset).collect()
}

#[tokio::test]
async fn a_broken_subscription_continues_at_the_next_offset() {
    let fake = FakeCluster::start(2).await;
    fake.fill(0, 200);
    fake.fill(1, 100);
    fake.state().disconnects = [3, 0, 7, 1].into();
    let mut consumer = consumer(&fake, OffsetSpec::Earliest);
    let events = read_all(&mut consumer).await;
    assert_eq!(offsets(&events, 0), (0..200).collect::<Vec<_>>());
    assert_eq!(offsets(&events, 1), (0..100).collect::<Vec<_>>());
    let requested = requested_offsets(&fake, 0);
    assert_eq!(requested, [None, Some(30), Some(30), Some(100), Some(110)]);
    assert!(fake.state().assigns[1..].iter().all(|start| !start.topic_id.is_empty()));
    assert_eq!(consumer.next_offset(0), Some(200));
    assert_eq!(consumer.high_watermark(1), Some(100));
}

#[tokio::test]
async fn records_before_the_start_offset_are_skipped() {
    let fake = FakeCluster::start(1).await;
    fake.fill(0, 50);
    let mut consumer = consumer(&fake, OffsetSpec::Offset(17));
    let started: Vec<_> = consumer.start().await.unwrap().collect();
    assert_eq!(started, [(0, 17)]);
    let events = read_all(&mut consumer).await;
    assert_eq!(offsets(&events, 0), (17..50).collect::<Vec<_>>());
    let Event::Record(first) = &events[0] else { panic!("{:?}", events[0]) };
    assert_eq!(first.value.as_deref().unwrap(), format!("{:0100}", 17).as_bytes());
    assert_eq!(first.append_time_ms, 1_700_000_000_000);
}

#[tokio::test]
async fn credit_limits_the_bytes_in_flight() {
    let fake = FakeCluster::start(1).await;
    fake.fill(0, 10_000);
    let mut consumer = consumer(&fake, OffsetSpec::Earliest);
    for _ in 0..5 {
        consumer.next().await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(300)).await;
    let batch_bytes = 1200;
    let in_flight_bytes_max = fake.state().in_flight_bytes_max;
    assert!(in_flight_bytes_max > 32 << 10, "{in_flight_bytes_max} bytes were in flight");
    assert!(
        in_flight_bytes_max < (64 << 10) + batch_bytes,
        "{in_flight_bytes_max} bytes were in flight"
    );
    let events = read_all(&mut consumer).await;
    assert_eq!(offsets(&events, 0), (5..10_000).collect::<Vec<_>>());
    assert!(fake.state().in_flight_bytes_max < (64 << 10) + batch_bytes);
}

#[tokio::test]
async fn deleted_records_are_reported_as_a_gap() {
    let fake = FakeCluster::start(1).await;
    fake.fill(0, 100);
    fake.state().disconnects = [2].into();
    let mut consumer = consumer(&fake, OffsetSpec::Earliest);
    for _ in 0..20 {
        consumer.next().await.unwrap();
    }
    fake.state().partitions[0].log_start_offset = 60;
    let events = read_all(&mut consumer).await;
    let topic = TOPIC.into();
    assert_eq!(
        events[0],
        Event::Gap(Gap {
            topic,
            partition: 0,
            from_offset: 20,
            to_offset: 60,
            is_skip: false,
            follows_lost_records: false
        })
    );
    assert_eq!(offsets(&events, 0), (60..100).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_corrupt_batch_is_reported_and_not_skipped() {
    let fake = FakeCluster::start(1).await;
    fake.fill(0, 30);
    fake.state().partitions[0].batches[1].crc ^= 1;
    let mut consumer = consumer(&fake, OffsetSpec::Earliest);
    for _ in 0..10 {
        consumer.next().await.unwrap();
    }
    let error = consumer.next().await.unwrap_err();
    assert!(matches!(error, Error::CorruptBatch { base_offset: 10, .. }), "{error}");
    fake.state().partitions[0].batches[1].crc ^= 1;
    let Event::Record(record) = consumer.next().await.unwrap() else { panic!("a gap") };
    assert_eq!(record.offset, 10);
}

#[tokio::test]
async fn an_unknown_topic_cannot_be_consumed() {
    let fake = FakeCluster::start(1).await;
    let config = ConsumerConfig::new("unknown", OffsetSpec::Earliest);
    let error = fake.client().consumer(config).next().await.unwrap_err();
    assert!(matches!(error, Error::NotFound(_)), "{error}");
}

#[tokio::test]
async fn cancelled_waits_lose_no_record() {
    let fake = FakeCluster::start(1).await;
    fake.fill(0, 100);
    fake.state().disconnects = [1, 1, 1, 1, 1].into();
    let mut consumer = consumer(&fake, OffsetSpec::Earliest);
    let mut events = Vec::new();
    let deadline = Instant::now() + Duration::from_secs(30);
    while events.len() < 100 && Instant::now() < deadline {
        // Each wait is cancelled immediately, so none lasts long enough to open a subscription.
        match consumer.next().now_or_never() {
            Some(event) => events.push(event.unwrap()),
            None => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    }
    assert_eq!(offsets(&events, 0), (0..100).collect::<Vec<_>>());
}
