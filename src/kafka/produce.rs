//! Produce and InitProducerId: stores records.

use std::io;
use std::time::Duration;

use quipu_api::Error;
use quipu_api::gate::{Authorized, Gate, WriteTurn, to};
use quipu_api::limits::quota::WAIT_MAX;
use quipu_api::peer::RequestContext;
use quipu_api::topic::MISSING_TOPIC_REMEDY;
use quipu_api::write::submit::Submitted;
use quipu_protocol::batch::{self, Limits, Measure, kafka, plain_bytes, verify};
use quipu_protocol::proto::v1::{Acks, ErrorReason};
use quipu_protocol::types::now_ms;

use super::client::Client;
use super::codec::Bytes;
use super::configs::RecordSettings;
use super::error::{
    self, INVALID_RECORD, INVALID_REQUIRED_ACKS, NONE, NOT_LEADER_OR_FOLLOWER,
    OUT_OF_ORDER_SEQUENCE, UNKNOWN_PRODUCER_ID,
};
use super::failed::Numbered;
use super::messages::records::{
    BatchIndexAndErrorMessage, InitProducerIdRequest, InitProducerIdResponse, NodeEndpoint,
    PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceResponse,
};
use super::metadata::current_leader;
use super::{partition_of, throttle_ms, transactions};

/// The batches of a request, in the order in which they were submitted.
pub(super) struct Submissions {
    /// False if the client wants no response.
    is_answered: bool,
    is_transactional: bool,
    topics: Vec<SubmittedTopic>,
}

struct SubmittedTopic {
    name: String,
    allowed: Result<Allowed, Failure>,
    batches: Vec<Submission>,
}

/// The result of the checks that apply to all batches of a topic.
struct Allowed {
    topic: Authorized<to::Write>,
    turn: WriteTurn,
    acks: Acks,
}

struct Submission {
    partition: i32,
    /// The batch, if its producer numbers its records.
    batch: Option<Numbered>,
    result: Result<Box<Submitted>, Failure>,
}

impl Submission {
    /// Waits for the offset of the first record. The earlier batches of the connection have their
    /// outcome.
    async fn outcome(self, client: &Client, is_transactional: bool) -> Result<i64, Failure> {
        let Self { batch, result, .. } = self;
        let gate = &client.server.gate;
        let failed = &client.failed_batches;
        let stored = match result {
            Ok(submitted) => {
                let is_repeated = batch.is_some_and(|batch| failed.is_repeated(batch));
                let may_reuse = client.may_be_kafkajs();
                let stored = submitted.outcome(&client.leaders, is_repeated, may_reuse).await;
                stored.map_err(|error| {
                    let mut failure = Failure::of(gate, &error);
                    if is_transactional && is_repeated && error.lacks_earlier_batch() {
                        // The missing batch will not come any more.
                        failure.code = OUT_OF_ORDER_SEQUENCE;
                    } else if is_transactional
                        && error.reason() == Some(ErrorReason::SequenceReused)
                    {
                        // At this code, clients abort the transaction and continue with a new
                        // epoch.
                        failure.code = UNKNOWN_PRODUCER_ID;
                    }
                    failure
                })
            }
            Err(failure) => Err(failure),
        };
        if let Some(batch) = batch {
            failed.note(batch, stored.is_ok());
        }
        Ok(stored?.base_offset as i64)
    }
}

/// The reason why a batch is not stored.
#[derive(Clone, Default)]
struct Failure {
    code: i16,
    text: Option<String>,
    /// The positions of the records that are the reason, if it is not the whole batch. Clients
    /// store the others again.
    records: Vec<i32>,
}

impl From<i16> for Failure {
    fn from(code: i16) -> Self {
        Self { code, ..Self::default() }
    }
}

impl Failure {
    /// Converts an error. If one record has too many headers, names that record, so that the client
    /// can send the other records again.
    fn of(gate: &Gate, error: &Error) -> Self {
        let text = Some(match error {
            Error::UnknownTopic(_) => format!("{error}; {MISSING_TOPIC_REMEDY}"),
            _ => error.to_string(),
        });
        let code = error::code(gate, error);
        if let Error::Batch(batch::Error::RecordTooLarge {
            ordinal,
            measure: Measure::Headers,
            ..
        }) = error
        {
            return Self { code: INVALID_RECORD, text, records: vec![*ordinal as i32] };
        }
        Self { code, text, ..Self::default() }
    }

    /// Refuses the records of a batch that have no key.
    async fn without_keys(gate: &Gate, batch: Bytes) -> Self {
        let text = "records of a topic with cleanup.policy=compact need a key".to_owned();
        let records = gate.compute(plain_bytes(&batch), move |scratch| {
            let batch = verify(&batch, None, &Limits::STORED, scratch)?;
            let keyless = batch.records().zip(0..).filter(|(record, _)| record.key.is_none());
            Ok(keyless.map(|(_, position)| position).collect())
        });
        Self { code: INVALID_RECORD, text: Some(text), records: records.await.unwrap_or_default() }
    }
}

/// Waits until the quota allows a Produce request of `bytes` bytes, and submits all its batches.
pub(super) async fn submit(client: &Client, request: ProduceRequest, bytes: usize) -> Submissions {
    let gate = &client.server.gate;
    // A client would send the request again after its timeout, and the quota would go to the
    // copies. A client that wants no response cannot repeat a refused request.
    let wait_max = if request.acks == 0 { Duration::MAX } else { WAIT_MAX };
    let admitted = client.caller.wait_to_write(bytes, wait_max).await;
    let acks = match request.acks {
        -1 => Ok(Acks::Quorum),
        // Transactions need `acks=all`.
        _ if request.transactional_id.is_some() => Err(INVALID_REQUIRED_ACKS),
        0 => Ok(Acks::None),
        // DURABILITY: a record that only the leader has could be lost after its acknowledgement.
        1 => Ok(Acks::Quorum),
        _ => Err(INVALID_REQUIRED_ACKS),
    };
    let admitted = match admitted {
        Ok(turn) => acks.map(|acks| (turn, acks)).map_err(Failure::from),
        Err(error) => Err(Failure::of(gate, &error)),
    };
    let call = client.call(request.timeout_ms);
    let mut topics = Vec::with_capacity(request.topic_data.len());
    for topic in request.topic_data {
        let mut submissions = Vec::with_capacity(topic.partition_data.len());
        let allowed = match admitted.clone() {
            Ok((turn, acks)) => match client.caller.authorize(&topic.name).await {
                Ok(topic) => Ok(Allowed { topic, turn, acks }),
                Err(error) => Err(Failure::of(gate, &error)),
            },
            Err(failure) => Err(failure),
        };
        for data in topic.partition_data {
            let partition = data.index;
            let records = data.records.unwrap_or_default();
            let producer = kafka::producer_of(&records);
            let batch = producer.map(|producer| Numbered::new(&topic.name, partition, &producer));
            let result = match &allowed {
                Ok(allowed) => submit_batch(client, allowed, partition, records, call).await,
                Err(failure) => Err(failure.clone()),
            };
            submissions.push(Submission { partition, batch, result });
        }
        topics.push(SubmittedTopic { name: topic.name, allowed, batches: submissions });
    }
    Submissions {
        is_answered: request.acks != 0,
        is_transactional: request.transactional_id.is_some(),
        topics,
    }
}

/// Converts a Kafka batch to Quipu's format, and submits it to the leader of its partition. Does
/// not wait until the batch is stored: the result has a method `outcome` for that.
async fn submit_batch(
    client: &Client,
    Allowed { topic, turn, acks }: &Allowed,
    partition: i32,
    records: Bytes,
    call: RequestContext,
) -> Result<Box<Submitted>, Failure> {
    let gate = &client.server.gate;
    let failed = |error: Error| Failure::of(gate, &error);
    let target = topic.target(partition_of(partition)).await.map_err(failed)?;
    let times = RecordSettings::of(&topic.state(), target.topic_id).times;
    let converted = topic.convert(target, records, times).await.map_err(failed)?;
    // A compacted topic accepts only records with a key.
    if converted.lacks_keys() {
        return Err(Failure::without_keys(gate, converted.records.batch).await);
    }
    let submitted = topic.submit(*turn, &client.leaders, converted, *acks, call).await;
    submitted.map(Box::new).map_err(failed)
}

impl Submissions {
    /// Waits until all batches are stored or rejected. Returns no response if the client wants
    /// none.
    ///
    /// # Errors
    /// A batch was rejected, and the client wants no response. So it can only learn of the failure
    /// by the end of the connection.
    pub(super) async fn outcome(self, client: &Client) -> io::Result<Option<ProduceResponse>> {
        let mut node_endpoints = Vec::new();
        let mut responses = Vec::with_capacity(self.topics.len());
        let mut is_stored = true;
        for SubmittedTopic { name, allowed, batches: submissions } in self.topics {
            let topic = allowed.as_ref().ok().map(|allowed| &allowed.topic);
            let mut partition_responses = Vec::with_capacity(submissions.len());
            for submission in submissions {
                let partition = submission.partition;
                let stored = submission.outcome(client, self.is_transactional).await;
                is_stored &= stored.is_ok();
                let mut response = respond(client, topic, partition, stored, &mut node_endpoints);
                if response.error_code == NONE
                    && let Some(topic) = topic
                {
                    describe_log(topic, &mut response).await;
                }
                partition_responses.push(response);
            }
            responses.push(TopicProduceResponse { name, partition_responses });
        }
        if !self.is_answered {
            if !is_stored {
                return Err(io::Error::other("a batch without acknowledgement was rejected"));
            }
            return Ok(None);
        }
        // The client sends nothing for this time, so its requests do not time out while they wait.
        let throttle_time_ms = throttle_ms(client.caller.connection_throttle().write_delay());
        Ok(Some(ProduceResponse { responses, throttle_time_ms, node_endpoints }))
    }
}

/// Adds the log start to the response for a stored batch, and its time if the topic has
/// `LogAppendTime`.
async fn describe_log(topic: &Authorized<to::Write>, response: &mut PartitionProduceResponse) {
    let Ok(target) = topic.find_target(partition_of(response.index)) else { return };
    if let Some((log_start, _)) = topic.local_status(target) {
        response.log_start_offset = log_start as i64;
    }
    if RecordSettings::of(&topic.state(), target.topic_id).times == kafka::Times::OfLog {
        let stored = topic.append_time_ms(target.log, response.base_offset.unsigned_abs()).await;
        // Without the batch, the time of this node is an approximation.
        response.log_append_time_ms = stored.unwrap_or_else(now_ms);
    }
}

/// Returns the response for a batch. Adds the address of the leader to `endpoints` if the client
/// has asked another node.
fn respond(
    client: &Client,
    topic: Option<&Authorized<to::Write>>,
    index: i32,
    stored: Result<i64, Failure>,
    endpoints: &mut Vec<NodeEndpoint>,
) -> PartitionProduceResponse {
    let response = PartitionProduceResponse { index, ..Default::default() };
    let Failure { code, text, records } = match stored {
        Ok(base_offset) => return PartitionProduceResponse { base_offset, ..response },
        Err(failure) => failure,
    };
    let mut current = None;
    if code == NOT_LEADER_OR_FOLLOWER
        && let Some(topic) = topic
        && let Ok(target) = topic.find_target(partition_of(index))
        && let Some((leader, endpoint)) = current_leader(client, target.log)
    {
        current = Some(leader);
        if !endpoints.contains(&endpoint) {
            endpoints.push(endpoint);
        }
    }
    let record_error =
        |batch_index| BatchIndexAndErrorMessage { batch_index, batch_index_error_message: None };
    PartitionProduceResponse {
        error_code: code,
        base_offset: -1,
        record_errors: records.into_iter().map(record_error).collect(),
        error_message: text,
        current_leader: current,
        ..response
    }
}

/// Serves an InitProducerId request.
pub(super) async fn init_producer(
    client: Client,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let gate = &client.server.gate;
    if let Some(id) = request.transactional_id.clone() {
        return transactions::init(&client, id, request).await;
    }
    let created =
        client.caller.producer_id().await.map_err(|error| error::group_code(gate, &error));
    let error_code = created.err().unwrap_or(NONE);
    let producer_id = created.map_or(-1, |id| id as i64);
    InitProducerIdResponse { error_code, producer_id, ..InitProducerIdResponse::default() }
}
