//! Tests of the classic protocol: members with numbers, and a clock that the test moves.

use quipu_engine::group::GroupKind;

use super::*;
use crate::messages::groups::SyncGroupRequestAssignment;

type Joined = oneshot::Receiver<JoinGroupResponse>;

/// A group with its clock.
struct Test {
    group: Classic,
    now: Instant,
}

/// Returns a member that knows two assignors.
fn joining(id: &str) -> Joining {
    let protocol = |name: &str| (name.to_owned(), Bytes::from(format!("{id} {name}")));
    Joining {
        id: id.to_owned(),
        is_new: false,
        can_skip_assignment: true,
        instance: None,
        client_id: String::new(),
        address: String::new(),
        session_timeout: Duration::from_secs(10),
        rebalance_timeout: Duration::from_secs(60),
        protocol_type: "consumer".to_owned(),
        protocols: vec![protocol("range"), protocol("sticky")],
    }
}

fn request(id: &str, generation: i32) -> SyncGroupRequest {
    let member_id = id.to_owned();
    SyncGroupRequest { generation_id: generation, member_id, ..SyncGroupRequest::default() }
}

#[test]
fn members_do_not_keep_the_memory_of_their_requests() {
    let mut test = Test::new();
    let large = Bytes::from(vec![0; 1 << 20]);
    let protocols = vec![("range".to_owned(), large.slice(..4))];
    let _joined = test.join(Joining { protocols, ..joining("a") });
    assert!(large.is_unique(), "a part of the request is still in use");
}

impl Test {
    fn new() -> Self {
        Self { group: Classic::load(&Group::default(), Instant::now()), now: Instant::now() }
    }

    /// Returns a group whose members have their assignments.
    fn with_members(ids: &[&str]) -> Self {
        let mut test = Self::new();
        let joined: Vec<_> = ids.iter().map(|id| test.join(joining(id))).collect();
        test.pass(FIRST_DELAY_MAX);
        let generation = joined.into_iter().map(|joined| get(joined).generation_id).max().unwrap();
        test.assign(ids, generation);
        test
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        self.group.tick(self.now);
    }

    fn join(&mut self, joining: Joining) -> Joined {
        let (reply, joined) = oneshot::channel();
        self.group.join(joining, self.now, reply);
        joined
    }

    fn sync(&mut self, request: SyncGroupRequest) -> oneshot::Receiver<SyncGroupResponse> {
        let (reply, synced) = oneshot::channel();
        self.group.sync(request, self.now, reply);
        synced
    }

    fn heartbeat(&mut self, id: &str, generation: i32) -> i16 {
        self.group.heartbeat(id, None, generation, self.now)
    }

    /// Lets all members synchronize. Each gets its own id as assignment.
    fn assign(&mut self, ids: &[&str], generation: i32) {
        let assigned = |id: &&str| SyncGroupRequestAssignment {
            member_id: (*id).to_owned(),
            assignment: Bytes::copy_from_slice(id.as_bytes()),
        };
        let assignments: Vec<_> = ids.iter().map(assigned).collect();
        let leader = self.group.leader.clone();
        let synced: Vec<_> = ids
            .iter()
            .map(|id| {
                let assignments = if *id == leader { assignments.clone() } else { Vec::new() };
                self.sync(SyncGroupRequest { assignments, ..request(id, generation) })
            })
            .collect();
        self.store();
        for (id, synced) in ids.iter().zip(synced) {
            assert_eq!(get(synced).assignment, id.as_bytes());
        }
    }

    /// Stores the result in the metadata.
    fn store(&mut self) -> Outcome {
        let outcome = self.group.start_storing().expect("there is a result");
        assert_eq!(self.group.start_storing(), None, "one command runs at a time");
        self.group.on_stored(outcome.generation, self.now);
        outcome
    }
}

#[track_caller]
fn get<T>(mut response: oneshot::Receiver<T>) -> T {
    response.try_recv().expect("the request is answered")
}

#[test]
fn the_first_members_get_one_generation() {
    let mut test = Test::new();
    let a = test.join(joining("a"));
    test.pass(FIRST_DELAY / 2);
    let b = test.join(joining("b"));
    test.pass(FIRST_DELAY);
    let a = get(a);
    assert_eq!((a.error_code, a.generation_id, a.leader.as_str()), (NONE, 1, "a"));
    assert_eq!(a.protocol_name.as_deref(), Some("range"));
    let subscriptions: Vec<_> = a.members.iter().map(|member| &member.metadata[..]).collect();
    assert_eq!(subscriptions, [b"a range", b"b range"]);
    assert!(get(b).members.is_empty(), "only the leader assigns");
    test.assign(&["a", "b"], 1);
}

#[test]
fn members_get_their_assignments_after_the_metadata_has_them() {
    let mut test = Test::new();
    let joined = test.join(joining("a"));
    test.pass(FIRST_DELAY);
    assert_eq!(get(joined).generation_id, 1);
    let mut synced = test.sync(request("a", 1));
    assert!(synced.try_recv().is_err());
    assert_eq!(test.group.commit("a", None, 1, test.now), Err(REBALANCE_IN_PROGRESS));
    let outcome = test.store();
    assert_eq!((outcome.previous, outcome.generation), (0, 1));
    assert_eq!(get(synced).error_code, NONE);
    assert_eq!(test.group.commit("a", None, 1, test.now), Ok(1));
}

#[test]
fn a_new_member_lets_the_others_join_again() {
    let mut test = Test::with_members(&["a", "b"]);
    let mut c = test.join(joining("c"));
    assert_eq!(test.heartbeat("a", 1), REBALANCE_IN_PROGRESS);
    assert_eq!(test.group.commit("a", None, 1, test.now), Ok(1), "members commit before they join");
    let a = test.join(joining("a"));
    assert!(c.try_recv().is_err());
    let b = test.join(joining("b"));
    for joined in [a, b, c] {
        assert_eq!(get(joined).generation_id, 2);
    }
    assert_eq!(test.heartbeat("a", 1), ILLEGAL_GENERATION);
    assert_eq!(test.group.commit("a", None, 1, test.now), Err(ILLEGAL_GENERATION));
    test.assign(&["a", "b", "c"], 2);
}

#[test]
fn a_member_that_does_not_join_again_is_removed() {
    let mut test = Test::with_members(&["a", "b"]);
    let mut c = test.join(joining("c"));
    let a = test.join(joining("a"));
    for _ in 0..12 {
        test.pass(Duration::from_secs(4));
        test.heartbeat("b", 1);
    }
    assert!(c.try_recv().is_err(), "b has 60 s");
    test.pass(Duration::from_secs(12));
    assert_eq!(get(a).generation_id, 2);
    assert_eq!(test.heartbeat("b", 2), UNKNOWN_MEMBER_ID);
}

#[test]
fn a_silent_member_and_one_that_leaves_are_removed() {
    let mut test = Test::with_members(&["a", "b", "c"]);
    test.pass(Duration::from_secs(6));
    assert_eq!((test.heartbeat("a", 1), test.heartbeat("b", 1)), (NONE, NONE));
    test.pass(Duration::from_secs(6));
    assert_eq!(test.heartbeat("c", 1), UNKNOWN_MEMBER_ID);
    assert_eq!(test.heartbeat("a", 1), REBALANCE_IN_PROGRESS);
    assert_eq!(test.group.leave("a", None, test.now), NONE);
    assert_eq!(test.group.leave("b", None, test.now), NONE);
    let outcome = test.store();
    assert_eq!((outcome.generation, outcome.members.len()), (2, 0));
    assert!(test.group.is_idle());
}

#[test]
fn a_member_that_joins_while_the_result_is_stored_causes_another_rebalance() {
    let mut test = Test::new();
    let joined = test.join(joining("a"));
    test.pass(FIRST_DELAY);
    assert_eq!(get(joined).generation_id, 1);
    let synced = test.sync(request("a", 1));
    let outcome = test.group.start_storing().unwrap();
    let mut b = test.join(joining("b"));
    test.group.on_stored(outcome.generation, test.now);
    assert_eq!(get(synced).error_code, NONE);
    assert_eq!(test.heartbeat("a", 1), REBALANCE_IN_PROGRESS);
    assert!(b.try_recv().is_err());
    assert_eq!(get(test.join(joining("a"))).generation_id, 2);
}

#[test]
fn a_static_member_returns_without_a_rebalance() {
    let mut test = Test::new();
    let member = |id: &str| {
        let protocols = joining("x").protocols;
        Joining { instance: Some("i".to_owned()), protocols, ..joining(id) }
    };
    let joined = test.join(member("a"));
    test.pass(FIRST_DELAY);
    assert_eq!(get(joined).leader, "a");
    test.assign(&["a"], 1);
    let again = get(test.join(Joining { is_new: true, ..member("b") }));
    assert_eq!((again.generation_id, again.skip_assignment), (1, true));
    assert_eq!(get(test.sync(request("b", 1))).assignment, &b"a"[..]);
    let instance = "i".to_owned();
    assert_eq!(test.group.heartbeat("a", Some(&instance), 1, test.now), FENCED_INSTANCE_ID);
    assert_eq!(get(test.join(member("a"))).error_code, FENCED_INSTANCE_ID);
}

/// The leader knows only the former id, and assigns nothing to the new one.
#[test]
fn a_static_member_that_returns_during_an_assignment_causes_another_rebalance() {
    let mut test = Test::new();
    let member = |id: &str| Joining {
        is_new: true,
        instance: Some("i".to_owned()),
        protocols: joining("x").protocols,
        ..joining(id)
    };
    let joined = [test.join(joining("leader")), test.join(member("a"))];
    test.pass(FIRST_DELAY_MAX);
    let generation = joined.map(|joined| get(joined).generation_id)[0];
    let mut again = test.join(member("b"));
    assert!(again.try_recv().is_err(), "it must wait for the leader");
    assert_eq!(test.heartbeat("leader", generation), REBALANCE_IN_PROGRESS);
}

/// Returns a consumer's subscription. `rest` describes the partitions that it had.
fn subscription(topic: &str, rest: &[u8]) -> Bytes {
    let mut bytes = vec![0, 3, 0, 0, 0, 1, 0, topic.len() as u8];
    bytes.extend(topic.as_bytes());
    bytes.extend(rest);
    bytes.into()
}

#[test]
fn a_static_member_can_return_with_other_owned_partitions_but_not_with_other_topics() {
    let mut test = Test::new();
    let member = |id: &str, topic: &str, rest: &[u8]| Joining {
        is_new: true,
        instance: Some("i".to_owned()),
        protocols: vec![("range".to_owned(), subscription(topic, rest))],
        ..joining(id)
    };
    let joined = test.join(member("a", "orders", b"owned"));
    test.pass(FIRST_DELAY);
    get(joined);
    test.assign(&["a"], 1);
    assert_eq!(get(test.join(member("b", "orders", b""))).generation_id, 1);
    let changed = test.join(member("c", "payments", b""));
    assert_eq!(get(changed).generation_id, 2);
}

#[test]
fn members_must_have_a_common_assignor() {
    let mut test = Test::with_members(&["a"]);
    let other = vec![("other".to_owned(), Bytes::new())];
    let refused = get(test.join(Joining { protocols: other, ..joining("b") }));
    assert_eq!(refused.error_code, INCONSISTENT_GROUP_PROTOCOL);
    let refused = get(test.join(Joining { protocol_type: "connect".to_owned(), ..joining("b") }));
    assert_eq!(refused.error_code, INCONSISTENT_GROUP_PROTOCOL);
    assert_eq!(test.heartbeat("a", 1), NONE);
}

/// Returns the group in the metadata.
fn stored(outcome: &Outcome) -> Group {
    Group {
        generation: outcome.generation,
        kind: GroupKind::Classic(Some(outcome.classic.clone())),
        members: outcome.members.clone(),
        ..Group::default()
    }
}

#[test]
fn a_new_coordinator_continues_with_the_stored_members() {
    let mut test = Test::new();
    let joined = test.join(joining("a"));
    test.pass(FIRST_DELAY);
    let generation = get(joined).generation_id;
    let assigned = SyncGroupRequestAssignment {
        member_id: "a".to_owned(),
        assignment: Bytes::from_static(b"0, 1"),
    };
    let synced =
        test.sync(SyncGroupRequest { assignments: vec![assigned], ..request("a", generation) });
    let outcome = test.store();
    assert_eq!(get(synced).assignment, &b"0, 1"[..]);
    test.group = Classic::load(&stored(&outcome), test.now);
    assert_eq!(test.heartbeat("a", generation), NONE);
    assert_eq!(get(test.sync(request("a", generation))).assignment, &b"0, 1"[..]);
    assert!(
        test.group.is_current(outcome.generation) && !test.group.is_current(outcome.generation + 1)
    );
}

#[test]
fn the_subscriptions_of_a_group_have_a_maximum_size() {
    let mut test = Test::new();
    let with_bytes = |id, bytes| {
        let protocols = vec![("range".to_owned(), vec![0; bytes].into())];
        Joining { protocols, ..joining(id) }
    };
    let a = test.join(with_bytes("a", SUBSCRIPTIONS_BYTES_MAX - 1_000));
    assert_eq!(get(test.join(with_bytes("b", 2_000))).error_code, GROUP_MAX_SIZE_REACHED);
    test.pass(FIRST_DELAY);
    assert_eq!(get(a).error_code, NONE);
}

/// The metadata has the id of its former process. The client takes an error for a second one with
/// its instance id, and ends.
#[test]
fn a_static_member_that_has_started_again_continues_with_a_new_coordinator() {
    let mut test = Test::new();
    let instance = Some("i".to_owned());
    let member = |id: &str| Joining { instance: instance.clone(), ..joining(id) };
    let joined = test.join(member("a"));
    test.pass(FIRST_DELAY);
    let generation = get(joined).generation_id;
    let mut synced = test.sync(request("a", generation));
    let outcome = test.store();
    assert_eq!(synced.try_recv().unwrap().error_code, NONE);
    test.group = Classic::load(&stored(&outcome), test.now);
    let mut heartbeat =
        |id: &str| test.group.heartbeat(id, instance.as_ref(), generation, test.now);
    assert_eq!([heartbeat("b"), heartbeat("a"), heartbeat("b")], [NONE, FENCED_INSTANCE_ID, NONE]);
}
