//! Rules for teams: they change only their own volumes, and their usage does not grow beyond a quota.

use std::collections::BTreeSet;

use drover_proto::v1::{AuditRecord, Quota, QuotaResources};
use drover_state::levels::TEAM_STORAGE;
use drover_state::{State, labels_of};

use crate::identities::{TEAM_LABEL, TEAM_USER};
use crate::timeline::violation;

/// What the previous state had.
#[derive(Default)]
pub(super) struct Teams {
    quotas: Vec<Quota>,
    /// Volumes that the team's user may not change.
    foreign_volumes: BTreeSet<String>,
}

impl Teams {
    /// Checks a command that was applied since the previous state.
    pub(super) fn check_command(&mut self, record: &AuditRecord) {
        if record.error.is_some() {
            return;
        }
        let is_team = record.caller.strip_prefix("user/") == Some(TEAM_USER);
        match record.subject.split_once('/') {
            Some(("quota", label)) => self.quotas.retain(|quota| quota.label != label),
            Some(("volume", name)) => {
                // Any command may have changed the owner for the next one.
                let is_foreign = self.foreign_volumes.remove(name);
                if is_foreign && is_team && record.action != "CreateVolume" {
                    let action = &record.action;
                    violation(
                        "teams-keep-apart",
                        format!(
                            "volume {name} is not one of {TEAM_LABEL}, but that team's {action} was accepted"
                        ),
                    );
                }
            }
            // An administrator may have given the team a volume.
            Some(("vm", _)) if !is_team => self.foreign_volumes.clear(),
            _ => {}
        }
    }

    /// Checks the newest state, after its commands.
    pub(super) fn check_state(&mut self, state: &State) {
        // A restored cluster adopts whatever the hosts have.
        if state.feature_level() < TEAM_STORAGE || state.lineage().restores != 0 {
            *self = Self::default();
            return;
        }
        let amounts = |of: Option<QuotaResources>| {
            let of = of.unwrap_or_default();
            [of.vcpus, of.memory_mib, of.storage_mib]
        };
        let quotas = state.quotas_with_usage(|_| true);
        for now in &quotas {
            let Some(then) = self.quotas.iter().find(|then| then.label == now.label) else {
                continue;
            };
            let (limits, earlier, used) = (amounts(now.limits), amounts(then.used), amounts(now.used));
            if (0..limits.len()).any(|at| limits[at] != 0 && used[at] > limits[at].max(earlier[at])) {
                violation(
                    "quotas-hold",
                    format!(
                        "the usage of {} grew from {earlier:?} to {used:?}, beyond {limits:?}",
                        now.label
                    ),
                );
            }
        }
        self.quotas = quotas;
        let has_label = |labels: &[String]| labels.iter().any(|label| label == TEAM_LABEL);
        let volumes = state.volumes_with_users().into_iter();
        let foreign = volumes.filter(|volume| {
            let mut vms = state.vms_with_volume(&volume.name);
            !has_label(&volume.kept_for) && !vms.any(|vm| has_label(labels_of(vm)))
        });
        self.foreign_volumes = foreign.map(|volume| volume.name).collect();
    }
}
