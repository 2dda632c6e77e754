//! The renewal of a node's certificate, as its log and `quipu doctor` report it.

use quipu::client::{Client, ClientConfig, Tls};
use quipu::tls::TlsConfig;
use quipu_testing::tls::{admin_token, files, read, wait_for_certificate, write};
use quipu_testing::traffic::Traffic;
use quipu_testing::{Addresses, Node, TIMEOUT, command, temp_dir, wait_for};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, date_time_ymd};

/// Writes a certificate for this machine, and the new authority that has issued it. Returns the
/// side that trusts it.
fn issue(tls: &TlsConfig, expiry_year: i32) -> Tls {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.not_after = date_time_ymd(expiry_year, 1, 1);
    write(tls, "tls.crt", &params.signed_by(&key, &authority).unwrap().pem());
    write(tls, "tls.key", &key.serialize_pem());
    write(tls, "company.crt", &authority.pem());
    Tls::with_authorities(authority.pem().as_bytes()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_valid_certificates_replace_the_former_one_under_load() {
    let root = temp_dir();
    let tls = files(root.path(), "tls");
    let admin = admin_token(&tls);
    let trusted = issue(&tls, 2999);
    let mut node = Node::new(1, &root.path().join("data"), Addresses::free());
    node.set_tls(&tls);
    node.start();
    node.wait_until_ready();
    let address = node.addresses.clients;
    let connect = |tls: &Tls| {
        let config = ClientConfig::new([address.to_string()]);
        let (tls, token) = (Some(tls.clone()), Some(admin.clone()));
        Client::new(ClientConfig { tls, token, timeout: TIMEOUT, ..config }).unwrap()
    };
    let mut load = Traffic::start(connect(&trusted)).await;

    let is_refused =
        |node: &Node| node.get("/metrics").unwrap().contains("\nquipu_tls_reload_failed 1");
    assert!(!is_refused(&node));
    issue(&tls, 2001);
    wait_for("the metric", async || is_refused(&node).then_some(())).await;
    let reason = "tls.crt has expired at 2001-01-01T00:00:00Z";
    wait_for("the reason in the log", async || node.log().contains(reason).then_some(())).await;
    connect(&trusted).list_topics("").await.expect("new connections have the former certificate");
    load.progress().await;

    let next = issue(&tls, 2998);
    wait_for_certificate(address, &next, &admin).await;
    assert!(!is_refused(&node));
    // The open connections survive the change.
    load.progress().await;

    // An incomplete key, and a certificate that expires soon.
    write(&tls, "tls.key", &read(&tls, "tls.key")[..100]);
    wait_for("the metric", async || is_refused(&node).then_some(())).await;
    let program = node.program.clone();
    let doctor = || {
        let mut command = command(&program);
        let dir = tls.dir.as_ref().unwrap();
        command
            .env("QUIPU_CA", dir.join("company.crt"))
            .env("QUIPU_TOKEN", dir.join("admin.token"));
        command.args(["doctor", "--server", &address.to_string()]);
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    };
    let found = doctor();
    assert!(found.contains("changed TLS files are not used: tls.key is not valid"), "{found}");
    load.stop().await;
    assert!(!found.contains("`advertise`"), "{found}");

    issue(&tls, 2997);
    node.kill();
    node.set(&format!("--advertise=localhost:{}", address.port()));
    node.start();
    wait_for("the finding", async || doctor().contains("not valid for the host")).await;
}
