//! Leases of several records with any offsets.

use super::*;

/// Returns the offsets and the failures of the records that a command leases.
fn leased(cluster: &mut Cluster, lease: LeaseRecords) -> Vec<(u64, u32)> {
    let Ok(Reply::Leased(leased)) = cluster.apply(&Command::LeaseRecords(lease)) else {
        panic!("the lease was rejected")
    };
    leased.records.iter().map(|record| (record.offset, record.failures)).collect()
}

fn offsets(leased: &Leased) -> Vec<u64> {
    leased.records.iter().map(|record| record.offset).collect()
}

fn dead_letters(cluster: &Cluster) -> u64 {
    cluster.replica.state.groups().positions()[0].queue.unwrap().dead
}

#[test]
fn failed_records_share_a_lease_except_for_their_last_attempt() {
    let mut cluster = Cluster::new(6);
    cluster.receive(6, 60_000);
    for job in [0, 2, 5] {
        cluster.settle(job, FAILED);
    }
    cluster.now_ms = 1_000;
    let last = LeaseRecords { failures_max: 2, ..cluster.lease(9, 60_000) };
    assert_eq!(leased(&mut cluster, last).len(), 1);
    let lease = cluster.lease(9, 60_000);
    assert!(matches!(leased(&mut cluster, lease)[..], [(_, 1), (_, 1)]));
}

#[test]
fn a_lease_takes_the_first_record_of_each_key() {
    let mut cluster = Cluster { is_keyed: true, ..Cluster::new(7) };
    // Offset 3 is delayed, and 5 and 6 have the keys of 1 and 2.
    assert_eq!(offsets(&cluster.receive(9, 60_000)), [0, 1, 2, 4]);
    cluster.settle(2, FINISHED);
    assert_eq!(offsets(&cluster.receive(9, 60_000)), [6]);
}

#[test]
fn a_repeated_call_gets_its_records_despite_gaps() {
    let mut cluster = Cluster { is_keyed: true, ..Cluster::new(7) };
    cluster.lose_response(9, 60_000);
    assert_eq!(offsets(&cluster.receive(9, 60_000)), [0, 1, 2, 4]);
}

#[test]
fn the_records_of_an_expired_lease_are_spared_once_and_then_leased_alone() {
    let mut cluster = Cluster::new(3);
    let receive = |cluster: &mut Cluster, now_ms| {
        cluster.now_ms = now_ms;
        let lease = LeaseRecords { failures_max: 1, ..cluster.lease(9, 1_000) };
        leased(cluster, lease)
    };
    assert_eq!(receive(&mut cluster, 0), [(0, 0), (1, 0), (2, 0)]);
    for offset in 0..3 {
        assert_eq!(receive(&mut cluster, 1_000), [(offset, 1)]);
    }
    assert_eq!(dead_letters(&cluster), 0);
    assert_eq!(receive(&mut cluster, 2_000), []);
    assert_eq!(dead_letters(&cluster), 3);
}

#[test]
fn a_suspect_shares_a_lease_again_after_a_worker_has_survived_it() {
    let mut cluster = Cluster::new(2);
    cluster.receive(2, 1_000);
    cluster.now_ms = 1_000;
    for settlement in [POSTPONED, FAILED] {
        assert_eq!([(); 2].map(|()| cluster.receive(9, 60_000).count), [1, 1]);
        for job in cluster.jobs.len() - 2..cluster.jobs.len() {
            cluster.settle(job, settlement);
        }
    }
    cluster.now_ms = 9_000;
    assert_eq!(offsets(&cluster.receive(9, 60_000)), [0, 1]);
}

#[test]
fn a_prefetch_creates_no_dead_letter_and_neither_takes_nor_passes_a_suspect() {
    let mut cluster = Cluster::new(3);
    let receive = |cluster: &mut Cluster, is_prefetch| {
        let lease = LeaseRecords { failures_max: 1, is_prefetch, ..cluster.lease(1, 1_000) };
        leased(cluster, lease)
    };
    assert_eq!(receive(&mut cluster, true), [(0, 0)]);
    cluster.now_ms = 1_000;
    assert_eq!([(); 2].map(|()| receive(&mut cluster, true).len()), [0, 0]);
    assert_eq!(receive(&mut cluster, false), [(0, 1)]);
    assert_eq!(receive(&mut cluster, true), [(1, 0)]);
}
