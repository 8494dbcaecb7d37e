//! Reads the kernel's counters of CPU time and memory. The files are readable also for VMMs of another user.

use std::fs;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostCounters {
    pub(crate) cpus: u32,
    pub(crate) busy_ticks: u64,
    pub(crate) idle_ticks: u64,
    pub(crate) memory_bytes: u64,
}

/// A VMM's counters. CPU times cover only the vCPU threads, so that migration work does not count as guest load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct VmmCounters {
    pub(crate) vcpus: u32,
    pub(crate) run_ns: u64,
    pub(crate) wait_ns: u64,
    pub(crate) memory_bytes: u64,
}

/// Reads CPU and memory counters from procfs. Reads may block.
#[derive(Clone, Debug)]
pub struct Meter {
    /// Mount point of procfs.
    pub(crate) proc: PathBuf,
}

impl Meter {
    /// Reads the host's counters. File formats: proc_stat(5), proc_meminfo(5).
    pub(crate) fn host(&self) -> Option<HostCounters> {
        let stat = fs::read_to_string(self.proc.join("stat")).ok()?;
        let meminfo = fs::read_to_string(self.proc.join("meminfo")).ok()?;
        // `user` and `nice` include the time of guests.
        let [user, nice, system, idle, iowait, irq, softirq, steal] = numbers(&stat, "cpu ")?;
        let ([total_kib], [available_kib]) = (
            numbers(&meminfo, "MemTotal:")?,
            numbers(&meminfo, "MemAvailable:")?,
        );
        Some(HostCounters {
            cpus: stat
                .lines()
                .filter(|line| line.starts_with("cpu"))
                .skip(1)
                .count()
                .try_into()
                .ok()?,
            busy_ticks: [user, nice, system, irq, softirq, steal]
                .into_iter()
                .fold(0, u64::saturating_add),
            idle_ticks: idle.saturating_add(iowait),
            memory_bytes: total_kib.saturating_sub(available_kib).saturating_mul(1024),
        })
    }

    /// The id under which procfs lists a process. It differs from `pid` if procfs belongs to an outer PID namespace.
    pub(crate) fn listed_pid(&self, pid: u32) -> Option<u32> {
        let pidfd = super::process::open_pidfd(pid).ok()?;
        let fd = pidfd.as_raw_fd();
        let info = fs::read_to_string(self.proc.join(format!("self/fdinfo/{fd}"))).ok()?;
        let [listed] = numbers(&info, "Pid:")?;
        listed.try_into().ok()
    }

    /// Reads a VMM's counters. File formats: proc_pid_status(5) and Linux's Documentation/scheduler/sched-stats.rst.
    pub(crate) fn vmm(&self, pid: u32) -> Option<VmmCounters> {
        let process = self.proc.join(pid.to_string());
        let [resident_kib] = numbers(&fs::read_to_string(process.join("status")).ok()?, "VmRSS:")?;
        let mut counters = VmmCounters {
            memory_bytes: resident_kib.saturating_mul(1024),
            ..VmmCounters::default()
        };
        for thread in fs::read_dir(process.join("task")).ok()?.flatten() {
            let read = |file| fs::read_to_string(thread.path().join(file)).ok();
            if read("comm").is_some_and(|name| numbers::<1>(&name, "vcpu").is_some()) {
                let [run_ns, wait_ns] = numbers(&read("schedstat")?, "")?;
                counters.vcpus += 1;
                counters.run_ns = counters.run_ns.saturating_add(run_ns);
                counters.wait_ns = counters.wait_ns.saturating_add(wait_ns);
            }
        }
        Some(counters)
    }
}

/// The first `N` numbers of the first line that starts with `prefix`.
pub(super) fn numbers<const N: usize>(text: &str, prefix: &str) -> Option<[u64; N]> {
    let words = text
        .lines()
        .find_map(|line| line.strip_prefix(prefix))?
        .split_whitespace();
    let numbers: Vec<u64> = words.take(N).map_while(|word| word.parse().ok()).collect();
    numbers.try_into().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn load_counters_exclude_other_threads_and_count_guest_time_once() {
        let folder = tempfile::tempdir().unwrap();
        for (file, text) in [
            (
                "stat",
                "cpu  100 2 30 400 50 6 7 8 90 1\ncpu0 1\ncpu1 1\nintr 5\n",
            ),
            (
                "meminfo",
                "MemTotal:  900 kB\nMemFree: 1 kB\nMemAvailable:  600 kB\n",
            ),
            ("7/status", "Name:\tdrover-vmm\nVmRSS:\t  64 kB\n"),
            ("7/task/7/comm", "drover-vmm\n"),
            ("7/task/7/schedstat", "5000 5000 1\n"),
            ("7/task/8/comm", "vcpu0\n"),
            ("7/task/8/schedstat", "100 10 1\n"),
            ("7/task/9/comm", "vcpu1\n"),
            ("7/task/9/schedstat", "200 20 1\n"),
        ] {
            let path = folder.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let meter = Meter {
            proc: folder.path().into(),
        };
        let (host, vmm) = (meter.host().unwrap(), meter.vmm(7).unwrap());
        assert_eq!(
            (host.cpus, host.busy_ticks, host.idle_ticks, host.memory_bytes),
            (2, 153, 450, 300 << 10)
        );
        assert_eq!(
            (vmm.vcpus, vmm.run_ns, vmm.wait_ns, vmm.memory_bytes),
            (2, 300, 30, 64 << 10)
        );
        assert_eq!(meter.vmm(8), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn load_counters_are_parsed_despite_unrelated_text(first: u64, second: u64, noise in "[^k0-9]*") {
            let text = format!("{noise}\nkey:\t{first}  {second} {noise}");
            prop_assert_eq!(numbers(&text, "key:"), Some([first, second]));
            prop_assert_eq!(numbers::<3>(&text, "key:"), None);
        }
    }
}
