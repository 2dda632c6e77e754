//! Tests of the commands for links and for topics that move between clusters.

use super::*;
use crate::group::GroupKind;
use crate::group::subscription::{FormerFilter, LogEnds, Subscription};

fn link(hand_over: Option<HandOver>) -> Link {
    Link {
        name: "hq".to_owned(),
        cluster: directory(7),
        topics: vec!["*".to_owned()],
        hand_overs: hand_over.into_iter().collect(),
        ..Link::default()
    }
}

/// A hand-over of these topics, whose ids in the origin are higher by 100.
fn hand_over(token: u64, topics: &[u64]) -> HandOver {
    let moving = |n: &u64| MovingTopic {
        id: topic_id(*n),
        origin: topic_id(n + 100),
        origin_version: 0,
        owner_epoch: 1,
    };
    HandOver {
        token: directory(token),
        topics: topics.iter().map(moving).collect(),
        ..HandOver::default()
    }
}

/// Adds the copy of a topic.
fn create_mirror(log: &mut Log, n: u64) {
    log.follow(mirror(n, &format!("topic-{n}"), false)).unwrap();
}

/// Returns the command that creates the copy of a topic, with the ids of [`hand_over`].
fn mirror(n: u64, name: &str, is_renamed: bool) -> CommandKind {
    let remote = RemoteTopic { cluster: directory(7), topic: topic_id(n + 100) };
    let topic = CreateTopic {
        id: topic_id(n),
        name: name.to_owned(),
        config: TopicConfig::default(),
        partitions: vec![Placement { nodes: vec![1] }],
        ..CreateTopic::default()
    };
    let origin = OriginTopic { remote, is_renamed, ..OriginTopic::default() };
    let create =
        CreateMirror { topic, origin, owner_epoch: 0, root: remote.topic, additions: Vec::new() };
    CommandKind::CreateMirror(create)
}

#[test]
fn a_deleted_copy_is_not_created_again() {
    for rename in ["", "hq.*"] {
        let mut log = Log::of_nodes(&[""]);
        let new = Link { rename: rename.to_owned(), ..link(None) };
        log.follow(set_link(&new, None)).unwrap();
        let name = new.copy_name("orders");
        log.follow(mirror(1, &name, !rename.is_empty())).unwrap();
        log.follow(CommandKind::DeleteTopic(DeleteTopic { id: topic_id(1), began_ms: None }))
            .unwrap();
        let known = log.0.link("hq").unwrap().clone();
        assert_eq!(known.deleted_topics, ["orders"]);
        let again = mirror(2, &name, !rename.is_empty());
        assert_eq!(log.follow(again.clone()), Err(Rejection::Stale));

        log.follow(set_link(&new, Some(&known))).unwrap();
        assert_eq!(log.follow(again), Ok(0), "the operator wants the copy again");
    }
}

fn set_link(link: &Link, previous: Option<&Link>) -> CommandKind {
    let previous = previous.map(Link::settings);
    CommandKind::SetLink(SetLink { link: link.settings(), previous, nodes: Vec::new() })
}

#[test]
fn a_copy_keeps_its_own_settings_until_they_change_in_the_origin() {
    let mut log = Log::of_nodes(&[""]);
    create_mirror(&mut log, 1);
    let id = topic_id(1);
    let own = TopicConfig { retention_bytes: Some(100), ..TopicConfig::default() };
    let alter = AlterTopic { id, config: own, ..AlterTopic::default() };
    log.follow(CommandKind::AlterTopic(alter)).unwrap();
    let adopt = |config, policy: &str| {
        let settings = BTreeMap::from([(CLEANUP_POLICY.to_owned(), policy.to_owned())]);
        CommandKind::AlterMirror(AlterMirror { id, config, settings })
    };
    log.follow(adopt(TopicConfig::default(), "compact")).unwrap();
    let topic = log.topic(id);
    assert_eq!((topic.config, &*topic.settings[CLEANUP_POLICY]), (own, "compact"));

    let settings = BTreeMap::from([(CLEANUP_POLICY.to_owned(), "delete".to_owned())]);
    let previous_settings = topic.settings.clone();
    let alter = AlterTopic { id, config: own, previous: own, settings, previous_settings };
    log.follow(CommandKind::AlterTopic(alter)).unwrap();
    let limited = TopicConfig { retention_ms: Some(7), ..TopicConfig::default() };
    log.follow(adopt(limited, "compact")).unwrap();
    let topic = log.topic(id);
    assert_eq!((topic.config, &*topic.settings[CLEANUP_POLICY]), (limited, "delete"));
}

#[test]
fn a_hand_over_ends_once_although_its_link_is_changed_or_deleted() {
    let mut log = Log::of_nodes(&[""]);
    log.follow(set_link(&link(None), None)).unwrap();
    create_mirror(&mut log, 1);
    let hand_over = Some(hand_over(1, &[1]));
    let set = |before: &Option<HandOver>, after: &Option<HandOver>| {
        let (before, after) = (before.clone(), after.clone());
        CommandKind::SetHandOver(SetHandOver { link: "hq".to_owned(), before, after })
    };
    log.follow(set(&None, &hand_over)).unwrap();
    let paused = Link { is_paused: true, ..link(None) };
    log.follow(set_link(&paused, Some(&link(None)))).unwrap();
    assert_eq!(log.0.link("hq"), Some(&Link { is_paused: true, ..link(hand_over.clone()) }));
    let remove = CommandKind::RemoveLink(RemoveLink {
        name: "hq".to_owned(),
        lost_cluster: None,
        adopts_added_topics: true,
    });
    assert!(matches!(log.follow(remove.clone()), Err(Rejection::Invalid(_))));

    log.follow(set(&hand_over, &None)).unwrap();
    log.follow(set_link(&link(hand_over), Some(&paused))).unwrap();
    assert_eq!(log.0.link("hq"), Some(&link(None)));
    assert_eq!(log.follow(remove), Ok(0));
}

fn force(hand_over: &HandOver) -> CommandKind {
    let link = "hq".to_owned();
    CommandKind::OpenMirrors(OpenMirrors {
        link,
        hand_over: hand_over.clone(),
        is_forced: true,
        ..OpenMirrors::default()
    })
}

#[test]
fn forced_hand_overs_do_not_replace_each_other() {
    let mut log = Log::of_nodes(&[""]);
    log.follow(set_link(&link(None), None)).unwrap();
    (1..=3).for_each(|n| create_mirror(&mut log, n));
    let planned = Some(hand_over(1, &[1, 2, 3]));
    let set = SetHandOver { link: "hq".to_owned(), before: None, after: planned };
    log.follow(CommandKind::SetHandOver(set)).unwrap();
    log.follow(force(&hand_over(2, &[1]))).unwrap();
    log.follow(force(&hand_over(3, &[3]))).unwrap();
    // The end of the planned one opens only its remaining topic.
    assert_eq!(log.0.link("hq").unwrap().hand_overs, [hand_over(1, &[2])]);
    assert_eq!(log.follow(force(&hand_over(3, &[3]))), Err(Rejection::Stale), "repeated");
}

#[test]
fn a_group_moves_only_with_a_topic_that_it_reads() {
    let mut log = Log::of_nodes(&[""]);
    log.follow(set_link(&link(None), None)).unwrap();
    (1..=2).for_each(|n| create_mirror(&mut log, n));
    let group = Group {
        id: directory(8),
        name: "billing".to_owned(),
        topics: vec!["topic-2".to_owned()],
        ..Group::default()
    };
    let set = SetOriginGroups { link: "hq".to_owned(), groups: vec![group.into()], topology: None };
    log.follow(CommandKind::SetOriginGroups(set)).unwrap();
    log.follow(force(&hand_over(1, &[1]))).unwrap();
    assert!(log.0.groups().named("billing").is_none());
    log.follow(force(&hand_over(2, &[2]))).unwrap();
    assert!(log.0.groups().named("billing").is_some());
}

#[test]
fn a_former_filter_drops_no_new_record_after_a_forced_move() {
    let mut log = Log::of_nodes(&[""]);
    log.follow(set_link(&link(None), None)).unwrap();
    create_mirror(&mut log, 1);
    // The filter has changed at offset 5 of the origin. The copy may end before that offset.
    let former = FormerFilter { filter: "a = 1".to_owned(), ends: LogEnds { offsets: vec![5] } };
    let subscription = Subscription {
        filter: "a = 2".to_owned(),
        former: vec![former],
        ..Subscription::to("topic-1")
    };
    let group = Group {
        id: directory(8),
        topics: vec!["topic-1".to_owned()],
        subscriptions: vec![subscription],
        ..Group::default()
    };
    let set = SetOriginGroups { link: "hq".to_owned(), groups: vec![group.into()], topology: None };
    log.follow(CommandKind::SetOriginGroups(set)).unwrap();
    log.follow(force(&hand_over(1, &[1]))).unwrap();
    let mut moved = log.0.groups().get(directory(8)).unwrap().subscriptions[0].clone();
    assert_eq!([4, 5].map(|offset| moved.filter_at(0, offset).0), ["a = 1 OR a = 2", "a = 2"]);

    moved.keep_until(LogEnds { offsets: vec![3] }, &[0]);
    moved.filter = "a = 3".to_owned();
    assert_eq!([2, 3].map(|offset| moved.filter_at(0, offset).0), ["a = 1 OR a = 2", "a = 3"]);
}

#[test]
fn a_link_can_be_deleted_when_the_topics_of_its_hand_over_are_gone() {
    let mut log = Log::of_nodes(&[""]);
    log.follow(set_link(&link(None), None)).unwrap();
    create_mirror(&mut log, 1);
    let after = Some(hand_over(1, &[1]));
    let set = SetHandOver { link: "hq".to_owned(), before: None, after };
    log.follow(CommandKind::SetHandOver(set)).unwrap();
    let remove = CommandKind::RemoveLink(RemoveLink {
        name: "hq".to_owned(),
        lost_cluster: None,
        adopts_added_topics: true,
    });
    assert!(matches!(log.follow(remove.clone()), Err(Rejection::Invalid(_))));
    log.follow(CommandKind::DeleteTopic(DeleteTopic { id: topic_id(1), began_ms: None })).unwrap();
    assert_eq!(log.follow(remove), Ok(0));
}

fn change(id: Id, event: RoleEvent) -> CommandKind {
    let changes = vec![RoleChange { topic: id, event: Some(event) }];
    CommandKind::ChangeRoles(ChangeRoles { changes, ..ChangeRoles::default() })
}

fn seal_for(cluster: u64) -> Seal {
    let successor = RemoteTopic { cluster: directory(cluster), topic: topic_id(2) };
    Seal { token: directory(cluster), successor }
}

#[test]
fn a_topic_moves_to_one_cluster_and_then_gets_no_partitions() {
    let mut log = Log::of_nodes(&[""]);
    let id = topic_id(1);
    log.create(id, "orders", &[&[1]]).unwrap();
    let seal =
        |cluster, version| change(id, RoleEvent::Seal(SealAt { version, seal: seal_for(cluster) }));
    let complete = |cluster| {
        let seal = seal_for(cluster);
        change(id, RoleEvent::HandOver(HandOverTo { seal, owner_epoch: 1 }))
    };
    let add = |from| {
        let partitions = vec![Placement { nodes: vec![1] }];
        CommandKind::AddPartitions(AddPartitions { id, from, partitions, additions: Vec::new() })
    };
    log.follow(add(1)).unwrap();
    assert_eq!(log.follow(complete(7)), Err(Rejection::Stale), "it was not sealed");
    log.follow(seal(7, 0)).unwrap();
    assert_eq!(log.follow(seal(8, 1)), Err(Rejection::Stale));
    assert_eq!(log.follow(add(2)), Err(Rejection::Stale), "the other cluster lacks its records");
    for _ in 0..2 {
        log.follow(complete(7)).unwrap();
        assert_eq!(log.topic(id).successor(), Some(directory(7)));
    }
    assert_eq!(log.follow(complete(8)), Err(Rejection::Stale));
    assert_eq!(log.follow(add(2)), Err(Rejection::Stale));
}

#[test]
fn a_seal_that_arrives_after_the_end_of_its_hand_over_has_no_effect() {
    let mut log = Log::of_nodes(&[""]);
    let id = topic_id(1);
    log.create(id, "orders", &[&[1]]).unwrap();
    let seal = change(id, RoleEvent::Seal(SealAt { version: 0, seal: seal_for(7) }));
    log.follow(seal.clone()).unwrap();
    assert!(!log.topic(id).accepts_records());
    log.follow(change(id, RoleEvent::Release(directory(7)))).unwrap();
    assert!(log.topic(id).accepts_records());
    assert_eq!(log.follow(seal), Err(Rejection::Stale));
    assert!(log.topic(id).accepts_records());
}

#[test]
fn a_change_of_a_link_undoes_no_other_change() {
    let mut log = Log::of_nodes(&[""]);
    let known = link(None);
    log.follow(set_link(&known, None)).unwrap();
    let paused = Link { is_paused: true, ..known.clone() };
    let without_copy = Link { deleted_topics: vec!["orders".to_owned()], ..known.clone() };
    log.follow(set_link(&without_copy, Some(&known))).unwrap();
    assert_eq!(log.follow(set_link(&paused, Some(&known))), Err(Rejection::Stale));
    assert_eq!(log.0.link("hq"), Some(&without_copy));
}

#[test]
fn a_link_that_is_deleted_leaves_the_other_cluster_known() {
    let mut log = Log::of_nodes(&[""]);
    log.follow(set_link(&link(None), None)).unwrap();
    log.follow(CommandKind::RemoveLink(RemoveLink {
        name: "hq".to_owned(),
        lost_cluster: None,
        adopts_added_topics: true,
    }))
    .unwrap();
    let known: Vec<_> = log.0.clusters().map(|cluster| cluster.id).collect();
    assert_eq!(known, [directory(7)]);
}

#[test]
fn a_cluster_that_is_gone_for_good_is_forgotten_with_its_group() {
    let mut log = Log::of_nodes(&[""]);
    log.follow(set_link(&link(None), None)).unwrap();
    let lost = directory(7);
    let group = Group {
        id: directory(8),
        name: format!("link.{}", lost.uuid()),
        kind: GroupKind::Link { excluded_topics: Vec::new() },
        topics: vec!["*".to_owned()],
        ..Group::default()
    };
    log.follow(CommandKind::SetLinkGroup(SetLinkGroup { group: group.into() })).unwrap();
    let remove =
        RemoveLink { name: "hq".to_owned(), lost_cluster: Some(lost), adopts_added_topics: true };
    log.follow(CommandKind::RemoveLink(remove)).unwrap();
    assert_eq!(
        (log.0.links().len(), log.0.clusters().len(), log.0.groups().iter().len()),
        (0, 0, 0)
    );
}

#[test]
fn a_link_keeps_the_given_addresses_and_follows_those_of_the_nodes() {
    let mut log = Log::of_nodes(&[""]);
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let new = Link { given_servers: names(&["hq:1"]), ..link(None) };
    let nodes = names(&["hq:1", "hq:2"]);
    log.follow(CommandKind::SetLink(SetLink { link: new, previous: None, nodes })).unwrap();
    assert_eq!(log.0.link("hq").unwrap().servers, names(&["hq:1", "hq:2"]));
    let cluster = RemoteCluster { id: directory(7), servers: names(&["hq:3"]) };
    log.follow(CommandKind::SetCluster(cluster)).unwrap();
    assert_eq!(log.0.link("hq").unwrap().servers, names(&["hq:1", "hq:3"]));
}

#[test]
fn the_gaps_of_a_copy_are_added_up_once_and_deleted_with_it() {
    let mut log = Log::of_nodes(&[""]);
    create_mirror(&mut log, 1);
    let topic = topic_id(1);
    let gap = |first_offset, end_offset| {
        let records = end_offset - first_offset;
        CommandKind::NoteGap(Gap { topic, first_offset, end_offset, records, ..Gap::default() })
    };
    for noted in [gap(10, 20), gap(10, 20), gap(30, 35)] {
        log.follow(noted).unwrap();
    }
    let state = State::from_checkpoint(&log.0.checkpoint()).unwrap();
    let found = state.gap(topic, 0).unwrap();
    assert_eq!((found.first_offset, found.end_offset, found.records), (10, 35, 15));
    log.follow(CommandKind::DeleteTopic(DeleteTopic { id: topic, began_ms: None })).unwrap();
    assert_eq!(log.0.gap(topic, 0), None);
    assert!(log.follow(gap(10, 20)).is_err());
}
