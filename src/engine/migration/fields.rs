//! Edits an encoded protobuf message without its schema.
//!
//! Earlier messages have fields that today's types lack, or use a number for something else. Edits
//! keep the order of the fields, so that the result passes the strict decoding of replicated state.

use prost::Message;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};
use quipu_protocol::proto::replicated;

use super::Refusal;

/// The fields of a message, in their stored order.
#[derive(Debug, Default)]
pub(super) struct Fields(Vec<Field>);

#[derive(Debug)]
struct Field {
    tag: u32,
    wire_type: WireType,
    /// Without the length of a length-delimited field.
    value: Vec<u8>,
}

impl Fields {
    pub(super) fn parse(mut bytes: &[u8]) -> Result<Self, Refusal> {
        let mut fields = Vec::new();
        while !bytes.is_empty() {
            let (tag, wire_type) = decode_key(&mut bytes)?;
            let rest = bytes;
            skip_field(wire_type, tag, &mut bytes, DecodeContext::default())?;
            let mut value = &rest[..rest.len() - bytes.len()];
            if wire_type == WireType::LengthDelimited {
                decode_varint(&mut value)?;
            }
            fields.push(Field { tag, wire_type, value: value.to_vec() });
        }
        Ok(Self(fields))
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for Field { tag, wire_type, value } in &self.0 {
            encode_key(*tag, *wire_type, &mut bytes);
            if *wire_type == WireType::LengthDelimited {
                encode_varint(value.len() as u64, &mut bytes);
            }
            bytes.extend_from_slice(value);
        }
        bytes
    }

    /// Decodes the message as a type of today. Refuses any field that the type lacks.
    pub(super) fn finish<M: Message + Default>(&self) -> Result<M, Refusal> {
        replicated::decode(&self.to_vec()).map_err(|_| Refusal::Unknown)
    }

    /// Decodes the fields that a type has, and ignores the others.
    pub(super) fn view<M: Message + Default>(&self) -> Result<M, Refusal> {
        Ok(M::decode(self.to_vec().as_slice())?)
    }

    /// Returns the number of the first field, which is the kind of a command.
    pub(super) fn first_tag(&self) -> Option<u32> {
        self.0.first().map(|field| field.tag)
    }

    pub(super) fn has(&self, tag: u32) -> bool {
        self.0.iter().any(|field| field.tag == tag)
    }

    /// Returns the first value of a string, bytes or message field.
    pub(super) fn get(&self, tag: u32) -> Option<&[u8]> {
        let is_it =
            |field: &&Field| field.tag == tag && field.wire_type == WireType::LengthDelimited;
        self.0.iter().find(is_it).map(|field| field.value.as_slice())
    }

    /// Removes a field, and returns its values.
    pub(super) fn take(&mut self, tag: u32) -> Vec<Vec<u8>> {
        self.0.extract_if(.., |field| field.tag == tag).map(|field| field.value).collect()
    }

    /// Removes a field. Returns true if it was set, as a boolean is only if it is true.
    pub(super) fn remove(&mut self, tag: u32) -> bool {
        !self.take(tag).is_empty()
    }

    /// Adds a value to a string, bytes or message field.
    pub(super) fn add(&mut self, tag: u32, value: Vec<u8>) {
        let place = self.0.partition_point(|field| field.tag <= tag);
        self.0.insert(place, Field { tag, wire_type: WireType::LengthDelimited, value });
    }

    /// Changes each message that the field numbers in `path` lead to.
    pub(super) fn edit(
        &mut self,
        path: &[u32],
        change: &mut dyn FnMut(&mut Self) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let Some((tag, rest)) = path.split_first() else { return change(self) };
        for field in self.0.iter_mut().filter(|field| field.tag == *tag) {
            let mut inner = Self::parse(&field.value)?;
            inner.edit(rest, change)?;
            field.value = inner.to_vec();
        }
        Ok(())
    }

    /// Removes a field from each message at `path`. Returns true if any of them had it.
    pub(super) fn remove_at(&mut self, path: &[u32], tag: u32) -> Result<bool, Refusal> {
        let mut was_set = false;
        self.edit(path, &mut |message| {
            was_set |= message.remove(tag);
            Ok(())
        })?;
        Ok(was_set)
    }
}

impl From<prost::DecodeError> for Refusal {
    fn from(_: prost::DecodeError) -> Self {
        Self::Unknown
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn edits_reach_nested_messages_and_keep_the_order_of_the_fields() {
        // 1: { 2: true, 3: "a" }, 4: 300
        let mut fields = Fields::parse(&[10, 5, 16, 1, 26, 1, b'a', 32, 0xac, 2]).unwrap();
        assert_eq!(fields.remove_at(&[1], 2), Ok(true));
        assert_eq!(fields.remove_at(&[1], 2), Ok(false));
        fields.add(2, b"b".to_vec());
        assert_eq!(fields.to_vec(), [10, 3, 26, 1, b'a', 18, 1, b'b', 32, 0xac, 2]);
        assert_eq!(Fields::parse(&[10, 5, 16]).unwrap_err(), Refusal::Unknown);
    }

    proptest! {
        #[test]
        fn any_bytes_are_refused_or_keep_their_fields(bytes: Vec<u8>) {
            if let Ok(fields) = Fields::parse(&bytes) {
                let encoded = fields.to_vec();
                prop_assert_eq!(Fields::parse(&encoded).unwrap().to_vec(), encoded);
            }
        }
    }
}
