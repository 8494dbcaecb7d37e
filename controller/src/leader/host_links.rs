//! Link status from the latest heartbeat of each host with two addresses.

use std::collections::BTreeMap;

use drover_proto::v1::LinkReport;
use drover_state::State;
use parking_lot::Mutex;

use crate::consensus::bounded_report;

/// The reports by host.
#[derive(Debug, Default)]
pub struct HostLinks(Mutex<BTreeMap<String, LinkReport>>);

impl HostLinks {
    /// Stores the link report from a host's heartbeat. `None` clears it.
    pub(crate) fn note(&self, host: &str, report: Option<LinkReport>) {
        match report {
            Some(report) => self.0.lock().insert(host.to_owned(), bounded_report(report)),
            None => self.0.lock().remove(host),
        };
    }

    /// The reports of all hosts. Forgets the hosts that were removed.
    pub(crate) fn all(&self, state: &State) -> BTreeMap<String, LinkReport> {
        let mut reports = self.0.lock();
        reports.retain(|host, _| state.host(host).is_some());
        reports.clone()
    }
}
