//! Limits the number of calls that a node serves at a time.
//!
//! With one pool for all users, a single user could open silent streams until the node refuses all
//! other users. So the limit keeps a reserve: a user gets at most nine tenths of the calls that the
//! other users leave free. For example, one user can take 18,000 of 20,000 calls, and a second one
//! 1,800 of the remaining 2,000.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use super::quota::Slot;

/// A holder gets another call only while it has fewer than this many times the number of free
/// calls. The value 9 gives the share of nine tenths.
const CALLS_PER_FREE_CALL: usize = 9;

/// The party for which a call counts.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Holder {
    User(String),
    /// A client without a user, for example in a cluster without TLS.
    Address(IpAddr),
    /// The clients of other nodes, which have admitted them already.
    Forwarded,
    /// The other nodes themselves.
    Nodes,
}

/// The calls of a node. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct CallLimit(Arc<Mutex<Calls>>);

#[derive(Debug)]
struct Calls {
    max: usize,
    running: usize,
    /// The number of running calls of each holder. An entry is removed when its number reaches 0.
    by_holder: HashMap<Holder, usize>,
}

/// The permit for one call. Returned when it is dropped.
#[derive(Debug)]
pub struct CallPermit {
    limit: CallLimit,
    holder: Holder,
    /// Counts the call for the quota of its user.
    pub slot: Option<Slot>,
}

impl CallLimit {
    pub(crate) fn new(calls_max: usize) -> Self {
        Self(Arc::new(Mutex::new(Calls { max: calls_max, running: 0, by_holder: HashMap::new() })))
    }

    /// Returns a permit, unless the holder has its part of the calls already. `further` raises the
    /// limit for this call.
    pub(crate) fn try_take(&self, holder: &Holder, further: usize) -> Option<CallPermit> {
        let mut calls = self.lock();
        let held = calls.by_holder.get(holder).copied().unwrap_or(0);
        let free = (calls.max + further).saturating_sub(calls.running);
        if held >= free * CALLS_PER_FREE_CALL {
            return None;
        }
        calls.running += 1;
        calls.by_holder.insert(holder.clone(), held + 1);
        Some(CallPermit { limit: self.clone(), holder: holder.clone(), slot: None })
    }

    /// Returns true if no call is in progress.
    pub(crate) fn is_unused(&self) -> bool {
        self.lock().by_holder.is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, Calls> {
        self.0.lock().expect("no thread panics with the lock")
    }
}

impl CallPermit {
    pub fn holder(&self) -> &Holder {
        &self.holder
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        let mut calls = self.limit.lock();
        calls.running -= 1;
        let held = calls.by_holder.get_mut(&self.holder).expect("the call was counted");
        *held -= 1;
        if *held == 0 {
            calls.by_holder.remove(&self.holder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_leaves_a_tenth_of_the_free_calls_to_the_others() {
        let limit = CallLimit::new(1_000);
        let take_all = |name: &str| {
            let user = Holder::User(name.to_owned());
            Vec::from_iter(std::iter::from_fn(|| limit.try_take(&user, 0)))
        };
        let taken = ["a", "b", "c", "d", "e"].map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [900, 90, 9, 1, 0]);
        drop(taken);
        assert!(limit.is_unused());
        assert_eq!(take_all("b").len(), 900);
    }
}
