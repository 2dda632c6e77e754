//! Messages as JSON, as protobuf defines it. Fields have the names of the `.proto` files.
//!
//! The HTTP API and the `-o json` output of the command line share this form. They differ only in
//! their [`BytesForm`].
//!
//! * Both directions work on encoded messages. So no request takes much more memory than its bytes.
//! * 64-bit numbers above 2^53 are strings, because JavaScript would round them. Parsers of
//!   protobuf accept both.
//! * A field with presence is missing if it is not set. Others have their default.
//! * The entries of a map are sorted by their keys.
//! * An unknown field is an error.

use std::fmt;
use std::io::Write as _;

use base64::display::Base64Display;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use base64::engine::{DecodePaddingMode, Engine as _};
use bytes::Buf as _;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Unexpected, Visitor};

use crate::batch::HexOrText;
use crate::types::input;

/// The largest number below which JavaScript rounds none.
const EXACT_MAX: u64 = 1 << 53;
/// Accepts base64 with and without padding.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);
const IN_MEMORY: &str = "writing to memory does not fail";

/// The form in which [`decode`] writes fields of the type `bytes`, such as the value of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BytesForm {
    /// Base64, which parsers of protobuf expect.
    Base64,
    /// A string if the bytes are UTF-8, and otherwise `{"hex": "ff00"}`. People can read this form.
    TextOrHex,
}

/// Encodes a message that is given as JSON. An empty text is an empty message.
///
/// # Errors
/// The text is no such message.
pub fn encode(kind: &MessageDescriptor, json: &[u8]) -> Result<Vec<u8>, serde_json::Error> {
    let mut out = Vec::new();
    let json = input::decode(json).map_err(<serde_json::Error as serde::de::Error>::custom)?;
    if !json.trim_ascii().is_empty() {
        let mut source = serde_json::Deserializer::from_str(&json);
        source.deserialize_map(Fields { kind, out: &mut out }).map_err(without_text)?;
        source.end()?;
    }
    Ok(out)
}

/// Removes a text of the request from an error about its type, because the text can be a secret.
fn without_text(error: serde_json::Error) -> serde_json::Error {
    let message = error.to_string();
    match message.split_once("invalid type: string \"").zip(message.rsplit_once("\", expected ")) {
        Some(((before, _), (_, expected))) => {
            serde::de::Error::custom(format!("{before}invalid type: string, expected {expected}"))
        }
        None => error,
    }
}

/// Decodes base64, also in the form for addresses.
pub fn from_base64(text: &str) -> Option<Vec<u8>> {
    BASE64.decode(text.replace('-', "+").replace('_', "/")).ok()
}

/// Reads the fields of a message.
struct Fields<'a> {
    kind: &'a MessageDescriptor,
    out: &'a mut Vec<u8>,
}

impl Fields<'_> {
    fn names(&self) -> String {
        match self.kind.fields().len() {
            0 => "no fields".to_owned(),
            _ => join(self.kind.fields().map(|field| field.name().to_owned())),
        }
    }
}

impl<'de> Visitor<'de> for Fields<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an object with {}", self.names())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            let field = self.kind.get_field_by_name(&name);
            // Generated clients send names in camel case.
            let field = field.or_else(|| self.kind.get_field_by_json_name(&name));
            let field = field.ok_or_else(|| {
                A::Error::custom(format!("unknown field `{name}`, use {}", self.names()))
            })?;
            fields.next_value_seed(Place { field: &field, is_item: false, out: self.out })?;
        }
        Ok(())
    }
}

/// Reads the value of a field, or an item of a list.
struct Place<'a> {
    field: &'a FieldDescriptor,
    is_item: bool,
    out: &'a mut Vec<u8>,
}

impl Place<'_> {
    /// Appends a value after its length, which is known at its end.
    fn put<E>(self, write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>) -> Result<(), E> {
        encode_key(self.field.number(), WireType::LengthDelimited, self.out);
        let start = self.out.len();
        write(self.out)?;
        let mut length = Vec::new();
        encode_varint((self.out.len() - start) as u64, &mut length);
        self.out.splice(start..start, length);
        Ok(())
    }

    /// Appends a number. Returns `None` if the field cannot have it.
    fn put_number(&mut self, number: i128) -> Option<()> {
        let encoded = match self.field.kind() {
            Kind::Bool | Kind::Uint64 => u64::try_from(number).ok()?,
            Kind::Uint32 | Kind::Fixed32 => u32::try_from(number).ok()?.into(),
            Kind::Int32 | Kind::Enum(_) => i64::from(i32::try_from(number).ok()?) as u64,
            Kind::Int64 => i64::try_from(number).ok()? as u64,
            Kind::Sint64 => i64::try_from(number).map(|n| (n << 1) ^ (n >> 63)).ok()? as u64,
            _ => return None,
        };
        if self.field.kind() == Kind::Fixed32 {
            encode_key(self.field.number(), WireType::ThirtyTwoBit, self.out);
            self.out.extend((encoded as u32).to_le_bytes());
        } else {
            encode_key(self.field.number(), WireType::Varint, self.out);
            encode_varint(encoded, self.out);
        }
        Some(())
    }

    fn put_bytes(&mut self, bytes: &[u8]) -> Option<()> {
        encode_key(self.field.number(), WireType::LengthDelimited, self.out);
        encode_varint(bytes.len() as u64, self.out);
        self.out.extend_from_slice(bytes);
        Some(())
    }

    fn put_scalar<E: Error>(mut self, found: Unexpected<'_>) -> Result<(), E> {
        let put = match (self.field.kind(), found) {
            _ if self.field.is_list() != self.is_item => None,
            (Kind::String, Unexpected::Str(text)) => self.put_bytes(text.as_bytes()),
            (Kind::Bytes, Unexpected::Str(text)) => {
                from_base64(text).and_then(|bytes| self.put_bytes(&bytes))
            }
            (Kind::Enum(kind), Unexpected::Str(name)) => {
                let value = kind.get_value_by_name(name);
                value.and_then(|value| self.put_number(value.number().into()))
            }
            (Kind::Bool, Unexpected::Bool(value)) => self.put_number(value.into()),
            (Kind::Bool, _) => None,
            (_, Unexpected::Str(text)) => {
                text.parse().ok().and_then(|number| self.put_number(number))
            }
            (_, Unexpected::Signed(number)) => self.put_number(number.into()),
            (_, Unexpected::Unsigned(number)) => self.put_number(number.into()),
            (_, Unexpected::Float(number)) if number.fract() == 0.0 => {
                self.put_number(number as i128)
            }
            _ => None,
        };
        // A text can be a secret.
        let found =
            if let Unexpected::Str(_) = found { Unexpected::Other("string") } else { found };
        put.ok_or_else(|| E::invalid_value(found, &self))
    }
}

impl<'de> DeserializeSeed<'de> for Place<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<(), D::Error> {
        source.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Place<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to be ", self.field.name())?;
        match self.field.kind() {
            _ if self.field.is_map() => f.write_str("an object"),
            _ if self.field.is_list() && !self.is_item => f.write_str("a list"),
            Kind::Enum(kind) => {
                f.write_str(&join(kind.values().map(|value| value.name().to_owned())))
            }
            Kind::Message(_) => f.write_str("an object"),
            Kind::String => f.write_str("text"),
            Kind::Bytes => f.write_str("text in base64"),
            kind => write!(f, "{kind:?}"),
        }
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        // Elsewhere, `null` stands for a field that is not set.
        if self.is_item { Err(E::invalid_type(Unexpected::Unit, &self)) } else { Ok(()) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.put_scalar(Unexpected::Bool(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.put_scalar(Unexpected::Signed(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.put_scalar(Unexpected::Unsigned(value))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.put_scalar(Unexpected::Float(value))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        self.put_scalar(Unexpected::Str(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        if !self.field.is_list() || self.is_item {
            return Err(A::Error::invalid_type(Unexpected::Seq, &self));
        }
        let mut next = || {
            let item = Place { field: self.field, is_item: true, out: self.out };
            items.next_element_seed(item)
        };
        while next()?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let kind = match self.field.kind() {
            Kind::Message(kind) if self.field.is_list() == self.is_item => kind,
            _ => return Err(A::Error::invalid_type(Unexpected::Map, &self)),
        };
        if !self.field.is_map() {
            return self.put(|out| Fields { kind: &kind, out }.visit_map(entries));
        }
        let key = kind.map_entry_key_field();
        let value = kind.map_entry_value_field();
        while let Some(name) = entries.next_key::<String>()? {
            let entry = Place { field: self.field, is_item: true, out: self.out };
            entry.put(|out| {
                Place { field: &key, is_item: false, out }.visit_str(&name)?;
                entries.next_value_seed(Place { field: &value, is_item: false, out })
            })?;
        }
        Ok(())
    }
}

fn join(names: impl Iterator<Item = String>) -> String {
    names.collect::<Vec<_>>().join(", ")
}

/// A field of an encoded message.
#[derive(Debug, Clone, Copy, Default)]
struct Field<'a> {
    tag: u32,
    /// The value of a number. 0 for all others.
    number: u64,
    /// The value of a text or a message. Empty for numbers, and never empty for a list of numbers.
    bytes: &'a [u8],
}

impl<'a> Field<'a> {
    /// Returns the fields of a message, in the order of their tags.
    fn all(mut message: &'a [u8]) -> Vec<Self> {
        let mut fields = Vec::new();
        while let Some(field) = Self::next(&mut message) {
            fields.push(field);
        }
        fields.sort_by_key(|field| field.tag);
        fields
    }

    /// Splits the entry of a map into its key and its value. A missing part has its default.
    fn key_and_value(&self) -> (Self, Self) {
        let mut key = Self::default();
        let mut value = Self::default();
        for part in Self::all(self.bytes) {
            if part.tag == 1 {
                key = part;
            } else {
                value = part;
            }
        }
        (key, value)
    }

    /// Returns the next field. `None` at the end.
    fn next(message: &mut &'a [u8]) -> Option<Self> {
        let (tag, wire_type) = decode_key(message).ok()?;
        let field = Self { tag, ..Self::default() };
        Some(match wire_type {
            WireType::ThirtyTwoBit => {
                Self { number: message.try_get_u32_le().ok()?.into(), ..field }
            }
            WireType::LengthDelimited => {
                let length = usize::try_from(decode_varint(message).ok()?).ok()?;
                let (bytes, rest) = message.split_at_checked(length)?;
                *message = rest;
                Self { bytes, ..field }
            }
            _ => Self { number: decode_varint(message).ok()?, ..field },
        })
    }
}

/// Appends an encoded message as JSON. The message comes from this program, so it is valid.
pub fn decode(kind: &MessageDescriptor, message: &[u8], form: BytesForm, out: &mut Vec<u8>) {
    let found = Field::all(message);
    let set = |field: &FieldDescriptor| {
        let from = found.partition_point(|found| found.tag < field.number());
        let to = found.partition_point(|found| found.tag <= field.number());
        &found[from..to]
    };
    let fields = kind.fields().filter(|field| !field.supports_presence() || !set(field).is_empty());
    put_all(b"{}", fields, out, |field, out| {
        put_text(field.name(), out);
        out.push(b':');
        put_field(&field, set(&field), form, out);
    });
}

/// Appends the items of a list or an object.
fn put_all<T>(
    [open, close]: &[u8; 2],
    items: impl Iterator<Item = T>,
    out: &mut Vec<u8>,
    mut put: impl FnMut(T, &mut Vec<u8>),
) {
    out.push(*open);
    for (n, item) in items.enumerate() {
        if n > 0 {
            out.push(b',');
        }
        put(item, out);
    }
    out.push(*close);
}

fn put_field(field: &FieldDescriptor, set: &[Field<'_>], form: BytesForm, out: &mut Vec<u8>) {
    let kind = field.kind();
    match &kind {
        Kind::Message(entry) if field.is_map() => {
            let key_kind = entry.map_entry_key_field().kind();
            let value_kind = entry.map_entry_value_field().kind();
            let mut entries: Vec<_> = set.iter().map(Field::key_and_value).collect();
            // A hash map is encoded in a random order.
            entries.sort_by_key(|(key, _)| (key.number, key.bytes));
            put_all(b"{}", entries.into_iter(), out, |(key, value), out| {
                match key_kind {
                    Kind::String => put_value(&key_kind, key, form, out),
                    _ => write!(out, "\"{}\"", key.number).expect(IN_MEMORY),
                }
                out.push(b':');
                put_value(&value_kind, value, form, out);
            });
        }
        Kind::String | Kind::Bytes | Kind::Message(_) if field.is_list() => {
            put_all(b"[]", set.iter(), out, |item, out| put_value(&kind, *item, form, out));
        }
        _ if field.is_list() => {
            let items = set.iter().flat_map(|field| {
                let mut packed = field.bytes;
                let single = packed.is_empty().then_some(field.number);
                let next = move || decode_varint(&mut packed).ok();
                single.into_iter().chain(std::iter::from_fn(next))
            });
            put_all(b"[]", items, out, |number, out| {
                put_value(&kind, Field { number, ..Field::default() }, form, out);
            });
        }
        _ => put_value(&kind, set.last().copied().unwrap_or_default(), form, out),
    }
}

fn put_value(
    kind: &Kind,
    Field { number, bytes, .. }: Field<'_>,
    form: BytesForm,
    out: &mut Vec<u8>,
) {
    let signed = match kind {
        Kind::Message(kind) => return decode(kind, bytes, form, out),
        Kind::String => return put_text(&String::from_utf8_lossy(bytes), out),
        Kind::Bytes if form == BytesForm::TextOrHex => {
            return serde_json::to_writer(out, &HexOrText(bytes)).expect(IN_MEMORY);
        }
        Kind::Bytes => {
            return write!(out, "\"{}\"", Base64Display::new(bytes, &STANDARD)).expect(IN_MEMORY);
        }
        Kind::Bool => return out.extend_from_slice(if number == 0 { b"false" } else { b"true" }),
        Kind::Enum(kind) => match kind.get_value(number as i32) {
            Some(value) => return put_text(value.name(), out),
            None => i128::from(number as i32),
        },
        Kind::Sint64 => i128::from((number >> 1) as i64 ^ -((number & 1) as i64)),
        Kind::Int32 | Kind::Int64 => i128::from(number as i64),
        _ => i128::from(number),
    };
    let written = if signed.unsigned_abs() <= EXACT_MAX.into() {
        write!(out, "{signed}")
    } else {
        write!(out, "\"{signed}\"")
    };
    written.expect(IN_MEMORY);
}

fn put_text(text: &str, out: &mut Vec<u8>) {
    serde_json::to_writer(out, text).expect(IN_MEMORY);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;
    use prost::Message as _;
    use prost_reflect::{DynamicMessage, MapKey, ReflectMessage as _, Value};

    use super::*;
    use crate::proto::DESCRIPTORS;

    fn kind(name: &str) -> MessageDescriptor {
        DESCRIPTORS.get_message_by_name(&format!("quipu.v1.{name}")).unwrap()
    }

    fn json(kind: &MessageDescriptor, message: &[u8]) -> String {
        let mut out = Vec::new();
        decode(kind, message, BytesForm::Base64, &mut out);
        String::from_utf8(out).unwrap()
    }

    /// Returns a message whose fields are all set, to numbers from `number` on.
    fn filled(kind: &MessageDescriptor, number: u64) -> DynamicMessage {
        let mut message = DynamicMessage::new(kind.clone());
        for field in kind.fields() {
            let number = number.wrapping_mul(31).wrapping_add(field.number().into());
            let value = match field.kind() {
                Kind::Message(kind) if field.is_map() => {
                    let value = value_of(&kind.map_entry_value_field().kind(), number);
                    let key = match kind.map_entry_key_field().kind() {
                        Kind::String => MapKey::String(format!("\"{number}")),
                        Kind::Uint32 => MapKey::U32(number as u32),
                        Kind::Uint64 => MapKey::U64(number),
                        kind => panic!("{kind:?}"),
                    };
                    Value::Map([(key, value)].into())
                }
                kind if field.is_list() => {
                    Value::List([number, 0, !number].map(|n| value_of(&kind, n)).into())
                }
                kind => value_of(&kind, number),
            };
            message.set_field(&field, value);
        }
        message
    }

    fn value_of(kind: &Kind, number: u64) -> Value {
        match kind {
            Kind::Bool => Value::Bool(number % 2 == 1),
            Kind::Int32 => Value::I32(number as i32),
            Kind::Int64 | Kind::Sint64 => Value::I64(number as i64),
            Kind::Uint32 | Kind::Fixed32 => Value::U32(number as u32),
            Kind::Uint64 => Value::U64(number),
            Kind::String => Value::String(format!("ä\u{0}\"<{number}")),
            Kind::Bytes => {
                Value::Bytes(number.to_le_bytes()[..(number % 8) as usize].to_vec().into())
            }
            Kind::Enum(kind) => Value::EnumNumber(kind.values().last().unwrap().number()),
            Kind::Message(kind) => Value::Message(filled(kind, number)),
            kind => panic!("json.rs does not support {kind:?}"),
        }
    }

    #[test]
    fn all_messages_survive_their_text() {
        let messages = DESCRIPTORS.all_messages();
        let own = messages.filter(|kind| kind.package_name() == "quipu.v1" && !kind.is_map_entry());
        let mut count = 0;
        for kind in own {
            for number in [0, 1, 1 << 53, u64::MAX / 3, u64::MAX] {
                let message = filled(&kind, number);
                let text = json(&kind, &message.encode_to_vec());
                let encoded =
                    encode(&kind, text.as_bytes()).unwrap_or_else(|e| panic!("{text}: {e}"));
                let read = DynamicMessage::decode(message.descriptor(), &*encoded).unwrap();
                assert_eq!(read, message, "{text}");
                serde_json::from_str::<serde_json::Value>(&text).unwrap();
                count += 1;
            }
            let empty = json(&kind, &[]);
            assert_eq!(encode(&kind, b" \n").unwrap(), b"");
            let read = encode(&kind, empty.as_bytes()).unwrap();
            let read = DynamicMessage::decode(kind.clone(), &*read).unwrap();
            assert_eq!(json(&kind, &read.encode_to_vec()), empty);
        }
        assert!(count > 500, "{count} messages were tested");
    }

    #[test]
    fn messages_have_the_form_of_protobuf() {
        let topic = kind("ProduceRequest");
        let text = r#"{"topic":"t","partition":0,
                       "batch":{"records":[{"value":"_w","headers":null}]},"acks":3,
                       "producer":{"producerId":"18446744073709551615","base_sequence":3.0}}"#;
        let encoded = encode(&topic, text.as_bytes()).unwrap();
        let expected = r#"{"topic":"t","topic_id":"","partition":0,"batch":{"#.to_owned();
        let printed = json(&topic, &encoded);
        assert!(printed.starts_with(&expected), "{printed}");
        assert!(printed.contains(r#""value":"/w==""#), "{printed}");
        let end = concat!(
            r#""acks":"ACKS_NONE","#,
            r#""producer":{"producer_id":"18446744073709551615","#,
            r#""producer_epoch":0,"base_sequence":3}"#,
        );
        assert!(printed.contains(end), "{printed}");
    }

    #[test]
    fn an_error_names_the_place_and_the_allowed_values() {
        let produce = kind("ProduceRequest");
        for (text, expected) in [
            (r#"{"topik":"t"}"#, "unknown field `topik`, use topic, topic_id, partition, batch"),
            (r#"{"acks":"ALL"}"#, "expected acks to be ACKS_UNSPECIFIED, ACKS_QUORUM"),
            (r#"{"partition":"secret"}"#, "invalid value: string, expected partition"),
            (r#"{"partition":-1}"#, "invalid value: integer `-1`, expected partition to be uint32"),
            (r#"{"partition":1.5}"#, "expected partition to be uint32"),
            (r#"{"topic":["t"]}"#, "expected topic to be text"),
            (r#"{"batch":{"records":{}}}"#, "expected records to be a list"),
            (r#"{"batch":{"records":[null]}}"#, "expected records to be an object"),
            (r#"{"batch":{"records":[{"value":"%"}]}}"#, "expected value to be text in base64"),
            (r#"{"topic":"t"} x"#, "trailing characters"),
            ("[]", "expected an object with topic, "),
            ("{", "EOF"),
        ] {
            let error = encode(&produce, text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
        let deep = [vec![b'['; 100_000], vec![b']'; 100_000]].concat();
        assert!(encode(&produce, &[b"{\"topic\":", &*deep, b"}"].concat()).is_err());
    }

    proptest! {
        /// `decode` trusts its input, so whatever `encode` accepts must be a valid message.
        #[test]
        fn an_edited_text_is_refused_or_gives_a_valid_message(
            message: Index,
            number: u64,
            edits in prop::collection::vec(
                (
                    any::<Index>(),
                    0..6usize,
                    r#"[\[\]{}:,"\\]|-?[0-9]{1,21}|1e[0-9]{1,3}|null|true|.?"#,
                ),
                0..3,
            ),
        ) {
            let is_own = |kind: &MessageDescriptor| kind.package_name() == "quipu.v1";
            let kinds = Vec::from_iter(DESCRIPTORS.all_messages().filter(is_own));
            let kind = message.get(&kinds);
            let mut text = json(kind, &filled(kind, number).encode_to_vec()).into_bytes();
            for (place, removed, inserted) in edits {
                let start = place.index(text.len() + 1);
                text.splice(start..text.len().min(start + removed), inserted.bytes());
            }
            if let Ok(encoded) = encode(kind, &text) {
                let read = DynamicMessage::decode(kind.clone(), &*encoded).unwrap();
                let again = encode(kind, json(kind, &encoded).as_bytes()).unwrap();
                prop_assert_eq!(DynamicMessage::decode(kind.clone(), &*again).unwrap(), read);
            }
        }
    }
}
