//! The machine that the figures are of: without it they mean nothing.

use std::fs;
use std::path::Path;
use std::process::Command;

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
pub fn qemu_version() -> String {
    let output = Command::new(PROGRAM).arg("--version").output();
    let text = output.map(|output| output.stdout).unwrap_or_default();
    let text = String::from_utf8_lossy(&text).into_owned();
    text.lines().next().unwrap_or_default().to_owned()
}
