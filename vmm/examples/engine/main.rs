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
use nix::sched::{CloneFlags, unshare};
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
    /// The guest's memory instead of random pages. It replaces --size-mib
    #[arg(long, value_name = "FILE")]
    image: Option<PathBuf>,
    /// Limits the link to this many Mbit/s; needs root
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(10..))]
    link_mbit: Option<u32>,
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
    if let Some(mbit_s) = arguments.link_mbit {
        limit_link(mbit_s).context("--link-mbit")?;
    }
    let image = arguments
        .image
        .as_ref()
        .map(fs::read)
        .transpose()
        .context("--image")?;
    let size_mib = (image.as_ref()).map_or(arguments.size_mib, |image| {
        (image.len() as u64).div_ceil(8 << 20).max(1) * 8
    });
    ensure!(
        size_mib.is_multiple_of(8),
        "--size-mib must be a multiple of 8, not {size_mib}"
    );
    let mut rows = Row::value_variants().to_vec();
    rows.retain(|row| arguments.only.is_empty() || arguments.only.contains(row));
    let bench = Bench::new(size_mib << 20, serve_in_process)?;
    image.map_or(Ok(()), |image| bench.load(image))?;
    let mut runs = Vec::new();
    for number in 1..=arguments.runs {
        let mut run = Run::new();
        for &row in &rows {
            let sample = bench
                .measure(row)
                .with_context(|| format!("run {number} of {row}"))?;
            eprintln!(
                "run {number} {row}: {:.0} ms, CPU {:.0} ms, {} MiB",
                sample.elapsed_ms,
                sample.cpu_ms(),
                sample.bytes >> 20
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

/// Moves this process into a network of its own, whose loopback has a token bucket like the hosts of `bench migration`.
fn limit_link(mbit_s: u32) -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    let shape = format!("qdisc add dev lo root tbf burst 256kb latency 50ms rate {mbit_s}mbit");
    for (program, words) in [("ip", "link set lo up mtu 1500"), ("tc", &shape)] {
        let status = Command::new(program).args(words.split(' ')).status()?;
        ensure!(status.success(), "`{program} {words}` failed: {status}");
    }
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
