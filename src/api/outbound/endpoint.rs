//! The URLs of webhooks, and the addresses that a node may call.
//!
//! A node runs inside a trusted network. If it called any URL, a webhook could reach services that
//! its author cannot, such as the credentials of a cloud (server-side request forgery). So the node
//! resolves the name for each connection, checks the addresses, and connects only to those
//! addresses.
//!
//! The path of a URL is often a secret. No error in this module contains it.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

use http::Uri;

use crate::Error;
use crate::limits::allow_list::AllowList;
use crate::limits::compute::ThreadBudget;

const URL_BYTES_MAX: usize = 2_048;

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
    pub(crate) fn parse(url: &str) -> Result<Self, Error> {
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
        let query = uri.query().map_or_default(|query| format!("?{query}"));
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
    pub(crate) async fn resolve(
        &self,
        allowed: &AllowList,
    ) -> Result<Vec<SocketAddr>, AddressError> {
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

#[cfg(test)]
mod tests {
    use super::*;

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
