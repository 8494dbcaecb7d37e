//! An emulated host in which this program boots one VM at a time, and measures by that host's clock.

use std::path::Path;

use anyhow::{Context, Result};
use drover_emulated_host::command::find;
use drover_emulated_host::{Connection, Copied, Host, HostSpec, Kernel, Lifetime, Tools, cache_dir};

use super::Firmware;
use crate::beside::Bench;
use crate::qemu::PROGRAM;
use crate::result::Side;

/// Holds the programs with their libraries, and one VM.
const MEMORY_MIB: u64 = 2048;

/// Paths in the host.
const BENCH: &str = "/bin/drover-bench";
const PROBE: &str = "/probe";
const ISO: &str = "/grub.iso";

/// The host; it ends when this value is dropped.
pub struct EmulatedHost(Host);

impl EmulatedHost {
    /// Boots a host that has both VMMs, `iso` and this machine's firmware files.
    pub fn start(bench: &Bench<'_>, iso: &Path) -> Result<Self> {
        let myself = std::env::current_exe().context("finding this program")?;
        let qemu = find(PROGRAM).with_context(|| format!("{PROGRAM} is not installed"))?;
        let spec = HostSpec {
            memory_mib: MEMORY_MIB,
            copied: vec![
                Copied::new(&myself, BENCH),
                Copied::new(bench.arguments.binaries.join("drover-vmm"), "/bin/drover-vmm"),
                Copied::new(qemu, Path::new("/usr/bin").join(PROGRAM)),
                Copied::new(&bench.arguments.probe, PROBE),
                Copied::new(iso, ISO),
            ],
            server: myself,
            ports: Vec::new(),
            disks: Vec::new(),
            log: bench.folder.path().join("emulated-host.log"),
            counts_instructions: false,
        };
        let cache = cache_dir()?;
        let host = Host::start(
            &Kernel::get(&cache)?,
            &Tools::get(&cache)?,
            &spec,
            Lifetime::Starter,
        )?;
        if let Some(warning) = host.warning() {
            eprintln!("warning: {warning}");
        }
        Ok(Self(host))
    }

    /// Runs [`super::grub::seconds`] in the host.
    pub fn seconds(&self, firmware: Firmware, side: Side) -> Result<f64> {
        let side = if side == Side::Ours { "ours" } else { "qemu" };
        let row = firmware.row();
        let line = format!("firmware --once {side} --only {row} --binaries /bin --probe {PROBE} --iso {ISO}");
        let words: Vec<&str> = line.split(' ').collect();
        let mut output = Vec::new();
        let connection = Connection::open(self.0.address())?;
        let status = connection.run(Path::new(BENCH), &words, |bytes| output.extend_from_slice(bytes))?;
        let output = String::from_utf8_lossy(&output);
        let seconds = output.trim().parse().ok();
        seconds.with_context(|| format!("exit code {status} in the emulated host: {output}"))
    }
}
