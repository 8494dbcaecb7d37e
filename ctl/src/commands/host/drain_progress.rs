//! What a drain reports while a command follows it: the VMs that have left, the obstacles, and the warnings at its end.

use std::collections::BTreeSet;

use drover_proto::v1::{self, DrainPhase};
use drover_views::{DrainView, ReasonView};

use super::ceph_daemons;
use crate::output::Output;

/// Remembers the lines that have been printed about the VMs of one drain.
#[derive(Default)]
pub struct DrainProgress {
    reported: BTreeSet<String>,
}

impl DrainProgress {
    /// Prints the news about each VM, and returns what keeps the drain in `phase`.
    pub fn report(&mut self, out: Output, host: &v1::Host, phase: DrainPhase) -> Vec<String> {
        let drain = host.drain.clone().unwrap_or_default();
        let has_ended = drain.phase() != phase;
        let drain = DrainView::from(drain);
        let reasons = (drain.waits.iter())
            .chain(&drain.data_obstacle)
            .chain(&drain.ceph_obstacle);
        let mut obstacles: Vec<String> = reasons.map(ReasonView::line).collect();
        for vm in drain.vms {
            if let Some(why) = vm.reason.as_ref().filter(|_| !has_ended && !vm.stopped) {
                obstacles.push(format!("{} cannot be migrated: {}", vm.vm, why.line()));
            } else if phase == DrainPhase::Moving && self.reported.insert(vm.line()) {
                out.note(&vm.line());
            }
        }
        obstacles
    }
}

/// Completes "waiting for …" for a drain in `phase`.
pub fn goal(name: &str, phase: DrainPhase) -> String {
    match phase {
        DrainPhase::Moving => format!("{name} to be empty"),
        _ => format!("the VMs of {name} to return"),
    }
}

/// Warns of what a reboot of the drained host would break.
pub fn warn_when_empty(name: &str, host: &v1::Host) {
    if let Some(drain) = host
        .drain
        .as_ref()
        .filter(|drain| !drain.gateway_warning.is_empty())
    {
        Output::warn(&drain.gateway_warning);
    }
    if ceph_daemons::are_ignored(host) {
        Output::warn(&format!(
            "Ceph was not asked; its writes may stop while {name} is off"
        ));
    }
}
