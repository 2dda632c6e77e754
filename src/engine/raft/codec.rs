//! Wire format of frames. A frame has the messages of one node for another.
//!
//! ```text
//! frame      0 [u8; 4] "QPF1"       4 u32 CRC-32 of the header from byte 8 on
//!            8 u32 length of the header   12 u32 number of messages   16 [u8; 16] cluster id
//!           32 u64 sending node    40 u64 receiving node    48 u64 length of the data after it
//! message    0 [u8; 16] group      16 u64 from     24 u64 to      32 u64 term     40 u64 index
//!           48 u64 log term        56 u64 commit   64 u64 commit term  72 u64 reject hint
//!           80 u64 read            88 u8 kind      89 u8 flags (1 reject, 2 transfer, 4 read)
//!           90 u16 0               92 u32 number of entries   96 u32 length of the body
//!          100 u32 CRC-32 of the body, seeded with the group's id
//! ```
//!
//! The header has the frame's first 56 bytes and then the messages. Each message is followed by the
//! headers of its entries, 80 bytes each as on disk, with checksums seeded with the group's id.
//! After the header come the payloads and bodies in the same order, without padding. They are
//! slices and are not copied into the frame. All numbers are little-endian.
//!
//! The receiver verifies the whole frame before it uses any of it: the cluster, the nodes, and the
//! checksums of the header, of each entry header and of each payload. It never allocates more
//! memory than the received bytes justify.

use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use quipu_protocol::proto::stream::{BytesListBuilder, EncodeMessage};
use quipu_protocol::types::{ClusterId, LogId, NodeId, ReplicaId};
use uuid::Uuid;

use super::message::{MessageKind, PeerMessage};
use crate::storage::{Entry, EntryHeader, HEADER_BYTES};

const MAGIC: &[u8; 4] = b"QPF1";
const FRAME_BYTES: usize = 56;
const MESSAGE_BYTES: usize = 104;

/// A payload smaller than this fraction of its frame is copied. Otherwise, a quiet group that keeps
/// its last entries would keep the whole frame in memory.
const SHARED_PARTS_MAX: usize = 16;

const REJECT: u8 = 1;
const TRANSFER: u8 = 2;
const READ: u8 = 4;

/// Cluster, sender and receiver of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHeader {
    /// The cluster of both nodes.
    pub cluster: ClusterId,
    /// The sending node.
    pub from: NodeId,
    /// The receiving node.
    pub to: NodeId,
}

/// An encoded frame: the header, then the payloads and bodies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The header, with its checksum.
    pub head: Bytes,
    /// Payloads and bodies, shared with their source.
    pub payloads: Vec<Bytes>,
    /// Replicas that miss an append or a snapshot if the frame is lost.
    pub missed_by: Vec<(LogId, ReplicaId)>,
}

impl EncodeMessage for Frame {
    fn bytes(&self) -> usize {
        Self::bytes(self)
    }

    fn put(self, out: &mut BytesListBuilder) {
        out.put(self.head);
        self.payloads.into_iter().for_each(|payload| out.put(payload));
    }
}

impl Frame {
    /// Encodes messages for one node. Payloads are shared, not copied.
    ///
    /// # Panics
    /// If the header has 4 GiB or more.
    pub fn encode(route: &FrameHeader, messages: &[PeerMessage]) -> Self {
        let entries: usize = messages.iter().map(|message| message.entries.len()).sum();
        let head_bytes = FRAME_BYTES + messages.len() * MESSAGE_BYTES + entries * HEADER_BYTES;
        let mut head = BytesMut::with_capacity(head_bytes);
        let mut payloads = Vec::with_capacity(entries);
        head.resize(FRAME_BYTES, 0);
        for message in messages {
            encode_message(message, &mut head, &mut payloads);
        }
        assert_eq!(head.len(), head_bytes, "the header must have its computed length");
        let rest_bytes: u64 = payloads.iter().map(|payload| payload.len() as u64).sum();
        let head_len = u32::try_from(head_bytes).expect("a head is below four gigabytes");
        head[..4].copy_from_slice(MAGIC);
        head[8..12].copy_from_slice(&head_len.to_le_bytes());
        head[12..16].copy_from_slice(&(messages.len() as u32).to_le_bytes());
        head[16..32].copy_from_slice(route.cluster.0.as_bytes());
        head[32..40].copy_from_slice(&route.from.0.to_le_bytes());
        head[40..48].copy_from_slice(&route.to.0.to_le_bytes());
        head[48..56].copy_from_slice(&rest_bytes.to_le_bytes());
        let crc = crc32fast::hash(&head[8..]);
        head[4..8].copy_from_slice(&crc.to_le_bytes());
        let is_missed = |kind| matches!(kind, MessageKind::Append | MessageKind::Snapshot);
        let missed = messages.iter().filter(|message| is_missed(message.kind));
        let missed_by = missed.map(|message| (message.group, message.to)).collect();
        Self { head: head.freeze(), payloads, missed_by }
    }

    /// Returns the length in bytes.
    pub fn bytes(&self) -> usize {
        self.head.len() + self.payloads.iter().map(Bytes::len).sum::<usize>()
    }

    /// Returns the frame as one buffer. Copies the payloads.
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.bytes());
        bytes.put_slice(&self.head);
        self.payloads.iter().for_each(|payload| bytes.put_slice(payload));
        bytes.freeze()
    }

    /// Decodes and verifies a frame received by `route`. Payloads that are contiguous in the buffer
    /// are not copied.
    ///
    /// # Errors
    /// The first failed check. No part of the frame may be used.
    pub fn decode(
        route: &FrameHeader,
        mut bytes: impl Buf,
    ) -> Result<Vec<PeerMessage>, FrameError> {
        let frame_bytes = bytes.remaining();
        let head = take_head(route, &mut bytes)?;
        let count = u32_at(&head, 12) as usize;
        let mut decoder = Decoder { head: &head, at: FRAME_BYTES, frame_bytes, rest: bytes };
        let mut messages = Vec::with_capacity(count.min(head.len() / MESSAGE_BYTES));
        for _ in 0..count {
            let message = decoder.message()?;
            let is_of_route = message.from.node() == route.from && message.to.node() == route.to;
            if !is_of_route {
                return Err(FrameError::Contradiction("replicas"));
            }
            message.check().map_err(FrameError::Contradiction)?;
            messages.push(message);
        }
        if decoder.at != head.len() || decoder.rest.has_remaining() {
            return Err(FrameError::Length);
        }
        Ok(messages)
    }
}

/// Reads and verifies the header.
fn take_head(route: &FrameHeader, bytes: &mut impl Buf) -> Result<Bytes, FrameError> {
    let frame_bytes = bytes.remaining();
    let mut first = [0; FRAME_BYTES];
    bytes.try_copy_to_slice(&mut first).map_err(|_| FrameError::Magic)?;
    if &first[..4] != MAGIC {
        return Err(FrameError::Magic);
    }
    let head_bytes = u32_at(&first, 8) as usize;
    let is_whole = head_bytes >= FRAME_BYTES
        && (head_bytes as u64).checked_add(u64_at(&first, 48)) == Some(frame_bytes as u64);
    if !is_whole {
        return Err(FrameError::Length);
    }
    let mut head = BytesMut::with_capacity(head_bytes);
    head.put_slice(&first);
    head.put(bytes.take(head_bytes - FRAME_BYTES));
    let expected = u32_at(&head, 4);
    let found = crc32fast::hash(&head[8..]);
    if expected != found {
        return Err(FrameError::Checksum);
    }
    if head[16..32] != *route.cluster.0.as_bytes() {
        return Err(FrameError::Cluster);
    }
    if u64_at(&head, 32) != route.from.0 || u64_at(&head, 40) != route.to.0 {
        return Err(FrameError::Node);
    }
    Ok(head.freeze())
}

/// Reason for rejecting a frame. The caller counts it and otherwise treats the frame as lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The bytes are not a frame, or have another version.
    #[error("not a frame")]
    Magic,
    /// The lengths in the frame do not match its size.
    #[error("the lengths in the frame do not match its size")]
    Length,
    /// The frame was corrupted in transit.
    #[error("the frame's checksum does not match")]
    Checksum,
    /// The frame is from another cluster.
    #[error("the frame is from another cluster")]
    Cluster,
    /// The frame is from or for another node.
    #[error("the frame is from or for another node")]
    Node,
    /// An entry header is corrupt or belongs to another group.
    #[error("an entry header is corrupt or belongs to another group")]
    Entry,
    /// A payload or body is corrupt.
    #[error("a payload's checksum does not match")]
    Payload,
    /// A newer version sent the message.
    #[error("this version does not know message kind {0}, or its flags; upgrade this node")]
    Unknown(u8),
    /// The fields of a message are inconsistent.
    #[error("inconsistent message: {0}")]
    Contradiction(&'static str),
}

fn encode_message(message: &PeerMessage, head: &mut BytesMut, payloads: &mut Vec<Bytes>) {
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    head.put_slice(message.group.0.as_bytes());
    for number in [
        message.from.0,
        message.to.0,
        message.term,
        message.index,
        message.log_term,
        message.commit,
        message.commit_term,
        message.reject_hint,
        message.read.unwrap_or(0),
    ] {
        head.put_u64_le(number);
    }
    head.put_u8(message.kind as u8);
    head.put_u8(
        flag(message.is_reject, REJECT)
            | flag(message.is_transfer, TRANSFER)
            | flag(message.read.is_some(), READ),
    );
    head.put_u16_le(0);
    head.put_u32_le(message.entries.len() as u32);
    head.put_u32_le(message.body.len() as u32);
    let seed = group_seed(message.group);
    head.put_u32_le(body_crc(seed, &message.body));
    for entry in &message.entries {
        head.put_slice(&entry.header.encode(seed));
        payloads.push(entry.payload.clone());
    }
    if !message.body.is_empty() {
        payloads.push(message.body.clone());
    }
}

/// Returns the checksum of a body. The seed ensures that a group rejects the snapshot of another
/// group.
fn body_crc(seed: u32, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(body);
    hasher.finalize()
}

/// Returns the seed for entry headers, so that a group rejects the entries of another group.
fn group_seed(group: LogId) -> u32 {
    crc32fast::hash(group.0.as_bytes())
}

struct Decoder<'a, B> {
    head: &'a [u8],
    /// Position of the next message or entry header.
    at: usize,
    frame_bytes: usize,
    /// The remaining payloads and bodies.
    rest: B,
}

impl<B: Buf> Decoder<'_, B> {
    fn take_head(&mut self, count: usize) -> Result<&[u8], FrameError> {
        let end = self
            .at
            .checked_add(count)
            .filter(|end| *end <= self.head.len())
            .ok_or(FrameError::Length)?;
        let taken = &self.head[self.at..end];
        self.at = end;
        Ok(taken)
    }

    fn take_payload(&mut self, count: usize, seed: u32, crc: u32) -> Result<Bytes, FrameError> {
        if count > self.rest.remaining() {
            return Err(FrameError::Length);
        }
        let payload = self.rest.copy_to_bytes(count);
        if body_crc(seed, &payload) != crc {
            return Err(FrameError::Payload);
        }
        let is_small = payload.len() < self.frame_bytes / SHARED_PARTS_MAX;
        Ok(if is_small { Bytes::copy_from_slice(&payload) } else { payload })
    }

    fn message(&mut self) -> Result<PeerMessage, FrameError> {
        let head = self.take_head(MESSAGE_BYTES)?;
        let head: [u8; MESSAGE_BYTES] =
            head.try_into().expect("`take_head` returns the requested length");
        let kind = MessageKind::from_byte(head[88]).ok_or(FrameError::Unknown(head[88]))?;
        if head[89] & !(REJECT | TRANSFER | READ) != 0 || head[90..92] != [0; 2] {
            return Err(FrameError::Unknown(head[88]));
        }
        let group = Uuid::from_bytes(head[..16].try_into().expect("sixteen bytes make an id"));
        let mut message = PeerMessage {
            group: LogId(group),
            from: ReplicaId(u64_at(&head, 16)),
            to: ReplicaId(u64_at(&head, 24)),
            kind,
            term: u64_at(&head, 32),
            index: u64_at(&head, 40),
            log_term: u64_at(&head, 48),
            commit: u64_at(&head, 56),
            commit_term: u64_at(&head, 64),
            reject_hint: u64_at(&head, 72),
            is_reject: head[89] & REJECT != 0,
            is_transfer: head[89] & TRANSFER != 0,
            read: (head[89] & READ != 0).then(|| u64_at(&head, 80)),
            entries: Vec::new(),
            body: Bytes::new(),
        };
        message.entries = self.entries(u32_at(&head, 92) as usize, message.group)?;
        let seed = group_seed(message.group);
        message.body = self.take_payload(u32_at(&head, 96) as usize, seed, u32_at(&head, 100))?;
        Ok(message)
    }

    fn entries(&mut self, count: usize, group: LogId) -> Result<Vec<Entry>, FrameError> {
        let count_max = (self.head.len() - self.at) / HEADER_BYTES;
        if count > count_max {
            return Err(FrameError::Length);
        }
        let seed = group_seed(group);
        let mut entries = Vec::with_capacity(count);
        for _ in 0..count {
            let bytes = self
                .take_head(HEADER_BYTES)?
                .try_into()
                .expect("`take_head` returns the requested length");
            let header = EntryHeader::decode(bytes, seed).map_err(|_| FrameError::Entry)?;
            let payload = self.take_payload(header.payload_len as usize, 0, header.payload_crc)?;
            entries.push(Entry { header, payload });
        }
        Ok(entries)
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes make a u32"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes make a u64"))
}
