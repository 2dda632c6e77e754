//! The administration of topics, as Kafka's tools do it.

use quipu::client::NewTopic;
use quipu::kafka::codec::Value;
use quipu::kafka::messages::admin::{
    AlterConfigsRequest, AlterConfigsResource, AlterConfigsResponse, AlterableConfig,
    CreatableTopic, CreatableTopicConfig, CreatePartitionsRequest, CreatePartitionsResponse,
    CreatePartitionsTopic, CreateTopicsRequest, CreateTopicsResponse, DeleteRecordsPartition,
    DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopic, DescribeConfigsRequest,
    DescribeConfigsResource, DescribeConfigsResponse, DescribeLogDirsRequest,
    DescribeLogDirsResponse, IncrementalAlterConfigsRequest, ReplacedConfigs,
};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records::ProduceResponse;
use quipu_testing::kafka::{Client, batch, produce, settle};
use quipu_testing::wait_for;

use super::{TOPIC, connect_to_leader, nine_records, start, store};
use crate::cluster::Cluster;

const RESOURCE: i8 = 2;

async fn call<R: Value>(client: &mut Client, api: Api, version: i16, request: &impl Value) -> R {
    client.call(api, version, request).await.unwrap()
}

/// Returns the values of the topic's configuration that were set.
async fn configs(client: &mut Client) -> Vec<(String, String)> {
    let resource = DescribeConfigsResource {
        resource_type: RESOURCE,
        resource_name: TOPIC.to_owned(),
        configuration_keys: None,
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    let found: DescribeConfigsResponse = call(client, Api::DescribeConfigs, 4, &request).await;
    assert_eq!(found.results[0].error_code, 0);
    let set = found.results[0].configs.iter().filter(|config| config.config_source == 1);
    set.map(|config| (config.name.clone(), config.value.clone().unwrap())).collect()
}

/// Changes keys, each with the number of an operation. Returns the error code.
async fn alter(client: &mut Client, changes: &[(&str, i8, &str)], validate_only: bool) -> i16 {
    let config = |(name, config_operation, value): &(&str, i8, &str)| AlterableConfig {
        name: (*name).to_owned(),
        config_operation: *config_operation,
        value: Some((*value).to_owned()),
    };
    let resource = AlterConfigsResource {
        resource_type: RESOURCE,
        resource_name: TOPIC.to_owned(),
        configs: changes.iter().map(config).collect(),
    };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only };
    settle(async || {
        let altered: AlterConfigsResponse =
            call(client, Api::IncrementalAlterConfigs, 1, &request).await;
        altered.responses[0].error_code
    })
    .await
}

/// Sets these keys, and gives all others their defaults.
async fn replace(client: &mut Client, configs: &[(&str, &str)]) -> i16 {
    let resource = ReplacedConfigs {
        resource_type: RESOURCE,
        resource_name: TOPIC.to_owned(),
        configs: configs.iter().copied().map(creatable).collect(),
    };
    let request = AlterConfigsRequest { resources: vec![resource], validate_only: false };
    settle(async || {
        let altered: AlterConfigsResponse = call(client, Api::AlterConfigs, 2, &request).await;
        altered.responses[0].error_code
    })
    .await
}

fn creatable((name, value): (&str, &str)) -> CreatableTopicConfig {
    CreatableTopicConfig { name: name.to_owned(), value: Some(value.to_owned()) }
}

fn pairs(expected: &[(&str, &str)]) -> Vec<(String, String)> {
    expected.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

#[apply(simulated)]
async fn tools_find_the_configuration_that_they_have_set() {
    let cluster = Cluster::start(1).await;
    let mut client = Client::connect(cluster.nodes[0].address()).await.unwrap();
    let set = [("cleanup.policy", "compact"), ("retention.ms", "60000")];
    let topic = CreatableTopic {
        name: TOPIC.to_owned(),
        num_partitions: 1,
        replication_factor: -1,
        configs: set.into_iter().map(creatable).collect(),
        ..CreatableTopic::default()
    };
    let request = CreateTopicsRequest { topics: vec![topic], ..CreateTopicsRequest::default() };
    let created: CreateTopicsResponse = call(&mut client, Api::CreateTopics, 7, &request).await;
    assert_eq!(created.topics[0].error_code, 0, "{created:?}");
    assert_eq!(configs(&mut client).await, pairs(&set));

    // Kafka's compaction needs a key.
    let request = produce(TOPIC, batch(&["v".to_owned(), "w".to_owned()], None));
    let refused: ProduceResponse = call(&mut client, Api::Produce, 9, &request).await;
    let refused = &refused.responses[0].partition_responses[0];
    let positions: Vec<_> = refused.record_errors.iter().map(|error| error.batch_index).collect();
    assert_eq!((refused.error_code, positions), (87, vec![0, 1]));

    let change = [
        ("segment.ms", 0, "5"),
        ("retention.ms", 1, ""),
        ("cleanup.policy", 2, "delete"),
        // MirrorMaker deletes all keys that have their defaults.
        ("unknown.key", 1, ""),
        ("retention_bytes", 1, ""),
    ];
    assert_eq!(alter(&mut client, &change, true).await, 0);
    assert_eq!(configs(&mut client).await, pairs(&set), "it was only checked");
    assert_eq!(alter(&mut client, &change, false).await, 0);
    let changed = [("cleanup.policy", "compact,delete"), ("segment.ms", "5")];
    assert_eq!(configs(&mut client).await, pairs(&changed));
    for wrong in [
        ("segment.size", 0, "5"),
        ("retention.ms", 0, "x"),
        ("segment.ms", 9, "5"),
        ("cleanup.policy", 0, "keep"),
        ("message.format.version", 2, "3.0"),
        ("unclean.leader.election.enable", 0, "true"),
    ] {
        assert_ne!(alter(&mut client, &[wrong], false).await, 0, "{wrong:?}");
    }
    assert_eq!(configs(&mut client).await, pairs(&changed));

    // Older tools send all keys at once.
    let replaced = [("max.message.bytes", "2000"), ("segment.ms", "6")];
    assert_eq!(replace(&mut client, &replaced).await, 0);
    assert_eq!(configs(&mut client).await, pairs(&replaced));
    assert_ne!(replace(&mut client, &[("retention.ms", "x")]).await, 0);
    assert_eq!(configs(&mut client).await, pairs(&replaced));
}

#[apply(simulated)]
async fn more_replicas_than_a_write_waits_for_cannot_be_required() {
    const NAME: &str = "min.insync.replicas";
    let (cluster, addresses) = start().await;
    let mut kafka = connect_to_leader(&addresses).await;
    assert_eq!(alter(&mut kafka, &[(NAME, 0, "3")], false).await, 40);
    assert_eq!(alter(&mut kafka, &[(NAME, 0, "2")], false).await, 0);
    let grpc = cluster.client();
    let refused = grpc.create_topic(NewTopic::new("all").config(NAME, "3")).await.unwrap_err();
    assert!(refused.to_string().contains("majority"), "{refused}");
}

/// With `retention=time`, the topic would delete unread records after a minute.
#[apply(simulated)]
async fn a_replaced_configuration_keeps_the_settings_that_tools_do_not_see() {
    let cluster = Cluster::start(1).await;
    let grpc = cluster.client();
    grpc.create_topic(NewTopic::new(TOPIC).config("retention", "consumed")).await.unwrap();
    let mut kafka = Client::connect(cluster.nodes[0].address()).await.unwrap();
    assert_eq!(replace(&mut kafka, &[("retention.ms", "60000")]).await, 0);
    assert_eq!(grpc.describe_topic(TOPIC).await.unwrap().config["retention"], "consumed");
}

/// Tools show only the keys that are not defaults, and send them back.
#[apply(simulated)]
async fn only_other_values_than_the_defaults_count_as_set() {
    let cluster = Cluster::start_with(1, |config| {
        config.limits.topic_defaults.retention_ms = Some(70_000);
    });
    let cluster = cluster.await;
    let grpc = cluster.client();
    grpc.create_topic(NewTopic::new(TOPIC)).await.unwrap();
    let mut kafka = Client::connect(cluster.nodes[0].address()).await.unwrap();
    assert_eq!(configs(&mut kafka).await, []);
    assert_eq!(alter(&mut kafka, &[("retention.ms", 0, "-1")], false).await, 0);
    assert_eq!(configs(&mut kafka).await, pairs(&[("retention.ms", "-1")]));
    assert_eq!(replace(&mut kafka, &[("retention.ms", "-1")]).await, 0);
    assert_eq!(configs(&mut kafka).await, pairs(&[("retention.ms", "-1")]));
    assert_eq!(replace(&mut kafka, &[]).await, 0);
    assert_eq!(configs(&mut kafka).await, []);
}

#[apply(simulated)]
async fn a_node_adds_partitions_although_others_lead_the_existing_ones() {
    let (cluster, addresses) = start().await;
    cluster.client().create_topic(NewTopic::new("wide").partitions(3)).await.unwrap();
    let mut kafka = connect_to_leader(&addresses).await;
    let topic = CreatePartitionsTopic { name: "wide".to_owned(), count: 4, assignments: None };
    let request =
        CreatePartitionsRequest { topics: vec![topic], timeout_ms: 10_000, validate_only: false };
    let added: CreatePartitionsResponse =
        call(&mut kafka, Api::CreatePartitions, 3, &request).await;
    assert_eq!(added.results[0].error_code, 0);
}

#[apply(simulated)]
async fn partitions_are_added_and_records_deleted() {
    let (cluster, addresses) = start().await;
    store(&addresses, &nine_records()).await;
    let mut kafka = connect_to_leader(&addresses).await;
    let topic = CreatePartitionsTopic { name: TOPIC.to_owned(), count: 3, assignments: None };
    let mut request =
        CreatePartitionsRequest { topics: vec![topic], timeout_ms: 10_000, validate_only: false };
    let mut codes = Vec::new();
    for (count, validate_only) in
        [(1, true), (3, true), (3, false), (3, true), (2, false), (-1, false)]
    {
        request.topics[0].count = count;
        request.validate_only = validate_only;
        let add = async || {
            let added: CreatePartitionsResponse =
                call(&mut kafka, Api::CreatePartitions, 3, &request).await;
            added.results[0].error_code
        };
        codes.push(settle(add).await);
    }
    assert_eq!(codes, [37, 0, 0, 37, 37, 37]);

    let partition = |partition_index, offset| DeleteRecordsPartition { partition_index, offset };
    let partitions = vec![partition(0, 4), partition(0, -1), partition(0, 99), partition(-1, 0)];
    let topics = vec![DeleteRecordsTopic { name: TOPIC.to_owned(), partitions }];
    let request = DeleteRecordsRequest { topics, timeout_ms: 10_000 };
    wait_for("the deletion", async || {
        let deleted: DeleteRecordsResponse =
            call(&mut kafka, Api::DeleteRecords, 2, &request).await;
        let codes = deleted.topics[0].partitions.iter().map(|partition| partition.error_code);
        (codes.collect::<Vec<_>>() == [0, 0, 1, 3]).then_some(())
    })
    .await;
    // The node that describes the topic can lag.
    let grpc = cluster.client();
    let log_start = wait_for("three partitions", async || {
        let partitions = grpc.describe_topic(TOPIC).await.unwrap().partitions;
        partitions[0].log_start_offset.filter(|_| partitions.len() == 3)
    })
    .await;
    assert_eq!(log_start, 9);

    let request = DescribeLogDirsRequest::default();
    wait_for("three replicas with their sizes", async || {
        let found: DescribeLogDirsResponse =
            call(&mut kafka, Api::DescribeLogDirs, 4, &request).await;
        let partitions = &found.results[0].topics[0].partitions;
        let have_sizes = partitions.iter().all(|found| found.partition_size > 0);
        (partitions.len() == 3 && have_sizes).then_some(())
    })
    .await;
}

#[apply(simulated)]
async fn each_node_creates_topics_with_a_timeout_of_zero() {
    let (cluster, addresses) = start().await;
    let grpc = cluster.client();
    for (n, address) in addresses.into_iter().enumerate() {
        let name = format!("t{n}");
        let topic = CreatableTopic {
            name: name.clone(),
            num_partitions: 1,
            replication_factor: 1,
            ..CreatableTopic::default()
        };
        let request =
            CreateTopicsRequest { topics: vec![topic], timeout_ms: 0, validate_only: false };
        let mut kafka = Client::connect(address).await.unwrap();
        // Clients ignore the error of such a request.
        let _: CreateTopicsResponse = call(&mut kafka, Api::CreateTopics, 7, &request).await;
        wait_for("the topic", async || grpc.describe_topic(&name).await.ok()).await;
    }
}

#[apply(simulated)]
async fn each_setting_reads_back_as_it_was_written_or_is_refused() {
    let cluster = Cluster::start(1).await;
    let grpc = cluster.client();
    grpc.create_topic(NewTopic::new(TOPIC)).await.unwrap();
    let mut kafka = Client::connect(cluster.nodes[0].address()).await.unwrap();
    let resource = DescribeConfigsResource {
        resource_type: RESOURCE,
        resource_name: TOPIC.to_owned(),
        configuration_keys: None,
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    let all: DescribeConfigsResponse = call(&mut kafka, Api::DescribeConfigs, 4, &request).await;
    for setting in &all.results[0].configs {
        let default = setting.value.as_deref().unwrap();
        for value in [default, "-1", "0", "1", "20971520"] {
            let written = [(&*setting.name, value)];
            if replace(&mut kafka, &written).await != 0 {
                assert_ne!(value, default, "{setting:?}");
                continue;
            }
            assert_eq!(configs(&mut kafka).await, pairs(&written));
            let shown = grpc.describe_topic(TOPIC).await.unwrap().config;
            assert_eq!(shown[&setting.name].replace("unlimited", "-1"), value);
        }
    }
}

#[apply(simulated)]
async fn two_replicas_are_refused_also_in_the_first_versions_of_the_request() {
    let cluster = Cluster::start(3).await;
    let mut client = Client::connect(cluster.nodes[0].address()).await.unwrap();
    for (replication_factor, version, code) in [(2, 7, 38), (2, 0, 38), (3, 1, 0)] {
        let topic = CreatableTopic {
            name: TOPIC.to_owned(),
            num_partitions: 1,
            replication_factor,
            ..CreatableTopic::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], ..CreateTopicsRequest::default() };
        let created: CreateTopicsResponse =
            call(&mut client, Api::CreateTopics, version, &request).await;
        assert_eq!(created.topics[0].error_code, code);
    }
}
