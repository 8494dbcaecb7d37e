//! Keeps a VM filtered when the cluster lacks its policies: a running VM in a restored cluster, or a VM from the backup of
//! another cluster.
//!
//! A host or a backup knows only a VM's merged rules. They become a new policy, which selects the VM by a new label.

use drover_proto::v1::{BackedUpVm, FirewallPolicy, Reason, VmFirewall};
use drover_proto::{ApiError, Code};
use prost::Message;

use crate::apply::Tx;
use crate::event_kind;
use crate::firewall::gateways::policy_rules;
use crate::firewall::validate::checked_policy;
use crate::levels::{FIREWALL, SAVED_FIREWALLS};
use crate::requests::labels::changed_labels;
use crate::state::digest::digest;
use crate::state::spec_of;

impl Tx<'_> {
    pub(super) fn adopt_firewall(&mut self, vm: &str, reported: &VmFirewall) {
        if let Some(outcome) = self.keep_filtered(vm, policy_rules(reported.clone()), true) {
            let message = format!("{vm} had firewall rules that differ from the backup: {outcome}");
            self.vm_event(event_kind!("vm.firewall_differs"), vm, message);
        }
    }

    /// Gives a VM that this cluster did not know the rules in its backup. Returns the note for the operation.
    pub(crate) fn restore_firewall(&mut self, vm: &str, saved: &BackedUpVm) -> Option<Reason> {
        let outcome = self.keep_filtered(vm, saved.firewall.clone()?, !saved.firewall_rules_omitted)?;
        let message =
            format!("{vm} had firewall rules that this cluster's policies do not give it: {outcome}");
        self.vm_event(event_kind!("vm.firewall_differs"), vm, message.clone());
        Some(ApiError::new(Code::SettingChanged, message).to_reason())
    }

    /// Filters each direction of the VM that was filtered `before`. `has_rules` is false if only the directions are known.
    /// Returns the outcome in words; `None` if the VM's policies give it these rules anyway.
    fn keep_filtered(&mut self, vm: &str, before: VmFirewall, has_rules: bool) -> Option<String> {
        let spec = spec_of(self.vm_mut(vm)).clone();
        let known = self.state.firewall_of(&spec).unwrap_or_default();
        if self.state.feature_level < FIREWALL || spec.nics.is_empty() || known.revision == before.revision {
            return None;
        }
        // Policies are additive, so a new policy cannot restrict a direction that is already filtered.
        let lost = FirewallPolicy {
            inbound: before.inbound.filter(|_| known.inbound.is_none()),
            outbound: before.outbound.filter(|_| known.outbound.is_none()),
            revision: 1,
            ..FirewallPolicy::default()
        };
        Some(if lost.inbound.is_none() && lost.outbound.is_none() {
            "check its policies".to_owned()
        } else if has_rules && let Some(name) = self.keep_firewall_rules(vm, lost) {
            format!("the new policy {name} keeps it filtered")
        } else {
            for nic in &mut self.spec_mut(vm).nics {
                nic.link_down = true;
            }
            "they fit into no policy, so its links are down; create its policies, then use `ctl vm set-nic`"
                .to_owned()
        })
    }

    /// Stores the VM's earlier rules as a policy, and returns its name. VMs with equal rules share the policy.
    fn keep_firewall_rules(&mut self, vm: &str, mut policy: FirewallPolicy) -> Option<String> {
        let name = format!("restored-{:016x}", digest(&policy.encode_to_vec()));
        policy.name.clone_from(&name);
        policy.vms = format!("{name}=yes");
        let policy = checked_policy(self.state, Some(&policy)).ok()?;
        // A user may have changed the policy since another VM was restored.
        let filters_less = |known: &FirewallPolicy| {
            known.vms != policy.vms
                || known.inbound.is_none() && policy.inbound.is_some()
                || known.outbound.is_none() && policy.outbound.is_some()
        };
        if self.state.feature_level >= SAVED_FIREWALLS
            && self.state.firewall_policies.get(&name).is_some_and(filters_less)
        {
            return None;
        }
        let spec = self.spec_mut(vm);
        let added = std::slice::from_ref(&policy.vms);
        spec.labels = changed_labels(&spec.labels, ("labels", added), ("labels", &[])).ok()?;
        if !self.state.firewall_policies.contains_key(&name) {
            self.state.firewall_policies.insert(name.clone(), policy);
        }
        Some(name)
    }
}
