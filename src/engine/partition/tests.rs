//! Tests of the partition's state, with one file for each part of it.

mod coordinator;
mod formats;
mod groups;
mod leader;
mod message_ids;
mod mirror;
mod producers;
mod provisional;
mod queues;
mod replicas;
mod transactions;

use bytes::Bytes;

use super::CONTINUES;
use super::{
    Applied, Command, Effect, GroupId, InitProducer, OffsetCommit, ProducerBatchId, Rejection,
    Reply, SequenceCheck, State, StoredBatch,
};
use crate::storage::{Entry, EntryHeader, Kind, TRANSACTIONAL};

/// A command with a tag that is not assigned.
const UNKNOWN_COMMAND: &[u8] = b"\xfa\x07\x00";

/// A state to which entries are applied in order.
struct Replica {
    state: State,
    end_offset: u64,
    now_ms: i64,
}

impl Replica {
    fn new() -> Self {
        Self { state: State::new(), end_offset: 0, now_ms: 1_000 }
    }

    /// Creates the next entry.
    fn entry(&self, kind: Kind, payload: Bytes) -> Entry {
        let index = self.state.applied_index() + 1;
        let crc = crc32fast::hash(&payload);
        Entry::new(kind, index, 1, payload, crc)
            .with_records(self.end_offset, 0)
            .at_time(self.now_ms)
    }

    fn apply(&mut self, header: &EntryHeader, payload: &[u8]) -> Applied {
        self.end_offset = header.end_offset();
        self.state.apply(header, payload)
    }

    fn append(&mut self, kind: Kind, payload: impl Into<Bytes>) -> Effect {
        let entry = self.entry(kind, payload.into());
        self.apply(&entry.header, &entry.payload).effect
    }

    fn command(&mut self, command: &Command) -> Result<Reply, Rejection> {
        match self.append(Kind::Control, command.to_payload()) {
            Effect::Control(result) => result,
            other => panic!("a control entry had the effect {other:?}"),
        }
    }

    fn store(&mut self, batch_id: ProducerBatchId) -> StoredBatch {
        let mut header = self.entry(Kind::Records, Bytes::new()).header;
        set_batch_id(&mut header, &batch_id);
        match self.apply(&header, b"").effect {
            Effect::Records(stored) => stored,
            other => panic!("a records entry had the effect {other:?}"),
        }
    }

    fn init(&mut self, producer_id: u64, fence_previous: bool) -> Result<u16, Rejection> {
        let command = Command::InitProducer(InitProducer { producer_id, fence_previous });
        match self.command(&command)? {
            Reply::ProducerInitialized { producer_id: id, producer_epoch, .. } => {
                assert_eq!(id, producer_id);
                Ok(producer_epoch)
            }
            other => panic!("the result of an init is {other:?}"),
        }
    }
}

fn set_batch_id(header: &mut EntryHeader, batch_id: &ProducerBatchId) {
    header.producer_id = batch_id.producer_id;
    header.producer_epoch = batch_id.producer_epoch;
    header.base_sequence = batch_id.base_sequence;
    header.record_count = batch_id.record_count;
    header.payload_crc = batch_id.payload_crc;
    header.flags = if batch_id.continues { CONTINUES } else { 0 };
    header.flags |= if batch_id.is_transactional { TRANSACTIONAL } else { 0 };
    header.flags |= if batch_id.has_content_crc { crate::storage::HAS_CONTENT_CRC } else { 0 };
}

/// Returns a batch of producer 7 in epoch 0 with a payload that depends on its sequence number.
fn batch(base_sequence: u32, record_count: u32) -> ProducerBatchId {
    let payload_crc = base_sequence ^ 0xABCD_0000;
    ProducerBatchId {
        producer_id: 7,
        producer_epoch: 0,
        base_sequence,
        record_count,
        payload_crc,
        continues: false,
        is_transactional: false,
        has_content_crc: false,
    }
}

fn group(name: &str) -> GroupId {
    let mut bytes = [0; 16];
    bytes[..name.len()].copy_from_slice(name.as_bytes());
    uuid::Uuid::from_bytes(bytes).into()
}

fn commit(generation: u64, offset: u64) -> Command {
    Command::OffsetCommit(OffsetCommit {
        group: group("g"),
        generation,
        member: uuid::Uuid::from_u128(5).into(),
        offset,
        leader_epoch: 1,
        metadata: "m".to_owned(),
    })
}

#[test]
fn entries_without_state_have_no_effect() {
    let mut replica = Replica::new();
    assert_eq!(replica.append(Kind::NoOp, ""), Effect::Nothing);
    assert_eq!(replica.append(Kind::Membership, "not ours"), Effect::Membership);
    assert_eq!(replica.state.applied_index(), 2);
}

#[test]
fn the_log_start_only_advances_and_not_beyond_the_end() {
    let mut replica = Replica::new();
    replica.store(ProducerBatchId { producer_id: 0, ..batch(0, 10) });
    let mut to = |offset: u64| match replica.append(Kind::LogStart, offset.to_le_bytes().to_vec()) {
        Effect::LogStart(result) => result,
        other => panic!("a log start had the effect {other:?}"),
    };
    assert_eq!(to(4), Ok(4));
    assert_eq!(to(3), Ok(4));
    assert_eq!(to(11), Err(Rejection::OffsetBeyondEnd { log_end: 10 }));
    assert_eq!(to(10), Ok(10));
    assert_eq!(replica.state.log_start(), 10);
    for payload in [&b""[..], &[0; 7], &[0; 9]] {
        let effect = replica.append(Kind::LogStart, payload.to_vec());
        assert!(matches!(effect, Effect::LogStart(Err(Rejection::Undecodable(_)))), "{effect:?}");
    }
    assert_eq!(replica.state.log_start(), 10);
}

#[test]
fn an_invalid_command_is_rejected_and_only_changes_the_index() {
    let mut replica = Replica::new();
    replica.init(7, false).unwrap();
    let before = replica.state.clone();
    let entry = replica.entry(Kind::Control, Bytes::from_static(b"\x0a\x04\x08\x07"));
    let applied = replica.apply(&entry.header, &entry.payload);
    let rejection = applied.rejection().unwrap();
    assert!(matches!(rejection, Rejection::Undecodable(_)) && rejection.is_deterministic());
    assert_eq!(State { applied_index: 1, ..replica.state }, before);
}

#[test]
fn an_unknown_command_is_distinguished_from_a_malformed_one() {
    let mut replica = Replica::new();
    let unknown_field = b"\x0a\x03\xf8\x01\x01";
    for payload in [UNKNOWN_COMMAND, unknown_field] {
        let entry = replica.entry(Kind::Control, payload.into());
        let rejection = replica.apply(&entry.header, &entry.payload).rejection().unwrap();
        assert!(!rejection.is_deterministic(), "{rejection}");
    }
}

#[test]
#[should_panic(expected = "cannot apply entry 2, because 1 comes next")]
fn an_entry_out_of_order_panics() {
    let mut entry = Replica::new().entry(Kind::NoOp, Bytes::new());
    entry.header.index = 2;
    let _ = State::new().apply(&entry.header, b"");
}
