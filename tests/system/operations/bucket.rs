//! Clusters with a bucket in MinIO, a real implementation of S3. `tests/simulation/bucket`
//! has the details and more faults.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use quipu::client::{
    Client, ClientConfig, ConsumerConfig, Event, OffsetSpec, ProducerConfig, ProducerRecord,
};
use quipu::proto::v1::{AckRequest, DescribeBucketRequest, ReceiveRequest};
use quipu::types::now_ms;
use quipu::types::text::time;
use quipu_testing::load::{self, Load, TOPIC};
use quipu_testing::{
    Cluster, Node, Process, Rng, TIMEOUT, block_until, cache_dir, command, copy_directory,
    files_in, free_address, leader, program, wait_for,
};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::disks::Disks;
use crate::programs::{TOOLS, expect_success, shell};

const URL: &str = "s3://acme/prod";
const PASSWORD: &str = "minio-password";
const PARTITIONS: u32 = 2;
const VALUE_BYTES: usize = 100_000;

/// A MinIO server with the bucket `acme`.
struct Minio {
    process: Option<Process>,
    address: SocketAddr,
    dir: TempDir,
}

impl Minio {
    fn new() -> Self {
        let dir = tempfile::tempdir_in(cache_dir("minio")).unwrap();
        fs::create_dir(dir.path().join("acme")).unwrap();
        let mut minio = Self { process: None, address: free_address(), dir };
        minio.start();
        minio
    }

    fn start(&mut self) {
        let path = format!("{TOOLS}/bin:{}", std::env::var("PATH").unwrap());
        let mut server = command("minio");
        server.arg("server").arg(self.dir.path()).args(["--address", &self.address.to_string()]);
        server.envs([("MINIO_ROOT_USER", "quipu"), ("MINIO_ROOT_PASSWORD", PASSWORD)]);
        server.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off"), ("PATH", &path)]);
        self.process = Some(Process::start(server.stdout(Stdio::null()).stderr(Stdio::null())));
        let health = format!("http://{}/minio/health/cluster", self.address);
        let mut check = command("curl");
        check.args(["--silent", "--fail", "--noproxy", "*", &health]);
        block_until("MinIO", || check.status().unwrap().success());
    }

    fn environment(&self) -> [(&'static str, String); 5] {
        [
            ("AWS_ENDPOINT", format!("http://{}", self.address)),
            ("AWS_ALLOW_HTTP", "true".to_owned()),
            ("AWS_ACCESS_KEY_ID", "quipu".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", PASSWORD.to_owned()),
            ("NO_PROXY", "*".to_owned()),
        ]
    }

    fn configure(&self, node: &mut Node) {
        self.environment().into_iter().for_each(|(name, value)| node.set_variable(name, value));
        node.set("--bucket-tail-interval=1s");
    }

    /// Returns the name and the time of the last change of each file in the bucket.
    fn files(&self) -> BTreeMap<String, std::time::SystemTime> {
        let describe = |path: &Path| {
            (path.display().to_string(), path.metadata().unwrap().modified().unwrap())
        };
        files_in(&self.dir.path().join("acme")).iter().map(|path| describe(path)).collect()
    }
}

#[track_caller]
fn expect_refusal(cluster: &Cluster, args: &[&str], text: &str) {
    let output = cluster.try_run(args);
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && printed.contains(text), "quipu {args:?}: {output:?}");
}

/// Waits until the bucket has all that was acknowledged before this call.
async fn wait_for_backup(client: &Client) {
    let time_ms = now_ms();
    wait_for("the backup", async || {
        sleep(Duration::from_millis(500)).await;
        let described = client.call(DescribeBucketRequest { with_details: true }).await;
        described.is_ok_and(|described| described.newest_ms > time_ms)
    })
    .await;
}

/// The values of a large topic. Each one is a piece of the same random text, which compresses
/// badly.
struct Values(Vec<u8>);

impl Values {
    fn new() -> Self {
        let mut rng = Rng::new(1);
        Self((0..2 * VALUE_BYTES).map(|_| b'a' + rng.below(26) as u8).collect())
    }

    fn at(&self, offset: u64) -> &[u8] {
        &self.0[offset as usize..][..VALUE_BYTES]
    }

    /// Stores the values of these offsets in each partition.
    async fn produce(&self, client: &Client, offsets: std::ops::Range<u64>) {
        let producer = client.producer(ProducerConfig::new(TOPIC)).await.unwrap();
        let mut deliveries = Vec::new();
        for offset in offsets {
            for partition in 0..PARTITIONS {
                let record = ProducerRecord { value: Some(self.at(offset)), ..Default::default() };
                deliveries.push((offset, producer.send_to(partition, &record).await.unwrap()));
            }
        }
        for (offset, delivery) in deliveries {
            assert_eq!(delivery.await.unwrap().offset, offset);
        }
    }

    /// Expects the values of these offsets in each partition.
    async fn expect(&self, client: &Client, from: OffsetSpec, offsets: std::ops::Range<u64>) {
        let started = Instant::now();
        let mut consumer = client.consumer(ConsumerConfig::new(TOPIC, from));
        let mut next = [offsets.start; PARTITIONS as usize];
        while next.iter().any(|offset| *offset < offsets.end) {
            let event = timeout(TIMEOUT, consumer.next()).await.unwrap().unwrap();
            if matches!(&event, Event::Gap(gap) if gap.is_skip) {
                continue;
            }
            let Event::Record(record) = event else { panic!("records are missing: {event:?}") };
            assert_eq!(record.offset, next[record.partition as usize]);
            assert!(record.value.unwrap() == self.at(record.offset));
            next[record.partition as usize] += 1;
        }
        println!("read the offsets {offsets:?} in {:?}", started.elapsed());
    }
}

/// Counts the records that kcat and curl read from the offset 0 and from a time.
const COUNT: &str = r#"
for from in beginning "s@$2"; do
    kcat -b "$1" -C -t orders -o "$from" -e -q -X fetch.message.max.bytes=8000000 -f '%S\n' |
        grep -c '^100000$'
done
for from in 0 "$3"; do
    curl --silent --noproxy '*' "http://$1/topics/orders?from=$from" | grep -c '^{"topic"'
done"#;

/// The topic has 2 GB at night, and otherwise 500 MB.
#[tokio::test(flavor = "multi_thread")]
async fn small_disks_keep_a_large_topic_that_all_clients_read_without_tls() {
    let round = if quipu_testing::is_night() { 2_000 } else { 500 };
    let (mut minio, values) = (Minio::new(), Values::new());
    let mut cluster = Cluster::new(3);
    let _disks = Disks::mount(&mut cluster, "size=200m");
    for node in cluster.iter_mut() {
        minio.configure(node);
        node.set("--storage-segment-size=8MiB");
    }
    cluster.start_all().await;
    cluster.run(&["backup", "set", URL]);
    cluster.create_topic(PARTITIONS, 3).await;
    let client = cluster.client();
    let mut last_round_ms = 0;
    for n in 0..5 {
        last_round_ms = now_ms();
        let fail = async {
            sleep(Duration::from_millis(300)).await;
            if n % 2 == 0 {
                let id = leader(&client, TOPIC, n as usize / 2 % 2).await;
                cluster.node(id).kill();
                sleep(Duration::from_secs(2)).await;
                cluster.node(id).start();
            } else {
                minio.process = None;
                sleep(Duration::from_secs(5)).await;
                tokio::task::block_in_place(|| minio.start());
            }
        };
        tokio::join!(values.produce(&client, n * round..(n + 1) * round), fail);
        cluster.wait_until_healthy().await;
    }
    let end = 5 * round;
    values.expect(&client, OffsetSpec::Earliest, 0..end).await;
    // These records push the last round off the disks.
    values.produce(&client, end..end + 800).await;
    let (later, end) = (4 * round, end + 800);
    values.expect(&client, OffsetSpec::TimeMs(last_round_ms), later..end).await;

    let arguments = [cluster.servers().remove(0), last_round_ms.to_string(), time(last_round_ms)];
    let counted = shell("bucket", COUNT, 10 * TIMEOUT, |shell| _ = shell.args(arguments)).await;
    expect_success("kcat and curl", &counted);
    let counts = format!("{}\n{}\n", 2 * end, 2 * (end - later));
    assert_eq!(String::from_utf8_lossy(&counted.stdout), counts.repeat(2));

    for (queue, from, first) in [("all", "earliest", 0), ("later", &time(last_round_ms), later)] {
        cluster.run(&["queue", "create", queue, "--topic", TOPIC, "--from", from]);
        finish_jobs(&client, queue, 2 * (end - first), &values).await;
    }
    let mut copy = Cluster::on_disk(1);
    copy.start_all().await;
    copy.run(&["link", "create", "hq", "--from", &cluster.servers().join(","), "--topics", TOPIC]);
    wait_for("the copy", async || copy.client().describe_topic(TOPIC).await.is_ok()).await;
    values.expect(&copy.client(), OffsetSpec::Earliest, 0..end).await;
}

async fn finish_jobs(client: &Client, queue: &str, mut left: u64, values: &Values) {
    let started = Instant::now();
    while left > 0 {
        let request =
            ReceiveRequest { group: queue.to_owned(), max_records: 100, ..Default::default() };
        let mut receipts = Vec::new();
        for delivery in client.call(request).await.unwrap().deliveries {
            assert!(delivery.record.unwrap().value.unwrap() == values.at(delivery.offset));
            receipts.push(delivery.receipt);
        }
        left -= receipts.len() as u64;
        client.call(AckRequest { receipts }).await.unwrap();
    }
    println!("finished the queue {queue} in {:?}", started.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_lost_under_load_is_restored_without_tls() {
    let minio = Minio::new();
    let mut lost = Cluster::start_with(3, |node| minio.configure(node)).await;
    lost.run(&["backup", "set", URL]);
    lost.create_topic(PARTITIONS, 3).await;
    let mut load = Load::start(&lost.client()).await;
    load.progress(500).await;
    let acknowledged = [0, 1].map(|partition| load.acknowledged(partition));
    wait_for_backup(&lost.client()).await;
    lost.iter_mut().for_each(Node::kill);
    drop(lost);
    let expect_records = async |client: &Client| {
        let read = load::numbers(load::read_all(client).await.values().flatten());
        for (numbers, acknowledged) in read.values().zip(acknowledged) {
            assert!(numbers.iter().copied().eq(0..acknowledged.max(numbers.len() as u64)));
        }
        assert_eq!(read.len(), 2);
    };

    sleep(Duration::from_secs(1)).await;
    let (before, address) = (minio.files(), free_address());
    let mut drill = command(program());
    drill.args(["dev", "--restore", URL, "--port", &address.port().to_string()]);
    let drill = Process::start(drill.envs(minio.environment()).stdout(Stdio::null()));
    let client = Client::new(ClientConfig::new([format!("127.0.0.1:{}", address.port())])).unwrap();
    wait_for("the drill", async || client.describe_topic(TOPIC).await.is_ok()).await;
    expect_records(&client).await;
    client.delete_topic(TOPIC).await.unwrap();

    let new = Cluster::start_with(3, |node| minio.configure(node)).await;
    drop(drill);
    assert_eq!(minio.files(), before);
    new.wait_for_output(&["backup", "restore", URL, "--yes"], "restored 1 topic").await;
    expect_records(&new.client()).await;
    wait_for_backup(&new.client()).await;
    new.run(&["doctor"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_buckets_and_credentials_are_refused_with_advice() {
    let minio = Minio::new();
    let mut cluster = Cluster::new(3);
    cluster.iter_mut().for_each(|node| minio.configure(node));
    cluster.node(3).set_variable("AWS_SECRET_ACCESS_KEY", "wrong");
    cluster.start_all().await;
    for text in ["node 3 cannot use the bucket", "AWS_SECRET_ACCESS_KEY"] {
        expect_refusal(&cluster, &["backup", "set", URL], text);
    }
    expect_refusal(&cluster, &["backup", "set", "s3://other"], "check that the bucket exists");
    expect_refusal(&cluster, &["backup", "set", "acme"], "use s3://BUCKET/PREFIX");
    expect_refusal(&cluster, &["backup", "restore", "s3://acme/test", "--yes"], "check the URL");
    cluster.wait_for_output(&["backup", "status"], "this cluster has no bucket").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_users_of_the_machine_cannot_read_the_records_in_a_directory() {
    let cluster = Cluster::start(1).await;
    let bucket = TempDir::new().unwrap();
    cluster.run(&["backup", "set", &format!("file://{}", bucket.path().display())]);
    for name in ["logs", "tails"] {
        let mode = fs::metadata(bucket.path().join(name)).unwrap().permissions().mode();
        assert_eq!(mode & 0o007, 0, "{name}");
    }
}

/// The snapshots are only seconds old, so they can have the current lease of the bucket.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_from_disk_snapshots_leaves_the_bucket_to_the_original() {
    let minio = Minio::new();
    let mut original = Cluster::start_with(1, |node| minio.configure(node)).await;
    original.run(&["backup", "set", URL]);
    original.create_topic(1, 1).await;
    wait_for_backup(&original.client()).await;
    let mut drill = Cluster::new(1);
    minio.configure(drill.node(1));
    original.node(1).suspend();
    copy_directory(&original.node(1).data_dir, &drill.node(1).data_dir);
    original.node(1).resume();
    drill.start_all().await;
    drill.wait_for_output(&["doctor"], "another copy of this cluster").await;
    expect_refusal(&drill, &["backup", "set", URL], "may still run");
    assert_eq!(drill.node(1).metric("quipu_bucket_written_bytes_total"), Some(0.0));
    wait_for_backup(&original.client()).await;
}
