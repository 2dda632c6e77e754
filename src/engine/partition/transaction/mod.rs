//! The transactions in which a partition takes part.
//!
//! A [coordinator] decides whether a transaction is committed. The partition
//! only follows:
//!
//! | command | effect |
//! |---|---|
//! | [`TransactionRef`] | the partition accepts the batches of a transaction |
//! | [`HoldOffset`], [`HoldRecords`] | keeps a command in case the transaction is committed |
//! | [`EndTransaction`] | runs or drops these commands |
//!
//! Readers wait at the first record of an open transaction. If the transaction is aborted, they
//! skip its batches. To find the outcome of a batch, a reader looks for the producer's next entry
//! with an [`EndTransaction`]. The header of that entry has the producer and the outcome.
//!
//! A transaction cannot stay open. The leader of the partition asks the coordinator, and a
//! transaction that the coordinator does not know is aborted.
//!
//! # Invariants
//! * A record that a transaction holds is unavailable to other transactions and workers, so that
//!   its results are stored only once.

pub(super) mod coordinator;
pub(super) mod outcomes;

use prost::Message;
use quipu_protocol::proto::internal::{
    ResultRef, TransactionPart, TransactionRef, TransactionalId,
};
use quipu_protocol::types::Level;

use super::command::{GroupId, OffsetCommit, Reply};
use super::error::Rejection;
use super::groups::{ApplyContext, Held};
use super::queue::command::{SETTLED_MAX, SettleRecords, Settlement};
use super::state::State;
use crate::storage::{ABORTED, EntryHeader, TRANSACTIONAL};

/// Maximum number of open transactions of a partition. Further ones are refused for now.
pub(super) const OPEN_TRANSACTIONS_MAX: usize = 4096;
/// Maximum number of [`HoldRecords`] commands of a transaction in one partition.
const HELD_SETTLEMENTS_MAX: usize = 1_000usize.div_ceil(SETTLED_MAX) * 2;
/// Length of a lease while a transaction holds the success of its worker: seven days. The outcome
/// comes within seconds, unless a majority of the nodes is down.
const HELD_LEASE_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// Length of the lease after the transaction was aborted. The worker can try again.
const NEXT_LEASE_MS: u64 = 30_000;

/// Commits an offset when the transaction is committed.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HoldOffset {
    #[prost(message, required, tag = "1")]
    pub transaction: TransactionRef,
    #[prost(message, required, tag = "2")]
    pub commit: OffsetCommit,
    /// Creates the group if it is unknown, for Kafka clients.
    #[prost(bool, tag = "3")]
    pub creates_group: bool,
    /// True if the offset follows the rules of [`Command::SetOffset`](super::Command::SetOffset),
    /// so that it can move the group back. Without this field, a lower offset of a Kafka client has
    /// no effect.
    #[prost(bool, tag = "4")]
    pub may_rewind: bool,
}

/// Finishes records of a queue when the transaction is committed. Until then, the worker keeps
/// them.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HoldRecords {
    #[prost(message, required, tag = "1")]
    pub transaction: TransactionRef,
    #[prost(message, required, tag = "2")]
    pub finish: SettleRecords,
}

/// Ends a transaction in the partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EndTransaction {
    #[prost(uint64, tag = "1")]
    pub producer_id: u64,
    /// Batches of earlier epochs are rejected from here on.
    #[prost(uint32, tag = "2")]
    pub producer_epoch: u32,
    #[prost(uint64, tag = "3")]
    pub number: u64,
    #[prost(bool, tag = "4")]
    pub is_committed: bool,
    /// Monotonic time of the leader, which sets it.
    #[prost(uint64, tag = "5")]
    pub leader_ms: u64,
    /// The records of a commit that also advances a group, for a standby: see
    /// [`super::mirror::provisional`]. From level 4, like the next two fields.
    #[prost(message, repeated, tag = "6")]
    pub results: Vec<ResultRef>,
    /// True if the other partitions of the transaction name only this one.
    #[prost(bool, tag = "7")]
    pub is_witness: bool,
    /// True if `results` names only the partition that has the whole list.
    #[prost(bool, tag = "8")]
    pub names_witness: bool,
}

impl EndTransaction {
    /// Puts the producer and the outcome into the header of the entry, for readers.
    pub(super) fn mark(&self, header: &mut EntryHeader) {
        header.producer_id = self.producer_id;
        header.flags = TRANSACTIONAL | if self.is_committed { 0 } else { ABORTED };
    }
}

/// An open transaction of a producer.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct OpenTransaction {
    #[prost(message, required, tag = "1")]
    pub id: TransactionRef,
    /// Offset of the first record of the transaction. `None` if it has no record yet.
    #[prost(uint64, optional, tag = "2")]
    pub first_offset: Option<u64>,
    /// The offsets to commit with the transaction, at most one for each group.
    #[prost(message, repeated, tag = "3")]
    pub(super) offsets: Vec<OffsetCommit>,
    /// The records of queues to finish with the transaction.
    #[prost(message, repeated, tag = "4")]
    pub(super) records: Vec<SettleRecords>,
    /// The groups whose held offset moves them back.
    #[prost(message, repeated, tag = "5")]
    rewound: Vec<GroupId>,
    /// True if a Kafka client has sent only offsets, and has not added the partition for records.
    ///
    /// DURABILITY: a batch that arrives in this state is a delayed batch of an earlier transaction.
    /// If the partition stored the batch, this transaction could commit aborted records.
    #[prost(bool, tag = "6")]
    pub(super) refuses_records: bool,
}

impl OpenTransaction {
    pub(super) fn new(id: TransactionRef) -> Self {
        Self { id, ..Self::default() }
    }

    /// Returns the offset that the transaction holds for a group.
    pub fn held_offset(&self, group: &GroupId) -> Option<&OffsetCommit> {
        self.offsets.iter().find(|commit| commit.group == *group)
    }

    fn drop_offset(&mut self, group: &GroupId) {
        self.offsets.retain(|commit| commit.group != *group);
        self.rewound.retain(|rewound| rewound != group);
    }
}

impl State {
    /// Returns the offset of the first record of an open transaction, at which readers must wait.
    /// Returns `None` if no open transaction has a record.
    pub fn first_undecided(&self) -> Option<u64> {
        let first = match self.mirror() {
            Some(mirror) => mirror.state().first_undecided(),
            None => self.producers.first_undecided(),
        };
        // Retention by size can delete the records of an open transaction.
        first.map(|first| first.max(self.log_start))
    }

    /// Returns true if transactions are open. Transactions that a mirror has copied do not count,
    /// because the entries of the origin end them.
    pub fn has_open_transactions(&self) -> bool {
        self.producers.open_transactions().next().is_some()
    }

    /// Returns the transactional ids that have an open transaction here, or one whose end not all
    /// partitions have confirmed.
    pub fn transactional_ids(&self) -> Vec<TransactionalId> {
        self.coordinator.unfinished()
    }

    /// Describes the open transaction of a producer, and those that a mirror has copied.
    pub fn transaction_part(&self, producer_id: u64) -> TransactionPart {
        let open = self.producers.transaction(producer_id);
        TransactionPart {
            error: None,
            first_offset: open.and_then(|open| open.first_offset),
            has_input: open.is_some_and(|it| !it.offsets.is_empty() || !it.records.is_empty()),
            copied: self.copied_partition(),
        }
    }

    pub(super) fn begin_transaction(&mut self, id: &TransactionRef) -> Result<Reply, Rejection> {
        self.producers.check_begin(id)?;
        self.producers.begin(id, self.time.now_ms).refuses_records = false;
        Ok(Reply::TransactionChanged)
    }

    /// Returns the level to which the checkpoint of this state belongs. A new field belongs to a
    /// new level if it is set.
    pub(super) fn level(&self) -> Level {
        if !self.provisional.is_empty() || self.groups.iter().any(|(_, group)| group.is_of_link) {
            return Level::SECOND;
        }
        self.mirror().map_or(Level::FIRST, |mirror| mirror.state().level())
    }

    /// Holds an offset until its transaction ends. Within a transaction, the held offset never
    /// decreases, because a node that hung can send an earlier command after a later command.
    pub(super) fn hold_offset(
        &mut self,
        hold: &HoldOffset,
        context: ApplyContext<'_>,
    ) -> Result<Reply, Rejection> {
        self.producers.check_begin(&hold.transaction)?;
        if hold.may_rewind && self.producers.has_ended_with_offset(&hold.transaction) {
            // The late command would open the transaction again, whose commit would then move the
            // group back.
            return Err(Rejection::NoTransaction);
        }
        let group = hold.commit.group;
        let open = self.producers.transaction(hold.transaction.producer_id);
        let is_new = open.is_none();
        let held = open.and_then(|open| open.held_offset(&group)).map_or(0, |held| held.offset);
        if hold.may_rewind && hold.commit.offset < held {
            return Err(Rejection::OffsetRegressed { committed: held });
        }
        let checked = self.groups.check_held(hold, context)?;
        let transaction = self.producers.begin(&hold.transaction, self.time.now_ms);
        if let Some(Held { offset, rewinds }) = checked {
            transaction.drop_offset(&group);
            let offset = offset.max(held);
            transaction.offsets.push(OffsetCommit { offset, ..hold.commit.clone() });
            if rewinds {
                transaction.rewound.push(group);
            }
        }
        if hold.may_rewind {
            if is_new {
                // The client has not added this partition to the transaction for records.
                transaction.refuses_records = true;
            }
            self.producers.note_offset(&hold.transaction);
        }
        Ok(Reply::TransactionChanged)
    }

    /// Holds records of a queue until their transaction ends. Extends their leases, so that no
    /// other worker gets the records meanwhile.
    pub(super) fn hold_records(
        &mut self,
        hold: &HoldRecords,
        context: ApplyContext<'_>,
    ) -> Result<Reply, Rejection> {
        self.producers.check_begin(&hold.transaction)?;
        if let Some(open) = self.producers.transaction(hold.transaction.producer_id) {
            if open.records.contains(&hold.finish) {
                // The command is a retry.
                return Ok(Reply::TransactionChanged);
            }
            if open.records.len() >= HELD_SETTLEMENTS_MAX {
                return Err(Rejection::TooManyTransactions { max: HELD_SETTLEMENTS_MAX });
            }
        }
        if !self.groups.has_leases(&hold.finish) {
            return Err(Rejection::LeaseLost);
        }
        self.check_not_held(&hold.finish, Some(hold.transaction.producer_id))?;
        self.groups.set_leases(&hold.finish, Settlement::Extend(HELD_LEASE_MS), context)?;
        let transaction = self.producers.begin(&hold.transaction, self.time.now_ms);
        transaction.records.push(hold.finish.clone());
        Ok(Reply::TransactionChanged)
    }

    /// Rejects a command for records that a transaction holds. The transaction of the producer
    /// `own` does not count. The results of a record would be stored twice if a second transaction
    /// finished the record, or if another worker got it.
    pub(super) fn check_not_held(
        &self,
        settle: &SettleRecords,
        own: Option<u64>,
    ) -> Result<(), Rejection> {
        for open in self.producers.open_transactions() {
            if Some(open.id.producer_id) == own {
                continue;
            }
            for held in &open.records {
                if held.group != settle.group {
                    continue;
                }
                if held.deliveries.iter().any(|id| settle.deliveries.contains(id)) {
                    return Err(Rejection::TransactionOpen);
                }
            }
        }
        Ok(())
    }

    /// Ends a transaction. A commit finishes the held records and commits the held offsets. An
    /// abort drops the offsets, and leaves the records with their worker for [`NEXT_LEASE_MS`].
    ///
    /// If another transaction of the producer is open, the command is rejected.
    pub(super) fn end_transaction(
        &mut self,
        end: &EndTransaction,
        context: ApplyContext<'_>,
    ) -> Result<Reply, Rejection> {
        let Some(ended) = self.producers.end(end, self.time.now_ms)? else {
            // The transaction has ended before, or has never begun in this partition.
            return Ok(Reply::TransactionChanged);
        };
        let OpenTransaction { id, offsets, records, rewound, .. } = ended;
        assert!(
            id.number == end.number,
            "the outcome of transaction {} cannot end transaction {}",
            end.number,
            id.number
        );
        for mut settle in records {
            settle.leader_ms = end.leader_ms;
            let settlement = if end.is_committed {
                Settlement::FINISH
            } else {
                Settlement::Release(NEXT_LEASE_MS)
            };
            #[expect(clippy::let_underscore_must_use, reason = "the queue was reset or deleted")]
            let _ = self.groups.set_leases(&settle, settlement, context);
        }
        if end.is_committed {
            for commit in offsets {
                self.groups.commit_held(&commit, rewound.contains(&commit.group));
            }
        }
        Ok(Reply::TransactionChanged)
    }

    /// Makes the receipts of all deliveries invalid, because the last commands of the log may be
    /// missing. A lost command can have given a record to another worker.
    ///
    /// DURABILITY: the deliveries that transactions hold stay valid. Their records went to no other
    /// worker, and only the end of the transaction frees them.
    pub(super) fn raise_queue_epochs(&mut self) {
        let former = self.groups.raise_queue_epochs();
        self.producers.change_transactions(|transaction| {
            for held in &mut transaction.records {
                let epoch = former.get(&held.group);
                for delivery in held.deliveries.iter_mut().filter(|id| Some(&id.epoch) == epoch) {
                    delivery.epoch += 1;
                }
            }
        });
    }

    /// Drops the offsets that transactions hold for a group, because it was reset or deleted.
    pub(super) fn drop_held_offsets(&mut self, group: &GroupId) {
        self.producers.change_transactions(|transaction| transaction.drop_offset(group));
    }
}
