//! Problems of the cluster as a whole, and of its controllers, witnesses, certificates and notification targets.

use drover_proto::v1::{AvailabilityWarning, MaintenanceRun, ShutdownPhase};
use drover_state::State;
use drover_storage::DiskSpace;
use drover_views::lost_link_name;

use super::finding::{Finding, Origin, Sources, host_subject, listed, reference};
use super::kinds::{self, ProblemKind};
use super::successions::Starts;
use crate::consensus::log_time::SKEW_MS_MAX;
use crate::releases::too_old;

const CLUSTER: &str = "cluster";
/// Number of lines of a failed update that a problem quotes. `ctl maintenance status` has more.
const OUTPUT_LINES: usize = 5;
const DAY_S: u64 = 86_400;
/// Remaining days at which a certificate is a problem, and at which that is critical. Renewals begin earlier.
const CERTIFICATE_DAYS_MIN: u64 = 60;
const CERTIFICATE_DAYS_CRITICAL: u64 = 7;
/// A controller's disk is nearly full below both this percentage and this free space in MiB. The second pair is critical.
const DISK_FREE_MIN: (u64, u64) = (10, 4_096);
const DISK_FREE_CRITICAL: (u64, u64) = (3, 1_024);

/// The titles of the kinds that are named after an `AvailabilityWarning`. Lost links and unreachable hosts are listed singly.
const WARNINGS: &[(ProblemKind, &str)] = &[
    (kinds::FAILOVER_IMPOSSIBLE, "No VM can fail over"),
    (kinds::FAILOVER_AT_RISK, "One more failure would prevent failover"),
    (kinds::NO_WITNESSES, "The cluster has no witnesses"),
    (kinds::KEEPER_MISSING, "Some hosts have no working keeper"),
    (
        kinds::WITNESSES_UNREACHED,
        "Some hosts cannot reach their witnesses",
    ),
    (
        kinds::WITNESSES_INHERITED,
        "The witnesses have not moved to the controllers",
    ),
    (
        kinds::WITNESS_PROCESS_MISSING,
        "Some controllers have no witness process",
    ),
    (
        kinds::WITNESS_REMOVED,
        "A host that is named as a witness was removed",
    ),
    (kinds::HOST_REBOOTED, "Rebooted hosts wait for a confirmation"),
    (kinds::LEASE_TOO_SHORT, "The lease is too short without witnesses"),
];

pub(super) fn find(state: &State, sources: &Sources) -> Vec<Finding> {
    let mut found = of_cluster(state, sources);
    found.extend(of_controllers(state, sources));
    found.extend(of_witnesses(sources));
    found.extend(of_certificates(state, sources));
    found.extend(of_targets(state));
    found
}

/// The VMs that could not fail over. This examines every VM.
pub(super) fn scan(state: &State) -> Vec<Finding> {
    // A single host has nowhere to fail over to.
    if state.host_count() < 2 {
        return Vec::new();
    }
    let obstacles = [
        (
            &kinds::NO_FAILOVER_HOST,
            "Some highly available VMs cannot fail over",
            drover_state::vms_without_failover(state),
        ),
        (
            &kinds::NO_SPARE_CAPACITY,
            "Not all VMs could restart after the loss of a host",
            drover_state::admission::missing_capacity(state),
        ),
    ];
    let mut found = Vec::new();
    for (kind, title, why) in obstacles {
        if why.is_some() {
            let finding = Finding::new(kind, CLUSTER, title).reason(why.as_ref());
            found.push(finding.origin(Origin::FewerHosts));
        }
    }
    found
}

/// Tells a new leader when `no_failover_host` began, unless the record of the targets has that time.
pub(super) fn add_start_from_events(state: &State, scanned: &[Finding], starts: &mut Starts) {
    let kind = kinds::NO_FAILOVER_HOST.name;
    if scanned.iter().any(|finding| finding.kind.name == kind)
        && state.announced(kind, CLUSTER).is_none()
        && let Some(since_ms) = drover_state::without_failover_since(state)
    {
        starts.insert((kind, CLUSTER.to_owned()), (since_ms, false));
    }
}

/// A paused run, with the output that explains its first failure.
fn of_maintenance(run: &MaintenanceRun) -> Option<Finding> {
    let (remedy, why) = (run.remedy()?, run.reason.as_ref()?);
    let failed = run
        .failed_hosts()
        .find(|entry| why.message.starts_with(&format!("{}: ", entry.host)));
    let title = format!("Maintenance run {} is paused", run.number);
    let mut finding = Finding::new(&kinds::MAINTENANCE_PAUSED, CLUSTER, title).reason(run.reason.as_ref());
    let lines: Vec<&str> = failed
        .into_iter()
        .flat_map(|entry| entry.output.lines())
        .collect();
    if !lines.is_empty() {
        let last = lines[lines.len().saturating_sub(OUTPUT_LINES)..].join(" | ");
        finding.detail = finding.detail.and(format!("; last output: {last}"));
    }
    Some(finding.remedy(remedy))
}

fn of_cluster(state: &State, sources: &Sources) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(name) = &sources.isolated_controller {
        let detail = format!(
            "controller {name} is not in contact with a majority; without one nothing can be changed, and no VM fails over"
        );
        found.push(Finding::new(&kinds::NO_QUORUM, CLUSTER, "The cluster has no quorum").detail(detail));
    }
    if let Some(shutdown) = state.shutdown() {
        let title = match shutdown.phase() {
            ShutdownPhase::Stopped => "The cluster is shut down",
            _ => "The cluster is shutting down",
        };
        let finding = Finding::new(&kinds::CLUSTER_SHUTDOWN, CLUSTER, title).since(shutdown.started_ms);
        let detail = format!("requested by {}; no VM starts", shutdown.requested_by);
        found.push(finding.detail(detail).origin(Origin::Planned));
    }
    if let Some(recovery) = state.recovery().filter(|recovery| !recovery.hosts.is_empty()) {
        let title = "The cluster was restored from a backup and is waiting for hosts";
        let detail = format!(
            "no VM starts, migrates or stops until these hosts have reported their VMs: {}",
            listed(&recovery.hosts)
        );
        let finding = Finding::new(&kinds::RESTORE_WAITS, CLUSTER, title);
        found.push(finding.detail(detail).since(recovery.since_ms));
    }
    found.extend(state.unfinished_maintenance().and_then(of_maintenance));
    if state.awaits_confirmation() {
        let title = "The restore of the cluster needs a confirmation";
        let detail = "VMs that may run on a machine that has not reported cannot start or resume";
        found.push(Finding::new(&kinds::RESTORE_UNCONFIRMED, CLUSTER, title).detail(detail));
    }
    if let Some(level) = sources.withheld_level {
        let title = format!("The feature level is held at {}", state.feature_level());
        let detail = format!("the features of level {level} are unavailable");
        found.push(Finding::new(&kinds::FEATURE_LEVEL_HELD, CLUSTER, title).detail(detail));
    }
    if state.host_count() == 0 {
        found.push(Finding::new(
            &kinds::NO_HOSTS,
            CLUSTER,
            "The cluster has no hosts",
        ));
    }
    found
}

fn of_controllers(state: &State, sources: &Sources) -> Vec<Finding> {
    let mut found = Vec::new();
    for controller in &sources.controllers {
        let (name, subject) = (&controller.name, format!("controller/{}", controller.name));
        if let Some(machine) = &controller.silent_machine {
            let title = format!("Controller {name} is unreachable");
            let finding = Finding::new(&kinds::CONTROLLER_UNREACHABLE, &subject, title);
            let detail = format!("it does not answer at {}", controller.addr);
            found.push(finding.detail(detail).on_host(machine));
        }
        if controller.is_too_old {
            let title = format!("Controller {name} is too old");
            let detail = too_old("its program").message;
            found.push(Finding::new(&kinds::RELEASE_TOO_OLD, &subject, title).detail(detail));
        }
        found.extend((controller.disk_space).and_then(|space| of_disk(name, &subject, space)));
        let skew_ms = controller.clock_skew_ms;
        if skew_ms.unsigned_abs() > SKEW_MS_MAX {
            let title = format!("The clock of controller {name} is wrong");
            let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
            let detail = format!(
                "it is {} s {direction} the cluster's time",
                skew_ms.unsigned_abs() / 1_000
            );
            found.push(Finding::new(&kinds::CLOCK_SKEW, &subject, title).detail(detail));
        }
        if let Some(link) = lost_link_name(state.lost_link_of_controller(name)) {
            let title = format!("Controller {name} has lost its {link} link");
            found.push(Finding::new(&kinds::LINK_LOST, &subject, title));
        }
    }
    found
}

fn of_disk(controller: &str, subject: &str, space: DiskSpace) -> Option<Finding> {
    let is_below =
        |(percent, mib): (u64, u64)| space.free_bytes < (space.size_bytes / 100 * percent).min(mib << 20);
    is_below(DISK_FREE_MIN).then(|| {
        let title = format!("The disk of controller {controller} is nearly full");
        let detail = format!(
            "{} of {} MiB are free; the controller exits when it cannot write its log",
            space.free_bytes >> 20,
            space.size_bytes >> 20
        );
        let finding = Finding::new(&kinds::CONTROLLER_DISK_NEARLY_FULL, subject, title);
        finding.detail(detail).critical_if(is_below(DISK_FREE_CRITICAL))
    })
}

fn of_witnesses(sources: &Sources) -> Vec<Finding> {
    let controllers = sources.controllers.iter();
    let mut machines: Vec<String> = controllers.filter_map(|it| it.silent_machine.clone()).collect();
    let mut found = Vec::new();
    for (subject, machine) in &sources.silent_witnesses {
        let title = format!("The witness of {} does not answer", subject.replace('/', " "));
        found.push(Finding::new(&kinds::WITNESS_MISSING, subject, title).on_host(machine));
        machines.push(machine.clone());
    }
    let warnings = sources.availability.warnings.iter();
    found.extend(warnings.filter_map(|warning| of_warning(warning, &machines)));
    found
}

/// `silent_machines` have a controller or a witness that does not answer.
fn of_warning(warning: &AvailabilityWarning, silent_machines: &[String]) -> Option<Finding> {
    let (kind, title) = WARNINGS.iter().find(|(kind, _)| kind.name == warning.code)?;
    // The title is always shown before the detail, which need not repeat it.
    let repeated = format!("{}: ", title.to_lowercase());
    let detail = warning
        .message
        .strip_prefix(&repeated)
        .unwrap_or(&warning.message);
    let finding = Finding::new(kind, CLUSTER, *title).detail(detail);
    // An impossible failover has no cause, so that neither maintenance nor the silence of a host hides it.
    let origin = match [kinds::FAILOVER_AT_RISK, kinds::WITNESSES_UNREACHED].contains(kind) {
        true => Origin::Hosts(silent_machines.to_vec()),
        false => Origin::Own,
    };
    Some(finding.remedy(&warning.remedy).origin(origin))
}

fn of_certificates(state: &State, sources: &Sources) -> Vec<Finding> {
    let now_s = sources.now_ms / 1_000;
    let ends_soon = |until_s: u64| until_s > 0 && until_s < now_s + CERTIFICATE_DAYS_MIN * DAY_S;
    let describe = |subject: &str, owner: &str, until_s: u64| {
        let title = match until_s.checked_sub(now_s).map(|left_s| left_s / DAY_S) {
            None => format!("The certificate of {owner} has expired"),
            Some(0 | 1) => format!("The certificate of {owner} expires within two days"),
            Some(days) => format!("The certificate of {owner} expires in {days} days"),
        };
        let finding = Finding::new(&kinds::CERTIFICATE_ENDS, subject, title);
        finding.critical_if(until_s < now_s + CERTIFICATE_DAYS_CRITICAL * DAY_S)
    };
    let mut found = Vec::new();
    if ends_soon(sources.ca_until_s) {
        let finding = describe(CLUSTER, "the CA", sources.ca_until_s).detail("all others expire with it");
        found.push(finding.remedy("create its successor with `ctl ca renew`"));
    }
    let controllers = (sources.controllers.iter())
        .filter(|controller| ends_soon(controller.certificate_until_s))
        .map(|controller| {
            (
                format!("controller/{}", controller.name),
                controller.certificate_until_s,
            )
        });
    let hosts = (state.hosts().filter_map(|host| host.spec.as_ref()))
        .filter(|spec| ends_soon(spec.certificate_until_s))
        .map(|spec| (host_subject(&spec.name), spec.certificate_until_s));
    for (subject, until_s) in controllers.chain(hosts) {
        let mut finding = describe(&subject, &subject.replace('/', " "), until_s);
        if ends_soon(sources.ca_until_s) && until_s >= sources.ca_until_s {
            finding = finding.origin(Origin::Problem(reference(&kinds::CERTIFICATE_ENDS, CLUSTER)));
        }
        if state.authority().is_some() {
            finding = finding.remedy("the log of its daemon shows why it was not renewed");
        }
        found.push(finding);
    }
    found
}

fn of_targets(state: &State) -> impl Iterator<Item = Finding> {
    state.notify_targets().filter_map(move |stored| {
        let name = &stored.target.as_ref()?.name;
        let failure = state.notify_failure(name)?;
        let title = format!("Notification target {name} fails");
        let finding = Finding::new(&kinds::NOTIFY_TARGET_FAILING, &format!("notify/{name}"), title);
        Some(finding.detail(&failure.message).since(failure.since_ms))
    })
}
