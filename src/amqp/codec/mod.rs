//! The encoding of AMQP 0-9-1. No I/O.
//!
//! A connection carries *frames*. A *method* is a request or a response in one frame. The methods
//! that carry a message are followed by a header frame with the properties, and by body frames:
//!
//! ```text
//! frame    u8 kind   u16 channel   u32 length   payload   0xCE
//! method   u16 class   u16 method   fields
//! header   u16 class   u16 0   u64 length of the body   u16 flags   the flagged properties
//! ```
//!
//! Numbers are big-endian. The source is the specification with RabbitMQ's corrections:
//! <https://www.rabbitmq.com/amqp-0-9-1-errata>.
//!
//! No length in a frame reserves memory, and tables can be nested only to a limited depth.

pub mod methods;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use quipu_api::exchange::message::fields::{Reader, Writer, put_with_length};
pub use quipu_api::exchange::message::{Malformed, Properties, Short, Table, Value};

pub use self::methods::Method;

/// The first bytes that a client sends.
pub const PROTOCOL_HEADER: &[u8; 8] = b"AMQP\x00\x00\x09\x01";
/// The size of a frame without its payload.
pub const FRAME_OVERHEAD: usize = HEAD_BYTES + 1;
/// The last byte of each frame.
pub const FRAME_END: u8 = 0xCE;

const HEAD_BYTES: usize = 7;
const METHOD: u8 = 1;
const HEADER: u8 = 2;
const BODY: u8 = 3;
const HEARTBEAT: u8 = 8;
/// The only class whose methods carry messages.
const BASIC: u16 = 60;
/// A smaller payload is copied out of the receive buffer. Otherwise, each tiny message that the
/// node holds could keep a whole buffer in memory.
const SLICED_BYTES_MIN: usize = 16 << 10;

/// A decoded frame.
#[derive(Debug, Clone, PartialEq)]
pub enum Frame {
    Method(Method),
    Header { body_bytes: u64, properties: Box<Properties> },
    Body(Bytes),
    Heartbeat,
}

impl Frame {
    /// Removes the first frame from `buffer`, and returns it with its channel. Returns `None` if
    /// the frame is incomplete. `frame_max` is the maximum size of a frame, in bytes.
    ///
    /// # Errors
    /// The bytes are no valid frame. The rest of the buffer has no meaning then.
    pub fn take(buffer: &mut BytesMut, frame_max: usize) -> Result<Option<(u16, Self)>, Malformed> {
        let Some(mut head) = buffer.get(..HEAD_BYTES) else { return Ok(None) };
        let kind = head.get_u8();
        let channel = head.get_u16();
        let len = head.get_u32() as usize;
        // Like RabbitMQ, this accepts clients that do not count the overhead of a frame.
        if len > frame_max {
            return Err(Malformed::TooLarge { found: len + FRAME_OVERHEAD, max: frame_max });
        }
        let Some(&end) = buffer.get(HEAD_BYTES + len) else { return Ok(None) };
        if end != FRAME_END {
            return Err(Malformed::Invalid("a frame does not end with the byte 0xCE"));
        }
        buffer.advance(HEAD_BYTES);
        let payload = buffer.split_to(len);
        buffer.advance(1);
        let payload = if len < SLICED_BYTES_MIN {
            Bytes::copy_from_slice(&payload)
        } else {
            payload.freeze()
        };
        let frame = match kind {
            METHOD => Self::Method(Method::read(&mut Reader::new(payload))?),
            HEADER => Self::read_header(payload)?,
            BODY => Self::Body(payload),
            HEARTBEAT => Self::Heartbeat,
            _ => return Err(Malformed::Invalid("a frame has an unknown kind")),
        };
        Ok(Some((channel, frame)))
    }

    fn read_header(mut payload: Bytes) -> Result<Self, Malformed> {
        if (payload.try_get_u16()?, payload.try_get_u16()?) != (BASIC, 0) {
            return Err(Malformed::ForeignHeader);
        }
        let body_bytes = payload.try_get_u64()?;
        Ok(Self::Header { body_bytes, properties: Box::new(Properties::decode(payload)?) })
    }

    /// Appends the frame to `buffer`.
    pub fn put(&self, buffer: &mut BytesMut, channel: u16) {
        match self {
            Self::Method(method) => put_method(buffer, channel, method),
            Self::Header { body_bytes, properties } => {
                put_header(buffer, channel, *body_bytes, properties);
            }
            Self::Body(body) => put_frame(buffer, BODY, channel, |buffer| buffer.put_slice(body)),
            Self::Heartbeat => put_frame(buffer, HEARTBEAT, channel, |_| {}),
        }
    }
}

/// Appends a method frame to `buffer`.
pub fn put_method(buffer: &mut BytesMut, channel: u16, method: &Method) {
    put_frame(buffer, METHOD, channel, |buffer| method.write(&mut Writer::new(buffer)));
}

/// Appends a header frame to `buffer`.
pub fn put_header(buffer: &mut BytesMut, channel: u16, body_bytes: u64, properties: &Properties) {
    put_frame(buffer, HEADER, channel, |buffer| {
        buffer.put_u16(BASIC);
        buffer.put_u16(0);
        buffer.put_u64(body_bytes);
        properties.put(buffer);
    });
}

/// Appends the beginning of a body frame. The caller sends `len` bytes and [`FRAME_END`] after it.
pub fn put_body_head(buffer: &mut BytesMut, channel: u16, len: usize) {
    buffer.put_u8(BODY);
    buffer.put_u16(channel);
    buffer.put_u32(len as u32);
}

fn put_frame(buffer: &mut BytesMut, kind: u8, channel: u16, payload: impl FnOnce(&mut BytesMut)) {
    buffer.put_u8(kind);
    buffer.put_u16(channel);
    put_with_length(buffer, payload);
    buffer.put_u8(FRAME_END);
}
