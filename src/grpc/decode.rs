//! Decodes requests with a limit on the memory of the result.
//!
//! The size of a request does not limit that memory: an empty item of a list has two bytes on the
//! wire, and can need hundreds as a struct. So the node first walks through the encoded request and
//! adds up what its items will need.

use std::sync::LazyLock;

use bytes::Buf as _;
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use quipu_api::Error;
use quipu_api::write::produce_stream::StreamRequest;
use quipu_protocol::proto::Method;
use quipu_protocol::proto::stream::{BytesList, DecodeMessage};
use tonic::Status;

/// Maximum memory for the items of one request, in bytes. It allows about 200,000 partitions, for
/// example.
const ITEM_BYTES_MAX: usize = 24 << 20;
/// The memory of a decoded field, without its content: the size of a `String` or a `Vec`.
const FIELD_BYTES: usize = 24;
/// A batch stays encoded: see [`quipu_protocol::proto`].
const BATCH: &str = "quipu.v1.RecordBatch";

/// The request of each call, by the number of the call. `None` if it has no list, or does not come
/// from a client.
static WITH_LISTS: LazyLock<Vec<Option<MessageDescriptor>>> = LazyLock::new(|| {
    Method::ALL
        .iter()
        .map(|method| {
            if !method.is_public() {
                return None;
            }
            let request = method.descriptor().input();
            if has_list(&request) { Some(request) } else { None }
        })
        .collect()
});

/// A request of a produce stream. One with too many items is refused like one with too many bytes.
pub(super) struct BoundedProduce(pub(super) StreamRequest);

impl DecodeMessage for BoundedProduce {
    const HEAD_BYTES: usize = StreamRequest::HEAD_BYTES;

    fn take(mut message: BytesList) -> Result<Self, DecodeError> {
        let len = message.remaining();
        // A small request cannot have that many items, so it is spared the walk.
        if len > ITEM_BYTES_MAX / (4 * FIELD_BYTES)
            && item_bytes(Method::ProduceStream, &message).is_err()
        {
            let head = message.copy_to_bytes(Self::HEAD_BYTES);
            return Ok(Self::too_large(&head, len).expect("a produce stream answers each request"));
        }
        DecodeMessage::take(message).map(Self)
    }

    fn too_large(head: &[u8], len: usize) -> Option<Self> {
        StreamRequest::too_large(head, len).map(Self)
    }
}

/// Decodes a request. Unlike an invalid response, an invalid request is the mistake of the client.
pub(super) fn decode<Q: DecodeMessage>(message: BytesList) -> Result<Q, Status> {
    message.decode().map_err(|error| Status::invalid_argument(error.message()))
}

/// Returns about the number of bytes that the items of a request need after [`decode`].
///
/// # Errors
/// The request has too many items.
pub(super) fn item_bytes(method: Method, message: &BytesList) -> Result<usize, Error> {
    let Some(kind) = &WITH_LISTS[method as usize] else { return Ok(0) };
    let mut bytes = 0;
    // The walk ends early in an invalid message. The decoder fails at the same place, and says why.
    let _ = add_items(kind, &mut message.clone(), 0, &mut bytes);
    if bytes > ITEM_BYTES_MAX {
        return Err(Error::field("the request", "a message with fewer items in its lists"));
    }
    Ok(bytes)
}

/// Adds the items of a message to `bytes`. The message ends where `rest` has `end` bytes left.
fn add_items(
    kind: &MessageDescriptor,
    rest: &mut BytesList,
    end: usize,
    bytes: &mut usize,
) -> Option<()> {
    while rest.remaining() > end && *bytes <= ITEM_BYTES_MAX {
        let (number, wire_type) = decode_key(rest).ok()?;
        *bytes += FIELD_BYTES;
        // Only a length-delimited field can contain a message or a packed list.
        let (WireType::LengthDelimited, Some(field)) = (wire_type, kind.get_field(number)) else {
            skip_field(wire_type, number, rest, DecodeContext::default()).ok()?;
            continue;
        };
        let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
        let after = rest.remaining().checked_sub(length)?;
        if let Some(inner) = decoded_message(&field) {
            *bytes += inner.fields().len() * FIELD_BYTES;
            add_items(&inner, rest, after, bytes)?;
            continue;
        }
        if field.is_packed() {
            // Each byte can be a number.
            *bytes += length * size_of::<u64>();
        }
        rest.advance(length);
    }
    Some(())
}

/// Returns the message of a field, if the decoder creates a struct for it.
fn decoded_message(field: &FieldDescriptor) -> Option<MessageDescriptor> {
    match field.kind() {
        Kind::Message(kind) if kind.full_name() != BATCH => Some(kind),
        _ => None,
    }
}

fn has_list(kind: &MessageDescriptor) -> bool {
    kind.fields().any(|field| {
        field.is_list() || field.is_map() || decoded_message(&field).is_some_and(|m| has_list(&m))
    })
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::v1::{Position, ProduceRequest, ProduceStreamRequest, WriteRequest};

    use super::*;

    fn of_write(records: Vec<ProduceRequest>) -> Result<usize, Error> {
        let request = WriteRequest { records, ..WriteRequest::default() };
        item_bytes(Method::Write, &BytesList::encode(request, None))
    }

    #[test]
    fn a_produce_stream_does_not_decode_a_huge_position() {
        let position = Position {
            offsets: (0..300_000).map(|partition| (partition, 1)).collect(),
            ..Default::default()
        };
        let produce =
            Some(ProduceRequest { unchanged_since: Some(position), ..Default::default() });
        let request =
            BytesList::encode(ProduceStreamRequest { produce, ..Default::default() }, None);
        assert!(matches!(request.decode(), Ok(BoundedProduce(StreamRequest::Rejected { .. }))));
    }

    #[test]
    fn items_count_with_their_size_in_memory() {
        let bytes = of_write(vec![ProduceRequest::default(); 1_000]).unwrap();
        assert!(bytes >= 1_000 * size_of::<ProduceRequest>(), "{bytes}");
        of_write(vec![ProduceRequest::default(); 1_000_000]).unwrap_err();
    }

    #[test]
    fn the_records_of_a_batch_do_not_count() {
        let batch = b"\x0a\x00".repeat(1_000_000).into();
        assert!(
            of_write(vec![ProduceRequest { batch, ..ProduceRequest::default() }]).unwrap() < 1_000
        );
    }
}
