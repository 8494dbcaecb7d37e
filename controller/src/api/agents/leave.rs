//! Hosts that are shutting down: first their drain, then the release of the controller on their machine.
//!
//! Drains need a quorum, as do leases without witnesses, so a controller's machine cannot always shut down once it is
//! drained. Responses depend only on the state and on which members are reachable, so they survive a leader change.

use std::net::IpAddr;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    Drain, DrainHostRequest, DrainPhase, Host, Member, OnStuck, ReleaseControllerRequest,
    ReleaseControllerResponse, ShutdownPhase, StopLeasedVms,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::{ALL_CONFLICTS, DEPARTURES};
use drover_state::{State, is_own_drain};

use crate::api::calls::on_leader::Call;
use crate::machine_ip::machine_ip;

/// Handles a host's request to drain itself. The host repeats the call to poll the progress.
pub(super) async fn leave_host(call: Call, mut request: DrainHostRequest) -> Result<Host, ApiError> {
    call.caller.check_speaks_for(&request.name)?;
    call.linearize().await?;
    let asked_before = call.api.consensus.read(|state| {
        let host = state.host(&request.name)?;
        if let Some(shutdown) = state.shutdown() {
            return Some(during_cluster_shutdown(shutdown.phase(), host));
        }
        let (spec, drain) = (host.spec.as_ref()?, host.drain.as_ref()?);
        let is_done = match drain.phase() {
            // The host takes over a drain that a user started.
            DrainPhase::Moving
                if state.feature_level() >= ALL_CONFLICTS
                    && drain.requested_by != call.caller.audit_name() =>
            {
                false
            }
            // The drain continues unchanged if it meets the policy and the deadline of this request.
            DrainPhase::Moving => {
                let now_ms = call.api.consensus.now_ms(state);
                let ends_in_time = drain.deadline_ms <= now_ms.saturating_add(request.within_ms);
                drain.on_stuck() == request.on_stuck() && (request.within_ms == 0 || ends_in_time)
            }
            DrainPhase::Empty => drain.boot_id == spec.boot_id,
            // After a short outage the host may request the drain again.
            DrainPhase::Failed => {
                let was_lost = drain
                    .reason
                    .as_ref()
                    .is_some_and(|why| why.code == Code::HostDown.as_str());
                drain.requested_by == call.caller.audit_name() && drain.boot_id == spec.boot_id && !was_lost
            }
            _ => false,
        };
        is_done.then(|| host.clone())
    });
    if let Some(host) = asked_before {
        return Ok(host);
    }
    // Only a user may skip the maintenance gate.
    request.ignore_ceph = false;
    let request_id = std::mem::take(&mut request.request_id);
    call.change(&request_id, Kind::DrainHost(request)).await
}

/// Returns the host with a synthetic drain, which ends when all guests of the cluster have stopped.
fn during_cluster_shutdown(phase: ShutdownPhase, host: &Host) -> Host {
    let mut drain = Drain::default();
    drain.set_phase(match phase {
        ShutdownPhase::Stopped => DrainPhase::Empty,
        _ => DrainPhase::Moving,
    });
    Host {
        drain: Some(drain),
        ..host.clone()
    }
}

/// Tells a drained host whether its machine may shut down.
pub(super) async fn release_controller(
    call: Call,
    ReleaseControllerRequest { host, stop_guests }: ReleaseControllerRequest,
) -> Result<ReleaseControllerResponse, ApiError> {
    call.caller.check_speaks_for(&host)?;
    call.linearize().await?;
    let consensus = &call.api.consensus;
    if consensus.read(|state| serves_leaving_hosts(state, &host)) {
        return Ok(ReleaseControllerResponse {
            needed_for: "other hosts are still moving or stopping VMs that need its Ceph daemons".to_owned(),
            ..ReleaseControllerResponse::default()
        });
    }
    let members = consensus.status().members;
    // Use the connection's source address: only a controller's machine may request a shutdown of other hosts' guests.
    let is_controllers = |ip: &IpAddr| members.iter().any(|member| machine_ip(&member.addr) == Some(*ip));
    let Some(machine) = call.caller.from.filter(is_controllers) else {
        return Ok(ReleaseControllerResponse::default());
    };
    let (answer, can_stop) = consensus.read(|state| {
        let has_leases = state.vms_needing_quorum().next().is_some();
        let can_stop =
            state.feature_level() >= DEPARTURES && state.vms_needing_quorum().any(|vm| vm.desired_running);
        (
            need(&members, machine, &other_drains(state, &host), has_leases),
            can_stop,
        )
    });
    if stop_guests && answer.ends_quorum && can_stop {
        call.propose("", Kind::StopLeasedVms(StopLeasedVms { host }))
            .await?;
    }
    Ok(answer)
}

/// Whether the host's drain is still migrating its VMs or shutting them down.
fn is_leaving(state: &State, name: &str) -> bool {
    let host = state.host(name).filter(|host| host.is_reachable());
    let Some((spec, drain)) = host.and_then(|host| host.spec.as_ref().zip(host.drain.as_ref())) else {
        return false;
    };
    // A host that waits for the permit must not delay the reboot of its holder.
    let awaits_ceph = state.is_gated_by_ceph(name) && state.drain_awaits_only_ceph(name);
    drain.phase() == DrainPhase::Moving
        && drain.on_stuck() == OnStuck::Stop
        && drain.boot_id == spec.boot_id
        && !awaits_ceph
}

/// Whether the guests of another leaving host need a Ceph that has not agreed to do without this host.
fn serves_leaving_hosts(state: &State, name: &str) -> bool {
    let drain = state.host(name).and_then(|host| host.drain.as_ref());
    let gating = state.ceph().clusters.iter().filter(|cluster| cluster.gates(name));
    let mut users = gating.flat_map(|cluster| state.hosts_using_pools(&cluster.pools));
    drain.is_none_or(|drain| !drain.ceph_cleared)
        && users.any(|other| other != name && is_leaving(state, &other))
}

/// The progress of another host's drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The host's VMs are being migrated or shut down.
    Leaving,
    /// The host drained itself before the caller did, so it shuts down first.
    Released,
    /// A user drained the host before the caller's drain, so it can shut down at any time.
    Maintenance,
}

/// The address and drain stage of each other host that is up and may soon be powered off.
fn other_drains(state: &State, name: &str) -> Vec<(IpAddr, Stage)> {
    let own = state.host(name).and_then(|host| host.drain.as_ref());
    let turn = (own.map_or(u64::MAX, |drain| drain.changed_ms), name);
    let stage_of = |host: &Host| {
        let (spec, drain) = (host.spec.as_ref()?, host.drain.as_ref()?);
        if spec.name == name || !host.is_reachable() || drain.boot_id != spec.boot_id {
            return None;
        }
        let is_earlier = (drain.changed_ms, spec.name.as_str()) < turn;
        let by_itself = is_own_drain(&spec.name, drain);
        let stage = match drain.phase() {
            DrainPhase::Moving if is_leaving(state, &spec.name) => Stage::Leaving,
            DrainPhase::Empty | DrainPhase::Failed if is_earlier && by_itself => Stage::Released,
            DrainPhase::Empty if is_earlier => Stage::Maintenance,
            _ => return None,
        };
        Some((machine_ip(&spec.agent_addr)?, stage))
    };
    state.hosts_with_drains().filter_map(stage_of).collect()
}

/// Whether the cluster needs the controller at `machine`. `has_leases`: some guest would freeze without a quorum.
fn need(
    members: &[Member],
    machine: IpAddr,
    others: &[(IpAddr, Stage)],
    has_leases: bool,
) -> ReleaseControllerResponse {
    let answers = |member: &&Member| matches!(member.role.as_str(), "leader" | "follower");
    let absent = members
        .iter()
        .filter(|member| member.role == "unreachable")
        .count();
    let present: Vec<IpAddr> = members
        .iter()
        .filter(answers)
        .filter_map(|member| machine_ip(&member.addr))
        .collect();
    if !present.contains(&machine) {
        return ReleaseControllerResponse::default();
    }
    let has_quorum_without = |stages: &[Stage]| {
        let stays =
            |ip: &&IpAddr| **ip != machine && !stages.iter().any(|stage| others.contains(&(**ip, *stage)));
        present.iter().filter(stays).count() * 2 > present.len() + absent
    };
    let is_spare = has_quorum_without(&[Stage::Released]);
    let (needed_for, ends_quorum, brief) = if others.iter().any(|(_, stage)| *stage == Stage::Leaving) {
        (
            "other hosts are still moving or stopping their VMs",
            false,
            is_spare,
        )
    } else if !has_leases || has_quorum_without(&[Stage::Released, Stage::Maintenance]) {
        ("", false, false)
    } else if has_quorum_without(&[]) {
        (
            "another controller's machine is drained, and highly available guests need a quorum",
            false,
            is_spare,
        )
    } else {
        // If no controller is unreachable, none can return to replace this controller in the quorum.
        (
            "without it there is no quorum, and highly available guests that are left without witnesses freeze",
            true,
            absent == 0,
        )
    };
    ReleaseControllerResponse {
        needed_for: needed_for.to_owned(),
        ends_quorum,
        brief,
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{self, CephGateStep};

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster_with_ceph_pool, vm_spec};

    const ALL: [&str; 3] = ["leader", "follower", "follower"];
    const ONE_ABSENT: [&str; 3] = ["leader", "follower", "unreachable"];

    /// Returns `(ends_quorum, brief)` if the first member is needed. `second` is the second machine's drain stage.
    fn held(roles: &[&str], second: Option<Stage>, has_leases: bool) -> Option<(bool, bool)> {
        let member = |(role, number): (&&str, u8)| Member {
            role: (*role).to_owned(),
            addr: format!("192.0.2.{number}:7001"),
            ..Member::default()
        };
        let members: Vec<Member> = roles.iter().zip(1..).map(member).collect();
        let other = second.map(|stage| (IpAddr::from([192, 0, 2, 2]), stage));
        let answer = need(&members, [192, 0, 2, 1].into(), other.as_slice(), has_leases);
        (!answer.needed_for.is_empty()).then_some((answer.ends_quorum, answer.brief))
    }

    /// A cluster with Ceph daemons on host1 and host2. host2 runs a VM, whose disk is on that Ceph if `has_disk`.
    fn with_ceph(has_disk: bool) -> State {
        let mut state = cluster_with_ceph_pool("host2");
        let monitor = |host: &str| v1::CephDaemon {
            kind: v1::CephDaemonKind::Monitor.into(),
            phase: v1::CephPhase::Ready.into(),
            id: host.into(),
            host: host.into(),
            ..Default::default()
        };
        let note = v1::NoteCeph {
            fsid: "aaaaaaaa-0000-4000-8000-000000000000".into(),
            pools: vec!["ceph1".into()],
            changed: vec![monitor("host1"), monitor("host2")],
            ..Default::default()
        };
        let volume = Some(v1::Volume {
            name: "data".into(),
            pool: "ceph1".into(),
            size_bytes: 1 << 20,
            ..Default::default()
        });
        let mut vm = vm_spec("web", 100);
        vm.disks.extend(has_disk.then(|| v1::VmDisk {
            volume: "data".into(),
            ..Default::default()
        }));
        for kind in [
            Kind::NoteCeph(note),
            Kind::CreateVolume(v1::CreateVolume { volume }),
            Kind::CreateVm(v1::CreateVm {
                spec: Some(vm),
                start: true,
            }),
            Kind::PlaceVm(v1::PlaceVm {
                vm: "web".into(),
                host: "host2".into(),
                expected_epoch: 0,
            }),
        ] {
            apply(&mut state, kind);
        }
        state
    }

    fn drain(state: &mut State, host: &str, on_stuck: OnStuck) {
        let request = DrainHostRequest {
            name: host.into(),
            on_stuck: on_stuck.into(),
            ..Default::default()
        };
        apply(state, Kind::DrainHost(request));
    }

    #[test]
    fn a_storage_host_stays_only_for_other_leaving_hosts_that_use_its_ceph() {
        for (has_disk, on_stuck, stays) in [
            (true, OnStuck::Stop, true),
            (true, OnStuck::Fail, false),
            (false, OnStuck::Stop, false),
        ] {
            let mut state = with_ceph(has_disk);
            assert!(!serves_leaving_hosts(&state, "host1"));
            drain(&mut state, "host2", on_stuck);
            let serving = ["host1", "host2", "host3"].map(|host| serves_leaving_hosts(&state, host));
            assert_eq!(serving, [stays, false, false]);
        }
    }

    #[test]
    fn a_storage_host_may_go_first_once_it_is_cleared() {
        let mut state = with_ceph(true);
        drain(&mut state, "host1", OnStuck::Stop);
        drain(&mut state, "host2", OnStuck::Stop);
        for (step, stays) in [
            (CephGateStep::Take, true),
            (CephGateStep::Clear, false),
            (CephGateStep::Wait, true),
        ] {
            let advance = v1::AdvanceCephGate {
                revision: state.ceph().revision,
                host: "host1".into(),
                drain_started_ms: state.host("host1").unwrap().drain.as_ref().unwrap().started_ms,
                decision: Some(v1::CephGateDecision {
                    step: step.into(),
                    ..Default::default()
                }),
            };
            apply(&mut state, Kind::AdvanceCephGate(advance));
            assert_eq!(serves_leaving_hosts(&state, "host1"), stays, "{step:?}");
        }
    }

    #[test]
    fn a_host_that_waits_only_for_ceph_delays_no_controller() {
        for (host, delays) in [("host1", false), ("host2", true), ("host3", true)] {
            let mut state = with_ceph(true);
            drain(&mut state, host, OnStuck::Stop);
            let others = other_drains(&state, "host4");
            assert_eq!(
                others.iter().any(|(_, stage)| *stage == Stage::Leaving),
                delays,
                "{host}"
            );
        }
    }

    #[test]
    fn controller_may_shut_down_if_no_guest_depends_on_it() {
        assert_eq!(held(&ALL, None, true), None);
        assert_eq!(held(&ONE_ABSENT, None, false), None);
        assert_eq!(
            held(&["unreachable", "leader", "follower"], Some(Stage::Leaving), true),
            None
        );
    }

    #[test]
    fn controller_shutdown_waits_while_another_host_drains() {
        assert_eq!(
            held(&ONE_ABSENT, Some(Stage::Leaving), false),
            Some((false, false))
        );
        assert_eq!(held(&ALL, Some(Stage::Leaving), false), Some((false, true)));
    }

    #[test]
    fn controller_shutdown_waits_for_a_host_that_drained_earlier() {
        assert_eq!(held(&ALL, Some(Stage::Released), true), Some((false, false)));
        assert_eq!(held(&ALL, Some(Stage::Maintenance), true), Some((false, true)));
    }

    #[test]
    fn controller_shutdown_waits_if_it_would_break_the_quorum() {
        assert_eq!(held(&ONE_ABSENT, None, true), Some((true, false)));
        assert_eq!(held(&["leader", "joining"], None, true), Some((true, true)));
    }
}
