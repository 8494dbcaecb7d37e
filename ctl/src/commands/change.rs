//! `ctl vm set`: at once what can be, the rest of a stopped VM.

use drover_proto::v1::{self, Balloon, ChangeVmRequest, VmState};
use drover_views::VmView;

use super::{Session, memory};
use crate::args::SetArgs;
use crate::failure::{Exit, Result};

/// Whether a guest can be asked to have so much, rather than the VM be given another size.
fn is_of_guest(vm: &v1::Vm, memory_mib: u64) -> bool {
    let spec = vm.spec.clone().unwrap_or_default();
    let is_off = matches!(vm.state(), VmState::Stopped | VmState::Failed | VmState::Pending);
    !is_off || (spec.balloon() == Balloon::On && memory_mib <= spec.memory_mib)
}

/// Memory of a guest last: it may be waited for.
pub async fn run(session: &Session, args: &SetArgs) -> Result<()> {
    let mut vm = session.client.vm(&args.vm).await?;
    let of_guest = args.memory.filter(|memory| is_of_guest(&vm, *memory));
    let of_vm = args.memory.filter(|_| of_guest.is_none());
    let host = match (&args.host, args.any_host) {
        (Some(host), _) => Some(host.clone()),
        (None, true) => Some(String::new()),
        (None, false) => None,
    };
    let change = ChangeVmRequest {
        vm: args.vm.clone(),
        vcpus: args.vcpus.unwrap_or_default(),
        memory_mib: of_vm.unwrap_or_default(),
        cpu_profile: args.cpu_profile.clone().unwrap_or_default(),
        host,
        clear_rules: args.no_rules,
        rules: args.rules.rules(),
        set_labels: args.labels.clone(),
        remove_labels: args.remove_labels.clone(),
        ..ChangeVmRequest::default()
    };
    let nothing = ChangeVmRequest {
        vm: args.vm.clone(),
        ..ChangeVmRequest::default()
    };
    if change != nothing {
        vm = session.client.change_vm(change).await?;
    }
    if args.restart.is_some() || args.priority.is_some() {
        let restart = args.restart.map(v1::RestartPolicy::from).unwrap_or_default();
        let priority = args.priority.map(v1::VmPriority::from).unwrap_or_default();
        vm = session
            .client
            .set_vm_availability(&args.vm, restart, priority)
            .await?;
    }
    match of_guest {
        Some(memory_mib) => memory::set(session, args, memory_mib).await.map_err(|mut error| {
            let grows = vm.spec.is_some_and(|spec| memory_mib > spec.memory_mib);
            if grows && matches!(error.exit, Exit::Usage | Exit::Refused) {
                error.message += "; to give the VM more memory, stop it first";
            }
            error
        }),
        None => {
            let view = VmView::from(vm);
            let mut text = view.shape();
            if args.cpu_profile.is_some() {
                text += &format!(", CPU profile {}", view.spec.cpu_profile);
            }
            session.out.done(&view, &text)
        }
    }
}
