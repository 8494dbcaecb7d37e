//! The other side: QEMU with the same guest, one process a host, moved by its own commands over the same links.
//!
//! The measured span is the same as ours: it begins before the target's process is started and ends when the target's vCPUs run.
//! The source is configured and the certificates are laid out before it begins.

pub mod convert;
mod mirror;

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use drover_chaos_cluster::Cluster;
use drover_chaos_cluster::cluster::{host_ip, host_name};
use drover_chaos_cluster::process::Daemon;
use drover_pki::{IdentityKind, host_dns};
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempDir};

use crate::configuration::Configuration;
use crate::guest::{Feed, Guest, GuestLog};
use crate::meter::{Meter, Usage};
use crate::neighbours::{self, Losses};
use crate::peer::Peer;
use crate::qmp::Qmp;
use crate::result::{Measures, Run, Sample, millis};
use crate::workload::Workload;
use crate::{
    BOOT_TIMEOUT, DISK_BYTES, HOSTS, MOVE_TIMEOUT, POLL_INTERVAL, images, interrupt, other_host, prefault,
};

/// The program, from the distribution.
pub const PROGRAM: &str = "qemu-system-x86_64";

/// QEMU's small firmware, which comes with the program: where ring 0 is emulated the usual one takes a quarter of a minute to
/// find the kernel, before every turn. It is gone before the guest runs and has no part in a migration.
pub const FIRMWARE: &str = "qboot.rom";

/// The cipher that our migrations negotiate, as a GnuTLS priority string. QEMU's default is the more expensive AES-256-GCM.
const TLS_PRIORITY: &str = "NORMAL:-CIPHER-ALL:+AES-128-GCM";

/// The public group ffdhe2048 of RFC 7919. A target without a file of such parameters generates them at its start, which takes
/// seconds, although TLS 1.3 does not use them.
const DH_PARAMETERS: &str = "\
-----BEGIN DH PARAMETERS-----
MIIBCAKCAQEA//////////+t+FRYortKmq/cViAnPTzx2LnFg84tNpWp4TZBFGQz
+8yTnc4kmz75fS/jY2MMddj2gbICrsRhetPfHtXV/WVhJDP1H18GbtCFY2VVPe0a
87VXE15/V8k1mE8McODmi3fipona8+/och3xWKE2rec1MKzKT0g6eXq8CrGCsyT7
YdEIqUuyyOP7uWrat2DX9GgdT0Kj3jlN9K5W7edjcrsZCwenyO4KbXCeAvzhzffi
7MA0BM0oNC9hkXL+nOmFg/+OTxIy7vKBg8P+OxtMb61zO7X8vC7CIAXFjvGDfRaD
ssbzSibBsu/6iGtCOGEoXJf//////////wIBAg==
-----END DH PARAMETERS-----
";

/// The first port in a host's namespace that an incoming QEMU takes; no other process uses ports there.
const FIRST_PORT: u16 = 7500;
/// The port of the next migration. Several may run at a time.
static NEXT_PORT: AtomicU16 = AtomicU16::new(FIRST_PORT + 1);

/// Between two polls of the migration's progress. Each takes QEMU's global lock.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// The source ends its migration within this time after the target runs or after a cancel.
const END_TIMEOUT: Duration = Duration::from_secs(10);

/// Everything that is needed to start a QEMU.
#[derive(Clone, Copy)]
pub struct Launcher<'a> {
    /// The hosts.
    pub cluster: &'a Cluster,
    /// The program.
    pub peer: &'a Peer,
    /// The probe guest's kernel.
    pub probe: &'a Path,
}

/// One QEMU process.
struct Process {
    /// Kept, since dropping it ends the process.
    daemon: Daemon,
    qmp: Qmp,
    console: Console,
    /// The number of its host.
    at: usize,
    /// The file with its standard error.
    errors: PathBuf,
    /// The ends of a TLS connection for which it has credentials.
    endpoints: Vec<&'static str>,
}

/// What the process wrote to its serial port.
struct Console {
    file: PathBuf,
    offset: u64,
}

impl Console {
    fn read(&mut self) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        // QEMU makes the file when it starts.
        if let Ok(mut file) = File::open(&self.file) {
            file.seek(SeekFrom::Start(self.offset))?;
            file.read_to_end(&mut bytes)
                .with_context(|| format!("reading {}", self.file.display()))?;
            self.offset += bytes.len() as u64;
        }
        Ok(bytes)
    }
}

impl Feed for Console {
    fn pull(&mut self) -> Result<Vec<u8>> {
        let bytes = self.read()?;
        if bytes.is_empty() {
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(bytes)
    }
}

/// The parts of a VM that all of its processes share.
struct Machine<'a> {
    launcher: Launcher<'a>,
    workload: Workload,
    disk: Option<NamedTempFile>,
    initrd: Option<PathBuf>,
    /// Options of `-drive` for a disk that is not the workload's.
    drive: Option<String>,
    /// Holds the sockets, logs and certificates.
    folder: TempDir,
}

/// A running VM of QEMU's; dropping it ends it.
pub struct Vm<'a> {
    process: Process,
    machine: Machine<'a>,
    /// Number of target processes that were started.
    targets: u16,
    log: GuestLog,
    neighbours: Vec<Self>,
}

/// A migration whose target runs.
struct Moved {
    target: Process,
    total: Duration,
    usage: Usage,
    samples: Vec<Sample>,
}

impl<'a> Vm<'a> {
    /// Boots the workload's guest at host number `at` and waits until it works.
    pub fn boot(launcher: Launcher<'a>, workload: Workload, at: usize) -> Result<Self> {
        Self::boot_with(launcher, workload, at, None)
    }

    /// Like [`Self::boot`], for a workload without a disk. `drive` has the options of one, which gets a thread of its own.
    pub fn boot_with(
        launcher: Launcher<'a>,
        workload: Workload,
        at: usize,
        drive: Option<String>,
    ) -> Result<Self> {
        let cluster = launcher.cluster;
        let machine = Machine {
            launcher,
            workload,
            disk: workload.disk.then(|| disk(cluster)).transpose()?,
            initrd: workload.image.map(images::get).transpose()?,
            drive,
            folder: TempDir::new_in(cluster.scratch()).context("making a folder for QEMU")?,
        };
        for host in HOSTS {
            write_certificates(machine.launcher.cluster, host, &machine.certificates(host))?;
        }
        let (mut process, mut log) = (machine.start(at, 0)?, GuestLog::default());
        let limit = workload.scaled(BOOT_TIMEOUT);
        log.await_some(&mut process.console, "QEMU's guest to work", limit, |log| log.up)?;
        Ok(Self {
            process,
            machine,
            targets: 0,
            log,
            neighbours: neighbours::boot(&workload, |neighbour, host| Self::boot(launcher, neighbour, host))?,
        })
    }

    /// Moves it to the other host, and measures.
    pub fn measure_move(&mut self, configuration: Configuration, pair: usize) -> Result<Run> {
        let (cluster, workload, from) = (
            self.machine.launcher.cluster,
            self.machine.workload,
            self.process.at,
        );
        self.machine
            .configure(&mut self.process, configuration, "client")?;
        let memory = prefault::touch_memory(workload.moved_mib())?;
        self.catch_up()?;
        let before = self.log.await_baseline(&mut self.process.console, &workload)?;
        let requested = neighbours::count_reports(&mut self.neighbours)?;
        drop(memory);
        let wire_before = cluster.bytes_sent_by_host(from)?;
        let moved = self.migrate(configuration, workload.scaled(MOVE_TIMEOUT))?;
        let ended = neighbours::count_reports(&mut self.neighbours)?;
        let status = self.await_end()?;
        let wire_bytes = cluster.bytes_sent_by_host(from)? - wire_before;
        self.catch_up()?;
        self.process = moved.target;
        self.catch_up()?;
        let impact = self
            .log
            .await_impact(&mut self.process.console, &workload, before)?;
        let lost = neighbours::await_lost(&mut self.neighbours, &requested, &ended)?;
        let number = |value: &Value| {
            value
                .as_f64()
                .with_context(|| format!("QEMU's figures are incomplete: {status}"))
        };
        Ok(Run {
            measures: Some(Measures {
                total_ms: millis(moved.total),
                blackout_ms: number(&status["downtime"])?,
                guest_gap_ms: impact.gap_ms,
                bytes: number(&status["ram"]["transferred"])?,
                cpu_s: moved.usage.cpu_s,
                work_lost_ms: impact.work_lost_ms(),
            }),
            transfer_ms: Some(number(&status["total-time"])?),
            wire_bytes: Some(wire_bytes),
            cpu_less_vcpus_s: Some(moved.usage.cpu_less_vcpus_s),
            writes: Some(impact.into()),
            neighbours: Losses::of(&lost, from, millis(moved.total)),
            rounds: status["ram"]["dirty-sync-count"].as_u64(),
            samples: moved.samples,
            ..Run::new(pair, configuration.side)
        })
    }

    /// Moves it to the other host without waiting before or after.
    pub fn move_at_once(&mut self, configuration: Configuration) -> Result<()> {
        self.machine
            .configure(&mut self.process, configuration, "client")?;
        self.process = self.migrate(configuration, MOVE_TIMEOUT)?.target;
        Ok(())
    }

    /// Migrates to a target that is ended at once, and returns the total time. [`Self::resume_after_trial`] must follow.
    pub fn try_out(&mut self, configuration: Configuration, limit: Duration) -> Result<Duration> {
        self.machine
            .configure(&mut self.process, configuration, "client")?;
        let memory = prefault::touch_memory(self.machine.workload.moved_mib())?;
        // The next report shows that the guest works.
        self.catch_up()?;
        self.log.await_reports(&mut self.process.console, 1)?;
        drop(memory);
        let moved = self.migrate(configuration, limit)?;
        self.await_end()?;
        Ok(moved.total)
    }

    /// Lets the guest continue on the source, however the trial ended, and switches the trial's capabilities off.
    pub fn resume_after_trial(&mut self, configuration: Configuration) -> Result<()> {
        self.await_end()?;
        let qmp = &mut self.process.qmp;
        qmp.execute("cont", json!({}))?;
        qmp.execute("migrate-set-capabilities", configuration.capabilities(false))?;
        Ok(())
    }

    /// The measured span: starts a target on the other host, migrates, and waits until the target's vCPUs run.
    fn migrate(&mut self, configuration: Configuration, limit: Duration) -> Result<Moved> {
        self.targets += 1;
        let to = other_host(self.process.at);
        let port = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
        let address = json!({"uri": format!("tcp:{}:{port}", host_ip(to))});
        let (report_pid, pids) = channel();
        let meter = Meter::start(&[self.process.daemon.pid()], move || pids.try_iter().collect());
        let begun = Instant::now();
        let mut target = self.machine.start(to, self.targets)?;
        report_pid
            .send(target.daemon.pid())
            .context("the meter has ended")?;
        self.machine.configure(&mut target, configuration, "server")?;
        target.qmp.execute("migrate-incoming", address.clone())?;
        self.process.qmp.execute("migrate", address)?;
        let (ran, samples) = self.follow(&target, begun, limit)?;
        Ok(Moved {
            target,
            total: ran.duration_since(begun),
            usage: meter.stop()?,
            samples,
        })
    }

    /// Waits until the target's vCPUs run, and returns that time and the progress on the way. Cancels after `limit`.
    fn follow(
        &mut self,
        target: &Process,
        begun: Instant,
        limit: Duration,
    ) -> Result<(Instant, Vec<Sample>)> {
        let mut samples = Vec::new();
        loop {
            let status = self.process.qmp.execute("query-migrate", json!({}))?;
            let ram = &status["ram"];
            samples.push(Sample {
                at_ms: millis(begun.elapsed()),
                sent: ram["transferred"].as_u64().unwrap_or_default(),
                remaining: ram["remaining"].as_u64().unwrap_or_default(),
            });
            if status["status"] == "failed" {
                bail!("QEMU's migration failed: {}", status["error-desc"]);
            }
            let resumed = target.qmp.await_event("RESUME", PROGRESS_INTERVAL);
            if let Some(ran) = resumed.with_context(|| printed(&target.errors))? {
                return Ok((ran, samples));
            }
            if begun.elapsed() > limit {
                self.process.qmp.execute("migrate_cancel", json!({}))?;
                bail!(
                    "abandoned after {:.0} ms and {} rounds",
                    millis(begun.elapsed()),
                    ram["dirty-sync-count"].as_u64().unwrap_or_default()
                );
            }
            interrupt::check()?;
        }
    }

    /// Waits until no migration is in progress on the source, and returns the figures of the last one.
    fn await_end(&mut self) -> Result<Value> {
        let deadline = Instant::now() + END_TIMEOUT;
        loop {
            let status = self.process.qmp.execute("query-migrate", json!({}))?;
            match status["status"].as_str() {
                None | Some("completed" | "failed" | "cancelled") => return Ok(status),
                Some(other) if Instant::now() > deadline => bail!("QEMU's migration is still {other}"),
                Some(_) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }
}

impl Guest for Vm<'_> {
    fn console(&mut self) -> (&mut GuestLog, &mut dyn Feed) {
        (&mut self.log, &mut self.process.console)
    }

    fn catch_up(&mut self) -> Result<()> {
        self.log.feed(&self.process.console.read()?);
        self.log.check()
    }
}

/// Writes a host's certificate and key into the new folder `dir`, under the names that QEMU expects.
fn write_certificates(cluster: &Cluster, host: usize, dir: &Path) -> Result<()> {
    let files = cluster.issue(IdentityKind::Host, &host_name(host))?;
    fs::create_dir(dir).with_context(|| format!("making {}", dir.display()))?;
    for (from, name) in [
        (&files.ca, "ca-cert.pem"),
        (&files.cert, "client-cert.pem"),
        (&files.key, "client-key.pem"),
        (&files.cert, "server-cert.pem"),
        (&files.key, "server-key.pem"),
    ] {
        fs::copy(from, dir.join(name)).with_context(|| format!("copying {}", from.display()))?;
    }
    fs::write(dir.join("dh-params.pem"), DH_PARAMETERS).context("writing the Diffie-Hellman parameters")
}

impl Machine<'_> {
    fn certificates(&self, host: usize) -> PathBuf {
        self.folder.path().join(host_name(host))
    }

    /// Gives a process the TLS credentials for this end of a connection, under the end's name.
    fn add_credentials(&self, process: &mut Process, endpoint: &'static str) -> Result<()> {
        if !process.endpoints.contains(&endpoint) {
            // The sanity check at loading demands the key usage "key encipherment", which only RSA key exchange needs and our
            // certificates lack. The peer's certificate is verified all the same.
            let credentials = json!({
                "qom-type": "tls-creds-x509", "id": endpoint, "endpoint": endpoint, "sanity-check": false,
                "dir": self.certificates(process.at), "verify-peer": true, "priority": TLS_PRIORITY,
            });
            process.qmp.execute("object-add", credentials)?;
            process.endpoints.push(endpoint);
        }
        Ok(())
    }

    /// Prepares a process to be the source (`endpoint` is `client`) or the target (`server`).
    fn configure(
        &self,
        process: &mut Process,
        configuration: Configuration,
        endpoint: &'static str,
    ) -> Result<()> {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let mut parameters = configuration.parameters(&self.workload, self.launcher.peer.version, processors);
        if !self.workload.is_peer_plaintext() {
            self.add_credentials(process, endpoint)?;
            parameters["tls-creds"] = json!(endpoint);
            parameters["tls-hostname"] = json!(host_dns(&host_name(other_host(process.at))));
        }
        process.qmp.execute("migrate-set-parameters", parameters)?;
        process
            .qmp
            .execute("migrate-set-capabilities", configuration.capabilities(true))?;
        Ok(())
    }

    /// Starts the VM's process `number` at a host. Number 0 boots the guest; the others wait for a migration.
    fn start(&self, at: usize, number: u16) -> Result<Process> {
        let file = |extension: &str| self.folder.path().join(format!("{number}.{extension}"));
        let (serial, socket, errors) = (file("serial"), file("qmp"), file("log"));
        let listener =
            UnixListener::bind(&socket).with_context(|| format!("listening on {}", socket.display()))?;
        let mut command = self.command();
        command.args(["-serial", &format!("file:{}", serial.display())]);
        command.args(["-qmp", &format!("unix:{}", socket.display())]);
        if number > 0 {
            command.args(["-incoming", "defer"]);
        }
        let log = File::create(&errors).with_context(|| format!("making {}", errors.display()))?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let mut daemon = self.launcher.cluster.start_at_host(at, command)?;
        let qmp = Qmp::accept(&listener, || daemon.ended()).with_context(|| printed(&errors))?;
        Ok(Process {
            daemon,
            qmp,
            console: Console {
                file: serial,
                offset: 0,
            },
            at,
            errors,
            endpoints: Vec::new(),
        })
    }

    /// QEMU with the guest's hardware and kernel.
    fn command(&self) -> Command {
        let (peer, workload) = (self.launcher.peer, &self.workload);
        let mut command = Command::new(&peer.program);
        command.args(["-accel", "kvm", "-cpu", "qemu64", "-machine", "q35"]);
        command.args(["-nodefaults", "-no-user-config", "-no-reboot", "-display", "none"]);
        command.args(["-name", "probe,debug-threads=on"]);
        command.args(["-m", &workload.memory_mib.to_string()]);
        command.args(["-smp", &workload.vcpus.to_string()]);
        if peer.has_small_firmware {
            command.args(["-bios", FIRMWARE]);
        }
        command.arg("-kernel").arg(self.launcher.probe);
        command.args([
            "-append",
            &format!("cpus={} {}", workload.vcpus, workload.parameters),
        ]);
        if let Some(initrd) = &self.initrd {
            command.arg("-initrd").arg(initrd);
        }
        if let Some(disk) = &self.disk {
            let (file, cache) = (disk.path().display(), cache_mode(disk.path()));
            command.args([
                "-drive",
                &format!("if=none,id=disk,format=raw,cache={cache},file={file}"),
            ]);
            command.args(["-device", "virtio-blk-pci,drive=disk,disable-legacy=on"]);
        }
        if let Some(drive) = &self.drive {
            command.args(["-object", "iothread,id=io"]);
            command.args(["-drive", &format!("if=none,id=disk,format=raw,{drive}")]);
            command.args([
                "-device",
                "virtio-blk-pci,drive=disk,iothread=io,disable-legacy=on",
            ]);
        }
        command
    }
}

/// A process's standard error without warnings, as context for an error.
fn printed(errors: &Path) -> String {
    let text = fs::read_to_string(errors).unwrap_or_default();
    let lines: Vec<&str> = text.lines().filter(|line| !line.contains("warning:")).collect();
    format!("QEMU printed {:?}", lines.join("; "))
}

/// `none` where the file system allows it, which is the usual setting for VMs that migrate. With `writeback` the blackout includes
/// the flush of all that the guest has written.
fn cache_mode(disk: &Path) -> &'static str {
    match File::options().read(true).custom_flags(libc::O_DIRECT).open(disk) {
        Ok(_) => "none",
        Err(_) => "writeback",
    }
}

/// A disk that both hosts have; its file goes with it.
fn disk(cluster: &Cluster) -> Result<NamedTempFile> {
    let file = NamedTempFile::new_in(cluster.scratch()).context("making a disk for QEMU")?;
    file.as_file()
        .set_len(DISK_BYTES)
        .context("making a disk for QEMU")?;
    Ok(file)
}
