//! Calls that need no token: health and reflection.
//!
//! Every client can make them, so they take little memory: requests are small and must arrive in
//! time, and the responses of reflection are slices of the program's own descriptors.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use http_body::Frame;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use quipu_api::connection::Connection;
use quipu_protocol::proto::FILE_DESCRIPTORS;
use quipu_protocol::proto::stream::{self, BytesList, OutgoingStream, Share};
use tokio::time::timeout;
use tokio_stream::Stream as _;
use tonic::body::Body;
use tonic::codegen::http::header::{CONTENT_TYPE, HeaderValue};
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::{Code, Status, Streaming};
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::HealthService;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{
    ErrorResponse, ExtensionNumberResponse, ListServiceResponse, ServerReflectionRequest,
    ServerReflectionResponse, ServiceResponse,
};
use tower::Service as _;

/// Maximum size of a request: it contains the name of a service or of a file.
const REQUEST_BYTES_MAX: usize = 1 << 10;
/// Number of permits that a reflection call takes. It reads many requests, so it needs more memory
/// than a health check.
const REFLECTION_PERMITS: u32 = 8;
const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";

/// The descriptors of all services, for reflection.
#[derive(Debug, Default)]
pub struct Descriptors {
    /// The encoded files, by name.
    files: HashMap<String, Bytes>,
    /// The files of messages, enums and services.
    symbols: HashMap<String, Bytes>,
    services: Vec<String>,
}

/// The files of an encoded `FileDescriptorSet`.
#[derive(Clone, PartialEq, prost::Message)]
struct EncodedFiles {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    files: Vec<Bytes>,
}

/// The names in a `FileDescriptorProto`.
#[derive(Clone, PartialEq, prost::Message)]
struct FileNames {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "4")]
    message_type: Vec<MessageNames>,
    #[prost(message, repeated, tag = "5")]
    enum_type: Vec<Named>,
    #[prost(message, repeated, tag = "6")]
    service: Vec<Named>,
}

/// The names in a `DescriptorProto`.
#[derive(Clone, PartialEq, prost::Message)]
struct MessageNames {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "3")]
    nested_type: Vec<MessageNames>,
    #[prost(message, repeated, tag = "4")]
    enum_type: Vec<Named>,
}

/// The name in the descriptor of an enum or a service.
#[derive(Clone, PartialEq, prost::Message)]
struct Named {
    #[prost(string, tag = "1")]
    name: String,
}

/// Returns the number of permits that a call takes.
pub fn permits_of(request: &Request<Body>) -> u32 {
    if request.uri().path() == REFLECTION { REFLECTION_PERMITS } else { 1 }
}

/// Serves a call. The request must arrive within `time_max`.
pub async fn answer(
    mut health: HealthServer<HealthService>,
    descriptors: Arc<Descriptors>,
    request: Request<Body>,
    time_max: Duration,
) -> Response<Body> {
    if request.uri().path() == REFLECTION {
        return descriptors.reflect(request).unwrap_or_else(Status::into_http);
    }
    let Ok(received) = timeout(time_max, receive(request)).await else {
        return Status::deadline_exceeded("the request did not arrive in time").into_http();
    };
    match received {
        Ok(request) => {
            let Ok(response) = health.call(request).await;
            response
        }
        Err(status) => status.into_http(),
    }
}

/// Receives the only message of a request.
async fn receive(request: Request<Body>) -> Result<Request<Body>, Status> {
    let share = share(&request);
    let (head, body) = request.into_parts();
    let request = Request::from_parts(head.clone(), body);
    let messages = stream::requests::<BytesList>(request, REQUEST_BYTES_MAX, share)?;
    let message = messages
        .into_inner()
        .message()
        .await?
        .ok_or_else(|| Status::invalid_argument("there is no request"))?;
    let body = OutgoingStream::request(tokio_stream::once(Ok(message)));
    Ok(Request::from_parts(head, Body::new(body)))
}

fn share(request: &Request<Body>) -> Option<Share> {
    let connection: Option<&Connection> = request.extensions().get();
    connection.map(|connection| connection.client.share())
}

impl Descriptors {
    /// Indexes the descriptors that are compiled into the program: those of Quipu, of the health
    /// service, of the details of errors, and of reflection itself.
    pub fn new() -> Self {
        let sets = [
            FILE_DESCRIPTORS,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_types::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        ];
        let mut all = Self::default();
        for set in sets {
            let set = EncodedFiles::decode(Bytes::from_static(set));
            set.expect("the descriptors are those of the build")
                .files
                .into_iter()
                .for_each(|file| all.add(&file));
        }
        all
    }

    /// Indexes an encoded `FileDescriptorProto` by its file name, and by the full name of each
    /// message, enum and service in it.
    fn add(&mut self, encoded: &Bytes) {
        let file =
            FileNames::decode(encoded.clone()).expect("the descriptors are those of the build");
        // Several sets contain the files of Google.
        if self.files.insert(file.name, encoded.clone()).is_some() {
            return;
        }
        let package = &file.package;
        file.message_type.iter().for_each(|message| self.add_message(package, message, encoded));
        let services = file.service.iter().map(|service| format!("{package}.{}", service.name));
        // The port for clients does not serve the calls between nodes.
        self.services.extend(services.clone().filter(|name| !name.starts_with("quipu.internal.")));
        let enums = file.enum_type.iter().map(|found| format!("{package}.{}", found.name));
        self.symbols.extend(services.chain(enums).map(|name| (name, encoded.clone())));
    }

    fn add_message(&mut self, parent: &str, message: &MessageNames, file: &Bytes) {
        let name = format!("{parent}.{}", message.name);
        message.nested_type.iter().for_each(|nested| self.add_message(&name, nested, file));
        let enums = message.enum_type.iter().map(|found| format!("{name}.{}", found.name));
        self.symbols.extend(enums.map(|name| (name, file.clone())));
        self.symbols.insert(name, file.clone());
    }

    /// Returns the file with a symbol. Methods, fields and values are in the file of their parent.
    fn file_with(&self, symbol: &str) -> Option<&Bytes> {
        if let Some(file) = self.symbols.get(symbol) {
            return Some(file);
        }
        let (parent, _) = symbol.rsplit_once('.')?;
        self.symbols.get(parent)
    }

    /// Serves a reflection call.
    fn reflect(self: Arc<Self>, request: Request<Body>) -> Result<Response<Body>, Status> {
        let share = share(&request);
        let requests = stream::requests(request, REQUEST_BYTES_MAX, share)?.into_inner();
        let body = Reflection { descriptors: self, requests, frames: VecDeque::new() };
        let mut response = Response::new(Body::new(body));
        let grpc = HeaderValue::from_static("application/grpc");
        response.headers_mut().insert(CONTENT_TYPE, grpc);
        Ok(response)
    }

    /// Returns the frames of a response.
    fn respond(&self, request: ServerReflectionRequest) -> [Bytes; 2] {
        let missing = |name: &str| {
            let error_message = format!("{name:?} is unknown");
            let error = ErrorResponse { error_code: Code::NotFound.into(), error_message };
            MessageResponse::ErrorResponse(error)
        };
        let found = match &request.message_request {
            Some(MessageRequest::FileByFilename(name)) => {
                self.files.get(name).ok_or_else(|| missing(name))
            }
            Some(MessageRequest::FileContainingSymbol(name)) => {
                self.file_with(name).ok_or_else(|| missing(name))
            }
            Some(MessageRequest::ListServices(_)) => {
                let service =
                    self.services.iter().map(|name| ServiceResponse { name: name.clone() });
                let services = ListServiceResponse { service: service.collect() };
                Err(MessageResponse::ListServicesResponse(services))
            }
            // Some clients expect that this request does not fail.
            Some(MessageRequest::AllExtensionNumbersOfType(_)) => Err(
                MessageResponse::AllExtensionNumbersResponse(ExtensionNumberResponse::default()),
            ),
            Some(MessageRequest::FileContainingExtension(_)) | None => Err(missing("extension")),
        };
        let (file, message_response) = match found {
            Ok(file) => (file.clone(), None),
            Err(other) => (Bytes::new(), Some(other)),
        };
        let valid_host = request.host.clone();
        let original_request = Some(request);
        encode(&ServerReflectionResponse { valid_host, original_request, message_response }, file)
    }
}

/// Encodes a response in two frames. The second one is a file, and is not copied.
fn encode(response: &ServerReflectionResponse, file: Bytes) -> [Bytes; 2] {
    let mut fields = BytesMut::new();
    response.encode_raw(&mut fields);
    if !file.is_empty() {
        // The field `file_descriptor_response` with the field `file_descriptor_proto`.
        let bytes = 1 + encoded_len_varint(file.len() as u64) + file.len();
        encode_key(4, WireType::LengthDelimited, &mut fields);
        encode_varint(bytes as u64, &mut fields);
        encode_key(1, WireType::LengthDelimited, &mut fields);
        encode_varint(file.len() as u64, &mut fields);
    }
    let mut first = BytesMut::with_capacity(5 + fields.len());
    first.put_u8(0);
    first.put_u32((fields.len() + file.len()) as u32);
    first.put(fields);
    [first.freeze(), file]
}

/// The responses to a reflection call.
struct Reflection {
    descriptors: Arc<Descriptors>,
    requests: Streaming<ServerReflectionRequest>,
    /// The rest of the last response.
    frames: VecDeque<Bytes>,
}

impl http_body::Body for Reflection {
    type Data = Bytes;
    type Error = Status;

    /// Answers the requests one at a time, and reads the next request only after the frames of the
    /// last response were taken. Ends with the gRPC status in the trailers.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(frame) = self.frames.pop_front() {
                return Poll::Ready(Some(Ok(Frame::data(frame))));
            }
            let status = match ready!(Pin::new(&mut self.requests).poll_next(cx)) {
                Some(Ok(request)) => {
                    let frames = self.descriptors.respond(request).into_iter();
                    self.frames = frames.filter(|frame| !frame.is_empty()).collect();
                    continue;
                }
                Some(Err(status)) => status,
                // The client has no more requests.
                None => Status::ok(""),
            };
            let mut trailers = HeaderMap::new();
            let added = status.add_header(&mut trailers);
            return Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_share_the_descriptors() {
        let descriptors = Descriptors::new();
        let respond = |symbol: &str| {
            let message_request = Some(MessageRequest::FileContainingSymbol(symbol.to_owned()));
            let request = ServerReflectionRequest { message_request, ..Default::default() };
            let frames = descriptors.respond(request);
            let decoded = ServerReflectionResponse::decode(&frames.concat()[5..]).unwrap();
            (frames, decoded.message_response.unwrap())
        };
        for symbol in ["quipu.v1.LogService", "quipu.v1.LogService.Fetch", "quipu.v1.Acks"] {
            let ([first, file], response) = respond(symbol);
            let ([_, again], _) = respond(symbol);
            assert!(first.len() < 100 && file.as_ptr() == again.as_ptr(), "{symbol} was copied");
            let MessageResponse::FileDescriptorResponse(found) = response else { panic!() };
            assert_eq!(found.file_descriptor_proto, [file]);
        }
        let (_, response) = respond("quipu.v1.Missing");
        assert!(matches!(response, MessageResponse::ErrorResponse(_)), "{response:?}");
        assert!(descriptors.services.iter().any(|name| name == "grpc.health.v1.Health"));
    }
}
