//! The ports of a server, open from its start to its end.
//!
//! # Invariants
//! * A stopping node serves all calls until its clients have moved to other nodes, so that a
//!   planned restart fails no calls.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use quipu_engine::telemetry::http::PrimaryCheck;
use std::time::{Duration, UNIX_EPOCH};

use quipu_api::gate::{Gate, GroupStore};
use quipu_api::peer::PeerServer;
use quipu_api::{Clients, Context};
use quipu_control::IsReady;
use quipu_engine::shutdown::Shutdown;
use quipu_engine::telemetry::http::Probes;
use quipu_engine::telemetry::{self, Metrics, SampleSource};
use quipu_engine::wait;
use quipu_protocol::tls::NodeTls;
use quipu_protocol::types::now_ms;
use quipu_web::Web;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until};

use super::metrics::Snapshot;
use super::{Addresses, Prepared, ServeError, service_manager};
use crate::config::ServerConfig;
use crate::port;

/// Interval at which a node that stops checks whether calls are in progress.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Time between two checks of the TLS files. Changes are used after two of them.
const TLS_RELOAD_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Listeners {
    clients: std::net::TcpListener,
    /// In the order of [`ServerConfig::listeners`].
    extra: Vec<std::net::TcpListener>,
    peers: std::net::TcpListener,
    http: Option<std::net::TcpListener>,
}

impl Listeners {
    pub(super) fn bind(config: &ServerConfig) -> Result<Self, ServeError> {
        Ok(Self {
            clients: bind(config.listen)?,
            extra: config
                .listeners
                .iter()
                .map(|extra| bind(extra.listen))
                .collect::<Result<_, _>>()?,
            peers: bind(config.peer_listen)?,
            http: config.http_listen.map(bind).transpose()?,
        })
    }

    pub(super) fn addresses(&self) -> Addresses {
        Addresses {
            clients: address(&self.clients),
            peers: address(&self.peers),
            http: self.http.as_ref().map(address),
        }
    }
}

fn address(listener: &std::net::TcpListener) -> SocketAddr {
    listener.local_addr().expect("a listener has an address")
}

/// Returns an advertised address, with the port of `bound` in place of port 0.
pub(super) fn advertised(advertise: &str, bound: SocketAddr) -> String {
    match advertise.strip_suffix(":0") {
        Some(host) => format!("{host}:{}", bound.port()),
        None => advertise.to_owned(),
    }
}

fn bind(address: SocketAddr) -> Result<std::net::TcpListener, ServeError> {
    let listen = || {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    };
    listen().map_err(|source| ServeError::Listen { address, source })
}

fn tokio_listener(listener: std::net::TcpListener) -> Result<TcpListener, ServeError> {
    let address = address(&listener);
    TcpListener::from_std(listener).map_err(|source| ServeError::Listen { address, source })
}

/// The open ports. Dropping them closes them.
#[derive(Debug)]
pub(super) struct Ports {
    api: port::Ports,
    pub(super) metrics: Arc<Metrics>,
    pub(super) samples: SampleSource<Snapshot>,
    pub(super) known_clients: Arc<Clients>,
    tls: Option<Arc<NodeTls>>,
    stop: watch::Sender<bool>,
    shutdown: Shutdown,
    tasks: JoinSet<()>,
    /// The port for clients, which closes before the others, and the connections of AMQP clients.
    clients: JoinSet<()>,
    release: watch::Sender<bool>,
    is_primary: Arc<OnceLock<PrimaryCheck>>,
}

impl Ports {
    /// Opens the ports of a node that does not run yet.
    pub(super) async fn serve(
        config: &ServerConfig,
        listeners: Listeners,
        opened: &Prepared,
        is_ready: IsReady,
    ) -> Result<Self, ServeError> {
        let listener = tokio_listener(listeners.clients)?;
        let mut clients = vec![port::Socket { listener, advertised: None }];
        for (listener, extra) in listeners.extra.into_iter().zip(&config.listeners) {
            let advertised = Some(advertised(&extra.advertise, address(&listener)).into());
            clients.push(port::Socket { listener: tokio_listener(listener)?, advertised });
        }
        let peers = tokio_listener(listeners.peers)?;
        let (metrics, samples) = super::metrics::new();
        let known_clients = Arc::new(Clients::default());
        let peer_server = PeerServer::new(opened.bootstrap.clone());
        let is_restarted = opened.bootstrap.identity().cluster.is_some();
        let shutdown = Shutdown::new();
        let probes = Probes {
            is_ready: is_ready.clone(),
            shutdown: shutdown.clone(),
            is_primary: Arc::default(),
        };
        let is_primary = probes.is_primary.clone();
        let api = port::Ports::starting(
            peer_server,
            is_ready.clone(),
            is_restarted,
            config.limits.clone(),
            known_clients.clone(),
            opened.tls.clone(),
            config.is_web_enabled.then(|| Web::new(probes.clone(), opened.tls.is_some())),
        );
        let api = api.await;
        let (stop, stops) = watch::channel(false);
        let runner = &opened.runner;
        let mut tasks = JoinSet::new();
        if let Some(tls) = opened.tls.clone() {
            tasks.spawn(runner.guard("tls_reload", reload_tls(tls, stops.clone())));
        }
        tasks.spawn(runner.guard("peer_port", api.serve_peers(peers, stops)));
        let (release, released) = watch::channel(false);
        let mut open = JoinSet::new();
        open.spawn(runner.guard("client_port", api.serve_clients(clients, released)));
        let bootstrap = opened.bootstrap.clone();
        let state = is_ready.clone();
        let drain_timeout = config.drain_timeout;
        tasks.spawn(runner.guard(
            "systemd",
            service_manager::report(bootstrap, state, shutdown.clone(), drain_timeout),
        ));
        if let Some(listener) = listeners.http {
            let listener = tokio_listener(listener)?;
            let connections_max = config.http_connections_max;
            let limits = telemetry::http::Limits { connections_max, ..Default::default() };
            tasks.spawn(runner.guard(
                "http_port",
                telemetry::http::serve(listener, limits, metrics.clone(), probes),
            ));
        }
        let tls = opened.tls.clone();
        Ok(Self {
            api,
            metrics,
            samples,
            known_clients,
            is_primary,
            tls,
            stop,
            shutdown,
            tasks,
            clients: open,
            release,
        })
    }

    /// Starts to serve all calls through the running node.
    pub(super) fn open(&mut self, context: &Context, config: &ServerConfig, is_ready: IsReady) {
        let probed = context.clone();
        self.is_primary.get_or_init(|| {
            PrimaryCheck(Box::new(move || {
                let checked = check_primary(&probed);
                probed.balancer_checks().note(checked.is_ok());
                checked
            }))
        });
        let kafka = config.kafka;
        let gate = Gate::new(context.clone(), self.tls.clone());
        let server =
            quipu_kafka::Server::new(gate.clone(), GroupStore::new(context.clone()), kafka);
        let server = kafka.is_enabled.then_some(server);
        if config.is_amqp_enabled {
            let server = quipu_amqp::Server::new(gate.clone());
            let serving =
                serve_amqp(server, gate.clone(), self.api.accept_amqp(), self.release.subscribe());
            self.clients.spawn(context.runner().guard("amqp", serving));
        }
        self.api.open(context, gate.clone(), server.clone());
        if let Some(server) = server {
            let connections = self.api.accept_kafka();
            let serving = serve_kafka(server, gate, connections, self.stop.subscribe());
            self.tasks.spawn(context.runner().guard("kafka", serving));
        }
        let reporting = self.api.report_health(context.clone(), is_ready);
        self.tasks.spawn(context.runner().guard("health", reporting));
    }

    /// Reports on the HTTP port that the node is about to stop.
    pub(super) fn drain(&self) {
        self.shutdown.drain();
    }

    /// Closes the port for clients, and tells the clients to use other nodes. Serves the calls that
    /// still arrive until the connections have ended, but not longer than `deadline`. Clients that
    /// do not respond have `grace`.
    pub(super) async fn release_clients(
        &mut self,
        context: &Context,
        grace: Duration,
        deadline: Instant,
    ) {
        self.release.send_replace(true);
        let ended = async { while self.clients.join_next().await.is_some() {} };
        let are_silent = async {
            sleep(grace).await;
            while !context.is_idle() {
                sleep(IDLE_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = ended => {}
            () = are_silent => {}
            () = sleep_until(deadline) => {}
        }
    }

    /// Ends the peer port, and the connections that [`Self::release_clients`] has left open.
    pub(super) fn close_all_but_http(&mut self) {
        self.clients.abort_all();
        self.stop.send_replace(true);
    }

    /// Closes the ports. Waits for the connections of peers, of Kafka clients and of the HTTP port,
    /// but not longer than `limit`. [`Self::release_clients`] has waited for the other clients.
    pub(super) async fn stop(mut self, limit: Duration) {
        // Ends the HTTP port.
        self.shutdown.stop();
        // Ends the peer port, the Kafka connections and the reload of TLS files.
        self.stop.send_replace(true);
        let ended = async { while self.tasks.join_next().await.is_some() {} };
        // Streams that do not end in time are aborted.
        wait::at_most(limit, ended).await;
        self.tasks.shutdown().await;
        // The metrics and the node hold each other. Both would stay in memory when the node starts
        // again.
        self.samples.clear();
    }
}

/// Fails with the reason why a load balancer must not send clients to this node.
fn check_primary(context: &Context) -> Result<(), String> {
    match context.local_state() {
        // A removed node drains without stopping.
        Ok(_) if context.is_draining() => Err("draining".to_owned()),
        Ok(_) if context.check_not_cut_off().is_err() => {
            Err("cut off from the other nodes".to_owned())
        }
        Ok(state) => context.check_primary(&state).map_err(|reason| reason.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

/// Uses changed TLS files for new connections, until the node stops.
async fn reload_tls(tls: Arc<NodeTls>, mut stops: watch::Receiver<bool>) {
    let mut reported = None;
    if let Some(expires_ms) = tls.certificate_expires_ms().filter(|ms| *ms <= now_ms()) {
        let since = UNIX_EPOCH + Duration::from_millis(expires_ms.unsigned_abs());
        let since = humantime::format_rfc3339_seconds(since);
        tracing::error!(%since, "tls.crt has expired: clients cannot connect until it is replaced");
    }
    while tokio::time::timeout(TLS_RELOAD_INTERVAL, stops.wait_for(|stop| *stop)).await.is_err() {
        let files = tls.clone();
        // The disk can hang.
        let reloaded = spawn_blocking(move || files.reload()).await;
        match reloaded.expect("reading the TLS files does not panic") {
            Ok(true) => tracing::info!("new connections use the changed TLS files"),
            Ok(false) => {}
            Err(error) => {
                let error = error.to_string();
                if reported.as_ref() != Some(&error) {
                    tracing::error!(%error, "the former TLS files stay in use");
                    reported = Some(error);
                }
                continue;
            }
        }
        reported = None;
    }
}

/// Serves the connections of Kafka clients until the node stops.
async fn serve_kafka(
    server: quipu_kafka::Server,
    gate: Gate,
    mut connections: mpsc::Receiver<port::RawConnection>,
    stops: watch::Receiver<bool>,
) {
    let mut open = JoinSet::new();
    let mut stopping = stops.clone();
    let mut coordinating = std::pin::pin!(server.coordinate());
    loop {
        tokio::select! {
            Some(connection) = connections.recv() => {
                if !gate.is_primary() {
                    // A standby closes the connection, so that the client tries its next address.
                    continue;
                }
                let port::RawConnection { stream, received, advertised, permit } = connection;
                let server = server.clone();
                let stops = stops.clone();
                open.spawn(async move {
                    server.serve(stream, received, advertised, permit.client.clone(), stops).await;
                    drop(permit);
                });
            }
            Some(_) = open.join_next(), if !open.is_empty() => {}
            () = &mut coordinating => {}
            _ = stopping.wait_for(|stop| *stop) => break,
        }
    }
    // The connections end after their last responses.
    server.stop_coordinating();
    while open.join_next().await.is_some() {}
}

/// Serves the connections of AMQP clients until the node releases its clients. Each connection then
/// returns its deliveries, and tells its client to use another node.
async fn serve_amqp(
    server: Arc<quipu_amqp::Server>,
    gate: Gate,
    mut connections: mpsc::Receiver<port::RawConnection>,
    mut released: watch::Receiver<bool>,
) {
    let mut open = JoinSet::new();
    loop {
        tokio::select! {
            Some(connection) = connections.recv() => {
                if !gate.is_primary() {
                    // A standby closes the connection, so that the client tries its next address.
                    let noticed = gate.balancer_checks().until_noticed();
                    open.spawn(async move {
                        noticed.await;
                        drop(connection);
                    });
                    continue;
                }
                let port::RawConnection { stream, received, permit, .. } = connection;
                let server = server.clone();
                open.spawn(async move {
                    server.serve(stream, &received, permit.client.clone()).await;
                    drop(permit);
                });
            }
            Some(_) = open.join_next(), if !open.is_empty() => {}
            _ = released.wait_for(|is_released| *is_released) => break,
        }
    }
    drop(connections);
    while open.join_next().await.is_some() {}
}
