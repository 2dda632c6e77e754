//! Refuses requests that other websites make a browser send.
//!
//! * With such a request, browsers name the website in the header `origin`, except for a plain GET.
//!   That changes nothing, and the website cannot read the response.
//! * But the website sees how long the response takes, and so could guess what a search finds. So a
//!   GET is refused, too, if the header `sec-fetch-site` says that another website needs the
//!   response. Links to a page of the node work.
//! * A website can give the address of a node a name of its own. The browser then takes the node
//!   for a part of the website. So while clients need no token, the host must be an address, a name
//!   without dots or the name of a node.

use std::net::IpAddr;

use http::Request;
use http::header::{HOST, HeaderName, ORIGIN};
use http::uri::Authority;

/// Names the relation between the page that needs a response and the node. Browsers send it with
/// TLS, and to `localhost`.
pub(super) const SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
/// The use of the response: `document` is a page of its own.
const USE: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// Returns the reason why a request is refused, or `None` if the request is accepted.
///
/// `is_node` returns true for the host names of nodes. Without it, any host name is accepted, which
/// is safe only if clients need a token.
pub(super) fn refusal<B>(
    request: &Request<B>,
    is_node: Option<impl Fn(&str) -> bool>,
) -> Option<String> {
    let header = |name| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    let host = request.uri().authority().map(Authority::as_str).or_else(|| header(HOST))?;
    if let Some(origin) = header(ORIGIN) {
        let own = origin.split_once("://").map(|(_, origin)| origin);
        if !own.is_some_and(|origin| origin.eq_ignore_ascii_case(host)) {
            return Some(format!("the website \"{origin:.100}\" may not use this node"));
        }
    }
    let is_foreign = header(SITE).is_some_and(|site| matches!(site, "cross-site" | "same-site"));
    if is_foreign && header(USE) != Some("document") {
        return Some("another website may not use this node".to_owned());
    }
    // The remaining check is against DNS rebinding, and applies only with `is_node`.
    let is_node = is_node?;
    let name = host.parse::<Authority>().ok();
    let name = name.as_ref().map_or(host, Authority::host);
    let is_address = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    if is_address || !name.contains('.') || is_node(name) {
        return None;
    }
    Some(format!("no node has the name {name:?}: use the address of the node, or set `advertise`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(host: &str, origin: Option<&str>, is_open: bool) -> bool {
        let mut request = Request::get("/").header(HOST, host);
        if let Some(origin) = origin {
            request = request.header(ORIGIN, origin);
        }
        let is_node = is_open.then_some(|name: &str| name == "log-1.example.org");
        refusal(&request.body(()).unwrap(), is_node).is_some()
    }

    #[test]
    fn other_websites_are_refused() {
        for (host, origin, expected) in [
            ("127.0.0.1:7401", Some("http://127.0.0.1:7401"), false),
            ("LOG-1:7401", Some("https://log-1:7401"), false),
            ("127.0.0.1:7401", Some("http://127.0.0.1:8080"), true),
            ("127.0.0.1:7401", Some("https://evil.example"), true),
            ("127.0.0.1:7401", Some("null"), true),
        ] {
            assert_eq!(refused(host, origin, true), expected, "{host} {origin:?}");
            assert_eq!(refused(host, origin, false), expected, "{host} {origin:?}");
        }
    }

    #[test]
    fn other_websites_can_only_have_links() {
        for (site, used_as, expected) in [
            ("none", "document", false),
            ("same-origin", "empty", false),
            ("cross-site", "document", false),
            ("cross-site", "script", true),
            ("cross-site", "iframe", true),
            ("same-site", "image", true),
        ] {
            let request = Request::get("/").header(HOST, "localhost:7401");
            let request = request.header(SITE, site).header(USE, used_as).body(()).unwrap();
            let found = refusal(&request, None::<fn(&str) -> bool>);
            assert_eq!(found.is_some(), expected, "{site} {used_as}");
        }
    }

    #[test]
    fn only_names_of_nodes_are_accepted_without_a_token() {
        let allowed = [
            "127.0.0.1",
            "10.0.0.1:7401",
            "[::1]:7401",
            "localhost:7401",
            "log-1",
            "log-1.example.org:7401",
        ];
        for host in allowed {
            assert!(!refused(host, None, true), "{host}");
        }
        for host in [
            "evil.example:7401",
            "127.0.0.1.evil.example",
            "log-1.example.org.evil.example",
            ".",
            "a b.c",
        ] {
            assert!(refused(host, None, true), "{host}");
            assert!(!refused(host, None, false), "{host}");
        }
    }
}
