//! Renders a typed message for a caller who sees only some VMs. Redaction uses the arguments, never the wording.

use std::collections::BTreeSet;

use drover_proto::text::Text;
use drover_proto::v1::{ArgumentKind, MessageArgument, Obstacle};

use super::redact_text::{HIDDEN, redacted};
use super::visible::Visible;

/// Returns the message, redacted for the caller. `code` is empty if the message has no error code.
pub(super) fn rendered(code: &str, text: &Text, visible: &Visible<'_>) -> String {
    rendered_with(code, text, visible, &[])
}

/// Like [`rendered`], but also shows the VMs with these UUIDs, which may no longer exist.
pub(super) fn rendered_with(code: &str, text: &Text, visible: &Visible<'_>, uuids: &[String]) -> String {
    let (full, arguments) = (text.full(), text.arguments());
    let (mut shown, mut done) = (String::new(), 0);
    for (at, argument) in arguments.iter().enumerate() {
        let bytes = argument.bytes();
        // Skip an argument that is nested in an earlier argument.
        if bytes.start >= done {
            shown.push_str(&full[done..bytes.start]);
            let words = &full[bytes.clone()];
            match argument.kind() {
                ArgumentKind::Vm
                    if uuids.contains(&argument.vm_uuid)
                        || visible.has_vm_with(&argument.vm, &argument.vm_uuid)
                        || visible.has_trashed(&argument.vm_uuid) =>
                {
                    shown.push_str(words)
                }
                ArgumentKind::Obstacle => shown.push_str(cause(argument.obstacle())),
                ArgumentKind::Placement => shown.push_str(&causes(argument, &arguments[at + 1..])),
                ArgumentKind::Untyped => {
                    shown.push_str(&redacted(code, words, |name| visible.has_vm_named(name)));
                }
                ArgumentKind::Vm
                | ArgumentKind::Capacity
                | ArgumentKind::AdministratorText
                | ArgumentKind::Unspecified => shown.push_str(HIDDEN),
            }
        }
        done = done.max(bytes.end);
    }
    shown + &full[done..]
}

impl Visible<'_> {
    /// Like [`rendered`], for a handler whose response has a message without details.
    pub(crate) fn render(&self, code: &str, text: &Text) -> String {
        rendered(code, text, self)
    }
}

/// Lists the distinct causes of a failed placement.
fn causes(placement: &MessageArgument, later: &[MessageArgument]) -> String {
    let inside = later.iter().take_while(|argument| argument.start < placement.end);
    let mut found: BTreeSet<Obstacle> = inside.map(MessageArgument::obstacle).collect();
    found.remove(&Obstacle::Unspecified);
    if found.is_empty() {
        return cause(Obstacle::Unspecified).to_owned();
    }
    found.into_iter().map(cause).collect::<Vec<_>>().join("; ")
}

fn cause(obstacle: Obstacle) -> &'static str {
    match obstacle {
        Obstacle::Unspecified => "not suitable for this VM; a viewer of the whole cluster sees why",
        Obstacle::Memory => "not enough memory",
        Obstacle::Vcpus => "not enough vCPUs",
        Obstacle::SpareCapacity => "the cluster must keep spare capacity for host failures",
        Obstacle::AntiAffinity => "an anti-affinity rule is not met",
        Obstacle::Affinity => "an affinity rule is not met",
        Obstacle::HostLabel => "a required host label is missing",
        Obstacle::Pinned => "the VM is pinned to another host",
        Obstacle::CurrentHost => "current host",
        Obstacle::HostDown => "host down",
        Obstacle::Quarantine => "host in quarantine",
        Obstacle::Cordon => "host cordoned",
        Obstacle::Image => "an image is missing or unusable",
        Obstacle::Pool => "a pool is missing",
        Obstacle::SharedVolume => "a shared volume cannot move",
        Obstacle::Snapshots => "a volume with snapshots cannot move",
        Obstacle::NbdExports => "NBD exports are unavailable",
        Obstacle::Network => "a network is unavailable",
        Obstacle::CpuFeatures => "CPU features are missing",
        Obstacle::CpuVendor => "the CPU is from another vendor",
        Obstacle::Firmware => "firmware is missing",
        Obstacle::OldHost => "host needs an upgrade",
        Obstacle::NoHosts => "no hosts are registered",
        Obstacle::Firewall => "the host cannot enforce firewall policies",
    }
}
