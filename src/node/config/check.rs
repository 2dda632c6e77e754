//! Derives values from other keys, and checks that the keys agree.

use std::net::SocketAddr;
use std::thread::available_parallelism;

use quipu_api::oidc::OidcConfig;
use quipu_control::issuer::secure_endpoint;
use quipu_protocol::tls::TlsMode;
use quipu_protocol::types::NodeId;

use super::error::ConfigError;
use super::key::{DefaultValue, Key, Value};
use super::load::{ConfigBuilder, find};
use super::server::ServerConfig;
use super::table::KEYS;

/// Derives the values of keys that are not set, and checks the configuration as a whole. Adds the
/// problems to those of `layers`.
pub(super) fn complete(layers: &mut ConfigBuilder) {
    derive_addresses(layers);
    derive_shards(layers);
    require(layers);
    // Invalid values would cause misleading conflicts.
    if layers.problems.is_empty() {
        check_cluster(layers);
        check_addresses(layers);
        check_tls(layers);
        check_oidc(layers);
        check_heartbeats(layers);
    }
}

/// Sets `advertise` and `peer_advertise` to the addresses on which the node listens, unless they
/// are set. Also records the values as derived, for `quipu config show`.
fn derive_addresses(layers: &mut ConfigBuilder) {
    let config = &mut layers.config;
    let advertise = config.advertise.is_empty().then(|| config.listen.to_string());
    let peer_advertise = config.peer_advertise.is_empty().then(|| config.peer_listen.to_string());
    if let Some(address) = advertise {
        config.advertise.clone_from(&address);
        layers.derive("advertise", Value::Text(address));
    }
    if let Some(address) = peer_advertise {
        layers.config.peer_advertise.clone_from(&address);
        layers.derive("peer_advertise", Value::Text(address));
    }
}

fn derive_shards(layers: &mut ConfigBuilder) {
    if layers.config.shards == 0 {
        let shards = available_parallelism().map_or(1, |cores| cores.get().min(256));
        layers.config.shards = shards;
        layers.derive("shards", Value::Number(shards as u64));
    }
}

/// Adds a problem for each required key that is not set. A key with an invalid value has its
/// problem already, and is not reported twice.
fn require(layers: &mut ConfigBuilder) {
    let is_required = |key: &&Key| matches!(key.fallback, DefaultValue::Required(_));
    for key in KEYS.iter().filter(is_required) {
        let was_refused = |problem: &ConfigError| match problem {
            ConfigError::InvalidValue { key: refused, .. } => *refused == key.name,
            // The key may be in the file that was not read.
            ConfigError::File { .. } | ConfigError::Syntax { .. } => true,
            _ => false,
        };
        let is_set = layers.setting(key.name).value.is_some();
        if !is_set && !layers.problems.iter().any(was_refused) {
            layers.problems.push(ConfigError::Missing {
                key: key.name,
                flag: key.flag(),
                variable: key.variable(),
            });
        }
    }
}

fn check_cluster(layers: &mut ConfigBuilder) {
    let own = layers.config.node_id;
    let is_own = |(node, _): &(NodeId, String)| *node == own;
    if layers.config.join && layers.config.seeds.iter().all(is_own) {
        let why = format!("with join, list at least one node other than this node, {own}");
        conflict(layers, "seeds", why);
    }
}

/// Checks that the keys for OpenID Connect are complete, that the cluster has TLS, and that the
/// node has a secure URL for the signing keys of the issuer.
fn check_oidc(layers: &mut ConfigBuilder) {
    let OidcConfig { issuer, keys_url, .. } = layers.config.oidc.clone();
    let Some(issuer) = issuer else {
        if keys_url.is_some() {
            conflict(layers, "oidc.keys_url", "set oidc.issuer, too".to_owned());
        }
        return;
    };
    if layers.config.tls.dir.is_none() {
        conflict(
            layers,
            "oidc.issuer",
            "set tls.dir, too: only a cluster with TLS has users".to_owned(),
        );
    }
    // Without `oidc.keys_url`, the node finds the keys through the URL of the issuer.
    let (name, url) = keys_url.map_or(("oidc.issuer", issuer), |url| ("oidc.keys_url", url));
    // `secure_endpoint` accepts https, and plain http only for this machine.
    if secure_endpoint(&url).is_none() {
        conflict(
            layers,
            name,
            "use an https URL, because the node takes the issuer's keys from there".to_owned(),
        );
    }
}

/// Checks that no two listeners use the same port of an address, and that no advertised address is
/// a wildcard such as `0.0.0.0`.
fn check_addresses(layers: &mut ConfigBuilder) {
    let config = &layers.config;
    let mut of = api_listeners(config);
    of.extend(config.http_listen.map(|address| ("http_listen", address)));
    let mut advertised = vec![
        ("advertise", config.advertise.clone()),
        ("peer_advertise", config.peer_advertise.clone()),
    ];
    advertised.extend(config.listeners.iter().map(|extra| ("listeners", extra.advertise.clone())));
    for (n, (name, address)) in of.iter().enumerate() {
        let same = of[..n].iter().find(|(_, other)| collide(*address, *other));
        if let Some((other, other_address)) = same {
            conflict(layers, name, format!("{other} already uses {other_address}"));
        }
    }
    for (name, text) in advertised {
        let address = text.parse::<SocketAddr>().ok();
        if address.is_some_and(|address| address.ip().is_unspecified()) {
            let why = "set it to an address that others can reach";
            conflict(layers, name, why.to_owned());
        }
    }
}

/// Checks that a node without TLS serves only its own machine, unless the configuration says
/// otherwise.
fn check_tls(layers: &mut ConfigBuilder) {
    let config = &layers.config;
    let why = match (config.tls.dir.is_some(), config.tls.mode) {
        (true, TlsMode::Off) => "remove tls.dir, which has no effect then",
        (false, TlsMode::Optional) => "set tls.dir, too: see `quipu keygen --help`",
        (false, TlsMode::Required) => {
            for (name, address) in api_listeners(config) {
                if !address.ip().to_canonical().is_loopback() {
                    let why = "other machines could do everything. Set tls.dir, see `quipu keygen \
                               --help`; or set tls.mode to off in a network that you trust";
                    conflict(layers, name, why.to_owned());
                }
            }
            return;
        }
        (true, TlsMode::Required | TlsMode::Optional) | (false, TlsMode::Off) => return,
    };
    conflict(layers, "tls.mode", why.to_owned());
}

/// Returns the addresses on which the node serves clients and other nodes, with their keys.
fn api_listeners(config: &ServerConfig) -> Vec<(&'static str, SocketAddr)> {
    let mut all = vec![("listen", config.listen), ("peer_listen", config.peer_listen)];
    all.extend(config.listeners.iter().map(|extra| ("listeners", extra.listen)));
    all
}

fn collide(a: SocketAddr, b: SocketAddr) -> bool {
    let is_any = a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() == b.port() && a.port() != 0 && (is_any || a.ip() == b.ip())
}

fn check_heartbeats(layers: &mut ConfigBuilder) {
    let raft = &layers.config.raft;
    if raft.heartbeat_interval > raft.election_timeout / 2 {
        let why = "the maximum is half of raft.election_timeout";
        conflict(layers, "raft.heartbeat_interval", why.to_owned());
    }
}

fn conflict(layers: &mut ConfigBuilder, name: &str, why: String) {
    let key = find(name).expect("checks use keys of the table");
    let setting = layers.setting(name);
    let value = setting.value.as_ref().map_or("not set".to_owned(), Value::to_string);
    let origin = setting.origin.clone();
    layers.problems.push(ConfigError::Conflict { key: key.name, value, origin, why });
}
