//! The addresses and credentials of a cluster's regions, from the spec, the region Service and the Secrets
//! that were copied from the other regions.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    num::NonZeroU16,
};

use dynamo_tls::{files::Files, regions::PORT};

use super::{cluster::ValidatedCluster, tls::StoredSecret};
use crate::{
    controller::names,
    crd::{Region, ServiceType},
};

/// The key of the region's `host:port` in a region's Secret.
pub const ADDRESS: &str = "address";
/// The keys of the CA, the certificate and the private key in a region's Secret.
pub const CREDENTIALS: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];

/// The observed objects that connect a cluster to its other regions. Empty for a cluster without regions.
#[derive(Clone, Debug, Default)]
pub struct RegionObjects {
    /// The copies of the other regions' Secrets, by region name.
    pub copies: BTreeMap<String, StoredSecret>,
    /// The IP address or DNS name of the region Service's load balancer, once it is provisioned.
    pub ingress: Option<String>,
}

impl RegionObjects {
    /// Returns the `host:port` at which the other regions reach this cluster. Returns `None` if the spec sets
    /// no address, and the Service has no load balancer yet or is of type NodePort.
    pub fn own_address(&self, cluster: &ValidatedCluster) -> Option<String> {
        let spec = &cluster.spec;
        let mut regions = spec.regions.iter().flatten();
        let own = regions.find(|region| Some(&region.name) == spec.region.as_ref())?;
        let of_service = || match spec.region_service.clone().unwrap_or_default().type_ {
            ServiceType::LoadBalancer => self.ingress.clone(),
            ServiceType::ClusterIP => Some(format!(
                "{}.{}.svc",
                names::region_service(&cluster.name),
                cluster.namespace
            )),
            ServiceType::NodePort => None,
        };
        parse_address(&own.address.clone().or_else(of_service)?)
    }

    /// Returns the `host:port` of another region. An address in the spec overrides the address in the copied
    /// Secret. Returns `None` if the address is missing or invalid.
    pub fn address(&self, region: &Region) -> Option<String> {
        match &region.address {
            Some(address) => parse_address(address),
            None => parse_address(str::from_utf8(self.files(&region.name)?.get(ADDRESS)?).ok()?),
        }
    }

    /// Returns the contents of [`CREDENTIALS`] in another region's copied Secret. Returns `None` if the
    /// Secret is missing or lacks one of these keys.
    pub fn credentials(&self, region: &str) -> Option<[&[u8]; 3]> {
        let files = self.files(region)?;
        let [ca, certificate, key] = CREDENTIALS.map(|name| files.get(name).map(Vec::as_slice));
        Some([ca?, certificate?, key?])
    }

    fn files(&self, region: &str) -> Option<&Files> {
        self.copies.get(region).map(|copy| &copy.files)
    }
}

/// Converts a DNS name or an IP address with an optional port to `host:port`, with an IPv6 address in
/// brackets. Ignores surrounding whitespace. Returns `None` if the address is invalid.
pub fn parse_address(text: &str) -> Option<String> {
    let text = text.trim();
    let unbracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if let Ok(ip) = unbracketed.unwrap_or(text).parse::<IpAddr>() {
        return Some(SocketAddr::new(ip, PORT).to_string());
    }
    if let Ok(address) = text.parse::<SocketAddr>() {
        return (address.port() != 0).then(|| address.to_string());
    }
    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, port.parse::<NonZeroU16>().ok()?.get()),
        None => (text, PORT),
    };
    let is_label = |label: &str| {
        (1..=63).contains(&label.len()) && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    let is_name = host.len() <= 254 && host.strip_suffix('.').unwrap_or(host).split('.').all(is_label);
    is_name.then(|| format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_gets_default_port_and_ipv6_brackets() {
        for (text, expected) in [
            ("db.example.net", "db.example.net:7704"),
            ("db.example.net.:443\r\n", "db.example.net.:443"),
            (" 192.0.2.1\n", "192.0.2.1:7704"),
            ("192.0.2.1:30704", "192.0.2.1:30704"),
            ("2001:db8::1", "[2001:db8::1]:7704"),
            ("[2001:db8::1]\n", "[2001:db8::1]:7704"),
            ("[2001:db8::1]:443", "[2001:db8::1]:443"),
        ] {
            assert_eq!(parse_address(text).as_deref(), Some(expected), "{text:?}");
        }
        let invalid = [
            "",
            ":7704",
            "db:",
            "db:0",
            "db:65536",
            "192.0.2.1:0",
            "a..b",
            "a b",
            "[db]",
            "https://db",
        ];
        for text in invalid {
            assert_eq!(parse_address(text), None, "{text:?}");
        }
    }
}
