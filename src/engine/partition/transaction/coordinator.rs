//! Decides the outcome of transactions.
//!
//! Each transactional id has a *coordinator*: a partition of the topic [`TRANSACTIONS_TOPIC`],
//! which the hash of the id selects. Its log has the decisions. The entry with [`Finish`] is the
//! commit.
//!
//! A transaction has these steps:
//!
//! 1. [`Start`] gives a client a new producer epoch, which fences the former client with the id.
//! 2. [`Join`] notes the partitions before they get records. So the coordinator knows which
//!    partitions must learn the outcome.
//! 3. [`Finish`] commits or aborts the transaction.
//! 4. The partitions get an [`EndTransaction`](crate::partition::EndTransaction) each, and
//!    [`Confirm`] removes them here.
//!
//! If a node fails in between, the partitions [`Ask`]. A coordinator can forget an id, because a
//! transaction that it does not know is aborted. It never forgets a committed one that a partition
//! has not confirmed.
//!
//! [`Write`] does the first two steps together. In a switchover, the coordinators of the standby
//! [`Adopt`] the ids of the primary.
//!
//! # Invariants
//! * A transaction begins only after all partitions know the outcome of the previous one with the
//!   same id. Otherwise, they would abort their part of a commit.
//! * A Kafka client can use only the producer of its own transactional id and user, so that nobody
//!   else can commit half of its transaction.
//! * The end of an aborted transaction fences its producer epoch, even if the id has since moved to
//!   another producer, so that a delayed batch cannot reopen the transaction.
//! * A write with the number of the last committed one changes nothing, which makes retries
//!   idempotent.

use std::collections::{BTreeMap, BTreeSet};

use prost::{Message, Oneof};
use quipu_protocol::proto::internal::{self, Coordinated, ResultRef, TransactionEnd};
use quipu_protocol::types::Id;

use crate::partition::error::Rejection;
use crate::partition::producers::RETRY_WINDOW_MS;

/// The topic whose partitions coordinate transactions.
pub const TRANSACTIONS_TOPIC: &str = "__quipu.transactions";
/// The last producer epoch. Kafka clients have 15 bits for it. Then the transactional id gets
/// another producer id.
const EPOCH_MAX: u32 = if cfg!(test) { 8 } else { 32_766 };
/// Time after which an unused id is forgotten: seven days.
const IDLE_MS: i64 = 7 * 24 * 60 * 60 * 1000;
/// Number of ids that a coordinator keeps for that time. With more, it forgets those that were not
/// used for five minutes.
const IDS_KEPT: usize = 50_000;
/// Maximum number of ids. Further ones are rejected.
const IDS_MAX: usize = 100_000;
/// Maximum number of ids of one user, while a coordinator has more than [`IDS_KEPT`] ids.
const IDS_OF_USER_MAX: usize = IDS_MAX / 20;
/// Size after which an [`Adopt`] takes no further id.
const EXPORT_BYTES: usize = if cfg!(test) { 100 } else { 512 << 10 };

/// A client's producer.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ProducerEpoch {
    #[prost(uint64, tag = "1")]
    pub producer_id: u64,
    #[prost(uint32, tag = "2")]
    pub producer_epoch: u32,
}

/// A command to a coordinator.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Coordinate {
    #[prost(oneof = "Step", tags = "1, 2, 3, 4, 5, 6, 9")]
    pub step: Option<Step>,
    /// An unused producer id for [`Start`] and [`Write`], if the transactional id may need one.
    ///
    /// DURABILITY: the node of the leader chooses it for each attempt. A late command with an id
    /// that was chosen before could bring back a producer that others have forgotten.
    #[prost(uint64, tag = "7")]
    pub new_producer_id: u64,
    /// Time in milliseconds since 1970 by the clock of the leader, which sets it.
    #[prost(int64, tag = "8")]
    pub wall_ms: i64,
}

#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Step {
    #[prost(message, tag = "1")]
    Start(Start),
    #[prost(message, tag = "2")]
    Join(Join),
    #[prost(message, tag = "3")]
    Finish(Finish),
    #[prost(message, tag = "4")]
    Ask(Ask),
    #[prost(message, tag = "5")]
    Confirm(Confirm),
    #[prost(message, tag = "6")]
    Write(Write),
    /// From level 4.
    #[prost(message, tag = "9")]
    Adopt(Adopt),
}

/// Begins a new epoch of a transactional id. Aborts its open transaction.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Start {
    #[prost(string, tag = "1")]
    pub id: String,
    /// The user. A new user takes the id over, as a new client does.
    #[prost(string, tag = "2")]
    pub user: String,
    /// The producer that the client has, if it continues. After another client has replaced it, the
    /// command is rejected.
    #[prost(message, optional, tag = "3")]
    pub known: Option<ProducerEpoch>,
    /// Time after which the transactions of the id are aborted.
    #[prost(uint64, tag = "4")]
    pub timeout_ms: u64,
    /// True for an administrator who aborts the transaction of any user. An unknown id stays
    /// unknown.
    #[prost(bool, tag = "5")]
    pub is_abort: bool,
}

/// Adds partitions to the open transaction. Begins one if none is open.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Join {
    #[prost(message, required, tag = "1")]
    pub producer: ProducerEpoch,
    #[prost(message, repeated, tag = "2")]
    pub log_ids: Vec<Id>,
    /// True if a transaction must be open: a late request for offsets must not begin the next one.
    #[prost(bool, tag = "3")]
    pub must_be_open: bool,
    #[prost(message, optional, tag = "4")]
    pub sender: Option<Sender>,
}

/// The Kafka client that has sent a request. It can name any producer, so the producer must be that
/// of this id and user.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Sender {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "2")]
    pub user: String,
}

/// Commits or aborts the open transaction.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Finish {
    #[prost(message, required, tag = "1")]
    pub producer: ProducerEpoch,
    /// The transaction. With 0, nothing changes, and the result has the number of the last one.
    #[prost(uint64, tag = "2")]
    pub number: u64,
    #[prost(bool, tag = "3")]
    pub is_committed: bool,
    /// The response to a repeated [`Write`].
    #[prost(uint64, repeated, tag = "4")]
    pub offsets: Vec<u64>,
    #[prost(message, optional, tag = "5")]
    pub sender: Option<Sender>,
    /// A checksum of the batches to which `offsets` belong, or 0.
    #[prost(uint32, tag = "6")]
    pub batches_crc: u32,
    /// A checksum of the records and offsets of a numbered [`Write`], or 0. From level 4.
    #[prost(uint32, tag = "7")]
    pub content_crc: u32,
    /// See [`TransactionEnd::results`]. From level 4.
    #[prost(message, repeated, tag = "8")]
    pub results: Vec<ResultRef>,
}

/// Returns the outcome of a transaction to a partition in which it is open.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Ask {
    #[prost(uint64, tag = "1")]
    pub producer_id: u64,
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// Time for which the leader of the partition has seen the transaction open. After the timeout
    /// of the transaction, it is aborted.
    #[prost(uint64, tag = "3")]
    pub open_ms: u64,
    /// True if the transaction must end now, because another client needs its partition.
    #[prost(bool, tag = "4")]
    pub is_urgent: bool,
}

/// Notes that partitions have the outcome of a transaction.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Confirm {
    #[prost(uint64, tag = "1")]
    pub producer_id: u64,
    #[prost(uint64, tag = "2")]
    pub number: u64,
    #[prost(message, repeated, tag = "3")]
    pub log_ids: Vec<Id>,
}

/// Begins the transaction of a Write call.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Write {
    /// The transactional id.
    #[prost(string, tag = "1")]
    pub id: String,
    /// See [`Start::user`].
    #[prost(string, tag = "2")]
    pub user: String,
    /// The number of the call. A repeated one returns the offsets of the first one, and a lower one
    /// is rejected.
    #[prost(uint64, tag = "3")]
    pub number: u64,
    #[prost(message, repeated, tag = "4")]
    pub log_ids: Vec<Id>,
    #[prost(uint64, tag = "5")]
    pub timeout_ms: u64,
}

/// Continues ids of the other cluster of a pair. Known ids stay as they are, so that a delayed
/// command cannot take back a number or an epoch.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Adopt {
    /// Their `active_ms` is relative to the log time, which differs between logs.
    #[prost(message, repeated, tag = "1")]
    ids: Vec<TransactionalId>,
}

/// The state of the last transaction of an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
enum Status {
    Aborted = 0,
    Open = 1,
    Committed = 2,
    /// Aborted by the coordinator after an [`Ask`]. The client has not aborted it yet.
    Expired = 3,
}

/// A transactional id.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct TransactionalId {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) user: String,
    /// The producer of the newest client.
    #[prost(message, required, tag = "3")]
    producer: ProducerEpoch,
    /// The number of the last transaction, counted from 1. 0 before the first transaction.
    #[prost(uint64, tag = "4")]
    number: u64,
    /// The producer of the last transaction, with the epoch before which the partitions reject all
    /// batches.
    #[prost(message, required, tag = "5")]
    last: ProducerEpoch,
    #[prost(enumeration = "Status", tag = "6")]
    status: i32,
    /// The partitions of the last transaction that have not confirmed its end.
    #[prost(message, repeated, tag = "7")]
    log_ids: Vec<Id>,
    #[prost(uint64, tag = "8")]
    timeout_ms: u64,
    /// [`Write::number`] of the last call.
    #[prost(uint64, optional, tag = "9")]
    write_number: Option<u64>,
    /// [`Finish::offsets`] of the last call.
    #[prost(uint64, repeated, tag = "10")]
    offsets: Vec<u64>,
    /// Log time of the last command.
    #[prost(int64, tag = "11")]
    active_ms: i64,
    /// Begin of the last transaction in milliseconds since 1970.
    #[prost(int64, tag = "12")]
    begin_ms: i64,
    /// [`Start::known`] of the last [`Start`]. It identifies a retry of that command.
    #[prost(message, optional, tag = "13")]
    former: Option<ProducerEpoch>,
    /// [`Finish::batches_crc`] of the last call.
    #[prost(uint32, tag = "14")]
    batches_crc: u32,
    /// [`Finish::content_crc`] of the last call.
    #[prost(uint32, tag = "15")]
    content_crc: u32,
    /// [`Finish::results`] of the last transaction, until all partitions have confirmed its end.
    #[prost(message, repeated, tag = "16")]
    results: Vec<ResultRef>,
}

impl TransactionalId {
    fn new(name: &str, user: &str, producer_id: u64) -> Self {
        let producer = ProducerEpoch { producer_id, producer_epoch: 0 };
        Self {
            name: name.to_owned(),
            user: user.to_owned(),
            producer,
            last: producer,
            ..Self::default()
        }
    }

    /// Begins the next producer epoch. After [`EPOCH_MAX`], begins epoch 0 of `new_producer_id`.
    fn advance(&mut self, new_producer_id: u64) -> Result<(), Rejection> {
        let next = self.producer.producer_epoch + 1;
        if next > EPOCH_MAX && new_producer_id == 0 {
            return Err(Rejection::NoProducerId);
        }
        // The end of the last transaction carries this epoch to the partitions, which then fence
        // earlier epochs. If that transaction had a former producer id, all epochs of that
        // producer id are fenced already.
        if self.last.producer_id == self.producer.producer_id {
            self.last.producer_epoch = next;
        }
        self.producer = if next > EPOCH_MAX {
            ProducerEpoch { producer_id: new_producer_id, producer_epoch: 0 }
        } else {
            ProducerEpoch { producer_epoch: next, ..self.producer }
        };
        Ok(())
    }

    /// Aborts the transaction if it is open.
    fn abort(&mut self) {
        if matches!(self.status(), Status::Open | Status::Expired) {
            self.set_status(Status::Aborted);
        }
    }

    /// Begins the next transaction, and forgets the outcome of the last transaction.
    fn begin(&mut self, log_ids: &[Id], wall_ms: i64) {
        // A partition that asks for a forgotten outcome aborts its part of the transaction.
        assert!(
            self.is_confirmed(),
            "transaction {} cannot be forgotten: it is {:?}, and {} partitions lack its outcome",
            self.number,
            self.status(),
            self.log_ids.len()
        );
        self.number += 1;
        self.last = self.producer;
        self.set_status(Status::Open);
        self.log_ids = Vec::new();
        self.results = Vec::new();
        self.add(log_ids);
        self.begin_ms = wall_ms;
    }

    fn add(&mut self, log_ids: &[Id]) {
        for log in log_ids {
            if !self.log_ids.contains(log) {
                self.log_ids.push(*log);
            }
        }
    }

    /// Returns the outcome of the last transaction.
    fn end(&self) -> TransactionEnd {
        TransactionEnd {
            producer_id: self.last.producer_id,
            producer_epoch: self.last.producer_epoch,
            number: self.number,
            is_committed: self.status() == Status::Committed,
            log_ids: self.log_ids.clone(),
            results: self.results.clone(),
        }
    }

    /// Returns the response to a command: the current producer, and either the number of the open
    /// transaction or the outcome of the last transaction.
    fn result(&self) -> Coordinated {
        let mut result = Coordinated {
            producer_id: self.producer.producer_id,
            producer_epoch: self.producer.producer_epoch,
            ..Coordinated::default()
        };
        if self.status() == Status::Open {
            result.number = self.number;
        } else {
            result.ended = Some(self.end());
        }
        result
    }

    /// Returns true if the transaction is over, and all partitions have its outcome.
    fn is_confirmed(&self) -> bool {
        self.status() != Status::Open && self.log_ids.is_empty()
    }
}

/// The transactional ids of a coordinator.
///
/// * `by_producer` has the current producer of each id, and that of its last transaction.
/// * `by_activity` has exactly one (`active_ms`, name) for each id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Coordinator {
    by_name: BTreeMap<String, TransactionalId>,
    by_producer: BTreeMap<u64, String>,
    by_activity: BTreeSet<(i64, String)>,
}

impl Coordinator {
    /// Applies a command at this log time.
    pub(crate) fn apply(
        &mut self,
        command: &Coordinate,
        now_ms: i64,
    ) -> Result<Coordinated, Rejection> {
        let Coordinate { step, new_producer_id, wall_ms } = command;
        let Some(step) = step else { return Err(Rejection::NoTransaction) };
        let name = match step {
            Step::Adopt(adopt) => {
                self.adopt(adopt, now_ms);
                return Ok(Coordinated::default());
            }
            Step::Start(Start { id, .. }) | Step::Write(Write { id, .. }) => Some(id.clone()),
            Step::Join(Join { producer, .. }) | Step::Finish(Finish { producer, .. }) => {
                self.by_producer.get(&producer.producer_id).cloned()
            }
            Step::Ask(Ask { producer_id, .. }) | Step::Confirm(Confirm { producer_id, .. }) => {
                self.by_producer.get(producer_id).cloned()
            }
        };
        let known = name.and_then(|name| self.by_name.get(&name));
        let is_new = known.is_none() && matches!(step, Step::Start(_) | Step::Write(_));
        // If an id is idle, the end of this function removes it, which makes room for the new id.
        if is_new && self.idle(now_ms).is_none() {
            self.check_room(step)?;
        }
        // The step works on a copy, so that a rejected command changes nothing.
        let mut id = known.cloned();
        let result = match step {
            Step::Start(start) => start_client(start, *new_producer_id, &mut id),
            Step::Write(write) => begin_write(write, *new_producer_id, *wall_ms, &mut id),
            Step::Join(join) => join_partitions(join, *wall_ms, id.as_mut()),
            Step::Finish(finish) => finish_transaction(finish, id.as_mut()),
            Step::Ask(ask) => Ok(answer(ask, id.as_mut())),
            Step::Confirm(confirm) => Ok(note_confirmed(confirm, id.as_mut())),
            Step::Adopt(_) => unreachable!("the step has no single id"),
        }?;
        if let Some(id) = id {
            if let Some(before) = known {
                assert_outcome_stays(before, &id);
            }
            self.put(TransactionalId { active_ms: now_ms, ..id });
        }
        if let Some(name) = self.idle(now_ms).cloned() {
            self.remove(&name);
        }
        Ok(result)
    }

    /// Returns a page of the ids from the name `from` on, for a cluster that has copied the seals
    /// of all partitions, and the first name of the next page. Omits the names with a prefix.
    pub(crate) fn export(&self, from: &str, omitted: &str, now_ms: i64) -> (Adopt, Option<String>) {
        let mut page = Adopt::default();
        let mut bytes = 0;
        for (name, id) in self.by_name.range(from.to_owned()..) {
            if name.starts_with(omitted) {
                continue;
            }
            if bytes > EXPORT_BYTES {
                return (page, Some(name.clone()));
            }
            // A partition is sealed only once it has the outcomes of all its transactions. So one
            // that is still open here has stored nothing, and can store nothing.
            let mut id = TransactionalId { log_ids: Vec::new(), results: Vec::new(), ..id.clone() };
            if id.status() == Status::Open {
                id.set_status(Status::Expired);
            }
            id.active_ms = id.active_ms.saturating_sub(now_ms);
            bytes += id.encoded_len();
            page.ids.push(id);
        }
        (page, None)
    }

    fn adopt(&mut self, adopt: &Adopt, now_ms: i64) {
        for id in &adopt.ids {
            if !self.by_name.contains_key(&id.name) {
                let active_ms = now_ms.saturating_add(id.active_ms);
                self.put(TransactionalId { active_ms, ..id.clone() });
            }
        }
    }

    /// Fails unless the coordinator has room for the new id of a step.
    fn check_room(&self, step: &Step) -> Result<(), Rejection> {
        if self.by_name.len() >= IDS_MAX {
            return Err(Rejection::TooManyTransactions { max: IDS_MAX });
        }
        let (Step::Start(Start { user, .. }) | Step::Write(Write { user, .. })) = step else {
            return Ok(());
        };
        if user.is_empty() || self.by_name.len() < IDS_KEPT {
            return Ok(());
        }
        // One user must leave room for the others.
        let ids_of_user = self.by_name.values().filter(|id| id.user == *user).count();
        if ids_of_user >= IDS_OF_USER_MAX {
            return Err(Rejection::TooManyTransactions { max: IDS_OF_USER_MAX });
        }
        Ok(())
    }

    fn put(&mut self, id: TransactionalId) {
        self.remove(&id.name);
        self.by_producer.insert(id.last.producer_id, id.name.clone());
        self.by_producer.insert(id.producer.producer_id, id.name.clone());
        self.by_activity.insert((id.active_ms, id.name.clone()));
        self.by_name.insert(id.name.clone(), id);
    }

    fn remove(&mut self, name: &str) {
        let Some(id) = self.by_name.remove(name) else { return };
        self.by_producer.remove(&id.last.producer_id);
        self.by_producer.remove(&id.producer.producer_id);
        self.by_activity.remove(&(id.active_ms, id.name));
    }

    /// Returns an id that can be forgotten, because it was not used for a long time.
    fn idle(&self, now_ms: i64) -> Option<&String> {
        let idle_max = if self.by_name.len() > IDS_KEPT { RETRY_WINDOW_MS } else { IDLE_MS };
        let last_ms = now_ms.saturating_sub(idle_max);
        for (active_ms, name) in &self.by_activity {
            if *active_ms > last_ms {
                break;
            }
            let id = &self.by_name[name];
            // DURABILITY: a partition that asks about an unknown transaction aborts its part. So
            // the id stays while its transaction is open, or a partition lacks its commit.
            let must_stay = match id.status() {
                Status::Open => true,
                Status::Committed => !id.is_confirmed(),
                Status::Aborted | Status::Expired => false,
            };
            if !must_stay {
                return Some(name);
            }
        }
        None
    }

    /// Returns true if the transaction of an [`Ask`] is open, and the command would not abort it.
    pub(crate) fn stays_open(&self, ask: &Ask) -> bool {
        let Some(name) = self.by_producer.get(&ask.producer_id) else { return false };
        let id = &self.by_name[name];
        if id.number != ask.number {
            // The partition asks about another transaction than the last one.
            return false;
        }
        id.status() == Status::Open && !is_over(ask, id)
    }

    /// Returns the ids that have an open transaction, or one whose end not all partitions have
    /// confirmed.
    pub(crate) fn unfinished(&self) -> Vec<internal::TransactionalId> {
        let unfinished = self.by_name.values().filter(|id| !id.is_confirmed());
        let shown = unfinished.map(|id| internal::TransactionalId {
            name: id.name.clone(),
            user: id.user.clone(),
            producer_id: id.producer.producer_id,
            producer_epoch: id.producer.producer_epoch,
            is_open: id.status() == Status::Open,
            is_committed: id.status() == Status::Committed,
            begin_time_ms: id.begin_ms,
            timeout_ms: id.timeout_ms,
            log_ids: id.log_ids.clone(),
            number: id.number,
        });
        shown.collect()
    }

    /// Returns the producer id and the number of each last transaction that is committed.
    pub(crate) fn commits(&self) -> impl Iterator<Item = (u64, u64)> {
        let committed = self.by_name.values().filter(|id| id.status() == Status::Committed);
        committed.map(|id| (id.last.producer_id, id.number))
    }

    /// Returns the ids for a checkpoint, by name.
    pub(crate) fn entries(&self) -> Vec<TransactionalId> {
        self.by_name.values().cloned().collect()
    }

    /// Restores the ids of a checkpoint.
    pub(crate) fn from_entries(entries: Vec<TransactionalId>) -> Self {
        let mut coordinator = Self::default();
        entries.into_iter().for_each(|id| coordinator.put(id));
        coordinator
    }
}

/// Panics if a command has turned a commit into an abort, or an abort into a commit. Partitions
/// may have got the first outcome already.
fn assert_outcome_stays(before: &TransactionalId, after: &TransactionalId) {
    if before.number != after.number || before.status() == Status::Open {
        return;
    }
    assert!(
        (before.status() == Status::Committed) == (after.status() == Status::Committed),
        "the outcome of transaction {} cannot change from {:?} to {:?}",
        before.number,
        before.status(),
        after.status()
    );
}

/// Returns the transactional id, if `producer` is its current producer and `sender` owns the id.
fn find<'a>(
    id: Option<&'a mut TransactionalId>,
    producer: ProducerEpoch,
    sender: Option<&Sender>,
) -> Result<&'a mut TransactionalId, Rejection> {
    let id = id.ok_or(Rejection::TransactionExpired)?;
    if sender.is_some_and(|sender| sender.id != id.name || sender.user != id.user) {
        return Err(Rejection::TransactionalIdTaken);
    }
    if id.producer != producer {
        return Err(fenced(id));
    }
    Ok(id)
}

fn fenced(id: &TransactionalId) -> Rejection {
    Rejection::ProducerFenced { current: id.producer.producer_epoch as u16 }
}

fn create(name: &str, user: &str, new_producer_id: u64) -> Result<TransactionalId, Rejection> {
    match new_producer_id {
        0 => Err(Rejection::NoProducerId),
        _ => Ok(TransactionalId::new(name, user, new_producer_id)),
    }
}

/// Applies a [`Start`]. `known` is the transactional id if it exists, and receives the changed id.
fn start_client(
    start: &Start,
    new_producer_id: u64,
    known: &mut Option<TransactionalId>,
) -> Result<Coordinated, Rejection> {
    if known.is_none() && start.is_abort {
        return Err(Rejection::NoTransaction);
    }
    let mut id = match known.take() {
        Some(mut id) => {
            if !start.is_abort {
                id.user.clone_from(&start.user);
            }
            if start.known.is_some() && start.known == id.former {
                // The client retries its last command, and gets the same producer again.
                let result = id.result();
                *known = Some(id);
                return Ok(result);
            }
            if start.known.is_some_and(|known| known != id.producer) {
                // Another client has replaced this client.
                return Err(fenced(&id));
            }
            id.advance(new_producer_id)?;
            id
        }
        // A new id has epoch 0. Flink looks for the first unused id in this way.
        None => create(&start.id, &start.user, new_producer_id)?,
    };
    id.abort();
    id.former = start.known;
    if !start.is_abort {
        id.timeout_ms = start.timeout_ms;
    }
    let result = id.result();
    *known = Some(id);
    Ok(result)
}

/// Applies a [`Write`]. `known` is the transactional id if it exists, and receives the changed id.
///
/// If partitions lack the outcome of the last transaction, no transaction begins, and the result
/// has that outcome.
fn begin_write(
    write: &Write,
    new_producer_id: u64,
    wall_ms: i64,
    known: &mut Option<TransactionalId>,
) -> Result<Coordinated, Rejection> {
    let mut id = match known.take() {
        Some(id) => id,
        None => create(&write.id, &write.user, new_producer_id)?,
    };
    id.user.clone_from(&write.user);
    if id.write_number == Some(write.number) && id.status() == Status::Committed {
        // The client retries a call that is committed, and gets the same offsets again.
        let offsets = id.offsets.clone();
        let result = Coordinated {
            offsets,
            batches_crc: id.batches_crc,
            content_crc: id.content_crc,
            is_repeated: true,
            ..id.result()
        };
        *known = Some(id);
        return Ok(result);
    }
    if let Some(last) = id.write_number
        && write.number < last
    {
        return Err(Rejection::WriteNumberPassed { last });
    }
    // An earlier attempt, or another call with this id, can still run. Abort and fence it.
    id.abort();
    id.advance(new_producer_id)?;
    id.timeout_ms = write.timeout_ms;
    if id.log_ids.is_empty() {
        id.begin(&write.log_ids, wall_ms);
        id.write_number = Some(write.number);
        id.offsets = Vec::new();
    }
    let result = id.result();
    *known = Some(id);
    Ok(result)
}

fn join_partitions(
    join: &Join,
    wall_ms: i64,
    id: Option<&mut TransactionalId>,
) -> Result<Coordinated, Rejection> {
    let id = find(id, join.producer, join.sender.as_ref())?;
    match id.status() {
        Status::Expired => return Err(Rejection::TransactionExpired),
        Status::Open => id.add(&join.log_ids),
        Status::Aborted | Status::Committed if join.must_be_open => {
            return Err(Rejection::NoTransaction);
        }
        // The partitions must learn the last outcome first.
        Status::Aborted | Status::Committed if !id.log_ids.is_empty() => {}
        Status::Aborted | Status::Committed => {
            id.begin(&join.log_ids, wall_ms);
            // Otherwise, a retry of the last Write call would take the commit of this transaction
            // for its own commit.
            id.write_number = None;
        }
    }
    Ok(id.result())
}

fn finish_transaction(
    finish: &Finish,
    id: Option<&mut TransactionalId>,
) -> Result<Coordinated, Rejection> {
    if id.is_none() && !finish.is_committed {
        // An unknown transaction counts as aborted already.
        return Ok(Coordinated::default());
    }
    let id = find(id, finish.producer, finish.sender.as_ref())?;
    if finish.number == 0 {
        // A command without a number can be late, and would then end a part of the next
        // transaction. So it only returns the number.
        return Ok(Coordinated { number: id.number, ..Coordinated::default() });
    }
    if finish.number != id.number {
        return Err(Rejection::NoTransaction);
    }
    match (id.status(), finish.is_committed) {
        (Status::Open, true) => {
            id.set_status(Status::Committed);
            id.offsets.clone_from(&finish.offsets);
            id.batches_crc = finish.batches_crc;
            id.content_crc = finish.content_crc;
            id.results.clone_from(&finish.results);
        }
        (Status::Open | Status::Expired, false) => id.set_status(Status::Aborted),
        // The client retries the command.
        (Status::Committed, true) | (Status::Aborted, false) => {}
        (Status::Expired | Status::Aborted, true) | (Status::Committed, false) => {
            return Err(Rejection::TransactionExpired);
        }
    }
    Ok(id.result())
}

/// Applies an [`Ask`]. Reports an unknown transaction as aborted, and aborts an open transaction
/// that [must end](is_over).
fn answer(ask: &Ask, id: Option<&mut TransactionalId>) -> Coordinated {
    let unknown = TransactionEnd {
        producer_id: ask.producer_id,
        number: ask.number,
        ..TransactionEnd::default()
    };
    let Some(id) = id else {
        return Coordinated { ended: Some(unknown), ..Coordinated::default() };
    };
    if id.number != ask.number {
        // A later transaction runs, so all partitions have confirmed this one, or it was never
        // committed.
        let producer_epoch = id.last.producer_epoch;
        let ended = TransactionEnd { producer_epoch, ..unknown };
        return Coordinated { ended: Some(ended), ..Coordinated::default() };
    }
    if id.status() == Status::Open && is_over(ask, id) {
        id.set_status(Status::Expired);
    }
    id.result()
}

/// Returns true if an open transaction must end.
fn is_over(ask: &Ask, id: &TransactionalId) -> bool {
    ask.is_urgent || ask.open_ms >= id.timeout_ms
}

/// Applies a [`Confirm`]: removes its partitions from those that lack the outcome.
fn note_confirmed(confirm: &Confirm, id: Option<&mut TransactionalId>) -> Coordinated {
    let Some(id) = id else { return Coordinated::default() };
    if id.number != confirm.number {
        // The partitions have confirmed another transaction than the last one.
        return Coordinated::default();
    }
    // An open transaction has no outcome that a partition could confirm.
    if id.status() != Status::Open {
        id.log_ids.retain(|log| !confirm.log_ids.contains(log));
    }
    if id.is_confirmed() {
        id.results = Vec::new();
    }
    Coordinated::default()
}
