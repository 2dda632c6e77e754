//! Client certificates of companies with several authorities, and with revocation lists.

use std::time::{Duration, SystemTime};

use quipu::client::{Client, ClientConfig};
use quipu::proto::v1::CreateUserRequest;
use quipu::tls::TlsConfig;
use quipu_testing::tls::{authorities, files};
use quipu_testing::{Servers, temp_dir, wait_for};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, GeneralSubtree, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, NameConstraints,
    RevokedCertParams, SanType, SerialNumber, date_time_ymd,
};
use tempfile::TempDir;

use super::tls::client;

struct Certificate {
    params: CertificateParams,
    key: KeyPair,
    pem: String,
}

/// A node with the users `shop` and `ops`.
struct Site {
    cluster: Servers,
    tls: TlsConfig,
    _root: TempDir,
}

impl Certificate {
    fn new(
        common_name: &str,
        issuer: Option<&Self>,
        change: impl FnOnce(&mut CertificateParams),
    ) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.serial_number = Some(SerialNumber::from(uuid::Uuid::new_v4().as_u64_pair().0));
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let signed = match issuer {
            Some(issuer) => {
                params.signed_by(&key, &Issuer::from_params(&issuer.params, &issuer.key))
            }
            None => params.self_signed(&key),
        };
        Self { pem: signed.unwrap().pem(), params, key }
    }

    fn authority(name: &str, issuer: Option<&Self>) -> Self {
        Self::new(name, issuer, |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained))
    }

    fn issue(&self, common_name: &str, names: Vec<SanType>) -> Self {
        Self::new(common_name, Some(self), |params| params.subject_alt_names = names)
    }

    /// Returns a revocation list that is outdated since 2021.
    fn revoke(&self, revoked: &[&Self]) -> String {
        let entry = |certificate: &&Self| RevokedCertParams {
            serial_number: certificate.params.serial_number.clone().unwrap(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: SerialNumber::from(1 + revoked.len() as u64),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&Issuer::from_params(&self.params, &self.key)).unwrap().pem().unwrap()
    }
}

impl Site {
    async fn start(trusted: &[&Certificate], lists: &[String]) -> Self {
        let root = temp_dir();
        let tls = files(root.path(), "tls");
        let dir = tls.dir.clone().unwrap();
        std::fs::write(
            dir.join("clients.crt"),
            trusted.iter().map(|one| &*one.pem).collect::<String>(),
        )
        .unwrap();
        if !lists.is_empty() {
            std::fs::write(dir.join("clients.crl"), lists.concat()).unwrap();
        }
        let cluster = Servers::start_with(1, |config| config.tls = tls.clone()).await;
        for (name, pattern) in [("shop", "*.shop.example.org"), ("ops", "ops.example.org")] {
            let identities = vec![format!("certificate:{pattern}")];
            let user =
                CreateUserRequest { name: name.to_owned(), identities, ..Default::default() };
            client(&cluster, Some(&tls)).call(user).await.unwrap();
        }
        Self { cluster, tls, _root: root }
    }

    /// Returns the user as which a chain logs in.
    async fn user_of(&self, chain: &[&Certificate]) -> Option<String> {
        Some(self.client_with(chain).list_users().await.ok()?.remove(0).name)
    }

    fn client_with(&self, chain: &[&Certificate]) -> Client {
        let pem: String = chain.iter().map(|one| &*one.pem).collect();
        let tls = authorities(&self.tls)
            .with_client_certificate(pem.as_bytes(), chain[0].key.serialize_pem().as_bytes());
        let config = ClientConfig::new([self.cluster.addresses()[0].to_string()]);
        let timeout = Duration::from_secs(3);
        Client::new(ClientConfig { tls: tls.ok(), token: None, timeout, ..config }).unwrap()
    }
}

fn dns(name: &str) -> Vec<SanType> {
    vec![SanType::DnsName(name.try_into().unwrap())]
}

#[tokio::test(flavor = "multi_thread")]
async fn the_authority_of_a_team_certifies_only_its_own_names() {
    let root = Certificate::authority("company", None);
    let team = Certificate::new("team", Some(&root), |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let permitted_subtrees = vec![GeneralSubtree::DnsName("shop.example.org".to_owned())];
        params.name_constraints =
            Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    });
    for trusted in [&root, &team] {
        let site = Site::start(&[trusted], &[]).await;
        for (names, expected) in [
            (dns("web.shop.example.org"), Some("shop")),
            (Vec::new(), None),
            (vec![SanType::URI("ops.example.org".try_into().unwrap())], None),
        ] {
            let own = team.issue("ops.example.org", names);
            let chain = if std::ptr::eq(trusted, &root) { vec![&own, &team] } else { vec![&own] };
            assert_eq!(site.user_of(&chain).await.as_deref(), expected);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_revocation_list_counts_also_for_an_authority_in_the_trusted_file() {
    let root = Certificate::authority("company", None);
    let [good, bad] = ["good", "bad"].map(|name| Certificate::authority(name, Some(&root)));
    let [kept, revoked, below_bad] =
        [&good, &root, &bad].map(|issuer| issuer.issue("web", dns("web.shop.example.org")));
    // An editor has saved the second list with a byte order mark.
    let lists = [root.revoke(&[]), format!("\u{feff}{}", root.revoke(&[&revoked, &bad]))];
    let site = Site::start(&[&root, &good, &bad], &lists).await;
    assert_eq!(site.user_of(&[&kept]).await.as_deref(), Some("shop"));
    assert_eq!(site.user_of(&[&revoked]).await, None);
    assert_eq!(site.user_of(&[&below_bad]).await, None);
    let problems =
        client(&site.cluster, Some(&site.tls)).call(quipu::proto::v1::FindProblemsRequest {}).await;
    assert!(format!("{problems:?}").contains("clients.crl is outdated"), "{problems:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_authority_with_a_new_key_has_a_list_for_each_key() {
    let [old, new] = [(); 2].map(|()| Certificate::authority("company", None));
    let [of_old, of_new, revoked] =
        [&old, &new, &new].map(|issuer| issuer.issue("ops.example.org", Vec::new()));
    let site = Site::start(&[&old, &new], &[old.revoke(&[]), new.revoke(&[&revoked])]).await;
    for own in [of_old, of_new] {
        assert_eq!(site.user_of(&[&own]).await.as_deref(), Some("ops"));
    }
    assert_eq!(site.user_of(&[&revoked]).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_authority_is_not_trusted() {
    let old = Certificate::new("company", None, |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(2021, 1, 1);
    });
    let new = Certificate::authority("company", None);
    let [of_old, of_new] = [&old, &new].map(|issuer| issuer.issue("ops.example.org", Vec::new()));
    let site = Site::start(&[&old, &new], &[]).await;
    assert_eq!(site.user_of(&[&of_new]).await.as_deref(), Some("ops"));
    assert_eq!(site.user_of(&[&of_old]).await, None);
    let site = Site::start(&[&old], &[]).await;
    assert_eq!(site.user_of(&[&of_old]).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_connection_loses_access_when_its_authority_expires() {
    let root = Certificate::new("company", None, |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = (SystemTime::now() + Duration::from_secs(20)).into();
    });
    let site = Site::start(&[&root], &[]).await;
    let client = site.client_with(&[&root.issue("ops.example.org", Vec::new())]);
    client.list_users().await.unwrap();
    let error = wait_for("the expiry", async || client.list_users().await.err()).await;
    assert!(error.to_string().contains("certificate is not valid"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_with_a_malformed_certificate_is_refused() {
    let root = Certificate::authority("company", None);
    let own = root.issue("ops.example.org", Vec::new());
    let mut malformed = Certificate::authority("team", Some(&root));
    "-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n".clone_into(&mut malformed.pem);
    let site = Site::start(&[&root], &[]).await;
    assert_eq!(site.user_of(&[&own]).await.as_deref(), Some("ops"));
    assert_eq!(site.user_of(&[&own, &malformed]).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_further_certificate_in_the_chain_hides_no_revocation() {
    let root = Certificate::authority("company", None);
    let [kept, revoked] = [(); 2].map(|()| root.issue("ops.example.org", Vec::new()));
    let future =
        Certificate::new("company", None, |params| params.not_before = date_time_ymd(3000, 1, 1));
    let site = Site::start(&[&root], &[root.revoke(&[&revoked])]).await;
    assert_eq!(site.user_of(&[&kept, &future]).await.as_deref(), Some("ops"));
    assert_eq!(site.user_of(&[&revoked, &future]).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_counts_although_no_trusted_authority_may_sign_it() {
    let [root, absent] = ["company", "absent"].map(|name| Certificate::authority(name, None));
    let bad = Certificate::authority("bad", Some(&absent));
    let mut team = Certificate::new("team", Some(&root), |params| {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    });
    // The certificate keeps its usage. With that usage, rcgen would sign no list.
    team.params.key_usages.clear();
    let [kept, revoked, below_bad] =
        [&team, &team, &bad].map(|issuer| issuer.issue("ops.example.org", Vec::new()));
    let lists = [team.revoke(&[&revoked]), absent.revoke(&[&bad])];
    let site = Site::start(&[&root, &team, &bad], &lists).await;
    assert_eq!(site.user_of(&[&kept]).await.as_deref(), Some("ops"));
    assert_eq!(site.user_of(&[&revoked]).await, None);
    assert_eq!(site.user_of(&[&below_bad]).await, None);
}
