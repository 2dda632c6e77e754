//! The addresses to which a node may send requests: see `outbound/endpoint.rs`.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::LazyLock;

use ipnet::IpNet;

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
            match entry.to_ascii_lowercase().as_str() {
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

    pub(crate) fn allows(&self, address: IpAddr) -> bool {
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
}
