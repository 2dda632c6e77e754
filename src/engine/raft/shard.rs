//! A shard: many groups with their state machines, stepped together.
//!
//! A step processes all inputs since the last one, and returns the effects for all changed groups.
//! It has no I/O, and time is an argument, so equal inputs give equal outputs. Under load, batches
//! form by themselves: inputs that arrive while effects are performed become one step.
//!
//! Groups tick in turn, in slices of a tick, so that a step never has to visit ten thousand groups.
//! Quiescent groups do not tick.
//!
//! # Invariants
//! * Only committed entries are published to readers, because other entries can still disappear.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quipu_protocol::types::{LogId, NodeId};
use rustc_hash::FxHashMap;

use super::config::Config;
use super::error::{Dropped, NotProposed};
use super::group::{Durability, Group, Impairment, InitialState, ReplicaView, Role, splitmix64};
use super::hard_state::Checkpoint;
use super::host::Impairments;
use super::input::Input;
use super::log_view::SnapshotBase;
use super::message::{MessageKind, PeerMessage, Priority};
use super::outputs::{Outputs, ReplicaStatus};
use super::peers::{Heartbeat, Peers};
use super::repair::{RepairState, send_repair_entries};
use super::state_machine::{Clock, RequestId, StateMachine};

/// A group with its state machine.
#[derive(Debug)]
struct Slot<M> {
    group: Group,
    machine: M,
    published: Option<ReplicaStatus>,
    is_touched: bool,
    /// Time of the last step that involved the group, as in [`Shard::awake_ms`].
    advanced_ms: u64,
}

impl<M> Slot<M> {
    /// Returns true if the group is quiescent and healthy.
    fn is_asleep(&self) -> bool {
        self.group.is_quiescent() && self.group.impairment().is_none()
    }

    /// Adds the slot `at` to the `touched` ones, which are processed in this step.
    fn touch(&mut self, at: usize, touched: &mut Vec<usize>) {
        if !std::mem::replace(&mut self.is_touched, true) {
            touched.push(at);
        }
    }
}

/// Many groups, stepped together.
#[derive(Debug)]
pub struct Shard<M: StateMachine> {
    pub(super) config: Config,
    seed: u64,
    /// A slot takes kilobytes. Without the box, so would each free place.
    slots: Vec<Option<Box<Slot<M>>>>,
    by_id: FxHashMap<LogId, usize>,
    free: Vec<usize>,
    touched: Vec<usize>,
    /// Token of the next disk write.
    tokens: u64,
    /// Group of each token that is not reported yet.
    waiting: FxHashMap<u64, LogId>,
    /// The slots of all groups that are not [asleep](Slot::is_asleep), and some others. Only they
    /// tick and are searched for problems, so that idle groups cost nothing.
    awake: BTreeSet<usize>,
    next_slice_ms: u64,
    slice: usize,
    /// Number of slices of the current tick.
    slices: usize,
    /// The node id, known from the first group on.
    pub(super) node: Option<NodeId>,
    heartbeat: Heartbeat,
    peers: Peers,
    /// Time in milliseconds for the timeouts of other nodes. Periods in which this process was
    /// suspended do not count, because their messages are still waiting to be read.
    awake_ms: u64,
    stepped_ms: u64,
    /// Repairs of corrupt logs.
    pub(super) repairs: BTreeMap<LogId, RepairState>,
    /// Logs that are being verified before a repair request is rejected.
    pub(super) verifying: BTreeSet<LogId>,
}

impl<M: StateMachine> Shard<M> {
    /// Creates a shard without groups. `seed` determines the election timeouts of its groups and
    /// must differ between nodes.
    pub fn new(config: Config, seed: u64, now: Clock) -> Self {
        let process = splitmix64(seed ^ now.wall_ms.cast_unsigned());
        Self::one_of_many(config, seed, now, (0, 1, process), 1)
    }

    /// Creates one of several shards of a node. `position` is its number, the number of shards, and
    /// an id of the process that is unique on the node. Tokens start at `first_token`, so that
    /// shards can share the sync threads.
    pub fn one_of_many(
        config: Config,
        seed: u64,
        now: Clock,
        position: (usize, usize, u64),
        first_token: u64,
    ) -> Self {
        assert!(first_token > 0, "token 0 is reserved for syncs that no group waits for");
        let (shard, shards, process) = position;
        Self {
            config,
            seed,
            slots: Vec::new(),
            by_id: FxHashMap::default(),
            free: Vec::new(),
            touched: Vec::new(),
            tokens: first_token,
            waiting: FxHashMap::default(),
            awake: BTreeSet::new(),
            next_slice_ms: now.monotonic_ms,
            slice: 0,
            slices: 1,
            node: None,
            heartbeat: Heartbeat { process: process | 1, shard, shards },
            peers: Peers::default(),
            awake_ms: 0,
            stepped_ms: now.monotonic_ms,
            repairs: BTreeMap::new(),
            verifying: BTreeSet::new(),
        }
    }

    /// Returns the time of the next step if there are no inputs before.
    pub fn next_tick_ms(&self) -> u64 {
        let heartbeat_ms =
            (self.stepped_ms + 1).next_multiple_of(self.config.heartbeat_interval_ms());
        if self.is_idle() { heartbeat_ms } else { heartbeat_ms.min(self.next_slice_ms) }
    }

    /// Returns true if the shard has no work but its heartbeats.
    pub(super) fn is_idle(&self) -> bool {
        self.awake.is_empty() && self.repairs.is_empty()
    }

    /// Returns the time of the last step: [`Clock::monotonic_ms`].
    pub fn stepped_ms(&self) -> u64 {
        self.stepped_ms
    }

    /// Returns a group of this shard.
    pub fn group(&self, id: LogId) -> Option<&Group> {
        self.slot(id).map(|slot| &slot.group)
    }

    /// Returns the state machine of a group.
    pub fn machine(&self, id: LogId) -> Option<&M> {
        self.slot(id).map(|slot| &slot.machine)
    }

    /// Returns the state of a group's replica.
    pub(super) fn inspect(&self, id: LogId) -> ReplicaView {
        match (self.group(id), self.waiting_for_repair(id)) {
            (Some(group), _) => ReplicaView::Runs(Box::new(group.inspect())),
            (None, Some(replica)) => ReplicaView::WaitsForRepair(replica),
            (None, None) => ReplicaView::Nothing,
        }
    }

    /// Returns the ids of all groups, sorted.
    pub fn groups(&self) -> impl Iterator<Item = LogId> {
        self.by_id.keys().copied().collect::<BTreeSet<_>>().into_iter()
    }

    /// Returns the groups that are not healthy, as far as this shard knows.
    pub(super) fn impairments(&self) -> Impairments {
        let groups = self.awake.iter().filter_map(|at| Some(&self.slots[*at].as_ref()?.group));
        let impaired = groups.filter_map(|group| Some((group.id(), group.impairment()?)));
        let waiting = self.waiting_for_repairs().map(|group| {
            let reason = "its log is corrupt, and other replicas must repair it first".to_owned();
            (group, Impairment { stopped: Some(reason), ..Impairment::default() })
        });
        impaired.chain(waiting).collect()
    }

    fn slot(&self, id: LogId) -> Option<&Slot<M>> {
        self.by_id.get(&id).and_then(|at| self.slots[*at].as_deref())
    }

    /// Returns the encoded checkpoint for a segment of `group` that starts after `index`. See
    /// [`StateMachine::checkpoint_at`].
    ///
    /// # Panics
    /// If the shard does not have the group.
    pub fn checkpoint_at(&self, group: LogId, index: u64) -> Option<Bytes> {
        let slot = self.slot(group).expect("a group with disk writes is in its shard");
        let membership = slot.group.membership().clone();
        let state = slot.machine.checkpoint_at(index, &slot.group)?;
        debug_assert_eq!(M::restore(&state).err(), None, "{group} could not restart at {index}");
        Some(Checkpoint { membership, state }.encode())
    }

    /// Processes all inputs up to `now` and adds the results to `out`.
    pub fn step(&mut self, now: Clock, inputs: &mut Vec<Input<M>>, out: &mut Outputs<M>) {
        let passed_ms = now.monotonic_ms.saturating_sub(self.stepped_ms);
        let planned_ms = self.next_tick_ms().saturating_sub(self.stepped_ms);
        self.awake_ms += passed_ms.min(planned_ms.max(self.config.tick_ms()));
        self.stepped_ms = now.monotonic_ms;
        for input in inputs.drain(..) {
            self.take(now, input, out);
        }
        self.tick(now, out);
        self.request_repairs(now, out);
        let mut touched = std::mem::take(&mut self.touched);
        for at in touched.drain(..) {
            self.advance(at, out);
        }
        self.touched = touched;
    }

    fn take(&mut self, now: Clock, input: Input<M>, out: &mut Outputs<M>) {
        match input {
            Input::Open(initial, machine) => self.open(*initial, machine),
            Input::Close(group) => self.close(group, out),
            Input::Corrupt(damaged) => self.note_damaged(damaged),
            Input::MissingEntries { group, gap } => self.note_missing(now, group, gap),
            Input::RepairEntries(repair_read, entries) => {
                send_repair_entries(&repair_read, entries, out);
            }
            Input::RepairVerified(repair_read, verified) => {
                self.take_verified(repair_read, verified, out);
            }
            Input::Messages(messages) => {
                messages.into_iter().for_each(|message| self.receive(now, message, out));
            }
            Input::Request { group, request_id, request } => match self.touch(group) {
                Some(Slot { group, machine, .. }) => {
                    // If the replica is not the leader, waking it verifies that the leader it names
                    // still exists.
                    group.wake();
                    machine.handle_request(request_id, request, group, now, &mut out.responses);
                }
                None => out.responses.push((request_id, M::unknown_group())),
            },
            Input::Stored(token) => {
                if let Some(group) = self.waiting.remove(&token) {
                    self.notify(group, |group| group.stored(token));
                }
            }
            Input::Fetched { group, first_index, entries } => {
                self.notify(group, |group| group.fetched(first_index, entries.as_deref()));
            }
            Input::Base { group, base } => self.notify(group, |group| group.base_fetched(base)),
            Input::CorruptBase { group } => self.notify(group, Group::base_unavailable),
            Input::Lost { group, to } => self.notify(group, |group| group.lost(to)),
            Input::StartAdvanced { group, start } => {
                self.notify(group, |group| group.start_advanced(start));
            }
            Input::Ended(node) => self.peers.ended(node),
            Input::Campaign(group) => self.notify(group, Group::campaign),
            Input::Transfer { group, request_id, to } => {
                let decide = |slot: &mut Slot<M>| {
                    slot.group.wake();
                    slot.group.transfer_leader(to).map(|()| 0)
                };
                self.decide(group, request_id, out, decide);
            }
            Input::Change { group, request_id, term, operations } => {
                let decide = |slot: &mut Slot<M>| {
                    let entry = slot.group.propose_change(term, operations, now.wall_ms);
                    entry.map(|entry| entry.header.index)
                };
                self.decide(group, request_id, out, decide);
            }
        }
    }

    fn notify(&mut self, group: LogId, notify: impl FnOnce(&mut Group)) {
        if let Some(slot) = self.touch(group) {
            notify(&mut slot.group);
        }
    }

    fn decide(
        &mut self,
        group: LogId,
        request_id: RequestId,
        out: &mut Outputs<M>,
        decide: impl FnOnce(&mut Slot<M>) -> Result<u64, NotProposed>,
    ) {
        let decision = self.touch(group).map_or(Err(NotProposed::NotLeader), decide);
        out.decisions.push((request_id, decision));
    }

    fn open(&mut self, initial: InitialState, machine: M) {
        let id = initial.id;
        self.node = Some(initial.replica.node());
        if let Some(repair) = self.repairs.get_mut(&id) {
            repair.damaged = None;
        }
        assert_eq!(
            machine.applied_index(),
            initial.applied.index,
            "{id}: the state machine must match the group's applied index"
        );
        let group = Group::new(
            &self.config,
            initial,
            splitmix64(self.seed ^ splitmix64(id.0.as_u64_pair().1)),
        );
        let advanced_ms = self.awake_ms;
        let slot = Slot { group, machine, published: None, is_touched: false, advanced_ms };
        let at = self.free.pop().unwrap_or(self.slots.len());
        if at == self.slots.len() {
            self.slots.push(None);
        }
        self.slots[at] = Some(Box::new(slot));
        let other = self.by_id.insert(id, at);
        assert!(other.is_none(), "{id}: the group is already open");
        self.touch(id);
    }

    fn close(&mut self, group: LogId, out: &mut Outputs<M>) {
        self.repairs.remove(&group);
        self.verifying.remove(&group);
        if let Some(at) = self.by_id.remove(&group) {
            let mut slot = self.slots[at].take().expect("an id in `by_id` has a slot");
            slot.machine.fail_waiters(&mut out.responses);
            self.free.push(at);
            self.touched.retain(|touched| *touched != at);
            self.waiting.retain(|_, waiting| *waiting != group);
        }
    }

    fn receive(&mut self, now: Clock, message: PeerMessage, out: &mut Outputs<M>) {
        let from = message.from.node();
        if message.kind == MessageKind::Alive {
            return self.peers.on_heartbeat(from, message.heartbeat(), self.awake_ms);
        }
        // During a replacement, two replicas of a group can be on the same node.
        if Some(from) != self.node {
            self.peers.received_from(from, message.group, self.awake_ms);
        }
        if matches!(message.kind, MessageKind::RepairRequest | MessageKind::RepairResponse) {
            return self.receive_repair(now, message, out);
        }
        let received = match self.touch(message.group) {
            Some(slot) => slot.group.receive(message),
            None => {
                self.note_repair_source(&message);
                Err(Dropped::UnknownGroup)
            }
        };
        if let Err(reason) = received {
            *out.dropped.entry(reason).or_default() += 1;
        }
    }

    /// Returns a group and marks it for processing in this step.
    fn touch(&mut self, id: LogId) -> Option<&mut Slot<M>> {
        let at = *self.by_id.get(&id)?;
        let slot = self.slots[at].as_mut()?;
        if slot.group.is_quiescent() {
            slot.group.advance_clock((self.awake_ms - slot.advanced_ms) / self.config.tick_ms());
        }
        slot.touch(at, &mut self.touched);
        Some(slot)
    }

    /// Advances the groups by the slices that are due. Ticks missed while the process was suspended
    /// are skipped: otherwise the groups would treat them as a long silence of other replicas.
    fn tick(&mut self, now: Clock, out: &mut Outputs<M>) {
        self.watch_peers(now, out);
        let mut budget = self.slices;
        while self.next_slice_ms <= now.monotonic_ms && budget > 0 {
            budget -= 1;
            self.slice += 1;
            if self.slice >= self.slices {
                // Changed between two ticks only, so that each group ticks once.
                let slices = self.awake.len() / self.config.slice_groups_min;
                self.slices = slices.clamp(1, self.config.tick_slices);
                self.slice = 0;
            }
            self.next_slice_ms += (self.config.tick_ms() / self.slices as u64).max(1);
            let due = self.awake.iter().copied().filter(|at| at % self.slices == self.slice);
            for at in due.collect::<Vec<_>>() {
                let Some(slot) = self.slots[at].as_mut().filter(|slot| !slot.is_asleep()) else {
                    self.awake.remove(&at);
                    continue;
                };
                if slot.group.is_quiescent() {
                    continue;
                }
                let id = slot.group.id();
                slot.group.tick(now.wall_ms, |node| self.peers.is_alive(node, id));
                slot.touch(at, &mut self.touched);
            }
        }
        self.next_slice_ms = self.next_slice_ms.max(now.monotonic_ms + 1);
    }

    /// Sends heartbeats to other nodes, and reports lost nodes to the groups.
    fn watch_peers(&mut self, now: Clock, out: &mut Outputs<M>) {
        let Some(node) = self.node else { return };
        let heartbeat_ms = self.config.heartbeat_interval_ms();
        let timeout_ms = self.config.election_timeout_ms();
        for to in self.peers.heartbeats_due(now.monotonic_ms, heartbeat_ms) {
            out.effects
                .messages
                .push((Priority::Control, PeerMessage::alive(node, to, self.heartbeat)));
        }
        for loss in self.peers.losses(self.awake_ms, timeout_ms) {
            for (at, slot) in self.slots.iter_mut().enumerate() {
                let Some(slot) = slot else { continue };
                let id = slot.group.id();
                slot.group.lose(loss, |node| self.peers.is_alive(node, id));
                slot.touch(at, &mut self.touched);
            }
        }
    }

    fn advance(&mut self, at: usize, out: &mut Outputs<M>) {
        let Some(slot) = self.slots[at].as_mut() else { return };
        slot.is_touched = false;
        let first = out.effects.write_batches.len();
        let first_message = out.effects.messages.len();
        slot.group.advance(&mut self.tokens, &mut out.effects);
        for (_, base) in std::mem::take(&mut out.effects.restored) {
            slot.machine.fail_waiters(&mut out.responses);
            match restore(&base) {
                Ok(machine) => slot.machine = machine,
                Err(reason) => {
                    // The existing log is more useful than an invalid snapshot.
                    out.effects.write_batches.truncate(first);
                    slot.group.stop(super::Fault::Machine(reason), &mut out.effects);
                }
            }
        }
        if slot.group.fault().is_none()
            && let Err(fault) = slot.machine.advance(&mut slot.group, &mut out.responses)
        {
            slot.group.stop(fault, &mut out.effects);
        }
        if slot.group.fault().is_some() {
            // The responses will never arrive.
            slot.machine.fail_waiters(&mut out.responses);
        }
        if slot.group.quiesce() {
            slot.group.advance(&mut self.tokens, &mut out.effects);
        }
        for (_, message) in &out.effects.messages[first_message..] {
            let to = message.to.node();
            if Some(to) != self.node {
                self.peers.sent_to(to);
            }
        }
        for persist in &out.effects.write_batches[first..] {
            self.waiting.insert(persist.token, persist.group);
        }
        slot.group.trim(slot.machine.applied_index());
        slot.advanced_ms = self.awake_ms;
        if slot.is_asleep() {
            slot.group.free_buffers();
        } else {
            self.awake.insert(at);
        }
        Self::publish(slot, out);
    }

    fn publish(slot: &mut Slot<M>, out: &mut Outputs<M>) {
        let group = &slot.group;
        let before = slot.published.unwrap_or(ReplicaStatus::unknown(group.id()));
        let end_before = before.high_watermark;
        let is_leader = group.role() == Role::Leader;
        let readable = if is_leader { group.committed() } else { group.apply_limit() };
        let committed_index = readable.max(before.committed_index);
        let committed_end =
            group.tip_at(committed_index).map_or(before.committed_end, |tip| tip.end_offset);
        let readable_end = slot.machine.readable_end(group, committed_index).unwrap_or(end_before);
        let high_watermark = readable_end.max(end_before).min(committed_end);
        // With memory durability, acknowledged entries can be lost by a majority.
        let may_decrease = group.durability() == Durability::Memory;
        assert!(
            high_watermark >= end_before || may_decrease,
            "{}: the high watermark decreases from {end_before} to {high_watermark}",
            group.id()
        );
        let published = ReplicaStatus {
            group: group.id(),
            role: group.role(),
            is_writable: group.has_writable_leader(),
            term: group.term(),
            leader: group.leader(),
            committed_index,
            high_watermark,
            committed_end,
            log_start: slot.machine.log_start().unwrap_or(0),
            has_open_transactions: slot.machine.has_open_transactions(),
            is_mirror: slot.machine.is_mirror(),
            archived: slot.machine.archived(),
            skipped: slot.machine.skipped(),
            applied_command: slot.machine.applied_command(),
        };
        if slot.published != Some(published) {
            slot.published = Some(published);
            out.published.push(published);
        }
    }
}

fn restore<M: StateMachine>(base: &SnapshotBase) -> Result<M, String> {
    let machine = M::restore(&base.state)?;
    let index = base.tip.index;
    let found = machine.applied_index();
    let wrong = || format!("a snapshot at entry {index} has the state after entry {found}");
    (index == found).then_some(machine).ok_or_else(wrong)
}
