//! The commands for consumer groups.

use quipu::batch;
use quipu::client::{GroupConsumerConfig, ProducerConfig};
use quipu_testing::transactions::records;
use quipu_testing::{Cluster, Servers, command, http1, program};

const GROUP: &str = "billing";
const SOURCE: &str = "orders";

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_manage_a_group() {
    let mut cluster = Servers::start(1).await;
    let client = cluster.client();
    let server = cluster.server(0).addresses().clients.to_string();
    let quipu = async |args: &'static [&'static str]| {
        let server = server.clone();
        let run = move || {
            let mut command = command(program());
            command.env("QUIPU_SERVER", server).args(args).output().unwrap()
        };
        let output = tokio::task::spawn_blocking(run).await.unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    quipu(&["topic", "create", SOURCE, "--partitions", "4", "--replicas", "1"]).await;
    let producer = client.producer(ProducerConfig::new(SOURCE)).await.unwrap();
    let record = batch::Record { value: Some(b"x"), ..Default::default() };
    for n in 0..40 {
        producer.send_to(n % 4, &record).await.unwrap().await.unwrap();
    }
    quipu(&["group", "create", GROUP, "--topic", SOURCE, "--from", "earliest"]).await;
    let altered = quipu(&["group", "alter", GROUP, "--filter", "", "-o", "json"]).await;
    let altered: serde_json::Value = serde_json::from_str(&altered).unwrap();
    assert_eq!(altered["partitions"].as_array().unwrap().len(), 4, "{altered}");
    let read = quipu(&["consume", "--group", GROUP, "--until-end"]).await;
    assert_eq!(read.lines().count(), 40, "{read}");
    let lag = quipu(&["group", "describe", GROUP, "-o", "json"]).await;
    let lag: serde_json::Value = serde_json::from_str(&lag).unwrap();
    for partition in lag["offsets"].as_array().unwrap() {
        assert_eq!(
            (&partition["next_offset"], &partition["lag"]),
            (&10.into(), &0.into()),
            "{lag}"
        );
    }
    let again = quipu(&["consume", "--group", GROUP, "--until-end"]).await;
    assert_eq!(again, "", "the group has read all records");
    let dry = quipu(&["group", "reset", GROUP, "--from", "7", "--dry-run"]).await;
    assert!(dry.contains("10      7"), "{dry}");
    quipu(&["group", "reset", GROUP, "--from", "7", "--topic", "orders:0,1", "--yes"]).await;
    // Partitions are assigned at most once a second, so the next member has to wait for its
    // partitions.
    let mut member = client.group_consumer(GroupConsumerConfig::new(GROUP));
    member.next().await.unwrap();
    member.close().await.unwrap();
    let replay = quipu(&["consume", SOURCE, "--group", GROUP, "--until-end"]).await;
    assert_eq!(replay.lines().count(), 6, "{replay}");
    assert!(quipu(&["group", "list"]).await.contains(GROUP));
    assert!(quipu(&["group", "describe", GROUP]).await.contains("0 members"));
    quipu(&["group", "delete", GROUP, "--yes"]).await;
    cluster.stop(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_records_of_a_compacted_topic_are_found_across_its_gaps() {
    let mut nodes = Cluster::new(1);
    nodes.node(1).set("--storage-compaction-delay=500ms");
    nodes.start_all().await;
    let settings = ["--config=cleanup.policy=compact", "--config=max.compaction.lag.ms=1000"];
    nodes.run(&[&["topic", "create", "table"][..], &settings].concat());
    let keys = Vec::from_iter("abcdddddddddddddd".chars().map(String::from));
    nodes.client().call(records("table", Some(0), &keys)).await.unwrap();
    nodes.wait_for_output(&["consume", "table", "--until-end", "-o", "%o,"], "2,16,").await;
    assert_eq!(nodes.try_run(&["consume", "table", "--last", "3", "-o", "%k"]).stdout, b"bcd");
    let body = http1::get(nodes.node(1).addresses.clients, "/topics/table?last=3").await.body;
    assert_eq!(body.matches(r#""key":"#).count(), 3, "{body}");
}
