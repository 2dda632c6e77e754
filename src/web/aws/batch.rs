//! Requests with up to ten entries, each of which has its own outcome.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Caller;
use super::error::{FailedEntry, Fault, FaultKind};

/// Number of entries in a batch, and of messages in a response.
pub(super) const ENTRIES_MAX: usize = 10;

/// A request with several entries.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Batch<T> {
    #[serde(rename = "QueueUrl", alias = "TopicArn")]
    pub(super) target: String,
    #[serde(default = "Vec::new")]
    entries: Vec<Entry<T>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry<T> {
    id: String,
    #[serde(flatten)]
    content: T,
}

/// The outcomes of the entries of a batch.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Outcomes<T> {
    successful: Vec<Successful<T>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    failed: Vec<FailedEntry>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Successful<T> {
    id: String,
    #[serde(flatten)]
    content: T,
}

impl<T> Batch<T> {
    /// Returns the ids and the contents of the entries.
    ///
    /// # Errors
    /// There are none or too many, or their ids are not different.
    pub(super) fn check(self) -> Result<(Vec<String>, Vec<T>), Fault> {
        let (ids, contents): (Vec<String>, Vec<T>) =
            self.entries.into_iter().map(|entry| (entry.id, entry.content)).unzip();
        if ids.is_empty() {
            return Err(Fault::new(FaultKind::EmptyBatchRequest, "the batch has no entries"));
        }
        if ids.len() > ENTRIES_MAX {
            let message = format!("the batch has {} entries: use at most {ENTRIES_MAX}", ids.len());
            return Err(Fault::new(FaultKind::TooManyEntriesInBatchRequest, message));
        }
        if ids.iter().collect::<BTreeSet<_>>().len() < ids.len() {
            let message = "two entries of the batch have the same id";
            return Err(Fault::new(FaultKind::BatchEntryIdsNotDistinct, message));
        }
        for id in &ids {
            let is_plain = id.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-'));
            if !is_plain || !(1..=80).contains(&id.len()) {
                let message = format!("the id {id:?} is invalid: use 1 to 80 of A-Z a-z 0-9 _ -");
                return Err(Fault::new(FaultKind::InvalidBatchEntryId, message));
            }
        }
        Ok((ids, contents))
    }
}

impl<T> Outcomes<T> {
    pub(super) fn new(caller: &Caller, ids: Vec<String>, results: Vec<Result<T, Fault>>) -> Self {
        let mut outcomes = Self { successful: Vec::new(), failed: Vec::new() };
        for (id, result) in ids.into_iter().zip(results) {
            match result {
                Ok(content) => outcomes.successful.push(Successful { id, content }),
                Err(fault) => outcomes.failed.push(fault.into_entry(caller.signature.service, id)),
            }
        }
        outcomes
    }
}
