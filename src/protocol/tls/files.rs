//! The files in the directory `tls.dir` of a node.
//!
//! * `cluster.key`: the private keys of the cluster, the same on all nodes. The first one signs,
//!   all are trusted.
//! * `ca.crt`: the certificates of these keys, for clients. Nodes do not read it.
//! * `admin.token` (optional): a token that may do everything, also while the cluster has no
//!   majority.
//! * `tls.crt`, `tls.key` (optional): the certificate for clients, from another authority.
//! * `clients.crt` (optional): the authorities whose client certificates the node accepts.
//! * `clients.crl` (optional): the revocation lists of these authorities.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls::pki_types::PrivatePkcs8KeyDer;

use super::{TlsError, Token, pem};
use crate::types::input::decode;

const CLUSTER_KEY: &str = "cluster.key";
const CA_CERTIFICATE: &str = "ca.crt";
const ADMIN_TOKEN: &str = "admin.token";
/// The user of this token. No other user has this name.
pub const ADMIN: &str = "admin";
const CERTIFICATE: &str = "tls.crt";
const CERTIFICATE_KEY: &str = "tls.key";
pub(super) const CLIENT_AUTHORITIES: &str = "clients.crt";
pub(super) const REVOCATION_LISTS: &str = "clients.crl";

/// The files that [`create`] has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Created {
    /// A new cluster key. False if the directory had one.
    pub key: bool,
    /// A new file with the certificates for clients.
    pub ca_certificate: bool,
    /// A new token for administrators.
    pub admin_token: bool,
}

/// Creates the files of a cluster in `dir`. Keeps an existing key and token.
///
/// # Errors
/// [`TlsError`] if a file cannot be written, if the existing key is damaged, or if `dir` has a
/// certificate without a key.
pub fn create(dir: &Path) -> Result<Created, TlsError> {
    let cannot = |name: &'static str| {
        move |error: io::Error| {
            TlsError(format!("cannot write {}: {error}", dir.join(name).display()))
        }
    };
    fs::create_dir_all(dir).map_err(cannot(""))?;
    let is_new = !dir.join(CLUSTER_KEY).exists();
    if is_new && dir.join(CA_CERTIFICATE).exists() {
        return Err(TlsError(format!(
            "{} has {CA_CERTIFICATE}, but no {CLUSTER_KEY}: copy the key from a node, or use \
             another directory for a new cluster",
            dir.display()
        )));
    }
    if is_new {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(invalid(CLUSTER_KEY))?;
        let pem = key.serialize_pem();
        write_new(&dir.join(CLUSTER_KEY), &pem, 0o600).map_err(cannot(CLUSTER_KEY))?;
    }
    let mut certificates = String::new();
    for key in read_keys(dir)? {
        let certificate = authority(&key).self_signed(&key).map_err(invalid(CLUSTER_KEY))?;
        certificates.push_str(&certificate.pem());
    }
    // A new signature has other bytes, so an existing file stays.
    let ca_certificate = !dir.join(CA_CERTIFICATE).exists();
    if ca_certificate {
        let path = dir.join(CA_CERTIFICATE);
        fs::write(path, certificates).map_err(cannot(CA_CERTIFICATE))?;
    }
    let admin_token = !dir.join(ADMIN_TOKEN).exists();
    if admin_token {
        let token = format!("{}\n", Token::random(ADMIN).reveal());
        write_new(&dir.join(ADMIN_TOKEN), &token, 0o600).map_err(cannot(ADMIN_TOKEN))?;
    }
    Ok(Created { key: is_new, ca_certificate, admin_token })
}

fn write_new(path: &Path, content: &str, mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(content.as_bytes())?;
    // DURABILITY: synced, because all nodes get copies of this key.
    file.sync_all()
}

/// The content of the files that a node reads. It has no `Debug`, because it contains keys.
#[derive(PartialEq, Eq)]
pub(super) struct Files {
    keys: Vec<u8>,
    /// The certificate for clients and its key, if there is one.
    pub(super) certificate: Option<(Vec<u8>, Vec<u8>)>,
    /// The token for administrators, if there is one.
    pub(super) admin: Option<Token>,
    pub(super) client_authorities: Option<Vec<u8>>,
    pub(super) revocation_lists: Option<Vec<u8>>,
}

impl Files {
    /// Reads the files in `dir`.
    pub(super) fn read(dir: &Path) -> Result<Self, TlsError> {
        let keys = read(dir, CLUSTER_KEY)?;
        let is_given = [CERTIFICATE, CERTIFICATE_KEY].iter().any(|name| dir.join(name).exists());
        let certificate = if is_given {
            Some((read(dir, CERTIFICATE)?, read(dir, CERTIFICATE_KEY)?))
        } else {
            None
        };
        let optional = |name| dir.join(name).exists().then(|| read(dir, name)).transpose();
        let admin = optional(ADMIN_TOKEN)?
            .map(|file| Token::parse(&decode(&file).map_err(|error| TlsError(error.to_string()))?));
        Ok(Self {
            keys,
            certificate,
            admin: admin.transpose().map_err(invalid(ADMIN_TOKEN))?,
            client_authorities: optional(CLIENT_AUTHORITIES)?,
            revocation_lists: optional(REVOCATION_LISTS)?,
        })
    }

    /// Returns the issuers of the cluster. The first one signs, and nodes trust all of them.
    pub(super) fn issuers(&self) -> Result<Vec<Issuer<'static, KeyPair>>, TlsError> {
        let keys = parse_keys(&self.keys)?;
        Ok(keys.into_iter().map(|key| Issuer::new(authority(&key), key)).collect())
    }
}

/// Returns the files with secrets that every user of the machine can read.
pub(super) fn exposed(dir: &Path) -> Vec<PathBuf> {
    let paths = [CLUSTER_KEY, ADMIN_TOKEN, CERTIFICATE_KEY].map(|name| dir.join(name));
    let is_exposed = |path: &PathBuf| {
        fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & 0o004 != 0)
    };
    paths.into_iter().filter(is_exposed).collect()
}

fn read(dir: &Path, name: &str) -> Result<Vec<u8>, TlsError> {
    let path = dir.join(name);
    fs::read(&path).map_err(|error| {
        let hint = match (error.kind(), name) {
            (io::ErrorKind::NotFound, CLUSTER_KEY) => {
                "; create it with `quipu keygen tls`, or copy it from another node"
            }
            _ => "",
        };
        TlsError(format!("cannot read {}: {error}{hint}", path.display()))
    })
}

fn read_keys(dir: &Path) -> Result<Vec<KeyPair>, TlsError> {
    parse_keys(&read(dir, CLUSTER_KEY)?)
}

fn parse_keys(file: &[u8]) -> Result<Vec<KeyPair>, TlsError> {
    let mut keys = Vec::new();
    for key in pem::blocks::<PrivatePkcs8KeyDer<'_>>(file).map_err(invalid(CLUSTER_KEY))? {
        keys.push(KeyPair::try_from(&key).map_err(invalid(CLUSTER_KEY))?);
    }
    if keys.is_empty() {
        Err(TlsError(format!(
            "{CLUSTER_KEY} contains no private key in unencrypted PKCS #8 PEM form"
        )))
    } else {
        Ok(keys)
    }
}

pub(super) fn invalid<E: std::fmt::Display>(name: &'static str) -> impl Fn(E) -> TlsError {
    move |error| TlsError(format!("{name} is not valid: {error}"))
}

/// Returns the certificate of a cluster key. It depends only on the key, so all nodes have the
/// same.
pub(super) fn authority(key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    let id = params.key_identifier(key);
    let id = hex::encode(&id[..4]);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("Quipu cluster {id}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // Valid for ever, whatever the clocks say.
    params.not_before = date_time_ymd(1970, 1, 1);
    params
}
