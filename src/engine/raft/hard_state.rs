//! Encoding of the hard state for the meta journal, and of the checkpoint in each segment.
//!
//! ```text
//! hard state   u8 format, 1   u64 term   u64 vote (a replica id, 0 for none)   u64 commit
//!              u64 term and u64 index of the lost tail (0 for none)
//! checkpoint   u8 format, 1   u32 length of the membership   membership   state
//! ```
//!
//! The membership is in the checkpoint as well as in the journal. So when a snapshot replaces a
//! log, the new segment's name makes log, state and membership durable at once.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::membership::Membership;

const FORMAT: u8 = 1;

/// The last entry of a log before its end was lost. The replica has acknowledged it and must
/// restore it. The order of values is Raft's order of how up to date logs are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LostTailVote {
    /// Term of the entry, or a higher term if it is unknown.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
}

impl LostTailVote {
    /// Returns the mark of a log that has diverged in `term`. No entry of this term can restore it.
    pub(super) fn diverged(term: u64) -> Self {
        Self { term, index: u64::MAX }
    }

    /// Returns true if the log has lost no entry, but contradicts that of a leader.
    pub fn is_diverged(self) -> bool {
        self.index == u64::MAX
    }
}

/// Term, vote and commit index of a replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HardState {
    /// Highest term that the replica has seen.
    pub term: u64,
    /// Id of the replica it voted for in that term, or 0.
    pub vote: u64,
    /// An index known to be committed. The entry is on this replica's disk.
    pub commit: u64,
    /// Last entry of the log before its end was lost, until the log is restored.
    pub lost_tail: Option<LostTailVote>,
}

impl HardState {
    /// Encodes the state for the journal.
    pub fn encode(&self) -> Bytes {
        let Self { term, vote, .. } = *self;
        assert!(term > 0 || vote == 0, "cannot vote for {vote} in term {term}");
        let is_valid = self.lost_tail.is_none_or(|lost_tail| lost_tail.term <= self.term);
        assert!(is_valid, "term {} is below the lost tail {:?}", self.term, self.lost_tail);
        let lost_tail = self.lost_tail.unwrap_or(LostTailVote { term: 0, index: 0 });
        let mut bytes = BytesMut::with_capacity(41);
        bytes.put_u8(FORMAT);
        for number in [self.term, self.vote, self.commit, lost_tail.term, lost_tail.index] {
            bytes.put_u64_le(number);
        }
        bytes.freeze()
    }

    /// Decodes a hard state. Returns `None` for invalid bytes.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.len() != 41 || bytes.get_u8() != FORMAT {
            return None;
        }
        let term = bytes.get_u64_le();
        let vote = bytes.get_u64_le();
        let commit = bytes.get_u64_le();
        let lost_tail = LostTailVote { term: bytes.get_u64_le(), index: bytes.get_u64_le() };
        let lost_tail = (lost_tail.index > 0).then_some(lost_tail);
        Some(Self { term, vote, commit, lost_tail })
    }
}

/// Checkpoint at the start of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// Replicas of the group, as known when the checkpoint was written. May be older or newer than
    /// the entries before the segment.
    pub membership: Membership,
    /// State of the state machine before the segment's first entry.
    pub state: Bytes,
}

impl Checkpoint {
    /// Encodes the checkpoint for a segment.
    pub fn encode(&self) -> Bytes {
        let membership = self.membership.encode();
        let mut bytes = BytesMut::with_capacity(5 + membership.len() + self.state.len());
        bytes.put_u8(FORMAT);
        bytes.put_u32_le(membership.len() as u32);
        bytes.put_slice(&membership);
        bytes.put_slice(&self.state);
        bytes.freeze()
    }

    /// Decodes a checkpoint. Returns `None` for invalid bytes. Does not check the state.
    pub fn decode(mut bytes: Bytes) -> Option<Self> {
        if bytes.len() < 5 || bytes.get_u8() != FORMAT {
            return None;
        }
        let len = bytes.get_u32_le() as usize;
        if len > bytes.len() {
            return None;
        }
        let membership = Membership::decode(&bytes.split_to(len))?;
        Some(Self { membership, state: bytes })
    }
}

#[cfg(test)]
mod tests {
    use quipu_protocol::types::{NodeId, ReplicaId};

    use super::*;

    #[test]
    fn a_hard_state_survives_encoding_and_other_bytes_are_rejected() {
        let state = HardState { term: 3, vote: 1 << 20 | 2, commit: 9, lost_tail: None };
        let bytes = state.encode();
        assert_eq!(HardState::decode(&bytes), Some(state));
        let damaged = HardState { lost_tail: Some(LostTailVote { term: 2, index: 12 }), ..state };
        assert_eq!(HardState::decode(&damaged.encode()), Some(damaged));
        assert_eq!(HardState::decode(&damaged.encode()[..25]), None);
        assert_eq!(HardState::decode(&bytes[1..]), None);
        assert_eq!(HardState::decode(&[2; 41]), None);
    }

    #[test]
    fn a_checkpoint_survives_encoding_and_wrong_lengths_are_rejected() {
        let membership = Membership::of_voters([ReplicaId::new(NodeId(1), 1)]);
        let checkpoint = Checkpoint { membership, state: Bytes::from_static(b"state") };
        let bytes = checkpoint.encode();
        assert_eq!(Checkpoint::decode(bytes.clone()), Some(checkpoint));
        let mut invalid = bytes.to_vec();
        invalid[1..5].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(Checkpoint::decode(invalid.into()), None);
        assert_eq!(Checkpoint::decode(bytes.slice(..4)), None);
    }
}
