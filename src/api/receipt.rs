//! Receipts: the identity of a delivery, as text for workers.

use std::fmt;

use quipu_engine::partition::DeliveryId;
use quipu_protocol::types::Id;
use uuid::Uuid;

/// A delivery of a record.
///
/// It names the topic and not its id, so that it stays valid when a standby takes over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receipt {
    pub group: Id,
    pub topic: String,
    pub partition: u32,
    pub id: DeliveryId,
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { group, topic, partition, id } = self;
        let DeliveryId { epoch, offset, delivery } = id;
        let group = group.uuid();
        // The topic comes last, because its name can contain dots.
        write!(f, "{group}.{partition}.{epoch}.{offset}.{delivery}.{topic}")
    }
}

impl Receipt {
    /// Decodes the text form. Returns `None` if the text is malformed.
    ///
    /// A receipt has no signature, so a client can make one up.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(6, '.');
        let group = Uuid::try_parse(parts.next()?).ok()?.into();
        let partition = parts.next()?.parse().ok()?;
        let epoch: u64 = parts.next()?.parse().ok()?;
        let offset: u64 = parts.next()?.parse().ok()?;
        let delivery: u32 = parts.next()?.parse().ok()?;
        let topic = parts.next()?.to_owned();
        let id = DeliveryId { epoch, offset, delivery };
        Some(Self { group, topic, partition, id })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receipt_survives_its_text_form() {
        let id = DeliveryId { epoch: u64::MAX, offset: 7, delivery: 2 };
        let group = Uuid::from_u128(5).into();
        let topic = "a.b-c_d".to_owned();
        let receipt = Receipt { group, topic, partition: 3, id };
        let text = receipt.to_string();
        assert_eq!(Receipt::parse(&text), Some(receipt));
        let without_topic = text.rsplit_once(".a.b").unwrap().0;
        for other in ["", "x", without_topic, &text[1..], &text.replace(".7.", ".-7.")] {
            assert_eq!(Receipt::parse(other), None, "{other}");
        }
    }
}
