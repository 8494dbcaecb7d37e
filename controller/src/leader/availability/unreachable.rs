//! The warnings about unreachable hosts, and the hosts that wait for a confirmation.

use std::collections::BTreeMap;
use std::time::Instant;

use drover_proto::v1::{AvailabilityWarning, Host, HostState, UndecidedHost};
use drover_state::{State, fails_over, occupies};

use super::{count, listed, name_of, warning};
use crate::host_facts::Cause;
use crate::leader::memory::LeaderMemory;

/// The hosts whose witnesses are missing, and those that are down with VMs that do not fail over by themselves.
pub(super) fn undecided(state: &State, memory: &LeaderMemory) -> Vec<UndecidedHost> {
    let now = Instant::now();
    let describe = |host: &Host| {
        let (name, lacks_witnesses) = (name_of(host), host.lacks_witnesses());
        let vms = state
            .vms_on(name)
            .filter(|vm| occupies(vm) && (lacks_witnesses || !fails_over(vm)))
            .count();
        (lacks_witnesses || vms > 0).then(|| UndecidedHost {
            name: name.to_owned(),
            vms: count(vms),
            rebooted: lacks_witnesses && memory.witnesses.is_rebooted(name, now),
        })
    };
    let lost = state
        .hosts()
        .filter(|host| host.lacks_witnesses() || host.state() == HostState::Down);
    lost.filter_map(describe).collect()
}

/// One warning for each cause, with its hosts, and one for the hosts that have rebooted.
pub(super) fn warnings(state: &State, undecided: &[UndecidedHost]) -> Vec<AvailabilityWarning> {
    let mut hosts: BTreeMap<Cause, Vec<&str>> = BTreeMap::new();
    for host in state.hosts() {
        if let Some(cause) = Cause::of(host) {
            hosts.entry(cause).or_default().push(name_of(host));
        }
    }
    let of_cause = |(cause, names): (Cause, Vec<&str>)| {
        let remedy = cause.remedy(if names.len() == 1 { names[0] } else { "HOST" });
        let message = format!("these hosts are {}: {}", cause.message(), listed(names));
        warning("host_unreachable", message, remedy)
    };
    let rebooted = undecided.iter().filter(|host| host.rebooted);
    let names = listed(rebooted.map(|host| host.name.as_str()));
    let of_rebooted = (!names.is_empty()).then(|| {
        warning(
            "host_rebooted",
            format!("these hosts have rebooted, but cannot join while their witnesses are missing: {names}"),
            "make sure that none is a copy of a machine that still runs, and run `ctl host confirm-off --rebooted`",
        )
    });
    hosts.into_iter().map(of_cause).chain(of_rebooted).collect()
}
