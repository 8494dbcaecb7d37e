//! An emulated host in which this program measures what this machine cannot run, by that host's clock.

use std::path::Path;

use anyhow::{Context, Result};
use drover_emulated_host::{Connection, Copied, Host, HostSpec, Kernel, Lifetime, Tools, cache_dir};

use crate::beside::Bench;

/// Holds the programs with their libraries, and one VM.
const MEMORY_MIB: u64 = 2048;

/// Paths in the host.
const BENCH: &str = "/bin/drover-bench";
const PROBE: &str = "/probe";

/// The host; it ends when this value is dropped.
pub struct EmulatedHost(Host);

impl EmulatedHost {
    /// Boots a host that has this program, the VMM, the probe and `files`. See [`HostSpec::counts_instructions`].
    pub fn start(bench: &Bench<'_>, mut files: Vec<Copied>, counts_instructions: bool) -> Result<Self> {
        let myself = std::env::current_exe().context("finding this program")?;
        files.extend([
            Copied::new(&myself, BENCH),
            Copied::new(bench.arguments.binaries.join("drover-vmm"), "/bin/drover-vmm"),
            Copied::new(&bench.arguments.probe, PROBE),
        ]);
        let spec = HostSpec {
            memory_mib: MEMORY_MIB,
            copied: files,
            server: myself,
            ports: Vec::new(),
            disks: Vec::new(),
            log: bench.folder.path().join("emulated-host.log"),
            counts_instructions,
        };
        let cache = cache_dir()?;
        let host = Host::start(
            &Kernel::get(&cache)?,
            &Tools::get(&cache)?.untuned(),
            &spec,
            Lifetime::Starter,
        )?;
        if let Some(warning) = host.warning() {
            eprintln!("warning: {warning}");
        }
        Ok(Self(host))
    }

    /// Runs this program in the host with the arguments in `line`, and returns the one number that it prints.
    pub fn measure(&self, line: &str) -> Result<f64> {
        let line = format!("{line} --binaries /bin --probe {PROBE}");
        let words: Vec<&str> = line.split(' ').collect();
        let mut output = Vec::new();
        let connection = Connection::open(self.0.address())?;
        let status = connection.run(Path::new(BENCH), &words, |bytes| output.extend_from_slice(bytes))?;
        let output = String::from_utf8_lossy(&output);
        let number = output.trim().parse().ok();
        number.with_context(|| format!("exit code {status} in the emulated host: {output}"))
    }
}
