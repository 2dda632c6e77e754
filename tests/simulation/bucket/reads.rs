//! Records that are only in the bucket.

use std::time::Duration;

use quipu::client::{ConsumerConfig, Error, Event, NewTopic, OffsetSpec};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records::ProduceResponse;
use quipu::partition::archive::{ObjectName, Summary};
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{
    self as api, AckRequest, CreateGroupRequest, CreateLinkRequest, DescribeBucketRequest,
    FetchRequest, FindProblemsRequest, GroupMode, InitProducerRequest, ReceiveRequest,
    SetBucketRequest,
};
use quipu::types::now_ms;
use quipu_testing::load::TOPIC;
use quipu_testing::tls::origin_access;
use quipu_testing::{http1, kafka, leader, wait_for};
use tokio::time::{sleep, timeout};

use super::store::{Store, URL};
use super::{Site, content, produce, start_cluster};
use crate::cluster::Cluster;
use crate::kafka::transactions::Producer;
use crate::kafka::{connect_to_leader, find_offset, read_all};
use crate::kernel;
use crate::standby::{Pair, diverged, resend};

fn fetch_at(offset: u64) -> FetchRequest {
    FetchRequest { topic: TOPIC.to_owned(), offset, ..FetchRequest::default() }
}

impl Site {
    async fn create_queue(&self) {
        let queue = CreateGroupRequest {
            name: "jobs".to_owned(),
            mode: GroupMode::Queue.into(),
            topics: vec![TOPIC.to_owned()],
            start: Some(OffsetSpec::Earliest.into()),
            ..CreateGroupRequest::default()
        };
        self.client.create_group(queue).await.unwrap();
    }

    /// Finishes the records of the queue. None of them must have failed.
    async fn finish_jobs(&self, mut left: usize) {
        let request =
            ReceiveRequest { group: "jobs".to_owned(), max_records: 7, ..Default::default() };
        while left > 0 {
            let deliveries = self.client.call(request.clone()).await.unwrap().deliveries;
            assert!(deliveries.iter().all(|delivery| delivery.attempt == 1));
            left -= deliveries.len();
            let receipts = deliveries.into_iter().map(|delivery| delivery.receipt).collect();
            self.client.call(AckRequest { receipts }).await.unwrap();
        }
    }

    async fn link(&self, copy: &quipu::client::Client) {
        let (name, topics) = ("hq".to_owned(), vec![TOPIC.to_owned()]);
        let link = CreateLinkRequest {
            name,
            servers: self.cluster.servers(),
            topics,
            access: origin_access(),
            ..Default::default()
        };
        copy.create_link(link).await.unwrap();
    }
}

#[apply(simulated)]
async fn a_record_from_a_fast_clock_does_not_end_a_read_of_the_bucket_early() {
    let site = Site::start(1).await;
    let set_hours_ahead = async |hours: i64| {
        kernel::set_clock_offset(site.cluster.nodes[0].host, hours * 3_600_000);
        sleep(Duration::from_secs(1)).await;
    };
    set_hours_ahead(2).await;
    produce(&site.client, TOPIC, 0..50).await;
    set_hours_ahead(0).await;
    let mut ends = Vec::new();
    for offsets in [50..51, 51..52, 52..150] {
        produce(&site.client, TOPIC, offsets.clone()).await;
        sleep(Duration::from_millis(10)).await;
        ends.push((now_ms(), offsets.end));
    }
    // Now the wrong time no longer lies in the future.
    set_hours_ahead(3).await;
    produce(&site.client, TOPIC, 150..300).await;
    site.wait_for_eviction(250).await;
    for (time_ms, expected) in ends {
        let spec = api::OffsetSpec { spec: Some(Spec::EndTimeMs(time_ms)), ..Default::default() };
        let request =
            api::ListOffsetsRequest { topic: TOPIC.into(), spec: Some(spec), ..Default::default() };
        assert_eq!(site.client.call(request).await.unwrap().offsets[0].offset, expected);
    }
}

#[apply(simulated)]
async fn all_clients_read_from_an_offset_and_from_a_time() {
    let site = Site::start(3).await;
    let mut times = Vec::new();
    for first in (0..300).step_by(50) {
        sleep(Duration::from_millis(10)).await;
        times.push((now_ms(), first));
        produce(&site.client, TOPIC, first..first + 50).await;
    }
    site.wait_for_eviction(250).await;
    let stored = content(&site.client, TOPIC).await;
    assert_eq!((site.earliest().await, stored[&0].len()), (0, 300));
    for (time_ms, offset) in times {
        let found = site.client.list_offsets(TOPIC, Vec::new(), OffsetSpec::TimeMs(time_ms)).await;
        assert_eq!(found.unwrap()[0].offset, offset);
        assert_eq!(site.client.call(fetch_at(offset)).await.unwrap().records[0].offset, offset);
    }
    let addresses = site.cluster.addresses();
    assert_eq!(read_all(&mut connect_to_leader(&addresses).await, 300).await.len(), 300);
    let page =
        http1::get(addresses[1], &format!("/topics/{TOPIC}?from=17&max_records=1")).await.body;
    assert!(page.contains("\"value\":\"17 "), "{page}");

    site.create_queue().await;
    site.finish_jobs(300).await;
    let copy = start_cluster(1).await;
    site.link(&copy.client()).await;
    wait_for("the copy", async || {
        copy.client()
            .list_offsets(TOPIC, Vec::new(), OffsetSpec::Latest)
            .await
            .is_ok_and(|ends| ends[0].offset == 300)
    })
    .await;
    assert_eq!(content(&copy.client(), TOPIC).await, stored);
}

/// The ends of the transactions are in later objects than their batches.
#[apply(simulated)]
async fn readers_and_links_get_exactly_the_committed_transactions() {
    let site = Site::start(1).await;
    let mut copy = start_cluster(1).await;
    site.link(&copy.client()).await;
    let mut producer = Producer::start(&site.cluster.addresses(), 600_000).await;
    for (value, commits) in [("aborted", false), ("committed", true)] {
        producer.write(value).await;
        sleep(Duration::from_secs(3)).await;
        if commits {
            // The copy has the batch, and must get its end from the bucket.
            copy.node(1).kill();
        }
        produce(&site.client, TOPIC, 0..100).await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(producer.end(commits).await, 0);
    }
    produce(&site.client, TOPIC, 0..100).await;
    site.wait_for_eviction(250).await;
    let stored = content(&site.client, TOPIC).await;
    let short: Vec<_> = stored[&0]
        .iter()
        .filter_map(|(.., value)| value.clone())
        .filter(|value| value.len() < 20)
        .collect();
    assert_eq!(short, ["committed"]);
    copy.start_all().await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(content(&copy.client(), TOPIC).await, stored);
}

#[apply(simulated)]
async fn an_unreachable_bucket_resets_no_consumer_fails_no_job_and_takes_no_record() {
    let site = Site::start(3).await;
    produce(&site.client, TOPIC, 0..100).await;
    site.wait_for_eviction(50).await;
    site.create_queue().await;
    site.store.state().failures = 1000;
    sleep(Duration::from_secs(1)).await;
    produce(&site.client, TOPIC, 100..200).await;
    let mut consumer = site.client.consumer(ConsumerConfig::new(TOPIC, OffsetSpec::Earliest));
    let reading = tokio::spawn(async move { consumer.next().await });
    let mut kafka = connect_to_leader(&site.cluster.addresses()).await;
    let receive = || ReceiveRequest { group: "jobs".to_owned(), ..Default::default() };
    for _ in 0..6 {
        let data = kafka::fetch(&mut kafka, TOPIC, 0).await.unwrap();
        assert_eq!((data.error_code, data.records.unwrap_or_default().len()), (0, 0));
        let received = timeout(Duration::from_secs(15), site.client.call(receive())).await;
        assert!(
            !received.is_ok_and(
                |received| received.is_ok_and(|received| !received.deliveries.is_empty())
            )
        );
    }
    assert!(site.cluster.running().all(|node| Site::disk_start(node) <= 100));
    let problems = site.client.call(FindProblemsRequest {}).await.unwrap();
    assert!(format!("{problems:?}").contains("Slow down"), "{problems:?}");
    assert!(site.cluster.nodes[0].metric("quipu_bucket_restore_age_seconds").await.unwrap() > 20.0);

    site.store.state().failures = 0;
    assert!(matches!(reading.await.unwrap().unwrap(), Event::Record(record) if record.offset == 0));
    site.finish_jobs(200).await;
    site.wait_for_eviction(150).await;
    for name in ["requests", "errors", "read_bytes", "written_bytes"] {
        assert!(
            site.cluster.nodes[0].metric(&format!("quipu_bucket_{name}_total")).await.unwrap()
                > 0.0
        );
    }
}

/// A directory that is not mounted looks like an empty bucket.
#[apply(simulated)]
async fn a_bucket_that_was_empty_for_a_while_lacks_no_object_afterwards() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..100).await;
    site.wait_for_eviction(50).await;
    let objects = std::mem::take(&mut site.store.state().objects);
    site.client.call(fetch_at(0)).await.unwrap_err();
    site.store.state().objects.extend(objects);
    site.client.call(fetch_at(0)).await.unwrap();
}

/// The node compares a repeated Kafka batch with the stored one, but only if its disk still has
/// that batch.
#[apply(simulated)]
async fn a_kafka_producer_can_repeat_a_batch_that_is_only_in_an_unreachable_bucket() {
    let site = Site::start(1).await;
    let producer = site.client.call(InitProducerRequest::default()).await.unwrap().producer_id;
    let batch = kafka::batch(&["first".to_owned()], Some((producer.cast_signed(), 0)));
    let request = kafka::produce(TOPIC, batch);
    let send = async || {
        let mut kafka = connect_to_leader(&site.cluster.addresses()).await;
        let response: ProduceResponse = kafka.call(Api::Produce, 9, &request).await.unwrap();
        let stored = &response.responses[0].partition_responses[0];
        assert_eq!((stored.error_code, stored.base_offset), (0, 0));
    };
    send().await;
    produce(&site.client, TOPIC, 1..100).await;
    site.wait_for_eviction(50).await;
    site.store.state().failures = 1000;
    send().await;
}

/// A Kafka response ends at the client's limit, which can be before the end of the records that the
/// node has read for it.
#[apply(simulated)]
async fn a_block_stays_in_memory_until_its_reader_asks_for_the_next_one() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..100).await;
    site.wait_for_eviction(50).await;
    let next = site.client.call(fetch_at(0)).await.unwrap().next_offset;
    site.store.state().failures = 1000;
    assert_eq!(site.client.call(fetch_at(next - 1)).await.unwrap().next_offset, next);
    site.store.state().failures = 0;
    site.client.call(fetch_at(next)).await.unwrap();
    site.store.state().failures = 1000;
    site.client.call(fetch_at(next - 1)).await.unwrap_err();
}

#[apply(simulated)]
async fn a_new_replica_copies_only_the_end_and_reads_the_rest_from_the_bucket() {
    let mut site = Site::start(3).await;
    site.set(TOPIC, "local.retention.bytes", "-2").await;
    produce(&site.client, TOPIC, 0..300).await;
    sleep(Duration::from_secs(10)).await;
    let stored = content(&site.client, TOPIC).await;
    site.cluster.add().config.storage.segment_bytes = 32 << 10;
    site.cluster.start_all().await;
    site.client.move_partition(TOPIC, 0, vec![4]).await.unwrap();
    wait_for("the move", async || leader(&site.client, TOPIC, 0).await == 4).await;
    assert!(Site::disk_start(site.cluster.node(4)) > 250);
    // Retention must not take the start of the disk for the start of the log.
    sleep(Duration::from_secs(10)).await;
    assert_eq!(content(&site.client, TOPIC).await, stored);
}

#[apply(simulated)]
async fn a_missing_or_damaged_object_is_an_error_that_hides_no_other_object() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..200).await;
    site.wait_for_eviction(150).await;
    let objects = site.objects();
    let end_of = |path: &String| path.rsplit('/').next().unwrap()[..20].parse::<u64>().unwrap();
    let [.., first, missing, damaged, _, _] = &objects[..] else { panic!("{objects:?}") };
    site.store.state().objects.remove(missing);
    let mut content = site.store.state().objects[damaged].0.to_vec();
    // A fetch reads one block, and succeeds if only a later block is damaged.
    let name = ObjectName::parse(damaged.rsplit('/').next().unwrap()).unwrap();
    let summary = Summary::parse(&content[..name.summary_bytes as usize]).unwrap();
    let block = summary.range_of(&name, 0);
    content[block.start.midpoint(block.end) as usize] ^= 1;
    site.store.state().objects.get_mut(damaged).unwrap().0 = content.into();
    for (offset, text) in [(end_of(first), "the bucket lacks"), (end_of(missing), "is damaged")] {
        let error = site.client.call(fetch_at(offset)).await.unwrap_err();
        assert!(matches!(error, Error::DataLoss(_)) && error.to_string().contains(text), "{error}");
    }
    let mut kafka = connect_to_leader(&site.cluster.addresses()).await;
    for offset in [end_of(first), end_of(missing)] {
        sleep(Duration::from_secs(40)).await;
        let data = kafka::fetch(&mut kafka, TOPIC, offset.cast_signed()).await.unwrap();
        assert_eq!(data.error_code, 56, "KAFKA_STORAGE_ERROR");
    }
    for offset in [0, end_of(damaged)] {
        site.client.call(fetch_at(offset)).await.unwrap();
    }
}

#[apply(simulated)]
async fn retention_and_the_cleaner_delete_what_has_expired_and_an_idle_log_uploads_nothing() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..300).await;
    site.wait_for_eviction(250).await;
    site.set(TOPIC, "retention.bytes", "100000").await;
    sleep(Duration::from_secs(12)).await;
    let start = site.earliest().await;
    assert!((150..=220).contains(&start), "{start}");
    let before = site.objects();
    sleep(Duration::from_secs(50)).await;
    assert!(before.iter().all(|path| site.objects().contains(path)), "a restore needs them");
    let idle = site.objects();
    sleep(Duration::from_secs(120)).await;
    assert!(
        site.objects().len() + 3 < idle.len()
            && site.objects().iter().all(|path| idle.contains(path))
    );
    assert_eq!(content(&site.client, TOPIC).await[&0].len() as u64, 300 - start);

    site.set(TOPIC, "retention.ms", "1000").await;
    wait_for("retention by time", async || site.earliest().await == 300).await;
    site.client.create_topic(NewTopic::new("other")).await.unwrap();
    site.client.delete_topic("other").await.unwrap();
    sleep(Duration::from_secs(170)).await;
    assert!(site.store.paths("logs").len() <= 2, "{:?}", site.store.paths("logs"));
    assert!(site.store.paths("tails").len() < 100);
}

#[apply(simulated)]
async fn the_records_stay_readable_after_the_uploads_have_ended() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..100).await;
    site.wait_for_eviction(50).await;
    site.client.call(SetBucketRequest { is_paused: true, ..Default::default() }).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let paths = site.store.paths("");
    produce(&site.client, TOPIC, 100..200).await;
    sleep(Duration::from_secs(20)).await;
    assert_eq!(content(&site.client, TOPIC).await[&0].len(), 200);
    assert_eq!(site.store.paths(""), paths);
    site.client.call(SetBucketRequest::default()).await.unwrap();
    site.wait_for_eviction(150).await;

    site.set(TOPIC, "remote.storage.enable", "false").await;
    let described = site.client.call(DescribeBucketRequest { with_details: true }).await.unwrap();
    assert_eq!(described.excluded_topics, [TOPIC]);
    produce(&site.client, TOPIC, 200..300).await;
    sleep(Duration::from_secs(200)).await;
    assert_eq!(content(&site.client, TOPIC).await[&0].len(), 300);
}

#[apply(simulated)]
async fn kafka_tools_learn_which_records_are_on_the_disk() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..100).await;
    site.wait_for_eviction(50).await;
    let mut kafka = connect_to_leader(&site.cluster.addresses()).await;
    // The times -2 and -4 ask for the earliest offset, and for the earliest local one.
    assert_eq!(find_offset(&mut kafka, -2).await.unwrap().offset, 0);
    assert!(find_offset(&mut kafka, -4).await.unwrap().offset >= 50);
}

#[apply(simulated)]
async fn idle_partitions_cause_no_requests() {
    let site = Site::start(1).await;
    let count = async || {
        sleep(Duration::from_secs(10)).await;
        let before = site.store.state().requests;
        sleep(Duration::from_secs(20)).await;
        site.store.state().requests - before
    };
    site.client.call(SetBucketRequest { history_ms: 1 << 40, ..Default::default() }).await.unwrap();
    let with_one = count().await;
    site.client.create_topic(NewTopic::new("many").partitions(100)).await.unwrap();
    // The node lists one chain for each of the ten tails.
    assert!(count().await <= with_one + 10);
}

#[apply(simulated)]
async fn a_former_primary_resends_the_uncopied_records_that_have_left_its_disk() {
    let _store = Store::start().await;
    let mut pair = Pair::join(start_cluster(1).await, Cluster::new(1)).await;
    pair.client().create_topic(NewTopic::new(TOPIC)).await.unwrap();
    produce(&pair.client(), TOPIC, 0..50).await;
    pair.lose(async |primary| {
        let client = primary.client();
        client.call(SetBucketRequest { url: URL.to_owned(), ..Default::default() }).await.unwrap();
        let evicts = [("local.retention.bytes".to_owned(), "0".to_owned())];
        client.alter_topic(TOPIC, evicts.into(), Vec::new()).await.unwrap();
        produce(&client, TOPIC, 50..250).await;
        wait_for("the eviction", async || Site::disk_start(&primary.nodes[0]) > 150).await;
    })
    .await;
    pair.bring_back().await;
    let [topic] = &diverged(&pair.operator()).await[..] else { panic!("one topic has diverged") };
    assert_eq!(topic.records, 200);
    assert_eq!(resend(&pair.operator(), topic, true).await.unwrap(), 200);
    assert_eq!(content(&pair.client(), TOPIC).await[&0].len(), 250);
}

#[apply(simulated)]
async fn objects_that_the_store_refuses_to_return_are_a_problem() {
    let site = Site::start(1).await;
    produce(&site.client, TOPIC, 0..100).await;
    site.wait_for_eviction(50).await;
    site.store.state().is_archived = true;
    wait_for("a problem", async || {
        drop(timeout(Duration::from_secs(2), site.client.call(fetch_at(0))).await);
        let found = site.client.call(FindProblemsRequest::default()).await.unwrap();
        format!("{found:?}").contains("Wrong storage class")
    })
    .await;
}

#[apply(simulated)]
async fn a_late_upload_does_not_replace_a_newer_owner() {
    let site = Site::start(1).await;
    sleep(Duration::from_secs(5)).await;
    let deliver = site.store.hold_upload_of_owner();
    sleep(Duration::from_secs(5)).await;
    let owner = || site.store.state().objects["owner"].0.clone();
    let newer = owner();
    deliver();
    assert_eq!(owner(), newer);
}
