//! Link status from the latest heartbeat of each host with two addresses.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use drover_proto::v1::LinkReport;
use drover_state::State;

use crate::consensus::bounded_report;

/// The reports by host.
#[derive(Debug, Default)]
pub struct HostLinks(Mutex<BTreeMap<String, LinkReport>>);

impl HostLinks {
    /// Stores the link report from a host's heartbeat. `None` clears it.
    pub(crate) fn note(&self, host: &str, report: Option<LinkReport>) {
        match report {
            Some(report) => self.lock().insert(host.to_owned(), bounded_report(report)),
            None => self.lock().remove(host),
        };
    }

    /// The reports of all hosts. Forgets the hosts that were removed.
    pub(crate) fn all(&self, state: &State) -> BTreeMap<String, LinkReport> {
        let mut reports = self.lock();
        reports.retain(|host, _| state.host(host).is_some());
        reports.clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, LinkReport>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
