//! TraceRecord: answers "what happened to this record?".
//!
//! Normal work writes nothing for a trace. Acknowledgements, failures and offset commits are
//! commands in the log of the record's partition anyway, so the leader reads the commands after the
//! record. `history` turns them into events. The present state of each group comes from the
//! partition.

mod history;

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;
use quipu_engine::group::subscription::reads_name;
use quipu_engine::group::{Group, Mode};
use quipu_engine::partition::{Content, Handle, QueueRef};
use quipu_protocol::filter::Match;
use quipu_protocol::proto::internal::{ListOpenRequest, OpenRecord, OpenRecordKind};
use quipu_protocol::proto::v1::{self as api, RecordState, TraceKind};

use self::history::History;
use crate::convert::parse_filter;
use crate::leaders::{Kind, send_to_leader};
use crate::peer::RequestContext;
use crate::progress::partitions::GroupPartition;
use crate::queue::content;
use crate::{Context, Error, Route};

/// Serves a TraceRecord request: returns one page of the trace of a record. The leader of the
/// partition builds the page, so another node forwards the request.
pub async fn trace(
    context: &Context,
    request: api::TraceRecordRequest,
    call: RequestContext,
) -> Result<api::TraceRecordResponse, Error> {
    if context.local_state()?.pair().is_standby() {
        // Its log wraps the commands of the primary, so the trace would omit every delivery.
        return Err(Error::Precondition(
            "a standby cannot trace records; ask the primary".to_owned(),
        ));
    }
    // The request has no topic id, and the empty id accepts any topic with this name.
    let target = context.target(&request.topic, "", request.partition).await?;
    let partition = &GroupPartition { topic: request.topic.clone(), target };
    let request = &request;
    let attempt = |hint| async move {
        match context.route(target.log, hint) {
            Route::Local(handle) => {
                Trace { context, handle, partition, offset: request.offset }
                    .page(&request.page_token, call)
                    .await
            }
            Route::Remote(node) if call.may_forward => {
                context.forward(node, request.clone(), call).await
            }
            Route::Remote(_) | Route::Unknown => Err(context.not_leader(target.log)),
        }
    };
    send_to_leader(Kind::Query, call, attempt).await
}

/// The trace of a record in a partition that this node leads.
struct Trace<'a> {
    context: &'a Context,
    handle: Handle,
    partition: &'a GroupPartition,
    offset: u64,
}

impl Trace<'_> {
    /// Returns the page of the trace that `token` names, or the first page if `token` is empty. The
    /// first page begins with the event `Stored`. Only the last page has the present state of the
    /// record in each group.
    async fn page(
        &self,
        token: &str,
        call: RequestContext,
    ) -> Result<api::TraceRecordResponse, Error> {
        let Self { context, offset, .. } = *self;
        // The token is the encoded state of the search. An empty token decodes to a new search.
        let history =
            URL_SAFE_NO_PAD.decode(token).ok().and_then(|token| History::decode(&*token).ok());
        let Some(history) = history else {
            return Err(Error::field("page_token", "that of the previous response"));
        };
        let (append_time_ms, record) = self.read(call).await?;
        let mut response = api::TraceRecordResponse::default();
        if token.is_empty() {
            response.events.push(api::TraceEvent {
                time_ms: append_time_ms,
                kind: TraceKind::Stored.into(),
                ..Default::default()
            });
        }
        let log = self.handle.reader().clone();
        // Only committed entries count, and only those that this replica has stored.
        let last_index = self.handle.status().committed_index.min(log.last_index());
        // The search waits for the disk, so `check_files` runs it on another thread.
        let (events, rest) =
            context.check_files(move || history.read(&log, offset, last_index)).await??;
        context.try_catch_up().await;
        let state = context.node().state();
        response.events.extend(events.into_iter().map(|(id, event)| {
            // A deleted group has no name any more, so the event shows its id.
            let group = state
                .groups()
                .get(id)
                .map_or_else(|| id.uuid().to_string(), |group| group.name.clone());
            api::TraceEvent { group, ..event }
        }));
        if let Some(rest) = rest {
            response.next_page_token = URL_SAFE_NO_PAD.encode(rest.encode_to_vec());
            return Ok(response);
        }
        // The empty name is before all others, so the loop visits all groups.
        for group in state.groups().named_from("") {
            if group.mode() == Mode::Link || !reads_name(group, &self.partition.topic) {
                continue;
            }
            let (state, error) = self.state_in(group, record.clone()).await?;
            response.groups.push(api::RecordStatus {
                group: group.name.clone(),
                state: state.into(),
                error,
            });
        }
        Ok(response)
    }

    /// Returns the append time and the content of the record.
    async fn read(&self, call: RequestContext) -> Result<(i64, Arc<api::LogRecord>), Error> {
        let stored = self.handle.log_start()..self.handle.read_index().await?;
        let content = if stored.contains(&self.offset) {
            let missing = "the offset has no record: its transaction was aborted, or compaction \
                           has removed the record";
            let content = content::read(self.context, self.partition, self.offset, call).await?;
            content.ok_or_else(|| Error::Precondition(missing.to_owned()))?
        } else if let Some(kept) = self.read_kept().await? {
            kept
        } else {
            let expected = format!(
                "that of a stored record: at least {} and below {}",
                stored.start, stored.end
            );
            return Err(Error::field("offset", expected));
        };
        let record = api::LogRecord::decode(content.record)
            .map_err(|_| Error::Unexpected("a record is invalid"))?;
        Ok((content.append_time_ms, Arc::new(record)))
    }

    /// Returns the content of a deleted record that a queue still has, for example as a dead
    /// letter.
    async fn read_kept(&self) -> Result<Option<Content>, Error> {
        let state = self.context.node().state();
        for queue in state.groups().iter() {
            if !queue.mode().is_queue() || !reads_name(queue, &self.partition.topic) {
                continue;
            }
            let kind = OpenRecordKind::Kept.into();
            let request = ListOpenRequest {
                from_offset: self.offset,
                count_max: 1,
                kind,
                ..Default::default()
            };
            if let Some(open) = self.handle.open_records(queue.id, request).await?.pop()
                && open.offset == self.offset
                && let Some(record) = open.record
            {
                return Ok(Some(Content { append_time_ms: open.append_time_ms, record }));
            }
        }
        Ok(None)
    }

    /// Returns the present state of the record in a group, and its last error.
    async fn state_in(
        &self,
        group: &Group,
        record: Arc<api::LogRecord>,
    ) -> Result<(RecordState, String), Error> {
        let GroupPartition { topic, target } = self.partition;
        let start = group.start_offset(target.topic(), target.partition).unwrap_or(0);
        // The cursor is read first. So a record below it that is not open is really finished.
        let cursor = self.handle.scan_start(QueueRef { group: group.id, start }).await?.cursor;
        for kind in [OpenRecordKind::Unfinished, OpenRecordKind::Dead] {
            let request = ListOpenRequest {
                from_offset: self.offset,
                count_max: 1,
                kind: kind.into(),
                ..Default::default()
            };
            let first = self.handle.open_records(group.id, request).await?.pop();
            if let Some(open) = first
                && open.offset == self.offset
            {
                return Ok((state_of(&open), open.error));
            }
        }
        let subscription = group.subscription(topic).cloned().unwrap_or_default();
        if self.offset >= subscription.end(target.partition) {
            return Ok((RecordState::Unsubscribed, String::new()));
        }
        let filter =
            parse_filter(subscription.filter_at(target.partition, self.offset).0)?.map(Arc::new);
        let is_match =
            self.context.compute_filtered(record.encoded_len(), filter, move |_, filter| {
                Ok(filter.is_none_or(|filter| filter.matches_record(&record) == Match::Yes))
            });
        let state = if !is_match.await? {
            RecordState::NotMatching
        } else if self.offset >= cursor {
            RecordState::Waiting
        } else {
            RecordState::Done
        };
        Ok((state, String::new()))
    }
}

fn state_of(record: &OpenRecord) -> RecordState {
    match record {
        OpenRecord { is_dead: true, .. } => RecordState::DeadLetter,
        OpenRecord { is_leased: true, .. } => RecordState::Leased,
        OpenRecord { deliver_at_ms: 1.., .. } => RecordState::Delayed,
        OpenRecord { delivery: 0, .. } => RecordState::Waiting,
        _ => RecordState::Retrying,
    }
}
