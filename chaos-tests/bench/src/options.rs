//! The options that the benchmarks of a whole cluster share.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use drover_chaos_cluster::cluster::HOSTS;
use drover_chaos_cluster::machine::missing_requirement;
use drover_chaos_cluster::{Machines, Settings, Setup};
use serde::Serialize;

/// What each host offers to guests: one of the largest, and the rest of its predecessor.
const HOST_MEMORY_MIB: u64 = 8192;

/// Options of a benchmark that starts a cluster.
#[derive(clap::Args)]
pub struct ClusterOptions {
    /// Writes every figure to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Where drover-controller, drover-agent and drover-vmm lie
    #[arg(long, value_name = "DIR", value_parser = |text: &str| std::path::absolute(text))]
    pub binaries: PathBuf,
    /// The probe guest's kernel
    #[arg(long, value_name = "FILE")]
    pub probe: PathBuf,
}

impl ClusterOptions {
    /// Fails if there can be no cluster here, or no file of figures: before minutes of work, not after them. `made_by`: what makes the
    /// programs that are measured.
    pub fn check(&self, made_by: &str) -> Result<()> {
        if let Some(why) = missing_requirement(&self.binaries, &self.probe, made_by) {
            bail!("no benchmark on this machine: {why}");
        }
        self.check_figures()
    }

    /// Fails if the file of figures cannot be written.
    pub fn check_figures(&self) -> Result<()> {
        self.write("")
    }

    /// A cluster of these programs that no observer slows down.
    pub fn setup(&self, settings: Settings) -> Setup {
        Setup {
            settings,
            binaries: self.binaries.clone(),
            probe: self.probe.clone(),
            hosts: HOSTS,
            machines: Machines::default(),
            host_memory_mib: HOST_MEMORY_MIB,
            watched: false,
            sandbox: None,
            as_root: false,
            raises_priority: true,
        }
    }

    /// Writes the figures, if there is to be a file of them.
    pub fn write_figures(&self, report: &impl Serialize) -> Result<()> {
        let json = serde_json::to_string_pretty(report).context("writing the figures as JSON")?;
        self.write(&(json + "\n"))
    }

    fn write(&self, text: &str) -> Result<()> {
        let Some(file) = &self.json else { return Ok(()) };
        std::fs::write(file, text).with_context(|| format!("--json {}", file.display()))
    }
}

/// `setup` with the programs of a release in the folder `baseline`.
pub fn with_baseline(setup: Setup, baseline: &Path) -> Setup {
    Setup {
        binaries: baseline.to_owned(),
        // Released agents would pass a raised priority on to their guests.
        raises_priority: false,
        ..setup
    }
}
