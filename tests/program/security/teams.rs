//! Two teams on one cluster, each with its own prefix.

use std::time::Duration;

use Permission::{Group, Manage, Read, Write};
use futures_util::future::join_all;
use quipu::client::{Client, ClientConfig, NewTopic, OffsetSpec, Token};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::records::{InitProducerIdRequest, InitProducerIdResponse};
use quipu::proto::Method;
use quipu::proto::v1::{self as api, ErrorReason, Permission};
use quipu::tls::TlsConfig;
use quipu_testing::tls::{admin_token, authorities, files};
use quipu_testing::transactions::{numbered_write, records};
use quipu_testing::users::{add_user, create_user};
use quipu_testing::{Addresses, Node, TIMEOUT, kafka, noise, temp_dir, wait_for};
use tempfile::TempDir;
use tokio::time::timeout;

/// Kafka's code for a transactional id without a permission.
const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: i16 = 53;

struct Site {
    node: Node,
    tls: TlsConfig,
    admin: Client,
    root: TempDir,
}

impl Site {
    fn start() -> Self {
        let root = temp_dir();
        let tls = files(root.path(), "tls");
        let mut node = Node::new(1, &root.path().join("data"), Addresses::free());
        node.set_tls(&tls);
        node.set("--log-level=debug");
        node.set("--webhook-allow=loopback");
        node.start();
        node.wait_until_ready();
        let admin = connect(&node, &tls, admin_token(&tls));
        Self { node, tls, admin, root }
    }

    /// Creates the user of a team, as the manual does.
    async fn add_team(&self, name: &str) -> (Token, Client) {
        let pattern = format!("{name}.*");
        let token = create_user(
            &self.admin,
            name,
            &[Manage, Write, Read, Group].map(|may| (may, &*pattern)),
        )
        .await;
        (token.clone(), connect(&self.node, &self.tls, token))
    }

    async fn start_transactions(&self, token: &Token, id: &str) -> i16 {
        let mut client =
            kafka::Client::connect_with_tls(self.node.addresses.clients, &self.tls).await;
        client.log_in(token).await;
        let request = InitProducerIdRequest {
            transactional_id: Some(id.to_owned()),
            transaction_timeout_ms: 10_000,
            ..Default::default()
        };
        kafka::settle(async || {
            let response: InitProducerIdResponse =
                client.call(Api::InitProducerId, 4, &request).await.unwrap();
            response.error_code
        })
        .await
    }
}

fn connect(node: &Node, tls: &TlsConfig, token: Token) -> Client {
    let config = ClientConfig::new([node.addresses.clients.to_string()]);
    let timeout = Duration::from_secs(10);
    Client::new(ClientConfig { tls: Some(authorities(tls)), token: Some(token), timeout, ..config })
        .unwrap()
}

fn queue(name: &str, topic: &str) -> api::CreateGroupRequest {
    api::CreateGroupRequest {
        name: name.to_owned(),
        mode: api::GroupMode::Queue.into(),
        topics: vec![topic.to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_gives_a_team_no_records_of_a_topic_that_it_may_no_longer_read() {
    let site = Site::start();
    site.admin.create_topic(NewTopic::new("payments")).await.unwrap();
    let token = create_user(&site.admin, "shop", &[(Group, "shop.*"), (Read, "payments")]).await;
    let shop = connect(&site.node, &site.tls, token);
    shop.create_group(queue("shop.copy", "payments")).await.unwrap();
    let receive = api::ReceiveRequest {
        group: "shop.copy".to_owned(),
        wait_ms: Some(5_000),
        ..Default::default()
    };
    let waiting = tokio::spawn(async move {
        loop {
            assert_eq!(shop.call(receive.clone()).await?.deliveries, []);
        }
    });
    let revoke = vec![api::Grant { permission: Read.into(), name: "payments".to_owned() }];
    site.admin
        .call(api::AlterUserRequest { name: "shop".to_owned(), revoke, ..Default::default() })
        .await
        .unwrap();
    site.admin.call(records("payments", None, &["secret".to_owned()])).await.unwrap();
    let ended: Result<(), quipu::client::Error> = timeout(TIMEOUT, waiting).await.unwrap().unwrap();
    assert!(ended.unwrap_err().to_string().contains("--read payments"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_cannot_take_the_transactional_ids_and_writers_of_another_team() {
    let site = Site::start();
    let ((first_token, first), (second_token, second)) =
        (site.add_team("a").await, site.add_team("b").await);
    assert_eq!(
        site.start_transactions(&first_token, "b.payments").await,
        TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    );
    // A permission is enough to take an id over.
    assert_eq!(site.start_transactions(&admin_token(&site.tls), "b.payments").await, 0);
    assert_eq!(site.start_transactions(&second_token, "b.payments").await, 0);
    for (client, topic, number) in [(first, "a.orders", 9), (second, "b.orders", 1)] {
        client.create_topic(NewTopic::new(topic)).await.unwrap();
        assert!(!client.call(numbered_write(topic, "outbox", number)).await.unwrap().is_repeated);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_user_does_not_inherit_the_writers_of_its_name() {
    let site = Site::start();
    let write = numbered_write("a.orders", "outbox", 1);
    let (_, former) = site.add_team("a").await;
    former.create_topic(NewTopic::new("a.orders")).await.unwrap();
    former.call(write.clone()).await.unwrap();

    // A change of the user keeps its writers.
    let grant = vec![api::Grant { permission: Read.into(), name: "b.*".to_owned() }];
    let alter = api::AlterUserRequest { name: "a".to_owned(), grant, ..Default::default() };
    site.admin.call(alter).await.unwrap();
    assert!(former.call(write.clone()).await.unwrap().is_repeated);

    let delete = api::DeleteUserRequest { name: "a".to_owned(), ..Default::default() };
    site.admin.call(delete).await.unwrap();
    let (_, successor) = site.add_team("a").await;
    assert!(!successor.call(write).await.unwrap().is_repeated);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_that_does_its_worst_leaves_room_for_the_other_team() {
    const STORED_BYTES: u64 = 2 << 20;
    let site = Site::start();
    let ((token, first), (_, second)) = (site.add_team("a").await, site.add_team("b").await);
    let quota = Some(api::Quota {
        partitions: Some(20),
        groups: Some(5),
        stored_bytes: Some(STORED_BYTES),
        write_bytes_per_second: Some(1 << 20),
        ..Default::default()
    });
    site.admin
        .call(api::AlterUserRequest { name: "a".to_owned(), quota, ..Default::default() })
        .await
        .unwrap();

    // Concurrent requests cannot exceed the quota.
    first.create_topic(NewTopic::new("a.big").partitions(2)).await.unwrap();
    let topics = (0..30).map(|n| first.create_topic(NewTopic::new(format!("a.{n}")).partitions(3)));
    assert_eq!(join_all(topics).await.iter().flatten().count(), 6);
    assert_eq!(
        first.add_partitions("a.big", 3).await.unwrap_err().reason(),
        ErrorReason::LimitReached
    );
    let groups = (0..30).map(|n| first.create_group(queue(&format!("a.{n}"), "a.big")));
    assert_eq!(join_all(groups).await.iter().flatten().count(), 5);
    assert_eq!(
        site.start_transactions(&token, "b.payments").await,
        TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    );
    let large = records("a.big", Some(0), &[noise(200_000)]);
    let refused =
        wait_for("the end of the space", async || first.call(large.clone()).await.err()).await;
    assert!(refused.to_string().contains("--stored-bytes"), "{refused}");
    let stored = first.list_offsets("a.big", vec![0], OffsetSpec::Latest).await.unwrap()[0].offset;
    assert!(stored * 200_000 < 10 * STORED_BYTES, "{stored} records");
    let problems = site.admin.call(api::FindProblemsRequest {}).await.unwrap();
    assert!(problems.findings.iter().any(|finding| finding.about == ["user a"]), "{problems:?}");

    second.create_topic(NewTopic::new("b.orders").partitions(3)).await.unwrap();
    second.create_group(queue("b.workers", "b.orders")).await.unwrap();
    second.call(numbered_write("b.orders", "outbox", 1)).await.unwrap();

    // The team can make room itself.
    first.delete_topic("a.big").await.unwrap();
    first.create_topic(NewTopic::new("a.small").partitions(1)).await.unwrap();
    wait_for("room", async || first.call(records("a.small", None, &[String::new()])).await).await;
}

#[test]
fn each_secret_field_has_a_test() {
    let pool = Method::CreateGroup.descriptor().parent_pool().clone();
    let secret = pool.get_extension_by_name("quipu.v1.secret").unwrap();
    let fields = pool.all_messages().flat_map(|message| message.fields().collect::<Vec<_>>());
    let mut fields: Vec<_> = fields
        .filter(|field| field.options().has_extension(&secret))
        .map(|field| field.full_name().to_owned())
        .collect();
    fields.sort();
    let tested = [
        "OriginAccess.token",
        "RestoreRequest.url",
        "SetBucketRequest.url",
        "VerifyBucketRequest.url",
        "Webhook.secrets",
        "Webhook.url",
    ];
    assert_eq!(
        fields,
        tested.map(|field| format!("quipu.v1.{field}")),
        "a new secret needs requests in the next test"
    );
}

/// Right and wrong requests have a marker in each secret. No response, error or log line may have
/// the marker.
#[tokio::test(flavor = "multi_thread")]
async fn no_secret_of_a_request_is_shown() {
    const MARKER: &str = "MarkerMarkerMarkerMarkerMarker00";
    let site = Site::start();
    let admin = &site.admin;
    admin.create_topic(NewTopic::new("t")).await.unwrap();
    admin.call(records("t", None, &["record".to_owned()])).await.unwrap();
    let mut shown = Vec::new();
    let directory = site.root.path().display();
    for url in [
        format!("s3://user:{MARKER}@bucket/prefix"),
        format!("s3://bucket/prefix?key={MARKER}"),
        format!("https://user:{MARKER}@host/"),
        format!("file://user:{MARKER}@{directory}"),
        format!("{MARKER} "),
    ] {
        shown.push(format!(
            "{:?}",
            admin.call(api::SetBucketRequest { url: url.clone(), ..Default::default() }).await
        ));
        shown.push(format!(
            "{:?}",
            admin.call(api::VerifyBucketRequest { url: url.clone(), ..Default::default() }).await
        ));
        shown.push(format!(
            "{:?}",
            admin.call(api::RestoreRequest { url, ..Default::default() }).await
        ));
    }
    let right = (format!("http://127.0.0.1:1/{MARKER}?{MARKER}"), format!("whsec_{MARKER}"));
    for (number, (url, secret)) in [
        right.clone(),
        (right.0.clone(), format!("{MARKER}!")),
        (format!("http://user:{MARKER}@127.0.0.1:1/"), right.1.clone()),
        (format!("http://10.0.0.1/{MARKER}"), right.1.clone()),
        (format!("{MARKER} "), right.1),
    ]
    .into_iter()
    .enumerate()
    {
        let webhook =
            Some(api::Webhook { url: Some(url), secrets: vec![secret], ..Default::default() });
        let create = api::CreateGroupRequest {
            webhook: webhook.clone(),
            ..queue(&format!("hook-{number}"), "t")
        };
        shown.push(format!("{:?}", admin.call(create).await));
        if number > 0 {
            let alter = api::AlterGroupRequest {
                group: "hook-0".to_owned(),
                webhook,
                ..Default::default()
            };
            shown.push(format!("{:?}", admin.call(alter).await));
        }
    }
    let filter = Some(api::FailedRecordFilter {
        group: "hook-0".to_owned(),
        retrying: true,
        ..Default::default()
    });
    let failed = api::ListFailedRecordsRequest { filter, ..Default::default() };
    shown.push(format!(
        "{:?}",
        wait_for("a failed request", async || admin
            .call(failed.clone())
            .await
            .unwrap()
            .records
            .pop())
        .await
    ));

    let marked = |user: &str| format!("quipu_{user}_{}", "0123456789abcdef".repeat(2));
    add_user(admin, &Token::parse(&marked("dr")).unwrap(), &[(Group, "link.*")]).await;
    for token in [
        marked("dr"),
        marked("nobody"),
        format!("{MARKER} "),
        format!("{MARKER}.{MARKER}.{MARKER}"),
    ] {
        let access = Some(api::OriginAccess {
            ca: quipu_testing::tls::read(&site.tls, "ca.crt"),
            token: token.clone(),
        });
        let servers = vec![site.node.addresses.clients.to_string()];
        let link = api::CreateLinkRequest {
            name: "hq".to_owned(),
            servers,
            topics: vec!["t".to_owned()],
            access,
            ..Default::default()
        };
        shown.push(format!("{:?}", admin.call(link).await));
        if let Ok(token) = Token::parse(&token) {
            shown.push(format!(
                "{:?}",
                connect(&site.node, &site.tls, token).describe_topic("t").await
            ));
        }
        let mut client =
            kafka::Client::connect_with_tls(site.node.addresses.clients, &site.tls).await;
        client.choose("PLAIN", 1).await;
        shown.push(format!("{:?}", client.authenticate("dr", &token).await));
    }
    shown
        .push(format!("{:?}", (admin.describe_group("hook-0").await, admin.describe_node().await)));
    shown.push(format!("{:?}", admin.call(api::FindProblemsRequest {}).await));
    shown.extend(site.node.log().lines().map(str::to_owned));
    shown.retain(|text| text.contains(MARKER) || text.contains("0123456789abcdef0123"));
    assert_eq!(shown, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_cannot_begin_at_the_offsets_of_another_team_and_a_dry_run_knows_the_quota() {
    let site = Site::start();
    let ((_, first), (_, second)) = (site.add_team("a").await, site.add_team("b").await);
    first.create_topic(NewTopic::new("a.orders").partitions(1)).await.unwrap();
    first.create_group(queue("a.workers", "a.orders")).await.unwrap();
    second.create_topic(NewTopic::new("b.orders").partitions(1)).await.unwrap();
    let spec = Some(api::offset_spec::Spec::Group("a.workers".to_owned()));
    let start = Some(api::OffsetSpec { spec, allow_future_time: false });
    let refused = second
        .create_group(api::CreateGroupRequest { start, ..queue("b.workers", "b.orders") })
        .await;
    assert_eq!(refused.unwrap_err().reason(), ErrorReason::PermissionDenied);

    let quota = Some(api::Quota { partitions: Some(1), groups: Some(1), ..Default::default() });
    site.admin
        .call(api::AlterUserRequest { name: "a".to_owned(), quota, ..Default::default() })
        .await
        .unwrap();
    let topic = api::CreateTopicRequest {
        name: "a.more".to_owned(),
        validate_only: true,
        ..Default::default()
    };
    assert_eq!(first.call(topic).await.unwrap_err().reason(), ErrorReason::LimitReached);
    let group = api::CreateGroupRequest { validate_only: true, ..queue("a.more", "a.orders") };
    assert_eq!(first.call(group).await.unwrap_err().reason(), ErrorReason::LimitReached);
}
