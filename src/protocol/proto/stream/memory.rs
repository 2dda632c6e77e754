//! Limits the memory that a server holds for its clients.
//!
//! Each connection has an account, the [`Client`]. Everything that holds bytes for a client has a
//! [`Share`] of its account: requests that arrive or are in work, and responses that the client has
//! not read yet.
//!
//! * **Nothing waits for this memory.** So clients that take it do not hold up others.
//! * **If all shares need more than the budget, connections end until the rest fits**, first the
//!   ones with the most memory for the longest time. A busy client gives its memory back, and a
//!   client that stops in the middle does not.
//! * **A client that has not shown a valid token gets [`UNKNOWN_BYTES_MAX`] bytes.** Then the node
//!   reads nothing more from it until it has less.
//! * **A decoded request is charged for the memory of its items**, so that a request with many
//!   empty items cannot bypass the budget.

use std::cmp::Reverse;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use tokio_util::sync::CancellationToken;

/// Maximum number of bytes for a client without a valid token.
const UNKNOWN_BYTES_MAX: usize = 64 << 10;
/// Maximum number of bytes for one client: more than the largest request and what HTTP/2 lets a
/// client send ahead.
const CLIENT_BYTES_MAX: usize = 128 << 20;
/// Change of an account after which the budget counts it again. So small requests do not touch the
/// budget.
const COUNTED_STEP: usize = 64 << 10;
/// Interval at which the budget notes what clients hold, while more than half of it is in use.
const NOTE_INTERVAL: Duration = Duration::from_secs(3);
/// Minimum time between two searches for connections to close. It lets closed ones free their
/// memory.
const SEARCH_INTERVAL: Duration = Duration::from_millis(10);

/// The memory for all clients of a node. Clones share it.
#[derive(Debug, Clone)]
pub struct ClientMemory(Arc<Budget>);

#[derive(Debug)]
struct Budget {
    bytes_max: usize,
    /// Maximum number of bytes for one client.
    client_bytes_max: usize,
    /// The sum of [`Account::counted`]. Threads change it after their account, so it can be
    /// negative for a moment.
    used: AtomicIsize,
    clients: Mutex<Clients>,
}

#[derive(Debug)]
struct Clients {
    accounts: Vec<Weak<Account>>,
    noted_at: Instant,
    searched_at: Instant,
}

/// The account of a connection. Clones share it.
#[derive(Debug, Clone)]
pub struct Client(Arc<Account>);

#[derive(Debug)]
struct Account {
    budget: Arc<Budget>,
    disconnect: CancellationToken,
    is_known: AtomicBool,
    /// The bytes of all shares.
    held: AtomicUsize,
    /// The part of `held` that the budget has counted.
    counted: AtomicUsize,
    /// All bytes that were ever given back.
    returned: AtomicU64,
    /// All bytes that were ever taken, as of the last note and the one before.
    noted: [AtomicU64; 2],
    /// Wakes the reader of an unknown client's connection.
    reader: AtomicWaker,
}

/// Bytes that something holds for a client. Given back when it is dropped.
#[derive(Debug)]
pub struct Share {
    client: Client,
    bytes: usize,
    /// The part of `bytes` that the account has counted.
    counted: usize,
}

/// Bytes with their share.
struct Held {
    bytes: Bytes,
    _share: Share,
}

impl ClientMemory {
    /// Creates a budget of `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self::with_limits(bytes_max, bytes_max.min(CLIENT_BYTES_MAX))
    }

    /// Creates a budget without a limit.
    pub fn unlimited() -> Self {
        Self::with_limits(usize::MAX, usize::MAX)
    }

    fn with_limits(bytes_max: usize, client_bytes_max: usize) -> Self {
        let now = Instant::now();
        let clients = Clients { accounts: Vec::new(), noted_at: now, searched_at: now };
        let used = AtomicIsize::new(0);
        Self(Arc::new(Budget { bytes_max, client_bytes_max, used, clients: Mutex::new(clients) }))
    }

    /// Opens the account of a connection. The connection has to end when `disconnect` is cancelled.
    /// `is_known` is true if clients need no token.
    pub fn open(&self, disconnect: CancellationToken, is_known: bool) -> Client {
        let account = Arc::new(Account {
            budget: self.0.clone(),
            disconnect,
            is_known: AtomicBool::new(is_known),
            held: AtomicUsize::new(0),
            counted: AtomicUsize::new(0),
            returned: AtomicU64::new(0),
            noted: Default::default(),
            reader: AtomicWaker::new(),
        });
        let mut clients = lock(&self.0.clients);
        if clients.accounts.len() == clients.accounts.capacity() {
            clients.accounts.retain(|account| account.strong_count() > 0);
        }
        clients.accounts.push(Arc::downgrade(&account));
        Client(account)
    }

    /// Returns the number of bytes in use, and their maximum.
    pub fn used_bytes(&self) -> (u64, u64) {
        (self.0.used() as u64, self.0.bytes_max as u64)
    }
}

impl Budget {
    fn used(&self) -> usize {
        self.used.load(SeqCst).max(0).cast_unsigned()
    }

    /// Closes connections until the others fit into the budget. Notes what clients hold, so that a
    /// later search knows for how long.
    fn enforce(&self, used: usize) {
        // Another thread is doing it.
        let Ok(mut clients) = self.clients.try_lock() else { return };
        let interval = if used > self.bytes_max { SEARCH_INTERVAL } else { NOTE_INTERVAL };
        if clients.searched_at.elapsed() < interval {
            return;
        }
        clients.searched_at = Instant::now();
        // The memory of closed connections is free in a moment.
        let mut accounts: Vec<_> = clients
            .accounts
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|a| !a.disconnect.is_cancelled())
            .collect();
        let mut held: usize = accounts.iter().map(|account| account.held.load(SeqCst)).sum();
        if held > self.bytes_max {
            accounts.sort_by_cached_key(|account| Reverse(account.held_for_long()));
            for account in &accounts {
                held = held.saturating_sub(account.held.load(SeqCst));
                account.close("clients need more memory than there is");
                if held <= self.bytes_max {
                    break;
                }
            }
        }
        if clients.noted_at.elapsed() >= NOTE_INTERVAL {
            clients.noted_at = Instant::now();
            accounts.iter().for_each(|account| account.note());
        }
    }
}

impl Account {
    fn take(&self, bytes: usize) {
        self.held.fetch_add(bytes, SeqCst);
        self.count();
    }

    fn give_back(&self, bytes: usize) {
        self.returned.fetch_add(bytes as u64, SeqCst);
        self.held.fetch_sub(bytes, SeqCst);
        self.count();
        if !self.is_known.load(SeqCst) {
            self.reader.wake();
        }
    }

    /// Lets the budget count this account again if it has changed much.
    fn count(&self) {
        loop {
            let counted = self.counted.load(SeqCst);
            let held = self.held.load(SeqCst);
            if held.abs_diff(counted) < COUNTED_STEP {
                return;
            }
            if self.counted.compare_exchange(counted, held, SeqCst, SeqCst).is_err() {
                continue;
            }
            self.budget.used.fetch_add(held.cast_signed() - counted.cast_signed(), SeqCst);
            let used = self.budget.used();
            if held < counted {
                continue;
            }
            if held > self.budget.client_bytes_max {
                self.close("one client needs too much memory");
            } else if used > self.budget.bytes_max / 2 {
                self.budget.enforce(used);
            }
        }
    }

    /// Returns the number of bytes that the client had at the note before the last one and still
    /// has; then those since the last note, and all.
    fn held_for_long(&self) -> (u64, u64, usize) {
        let returned = self.returned.load(SeqCst);
        let [last, before] = [0, 1].map(|n| self.noted[n].load(SeqCst).saturating_sub(returned));
        (before, last, self.held.load(SeqCst))
    }

    fn note(&self) {
        self.noted[1].store(self.noted[0].load(SeqCst), SeqCst);
        let taken = self.returned.load(SeqCst) + self.held.load(SeqCst) as u64;
        self.noted[0].store(taken, SeqCst);
    }

    fn close(&self, reason: &str) {
        if !self.disconnect.is_cancelled() {
            let bytes = self.held.load(SeqCst);
            tracing::warn!(bytes, "closing a connection: {reason}");
            self.disconnect.cancel();
        }
    }

    fn has_too_much(&self) -> bool {
        !self.is_known.load(SeqCst) && self.held.load(SeqCst) > UNKNOWN_BYTES_MAX
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        // All shares are gone.
        self.budget.used.fetch_sub(self.counted.get_mut().cast_signed(), SeqCst);
    }
}

impl Default for Client {
    /// Returns an account without a limit.
    fn default() -> Self {
        ClientMemory::unlimited().open(CancellationToken::new(), true)
    }
}

impl Client {
    /// Returns the handle that closes the connection.
    pub fn disconnect(&self) -> &CancellationToken {
        &self.0.disconnect
    }

    /// Returns true if the client has shown a valid token, or needs none.
    pub fn is_known(&self) -> bool {
        self.0.is_known.load(SeqCst)
    }

    /// Notes that the client has shown a valid token.
    pub fn set_known(&self) {
        if !self.is_known() {
            self.0.is_known.store(true, SeqCst);
            self.0.reader.wake();
        }
    }

    /// Waits until the node may read more from the connection.
    pub fn poll_room(&self, cx: &Context<'_>) -> Poll<()> {
        if !self.0.has_too_much() {
            return Poll::Ready(());
        }
        self.0.reader.register(cx.waker());
        // It may have changed before the registration.
        if self.0.has_too_much() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Counts bytes. Each of them has to be given back.
    pub fn take(&self, bytes: usize) {
        self.0.take(bytes);
    }

    /// Gives back bytes that [`Self::take`] has counted.
    pub fn give_back(&self, bytes: usize) {
        self.0.give_back(bytes);
    }

    /// Returns an empty share.
    pub fn share(&self) -> Share {
        Share { client: self.clone(), bytes: 0, counted: 0 }
    }

    /// Counts bytes until they are dropped.
    pub fn hold(&self, bytes: Bytes) -> Bytes {
        let mut share = self.share();
        share.set(bytes.len());
        Bytes::from_owner(Held { bytes, _share: share })
    }
}

impl Share {
    /// Changes the number of bytes.
    pub fn set(&mut self, bytes: usize) {
        self.bytes = bytes;
        let before = std::mem::replace(&mut self.counted, bytes);
        if bytes > before {
            self.client.0.take(bytes - before);
        } else if bytes < before {
            self.client.0.give_back(before - bytes);
        }
    }

    /// Like [`Self::set`], for numbers that change often: the account learns only of large changes.
    pub fn set_roughly(&mut self, bytes: usize) {
        self.bytes = bytes;
        if bytes == 0 || bytes.abs_diff(self.counted) >= COUNTED_STEP {
            self.set(bytes);
        }
    }

    /// Returns the number of bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if no more should be read from the client before it is served.
    pub fn is_crowded(&self) -> bool {
        let Account { budget, held, .. } = &*self.client.0;
        held.load(SeqCst) > budget.client_bytes_max / 4 || budget.used() > budget.bytes_max / 2
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn lock(clients: &Mutex<Clients>) -> MutexGuard<'_, Clients> {
    clients.lock().expect("no thread panics with the lock")
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    const MIB: usize = 1 << 20;

    fn holding(memory: &ClientMemory, bytes: usize) -> (Client, Share) {
        let client = memory.open(CancellationToken::new(), true);
        let mut share = client.share();
        share.set(bytes);
        (client, share)
    }

    fn note_all(memory: &ClientMemory) {
        let clients = lock(&memory.0.clients);
        clients.accounts.iter().filter_map(Weak::upgrade).for_each(|account| account.note());
    }

    #[test]
    fn clients_that_stop_in_the_middle_end_before_busy_ones() {
        let memory = ClientMemory::new(20 * MIB);
        let (stopped, _half) = holding(&memory, 3 * MIB);
        let (busy, mut request) = holding(&memory, 8 * MIB);
        note_all(&memory);
        for _ in 0..2 {
            request.set(0);
            request.set(8 * MIB);
        }
        std::thread::sleep(2 * SEARCH_INTERVAL);
        let (new, _large) = holding(&memory, 10 * MIB);
        let is_closed = |client: &Client| client.disconnect().is_cancelled();
        assert_eq!([&stopped, &busy, &new].map(is_closed), [true, false, false]);
    }

    #[test]
    fn one_client_does_not_get_all_memory() {
        let memory = ClientMemory::new(10 * CLIENT_BYTES_MAX);
        let (client, mut share) = holding(&memory, CLIENT_BYTES_MAX);
        assert!(!client.disconnect().is_cancelled() && share.is_crowded());
        share.set(CLIENT_BYTES_MAX + COUNTED_STEP);
        assert!(client.disconnect().is_cancelled());
    }

    #[test]
    fn a_client_without_a_token_waits_while_it_has_much() {
        let memory = ClientMemory::new(MIB);
        let client = memory.open(CancellationToken::new(), false);
        let cx = Context::from_waker(Waker::noop());
        let held = client.hold(vec![0; UNKNOWN_BYTES_MAX].into());
        assert!(client.poll_room(&cx).is_ready());
        let more = client.hold(vec![0; 1].into());
        assert!(client.poll_room(&cx).is_pending());
        drop(held);
        assert!(client.poll_room(&cx).is_ready());
        let _held = client.hold(vec![0; UNKNOWN_BYTES_MAX].into());
        assert!(client.poll_room(&cx).is_pending());
        client.set_known();
        assert!(client.poll_room(&cx).is_ready());
        drop(more);
    }

    #[test]
    fn the_budget_is_exact_although_threads_change_it() {
        let memory = ClientMemory::new(usize::MAX);
        let client = memory.open(CancellationToken::new(), true);
        std::thread::scope(|scope| {
            for n in 1..=4 {
                let mut share = client.share();
                scope.spawn(move || (0..20_000).for_each(|k| share.set(k * n * 7_919 % MIB)));
            }
        });
        assert!(memory.used_bytes().0 < COUNTED_STEP as u64);
        drop(client);
        assert_eq!(memory.used_bytes().0, 0);
    }
}
