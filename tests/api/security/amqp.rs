//! The permissions that each method of AMQP needs.

use Permission::{Group, Manage, Read, Write};
use quipu::amqp::codec::methods::{
    BasicConsume, BasicGet, ExchangeBind, ExchangeDelete, ExchangeUnbind, QueueDeclare,
    QueueDelete, QueuePurge, TxCommit, TxSelect,
};
use quipu::amqp::codec::{Frame, Method, Properties, Short, Table};
use quipu::client::{ClientConfig, Token};
use quipu::kafka::messages::acls::{DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest};
use quipu::kafka::messages::apis::Api;
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{
    AlterGroupRequest, AlterUserRequest, CreateUserRequest, DeleteUserRequest, FindProblemsRequest,
    Grant, LogRecord, MaxLength, OffsetSpec, Permission, PublishRequest, SubscribeRequest,
};
use quipu::tls::TlsConfig;
use quipu_testing::amqp::{Client, Confirm, Result, bind, durable, exchange, message, unbind};
use quipu_testing::tls::{admin_token, files};
use quipu_testing::users::create_user;
use quipu_testing::{Servers, kafka, queues, temp_dir, wait_for};

use super::tls::client;

pub(super) const ACCESS_REFUSED: u16 = 403;

/// The frames of a method, and the permissions that it needs.
type Row = (Vec<Frame>, Vec<(Permission, &'static str)>);

/// Returns a row for each method that names a queue or an exchange. The queue `q` and the exchanges
/// `x` and `y` exist.
pub(super) fn rows() -> Vec<Row> {
    let row = |method: Method, needs: &[_]| (vec![Frame::Method(method)], needs.to_vec());
    let queue = || "q".to_owned();
    let [source, destination] = ["x", "y"].map(str::to_owned);
    let between = ExchangeBind { source, destination, ..Default::default() };
    let [source, destination] = ["x", "y"].map(str::to_owned);
    let no_longer = ExchangeUnbind { source, destination, ..Default::default() };
    let with_dead_letters = Table::default().with("x-dead-letter-exchange", "x");
    let mut with_alternate = exchange("z", "direct");
    with_alternate.arguments.set("alternate-exchange", "x");
    let to_read = [(Group, "q"), (Read, "q")];
    vec![
        row(exchange("new", "direct").into(), &[(Manage, "new")]),
        row(with_alternate.into(), &[(Manage, "z"), (Read, "z"), (Write, "x")]),
        row(exchange("x", "direct").into(), &[(Write, "x")]),
        row(
            ExchangeDelete { exchange: "new".into(), ..Default::default() }.into(),
            &[(Manage, "new")],
        ),
        row(between.into(), &[(Read, "x"), (Write, "y")]),
        row(no_longer.into(), &[(Read, "x"), (Write, "y")]),
        row(durable("new", Table::default()).into(), &[(Manage, "new")]),
        row(durable("r", with_dead_letters).into(), &[(Manage, "r"), (Read, "r"), (Write, "x")]),
        row(durable("q", Table::default()).into(), &[(Write, "q")]),
        row(QueueDelete { queue: "new".into(), ..Default::default() }.into(), &[(Manage, "new")]),
        row(bind("x", "", "q").into(), &[(Read, "x"), (Write, "q")]),
        row(unbind("x", "", "q").into(), &[(Read, "x"), (Write, "q")]),
        row(unbind("x", "", "q").into(), &[(Manage, "x")]),
        row(QueuePurge { queue: queue(), ..Default::default() }.into(), &to_read),
        row(BasicGet { queue: queue(), ..Default::default() }.into(), &to_read),
        row(BasicConsume { queue: queue(), ..Default::default() }.into(), &to_read),
        (message("x", "q", Properties::default(), ""), vec![(Write, "x")]),
        (message("", "q", Properties::default(), ""), vec![(Write, "q")]),
    ]
}

struct Site {
    cluster: Servers,
    tls: TlsConfig,
    admin: quipu::client::Client,
    user_count: usize,
    _root: tempfile::TempDir,
}

impl Site {
    async fn start() -> Self {
        let root = temp_dir();
        let tls = files(root.path(), "tls");
        let cluster = Servers::start_with(1, |config| config.tls = tls.clone()).await;
        let admin = client(&cluster, Some(&tls));
        let site = Self { cluster, tls, admin, user_count: 0, _root: root };
        let mut admin = site.log_in(&admin_token(&site.tls)).await.unwrap();
        admin.declare(durable("q", Table::default())).await.unwrap();
        for name in ["x", "y"] {
            admin.call(exchange(name, "direct")).await.unwrap();
        }
        site
    }

    async fn log_in(&self, token: &Token) -> Result<Client> {
        Client::log_in(self.cluster.server(0).addresses().clients, &self.tls, token).await
    }

    /// Creates a user, and connects it.
    async fn user(&mut self, grants: &[(Permission, &str)]) -> Client {
        self.user_count += 1;
        let token = create_user(&self.admin, &format!("user-{}", self.user_count), grants).await;
        self.log_in(&token).await.unwrap()
    }

    async fn revoke(&self, user: &str, (permission, name): (Permission, &str)) {
        let revoke = vec![Grant { permission: permission.into(), name: name.to_owned() }];
        let request = AlterUserRequest { name: user.to_owned(), revoke, ..Default::default() };
        self.admin.call(request).await.unwrap();
    }

    async fn wait_for_finding(&self, text: &str) {
        let problems = async || format!("{:?}", self.admin.call(FindProblemsRequest {}).await);
        wait_for(text, async || problems().await.contains(text)).await;
    }
}

pub(super) async fn execute(mut client: Client, frames: &[Frame]) -> Result<()> {
    client.send(frames).await?;
    if frames.len() > 1 {
        client.confirm().await.map(drop)
    } else {
        client.response().await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_needs_exactly_its_permissions() {
    let mut site = Site::start().await;
    for (frames, needs) in rows() {
        for missing in &needs {
            let mut grants = [Read, Write, Manage, Group].map(|may| (may, "other*")).to_vec();
            grants.extend(needs.iter().filter(|need| *need != missing));
            let result = execute(site.user(&grants).await, &frames).await;
            let code = result.map_err(|closed| closed.code);
            assert_eq!(code, Err(ACCESS_REFUSED), "{:?} without {missing:?}", frames[0]);
        }
        assert_eq!(execute(site.user(&needs).await, &frames).await, Ok(()), "{:?}", frames[0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_user_with_tls_and_a_valid_token_gets_in() {
    let site = Site::start().await;
    let address = site.cluster.server(0).addresses().clients;
    let without_tls = Client::connect(address).await.map(drop).unwrap_err();
    assert!(without_tls.text.contains("amqps://"), "{without_tls:?}");
    let stranger = site.log_in(&Token::random("admin")).await.map(drop).unwrap_err();
    assert_eq!(stranger.code, ACCESS_REFUSED);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_generated_queue_belongs_to_its_user() {
    let mut site = Site::start().await;
    let mut owner = site.user(&[(Read, "x")]).await;
    let name = owner.declare(QueueDeclare::default()).await.unwrap().queue;
    owner.call(bind("x", "", &name)).await.unwrap();
    let mut responder = site.user(&[(Write, "amq.gen-*")]).await;
    assert_eq!(responder.publish("", &name, "reply").await, Ok(Confirm::Stored));
    assert_eq!(responder.get(&name).await.unwrap_err().code, ACCESS_REFUSED);
    assert_eq!(owner.drain(&name).await.unwrap(), ["reply"]);
    site.revoke("user-1", (Read, "x")).await;
    assert_eq!(owner.get(&name).await.unwrap_err().code, ACCESS_REFUSED);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_user_needs_the_permissions_for_the_queues_and_routes_of_its_name() {
    let mut site = Site::start().await;
    let to_bind = [(Read, "x"), (Write, "q")];
    site.user(&to_bind).await.call(bind("x", "", "q")).await.unwrap();
    site.user(&to_bind).await.declare(QueueDeclare::default()).await.unwrap();
    let to_consume = [(Read, "amq.gen-*"), (Group, "amq.gen-*")];
    for (name, text, needs) in [("user-1", "suspend", to_bind), ("user-2", "amq.gen-", to_consume)]
    {
        site.admin.call(DeleteUserRequest { name: name.to_owned() }).await.unwrap();
        let request = CreateUserRequest { name: name.to_owned(), ..Default::default() };
        let refused = site.admin.call(request).await.unwrap_err();
        assert!(refused.to_string().contains(text), "{refused}");
        create_user(&site.admin, name, &needs).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_generated_queue_needs_the_permission_for_its_further_topics() {
    let mut site = Site::start().await;
    let mut owner = site.user(&[(Read, "x"), (Read, "q")]).await;
    let name = owner.declare(QueueDeclare::default()).await.unwrap().queue;
    let start = Some(OffsetSpec { spec: Some(Spec::Offset(0)), allow_future_time: false });
    let request = SubscribeRequest {
        group: name.clone(),
        topic: "q".to_owned(),
        start,
        ..Default::default()
    };
    site.admin.call(request).await.unwrap();
    assert!(owner.get(&name).await.unwrap().is_none());
    site.revoke("user-1", (Read, "q")).await;
    assert_eq!(owner.get(&name).await.unwrap_err().code, ACCESS_REFUSED);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_gets_only_a_user_id_that_a_node_has_checked() {
    let mut site = Site::start().await;
    let mut admin = site.log_in(&admin_token(&site.tls)).await.unwrap();
    admin.call(bind("x", "first", "q")).await.unwrap();
    let expiring = Table::default().with("x-dead-letter-exchange", "x").with("x-message-ttl", 1);
    admin.declare(durable("first", expiring)).await.unwrap();
    let user_id = Short::new("user-1");
    let properties = Properties { user_id: user_id.clone(), ..Properties::default() };
    let frames = message("", "first", properties, "pay 1");
    execute(site.user(&[(Write, "first")]).await, &frames).await.unwrap();

    // A gRPC worker gets the message as a dead letter, and forwards it.
    let delivery = queues::next(&site.admin, "q").await;
    queues::ack(&site.admin, &delivery).await;
    let genuine = delivery.record.unwrap();
    let changed = LogRecord { value: Some("pay 9".into()), ..genuine.clone() };
    let mut unsigned = genuine.clone();
    unsigned.headers.retain(|header| header.name == "amqp:typed");
    for (record, expected) in [(genuine, user_id), (changed, None), (unsigned, None)] {
        let request = PublishRequest { exchange: "x".to_owned(), records: vec![record] };
        site.admin.call(request).await.unwrap();
        assert_eq!(admin.get("q").await.unwrap().unwrap().properties.user_id, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_needs_the_permissions_for_its_messages() {
    let site = Site::start().await;
    let address = site.cluster.server(0).addresses().clients;
    let mut admin = site.log_in(&admin_token(&site.tls)).await.unwrap();
    admin.call(bind("x", "q", "q")).await.unwrap();
    for (user, exchange, needed) in [("direct", "", "q"), ("routed", "x", "x")] {
        let token = create_user(&site.admin, user, &[(Write, needed)]).await;
        let mut client = Client::log_in_without_confirms(address, &site.tls, &token).await.unwrap();
        client.call(TxSelect {}).await.unwrap();
        client.send(&message(exchange, "q", Properties::default(), "late")).await.unwrap();
        // The response shows that the node has accepted the message.
        client.call(TxSelect {}).await.unwrap();
        let revoke = vec![Grant { permission: Write.into(), name: needed.to_owned() }];
        let request = AlterUserRequest { name: user.to_owned(), revoke, ..Default::default() };
        site.admin.call(request).await.unwrap();
        assert_eq!(client.call(TxCommit {}).await.unwrap_err().code, ACCESS_REFUSED);
    }
    assert!(admin.get("q").await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_ends_when_its_user_loses_the_permission() {
    let mut site = Site::start().await;
    let mut consumer = site.user(&[(Group, "q"), (Read, "q")]).await;
    consumer.consume("q", 1).await.unwrap();
    site.revoke("user-1", (Read, "q")).await;
    assert_eq!(consumer.delivery().await.unwrap_err().code, ACCESS_REFUSED);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_suspends_bindings_and_alternates_until_another_user_repeats_them() {
    let mut site = Site::start().await;
    let mut admin = site.log_in(&admin_token(&site.tls)).await.unwrap();
    let mut with_alternate = exchange("z", "direct");
    with_alternate.arguments.set("alternate-exchange", "x");
    let needs = [(Read, "z"), (Write, "x"), (Read, "x"), (Write, "q")];
    for lost in needs {
        let mut user = site.user(&[&needs[..], &[(Manage, "z")][..]].concat()).await;
        // The administrator repeats active routes, which changes nothing.
        for client in [&mut user, &mut admin] {
            client.call(with_alternate.clone()).await.unwrap();
            client.call(bind("x", "", "q")).await.unwrap();
        }
        assert_eq!(admin.publish("z", "", "").await, Ok(Confirm::Stored));
        let name = format!("user-{}", site.user_count);
        site.revoke(&name, lost).await;
        user.call(with_alternate.clone()).await.unwrap();
        assert_eq!(admin.publish("z", "", "").await, Ok(Confirm::Returned), "{lost:?}");
        site.wait_for_finding(&format!("quipu user grant {name}")).await;
        let refused = site.admin.call(DeleteUserRequest { name }).await.unwrap_err();
        assert!(refused.to_string().contains("suspended"), "{refused}");

        admin.call(with_alternate.clone()).await.unwrap();
        admin.call(bind("x", "", "q")).await.unwrap();
        assert_eq!(admin.publish("z", "", "").await, Ok(Confirm::Stored), "{lost:?}");
        admin.call(unbind("x", "", "q")).await.unwrap();
        assert_eq!(admin.publish("z", "", "").await, Ok(Confirm::Returned), "{lost:?}");
        admin.call(ExchangeDelete { exchange: "z".into(), ..Default::default() }).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_stay_while_their_route_or_their_binding_is_suspended() {
    for lost in [(Read, "r"), (Write, "q")] {
        let mut site = Site::start().await;
        let mut admin = site.log_in(&admin_token(&site.tls)).await.unwrap();
        let needs = [(Manage, "r"), (Read, "r"), (Write, "x"), (Read, "x"), (Write, "q")];
        let mut user = site.user(&needs).await;
        let queue = || durable("r", Table::default().with("x-dead-letter-exchange", "x"));
        user.declare(queue()).await.unwrap();
        user.call(bind("x", "r", "q")).await.unwrap();
        site.revoke("user-1", lost).await;
        user.declare(queue()).await.unwrap();
        admin.publish("", "r", "letter").await.unwrap();
        let delivery = admin.get("r").await.unwrap().unwrap();
        admin.reject(&delivery, false).await.unwrap();
        site.wait_for_finding("quipu user grant user-1").await;
        site.wait_for_finding("has 1 dead letter").await;
        assert!(admin.get("q").await.unwrap().is_none(), "{lost:?}");

        admin.declare(queue()).await.unwrap();
        admin.call(bind("x", "r", "q")).await.unwrap();
        admin.consume("q", 1).await.unwrap();
        assert_eq!(admin.delivery().await.unwrap().body, "letter");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_manager_of_a_topic_can_let_its_queue_reject_records() {
    let site = Site::start().await;
    let max_length = Some(MaxLength { records: 1, reject_new: true });
    let request = AlterGroupRequest { group: "q".to_owned(), max_length, ..Default::default() };
    for (name, may, is_allowed) in [("reader", Read, false), ("manager", Manage, true)] {
        let token = Some(create_user(&site.admin, name, &[(Group, "q"), (may, "q")]).await);
        let user =
            quipu::client::Client::new(ClientConfig { token, ..site.admin.config().clone() });
        assert_eq!(user.unwrap().alter_group(request.clone()).await.is_ok(), is_allowed, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_cannot_take_the_name_that_stands_for_another_cluster() {
    let mut site = Site::start().await;
    let mut service = site.user(&[(Manage, "*"), (Group, "*")]).await;
    let refused = service.declare(durable("link.1", Table::default())).await.unwrap_err();
    assert_eq!(refused.code, ACCESS_REFUSED);
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_the_last_acls_of_a_user_suspends_its_bindings() {
    let mut site = Site::start().await;
    site.user(&[(Read, "x"), (Write, "q")]).await.call(bind("x", "", "q")).await.unwrap();
    let mut alter = AlterUserRequest { name: "user-1".to_owned(), ..Default::default() };
    let user = site.admin.call(alter.clone()).await.unwrap().user.unwrap();
    alter.revoke_tokens.push(user.tokens[0].id.clone());
    site.admin.call(alter).await.unwrap();

    let address = site.cluster.server(0).addresses().clients;
    let mut tool = kafka::Client::connect_with_tls(address, &site.tls).await;
    tool.log_in(&admin_token(&site.tls)).await;
    let principal = Some("User:user-1".to_owned());
    let filter = DescribeAclsRequest { pattern_type: 1, principal, ..Default::default() };
    let request = DeleteAclsRequest { filters: vec![filter] };
    let done: DeleteAclsResponse = tool.call(Api::DeleteAcls, 2, &request).await.unwrap();
    let mut admin = site.log_in(&admin_token(&site.tls)).await.unwrap();
    assert_eq!(admin.publish("x", "", "").await, Ok(Confirm::Returned), "{done:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_cannot_add_a_topic_to_the_dead_letter_route_of_another_user() {
    let site = Site::start().await;
    let grants = [(Manage, "*"), (Read, "*"), (Write, "*"), (Group, "*")];
    let token = create_user(&site.admin, "team", &grants).await;
    let config = ClientConfig { token: Some(token.clone()), ..site.admin.config().clone() };
    let team = quipu::client::Client::new(config).unwrap();
    for (queue, creator) in [("own", token), ("foreign", admin_token(&site.tls))] {
        let route = Table::default().with("x-dead-letter-exchange", "x");
        site.log_in(&creator).await.unwrap().declare(durable(queue, route)).await.unwrap();
        let request = SubscribeRequest {
            group: queue.to_owned(),
            topic: "q".to_owned(),
            start: Some(OffsetSpec { spec: Some(Spec::Offset(0)), allow_future_time: false }),
            ..Default::default()
        };
        let result = team.call(request).await;
        assert_eq!(result.is_ok(), queue == "own", "{result:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_route_stays_active_while_one_of_its_users_has_the_permissions() {
    let mut site = Site::start().await;
    let mut admin = site.log_in(&admin_token(&site.tls)).await.unwrap();
    let mut with_alternate = exchange("z", "direct");
    with_alternate.arguments.set("alternate-exchange", "x");
    for _ in 0..2 {
        let mut user = site.user(&[(Manage, "*"), (Read, "*"), (Write, "*")]).await;
        user.call(with_alternate.clone()).await.unwrap();
        user.call(bind("x", "", "q")).await.unwrap();
    }
    for (user, expected) in [("user-1", Confirm::Stored), ("user-2", Confirm::Returned)] {
        site.revoke(user, (Read, "*")).await;
        assert_eq!(admin.publish("z", "", "").await, Ok(expected));
    }
}
