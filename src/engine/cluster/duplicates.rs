//! Recognizes a second process that was started with the id of a running node.
//!
//! A node with an empty disk takes over its id once the former directory has been silent for a
//! while. A process that has waited beside the living node is no such successor. Without this
//! memory, it would replace the node during its next restart.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::command::{Id, Node};

/// Time for which both processes must have run. A late response of a node that has stopped is
/// not that late.
const CERTAIN_AFTER: Duration = Duration::from_secs(3);
/// A longer pause between two requests proves nothing, because this node may have been frozen.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// Time after its last request for which a duplicate is reported.
const REPORTED_FOR: Duration = Duration::from_secs(60);

/// The last applicant for each node id.
#[derive(Debug, Default)]
pub struct Duplicates(Mutex<HashMap<u64, Applicant>>);

#[derive(Debug)]
struct Applicant {
    directory: Id,
    address: String,
    first: Instant,
    last: Instant,
    is_duplicate: bool,
}

impl Duplicates {
    /// Notes a request for the id of another directory. Returns true if it comes from a duplicate.
    /// `owner_unseen_for` is the time since the registered node last answered a call.
    pub fn note(&self, new: &Node, owner_unseen_for: Duration) -> bool {
        let now = Instant::now();
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = all.get_mut(&new.id).filter(|known| known.directory == new.directory)
            && (known.is_duplicate || now - known.last <= PAUSE_MAX)
        {
            known.last = now;
            let overlap = (now - known.first).saturating_sub(owner_unseen_for);
            known.is_duplicate |= overlap >= CERTAIN_AFTER;
            return known.is_duplicate;
        }
        let address = new.peer_address.clone();
        all.insert(
            new.id,
            Applicant {
                directory: new.directory,
                address,
                first: now,
                last: now,
                is_duplicate: false,
            },
        );
        false
    }

    /// Returns the peer addresses of the duplicates that still ask, by node id.
    pub fn waiting(&self) -> HashMap<u64, String> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let waiting = all
            .iter()
            .filter(|(_, known)| known.is_duplicate && known.last.elapsed() < REPORTED_FOR);
        waiting.map(|(id, known)| (*id, known.address.clone())).collect()
    }
}
