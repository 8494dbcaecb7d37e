//! Warnings about a cluster that lacks the witnesses that its mode asks for.

use drover_proto::v1::{AvailabilityWarning, Member, WitnessMode, WitnessRef};
use drover_state::State;

use super::machines::{MACHINES_MIN, Machines};
use super::{listed, warning};

pub(crate) const NO_WITNESSES: &str = "no_witnesses";

const OPEN_HOSTS: &str = "allow TCP 7102 (`witness_port`) from all hosts and controllers to the hosts";
const OPEN_CONTROLLERS: &str =
    "allow TCP 7103 (`witness_port`) from all hosts and controllers to the controllers";

/// The firewall rule for the witnesses in use, or for those of the mode if there are none.
pub(super) fn port_remedy(state: &State) -> &'static str {
    let are_controllers = match state.witnesses() {
        [] => state.witness_mode() == WitnessMode::Controllers,
        witnesses => witnesses.iter().all(|witness| witness.is_controller),
    };
    if are_controllers {
        OPEN_CONTROLLERS
    } else {
        OPEN_HOSTS
    }
}

/// The warning for a cluster that should and could have witnesses, but has none because of `obstacle`.
pub(super) fn no_witnesses(
    state: &State,
    machines: &Machines<'_>,
    obstacle: &str,
) -> Option<AvailabilityWarning> {
    let are_expected = match state.witness_mode() {
        WitnessMode::None => false,
        WitnessMode::Named => true,
        // By default, a controller on the loopback address has no witness process.
        WitnessMode::Controllers => machines.count > 0,
        WitnessMode::Hosts | WitnessMode::Inherited | WitnessMode::Unspecified => {
            machines.count >= MACHINES_MIN
        }
    };
    (are_expected && state.witnesses().is_empty() && !obstacle.is_empty()).then(|| {
        let message = format!("highly available guests freeze if the controllers fail: {obstacle}");
        warning(
            NO_WITNESSES,
            message,
            format!("finish any upgrade, and {}", port_remedy(state)),
        )
    })
}

/// The warning that is specific to the cluster's witness mode.
pub(super) fn warning_of_mode(state: &State, members: &[Member]) -> Option<AvailabilityWarning> {
    match state.witness_mode() {
        WitnessMode::Controllers => missing_processes(state, members),
        WitnessMode::Named => removed_hosts(state),
        WitnessMode::Inherited => Some(warning(
            "witnesses_inherited",
            "the witnesses are still chosen among the hosts, as before the upgrade, so the loss of a few hosts can prevent a failover".to_owned(),
            format!(
                "to move them to the controllers, run controllers on {MACHINES_MIN} machines and {OPEN_CONTROLLERS}; to keep them, run `ctl cluster set --witnesses hosts`"
            ),
        )),
        WitnessMode::Hosts | WitnessMode::None | WitnessMode::Unspecified => None,
    }
}

fn missing_processes(state: &State, members: &[Member]) -> Option<AvailabilityWarning> {
    let is_in_controller =
        |witness: &&WitnessRef| members.iter().any(|member| witness.addrs.contains(&member.addr));
    let found = state.witnesses().iter().filter(is_in_controller);
    let names = listed(found.map(|witness| witness.name.as_str()));
    (!names.is_empty()).then(|| {
        warning(
            "witness_process_missing",
            format!("these controllers have no witness process, so their witnesses stop when they stop: {names}"),
            "check `witness_port` and the systemd unit there; `journalctl -u drover-controller` has the reason",
        )
    })
}

fn removed_hosts(state: &State) -> Option<AvailabilityWarning> {
    let named = state.witness_choice().hosts;
    let names = listed(
        named
            .iter()
            .map(String::as_str)
            .filter(|name| state.host(name).is_none()),
    );
    (!names.is_empty()).then(|| {
        warning(
            "witness_removed",
            format!("these hosts are named as witnesses, but have been removed: {names}"),
            "name other hosts with `ctl cluster set --witness-hosts`, or run `ctl cluster set --witnesses controllers`",
        )
    })
}
