//! Requests that another node serves, because their clients [need
//! forwarding](Client::needs_forwarding).
//!
//! That node checks the user again, so it needs no other rules than for its own clients. Batches
//! take another way: see [`quipu_api::write::submit`].

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, BytesMut};
use futures_util::future::BoxFuture;
use quipu_api::Error;
use quipu_api::access::{Credential, Principal};
use quipu_api::error::AccessError;
use quipu_api::gate::Origin;
use quipu_api::peer::{Backoff, CallSource, RequestContext};
use quipu_api::write::submit::LEADER_WAIT_MAX;
use quipu_protocol::proto::error::Effect;
use quipu_protocol::proto::internal::{ServeKafkaRequest, ServeKafkaResponse};
use quipu_protocol::proto::stream;
use quipu_protocol::types::NodeId;
use tokio::time::Instant;

use super::client::Client;
use super::codec::{Bytes, Malformed, Reader, Value, Writer};
use super::connection::{Answering, Head, dispatch, numbers};
use super::messages::apis::Api;
use super::{Server, transactions};

/// Time limit for an answer of the coordinator. Members wait for the others of their group, usually
/// up to five minutes.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Forwards a request to the coordinator of all groups, and returns its response.
///
/// `here` serves the request on this node. It runs if this node is the coordinator, or if the
/// coordinator is unknown or does not answer, and no election ends within a few seconds. In that
/// case, its response tells the client to look for the coordinator again.
pub(super) fn to_coordinator(client: Client, request: Bytes, here: Answering) -> Answering {
    Box::pin(async move {
        let node = client.server.gate.topology();
        let give_up_at = Instant::now() + LEADER_WAIT_MAX;
        let mut pauses = Backoff::default();
        loop {
            match node.metadata_leader() {
                Some(coordinator) if coordinator == node.id() => break,
                Some(coordinator) => {
                    match client.forward(coordinator, request.clone(), COORDINATOR_TIMEOUT).await {
                        Ok(response) => return Ok(Some(vec![response])),
                        Err(error) if error.effect() == Effect::NotApplied => {}
                        Err(error) => {
                            // The response of this node makes the client try again.
                            tracing::debug!(%error, "the coordinator does not answer");
                            break;
                        }
                    }
                }
                None => {}
            }
            // After an error, kafka-go joins as a new member, and waits until its old one expires.
            if !pauses.wait(give_up_at).await {
                break;
            }
        }
        here.await
    })
}

/// Asks the coordinator for [`transactions::has_offsets`]. Returns false if it does not answer.
pub(super) async fn has_offsets(client: &Client, node: NodeId, transactional_id: String) -> bool {
    let request = ServeKafkaRequest { transactional_id, ..client.envelope() };
    let call = RequestContext::with_default_timeout(CallSource::INTERNAL);
    client.caller.forward(node, request, call).await.is_ok_and(|response| response.has_offsets)
}

impl Client {
    /// Returns a message to another node that describes this client, and has no request yet.
    fn envelope(&self) -> ServeKafkaRequest {
        ServeKafkaRequest {
            address: self.address.to_string(),
            connection: Some(self.connection),
            library: self.library.into(),
            ..Default::default()
        }
    }

    /// Sends a request to another node, and returns its response.
    async fn forward(
        &self,
        node: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Error> {
        let request = ServeKafkaRequest { request, ..self.envelope() };
        let deadline = Instant::now() + timeout;
        let call = RequestContext {
            deadline,
            ..RequestContext::with_default_timeout(CallSource::INTERNAL)
        };
        Ok(self.caller.forward(node, request, call).await?.response)
    }

    /// Sends a part of a request to another node. `head` is the header of the whole request.
    pub(super) async fn ask<R: Value>(
        &self,
        node: NodeId,
        head: Head,
        part: &impl Value,
        timeout: Duration,
    ) -> Result<R, Error> {
        let response = self.forward(node, head.request(part), timeout).await?;
        let read = head.read_response(response);
        read.map_err(|_| Error::Unexpected("another node has sent a malformed response"))
    }
}

impl Head {
    /// Encodes a request with its header.
    fn request(self, request: &impl Value) -> Bytes {
        let Self { api, version, number } = self;
        let is_flexible = api.is_flexible(version);
        let mut content = Writer::new(version, is_flexible);
        request.write(&mut content);
        let mut header = BytesMut::new();
        header.put_i16(api as i16);
        header.put_i16(version);
        header.put_i32(number);
        // No client id.
        header.put_i16(-1);
        header.put_bytes(0, is_flexible.into());
        let parts = content.finish();
        [&[header.freeze()], parts.as_slice()].concat().concat().into()
    }

    fn read_response<R: Value>(self, mut response: Bytes) -> Result<R, Malformed> {
        let _length = response.try_get_i32().map_err(|_| Malformed)?;
        let _number = response.try_get_i32().map_err(|_| Malformed)?;
        let mut content = Reader::new(response, self.version, self.api.is_flexible(self.version));
        content.skip_tags()?;
        R::read(&mut content)
    }
}

impl Server {
    /// Serves the request of a client of another node.
    ///
    /// # Errors
    /// The request is malformed, or the token of the client is no longer valid.
    pub fn serve_forwarded(
        &self,
        request: ServeKafkaRequest,
    ) -> BoxFuture<'static, Result<ServeKafkaResponse, Error>> {
        Box::pin(self.clone().answer_forwarded(request))
    }

    async fn answer_forwarded(
        self,
        mut forwarded: ServeKafkaRequest,
    ) -> Result<ServeKafkaResponse, Error> {
        if !forwarded.transactional_id.is_empty() {
            let client = self.admit_forwarded(&forwarded, Api::AddOffsetsToTxn, 0).await?;
            let has_offsets = transactions::has_offsets(&client, &forwarded.transactional_id).await;
            return Ok(ServeKafkaResponse { has_offsets, ..Default::default() });
        }
        let mut request = std::mem::take(&mut forwarded.request);
        let (key, version, number) = numbers(&mut request).map_err(|_| malformed())?;
        let api = Api::of(key).ok_or_else(malformed)?;
        if !api.is_served(version) {
            return Err(malformed());
        }
        if !api.needs_login() {
            // The connection itself serves these requests. `dispatch` would panic.
            return Err(malformed());
        }
        let head = Head { api, version, number };
        let (client_id, content) = head.split(request).map_err(|_| malformed())?;

        let client = self.admit_forwarded(&forwarded, api, version).await?;
        let disconnect = client.account.disconnect().clone();
        let answering =
            dispatch(head, client, client_id, content).await.map_err(|_| malformed())?;
        let response = tokio::select! {
            response = answering => response.map_err(|_| malformed())?,
            () = disconnect.cancelled() => {
                let text = "the token is no longer valid, \
                            or the node needs the memory of the response";
                return Err(AccessError::InvalidToken(text.to_owned()).into());
            }
        };
        let response = response.unwrap_or_default().concat().into();
        Ok(ServeKafkaResponse { response, ..Default::default() })
    }

    /// Checks the user of a forwarded request, and returns its client.
    async fn admit_forwarded(
        self,
        forwarded: &ServeKafkaRequest,
        api: Api,
        version: i16,
    ) -> Result<Client, Error> {
        let user = Principal::forwarded(forwarded).map(Credential::Principal);
        let address =
            forwarded.address.parse().map_err(|_| Error::field("address", "an IP address"))?;
        let account = stream::Client::default();
        let origin = Origin::Kafka { connection: account.disconnect().clone(), is_forwarded: true };
        let caller = self.gate.admit(origin, api.name(), address, Ok(user)).await?;
        Ok(Client {
            server: self,
            api,
            version,
            advertised: None,
            greeting: None,
            library: forwarded.library(),
            account,
            failed_batches: Default::default(),
            leaders: Default::default(),
            address,
            connection: forwarded.connection.ok_or_else(malformed)?,
            admitted_since: Instant::now(),
            is_forwarded: true,
            caller,
        })
    }
}

fn malformed() -> Error {
    Error::field("request", "a request that Kafka clients send")
}
