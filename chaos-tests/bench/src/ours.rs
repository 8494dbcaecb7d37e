//! Our side: a VM made through the API, moved through the API, judged by the receipt, and watched at its VMMs' sockets.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use drover_chaos_cluster::client::probe_spec;
use drover_chaos_cluster::cluster::host_name;
use drover_chaos_cluster::process::find;
use drover_chaos_cluster::{Client, Cluster, await_some};
use drover_proto::Code;
use drover_proto::v1::{Migration, MigrationOptions, MigrationPhase, Receipt, VmDisk, VmState};
use nix::unistd::Pid;

use crate::forecast::Forecast;
use crate::guest::{Feed, Guest, GuestLog};
use crate::interrupt;
use crate::many::to_error;
use crate::meter::Meter;
use crate::neighbours::{self, Losses};
use crate::prefault;
use crate::result::{Cancelled, Measures, Run, Side, millis};
use crate::watch::{self, Watch};
use crate::workload::Workload;
use crate::{BOOT_TIMEOUT, DISK_BYTES, MOVE_TIMEOUT, POLL_INTERVAL, SWEEP_S, images, other_host};

/// How long one read of the console waits.
const WAIT_MS: u32 = 500;

/// Between two checks whether a migration was aborted. They are rare because each one is work for the controllers.
const ABORT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The bandwidth of a migration that will be cancelled, MiB/s: so low that the cancel comes during the first round.
const CANCELLED_MIB_S: u64 = 32;

/// Between two checks whether a process has ended.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The throttle limit where the workload allows throttling, percent of a vCPU's time.
const THROTTLE_PERCENT: u32 = 99;

/// A running VM of ours. To be ended by [`Vm::end`]; the cluster's end ends it too.
pub struct Vm<'a> {
    cluster: &'a Cluster,
    workload: Workload,
    name: String,
    at: usize,
    log: GuestLog,
    console: Console<'a>,
    /// The guest's time in its last report before the end of the last migration.
    moved_t_s: u64,
    neighbours: Vec<Self>,
}

/// A migration that was requested.
struct Started {
    id: String,
    /// `None`: `ctl` has followed it.
    watch: Option<Watch>,
    deadline: Instant,
}

struct Console<'a> {
    client: &'a Client,
    vm: String,
    offset: u64,
}

impl Console<'_> {
    fn read(&mut self, wait_ms: u32) -> Result<Vec<u8>> {
        let answer = self.client.read_console(&self.vm, self.offset, wait_ms);
        let answer = answer.map_err(to_error)?;
        if answer.offset != self.offset {
            bail!(
                "the console of {} has lost or repeated bytes: asked for {}, got {}",
                self.vm,
                self.offset,
                answer.offset
            );
        }
        self.offset = answer.next_offset;
        Ok(answer.data)
    }
}

impl Feed for Console<'_> {
    fn pull(&mut self) -> Result<Vec<u8>> {
        self.read(WAIT_MS)
    }
}

impl<'a> Vm<'a> {
    /// Boots the workload's guest on host number `at` and waits until it works.
    pub fn boot(cluster: &'a Cluster, workload: Workload, name: &str, at: usize) -> Result<Self> {
        let mut disks = Vec::new();
        if workload.disk {
            cluster.client.create_volume(name, DISK_BYTES).map_err(to_error)?;
            disks.push(VmDisk {
                volume: name.to_owned(),
                ..VmDisk::default()
            });
        }
        Self::boot_with(cluster, workload, name, at, disks)
    }

    /// Like [`Self::boot`], with volumes that exist.
    pub fn boot_with(
        cluster: &'a Cluster,
        workload: Workload,
        name: &str,
        at: usize,
        disks: Vec<VmDisk>,
    ) -> Result<Self> {
        Self::create(cluster, workload, name, Some(at), disks)
    }

    /// Like [`Self::boot`], for a guest without a disk while only the first host takes VMs.
    pub fn boot_unpinned(cluster: &'a Cluster, workload: Workload, name: &str) -> Result<Self> {
        Self::create(cluster, workload, name, None, Vec::new())
    }

    fn create(
        cluster: &'a Cluster,
        workload: Workload,
        name: &str,
        at: Option<usize>,
        disks: Vec<VmDisk>,
    ) -> Result<Self> {
        let mut spec = probe_spec(
            name,
            &at.map(host_name).unwrap_or_default(),
            workload.memory_mib,
            workload.started_vcpus(),
            workload.parameters,
        );
        spec.vcpus = workload.vcpus;
        spec.disks = disks;
        if let Some(image) = workload.image {
            if !cluster.images().join(image).exists() {
                cluster.add_image(image, &fs::read(images::get(image)?)?);
            }
            image.clone_into(&mut spec.initrd);
        }
        let created = await_some("the host to report the images", || {
            match cluster.client.create_vm(&spec, true) {
                Err(fault) if fault.code == Code::ImageNotFound => Err(fault.to_string()),
                created => Ok(created),
            }
        });
        created.map_err(to_error)?;
        let console = Console {
            client: &cluster.client,
            vm: name.to_owned(),
            offset: 0,
        };
        let mut vm = Self {
            cluster,
            workload,
            name: name.to_owned(),
            at: at.unwrap_or(0),
            log: GuestLog::default(),
            console,
            moved_t_s: 0,
            neighbours: Vec::new(),
        };
        vm.await_state("running", |state| state == Some(VmState::Running))?;
        let limit = workload.scaled(BOOT_TIMEOUT);
        vm.log
            .await_some(&mut vm.console, "the guest to work", limit, |log| log.up)?;
        vm.neighbours = neighbours::boot(&workload, |neighbour, host| {
            Self::boot(cluster, neighbour, &format!("n{host}-{name}"), host)
        })?;
        Ok(vm)
    }

    /// The number of the host to which the next migration goes.
    fn destination(&self) -> usize {
        if self.workload.upgrade {
            self.at
        } else {
            other_host(self.at)
        }
    }

    fn await_state(&self, what: &str, fits: impl Fn(Option<VmState>) -> bool) -> Result<()> {
        let limit = self.workload.scaled(BOOT_TIMEOUT);
        let deadline = Instant::now() + limit;
        loop {
            let vm = self.cluster.client.vm(&self.name);
            if fits(vm.as_ref().ok().map(|vm| vm.state())) {
                return Ok(());
            }
            interrupt::check()?;
            if Instant::now() > deadline {
                bail!("waited {limit:?} for {} to be {what}: it is {vm:?}", self.name);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The folder of the VMM that executes, and its epoch.
    fn running(&self) -> Result<(PathBuf, u64)> {
        let mut seen = self.cluster.vmms(&self.name);
        seen.retain(|vmm| vmm.runs());
        match seen.as_slice() {
            [only] => Ok((only.dir.clone(), only.info.epoch)),
            other => bail!("{} is executed by {} VMMs", self.name, other.len()),
        }
    }

    /// The defaults, except where the workload asks for something else.
    fn options(&self) -> MigrationOptions {
        MigrationOptions {
            max_throttle_percent: if self.workload.throttle {
                THROTTLE_PERCENT
            } else {
                0
            },
            plaintext: self.workload.plaintext,
            ..MigrationOptions::default()
        }
    }

    /// Asks for a forecast, moves the VM to the other host, and measures. `binaries`: the folder of `ctl`.
    pub fn measure_move(&mut self, pair: usize, binaries: &Path) -> Result<Run> {
        let (from, to) = (self.at, self.destination());
        let (source, epoch) = self.running()?;
        let known = find("drover-vmm", &source);
        let memory = prefault::touch_memory(self.workload.moved_mib())?;
        // The dry run logs the guest's writes and slows it down, so it comes before the baseline.
        let forecast = (!self.workload.upgrade).then(|| {
            Forecast::from(
                self.cluster
                    .client
                    .forecast(&self.name, &host_name(to), self.options()),
            )
        });
        self.catch_up()?;
        let before = self.log.await_baseline(&mut self.console, &self.workload)?;
        let requested = neighbours::count_reports(&mut self.neighbours)?;
        drop(memory);
        let wire_before = self.cluster.bytes_sent_by_host(from)?;
        // Only a folder of the next epoch is the target's: an earlier visit to that host left others.
        let prefix = self
            .cluster
            .vm_dir(to, &self.name)
            .join(format!("e{}-", epoch + 1));
        let meter = Meter::start(&known, move || find("drover-vmm", &prefix));
        let (started, total) = match self.workload.image {
            Some(_) => self.run_ctl(binaries)?,
            None => {
                let started = self.request(source, epoch)?;
                let total = self.await_run(&started)?;
                (started, total)
            }
        };
        let usage = meter.stop()?;
        let moved = neighbours::count_reports(&mut self.neighbours)?;
        let receipt = self.await_receipt(&started)?;
        let samples = started.watch.map(Watch::stop).transpose()?.unwrap_or_default();
        let wire_bytes = self.cluster.bytes_sent_by_host(from)? - wire_before;
        let impact = self.log.await_impact(&mut self.console, &self.workload, before)?;
        let lost = neighbours::await_lost(&mut self.neighbours, &requested, &moved)?;
        Ok(Run {
            measures: Some(Measures {
                total_ms: millis(total),
                blackout_ms: blackout_ms(&receipt),
                guest_gap_ms: impact.gap_ms,
                bytes: receipt.bytes as f64,
                cpu_s: usage.cpu_s,
                work_lost_ms: impact.work_lost_ms(),
            }),
            transfer_ms: Some(receipt.total_ms as f64),
            wire_bytes: Some(wire_bytes),
            cpu_less_vcpus_s: Some(usage.cpu_less_vcpus_s),
            extra_mib: Some(usage.extra_mib),
            writes: Some(impact.into()),
            neighbours: Losses::of(&lost, from, millis(total)),
            rounds: Some(u64::from(receipt.rounds)),
            forecast,
            receipt: Some(details(&receipt)),
            samples,
            ..Run::new(pair, Side::Ours)
        })
    }

    /// Moves the VM to the other host without waiting before or after. Returns the total time and the receipt.
    pub fn move_at_once(&mut self) -> Result<(Duration, Receipt)> {
        let (source, epoch) = self.running()?;
        let started = self.request(source, epoch)?;
        let total = self.await_run(&started)?;
        let receipt = self.await_receipt(&started)?;
        started.watch.map(Watch::stop).transpose()?;
        Ok((total, receipt))
    }

    /// Requests the migration of the VMM in the folder `source`. The total time starts here.
    fn request(&self, source: PathBuf, epoch: u64) -> Result<Started> {
        let (client, to) = (&self.cluster.client, self.destination());
        let begun = Instant::now();
        let planned = if self.workload.upgrade {
            client.upgrade(&self.name)
        } else {
            client.migrate_with(&self.name, &host_name(to), self.options())
        };
        let id = planned.map_err(to_error)?.id;
        let target = self
            .cluster
            .vm_dir(to, &self.name)
            .join(format!("e{}-{id}", epoch + 1));
        Ok(Started {
            id,
            watch: Some(Watch::start(begun, source, target)?),
            deadline: begun + self.workload.scaled(MOVE_TIMEOUT),
        })
    }

    /// Runs `ctl migrate` to its end, and returns the migration and the command's time.
    fn run_ctl(&self, binaries: &Path) -> Result<(Started, Duration)> {
        let mut command = self.cluster.ctl_in(binaries);
        command.args(["migrate", &self.name, &host_name(self.destination())]);
        let errors = self.cluster.scratch().join("ctl.log");
        command.stdout(Stdio::null()).stderr(File::create(&errors)?);
        let begun = Instant::now();
        let mut ctl = self.cluster.start_at_hub(command)?;
        while ctl.ended().is_none() && begun.elapsed() < MOVE_TIMEOUT {
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        let total = begun.elapsed();
        let id = self
            .cluster
            .client
            .vm(&self.name)
            .map_err(to_error)?
            .last_migration;
        ensure!(!id.is_empty(), "ctl has failed: {}", fs::read_to_string(errors)?);
        let (watch, deadline) = (None, Instant::now());
        Ok((Started { id, watch, deadline }, total))
    }

    /// Waits until the target's vCPUs run, and returns the total time.
    fn await_run(&self, started: &Started) -> Result<Duration> {
        let vmms = started.watch.as_ref().context("the migration is not watched")?;
        loop {
            if let Some(total) = vmms.await_run(ABORT_CHECK_INTERVAL) {
                return Ok(total);
            }
            if self.poll(started)?.is_some() {
                let total = vmms.await_run(watch::ANSWER_TIMEOUT);
                return total.context("the target's vCPUs were not seen running");
            }
        }
    }

    /// Waits until the migration's end is in the log, and reads the guest's reports up to there.
    fn await_receipt(&mut self, started: &Started) -> Result<Receipt> {
        let ended = loop {
            match self.poll(started)? {
                Some(ended) => break ended,
                None => std::thread::sleep(POLL_INTERVAL),
            }
        };
        self.at = self.destination();
        self.catch_up()?;
        self.moved_t_s = self.log.reports.last().map_or(0, |report| report.t_s);
        let receipt = ended
            .receipt
            .with_context(|| format!("migration {} left no receipt", ended.id))?;
        ensure!(
            receipt.plaintext == self.workload.plaintext,
            "the pages were {}encrypted, and that was not asked for",
            if receipt.plaintext { "not " } else { "" }
        );
        Ok(receipt)
    }

    /// The migration if it is done; an error if it was aborted or its time is up.
    fn poll(&self, started: &Started) -> Result<Option<Migration>> {
        interrupt::check()?;
        let migration = self.cluster.client.migration(&started.id).map_err(to_error)?;
        match migration.phase() {
            MigrationPhase::Done => Ok(Some(migration)),
            MigrationPhase::Aborted => {
                let reason = migration.reason.unwrap_or_default();
                bail!("aborted, {}: {}", reason.code, reason.message);
            }
            _ if Instant::now() > started.deadline => {
                // An error does not matter: the VM is deleted next.
                let _ = self.cluster.client.cancel(&started.id);
                bail!(
                    "not finished after {:?}: {:?}",
                    self.workload.scaled(MOVE_TIMEOUT),
                    migration.progress
                );
            }
            _ => Ok(None),
        }
    }

    /// Begins to move it to the other host, slowly, cancels that in the midst of the first round, and measures.
    pub fn cancel_move(&self) -> Result<Cancelled> {
        let to = self.destination();
        let (source, epoch) = self.running()?;
        let client = &self.cluster.client;
        let options = MigrationOptions {
            bandwidth_mib_s: CANCELLED_MIB_S,
            ..MigrationOptions::default()
        };
        let planned = client
            .migrate_with(&self.name, &host_name(to), options)
            .map_err(to_error)?;
        let target = self.cluster.vm_dir(to, &self.name);
        let target = target.join(format!("e{}-{}", epoch + 1, planned.id));
        let deadline = Instant::now() + MOVE_TIMEOUT;
        loop {
            let now = client.migration(&planned.id).map_err(to_error)?;
            if now
                .progress
                .as_ref()
                .is_some_and(|progress| progress.bytes_sent > 0)
            {
                break;
            }
            interrupt::check()?;
            ensure!(
                Instant::now() < deadline,
                "no page was sent within {MOVE_TIMEOUT:?}: {now:?}"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        let processes = find("drover-vmm", &target);
        ensure!(!processes.is_empty(), "nothing receives {}", planned.id);
        let free = watch::until_unmoved(source)?;
        let asked = Instant::now();
        client.cancel(&planned.id).map_err(to_error)?;
        let lives = |pid: &Pid| Path::new(&format!("/proc/{pid}")).exists();
        while processes.iter().any(lives) {
            ensure!(
                asked.elapsed() < MOVE_TIMEOUT,
                "the target of {} lives on",
                planned.id
            );
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        let target_ms = millis(asked.elapsed());
        let free = free.join().map_err(|_| anyhow!("the watch panicked"))??;
        Ok(Cancelled {
            source_ms: millis(free.saturating_duration_since(asked)),
            target_ms,
        })
    }

    /// Waits until the guest has read back all that it owns since its last migration.
    pub fn sweep(&mut self) -> Result<()> {
        let until = self.moved_t_s + SWEEP_S;
        let limit = Duration::from_secs(SWEEP_S) + BOOT_TIMEOUT;
        self.log
            .await_some(&mut self.console, "a sweep over all pages", limit, |log| {
                log.reports.last().is_some_and(|report| report.t_s >= until)
            })
    }

    /// Deletes the VM and its neighbours, and waits until they are gone.
    pub fn end(self) -> Result<()> {
        self.cluster.client.delete_vm(&self.name).map_err(to_error)?;
        self.await_state("gone", |state| state.is_none())?;
        self.cluster.await_no_vmm(&self.name);
        if self.workload.disk {
            let deleted = self.cluster.client.delete_volume(&self.name, true);
            deleted.map_err(to_error)?;
        }
        self.neighbours.into_iter().try_for_each(Self::end)
    }
}

impl Guest for Vm<'_> {
    fn console(&mut self) -> (&mut GuestLog, &mut dyn Feed) {
        (&mut self.log, &mut self.console)
    }

    fn catch_up(&mut self) -> Result<()> {
        loop {
            let bytes = self.console.read(0)?;
            if bytes.is_empty() {
                return self.log.check();
            }
            self.log.feed(&bytes);
        }
    }
}

/// The whole blackout.
pub fn blackout_ms(receipt: &Receipt) -> f64 {
    receipt.blackout_us.map_or(0, |parts| parts.total) as f64 / 1000.0
}

/// The receipt's other figures, as they stand in the API.
pub fn details(receipt: &Receipt) -> serde_json::Value {
    serde_json::json!({
        "pages": receipt.pages, "zero_pages": receipt.zero_pages, "tracker": receipt.tracker, "streams": receipt.streams,
        "plaintext": receipt.plaintext, "throttle_percent": receipt.throttle_percent,
        "round_trip_us": receipt.round_trip_us,
        "blackout_us": crate::blackout_parts::json(&receipt.blackout_us.unwrap_or_default()),
    })
}
