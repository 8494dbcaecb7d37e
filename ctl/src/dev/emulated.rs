//! The hosts of a development cluster on a machine without a usable `/dev/kvm`: in one that QEMU emulates, with all agents and VMMs.
//!
//! ```text
//! emulated/host.json     the emulated machine's process and address
//! emulated/console.log   what its console showed
//! emulated/hosts.img     its disk: this folder as the hosts have it, with their data, images and pool
//! emulated/images.json   the images that lie there, by length and time of change
//! emulated/tuned         present if the machine's CPU lacks the features that are slow in emulation
//! ```
//!
//! The folder has the same path there. `ctl` itself is the service that runs programs there, and `ctl dev hosts` what starts,
//! ends and shows the agents. They reach the controllers, which run here, by the address of their gateway, and are reached by
//! ports that lead in.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use drover_emulated_host::{
    Address, Connection, Copied, Host, HostSpec, Lifetime, Tools, cache_dir, command, wait_ready,
};
use drover_proto::pool_mark::MARK_FILE;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::answers::{Ended, ProcessView};
use super::daemons::{Kind, Programs};
use super::folder::{Folder, dev, emulation_failed, make_dir, write_json};
use super::memory::mem_total_mib;
use super::process::{self, ProcessId, not_ending};
use super::{backups, linux, network};
use crate::failure::{CliError, Result};
use crate::output::Output;

/// The service in the emulated machine: this program.
const SERVER: &str = "/bin/emulated-host-server";
/// The VMM there.
pub const VMM: &str = "/bin/drover-vmm";
/// The environment variable that agents there inherit from `ctl dev up`. An empty value selects the default.
const DISK_IO: &str = "DROVER_DISK_IO";
/// Clusters of release 0.2.0 and earlier lack this file. They keep their CPU, because their snapshots need its features.
const TUNED: &str = "tuned";
/// The disk's file takes room only as it is written to.
const DISK_BYTES: u64 = 32 << 30;
/// Memory of the emulated machine, MiB: half of this one's, within these bounds.
const MEMORY_MIB: (u64, u64) = (2048, 4096);
/// Switched off, it is gone within a second; killed after this.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(20);

/// The emulated machine that runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Running {
    process: ProcessId,
    address: Address,
}

/// An image's length and time of change, nanoseconds since 1970.
type ImageStamp = (u64, u64);

/// Where the emulated machine's files are.
pub struct EmulatedHosts<'a> {
    folder: &'a Folder,
    dir: PathBuf,
}

/// Memory of the emulated machine, MiB.
pub fn memory_mib() -> Result<u64> {
    let (least, most) = MEMORY_MIB;
    Ok((mem_total_mib()? / 2).clamp(least, most))
}

impl<'a> EmulatedHosts<'a> {
    /// Those of a cluster.
    pub fn new(folder: &'a Folder) -> Self {
        let dir = folder.root.join("emulated");
        Self { folder, dir }
    }

    /// What the machine's console showed.
    pub fn console(&self) -> PathBuf {
        self.dir.join("console.log")
    }

    fn running(&self) -> Option<Running> {
        let record = fs::read(self.dir.join("host.json")).ok()?;
        let running: Running = serde_json::from_slice(&record).ok()?;
        running.process.alive().then_some(running)
    }

    /// The machine's process.
    pub fn process(&self) -> Option<ProcessId> {
        self.running().map(|running| running.process)
    }

    /// Switches the machine on unless it runs, gives it what has changed, and starts the agents that do not run.
    pub fn up(&self, programs: &Programs, out: Output) -> Result<()> {
        make_dir(&self.dir)?;
        let running = match self.running() {
            Some(running) => running,
            None => self.boot(programs, out)?,
        };
        wait_ready(&self.console(), || !running.process.alive()).map_err(emulation_failed)?;
        let root = text(&self.folder.root)?;
        // Its first disk is the cluster's folder there; what is made on it tells that it is mounted.
        // The inode tables of a sparse file are already zero, so the kernel need not write them.
        let mount = "test -d \"$0/pool\" || { mkdir -p \"$0\" && mount -t ext4 -o noinit_itable /dev/vda \"$0\" && \
                     mkdir -p \"$0/images\" \"$0/pool\"; }";
        self.run_quietly(&running, "/bin/sh", &["-c", mount, root])?;
        self.store_configuration(&running)?;
        self.store_images(&running, out)?;
        let started: Vec<String> = self.ask(&running, &["up"])?;
        if !started.is_empty() {
            out.note(&format!("started {} in the emulated machine", started.join(" ")));
        }
        Ok(())
    }

    fn boot(&self, programs: &Programs, out: Output) -> Result<Running> {
        let cache = cache_dir().map_err(emulation_failed)?;
        let (kernel, tools) = (linux::kernel(out)?, Tools::get(&cache).map_err(emulation_failed)?);
        let nft = command::find(network::NFT).map(|nft| Copied::new(nft, "/usr/sbin/nft"));
        // Agents import VMDK and other foreign disk formats with it.
        let qemu_img = command::find("qemu-img").map(|program| Copied::new(program, "/usr/bin/qemu-img"));
        let copied = [
            Copied::new(programs.daemon(Kind::Agent)?, "/bin/drover-agent"),
            Copied::new(programs.vmm()?, VMM),
        ];
        let spec = HostSpec {
            counts_instructions: false,
            memory_mib: memory_mib()?,
            server: std::env::current_exe().map_err(|error| CliError::io("ctl", &error))?,
            copied: copied
                .into_iter()
                .chain(nft)
                .chain(qemu_img)
                .chain(backups::files_for_emulated_hosts())
                .collect(),
            ports: (self.folder.plan.hosts.iter().map(|node| node.port))
                .chain(self.folder.plan.witness_ports.iter().copied())
                .collect(),
            disks: vec![(self.disk()?, false)],
            log: self.console(),
        };
        let tools = match self.dir.join(TUNED).exists() {
            true => tools,
            false => tools.untuned(),
        };
        out.note("booting the emulated machine for the hosts");
        let host = Host::spawn(&kernel, &tools, &spec, Lifetime::Detached).map_err(emulation_failed)?;
        if let Some(warning) = host.warning() {
            out.note(&format!("warning: {warning}"));
        }
        let process = i32::try_from(host.pid()).ok().and_then(ProcessId::from_pid);
        let running = Running {
            process: process.ok_or_else(|| dev("the emulated machine exited at once"))?,
            address: host.address().clone(),
        };
        write_json(&self.dir.join("host.json"), &json!(running))?;
        Ok(running)
    }

    /// The disk, made with an empty file system when there is none.
    fn disk(&self) -> Result<PathBuf> {
        let disk = self.dir.join("hosts.img");
        if disk.exists() {
            return Ok(disk);
        }
        let staged = self.dir.join(".hosts.img.new");
        File::create(&staged)
            .and_then(|file| file.set_len(DISK_BYTES))
            .map_err(|error| CliError::io(staged.display(), &error))?;
        let mke2fs =
            command::find("mke2fs").ok_or_else(|| dev("mke2fs not found; install the package e2fsprogs"))?;
        let mut format = Command::new(mke2fs);
        format.args(["-q", "-F", "-t", "ext4", "-J", "size=32"]);
        format.args(["-E", "lazy_itable_init=1,lazy_journal_init=1"]);
        command::output(format.arg(&staged)).map_err(emulation_failed)?;
        let tuned = self.dir.join(TUNED);
        File::create(&tuned).map_err(|error| CliError::io(tuned.display(), &error))?;
        fs::rename(&staged, &disk).map_err(|error| CliError::io(disk.display(), &error))?;
        Ok(disk)
    }

    /// Gives the machine the hosts' part of the folder.
    fn store_configuration(&self, running: &Running) -> Result<()> {
        self.store(running, Path::new("dev.json"), 0o600)?;
        for (_, pool) in self.folder.pools() {
            self.store(running, &pool.join(MARK_FILE), 0o644)?;
        }
        for node in &self.folder.plan.hosts {
            let files = ["config.json", "ca.pem"].map(str::to_owned);
            let identity = ["pem", "key"].map(|ending| format!("{}.{ending}", node.name));
            for file in files.iter().chain(&identity) {
                self.store(running, &Path::new(&node.name).join(file), 0o600)?;
            }
        }
        Ok(())
    }

    /// Gives the machine the images that are new or have changed, and takes away those that are gone.
    fn store_images(&self, running: &Running, out: Output) -> Result<()> {
        let record = self.dir.join("images.json");
        let mut stored: BTreeMap<String, ImageStamp> = fs::read(&record)
            .ok()
            .and_then(|json| serde_json::from_slice(&json).ok())
            .unwrap_or_default();
        let present = image_stamps(&self.folder.images())?;
        for (name, stamp) in &present {
            if stored.get(name) == Some(stamp) {
                continue;
            }
            if stamp.0 > 64 << 20 {
                out.note(&format!("copying the image {name} to the emulated machine"));
            }
            self.store(running, &Path::new("images").join(name), 0o644)?;
            stored.insert(name.clone(), *stamp);
            write_json(&record, &json!(stored))?;
        }
        for name in stored.keys().filter(|name| !present.contains_key(*name)) {
            let path = self.folder.images().join(name);
            self.run_quietly(running, "/bin/rm", &["-f", "--", text(&path)?])?;
        }
        write_json(&record, &json!(present))
    }

    /// Stores a file of the folder at its place there.
    fn store(&self, running: &Running, file: &Path, mode: u32) -> Result<()> {
        let path = self.folder.root.join(file);
        Connection::open(&running.address)
            .and_then(|connection| connection.store(&path, &path, mode))
            .map_err(emulation_failed)
    }

    /// Ends agents and VMMs, and switches the machine off.
    pub fn down(&self) -> Result<Ended> {
        let Some(running) = self.running() else {
            return Ok(Ended::default());
        };
        let ended = self.ask(&running, &["down"]);
        // What does not answer is ended without its word; its disk has a journal.
        let grace = match Connection::open(&running.address).and_then(Connection::power_off) {
            Ok(()) => POWER_OFF_TIMEOUT,
            Err(_) => Duration::ZERO,
        };
        process::wait_gone(std::slice::from_ref(&running.process), grace);
        not_ending(&process::end(&[running.process], Duration::ZERO))?;
        let _ = fs::remove_file(self.dir.join("host.json"));
        Ok(ended.unwrap_or_default())
    }

    /// Agents and VMMs, as the machine shows them; none when it does not run.
    pub fn processes(&self) -> Result<Vec<ProcessView>> {
        match self.running() {
            Some(running) => self.ask(&running, &["status"]),
            None => Ok(Vec::new()),
        }
    }

    /// Runs a program in the folder there, its output as ours; its exit code.
    pub fn exec(&self, words: &[String]) -> Result<i32> {
        let running = self
            .running()
            .ok_or_else(|| dev("the emulated hosts do not run; start them with `ctl dev up`"))?;
        let mut arguments = vec!["-c", "cd \"$0\" && exec \"$@\"", text(&self.folder.root)?];
        arguments.extend(words.iter().map(String::as_str));
        let print = |bytes: &[u8]| {
            let mut out = std::io::stdout().lock();
            // A closed pipe leaves nobody to tell.
            let _ = std::io::Write::write_all(&mut out, bytes);
        };
        Connection::open(&running.address)
            .and_then(|connection| connection.run(Path::new("/bin/sh"), &arguments, print))
            .map_err(emulation_failed)
    }

    /// What `ctl dev hosts` answers there.
    fn ask<T: DeserializeOwned>(&self, running: &Running, words: &[&str]) -> Result<T> {
        let disk_io = format!("{DISK_IO}={}", std::env::var(DISK_IO).unwrap_or_default());
        let root = text(&self.folder.root)?;
        let mut arguments = vec![disk_io.as_str(), SERVER, "dev", "hosts", "--state-dir", root];
        arguments.extend(words);
        let said = self.run_quietly(running, "/bin/env", &arguments)?;
        serde_json::from_slice(&said).map_err(|error| {
            dev(format!(
                "invalid answer of the emulated machine: {error}: {}",
                String::from_utf8_lossy(&said)
            ))
        })
    }

    /// Runs a program there, which must succeed; what it printed.
    fn run_quietly(&self, running: &Running, program: &str, arguments: &[&str]) -> Result<Vec<u8>> {
        let mut said = Vec::new();
        let status = Connection::open(&running.address)
            .and_then(|connection| {
                connection.run(Path::new(program), arguments, |bytes| {
                    said.extend_from_slice(bytes)
                })
            })
            .map_err(emulation_failed)?;
        if status == 0 {
            return Ok(said);
        }
        let said = String::from_utf8_lossy(&said).trim().to_owned();
        Err(dev(format!(
            "command failed in the emulated machine (see its console, {}): {said}",
            self.console().display()
        )))
    }
}

/// Length and time of change of each image in the folder.
fn image_stamps(images: &Path) -> Result<BTreeMap<String, ImageStamp>> {
    let io = |error| CliError::io(images.display(), &error);
    let mut stamps = BTreeMap::new();
    for entry in fs::read_dir(images).map_err(io)? {
        let entry = entry.map_err(io)?;
        // Through links, as agents read images.
        let meta = fs::metadata(entry.path()).map_err(io)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if meta.is_file() && !name.starts_with('.') {
            let changed = meta.modified().map_err(io)?.duration_since(UNIX_EPOCH);
            let changed = u64::try_from(changed.unwrap_or_default().as_nanos()).unwrap_or(u64::MAX);
            stamps.insert(name, (meta.len(), changed));
        }
    }
    Ok(stamps)
}

/// The emulated machine's shell takes paths as text.
fn text(path: &Path) -> Result<&str> {
    path.to_str().ok_or_else(|| {
        dev(format!(
            "invalid --state-dir {}, expected UTF-8 text",
            path.display()
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_that_was_written_again_has_another_stamp() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("linux"), "one").unwrap();
        fs::write(dir.path().join(".half"), "…").unwrap();
        let before = image_stamps(dir.path()).unwrap();
        assert_eq!(before.keys().collect::<Vec<_>>(), ["linux"]);
        let file = File::options()
            .append(true)
            .open(dir.path().join("linux"))
            .unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_secs(1)).unwrap();
        assert_ne!(image_stamps(dir.path()).unwrap(), before);
    }
}
