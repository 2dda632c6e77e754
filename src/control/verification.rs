//! Reads logs before other replicas are removed.
//!
//! DURABILITY: a replica can have corrupt entries and not know it yet. If the last other one is
//! removed, nothing can repair them. A move to new replicas needs no verification, because the
//! leader reads all entries for them.

use std::collections::HashMap;

use quipu_api::Context;
use quipu_engine::partition::Handle;
use quipu_protocol::types::LogId;
use tokio::task::JoinHandle;

use super::scrub;

/// The logs that this node verifies as their leader.
#[derive(Debug, Default)]
pub(super) struct Verifications(HashMap<LogId, Verification>);

#[derive(Debug)]
struct Verification {
    term: u64,
    reading: JoinHandle<()>,
}

impl Verifications {
    /// Returns true if the whole log was read in this term and has no corrupt entries. Starts to
    /// read it if necessary.
    pub(super) fn is_verified(&mut self, context: &Context, handle: &Handle, term: u64) -> bool {
        let start = || {
            tracing::info!(log = %handle.log(), "verifying the log before replicas are removed");
            let verifying = scrub::verify(context.clone(), handle.clone());
            let reading = tokio::spawn(context.runner().guard("log_verification", verifying));
            Verification { term, reading }
        };
        let verification = self.0.entry(handle.log()).or_insert_with(start);
        if verification.term != term {
            *verification = start();
        }
        if !verification.reading.is_finished() {
            return false;
        }
        // The reader remembers the corruption that the verification has found.
        let reader = handle.reader();
        reader.is_whole() && reader.missing_records().is_empty()
    }

    /// Forgets the logs for which `is_led` is false.
    pub(super) fn retain(&mut self, is_led: impl Fn(LogId) -> bool) {
        self.0.retain(|log, _| is_led(*log));
    }
}
