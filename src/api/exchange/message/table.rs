//! Tables: the headers of messages, and the arguments of methods.
//!
//! ```text
//! table   u32 length   for each entry: short string   value
//! value   u8 type   the number of bytes that the type has, or u32 length and so many bytes
//! ```

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::Malformed;
use super::fields::{Field, Reader, Writer, put_with_length};

/// Maximum number of tables and arrays within each other.
const DEPTH_MAX: usize = 32;

const TEXT: u8 = b'S';
const BOOLEAN: u8 = b't';
const LONG: u8 = b'l';
const TIMESTAMP: u8 = b'T';
const TABLE: u8 = b'F';
const ARRAY: u8 = b'A';
const VOID: u8 = b'V';

/// Named values, in the order of the sender.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table(pub Vec<(String, Value)>);

/// A value in a table. It keeps its encoding, so a consumer gets exactly the type that the
/// publisher has sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    kind: u8,
    /// The valid encoding, without the length.
    bytes: Bytes,
}

impl Table {
    /// Returns the first value with this name.
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value)
    }

    /// Removes all values with this name, and returns the first of them.
    pub(crate) fn remove(&mut self, name: &str) -> Option<Value> {
        let removed: Vec<_> = self.0.extract_if(.., |(known, _)| known == name).collect();
        removed.into_iter().next().map(|(_, value)| value)
    }

    /// Adds a value, in place of all values with this name.
    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.remove(name);
        self.0.push((name.to_owned(), value.into()));
    }

    /// Like [`Self::set`], for a chain of calls.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.set(name, value);
        self
    }

    /// Decodes the entries of a table, without its length.
    ///
    /// # Errors
    /// [`Malformed::Invalid`].
    pub fn decode(entries: Bytes) -> Result<Self, Malformed> {
        Self::decode_at(entries, 0)
    }

    fn decode_at(entries: Bytes, depth: usize) -> Result<Self, Malformed> {
        let mut reader = Reader::new(entries);
        let mut table = Self::default();
        while !reader.bytes().is_empty() {
            let name = String::read(&mut reader)?;
            table.0.push((name, Value::read(&mut reader, depth)?));
        }
        Ok(table)
    }

    fn put_entries(&self, buffer: &mut BytesMut) {
        for (name, value) in &self.0 {
            name.write(&mut Writer::new(buffer));
            value.put(buffer);
        }
    }
}

impl Field for Table {
    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Self::decode(Bytes::read(reader)?)
    }

    fn write(&self, writer: &mut Writer<'_>) {
        put_with_length(writer.bytes(), |buffer| self.put_entries(buffer));
    }
}

impl Value {
    /// The value that stands for "no value".
    pub const VOID: Self = Self { kind: VOID, bytes: Bytes::new() };

    /// Creates a string. It need not be UTF-8.
    pub(crate) fn string(bytes: Bytes) -> Self {
        Self { kind: TEXT, bytes }
    }

    /// Creates a time in seconds since 1970.
    pub(crate) fn timestamp(seconds: u64) -> Self {
        Self { kind: TIMESTAMP, bytes: Bytes::copy_from_slice(&seconds.to_be_bytes()) }
    }

    /// Returns the letter of the type, and the encoded value.
    pub fn encoded(&self) -> (char, &[u8]) {
        (self.kind.into(), &self.bytes)
    }

    pub(crate) fn as_string(&self) -> Option<&Bytes> {
        if self.kind == TEXT { Some(&self.bytes) } else { None }
    }

    /// Returns a string that is UTF-8.
    pub fn as_text(&self) -> Option<&str> {
        str::from_utf8(self.as_string()?).ok()
    }

    pub fn as_bool(&self) -> Option<bool> {
        if self.kind == BOOLEAN { Some(self.bytes[0] != 0) } else { None }
    }

    /// Returns an integer of any width. Each client library chooses another width.
    pub fn as_integer(&self) -> Option<i64> {
        let mut bytes = &self.bytes[..];
        match self.kind {
            b'b' | b's' | b'U' | b'I' | b'L' | LONG => Some(bytes.get_int(self.bytes.len())),
            b'B' | b'u' | b'i' => Some(bytes.get_uint(self.bytes.len()).cast_signed()),
            _ => None,
        }
    }

    /// Returns a floating-point or decimal number.
    pub fn as_fraction(&self) -> Option<f64> {
        let mut bytes = &self.bytes[..];
        match self.kind {
            b'f' => Some(bytes.get_f32().into()),
            b'd' => Some(bytes.get_f64()),
            b'D' => {
                let places = bytes.get_u8();
                Some(f64::from(bytes.get_i32()) / 10_f64.powi(places.into()))
            }
            _ => None,
        }
    }

    pub fn as_table(&self) -> Option<Table> {
        if self.kind == TABLE { Table::decode(self.bytes.clone()).ok() } else { None }
    }

    pub fn as_array(&self) -> Option<Vec<Self>> {
        if self.kind == ARRAY { Self::decode_array(self.bytes.clone(), 0).ok() } else { None }
    }

    fn decode_array(elements: Bytes, depth: usize) -> Result<Vec<Self>, Malformed> {
        let mut reader = Reader::new(elements);
        let mut array = Vec::new();
        while !reader.bytes().is_empty() {
            array.push(Self::read(&mut reader, depth)?);
        }
        Ok(array)
    }

    /// Reads a value that is within `depth` further tables and arrays, and checks its content.
    fn read(reader: &mut Reader, depth: usize) -> Result<Self, Malformed> {
        if depth == DEPTH_MAX {
            return Err(Malformed::Invalid("tables and arrays are nested more than 32 times"));
        }
        let kind = u8::read(reader)?;
        let bytes = match fixed_length(kind) {
            Some(len) => reader.take(len)?,
            None if matches!(kind, TEXT | b'x' | TABLE | ARRAY) => Bytes::read(reader)?,
            None => return Err(Malformed::Invalid("a value in a table has an unknown type")),
        };
        if kind == TABLE {
            Table::decode_at(bytes.clone(), depth + 1)?;
        } else if kind == ARRAY {
            Self::decode_array(bytes.clone(), depth + 1)?;
        }
        Ok(Self { kind, bytes })
    }

    fn put(&self, buffer: &mut BytesMut) {
        buffer.put_u8(self.kind);
        if fixed_length(self.kind).is_none() {
            buffer.put_u32(self.bytes.len() as u32);
        }
        buffer.put_slice(&self.bytes);
    }
}

/// Returns the length of the values of a type, unless each value has its own length.
fn fixed_length(kind: u8) -> Option<usize> {
    match kind {
        VOID => Some(0),
        BOOLEAN | b'b' | b'B' => Some(1),
        b's' | b'u' | b'U' => Some(2),
        b'I' | b'i' | b'f' => Some(4),
        b'D' => Some(5),
        LONG | b'L' | b'd' | TIMESTAMP => Some(8),
        _ => None,
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::string(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self { kind: BOOLEAN, bytes: Bytes::copy_from_slice(&[value.into()]) }
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Self {
        Self { kind: LONG, bytes: Bytes::copy_from_slice(&number.to_be_bytes()) }
    }
}

impl From<Table> for Value {
    fn from(table: Table) -> Self {
        let mut buffer = BytesMut::new();
        table.put_entries(&mut buffer);
        Self { kind: TABLE, bytes: buffer.freeze() }
    }
}

impl From<Vec<Self>> for Value {
    fn from(array: Vec<Self>) -> Self {
        let mut buffer = BytesMut::new();
        for element in array {
            element.put(&mut buffer);
        }
        Self { kind: ARRAY, bytes: buffer.freeze() }
    }
}
