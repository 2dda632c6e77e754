//! The clusters from which this one copies: their addresses, and their answers about their topics.

use std::time::Duration;

use quipu_api::{Context, Error};
use quipu_client::{self as client, Client, ClientConfig, Tls, Token};
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::{Link, LinkAccess, Topic};
use quipu_protocol::proto::v1::{self as api, ErrorReason};
use uuid::Uuid;

/// The name of the link that stands for the primary of a standby. No operator can choose this name.
pub(super) const PRIMARY: &str = "__quipu.primary";

/// Time limit for the response of an origin.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a silent connection is closed. On a slow line, responses to pings wait for
/// data.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The addresses of another cluster, and the credentials for it. A client is valid as long as they
/// stay the same.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Source {
    pub(super) servers: Vec<String>,
    /// Missing for a cluster without TLS.
    pub(super) access: Option<LinkAccess>,
    /// True for the other cluster of the pair.
    is_peer: bool,
}

impl Source {
    pub(super) fn of(link: &Link) -> Self {
        Self {
            servers: link.servers.clone(),
            access: link.access.clone(),
            is_peer: is_primary(link),
        }
    }

    /// Returns the other cluster of the pair. It has no address if there is none.
    pub(super) fn of_peer(context: &Context, state: &State) -> Self {
        let access = context.channels().tls().map(|tls| {
            let (ca, token) = tls.pair_credentials();
            LinkAccess { ca, token: token.reveal().to_owned() }
        });
        Self { servers: state.peer_addresses(), access, is_peer: true }
    }

    pub(super) fn client_config(&self) -> ClientConfig {
        let mut config = client_config(&self.servers, self.access.as_ref());
        if self.is_peer {
            config.tls = self.access.as_ref().and_then(|it| Tls::of_pair(it.ca.as_bytes()).ok());
            // The advertised addresses may lead to a load balancer, and from there to this cluster.
            config.discovers_nodes = false;
        }
        config
    }

    pub(super) fn connect(&self) -> Result<Client, client::Error> {
        Client::new(ClientConfig { silence_max: SILENCE_MAX, ..self.client_config() })
    }
}

/// Returns the links of this cluster. A standby copies through one link, named [`PRIMARY`].
pub(super) fn sources(context: &Context, state: &State) -> Vec<Link> {
    if !state.pair().is_following() {
        return state.links().cloned().collect();
    }
    let Source { servers, access, .. } = Source::of_peer(context, state);
    vec![Link { name: PRIMARY.to_owned(), servers, access, ..Link::default() }]
}

pub(super) fn is_primary(link: &Link) -> bool {
    link.name == PRIMARY
}

/// Returns true if a topic is copied through one of the [`sources`].
pub(super) fn is_source_of(link: &Link, topic: &Topic) -> bool {
    topic.origin().is_some_and(|origin| is_primary(link) || link.fills(origin))
}

/// Returns the configuration of a client of another cluster.
pub(super) fn client_config(servers: &[String], access: Option<&LinkAccess>) -> ClientConfig {
    // Parsing cannot fail: `checked_access` has parsed both values before the link stored them.
    let tls = access.and_then(|access| Tls::with_authorities(access.ca.as_bytes()).ok());
    let token = access.and_then(|access| Token::parse(&access.token).ok());
    ClientConfig { tls, token, ..ClientConfig::new(servers) }
}

/// Returns a client of the origin of a link.
pub(super) fn connect(link: &Link) -> Result<Client, Error> {
    let client = Client::new(client_config(&link.servers, link.access.as_ref()));
    client.map_err(|error| unreachable(&link.servers, &error))
}

/// The topics of another cluster.
#[derive(Debug, Default)]
pub(super) struct Origin {
    pub(super) cluster: Uuid,
    pub(super) topics: Vec<api::OriginTopic>,
    /// Its own mirrors, which no link copies.
    pub(super) mirrors: Vec<api::OriginTopic>,
    /// Addresses of its nodes.
    pub(super) servers: Vec<String>,
}

impl Origin {
    /// Queries the cluster with these addresses.
    ///
    /// # Errors
    /// [`Error::Precondition`] if no address answers.
    pub(super) async fn describe(
        context: &Context,
        servers: &[String],
        access: Option<&LinkAccess>,
    ) -> Result<Self, Error> {
        Self::describe_within(context, RESPONSE_TIMEOUT, servers, access).await
    }

    /// Like [`Self::describe`], with another time limit.
    pub(super) async fn describe_within(
        context: &Context,
        timeout: Duration,
        servers: &[String],
        access: Option<&LinkAccess>,
    ) -> Result<Self, Error> {
        let config = ClientConfig { timeout, ..client_config(servers, access) };
        let client = Client::new(config).map_err(|error| unreachable(servers, &error))?;
        Self::of(context, &client).await.map_err(|error| unreachable(servers, &error))
    }

    /// Queries the cluster of `client`.
    ///
    /// # Errors
    /// As [`Client::describe_origin`].
    pub(super) async fn of(context: &Context, client: &Client) -> Result<Self, client::Error> {
        let described = client.describe_origin(context.node().cluster().0.to_string()).await?;
        // An invalid id becomes the nil id, which no link has.
        let cluster = Uuid::try_parse(&described.cluster_id).unwrap_or_default();
        let (topics, mirrors) =
            described.topics.into_iter().partition(|topic| topic.mirrored_cluster_id.is_empty());
        Ok(Self { cluster, topics, mirrors, servers: described.servers })
    }

    /// Checks that this is still the cluster that a link copies.
    pub(super) fn check(&self, link: &Link) -> Result<(), Error> {
        if self.cluster == link.cluster.uuid() {
            return Ok(());
        }
        Err(Error::Precondition(format!(
            "the addresses belong to cluster {} now, but the link copies {}; nothing is changed",
            self.cluster,
            link.cluster.uuid()
        )))
    }
}

/// Turns the error of a call to the cluster at `servers` into an error that tells the operator
/// whether that cluster refuses the link or does not answer.
pub(super) fn unreachable(servers: &[String], error: &client::Error) -> Error {
    let servers = servers.join(", ");
    Error::Precondition(match error.reason() {
        ErrorReason::TlsRequired => format!(
            "the cluster at {servers} uses TLS: give the link its ca.crt and a token, with \
             --from-ca and --from-token"
        ),
        ErrorReason::InvalidToken => format!(
            "the cluster at {servers} refuses the link: {error}; give the link another token, with \
             --from-ca and --from-token"
        ),
        ErrorReason::NotPrimary => format!(
            "the cluster at {servers} is not the primary of its pair; a link needs addresses of \
             both clusters in --from"
        ),
        ErrorReason::PermissionDenied | ErrorReason::InvalidField => {
            format!("the cluster at {servers} refuses the link: {error}")
        }
        _ => format!(
            "the other cluster does not answer at {servers}: {error}; check that this node can \
             reach it"
        ),
    })
}
