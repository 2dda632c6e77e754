//! Sends every request of every protocol as a user without permissions.
//!
//! The requests come from the server's own lists, so a request that is missing here fails the test
//! or its compilation. The files of the single protocols test which permissions suffice.

use std::future::poll_fn;
use std::net::SocketAddr;

use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use quipu::amqp::codec::methods::BasicQos;
use quipu::amqp::codec::{self, FRAME_END, Frame, Table};
use quipu::client::{Client, ErrorReason, OffsetSpec, Token};
use quipu::kafka::messages::admin::DescribeLogDirsRequest;
use quipu::kafka::messages::apis::{Api, ApiVersionsRequest};
use quipu::kafka::messages::describe::{
    DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
};
use quipu::kafka::messages::records::MetadataRequest;
use quipu::proto::Method;
use quipu::proto::v1::Permission::{Group, Manage, Read, Write};
use quipu::proto::v1::{DeleteUserRequest, RouteAction};
use quipu::tls::TlsConfig;
use quipu_testing::amqp::{bind, durable, exchange};
use quipu_testing::tls::{admin_token, files};
use quipu_testing::users::create_user;
use quipu_testing::{Servers, amqp, kafka, temp_dir, wait_for};
use serde_json::json;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::Channel;

use super::access::{self, Ids, call_grpc, former_administrators};
use super::tls::client;

/// The name of objects that no request mentions, and the content of all records.
const SECRET: &str = "classified";
const QUEUE_ARN: &str = "arn:aws:sqs:eu-1:0:t";
const TOPIC_ARN: &str = "arn:aws:sns:eu-1:0:news";

/// The AMQP methods that name no queue or exchange of the cluster, apart from those of connections
/// and channels, and from responses.
const AMQP_WITHOUT_OBJECT: [&str; 15] = [
    "access.request",
    "basic.ack",
    "basic.cancel",
    "basic.deliver",
    "basic.get-empty",
    "basic.nack",
    "basic.qos",
    "basic.recover",
    "basic.recover-async",
    "basic.reject",
    "basic.return",
    "confirm.select",
    "tx.commit",
    "tx.rollback",
    "tx.select",
];
/// The operations of SQS and SNS that every user may send.
const AWS_LISTS: [&str; 3] = ["ListQueues", "ListTopics", "ListSubscriptions"];

/// The outcome of one request.
#[derive(Debug)]
struct Row {
    request: String,
    needs_permission: bool,
    is_refused: bool,
    response: String,
}

/// A node with the objects that the requests name, and with others that are secret.
struct Site {
    cluster: Servers,
    tls: TlsConfig,
    admin: Client,
    channel: Channel,
    address: SocketAddr,
    ids: Ids,
    subscription_arn: String,
    _root: tempfile::TempDir,
}

#[tokio::test(flavor = "multi_thread")]
async fn every_request_of_every_protocol_is_refused_or_shows_nothing() {
    let site = Site::start().await;
    let stranger = create_user(&site.admin, "stranger", &[]).await;
    let before = site.contents().await;
    for (protocol, rows) in [
        ("gRPC", site.grpc(&stranger).await),
        ("HTTP", site.http(&stranger).await),
        ("Kafka", site.kafka(&stranger).await),
        ("AMQP", site.amqp(&stranger).await),
        ("SQS and SNS", site.aws(&stranger).await),
    ] {
        println!("{protocol}: {} requests", rows.len());
        assert!(rows.iter().any(|row| row.is_refused), "{protocol} has refused nothing");
        for Row { request, needs_permission, is_refused, response } in rows {
            assert_eq!(is_refused, needs_permission, "{protocol} {request}: {response}");
            assert!(!response.contains(SECRET), "{protocol} {request} shows {response}");
        }
    }
    assert_eq!(site.contents().await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_operation_of_sqs_or_sns_works_for_another_team_or_after_the_loss_of_access() {
    let site = Site::start().await;
    let grants = [Read, Write, Manage, Group].map(|may| (may, "other*"));
    let mut strangers = former_administrators(&site.admin).await;
    strangers
        .push((create_user(&site.admin, "other", &grants).await, ErrorReason::PermissionDenied));
    for (token, reason) in strangers {
        for row in site.aws(&token).await {
            let must_refuse = row.needs_permission || reason == ErrorReason::InvalidToken;
            assert_eq!(row.is_refused, must_refuse, "{}: {row:?}", token.user());
            assert!(!row.response.contains(SECRET), "{}: {row:?}", token.user());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cursor_of_a_page_does_not_reveal_a_foreign_topic() {
    let site = Site::start().await;
    site.admin.add_partitions("t", 2).await.unwrap();
    let mut client = kafka::Client::connect_with_tls(site.address, &site.tls).await;
    client.log_in(&create_user(&site.admin, "stranger", &[]).await).await;
    let mut request = DescribeTopicPartitionsRequest {
        topics: vec![Default::default()],
        response_partition_limit: 1,
        ..Default::default()
    };
    request.topics[0].name = "t".to_owned();
    let page: DescribeTopicPartitionsResponse =
        client.call(Api::DescribeTopicPartitions, 0, &request).await.unwrap();
    assert!(page.next_cursor.is_none(), "{page:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_queue_does_not_look_empty_without_access_to_its_sources() {
    let site = Site::start().await;
    let admin = admin_token(&site.tls);
    let operator =
        create_user(&site.admin, "operator", &[(Read, "dlq"), (Group, "dlq"), (Group, "own")])
            .await;
    let worker = create_user(&site.admin, "worker", &[(Read, "t"), (Group, "t")]).await;
    let call = async |token, operation, fields| {
        call_aws(&site.channel, token, "sqs", operation, fields).await
    };
    let policy = r#"{"deadLetterTargetArn": "arn:aws:sqs:eu-1:0:dlq", "maxReceiveCount": 1}"#;
    for (operation, fields) in [
        ("CreateQueue", json!({"QueueName": "dlq"})),
        ("CreateQueue", json!({"QueueName": "own", "Attributes": {"RedrivePolicy": policy}})),
        ("SetQueueAttributes", json!({"QueueUrl": "/t", "Attributes": {"RedrivePolicy": policy}})),
        (
            "ReceiveMessage",
            json!({"QueueUrl": "/t", "VisibilityTimeout": 0, "WaitTimeSeconds": 20}),
        ),
    ] {
        assert_eq!(call(&admin, operation, fields).await.0, 200, "{operation}");
    }
    let count = json!({"QueueUrl": "/dlq", "AttributeNames": ["ApproximateNumberOfMessages"]});
    let (_, counted) = call(&operator, "GetQueueAttributes", count).await;
    assert!(counted.contains(r#""1""#), "{counted}");
    let grants = [(Read, "dlq"), (Group, "dlq"), (Read, "t"), (Group, "t")];
    let reader = create_user(&site.admin, "reader", &grants).await;
    let receive = json!({"QueueUrl": "/dlq"});
    let (status, refusal) =
        call_aws(&site.channel, &reader, "sqs", "ReceiveMessage", receive).await;
    assert!(status == 403 && refusal.contains("--read sns.news"), "{refusal}");
    let task = json!({"SourceArn": "arn:aws:sqs:eu-1:0:dlq"});
    for token in [&worker, &operator] {
        assert_eq!(call(token, "StartMessageMoveTask", task.clone()).await.0, 403);
    }
    for (token, status) in [(&operator, 403), (&admin, 200), (&operator, 200)] {
        assert_eq!(call(token, "PurgeQueue", json!({"QueueUrl": "/dlq"})).await.0, status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_user_needs_a_decision_about_its_redrive_policy() {
    let site = Site::start().await;
    let admin = admin_token(&site.tls);
    let policy = json!({"deadLetterTargetArn": QUEUE_ARN, "maxReceiveCount": 1}).to_string();
    let create = json!({"QueueName": "own", "Attributes": {"RedrivePolicy": policy}});
    let grants = [(Manage, "own"), (Read, "own"), (Group, "own"), (Write, "t")];
    for (name, action) in [("first", RouteAction::Keep), ("second", RouteAction::Unbind)] {
        let user = create_user(&site.admin, name, &grants).await;
        assert_eq!(call_aws(&site.channel, &user, "sqs", "CreateQueue", &create).await.0, 200);
        let mut delete = DeleteUserRequest { name: name.to_owned(), routes: 0 };
        let refused = site.admin.call(delete.clone()).await.unwrap_err();
        assert!(refused.to_string().contains("RedrivePolicy of own to t"), "{refused}");
        delete.set_routes(action);
        site.admin.call(delete).await.unwrap();

        let list = json!({"QueueUrl": "/t"});
        let (_, sources) =
            call_aws(&site.channel, &admin, "sqs", "ListDeadLetterSourceQueues", list).await;
        let attempts = site.admin.describe_group("own").await.unwrap().max_attempts;
        let is_kept = action == RouteAction::Keep;
        assert_eq!((sources.contains("/own"), attempts), (is_kept, Some(is_kept.into())));
    }
}

impl Site {
    async fn start() -> Self {
        let root = temp_dir();
        let tls = files(root.path(), "tls");
        let cluster = Servers::start_with(1, |config| config.tls = tls.clone()).await;
        let admin = client(&cluster, Some(&tls));
        let channel = access::channel(&cluster, 0, &tls);
        let address = cluster.addresses()[0];
        let owner = admin_token(&tls);
        create_user(&admin, SECRET, &[(Read, SECRET)]).await;

        let mut amqp = amqp::Client::log_in(address, &tls, &owner).await.unwrap();
        for name in ["x", "y", SECRET] {
            amqp.call(exchange(name, "direct")).await.unwrap();
        }
        for name in ["g", "q"] {
            amqp.declare(durable(name, Table::default())).await.unwrap();
        }
        let mut subscription_arn = String::new();
        for (queue, topic) in [(SECRET, SECRET), ("t", "news")] {
            call_aws(&channel, &owner, "sqs", "CreateQueue", json!({"QueueName": queue})).await;
            call_aws(&channel, &owner, "sns", "CreateTopic", format!("Name={topic}")).await;
            let fields = format!(
                "TopicArn=arn:aws:sns:eu-1:0:{topic}&Protocol=sqs&Endpoint=arn:aws:sqs:::{queue}"
            );
            let (_, body) = call_aws(&channel, &owner, "sns", "Subscribe", fields).await;
            let arn = body.split("SubscriptionArn>").nth(1).expect(&body);
            arn.trim_end_matches("</").clone_into(&mut subscription_arn);
        }
        amqp.call(bind(SECRET, SECRET, SECRET)).await.unwrap();
        for queue in ["g", "q", "t", SECRET] {
            amqp.publish("", queue, SECRET).await.unwrap();
        }

        let topic = super::access::id_for_links(&admin).await;
        let receipt = format!("{}.0.1.0.1.1000.t", admin.describe_group("t").await.unwrap().id);
        let ids = Ids { topic, receipt };
        let site =
            Self { cluster, tls, admin, channel, address, ids, subscription_arn, _root: root };
        let has_metrics = async || site.request(&owner, "GET", "/metrics").await.1.contains(SECRET);
        wait_for("the metrics of the secret topic", has_metrics).await;
        site
    }

    /// Describes everything that a request could change.
    async fn contents(&self) -> Vec<String> {
        let state = self.cluster.server(0).node().state();
        let mut contents = vec![format!("{:?}", state.exchanges())];
        contents.extend(state.users().map(|user| format!("{user:?}")));
        contents.extend(state.groups().iter().map(|group| format!("{group:?}")));
        for topic in state.topics() {
            let end =
                &self.admin.list_offsets(&topic.name, vec![], OffsetSpec::Latest).await.unwrap()[0];
            contents.push(format!("{topic:?}: {}..{}", end.log_start_offset, end.offset));
        }
        contents
    }

    async fn grpc(&self, token: &Token) -> Vec<Row> {
        let mut rows = Vec::new();
        for &method in Method::ALL {
            let requests = access::rows(method, &self.ids);
            assert_eq!(requests.is_empty(), !method.is_public(), "{method:?} needs a row");
            for (needs, request) in requests {
                let (reason, response) =
                    call_grpc(&self.channel, method, request, &[token.reveal()]).await;
                rows.push(Row {
                    request: method.name().to_owned(),
                    needs_permission: !needs.is_empty(),
                    is_refused: reason == Some(ErrorReason::PermissionDenied),
                    response,
                });
            }
        }
        rows
    }

    /// Sends each unary call in the Connect protocol, and the requests of plain HTTP.
    async fn http(&self, token: &Token) -> Vec<Row> {
        let mut rows = Vec::new();
        for &method in Method::ALL {
            for (needs, body) in access::rows(method, &self.ids) {
                let request = http::Request::post(method.path())
                    .header("content-type", "application/proto")
                    .header("authorization", format!("Bearer {}", token.reveal()));
                let outcome = send(&self.channel, request, body).await;
                // Streams need gRPC.
                if outcome.0 != 501 {
                    rows.push(Row::of_http(method.name(), !needs.is_empty(), outcome));
                }
            }
        }
        for (method, path, needs_permission) in [
            ("POST", "/topics/t", true),
            ("GET", "/topics/t", true),
            ("GET", "/topics/t?from=earliest", true),
            ("GET", "/metrics", false),
            ("GET", "/readyz", false),
            ("GET", "/", false),
        ] {
            rows.push(Row::of_http(
                path,
                needs_permission,
                self.request(token, method, path).await,
            ));
        }
        rows
    }

    async fn request(&self, token: &Token, method: &str, path: &str) -> (u16, String) {
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("authorization", format!("Bearer {}", token.reveal()));
        send(&self.channel, request, Vec::new()).await
    }

    async fn kafka(&self, token: &Token) -> Vec<Row> {
        let mut client = kafka::Client::connect_with_tls(self.address, &self.tls).await;
        client.log_in(token).await;
        let mut rows = Vec::new();
        for api in (0..i16::MAX).filter_map(Api::of) {
            let (code, needs) = super::kafka::try_request(&mut client, api).await;
            rows.push(Row {
                request: api.name().to_owned(),
                needs_permission: !needs.is_empty(),
                is_refused: super::kafka::REFUSED.contains(&code),
                response: format!("{:?}", client.last_response),
            });
        }
        // Without names, these requests are lists.
        client.send(Api::ApiVersions, 0, &ApiVersionsRequest::default()).await.unwrap();
        client
            .send(Api::Metadata, 9, &MetadataRequest { topics: None, ..Default::default() })
            .await
            .unwrap();
        client
            .send(Api::DescribeTopicPartitions, 0, &DescribeTopicPartitionsRequest::default())
            .await
            .unwrap();
        client
            .send(Api::DescribeLogDirs, 1, &DescribeLogDirsRequest { topics: None })
            .await
            .unwrap();
        for _ in 0..4 {
            rows.push(Row::of_open("a list", client.receive_raw().await.unwrap()));
        }
        rows
    }

    async fn amqp(&self, token: &Token) -> Vec<Row> {
        let connect = async || amqp::Client::log_in(self.address, &self.tls, token).await.unwrap();
        let mut rows = Vec::new();
        for (frames, _) in super::amqp::rows() {
            let Frame::Method(method) = &frames[0] else { panic!("a row begins with a method") };
            let result = super::amqp::execute(connect().await, &frames).await;
            rows.push(Row {
                request: method.name().to_owned(),
                needs_permission: true,
                response: format!("{result:?}"),
                is_refused: result.is_err_and(|closed| closed.code == super::amqp::ACCESS_REFUSED),
            });
        }
        for method in amqp_methods() {
            if rows.iter().any(|row| row.request == method.name()) {
                continue;
            }
            let name = method.name().trim_start_matches("AMQP/");
            let is_framing = name.starts_with("connection.") || name.starts_with("channel.");
            assert!(
                is_framing || name.ends_with("-ok") || AMQP_WITHOUT_OBJECT.contains(&name),
                "{name} needs a row"
            );
            // The second method provokes a response if the first has none.
            let mut client = connect().await;
            client.send(&[method, BasicQos::default().into()].map(Frame::Method)).await.unwrap();
            rows.push(Row::of_open(name, client.response().await));
        }
        rows
    }

    async fn aws(&self, token: &Token) -> Vec<Row> {
        let receipt = &self.ids.receipt;
        let mut rows = Vec::new();
        for operation in operations_in(include_str!("../../../src/web/aws/sqs/mod.rs")) {
            let fields = sqs_request(operation, receipt);
            let outcome = call_aws(&self.channel, token, "sqs", operation, fields).await;
            let mut row = Row::of_http(operation, !AWS_LISTS.contains(&operation), outcome);
            // This operation reports the error of each entry in its body.
            row.is_refused |= operation == "ChangeMessageVisibilityBatch"
                && row.response.contains("AccessDenied");
            rows.push(row);
        }
        for operation in operations_in(include_str!("../../../src/web/aws/sns/mod.rs")) {
            let named = match operation {
                "ListTopics" | "ListSubscriptions" => String::new(),
                "Unsubscribe" | "GetSubscriptionAttributes" | "SetSubscriptionAttributes" => {
                    format!("SubscriptionArn={}", self.subscription_arn)
                }
                "TagResource" | "UntagResource" | "ListTagsForResource" => {
                    format!("ResourceArn={TOPIC_ARN}")
                }
                _ => format!("TopicArn={TOPIC_ARN}"),
            };
            let fields = match operation {
                "CreateTopic" => "Name=news".to_owned(),
                "Subscribe" => format!("{named}&Protocol=sqs&Endpoint={QUEUE_ARN}"),
                "Publish" => format!("{named}&Message=x"),
                "PublishBatch" => format!(
                    "{named}&PublishBatchRequestEntries.member.1.Id=a&PublishBatchRequestEntries.\
                     member.1.Message=x"
                ),
                "SetSubscriptionAttributes" | "SetTopicAttributes" => {
                    format!("{named}&AttributeName=RawMessageDelivery&AttributeValue=true")
                }
                _ => named,
            };
            let outcome = call_aws(&self.channel, token, "sns", operation, fields).await;
            rows.push(Row::of_http(operation, !AWS_LISTS.contains(&operation), outcome));
        }
        rows
    }
}

impl Row {
    fn of_http(request: &str, needs_permission: bool, (status, response): (u16, String)) -> Self {
        Self { request: request.to_owned(), needs_permission, is_refused: status == 403, response }
    }

    /// Returns the row of a request that every user may send.
    fn of_open(request: &str, response: impl std::fmt::Debug) -> Self {
        let response = format!("{response:?}");
        Self { request: request.to_owned(), needs_permission: false, is_refused: false, response }
    }
}

/// Returns every method that the server can decode, with all fields zero or empty.
fn amqp_methods() -> Vec<codec::Method> {
    let decode = |class, method, zeros: u32| {
        let mut frame = BytesMut::from(&[1, 0, 1][..]);
        frame.put_u32(4 + zeros);
        frame.put_u16(class);
        frame.put_u16(method);
        frame.put_bytes(0, zeros as usize);
        frame.put_u8(FRAME_END);
        match Frame::take(&mut frame, usize::MAX) {
            Ok(Some((_, Frame::Method(method)))) => Some(method),
            _ => None,
        }
    };
    let mut methods = Vec::new();
    for class in 0..128 {
        for method in 0..128 {
            methods.extend((0..32).find_map(|zeros| decode(class, method, zeros)));
        }
    }
    assert!(methods.len() > 60, "only {} methods were found", methods.len());
    methods
}

/// Returns a valid request for the queue `t`.
fn sqs_request(operation: &str, receipt: &str) -> serde_json::Value {
    let mut fields = match operation.trim_end_matches("Batch") {
        "ListQueues" => return json!({}),
        "CreateQueue" | "GetQueueUrl" => return json!({"QueueName": "t"}),
        "ListMessageMoveTasks" | "StartMessageMoveTask" => return json!({"SourceArn": QUEUE_ARN}),
        "ChangeMessageVisibility" => json!({"ReceiptHandle": receipt, "VisibilityTimeout": 1}),
        "DeleteMessage" => json!({"ReceiptHandle": receipt}),
        "SendMessage" => json!({"MessageBody": "x"}),
        "SetQueueAttributes" => json!({"Attributes": {"DelaySeconds": "1"}}),
        "TagQueue" => json!({"Tags": {"a": "b"}}),
        "UntagQueue" => json!({"TagKeys": ["a"]}),
        _ => json!({}),
    };
    if operation.ends_with("Batch") {
        fields["Id"] = "a".into();
        fields = json!({"Entries": [fields]});
    }
    fields["QueueUrl"] = "/t".into();
    fields
}

/// Returns the operations in the function `execute` of an AWS service.
fn operations_in(source: &str) -> Vec<&str> {
    let table = source.split("match operation").nth(1).unwrap().split("_ =>").next().unwrap();
    let names: Vec<_> = table.split('"').skip(1).step_by(2).collect();
    assert!(names.len() > 10, "{names:?}");
    names
}

/// Makes a request with `fields`, which are JSON for SQS and a query string for SNS.
async fn call_aws(
    channel: &Channel,
    token: &Token,
    service: &str,
    operation: &str,
    fields: impl std::fmt::Display,
) -> (u16, String) {
    let credential = format!("{}/20261223/eu-1/{service}/aws4_request", token.reveal());
    let signature = format!("AWS4-HMAC-SHA256 Credential={credential}, Signature=00");
    let request = http::Request::post("/").header("authorization", signature);
    if service == "sqs" {
        let request = request.header("x-amz-target", format!("AmazonSQS.{operation}"));
        return send(channel, request, fields.to_string().into()).await;
    }
    let request = request.header("content-type", "application/x-www-form-urlencoded");
    send(channel, request, format!("Action={operation}&{fields}").into()).await
}

/// Returns the status and the body of the response to an HTTP request.
async fn send(channel: &Channel, head: http::request::Builder, body: Vec<u8>) -> (u16, String) {
    let request = head.body(Body::new(Full::<Bytes>::from(body))).unwrap();
    let mut channel = channel.clone();
    poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    let (head, body) = channel.call(request).await.unwrap().into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    (head.status.as_u16(), String::from_utf8_lossy(&body).into())
}
