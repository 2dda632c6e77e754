//! The certificates of a node, and its side of connections.
//!
//! # Invariants
//! * Changed TLS files are loaded only when they are complete and valid, so that an interrupted
//!   copy cannot make the cluster unreachable.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, UNIX_EPOCH};
use std::{fmt, io};

use aws_lc_rs::hmac;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls::client::verify_server_name;
use rustls::pki_types::{
    CertificateDer, DnsName, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime,
};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    ClientConfig, PeerIncompatible, RootCertStore, ServerConfig, SupportedProtocolVersion,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

use super::certificate::{Accepted, ClientCertificate, expiry_ms};
use super::clients::{ClientVerifier, describe};
use super::connect::{Tls, certified};
use super::files::{ADMIN, CLIENT_AUTHORITIES, Files, authority, exposed, invalid};
use super::{HTTP1, HTTP2, Stream, TlsError, Token, TokenHash, provider};
use crate::proto::v1::NewToken;
use crate::types::now_ms;

/// The name in the certificates that nodes show to each other. The cluster key is what counts.
const PEER_NAME: &str = "quipu-node";
/// Number of certificates that a node keeps. Clients choose the names, so there could be any
/// number.
const CERTIFICATES_MAX: usize = 1_000;

/// The TLS part of a node's configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsConfig {
    /// The directory with the files; `None` for a node without TLS.
    pub dir: Option<PathBuf>,
    /// The connections that the node accepts.
    pub mode: TlsMode,
    /// Also accept clients with TLS 1.2.
    pub allows_tls12: bool,
}

/// The connections that a node accepts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TlsMode {
    /// With files: TLS only. Without files: connections of the same machine.
    #[default]
    Required,
    /// Also connections without TLS, while a running cluster changes to TLS.
    Optional,
    /// Connections without TLS from everywhere. There are no files.
    Off,
}

/// The TLS files of a node, and what it made of them.
pub struct NodeTls {
    dir: PathBuf,
    is_optional: bool,
    allows_tls12: bool,
    /// The setting `advertise`.
    advertise: String,
    current: RwLock<Arc<Certificates>>,
    to_peers: Tls,
    /// Changed files that are not used yet. Locked while the disk is read.
    found: Mutex<Option<Files>>,
    /// The reason why changed files are not used.
    reload_error: Mutex<Option<TlsError>>,
}

impl fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeTls").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl NodeTls {
    /// Reads the files of a node that clients reach at `advertise`. Returns `None` for a node
    /// without TLS.
    ///
    /// # Errors
    /// [`TlsError`] if a file is missing or not valid.
    pub fn open(config: &TlsConfig, advertise: &str) -> Result<Option<Self>, TlsError> {
        let Some(dir) = config.dir.clone() else { return Ok(None) };
        let (current, to_peers) = Certificates::new(Files::read(&dir)?, config.allows_tls12)?;
        // Containers often mount files with such permissions, so the node starts all the same.
        for path in exposed(&dir) {
            tracing::warn!(path = %path.display(), "all users of this machine can read a secret");
        }
        let is_optional = config.mode == TlsMode::Optional;
        let to_peers = Tls {
            name: Some(ServerName::try_from(PEER_NAME).expect("it is a valid name")),
            is_optional,
            ..Tls::new(to_peers)
        };
        Ok(Some(Self {
            dir,
            is_optional,
            allows_tls12: config.allows_tls12,
            advertise: advertise.to_owned(),
            current: RwLock::new(Arc::new(current)),
            to_peers,
            found: Mutex::default(),
            reload_error: Mutex::default(),
        }))
    }

    /// Returns true if `tls.crt` is not valid for the advertised host, so clients do not get it.
    pub fn is_certificate_for_other_host(&self) -> bool {
        let current = self.current();
        current.given.is_some() && current.given_for(host_of(&self.advertise)).is_none()
    }

    /// Returns true if the node also accepts connections without TLS.
    pub fn is_optional(&self) -> bool {
        self.is_optional
    }

    /// Returns true for the hash of the token that may do everything.
    pub fn is_admin(&self, token: &TokenHash) -> bool {
        let current = self.current();
        current.admin.as_ref().is_some_and(|admin| token.is(&admin.sha256))
            || current.pair_tokens.iter().any(|pair| token.is(pair.hash().bytes()))
    }

    /// Returns the authorities in PEM form, and the token, with which this node calls the other
    /// cluster of its pair. Both derive from the cluster key, which the two clusters share.
    pub fn pair_credentials(&self) -> (String, Token) {
        let current = self.current();
        (current.authorities.clone(), current.pair_tokens[0].clone())
    }

    /// Returns the hashes of the token that may do everything, if the node has such a token.
    pub fn admin_hashes(&self) -> Option<NewToken> {
        self.current().admin.clone()
    }

    /// Returns the identities that a client certificate proves now, such as
    /// `certificate:shop.example.org`. The TLS files can have changed since the handshake.
    ///
    /// # Errors
    /// [`TlsError`] if the certificate was revoked, or if the node no longer trusts its authority.
    pub fn identify_client(
        &self,
        certificate: &ClientCertificate,
    ) -> Result<Arc<[String]>, TlsError> {
        let Some(verifier) = self.current().client_verifier.clone() else {
            return Err(TlsError(format!("{CLIENT_AUTHORITIES} was removed, or is revoked")));
        };
        let current = Arc::downgrade(&verifier);
        let mut accepted = certificate.accepted.lock().expect("no thread panics with the lock");
        let now_ms = now_ms();
        if let Some(Accepted { by, until_ms, identities }) = &*accepted
            && by.ptr_eq(&current)
            && now_ms < *until_ms
        {
            return Ok(identities.clone());
        }
        let (own, others) = certificate.chain.split_first().expect("a chain is not empty");
        match verifier.verify_client_cert(own, others, UnixTime::now()) {
            Ok(_) => {}
            Err(rustls::Error::InvalidCertificate(cause)) => {
                return Err(TlsError(describe(&cause)));
            }
            Err(error) => return Err(invalid("the client certificate")(error)),
        }
        let names = verifier.names_of(own, others);
        let identities: Arc<[_]> = names.iter().map(|name| format!("certificate:{name}")).collect();
        let until_ms = verifier.next_expiry_ms(now_ms);
        *accepted = Some(Accepted { by: current, until_ms, identities: identities.clone() });
        Ok(identities)
    }

    /// Returns the first time at which a list in `clients.crl` is outdated, in milliseconds
    /// since 1970.
    pub fn revocation_list_expires_ms(&self) -> Option<i64> {
        self.current().client_verifier.as_ref()?.lists_expire_ms
    }

    /// Returns a key for the signatures of AMQP's property `user_id` for each cluster key. There is
    /// at least one. The node signs with the first key, and trusts all of them.
    pub fn user_id_keys(&self) -> Arc<[hmac::Key]> {
        self.current().user_id_keys.clone()
    }

    /// Returns the side that connects to other nodes.
    pub fn to_peers(&self) -> &Tls {
        &self.to_peers
    }

    /// Returns the time at which the certificate in `tls.crt` expires, in milliseconds since 1970.
    /// `None` without this file.
    pub fn certificate_expires_ms(&self) -> Option<i64> {
        self.current().expires_ms
    }

    /// Returns the reason why the node does not use the files in its directory, but the former
    /// ones.
    pub fn reload_error(&self) -> Option<TlsError> {
        self.reload_error.lock().expect("no thread panics with the lock").clone()
    }

    /// Reads the files again. Uses changed ones for new connections, and returns true then.
    ///
    /// Other programs can be writing the files. So changes count when two calls in a row have found
    /// the same.
    ///
    /// # Errors
    /// [`TlsError`] if a file is missing or not valid. The node continues with the former ones.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let mut found = self.found.lock().expect("no thread panics with the lock");
        let reloaded = self.use_changes(&mut found);
        let error = reloaded.as_ref().err().cloned();
        *self.reload_error.lock().expect("no thread panics with the lock") = error;
        reloaded
    }

    fn use_changes(&self, found: &mut Option<Files>) -> Result<bool, TlsError> {
        let files = Files::read(&self.dir)?;
        let former = self.current();
        if files == former.files {
            *found = None;
            return Ok(false);
        }
        if found.as_ref() != Some(&files) {
            *found = Some(files);
            return Ok(false);
        }
        let is_other_certificate = files.certificate != former.files.certificate;
        let (current, to_peers) = Certificates::new(files, self.allows_tls12)?;
        if let Some(expired) =
            current.expires_ms.filter(|ms| is_other_certificate && *ms <= now_ms())
        {
            let since = UNIX_EPOCH + Duration::from_millis(expired.unsigned_abs());
            let since = humantime::format_rfc3339_seconds(since);
            return Err(TlsError(format!("tls.crt has expired at {since}")));
        }
        *found = None;
        *self.current.write().expect("no thread panics with the lock") = Arc::new(current);
        let mut config = self.to_peers.config.write().expect("no thread panics with the lock");
        *config = Tls::new(to_peers).config.read().expect("it is new").clone();
        Ok(true)
    }

    fn current(&self) -> Arc<Certificates> {
        self.current.read().expect("no thread panics with the lock").clone()
    }

    /// Makes the handshake with a client. `advertised` is the address at which the client reaches
    /// the node, if that is not `advertise`.
    pub async fn accept_client(
        &self,
        stream: TcpStream,
        advertised: Option<&str>,
    ) -> io::Result<Stream> {
        let certificates = self.current();
        let mut config = certificates.for_clients.clone();
        let address = stream.local_addr()?.ip().to_canonical();
        let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()];
        let host = host_of(advertised.unwrap_or(&self.advertise));
        let addresses = [address].into_iter().chain(host.parse()).chain(loopback).collect();
        let advertised_name = DnsName::try_from(host).is_ok().then(|| host.to_owned());
        config.cert_resolver = Arc::new(Resolver { certificates, addresses, advertised_name });
        accept(config.into(), stream).await.map_err(explain)
    }

    /// Makes the handshake with another node, which must have the cluster key.
    pub async fn accept_peer(&self, stream: TcpStream) -> io::Result<Stream> {
        let config = self.current().for_peers.clone();
        accept(config, stream).await
    }
}

/// Returns the host of `host:port`, without the brackets of an IPv6 address.
fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

async fn accept(config: Arc<ServerConfig>, stream: TcpStream) -> io::Result<Stream> {
    Ok(Either::Right(Box::new(TlsAcceptor::from(config).accept(stream).await?.into())))
}

/// Replaces the error of a client with an old version of TLS, which the library describes in its
/// own terms.
fn explain(error: io::Error) -> io::Error {
    use PeerIncompatible::{
        SupportedVersionsExtensionRequired, Tls12NotOffered, Tls12NotOfferedOrEnabled,
    };
    let text = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::PeerIncompatible(
            SupportedVersionsExtensionRequired | Tls12NotOfferedOrEnabled | Tls12NotOffered,
        )) => "the client does not support TLS 1.3; to accept TLS 1.2, set tls.min_version to 1.2",
        Some(rustls::Error::InvalidCertificate(cause)) => {
            return io::Error::new(io::ErrorKind::PermissionDenied, describe(cause));
        }
        _ => return error,
    };
    io::Error::other(text)
}

/// The certificates of a node, made of one state of its files.
struct Certificates {
    files: Files,
    /// The hashes of the token for administrators.
    admin: Option<NewToken>,
    client_verifier: Option<Arc<ClientVerifier>>,
    issuer: Issuer<'static, KeyPair>,
    user_id_keys: Arc<[hmac::Key]>,

    /// The certificates of the cluster keys, in PEM form.
    authorities: String,
    /// An administrator's token for each cluster key. There is at least one.
    pair_tokens: Vec<Token>,
    /// The key of all certificates that the node issues to itself.
    key: KeyPair,
    /// The certificate in `tls.crt`, if there is one.
    given: Option<Arc<CertifiedKey>>,
    /// The time at which it or one of its authorities expires, in milliseconds since 1970.
    expires_ms: Option<i64>,
    /// The issued certificates by name. Addresses are separated by commas.
    issued: Mutex<HashMap<String, Arc<CertifiedKey>>>,
    /// Without a resolver for certificates.
    for_clients: ServerConfig,
    for_peers: Arc<ServerConfig>,
}

impl Certificates {
    /// Also returns the configuration for connections to other nodes.
    fn new(files: Files, allows_tls12: bool) -> Result<(Self, ClientConfig), TlsError> {
        let issuers = files.issuers()?;
        let user_id_keys = issuers.iter().map(|issuer| user_id_key(issuer.key())).collect();
        let pair_tokens = issuers.iter().map(|issuer| pair_token(issuer.key())).collect();
        let mut authorities = String::new();
        let mut roots = RootCertStore::empty();
        for issuer in &issuers {
            let certificate = authority(issuer.key())
                .self_signed(issuer.key())
                .map_err(invalid("cluster.key"))?;
            authorities.push_str(&certificate.pem());
            roots.add(certificate.der().clone()).map_err(invalid("cluster.key"))?;
        }
        let roots = Arc::new(roots);
        let given = files
            .certificate
            .as_ref()
            .map(|(chain, key)| certified(("tls.crt", chain), ("tls.key", key)));
        let given = given.transpose()?.map(Arc::new);
        let issuer = issuers.into_iter().next().expect("there is at least one key");
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(invalid("a new key"))?;
        let own = issue(&issuer, &key, &[PEER_NAME.to_owned()])?;

        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
        let verifier = verifier.build().map_err(invalid("cluster.key"))?;
        let for_peers = server_config(&[&TLS13]).with_client_cert_verifier(verifier);
        let for_peers = for_peers.with_single_cert(vec![own.clone()], der(&key));
        let for_peers = with_protocols(for_peers.map_err(invalid("cluster.key"))?, &[HTTP2]);
        let no_certificate = Arc::new(rustls::server::ResolvesServerCertUsingSni::new());
        let client_verifier = ClientVerifier::new(&files)?.map(Arc::new);
        let in_handshake = match client_verifier.clone() {
            Some(verifier) => verifier,
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let only_tls13 = [&TLS13];
        let for_clients =
            server_config(if allows_tls12 { rustls::ALL_VERSIONS } else { &only_tls13 })
                .with_client_cert_verifier(in_handshake)
                .with_cert_resolver(no_certificate);

        let to_peers = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![own], der(&key))
            .map_err(invalid("cluster.key"))?;
        let certificates = Self {
            admin: files.admin.as_ref().map(Token::hashes),
            client_verifier,
            files,
            issuer,
            user_id_keys,
            authorities,
            pair_tokens,
            key,
            expires_ms: given.as_ref().and_then(|given| expiry_ms(&given.cert)),
            given,
            issued: Mutex::default(),
            for_clients: with_protocols(for_clients, &[HTTP2, HTTP1]),
            for_peers: Arc::new(for_peers),
        };
        Ok((certificates, to_peers))
    }

    /// Returns the certificate in the files if it is valid for a name.
    fn given_for(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let given = self.given.as_ref()?;
        let certificate = ParsedCertificate::try_from(given.end_entity_cert().ok()?).ok()?;
        verify_server_name(&certificate, &ServerName::try_from(name).ok()?).ok()?;
        Some(given.clone())
    }

    /// Returns a certificate that the node issues to itself for a name or for addresses.
    fn issued_for(&self, names: &[String]) -> Option<Arc<CertifiedKey>> {
        let mut issued = self.issued.lock().expect("no thread panics with the lock");
        let id = names.join(",");
        if let Some(certificate) = issued.get(&id) {
            return Some(certificate.clone());
        }
        let certificate = issue(&self.issuer, &self.key, names).ok()?;
        let key = provider().key_provider.load_private_key(der(&self.key)).ok()?;
        let certificate = Arc::new(CertifiedKey::new(vec![certificate], key));
        if issued.len() >= CERTIFICATES_MAX {
            issued.clear();
        }
        issued.insert(id, certificate.clone());
        Some(certificate)
    }
}

fn server_config(
    versions: &[&'static SupportedProtocolVersion],
) -> rustls::ConfigBuilder<ServerConfig, rustls::WantsVerifier> {
    ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(versions)
        .expect("the provider supports TLS 1.2 and 1.3")
}

/// Sets the protocols that the node accepts, the preferred one first.
fn with_protocols(mut config: ServerConfig, protocols: &[&[u8]]) -> ServerConfig {
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    config
}

/// Derives a key from a cluster key. Stored records depend on the result, so it must never change.
fn user_id_key(cluster_key: &KeyPair) -> hmac::Key {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, cluster_key.serialized_der());
    hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&secret, b"quipu amqp user_id").as_ref())
}

/// Derives the token of the pair's other cluster. Whoever has the cluster key can act as a node
/// anyway, so the token grants nothing new.
fn pair_token(cluster_key: &KeyPair) -> Token {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, cluster_key.serialized_der());
    let tag = hmac::sign(&secret, b"quipu standby token");
    let digits = u128::from_le_bytes(tag.as_ref()[..16].try_into().expect("a tag has 32 bytes"));
    Token::parse(&format!("quipu_{ADMIN}_{digits:032x}")).expect("it has the form of a token")
}

impl Tls {
    /// Like [`Self::with_authorities`], but asks each node for a certificate that the cluster key
    /// has signed, even if the node has another one for its host name.
    pub fn of_pair(pem: &[u8]) -> Result<Self, TlsError> {
        let name = ServerName::try_from(PEER_NAME).expect("it is a valid name");
        Ok(Self { name: Some(name), ..Self::with_authorities(pem)? })
    }
}

fn der(key: &KeyPair) -> PrivateKeyDer<'static> {
    PrivatePkcs8KeyDer::from(key.serialize_der()).into()
}

/// Issues a certificate for names and addresses. It never expires, because its issuer can always
/// make another one.
fn issue(
    issuer: &Issuer<'static, KeyPair>,
    key: &KeyPair,
    names: &[String],
) -> Result<CertificateDer<'static>, TlsError> {
    let mut params = CertificateParams::new(names).map_err(invalid("the name of a node"))?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, PEER_NAME);
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    // The library would derive the number from the key, which all certificates of a node share.
    let mut serial = [0; 16];
    aws_lc_rs::rand::fill(&mut serial).map_err(invalid("a random number"))?;
    params.serial_number = Some(serial.to_vec().into());
    params.not_before = date_time_ymd(1970, 1, 1);
    let certificate = params.signed_by(key, issuer).map_err(invalid("cluster.key"))?;
    Ok(certificate.der().clone())
}

/// Selects the certificate for a client: for the name that it connects to, or for the addresses of
/// the node.
///
/// The certificate in the files is used for its names only. So commands on the same machine and in
/// containers can connect with the `ca.crt` of the cluster.
struct Resolver {
    certificates: Arc<Certificates>,
    addresses: Vec<IpAddr>,
    advertised_name: Option<String>,
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // grpc-js must send a name, so the TypeScript library sends this one for an IP address.
        let server_name = hello.server_name().filter(|name| *name != "quipu.invalid");
        let mut names: Vec<_> = match server_name {
            Some(name) => vec![name.to_owned()],
            None => self.addresses.iter().map(IpAddr::to_string).collect(),
        };
        // The first address is that of the connection. Clients on other machines may know another
        // one.
        let is_local = self.addresses.first().is_some_and(IpAddr::is_loopback);
        let mut given = names.iter().take(if is_local { 1 } else { 2 });
        if let Some(given) = given.find_map(|name| self.certificates.given_for(name)) {
            return Some(given);
        }
        if server_name.is_none() {
            // Java sends no name that has no dot, such as `log-1`, but expects that name.
            names.extend(self.advertised_name.clone());
            names.push("localhost".to_owned());
        }
        self.certificates.issued_for(&names)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    use rcgen::SanType;

    use super::*;
    use crate::tls::create;

    /// Writes a certificate of another authority.
    fn write_certificate(dir: &Path, expiry_year: i32) {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::DnsName("log-1".try_into().unwrap())];
        params.not_after = date_time_ymd(expiry_year, 6, 1);
        write(dir, "tls.crt", &params.self_signed(&key).unwrap().pem());
        write(dir, "tls.key", &key.serialize_pem());
    }

    fn write(dir: &Path, name: &str, text: &str) {
        let staged = dir.join("staged");
        std::fs::write(&staged, text).unwrap();
        std::fs::rename(staged, dir.join(name)).unwrap();
    }

    #[test]
    fn each_certificate_has_a_serial_number_of_its_own() {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let issuer =
            Issuer::new(authority(&key), KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap());
        // The number follows two headers and the version.
        let serial =
            |name: &str| issue(&issuer, &key, &[name.to_owned()]).unwrap()[13..29].to_vec();
        assert_ne!(serial("log-1"), serial("log-2"));
    }

    #[test]
    fn changed_files_are_used_when_they_are_complete_and_valid() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("tls");
        create(&dir).unwrap();
        assert!(exposed(&dir).is_empty());
        let key = dir.join("cluster.key");
        std::fs::set_permissions(&key, Permissions::from_mode(0o644)).unwrap();
        assert_eq!(exposed(&dir), [key]);
        let config = TlsConfig { dir: Some(dir.clone()), ..TlsConfig::default() };
        let tls = NodeTls::open(&config, "log-1:7401").unwrap().unwrap();
        assert_eq!(tls.certificate_expires_ms(), None);

        write_certificate(&dir, 2999);
        assert!(!tls.reload().unwrap(), "another program can be writing the files");
        assert!(tls.reload().unwrap() && !tls.reload().unwrap());
        let used = tls.certificate_expires_ms();
        assert_eq!(used, Some(32_485_190_400_000), "date --date '2999-06-01 UTC' +%s");

        let read = |name| std::fs::read_to_string(dir.join(name)).unwrap();
        let (certificate, key, token) = (read("tls.crt"), read("tls.key"), read("admin.token"));
        let refused = |expected: &str| {
            let _ = tls.reload();
            let error = tls.reload().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
            assert_eq!(tls.reload_error().unwrap().to_string(), error);
            assert_eq!(tls.certificate_expires_ms(), used);
        };
        write_certificate(&dir, 2001);
        refused("tls.crt has expired at 2001-06-01T00:00:00Z");
        write(&dir, "tls.crt", &certificate);
        refused("tls.crt and tls.key do not fit");
        write(&dir, "tls.key", &key[..key.len() / 2]);
        refused("tls.key is not valid");
        write(&dir, "tls.key", &key);
        write(&dir, "admin.token", &token[..20]);
        refused("admin.token is not valid");
        write(&dir, "admin.token", &token);
        assert!(!tls.reload().unwrap() && tls.reload_error().is_none());
    }
}
