//! Saves and restores vCPUs and the guest's clock through KVM.
//!
//! Order of saving a vCPU, with all of them stopped and no I/O exit pending:
//!
//! 1. `mp_state` first: reading it makes KVM process a pending INIT or SIPI, which changes registers.
//! 2. registers, system registers, XSAVE, extended control and debug registers;
//! 3. MSRs, then the local APIC: the timer's interrupt may be raised between the two, and then KVM clears
//!    `TSC_DEADLINE`. In the other order neither would be saved; in this one at worst both are, which is one interrupt;
//! 4. `vcpu_events` last: the calls before may still move a pending exception.
//!
//! Order of restoring one: CPUID (it determines which bits the rest may have), `mp_state`, registers, system
//! registers, XSAVE, extended control and debug registers, local APIC (after `sregs`, which contains its base), the
//! TSC, the other MSRs with `TSC_DEADLINE` last (a deadline in the past of the old TSC would be lost, and an idle
//! guest would hang), then `vcpu_events`. The VM's clock is set before all of this: the TSC offset is computed from
//! it.
//!
//! CPUID may be set long before. The TSC may not, even for an absent vCPU: KVM reports the host's TSC with the clock,
//! and keeps the guest's clock stable, only while the TSCs of all vCPUs match.

use std::sync::OnceLock;

use drover_proto::ApiError;
use drover_proto::cpu::{FEATURES_NAMED_LATER, FEATURES_NOT_REQUIRED, can_go_on};
use drover_vmm_config::CpuProfile;
use kvm_bindings::{
    CpuId, KVM_CLOCK_HOST_TSC, KVM_CLOCK_REALTIME, KVM_MP_STATE_HALTED, KVM_MP_STATE_RUNNABLE,
    KVM_MP_STATE_UNINITIALIZED, kvm_clock_data, kvm_cpuid_entry2, kvm_mp_state, kvm_msr_entry,
};
use kvm_ioctls::{VcpuFd, VmFd};
use tracing::{debug, warn};

use super::arch_capabilities::{self, ARCH_CAPABILITIES};
use super::clock::{self, Away, Elapsed, Instant, TscReading};
use super::host::HostCpu;
use super::msrs::{self, MSR_KVM_SYSTEM_TIME, MSR_TSC, MsrAccess};
use super::{features, kvm_fault, lapic, profile, tsc_rate};
use crate::save::description::AbsentVcpu;
use crate::save::{SavedClock, SavedVcpu, bad, msr_entry};
use crate::sys::caps::Caps;
use crate::sys::time::realtime_ns;

/// Control-flow enforcement of user mode, and its bit for shadow stacks (Intel SDM volume 1, 17.2).
const MSR_U_CET: u32 = 0x6a0;
const SH_STK_EN: u64 = 1;
/// The privilege level of user processes.
const USER: u8 = 3;
/// From `MSR_KVM_SYSTEM_TIME_NEW` to `MSR_KVM_PV_EOI_EN`.
const MSRS_KVM_NEW: std::ops::RangeInclusive<u32> = 0x4b56_4d01..=0x4b56_4d04;
const MSR_TSC_DEADLINE: u32 = 0x6e0;
const MSR_MISC_ENABLE: u32 = 0x1a0;
const MISC_ENABLE_FAST_STRING: u64 = 1;

fn refused(what: &str, error: impl std::fmt::Display) -> ApiError {
    bad(format!("KVM refuses the saved {what}: {error}"))
}

/// Sets the CPUID of a vCPU for a cold start, and the few registers that matter before the kernel runs.
/// `arch_capabilities`: the value of that register, if not KVM's.
pub fn init(
    vcpu: &VcpuFd,
    cpuid: &[kvm_cpuid_entry2],
    arch_capabilities: Option<u64>,
) -> Result<(), ApiError> {
    set_cpuid(vcpu, cpuid).map_err(|error| kvm_fault("set CPUID", error))?;
    if let Some(value) = arch_capabilities
        && vcpu.write_msrs(&[msr_entry(ARCH_CAPABILITIES, value)])?.is_some()
    {
        // With KVM's value the guest would be unprotected on other hosts.
        return Err(kvm_fault("set ARCH_CAPABILITIES", "refused"));
    }
    prepare_for_kernel(vcpu)
}

/// Sets the registers that a kernel expects firmware to have set.
pub(super) fn prepare_for_kernel(vcpu: &VcpuFd) -> Result<(), ApiError> {
    let entry = msr_entry(MSR_MISC_ENABLE, MISC_ENABLE_FAST_STRING);
    if vcpu.write_msrs(&[entry])?.is_some() {
        debug!("KVM refuses MISC_ENABLE; string operations may be slower");
    }
    let mut lapic = vcpu
        .get_lapic()
        .map_err(|error| kvm_fault("read the local APIC", error))?;
    lapic::set_local_interrupts(&mut lapic);
    vcpu.set_lapic(&lapic)
        .map_err(|error| kvm_fault("set the local APIC", error))
}

/// Gives a vCPU that has not run the TSC rate that the `optional` features ask for, if this host can scale to it.
pub fn init_tsc(vcpu: &VcpuFd, caps: &Caps, optional: &[String]) -> Result<(), ApiError> {
    let host_khz = vcpu.get_tsc_khz().unwrap_or(0);
    // Also within KVM's tolerance: it then does not scale, but reports the requested rate, which placement compares.
    let Some(khz) =
        tsc_rate::requested_khz(optional).filter(|khz| caps.tsc_control && ![0, host_khz].contains(khz))
    else {
        return Ok(());
    };
    vcpu.set_tsc_khz(khz)
        .map_err(|error| kvm_fault("set the TSC rate", error))?;
    // The offset is still the one for the host's rate. KVM gives equal offsets to all vCPUs whose TSC is set to 0.
    match vcpu.write_msrs(&[msr_entry(MSR_TSC, 0)])? {
        Some(_) => Err(kvm_fault("set the TSC", "refused")),
        None => Ok(()),
    }
}

/// Makes a vCPU that has never run wait for INIT. KVM has kept the INIT and SIPI of earlier broadcasts, which would start it
/// in memory that the guest has reused.
pub fn await_init(vcpu: &VcpuFd) -> Result<(), ApiError> {
    // Reading makes KVM process them.
    vcpu.get_mp_state()
        .map_err(|error| kvm_fault("read mp_state", error))?;
    let mp_state = KVM_MP_STATE_UNINITIALIZED;
    vcpu.set_mp_state(kvm_mp_state { mp_state })
        .map_err(|error| kvm_fault("set mp_state", error))
}

/// Sets CPUID.
fn set_cpuid(vcpu: &VcpuFd, entries: &[kvm_cpuid_entry2]) -> Result<(), String> {
    let cpuid = CpuId::from_entries(entries).map_err(|error| format!("{error:?}"))?;
    vcpu.set_cpuid2(&cpuid).map_err(|error| error.to_string())
}

/// Selects the MSRs by which the guest has told KVM where to write in its memory: its clock, stolen time, page-ready
/// events, end of interrupt (Documentation/virt/kvm/x86/msr.rst). Not the wall clock, which KVM writes only once, on
/// request.
pub fn written_through(msrs: &[kvm_msr_entry]) -> Vec<kvm_msr_entry> {
    let through =
        |msr: &&kvm_msr_entry| msr.index == MSR_KVM_SYSTEM_TIME || MSRS_KVM_NEW.contains(&msr.index);
    msrs.iter().filter(through).copied().collect()
}

/// Sets these MSRs again, since memory was read-only when the vCPU was restored.
pub fn restore_written_through(vcpu: &VcpuFd, msrs: &[kvm_msr_entry]) -> Result<(), ApiError> {
    msrs::restore(vcpu, msrs, &[])
}

/// Reads a stopped vCPU's state. `cpuid` is the one that was set: on hosts without hardware virtualization
/// `KVM_GET_CPUID2` returns that of the host's CPU instead.
pub fn save(
    vcpu: &VcpuFd,
    caps: &Caps,
    msr_indices: &[u32],
    cpuid: &[kvm_cpuid_entry2],
) -> Result<SavedVcpu, ApiError> {
    let mp_state = vcpu
        .get_mp_state()
        .map_err(|error| kvm_fault("read mp_state", error))?;
    let regs = vcpu
        .get_regs()
        .map_err(|error| kvm_fault("read registers", error))?;
    let sregs = vcpu
        .get_sregs()
        .map_err(|error| kvm_fault("read system registers", error))?;
    let xsave = vcpu.get_xsave().map_err(|error| kvm_fault("read XSAVE", error))?;
    let xcrs = if caps.xcrs {
        Some(
            vcpu.get_xcrs()
                .map_err(|error| kvm_fault("read extended control registers", error))?,
        )
    } else {
        None
    };
    let debug_regs = vcpu
        .get_debug_regs()
        .map_err(|error| kvm_fault("read debug registers", error))?;
    let msrs = vcpu.read_msrs(msr_indices)?;
    let lapic = vcpu
        .get_lapic()
        .map_err(|error| kvm_fault("read the local APIC", error))?;
    let tsc_khz = saved_tsc_khz(vcpu, caps);
    let tsc_offset = offset::get(vcpu);
    let events = vcpu
        .get_vcpu_events()
        .map_err(|error| kvm_fault("read events", error))?;
    Ok(SavedVcpu {
        mp_state,
        regs,
        sregs,
        xsave: Box::new(xsave),
        xcrs,
        debug_regs,
        lapic: Box::new(lapic),
        events,
        msrs,
        cpuid: cpuid.to_vec(),
        tsc_khz,
        tsc_offset,
    })
}

fn saved_tsc_khz(vcpu: &VcpuFd, caps: &Caps) -> u32 {
    if caps.tsc_khz {
        vcpu.get_tsc_khz().unwrap_or(0)
    } else {
        0
    }
}

/// Reads what distinguishes a vCPU that has never run from a new one, apart from its CPUID. A pending INIT or SIPI is
/// left out, because [`await_init`] drops it anyway.
pub(super) fn describe_absent(
    vcpu: &VcpuFd,
    caps: &Caps,
    msr_indices: &[u32],
) -> Result<AbsentVcpu, ApiError> {
    let mut indices = msr_indices.to_vec();
    indices.retain(|index| msrs::describes_cpu(*index));
    Ok(AbsentVcpu {
        msrs: vcpu.read_msrs(&indices)?,
        tsc_khz: saved_tsc_khz(vcpu, caps),
        tsc_offset: offset::get(vcpu),
    })
}

/// Sets the CPUID of a new vCPU before its state arrives. An `absent` one then lacks only its TSC.
pub(super) fn prepare(
    vcpu: &VcpuFd,
    cpuid: &[kvm_cpuid_entry2],
    absent: Option<&AbsentVcpu>,
) -> Result<(), ApiError> {
    set_cpuid(vcpu, cpuid).map_err(|error| refused("CPUID", error))?;
    let Some(absent) = absent else {
        return Ok(());
    };
    msrs::restore(vcpu, &absent.msrs, cpuid)?;
    prepare_for_kernel(vcpu)
}

/// How to set the TSC of restored vCPUs, computed once for the VM.
#[derive(Debug)]
pub struct TscPlan {
    source: Option<Instant>,
    target: Option<Instant>,
    /// When `target` was read.
    read_at: std::time::Instant,
    elapsed_ns: u64,
    /// Source and target at the guest's rate, from the first vCPU: KVM keeps the guest's clock stable only if all
    /// offsets are equal.
    at_guest_rate: OnceLock<(Instant, Instant)>,
}

impl TscPlan {
    /// The guest's time since it was saved, nanoseconds.
    pub fn elapsed_ns(&self) -> u64 {
        self.elapsed_ns + u64::try_from(self.read_at.elapsed().as_nanos()).unwrap_or(0)
    }

    /// The two instants at the guest's rate. `saved` and `here` are readings of the vCPU that is restored.
    fn at_guest_rate(
        &self,
        saved: TscReading,
        here: impl FnOnce(u64) -> Option<TscReading>,
        khz: u64,
    ) -> Option<(Instant, Instant)> {
        if let Some(known) = self.at_guest_rate.get() {
            return Some(*known);
        }
        let later_ns = u64::try_from(self.read_at.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let source = clock::at_guest_rate(self.source?, saved, khz);
        let target = clock::at_guest_rate(self.target?, here(later_ns)?, khz);
        Some(*self.at_guest_rate.get_or_init(|| (source, target)))
    }
}

/// Reads the guest's clock; its vCPUs must be stopped.
pub fn save_clock(vm: &VmFd) -> Result<SavedClock, ApiError> {
    let before = realtime_ns();
    let data = vm
        .get_clock()
        .map_err(|error| kvm_fault("read the clock", error))?;
    Ok(SavedClock {
        kvmclock_ns: data.clock,
        realtime_ns: if data.flags & KVM_CLOCK_REALTIME != 0 {
            data.realtime
        } else {
            before
        },
        host_tsc: (data.flags & KVM_CLOCK_HOST_TSC != 0).then_some(data.host_tsc),
    })
}

/// Advances the guest's clock by the blackout, before any vCPU is restored.
pub fn restore_clock(vm: &VmFd, caps: &Caps, saved: &SavedClock, away: Away) -> Result<TscPlan, ApiError> {
    let now_ns = realtime_ns();
    let elapsed = away.elapsed(saved.realtime_ns, now_ns);
    if let Elapsed::Clamped(ns) = elapsed {
        let says_ms = (i128::from(now_ns) - i128::from(saved.realtime_ns)) / 1_000_000;
        warn!(
            "the clocks of this host and of the host that saved the guest differ: by these clocks the \
             guest was paused for {says_ms} ms, but {} ms were measured here. Synchronize the hosts' \
             clocks",
            ns / 1_000_000
        );
    }
    // Left to KVM if possible: it computes the blackout at the instant of setting.
    let by_kvm = caps.clock_realtime && matches!(elapsed, Elapsed::Measured(_));
    let data = if by_kvm {
        kvm_clock_data {
            clock: saved.kvmclock_ns,
            flags: KVM_CLOCK_REALTIME,
            realtime: saved.realtime_ns,
            ..Default::default()
        }
    } else {
        kvm_clock_data {
            clock: saved.kvmclock_ns.saturating_add(elapsed.ns()),
            ..Default::default()
        }
    };
    vm.set_clock(&data).map_err(|error| refused("clock", error))?;
    let now = vm
        .get_clock()
        .map_err(|error| kvm_fault("read the clock", error))?;
    let read_at = std::time::Instant::now();
    let instant = |kvmclock_ns, host_tsc| Instant {
        kvmclock_ns,
        host_tsc,
    };
    Ok(TscPlan {
        source: saved.host_tsc.map(|tsc| instant(saved.kvmclock_ns, tsc)),
        target: (now.flags & KVM_CLOCK_HOST_TSC != 0).then(|| instant(now.clock, now.host_tsc)),
        read_at,
        elapsed_ns: elapsed.ns(),
        at_guest_rate: OnceLock::new(),
    })
}

/// Restores a vCPU.
pub fn restore(vcpu: &VcpuFd, caps: &Caps, saved: &SavedVcpu, plan: &TscPlan) -> Result<(), ApiError> {
    prepare(vcpu, &saved.cpuid, None)?;
    restore_prepared(vcpu, caps, saved, plan)
}

/// Restores a vCPU that has its CPUID.
pub(super) fn restore_prepared(
    vcpu: &VcpuFd,
    caps: &Caps,
    saved: &SavedVcpu,
    plan: &TscPlan,
) -> Result<(), ApiError> {
    let host_khz = vcpu.get_tsc_khz().unwrap_or(0);
    let changes_rate = tsc_rate::changes(&saved.cpuid, saved.tsc_khz, host_khz, caps.tsc_control)?;
    let mut mp_state = saved.mp_state;
    // KVM writes the new rate into a vCPU's kvmclock page only when that vCPU enters the guest, and Linux processes read
    // the first vCPU's page on all of them. A guest tolerates an early end of `hlt`.
    if changes_rate && mp_state.mp_state == KVM_MP_STATE_HALTED {
        mp_state.mp_state = KVM_MP_STATE_RUNNABLE;
    }
    vcpu.set_mp_state(mp_state)
        .map_err(|error| refused("mp_state", error))?;
    vcpu.set_regs(&saved.regs)
        .map_err(|error| refused("registers", error))?;
    vcpu.set_sregs(&saved.sregs)
        .map_err(|error| refused("system registers", error))?;
    xsave::set(vcpu, &saved.xsave).map_err(|error| refused("XSAVE state", error))?;
    match &saved.xcrs {
        Some(xcrs) if caps.xcrs => {
            vcpu.set_xcrs(xcrs)
                .map_err(|error| refused("extended control registers", error))?;
        }
        Some(_) => warn!("the source saved extended control registers, this host's KVM cannot set them"),
        None => {}
    }
    vcpu.set_debug_regs(&saved.debug_regs)
        .map_err(|error| refused("debug registers", error))?;
    vcpu.set_lapic(&saved.lapic)
        .map_err(|error| refused("local APIC", error))?;
    restore_tsc(vcpu, caps, SavedTsc::of(saved), plan)?;
    let (deadline, rest): (Vec<_>, Vec<_>) = saved
        .msrs
        .iter()
        .filter(|msr| msr.index != MSR_TSC)
        .partition(|msr| msr.index == MSR_TSC_DEADLINE);
    msrs::restore(vcpu, &rest, &saved.cpuid)?;
    let to_restore = |msr: &kvm_msr_entry| lapic::deadline_to_restore(msr.data, &saved.lapic);
    let deadline: Vec<_> = deadline
        .iter()
        .map(|msr| msr_entry(msr.index, to_restore(msr)))
        .collect();
    msrs::restore(vcpu, &deadline, &saved.cpuid)?;
    vcpu.set_vcpu_events(&saved.events)
        .map_err(|error| refused("events", error))
}

/// Sets the TSC of a [prepared](prepare) absent vCPU, after the `first` vCPU was restored.
pub(super) fn restore_absent(
    vcpu: &VcpuFd,
    caps: &Caps,
    absent: &AbsentVcpu,
    first: &SavedVcpu,
    plan: &TscPlan,
) -> Result<(), ApiError> {
    let tsc = SavedTsc {
        khz: absent.tsc_khz,
        offset: absent.tsc_offset,
        ..SavedTsc::of(first)
    };
    restore_tsc(vcpu, caps, tsc, plan)
}

/// A vCPU's TSC at the save.
#[derive(Clone, Copy)]
struct SavedTsc {
    khz: u32,
    value: Option<u64>,
    offset: Option<i64>,
}

impl SavedTsc {
    fn of(vcpu: &SavedVcpu) -> Self {
        Self {
            khz: vcpu.tsc_khz,
            value: vcpu
                .msrs
                .iter()
                .find(|msr| msr.index == MSR_TSC)
                .map(|msr| msr.data),
            offset: vcpu.tsc_offset,
        }
    }
}

fn restore_tsc(vcpu: &VcpuFd, caps: &Caps, saved: SavedTsc, plan: &TscPlan) -> Result<(), ApiError> {
    if caps.tsc_control && saved.khz != 0 && vcpu.get_tsc_khz().ok() != Some(saved.khz) {
        vcpu.set_tsc_khz(saved.khz)
            .map_err(|error| refused("TSC rate", error))?;
    }
    let khz = if saved.khz != 0 {
        saved.khz
    } else {
        vcpu.get_tsc_khz().unwrap_or(0)
    };
    let khz = u64::from(khz);
    let Some(tsc) = saved.value else {
        return Ok(());
    };
    // Once the instants are known, the offset is enough. A write to the MSR could begin a new generation of TSCs in KVM,
    // and then the vCPUs that other threads have restored would no longer count as matched.
    if saved.offset.is_none() || plan.at_guest_rate.get().is_none() {
        let value = clock::target_tsc(tsc, plan.elapsed_ns, khz);
        msrs::restore(vcpu, &[msr_entry(MSR_TSC, value)], &[])?;
    }
    let Some(source_offset) = saved.offset else {
        return Ok(());
    };
    let there = TscReading {
        value: tsc,
        offset: source_offset,
        later_ns: 0,
    };
    let here = |later_ns| {
        let tsc = vcpu.read_msrs(&[MSR_TSC]).ok()?;
        Some(TscReading {
            value: tsc.first()?.data,
            offset: offset::get(vcpu)?,
            later_ns,
        })
    };
    if let Some((source, target)) = plan.at_guest_rate(there, here, khz) {
        let new = clock::target_tsc_offset(source_offset, source, target, khz);
        offset::set(vcpu, new).map_err(|error| refused("TSC offset", error))?;
    }
    Ok(())
}

/// Refuses a guest that uses features that this host lacks; the error lists them.
pub fn check_cpuid(saved: &[SavedVcpu], host: &HostCpu, guests: CpuProfile) -> Result<(), ApiError> {
    for vcpu in saved {
        check_features(&vcpu.cpuid, &vcpu.msrs, host, guests)?;
        let shadows = vcpu
            .msrs
            .iter()
            .any(|msr| msr.index == MSR_U_CET && msr.data & SH_STK_EN != 0);
        if shadows && vcpu.sregs.ss.dpl == USER {
            return Err(bad(
                "a guest process uses a shadow stack, whose pointer cannot be saved: try again, or stop \
                 and start the VM to hide shadow stacks from the guest"
                    .to_owned(),
            ));
        }
    }
    Ok(())
}

/// Refuses a vCPU whose CPUID or MSRs show features that this host lacks.
pub(super) fn check_features(
    cpuid: &[kvm_cpuid_entry2],
    msrs: &[kvm_msr_entry],
    host: &HostCpu,
    guests: CpuProfile,
) -> Result<(), ApiError> {
    let (there, here) = (features::vendor(cpuid), features::vendor(&host.cpuid));
    if !there.is_empty() && !can_go_on(&there, &here) {
        return Err(bad(format!(
            "the guest was started on a CPU of {there:?}, this host's is of {here:?}, which has other instructions and registers"
        )));
    }
    let mut missing = features::missing(cpuid, &host.cpuid);
    missing.retain(|name| !FEATURES_NOT_REQUIRED.contains(name));
    // Earlier VMMs may have brought such a guest here without them, and it must remain able to leave that VMM.
    if guests == CpuProfile::Host {
        missing.retain(|name| !FEATURES_NAMED_LATER.contains(name));
    }
    if profile::shows_arch_capabilities(cpuid) {
        let seen = msrs.iter().find(|msr| msr.index == ARCH_CAPABILITIES);
        let seen = seen.map_or(0, |msr| msr.data);
        // A guest of the profile `host` chooses its protection by KVM's values.
        let may_use_ibrs = guests == CpuProfile::Host || host.has_safe_enhanced_ibrs(cpuid);
        missing.extend(arch_capabilities::missing(
            seen,
            host.arch_capabilities,
            may_use_ibrs,
        ));
    }
    if !missing.is_empty() {
        return Err(bad(format!(
            "the guest uses CPU features that this host lacks: {}",
            missing.join(", ")
        )));
    }
    Ok(())
}

#[allow(unsafe_code, reason = "the structure may be shorter than what KVM reads")]
pub(super) mod xsave {
    use kvm_bindings::kvm_xsave;
    use kvm_ioctls::VcpuFd;

    pub fn set(vcpu: &VcpuFd, xsave: &kvm_xsave) -> Result<(), kvm_ioctls::Error> {
        // SAFETY: KVM reads more than the 4 KiB of `kvm_xsave` only for a guest with dynamically enabled features (AMX), and
        // this process never asks for the permission that these need (`arch_prctl(ARCH_REQ_XCOMP_GUEST_PERM)`).
        unsafe { vcpu.set_xsave(xsave) }
    }
}

/// `KVM_VCPU_TSC_OFFSET`, an attribute of the vCPU, for which `kvm-ioctls` has no wrappers on x86.
#[allow(unsafe_code, reason = "ioctls that no crate wraps")]
mod offset {
    use std::io;

    use kvm_bindings::{KVM_VCPU_TSC_CTRL, KVM_VCPU_TSC_OFFSET, KVMIO, kvm_device_attr};
    use kvm_ioctls::VcpuFd;
    use vmm_sys_util::ioctl::ioctl_with_ref;
    use vmm_sys_util::ioctl_iow_nr;

    ioctl_iow_nr!(KVM_SET_DEVICE_ATTR, KVMIO, 0xe1, kvm_device_attr);
    ioctl_iow_nr!(KVM_GET_DEVICE_ATTR, KVMIO, 0xe2, kvm_device_attr);

    fn attr(value: *const i64) -> kvm_device_attr {
        kvm_device_attr {
            flags: 0,
            group: KVM_VCPU_TSC_CTRL,
            attr: u64::from(KVM_VCPU_TSC_OFFSET),
            addr: value as u64,
        }
    }

    /// The offset, where it can be read.
    pub fn get(vcpu: &VcpuFd) -> Option<i64> {
        let mut value = 0i64;
        let attr = attr(&raw mut value);
        // SAFETY: the kernel writes eight bytes to `addr`, which is a live `i64`.
        let done = unsafe { ioctl_with_ref(vcpu, KVM_GET_DEVICE_ATTR(), &attr) };
        (done == 0).then_some(value)
    }

    /// Sets the offset.
    pub fn set(vcpu: &VcpuFd, value: i64) -> io::Result<()> {
        // SAFETY: the kernel reads eight bytes from `addr`, which is a live `i64`.
        match unsafe { ioctl_with_ref(vcpu, KVM_SET_DEVICE_ATTR(), &attr(&raw const value)) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A vCPU of a guest that was told this by `IA32_ARCH_CAPABILITIES`.
    fn told(register: u64) -> SavedVcpu {
        let leaf_7 = kvm_cpuid_entry2 {
            function: 7,
            edx: 1 << 29,
            ..Default::default()
        };
        SavedVcpu {
            msrs: vec![msr_entry(ARCH_CAPABILITIES, register)],
            cpuid: vec![leaf_7],
            ..crate::save::tests::sample(1).vcpus.remove(0)
        }
    }

    #[test]
    fn a_guest_of_any_profile_is_refused_where_an_immunity_is_missing_that_it_was_told() {
        const IBRS_ALL: u64 = 1 << 1;
        const MDS_NO: u64 = 1 << 5;
        let host = |arch_capabilities, needs_bhi_ctrl| HostCpu {
            cpuid: Vec::new(),
            arch_capabilities,
            needs_bhi_ctrl,
        };
        let guest = [told(IBRS_ALL | MDS_NO)];
        for profile in [CpuProfile::Baseline, CpuProfile::Host] {
            let fault = check_cpuid(&guest, &host(IBRS_ALL, false), profile).unwrap_err();
            assert!(fault.message.ends_with("lacks: mds_no"), "{fault}");
            check_cpuid(&guest, &host(IBRS_ALL | MDS_NO, false), profile).unwrap();
        }
        // A guest of a level cannot protect itself there; one that sees everything sees the control for it, too.
        let newer = host(IBRS_ALL | MDS_NO, true);
        check_cpuid(&guest, &newer, CpuProfile::Baseline).unwrap_err();
        check_cpuid(&guest, &newer, CpuProfile::Host).unwrap();
        check_cpuid(&[told(MDS_NO)], &newer, CpuProfile::Baseline).unwrap();
    }
}
