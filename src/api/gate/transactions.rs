//! The transactions of clients that run each step themselves, as Kafka's do.

use quipu_engine::partition::{Command, Finish, Join, ProducerEpoch, Sender, Start, Step};
use quipu_protocol::proto::access::Permission;
use quipu_protocol::proto::internal::{
    Coordinated, TransactionEnd, TransactionRef, TransactionalId,
};
use quipu_protocol::proto::v1 as api;
use quipu_protocol::types::{Id, Level, LogId};

use crate::commands::execute;
use crate::gate::{Authorized, Caller, to};
use crate::transaction::coordinator::{
    coordinate, coordinator_of, deliver, deliver_soon, own_call,
};
use crate::transaction::list::{partitions_of, unfinished};
use crate::transaction::results;
use crate::{Error, Freshness};

/// The coordinator of a transactional id that a client may use.
#[derive(Debug)]
pub struct TransactionCoordinator<'a> {
    id: &'a Authorized<to::Transact>,
    log: LogId,
}

/// A partition that a client may add to its transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Enlisted(LogId);

impl Caller {
    /// Returns the unfinished transactions of the users that the client sees.
    pub async fn list_transactions(&self) -> Result<Vec<TransactionalId>, Error> {
        let mut found = unfinished(self.context(), own_call()).await?;
        let view = self.view();
        found.retain(|id| view.has_user(&id.user));
        Ok(found)
    }

    /// Returns the unfinished transactions that the client may describe, with their partitions.
    pub async fn describe_transactions(
        &self,
    ) -> Result<Vec<(TransactionalId, Vec<api::TopicPartitions>)>, Error> {
        let may_describe = self.may_describe_transaction();
        let mut described = Vec::new();
        for id in unfinished(self.context(), own_call()).await? {
            if may_describe(&id.name) {
                let partitions = partitions_of(self.context(), &id);
                described.push((id, partitions));
            }
        }
        Ok(described)
    }

    /// Returns a test for the transactional ids that the client may describe.
    pub fn may_describe_transaction(&self) -> impl Fn(&str) -> bool {
        let sees_all = self.view().is_complete();
        // For `has`, an empty name stands for any id, so it proves no permission.
        move |id| sees_all || (!id.is_empty() && self.has(Permission::TransactionalId, id))
    }
}

impl Authorized<to::Write> {
    /// Finds a partition of the topic for [`Authorized::begin`].
    pub async fn enlist(&self, partition: u32) -> Result<Enlisted, Error> {
        Ok(Enlisted(self.target(partition).await?.log))
    }
}

impl Enlisted {
    pub fn log(self) -> LogId {
        self.0
    }
}

impl Authorized<to::Transact> {
    /// Finds the coordinator, which the first transaction of a cluster creates.
    pub async fn coordinator(&self) -> Result<TransactionCoordinator<'_>, Error> {
        let log = coordinator_of(self.context(), self.name(), own_call()).await?;
        Ok(TransactionCoordinator { id: self, log })
    }

    /// Begins a transaction in partitions that its coordinator has recorded.
    pub async fn begin(
        &self,
        transaction: TransactionRef,
        partitions: &[Enlisted],
    ) -> Result<(), Error> {
        let commands = partitions.iter().map(|it| (it.0, Command::BeginTransaction(transaction)));
        for begun in execute(self.context(), commands.collect(), own_call()).await {
            begun?;
        }
        Ok(())
    }
}

impl TransactionCoordinator<'_> {
    pub fn log(&self) -> LogId {
        self.log
    }

    /// Begins a new epoch, which fences the former producer and ends its transaction.
    pub async fn start(
        &self,
        known: Option<ProducerEpoch>,
        timeout_ms: u64,
    ) -> Result<Coordinated, Error> {
        let Sender { id, user } = self.sender();
        let start = Start { id, user, known, timeout_ms, is_abort: false };
        let started = self.execute(Step::Start(start)).await?;
        let context = self.id.context();
        if context.node().state().pair().peer.is_some() {
            // A standby that has taken the ids a moment ago would fence the new epoch.
            context.check_primary(&*context.state(Freshness::Linearizable).await?)?;
        }
        Ok(started)
    }

    /// Adds partitions to the open transaction. Begins one if necessary, unless it `must_be_open`.
    pub async fn join(
        &self,
        producer: ProducerEpoch,
        log_ids: Vec<Id>,
        must_be_open: bool,
    ) -> Result<Coordinated, Error> {
        let sender = Some(self.sender());
        let join = Join { producer, log_ids, must_be_open, sender };
        let joined = self.execute(Step::Join(join)).await?;
        // As in `start`. This node leads the metadata, so it is the first to know of a seal.
        let context = self.id.context();
        context.check_primary(&context.node().state())?;
        Ok(joined)
    }

    /// Commits or aborts the transaction with this number.
    pub async fn finish(
        &self,
        producer: ProducerEpoch,
        number: u64,
        is_committed: bool,
    ) -> Result<Coordinated, Error> {
        let sender = Some(self.sender());
        let mut finish = Finish { producer, number, is_committed, sender, ..Finish::default() };
        let context = self.id.context();
        // Finding them costs two rounds of requests, and only a standby needs them.
        let has_peer = context.node().state().pair().peer.is_some();
        if is_committed && number != 0 && has_peer && context.level() >= Level::SECOND {
            finish.results =
                results::find(context, self.log, producer.producer_id, own_call()).await?;
        }
        self.execute(Step::Finish(finish)).await
    }

    /// Sends the outcome of a transaction to its partitions.
    pub async fn deliver(&self, end: TransactionEnd) {
        deliver(self.id.context(), self.log, end, own_call()).await;
    }

    /// Like [`Self::deliver`], but continues in the background after a second.
    pub async fn deliver_soon(&self, end: TransactionEnd) {
        deliver_soon(self.id.context(), self.log, end).await;
    }

    fn sender(&self) -> Sender {
        Sender { id: self.id.name().to_owned(), user: self.id.caller.user_name().to_owned() }
    }

    async fn execute(&self, step: Step) -> Result<Coordinated, Error> {
        coordinate(self.id.context(), self.log, step, own_call()).await
    }
}
