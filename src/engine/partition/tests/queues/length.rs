//! Queues that keep the order of returned records, and queues with a maximum length.

use super::*;
use crate::partition::TrimQueue;

/// Returns the offsets of all records that a worker gets now, one by one.
fn offsets(cluster: &mut Cluster) -> Vec<u64> {
    let mut offsets = Vec::new();
    while let Leased { offset, count: 1, .. } = cluster.receive(1, 60_000) {
        offsets.push(offset);
    }
    offsets
}

/// Returns the number of dropped records.
fn trim(cluster: &mut Cluster, length_max: u64, keeps_dropped: bool) -> u32 {
    let trim = TrimQueue {
        group: group("q"),
        length_max,
        end: u64::MAX,
        keeps_dropped,
        ..Default::default()
    };
    let Ok(Reply::Leased(trimmed)) = cluster.apply(&Command::TrimQueue(trim)) else {
        panic!("the trim was rejected")
    };
    trimmed.count
}

#[test]
fn returned_records_come_before_new_ones_in_the_order_of_their_offsets() {
    let mut cluster = Cluster { returns_first: true, ..Cluster::new(6) };
    cluster.receive(3, 60_000);
    cluster.settle(2, POSTPONED);
    cluster.now_ms += 1;
    cluster.settle(0, POSTPONED);
    assert_eq!(offsets(&mut cluster), [0, 2, 3, 4, 5]);
}

#[test]
fn records_whose_leases_have_ended_come_in_the_order_of_their_offsets() {
    let mut cluster = Cluster { returns_first: true, ..Cluster::new(3) };
    cluster.receive(1, 2_000);
    cluster.receive(1, 1_000);
    cluster.now_ms += 3_000;
    assert_eq!(offsets(&mut cluster), [0, 1, 2]);
}

#[test]
fn a_trim_drops_the_oldest_waiting_records_and_no_leased_one() {
    for keeps_dropped in [false, true] {
        let mut cluster = Cluster { returns_first: true, ..Cluster::new(6) };
        cluster.receive(2, 60_000);
        cluster.settle(1, POSTPONED);
        assert_eq!(trim(&mut cluster, 2, keeps_dropped), 3);
        assert_eq!(trim(&mut cluster, 2, keeps_dropped), 0, "a repetition has no effect");
        cluster.settle(0, POSTPONED);
        assert_eq!(offsets(&mut cluster), [0, 4, 5]);
    }
}
