//! Messages of the API as JSON. The `.proto` files describe the fields.
//!
//! A field that is not set is null. Values of enums have no prefix: `ACTIVE`, not `NODE_STATE_ACTIVE`.

use std::collections::BTreeMap;

use prost::{Message, Name};
use prost_reflect::{DynamicMessage, Kind, ReflectMessage as _, Value};
use quipu_protocol::batch::HexOrText;
use quipu_protocol::proto::DESCRIPTORS;
use serde::{Serialize, Serializer};

/// A message that is printed as JSON.
#[derive(Debug)]
pub(super) struct ApiMessage(DynamicMessage);

impl ApiMessage {
    pub(super) fn of<M: Message + Name>(message: &M) -> Self {
        let kind = DESCRIPTORS
            .get_message_by_name(&M::full_name())
            .expect("all messages are in the files");
        let mut fields = DynamicMessage::new(kind);
        fields.transcode_from(message).expect("a message has the fields of its file");
        Self(fields)
    }

    pub(super) fn all<M: Message + Name>(messages: &[M]) -> Vec<Self> {
        messages.iter().map(Self::of).collect()
    }
}

impl Serialize for ApiMessage {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(message) = self;
        let kind = message.descriptor();
        serializer.collect_map(kind.fields().map(|field| {
            let is_set = !field.supports_presence() || message.has_field(&field);
            let value = is_set.then(|| Field(message.get_field(&field).into_owned(), field.kind()));
            (field.name().to_owned(), value)
        }))
    }
}

/// The value of a field, and its type.
struct Field(Value, Kind);

impl Serialize for Field {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(value, kind) = self;
        match value {
            Value::Bool(value) => serializer.serialize_bool(*value),
            Value::I32(value) => serializer.serialize_i32(*value),
            Value::I64(value) => serializer.serialize_i64(*value),
            Value::U32(value) => serializer.serialize_u32(*value),
            Value::U64(value) => serializer.serialize_u64(*value),
            Value::F32(value) => serializer.serialize_f32(*value),
            Value::F64(value) => serializer.serialize_f64(*value),
            Value::String(value) => serializer.serialize_str(value),
            Value::Bytes(value) => HexOrText(value).serialize(serializer),
            Value::EnumNumber(number) => serializer.serialize_str(&enum_name(kind, *number)),
            Value::Message(message) => ApiMessage(message.clone()).serialize(serializer),
            Value::List(values) => {
                let fields = values.iter().map(|value| Self(value.clone(), kind.clone()));
                serializer.collect_seq(fields)
            }
            // All maps of the API are from text to text.
            Value::Map(entries) => {
                let texts = entries.iter().filter_map(|(k, v)| Some((k.as_str()?, v.as_str()?)));
                texts.collect::<BTreeMap<_, _>>().serialize(serializer)
            }
        }
    }
}

fn enum_name(kind: &Kind, number: i32) -> String {
    let value =
        kind.as_enum().and_then(|kind| Some((kind.get_value(number)?, kind.default_value())));
    // A newer server has sent a value without a name.
    let Some((value, unspecified)) = value else { return number.to_string() };
    let prefix = unspecified.name().strip_suffix("UNSPECIFIED").unwrap_or_default();
    value.name().strip_prefix(prefix).unwrap_or(value.name()).to_owned()
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::v1::{MirrorState, MirroredPartition, Topic};

    use super::*;

    #[test]
    fn messages_have_the_names_of_their_files() {
        let config =
            [("b", "2"), ("a", "1")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        let topic = Topic { name: "orders".to_owned(), config: config.into(), ..Topic::default() };
        let json = serde_json::to_string(&ApiMessage::of(&topic)).unwrap();
        let expected =
            r#"{"name":"orders","id":"","config":{"a":"1","b":"2"},"partitions":[],"owner":null}"#;
        assert_eq!(json, expected);
        let copy =
            MirroredPartition { state: MirrorState::TargetFull.into(), ..Default::default() };
        let json = serde_json::to_value(ApiMessage::of(&copy)).unwrap();
        assert_eq!((&json["state"], &json["last_contact_ms"]), (&"TARGET_FULL".into(), &().into()));
    }
}
