//! A host's own disk: a real folder with the agent's data and images, and its faults.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::kernel::random;

/// The ISO image that every host has.
pub const ISO: &str = "setup.iso";
/// The names under which the agent prepares files in its data folder.
const STAGED: [&str; 3] = ["desired.new", "cluster.new", "controllers.new"];
/// The same in the folder of a VM.
const STAGED_EPOCH: &str = "highest_epoch.new";
/// Files that the agent does not sync, and may have written a moment ago.
const UNSYNCED: [&str; 3] = ["desired.pb", "granted", "controllers.json"];
const WRITABLE: &str = "the run's folder is writable";

pub struct Disk {
    folder: PathBuf,
    /// Folders in the place of files, which make the agent's writes fail.
    obstacles: Vec<PathBuf>,
}

impl Disk {
    /// Writes the images and the firmware.
    pub fn install(folder: PathBuf) -> Self {
        let disk = Self {
            folder,
            obstacles: Vec::new(),
        };
        let mut base = vec![0; 4096];
        base[0x1fe..0x200].copy_from_slice(&[0x55, 0xaa]);
        // The header of a bzImage: magic, protocol 2.15, loaded high.
        let mut probe = base.clone();
        probe[0x202..0x208].copy_from_slice(b"HdrS\x0f\x02");
        probe[0x211] = 1;
        // A primary volume descriptor: 17 blocks of 2048 bytes.
        let mut iso = vec![0; 17 * 2048];
        iso[0x8000..0x8006].copy_from_slice(b"\x01CD001");
        (iso[0x8050], iso[0x8081]) = (17, 8);
        for folder in [disk.data(), disk.images(), disk.firmware()] {
            fs::create_dir_all(folder).expect(WRITABLE);
        }
        for (name, content) in [("base", base), ("probe", probe), (ISO, iso)] {
            fs::write(disk.images().join(name), content).expect(WRITABLE);
        }
        for name in [
            "OVMF_CODE.fd",
            "OVMF_VARS.fd",
            "bios-256k.bin",
            "vgabios-ramfb.bin",
        ] {
            fs::write(disk.firmware().join(name), "").expect(WRITABLE);
        }
        disk
    }

    pub fn firmware(&self) -> PathBuf {
        self.folder.join("firmware")
    }

    pub fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    pub fn images(&self) -> PathBuf {
        self.folder.join("images")
    }

    pub fn copy_to(&self, folder: PathBuf) -> Self {
        for file in files_in(&self.folder) {
            let copy = folder.join(file.strip_prefix(&self.folder).expect("it was found there"));
            fs::create_dir_all(copy.parent().expect("it is in the folder")).expect(WRITABLE);
            fs::copy(file, copy).expect(WRITABLE);
        }
        let copy = Self {
            folder,
            obstacles: Vec::new(),
        };
        fs::create_dir_all(copy.images()).expect(WRITABLE);
        copy
    }

    /// What a power cut does.
    pub fn lose_unsynced(&self) {
        for file in files_in(&self.data()) {
            if UNSYNCED.iter().any(|name| file.ends_with(name)) && random::chance(50) {
                fs::remove_file(file).expect(WRITABLE);
            }
        }
    }

    /// While it is full, the agent cannot store the cluster's state, nor a new epoch of a VM that it knows.
    pub fn set_full(&mut self, full: bool) {
        for obstacle in self.obstacles.drain(..) {
            fs::remove_dir(obstacle).expect(WRITABLE);
        }
        if full {
            let epochs = entries(&self.data().join("vms"))
                .into_iter()
                .map(|vm| vm.join(STAGED_EPOCH));
            let staged = STAGED
                .map(|name| self.data().join(name))
                .into_iter()
                .chain(epochs);
            self.obstacles = staged.filter(|path| fs::create_dir(path).is_ok()).collect();
        }
    }
}

/// The entries of a folder, sorted; none if it does not exist.
fn entries(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten();
    let paths: io::Result<Vec<_>> = entries.map(|entry| Ok(entry?.path())).collect();
    let mut paths = paths.expect("the run's folder is readable");
    paths.sort();
    paths
}

/// All files below a folder, sorted.
fn files_in(folder: &Path) -> Vec<PathBuf> {
    let files = |path: PathBuf| {
        if path.is_dir() {
            files_in(&path)
        } else {
            vec![path]
        }
    };
    entries(folder).into_iter().flat_map(files).collect()
}
