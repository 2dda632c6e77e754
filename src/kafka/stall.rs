//! Wakes a transactional producer of librdkafka that waits for a broker which it has dropped.
//!
//! librdkafka drops its brokers when it has lost the connections to all of them. Behind a load
//! balancer, one lost connection is enough. More broker ids would not prevent that, because a
//! takeover ends the connections to all of them.
//!
//! The producer then still takes the dropped broker for the coordinator of its consumer group, and
//! waits for it between AddOffsetsToTxn and TxnOffsetCommit, without a timeout (librdkafka's issue
//! 5511). It looks for the coordinator again only when one of its connections opens or closes, and
//! at most once in a second. So the node makes sure that such an event follows:
//!
//! * If the offsets do not arrive after AddOffsetsToTxn, the node closes the connection of that
//!   request. librdkafka does not count it among those to its brokers, so it drops nothing.
//! * A producer that was waiting already when it lost its connections sends no request that would
//!   reveal it. But it connects to the coordinator of its transactions again, and the node
//!   withholds the address until this event is more than a second after the others.
//!
//! Neither measure changes a transaction: clients must expect both from any network.

use std::future::pending;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::client::Client;
use super::codec::{Reader, Value as _};
use super::messages::apis::Api;
use super::messages::transactions::AddOffsetsToTxnRequest;
use super::{forward, transactions};

/// Time after AddOffsetsToTxn in which the offsets are expected. A producer that is only slow has
/// to connect again.
const OFFSETS_WAIT: Duration = Duration::from_millis(500);
/// A little more than the time for which librdkafka does not look for a coordinator again.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(1_100);
/// The key type with which FindCoordinator asks for the coordinator of a transactional id.
const TRANSACTION: i8 = 1;

/// Watches one connection for offsets that do not follow AddOffsetsToTxn.
#[derive(Default)]
pub(super) struct Watch {
    /// Ends if the offsets of the last AddOffsetsToTxn do not arrive.
    stalled: Option<BoxFuture<'static, ()>>,
}

impl Watch {
    /// Notes a request with this `content`. The caller drops the result once it has the response.
    pub(super) fn on_request(
        &mut self,
        client: &Client,
        content: &Reader,
    ) -> Option<oneshot::Sender<()>> {
        match client.api {
            Api::AddOffsetsToTxn if client.is_librdkafka() => {
                // The handler of a malformed request closes the connection.
                let request = AddOffsetsToTxnRequest::read(&mut content.clone()).ok()?;
                let (answering, answered) = oneshot::channel();
                let stalled = until_stalled(client.clone(), request.transactional_id, answered);
                self.stalled = Some(stalled.boxed());
                Some(answering)
            }
            Api::EndTxn | Api::InitProducerId => {
                self.stalled = None;
                None
            }
            _ => None,
        }
    }

    /// Waits until the connection must be closed to wake its client.
    ///
    /// Cancel safe: the next call continues the wait.
    pub(super) async fn stalled(&mut self) {
        match &mut self.stalled {
            Some(stalled) => stalled.await,
            None => pending().await,
        }
    }
}

/// Returns true if FindCoordinator must name no coordinator yet. A delayed response would not do,
/// because it would also delay the metadata, and with it the other events.
pub(super) fn is_too_early(client: &Client, key_type: i8) -> bool {
    key_type == TRANSACTION
        && client.is_librdkafka()
        && client.sees_one_broker()
        && client.admitted_since.elapsed() < LOOKUP_INTERVAL
}

/// Ends unless the coordinator confirms that offsets have followed the response to AddOffsetsToTxn.
/// They come on another connection, which can end at another node.
async fn until_stalled(client: Client, id: String, answered: oneshot::Receiver<()>) {
    answered.await.expect_err("the sender is only dropped");
    sleep(OFFSETS_WAIT).await;
    let topology = client.server.gate.topology();
    let has_offsets = match topology.metadata_leader() {
        Some(node) if node == topology.id() => transactions::has_offsets(&client, &id).await,
        Some(node) => forward::has_offsets(&client, node, id).await,
        None => false,
    };
    if has_offsets {
        pending::<()>().await;
    }
}
