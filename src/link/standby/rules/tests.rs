//! Enumerates all states that a pair reaches with a few commands of the operator, while each
//! cluster may act arbitrarily late on what it has seen of the other.

use std::collections::HashSet;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{ChangePair, Command, CommandKind, Switchover};

use super::*;

const COMMANDS_MAX: u64 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The cluster decides on its reaction to the peer's present status.
    Observe,
    /// It applies that decision.
    Act,
    /// A standby has copied the seals, and asks for confirmation.
    Confirm,
    /// A switchover takes too long.
    GiveUp,
    Switchover,
    Failover,
    Fence,
}

const STEPS: [Step; 7] = {
    use Step::{Act, Confirm, Failover, Fence, GiveUp, Observe, Switchover};
    [Observe, Act, Confirm, GiveUp, Switchover, Failover, Fence]
};

#[derive(Clone)]
struct World {
    clusters: [State; 2],
    decided: [Option<ChangePair>; 2],
    commands: u64,
    /// True from a failover until the other cluster has stopped serving.
    may_have_two: bool,
    has_fence: bool,
    history: Vec<(usize, Step)>,
}

fn id(number: u64) -> Id {
    Id { high: 0, low: number + 1 }
}

impl World {
    fn new() -> Self {
        let clusters = [0, 0].map(State::starting_after);
        let mut world = Self {
            clusters,
            decided: [None, None],
            commands: 0,
            may_have_two: false,
            has_fence: false,
            history: Vec::new(),
        };
        let meeting = |peer| Meeting {
            peer: Peer { cluster: id(peer), ..Peer::default() },
            id: id(0),
            epoch: 1,
            takeovers: 0,
        };
        world.apply(0, PairEvent::Meet(meeting(1)));
        world.apply(1, PairEvent::Follow(meeting(0)));
        world
    }

    fn pair(&self, side: usize) -> &Pair {
        self.clusters[side].pair()
    }

    fn status(&self, side: usize) -> ClusterStatus {
        let pair = self.pair(side);
        let text = |id: Id| id.uuid().to_string();
        let role = match pair.role() {
            PairRole::Primary => ClusterRole::Primary,
            PairRole::Sealed => ClusterRole::Sealed,
            PairRole::Standby => ClusterRole::Standby,
        };
        ClusterStatus {
            cluster_id: text(id(side as u64)),
            role: role.into(),
            pair_id: pair.id.map_or_default(text),
            epoch: pair.epoch,
            takeovers: pair.takeovers,
            switchover_token: pair.switchover.map_or_default(|it| text(it.token)),
            switchover_epoch: pair.switchover.map_or(0, |it| it.epoch),
            ..ClusterStatus::default()
        }
    }

    fn apply(&mut self, side: usize, event: PairEvent) {
        self.propose(side, ChangePair { version: self.pair(side).version, event: Some(event) });
    }

    fn propose(&mut self, side: usize, change: ChangePair) {
        let state = &mut self.clusters[side];
        let is_current = change.version == state.pair().version;
        let command = Command { kind: Some(CommandKind::ChangePair(change)) };
        let result = state.apply(state.applied_index() + 1, 0, &command).unwrap();
        assert_eq!(result.is_ok(), is_current, "{command:?} after {:?}", self.history);
    }

    fn primaries(&self) -> usize {
        (0..2).filter(|side| self.pair(*side).role() == PairRole::Primary).count()
    }

    /// Takes a step, and returns false if the cluster cannot take it.
    fn take(&mut self, side: usize, step: Step) -> bool {
        let pair = self.pair(side).clone();
        let peer = self.status(1 - side);
        // The clock is ahead of all earlier epochs.
        let epoch = pair.epoch.max(peer.epoch).max(peer.switchover_epoch) + 1;
        let begun = pair.switchover.filter(|it| it.epoch == 0);
        let is_command = matches!(step, Step::Switchover | Step::Failover | Step::Fence);
        if is_command && self.commands == COMMANDS_MAX {
            return false;
        }
        self.commands += u64::from(is_command);
        self.history.push((side, step));
        match (step, begun) {
            (Step::Observe, _) => {
                let cluster = id(side as u64);
                let event = react(&Sides { cluster, pair: &pair, peer: &peer, addresses: &[] });
                self.decided[side] =
                    event.map(|it| ChangePair { version: pair.version, event: Some(it) });
                return self.decided[side].is_some();
            }
            (Step::Act, _) => match self.decided[side].take() {
                Some(change) => self.propose(side, change),
                None => return false,
            },
            (Step::Confirm, Some(begun))
                if pair.is_following()
                    && peer.role() == ClusterRole::Sealed
                    && id_of(&peer.switchover_token) == Some(begun.token) =>
            {
                self.apply(side, PairEvent::Switch(Switchover { epoch, ..begun }));
            }
            (Step::GiveUp, Some(_)) if pair.role() != PairRole::Primary => {
                self.apply(side, PairEvent::Reopen(()));
            }
            (Step::Switchover, _) if pair.is_following() && pair.switchover.is_none() => {
                let token = id(100 + self.commands);
                self.apply(side, PairEvent::Switch(Switchover { token, epoch: 0 }));
            }
            (Step::Failover, _) => {
                self.apply(side, PairEvent::TakeOver(TakeOver { id: id(0), epoch, skips: 1 }));
                self.may_have_two = true;
            }
            (Step::Fence, _) if !pair.is_standby() => {
                let answered = fence(&pair, Some(&peer));
                assert_eq!(answered.is_err(), peer.role() == ClusterRole::Standby);
                self.apply(side, fence(&pair, None).unwrap());
                assert!(self.pair(side).is_standby() && self.pair(side).epoch == pair.epoch);
                self.has_fence = true;
            }
            _ => return false,
        }
        let is_at_rest =
            |side| self.pair(side).is_standby() && self.pair(side).switchover.is_none();
        if is_at_rest(0) || is_at_rest(1) {
            self.may_have_two = false;
        }
        true
    }

    /// Returns the state in which the pair ends if the clusters reach each other from now on.
    fn connected(&self) -> Self {
        let mut world = self.clone();
        for _ in 0..20 {
            let mut is_changed = false;
            for side in 0..2 {
                for step in [Step::Act, Step::Observe, Step::Confirm] {
                    is_changed |= world.take(side, step);
                }
            }
            if !is_changed {
                return world;
            }
        }
        panic!("the clusters never agree after {:?}", self.history);
    }

    /// Returns all that decides about the future. A late decision has no effect.
    fn key(&self) -> String {
        let sides = [0, 1].map(|side| {
            let pair = self.pair(side);
            let decided = self.decided[side].as_ref().filter(|it| it.version == pair.version);
            (Pair { version: 0, ..pair.clone() }, decided.map(|it| it.event.clone()))
        });
        format!("{sides:?} {} {} {}", self.commands, self.may_have_two, self.has_fence)
    }
}

#[test]
fn only_a_failover_makes_two_primaries_and_only_a_fence_leaves_none() {
    let mut seen = HashSet::new();
    let mut pending = vec![World::new()];
    while let Some(world) = pending.pop() {
        let history = &world.history;
        assert!(world.primaries() < 2 || world.may_have_two, "two primaries after {history:?}");
        let end = world.connected();
        assert!(end.primaries() < 2, "two primaries remain after {history:?}");
        assert!(end.primaries() == 1 || world.has_fence, "no primary remains after {history:?}");
        if world.primaries() == 2 {
            let later = usize::from(world.pair(1).epoch > world.pair(0).epoch);
            assert!(!end.pair(later).is_standby(), "the later primary yields after {history:?}");
        }
        for side in 0..2 {
            for step in STEPS {
                let mut next = world.clone();
                if next.take(side, step) && seen.insert(next.key()) {
                    pending.push(next);
                }
            }
        }
    }
    assert!(seen.len() > 1_000, "only {} states were reached", seen.len());
}
