//! Tests of the cluster state: the effects of commands, and placement.

mod balance;
mod links;

use std::collections::{BTreeMap, BTreeSet};

use quipu_protocol::proto::internal::Resource;
use quipu_protocol::types::{Level, NodeId, ReplicaId};
use uuid::Uuid;

use super::command;
use super::command::{
    AddPartitions, AllocateProducerIds, AlterMirror, AlterTopic, CLEANUP_POLICY, CommandKind,
    CompleteReassignment, CreateMirror, CreateTopic, DeleteTopic, Gap, Id, Link, MovePartition,
    Node, NodeState, OriginTopic, PartitionAddition, Placement, RecoverMetadata, RecoverPartition,
    Recovery, RegisterNode, RemoveLink, RemoveNode, ReplaceMetadata, ReplaceReplica, Retention,
    SetLevel, SetLink, SetNodeState, Topic, TopicConfig, log_of, topic_of,
};
use super::error::Rejection;
use super::placement::{self, Counts, Departure, PlacementError, ReplicaSlots, Slots};
use super::state::{CommandResult, INITIAL_INCARNATION, State};

/// A state to which commands are applied in order.
struct Log(State);

impl Log {
    fn new() -> Self {
        Self(State::starting_after(1))
    }

    /// Returns a cluster of initial nodes in these racks.
    fn of_nodes(racks: &[&str]) -> Self {
        let mut log = Self::new();
        for (n, rack) in racks.iter().enumerate() {
            let node = Node { rack: (*rack).to_owned(), ..node(n as u64 + 1, 100 + n as u64) };
            log.follow(register(node, true)).unwrap();
        }
        log
    }

    fn follow(&mut self, kind: CommandKind) -> Result<CommandResult, Rejection> {
        let index = self.0.applied_index() + 1;
        self.0.apply(index, 0, &kind.into()).expect("the command is known")
    }

    fn create(&mut self, id: Id, name: &str, nodes: &[&[u64]]) -> Result<CommandResult, Rejection> {
        let placement = |nodes: &&[u64]| Placement { nodes: nodes.to_vec() };
        let partitions = nodes.iter().map(placement).collect();
        let name = name.to_owned();
        let config = TopicConfig::default();
        self.follow(CommandKind::CreateTopic(CreateTopic {
            id,
            name,
            config,
            partitions,
            ..CreateTopic::default()
        }))
    }

    fn topic(&self, id: Id) -> &Topic {
        self.0.topic(id).unwrap()
    }
}

fn directory(n: u64) -> Id {
    Id { high: 0, low: n }
}

fn topic_id(n: u64) -> Id {
    command::topic_id(n, Uuid::nil())
}

fn node(id: u64, directory_number: u64) -> Node {
    Node { id, directory: directory(directory_number), ..Node::default() }
}

fn register(node: Node, is_initial: bool) -> CommandKind {
    CommandKind::RegisterNode(RegisterNode { node, is_initial, replaces: None })
}

fn nodes_of(replicas: &[u64]) -> Vec<u64> {
    replicas.iter().map(|id| ReplicaId(*id).node().0).collect()
}

#[test]
fn a_node_id_belongs_to_one_directory_until_it_is_replaced() {
    let mut log = Log::of_nodes(&["", "", ""]);
    assert_eq!(log.follow(register(node(1, 100), true)), Ok(INITIAL_INCARNATION), "repeated");
    assert_eq!(log.follow(register(node(1, 7), false)), Err(Rejection::NodeInUse(1)));
    assert_eq!(log.follow(register(node(1, 7), true)), Err(Rejection::NodeInUse(1)));
    let joined = log.follow(register(node(4, 9), false)).unwrap();
    assert!(joined > INITIAL_INCARNATION);

    log.create(topic_id(1), "t", &[&[1, 2, 3], &[2, 3, 4]]).unwrap();
    let before = log.topic(topic_id(1)).clone();
    let replaces = Some(directory(100));
    let new = RegisterNode { node: node(1, 7), is_initial: false, replaces };
    let incarnation = log.follow(CommandKind::RegisterNode(new)).unwrap();
    assert!(incarnation > joined, "incarnations are unique");
    let topic = log.topic(topic_id(1));
    assert_eq!(topic.partitions[1], before.partitions[1], "the node has no replica of it");
    let partition = &topic.partitions[0];
    assert_eq!(partition.replicas, before.partitions[0].replicas);
    assert_eq!(nodes_of(&partition.target_replicas), [1, 2, 3]);
    assert_eq!(
        partition.target_replicas[1..],
        partition.replicas[1..],
        "the others keep their ids"
    );
    let wanted = partition.replica_on(NodeId(1)).unwrap();
    assert!(wanted.0 == partition.target_replicas[0] && wanted.0 != partition.replicas[0]);
    assert!(!partition.initial_replicas.contains(&wanted.0), "it needs a snapshot");
}

#[test]
fn a_change_of_a_topic_undoes_no_other_change() {
    let mut log = Log::of_nodes(&[""]);
    let id = topic_id(1);
    log.create(id, "t", &[&[1]]).unwrap();
    let previous = log.topic(id).config;
    let config = TopicConfig { retention_ms: Some(7), ..previous };
    let alter = AlterTopic { id, config, previous, ..AlterTopic::default() };
    log.follow(CommandKind::AlterTopic(alter)).unwrap();
    let other = TopicConfig { retention_bytes: Some(9), ..previous };
    let late = AlterTopic { id, config: other, previous, ..AlterTopic::default() };
    assert_eq!(log.follow(CommandKind::AlterTopic(late)), Err(Rejection::Stale));
    assert_eq!(log.topic(id).config, config);

    let settings = BTreeMap::from([("segment.ms".to_owned(), "1".to_owned())]);
    let alter = AlterTopic { id, config, previous: config, settings, ..Default::default() };
    log.follow(CommandKind::AlterTopic(alter.clone())).unwrap();
    assert_eq!(log.topic(id).settings, alter.settings);
    assert_eq!(log.follow(CommandKind::AlterTopic(alter)), Err(Rejection::Stale));
}

#[test]
fn topic_ids_are_never_reused() {
    let mut log = Log::of_nodes(&["", "", ""]);
    log.create(topic_id(1), "t", &[&[1, 2, 3]]).unwrap();
    assert_eq!(
        log.create(topic_id(2), "t", &[&[1]]),
        Err(Rejection::TopicExists("t".into())),
        "same name"
    );
    log.follow(CommandKind::DeleteTopic(DeleteTopic { id: topic_id(1), began_ms: None })).unwrap();
    assert!(log.0.is_deleted(topic_id(1)) && log.0.topic_named("t").is_none());
    assert_eq!(log.create(topic_id(1), "u", &[&[1]]), Err(Rejection::Stale), "same id");
    log.create(topic_id(2), "t", &[&[1]]).unwrap();
    assert!(!log.0.is_deleted(topic_id(2)));
    let again =
        log.follow(CommandKind::DeleteTopic(DeleteTopic { id: topic_id(1), began_ms: None }));
    assert!(matches!(again, Err(Rejection::UnknownTopic(_))));
}

/// Services can create a topic for each test or customer.
#[test]
fn deleted_topics_leave_nothing_in_the_metadata() {
    let mut log = Log::of_nodes(&["", "", ""]);
    let kept = log.0.next_topic_id(Uuid::nil());
    log.create(kept, "kept", &[&[1, 2, 3]]).unwrap();
    let mut bytes = None;
    for n in 0..20_000 {
        let id = log.0.next_topic_id(Uuid::from_u128(n));
        assert!(!log.0.is_deleted(id));
        log.create(id, "t", &[&[1, 2, 3], &[2, 3, 1]]).unwrap();
        log.follow(CommandKind::DeleteTopic(DeleteTopic { id, began_ms: None })).unwrap();
        assert!(log.0.is_deleted(id) && !log.0.is_deleted(kept));
        // Counters need more bytes when they grow.
        let counters = 16;
        let now = log.0.checkpoint().len();
        assert!(now <= *bytes.get_or_insert(now) + counters, "{now} bytes after {n} topics");
    }
}

#[test]
fn log_ids_include_topic_and_partition() {
    for partition in [0, 1, 9_999] {
        let log = log_of(topic_id(5), partition);
        assert_eq!(topic_of(log), Some((topic_id(5), partition)));
    }
    assert_ne!(log_of(topic_id(5), 0), log_of(topic_id(5), 1));
}

#[test]
fn invalid_placements_are_rejected() {
    let mut log = Log::of_nodes(&["", ""]);
    assert_eq!(log.create(topic_id(1), "t", &[&[1, 3]]), Err(Rejection::UnknownNode(3)));
    assert!(matches!(log.create(topic_id(1), "t", &[&[1, 1]]), Err(Rejection::Invalid(_))));
    assert!(matches!(log.create(topic_id(1), "t", &[&[]]), Err(Rejection::Invalid(_))));
    assert!(matches!(log.create(topic_id(1), "t", &[]), Err(Rejection::Invalid(_))));
    let odd = Id { high: 1, low: 1 };
    assert!(matches!(log.create(odd, "t", &[&[1]]), Err(Rejection::Invalid(_))));
    log.create(topic_id(1), "t", &[&[1]]).unwrap();
    let partitions = vec![Placement { nodes: vec![2] }];
    let stale = AddPartitions {
        id: topic_id(1),
        from: 2,
        partitions: partitions.clone(),
        additions: Vec::new(),
    };
    assert_eq!(log.follow(CommandKind::AddPartitions(stale)), Err(Rejection::Stale));
    let additions = vec![PartitionAddition { log_ends: vec![7] }];
    let add = AddPartitions { id: topic_id(1), from: 1, partitions, additions: additions.clone() };
    log.follow(CommandKind::AddPartitions(add)).unwrap();
    assert_eq!(log.0.partitions(), 2);
    assert_eq!(log.0.topic(topic_id(1)).unwrap().additions, additions);
}

/// Returns the command that moves a partition, from a caller that has the current state.
fn move_to(log: &Log, id: Id, partition: u32, nodes: &[u64]) -> CommandKind {
    let partition_epoch = log.topic(id).partitions[partition as usize].epoch;
    CommandKind::MovePartition(MovePartition {
        id,
        partition,
        partition_epoch,
        nodes: nodes.to_vec(),
    })
}

/// Returns the command that completes the current reassignment of a partition.
fn complete(log: &Log, id: Id, partition: u32) -> CommandKind {
    let partition_epoch = log.topic(id).partitions[partition as usize].epoch;
    CommandKind::CompleteReassignment(CompleteReassignment { id, partition, partition_epoch })
}

#[test]
fn a_reassignment_reaches_its_target_and_never_reuses_replica_ids() {
    let mut log = Log::of_nodes(&["", "", "", ""]);
    let id = topic_id(1);
    log.create(id, "t", &[&[1, 2, 3]]).unwrap();
    let first = log.topic(id).partitions[0].replicas.clone();
    let late = move_to(&log, id, 0, &[1]);
    log.follow(move_to(&log, id, 0, &[2, 3, 4])).unwrap();
    assert_eq!(log.follow(late), Err(Rejection::Stale), "the partition is moving");
    let target = log.topic(id).partitions[0].target_replicas.clone();
    assert_eq!(target[..2], first[1..], "remaining replicas keep their ids");
    log.follow(complete(&log, id, 0)).unwrap();
    assert_eq!(log.topic(id).partitions[0].replicas, target);

    log.follow(move_to(&log, id, 0, &[1, 2, 3])).unwrap();
    let back = log.topic(id).partitions[0].target_replicas.clone();
    assert_eq!(nodes_of(&back), [1, 2, 3]);
    assert_ne!(back[0], first[0], "the log and votes of the old replica were deleted");
}

/// The replicas of the first one may vote already.
#[test]
fn a_reassignment_can_be_replaced_by_another_one() {
    let mut log = Log::of_nodes(&["", "", "", "", ""]);
    let id = topic_id(1);
    log.create(id, "t", &[&[1, 2, 3]]).unwrap();
    for (nodes, present) in [
        ([1, 2, 4], vec![1, 2, 3]),
        ([1, 2, 5], vec![1, 2, 3, 4]),
        ([1, 2, 4], vec![1, 2, 3, 4, 5]),
    ] {
        log.follow(move_to(&log, id, 0, &nodes)).unwrap();
        let found = &log.topic(id).partitions[0];
        assert_eq!(nodes_of(&found.replicas), present);
        assert_eq!(nodes_of(&found.target_replicas), nodes);
    }
}

/// The group may have only the replica of the second target, which the command would delete.
#[test]
fn a_delayed_command_does_not_complete_a_later_reassignment_to_the_same_replicas() {
    let mut log = Log::of_nodes(&["", ""]);
    let id = topic_id(1);
    log.create(id, "t", &[&[1, 2]]).unwrap();
    log.follow(move_to(&log, id, 0, &[1])).unwrap();
    let delayed = complete(&log, id, 0);
    log.follow(move_to(&log, id, 0, &[2])).unwrap();
    log.follow(move_to(&log, id, 0, &[1])).unwrap();
    assert_eq!(log.follow(delayed), Err(Rejection::Stale));
    assert_eq!(nodes_of(&log.topic(id).partitions[0].replicas), [1, 2]);
}

/// The group has none of the new replicas yet.
#[test]
fn a_repeated_reassignment_does_not_count_as_complete() {
    let mut log = Log::of_nodes(&["", "", ""]);
    let id = topic_id(1);
    log.create(id, "t", &[&[1]]).unwrap();
    for _ in 0..3 {
        log.follow(move_to(&log, id, 0, &[1, 2, 3])).unwrap();
        assert_eq!(nodes_of(&log.topic(id).partitions[0].target_replicas), [1, 2, 3]);
    }
}

/// Connect and Streams lose their state otherwise.
#[test]
fn a_topic_with_compaction_alone_keeps_all_records() {
    let config =
        TopicConfig { retention_ms: Some(7), retention_bytes: Some(8), ..Default::default() };
    let retention = |policy: &str| {
        let settings = [(CLEANUP_POLICY.to_owned(), policy.to_owned())].into();
        Topic { config, settings, ..Topic::default() }.retention()
    };
    assert_eq!(retention("compact"), Retention::default());
    let limited = Retention { ms: Some(7), bytes: Some(8), is_until_consumed: false };
    assert_eq!([retention("delete"), retention("compact,delete")], [limited; 2]);
}

#[test]
fn a_lost_replica_is_replaced_once() {
    let mut log = Log::of_nodes(&["", "", ""]);
    let id = topic_id(1);
    log.create(id, "t", &[&[1, 2, 3]]).unwrap();
    let lost = log.topic(id).partitions[0].replicas[1];
    let replace = CommandKind::ReplaceReplica(ReplaceReplica { id, partition: 0, replica: lost });
    let new = log.follow(replace.clone()).unwrap();
    assert_eq!(log.topic(id).partitions[0].replica_on(NodeId(2)), Some(ReplicaId(new)));
    assert_eq!(log.follow(replace), Err(Rejection::Stale));
}

#[test]
fn a_node_gets_a_new_metadata_replica_once_and_keeps_the_others() {
    let mut log = Log::of_nodes(&["", "", ""]);
    log.create(topic_id(1), "t", &[&[1, 2, 3]]).unwrap();
    let partitions = log.topic(topic_id(1)).partitions.clone();
    let before = log.0.node(NodeId(2)).unwrap().clone();
    let replace = ReplaceMetadata { node: 2, incarnation: before.incarnation };
    let new = log.follow(CommandKind::ReplaceMetadata(replace)).unwrap();
    let after = log.0.node(NodeId(2)).unwrap();
    assert_eq!(after.metadata_replica(), ReplicaId::new(NodeId(2), new));
    assert_eq!(*after, Node { incarnation: new, ..before });
    assert_eq!(log.topic(topic_id(1)).partitions, partitions);
    assert_eq!(log.follow(CommandKind::ReplaceMetadata(replace)), Err(Rejection::Stale));
}

#[test]
fn only_a_node_without_replicas_is_removed_and_its_directory_is_not_reused() {
    let mut log = Log::of_nodes(&["", "", ""]);
    log.create(topic_id(1), "t", &[&[1]]).unwrap();
    let remove = |node| CommandKind::RemoveNode(RemoveNode { node });
    assert_eq!(log.follow(remove(1)), Err(Rejection::Stale), "it is not being removed");
    for node in [1, 2] {
        let state = NodeState::Removing.into();
        log.follow(CommandKind::SetNodeState(SetNodeState { node, state })).unwrap();
    }
    assert_eq!(log.follow(remove(1)), Err(Rejection::NodeHasReplicas(1)));
    log.follow(remove(2)).unwrap();
    assert!(log.0.node(NodeId(2)).is_none());
    assert!(matches!(log.follow(register(node(2, 101), true)), Err(Rejection::Invalid(_))));
    assert!(log.follow(register(node(2, 55), false)).unwrap() > INITIAL_INCARNATION);
}

#[test]
fn producer_ids_are_unique() {
    let mut log = Log::new();
    let allocate = CommandKind::AllocateProducerIds(AllocateProducerIds { count: 10, first: 0 });
    let first = log.follow(allocate.clone()).unwrap();
    assert!(first > 0, "0 is reserved");
    assert_eq!(log.follow(allocate), Ok(first + 10));
}

#[test]
fn a_state_survives_a_checkpoint_and_other_bytes_are_rejected() {
    let mut log = Log::of_nodes(&["a", "b", "c"]);
    log.create(topic_id(1), "t", &[&[1, 2, 3], &[2, 3, 1]]).unwrap();
    log.create(topic_id(2), "u", &[&[3]]).unwrap();
    log.follow(CommandKind::DeleteTopic(DeleteTopic { id: topic_id(2), began_ms: None })).unwrap();
    let bytes = log.0.checkpoint();
    assert_eq!(State::from_checkpoint(&bytes).unwrap(), log.0);
    assert!(State::from_checkpoint(b"").is_err());
    assert!(State::from_checkpoint(b"\xff\xff\xff").is_err());
}

#[test]
fn replicas_and_preferred_leaders_are_spread_over_racks_and_nodes() {
    let log = Log::of_nodes(&["a", "a", "b", "b", "c", "c"]);
    let placed = placement::place(&log.0, &Slots::new(), &[], 12, 3).unwrap();
    let mut replicas = [0; 7];
    let mut preferred = [0; 7];
    for placement in &placed {
        let racks: BTreeSet<_> =
            placement.nodes.iter().map(|id| &log.0.node(NodeId(*id)).unwrap().rack).collect();
        assert_eq!(racks.len(), 3, "some of the nodes {:?} share a rack", placement.nodes);
        placement.nodes.iter().for_each(|node| replicas[*node as usize] += 1);
        preferred[placement.nodes[0] as usize] += 1;
    }
    assert_eq!(replicas[1..], [6; 6]);
    assert_eq!(preferred[1..], [2; 6]);
    assert!(placement::place(&log.0, &Slots::new(), &[], 1, 7).is_err());
}

#[test]
fn the_replica_of_a_leaving_node_moves_to_a_node_without_one() {
    let mut log = Log::of_nodes(&["", "", "", ""]);
    log.create(topic_id(1), "t", &[&[1, 2, 3]]).unwrap();
    let state = NodeState::Removing.into();
    log.follow(CommandKind::SetNodeState(SetNodeState { node: 2, state })).unwrap();
    let partition = &log.topic(topic_id(1)).partitions[0];
    let nodes =
        Departure::new(&log.0, &Slots::new(), 2).nodes(&Counts::default(), partition).unwrap();
    assert_eq!(nodes, [1, 4, 3], "the new node takes the place of the old one");
    log.follow(CommandKind::SetNodeState(SetNodeState { node: 4, state })).unwrap();
    let partition = &log.topic(topic_id(1)).partitions[0];
    assert!(Departure::new(&log.0, &Slots::new(), 2).nodes(&Counts::default(), partition).is_err());
}

#[test]
fn a_full_node_gets_no_replicas() {
    let mut log = Log::of_nodes(&["", "", ""]);
    let full = |free| ReplicaSlots { free, limited_by: Resource::Inodes };
    let slots = Slots::from([(2, full(1))]);
    let placed = placement::place(&log.0, &slots, &[], 6, 1).unwrap();
    assert_eq!(placed.iter().filter(|placement| placement.nodes == [2]).count(), 1);
    let error = placement::place(&log.0, &slots, &[], 2, 3).unwrap_err();
    assert_eq!(error, PlacementError::NodeFull { node: 2, resource: Resource::Inodes });
    assert!(error.to_string().contains("node 2") && error.to_string().contains("inodes"));
    log.create(topic_id(1), "t", &[&[1]]).unwrap();
    let partition = &log.topic(topic_id(1)).partitions[0];
    let slots = Slots::from([(1, full(0)), (2, full(0))]);
    assert_eq!(Departure::new(&log.0, &slots, 1).nodes(&Counts::default(), partition), Ok(vec![3]));
    assert_eq!(placement::check_move(&slots, partition, &[1, 3]), Ok(()));
    assert!(placement::check_move(&slots, partition, &[1, 2]).is_err());
}

fn set_level(level: u32, healthy_since_ms: Option<i64>) -> CommandKind {
    CommandKind::SetLevel(SetLevel { level, healthy_since_ms })
}

#[test]
fn a_node_can_return_to_the_earlier_version_until_the_upgrade_is_finalized() {
    let mut log = Log::of_nodes(&["", "", ""]);
    let start = |log: &mut Log, id: u64, level| {
        log.follow(register(Node { level, ..node(id, 99 + id) }, true))
    };
    let next = Level::NEWEST.0 + 1;
    start(&mut log, 1, next).unwrap();
    start(&mut log, 2, next).unwrap();
    assert_eq!(log.follow(set_level(next, Some(7))), Err(Rejection::Stale), "node 3 is old");
    start(&mut log, 3, next).unwrap();
    log.follow(set_level(next, Some(7))).unwrap();
    assert_eq!(log.0.upgrade(), Some(SetLevel { level: next, healthy_since_ms: Some(7) }));
    assert_eq!(State::from_checkpoint(&log.0.checkpoint()).unwrap(), log.0);
    start(&mut log, 2, Level::NEWEST.0).unwrap();
    assert_eq!(log.0.upgrade(), None);
    assert_eq!(log.follow(set_level(next, None)), Err(Rejection::Stale), "node 2 is old again");
    assert_eq!(log.0.level(), Level::FIRST);
    start(&mut log, 2, next).unwrap();
    let before = log.0.clone();
    let unknown = log.0.apply(log.0.applied_index() + 1, 0, &set_level(next, None).into());
    assert!(unknown.is_none() && log.0 == before, "this version does not know the level");
}

#[test]
fn a_new_cluster_uses_the_level_of_its_first_node() {
    let mut log = Log::new();
    let next = Level::NEWEST.0 + 1;
    let first = register(Node { level: next, ..node(1, 1) }, true);
    assert!(log.0.apply(2, 0, &first.into()).is_none(), "this version does not know the level");
    log.follow(register(Node { level: Level::NEWEST.0, ..node(1, 1) }, true)).unwrap();
    assert_eq!(log.0.level(), Level::NEWEST);
}

#[test]
fn a_recovered_partition_starts_with_one_new_replica() {
    let mut log = Log::of_nodes(&["", "", "", "", ""]);
    let id = topic_id(1);
    log.create(id, "t", &[&[1, 2, 3]]).unwrap();
    let before = log.topic(id).partitions[0].clone();
    let recover = |partition_epoch, nodes: &[u64]| {
        CommandKind::RecoverPartition(RecoverPartition {
            id,
            partition: 0,
            partition_epoch,
            nodes: nodes.to_vec(),
            leader_epoch: 7,
            log_end_offset: 100,
            skips: 1,
            is_empty: false,
            preferred_leader: 3,
        })
    };
    let all = &before.replicas;
    assert_eq!(log.follow(recover(1, &[2])), Err(Rejection::Stale));
    assert_eq!(log.follow(recover(0, &[9])), Err(Rejection::UnknownNode(9)));
    assert!(matches!(log.follow(recover(0, &[])), Err(Rejection::Invalid(_))));
    assert_eq!(log.topic(id).partitions[0], before, "a rejected command changes nothing");

    let replica = log.follow(recover(0, &[2, 3, 4])).unwrap();
    let after = log.topic(id).partitions[0].clone();
    assert_eq!(
        (&after.replicas[..], nodes_of(&after.target_replicas)),
        (&[replica][..], vec![3, 2, 4])
    );
    let recovery = Recovery { replica, leader_epoch: 7, log_end_offset: 100, is_empty: false };
    assert_eq!(after.recovery, Some(recovery));
    assert!(
        after
            .target_replicas
            .iter()
            .all(|id| !all.contains(id) && !after.initial_replicas.contains(id))
    );
    assert!(all.iter().all(|id| after.is_left_out(ReplicaId(*id))));
    assert!(after.target_replicas.iter().all(|id| !after.is_left_out(ReplicaId(*id))));
    assert_eq!(log.follow(recover(0, &[2])), Err(Rejection::Stale), "it is only done once");
    assert_eq!(State::from_checkpoint(&log.0.checkpoint()).unwrap(), log.0);
}

#[test]
fn a_recovered_partition_gets_replicas_on_live_nodes_first() {
    let mut log = Log::of_nodes(&["", "", "", "", ""]);
    log.create(topic_id(1), "t", &[&[1, 2, 3]]).unwrap();
    let partition = &log.topic(topic_id(1)).partitions[0];
    let nodes = |first, dead: &[u64]| {
        placement::after_recovery(&log.0, &Slots::new(), partition, first, dead)
    };
    assert_eq!(nodes(3, &[]), [3, 1, 2]);
    assert_eq!(nodes(3, &[1, 2]), [3, 4, 5]);
    assert_eq!(nodes(5, &[1, 2]), [5, 3, 4], "the files may be on a node without a replica");
    assert_eq!(nodes(3, &[1, 2, 4, 5]), [3, 1, 2], "they get replicas when they return");
    assert_eq!(nodes(3, &[1, 4, 5]), [3, 2, 1], "the partition keeps its number of replicas");
}

#[test]
fn recovered_metadata_uses_no_id_again() {
    let mut log = Log::of_nodes(&["", "", ""]);
    let allocate = || CommandKind::AllocateProducerIds(AllocateProducerIds { first: 0, count: 10 });
    let producer_id = log.follow(allocate()).unwrap();
    let recover = |incarnation| {
        let directory = directory(7);
        CommandKind::RecoverMetadata(RecoverMetadata { node: 1, incarnation, directory })
    };
    assert_eq!(log.follow(recover(INITIAL_INCARNATION)), Err(Rejection::Stale));
    log.follow(recover(1000)).unwrap();
    assert_eq!(log.follow(recover(1000)), Err(Rejection::Stale), "it is only done once");
    let incarnations: Vec<u64> = log.0.nodes().map(|node| node.incarnation).collect();
    assert_eq!(incarnations, [1000, 1001, 1002]);
    // The lost entries may have created the only replica of a partition.
    let is_lost = |incarnation| log.0.is_of_lost_history(ReplicaId::new(NodeId(1), incarnation));
    assert_eq!([1, 999, 1000, 1003].map(is_lost), [false, true, false, false]);
    assert_eq!(log.follow(register(node(1, 7), false)), Ok(1000));
    assert_eq!(log.follow(register(node(2, 101), false)), Ok(1001), "it keeps its directory");
    assert!(log.follow(allocate()).unwrap() > producer_id + 1_000_000);
    log.create(topic_id(1), "t", &[&[1, 2, 3]]).unwrap();
    let replicas = &log.topic(topic_id(1)).partitions[0].replicas;
    assert!(replicas.iter().all(|id| id >> 20 > 1002), "{replicas:?}");
}

#[test]
fn a_command_of_lost_metadata_completes_no_later_reassignment() {
    let mut log = Log::of_nodes(&["", ""]);
    let id = topic_id(1);
    log.create(id, "t", &[&[1, 2]]).unwrap();
    let backup = log.0.clone();
    log.follow(move_to(&log, id, 0, &[1])).unwrap();
    let delayed = complete(&log, id, 0);

    log.0 = backup;
    let recover = RecoverMetadata { node: 1, incarnation: 1000, directory: directory(7) };
    log.follow(CommandKind::RecoverMetadata(recover)).unwrap();
    log.follow(move_to(&log, id, 0, &[2])).unwrap();
    assert_eq!(log.follow(delayed), Err(Rejection::Stale));
}

#[test]
fn only_the_logs_of_changed_topics_are_reconciled() {
    let mut log = Log::of_nodes(&["", ""]);
    for n in 1..=3 {
        log.create(topic_id(n), &format!("t{n}"), &[&[1], &[2]]).unwrap();
    }
    let logs_of = |topics: &[u64]| {
        let logs = topics.iter().flat_map(|n| [0, 1].map(|p| log_of(topic_id(*n), p)));
        Some(logs.collect::<BTreeSet<_>>())
    };
    let earlier = log.0.clone();
    assert_eq!(log.0.changed_logs(&earlier, 0), logs_of(&[]));
    log.create(topic_id(4), "t4", &[&[1], &[2]]).unwrap();
    assert_eq!(log.0.changed_logs(&earlier, 6), logs_of(&[4]));
    log.follow(CommandKind::DeleteTopic(DeleteTopic { id: topic_id(1), began_ms: None })).unwrap();
    assert_eq!(log.0.changed_logs(&earlier, 6), logs_of(&[1, 4]));
    log.0.topics.get_mut(&topic_id(3)).unwrap().config.is_memory = true;
    assert_eq!(log.0.changed_logs(&earlier, 6), logs_of(&[1, 3, 4]));
    assert_eq!(log.0.changed_logs(&earlier, 5), None, "too many logs");
    log.follow(register(node(3, 102), true)).unwrap();
    assert_eq!(log.0.changed_logs(&earlier, 6), None, "another node");
}

#[test]
fn only_changes_that_can_end_a_call_wake_the_open_ones() {
    let mut log = Log::of_nodes(&["", ""]);
    let earlier = log.0.clone();
    log.create(topic_id(1), "orders", &[&[1], &[2]]).unwrap();
    log.0.pair.sync_count += 1;
    assert!(log.0.has_same_access(&earlier));
    let changes: [fn(&mut State); 3] = [
        |state| state.pair.takeovers += 1,
        |state| {
            state.users =
                std::collections::BTreeMap::from([("shop".to_owned(), Default::default())]).into();
        },
        |state| state.topics.get_mut(&topic_id(1)).unwrap().owner = Some(topic_id(9)),
    ];
    for change in changes {
        let mut later = log.0.clone();
        change(&mut later);
        assert!(!later.has_same_access(&log.0));
    }
}
