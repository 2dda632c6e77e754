//! The cases for the consumers of libraries. Each has a new group, which reads the backlog.

use quipu::client::{Append, ProducerRecord};
use quipu::proto::v1::{FetchRequest, GroupMode, StoredRecord, UnsubscribeRequest};
use quipu_testing::transactions::records;
use quipu_testing::wait_for;
use rustix::process::Signal;

use super::{BACKLOG, Test, exit_of, leave, wait_for_success};

/// The group with a short session timeout.
pub(super) const IMPATIENT: &str = "impatient";

impl Test {
    pub(super) async fn check_consumers_of_library(&self) {
        self.a_deployment_adds_and_removes_a_topic().await;
        self.a_thawed_member_stops_if_its_group_was_created_again().await;
    }

    pub(super) async fn check_batches_and_manual_commits(&self) {
        self.a_slow_sink_gets_full_batches().await;
        self.manual_commits_survive_rebalances().await;
    }

    pub(super) async fn records_are_written_back_unchanged(&self) {
        self.cluster.create("original", 1, 3).await;
        self.cluster.create("copied", 1, 3).await;
        let headers = [("a", Some(&b"1"[..])), ("null", None), ("a", Some(b""))];
        for (key, value) in [(Some(&b""[..]), None), (None, Some(&b""[..]))] {
            let event_time_ms = key.map(|_| 1_700_000_000_001);
            let record = ProducerRecord { key, value, headers: &headers, event_time_ms };
            self.client.append(Append::new("original", &[record])).await.unwrap();
        }
        wait_for_success("the copy", self.start("copied", &["copy", "original", "copied"])).await;
        let records = async |topic: &str| {
            let fetch =
                FetchRequest { topic: topic.into(), leader_only: true, ..Default::default() };
            let records = self.client.call(fetch).await.unwrap().records.into_iter();
            Vec::from_iter(records.map(|record| StoredRecord { append_time_ms: 0, ..record }))
        };
        assert_eq!(records("copied").await, records("original").await);
    }

    async fn a_slow_sink_gets_full_batches(&self) {
        self.create_group("sink", GroupMode::Ordered).await;
        let sink = self.start("sink", &["sink", "sink"]);
        self.wait_for_commits("sink").await;
        leave(sink).await;
        self.expect_each_record_once_in_order("sink", BACKLOG);
        // No single partition has that many records.
        assert!(self.processed("sink").iter().any(|record| record.member == "6000"));
    }

    async fn manual_commits_survive_rebalances(&self) {
        self.create_group("manual", GroupMode::Ordered).await;
        let mut members = Vec::new();
        for name in ["a", "b", "c"] {
            members.push(self.start("manual", &["collect", "manual", name]));
            self.wait_for_progress("manual", name).await;
        }
        for member in members {
            leave(member).await;
        }
        let rest = self.start("manual", &["consume", "manual", "d", "0"]);
        self.wait_for_commits("manual").await;
        leave(rest).await;
        self.expect_each_record_once_in_order("manual", BACKLOG);
    }

    /// Continues with the group `calm`, which has finished the backlog.
    async fn a_deployment_adds_and_removes_a_topic(&self) {
        self.cluster.create("refunds", 4, 3).await;
        let old = self.start("deployed", &["consume", "calm", "old", "0"]);
        let new = self.start("deployed", &["consume", "calm", "new", "0", "refunds"]);
        wait_for("both versions", async || {
            self.client.describe_group("calm").await.unwrap().members.len() == 2
        })
        .await;
        for partition in 0..4 {
            self.client
                .call(records("refunds", Some(partition), &["refund".into()]))
                .await
                .unwrap();
        }
        self.wait_for_commits("calm").await;
        let remove =
            UnsubscribeRequest { group: "calm".into(), topic: "refunds".into(), force: false };
        self.client.call(remove.clone()).await.unwrap_err();
        leave(new).await;
        assert_eq!(self.client.call(remove).await.unwrap().group.unwrap().topics, ["orders"]);
        leave(old).await;
        let members = self.processed("deployed").into_iter().map(|record| record.member);
        assert_eq!(Vec::from_iter(members), ["new"; 4]);
    }

    async fn a_thawed_member_stops_if_its_group_was_created_again(&self) {
        self.create_group(IMPATIENT, GroupMode::Ordered).await;
        let member = self.start_member(IMPATIENT, "a");
        self.wait_for_progress(IMPATIENT, "a").await;
        member.signal(Signal::STOP);
        wait_for("the end of the session", async || {
            self.client.delete_group(IMPATIENT, false).await.is_ok()
        })
        .await;
        self.create_group(IMPATIENT, GroupMode::Ordered).await;
        let before = self.processed(IMPATIENT).len();
        member.signal(Signal::CONT);
        assert!(!exit_of(member).await.success());
        assert!(self.processed(IMPATIENT).len() <= before + 1, "it may only finish its record");
    }
}
