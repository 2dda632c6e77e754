//! Encoding of the state as a checkpoint: a protobuf message, and its CRC-32 as `u32`,
//! little-endian.
//!
//! Each state has exactly one encoding, and other bytes are rejected.

use std::collections::BTreeMap;

use bytes::{BufMut as _, Bytes};
use prost::Message;
use quipu_protocol::proto::v1::OffsetRange;
use quipu_protocol::types::Id;

use super::archive::Archive;
use super::command::Compact;
use super::groups::{GROUPS_MAX, GroupEntry, Groups};
use super::message_ids::MessageIds;
use super::mirror::provisional::{Provisional, ProvisionalEntry};
use super::mirror::role::{ContinuedLog, Role};
use super::mirror::{Mirror, OriginPosition};
use super::producers::{PRODUCERS_MAX, Producer, Producers};
use super::state::{LogTime, State};
use super::transaction::coordinator::{Coordinator, TransactionalId};

#[derive(Clone, PartialEq, Message)]
struct Checkpoint {
    #[prost(uint64, tag = "1")]
    applied_index: u64,
    #[prost(message, required, tag = "2")]
    time: LogTime,
    #[prost(uint64, tag = "3")]
    log_start: u64,
    #[prost(btree_map = "uint64, message", tag = "4")]
    producers: BTreeMap<u64, Producer>,
    #[prost(message, repeated, tag = "5")]
    groups: Vec<GroupEntry>,
    #[prost(uint64, tag = "6")]
    role_version: u64,
    #[prost(message, optional, tag = "7")]
    seal: Option<Id>,
    #[prost(message, optional, boxed, tag = "8")]
    mirror: Option<Box<MirrorEntry>>,
    #[prost(message, optional, tag = "9")]
    continued: Option<ContinuedLog>,
    #[prost(message, optional, tag = "10")]
    compaction: Option<Compact>,
    /// See [`MessageIds::encode`].
    #[prost(bytes = "bytes", tag = "11")]
    message_ids: Bytes,
    #[prost(message, repeated, tag = "12")]
    transactional_ids: Vec<TransactionalId>,
    #[prost(message, optional, tag = "13")]
    archive: Option<Archive>,
    #[prost(message, repeated, tag = "14")]
    skips: Vec<OffsetRange>,
    #[prost(uint64, tag = "15")]
    skipped_losses: u64,
    #[prost(uint64, tag = "16")]
    lead_ms: u64,
    #[prost(message, repeated, tag = "17")]
    provisional: Vec<ProvisionalEntry>,
}

#[derive(Clone, PartialEq, Message)]
struct MirrorEntry {
    /// An encoded [`OriginPosition`].
    #[prost(bytes = "bytes", tag = "1")]
    position: Bytes,
    #[prost(message, required, tag = "2")]
    state: Checkpoint,
}

impl From<&State> for Checkpoint {
    fn from(state: &State) -> Self {
        let mirror = |mirror: &Mirror| {
            let position = mirror.position.to_bytes();
            Box::new(MirrorEntry { position, state: Self::from(&mirror.state) })
        };
        Self {
            applied_index: state.applied_index,
            time: state.time,
            log_start: state.log_start,
            producers: state.producers.by_id().clone(),
            groups: state.groups.entries(),
            role_version: state.role.version,
            seal: state.role.seal.map(Id::from),
            mirror: state.mirror.as_deref().map(mirror),
            continued: state.role.continued,
            compaction: Some(state.compaction).filter(|state| *state != Compact::default()),
            message_ids: state.producers.messages().encode(),
            transactional_ids: state.coordinator.entries(),
            archive: state.archive(),
            skips: state.skips.clone(),
            skipped_losses: state.skipped_losses,
            lead_ms: state.lead_ms,
            provisional: state.provisional.entries(),
        }
    }
}

impl TryFrom<Checkpoint> for State {
    type Error = &'static str;

    fn try_from(checkpoint: Checkpoint) -> Result<Self, &'static str> {
        if checkpoint.producers.len() > PRODUCERS_MAX || checkpoint.groups.len() > 2 * GROUPS_MAX {
            return Err("the state has too many producers or groups");
        }
        let messages =
            MessageIds::decode(&checkpoint.message_ids).ok_or("the message ids are invalid")?;
        let mirror = match checkpoint.mirror {
            Some(mirror) => {
                let position = OriginPosition::from_bytes(&mirror.position);
                let position = position.ok_or("a position in another log is invalid")?;
                Some(Box::new(Mirror { position, state: Self::try_from(mirror.state)? }))
            }
            None => None,
        };
        // DURABILITY: a mirror keeps an earlier state of the origin while it copies compacted
        // records. Rejecting such a checkpoint would prevent the replica from restarting.
        if let Some(Mirror { position, state }) = mirror.as_deref()
            && !position.is_after_records()
            && state.applied_index != position.tip.index
        {
            return Err("the state of the origin is misplaced");
        }
        Ok(Self {
            applied_index: checkpoint.applied_index,
            time: checkpoint.time,
            log_start: checkpoint.log_start,
            producers: Producers::from_map(checkpoint.producers, messages),
            groups: Groups::from_entries(checkpoint.groups)?,
            role: Role {
                version: checkpoint.role_version,
                seal: checkpoint.seal.map(Id::uuid),
                continued: checkpoint.continued,
            },
            mirror,
            compaction: checkpoint.compaction.unwrap_or_default(),
            coordinator: Coordinator::from_entries(checkpoint.transactional_ids),
            archive: checkpoint.archive.map(Box::new),
            skips: checkpoint.skips,
            skipped_losses: checkpoint.skipped_losses,
            lead_ms: checkpoint.lead_ms,
            provisional: Provisional::from_entries(checkpoint.provisional),
        })
    }
}

impl State {
    /// Encodes the state. Equal states have equal bytes.
    pub fn checkpoint(&self) -> Bytes {
        let checkpoint = Checkpoint::from(self);
        let mut bytes = Vec::with_capacity(checkpoint.encoded_len() + 4);
        checkpoint.encode(&mut bytes).expect("there is space for the checkpoint");
        bytes.put_u32_le(crc32fast::hash(&bytes));
        bytes.into()
    }

    /// Returns a CRC-32 of the state, to compare replicas at the same index.
    pub fn digest(&self) -> u32 {
        crc32fast::hash(&Checkpoint::from(self).encode_to_vec())
    }

    /// Decodes a checkpoint.
    ///
    /// # Errors
    /// The reason why the checkpoint is invalid.
    pub fn from_checkpoint(bytes: &[u8]) -> Result<Self, &'static str> {
        let (data, crc) = bytes.split_last_chunk().ok_or("the checkpoint is truncated")?;
        if crc32fast::hash(data) != u32::from_le_bytes(*crc) {
            return Err("the checkpoint's checksum does not match");
        }
        let checkpoint = Checkpoint::decode(data).map_err(|_| "the checkpoint is malformed")?;
        let state = Self::try_from(checkpoint)?;
        let encoded = Checkpoint::from(&state).encode_to_vec();
        if encoded != data && crate::migration::partition_checkpoint(data) != Some(encoded) {
            return Err("the checkpoint has parts that this version does not know");
        }
        Ok(state)
    }
}
