//! Errors of Raft groups.

/// Reason why nothing was proposed. Nothing has changed, so the caller can retry later or on
/// another replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotProposed {
    /// This replica is not the leader, or not yet certain to be.
    #[error("this replica does not lead the group")]
    NotLeader,
    /// A leadership transfer is in progress.
    #[error("a leadership transfer is in progress")]
    Transferring,
    /// Another membership change is in progress.
    #[error("another membership change is in progress")]
    ChangePending,
    /// The change has no replicas, or the group would have no voter or too many replicas.
    #[error("the change has no replicas, or would leave no voter or too many replicas")]
    NoVoters,
    /// The target of a leadership transfer is not a voter.
    #[error("the target of the leadership transfer is not a voter")]
    NotVoter,
}

/// Reason why a message was dropped. The group treats it as lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
pub enum Dropped {
    /// The node has no replica of the group.
    #[error("the group is unknown to this node")]
    UnknownGroup,
    /// The message is for another replica, perhaps an earlier one on this node.
    #[error("the message is for another replica")]
    WrongReplica,
    /// The replica is installing a snapshot or has stopped.
    #[error("the replica is installing a snapshot or has stopped")]
    Busy,
    /// The term is too far above the replica's own.
    #[error("the message's term is too far ahead")]
    FutureTerm,
    /// An index or term in the message is invalid.
    #[error("a number in the message is out of range")]
    OutOfRange,
    /// A vote request for a candidate that may lack entries which this replica has lost. The
    /// request is rejected, not ignored, if possible.
    #[error("the replica lost entries that the candidate may lack")]
    LostTail,
    /// A response from a replica that is not in the group.
    #[error("the sender is not in the group")]
    NotMember,
}

impl Dropped {
    /// Returns the reason as a metric label.
    pub fn name(self) -> &'static str {
        match self {
            Self::UnknownGroup => "unknown_group",
            Self::WrongReplica => "wrong_replica",
            Self::Busy => "busy",
            Self::FutureTerm => "future_term",
            Self::OutOfRange => "out_of_range",
            Self::LostTail => "promised",
            Self::NotMember => "stranger",
        }
    }
}
