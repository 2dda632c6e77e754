//! Records that have failed too often, or that a worker has rejected.

use super::*;

#[test]
fn a_service_that_is_down_for_an_hour_leaves_no_dead_letters() {
    const RECORDS: u32 = 300;
    const HOUR_MS: u64 = 3_600_000;
    let mut cluster = Cluster::new(RECORDS);
    while cluster.finished.len() < RECORDS as usize {
        cluster.now_ms += 1_000;
        assert!(cluster.now_ms < HOUR_MS + 700_000, "the last delay takes ten minutes");
        while cluster.receive(10, 60_000).count > 0 {
            let outcome = if cluster.now_ms < HOUR_MS { FAILED } else { FINISHED };
            for job in 0..cluster.jobs.len() {
                cluster.settle(job, outcome);
            }
            cluster.jobs.clear();
        }
    }
    assert_eq!(cluster.replica.state.groups().positions()[0].queue.unwrap().dead, 0);
}

#[test]
fn a_record_that_fails_too_often_waits_for_an_operator() {
    let mut cluster = Cluster::new(2);
    let rejected = Return { has_failed: true, is_rejected: true, ..Return::default() };
    cluster.receive(1, 60_000);
    cluster.settle(0, Settlement::Return(rejected));
    cluster.receive(1, 60_000);
    for delivery in 1..=FAILURES_MAX {
        assert_eq!(cluster.jobs.last().unwrap().id.delivery, delivery);
        // Some of the failures are leases that end.
        let job = cluster.jobs.len() - 1;
        if delivery % 2 == 0 {
            cluster.settle(job, FAILED);
        }
        cluster.now_ms += 3_600_000;
        let count = cluster.receive(1, 60_000).count;
        assert_eq!(count, u32::from(delivery < FAILURES_MAX), "delivery {delivery}");
    }
    let list = |cluster: &Cluster, error: &str| {
        let request =
            ListOpenRequest { error: error.to_owned(), count_max: 9, ..ListOpenRequest::default() };
        let failed = cluster.replica.state.groups().open_records(
            &group("q"),
            &request,
            LeaderTime::default(),
        );
        failed.iter().map(|record| (record.offset, record.failures)).collect::<Vec<_>>()
    };
    assert_eq!(list(&cluster, ""), [(0, 1), (1, FAILURES_MAX)]);
    assert_eq!(list(&cluster, "fail"), list(&cluster, ""));
    assert_eq!(list(&cluster, "another"), []);
    let position = cluster.replica.state.groups().positions()[0];
    assert_eq!((position.offset, position.lag(0, 0, 0..2, &[])), (Some(0), (2, 0)));

    let last = cluster.jobs.len() - 1;
    cluster.settle(last, Settlement::Redrive(true));
    assert_eq!(cluster.receive(1, 60_000).offset, 1);
    assert_eq!(list(&cluster, ""), [(0, 1)]);
    cluster.settle(0, FINISHED);
    assert_eq!(list(&cluster, ""), []);
}

#[test]
fn a_dead_letter_frees_its_key_and_waits_for_the_running_one_when_it_is_delivered_again() {
    let mut cluster = Cluster { is_keyed: true, ..Cluster::new(6) };
    let next = |cluster: &mut Cluster| {
        let leased = cluster.receive(1, 60_000);
        (leased.count > 0).then_some(leased.offset)
    };
    // 1 and 5 have the same key, and 3 is delayed.
    assert_eq!([(); 4].map(|()| next(&mut cluster)), [Some(0), Some(1), Some(2), Some(4)]);
    assert_eq!(next(&mut cluster), None);
    let rejected = Return { has_failed: true, is_rejected: true, ..Return::default() };
    cluster.settle(1, Settlement::Return(rejected));
    // The model expects 1 to be finished.
    cluster.finished.insert(1);
    assert_eq!(next(&mut cluster), Some(5));
    cluster.finished.remove(&1);
    cluster.settle(1, Settlement::Redrive(true));
    assert_eq!(next(&mut cluster), None);
    cluster.settle(4, FINISHED);
    assert_eq!(next(&mut cluster), Some(1));
}

/// Workers get dead letters only if they ask for them.
#[test]
fn a_dead_letter_has_one_worker_and_stays_one_after_its_lease() {
    let mut cluster = Cluster::new(1);
    let rejected = Return { has_failed: true, is_rejected: true, ..Return::default() };
    cluster.receive(1, 60_000);
    cluster.settle(0, Settlement::Return(rejected));
    let mut id = cluster.jobs[0].id;
    let settle = |cluster: &mut Cluster, id: DeliveryId, settlement| {
        let settle = SettleRecords {
            group: group("q"),
            deliveries: vec![id],
            settlement: Some(settlement),
            leader_ms: cluster.now_ms + cluster.clock_ms,
            ..SettleRecords::default()
        };
        let Ok(Reply::Settled(settled)) = cluster.apply(&Command::SettleRecords(settle)) else {
            panic!("{settlement:?} was rejected")
        };
        settled
    };
    let lease = |call| Settlement::LeaseDead(LeaseDead { call, lease_ms: 5_000 });
    let won = Settled { lost: 0, leased: 1, expired: 0 };
    let lost = Settled { lost: 1, leased: 0, expired: 0 };
    for round in 1..4 {
        // The command is repeated, because its response was lost.
        assert_eq!(
            [1, 1, 2].map(|n| settle(&mut cluster, id, lease(10 * round + n))),
            [won, won, lost]
        );
        id.delivery += 1;
        assert_eq!(settle(&mut cluster, id, lease(99)), lost, "the first worker has it");
        assert_eq!(settle(&mut cluster, id, Settlement::Redrive(true)), lost);
        assert_eq!(settle(&mut cluster, id, Settlement::SetLease(9_000)), won);
        // The time stands still, so the lease does not end early.
        cluster.change_leader(1_000_000);
        assert_eq!(settle(&mut cluster, id, lease(99)), lost);
        cluster.now_ms += 9_000;
        assert_eq!(cluster.receive(1, 1_000).count, 0);
    }
    settle(&mut cluster, id, lease(100));
    id.delivery += 1;
    let delay_ms = Some(3_000);
    settle(&mut cluster, id, Settlement::Return(Return { delay_ms, ..Return::default() }));
    let listed = |cluster: &Cluster, now_ms| {
        let mut request = ListOpenRequest { count_max: 9, ..ListOpenRequest::default() };
        request.set_kind(OpenRecordKind::Leasable);
        let monotonic_ms = cluster.now_ms + cluster.clock_ms + now_ms;
        let now = LeaderTime { epoch: cluster.term, monotonic_ms, wall_ms: 0 };
        cluster.replica.state.groups().open_records(&group("q"), &request, now).len()
    };
    assert_eq!([2_999, 3_000].map(|now_ms| listed(&cluster, now_ms)), [0, 1]);
    assert_eq!(settle(&mut cluster, id, FINISHED), Settled::default());
    assert_eq!(listed(&cluster, 3_000), 0);
}
