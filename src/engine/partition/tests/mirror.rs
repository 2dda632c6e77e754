//! Tests mirrors: the copied state is that of the origin, whatever happens in the mirror itself.

use proptest::collection::vec;
use proptest::prelude::*;
use quipu_protocol::batch::Codec;
use quipu_protocol::batch::compact::PlacedBatch;
use quipu_protocol::proto::internal::TransactionRef;
use quipu_protocol::types::{Id, LogId};
use uuid::Uuid;

use super::replicas::{TestEntry, entries_of, proposal};
use super::*;
use crate::partition::mirror::{MirrorStart, OriginPosition, copy_of};
use crate::partition::producers::UncommittedBatches;
use crate::partition::{
    DeliveryId, FenceGeneration, LeaseRecords, Leased, MirrorError, ResetOffsets, SetRole,
    SettleRecords, Settled, Settlement, decode_entry, encode_header,
};
use crate::storage::Tip;

const ORIGIN: LogId = LogId(Uuid::from_u128(0x51));

/// The log of an origin, with the position and the state after each entry.
pub(super) struct Origin {
    pub(super) entries: Vec<Entry>,
    positions: Vec<OriginPosition>,
    states: Vec<State>,
}

impl Origin {
    pub(super) fn new(proposals: &[TestEntry]) -> Self {
        let mut position = OriginPosition { log: ORIGIN, tip: Tip::EMPTY };
        let mut state = State::new();
        let mut origin =
            Self { entries: Vec::new(), positions: vec![position], states: vec![state.clone()] };
        // Each term begins with a no-op.
        let proposals = [&[TestEntry::no_op()], proposals].concat();
        for mut entry in entries_of(&proposals) {
            let header = &mut entry.header;
            header.chain_checksum = header.chain_after(position.tip.chain_checksum);
            let _ = state.apply(&entry.header, &entry.payload);
            position = position.after(&entry.header).unwrap();
            origin.entries.push(entry);
            origin.positions.push(position);
            origin.states.push(state.clone());
        }
        origin
    }

    pub(super) fn start_at(&self, n: usize) -> MirrorStart {
        MirrorStart::new(self.positions[n], self.states[n].checkpoint())
    }
}

/// The state of a mirror, and the end of its log.
pub(super) struct TestMirror {
    pub(super) state: State,
    end_offset: u64,
}

impl TestMirror {
    pub(super) fn new() -> Self {
        Self { state: State::new(), end_offset: 0 }
    }

    pub(super) fn append(&mut self, mut entry: Entry) -> Effect {
        let header = &mut entry.header;
        header.index = self.state.applied_index() + 1;
        header.term = 9;
        header.base_offset = header.base_offset.max(self.end_offset);
        self.end_offset = header.end_offset();
        let effect = self.state.apply(&entry.header, &entry.payload).effect;
        // A segment, and so a checkpoint, can begin after any entry.
        assert_eq!(State::from_checkpoint(&self.state.checkpoint()).as_ref(), Ok(&self.state));
        effect
    }

    pub(super) fn start(&mut self, start: &MirrorStart) {
        let entry = start.to_entry(self.end_offset, None);
        assert_eq!(self.append(entry), Effect::Mirrored(Ok(())));
    }

    fn check(&self, origin: &Origin, n: usize) {
        let mirror = self.state.mirror().unwrap();
        assert_eq!(mirror.position(), origin.positions[n]);
        assert_eq!(mirror.state(), &origin.states[n]);
        assert!(self.state.log_start() >= origin.states[n].log_start());
    }
}

/// Copies a log from entry `first` on, and compares the states after each entry. The mirror has
/// local entries where `local` is true.
fn copy_and_compare(proposals: &[TestEntry], local: &[bool], first: usize) {
    let origin = Origin::new(proposals);
    let first = first.min(origin.entries.len());
    let mut mirror = TestMirror::new();
    mirror.start(&origin.start_at(first));
    assert_eq!(mirror.state.log_start(), origin.positions[first].tip.end_offset);
    mirror.check(&origin, first);
    for (n, entry) in origin.entries.iter().enumerate().skip(first) {
        if local[n % local.len()] {
            let payload = commit(n as u64, 0).to_payload();
            mirror.append(Entry::new(Kind::Control, 0, 0, payload, 0));
        }
        mirror.append(copy_of(entry.clone()));
        mirror.check(&origin, n + 1);
    }
}

#[test]
fn an_empty_batch_is_copied() {
    let batch_id = ProducerBatchId {
        producer_id: 0,
        producer_epoch: 0,
        base_sequence: 0,
        record_count: 0,
        payload_crc: 0,
        continues: false,
        is_transactional: false,
        has_content_crc: false,
    };
    let payload = Bytes::new();
    let empty = TestEntry { kind: Kind::Records, payload, batch_id, elapsed_ms: 0 };
    copy_and_compare(&[empty], &[false], 0);
}

proptest! {
    #[test]
    fn the_copied_state_equals_that_of_the_origin_after_each_entry(
        proposals in vec(proposal(), 1..40),
        local in vec(any::<bool>(), 40),
        first in 0..40usize,
    ) {
        copy_and_compare(&proposals, &local, first);
    }

    #[test]
    fn compacted_records_replace_deleted_entries(
        proposals in vec(proposal(), 2..40),
        at in 0..39usize,
    ) {
        let origin = Origin::new(&proposals);
        let last = origin.entries.len();
        let at = at.min(last);
        let mut mirror = TestMirror::new();
        mirror.start(&origin.start_at(at));
        let log = origin.positions[at].log;
        let base_offset = mirror.end_offset;
        mirror.start(&MirrorStart::before_records(log, base_offset, 0));
        if base_offset > 0 {
            let known = mirror.state.mirror().unwrap().state();
            prop_assert_eq!(
                known,
                &origin.states[at],
                "a takeover needs the groups and producers"
            );
        }
        let next_offset = origin.positions[last].tip.end_offset;
        if next_offset > base_offset {
            let batch = PlacedBatch {
                base_offset,
                offset_count: (next_offset - base_offset) as u32,
                leader_epoch: 1,
                append_time_ms: 0,
                codec: Codec::None,
                payload: Bytes::new(),
                payload_crc: 0,
            };
            mirror.append(copy_of(Entry::of_compacted(7, batch)));
            let position = mirror.state.mirror().unwrap().position();
            prop_assert_eq!(position, OriginPosition::after_records(log, next_offset));
        }
        mirror.start(&origin.start_at(last));
        mirror.check(&origin, last);
    }

    #[test]
    fn a_copy_continues_after_deleted_entries(
        proposals in vec(proposal(), 2..40),
        at in 1..39usize,
    ) {
        let origin = Origin::new(&proposals);
        let last = origin.entries.len();
        let at = at.min(last);
        let mut mirror = TestMirror::new();
        mirror.start(&origin.start_at(0));
        mirror.append(copy_of(origin.entries[0].clone()));
        let log_start = mirror.state.log_start();
        mirror.start(&origin.start_at(at));
        mirror.check(&origin, at);
        let had_records = log_start < origin.positions[1].tip.end_offset;
        let copied_start = origin.states[at].log_start();
        prop_assert!(!had_records || mirror.state.log_start() == log_start.max(copied_start));
        for entry in &origin.entries[at..] {
            mirror.append(copy_of(entry.clone()));
        }
        mirror.check(&origin, last);
    }

    #[test]
    fn damaged_entries_are_recognized(proposals in vec(proposal(), 1..9), bit in any::<usize>()) {
        let origin = Origin::new(&proposals);
        for entry in &origin.entries {
            let crc = crc32fast::hash(&entry.payload);
            let mut entry = Entry::new(entry.header.kind, 3, 1, entry.payload.clone(), crc);
            entry.header.chain_checksum = 5;
            let header = encode_header(&entry.header);
            let decoded = decode_entry(&header, entry.payload.clone());
            prop_assert!(!matches!(decoded, Err(MirrorError::Damaged(_))), "{:?}", decoded);
            let mut flipped = header.to_vec();
            flipped[bit / 8 % header.len()] ^= 1 << (bit % 8);
            prop_assert!(matches!(
                decode_entry(&flipped, entry.payload.clone()),
                Err(MirrorError::Damaged(_))
            ));
        }
    }
}

#[test]
fn an_entry_that_does_not_follow_is_rejected_and_changes_nothing() {
    let proposals = vec![TestEntry::no_op(); 3];
    let origin = Origin::new(&proposals);
    let mut mirror = TestMirror::new();
    let early = copy_of(origin.entries[0].clone());
    assert_eq!(mirror.append(early), Effect::Mirrored(Err(Rejection::NotContinued)));
    mirror.start(&origin.start_at(0));
    let skipping = copy_of(origin.entries[1].clone());
    assert_eq!(mirror.append(skipping), Effect::Mirrored(Err(Rejection::NotContinued)));
    mirror.check(&origin, 0);
    let mut forged = origin.entries[0].clone();
    forged.header.chain_checksum ^= 1;
    assert_eq!(mirror.append(copy_of(forged)), Effect::Mirrored(Err(Rejection::NotContinued)));
    mirror.append(copy_of(origin.entries[0].clone()));
    mirror.check(&origin, 1);
}

#[test]
fn an_entry_of_a_newer_version_is_not_copied() {
    let payload = Bytes::from_static(UNKNOWN_COMMAND);
    let crc = crc32fast::hash(&payload);
    let unknown = Entry::new(Kind::Control, 1, 1, payload, crc);
    let mut checkpoint = State::new().checkpoint().to_vec();
    checkpoint.truncate(checkpoint.len() - 4);
    checkpoint.extend_from_slice(b"\xf8\x07\x01");
    let crc = crc32fast::hash(&checkpoint);
    checkpoint.extend_from_slice(&crc.to_le_bytes());
    let position = OriginPosition { log: ORIGIN, tip: Tip::EMPTY };
    let start = MirrorStart {
        position,
        state: checkpoint.into(),
        role_version: 0,
        common_end: 0,
        committed: Vec::new(),
    };
    assert!(matches!(start.clone().check(), Err(MirrorError::Incompatible(_))));
    // The origin may have copied them itself.
    for mut entry in [unknown, start.to_entry(0, None)] {
        for _ in 0..3 {
            entry.header.index = 1;
            let decoded = decode_entry(&encode_header(&entry.header), entry.payload.clone());
            assert!(matches!(decoded, Err(MirrorError::Incompatible(_))), "{decoded:?}");
            entry = copy_of(entry);
        }
    }
}

#[test]
fn states_inside_each_other_are_limited() {
    let mut state = State::new();
    for depth in 1..=60 {
        let bytes = state.checkpoint();
        assert_eq!(State::from_checkpoint(&bytes).is_ok(), depth <= 50, "depth {depth}");
        let tip = Tip { index: state.applied_index(), ..Tip::EMPTY };
        let position = OriginPosition { log: ORIGIN, tip };
        let mirror = crate::partition::Mirror { position, state };
        state = State { mirror: Some(Box::new(mirror)), ..State::starting_after(7) };
    }
}

pub(super) fn set_role(version: u64, seal: Option<Uuid>) -> Entry {
    let payload = Command::SetRole(SetRole { version, seal: seal.map(Id::from) }).to_payload();
    Entry::new(Kind::Control, 0, 0, payload, 0)
}

#[test]
fn a_mirror_takes_over_the_producers_and_groups_of_its_origin() {
    let seal = Some(Uuid::from_u128(9));
    let commit = TestEntry::command(&Command::FenceGeneration(FenceGeneration {
        group: group("g"),
        generation: 3,
        is_new: false,
        start: 0,
    }));
    let set = SetRole { version: 1, seal: seal.map(Id::from) };
    let sealed = TestEntry::command(&Command::SetRole(set));
    let origin = Origin::new(&[TestEntry::records(batch(0, 4)), commit, sealed]);
    let mut mirror = TestMirror::new();
    mirror.start(&origin.start_at(0));
    for entry in &origin.entries {
        mirror.append(copy_of(entry.clone()));
    }
    assert_eq!(mirror.state.mirror().unwrap().state().role().seal, seal);
    let second = mirror.append(set_role(1, seal));
    assert_eq!(second, Effect::Control(Err(Rejection::ReadOnlyMirror)));
    let opened = mirror.append(set_role(1, None));
    assert_eq!(opened, Effect::Control(Ok(Reply::RoleSet { version: 1 })));

    let state = &mirror.state;
    assert!(state.mirror().is_none() && state.role().seal.is_none());
    assert_eq!(state.producers(), origin.states[4].producers());
    assert_eq!(state.groups(), origin.states[4].groups());
    let retry = state.producers().check(&batch(0, 4), 0);
    assert_eq!(retry, SequenceCheck::Duplicate { base_offset: 0 });
    assert_eq!(State::from_checkpoint(&state.checkpoint()).as_ref(), Ok(state));
    let late = mirror.append(set_role(1, seal));
    assert_eq!(late, Effect::Control(Err(Rejection::OutdatedRole { current: 1 })));
}

/// A leader publishes committed entries before they are on its own disk. Readers of a copy must
/// wait for transactions, too.
#[test]
fn the_leader_of_a_mirror_knows_the_unapplied_batches_of_transactions() {
    let transaction = TransactionRef { producer_id: 7, number: 1, ..TransactionRef::default() };
    let begin = TestEntry::command(&Command::BeginTransaction(transaction));
    let in_transaction = ProducerBatchId { is_transactional: true, ..batch(0, 2) };
    let plain = TestEntry::records(ProducerBatchId { producer_id: 0, ..batch(0, 3) });
    let origin = Origin::new(&[plain, begin, TestEntry::records(in_transaction)]);
    let mut mirror = TestMirror::new();
    mirror.start(&origin.start_at(0));
    let mut uncommitted = UncommittedBatches::new(&mirror.state);
    for (n, entry) in origin.entries.iter().enumerate() {
        let mut copy = copy_of(entry.clone());
        copy.header.index = mirror.state.applied_index() + 1 + n as u64;
        uncommitted.append(&copy.header, &copy.payload);
    }
    assert_eq!(uncommitted.first_in_transaction(), Some(3));
    uncommitted.commit(uncommitted.tip_index());
    assert_eq!(uncommitted.first_in_transaction(), None);
}

/// The copied partition was a mirror itself when the last entry was copied.
#[test]
fn a_copy_of_a_mirror_takes_over_the_producers_of_the_first_log() {
    let first = Origin::new(&[TestEntry::records(batch(0, 4))]);
    let mut middle = TestMirror::new();
    middle.start(&first.start_at(2));
    let position = OriginPosition {
        log: LogId(Uuid::from_u128(0x52)),
        tip: Tip { index: middle.state.applied_index(), end_offset: 4, ..Tip::EMPTY },
    };
    let state = middle.state.checkpoint();
    let mut last = TestMirror::new();
    last.start(&MirrorStart {
        position,
        state,
        role_version: 1,
        common_end: 0,
        committed: Vec::new(),
    });
    last.append(set_role(2, None));
    assert_eq!(last.state.producers(), first.states[2].producers());
}

pub(super) fn fence(generation: u64) -> Command {
    Command::FenceGeneration(FenceGeneration {
        group: group("g"),
        generation,
        is_new: false,
        start: 0,
    })
}

/// The mirror can have an older offset of the group, because the topic was here before.
#[test]
fn a_group_continues_at_its_copied_offset_on_a_mirror() {
    let seal = Some(Uuid::from_u128(9).into());
    let seal = TestEntry::command(&Command::SetRole(SetRole { version: 1, seal }));
    let commit = TestEntry::command(&commit(3, 2));
    let records = TestEntry::records(batch(0, 4));
    let origin = Origin::new(&[records, TestEntry::command(&fence(3)), commit, seal]);
    let mut mirror = TestMirror::new();
    mirror.append(Entry::new(Kind::Control, 0, 0, fence(2).to_payload(), 0));
    mirror.start(&origin.start_at(0));
    for entry in &origin.entries {
        mirror.append(copy_of(entry.clone()));
    }
    // The group gets members here before this partition knows that it has taken over.
    let fenced = mirror.append(Entry::new(Kind::Control, 0, 0, fence(8).to_payload(), 0));
    let expected = Reply::GenerationFenced { generation: 8, previous: 3, offset: 2 };
    assert_eq!(fenced, Effect::Control(Ok(expected)));
    mirror.append(set_role(1, None));
    let group = mirror.state.groups().get(&group("g")).unwrap();
    assert_eq!((group.generation, group.position.as_ref().unwrap().offset), (8, 2));
}

/// The cluster had reset the queue before another one took over, which did not get the reset.
#[test]
fn a_queue_keeps_its_progress_after_a_second_takeover() {
    let lease = LeaseRecords {
        group: group("g"),
        count_max: 3,
        lease_ms: 1_000,
        call: 1,
        generation: 1 << 32,
        ..LeaseRecords::default()
    };
    let lease = TestEntry::command(&Command::LeaseRecords(lease));
    let origin = Origin::new(&[TestEntry::records(batch(0, 4)), lease]);
    let mut mirror = TestMirror::new();
    let reset = ResetOffsets { group: group("g"), offset: 0, ..ResetOffsets::default() };
    mirror.append(Entry::new(Kind::Control, 0, 0, Command::ResetOffsets(reset).to_payload(), 0));
    mirror.start(&origin.start_at(0));
    for entry in &origin.entries {
        mirror.append(copy_of(entry.clone()));
    }
    mirror.append(set_role(1, None));
    let queue = mirror.state.groups().get(&group("g")).unwrap();
    assert_eq!(queue.position.as_ref().unwrap().offset, 3);
}

/// The clock of the new cluster has another start, so it must not end the leases.
#[test]
fn a_takeover_keeps_the_leases_of_a_queue() {
    let set = SetRole { version: 1, seal: Some(Uuid::from_u128(9).into()) };
    let lease = |leader_ms| {
        let group = group("g");
        Command::LeaseRecords(LeaseRecords {
            group,
            start: 0,
            count_max: 3,
            lease_ms: 1_000,
            leader_ms,
            call: leader_ms + 1,
            ..LeaseRecords::default()
        })
    };
    let records = TestEntry::records(batch(0, 4));
    let seal = TestEntry::command(&Command::SetRole(set));
    let origin = Origin::new(&[records, TestEntry::command(&lease(5)), seal]);
    let mut mirror = TestMirror::new();
    mirror.start(&origin.start_at(0));
    for entry in &origin.entries {
        mirror.append(copy_of(entry.clone()));
    }
    let mut command =
        |command: &Command| mirror.append(Entry::new(Kind::Control, 0, 0, command.to_payload(), 0));
    assert_eq!(command(&lease(0)), Effect::Control(Err(Rejection::ReadOnlyMirror)));
    command(&Command::SetRole(SetRole { seal: None, ..set }));
    let Effect::Control(Ok(Reply::Leased(next))) = command(&lease(1 << 40)) else {
        panic!("no records were leased")
    };
    assert_eq!((next.offset, next.count, next.delivery), (3, 1, 1));
    let Leased { epoch, .. } = next;
    let settle = SettleRecords {
        group: group("g"),
        deliveries: vec![DeliveryId { epoch, offset: 0, delivery: 1 }],
        settlement: Some(Settlement::Finish(true)),
        leader_ms: 1 << 40,
        ..SettleRecords::default()
    };
    let settled = command(&Command::SettleRecords(settle));
    assert_eq!(settled, Effect::Control(Ok(Reply::Settled(Settled::default()))));
}

#[test]
fn a_copy_keeps_its_log_start_if_compaction_has_replaced_all_early_records() {
    let log = Origin::new(&[]).positions[0].log;
    for log_start in [0, 24] {
        let mut mirror = TestMirror::new();
        mirror.start(&MirrorStart::before_records(log, log_start, 0));
        let mut position = OriginPosition::after_records(log, 26);
        position.tip.index = 7;
        mirror.start(&MirrorStart::new(position, State::starting_after(7).checkpoint()));
        assert_eq!(mirror.state.log_start(), log_start);
    }
}
