//! Encodes and decodes messages without copies of large payloads.
//!
//! [`Streaming`] counts received messages and interprets the end of the stream. The bytes of a
//! message bypass it: it gets an empty message for each, and its decoder takes the real message
//! from the queue of the body.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost::{DecodeError, Message};
use tokio_stream::Stream;
use tonic::body::Body;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder};
use tonic::codegen::http::{HeaderMap, Response};
use tonic::{Code, Status, Streaming};

use super::memory::{Client, Share};

/// Length of the prefix of each message: the compression flag and the length.
const PREFIX_BYTES: usize = 5;
const EMPTY_MESSAGE: &[u8] = &[0; PREFIX_BYTES];
/// Shorter pieces are copied. A slice would keep the whole read buffer of the connection alive, and
/// a message in pieces of one byte would take a hundred times its length.
const SLICE_BYTES_MIN: usize = 8 << 10;
/// Messages below this part of a frame are copied out of it. Otherwise, a short message that is
/// kept would keep the whole frame.
const SHARED_PARTS_MAX: usize = 16;
/// Payloads of at least this size are pieces of their own.
const PIECE_BYTES_MIN: usize = 1 << 10;
/// Pieces of at least this size are sent without a copy. Each costs an HTTP/2 frame and a system
/// call, so smaller ones are copied into one frame. They are copied when the receiver is ready: a
/// message that waits takes no memory for its payloads.
const FRAME_BYTES_MIN: usize = 32 << 10;
/// Size of the buffers for copied bytes.
const GATHERED_BYTES: usize = 32 << 10;
/// Maximum size of the messages that are sent together, in bytes.
const TOGETHER_BYTES: usize = 32 << 10;

/// Bytes in pieces. [`Buf`] reads them, and copies nothing that lies within one piece.
///
/// * No piece is empty.
/// * `bytes` is the length of all pieces.
#[derive(Debug, Clone, Default)]
pub struct BytesList {
    pieces: VecDeque<Bytes>,
    bytes: usize,
}

impl BytesList {
    /// Appends a piece.
    pub fn push(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.bytes += piece.len();
            self.pieces.push_back(piece);
        }
    }

    /// Removes and returns the first piece.
    pub fn pop(&mut self) -> Option<Bytes> {
        let piece = self.pieces.pop_front()?;
        self.bytes -= piece.len();
        Some(piece)
    }

    /// Removes and returns the bytes of the next frame: a large piece, or copies of small ones.
    /// `client` will read them.
    fn pop_frame(&mut self, client: Option<&Client>) -> Option<Bytes> {
        let first = self.pop()?;
        let fits = |bytes: usize, next: &Bytes| {
            next.len() < FRAME_BYTES_MIN && bytes + next.len() <= GATHERED_BYTES
        };
        if !self.pieces.front().is_some_and(|next| fits(first.len(), next)) {
            return Some(first);
        }
        let mut frame = BytesMut::with_capacity(GATHERED_BYTES.min(first.len() + self.bytes));
        frame.put(first);
        while self.pieces.front().is_some_and(|next| fits(frame.len(), next)) {
            frame.put(self.pop()?);
        }
        Some(hold(frame.freeze(), client))
    }

    /// Removes and returns the first `bytes` bytes.
    ///
    /// # Panics
    /// Panics if there are fewer bytes.
    pub fn split_to(&mut self, bytes: usize) -> Self {
        assert!(bytes <= self.bytes, "{bytes} bytes requested of {}", self.bytes);
        let mut taken = Self::default();
        while let Some(missing) = bytes.checked_sub(taken.bytes).filter(|missing| *missing > 0) {
            let piece = self.pieces.front().map_or(0, Bytes::len);
            taken.push(self.copy_to_bytes(missing.min(piece)));
        }
        taken
    }
}

/// Encoded messages, for code that treats all kinds of messages alike.
impl BytesList {
    /// Encodes a message. `client` will read it, if its memory is limited.
    pub fn encode<M: EncodeMessage>(message: M, client: Option<Client>) -> Self {
        let mut out = BytesListBuilder { client, ..BytesListBuilder::default() };
        message.put(&mut out);
        out.finish()
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// The bytes are not a valid message.
    pub fn decode<M: DecodeMessage>(self) -> Result<M, Status> {
        M::take(self).map_err(|error| Status::internal(error.to_string()))
    }
}

impl From<Bytes> for BytesList {
    fn from(bytes: Bytes) -> Self {
        let mut list = Self::default();
        list.push(bytes);
        list
    }
}

impl Buf for BytesList {
    fn remaining(&self) -> usize {
        self.bytes
    }

    fn chunk(&self) -> &[u8] {
        self.pieces.front().map_or(&[], |piece| piece)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let filled = slices.iter_mut().zip(&self.pieces);
        filled.map(|(slice, piece)| *slice = IoSlice::new(piece)).count()
    }

    fn advance(&mut self, mut bytes: usize) {
        assert!(bytes <= self.bytes, "{bytes} bytes skipped of {}", self.bytes);
        self.bytes -= bytes;
        while bytes > 0 {
            let piece = self.pieces.front_mut().expect("the pieces have `bytes` bytes in total");
            if bytes < piece.len() {
                return piece.advance(bytes);
            }
            bytes -= piece.len();
            self.pieces.pop_front();
        }
    }

    fn copy_to_bytes(&mut self, bytes: usize) -> Bytes {
        assert!(bytes <= self.bytes, "{bytes} bytes requested of {}", self.bytes);
        match self.pieces.front_mut() {
            Some(first) if bytes < first.len() => {
                self.bytes -= bytes;
                first.split_to(bytes)
            }
            Some(first) if bytes == first.len() => self.pop().unwrap_or_default(),
            _ => {
                let mut copied = BytesMut::with_capacity(bytes);
                copied.put(self.take(bytes));
                copied.freeze()
            }
        }
    }
}

/// Builds a [`BytesList`] from consecutive messages.
#[derive(Debug, Default)]
pub struct BytesListBuilder {
    list: BytesList,
    /// Bytes that were written since the last piece.
    gathered: BytesMut,
    /// The client that will read the bytes, if its memory is limited.
    client: Option<Client>,
}

impl BytesListBuilder {
    /// Returns the number of bytes.
    pub fn bytes(&self) -> usize {
        self.list.bytes + self.gathered.len()
    }

    /// Returns the buffer for small values.
    pub fn inline_buffer(&mut self) -> &mut BytesMut {
        &mut self.gathered
    }

    /// Appends bytes. Large ones are not copied.
    pub fn put(&mut self, bytes: Bytes) {
        if bytes.len() >= PIECE_BYTES_MIN {
            self.close_piece();
            self.list.push(bytes);
            return;
        }
        if self.gathered.len() + bytes.len() > GATHERED_BYTES {
            self.close_piece();
        }
        if self.gathered.capacity() - self.gathered.len() < bytes.len() {
            self.gathered.reserve(GATHERED_BYTES);
        }
        self.gathered.put_slice(&bytes);
    }

    /// Appends a field of the type `bytes`.
    pub(super) fn put_bytes(&mut self, number: u32, bytes: Bytes) {
        if !bytes.is_empty() {
            self.begin_field(number, bytes.len());
            self.put(bytes);
        }
    }

    /// Appends a field of the type `optional bytes`, which is also written if it is empty.
    pub(super) fn put_optional_bytes(&mut self, number: u32, bytes: Option<Bytes>) {
        if let Some(bytes) = bytes {
            self.begin_field(number, bytes.len());
            self.put(bytes);
        }
    }

    /// Appends a field of messages.
    pub(super) fn put_messages<M: EncodeMessage>(
        &mut self,
        number: u32,
        messages: impl IntoIterator<Item = M>,
    ) {
        for message in messages {
            self.begin_field(number, message.bytes());
            message.put(self);
        }
    }

    /// Starts a field whose content has `bytes` bytes and follows next.
    fn begin_field(&mut self, number: u32, bytes: usize) {
        encode_key(number, WireType::LengthDelimited, &mut self.gathered);
        encode_varint(bytes as u64, &mut self.gathered);
    }

    /// Returns the bytes and leaves the builder empty.
    pub fn finish(&mut self) -> BytesList {
        self.close_piece();
        std::mem::take(&mut self.list)
    }

    fn close_piece(&mut self) {
        self.list.push(hold(self.gathered.split().freeze(), self.client.as_ref()));
    }
}

/// Counts copied bytes until the client has read them. Small ones are not worth it.
fn hold(bytes: Bytes, client: Option<&Client>) -> Bytes {
    match client {
        Some(client) if bytes.len() >= PIECE_BYTES_MIN => client.hold(bytes),
        _ => bytes,
    }
}

/// A message that can be decoded from several pieces.
pub trait DecodeMessage: Sized + Send + 'static {
    /// Decodes a whole message.
    ///
    /// # Errors
    /// The bytes are not a valid message.
    fn take(list: BytesList) -> Result<Self, DecodeError>;

    /// Number of bytes that are kept of a message above the length limit. 0 ends the stream there.
    const HEAD_BYTES: usize = 0;

    /// Returns a replacement for a message of `len` bytes, which is above the limit, from its first
    /// [`Self::HEAD_BYTES`]. `None` ends the stream.
    fn too_large(_head: &[u8], _len: usize) -> Option<Self> {
        None
    }
}

impl<M: Message + Default + 'static> DecodeMessage for M {
    fn take(list: BytesList) -> Result<Self, DecodeError> {
        Self::decode(list)
    }
}

impl DecodeMessage for BytesList {
    fn take(list: BytesList) -> Result<Self, DecodeError> {
        Ok(list)
    }
}

/// Returns the messages of a request, each with at most `message_bytes_max` bytes. `share` counts
/// messages that are incomplete or in work.
pub(super) fn of_request<M: DecodeMessage>(
    body: Body,
    message_bytes_max: usize,
    share: Option<Share>,
) -> Streaming<M> {
    let (body, decoder) = split(body, message_bytes_max, share);
    let decoder = FrameDecoder { invalid: Code::InvalidArgument, ..decoder };
    Streaming::new_request(decoder, body, None, Some(message_bytes_max))
}

/// Returns the messages of a response, each with at most `message_bytes_max` bytes.
///
/// # Errors
/// The server returned a status instead of messages.
pub(super) fn of_response<M: DecodeMessage>(
    response: Response<Body>,
    message_bytes_max: usize,
) -> Result<Streaming<M>, Status> {
    let (head, body) = response.into_parts();
    let (body, decoder) = split(body, message_bytes_max, None);
    match Status::from_header_map(&head.headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        Some(_) => Ok(Streaming::new_empty(decoder, body)),
        None => {
            let max = Some(message_bytes_max);
            Ok(Streaming::new_response(decoder, body, head.status, None, max))
        }
    }
}

/// A message that bypasses [`Streaming`].
enum ReceivedMessage {
    Complete(BytesList),
    /// The beginning of a message above the limit, and the length of the message.
    TooLarge(BytesList, usize),
}

/// Messages that bypass [`Streaming`].
type MessageQueue = Arc<Mutex<VecDeque<ReceivedMessage>>>;

fn lock(queue: &MessageQueue) -> MutexGuard<'_, VecDeque<ReceivedMessage>> {
    queue.lock().expect("no thread panics with the lock")
}

fn split<M: DecodeMessage>(
    body: Body,
    message_bytes_max: usize,
    share: Option<Share>,
) -> (FrameSplitter, FrameDecoder<M>) {
    let queue = MessageQueue::default();
    let splitter = FrameSplitter {
        body,
        message_bytes_max,
        head_bytes: M::HEAD_BYTES,
        read: BytesList::default(),
        copied: BytesMut::new(),
        frame_bytes: 0,
        awaited: None,
        skipped: 0,
        share,
        queue: queue.clone(),
    };
    (splitter, FrameDecoder { queue, invalid: Code::Internal, message: PhantomData })
}

struct FrameDecoder<M> {
    queue: MessageQueue,
    /// The code for an invalid message. In a request, that is the mistake of the client.
    invalid: Code,
    message: PhantomData<fn() -> M>,
}

impl<M: DecodeMessage> Decoder for FrameDecoder<M> {
    type Item = M;
    type Error = Status;

    /// The buffer of [`Streaming`] gets only empty messages.
    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(PREFIX_BYTES, PREFIX_BYTES)
    }

    fn decode(&mut self, _: &mut DecodeBuf<'_>) -> Result<Option<M>, Status> {
        let Some(message) = lock(&self.queue).pop_front() else { return Ok(None) };
        match message {
            ReceivedMessage::Complete(list) => M::take(list)
                .map(Some)
                .map_err(|error| Status::new(self.invalid, error.to_string())),
            ReceivedMessage::TooLarge(mut head, len) => {
                let head = head.copy_to_bytes(head.remaining());
                let too_large = || Status::out_of_range(format!("a message has {len} bytes"));
                M::too_large(&head, len).map(Some).ok_or_else(too_large)
            }
        }
    }
}

/// A body that moves its messages to a queue.
struct FrameSplitter {
    body: Body,
    message_bytes_max: usize,
    /// Bytes to keep of a message above the limit. 0 ends the stream there.
    head_bytes: usize,
    /// The received part of the next messages.
    read: BytesList,
    /// Small pieces that arrived after `read`.
    copied: BytesMut,
    /// Length of the largest frame that `read` has a part of.
    frame_bytes: usize,
    /// Length of the next message, once its prefix is read.
    awaited: Option<usize>,
    /// Bytes to discard before the next prefix: the rest of a message above the limit.
    skipped: usize,
    /// Counts the received part of a message; or the last message, until the next one is requested.
    share: Option<Share>,
    queue: MessageQueue,
}

impl FrameSplitter {
    fn keep(&mut self, piece: Bytes) {
        if !self.read.has_remaining() {
            self.frame_bytes = 0;
        }
        if piece.len() >= SLICE_BYTES_MIN {
            self.frame_bytes = self.frame_bytes.max(piece.len());
            self.read.push(self.copied.split().freeze());
            self.read.push(piece);
            return;
        }
        self.append(piece);
    }

    fn append(&mut self, bytes: impl Buf) {
        if self.copied.capacity() - self.copied.len() < bytes.remaining() {
            self.copied.reserve(bytes.remaining().max(SLICE_BYTES_MIN));
        }
        self.copied.put(bytes);
    }

    /// Copies a message. No bytes that follow it were copied yet.
    fn copy(&mut self, message: BytesList) -> Bytes {
        self.append(message);
        self.copied.split().freeze()
    }

    /// Moves the next message to the queue if it is complete, and returns its placeholder. An
    /// invalid prefix is returned unchanged, so that [`Streaming`] reports the error.
    fn next(&mut self) -> Option<Bytes> {
        if self.skipped > 0 && !self.skip() {
            return None;
        }
        let needed = self.awaited.map_or(PREFIX_BYTES, |length| self.kept_bytes(length));
        if self.read.remaining() + self.copied.len() < needed {
            return None;
        }
        self.read.push(self.copied.split().freeze());
        if self.awaited.is_none() && self.read.remaining() >= PREFIX_BYTES {
            let is_compressed = self.read.get_u8();
            let length = self.read.get_u32();
            let is_too_large = length as usize > self.message_bytes_max;
            if is_compressed != 0 || is_too_large && self.head_bytes == 0 {
                (self.body, self.read) = (Body::empty(), BytesList::default());
                self.copied.clear();
                return Some(prefix(is_compressed, length));
            }
            self.awaited = Some(length as usize);
        }
        let length = self.awaited?;
        let kept = self.kept_bytes(length);
        if self.read.remaining() < kept {
            return None;
        }
        self.awaited = None;
        let mut message = self.read.split_to(kept);
        if kept < self.frame_bytes / SHARED_PARTS_MAX {
            message = self.copy(message).into();
        }
        self.count(kept);
        lock(&self.queue).push_back(if length > self.message_bytes_max {
            ReceivedMessage::TooLarge(message, length)
        } else {
            ReceivedMessage::Complete(message)
        });
        self.skipped = length - kept;
        Some(Bytes::from_static(EMPTY_MESSAGE))
    }

    /// Counts bytes for the client. Small messages are not worth it.
    fn count(&mut self, bytes: usize) {
        if let Some(share) = &mut self.share {
            share.set(if bytes < SLICE_BYTES_MIN { 0 } else { bytes });
        }
    }

    /// Returns the number of bytes to keep of a message of this length.
    fn kept_bytes(&self, length: usize) -> usize {
        if length > self.message_bytes_max { length.min(self.head_bytes) } else { length }
    }

    /// Discards the received part of a message above the limit. Returns true at its end.
    fn skip(&mut self) -> bool {
        let read = self.skipped.min(self.read.remaining());
        self.read.advance(read);
        self.skipped -= read;
        let copied = self.skipped.min(self.copied.len());
        self.copied.advance(copied);
        self.skipped -= copied;
        self.skipped == 0
    }

    /// Returns the placeholder of an incomplete message, for which [`Streaming`] reports an error.
    fn rest(&mut self) -> Option<Bytes> {
        let has_read = self.read.has_remaining() || !self.copied.is_empty();
        let is_skipped = std::mem::take(&mut self.skipped) > 0;
        let is_begun = self.awaited.take().is_some() || has_read || is_skipped;
        self.read = BytesList::default();
        self.copied.clear();
        is_begun.then(|| Bytes::from_static(&EMPTY_MESSAGE[..1]))
    }
}

fn prefix(is_compressed: u8, length: u32) -> Bytes {
    let [a, b, c, d] = length.to_be_bytes();
    Bytes::copy_from_slice(&[is_compressed, a, b, c, d])
}

impl HttpBody for FrameSplitter {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(message) = self.next() {
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
                let received = self.read.remaining() + self.copied.len();
                self.count(received);
                return Poll::Pending;
            };
            match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(piece))) => self.keep(piece),
                Some(Ok(Err(other))) => return Poll::Ready(Some(Ok(other))),
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => return Poll::Ready(self.rest().map(|rest| Ok(Frame::data(rest)))),
            }
        }
    }
}

/// A message that can be encoded in pieces.
pub trait EncodeMessage {
    /// Returns the length of its encoding.
    fn bytes(&self) -> usize;

    /// Appends its encoding, which has exactly [`Self::bytes`] bytes.
    fn put(self, out: &mut BytesListBuilder);
}

/// A message without large payloads.
pub trait SmallMessage: Message {}

impl<M: SmallMessage> EncodeMessage for M {
    fn bytes(&self) -> usize {
        self.encoded_len()
    }

    fn put(self, out: &mut BytesListBuilder) {
        // Without this, the buffer would be copied each time that it grows.
        out.inline_buffer().reserve(self.encoded_len());
        self.encode_raw(out.inline_buffer());
    }
}

impl EncodeMessage for BytesList {
    fn bytes(&self) -> usize {
        self.bytes
    }

    fn put(self, out: &mut BytesListBuilder) {
        let copied = self.pieces.iter().map(Bytes::len).filter(|bytes| *bytes < PIECE_BYTES_MIN);
        out.inline_buffer().reserve(copied.sum::<usize>().min(GATHERED_BYTES));
        self.pieces.into_iter().for_each(|piece| out.put(piece));
    }
}

/// The body that encodes a stream of messages in pieces.
#[derive(Debug)]
pub struct OutgoingStream<S> {
    /// `None` once the stream has ended.
    messages: Option<S>,
    /// The final status, for the trailers of a response.
    status: Option<Status>,
    /// The error of an interrupted request, which has no trailers.
    broken: Option<Status>,
    pending: BytesList,
    out: BytesListBuilder,
}

impl<S> OutgoingStream<S> {
    /// Creates the body of a request. It ends without a status.
    pub fn request(messages: S) -> Self {
        Self {
            messages: Some(messages),
            status: None,
            broken: None,
            pending: BytesList::default(),
            out: BytesListBuilder::default(),
        }
    }

    /// Creates the body of a response for a client. It ends with a status.
    pub fn response(messages: S, client: Option<Client>) -> Self {
        let out = BytesListBuilder { client, ..BytesListBuilder::default() };
        Self { status: Some(Status::ok("")), out, ..Self::request(messages) }
    }
}

impl<S, M> OutgoingStream<S>
where
    S: Stream<Item = Result<M, Status>> + Unpin,
    M: EncodeMessage,
{
    /// Encodes all messages that are ready. Returns true at the end of the stream.
    fn encode_ready(&mut self, cx: &mut Context<'_>) -> bool {
        while let Some(messages) = &mut self.messages {
            if self.out.bytes() >= TOGETHER_BYTES {
                return false;
            }
            match Pin::new(messages).poll_next(cx) {
                Poll::Ready(Some(Ok(message))) => encode(message, &mut self.out),
                Poll::Ready(Some(Err(status))) => {
                    self.messages = None;
                    match &mut self.status {
                        Some(ending) => *ending = status,
                        None => self.broken = Some(status),
                    }
                }
                Poll::Ready(None) => self.messages = None,
                Poll::Pending => return false,
            }
        }
        true
    }
}

fn encode<M: EncodeMessage>(message: M, out: &mut BytesListBuilder) {
    let bytes = message.bytes();
    let before = out.bytes();
    let length = u32::try_from(bytes).expect("a message is below four gigabytes");
    out.inline_buffer().put_u8(0);
    out.inline_buffer().put_u32(length);
    message.put(out);
    let put = out.bytes() - before - PREFIX_BYTES;
    assert_eq!(put, bytes, "the encoding must have the announced length");
}

impl<S, M> HttpBody for OutgoingStream<S>
where
    S: Stream<Item = Result<M, Status>> + Unpin,
    M: EncodeMessage,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        if let Some(frame) = this.pending.pop_frame(this.out.client.as_ref()) {
            return Poll::Ready(Some(Ok(Frame::data(frame))));
        }
        let is_over = this.encode_ready(cx);
        this.pending = this.out.finish();
        if let Some(frame) = this.pending.pop_frame(this.out.client.as_ref()) {
            return Poll::Ready(Some(Ok(Frame::data(frame))));
        }
        if !is_over {
            return Poll::Pending;
        }
        if let Some(status) = this.broken.take() {
            return Poll::Ready(Some(Err(status)));
        }
        Poll::Ready(this.status.take().map(|status| trailers(&status)))
    }

    fn is_end_stream(&self) -> bool {
        let has_ended = self.status.is_none() && self.broken.is_none();
        self.messages.is_none() && has_ended && !self.pending.has_remaining()
    }
}

fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::with_capacity(4);
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

#[cfg(test)]
mod tests;
