//! Tests of the moves of replicas and leaderships.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::cluster::balance::{ReplicaMove, balance};

/// Makes all moves of a rebalance. Returns the numbers of moved replicas and of moved leaderships.
fn rebalance(log: &mut Log, slots: &Slots) -> (usize, usize) {
    let moves = balance(&log.0, slots, 1_000);
    for next in &moves {
        log.follow(move_to(log, next.topic, next.partition, &next.nodes)).unwrap();
        log.follow(complete(log, next.topic, next.partition)).unwrap();
    }
    let leaders = moves.iter().filter(|next| next.nodes.contains(&next.from)).count();
    (moves.len() - leaders, leaders)
}

/// Returns the number of replicas and of preferred leaders of each node.
fn loads<'a>(topics: impl IntoIterator<Item = &'a Topic>, nodes: u64) -> Vec<(usize, usize)> {
    let partitions = topics.into_iter().flat_map(|topic| &topic.partitions);
    let placed: Vec<_> = partitions.map(|partition| nodes_of(&partition.replicas)).collect();
    let load = |node: u64| {
        let replicas = placed.iter().filter(|nodes| nodes.contains(&node)).count();
        (replicas, placed.iter().filter(|nodes| nodes[0] == node).count())
    };
    (1..=nodes).map(load).collect()
}

/// Returns the difference between the nodes with the most and the fewest replicas, and the same for
/// leaderships.
fn differences(loads: &[(usize, usize)]) -> (usize, usize) {
    let difference = |load: &dyn Fn(&(usize, usize)) -> usize| {
        loads.iter().map(load).max().unwrap() - loads.iter().map(load).min().unwrap()
    };
    (difference(&|load| load.0), difference(&|load| load.1))
}

fn create_placed(log: &mut Log, n: u64, partitions: usize) {
    let placed = placement::place(&log.0, &Slots::new(), &[], partitions, 3).unwrap();
    let placed: Vec<&[u64]> = placed.iter().map(|placement| placement.nodes.as_slice()).collect();
    log.create(topic_id(n), &format!("t{n}"), &placed).unwrap();
}

#[test]
fn a_new_node_gets_its_share_of_the_replicas() {
    let mut log = Log::of_nodes(&["", "", ""]);
    create_placed(&mut log, 1, 12);
    assert_eq!(rebalance(&mut log, &Slots::new()), (0, 0));
    log.follow(register(node(4, 9), false)).unwrap();
    let full = Slots::from([(4, ReplicaSlots { free: 2, limited_by: Resource::Inodes })]);
    let is_new = |next: &&ReplicaMove| next.to == 4;
    assert_eq!(balance(&log.0, &full, 100).iter().filter(is_new).count(), 2, "two free slots");
    assert_eq!(rebalance(&mut log, &Slots::new()), (9, 0));
    assert_eq!(loads(log.0.topics(), 4), [(9, 3); 4]);
    assert_eq!(rebalance(&mut log, &Slots::new()), (0, 0), "it is repeatable");
}

/// Otherwise, the new node has replicas of all partitions of some topics and of none of others, and
/// one node can lead a whole topic.
#[test]
fn each_topic_is_spread_over_a_new_node() {
    let mut log = Log::of_nodes(&["", "", ""]);
    (1..=4).for_each(|n| create_placed(&mut log, n, 6));
    log.follow(register(node(4, 9), false)).unwrap();
    let (replicas, leaders) = rebalance(&mut log, &Slots::new());
    assert_eq!(replicas, 18, "a quarter of 72");
    assert!(leaders <= 4, "{leaders} leaderships moved");
    create_placed(&mut log, 5, 6);
    for topic in log.0.topics() {
        let loads = loads([topic], 4);
        assert_eq!(differences(&loads), (1, 1), "{loads:?}");
    }
    assert_eq!(loads(log.0.topics(), 4).len(), 4);
    assert_eq!(rebalance(&mut log, &Slots::new()), (0, 0), "new topics are spread, too");
}

proptest! {
    #[test]
    fn a_rebalance_spreads_any_topics_and_comes_to_an_end(
        nodes in 1..8_u64,
        topics in vec((1..4_usize, vec(any::<u64>(), 1..12)), 1..6),
    ) {
        let mut log = Log::of_nodes(&vec![""; nodes as usize]);
        for (n, (replicas, partitions)) in (1..).zip(&topics) {
            let place = |seed: &u64| {
                let mut all: Vec<u64> = (1..=nodes).collect();
                all.sort_by_key(|node| seed.wrapping_mul(2 * node + 1) >> 7);
                all.truncate(*replicas);
                all
            };
            let placed: Vec<Vec<u64>> = partitions.iter().map(place).collect();
            let placed: Vec<&[u64]> = placed.iter().map(Vec::as_slice).collect();
            log.create(topic_id(n), &format!("t{n}"), &placed).unwrap();
        }
        let rounds = (0..20).find(|_| rebalance(&mut log, &Slots::new()) == (0, 0));
        prop_assert!(rounds.is_some(), "the moves do not end");
        for topic in log.0.topics() {
            let loads = loads([topic], nodes);
            let (replicas, leaders) = differences(&loads);
            prop_assert!(replicas <= 1 && leaders <= 1, "topic: {loads:?}");
        }
        let loads = loads(log.0.topics(), nodes);
        let (replicas, leaders) = differences(&loads);
        prop_assert!(replicas <= 1 && leaders <= 2, "all topics: {loads:?}");
    }
}

#[test]
fn a_rebalance_keeps_racks_apart_and_leaves_drained_nodes_alone() {
    let mut log = Log::of_nodes(&["a", "b", "c"]);
    log.create(topic_id(1), "t", &[&[1, 2, 3][..]; 8]).unwrap();
    let new = |id, rack: &str| register(Node { rack: rack.to_owned(), ..node(id, id) }, false);
    log.follow(new(4, "a")).unwrap();
    log.follow(new(5, "b")).unwrap();
    let state = NodeState::Draining.into();
    log.follow(CommandKind::SetNodeState(SetNodeState { node: 5, state })).unwrap();
    assert_eq!(rebalance(&mut log, &Slots::new()).0, 4);
    let replicas: Vec<_> =
        loads(log.0.topics(), 5).into_iter().map(|(replicas, _)| replicas).collect();
    assert_eq!(replicas, [4, 8, 8, 4, 0], "only node 1 shares its rack with node 4");
}
