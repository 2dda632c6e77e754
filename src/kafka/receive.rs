//! Receives requests. Their memory grows as they arrive: a client that announces a large request
//! takes nothing from others until it sends it.

use std::io;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use quipu_protocol::proto::stream::Share;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::timeout;

/// Memory that is reserved for a request before it arrives.
const FIRST_BYTES: usize = 4 << 10;
/// Time in which a client must double what it has sent of a request.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Receives a request of `len` bytes. `share` counts its memory, and `check` gets its first bytes.
/// A client that has sent `previous_len` bytes in its last request is granted twice that memory at
/// once, which spares a busy producer the copies of a growing buffer.
///
/// # Errors
/// The client is too slow, or `check` fails. The connection has to be closed.
pub(super) async fn receive(
    input: &mut (impl AsyncRead + Unpin),
    len: usize,
    previous_len: usize,
    share: &mut Share,
    check: impl Fn(&[u8]) -> io::Result<()>,
) -> io::Result<Bytes> {
    let mut request = BytesMut::new();
    receive_part(input, &mut request, len.min(FIRST_BYTES)).await?;
    check(&request)?;
    while request.len() < len {
        let end = len.min(2 * request.len().max(previous_len));
        share.set_roughly(end);
        receive_part(input, &mut request, end).await?;
    }
    Ok(request.freeze())
}

/// Receives bytes until the request has `end` of them.
async fn receive_part(
    input: &mut (impl AsyncRead + Unpin),
    request: &mut BytesMut,
    end: usize,
) -> io::Result<()> {
    let missing = end - request.len();
    request.reserve(missing);
    let mut part = request.limit(missing);
    let receive = async {
        while part.has_remaining_mut() {
            if input.read_buf(&mut part).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
            }
        }
        Ok(())
    };
    timeout(STALL_MAX, receive).await?
}

#[cfg(test)]
mod tests {
    use futures_util::future::FutureExt as _;
    use quipu_protocol::proto::stream::ClientMemory;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    const LEN: usize = 8 << 20;

    #[tokio::test]
    async fn a_large_request_takes_memory_as_it_arrives() {
        let memory = ClientMemory::new(2 * LEN);
        let mut share = memory.open(Default::default(), true).share();
        let (mut client, mut server) = tokio::io::duplex(LEN);
        let mut receiving = Box::pin(receive(&mut server, LEN, 0, &mut share, |_| Ok(())));
        client.write_all(&[0; FIRST_BYTES]).await.unwrap();
        assert!((&mut receiving).now_or_never().is_none());
        assert_eq!(memory.used_bytes().0, 0, "the client has only announced the rest");
        client.write_all(&vec![0; LEN - FIRST_BYTES]).await.unwrap();
        assert_eq!(receiving.await.unwrap().len(), LEN);
        assert_eq!(memory.used_bytes().0, LEN as u64);
        drop(share);
        assert_eq!(memory.used_bytes().0, 0);
    }
}
