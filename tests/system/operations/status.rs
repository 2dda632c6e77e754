//! The questions that operators ask first: the largest topic, the group that is behind most, and
//! its slowest member.

use quipu::batch;
use quipu::client::{
    Client, Commit, GroupConsumer, GroupConsumerConfig, GroupEvent, OffsetSpec, ProducerConfig,
};
use quipu::proto::v1::{
    CreateGroupRequest, CreateTopicRequest, GetMetricsRequest, ListClientsRequest,
};
use quipu_testing::{Cluster, noise, wait_for};
use serde_json::Value;

const RECORD_BYTES: usize = 100_000;

/// Creates a topic with this number of records in its second partition.
async fn create_topic(client: &Client, name: &str, records: usize) {
    let request = CreateTopicRequest {
        name: name.to_owned(),
        partition_count: 2,
        replication_factor: 3,
        ..CreateTopicRequest::default()
    };
    client.create_topic(request).await.unwrap();
    let producer = client.producer(ProducerConfig::new(name)).await.unwrap();
    let value = noise(RECORD_BYTES).into_bytes();
    for _ in 0..records {
        let record = batch::Record { value: Some(&value), ..Default::default() };
        producer.send_to(1, &record).await.unwrap().await.unwrap();
    }
}

async fn create_group(client: &Client, name: &str, topic: &str) {
    let request = CreateGroupRequest {
        name: name.to_owned(),
        topics: vec![topic.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..CreateGroupRequest::default()
    };
    client.create_group(request).await.unwrap();
}

/// Returns a member that has read a record and commits nothing.
async fn hang(client: &Client, group: &str) -> GroupConsumer {
    let config = GroupConsumerConfig { commit: Commit::Manual, ..GroupConsumerConfig::new(group) };
    let mut member = client.group_consumer(config);
    while !matches!(member.next().await.unwrap(), GroupEvent::Record(_)) {}
    member
}

fn json(cluster: &Cluster, args: &[&str]) -> Value {
    let output = cluster.try_run(&[&["-o", "json"], args].concat());
    serde_json::from_slice(&output.stdout).unwrap_or(Value::Null)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_topic_and_the_slowest_member_are_found() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    create_topic(&client, "a-small", 1).await;
    create_topic(&client, "large", 20).await;
    create_group(&client, "a-little-behind", "a-small").await;
    create_group(&client, "behind", "large").await;
    let _member = hang(&client, "behind").await;

    let size = (20 * RECORD_BYTES) as u64;
    let is_near =
        |bytes: &Value, size| bytes.as_u64().is_some_and(|b| (size..size * 11 / 10).contains(&b));
    wait_for("the sizes of the topics", async || {
        let topics = json(&cluster, &["topic", "list", "--sort", "size"]);
        let largest = &topics[0];
        let is_measured = is_near(&largest["size_bytes"], size)
            && is_near(&largest["all_replicas_bytes"], 3 * size);
        (largest["name"] == "large" && is_measured).then_some(())
    })
    .await;
    let topic = json(&cluster, &["topic", "describe", "large"]);
    assert!(is_near(&topic["partitions"][1]["size_bytes"], size), "{topic:#}");

    wait_for("the lags of the groups", async || {
        let groups = json(&cluster, &["group", "list", "--sort", "lag"]);
        let found = [0, 1].map(|n| (groups[n]["name"].as_str(), groups[n]["lag"].as_u64()));
        (found == [(Some("behind"), Some(20)), (Some("a-little-behind"), Some(1))]).then_some(())
    })
    .await;
    let member = wait_for("the member that does not advance", async || {
        let group = json(&cluster, &["group", "describe", "behind"]);
        let member = group["members"].get(0)?.clone();
        (member["stalled_since_ms"].as_i64()? > 0).then_some(member)
    })
    .await;
    assert_eq!((&member["address"], &member["lag"]), (&"127.0.0.1".into(), &20.into()));
    let names = vec!["quipu_group_member_stalled_seconds{".to_owned()];
    let mut metrics = String::new();
    for node_id in 1..=3 {
        let request = GetMetricsRequest { node_id, names: names.clone(), history_of_group: None };
        metrics += &client.call(request).await.unwrap().text;
    }
    assert!(
        metrics.contains("address=\"127.0.0.1\"") && metrics.contains("group=\"behind\""),
        "{metrics}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn records_are_selected_by_key_text_and_time_and_a_topic_is_emptied() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    create_topic(&client, "t", 0).await;
    let producer = client.producer(ProducerConfig::new("t")).await.unwrap();
    for (key, value) in [("a", "cup"), ("b", "pot"), ("a", "pots")] {
        let record = batch::Record {
            key: Some(key.as_bytes()),
            value: Some(value.as_bytes()),
            ..Default::default()
        };
        producer.send_to(0, &record).await.unwrap().await.unwrap();
    }
    let read = |options: &[&str]| {
        let output = cluster
            .try_run(&[&["consume", "t", "--from", "earliest", "-o", "%v,"], options].concat());
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(read(&["--until-end", "--key", "a"]), "cup,pots,");
    assert_eq!(read(&["--until-end", "--contains", "pot"]), "pot,pots,");
    assert_eq!(read(&["--until", "1h"]), "");
    cluster.run(&["topic", "delete-records", "t", "--all", "--yes"]);
    assert_eq!(read(&["--until-end"]), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_clients_of_all_nodes_are_listed_until_they_disconnect() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.node(2).client();
    client.describe_node().await.unwrap();
    let mut kafka = std::net::TcpStream::connect(cluster.node(3).addresses.clients).unwrap();
    // ApiVersions in version 0, with the request number 1 and the client id "shop".
    std::io::Write::write_all(&mut kafka, b"\0\0\0\x0e\0\x12\0\0\0\0\0\x01\0\x04shop").unwrap();
    let address = kafka.local_addr().unwrap().to_string();
    let list = async || client.call(ListClientsRequest::default()).await.unwrap();
    let find = async || list().await.clients.into_iter().find(|found| found.address == address);
    let found = wait_for("the Kafka client", async || find().await).await;
    assert_eq!((found.node_id, &*found.protocol, &*found.client_id), (3, "kafka", "shop"));
    assert!(list().await.clients.iter().any(|own| own.node_id == 2 && own.protocol == "grpc"));
    cluster.wait_for_output(&["cluster", "clients"], "shop").await;

    drop(kafka);
    wait_for("the end of the connection", async || find().await.is_none()).await;
    cluster.node(3).kill();
    assert_eq!(list().await.silent_node_ids, [3]);
    let unknown = client.call(ListClientsRequest { node_id: 9 }).await.unwrap_err();
    assert_eq!(unknown.reason(), quipu::client::ErrorReason::UnknownNode);
}
