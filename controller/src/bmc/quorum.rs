//! The leader does not switch off a machine whose controller is needed for the quorum.
//!
//! A host can be lost while its machine's controller works, for example if only the agent has failed. Without a quorum, no
//! leader could switch the machine on again or restart any VM, and healthy guests could freeze.

use drover_proto::v1::{Host, Member};
use drover_proto::{ApiError, Code};

use crate::machine_ip::{host_ips, identifying_ip};

/// Checks that a quorum remains without the machine of host `name`.
///
/// # Errors
/// `controller_needed`: that machine has a working controller, and too few others would remain.
pub(super) fn check<'a>(
    members: &[Member],
    hosts: impl Iterator<Item = &'a Host>,
    name: &str,
) -> Result<(), ApiError> {
    let (own, others): (Vec<&Host>, Vec<&Host>) = hosts.partition(|host| turn(host).1 == name);
    let Some(own) = own.first() else { return Ok(()) };
    let working: Vec<&Member> = members
        .iter()
        .filter(|member| matches!(member.role.as_str(), "leader" | "follower"))
        .collect();
    let Some(needed) = working.iter().find(|member| runs_on(member, own)) else {
        return Ok(());
    };
    // Power cuts run side by side, so each one assumes that all earlier ones take place.
    let goes_off = |other: &&Host| {
        other.bmc.as_ref().is_some_and(|bmc| {
            bmc.ordered || bmc.switching_on || (bmc.switching_off_ms != 0 && turn(other) < turn(own))
        })
    };
    let off: Vec<&Host> = others.into_iter().filter(goes_off).chain([*own]).collect();
    let remaining = working
        .iter()
        .filter(|member| !off.iter().any(|host| runs_on(member, host)));
    let unreachable = members.iter().filter(|member| member.role == "unreachable");
    if remaining.count() * 2 > working.len() + unreachable.count() {
        return Ok(());
    }
    let message = format!(
        "the controller {} works on the same machine, and the cluster would have no quorum without it; leave the machine on, and repair its agent",
        needed.name
    );
    Err(ApiError::new(Code::ControllerNeeded, message))
}

/// Orders the scheduled power cuts: by their time, and then by the host's name.
fn turn(host: &Host) -> (u64, &str) {
    let since_ms = host.bmc.as_ref().map_or(0, |bmc| bmc.switching_off_ms);
    (since_ms, host.spec.as_ref().map_or("", |spec| &spec.name))
}

/// Whether the controller has one of the host's addresses.
fn runs_on(member: &Member, host: &Host) -> bool {
    let mut ips = host.spec.iter().flat_map(host_ips);
    identifying_ip(&member.addr).is_some_and(|ip| ips.any(|own| own == ip))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{Bmc, HostSpec};

    use super::*;

    const ALL_WORK: [&str; 3] = ["leader", "follower", "follower"];

    fn scheduled(since_ms: u64) -> Bmc {
        Bmc {
            switching_off_ms: since_ms,
            ..Bmc::default()
        }
    }

    /// For each of the hosts h1, h2 and so on, whether it may be switched off. The first ones have the controllers.
    fn verdicts(roles: &[&str], bmcs: &[Bmc]) -> Vec<bool> {
        let member = |(number, role): (u32, &&str)| Member {
            addr: format!("10.0.0.{number}:7001"),
            role: (*role).to_owned(),
            ..Member::default()
        };
        let host = |(number, bmc): (u32, &Bmc)| Host {
            spec: Some(HostSpec {
                name: format!("h{number}"),
                agent_addr: format!("10.0.0.{number}:7002"),
                ..HostSpec::default()
            }),
            bmc: Some(bmc.clone()),
            ..Host::default()
        };
        let members: Vec<Member> = (1..).zip(roles).map(member).collect();
        let hosts: Vec<Host> = (1..).zip(bmcs).map(host).collect();
        let is_allowed = |host| check(&members, hosts.iter(), turn(host).1).is_ok();
        hosts.iter().map(is_allowed).collect()
    }

    #[test]
    fn only_the_first_of_three_controllers_machines_is_switched_off() {
        assert_eq!(
            verdicts(&ALL_WORK, &[5, 5, 5, 5].map(scheduled)),
            [true, false, false, true]
        );
        assert_eq!(verdicts(&ALL_WORK, &[6, 5].map(scheduled)), [false, true]);
    }

    #[test]
    fn a_machine_that_is_being_switched_off_or_on_does_not_count() {
        let ordered = Bmc {
            ordered: true,
            ..scheduled(6)
        };
        let switching_on = Bmc {
            switching_on: true,
            ..Bmc::default()
        };
        for other in [ordered, switching_on] {
            assert!(!verdicts(&ALL_WORK, &[scheduled(5), other])[0]);
        }
        assert!(verdicts(&ALL_WORK, &[scheduled(5), Bmc::default()])[0]);
    }

    #[test]
    fn the_machine_of_a_lost_controller_is_switched_off_but_not_that_of_a_needed_one() {
        let roles = ["leader", "follower", "unreachable"];
        assert_eq!(verdicts(&roles, &[5, 5, 5].map(scheduled)), [false, false, true]);
        assert_eq!(verdicts(&["leader"], &[5, 5].map(scheduled)), [false, true]);
    }
}
