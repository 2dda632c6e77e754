//! Runs a [`Mirror`] for each copied partition that this node leads, and shares the connections and
//! the rate limit of each link among them.

use std::collections::HashMap;
use std::sync::Arc;

use quipu_api::Context;
use quipu_api::limits::rate::RateLimit;
use quipu_api::tasks::{Failures, Task};
use quipu_client::{self as client, Client};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::Link;
use quipu_engine::partition::Handle;
use quipu_protocol::types::LogId;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use uuid::Uuid;

use super::mirror::{Job, Mirror};
use super::source::{Source, is_source_of, sources};
use super::wait_for_change;

/// Maximum number of streams of a connection. Servers limit it to 1,000.
const MIRRORS_PER_CLIENT: usize = 500;

/// Runs a task for each mirror that this node leads.
pub(super) struct MirrorTasks {
    context: Context,
    states: watch::Receiver<Arc<State>>,
    /// The limits by link.
    limits: HashMap<String, Arc<RateLimit>>,
    running: HashMap<LogId, RunningMirror>,
    set: JoinSet<()>,
}

struct RunningMirror {
    link: Arc<Link>,
    topic_id: Uuid,
    role_version: u64,
    client: Client,
    task: AbortHandle,
}

impl RunningMirror {
    /// Returns true if the task uses the current addresses and credentials of this link.
    fn is_for(&self, link: &Link) -> bool {
        Source::of(&self.link) == Source::of(link)
    }
}

impl Task for MirrorTasks {
    const NAME: &'static str = "link_mirrors";
    const EFFECT: &'static str = "the link or the standby copies no records";

    async fn step(&mut self) -> Result<(), Failures> {
        self.states.mark_unchanged();
        self.adjust()
    }

    async fn wait(&mut self) {
        wait_for_change(&mut self.states).await;
    }
}

impl MirrorTasks {
    pub(super) fn new(context: &Context) -> Self {
        Self {
            context: context.clone(),
            states: context.node().watch_state(),
            limits: HashMap::new(),
            running: HashMap::new(),
            set: JoinSet::new(),
        }
    }

    /// Starts the missing tasks, and ends those of partitions that this node no longer leads.
    fn adjust(&mut self) -> Result<(), Failures> {
        let jobs = self.jobs();
        let mirrors = self.context.mirrors();
        self.running.retain(|log, running| {
            let is_wanted = jobs.get(log).is_some_and(|job| {
                // The other cluster can have replaced the topic, which changes its id.
                running.is_for(&job.link)
                    && job.topic_id == running.topic_id
                    && job.role_version == running.role_version
            });
            if !is_wanted {
                running.task.abort();
                mirrors.end(*log);
            }
            is_wanted
        });
        while self.set.try_join_next().is_some() {}
        self.set_limits(&jobs);
        let mut failures = Failures::default();
        let mut clients = self.clients();
        for (log, job) in jobs {
            if self.running.contains_key(&log) {
                continue;
            }
            let client = match free_client(&mut clients, &job.link) {
                Ok(client) => client,
                Err(error) => {
                    failures.add(format!("link {}", job.link.name), error);
                    continue;
                }
            };
            let Some(limit) = self.limits.get(&job.link.name).cloned() else {
                // The link was deleted a moment ago.
                continue;
            };
            self.context.mirrors().start(log, &job.link.name);
            let link = job.link.clone();
            let topic_id = job.topic_id;
            let role_version = job.role_version;
            let mirror =
                Mirror { context: self.context.clone(), client: client.clone(), job, limit };
            let task = self.set.spawn(self.context.runner().guard(Self::NAME, mirror.run()));
            self.running.insert(log, RunningMirror { link, topic_id, role_version, client, task });
        }
        failures.into_result()
    }

    /// Gives this node its share of each link's limit: the share of the partitions that it copies.
    fn set_limits(&mut self, jobs: &HashMap<LogId, Job>) {
        let state = self.context.node().state();
        let sources = sources(&self.context, &state);
        self.limits.retain(|name, _| sources.iter().any(|link| link.name == *name));
        for link in &sources {
            let all: usize = state
                .linked_topics()
                .filter(|topic| is_source_of(link, topic))
                .map(|topic| topic.partitions.len())
                .sum();
            let own = jobs.values().filter(|job| job.link.name == link.name).count();
            let share = link.rate_bytes.saturating_mul(own as u64) / all.max(1) as u64;
            // A share of 0 would mean no limit.
            let share = share.max(u64::from(link.rate_bytes > 0));
            self.limits.entry(link.name.clone()).or_default().set(share);
        }
    }

    /// Returns the partitions that this node has to copy: those that it leads, unless their link is
    /// paused or excludes them.
    fn jobs(&self) -> HashMap<LogId, Job> {
        let state = self.context.node().state();
        let mut jobs = HashMap::new();
        for link in sources(&self.context, &state).into_iter().map(Arc::new) {
            for topic in state.linked_topics().filter(|topic| is_source_of(&link, topic)) {
                let name = link.original_name(&topic.name);
                let Some(topic_id) = topic.origin().and_then(|origin| origin.topic) else {
                    continue;
                };
                if link.is_paused || link.excludes(name) {
                    continue;
                }
                for (partition, (log, _)) in (0..).zip(topic.logs()) {
                    let leader = self.context.node().replica(log).filter(Handle::is_leader);
                    let Some(handle) = leader else { continue };
                    let job = Job {
                        link: link.clone(),
                        handle,
                        topic: name.to_owned(),
                        topic_id: topic_id.uuid(),
                        partition,
                        role_version: topic.role.version,
                    };
                    jobs.insert(log, job);
                }
            }
        }
        jobs
    }

    /// Returns the clients in use.
    fn clients(&self) -> Vec<UsedClient> {
        let mut used: HashMap<usize, UsedClient> = HashMap::new();
        for RunningMirror { link, client, .. } in self.running.values() {
            let new =
                || UsedClient { source: Source::of(link), client: client.clone(), mirrors: 0 };
            used.entry(client.id()).or_insert_with(new).mirrors += 1;
        }
        used.into_values().collect()
    }
}

struct UsedClient {
    source: Source,
    client: Client,
    mirrors: usize,
}

/// Returns a client with a free stream, and counts that stream as used.
fn free_client(clients: &mut Vec<UsedClient>, link: &Link) -> Result<Client, client::Error> {
    let source = Source::of(link);
    for used in clients.iter_mut() {
        if used.source == source && used.mirrors < MIRRORS_PER_CLIENT {
            used.mirrors += 1;
            return Ok(used.client.clone());
        }
    }
    let client = source.connect()?;
    clients.push(UsedClient { source, client: client.clone(), mirrors: 1 });
    Ok(client)
}
