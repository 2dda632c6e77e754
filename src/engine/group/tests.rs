//! Tests of the commands for consumer groups.

use std::collections::BTreeSet;

use prost::Message as _;
use quipu_protocol::types::{EARLIEST_TIME_MS, Level};

use super::*;
use crate::cluster::command::{
    Command, CommandKind, CreateTopic, Id, Node, OriginTopic, Placement, RegisterNode, RoleState,
    Topic, TopicConfig, TopicRole,
};
use crate::cluster::{COMMAND_BYTES_MAX, CommandResult, Rejection, State};

const TOPIC: Id = Id { high: 7, low: 1 << 32 };
const GROUP: Id = id(1);
const TIME_MS: i64 = EARLIEST_TIME_MS + 99;

const fn id(n: u64) -> Id {
    Id { high: 0, low: n }
}

/// A state with one group. Members are identified by numbers.
struct Log(State);

impl Log {
    fn new() -> Self {
        let mut log = Self(State::starting_after(1));
        log.create("g", GROUP).unwrap();
        log
    }

    fn follow(&mut self, kind: CommandKind) -> Result<CommandResult, Rejection> {
        let index = self.0.applied_index() + 1;
        self.0.apply(index, TIME_MS, &Command::from(kind)).expect("the command is known")
    }

    fn create(&mut self, name: &str, id: Id) -> Result<CommandResult, Rejection> {
        let starts = vec![TopicStartOffsets { topic: TOPIC, offsets: vec![5, 6] }];
        let name = name.to_owned();
        let topics = vec!["t".to_owned()];
        let group = Group { id, name, topics, starts, ..Group::default() };
        self.follow(CommandKind::CreateGroup(CreateGroup { group: group.into() }))
    }

    /// Creates the topic of the group, with one partition.
    fn create_topic(&mut self) {
        let node = Node { id: 1, ..Node::default() };
        let register = RegisterNode { node, is_initial: true, replaces: None };
        self.follow(CommandKind::RegisterNode(register)).unwrap();
        let partitions = vec![Placement { nodes: vec![1] }];
        let create =
            CreateTopic { id: TOPIC, name: "t".to_owned(), partitions, ..CreateTopic::default() };
        self.follow(CommandKind::CreateTopic(create)).unwrap();
    }

    fn join(
        &mut self,
        member: u64,
        instance: &str,
        is_returning: bool,
    ) -> Result<CommandResult, Rejection> {
        let joining = id(1_000 + self.group().generation);
        self.join_once(member, instance, is_returning, joining)
    }

    fn join_once(
        &mut self,
        member: u64,
        instance: &str,
        is_returning: bool,
        joining: Id,
    ) -> Result<CommandResult, Rejection> {
        let id = id(member);
        let instance = instance.to_owned();
        let member = Member { id, instance, join_id: joining, ..Member::default() };
        self.follow(CommandKind::JoinGroup(JoinGroup { group: GROUP, member, is_returning }))
    }

    fn leave(&mut self, member: u64, session: u64) {
        let leaving = vec![LeavingMember { group: GROUP, member: id(member), session }];
        self.follow(CommandKind::LeaveGroups(LeaveGroups { leaving })).unwrap();
    }

    fn plan(&mut self, planned: &[(u32, Option<u64>)]) -> Result<CommandResult, Rejection> {
        let generation = self.group().generation;
        let planned = planned.iter().map(|(partition, member)| TargetAssignment {
            topic: TOPIC,
            partition: *partition,
            member: member.map(id),
        });
        let planned = planned.collect();
        self.follow(CommandKind::SetTargetAssignment(SetTargetAssignment {
            group: GROUP,
            generation,
            planned,
        }))
    }

    fn release(&mut self, member: u64, partition: u32, generation: u64) {
        let released = vec![ReleasedPartition { topic: TOPIC, partition, generation }];
        let release = ReleaseAssignments { group: GROUP, member: id(member), released };
        self.follow(CommandKind::ReleaseAssignments(release)).unwrap();
    }

    fn group(&self) -> &Group {
        self.0.groups().get(GROUP).unwrap()
    }

    /// Returns partition, member and next member of each assignment.
    fn held(&self) -> Vec<(u32, u64, Option<u64>)> {
        let held = |a: &Assignment| (a.partition, a.member.low, a.next.map(|next| next.low));
        self.group().assignments.iter().map(held).collect()
    }

    fn generation_of(&self, partition: u32) -> u64 {
        self.group().assignment(TOPIC, partition).unwrap().generation
    }
}

#[test]
fn names_and_ids_are_unique_and_can_be_reused_after_a_deletion() {
    let mut log = Log::new();
    assert_eq!(log.create("g", id(2)), Err(Rejection::GroupExists("g".into())));
    assert_eq!(log.create("h", GROUP), Err(Rejection::GroupExists("h".into())));
    log.follow(CommandKind::DeleteGroup(DeleteGroup { id: GROUP, ..DeleteGroup::default() }))
        .unwrap();
    assert!(log.0.groups().named("g").is_none());
    log.create("g", id(2)).unwrap();
    assert_eq!(log.0.groups().named("g").unwrap().id, id(2));
}

#[test]
fn only_force_deletes_a_group_with_members() {
    let mut log = Log::new();
    log.join(1, "", false).unwrap();
    let delete = |force| {
        CommandKind::DeleteGroup(DeleteGroup { id: GROUP, force, ..DeleteGroup::default() })
    };
    let refused = Rejection::GroupNotEmpty { group: "g".into(), members: 1 };
    assert_eq!(log.follow(delete(false)), Err(refused));
    let late = DeleteGroup { generation: Some(0), ..DeleteGroup::forced(GROUP, false) };
    let late = log.follow(CommandKind::DeleteGroup(late));
    assert_eq!(late, Err(Rejection::Stale), "a member has joined since the group was idle");
    log.follow(delete(true)).unwrap();
    assert_eq!(log.follow(delete(true)), Err(unknown()));
    assert_eq!(log.join_once(1, "", false, id(9)), Err(unknown()));
}

fn unknown() -> Rejection {
    Rejection::UnknownGroup(GROUP.uuid().to_string())
}

#[test]
fn a_partition_moves_when_its_member_releases_it() {
    let mut log = Log::new();
    for member in [1, 2] {
        log.join(member, "", false).unwrap();
    }
    log.plan(&[(0, Some(1)), (1, Some(1))]).unwrap();
    let before = log.generation_of(1);
    assert_ne!(log.generation_of(0), before, "each assignment has its own generation");
    log.plan(&[(1, Some(2))]).unwrap();
    assert_eq!(log.held(), [(0, 1, None), (1, 1, Some(2))]);
    assert_eq!(log.generation_of(1), before, "it is still assigned to the first member");
    log.release(1, 1, before - 1);
    log.release(2, 1, before);
    assert_eq!(log.held(), [(0, 1, None), (1, 1, Some(2))], "neither was its current assignment");
    log.release(1, 1, before);
    assert_eq!(log.held(), [(0, 1, None), (1, 2, None)]);
    assert!(log.generation_of(1) > before);
}

#[test]
fn an_assignment_for_another_generation_or_unknown_members_is_rejected() {
    let mut log = Log::new();
    log.join(1, "", false).unwrap();
    let group = GROUP;
    let planned = Vec::new();
    let generation = log.group().generation - 1;
    let late = CommandKind::SetTargetAssignment(SetTargetAssignment { group, generation, planned });
    assert_eq!(log.follow(late), Err(Rejection::Stale));
    assert_eq!(log.plan(&[(0, Some(9))]), Err(Rejection::Stale));
}

#[test]
fn partitions_of_a_removed_member_move_to_the_next_member_if_any() {
    let mut log = Log::new();
    let session = log.join(1, "", false).unwrap();
    log.join(2, "", false).unwrap();
    log.plan(&[(0, Some(1)), (1, Some(1)), (2, Some(2))]).unwrap();
    log.plan(&[(1, Some(2)), (2, Some(1))]).unwrap();
    log.leave(1, session);
    assert_eq!(log.held(), [(1, 2, None), (2, 2, None)]);
    assert_eq!(log.group().members.len(), 1);
}

#[test]
fn a_member_that_joined_again_is_not_removed_for_its_old_session() {
    let mut log = Log::new();
    let first = log.join(1, "", false).unwrap();
    log.plan(&[(0, Some(1))]).unwrap();
    let before = log.generation_of(0);
    let second = log.join(1, "", true).unwrap();
    assert!(second > first);
    assert!(log.generation_of(0) > before, "a new stream gets a new generation");
    log.leave(1, first);
    assert_eq!(log.held(), [(0, 1, None)]);
    log.leave(1, second);
    assert!(log.held().is_empty());
    assert_eq!(log.group().idle_since_ms, TIME_MS);
    let unknown = Rejection::UnknownMember(id(1).uuid().to_string());
    assert_eq!(log.join(1, "", true), Err(unknown));
}

#[test]
fn a_repeated_join_request_changes_nothing() {
    let mut log = Log::new();
    let session = log.join_once(1, "", false, id(77)).unwrap();
    log.plan(&[(0, Some(1))]).unwrap();
    let before = log.group().clone();
    assert_eq!(log.join_once(1, "", false, id(77)), Ok(session));
    assert_eq!(log.group(), &before);
    assert!(log.join_once(1, "", true, id(78)).unwrap() > session);
}

#[test]
fn a_member_replaces_the_one_with_the_same_instance_id() {
    let mut log = Log::new();
    log.join(1, "a", false).unwrap();
    log.join(2, "b", false).unwrap();
    log.plan(&[(0, Some(1)), (1, Some(2))]).unwrap();
    log.plan(&[(1, Some(1))]).unwrap();
    let before = log.generation_of(0);
    log.join(3, "a", false).unwrap();
    assert_eq!(log.held(), [(0, 3, None), (1, 2, Some(3))]);
    assert!(log.generation_of(0) > before);
    assert_eq!(log.join(1, "a", true), Err(Rejection::FencedInstance("a".into())));
}

#[test]
fn raised_generations_are_above_the_one_in_the_log() {
    let mut log = Log::new();
    log.join(1, "", false).unwrap();
    log.plan(&[(0, Some(1)), (1, Some(1))]).unwrap();
    let kept = log.generation_of(1);
    let above = 500;
    let raised = [0, 7]
        .map(|partition| RaisedGeneration { topic: TOPIC, partition, log_generation: above })
        .to_vec();
    log.follow(CommandKind::RaiseGenerations(RaiseGenerations { group: GROUP, raised })).unwrap();
    assert!(log.generation_of(0) > above);
    assert_eq!(log.generation_of(1), kept);
    let again = log.generation_of(0);
    let raised = vec![RaisedGeneration { topic: TOPIC, partition: 0, log_generation: above }];
    log.follow(CommandKind::RaiseGenerations(RaiseGenerations { group: GROUP, raised })).unwrap();
    assert_eq!(log.generation_of(0), again, "it is already above");
    // The member has claimed the partition, which has fenced an earlier one.
    let raised = vec![RaisedGeneration { topic: TOPIC, partition: 0, log_generation: again }];
    log.follow(CommandKind::RaiseGenerations(RaiseGenerations { group: GROUP, raised })).unwrap();
    assert_eq!(log.generation_of(0), again, "a late request does not affect the current member");
}

#[test]
fn a_partition_the_group_no_longer_reads_is_removed_on_release() {
    let mut log = Log::new();
    log.join(1, "", false).unwrap();
    log.plan(&[(0, Some(1))]).unwrap();
    log.plan(&[(0, None)]).unwrap();
    assert!(log.group().assignment(TOPIC, 0).unwrap().is_revoked());
    log.release(1, 0, log.generation_of(0));
    assert!(log.held().is_empty());
}

#[test]
fn a_deleted_topic_is_removed_from_groups() {
    let mut log = Log::new();
    log.join(1, "", false).unwrap();
    log.plan(&[(0, Some(1))]).unwrap();
    assert_eq!(log.group().start_offset(TOPIC, 1), Some(6));
    assert_eq!(log.group().start_offset(TOPIC, 2), Some(0), "the partition was added later");
    let mut groups = log.0.groups().clone();
    groups.forget_topic(TOPIC, "t");
    let group = groups.get(GROUP).unwrap();
    assert!(group.assignments.is_empty() && group.starts.is_empty());
    assert!(group.generation > log.group().generation);
}

#[test]
fn the_generations_of_a_group_increase_with_each_takeover() {
    let mut primary = Group { generation: 7, ..Group::default() };
    for _ in 0..3 {
        let mut standby = primary.definition(Some);
        standby.take_over(primary.generation);
        assert!(standby.generation > primary.generation + 1_000);
        primary = Group { generation: standby.generation + 1_000, ..standby };
    }
}

#[test]
fn groups_survive_a_checkpoint() {
    let mut log = Log::new();
    log.join(1, "a", false).unwrap();
    log.join(2, "", false).unwrap();
    log.plan(&[(0, Some(1)), (1, Some(2))]).unwrap();
    log.plan(&[(1, Some(1))]).unwrap();
    let back = State::from_checkpoint(&log.0.checkpoint()).unwrap();
    assert_eq!(back, log.0);
    assert!(back.groups().named("g").is_some());
}

#[test]
fn an_idle_time_from_a_wrong_clock_is_corrected() {
    let mut log = Log::new();
    assert_eq!(log.group().idle_since_ms, TIME_MS);
    log.0.correct_clock(TIME_MS + 1_000);
    assert_eq!(log.group().idle_since_ms, TIME_MS, "that time is possible");
    log.0.correct_clock(TIME_MS - 1_000);
    assert_eq!(log.group().idle_since_ms, TIME_MS - 1_000, "the idle time was in the future");
}

#[test]
fn another_cluster_is_a_group_without_members_whose_topics_can_change() {
    let mut log = Log::new();
    let set = |topics: &[&str], excluded: &[&str]| {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let name = "link.7".to_owned();
        let kind = GroupKind::Link { excluded_topics: names(excluded), is_standby: false };
        let topics = names(topics);
        let group = Group { id: id(7), name, kind, topics, ..Group::default() };

        CommandKind::SetLinkGroup(SetLinkGroup { group: group.into() })
    };
    log.follow(set(&["*"], &[])).unwrap();
    log.follow(set(&["*", "__internal"], &["*.tmp"])).unwrap();
    let group = log.0.groups().named("link.7").unwrap().clone();
    let read = ["orders", "a.tmp", "__internal", "__other"]
        .map(|topic| subscription::reads_name(&group, topic));
    assert_eq!(read, [true, false, true, false]);

    let member = Member { id: id(1), join_id: id(2), ..Member::default() };
    let join = JoinGroup { group: id(7), member, is_returning: false };
    assert!(matches!(log.follow(CommandKind::JoinGroup(join)), Err(Rejection::Invalid(_))));
    log.create("link.8", id(8)).unwrap();
    let group = Group { id: id(9), name: "link.8".to_owned(), ..(*group).clone() };
    let taken = log.follow(CommandKind::SetLinkGroup(SetLinkGroup { group: group.into() }));
    assert_eq!(taken, Err(Rejection::GroupExists("link.8".to_owned())));
}

#[test]
fn another_cluster_needs_only_topics_that_keep_records_for_it() {
    let group = Group {
        kind: GroupKind::Link { excluded_topics: Vec::new(), is_standby: false },
        topics: vec!["*".into()],
        ..Group::default()
    };
    let topic = |is_kept_until_consumed, origin: Option<OriginTopic>| Topic {
        config: TopicConfig { is_kept_until_consumed, ..TopicConfig::default() },
        role: TopicRole { version: 1, state: origin.map(RoleState::Mirror) },
        ..Topic::default()
    };
    let needs = |topic: Topic| {
        (subscription::reads(&group, &topic), subscription::may_need(&group, &topic))
    };
    assert_eq!(needs(topic(false, None)), (false, false));
    assert_eq!(needs(topic(true, None)), (true, true));
    assert_eq!(needs(topic(true, Some(OriginTopic::default()))), (false, true));
    let settings = [("cleanup.policy".to_owned(), "compact".to_owned())].into();
    assert_eq!(needs(Topic { settings, ..topic(false, None) }), (true, true));
}

#[test]
fn kafka_clients_and_others_take_turns_in_a_group() {
    let mut log = Log::new();
    let set = |log: &Log, generation: u64, members: &[u64]| {
        let member = |n: &u64| Member { id: id(*n), ..Member::default() };
        CommandKind::SetClassicMembers(SetClassicMembers {
            group: GROUP,
            previous: log.group().generation,
            generation,
            topics: vec!["t".to_owned()],
            members: members.iter().map(member).collect(),
            ..SetClassicMembers::default()
        })
    };
    log.join(1, "", false).unwrap();
    let early = set(&log, 10, &[8]);
    assert!(matches!(log.follow(early), Err(Rejection::GroupNotEmpty { members: 1, .. })));
    let session = log.group().member(id(1)).unwrap().session;
    let leaving = vec![LeavingMember { group: GROUP, member: id(1), session }];
    log.follow(CommandKind::LeaveGroups(LeaveGroups { leaving })).unwrap();

    let first = set(&log, 10, &[9, 8]);
    log.follow(first.clone()).unwrap();
    assert_eq!((log.group().mode(), log.group().generation), (Mode::Classic, 10));
    assert_eq!(log.follow(first), Err(Rejection::Stale), "of a former coordinator");
    assert!(matches!(log.join(1, "", false), Err(Rejection::GroupHasKafkaClients(_))));
    let last = set(&log, 11, &[]);
    log.follow(last).unwrap();
    log.join(1, "", false).unwrap();
    assert_eq!(log.group().mode(), Mode::Ordered);
}

/// With `retention=consumed`, the records that the group has not read would be deleted.
#[test]
fn a_group_keeps_the_topics_of_former_members() {
    let mut log = Log::new();
    let topics = |log: &Log| log.group().topics.clone();
    let set = |log: &Log, topics: &[String]| {
        CommandKind::SetClassicMembers(SetClassicMembers {
            group: GROUP,
            previous: log.group().generation,
            generation: log.group().generation + 1,
            topics: topics.to_vec(),
            ..SetClassicMembers::default()
        })
    };
    log.follow(set(&log, &["u".to_owned(), "t".to_owned()])).unwrap();
    assert_eq!(topics(&log), ["t", "u"]);

    let many: Vec<_> = (0..TOPICS_MAX).map(|n| n.to_string()).collect();
    log.follow(set(&log, &many)).unwrap();
    let mut groups = log.0.groups().clone();
    groups.forget_topic(id(9), "7");
    let kept = &groups.get(GROUP).unwrap().topics;
    assert!(kept.len() == TOPICS_MAX + 1 && !kept.contains(&"7".to_owned()));

    // A client can name topics that do not exist, and others each time.
    log.create_topic();
    let many: Vec<_> = (0..KAFKA_TOPICS_MAX).map(|n| n.to_string()).collect();
    log.follow(set(&log, &many)).unwrap();
    assert_eq!(topics(&log), ["t"]);
}

/// With `retention=consumed`, topics would keep all records for the group.
#[test]
fn a_group_without_its_offset_needs_nothing_until_a_member_joins() {
    let mut log = Log::new();
    let needed = |log: &Log, offset| log.group().first_needed((TOPIC, "t"), 1, offset);
    assert_eq!((needed(&log, None), needed(&log, Some(9))), (Some(6), Some(9)));
    let leave = |generation| {
        let left = vec![TopicPartitions { topic: "t".to_owned(), partitions: vec![1] }];
        let topic_ids = vec![TOPIC];
        CommandKind::LeavePartitions(LeavePartitions { group: GROUP, generation, left, topic_ids })
    };
    log.follow(leave(0)).unwrap();
    assert_eq!((needed(&log, None), needed(&log, Some(9))), (None, Some(9)));
    log.join(1, "", false).unwrap();
    assert_eq!(needed(&log, None), Some(0), "the start went with the offset");
    assert!(log.group().start_offset(TOPIC, 0).is_some(), "other partitions keep their start");
    assert_eq!(log.follow(leave(0)), Err(Rejection::Stale), "a member needs the records");
}

/// Otherwise, the member would not read the topic once it is created.
#[test]
fn a_group_keeps_missing_topics_that_a_member_names() {
    let mut log = Log::new();
    let join = |log: &mut Log, member, topics: Vec<String>| {
        let kafka = Some(KafkaMember { topics, ..KafkaMember::default() });
        let member = Member { id: id(member), join_id: id(member), kafka, ..Member::default() };
        let join = JoinGroup { group: GROUP, member, is_returning: false };
        log.follow(CommandKind::JoinGroup(join)).unwrap();
    };
    let names = (1..KAFKA_TOPICS_MAX).map(|n| n.to_string());
    join(&mut log, 1, names.clone().collect());
    join(&mut log, 2, vec!["a".to_owned(), "b".to_owned()]);
    let expected: BTreeSet<_> = names.chain(["a", "b"].map(str::to_owned)).collect();
    assert!(log.group().topics.iter().cloned().collect::<BTreeSet<_>>() == expected);

    let mut groups = log.0.groups().clone();
    groups.forget_topic(id(9), "b");
    assert!(groups.get(GROUP).unwrap().topics.contains(&"b".to_owned()));
}

/// One of the members assigns the partitions.
#[test]
fn the_partitions_of_a_classic_group_are_not_assigned() {
    let mut log = Log::new();
    log.create_topic();
    let set = SetClassicMembers {
        group: GROUP,
        previous: 0,
        generation: 1,
        members: vec![Member { id: id(3), ..Member::default() }],
        ..SetClassicMembers::default()
    };
    log.follow(CommandKind::SetClassicMembers(set)).unwrap();
    assert_eq!(plan(&log.0, log.group()), None);
}

/// All partitions at once do not fit into a command.
#[test]
fn a_large_group_gets_its_partitions_in_several_steps() {
    let mut log = Log::new();
    let node = Node { id: 1, ..Node::default() };
    let register = RegisterNode { node, is_initial: true, replaces: None };
    log.follow(CommandKind::RegisterNode(register)).unwrap();
    for n in 0..6 {
        let id = Id { high: n, low: 1 << 32 };
        let partitions = vec![Placement { nodes: vec![1] }; 10_000];
        let create =
            CreateTopic { id, name: format!("t{n}"), partitions, ..CreateTopic::default() };
        log.follow(CommandKind::CreateTopic(create)).unwrap();
    }
    let group = Group {
        id: id(2),
        name: "all".to_owned(),
        topics: vec!["t*".to_owned()],
        ..Group::default()
    };
    log.follow(CommandKind::CreateGroup(CreateGroup { group: group.into() })).unwrap();
    let member = Member { id: id(3), join_id: id(4), ..Member::default() };
    let join = JoinGroup { group: id(2), member, is_returning: false };
    log.follow(CommandKind::JoinGroup(join)).unwrap();
    let mut steps = Vec::new();
    while let Some(planned) = plan(&log.0, log.0.groups().get(id(2)).unwrap()) {
        assert!(planned.encoded_len() < COMMAND_BYTES_MAX);
        steps.push(planned.planned.len());
        log.follow(CommandKind::SetTargetAssignment(planned)).unwrap();
    }
    assert_eq!(steps, [50_000, 10_000]);
}

impl Log {
    fn subscribe(
        &mut self,
        generation: u64,
        subscription: Subscription,
        removes_topic: bool,
    ) -> Result<CommandResult, Rejection> {
        self.follow(CommandKind::SetSubscription(SetSubscription {
            starts: Vec::new(),
            group: GROUP,
            generation,
            subscription,
            removes_topic,
        }))
    }
}

#[test]
fn a_group_never_has_both_a_filter_and_kafka_clients() {
    let mut log = Log::new();
    let filtered = Subscription { filter: "a = 1".to_owned(), ..Subscription::to("t") };
    let member = Member { id: id(9), kafka: Some(KafkaMember::default()), ..Member::default() };
    let join = CommandKind::JoinGroup(JoinGroup { group: GROUP, member, is_returning: false });
    let session = log.follow(join.clone()).unwrap();
    assert!(matches!(log.subscribe(session, filtered.clone(), false), Err(Rejection::Invalid(_))));
    log.leave(9, session);
    log.subscribe(log.group().generation, filtered, false).unwrap();
    assert!(log.follow(join).is_err() && !log.group().accepts_classic_members());
}

#[test]
fn added_topics_share_a_priority_and_survive_a_late_removal() {
    let mut log = Log::new();
    let added = Subscription { is_added: true, ..Subscription::to("added") };
    let first = log.subscribe(0, added.clone(), false).unwrap();
    log.subscribe(first, added.clone(), false).unwrap();
    assert_eq!(log.subscribe(first, added, true), Err(Rejection::Stale));
    assert_eq!(["t", "added"].map(|topic| log.group().priority(topic)), [Some(0); 2]);
}

#[test]
fn the_groups_of_applications_leave_room_for_a_link() {
    let numbered = |n: usize| Group {
        id: id(n as u64),
        name: n.to_string(),
        topics: vec!["t".to_owned()],
        ..Group::default()
    };
    let mut groups = Groups::of((0..GROUPS_MAX).map(numbered).collect());
    let kind = GroupKind::Link { excluded_topics: Vec::new(), is_standby: false };
    let set = SetLinkGroup { group: Group { kind, ..numbered(GROUPS_MAX) }.into() };
    assert!(groups.set_link(&set, Level::FIRST, TIME_MS).is_err(), "as in version 0.1");
    groups.set_link(&set, Level::SECOND, TIME_MS).unwrap();
    assert!(groups.create(numbered(GROUPS_MAX + 1), TIME_MS).is_err());
}
