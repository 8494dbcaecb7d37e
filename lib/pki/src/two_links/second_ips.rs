//! The second addresses of the peers that a process calls.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{PoisonError, RwLock};

/// The peers' second IP addresses, by their first addresses (`ip:port`). It stays empty on a machine with one link, which
/// may have no route to them.
#[derive(Debug, Default)]
pub struct SecondIps(RwLock<BTreeMap<String, IpAddr>>);

impl SecondIps {
    /// The file in a daemon's data folder that has those of the controllers, as a JSON object.
    pub const FILE: &'static str = "second-ips.json";

    /// Replaces all addresses. Open [`super::TwoLinks`] follow with their next call.
    pub fn replace(&self, ips: BTreeMap<String, IpAddr>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = ips;
    }

    /// All addresses.
    pub fn all(&self) -> BTreeMap<String, IpAddr> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The second address of the peer at `first`.
    pub fn addr_of(&self, first: &str) -> Option<SocketAddr> {
        let ip = *self.0.read().unwrap_or_else(PoisonError::into_inner).get(first)?;
        Some(SocketAddr::new(ip, first.parse::<SocketAddr>().ok()?.port()))
    }
}

/// Checks that `second` can be the second address of a machine whose first is `first`.
///
/// # Errors
/// What is expected instead.
pub fn check_second_ip(first: IpAddr, second: IpAddr) -> Result<(), &'static str> {
    let (first, second) = (first.to_canonical(), second.to_canonical());
    let is_special = match second {
        IpAddr::V4(ip) => ip.is_broadcast(),
        // It would need the name of an interface.
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    if second == first {
        return Err("expected an address on another link than the first address");
    }
    if is_special
        || second.is_unspecified()
        || second.is_multicast()
        || (second.is_loopback() && !first.is_loopback())
    {
        return Err("expected an address of this machine that the other machines can reach");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_address_is_another_reachable_one() {
        let check = |second: &str| check_second_ip([192, 0, 2, 1].into(), second.parse().unwrap());
        for good in ["198.51.100.1", "2001:db8::1"] {
            assert_eq!(check(good), Ok(()));
        }
        for bad in [
            "192.0.2.1",
            "::ffff:192.0.2.1",
            "0.0.0.0",
            "224.0.0.1",
            "127.0.0.2",
            "fe80::1",
        ] {
            assert!(check(bad).is_err(), "{bad}");
        }
    }
}
