//! VMMs: which one it is, and what became of replacing it.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::forecast::FindingView;
use crate::reason::ReasonView;
use crate::units::micros;
use crate::wire::some;

/// The version of a VMM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct VmmView {
    /// Version number, such as `0.1.0`.
    pub version: String,
    /// Build ID of the executable, in hexadecimal; null if it has none.
    pub build: Option<String>,
}

impl From<v1::VmmBuild> for VmmView {
    fn from(vmm: v1::VmmBuild) -> Self {
        Self {
            version: vmm.version,
            build: some(vmm.build),
        }
    }
}

impl VmmView {
    /// Version and the beginning of the build id.
    pub fn line(&self) -> String {
        v1::VmmBuild {
            version: self.version.clone(),
            build: self.build.clone().unwrap_or_default(),
        }
        .to_string()
    }
}

/// The result of the VMM upgrade of one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct UpgradeView {
    /// Name of the VM.
    pub vm: String,
    /// Name of the VM's host; null if the VM was never placed.
    pub host: Option<String>,
    /// VMM that ran the VM before the upgrade; null if not reported.
    pub before: Option<VmmView>,
    /// VMM installed on the host; null if the agent could not query it.
    pub installed: Option<VmmView>,
    /// VMM that runs the VM after the upgrade; null if the VM was not upgraded, or the VMM is not reported.
    pub now: Option<VmmView>,
    /// Outcome of the upgrade.
    pub outcome: UpgradeOutcome,
    /// Reason why the upgrade was aborted or refused; otherwise null.
    pub reason: Option<ReasonView>,
    /// Blackout of the upgrade, in microseconds; null if none was measured.
    pub blackout_us: Option<u64>,
    /// ID of the migration that performed the upgrade; null if none was started.
    pub migration: Option<String>,
    /// Results of the preflight checks; empty except in a dry run.
    pub findings: Vec<FindingView>,
}

view_enum! {
    /// Outcome of a VMM upgrade.
    UpgradeOutcome {
        /// The VM runs in the installed VMM now.
        Upgraded = "upgraded",
        /// The VM already ran in the installed VMM.
        UpToDate = "up-to-date",
        /// The upgrade began, but was aborted.
        Aborted = "aborted",
        /// The cluster refused the upgrade, or would refuse it.
        Refused = "refused",
        /// A dry run found that the VM can be upgraded.
        WouldUpgrade = "would-upgrade",
        /// The VM was skipped after an earlier failure; if `migration` is set, `ctl` stopped waiting for its upgrade.
        NotTried = "not-tried",
    }
}

impl UpgradeView {
    /// Of a VM that was not tried yet.
    pub fn new(vm: &v1::Vm, installed: Option<&v1::VmmBuild>) -> Self {
        let spec = vm.spec.clone().unwrap_or_default();
        let placement = vm.placement.clone().unwrap_or_default();
        Self {
            vm: spec.name,
            host: some(placement.host),
            before: vm.vmm.clone().map(VmmView::from),
            installed: installed.cloned().map(VmmView::from),
            now: None,
            outcome: UpgradeOutcome::NotTried,
            reason: None,
            blackout_us: None,
            migration: None,
            findings: Vec::new(),
        }
    }

    /// Whether it runs in the VMM that is installed.
    pub fn is_up_to_date(&self) -> bool {
        self.before.is_some() && self.before == self.installed
    }

    /// The outcome in a sentence.
    pub fn sentence(&self) -> String {
        let vmm = |vmm: &Option<VmmView>| vmm.as_ref().map_or_else(|| "unknown".to_owned(), VmmView::line);
        let why = self.reason.as_ref().map(|reason| format!(": {}", reason.line()));
        let why = why.unwrap_or_default();
        let vm = &self.vm;
        match self.outcome {
            UpgradeOutcome::Upgraded => format!(
                "{vm} upgraded: VMM {} -> {}, blackout {}",
                vmm(&self.before),
                vmm(&self.now),
                self.blackout_us.map_or_else(|| "unknown".to_owned(), micros)
            ),
            UpgradeOutcome::UpToDate => format!("{vm} is up to date: VMM {}", vmm(&self.before)),
            UpgradeOutcome::WouldUpgrade => format!("{vm} can be upgraded to VMM {}", vmm(&self.installed)),
            UpgradeOutcome::NotTried => match &self.migration {
                Some(id) => format!("the upgrade of {vm} continues as {id}"),
                None => format!("{vm} was skipped"),
            },
            outcome => format!("{vm}: {outcome}{why}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(build: &str) -> v1::VmmBuild {
        v1::VmmBuild {
            version: "0.1.0".into(),
            build: build.into(),
        }
    }

    fn vm(vmm: Option<v1::VmmBuild>) -> v1::Vm {
        v1::Vm {
            spec: Some(v1::VmSpec {
                name: "vm1".into(),
                ..Default::default()
            }),
            vmm,
            ..Default::default()
        }
    }

    #[test]
    fn only_a_vmm_that_is_known_to_be_the_installed_one_is_up_to_date() {
        let up_to_date =
            |runs, installed: Option<&v1::VmmBuild>| UpgradeView::new(&vm(runs), installed).is_up_to_date();
        assert!(up_to_date(Some(build("a1")), Some(&build("a1"))));
        assert!(!up_to_date(Some(build("a1")), Some(&build("a2"))));
        assert!(!up_to_date(None, None), "neither is known");
        assert!(!up_to_date(Some(build("a1")), None));
    }

    #[test]
    fn an_upgrade_that_was_not_watched_to_its_end_is_not_called_skipped() {
        let mut view = UpgradeView::new(&vm(None), None);
        assert_eq!(view.sentence(), "vm1 was skipped");
        view.migration = Some("m1".to_owned());
        assert_eq!(view.sentence(), "the upgrade of vm1 continues as m1");
    }

    #[test]
    fn a_line_shortens_the_build_id_and_the_json_says_null_for_what_is_not_known() {
        let view = UpgradeView::new(&vm(None), Some(&build("0123456789abcdef")));
        let installed = view.installed.as_ref().map(VmmView::line);
        assert_eq!(installed.as_deref(), Some("0.1.0 (0123456789ab)"));
        let json = serde_json::to_value(&view).unwrap();
        assert_eq!(json["before"], serde_json::json!(null));
        assert_eq!(json["installed"]["build"], "0123456789abcdef");
    }
}
