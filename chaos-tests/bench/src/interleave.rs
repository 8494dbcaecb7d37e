//! Interleaves the runs of a workload: a plain copy, a guest of ours moved there and back, a guest of QEMU moved there and back, and again. The two
//! guests change their order from turn to turn, so that neither always runs after the other. The baseline's guest comes
//! between them. A guest of QEMU with the short downtime limit ends each turn, or with a memory image one with QEMU's default.
//!
//! A failed run is kept with its reason, and its guest is deleted; the next turn begins with a new one. An error of the
//! harness itself ends the benchmark.

use std::path::Path;

use anyhow::{Context, Result};
use drover_chaos_cluster::Cluster;
use drover_chaos_cluster::cluster::CONTROLLERS;
use drover_chaos_cluster::network::Delayed;

use crate::configuration::{self, Configuration};
use crate::cpu_group::CpuGroup;
use crate::forecast::History;
use crate::qemu::Launcher;
use crate::result::{Run, Side};
use crate::summary::Summary;
use crate::workload::{Link, Workload};
use crate::{HOSTS, copy, interrupt, other_host, ours, qemu, table, trials};

/// The link between the hosts is a workload's while this lives.
pub struct Shaped<'a> {
    cluster: &'a Cluster,
    link: Link,
    _delayed: Option<Delayed<'a>>,
}

impl<'a> Shaped<'a> {
    /// Limits or delays the link.
    pub fn new(cluster: &'a Cluster, link: Link) -> Result<Self> {
        let mut delayed = None;
        match link {
            Link::Direct => {}
            Link::Limited(mbit_s) => HOSTS
                .into_iter()
                .for_each(|host| cluster.shape_host(host, mbit_s)),
            Link::Delayed(round_trip) => {
                delayed = Some(cluster.network.delay(CONTROLLERS + HOSTS[1], round_trip)?)
            }
        }
        Ok(Self {
            cluster,
            link,
            _delayed: delayed,
        })
    }
}

impl Drop for Shaped<'_> {
    fn drop(&mut self) {
        if matches!(self.link, Link::Limited(_)) {
            HOSTS.into_iter().for_each(|host| self.cluster.unshape_host(host));
        }
    }
}

/// The two sides, for all workloads.
pub struct Race<'a> {
    /// Our side, and the hosts of both.
    pub cluster: &'a Cluster,
    /// The folder of our programs.
    pub binaries: &'a Path,
    /// The cluster of `--baseline`, and the folder of its programs.
    pub baseline: Option<(&'a Cluster, &'a Path)>,
    /// `None`: only our side runs.
    pub qemu: Option<Launcher<'a>>,
    /// Our earlier migrations.
    pub history: History,
}

impl Race<'_> {
    /// Runs `pairs` pairs of a workload. `forced`: QEMU's configuration; without one, trials choose it. Returns the
    /// workload's summary, and that of its reference if it has one.
    pub fn run_workload(
        &mut self,
        workload: &Workload,
        pairs: usize,
        forced: Option<Configuration>,
    ) -> Result<(Summary, Option<Summary>)> {
        let _shaped = Shaped::new(self.cluster, workload.link)?;
        let _group = cpu_group(self.cluster, workload)?;
        let launcher = self.qemu.filter(|_| workload.raced);
        let peer = launcher.map(|launcher| trials::select(launcher, workload, forced));
        let peer = peer.transpose()?;
        let configuration = peer
            .as_ref()
            .and_then(|peer| Configuration::named(peer.configuration?));
        let (mut runs, mut reference_runs) = (Vec::new(), Vec::new());
        let all: Vec<usize> = (1..=pairs).collect();
        for (number, turn) in all.chunks(workload.moves).enumerate() {
            if !workload.upgrade && workload.reference.is_none() && workload.image.is_none() {
                for (&pair, (from, to)) in turn.iter().zip(directions()) {
                    let copied = copy::measure(self.cluster, workload, from, to, pair);
                    keep(&mut runs, workload, copied.context("the plain copy")?);
                }
            }
            let mut order = [Side::Ours, Side::Baseline, Side::Qemu];
            order.swap(0, number % 2 * 2);
            for side in order {
                match (side, launcher.zip(configuration), workload.reference) {
                    (Side::Ours, ..) => self.our_turn(workload, turn, pairs, &mut runs)?,
                    (Side::Baseline, ..) => self.baselines_turn(workload, turn, &mut runs)?,
                    (_, Some((launcher, configuration)), _) => {
                        qemus_turn(launcher, configuration, workload, turn, &mut runs)?;
                    }
                    (_, None, Some(reference)) => {
                        self.our_turn(reference, turn, pairs, &mut reference_runs)?
                    }
                    (_, None, None) => {}
                }
            }
            let last = match workload.image {
                // A turn with neighbours takes long.
                _ if workload.neighbours => None,
                Some(_) => Some(configuration::DEFAULT),
                None => (configuration.filter(|_| tries_short_downtime(workload, &runs)))
                    .map(Configuration::with_short_downtime),
            };
            if let Some((launcher, configuration)) = launcher.zip(last) {
                qemus_turn(launcher, configuration, workload, turn, &mut runs)?;
            }
        }
        let summary = Summary {
            peer,
            ..Summary::new(workload, pairs, runs)
        };
        let reference = workload
            .reference
            .map(|reference| Summary::new(reference, pairs, reference_runs));
        Ok((summary, reference))
    }

    fn baselines_turn(&self, workload: &Workload, turn: &[usize], runs: &mut Vec<Run>) -> Result<()> {
        let Some((cluster, binaries)) = self.baseline else {
            return Ok(());
        };
        let _shaped = Shaped::new(cluster, workload.link)?;
        let _group = cpu_group(cluster, workload)?;
        let name = format!("{}-{}", workload.name.to_lowercase(), turn[0]);
        let mut vm = ours::Vm::boot(cluster, *workload, &name, HOSTS[0])
            .context("the baseline's guest does not come up")?;
        for &pair in turn {
            let run = vm
                .measure_move(pair, binaries)
                .context("the baseline's migration")?;
            let (side, forecast) = (Side::Baseline, None);
            keep(
                runs,
                workload,
                Run {
                    side,
                    forecast,
                    ..run
                },
            );
        }
        vm.end().context("ending the baseline's guest")
    }

    fn our_turn(
        &mut self,
        workload: &Workload,
        turn: &[usize],
        last_pair: usize,
        runs: &mut Vec<Run>,
    ) -> Result<()> {
        let name = format!("{}-{}", workload.name.to_lowercase(), turn[0]);
        let mut vm =
            ours::Vm::boot(self.cluster, *workload, &name, HOSTS[0]).context("our guest does not come up")?;
        for &pair in turn {
            let moved = self.our_run(&mut vm, workload, pair, pair == last_pair);
            interrupt::check()?;
            match moved {
                Ok(run) => keep(runs, workload, run),
                Err(error) => {
                    keep(runs, workload, Run::failed(pair, Side::Ours, &error));
                    break;
                }
            }
        }
        vm.end().context("ending our guest")
    }

    /// One measured migration. After the `last` of a workload come a cancelled one and the guest's check of all its pages, where
    /// they disturb no measurement.
    fn our_run(
        &mut self,
        vm: &mut ours::Vm<'_>,
        workload: &Workload,
        pair: usize,
        last: bool,
    ) -> Result<Run> {
        let mut run = vm.measure_move(pair, self.binaries)?;
        if let Some(forecast) = &mut run.forecast {
            forecast.counted = self.history.note(workload.link);
        }
        if last && !workload.upgrade {
            run.cancel = Some(vm.cancel_move().context("cancelling a migration")?);
        }
        if last && workload.sweep {
            vm.sweep()?;
        }
        Ok(run)
    }
}

/// The neighbours' losses depend on how the threads of different VMMs compete.
fn cpu_group(cluster: &Cluster, workload: &Workload) -> Result<Option<CpuGroup>> {
    match workload.neighbours {
        true => CpuGroup::enter(cluster),
        false => Ok(None),
    }
}

/// A delayed link's round trip alone exceeds the short limit, and each run that does not converge takes the whole timeout.
fn tries_short_downtime(workload: &Workload, runs: &[Run]) -> bool {
    let has_failed = |run: &Run| run.side == Side::QemuShort && run.error.is_some();
    !matches!(workload.link, Link::Delayed(_)) && !runs.iter().any(has_failed)
}

/// From the first host to the second and back, without end.
fn directions() -> impl Iterator<Item = (usize, usize)> {
    HOSTS.map(|host| (host, other_host(host))).into_iter().cycle()
}

fn keep(runs: &mut Vec<Run>, workload: &Workload, run: Run) {
    eprintln!("  {}", table::line(workload.name, &run));
    runs.push(run);
}

fn qemus_turn(
    launcher: Launcher<'_>,
    configuration: Configuration,
    workload: &Workload,
    turn: &[usize],
    runs: &mut Vec<Run>,
) -> Result<()> {
    let mut vm = qemu::Vm::boot(launcher, *workload, HOSTS[0]).context("QEMU's guest does not come up")?;
    for &pair in turn {
        let moved = vm.measure_move(configuration, pair);
        interrupt::check()?;
        match moved {
            Ok(run) => keep(runs, workload, run),
            Err(error) => {
                keep(runs, workload, Run::failed(pair, configuration.side, &error));
                break;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::{DISTANT, PLAIN};

    #[test]
    fn short_downtime_is_skipped_on_a_delayed_link_and_after_its_first_failure() {
        let failed = |side: Side| [Run::failed(1, side, &anyhow::anyhow!("abandoned"))];
        assert!(tries_short_downtime(&PLAIN, &failed(Side::Qemu)));
        assert!(!tries_short_downtime(&PLAIN, &failed(Side::QemuShort)));
        assert!(!tries_short_downtime(&DISTANT, &[]));
    }
}
