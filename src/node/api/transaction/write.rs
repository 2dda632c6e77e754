//! Write: a whole transaction in one call.
//!
//! The node that gets the call runs the transaction: it begins it at the coordinator, stores the records and holds the other
//! changes in their partitions, decides, and sends the outcome to the partitions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::future::join_all;
use quipu_engine::partition::{
    Command, Finish, HoldOffset, HoldRecords, OffsetCommit, ProducerEpoch, SettleRecords, Step,
    Write,
};
use quipu_protocol::proto::internal::{Coordinated, TransactionRef};
use quipu_protocol::proto::v1::{
    ErrorReason, ProduceRequest, WriteRequest, WriteResponse, WrittenBatch,
};
use quipu_protocol::types::{Id, LogId, sequence_after};
use uuid::Uuid;

use super::coordinator::{coordinate, coordinator_of, deliver, deliver_soon};
use crate::api::Error;
use crate::api::commands::execute_in_generation;
use crate::api::context::Context;
use crate::api::convert::check_name;
use crate::api::counters::add;
use crate::api::group::offsets::{CheckedCommits, check_commits};
use crate::api::limits::NAMED_PARTITIONS_MAX;
use crate::api::log::by_key::requests_of;
use crate::api::log::produce::{ValidatedRequest, check_for, no_partition, store};
use crate::api::lookup::PartitionRef;
use crate::api::queue::settle::finishing;
use crate::peer::RequestContext;

/// Time after which the transaction of a call is aborted if its node does not answer.
const TIMEOUT_MS: u64 = 5_000;

/// A pool of transactional ids for Write calls without a `writer`, each with its last call number.
/// Each running call borrows one id. A cheap clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Writers(Arc<Mutex<Vec<(String, u64)>>>);

impl Writers {
    fn take(&self) -> (String, u64) {
        let free = self.0.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let (name, number) =
            free.unwrap_or_else(|| (format!("__quipu.{}", Uuid::new_v4().simple()), 0));
        (name, number + 1)
    }

    fn put(&self, writer: (String, u64)) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(writer);
    }
}

/// The changes of a transaction, after all checks that need no log.
#[derive(Debug, Default)]
struct Changes {
    /// The batches, each with the name of its topic.
    batches: Vec<(String, ValidatedRequest)>,
    offsets: Vec<(LogId, OffsetCommit)>,
    finished: Vec<(LogId, SettleRecords)>,
    /// The reason why this cluster does not accept the changes now.
    ///
    /// DURABILITY: an earlier attempt can have committed them before a topic moved. So the coordinator is asked before the
    /// refusal, with which the client would repeat them in the other cluster.
    refusal: Option<Error>,
}

/// Serves a Write call. `user` is empty on a cluster without users.
pub(crate) async fn write(
    context: &Context,
    writers: Writers,
    request: WriteRequest,
    user: String,
    call: RequestContext,
) -> Result<WriteResponse, Error> {
    let own = request.writer.is_empty();
    if own && request.number != 0 {
        return Err(Error::field("number", "0, because `writer` is missing"));
    }
    if !own {
        check_name(&request.writer)?;
    }
    let (name, number) =
        if own { writers.take() } else { (request.writer.clone(), request.number) };
    let user = if own { String::new() } else { user };
    let checked = match Changes::check(context, request, (&name, number), call).await {
        // A call without a writer is never a repetition.
        Ok(Changes { refusal: Some(refusal), .. }) if own => Err(refusal),
        checked => checked,
    };
    // Runs to the end even if the client disconnects. Otherwise, readers would wait until the partitions have asked.
    let context = context.clone();
    let written = tokio::spawn(async move {
        let written =
            async { run(&context, checked?, user, (name.clone(), number), call).await }.await;
        if own {
            writers.put((name, number));
        }
        written
    });
    match written.await.map_err(|_| Error::Unexpected("a transaction has ended early"))? {
        // A slow attempt was aborted, by its timeout or by another attempt of the same call. The other attempt may have
        // committed, and a repetition finds that out.
        Err(error) if !own && is_abort(&error) => Err(Error::OutcomeUnknown),
        written => written,
    }
}

fn is_abort(error: &Error) -> bool {
    matches!(error.reason(), Some(ErrorReason::TransactionAborted | ErrorReason::ProducerFenced))
}

impl Changes {
    async fn check(
        context: &Context,
        mut request: WriteRequest,
        (writer, number): (&str, u64),
        call: RequestContext,
    ) -> Result<Self, Error> {
        let mut changes = Self::default();
        for (n, mut records) in std::mem::take(&mut request.records).into_iter().enumerate() {
            check_records(&records)?;
            // The records without a key go to the same partition if the call is repeated.
            records.message_id = format!("{writer}/{number}/{n}");
            if records.partition.is_some() {
                records.message_id.clear();
            }
            for request in requests_of(context, records).await? {
                let topic = request.topic.clone();
                let partition = request.partition.ok_or_else(no_partition)?;
                let target = context.target(&topic, &request.topic_id, partition).await?;
                if !target.accepts_records && changes.refusal.is_none() {
                    changes.refusal = Some(context.confirmed_read_only_error(&topic).await);
                }
                let target = PartitionRef { accepts_records: true, ..target };
                changes.batches.push((topic, check_for(context, request, target).await?));
            }
        }
        match changes.add_consumed(context, &request, call).await {
            Err(error) if error.reason() == Some(ErrorReason::TopicMoved) => {
                changes.refusal = Some(error);
            }
            added => added?,
        }
        if changes.refusal.is_some() {
            return Ok(changes);
        }
        match changes.logs().len() {
            0 => Err(Error::field("records", "given, or `offsets` or `acks`")),
            1..=NAMED_PARTITIONS_MAX => Ok(changes),
            _ => {
                let expected = format!("for at most {NAMED_PARTITIONS_MAX} partitions");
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
                // Otherwise, a member that has lost its partition and got it again could store results twice.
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

    /// Describes the stored batches for the client.
    fn respond(&self, offsets: &[u64], is_repeated: bool) -> WriteResponse {
        let written =
            |((topic, batch), base_offset): (&(String, ValidatedRequest), &u64)| WrittenBatch {
                topic: topic.clone(),
                partition: batch.target.partition,
                base_offset: *base_offset,
                record_count: batch.batch.header.record_count,
            };
        let batches = self.batches.iter().zip(offsets).map(written).collect();
        WriteResponse { batches, is_repeated }
    }
}

/// Rejects fields that have no meaning in a transaction.
fn check_records(request: &ProduceRequest) -> Result<(), Error> {
    let unused = "missing in a transaction";
    if request.acks != 0 {
        return Err(Error::field("records.acks", unused));
    }
    if request.producer.is_some() {
        return Err(Error::field("records.producer", unused));
    }
    if !request.message_id.is_empty() {
        return Err(Error::field("records.message_id", unused));
    }
    Ok(())
}

async fn run(
    context: &Context,
    mut changes: Changes,
    user: String,
    (writer, number): (String, u64),
    call: RequestContext,
) -> Result<WriteResponse, Error> {
    // Each user has its own writers, so a name needs no permission.
    let id = if user.is_empty() { writer } else { format!("{user}/{writer}") };
    let coordinator = coordinator_of(context, &id, call).await?;
    let log_ids = if changes.refusal.is_some() { Vec::new() } else { changes.logs() };
    let write = Write { id, user, number, log_ids, timeout_ms: TIMEOUT_MS, is_permitted: true };
    let begun = loop {
        let step = Step::Write(write.clone());
        let begun: Coordinated = coordinate(context, coordinator, step, call).await?;
        if begun.number != 0 {
            break begun;
        }
        let ended = begun.ended.unwrap_or_default();
        if begun.is_repeated {
            deliver_soon(context, coordinator, ended).await;
            if ![0, changes.batches_crc()].contains(&begun.batches_crc) {
                // The offsets of the earlier call would name other records.
                return Ok(changes.respond(&[], true));
            }
            return Ok(changes.respond(&begun.offsets, true));
        }
        // A partition has not learned the outcome of the last transaction yet.
        if !deliver(context, coordinator, ended, call).await && call.time_left().is_zero() {
            return Err(Error::NoLeader);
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
    // DURABILITY: a commit is final, so all partitions have stored their part before it.
    let is_committed = stored.is_ok();
    let offsets = stored.as_ref().map(Clone::clone).unwrap_or_default();
    let finish = Finish {
        producer,
        number,
        is_committed,
        offsets,
        sender: None,
        batches_crc: changes.batches_crc(),
    };
    let finished = coordinate(context, coordinator, Step::Finish(finish), call).await;
    if !is_committed {
        add(&context.counters().transactions_aborted, 1);
        if let Ok(Coordinated { ended: Some(ended), .. }) = finished {
            deliver_soon(context, coordinator, ended).await;
        }
        return Err(stored.err().unwrap_or(Error::NoLeader));
    }
    let offsets = stored?;
    let ended = match finished {
        // Another call of the writer has begun. An earlier attempt to commit this one can have succeeded before.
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
    /// Stores the records, and holds the other changes. Returns the first offset of each batch.
    async fn apply(
        &mut self,
        context: &Context,
        transaction: TransactionRef,
        call: RequestContext,
    ) -> Result<Vec<u64>, Error> {
        if let Some(refusal) = self.refusal.take() {
            return Err(refusal);
        }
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
        held.into_iter().collect::<Result<(), Error>>()?;
        let mut offsets = vec![0; self.batches.len()];
        for stored in stored {
            for (n, offset) in stored? {
                offsets[n] = offset;
            }
        }
        Ok(offsets)
    }
}
