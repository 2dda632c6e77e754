//! ShareFetch: settles the acknowledgements of the request, and makes one Receive in the partitions
//! of the session.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::join;
use prost::Message as _;
use quipu_api::Error;
use quipu_api::gate::{Authorized, to};
use quipu_api::queue::receive::RECORDS_MAX;
use quipu_protocol::batch::kafka::{Format, Place, to_kafka};
use quipu_protocol::batch::{Scratch, verify_stored};
use quipu_protocol::proto::access::{Need, Object, Permission};
use quipu_protocol::proto::v1::{Delivery, ReceiveRequest, RecordBatch};
use quipu_protocol::types::LogId;
use tokio::time::{Instant, sleep};

use super::acknowledge::{Decision, decide_all, release_all, settle_all};
use super::session::{CLOSE, ENTRIES_MAX, Held, OPEN, PartitionId, Session};
use super::{call_to_leaders, queue};
use crate::client::Client;
use crate::codec::Bytes;
use crate::error::{
    INVALID_REQUEST, NOT_ENOUGH_REPLICAS, NOT_LEADER_OR_FOLLOWER, REQUEST_TIMED_OUT, Refusal,
    STORAGE_ERROR, UNKNOWN,
};
use crate::fetch::authorize_read;
use crate::messages::records::NodeEndpoint;
use crate::messages::share::{
    AcquiredRecords, ShareFetchRequest, ShareFetchResponse, ShareFetchedPartition,
    ShareFetchedTopic,
};
use crate::metadata::current_leader;
use crate::{configs, partition_of, throttle_ms};

/// Longest wait for records. The acknowledgements of the request get their result only after the
/// wait.
const WAIT_MS_MAX: i32 = 15_000;
/// Pause after an error, because clients fetch again at once.
const PAUSE: Duration = Duration::from_millis(100);

/// The parts of a response.
#[derive(Default)]
struct Response {
    partitions: BTreeMap<PartitionId, ShareFetchedPartition>,
    endpoints: Vec<NodeEndpoint>,
}

/// A partition from which this node gives the client records.
struct Served {
    id: PartitionId,
    topic: Authorized<to::Read>,
    log: LogId,
}

/// Serves a ShareFetch request.
pub(crate) async fn fetch(client: Client, request: ShareFetchRequest) -> ShareFetchResponse {
    let group = request.group_id.as_deref().unwrap_or_default();
    let served = serve(&client, group, &request).await;
    let (error_code, error_message) = Refusal::fields(&served);
    let Response { partitions, endpoints } = served.unwrap_or_default();
    let bytes = partitions.values().map(|partition| partition.records.len()).sum();
    let mut topics: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for ((topic_id, partition_index), partition) in partitions {
        topics
            .entry(topic_id)
            .or_default()
            .push(ShareFetchedPartition { partition_index, ..partition });
    }
    ShareFetchResponse {
        throttle_time_ms: throttle_ms(client.caller.throttle().count_read(bytes)),
        error_code,
        error_message,
        acquisition_lock_timeout_ms: queue::lease_ms(&client, group) as i32,
        responses: topics
            .into_iter()
            .map(|(topic_id, partitions)| ShareFetchedTopic { topic_id, partitions })
            .collect(),
        node_endpoints: endpoints,
    }
}

/// Updates the share session of a request, stores its acknowledgements, and leases new records. The
/// request that closes the session returns all remaining records to the queue.
///
/// An error refuses the whole request. The errors of single partitions are in the response.
async fn serve(
    client: &Client,
    group: &str,
    request: &ShareFetchRequest,
) -> Result<Response, Refusal> {
    let queue = client
        .caller
        .authorize::<to::UseGroup>(group)
        .await
        .map_err(|error| client.refusal(&error))?;
    let epoch = request.share_session_epoch;
    let mut named = request.topics.iter().flat_map(|topic| &topic.partitions);
    if epoch == OPEN && named.any(|partition| !partition.acknowledgement_batches.is_empty()) {
        return Err(Refusal::new(
            INVALID_REQUEST,
            "the request that opens a session cannot acknowledge records",
        ));
    }
    let member = request.member_id.as_deref().unwrap_or_default();
    let session = client.server.shares.sessions.admit(client, &queue, member, epoch)?;
    change_partitions(&session, request)?;
    let decided = decide_all(&session, &request.topics);
    // Java sends a fetch without `max_records` only to acknowledge.
    let wants_records = epoch != CLOSE && request.max_records > 0 && !request.is_renew_ack;
    let fetching = async {
        if wants_records {
            fetch_records(client, &queue, &session, request).await
        } else {
            Response::default()
        }
    };
    // The acknowledgements and the new leases run concurrently, so that they reach the log of a
    // partition together, and need only one sync.
    let (settled, mut response) = join(settle_all(client, &session, decided), fetching).await;
    for (id, result) in settled {
        let partition = response.partitions.entry(id).or_default();
        (partition.acknowledge_error_code, partition.acknowledge_error_message) =
            Refusal::fields(&result);
    }
    // This comes after the acknowledgements, so that acknowledged records are not delivered again.
    if epoch == CLOSE {
        release_all(client, &session).await;
    }
    Ok(response)
}

/// Adds the partitions that a request names to its session, and removes those that the client no
/// longer wants.
fn change_partitions(session: &Session, request: &ShareFetchRequest) -> Result<(), Refusal> {
    let mut state = session.state();
    for topic in &request.topics {
        for partition in &topic.partitions {
            let id = (topic.topic_id, partition.partition_index);
            if state.partitions.len() >= ENTRIES_MAX && !state.partitions.contains(&id) {
                return Err(Refusal::new(
                    INVALID_REQUEST,
                    format!("a session has at most {ENTRIES_MAX} partitions"),
                ));
            }
            state.partitions.insert(id);
        }
    }
    for topic in &request.forgotten_topics_data {
        for partition in &topic.partitions {
            state.partitions.remove(&(topic.topic_id, *partition));
        }
    }
    state.count_memory();
    Ok(())
}

/// Leases records from the partitions of a session. A failure becomes an error of each partition.
async fn fetch_records(
    client: &Client,
    queue: &Authorized<to::UseGroup>,
    session: &Session,
    request: &ShareFetchRequest,
) -> Response {
    let mut response = Response::default();
    let served = find_partitions(client, session, &mut response).await;
    // The client should soon learn where the other partitions are.
    let wait_ms_max =
        if response.partitions.is_empty() { WAIT_MS_MAX } else { PAUSE.as_millis() as i32 };
    let wait_ms = request.max_wait_ms.clamp(0, wait_ms_max);
    let mut needs = vec![Need::new(Permission::Group, Object::Name, &session.group)];
    let topics: BTreeSet<_> = served.iter().map(|partition| partition.topic.name()).collect();
    needs.extend(topics.into_iter().map(|topic| Need::new(Permission::Read, Object::Name, topic)));
    let needs = needs.as_slice();
    let leasing = lease(client, queue, session, &served, request.max_records, wait_ms);
    let received = tokio::select! {
        received = leasing => received,
        // The next fetch gets the error.
        _ = client.caller.loses(&needs) => return response,
    };
    let error = match received {
        Ok(deliveries) => {
            match deliver(client, session, &served, deliveries, &mut response).await {
                Ok(()) => return response,
                Err(error) => error,
            }
        }
        Err(error) => error,
    };
    let mut refusal = client.refusal(&error);
    // Java stops at other codes than these.
    refusal.code = match refusal.code {
        NOT_LEADER_OR_FOLLOWER | REQUEST_TIMED_OUT | NOT_ENOUGH_REPLICAS => NOT_LEADER_OR_FOLLOWER,
        STORAGE_ERROR => STORAGE_ERROR,
        _ => UNKNOWN,
    };
    for partition in &served {
        response.fail(partition.id, refusal.clone());
    }
    sleep(PAUSE).await;
    response
}

/// Returns the partitions of a session that this node serves, and puts the errors of the others
/// into `response`.
async fn find_partitions(
    client: &Client,
    session: &Session,
    response: &mut Response,
) -> Vec<Served> {
    let gate = &client.server.gate;
    let serves_all = client.is_forwarded || client.sees_one_broker();
    let wanted: Vec<_> = session.state().partitions.iter().copied().collect();
    let mut served = Vec::new();
    for of_topic in wanted.chunk_by(|a, b| a.0 == b.0) {
        let topic = authorize_read(client, "", of_topic[0].0).await;
        let topic = topic.map_err(|error| client.refusal(&error));
        for id in of_topic.iter().copied() {
            let topic = match &topic {
                Ok(topic) => topic,
                Err(refusal) => {
                    response.fail(id, refusal.clone());
                    continue;
                }
            };
            let log = match topic.find_target(partition_of(id.1)) {
                Ok(target) => target.log,
                Err(error) => {
                    response.fail(id, client.refusal(&error));
                    continue;
                }
            };
            if serves_all || gate.topology().leads(log) {
                served.push(Served { id, topic: topic.clone(), log });
                continue;
            }
            response
                .fail(id, Refusal::new(NOT_LEADER_OR_FOLLOWER, "another node leads the partition"));
            if let Some((leader, endpoint)) = current_leader(client, log) {
                response.partitions.entry(id).or_default().current_leader = leader;
                if !response.endpoints.contains(&endpoint) {
                    response.endpoints.push(endpoint);
                }
            }
        }
    }
    served
}

/// Waits for the quota and for records, and leases them.
async fn lease(
    client: &Client,
    queue: &Authorized<to::UseGroup>,
    session: &Session,
    served: &[Served],
    max_records: i32,
    wait_ms: i32,
) -> Result<Vec<Delivery>, Error> {
    let wait = Duration::from_millis(wait_ms.unsigned_abs().into());
    if served.is_empty() || session.state().held.len() >= ENTRIES_MAX {
        sleep(wait).await;
        return Ok(Vec::new());
    }
    let partitions = served.iter().map(|partition| (&partition.topic, partition.log)).collect();
    let request = ReceiveRequest {
        max_records: max_records.unsigned_abs().min(RECORDS_MAX),
        lease_ms: queue::lease_ms(client, &session.group),
        wait_ms: Some(wait_ms.unsigned_abs()),
        ..Default::default()
    };
    let call = || call_to_leaders(wait_ms);
    queue.receive(&session.receiving, partitions, request, wait.max(PAUSE), call).await
}

/// Notes leased records in their session, and puts them into the response. They are all from one
/// partition.
async fn deliver(
    client: &Client,
    session: &Session,
    served: &[Served],
    deliveries: Vec<Delivery>,
    response: &mut Response,
) -> Result<(), Error> {
    let Some(first) = deliveries.first() else { return Ok(()) };
    let source = served
        .iter()
        .find(|one| one.topic.name() == first.topic && partition_of(one.id.1) == first.partition)
        .ok_or(Error::Unexpected("a record is from another partition"))?;
    let receipts =
        deliveries.iter().map(|delivery| (delivery.offset as i64, delivery.receipt.clone()));
    let receipts: Vec<_> = receipts.collect();
    if session.receiving.ending.is_cancelled() {
        // The session has ended during the wait, so the records go back to the queue at once.
        let decided = [(source.id, Ok([(Decision::Undelivered, receipts)].into()))];
        settle_all(client, session, decided.into()).await;
        return Ok(());
    }
    let lease_end = Instant::now() + Duration::from_millis(queue::lease_ms(client, &session.group));
    {
        let mut state = session.state();
        state.held.extend(
            receipts
                .into_iter()
                .map(|(offset, receipt)| ((source.id, offset), Held { receipt, lease_end })),
        );
        state.count_memory();
    }
    let runs = deliveries.chunk_by(|a, b| a.offset + 1 == b.offset && a.attempt == b.attempt);
    let acquired_records = runs.map(|run| AcquiredRecords {
        first_offset: run[0].offset as i64,
        last_offset: run[run.len() - 1].offset as i64,
        delivery_count: i16::try_from(run[0].attempt).unwrap_or(i16::MAX),
    });
    let acquired_records = acquired_records.collect();

    let gate = &client.server.gate;
    let format = configs::RecordSettings::of(&source.topic.state(), source.id.0).format(0, true);
    let leader_epoch = gate.topology().leader_of(source.log).map_or(0, |leader| leader.term);
    let bytes = deliveries.iter().map(Delivery::encoded_len).sum();
    let mut records = gate
        .compute(bytes, move |scratch| encode(deliveries, leader_epoch, format, scratch))
        .await?;
    let mut space = gate.read_buffer().reserve(records.len()).await;
    space.split(records.len()).hold([&mut records], client.account.disconnect());
    response.partitions.insert(
        source.id,
        ShareFetchedPartition { records, acquired_records, ..Default::default() },
    );
    Ok(())
}

/// Encodes records as batches of Kafka, which have consecutive offsets.
fn encode(
    mut deliveries: Vec<Delivery>,
    leader_epoch: u64,
    format: Format,
    scratch: &mut Scratch,
) -> Result<Bytes, Error> {
    let mut encoded = BytesMut::new();
    for run in deliveries
        .chunk_by_mut(|a, b| a.offset + 1 == b.offset && a.append_time_ms == b.append_time_ms)
    {
        let place = Place {
            base_offset: run[0].offset,
            leader_epoch,
            append_time_ms: run[0].append_time_ms,
        };
        let records =
            run.iter_mut().map(|delivery| delivery.record.take().unwrap_or_default()).collect();
        let batch = RecordBatch { records, ..RecordBatch::default() }.encode_to_vec();
        let batch = verify_stored(&batch, None, run.len() as u32, scratch)
            .map_err(|_| Error::Unexpected("a record is invalid"))?;
        let mut next = place.base_offset;
        while next < place.base_offset + run.len() as u64 {
            next = to_kafka(&batch, place, format, next, usize::MAX, &mut encoded);
        }
    }
    Ok(encoded.freeze())
}

impl Response {
    fn fail(&mut self, id: PartitionId, refusal: Refusal) {
        let partition = self.partitions.entry(id).or_default();
        partition.error_code = refusal.code;
        partition.error_message = Some(refusal.text);
    }
}
