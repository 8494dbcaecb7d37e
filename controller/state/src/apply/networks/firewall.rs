//! Creates, replaces and deletes firewall policies, and checks the changes by which a VM enters or leaves them.

use drover_proto::firewall::selects;
use drover_proto::text::Text;
use drover_proto::v1::{
    CommandResponse, CreateFirewallPolicyRequest, DeleteFirewallPolicyRequest, FirewallPolicy, Obstacle,
    SetFirewallPolicyRequest, Vm, VmSpec,
};
use drover_proto::{ApiError, Code, text};

use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::firewall::host_problem;
use crate::firewall::validate::{checked_policy, not_found};
use crate::levels::FIREWALL;
use crate::notifications::EventKind;
use crate::reasons::vm_name;
use crate::state::{host_of, occupies, spec_of};

impl Tx<'_> {
    pub(crate) fn create_firewall_policy(&mut self, asked: &CreateFirewallPolicyRequest) -> Applied {
        let level = self.state.feature_level;
        if level < FIREWALL {
            let message = format!(
                "firewall policies need feature level {FIREWALL}, but the cluster has {level}; upgrade all controllers"
            );
            return Err(ApiError::new(Code::ProtocolVersion, message));
        }
        let policy = checked_policy(self.state, asked.policy.as_ref())?;
        let name = &policy.name;
        if self.state.firewall_policies.contains_key(name) {
            let message = format!("firewall policy {name} exists; change it with `ctl firewall set {name}`");
            return Err(ApiError::new(Code::FirewallPolicyExists, message).field("policy.name"));
        }
        self.store_firewall_policy(
            FirewallPolicy {
                revision: 1,
                ..policy
            },
            event_kind!("firewall.created"),
            "created",
        )
    }

    pub(crate) fn set_firewall_policy(&mut self, asked: &SetFirewallPolicyRequest) -> Applied {
        let policy = checked_policy(self.state, asked.policy.as_ref())?;
        let (name, expected) = (&policy.name, policy.revision);
        let known = self.state.firewall_policies.get(name);
        let current = known.ok_or_else(|| not_found("policy.name", name))?.revision;
        if expected != 0 && expected != current {
            let message = format!(
                "firewall policy {name} has revision {current}, not {expected}; read it again, and repeat the change"
            );
            return Err(ApiError::new(Code::Changed, message).field("policy.revision"));
        }
        let revision = current.saturating_add(1);
        self.store_firewall_policy(
            FirewallPolicy { revision, ..policy },
            event_kind!("firewall.changed"),
            "changed",
        )
    }

    pub(crate) fn delete_firewall_policy(&mut self, asked: &DeleteFirewallPolicyRequest) -> Applied {
        let known = self.state.firewall_policies.get(&asked.name).cloned();
        let policy = known.ok_or_else(|| not_found("name", &asked.name))?;
        self.state.firewall_policies.remove(&asked.name);
        Ok(self.announce_firewall_policy(policy, event_kind!("firewall.deleted"), "deleted"))
    }

    fn store_firewall_policy(&mut self, policy: FirewallPolicy, kind: EventKind, verb: &str) -> Applied {
        // Check only newly selected VMs, so that a host that lost firewall support does not block policy changes.
        let known = self.state.firewall_policies.get(&policy.name);
        for vm in self.state.selected_vms(&policy.vms, None) {
            let spec = spec_of(vm);
            if !spec.nics.is_empty() && known.is_none_or(|known| !selects(&known.vms, &spec.labels)) {
                self.check_hosts_filter("policy.vms", vm)?;
            }
        }
        self.state
            .firewall_policies
            .insert(policy.name.clone(), policy.clone());
        Ok(self.announce_firewall_policy(policy, kind, verb))
    }

    fn announce_firewall_policy(
        &mut self,
        policy: FirewallPolicy,
        kind: EventKind,
        verb: &str,
    ) -> CommandResponse {
        let FirewallPolicy { name, vms, .. } = &policy;
        let message = format!(
            "{} {verb} the firewall policy {name} for VMs with {vms}",
            self.caller
        );
        self.event(kind, format!("firewall/{name}"), message);
        CommandResponse {
            firewall_policy: Some(policy),
            ..applied()
        }
    }

    /// Refuses new labels or NICs whose policies the VM's hosts could not enforce.
    pub(crate) fn check_firewall_support(&self, field: &str, vm: &Vm, new: &VmSpec) -> Result<(), ApiError> {
        let old = spec_of(vm);
        let is_new =
            |policy: &FirewallPolicy| new.nics.len() > old.nics.len() || !selects(&policy.vms, &old.labels);
        if !new.nics.is_empty() && self.state.firewall_policies_of(new).into_iter().any(is_new) {
            return self.check_hosts_filter(field, vm);
        }
        Ok(())
    }

    fn check_hosts_filter(&self, field: &str, vm: &Vm) -> Result<(), ApiError> {
        let own = occupies(vm).then(|| (" runs on ", host_of(vm), "migrate or stop the VM first"));
        let migration = self.state.migration(&vm.migration);
        let target = migration.map(|it| (" migrates to ", it.to.as_str(), "cancel the migration first"));
        for (verb, host, remedy) in own.into_iter().chain(target) {
            if let Some(why) = self.state.host(host).and_then(host_problem) {
                let why = Text::obstacle(
                    Obstacle::Firewall,
                    format!("cannot enforce firewall policies: {why}"),
                );
                let message = text![vm_name(vm), verb, host, ": ", why, "; ", remedy];
                return Err(ApiError::typed(Code::FirewallUnsupported, message).field(field));
            }
        }
        Ok(())
    }

    /// Rejects a team's `new` labels if they match different firewall selectors than the `old` labels of the VM or its
    /// clone source. Selectors that use only the team's own labels are ignored.
    pub(crate) fn check_selectors_kept(
        &self,
        field: &str,
        old: &[String],
        new: &[String],
    ) -> Result<(), ApiError> {
        let Some(team) = self
            .principal
            .as_ref()
            .filter(|_| old != new && self.is_called_by_team())
        else {
            return Ok(());
        };
        let of_members = self
            .state
            .firewall_policies
            .values()
            .map(|policy| policy.vms.as_str());
        for selector in of_members.chain(self.state.firewall_policies.peer_selectors()) {
            let enters = selects(selector, new);
            if enters != selects(selector, old) && !selector.split(',').all(|label| team.owns_label(label)) {
                let verb = if enters { "join" } else { "leave" };
                let message = format!(
                    "a firewall policy refers to the VMs with {selector}, and this VM would {verb} them; ask an operator of the whole cluster"
                );
                return Err(ApiError::new(Code::Denied, message).field(field));
            }
        }
        Ok(())
    }
}
