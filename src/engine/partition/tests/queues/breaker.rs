//! The circuit breaker.

use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecordKind};

use super::*;
use crate::partition::QueueCounts;

const HOUR_MS: u64 = 3_600_000;

fn with_breaker(records: u32) -> Cluster {
    Cluster { breaker_failures: 10, ..Cluster::new(records) }
}

fn counts(cluster: &Cluster) -> QueueCounts {
    cluster.replica.state.groups().positions()[0].queue.unwrap()
}

/// Lets a worker ask for all due records once in `step_ms`. Returns the number of deliveries.
fn work(
    cluster: &mut Cluster,
    step_ms: u64,
    steps: u64,
    outcome: impl Fn(u64) -> Settlement,
) -> u64 {
    let mut deliveries = 0;
    for _ in 0..steps {
        cluster.now_ms += step_ms;
        while cluster.receive(1, 60_000).count > 0 {
            cluster.settle(0, outcome(cluster.jobs[0].id.offset));
            cluster.jobs.clear();
            deliveries += 1;
        }
    }
    deliveries
}

#[test]
fn a_long_outage_makes_no_dead_letters() {
    let mut cluster = with_breaker(12);
    assert_eq!(work(&mut cluster, 1_000, 21, |_| FAILED), 10 + 4, "one probe in five seconds");
    cluster.change_leader(7);
    work(&mut cluster, HOUR_MS, 400, |_| FAILED);
    assert_eq!((counts(&cluster).is_breaker_open, counts(&cluster).dead), (true, 0));
    let kind = OpenRecordKind::Failed.into();
    let failed = ListOpenRequest { kind, count_max: 99, ..ListOpenRequest::default() };
    let groups = cluster.replica.state.groups();
    assert_eq!(groups.open_records(&group("q"), &failed, LeaderTime::default()).len(), 12);
    assert_eq!(work(&mut cluster, 5_000, 1, |_| FINISHED), 12, "one success closes the breaker");
}

#[test]
fn workers_wait_for_the_next_probe() {
    let mut cluster = with_breaker(100);
    work(&mut cluster, 0, 1, |_| FAILED);
    let call = QueueCall {
        queue: QueueRef { group: group("q"), start: 0 },
        id: 999,
        is_repeated: false,
        end: u64::MAX,
    };
    let wait_ms = |epoch| {
        cluster.replica.state.groups().queue_wait_ms(
            &call,
            0..100,
            LeaderTime { epoch, monotonic_ms: 1_000, wall_ms: 0 },
        )
    };
    assert_eq!(wait_ms(1), Some(4_000));
    assert_eq!(wait_ms(2), Some(0), "a new leader needs a command to start the time");
    assert!(!cluster.receive(1, 60_000).has_more, "the workers must not read ahead");
    cluster.now_ms += 5_000;
    assert_eq!(cluster.receive(10, 60_000).count, 1);
    cluster.breaker_failures = 0;
    cluster.receive(10, 60_000);
    assert!(!counts(&cluster).is_breaker_open);
}

#[test]
fn an_expired_record_is_neither_a_probe_nor_a_success() {
    let mut cluster = with_breaker(100);
    work(&mut cluster, 0, 1, |_| FAILED);
    assert_eq!(work(&mut cluster, 5_000, 1, |_| Settlement::Discard(true)), 100);
    assert!(counts(&cluster).is_breaker_open);
}

#[test]
fn a_run_of_bad_records_does_not_stop_the_queue() {
    let mut cluster = with_breaker(60);
    work(&mut cluster, 5_000, 50, |offset| if offset < 30 { FAILED } else { FINISHED });
    assert_eq!(cluster.finished.len(), 30);
}

#[test]
fn single_bad_records_still_become_dead_letters() {
    // When only the bad records are left, ten or more of them look like an outage, and wait.
    for (bad, dead, is_open) in [(9, 9, false), (20, 0, true)] {
        let mut cluster = with_breaker(2 * bad);
        work(&mut cluster, HOUR_MS, FAILURES_MAX.into(), |offset| {
            if offset % 2 == 0 { FAILED } else { FINISHED }
        });
        assert_eq!((counts(&cluster).dead, counts(&cluster).is_breaker_open), (dead, is_open));
    }
}
