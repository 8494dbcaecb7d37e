//! The machine that the figures are of: without it they mean nothing.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use serde::Serialize;

use crate::qemu::PROGRAM;

/// What a reader needs to know of it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Host {
    /// The processor's name.
    pub cpu: String,
    /// How many.
    pub cpus: usize,
    /// Its memory.
    pub memory_mib: u64,
    /// The kernel's release.
    pub kernel: String,
    /// The KVM in use: `kvm_intel`, `kvm_amd`, or one that does without hardware virtualization.
    pub kvm: String,
    /// The peer's version.
    pub qemu: String,
    /// Ours.
    pub drover: String,
    /// How busy the machine was before the first run, over one minute.
    pub load_1m: f64,
}

/// The time that the processors were busy since the machine started, and the time that they waited for its hypervisor; in ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuTimes {
    busy: u64,
    stolen: u64,
}

impl CpuTimes {
    /// The present counters.
    pub fn now() -> Self {
        Self::parse(&read("/proc/stat"))
    }

    /// The first line has `cpu user nice system idle iowait irq softirq steal …` (proc_stat(5)).
    fn parse(stat: &str) -> Self {
        let words = stat.split_whitespace().skip(1).take(8);
        let ticks: Vec<u64> = words.filter_map(|word| word.parse().ok()).collect();
        match ticks[..] {
            [user, nice, system, _, _, irq, softirq, stolen] => Self {
                busy: user + nice + system + irq + softirq,
                stolen,
            },
            _ => Self::default(),
        }
    }

    /// Of the time since `earlier` in which the processors had work, the percentage that the hypervisor withheld.
    pub fn stolen_percent_since(self, earlier: Self) -> f64 {
        let stolen = self.stolen.saturating_sub(earlier.stolen);
        let wanted = self.busy.saturating_sub(earlier.busy) + stolen;
        100.0 * stolen as f64 / wanted.max(1) as f64
    }
}

impl Host {
    /// This machine.
    pub fn here() -> Self {
        let kvm = ["kvm_intel", "kvm_amd", "kvm_pvm"]
            .into_iter()
            .find(|module| Path::new("/sys/module").join(module).exists());
        Self {
            cpu: field(&read("/proc/cpuinfo").replace('\t', ""), "model name"),
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            memory_mib: memory_mib("MemTotal"),
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            kvm: kvm.unwrap_or("unknown").to_owned(),
            qemu: qemu_version(),
            drover: env!("CARGO_PKG_VERSION").to_owned(),
            load_1m: read("/proc/loadavg")
                .split(' ')
                .next()
                .and_then(|load| load.parse().ok())
                .unwrap_or_default(),
        }
    }
}

/// The memory that new processes can use now.
pub fn available_memory_mib() -> u64 {
    memory_mib("MemAvailable")
}

/// Syncs a file, and removes it from the page cache.
pub fn evict(file: &fs::File) -> Result<()> {
    file.sync_all()?;
    Ok(posix_fadvise(
        file,
        0,
        0,
        PosixFadviseAdvice::POSIX_FADV_DONTNEED,
    )?)
}

/// A field of `/proc/meminfo`; 0 if it is missing.
fn memory_mib(name: &str) -> u64 {
    let value = field(&read("/proc/meminfo"), name);
    let kib = value.split(' ').next().and_then(|kib| kib.parse::<u64>().ok());
    kib.unwrap_or_default() / 1024
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// The value in the line `name: value`.
fn field(text: &str, name: &str) -> String {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let value = line.unwrap_or_default().trim_start();
    value.strip_prefix(':').unwrap_or(value).trim().to_owned()
}

/// The first line that QEMU says of itself; empty if it cannot be started.
fn qemu_version() -> String {
    let output = Command::new(PROGRAM).arg("--version").output();
    let text = output.map(|output| output.stdout).unwrap_or_default();
    let text = String::from_utf8_lossy(&text).into_owned();
    text.lines().next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stolen_time_is_a_share_of_the_time_with_work() {
        let earlier = CpuTimes::parse("cpu  100 0 50 9000 7 0 0 10 40 0\ncpu0 1 2 3");
        let later = CpuTimes::parse("cpu  150 5 65 9900 9 2 3 35 60 0\ncpu0 1 2 3");
        assert_eq!(later.stolen_percent_since(earlier), 25.0);
        assert_eq!(CpuTimes::parse("").stolen_percent_since(earlier), 0.0);
    }
}
