//! Recognizes late requests of transactional clients.
//!
//! A Kafka request does not say to which transaction it belongs. A client that gets no response
//! sends its request again on a new connection, and goes on. If the network delivers the first
//! request later, that request would act on the next transaction. For example, a late EndTxn would
//! commit half of a transaction that the client then aborts.
//!
//! So each connection is *bound* to one transaction, and its requests act on no other one:
//!
//! * A response binds the connection to the transaction that the response was about. After the end
//!   of a transaction, that is the next one. The client sends its next request after it has read
//!   the response, so that request is not older.
//! * If a request meets another transaction, or if this node knows no binding, the node asks the
//!   client to try again. A client that still uses the connection repeats the request, and the
//!   repetition binds the connection. A client that has left the connection never does. Only a
//!   request of the same kind counts as the repetition, because requests of several kinds can be
//!   late together. A request that arrives before the response was sent is no repetition either.
//!
//! A binding that is missing or outdated costs one repetition, and does no other harm. So bindings
//! need not be replicated, and the rule holds however often the coordinator moves or restarts.
//!
//! Some clients send TxnOffsetCommit on a second connection, which carries nothing else. To spare
//! them a repetition in each transaction, that connection passes on to the next transaction after a
//! commit. The client has then got a response for all of its offsets, so it has left no request
//! behind unless it has used another connection for them. This node knows of such a connection if
//! it was the coordinator all the time.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use quipu_protocol::proto::internal::ClientConnection;
use uuid::Uuid;

use super::messages::apis::Api;

/// Maximum number of transactional ids whose bindings are remembered.
const REMEMBERED_MAX: usize = 100_000;
/// Maximum number of connections with a refused InitProducerId that are remembered for one id.
const REFUSED_STARTS_MAX: usize = 4;

/// A request of a transactional client.
#[derive(Debug, Clone)]
pub(super) struct Request {
    /// The user and the transactional id. A user cannot disturb the bindings of another one.
    pub(super) sender: (String, String),
    pub(super) api: Api,
    pub(super) connection: ClientConnection,
    /// The term of the metadata in which this node serves the request as the coordinator.
    pub(super) term: u64,
}

/// The bindings of all transactional ids, as this node knows them.
#[derive(Debug)]
pub(super) struct Bindings {
    by_sender: Mutex<HashMap<(String, String), Connections>>,
    /// A random number for this run of the node.
    process: u64,
    /// The number of connection ids that this run of the node has given out.
    connections: AtomicU64,
}

/// The connections that have used a transactional id last.
#[derive(Debug, Default)]
struct Connections {
    /// The connection for all requests except TxnOffsetCommit.
    main: Option<Binding>,
    /// The connection for TxnOffsetCommit, if the client has used it in `term`.
    offsets: Option<Binding>,
    /// The term of the metadata in which this node has served the last request.
    term: u64,
    /// The connections that must repeat their InitProducerId, the newest first. They are kept apart
    /// from `main`, because the client that they replace can be busy.
    refused_starts: Vec<ClientConnection>,
    /// True if a TxnOffsetCommit has followed the last AddOffsetsToTxn: see [`super::stall`].
    has_offsets: bool,
}

/// The transaction on which the requests of a connection may act.
#[derive(Debug, Clone)]
struct Binding {
    connection: ClientConnection,
    /// The number of the transaction.
    number: u64,
    /// The refused requests, of which the client must repeat one. Empty if the connection is bound.
    refused: Vec<Api>,
}

impl Default for Bindings {
    fn default() -> Self {
        let process = Uuid::new_v4().as_u64_pair().0;
        Self { by_sender: Mutex::default(), process, connections: AtomicU64::new(0) }
    }
}

impl Bindings {
    /// Returns the identification of a new connection.
    pub(super) fn next_connection(&self) -> ClientConnection {
        let number = self.connections.fetch_add(1, Ordering::Relaxed) + 1;
        ClientConnection { process: self.process, number }
    }

    /// Returns the number of the transaction on which a request may act, if there is one.
    pub(super) fn number_for(&self, request: &Request) -> Option<u64> {
        self.change(request, |connections| connections.slot(request).as_ref()?.admits(request))
    }

    /// Returns true if a request may act on the transaction with this number. Otherwise, the client
    /// must repeat it.
    pub(super) fn admit(&self, request: &Request, number: u64) -> bool {
        self.change(request, |connections| {
            let mut is_admitted = false;
            if let Some(main) = &connections.main {
                is_admitted |= main.admits(request) == Some(number);
            }
            // Only TxnOffsetCommit may also come on the second connection of a client.
            if request.api == Api::TxnOffsetCommit
                && let Some(offsets) = &connections.offsets
            {
                is_admitted |= offsets.admits(request) == Some(number);
            }
            let slot = connections.slot(request);
            if is_admitted {
                *slot = Some(Binding::new(request, number));
                return true;
            }
            // Remember the refusal, so that the repetition of the request is admitted. Earlier
            // refusals stay only if they were for the same connection and transaction.
            let mut binding = match slot.take() {
                Some(known) if known.connection == request.connection && known.number == number => {
                    known
                }
                _ => Binding::new(request, number),
            };
            binding.refused.push(request.api);
            *slot = Some(binding);
            false
        })
    }

    /// Returns true if an InitProducerId request may begin a new epoch. A late one would fence the
    /// running client, so it must be repeated if this node knows of another connection.
    pub(super) fn admit_start(&self, request: &Request) -> bool {
        self.change(request, |Connections { main, refused_starts, .. }| {
            let Some(main) = main.as_ref() else {
                // This node knows no running client that the request could fence.
                return true;
            };
            if main.admits(request).is_some() {
                // The running client itself sends the request.
                return true;
            }
            if refused_starts.contains(&request.connection) {
                // The client has repeated the request, so it still uses this connection.
                return true;
            }
            refused_starts.truncate(REFUSED_STARTS_MAX - 1);
            refused_starts.insert(0, request.connection);
            false
        })
    }

    /// Binds the connection of a request to the next transaction. The caller's response tells the
    /// client that the transaction with this number has ended.
    pub(super) fn note_end(&self, request: &Request, number: u64, is_committed: bool) {
        self.change(request, |connections| {
            connections.main = Some(Binding::new(request, number + 1));
            connections.refused_starts.retain(|refused| *refused != request.connection);
            // The connection for offsets loses its binding, unless it passes all checks below.
            let Some(offsets) = connections.offsets.take() else { return };
            if !is_committed {
                // A client can abort without a response for its offsets, so a request can be late.
                return;
            }
            if offsets.number != number || !offsets.refused.is_empty() {
                // The connection was not bound to the transaction that has ended.
                return;
            }
            connections.offsets = Some(Binding { number: number + 1, ..offsets });
        });
    }

    /// Notes the arrival of an AddOffsetsToTxn or a TxnOffsetCommit request.
    pub(super) fn note_offsets(&self, request: &Request) {
        let has_offsets = request.api == Api::TxnOffsetCommit;
        self.change(request, |connections| connections.has_offsets = has_offsets);
    }

    /// Returns true if this node knows that offsets have followed the last AddOffsetsToTxn of the
    /// request's transactional id.
    pub(super) fn has_offsets(&self, request: &Request) -> bool {
        self.change(request, |connections| connections.has_offsets)
    }

    /// Calls `change` with the connections of the request's transactional id, under the lock.
    fn change<T>(&self, request: &Request, change: impl FnOnce(&mut Connections) -> T) -> T {
        let mut by_sender = self.lock();
        if by_sender.len() >= REMEMBERED_MAX && !by_sender.contains_key(&request.sender) {
            // A missing binding costs its client only one repetition.
            by_sender.clear();
        }
        let connections = by_sender.entry(request.sender.clone()).or_default();
        if connections.term != request.term {
            // Another node may have been the coordinator in between, and the client may have sent
            // offsets on a connection that this node does not know.
            connections.term = request.term;
            connections.offsets = None;
            connections.has_offsets = false;
        }
        change(connections)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(String, String), Connections>> {
        self.by_sender.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Connections {
    /// Returns the place for the binding of a request's connection.
    fn slot(&mut self, request: &Request) -> &mut Option<Binding> {
        if request.api == Api::TxnOffsetCommit { &mut self.offsets } else { &mut self.main }
    }
}

impl Binding {
    fn new(request: &Request, number: u64) -> Self {
        Self { connection: request.connection, number, refused: Vec::new() }
    }

    /// Returns the number of the transaction, if the binding applies to a request.
    fn admits(&self, request: &Request) -> Option<u64> {
        if self.connection != request.connection {
            return None;
        }
        if !self.refused.is_empty() && !self.refused.contains(&request.api) {
            // The request repeats none of the refused requests, so it can be late like them.
            return None;
        }
        Some(self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(api: Api, connection: u64) -> Request {
        let connection = ClientConnection { process: 1, number: connection };
        Request { sender: (String::new(), "id".to_owned()), api, connection, term: 1 }
    }

    #[test]
    fn only_the_repetition_of_a_request_binds_a_connection() {
        let bindings = Bindings::default();
        let [add, end] = [Api::AddPartitionsToTxn, Api::EndTxn].map(|api| request(api, 1));
        assert!(!bindings.admit(&add, 7));
        assert_eq!(bindings.number_for(&end), None, "both requests can be late");
        assert!(!bindings.admit(&end, 7));
        assert!(bindings.admit(&add, 7));
        assert_eq!(bindings.number_for(&end), Some(7));
        assert!(!bindings.admit(&add, 8), "the next transaction began elsewhere");
        assert_eq!(bindings.number_for(&request(Api::EndTxn, 2)), None);
    }

    #[test]
    fn the_connection_for_offsets_passes_on_after_a_commit_in_the_same_term() {
        for (is_committed, term, passes_on) in
            [(true, 1, true), (false, 1, false), (true, 3, false)]
        {
            let bindings = Bindings::default();
            let offsets = request(Api::TxnOffsetCommit, 2);
            assert!(!bindings.admit(&offsets, 7) && bindings.admit(&offsets, 7));
            bindings.note_end(&Request { term, ..request(Api::EndTxn, 1) }, 7, is_committed);
            assert_eq!(bindings.admit(&Request { term, ..offsets }, 8), passes_on);
        }
    }

    #[test]
    fn a_second_client_must_repeat_its_start() {
        let bindings = Bindings::default();
        let [first, second] = [1, 2].map(|connection| request(Api::InitProducerId, connection));
        assert!(bindings.admit_start(&first));
        bindings.note_end(&first, 0, false);
        assert!(!bindings.admit_start(&second));
        assert!(bindings.admit(&request(Api::AddPartitionsToTxn, 1), 1), "the first one goes on");
        assert!(bindings.admit_start(&second));
    }
}
