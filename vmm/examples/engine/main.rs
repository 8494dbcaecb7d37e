//! `cargo xtask bench engine`: the migration engine beside a plain TCP copy and the cipher alone. It needs no KVM.
//!
//! Source and target are two processes on loopback, with the VMM's memory, allocator and transport. Everything is measured
//! from outside the engine. docs/internals/bench.md explains the figures and their limits.

mod cipher;
mod clock;
mod guest;
mod report;
mod row;
mod source;
mod stages;
mod target;
#[cfg(test)]
mod tests;

use std::io::{self, PipeWriter};
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum, value_parser};
use drover_vmm::sys::wiping::Wiping;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;

use crate::row::{Row, Run};
use crate::source::Bench;
use crate::target::Request;

#[global_allocator]
static ALLOCATOR: Wiping = Wiping;

#[derive(Parser)]
#[command(bin_name = "cargo xtask bench engine")]
struct Arguments {
    /// Only these rows
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    only: Vec<Row>,
    /// Runs of each row
    #[arg(long, value_name = "N", default_value_t = 9, value_parser = value_parser!(u16).range(1..))]
    runs: u16,
    /// The memory that the guest uses, a multiple of 8
    #[arg(long, value_name = "N", default_value_t = 1024, value_parser = value_parser!(u64).range(8..=32768))]
    size_mib: u64,
    /// Writes every figure to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Makes this process the target of one transfer
    #[arg(long, hide = true)]
    receive: Option<String>,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if let Some(request) = &arguments.receive {
        // A source that fails may never connect.
        set_pdeathsig(Signal::SIGKILL)?;
        return target::serve(&serde_json::from_str(request)?, &mut io::stdout());
    }
    let size_mib = arguments.size_mib;
    ensure!(
        size_mib.is_multiple_of(8),
        "--size-mib must be a multiple of 8, not {size_mib}"
    );
    let mut rows = Row::value_variants().to_vec();
    rows.retain(|row| arguments.only.is_empty() || arguments.only.contains(row));
    let bench = Bench::new(size_mib << 20, serve_in_process)?;
    let mut runs = Vec::new();
    for number in 1..=arguments.runs {
        let mut run = Run::new();
        for &row in &rows {
            let sample = bench
                .measure(row)
                .with_context(|| format!("run {number} of {row}"))?;
            eprintln!(
                "run {number} {row}: {:.0} ms, CPU {:.0} ms",
                sample.elapsed_ms,
                sample.cpu_ms()
            );
            run.insert(row, sample);
        }
        runs.push(run);
        // No row always follows the same other one.
        rows.reverse();
        if let Some(file) = &arguments.json {
            let figures = serde_json::json!({"size_mib": size_mib, "runs": runs});
            fs::write(file, format!("{figures:#}\n"))
                .with_context(|| format!("--json {}", file.display()))?;
        }
    }
    println!("{}", report::render(&runs, size_mib));
    Ok(())
}

fn serve_in_process(request: &Request, replies: PipeWriter) -> Result<()> {
    let status = Command::new(env::current_exe()?)
        .args(["--receive", &serde_json::to_string(request)?])
        .stdout(replies)
        .status()?;
    ensure!(status.success(), "the target failed: {status}");
    Ok(())
}
