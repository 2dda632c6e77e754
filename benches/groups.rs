//! The cost of idle consumer groups: a thousand groups with ten members each, on one node.
//!
//! Run it with `cargo bench -p quipu-benches --bench groups`. The members send only heartbeats. The
//! bench measures the processor time of the server after all members have their partitions.

use std::fs;
use std::time::{Duration, Instant};

use quipu::proto::v1::consume_request::Message as Request;
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{
    ConsumeJoin, ConsumeRequest, CreateGroupRequest, CreateTopicRequest, DescribeGroupRequest,
    GroupMember, LogBoundary, OffsetSpec,
};
use quipu_testing::stubs::{GroupServiceClient, LogServiceClient, TopicServiceClient};
use quipu_testing::{Addresses, Node};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

const GROUPS: usize = 1_000;
const MEMBERS: usize = 10;
/// Number of streams on one connection.
const STREAMS: usize = 100;
const PARTITIONS: u32 = 10;
const MEASURED: Duration = Duration::from_secs(30);
/// The session timeout. The members send heartbeats as often as the server requires.
const SESSION: Duration = Duration::from_secs(60);
const HEARTBEAT: Duration = Duration::from_secs(20);

/// Returns the processor time so far. `/proc/PID/stat` counts in clock ticks, which is too much for
/// threads that the same clock wakes. The scheduler's statistics are exact.
fn processor_time(node: &Node) -> Duration {
    let tasks = fs::read_dir(format!("/proc/{}/task", node.process().0.id()));
    let of_task = |task: std::io::Result<fs::DirEntry>| {
        let path = task.expect("the process runs").path().join("schedstat");
        // A thread may end in the meantime.
        let stat = fs::read_to_string(path).unwrap_or_default();
        let nanos = stat.split_whitespace().next();
        nanos.map_or(0, |nanos| nanos.parse::<u64>().expect("the kernel writes numbers"))
    };
    Duration::from_nanos(tasks.expect("the process runs").map(of_task).sum())
}

fn resident_bytes(node: &Node) -> u64 {
    let statm = fs::read_to_string(format!("/proc/{}/statm", node.process().0.id()));
    let statm = statm.expect("the process runs");
    let pages = statm.split_whitespace().nth(1).expect("the kernel writes it");
    4096 * pages.parse::<u64>().expect("a number")
}

async fn connect(node: &Node) -> Channel {
    let address = node.addresses.clients;
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    endpoint.connect().await.expect("the server listens")
}

/// Joins a group and stays until the process ends.
async fn stay(channel: Channel, group: String) {
    let (requests, queue) = mpsc::channel(4);
    let join = ConsumeJoin { group, credit_bytes: 64 << 10, ..ConsumeJoin::default() };
    requests.send(request(Request::Join(join))).await.expect("the queue is there");
    let mut client = LogServiceClient::new(channel);
    let answers = client.consume(ReceiverStream::new(queue)).await.expect("a member can join");
    let mut answers = answers.into_inner();
    while answers.message().await.expect("the stream continues").is_some() {}
    drop(requests);
}

/// Waits until each member of a group has its partition.
async fn wait_for_partitions(groups: &mut GroupServiceClient<Channel>, group: String) {
    loop {
        let request = DescribeGroupRequest { group: group.clone(), ..Default::default() };
        let found = groups.describe_group(request).await.expect("the group exists").into_inner();
        let found = found.group.expect("the group is described");
        let has_one = |member: &GroupMember| member.partition_count == 1;
        if found.members.len() == MEMBERS && found.members.iter().all(has_one) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn request(message: Request) -> ConsumeRequest {
    ConsumeRequest { message: Some(message) }
}

/// Returns the share of a core that the server uses from now on.
async fn load(node: &Node) -> f64 {
    let before = processor_time(node);
    let began = Instant::now();
    tokio::time::sleep(MEASURED).await;
    (processor_time(node) - before).as_secs_f64() / began.elapsed().as_secs_f64()
}

async fn run(node: &Node) {
    tokio::time::sleep(Duration::from_secs(2)).await;
    let alone = load(node).await;
    let channel = connect(node).await;
    let topic = CreateTopicRequest {
        name: "idle".to_owned(),
        partition_count: PARTITIONS,
        ..CreateTopicRequest::default()
    };
    TopicServiceClient::new(channel.clone())
        .create_topic(topic)
        .await
        .expect("a topic can be created");
    let mut groups = GroupServiceClient::new(channel);
    let began = Instant::now();
    let mut channels = Vec::new();
    for n in 0..GROUPS {
        let group = CreateGroupRequest {
            name: format!("g{n}"),
            topics: vec!["idle".to_owned()],
            start: Some(OffsetSpec {
                spec: Some(Spec::Boundary(LogBoundary::Earliest.into())),
                ..Default::default()
            }),
            session_timeout_ms: SESSION.as_millis() as u32,
            ..CreateGroupRequest::default()
        };
        groups.create_group(group).await.expect("a group can be created");
        for member in 0..MEMBERS {
            let connection = (n * MEMBERS + member) / STREAMS;
            if connection == channels.len() {
                channels.push(connect(node).await);
            }
            tokio::spawn(stay(channels[connection].clone(), format!("g{n}")));
        }
    }
    for n in 0..GROUPS {
        wait_for_partitions(&mut groups, format!("g{n}")).await;
    }
    println!("{GROUPS} groups of {MEMBERS} members settled in {:.1?}", began.elapsed());
    tokio::time::sleep(HEARTBEAT).await;
    let used = load(node).await;
    let megabytes = resident_bytes(node) / (1 << 20);
    let alone = alone * 100.0;
    let used = used * 100.0;
    let groups = used - alone;
    println!(
        "idle: {used:.1} % of a core, {alone:.1} % of it without groups: {groups:.1} % for them"
    );
    println!("{megabytes} MiB resident");
}

fn main() {
    let dir = tempfile::tempdir().expect("a directory can be created");
    let mut node = Node::with_defaults(1, &dir.path().join("data"), Addresses::free());
    node.program = quipu_benches::processes::program();
    node.start();
    node.wait_until_ready();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.expect("a runtime starts").block_on(run(&node));
}
