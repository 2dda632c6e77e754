//! The requests of a leader that wait for entries, or for the confirmation of a quorum.

use std::collections::BTreeMap;

use super::error::NotProposed;
use super::group::Group;
use super::state_machine::RequestId;

/// Requests that wait for entries of one leader.
///
/// A request waits for one entry, identified by index and term. When an entry at that index is
/// committed, its term shows if it is the same one.
#[derive(Debug)]
pub struct Pending<W> {
    /// By index, and in the order of arrival for the same entry.
    waiters: BTreeMap<(u64, u64), Waiter<W>>,
    last_number: u64,
}

/// A waiting request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Waiter<W> {
    pub request_id: RequestId,
    /// Term of the entry.
    pub term: u64,
    /// Data for the response.
    pub what: W,
}

impl<W> Default for Pending<W> {
    fn default() -> Self {
        Self { waiters: BTreeMap::new(), last_number: 0 }
    }
}

impl<W> Pending<W> {
    /// Adds a request that waits for the entry at `index`.
    pub fn wait(&mut self, index: u64, waiter: Waiter<W>) {
        self.last_number += 1;
        self.waiters.insert((index, self.last_number), waiter);
    }

    /// Removes the first request for an entry up to `index`. Returns it with the index of that
    /// entry.
    pub fn complete_up_to(&mut self, index: u64) -> Option<(u64, Waiter<W>)> {
        let first = self.waiters.first_entry()?;
        if first.key().0 > index {
            return None;
        }
        let ((index, _), waiter) = first.remove_entry();
        Some((index, waiter))
    }

    /// Removes the requests for entries that the leader of `term` has not proposed.
    pub fn drain_except(&mut self, term: Option<u64>) -> Vec<RequestId> {
        let mut removed = Vec::new();
        self.waiters.retain(|_, waiter| {
            let is_kept = Some(waiter.term) == term;
            if !is_kept {
                removed.push(waiter.request_id);
            }
            is_kept
        });
        removed
    }

    /// Removes all requests.
    pub fn drain(&mut self) -> impl Iterator<Item = RequestId> + use<W> {
        std::mem::take(&mut self.waiters).into_values().map(|waiter| waiter.request_id)
    }

    /// Returns the number of requests.
    pub fn len(&self) -> usize {
        self.waiters.len()
    }

    pub fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }
}

/// A request whose response is only valid if this replica is still the leader, which a quorum must
/// confirm.
#[derive(Debug)]
pub struct Read<W> {
    pub request_id: RequestId,
    /// The response waits for this index. The confirmation increases it to the commit index at the
    /// time of the request.
    pub index: u64,
    /// Data for the response.
    pub what: W,
}

/// All requests that wait for a confirmation.
#[derive(Debug)]
pub struct Reads<W> {
    /// Requests by the number of their quorum check.
    pending: Vec<(u64, Read<W>)>,
    /// Requests that a quorum has confirmed.
    confirmed: Vec<Read<W>>,
    last_number: u64,
    /// True while the messages of the last quorum check are not sent. It can confirm further
    /// requests.
    is_unsent: bool,
}

impl<W> Default for Reads<W> {
    fn default() -> Self {
        Self { pending: Vec::new(), confirmed: Vec::new(), last_number: 0, is_unsent: false }
    }
}

impl<W> Reads<W> {
    /// Starts a quorum check for a request. The requests that arrive together share one.
    ///
    /// # Errors
    /// [`NotProposed::NotLeader`].
    pub fn start(&mut self, read: Read<W>, group: &mut Group) -> Result<(), NotProposed> {
        if !group.is_writable() {
            return Err(NotProposed::NotLeader);
        }
        if !self.is_unsent {
            group.read_index(self.last_number + 1)?;
            self.last_number += 1;
            self.is_unsent = true;
        }
        self.pending.push((self.last_number, read));
        Ok(())
    }

    /// Removes the requests that are confirmed and wait for an index up to `reached`. The messages
    /// of the group are sent before.
    pub fn complete_up_to(
        &mut self,
        reached: u64,
        group: &mut Group,
    ) -> impl Iterator<Item = Read<W>> {
        self.is_unsent = false;
        for (number, index) in group.take_reads() {
            let committed = group.committed();
            assert!(
                index <= committed,
                "a read waits for entry {index}, but only {committed} is committed"
            );
            let confirmed = self.pending.extract_if(.., |(pending, _)| *pending == number);
            self.confirmed
                .extend(confirmed.map(|(_, read)| Read { index: read.index.max(index), ..read }));
        }
        self.confirmed.extract_if(.., move |read| read.index <= reached)
    }

    /// Removes all requests.
    pub fn drain(&mut self) -> impl Iterator<Item = RequestId> {
        self.is_unsent = false;
        let pending = self.pending.drain(..).map(|(_, read)| read.request_id);
        pending.chain(self.confirmed.drain(..).map(|read| read.request_id))
    }

    /// Returns the number of requests.
    pub fn len(&self) -> usize {
        self.pending.len() + self.confirmed.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_complete_by_index_and_then_in_order_of_arrival() {
        let mut pending = Pending::default();
        for (index, request_id) in [(5, 1), (3, 2), (5, 3), (9, 4)] {
            pending.wait(index, Waiter { request_id: RequestId(request_id), term: 1, what: () });
        }
        let mut popped = || pending.complete_up_to(5).map(|(index, w)| (index, w.request_id.0));
        assert_eq!(
            [popped(), popped(), popped(), popped()],
            [Some((3, 2)), Some((5, 1)), Some((5, 3)), None]
        );
        assert_eq!(pending.drain().collect::<Vec<_>>(), [RequestId(4)]);
        assert!(pending.is_empty());
    }
}
