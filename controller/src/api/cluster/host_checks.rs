//! Checks a host on request. The results are not stored.
//!
//! ```text
//!   the state ───────────── what the host has registered, compared with the other hosts
//!   the leader's memory ─── its witnesses and links, and whether failover works
//!   its agent ───────────── its own checks and its clock; it then listens for probes
//!   the next two hosts ──── probe its ports for migrations and tunnels
//! ```

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use drover_proto::boot::Firmware;
use drover_proto::v1::{
    CheckHostRequest, Host, HostCheck, HostChecks, HostSpec, HostState, InspectHostRequest, ProbeHostRequest,
    WitnessMode,
};
use drover_proto::{ApiError, Code};
use drover_state::{State, cpu_features_lacking, unscaled_tsc_rates};
use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::{Response, Status};

use crate::api::calls::on_leader::Call;
use crate::api::calls::shown::not_found;
use crate::api::guests::console::{VmLocation, agent, agent_answer};
use crate::consensus::log_time::wall_ms;
use crate::host_facts::{check_unreachable, name_of};
use crate::leader::availability;
use crate::machine_ip::machine_ip;

/// How long an agent may take for its checks or for a probe.
pub(super) const AGENT_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum duration of a host check.
pub(crate) const CHECK_TIME: Duration = AGENT_TIMEOUT.saturating_mul(2);
/// Number of hosts that probe one host. Two can distinguish a faulty prober from a faulty host.
const PROBERS: usize = 2;
/// Maximum offset from the leader's clock without a warning, in ms.
const CLOCK_OFFSET_MS_MAX: u64 = 1000;
/// Maximum number of checks accepted from one agent response.
const CHECKS_MAX: usize = 256;

pub(crate) async fn check(call: Call, request: CheckHostRequest) -> Result<HostChecks, ApiError> {
    call.linearize().await?;
    let name = request.name;
    let members = call.api.consensus.status().members;
    let found = call.api.consensus.read(|state| {
        let host = state.host(&name)?;
        let mut checks = registered(state, host);
        checks.extend(check_unreachable(host));
        checks.extend(availability::checks(state, &members, &call.api.memory, host));
        Some((host.clone(), checks, probers(state, &name)))
    });
    let missing = "no host of this name is registered";
    let (host, mut checks, probers) =
        found.ok_or_else(|| not_found(Code::HostNotFound, "name", &name, missing))?;
    let inspected = match host.state() {
        HostState::Up => inspect(&call, &host, &probers).await,
        _ => Err(ApiError::new(Code::HostDown, format!("{name} is down"))),
    };
    checks.extend(inspected.unwrap_or_else(|fault| {
        let remedy = "see `systemctl status drover-agent` there, and allow its port for the controllers";
        vec![HostCheck::failed("agent", fault.message, remedy)]
    }));
    Ok(HostChecks { host: name, checks })
}

/// The next reachable hosts after `name`, wrapping around, so that checking all hosts uses each as a prober.
fn probers(state: &State, name: &str) -> Vec<Host> {
    let up = || state.hosts().filter(|host| host.is_reachable());
    let (after, before) = (
        up().filter(|host| name_of(host) > name),
        up().filter(|host| name_of(host) < name),
    );
    after.chain(before).take(PROBERS).cloned().collect()
}

/// The checks that need only the state.
fn registered(state: &State, host: &Host) -> Vec<HostCheck> {
    let spec = spec_of(host);
    let vmm = match &spec.vmm {
        Some(build) => HostCheck::ok("vmm", format!("version {build}")),
        None => HostCheck::failed(
            "vmm",
            "the installed VMM does not report its version",
            "run `drover-vmm --version` there, and reinstall drover-agent",
        ),
    };
    let post_copy = match spec.post_copy.as_str() {
        "ok" => HostCheck::ok("post-copy", "works"),
        why => HostCheck::warning("post-copy", format!("no post-copy to this host: {why}"), ""),
    };
    let cpu = match cpu_features_lacking(state, host).join(" ").as_str() {
        "" => HostCheck::ok("cpu", "no other host has more CPU features"),
        names => HostCheck::warning(
            "cpu",
            format!("it lacks CPU features of other hosts, so no guest sees them: {names}"),
            "update its microcode, kernel and drover-agent; an older CPU can only be removed, by `ctl host remove`",
        ),
    };
    let largest = state.hosts().filter_map(|host| host.spec.as_ref());
    let largest = largest.map(|spec| spec.tunnel_mtu).max().unwrap_or(0);
    let mtu = match spec.tunnel_mtu {
        0 => None,
        own if own < largest => Some(HostCheck::warning(
            "mtu",
            format!("its tunnels carry packets of {own} bytes, those of other hosts {largest}"),
            format!(
                "raise the MTU of the interface with {} by {} bytes",
                spec.vxlan,
                largest - own
            ),
        )),
        own => Some(HostCheck::ok(
            "mtu",
            format!("its tunnels carry packets of {own} bytes"),
        )),
    };
    [vmm, sandbox(&spec.sandbox), post_copy, cpu, firmware(&spec)]
        .into_iter()
        .chain(tsc(state, host))
        .chain(mtu)
        .chain(super::networks::checks(state, &spec))
        .chain(backups(&spec, state.backup_stores().next().is_some()))
        .collect()
}

/// Checks the host's backup tools. `None` if the cluster has no backup store.
fn backups(spec: &HostSpec, has_store: bool) -> Option<HostCheck> {
    has_store.then(|| match spec.supports_backups {
        true if spec.lacks_restic => HostCheck::warning(
            "backups",
            "it cannot prune or verify backups, because its agent does not find restic",
            "install restic there",
        ),
        true => HostCheck::ok("backups", "it has drover-backup and restic"),
        false => HostCheck::warning(
            "backups",
            "it cannot take or restore backups, so the VMs that run here get none",
            "install drover-backup and the current drover-agent there",
        ),
    })
}

/// Checks the host's TSC rate. `None` if the host does not report it.
fn tsc(state: &State, host: &Host) -> Option<HostCheck> {
    let cpu = host
        .spec
        .as_ref()?
        .kvm_cpu
        .as_ref()
        .filter(|cpu| cpu.tsc_khz != 0)?;
    let scaling = if cpu.tsc_scaling { "with" } else { "without" };
    let own = format!("{} kHz, {scaling} TSC scaling", cpu.tsc_khz);
    Some(match unscaled_tsc_rates(state, host) {
        Some(rates) if rates.differ() && !cpu.tsc_scaling => HostCheck::warning(
            "tsc",
            format!(
                "{own}; such hosts have rates from {} to {} kHz, so new guests get no invariant TSC, and guests that have \
                 one cannot migrate between these rates",
                rates.min_khz, rates.max_khz
            ),
            "stop and start VMs that cannot migrate, and do not use the CPU profile host; or keep only one rate among the \
             hosts without TSC scaling",
        ),
        _ => HostCheck::ok("tsc", own),
    })
}

fn firmware(spec: &HostSpec) -> HostCheck {
    let missing = Firmware::ALL
        .into_iter()
        .filter(|firmware| !firmware.is_in(&spec.firmware));
    let (names, packages): (Vec<String>, Vec<&str>) = missing
        .map(|firmware| (firmware.to_string(), firmware.package()))
        .unzip();
    if names.is_empty() {
        return HostCheck::ok("firmware", "VMs can boot with BIOS and UEFI");
    }
    HostCheck::warning(
        "firmware",
        format!("VMs cannot boot with {} here", names.join(" or ")),
        format!(
            "install {} and the current drover-agent; add other folders to `firmware_dirs` in its configuration",
            packages.join(", ")
        ),
    )
}

fn spec_of(host: &Host) -> HostSpec {
    host.spec.clone().unwrap_or_default()
}

/// Checks the VMM sandbox. Missing layers that need a root agent or a very recent kernel cause no warning.
fn sandbox(status: &str) -> HostCheck {
    let lacks = |layer: &str| status.contains(&format!("{layer} ("));
    if status == "ok" {
        HostCheck::ok("sandbox", "complete")
    } else if !status.starts_with("without ") || lacks("Landlock") {
        let remedy = "Landlock needs Linux 5.13, and `landlock` in the kernel parameter lsm=";
        HostCheck::warning("sandbox", status, if lacks("Landlock") { remedy } else { "" })
    } else if lacks("control groups") {
        let message = "VMMs have no control groups, so their memory and threads are not limited";
        let remedy = "use systemd 254 or later (Debian 13), with Delegate=yes and DelegateSubgroup=agent in the agent's unit";
        HostCheck::warning("sandbox", message, remedy)
    } else {
        HostCheck::ok("sandbox", status)
    }
}

/// The checks that need the agents.
async fn inspect(call: &Call, host: &Host, probers: &[Host]) -> Result<Vec<HostCheck>, ApiError> {
    let location = VmLocation::of_host(host);
    let sent_ms = wall_ms();
    let mut answer = ask(
        &location,
        agent(call, &location)?.inspect_host(InspectHostRequest {}),
    )
    .await?;
    answer.checks.truncate(CHECKS_MAX);
    answer
        .checks
        .extend(clock_offset(answer.now_ms, sent_ms, wall_ms()));
    let spec = spec_of(host);
    let addr = (spec.migration_ip.parse::<IpAddr>().ok()).zip(u16::try_from(answer.probe_port).ok());
    if let Some(addr) = addr.filter(|(_, port)| *port != 0) {
        let probes = probers
            .iter()
            .map(|prober| probe(call, prober, &spec, addr.into()));
        answer.checks.extend(join_all(probes).await.into_iter().flatten());
    }
    Ok(answer.checks)
}

/// The addresses at which the host's machine may have to serve as a witness in the cluster's mode.
fn witness_addrs(call: &Call, host: &HostSpec) -> Vec<String> {
    let consensus = &call.api.consensus;
    match consensus.read(|state| state.witness_mode()) {
        WitnessMode::None => Vec::new(),
        WitnessMode::Controllers => {
            let mut controllers = consensus.voting_peers().into_iter();
            let local = controllers.find(|peer| machine_ip(&peer.addr) == machine_ip(&host.agent_addr));
            let report = local.and_then(|peer| consensus.link_report(&peer.addr));
            report.map(|report| report.witness_addrs).unwrap_or_default()
        }
        _ => host.witness_addrs.clone(),
    }
}

async fn probe(call: &Call, prober: &Host, host: &HostSpec, addr: SocketAddr) -> Vec<HostCheck> {
    let (location, from) = (VmLocation::of_host(prober), spec_of(prober));
    let request = ProbeHostRequest {
        host: host.name.clone(),
        addr: addr.to_string(),
        vxlan: host.vxlan.clone(),
        tunnel_mtu: host.tunnel_mtu.min(from.tunnel_mtu),
        witness_addrs: witness_addrs(call, host),
    };
    let answer = async { ask(&location, agent(call, &location)?.probe_host(request)).await };
    let why = match answer.await {
        Ok(answer) => return answer.checks.into_iter().take(CHECKS_MAX).collect(),
        Err(fault) => fault.message,
    };
    let message = format!("not checked from {}: {why}", from.name);
    vec![HostCheck::warning(
        "ports",
        message,
        format!("ctl host check {}", from.name),
    )]
}

/// Awaits a call to an agent.
pub(super) async fn ask<T>(
    location: &VmLocation,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, ApiError> {
    agent_answer(location, timeout(AGENT_TIMEOUT, call).await).map(Response::into_inner)
}

/// Warns about a clock offset. The host read its clock between the leader's times `sent_ms` and `received_ms`.
fn clock_offset(host_ms: u64, sent_ms: u64, received_ms: u64) -> Option<HostCheck> {
    let (offset_ms, side) = match host_ms < sent_ms {
        true => (sent_ms - host_ms, "behind"),
        false => (host_ms.saturating_sub(received_ms), "ahead of"),
    };
    (offset_ms > CLOCK_OFFSET_MS_MAX).then(|| {
        let message = format!("its clock is {offset_ms} ms {side} that of the leading controller");
        HostCheck::warning("clock", message, "timedatectl set-ntp true, on both machines")
    })
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::CheckResult;

    use super::*;

    #[test]
    fn slow_response_is_not_reported_as_clock_offset() {
        let offset = |host_ms| clock_offset(host_ms, 10_000, 15_000).map(|check| check.message);
        assert_eq!(
            [offset(9_000), offset(14_000), offset(16_000)],
            [None, None, None]
        );
        assert!(offset(7_000).unwrap().contains("3000 ms behind"));
        assert!(offset(17_000).unwrap().contains("2000 ms ahead"));
    }

    #[test]
    fn check_warns_of_missing_backup_support_only_if_a_store_exists() {
        let result = |supports_backups, has_store| {
            let spec = HostSpec {
                supports_backups,
                ..HostSpec::default()
            };
            backups(&spec, has_store).map(|check| check.result())
        };
        assert_eq!(
            [result(false, false), result(false, true), result(true, true)],
            [None, Some(CheckResult::Warning), Some(CheckResult::Ok)]
        );
    }

    #[test]
    fn backup_check_warns_if_restic_is_missing() {
        let spec = HostSpec {
            supports_backups: true,
            lacks_restic: true,
            ..HostSpec::default()
        };
        assert_eq!(backups(&spec, true).unwrap().result(), CheckResult::Warning);
    }

    #[test]
    fn sandbox_warns_only_if_weaker_than_the_packaged_default() {
        for (status, result) in [
            ("ok", CheckResult::Ok),
            (
                "without namespaces (no root), Landlock's scope (old)",
                CheckResult::Ok,
            ),
            (
                "without namespaces (no root), control groups (none)",
                CheckResult::Warning,
            ),
            ("without Landlock (off)", CheckResult::Warning),
            ("no sandbox: system calls (refused)", CheckResult::Warning),
        ] {
            assert_eq!(sandbox(status).result(), result, "{status}");
        }
    }
}
