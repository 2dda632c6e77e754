//! Connections to nodes, with a circuit breaker for each, and the known leaders of partitions.
//!
//! * A node is identified by its address. The configured addresses are never removed. The addresses
//!   in the responses of the cluster are added to them.
//! * A client may be unable to reach an address from a response. The first connection to it is
//!   opened in the background. Requests wait for it for a short time, then use a node that has
//!   answered.
//! * A known leader may be outdated. A node that does not lead the partition forwards the request,
//!   or rejects it with the address of the leader.
//! * An address may lead to several nodes, for example through a load balancer. Requests to such an
//!   address are always forwarded.
//! * The addresses may belong to a primary and to its standby. When a node refuses a request as
//!   `NOT_PRIMARY`, or falls silent, the client asks all addresses at once which one serves, and
//!   then avoids the others.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::stream::FuturesUnordered;
use quipu_protocol::proto::Method;
use quipu_protocol::proto::limits::{ACCEPTED_BYTES_HEADER, READ_STANDBY_HEADER};
use quipu_protocol::proto::stream::{self, BytesList, DecodeMessage, EncodeMessage};
use quipu_protocol::proto::v1::{ErrorReason, GetTopologyRequest, GetTopologyResponse};
use quipu_protocol::tls::KeepaliveConnector;
use quipu_protocol::types::secret;
use quipu_protocol::types::{TRACEPARENT, TraceContext};
use tokio::sync::watch;
use tokio_stream::{Stream, StreamExt as _};
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Request, Status, Streaming};

use super::bearer::{Authorization, Bearer};
use super::retry::{Breaker, random_number};
use super::{ClientConfig, Error, ErrorDetail};

/// Size limit of a message.
const MESSAGE_BYTES_MAX: usize = 40 << 20;
const FAST_NETWORK: Http2Sizes = Http2Sizes {
    stream_window_bytes: 4 << 20,
    connection_window_bytes: 16 << 20,
    frame_bytes_max: 1 << 20,
};
const SLOW_NETWORK: Http2Sizes = Http2Sizes {
    // A stream gets one window in about three round trips if packets are lost. With round trips of
    // 100 ms, 4 MiB allowed 115 Mbit/s, and 16 MiB allow 370.
    stream_window_bytes: 16 << 20,
    connection_window_bytes: 32 << 20,
    // Responses to pings would wait too long for a large frame. In a fast network, this size halves
    // the speed of a consumer.
    frame_bytes_max: 16 << 10,
};
/// A client that tolerates a longer silence is in a slow network.
const FAST_SILENCE_MAX: Duration = Duration::from_secs(5);
/// With the value `off`, a node rejects requests for partitions that it does not lead.
const FORWARD_HEADER: &str = "quipu-forward";
const AUTHORIZATION: &str = "authorization";
/// Age up to which a topology is not fetched again. After the failure of a node, many partitions
/// request a new one at the same time.
const TOPOLOGY_FRESH: Duration = Duration::from_millis(200);
/// Time after which a client that has no failures fetches the addresses of the nodes
/// again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Time that a request waits for the first connection to a node before it uses another node.
const FIRST_CONNECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// Time limit for the answers in a search for the primary, and the age up to which a search without
/// a result is not repeated.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
const SEARCH_FRESH: Duration = Duration::from_millis(100);

/// The node that a request is sent to.
#[derive(Debug, Clone)]
pub(super) struct Route {
    pub(super) address: Arc<str>,
    channel: Channel,
    /// The node leads the partition, as far as known. It does not forward the request.
    pub(super) is_direct: bool,
    headers: Headers,
}

/// The headers of all requests.
#[derive(Debug, Clone, Default)]
struct Headers {
    trace: Option<TraceContext>,
    bearer: Option<Arc<Mutex<Bearer>>>,
    /// A route keeps the token that it sends, so that it knows which one was refused.
    token: Option<Authorization>,
    reads_standby: bool,
}

impl Headers {
    fn of(config: &ClientConfig) -> Self {
        let new = |token| Arc::new(Mutex::new(Bearer::new(token, config.timeout, Instant::now())));
        let bearer = config.token.as_ref().map(new);
        Self { trace: config.trace, bearer, token: None, reads_standby: false }
    }

    /// Returns the headers for a new route.
    fn current(&self) -> Self {
        let token = self.bearer().map(|mut bearer| bearer.value(Instant::now()));
        Self { token, ..self.clone() }
    }

    fn bearer(&self) -> Option<MutexGuard<'_, Bearer>> {
        Some(self.bearer.as_ref()?.lock().expect("no thread panics with the lock"))
    }
}

impl Route {
    /// Completes the failure of a call over this route. It names the server, and can be retried if
    /// the server has refused a token that is being renewed.
    pub(super) fn explain(&self, failure: impl Into<ErrorDetail>) -> ErrorDetail {
        let mut failure = failure.into().requested_from(&self.address);
        if failure.reason == ErrorReason::InvalidToken
            && let Some(sent) = &self.headers.token
            && let Some(mut bearer) = self.headers.bearer()
        {
            failure.awaits_token = bearer.on_refused(sent, Instant::now());
        }
        failure
    }

    /// Returns a request with its headers.
    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(ACCEPTED_BYTES_HEADER, MESSAGE_BYTES_MAX.into());
        if self.is_direct {
            request.metadata_mut().insert(FORWARD_HEADER, MetadataValue::from_static("off"));
        }
        if self.headers.reads_standby {
            request.metadata_mut().insert(READ_STANDBY_HEADER, MetadataValue::from_static("on"));
        }
        if let Some(token) = &self.headers.token {
            request.metadata_mut().insert(AUTHORIZATION, token.clone());
        }
        if let Some(trace) = self.headers.trace {
            let value = MetadataValue::try_from(trace.child().to_string());
            request.metadata_mut().insert(TRACEPARENT, value.expect("a traceparent is ASCII"));
        }
        request
    }

    /// Makes a call with an encoded request and an encoded response.
    pub(super) async fn call_encoded(
        &self,
        method: Method,
        request: BytesList,
        timeout: Duration,
    ) -> Result<BytesList, Status> {
        let mut request = self.request(request);
        request.set_timeout(timeout);
        let mut channel = self.channel.clone();
        stream::call_encoded(&mut channel, method.path(), request, MESSAGE_BYTES_MAX).await
    }

    /// Makes a call with a response stream. `requests` may already have messages.
    pub(super) async fn open<Q, A>(
        &self,
        method: Method,
        requests: impl Stream<Item = Q> + Send + Unpin + 'static,
    ) -> Result<Streaming<A>, Status>
    where
        Q: EncodeMessage + 'static,
        A: DecodeMessage,
    {
        let request = self.request(requests.map(Ok));
        stream::call(&mut self.channel.clone(), method.path(), request, MESSAGE_BYTES_MAX).await
    }
}

/// The leaders of a topic at the time of the last request.
#[derive(Debug)]
pub(super) struct Topology {
    /// The topic's id.
    pub(super) topic_id: String,
    /// The leaders by partition. 0 if unknown.
    leaders: Vec<u64>,
    fetched: Instant,
}

impl Topology {
    pub(super) fn partitions(&self) -> u32 {
        u32::try_from(self.leaders.len()).expect("a topic has at most 10,000 partitions")
    }

    /// Returns true if the leader of a partition is known.
    pub(super) fn has_leader(&self, partition: u32) -> bool {
        self.leaders.get(partition as usize).is_some_and(|leader| *leader > 0)
    }

    /// Returns true if it is too recent to be fetched again.
    pub(super) fn is_fresh(&self) -> bool {
        self.fetched.elapsed() < TOPOLOGY_FRESH
    }
}

/// The known nodes and leaders of a cluster.
#[derive(Debug)]
pub(super) struct Nodes {
    connector: KeepaliveConnector,
    headers: Headers,
    state: Arc<Mutex<State>>,
    /// Held while a topology is fetched, so that concurrent callers share one request.
    pub(super) fetching: tokio::sync::Mutex<()>,
    /// Held during a search for the primary. Holds the end of the last one that found none.
    searching: tokio::sync::Mutex<Option<Instant>>,
    /// See [`ClientConfig`].
    reads_standby: bool,
    discovers_nodes: bool,
}

/// The flow-control windows and the frame size with which a connection receives.
struct Http2Sizes {
    stream_window_bytes: u32,
    connection_window_bytes: u32,
    frame_bytes_max: u32,
}

#[derive(Debug, Default)]
struct State {
    nodes: HashMap<Arc<str>, Node>,
    /// All addresses, the oldest first.
    addresses: Vec<Arc<str>>,
    /// Index of the address for the next request.
    next: usize,
    addresses_by_id: HashMap<u64, Arc<str>>,
    /// The node that answered last.
    last_responding: Option<Arc<str>>,
    topics: HashMap<String, Arc<Topology>>,
    /// The id and the epoch of the cluster to which the known leaders belong.
    cluster: (String, u64),
    /// True if another cluster may be the primary by now.
    needs_search: bool,
    /// A node of a standby, while no primary answers.
    standby: Option<Arc<str>>,
    /// The time when the addresses were last fetched without a failure.
    refreshed: Option<Instant>,
}

#[derive(Debug)]
struct Node {
    channel: Channel,
    breaker: Breaker,
    first: FirstConnection,
    /// Several nodes have this address.
    is_shared: bool,
    /// The node has refused a request as `NOT_PRIMARY`, or may belong to the other cluster.
    is_avoided: bool,
}

/// The first connection to a node.
#[derive(Debug)]
enum FirstConnection {
    /// It was not needed yet.
    None,
    /// A task opens it. If that fails, the channel closes without a value.
    Pending(watch::Receiver<bool>),
    /// It was opened, or the address is a configured one, to which requests connect directly.
    Made,
}

impl Nodes {
    pub(super) fn new(config: &ClientConfig) -> Result<Self, Error> {
        if config.token.is_some() && config.tls.is_none() {
            let text = "a token needs TLS: give the client the ca.crt of the cluster, or no token \
                        for a cluster without TLS";
            return Err(ErrorDetail::invalid(text.to_owned()).into());
        }
        let mut state = State::default();
        let connector = KeepaliveConnector {
            connect_timeout: config.connect_timeout,
            silence_max: config.silence_max,
            tls: config.tls.clone(),
        };
        for server in &config.servers {
            let server = server.trim();
            let address = state.add(server, &connector).ok_or_else(|| bad_address(server))?;
            state.node_mut(&address).first = FirstConnection::Made;
        }
        if state.nodes.is_empty() {
            return Err(bad_address(""));
        }
        Ok(Self {
            connector,
            headers: Headers::of(config),
            state: Arc::new(Mutex::new(state)),
            fetching: Default::default(),
            searching: Default::default(),
            reads_standby: config.reads_standby,
            discovers_nodes: config.discovers_nodes,
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics with the lock")
    }

    /// Returns a node for a request that any node can answer, in round-robin order.
    pub(super) fn any(&self) -> Route {
        self.any_but("")
    }

    /// Like [`Self::any`], but begins at a random node, so that the streams of many clients spread.
    pub(super) fn random(&self) -> Route {
        self.state().next = random_number() as usize;
        self.any()
    }

    /// Like [`Self::any`], but avoids the node with an address if there is another one.
    pub(super) fn any_but(&self, address: &str) -> Route {
        let route = self.state().any(address, Instant::now());
        Route { headers: self.headers.current(), ..route }
    }

    /// Returns the known leader of a partition, or any node if it is unknown or unreachable.
    pub(super) fn leader(&self, topic: &str, partition: u32) -> Route {
        let mut state = self.state();
        let now = Instant::now();
        let route = state.leader(topic, partition, now).unwrap_or_else(|| state.any("", now));
        drop(state);
        Route { headers: self.headers.current(), ..route }
    }

    /// Returns `route` if its node can be reached. Otherwise returns a route through the node that
    /// answered last, which forwards calls to leaders.
    ///
    /// Cancel safe: the connection is opened anyway.
    pub(super) async fn reachable(&self, mut route: Route) -> Route {
        if self.state().needs_search {
            self.search_primary().await;
            route = self.reroute(route);
        }
        let Some(mut is_made) = self.first_connection(&route.address) else { return route };
        let made = async { is_made.wait_for(|is_made| *is_made).await.is_ok() };
        if let Ok(true) = tokio::time::timeout(FIRST_CONNECTION_TIMEOUT, made).await {
            let channel = self.state().node_mut(&route.address).channel.clone();
            return Route { channel, ..route };
        }
        self.on_silence(&route.address);
        let state = self.state();
        let Some((address, node)) =
            state.last_responding.as_ref().and_then(|address| state.nodes.get_key_value(address))
        else {
            return route;
        };
        let channel = node.channel.clone();
        let headers = self.headers.current();
        Route { address: address.clone(), channel, is_direct: false, headers }
    }

    /// Asks all addresses for the topology at once, and continues with the first primary that
    /// answers. A silent cluster therefore delays no request for long.
    async fn search_primary(&self) {
        let mut failed_at = self.searching.lock().await;
        if !self.state().needs_search || failed_at.is_some_and(|at| at.elapsed() < SEARCH_FRESH) {
            // Another request has just searched.
            return;
        }
        let mut answers = FuturesUnordered::new();
        let addresses = self.state().addresses.clone();
        for address in addresses {
            let route = self.route_to(address);
            answers.push(async move {
                let request = BytesList::encode(GetTopologyRequest::default(), None);
                let answer = route.call_encoded(Method::GetTopology, request, SEARCH_TIMEOUT).await;
                (route.address, answer.and_then(BytesList::decode::<GetTopologyResponse>))
            });
        }
        let mut standby = None;
        let mut primary = None;
        let deadline = tokio::time::Instant::now() + SEARCH_TIMEOUT;
        while let Ok(Some((address, answer))) =
            tokio::time::timeout_at(deadline, answers.next()).await
        {
            match answer.map_err(ErrorDetail::from) {
                Ok(topology) => {
                    // A former primary serves for a moment after its connection has returned.
                    let is_current = topology.epoch >= self.state().cluster.1;
                    primary = Some((address, topology));
                    if is_current {
                        break;
                    }
                }
                Err(failure) if failure.metadata.get("role").is_some_and(|it| it == "standby") => {
                    standby = Some(address);
                }
                Err(failure) if failure.reason == ErrorReason::NotPrimary => {
                    standby.get_or_insert(address);
                }
                // The request itself will report what is wrong, such as its token.
                Err(_) => {}
            }
        }
        if let Some((address, topology)) = primary {
            self.state().on_primary_found(&address, &topology);
            self.learn(&[], topology);
            return;
        }
        let mut state = self.state();
        // Without a standby, the usual retries wait for the cluster to return.
        state.needs_search = standby.is_some();
        state.standby = standby;
        *failed_at = Some(Instant::now());
    }

    /// Returns the route for a request after a search.
    fn reroute(&self, route: Route) -> Route {
        let mut state = self.state();
        let standby = state.standby.clone();
        let is_avoided = state.node_mut(&route.address).is_avoided;
        drop(state);
        match standby {
            // Unlike a silent node, the standby refuses at once, and says why.
            Some(address) => {
                let mut route = self.route_to(address);
                route.headers.reads_standby = self.reads_standby;
                route
            }
            None if is_avoided => self.any(),
            None => route,
        }
    }

    fn route_to(&self, address: Arc<str>) -> Route {
        let channel = self.state().node_mut(&address).channel.clone();
        Route { address, channel, is_direct: false, headers: self.headers.current() }
    }

    /// Notes that a node has refused a request, because its cluster is not the primary.
    pub(super) fn on_not_primary(&self, address: &str) {
        if self.discovers_nodes || self.reads_standby {
            let mut state = self.state();
            state.node_mut(address).is_avoided = true;
            state.needs_search = true;
        }
    }

    /// Opens the first connection to a node, and returns a channel that reports its success.
    /// Returns `None` if there was a connection before.
    fn first_connection(&self, address: &Arc<str>) -> Option<watch::Receiver<bool>> {
        let mut state = self.state();
        let node = state.node_mut(address);
        match &node.first {
            FirstConnection::Made => return None,
            // Without a sender the task has failed, and a new one retries.
            FirstConnection::Pending(is_made) if is_made.has_changed().is_ok() => {
                return Some(is_made.clone());
            }
            FirstConnection::Pending(_) | FirstConnection::None => {}
        }
        let (made, is_made) = watch::channel(false);
        node.first = FirstConnection::Pending(is_made.clone());
        let endpoint = endpoint(address, &self.connector).expect("the address was checked");
        let connector = self.connector.clone();
        let nodes = self.state.clone();
        let address = address.clone();
        tokio::spawn(async move {
            let Ok(channel) = endpoint.connect_with_connector(connector).await else { return };
            let mut state = nodes.lock().expect("no thread panics with the lock");
            let node = state.node_mut(&address);
            node.channel = channel;
            node.breaker.on_success();
            node.first = FirstConnection::Made;
            drop(state);
            made.send_replace(true);
        });
        Some(is_made)
    }

    /// Notes a response of a node, which may be an error.
    pub(super) fn on_response(&self, address: &Arc<str>) {
        let mut state = self.state();
        state.node_mut(address).breaker.on_success();
        if state.last_responding.as_ref() != Some(address) {
            state.last_responding = Some(address.clone());
        }
    }

    /// Notes that a call has succeeded.
    pub(super) fn on_accepted(&self) {
        if let Some(mut bearer) = self.headers.bearer() {
            bearer.on_accepted();
        }
    }

    /// Returns true if the addresses should be fetched again, and notes that this happens.
    pub(super) fn begin_refresh(&self) -> bool {
        let mut state = self.state();
        let is_due = state.refreshed.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL);
        if is_due {
            state.refreshed = Some(Instant::now());
        }
        is_due
    }

    /// Returns true if a node has ever responded.
    pub(super) fn have_responded(&self) -> bool {
        self.state().last_responding.is_some()
    }

    /// Notes that a node did not answer.
    pub(super) fn on_silence(&self, address: &str) {
        let mut state = self.state();
        if let Some(node) = state.nodes.get_mut(address) {
            node.breaker.on_failure(Instant::now());
        }
        // The other addresses may be those of a standby that has taken over.
        let is_other = |(address, node): (&Arc<str>, &Node)| {
            node.is_avoided || state.addresses_by_id.values().all(|known| known != address)
        };
        let has_others = state.nodes.len() > 1 && state.nodes.iter().any(is_other);
        state.needs_search |= has_others && self.discovers_nodes;
    }

    pub(super) fn topology(&self, topic: &str) -> Option<Arc<Topology>> {
        self.state().topics.get(topic).cloned()
    }

    /// Stores the topology from a response. Removes requested topics that are not in it.
    pub(super) fn learn(&self, requested: &[String], response: GetTopologyResponse) {
        let mut state = self.state();
        if state.cluster.0 != response.cluster_id {
            // The ids of nodes have another meaning in each cluster.
            state.addresses_by_id.clear();
            state.topics.clear();
        }
        state.cluster = (response.cluster_id, response.epoch);
        let discovered = if self.discovers_nodes { &response.nodes[..] } else { &[] };
        for node in discovered {
            state.learn_address(node.id, &node.address, &self.connector);
        }
        for topic in requested {
            state.topics.remove(topic);
        }
        let fetched = Instant::now();
        for topic in response.topics {
            let leaders = topic.partitions.iter().map(|partition| partition.leader_id).collect();
            let topology = Topology { topic_id: topic.id, leaders, fetched };
            state.topics.insert(topic.name, Arc::new(topology));
        }
    }

    /// Stores the leader from the `NOT_LEADER` error of a request. Returns false if the error names
    /// none.
    pub(super) fn learn_leader(
        &self,
        topic: &str,
        partition: u32,
        route: &Route,
        failure: &ErrorDetail,
    ) -> bool {
        let hint = |name: &str| failure.metadata.get(name).filter(|value| !value.is_empty());
        let id = hint("leader_node").and_then(|id| id.parse::<u64>().ok()).filter(|id| *id > 0);
        let mut state = self.state();
        let Some(id) = id else {
            state.set_leader(topic, partition, 0);
            return false;
        };
        if let Some(address) = hint("leader_address") {
            state.learn_address(id, address, &self.connector);
            // A node never names itself, so another node has the same address.
            if route.is_direct && *address == *route.address {
                state.node_mut(address).is_shared = true;
            }
        }
        state.set_leader(topic, partition, id);
        state.addresses_by_id.contains_key(&id)
    }

    /// Removes the leader of a partition. Until it is known again, requests go to any node.
    pub(super) fn forget_leader(&self, topic: &str, partition: u32) {
        self.state().set_leader(topic, partition, 0);
    }
}

impl State {
    /// Avoids all nodes but those of the primary, which has answered at `address`.
    fn on_primary_found(&mut self, address: &Arc<str>, topology: &GetTopologyResponse) {
        for (known, node) in &mut self.nodes {
            let is_listed = topology.nodes.iter().any(|listed| *listed.address == **known);
            node.is_avoided = known != address && !is_listed;
        }
        self.node_mut(address).breaker.on_success();
        self.last_responding = Some(address.clone());
        self.needs_search = false;
        self.standby = None;
    }

    /// Adds a node by its address. Returns `None` if the address is invalid.
    fn add(&mut self, address: &str, connector: &KeepaliveConnector) -> Option<Arc<str>> {
        if let Some((address, _)) = self.nodes.get_key_value(address) {
            return Some(address.clone());
        }
        let channel = endpoint(address, connector)?.connect_with_connector_lazy(connector.clone());
        let address: Arc<str> = address.into();
        let breaker = Breaker::default();
        let node = Node {
            channel,
            breaker,
            first: FirstConnection::None,
            is_shared: false,
            is_avoided: false,
        };
        self.nodes.insert(address.clone(), node);
        self.addresses.push(address.clone());
        Some(address)
    }

    fn node_mut(&mut self, address: &str) -> &mut Node {
        self.nodes.get_mut(address).expect("nodes are never removed")
    }

    /// Stores the address of a node, or removes it if the new one is invalid.
    fn learn_address(&mut self, id: u64, address: &str, connector: &KeepaliveConnector) {
        match self.add(address, connector) {
            Some(address) => self.addresses_by_id.insert(id, address),
            None => self.addresses_by_id.remove(&id),
        };
    }

    fn set_leader(&mut self, topic: &str, partition: u32, leader: u64) {
        if let Some(topology) = self.topics.get_mut(topic)
            && (partition as usize) < topology.leaders.len()
        {
            let mut leaders = topology.leaders.clone();
            leaders[partition as usize] = leader;
            *topology = Arc::new(Topology {
                topic_id: topology.topic_id.clone(),
                leaders,
                fetched: topology.fetched,
            });
        }
    }

    fn leader(&mut self, topic: &str, partition: u32, now: Instant) -> Option<Route> {
        let leader = *self.topics.get(topic)?.leaders.get(partition as usize)?;
        let address = self.addresses_by_id.get(&leader)?.clone();
        let node = self.nodes.get_mut(&address)?;
        let passes = !node.is_avoided && node.breaker.allow(now);
        passes.then(|| Route {
            address,
            channel: node.channel.clone(),
            is_direct: !node.is_shared,
            headers: Headers::default(),
        })
    }

    fn any(&mut self, but: &str, now: Instant) -> Route {
        let count = self.addresses.len();
        let first = self.next % count;
        let mut order: Vec<usize> = (0..count).map(|n| (first + n) % count).collect();
        order.sort_by_key(|n| *self.addresses[*n] == *but);
        let is_wanted = |n: &usize| !self.nodes[&self.addresses[*n]].is_avoided;
        if order.iter().any(is_wanted) {
            order.retain(is_wanted);
        }
        let trusted = order.iter().copied().find(|n| {
            let breaker = &mut self.node_at(*n).breaker;
            breaker.is_closed(now) && breaker.allow(now)
        });
        // A node that may be down is tried only if there is no other.
        let mut open = order.iter().copied();
        let open = trusted.or_else(|| open.find(|n| self.node_at(*n).breaker.allow(now)));
        // If all may be down, the node whose breaker closes first is tried.
        let chosen = open.unwrap_or_else(|| {
            let order = order.into_iter();
            order.min_by_key(|n| self.node_at(*n).breaker.passes_at()).unwrap_or(first)
        });
        self.next = chosen + 1;
        let address = self.addresses[chosen].clone();
        let channel = self.nodes[&address].channel.clone();
        Route { address, channel, is_direct: false, headers: Headers::default() }
    }

    fn node_at(&mut self, n: usize) -> &mut Node {
        let address = self.addresses[n].clone();
        self.node_mut(&address)
    }
}

fn endpoint(address: &str, connector: &KeepaliveConnector) -> Option<Endpoint> {
    let sizes = if connector.silence_max > FAST_SILENCE_MAX { SLOW_NETWORK } else { FAST_NETWORK };
    let endpoint = connector
        .endpoint(uri(address)?)
        .initial_stream_window_size(sizes.stream_window_bytes)
        .initial_connection_window_size(sizes.connection_window_bytes)
        .max_frame_size(sizes.frame_bytes_max);
    Some(endpoint)
}

/// Checks the address of a server.
///
/// # Errors
/// [`Error::InvalidRequest`] if it is not `HOST:PORT`.
pub fn check_address(address: &str) -> Result<(), Error> {
    match uri(address) {
        Some(_) => Ok(()),
        None => Err(bad_address(address)),
    }
}

/// Returns the URI of a server, or `None` if the address is not `HOST:PORT`.
fn uri(address: &str) -> Option<Uri> {
    let (host, port) = address.rsplit_once(':')?;
    if host.is_empty() || host.contains(['/', '@']) || port.parse::<u16>().is_err() {
        return None;
    }
    format!("http://{address}").parse().ok()
}

fn bad_address(address: &str) -> Error {
    let message = match address.split_once("://") {
        _ if address.is_empty() => "no server address: use HOST:PORT".to_owned(),
        _ if address.contains('@') => {
            "invalid server address: use HOST:PORT, without a user or a password".to_owned()
        }
        Some((scheme, rest)) => {
            let rest = rest.trim_end_matches('/');
            format!("invalid server address `{address}`: leave out `{scheme}://`: `{rest}`")
        }
        None if !address.contains(':') => {
            format!("invalid server address `{address}`: the port is missing: `{address}:7401`")
        }
        None => format!("invalid server address `{address}`: use HOST:PORT, like localhost:7401"),
    };
    ErrorDetail::local(Code::InvalidArgument, ErrorReason::Unspecified, secret::hide(&message))
        .into()
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::v1::{Node as ApiNode, PartitionLeader, TopicTopology};

    use super::*;

    fn nodes(servers: &[&str]) -> Nodes {
        Nodes::new(&ClientConfig::new(servers.iter().copied())).unwrap()
    }

    fn topology(leader: u64) -> GetTopologyResponse {
        let node = |id: u64| ApiNode { id, address: format!("n{id}:1"), ..Default::default() };
        let partition = PartitionLeader { leader_id: leader, ..Default::default() };
        let topic = TopicTopology { name: "t".into(), id: "x".into(), partitions: vec![partition] };
        GetTopologyResponse {
            nodes: vec![node(1), node(2)],
            topics: vec![topic],
            ..Default::default()
        }
    }

    fn not_leader(node: &str, address: &str) -> ErrorDetail {
        let mut failure = ErrorDetail::cut("");
        failure.metadata.insert("leader_node".into(), node.into());
        failure.metadata.insert("leader_address".into(), address.into());
        failure
    }

    #[tokio::test]
    async fn calls_go_to_each_node_in_turn() {
        let nodes = nodes(&["a:1", "b:1"]);
        let requested: Vec<_> = (0..4).map(|_| nodes.any().address.to_string()).collect();
        assert_eq!(requested, ["a:1", "b:1", "a:1", "b:1"]);
    }

    #[tokio::test]
    async fn a_node_that_does_not_answer_gets_no_calls() {
        let nodes = nodes(&["a:1", "b:1"]);
        nodes.on_silence("a:1");
        assert!((0..4).all(|_| &*nodes.any().address == "b:1"));
        nodes.on_silence("b:1");
        assert_eq!(
            &*nodes.any().address,
            "a:1",
            "if no node answers, the node whose breaker closes first is tried"
        );
        nodes.on_response(&"b:1".into());
        assert_eq!(&*nodes.any().address, "b:1");
    }

    #[tokio::test]
    async fn any_but_returns_another_node_if_one_answers() {
        let two = nodes(&["a:1", "b:1"]);
        assert!((0..4).all(|_| &*two.any_but("a:1").address == "b:1"));
        (0..2).for_each(|_| two.on_silence("b:1"));
        assert_eq!(&*two.any_but("a:1").address, "a:1", "the other node does not answer");
        assert_eq!(&*nodes(&["a:1"]).any_but("a:1").address, "a:1");
    }

    #[tokio::test]
    async fn requests_go_to_the_leader_or_to_another_node_if_it_is_unreachable() {
        let nodes = nodes(&["a:1"]);
        assert!(!nodes.leader("t", 0).is_direct, "no topology yet");
        nodes.learn(&["t".into()], topology(2));
        let route = nodes.leader("t", 0);
        assert!(route.is_direct && &*route.address == "n2:1");
        let request = route.request(());
        assert_eq!(request.metadata().get(FORWARD_HEADER).unwrap(), "off");
        nodes.on_silence("n2:1");
        let route = nodes.leader("t", 0);
        assert!(!route.is_direct && &*route.address != "n2:1");
        assert!(!route.request(()).metadata().contains_key(FORWARD_HEADER));
    }

    #[tokio::test]
    async fn a_not_leader_error_updates_the_leader() {
        let nodes = nodes(&["a:1"]);
        nodes.learn(&["t".into()], topology(2));
        let route = nodes.leader("t", 0);
        assert!(nodes.learn_leader("t", 0, &route, &not_leader("9", "n9:1")));
        assert_eq!(&*nodes.leader("t", 0).address, "n9:1");
        assert!(!nodes.learn_leader("t", 0, &route, &ErrorDetail::cut("no hint")));
        assert!(!nodes.leader("t", 0).is_direct);
        nodes.learn(&["t".into()], GetTopologyResponse::default());
        assert!(nodes.topology("t").is_none(), "the topic was deleted");
    }

    #[tokio::test]
    async fn requests_to_an_address_of_several_nodes_are_forwarded() {
        let nodes = nodes(&["a:1"]);
        nodes.learn(&["t".into()], topology(2));
        let route = nodes.leader("t", 0);
        assert!(nodes.learn_leader("t", 0, &route, &not_leader("2", "n2:1")));
        let route = nodes.leader("t", 0);
        assert!(!route.is_direct && &*route.address == "n2:1");
    }

    #[tokio::test]
    async fn addresses_are_checked() {
        for servers in [&[][..], &["host"], &[":1"], &["host:port"], &["a b:1"]] {
            let error = Nodes::new(&ClientConfig::new(servers.iter().copied())).unwrap_err();
            assert!(matches!(error, Error::InvalidRequest(_)), "{servers:?}");
        }
    }
}
