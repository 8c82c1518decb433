//! Which browsers are answered. This port knows nobody, so only its own page may read what it says.
//!
//! Any website can give its own name the address of a node, and then read the node's answers as its own ("DNS
//! rebinding"). The browser still says which name was asked for. So the page is served only under names that
//! such a website cannot have.

use std::net::IpAddr;

/// Domains in which nobody can register a name.
const RESERVED: [&str; 3] = [".localhost", ".svc", ".svc.cluster.local"];

/// What a browser says of a request, in its headers.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BrowserHeaders<'a> {
    /// `Host`: which name was asked for.
    pub(crate) host: Option<&'a str>,
    /// `Origin`: whose page asks. Browsers leave it out where a page reads from its own origin.
    pub(crate) origin: Option<&'a str>,
    /// `Sec-Fetch-Site`: what the two have to do with each other. No page can change it.
    pub(crate) fetch_site: Option<&'a str>,
}

/// Checks who asks. `hosts`: names that are allowed besides the reserved ones.
///
/// # Errors
/// Why the request is refused, and what to do, in words for people.
pub(super) fn check<'a>(
    sender: BrowserHeaders<'_>,
    hosts: impl IntoIterator<Item = &'a str>,
) -> Result<(), String> {
    let name = name_of(sender.host.unwrap_or_default());
    if !is_known(&name, hosts) {
        return Err(format!(
            "This node does not serve its page as {name:?}. If that is its name, add it to `ui.hosts` in the \
             configuration of the nodes."
        ));
    }
    if sender.is_own_page() {
        return Ok(());
    }
    Err("Only the page of this node may ask this.".to_owned())
}

impl BrowserHeaders<'_> {
    /// False if the request names the page of another site.
    pub(crate) fn is_own_page(&self) -> bool {
        let Some(origin) = self.origin else {
            return true;
        };
        let asks = origin.split_once("://").map_or(origin, |(_, asks)| asks);
        // A proxy in between may have changed `Host`; the browser knows better.
        self.host.is_some_and(|host| asks.eq_ignore_ascii_case(host))
            || self.fetch_site == Some("same-origin")
    }
}

/// A host without its port.
pub(crate) fn name_of(host: &str) -> String {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Whether a name is reserved, or one of `hosts`.
pub(crate) fn is_known<'a>(name: &str, hosts: impl IntoIterator<Item = &'a str>) -> bool {
    name == "localhost"
        || name.parse::<IpAddr>().is_ok()
        || RESERVED.iter().any(|domain| name.ends_with(domain))
        || hosts.into_iter().any(|known| known.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(host: &str) -> bool {
        let sender = BrowserHeaders {
            host: Some(host),
            ..BrowserHeaders::default()
        };
        check(sender, ["Dynamo.Example.net"]).is_ok()
    }

    #[test]
    fn names_that_a_website_can_have_are_refused() {
        for host in [
            "127.0.0.1:9700",
            "10.1.2.3",
            "[::1]:9700",
            "[fd00::7]",
            "localhost",
            "LOCALHOST:8080",
            "localhost.:80",
            "demo.localhost:9700",
            "demo-a-0.demo-nodes.shop.svc:9700",
            "demo-a-0.demo-nodes.shop.svc.cluster.local:9700",
            "dynamo.example.net:9700",
        ] {
            assert!(served(host), "{host}");
        }
        for host in [
            "",
            "elsewhere.example",
            "elsewhere.example:9700",
            "localhost.elsewhere.example",
            "127.0.0.1.elsewhere.example",
            "demo.svc.elsewhere.example",
            "notlocalhost",
            "svc",
            "other.dynamo.example.net",
        ] {
            assert!(!served(host), "{host}");
        }
        let refused = check(BrowserHeaders::default(), []).unwrap_err();
        assert!(refused.contains("`ui.hosts`"), "{refused}");
    }

    #[test]
    fn pages_of_others_are_refused() {
        let ask = |origin: Option<&'static str>, fetch_site: Option<&'static str>| {
            let sender = BrowserHeaders {
                host: Some("localhost:9700"),
                origin,
                fetch_site,
            };
            check(sender, []).is_ok()
        };
        assert!(
            ask(None, None),
            "a page reads from its own origin, or a person types the address"
        );
        assert!(ask(Some("http://localhost:9700"), Some("same-origin")));
        assert!(ask(Some("http://LOCALHOST:9700"), None), "an older browser");
        assert!(
            ask(Some("http://127.0.0.1:8001"), Some("same-origin")),
            "below a proxy"
        );
        for origin in [
            "http://elsewhere.example",
            "http://localhost:8080",
            "http://localhost",
            "null",
            "",
        ] {
            assert!(!ask(Some(origin), None), "{origin}");
            assert!(!ask(Some(origin), Some("cross-site")), "{origin}");
            assert!(!ask(Some(origin), Some("same-site")), "{origin}");
        }
    }
}
