//! Members that set no credit, and only process and commit one message after the other.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use quipu::batch::{BatchBuilder, Codec, Limits, Record};
use quipu::client::{Client, Error, OffsetSpec};
use quipu::proto::v1::{
    AssignmentCommit, CommitOffsetsRequest, ConsumeCommit, ConsumeData, ConsumeJoin,
    ConsumeRequest, ConsumeResponse, CreateGroupRequest, DeleteRecordsRequest, FindProblemsRequest,
    OffsetCommit, ProduceRequest, ResetOffsetsRequest, WriteRequest,
};
use quipu_testing::members::{GROUP, Member, Request, Response, TOPIC, WorkLog, group, reason};
use quipu_testing::stubs::LogServiceClient;
use quipu_testing::tls::channel;
use quipu_testing::wait_for;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::create_topic;
use crate::cluster::Cluster;
use crate::kernel;

/// Stores one compressed batch.
pub async fn store_batch(
    client: &Client,
    topic: &str,
    partition: u32,
    records: u64,
) -> Result<(), Error> {
    let mut builder = BatchBuilder::new(Limits::default());
    for number in 0..records {
        let value = format!("order {number}");
        builder.append(&Record { value: Some(value.as_bytes()), ..Record::default() }).unwrap();
    }
    let batch = builder.build(Codec::Lz4).unwrap();
    let request = ProduceRequest {
        topic: topic.to_owned(),
        partition: Some(partition),
        batch,
        ..Default::default()
    };
    client.call(request).await.map(drop)
}

/// Starts a cluster whose group has a session timeout of 3 s, and a backlog in each partition.
async fn with_backlog(partitions: u32, records: u64) -> Cluster {
    let cluster = Cluster::start(3).await;
    create_topic(&cluster, TOPIC, partitions).await;
    let client = cluster.client();
    client.create_group(group()).await.unwrap();
    for partition in 0..partitions {
        store_batch(&client, TOPIC, partition, records).await.unwrap();
    }
    cluster
}

fn join() -> ConsumeJoin {
    ConsumeJoin { group: GROUP.to_owned(), ..ConsumeJoin::default() }
}

async fn committed(client: &Client) -> Vec<u64> {
    let offsets = client.fetch_offsets(GROUP, Vec::new()).await.unwrap();
    offsets.iter().map(|offset| offset.next_offset).collect()
}

/// Lets a second member join a backlog, and the first member leave. The times are simulated, so
/// they are exact.
async fn hand_over(per_record: Duration) {
    let cluster = with_backlog(2, 20_000).await;
    let log = WorkLog::default();
    let stopped = Cell::new(0);
    let member = async |n: usize| {
        let channel = channel(cluster.nodes[n].address());
        log.consume(channel, &mut join(), per_record, || stopped.get() > n).await.unwrap();
    };
    let count = |stream| log.work().iter().filter(|work| work.stream == stream).count();
    let second = async {
        sleep(Duration::from_secs(3) + 2 * per_record).await;
        let progress: u64 = committed(&cluster.client()).await.iter().sum();
        assert!(progress > 0, "the first member has committed nothing");
        let joined_at = Instant::now();
        let watch = async {
            while count(1) == 0 {
                sleep(Duration::from_millis(100)).await;
            }
            let first = log.work().into_iter().find(|work| work.stream == 1).unwrap();
            let waited = first.began - joined_at;
            assert!(
                waited < Duration::from_secs(3) + per_record,
                "the second member waits {waited:?}"
            );
            stopped.set(1);
            sleep(Duration::from_secs(3) + 2 * per_record).await;
            stopped.set(2);
        };
        tokio::join!(member(1), watch);
    };
    tokio::join!(member(0), second);
    log.check();
    let progress: u64 = committed(&cluster.client()).await.iter().sum();
    assert_eq!(progress, log.work().len() as u64, "exactly the processed records are committed");
}

#[apply(simulated)]
async fn a_second_member_takes_over_a_backlog_at_1_ms_for_each_record() {
    hand_over(Duration::from_millis(1)).await;
}

#[apply(simulated)]
async fn a_second_member_takes_over_a_backlog_at_70_ms_for_each_record() {
    hand_over(Duration::from_millis(70)).await;
}

/// One record takes longer than the session timeout.
#[apply(simulated)]
async fn a_second_member_takes_over_a_backlog_at_5_s_for_each_record() {
    hand_over(Duration::from_secs(5)).await;
}

#[apply(simulated)]
async fn a_slow_member_gets_records_of_all_its_partitions_in_turn() {
    let cluster = with_backlog(4, 1_000).await;
    let log = WorkLog::default();
    let end = Instant::now() + Duration::from_secs(10);
    let channel = channel(cluster.nodes[0].address());
    log.consume(channel, &mut join(), Duration::from_millis(70), || Instant::now() > end)
        .await
        .unwrap();
    log.check();
    let partitions: BTreeSet<_> = log.work().iter().map(|work| work.partition).collect();
    assert_eq!(partitions.len(), 4);
}

#[apply(simulated)]
async fn a_node_that_is_cut_off_ends_the_stream_of_an_idle_member() {
    let cluster = with_backlog(1, 1).await;
    let log = WorkLog::default();
    let mut join = join();
    let channel = channel(cluster.nodes[0].address());
    let member = log.consume(channel, &mut join, Duration::ZERO, || false);
    let cut = async {
        sleep(Duration::from_secs(5)).await;
        for other in &cluster.nodes[1..] {
            kernel::network(|network| network.cut(other.host, cluster.nodes[0].host));
        }
    };
    let (ended, ()) = tokio::join!(timeout(Duration::from_secs(30), member), cut);
    assert_eq!(ended.expect("the stream ends").unwrap_err().code(), Code::Unavailable);
}

#[apply(simulated)]
async fn a_planned_stop_of_a_node_repeats_no_record() {
    let mut cluster = with_backlog(2, 1_000).await;
    let log = WorkLog::default();
    let channels = [0, 1].map(|n| channel(cluster.nodes[n].address()));
    let end = Instant::now() + Duration::from_secs(12);
    let member = async {
        let mut join = join();
        let [first, second] = channels;
        let pause = Duration::from_millis(70);
        let ended = log.consume(first, &mut join, pause, || false).await.unwrap_err();
        assert_eq!(reason(&ended), "NODE_DRAINING");
        log.consume(second, &mut join, pause, || Instant::now() > end).await.unwrap();
    };
    let stop = async {
        sleep(Duration::from_secs(4)).await;
        cluster.node(1).stop().await;
    };
    tokio::join!(member, stop);
    let work = log.work();
    let records: BTreeSet<_> = work.iter().map(|work| (work.partition, work.offset)).collect();
    assert!(work.last().unwrap().stream == 1 && records.len() == work.len());
}

/// A stream of a member without credit.
struct Stream {
    requests: mpsc::Sender<ConsumeRequest>,
    responses: Streaming<ConsumeResponse>,
    member_id: String,
    generation: u64,
}

impl Stream {
    async fn open(node: SocketAddr, join: ConsumeJoin) -> Self {
        let (requests, queue) = mpsc::channel(8);
        requests.send(ConsumeRequest { message: Some(Request::Join(join)) }).await.unwrap();
        let opened = LogServiceClient::new(channel(node)).consume(ReceiverStream::new(queue)).await;
        let responses = opened.unwrap().into_inner();
        Self { requests, responses, member_id: String::new(), generation: 0 }
    }

    async fn next_data(&mut self) -> Result<ConsumeData, Status> {
        loop {
            match self.responses.message().await?.unwrap().message.unwrap() {
                Response::Joined(joined) => self.member_id = joined.member_id,
                Response::Assigned(assigned) => {
                    self.generation = assigned.assignments[0].generation;
                }
                Response::Data(data) => return Ok(data),
                Response::Committed(_) => panic!("a commit without a number was answered"),
                _ => {}
            }
        }
    }

    async fn commit(&self, assignment_id: u64, next_offset: u64) {
        let offsets = vec![AssignmentCommit { assignment_id, next_offset, ..Default::default() }];
        let message = Some(Request::Commit(ConsumeCommit { request_id: 0, offsets }));
        self.requests.send(ConsumeRequest { message }).await.unwrap();
    }

    /// Returns a transaction that commits an offset of the only partition.
    fn transaction(&self, next_offset: u64) -> WriteRequest {
        let topic = TOPIC.to_owned();
        let generation = self.generation;
        let offset = OffsetCommit { topic, next_offset, generation, ..Default::default() };
        let member_id = self.member_id.clone();
        let offsets =
            CommitOffsetsRequest { group: GROUP.to_owned(), member_id, offsets: vec![offset] };
        WriteRequest { offsets: vec![offsets], ..Default::default() }
    }

    /// Reads messages until the stream fails.
    async fn failure(&mut self) -> Status {
        loop {
            if let Err(status) = timeout(Duration::from_secs(20), self.next_data()).await.unwrap() {
                return status;
            }
        }
    }
}

#[apply(simulated)]
async fn a_member_that_commits_in_transactions_gets_further_records() {
    let cluster = with_backlog(1, 1_000).await;
    let client = cluster.client();
    let mut stream = Stream::open(cluster.nodes[0].address(), join()).await;
    let mut next_offset = 0;
    while next_offset < 1_000 {
        let data = timeout(Duration::from_secs(5), stream.next_data()).await.unwrap().unwrap();
        next_offset = data.next_offset;
        client.call(stream.transaction(next_offset)).await.unwrap();
    }
}

/// The new stream reads the committed offset at about the time at which the transaction of the old
/// stream commits.
#[apply(simulated)]
async fn a_member_that_joins_again_during_its_transaction_gets_no_committed_record() {
    let cluster = with_backlog(1, 1_000).await;
    let client = cluster.client();
    let mut rng = kernel::rng();
    let mut stream = Stream::open(cluster.nodes[0].address(), join()).await;
    let mut data = stream.next_data().await.unwrap();
    let mut commits = 0;
    for round in 0..400 {
        let again = ConsumeJoin { member_id: stream.member_id.clone(), ..join() };
        let rejoin = async {
            sleep(Duration::from_micros(rng.between(0, 10_000))).await;
            let mut stream = Stream::open(cluster.nodes[round % 3].address(), again).await;
            (stream.next_data().await.unwrap(), stream)
        };
        let (written, rejoined) =
            tokio::join!(client.call(stream.transaction(data.next_offset)), rejoin);
        let expected = if written.is_ok() { data.next_offset } else { data.records[0].offset };
        commits += usize::from(written.is_ok());
        (data, stream) = rejoined;
        assert_eq!(data.records[0].offset, expected, "after {written:?}");
    }
    assert!(commits > 0, "no transaction was early enough");
}

#[apply(simulated)]
async fn a_commit_that_fails_ends_the_stream_unless_it_is_obsolete() {
    let cluster = with_backlog(1, 10).await;
    let client = cluster.client();
    let mut stream = Stream::open(cluster.nodes[0].address(), join()).await;
    let before = stream.next_data().await.unwrap();
    let target = Some(OffsetSpec::Offset(5).into());
    client
        .call(ResetOffsetsRequest { group: GROUP.to_owned(), target, ..Default::default() })
        .await
        .unwrap();
    stream.commit(before.assignment_id, before.next_offset).await;
    let after = stream.next_data().await.unwrap();
    assert_eq!(after.records[0].offset, 5);

    stream.commit(after.assignment_id, 6).await;
    wait_for("the commit", async || committed(&client).await == [6]).await;
    // A transaction of the member could have overtaken this commit.
    stream.commit(after.assignment_id, 5).await;
    sleep(Duration::from_secs(1)).await;
    stream.commit(after.assignment_id, 7).await;
    wait_for("the next commit", async || committed(&client).await == [7]).await;

    stream.commit(after.assignment_id, 1_000).await;
    assert_eq!(reason(&stream.failure().await), "OFFSET_OUT_OF_RANGE");

    let mut stream = Stream::open(cluster.nodes[0].address(), join()).await;
    stream.commit(0, 0).await;
    assert_eq!(stream.failure().await.code(), Code::InvalidArgument);
}

#[apply(simulated)]
async fn a_member_that_never_commits_is_told_so() {
    let cluster = with_backlog(1, 10).await;
    let join = ConsumeJoin { processing_timeout_ms: 2_000, ..join() };
    let failure = Stream::open(cluster.nodes[0].address(), join).await.failure().await;
    assert!(
        failure.message().starts_with("SLOW_CONSUMER: ")
            && failure.message().contains("must commit")
    );
}

#[apply(simulated)]
async fn an_unknown_member_id_joins_as_a_new_member() {
    let cluster = with_backlog(1, 10).await;
    let member_id = uuid::Uuid::new_v4().to_string();
    let join = ConsumeJoin { member_id: member_id.clone(), ..join() };
    let mut stream = Stream::open(cluster.nodes[0].address(), join).await;
    assert_eq!(stream.next_data().await.unwrap().records[0].offset, 0);
    assert_ne!(stream.member_id, member_id);
}

#[apply(simulated)]
async fn a_frozen_member_loses_its_partitions_after_the_session_timeout() {
    const SESSION: Duration = Duration::from_secs(4);
    let cluster = Cluster::start(3).await;
    create_topic(&cluster, TOPIC, 2).await;
    let session_timeout_ms = SESSION.as_millis() as u32;
    cluster
        .client()
        .create_group(CreateGroupRequest { session_timeout_ms, ..group() })
        .await
        .unwrap();
    // A proxy that stops forwarding looks like a frozen process: the connection stays open.
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = proxy.local_addr().unwrap();
    let node = cluster.nodes[0].address();
    let freeze_at = Instant::now() + 5 * SESSION;
    tokio::spawn(async move {
        let (mut client, _) = proxy.accept().await.unwrap();
        let mut server = TcpStream::connect(node).await.unwrap();
        let forwarded =
            tokio::time::timeout_at(freeze_at, copy_bidirectional(&mut client, &mut server));
        forwarded.await.expect_err("a member that answers pings keeps its connection");
        std::future::pending::<()>().await;
    });
    let mut frozen = Member::join(address).await;
    frozen.wait_for_partitions(2).await;
    let mut other = Member::join(cluster.nodes[1].address()).await;
    other.wait_for_partitions(1).await;
    other.wait_for_partitions(2).await;
    let waited = Instant::now().checked_duration_since(freeze_at);
    let allowed = SESSION..SESSION + Duration::from_millis(2_500);
    assert!(waited.is_some_and(|waited| allowed.contains(&waited)), "{waited:?}");
}

#[apply(simulated)]
async fn doctor_reports_records_that_were_deleted_before_a_group_read_them() {
    let cluster = with_backlog(1, 10).await;
    let client = cluster.client();
    let delete =
        DeleteRecordsRequest { name: TOPIC.to_owned(), before_offset: 7, ..Default::default() };
    client.call(delete).await.unwrap();
    let mut stream = Stream::open(cluster.nodes[0].address(), join()).await;
    assert_eq!(stream.next_data().await.unwrap().records[0].offset, 7);
    let found = cluster.nodes[1].client().call(FindProblemsRequest {}).await.unwrap();
    let is_reported =
        found.findings.iter().any(|finding| finding.what.starts_with("has missed 7 records"));
    assert!(is_reported && !found.ok, "{found:?}");
}

#[apply(simulated)]
async fn a_member_that_slows_down_keeps_its_partitions_while_it_commits() {
    let cluster = with_backlog(2, 10_000).await;
    let node = cluster.nodes[0].address();
    let mut first =
        Stream::open(node, ConsumeJoin { processing_timeout_ms: 5_000, ..join() }).await;
    let mut positions = [0; 2];
    let mut work = async |time| {
        let data = first.next_data().await.unwrap();
        sleep(time).await;
        positions[data.partition as usize] = data.next_offset;
        first.commit(data.assignment_id, data.next_offset).await;
        positions
    };
    while work(Duration::ZERO).await.iter().sum::<u64>() < 8_000 {}
    sleep(Duration::from_millis(100)).await;
    let mut second = Stream::open(node, join()).await;
    // These messages were sent while the member was fast.
    for _ in 0..8 {
        work(Duration::from_secs(3)).await;
    }
    let data = second.next_data().await.unwrap();
    assert_eq!(data.records[0].offset, positions[data.partition as usize]);
}
