//! Checks of the kernel's settings. `read` returns the content of a procfs or sysfs file, or an empty string.

use std::path::Path;

use drover_proto::v1::HostCheck;

use crate::host::numa::{Node, has_choice};

const SHMEM_ENABLED: &str = "/sys/kernel/mm/transparent_hugepage/shmem_enabled";

/// Checks that KVM works and uses nested paging. `error`: why `/dev/kvm` cannot be used.
pub fn kvm(error: Option<kvm_ioctls::Error>, read: &impl Fn(&str) -> String) -> HostCheck {
    if let Some(error) = error {
        let remedy = "modprobe kvm_intel or kvm_amd, and add the agent's user to the group kvm";
        return HostCheck::failed("kvm", format!("/dev/kvm cannot be used: {error}"), remedy);
    }
    for (module, parameter) in [("kvm_intel", "ept"), ("kvm_amd", "npt")] {
        match read(&format!("/sys/module/{module}/parameters/{parameter}")).as_str() {
            "" => {}
            "Y" | "1" => return HostCheck::ok("kvm", format!("{module}, with nested paging")),
            _ => {
                return HostCheck::warning(
                    "kvm",
                    "nested paging is off, so guests' page faults and process switches are slow",
                    format!(
                        "remove {parameter}=0 of {module} from /etc/modprobe.d and the kernel's command line"
                    ),
                );
            }
        }
    }
    HostCheck::warning(
        "kvm",
        "KVM does not use hardware virtualization, so Linux guests are slow or do not boot",
        "enable VT-x or AMD-V in the firmware, or nested virtualization if this host is a VM",
    )
}

/// Checks huge pages. `wanted`: enabled in the configuration. `may_mount`: VMMs can mount a tmpfs with huge pages.
pub fn huge_pages(wanted: bool, may_mount: bool, read: &impl Fn(&str) -> String) -> HostCheck {
    const SMALL: &str = "guests get only pages of 4 KiB, which makes them slower";
    let choices = read(SHMEM_ENABLED);
    let chosen = choices.split(['[', ']']).nth(1);
    match chosen {
        _ if !wanted => HostCheck::ok(
            "huge-pages",
            "switched off by huge_pages in the agent's configuration",
        ),
        None => HostCheck::warning(
            "huge-pages",
            SMALL,
            "use a kernel with CONFIG_TRANSPARENT_HUGEPAGE",
        ),
        Some(setting) if setting == "deny" || setting == "never" && !may_mount => HostCheck::warning(
            "huge-pages",
            SMALL,
            format!(
                "echo 'w {SHMEM_ENABLED} - - - - advise' > /etc/tmpfiles.d/drover-agent.conf; systemd-tmpfiles --create drover-agent.conf"
            ),
        ),
        Some(_) => HostCheck::ok("huge-pages", "guests get pages of 2 MiB"),
    }
}

/// Lists the NUMA nodes. `wanted`: placement is enabled. `has_policy`: the agent has a memory policy.
pub(super) fn numa(wanted: bool, has_policy: bool, nodes: &[Node]) -> HostCheck {
    let placement = if !has_choice(nodes) {
        "VMs run on the only node with CPUs"
    } else if !wanted {
        "placement is switched off by numa in the agent's configuration"
    } else if has_policy {
        "VMs inherit the agent's memory policy"
    } else {
        "a VM that fits into one node stays there"
    };
    let describe = |node: &Node| {
        format!(
            "node {}: {} CPUs, {} MiB",
            node.id,
            node.cpus.len(),
            node.memory_mib
        )
    };
    let mut parts = vec![placement.to_owned()];
    parts.extend(nodes.iter().map(describe));
    HostCheck::ok("numa", parts.join("; "))
}

/// Warns if swapping is possible: it makes the agent miss heartbeats and stalls guests.
pub fn swap(read: &impl Fn(&str) -> String) -> HostCheck {
    // The first line of /proc/swaps is a header.
    if read("/proc/swaps").lines().count() < 2 {
        return HostCheck::ok("swap", "the host has none");
    }
    let groups = read("/proc/self/cgroup");
    let own = groups
        .lines()
        .find_map(|line| line.strip_prefix("0::"))
        .unwrap_or("/");
    let forbids = |group: &Path| read(&format!("/sys/fs/cgroup{}/memory.swap.max", group.display())) == "0";
    if Path::new(own).ancestors().any(forbids) {
        return HostCheck::ok("swap", "the agent and guests are not swapped");
    }
    HostCheck::warning(
        "swap",
        "the agent and the keeper can be swapped out and miss a lease, which freezes highly available guests",
        "systemctl set-property drover-agent MemorySwapMax=0",
    )
}

/// The state of the clock, or -1 after an error, and its parameters.
#[allow(unsafe_code, reason = "no crate of the workspace wraps adjtimex(2)")]
fn adjtimex() -> (libc::c_int, libc::timex) {
    // SAFETY: `timex` consists of integers, so zeroes are valid; with `modes` 0 the call only writes to it.
    unsafe {
        let mut parameters = std::mem::zeroed::<libc::timex>();
        (libc::adjtimex(&mut parameters), parameters)
    }
}

/// By how much the kernel speeds its clocks up or slows them down, in parts per million. `None`: unknown.
pub(super) fn clock_slew_ppm() -> Option<u64> {
    let (state, parameters) = adjtimex();
    (state != -1).then(|| slew_ppm(&parameters))
}

fn slew_ppm(parameters: &libc::timex) -> u64 {
    let offset_us = match parameters.status & libc::STA_NANO {
        0 => parameters.offset,
        _ => parameters.offset / 1_000,
    };
    // The kernel's PLL corrects this part of the offset each second (`ntp_offset_chunk` in kernel/time/ntp.c).
    let pll_ppm = offset_us >> (2 + parameters.constant.clamp(0, 10));
    // `tick` is the length of 1/100 s in microseconds, and `freq` is in ppm with 16 fractional bits.
    ((parameters.tick - 10_000) * 100 + parameters.freq / 65_536 + pll_ppm).unsigned_abs()
}

/// Checks clock synchronization: migrations advance a guest's clock by the hosts' time difference, and certificates expire.
pub fn clock() -> HostCheck {
    match adjtimex().0 {
        libc::TIME_ERROR => HostCheck::warning(
            "clock",
            "it is not synchronized",
            "install systemd-timesyncd or chrony, then: timedatectl set-ntp true",
        ),
        -1 => {
            let message = format!("not checked: adjtimex: {}", std::io::Error::last_os_error());
            HostCheck::warning("clock", message, "see `timedatectl`")
        }
        _ => HostCheck::ok("clock", "it is synchronized"),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use drover_proto::v1::CheckResult::{self, Failed, Warning};

    use super::*;

    pub(in crate::checks) fn files<'a>(files: &'a [(&str, &str)]) -> impl Fn(&str) -> String + 'a {
        |path| {
            let found = files.iter().find(|(name, _)| *name == path);
            found.map_or_else(String::new, |(_, text)| (*text).to_owned())
        }
    }

    #[test]
    fn slew_includes_the_offset_that_the_pll_corrects() {
        let (_, mut parameters) = adjtimex();
        (parameters.tick, parameters.freq, parameters.constant) = (10_001, 20 << 16, 1);
        for (status, offset, ppm) in [
            (0, 0, 120),
            (0, 400_000, 50_120),
            (libc::STA_NANO, -400_000_000, 49_880),
        ] {
            (parameters.status, parameters.offset) = (status, offset);
            assert_eq!(slew_ppm(&parameters), ppm);
        }
    }

    #[test]
    fn kvm_needs_hardware_with_nested_paging() {
        let ept = "/sys/module/kvm_intel/parameters/ept";
        let with = |list: &[(&str, &str)]| kvm(None, &files(list));
        assert_eq!(with(&[(ept, "Y")]).result(), CheckResult::Ok);
        assert_eq!(
            with(&[("/sys/module/kvm_amd/parameters/npt", "1")]).result(),
            CheckResult::Ok
        );
        assert!(with(&[(ept, "N")]).remedy.contains("ept=0"));
        assert!(with(&[]).remedy.contains("VT-x"));
        let denied = Some(kvm_ioctls::Error::new(libc::EACCES));
        assert_eq!(kvm(denied, &files(&[(ept, "Y")])).result(), Failed);
    }

    #[test]
    fn huge_pages_need_shmem_enabled_or_a_tmpfs_mount() {
        for (setting, may_mount, result) in [
            (
                "always within_size [advise] never deny force",
                false,
                CheckResult::Ok,
            ),
            ("always within_size advise [never] deny force", false, Warning),
            (
                "always within_size advise [never] deny force",
                true,
                CheckResult::Ok,
            ),
            ("always within_size advise never [deny] force", true, Warning),
            ("", true, Warning),
        ] {
            let list = [(SHMEM_ENABLED, setting)];
            assert_eq!(
                huge_pages(true, may_mount, &files(&list)).result(),
                result,
                "{setting}"
            );
            assert_eq!(
                huge_pages(false, may_mount, &files(&list)).result(),
                CheckResult::Ok
            );
        }
    }

    #[test]
    fn the_numa_check_lists_the_nodes_and_says_whether_vms_are_placed() {
        let nodes = [0, 1].map(|id| Node {
            id,
            cpus: [2 * id, 2 * id + 1].into(),
            memory_mib: 512,
        });
        assert_eq!(
            numa(true, false, &nodes).message,
            "a VM that fits into one node stays there; node 0: 2 CPUs, 512 MiB; node 1: 2 CPUs, 512 MiB"
        );
        assert!(numa(false, false, &nodes).message.contains("switched off"));
        assert!(numa(true, true, &nodes).message.contains("memory policy"));
        assert!(numa(true, false, &nodes[..1]).message.contains("only node"));
    }

    #[test]
    fn swap_check_warns_unless_a_parent_cgroup_forbids_swap() {
        let list = [
            ("/proc/self/cgroup", "0::/system.slice/drover-agent.service/agent"),
            (
                "/proc/swaps",
                "Filename Type Size Used Priority\n/dev/sda3 partition 1024 0 -2",
            ),
            (
                "/sys/fs/cgroup/system.slice/drover-agent.service/memory.swap.max",
                "0",
            ),
        ];
        let results = [1, 2, 3].map(|count| swap(&files(&list[..count])).result());
        assert_eq!(results, [CheckResult::Ok, Warning, CheckResult::Ok]);
    }
}
