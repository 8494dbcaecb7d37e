//! The other side: a QEMU with the same guest, its serial port on a pipe that this process reads.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use drover_chaos_cluster::process::Daemon;
use nix::fcntl::OFlag;
use nix::unistd::{Pid, pipe2};

use super::{Bench, GuestSetup, MAC, Vm};
use crate::POLL_INTERVAL;
use crate::guest::Feed;
use crate::qemu::FIRMWARE;

/// A kind of machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Machine {
    /// The small one, made to start quickly.
    Microvm,
    /// The usual one.
    Q35,
    /// The i440FX that our VMs with firmware resemble: without system management mode, and with the BIOS's text on the serial port.
    Pc,
}

impl Machine {
    fn option(self) -> &'static str {
        match self {
            Self::Microvm => "microvm,memory-backend=guest",
            Self::Q35 => "q35,memory-backend=guest",
            Self::Pc => "pc,memory-backend=guest,smm=off,graphics=off",
        }
    }
}

/// What QEMU does before a kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Firmware {
    /// The small firmware that comes with it, which enters the kernel.
    Usual,
    /// One whose first instructions say an empty line on the serial port, and halt: no kernel is loaded.
    Beacon,
}

/// Bytes of a firmware: QEMU wants whole 64 KiB.
const BEACON_BYTES: usize = 64 << 10;

/// At the processor's reset vector, 16 bytes before the firmware's end: `mov dx, 0x3f8; mov al, 10; out dx, al; cli; hlt; jmp` to the `hlt`.
const BEACON: [u8; 10] = [0xba, 0xf8, 0x03, 0xb0, 0x0a, 0xee, 0xfa, 0xf4, 0xeb, 0xfd];
const RESET_VECTOR_FROM_END: usize = 16;

/// One QEMU with its VM.
pub struct Qemu {
    daemon: Daemon,
    begun: Instant,
    console: Console,
}

struct Console {
    pieces: Receiver<(Instant, Vec<u8>)>,
    /// Read already, and to be read again.
    again: Option<Vec<u8>>,
    /// The file with QEMU's messages.
    log: PathBuf,
}

impl Feed for Console {
    fn pull(&mut self) -> Result<Vec<u8>> {
        if let Some(bytes) = self.again.take() {
            return Ok(bytes);
        }
        match self.pieces.recv_timeout(POLL_INTERVAL) {
            Ok((_, mut bytes)) => {
                bytes.extend(self.pieces.try_iter().flat_map(|(_, more)| more));
                Ok(bytes)
            }
            Err(RecvTimeoutError::Timeout) => Ok(Vec::new()),
            Err(RecvTimeoutError::Disconnected) => bail!(
                "QEMU has ended: {}",
                fs::read_to_string(&self.log).unwrap_or_default()
            ),
        }
    }
}

fn beacon(folder: &Path) -> Result<PathBuf> {
    let file = folder.join("beacon.bin");
    let mut image = vec![0; BEACON_BYTES];
    let at = BEACON_BYTES - RESET_VECTOR_FROM_END;
    image[at..at + BEACON.len()].copy_from_slice(&BEACON);
    fs::write(&file, image).context("writing a firmware")?;
    Ok(file)
}

fn command(bench: &Bench<'_>, setup: &GuestSetup, machine: Machine, options: &[String]) -> Command {
    let mut command = Command::new(&bench.arguments.qemu);
    command.args(["-accel", "kvm", "-cpu", "qemu64", "-machine", machine.option()]);
    command.args(["-nodefaults", "-no-user-config", "-no-reboot", "-display", "none"]);
    command.args(["-name", "probe,debug-threads=on"]);
    let size = format!("{}M", setup.memory_mib);
    command.args(["-m", &size]);
    command.args([
        "-object",
        &format!("memory-backend-memfd,id=guest,size={size},share=on"),
    ]);
    command.args(options);
    if let Some(tap) = &setup.tap {
        let netdev = format!("tap,id=net,ifname={tap},script=no,downscript=no,vhost=off");
        let device = format!(
            "virtio-net-pci,netdev=net,mac={MAC},disable-legacy=on,romfile=,rx_queue_size=256,tx_queue_size=256"
        );
        command.args(["-netdev", &netdev, "-device", &device]);
    }
    command
}

impl Qemu {
    /// Starts the process with further `options`, which must describe the disk if there is one.
    pub fn start(
        bench: &Bench<'_>,
        setup: &GuestSetup,
        machine: Machine,
        firmware: Firmware,
        options: &[String],
    ) -> Result<Self> {
        let folder = bench.subfolder("qemu")?;
        let mut command = command(bench, setup, machine, options);
        match firmware {
            Firmware::Usual => {
                if bench.peer.as_ref().is_some_and(|peer| peer.has_small_firmware) {
                    command.args(["-bios", FIRMWARE]);
                }
                command.arg("-kernel").arg(&bench.arguments.probe);
                command.args(["-append", &setup.parameters]);
            }
            Firmware::Beacon => {
                command.arg("-bios").arg(beacon(&folder)?);
            }
        }
        Self::spawn(bench, &folder, command)
    }

    /// Starts a [`Machine::Pc`] whose firmware and boot device are given by `arguments`.
    pub fn start_pc(bench: &Bench<'_>, setup: &GuestSetup, arguments: &[String]) -> Result<Self> {
        let command = command(bench, setup, Machine::Pc, arguments);
        Self::spawn(bench, &bench.subfolder("qemu")?, command)
    }

    fn spawn(bench: &Bench<'_>, folder: &Path, mut command: Command) -> Result<Self> {
        let (out, into) = pipe2(OFlag::O_CLOEXEC).context("making a pipe")?;
        let log = folder.join("log");
        let errors = fs::File::create(&log).context("making a log")?;
        command
            .args(["-serial", "stdio"])
            .stdin(Stdio::null())
            .stdout(into)
            .stderr(errors);
        let (pieces, received) = channel();
        // Ends when QEMU, which alone has the other end then, closes it.
        std::thread::spawn(move || {
            let (mut out, mut buffer) = (fs::File::from(out), vec![0; 64 << 10]);
            while let Ok(length) = out.read(&mut buffer) {
                let piece = (Instant::now(), buffer[..length].to_vec());
                if length == 0 || pieces.send(piece).is_err() {
                    return;
                }
            }
        });
        let begun = Instant::now();
        let daemon = Daemon::start(&bench.spawner, command)?;
        Ok(Self {
            daemon,
            begun,
            console: Console {
                pieces: received,
                again: None,
                log,
            },
        })
    }
}

impl Vm for Qemu {
    fn pid(&self) -> Pid {
        self.daemon.pid()
    }

    fn first_byte(&mut self, limit: Duration) -> Result<Duration> {
        let piece = self.console.pieces.recv_timeout(limit);
        let (at, bytes) = piece.with_context(|| format!("the guest said nothing within {limit:?}"))?;
        self.console.again = Some(bytes);
        Ok(at - self.begun)
    }

    fn console(&mut self) -> &mut dyn Feed {
        &mut self.console
    }
}
