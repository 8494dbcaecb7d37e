//! Determines a client's address from the `X-Forwarded-For` header of trusted proxies.
//!
//! Each proxy appends its peer's address. A client can forge the first entries, so the header is read from right to left,
//! stopping at the first address that is not a trusted proxy.

use std::net::{IpAddr, SocketAddr};

use axum::http::HeaderMap;
use serde::Deserialize;

const FORWARDED_FOR: &str = "x-forwarded-for";

/// The key `trusted_proxies` of a controller's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct TrustedProxies(Vec<Network>);

impl TrustedProxies {
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(address))
    }

    /// The client of a request from `peer`. A proxy that names no valid address counts as the client itself.
    pub(crate) fn client(&self, peer: IpAddr, headers: &HeaderMap) -> IpAddr {
        let lines = headers.get_all(FORWARDED_FOR).iter().rev();
        let mut hops = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
        let mut client = peer;
        while self.contains(client)
            && let Some(before) = hops.next().and_then(address_in)
        {
            client = before;
        }
        client.to_canonical()
    }
}

/// Parses one `X-Forwarded-For` entry. Some load balancers include the client's port.
fn address_in(hop: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(hop).ok()?.trim();
    let with_port = || text.parse().ok().as_ref().map(SocketAddr::ip);
    text.parse().ok().or_else(with_port)
}

/// An address, or a network in CIDR notation. IPv4 is mapped into IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
struct Network {
    first: u128,
    host_bits: u32,
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

impl Network {
    /// Refuses `10.0.0.5/24` and `0.0.0.0/0`, which would trust more machines than their author is likely to mean.
    fn parse(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/').unzip();
        let address: IpAddr = address.unwrap_or(text).parse().ok()?;
        let width: u32 = if address.is_ipv4() { 32 } else { 128 };
        let prefix = prefix.map_or(Ok(width), str::parse).ok()?;
        let (first, host_bits) = (bits(address), width.checked_sub(prefix)?);
        (prefix > 0 && first.trailing_zeros() >= host_bits).then_some(Self { first, host_bits })
    }

    fn contains(self, address: IpAddr) -> bool {
        (bits(address) ^ self.first) >> self.host_bits == 0
    }
}

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text).ok_or_else(|| {
            format!("trusted_proxies has {text:?}, expected a proxy's IP address, or the first address of a network with a prefix above 0, such as 10.0.1.0/24")
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use axum::http::HeaderValue;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn client(peer: &str, lines: &[&str]) -> String {
        let proxies: TrustedProxies = serde_json::from_str(r#"["10.0.0.5", "fd00::/64"]"#).unwrap();
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(FORWARDED_FOR, HeaderValue::from_str(line).unwrap());
        }
        proxies.client(peer.parse().unwrap(), &headers).to_string()
    }

    #[test]
    fn client_is_the_last_untrusted_hop() {
        assert_eq!(client("10.0.0.6", &["192.0.2.1"]), "10.0.0.6");
        assert_eq!(client("10.0.0.5", &[]), "10.0.0.5");
        assert_eq!(client("10.0.0.5", &["192.0.2.1, unknown"]), "10.0.0.5");
        assert_eq!(client("::ffff:10.0.0.5", &["192.0.2.1:80, fd00::7"]), "192.0.2.1");
        assert_eq!(client("fd00::7", &["[2001:db8::1]:80"]), "2001:db8::1");
    }

    #[test]
    fn host_names_and_invalid_or_overbroad_networks_are_rejected() {
        for text in [
            "",
            "proxy",
            "10.0.0.5:443",
            "10.0.0.5/24",
            "10.0.0.0/33",
            "10.0.0.0/",
            "::/0",
        ] {
            assert_eq!(Network::parse(text), None, "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn client_supplied_forwarded_for_entries_are_ignored(sent in "(10[.]0[.]0[.][56]|,|[ -~é]){0,8}") {
            let appended = format!("{sent}, 192.0.2.1");
            prop_assert_eq!(client("10.0.0.5", &[&appended]), "192.0.2.1");
            prop_assert_eq!(client("10.0.0.5", &[&sent, "192.0.2.1"]), "192.0.2.1");
        }

        #[test]
        fn network_match_compares_only_the_prefix_bits(address: u32, prefix in 1..=32_u32, bit in 0..32_u32) {
            let first = Ipv4Addr::from(address & (u32::MAX << (32 - prefix)));
            let network = Network::parse(&format!("{first}/{prefix}")).unwrap();
            let other = Ipv4Addr::from(address ^ (1 << (31 - bit)));
            prop_assert_eq!(network.contains(other.into()), bit >= prefix);
        }
    }
}
