//! Write: a whole transaction in one call.
//!
//! The node that gets the call runs a two-phase commit:
//!
//! 1. It begins the transaction at the coordinator.
//! 2. It sends the changes to their partitions. A partition stores records at once, but holds
//!    offset commits and acknowledgements until it learns the outcome.
//! 3. It records the outcome at the coordinator: a commit if all partitions have accepted their
//!    changes, otherwise an abort.
//! 4. It sends the outcome to the partitions.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use quipu_engine::cluster::TOPIC_PARTITIONS_MAX;
use quipu_engine::partition::{
    Command, Finish, HoldOffset, HoldRecords, OffsetCommit, ProducerEpoch, SettleRecords, Step,
    Write,
};
use quipu_protocol::proto::internal::{Coordinated, ResultRef, TransactionRef};
use quipu_protocol::proto::v1::{
    ErrorReason, ProduceRequest, WriteRequest, WriteResponse, WrittenBatch,
};
use quipu_protocol::types::{Id, Level, LogId, sequence_after};
use tokio::time::Instant;

use super::coordinator::{coordinate, coordinator_of, deliver, deliver_soon};
use super::{content, results};
use crate::access::user::unique_name;
use crate::commands::execute_in_generation;
use crate::context::lookup::PartitionRef;
use crate::context::writers::{POOL_PREFIX, Writer};
use crate::convert::check_name;
use crate::counters::add;
use crate::group::offsets::{CheckedCommits, check_commits};
use crate::peer::RequestContext;
use crate::queue::settle::finishing;
use crate::write::by_key::requests_of;
use crate::write::conditional;
use crate::write::produce::{ValidatedRequest, check_for, no_partition, store};
use crate::{Context, Error};

/// Time after which the transaction of a call is aborted if its node does not answer.
const TIMEOUT_MS: u64 = 5_000;
/// Maximum number of partitions: enough to transform one topic of the largest size into another.
const PARTITIONS_MAX: usize = 2 * TOPIC_PARTITIONS_MAX;

/// The changes of a transaction, after all checks that need no log.
#[derive(Debug, Default)]
struct Changes {
    /// The batches, each with the name of its topic.
    batches: Vec<(String, ValidatedRequest)>,
    offsets: Vec<(LogId, OffsetCommit)>,
    /// The acknowledgements of records in queues.
    finished: Vec<(LogId, SettleRecords)>,
    /// The reason why the changes are not accepted now.
    ///
    /// DURABILITY: an earlier attempt may have committed them, before a takeover or a change of a
    /// limit. So the client gets the refusal only if the coordinator knows no such commit.
    refusal: Option<Error>,
    /// See [`content`]. 0 if the call has no number, or if the cluster cannot store it yet.
    content_crc: u32,
}

/// Serves a Write call. `user` is empty on a cluster without users.
pub async fn write(
    context: &Context,
    request: WriteRequest,
    user: String,
    call: RequestContext,
) -> Result<WriteResponse, Error> {
    let has_writer = !request.writer.is_empty();
    let writer = if has_writer {
        check_name(&request.writer)?;
        Writer { name: request.writer.clone(), number: request.number }
    } else {
        if request.number != 0 {
            return Err(Error::field("number", "0, because `writer` is missing"));
        }
        context.check_was_awake(Instant::now())?;
        context.writers().take()
    };
    // The calls of all users share the ids of the pool.
    let user = if has_writer { user } else { String::new() };
    let mut changes = Changes::default();
    if has_writer && context.level() >= Level::SECOND {
        changes.content_crc = content::checksum(context, &request).await?;
    }
    if let Err(refusal) = changes.add(context, request, &writer, call).await {
        changes.refusal = Some(refusal);
    }
    // The task ends the transaction even if the client disconnects. Otherwise, the open transaction
    // would block readers until the partitions ask the coordinator for the outcome.
    let context = context.clone();
    let written = tokio::spawn(async move {
        // A call without a writer is never a retry, so no earlier attempt can have committed.
        let written = match changes.refusal.take_if(|_| !has_writer) {
            Some(refusal) => Err(refusal),
            None => run(&context, changes, user, writer.clone(), call).await,
        };
        if !has_writer {
            context.writers().put(writer);
        }
        written
    });
    match written.await.map_err(|_| Error::Unexpected("a transaction has ended early"))? {
        // A slow attempt was aborted, by its timeout or by another attempt of the same call. The
        // other attempt may have committed, and a repetition finds that out.
        Err(error) if has_writer && is_abort(&error) => Err(Error::OutcomeUnknown),
        written => written,
    }
}

fn is_abort(error: &Error) -> bool {
    matches!(error.reason(), Some(ErrorReason::TransactionAborted | ErrorReason::ProducerFenced))
}

impl Changes {
    /// Validates a request, and splits it into the changes of each partition.
    async fn add(
        &mut self,
        context: &Context,
        mut request: WriteRequest,
        writer: &Writer,
        call: RequestContext,
    ) -> Result<(), Error> {
        for (n, mut records) in std::mem::take(&mut request.records).into_iter().enumerate() {
            check_records(&records)?;
            if records.partition.is_none() {
                // With this id, records without a key go to the same partition in each attempt.
                records.message_id = format!("{}/{}/{n}", writer.name, writer.number);
            }
            for request in requests_of(context, records).await? {
                let topic = request.topic.clone();
                let partition = request.partition.ok_or_else(no_partition)?;
                let target = context.target(&topic, &request.topic_id, partition).await?;
                if !target.accepts_records && self.refusal.is_none() {
                    self.refusal = Some(context.confirmed_read_only_error(&topic).await);
                }
                // The batches are kept, so that a retry after a takeover can return their offsets.
                let target = PartitionRef { accepts_records: true, ..target };
                self.batches.push((topic, check_for(context, request, target).await?));
            }
        }
        self.add_consumed(context, &request, call).await?;
        match self.logs().len() {
            0 => Err(Error::field("records", "given, or `offsets` or `acks`")),
            1..=PARTITIONS_MAX => Ok(()),
            _ => {
                let expected = format!("for at most {PARTITIONS_MAX} partitions");
                Err(Error::field("records", expected))
            }
        }
    }

    /// Adds the offsets and the acknowledgements of a request.
    async fn add_consumed(
        &mut self,
        context: &Context,
        request: &WriteRequest,
        call: RequestContext,
    ) -> Result<(), Error> {
        for request in &request.offsets {
            let is_member = !request.member_id.is_empty();
            if is_member && request.offsets.iter().any(|offset| offset.generation == 0) {
                // Otherwise, a member that has lost its partition and got it again could store
                // results twice.
                return Err(Error::field("offsets.generation", "that of the assignment"));
            }
            let CheckedCommits { group, member, commits } =
                check_commits(context, request, call).await?;
            for commit in commits {
                let commit = commit?;
                self.offsets.push((commit.log, commit.of(group.id, member)));
            }
        }
        let receipts: Vec<_> = request.acks.iter().flat_map(|ack| ack.receipts.clone()).collect();
        if !receipts.is_empty() {
            self.finished = finishing(context, receipts).await?;
        }
        Ok(())
    }

    /// Returns the logs of all partitions that take part.
    fn logs(&self) -> Vec<Id> {
        let batches = self.batches.iter().map(|(_, batch)| batch.target.log);
        let offsets = self.offsets.iter().map(|(log, _)| *log);
        let finished = self.finished.iter().map(|(log, _)| *log);
        let mut logs: Vec<LogId> = batches.chain(offsets).chain(finished).collect();
        logs.sort_unstable();
        logs.dedup();
        logs.into_iter().map(Id::from).collect()
    }

    /// Returns a checksum of the topic, the partition and the number of records of each batch.
    fn batches_crc(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        for (topic, batch) in &self.batches {
            hasher.update(topic.as_bytes());
            hasher.update(&batch.target.partition.to_le_bytes());
            hasher.update(&batch.batch.header.record_count.to_le_bytes());
        }
        hasher.finalize()
    }

    /// Names the results of the consumed records, given the offsets of the stored batches.
    fn results(&self, context: &Context, offsets: &[u64]) -> Vec<ResultRef> {
        if self.offsets.is_empty() && self.finished.is_empty() {
            return Vec::new();
        }
        let mut first_offsets = BTreeMap::new();
        for ((_, batch), offset) in self.batches.iter().zip(offsets) {
            first_offsets.entry(batch.target.log).or_insert(*offset);
        }
        results::name(context, first_offsets)
    }

    /// Describes the stored batches for the client.
    fn respond(&self, offsets: &[u64], is_repeated: bool) -> WriteResponse {
        let mut batches = Vec::with_capacity(offsets.len());
        for ((topic, batch), base_offset) in self.batches.iter().zip(offsets) {
            batches.push(WrittenBatch {
                topic: topic.clone(),
                partition: batch.target.partition,
                base_offset: *base_offset,
                record_count: batch.batch.header.record_count,
            });
        }
        WriteResponse { batches, is_repeated }
    }
}

/// Rejects fields that have no meaning in a transaction.
fn check_records(request: &ProduceRequest) -> Result<(), Error> {
    let unused = "missing in a transaction";
    if request.acks != 0 {
        return Err(Error::field("records.acks", unused));
    }
    if conditional::has_condition(request) || request.is_lookup {
        return Err(Error::field("records.unchanged_since", unused));
    }
    if request.producer.is_some() {
        return Err(Error::field("records.producer", unused));
    }
    if !request.message_id.is_empty() {
        return Err(Error::field("records.message_id", unused));
    }
    Ok(())
}

/// Runs the two-phase commit. If an earlier attempt of the same call has committed, changes nothing
/// and returns the result of that attempt.
async fn run(
    context: &Context,
    mut changes: Changes,
    user: String,
    Writer { name, number }: Writer,
    call: RequestContext,
) -> Result<WriteResponse, Error> {
    let is_numbered = !name.starts_with(POOL_PREFIX);
    // Each user has its own writers, so a name needs no permission.
    // DURABILITY: with the plain name, a new user's call could pass for a retry of a deleted user's
    // last call, and would be acknowledged without being stored.
    let id = match unique_name(context, &user)?.as_str() {
        "" => name,
        owner => format!("{owner}/{name}"),
    };
    let coordinator = coordinator_of(context, &id, call).await?;
    // A refused call only asks whether an earlier attempt has committed, so it needs no partitions.
    let is_refused = changes.refusal.is_some();
    let log_ids = if is_refused { Vec::new() } else { changes.logs() };
    let write = Write { id, user, number, log_ids, timeout_ms: TIMEOUT_MS };
    let begun = loop {
        let step = Step::Write(write.clone());
        let begun: Coordinated = coordinate(context, coordinator, step, call).await?;
        if begun.number != 0 {
            // The coordinator has opened the transaction.
            break begun;
        }
        let ended = begun.ended.unwrap_or_default();
        if begun.is_repeated {
            deliver_soon(context, coordinator, ended).await;
            let are_known = begun.content_crc != 0 && changes.content_crc != 0;
            if are_known && begun.content_crc != changes.content_crc {
                // DURABILITY: a success would acknowledge records that are not stored.
                return Err(Error::WriteNumberReused(number).not_stored());
            }
            if begun.batches_crc != 0 && begun.batches_crc != changes.batches_crc() {
                // The earlier attempt had other batches, so its offsets would name other records.
                return Ok(changes.respond(&[], true));
            }
            return Ok(changes.respond(&begun.offsets, true));
        }
        // No transaction can begin until all partitions have the outcome of the previous one.
        let is_delivered = deliver(context, coordinator, ended, call).await;
        if !is_delivered && call.time_left().is_zero() {
            return Err(Error::NotReady("the previous transaction has not ended everywhere"));
        }
    };
    let Coordinated { producer_id, producer_epoch, number, .. } = begun;
    let transaction = TransactionRef {
        producer_id,
        producer_epoch,
        number,
        coordinator_id: Some(coordinator.into()),
    };
    let stored = changes.apply(context, transaction, call).await;
    let producer = ProducerEpoch { producer_id, producer_epoch };
    // DURABILITY: a commit is final, so it requires that all partitions have stored their part.
    let is_committed = stored.is_ok();
    if is_refused {
        // The coordinator knows no partitions, so no partition would get the commit from it.
        assert!(!is_committed, "the refused transaction {number} of {producer_id} would commit");
    }
    let offsets = stored.as_ref().map_or_default(Clone::clone);
    let finish = Finish {
        producer,
        number,
        is_committed,
        results: changes.results(context, &offsets),
        offsets,
        sender: None,
        batches_crc: changes.batches_crc(),
        content_crc: changes.content_crc,
    };
    let finished = coordinate(context, coordinator, Step::Finish(finish), call).await;
    let offsets = match stored {
        Ok(offsets) => offsets,
        Err(error) => {
            add(&context.counters().transactions_aborted, 1);
            // If the abort has failed, the coordinator aborts the transaction after its timeout.
            // Then a delayed attempt may have replaced this transaction.
            let is_certain = is_numbered && finished.is_ok();
            if let Ok(Coordinated { ended: Some(ended), .. }) = finished {
                deliver_soon(context, coordinator, ended).await;
            }
            // The new transaction has fenced all earlier attempts.
            return Err(if is_certain { error.not_stored() } else { error });
        }
    };
    let ended = match finished {
        // Another call of the writer has begun. The commit may have been sent more than once, and
        // may have succeeded before that call began.
        Err(error) if error.reason() == Some(ErrorReason::ProducerFenced) => {
            return Err(Error::OutcomeUnknown);
        }
        finished => finished?.ended.unwrap_or_default(),
    };
    add(&context.counters().transactions_committed, 1);
    deliver_soon(context, coordinator, ended).await;
    Ok(changes.respond(&offsets, false))
}

impl Changes {
    /// Prepares the transaction: stores the records, and lets the partitions hold the offset
    /// commits and acknowledgements until the outcome. Returns the first offset of each batch.
    async fn apply(
        &mut self,
        context: &Context,
        transaction: TransactionRef,
        call: RequestContext,
    ) -> Result<Vec<u64>, Error> {
        if let Some(refusal) = self.refusal.take() {
            return Err(refusal);
        }
        // For each partition: the next sequence number, and the indexes of its batches.
        let mut by_log: BTreeMap<LogId, (u32, Vec<usize>)> = BTreeMap::new();
        for (n, (_, batch)) in self.batches.iter_mut().enumerate() {
            let (sequence, batches) = by_log.entry(batch.target.log).or_default();
            batch.add_to(transaction, *sequence);
            *sequence = sequence_after(*sequence, batch.batch.header.record_count);
            batches.push(n);
        }
        let batches = &self.batches;
        // The batches of a partition are stored one after the other.
        let store_all = by_log.into_values().map(|(_, numbers)| async move {
            let mut stored = Vec::with_capacity(numbers.len());
            for n in numbers {
                stored.push((n, store(context, &batches[n].1, call).await?.base_offset));
            }
            Ok::<_, Error>(stored)
        });
        // The commands that hold offset commits and acknowledgements, by group.
        let mut held: BTreeMap<Id, Vec<(LogId, Command)>> = BTreeMap::new();
        for (log, commit) in &self.offsets {
            let commit = commit.clone();
            let group = commit.group;
            let hold = HoldOffset { transaction, commit, creates_group: false, may_rewind: false };
            held.entry(group).or_default().push((*log, Command::HoldOffset(hold)));
        }
        for (log, finish) in &self.finished {
            let hold = HoldRecords { transaction, finish: finish.clone() };
            held.entry(finish.group).or_default().push((*log, Command::HoldRecords(hold)));
        }
        let hold_all = held.into_iter().map(|(group, commands)| async move {
            let held = execute_in_generation(context, group, commands, call).await;
            held.into_iter().try_for_each(|held| held.map(drop))
        });
        let (stored, held) = tokio::join!(join_all(store_all), join_all(hold_all));
        for result in held {
            result?;
        }
        let mut offsets = vec![0; self.batches.len()];
        for stored in stored {
            for (n, offset) in stored? {
                offsets[n] = offset;
            }
        }
        Ok(offsets)
    }
}
