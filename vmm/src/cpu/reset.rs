//! Returns a vCPU to the state in which KVM created it. KVM has no call for that.

use drover_proto::ApiError;
use kvm_bindings::{kvm_lapic_state, kvm_msr_entry};
use kvm_ioctls::VcpuFd;
use tracing::debug;

use super::msrs::{self, MsrAccess};
use super::{kvm_fault, state};
use crate::save::SavedVcpu;
use crate::sys::caps::Caps;

/// The vCPUs of a VM as KVM has created them.
#[derive(Default)]
pub(crate) struct CreatedVcpus {
    /// The boot vCPU and the next one. Later vCPUs differ from that one only in their local APIC, and in MSRs that outlast a reset.
    states: Vec<SavedVcpu>,
    lapics: Vec<kvm_lapic_state>,
}

impl CreatedVcpus {
    /// Adds the next vCPU, before anything else is done with it.
    pub(crate) fn add(&mut self, vcpu: &VcpuFd, caps: &Caps, msr_indices: &[u32]) -> Result<(), ApiError> {
        if self.states.len() < 2 {
            self.states.push(state::save(vcpu, caps, msr_indices, &[])?);
        }
        let failed = |error| kvm_fault("read the local APIC", error);
        self.lapics.push(vcpu.get_lapic().map_err(failed)?);
        Ok(())
    }

    /// [Resets](reset) the vCPU with this index.
    pub(crate) fn reset(&self, index: usize, vcpu: &VcpuFd) -> Result<(), ApiError> {
        reset_to(vcpu, &self.states[index.min(1)], &self.lapics[index])
    }
}

/// Gives a parked vCPU the state `created`, which was saved before anything else was done with it. Its CPUID, the MSRs that
/// describe the CPU, and its clocks stay as they are.
pub fn reset(vcpu: &VcpuFd, created: &SavedVcpu) -> Result<(), ApiError> {
    reset_to(vcpu, created, &created.lapic)
}

fn reset_to(vcpu: &VcpuFd, created: &SavedVcpu, lapic: &kvm_lapic_state) -> Result<(), ApiError> {
    let failed = |error| kvm_fault("reset a vCPU", error);
    // Makes KVM process a pending INIT or SIPI, which would otherwise reach the new guest.
    vcpu.get_mp_state().map_err(failed)?;
    let resets = |msr: &&kvm_msr_entry| !msrs::outlasts_reset(msr.index);
    // First: KVM refuses control registers that contradict the old guest's MSRs.
    for msr in created.msrs.iter().filter(resets) {
        if vcpu.read_msrs(&[msr.index])?.first() != Some(msr) && vcpu.write_msrs(&[*msr])?.is_some() {
            debug!(msr = format!("{:#x}", msr.index), "KVM refuses to reset an MSR");
        }
    }
    vcpu.set_regs(&created.regs).map_err(failed)?;
    vcpu.set_sregs(&created.sregs).map_err(failed)?;
    state::xsave::set(vcpu, &created.xsave).map_err(failed)?;
    if let Some(xcrs) = &created.xcrs {
        vcpu.set_xcrs(xcrs).map_err(failed)?;
    }
    vcpu.set_debug_regs(&created.debug_regs).map_err(failed)?;
    vcpu.set_lapic(lapic).map_err(failed)?;
    vcpu.set_vcpu_events(&created.events).map_err(failed)?;
    vcpu.set_mp_state(created.mp_state).map_err(failed)?;
    state::prepare_for_kernel(vcpu)
}
