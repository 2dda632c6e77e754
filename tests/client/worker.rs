//! A worker whose node has an earlier version, without the Work stream.

use std::convert::Infallible;
use std::future::ready;
use std::sync::{Arc, Mutex};

use quipu::client::{Client, ClientConfig, JobOutcome, WorkerConfig};
use quipu::proto::v1 as api;
use quipu::proto::v1::queue_service_server::{QueueService, QueueServiceServer};
use quipu_testing::TIMEOUT;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming};

use crate::fake::GrpcResult;
use crate::services::not_served;

/// Delivers one record for each Receive, and notes the receipts of each Ack.
#[derive(Clone, Default)]
struct EarlierNode {
    acknowledged: Arc<Mutex<Vec<String>>>,
}

#[tonic::async_trait]
impl QueueService for EarlierNode {
    type WorkStream = tokio_stream::Empty<Result<api::WorkResponse, Status>>;

    async fn work(&self, _: Request<Streaming<api::WorkRequest>>) -> GrpcResult<Self::WorkStream> {
        Err(Status::unimplemented(""))
    }

    async fn receive(&self, _: Request<api::ReceiveRequest>) -> GrpcResult<api::ReceiveResponse> {
        let receipt = self.acknowledged.lock().unwrap().len().to_string();
        let deliveries = vec![api::Delivery { receipt, ..Default::default() }];
        Ok(Response::new(api::ReceiveResponse { deliveries, ..Default::default() }))
    }

    async fn ack(&self, request: Request<api::AckRequest>) -> GrpcResult<api::AckResponse> {
        self.acknowledged.lock().unwrap().extend(request.into_inner().receipts);
        Ok(Response::new(api::AckResponse::default()))
    }

    not_served! {
        nack(NackRequest) -> NackResponse;
        extend(ExtendRequest) -> ExtendResponse;
        list_failed_records(ListFailedRecordsRequest) -> ListFailedRecordsResponse;
        redrive_records(RedriveRecordsRequest) -> RedriveRecordsResponse;
        drop_records(DropRecordsRequest) -> DropRecordsResponse;
    }
}

#[tokio::test]
async fn a_worker_uses_the_unary_calls_of_a_node_without_the_work_stream() {
    let node = EarlierNode::default();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = ClientConfig::new([listener.local_addr().unwrap().to_string()]);
    let server =
        tonic::transport::Server::builder().add_service(QueueServiceServer::new(node.clone()));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

    let client = Client::new(ClientConfig { timeout: TIMEOUT, ..config }).unwrap();
    let worker = client.worker(WorkerConfig { prefetch: 0, ..WorkerConfig::new("jobs") });
    for _ in 0..3 {
        let job = worker.next().await.unwrap();
        let outcome = worker.process(&job, ready(Ok::<(), Infallible>(()))).await;
        assert_eq!(outcome.await.unwrap(), JobOutcome::Done);
    }
    worker.close().await.unwrap();
    assert_eq!(*node.acknowledged.lock().unwrap(), ["0", "1", "2"]);
}
