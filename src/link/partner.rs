//! Other clusters: their addresses, and their answers about their topics.

use std::time::Duration;

use bytes::Bytes;
use quipu_api::{Context, Error};
use quipu_client::{self as client, Client, ClientConfig, Tls, Token};
use quipu_engine::cluster::command::{Id, Link, LinkAccess, RemoteCluster};
use quipu_protocol::proto::v1::{self as api, ErrorReason};
use uuid::Uuid;

use super::rules::addresses;

/// Time limit for the response of an origin.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a silent connection is closed. On a slow line, responses to pings wait for
/// data.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Another cluster that shares topics with this one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Partner {
    pub(super) cluster: Id,
    pub(super) servers: Vec<String>,
    /// Missing for a cluster without TLS, or without a link.
    pub(super) access: Option<LinkAccess>,
    /// Name of the link to it, if there is one.
    pub(super) link: Option<String>,
}

impl Partner {
    pub(super) fn of(link: &Link) -> Self {
        Self {
            cluster: link.cluster,
            servers: link.servers.clone(),
            access: link.access.clone(),
            link: Some(link.name.clone()),
        }
    }

    /// Returns the configuration of a client of this cluster.
    pub(super) fn client_config(&self) -> ClientConfig {
        client_config(&self.servers, self.access.as_ref())
    }

    pub(super) fn connect(&self) -> Result<Client, client::Error> {
        Client::new(ClientConfig { silence_max: SILENCE_MAX, ..self.client_config() })
    }
}

/// Returns the clusters to compare with: one for each link, and all others that share topics with
/// this one.
///
/// With TLS, only linked clusters count. A link has the certificates of the other cluster. Without
/// them, anyone at its address could claim the topics.
pub(super) fn partners(context: &Context) -> Vec<Partner> {
    let state = context.node().state();
    let mut partners: Vec<_> = state.links().map(Partner::of).collect();
    if context.channels().tls().is_some() {
        return partners;
    }
    for other in state.clusters() {
        if state.links().any(|link| link.cluster == other.id) {
            continue;
        }
        let servers = other.servers.clone();
        partners.push(Partner { cluster: other.id, servers, access: None, link: None });
    }
    partners
}

pub(super) fn own_cluster(context: &Context) -> RemoteCluster {
    let id = context.node().cluster().0.into();
    RemoteCluster { id, servers: addresses(&context.node().state()) }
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

/// The topics and groups of another cluster.
#[derive(Debug, Default)]
pub(super) struct Origin {
    pub(super) cluster: Uuid,
    pub(super) topics: Vec<api::OriginTopic>,
    pub(super) groups: Vec<api::GroupName>,
    /// Its exchanges and bindings, encoded.
    pub(super) topology: Bytes,
    /// Addresses of its nodes.
    pub(super) servers: Vec<String>,
    /// Other clusters that share topics with it.
    pub(super) partners: Vec<RemoteCluster>,
    /// False if the newest topics can be missing.
    pub(super) is_complete: bool,
}

impl Origin {
    /// Queries the cluster with these addresses.
    ///
    /// # Errors
    /// [`Error::Precondition`] if no address answers.
    pub(super) async fn describe(
        servers: &[String],
        access: Option<&LinkAccess>,
    ) -> Result<Self, Error> {
        Self::describe_within(RESPONSE_TIMEOUT, servers, access).await
    }

    /// Like [`Self::describe`], with another time limit.
    pub(super) async fn describe_within(
        timeout: Duration,
        servers: &[String],
        access: Option<&LinkAccess>,
    ) -> Result<Self, Error> {
        let config = ClientConfig { timeout, ..client_config(servers, access) };
        let client = Client::new(config).map_err(|error| unreachable(servers, &error))?;
        Self::of(&client).await.map_err(|error| unreachable(servers, &error))
    }

    /// Queries the cluster of `client`.
    ///
    /// # Errors
    /// As [`Client::describe_origin`].
    pub(super) async fn of(client: &Client) -> Result<Self, client::Error> {
        Self::with(client, api::DescribeOriginRequest::default()).await
    }

    /// Queries the cluster of `client`, and gives it the id and the addresses of this one.
    ///
    /// # Errors
    /// As [`Client::describe_origin`].
    pub(super) async fn of_partner(
        client: &Client,
        own: &RemoteCluster,
    ) -> Result<Self, client::Error> {
        let cluster_id = own.id.uuid().to_string();
        let addresses = own.servers.clone();
        let request = api::DescribeOriginRequest { cluster_id, addresses, ..Default::default() };
        Self::with(client, request).await
    }

    /// Queries the origin of a link, including the URLs and secrets of its webhooks.
    ///
    /// # Errors
    /// [`Error::Precondition`] if the origin does not answer, or refuses the request.
    pub(super) async fn with_webhooks(link: &Link) -> Result<Self, Error> {
        let request = api::DescribeOriginRequest { with_webhooks: true, ..Default::default() };
        let origin = Self::with(&connect(link)?, request).await;
        let origin = origin.map_err(|error| unreachable(&link.servers, &error))?;
        origin.check(link).map(|()| origin)
    }

    /// Sends `request` to the cluster of `client`, and converts its answer. An invalid cluster id
    /// becomes the nil UUID.
    async fn with(
        client: &Client,
        request: api::DescribeOriginRequest,
    ) -> Result<Self, client::Error> {
        let described = client.describe_origin(request).await?;
        let id = |text: &str| Uuid::try_parse(text).unwrap_or_default();
        let partners = described.partners.into_iter().map(|partner| RemoteCluster {
            id: id(&partner.cluster_id).into(),
            servers: partner.addresses,
        });
        Ok(Self {
            cluster: id(&described.cluster_id),
            topics: described.topics,
            groups: described.groups,
            topology: described.topology,
            servers: described.servers,
            partners: partners.collect(),
            is_complete: described.complete,
        })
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

/// Returns true if another cluster is running, but has refused the credentials of a call.
pub(super) fn is_refusal(error: &client::Error) -> bool {
    matches!(
        error.reason(),
        ErrorReason::TlsRequired | ErrorReason::InvalidToken | ErrorReason::PermissionDenied
    )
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
        ErrorReason::PermissionDenied | ErrorReason::InvalidField => {
            format!("the cluster at {servers} refuses the link: {error}")
        }
        _ => format!(
            "the other cluster does not answer at {servers}: {error}; check that this node can \
             reach it"
        ),
    })
}
