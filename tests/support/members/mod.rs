//! Members of consumer groups: members that a test controls, a random workload, and its checker.

mod actor;
mod checker;
mod history;
mod member;
mod pool;
mod simple;

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub use self::actor::{Behavior, Exit, Running, SavedMember, Shared, run};
pub use self::checker::{Limits, Report, Rule, check};
pub use self::history::{Event, EventKind, FinalOffset, Owner};
pub use self::member::{
    GROUP, Groups, Member, Request, Response, TOPIC, group, outcome, produce_through, reason,
    short_pause,
};
use self::pool::{Pool, fetch_offsets, wait_until_read};
pub use self::pool::{RunMember, reset_offsets};
pub use self::simple::{Work, WorkLog};
use crate::rng::Rng;

/// The session timeout, and the time to assign a partition afterwards.
const WITHOUT_OWNER_MAX: Duration = Duration::from_secs(3 + 3);

/// A group whose members join, leave and fail at random.
pub struct GroupWorkload {
    shared: Arc<Shared>,
    partitions: u32,
    rng: Rng,
    stop: watch::Sender<bool>,
    fetcher: JoinHandle<()>,
    pool: JoinHandle<Pool>,
}

impl GroupWorkload {
    /// Creates the group and runs its members with `member` for `time`.
    pub async fn start(
        shared: Arc<Shared>,
        partitions: u32,
        seed: u64,
        time: Duration,
        member: RunMember,
    ) -> Self {
        let mut rng = Rng::new(seed);
        let mut groups = Groups::new(shared.connect(&mut rng).await);
        groups.create_group(group()).await.expect("the group can be created");
        let (stop, stopped) = watch::channel(false);
        let fetcher = tokio::spawn(fetch_offsets(shared.clone(), Rng::new(rng.next()), stopped));
        let mut pool = Pool::new(&shared, Rng::new(rng.next()), member);
        let pool = tokio::spawn(async move {
            pool.run(time, Instant::now() + time).await;
            pool
        });
        Self { shared, partitions, rng, stop, fetcher, pool }
    }

    /// Waits until a single member has read all records, and checks the history. Also returns the
    /// events around the first violation. `recovery_max` is the additional time limit for
    /// partitions without an owner.
    pub async fn stop(mut self, recovery_max: Duration) -> (Report, Option<String>) {
        let mut pool = self.pool.await.expect("no member panics");
        self.stop.send_replace(true);
        self.fetcher.await.expect("the task does not panic");
        pool.stop_all_but_one().await;
        let last = wait_until_read(&self.shared, &mut self.rng).await;
        pool.stop().await;
        let events = self.shared.history.events();
        let without_owner_max = WITHOUT_OWNER_MAX + recovery_max;
        let report =
            check(&events, &last, Limits { partitions: self.partitions, without_owner_max });
        let excerpt = report.violations.first().map(|violation| {
            let first = violation.event.saturating_sub(500);
            let mut text = String::new();
            for (n, event) in events.iter().enumerate().take(violation.event + 50).skip(first) {
                let _ = writeln!(text, "{n:>6} {:>9.3?} {:?}", event.at, event.kind);
            }
            text
        });
        (report, excerpt)
    }
}

/// Adds a fault, or the end of a fault, to the history.
pub fn log_fault(shared: &Shared, fault: &str) {
    shared.history.push(EventKind::Fault(fault.to_owned()));
}
