//! Tokens and permissions of users.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::time::Duration;

use Permission::{Admin, Group, Manage, Monitor, Read, Write};
use bytes::{Buf as _, BufMut as _};
use http_body_util::Full;
use prost::Message;
use quipu::client::{
    Client, ClientConfig, ConsumerConfig, Error, NewTopic, OffsetSpec, ProducerConfig,
    ProducerRecord, Tls, Token,
};
use quipu::cluster::command::{Command, CommandKind, SetUser, User};
use quipu::kafka::messages::apis::Api;
use quipu::kafka::messages::groups::{ListGroupsRequest, ListGroupsResponse};
use quipu::kafka::messages::records::{MetadataRequest, MetadataResponse};
use quipu::proto::Method;
use quipu::proto::error::reason_of;
use quipu::proto::internal::ProposeRequest;
use quipu::proto::v1::consume_request::Message as Consume;
use quipu::proto::v1::produce_stream_response::Outcome;
use quipu::proto::v1::work_request::Call;
use quipu::proto::v1::{self as api, ErrorReason, Permission};
use quipu::server::Server;
use quipu::tls::{TlsConfig, TlsMode, connect_lazy};
use quipu_testing::stubs::PeerServiceClient;
use quipu_testing::tls::{authorities, files, token};
use quipu_testing::users::{add_user, create_user, end_of};
use quipu_testing::{Servers, free_address, kafka, temp_dir, wait_for};
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::Service as _;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use super::tls::{client, client_with};

/// Requests of a method, each with the permissions that it needs for topics `t*` and groups `g*`.
type Rows = Vec<(Vec<Permission>, Vec<u8>)>;

/// Stands for any permission for the topic or group that a request describes.
const DESCRIBE: Permission = Permission::Unspecified;

/// The ids that some requests need.
pub(super) struct Ids {
    pub topic: String,
    pub receipt: String,
}

/// Returns the id by which links name the topic `t`. It differs from the one that clients see.
pub(super) async fn id_for_links(admin: &Client) -> String {
    let cluster_id = admin.describe_cluster().await.unwrap().cluster_id;
    let topics = admin.describe_origin(cluster_id).await.unwrap().topics;
    topics.into_iter().find(|topic| topic.name == "t").unwrap().id
}

fn one(needs: &[Permission], request: &impl Message) -> Rows {
    vec![(needs.to_vec(), request.encode_to_vec())]
}

/// Returns the requests of a method. They change nothing that others need. A new method needs a row
/// here.
pub(super) fn rows(method: Method, ids: &Ids) -> Rows {
    let t = || "t".to_owned();
    let g = || "g".to_owned();
    let no_id = || uuid::Uuid::nil().to_string();
    let receipts = || vec![ids.receipt.clone()];
    let filter = || Some(api::FailedRecordFilter { group: g(), ..Default::default() });
    let earliest = || Some(OffsetSpec::Earliest.into());
    let binding = || Some(api::Binding { source: t(), destination: t(), ..Default::default() });
    let route = || Some(api::DeadLetterRoute { exchange: t(), routing_key: None });
    match method {
        Method::DescribeCluster => one(&[], &api::DescribeClusterRequest {}),
        Method::DescribeNode => one(&[], &api::DescribeNodeRequest {}),
        Method::FindProblems => one(&[], &api::FindProblemsRequest {}),
        Method::GetMetrics => one(
            &[],
            &api::GetMetricsRequest {
                names: vec!["quipu_node_ready".to_owned()],
                ..Default::default()
            },
        ),
        Method::ListClients => one(&[Admin], &api::ListClientsRequest::default()),
        Method::GetTopology => {
            one(&[DESCRIBE], &api::GetTopologyRequest { topics: vec![t()], ..Default::default() })
        }
        Method::DrainNode => one(&[Admin], &api::DrainNodeRequest { node_id: 99 }),
        Method::ResumeNode => one(&[Admin], &api::ResumeNodeRequest { node_id: 99 }),
        Method::MovePartition => {
            one(&[Admin], &api::MovePartitionRequest { topic: t(), ..Default::default() })
        }
        Method::TransferLeadership => one(
            &[Admin],
            &api::TransferLeadershipRequest { topic: t(), partition: 99, ..Default::default() },
        ),
        Method::RemoveNode => {
            one(&[Admin], &api::RemoveNodeRequest { node_id: 99, ..Default::default() })
        }
        Method::RecoverMetadata => {
            one(&[Admin], &api::RecoverMetadataRequest { node_id: 99, validate_only: true })
        }
        Method::Rebalance => {
            one(&[Admin], &api::RebalanceRequest { action: 99, ..Default::default() })
        }
        Method::SkipOffsets => one(&[Admin], &api::SkipOffsetsRequest {}),
        Method::FinalizeUpgrade => one(&[Admin], &api::FinalizeUpgradeRequest {}),
        Method::VerifyBucket => one(&[Admin], &api::VerifyBucketRequest::default()),
        Method::SetBucket => one(&[Admin], &api::SetBucketRequest::default()),
        Method::DescribeBucket => [
            one(&[], &api::DescribeBucketRequest::default()),
            one(&[Admin], &api::DescribeBucketRequest { with_details: true }),
        ]
        .concat(),
        Method::Restore => one(&[Admin], &api::RestoreRequest::default()),
        Method::CancelRestore => one(&[Admin], &api::CancelRestoreRequest {}),
        Method::CreateTopic => {
            one(&[Manage], &api::CreateTopicRequest { name: t(), ..Default::default() })
        }
        Method::DescribeTopic => {
            one(&[DESCRIBE], &api::DescribeTopicRequest { name: t(), ..Default::default() })
        }
        Method::ListTopics => one(&[], &api::ListTopicsRequest::default()),
        Method::AlterTopic => {
            one(&[Manage], &api::AlterTopicRequest { name: t(), ..Default::default() })
        }
        Method::AddPartitions => {
            one(&[Manage], &api::AddPartitionsRequest { name: t(), partition_count: 1 })
        }
        Method::DeleteTopic => one(&[Manage], &api::DeleteTopicRequest { name: t(), id: no_id() }),
        Method::DeleteAllRecords => one(&[Manage], &api::DeleteAllRecordsRequest { name: t() }),
        Method::DeleteRecords => {
            one(&[Manage], &api::DeleteRecordsRequest { name: t(), ..Default::default() })
        }
        Method::DescribeReplicaFiles => {
            one(&[DESCRIBE], &api::DescribeReplicaFilesRequest { topic: t(), partition: 0 })
        }
        Method::RecoverPartition => one(
            &[Admin],
            &api::RecoverPartitionRequest { topic: t(), validate_only: true, ..Default::default() },
        ),
        Method::Produce => {
            let request = api::ProduceRequest { topic: t(), ..Default::default() };
            let of_transaction =
                api::ProduceRequest { transaction: vec![1].into(), ..request.clone() };
            vec![
                (vec![Write], request.encode_to_vec()),
                (vec![Admin], of_transaction.encode_to_vec()),
            ]
        }
        Method::ProduceStream => one(
            &[Write],
            &api::ProduceStreamRequest {
                produce: Some(api::ProduceRequest {
                    topic: t(),
                    partition: Some(0),
                    ..Default::default()
                }),
                ..Default::default()
            },
        ),
        Method::Fetch => one(&[Read], &api::FetchRequest { topic: t(), ..Default::default() }),
        Method::FetchLatest => one(
            &[Read],
            &api::FetchLatestRequest { topic: t(), key: "key".into(), ..Default::default() },
        ),
        Method::Consume => {
            let assign = api::ConsumeAssign { topic: t(), start: earliest(), ..Default::default() };
            let join = api::ConsumeJoin { group: g(), ..Default::default() };
            let request = |message| api::ConsumeRequest { message: Some(message) }.encode_to_vec();
            vec![
                (vec![Read], request(Consume::Assign(assign))),
                (vec![Group, Read], request(Consume::Join(join))),
            ]
        }
        Method::ListOffsets => one(
            &[DESCRIBE],
            &api::ListOffsetsRequest { topic: t(), spec: earliest(), ..Default::default() },
        ),
        Method::InitProducer => {
            one(&[Write], &api::InitProducerRequest { topic: t(), ..Default::default() })
        }
        Method::CreateGroup => {
            let request = api::CreateGroupRequest {
                name: g(),
                topics: vec![t(), "t*".to_owned()],
                ..Default::default()
            };
            [
                one(&[Group, Read], &request),
                one(
                    &[Group, Read, Write],
                    &api::CreateGroupRequest { dead_letter_route: route(), ..request.clone() },
                ),
                one(
                    &[Admin],
                    &api::CreateGroupRequest { webhook: Some(api::Webhook::default()), ..request },
                ),
            ]
            .concat()
        }
        Method::DescribeGroup => {
            one(&[DESCRIBE], &api::DescribeGroupRequest { group: g(), ..Default::default() })
        }
        Method::ListGroups => one(&[], &api::ListGroupsRequest::default()),
        Method::AlterGroup => {
            let request =
                api::AlterGroupRequest { group: "g-unknown".to_owned(), ..Default::default() };
            [
                one(&[Group], &request),
                one(
                    &[Group, Read, Write],
                    &api::AlterGroupRequest {
                        group: g(),
                        dead_letter_route: route(),
                        ..request.clone()
                    },
                ),
                one(
                    &[Admin],
                    &api::AlterGroupRequest { webhook: Some(api::Webhook::default()), ..request },
                ),
            ]
            .concat()
        }
        Method::Subscribe => one(
            &[Group, Read],
            &api::SubscribeRequest {
                group: "g-unknown".to_owned(),
                topic: t(),
                ..Default::default()
            },
        ),
        Method::Unsubscribe => one(
            &[Group],
            &api::UnsubscribeRequest { group: "g-unknown".to_owned(), topic: t(), force: false },
        ),
        Method::TraceRecord => {
            one(&[Read, Manage], &api::TraceRecordRequest { topic: t(), ..Default::default() })
        }
        Method::DeleteGroup => one(
            &[Group],
            &api::DeleteGroupRequest {
                group: "g-unknown".to_owned(),
                force: false,
                ..Default::default()
            },
        ),
        Method::CommitOffsets => {
            one(&[Group, Read], &api::CommitOffsetsRequest { group: g(), ..Default::default() })
        }
        Method::FetchOffsets => {
            one(&[DESCRIBE], &api::FetchOffsetsRequest { group: g(), ..Default::default() })
        }
        Method::ResetOffsets => one(
            &[Group, Read],
            &api::ResetOffsetsRequest {
                group: g(),
                target: earliest(),
                validate_only: true,
                ..Default::default()
            },
        ),
        Method::Receive => one(
            &[Group, Read],
            &api::ReceiveRequest { group: g(), wait_ms: Some(1), ..Default::default() },
        ),
        Method::Ack => one(&[Group], &api::AckRequest { receipts: receipts() }),
        Method::Nack => {
            one(&[Group], &api::NackRequest { receipts: receipts(), ..Default::default() })
        }
        Method::Extend => {
            one(&[Group], &api::ExtendRequest { receipts: receipts(), ..Default::default() })
        }
        Method::Work => [
            Call::Receive(api::ReceiveRequest {
                group: g(),
                wait_ms: Some(1),
                ..Default::default()
            }),
            Call::Ack(api::AckRequest { receipts: receipts() }),
            Call::Nack(api::NackRequest { receipts: receipts(), ..Default::default() }),
            Call::Extend(api::ExtendRequest { receipts: receipts(), ..Default::default() }),
        ]
        .map(|call| {
            let needs: &[_] =
                if matches!(call, Call::Receive(_)) { &[Group, Read] } else { &[Group] };
            one(needs, &api::WorkRequest { request_id: 1, call: Some(call) })
        })
        .concat(),
        Method::ListFailedRecords => one(
            &[Group, Read],
            &api::ListFailedRecordsRequest { filter: filter(), ..Default::default() },
        ),
        Method::RedriveRecords => {
            one(&[Group], &api::RedriveRecordsRequest { filter: filter(), ..Default::default() })
        }
        Method::DropRecords => {
            one(&[Group], &api::DropRecordsRequest { filter: filter(), ..Default::default() })
        }
        Method::CreateExchange => {
            let request = |alternate| api::CreateExchangeRequest {
                exchange: Some(api::Exchange { name: t(), alternate, ..Default::default() }),
            };
            [one(&[Manage], &request(String::new())), one(&[Manage, Read, Write], &request(t()))]
                .concat()
        }
        Method::ListExchanges => one(&[], &api::ListExchangesRequest::default()),
        Method::DeleteExchange => {
            one(&[Manage], &api::DeleteExchangeRequest { name: t(), force: false })
        }
        Method::Bind => one(&[Read, Write], &api::BindRequest { binding: binding() }),
        Method::Unbind => {
            let destination = "foreign".to_owned();
            let foreign = Some(api::Binding { source: t(), destination, ..Default::default() });
            [
                one(&[Read, Write], &api::UnbindRequest { binding: binding() }),
                one(&[Manage], &api::UnbindRequest { binding: foreign }),
            ]
            .concat()
        }
        Method::ListBindings => one(&[], &api::ListBindingsRequest::default()),
        Method::Publish => one(&[Write], &api::PublishRequest { exchange: t(), records: vec![] }),
        Method::CreateLink => one(&[Admin], &api::CreateLinkRequest::default()),
        Method::ListLinks => one(&[], &api::ListLinksRequest::default()),
        Method::DescribeLink => one(
            &[Monitor],
            &api::DescribeLinkRequest { name: "l".to_owned(), ..Default::default() },
        ),
        Method::AlterLink => {
            one(&[Admin], &api::AlterLinkRequest { name: "l".to_owned(), ..Default::default() })
        }
        Method::DescribeStandby => one(&[Monitor], &api::DescribeStandbyRequest::default()),
        Method::Switchover => one(&[Admin], &api::SwitchoverRequest {}),
        Method::Failover => one(&[Admin], &api::FailoverRequest::default()),
        Method::FencePrimary => one(&[Admin], &api::FencePrimaryRequest::default()),
        Method::ResyncStandby => one(&[Admin], &api::ResyncStandbyRequest {}),
        Method::DetachStandby => one(&[Admin], &api::DetachStandbyRequest {}),
        Method::ListDiverged => one(&[Monitor], &api::ListDivergedRequest::default()),
        Method::ResendDiverged => one(&[Admin], &api::ResendDivergedRequest::default()),
        Method::WatchPeer => one(&[Admin], &api::WatchPeerRequest::default()),
        Method::GetWriters => one(&[Admin], &api::GetWritersRequest::default()),
        Method::GetDefinitions => one(&[Admin], &api::GetDefinitionsRequest::default()),
        Method::DeleteLink => {
            one(&[Admin], &api::DeleteLinkRequest { name: "l".to_owned(), detach: false })
        }
        Method::DescribeOrigin => {
            // No other user here has the group `link.ID`.
            let cluster_id = ids.topic.clone();
            one(&[Admin], &api::DescribeOriginRequest { cluster_id, ..Default::default() })
        }
        Method::KeepRecords => one(
            &[Read, Group],
            &api::KeepRecordsRequest {
                topics: vec!["t*".to_owned()],
                cluster_id: "x".to_owned(),
                ..Default::default()
            },
        ),
        Method::ReportMirrors => one(
            &[Read, Group],
            &api::ReportMirrorsRequest {
                mirrors: vec![api::MirrorProgress {
                    topic_id: ids.topic.clone(),
                    ..Default::default()
                }],
                cluster_id: "x".to_owned(),
                ..Default::default()
            },
        ),
        Method::Pull => one(
            &[Read],
            &api::PullRequest { topic: t(), topic_id: ids.topic.clone(), ..Default::default() },
        ),
        Method::Write => {
            let produce = api::ProduceRequest { topic: t(), ..Default::default() };
            let commit = api::CommitOffsetsRequest { group: g(), ..Default::default() };
            let ack = api::AckRequest { receipts: receipts() };
            [
                one(&[Write], &api::WriteRequest { records: vec![produce], ..Default::default() }),
                one(
                    &[Group, Read],
                    &api::WriteRequest { offsets: vec![commit], ..Default::default() },
                ),
                one(&[Group], &api::WriteRequest { acks: vec![ack], ..Default::default() }),
            ]
            .concat()
        }
        Method::ListTransactions => one(&[], &api::ListTransactionsRequest::default()),
        Method::AbortTransaction => {
            one(&[Admin], &api::AbortTransactionRequest { id: "x".to_owned() })
        }
        Method::PlanChange | Method::ApplyChange => {
            let wrapped = |needs: &[Permission], change: api::Change| {
                // Both requests have the change in the same field.
                one(needs, &api::PlanChangeRequest { change: Some(change) })
            };
            let user = api::DeleteUserRequest { name: "nobody".to_owned(), ..Default::default() };
            [
                wrapped(&[Manage], api::DeleteTopicRequest { name: t(), id: no_id() }.into()),
                wrapped(
                    &[Group],
                    api::AlterGroupRequest { group: g(), ..Default::default() }.into(),
                ),
                wrapped(&[Admin], user.into()),
            ]
            .concat()
        }
        Method::ListDefinitions => one(&[], &api::ListDefinitionsRequest::default()),
        Method::CreateAmqpQueue => {
            one(&[Admin], &api::CreateAmqpQueueRequest { name: t(), ..Default::default() })
        }
        Method::CreateUser => one(&[Admin], &api::CreateUserRequest::default()),
        Method::ListUsers => one(&[], &api::ListUsersRequest::default()),
        Method::AlterUser => one(
            &[Admin],
            &api::AlterUserRequest { name: "nobody".to_owned(), ..Default::default() },
        ),
        Method::DeleteUser => one(
            &[Admin],
            &api::DeleteUserRequest { name: "nobody".to_owned(), ..Default::default() },
        ),
        // Clients cannot make these calls.
        Method::ApplyCommands
        | Method::CheckBucket
        | Method::UploadTail
        | Method::FindRecords
        | Method::ListOpen
        | Method::GetGroupOffsets
        | Method::GetMeasurements
        | Method::ServeKafka
        | Method::GetTransactionParts
        | Method::GetTransactionalIds => vec![],
    }
}

/// Sends and receives messages as bytes.
#[derive(Default)]
struct Plain;

impl Codec for Plain {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Plain {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Plain {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining()).to_vec()))
    }
}

/// Makes a call, and returns the reason of its error or of its first response. HTTP clients must
/// get the same outcome.
async fn call(
    channel: &Channel,
    method: Method,
    request: Vec<u8>,
    tokens: &[&str],
) -> Option<ErrorReason> {
    let over_http = call_http(channel, method, request.clone(), tokens).await;
    let reason = call_grpc(channel, method, request, tokens).await.0;
    let expected = match reason {
        Some(ErrorReason::InvalidToken) => 401,
        Some(ErrorReason::PermissionDenied) => 403,
        _ => 0,
    };
    let refused = Some(over_http).filter(|status| [401, 403].contains(status)).unwrap_or_default();
    // Streams need gRPC.
    assert!(over_http == 501 || refused == expected, "{method:?}: {over_http}, {reason:?}");
    reason
}

/// Returns the HTTP status of a call in the Connect protocol.
async fn call_http(channel: &Channel, method: Method, request: Vec<u8>, tokens: &[&str]) -> u16 {
    let mut http = http::Request::post(method.path()).header("content-type", "application/proto");
    for token in tokens {
        http = http.header("authorization", format!("Bearer {token}"));
    }
    let request = http.body(Body::new(Full::<bytes::Bytes>::from(request))).unwrap();
    let mut channel = channel.clone();
    poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    channel.call(request).await.unwrap().status().as_u16()
}

/// Makes a call. Returns the reason of its error, and the first response or the error as text.
pub(super) async fn call_grpc(
    channel: &Channel,
    method: Method,
    request: Vec<u8>,
    tokens: &[&str],
) -> (Option<ErrorReason>, String) {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.unwrap();
    let mut request = Request::new(tokio_stream::once(request));
    for token in tokens {
        request.metadata_mut().append("authorization", format!("Bearer {token}").parse().unwrap());
    }
    let path = method.path().try_into().unwrap();
    let response = match grpc.streaming(request, path, Plain).await {
        Ok(responses) => responses.into_inner().message().await,
        Err(status) => Err(status),
    };
    let text = match &response {
        Ok(response) => String::from_utf8_lossy(response.as_deref().unwrap_or_default()).into(),
        Err(status) => format!("{status:?}"),
    };
    let reason = match response {
        Ok(response) if method == Method::ProduceStream => {
            let response = api::ProduceStreamResponse::decode(&*response.unwrap()).unwrap();
            match response.outcome.unwrap() {
                Outcome::Produced(_) => None,
                Outcome::Error(error) => Some(error.reason()),
            }
        }
        Ok(_) => None,
        Err(status) => Some(reason_of(&status).unwrap_or_else(|| panic!("{method:?}: {status}"))),
    };
    (reason, text)
}

pub(super) fn channel(cluster: &Servers, node: usize, tls: &TlsConfig) -> Channel {
    let address = cluster.server(node).addresses().clients;
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    connect_lazy(&endpoint, Some(&authorities(tls)))
}

/// Creates users with certain permissions, each once.
struct Users {
    admin: Client,
    tokens: BTreeMap<String, Token>,
}

impl Users {
    async fn with(&mut self, permissions: &[Permission]) -> Token {
        let numbers: Vec<_> = permissions.iter().map(|one| (*one as i32).to_string()).collect();
        let name = format!("may-{}", numbers.join("-"));
        if let Some(token) = self.tokens.get(&name) {
            return token.clone();
        }
        let grant = |permission: &Permission| {
            let permission = if *permission == DESCRIBE { &Monitor } else { permission };
            let name = match permission {
                Admin | Monitor => "",
                Group => "g*",
                _ => "t*",
            };
            (*permission, name)
        };
        let grants: Vec<_> = permissions.iter().map(grant).collect();
        let token = create_user(&self.admin, &name, &grants).await;
        self.tokens.insert(name, token.clone());
        token
    }
}

fn is_refused(reason: Option<ErrorReason>) -> bool {
    matches!(reason, Some(ErrorReason::InvalidToken | ErrorReason::PermissionDenied))
}

/// Returns a token for each way of losing access, with the error that its calls must get.
pub(super) async fn former_administrators(admin: &Client) -> Vec<(Token, ErrorReason)> {
    let [revoked, without_token, deleted] = ["revoked", "without-token", "deleted"].map(token);
    for token in [&revoked, &without_token, &deleted] {
        add_user(admin, token, &[(Admin, "")]).await;
        let config = ClientConfig { token: Some(token.clone()), ..admin.config().clone() };
        Client::new(config).unwrap().describe_topic("t").await.unwrap();
    }
    let routes = api::RouteAction::Keep.into();
    let of = |token: &Token| api::AlterUserRequest {
        name: token.user().to_owned(),
        routes,
        ..Default::default()
    };
    let revoke = vec![api::Grant { permission: Admin.into(), name: String::new() }];
    let expired = token("revoked");
    let add_tokens = vec![api::NewToken { expires_ms: 1_000, ..expired.hashes() }];
    admin.call(api::AlterUserRequest { revoke, add_tokens, ..of(&revoked) }).await.unwrap();
    let revoke_tokens = vec![quipu::tls::token_id(without_token.hash().bytes())];
    admin.call(api::AlterUserRequest { revoke_tokens, ..of(&without_token) }).await.unwrap();
    admin.call(api::DeleteUserRequest { name: deleted.user().to_owned(), routes }).await.unwrap();
    let invalid = [expired, without_token, deleted].map(|token| (token, ErrorReason::InvalidToken));
    invalid.into_iter().chain([(revoked, ErrorReason::PermissionDenied)]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_needs_exactly_its_permissions() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let cluster = Servers::start_with(3, |config| config.tls = tls.clone()).await;
    let admin = client(&cluster, Some(&tls));
    // With one replica, most nodes have to forward the calls.
    admin.create_topic(NewTopic::new("t").partitions(1).replicas(1)).await.unwrap();
    let group = api::CreateGroupRequest {
        name: "g".to_owned(),
        mode: api::GroupMode::Ordered.into(),
        topics: vec!["t".to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..Default::default()
    };
    let group = admin.create_group(group).await.unwrap();
    let receipt = format!("{}.0.1.0.1.1000.t", group.id);
    let ids = Ids { topic: id_for_links(&admin).await, receipt };
    let channels = [0, 1, 2].map(|node| channel(&cluster, node, &tls));
    let mut users = Users { admin, tokens: BTreeMap::new() };
    let all = [Read, Write, Manage, Group];
    let other_team =
        create_user(&users.admin, "other", &all.map(|permission| (permission, "x*"))).await;
    let former = former_administrators(&users.admin).await;
    cluster.settle().await;
    for method in Method::ALL {
        for (needs, request) in rows(*method, &ids) {
            let name = method.name();
            let refused = call(&channels[0], *method, request.clone(), &[]).await;
            assert_eq!(refused, Some(ErrorReason::InvalidToken), "{name} without a token");
            let exact = users.with(&needs).await;
            for (node, channel) in channels.iter().enumerate() {
                let allowed = call(channel, *method, request.clone(), &[exact.reveal()]).await;
                assert!(!is_refused(allowed), "{name} at node {node}, with {needs:?}: {allowed:?}");
            }
            for (token, reason) in
                former.iter().chain([&(other_team.clone(), ErrorReason::PermissionDenied)])
            {
                let found = call(&channels[2], *method, request.clone(), &[token.reveal()]).await;
                let is_open_to_all = needs.is_empty() && *reason == ErrorReason::PermissionDenied;
                assert!(
                    if is_open_to_all { !is_refused(found) } else { found == Some(*reason) },
                    "{name} as {}: {found:?}",
                    token.user()
                );
            }
            for missing in needs.iter().filter(|need| **need != DESCRIBE) {
                let mut others: Vec<_> = all.into_iter().filter(|other| other != missing).collect();
                if *method == Method::Unbind {
                    // This permission replaces the others.
                    others.retain(|other| *other != Manage);
                }
                for token in [users.with(&[]).await, users.with(&others).await] {
                    let tokens = [token.reveal()];
                    let refused = call(&channels[1], *method, request.clone(), &tokens).await;
                    let expected = Some(ErrorReason::PermissionDenied);
                    assert_eq!(refused, expected, "{name} without {missing:?}");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_valid_token_identifies_a_user() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let cluster = Servers::start_with(1, |config| config.tls = tls.clone()).await;
    let admin = client(&cluster, Some(&tls));
    let token = create_user(&admin, "shop", &[]).await;
    let token = token.reveal();
    let channel = channel(&cluster, 0, &tls);
    let list = async |tokens: &[&str]| call(&channel, Method::ListTopics, vec![], tokens).await;
    assert_eq!(list(&[token]).await, None);
    let changed =
        format!("{}{}", &token[..token.len() - 1], if token.ends_with('0') { 1 } else { 0 });
    let long = "x".repeat(1_000);
    let other_user = token.replace("shop", "billing");
    let invalid = ["", "quipu_shop_", &changed, &long, &other_user, &token[1..]];
    for tokens in invalid.iter().map(std::slice::from_ref).chain([&[token, token][..]]) {
        assert_eq!(list(tokens).await, Some(ErrorReason::InvalidToken), "{tokens:?}");
    }

    let expired = self::token("shop");
    let new = api::NewToken { expires_ms: 1_000, ..expired.hashes() };
    let name = || "shop".to_owned();
    let request =
        api::AlterUserRequest { name: name(), add_tokens: vec![new], ..Default::default() };
    admin.call(request).await.unwrap();
    let expired = client_with(&cluster, Some(authorities(&tls)), Some(expired));
    let error = expired.list_topics("").await.unwrap_err().to_string();
    assert!(error.contains("expired at 1970-01-01T00:00:01.000Z"), "{error}");

    let taken = api::CreateUserRequest { name: name(), ..Default::default() };
    assert!(matches!(admin.call(taken).await, Err(Error::AlreadyExists(_))));
    let reserved = api::CreateUserRequest { name: "admin".to_owned(), ..Default::default() };
    assert!(matches!(admin.call(reserved).await, Err(Error::AlreadyExists(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn open_streams_end_when_their_user_loses_a_permission_or_the_token() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let cluster = Servers::start_with(3, |config| config.tls = tls.clone()).await;
    let admin = client(&cluster, Some(&tls));
    admin.create_topic(NewTopic::new("t").partitions(3)).await.unwrap();
    let grants = [(Read, "t"), (Write, "t")];
    let token = create_user(&admin, "shop", &grants).await;
    let shop = || client_with(&cluster, Some(authorities(&tls)), Some(token.clone()));
    let record = ProducerRecord { value: Some(b"v"), ..ProducerRecord::default() };
    let producer = shop().producer(ProducerConfig::new("t")).await.unwrap();
    producer.send(&record).await.unwrap().await.unwrap();

    let open = async || {
        let mut consumer = shop().consumer(ConsumerConfig::new("t", OffsetSpec::Earliest));
        consumer.next().await.expect("the stream is open");
        consumer
    };
    let alter = async |request: api::AlterUserRequest| {
        admin.call(api::AlterUserRequest { name: "shop".to_owned(), ..request }).await.unwrap()
    };
    let reading = tokio::spawn(end_of(open().await));
    let grant = |permission: Permission| {
        vec![api::Grant { permission: permission.into(), name: "t".to_owned() }]
    };
    alter(api::AlterUserRequest { revoke: grant(Read), ..Default::default() }).await;
    assert_eq!(reading.await.unwrap(), ErrorReason::PermissionDenied);
    producer.send(&record).await.unwrap().await.expect("the user may still write");

    alter(api::AlterUserRequest { grant: grant(Read), ..Default::default() }).await;
    let reading = tokio::spawn(end_of(open().await));
    let revoke_tokens = vec![quipu::tls::token_id(token.hash().bytes())];
    alter(api::AlterUserRequest { revoke_tokens, ..Default::default() }).await;
    assert_eq!(reading.await.unwrap(), ErrorReason::InvalidToken);
    cluster.settle().await;
    let refused = producer.send(&record).await.unwrap().await.unwrap_err();
    assert!(matches!(refused, Error::FailedPrecondition(_)), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_just_started_refuses_no_new_user() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let mut cluster = Servers::start_with(3, |config| {
        config.listen = free_address();
        config.tls = tls.clone();
    })
    .await;
    let admin = client(&cluster, Some(&tls));
    let address = cluster.server(2).addresses().clients;
    cluster.stop(2).await;
    let shop = create_user(&admin, "shop", &[]).await;
    let starting = tokio::spawn(Server::start(cluster.settings[2].clone()));
    let config = ClientConfig {
        tls: Some(authorities(&tls)),
        token: Some(shop),
        timeout: Duration::from_secs(5),
        ..ClientConfig::new([address.to_string()])
    };
    wait_for("an answer to the new user", async || {
        match Client::new(config.clone()).unwrap().list_topics("").await {
            Ok(_) => Some(()),
            Err(error) => {
                assert!(!is_refused(Some(error.reason())), "{error}");
                None
            }
        }
    })
    .await;
    cluster.servers[2] = Some(starting.await.unwrap().unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_without_a_token_are_listed_while_the_cluster_changes_to_tls() {
    let root = temp_dir();
    let files = TlsConfig { mode: TlsMode::Optional, ..files(root.path(), "tls") };
    let cluster = Servers::start_with(1, |config| config.tls = files.clone()).await;
    let admin = client(&cluster, Some(&files));
    let token = create_user(&admin, "shop", &[]).await;
    let shop = client_with(&cluster, Some(authorities(&files)), Some(token));
    shop.create_topic(NewTopic::new("t")).await.expect("no call is refused yet");
    let open = client(&cluster, None);
    open.list_topics("").await.expect("no call is refused yet");
    let create = api::CreateUserRequest { name: "intruder".to_owned(), ..Default::default() };
    assert!(open.call(create.clone()).await.is_err() && shop.call(create).await.is_err());
    let calls = admin.describe_node().await.unwrap().refused_calls;
    let found = |client: &str, method: &str| {
        let call = calls.iter().find(|call| call.client == client && call.method == method);
        let call = call.unwrap_or_else(|| panic!("{client} {method}: {calls:?}"));
        (call.error.as_ref().unwrap().reason(), call.accepted)
    };
    let denied = ErrorReason::PermissionDenied;
    assert_eq!(found("shop", "TopicService/CreateTopic"), (denied, true));
    assert_eq!(found("shop", "UserService/CreateUser"), (denied, false));
    assert_eq!(found("127.0.0.1", "TopicService/ListTopics"), (ErrorReason::TlsRequired, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_with_tls_needs_a_token_with_permissions() {
    let root = temp_dir();
    let tls = ["hq", "dr"].map(|name| files(root.path(), name));
    let start = |tls: &TlsConfig| {
        let tls = tls.clone();
        Servers::start_with(1, move |config| {
            config.tls = tls.clone();
            config.listen = free_address();
            config.advertise = config.listen.to_string();
        })
    };
    let (hq, dr) = tokio::join!(start(&tls[0]), start(&tls[1]));
    let admins = [client(&hq, Some(&tls[0])), client(&dr, Some(&tls[1]))];
    admins[0].create_topic(NewTopic::new("orders")).await.unwrap();
    let ca = tls
        .each_ref()
        .map(|tls| std::fs::read_to_string(tls.dir.as_ref().unwrap().join("ca.crt")).unwrap());
    let shop = create_user(&admins[0], "shop", &[(Write, "orders")]).await;
    let producer = client_with(&hq, Tls::with_authorities(ca[0].as_bytes()).ok(), Some(shop));
    let producer = producer.producer(ProducerConfig::new("orders")).await.unwrap();
    let record = ProducerRecord { value: Some(b"v"), ..ProducerRecord::default() };
    producer.send(&record).await.unwrap().await.unwrap();

    let of_no_cluster = admins[0].describe_origin("x".to_owned()).await.unwrap_err();
    assert_eq!(of_no_cluster.reason(), ErrorReason::InvalidField);

    let copier = create_user(&admins[0], "dr", &[(Read, "orders")]).await;
    let access = api::OriginAccess { ca: ca[0].clone(), token: copier.reveal().to_owned() };
    let open = api::CreateLinkRequest {
        name: "hq".to_owned(),
        servers: vec![hq.server(0).addresses().clients.to_string()],
        topics: vec!["orders".to_owned()],
        ..Default::default()
    };
    let refused = admins[1].create_link(open.clone()).await.unwrap_err().to_string();
    assert!(refused.contains("uses TLS"), "{refused}");
    let link = api::CreateLinkRequest { access: Some(access), ..open };
    let refused = admins[1].create_link(link.clone()).await.unwrap_err().to_string();
    assert!(refused.contains("quipu user grant dr --group link."), "{refused}");
    let grant = vec![api::Grant { permission: Group.into(), name: "link.*".to_owned() }];
    let name = || "dr".to_owned();
    let request = api::AlterUserRequest { name: name(), grant, ..Default::default() };
    admins[0].call(request).await.unwrap();
    let shown = format!("{:?}", admins[1].create_link(link).await.unwrap());
    assert!(!shown.contains(copier.reveal()), "{shown}");
    wait_for("the copy", async || {
        let link = admins[1].describe_link("hq").await.ok()?;
        let is_live = |copy: &api::MirroredPartition| copy.state() == api::MirrorState::Live;
        link.partitions.iter().any(|copy| is_live(copy) && copy.end_offset == 1).then_some(())
    })
    .await;

    admins[0].call(api::DeleteUserRequest { name: name(), ..Default::default() }).await.unwrap();
    wait_for("the refusal", async || admins[1].describe_link("hq").await.ok()?.origin_error).await;
}

/// Otherwise anyone who reaches the port for nodes could create an administrator, who stays.
#[tokio::test(flavor = "multi_thread")]
async fn no_one_changes_users_through_the_port_for_nodes_without_tls() {
    let root = temp_dir();
    let files = TlsConfig { mode: TlsMode::Optional, ..files(root.path(), "tls") };
    let cluster = Servers::start_with(1, |config| config.tls = files.clone()).await;
    let server = cluster.server(0);
    let eve = User { name: "eve".to_owned(), ..User::default() };
    let set = SetUser { name: eve.name.clone(), after: Some(eve), ..SetUser::default() };
    let request = ProposeRequest {
        cluster_id: Some(server.node().cluster().into()),
        command: Command::from(CommandKind::SetUser(set)).encode_to_vec().into(),
        hops: 0,
    };
    let endpoint = Endpoint::from_shared(format!("http://{}", server.addresses().peers)).unwrap();
    let mut peer = PeerServiceClient::new(endpoint.connect().await.unwrap());
    let refused = peer.propose(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
    assert_eq!(server.node().state().users().len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manager_of_a_topic_sees_the_patterns_that_select_it() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let cluster = Servers::start_with(1, |config| config.tls = tls.clone()).await;
    let admin = client(&cluster, Some(&tls));
    admin.create_topic(NewTopic::new("orders-eu")).await.unwrap();
    let audit = api::CreateGroupRequest {
        name: "audit".to_owned(),
        topics: vec!["orders-*".to_owned(), "salaries-*".to_owned()],
        start: Some(OffsetSpec::Earliest.into()),
        ..Default::default()
    };
    admin.create_group(audit).await.unwrap();
    let token = create_user(&admin, "shop", &[(Manage, "orders-eu")]).await;
    let manager = client_with(&cluster, Some(authorities(&tls)), Some(token));
    assert_eq!(manager.list_groups("").await.unwrap()[0].topics, ["orders-*"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_show_a_team_only_its_own_objects() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let cluster = Servers::start_with(1, |config| config.tls = tls.clone()).await;
    let admin = client(&cluster, Some(&tls));
    for (topic, group) in [("orders", "shipping"), ("salaries", "payroll")] {
        admin.create_topic(NewTopic::new(topic)).await.unwrap();
        let topics = vec![topic.to_owned()];
        let start = Some(OffsetSpec::Earliest.into());
        admin
            .create_group(api::CreateGroupRequest {
                name: group.to_owned(),
                topics,
                start,
                ..Default::default()
            })
            .await
            .unwrap();
    }
    create_user(&admin, "personnel", &[]).await;
    let metrics = api::GetMetricsRequest {
        names: vec!["quipu_topic_stored_bytes".to_owned()],
        ..Default::default()
    };
    let has_both = |text: &str| text.contains("orders") && text.contains("salaries");
    wait_for("the metrics of the topics", async || {
        has_both(&admin.call(metrics.clone()).await.unwrap().text)
    })
    .await;
    for (name, grant, sees_all) in
        [("shop", (Group, "shipping"), false), ("auditor", (Monitor, ""), true)]
    {
        let token = create_user(&admin, name, &[grant]).await;
        let user = client_with(&cluster, Some(authorities(&tls)), Some(token.clone()));
        let mut kafka = kafka::Client::connect_with_tls(cluster.addresses()[0], &tls).await;
        kafka.log_in(&token).await;
        let all_topics = MetadataRequest { topics: None, ..MetadataRequest::default() };
        let topics: MetadataResponse = kafka.call(Api::Metadata, 9, &all_topics).await.unwrap();
        let groups: ListGroupsResponse =
            kafka.call(Api::ListGroups, 2, &ListGroupsRequest::default()).await.unwrap();
        for (list, own, other) in [
            (format!("{:?}", user.list_topics("").await), "orders", "salaries"),
            (
                format!("{:?}", user.call(api::ListGroupsRequest::default()).await),
                "shipping",
                "payroll",
            ),
            (format!("{:?}", user.list_users().await), name, "personnel"),
            (format!("{:?}", user.call(metrics.clone()).await), "orders", "salaries"),
            (format!("{topics:?}"), "orders", "salaries"),
            (format!("{groups:?}"), "shipping", "payroll"),
        ] {
            assert!(list.contains(own) && list.contains(other) == sees_all, "{name}: {list}");
        }
    }
}
