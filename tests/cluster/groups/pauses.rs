//! A partition that keeps its owner is read without a pause during a rebalance.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quipu::proto::v1::ConsumeCredit;

use super::setup::{create_topic, groups, patient_group, produce, produce_through, producer};
use crate::members::{Member, Request, Response, TOPIC};
use crate::support::{Cluster, wait_for};

const PARTITIONS: u32 = 12;
/// The measured partition. It stays with its owner, because members keep their first partitions.
const WATCHED: u32 = 0;
const JOINS: usize = 15;
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The gaps between deliveries of a partition.
#[derive(Default)]
struct Gaps {
    last: Mutex<Option<Instant>>,
    longest_us: AtomicU64,
    moves: AtomicU64,
}

impl Gaps {
    fn delivered(&self) {
        let now = Instant::now();
        if let Some(last) = self.last.lock().unwrap().replace(now) {
            let gap = u64::try_from((now - last).as_micros()).unwrap();
            self.longest_us.fetch_max(gap, Ordering::Relaxed);
        }
    }

    /// Returns the longest gap since the last call.
    fn take_longest(&self) -> Duration {
        Duration::from_micros(self.longest_us.swap(0, Ordering::Relaxed))
    }
}

/// Reads as a member without an end. Releases revoked partitions immediately.
async fn read(mut member: Member, gaps: Arc<Gaps>) {
    loop {
        match member.next().await.unwrap().expect("the stream continues") {
            Response::Data(data) => {
                let bytes = data.credit_used_bytes;
                member.send(Request::Credit(ConsumeCredit { bytes })).await;
                let of = member.assigned.get(&data.assignment_id);
                if of.is_some_and(|of| of.partition == WATCHED) {
                    gaps.delivered();
                }
            }
            Response::Assigned(assigned) => {
                let watched = assigned.assignments.iter().filter(|a| a.partition == WATCHED);
                gaps.moves.fetch_add(watched.count() as u64, Ordering::Relaxed);
            }
            Response::Revoke(revoke) => member.release(revoke.assignment_ids).await,
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_is_read_without_a_pause_while_members_join_and_leave() {
    let cluster = Cluster::start(3).await;
    create_topic(&cluster, TOPIC, PARTITIONS).await;
    groups(&cluster, 0).await.create_group(patient_group()).await.unwrap();
    let gaps = Arc::new(Gaps::default());
    let mut readers = Vec::new();
    for n in 0..2 {
        let mut member = Member::join(&cluster, n).await;
        // The first member releases the partitions of the second one.
        member.wait_for(|member, _| (!member.assigned.is_empty()).then_some(())).await;
        gaps.moves.fetch_add(u64::from(n == 0), Ordering::Relaxed);
        readers.push(tokio::spawn(read(member, gaps.clone())));
    }
    let is_stopped = Arc::new(AtomicBool::new(false));
    let mut client = producer(&cluster, 0).await;
    let stopped = is_stopped.clone();
    let producing = tokio::spawn(async move {
        while !stopped.load(Ordering::Relaxed) {
            produce_through(&mut client, WATCHED, &[0; 8]).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    produce(&cluster, 1, 1).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    // The first assignment of the partition must not count as a move.
    let is_read = || gaps.last.lock().unwrap().is_some();
    wait_for("the first record", async || is_read().then_some(())).await;
    let moves = gaps.moves.load(Ordering::Relaxed);
    gaps.take_longest();
    let began = Instant::now();
    for n in 0..JOINS {
        let mut member = Member::join(&cluster, n % 3).await;
        member.wait_for(|member, _| (member.assigned.len() == 4).then_some(())).await;
        member.leave().await;
    }
    let took = began.elapsed();
    let longest = gaps.take_longest();
    eprintln!("longest pause: {longest:?} in {took:?} with {JOINS} joins");
    is_stopped.store(true, Ordering::Relaxed);
    producing.await.unwrap();
    assert!(readers.iter().all(|reader| !reader.is_finished()), "a reader has failed");
    assert_eq!(gaps.moves.load(Ordering::Relaxed), moves, "the partition was reassigned");
    // A stopped reader would pause for much longer than a reader on a busy machine.
    assert!(longest > Duration::ZERO && longest < PAUSE_MAX);
    readers.iter().for_each(tokio::task::JoinHandle::abort);
}
