//! Transactions of Kafka clients, whose requests follow each other:
//!
//! | request | effect |
//! |---|---|
//! | InitProducerId | begins a new epoch of the transactional id; ends its open transaction |
//! | AddPartitionsToTxn | begins the transaction, also in these partitions |
//! | AddOffsetsToTxn | begins the transaction if it has offsets only |
//! | TxnOffsetCommit | holds offsets until the end |
//! | EndTxn | commits or aborts |
//!
//! Like those for groups, all of them go to the leader of the metadata. It executes the steps of
//! [`quipu_api::transaction`].
//!
//! [`super::late`] keeps a request that the network has delayed from acting on the next
//! transaction. A late Produce request is refused by its partition if the client has begun a new
//! epoch. If the client uses the sequence number again instead, the partition refuses the second of
//! the two batches, and the client aborts.
//!
//! # Error codes
//! Clients stop at most codes for ever. At a few, they abort the transaction and continue, and
//! these differ between requests.
//!
//! A coordinator does not know a producer after a failover, a restore, or seven idle days. Every
//! request that would add to its transaction or commit it then fails, and the client must abort and
//! ask for a new producer. It does so at UNKNOWN_PRODUCER_ID, but not in every response:
//!
//! | request | Java, franz-go, sarama | librdkafka |
//! |---|---|---|
//! | AddPartitionsToTxn, EndTxn that commits | asks | asks |
//! | AddOffsetsToTxn | asks | keeps the producer, and sends no EndTxn. So this request succeeds |
//! | TxnOffsetCommit | stops, so the code is ILLEGAL_GENERATION | keeps the producer |
//! | EndTxn that aborts | fails the abort. So this request succeeds | asks |
//!
//! kafka-python never asks, and would abort one transaction after the other. So it gets a code at
//! which it stops.

use futures_util::future::join;
use quipu_api::counters::add;
use quipu_api::gate::{Authorized, Enlisted, to};
use quipu_api::{Error, Freshness};
use quipu_engine::partition::ProducerEpoch;
use quipu_protocol::proto::internal::{Coordinated, KafkaLibrary, TransactionRef, TransactionalId};
use quipu_protocol::proto::v1::{ErrorReason, TopicPartitions};
use quipu_protocol::types::{Id, now_ms};

use super::client::Client;
use super::error::{
    self, CONCURRENT_TRANSACTIONS, COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE,
    ILLEGAL_GENERATION, INVALID_PRODUCER_EPOCH, INVALID_REQUEST, INVALID_TRANSACTION_TIMEOUT,
    INVALID_TXN_STATE, NONE, NOT_COORDINATOR, OPERATION_NOT_ATTEMPTED, PRODUCER_FENCED,
    REBALANCE_IN_PROGRESS, STALE_MEMBER_EPOCH, TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    TRANSACTIONAL_ID_NOT_FOUND, UNKNOWN_PRODUCER_ID,
};
use super::group::offsets_to_hold;
use super::late::Request;
use super::messages::apis::Api;
use super::messages::records::{InitProducerIdRequest, InitProducerIdResponse};
use super::messages::transactions::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnPartitionResult,
    AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, AddPartitionsToTxnTopicResult,
    DescribeTransactionsRequest, DescribeTransactionsResponse, DescribedTransaction,
    DescribedTransactionTopic, EndTxnRequest, EndTxnResponse, ListTransactionsRequest,
    ListTransactionsResponse, ListedTransaction, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use super::{partition_of, remove_repeated};

/// Longest timeout of a transaction: one hour, the default of Flink.
const TIMEOUT_MS_MAX: u64 = 60 * 60 * 1000;
/// Maximum length of a transactional id, in bytes.
const ID_BYTES_MAX: usize = 1_000;
/// Attempts to end the last transaction before the client has to ask again.
const ATTEMPTS: usize = 5;

/// Kafka's names for the states of a transactional id.
const STATES: [&str; 8] = [
    "CompleteAbort",
    "CompleteCommit",
    "Dead",
    "Empty",
    "Ongoing",
    "PrepareAbort",
    "PrepareCommit",
    "PrepareEpochFence",
];

/// The code that asks a client to repeat its request on the same connection.
const REPEAT: i16 = COORDINATOR_LOAD_IN_PROGRESS;

impl Client {
    /// Checks that a transactional id is valid, that the client may use it, and that this node is
    /// the coordinator. Returns the request in the form that [`super::late`] needs.
    ///
    /// # Errors
    /// An error code.
    async fn admit_transaction(
        &self,
        id: &str,
        api: Api,
    ) -> Result<(Authorized<to::Transact>, Request), i16> {
        if id.is_empty() || id.len() > ID_BYTES_MAX {
            return Err(INVALID_REQUEST);
        }
        if id.starts_with("__quipu") {
            // The prefix is reserved.
            return Err(INVALID_REQUEST);
        }
        let allowed = self.caller.authorize(id).await;
        let allowed = allowed.map_err(|error| self.transaction_code(&error))?;
        let term = self.server.gate.topology().metadata_term().ok_or(NOT_COORDINATOR)?;
        let sender = (self.caller.user_name().to_owned(), id.to_owned());
        Ok((allowed, Request { sender, api, connection: self.connection, term }))
    }

    /// Returns the code for an error of a coordinator.
    fn transaction_code(&self, error: &Error) -> i16 {
        self.report_limit(error);
        let code = error::group_code(&self.server.gate, error);
        match error.reason() {
            Some(ErrorReason::ProducerFenced) => self.fenced_code(),
            Some(ErrorReason::TransactionAborted) if self.library == KafkaLibrary::KafkaPython => {
                INVALID_TXN_STATE
            }
            // The transaction took too long, or is unknown. The client aborts it, and continues.
            Some(ErrorReason::TransactionAborted) => UNKNOWN_PRODUCER_ID,
            // `FailedPrecondition` means that another user has taken the id over.
            Some(ErrorReason::PermissionDenied | ErrorReason::FailedPrecondition) => {
                TRANSACTIONAL_ID_AUTHORIZATION_FAILED
            }
            _ => code,
        }
    }

    /// Tells the operator about a limit of transactions. The responses have no field for a text.
    fn report_limit(&self, error: &Error) {
        if !error.has_too_many_transactions() {
            return;
        }
        self.caller.note_refusal(error);
        if let Some(count) = self.server.log.count() {
            tracing::warn!(address = %self.address, count, "refusing Kafka clients: {error}");
        }
    }

    /// Returns the code for a producer whose transactional id another producer has taken. Old
    /// versions of the requests do not have PRODUCER_FENCED.
    fn fenced_code(&self) -> i16 {
        let first_version = match self.api {
            Api::InitProducerId => 4,
            Api::TxnOffsetCommit => 3,
            _ => 2,
        };
        if self.version < first_version { INVALID_PRODUCER_EPOCH } else { PRODUCER_FENCED }
    }

    /// Adds partitions to the transaction of a client, and returns the transaction. Begins a
    /// transaction if none is open, except for TxnOffsetCommit.
    ///
    /// The coordinator also notes the partitions of a late request. That does no harm: the caller
    /// does not begin the transaction in them, so they only get its outcome.
    ///
    /// # Errors
    /// An error code.
    async fn join(
        &self,
        allowed: &Authorized<to::Transact>,
        request: &Request,
        producer: ProducerEpoch,
        log_ids: Vec<Id>,
    ) -> Result<TransactionRef, i16> {
        let must_be_open = request.api == Api::TxnOffsetCommit;

        let coordinator =
            allowed.coordinator().await.map_err(|error| self.transaction_code(&error))?;

        for _ in 0..ATTEMPTS {
            let joined = coordinator
                .join(producer, log_ids.clone(), must_be_open)
                .await
                .map_err(|error| self.transaction_code(&error))?;
            let number = joined.number;
            if number == 0 {
                // No transaction begins before all partitions know the outcome of the last one.
                let ended = joined.ended.unwrap_or_default();
                coordinator.deliver(ended).await;
                continue;
            }
            if !self.server.bindings.admit(request, number) {
                // The request can be a late one that belongs to an earlier transaction.
                return Err(REPEAT);
            }
            let ProducerEpoch { producer_id, producer_epoch } = producer;
            let coordinator_id = Some(coordinator.log().into());
            return Ok(TransactionRef { producer_id, producer_epoch, number, coordinator_id });
        }
        Err(CONCURRENT_TRANSACTIONS)
    }
}

fn producer_of(id: i64, epoch: i16) -> Result<ProducerEpoch, i16> {
    let producer_id = u64::try_from(id).map_err(|_| INVALID_REQUEST)?;
    let producer_epoch = u32::try_from(epoch).map_err(|_| INVALID_REQUEST)?;
    Ok(ProducerEpoch { producer_id, producer_epoch })
}

/// Serves an InitProducerId request with a transactional id.
pub(super) async fn init(
    client: &Client,
    id: String,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    match start(client, id, &request).await {
        Ok(started) => InitProducerIdResponse {
            producer_id: started.producer_id as i64,
            producer_epoch: started.producer_epoch as i16,
            ..InitProducerIdResponse::default()
        },
        Err(error_code) => InitProducerIdResponse {
            error_code,
            producer_epoch: -1,
            ..InitProducerIdResponse::default()
        },
    }
}

/// Begins a new epoch of a transactional id, which fences its former producer and ends the
/// transaction of that producer. Fails with an error code.
async fn start(
    client: &Client,
    id: String,
    request: &InitProducerIdRequest,
) -> Result<Coordinated, i16> {
    let (allowed, admitted) = client.admit_transaction(&id, Api::InitProducerId).await?;
    let timeout_ms = u64::try_from(request.transaction_timeout_ms).unwrap_or(0);
    if !(1..=TIMEOUT_MS_MAX).contains(&timeout_ms) {
        return Err(INVALID_TRANSACTION_TIMEOUT);
    }
    let known = match request.producer_id {
        -1 => None,
        producer => Some(producer_of(producer, request.producer_epoch)?),
    };
    let coordinator =
        allowed.coordinator().await.map_err(|error| client.transaction_code(&error))?;
    if !client.server.bindings.admit_start(&admitted) {
        // The request can be a late one, which would fence the running producer.
        return Err(REPEAT);
    }
    let started = coordinator
        .start(known, timeout_ms)
        .await
        .map_err(|error| client.transaction_code(&error))?;
    let ended = started.ended.clone().unwrap_or_default();
    client.server.bindings.note_end(&admitted, ended.number, false);
    coordinator.deliver_soon(ended).await;
    Ok(started)
}

/// Serves an AddPartitionsToTxn request.
pub(super) async fn add_partitions(
    client: Client,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let mut logs = Vec::new();
    let mut codes = Vec::new();
    for topic in &request.topics {
        let allowed = client.caller.authorize::<to::Write>(&topic.name).await;
        let gate = &client.server.gate;
        let allowed = allowed.map_err(|error| error::code(gate, &error));
        for partition in &topic.partitions {
            let topic = match &allowed {
                Ok(topic) => topic,
                Err(code) => {
                    codes.push(*code);
                    continue;
                }
            };
            match topic.enlist(partition_of(*partition)).await {
                Ok(enlisted) => {
                    codes.push(NONE);
                    logs.push(enlisted);
                }
                Err(error) => codes.push(error::group_code(gate, &error)),
            }
        }
    }
    if codes.iter().all(|code| *code == NONE) {
        logs.sort_unstable();
        logs.dedup();
        let begun = begin(&client, &request, logs).await;
        codes.fill(begun.err().unwrap_or(NONE));
    } else {
        // If one partition is refused, the request adds no partition.
        for code in &mut codes {
            if *code == NONE {
                *code = OPERATION_NOT_ATTEMPTED;
            }
        }
    }
    let mut codes = codes.into_iter();
    let results = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().zip(&mut codes);
        let results = partitions.map(|(partition_index, partition_error_code)| {
            AddPartitionsToTxnPartitionResult { partition_index, partition_error_code }
        });
        let results_by_partition = results.collect();
        AddPartitionsToTxnTopicResult { name: topic.name, results_by_partition }
    });
    AddPartitionsToTxnResponse { throttle_time_ms: 0, results_by_topic: results.collect() }
}

/// Begins the transaction of a client in partitions, after its coordinator has noted them.
async fn begin(
    client: &Client,
    request: &AddPartitionsToTxnRequest,
    logs: Vec<Enlisted>,
) -> Result<(), i16> {
    let id = &request.transactional_id;
    let (allowed, admitted) = client.admit_transaction(id, Api::AddPartitionsToTxn).await?;
    let producer = producer_of(request.producer_id, request.producer_epoch)?;
    let log_ids = logs.iter().map(|partition| partition.log().into()).collect();
    let transaction = client.join(&allowed, &admitted, producer, log_ids).await?;
    allowed.begin(transaction, &logs).await.map_err(|error| match client.transaction_code(&error) {
        COORDINATOR_LOAD_IN_PROGRESS => CONCURRENT_TRANSACTIONS,
        code => code,
    })
}

/// Serves an AddOffsetsToTxn request. The partitions of the offsets follow with TxnOffsetCommit.
pub(super) async fn add_offsets(
    client: Client,
    request: AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let added = async {
        let allowed = client.caller.authorize::<to::UseGroup>(&request.group_id).await;
        allowed.map_err(|error| error::code(&client.server.gate, &error))?;
        let (allowed, admitted) =
            client.admit_transaction(&request.transactional_id, Api::AddOffsetsToTxn).await?;
        let producer = producer_of(request.producer_id, request.producer_epoch)?;
        client.server.bindings.note_offsets(&admitted);
        match client.join(&allowed, &admitted, producer, Vec::new()).await {
            // DURABILITY: this begins no transaction. The coordinator refuses the offsets and the
            // commit for the same reason, so the client can only abort.
            Err(UNKNOWN_PRODUCER_ID) if client.is_librdkafka() => Ok(()),
            joined => joined.map(drop),
        }
    };
    let error_code = added.await.err().unwrap_or(NONE);
    AddOffsetsToTxnResponse { error_code, throttle_time_ms: 0 }
}

/// Returns true if this node is the coordinator, and has received offsets since the last
/// AddOffsetsToTxn of a transactional id.
pub(super) async fn has_offsets(client: &Client, id: &str) -> bool {
    let admitted = client.admit_transaction(id, Api::AddOffsetsToTxn).await;
    admitted.is_ok_and(|(_, admitted)| client.server.bindings.has_offsets(&admitted))
}

/// Serves a TxnOffsetCommit request.
pub(super) async fn commit_offsets(
    client: Client,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let codes = match hold(&client, &request).await {
        Ok(codes) => codes,
        Err(code) => vec![code; request.topics.iter().map(|topic| topic.partitions.len()).sum()],
    };
    let mut codes = codes.into_iter().map(offset_code);
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut codes);
        let partitions = partitions.map(|(partition, error_code)| {
            let partition_index = partition.partition_index;
            TxnOffsetCommitResponsePartition { partition_index, error_code }
        });
        let partitions = partitions.collect();
        TxnOffsetCommitResponseTopic { name: topic.name, partitions }
    });
    TxnOffsetCommitResponse { throttle_time_ms: 0, topics: topics.collect() }
}

/// Returns the code for an offset that is not held: one at which clients abort the transaction, or
/// one at which they try again.
fn offset_code(code: i16) -> i16 {
    match code {
        UNKNOWN_PRODUCER_ID | INVALID_TXN_STATE | REBALANCE_IN_PROGRESS | STALE_MEMBER_EPOCH => {
            ILLEGAL_GENERATION
        }
        CONCURRENT_TRANSACTIONS => COORDINATOR_NOT_AVAILABLE,
        code => code,
    }
}

/// Holds the offsets of a request in their partitions. Returns an error code for each of them.
async fn hold(client: &Client, request: &TxnOffsetCommitRequest) -> Result<Vec<i16>, i16> {
    let (allowed, admitted) =
        client.admit_transaction(&request.transactional_id, Api::TxnOffsetCommit).await?;
    let producer = producer_of(request.producer_id, request.producer_epoch)?;
    client.server.bindings.note_offsets(&admitted);
    let (consumer, group, commits) = offsets_to_hold(client, request).await?;
    let log_ids = commits.iter().flatten().map(|(log, _)| (*log).into()).collect();
    let gate = &client.server.gate;
    // DURABILITY: the binding of the connection counts only if no other node has been the
    // coordinator in the meantime.
    let (joined, confirmed) = join(
        client.join(&allowed, &admitted, producer, log_ids),
        gate.catch_up(Freshness::Linearizable),
    )
    .await;
    let transaction = joined?;
    if confirmed.is_err() || gate.topology().metadata_term() != Some(admitted.term) {
        return Err(NOT_COORDINATOR);
    }
    let valid = commits.iter().flatten().cloned().collect();
    // Only the valid offsets have a result, in the order of the request.
    let mut results = consumer.hold(group, transaction, valid).await.into_iter();
    let mut codes = Vec::with_capacity(commits.len());
    for commit in commits {
        if let Err(code) = commit {
            codes.push(code);
            continue;
        }
        codes.push(match results.next() {
            Some(Ok(_)) => NONE,
            // The client can abort the transaction at this code.
            Some(Err(error)) if error.reason() == Some(ErrorReason::OffsetRegressed) => {
                ILLEGAL_GENERATION
            }
            Some(Err(error)) => {
                client.report_limit(&error);
                error::group_code(gate, &error)
            }
            None => COORDINATOR_LOAD_IN_PROGRESS,
        });
    }
    Ok(codes)
}

/// Serves an EndTxn request.
pub(super) async fn end(client: Client, request: EndTxnRequest) -> EndTxnResponse {
    let error_code = finish(&client, &request).await.err().unwrap_or(NONE);
    EndTxnResponse { error_code, throttle_time_ms: 0 }
}

/// Commits or aborts the transaction to which the client's connection is bound. Fails with an
/// error code.
///
/// EndTxn does not name its transaction, so a late request could end the next one. If the
/// connection has no binding, or an outdated one, this ends nothing and returns [`REPEAT`]. Only
/// the repetition of the request then ends the last transaction.
async fn finish(client: &Client, request: &EndTxnRequest) -> Result<(), i16> {
    let EndTxnRequest { transactional_id: id, committed: is_committed, .. } = request;
    let is_committed = *is_committed;
    let (allowed, admitted) = client.admit_transaction(id, Api::EndTxn).await?;
    let producer = producer_of(request.producer_id, request.producer_epoch)?;
    let gate = &client.server.gate;
    let coordinator =
        allowed.coordinator().await.map_err(|error| client.transaction_code(&error))?;
    let finish = async |number| {
        let finished = coordinator.finish(producer, number, is_committed).await;
        finished.map_err(|error| match client.transaction_code(&error) {
            // The client wants to abort a committed transaction. At UNKNOWN_PRODUCER_ID, it would
            // try that again and again.
            UNKNOWN_PRODUCER_ID if !is_committed => INVALID_TXN_STATE,
            code => code,
        })
    };
    let bindings = &client.server.bindings;
    let number = bindings.number_for(&admitted).unwrap_or(0);
    // With the number 0, the coordinator changes nothing, and returns the number of its last
    // transaction.
    let finished = finish(number).await;
    let last = match &finished {
        Ok(found) if number == 0 => found.number,
        // The coordinator may have refused only because the binding is outdated.
        Err(UNKNOWN_PRODUCER_ID | INVALID_TXN_STATE) => finish(0).await?.number,
        _ => number,
    };
    if last != number {
        // DURABILITY: this request can be older than the last transaction. Only a repetition of the
        // request is not.
        bindings.admit(&admitted, last);
        return Err(REPEAT);
    }
    let finished = finished?;
    if client.is_librdkafka() && !is_committed && finished.ended.is_none() {
        // The coordinator knows no transaction of this producer. The abort succeeds in the client
        // once it has asked for a new one.
        return Err(UNKNOWN_PRODUCER_ID);
    }
    bindings.note_end(&admitted, number, is_committed);
    let counters = gate.counters();
    let counter = if is_committed {
        &counters.transactions_committed
    } else {
        &counters.transactions_aborted
    };
    add(counter, 1);
    coordinator.deliver_soon(finished.ended.unwrap_or_default()).await;
    Ok(())
}

/// Returns Kafka's name for the state of an unfinished transaction.
fn state_of(id: &TransactionalId) -> String {
    let state = match id {
        TransactionalId { is_open: true, .. } => "Ongoing",
        TransactionalId { is_committed: true, .. } => "PrepareCommit",
        _ => "PrepareAbort",
    };
    state.to_owned()
}

/// Serves a ListTransactions request. Clients ask all nodes, so only the coordinator lists any.
pub(super) async fn list(
    client: Client,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let gate = &client.server.gate;
    if !(gate.topology().leads_metadata() || client.sees_one_broker()) {
        return ListTransactionsResponse::default();
    }
    let found = match client.caller.list_transactions().await {
        Ok(found) => found,
        Err(error) => {
            let error_code = error::group_code(gate, &error);
            return ListTransactionsResponse { error_code, ..Default::default() };
        }
    };
    let now_ms = now_ms();

    let states = &request.state_filters;
    let producers = &request.producer_id_filters;
    let mut transaction_states = Vec::new();
    for id in found {
        // An empty filter selects all transactions.
        let transaction_state = state_of(&id);
        if !states.is_empty() && !states.contains(&transaction_state) {
            continue;
        }
        let producer_id = id.producer_id as i64;
        if !producers.is_empty() && !producers.contains(&producer_id) {
            continue;
        }
        if now_ms.saturating_sub(id.begin_time_ms) < request.duration_filter {
            continue;
        }
        transaction_states.push(ListedTransaction {
            transaction_state,
            producer_id,
            transactional_id: id.name,
        });
    }
    let mut unknown_state_filters = request.state_filters;
    unknown_state_filters.retain(|state| !STATES.contains(&state.as_str()));
    ListTransactionsResponse { transaction_states, unknown_state_filters, ..Default::default() }
}

/// Serves a DescribeTransactions request.
pub(super) async fn describe(
    client: Client,
    mut request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    // Each repetition would add all partitions of the transaction to the response.
    remove_repeated(&mut request.transactional_ids, String::clone);
    let gate = &client.server.gate;
    let found = client
        .caller
        .describe_transactions()
        .await
        .map_err(|error| error::group_code(gate, &error));
    let may_describe = client.caller.may_describe_transaction();
    let mut transaction_states = Vec::with_capacity(request.transactional_ids.len());
    for transactional_id in request.transactional_ids {
        let id = if may_describe(&transactional_id) {
            match &found {
                Ok(found) => found
                    .iter()
                    .find(|(id, _)| id.name == transactional_id)
                    .ok_or(TRANSACTIONAL_ID_NOT_FOUND),
                Err(error_code) => Err(*error_code),
            }
        } else {
            Err(TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
        };
        let (id, partitions) = match id {
            Ok(found) => found,
            Err(error_code) => {
                transaction_states.push(DescribedTransaction {
                    error_code,
                    transactional_id,
                    ..Default::default()
                });
                continue;
            }
        };
        let topics = partitions.iter().cloned().map(|TopicPartitions { topic, partitions }| {
            let partitions = partitions.into_iter().map(|partition| partition as i32).collect();
            DescribedTransactionTopic { topic, partitions }
        });
        transaction_states.push(DescribedTransaction {
            error_code: NONE,
            transactional_id,
            transaction_state: state_of(id),
            transaction_timeout_ms: id.timeout_ms as i32,
            transaction_start_time_ms: id.begin_time_ms,
            producer_id: id.producer_id as i64,
            producer_epoch: id.producer_epoch as i16,
            topics: topics.collect(),
        });
    }
    DescribeTransactionsResponse { throttle_time_ms: 0, transaction_states }
}
