//! The way of an entry through a group: proposes it, and decides from the library's `Ready` states
//! and completed writes and reads what to write, send and read, in which order.
//!
//! # Invariants
//! * A leader asks its successor to take over only after all entries are committed. Otherwise,
//!   pending requests would end with an unknown outcome, and clients could not retry them.
//! * Votes and acknowledgements wait for their own and all earlier writes, so that a crash can
//!   neither produce two leaders nor lose records. The parent module lists the other ordering
//!   rules.
//! * A truncation also delays the confirmation of earlier writes, so that truncated entries do not
//!   count as stored.
//! * A copied entry keeps the origin's append time, and a mirror expires nothing by itself.
//!   Otherwise, copying would stop or the offsets would differ.

use ::raft::Ready;
use ::raft::eraftpb::{Entry as RaftEntry, EntryType, Message, MessageType};
use bytes::Bytes;
use quipu_protocol::types::{CLOCK_TOLERANCE_MS, EARLIEST_TIME_MS, ReplicaId};

use super::{Group, PendingWrite, Role, proposal};
use crate::raft::error::NotProposed;
use crate::raft::hard_state::{HardState, LostTailVote};
use crate::raft::log_view::{SnapshotBase, from_raft};
use crate::raft::membership::{Change, Membership};
use crate::raft::message::{MessageKind, PeerMessage, Priority, SnapshotBody};
use crate::raft::outputs::{ColdRead, Effects, Fault, WriteBatch, WriteOp};
use crate::raft::state_machine::Clock;
use crate::storage::{Entry, EntryHeader, Kind, RecordKind, Tip};

/// Interval between records of the commit index.
const COMMIT_RECORD_TICKS: u64 = 10;
/// Maximum number of followers that wait for the same disk read. Others repeat their request.
const CONTEXTS_MAX: usize = 8;
/// Maximum number of messages that wait for a sync.
const DELAYED_MAX: usize = 512;

impl Group {
    /// Proposes an entry and returns it as it will be in the log. Sets its index, term, offset,
    /// time and chain checksum.
    ///
    /// If the last append time is impossible according to `now`, an entry of kind
    /// [`Kind::ClockCorrected`] is proposed first.
    ///
    /// DURABILITY: without the agreement of other nodes, append times do not decrease. Otherwise a
    /// single late clock would make records so old that retention deletes them.
    ///
    /// # Errors
    /// [`NotProposed`]: nothing has changed, except for that first entry.
    pub fn propose(&mut self, entry: Entry, now: Clock) -> Result<Entry, NotProposed> {
        assert!(
            entry.header.kind != Kind::Membership,
            "use `propose_change` for membership changes"
        );
        if !self.is_writable() {
            return Err(NotProposed::NotLeader);
        }
        let now_ms = self.append_time_ms(now.wall_ms);
        if now.is_agreed && is_clock_corrected(self.last_tip().append_time_ms, now_ms) {
            tracing::warn!(
                group = %self.id, now_ms,
                "the clock was corrected: append times continue from it"
            );
            self.propose_one(proposal(Kind::ClockCorrected, Bytes::new()), now_ms)?;
        }
        self.propose_one(entry, now_ms)
    }

    /// Proposes an entry of another log. It keeps its append time, and its base offset if the log
    /// skips offsets.
    ///
    /// # Errors
    /// [`NotProposed`]: nothing has changed, except that append times may decrease from here on.
    pub fn propose_mirrored(&mut self, entry: Entry) -> Result<Entry, NotProposed> {
        if !self.is_writable() {
            return Err(NotProposed::NotLeader);
        }
        let time_ms = entry.header.append_time_ms;
        // An empty log has no time, so its copy starts at any time.
        if time_ms != i64::MIN && time_ms < self.last_tip().append_time_ms {
            self.propose_one(proposal(Kind::ClockCorrected, Bytes::new()), time_ms)?;
        }
        self.propose_one(entry, time_ms)
    }

    /// Sets whether the log mirrors another one with [`Self::propose_mirrored`].
    pub fn set_mirror(&mut self, is_mirror: bool) {
        self.is_mirror = is_mirror;
    }

    /// Returns the append time of a new entry that is not mirrored.
    pub(super) fn append_time_ms(&self, now_ms: i64) -> i64 {
        if self.is_mirror { self.last_tip().append_time_ms } else { now_ms }
    }

    fn propose_one(&mut self, entry: Entry, now_ms: i64) -> Result<Entry, NotProposed> {
        let entry = self.link(entry, now_ms);
        self.limit_in_flight(entry.payload.len());
        let raft = RaftEntry { data: entry.payload.clone(), ..RaftEntry::default() };
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.replica.0;
        message.set_entries(vec![raft].into());
        self.node.step(message).map_err(|_| NotProposed::Transferring)?;
        self.note_proposed(entry.clone());
        Ok(entry)
    }

    /// Limits the bytes in flight to each follower. An entry larger than a message counts as
    /// several messages. `next_bytes` is the length of the next proposal.
    fn limit_in_flight(&mut self, next_bytes: usize) {
        if self.role() != Role::Leader {
            return;
        }
        let message_bytes = self.config.message_bytes_max;
        let entry_bytes = self.view().entry_bytes_max().max(next_bytes) as u64;
        let all_bytes = self.config.in_flight_bytes_max;
        let count = (all_bytes / entry_bytes.max(message_bytes)) as usize;
        let count = count.clamp(1, self.config.inflight_messages_max);
        for (_, progress) in self.node.raft.mut_prs().iter_mut() {
            progress.ins.set_cap(count);
        }
    }

    /// Returns the tip after the last entry, including proposals.
    pub fn last_tip(&self) -> Tip {
        self.proposed.back().map_or(self.view().tip(), |entry| entry.header.tip())
    }

    /// Makes `entry` the next entry of the log.
    pub(super) fn link(&self, mut entry: Entry, now_ms: i64) -> Entry {
        let tip = self.last_tip();
        assert_eq!(tip.index, self.last_index(), "{}: a proposal must continue the log", self.id);
        let header = &mut entry.header;
        header.index = tip.index + 1;
        header.term = self.term();
        header.base_offset = header.base_offset.max(tip.end_offset);
        header.append_time_ms = match header.kind {
            Kind::ClockCorrected => now_ms,
            _ => now_ms.max(tip.append_time_ms),
        };
        header.chain_checksum = header.chain_after(tip.chain_checksum);
        entry
    }

    pub(super) fn note_proposed(&mut self, entry: Entry) {
        let index = entry.header.index;
        let last_index = self.last_index();
        assert_eq!(index, last_index, "{}: the proposal must be the last entry", self.id);
        self.last_busy_tick = self.ticks;
        self.wake();
        self.proposed.push_back(entry);
    }

    /// Marks the write `token` as complete.
    pub fn stored(&mut self, token: u64) {
        if let Some(write) = self.pending_writes.iter_mut().find(|write| write.token == token) {
            write.is_done = true;
        }
    }

    /// Processes everything that has happened, and adds the resulting effects. `tokens` is the
    /// number of the next disk write.
    pub fn advance(&mut self, tokens: &mut u64, effects: &mut Effects) {
        let mut writes = Vec::new();
        if let Some(fault) = self.pending_fault.take() {
            self.stop(fault, effects);
        }
        loop {
            self.complete_writes(effects);
            self.try_campaign();
            if self.fault.is_some() || !self.node.has_ready() {
                break;
            }
            let token = *tokens;
            if let Err(fault) = self.handle_ready(token, &mut writes, effects) {
                self.stop(fault, effects);
            }
        }
        self.ask_successor(effects);
        effects.messages.append(&mut self.outbox);
        self.limit_in_flight(0);
        self.record_commit(*tokens, &mut writes);
        if !writes.is_empty() && self.fault.is_none() {
            let is_synced = writes.iter().any(|write| write.needs_sync(self.durability));
            effects.write_batches.push(WriteBatch {
                group: self.id,
                token: *tokens,
                writes,
                is_synced,
            });
            *tokens += 1;
        }
        self.fetch(effects);
    }

    /// Continues a transfer of the leadership when all entries are committed. The requests that
    /// wait for them would otherwise have an unknown outcome.
    fn ask_successor(&mut self, effects: &mut Effects) {
        let successor = self.node.raft.lead_transferee.map(ReplicaId);
        self.succession.take_if(|(_, request)| Some(request.to) != successor);
        if self.committed() == self.last_index() {
            effects.messages.extend(self.succession.take());
        }
    }

    /// Processes completed disk writes, in order.
    fn complete_writes(&mut self, effects: &mut Effects) {
        while self.pending_writes.front().is_some_and(|write| write.is_done) {
            let write = self.pending_writes.pop_front().expect("there is a first write");
            self.complete(write.ready, write.messages_after_sync, effects);
            if let Some(index) = write.restores {
                assert!(
                    self.is_restoring,
                    "{}: the snapshot at {index} was already installed",
                    self.id
                );
                self.node.advance_apply_to(index);
                self.is_restoring = false;
            }
        }
        self.clear_lost_tail();
    }

    /// Reports to the library that its states up to `ready` are durable. Then sends the waiting
    /// messages.
    fn complete(
        &mut self,
        ready: u64,
        delayed: Vec<(Priority, PeerMessage)>,
        effects: &mut Effects,
    ) {
        self.announce_commit(self.pending_writes.is_empty());
        self.node.on_persist_ready(ready);
        effects.messages.extend(delayed);
    }

    fn handle_ready(
        &mut self,
        token: u64,
        writes: &mut Vec<WriteOp>,
        effects: &mut Effects,
    ) -> Result<(), Fault> {
        let mut ready = self.node.ready();
        let mark = writes.len();
        let restores = self.take_snapshot(&ready, writes, effects)?;
        let is_cut = self.take_entries(&mut ready, writes)?;
        let has_vote = self.take_hard_state(&ready, writes);
        let reads = ready.take_read_states().into_iter();
        self.reads.extend(reads.filter_map(|read| {
            let number = read.request_ctx.as_slice().try_into().ok()?;
            Some((u64::from_le_bytes(number), read.index))
        }));
        let number = ready.number();
        let mut now = self.to_messages(ready.take_messages());
        let is_succession =
            |(_, message): &mut (_, PeerMessage)| message.kind == MessageKind::TimeoutNow;
        self.succession = now.extract_if(.., is_succession).last().or(self.succession.take());
        let delayed = self.to_messages(ready.take_persisted_messages());
        let committed = ready.take_committed_entries();
        self.node.advance_append_async(ready);
        if writes.len() > mark {
            self.begin_write(token, has_vote, restores);
            if is_cut || restores.is_some() {
                self.merge_pending_writes();
            }
        }
        self.wait(number, delayed, effects);
        self.send_or_delay(now, effects);
        self.apply(&committed, writes)
    }

    /// Registers a disk write that is submitted under `token`.
    fn begin_write(&mut self, token: u64, has_vote: bool, restores: Option<u64>) {
        let last = self.pending_writes.back().map_or(0, |write| write.token);
        assert!(last <= token, "{}: write {token} follows write {last}", self.id);
        if self.pending_writes.back().is_none_or(|write| write.token != token) {
            let write = PendingWrite { token, since_tick: self.ticks, ..PendingWrite::default() };
            self.pending_writes.push_back(write);
        }
        let write = self.pending_writes.back_mut().expect("a write was just added");
        write.has_vote |= has_vote;
        write.restores = write.restores.or(restores);
    }

    /// Makes earlier writes wait for a truncation. The library identifies stored entries by index
    /// and term. A truncated entry that is received again would count as stored before it is
    /// written again.
    fn merge_pending_writes(&mut self) {
        let mut last = self.pending_writes.pop_back().expect("a truncation is part of a write");
        let mut delayed = Vec::new();
        for write in self.pending_writes.drain(..) {
            delay(&mut delayed, write.messages_after_sync);
            last.has_vote |= write.has_vote;
            last.restores = last.restores.or(write.restores);
            last.since_tick = last.since_tick.min(write.since_tick);
        }
        delay(&mut delayed, std::mem::take(&mut last.messages_after_sync));
        last.messages_after_sync = delayed;
        self.pending_writes.push_back(last);
    }

    /// Makes a `Ready` and its messages wait for all earlier writes.
    fn wait(&mut self, ready: u64, delayed: Vec<(Priority, PeerMessage)>, effects: &mut Effects) {
        match self.pending_writes.back_mut() {
            Some(write) => {
                write.ready = ready;
                delay(&mut write.messages_after_sync, delayed);
            }
            None => self.complete(ready, delayed, effects),
        }
    }

    /// Sends a leader's messages, or holds them back until its term and vote are durable.
    fn send_or_delay(&mut self, messages: Vec<(Priority, PeerMessage)>, effects: &mut Effects) {
        match self.pending_writes.iter_mut().rev().find(|write| write.has_vote) {
            Some(write) => {
                delay(&mut write.messages_after_sync, messages);
            }
            _ => effects.messages.extend(messages),
        }
    }

    fn take_snapshot(
        &mut self,
        ready: &Ready,
        writes: &mut Vec<WriteOp>,
        effects: &mut Effects,
    ) -> Result<Option<u64>, Fault> {
        if ready.snapshot().is_empty() {
            return Ok(None);
        }
        let body = SnapshotBody::decode(ready.snapshot().get_data().to_vec().into());
        let SnapshotBody { membership, base } = body.ok_or(Fault::Snapshot)?;
        let index = base.tip.index;
        self.proposed.clear();
        self.node.mut_store().reset(base.tip);
        self.is_restoring = true;
        self.membership = membership.clone();
        writes.retain(WriteOp::survives_reset);
        writes.push(WriteOp::Reset { base: base.clone(), membership: membership.clone() });
        writes.push(WriteOp::Record(RecordKind::Membership, membership.encode()));
        effects.restored.push((self.id, base));
        Ok(Some(index))
    }

    /// Adds new entries to the write. Returns true if they replace existing ones.
    fn take_entries(
        &mut self,
        ready: &mut Ready,
        writes: &mut Vec<WriteOp>,
    ) -> Result<bool, Fault> {
        let raft = ready.take_entries();
        let Some(first) = raft.first() else {
            return Ok(false);
        };
        let first_index = first.index;
        let tip = self.view().tip();
        let is_cut = first_index <= tip.index;
        if is_cut {
            let committed_index = self.committed();
            assert!(
                first_index > self.recorded.commit,
                "{}: cannot truncate at entry {first_index}, because {} is committed",
                self.id,
                self.recorded.commit
            );
            self.node.mut_store().truncate(first_index - 1);
            let committed_index = committed_index.min(first_index - 1);
            writes.push(WriteOp::Truncate { first_index, committed_index });
        }
        let entries: Vec<Entry> = raft.iter().map(|entry| self.match_proposal(entry)).collect();
        let entries = link_no_ops(self.view().tip(), entries);
        self.node.mut_store().append(&entries).map_err(Fault::Diverged)?;
        writes.push(WriteOp::Append(entries));
        Ok(is_cut)
    }

    /// Returns the entry for a raft entry: a proposal of this leader, a received entry with its
    /// header, or a no-op of the library.
    fn match_proposal(&mut self, raft: &RaftEntry) -> Entry {
        while let Some(entry) = self.proposed.pop_front() {
            // A proposal of an earlier term that the library has not returned is lost.
            if (entry.header.index, entry.header.term) == (raft.index, raft.term) {
                return entry;
            }
        }
        from_raft(raft).unwrap_or_else(|| {
            let is_no_op = raft.data.is_empty() && raft.get_entry_type() == EntryType::EntryNormal;
            assert!(is_no_op, "entry {} is neither a known entry nor a no-op", raft.index);
            Entry::new(Kind::NoOp, raft.index, raft.term, Bytes::new(), 0)
        })
    }

    /// Adds term and vote to the write if they have changed. Returns true if so.
    fn take_hard_state(&mut self, ready: &Ready, writes: &mut Vec<WriteOp>) -> bool {
        let Some(found) = ready.hs() else {
            return false;
        };
        let is_new = (found.term, found.vote) != (self.recorded.term, self.recorded.vote);
        if is_new {
            let value = self.note_hard_state(found.term, found.vote);
            writes.push(WriteOp::Record(RecordKind::HardState, value));
        }
        is_new
    }

    /// DURABILITY: the commit index is stored in the journal, and the entries in the log. A power
    /// failure may lose either. So the recorded index never exceeds the entries on disk. It also
    /// stays below a membership that is not recorded yet: a restart would begin after it.
    pub(in crate::raft) fn recordable(&self) -> u64 {
        let next_change = self.view().changes().front().copied().unwrap_or(u64::MAX);
        self.apply_limit().min(next_change - 1)
    }

    /// Updates the recorded hard state and returns its encoding.
    fn note_hard_state(&mut self, term: u64, vote: u64) -> Bytes {
        let commit = self.recordable().max(self.recorded.commit);
        let before = self.recorded;
        assert!(
            term >= before.term,
            "{}: term {term} is below the recorded term {}",
            self.id,
            before.term
        );
        assert!(
            term > before.term || before.vote == 0 || vote == before.vote,
            "{}: cannot vote for {vote} in term {term} after a vote for {}",
            self.id,
            before.vote
        );
        self.recorded = HardState { term, vote, commit, lost_tail: self.lost_tail };
        self.recorded.encode()
    }

    /// Records the commit index at intervals. After a restart, the replica can then apply these
    /// entries without waiting for a leader. No caller waits for this record.
    fn record_commit(&mut self, token: u64, writes: &mut Vec<WriteOp>) {
        let commit = self.recordable();
        let is_time = self.ticks.is_multiple_of(COMMIT_RECORD_TICKS) || self.is_commit_due;
        let is_due = is_time && commit > self.recorded.commit;
        self.is_commit_due = false;
        let is_own_pass = self.pending_writes.back().is_some_and(|write| write.token == token);
        if is_due && !is_own_pass && writes.is_empty() && self.is_running() {
            let HardState { term, vote, .. } = self.recorded;
            let value = self.note_hard_state(term, vote);
            writes.push(WriteOp::RecordLazily(RecordKind::HardState, value));
        }
    }

    /// Applies membership changes among the committed and stored entries.
    fn apply(&mut self, committed: &[RaftEntry], writes: &mut Vec<WriteOp>) -> Result<(), Fault> {
        for stub in committed {
            let is_change = stub.get_entry_type() == EntryType::EntryConfChangeV2;
            // Entries that a snapshot's membership already includes are received again with the
            // log.
            let is_new = stub.index > self.membership.index;
            if is_change && is_new {
                self.apply_change(stub.index, writes)?;
            }
        }
        if let Some(last) = committed.last() {
            let applicable = self.apply_limit();
            assert!(
                last.index <= applicable,
                "{}: cannot apply entry {}, because only {applicable} is committed and stored",
                self.id,
                last.index
            );
            self.node.mut_store().changes_applied(last.index);
            self.node.advance_apply_to(last.index);
        }
        Ok(())
    }

    fn apply_change(&mut self, index: u64, writes: &mut Vec<WriteOp>) -> Result<(), Fault> {
        let entry = self.view().entry(index).expect("unapplied entries are in memory");
        let change = Change::decode(&entry.payload).ok_or(Fault::UnknownChange { index })?;
        let applied = self.node.apply_conf_change(&change.to_conf_change());
        let state = applied.map_err(|_| Fault::UnknownChange { index })?;
        let before = std::mem::take(&mut self.membership);
        assert!(
            index > before.index,
            "{}: the change at {index} is not after the applied one at {}",
            self.id,
            before.index
        );
        self.membership = Membership::from_conf_state(index, &state);
        self.node.mut_store().forget_snapshot();
        writes.push(WriteOp::Record(RecordKind::Membership, self.membership.encode()));
        let stays = self.membership.is_voter(self.replica);
        if self.role() == Role::Leader && !stays {
            let term = self.term();
            self.node.raft.become_follower(term, 0);
        }
        Ok(())
    }

    /// Converts messages of the library, and adds the entries to them.
    fn to_messages(&self, messages: Vec<Message>) -> Vec<(Priority, PeerMessage)> {
        let entry = |raft: &RaftEntry| {
            let stored = || {
                let entry = self.view().entry(raft.index);
                entry.filter(|entry| entry.header.term == raft.term).cloned()
            };
            from_raft(raft).or_else(stored)
        };
        // If a leader was deposed in this step, the entries of its messages may be gone. These
        // messages are dropped.
        let convert = |mut message: Message| {
            self.fix_append(&mut message)?;
            if message.get_msg_type() == MessageType::MsgHeartbeat {
                // A new replica does not know any term. It accepts a term that has entries.
                message.log_term = self.view().tip().term;
            }
            // Only entries read from disk for a follower carry their header.
            let is_cold = message.get_entries().iter().any(|entry| !entry.context.is_empty());
            let message = PeerMessage::from_raft(self.id, message, entry)?;
            let priority = message.priority(is_cold);
            // The library merges all appends to a follower in one step into one message.
            let parts = message.split(self.config.message_bytes_max);
            Some(parts.into_iter().map(move |part| (priority, part)))
        };
        messages.into_iter().filter_map(convert).flatten().collect()
    }

    /// Corrects the previous index of an append. The library may add entries to an empty append for
    /// the same follower without updating that index. The receiver would reject the inconsistent
    /// message, and with it the whole frame.
    ///
    /// Returns `None` if another leader has replaced the entries.
    fn fix_append(&self, message: &mut Message) -> Option<()> {
        let Some(first_index) = message.get_entries().first().map(|entry| entry.index) else {
            return Some(());
        };
        let is_append = message.get_msg_type() == MessageType::MsgAppend;
        if is_append && first_index != message.index + 1 {
            if message.term != self.term() {
                return None;
            }
            let before = first_index.checked_sub(1)?;
            message.log_term = self.node.raft.raft_log.term(before).ok()?;
            message.index = before;
        }
        Some(())
    }

    /// Requests disk reads for followers.
    fn fetch(&mut self, effects: &mut Effects) {
        let pending = self.node.mut_store().take_pending_reads();
        let has_learners = !self.membership.learners.is_empty();
        for pending in pending {
            let waiting = self.fetching.entry(pending.first_index).or_insert_with(|| {
                let last_index = self.node.raft.raft_log.last_index();
                effects.cold_reads.push(ColdRead {
                    group: self.id,
                    first_index: pending.first_index,
                    last_index,
                    bytes_max: self.config.message_bytes_max,
                    is_for_new_replica: has_learners,
                });
                Vec::new()
            });
            if waiting.len() < CONTEXTS_MAX {
                waiting.push(pending.context);
            }
        }
        if self.view().take_needs_snapshot() && !self.is_fetching_base {
            self.is_fetching_base = true;
            effects.bases.push(self.id);
        }
    }

    /// Clears the lost tail once the stored log is as up to date as before.
    fn clear_lost_tail(&mut self) {
        if self.lost_tail.is_none() {
            return;
        }
        let index = self.persisted();
        let term = self.node.raft.raft_log.term(index).unwrap_or(0);
        let is_kept = |vote: &mut LostTailVote| *vote <= LostTailVote { term, index };
        if self.lost_tail.take_if(is_kept).is_some() {
            assert!(
                index <= self.last_index(),
                "{}: entry {index} is stored, but the log ends before it",
                self.id
            );
            tracing::info!(group = %self.id, index, "restored the lost end of a log");
            self.rare_events.tails_repaired += 1;
        }
    }

    /// Receives entries that were read for followers: `Some` and empty if they cannot be read,
    /// `None` if they were not read.
    pub fn fetched(&mut self, first_index: u64, entries: Option<&[Entry]>) {
        let contexts = self.fetching.remove(&first_index).unwrap_or_default();
        let Some(entries) = entries else { return };
        if !self.is_running() {
            return;
        }
        if entries.is_empty() {
            let is_kept = first_index > self.start().index && first_index <= self.persisted();
            if is_kept && self.role() == Role::Leader {
                self.entries_unavailable(first_index);
            }
            return;
        }
        // The entries may have been replaced since the request.
        let log = &self.node.raft.raft_log;
        let is_ours = |entry: &&Entry| {
            let EntryHeader { index, term, .. } = entry.header;
            log.term(index).is_ok_and(|term_here| term_here == term)
        };
        let count = entries.iter().take_while(is_ours).count();
        self.node.mut_store().offer(first_index, &entries[..count]);
        contexts.into_iter().for_each(|context| self.node.on_entries_fetched(context));
        self.node.mut_store().end_offer();
    }

    /// Handles corruption in the leader's log where followers need an entry. Transfers leadership
    /// to a follower that has the entry. If no follower is known to have it and it is not
    /// committed, the leader writes down.
    fn entries_unavailable(&mut self, index: u64) {
        let is_moving = self.node.raft.lead_transferee.is_some();
        if is_moving || self.transfer_leadership(index) || index <= self.committed() {
            return;
        }
        // DURABILITY: the next leader has all committed entries. Entries after the lost one exist
        // only in this log. No majority has acknowledged them, so they may be lost.
        self.rare_events.stepped_down += 1;
        self.no_campaign_until_tick = self.ticks + 4 * self.config.election_ticks() as u64;
        let term = self.term();
        self.node.raft.become_follower(term, 0);
    }

    /// Receives the first checkpoint of the log, for a follower that needs a snapshot.
    pub fn base_fetched(&mut self, base: Option<SnapshotBase>) {
        self.is_fetching_base = false;
        // A later checkpoint is before the end of the archive, so its entries are committed.
        let is_in_log = |base: &SnapshotBase| {
            base.tip == self.start()
                || (self.start().index + 1..=self.committed()).contains(&base.tip.index)
        };
        let Some(base) = base.filter(is_in_log) else {
            return;
        };
        let body = SnapshotBody { membership: self.membership.clone(), base };
        self.node.mut_store().offer_snapshot(body.to_raft());
        self.snapshot_until_tick = self.ticks + 2 * self.config.election_ticks() as u64;
    }

    /// The first checkpoint of the log is corrupt, so only another leader can send a snapshot.
    pub fn base_unavailable(&mut self) {
        self.is_fetching_base = false;
        if self.role() == Role::Leader {
            self.transfer_leadership(0);
        }
    }

    /// Records that a message to `to` was lost.
    pub fn lost(&mut self, to: ReplicaId) {
        if self.role() == Role::Leader && self.is_running() {
            self.node.report_unreachable(to.0);
        }
    }

    /// Updates the log start after retention. It cannot be above [`Self::safe_to_truncate`].
    pub fn start_advanced(&mut self, start: Tip) {
        let limit = self.safe_to_truncate();
        assert!(start.index <= limit, "the start advanced to {}, after {limit}", start.index);
        // A snapshot may have advanced the start further in the meantime.
        if start.index > self.start().index {
            self.node.mut_store().advance_start(start);
        }
    }
}

/// Adds messages to the waiting ones. If the disk stays full, other nodes may send requests for
/// days. So only the last heartbeat response to each replica is kept, and the oldest messages are
/// dropped if there are too many.
fn delay(delayed: &mut Vec<(Priority, PeerMessage)>, more: Vec<(Priority, PeerMessage)>) {
    for (priority, message) in more {
        if message.kind == MessageKind::HeartbeatResponse {
            let kind = message.kind;
            let to = message.to;
            delayed.retain(|(_, earlier)| (earlier.kind, earlier.to) != (kind, to));
        }
        delayed.push((priority, message));
    }
    let excess = delayed.len().saturating_sub(DELAYED_MAX);
    delayed.drain(..excess);
}

/// Completes the no-ops among `entries`, which follow `tip`. Their fields are derived from their
/// position, so all replicas produce the same entries.
fn link_no_ops(mut tip: Tip, mut entries: Vec<Entry>) -> Vec<Entry> {
    for entry in &mut entries {
        let header = &mut entry.header;
        if header.kind == Kind::NoOp && header.chain_checksum == 0 {
            header.base_offset = tip.end_offset;
            header.append_time_ms = tip.append_time_ms;
            header.chain_checksum = header.chain_after(tip.chain_checksum);
        }
        tip = header.tip();
    }
    entries
}

/// Returns true if the log's last append time comes from a wrong clock and `now_ms` may be right:
/// `last_ms` is in the future, or before the first release of this program.
fn is_clock_corrected(last_ms: i64, now_ms: i64) -> bool {
    let is_future = last_ms > now_ms.saturating_add(CLOCK_TOLERANCE_MS);
    let is_too_early = last_ms != i64::MIN && last_ms < EARLIEST_TIME_MS;
    is_future || (is_too_early && now_ms >= EARLIEST_TIME_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_corrected_clock_changes_append_times() {
        let now_ms = EARLIEST_TIME_MS + 1_000_000;
        for (last_ms, is_corrected) in [
            (i64::MIN, false),
            (now_ms, false),
            (now_ms - 1_000_000, false),
            (now_ms + CLOCK_TOLERANCE_MS, false),
            (now_ms + CLOCK_TOLERANCE_MS + 1, true),
            (63_000_000_000, true),
        ] {
            assert_eq!(is_clock_corrected(last_ms, now_ms), is_corrected, "{last_ms}");
        }
        assert!(!is_clock_corrected(63_000_000_000, 63_000_000_500), "the clock is still wrong");
    }
}
