//! Sets and deletes quotas, and refuses users' commands that exceed one. `crate::access::quotas` computes the usage.

use drover_proto::text::Text;
use drover_proto::v1::{CommandResponse, DeleteQuotaRequest, Quota, QuotaResources, SetQuotaRequest};
use drover_proto::{ApiError, Code, text};

use crate::access::quotas::{Excess, Resource, find_excess, volume_count};
use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields::{invalid, quoted};
use crate::levels::TEAM_STORAGE;
use crate::limits::{QUOTAS_MAX, TEAM_VOLUMES_MAX};
use crate::requests::labels::check_label;

impl Tx<'_> {
    pub(crate) fn set_quota(&mut self, asked: &SetQuotaRequest) -> Applied {
        let (label, level) = (&asked.label, self.state.feature_level);
        if level < TEAM_STORAGE {
            let message = format!(
                "quotas need feature level {TEAM_STORAGE}, but the cluster has {level}; upgrade all controllers"
            );
            return Err(ApiError::new(Code::ProtocolVersion, message));
        }
        check_label("label", label)?;
        let known = self.state.quotas.get(label);
        if known.is_none() && self.state.quotas.len() >= QUOTAS_MAX {
            let message = format!("the cluster has {QUOTAS_MAX} quotas, the maximum: delete some first");
            return Err(invalid("label", message));
        }
        let now = known.and_then(|quota| quota.limits).unwrap_or_default();
        let limits = QuotaResources {
            vcpus: asked.vcpus.unwrap_or(now.vcpus),
            memory_mib: asked.memory_mib.unwrap_or(now.memory_mib),
            storage_mib: asked.storage_mib.unwrap_or(now.storage_mib),
        };
        let quota = Quota {
            label: label.clone(),
            limits: Some(limits),
            used: None,
            side_effects: Vec::new(),
        };
        self.state.quotas.insert(label.clone(), quota.clone());
        let in_words = Resource::ALL.map(|resource| match resource.of(limits) {
            0 => format!("unlimited {}", noun(resource)),
            limit => amount(resource, limit),
        });
        let message = format!(
            "{} set the quota of {label}: {}",
            self.caller,
            in_words.join(", ")
        );
        self.cluster_event(event_kind!("cluster.quota"), message);
        Ok(self.quota_response(&quota))
    }

    pub(crate) fn delete_quota(&mut self, asked: &DeleteQuotaRequest) -> Applied {
        let label = &asked.label;
        let Some(quota) = self.state.quotas.remove(label) else {
            let message = format!("the label {} has no quota; see `ctl quota list`", quoted(label));
            return Err(ApiError::new(Code::QuotaNotFound, message).field("label"));
        };
        let message = format!("{} deleted the quota of {label}", self.caller);
        self.cluster_event(event_kind!("cluster.quota"), message);
        Ok(self.quota_response(&quota))
    }

    fn quota_response(&self, quota: &Quota) -> CommandResponse {
        CommandResponse {
            quota: Some(self.state.quota_with_usage(quota)),
            ..applied()
        }
    }

    /// Makes a change, and rolls it back if a user has exceeded a quota with it. Every command and every step of an operation
    /// passes through here, so handlers need no check of their own.
    pub(crate) fn within_quotas(&mut self, change: impl FnOnce(&mut Self) -> Applied) -> Applied {
        // A recovery is exempt, because it only records existing objects.
        let is_exempt =
            !self.caller.starts_with("user/") || self.is_clean_up || self.state.recovery().is_some();
        if is_exempt || self.state.quotas.is_empty() {
            return change(self);
        }
        let (before, effects) = (self.state.clone(), self.effects.len());
        let response = change(self)?;
        if self.state.recovery().is_some() {
            return Ok(response);
        }
        let Some(excess) = find_excess(&before, self.state) else {
            return Ok(response);
        };
        *self.state = before;
        self.effects.truncate(effects);
        Err(self.quota_exceeded(&excess))
    }

    /// Refuses a team's request for `count` new volumes with these labels if it would have too many.
    pub(crate) fn check_team_volumes(
        &self,
        field: &str,
        labels: &[String],
        count: usize,
    ) -> Result<(), ApiError> {
        if self.state.feature_level < TEAM_STORAGE || count == 0 || !self.is_called_by_team() {
            return Ok(());
        }
        // Count only the labels in the caller's roles. Other labels may be on the VMs of many teams.
        let roles = self
            .principal
            .as_ref()
            .map(|principal| principal.permissions.roles());
        let is_own = |label: &str| roles.iter().flatten().any(|role| role.vms == label);
        let is_full =
            |label: &&String| is_own(label) && volume_count(self.state, label) + count > TEAM_VOLUMES_MAX;
        let Some(label) = labels.iter().find(is_full) else {
            return Ok(());
        };
        let message = format!(
            "{label} can have at most {TEAM_VOLUMES_MAX} volumes; delete some, or ask an operator of the whole cluster to create more"
        );
        Err(ApiError::new(Code::QuotaExceeded, message).field(field))
    }

    fn quota_exceeded(&self, excess: &Excess) -> ApiError {
        let (label, resource) = (&excess.label, excess.resource);
        // Check the caller's roles: a shared VM counts towards two teams' quotas, but neither may see the other's usage.
        let roles = self
            .principal
            .as_ref()
            .map(|principal| principal.permissions.roles());
        let is_own = roles.is_some_and(|roles| roles.iter().any(|role| role.vms == *label));
        let figure = |value: u64| match is_own {
            true => Text::from(amount(resource, value)),
            false => Text::capacity(amount(resource, value)),
        };
        let (remedy, option) = match resource {
            Resource::Vcpus => ("delete or shrink VMs (stopped ones count too)", "--vcpus"),
            Resource::Memory => ("delete or shrink VMs (stopped ones count too)", "--memory"),
            Resource::Storage => ("delete volumes or snapshots", "--storage"),
        };
        let message = text![
            format!("the quota of {label} is "),
            figure(excess.limit),
            ", its usage is ",
            figure(excess.used),
            format!(
                ", and this request needs another {}; {remedy}, or ask an administrator to raise the limit with `ctl quota set {label} {option}`",
                amount(resource, excess.growth)
            )
        ];
        ApiError::typed(Code::QuotaExceeded, message)
    }
}

fn noun(resource: Resource) -> &'static str {
    match resource {
        Resource::Vcpus => "vCPUs",
        Resource::Memory => "memory",
        Resource::Storage => "storage",
    }
}

/// Formats a resource amount, such as `4 vCPUs` or `20 GiB of storage`.
fn amount(resource: Resource, value: u64) -> String {
    match resource {
        Resource::Vcpus if value == 1 => "1 vCPU".to_owned(),
        Resource::Vcpus => format!("{value} vCPUs"),
        _ if value.is_multiple_of(1024) => format!("{} GiB of {}", value / 1024, noun(resource)),
        _ => format!("{value} MiB of {}", noun(resource)),
    }
}
