//! The gate through which protocols reach the cluster.
//!
//! If every protocol checked permissions itself, each new request could forget a check. So the
//! crates `kafka`, `amqp` and `web` never receive the [`Context`] that all other functions of this
//! crate require. They receive a [`Gate`], which admits a client as a [`Caller`]. A caller has
//! three main ways to the cluster:
//!
//! * [`Caller::call`] executes a request of the gRPC API. It checks the permissions that the
//!   `.proto` file declares, and writes changes to the audit log.
//! * [`Caller::authorize`] checks one permission, and returns an [`Authorized`] value whose methods
//!   are the operations that this permission allows.
//! * [`Caller::view`] lists the topics, groups and users that the client may see.
//!
//! ```
//! # use quipu_api::{Error, gate::{Caller, to}};
//! async fn count_partitions(caller: &Caller, name: &str) -> Result<usize, Error> {
//!     let topic = caller.authorize::<to::Describe>(name).await?;
//!     Ok(topic.lookup().await?.topic().partitions.len())
//! }
//! ```
//!
//! Without the check, the same function does not compile:
//!
//! ```compile_fail,E0624
//! # use quipu_api::{Error, gate::{Caller, to}};
//! async fn count_partitions(caller: &Caller, name: &str) -> Result<usize, Error> {
//!     Ok(caller.context().lookup(name, "").await?.topic().partitions.len())
//! }
//! ```
//!
//! | file | purpose |
//! |---|---|
//! | `caller` | an admitted client: its permission checks, quotas and audit entries |
//! | `authorized`, `to` | the proof of a permission check, and the actions that it can be for |
//! | `calls` | requests of the gRPC API, and other administrative changes |
//! | `records` | reads and writes partitions |
//! | `groups` | consumer groups, share groups and their offsets |
//! | `transactions` | the transactions of Kafka clients |
//! | `queues`, `publish` | the queues and exchanges of AMQP clients |
//! | `work` | the stream of a worker, whose requests are checked one by one |
//! | `topology` | nodes and leaders, which every client may see |
//!
//! # Invariants
//! * **No public function of this module returns a `Context`** or a handle of the engine.
//! * **A method of [`Gate`] reveals no topic, group or user.** It changes the cluster only with an
//!   argument that an authorized call has returned, such as the receipt of a delivery.
//!
//! # Limits
//! The types prevent a missing check, but neither a wrong one nor a deliberate bypass. The tests in
//! `tests/api/security` cover these cases:
//!
//! * [`Authorized::state`] returns the whole metadata, and an operation trusts that its arguments
//!   belong to the authorized object.
//! * [`Caller::topic_name`] and [`Caller::group_name`] resolve any id. Authorize the name next.
//! * The coordinators of Kafka's groups act on timers, for no client. Their [`GroupStore`]
//!   therefore checks nothing.

mod authorized;
mod caller;
mod calls;
mod groups;
mod publish;
mod queues;
mod records;
pub mod to;
mod topology;
mod transactions;
pub mod work;

use std::net::SocketAddr;
use std::sync::Arc;

use aws_lc_rs::hmac;
use quipu_protocol::batch::Scratch;
use quipu_protocol::tls::NodeTls;

pub use self::authorized::{Authorized, NamesObject};
pub use self::caller::{Caller, NO_NEEDS, Origin, ReadTurn, WriteTurn};
pub use self::calls::{
    Call, check_fetch, create_amqp_queue, fetch_latest, produce_conditionally, subscribe, unbind,
};
pub use self::groups::GroupStore;
pub use self::publish::{Destinations, Outbox};
pub use self::queues::{HeldReceipt, Leased, QueueSource};
pub use self::records::{PartitionReader, Replica};
pub use self::topology::Topology;
pub use self::transactions::{Enlisted, TransactionCoordinator};
use crate::access::Access;
use crate::clients::connections::ClientEntry;
use crate::context::balancer::BalancerChecks;
use crate::context::primary::Availability;
use crate::counters::Counters;
use crate::exchange::publisher::Publisher;
pub use crate::group::queues::Spare;
use crate::limits::Limits;
use crate::limits::calls::{CallPermit, Holder};
use crate::limits::compute::Computation;
use crate::limits::read_buffer::ReadBuffer;
use crate::{Context, Error, Freshness};

/// The part of a node that a protocol may use without a permission. A cheap clone.
#[derive(Debug, Clone)]
pub struct Gate(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    context: Context,
    access: Option<Access>,
    publisher: Publisher,
}

impl Gate {
    /// Creates the gate of a node. Without `tls`, the node has no users and allows everything.
    pub fn new(context: Context, tls: Option<Arc<NodeTls>>) -> Self {
        let access = tls.map(|tls| Access::new(context.clone(), tls));
        Self(Arc::new(Inner { context, access, publisher: Publisher::default() }))
    }

    fn context(&self) -> &Context {
        &self.0.context
    }

    /// Returns the verifier of credentials, or `None` on a node without TLS.
    pub fn access(&self) -> Option<&Access> {
        self.0.access.as_ref()
    }

    /// See [`NodeTls::user_id_keys`]. A node without TLS has none.
    pub fn user_id_keys(&self) -> Option<Arc<[hmac::Key]>> {
        self.context().channels().tls().map(NodeTls::user_id_keys)
    }

    pub fn topology(&self) -> Topology<'_> {
        Topology(self.context())
    }

    pub fn limits(&self) -> &Limits {
        self.context().limits()
    }

    /// Returns true if all nodes run this version, and none can return to the previous one.
    pub fn is_finalized(&self) -> bool {
        self.context().level() >= quipu_protocol::types::Level::SECOND
    }

    pub fn balancer_checks(&self) -> &BalancerChecks {
        self.context().balancer_checks()
    }

    pub fn counters(&self) -> &Arc<Counters> {
        self.context().counters()
    }

    pub fn read_buffer(&self) -> &ReadBuffer {
        self.context().read_buffer()
    }

    /// Spawns a task whose panic ends the node.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.context().runner().guard(name, task));
    }

    /// Shows a connection in the list of clients until the result is dropped.
    pub fn add_connection(&self, address: SocketAddr) -> ClientEntry {
        self.context().clients().connections.add(address)
    }

    /// See [`Context::compute`].
    pub fn compute<T: Send + 'static>(
        &self,
        bytes: usize,
        computation: impl FnOnce(&mut Scratch) -> Result<T, Error> + Send + 'static,
    ) -> Computation<T> {
        self.context().compute(bytes, computation)
    }

    /// See [`Context::admit`].
    pub fn try_permit(&self, holder: &Holder) -> Result<CallPermit, Error> {
        self.context().admit(holder)
    }

    /// Like [`Self::try_permit`], for a stream that copies a partition to another cluster.
    pub fn try_pull_permit(&self, holder: &Holder) -> Result<CallPermit, Error> {
        self.context().admit_pull(holder)
    }

    /// See [`Context::wait_for_permit`].
    pub async fn wait_for_permit(&self, holder: &Holder) -> CallPermit {
        self.context().wait_for_permit(holder).await
    }

    pub fn is_draining(&self) -> bool {
        self.context().is_draining()
    }

    /// Waits until the connection of an application must end, because this cluster is not the
    /// primary any more. Returns at once if it is not the primary now.
    pub fn until_not_primary(&self) -> impl Future<Output = Error> + Send + use<> {
        self.context().until_unavailable(Availability::OnlyPrimary)
    }

    /// Returns true if this node serves applications.
    pub fn is_primary(&self) -> bool {
        self.context().check_available(Availability::OnlyPrimary).is_ok()
    }

    /// Returns true if this node hears neither from the leader of the metadata nor from most nodes.
    pub fn is_cut_off(&self) -> bool {
        self.context().check_not_cut_off().is_err()
    }

    /// Waits until the node begins to drain.
    pub async fn draining(&self) {
        self.context().draining().await;
    }

    /// Brings the metadata of this node up to date: see [`Context::state`].
    pub async fn catch_up(&self, freshness: Freshness) -> Result<(), Error> {
        self.context().state(freshness).await.map(drop)
    }

    /// See [`Context::try_catch_up`].
    pub async fn try_catch_up(&self) {
        self.context().try_catch_up().await;
    }

    /// See [`Context::catch_up_before_refusal`].
    pub async fn catch_up_before_refusal(&self) -> bool {
        self.context().catch_up_before_refusal().await
    }

    /// See [`Context::find_newest`].
    pub async fn find_newest<T>(
        &self,
        find: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.context().find_newest(find).await
    }
}
