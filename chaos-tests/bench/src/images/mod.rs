//! The memory of Debian guests, which the probe holds instead of random pages. The images are made once, in the emulator
//! of the emulated host, and kept in its cache folder.
//!
//! The guests report free pages, as Drover's do. Huge pages that are empty in the end are left out of an image, because
//! neither side sends them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use drover_emulated_host::command::output;
use drover_emulated_host::{Kernel, Tools, cache_dir, guest};
use tempfile::TempDir;

use crate::{POLL_INTERVAL, interrupt};

/// The memory of the guests that are imaged.
pub const MEMORY_MIB: u64 = 512;
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// The last line of a workload that has succeeded.
const DONE: &str = "the workload is done";
/// The slowest workload takes five minutes on a processor of 2.5 GHz.
const WORKLOAD_TIMEOUT: Duration = Duration::from_secs(1_800);

/// The file of an image, which is made first if it is missing.
pub fn get(name: &str) -> Result<PathBuf> {
    Ok(make([name])?.join(name))
}

/// Makes the missing ones among these images, and returns the folder of all. `workload.sh` knows their names. Each takes minutes.
pub fn make<'a>(names: impl IntoIterator<Item = &'a str>) -> Result<PathBuf> {
    let cache = cache_dir()?;
    let folder = cache.join("memory-images");
    let missing: Vec<&str> = BTreeSet::from_iter(names)
        .into_iter()
        .filter(|name| !folder.join(name).exists())
        .collect();
    if !missing.is_empty() {
        eprintln!(
            "making the memory images {} in {}",
            missing.join(", "),
            folder.display()
        );
        fs::create_dir_all(&folder).with_context(|| format!("making {}", folder.display()))?;
        let scratch = TempDir::new_in(&folder).context("making a folder for the guests")?;
        let mut make_disk = Command::new("sh");
        make_disk.args(["-c", include_str!("disk.sh"), "disk.sh"]);
        output(make_disk.arg(scratch.path()).arg(include_str!("workload.sh")))?;
        for name in missing {
            let memory = run_guest(&cache, scratch.path(), name)?;
            let staged = scratch.path().join("image");
            write_used_parts(&memory, &staged).with_context(|| format!("writing {}", staged.display()))?;
            fs::rename(staged, folder.join(name)).context("storing the image")?;
        }
    }
    Ok(folder)
}

/// Boots the disk in `scratch` with a workload, and returns the file of the memory once the guest is off.
fn run_guest(cache: &Path, scratch: &Path, workload: &str) -> Result<PathBuf> {
    let (kernel, tools) = (Kernel::get(cache)?, Tools::get(cache)?);
    let initramfs = guest::minimal(&kernel, &tools.busybox)?.finish();
    fs::write(scratch.join("initramfs"), initramfs).context("writing the initramfs")?;
    let backend = format!("memory-backend-file,id=ram,size={MEMORY_MIB}M,share=on,mem-path={workload}");
    let parameters = "console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests root=/dev/vda";
    let mut qemu = tools.qemu();
    qemu.current_dir(scratch)
        .stdin(Stdio::null())
        .args(["-machine", "q35,memory-backend=ram", "-object", &backend])
        .args(["-accel", "tcg", "-cpu", "max,-erms,-fsrm,-la57"])
        .args(["-m", &MEMORY_MIB.to_string()])
        .args(["-nodefaults", "-no-reboot", "-display", "none"])
        .args(["-serial", "file:console"])
        .args(["-device", "virtio-balloon-pci,free-page-reporting=on"])
        .args(["-drive", "format=raw,if=virtio,snapshot=on,file=disk.raw"])
        .args(["-initrd", "initramfs", "-kernel"])
        .arg(&kernel.image)
        .args(["-append", &format!("{parameters} workload={workload}")]);
    let (mut qemu, began) = (qemu.spawn().context("starting QEMU")?, Instant::now());
    while qemu.try_wait()?.is_none() {
        if interrupt::check().is_err() || began.elapsed() > WORKLOAD_TIMEOUT {
            qemu.kill()?;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    interrupt::check()?;
    let console = fs::read(scratch.join("console")).context("reading the guest's console")?;
    let console = String::from_utf8_lossy(&console);
    ensure!(
        console.contains(DONE),
        "the workload {workload} has failed:\n{console}"
    );
    Ok(scratch.join(workload))
}

fn write_used_parts(memory: &Path, image: &Path) -> std::io::Result<()> {
    let (memory, mut image) = (fs::read(memory)?, File::create(image)?);
    let zeros = vec![0; HUGE_PAGE_BYTES];
    let mut used = memory.chunks(HUGE_PAGE_BYTES).filter(|part| *part != zeros);
    used.try_for_each(|part| image.write_all(part))
}
