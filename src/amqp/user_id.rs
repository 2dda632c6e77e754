//! Signs the property `user_id`, which consumers trust to be the name of the publisher.
//!
//! The property is stored in a header that clients of other protocols can write, too. A check of
//! all produced records would slow down each producer, and would refuse workers that forward
//! records with their headers. So `basic.publish` signs the body and the properties, and a delivery
//! checks the signature. A node without TLS has no users, and does neither.
//!
//! The signature omits what dead-lettering changes: the exchange, the routing keys, the expiration
//! and the history of deaths. It therefore proves who wrote a message, but not where they sent it.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac;
use bytes::{Bytes, BytesMut};
use quipu_api::exchange::message::{CC, Message, SIGNATURE, Value, signature_of};
use quipu_protocol::proto::v1::{Header, LogRecord};

use super::client::Client;

/// The beginning of all signed bytes, so that no signature for another purpose is valid here.
const LABEL: &[u8; 32] = b"quipu: body and AMQP properties\0";

/// Returns the header with the signature for a message that has a `user_id`. The caller must have
/// compared that property with the name of the client.
pub(super) fn sign(client: &Client, message: &Message) -> Option<Header> {
    let keys = client.gate().user_id_keys()?;
    let content = signed_content(message)?;
    // While TLS is optional, a client that has not logged in can claim any name.
    client.caller().user()?;
    let signature = hmac::sign(&keys[0], &content);
    let value = Some(Bytes::copy_from_slice(signature.as_ref()));
    Some(Header { name: SIGNATURE.to_owned(), value })
}

/// Like [`Message::of`], but leaves out a `user_id` that no node has signed.
pub(super) fn checked_message(client: &Client, record: LogRecord, queue: &str) -> Message {
    let signature = signature_of(&record).unwrap_or_default();
    let mut message = Message::of(record, queue);
    let Some(keys) = client.gate().user_id_keys() else { return message };
    let Some(content) = signed_content(&message) else { return message };
    if keys.iter().any(|key| hmac::verify(key, &content, signature.value()).is_ok()) {
        return message;
    }
    message.properties.user_id = None;
    if let Some(count) = client.server.user_id_log.count() {
        tracing::warn!(
            ?queue,
            count,
            "delivering messages without their user_id, because they were changed after they were \
             published, or were not signed with this cluster's key"
        );
    }
    message
}

/// Returns the bytes that a signature covers, or `None` for a message without `user_id`.
fn signed_content(message: &Message) -> Option<BytesMut> {
    message.properties.user_id.as_ref()?;
    let mut properties = message.properties.clone();
    properties.expiration = None;
    let headers = &mut properties.headers.get_or_insert_default().0;
    headers.retain(|(name, _)| !is_changed_by_dead_lettering(name));
    for (_, value) in headers.iter_mut() {
        // The client libraries and the command line forward a missing value as an empty one.
        if value.as_text() == Some("") {
            *value = Value::VOID;
        }
    }
    // A record stores the text headers apart from the others, which changes their order.
    // Repeated names keep their order, because it decides which value a consumer sees.
    headers.sort_by(|(a, _), (b, _)| a.cmp(b));

    let mut content = BytesMut::from(&LABEL[..]);
    content.extend_from_slice(digest(&SHA256, &message.body).as_ref());
    properties.put(&mut content);
    Some(content)
}

fn is_changed_by_dead_lettering(header: &str) -> bool {
    let of_death = header.strip_prefix("x-first-death-").or(header.strip_prefix("x-last-death-"));
    matches!(header, CC | "x-death") || matches!(of_death, Some("queue" | "reason" | "exchange"))
}
