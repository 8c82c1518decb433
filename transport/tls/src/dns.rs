//! Detects the DNS domain of the Kubernetes cluster. The operator adds the domain to the nodes' certificate,
//! and a node to the address that it advertises to clients.

/// Returns the cluster domain, such as `cluster.local`. Returns `None` outside a pod with the cluster's DNS.
pub fn cluster_domain() -> Option<String> {
    parse_cluster_domain(&std::fs::read_to_string("/etc/resolv.conf").ok()?)
}

/// Finds the search domains `NAMESPACE.svc.DOMAIN svc.DOMAIN DOMAIN`, which the kubelet writes.
fn parse_cluster_domain(resolv_conf: &str) -> Option<String> {
    // The resolver uses the last search list.
    let mut lines = resolv_conf.lines().rev();
    let list = lines.find_map(|line| line.strip_prefix("search"))?;
    let names: Vec<&str> = list
        .split_whitespace()
        .map(|name| name.trim_end_matches('.'))
        .collect();
    names.windows(3).find_map(|window| {
        let (_, services) = window[0].split_once('.')?;
        let domain = services.strip_prefix("svc.")?;
        let is_valid = domain
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
        (is_valid && window[1] == services && window[2] == domain).then(|| domain.to_ascii_lowercase())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_domain_comes_from_the_kubelets_search_list() {
        for (list, expected) in [
            (
                "shop.svc.cluster.local svc.cluster.local cluster.local",
                Some("cluster.local"),
            ),
            (
                "shop.svc.k8s.test. svc.k8s.test.\tk8s.test. corp.test",
                Some("k8s.test"),
            ),
            ("svc.svc.k8s.test svc.k8s.test k8s.test", Some("k8s.test")),
            ("office.test svc.corp.test corp.test", None),
            ("", None),
        ] {
            let text = format!("search old.test\nsearch {list}\n# search a\noptions ndots:5\n");
            assert_eq!(parse_cluster_domain(&text).as_deref(), expected, "{list}");
        }
    }
}
