//! Logins with OpenID Connect, client certificates and SCRAM. `tests/api/security` covers Quipu's
//! own tokens.

use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use quipu::client::{
    Client, ClientConfig, Consumer, ConsumerConfig, NewTopic, OffsetSpec, ProducerRecord, Token,
};
use quipu::proto::v1::{
    AlterUserRequest, CreateExchangeRequest, CreateUserRequest, ErrorReason, Exchange, Permission,
};
use quipu::tls::TlsConfig;
use quipu_testing::load::Load;
use quipu_testing::tls::{admin_token, authorities, files};
use quipu_testing::users::{create_user, end_of};
use quipu_testing::{Addresses, Node, TIMEOUT, kafka, temp_dir, wait_for};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::issuer::{IDENTITY, Issuer, Key};
use crate::programs::{expect_success, shell};

/// Creates an authority, and certificates for the names `shop.example.org` and `stranger`.
const CERTIFICATES: &str = "
    create() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout $1.key \
                            -out $1.crt \"${@:2}\"; }
    create company -subj /CN=company
    create shop -CA company.crt -CAkey company.key -addext basicConstraints=CA:FALSE -subj \
                            /CN=shop.example.org
    create stranger -CA company.crt -CAkey company.key -addext basicConstraints=CA:FALSE -subj \
                            /CN=stranger
    create forged -addext basicConstraints=CA:FALSE -subj /CN=shop.example.org
    cp company.crt tls/clients.crt
";

/// A node with an issuer and an authority for clients. The user `shop` has a login of each kind for
/// the topic `orders`.
pub(crate) struct Company {
    pub(crate) node: Node,
    pub(crate) issuer: Issuer,
    pub(crate) admin: Client,
    pub(crate) tls: TlsConfig,
    token: Token,
    root: TempDir,
}

impl Company {
    pub(crate) async fn start() -> Self {
        let root = temp_dir();
        let tls = files(root.path(), "tls");
        let created = shell("logins", CERTIFICATES, TIMEOUT, |shell| _ = shell.current_dir(&root));
        expect_success("openssl", &created.await);
        let issuer = Issuer::start().await;
        let mut node = Node::new(1, &root.path().join("data"), Addresses::free());
        node.set_tls(&tls);
        node.set(&format!("--oidc-issuer={}", issuer.url()));
        node.set("--tls-min-version=1.2");
        node.start();
        node.wait_until_ready();
        let admin = connect(&node, &tls, admin_token(&tls));
        admin.create_topic(NewTopic::new("orders").partitions(1)).await.unwrap();
        let grants =
            [Permission::Read, Permission::Write, Permission::Group].map(|may| (may, "orders"));
        let token = create_user(&admin, "shop", &grants).await;
        let add_identities = vec![IDENTITY.to_owned(), "certificate:shop.*".to_owned()];
        admin.call(AlterUserRequest { add_identities, ..of_shop() }).await.unwrap();
        Self { node, issuer, admin, tls, token, root }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn client(&self, token: &str) -> Client {
        connect(&self.node, &self.tls, Token::parse(token).unwrap())
    }

    /// Returns the variables that scripts need to log in.
    pub(crate) fn variables(&self) -> [(&str, String); 5] {
        [
            ("NODE", self.node.addresses.clients.to_string()),
            ("FILES", self.root.path().display().to_string()),
            ("ISSUER", self.issuer.url()),
            ("JWT", self.issuer.token(600)),
            ("TOKEN", self.token.reveal().to_owned()),
        ]
    }

    async fn run(&self, script: &str) {
        let prepare = |shell: &mut tokio::process::Command| {
            shell.current_dir(&self.root).envs(self.variables());
        };
        expect_success(script, &shell("logins", script, 3 * TIMEOUT, prepare).await);
    }

    /// Stores a record, and returns a consumer that has read it.
    async fn open_stream(&self, client: &Client) -> Consumer {
        let producer =
            self.admin.producer(quipu::client::ProducerConfig::new("orders")).await.unwrap();
        producer.send(&ProducerRecord::default()).await.unwrap().await.unwrap();
        let mut consumer = client.consumer(ConsumerConfig::new("orders", OffsetSpec::Earliest));
        consumer.next().await.expect("the stream is open");
        consumer
    }
}

fn connect(node: &Node, tls: &TlsConfig, token: Token) -> Client {
    let config = ClientConfig::new([node.addresses.clients.to_string()]);
    let tls = Some(authorities(tls));
    Client::new(ClientConfig { tls, token: Some(token), timeout: TIMEOUT, ..config }).unwrap()
}

fn of_shop() -> AlterUserRequest {
    AlterUserRequest { name: "shop".to_owned(), ..AlterUserRequest::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_token_is_refused_and_the_log_says_why() {
    let company = Company::start().await;
    let issuer = &company.issuer;
    company.client(&issuer.token(600)).list_topics("").await.unwrap();
    let claims = issuer.claims(600);
    let with = |name: &str, value: Value| {
        let mut claims = claims.clone();
        claims[name] = value;
        claims.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        issuer.sign(&claims)
    };
    let encode = |part: &Value| URL_SAFE_NO_PAD.encode(part.to_string());
    let (id, public) = {
        let key = &issuer.keys.lock().unwrap()[0];
        (key.id.clone(), key.pair.public_key_raw().to_vec())
    };
    let with_algorithm =
        |name| format!("{}.{}.", encode(&json!({"alg": name, "kid": id})), encode(&claims));
    // A careless verifier takes the public key for the shared secret.
    let header = Header { kid: Some(id.clone()), ..Header::new(Algorithm::HS256) };
    let symmetric =
        jsonwebtoken::encode(&header, &claims, &EncodingKey::from_secret(&public).unwrap());
    for (token, reason) in [
        (issuer.token(-1), "the token has expired at"),
        (with_algorithm("none"), "the token is not signed"),
        (with_algorithm("none") + "AAAA", "the token has an unknown algorithm"),
        (with_algorithm("RS256") + "AAAA", "the algorithm RS256, which its key does not use"),
        (symmetric.unwrap(), "the algorithm HS256, which needs a shared secret"),
        (Key { id: id.clone(), ..Key::new() }.sign(&claims), "the token has a wrong signature"),
        (Key::new().sign(&claims), "a key that the issuer does not publish"),
        (with("aud", json!("billing")), "the token is for another audience"),
        (with("aud", Value::Null), "the token lacks the claim aud"),
        (with("exp", Value::Null), "the token lacks the claim exp"),
        (with("nbf", claims["exp"].clone()), "the token is not valid yet"),
        (with("iss", json!("https://evil.example.org")), "the token is from the issuer"),
        (with("sub", json!("mallory")), "no user has the identity"),
        (with("events", json!({"logout": {}})), "neither an access token nor an ID token"),
        (with("cnf", json!({"jkt": "x"})), "bound to a key by the claim cnf"),
    ] {
        let error = company.client(&token).list_topics("").await.unwrap_err();
        assert!(error.to_string().contains(reason), "{reason}: {error}");
        assert_eq!(error.reason(), ErrorReason::InvalidToken);
        let is_logged = |line: &str| line.contains("audit") && line.contains(reason);
        wait_for(reason, async || company.node.log().lines().any(is_logged)).await;
        assert!(!company.node.log().contains(&token));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn known_keys_work_while_the_issuer_is_down_and_until_it_withdraws_them() {
    let mut company = Company::start().await;
    let old = company.issuer.token(600);
    company.client(&old).list_topics("").await.unwrap();
    let saved = company.path("data/oidc-keys.json");
    wait_for("the saved keys", async || saved.exists()).await;
    let key = company.issuer.keys.lock().unwrap().pop().unwrap();
    company.node.kill();
    company.node.start();
    company.node.wait_until_ready();
    wait_for("the alert", async || company.node.metric("quipu_oidc_fetch_failed") == Some(1.0))
        .await;
    let unseen = company.client(&key.sign(&company.issuer.claims(900)));
    let reading = tokio::spawn(end_of(company.open_stream(&unseen).await));

    // A client with a new key waits for the issuer, and gets no refusal.
    let new = Key::new();
    let waiting = company.client(&new.sign(&company.issuer.claims(600)));
    let mut failures = waiting.retried_failure();
    let listing = tokio::spawn(async move { waiting.list_topics("").await });
    timeout(TIMEOUT, failures.wait_for(Option::is_some)).await.unwrap().unwrap();
    company.issuer.keys.lock().unwrap().push(new);
    listing.await.unwrap().unwrap();
    assert_eq!(timeout(TIMEOUT, reading).await.unwrap().unwrap(), ErrorReason::InvalidToken);
    company.client(&old).list_topics("").await.expect_err("the key was withdrawn");
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_end_with_their_token_unless_the_client_has_a_new_one() {
    let company = Company::start().await;
    let file = company.path("token");
    let renew = || std::fs::write(&file, company.issuer.token(8)).unwrap();
    renew();
    let renewing = connect(&company.node, &company.tls, Token::read(&file).unwrap());
    let mut load = Load::start_on(&renewing, "orders", Duration::from_millis(20)).await;
    let continuing = tokio::spawn(end_of(company.open_stream(&renewing).await));

    let short = company.issuer.token(8);
    let mut kafka =
        kafka::Client::connect_with_tls(company.node.addresses.clients, &company.tls).await;
    kafka.choose("PLAIN", 1).await;
    let login = kafka.authenticate("shop", &short).await;
    assert!(login.error_code == 0 && login.session_lifetime_ms <= 8_000, "{login:?}");
    let ending = tokio::spawn(end_of(company.open_stream(&company.client(&short)).await));
    let closing = tokio::spawn(async move { kafka.is_closed().await });
    wait_for("the end of the streams", async || {
        renew();
        ending.is_finished() && closing.is_finished()
    })
    .await;
    assert_eq!(ending.await.unwrap(), ErrorReason::InvalidToken);
    assert!(closing.await.unwrap());
    load.progress(10).await;
    load.stop().await;
    assert!(!continuing.is_finished());

    let revoke_identities = vec![IDENTITY.to_owned()];
    std::fs::write(&file, company.issuer.token(600)).unwrap();
    company.admin.call(AlterUserRequest { revoke_identities, ..of_shop() }).await.unwrap();
    // The stream has ended, and the client waits for a token that the cluster accepts.
    wait_for("the refusal", async || {
        let failure = renewing.retried_failure().borrow().clone();
        failure.is_some_and(|failure| failure.reason == ErrorReason::InvalidToken)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_key_of_the_issuer_works_although_it_has_the_old_id() {
    let company = Company::start().await;
    let issuer = &company.issuer;
    company.client(&issuer.token(600)).list_topics("").await.unwrap();
    issuer.keys.lock().unwrap()[0].pair = Key::new().pair;
    company.client(&issuer.token(600)).list_topics("").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_person_who_is_locked_out_of_a_pattern_loses_the_open_connections() {
    let company = Company::start().await;
    let add_identities = vec!["oidc:*@example.org".to_owned()];
    company.admin.call(AlterUserRequest { add_identities, ..of_shop() }).await.unwrap();
    let mut claims = company.issuer.claims(600);
    claims["sub"] = json!("bob@example.org");
    let token = company.issuer.sign(&claims);
    let mut kafka =
        kafka::Client::connect_with_tls(company.node.addresses.clients, &company.tls).await;
    kafka.choose("PLAIN", 1).await;
    assert_eq!(kafka.authenticate("shop", &token).await.error_code, 0);
    let reading = tokio::spawn(end_of(company.open_stream(&company.client(&token)).await));

    let identities = vec!["oidc:bob@example.org".to_owned()];
    company
        .admin
        .call(CreateUserRequest { name: "locked".to_owned(), identities, ..Default::default() })
        .await
        .unwrap();
    assert!(timeout(TIMEOUT, kafka.ends()).await.expect("the connection ends"));
    timeout(TIMEOUT, reading).await.expect("the stream ends").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_names_the_person_behind_the_identity_of_a_team() {
    let mut company = Company::start().await;
    company.node.kill();
    company.node.set("--oidc-claim=groups");
    company.node.start();
    company.node.wait_until_ready();
    let mut claims = company.issuer.claims(600);
    claims["groups"] = json!([claims["sub"].take()]);
    claims["sub"] = json!("person-4711");
    quipu_testing::queues::create_group_of(
        &company.client(&company.issuer.sign(&claims)),
        "orders",
        &["orders"],
    )
    .await;
    let is_logged = |line: &str| line.contains("CreateGroup") && line.contains("person-4711");
    wait_for("the line", async || company.node.log().lines().any(is_logged)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_names_an_exchange_as_its_object() {
    let company = Company::start().await;
    let exchange = Some(Exchange { name: "events".to_owned(), ..Exchange::default() });
    company.admin.call(CreateExchangeRequest { exchange }).await.unwrap();
    let is_logged = |line: &str| line.contains("CreateExchange") && line.contains("object");
    wait_for("the line", async || company.node.log().lines().any(is_logged)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_certificate_ends_its_streams() {
    let company = Company::start().await;
    let read = |name| std::fs::read(company.path(name)).unwrap();
    let tls =
        authorities(&company.tls).with_client_certificate(&read("shop.crt"), &read("shop.key"));
    let config = ClientConfig { tls: tls.ok(), token: None, ..company.admin.config().clone() };
    let reading = tokio::spawn(end_of(company.open_stream(&Client::new(config).unwrap()).await));
    company
        .run(
            "printf '[ca]\ndefault_ca=c\n[c]\ndatabase=index\ncrlnumber=number\n\
            default_md=sha256\ndefault_crl_days=1' >ca.conf
            touch index && echo 01 >number
            authority() { openssl ca -config ca.conf -cert company.crt -keyfile company.key \
             \"$@\"; }
            authority -revoke shop.crt && authority -gencrl -out clients.crl && mv clients.crl tls",
        )
        .await;
    timeout(TIMEOUT, reading).await.expect("the stream ends").unwrap();
    wait_for("the reason in the log", async || company.node.log().contains("is revoked")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kcat_curl_and_grpcurl_log_in_with_each_mechanism() {
    let company = Company::start().await;
    company.run(include_str!("logins.sh")).await;
    let log = company.node.log();
    assert!(log.contains("TLS/Handshake") && log.contains("certificate:stranger"), "{log}");
}
