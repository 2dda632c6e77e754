//! Members with `group.protocol=consumer`, also in one group with gRPC members.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use quipu::batch::Record;
use quipu::client::{
    GroupConsumerConfig, GroupEvent, GroupStart, NewTopic, OffsetSpec, ProducerConfig,
};
use quipu::kafka::codec::Uuid;
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::groups::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, LeaveGroupRequest,
    LeaveGroupResponse, MemberIdentity, OffsetCommitRequest, OffsetCommitRequestPartition,
    OffsetCommitRequestTopic, OffsetCommitResponse, OffsetDeleteRequest,
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic, OffsetDeleteResponse,
    OffsetFetchRequest, OffsetFetchResponse, TopicPartitions,
};
use quipu::proto::v1::CreateGroupRequest;
use quipu_testing::kafka::{Client, settle};
use quipu_testing::wait_for;
use tokio::time::sleep;

use super::classic::Member as ClassicMember;
use super::{TOPIC, connect_to_leader, nine_records, start, store};
use crate::cluster::Cluster;
use crate::groups::simple::store_batch;
use crate::standby::Pair;
use quipu::kafka::messages::records::MetadataResponse;
use quipu_testing::kafka::metadata_of;

const GROUP: &str = "billing";
const PARTITIONS: u32 = 4;

/// A member that has the partitions that the server gives it.
pub struct Member {
    pub client: Client,
    group: &'static str,
    id: &'static str,
    instance: Option<String>,
    epoch: i32,
    topic: Uuid,
    pub partitions: BTreeSet<i32>,
    /// A regular expression instead of a name.
    pattern: Option<String>,
    /// The partitions in the last successful heartbeat that had some.
    sent: Option<Vec<TopicPartitions>>,
}

impl Member {
    /// Connects to the coordinator of the group.
    pub async fn new(nodes: &[SocketAddr]) -> Self {
        Self {
            client: ClassicMember::connect(nodes).await,
            group: GROUP,
            id: "kafka",
            instance: None,
            epoch: 0,
            topic: Uuid::nil(),
            partitions: BTreeSet::new(),
            pattern: None,
            sent: None,
        }
    }

    /// Sends heartbeats until one is answered, and follows the response. Returns its error code.
    pub async fn heartbeat(&mut self) -> i16 {
        settle(async || {
            let code = self.try_heartbeat().await;
            self.client.follow_coordinator(code).await;
            code
        })
        .await
    }

    async fn try_heartbeat(&mut self) -> i16 {
        let owned = TopicPartitions {
            topic_id: self.topic,
            partitions: self.partitions.iter().copied().collect(),
        };
        let owned = Vec::from_iter(Some(owned).filter(|owned| !owned.partitions.is_empty()));
        // The Java client sends its partitions when it joins, and when they have changed.
        let is_sent = self.epoch == 0 || self.sent.as_ref() != Some(&owned);
        let names = if self.pattern.is_some() { vec![] } else { vec![TOPIC.to_owned()] };
        let request = ConsumerGroupHeartbeatRequest {
            group_id: self.group.to_owned(),
            member_id: self.id.to_owned(),
            instance_id: self.instance.clone(),
            member_epoch: self.epoch,
            subscribed_topic_names: Some(names),
            subscribed_topic_regex: self.pattern.clone(),
            topic_partitions: is_sent.then(|| owned.clone()),
            ..ConsumerGroupHeartbeatRequest::default()
        };
        let api = Api::ConsumerGroupHeartbeat;
        self.sent = None;
        let Ok(response) = self.client.call(api, 1, &request).await else { return -1 };
        let response: ConsumerGroupHeartbeatResponse = response;
        if response.error_code == 0 {
            self.sent = Some(owned);
            self.epoch = response.member_epoch;
            if let Some(assignment) = response.assignment {
                self.partitions.clear();
                for assigned in assignment.topic_partitions {
                    self.topic = assigned.topic_id;
                    self.partitions.extend(assigned.partitions);
                }
            }
        }
        response.error_code
    }

    pub async fn wait_for_partitions(&mut self, count: usize) {
        wait_for("the partitions", async || {
            assert_eq!(self.heartbeat().await, 0);
            (self.partitions.len() == count).then_some(())
        })
        .await;
    }

    pub async fn commit(&mut self, partition: i32) -> i16 {
        self.commit_offset(partition, 0).await
    }

    async fn commit_offset(&mut self, partition: i32, offset: i64) -> i16 {
        settle(async || self.try_commit(partition, offset).await).await
    }

    async fn try_commit(&mut self, partition_index: i32, committed_offset: i64) -> i16 {
        let partition = OffsetCommitRequestPartition {
            partition_index,
            committed_offset,
            ..Default::default()
        };
        let partitions = vec![partition];
        let request = OffsetCommitRequest {
            group_id: self.group.to_owned(),
            generation_id_or_member_epoch: self.epoch,
            member_id: self.id.to_owned(),
            topics: vec![OffsetCommitRequestTopic { name: TOPIC.to_owned(), partitions }],
            ..OffsetCommitRequest::default()
        };
        let response = self.client.call(Api::OffsetCommit, 9, &request).await;
        let response: OffsetCommitResponse = response.unwrap();
        response.topics[0].partitions[0].error_code
    }
}

#[apply(simulated)]
async fn kafka_and_grpc_members_share_the_partitions_of_a_group() {
    let cluster = Cluster::start(3).await;
    let addresses = cluster.addresses();
    let grpc = cluster.client();
    grpc.create_topic(NewTopic::new(TOPIC).partitions(PARTITIONS)).await.unwrap();
    let mut member = Member::new(&addresses).await;
    member.wait_for_partitions(4).await;
    assert_eq!(member.commit(0).await, 0);

    let mut other = grpc.group_consumer(GroupConsumerConfig::new(GROUP));
    let reading = tokio::spawn(async move { while other.next().await.is_ok() {} });
    member.wait_for_partitions(2).await;
    let lost = (0..4).find(|number| !member.partitions.contains(number)).unwrap();
    let kept = *member.partitions.first().unwrap();
    wait_for("the other member", async || {
        assert_eq!(member.heartbeat().await, 0);
        let group = grpc.describe_group(GROUP).await.unwrap();
        let counts: Vec<_> = group.members.iter().map(|member| member.partition_count).collect();
        (counts == [2, 2]).then_some(())
    })
    .await;
    assert_eq!((member.commit(kept).await, member.commit(lost).await), (0, 25));

    reading.abort();
    member.wait_for_partitions(4).await;
    let epoch = std::mem::replace(&mut member.epoch, 999);
    assert_eq!(member.heartbeat().await, 110);
    member.epoch = epoch;
    assert_eq!(member.heartbeat().await, 0);
    member.epoch = -1;
    assert_eq!(member.heartbeat().await, 0);
    assert!(grpc.describe_group(GROUP).await.unwrap().members.is_empty());
}

/// Starts three servers with a topic that has five records.
async fn start_with_records() -> (Cluster, quipu::client::Client) {
    let cluster = Cluster::start(3).await;
    let grpc = cluster.client();
    grpc.create_topic(NewTopic::new(TOPIC).partitions(1)).await.unwrap();
    let producer = grpc.producer(ProducerConfig::new(TOPIC)).await.unwrap();
    for _ in 0..5 {
        producer.send(&Record::default()).await.unwrap().await.unwrap();
    }
    (cluster, grpc)
}

/// Otherwise, the consumer would begin with the first record, although `auto.offset.reset` names
/// the last one.
#[apply(simulated)]
async fn a_member_that_commits_nothing_leaves_no_offset() {
    let (cluster, grpc) = start_with_records().await;
    let addresses = cluster.addresses();
    let mut member = Member::new(&addresses).await;
    member.wait_for_partitions(1).await;
    let mut reader = ClassicMember::new(&addresses).await;
    assert_eq!(reader.committed().await, -1);
    member.epoch = -1;
    assert_eq!(member.heartbeat().await, 0);

    let mut other = grpc.group_consumer(GroupConsumerConfig::new(GROUP));
    while !matches!(other.next().await.unwrap(), GroupEvent::Record(_)) {}
    drop(other);
    assert_eq!(reader.committed().await, -1);
}

#[apply(simulated)]
async fn the_first_group_gets_the_records_that_a_topic_has_kept_for_it() {
    let (cluster, grpc) = start_with_records().await;
    let consumed = [("retention".to_owned(), "consumed".to_owned())];
    grpc.alter_topic(TOPIC, consumed.into(), vec![]).await.unwrap();
    grpc.delete_records(TOPIC, 0, 2).await.unwrap();
    let addresses = cluster.addresses();
    Member::new(&addresses).await.wait_for_partitions(1).await;
    assert_eq!(ClassicMember::new(&addresses).await.committed().await, 2);
}

#[apply(simulated)]
async fn another_group_takes_over_the_kept_records_only_with_an_offset() {
    let (cluster, grpc) = start_with_records().await;
    let consumed = [("retention".to_owned(), "consumed".to_owned())];
    grpc.alter_topic(TOPIC, consumed.into(), vec![]).await.unwrap();
    let addresses = cluster.addresses();
    let mut other = Member { group: "audit", ..Member::new(&addresses).await };
    other.wait_for_partitions(1).await;
    Member::new(&addresses).await.wait_for_partitions(1).await;
    let mut reader = ClassicMember::new(&addresses).await;
    assert_eq!(reader.committed().await, 0);
    assert_eq!(other.commit(0).await, 0);
    assert_eq!(reader.committed().await, -1);
}

/// A client commits its position before it gives a partition back. That must not undo the reset.
#[apply(simulated)]
async fn a_reset_moves_a_running_member() {
    let (cluster, grpc) = start_with_records().await;
    let addresses = cluster.addresses();
    let mut member = Member::new(&addresses).await;
    member.wait_for_partitions(1).await;
    assert_eq!(member.commit_offset(0, 5).await, 0);
    let offset = async || grpc.fetch_offsets(GROUP, vec![]).await.unwrap()[0].next_offset;
    assert_eq!(offset().await, 5);

    grpc.reset_offsets(GROUP, vec![], GroupStart::At(OffsetSpec::Offset(2)), false).await.unwrap();
    assert_eq!(member.commit_offset(0, 5).await, 25);
    member.wait_for_partitions(0).await;
    member.wait_for_partitions(1).await;
    assert_eq!(offset().await, 2);
    assert_eq!(member.commit_offset(0, 3).await, 0);

    // The member changes its subscription before it learns of the reset.
    grpc.reset_offsets(GROUP, vec![], GroupStart::At(OffsetSpec::Offset(1)), false).await.unwrap();
    member.pattern = Some(TOPIC.to_owned());
    member.wait_for_partitions(0).await;
    assert_eq!(member.commit_offset(0, 3).await, 25);
    member.wait_for_partitions(1).await;
    assert_eq!(offset().await, 1);
}

#[apply(simulated)]
async fn tools_change_a_group_that_runs() {
    let cluster = Cluster::start(3).await;
    let addresses = cluster.addresses();
    let grpc = cluster.client();
    for name in [TOPIC, "new"] {
        grpc.create_topic(NewTopic::new(name).partitions(PARTITIONS)).await.unwrap();
    }
    let mut member = Member::new(&addresses).await;
    member.epoch = -1;
    assert_eq!(member.commit(0).await, 0);
    member.epoch = 0;
    (member.pattern, member.instance) = (Some("new".to_owned()), Some("shop".to_owned()));
    member.wait_for_partitions(4).await;

    let mut tool = ClassicMember::connect(&addresses).await;
    let group_id = GROUP.to_owned();
    let request = OffsetFetchRequest { group_id: group_id.clone(), ..Default::default() };
    let found: OffsetFetchResponse = tool.call(Api::OffsetFetch, 7, &request).await.unwrap();
    assert_eq!(
        (found.topics.len(), found.topics[0].partitions.len()),
        (1, 1),
        "only committed ones"
    );

    let of_topic = |name: &str| OffsetDeleteRequestTopic {
        name: name.to_owned(),
        partitions: vec![OffsetDeleteRequestPartition::default()],
    };
    let topics = vec![of_topic("new"), of_topic(TOPIC)];
    let request = OffsetDeleteRequest { group_id: group_id.clone(), topics };
    let deleted: OffsetDeleteResponse = tool.call(Api::OffsetDelete, 0, &request).await.unwrap();
    let codes = deleted.topics.iter().map(|topic| topic.partitions[0].error_code);
    assert_eq!(codes.collect::<Vec<_>>(), [86, 0], "the members read the first topic");

    let wanted = ["other", "shop"].map(|instance| MemberIdentity {
        group_instance_id: Some(instance.to_owned()),
        ..MemberIdentity::default()
    });
    let request = LeaveGroupRequest { group_id, members: wanted.into(), ..Default::default() };
    let left: LeaveGroupResponse = tool.call(Api::LeaveGroup, 5, &request).await.unwrap();
    let codes = left.members.iter().map(|member| member.error_code);
    assert_eq!((left.error_code, codes.collect::<Vec<_>>()), (0, vec![25, 0]));
    assert_eq!(grpc.describe_group(GROUP).await.unwrap().members.len(), 0);
}

/// The clients of a service are restarted one by one with the other protocol.
#[apply(simulated)]
async fn members_of_the_other_protocol_wait_until_the_last_one_has_left() {
    let (cluster, grpc) = start_with_records().await;
    let addresses = cluster.addresses();
    let mut old = ClassicMember::new(&addresses).await;
    old.join().await;
    assert_eq!(old.commit(3).await, 0);
    let mut new = Member::new(&addresses).await;
    assert_eq!(new.try_heartbeat().await, 14);
    assert_eq!((old.heartbeat().await, old.commit(4).await), (0, 0));
    old.leave().await;
    new.wait_for_partitions(1).await;
    assert_eq!(grpc.fetch_offsets(GROUP, vec![]).await.unwrap()[0].next_offset, 4);
    assert_eq!(new.commit_offset(0, 5).await, 0);

    assert_eq!(old.try_join().await, 14);
    new.epoch = -1;
    assert_eq!(new.heartbeat().await, 0);
    wait_for("the old protocol", async || old.try_join().await == 0).await;
    assert_eq!(old.committed().await, 5);
}

#[apply(simulated)]
async fn an_instance_id_belongs_to_one_client_at_a_time() {
    let cluster = Cluster::start(3).await;
    let addresses = cluster.addresses();
    let grpc = cluster.client();
    grpc.create_topic(NewTopic::new(TOPIC).partitions(PARTITIONS)).await.unwrap();
    // In version 0, the server chooses the id.
    let request = ConsumerGroupHeartbeatRequest {
        group_id: "other".to_owned(),
        subscribed_topic_names: Some(vec![TOPIC.to_owned()]),
        topic_partitions: Some(vec![]),
        ..ConsumerGroupHeartbeatRequest::default()
    };
    let mut old = ClassicMember::connect(&addresses).await;
    let api = Api::ConsumerGroupHeartbeat;
    let joined: ConsumerGroupHeartbeatResponse = old.call(api, 0, &request).await.unwrap();
    assert!(joined.error_code == 0 && joined.member_id.unwrap().len() == 36);

    let mut members = Vec::new();
    for id in ["first", "second"] {
        let mut member = Member::new(&addresses).await;
        (member.id, member.instance) = (id, Some("shop".to_owned()));
        members.push(member);
    }
    // A client can commit before it joins. It has an id from the beginning.
    members[0].epoch = -1;
    assert_eq!(members[0].commit(0).await, 0);
    members[0].epoch = 0;
    members[0].wait_for_partitions(4).await;
    // Clients name their instance only when they join.
    members[0].instance = None;
    members[0].pattern = Some(TOPIC.to_owned());
    assert_eq!(members[0].heartbeat().await, 0);
    assert_eq!(members[1].heartbeat().await, 111);
    members[0].epoch = -2;
    assert_eq!(members[0].heartbeat().await, 0);
    members[1].wait_for_partitions(4).await;
}

#[apply(simulated)]
async fn a_pattern_also_matches_topics_that_are_created_later() {
    let cluster = Cluster::start(3).await;
    let grpc = cluster.client();
    let addresses = cluster.addresses();
    let mut member = Member::new(&addresses).await;
    member.pattern = Some("ord.*s".to_owned());
    assert_eq!(member.heartbeat().await, 0);
    for name in ["other-orders", TOPIC] {
        grpc.create_topic(NewTopic::new(name).partitions(PARTITIONS)).await.unwrap();
    }
    member.wait_for_partitions(4).await;
    member.pattern = Some("ord(".to_owned());
    assert_eq!(member.heartbeat().await, 128);

    let orders = member.topic;
    member.pattern = Some("other-.*".to_owned());
    assert_eq!(member.heartbeat().await, 0);
    assert!(
        member.partitions.is_empty() || member.topic != orders,
        "partitions of the old pattern"
    );
    member.wait_for_partitions(4).await;
    assert_ne!(member.topic, orders);
}

/// The member joins again, and must learn of partitions that it has got since its last heartbeat.
#[apply(simulated)]
async fn a_member_gets_all_partitions_although_its_subscription_changes() {
    let cluster = Cluster::start(3).await;
    let grpc = cluster.client();
    let addresses = cluster.addresses();
    grpc.create_topic(NewTopic::new(TOPIC).partitions(PARTITIONS)).await.unwrap();
    let mut members = Vec::new();
    for id in ["first", "second"] {
        let mut member = Member::new(&addresses).await;
        member.id = id;
        assert_eq!(member.heartbeat().await, 0);
        members.push(member);
    }
    wait_for("two partitions for each member", async || {
        for member in &mut members {
            assert_eq!(member.heartbeat().await, 0);
        }
        members.iter().all(|member| member.partitions.len() == 2).then_some(())
    })
    .await;
    // The next heartbeat does not name the partitions any more.
    assert_eq!(members[0].heartbeat().await, 0);
    let mut leaving = members.pop().unwrap();
    leaving.epoch = -1;
    assert_eq!(leaving.heartbeat().await, 0);
    wait_for("all partitions", async || {
        let group = grpc.describe_group(GROUP).await.ok()?;
        (group.members.len() == 1 && group.members[0].partition_count == 4).then_some(())
    })
    .await;
    members[0].pattern = Some(TOPIC.to_owned());
    let former_epoch = members[0].epoch;
    members[0].wait_for_partitions(4).await;
    // The response with the new epoch can arrive after the next commit was sent.
    members[0].epoch = former_epoch;
    assert_eq!((members[0].commit(0).await, members[0].heartbeat().await), (0, 0));
    assert_ne!(members[0].epoch, former_epoch);
}

#[apply(simulated)]
async fn a_member_keeps_its_partitions_when_the_coordinator_is_killed() {
    let (mut nodes, addresses) = start().await;
    let mut member = Member::new(&addresses).await;
    member.wait_for_partitions(1).await;
    let epoch = member.epoch;
    let coordinator = nodes.client().describe_cluster().await.unwrap().metadata_leader_id;
    nodes.node(coordinator).kill();
    // A member gives a partition back if it has no leader for two seconds.
    connect_to_leader(&addresses).await;
    member.client = ClassicMember::connect(&addresses).await;
    wait_for("the new coordinator", async || member.heartbeat().await == 0).await;
    assert!(member.epoch > epoch && member.partitions.len() == 1, "{:?}", member.partitions);
}

/// The member commits its old position, and does not name its partitions to the new coordinator.
#[apply(simulated)]
async fn a_reset_has_an_effect_although_the_coordinator_is_killed() {
    let (mut nodes, addresses) = start().await;
    store(&addresses, &nine_records()).await;
    let mut member = Member::new(&addresses).await;
    member.wait_for_partitions(1).await;
    assert_eq!((member.commit_offset(0, 5).await, member.heartbeat().await), (0, 0));
    let grpc = nodes.client();
    grpc.reset_offsets(GROUP, vec![], GroupStart::At(OffsetSpec::Offset(2)), false).await.unwrap();
    let coordinator = grpc.describe_cluster().await.unwrap().metadata_leader_id;
    nodes.node(coordinator).kill();
    member.client = ClassicMember::connect(&addresses).await;
    assert_eq!(member.heartbeat().await, 110);
    assert_ne!(member.commit_offset(0, 5).await, 0);
    member.epoch = 0;
    member.partitions.clear();
    member.wait_for_partitions(1).await;
    let offset = grpc.fetch_offsets(GROUP, vec![]).await.unwrap()[0].next_offset;
    assert_eq!((offset, member.commit_offset(0, 3).await), (2, 0));
}

/// Clients follow only if a topic keeps its id, and if the epochs of its leaders rise.
#[apply(simulated)]
async fn a_group_continues_in_the_new_primary() {
    let mut pair = Pair::start(1).await;
    let [old, new] = pair.clusters.each_ref().map(Cluster::addresses);
    let topic_in = async |nodes: &[SocketAddr]| {
        let mut client = super::connect_to_leader(nodes).await;
        let found = client.call(Api::Metadata, 12, &metadata_of(TOPIC)).await;
        let MetadataResponse { mut topics, .. } = found.unwrap();
        (client, topics.remove(0))
    };
    let mut member = Member::new(&old).await;
    member.wait_for_partitions(1).await;
    assert_eq!(member.commit_offset(0, 50).await, 0);
    let (mut connection, before) = topic_in(&old).await;
    pair.switch_over().await;
    assert!(connection.ends().await);
    let (_, after) = topic_in(&new).await;
    assert_eq!(after.topic_id, before.topic_id);
    assert!(after.partitions[0].leader_epoch > before.partitions[0].leader_epoch);
    let mut member = ClassicMember::new(&new).await;
    member.join().await;
    assert_eq!((member.committed().await, member.commit(60).await), (50, 0));
}

#[apply(simulated)]
async fn the_lag_of_a_partition_is_unknown_before_the_first_commit() {
    let cluster = Cluster::start(1).await;
    let grpc = cluster.client();
    grpc.create_topic(NewTopic::new(TOPIC).partitions(PARTITIONS)).await.unwrap();
    // The last partition stays empty.
    for partition in 0..PARTITIONS - 1 {
        store_batch(&grpc, TOPIC, partition, 100).await.unwrap();
    }
    let mut member = Member::new(&cluster.addresses()).await;
    member.wait_for_partitions(4).await;
    let is_listed_with = async |lag, is_lower_bound| {
        let listed = &grpc.list_groups("").await.unwrap()[0];
        (listed.lag, listed.lag_is_lower_bound) == (lag, is_lower_bound)
    };
    wait_for("an unknown lag", async || is_listed_with(None, true).await).await;

    assert_eq!(member.commit(0).await, 0);
    let offsets = grpc.fetch_offsets(GROUP, Vec::new()).await.unwrap();
    let lags = Vec::from_iter(offsets.iter().map(|offset| offset.lag));
    assert_eq!(lags, [Some(100), None, None, Some(0)]);
    assert_eq!(grpc.describe_group(GROUP).await.unwrap().members[0].lag, None);
    wait_for("a lower bound", async || is_listed_with(Some(100), true).await).await;

    for partition in [1, 2] {
        assert_eq!(member.commit_offset(partition, 40).await, 0);
    }
    wait_for("the whole lag", async || is_listed_with(Some(220), false).await).await;
}

#[apply(simulated)]
async fn a_lag_without_the_leaderless_partitions_is_a_lower_bound() {
    let mut cluster = Cluster::start(3).await;
    let grpc = cluster.client();
    cluster.create_topic(3, 1).await;
    for partition in 0..3 {
        store_batch(&grpc, TOPIC, partition, 100).await.unwrap();
    }
    quipu_testing::queues::create_group_of(&grpc, GROUP, &[TOPIC]).await;
    let is_listed_with = async |lag, is_lower_bound| {
        let Ok(listed) = grpc.list_groups("").await else { return false };
        (listed[0].lag, listed[0].lag_is_lower_bound) == (Some(lag), is_lower_bound)
    };
    wait_for("the whole lag", async || is_listed_with(300, false).await).await;
    cluster.node(3).kill();
    wait_for("a lower bound", async || is_listed_with(200, true).await).await;
}

/// librdkafka works through a backlog one partition after another.
#[apply(simulated)]
async fn a_member_is_stalled_only_if_it_advances_on_no_node() {
    let cluster = Cluster::start(3).await;
    let grpc = cluster.client();
    cluster.create_topic(3, 3).await;
    let mut member = Member::new(&cluster.addresses()).await;
    member.wait_for_partitions(3).await;
    for partition in 0..3 {
        store_batch(&grpc, TOPIC, partition, 100).await.unwrap();
        assert_eq!(member.commit_offset(partition as i32, 1).await, 0);
    }
    let is_stalled =
        async || grpc.describe_group(GROUP).await.unwrap().members[0].stalled_since_ms > 0;
    for offset in 2..40 {
        assert_eq!((member.heartbeat().await, member.commit_offset(0, offset).await), (0, 0));
        sleep(Duration::from_secs(1)).await;
        assert!(!is_stalled().await, "at offset {offset}");
    }
    wait_for("the stall", async || member.heartbeat().await == 0 && is_stalled().await).await;
}

#[apply(simulated)]
async fn commits_without_a_member_keep_a_group_from_expiring() {
    let (cluster, addresses) = start().await;
    let client = cluster.client();
    let expiring = CreateGroupRequest {
        name: GROUP.into(),
        topics: vec![TOPIC.into()],
        start: Some(GroupStart::At(OffsetSpec::Earliest).into()),
        idle_expiry_ms: 10_000,
        ..Default::default()
    };
    let group = client.create_group(expiring).await.unwrap();
    let mut job = Member { epoch: -1, ..Member::new(&addresses).await };
    for _ in 0..6 {
        assert_eq!(job.commit_offset(0, 0).await, 0);
        sleep(Duration::from_secs(4)).await;
        assert_eq!(client.describe_group(GROUP).await.unwrap().id, group.id);
    }
}
