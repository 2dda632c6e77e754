//! What a link tells about the topics and records that it lacks, and what it learns of its origin.

use quipu::client::{Client, ClientConfig, ErrorReason, NewTopic};
use quipu::proto::v1::{
    AlterLinkRequest, AlterUserRequest, CreateLinkRequest, FindProblemsRequest, Grant,
    KeepRecordsRequest, OriginAccess, Permission,
};
use quipu_testing::load::TOPIC;
use quipu_testing::tls::{self, origin_access};
use quipu_testing::users::create_user;
use quipu_testing::wait_for;

use super::progress::start;
use super::{LINK, link_to, pause, produce, reason, wait_for_link};
use crate::cluster::Cluster;
use crate::standby::Pair;

async fn wait_for_metric(cluster: &mut Cluster, line: &str) {
    wait_for(line, async || {
        let metrics = cluster.node(1).get("/metrics").await.unwrap_or_default();
        let of_links: Vec<_> = metrics.lines().filter(|it| it.starts_with("quipu_link")).collect();
        of_links.contains(&line).then_some(()).ok_or(of_links.join("\n"))
    })
    .await;
}

#[apply(simulated)]
async fn a_link_reports_the_mirrors_of_third_clusters_that_it_selects() {
    let (oslo, at_oslo) = start().await;
    let (hub, at_hub) = start().await;
    let (mut third, client) = start().await;
    let named = |name: &str, origin: &Cluster| CreateLinkRequest {
        name: name.to_owned(),
        ..link_to(origin, &["*.orders"])
    };
    at_oslo.create_topic(NewTopic::new("oslo.orders")).await.unwrap();
    client.create_topic(NewTopic::new("third.orders")).await.unwrap();
    at_hub.create_link(named("third", &third)).await.unwrap();
    wait_for("a mirror", async || at_hub.describe_topic("third.orders").await).await;
    // The hub's mirror of this cluster's own topic is not missing here.
    client.create_link(named(LINK, &hub)).await.unwrap();

    at_hub.create_link(named("oslo", &oslo)).await.unwrap();
    wait_for_metric(&mut third, "quipu_link_topics_not_mirrored{link=\"hq\"} 1").await;
    let problems = format!("{:?}", client.call(FindProblemsRequest {}).await.unwrap());
    assert!(problems.contains("--exclude oslo.orders"), "{problems}");
    let topics = vec!["*".to_owned()];
    let all = AlterLinkRequest { name: LINK.to_owned(), topics, ..Default::default() };
    let refused = client.alter_link(all.clone()).await.unwrap_err().to_string();
    assert!(refused.contains("oslo.orders"), "{refused}");

    client.create_link(named("oslo", &oslo)).await.unwrap();
    wait_for_metric(&mut third, "quipu_link_topics_not_mirrored{link=\"hq\"} 0").await;
    client.alter_link(all).await.unwrap();
}

#[apply(simulated)]
async fn skipped_offsets_do_not_count_as_lag() {
    let mut pair = Pair::start(1).await;
    let (mut cluster, client) = start().await;
    let servers = pair.clusters.each_ref().map(Cluster::servers).concat();
    let link = CreateLinkRequest { servers, ..link_to(pair.primary(), &[TOPIC]) };
    client.create_link(link).await.unwrap();
    wait_for_link(&client, "not copied", |link| {
        link.partitions.iter().any(|copy| copy.end_offset == 100)
    })
    .await;
    client.alter_link(pause(true)).await.unwrap();
    pair.lose(async |_| {}).await;
    produce(&pair.client(), TOPIC, 100..111).await;
    wait_for_metric(&mut cluster, "quipu_link_lag_records{link=\"hq\"} 11").await;
}

#[apply(simulated)]
async fn the_user_of_a_link_learns_nothing_about_other_topics() {
    tls::require();
    let mut pair = Pair::start(1).await;
    let admin = pair.primary().client();
    let salaries = NewTopic::new("salaries").config("cleanup.policy", "compact");
    admin.create_topic(salaries).await.unwrap();
    let grants = [(Permission::Read, TOPIC), (Permission::Group, "link.*")];
    let token = Some(create_user(&admin, "branch", &grants).await);
    let config = ClientConfig { token, ..tls::client_config(pair.primary().servers()) };
    let user = Client::new(config).unwrap();
    let of_standby = admin.list_groups("link.").await.unwrap().remove(0).name;
    let cluster_id = of_standby["link.".len()..].to_owned();

    let topics = format!("{:?}", user.list_topics("").await.unwrap());
    let origin = format!("{:?}", user.describe_origin(cluster_id.clone()).await.unwrap());
    let offsets = format!("{:?}", user.fetch_offsets(&of_standby, Vec::new()).await);
    let group = format!("{:?}", user.describe_group(&of_standby).await);
    assert!(topics.contains(TOPIC) && origin.contains(TOPIC), "{topics} {origin}");
    let mut shown = vec![topics, origin, offsets, group];
    shown.retain(|text| text.contains("salaries"));
    assert_eq!(shown, [""; 0]);
    assert_eq!(reason(user.delete_group(&of_standby, true).await), ErrorReason::PermissionDenied);
    user.keep_records(KeepRecordsRequest { cluster_id, ..Default::default() }).await.unwrap_err();
    admin.describe_group(&of_standby).await.unwrap();
}

#[apply(simulated)]
async fn a_mirror_shows_why_its_origin_refuses_its_reports() {
    tls::require();
    let (origin, admin) = start().await;
    let (_cluster, client) = start().await;
    admin.create_topic(NewTopic::new(TOPIC)).await.unwrap();
    let grants = [(Permission::Read, TOPIC), (Permission::Group, "link.*")];
    let token = create_user(&admin, "branch", &grants).await.reveal().to_owned();
    let access = origin_access().map(|access| OriginAccess { token, ..access });
    client.create_link(CreateLinkRequest { access, ..link_to(&origin, &[TOPIC]) }).await.unwrap();
    wait_for_link(&client, "no mirror", |link| !link.partitions.is_empty()).await;
    let revoke = vec![Grant { permission: Permission::Group.into(), name: "link.*".to_owned() }];
    let name = "branch".to_owned();
    admin.call(AlterUserRequest { name, revoke, ..Default::default() }).await.unwrap();
    wait_for_link(&client, "no error", |link| {
        let mut errors = link.partitions.iter().filter_map(|copy| copy.error.as_ref());
        errors.any(|error| error.reason() == ErrorReason::PermissionDenied)
    })
    .await;
}
