//! The warnings and the host check about unreachable hosts.

use std::collections::BTreeMap;

use drover_proto::v1::{AvailabilityWarning, Host, HostCheck};
use drover_state::State;

use super::{listed, name_of, warning};

/// Why an unreachable host has not been declared down.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    WitnessesMissing,
    Heard,
    Fencing,
}

impl Cause {
    fn of(host: &Host) -> Option<Self> {
        if host.lacks_witnesses() {
            return Some(Self::WitnessesMissing);
        }
        let cause = if host.fenced_ms == 0 {
            Self::Heard
        } else {
            Self::Fencing
        };
        host.is_heard_by_witnesses().then_some(cause)
    }

    fn message(self) -> &'static str {
        match self {
            Self::WitnessesMissing => "unreachable, and too few witnesses answer for a failover",
            Self::Heard => "unreachable, but heard by witnesses, so no VM fails over",
            Self::Fencing => "unreachable and being fenced",
        }
    }

    fn remedy(self, name: &str) -> String {
        match self {
            Self::WitnessesMissing => format!(
                "bring the host or its witnesses back, or run `ctl host confirm-off {name}` after it is off or has rebooted"
            ),
            Self::Heard => format!("repair the host's agent or network, or run `ctl host fence {name}`"),
            Self::Fencing => "wait until the host is down".to_owned(),
        }
    }
}

/// One warning for each cause, with its hosts.
pub(super) fn warnings(state: &State) -> Vec<AvailabilityWarning> {
    let mut hosts: BTreeMap<Cause, Vec<&str>> = BTreeMap::new();
    for host in state.hosts() {
        if let Some(cause) = Cause::of(host) {
            hosts.entry(cause).or_default().push(name_of(host));
        }
    }
    let of_cause = |(cause, names): (Cause, Vec<&str>)| {
        let remedy = cause.remedy(if names.len() == 1 { names[0] } else { "HOST" });
        let message = format!("these hosts are {}: {}", cause.message(), listed(names));
        warning("host_unreachable", message, remedy)
    };
    hosts.into_iter().map(of_cause).collect()
}

/// Returns a failed host check named `state` if `host` is unreachable.
pub(crate) fn check(host: &Host) -> Option<HostCheck> {
    let cause = Cause::of(host)?;
    let message = format!("it is {}", cause.message());
    Some(HostCheck::failed("state", message, cause.remedy(name_of(host))))
}
