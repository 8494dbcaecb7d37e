//! Records the controllers' IP addresses in the state, so that those addresses are never assigned to VMs, and whether
//! guests with a lease would depend on one controller's machine.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{ControllerSecondIp, NoteControllers};
use drover_state::State;
use drover_state::levels::{NETWORKS, OWN_HOST_RESTARTS, SECOND_LINKS};

use super::{Clock, Reconciler};
use crate::consensus::{Consensus, Peer};
use crate::leader::availability::has_vital_machine;

pub(super) struct Members {
    consensus: Consensus,
}

impl Members {
    pub(super) fn new(consensus: Consensus) -> Self {
        Self { consensus }
    }
}

impl Reconciler for Members {
    const NAME: &'static str = "members";
    const PERIOD: Duration = Duration::from_secs(5);

    fn plan(&mut self, state: &State, _now: Clock) -> Vec<Kind> {
        let (peers, voters) = (self.consensus.peers(), self.consensus.voting_peers());
        plan(&peers, &voters, &self.consensus.second_ips(), state)
    }
}

fn plan(peers: &[Peer], voters: &[Peer], second_ips: &[ControllerSecondIp], state: &State) -> Vec<Kind> {
    // Skip host names: they may resolve to another address later.
    let ip = |peer: &Peer| {
        peer.addr
            .parse::<SocketAddr>()
            .ok()
            .map(|addr| addr.ip().to_string())
    };
    let mut addresses: Vec<String> = peers.iter().filter_map(ip).collect();
    // Record second addresses only from this feature level on, because an older leader would remove them.
    if state.feature_level() >= SECOND_LINKS {
        let ips = second_ips
            .iter()
            .filter_map(|told| told.second_ip.parse::<IpAddr>().ok());
        addresses.extend(ips.map(|ip| ip.to_string()));
    }
    addresses.sort_unstable();
    addresses.dedup();
    let has_vital_machine = state.feature_level() >= OWN_HOST_RESTARTS && has_vital_machine(state, voters);
    let is_known = state.controllers() == addresses && state.has_vital_machine() == has_vital_machine;
    if state.feature_level() < NETWORKS || is_known {
        return Vec::new();
    }
    vec![Kind::NoteControllers(NoteControllers {
        addresses,
        has_vital_machine,
    })]
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::RaiseFeatureLevel;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, cluster_with_witnesses};

    #[test]
    fn controller_addresses_are_recorded_only_when_they_change() {
        let peer = |id, addr: &str| Peer {
            id,
            name: format!("c{id}"),
            addr: addr.to_owned(),
        };
        let mut state = cluster();
        let mut peers = vec![
            peer(1, "10.0.0.3:7001"),
            peer(2, "10.0.0.2:7001"),
            peer(3, "c3.lan:7001"),
        ];
        assert_eq!(
            plan(&peers, &peers, &[], &state),
            [],
            "older controllers know no such entry"
        );
        apply(
            &mut state,
            Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: NETWORKS }),
        );
        for expected in [["10.0.0.2", "10.0.0.3"], ["10.0.0.2", "10.0.0.9"]] {
            let commands = plan(&peers, &peers, &[], &state);
            assert_eq!(commands.len(), 1);
            apply(&mut state, commands[0].clone());
            assert_eq!(state.controllers(), expected);
            assert_eq!(plan(&peers, &peers, &[], &state), []);
            peers[0].addr = "10.0.0.9:7001".to_owned();
        }
    }

    #[test]
    fn a_machine_is_vital_if_both_majorities_depend_on_it() {
        let is_vital = |state: &mut State, machines: &[u8]| {
            let peer = |(id, machine): (u64, &u8)| Peer {
                id,
                name: format!("c{id}"),
                addr: format!("10.0.0.{machine}:{}", 7000 + id),
            };
            let peers: Vec<Peer> = (1..).zip(machines).map(peer).collect();
            for command in plan(&peers, &peers, &[], state) {
                apply(state, command);
            }
            assert_eq!(plan(&peers, &peers, &[], state), []);
            state.has_vital_machine()
        };
        let (mut plain, mut witnessed) = (cluster(), cluster_with_witnesses());
        assert!(
            !is_vital(&mut plain, &[1]),
            "older controllers know no such field"
        );
        for state in [&mut plain, &mut witnessed] {
            let level = OWN_HOST_RESTARTS;
            apply(state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        }
        for (machines, expected) in [
            (&[1][..], true),
            (&[1, 2], true),
            (&[1, 2, 3], false),
            (&[1, 1, 2], true),
            (&[1, 1, 2, 2, 3], false),
        ] {
            assert_eq!(is_vital(&mut plain, machines), expected, "{machines:?}");
            assert!(!is_vital(&mut witnessed, machines), "{machines:?}");
        }
    }

    #[test]
    fn second_addresses_are_recorded() {
        let (mut state, level) = (cluster(), SECOND_LINKS);
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let second_ips = ["10.1.0.2", ""].map(|ip| ControllerSecondIp {
            second_ip: ip.to_owned(),
            ..ControllerSecondIp::default()
        });
        let command = plan(&[], &[], &second_ips, &state).remove(0);
        apply(&mut state, command);
        assert_eq!(state.controllers(), ["10.1.0.2"]);
        assert_eq!(plan(&[], &[], &second_ips, &state), []);
    }
}
