//! The blackout of an idle VM with firmware and a watched screen, beside that of an idle VM that boots directly.
//!
//! The first VM has a variables volume and an empty CD drive, and runs SeaBIOS up to its message that nothing boots. OVMF would
//! need hardware virtualization. A run boots one VM and migrates it several times to a new VMM, over TLS on the loopback
//! interface. This program is the agent of both VMMs and commits at once, so the blackouts lack the controllers' commit. A viewer
//! reads the source's screen until the hand-over, and the target's once the guest runs there.

use std::fmt;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use drover_pki::{ClusterCa, IdentityKind, TlsFiles};
use drover_proto::v1::vmm_client::VmmClient;
use drover_proto::v1::{
    MigrationOptions, OutcomeRequest, ReadScreenRequest, Receipt, StartOutgoingRequest, VmmInfo, VmmState,
    WatchInfoRequest,
};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tonic::Status;

use super::{BLACKOUT, Firmware, MEMORY_MIB, await_text, new_variables_volume};
use crate::beside::ours::Ours;
use crate::beside::{Bench, GuestSetup, await_reports};
use crate::guest::GuestLog;
use crate::ours::{blackout_ms, details};
use crate::summary::median;
use crate::{DOWNTIME_MS, MOVE_TIMEOUT, REPORTS_AFTER, interrupt};

/// Migrations of each run. They are much cheaper than its boot.
const MIGRATIONS: u64 = 15;

/// The probe guest, about as idle as SeaBIOS with its 18 timer interrupts a second.
const IDLE_PROBE: &str = "own=4K hot=4K rate=0 hz=20";

/// SeaBIOS's last message.
const NOTHING_BOOTS: &str = "No bootable device";

/// The screen that SeaBIOS sets up, in pixels.
const SCREEN: (u32, u32) = (1024, 768);

/// The duration of a long poll.
const WAIT_MS: u32 = 1000;

/// The names of the cluster and the VM in [`Ours`]' configuration.
const NAME: &str = "bench";

/// The migrations of one kind of VM.
#[derive(Serialize)]
struct Series {
    median_ms: f64,
    blackouts_ms: Vec<f64>,
    /// The receipts' other figures, including the parts of each blackout.
    receipts: Vec<Value>,
}

impl Series {
    fn new(receipts: &[Receipt]) -> Self {
        Self {
            median_ms: median(receipts.iter().map(blackout_ms)).unwrap_or_default(),
            blackouts_ms: receipts.iter().map(blackout_ms).collect(),
            receipts: receipts.iter().map(details).collect(),
        }
    }
}

/// The result of the row.
#[derive(Serialize)]
pub struct Blackouts {
    /// The median with firmware minus the median with direct boot.
    difference_ms: f64,
    firmware: Series,
    direct: Series,
}

impl fmt::Display for Blackouts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Blackout, medians of {} migrations each: {:.2} ms with SeaBIOS and a watched screen, {:.2} ms with direct boot; \
             difference {:+.2} ms.",
            self.direct.blackouts_ms.len(),
            self.firmware.median_ms,
            self.direct.median_ms,
            self.difference_ms
        )
    }
}

/// Runs both kinds of VM in turns.
pub fn measure(bench: &Bench<'_>) -> Result<Blackouts> {
    Firmware::Bios.check_installed()?;
    drover_pki::install_provider();
    let ca = ClusterCa::create(NAME)?;
    let issue = |epoch| ca.issue_to(bench.folder.path(), IdentityKind::Host, host(epoch));
    let tls = [issue(0)?, issue(1)?];
    let (mut firmware, mut direct) = (Vec::new(), Vec::new());
    for number in 1..=bench.arguments.runs {
        for has_firmware in [number % 2 == 1, number % 2 == 0] {
            let (name, all) = match has_firmware {
                true => ("firmware", &mut firmware),
                false => ("direct", &mut direct),
            };
            let variables = has_firmware.then(|| new_variables_volume(bench)).transpose()?;
            let agent = Agent {
                bench,
                tls: &tls,
                variables,
            };
            let receipts = agent
                .run()
                .with_context(|| format!("{BLACKOUT}, run {number}, {name}"))?;
            eprintln!(
                "{BLACKOUT:<14} run {number} {name}  median {:.2} ms",
                Series::new(&receipts).median_ms
            );
            all.extend(receipts);
        }
    }
    let (firmware, direct) = (Series::new(&firmware), Series::new(&direct));
    Ok(Blackouts {
        difference_ms: firmware.median_ms - direct.median_ms,
        firmware,
        direct,
    })
}

/// The host on which the VM runs in `epoch`.
fn host(epoch: u64) -> &'static str {
    ["host2", "host1"][(epoch % 2) as usize]
}

/// Starts the VMMs of one run.
struct Agent<'a> {
    bench: &'a Bench<'a>,
    /// The certificates for even and for odd epochs.
    tls: &'a [TlsFiles; 2],
    /// The variables volume of a VM with firmware; `None`: direct boot.
    variables: Option<PathBuf>,
}

impl Agent<'_> {
    fn run(&self) -> Result<Vec<Receipt>> {
        let mut vm = self.launch(1, Value::Null)?;
        vm.grant(1)?;
        let has_firmware = self.variables.is_some();
        if has_firmware {
            await_text(&mut vm, NOTHING_BOOTS)?;
        } else {
            await_reports(&mut vm, &mut GuestLog::default(), |reports| {
                reports.len() >= REPORTS_AFTER
            })?;
        }
        let mut receipts = Vec::new();
        for epoch in 1..=MIGRATIONS {
            let viewer = has_firmware.then(|| Viewer::attach(&vm, epoch)).transpose()?;
            let migration = format!("m{epoch}");
            let (target, receipt) = self.migrate(&mut vm, epoch, &migration)?;
            viewer.map(Viewer::detach).transpose()?;
            let committed = true;
            vm.call(async |vmm| vmm.outcome(OutcomeRequest { migration, committed }).await)?;
            vm = target;
            receipts.push(receipt);
        }
        Ok(receipts)
    }

    fn launch(&self, epoch: u64, incoming: Value) -> Result<Ours> {
        let setup = GuestSetup {
            memory_mib: MEMORY_MIB,
            parameters: IDLE_PROBE.to_owned(),
            ..GuestSetup::default()
        };
        Ours::launch(self.bench, host(epoch), &setup, |config| {
            config["host"] = host(epoch).into();
            config["epoch"] = epoch.into();
            config["tls"] = json!(self.tls[(epoch % 2) as usize]);
            config["incoming"] = incoming;
            if let Some(variables) = &self.variables {
                Firmware::Bios.configure(config, None, Some(variables));
            }
        })
    }

    /// Migrates the VM of `epoch` to a new VMM, and returns that VMM with its receipt.
    fn migrate(&self, source: &mut Ours, epoch: u64, migration: &str) -> Result<(Ours, Receipt)> {
        let target_epoch = epoch + 1;
        let incoming = json!({"migration": migration, "from_host": host(epoch), "listen_ip": "127.0.0.1"});
        let mut target = self.launch(target_epoch, incoming)?;
        let listening = |info: VmmInfo| Some(info.listen_addr).filter(|address| !address.is_empty());
        let request = StartOutgoingRequest {
            disk_slots: Vec::new(),
            migration: migration.to_owned(),
            target_addr: await_info(&mut target, listening)?,
            target_host: host(target_epoch).to_owned(),
            target_epoch,
            options: Some(MigrationOptions {
                max_downtime_ms: DOWNTIME_MS,
                ..MigrationOptions::default()
            }),
        };
        source.call(async |vmm| vmm.start_outgoing(request).await)?;
        await_info(&mut target, |info| {
            (info.state() == VmmState::Ready).then_some(())
        })
        .with_context(|| format!("the source's log:\n{}", source.log()))?;
        target.grant(target_epoch)?;
        let receipt = await_info(&mut target, |info| info.migration?.receipt)?;
        Ok((target, receipt))
    }
}

/// Waits until `find` finds its value in the status of a migration's target.
fn await_info<T>(target: &mut Ours, find: impl Fn(VmmInfo) -> Option<T>) -> Result<T> {
    let (begun, mut seen_seq) = (Instant::now(), 0);
    loop {
        let request = WatchInfoRequest {
            seen_seq,
            wait_ms: WAIT_MS,
        };
        let info = target.call(async |vmm| vmm.watch_info(request).await)?;
        seen_seq = info.seq;
        let has_failed = info
            .migration
            .as_ref()
            .is_some_and(|migration| migration.failure.is_some());
        if has_failed || info.state() == VmmState::Failed || begun.elapsed() > MOVE_TIMEOUT {
            bail!("the migration did not complete: {info:?}\n{}", target.log());
        }
        if let Some(found) = find(info) {
            return Ok(found);
        }
        interrupt::check()?;
    }
}

/// Reads a VMM's screen without a pause, on its own thread and connection.
struct Viewer {
    runtime: Runtime,
    /// Ends only with an error.
    reading: JoinHandle<Status>,
}

impl Viewer {
    /// Returns after the first frame.
    fn attach(vm: &Ours, epoch: u64) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .context("starting a runtime")?;
        let mut client = VmmClient::new(runtime.block_on(vm.endpoint.connect())?);
        let mut request = ReadScreenRequest {
            vm: NAME.to_owned(),
            epoch,
            wait_ms: WAIT_MS,
            ..ReadScreenRequest::default()
        };
        let mut seen = runtime
            .block_on(client.read_screen(request.clone()))?
            .into_inner();
        let size = (seen.width, seen.height);
        ensure!(
            size == SCREEN,
            "the screen has {size:?} pixels, expected {SCREEN:?}"
        );
        let reading = runtime.spawn(async move {
            loop {
                (request.seen_frame, request.seen_version) = (seen.frame, seen.version);
                match client.read_screen(request.clone()).await {
                    Ok(response) => seen = response.into_inner(),
                    Err(status) => return status,
                }
            }
        });
        Ok(Self { runtime, reading })
    }

    /// Fails if the viewer has stopped reading for another reason than the hand-over, after which a source shows no screen.
    fn detach(self) -> Result<()> {
        if self.reading.is_finished() {
            let status = self.runtime.block_on(self.reading)?;
            let is_handed_over = status.message().contains(VmmState::HandedOver.as_str_name());
            ensure!(is_handed_over, "the viewer lost the screen: {status}");
        }
        Ok(())
    }
}
