//! Finds out why a cluster does not answer.

use std::fmt;
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use quipu_client::{Client, ClientConfig, ErrorDetail, ErrorReason, FailureSource};
use quipu_protocol::proto::v1::DescribeNodeResponse;
use quipu_protocol::types::text::node_names;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Time that each server has for each step.
const STEP_TIMEOUT: Duration = Duration::from_millis(500);

/// The reason why a command cannot go on, and the next step of the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Diagnosis {
    pub(crate) cause: String,
    pub(crate) remedy: String,
    /// Retries are useless.
    pub(crate) is_final: bool,
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)
    }
}

impl std::error::Error for Diagnosis {}

/// Finds the cause of a failure. Returns `None` if the failure itself says all there is to say.
pub(super) async fn diagnose(config: &ClientConfig, failure: &ErrorDetail) -> Option<Diagnosis> {
    let servers = &config.servers;
    let described = async {
        let config = ClientConfig { timeout: STEP_TIMEOUT, ..config.clone() };
        Client::new(config).ok()?.describe_node().await.ok()
    };
    let probed = join_all(servers.iter().map(|server| probe(server)));
    let (node, states) = tokio::join!(described, probed);
    if let Some(node) = node {
        return missing_nodes(&node, failure.reason);
    }
    if let Some(tls) = &config.tls {
        let checked = servers.iter().map(|server| tls.check(server, STEP_TIMEOUT));
        if let Some(error) = join_all(checked).await.into_iter().find_map(Result::err) {
            if !error.is_distrusted && answers_without_tls(config).await {
                return Some(Diagnosis {
                    cause: format!("{} does not use TLS", servers.join(",")),
                    remedy: "leave out the certificates and the token, in the context as well"
                        .to_owned(),
                    is_final: true,
                });
            }
            let remedy =
                "give the ca.crt of this cluster with --ca, or none if it does not use TLS";
            return Some(Diagnosis {
                cause: error.to_string(),
                remedy: remedy.to_owned(),
                is_final: error.is_distrusted,
            });
        }
    }
    match failure.origin {
        FailureSource::Server if !states.contains(&State::Http) => None,
        _ => Some(of_states(servers, &states)),
    }
}

/// Returns true if the cluster does not use TLS. Its nodes just close connections that begin with
/// TLS.
async fn answers_without_tls(config: &ClientConfig) -> bool {
    let config = ClientConfig { timeout: STEP_TIMEOUT, tls: None, token: None, ..config.clone() };
    match Client::new(config) {
        Ok(client) => client.describe_node().await.is_ok(),
        Err(_) => false,
    }
}

/// Returns a diagnosis if a request fails because other nodes are down.
fn missing_nodes(node: &DescribeNodeResponse, reason: ErrorReason) -> Option<Diagnosis> {
    use ErrorReason as R;
    let needs_others = matches!(
        reason,
        R::Unspecified | R::LeaderNotAvailable | R::NotLeader | R::NodeStarting | R::OutcomeUnknown
    );
    if !needs_others || node.silent_nodes.is_empty() {
        return None;
    }
    let mut silent: Vec<_> = node.silent_nodes.keys().copied().collect();
    silent.sort_unstable();
    let missing = node_names(&silent);
    Some(Diagnosis {
        cause: format!("node {} gets no answer from {missing}", node.node_id),
        remedy: format!(
            "start {missing}: a cluster needs a majority of its nodes; `quipu doctor` finds out \
             why a running one does not answer"
        ),
        is_final: false,
    })
}

/// The result of a connection to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    UnknownHost,
    Refused,
    Unreachable,
    /// The server speaks HTTP, but is no port for clients.
    Http,
    /// The connection was accepted, and no answer came.
    Silent,
}

async fn probe(server: &str) -> State {
    let mut stream = match timeout(STEP_TIMEOUT, TcpStream::connect(server)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return state_of(&error),
        Err(_) => return State::Unreachable,
    };
    let mut response = [0; 12];
    let exchange = async {
        // The port for clients has the console there, and the one for metrics has nothing.
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        stream.read_exact(&mut response).await
    };
    match timeout(STEP_TIMEOUT, exchange).await {
        Ok(Ok(_)) if response.starts_with(b"HTTP/") && response.ends_with(b" 404") => State::Http,
        _ => State::Silent,
    }
}

fn state_of(error: &io::Error) -> State {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => State::Refused,
        // An error of the resolver has no number.
        _ if error.raw_os_error().is_none() => State::UnknownHost,
        _ => State::Unreachable,
    }
}

fn of_states(servers: &[String], states: &[State]) -> Diagnosis {
    let causes: Vec<_> = servers.iter().zip(states).map(|(at, state)| state.cause(at)).collect();
    let first = states.first().expect("a client has at least one server");
    let remedy = if states.iter().all(|state| state == first) {
        first.remedy()
    } else {
        "correct --server or QUIPU_SERVER, and start the servers that are down"
    };
    Diagnosis {
        cause: causes.join("; "),
        remedy: remedy.to_owned(),
        is_final: states.iter().all(|state| state.is_final()),
    }
}

impl State {
    fn cause(self, server: &str) -> String {
        match self {
            Self::UnknownHost => format!("the host name in {server} is unknown"),
            Self::Refused => format!("no server listens on {server}"),
            Self::Unreachable => format!("{server} cannot be reached"),
            Self::Http => format!("{server} is a port for HTTP, not for clients"),
            Self::Silent => format!("{server} accepts connections but does not answer"),
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::UnknownHost => "correct --server or QUIPU_SERVER",
            Self::Refused => {
                "start a server with `quipu dev`, or give the address of one with --server"
            }
            Self::Unreachable => "check the address, the network and firewalls",
            Self::Http => "use the port in the server's `listen`, 7401 by default",
            Self::Silent => "check that the port is that of `listen`, and the server's log",
        }
    }

    /// Returns true if the server will not answer later either.
    fn is_final(self) -> bool {
        matches!(self, Self::UnknownHost | Self::Http)
    }
}

#[cfg(test)]
mod tests {
    use quipu_protocol::proto::v1::Silence;

    use super::*;

    #[test]
    fn nodes_that_are_down_explain_a_missing_leader_only() {
        let node = |silent: Vec<u64>| DescribeNodeResponse {
            node_id: 3,
            silent_nodes: silent.into_iter().map(|id| (id, Silence::default())).collect(),
            ..DescribeNodeResponse::default()
        };
        let found = missing_nodes(&node(vec![1, 2]), ErrorReason::LeaderNotAvailable).unwrap();
        assert_eq!(found.cause, "node 3 gets no answer from nodes 1 and 2");
        assert_eq!(missing_nodes(&node(vec![]), ErrorReason::LeaderNotAvailable), None);
        assert_eq!(missing_nodes(&node(vec![1]), ErrorReason::Overloaded), None);
    }

    #[test]
    fn one_server_that_may_answer_later_is_worth_a_retry() {
        let servers = ["a:1".to_owned(), "b:2".to_owned()];
        let found = of_states(&servers, &[State::Http, State::Refused]);
        assert!(!found.is_final);
        assert!(found.cause.contains("a:1 is a port for HTTP"), "{found:?}");
        assert!(of_states(&servers, &[State::Http, State::UnknownHost]).is_final);
    }
}
