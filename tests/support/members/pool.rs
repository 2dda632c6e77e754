//! A pool of members that join and leave at random, and tasks that fetch and reset their offsets.

use std::sync::Arc;
use std::time::Duration;

use quipu::proto::v1::{FetchOffsetsRequest, GroupOffset, ResetOffsetsRequest, TopicPartitions};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::actor::{Behavior, Exit, Running, SavedMember, Shared};
use super::history::{EventKind, FinalOffset};
use super::member::{GROUP, Groups, TOPIC, earliest};
use crate::rng::Rng;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(180);
/// The maximum number of members in each third of the time.
const SIZES: [usize; 3] = [2, 3, 10];

/// Runs a member until it is stopped.
pub type RunMember = fn(Arc<Shared>, Rng, Behavior, SavedMember, mpsc::Receiver<Exit>) -> Running;

/// A running member, and the channel that stops it.
type Stoppable = (mpsc::Sender<Exit>, JoinHandle<SavedMember>);

pub(super) struct Pool {
    shared: Arc<Shared>,
    rng: Rng,
    member: RunMember,
    /// The first member stays until the end.
    members: Vec<Stoppable>,
    /// Members that were stopped. They can continue to commit for some time.
    stopping: Vec<JoinHandle<SavedMember>>,
    /// Stopped members that can join again.
    saved: Vec<SavedMember>,
}

impl Pool {
    /// Starts the first member.
    pub(super) fn new(shared: &Arc<Shared>, rng: Rng, member: RunMember) -> Self {
        let mut pool = Self {
            shared: shared.clone(),
            rng,
            member,
            members: Vec::new(),
            stopping: Vec::new(),
            saved: Vec::new(),
        };
        let behavior = Behavior {
            commit_interval: Duration::from_millis(50),
            release_after: Some(Duration::from_millis(20)),
        };
        pool.start(behavior, SavedMember::default());
        pool
    }

    fn start(&mut self, behavior: Behavior, saved: SavedMember) {
        let (exit, exits) = mpsc::channel(1);
        let rng = Rng::new(self.rng.next());
        let member = tokio::spawn((self.member)(self.shared.clone(), rng, behavior, saved, exits));
        self.members.push((exit, member));
    }

    /// Starts and stops members at random for `time`, which ends at `end`.
    pub(super) async fn run(&mut self, time: Duration, end: Instant) {
        loop {
            sleep(Duration::from_millis(50 + self.rng.below(350))).await;
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            let third = ((time - left).as_millis() * 3 / time.as_millis().max(1)) as usize;
            self.save_stopped().await;
            let is_full = self.members.len() >= SIZES[third.min(2)];
            if !is_full && (self.members.len() < 2 || self.rng.below(4) > 0) {
                self.start_random();
            } else if self.members.len() > 1 {
                self.stop_random().await;
            }
        }
    }

    fn start_random(&mut self) {
        let release_after = match self.rng.below(6) {
            0 => None,
            1 => Some(Duration::from_millis(500 + self.rng.below(1_500))),
            _ => Some(Duration::from_millis(self.rng.below(100))),
        };
        let commit_interval = Duration::from_millis(20 + self.rng.below(800));
        let saved = if !self.saved.is_empty() && self.rng.below(3) > 0 {
            let at = self.rng.below(self.saved.len() as u64);
            self.saved.swap_remove(at as usize)
        } else {
            SavedMember::default()
        };
        self.start(Behavior { commit_interval, release_after }, saved);
    }

    async fn stop_random(&mut self) {
        let at = 1 + self.rng.below(self.members.len() as u64 - 1);
        let (exit, member) = self.members.swap_remove(at as usize);
        let exits = [Exit::Leave, Exit::Disconnect, Exit::CommitAfterwards, Exit::CommitSilently];
        let _ = exit.send(*self.rng.pick(&exits).expect("the list is not empty")).await;
        self.stopping.push(member);
    }

    async fn save_stopped(&mut self) {
        for member in std::mem::take(&mut self.stopping) {
            if member.is_finished() {
                self.saved.push(member.await.unwrap());
            } else {
                self.stopping.push(member);
            }
        }
    }

    /// Stops all members but the first one, and waits until none of them commits any more.
    pub(super) async fn stop_all_but_one(&mut self) {
        for (exit, member) in self.members.drain(1..) {
            let _ = exit.send(Exit::Leave).await;
            self.stopping.push(member);
        }
        for member in self.stopping.drain(..) {
            member.await.unwrap();
        }
    }

    /// Stops the first member.
    pub(super) async fn stop(mut self) {
        let (exit, member) = self.members.remove(0);
        let _ = exit.send(Exit::Leave).await;
        member.await.unwrap();
    }
}

async fn fetch(client: &mut Groups) -> Option<Vec<GroupOffset>> {
    let request = FetchOffsetsRequest { group: GROUP.to_owned(), ..Default::default() };
    let response = timeout(CALL_TIMEOUT, client.fetch_offsets(request)).await;
    Some(response.ok()?.ok()?.into_inner().offsets)
}

/// Fetches the committed offsets at random intervals.
pub(super) async fn fetch_offsets(
    shared: Arc<Shared>,
    mut rng: Rng,
    stopped: watch::Receiver<bool>,
) {
    while !*stopped.borrow() {
        sleep(Duration::from_millis(50 + rng.below(100))).await;
        let mut client = Groups::new(shared.connect(&mut rng).await);
        let id = shared.next_id();
        shared.history.push(EventKind::FetchSent { id });
        let offsets = fetch(&mut client).await.unwrap_or_default();
        for found in offsets.into_iter().filter(|found| found.error.is_none()) {
            let (partition, offset) = (found.partition, found.next_offset);
            shared.history.push(EventKind::Fetched { id, partition, offset });
        }
    }
}

/// Resets random partitions to their start at random intervals, until `end`.
pub async fn reset_offsets(
    shared: Arc<Shared>,
    partitions: u32,
    mut rng: Rng,
    end: std::time::Instant,
) {
    while std::time::Instant::now() < end {
        sleep(Duration::from_millis(500 + rng.below(1_500))).await;
        let partition = rng.below(partitions.into()) as u32;
        let request = ResetOffsetsRequest {
            group: GROUP.to_owned(),
            topics: vec![TopicPartitions { topic: TOPIC.to_owned(), partitions: vec![partition] }],
            target: earliest(),
            ..Default::default()
        };
        let mut client = Groups::new(shared.connect(&mut rng).await);
        shared.history.push(EventKind::ResetSent { partition, to: 0 });
        let response = timeout(CALL_TIMEOUT, client.reset_offsets(request)).await;
        let Ok(Ok(response)) = response else { continue };
        if response.into_inner().resets.iter().all(|reset| reset.error.is_none()) {
            shared.history.push(EventKind::ResetDone { partition });
        }
    }
}

/// Waits until the group has committed the end of all partitions. Returns the last offsets.
pub(super) async fn wait_until_read(shared: &Shared, rng: &mut Rng) -> Vec<FinalOffset> {
    let started = Instant::now();
    let mut last = Vec::new();
    while started.elapsed() < READ_TIMEOUT {
        sleep(Duration::from_millis(100)).await;
        let mut client = Groups::new(shared.connect(rng).await);
        let Some(offsets) = fetch(&mut client).await else { continue };
        let is_complete = offsets.iter().all(|found| found.error.is_none());
        let offset = |found: GroupOffset| FinalOffset {
            partition: found.partition,
            committed: found.next_offset,
            high_watermark: found.high_watermark,
        };
        last = offsets.into_iter().map(offset).collect();
        if is_complete && last.iter().all(|last| last.committed == last.high_watermark) {
            break;
        }
    }
    last
}
