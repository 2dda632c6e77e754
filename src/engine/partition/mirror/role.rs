//! Roles: whether a partition accepts records, or another cluster does.
//!
//! | role | records and offset commits |
//! |---|---|
//! | open | accepted |
//! | sealed | rejected: another cluster takes over |
//! | mirror | records are copied from another cluster; local groups commit offsets |
//!
//! # Switchover
//! The origin seals its partitions, which is an entry of their logs. When a mirror has copied the
//! seal, it has every acknowledged record, and can be opened. It then continues with the producers
//! and group offsets of the origin, so that retries are still recognized.
//!
//! The former origin can then become a mirror in turn. It continues where its own log ends, if both
//! logs have the same records up to there.
//!
//! Each change of a role has a higher version. So a node with old metadata cannot revert it.
//! `cluster::role` has the roles of topics, which the partitions follow.
//!
//! # Invariants
//! * A partition does not change its role while transactions are open, because the other cluster
//!   would not learn their outcome.

use prost::Message;
use quipu_protocol::types::{Id, LogId};
use uuid::Uuid;

use super::OriginPosition;
use crate::partition::command::{Reply, SetRole};
use crate::partition::error::Rejection;
use crate::partition::state::State;

/// The role of a partition. The state of a mirror is separate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Role {
    /// Version of the last change.
    pub version: u64,
    /// The token of the seal, if the partition is sealed.
    pub seal: Option<Uuid>,
    /// The copied log that the partition has continued when it took over from another cluster.
    pub continued: Option<ContinuedLog>,
}

/// A log of another cluster whose records this partition has.
///
/// The former primary compares its log with this one before it becomes a mirror. Retention can have
/// deleted the records that both logs have, and then only this shows that they are equal.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ContinuedLog {
    #[prost(message, required, tag = "1")]
    log: Id,
    /// Offset after its last copied record.
    #[prost(uint64, tag = "2")]
    end_offset: u64,
}

impl Role {
    /// Returns the offset after the last record that the partition has copied before it took over,
    /// or 0.
    pub fn continued_end(&self) -> u64 {
        self.continued.map_or(0, |continued| continued.end_offset)
    }

    /// Returns true if the partition has continued this log after the record before `end_offset`.
    pub fn has_continued(&self, log: LogId, end_offset: u64) -> bool {
        self.continued.is_some_and(|known| {
            known.log.uuid() == log.0 && (1..=known.end_offset).contains(&end_offset)
        })
    }
}

impl State {
    /// Applies a change of the role.
    pub(crate) fn set_role(&mut self, set: SetRole) -> Result<Reply, Rejection> {
        let SetRole { version, seal } = set;
        let current = self.role.version;
        if version <= current {
            return Err(Rejection::OutdatedRole { current });
        }
        match seal {
            Some(_) if self.mirror.is_some() => return Err(Rejection::ReadOnlyMirror),
            // The other cluster does not know their outcome. A mirror can have transactions that
            // hold offsets.
            _ if self.has_open_transactions() => return Err(Rejection::TransactionOpen),
            Some(_) => {}
            None => self.take_over(),
        }
        self.role = Role { version, seal: seal.map(Id::uuid), ..self.role };
        Ok(Reply::RoleSet { version })
    }

    /// Continues with the copied producers and group offsets, if the partition is a mirror.
    fn take_over(&mut self) {
        let Some(mirror) = self.mirror.take() else { return };
        let provisional = std::mem::take(&mut self.provisional);
        let OriginPosition { log, tip } = mirror.position;
        self.role.continued = Some(ContinuedLog { log: log.0.into(), end_offset: tip.end_offset });
        let mut copied = mirror.state;
        let is_complete = copied.role.seal.is_some() && provisional.is_empty();
        // The copied partition can be a mirror itself.
        copied.take_over();
        let deleted_before = copied.compaction.deleted_before;
        self.compaction.deleted_before = self.compaction.deleted_before.max(deleted_before);
        self.time.now_ms = self.time.now_ms.max(copied.time.now_ms);
        self.log_start = self.log_start.max(provisional.log_start(&copied));
        provisional.undo(&mut copied.groups, self.log_start, self.time.now_ms);
        if !is_complete {
            copied.raise_queue_epochs();
        }
        self.lead_ms = self.lead_ms.max(copied.lead_ms);
        self.skips = copied.skips;
        self.producers = copied.producers;
        self.groups.merge(copied.groups);
    }
}
