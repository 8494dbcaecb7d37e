//! Stores the controllers' addresses on the second network link, so that a restarted agent can reach the controllers
//! while the first link is down. Used only if the host has a second address.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use drover_pki::SecondIps;
use drover_proto::v1::HeartbeatResponse;

use crate::host::background::BackgroundFile;

/// Maximum number of learned second addresses.
const LEARNED_MAX: usize = 16;

pub(super) struct SecondLink {
    pub(super) ip: IpAddr,
    second_ips: Arc<SecondIps>,
    file: BackgroundFile,
}

impl SecondLink {
    /// Fills `second_ips` from the file in `folder`.
    pub(super) fn load(ip: IpAddr, folder: &Path, second_ips: Arc<SecondIps>) -> Self {
        let path = folder.join(SecondIps::FILE);
        // Without a usable file, the addresses are learned again over the first link.
        let stored = std::fs::read(&path).unwrap_or_default();
        second_ips.replace(serde_json::from_slice(&stored).unwrap_or_default());
        Self {
            ip,
            second_ips,
            file: BackgroundFile::new(path),
        }
    }

    pub(super) fn learn(&self, answer: &HeartbeatResponse) {
        let known = self.second_ips.all();
        let ips = updated(&known, answer);
        if ips == known {
            return;
        }
        tracing::info!(?ips, "the controllers' second addresses have changed");
        let content = serde_json::to_vec(&ips).map_err(io::Error::from);
        if let Err(error) = content.and_then(|content| self.file.replace(content)) {
            tracing::error!(%error, "cannot store the controllers' second addresses");
        }
        self.second_ips.replace(ips);
    }
}

/// Merges the answer into `known`. A member without an entry keeps its address: the leader may not know it yet.
fn updated(known: &BTreeMap<String, IpAddr>, answer: &HeartbeatResponse) -> BTreeMap<String, IpAddr> {
    let mut ips = BTreeMap::new();
    for addr in answer.controllers.iter().take(LEARNED_MAX) {
        let ip = match answer.second_ips.iter().find(|told| told.addr == *addr) {
            Some(told) => told.second_ip.parse().ok(),
            None => known.get(addr).copied(),
        };
        ips.extend(ip.map(|ip| (addr.clone(), ip)));
    }
    ips
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::ControllerSecondIp;

    use super::*;

    #[test]
    fn second_address_is_dropped_only_when_cleared_or_its_member_leaves() {
        let ip = IpAddr::from([192, 0, 2, 1]);
        let known = ["kept", "dropped", "left"].map(|addr| (addr.to_owned(), ip));
        let told = |addr: &str, second_ip: &str| ControllerSecondIp {
            addr: addr.to_owned(),
            second_ip: second_ip.to_owned(),
        };
        let answer = HeartbeatResponse {
            controllers: ["kept", "dropped", "new"].map(str::to_owned).into(),
            second_ips: vec![told("dropped", ""), told("new", "192.0.2.1")],
            ..HeartbeatResponse::default()
        };
        let ips = updated(&BTreeMap::from(known), &answer);
        assert_eq!(ips.into_keys().collect::<Vec<_>>(), ["kept", "new"]);
    }
}
