//! Determines what the host offers: capacity, CPU features and KVM capabilities.

use std::fs;
use std::io;
use std::path::Path;

use drover_proto::v1::{HardwareId, HostCapacity};
use kvm_ioctls::Kvm;

use super::meter::numbers;

/// Memory reserved for every host, MiB: kernel, agent and controller.
const HOST_RESERVE_MIB: u64 = 512;
/// Fraction of memory reserved for overhead that grows with the guests: with small pages, the page tables of the VMMs
/// and of KVM take 1/256 of their memory; the rest is for the VMMs themselves and for their disks' dirty pages.
const HOST_RESERVE_DIVISOR: u64 = 32;

/// KVM capabilities that VMMs use or report, named as in the kernel's header without the prefix.
const KVM_CAPS: [(&str, u32); 34] = {
    use kvm_bindings::*;
    [
        ("adjust_clock", KVM_CAP_ADJUST_CLOCK),
        ("coalesced_mmio", KVM_CAP_COALESCED_MMIO),
        ("debugregs", KVM_CAP_DEBUGREGS),
        ("dirty_log_ring", KVM_CAP_DIRTY_LOG_RING),
        ("dirty_log_ring_acq_rel", KVM_CAP_DIRTY_LOG_RING_ACQ_REL),
        ("exception_payload", KVM_CAP_EXCEPTION_PAYLOAD),
        ("exit_on_emulation_failure", KVM_CAP_EXIT_ON_EMULATION_FAILURE),
        ("ext_cpuid", KVM_CAP_EXT_CPUID),
        ("get_msr_features", KVM_CAP_GET_MSR_FEATURES),
        ("get_tsc_khz", KVM_CAP_GET_TSC_KHZ),
        ("immediate_exit", KVM_CAP_IMMEDIATE_EXIT),
        ("ioeventfd", KVM_CAP_IOEVENTFD),
        ("irq_routing", KVM_CAP_IRQ_ROUTING),
        ("irqchip", KVM_CAP_IRQCHIP),
        ("irqfd", KVM_CAP_IRQFD),
        ("kvmclock_ctrl", KVM_CAP_KVMCLOCK_CTRL),
        ("manual_dirty_log_protect2", KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2),
        ("mp_state", KVM_CAP_MP_STATE),
        ("nested_state", KVM_CAP_NESTED_STATE),
        ("pit2", KVM_CAP_PIT2),
        ("pit_state2", KVM_CAP_PIT_STATE2),
        ("readonly_mem", KVM_CAP_READONLY_MEM),
        ("set_identity_map_addr", KVM_CAP_SET_IDENTITY_MAP_ADDR),
        ("set_tss_addr", KVM_CAP_SET_TSS_ADDR),
        ("split_irqchip", KVM_CAP_SPLIT_IRQCHIP),
        ("sync_regs", KVM_CAP_SYNC_REGS),
        ("tsc_control", KVM_CAP_TSC_CONTROL),
        ("tsc_deadline_timer", KVM_CAP_TSC_DEADLINE_TIMER),
        ("user_memory", KVM_CAP_USER_MEMORY),
        ("vcpu_events", KVM_CAP_VCPU_EVENTS),
        ("x2apic_api", KVM_CAP_X2APIC_API),
        ("x86_smm", KVM_CAP_X86_SMM),
        ("xcrs", KVM_CAP_XCRS),
        ("xsave", KVM_CAP_XSAVE),
    ]
};

/// A function that returns KVM's capabilities, such as [`kvm_caps`].
pub type KvmQuery = fn() -> Result<Vec<String>, kvm_ioctls::Error>;

/// The host's capacity; configured values take precedence over measured ones.
pub fn capacity(memory_mib: Option<u64>, cpus: Option<u32>) -> io::Result<HostCapacity> {
    let cpus = match cpus {
        Some(configured) => configured,
        None => u32::try_from(std::thread::available_parallelism()?.get()).unwrap_or(u32::MAX),
    };
    Ok(HostCapacity {
        cpus,
        memory_mib: guest_memory_mib(&fs::read_to_string("/proc/meminfo")?, memory_mib)?,
    })
}

/// Memory for guests: as configured, but no more than the host has. `meminfo`: the text of `/proc/meminfo`, whose
/// `MemTotal` is in KiB (proc_meminfo(5)).
fn guest_memory_mib(meminfo: &str, configured: Option<u64>) -> io::Result<u64> {
    let [total_kib] =
        numbers(meminfo, "MemTotal:").ok_or_else(|| io::Error::other("/proc/meminfo has no MemTotal"))?;
    let total_mib = total_kib / 1024;
    match configured {
        // Only warn: refusing to start would freeze the running VMs.
        Some(configured) if configured > total_mib => {
            tracing::warn!(
                "memory_mib is {configured}, but this host has {total_mib} MiB; guests may use {total_mib} MiB"
            );
            Ok(total_mib)
        }
        Some(configured) => Ok(configured),
        None => {
            let reserve_mib = HOST_RESERVE_MIB + total_mib / HOST_RESERVE_DIVISOR;
            Ok(total_mib.saturating_sub(reserve_mib).max(1))
        }
    }
}

/// The CPU's features and its vendor, with the kernel's names, sorted.
pub fn cpu_features() -> io::Result<Vec<String>> {
    Ok(features_of(&fs::read_to_string("/proc/cpuinfo")?))
}

fn features_of(cpuinfo: &str) -> Vec<String> {
    let of = |key| {
        let value = |line: &str| Some(line.strip_prefix(key)?.trim_start().strip_prefix(':')?.to_owned());
        cpuinfo.lines().find_map(value).unwrap_or_default()
    };
    let mut names: Vec<String> = [of("flags"), of("vendor_id")]
        .iter()
        .flat_map(|value| value.split_whitespace())
        .map(str::to_owned)
        .collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// KVM's capabilities, sorted. Fails if KVM cannot be used.
pub fn kvm_caps() -> Result<Vec<String>, kvm_ioctls::Error> {
    let kvm = Kvm::new()?;
    let has = |cap: u32| kvm.check_extension_raw(cap.into()) > 0;
    let mut names: Vec<String> = KVM_CAPS
        .iter()
        .filter(|(_, cap)| has(*cap))
        .map(|(name, _)| (*name).to_owned())
        .collect();
    names.sort_unstable();
    Ok(names)
}

/// The kernel's boot id.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned())
}

/// The machine's UUID and serial numbers from `dmi`, the folder of SMBIOS values in sysfs. `None` if there are none, as in
/// a VM without firmware. Only root may read them, unless `drover-hardware.conf` of the package is in effect.
pub(crate) fn id(dmi: &Path) -> Option<HardwareId> {
    let read = |name: &str| match fs::read_to_string(dmi.join(name)) {
        Ok(text) => Some(text.trim().to_owned()),
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::info!(%error, "cannot read {}/{name}, so it is not compared with a BMC", dmi.display());
            }
            None
        }
    };
    let id = HardwareId {
        uuid: read("product_uuid").unwrap_or_default(),
        // Omit `chassis_serial`, which all blades of a chassis share.
        serials: ["product_serial", "board_serial"]
            .into_iter()
            .filter_map(read)
            .collect(),
    };
    (id != HardwareId::default()).then_some(id)
}

#[cfg(test)]
mod tests {
    use drover_capabilities::{Capability, require};

    use super::*;

    #[test]
    fn hardware_id_has_the_values_that_can_be_read() {
        let dmi = tempfile::tempdir().unwrap();
        assert_eq!(id(dmi.path()), None);
        fs::write(dmi.path().join("product_uuid"), "a-b\n").unwrap();
        fs::write(dmi.path().join("product_serial"), [0xff; 8]).unwrap();
        fs::write(dmi.path().join("board_serial"), "ZM19 \n").unwrap();
        let read = id(dmi.path()).unwrap();
        assert_eq!(read.uuid, "a-b");
        assert_eq!(read.serials, ["ZM19"]);
    }

    #[test]
    fn cpu_count_is_configured_or_measured() {
        assert_eq!(capacity(Some(1), Some(2)).unwrap().cpus, 2);
        let measured = capacity(None, None).unwrap();
        assert!(measured.cpus >= 1 && measured.memory_mib >= 1);
    }

    #[test]
    fn cpu_features_include_the_vendor() {
        let cpuinfo = "processor\t: 0\nvendor_id\t: GenuineIntel\nflags\t\t: sse2 avx sse2\n";
        assert_eq!(features_of(cpuinfo), ["GenuineIntel", "avx", "sse2"]);
        assert!(features_of("").is_empty());
    }

    #[test]
    fn configured_guest_memory_is_capped_at_host_memory() {
        let meminfo = "MemTotal:        8388608 kB\nMemFree: 1 kB\n";
        let guests = |configured| guest_memory_mib(meminfo, configured).unwrap();
        assert_eq!(
            [guests(None), guests(Some(8192)), guests(Some(999_999))],
            [8192 - 768, 8192, 8192]
        );
        let large = guest_memory_mib("MemTotal: 536870912 kB\n", None).unwrap();
        assert_eq!((512 << 10) - large, 16_896, "page tables alone take 2048 MiB");
        assert_eq!(guest_memory_mib("MemTotal: 1024 kB\n", None).unwrap(), 1);
        assert!(guest_memory_mib("MemFree: 1 kB\n", None).is_err());
    }

    #[test]
    fn cpu_features_are_sorted_and_unique() {
        let text = "processor: 0\nflags\t\t: sse2 fpu sse2 avx\n\nprocessor: 1\nflags\t\t: other\n";
        assert_eq!(features_of(text), ["avx", "fpu", "sse2"]);
        assert!(features_of("no flags").is_empty());
    }

    #[test]
    fn local_kvm_reports_the_capabilities_a_vmm_needs() {
        if !require(&[Capability::Kvm]) {
            return;
        }
        let caps = kvm_caps().unwrap();
        for needed in ["user_memory", "irqchip"] {
            assert!(
                caps.iter().any(|cap| cap == needed),
                "{needed} is missing in {caps:?}"
            );
        }
        assert!(caps.is_sorted());
    }
}
