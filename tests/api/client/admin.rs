//! Administrative calls and their retries.

use std::time::Duration;

use quipu::client::{Client, ClientConfig, Error, ErrorReason};
use quipu::proto::v1 as api;
use quipu_testing::fake::{FakeCluster, TOPIC};

fn create(name: &str) -> api::CreateTopicRequest {
    api::CreateTopicRequest { name: name.into(), ..Default::default() }
}

#[tokio::test]
async fn a_read_only_call_is_retried_on_another_node() {
    let fake = FakeCluster::start(1).await;
    fake.state().errors = [ErrorReason::NodeDraining, ErrorReason::NodeStarting].into();
    let topic = fake.client().describe_topic(TOPIC).await.unwrap();
    assert_eq!(topic.name, TOPIC);
    assert_eq!(fake.state().admin_calls, [1, 2, 1]);
}

#[tokio::test]
async fn a_read_only_call_is_retried_if_its_outcome_is_unknown() {
    let fake = FakeCluster::start(1).await;
    fake.state().errors = [ErrorReason::OutcomeUnknown].into();
    fake.client().describe_topic(TOPIC).await.unwrap();
}

#[tokio::test]
async fn a_change_is_not_retried_if_its_outcome_is_unknown() {
    let fake = FakeCluster::start(1).await;
    fake.state().errors = [ErrorReason::OutcomeUnknown].into();
    let error = fake.client().create_topic(create("new")).await.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown(_)), "{error}");
    assert_eq!(fake.state().admin_calls.len(), 1);
}

#[tokio::test]
async fn a_change_is_retried_if_it_had_no_effect() {
    let fake = FakeCluster::start(1).await;
    fake.state().errors = [ErrorReason::LeaderNotAvailable].into();
    fake.client().create_topic(create("new")).await.unwrap();
    assert_eq!(fake.state().created.len(), 1);
}

#[tokio::test]
async fn a_rejected_call_is_not_retried() {
    let fake = FakeCluster::start(1).await;
    fake.state().errors = [ErrorReason::TopicExists].into();
    let error = fake.client().create_topic(create("new")).await.unwrap_err();
    assert!(matches!(error, Error::AlreadyExists(_)), "{error}");
    assert_eq!(error.reason(), ErrorReason::TopicExists);
    assert_eq!(fake.state().admin_calls.len(), 1);
}

#[tokio::test]
async fn a_call_ends_at_its_deadline() {
    let fake = FakeCluster::start(1).await;
    fake.state().errors = vec![ErrorReason::LeaderNotAvailable; 1000].into();
    let client = fake.client_with(Duration::from_secs(1));
    // The default time limit is 30 s.
    let call = tokio::time::timeout(Duration::from_secs(25), client.describe_topic(TOPIC));
    let error = call.await.expect("the call ends").unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)) && error.is_retriable(), "{error}");
}

#[tokio::test]
async fn a_call_to_an_unavailable_cluster_has_a_known_outcome() {
    let config = ClientConfig::new(["127.0.0.1:1"]);
    let client = Client::new(ClientConfig { timeout: Duration::from_millis(300), ..config });
    let error = client.unwrap().create_topic(create("new")).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error:?}");
    assert!(error.hint().is_some_and(|hint| hint.contains("address")));
}

#[tokio::test]
async fn one_available_node_is_sufficient() {
    let fake = FakeCluster::start(1).await;
    let dead = "127.0.0.1:1".to_owned();
    let client = Client::new(ClientConfig::new([dead, fake.addresses[0].to_string()])).unwrap();
    for _ in 0..10 {
        client.describe_topic(TOPIC).await.unwrap();
    }
}
