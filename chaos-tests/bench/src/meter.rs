//! Processor time and memory of the processes that take part in a move, read from `/proc` every few milliseconds, so that
//! what a process used is known although it ends in between (proc(5)).

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow};
use nix::time::ClockId;
use nix::unistd::Pid;

/// Between two samples: what a process uses after its last sample is missed.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// If a process has more vCPUs, their times are read only at the end. Each sample reads two files for each thread, which would
/// occupy half a processor with 128 vCPUs.
const SAMPLED_VCPUS_MAX: usize = 16;

/// What the processes used since the meter was started.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// Processor seconds, user and system, the guest's own included.
    pub cpu_s: f64,
    /// Those that no vCPU thread used.
    pub cpu_less_vcpus_s: f64,
    /// The most private memory of one process beyond what the first had at the start.
    pub extra_mib: f64,
    /// The most private memory of one process.
    pub peak_mib: f64,
}

/// A running measurement.
pub struct Meter {
    end: Sender<()>,
    thread: JoinHandle<Usage>,
}

/// What one process has used so far.
#[derive(Clone, Copy, Debug, Default)]
struct ProcessUsage {
    cpu_ns: u64,
    vcpu_ns: u64,
    vcpus: usize,
    anon_kib: u64,
}

impl Meter {
    /// Measures `known` from now on, and the processes that `find` returns, from their start. `find` is called until it returns any.
    pub fn start(known: &[Pid], find: impl Fn() -> Vec<Pid> + Send + 'static) -> Self {
        let before: HashMap<Pid, ProcessUsage> = known.iter().map(|&pid| (pid, read_usage(pid))).collect();
        let (end, ended) = channel();
        let thread = std::thread::spawn(move || {
            let rest_kib = before
                .values()
                .map(|process| process.anon_kib)
                .max()
                .unwrap_or_default();
            let (mut now, mut peak_kib, mut found) = (before.clone(), rest_kib, false);
            loop {
                let finished = ended.recv_timeout(SAMPLE_INTERVAL) != Err(RecvTimeoutError::Timeout);
                if !found {
                    let new = find();
                    found = !new.is_empty();
                    now.extend(new.into_iter().map(|pid| (pid, ProcessUsage::default())));
                }
                for (&pid, last) in &mut now {
                    let current = if finished || last.vcpus <= SAMPLED_VCPUS_MAX {
                        read_usage(pid)
                    } else {
                        read_totals(pid)
                    };
                    last.cpu_ns = last.cpu_ns.max(current.cpu_ns);
                    last.vcpu_ns = last.vcpu_ns.max(current.vcpu_ns);
                    last.vcpus = last.vcpus.max(current.vcpus);
                    peak_kib = peak_kib.max(current.anon_kib);
                }
                if finished {
                    return usage(&before, &now, [rest_kib, peak_kib]);
                }
            }
        });
        Self { end, thread }
    }

    /// Takes the last sample and ends.
    pub fn stop(self) -> Result<Usage> {
        drop(self.end);
        self.thread
            .join()
            .map_err(|_| anyhow!("the thread that reads /proc panicked"))
    }
}

fn usage(
    before: &HashMap<Pid, ProcessUsage>,
    now: &HashMap<Pid, ProcessUsage>,
    [rest_kib, peak_kib]: [u64; 2],
) -> Usage {
    let used = |part: fn(&ProcessUsage) -> u64| -> f64 {
        let sum: u64 = now
            .iter()
            .map(|(pid, process)| part(process) - before.get(pid).map_or(0, part).min(part(process)))
            .sum();
        sum as f64
    };
    let cpu_s = used(|process| process.cpu_ns) / 1e9;
    Usage {
        cpu_s,
        cpu_less_vcpus_s: (cpu_s - used(|process| process.vcpu_ns) / 1e9).max(0.0),
        extra_mib: (peak_kib - rest_kib) as f64 / 1024.0,
        peak_mib: peak_kib as f64 / 1024.0,
    }
}

/// The processor time of a process so far, without its vCPUs. It includes io_uring's workers and the threads that have ended.
pub fn cpu_less_vcpus(pid: Pid) -> Duration {
    let usage = read_usage(pid);
    Duration::from_nanos(usage.cpu_ns.saturating_sub(usage.vcpu_ns))
}

/// Reads the usage of a process; zero if it has ended.
fn read_usage(pid: Pid) -> ProcessUsage {
    let threads = fs::read_dir(folder_of(pid).join("task"));
    let threads = threads.into_iter().flatten().flatten();
    // Listed first, so that both times are read at nearly the same moment.
    let vcpus: Vec<_> = threads
        .map(|thread| thread.path())
        .filter(|thread| is_vcpu(&read(thread, "comm")))
        .collect();
    let run_ns = |thread: &Path| read(thread, "schedstat").split(' ').next()?.parse::<u64>().ok();
    ProcessUsage {
        vcpu_ns: vcpus.iter().filter_map(|thread| run_ns(thread)).sum(),
        vcpus: vcpus.len(),
        ..read_totals(pid)
    }
}

/// Like [`read_usage`], without the vCPUs.
fn read_totals(pid: Pid) -> ProcessUsage {
    ProcessUsage {
        vcpu_ns: 0,
        vcpus: 0,
        cpu_ns: cpu_ns(pid).unwrap_or_default(),
        anon_kib: anon_kib_in(&read(&folder_of(pid), "status")),
    }
}

fn folder_of(pid: Pid) -> PathBuf {
    Path::new("/proc").join(pid.to_string())
}

/// The file's text; empty if its process or thread has ended.
fn read(folder: &Path, file: &str) -> String {
    fs::read_to_string(folder.join(file)).unwrap_or_default()
}

/// The processor time of all threads of a process. Its clock is exact, while `/proc` counts ticks of 10 ms.
fn cpu_ns(pid: Pid) -> Option<u64> {
    let used = ClockId::pid_cpu_clock_id(pid).and_then(ClockId::now).ok()?;
    u64::try_from(Duration::from(used).as_nanos()).ok()
}

/// Ours are called `vcpu0`, QEMU's `CPU 0/KVM`.
fn is_vcpu(name: &str) -> bool {
    name.starts_with("vcpu") || name.starts_with("CPU ")
}

/// Private memory; the guest's, where it is shared, is counted elsewhere by the kernel.
fn anon_kib_in(status: &str) -> u64 {
    status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .and_then(|value| value.split_whitespace().next()?.parse().ok())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vcpus_and_private_memory_are_recognized() {
        assert!(is_vcpu("CPU 0/KVM") && is_vcpu("vcpu1") && !is_vcpu("iou-wrk-7"));
        assert_eq!(anon_kib_in("Name: x\nRssAnon:\t    1234 kB\nRssFile: 1 kB"), 1234);
    }

    #[test]
    fn a_process_that_works_is_seen_to_work() {
        let meter = Meter::start(&[Pid::this()], Vec::new);
        let before = read_usage(Pid::this()).cpu_ns;
        let mut sum = 0u64;
        while read_usage(Pid::this()).cpu_ns < before + 30_000_000 {
            sum = (0..10_000u64).fold(sum, |sum, more| std::hint::black_box(sum ^ more));
        }
        let usage = meter.stop().unwrap();
        assert!(usage.cpu_s >= 0.03, "{usage:?}");
    }
}
