//! Watches the other cluster of the pair, and acts on its status.
//!
//! Each node watches, so that it can confirm its own role and report the peer's silence. Only the
//! leader of the metadata changes the pair.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quipu_api::context::pair::{Contact, PeerClient};
use quipu_api::peer::{CallSource, RequestContext};
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error, Freshness};
use quipu_client::{self as client, Client, ClientConfig};
use quipu_engine::cluster::command::{PairEvent, PairRole};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::wait;
use quipu_protocol::proto::v1::{self as api, ClusterStatus};
use tokio::time::{Instant, sleep, timeout};

use super::change_pair;
use super::rules::{Sides, react};
use crate::source::Source;

/// The time limit for an answer of the peer, which waits for up to a second.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time without an answer after which the peer counts as silent, and a sealed primary reopens.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The interval at which a node that may not serve says so in its log.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the time since the last answer if a request has failed since, or else zero.
pub(super) fn delay(contact: &Contact) -> Duration {
    let is_late = !contact.error.is_empty() || contact.answered.elapsed() > RESPONSE_TIMEOUT;
    if is_late { contact.answered.elapsed() } else { Duration::ZERO }
}

/// Returns the time for which the peer has been silent, or `None` while it answers.
pub(super) fn silence(contact: &Contact) -> Option<Duration> {
    let silence = contact.answered.elapsed();
    (contact.status.is_none() || silence > SILENCE_MAX).then_some(silence)
}

/// Returns this node's client of the other cluster of the pair. It remembers which nodes answer.
pub(super) fn connect(context: &Context, state: &State) -> Result<Client, client::Error> {
    let source = Source::of_peer(context, state);
    let mut cached = context.peer().client();
    if let Some(known) = cached.as_ref()
        && known.servers == source.servers
        && known.access == source.access
    {
        return Ok(known.client.clone());
    }
    let client = Client::new(ClientConfig { timeout: RESPONSE_TIMEOUT, ..source.client_config() })?;
    let Source { servers, access, .. } = source;
    *cached = Some(PeerClient { servers, access, client: client.clone() });
    Ok(client)
}

/// Asks the peer for its status, and waits for up to a second if that is still `known`.
pub(super) async fn ask(
    client: &Client,
    known: Option<ClusterStatus>,
) -> Result<ClusterStatus, client::Error> {
    Ok(client.call(api::WatchPeerRequest { known }).await?.status.unwrap_or_default())
}

pub(super) struct Watcher {
    context: Context,
    /// The time since which this node knows that its cluster is sealed.
    sealed: Option<Instant>,
}

impl Watcher {
    pub(super) fn new(context: &Context) -> Self {
        // The silence of the peer counts from now on.
        Self { context: context.clone(), sealed: None }
    }

    /// Returns the next status of the peer. Returns `None` if the peer does not answer, or if this
    /// cluster's pair has changed first.
    async fn next_status(&self, state: &State) -> Result<Option<ClusterStatus>, client::Error> {
        let client = connect(&self.context, state)?;
        let version = state.pair().version;
        let contact = self.context.peer().contact().clone();
        // After a change here, the same status can call for another reaction.
        let known = if contact.version == version { contact.status } else { None };
        let states = self.context.node().watch_state();
        let answer = tokio::select! {
            answer = ask(&client, known) => answer,
            _ = wait::for_value(states, |state| state.pair().version != version) => return Ok(None),
        };
        match answer {
            Ok(status) => {
                *self.context.peer().contact() = Contact {
                    status: Some(status.clone()),
                    version,
                    answered: Instant::now(),
                    error: String::new(),
                };
                Ok(Some(status))
            }
            Err(error) => {
                // `quipu standby status` and `quipu doctor` show the error.
                self.context.peer().contact().error = error.to_string();
                sleep(RETRY_PAUSE).await;
                Ok(None)
            }
        }
    }

    /// Returns true if this cluster is sealed for a standby that has gone silent.
    fn is_abandoned(&mut self, state: &State) -> bool {
        if state.pair().role() != PairRole::Sealed {
            self.sealed = None;
            return false;
        }
        let sealed = *self.sealed.get_or_insert_with(Instant::now);
        sealed.elapsed() > SILENCE_MAX && silence(&self.context.peer().contact()).is_some()
    }
}

impl Task for Watcher {
    const NAME: &'static str = "standby_watch";
    const EFFECT: &'static str = "the cluster does not react to the other cluster of its pair";

    async fn step(&mut self) -> Result<(), Failures> {
        let state = self.context.node().state();
        let addresses = state.peer_addresses();
        if addresses.is_empty() {
            return Ok(());
        }
        let mut event = None;
        let answer = self.next_status(&state).await;
        if let Some(peer) = &answer.map_err(|error| Failures::about("standby".to_owned(), error))? {
            let cluster = self.context.node().cluster().0.into();
            let sides = Sides { cluster, pair: state.pair(), peer, addresses: &addresses };
            // Any other cluster at these addresses says nothing about the peer, but has replaced
            // it. Only this cluster itself is no answer.
            if !sides.is_displaced() && peer.cluster_id != cluster.uuid().to_string() {
                self.context.confirm_role();
            }
            event = react(&sides);
        }
        if self.is_abandoned(&state) {
            event = Some(PairEvent::Reopen(()));
        }
        let Some(event) = event else { return Ok(()) };
        // `quipu standby status` explains why a cluster with links cannot pair.
        if !self.context.node().leads_metadata() || state.links().len() > 0 {
            return Ok(());
        }
        match change_pair(&self.context, state.pair().version, event).await {
            // The next step decides again.
            Ok(_) | Err(Error::Metadata(Rejection::Stale)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn wait(&mut self) {
        let states = self.context.node().watch_state();
        wait::for_value(states, |state| !state.peer_addresses().is_empty()).await;
    }
}

/// Confirms the role of this node without the peer, where that is safe, and then returns.
pub(super) async fn confirm_role(context: Context) {
    let mut warned = Instant::now();
    while !context.is_role_confirmed() {
        // Without a peer, nobody has taken over. A standby sees each later change of its role.
        let current = context.state(Freshness::Linearizable).await;
        let is_safe = |state: &State| state.pair().peer.is_none() || state.pair().is_standby();
        if current.is_ok_and(|state| is_safe(&state)) || is_any_node_serving(&context).await {
            context.confirm_role();
            return;
        }
        if warned.elapsed() > WARNING_INTERVAL
            && let Err(reason) = context.check_primary(&context.node().state())
        {
            warned = Instant::now();
            tracing::warn!("{reason}");
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Returns true if another node serves applications, so that this cluster was never down as a
/// whole.
async fn is_any_node_serving(context: &Context) -> bool {
    let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
    let state = context.node().state();
    let mut answers = FuturesUnordered::new();
    for node in state.nodes().filter(|node| node.node_id() != context.node().id()) {
        let request = api::DescribeStandbyRequest { is_brief: true };
        answers.push(timeout(RESPONSE_TIMEOUT, context.forward(node.node_id(), request, call)));
    }
    while let Some(answer) = answers.next().await {
        // A node that does not know the peer yet serves without having asked it.
        if let Ok(Ok(answer)) = answer
            && answer.is_serving
            && answer.cluster.is_some_and(|cluster| !cluster.peer_id.is_empty())
        {
            return true;
        }
    }
    false
}
