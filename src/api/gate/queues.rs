//! The queues of clients that declare them and stay their consumers, as AMQP clients do.

use std::sync::Arc;
use std::time::Duration;

use quipu_engine::cluster::command::CommandKind;
use quipu_engine::group::{
    AlterGroup, Group, LINK_GROUP_PREFIX, Member, ProcessingTimeout, REPLY_PREFIX,
};
use quipu_engine::wait;
use quipu_protocol::proto::access::{Guarded, Need, Object, Permission};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::Id;
use tokio::sync::watch;

use super::authorized::need;
use super::to::{self, OnGroup};
use super::{Authorized, Call, Caller};
use crate::access::routes;
use crate::clients::audit::Change;
use crate::group::queues::{self, Spare};
use crate::names::shown_route;
use crate::peer::RequestContext;
use crate::progress::partitions;
use crate::queue::declared::{self, Membership};
use crate::queue::length::{self, Length};
use crate::queue::receive::Found;
use crate::{Context, Error, Freshness};

/// Leases the records of one queue for the consumers on this node. A cheap clone.
#[derive(Debug, Clone)]
pub struct QueueSource {
    context: Context,
    id: Id,
}

/// A leased record. The receipt has moved out of its `delivery`.
#[derive(Debug)]
pub struct Leased {
    pub delivery: api::Delivery,
    pub receipt: HeldReceipt,
}

/// The receipt of a record that this node has leased for a client. Settling it needs no permission,
/// because the node must return the record even after the client has lost its access.
#[derive(Debug, Clone)]
pub struct HeldReceipt {
    pub(super) queue: Id,
    pub(super) text: String,
}

impl Caller {
    /// Creates a queue with its topics. Returns the membership of the `owner`, if there is one.
    pub async fn create_queue(
        &self,
        queue: &Group,
        owner: Option<Member>,
        call: RequestContext,
    ) -> Result<Option<Membership>, Error> {
        self.check_new_queue(queue).await?;
        let logged = api::CreateGroupRequest {
            name: queue.name.clone(),
            mode: api::GroupMode::Queue.into(),
            topics: queue.topics.clone(),
            ttl_ms: queue.settings().ttl_ms,
            idle_expiry_ms: queue.expire_after_idle_ms,
            max_length: queue
                .settings()
                .max_length
                .map(|max| api::MaxLength { records: max.records, reject_new: max.rejects_new }),
            dead_letter_route: queue.settings().dead_letter_route.as_ref().map(shown_route),
            ..api::CreateGroupRequest::default()
        };
        let change = self.begin_queue_change(queue, &logged);
        let topic = api::OwnTopic::default();
        Change::end(change, queues::create(self.context(), queue, &topic, owner, call).await)
    }

    /// Checks the permissions for the declaration of a new queue.
    pub(super) async fn check_new_queue(&self, queue: &Group) -> Result<(), Error> {
        self.check(&Need::new(Permission::Manage, Object::NewTopic, &queue.name)).await?;
        if queue.name.starts_with(LINK_GROUP_PREFIX) {
            // Another cluster can need this name for its group, and could then copy no topic.
            self.check(&need::<to::UseGroup>(&queue.name)).await?;
        }
        if let Some(route) = &queue.settings().dead_letter_route {
            // The cluster reads and publishes the dead letters on behalf of this client.

            self.check(&need::<to::Read>(&queue.name)).await?;
            self.check(&need::<to::Write>(&routes::destination_of(route))).await?;
        }
        Ok(())
    }

    /// Returns true if a queue for direct replies exists. Its random name is the permission.
    pub fn has_reply_queue(&self, name: &str) -> bool {
        name.starts_with(REPLY_PREFIX)
            && self.context().node().state().groups().named(name).is_some()
    }

    /// Removes the client from queues: see [`declared::leave`].
    pub async fn leave(&self, members: Vec<Membership>, call: RequestContext) -> Result<(), Error> {
        declared::leave(self.context(), members, call).await
    }

    /// Returns the current version of the queue that issued a receipt, unless it was deleted.
    pub fn queue_of(&self, receipt: &HeldReceipt) -> Option<Arc<Group>> {
        self.context().node().state().groups().get(receipt.queue).cloned()
    }

    /// Makes the Ack, Nack or Extend call that `request` builds from the texts of `receipts`.
    pub async fn settle<Q: Settles>(
        &self,
        receipts: &[HeldReceipt],
        request: impl FnOnce(Vec<String>) -> Q,
        call: RequestContext,
    ) -> Result<(), Error> {
        let receipts = receipts.iter().map(|receipt| receipt.text.clone()).collect();
        request(receipts).serve(self.context(), self, call).await.map(drop)
    }
}

/// The requests for [`Caller::settle`].
pub trait Settles: Call {}
impl Settles for api::AckRequest {}
impl Settles for api::NackRequest {}
impl Settles for api::ExtendRequest {}

impl<A: OnGroup> Authorized<A> {
    /// Counts the messages of the queue. Fails with a transient error if it is deleted meanwhile.
    pub async fn measure(&self, queue: &Group, call: RequestContext) -> Result<Length, Error> {
        let context = self.context();
        unless_deleted(context, queue, Box::pin(length::measure(context, queue, call))).await
    }

    /// Waits until [`Self::measure`] counts all records that are confirmed now, including those
    /// behind an open transaction. Fails if such a transaction stays open.
    pub async fn wait_for_transactions(
        &self,
        queue: &Group,
        call: RequestContext,
    ) -> Result<(), Error> {
        let context = self.context();
        let partitions = partitions::all(&*context.local_state()?, queue);
        let waiting = async {
            for end in partitions::acknowledged_ends(context, &partitions, call).await {
                end?;
            }
            Ok(())
        };
        unless_deleted(context, queue, Box::pin(waiting)).await
    }

    /// Postpones the expiry of the queue.
    pub async fn renew(&self, queue: &Group) -> Result<(), Error> {
        unless_deleted(self.context(), queue, declared::renew(self.context(), queue)).await
    }
}

impl Authorized<to::UseGroup> {
    /// Checks that the client may also read the topics of the queue, and postpones its expiry.
    pub async fn authorize_work(&self, queue: &Group) -> Result<Authorized<to::Work>, Error> {
        let worker = Authorized::<to::Work>::new(&self.caller, &queue.name);
        self.caller.check(&worker).await?;
        declared::renew(self.context(), queue).await?;
        Ok(worker)
    }

    /// Sets the processing timeout to that of a declaration, in milliseconds.
    pub async fn declare_timeout(&self, queue: &Group, ms: u64) -> Result<(), Error> {
        let logged = api::AlterGroupRequest {
            group: queue.name.clone(),
            processing_timeout_ms: Some(ms),
            ..api::AlterGroupRequest::default()
        };
        let change = self.caller.begin_queue_change(queue, &logged);
        let processing_timeout = Some(ProcessingTimeout::declared(ms));
        let alter = AlterGroup { id: queue.id, processing_timeout, ..AlterGroup::default() };
        let altering = self.context().propose(CommandKind::AlterGroup(alter));
        Change::end(change, unless_deleted(self.context(), queue, altering).await.map(drop))
    }
}

/// The permissions that a consumer must keep.
impl Guarded for Authorized<to::Work> {
    fn needs(&self, visit: &mut dyn FnMut(Need<'_>)) {
        visit(need::<to::UseGroup>(self.name()));
        visit(Need::new(Permission::Read, Object::TopicsOfGroup, self.name()));
    }
}

impl Authorized<to::Work> {
    /// Adds a consumer to the queue: see [`declared::join`].
    pub async fn join(
        &self,
        queue: &Group,
        member: Member,
        call: RequestContext,
    ) -> Result<Membership, Error> {
        declared::join(self.context(), queue.id, member, call).await
    }

    pub fn source(&self, queue: &Group) -> QueueSource {
        QueueSource { context: self.context().clone(), id: queue.id }
    }

    /// Drops the messages of the queue.
    pub async fn purge(
        &self,
        queue: &Group,
        spare: Spare,
        call: RequestContext,
    ) -> Result<(), Error> {
        let request = queues::purge_request(queue, spare);
        let change = self.caller.begin_queue_change(queue, &request);
        let purging = queues::purge(self.context(), request, self.caller.is_amqp(), call);
        Change::end(change, Box::pin(purging).await)
    }
}

impl Authorized<to::Delete> {
    /// Checks that the client may delete the queue with the name of this topic. A queue that does
    /// not own that topic also needs the permission for its group.
    pub async fn authorize_deletion(
        &self,
        queue: &Group,
    ) -> Result<Authorized<to::DeleteQueue>, Error> {
        assert_eq!(queue.name, self.name(), "another queue was authorized");
        if self.state().own_topic(queue, &queue.name).is_none() {
            self.caller.check(&need::<to::UseGroup>(&queue.name)).await?;
        }
        Ok(Authorized::new(&self.caller, &queue.name))
    }
}

impl Authorized<to::DeleteQueue> {
    /// See [`declared::wait_for_dead_letters`].
    pub async fn wait_for_dead_letters(&self, queue: &Group, call: RequestContext) {
        declared::wait_for_dead_letters(self.context(), vec![queue.id], call).await;
    }

    /// See [`queues::delete`].
    pub async fn delete(
        &self,
        queue: &Group,
        force: bool,
        call: RequestContext,
    ) -> Result<(), Error> {
        let logged =
            api::DeleteGroupRequest { group: queue.name.clone(), force, ..Default::default() };
        let change = self.caller.begin_queue_change(queue, &logged);
        Change::end(
            change,
            queues::delete(self.context(), queue, &logged, call.deadline, call).await,
        )
    }
}

impl QueueSource {
    pub fn id(&self) -> Id {
        self.id
    }

    /// Returns the queue as this node knows it now, or `None` if it was deleted.
    pub fn queue(&self) -> Option<Arc<Group>> {
        self.context.node().state().groups().get(self.id).cloned()
    }

    /// Returns a receiver that is notified when the queue or its members change.
    pub fn watch(&self) -> watch::Receiver<Option<Arc<Group>>> {
        self.context.sessions().watch(self.id, &self.context.node().state())
    }

    /// See [`declared::has_no_leases`].
    pub async fn has_no_leases(&self, queue: &Group, call: RequestContext) -> bool {
        Box::pin(declared::has_no_leases(&self.context, queue, call)).await
    }

    /// Waits up to `wait` for a record to lease: see [`Found::find`].
    pub async fn find(&self, wait: Duration) -> Result<Option<Found>, Error> {
        let Some(queue) = self.queue() else { return Ok(None) };
        Found::find(&self.context, &queue, wait).await
    }

    /// Leases up to `count_max` records: see [`Found::lease`].
    pub async fn lease(
        &self,
        found: &Found,
        count_max: u32,
        lease: Duration,
        ready_since_ms: Option<i64>,
    ) -> Result<Vec<Leased>, Error> {
        let deliveries = found.lease(&self.context, count_max, lease, ready_since_ms).await?;
        let leased = deliveries.into_iter().map(|mut delivery| {
            let text = std::mem::take(&mut delivery.receipt);
            Leased { delivery, receipt: HeldReceipt { queue: self.id, text } }
        });
        Ok(leased.collect())
    }
}

/// Runs a step of a method. If another client deletes the queue meanwhile, returns a transient
/// error, so that the channel repeats the method with the new metadata.
async fn unless_deleted<T>(
    context: &Context,
    queue: &Group,
    step: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    const DELETED: Error = Error::NotReady("the queue has just been deleted");
    let id = queue.id;
    let states = context.node().watch_state();
    let deleted = wait::for_value(states, move |state| state.groups().get(id).is_none());
    let result = tokio::select! {
        result = step => result,
        // The step would wait for a leader of the deleted topic until the method is out of time.
        () = deleted => return Err(DELETED),
    };
    // Another node can have seen the deletion first.
    if result.is_err() && context.state(Freshness::Linearizable).await?.groups().get(id).is_none() {
        return Err(DELETED);
    }
    result
}
