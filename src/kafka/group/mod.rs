//! Consumer groups of Kafka clients.
//!
//! The leader of the metadata coordinates all groups. Other nodes tell clients to look for it.
//!
//! | file | purpose |
//! |---|---|
//! | `classic` | groups in which one of the members assigns the partitions |
//! | `consumer` | members whose partitions the server assigns |
//! | `member` | the requests of members of classic groups, and their permissions |
//! | `commits` | committed offsets, which are in the logs of the partitions |
//! | `describe` | finds, lists, describes and deletes groups, also those of gRPC clients |

mod classic;
mod commits;
mod consumer;
mod describe;
mod member;

use quipu_engine::group::{Group, GroupKind};
use uuid::Uuid;

pub(super) use self::classic::Coordinator;
pub(super) use self::commits::{commit, delete_offsets, fetch, offsets_to_hold};
pub(super) use self::consumer::{Consumers, heartbeat_of_consumer};
pub(super) use self::describe::{delete, describe, describe_consumers, find, list};
pub(super) use self::member::{heartbeat, join, leave, sync};

/// Maximum length of each text that a client sends about itself. Other clients get it, and the
/// metadata keeps it.
pub(super) const TEXT_BYTES_MAX: usize = 1_000;
/// The default session timeout of Kafka clients. Each member of a classic group has its own; this
/// one is for other clients that join later.
const SESSION_TIMEOUT_MS: u32 = 45_000;
/// Time without members after which a group is deleted that a member has created: seven days.
const IDLE_MS_MAX: u64 = 7 * 24 * 60 * 60 * 1000;

/// Returns a group for Kafka clients. Its members choose the topics, and the offsets at which they
/// begin.
fn new_group(name: &str, expire_after_idle_ms: u64) -> Group {
    Group {
        id: Uuid::new_v4().into(),
        name: name.to_owned(),
        kind: GroupKind::Classic(None),
        session_timeout_ms: SESSION_TIMEOUT_MS,
        expire_after_idle_ms,
        ..Group::default()
    }
}

/// Returns the generation for Kafka clients, who have 31 bits for it.
fn shown(generation: u64) -> i32 {
    (generation & i32::MAX as u64) as i32
}
