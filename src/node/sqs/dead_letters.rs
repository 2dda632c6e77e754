//! Dead-letter queues: each shows the dead letters of the queues whose policy names it.
//!
//! The dead letters stay in their own queues, where `quipu dlq` shows them as well.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use quipu_engine::cluster::State;
use quipu_protocol::proto::v1::{FailedRecordFilter, RedriveRecordsRequest};
use serde::{Deserialize, Serialize};

use super::error::{Fault, FaultKind};
use super::queues::OfQueue;
use super::settings::{Settings, name_in_arn};
use super::{Caller, name_in};

/// The queues by the dead-letter queue that their policy names, as of a version of the metadata. Looking at all topics in each
/// request would take too long.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sources(Arc<ArcSwap<Known>>);

#[derive(Debug, Default)]
struct Known {
    /// The index of the last metadata command.
    index: u64,
    by_target: HashMap<String, Vec<String>>,
}

impl Sources {
    /// Returns the queues whose dead letters a queue shows.
    pub(super) fn of(&self, state: &State, queue: &str) -> Vec<String> {
        let mut known = self.0.load_full();
        if known.index != state.applied_index() {
            let mut by_target: HashMap<String, Vec<String>> = HashMap::new();
            for topic in state.topics() {
                if let Some(target) = Settings(Some(topic)).dead_letter_queue() {
                    by_target.entry(target).or_default().push(topic.name.clone());
                }
            }
            known = Arc::new(Known { index: state.applied_index(), by_target });
            self.0.store(known.clone());
        }
        known.by_target.get(queue).cloned().unwrap_or_default()
    }
}

#[derive(Debug, Serialize)]
pub(super) struct SourceQueues {
    #[serde(rename = "queueUrls")]
    queue_urls: Vec<String>,
}

pub(super) async fn list_sources(caller: &Caller, request: OfQueue) -> Result<SourceQueues, Fault> {
    let name = name_in(&request.queue_url)?;
    super::queues::describe(caller, name).await?;
    let queue_urls = caller.sources_of(name).iter().map(|source| caller.url(source)).collect();
    Ok(SourceQueues { queue_urls })
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct StartMoveTask {
    source_arn: String,
    destination_arn: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct MoveTask {
    task_handle: String,
}

/// Delivers dead letters again, in the queues where they are. They all have moved when the request ends.
pub(super) async fn move_messages(
    caller: &Caller,
    request: StartMoveTask,
) -> Result<MoveTask, Fault> {
    let name = name_in_arn(&request.source_arn);
    let sources = caller.sources_of(name);
    let target = request.destination_arn.as_deref().map(name_in_arn);
    let selected: Vec<&String> =
        sources.iter().filter(|source| target.is_none_or(|target| target == *source)).collect();
    if selected.is_empty() {
        let message = match target {
            Some(target) => format!(
                "the dead letters of {name:?} can only return to {sources:?}, not to {target:?}"
            ),
            None => format!("{name:?} is no dead-letter queue: no RedrivePolicy names it"),
        };
        return Err(Fault::new(FaultKind::UnsupportedOperation, message));
    }
    let mut moved = 0;
    for source in selected {
        let filter = FailedRecordFilter { group: source.clone(), ..Default::default() };
        let request = RedriveRecordsRequest { filter: Some(filter), ..Default::default() };
        moved += caller.call(request).await?.records;
    }
    Ok(MoveTask { task_handle: format!("{name}-{moved}") })
}
