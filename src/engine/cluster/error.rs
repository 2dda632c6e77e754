//! Errors of metadata commands.
//!
//! # Invariants
//! * A command names the state that it expects, and is rejected as stale if that state has changed.
//!   This keeps concurrent changes from undoing each other.

use prost::Message;

/// Reason for rejecting a command. Depends only on the log: every replica rejects the same
/// commands.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// A topic with this name or id exists.
    #[error("topic {0:?} already exists")]
    TopicExists(String),
    /// The topic does not exist.
    #[error("topic {0:?} does not exist")]
    UnknownTopic(String),
    /// The topic does not have this partition.
    #[error("the topic has no partition {0}")]
    UnknownPartition(u64),
    /// The node does not exist.
    #[error("node {0} does not exist")]
    UnknownNode(u64),
    /// Another data directory uses this node id.
    #[error(
        "node id {0} is used by another data directory of this cluster; use another id, or stop \
         the other node permanently and start this one with an empty data directory"
    )]
    NodeInUse(u64),
    /// The node still has replicas.
    #[error("node {0} still has replicas")]
    NodeHasReplicas(u64),
    /// The command depends on an outdated state.
    #[error("the cluster has changed in the meantime; read its state again")]
    Stale,
    /// A limit of the cluster was reached.
    #[error("the maximum of {max} {things} was reached")]
    LimitReached { things: String, max: u64 },
    /// The command would exceed the quota of a user.
    #[error("{text}")]
    AboveQuota { text: String, max: u64 },
    /// The command is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The state of the cluster does not allow the command.
    #[error("{0}")]
    Precondition(String),
    /// An earlier version does not know the command, and nodes can still return to it.
    #[error(
        "this needs the new version, and the upgrade is not finalized; when all nodes have the \
         version, run `quipu cluster finalize`"
    )]
    NotFinalized,
    /// A group with this name or id exists.
    #[error("group {0:?} already exists")]
    GroupExists(String),
    /// The group does not exist.
    #[error("group or queue {0:?} does not exist")]
    UnknownGroup(String),
    /// The group has active members.
    #[error("group {group:?} has {members} active members; stop them, or use force")]
    GroupNotEmpty {
        group: String,
        /// Number of members.
        members: u64,
    },
    /// The member is not in the group any more.
    #[error("the group has no member {0:?}: it left, or its session has expired; join again")]
    UnknownMember(String),
    /// Another member with the same instance id has replaced this one.
    #[error("another member has joined as instance {0:?}")]
    FencedInstance(String),
    /// Kafka clients with the classic protocol read the group.
    #[error(
        "Kafka clients with `group.protocol=classic` read group {0:?}; other consumers can join \
         when they have left"
    )]
    GroupHasKafkaClients(String),
    /// A link with this name, or to this cluster, exists.
    #[error("link {0:?} already exists, with this name or to the same cluster")]
    LinkExists(String),
    /// The link does not exist.
    #[error("link {0:?} does not exist")]
    UnknownLink(String),
    /// The exchange does not exist.
    #[error("exchange {0:?} does not exist")]
    UnknownExchange(String),
    /// The cluster is a standby, or is handing over to its standby.
    #[error("this cluster is not the primary; connect to the primary, or try again")]
    NotPrimary,
}

/// An encoded rejection.
#[derive(Clone, PartialEq, Eq, Message)]
struct Encoded {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(string, tag = "2")]
    text: String,
    #[prost(uint64, tag = "3")]
    number: u64,
}

impl Rejection {
    pub(crate) fn limit(max: usize, things: &str) -> Self {
        Self::LimitReached { things: things.to_owned(), max: max as u64 }
    }

    /// Encodes the rejection for another node.
    pub fn encode(&self) -> Vec<u8> {
        let (kind, text, number) = match self {
            Self::TopicExists(name) => (1, name.clone(), 0),
            Self::UnknownTopic(name) => (2, name.clone(), 0),
            Self::UnknownPartition(number) => (3, String::new(), *number),
            Self::UnknownNode(node) => (4, String::new(), *node),
            Self::NodeInUse(node) => (5, String::new(), *node),
            Self::NodeHasReplicas(node) => (6, String::new(), *node),
            Self::Stale => (7, String::new(), 0),
            Self::LimitReached { things, max } => (8, things.clone(), *max),
            Self::Invalid(text) => (9, text.clone(), 0),
            Self::GroupExists(name) => (10, name.clone(), 0),
            Self::UnknownGroup(name) => (11, name.clone(), 0),
            Self::GroupNotEmpty { group, members } => (12, group.clone(), *members),
            Self::UnknownMember(id) => (13, id.clone(), 0),
            Self::FencedInstance(name) => (14, name.clone(), 0),
            Self::LinkExists(name) => (15, name.clone(), 0),
            Self::UnknownLink(name) => (16, name.clone(), 0),
            Self::NotFinalized => (17, String::new(), 0),
            Self::GroupHasKafkaClients(name) => (18, name.clone(), 0),
            Self::AboveQuota { text, max } => (19, text.clone(), *max),
            Self::UnknownExchange(name) => (20, name.clone(), 0),
            Self::NotPrimary => (21, String::new(), 0),
            Self::Precondition(text) => (22, text.clone(), 0),
        };
        Encoded { kind, text, number }.encode_to_vec()
    }

    /// Decodes a rejection. Returns `None` for invalid bytes.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let Encoded { kind, text, number } = Encoded::decode(bytes).ok()?;
        Some(match kind {
            1 => Self::TopicExists(text),
            2 => Self::UnknownTopic(text),
            3 => Self::UnknownPartition(number),
            4 => Self::UnknownNode(number),
            5 => Self::NodeInUse(number),
            6 => Self::NodeHasReplicas(number),
            7 => Self::Stale,
            8 => Self::LimitReached { things: text, max: number },
            9 => Self::Invalid(text),
            10 => Self::GroupExists(text),
            11 => Self::UnknownGroup(text),
            12 => Self::GroupNotEmpty { group: text, members: number },
            13 => Self::UnknownMember(text),
            14 => Self::FencedInstance(text),
            15 => Self::LinkExists(text),
            16 => Self::UnknownLink(text),
            17 => Self::NotFinalized,
            18 => Self::GroupHasKafkaClients(text),
            19 => Self::AboveQuota { text, max: number },
            20 => Self::UnknownExchange(text),
            21 => Self::NotPrimary,
            22 => Self::Precondition(text),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_survive_encoding_and_other_bytes_are_rejected() {
        let all = [
            Rejection::TopicExists("a".into()),
            Rejection::UnknownTopic("b".into()),
            Rejection::UnknownPartition(3),
            Rejection::UnknownNode(4),
            Rejection::NodeInUse(5),
            Rejection::NodeHasReplicas(6),
            Rejection::Stale,
            Rejection::limit(9, "users"),
            Rejection::Invalid("c".into()),
            Rejection::Precondition("c".into()),
            Rejection::GroupExists("d".into()),
            Rejection::UnknownGroup("e".into()),
            Rejection::GroupNotEmpty { group: "f".into(), members: 13 },
            Rejection::UnknownMember("g".into()),
            Rejection::FencedInstance("h".into()),
            Rejection::LinkExists("i".into()),
            Rejection::UnknownLink("j".into()),
            Rejection::NotFinalized,
            Rejection::NotPrimary,
            Rejection::GroupHasKafkaClients("k".into()),
        ];
        for rejection in all {
            assert_eq!(Rejection::decode(&rejection.encode()), Some(rejection));
        }
        assert_eq!(Rejection::decode(b""), None);
        assert_eq!(Rejection::decode(b"\xff\xff"), None);
    }
}
