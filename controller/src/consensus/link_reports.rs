//! The latest link report of each controller, including this controller.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use drover_proto::v1::{ControllerLinks, LinkReport};

use super::peer::Peer;

/// Maximum number of controllers in a report, and of reports kept before former members are evicted.
const CONTROLLERS_MAX: usize = 16;
/// Maximum length of an `ip:port` string, in bytes.
const ADDR_BYTES_MAX: usize = 64;
/// How long the link states in a report remain valid.
const VIEW_VALID_FOR: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct LinkReports {
    /// Arrival time and report, keyed by the controller's primary address.
    all: Mutex<BTreeMap<String, (Instant, LinkReport)>>,
    own: Mutex<LinkReport>,
}

/// Truncates `report` to the size limits and clears an invalid second address.
pub(crate) fn bounded_report(mut report: LinkReport) -> LinkReport {
    if report.second_ip.parse::<IpAddr>().is_err() {
        report.second_ip.clear();
    }
    let is_short = |links: &ControllerLinks| links.addr.len() <= ADDR_BYTES_MAX;
    let controllers = report.controllers.into_iter().filter(is_short);
    LinkReport {
        second_ip: report.second_ip,
        controllers: controllers.take(CONTROLLERS_MAX).collect(),
    }
}

impl LinkReports {
    /// Stores a report just received from the controller at `addr`.
    pub(crate) fn note(&self, addr: &str, report: LinkReport) {
        let mut reports = self.lock();
        if addr.len() <= ADDR_BYTES_MAX && (reports.len() < 2 * CONTROLLERS_MAX || reports.contains_key(addr))
        {
            reports.insert(addr.to_owned(), (Instant::now(), bounded_report(report)));
        }
    }

    /// Sets this controller's own report; `addr` is its address.
    pub(crate) fn note_own(&self, addr: &str, report: LinkReport) {
        self.note(addr, report.clone());
        *self.own.lock().unwrap_or_else(PoisonError::into_inner) = report;
    }

    pub(crate) fn own(&self) -> LinkReport {
        self.own.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The latest report of the controller at `addr`. An expired report keeps only the second address.
    pub(crate) fn of(&self, addr: &str) -> Option<LinkReport> {
        let (at, mut report) = self.lock().get(addr)?.clone();
        if at.elapsed() > VIEW_VALID_FOR {
            report.controllers.clear();
        }
        Some(report)
    }

    /// The controllers' second addresses, keyed by primary address.
    pub(crate) fn second_ips(&self) -> BTreeMap<String, IpAddr> {
        let reports = self.lock();
        let all = reports.iter();
        all.filter_map(|(addr, (_, report))| Some((addr.clone(), report.second_ip.parse().ok()?)))
            .collect()
    }

    /// Evicts the reports of non-members, but only when over the limit, because the known membership may be outdated.
    pub(crate) fn prefer(&self, members: &[Peer]) {
        let mut reports = self.lock();
        if reports.len() > CONTROLLERS_MAX {
            reports.retain(|addr, _| members.iter().any(|member| member.addr == *addr));
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, (Instant, LinkReport)>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
