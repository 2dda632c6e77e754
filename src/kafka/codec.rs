//! Kafka's wire format: numbers, texts, arrays and structs.
//!
//! A struct is a table of fields, see `messages`. Each field has the versions in which it exists.
//! "Flexible" versions have shorter lengths, and tagged fields at the end of each struct.
//!
//! Requests can be malicious. So [`Reader`] compares each length with the rest of the request
//! before it allocates memory, and limits the number of elements in all arrays together.

use std::ops::RangeBounds;

pub use bytes::Bytes;
use bytes::{Buf as _, BufMut as _, BytesMut};
pub use uuid::Uuid;

/// Payloads above this size are sent without a copy.
const COPIED_BYTES_MAX: usize = 4 << 10;
/// Maximum number of array elements in a request: twice the partitions that a cluster can have.
const ELEMENTS_MAX: usize = 200_000;
/// Number of elements for which an array reserves memory before they are read.
const ELEMENTS_RESERVED_MAX: usize = 1 << 10;

/// A request ends too early, or has an invalid length or text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed request")]
pub struct Malformed;

/// The unread part of a message.
#[derive(Debug, Clone)]
pub struct Reader {
    bytes: Bytes,
    version: i16,
    is_flexible: bool,
    elements_left: usize,
}

/// A message that is being written.
///
/// Its parts are the large payloads in `parts` and the bytes between them. `last` follows all
/// others.
#[derive(Debug, Default)]
pub struct Writer {
    parts: Vec<Bytes>,
    last: BytesMut,
    version: i16,
    is_flexible: bool,
}

/// A value that a field can have.
pub trait Value: Sized {
    /// Reads the value.
    ///
    /// # Errors
    /// [`Malformed`].
    fn read(from: &mut Reader) -> Result<Self, Malformed>;

    /// Writes the value.
    fn write(&self, to: &mut Writer);
}

/// A type whose encoding has a form for null. [`Option`] is the type of a field that can be null.
pub trait Nullable: Sized {
    /// Reads the value, or `None` for null.
    ///
    /// # Errors
    /// [`Malformed`].
    fn read_nullable(from: &mut Reader) -> Result<Option<Self>, Malformed>;

    /// Writes the value, or null for `None`.
    fn write_nullable(value: Option<&Self>, to: &mut Writer);
}

/// The type of a tagged field. Such a field is omitted if it is null or empty.
pub trait Tagged {
    type Value: Value;
    fn present(&self) -> Option<&Self::Value>;
}

impl Reader {
    /// Reads a message of this version.
    pub fn new(bytes: Bytes, version: i16, is_flexible: bool) -> Self {
        Self { bytes, version, is_flexible, elements_left: ELEMENTS_MAX }
    }

    /// Limits the elements of all arrays that are still to be read. An element takes more memory
    /// than its encoding.
    pub fn limit_elements(&mut self, max: usize) {
        self.elements_left = self.elements_left.min(max);
    }

    /// Returns the number of elements in all arrays that were read, unless [`Self::limit_elements`]
    /// was called.
    pub fn elements_read(&self) -> usize {
        ELEMENTS_MAX - self.elements_left
    }

    /// Returns the unread part.
    pub fn rest(self) -> Bytes {
        self.bytes
    }

    /// Returns the size of the unread part.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns true if everything was read.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(super) fn has_version(&self, versions: &impl RangeBounds<i16>) -> bool {
        versions.contains(&self.version)
    }

    fn take(&mut self, len: usize) -> Result<Bytes, Malformed> {
        if len > self.bytes.len() {
            return Err(Malformed);
        }
        Ok(self.bytes.split_to(len))
    }

    fn varint(&mut self) -> Result<u32, Malformed> {
        let mut value = 0;
        for shift in (0..35).step_by(7) {
            let byte = self.bytes.try_get_u8().map_err(|_| Malformed)?;
            value |= u64::from(byte & 0x7F) << shift;
            if byte < 0x80 {
                return u32::try_from(value).map_err(|_| Malformed);
            }
        }
        Err(Malformed)
    }

    /// Reads the length of a text.
    fn text_length(&mut self) -> Result<Option<usize>, Malformed> {
        if self.is_flexible {
            self.length()
        } else {
            i16::read(self).and_then(|length| self.checked_length(length.into()))
        }
    }

    /// Reads the length of bytes or of an array. `None` stands for null.
    fn length(&mut self) -> Result<Option<usize>, Malformed> {
        let length =
            if self.is_flexible { i64::from(self.varint()?) - 1 } else { i32::read(self)?.into() };
        self.checked_length(length)
    }

    /// Compares a length with the number of unread bytes: every element has at least one.
    fn checked_length(&self, length: i64) -> Result<Option<usize>, Malformed> {
        match usize::try_from(length) {
            Ok(length) if length <= self.bytes.len() => Ok(Some(length)),
            Err(_) if length == -1 => Ok(None),
            _ => Err(Malformed),
        }
    }

    /// Skips the tagged fields at the end of a struct.
    ///
    /// # Errors
    /// [`Malformed`].
    pub fn skip_tags(&mut self) -> Result<(), Malformed> {
        if self.is_flexible {
            for _ in 0..self.varint()? {
                self.varint()?;
                let len = self.varint()? as usize;
                self.take(len)?;
            }
        }
        Ok(())
    }
}

impl Writer {
    /// Writes a message in this version.
    pub fn new(version: i16, is_flexible: bool) -> Self {
        Self { version, is_flexible, ..Self::default() }
    }

    /// Returns the parts of the message.
    pub fn finish(mut self) -> Vec<Bytes> {
        self.parts.push(self.last.freeze());
        self.parts
    }

    pub(super) fn has_version(&self, versions: &impl RangeBounds<i16>) -> bool {
        versions.contains(&self.version)
    }

    fn varint(&mut self, mut value: u32) {
        while value >= 0x80 {
            self.last.put_u8(value as u8 | 0x80);
            value >>= 7;
        }
        self.last.put_u8(value as u8);
    }

    fn text_length(&mut self, length: Option<usize>) {
        if self.is_flexible {
            self.length(length);
        } else {
            length.map_or(-1, |length| length as i16).write(self);
        }
    }

    fn length(&mut self, length: Option<usize>) {
        if self.is_flexible {
            self.varint(length.map_or(0, |length| length as u32 + 1));
        } else {
            length.map_or(-1, |length| length as i32).write(self);
        }
    }

    fn put(&mut self, bytes: &Bytes) {
        if bytes.len() <= COPIED_BYTES_MAX {
            self.last.put_slice(bytes);
        } else {
            self.parts.push(self.last.split().freeze());
            self.parts.push(bytes.clone());
        }
    }

    /// Writes the tagged fields of a struct, in the order of their tags.
    pub(super) fn tags(&mut self, fields: &[(u32, Vec<Bytes>)]) {
        if self.is_flexible {
            self.varint(fields.len() as u32);
            for (tag, parts) in fields {
                self.varint(*tag);
                self.varint(parts.iter().map(Bytes::len).sum::<usize>() as u32);
                parts.iter().for_each(|part| self.put(part));
            }
        }
    }

    /// Encodes a tagged field, unless it is omitted.
    pub(super) fn tagged(&self, field: &impl Tagged) -> Option<Vec<Bytes>> {
        let mut to = Self::new(self.version, self.is_flexible);
        field.present()?.write(&mut to);
        Some(to.finish())
    }
}

impl<T: Value> Tagged for Option<T> {
    type Value = T;
    fn present(&self) -> Option<&T> {
        self.as_ref()
    }
}

impl<T: Value> Tagged for Vec<T> {
    type Value = Self;
    fn present(&self) -> Option<&Self> {
        Some(self).filter(|values| !values.is_empty())
    }
}

impl<T: Nullable> Value for Option<T> {
    fn read(from: &mut Reader) -> Result<Self, Malformed> {
        T::read_nullable(from)
    }
    fn write(&self, to: &mut Writer) {
        T::write_nullable(self.as_ref(), to);
    }
}

macro_rules! numbers {
    ($($type:ty: $get:ident $put:ident,)*) => {$(
        impl Value for $type {
            fn read(from: &mut Reader) -> Result<Self, Malformed> {
                from.bytes.$get().map_err(|_| Malformed)
            }
            fn write(&self, to: &mut Writer) {
                to.last.$put(*self);
            }
        }
    )*};
}

numbers! {
    i8: try_get_i8 put_i8,
    i16: try_get_i16 put_i16,
    i32: try_get_i32 put_i32,
    i64: try_get_i64 put_i64,
    f64: try_get_f64 put_f64,
}

impl Value for bool {
    fn read(from: &mut Reader) -> Result<Self, Malformed> {
        i8::read(from).map(|byte| byte != 0)
    }
    fn write(&self, to: &mut Writer) {
        i8::from(*self).write(to);
    }
}

impl Value for Uuid {
    fn read(from: &mut Reader) -> Result<Self, Malformed> {
        from.bytes.try_get_u128().map(Self::from_u128).map_err(|_| Malformed)
    }
    fn write(&self, to: &mut Writer) {
        to.last.put_u128(self.as_u128());
    }
}

/// Implements [`Value`] for types that can be null, for fields that cannot.
macro_rules! never_null {
    ($($type:ty $(: $element:ident)?,)*) => {$(
        impl$(<$element: Value>)? Value for $type {
            fn read(from: &mut Reader) -> Result<Self, Malformed> {
                Self::read_nullable(from)?.ok_or(Malformed)
            }
            fn write(&self, to: &mut Writer) {
                Self::write_nullable(Some(self), to);
            }
        }
    )*};
}

never_null! { String, Bytes, Vec<T>: T, }

impl Nullable for String {
    fn read_nullable(from: &mut Reader) -> Result<Option<Self>, Malformed> {
        let Some(len) = from.text_length()? else { return Ok(None) };
        let text = from.take(len)?;
        std::str::from_utf8(&text).map(|text| Some(text.to_owned())).map_err(|_| Malformed)
    }
    fn write_nullable(value: Option<&Self>, to: &mut Writer) {
        let text = value.map(|text| if to.is_flexible { text.as_str() } else { shortened(text) });
        to.text_length(text.map(str::len));
        to.last.put_slice(text.unwrap_or_default().as_bytes());
    }
}

/// Returns as much of a text as versions with short lengths can have. A longer one would make the
/// rest of the message unreadable.
fn shortened(text: &str) -> &str {
    let mut ends = (0..=text.len().min(i16::MAX as usize)).rev();
    let end = ends.find(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}

impl Nullable for Bytes {
    fn read_nullable(from: &mut Reader) -> Result<Option<Self>, Malformed> {
        from.length()?.map(|len| from.take(len)).transpose()
    }
    fn write_nullable(value: Option<&Self>, to: &mut Writer) {
        to.length(value.map(Self::len));
        value.into_iter().for_each(|bytes| to.put(bytes));
    }
}

impl<T: Value> Nullable for Vec<T> {
    fn read_nullable(from: &mut Reader) -> Result<Option<Self>, Malformed> {
        let Some(len) = from.length()? else { return Ok(None) };
        from.elements_left = from.elements_left.checked_sub(len).ok_or(Malformed)?;
        let mut values = Self::with_capacity(len.min(ELEMENTS_RESERVED_MAX));
        for _ in 0..len {
            values.push(T::read(from)?);
        }
        Ok(Some(values))
    }
    fn write_nullable(value: Option<&Self>, to: &mut Writer) {
        to.length(value.map(Self::len));
        value.into_iter().flatten().for_each(|value| value.write(to));
    }
}

/// Defines structs. A field has a type, its versions and, if necessary, a tag and a default:
/// `name: Type = 3..=8 => 1; -1`.
///
/// A tagged field is written, but skipped when a struct is read.
macro_rules! messages {
    ($($name:ident {
        $($field:ident: $type:ty = $versions:expr $(=> $tag:literal)? $(; $default:expr)?,)*
    })*) => {$(
        #[derive(Debug, Clone, PartialEq)]
        pub struct $name { $(pub $field: $type,)* }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: messages!(@default $($default)?),)* }
            }
        }

        impl Value for $name {
            fn read(from: &mut Reader) -> Result<Self, Malformed> {
                let mut value = Self::default();
                $(messages!(@read value.$field, from, $versions $(=> $tag)?);)*
                from.skip_tags()?;
                Ok(value)
            }

            #[allow(unused_mut, reason = "most structs have no tagged fields")]
            fn write(&self, to: &mut Writer) {
                let mut tags = Vec::new();
                $(messages!(@write self.$field, to, tags, $versions $(=> $tag)?);)*
                to.tags(&tags);
            }
        }

        impl $crate::codec::Nullable for $name {
            fn read_nullable(from: &mut Reader) -> Result<Option<Self>, Malformed> {
                if i8::read(from)? < 0 { Ok(None) } else { Self::read(from).map(Some) }
            }

            fn write_nullable(value: Option<&Self>, to: &mut Writer) {
                value.map_or(-1_i8, |_| 1).write(to);
                value.into_iter().for_each(|value| value.write(to));
            }
        }
    )*};
    (@default) => { Default::default() };
    (@default $default:expr) => { $default };
    (@read $field:expr, $from:ident, $versions:expr => $tag:literal) => {};
    (@read $field:expr, $from:ident, $versions:expr) => {
        if $from.has_version(&$versions) {
            $field = Value::read($from)?;
        }
    };
    (@write $field:expr, $to:ident, $tags:ident, $versions:expr => $tag:literal) => {
        if $to.has_version(&$versions) {
            $tags.extend($to.tagged(&$field).map(|parts| ($tag, parts)));
        }
    };
    (@write $field:expr, $to:ident, $tags:ident, $versions:expr) => {
        if $to.has_version(&$versions) {
            $field.write($to);
        }
    };
}
pub(super) use messages;

#[cfg(test)]
mod tests;
