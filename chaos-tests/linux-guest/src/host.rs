//! The emulated host of a run: the driver, the VMM under test, and what the guest boots.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use drover_emulated_host::{
    Connection, Copied, Error, Host, HostSpec, Kernel, Lifetime, Tools, add_programs, guest, tail,
};

use crate::report::Report;

/// With this argument the driver boots a whole cloud image.
pub const CLOUD: &str = "cloud";

/// Emulation is slow, and some machines are three times slower than others: a whole run takes 4 to 12 minutes.
const RUN_TIMEOUT: Duration = Duration::from_secs(1300);
/// That of a cloud image, whose first boot is a long one.
const CLOUD_TIMEOUT: Duration = Duration::from_secs(1700);
const MEMORY_MIB: u64 = 3072;

/// The first program of a guest whose root is its disk: the address that its seed disk tells (network-config, version 2), an echo service,
/// a shell on its serial port.
const INSTALLED_INIT: &str = "#!/bin/sh
/bin/busybox mkdir -p /proc /sys /dev /tmp
/bin/busybox --install -s /bin
export PATH=/bin HOME=/ PS1='guest-shell> '
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir -p /tmp/seed
mount -t vfat -o ro /dev/vdb /tmp/seed
address=$(sed -n 's/.*addresses: .\"\\([^\"]*\\)\".*/\\1/p' /tmp/seed/network-config)
ip addr add $address dev eth0
ip link set eth0 up
nc -ll -p 7 -e /bin/cat &
exec setsid sh -c 'exec sh -i </dev/ttyS0 >/dev/ttyS0 2>&1'
";

/// What a run needs.
#[derive(Clone, Debug)]
pub struct Programs {
    /// The driver of this crate.
    pub driver: PathBuf,
    /// The VMM under test.
    pub vmm: PathBuf,
    /// What listens in the guest.
    pub listener: PathBuf,
}

impl Programs {
    /// The one that has not been built, if any has not.
    #[must_use]
    pub fn missing(&self) -> Option<String> {
        [&self.driver, &self.vmm, &self.listener]
            .into_iter()
            .find(|path| !path.exists())
            .map(|path| format!("{} is missing: build the workspace first", path.display()))
    }
}

/// The guest's initramfs.
///
/// # Errors
/// A file that is missing or cannot be read.
pub fn guest_initramfs(kernel: &Kernel, tools: &Tools, programs: &Programs) -> Result<Vec<u8>, Error> {
    let mut archive = guest::minimal(kernel, &tools.busybox)?;
    archive.file("installed/init", INSTALLED_INIT.as_bytes());
    add_programs(&mut archive, &[Copied::new(&programs.listener, "/bin/listener")])?;
    Ok(archive.finish())
}

/// Boots the host, which has the disk of a `cloud` image where there is to be one, runs the driver there to its end, and returns all
/// reports. The host's console goes to the file `log`, what the driver said beside it.
///
/// # Errors
/// The host could not be started, or the driver did not end; with its last lines.
pub fn run(
    (kernel, tools): (&Kernel, &Tools),
    initramfs: &Path,
    programs: &Programs,
    cloud: Option<&Path>,
    log: &Path,
) -> Result<Vec<Report>, String> {
    let spec = HostSpec {
        counts_instructions: false,
        memory_mib: MEMORY_MIB,
        server: programs.driver.clone(),
        copied: vec![
            Copied::new(&programs.driver, "/bin/driver"),
            Copied::new(&programs.vmm, "/bin/drover-vmm"),
            Copied::new(&kernel.image, "/guest/vmlinuz"),
            Copied::new(initramfs, "/guest/initrd"),
        ],
        ports: Vec::new(),
        disks: cloud.iter().map(|disk| (disk.to_path_buf(), true)).collect(),
        log: log.to_owned(),
    };
    let host = Host::start(kernel, tools, &spec, Lifetime::Starter).map_err(|error| error.to_string())?;
    let arguments: &[&str] = if cloud.is_some() { &[CLOUD] } else { &[] };
    let connection = Connection::open(host.address()).map_err(|error| error.to_string())?;
    let (sender, said) = channel();
    std::thread::spawn(move || {
        // The reports say how it ended.
        let _ = connection.run(Path::new("/bin/driver"), arguments, |bytes| {
            let _ = sender.send(bytes.to_vec());
        });
    });
    let deadline = Instant::now()
        + if cloud.is_some() {
            CLOUD_TIMEOUT
        } else {
            RUN_TIMEOUT
        };
    // Written at once, so that a user can follow it.
    let kept = log.with_extension("driver.log");
    let unwritten = |error| format!("{}: {error}", kept.display());
    let mut kept_file = File::create(&kept).map_err(unwritten)?;
    let mut output = Vec::new();
    let timed_out = loop {
        match said.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(bytes) => {
                kept_file.write_all(&bytes).map_err(unwritten)?;
                output.extend(bytes);
            }
            Err(ended) => break ended == RecvTimeoutError::Timeout,
        }
    };
    let output = String::from_utf8_lossy(&output);
    let reports: Vec<Report> = output.lines().filter_map(Report::parse).collect();
    if timed_out || reports.is_empty() {
        let what = if timed_out {
            "did not end in time"
        } else {
            "reported nothing"
        };
        return Err(format!(
            "the driver {what}; the end of what it said ({}):\n{}",
            kept.display(),
            tail(&output)
        ));
    }
    Ok(reports)
}
