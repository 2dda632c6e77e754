//! Streams of messages whose payloads are not copied.
//!
//! A codec of `tonic` writes each message into one buffer, and collects received bytes in another.
//! So each payload is copied once more on either side, into new memory. Between three nodes and
//! their clients, that was an eighth of the processor time. Here, large payloads are written to the
//! socket directly ([`OutgoingStream`]), and received as slices of the connection's read buffer
//! ([`BytesList`]). The encoding on the wire is the same.
//!
//! The types of connections and statuses are those of `tonic`.

mod call;
mod codec;
mod encode;
mod memory;

pub use self::call::{call, call_encoded, call_once, requests, response};
pub use self::codec::{
    BytesList, BytesListBuilder, DecodeMessage, EncodeMessage, OutgoingStream, SmallMessage,
};
pub use self::memory::{Client, ClientMemory, Share};
