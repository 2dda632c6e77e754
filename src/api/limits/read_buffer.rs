//! Limits the memory of records that clients have not read yet.
//!
//! Most records are sent from the page cache. Decompressed records and records from other nodes
//! need memory of their own until the client has read them. Their bytes are counted here. They get
//! half of the memory for clients, see [`crate::limits::Limits::client_memory_bytes`].
//!
//! * If the buffer is full, calls wait before they get further records.
//! * Then the node also closes the connection whose records have waited longest, if that is more
//!   than [`UNREAD_MAX`]. The end of the call would not free the memory: the HTTP library keeps
//!   what it has got until the client reads it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// Time for which a client may leave records unread if other clients need the memory.
const UNREAD_MAX: Duration = Duration::from_secs(10);
/// Interval at which a waiting call looks for such clients.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Closes the connection of a client.
pub type Disconnect = CancellationToken;

/// The memory for records that clients have not read yet.
#[derive(Debug, Clone)]
pub struct ReadBuffer {
    free: Arc<Semaphore>,
    bytes_max: u32,
    unread: Arc<Mutex<Unread>>,
}

/// The records that were handed to connections, the oldest first.
#[derive(Debug, Default)]
struct Unread {
    next_number: u64,
    by_number: BTreeMap<u64, (Instant, Disconnect)>,
}

/// A part of the buffer.
#[derive(Debug)]
pub struct Space {
    permit: OwnedSemaphorePermit,
    unread: Arc<Mutex<Unread>>,
}

/// A part of the buffer with records. Freed when the last of them was sent or dropped.
struct Held {
    number: u64,
    space: Space,
}

/// Bytes in the buffer.
struct HeldBytes {
    bytes: Bytes,
    _held: Arc<Held>,
}

impl ReadBuffer {
    /// Creates a buffer for up to `bytes_max` bytes.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
        let free = Arc::new(Semaphore::new(bytes_max as usize));
        Self { free, bytes_max, unread: Arc::default() }
    }

    /// Returns the number of bytes in use, and their maximum.
    pub fn used_bytes(&self) -> (u64, u64) {
        let max = u64::from(self.bytes_max);
        (max - self.free.available_permits() as u64, max)
    }

    /// Waits until `bytes` bytes are free, at most the whole buffer, and reserves them.
    ///
    /// Cancel safe: nothing is reserved then.
    pub async fn reserve(&self, bytes: usize) -> Space {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.bytes_max);
        let mut reserved = std::pin::pin!(self.free.clone().acquire_many_owned(bytes));
        loop {
            if let Ok(permit) = timeout(CHECK_INTERVAL, &mut reserved).await {
                let permit = permit.expect("the semaphore is never closed");
                return Space { permit, unread: self.unread.clone() };
            }
            self.disconnect_slowest();
        }
    }

    /// Reserves `bytes` bytes if they are free now.
    pub fn try_reserve(&self, bytes: usize) -> Option<Space> {
        let bytes = u32::try_from(bytes).ok()?;
        let permit = self.free.clone().try_acquire_many_owned(bytes).ok()?;
        Some(Space { permit, unread: self.unread.clone() })
    }

    fn disconnect_slowest(&self) {
        let unread = lock(&self.unread);
        let mut open = unread.by_number.values().filter(|(_, client)| !client.is_cancelled());
        if let Some((since, client)) = open.next().filter(|(since, _)| since.elapsed() > UNREAD_MAX)
        {
            let seconds = since.elapsed().as_secs();
            tracing::warn!(seconds, "closing the connection of a client that does not read");
            client.cancel();
        }
    }
}

impl Space {
    /// Separates up to `bytes` bytes from this part.
    pub fn split(&mut self, bytes: usize) -> Self {
        let bytes = bytes.min(self.permit.num_permits());
        let permit = self.permit.split(bytes).expect("the number is at most that of the permit");
        Self { permit, unread: self.unread.clone() }
    }

    /// Keeps this part until the client has read `records`, or its connection has ended.
    pub fn hold<'a>(self, records: impl IntoIterator<Item = &'a mut Bytes>, client: &Disconnect) {
        let mut unread = lock(&self.unread);
        let number = unread.next_number;
        unread.next_number += 1;
        unread.by_number.insert(number, (Instant::now(), client.clone()));
        drop(unread);
        let held = Arc::new(Held { number, space: self });
        for bytes in records {
            let _held = held.clone();
            *bytes = Bytes::from_owner(HeldBytes { bytes: std::mem::take(bytes), _held });
        }
    }
}

impl AsRef<[u8]> for HeldBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        lock(&self.space.unread).by_number.remove(&self.number);
    }
}

fn lock(unread: &Mutex<Unread>) -> MutexGuard<'_, Unread> {
    unread.lock().expect("no thread panics with the lock")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_space_is_free_after_the_last_record_was_sent() {
        let buffer = ReadBuffer::new(100);
        let mut space = buffer.reserve(80).await;
        let mut records = [Bytes::from_static(b"one"), Bytes::from_static(b"two")];
        space.split(50).hold(&mut records, &Disconnect::new());
        drop(space);
        assert_eq!(records.concat(), b"onetwo");
        let [one, two] = records;
        drop(one);
        assert_eq!(buffer.used_bytes(), (50, 100));
        drop(two);
        assert_eq!(buffer.used_bytes(), (0, 100));
        assert!(lock(&buffer.unread).by_number.is_empty());
        assert_eq!(buffer.reserve(1_000).await.permit.num_permits(), 100);
    }

    #[tokio::test]
    async fn a_full_buffer_closes_the_connection_that_has_not_read_for_longest() {
        let buffer = ReadBuffer::new(100);
        let clients = [Disconnect::new(), Disconnect::new(), Disconnect::new()];
        let mut records = vec![Bytes::from_static(b"records"); 3];
        for ((client, bytes), seconds) in clients.iter().zip(&mut records).zip([12, 11, 1]) {
            buffer.reserve(30).await.hold([bytes], client);
            let mut unread = lock(&buffer.unread);
            let (since, _) = unread.by_number.values_mut().last().unwrap();
            *since = since.checked_sub(Duration::from_secs(seconds)).unwrap();
        }
        let waiting = buffer.clone();
        let waiting = tokio::spawn(async move { drop(waiting.reserve(30).await) });
        clients[0].cancelled().await;
        records.remove(0);
        waiting.await.unwrap();
        assert!(!clients[1].is_cancelled(), "one was enough");
        buffer.disconnect_slowest();
        buffer.disconnect_slowest();
        assert!(clients[1].is_cancelled() && !clients[2].is_cancelled());
    }
}
