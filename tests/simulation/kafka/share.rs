//! Share groups: Kafka clients as the workers of a queue.

use std::time::Duration;

use quipu::amqp::codec::methods::QueueDeclare;
use quipu::kafka::codec::Uuid;
use quipu::kafka::messages::admin::{
    AlterConfigsResource, AlterConfigsResponse, AlterableConfig, IncrementalAlterConfigsRequest,
};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::groups::{DeleteGroupsRequest, DeleteGroupsResponse};
use quipu::kafka::messages::share::{
    AcknowledgementBatch, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, SharePartition,
};
use quipu::proto::v1::{AlterGroupRequest, GroupMode, ReceiveRequest};
use quipu_testing::kafka::Client;
use quipu_testing::queues::{QUEUE, TOPIC, ack, create_group, next, send, send_one, value};
use quipu_testing::share::{ACCEPT, Acquired, REJECT, RELEASE, RENEW, ShareConsumer};
use quipu_testing::wait_for;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::load_balancer;

const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;
const INVALID_REQUEST: i16 = 42;
const NON_EMPTY_GROUP: i16 = 68;
const GROUP_ID_NOT_FOUND: i16 = 69;
const INVALID_RECORD_STATE: i16 = 121;

/// Starts a node with the topic, and connects a consumer.
async fn start() -> (Cluster, ShareConsumer) {
    let cluster = Cluster::start(1).await;
    let topic_id = Uuid::try_parse(&cluster.create_topic(1, 1).await.id).unwrap();
    let consumer =
        ShareConsumer::connect(cluster.addresses()[0], QUEUE, topic_id, 1).await.unwrap();
    (cluster, consumer)
}

async fn heartbeat(
    client: &mut Client,
    group: &str,
    member_epoch: i32,
) -> ShareGroupHeartbeatResponse {
    let request = ShareGroupHeartbeatRequest {
        group_id: group.to_owned(),
        member_id: "worker".to_owned(),
        member_epoch,
        rack_id: None,
        subscribed_topic_names: (member_epoch == 0)
            .then(|| vec![TOPIC.to_owned(), "missing".to_owned()]),
    };
    client.call(Api::ShareGroupHeartbeat, 1, &request).await.unwrap()
}

async fn configure(client: &mut Client, name: &str, value: &str) -> i16 {
    let configs = vec![AlterableConfig {
        name: name.to_owned(),
        config_operation: 0,
        value: Some(value.to_owned()),
    }];
    let resources =
        vec![AlterConfigsResource { resource_type: 32, resource_name: QUEUE.to_owned(), configs }];
    let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
    let response: AlterConfigsResponse =
        client.call(Api::IncrementalAlterConfigs, 1, &request).await.unwrap();
    response.responses[0].error_code
}

async fn delete_group(client: &mut Client) -> i16 {
    let request = DeleteGroupsRequest { groups_names: vec![QUEUE.to_owned()] };
    let response: DeleteGroupsResponse = client.call(Api::DeleteGroups, 1, &request).await.unwrap();
    response.results[0].error_code
}

async fn acquire(consumer: &mut ShareConsumer) -> Vec<Acquired> {
    wait_for("records", async || {
        Some(consumer.fetch(10, 500).await.unwrap()).filter(|records| !records.is_empty())
    })
    .await
}

#[apply(simulated)]
async fn the_first_member_creates_a_queue_whose_records_it_accepts_releases_and_rejects() {
    let (cluster, mut consumer) = start().await;
    let admin = cluster.client();
    send(&admin, 0..4).await;
    assert_eq!(configure(&mut consumer.client, "share.auto.offset.reset", "earliest").await, 0);
    assert_eq!(
        configure(&mut consumer.client, "share.isolation.level", "read_uncommitted").await,
        40
    );
    let joined = heartbeat(&mut consumer.client, QUEUE, 0).await;
    assert_eq!(joined.assignment.unwrap().topic_partitions[0].partitions, [0]);
    assert_eq!(heartbeat(&mut consumer.client, QUEUE, joined.member_epoch).await.assignment, None);

    let records = acquire(&mut consumer).await;
    assert_eq!(
        records.iter().map(|record| &record.value).collect::<Vec<_>>(),
        ["0", "1", "2", "3"]
    );
    for (record, kind) in records.iter().zip([ACCEPT, RELEASE, REJECT, RENEW]) {
        assert_eq!(consumer.acknowledge(record, kind).await.unwrap(), 0);
    }
    assert_eq!(
        acquire(&mut consumer).await,
        [Acquired { delivery_count: 2, ..records[1].clone() }]
    );
    assert_eq!(consumer.acknowledge(&records[1], ACCEPT).await.unwrap(), 0);
    assert_eq!(admin.fetch_offsets(QUEUE, vec![]).await.unwrap()[0].dead_letters, Some(1));

    // Another worker gets what a closed session had, and that has counted as an attempt.
    assert_eq!(consumer.close().await.unwrap(), 0);
    let job = next(&admin, QUEUE).await;
    assert_eq!((value(&job), job.attempt), ("3", 2));
}

#[apply(simulated)]
async fn the_first_share_group_gets_the_records_that_a_topic_has_kept_for_it() {
    let (cluster, mut consumer) = start().await;
    let admin = cluster.client();
    let consumed = [("retention".to_owned(), "consumed".to_owned())];
    admin.alter_topic(TOPIC, consumed.into(), vec![]).await.unwrap();
    send(&admin, 0..2).await;
    heartbeat(&mut consumer.client, QUEUE, 0).await;
    assert_eq!(acquire(&mut consumer).await[0].value, "0");
}

#[apply(simulated)]
async fn invalid_acknowledgements_settle_nothing() {
    let (cluster, mut consumer) = start().await;
    let admin = cluster.client();
    create_group(&admin, QUEUE, GroupMode::Queue).await;
    create_group(&admin, "stream", GroupMode::Ordered).await;
    assert_eq!(heartbeat(&mut consumer.client, "stream", 0).await.error_code, 69);
    assert_eq!(heartbeat(&mut consumer.client, QUEUE, 7).await.error_code, 25);
    send(&admin, 0..2).await;
    let records = acquire(&mut consumer).await;
    for (ranges, expected) in [
        (vec![(0, i64::MAX, vec![ACCEPT])], INVALID_RECORD_STATE),
        (vec![(0, 1, vec![ACCEPT, 0])], INVALID_RECORD_STATE),
        (vec![(1, 0, vec![ACCEPT])], INVALID_REQUEST),
        (vec![(0, 1, vec![ACCEPT]), (1, 1, vec![ACCEPT])], INVALID_REQUEST),
        (vec![(0, 1, vec![ACCEPT, 9])], INVALID_REQUEST),
        (vec![(0, 1, vec![])], INVALID_REQUEST),
    ] {
        let batches =
            ranges.iter().cloned().map(|(first_offset, last_offset, acknowledge_types)| {
                AcknowledgementBatch { first_offset, last_offset, acknowledge_types }
            });
        let partition =
            SharePartition { partition_index: 0, acknowledgement_batches: batches.collect() };
        assert_eq!(consumer.send(vec![partition]).await.unwrap(), expected, "{ranges:?}");
    }
    consumer.epoch += 1;
    assert_eq!(consumer.acknowledge(&records[0], ACCEPT).await.unwrap(), 123);
    consumer.epoch -= 2;
    assert_eq!(admin.fetch_offsets(QUEUE, vec![]).await.unwrap()[0].leased, Some(2));

    // A late Accept fails once another worker has the record.
    sleep(Duration::from_secs(31)).await;
    let job = next(&admin, QUEUE).await;
    assert_eq!(
        consumer.acknowledge(&records[job.offset as usize], ACCEPT).await.unwrap(),
        INVALID_RECORD_STATE
    );
    ack(&admin, &job).await;
}

#[apply(simulated)]
async fn a_broken_connection_does_not_free_the_key_of_a_record() {
    let (cluster, mut consumer) = start().await;
    let admin = cluster.client();
    create_group(&admin, QUEUE, GroupMode::KeyedQueue).await;
    for value in ["first", "second"] {
        send_one(&admin, TOPIC, "key", value, Duration::ZERO).await;
    }
    let first = acquire(&mut consumer).await.remove(0);
    consumer.client = Client::connect(cluster.addresses()[0]).await.unwrap();
    consumer.epoch = 0;
    assert_eq!(consumer.fetch(10, 2_000).await.unwrap(), []);
    assert_eq!(consumer.acknowledge(&first, ACCEPT).await.unwrap(), 0);
    assert_eq!(acquire(&mut consumer).await[0].value, "second");
}

#[apply(simulated)]
async fn behind_one_address_each_request_of_a_session_can_reach_another_node() {
    let (cluster, _) = load_balancer::start().await;
    let admin = cluster.client();
    let topic_id = Uuid::try_parse(&cluster.create_topic(3, 3).await.id).unwrap();
    create_group(&admin, QUEUE, GroupMode::Queue).await;
    send(&admin, 0..12).await;
    let mut nodes = cluster.addresses().into_iter().cycle();
    let mut consumer =
        ShareConsumer::connect(nodes.next().unwrap(), QUEUE, topic_id, 3).await.unwrap();
    let mut accepted = 0;
    while accepted < 12 {
        for record in acquire(&mut consumer).await {
            consumer.client = Client::connect(nodes.next().unwrap()).await.unwrap();
            assert_eq!(
                (record.delivery_count, consumer.acknowledge(&record, ACCEPT).await.unwrap()),
                (1, 0)
            );
            accepted += 1;
        }
    }
}

#[apply(simulated)]
async fn no_protocol_deletes_a_share_group_under_its_consumers() {
    let (mut cluster, mut consumer) = start().await;
    let kafka = &mut consumer.client;
    assert_eq!(heartbeat(kafka, QUEUE, 0).await.error_code, 0);
    let refusal = cluster.client().delete_group(QUEUE, false).await.unwrap_err().to_string();
    assert!(refusal.contains("share group"), "{refusal}");

    assert_eq!(delete_group(kafka).await, NON_EMPTY_GROUP);

    // A new coordinator does not know the member, whose session has not expired yet.
    cluster.node(1).kill();
    cluster.start_all().await;
    sleep(Duration::from_secs(30)).await;
    let kafka = &mut Client::connect(cluster.addresses()[0]).await.unwrap();
    assert_eq!(delete_group(kafka).await, COORDINATOR_LOAD_IN_PROGRESS);
    sleep(Duration::from_secs(20)).await;
    assert_eq!(delete_group(kafka).await, 0);

    assert_eq!(heartbeat(kafka, QUEUE, 0).await.error_code, 0);
    cluster.client().delete_group(QUEUE, true).await.unwrap();
}

#[apply(simulated)]
async fn a_member_of_a_deleted_queue_is_not_told_to_rejoin() {
    let (mut cluster, mut consumer) = start().await;
    let epoch = heartbeat(&mut consumer.client, QUEUE, 0).await.member_epoch;
    cluster.client().delete_group(QUEUE, true).await.unwrap();
    assert_eq!(heartbeat(&mut consumer.client, QUEUE, epoch).await.error_code, GROUP_ID_NOT_FOUND);

    // A new coordinator knows neither the member nor the queue.
    cluster.node(1).kill();
    cluster.start_all().await;
    let kafka = &mut Client::connect(cluster.addresses()[0]).await.unwrap();
    assert_eq!(heartbeat(kafka, QUEUE, epoch).await.error_code, GROUP_ID_NOT_FOUND);
}

#[apply(simulated)]
async fn no_other_protocol_takes_the_messages_of_an_exclusive_queue() {
    let (cluster, mut consumer) = start().await;
    let client = cluster.client();
    let epoch = heartbeat(&mut consumer.client, QUEUE, 0).await.member_epoch;
    client.delete_group(QUEUE, true).await.unwrap();
    let mut owner = crate::amqp::connect(&cluster, 1).await;
    let exclusive = QueueDeclare { queue: QUEUE.into(), exclusive: true, ..Default::default() };
    owner.declare(exclusive).await.unwrap();
    owner.publish("", QUEUE, "reply").await.unwrap();

    // The share consumer of a former queue with this name fails, and cannot join again.
    for epoch in [epoch, 0] {
        let refused = heartbeat(&mut consumer.client, QUEUE, epoch).await;
        assert_eq!(refused.error_code, INVALID_REQUEST);
        assert!(refused.error_message.unwrap().contains("exclusive"));
    }

    let receive = ReceiveRequest { group: QUEUE.into(), ..Default::default() };
    let refused = client.call(receive).await.unwrap_err();
    assert!(refused.to_string().contains("exclusive"), "{refused}");

    let alter = AlterGroupRequest { group: QUEUE.into(), ttl_ms: Some(1), ..Default::default() };
    let refused = client.call(alter).await.unwrap_err();
    assert!(refused.to_string().contains("exclusive"), "{refused}");

    assert_eq!(owner.drain(QUEUE).await.unwrap(), ["reply"]);
}

#[apply(simulated)]
async fn every_node_refuses_to_delete_a_queue_with_jobs() {
    let cluster = Cluster::start(3).await;
    let grpc = cluster.client();
    grpc.create_group(quipu_testing::queues::with_own_topic(QUEUE)).await.unwrap();
    send_one(&grpc, QUEUE, "key", "job", Duration::ZERO).await;
    sleep(Duration::from_secs(2)).await;
    for address in cluster.addresses() {
        let mut client = Client::connect(address).await.unwrap();
        assert_eq!(delete_group(&mut client).await, NON_EMPTY_GROUP);
    }
}
