//! Reports the mirrors of this node to their origins, and measures what they lack.
//!
//! The streams that copy records do not show how far a mirror is behind: they can be limited,
//! paused or hung. So each node asks the leaders of the origin every second, over a connection of
//! its own.
//!
//! A report also names the first record that this cluster still needs, because it is not copied or
//! a group here has not read it. The origin keeps the records of topics with `retention=consumed`
//! from there on.
//!
//! # Invariants
//! * While the offsets of the groups are unknown, a report omits the needed offset, so that the
//!   origin does not delete records prematurely.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use quipu_api::group::measure::{first_needed, group_offsets};
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Freshness};
use quipu_client::{Client, ClientConfig};
use quipu_engine::cluster::command::{Link, Topic, topic_of};
use quipu_engine::cluster::{MirrorStatus, State, next_tick};
use quipu_engine::partition::Handle;
use quipu_engine::wait;
use quipu_protocol::proto::v1::{
    ErrorDetail, ErrorReason, MirrorLag, MirrorProgress, ReportMirrorsRequest,
};
use quipu_protocol::types::LogId;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::mirror::append_time_at;
use super::source::{Source, is_primary, is_source_of, sources};
use super::{CHECK_INTERVAL, wait_for_change};

/// Time limit for the answer of the origin.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time between two reports.
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of partitions in a report.
const MIRRORS_MAX: usize = 1_000;
/// Interval at which the first needed records are reported. Each change is an entry in the log of
/// the origin. Lower offsets are reported at once.
const NEEDED_INTERVAL: Duration = Duration::from_secs(10);

/// Runs a [`Reporter`] for each link.
pub struct Reporters {
    context: Context,
    states: watch::Receiver<Arc<State>>,
    running: HashMap<String, (Source, AbortHandle)>,
    tasks: JoinSet<()>,
}

impl Reporters {
    pub fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            states: context.node().watch_state(),
            running: HashMap::new(),
            tasks: JoinSet::new(),
        }
    }
}

impl Task for Reporters {
    const NAME: &'static str = "link_reports";
    const EFFECT: &'static str = "the lag of the link is unknown, and its origin keeps all \
                                  records that this cluster may need";

    /// Keeps one `Reporter` running for each link. Restarts a reporter if the addresses or the
    /// credentials of its link have changed.
    async fn step(&mut self) -> Result<(), Failures> {
        let state = self.states.borrow_and_update().clone();
        let links = sources(&self.context, &state);
        let named = |name: &str| links.iter().find(|link| link.name == name);
        self.context.mirrors().retain_links(|name| named(name).is_some());
        self.running.retain(|name, (source, task)| {
            let is_current = named(name).is_some_and(|link| Source::of(link) == *source);
            if !is_current {
                task.abort();
            }
            is_current
        });
        // Remove the aborted tasks from the set.
        while self.tasks.try_join_next().is_some() {}
        let mut failures = Failures::default();
        for link in &links {
            if self.running.contains_key(&link.name) {
                continue;
            }
            let source = Source::of(link);
            let config = ClientConfig { timeout: RESPONSE_TIMEOUT, ..source.client_config() };
            match Client::new(config) {
                Ok(client) => {
                    let context = self.context.clone();
                    let name = link.name.clone();
                    let reporter = Reporter {
                        context,
                        link: name,
                        client,
                        reported: HashMap::new(),
                        in_round: HashSet::new(),
                    };
                    let task =
                        self.tasks.spawn(self.context.runner().guard(Self::NAME, reporter.run()));
                    self.running.insert(link.name.clone(), (source, task));
                }
                Err(error) => failures.add(format!("link {}", link.name), error),
            }
        }
        failures.into_result()
    }

    async fn wait(&mut self) {
        wait_for_change(&mut self.states).await;
    }
}

/// Reports the mirrors of a link.
struct Reporter {
    context: Context,
    link: String,
    client: Client,
    /// The needed offsets that the origin has stored, with the time of the report.
    reported: HashMap<LogId, (u64, Instant)>,
    /// The mirrors that were reported in this round, with the versions of their roles. A change of
    /// the metadata causes a report of only the others, so its cost does not grow with the link.
    in_round: HashSet<(LogId, u64)>,
}

/// A copied partition that this node leads.
struct Mirror<'a> {
    topic: &'a Topic,
    partition: u32,
    handle: Handle,
    /// True if the origin keeps the records until the groups of this cluster have read them.
    is_kept: bool,
}

impl Reporter {
    async fn run(mut self) {
        let mut states = self.context.node().watch_state();
        let mut round_end = Instant::now();
        loop {
            if Instant::now() >= round_end {
                round_end = next_tick(CHECK_INTERVAL);
                self.in_round.clear();
            }
            let state = states.borrow_and_update().clone();
            if let Some(link) =
                sources(&self.context, &state).iter().find(|it| it.name == self.link)
            {
                self.report(&state, link).await;
            }
            sleep(PAUSE).await;
            wait::until(round_end, wait_for_change(&mut states)).await;
        }
    }

    /// Tells the origin the progress of each mirror of the link that this node leads, and notes the
    /// lags that the origin returns.
    async fn report(&mut self, state: &State, link: &Link) {
        let mut mirrors = self.mirrors(state, link);
        let logs: HashSet<_> = mirrors.iter().map(|mirror| mirror.handle.log()).collect();
        // Forget the status of partitions that this node no longer leads.
        self.context.mirrors().set_all(&link.name, link.is_paused, &logs);
        for mirror in
            mirrors.iter().filter(|mirror| link.excludes(link.original_name(&mirror.topic.name)))
        {
            self.context.mirrors().update(mirror.handle.log(), |it| it.is_paused = true);
        }
        self.reported.retain(|log, _| logs.contains(log));
        // The change can be a new group, which needs records at once.
        mirrors.retain(|it| {
            self.in_round.insert((it.handle.log(), it.topic.role.version)) || it.is_kept
        });
        // A group that this node does not know yet may need records that all others have read.
        let is_any_kept = mirrors.iter().any(|mirror| mirror.is_kept);
        let mut groups = None;
        if is_any_kept && let Ok(state) = self.context.state(Freshness::Linearizable).await {
            groups = Some(state);
        }
        for mirrors in mirrors.chunks(MIRRORS_MAX) {
            let mut progress = Vec::with_capacity(mirrors.len());
            for mirror in mirrors {
                progress.push(self.progress(mirror, groups.as_deref()).await);
            }
            let cluster_id = self.context.node().cluster().0.to_string();
            let renamed = !link.rename.is_empty();
            let request = ReportMirrorsRequest { cluster_id, mirrors: progress.clone(), renamed };
            match self.client.report_mirrors(request).await {
                Ok(lags) => {
                    // The origin answers in the order of the request.
                    for ((mirror, sent), lag) in mirrors.iter().zip(&progress).zip(&lags) {
                        self.note(mirror, sent, lag);
                    }
                }
                Err(error) => {
                    let failure = failure_of(error.reason(), &error.to_string());
                    for mirror in mirrors {
                        let note =
                            |status: &mut MirrorStatus| status.report_error = Some(failure.clone());
                        self.context.mirrors().update(mirror.handle.log(), note);
                    }
                }
            }
        }
    }

    fn mirrors<'a>(&self, state: &'a State, link: &Link) -> Vec<Mirror<'a>> {
        let mut mirrors = Vec::new();
        for handle in self.context.node().registry().select(Handle::is_leader) {
            let Some((topic_id, partition)) = topic_of(handle.log()) else { continue };
            let Some(topic) = state.topic(topic_id) else { continue };
            if is_source_of(link, topic) {
                let is_kept = topic.config.is_kept_until_consumed && !is_primary(link);
                mirrors.push(Mirror { topic, partition, handle, is_kept });
            }
        }
        mirrors
    }

    /// Returns the progress of a mirror. `groups` is the newest metadata, if it is known.
    async fn progress(&self, mirror: &Mirror<'_>, groups: Option<&State>) -> MirrorProgress {
        let log = mirror.handle.log();
        let has_contact = self.context.mirrors().get(log).is_some_and(|status| status.has_contact);
        if !has_contact && let Ok(Some(position)) = mirror.handle.origin_position().await {
            let time_ms = append_time_at(&mirror.handle, position);
            self.context.mirrors().note_stored(log, position.tip.end_offset, time_ms);
        }
        let end_offset = mirror.handle.status().high_watermark;
        let mut needed = if mirror.is_kept {
            match groups {
                Some(state) => needed_offset(state, mirror, end_offset).await,
                // An unknown group may need any record. The origin keeps its stored offset.
                None => None,
            }
        } else if mirror.topic.is_compacted() {
            // Compaction has to keep the records that delete their keys until they are copied.
            Some(end_offset)
        } else {
            None
        };
        if let Some(offset) = needed
            && let Some((reported, at)) = self.reported.get(&log)
            && offset >= *reported
            && at.elapsed() < NEEDED_INTERVAL
        {
            // Each change is an entry in the log of the origin. Only a lower offset is urgent.
            needed = None;
        }
        MirrorProgress {
            topic_id: mirror
                .topic
                .origin()
                .and_then(|origin| origin.topic)
                .map_or_else(String::new, |id| id.uuid().to_string()),
            partition: mirror.partition,
            end_offset,
            needed_offset: needed,
        }
    }

    /// Notes the answer of the origin to the progress that was `sent` for a mirror.
    fn note(&mut self, mirror: &Mirror<'_>, sent: &MirrorProgress, lag: &MirrorLag) {
        let log = mirror.handle.log();
        let error = lag.error.as_ref().or(lag.keep_error.as_ref());
        if let (Some(needed), None) = (sent.needed_offset, error) {
            self.reported.insert(log, (needed, Instant::now()));
        }
        self.context.mirrors().update(log, |status| {
            status.report_error = error.map(|error| failure_of(error.reason(), &error.message));
            match lag.error.as_ref().map(ErrorDetail::reason) {
                None => {
                    status.note_skips(&lag.skips);
                    status.note_lag(lag.high_watermark, lag.lag_ms);
                }
                // The origin answers, but has deleted the topic. There will be no further records.
                Some(ErrorReason::UnknownTopicId) => status.note_lag(0, 0),
                Some(_) => {}
            }
        });
    }
}

/// Returns the error that the status of a mirror shows for a failed report.
fn failure_of(reason: ErrorReason, cause: &str) -> ErrorDetail {
    ErrorDetail {
        code: reason.handling().code.into(),
        reason: reason.into(),
        message: format!("cannot report the progress to the other cluster: {cause}"),
        ..ErrorDetail::default()
    }
}

/// Returns the first offset that is not copied or that a group of this cluster has not read. Like
/// any other topic, a mirror keeps its records for its first group.
///
/// DURABILITY: returns `None` if the offsets of the groups are unknown. The origin then keeps what
/// it keeps now.
async fn needed_offset(state: &State, mirror: &Mirror<'_>, end_offset: u64) -> Option<u64> {
    let offsets = group_offsets(state, mirror.topic, mirror.partition, &mirror.handle).await?;
    Some(first_needed(&offsets, mirror.topic.config.needs_subscribers).min(end_offset))
}
