//! An emulated host from its start to its end.

#![allow(unsafe_code)]

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::Pid;

use crate::image::{Copied, Image, build};
use crate::inside::READY;
use crate::{Address, Error, Kernel, Token, Tools, pin_to_free_processor};

/// A host with small programs is up in three seconds on an idle machine.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Between two looks at the console of a host that starts.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Lines of the console that an error shows.
const TAIL_LINES: usize = 40;

/// What an emulated host is made of.
#[derive(Clone, Debug)]
pub struct HostSpec {
    /// Its memory.
    pub memory_mib: u64,
    /// A program that calls [`crate::inside::serve`] when its only argument is [`crate::inside::SERVE`].
    pub server: PathBuf,
    /// Programs and files that lie there.
    pub copied: Vec<Copied>,
    /// Ports of 127.0.0.1 that lead to the same ports there.
    pub ports: Vec<u16>,
    /// Its disks, raw, `/dev/vda` the first; and whether what is written to them is dropped at the end.
    pub disks: Vec<(PathBuf, bool)>,
    /// Where its console is written to.
    pub log: PathBuf,
    /// Whether its clocks count executed instructions instead of real time. Programs there then see a processor of 1 GHz
    /// however slow the emulation is, so their timeouts hold. It must not share timeouts with programs outside.
    pub counts_instructions: bool,
}

/// When an emulated host ends, if nobody switches it off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// With the thread that started it, however that ends.
    Starter,
    /// Never: it has a session of its own, and the priority of the daemons that run in it. Timers and heartbeats take a fixed
    /// part of each second there, so a host that loses a third of its processor has almost no time left for starts and migrations.
    Detached,
}

/// An emulated host that was started by this process.
#[derive(Debug)]
pub struct Host {
    child: Child,
    lifetime: Lifetime,
    address: Address,
    log: PathBuf,
    warning: Option<String>,
}

impl Host {
    /// Boots a host and waits until it can run programs.
    ///
    /// # Errors
    /// Something that it is made of cannot be had, or it did not come up.
    pub fn start(kernel: &Kernel, tools: &Tools, spec: &HostSpec, lifetime: Lifetime) -> Result<Self, Error> {
        let mut host = Self::spawn(kernel, tools, spec, lifetime)?;
        let log = host.log.clone();
        if let Err(error) = wait_ready(&log, || host.has_ended()) {
            host.end();
            return Err(error);
        }
        Ok(host)
    }

    /// Switches a host on, and waits for nothing: see [`wait_ready`].
    ///
    /// # Errors
    /// Something that it is made of cannot be had.
    pub fn spawn(kernel: &Kernel, tools: &Tools, spec: &HostSpec, lifetime: Lifetime) -> Result<Self, Error> {
        let token = Token::random().map_err(Error::io("/dev/urandom"))?;
        let Image { bytes, warning } = build(kernel, tools, &spec.server, &token, &spec.copied)?;
        let control = free_port()?;
        // A file without a name, which is gone with QEMU.
        let mut initramfs = tempfile::tempfile().map_err(Error::io(std::env::temp_dir()))?;
        initramfs
            .write_all(&bytes)
            .map_err(Error::io("the host's initramfs"))?;
        drop(bytes);
        let mut command = tools.command(kernel, Path::new("/proc/self/fd/0"), control, spec);
        // What an earlier host said there is no sign of this one.
        File::create(&spec.log).map_err(Error::io(&spec.log))?;
        let errors = errors_of(&spec.log);
        command
            .stdin(initramfs)
            .stdout(Stdio::null())
            .stderr(File::create(&errors).map_err(Error::io(&errors))?);
        let child = spawn(command, lifetime).map_err(Error::io("QEMU"))?;
        Ok(Self {
            child,
            lifetime,
            address: Address { port: control, token },
            log: spec.log.clone(),
            warning,
        })
    }

    /// How it is reached.
    #[must_use]
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Why it cannot run UEFI firmware, if it cannot.
    #[must_use]
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    /// QEMU's process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether it has ended.
    pub fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    fn end(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if self.lifetime == Lifetime::Starter {
            self.end();
            let _ = fs::remove_file(errors_of(&self.log));
        }
    }
}

/// Waits until the host with this console can run programs.
///
/// # Errors
/// It ended, or did not come up in time; with the end of its console.
pub fn wait_ready(log: &Path, mut has_ended: impl FnMut() -> bool) -> Result<(), Error> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        // Asked before the console is read: its last words are there then.
        let ended = has_ended();
        let console = fs::read(log).map_err(Error::io(log))?;
        let console = String::from_utf8_lossy(&console);
        if ended || Instant::now() > deadline {
            let said = fs::read_to_string(errors_of(log)).unwrap_or_default();
            return Err(Error::Host {
                what: if ended { "ended" } else { "did not come up in time" },
                log: log.display().to_string(),
                tail: format!("{}\n{}", tail(&console), said.trim()),
            });
        }
        if console.contains(READY) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Where QEMU itself complains.
fn errors_of(log: &Path) -> PathBuf {
    log.with_extension("qemu.log")
}

/// The last lines of a console.
#[must_use]
pub fn tail(console: &str) -> String {
    let lines: Vec<_> = console.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

fn free_port() -> Result<u16, Error> {
    TcpListener::bind(("127.0.0.1", 0))
        .and_then(|listener| listener.local_addr())
        .map(|address| address.port())
        .map_err(Error::io("a port of 127.0.0.1"))
}

/// Starts QEMU on a processor of its own.
fn spawn(mut command: Command, lifetime: Lifetime) -> io::Result<Child> {
    pin_to_free_processor(&mut command)?;
    let starter = Pid::this();
    // SAFETY: between fork and exec only async-signal-safe functions may be called. The closure makes only
    // plain system calls, and neither allocates nor takes a lock.
    unsafe {
        command.pre_exec(move || {
            match lifetime {
                Lifetime::Detached => {
                    nix::unistd::setsid()?;
                    drover_priority::raise();
                }
                Lifetime::Starter => {
                    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
                    // The starter may have ended before that.
                    if Pid::parent() != starter {
                        return Err(io::ErrorKind::BrokenPipe.into());
                    }
                }
            }
            Ok(())
        });
    }
    command.spawn()
}
