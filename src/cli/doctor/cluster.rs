//! Checks that only a client can make: the addresses, certificates and clocks of the nodes as they
//! look from here.

use std::time::Duration;

use futures_util::future::join_all;
use quipu_client::{Client, ClientConfig, Error};
use quipu_protocol::proto::v1::{
    DescribeClusterResponse, ErrorReason, FindProblemsRequest, FindProblemsResponse, Node,
};
use quipu_protocol::types::now_ms;

use super::Finding;

/// Time limit of the requests to one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Difference between the clocks of this machine and the nodes that is a finding.
const CLOCK_DIFFERENCE_MAX_MS: i64 = 2_000;
/// Part of the errors about certificates that are not valid for a client.
const UNTRUSTED: &str = "the certificate of ";

/// Returns a description of the cluster, and its problems with those that only this machine has.
///
/// # Errors
/// [`Error::Unavailable`] if no node answers.
pub(super) async fn collect(
    client: &Client,
) -> Result<(DescribeClusterResponse, FindProblemsResponse), Error> {
    let mut found = client.call(FindProblemsRequest {}).await?;
    let cluster = client.describe_cluster().await?;
    let alive = cluster.nodes.iter().filter(|node| node.alive);
    let answers = join_all(alive.map(async |node| (node, ask(client, node).await))).await;
    // If all nodes advertise the address of one load balancer, any node may answer there.
    let has_one_address = cluster.nodes.windows(2).all(|pair| pair[0].address == pair[1].address);
    let mut ahead_ms = Vec::new();
    for (node, answer) in answers {
        match answer {
            Ok(answer) => {
                if !has_one_address {
                    found.findings.extend(of_address(node, answer.node_id));
                }
                ahead_ms.push(answer.ahead_ms);
            }
            Err(error) => found.findings.push(of_error(node, &error)),
        }
    }
    found.findings.extend(of_clock(&ahead_ms));
    let servers = client.config().servers.iter();
    let strangers = join_all(servers.map(|server| of_server(client, &cluster, server))).await;
    found.findings.extend(strangers.into_iter().flatten());
    Ok((cluster, found))
}

/// The answer of a node.
struct Answer {
    node_id: u64,
    /// The clock of the node minus that of this machine.
    ahead_ms: i64,
}

/// Returns a client that knows only the server at `address`.
fn client_of(client: &Client, address: &str) -> Result<Client, Error> {
    Client::new(ClientConfig {
        servers: vec![address.to_owned()],
        timeout: NODE_TIMEOUT,
        connect_timeout: NODE_TIMEOUT,
        ..client.config().clone()
    })
}

/// Returns a problem if a server that the user has named belongs to another cluster. Clients with
/// these addresses would spread their records over both clusters.
async fn of_server(
    client: &Client,
    cluster: &DescribeClusterResponse,
    address: &str,
) -> Option<Finding> {
    if cluster.nodes.iter().any(|node| node.address == address) {
        return None;
    }
    // A server that does not answer gets no records.
    let other = client_of(client, address).ok()?.describe_cluster().await.ok()?;
    if other.cluster_id == cluster.cluster_id {
        return None;
    }
    let what = format!("it belongs to another cluster, {}", other.cluster_id);
    let remedy = "correct the list of servers; a node stays in the cluster of its first start, and \
                  joins other `seeds` only with another, empty data directory";
    Some(Finding::problem(&format!("server {address}"), what, remedy))
}

async fn ask(client: &Client, node: &Node) -> Result<Answer, Error> {
    let client = client_of(client, &node.address)?;
    let before_ms = now_ms();
    let described = client.describe_node().await?;
    // The node has read its clock at some time in between.
    let ahead_ms = (described.clock_ms - now_ms()).max(0) + (described.clock_ms - before_ms).min(0);
    Ok(Answer { node_id: described.node_id, ahead_ms })
}

/// Returns the finding of a node that other nodes reach, but not this machine.
fn of_error(node: &Node, error: &Error) -> Finding {
    let address = &node.address;
    let text = error.to_string();
    let (what, remedy) = if text.contains(UNTRUSTED) {
        let remedy = format!(
            "issue its tls.crt for {address}, its `advertise`, from an authority that clients trust"
        );
        (text, remedy)
    } else if error.reason() == ErrorReason::InvalidToken {
        (
            format!("{address} refuses the token that another node accepts"),
            "give all nodes the same admin.token in `tls.dir`, and the same `oidc` settings"
                .to_owned(),
        )
    } else {
        (
            format!("the other nodes reach it, but {address} does not answer from here"),
            "check `advertise` in its configuration, and the network".to_owned(),
        )
    };
    Finding::problem(&format!("node {}", node.id), what, remedy)
}

/// Returns a finding if another node answers at the address of this one.
fn of_address(node: &Node, answering: u64) -> Option<Finding> {
    let what = format!("node {answering} answers at its address {}", node.address);
    let remedy = "correct `advertise` of one of the two nodes";
    (answering != node.id).then(|| Finding::problem(&format!("node {}", node.id), what, remedy))
}

/// Returns a finding if the clock of this machine differs from those of all nodes.
fn of_clock(ahead_ms: &[i64]) -> Option<Finding> {
    let ahead_ms = *ahead_ms.iter().min_by_key(|ms| ms.abs())?;
    let direction = if ahead_ms > 0 { "behind" } else { "ahead of" };
    let by = Duration::from_millis(ahead_ms.unsigned_abs());
    let what = format!("its clock is {by:?} {direction} those of the nodes");
    let remedy = "set the clock and run NTP; until then, ages like `--from 15m` and delivery \
                  times are wrong";
    (ahead_ms.abs() > CLOCK_DIFFERENCE_MAX_MS).then(|| Finding::note("this machine", what, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clock_that_differs_from_all_nodes_is_a_finding() {
        assert_eq!(of_clock(&[]), None);
        assert_eq!(of_clock(&[60_000, -400]), None);
        let what = of_clock(&[-60_000, -61_000]).unwrap().what;
        assert_eq!(what, "its clock is 60s ahead of those of the nodes");
    }

    #[test]
    fn another_node_at_an_address_is_a_problem() {
        let node = Node { id: 1, address: "a:1".to_owned(), ..Node::default() };
        assert_eq!(of_address(&node, 1), None);
        assert!(of_address(&node, 2).unwrap().what.starts_with("node 2 answers"));
    }
}
