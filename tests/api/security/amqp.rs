//! The permissions that each method of AMQP needs.

use Permission::{Group, Manage, Read, Write};
use quipu::amqp::codec::methods::{
    BasicConsume, BasicGet, ExchangeBind, ExchangeDelete, ExchangeUnbind, QueueDeclare,
    QueueDelete, QueuePurge, TxCommit, TxSelect,
};
use quipu::amqp::codec::{Frame, Method, Properties, Short, Table, Value};
use quipu::client::{ClientConfig, Token};
use quipu::kafka::messages::acls::{DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest};
use quipu::kafka::messages::apis::Api;
use quipu::proto::v1::offset_spec::Spec;
use quipu::proto::v1::{
    AlterGroupRequest, AlterUserRequest, Binding, DeleteUserRequest, Grant, Header, LogRecord,
    MaxLength, OffsetSpec, Permission, PublishRequest, RouteAction, SubscribeRequest,
    UnbindRequest, UnsubscribeRequest,
};
use quipu::tls::TlsConfig;
use quipu_testing::amqp::{Client, Confirm, Result, bind, durable, exchange, message, unbind};
use quipu_testing::tls::{admin_token, files};
use quipu_testing::users::create_user;
use quipu_testing::{Servers, kafka, queues, temp_dir};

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

fn revocation(
    user: &str,
    (permission, name): (Permission, &str),
    routes: RouteAction,
) -> AlterUserRequest {
    let revoke = vec![Grant { permission: permission.into(), name: name.to_owned() }];
    AlterUserRequest { name: user.to_owned(), revoke, routes: routes.into(), ..Default::default() }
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

    async fn grpc_user(&self, name: &str, grants: &[(Permission, &str)]) -> quipu::client::Client {
        let token = Some(create_user(&self.admin, name, grants).await);
        quipu::client::Client::new(ClientConfig { token, ..self.admin.config().clone() }).unwrap()
    }

    async fn revoke(&self, user: &str, lost: (Permission, &str)) {
        self.admin.call(revocation(user, lost, RouteAction::Keep)).await.unwrap();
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
async fn only_its_owner_or_a_manager_of_the_exchange_unbinds_an_exclusive_queue() {
    let mut site = Site::start().await;
    let mut owner = site.user(&[(Read, "x")]).await;
    let exclusive = QueueDeclare { exclusive: true, ..Default::default() };
    let queue = owner.declare(exclusive).await.unwrap().queue;
    for key in ["kept", "removed"] {
        owner.call(bind("x", key, &queue)).await.unwrap();
    }
    owner.call(unbind("x", "removed", &queue)).await.unwrap();

    let binding = Binding {
        source: "x".into(),
        destination: queue,
        key: "kept".into(),
        ..Default::default()
    };
    let request = UnbindRequest { binding: Some(binding) };
    let responder = site.grpc_user("responder", &[(Read, "x"), (Write, "amq.gen-*")]).await;
    let refused = responder.call(request.clone()).await.unwrap_err();
    assert!(refused.to_string().contains("--manage x"), "{refused}");

    let manager = site.grpc_user("manager", &[(Manage, "x")]).await;
    assert!(manager.call(request).await.unwrap().changed);
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_changes_the_topics_of_an_exclusive_queue() {
    let mut site = Site::start().await;
    let mut owner = site.user(&[(Write, "amq.gen-*")]).await;
    let arguments = Table::default().with("x-max-priority", 2);
    let exclusive = QueueDeclare { exclusive: true, arguments, ..Default::default() };
    let group = owner.declare(exclusive).await.unwrap().queue;
    owner.publish("", &group, "waiting").await.unwrap();

    let remove = UnsubscribeRequest { group: group.clone(), topic: group.clone(), force: true };
    let refused = site.admin.call(remove).await.unwrap_err();
    assert!(refused.to_string().contains("exclusive"), "{refused}");
    let start = Some(OffsetSpec { spec: Some(Spec::Offset(0)), allow_future_time: false });
    let add =
        SubscribeRequest { group: group.clone(), topic: "q".into(), start, ..Default::default() };
    let refused = site.admin.call(add).await.unwrap_err();
    assert!(refused.to_string().contains("exclusive"), "{refused}");
    assert_eq!(owner.drain(&group).await.unwrap(), ["waiting"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_user_does_not_inherit_the_generated_queues_of_its_name() {
    let mut site = Site::start().await;
    let mut former = site.user(&[(Read, "x")]).await;
    let queue = former.declare(QueueDeclare::default()).await.unwrap().queue;
    let name = "user-1".to_owned();
    site.admin.call(DeleteUserRequest { name, ..Default::default() }).await.unwrap();

    let token = create_user(&site.admin, "user-1", &[(Read, "x"), (Group, "amq.gen-*")]).await;
    let mut successor = site.log_in(&token).await.unwrap();
    assert_eq!(successor.get(&queue).await.unwrap_err().code, ACCESS_REFUSED);
}

/// A restore brings a queue to a cluster whose users already exist.
#[tokio::test(flavor = "multi_thread")]
async fn a_generated_queue_does_not_belong_to_a_namesake_in_another_cluster() {
    let mut origin = Site::start().await;
    let mut owner = origin.user(&[(Read, "x")]).await;
    let queue = owner.declare(QueueDeclare::default()).await.unwrap().queue;

    let mut site = Site::start().await;
    let mut namesake = site.user(&[(Read, "x")]).await;
    site.admin.create_group(queues::with_own_topic(&queue)).await.unwrap();
    assert_eq!(namesake.get(&queue).await.unwrap_err().code, ACCESS_REFUSED);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_generated_queue_needs_the_permission_for_its_further_topics() {
    let mut site = Site::start().await;
    let mut owner = site.user(&[(Read, "x"), (Read, "q")]).await;
    let name = owner.declare(QueueDeclare::default()).await.unwrap().queue;
    queues::make_open(&site.admin, &name).await;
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
    // A record stores the text before the number.
    let mut headers =
        Table::default().with("retries", 3).with("task", "pay").with("eta", Value::VOID);
    headers.0.extend(["old", "new"].map(|value| ("repeated".to_owned(), value.into())));
    let properties = Properties {
        user_id: user_id.clone(),
        reply_to: Short::new("receipts"),
        expiration: Short::new("60000"),
        headers: Some(headers),
        ..Properties::default()
    };
    let frames = message("", "first", properties, "pay 1");
    execute(site.user(&[(Write, "first")]).await, &frames).await.unwrap();

    // A gRPC worker gets the message as a dead letter, and forwards it.
    let delivery = queues::next(&site.admin, "q").await;
    queues::ack(&site.admin, &delivery).await;
    let genuine = delivery.record.unwrap();
    let changed = LogRecord { value: Some("pay 9".into()), ..genuine.clone() };
    let mut unsigned = genuine.clone();
    unsigned.headers.retain(|header| header.name != "amqp:signature");
    let mut reversed = genuine.clone();
    reversed.headers.reverse();
    let with_header = |name: &str, value: &'static str| {
        let mut record = genuine.clone();
        record.headers.retain(|header| header.name != name);
        record.headers.push(Header { name: name.to_owned(), value: Some(value.into()) });
        record
    };
    for (record, expected) in [
        (with_header("task", "pay"), user_id.clone()),
        (with_header("eta", ""), user_id.clone()),
        (with_header("task", "refund"), None),
        (with_header("account", "eve"), None),
        (with_header("reply-to", "eve"), None),
        (reversed, None),
        (changed, None),
        (unsigned, None),
        (genuine, user_id),
    ] {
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
async fn a_revocation_needs_a_decision_about_bindings_and_alternates() {
    let mut site = Site::start().await;
    let mut admin = site.log_in(&admin_token(&site.tls)).await.unwrap();
    let mut with_alternate = exchange("z", "direct");
    with_alternate.arguments.set("alternate-exchange", "x");
    let needs = [(Read, "z"), (Write, "x"), (Read, "x"), (Write, "q")];
    for lost in needs {
        for (action, expected) in
            [(RouteAction::Keep, Confirm::Stored), (RouteAction::Unbind, Confirm::Returned)]
        {
            let mut user = site.user(&[&needs[..], &[(Manage, "z")][..]].concat()).await;
            user.call(with_alternate.clone()).await.unwrap();
            user.call(bind("x", "", "q")).await.unwrap();
            let name = format!("user-{}", site.user_count);
            let refused = site
                .admin
                .call(revocation(&name, lost, RouteAction::Unspecified))
                .await
                .unwrap_err();
            let routes = site.admin.call(revocation(&name, lost, action)).await.unwrap().routes;
            assert!(routes.len() == 1 && refused.to_string().contains(&routes[0]), "{refused}");
            assert_eq!(admin.publish("z", "", "").await, Ok(expected), "{lost:?}");
            admin
                .call(ExchangeDelete { exchange: "z".into(), ..Default::default() })
                .await
                .unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_user_needs_a_decision_about_its_dead_letter_routes() {
    let mut site = Site::start().await;
    for action in [RouteAction::Keep, RouteAction::Unbind] {
        let mut user = site.user(&[(Manage, "r"), (Read, "r"), (Write, "x")]).await;
        user.declare(durable("r", Table::default().with("x-dead-letter-exchange", "x")))
            .await
            .unwrap();
        let mut delete = DeleteUserRequest { name: format!("user-{}", site.user_count), routes: 0 };
        let refused = site.admin.call(delete.clone()).await.unwrap_err();
        assert!(refused.to_string().contains("dead letters of r to x"), "{refused}");
        delete.set_routes(action);
        site.admin.call(delete).await.unwrap();
        let route = site.admin.describe_group("r").await.unwrap().dead_letter_route;
        assert_eq!(route.is_some(), action == RouteAction::Keep);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_manager_of_a_topic_can_let_its_queue_reject_records_or_delete_it() {
    let site = Site::start().await;
    let max_length = Some(MaxLength { records: 1, reject_new: true });
    let request = AlterGroupRequest { group: "q".to_owned(), max_length, ..Default::default() };
    for (name, may, is_allowed) in [("reader", Read, false), ("manager", Manage, true)] {
        let user = site.grpc_user(name, &[(Group, "q"), (may, "q")]).await;
        assert_eq!(user.alter_group(request.clone()).await.is_ok(), is_allowed, "{name}");
        assert_eq!(user.delete_group("q", true).await.is_ok(), is_allowed, "{name}");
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
async fn kafka_cannot_delete_acls_that_a_binding_would_outlive() {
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
    let result = &done.filter_results[0];
    assert!(result.error_code != 0 && result.matching_acls.is_empty(), "{done:?}");
    assert!(result.error_message.as_ref().unwrap().contains("--unbind"), "{done:?}");
    let alter = AlterUserRequest { name: "user-1".to_owned(), ..Default::default() };
    assert_eq!(site.admin.call(alter).await.unwrap().user.unwrap().grants, user.grants);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_with_its_own_topic_needs_the_permissions_for_that_topic() {
    let site = Site::start().await;
    let needs = [(Group, "new"), (Read, "new"), (Permission::Create, "new")];
    for missing in 0..=needs.len() {
        let mut grants = needs;
        if let Some((_, name)) = grants.get_mut(missing) {
            *name = "other";
        }
        let user = site.grpc_user(&format!("user-{missing}"), &grants).await;
        let created = user.create_group(queues::with_own_topic("new")).await;
        assert_eq!(created.is_ok(), missing == needs.len(), "{created:?}");
    }
}
