//! Runs inside the emulated host: boots a Linux guest under one `drover-vmm`, moves it to a second one, and talks to its shell all along.
//!
//! It plays the agent's and the controller's part: it writes configurations, gives grants, and tells the source the outcome.

mod caged;
mod call;
mod cloud;
mod groups;
mod hosts;
mod installed;
mod net;
mod restored;
mod shell;
mod vmm;

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use drover_emulated_host::inside::{SERVE, serve};
use drover_linux_guest::host::CLOUD;
use drover_linux_guest::report::{NETWORK_CONFIG, Report};
use drover_node_agent::vmm::sandbox;
use drover_node_agent::vmm::seed::{self, SEED_FILE, SEED_SERIAL, SEED_SLOT};
use drover_pki::{ClusterCa, IdentityKind, TlsFiles};
use drover_proto::v1::{
    AttachDiskRequest, AttachNicRequest, CloudSeed, DetachDiskRequest, DetachNicRequest, MigrationOptions,
    PowerButtonRequest, ResizeDiskRequest, SetMemoryRequest, StartOutgoingRequest, VmmInfo, VmmState,
};
use serde_json::json;

use self::call::Call;
use self::hosts::Host;
use self::net::Stream;
use self::shell::Shell;
use self::vmm::Vmm;

const ROOT: &str = "/run/drover";
const CLUSTER: &str = "linux-guest";
const MIGRATION: &str = "m1";
const GUEST_MEMORY_MIB: u64 = 256;
/// What the guest is to give up of it.
const GIVEN_UP_MIB: u64 = 64;
const GUEST_VCPUS: u32 = 2;
/// The guest's disk, which both VMMs open.
const DISK: &str = "disk.raw";
const DISK_BYTES: u64 = 16 << 20;
/// It grows to what a guest takes with its kernel.
const GROWN_BYTES: u64 = 48 << 20;
/// What the guests boot: the first from here, the last from its disk.
const KERNEL: &str = "/guest/vmlinuz";
const INITRD: &str = "/guest/initrd";
/// The disk that comes while the guest runs, and where: after the random numbers, the first disk and the NIC.
const LATE_DISK: &str = "late.raw";
const LATE_SLOT: u32 = 4;
/// The first disk's: after the random numbers.
const DISK_SLOT: u32 = 2;
/// Of the VM that goes on from a snapshot: after the source's and the target's.
const EPOCH_RESTORED: u64 = 3;
/// Of the VM that boots from its disk.
const EPOCH_INSTALLED: u64 = 4;
/// Blocks that the guest writes at least before it moves, and after.
const WRITES_MIN: u64 = 4;
/// The longest that the guest may take to give a disk up, or to shut down: about 10 s on an idle machine, and everything here may be
/// many times slower.
const REACTION_TIMEOUT: Duration = Duration::from_secs(150);
/// Where the NIC comes that comes while it runs.
const LATE_NIC_SLOT: u32 = 5;
/// Descriptors that are handed in for it, as an agent does: two for each queue that it may have.
const LATE_TUNS: usize = 2 * GUEST_VCPUS as usize;
/// What the guest sends at least before it moves, and after.
const STREAM_BYTES: u64 = 512 << 10;
/// The longest that booting may take in an emulated host.
const BOOT_TIMEOUT: Duration = Duration::from_secs(240);
/// The longest that a migration may take there.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(300);
/// A blackout that the stop rule accepts: emulated processors encrypt slowly.
const DOWNTIME_MAX_MS: u32 = 6000;
/// Lines of each VMM's log that a failure shows.
const LOG_LINES: usize = 60;
/// The same of the kernel's, which names the system call that a VMM was ended for.
const KERNEL_LINES: usize = 20;

fn say(report: &Report) {
    println!("\n{}", report.line());
}

fn main() -> ExitCode {
    let argument = std::env::args().nth(1);
    if argument.as_deref() == Some(SERVE) {
        return match serve() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                println!("serving the host: {error}");
                ExitCode::FAILURE
            }
        };
    }
    drover_pki::install_provider();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let ended = runtime
        .context("starting tokio")
        .and_then(|runtime| match argument.as_deref() {
            Some(CLOUD) => runtime.block_on(cloud::drive()),
            _ => runtime.block_on(drive()),
        });
    match ended {
        Ok(()) => {
            say(&Report::Done);
            ExitCode::SUCCESS
        }
        Err(error) => {
            show_logs(Path::new(ROOT));
            say(&Report::Failed {
                why: format!("{error:#}"),
            });
            ExitCode::FAILURE
        }
    }
}

async fn drive() -> Result<()> {
    std::fs::File::options()
        .read(true)
        .write(true)
        .open("/dev/kvm")
        .context("opening /dev/kvm")?;
    say(&Report::HostUp);
    say(&groups::try_out(Path::new(ROOT))?);
    let ca = ClusterCa::create(CLUSTER)?;
    for name in [DISK, LATE_DISK] {
        let disk = std::fs::File::create(folder("disks")?.join(name)).context("making a disk")?;
        disk.set_len(DISK_BYTES).context("making a disk")?;
    }
    let hosts = hosts::begin(&ca)?;
    net::set_up(&hosts).await.context("making the network")?;
    let [host1, host2] = hosts;
    for vmm in ["source", "target", "restored", "installed"] {
        seed::write(&folder(vmm)?, &seed_files()).context("writing a seed disk")?;
    }
    let started = Instant::now();
    let [tap1, tap2] = net::TAPS;
    let mut source = Vmm::start(&host1, &folder("source")?, &config(&host1, 1, tap1, None)).await?;
    source.renew(1);
    source
        .until("the guest to run", BOOT_TIMEOUT, |info| {
            info.state() == VmmState::Running
        })
        .await?;
    let mut shell = Shell::new(&source);
    shell
        .wait_for_prompt(BOOT_TIMEOUT)
        .await
        .context("waiting for the guest's shell")?;
    say(&Report::Shell {
        boot_ms: started.elapsed().as_millis().try_into()?,
    });
    shell
        .write_random_file()
        .await
        .context("filling a file in the guest")?;
    shell.write_disk().await.context("writing the guest's disk")?;
    shell.set_up_network().await.context("the guest's NIC")?;
    let (before, asked) = shell
        .facts()
        .await
        .context("asking the guest before the migration")?;
    say(&Report::Answered {
        migrated: false,
        guest: before,
        asked,
    });

    let [volume, seeded] = shell.seed().await?;
    attach_late(&source).await?;
    shell.use_second_disk().await?;
    let attached = shell.second_disk().await?;
    attach_late_nic(&source).await?;
    shell.use_second_nic().await?;
    let echoes = shell.second_echoes().await?;
    let mut available_kib = [shell.available_kib().await?; 4];
    set_memory(&mut source, 1, GUEST_MEMORY_MIB - GIVEN_UP_MIB).await?;
    available_kib[1] = shell.available_kib().await?;

    shell.listen().await?;
    let mut call = Call::open(&source).await?;
    let echoed = call.echo().await?;
    let open = shell.calls(1).await?;

    let listen_ip = net::WIRE_HOSTS[1];
    let incoming = json!({ "migration": MIGRATION, "from_host": host1.name, "listen_ip": listen_ip });
    let stream = Stream::open(folder("stream")?, shell.begin_stream()).await?;
    shell.begin_writes().await?;
    stream.more(STREAM_BYTES).await.context("before the migration")?;
    let written = shell.written(WRITES_MIN).await?;
    let target = config(&host2, 2, tap2, Some(incoming));
    let mut target = Vmm::start(&host2, &folder("target")?, &target).await?;
    let migrated = migrate(&mut source, &mut target).await?;
    shell.follow(&target);
    say(&migrated);
    let end = call
        .end()
        .await
        .context("the connection to the guest, once it had moved")?;
    let open = [open, shell.calls(0).await?];
    let echoed = [echoed, Call::open(&target).await?.echo().await?];
    say(&Report::Called { echoed, end, open });
    let moved_with = shell.written(0).await?;
    stream.more(STREAM_BYTES).await.context("after the migration")?;
    shell.written(moved_with + WRITES_MIN).await?;
    shell.end_stream().await.context("ending the stream")?;
    let host = stream.close().await?;
    let guest = shell
        .stream_digests()
        .await
        .context("the guest's end of the stream")?;
    say(&Report::Streamed { host, guest });
    let [all, lost] = shell.lost_writes().await?;
    let blocks = [written, moved_with, all];
    say(&Report::Wrote { blocks, lost });
    let (after, asked) = shell
        .facts()
        .await
        .context("asking the guest after the migration")?;
    say(&Report::Answered {
        migrated: true,
        guest: after,
        asked,
    });
    let [_, seeded_after] = shell.seed().await?;
    let files = [seeded, seeded_after];
    say(&Report::Seeded { files, volume });
    let moved = shell.second_disk().await?;
    let echoes = [echoes, shell.second_echoes().await?];
    say(&give_nic_up(&mut target, &mut shell, echoes).await?);
    say(&give_up_and_grow(&mut target, &mut shell, [attached, moved]).await?);
    available_kib[2] = shell.available_kib().await?;
    set_memory(&mut target, 2, GUEST_MEMORY_MIB).await?;
    available_kib[3] = shell.available_kib().await?;
    say(&Report::Ballooned {
        asked_kib: GIVEN_UP_MIB << 10,
        available_kib,
        features: shell.balloon_features().await?,
    });
    let again = config(&host2, EPOCH_RESTORED, tap2, None);
    let (mut restored, report) = restored::go_back(target, &mut shell, again, EPOCH_RESTORED).await?;
    say(&report);
    let lines = shell.acpi_log().await?;
    say(&Report::AcpiLog { lines });
    let served = net::serve([KERNEL, INITRD]).await?;
    shell.install().await?;
    served.await?.context("giving the guest its kernel")?;
    say(&power_off(&mut restored, &mut shell).await?);
    restored.kill().await?;
    let again = config(&host2, EPOCH_INSTALLED, tap2, None);
    let (mut installed, mut shell, report) = installed::boot(&host2, again, EPOCH_INSTALLED).await?;
    say(&report);
    say(&restart(&mut installed, &mut shell).await?);
    Ok(())
}

/// What the guest's seed disk holds.
fn seed_files() -> CloudSeed {
    CloudSeed {
        user_data: b"#cloud-config\nhostname: linux\n".to_vec(),
        meta_data: "instance-id: \"linux-1\"\n".to_owned(),
        network_config: NETWORK_CONFIG.to_owned(),
    }
}

/// Asks the guest to have so much memory, and waits until it says that it does.
async fn set_memory(vmm: &mut Vmm, revision: u64, target_mib: u64) -> Result<()> {
    let request = SetMemoryRequest { revision, target_mib };
    vmm.client()
        .set_memory(request)
        .await
        .context("asking for memory")?;
    let what = format!("the guest to have {target_mib} MiB");
    let has = |info: &VmmInfo| {
        let memory = info.devices.as_ref().and_then(|devices| devices.memory);
        memory.is_some_and(|memory| memory.actual_mib == target_mib)
    };
    vmm.until(&what, REACTION_TIMEOUT, has).await.map(drop)
}

fn path_of(disk: &str) -> String {
    format!("{ROOT}/disks/{disk}")
}

async fn attach_late(vmm: &Vmm) -> Result<()> {
    let request = AttachDiskRequest {
        revision: 1,
        slot: LATE_SLOT,
        path: path_of(LATE_DISK),
        serial: "vol-2".to_owned(),
        ..AttachDiskRequest::default()
    };
    let handed = sandbox::pass_file(&vmm.folder, &request.path, request.read_only).await;
    handed.context("handing a disk in")?;
    vmm.client()
        .attach_disk(request)
        .await
        .context("attaching a disk")?;
    Ok(())
}

async fn attach_late_nic(vmm: &Vmm) -> Result<()> {
    let request = AttachNicRequest {
        revision: 2,
        slot: LATE_NIC_SLOT,
        tap: net::LATE_TAPS[0].to_owned(),
        mac: net::LATE_MAC.to_owned(),
        mtu: 1500,
    };
    vmm.pass_tun_fds(LATE_TUNS).await?;
    let attached = vmm.client().attach_nic(request).await;
    attached.context("attaching a NIC")?;
    Ok(())
}

async fn await_given_up(vmm: &mut Vmm, what: &str, slot: u32) -> Result<()> {
    vmm.until(
        &format!("the guest to give the {what} up"),
        REACTION_TIMEOUT,
        |info| {
            let devices = info.devices.as_ref().map(|devices| devices.devices.as_slice());
            devices.is_some_and(|devices| devices.iter().all(|device| device.slot != slot))
        },
    )
    .await
    .map(drop)
}

async fn give_nic_up(vmm: &mut Vmm, shell: &mut Shell, echoes: [u64; 2]) -> Result<Report> {
    let request = DetachNicRequest {
        revision: 2,
        slot: LATE_NIC_SLOT,
        mac: net::LATE_MAC.to_owned(),
    };
    let asked = vmm.client().detach_nic(request).await;
    asked.context("detaching the NIC")?;
    await_given_up(vmm, "NIC", LATE_NIC_SLOT).await?;
    Ok(Report::NicHotPlugged {
        echoes,
        given_up: shell.slot_power(LATE_NIC_SLOT).await?,
        remains: shell.has_second_nic().await?,
        tap_is_free: net::is_free(&vmm.host, net::LATE_TAPS[1]).await?,
    })
}

async fn give_up_and_grow(vmm: &mut Vmm, shell: &mut Shell, digests: [String; 2]) -> Result<Report> {
    let request = DetachDiskRequest {
        revision: 3,
        slot: LATE_SLOT,
        path: path_of(LATE_DISK),
    };
    vmm.client()
        .detach_disk(request)
        .await
        .context("detaching the disk")?;
    await_given_up(vmm, "disk", LATE_SLOT).await?;
    let file = std::fs::File::options().write(true).open(path_of(DISK))?;
    file.set_len(GROWN_BYTES)?;
    let request = ResizeDiskRequest {
        slot: DISK_SLOT,
        path: path_of(DISK),
        size_bytes: GROWN_BYTES,
    };
    vmm.client()
        .resize_disk(request)
        .await
        .context("growing the disk")?;
    Ok(Report::HotPlugged {
        digests,
        given_up: shell.slot_power(LATE_SLOT).await?,
        remains: shell.has_second_disk().await?,
        grown_sectors: shell.sectors().await?,
    })
}

async fn power_off(vmm: &mut Vmm, shell: &mut Shell) -> Result<Report> {
    shell.heed_button().await?;
    let request = PowerButtonRequest { request: 1 };
    let info = vmm
        .client()
        .power_button(request)
        .await
        .context("pressing the button")?;
    let shut_down = vmm.until("the guest to shut down", REACTION_TIMEOUT, |info| {
        info.state() == VmmState::Exited
    });
    if let Err(error) = shut_down.await {
        let guest = shell.power_state().await;
        bail!("{error:#}; the guest: {guest:?}");
    }
    let devices = info.into_inner().devices.unwrap_or_default();
    Ok(Report::PoweredOff {
        heeded: devices.power_button_ready && devices.hotplug_ready,
    })
}

/// Has the guest restart itself, with which its VMM's run is over.
async fn restart(vmm: &mut Vmm, shell: &mut Shell) -> Result<Report> {
    shell.restart().await?;
    let is_over = |info: &VmmInfo| matches!(info.state(), VmmState::Failed | VmmState::Exited);
    match vmm.until("the guest to restart", REACTION_TIMEOUT, is_over).await {
        Ok(info) => Ok(Report::Restarted {
            state: info.state().as_str_name().to_owned(),
            code: info.reason.unwrap_or_default().code,
        }),
        Err(error) => {
            let guest = shell.power_state().await;
            bail!("{error:#}; the guest: {guest:?}")
        }
    }
}

fn identity(ca: &ClusterCa, host: &str) -> Result<TlsFiles> {
    Ok(ca.issue_to(&folder(host)?, IdentityKind::Host, host)?)
}

fn folder(name: &str) -> Result<PathBuf> {
    let path = Path::new(ROOT).join(name);
    let mut private = std::fs::DirBuilder::new();
    private
        .recursive(true)
        .mode(0o700)
        .create(&path)
        .with_context(|| format!("making {}", path.display()))?;
    Ok(path)
}

/// Where an emulated machine stands still for a minute, the answers' limits judge, no watchdog.
const CMDLINE: &str = "console=ttyS0 quiet panic=-1 nowatchdog rcupdate.rcu_cpu_stall_suppress=1";

fn config(host: &Host, epoch: u64, tap: &str, incoming: Option<serde_json::Value>) -> serde_json::Value {
    // Of an agent's VMM, which is in its folder.
    let seed = json!({ "path": SEED_FILE, "read_only": true, "serial": SEED_SERIAL, "slot": SEED_SLOT });
    let mut disks = vec![json!({ "path": path_of(DISK), "serial": "vol-1" }), seed];
    let mut nics = vec![json!({ "tap": tap, "mac": net::MAC })];
    if incoming.is_some() {
        disks.push(json!({ "path": path_of(LATE_DISK), "serial": "vol-2", "slot": LATE_SLOT }));
        nics.push(json!({ "tap": net::LATE_TAPS[1], "mac": net::LATE_MAC, "slot": LATE_NIC_SLOT }));
    }
    json!({
        "cluster_id": CLUSTER, "host": host.name, "vm": "linux", "epoch": epoch, "vcpus": GUEST_VCPUS, "memory_mib": GUEST_MEMORY_MIB,
        "kernel": KERNEL, "initrd": INITRD, "cmdline": CMDLINE,
        "cpu_profile": "host", "socket": "vmm.sock", "tls": host.tls, "incoming": incoming,
        "rng": true, "disks": disks, "nics": nics, "balloon": { "slot": 31 }, "console": { "slot": 29 },
        "vsock": { "slot": 28 },
    })
}

async fn migrate(source: &mut Vmm, target: &mut Vmm) -> Result<Report> {
    let listens = |info: &VmmInfo| !info.listen_addr.is_empty();
    let target_addr = target
        .until("the target to listen", MIGRATION_TIMEOUT, listens)
        .await?
        .listen_addr;
    let request = StartOutgoingRequest {
        disk_slots: Vec::new(),
        migration: MIGRATION.to_owned(),
        target_addr,
        target_host: target.host.name.to_owned(),
        target_epoch: 2,
        options: Some(MigrationOptions {
            max_downtime_ms: DOWNTIME_MAX_MS,
            ..MigrationOptions::default()
        }),
    };
    source.pass_migration_fds(&request).await?;
    let started = source.client().start_outgoing(request).await;
    started.context("starting the migration")?;
    target
        .until("the target to be ready", MIGRATION_TIMEOUT, |info| {
            info.state() == VmmState::Ready
        })
        .await?;
    source.stop_renewing();
    target.grant(2).await.context("granting the target")?;
    target.renew(2);
    source
        .outcome(MIGRATION, true)
        .await
        .context("telling the source")?;
    let has_receipt = |info: &VmmInfo| {
        let receipt = info
            .migration
            .as_ref()
            .and_then(|migration| migration.receipt.as_ref());
        info.state() == VmmState::Running && receipt.is_some()
    };
    let info = target
        .until("the target to run", MIGRATION_TIMEOUT, has_receipt)
        .await?;
    let receipt = info
        .migration
        .and_then(|migration| migration.receipt)
        .context("a receipt")?;
    let blackout = receipt.blackout_us.context("the receipt's blackout")?;
    let source_ended = source.ends_by_itself().await;
    ensure!(receipt.bytes > 0, "the receipt counts no bytes: {receipt:?}");
    Ok(Report::Migrated {
        rounds: receipt.rounds,
        bytes: receipt.bytes,
        wired_bytes: net::wired_bytes()?,
        blackout_us: blackout.total,
        source_ended,
    })
}

fn show_logs(root: &Path) {
    for name in ["source", "target", "restored", "installed", "cloud-1", "cloud-2"] {
        if let Ok(log) = std::fs::read_to_string(root.join(name).join("vmm.log")) {
            show_end(&format!("the log of the {name} VMM"), &log, LOG_LINES);
        }
    }
    if let Ok(output) = Command::new("/bin/dmesg").output() {
        let log = String::from_utf8_lossy(&output.stdout);
        show_end("the kernel's log", &log, KERNEL_LINES);
    }
}

fn show_end(what: &str, log: &str, most: usize) {
    println!("--- the end of {what} ---");
    let lines: Vec<&str> = log.lines().collect();
    for line in &lines[lines.len().saturating_sub(most)..] {
        println!("{line}");
    }
}
