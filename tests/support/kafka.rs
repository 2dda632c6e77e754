//! A client of Kafka's protocol. It does what a test says, and retries only where a test asks for
//! it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quipu::batch::kafka::{Format, Place, to_kafka};
use quipu::batch::{BatchBuilder, Codec, Limits, Record, Scratch, verify};
use quipu::kafka::codec::{Reader, Value, Writer};
use quipu::kafka::messages::apis::{
    Api, ApiVersionsRequest, ApiVersionsResponse, SaslAuthenticateRequest,
    SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use quipu::kafka::messages::records::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, MetadataRequest, MetadataRequestTopic,
    MetadataResponse, PartitionData, PartitionProduceData, ProduceRequest, TopicProduceData,
};
use quipu::tls::TlsConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::tls::{self, Stream};
use crate::wait_for;

/// Time limit for a response.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The codes with which a server asks to try again: it elects a leader, or is busy.
pub const RETRIABLE: [i16; 8] = [5, 6, 7, 14, 15, 16, 19, 51];
const NOT_COORDINATOR: i16 = 16;

/// Repeats a request until its error code is final.
pub async fn settle(mut request: impl AsyncFnMut() -> i16) -> i16 {
    let code = async || Some(request().await).filter(|code| !RETRIABLE.contains(code));
    wait_for("a final response", code).await
}

pub struct Client {
    stream: Box<dyn Stream>,
    number: i32,
    /// The length of the next message, if it was received already.
    length: Option<u32>,
    /// The last response, as it was received.
    pub last_response: Bytes,
}

impl Client {
    /// Connects as a library that follows redirects, like Kafka's Java client.
    pub async fn connect(address: SocketAddr) -> io::Result<Self> {
        let mut client = Self::connect_unnamed(address).await?;
        let request = ApiVersionsRequest {
            client_software_name: "apache-kafka-java".to_owned(),
            client_software_version: "test".to_owned(),
        };
        client.call::<ApiVersionsResponse>(Api::ApiVersions, 3, &request).await?;
        Ok(client)
    }

    /// Connects without naming a library, as kafkajs does.
    pub async fn connect_unnamed(address: SocketAddr) -> io::Result<Self> {
        let stream = tls::open(address).await?;
        let mut client = Self { stream, number: 0, length: None, last_response: Bytes::new() };
        if let Some(token) = tls::required_token() {
            // A standby closes the connection.
            let request = SaslHandshakeRequest { mechanism: "PLAIN".to_owned() };
            client.call::<SaslHandshakeResponse>(Api::SaslHandshake, 1, &request).await?;
            let response = client.authenticate(token.user(), token.reveal()).await;
            assert_eq!(response.error_code, 0, "{response:?}");
        }
        Ok(client)
    }

    /// Connects with TLS. `files` are those of the cluster.
    pub async fn connect_with_tls(address: SocketAddr, files: &TlsConfig) -> Self {
        let stream = tls::connect_stream(address, files).await.unwrap();
        Self { stream: Box::new(stream), number: 0, length: None, last_response: Bytes::new() }
    }

    /// Requests a login. Returns the error code and the mechanisms.
    pub async fn choose(&mut self, mechanism: &str, version: i16) -> (i16, Vec<String>) {
        let request = SaslHandshakeRequest { mechanism: mechanism.to_owned() };
        let response: SaslHandshakeResponse =
            self.call(Api::SaslHandshake, version, &request).await.unwrap();
        (response.error_code, response.mechanisms)
    }

    /// Sends a name and a token.
    pub async fn authenticate(&mut self, name: &str, token: &str) -> SaslAuthenticateResponse {
        let auth_bytes = format!("\0{name}\0{token}").into();
        let request = SaslAuthenticateRequest { auth_bytes };
        self.call(Api::SaslAuthenticate, 2, &request).await.unwrap()
    }

    /// Logs in with the token of a user.
    pub async fn log_in(&mut self, token: &quipu::client::Token) {
        assert_eq!(self.choose("PLAIN", 1).await.0, 0);
        let response = self.authenticate(token.user(), token.reveal()).await;
        assert_eq!(response.error_code, 0, "{response:?}");
    }

    pub async fn send(&mut self, api: Api, version: i16, request: &impl Value) -> io::Result<()> {
        let message = self.encode(api, version, request);
        self.send_raw(&message).await
    }

    /// Returns the next request of this connection, without its length.
    pub fn encode(&mut self, api: Api, version: i16, request: &impl Value) -> Vec<u8> {
        self.number += 1;
        encode(api, version, self.number, request)
    }

    /// Sends a message with its length.
    pub async fn send_raw(&mut self, message: &[u8]) -> io::Result<()> {
        self.send_together(&[message]).await
    }

    /// Sends messages with their lengths, so that they arrive at once.
    pub async fn send_together(&mut self, messages: &[&[u8]]) -> io::Result<()> {
        let framed = |message: &&[u8]| [&(message.len() as u32).to_be_bytes(), *message].concat();
        self.stream.write_all(&messages.iter().map(framed).collect::<Vec<_>>().concat()).await?;
        // TLS keeps the last bytes in its buffer if the socket is full.
        self.stream.flush().await
    }

    /// Sends only the length of a message.
    pub async fn send_length(&mut self, length: u32) {
        self.stream.write_u32(length).await.unwrap();
    }

    /// Waits until the server has begun to send the next response.
    pub async fn wait_for_response(&mut self) {
        let length = timeout(TIMEOUT, self.stream.read_u32()).await.expect("the server answers");
        self.length = Some(length.unwrap());
    }

    /// Receives the next message after its length.
    pub async fn receive_raw(&mut self) -> io::Result<Bytes> {
        let received = async {
            let length = match self.length.take() {
                Some(length) => length,
                None => self.stream.read_u32().await?,
            };
            let mut message = vec![0; length as usize];
            self.stream.read_exact(&mut message).await?;
            self.last_response = message.into();
            Ok(self.last_response.clone())
        };
        timeout(TIMEOUT, received).await.expect("the server answers")
    }

    /// Receives the next response.
    pub async fn receive<R: Value>(&mut self, api: Api, version: i16) -> io::Result<R> {
        let message = self.receive_raw().await?;
        let is_flexible = api.is_flexible(version);
        let mut response = Reader::new(message.slice(4..), version, is_flexible);
        if api != Api::ApiVersions {
            response.skip_tags().unwrap();
        }
        let read = R::read(&mut response).unwrap();
        assert!(response.is_empty(), "{api:?} {version}: bytes follow the response");
        Ok(read)
    }

    pub async fn call<R: Value>(
        &mut self,
        api: Api,
        version: i16,
        request: &impl Value,
    ) -> io::Result<R> {
        self.send(api, version, request).await?;
        self.receive(api, version).await
    }

    /// Sends a request to the coordinator until its error code is final.
    pub async fn ask_coordinator<R: Value>(
        &mut self,
        api: Api,
        version: i16,
        request: &impl Value,
        code_of: impl Fn(&R) -> i16,
    ) -> i16 {
        settle(async || {
            let response: R = self.call(api, version, request).await.unwrap();
            let code = code_of(&response);
            self.follow_coordinator(code).await;
            code
        })
        .await
    }

    /// Connects to the new coordinator if an error code asks for that. Nodes with one address must
    /// forward requests, so their connections stay.
    pub async fn follow_coordinator(&mut self, code: i16) {
        if code != NOT_COORDINATOR {
            return;
        }
        let request = MetadataRequest { topics: Some(Vec::new()), ..MetadataRequest::default() };
        let found: MetadataResponse = self.call(Api::Metadata, 12, &request).await.unwrap();
        let named = found.brokers.iter().find(|broker| broker.node_id == found.controller_id);
        let Some(named) = named.filter(|_| found.brokers.len() > 1) else { return };
        let address: SocketAddr = format!("{}:{}", named.host, named.port).parse().unwrap();
        if let Ok(client) = Self::connect(address).await {
            *self = client;
        }
    }

    /// Returns true if the server closes the connection, perhaps after a response.
    pub async fn ends(&mut self) -> bool {
        timeout(TIMEOUT, self.stream.read_to_end(&mut Vec::new())).await.is_ok()
    }

    /// Returns true if the server closes the connection without another response.
    pub async fn is_closed(&mut self) -> bool {
        let read = timeout(TIMEOUT, self.stream.read(&mut [0])).await;
        matches!(read, Ok(Ok(0) | Err(_)))
    }
}

/// Returns a request with its header, without its length.
pub fn encode(api: Api, version: i16, number: i32, request: &impl Value) -> Vec<u8> {
    let is_flexible = api.is_flexible(version);
    let mut content = Writer::new(version, is_flexible);
    request.write(&mut content);
    let mut message = Vec::new();
    message.extend((api as i16).to_be_bytes());
    message.extend(version.to_be_bytes());
    message.extend(number.to_be_bytes());
    message.extend([0, 4]);
    message.extend(b"test");
    message.extend([0].iter().take(is_flexible.into()));
    message.extend(content.finish().concat());
    message
}

/// Returns a request for the metadata of one topic.
pub fn metadata_of(topic: &str) -> MetadataRequest {
    let topic = MetadataRequestTopic { name: Some(topic.to_owned()), ..Default::default() };
    MetadataRequest { topics: Some(vec![topic]), ..MetadataRequest::default() }
}

/// Returns the address of the leader of partition 0, if there is one.
pub fn leader(metadata: &MetadataResponse) -> Option<SocketAddr> {
    let partition = metadata.topics.first()?.partitions.first()?;
    let leader = metadata.brokers.iter().find(|broker| broker.node_id == partition.leader_id)?;
    format!("{}:{}", leader.host, leader.port).parse().ok()
}

/// Returns a Kafka batch. `producer` is its id and the sequence number of the first record.
pub fn batch(values: &[String], producer: Option<(i64, i32)>) -> Bytes {
    let records =
        values.iter().map(|value| Record { value: Some(value.as_bytes()), ..Record::default() });
    batch_of(records, producer)
}

/// Returns a Kafka batch of these records.
pub fn batch_of<'a>(
    records: impl IntoIterator<Item = Record<'a>>,
    producer: Option<(i64, i32)>,
) -> Bytes {
    let mut builder = BatchBuilder::new(Limits::LARGEST);
    for record in records {
        builder.append(&record).unwrap();
    }
    let plain = builder.build(Codec::None).unwrap();
    let mut scratch = Scratch::default();
    let verified = verify(&plain, None, &Limits::STORED, &mut scratch).unwrap();
    let place = Place { base_offset: 0, leader_epoch: 0, append_time_ms: 1_700_000_000_000 };
    let mut batch = BytesMut::new();
    to_kafka(&verified, place, Format::default(), 0, usize::MAX, &mut batch);
    if let Some((id, sequence)) = producer {
        batch[43..51].copy_from_slice(&id.to_be_bytes());
        batch[51..53].fill(0);
        batch[53..57].copy_from_slice(&sequence.to_be_bytes());
    }
    sign(&mut batch);
    batch.freeze()
}

/// Corrects the checksum of a batch.
pub fn sign(batch: &mut [u8]) {
    let crc = crc32c::crc32c(&batch[21..]);
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
}

/// Returns a request that stores a batch in partition 0.
pub fn produce(topic: &str, batch: Bytes) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch) }];
    let topic_data = vec![TopicProduceData { name: topic.to_owned(), partition_data }];
    ProduceRequest { acks: -1, timeout_ms: 5_000, topic_data, ..ProduceRequest::default() }
}

/// Returns a request that stores a record of a transaction in partition 0.
pub fn in_transaction(
    id: &str,
    topic: &str,
    value: &str,
    producer: (i64, i16, i32),
) -> ProduceRequest {
    let record = Record { value: Some(value.as_bytes()), ..Record::default() };
    record_in_transaction(id, topic, record, producer)
}

/// Like [`in_transaction`], for any record.
pub fn record_in_transaction(
    id: &str,
    topic: &str,
    record: Record<'_>,
    (producer_id, epoch, sequence): (i64, i16, i32),
) -> ProduceRequest {
    let mut records = BytesMut::from(batch_of([record], Some((producer_id, sequence))));
    records[22] |= 0x10;
    records[51..53].copy_from_slice(&epoch.to_be_bytes());
    sign(&mut records);
    ProduceRequest { transactional_id: Some(id.to_owned()), ..produce(topic, records.freeze()) }
}

/// Reads partition 0 from an offset on.
pub async fn fetch(client: &mut Client, topic: &str, offset: i64) -> io::Result<PartitionData> {
    let partition = FetchPartition {
        fetch_offset: offset,
        partition_max_bytes: 1 << 20,
        ..FetchPartition::default()
    };
    let topic = topic.to_owned();
    let topics = vec![FetchTopic { topic, partitions: vec![partition], ..FetchTopic::default() }];
    let request = FetchRequest { max_wait_ms: 100, min_bytes: 1, topics, ..Default::default() };
    let mut response: FetchResponse = client.call(Api::Fetch, 12, &request).await?;
    Ok(response.responses.remove(0).partitions.remove(0))
}
