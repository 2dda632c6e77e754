//! Messages of the API as JSON, in the form of the HTTP API. Only keys and values of records
//! differ: they are text, as in the output of `quipu consume`.

use prost::{Message, Name};
use quipu_protocol::proto::{DESCRIPTORS, json};
use serde::{Serialize, Serializer};

/// A message that is printed as JSON.
#[derive(Debug)]
pub(super) struct ApiMessage {
    text: Vec<u8>,
}

impl ApiMessage {
    pub(super) fn of<M: Message + Name>(message: &M) -> Self {
        let kind = DESCRIPTORS
            .get_message_by_name(&M::full_name())
            .expect("all messages are in the files");
        let mut text = Vec::new();
        json::decode(&kind, &message.encode_to_vec(), json::BytesForm::TextOrHex, &mut text);
        Self { text }
    }

    pub(super) fn all<M: Message + Name>(messages: &[M]) -> Vec<Self> {
        messages.iter().map(Self::of).collect()
    }
}

impl Serialize for ApiMessage {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serde_transcode::transcode(
            &mut serde_json::Deserializer::from_slice(&self.text),
            serializer,
        )
    }
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::v1::{MirrorState, MirroredPartition, Topic};

    use super::*;

    #[test]
    fn messages_have_the_names_of_their_files() {
        let config = ["d", "b", "e", "a", "c"].map(|key| (key.to_owned(), String::new()));
        let topic = Topic { name: "orders".to_owned(), config: config.into(), ..Topic::default() };
        let json = serde_json::to_string(&ApiMessage::of(&topic)).unwrap();
        let expected = concat!(
            r#"{"name":"orders","id":"","#,
            r#""config":{"a":"","b":"","c":"","d":"","e":""},"partitions":[],"link":"","#,
            r#""received_bytes":0,"stored_bytes":0}"#
        );
        assert_eq!(json, expected);
        let copy =
            MirroredPartition { state: MirrorState::TargetFull.into(), ..Default::default() };
        let json = serde_json::to_value(ApiMessage::of(&copy)).unwrap();
        assert_eq!(
            (&json["state"], &json["last_contact_ms"]),
            (&"MIRROR_STATE_TARGET_FULL".into(), &().into())
        );
    }
}
