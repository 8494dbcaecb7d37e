//! Sorts the problems in Ceph's status, which `crate::ceph` finds, into kinds.
//!
//! Each health check is a problem of its own, with the subject "ceph/FSID/CODE", so that a lasting one hides no other. Below
//! the feature level [`CEPH_CHECK_PROBLEMS`], the checks of one kind share the subject "ceph/FSID": an older leader would
//! report the end of any other.

use std::time::Duration;

use drover_proto::v1::{CephClusterStatus, CephDaemon, CephHealth, CephProblem, CephStatus, Problem};
use drover_state::State;
use drover_state::levels::CEPH_CHECK_PROBLEMS;
use drover_state::notifications::key_of;

use super::finding::{Finding, Key, Origin, host_subject};
use super::kinds::{self, KINDS, ProblemKind};

/// Maximum age of an observation in problems and metrics. It covers the leader's interval and a call that times out.
pub(crate) const AGE_MAX: Duration = Duration::from_secs(45);
/// Maximum length of a code in a subject. Those of Ceph have up to about 50 characters.
const CODE_CHARS_MAX: usize = 64;
/// Checks that Ceph or Drover stop reporting although their harm lasts, with the code that is reported then.
/// `deploy/prometheus/alerts.yml` repeats the rows.
const ESCALATIONS: [(&[&str], &str); 4] = [
    (
        &[
            "copies_missing",
            "recovering",
            "disks_unconfirmed",
            "PG_AVAILABILITY",
            "PG_DEGRADED",
        ],
        "writes_blocked",
    ),
    (
        &[
            "near_full",
            "no_room_to_rebuild",
            "OSD_NEARFULL",
            "POOL_NEARFULL",
            "OSD_BACKFILLFULL",
            "POOL_BACKFILLFULL",
        ],
        "full",
    ),
    (&["monitor_near_full"], "MON_DISK_CRIT"),
    // Only a manager has the statistics and the OSDs' settings.
    (
        &[
            "writes_blocked",
            "copies_missing",
            "recovering",
            "near_full",
            "no_room_to_rebuild",
            "unencrypted",
        ],
        "no_manager",
    ),
];

/// Whether the leader observes this Ceph regularly, because it is managed or runs on the hosts.
pub(crate) fn is_polled(ceph: &CephClusterStatus) -> bool {
    let mut daemons = ceph.daemons.iter().flat_map(|status| &status.daemon);
    ceph.managed || daemons.any(|daemon| !daemon.host.is_empty())
}

pub(super) fn find(state: &State, status: &CephStatus) -> Vec<Finding> {
    let by_check = state.feature_level() >= CEPH_CHECK_PROBLEMS;
    let permit_host = status.permit.as_ref().map_or("", |permit| permit.host.as_str());
    let mut found = Vec::new();
    for ceph in status.clusters.iter().filter(|ceph| is_polled(ceph)) {
        let mut down_hosts = Vec::new();
        for status in &ceph.daemons {
            if let (Some(daemon), Some(problem)) = (&status.daemon, &status.problem)
                && is_down(problem)
            {
                found.push(of_daemon(ceph, daemon, problem));
                down_hosts.push(daemon.host.clone());
            }
        }
        let others = ceph.problems.iter().filter(|problem| !is_down(problem));
        found.extend(others.filter_map(|problem| of_ceph(ceph, problem, permit_host, &down_hosts, by_check)));
    }
    found
}

/// The kinds whose problems may be missing, because a Ceph has not answered.
pub(super) fn unknown_kinds(status: &CephStatus) -> impl Iterator<Item = &'static ProblemKind> {
    let is_silent = |ceph: &CephClusterStatus| is_polled(ceph) && ceph.health() == CephHealth::Unspecified;
    let kinds = if status.clusters.iter().any(is_silent) {
        KINDS
    } else {
        &[]
    };
    kinds.iter().filter(|kind| kind.name.starts_with("ceph_"))
}

/// The announced problems whose harm a listed one continues, so that their absence is not their end.
pub(super) fn superseded(state: &State, listed: &[Problem]) -> Vec<Key> {
    let announced = state.notices().current.iter().map(key_of);
    let of_ceph = announced.filter(|(_, subject)| subject.starts_with("ceph/"));
    let continued =
        of_ceph.filter(|&(kind, subject)| listed.iter().any(|later| continues(later, kind, subject)));
    continued
        .filter_map(|(kind, subject)| Some((kinds::kind(kind)?.name, subject.to_owned())))
        .collect()
}

/// The FSID in a subject, and the code of the check if it has one.
fn parts_of(subject: &str) -> Option<(&str, Option<&str>)> {
    let rest = subject.strip_prefix("ceph/")?;
    Some(
        rest.split_once('/')
            .map_or((rest, None), |(fsid, code)| (fsid, Some(code))),
    )
}

fn continues(later: &Problem, kind: &str, subject: &str) -> bool {
    let (Some((fsid, code)), Some((later_fsid, later_code))) = (parts_of(subject), parts_of(&later.subject))
    else {
        return false;
    };
    if fsid != later_fsid || (later.kind == kind && code == later_code) {
        return false;
    }
    let is_error = later.kind == kinds::CEPH_ERROR.name;
    match (code, later_code) {
        (None, Some(later_code)) if kind == kinds::CEPH_NO_ANSWER.name => later_code == "writes_blocked",
        // The problem for all checks of a kind.
        (None, _) => is_error || later.kind == kind,
        (Some(code), Some(later_code)) => {
            let mut escalations = ESCALATIONS.into_iter();
            (is_error && code == later_code)
                || escalations.any(|(codes, worse)| worse == later_code && codes.contains(&code))
        }
        (Some(_), None) => false,
    }
}

fn is_down(problem: &CephProblem) -> bool {
    matches!(problem.code.as_str(), "disk_down" | "monitor_down")
}

fn of_daemon(ceph: &CephClusterStatus, daemon: &CephDaemon, problem: &CephProblem) -> Finding {
    let (kind, prefix, noun) = match daemon.is_osd() {
        true => (&kinds::CEPH_DISK_DOWN, "osd", "disk"),
        false => (&kinds::CEPH_MONITOR_DOWN, "monitor", "monitor"),
    };
    let name = daemon
        .osd
        .map_or_else(|| daemon.id.clone(), |number| number.to_string());
    let subject = match ceph.managed {
        true => format!("{prefix}/{name}"),
        false => format!("{prefix}/{}.{name}", ceph.fsid),
    };
    let finding = Finding::new(kind, &subject, format!("Ceph {noun} {}", problem.message));
    finding.remedy(&problem.remedy).on_host(&daemon.host)
}

/// `down_hosts` has the host of each daemon that is down.
fn of_ceph(
    ceph: &CephClusterStatus,
    problem: &CephProblem,
    permit_host: &str,
    down_hosts: &[String],
    by_check: bool,
) -> Option<Finding> {
    let whole = format!("ceph/{}", ceph.fsid);
    let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
    let code: String = problem.code.chars().take(CODE_CHARS_MAX).map(plain).collect();
    let of_check = |kind: &'static ProblemKind, title: &str| match by_check {
        true => Finding::new(kind, &format!("{whole}/{code}"), format!("{title} ({code})")),
        false => Finding::new(kind, &whole, title),
    };
    let of_permit = |kind: &'static ProblemKind, predicate: &str| {
        Finding::new(
            kind,
            &host_subject(permit_host),
            format!("Host {permit_host} {predicate}"),
        )
    };
    let effect = Origin::Hosts(down_hosts.to_vec());
    let finding = match problem.code.as_str() {
        "slow_answer" => return None,
        "no_answer" => Finding::new(&kinds::CEPH_NO_ANSWER, &whole, "Ceph does not answer"),
        _ if problem.severity() == CephHealth::Error => of_check(&kinds::CEPH_ERROR, "Ceph has an error"),
        "drain_unsafe" => of_permit(&kinds::CEPH_DRAIN_UNSAFE, "is no longer safe to reboot"),
        "permit_old" => of_permit(&kinds::CEPH_PERMIT_HELD, "still holds Ceph's maintenance permit"),
        "copies_missing" | "no_manager" => of_check(&kinds::CEPH_DEGRADED, "Ceph is degraded").origin(effect),
        "few_monitors" => of_check(&kinds::CEPH_DEGRADED, "Ceph is degraded"),
        "near_full" | "no_room_to_rebuild" | "monitor_near_full" => {
            of_check(&kinds::CEPH_NEAR_FULL, "Ceph is short of space")
        }
        "recovering" => of_check(&kinds::CEPH_WARNING, "Ceph needs attention").origin(effect),
        _ => of_check(&kinds::CEPH_WARNING, "Ceph needs attention"),
    };
    Some(finding.detail(&problem.message).remedy(&problem.remedy))
}
