//! One connection of a Kafka client.
//!
//! ```text
//! request:  i32 length   i16 key   i16 version   i32 number   text client id   tags   content
//! response: i32 length   i32 number   tags   content
//! ```
//!
//! Each request has two steps. The first one decodes it and submits its batches; then the next
//! request is read. The second one waits for the result. So several produce requests run at the
//! same time, and responses have the order of the requests.
//!
//! # Invariants
//! * Batches are submitted in request order, so that records are not reordered.
//! * Results are awaited one at a time. Otherwise, an earlier batch that is still in flight could
//!   be rejected as too old and lost.

use std::fmt::Display;
use std::io::{self, Cursor};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, BytesMut};
use futures_util::future::{BoxFuture, FutureExt as _};
use quipu_api::counters::KafkaClient;
use quipu_api::gate::Gate;
use quipu_api::limits::calls::Holder;
use quipu_api::limits::quota::Throttle;
use quipu_engine::wait;
use quipu_protocol::proto;
use quipu_protocol::proto::stream::Share;
use quipu_protocol::tls::Stream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::client::{Client, Greeting};
use super::codec::{Bytes, Malformed, Reader, Value, Writer};
use super::error::{NONE, UNSUPPORTED_VERSION};
use super::login::Admission;
use super::messages::apis::{self, Api, ApiVersionsRequest, SaslAuthenticateRequest};
use super::metadata::Brokers;
use super::receive::receive;
use super::{
    Server, acls, configs, forward, gather, group, logs, metadata, offsets, produce, reassign,
    replicas, share, stall, topics, transactions, users,
};

/// Maximum size of a produce request, as in Kafka.
const PRODUCE_BYTES_MAX: usize = 100 << 20;
/// Maximum size of any other request.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// Maximum size of a request before the login.
const LOGIN_BYTES_MAX: usize = 64 << 10;
/// Limits of the unanswered requests of a connection. At a limit, no more are read.
const UNANSWERED_MAX: usize = 100;
const UNANSWERED_BYTES_MAX: usize = 32 << 20;
/// The elements of a produce request with an empty batch: its topic and its partition.
const ELEMENTS_WITHOUT_BATCH: usize = 2;
/// Minimum size of an element in other produce requests: both elements have a batch, whose header
/// has 61 bytes.
const ELEMENT_BYTES_MIN: usize = 30;
/// The memory that an element of an array needs while its request is served, with its part of the
/// response.
const ELEMENT_MEMORY_BYTES: usize = 200;
/// The configuration of clients that do not log in, or not with a token.
const LOGIN_ADVICE: &str = "they need a token: set security.protocol=SASL_SSL, and sasl.mechanism \
                            to PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER";
/// Time in which a client must log in.
const LOGIN_MAX: Duration = Duration::from_secs(30);
/// Time after which a connection without requests is closed.
const IDLE_MAX: Duration = Duration::from_secs(10 * 60);
/// Time in which the client must read more bytes of a response.
const STALL_MAX: Duration = Duration::from_secs(30);

/// A response, in parts. `None` if the client does not want one.
pub(super) type Response = Option<Vec<Bytes>>;

/// The result of a request. Fails if the only possible answer is to close the connection.
pub(super) type Answering = BoxFuture<'static, io::Result<Response>>;

/// A request whose result is awaited.
struct Unanswered {
    response: Answering,
    /// The user or IP address whose call limit applies.
    holder: Holder,
    throttle: Throttle,
    /// Counts the request for [`UNANSWERED_BYTES_MAX`].
    _permit: OwnedSemaphorePermit,
    /// Counts the memory of the request, and then that of the response.
    share: Share,
}

/// The header of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Head {
    pub(super) api: Api,
    pub(super) version: i16,
    /// Kafka's correlation id, which the response repeats.
    pub(super) number: i32,
}

/// The state of a connection.
struct Connection {
    server: Server,
    admission: Admission,
    /// The name of the client's software, once it has said it.
    software: Option<KafkaClient>,
    /// The account for the memory of requests and responses.
    account: proto::stream::Client,
    /// Counts the unanswered EndTxn and TxnOffsetCommit requests: each of them holds a clone.
    deciding: Arc<()>,
    watch: stall::Watch,
}

/// Serves a connection until it ends.
pub(super) async fn serve(
    server: &Server,
    stream: Stream,
    received: Vec<u8>,
    advertised: Option<Arc<str>>,
    account: proto::stream::Client,
    stops: watch::Receiver<bool>,
) {
    let disconnect = account.disconnect().clone();
    let admission = Admission::new(server, &stream, advertised, disconnect.clone());
    let logged_out = admission.logged_out();
    let not_primary = server.gate.until_not_primary();
    let connection = Connection {
        server: server.clone(),
        admission,
        software: None,
        account,
        deciding: Arc::default(),
        watch: stall::Watch::default(),
    };
    let (input, output) = tokio::io::split(stream);
    let input = AsyncReadExt::chain(Cursor::new(received), input);
    let (unanswered, queue) = mpsc::channel(UNANSWERED_MAX);
    let stopping = async move {
        // A dropped sender stops the server as well.
        wait::for_value(stops, |stops| *stops).await;
    };
    let served = async {
        let write = write(&server.gate, queue, output);
        tokio::try_join!(connection.read(input, unanswered, stopping), write)
    };
    tokio::select! {
        ended = served => if let Err(error) = ended {
            // The client sees the end of its connection. Any client can cause this line at any
            // rate.
            tracing::debug!(%error, "closing the connection of a Kafka client");
        },
        error = logged_out => tracing::debug!(%error, "closing the connection of a Kafka client"),
        // The client connects again, and a load balancer or its list of servers finds the primary.
        error = not_primary => tracing::debug!(%error, "closing the connection of a Kafka client"),
        () = disconnect.cancelled() => {}
    }
}

impl Connection {
    /// Reads requests, and starts each of them. Ends without an error when the server stops, or to
    /// wake a stalled client.
    async fn read(
        mut self,
        mut input: impl AsyncRead + Unpin,
        unanswered: mpsc::Sender<Unanswered>,
        stopping: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let free_bytes = Arc::new(Semaphore::new(UNANSWERED_BYTES_MAX));
        let mut stopping = std::pin::pin!(stopping);
        let login_end = Instant::now() + LOGIN_MAX;
        self.admission
            .try_certificate()
            .await
            .map_err(|error| self.close(Api::SaslAuthenticate, error))?;
        let mut previous_len = 0;
        loop {
            let needs_login = self.admission.needs_login();
            if !needs_login {
                self.account.set_known();
            }
            let end = if needs_login { login_end } else { Instant::now() + IDLE_MAX };
            let len = tokio::select! {
                len = timeout_at(end, input.read_u32()) => len?? as usize,
                () = &mut stopping => return Ok(()),
                () = self.watch.stalled() => return Ok(()),
            };
            let len_max = if needs_login { LOGIN_BYTES_MAX } else { PRODUCE_BYTES_MAX };
            if len > len_max {
                return Err(invalid("a request is too large"));
            }
            let mut share = self.account.share();
            if share.is_crowded() {
                // All earlier requests are answered first.
                let all = free_bytes.acquire_many(UNANSWERED_BYTES_MAX as u32).await;
                drop(all.map_err(io::Error::other)?);
            }
            let permit = free_bytes
                .clone()
                .acquire_many_owned(len.min(UNANSWERED_BYTES_MAX) as u32)
                .await
                .map_err(io::Error::other)?;
            let check = |start: &[u8]| check_start(len, start);
            let request = receive(&mut input, len, previous_len, &mut share, check).await?;
            previous_len = len;
            // Only a fetch waits for the user's limit of calls. The members of a group wait for
            // each other, so with that limit, they could not all join.
            let is_fetch = [Api::Fetch, Api::ShareFetch]
                .iter()
                .any(|api| request.starts_with(&[0, *api as u8]));
            let response = self.start(request).await?;
            let (holder, throttle) = self.admission.limits();
            let throttle = if is_fetch { throttle } else { Throttle::default() };
            let started = Unanswered { response, holder, throttle, _permit: permit, share };
            if unanswered.send(started).await.is_err() {
                return Ok(());
            }
        }
    }

    /// Starts a request. The returned future waits for its result.
    async fn start(&mut self, request: Bytes) -> io::Result<Answering> {
        if self.admission.expects_bare_message() {
            let reply = self.admission.log_in_bare(&request).await;
            let reply = reply.inspect_err(|error| self.report(Api::SaslAuthenticate, error))?;
            let length = Bytes::copy_from_slice(&(reply.len() as u32).to_be_bytes());
            return Ok(Box::pin(async { Ok(Some(vec![length, reply])) }));
        }
        let mut header = request.clone();
        let (key, version, number) = numbers(&mut header)?;
        let api = Api::of(key).ok_or_else(|| self.unknown(&header, key, version))?;
        let head = Head { api, version, number };
        if !api.is_served(version) {
            // The client asks again with a version of the list. The list has the format of
            // version 0.
            return match api {
                Api::ApiVersions => {
                    let head = Head { version: 0, ..head };
                    Ok(head.respond(async { apis::list(UNSUPPORTED_VERSION) }))
                }
                _ => Err(self.unknown(&header, key, version)),
            };
        }
        let (client_id, mut content) = head.split(header).map_err(malformed)?;
        self.admission.entry.note_request("kafka", &client_id);
        match api {
            Api::ApiVersions => self.greet(head, content).map_err(malformed),
            Api::SaslHandshake => {
                let request = Value::read(&mut content).map_err(malformed)?;
                let response = self.admission.choose(&request, version);
                if response.error_code != NONE {
                    self.report(api, &LOGIN_ADVICE);
                }
                Ok(head.respond(async { response }))
            }
            Api::SaslAuthenticate => {
                let SaslAuthenticateRequest { auth_bytes } =
                    Value::read(&mut content).map_err(malformed)?;
                let response = self.admission.log_in(&auth_bytes).await;
                let response = response.map_err(|error| self.close(api, error))?;
                if let Some(refusal) = &response.error_message {
                    self.report(api, refusal);
                }
                Ok(head.respond(async { response }))
            }
            _ => self.start_admitted(head, request, client_id, content).await,
        }
    }

    /// Starts a request that needs a login.
    async fn start_admitted(
        &mut self,
        head: Head,
        request: Bytes,
        client_id: String,
        content: Reader,
    ) -> io::Result<Answering> {
        let api = head.api;
        let admitted = self.admission.admit(head, &self.server, &self.account);
        let mut admitted = match admitted.await {
            Ok(admitted) => admitted,
            Err(error) => return self.refuse(head, content, &error),
        };
        if api == Api::Fetch && admitted.sees_one_broker() && self.server.gate.is_cut_off() {
            // After any response, the client would ask its only broker again, without a message.
            return Err(io::Error::other("this node is cut off from the other nodes"));
        }
        if api.is_change() {
            admitted
                .caller
                .throttle()
                .change(request.len(), Duration::MAX)
                .await
                .map_err(io::Error::other)?;
        }
        let mut deciding = None;
        if matches!(api, Api::EndTxn | Api::TxnOffsetCommit) {
            deciding = Some(self.deciding.clone());
            // The connection and this request hold two references. Earlier requests hold the rest.
            if Arc::strong_count(&self.deciding) > 2 {
                // The client has not waited for the earlier response, so this request must not
                // count as a repetition: see `late`. A new connection id has no binding.
                admitted.connection = self.server.bindings.next_connection();
            }
        }
        let is_forwarded = if api == Api::ListGroups || api.is_for_session() {
            // A client sends these requests to each broker that it sees.
            admitted.sees_one_broker()
        } else {
            api.is_for_coordinator() && admitted.needs_forwarding()
        };
        let watched = self.watch.on_request(&admitted, &content);
        let mut answering = if is_forwarded {
            let client = admitted.clone();
            let here = dispatch(head, admitted, client_id, content).await.map_err(malformed)?;
            forward::to_coordinator(client, request, here)
        } else {
            drop(request);
            dispatch(head, admitted, client_id, content).await.map_err(malformed)?
        };
        if let Some(watched) = watched {
            answering = answering.inspect(|_| drop(watched)).boxed();
        }
        Ok(match deciding {
            Some(deciding) => answering.inspect(|_| drop(deciding)).boxed(),
            None => answering,
        })
    }

    /// Answers the first request, and counts the client under the name that it has given itself.
    fn greet(&mut self, head: Head, mut content: Reader) -> Result<Answering, Malformed> {
        let ApiVersionsRequest { client_software_name, client_software_version } =
            Value::read(&mut content)?;
        let greeting = Greeting::new(head.version, &client_software_name, &client_software_version);
        self.admission.greeting = Some(greeting);
        if self.software.is_none() && !client_software_name.is_empty() {
            let counters = self.server.gate.counters();
            self.software =
                Some(KafkaClient::count(counters, client_software_name, client_software_version));
        }
        Ok(head.respond(async { apis::list(NONE) }))
    }

    /// Reports a request that the server does not know. `rest` begins with the client id.
    fn unknown(&self, rest: &Bytes, key: i16, version: i16) -> io::Error {
        if let Some(count) = self.server.log.count() {
            let client = Option::<String>::read(&mut Reader::new(rest.clone(), 0, false))
                .ok()
                .flatten()
                .unwrap_or_default();
            tracing::warn!(
                client,
                key,
                version,
                count,
                "closing connections of Kafka clients: unknown request"
            );
        }
        invalid("the request is unknown")
    }

    /// Refuses a request of a client without a valid token.
    ///
    /// Only a Metadata response has a place for an error at which all clients stop trying. For
    /// other requests, this returns an error, which closes the connection.
    fn refuse(
        &self,
        head: Head,
        mut content: Reader,
        error: &quipu_api::Error,
    ) -> io::Result<Answering> {
        if self.admission.needs_login() {
            self.report(head.api, &LOGIN_ADVICE);
        } else {
            self.report(head.api, error);
        }
        let is_final = matches!(error, quipu_api::Error::Access(_) | quipu_api::Error::TlsRequired);
        if head.api == Api::Metadata && is_final && self.admission.needs_login() {
            let request = Value::read(&mut content).map_err(malformed)?;
            let brokers = Brokers::of(&self.server.gate, self.admission.advertised.as_deref());
            if let Some(response) =
                metadata::refuse(&self.server.gate, &brokers, request, head.version)
            {
                return Ok(head.respond(async { response }));
            }
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, error.to_string()))
    }

    /// Returns the error that closes the connection of a client which should try again later.
    fn close(&self, api: Api, error: quipu_api::Error) -> io::Error {
        self.report(api, &error);
        io::Error::other(error)
    }

    /// Notes in the log why a client is refused.
    fn report(&self, api: Api, cause: &dyn Display) {
        if let Some(count) = self.server.log.count() {
            let request = api.name();
            let address = self.admission.address;
            tracing::warn!(%address, request, count, "refusing Kafka clients: {cause}");
        }
    }
}

/// Reads the numbers at the beginning of a request: its kind, its version, and the one that its
/// response repeats.
pub(super) fn numbers(request: &mut Bytes) -> io::Result<(i16, i16, i32)> {
    let key = request.try_get_i16()?;
    let version = request.try_get_i16()?;
    Ok((key, version, request.try_get_i32()?))
}

/// Calls the function that serves a request.
pub(super) async fn dispatch(
    head: Head,
    client: Client,
    client_id: String,
    content: Reader,
) -> Result<Answering, Malformed> {
    Ok(match head.api {
        Api::Produce => produce(head, client, content).await?,
        Api::Fetch => answer(head, client, content, async move |client, request| {
            gather::fetch(client, request, head).await
        }),
        Api::ListOffsets => answer(head, client, content, offsets::list),
        Api::OffsetForLeaderEpoch => {
            answer(head, client, content, offsets::offset_for_leader_epoch)
        }
        Api::Metadata => answer(head, client, content, async move |client, request| {
            metadata::describe(client, request, head.version).await
        }),
        Api::DescribeCluster => answer(head, client, content, metadata::describe_cluster),
        Api::OffsetCommit => answer(head, client, content, group::commit),
        Api::OffsetFetch => answer(head, client, content, group::fetch),
        Api::FindCoordinator => answer(head, client, content, group::find),
        Api::JoinGroup => answer(head, client, content, async move |client, request| {
            group::join(client, request, client_id).await
        }),
        Api::Heartbeat => answer(head, client, content, group::heartbeat),
        Api::LeaveGroup => answer(head, client, content, group::leave),
        Api::SyncGroup => answer(head, client, content, group::sync),
        Api::DescribeGroups => answer(head, client, content, group::describe),
        Api::ListGroups => answer(head, client, content, group::list),
        Api::DeleteGroups => answer(head, client, content, group::delete),
        Api::CreateTopics => answer(head, client, content, topics::create),
        Api::DeleteTopics => answer(head, client, content, topics::delete),
        Api::InitProducerId => answer(head, client, content, produce::init_producer),
        Api::CreatePartitions => answer(head, client, content, topics::add_partitions),
        Api::DescribeAcls => answer(head, client, content, acls::describe),
        Api::CreateAcls => answer(head, client, content, acls::create),
        Api::DeleteAcls => answer(head, client, content, acls::delete),
        Api::DescribeConfigs => answer(head, client, content, configs::describe),
        Api::AlterConfigs => answer(head, client, content, configs::replace),
        Api::IncrementalAlterConfigs => answer(head, client, content, configs::alter),
        Api::DeleteRecords => answer(head, client, content, logs::delete_records),
        Api::DescribeLogDirs => answer(head, client, content, async move |client, request| {
            logs::describe_dirs(client, request, head).await
        }),
        Api::ConsumerGroupHeartbeat => {
            answer(head, client, content, async move |client, request| {
                group::heartbeat_of_consumer(client, request, client_id).await
            })
        }
        Api::OffsetDelete => answer(head, client, content, group::delete_offsets),
        Api::AddPartitionsToTxn => answer(head, client, content, transactions::add_partitions),
        Api::AddOffsetsToTxn => answer(head, client, content, transactions::add_offsets),
        Api::TxnOffsetCommit => answer(head, client, content, transactions::commit_offsets),
        Api::EndTxn => answer(head, client, content, transactions::end),
        Api::ListTransactions => answer(head, client, content, transactions::list),
        Api::DescribeTransactions => answer(head, client, content, transactions::describe),
        Api::ConsumerGroupDescribe => answer(head, client, content, group::describe_consumers),
        Api::DescribeTopicPartitions => answer(head, client, content, metadata::describe_page),
        Api::DescribeProducers => answer(head, client, content, async move |client, request| {
            replicas::describe_producers(client, request, head).await
        }),
        Api::DescribeQuorum => answer(head, client, content, async move |client, request| {
            replicas::describe_quorum(client, request, head).await
        }),
        Api::ListPartitionReassignments => answer(head, client, content, replicas::list_moves),
        Api::DescribeClientQuotas => answer(head, client, content, users::describe_quotas),
        Api::DescribeUserScramCredentials => answer(head, client, content, users::describe_scram),
        Api::AlterClientQuotas => answer(head, client, content, users::alter_quotas),
        Api::AlterUserScramCredentials => answer(head, client, content, users::alter_scram),
        Api::ElectLeaders => answer(head, client, content, reassign::elect_leaders),
        Api::AlterPartitionReassignments => {
            answer(head, client, content, reassign::move_partitions)
        }
        Api::ShareGroupHeartbeat => answer(head, client, content, async move |client, request| {
            share::heartbeat(client, request, client_id).await
        }),
        Api::ShareGroupDescribe => answer(head, client, content, share::describe),
        Api::ShareFetch => answer(head, client, content, share::fetch),
        Api::ShareAcknowledge => answer(head, client, content, share::acknowledge),
        Api::DescribeShareGroupOffsets => answer(head, client, content, share::describe_offsets),
        Api::AlterShareGroupOffsets => answer(head, client, content, share::alter_offsets),
        Api::DeleteShareGroupOffsets => answer(head, client, content, share::delete_offsets),
        Api::ApiVersions | Api::SaslHandshake | Api::SaslAuthenticate => {
            unreachable!("these requests need no login")
        }
    })
}

/// Returns a future that decodes a request, serves it, and counts it in the metrics.
///
/// A decoded request can need much more memory than its bytes. So the future decodes the request
/// only when it is polled, after all earlier requests of the connection are answered.
fn answer<
    Q: Value + Send,
    R: Value + Send + Sync + 'static,
    F: Future<Output = R> + Send + 'static,
>(
    head: Head,
    client: Client,
    mut content: Reader,
    serve: impl FnOnce(Client, Q) -> F + Send + 'static,
) -> Answering {
    let counters = client.server.gate.counters().clone();
    Box::pin(async move {
        let request = Q::read(&mut content).map_err(malformed)?;
        let mut elements = client.account.share();
        elements.set_roughly(content.elements_read() * ELEMENT_MEMORY_BYTES);
        let started = Instant::now();
        let response = serve(client, request).await;
        counters.count_kafka(head.api.name(), started.elapsed());
        Ok(Some(head.encode(&response)))
    })
}

/// Submits the batches of a request before the next request is read.
async fn produce(head: Head, client: Client, mut content: Reader) -> Result<Answering, Malformed> {
    // Many of these requests can wait for their results. So their memory must follow that of their
    // batches.
    content.limit_elements(ELEMENTS_WITHOUT_BATCH + content.len() / ELEMENT_BYTES_MIN);
    let bytes = content.len();
    let request = Value::read(&mut content)?;
    let submitted = produce::submit(&client, request, bytes).await;
    let started = Instant::now();
    Ok(Box::pin(async move {
        let response = submitted.outcome(&client).await?;
        client.server.gate.counters().count_kafka(head.api.name(), started.elapsed());
        Ok(response.map(|response| head.encode(&response)))
    }))
}

impl Head {
    /// Splits the rest of a request into the id that the client has given itself, and the content.
    pub(super) fn split(self, rest: Bytes) -> Result<(String, Reader), Malformed> {
        // The client id has the encoding of the first version in all versions.
        let mut client_id = Reader::new(rest, self.version, false);
        let client = Option::<String>::read(&mut client_id)?;
        let is_flexible = self.api.is_flexible(self.version);
        let mut content = Reader::new(client_id.rest(), self.version, is_flexible);
        content.skip_tags()?;
        Ok((client.unwrap_or_default(), content))
    }

    fn respond<R: Value + Send + Sync + 'static>(
        self,
        response: impl Future<Output = R> + Send + 'static,
    ) -> Answering {
        Box::pin(async move { Ok(Some(self.encode(&response.await))) })
    }

    /// Encodes a response with its header.
    fn encode(self, response: &impl Value) -> Vec<Bytes> {
        let is_flexible = self.api.is_flexible(self.version);
        let mut content = Writer::new(self.version, is_flexible);
        response.write(&mut content);
        let mut parts = content.finish();
        // Clients read this response before they know the versions of the server.
        let has_tags = is_flexible && self.api != Api::ApiVersions;
        let len = 4 + usize::from(has_tags) + parts.iter().map(Bytes::len).sum::<usize>();
        let mut first = BytesMut::with_capacity(9 + parts[0].len());
        first.put_u32(len as u32);
        first.put_i32(self.number);
        first.put_bytes(0, has_tags.into());
        first.put_slice(&parts[0]);
        parts[0] = first.freeze();
        parts
    }
}

/// Checks the first bytes of a request: only produce requests can be very large.
fn check_start(len: usize, start: &[u8]) -> io::Result<()> {
    if len > REQUEST_BYTES_MAX && !start.starts_with(&[0, Api::Produce as u8]) {
        Err(invalid("a request is too large"))
    } else {
        Ok(())
    }
}

/// Sends the responses in the order of the requests.
///
/// A connection counts as one call while it waits for a result. So clients that do not read their
/// responses cannot use up the calls of a node.
async fn write(
    gate: &Gate,
    mut queue: mpsc::Receiver<Unanswered>,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    while let Some(Unanswered { response, holder, throttle, _permit, mut share }) =
        queue.recv().await
    {
        let slot = throttle.begin_call(IDLE_MAX).await.map_err(io::Error::other)?;
        let call = gate.wait_for_permit(&holder).await;
        let response = response.await?;
        drop((call, slot));
        // The other parts are records, which the read buffer counts.
        share.set_roughly(response.as_ref().and_then(|parts| parts.first()).map_or(0, Bytes::len));
        for part in response.into_iter().flatten() {
            let mut rest = &part[..];
            while !rest.is_empty() {
                let written = timeout(STALL_MAX, output.write(rest)).await??;
                if written == 0 {
                    return Err(io::ErrorKind::WriteZero.into());
                }
                rest.advance(written);
            }
        }
        timeout(STALL_MAX, output.flush()).await??;
    }
    timeout(STALL_MAX, output.shutdown()).await?
}

fn invalid(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

fn malformed(error: Malformed) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
