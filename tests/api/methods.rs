//! Rules for all calls that `proto/` declares. A new call is checked here without a change.

use std::collections::BTreeSet;
use std::time::Duration;

use quipu::api::Limits;
use quipu::proto::Method;
use quipu::proto::error::reason_of;
use quipu::proto::v1::{ErrorReason, FetchRequest};
use quipu_testing::wait_for;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::support::Cluster;

fn public() -> impl Iterator<Item = Method> {
    Method::ALL.iter().copied().filter(|method| method.is_public())
}

/// Makes a call with an empty request. For a stream, returns its final status.
async fn call(channel: &Channel, method: Method) -> Result<(), Status> {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.unwrap();
    let path = method.path().try_into().unwrap();
    let mut request = Request::new(());
    request.set_timeout(Duration::from_secs(10));
    grpc.unary(request, path, ProstCodec::<(), ()>::default()).await.map(drop)
}

async fn expect_all_rejected(channel: &Channel, reason: ErrorReason) {
    for method in public() {
        // Other clusters have a limit of their own.
        if (method, reason) == (Method::Pull, ErrorReason::Overloaded) {
            continue;
        }
        let status = call(channel, method).await.expect_err(method.name());
        assert_eq!(reason_of(&status), Some(reason), "{}: {status}", method.name());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_is_served_and_counted() {
    let cluster = Cluster::single_node().await;
    let channel = cluster.nodes[0].channel().await;
    for method in public() {
        if let Err(status) = call(&channel, method).await {
            assert_ne!(status.code(), Code::Unimplemented, "{}", method.name());
            assert!(reason_of(&status).is_some(), "{}: {status}", method.name());
        }
        if method.is_about_users() {
            let status =
                call(&channel, method).await.expect_err("a cluster without TLS has no users");
            assert_eq!(status.code(), Code::FailedPrecondition, "{}: {status}", method.name());
        }
    }
    let counters = cluster.nodes[0].context.counters();
    let counted: BTreeSet<Method> = counters.calls().map(|(method, ..)| method).collect();
    let missing: Vec<_> = public().filter(|method| !counted.contains(method)).collect();
    assert_eq!(missing, [], "these calls were not counted");
    for method in Method::ALL.iter().filter(|method| !method.is_public()) {
        let status = call(&channel, *method).await.unwrap_err();
        assert_eq!(status.code(), Code::Unimplemented, "clients called {}", method.name());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_call_is_limited_and_rejected_by_a_node_that_stops() {
    let cluster =
        Cluster::start(1, Limits { requests_in_flight_max: 1, ..Limits::default() }).await;
    cluster.topic("t", 1).await;
    let node = &cluster.nodes[0];
    let channel = node.channel().await;
    let mut client = node.client().await;
    let wait = FetchRequest { topic: "t".into(), max_wait_ms: 30_000, ..FetchRequest::default() };
    let waiting = tokio::spawn(async move { client.fetch(wait).await });
    // A test with `admit` would take the permit for a moment.
    let is_limited = async || (!node.context.is_idle()).then_some(());
    wait_for("the only permit to be in use", is_limited).await;
    expect_all_rejected(&channel, ErrorReason::Overloaded).await;
    node.context.drain();
    node.context.close();
    expect_all_rejected(&channel, ErrorReason::NodeDraining).await;
    waiting.await.unwrap().expect("a call that was admitted must be answered");
}
