//! Tests that the state depends only on the log, and not on the checkpoint it was restored from.

use proptest::collection::vec;
use proptest::prelude::*;
use quipu_protocol::proto::internal::TransactionRef;
use quipu_protocol::types::Id;

use super::*;
use crate::partition::{
    Confirm, Coordinate, DeliveryId, EndTransaction, FenceGeneration, Finish, HoldOffset,
    HoldRecords, Join, LeaseRecords, PRODUCER_IDLE_MS, ProducerEpoch, ResetOffsets, SettleRecords,
    Settlement, Start, Step, TrimQueue, Upcoming, UpcomingRecord, Write,
};

/// A log entry without its position.
#[derive(Debug, Clone)]
pub(super) struct TestEntry {
    pub(super) kind: Kind,
    pub(super) payload: Bytes,
    pub(super) batch_id: ProducerBatchId,
    pub(super) elapsed_ms: i64,
}

impl TestEntry {
    pub(super) fn no_op() -> Self {
        let batch_id = batch(0, 0);
        Self { kind: Kind::NoOp, payload: Bytes::new(), batch_id, elapsed_ms: 1 }
    }

    pub(super) fn command(command: &Command) -> Self {
        Self { kind: Kind::Control, payload: command.to_payload(), ..Self::no_op() }
    }

    pub(super) fn records(batch_id: ProducerBatchId) -> Self {
        Self { kind: Kind::Records, batch_id, ..Self::no_op() }
    }
}

fn batch_id() -> impl Strategy<Value = ProducerBatchId> {
    let numbers = (0..4u64, 0..3u16, 0..8u32, 0..3u32, any::<bool>());
    numbers.prop_map(
        |(producer_id, producer_epoch, base_sequence, record_count, is_transactional)| {
            let payload_crc = base_sequence / 4;
            ProducerBatchId {
                producer_id,
                producer_epoch,
                base_sequence,
                record_count,
                payload_crc,
                continues: false,
                is_transactional,
                has_content_crc: false,
            }
        },
    )
}

pub(super) fn command() -> impl Strategy<Value = Command> {
    let id = prop_oneof![Just(group("a")), Just(group("b")), Just(group("c"))];
    let ids = (0..4u64, any::<bool>());
    let init =
        ids.prop_map(|(producer_id, fence_previous)| InitProducer { producer_id, fence_previous });
    let commit = (id.clone(), 0..5u64, 0..12u64, "[a-z]{0,9}");
    let commit = commit.prop_map(|(group, generation, offset, text)| OffsetCommit {
        group,
        generation,
        member: GroupId { high: 0, low: offset },
        offset,
        leader_epoch: generation,
        metadata: text,
    });
    let fence = (id.clone(), 0..5u64, any::<bool>());
    let fence = fence.prop_map(|(group, generation, is_new)| FenceGeneration {
        group,
        generation,
        is_new,
        start: generation,
    });
    let reset = (id.clone(), 0..12u64).prop_map(|(group, offset)| ResetOffsets {
        group,
        offset,
        keeps_dead_letters: offset % 3 == 0,
        keeps_leases: offset % 2 == 0,
        ..ResetOffsets::default()
    });
    let add = (id.clone(), upcoming()).prop_map(|(group, upcoming)| crate::partition::AddRecords {
        group,
        upcoming,
        ..Default::default()
    });
    let upcoming = proptest::option::of(upcoming());
    let lease = (id.clone(), 0..12u64, 0..4_000u64, upcoming, any::<bool>());
    let lease = lease.prop_map(|(group, start, ms, upcoming, is_keyed)| LeaseRecords {
        group,
        start,
        count_max: 2,
        lease_ms: ms / 4,
        leader_ms: ms,
        wall_ms: ms.cast_signed(),
        upcoming,
        is_keyed,
        failures_max: 2,
        call: 1 + ms % 50,
        repetition: ms as u32 % 3,
        generation: ms % 2,
        breaker_failures: ms as u32 % 5,
        returns_first: ms % 7 < 3,
        skips_backoff: ms % 11 < 4,
        takes_any: ms % 13 < 9,
        is_prefetch: ms % 13 < 3,
    });
    let settle = (id.clone(), 0..12u64, 0..1_000u64, 1..3u32, 0..4_000u64);
    let settle = settle.prop_map(|(group, offset, epoch, delivery, leader_ms)| SettleRecords {
        group,
        deliveries: vec![DeliveryId { epoch, offset, delivery }],
        settlement: Some(Settlement::Finish(true)),
        leader_ms,
        ..SettleRecords::default()
    });
    let trim = (id.clone(), 0..4u64, 0..12u64, any::<bool>());
    let trim = trim.prop_map(|(group, length_max, end, keeps_dropped)| TrimQueue {
        group,
        length_max,
        end,
        keeps_dropped,
        ..TrimQueue::default()
    });
    prop_oneof![
        8 => of_transaction(),
        2 => lease.prop_map(Command::LeaseRecords),
        1 => add.prop_map(Command::AddRecords),
        1 => settle.prop_map(Command::SettleRecords),
        1 => trim.prop_map(Command::TrimQueue),
        3 => init.prop_map(Command::InitProducer),
        4 => commit.clone().prop_map(Command::OffsetCommit),
        2 => commit.prop_map(Command::SetOffset),
        2 => fence.prop_map(Command::FenceGeneration),
        1 => reset.prop_map(Command::ResetOffsets),
        1 => id.prop_map(Command::DeleteGroup),
    ]
}

fn upcoming() -> impl Strategy<Value = Upcoming> {
    let upcoming = (0..12u64, 0..3_000i64, proptest::option::of(0..3u32));
    let upcoming = upcoming.prop_map(|(offset, deliver_at_ms, key)| UpcomingRecord {
        offset,
        deliver_at_ms,
        key,
    });
    let upcoming = (0..12u64, 0..12u64, vec(upcoming, 0..9));
    upcoming.prop_map(|(start, end, records)| Upcoming {
        start,
        end,
        records,
        ..Upcoming::default()
    })
}

/// Returns a command of a transaction, to a partition or to a coordinator.
fn of_transaction() -> impl Strategy<Value = Command> {
    let log_ids = vec(0..3u64, 0..3);
    let numbers = (0..4u64, 0..3u32, 1..4u64, 0..12u64, any::<bool>(), log_ids);
    let numbers = (0..9u32, numbers);
    numbers.prop_map(|(kind, (producer_id, producer_epoch, number, offset, flag, log_ids))| {
        let transaction =
            TransactionRef { producer_id, producer_epoch, number, coordinator_id: None };
        let group = group("a");
        let id = "t".to_owned();
        let producer = ProducerEpoch { producer_id, producer_epoch };
        let log_ids: Vec<_> = log_ids.into_iter().map(|low| Id { high: 1, low }).collect();
        let step = match kind {
            0 => return Command::BeginTransaction(transaction),
            1 => {
                let commit = OffsetCommit { group, offset, ..OffsetCommit::default() };
                let hold =
                    HoldOffset { transaction, commit, creates_group: flag, may_rewind: flag };
                return Command::HoldOffset(hold);
            }
            2 => {
                let deliveries = vec![DeliveryId { epoch: number, offset, delivery: 1 }];
                let finish = SettleRecords { group, deliveries, ..SettleRecords::default() };
                return Command::HoldRecords(HoldRecords { transaction, finish });
            }
            3 => {
                let is_committed = flag;
                let leader_ms = offset;
                return Command::EndTransaction(EndTransaction {
                    producer_id,
                    producer_epoch,
                    number,
                    is_committed,
                    leader_ms,
                    ..EndTransaction::default()
                });
            }
            4 => Step::Start(Start { id, timeout_ms: 9, is_abort: flag, ..Start::default() }),
            5 => Step::Join(Join { producer, log_ids, must_be_open: flag, sender: None }),
            6 => Step::Finish(Finish { producer, number, is_committed: flag, ..Finish::default() }),
            7 => Step::Confirm(Confirm { producer_id, number, log_ids }),
            _ => Step::Write(Write { id, number, log_ids, timeout_ms: 9, ..Write::default() }),
        };
        let new_producer_id = producer_id;
        Command::Coordinate(Coordinate { step: Some(step), new_producer_id, wall_ms: 0 })
    })
}

pub(super) fn proposal() -> impl Strategy<Value = TestEntry> {
    let later = prop_oneof![9 => 0..500i64, 1 => Just(PRODUCER_IDLE_MS)];
    let controls = command().prop_map(|command| (Kind::Control, command.to_payload()));
    let starts = (0..12u64).prop_map(|at| (Kind::LogStart, at.to_le_bytes().to_vec().into()));
    let kinds = [Kind::NoOp, Kind::Membership, Kind::Control, Kind::LogStart];
    let bytes = (proptest::sample::select(kinds.to_vec()), vec(any::<u8>(), 0..12));
    let is_known = |(kind, bytes): &(Kind, Vec<u8>)| {
        let error = Command::decode(bytes).err().filter(|_| *kind == Kind::Control);
        error.is_none_or(|error| error.is_deterministic())
    };
    let junk = bytes.prop_filter("replicas stop at unknown commands", is_known);
    let junk = junk.prop_map(|(kind, bytes)| (kind, Bytes::from(bytes)));
    let entry = prop_oneof![
        8 => Just((Kind::Records, Bytes::new())),
        8 => controls,
        1 => starts,
        1 => junk,
    ];
    (entry, batch_id(), later).prop_map(|((kind, payload), batch_id, elapsed_ms)| TestEntry {
        kind,
        payload,
        batch_id,
        elapsed_ms,
    })
}

pub(super) fn entries_of(proposals: &[TestEntry]) -> Vec<Entry> {
    let mut end_offset = 0;
    let mut now_ms = 0;
    let mut entries = Vec::new();
    for (proposal, index) in proposals.iter().zip(1..) {
        now_ms += proposal.elapsed_ms;
        let mut entry = Entry::new(proposal.kind, index, 1, proposal.payload.clone(), 0)
            .with_records(end_offset, 0)
            .at_time(now_ms);
        if proposal.kind == Kind::Records {
            set_batch_id(&mut entry.header, &proposal.batch_id);
        } else if let Ok(Command::EndTransaction(end)) = Command::decode(&proposal.payload) {
            end.mark(&mut entry.header);
        }
        end_offset = entry.header.end_offset();
        entries.push(entry);
    }
    entries
}

fn apply_all(state: &mut State, entries: &[Entry]) -> Vec<Applied> {
    entries.iter().map(|entry| state.apply(&entry.header, &entry.payload)).collect()
}

proptest! {
    #[test]
    fn restoring_any_checkpoint_gives_the_same_state_and_effects(
        proposals in vec(proposal(), 1..60),
    ) {
        let entries = entries_of(&proposals);
        let mut whole = State::new();
        let effects = apply_all(&mut whole, &entries);
        for cut in 0..=entries.len() {
            let mut early = State::new();
            let _ = apply_all(&mut early, &entries[..cut]);
            let mut restored = State::from_checkpoint(&early.checkpoint()).unwrap();
            prop_assert_eq!(&restored, &early);
            let rest = apply_all(&mut restored, &entries[cut..]);
            prop_assert_eq!(&rest[..], &effects[cut..]);
            prop_assert_eq!(&restored, &whole);
            prop_assert_eq!(restored.digest(), whole.digest());
            prop_assert_eq!(restored.checkpoint(), whole.checkpoint());
        }
    }

    #[test]
    fn only_a_reset_decreases_an_offset_and_only_a_deletion_a_generation(
        proposals in vec(proposal(), 1..200),
    ) {
        let mut state = State::new();
        for entry in entries_of(&proposals) {
            let before = state.clone();
            let applied = state.apply(&entry.header, &entry.payload);
            // Kafka clients may go back without a reset.
            let is_kafka = matches!(Command::decode(&entry.payload), Ok(Command::SetOffset(_)));
            let is_reset =
                matches!(applied.effect, Effect::Control(Ok(Reply::OffsetsReset { .. })));
            for (id, was) in before.groups().iter() {
                let Some(now) = state.groups().get(id) else { continue };
                let offset = |group: &crate::partition::Group| {
                    group.position.as_ref().map(|position| position.offset)
                };
                prop_assert!(
                    is_kafka || is_reset || offset(now) >= offset(was),
                    "{:?} to {:?}",
                    was,
                    now
                );
                prop_assert!(now.generation >= was.generation, "{:?} to {:?}", was, now);
            }
        }
    }

    #[test]
    fn a_rejected_entry_only_advances_the_time(proposals in vec(proposal(), 1..60)) {
        let mut state = State::new();
        for entry in entries_of(&proposals) {
            let mut copy = state.clone();
            let applied = state.apply(&entry.header, &entry.payload);
            if applied.rejection().is_some() {
                let no_op = EntryHeader { kind: Kind::NoOp, ..entry.header };
                let _ = copy.apply(&no_op, b"");
                prop_assert_eq!(&copy, &state);
            }
        }
    }
}
