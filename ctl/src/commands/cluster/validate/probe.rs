//! The probe VM: starts it, migrates it, and waits for what its guest reports.

use std::time::{Duration, Instant};

use drover_probe::journal::BLOCKS_MAX;
use drover_proto::console::is_passing;
use drover_proto::text::Text;
use drover_proto::{Code, rpc, v1};
use drover_views::requests::MigrationRequest;
use drover_views::units::micros;
use drover_views::{Compression, MigrationPhase, MigrationView};

use super::console::{Observation, Transcript};
use super::objects::{self, Disk, IDLE_VM, VM};
use super::report::{Figures, Finding, Outcome, fault, skipped};
use super::{Run, cleanup};
use crate::commands::migrate::follow::{MigrationWatcher, aborted};
use crate::commands::vm::{Goal, await_goal, console, epoch_of, state_and_reason};
use crate::commands::{migrate, not_too_soon};
use crate::failure::{CliError, Result};
use crate::units::to_ms;
use crate::wait::Deadline;

/// One long poll of the console. The guest reports once a second.
const CONSOLE_WAIT_MS: u32 = 2_000;
/// A read of the console that returns less has reached the end of the output.
const CONSOLE_READ_BYTES: usize = 65_536;
/// The least blackout limit of the probe's migrations, so that slow hosts yield figures instead of an abort.
const MAX_DOWNTIME_MS_MIN: u32 = 2_000;
/// The cluster accepts no deadline beyond a week.
const MIGRATION_TIME_MAX: Duration = Duration::from_secs(86_400);

/// Skips a check if placement would not give the probe to this host: it is down, cordoned or full, for example.
pub async fn check_room(run: &Run, host: &str) -> Result<()> {
    // The idle VM has the probe's size, but no disk and no pinned host.
    let request = v1::ExplainPlacementRequest {
        vm: IDLE_VM.to_owned(),
    };
    let fits = run.session.client.ask::<rpc::ExplainPlacement>(request).await?;
    let fit = fits.hosts.into_iter().find(|fit| fit.host == host);
    let Some(obstacle) = fit.and_then(|fit| fit.obstacle) else {
        return Ok(());
    };
    let is_memory = |argument: &v1::MessageArgument| argument.obstacle() == v1::Obstacle::Memory;
    let lacks_memory = Text::from(&obstacle).arguments().iter().any(is_memory);
    let remedy = if lacks_memory {
        "give a smaller --memory"
    } else {
        ""
    };
    Err(skipped(format!("{host}: {}", obstacle.message)).followed_by(remedy))
}

/// Turns the refusal of a start by admission control into a skip. The host itself has passed [`check_room`].
pub fn skip_if_not_admitted(run: &Run, failure: CliError) -> CliError {
    let is_enforced = run.cluster.policy.is_some_and(|policy| policy.enforce);
    if is_enforced && failure.code == Code::NoHostFits.as_str() {
        return skipped(failure.message);
    }
    failure
}

/// The running probe VM.
pub struct Probe<'a> {
    run: &'a Run,
    pub host: &'a str,
    /// Any other epoch means that the guest has rebooted, or that someone else has moved it.
    pub epoch: u64,
}

impl<'a> Probe<'a> {
    /// Boots a new guest on `host`, in place of any earlier one.
    pub async fn start(run: &'a Run, host: &'a str, disk: Disk) -> Result<Self> {
        cleanup::remove_vm(run, VM).await?;
        check_room(run, host).await?;
        let request = v1::CreateVmRequest {
            request_id: String::new(),
            spec: Some(v1::VmSpec {
                host: host.to_owned(),
                ..objects::vm(run, VM, disk)
            }),
            start: true,
        };
        let created = run.session.client.ask::<rpc::CreateVm>(request).await;
        created.map_err(|failure| skip_if_not_admitted(run, failure))?;
        let running = await_goal(&run.session, VM, run.timeout, Goal::Running).await?;
        let epoch = running.map_or(0, |vm| vm.placement.epoch);
        Ok(Self { run, host, epoch })
    }

    /// Migrates the VM, with its volume if a `pool` is given. The caller checks that the guest continues.
    pub async fn migrate(&mut self, to: &'a str, pool: Option<&str>) -> Result<Finding> {
        let run = self.run;
        check_room(run, to).await?;
        let mut limits = Vec::new();
        for host in [self.host, to] {
            limits.push((
                host,
                run.session.client.host(host).await?.migration_bandwidth_mib_s,
            ));
        }
        let time_max = run.timeout.min(MIGRATION_TIME_MAX);
        let max_downtime_ms = run.cluster.settings.unwrap_or_default().max_downtime_ms;
        let new = MigrationRequest {
            vm: VM.to_owned(),
            to: Some(to.to_owned()),
            pool: pool.map(str::to_owned),
            max_downtime_ms: Some(max_downtime_ms.max(MAX_DOWNTIME_MS_MIN)),
            deadline_ms: Some(to_ms(time_max)),
            compression: Compression::Off,
            ..MigrationRequest::default()
        };
        let mut seen = migrate::start(&run.session, new).await?;
        // The cluster aborts it earlier, and says why.
        let deadline = Deadline::after(time_max * 2);
        let mut watcher = MigrationWatcher::new(&seen.id);
        while !seen.ended() {
            if deadline.has_passed() {
                return Err(deadline.error(&seen.id, &format!("it is in phase {}", seen.phase)));
            }
            seen = watcher.next(&run.session).await?;
        }
        if seen.phase != MigrationPhase::Done {
            return Err(aborted(&seen, false));
        }
        (self.host, self.epoch) = (to, seen.epoch);
        limits.push((
            "the migration policy",
            seen.options.bandwidth_mib_s.unwrap_or_default(),
        ));
        Ok(measure(&seen, run.blackout_us_max()).within_limits(&limits))
    }

    /// Waits for a new report without a fault.
    pub async fn await_report(&self) -> Result<Observation> {
        self.await_guest("a report of the guest", |_| true).await
    }

    /// Waits until the guest has rewritten and flushed its whole journal. It reads blocks back meanwhile.
    pub async fn await_writes(&self) -> Result<Observation> {
        let is_done = |seen: &Observation| seen.blocks_flushed() >= BLOCKS_MAX;
        self.await_guest("the guest's disk writes", is_done).await
    }

    /// Waits until new reports satisfy `is_done`. Fails if the guest reports a fault, or no longer runs.
    pub async fn await_guest(
        &self,
        what: &str,
        is_done: impl Fn(&Observation) -> bool,
    ) -> Result<Observation> {
        let (session, deadline) = (&self.run.session, self.run.deadline());
        let (mut transcript, mut offset) = (Transcript::default(), 0);
        loop {
            let asked = Instant::now();
            let wait_ms = if transcript.is_marked() {
                CONSOLE_WAIT_MS
            } else {
                0
            };
            let mut unreadable = None;
            match console::read(session, VM, offset, wait_ms).await {
                Ok(read) => {
                    transcript.push(&read.data);
                    offset = read.next_offset;
                    if read.data.len() < CONSOLE_READ_BYTES {
                        transcript.mark();
                    }
                }
                Err(failure) if Code::parse(&failure.code).is_some_and(is_passing) => {
                    unreadable = Some(failure.message);
                }
                Err(failure) => return Err(failure),
            }
            let seen = transcript.observe()?;
            let vm = self.check_running().await?;
            if let Some(seen) = seen.filter(&is_done) {
                return Ok(seen);
            }
            if deadline.has_passed() {
                return Err(deadline.error(what, &unreadable.unwrap_or_else(|| state_and_reason(&vm))));
            }
            if transcript.is_marked() || unreadable.is_some() {
                not_too_soon(asked).await;
            }
        }
    }

    async fn check_running(&self) -> Result<v1::Vm> {
        let vm = self.run.session.client.vm(VM).await?;
        if !matches!(vm.state(), v1::VmState::Running | v1::VmState::Paused) {
            return Err(fault(format!("the VM no longer runs: {}", state_and_reason(&vm))));
        }
        if epoch_of(&vm) != self.epoch {
            return Err(fault(
                "the VM has rebooted or moved unexpectedly; see `ctl events`",
            ));
        }
        Ok(vm)
    }
}

/// Keeps a probe for the next check only if its guest is unharmed, so that one fault is reported once.
pub async fn drop_if_harmed(probe: &mut Option<Probe<'_>>) {
    if let Some(running) = probe.as_ref()
        && running.await_report().await.is_err()
    {
        *probe = None;
    }
}

/// The figures of a migration that is done. The throughput is that of the memory.
fn measure(done: &MigrationView, blackout_us_max: u64) -> Finding {
    let Some(receipt) = &done.receipt else {
        return Finding::new(Outcome::Warning, format!("{} has no measurements", done.id));
    };
    let blackout_us = receipt.blackout_us.total;
    let disks_ms = receipt.disks.map_or(0, |disks| disks.copy_ms);
    let memory_ms = receipt.total_ms.saturating_sub(disks_ms);
    let finding = if blackout_us > blackout_us_max {
        let message = format!(
            "the blackout exceeds the cluster's limit of {}; see `ctl migration show {}`",
            micros(blackout_us_max),
            done.id
        );
        Finding::new(Outcome::Warning, message)
    } else {
        Finding::passed("")
    };
    finding.with(Figures::of_copy(receipt.bytes, memory_ms, blackout_us))
}
