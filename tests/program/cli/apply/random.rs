//! Applies random files to one cluster, while the command and the leader of the metadata are
//! killed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use proptest::prelude::Rng as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use quipu_testing::{Cluster, wait_for};
use serde_json::{Value, json};

use super::{apply, dump};
use crate::cli::command::{json, out, text};
use crate::cli::confirmation::{fill, run};

struct Dice(TestRng);

impl Dice {
    fn below(&mut self, count: usize) -> usize {
        self.0.next_u32() as usize % count
    }

    fn some(&mut self, names: &[&'static str]) -> Vec<&'static str> {
        names.iter().copied().filter(|_| self.below(4) > 0).collect()
    }

    /// Sets a key to one of the values, or leaves it out.
    fn set(&mut self, object: &mut Value, key: &str, values: &[Value]) {
        if let Some(value) = values.get(self.below(values.len() * 2)) {
            object[key] = value.clone();
        }
    }
}

/// Returns a file as `quipu dump -o json` prints it. What cannot be changed depends on the name.
fn random_file(dice: &mut Dice, round: usize) -> Value {
    let mut file = json!({"topics": {}, "groups": {}, "queues": {}, "exchanges": {}});
    let mut topics = dice.some(&["t1", "t2", "t3"]);
    topics.insert(0, "t0");
    for &name in &topics {
        let mut config = json!({"max.record.bytes": "64KiB"});
        dice.set(&mut config, "retention.ms", &[json!("7d"), json!("1d"), json!("1ms")]);
        dice.set(&mut config, "cleanup.policy", &[json!("compact"), json!("delete")]);
        file["topics"][name] = json!({"partitions": 1 + round / 8, "config": config});
    }
    for name in dice.some(&["g1", "g2"]) {
        let mut read = dice.some(&topics[1..]);
        read.insert(0, "t0");
        file["groups"][name] = json!({"topics": read});
        dice.set(&mut file["groups"][name], "filter", &[json!("key = 'a'"), json!("key = 'b'")]);
    }
    let mut queues = dice.some(&["q1", "q2", "q3"]);
    queues.insert(0, "q0");
    for &name in &queues {
        let mut queue = json!({});
        dice.set(&mut queue, "max-attempts", &[json!(3), json!("unlimited")]);
        dice.set(&mut queue, "ttl", &[json!("1h"), json!("1ms")]);
        if name != "q0" && dice.below(2) == 0 {
            queue["max-length"] = json!([1, 1000][dice.below(2)]);
            dice.set(&mut queue, "dead-letter-exchange", &[json!("dead")]);
        } else {
            queue["own-topic"] = json!({"partitions": 1});
            dice.set(&mut queue, "breaker", &[json!(5)]);
            dice.set(&mut queue, "filter", &[json!("key = 'a'")]);
        }
        file["queues"][name] = queue;
    }
    file["exchanges"]["dead"] = json!({"type": "fanout", "bindings": [{"queue": "q0"}]});
    for name in dice.some(&["x1", "x2"]) {
        let bound = dice.some(&queues).into_iter().map(|queue| json!({"queue": queue, "key": "#"}));
        let bindings = Vec::from_iter(bound);
        file["exchanges"][name] = json!({"type": "topic"});
        if !bindings.is_empty() {
            file["exchanges"][name]["bindings"] = bindings.into();
        }
    }
    file
}

/// Returns the id of each topic, and the first offset of the partition that has its records.
async fn beginnings(cluster: &Cluster) -> BTreeMap<String, (String, u64)> {
    let client = cluster.client();
    let mut found = BTreeMap::new();
    for topic in client.list_topics("").await.unwrap() {
        let start = wait_for("a leader", async || {
            client.describe_topic(&topic.name).await.ok()?.partitions[0].log_start_offset
        });
        found.insert(topic.name.clone(), (topic.id.clone(), start.await));
    }
    found
}

/// Returns the objects that may lose records by a plan: those with a loss, and new ones with a
/// limit.
fn endangered(plan: &Value) -> Vec<String> {
    let mut names = Vec::new();
    for change in plan["changes"].as_array().unwrap() {
        let details = change["details"].to_string();
        let limits = ["1ms", "compact", "filter", "max-length: 1\""];
        if change["action"] == "create" && limits.iter().any(|limit| details.contains(limit)) {
            names.push(change["name"].as_str().unwrap().to_owned());
        }
        let losses = change["losses"].as_array().unwrap().iter();
        names.extend(losses.map(|loss| loss["object"].as_str().unwrap().to_owned()));
    }
    names
}

async fn check(seed: u8, rounds: usize) {
    let mut dice = Dice(TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]));
    let mut cluster = Cluster::start(3).await;
    let mut announced = BTreeSet::new();
    let mut interruptions = 0;
    for round in 0..rounds {
        let before = beginnings(&cluster).await;
        for topic in before.keys() {
            fill(&cluster, topic, 3).await;
        }
        let file = random_file(&mut dice, round);
        println!("round {round}: {file}");
        let path = cluster.root().join("random.json");
        fs::write(&path, file.to_string()).unwrap();
        let line = format!("apply {} --prune --yes -o json", path.display());

        let unchanged = dump(&cluster);
        let (mut process, printed) =
            cluster.start_command(&Vec::from_iter(line.split(' ')), "plan");
        while dump(&cluster) == unchanged && process.exit_status().is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        interruptions += usize::from(process.exit_status().is_none());
        drop(process);
        let printed = fs::read_to_string(printed).unwrap();
        announced.extend(endangered(&serde_json::from_str(&printed).unwrap()));
        let mut victim = None;
        if round % 3 == 1 {
            let leader = cluster.client().describe_cluster().await.unwrap().metadata_leader_id;
            cluster.node(leader).kill();
            victim = Some(leader);
        }
        // A request of the killed command can still arrive, and a new leader takes a moment.
        for attempt in 0.. {
            let output = run(&cluster, &line);
            if let Ok(plan) = serde_json::from_slice(&output.stdout) {
                announced.extend(endangered(&plan));
            }
            if output.status.success() {
                break;
            }
            println!("attempt {attempt}: {}", text(&output.stderr));
            assert!(attempt < 3, "{output:?}");
        }
        if let Some(node) = victim {
            cluster.node(node).start();
            cluster.wait_until_healthy().await;
        }

        assert_eq!(json(&run(&cluster, &line))["changes"], json!([]));
        assert_eq!(json(&run(&cluster, "dump -o json")), file);
        assert_eq!(out(&apply(&cluster, dump(&cluster), "--prune")), "nothing to change\n");
        let after = beginnings(&cluster).await;
        for (topic, beginning) in &before {
            let is_kept = after.get(topic) == Some(beginning);
            assert!(is_kept || announced.contains(topic), "{topic} has lost records silently");
        }
        let exists = |section: &str, name: &String| file[section].get(name).is_some();
        announced.retain(|name| exists("topics", name) || exists("queues", name));
    }
    println!("{interruptions} of {rounds} commands were killed before their end");
}

#[tokio::test(flavor = "multi_thread")]
async fn random_files_are_reached_despite_interruptions() {
    check(1, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn many_random_files_are_reached_despite_interruptions() {
    check(2, 24).await;
}
