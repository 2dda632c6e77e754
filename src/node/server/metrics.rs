//! The metrics of the node. Prometheus reads them from the components' own counters and state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quipu_api::counters::TopicCounters;
use quipu_api::limits::quota::Usage;
use quipu_api::{Context, Counters, code_name};
use quipu_control::IsReady;
use quipu_engine::cluster::command::topic_of;
use quipu_engine::cluster::{HealthTotals, LinkTotals, MirrorStatus, Node, State};
use quipu_engine::partition::Handle;
use quipu_engine::raft;
use quipu_engine::telemetry::{
    CollectedMetric, DurationHistogram, MetricDescriptor, Metrics, Read, SampleSource, Series,
};
use quipu_link::standby;
use quipu_protocol::proto::internal::{GetMeasurementsResponse, GroupLag, QueueTotals, Stall};
use quipu_protocol::proto::stream::ClientMemory;
use quipu_protocol::proto::{Method, error};
use quipu_protocol::tls::NodeTls;
use quipu_protocol::types::{Id, LogId, NodeId, now_ms};

/// Maximum number of groups with metrics of their own: those with the most unread records.
const GROUPS_MAX: usize = 1_000;
/// Maximum number of members with metrics of their own.
const STALLS_MAX: usize = 1_000;
/// A node that sent nothing for this time counts as down.
const ALIVE_WITHIN: Duration = Duration::from_secs(3);
const TOPIC_LABELS: &[&str] = &["topic", "topic_id"];

/// The state of a node at the time of a scrape.
#[derive(Debug)]
pub(super) struct Snapshot {
    context: Context,
    state: Arc<State>,
    health: HealthTotals,
    measured: Arc<GetMeasurementsResponse>,
    is_ready: bool,
}

/// Creates the metrics of a node. The returned source is set once the node runs.
pub(super) fn new() -> (Arc<Metrics>, SampleSource<Snapshot>) {
    Metrics::new(METRICS)
}

/// Returns the descriptions of all metrics of a node.
pub fn catalog() -> Vec<MetricDescriptor> {
    new().0.catalog().to_vec()
}

/// Connects the metrics with the node.
pub(super) fn connect(source: &SampleSource<Snapshot>, context: Context, is_ready: IsReady) {
    source.set(move || Snapshot {
        state: context.node().state(),
        health: context.node().health(),
        measured: context.measured().own(),
        is_ready: is_ready.borrow().is_ok(),
        context: context.clone(),
    });
}

impl Snapshot {
    fn node(&self) -> &Node {
        self.context.node()
    }

    fn counters(&self) -> &Counters {
        self.context.counters()
    }

    fn raft(&self) -> &raft::Counters {
        self.node().partition_shards().counters()
    }

    fn leaders(&self) -> u64 {
        self.node().registry().select(Handle::is_leader).len() as u64
    }

    fn messages_dropped(&self) -> Vec<Series> {
        self.raft().dropped().into_iter().map(|(reason, n)| series(reason.name(), n)).collect()
    }

    fn task_failures(&self) -> Vec<Series> {
        let counts = self.context.runner().count_failures();
        counts.into_iter().map(|(task, count)| series(task, count)).collect()
    }

    fn is_alive(&self, id: NodeId) -> bool {
        self.node().liveness().is_alive(id, ALIVE_WITHIN)
    }

    fn nodes_alive(&self) -> u64 {
        self.state.nodes().filter(|node| self.is_alive(node.node_id())).count() as u64
    }

    fn group_members(&self) -> u64 {
        self.state.groups().iter().map(|group| group.members.len() as u64).sum()
    }

    fn partitions_rebalancing(&self) -> u64 {
        let assignments = self.state.groups().iter().flat_map(|group| &group.assignments);
        assignments.filter(|assignment| assignment.is_revoked()).count() as u64
    }

    /// Returns the lags with the names of the groups.
    fn groups(&self) -> impl Iterator<Item = (&str, &GroupLag)> {
        let name = |lag: &GroupLag| Some(self.state.groups().get(lag.group_id?)?.name.as_str());
        let groups = self.measured.groups.iter().take(GROUPS_MAX);
        groups.filter_map(move |lag| Some((name(lag)?, lag)))
    }

    /// Returns a measure of each group's lag. A lag that may be larger is not reported as 0.
    fn lags(&self, value: fn(&GroupLag) -> u64) -> Vec<Series> {
        let known = self.groups().filter(|(_, lag)| lag.records > 0 || lag.unknown_partitions == 0);
        known.map(|(group, lag)| series(group, value(lag))).collect()
    }

    fn unknown_lags(&self) -> Vec<Series> {
        self.groups().map(|(group, lag)| series(group, lag.unknown_partitions)).collect()
    }

    /// Returns a number for each queue.
    fn queues(&self, value: fn(&QueueTotals) -> u64) -> Vec<Series> {
        let totals = self.groups().filter_map(|(group, lag)| Some((group, lag.queue.as_ref()?)));
        totals.map(|(group, totals)| series(group, value(totals))).collect()
    }

    /// Returns the time since which members have committed nothing, although there are records for
    /// them.
    fn stalled_members(&self) -> Vec<Series> {
        let mut longest: BTreeMap<Vec<String>, u64> = BTreeMap::new();
        for Stall { group_id, member_id, since_ms, .. } in
            self.measured.stalls.iter().take(STALLS_MAX)
        {
            let group = group_id.and_then(|id| self.state.groups().get(id));
            let member = group.and_then(|group| Some((group, group.member((*member_id)?)?)));
            let Some((group, member)) = member else { continue };
            let labels = vec![group.name.clone(), member.client_id.clone(), member.address.clone()];
            let seconds = u64::try_from((now_ms() - since_ms) / 1000).unwrap_or(0);
            longest
                .entry(labels)
                .and_modify(|known| *known = seconds.max(*known))
                .or_insert(seconds);
        }
        longest.into_iter().collect()
    }

    /// Returns the size of the replicas on this node by topic.
    fn stored_bytes(&self) -> Vec<Series> {
        let mut topics: BTreeMap<_, u64> = BTreeMap::new();
        for replica in &self.measured.replicas {
            let topic = topic_of(LogId::of(replica.log_id)).map(|(topic, _)| topic);
            if let Some(topic) = topic.and_then(|topic| self.state.topic(topic)) {
                *topics.entry((&topic.name, topic.id)).or_default() += replica.bytes;
            }
        }
        let labels = |name: &String, id: Id| vec![name.clone(), id.uuid().to_string()];
        topics.into_iter().map(|((name, id), bytes)| (labels(name, id), bytes)).collect()
    }

    fn not_compacted(&self) -> Vec<Series> {
        let mut counts = BTreeMap::new();
        for obstacle in self.context.obstacles().0.load().values() {
            *counts.entry(format!("{:?}", obstacle.cause).to_lowercase()).or_insert(0) += 1;
        }
        counts.iter().map(|(cause, count)| series(cause, *count)).collect()
    }

    /// Returns the mirrors that this node runs, unless they are those of a standby.
    fn mirrors_of_links(&self) -> impl Iterator<Item = MirrorStatus> {
        let all = self.context.mirrors().all().into_iter().map(|(_, mirror)| mirror);
        all.filter(|mirror| self.state.link(&mirror.link).is_some())
    }

    /// Returns a value of the pair, or no series if the cluster has no standby.
    fn of_pair(&self, value: fn(&standby::status::Gauges) -> u64) -> Vec<Series> {
        let gauges = standby::status::gauges(&self.context, &self.state);
        gauges.iter().map(|gauges| series(&gauges.name, value(gauges))).collect()
    }

    /// Returns a total or a maximum over the mirrored partitions of each link.
    fn by_link(&self, value: fn(&MirrorStatus) -> u64, add: fn(u64, u64) -> u64) -> Vec<Series> {
        let mut links = BTreeMap::new();
        for mirror in self.mirrors_of_links() {
            let value = value(&mirror);
            links
                .entry(mirror.link)
                .and_modify(|total| *total = add(*total, value))
                .or_insert(value);
        }
        links.iter().map(|(link, total)| series(link, *total)).collect()
    }

    /// Returns the number of mirrored partitions by link and state.
    fn mirrors(&self) -> Vec<Series> {
        let mut counts = BTreeMap::new();
        for mirror in self.mirrors_of_links() {
            let state = mirror.state().as_str_name().trim_start_matches("MIRROR_STATE_");
            *counts.entry(vec![mirror.link, state.to_lowercase()]).or_insert(0) += 1;
        }
        counts.into_iter().collect()
    }

    fn link_totals(&self, value: fn(&LinkTotals) -> u64) -> Vec<Series> {
        let totals = self.context.mirrors().totals();
        let of_links = totals.iter().filter(|(link, _)| self.state.link(link).is_some());
        of_links.map(|(link, totals)| series(link, value(totals))).collect()
    }

    fn requests(&self) -> Vec<Series> {
        let labels = |method: Method, code| vec![method.name().into(), code_name(code).into()];
        let calls =
            self.counters().calls().map(|(method, code, count)| (labels(method, code), count));
        // Responses to Kafka clients have an error for each partition, and none for the request.
        let kafka = self.counters().kafka().into_iter().map(|(name, durations)| {
            (vec![name.to_owned(), code_name(error::Code::Ok).to_owned()], durations.count())
        });
        calls.chain(kafka).collect()
    }

    fn request_durations(&self) -> Vec<Series<DurationHistogram>> {
        let durations = self.counters().durations();
        let durations = durations.map(|(method, durations)| (method.name(), durations));
        let all = durations.chain(self.counters().kafka());
        all.map(|(name, durations)| (vec![name.to_owned()], durations)).collect()
    }

    fn by_method(counts: impl Iterator<Item = (Method, u64)>) -> Vec<Series> {
        counts.map(|(method, count)| series(method.name(), count)).collect()
    }

    fn errors(&self) -> Vec<Series> {
        let errors = self.counters().rejected().into_iter();
        errors.map(|(reason, count)| series(reason.name(), count)).collect()
    }

    /// Returns the remaining validity of `tls.crt`, or nothing without this file.
    fn certificate_validity(&self) -> Vec<Series> {
        let expires_ms = self.context.channels().tls().and_then(NodeTls::certificate_expires_ms);
        let seconds = |ms: i64| u64::try_from((ms - now_ms()) / 1000).unwrap_or(0);
        expires_ms.map(|ms| (vec![], seconds(ms))).into_iter().collect()
    }

    fn kafka_clients(&self) -> Vec<Series> {
        let clients = self.counters().kafka_clients();
        let series = |((name, version), count): (&(String, String), &u64)| {
            (vec![name.clone(), version.clone()], *count)
        };
        clients.iter().map(series).collect()
    }

    /// Returns the number of bytes in use, and their maximum.
    fn client_memory(&self) -> (u64, u64) {
        self.context.clients().memory.get().map_or_default(ClientMemory::used_bytes)
    }

    fn open_connections(&self) -> u64 {
        let opened = load(&self.counters().connections_taken);
        opened.saturating_sub(load(&self.counters().connections_ended))
    }

    fn connections_refused(&self) -> Vec<Series> {
        vec![
            series("all", load(&self.counters().connections_refused)),
            series("per_ip", load(&self.counters().connections_refused_of_address)),
        ]
    }

    fn routed_dead_letters(&self) -> Vec<Series> {
        let counters = self.counters();
        vec![
            series("stored", load(&counters.dead_letters_routed)),
            series("unroutable", load(&counters.dead_letters_unroutable)),
        ]
    }

    fn published_copies(&self) -> Vec<Series> {
        let counters = self.counters();
        vec![
            series("stored", load(&counters.copies_stored)),
            series("failed", load(&counters.copies_failed)),
            series("unroutable", load(&counters.unroutable)),
        ]
    }

    fn queue_outcomes(&self) -> Vec<Series> {
        let counters = self.counters();
        vec![
            series("finished", load(&counters.queue_finished)),
            series("failed", load(&counters.queue_failed)),
            series("rejected", load(&counters.queue_rejected)),
            series("postponed", load(&counters.queue_postponed)),
        ]
    }

    fn filtered_records(&self) -> Vec<Series> {
        let counters = self.counters();
        vec![
            series("matched", load(&counters.filter_matched)),
            series("skipped", load(&counters.filter_skipped)),
            series("unreadable", load(&counters.filter_unreadable)),
        ]
    }

    fn webhook_requests(&self) -> Vec<Series> {
        let counters = self.counters();
        vec![
            series("delivered", load(&counters.webhook_delivered)),
            series("failed", load(&counters.webhook_failed)),
            series("postponed", load(&counters.webhook_postponed)),
        ]
    }

    fn transactions(&self) -> Vec<Series> {
        let counters = self.counters();
        vec![
            series("committed", load(&counters.transactions_committed)),
            series("aborted", load(&counters.transactions_aborted)),
        ]
    }

    fn by_user(&self, value: fn(&Usage) -> u64) -> Vec<Series> {
        self.context
            .clients()
            .usages
            .all()
            .iter()
            .map(|(name, usage)| series(name, value(usage)))
            .collect()
    }

    /// Returns the traffic of topics. A deleted topic has no name any more, so it is left out.
    fn by_topic(&self, value: fn(&TopicCounters) -> &AtomicU64) -> Vec<Series> {
        let topics = self.counters().topics();
        let labels =
            |id: uuid::Uuid| Some(vec![self.state.topic(id.into())?.name.clone(), id.to_string()]);
        topics.iter().filter_map(|(id, of)| Some((labels(*id)?, load(value(of))))).collect()
    }
}

fn series(label: &str, value: u64) -> Series {
    (vec![label.to_owned()], value)
}

fn load(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

static METRICS: &[CollectedMetric<Snapshot>] = &[
    CollectedMetric::new(
        "quipu_raft_replicas",
        "Replicas on this node",
        Read::Gauge(|s| s.node().registry().len() as u64),
    ),
    CollectedMetric::new(
        "quipu_raft_leaders",
        "Replicas on this node that lead their partition",
        Read::Gauge(Snapshot::leaders),
    ),
    CollectedMetric::new(
        "quipu_raft_elections",
        "Elections that replicas on this node started",
        Read::Counter(|s| load(&s.raft().elections)),
    ),
    CollectedMetric::new(
        "quipu_raft_leader_changes",
        "Changes of leader that replicas on this node observed",
        Read::Counter(|s| load(&s.raft().leader_changes)),
    ),
    CollectedMetric::new(
        "quipu_raft_messages_dropped",
        "Dropped Raft messages from other nodes, by reason",
        Read::Counters(&["reason"], Snapshot::messages_dropped),
    ),
    CollectedMetric::new(
        "quipu_raft_inbox_full",
        "Raft messages dropped because the queue of a shard was full",
        Read::Counter(|s| load(&s.raft().inbox_full)),
    ),
    CollectedMetric::new(
        "quipu_raft_invalid_messages_received",
        "Raft messages that were damaged, malformed or from another cluster",
        Read::Counter(|s| load(&s.raft().frames_rejected)),
    ),
    CollectedMetric::new(
        "quipu_raft_send_queue_full",
        "Raft messages dropped because the send queue of a node was full",
        Read::Counter(|s| load(&s.raft().frames_lost)),
    ),
    CollectedMetric::new(
        "quipu_raft_appends_blocked_by_disk_space",
        "Appends that waited for free disk space",
        Read::Counter(|s| load(&s.raft().appends_stalled)),
    ),
    CollectedMetric::new(
        "quipu_raft_catch_up_reads",
        "Disk reads for followers that catch up",
        Read::Counter(|s| load(&s.raft().cold_reads)),
    ),
    CollectedMetric::bytes(
        "quipu_storage_disk_free",
        "Free space on the disk of the data directory",
        Read::Gauge(|s| s.node().dir().free_bytes().unwrap_or(0)),
    ),
    CollectedMetric::bytes(
        "quipu_storage_disk_free_limit",
        "Minimum free disk space, storage.disk_free_limit. Below it, appends fail",
        Read::Gauge(|s| s.node().dir().disk_free_limit_bytes()),
    ),
    CollectedMetric::new(
        "quipu_storage_failed",
        "1 after a failed write or sync. The node must be restarted",
        Read::Gauge(|s| s.node().dir().check().is_err().into()),
    ),
    CollectedMetric::bytes(
        "quipu_storage_truncated",
        "Unsynced entries that were cut off after a crash. They were never acknowledged as durable",
        Read::Counter(|s| s.node().dir().truncated_bytes()),
    ),
    CollectedMetric::bytes(
        "quipu_storage_redo_written",
        "Bytes written to the redo log, through which small appends share a sync",
        Read::Counter(|s| s.node().dir().redo_counts().written_bytes),
    ),
    CollectedMetric::new(
        "quipu_storage_redo_bypasses",
        "Syncs of small appends that were slower, because the redo log or the disk was full",
        Read::Counter(|s| s.node().dir().redo_counts().bypasses),
    ),
    CollectedMetric::seconds(
        "quipu_storage_fsync_duration",
        "Duration of syncs to disk",
        Read::Histogram(|s| s.node().dir().syncs()),
    ),
    CollectedMetric::seconds(
        "quipu_storage_disk_wait",
        "Time for which the oldest unfinished call has waited for the disk",
        Read::Gauge(|s| s.node().dir().disk_wait().as_secs()),
    ),
    CollectedMetric::new(
        "quipu_cluster_metadata_index",
        "Index up to which this node has applied the cluster metadata",
        Read::Gauge(|s| s.state.applied_index()),
    ),
    CollectedMetric::new(
        "quipu_cluster_nodes",
        "Registered nodes",
        Read::Gauge(|s| s.state.nodes().len() as u64),
    ),
    CollectedMetric::new(
        "quipu_cluster_nodes_alive",
        "Registered nodes that this node receives messages from, and itself",
        Read::Gauge(Snapshot::nodes_alive),
    ),
    CollectedMetric::new(
        "quipu_cluster_topics",
        "Topics",
        Read::Gauge(|s| s.state.topics().len() as u64),
    ),
    CollectedMetric::new(
        "quipu_cluster_partitions",
        "Partitions of all topics",
        Read::Gauge(|s| s.state.partitions() as u64),
    ),
    CollectedMetric::new(
        "quipu_cluster_partitions_offline",
        "Partitions that accept no records, because no leader has a majority of the replicas",
        Read::Gauge(|s| s.health.offline),
    ),
    CollectedMetric::new(
        "quipu_cluster_partitions_under_replicated",
        "Partitions with a replica that is down, stopped or behind",
        Read::Gauge(|s| s.health.under_replicated),
    ),
    CollectedMetric::seconds(
        "quipu_retention_delay",
        "Time by which records are kept longer than configured, because the clocks have jumped or \
         the cluster was off",
        Read::Gauge(|s| s.state.retention_delay_ms(now_ms()) / 1000),
    ),
    CollectedMetric::new(
        "quipu_node_ready",
        "1 if this node accepts requests and its replicas have caught up",
        Read::Gauge(|s| s.is_ready.into()),
    ),
    CollectedMetric::new(
        "quipu_node_draining",
        "1 while this node stops, after it has transferred its leaderships",
        Read::Gauge(|s| s.context.is_draining().into()),
    ),
    CollectedMetric::new(
        "quipu_groups",
        "Consumer groups",
        Read::Gauge(|s| s.state.groups().iter().len() as u64),
    ),
    CollectedMetric::new(
        "quipu_group_members",
        "Members of all groups",
        Read::Gauge(Snapshot::group_members),
    ),
    CollectedMetric::new(
        "quipu_group_local_members",
        "Members of groups that are connected to this node",
        Read::Gauge(|s| s.context.sessions().len() as u64),
    ),
    CollectedMetric::new(
        "quipu_group_partitions_rebalancing",
        "Partitions that move from one member to another",
        Read::Gauge(Snapshot::partitions_rebalancing),
    ),
    CollectedMetric::new(
        "quipu_group_offset_commits",
        "Offsets that groups committed through this node",
        Read::Counter(|s| load(&s.counters().offsets_committed)),
    ),
    CollectedMetric::new(
        "quipu_group_offset_commit_failures",
        "Offset commits through this node that failed or whose outcome is unknown",
        Read::Counter(|s| load(&s.counters().offsets_rejected)),
    ),
    CollectedMetric::new(
        "quipu_group_records_missed",
        "Records that retention deleted before a group read them",
        Read::Counter(|s| load(&s.counters().records_missed)),
    ),
    CollectedMetric::new(
        "quipu_records_compacted",
        "Records that compaction has removed, because a later one has the same key",
        Read::Counter(|s| load(&s.counters().records_compacted)),
    ),
    CollectedMetric::new(
        "quipu_partitions_not_compacted",
        "Replicas of this node that should be compacted and cannot. `quipu doctor` names them",
        Read::Gauges(&["cause"], Snapshot::not_compacted),
    ),
    CollectedMetric::new(
        "quipu_group_members_expired",
        "Members that were removed because their session timed out",
        Read::Counter(|s| load(&s.counters().members_expired)),
    ),
    CollectedMetric::new(
        "quipu_group_lag_records",
        "Unread records of a group in the partitions that this node leads. Sum it over the nodes",
        Read::Gauges(&["group"], |s| s.lags(|lag| lag.records)),
    ),
    CollectedMetric::seconds(
        "quipu_group_lag",
        "Age of the oldest unread record of a group in the partitions that this node leads. Take \
         the maximum of the nodes",
        Read::Gauges(&["group"], |s| s.lags(|lag| lag.seconds)),
    ),
    CollectedMetric::new(
        "quipu_group_lag_unknown_partitions",
        "Partitions that this node leads and the lag of a group omits, because its Kafka clients \
         have not committed there yet. Unless the sum over the nodes is 0, the lag is a lower \
         bound",
        Read::Gauges(&["group"], Snapshot::unknown_lags),
    ),
    CollectedMetric::seconds(
        "quipu_group_member_stalled",
        "Time for which a member has committed in none of its partitions, although one that this \
         node leads has records for it. Missing while it advances",
        Read::Gauges(&["group", "client", "address"], Snapshot::stalled_members),
    ),
    CollectedMetric::new(
        "quipu_queue_leased",
        "Records of a queue that workers have, in the partitions that this node leads. Sum it \
         over the nodes",
        Read::Gauges(&["group"], |s| s.queues(|totals| totals.leased)),
    ),
    CollectedMetric::new(
        "quipu_queue_retrying",
        "Records of a queue that wait for another delivery, in the partitions that this node leads",
        Read::Gauges(&["group"], |s| s.queues(|totals| totals.retrying)),
    ),
    CollectedMetric::new(
        "quipu_queue_delayed",
        "Records of a queue that wait for their delivery time, in the partitions that this node \
         leads",
        Read::Gauges(&["group"], |s| s.queues(|totals| totals.delayed)),
    ),
    CollectedMetric::new(
        "quipu_queue_dead_letters",
        "Records of a queue that wait for an operator, in the partitions that this node leads",
        Read::Gauges(&["group"], |s| s.queues(|totals| totals.dead_letters)),
    ),
    CollectedMetric::new(
        "quipu_queue_full_partitions",
        "Partitions in which a queue delivers no new records, because too many are unfinished",
        Read::Gauges(&["group"], |s| s.queues(|totals| totals.full_partitions)),
    ),
    CollectedMetric::new(
        "quipu_queue_overdue_partitions",
        "Partitions in which the unfinished records of a queue are older than their topic's age \
         limit, so that retention waits for them",
        Read::Gauges(&["group"], |s| s.queues(|totals| totals.overdue_partitions)),
    ),
    CollectedMetric::new(
        "quipu_queue_open_breakers",
        "Partitions in which the circuit breaker of a queue is open",
        Read::Gauges(&["group"], |s| s.queues(|totals| totals.open_breakers)),
    ),
    CollectedMetric::new(
        "quipu_queue_expired_records",
        "Records that queues have dropped because their time to live had ended",
        Read::Counter(|s| load(&s.counters().queue_expired)),
    ),
    CollectedMetric::new(
        "quipu_queue_trimmed_records",
        "Records that queues have dropped because they were above their maximum length",
        Read::Counter(|s| load(&s.counters().queue_trimmed)),
    ),
    CollectedMetric::new(
        "quipu_queue_purged_records",
        "Unfinished records that clients have dropped, or skipped by purging or resetting a queue",
        Read::Counter(|s| load(&s.counters().queue_purged)),
    ),
    CollectedMetric::new(
        "quipu_queue_discarded_records",
        "Messages that AMQP consumers have rejected in queues without a dead-letter exchange",
        Read::Counter(|s| load(&s.counters().queue_discarded)),
    ),
    CollectedMetric::new(
        "quipu_queue_routed_dead_letters",
        "Dead letters that this node has published to the route of their queue. An unroutable \
         dead letter is dropped",
        Read::Counters(&["outcome"], Snapshot::routed_dead_letters),
    ),
    CollectedMetric::new(
        "quipu_amqp_processing_timeouts",
        "AMQP channels that this node has closed because a message stayed unacknowledged for \
         longer than the processing timeout",
        Read::Counter(|s| load(&s.counters().amqp_timeouts)),
    ),
    CollectedMetric::new(
        "quipu_published_copies",
        "Copies of published records that this node has stored in queues, or could not store. A \
         record that reaches no queue counts once, as unroutable",
        Read::Counters(&["outcome"], Snapshot::published_copies),
    ),
    CollectedMetric::new(
        "quipu_filtered_records",
        "Records for which this node has evaluated the filter of a group",
        Read::Counters(&["outcome"], Snapshot::filtered_records),
    ),
    CollectedMetric::new(
        "quipu_webhook_requests",
        "Requests that this node has sent to webhooks",
        Read::Counters(&["outcome"], Snapshot::webhook_requests),
    ),
    CollectedMetric::new(
        "quipu_transactions",
        "Transactions that clients have committed or aborted through this node",
        Read::Counters(&["outcome"], Snapshot::transactions),
    ),
    CollectedMetric::new(
        "quipu_transactions_recovered",
        "Transactions that partitions of this node ended after the failure of a client or a node, \
         or after their timeout",
        Read::Counter(|s| load(&s.counters().transactions_resolved)),
    ),
    CollectedMetric::seconds(
        "quipu_transaction_open",
        "Time for which readers have waited for the oldest open transaction in the partitions \
         that this node leads",
        Read::Gauge(|s| load(&s.counters().transaction_open_ms) / 1000),
    ),
    CollectedMetric::new(
        "quipu_queue_deliveries",
        "Records that workers of queues got through this node",
        Read::Counter(|s| load(&s.counters().queue_deliveries)),
    ),
    CollectedMetric::new(
        "quipu_queue_outcomes",
        "Records that workers of queues have finished, could not process, rejected or returned \
         unprocessed through this node",
        Read::Counters(&["outcome"], Snapshot::queue_outcomes),
    ),
    CollectedMetric::new(
        "quipu_standby_is_primary",
        "1 if this node serves applications, and 0 in a standby. Only in a pair of clusters",
        Read::Gauges(&["cluster_name"], |s| s.of_pair(|pair| pair.is_primary.into())),
    ),
    CollectedMetric::new(
        "quipu_standby_is_ready",
        "0 if this node knows why the standby cannot take over without a loss, and otherwise 1",
        Read::Gauges(&["cluster_name"], |s| s.of_pair(|pair| pair.is_ready.into())),
    ),
    CollectedMetric::new(
        "quipu_standby_stopped",
        "1 if the standby does not follow its primary until an operator intervenes",
        Read::Gauges(&["cluster_name"], |s| s.of_pair(|pair| pair.is_stopped.into())),
    ),
    CollectedMetric::seconds(
        "quipu_standby_lag",
        "Age of the first change that the standby may lack: the time for which the other cluster \
         has been silent, or the lag of the partitions that this node mirrors",
        Read::Gauges(&["cluster_name"], |s| s.of_pair(|pair| pair.lag.as_secs())),
    ),
    CollectedMetric::new(
        "quipu_standby_diverged_topics",
        "Topics that are set aside, because some of their records never reached the primary",
        Read::Gauges(&["cluster_name"], |s| s.of_pair(|pair| pair.diverged_topics.into())),
    ),
    CollectedMetric::new(
        "quipu_link_partitions",
        "Partitions that this node mirrors from another cluster, by state",
        Read::Gauges(&["link", "state"], Snapshot::mirrors),
    ),
    CollectedMetric::new(
        "quipu_link_lag_records",
        "Records that are not copied yet, in the partitions that this node mirrors. Sum it over \
         the nodes",
        Read::Gauges(&["link"], |s| s.by_link(MirrorStatus::lag_records, |a, b| a + b)),
    ),
    CollectedMetric::seconds(
        "quipu_link_lag",
        "Age of the first record that is not copied yet, or may not be, because the other cluster \
         does not answer. Take the maximum of the nodes",
        Read::Gauges(&["link"], |s| s.by_link(|mirror| mirror.lag_ms() / 1000, u64::max)),
    ),
    CollectedMetric::bytes(
        "quipu_link_received",
        "Size of the entries that this node copied from another cluster",
        Read::Counters(&["link"], |s| s.link_totals(|totals| totals.received_bytes)),
    ),
    CollectedMetric::new(
        "quipu_link_records_missed",
        "Records that the other cluster deleted before they were copied",
        Read::Counters(&["link"], |s| s.link_totals(|totals| totals.missed_records)),
    ),
    CollectedMetric::new(
        "quipu_link_topics_not_mirrored",
        "Topics that match a link but are not mirrored, because this cluster has other topics of \
         the same name. Take the maximum of the nodes",
        Read::Gauges(&["link"], |s| s.link_totals(|totals| totals.not_mirrored)),
    ),
    CollectedMetric::new(
        "quipu_rpc_requests",
        "Completed requests by method and gRPC status code",
        Read::Counters(&["method", "code"], Snapshot::requests),
    ),
    CollectedMetric::seconds(
        "quipu_rpc_request_duration",
        "Time from the receipt of a request to its response. On a ProduceStream, each batch counts",
        Read::Histograms(&["method"], Snapshot::request_durations),
    ),
    CollectedMetric::new(
        "quipu_rpc_requests_in_flight",
        "Requests in progress, without streams",
        Read::Gauge(|s| load(&s.counters().in_flight)),
    ),
    CollectedMetric::new(
        "quipu_rpc_forwarded",
        "Requests that this node forwarded to a leader",
        Read::Counters(&["method"], |s| Snapshot::by_method(s.counters().forwarded())),
    ),
    CollectedMetric::new(
        "quipu_rpc_errors",
        "Failed requests by the reason in the error",
        Read::Counters(&["reason"], Snapshot::errors),
    ),
    CollectedMetric::new(
        "quipu_rpc_open_streams",
        "Open streams",
        Read::Gauges(&["method"], |s| Snapshot::by_method(s.counters().streams())),
    ),
    CollectedMetric::bytes(
        "quipu_rpc_received",
        "Size of the batches that this node stored for producers, as they were received",
        Read::Counter(|s| load(&s.counters().bytes_in)),
    ),
    CollectedMetric::bytes(
        "quipu_rpc_sent",
        "Size of the batches that this node sent to consumers, without its own compression",
        Read::Counter(|s| load(&s.counters().bytes_out)),
    ),
    CollectedMetric::new(
        "quipu_rpc_connections",
        "Open client connections",
        Read::Gauge(Snapshot::open_connections),
    ),
    CollectedMetric::new(
        "quipu_kafka_clients",
        "Open connections of Kafka clients, by the name and version that they have sent",
        Read::Gauges(&["name", "version"], Snapshot::kafka_clients),
    ),
    CollectedMetric::new(
        "quipu_rpc_connections_opened",
        "Accepted client connections",
        Read::Counter(|s| load(&s.counters().connections_taken)),
    ),
    CollectedMetric::new(
        "quipu_rpc_connections_refused",
        "Rejected client connections by the limit that was reached",
        Read::Counters(&["limit"], Snapshot::connections_refused),
    ),
    CollectedMetric::seconds(
        "quipu_tls_certificate_validity",
        "Time until the certificate in tls.crt expires. Missing without this file",
        Read::Gauges(&[], Snapshot::certificate_validity),
    ),
    CollectedMetric::new(
        "quipu_tls_reload_failed",
        "1 while the changed files in tls.dir are not valid, so that the node uses the former ones",
        Read::Gauge(|s| {
            s.context.channels().tls().is_some_and(|t| t.reload_error().is_some()).into()
        }),
    ),
    CollectedMetric::new(
        "quipu_oidc_fetch_failed",
        "1 while the node cannot fetch the keys of the OpenID Connect issuer, so that it uses the \
         known keys",
        Read::Gauge(|s| {
            s.context.issuer().is_some_and(|issuer| issuer.fetch_error().is_some()).into()
        }),
    ),
    CollectedMetric::new(
        "quipu_task_failures",
        "Failures of a background task that have lasted for ten seconds, one for each partition, \
         group or link. `quipu doctor` shows the errors",
        Read::Gauges(&["task"], Snapshot::task_failures),
    ),
    CollectedMetric::new(
        "quipu_bucket_requests",
        "Requests of this node to the bucket",
        Read::Counter(|s| load(&s.context.bucket().counters.requests)),
    ),
    CollectedMetric::new(
        "quipu_bucket_errors",
        "Requests to the bucket that have failed",
        Read::Counter(|s| load(&s.context.bucket().counters.errors)),
    ),
    CollectedMetric::bytes(
        "quipu_bucket_read",
        "Size of the objects and ranges that this node has read from the bucket",
        Read::Counter(|s| load(&s.context.bucket().counters.read_bytes)),
    ),
    CollectedMetric::bytes(
        "quipu_bucket_written",
        "Size of the objects that this node has uploaded",
        Read::Counter(|s| load(&s.context.bucket().counters.written_bytes)),
    ),
    CollectedMetric::seconds(
        "quipu_bucket_restore_age",
        "Age of the oldest acknowledged record that the bucket may lack, in the partitions that \
         this node leads. 0 without uploads",
        Read::Gauge(|s| s.context.bucket().unsaved_seconds()),
    ),
    CollectedMetric::bytes(
        "quipu_user_written",
        "Size of the requests with records that a user has sent to this node",
        Read::Counters(&["user"], |s| s.by_user(|usage| load(&usage.written.bytes))),
    ),
    CollectedMetric::bytes(
        "quipu_user_read",
        "Size of the responses with records that a user has got from this node",
        Read::Counters(&["user"], |s| s.by_user(|usage| load(&usage.read.bytes))),
    ),
    CollectedMetric::new(
        "quipu_user_connections",
        "Open connections of a user",
        Read::Gauges(&["user"], |s| s.by_user(|usage| load(&usage.connections))),
    ),
    CollectedMetric::new(
        "quipu_user_calls",
        "Calls and streams of a user that are in progress",
        Read::Gauges(&["user"], |s| s.by_user(|usage| load(&usage.calls))),
    ),
    CollectedMetric::seconds(
        "quipu_user_throttled",
        "Time for which the quota of a user has delayed its requests, added up over the requests",
        Read::Counters(&["user"], |s| s.by_user(|usage| load(&usage.throttled_us) / 1_000_000)),
    ),
    CollectedMetric::new(
        "quipu_produced_batches",
        "Stored record batches",
        Read::Counter(|s| load(&s.counters().batches_in)),
    ),
    CollectedMetric::new(
        "quipu_produced_batches_deduplicated",
        "Retries of record batches that were already stored",
        Read::Counter(|s| load(&s.counters().duplicates)),
    ),
    CollectedMetric::new(
        "quipu_fetched_batches",
        "Record batches sent to consumers",
        Read::Counter(|s| load(&s.counters().batches_out)),
    ),
    CollectedMetric::new(
        "quipu_read_credit_exhausted",
        "Times that a read stream had data but its client had granted no credit",
        Read::Counter(|s| load(&s.counters().credit_stalls)),
    ),
    CollectedMetric::bytes(
        "quipu_append_buffer_used",
        "Memory for appends that are not committed yet",
        Read::Gauge(|s| s.node().registry().append_budget().used_bytes().0),
    ),
    CollectedMetric::bytes(
        "quipu_append_buffer_limit",
        "Maximum memory for uncommitted appends, append_buffer_size",
        Read::Gauge(|s| s.node().registry().append_budget().used_bytes().1),
    ),
    CollectedMetric::bytes(
        "quipu_key_index_used",
        "Memory for the index of reads by key. At its limit, these reads scan the other records",
        Read::Gauge(|s| s.context.key_index().used_bytes().0),
    ),
    CollectedMetric::bytes(
        "quipu_key_index_limit",
        "Maximum memory for the index of reads by key, key_index_size",
        Read::Gauge(|s| s.context.key_index().used_bytes().1),
    ),
    CollectedMetric::bytes(
        "quipu_read_buffer_used",
        "Memory for records that clients have not read yet",
        Read::Gauge(|s| s.context.read_buffer().used_bytes().0),
    ),
    CollectedMetric::bytes(
        "quipu_read_buffer_limit",
        "Maximum memory for records that clients have not read yet, half of client_memory_size",
        Read::Gauge(|s| s.context.read_buffer().used_bytes().1),
    ),
    CollectedMetric::bytes(
        "quipu_client_memory_used",
        "Memory for requests that arrive or are in work, and for other unread responses",
        Read::Gauge(|s| s.client_memory().0),
    ),
    CollectedMetric::bytes(
        "quipu_client_memory_limit",
        "Maximum memory for requests and other unread responses, half of client_memory_size",
        Read::Gauge(|s| s.client_memory().1),
    ),
    CollectedMetric::bytes(
        "quipu_topic_stored",
        "Size of the replicas on this node. Their sum over the nodes is the size of all replicas",
        Read::Gauges(TOPIC_LABELS, Snapshot::stored_bytes),
    ),
    CollectedMetric::new(
        "quipu_topic_produced_records",
        "Records that this node stored for producers",
        Read::Counters(TOPIC_LABELS, |s| s.by_topic(|topic| &topic.records_in)),
    ),
    CollectedMetric::bytes(
        "quipu_topic_produced",
        "Size of the batches that this node stored for producers, as they were received",
        Read::Counters(TOPIC_LABELS, |s| s.by_topic(|topic| &topic.bytes_in)),
    ),
    CollectedMetric::bytes(
        "quipu_topic_appended",
        "Size of the batches that this node stored for producers, after compression",
        Read::Counters(TOPIC_LABELS, |s| s.by_topic(|topic| &topic.bytes_appended)),
    ),
    CollectedMetric::new(
        "quipu_topic_fetched_records",
        "Records that this node sent to consumers",
        Read::Counters(TOPIC_LABELS, |s| s.by_topic(|topic| &topic.records_out)),
    ),
    CollectedMetric::bytes(
        "quipu_topic_fetched",
        "Size of the batches that this node sent to consumers, without its own compression",
        Read::Counters(TOPIC_LABELS, |s| s.by_topic(|topic| &topic.bytes_out)),
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_the_conventions() {
        for described in catalog() {
            let name = &described.name;
            assert!(name.starts_with("quipu_") || name.starts_with("process_"), "{name}");
            assert!(name.chars().all(|c| c.is_ascii_lowercase() || c == '_'), "{name}");
            assert!(!name.contains("__") && !name.ends_with('_'), "{name}");
            let has_suffix = name.ends_with("_total") || name.ends_with("_info");
            assert!(!has_suffix, "{name}: the text format adds this suffix");
            assert_eq!(name.ends_with("_seconds"), described.unit == Some("seconds"), "{name}");
            assert_eq!(name.ends_with("_bytes"), described.unit == Some("bytes"), "{name}");
            assert!(described.help.len() > 5 && !described.help.ends_with('.'), "{name}");
        }
    }
}
