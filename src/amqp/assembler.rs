//! Joins the frames of a message: `basic.publish`, a header frame, and any number of body frames.
//! The frames of other channels can arrive in between. No I/O.

use bytes::{Bytes, BytesMut};
use quipu_api::limits::RECORD_BYTES_MAX;
use quipu_protocol::proto::stream::{self, Share};

use super::codec::{Frame, Method, Properties};
use super::exception::{Code, Exception};

/// Maximum size of a body. The record also needs space for the largest properties.
pub(super) const BODY_BYTES_MAX: u64 = RECORD_BYTES_MAX as u64 - (256 << 10);
/// The memory that a decoded header needs in addition to its bytes.
const HEADER_BYTES: usize = 128;

/// The message whose frames are arriving on a channel.
#[derive(Debug, Default)]
pub(super) struct Assembler(Option<Incomplete>);

/// A complete method.
#[derive(Debug)]
pub(super) struct Assembled {
    pub(super) method: Method,
    /// The message of `basic.publish`.
    pub(super) content: Option<Content>,
    /// Counts the memory of both.
    pub(super) share: Share,
}

#[derive(Debug)]
pub(super) struct Content {
    pub(super) properties: Box<Properties>,
    /// The length of the body. If it is above [`BODY_BYTES_MAX`], `body` is empty.
    pub(super) body_bytes: u64,
    pub(super) body: Bytes,
}

#[derive(Debug)]
struct Incomplete {
    assembled: Assembled,
    /// The bytes of a body with several frames.
    parts: BytesMut,
    missing_bytes: u64,
}

impl Assembler {
    /// Adds a frame with `frame_bytes` bytes. Returns its method if that is complete now.
    pub(super) fn add(
        &mut self,
        frame: Frame,
        frame_bytes: usize,
        account: &stream::Client,
    ) -> Result<Option<Assembled>, Exception> {
        let Some(incomplete) = &mut self.0 else {
            let Frame::Method(method) = frame else { return Err(unexpected("a method")) };
            let mut assembled = Assembled { method, content: None, share: account.share() };
            assembled.share.set(frame_bytes);
            if !matches!(assembled.method, Method::BasicPublish(_)) {
                return Ok(Some(assembled));
            }
            self.0 = Some(Incomplete { assembled, parts: BytesMut::new(), missing_bytes: 0 });
            return Ok(None);
        };
        let added_bytes = incomplete.add(frame, frame_bytes)?;
        let share = &mut incomplete.assembled.share;
        share.set(share.bytes() + added_bytes);
        if incomplete.missing_bytes > 0 {
            return Ok(None);
        }
        Ok(self.0.take().map(|complete| complete.assembled))
    }
}

impl Incomplete {
    /// Adds a header frame or a body frame. Returns the memory that it takes.
    fn add(&mut self, frame: Frame, frame_bytes: usize) -> Result<usize, Exception> {
        let Some(content) = &mut self.assembled.content else {
            let Frame::Header { body_bytes, properties } = frame else {
                return Err(unexpected("a content header"));
            };
            let headers = properties.headers.as_ref().map_or(0, |table| table.0.len());
            self.missing_bytes = body_bytes;
            self.assembled.content = Some(Content { properties, body_bytes, body: Bytes::new() });
            return Ok(frame_bytes + headers * HEADER_BYTES);
        };
        let Frame::Body(part) = frame else { return Err(unexpected("a content body")) };
        let Some(missing_bytes) = self.missing_bytes.checked_sub(part.len() as u64) else {
            return Err(Code::FrameError.because("a body is longer than its content header says"));
        };
        self.missing_bytes = missing_bytes;
        if content.body_bytes > BODY_BYTES_MAX {
            // The channel refuses the message, and the other channels continue after it.
            return Ok(0);
        }
        if part.len() as u64 == content.body_bytes {
            content.body = part;
        } else {
            self.parts.extend_from_slice(&part);
            if missing_bytes == 0 {
                content.body = self.parts.split().freeze();
            }
        }
        Ok(frame_bytes)
    }
}

fn unexpected(expected: &str) -> Exception {
    Code::UnexpectedFrame.because(format!("expected {expected}, and got another kind of frame"))
}
