//! Errors of batches and commands.

use super::Conflict;

/// Reason why a batch or a command was rejected and changed nothing.
///
/// Depends only on the log, with one exception: every replica rejects the same entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The producer id is unknown or has expired: the producer needs a new id. It is no longer
    /// known if an earlier attempt to send this batch was stored.
    #[error("the producer id is unknown to this partition")]
    UnknownProducer,
    /// A newer epoch of the producer has replaced this one.
    #[error("the producer was fenced: its current epoch is {current}")]
    ProducerFenced {
        /// The current producer epoch.
        current: u16,
    },
    /// Earlier batches are missing, or the batch is a retry that is too old to be recognized.
    #[error("out of order: expected sequence {expected}, found {found}")]
    OutOfOrderSequence {
        /// The next sequence number.
        expected: u32,
        /// The base sequence of the batch.
        found: u32,
    },
    /// A different batch with this sequence number is stored. This batch is not stored.
    #[error("sequence {base_sequence} was used for another batch, stored at {base_offset}")]
    SequenceReused {
        /// The base sequence of the rejected batch.
        base_sequence: u32,
        /// The offset of the stored batch.
        base_offset: u64,
    },
    /// The batch has a producer but no records.
    #[error("a batch of a producer must have records")]
    EmptyBatch,
    /// The id is reserved for batches without a producer, or for messages with an id.
    #[error("producer ids are 1 to 2^63 - 1")]
    ReservedProducerId,
    /// Too many producers were active in the last few minutes.
    #[error("{max} producers were active in the last few minutes; try again later")]
    TooManyProducers {
        /// The limit.
        max: usize,
    },
    /// Too many messages with an id were stored in the last few minutes.
    #[error("{max} messages with an id were stored in the last five minutes; try again later")]
    TooManyMessageIds {
        /// The limit.
        max: usize,
    },
    /// The id of a new producer is already in use.
    #[error("the producer id is already in use")]
    ProducerIdTaken,
    /// The producer id has reached its last epoch: the producer needs a new id.
    #[error("the producer id has reached its last epoch")]
    ProducerEpochExhausted,
    /// The partition has no state of the group: it was never created, was deleted, or has expired.
    #[error("the group is unknown to this partition")]
    UnknownGroup,
    /// The command is from an older generation of the group.
    #[error("illegal generation: the group's generation is {current}")]
    IllegalGeneration {
        /// The current generation.
        current: u64,
    },
    /// The offset is below the committed one. Only a reset can decrease it.
    #[error("offset {committed} is already committed; use a reset to go back")]
    OffsetRegressed {
        /// The committed offset.
        committed: u64,
    },
    /// Another command has reset the offset since the caller has read it.
    #[error("the offset was reset by another call; look at it, and try again")]
    OutdatedReset,
    /// The offset is after the end of the log.
    #[error("the offset is above the log end offset {log_end}")]
    OffsetBeyondEnd {
        /// The log end offset before the entry, exclusive.
        log_end: u64,
    },
    /// The partition has the maximum number of groups: delete one.
    #[error("the partition has the maximum of {max} groups")]
    TooManyGroups {
        /// The maximum number.
        max: usize,
    },
    /// The group has reached its last generation: delete it.
    #[error("the group has reached its last generation")]
    GenerationExhausted,
    /// The partition is a mirror of one in another cluster, which accepts the records.
    #[error("the partition is a mirror of another cluster's")]
    ReadOnlyMirror,
    /// The partition is sealed: another cluster accepts the records.
    #[error("the partition is sealed for a switchover")]
    Sealed,
    /// The role was changed by a newer version of the metadata.
    #[error("outdated role: the current version is {current}")]
    OutdatedRole {
        /// The current version.
        current: u64,
    },
    /// The producer has no open transaction in this partition.
    #[error(
        "the producer has no open transaction, or the partition has its maximum of {} of them",
        super::transaction::OPEN_TRANSACTIONS_MAX
    )]
    NoTransaction,
    /// Another transaction must end first.
    #[error("another transaction is still open; try again in a moment")]
    TransactionOpen,
    /// The transaction took too long, and the server has aborted it.
    #[error("the transaction was aborted, because it took too long")]
    TransactionExpired,
    /// Too many transactions are open, or too many transactional ids were used.
    #[error("{max} transactions are open or were used in the last few minutes; try again later")]
    TooManyTransactions {
        /// The limit.
        max: usize,
    },
    /// Another user has used the transactional id.
    #[error("the transactional id belongs to another user")]
    TransactionalIdTaken,
    /// The command needs a producer id.
    #[error("the transactional id needs a new producer id")]
    NoProducerId,
    /// The writer has sent a call with a higher number. That call may have failed.
    #[error("the writer has used the number {last} already; use a higher one")]
    WriteNumberPassed {
        /// The last number.
        last: u64,
    },
    /// The worker has lost a record that a transaction should finish.
    #[error("a record of the queue was delivered again, so its receipt is no longer valid")]
    LeaseLost,
    /// The condition of an append has failed.
    #[error("the condition has failed: {0}")]
    Conflict(Conflict),
    /// A look-up has found no earlier attempt of a batch.
    #[error("the batch is not stored")]
    NotStored,
    /// A copied entry does not follow the last one.
    #[error("the copied entry does not follow the last one")]
    NotContinued,
    /// The payload of the entry is invalid.
    #[error("invalid entry: {0}")]
    Undecodable(#[from] CommandError),
}

impl Rejection {
    /// Returns true if every replica rejects this entry, whatever its version.
    ///
    /// If false, the replica must stop, because a newer version may have applied the command.
    pub fn is_deterministic(&self) -> bool {
        match self {
            Self::Undecodable(error) => error.is_deterministic(),
            Self::UnknownProducer
            | Self::ProducerFenced { .. }
            | Self::OutOfOrderSequence { .. }
            | Self::SequenceReused { .. }
            | Self::EmptyBatch
            | Self::ReservedProducerId
            | Self::TooManyProducers { .. }
            | Self::TooManyMessageIds { .. }
            | Self::ProducerIdTaken
            | Self::ProducerEpochExhausted
            | Self::UnknownGroup
            | Self::IllegalGeneration { .. }
            | Self::OffsetRegressed { .. }
            | Self::OutdatedReset
            | Self::OffsetBeyondEnd { .. }
            | Self::TooManyGroups { .. }
            | Self::GenerationExhausted
            | Self::ReadOnlyMirror
            | Self::Sealed
            | Self::OutdatedRole { .. }
            | Self::NoTransaction
            | Self::TransactionOpen
            | Self::TransactionExpired
            | Self::TooManyTransactions { .. }
            | Self::TransactionalIdTaken
            | Self::NoProducerId
            | Self::WriteNumberPassed { .. }
            | Self::LeaseLost
            | Self::Conflict(_)
            | Self::NotStored
            | Self::NotContinued => true,
        }
    }

    /// Returns true if the same request may be accepted later without a change by the client.
    ///
    /// An out-of-order batch may have overtaken earlier ones on the network.
    pub fn is_retriable(&self) -> bool {
        match self {
            Self::OutOfOrderSequence { .. }
            | Self::TooManyProducers { .. }
            | Self::TooManyMessageIds { .. }
            | Self::TooManyTransactions { .. }
            | Self::TransactionOpen => true,
            Self::UnknownProducer
            | Self::ProducerFenced { .. }
            | Self::SequenceReused { .. }
            | Self::EmptyBatch
            | Self::ReservedProducerId
            | Self::ProducerIdTaken
            | Self::ProducerEpochExhausted
            | Self::UnknownGroup
            | Self::IllegalGeneration { .. }
            | Self::OffsetRegressed { .. }
            | Self::OutdatedReset
            | Self::OffsetBeyondEnd { .. }
            | Self::TooManyGroups { .. }
            | Self::GenerationExhausted
            | Self::ReadOnlyMirror
            | Self::Sealed
            | Self::OutdatedRole { .. }
            | Self::NoTransaction
            | Self::TransactionExpired
            | Self::TransactionalIdTaken
            | Self::NoProducerId
            | Self::WriteNumberPassed { .. }
            | Self::LeaseLost
            | Self::Conflict(_)
            | Self::NotStored
            | Self::NotContinued
            | Self::Undecodable(_) => false,
        }
    }
}

/// Reason why the payload of an entry is not a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// A newer version wrote the command.
    #[error("command format {found} is unknown to this version")]
    UnknownFormat {
        /// The format.
        found: u8,
    },
    /// A newer version wrote the command.
    #[error("the command has parts that this version does not know")]
    UnknownCommand,
    /// No version writes such a command.
    #[error("malformed command at byte {position}: {fault}")]
    Malformed {
        /// Position of the invalid field.
        position: usize,
        /// The error.
        fault: &'static str,
    },
}

impl CommandError {
    /// Returns true if no version can apply the command.
    pub fn is_deterministic(&self) -> bool {
        match self {
            Self::Malformed { .. } => true,
            Self::UnknownFormat { .. } | Self::UnknownCommand => false,
        }
    }
}
