//! Problems of hosts, their BMCs and their failure domains.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::{Bmc, DrainPhase, Host, HostSpec};
use drover_state::{State, check_bmc_identity, firewall_problem};
use drover_views::lost_link_name;

use super::causes::{Causes, Loss};
use super::finding::{Finding, Origin, Sources, host_subject, listed, reference};
use super::kinds::{self, ProblemKind};
use crate::host_facts::{DOMAIN_KEYS, check_unreachable, name_of};
use crate::releases::{check_agent, check_vmm};
use crate::status::hosts::{
    DRAIN_FAILED, QUARANTINE_CAUSE, QUARANTINED, of_data_folder, of_outage, of_planned_absence,
};

/// Use of a connection table above which it is nearly full, in percent. A full one drops new connections.
const CONNECTIONS_PERCENT_MAX: u64 = 80;

/// `uses_firewall`: whether a firewall policy filters any VM. `hidden` gets the subjects of lost domains that are not listed.
pub(super) fn find(
    state: &State,
    causes: &Causes<'_>,
    uses_firewall: bool,
    hidden: &mut BTreeSet<String>,
) -> Vec<Finding> {
    let (mut found, domains) = lost_domains(state, causes, hidden);
    for (name, loss) in &causes.losses {
        let origin = match (loss.planned_ms, domains.get(name)) {
            (Some(_), _) => Origin::Planned,
            (None, Some(domain)) => Origin::Problem(domain.clone()),
            (None, None) => Origin::Own,
        };
        found.push(of_loss(state, loss).origin(origin));
    }
    for host in state.hosts() {
        add_own(host, &mut found);
        if let Some(bmc) = &host.bmc {
            add_bmc(host, bmc, &mut found);
        }
        let firewall = firewall_problem(host).filter(|_| uses_firewall);
        let lacking = host.spec.iter().flat_map(lacking_features);
        for (feature, why) in lacking.chain(firewall.map(|why| ("firewall", why))) {
            let finding = of_host(&kinds::HOST_FEATURE, host, "lacks a feature");
            found.push(finding.detail(format!("{feature}: {why}")));
        }
    }
    found
}

pub(super) fn full_connection_tables(sources: &Sources) -> Vec<Finding> {
    let mut found = Vec::new();
    for (host, table) in &sources.connection_tables {
        let (entries, size) = (u64::from(table.entries), u64::from(table.entries_max));
        if size > 0 && entries * 100 > size * CONNECTIONS_PERCENT_MAX {
            let title = format!("The connection table of host {host} is nearly full");
            let detail = format!(
                "over {CONNECTIONS_PERCENT_MAX} % of its {size} entries are used; a full table drops new connections"
            );
            let finding = Finding::new(&kinds::CONNECTION_TABLE_NEARLY_FULL, &host_subject(host), title);
            found.push(finding.detail(detail).on_host(host));
        }
    }
    found
}

/// A problem with the title "Host NAME `predicate`".
fn of_host(kind: &'static ProblemKind, host: &Host, predicate: &str) -> Finding {
    let name = name_of(host);
    Finding::new(kind, &host_subject(name), format!("Host {name} {predicate}")).on_host(name)
}

fn of_loss(state: &State, loss: &Loss<'_>) -> Finding {
    let host = loss.host;
    let predicate = match loss.planned_ms {
        Some(_) if host.unreachable.is_none() => of_planned_absence(state).predicate.to_owned(),
        _ => format!("is {}", host.absence()),
    };
    let finding = of_host(loss.kind(), host, &predicate).since(host.changed_ms);
    if let Some(check) = check_unreachable(host) {
        return finding.detail(check.message).remedy(check.remedy);
    }
    match state.usage(name_of(host)).vms {
        0 => finding,
        vms => finding.detail(format!("VMs still placed there: {vms}")),
    }
}

/// The failure domains that have lost all their hosts, at least two of them unplanned, and the domain of each such host. A lost
/// zone stands for its rooms and racks.
fn lost_domains<'a>(
    state: &'a State,
    causes: &Causes<'a>,
    hidden: &mut BTreeSet<String>,
) -> (Vec<Finding>, BTreeMap<&'a str, String>) {
    let (mut found, mut domains) = (Vec::new(), BTreeMap::new());
    if causes.losses.len() < 2 {
        return (found, domains);
    }
    for key in DOMAIN_KEYS {
        let mut members: BTreeMap<&str, Vec<&'a Host>> = BTreeMap::new();
        for host in state.hosts() {
            let labels = host.labels.iter().filter_map(|label| label.split_once('='));
            for (_, value) in labels.filter(|(own, _)| *own == key) {
                members.entry(value).or_default().push(host);
            }
        }
        for (value, mut hosts) in members {
            if hosts.iter().any(|host| host.is_reachable()) {
                continue;
            }
            hosts.retain(|host| {
                let is_unplanned = |loss: &Loss<'a>| loss.planned_ms.is_none();
                causes.losses.get(name_of(host)).is_some_and(is_unplanned)
                    && !domains.contains_key(name_of(host))
            });
            let subject = format!("{key}/{value}");
            if hosts.len() < 2 {
                hidden.insert(subject);
                continue;
            }
            let title = format!("All hosts of {key} {value} are lost");
            let names: Vec<String> = hosts.iter().map(|host| name_of(host).to_owned()).collect();
            let since_ms = hosts.iter().map(|host| host.changed_ms).min().unwrap_or(0);
            found.push(
                Finding::new(&kinds::DOMAIN_LOST, &subject, title)
                    .detail(listed(&names))
                    .since(since_ms),
            );
            for host in hosts {
                domains.insert(name_of(host), reference(&kinds::DOMAIN_LOST, &subject));
            }
        }
    }
    (found, domains)
}

fn add_own(host: &Host, found: &mut Vec<Finding>) {
    if let Some(why) = &host.problem {
        let trouble = of_data_folder(why);
        let finding = of_host(&kinds::HOST_DATA_FOLDER, host, trouble.predicate);
        found.push(finding.reason(Some(why)).critical_if(trouble.is_critical()));
    }
    if let Some(why) = &host.outage {
        found.push(of_host(&kinds::HOST_OUTAGE, host, of_outage(why).predicate).reason(Some(why)));
    }
    if let Some(link) = lost_link_name(host.lost_link()).filter(|_| host.is_reachable()) {
        found.push(of_host(
            &kinds::LINK_LOST,
            host,
            &format!("has lost its {link} link"),
        ));
    }
    // A host that is away may have been upgraded since it registered.
    if let Some(Err(fault)) = host
        .spec
        .as_ref()
        .filter(|_| host.is_reachable())
        .map(|spec| check_agent(spec).and_then(|()| check_vmm(spec)))
    {
        found.push(of_host(&kinds::RELEASE_TOO_OLD, host, "has too old a program").detail(fault.message));
    }
    if host.quarantined_ms != 0 {
        let finding =
            of_host(&kinds::HOST_QUARANTINED, host, QUARANTINED.predicate).since(host.quarantined_ms);
        found.push(finding.detail(format!("it {QUARANTINE_CAUSE}")));
    }
    if let Some(drain) = (host.drain.as_ref()).filter(|drain| drain.phase() == DrainPhase::Failed) {
        let finding = of_host(&kinds::DRAIN_FAILED, host, DRAIN_FAILED.predicate);
        found.push(finding.reason(drain.reason.as_ref()).since(drain.changed_ms));
    }
}

fn add_bmc(host: &Host, bmc: &Bmc, found: &mut Vec<Finding>) {
    if let Err(fault) = check_bmc_identity(bmc) {
        found.push(of_host(&kinds::BMC_MISMATCH, host, "may have the wrong BMC").detail(&fault));
    }
    if let Some(why) = &bmc.check_problem {
        found.push(of_host(&kinds::BMC_UNUSABLE, host, "has an unusable BMC").reason(Some(why)));
    }
    if let Some(why) = bmc.problem.as_ref().filter(|_| !host.is_reachable()) {
        found.push(of_host(&kinds::POWER_OFF_FAILED, host, "could not be powered off").reason(Some(why)));
    }
}

/// The features that need action, each with the reason.
fn lacking_features(spec: &HostSpec) -> impl Iterator<Item = (&'static str, &str)> {
    let statuses = [
        ("networks", spec.networking.as_str()),
        ("NBD exports", spec.exports.as_str()),
        ("sandbox", sandbox_problem(&spec.sandbox)),
    ];
    let needs_action =
        |status: &str| !(status.is_empty() || status == "ok" || status.starts_with("switched off "));
    statuses
        .into_iter()
        .filter(move |(_, status)| needs_action(status))
}

/// The part of a sandbox's status that needs action. As in `ctl host check`, the layers that need a root agent or the newest
/// kernels are ignored.
fn sandbox_problem(status: &str) -> &str {
    if !status.starts_with("without ") {
        status
    } else if status.contains("Landlock (") {
        "VMMs run without Landlock, which needs Linux 5.13, and landlock in the kernel parameter lsm="
    } else if status.contains("control groups (") {
        "VMMs have no control groups, so their memory and threads are not limited"
    } else {
        "ok"
    }
}
