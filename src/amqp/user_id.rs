//! Signs the property `user_id`, which consumers trust to be the name of the publisher.
//!
//! The property is stored in a header that clients of other protocols can write, too. A check of
//! all produced records would slow down each producer, and would refuse workers that forward
//! records with their headers. So `basic.publish` signs the name and the body, and a delivery
//! checks the signature. A node without TLS has no users, and does neither.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac;
use bytes::Bytes;
use quipu_api::exchange::message::{Message, SIGNATURE, signature_of};
use quipu_protocol::proto::v1::{Header, LogRecord};

use super::client::Client;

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
            "delivering messages without their user_id, which this cluster's key has not signed"
        );
    }
    message
}

/// Returns the bytes that a signature covers, or `None` for a message without `user_id`. The hash
/// has a fixed length, so no part of a body can pass as a part of a name.
fn signed_content(message: &Message) -> Option<Vec<u8>> {
    let user_id = message.properties.user_id.as_ref()?;
    let mut content = digest(&SHA256, &message.body).as_ref().to_vec();
    content.extend_from_slice(user_id.bytes());
    Some(content)
}
