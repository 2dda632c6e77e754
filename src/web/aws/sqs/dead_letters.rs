//! Dead-letter queues: each shows the dead letters of the queues whose policy names it.
//!
//! The dead letters stay in their own queues, where `quipu queue dead-letters` shows them as well.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use quipu_api::gate::{Authorized, to};
use quipu_api::tasks::join_limited;
use quipu_api::topic_settings::LAST_MOVE_TASK;
use quipu_engine::cluster::State;
use quipu_protocol::advice;
use quipu_protocol::proto::Method;
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::v1::{
    Delivery, DropRecordsRequest, FailedRecord, FailedRecordFilter, ListFailedRecordsRequest,
    RedriveRecordsRequest,
};
use quipu_protocol::types::{EXPIRES_AT, now_ms};
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::queues::{LISTED_MAX, describe};
use super::settings::Settings;
use super::{Caller, name_in, number};
use crate::aws::error::{Fault, FaultKind};
use crate::aws::store::produce;
use crate::aws::{name_in_arn, sns};

/// Number of dead letters that are dropped at a time, so that they share a sync.
const CONCURRENT_DROPS: usize = 64;

/// The queues by the dead-letter queue that their policy names, as of a version of the metadata.
/// Looking at all topics in each request would take too long.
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
            for topic in state.topics().filter(|topic| is_queue(state, &topic.name)) {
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

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListSources {
    queue_url: String,
    #[serde(default, deserialize_with = "number")]
    max_results: Option<u32>,
    /// The name of the first queue of the page.
    #[serde(default)]
    next_token: String,
}

#[derive(Debug, Serialize)]
pub(super) struct SourceQueues {
    #[serde(rename = "queueUrls")]
    queue_urls: Vec<String>,
    #[serde(rename = "NextToken", skip_serializing_if = "Option::is_none")]
    next_token: Option<String>,
}

pub(super) async fn list_sources(
    caller: &Caller,
    request: ListSources,
) -> Result<SourceQueues, Fault> {
    let name = name_in(&request.queue_url)?;
    let count = request.max_results.unwrap_or(LISTED_MAX);
    if !(1..=LISTED_MAX).contains(&count) {
        return Err(Fault::value("MaxResults", &count.to_string(), &format!("1 to {LISTED_MAX}")));
    }
    describe(caller, name).await?;
    let mut sources = caller.sources_of(&*caller.metadata(name).await?, name);
    sources.sort();
    let mut sources = sources.into_iter().filter(|source| *source >= request.next_token);
    let queue_urls = sources.by_ref().take(count as usize).map(|it| caller.url(&it)).collect();
    Ok(SourceQueues { queue_urls, next_token: sources.next() })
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

/// Delivers dead letters again, in the queues where they are. They all have moved when the request
/// ends.
pub(super) async fn move_messages(
    caller: &Caller,
    request: StartMoveTask,
) -> Result<MoveTask, Fault> {
    let name = name_in_arn(&request.source_arn);
    let worker = caller.authorize::<to::UseGroup>(Method::RedriveRecords, name).await?;
    let sources = caller.sources_of(&worker.state(), name);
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
    let started_timestamp = now_ms();
    let queue = caller.authorize::<to::DescribeGroup>(Method::DescribeGroup, name).await?;
    let mut requests = Vec::new();
    for source in selected {
        let filter = FailedRecordFilter { group: source.clone(), ..Default::default() };
        let request = RedriveRecordsRequest { filter: Some(filter), ..Default::default() };
        // Another user's source may be left out only if it has nothing to move.
        if caller.user.may(&request)
            || queue.dead_letters_from(source).await.map_err(Status::from)? > 0
        {
            caller.check(&request).await?;
            requests.push((source, request));
        }
    }
    let mut moved = 0;
    let mut expired = 0;
    for (source, request) in requests {
        if needs_copies(caller, &worker.state(), source) {
            moved += renew(caller, &worker.state(), source).await?;
            continue;
        }
        let redriven = caller.call(request).await?;
        moved += redriven.records;
        expired += redriven.expired;
    }
    let task = FinishedTask {
        status: if expired == 0 { "COMPLETED" } else { "FAILED" }.to_owned(),
        failure_reason: match expired {
            0 => None,
            _ => Some("expired messages stay in the dead-letter queue".to_owned()),
        },
        source_arn: caller.arn(name),
        destination_arn: target.map(|target| caller.arn(target)),
        approximate_number_of_messages_moved: moved,
        approximate_number_of_messages_to_move: moved + expired,
        started_timestamp,
    };
    note_task(&worker, name, &task).await;
    Ok(MoveTask { task_handle: format!("{name}-{started_timestamp}") })
}

/// Returns true if the dead letters of a queue should return to it as new messages, and can.
///
/// DURABILITY: in SQS, a moved message begins a new retention period. A redriven record keeps its
/// age, so a queue with a time to live could drop it before a worker receives it.
fn needs_copies(caller: &Caller, state: &State, name: &str) -> bool {
    let Some(queue) = state.groups().named(name) else { return false };
    if queue.settings().ttl_ms == 0 {
        return false;
    }
    if state.own_topic(queue, name).is_none() || queue.is_selective(name) {
        // The queue might not receive the copies.
        return false;
    }
    if !state.other_readers(queue, &queue.name).is_empty() {
        // Other groups would receive the messages a second time.
        return false;
    }
    let filter = Some(FailedRecordFilter { group: name.to_owned(), ..Default::default() });
    let list = ListFailedRecordsRequest { filter, with_records: true, ..Default::default() };
    caller.user.has(Permission::Write, name) && caller.user.may(&list)
}

/// Stores the dead letters of a queue as new messages of that queue. Returns their number.
async fn renew(caller: &Caller, state: &State, name: &str) -> Result<u64, Fault> {
    let mut filter = FailedRecordFilter { group: name.to_owned(), ..Default::default() };
    let count = DropRecordsRequest {
        filter: Some(filter.clone()),
        validate_only: true,
        ..Default::default()
    };
    // Without this limit, the task would also move the copies that fail meanwhile.
    filter.failed_until_ms = Some(caller.call(count).await?.last_failed_ms);
    transfer(caller, state, filter, name).await
}

/// The result of the last `StartMessageMoveTask` of a dead-letter queue.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct FinishedTask {
    status: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure_reason: Option<String>,
    source_arn: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    destination_arn: Option<String>,
    approximate_number_of_messages_moved: u64,
    approximate_number_of_messages_to_move: u64,
    /// Milliseconds since 1970.
    started_timestamp: i64,
}

/// Stores a task with the attributes of its queue, for clients that wait until
/// `ListMessageMoveTasks` shows its end.
async fn note_task(worker: &Authorized<to::UseGroup>, name: &str, task: &FinishedTask) {
    let text = serde_json::to_string(task).expect("the keys are text");
    if let Err(error) = worker.note_move_task(name, text).await {
        tracing::info!(%error, queue = name, "cannot store the result of a message move task");
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListMoveTasks {
    source_arn: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct MoveTasks {
    results: Vec<FinishedTask>,
}

/// Returns the last task of a dead-letter queue, if it has had one.
pub(super) async fn list_tasks(
    caller: &Caller,
    request: ListMoveTasks,
) -> Result<MoveTasks, Fault> {
    let name = name_in_arn(&request.source_arn);
    describe(caller, name).await?;
    // Another node may have stored the task a moment ago.
    caller.user.gate().try_catch_up().await;
    let state = caller.metadata(name).await?;
    let settings = Settings(state.topic_named(name));
    let task = settings.get(LAST_MOVE_TASK).and_then(|text| serde_json::from_str(text).ok());
    Ok(MoveTasks { results: task.into_iter().collect() })
}

/// Fails if a dead-letter queue drops its oldest messages to make room for new ones.
fn check_keeps_messages(state: &State, name: &str) -> Result<(), Fault> {
    let limit = state.groups().named(name).and_then(|queue| queue.settings().max_length);
    if limit.is_some_and(|limit| !limit.rejects_new) {
        let message = advice!(
            "the dead letters would move to queue {name}, which drops messages above its maximum \
             length; remove that limit first with `quipu queue alter {name} --max-length 0`",
            name
        );
        return Err(Fault::new(FaultKind::UnsupportedOperation, message));
    }
    Ok(())
}

/// Moves the dead letters of a queue into the topic of its dead-letter queue, before the queue or
/// its policy is removed.
///
/// DURABILITY: users know the dead letters as the messages of that other queue, so they must stay
/// there.
pub(super) async fn hand_over(caller: &Caller, name: &str) -> Result<(), Fault> {
    let state = caller.metadata(name).await?;
    let Some(target) = Settings(state.topic_named(name)).dead_letter_queue() else {
        return Ok(());
    };
    if target == name {
        // The queue is its own dead-letter queue, so the dead letters have nowhere to move.
        return Ok(());
    }
    for queue in [name, target.as_str()] {
        if !is_queue(&state, queue) || state.topic_named(queue).is_none() {
            return Ok(());
        }
    }
    let filter = FailedRecordFilter { group: name.to_owned(), ..Default::default() };
    transfer(caller, &state, filter, &target).await.map(drop)
}

/// Replaces the selected dead letters with new messages in the queue `target`. Returns their
/// number.
///
/// DURABILITY: each letter is copied before it is dropped. If the request fails in between, its
/// repetition copies some messages a second time.
async fn transfer(
    caller: &Caller,
    state: &State,
    filter: FailedRecordFilter,
    target: &str,
) -> Result<u64, Fault> {
    let name = &filter.group.clone();
    let mut request =
        ListFailedRecordsRequest { filter: Some(filter), with_records: true, ..Default::default() };
    let mut count = 0;
    loop {
        let mut page = caller.call(request.clone()).await?;
        if name == target {
            // DURABILITY: the queue remains, so it keeps the letters that cannot be read.
            page.records.retain(|letter| letter.record.is_some());
        }
        if !page.records.is_empty() {
            check_keeps_messages(state, target)?;
        }
        count += page.records.len() as u64;
        let drops: Vec<_> = page.records.iter().map(|letter| drop_of(name, letter)).collect();
        let records = page.records.into_iter().filter_map(|letter| {
            // The copy is no longer in the topic of its subscription, so it needs its SNS envelope
            // now.
            let FailedRecord { topic, partition, offset, record, first_failed_ms, .. } = letter;
            let letter = Delivery {
                topic,
                partition,
                offset,
                record,
                append_time_ms: first_failed_ms,
                ..Delivery::default()
            };
            sns::notification::wrap(state, name, letter).record
        });
        let without_ids = records.map(|mut record| {
            // DURABILITY: a dead letter does not expire, but its copy is an ordinary record.
            record.headers.retain(|header| header.name != EXPIRES_AT);
            (String::new(), record)
        });
        let without_ids = without_ids.collect();
        if let (_, Some(fault)) = produce(caller, target, without_ids).await {
            return Err(fault);
        }
        let drops: Vec<_> = drops.into_iter().map(|request| caller.call(request)).collect();
        for dropped in join_limited(CONCURRENT_DROPS, drops).await {
            dropped?;
        }
        if page.next_page_token.is_empty() {
            return Ok(count);
        }
        request.page_token = page.next_page_token;
    }
}

fn drop_of(queue: &str, letter: &FailedRecord) -> DropRecordsRequest {
    let filter = FailedRecordFilter {
        group: queue.to_owned(),
        topic: letter.topic.clone(),
        partition: Some(letter.partition),
        offset: Some(letter.offset),
        ..FailedRecordFilter::default()
    };
    DropRecordsRequest { filter: Some(filter), ..DropRecordsRequest::default() }
}

fn is_queue(state: &State, name: &str) -> bool {
    state.groups().named(name).is_some_and(|group| group.mode().is_queue())
}
