//! The address that a node advertises to clients.

/// The maximum length of a DNS name.
const NAME_BYTES_MAX: usize = 253;

/// Appends the cluster domain to a `HOST:PORT` whose host ends in `.svc`, so that clients need no DNS search
/// domains. Returns `None` for other hosts, without a domain, or if `can_serve_alias(host, full_name)` is
/// false.
///
/// Never apply this to the peer address, whose change would make the node's volume look like a clone.
pub(super) fn qualify(
    address: &str,
    cluster_domain: impl FnOnce() -> Option<String>,
    can_serve_alias: impl FnOnce(&str, &str) -> bool,
) -> Option<String> {
    let (service, port) = address.rsplit_once(".svc:")?;
    let host = format!("{service}.svc");
    let full_name = format!("{host}.{}", cluster_domain()?);
    let is_usable = full_name.len() <= NAME_BYTES_MAX && can_serve_alias(&host, &full_name);
    is_usable.then(|| format!("{full_name}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_service_name_with_a_matching_certificate_gets_the_cluster_domain() {
        let domain = || Some("k8s.test".to_owned());
        let short = "n0.nodes.shop.svc:7700";
        let qualified = qualify(short, domain, |host, alias| {
            host == "n0.nodes.shop.svc" && alias == "n0.nodes.shop.svc.k8s.test"
        });
        assert_eq!(qualified.as_deref(), Some("n0.nodes.shop.svc.k8s.test:7700"));
        assert_eq!(qualify(short, domain, |_, _| false), None);
        assert_eq!(qualify(short, || None, |_, _| true), None);
        assert_eq!(qualify(short, || Some("a".repeat(240)), |_, _| true), None);
        for other in ["n0.nodes.shop.svc.k8s.test:7700", "n0:7700", "[::1]:7700"] {
            assert_eq!(qualify(other, domain, |_, _| true), None, "{other}");
        }
    }
}
