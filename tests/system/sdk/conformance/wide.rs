//! A topic with more partitions than one request may name.

use std::io::Write as _;

use quipu::proto::v1::GroupMode;
use quipu_testing::{Cluster, tls};

use super::{Program, TOPIC, Tasks, Test, leave, wait_for_success};

const PARTITIONS: u32 = 1_200;
const RECORDS: usize = 6_000;

/// Runs each task of a library that uses all partitions of a topic.
pub(in crate::sdk) async fn check(program: Program) {
    tls::require();
    let test = Test::start_on(program, Cluster::new(1)).await;
    test.cluster.create(TOPIC, PARTITIONS, 1).await;
    let sent = Vec::from_iter((0..RECORDS).map(|n| (format!("key-{n}"), format!("order-{n}"))));
    let mut producer = test.start("producer", &["produce"]);
    let lines: String = sent.iter().flat_map(|(key, value)| [key, ":", value, "\n"]).collect();
    producer.0.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
    wait_for_success("the producer", producer).await;
    test.expect_stored_once(&sent).await;

    let follower = test.start("followed", &["follow"]);
    test.wait_for_records("followed", RECORDS).await;
    leave(follower).await;
    test.expect_each_record_once_in_order("followed", RECORDS);
    let mut tasks = vec![vec!["consume", "consumed", "a", "0"]];
    tasks.extend((program.tasks == Tasks::All).then(|| vec!["sink", "sunk"]));
    tasks.extend(test.copiers().iter().map(|&(task, name, _)| vec![task, name, name]));
    for task in &tasks {
        let group = task[1];
        let copies = task.len() == 3;
        if copies {
            test.cluster.create(group, 1, 1).await;
        }
        let mode = if task[0] == "work" { GroupMode::Queue } else { GroupMode::Ordered };
        test.create_group(group, mode).await;
        let member = test.start(group, task);
        test.wait_for_commits(group).await;
        leave(member).await;
        if copies {
            assert_eq!(test.read(group).await.len(), RECORDS, "{group}");
        }
    }
    test.expect_each_record_once_in_order("consumed", RECORDS);
}
