//! The syntax of hosts and addresses in settings.

use std::{
    net::{Ipv6Addr, SocketAddr},
    num::NonZeroU16,
};

/// Returns true for a DNS name or an IP address. An IPv6 address may be in brackets.
pub(super) fn is_host(text: &str) -> bool {
    parse_ipv6(text).is_some() || is_name(text)
}

/// Returns true for `HOST:PORT`. An IPv6 address must be in brackets.
pub(super) fn is_host_and_port(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        port.parse::<NonZeroU16>().is_ok() && (is_name(host) || text.parse::<SocketAddr>().is_ok())
    })
}

/// Returns `HOST:PORT`. An IPv6 address gets brackets and its canonical form, because nodes compare addresses
/// as text.
pub(super) fn with_port(host: &str, port: u16) -> String {
    match parse_ipv6(host) {
        Some(ip) => SocketAddr::from((ip, port)).to_string(),
        None => format!("{host}:{port}"),
    }
}

fn parse_ipv6(text: &str) -> Option<Ipv6Addr> {
    let unbracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    unbracketed.unwrap_or(text).parse().ok()
}

/// Returns true for a DNS name or an IPv4 address. Allows underscores, which container names may have.
fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(4291), ..ProptestConfig::default() })]
        #[test]
        fn every_ip_address_can_be_advertised_and_used_as_a_seed(ip: std::net::IpAddr, port in 1u16..) {
            let address = SocketAddr::new(ip, port).to_string();
            let (in_address, _) = address.rsplit_once(':').unwrap();
            for host in [ip.to_string().as_str(), in_address] {
                prop_assert!(is_host(host));
                prop_assert_eq!(&with_port(host, port), &address);
            }
            prop_assert!(is_host_and_port(&address) && !is_host(&address));
            prop_assert!(!is_host_and_port(&ip.to_string()));
        }

        #[test]
        fn every_valid_host_forms_a_valid_url(host in r"[a-c1:.\[\]$ _-]{0,6}") {
            if is_host(&host) {
                let address = with_port(&host, 7701);
                let url: tonic::transport::Uri = format!("http://{address}").parse().unwrap();
                prop_assert_eq!(url.port_u16(), Some(7701));
                prop_assert!(is_host_and_port(&address));
            }
        }
    }
}
