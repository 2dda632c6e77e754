//! The types of the fields of methods and properties.
//!
//! | AMQP | Rust |
//! |---|---|
//! | octet, short, long, longlong | `u8`, `u16`, `u32`, `u64` |
//! | bit | `bool`. Neighboring bits share a byte, and the first one is the lowest |
//! | shortstr | `String`, or [`Short`] if it need not be UTF-8 |
//! | longstr | `Bytes` |
//! | table | [`super::Table`] |

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut, TryGetError};
use quipu_protocol::types::first_bytes;

/// Maximum length of a short string.
pub(crate) const SHORT_BYTES_MAX: usize = u8::MAX as usize;

/// The reason why bytes are not a valid frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("a frame has {found} bytes, but the maximum is {max}")]
    TooLarge { found: usize, max: usize },
    #[error("the method {0}.{1} is unknown")]
    UnknownMethod(u16, u16),
    #[error("a header frame does not belong to a message of the class basic")]
    ForeignHeader,
    #[error("{0}")]
    Invalid(&'static str),
}

impl From<bytes::TryGetError> for Malformed {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Invalid("a field is longer than the rest of its frame")
    }
}

/// A type that a field can have.
pub trait Field: Sized {
    fn read(reader: &mut Reader) -> Result<Self, Malformed>;
    fn write(&self, writer: &mut Writer<'_>);
}

/// Reads fields one after the other.
pub struct Reader {
    rest: Bytes,
    /// The unread bits of the last byte, and their number.
    bits: (u8, u8),
}

/// Writes fields one after the other.
pub struct Writer<'a> {
    buffer: &'a mut BytesMut,
    /// The number of bits in the last byte. 0 if the last field was not a bit.
    bit_count: u8,
}

/// A short string with any bytes. Some clients use binary ids in the properties of messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Short(Bytes);

impl Reader {
    pub fn new(bytes: Bytes) -> Self {
        Self { rest: bytes, bits: (0, 0) }
    }

    /// Returns the unread bytes, for a field that is not a bit.
    pub(crate) fn bytes(&mut self) -> &mut Bytes {
        self.bits = (0, 0);
        &mut self.rest
    }

    pub(crate) fn take(&mut self, len: usize) -> Result<Bytes, Malformed> {
        let rest = self.bytes();
        if rest.len() < len {
            return Err(TryGetError { requested: len, available: rest.len() }.into());
        }
        Ok(rest.split_to(len))
    }
}

impl<'a> Writer<'a> {
    pub fn new(buffer: &'a mut BytesMut) -> Self {
        Self { buffer, bit_count: 0 }
    }

    /// Returns the buffer, for a field that is not a bit.
    pub(crate) fn bytes(&mut self) -> &mut BytesMut {
        self.bit_count = 0;
        self.buffer
    }
}

impl Short {
    /// Returns `None` if `bytes` are more than 255.
    pub fn new(bytes: impl Into<Bytes>) -> Option<Self> {
        let bytes = bytes.into();
        if bytes.len() > SHORT_BYTES_MAX { None } else { Some(Self(bytes)) }
    }

    pub fn bytes(&self) -> &Bytes {
        &self.0
    }
}

macro_rules! numbers {
    ($($number:ty: $get:ident $put:ident,)+) => {
        $(impl Field for $number {
            fn read(reader: &mut Reader) -> Result<Self, Malformed> {
                Ok(reader.bytes().$get()?)
            }

            fn write(&self, writer: &mut Writer<'_>) {
                writer.bytes().$put(*self);
            }
        })+
    };
}

numbers! {
    u8: try_get_u8 put_u8,
    u16: try_get_u16 put_u16,
    u32: try_get_u32 put_u32,
    u64: try_get_u64 put_u64,
}

impl Field for bool {
    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        let (bits, count) = match reader.bits {
            (_, 0) => (reader.rest.try_get_u8()?, 8),
            unread => unread,
        };
        reader.bits = (bits >> 1, count - 1);
        Ok(bits & 1 == 1)
    }

    fn write(&self, writer: &mut Writer<'_>) {
        if writer.bit_count == 0 {
            writer.buffer.put_u8(0);
        }
        let last = writer.buffer.last_mut().expect("the byte for the bits was written");
        *last |= u8::from(*self) << writer.bit_count;
        writer.bit_count = (writer.bit_count + 1) % 8;
    }
}

impl Field for Short {
    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        let len = u8::read(reader)?;
        reader.take(len.into()).map(Self)
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes().put_u8(self.0.len() as u8);
        writer.bytes().put_slice(&self.0);
    }
}

impl Field for String {
    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        let Short(bytes) = Short::read(reader)?;
        let text = str::from_utf8(&bytes).map_err(|_| Malformed::Invalid("a name is not UTF-8"))?;
        Ok(text.to_owned())
    }

    /// Writes the first 255 bytes. Only the texts of errors can be longer.
    fn write(&self, writer: &mut Writer<'_>) {
        let text = first_bytes(self, SHORT_BYTES_MAX);
        writer.bytes().put_u8(text.len() as u8);
        writer.bytes().put_slice(text.as_bytes());
    }
}

impl Field for Bytes {
    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        let len = u32::read(reader)?;
        reader.take(len as usize)
    }

    fn write(&self, writer: &mut Writer<'_>) {
        put_with_length(writer.bytes(), |buffer| buffer.put_slice(self));
    }
}

/// Appends the bytes that `content` writes, after their number as a `u32`.
pub fn put_with_length(buffer: &mut BytesMut, content: impl FnOnce(&mut BytesMut)) {
    buffer.put_u32(0);
    let start = buffer.len();
    content(buffer);
    let len = (buffer.len() - start) as u32;
    buffer[start - 4..start].copy_from_slice(&len.to_be_bytes());
}
