//! Remedies for groups, queues and transactions that make no progress.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quipu::client::OffsetSpec;
use quipu::proto::v1::{CreateGroupRequest, NackRequest, ReceiveRequest};
use tokio::time::sleep;

use super::{Site, runbook};
use crate::programs::TOOLS;

on_both_sizes! {
    failing_and_expiring_queues,
    missed_records,
    #[ignore = "the finding takes a minute"]
    open_transaction_without_tls,
    #[ignore = "the finding takes five minutes"]
    stalled_member,
    #[ignore = "the finding takes ten minutes"]
    forgotten_link_without_tls,
    #[ignore = "creates 8,000 groups"]
    too_many_groups,
    #[ignore = "makes a million dead letters"]
    full_queue,
}

async fn failing_and_expiring_queues(nodes: u64) {
    let site = Site::start(nodes).await;
    site.run("quipu queue create jobs --topic orders --from earliest");
    site.try_run("quipu consume --queue jobs --max-records 30 --exec false");
    for step in ["dead-letters", "--pause", "--resume", "redrive"] {
        site.run(&runbook("QueueFailing", step, &[]));
    }
    site.run("quipu consume --queue jobs --max-records 30 | sort -n | diff - <(seq 30)");

    // A worker that never finishes its record keeps the queue behind.
    site.run("quipu queue create late --topic orders --from earliest");
    let receive = ReceiveRequest { group: "late".into(), lease_ms: 600_000, ..Default::default() };
    site.0.client().call(receive).await.unwrap();
    site.run("quipu queue alter late --ttl 1s --yes");
    site.cure("time to live").await;
    site.expect_numbers(30).await;
}

/// The finding stays for an hour, so the test checks that the group misses nothing further.
async fn missed_records(nodes: u64) {
    let site = Site::start(nodes).await;
    site.run("quipu group create jobs --topic orders --from earliest");
    site.run("quipu topic alter orders --keep 1s --yes");
    site.expect_numbers(0).await;
    site.run("quipu consume --group jobs --until-end");
    site.remedy("has missed").await;
    site.wait_for(&runbook("GroupRecordsMissed", "--keep", &[])).await;
    site.produce(1, 30);
    site.run("quipu consume --group jobs --until-end | sort -n | diff - <(seq 30)");
    site.wait_for(&runbook("GroupLag", "delete", &[])).await;
    site.expect_end_of("has missed").await;
}

async fn open_transaction_without_tls(nodes: u64) {
    let site = Site::start(nodes).await;
    let abandon = "import os, confluent_kafka
producer = confluent_kafka.Producer({
    'bootstrap.servers': os.environ['QUIPU_SERVER'],
    'transactional.id': 'shop',
    'transaction.timeout.ms': 900000,
})
producer.init_transactions()
producer.begin_transaction()
producer.produce('orders', 'never committed')
producer.flush()
os._exit(0)";
    site.run(&format!("{TOOLS}/python/bin/python -c \"{abandon}\""));
    site.produce(31, 60);
    assert!(site.run(&runbook("TransactionOpen", "list", &[])).contains("shop"));
    let abort = runbook("TransactionOpen", "abort", &[("ID", "shop")]);
    assert!(site.remedy("readers wait").await.contains(&abort));
    site.cure("readers wait").await;
    site.expect_numbers(60).await;
}

async fn stalled_member(nodes: u64) {
    let site = Site::start(nodes).await;
    site.run("quipu group create jobs --topic orders --from latest");
    site.run("echo 31 | quipu produce orders --partition 0");
    let _member = site.0.start_command(&["consume", "--group", "jobs", "--no-commit"], "member");
    sleep(Duration::from_mins(5)).await;
    let skip = runbook("MemberStalled", "skip", &[(":N", ":0")]);
    assert!(site.remedy("committed nothing").await.contains(&skip));
    let skipped = site.run(&format!("{skip} --yes"));
    assert!(skipped.contains(r#""value":"31""#), "{skipped}");
    site.expect_end_of("committed nothing").await;
    site.expect_numbers(31).await;
}

async fn forgotten_link_without_tls(nodes: u64) {
    let origin = Site::start(nodes).await;
    origin.run("quipu group create jobs --topic orders --from earliest");
    origin.run("quipu topic alter orders --keep until-consumed --yes");
    drop(origin.copy().await);
    origin.produce(31, 60);
    sleep(Duration::from_mins(10)).await;
    let remedy = origin.remedy("kept for it").await;
    origin.follow(remedy.split_once("there;").unwrap().1).await;
    origin.expect_end_of("kept for it").await;
    origin.expect_numbers(60).await;
}

async fn too_many_groups(nodes: u64) {
    let site = Site::start(nodes).await;
    let client = site.0.client();
    let create = async |n| {
        let request = CreateGroupRequest {
            name: format!("job-{n}"),
            topics: vec!["future*".to_owned()],
            start: Some(OffsetSpec::Earliest.into()),
            ..CreateGroupRequest::default()
        };
        client.create_group(request).await.unwrap();
    };
    stream::iter(0..8_000).for_each_concurrent(32, create).await;
    site.follow(&site.remedy("of at most").await.replace("delete`", "delete job-0`")).await;
    site.expect_end_of("of at most").await;
}

async fn full_queue(nodes: u64) {
    let site = Site::empty(nodes).await;
    let client = site.0.client();
    site.run("quipu queue create jobs --partitions 1; seq 1000001 | quipu produce jobs");
    let receive = ReceiveRequest { group: "jobs".into(), max_records: 1_000, ..Default::default() };
    let next_receipts = async || {
        let deliveries = client.call(receive.clone()).await.unwrap().deliveries;
        let receipts: Vec<_> = deliveries.into_iter().map(|it| it.receipt).collect();
        (!receipts.is_empty()).then_some(receipts)
    };
    while let Some(receipts) = next_receipts().await {
        let nack = NackRequest { receipts, dead_letter: true, ..Default::default() };
        client.call(nack).await.unwrap();
    }
    let remedy = site.remedy("is full").await;
    assert!(remedy.contains(&runbook("QueueFull", "drop", &[])));
    site.follow(remedy.split_once(", or").unwrap().1).await;
    site.expect_end_of("is full").await;
    assert!(site.run("quipu consume --queue jobs --until-end --ack").ends_with("1000001\n"));
    site.wait_for(&runbook("QueueFull", "--partitions", &[("orders", "jobs"), ("N", "2")])).await;
}
