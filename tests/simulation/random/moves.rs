//! Two or three clusters copy a topic from each other, and take it over in turns.
//!
//! With planned moves, all clusters must end with each acknowledged record once and in order, and a
//! group must have read all records. Some seeds also force moves. Then each acknowledged record
//! must survive in some cluster. In both cases, the topic must end with one owner.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use prost::Message as _;
use quipu::client::{Client, GroupConsumerConfig, GroupEvent, NewTopic, OffsetSpec};
use quipu::proto::v1::{
    AlterLinkRequest, CreateLinkRequest, DeleteRecordsRequest, LogRecord, MirrorState,
    ProduceRequest, PromoteLinkRequest, RecordBatch,
};
use quipu_testing::load::{Load, Sent, numbers, read_all};
use quipu_testing::members::reason;
use quipu_testing::queues::create_group_of;
use quipu_testing::stubs::{LogServiceClient, TopicServiceClient};
use quipu_testing::workloads::clients::Shared;
use quipu_testing::{load::TOPIC, tls, wait_for};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::FAULT_TIME;
use super::faults::{COMMON, Fault, Schedule};
use crate::cluster::Cluster;
use crate::kernel;
use crate::links::link_to;

const PARTITIONS: u32 = 2;
const GROUP: &str = "readers";
const PAUSE: Duration = Duration::from_millis(200);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses of a cluster, and its clients.
#[derive(Clone)]
struct Site {
    nodes: Vec<SocketAddr>,
    client: Client,
    /// The request with which another cluster creates its link to this one.
    link: CreateLinkRequest,
}

pub async fn run() -> Result<()> {
    let mut rng = kernel::rng();
    let cuts = [Fault::CutBetweenClusters; 4];
    let mut schedule = Schedule::new(&Arc::new(Shared::default()), &[COMMON, &cuts]);
    let mut clusters = Vec::new();
    for nodes in *rng.pick(&[&[1, 1][..], &[1, 1, 1], &[1, 3], &[3, 3]]).unwrap() {
        clusters.push(schedule.start_cluster(*nodes).await);
    }
    let sites = connect(&clusters).await?;
    let is_forced = rng.chance(300);
    println!("{} clusters, forced moves: {is_forced}", sites.len());

    let end = Instant::now() + FAULT_TIME;
    let first = &sites[0].client;
    // After a forced move, this producer would fail, because the new owner lacks some of its
    // records.
    let load = if is_forced { None } else { Some(Load::start_on(first, TOPIC, PAUSE / 2).await) };
    let seen = Arc::default();
    let member = spawn_local(read_as_group(first.clone(), Arc::clone(&seen)));
    let local = sites.iter().zip(100..).map(|(site, id)| write_locally(site.clone(), id, end));
    let local = spawn_local(join_all(local));
    let operator = spawn_local(operate(sites.clone(), is_forced, end));
    while Instant::now() < end {
        schedule.run_round(&mut clusters).await;
        sleep(Duration::from_millis(rng.below(1_500))).await;
    }
    for cluster in &mut clusters {
        schedule.finish(cluster).await;
    }
    operator.await?;
    let local: Vec<_> = local.await?.concat();
    if !is_forced {
        // All earlier moves can have failed because of faults.
        let moves =
            pairs(&sites).into_iter().map(|(site, origin)| (site, promotion(origin, false)));
        let mut moves = moves.cycle();
        wait_for("a move", async || {
            let (site, request) = moves.next().unwrap();
            site.client.promote_link(request).await
        })
        .await;
    }
    let sent = if let Some(load) = load { load.stop().await } else { Sent(Vec::new()) };

    wait_for("one owner and current copies", async || check_copies(&sites, is_forced).await).await;
    let mut stored = Vec::new();
    for site in &sites {
        let read = numbers(read_all(&site.client).await.values().flatten());
        sent.expect_in(&read);
        let is_unique = |all: &Vec<u64>| all.iter().collect::<BTreeSet<_>>().len() == all.len();
        ensure!(read.values().all(is_unique), "duplicates in {read:?}");
        ensure!(is_forced || stored.iter().all(|other| *other == read), "the clusters differ");
        stored.push(read);
    }
    for (writer, number) in &local {
        let has_it =
            |read: &BTreeMap<_, Vec<_>>| read.get(writer).is_some_and(|all| all.contains(number));
        ensure!(stored.iter().any(has_it), "record {number} of writer {writer} is lost");
    }
    let count: usize = stored[0].values().map(Vec::len).sum();
    wait_for("the group", async || is_forced || seen.lock().unwrap().len() == count).await;
    member.abort();
    Ok(())
}

/// Creates the topic in the first cluster, and links between all clusters.
async fn connect(clusters: &[Cluster]) -> Result<Vec<Site>> {
    let site = |(n, cluster): (usize, &Cluster)| {
        let link =
            CreateLinkRequest { name: format!("from-{n}"), ..link_to(cluster, &[TOPIC, "idle-*"]) };
        Site { nodes: cluster.addresses(), client: cluster.client(), link }
    };
    let sites: Vec<_> = clusters.iter().enumerate().map(site).collect();
    sites[0].client.create_topic(NewTopic::new(TOPIC).partitions(PARTITIONS)).await?;
    create_group_of(&sites[0].client, GROUP, &[TOPIC]).await;
    for (site, origin) in pairs(&sites) {
        site.client.create_link(origin.link.clone()).await?;
    }
    wait_for("the first copies", async || check_copies(&sites, false).await).await;
    Ok(sites)
}

/// Returns each cluster with each other cluster.
fn pairs(sites: &[Site]) -> Vec<(&Site, &Site)> {
    let pairs = sites.iter().flat_map(|site| sites.iter().map(move |origin| (site, origin)));
    pairs.filter(|(site, origin)| site.nodes != origin.nodes).collect()
}

/// Moves the topic, and uses other commands at the wrong time. Finally restores all links.
async fn operate(sites: Vec<Site>, is_forced: bool, end: Instant) {
    let mut rng = kernel::rng();
    let pairs = pairs(&sites);
    let pause = |origin: &Site, paused| AlterLinkRequest {
        name: origin.link.name.clone(),
        paused: Some(paused),
        ..Default::default()
    };
    for n in (0..).take_while(|_| Instant::now() < end) {
        sleep(Duration::from_millis(rng.below(600))).await;
        let (Site { client, nodes, .. }, origin) = *rng.pick(&pairs).unwrap();
        let name = origin.link.name.clone();
        match rng.below(12) {
            0 => drop(client.delete_link(&name).await),
            1 | 2 => drop(client.create_link(origin.link.clone()).await),
            3 => drop(client.alter_link(pause(origin, rng.chance(400))).await),
            // Each new record corrects a wrong report of a copy's progress. So only an idle topic
            // reveals such a report.
            4 | 5 => {
                let topic = format!("idle-{n}");
                if client.create_topic(NewTopic::new(&topic).partitions(1)).await.is_ok() {
                    let _ = client.call(record(&topic, "")).await;
                }
            }
            _ => {
                let request = promotion(origin, is_forced && rng.chance(300));
                let Ok(Ok(_)) = timeout(2 * CALL_TIMEOUT, client.promote_link(request)).await
                else {
                    continue;
                };
                println!("the topic has moved to {}", nodes[0]);
                // Clients give up at this error, so no node of the new owner may return it.
                for refusal in
                    join_all(nodes.iter().map(probe)).await.into_iter().filter(|_| !is_forced)
                {
                    assert_ne!(refusal, Err("READ_ONLY_MIRROR".to_owned()), "after a move");
                }
            }
        }
    }
    for (Site { client, .. }, origin) in pairs {
        wait_for("a running link", async || {
            let created = client.create_link(origin.link.clone()).await;
            client.alter_link(pause(origin, false)).await.map_err(|error| (created, error))
        })
        .await;
    }
}

fn promotion(origin: &Site, force: bool) -> PromoteLinkRequest {
    let name = origin.link.name.clone();
    PromoteLinkRequest { name, topics: vec![TOPIC.to_owned()], force, ..Default::default() }
}

/// Makes a call without an effect that only the owner of the topic accepts. Returns the reason of a
/// refusal.
async fn probe(node: &SocketAddr) -> Result<(), String> {
    let request = DeleteRecordsRequest { name: TOPIC.to_owned(), ..Default::default() };
    let mut topics = TopicServiceClient::new(tls::channel(node));
    let response = timeout(CALL_TIMEOUT, topics.delete_records(request)).await;
    response.map_err(|_| "timeout")?.map(drop).map_err(|status| reason(&status))
}

fn record(topic: &str, value: &str) -> ProduceRequest {
    let records = vec![LogRecord { value: Some(value.to_owned().into()), ..LogRecord::default() }];
    let batch = RecordBatch { records, ..RecordBatch::default() }.encode_to_vec().into();
    ProduceRequest { topic: topic.to_owned(), partition: Some(0), batch, ..Default::default() }
}

/// Sends records to one cluster, whoever owns the topic. Returns the acknowledged records.
async fn write_locally(site: Site, id: u32, end: Instant) -> Vec<(u32, u64)> {
    let mut nodes: Vec<_> =
        site.nodes.iter().map(|node| LogServiceClient::new(tls::channel(node))).collect();
    let mut acknowledged = Vec::new();
    for number in (0..).take_while(|_| Instant::now() < end) {
        nodes.rotate_left(1);
        let sent = nodes[0].produce(record(TOPIC, &format!("{id}:{number}")));
        if let Ok(Ok(_)) = timeout(CALL_TIMEOUT, sent).await {
            acknowledged.push((id, number));
        }
        sleep(PAUSE).await;
    }
    acknowledged
}

/// Reads the topic as a member of a group that follows the topic, and notes the partition and
/// offset of each record.
async fn read_as_group(client: Client, seen: Arc<Mutex<BTreeSet<(u32, u64)>>>) {
    loop {
        let mut member = client.group_consumer(GroupConsumerConfig::new(GROUP));
        while let Ok(event) = member.next().await {
            if let GroupEvent::Record(record) = event {
                seen.lock().unwrap().insert((record.partition, record.offset));
            }
        }
        sleep(PAUSE).await;
    }
}

/// Checks that one cluster owns the topic, and that all links report the true ends of their copies.
/// After forced moves, a former owner can have records that prevent its copy.
async fn check_copies(sites: &[Site], is_forced: bool) -> Result<()> {
    sleep(PAUSE).await;
    let roles = join_all(sites.iter().map(|site| probe(&site.nodes[0]))).await;
    ensure!(roles.iter().filter(|role| role.is_ok()).count() == 1, "the owners are {roles:?}");
    let owner = &sites[roles.iter().position(Result::is_ok).unwrap()];
    let mut copied = 0;
    for (site, origin) in pairs(sites) {
        for copy in site.client.describe_link(&origin.link.name).await?.partitions {
            if is_forced && copy.topic == TOPIC {
                continue;
            }
            let ends =
                origin.client.list_offsets(&copy.topic, vec![copy.partition], OffsetSpec::Latest);
            let end = ends.await?[0].offset;
            ensure!((copy.state(), copy.end_offset) == (MirrorState::Live, end), "{end}: {copy:?}");
            // A copy that changes to the new owner during this loop appears in two links.
            copied += usize::from(copy.topic == TOPIC && origin.nodes == owner.nodes);
        }
    }
    ensure!(is_forced || copied == (sites.len() - 1) * PARTITIONS as usize, "{copied} copies");
    Ok(())
}
