//! Refused commands and requests, and the secrets that a node must keep out of its log.

use std::future::poll_fn;

use quipu::client::{Client, ClientConfig, Token};
use quipu::proto::v1::{self as api, Permission};
use quipu::tls::connect_lazy;
use quipu_testing::tls::{authorities, expect_no_secret, files};
use quipu_testing::users::{add_user, call_sqs};
use quipu_testing::{Addresses, Node, command, temp_dir};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::transport::Endpoint;

/// Runs a command, and returns its exit code, standard output and standard error.
fn quipu(node: &Node, args: &[&str]) -> (Option<i32>, String, String) {
    let server = node.addresses.clients.to_string();
    let mut command = command(&node.program);
    command.env_remove("QUIPU_TOKEN");
    let done = command.args(args).args(["--server", &server]).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (done.status.code(), text(done.stdout), text(done.stderr))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_command_names_the_one_that_allows_it() {
    let root = temp_dir();
    let path = |name: &str| root.path().join(name).to_str().unwrap().to_owned();
    let mut node = Node::new(1, &root.path().join("data"), Addresses::free());
    let keygen = command(&node.program).args(["keygen", &path("tls")]).output().unwrap();
    assert!(keygen.status.success(), "{keygen:?}");
    node.set(&format!("--tls-dir={}", path("tls")));
    node.set("--tls-mode=required");
    // Libraries log more details than this node.
    node.set("--log-level=debug");
    node.start();
    node.wait_until_ready();
    let ca = format!("--ca={}", path("tls/ca.crt"));
    let admin = format!("--token={}", path("tls/admin.token"));
    let as_admin = |args: &[&str]| {
        let (code, out, err) = quipu(&node, &[args, &[&ca, &admin]].concat());
        assert_eq!(code, Some(0), "{args:?}: {out}{err}");
        out
    };
    as_admin(&["topic", "create", "orders"]);
    let token = as_admin(&["user", "create", "shop", "--read", "orders*"]);
    std::fs::write(path("shop.token"), &token).unwrap();
    let shop = format!("--token={}", path("shop.token"));
    let delete = ["topic", "delete", "orders", &ca, &shop, "--yes"];
    let (code, _, refused) = quipu(&node, &delete);
    assert_eq!(code, Some(5), "{refused}");
    let remedy = refused.split("can allow it with `").nth(1).unwrap().split('`').next().unwrap();
    assert_eq!(remedy, "quipu user grant shop --manage orders");
    as_admin(&remedy.split(' ').skip(1).collect::<Vec<_>>());
    assert_eq!(quipu(&node, &delete).0, Some(0));

    let users: Value = serde_json::from_str(&as_admin(&["-o", "json", "user", "list"])).unwrap();
    assert_eq!(users[0]["grants"][1]["permission"], "PERMISSION_MANAGE");
    let id = users[0]["tokens"][0]["id"].as_str().unwrap();
    as_admin(&["exchange", "create", "orders.x"]);
    as_admin(&["user", "grant", "shop", "--write", "orders.x"]);
    let bind = ["exchange", "bind", "orders.x", "--exchange", "orders.x", &ca, &shop];
    assert_eq!(quipu(&node, &bind).0, Some(0));
    let revoke = ["user", "revoke", "shop", "--write", "orders.x", &ca, &admin];
    let (code, _, refused) = quipu(&node, &revoke);
    assert!(code != Some(0) && refused.contains("--keep-routes"), "{refused}");
    let (_, _, removed) = quipu(&node, &[&revoke[..], &["--unbind"]].concat());
    assert!(removed.contains("removed: binding orders.x"), "{removed}");
    as_admin(&["user", "revoke", "shop", "--token-id", id]);
    let (code, _, refused) = quipu(&node, &["topic", "list", &ca, &shop]);
    assert!(code == Some(5) && refused.contains("the token is not valid"), "{refused}");
    let (code, _, refused) = quipu(&node, &["topic", "list", &ca]);
    assert!(code == Some(5) && refused.contains("needs a token"), "{refused}");
    let found = as_admin(&["doctor"]);
    assert!(found.contains("client shop") && found.contains("client 127.0.0.1"), "{found}");

    let admin = std::fs::read_to_string(path("tls/admin.token")).unwrap();
    let mut config = command(&node.program);
    config.args(["config", "show", "--origin", "--tls-dir", &path("tls")]);
    config.args(["--node-id", "1", "--data-dir", "data", "--seeds", "1@127.0.0.1:1"]);
    let config = String::from_utf8(config.env("QUIPU_TOKEN", &admin).output().unwrap().stdout);
    let config = config.unwrap();
    assert!(config.contains("tls.dir"), "{config}");
    let shown = node.log() + &refused + &found + &config + &node.get("/metrics").unwrap();
    expect_no_secret(&shown);
    for token in [token, admin] {
        let secret = token.trim().rsplit('_').next().unwrap();
        assert!(!shown.contains(secret), "a token is in a log, a metric or an error");
    }
    assert!(node.log().contains("user=\"shop\""), "changes are logged with their user");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_sqs_and_http_can_do_what_their_users_may_do() {
    use Permission::{Group, Manage, Read, Write};
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let mut node = Node::new(1, &root.path().join("data"), Addresses::free());
    node.set_tls(&tls);
    node.set("--log-level=debug");
    node.start();
    node.wait_until_ready();
    let address = node.addresses.clients;
    let admin = std::fs::read_to_string(root.path().join("tls/admin.token")).unwrap();
    let admin = Some(Token::parse(admin.trim()).unwrap());
    let config = ClientConfig::new([address.to_string()]);
    let admin =
        Client::new(ClientConfig { tls: Some(authorities(&tls)), token: admin, ..config }).unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let channel = connect_lazy(&endpoint, Some(&authorities(&tls)));
    let owner = [(Manage, "q*"), (Group, "q*"), (Read, "q*")];
    let redrive = r#"{"deadLetterTargetArn": "arn:aws:sqs:eu-1:0:q", "maxReceiveCount": 1}"#;
    let source = json!({"QueueName": "q2", "Attributes": {"RedrivePolicy": redrive}});
    let queue = json!({"QueueUrl": "/q"});
    // A refused request creates and deletes nothing.
    let names = async || {
        let topics = admin.list_topics("").await.unwrap().into_iter().map(|topic| topic.name);
        let groups = admin.call(api::ListGroupsRequest::default()).await.unwrap().groups;
        topics.chain(groups.into_iter().map(|group| group.name)).collect::<Vec<_>>()
    };
    let mut secrets = Vec::new();
    for (operation, body, needs) in [
        ("CreateQueue", json!({"QueueName": "q"}), owner.to_vec()),
        ("SendMessage", json!({"QueueUrl": "/q", "MessageBody": "x"}), vec![(Write, "q")]),
        ("ReceiveMessage", queue.clone(), vec![(Group, "q"), (Read, "q")]),
        ("TagQueue", json!({"QueueUrl": "/q", "Tags": {"a": "b"}}), vec![(Manage, "q")]),
        ("PurgeQueue", queue.clone(), vec![(Group, "q"), (Read, "q")]),
        ("CreateQueue", source, [&owner[..], &[(Write, "q")]].concat()),
        // The policy of another queue does not stop the workers of this one.
        ("ReceiveMessage", queue.clone(), vec![(Group, "q"), (Read, "q")]),
        ("DeleteQueue", queue, vec![(Group, "q"), (Manage, "q")]),
    ] {
        // Each permission is missing once, and then none.
        for missing in 0..=needs.len() {
            let name = |n, name| if n == missing { "other" } else { name };
            let grants: Vec<_> =
                needs.iter().enumerate().map(|(n, need)| (need.0, name(n, need.1))).collect();
            let user = Token::random(&format!("user{}", secrets.len()));
            add_user(&admin, &user, &grants).await;
            let secret = user.reveal().to_owned();
            let before = names().await;
            let status = call_sqs(&channel, &secret, missing % 2 == 0, operation, &body).await;
            assert_eq!(
                status,
                if missing < needs.len() { 403 } else { 200 },
                "{operation} with {grants:?}"
            );
            assert!(status == 200 || names().await == before, "{operation} with {grants:?}");
            secrets.push(secret);
        }
    }
    assert_eq!(call_sqs(&channel, "wrong", true, "ListQueues", &json!({})).await, 403);
    for (method, permission) in [("POST", Write), ("GET", Read)] {
        for (name, expected) in [("other", 403), ("q2", 200)] {
            let user = Token::random(&format!("{method}-{name}").to_lowercase());
            add_user(&admin, &user, &[(permission, name)]).await;
            let request = http::Request::builder().method(method).uri("/topics/q2");
            let request = request.header("authorization", format!("Bearer {}", user.reveal()));
            let mut channel = channel.clone();
            poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
            let response = channel.call(request.body(Body::empty()).unwrap()).await.unwrap();
            assert_eq!(response.status(), expected, "{method} with a permission for {name}");
            secrets.push(user.reveal().to_owned());
        }
    }
    let log = node.log();
    assert!(!secrets.iter().any(|secret| log.contains(secret.rsplit('_').next().unwrap())));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_tls_a_token_is_an_error_at_once() {
    let root = temp_dir();
    let mut node = Node::new(1, &root.path().join("data"), Addresses::free());
    node.start();
    node.wait_until_ready();
    let tls = files(root.path(), "tls");
    let path = |name| tls.dir.as_ref().unwrap().join(name).to_str().unwrap().to_owned();
    let ca = path("ca.crt");
    let token = path("admin.token");
    // With retries, the command would take an hour.
    let args = ["topic", "list", "--ca", &ca, "--token", &token, "--timeout", "1h"];
    let (code, _, error) = quipu(&node, &args);
    assert!(code == Some(4) && error.contains("does not use TLS"), "{error}");
}
