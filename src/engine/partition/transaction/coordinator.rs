//! Decides the outcome of transactions.
//!
//! Each transactional id has a *coordinator*: a partition of the topic [`TRANSACTIONS_TOPIC`], which the hash of the id
//! selects. Its log has the decisions. The entry with [`Finish`] is the commit.
//!
//! A transaction has these steps:
//!
//! 1. [`Start`] gives a client a new epoch. The former client with the id can commit nothing more.
//! 2. [`Join`] notes the partitions before they get records. So the coordinator knows who must learn the outcome.
//! 3. [`Finish`] decides.
//! 4. The partitions get an [`EndTransaction`](crate::partition::EndTransaction) each, and [`Confirm`] removes them here.
//!
//! If a node fails in between, the partitions [`Ask`]. A coordinator can forget an id, because a transaction that it does
//! not know is aborted. It never forgets a committed one that a partition has not confirmed.
//!
//! [`Write`] does the first two steps together.

use std::collections::{BTreeMap, BTreeSet};

use prost::{Message, Oneof};
use quipu_protocol::proto::internal::{self, Coordinated, TransactionEnd};
use quipu_protocol::types::Id;

use crate::partition::error::Rejection;
use crate::partition::producers::RETRY_WINDOW_MS;

/// The topic whose partitions coordinate transactions.
pub const TRANSACTIONS_TOPIC: &str = "__quipu.transactions";
/// The last producer epoch. Kafka clients have 15 bits for it. Then the transactional id gets another producer id.
const EPOCH_MAX: u32 = if cfg!(test) { 8 } else { 32_766 };
/// Time after which an unused id is forgotten: seven days.
const IDLE_MS: i64 = 7 * 24 * 60 * 60 * 1000;
/// Number of ids that a coordinator keeps for that time. With more, it forgets those that were not used for five minutes.
const IDS_KEPT: usize = 50_000;
/// Maximum number of ids. Further ones are rejected.
const IDS_MAX: usize = 100_000;
/// Maximum number of ids of one user, while a coordinator has more than [`IDS_KEPT`] ids.
const IDS_OF_USER_MAX: usize = IDS_MAX / 20;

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
    #[prost(oneof = "Step", tags = "1, 2, 3, 4, 5, 6")]
    pub step: Option<Step>,
    /// An unused producer id for [`Start`] and [`Write`], if the transactional id may need one.
    ///
    /// DURABILITY: the node of the leader chooses it for each attempt. A late command with an id that was chosen before could
    /// bring back a producer that others have forgotten.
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
}

/// Begins a new epoch of a transactional id. Aborts its open transaction.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Start {
    #[prost(string, tag = "1")]
    pub id: String,
    /// The user. A new user takes the id over, as a new client does.
    #[prost(string, tag = "2")]
    pub user: String,
    /// The producer that the client has, if it continues. After another client has replaced it, the command is rejected.
    #[prost(message, optional, tag = "3")]
    pub known: Option<ProducerEpoch>,
    /// Time after which the transactions of the id are aborted.
    #[prost(uint64, tag = "4")]
    pub timeout_ms: u64,
    /// True for an administrator who aborts the transaction of any user. An unknown id stays unknown.
    #[prost(bool, tag = "5")]
    pub is_abort: bool,
    /// False only in old logs, in which an id belonged to its first user. Their replay must give the results of their time.
    #[prost(bool, tag = "6")]
    pub is_permitted: bool,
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

/// The Kafka client that has sent a request. It can name any producer, so the producer must be that of this id and user.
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
}

/// Returns the outcome of a transaction to a partition in which it is open.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Ask {
    #[prost(uint64, tag = "1")]
    pub producer_id: u64,
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// Time for which the leader of the partition has seen the transaction open. After the timeout of the transaction, it
    /// is aborted.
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
    /// The number of the call. A repeated one returns the offsets of the first one, and a lower one is rejected.
    #[prost(uint64, tag = "3")]
    pub number: u64,
    #[prost(message, repeated, tag = "4")]
    pub log_ids: Vec<Id>,
    #[prost(uint64, tag = "5")]
    pub timeout_ms: u64,
    /// See [`Start::is_permitted`].
    #[prost(bool, tag = "6")]
    pub is_permitted: bool,
}

/// The state of the last transaction of an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
enum Status {
    Aborted = 0,
    Open = 1,
    Committed = 2,
    /// Aborted by the server, and the client does not know that.
    Expired = 3,
}

/// A transactional id.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct TransactionalId {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    user: String,
    /// The producer of the newest client.
    #[prost(message, required, tag = "3")]
    producer: ProducerEpoch,
    /// Counts the transactions.
    #[prost(uint64, tag = "4")]
    number: u64,
    /// The producer of the last transaction, with the epoch before which the partitions reject all batches.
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
    /// The former producer of the client that continues. It can repeat its last [`Start`].
    #[prost(message, optional, tag = "13")]
    former: Option<ProducerEpoch>,
    /// [`Finish::batches_crc`] of the last call.
    #[prost(uint32, tag = "14")]
    batches_crc: u32,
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

    /// Begins the next epoch, or the first one of a new producer id.
    fn advance(&mut self, new_producer_id: u64) -> Result<(), Rejection> {
        let next = self.producer.producer_epoch + 1;
        if next > EPOCH_MAX && new_producer_id == 0 {
            return Err(Rejection::NoProducerId);
        }
        // After a new producer id, all epochs of the former one are over already.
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

    fn begin(&mut self, log_ids: &[Id], wall_ms: i64) {
        self.number += 1;
        self.last = self.producer;
        self.set_status(Status::Open);
        self.log_ids = Vec::new();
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
        }
    }

    fn result(&self) -> Coordinated {
        let is_open = self.status() == Status::Open;
        Coordinated {
            producer_id: self.producer.producer_id,
            producer_epoch: self.producer.producer_epoch,
            number: if is_open { self.number } else { 0 },
            ended: (!is_open).then(|| self.end()),
            ..Coordinated::default()
        }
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
        let name = match step.as_ref().ok_or(Rejection::NoTransaction)? {
            Step::Start(Start { id, .. }) | Step::Write(Write { id, .. }) => Some(id.clone()),
            Step::Join(Join { producer, .. }) | Step::Finish(Finish { producer, .. }) => {
                self.by_producer.get(&producer.producer_id).cloned()
            }
            Step::Ask(Ask { producer_id, .. }) | Step::Confirm(Confirm { producer_id, .. }) => {
                self.by_producer.get(producer_id).cloned()
            }
        };
        let known = name.and_then(|name| self.by_name.get(&name));
        let is_new = known.is_none() && matches!(step, Some(Step::Start(_) | Step::Write(_)));
        if is_new && self.idle(now_ms).is_none() {
            self.check_room(step.as_ref())?;
        }
        // A rejected command changes nothing.
        let mut id = known.cloned();
        let result = step.as_ref().map(|step| match step {
            Step::Start(start) => start_client(start, *new_producer_id, &mut id),
            Step::Write(write) => begin_write(write, *new_producer_id, *wall_ms, &mut id),
            Step::Join(join) => join_partitions(join, *wall_ms, id.as_mut()),
            Step::Finish(finish) => finish_transaction(finish, id.as_mut()),
            Step::Ask(ask) => Ok(answer(ask, id.as_mut())),
            Step::Confirm(confirm) => Ok(note_confirmed(confirm, id.as_mut())),
        });
        let result = result.unwrap_or(Err(Rejection::NoTransaction))?;
        if let Some(id) = id {
            self.put(TransactionalId { active_ms: now_ms, ..id });
        }
        if let Some(name) = self.idle(now_ms).cloned() {
            self.remove(&name);
        }
        Ok(result)
    }

    /// Fails unless the coordinator has room for the new id of a step.
    fn check_room(&self, step: Option<&Step>) -> Result<(), Rejection> {
        if self.by_name.len() >= IDS_MAX {
            return Err(Rejection::TooManyTransactions { max: IDS_MAX });
        }
        // One user must leave room for the others.
        if let Some(
            Step::Start(Start { user, is_permitted: true, .. })
            | Step::Write(Write { user, is_permitted: true, .. }),
        ) = step
            && !user.is_empty()
            && self.by_name.len() >= IDS_KEPT
            && self.by_name.values().filter(|id| id.user == *user).count() >= IDS_OF_USER_MAX
        {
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
        let idle = self.by_activity.iter().take_while(|(active_ms, _)| *active_ms <= last_ms);
        // DURABILITY: a partition that asks about an unknown transaction aborts its part.
        let must_stay = |id: &TransactionalId| {
            matches!(id.status(), Status::Open | Status::Committed) && !id.is_confirmed()
        };
        idle.map(|(_, name)| name).find(|name| !must_stay(&self.by_name[*name]))
    }

    /// Returns true if the transaction of a question is open and stays so.
    pub(crate) fn stays_open(&self, ask: &Ask) -> bool {
        let name = self.by_producer.get(&ask.producer_id);
        let id = name.map(|name| &self.by_name[name]).filter(|id| id.number == ask.number);
        id.is_some_and(|id| id.status() == Status::Open && !is_over(ask, id))
    }

    /// Returns the ids that have an open transaction, or one whose end not all partitions have confirmed.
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

    /// Returns the ids for a checkpoint, by name.
    /// Returns the producer id and the number of each last transaction that is committed.
    pub(crate) fn commits(&self) -> impl Iterator<Item = (u64, u64)> {
        let committed = self.by_name.values().filter(|id| id.status() == Status::Committed);
        committed.map(|id| (id.last.producer_id, id.number))
    }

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

/// Returns the id if the client is its newest one.
fn find<'a>(
    id: Option<&'a mut TransactionalId>,
    producer: ProducerEpoch,
    sender: Option<&Sender>,
) -> Result<&'a mut TransactionalId, Rejection> {
    let id = id.ok_or(Rejection::TransactionExpired)?;
    if sender.is_some_and(|sender| sender.id != id.name || sender.user != id.user) {
        return Err(Rejection::TransactionalIdTaken);
    }
    if id.producer == producer { Ok(id) } else { Err(fenced(id)) }
}

fn fenced(id: &TransactionalId) -> Rejection {
    Rejection::ProducerFenced { current: id.producer.producer_epoch as u16 }
}

fn give_to(id: &mut TransactionalId, user: &str, is_permitted: bool) -> Result<(), Rejection> {
    if id.user != user && !is_permitted {
        return Err(Rejection::TransactionalIdTaken);
    }
    user.clone_into(&mut id.user);
    Ok(())
}

fn create(name: &str, user: &str, new_producer_id: u64) -> Result<TransactionalId, Rejection> {
    match new_producer_id {
        0 => Err(Rejection::NoProducerId),
        _ => Ok(TransactionalId::new(name, user, new_producer_id)),
    }
}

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
                give_to(&mut id, &start.user, start.is_permitted)?;
            }
            if start.known.is_some() && start.known == id.former {
                let result = id.result();
                *known = Some(id);
                return Ok(result);
            }
            if start.known.is_some_and(|known| known != id.producer) {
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
    give_to(&mut id, &write.user, write.is_permitted)?;
    if id.write_number == Some(write.number) && id.status() == Status::Committed {
        let offsets = id.offsets.clone();
        let result =
            Coordinated { offsets, batches_crc: id.batches_crc, is_repeated: true, ..id.result() };
        *known = Some(id);
        return Ok(result);
    }
    if let Some(last) = id.write_number.filter(|last| write.number < *last) {
        return Err(Rejection::WriteNumberPassed { last });
    }
    // An earlier attempt, or another call with this id, can still run.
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
            // Its commit must not pass for that of a Write call.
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
        return Ok(Coordinated::default());
    }
    let id = find(id, finish.producer, finish.sender.as_ref())?;
    if finish.number == 0 {
        // The command can be late. It would then end a part of the next transaction.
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
        }
        (Status::Open | Status::Expired, false) => id.set_status(Status::Aborted),
        // Repeated.
        (Status::Committed, true) | (Status::Aborted, false) => {}
        (Status::Expired | Status::Aborted, true) | (Status::Committed, false) => {
            return Err(Rejection::TransactionExpired);
        }
    }
    Ok(id.result())
}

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
        // A later transaction runs, so all partitions have confirmed this one, or it was never committed.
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

fn note_confirmed(confirm: &Confirm, id: Option<&mut TransactionalId>) -> Coordinated {
    if let Some(id) = id
        && id.number == confirm.number
        && id.status() != Status::Open
    {
        id.log_ids.retain(|log| !confirm.log_ids.contains(log));
    }
    Coordinated::default()
}
