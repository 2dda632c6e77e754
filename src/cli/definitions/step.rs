//! The single requests of a plan, and the order in which they are sent.

use quipu_client::{Client, Error};
use quipu_engine::group::subscription::is_pattern;
use quipu_protocol::proto::v1::{self as api, Change, Loss};

use super::present::Present;

/// The phases of `quipu apply`, in their order. Whatever adds comes before whatever removes, so
/// that a record always has a route, and a renamed group misses no consumed records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// A quota can be the obstacle to the following creations.
    Quotas,
    Topics,
    /// Groups can read the topics that queues own.
    QueuesWithTopics,
    Groups,
    /// Removes the settings of queues that exclude filters, compaction and further topics.
    OpenQueues,
    Subscriptions,
    Bindings,
    Unsubscriptions,
    OwnTopics,
    /// A dead-letter route needs its bindings.
    QueueSettings,
    Unbindings,
    DeletedGroups,
    DeletedTopics,
    TopicSettings,
    /// The caller may lose its own permissions.
    Users,
    /// An identity belongs to one user, so its former user must lose it first.
    Logins,
}

/// A request, which the next run plans again if it has not taken effect.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) phase: Phase,
    pub(super) request: Request,
    /// The losses that the plan has announced.
    pub(super) losses: Vec<Loss>,
}

#[derive(Debug)]
pub(super) enum Request {
    CreateTopic(api::CreateTopicRequest),
    AddPartitions(api::AddPartitionsRequest),
    CreateGroup(Box<api::CreateGroupRequest>),
    CreateAmqpQueue(Box<api::CreateAmqpQueueRequest>),
    CreateExchange(api::CreateExchangeRequest),
    Bind(api::BindRequest),
    CreateUser(api::CreateUserRequest),
    /// A change of an existing object.
    Change(Box<Change>),
    /// Completes a queue that this run creates, so the cluster cannot plan it.
    AlterNewQueue(Box<api::AlterGroupRequest>),
    /// Completes a group that this run creates. It has the losses of a new group that reads only
    /// this topic, which the cluster can plan.
    SubscribeNewGroup(api::SubscribeRequest, Box<api::CreateGroupRequest>),
}

impl Phase {
    /// Returns the number of steps that may run at the same time.
    pub(super) fn concurrency(self) -> usize {
        match self {
            // The order of subscriptions is their priority, and one removal changes the losses of
            // the next one.
            Self::Subscriptions | Self::Unsubscriptions | Self::Unbindings | Self::Users => 1,
            Self::OwnTopics | Self::DeletedGroups | Self::Logins => 1,
            _ => 8,
        }
    }
}

impl Request {
    pub(super) fn change(request: impl Into<Change>) -> Self {
        Self::Change(Box::new(request.into()))
    }
}

impl Step {
    /// Lets the cluster check the request as far as it can, and notes its losses.
    pub(super) async fn preview(
        &mut self,
        client: &Client,
        present: &Present,
    ) -> Result<(), Error> {
        match &self.request {
            Request::CreateTopic(request) => {
                client
                    .call(api::CreateTopicRequest { validate_only: true, ..request.clone() })
                    .await?;
            }
            Request::CreateGroup(request) | Request::SubscribeNewGroup(_, request) => {
                // A topic that this run creates has nothing to lose.
                let mut request = *request.clone();
                request.topics.retain(|it| is_pattern(it) || present.topics.contains_key(it));
                if !request.topics.is_empty() {
                    self.losses = client.plan_change(request.into()).await?;
                }
            }
            Request::Change(change) => self.losses = client.plan_change(*change.clone()).await?,
            _ => {}
        }
        Ok(())
    }

    pub(super) async fn run(&self, client: &Client) -> Result<(), Error> {
        match &self.request {
            Request::CreateTopic(request) => client.call(request.clone()).await.map(drop),
            Request::AddPartitions(request) => client.call(request.clone()).await.map(drop),
            Request::CreateGroup(request) => self.apply(client, &(*request.clone()).into()).await,
            Request::CreateAmqpQueue(request) => client.call(*request.clone()).await.map(drop),
            Request::CreateExchange(request) => client.call(request.clone()).await.map(drop),
            Request::Bind(request) => client.call(request.clone()).await.map(drop),
            Request::CreateUser(request) => client.call(request.clone()).await.map(drop),
            Request::AlterNewQueue(request) => client.call(*request.clone()).await.map(drop),
            Request::SubscribeNewGroup(request, _) => client.call(request.clone()).await.map(drop),
            Request::Change(change) => self.apply(client, change).await,
        }
    }

    async fn apply(&self, client: &Client, change: &Change) -> Result<(), Error> {
        let is_deletion = matches!(self.phase, Phase::DeletedGroups | Phase::DeletedTopics);
        match client.apply_change(change.clone(), self.losses.clone()).await {
            // An auto-delete exchange ends with its last binding.
            Err(Error::NotFound(_)) if is_deletion => Ok(()),
            applied => applied.map(drop),
        }
    }
}
