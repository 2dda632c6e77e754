//! Learns the addresses of the other cluster's nodes, so that one in `standby.peer` is enough.
//!
//! # Invariants
//! * An address is used only after the peer has answered there. The peer's own names can mean
//!   something else in this network, and a load balancer can lead back to this cluster.
//! * A setting that names as many addresses as the peer has nodes is complete. It may lead through
//!   a tunnel that the operator wants the traffic to take.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quipu_api::tasks::{Failures, Task};
use quipu_api::{Context, Error};
use quipu_client::{Client, ClientConfig};
use quipu_engine::cluster::command::{Meeting, Pair, PairEvent, Peer};
use quipu_engine::cluster::{Rejection, State};
use quipu_engine::wait;
use quipu_protocol::proto::v1 as api;
use tokio::time::{Instant, sleep};

use super::change_pair;
use super::watch::{ask, connect, silence};
use crate::source::Source;

/// The interval at which the last answer of the peer is checked. That costs no request.
const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the peer's nodes are listed, and unknown ones are tried.
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct AddressSearch {
    context: Context,
    /// The time of the last search, and the number of nodes that the peer had.
    searched: Option<(Instant, u32)>,
}

impl AddressSearch {
    pub(super) fn new(context: &Context) -> Self {
        Self { context: context.clone(), searched: None }
    }

    /// Returns the `configured` addresses, and the others at which the peer answers. Returns `None`
    /// if the peer does not list its nodes.
    async fn search(
        &self,
        state: &State,
        peer: &Peer,
        configured: &[String],
    ) -> Option<Vec<String>> {
        // `quipu standby status` reports a peer that does not answer.
        let client = connect(&self.context, state).ok()?;
        let nodes = client.call(api::DescribeClusterRequest::default()).await.ok()?.nodes;
        let config = Source::of_peer(&self.context, state).client_config();
        let probes = candidates(state, &nodes, configured).into_iter().map(async |address| {
            // A node that is down keeps its address.
            if peer.addresses.contains(&address) {
                return Some(address);
            }
            let servers = vec![address.clone()];
            let config = ClientConfig { servers, timeout: PROBE_TIMEOUT, ..config.clone() };
            let status = ask(&Client::new(config).ok()?, None).await.ok()?;
            (status.cluster_id == peer.cluster.uuid().to_string()).then_some(address)
        });
        let found = join_all(probes).await.into_iter().flatten();
        Some(BTreeSet::from_iter(found.chain(configured.to_vec())).into_iter().collect())
    }
}

impl Task for AddressSearch {
    const NAME: &'static str = "standby_addresses";
    const EFFECT: &'static str = "the cluster uses only the addresses in standby.peer";

    async fn step(&mut self) -> Result<(), Failures> {
        let state = self.context.node().state();
        let Pair { id: Some(id), peer: Some(peer), epoch, takeovers, .. } = state.pair() else {
            return Ok(());
        };
        let contact = self.context.peer().contact().clone();
        let configured = state.configured_peer_addresses();
        let Some(status) = contact.status.as_ref().filter(|_| silence(&contact).is_none()) else {
            return Ok(());
        };
        let is_due = self.searched.is_none_or(|(at, node_count)| {
            at.elapsed() > SEARCH_INTERVAL || node_count != status.node_count
        });
        // DURABILITY: a meeting also confirms the role of a restored cluster, which only the
        // reaction to the peer's status may do.
        let is_settled = status.cluster_id == peer.cluster.uuid().to_string()
            && !state.pair().is_restored
            && peer.addresses == state.peer_addresses();
        if !is_due || !is_settled || configured.is_empty() || !self.context.node().leads_metadata()
        {
            return Ok(());
        }
        let addresses = if configured.len() >= status.node_count as usize {
            configured
        } else {
            let Some(found) = self.search(&state, peer, &configured).await else { return Ok(()) };
            found
        };
        if addresses != peer.addresses {
            let peer = Peer { addresses, ..peer.clone() };
            let meeting = Meeting { peer, id: *id, epoch: *epoch, takeovers: *takeovers };
            // The version of a standby changes with each synchronization, which is no conflict.
            let newest = self.context.node().state();
            if newest.pair().peer != state.pair().peer || newest.pair().epoch != *epoch {
                return Ok(());
            }
            match change_pair(&self.context, newest.pair().version, PairEvent::Meet(meeting)).await
            {
                Ok(_) => {}
                // The next step searches again.
                Err(Error::Metadata(Rejection::Stale)) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
        self.searched = Some((Instant::now(), status.node_count));
        Ok(())
    }

    async fn wait(&mut self) {
        sleep(STEP_INTERVAL).await;
        let states = self.context.node().watch_state();
        wait::for_value(states, |state| state.pair().peer.is_some()).await;
    }
}

/// Returns the addresses at which the peer's `nodes` may accept clients.
fn candidates(state: &State, nodes: &[api::Node], configured: &[String]) -> BTreeSet<String> {
    let own = || state.nodes().map(|node| &node.address);
    let ports = || configured.iter().filter_map(|address| Some(address.rsplit_once(':')?.1));
    let mut candidates = BTreeSet::new();
    for node in nodes {
        let advertised = nodes.iter().map(|other| &other.address).chain(own());
        if advertised.filter(|address| **address == node.address).count() == 1 {
            candidates.insert(node.address.clone());
        } else if let Some((host, _)) = node.peer_address.rsplit_once(':') {
            // The nodes advertise a load balancer, but their peers reach them directly.
            candidates.extend(ports().map(|port| format!("{host}:{port}")));
        }
    }
    candidates
}
