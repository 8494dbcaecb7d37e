//! The warning and the host check about lost links.

use std::collections::BTreeSet;

use drover_proto::v1::{AvailabilityWarning, Host, HostCheck, HostState, LostLink};
use drover_state::State;

use super::{listed, name_of, warning};

pub(super) const LINK_REMEDY: &str = "check the cable, the switch and `second_ip`";

pub(super) fn warning_of_cluster(state: &State) -> Option<AvailabilityWarning> {
    let hosts = state
        .hosts()
        .filter(|host| host.state() == HostState::Up && host.lost_link() != LostLink::Unspecified);
    let mut names: BTreeSet<&str> = hosts.map(name_of).collect();
    names.extend(state.controllers_with_lost_link().map(String::as_str));
    (!names.is_empty()).then(|| {
        let message = format!(
            "these machines have lost one of their two links: {}",
            listed(names)
        );
        warning("link_lost", message, LINK_REMEDY)
    })
}

/// The check `links`, for a host with two links.
pub(super) fn check(host: &Host) -> Option<HostCheck> {
    let has_two_links = host.spec.as_ref().is_some_and(|spec| !spec.second_ip.is_empty());
    match drover_views::lost_link_name(host.lost_link()) {
        Some(link) => Some(HostCheck::warning(
            "links",
            format!("it has lost its {link} link"),
            LINK_REMEDY,
        )),
        None => has_two_links.then(|| HostCheck::ok("links", "it has two links")),
    }
}
