//! Deleted records leave all files within `storage.erasure_deadline`.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::time::Duration;

use prost::Message as _;
use quipu::client::{Client, NewTopic, OffsetSpec};
use quipu::config::ServerConfig;
use quipu::proto::v1::{self as api, FindProblemsRequest, SetBucketRequest};
use quipu::storage::fs::{Fs as _, OpenMode, read_exact_at};
use quipu_testing::queues::{QUEUE, reject_one, with_own_topic};
use quipu_testing::transactions::records;
use quipu_testing::wait_for;
use tokio::time::sleep;

use crate::bucket::store::{Store, URL};
use crate::bucket::{self, content, produce, restore_as_drill, wait_for_backup};
use crate::cluster::Cluster;
use crate::node::Node;
use crate::standby::Pair;

const DEADLINE: Duration = Duration::from_secs(64);
const HISTORY: Duration = Duration::from_secs(60);
/// The time by which the cleaner of the bucket stays behind this history.
const CLEANER_DELAY: Duration = Duration::from_secs(100);
/// The start of each deleted value. The name of its topic and a dot follow.
const MARKER: &str = "erased-from-";
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// The kind of each file that has a marker, with the topic of that marker.
type Found = BTreeSet<(String, String)>;

fn configure(config: &mut ServerConfig) {
    bucket::configure(config);
    config.limits.erasure.0 = DEADLINE;
    config.storage.segment_bytes = 16 << 10;
    config.retention_interval = Duration::from_secs(2);
    config.compaction.delay = Duration::from_secs(5);
}

async fn set_bucket(client: &Client) {
    let history_ms = HISTORY.as_millis() as u64;
    let request = SetBucketRequest { url: URL.to_owned(), history_ms, ..Default::default() };
    client.call(request).await.unwrap();
}

async fn put(client: &Client, topic: &str, key: &str, value: Option<Vec<u8>>) {
    let key = Some(key.to_owned().into());
    let record = api::LogRecord { key, value: value.map(Into::into), ..Default::default() };
    let batch = api::RecordBatch { records: vec![record], ..Default::default() };
    let batch = batch.encode_to_vec().into();
    client.call(api::ProduceRequest { batch, ..records(topic, Some(0), &[]) }).await.unwrap();
}

/// Stores the marker of a topic after some bytes that cannot be compressed.
async fn put_marker(client: &Client, topic: &str, random_bytes: usize) {
    let mut rng = crate::kernel::rng();
    let mut value: Vec<u8> = (0..random_bytes).map(|_| rng.below(256) as u8).collect();
    value.extend(format!("{MARKER}{topic}.").bytes());
    put(client, topic, "customer", Some(value)).await;
}

async fn log_start(client: &Client, topic: &str) -> u64 {
    client.list_offsets(topic, vec![0], OffsetSpec::Earliest).await.unwrap()[0].offset
}

/// Returns the topics whose markers are in some bytes, or in a compressed batch among them.
fn markers(bytes: &[u8]) -> BTreeSet<String> {
    let mut topics = BTreeSet::new();
    for (at, byte) in bytes.iter().enumerate() {
        if *byte == ZSTD_MAGIC[0] && bytes[at..].starts_with(&ZSTD_MAGIC) {
            let mut plain = Vec::new();
            let mut frame = zstd::Decoder::new(&bytes[at..]).unwrap().single_frame();
            // The start of a frame whose rest was overwritten counts, too.
            let _ = frame.read_to_end(&mut plain);
            topics.extend(markers(&plain).into_iter().map(|topic| topic + " in zstd"));
        } else if *byte == b'e' && bytes[at..].starts_with(MARKER.as_bytes()) {
            let name = bytes[at + MARKER.len()..].iter().take_while(|it| it.is_ascii_lowercase());
            topics.insert(name.map(|byte| char::from(*byte)).collect());
        }
    }
    topics
}

fn search_node(node: &Node) -> Found {
    search_files(node, |_| true)
}

/// Searches some kinds of files of a node. The kind of a segment is the name of its topic.
fn search_files(node: &Node, is_wanted: impl Fn(&str) -> bool) -> Found {
    let state = node.engine().state();
    let mut found = Found::new();
    for path in node.disk.files.paths() {
        let name = path.display().to_string();
        let topic = state.topics().find(|topic| name.contains(&topic.log_id(0).to_string()));
        let kind = match topic {
            Some(_) if name.contains("/compacted-") => "compacted file",
            Some(topic) => &topic.name,
            None => name.split('/').nth(3).unwrap(),
        };
        if !is_wanted(kind) {
            continue;
        }
        let Ok(file) = node.disk.files.open(&path, OpenMode::Read) else { continue };
        let mut bytes = vec![0; file.length().unwrap() as usize];
        read_exact_at(&*file, &mut bytes, 0).unwrap();
        found.extend(markers(&bytes).into_iter().map(|topic| (kind.to_owned(), topic)));
    }
    found
}

fn search_bucket(store: &Store) -> Found {
    let mut found = Found::new();
    for (path, (bytes, _)) in &store.state().objects {
        let kind = path.split('/').next().unwrap();
        found.extend(markers(bytes).into_iter().map(|topic| (kind.to_owned(), topic)));
    }
    found
}

fn has(found: &Found, kind: &str, topic: &str) -> bool {
    found.contains(&(kind.to_owned(), topic.to_owned()))
}

/// Returns the nodes of the primary, and then that of the standby.
fn nodes(pair: &Pair) -> impl Iterator<Item = &Node> {
    pair.clusters.iter().flat_map(|cluster| &cluster.nodes)
}

/// Repeats `write` until each node has had the marker of a topic in a kind of file. A round of
/// erasure can remove it at any time.
async fn see_on_nodes(pair: &Pair, kind: &str, topic: &str, mut write: impl AsyncFnMut()) {
    let mut lacking: Vec<_> = nodes(pair).collect();
    wait_for(&format!("the marker of {topic} in {kind}"), async || {
        write().await;
        for _ in 0..10 {
            sleep(Duration::from_millis(300)).await;
            lacking.retain(|node| !has(&search_files(node, |it| it == kind), kind, topic));
            if lacking.is_empty() {
                return Ok(());
            }
        }
        Err(lacking.iter().map(|node| (node.host, search_node(node))).collect::<Vec<_>>())
    })
    .await;
}

/// Fills segments with markers and deletes them, until `kept` has reused their files.
async fn reuse_files(pair: &Pair, client: &Client) {
    let fill_and_delete = async || {
        for _ in 0..40 {
            put_marker(client, "bulk", 1_500).await;
        }
        client.delete_all_records("bulk").await.unwrap();
    };
    see_on_nodes(pair, "spare", "bulk", fill_and_delete).await;
    let reuse = async || {
        fill_and_delete().await;
        sleep(Duration::from_secs(3)).await;
        produce(client, "kept", 0..16).await;
    };
    see_on_nodes(pair, "kept", "bulk", reuse).await;
}

#[apply(simulated)]
#[ignore = "takes minutes"]
async fn deleted_records_leave_three_nodes_a_standby_and_the_bucket() {
    let store = Store::start().await;
    let mut standby = Cluster::new(1);
    configure(&mut standby.node(1).config);
    let mut pair = Pair::join(Cluster::start_with(3, configure).await, standby).await;
    let client = pair.primary().client();
    set_bucket(&client).await;
    let topic = |name| NewTopic::new(name).partitions(1);
    for topic in [
        topic("kept"),
        topic("bulk"),
        topic("dropped"),
        topic("packed"),
        topic("expired"),
        topic("keys").config("cleanup.policy", "compact"),
        topic("trimmed").config("cleanup.policy", "compact,delete"),
        topic("emptied").config("cleanup.policy", "compact,delete"),
    ] {
        client.create_topic(topic).await.unwrap();
    }
    client.create_group(with_own_topic(QUEUE)).await.unwrap();
    let compacted = ["keys", "trimmed", "emptied"];
    for topic in compacted.into_iter().chain(["expired", QUEUE]) {
        put_marker(&client, topic, 0).await;
    }
    for topic in compacted {
        put(&client, topic, "other", Some(b"stays".to_vec())).await;
    }
    reject_one(&client).await;
    let text: String = (0..200).map(|n| format!("order {n} is {MARKER}packed.")).collect();
    put(&client, "packed", "customer", Some(text.into())).await;

    // The search must be able to find a marker in each kind of file.
    see_on_nodes(&pair, "redo", "dropped", async || put_marker(&client, "dropped", 0).await).await;
    see_on_nodes(&pair, "packed", "packed in zstd", async || {}).await;
    see_on_nodes(&pair, "expired", "expired", async || {}).await;
    for topic in compacted {
        see_on_nodes(&pair, "compacted file", topic, async || {}).await;
    }
    wait_for("the queue's copy", async || log_start(&client, QUEUE).await == 1).await;
    reuse_files(&pair, &client).await;
    see_on_nodes(&pair, QUEUE, QUEUE, async || {}).await;
    let uploaded = search_bucket(&store);
    assert!(uploaded.iter().any(|(kind, _)| kind == "tails"), "{uploaded:?}");
    assert!(has(&uploaded, "logs", "packed in zstd"), "{uploaded:?}");
    let keys = pair.primary().node(1).engine().state().topic_named("keys").unwrap().log_id(0);
    wait_for("compacted records in the bucket", async || {
        let leader = quipu_testing::leader(&client, "keys", 0).await;
        let replica = pair.primary().node(leader).engine().replica(keys).unwrap();
        replica.archive().await.unwrap().unwrap().base.is_some()
    })
    .await;

    put(&client, "keys", "customer", None).await;
    client.delete_records("trimmed", 0, 1).await.unwrap();
    client.delete_all_records("emptied").await.unwrap();
    client.delete_all_records("packed").await.unwrap();
    client.delete_topic("dropped").await.unwrap();
    let limit = [("retention.ms".to_owned(), "1s".to_owned())].into();
    client.alter_topic("expired", limit, Vec::new()).await.unwrap();
    let filter = Some(api::FailedRecordFilter { group: QUEUE.to_owned(), ..Default::default() });
    client.call(api::DropRecordsRequest { filter, ..Default::default() }).await.unwrap();
    let deleted = tokio::time::Instant::now();
    pair.primary().node(2).cut_power();
    pair.primary().start_all().await;

    tokio::time::sleep_until(deleted + DEADLINE).await;
    for node in nodes(&pair) {
        assert_eq!(search_node(node), Found::new(), "on {}", node.host);
    }
    sleep(HISTORY + CLEANER_DELAY).await;
    assert_eq!(search_bucket(&store), Found::new());

    wait_for_backup(&client).await;
    let restored = restore_as_drill(0).await;
    for topic in ["kept", "keys", "trimmed", "emptied"] {
        let stored = content(&client, topic).await;
        assert_eq!(stored.is_empty(), topic == "emptied", "{topic}");
        assert_eq!(content(&restored.client(), topic).await, stored, "{topic}");
    }
}

#[apply(simulated)]
async fn the_doctor_reports_deleted_records_that_stay() {
    let store = Store::start().await;
    let mut cluster = Cluster::start_with(1, configure).await;
    let client = cluster.client();
    set_bucket(&client).await;
    client.create_topic(NewTopic::new("orders").partitions(1)).await.unwrap();
    wait_for_backup(&client).await;
    store.state().failures = 1_000;
    put_marker(&client, "orders", 0).await;
    client.delete_all_records("orders").await.unwrap();
    let disk = cluster.node(1).disk.clone();
    disk.create_dir_all("/data/1/quarantine/old".as_ref()).unwrap();
    let findings = async || {
        let found = client.call(FindProblemsRequest {}).await.unwrap().findings;
        let of_erasure = found.into_iter().filter(|it| it.what.contains("the task erasure"));
        of_erasure.map(|it| it.what).collect::<Vec<_>>().join("\n")
    };
    sleep(DEADLINE).await;
    wait_for("the findings", async || {
        let found = findings().await;
        found.contains("waits for its upload") && found.contains("in quarantine")
    })
    .await;
    assert!(has(&search_node(cluster.node(1)), "orders", "orders"));

    store.state().failures = 0;
    disk.remove_dir("/data/1/quarantine/old".as_ref()).unwrap();
    sleep(DEADLINE).await;
    assert_eq!(findings().await, "");
    assert_eq!(search_node(cluster.node(1)), Found::new());

    client.call(SetBucketRequest { is_paused: true, ..Default::default() }).await.unwrap();
    sleep(DEADLINE).await;
    wait_for("the finding", async || findings().await.contains("uploads are off")).await;
}

#[apply(simulated)]
async fn the_doctor_reports_deleted_records_in_a_segment_that_stays() {
    let cluster = Cluster::start_with(1, configure).await;
    let client = cluster.client();
    client.create_topic(NewTopic::new("orders").partitions(1)).await.unwrap();
    put_marker(&client, "orders", 0).await;
    put(&client, "orders", "other", Some(b"kept".to_vec())).await;
    client.delete_records("orders", 0, 1).await.unwrap();
    let findings = async || {
        let found = client.call(FindProblemsRequest {}).await.unwrap().findings;
        found.into_iter().map(|it| it.what).collect::<Vec<_>>().join("\n")
    };
    sleep(DEADLINE).await;
    assert!(has(&search_node(&cluster.nodes[0]), "orders", "orders"));
    wait_for("the finding", async || findings().await.contains("those before offset 2")).await;

    client.delete_records("orders", 0, 2).await.unwrap();
    sleep(DEADLINE).await;
    assert!(!findings().await.contains("erasure"));
    assert_eq!(search_node(&cluster.nodes[0]), Found::new());
}
