//! A store on a small file system that another program fills.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use drover_capabilities::{Capability, require};
use drover_storage::{Entry, LogStore, RocksStore, StorageError};
use tempfile::TempDir;

const DISK_BYTES: u64 = 16 << 20;
const ENTRY_BYTES: usize = 64 << 10;

/// A tmpfs in the mount namespace of a child process, which ends with its input.
struct SmallDisk {
    holder: Child,
    path: PathBuf,
}

impl SmallDisk {
    fn mount(folder: &Path) -> Self {
        let script = format!(r#"mount -t tmpfs -o size={DISK_BYTES} tmpfs "$0" && echo && exec cat"#);
        let mut holder = Command::new("unshare")
            .args(["--mount", "sh", "-c", script.as_str()])
            .arg(folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        holder.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let path = format!("/proc/{}/root{}", holder.id(), folder.display()).into();
        Self { holder, path }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // `wait` closes the child's input.
        let _ = self.holder.wait();
    }
}

fn append(store: &RocksStore, index: u64) -> Result<(), StorageError> {
    let (done, wait) = std::sync::mpsc::channel();
    let bytes = vec![7; ENTRY_BYTES];
    store.append(
        &[Entry { index, bytes }],
        Box::new(move |result| done.send(result).unwrap()),
    );
    wait.recv().unwrap()
}

#[test]
fn a_full_disk_is_measured_and_named_and_loses_no_entry() {
    if !require(&[Capability::Namespaces]) {
        return;
    }
    let folder = TempDir::new().unwrap();
    let disk = SmallDisk::mount(folder.path());
    let (data, filler) = (disk.path.join("data"), disk.path.join("filler"));
    let store = RocksStore::open(&data).unwrap();
    append(&store, 0).unwrap();
    let space = store.disk_space().unwrap();
    assert!(
        space.size_bytes == DISK_BYTES && space.free_bytes > 0,
        "{space:?}"
    );

    io::copy(&mut io::repeat(0), &mut File::create(&filler).unwrap()).unwrap_err();
    let began = Instant::now();
    while store.disk_space().unwrap().free_bytes > 0 {
        assert!(
            began.elapsed() < Duration::from_secs(60),
            "an idle store does not measure"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
    // The write-ahead log has preallocated space.
    let failed = (1..1_000).find_map(|index| Some((index, append(&store, index).err()?)));
    let (index, error) = failed.unwrap();
    assert!(matches!(error, StorageError::Full(_)), "{error}");

    drop(store);
    fs::remove_file(&filler).unwrap();
    let store = RocksStore::open(&data).unwrap();
    assert!(store.last().unwrap().unwrap().index >= index - 1);
}
