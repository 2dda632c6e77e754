//! The URLs of webhooks, and the addresses that a node may call.
//!
//! A node runs inside a trusted network. If it called any URL, a webhook could reach services that
//! its author cannot, such as the credentials of a cloud (server-side request forgery). So the node
//! resolves the name for each connection, checks the addresses, and connects only to those
//! addresses.
//!
//! The path of a URL is often a secret. No error in this module contains it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::sync::LazyLock;

use http::Uri;
use ipnet::IpNet;

use crate::Error;
use crate::limits::compute::ThreadBudget;

const URL_BYTES_MAX: usize = 2_048;

const LOOPBACK: &str = "127.0.0.0/8 ::1/128";
const PRIVATE: &str = "10.0.0.0/8 100.64.0.0/10 172.16.0.0/12 192.168.0.0/16 fc00::/7";
/// The other addresses that IANA's registries of special-purpose addresses exclude from the
/// internet.
const RESERVED: &str = "0.0.0.0/8 192.0.0.0/24 192.0.2.0/24 198.18.0.0/15 198.51.100.0/24 \
                        203.0.113.0/24 224.0.0.0/3 ::/3 2001::/23 2001:db8::/32 3fff::/20 \
                        4000::/2 8000::/1";

static NOT_PUBLIC: LazyLock<Vec<IpNet>> =
    LazyLock::new(|| [LOOPBACK, PRIVATE, RESERVED].into_iter().flat_map(networks).collect());
/// The link-local networks, and the other addresses at which clouds serve credentials.
static SENSITIVE: LazyLock<Vec<IpNet>> = LazyLock::new(|| {
    let list = "169.254.0.0/16 fe80::/10 100.100.100.200/32 168.63.129.16/32 fd00:ec2::/32 \
                fd20:ce::254/128";
    networks(list).collect()
});

/// The value of the setting `webhook.allow`. By default it allows no address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowList {
    has_public: bool,
    networks: Vec<IpNet>,
}

impl std::fmt::Display for AllowList {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut entries: Vec<_> = self.networks.iter().map(IpNet::to_string).collect();
        entries.extend(self.has_public.then(|| "public".to_owned()));
        entries.sort();
        f.write_str(&entries.join(","))
    }
}

impl AllowList {
    /// Parses a list like `public,10.1.0.0/16,192.168.0.7`. Returns `None` if an entry is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let mut list = Self::default();
        for entry in text.split_terminator(',').map(str::trim) {
            match entry {
                "public" => list.has_public = true,
                "private" => list.networks.extend(networks(PRIVATE)),
                "loopback" => list.networks.extend(networks(LOOPBACK)),
                _ => list
                    .networks
                    .push(entry.parse().or(entry.parse::<IpAddr>().map(IpNet::from)).ok()?),
            }
        }
        Some(list)
    }

    /// Returns the list for URLs from the configuration file, which only the operator of the node
    /// can choose.
    pub fn trusted() -> Self {
        Self { has_public: true, networks: networks("0.0.0.0/0 ::/0").collect() }
    }

    fn allows(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        match tunneled(address) {
            // Without a gateway, the packets go to the IPv6 address, which only `public` can cover.
            Some(inner) => {
                self.allows_directly(inner.into())
                    && (self.has_public || self.allows_directly(address))
            }
            None => self.allows_directly(address),
        }
    }

    /// Returns true if the list allows the address itself, without regard to tunnels.
    fn allows_directly(&self, address: IpAddr) -> bool {
        if let Some(sensitive) = SENSITIVE.iter().find(|network| network.contains(&address)) {
            // A wide entry like 0.0.0.0/0 must not expose the credentials of a cloud. So only an
            // entry within the sensitive network counts.
            return self
                .networks
                .iter()
                .any(|entry| entry.contains(&address) && sensitive.contains(entry));
        }
        if address.is_unspecified() {
            // Linux takes 0.0.0.0 for the loopback address.
            return false;
        }
        if self.networks.iter().any(|entry| entry.contains(&address)) {
            return true;
        }
        let is_public = !NOT_PUBLIC.iter().any(|network| network.contains(&address));
        self.has_public && is_public
    }
}

/// The URL of a webhook, or of the issuer of tokens.
pub struct Endpoint {
    pub is_https: bool,
    /// The host, with the port if the URL has one.
    pub authority: String,
    /// The name or the address, without brackets.
    pub host: String,
    port: u16,
    /// The path and the query string.
    pub target: Uri,
    /// A name server that hangs blocks only one thread for this endpoint.
    lookups: ThreadBudget,
}

/// The reason why an endpoint has no address to connect to.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    #[error("cannot resolve the host name")]
    Unknown,
    #[error("the server setting webhook.allow does not include the address {0}")]
    NotAllowed(IpAddr),
}

impl Endpoint {
    pub fn parse(url: &str) -> Result<Self, Error> {
        let expected =
            format!("an http or https URL of at most {URL_BYTES_MAX} bytes, without credentials");
        Self::try_parse(url).ok_or_else(|| Error::field("webhook.url", expected))
    }

    /// Parses an http or https URL. Returns `None` if the URL is invalid or too long, or has
    /// credentials. Does not check whether the node may call the host: `resolve` does that.
    pub fn try_parse(url: &str) -> Option<Self> {
        if url.len() > URL_BYTES_MAX {
            return None;
        }
        let uri: Uri = url.parse().ok()?;
        let is_https = match uri.scheme_str()? {
            "https" => true,
            "http" => false,
            _ => return None,
        };
        let authority = uri.authority()?;
        if authority.as_str().contains('@') {
            // The URL has credentials, as in `https://user:password@host`.
            return None;
        }
        let default_port = if is_https { 443 } else { 80 };
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        Some(Self {
            is_https,
            authority: authority.to_string(),
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            // `port_u16` returns `None` both for a missing and for an invalid port. Only a missing
            // port gets the default.
            port: if authority.as_str() == authority.host() {
                default_port
            } else {
                authority.port_u16()?
            },
            target: format!("{}{query}", uri.path()).parse().ok()?,
            lookups: ThreadBudget::new(1),
        })
    }

    /// Returns the allowed addresses that the endpoint has now. There is at least one.
    pub async fn resolve(&self, allowed: &AllowList) -> Result<Vec<SocketAddr>, AddressError> {
        let name = (self.host.clone(), self.port);
        let found = self.lookups.run(move || name.to_socket_addrs().ok()).await;
        let found = found.ok().flatten().ok_or(AddressError::Unknown)?;
        let (usable, others): (Vec<_>, Vec<_>) =
            found.partition(|found| allowed.allows(found.ip()));
        if usable.is_empty() {
            return Err(others
                .first()
                .map_or(AddressError::Unknown, |first| AddressError::NotAllowed(first.ip())));
        }
        Ok(usable)
    }
}

fn networks(list: &str) -> impl Iterator<Item = IpNet> {
    list.split(' ').map(|network| network.parse().expect("the constants are valid"))
}

/// Returns the IPv4 address to which a NAT64 or 6to4 gateway forwards the packets for an IPv6
/// address.
fn tunneled(address: IpAddr) -> Option<Ipv4Addr> {
    let IpAddr::V6(address) = address else { return None };
    match address.segments() {
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] | [0x2002, high, low, ..] => {
            Some((u32::from(high) << 16 | u32::from(low)).into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_addresses_are_allowed() {
        for (list, allowed, refused) in [
            ("", "", "8.8.8.8 127.0.0.1 ::1"),
            (
                "public",
                "8.8.8.8 2600::1 64:ff9b::808:808",
                "127.0.0.2 10.0.0.1 ::1 fd00::1 224.0.0.1",
            ),
            (
                "public",
                "::ffff:8.8.8.8",
                "::ffff:127.0.0.1 ::127.0.0.1 64:ff9b::a00:1 2002:7f00:1::",
            ),
            ("private, loopback", "10.0.0.1 ::1", "8.8.8.8 fd00:ec2::254 2002:a00:1::"),
            (
                "public,0.0.0.0/0,::/0",
                "10.0.0.1",
                "169.254.169.254 ::ffff:169.254.0.1 fe80::1 0.0.0.0 ::",
            ),
            ("169.254.1.1", "169.254.1.1", "169.254.169.254"),
        ] {
            let allows =
                |address: &str| AllowList::parse(list).unwrap().allows(address.parse().unwrap());
            assert_eq!(allowed.split_whitespace().find(|address| !allows(address)), None, "{list}");
            assert_eq!(refused.split_whitespace().find(|address| allows(address)), None, "{list}");
        }
        assert_eq!(AllowList::parse("example.org"), None);
    }

    #[test]
    fn a_url_needs_a_scheme_and_a_valid_port() {
        let endpoint = Endpoint::parse("https://[::1]?a=b").unwrap();
        assert_eq!(
            (&*endpoint.host, endpoint.port, &*endpoint.target.to_string()),
            ("::1", 443, "/?a=b")
        );
        for url in ["", "host/path", "ftp://host", "http://user:password@host", "http://host:99999"]
        {
            assert!(Endpoint::parse(url).is_err(), "{url}");
        }
    }
}
