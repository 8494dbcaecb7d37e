//! The input and the output of the functions that find problems.

use drover_proto::text::Text;
use drover_proto::v1::{Availability, CephStatus, ConnectionTable, PoolStatus, Reason, Severity, Vm};
use drover_state::{State, uuid_of};
use drover_storage::DiskSpace;

use super::kinds::ProblemKind;

/// Maximum number of names in one detail.
const NAMES_MAX: usize = 8;

/// What a controller knows besides the replicated state. One that does not lead has no reports and no probes.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    /// The cluster's time, in Unix milliseconds.
    pub(crate) now_ms: u64,
    /// The index of the last applied log entry.
    pub(crate) applied: u64,
    /// Whether this controller leads.
    pub(crate) leads: bool,
    /// This controller's name, if it is not in contact with a majority.
    pub(crate) isolated_controller: Option<String>,
    pub(crate) controllers: Vec<Controller>,
    /// Expiry of the CA certificate, in Unix seconds. 0: unknown.
    pub(crate) ca_until_s: u64,
    /// The feature level that the cluster would use without an administrator's hold.
    pub(crate) withheld_level: Option<u32>,
    pub(crate) availability: Availability,
    /// The subject and the machine of each witness that does not answer.
    pub(crate) silent_witnesses: Vec<(String, String)>,
    /// Each host's last report about its pools.
    pub(crate) pools: Vec<(String, Vec<PoolStatus>)>,
    /// Each host's connection table, if it has reported one recently.
    pub(crate) connection_tables: Vec<(String, ConnectionTable)>,
    /// The VMs that their hosts have reported as frozen.
    pub(crate) frozen_vms: Vec<String>,
    pub(crate) ceph: CephStatus,
}

/// A member of the Raft group.
#[derive(Debug, Default)]
pub(crate) struct Controller {
    pub(crate) name: String,
    pub(crate) addr: String,
    /// The name of its machine, if it is unreachable.
    pub(crate) silent_machine: Option<String>,
    /// Unix seconds. 0: unknown.
    pub(crate) certificate_until_s: u64,
    pub(crate) clock_skew_ms: i64,
    /// The space on the disk with its log, if it has reported that.
    pub(crate) disk_space: Option<DiskSpace>,
    /// Whether it is older than the previous release.
    pub(crate) is_too_old: bool,
}

/// What may explain a problem.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Origin {
    Own,
    Planned,
    /// The loss of these hosts, if all of them are lost.
    Hosts(Vec<String>),
    /// The recent loss or cordon of any host.
    FewerHosts,
    /// Another problem, as in `Problem.caused_by`.
    Problem(String),
}

/// A problem's kind and subject.
pub(super) type Key = (&'static str, String);

/// A problem before its start time and its cause are settled.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Finding {
    pub(super) kind: &'static ProblemKind,
    pub(super) subject: String,
    pub(super) severity: Severity,
    pub(super) title: String,
    pub(super) detail: Text,
    /// The error code of `detail`, if it has one.
    pub(super) code: String,
    pub(super) remedy: String,
    /// The start time, if the state has it.
    pub(super) since_ms: Option<u64>,
    pub(super) origin: Origin,
    /// The UUID of the subject, if that is a VM.
    pub(super) vm_uuid: Option<String>,
}

impl Finding {
    pub(super) fn new(kind: &'static ProblemKind, subject: &str, title: impl Into<String>) -> Self {
        Self {
            kind,
            subject: subject.to_owned(),
            severity: kind.severity,
            title: title.into(),
            detail: Text::default(),
            code: String::new(),
            remedy: kind.remedy.to_owned(),
            since_ms: None,
            origin: Origin::Own,
            vm_uuid: None,
        }
    }

    /// A problem that the VM's team may see. Its title is "VM NAME `predicate`".
    pub(super) fn of_vm(kind: &'static ProblemKind, vm: &Vm, predicate: &str) -> Self {
        let name = vm.spec.as_ref().map_or("", |spec| spec.name.as_str());
        Self {
            vm_uuid: Some(uuid_of(vm).to_owned()),
            ..Self::new(kind, &format!("vm/{name}"), format!("VM {name} {predicate}"))
        }
    }

    pub(super) fn detail(mut self, detail: impl Into<Text>) -> Self {
        self.detail = detail.into();
        self
    }

    pub(super) fn reason(mut self, reason: Option<&Reason>) -> Self {
        if let Some(reason) = reason {
            (self.detail, self.code) = (Text::from(reason), reason.code.clone());
        }
        self
    }

    pub(super) fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = remedy.into();
        self
    }

    /// Sets the start time, unless it is 0.
    pub(super) fn since(mut self, since_ms: u64) -> Self {
        self.since_ms = (since_ms > 0).then_some(since_ms);
        self
    }

    pub(super) fn origin(mut self, origin: Origin) -> Self {
        self.origin = origin;
        self
    }

    pub(super) fn on_host(self, host: &str) -> Self {
        self.origin(Origin::Hosts(vec![host.to_owned()]))
    }

    pub(super) fn critical_if(mut self, is_critical: bool) -> Self {
        if is_critical {
            self.severity = Severity::Critical;
        }
        self
    }
}

/// The value of `Problem.caused_by` that refers to this problem.
pub(super) fn reference(kind: &ProblemKind, subject: &str) -> String {
    format!("{} {subject}", kind.name)
}

pub(super) fn host_subject(host: &str) -> String {
    format!("host/{host}")
}

/// Whether the host has lost a pool or an uplink.
pub(super) fn has_outage(state: &State, host: &str) -> bool {
    state.host(host).is_some_and(|host| host.outage.is_some())
}

/// The first names, and the number of the others.
pub(super) fn listed(names: &[String]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
