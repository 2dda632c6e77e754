//! The creation and deletion of groups.

use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{
    CreateGroupRequest, DeleteGroupRequest, DescribeGroupRequest, ListGroupsRequest, LogBoundary,
    OffsetSpec,
};
use quipu_testing::members::{GROUP, Member, TOPIC, group, outcome, reason};
use quipu_testing::wait_for;

use super::{channel, create_topic, groups, produce};
use crate::cluster::Cluster;

#[apply(simulated)]
async fn all_nodes_can_create_describe_list_and_delete_groups() {
    let cluster = Cluster::start(3).await;
    create_topic(&cluster, TOPIC, 2).await;
    let created = groups(&cluster, 0).create_group(group()).await.unwrap().into_inner();
    let created = created.group.unwrap();
    let describe = DescribeGroupRequest { group: GROUP.to_owned(), ..Default::default() };
    for n in 0..3 {
        let mut client = groups(&cluster, n);
        let found = client.describe_group(describe.clone()).await.unwrap().into_inner();
        assert_eq!(found.group.as_ref(), Some(&created));
        let listed = client.list_groups(ListGroupsRequest::default()).await.unwrap();
        assert_eq!(listed.into_inner().groups[0].id, created.id);
    }
    assert_eq!((created.partitions.len(), created.session_timeout_ms), (2, 3_000));
    let error = groups(&cluster, 1).create_group(group()).await.unwrap_err();
    assert_eq!(reason(&error), "GROUP_EXISTS");

    let _member = Member::join(cluster.nodes[2].address()).await;
    let delete =
        |force| DeleteGroupRequest { group: GROUP.to_owned(), force, ..Default::default() };
    let error = groups(&cluster, 1).delete_group(delete(false)).await.unwrap_err();
    assert_eq!(reason(&error), "GROUP_NOT_EMPTY");
    groups(&cluster, 1).delete_group(delete(true)).await.unwrap();
    let error = groups(&cluster, 0).describe_group(describe).await.unwrap_err();
    assert_eq!(reason(&error), "UNKNOWN_GROUP");
}

#[apply(simulated)]
async fn invalid_groups_are_rejected() {
    let cluster = Cluster::start(1).await;
    create_topic(&cluster, TOPIC, 1).await;
    let place = |place| Some(OffsetSpec { spec: Some(place), ..Default::default() });
    let topics = |topics: &[&str]| topics.iter().map(|topic| (*topic).to_owned()).collect();
    let bad: Vec<(CreateGroupRequest, &str)> = vec![
        (CreateGroupRequest { name: "../x".into(), ..group() }, "INVALID_NAME"),
        (CreateGroupRequest { name: String::new(), ..group() }, "INVALID_NAME"),
        (CreateGroupRequest { topics: vec![], ..group() }, "INVALID_FIELD"),
        (CreateGroupRequest { topics: topics(&["t", "unknown"]), ..group() }, "UNKNOWN_TOPIC"),
        (CreateGroupRequest { topics: topics(&["a/*"]), ..group() }, "INVALID_NAME"),
        (CreateGroupRequest { start: None, ..group() }, "INVALID_FIELD"),
        (CreateGroupRequest { start: place(Spec::Offset(1)), ..group() }, "OFFSET_OUT_OF_RANGE"),
        (CreateGroupRequest { start: place(Spec::Group("h".into())), ..group() }, "UNKNOWN_GROUP"),
        (CreateGroupRequest { session_timeout_ms: 1, ..group() }, "INVALID_FIELD"),
        (CreateGroupRequest { mode: 77, ..group() }, "INVALID_FIELD"),
    ];
    let mut client = groups(&cluster, 0);
    for (request, expected) in bad {
        let error = client.create_group(request.clone()).await.unwrap_err();
        assert_eq!(reason(&error), expected, "{request:?}: {error:?}");
    }
    let checked = CreateGroupRequest { validate_only: true, ..group() };
    client.create_group(checked).await.unwrap();
    let listed = client.list_groups(ListGroupsRequest::default()).await.unwrap().into_inner();
    assert!(listed.groups.is_empty(), "{listed:?}");
    let error =
        Member::join_as(cluster.nodes[0].address(), Default::default()).await.err().unwrap();
    assert_eq!(reason(&error), "UNKNOWN_GROUP");
}

#[apply(simulated)]
async fn a_new_group_does_not_get_the_offsets_of_a_deleted_one() {
    let cluster = Cluster::start(1).await;
    create_topic(&cluster, TOPIC, 1).await;
    produce(&cluster, 0, 10).await;
    groups(&cluster, 0).create_group(group()).await.unwrap();
    let mut member = Member::join(cluster.nodes[0].address()).await;
    member.wait_for_partitions(1).await;
    let assignment = member.assignment_of(0);
    assert_eq!(outcome(&member.commit(&[(assignment, 7)]).await[0]), Ok(7));
    let delete = DeleteGroupRequest { group: GROUP.to_owned(), force: true, ..Default::default() };
    groups(&cluster, 0).delete_group(delete).await.unwrap();
    let error = wait_for("the end of the stream", async || member.next().await.err()).await;
    assert_eq!(reason(&error), "UNKNOWN_GROUP");
    groups(&cluster, 0).create_group(group()).await.unwrap();
    let mut member = Member::join(cluster.nodes[0].address()).await;
    member.wait_for_partitions(1).await;
    assert_eq!(member.assigned.values().next().unwrap().next_offset, 0);
}

#[apply(simulated)]
async fn a_pattern_includes_new_topics_from_their_start() {
    let cluster = Cluster::start(1).await;
    let patterns = CreateGroupRequest {
        topics: vec!["t*".to_owned()],
        start: Some(OffsetSpec {
            spec: Some(Spec::Boundary(LogBoundary::Latest.into())),
            ..Default::default()
        }),
        ..group()
    };
    groups(&cluster, 0).create_group(patterns).await.unwrap();
    let mut member = Member::join(cluster.nodes[0].address()).await;
    create_topic(&cluster, "other", 1).await;
    create_topic(&cluster, TOPIC, 2).await;
    produce(&cluster, 0, 3).await;
    member.wait_for_partitions(2).await;
    assert!(member.assigned.values().all(|assigned| assigned.topic == TOPIC));
    let assignment = member.assignment_of(0);
    member.wait_for(|member, _| (member.next[&assignment] == 3).then_some(())).await;
    let delete = quipu::proto::v1::DeleteTopicRequest { name: TOPIC.into(), ..Default::default() };
    let topics = channel(cluster.nodes[0].address());
    quipu_testing::stubs::TopicServiceClient::new(topics).delete_topic(delete).await.unwrap();
    member.wait_for_partitions(0).await;
}
