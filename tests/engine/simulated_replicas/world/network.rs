//! The simulated network. It loses, duplicates, delays, corrupts, replays and forges frames.

use bytes::Bytes;
use quipu_engine::raft::{
    Dropped, Frame, FrameError, FrameHeader, Input, MessageKind, PeerMessage, Priority,
};
use quipu_protocol::types::{ClusterId, LogId, NodeId};
use uuid::Uuid;

use super::{CLUSTER, Event, World};
use crate::simulated_replicas::node::recorded_after_power_failure;

const FOREIGN_CLUSTER: ClusterId = ClusterId(Uuid::from_u128(0xC2));
/// Number of old frames that are kept for later replays.
const OLD_FRAMES_MAX: u64 = 64;
/// A term difference that every replica rejects.
const FAR_TERMS: u64 = 2_000_000;

/// Position of the group id of the first message, and position of the header checksum.
const GROUP_AT: std::ops::Range<usize> = 56..72;
const CRC_AT: std::ops::Range<usize> = 4..8;

impl World {
    pub(super) fn send(&mut self, from: NodeId, to: NodeId, priority: Priority, frame: &Frame) {
        let bytes = frame.to_bytes();
        self.trace_event(u64::from(crc32fast::hash(&bytes)) ^ (priority as u64) << 40);
        let copies = 1 + u64::from(self.rng.chance(self.plan.duplicated));
        for _ in 0..copies {
            if self.cut.contains(&(from, to)) || self.rng.chance(self.plan.lost) {
                continue;
            }
            let tail = if self.rng.chance(20) { 20 } else { 1 };
            let delay_us = self.rng.between(30, self.plan.delay_us) * tail;
            let mut bytes = bytes.clone();
            if self.rng.chance(self.plan.damaged) {
                let mut damaged = bytes.to_vec();
                let bit = self.rng.below(damaged.len() as u64 * 8);
                damaged[(bit / 8) as usize] ^= 1 << (bit % 8);
                bytes = damaged.into();
            }
            self.after(delay_us, Event::Frame { from, to, bytes });
        }
        let route = FrameHeader { cluster: CLUSTER, from, to };
        let messages = Frame::decode(&route, bytes.clone());
        let messages = messages.unwrap_or_else(|error| panic!("node {from} sends: {error}"));
        for message in &messages {
            self.check_term(from, message);
        }
        if self.rng.chance(self.plan.hostile) {
            self.send_forged(&route, frame, messages);
        }
    }

    /// Checks that a replica only sends terms that are on its disk. Pre-votes and repairs are
    /// exceptions.
    fn check_term(&mut self, from: NodeId, message: &PeerMessage) {
        use MessageKind::{Alive, PreVote, PreVoteResponse, RepairResponse};
        let group = message.group;
        let term = message.term;
        let is_free = matches!(message.kind, PreVote | PreVoteResponse | Alive | RepairResponse);
        if is_free || !self.terms_shown.insert((message.from, group, term)) {
            return;
        }
        let recorded = recorded_after_power_failure(&self.nodes[&from].fs, group);
        assert!(
            recorded.term >= term,
            "{} sent term {term} of {group}, but has recorded {recorded:?}: {:?}",
            message.from,
            message.kind
        );
        self.tally.add("term-checked-on-disk", 1);
    }

    /// Sends an additional invalid or misleading frame. It must be rejected or have no effect.
    fn send_forged(&mut self, route: &FrameHeader, frame: &Frame, messages: Vec<PeerMessage>) {
        let FrameHeader { from, to, .. } = *route;
        let delay_us = self.rng.between(30, 100_000);
        let (to, bytes) = match self.rng.below(5) {
            0 => {
                let foreign = FrameHeader { cluster: FOREIGN_CLUSTER, ..*route };
                (to, Frame::encode(&foreign, &messages).to_bytes())
            }
            1 => (NodeId(to.0 % self.plan.nodes + 1), frame.to_bytes()),
            2 => return self.replay(from, to, frame.to_bytes()),
            3 => (to, Frame::encode(route, &far_ahead(messages)).to_bytes()),
            _ => {
                let other = *self.rng.pick(&self.groups).expect("there is a group");
                match of_another_group(frame, &messages, other) {
                    Some(bytes) => {
                        let decoded = Frame::decode(route, bytes.clone());
                        assert!(
                            decoded.is_err(),
                            "a frame with the wrong group {other} was accepted"
                        );
                        self.tally.add("frame-with-wrong-group-rejected", 1);
                        (to, bytes)
                    }
                    None => return,
                }
            }
        };
        self.after(delay_us, Event::Frame { from, to, bytes });
    }

    /// Stores a frame and sends an old one.
    fn replay(&mut self, from: NodeId, to: NodeId, bytes: Bytes) {
        let at = self.rng.below(OLD_FRAMES_MAX) as usize;
        let kept = (from, to, bytes);
        if at < self.old_frames.len() {
            let (from, to, bytes) = std::mem::replace(&mut self.old_frames[at], kept);
            self.tally.add("frame-replayed", 1);
            let delay_us = self.rng.between(30, 3_000_000);
            self.after(delay_us, Event::Frame { from, to, bytes });
        } else {
            self.old_frames.push(kept);
        }
    }

    pub(super) fn deliver(&mut self, from: NodeId, to: NodeId, bytes: &Bytes) {
        self.trace_event(u64::from(crc32fast::hash(bytes)) ^ to.0 << 48);
        let Some(running) = &mut self.nodes.get_mut(&to).expect("the node exists").running else {
            return;
        };
        match Frame::decode(&FrameHeader { cluster: CLUSTER, from, to }, bytes.clone()) {
            Ok(mut messages) => {
                messages.retain(|message| running.disk.may_receive(&running.shard, message));
                let is_transfer = |message: &&PeerMessage| {
                    message.kind == MessageKind::Vote && message.is_transfer
                };
                let transfers = messages.iter().filter(is_transfer).count();
                running.inputs.push(Input::Messages(messages));
                self.tally.add("election-by-transfer", transfers as u64);
            }
            Err(error) => self.tally.add(rejected_name(error), 1),
        }
        self.wake(to, 0);
    }
}

/// Returns the messages with much higher terms.
fn far_ahead(mut messages: Vec<PeerMessage>) -> Vec<PeerMessage> {
    messages.iter_mut().for_each(|message| message.term += FAR_TERMS);
    messages
}

/// Returns the frame with the id of another group and a valid checksum. Returns `None` for frames
/// without payload, because any node of the cluster could send them.
fn of_another_group(frame: &Frame, messages: &[PeerMessage], other: LogId) -> Option<Bytes> {
    let [one] = messages else { return None };
    if one.group == other || (one.entries.is_empty() && one.body.is_empty()) {
        return None;
    }
    let mut head = frame.head.to_vec();
    head[GROUP_AT].copy_from_slice(other.0.as_bytes());
    let crc = crc32fast::hash(&head[8..]);
    head[CRC_AT].copy_from_slice(&crc.to_le_bytes());
    let forged = Frame { head: head.into(), ..frame.clone() };
    Some(forged.to_bytes())
}

fn rejected_name(error: FrameError) -> &'static str {
    match error {
        FrameError::Cluster => "frame-with-wrong-cluster-rejected",
        FrameError::Node => "frame-with-wrong-node-rejected",
        FrameError::Entry
        | FrameError::Payload
        | FrameError::Magic
        | FrameError::Length
        | FrameError::Checksum
        | FrameError::Unknown(_)
        | FrameError::Contradiction(_) => "corrupt-frame-rejected",
    }
}

pub(super) fn dropped_name(reason: Dropped) -> &'static str {
    match reason {
        Dropped::UnknownGroup => "dropped-unknown-group",
        Dropped::WrongReplica => "dropped-wrong-replica",
        Dropped::Busy => "dropped-busy",
        Dropped::FutureTerm => "future-term-dropped",
        Dropped::OutOfRange => "dropped-out-of-range",
        Dropped::LostTail => "vote-rejected-for-lost-tail",
        Dropped::NotMember => "dropped-not-member",
    }
}
