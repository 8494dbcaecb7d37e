//! Why VMs are where they are, and where they would be better.

use std::fmt;

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::reason::ReasonView;
use crate::wire::some;
use crate::{VmState, VmView};

view_enum! {
    /// Kind of a placement rule.
    PlacementRuleKind from PlacementRuleKind {
        /// Affinity: the VM runs on the same host as the other VMs of the group.
        Affinity = "together",
        /// Anti-affinity: the VM shares no host with another VM of the group.
        AntiAffinity = "apart",
        /// The VM runs only on hosts with the label.
        HostLabel = "on",
    } else Unspecified = "unspecified"
}

/// A placement rule of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PlacementRuleView {
    /// Kind of the rule.
    pub kind: PlacementRuleKind,
    /// Name of the group; for the kind `on`, a host label such as `rack=a`.
    pub name: String,
    /// Whether the rule is only a preference, which ranks the suitable hosts and excludes none.
    pub preferred: bool,
}

impl From<v1::PlacementRule> for PlacementRuleView {
    fn from(rule: v1::PlacementRule) -> Self {
        Self {
            kind: rule.kind().into(),
            name: rule.name,
            preferred: rule.preferred,
        }
    }
}

/// The rule as text: `apart db (preferred)`.
impl fmt::Display for PlacementRuleView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let preferred = if self.preferred { " (preferred)" } else { "" };
        write!(f, "{} {}{preferred}", self.kind, self.name)
    }
}

impl VmView {
    /// The host on which the VM has a run. `placement.host` keeps the last host after the run has ended.
    pub fn current_host(&self) -> Option<&str> {
        let has_no_run = matches!(self.state, VmState::Stopped | VmState::Pending | VmState::Failed);
        self.placement.host.as_deref().filter(|_| !has_no_run)
    }
}

/// The suitability of each host for a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ExplanationView {
    /// Name of the VM.
    pub vm: String,
    /// Name of the VM's current host; null if it has none.
    pub host: Option<String>,
    /// Evaluation of each host, sorted by host name.
    pub hosts: Vec<HostFitView>,
    /// Descriptions of the placement rules that the current host violates.
    pub broken_rules: Vec<String>,
}

/// The suitability of one host for a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct HostFitView {
    /// Name of the host.
    pub host: String,
    /// Whether placement would choose this host now.
    pub best: bool,
    /// Reason why the host is not suitable; null if it is suitable.
    pub obstacle: Option<ReasonView>,
    /// Number of preferred rules that the host does not meet, plus 1 if the boot mode is `auto` and the host is too old
    /// for firmware; 0 if the host is not suitable.
    pub unmet_preferences: u32,
    /// Memory left on the host with the VM placed there, in thousandths of its capacity; 0 if the host is not suitable,
    /// or the caller's roles are limited to some VMs.
    pub memory_free_permille: u32,
    /// Number of vCPUs left on the host with the VM placed there; 0 if the host is not suitable, or the caller's roles
    /// are limited to some VMs.
    pub vcpus_free: u32,
    /// Whether the caller may not see `memory_free_permille` and `vcpus_free`.
    pub capacity_hidden: bool,
    /// A network of the VM whose traffic the host's own firewall drops, so that the host is chosen last; null if there is
    /// none.
    pub blocked_network: Option<String>,
}

impl From<v1::HostFit> for HostFitView {
    fn from(fit: v1::HostFit) -> Self {
        Self {
            host: fit.host,
            best: fit.best,
            obstacle: ReasonView::from_proto(fit.obstacle),
            unmet_preferences: fit.unmet_preferences,
            memory_free_permille: fit.memory_free_permille,
            vcpus_free: fit.vcpus_free,
            capacity_hidden: fit.capacity_hidden,
            blocked_network: some(fit.blocked_network),
        }
    }
}

impl From<v1::PlacementExplanation> for ExplanationView {
    fn from(explanation: v1::PlacementExplanation) -> Self {
        Self {
            vm: explanation.vm,
            host: some(explanation.host),
            hosts: explanation.hosts.into_iter().map(HostFitView::from).collect(),
            broken_rules: explanation.broken_rules,
        }
    }
}

/// A migration that balancing would perform.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct BalanceMoveView {
    /// Name of the VM.
    pub vm: String,
    /// Name of the VM's current host.
    pub from: String,
    /// Name of the target host.
    pub to: String,
    /// Human-readable reason for the migration.
    pub reason: String,
}

impl From<v1::BalanceMove> for BalanceMoveView {
    fn from(planned: v1::BalanceMove) -> Self {
        let v1::BalanceMove { vm, from, to, reason } = planned;
        Self { vm, from, to, reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopped_vm_has_no_current_host() {
        for (state, host) in [
            (v1::VmState::Running, Some("host1")),
            (v1::VmState::Stopped, None),
        ] {
            let mut vm = v1::Vm::default();
            vm.set_state(state);
            vm.placement.get_or_insert_default().host = "host1".into();
            assert_eq!(VmView::from(vm).current_host(), host);
        }
    }
}
