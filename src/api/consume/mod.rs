//! Consume: streams records of many partitions to members of consumer groups and to clients that
//! name the partitions.
//!
//! | file | purpose |
//! |---|---|
//! | `stream` | moves messages between the client, the fetcher and the member |
//! | `multi_fetch` | reads partitions in turn |
//! | `unsent` | the batches that were read and not sent yet |
//! | `assign` | resolves the partitions that a client names |
//! | `join` | adds a member to its group |
//! | `member` | the assignments and commits of a member |
//! | `assignments` | the state of the assignments; pure |
//! | `pace` | limits the uncommitted records of a member without credit; pure |
//! | `fence` | fences the former owner of a partition |
//!
//! # How a partition moves to another member
//! 1. The metadata names the next member.
//! 2. The stream of the present member sends no more records, and releases the partition as soon as
//!    the member has committed what it was sent, or after a time limit.
//! 3. The metadata assigns the partition to the next member, in a later generation.
//! 4. The stream of that member appends a fence to the partition's log, reads the committed offset,
//!    and then sends records. The fence rejects later commits of the former member.

mod assign;
mod assignments;
mod fence;
mod join;
mod member;
mod multi_fetch;
mod pace;
mod stream;
mod unsent;

use std::time::Duration;

use futures_util::stream::{StreamExt as _, TryStreamExt as _};
use quipu_protocol::proto::v1::consume_request::Message;
use quipu_protocol::proto::v1::{ConsumeRequest, ConsumeResponse};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tracing::Instrument as _;

use self::stream::Stream;
use super::context::Context;
use super::error::Error;
use super::lifetime::{Messages, StreamContext, error_of};
use crate::peer::CallSource;

/// Maximum number of responses that wait for the connection.
const RESPONSES_MAX: usize = 2;
/// Time limit for the first message of a stream.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Bounds for the credit of a client, in bytes.
const CREDIT_BYTES_MIN: u32 = 64 << 10;
const CREDIT_BYTES_MAX: u32 = 64 << 20;

/// Serves a Consume call.
pub async fn consume(
    context: Context,
    requests: Messages<ConsumeRequest>,
    stream: StreamContext,
) -> Result<Messages<ConsumeResponse>, Error> {
    let (responses, queue) = mpsc::channel(RESPONSES_MAX);
    let work = async move {
        run(Stream::new(&context, requests, responses, &stream), stream.source).await
    };
    // The error needs no space in the queue, so a client that has stopped reading still gets it.
    let error = error_of(tokio::spawn(work.in_current_span()));
    Ok(ReceiverStream::new(queue).chain(error).boxed())
}

/// Waits for the first message of a stream, and then serves the stream until its end: for a member
/// of a group after `join`, or for the partitions that the client names after `assign`.
async fn run(mut stream: Stream, origin: CallSource) -> Result<(), Error> {
    let expected =
        || Error::field("message", "`join` or `assign`, within 5 s after the stream began");
    let first = timeout(FIRST_MESSAGE_TIMEOUT, stream.requests.try_next())
        .await
        .map_err(|_| expected())??
        .and_then(|request| request.message);
    match first {
        Some(Message::Join(join)) => stream.run_member(join, origin).await,
        Some(Message::Assign(assign)) => stream.run_assigned(assign, origin).await,
        Some(_) | None => Err(expected()),
    }
}

/// Returns the credit of a stream: the client's value, or no limit.
fn credit(bytes: u32) -> Result<i64, Error> {
    match bytes {
        0 => Ok(i64::MAX),
        CREDIT_BYTES_MIN..=CREDIT_BYTES_MAX => Ok(bytes.into()),
        _ => {
            let expected = format!("0, or {CREDIT_BYTES_MIN} to {CREDIT_BYTES_MAX}");
            Err(Error::field("credit_bytes", expected))
        }
    }
}
