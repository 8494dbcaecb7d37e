//! What the controllers, this one included, have last said about their links.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use drover_proto::v1::{ControllerLinks, LinkReport};

use super::peer::Peer;

/// Most controllers in one report, and most reports before those of former members are dropped.
const CONTROLLERS_MAX: usize = 16;
/// Longest `ip:port`.
const ADDR_BYTES_MAX: usize = 64;
/// How long a controller's view of its links counts.
const VIEW_VALID_FOR: Duration = Duration::from_secs(5);

/// The reports of all controllers.
#[derive(Default)]
pub(crate) struct LinkReports {
    /// By the controllers' first addresses.
    all: Mutex<BTreeMap<String, (Instant, LinkReport)>>,
    own: Mutex<LinkReport>,
}

/// `report` within the limits, without a second address that is invalid.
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
    /// The controller at `addr` has just said this.
    pub(crate) fn note(&self, addr: &str, report: LinkReport) {
        let mut reports = self.lock();
        if addr.len() <= ADDR_BYTES_MAX && (reports.len() < 2 * CONTROLLERS_MAX || reports.contains_key(addr))
        {
            reports.insert(addr.to_owned(), (Instant::now(), bounded_report(report)));
        }
    }

    /// This controller, which is at `addr`, says this from now on.
    pub(crate) fn note_own(&self, addr: &str, report: LinkReport) {
        self.note(addr, report.clone());
        *self.own.lock().unwrap_or_else(PoisonError::into_inner) = report;
    }

    pub(crate) fn own(&self) -> LinkReport {
        self.own.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The latest report of the controller at `addr`. An old one has only the second address.
    pub(crate) fn of(&self, addr: &str) -> Option<LinkReport> {
        let (at, mut report) = self.lock().get(addr)?.clone();
        if at.elapsed() > VIEW_VALID_FOR {
            report.controllers.clear();
        }
        Some(report)
    }

    /// The second addresses, by the first.
    pub(crate) fn second_ips(&self) -> BTreeMap<String, IpAddr> {
        let reports = self.lock();
        let all = reports.iter();
        all.filter_map(|(addr, (_, report))| Some((addr.clone(), report.second_ip.parse().ok()?)))
            .collect()
    }

    /// Makes room if necessary. Others stay until then, because the known membership may be outdated.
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
