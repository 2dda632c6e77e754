//! The proof that a permission was checked.

use std::marker::PhantomData;
use std::sync::Arc;

use quipu_engine::cluster::State;
use quipu_protocol::proto::access::Need;
use quipu_protocol::proto::{UnaryRequest, v1 as api};
use uuid::Uuid;

use super::to::{self, Action};
use crate::gate::Caller;
use crate::{Context, Error, Freshness};

/// The proof that a client may perform the action `A` on the topic or group with a certain name,
/// which need not exist. The other files of the gate add the operations of each action.
///
/// The check holds for one request. A request that waits, or a consumer that stays, must also
/// watch [`Caller::loses`].
#[derive(Debug, Clone)]
pub struct Authorized<A> {
    pub(super) caller: Caller,
    name: String,
    action: PhantomData<A>,
}

/// The requests for [`Caller::authorize_call`]. Each needs a permission for an object, whereas a
/// list is open to every user and would prove nothing.
pub trait NamesObject: UnaryRequest {}
impl NamesObject for api::CreateTopicRequest {}
impl NamesObject for api::AlterTopicRequest {}
impl NamesObject for api::DeleteTopicRequest {}
impl NamesObject for api::CreateGroupRequest {}
impl NamesObject for api::DescribeGroupRequest {}
impl NamesObject for api::AlterGroupRequest {}
impl NamesObject for api::DeleteGroupRequest {}
impl NamesObject for api::DropRecordsRequest {}
impl NamesObject for api::RedriveRecordsRequest {}
impl NamesObject for api::DeleteExchangeRequest {}
impl NamesObject for api::BindRequest {}
impl NamesObject for api::UnbindRequest {}

impl Caller {
    /// Checks that the client may perform an action on the object `name`. The empty name stands for
    /// any object.
    ///
    /// # Errors
    /// Those of [`Self::check`].
    pub async fn authorize<A: Action>(&self, name: &str) -> Result<Authorized<A>, Error> {
        self.check(&need::<A>(name)).await?;
        Ok(Authorized::new(self, name))
    }

    /// Like [`Self::authorize`], for an optional part of a response: trusts the metadata of this
    /// node, and writes no refusal to the audit log.
    pub fn try_authorize<A: Action>(&self, name: &str) -> Option<Authorized<A>> {
        self.may(&need::<A>(name)).then(|| Authorized::new(self, name))
    }

    /// Checks the permissions for a call without making it.
    ///
    /// # Errors
    /// Those of [`Self::check`].
    pub async fn authorize_call(
        &self,
        request: &impl NamesObject,
    ) -> Result<Authorized<to::Call>, Error> {
        self.check(request).await?;
        Ok(Authorized::new(self, ""))
    }

    /// Returns the name to authorize for a request that identifies a topic by its id.
    pub fn topic_name(&self, id: Uuid) -> Option<String> {
        Some(self.context().node().state().topic_with_root(id.into())?.name.clone())
    }

    /// Returns the name to authorize for a request that identifies a group by its id.
    pub fn group_name(&self, id: Uuid) -> Option<String> {
        Some(self.context().node().state().groups().get(id.into())?.name.clone())
    }
}

impl<A> Authorized<A> {
    /// Creates the proof. Call this only after the check.
    pub(super) fn new(caller: &Caller, name: &str) -> Self {
        Self { caller: caller.clone(), name: name.to_owned(), action: PhantomData }
    }

    pub(super) fn context(&self) -> &Context {
        self.caller.context()
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the metadata as this node has it now, to look up the authorized object and those
    /// that it refers to. Lists must come from [`Caller::view`] instead.
    pub fn state(&self) -> Arc<State> {
        self.context().node().state()
    }

    /// Like [`Self::state`], with all changes that were committed before this call.
    ///
    /// # Errors
    /// [`Error::NoLeader`].
    pub async fn newest_state(&self) -> Result<Arc<State>, Error> {
        self.context().state(Freshness::Linearizable).await
    }
}

/// Returns the permission that an action needs for the object `name`.
pub(super) fn need<A: Action>(name: &str) -> Need<'_> {
    let (permission, object) = A::NEEDS;
    Need::new(permission, object, name)
}
