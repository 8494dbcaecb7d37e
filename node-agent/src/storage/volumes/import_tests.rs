//! Tests that imports use cached digests, and clone a base image in pools with reflinks.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::{Duration, SystemTime};

use drover_capabilities::{Capability, require};
use nix::sched::{CloneFlags, unshare};
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};
use tempfile::TempDir;

use super::source::Source;
use super::*;
use crate::images::digests::{Digests, Stamp};
use crate::storage::bases;
use crate::storage::pools::free_bytes;

const MIB: u64 = 1 << 20;
/// Size of the test image, deliberately not a multiple of the block size.
const IMAGE_BYTES: usize = (8 << 20) + 512;

/// A pool, and an image outside of it.
struct Setup {
    dir: TempDir,
    pool: PathBuf,
    image: PathBuf,
    digest: String,
    is_mounted: bool,
}

impl Setup {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (pool, image) = (dir.path().join("pool"), dir.path().join("a.raw"));
        fs::create_dir(&pool).unwrap();
        let content = vec![7; IMAGE_BYTES];
        fs::write(&image, &content).unwrap();
        // Backdate the image, so that a change is visible even with coarse timestamps.
        File::open(&image)
            .unwrap()
            .set_modified(SystemTime::UNIX_EPOCH)
            .unwrap();
        Self {
            digest: blake3::hash(&content).to_hex().to_string(),
            dir,
            pool,
            image,
            is_mounted: false,
        }
    }

    /// The pool is mounted for the calling thread and those that it starts.
    fn on_xfs(reflinks: bool) -> Option<Self> {
        if !require(&[Capability::Namespaces, Capability::LoopDevice, Capability::Xfs]) {
            return None;
        }
        let mut setup = Self::new();
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
        let script = format!(
            "truncate -s 300M xfs; mkfs.xfs -q -m reflink={} xfs; mount -o loop xfs pool",
            u8::from(reflinks)
        );
        let mut shell = Command::new("sh");
        let ran = shell
            .args(["-ec", &script])
            .current_dir(&setup.dir)
            .output()
            .unwrap();
        assert!(ran.status.success(), "{ran:?}");
        setup.is_mounted = true;
        Some(setup)
    }

    fn volume(&self, content_id: u64, mib: u64) -> Volume {
        Volume {
            name: format!("v{content_id}"),
            size_bytes: mib * MIB,
            content_id,
            image: "a.raw".into(),
            image_blake3: self.digest.clone(),
            ..Volume::default()
        }
    }

    fn import(
        &self,
        volume: &Volume,
        host: &str,
        may_continue: &dyn Fn(u64) -> bool,
    ) -> Result<(), ApiError> {
        let source = Source {
            path: self.image.clone(),
            confinement: Confinement::default(),
            data_dir: Some(self.dir.path().to_owned()),
        };
        imports::import(&self.pool, volume, (&source, host), may_continue)
    }

    fn assert_has_image(&self, volume: &Volume) {
        let mut expected = vec![0; volume.size_bytes as usize];
        expected[..IMAGE_BYTES].fill(7);
        assert!(fs::read(path(&self.pool, volume)).unwrap() == expected);
        for entry in fs::read_dir(self.pool.join(&volume.name)).unwrap() {
            let name = entry.unwrap().file_name();
            assert!(!name.to_string_lossy().starts_with(".data-"), "{name:?} is left");
        }
    }

    fn files_in(&self, folder: &str) -> usize {
        fs::read_dir(self.pool.join(folder)).map_or(0, Iterator::count)
    }
}

impl Drop for Setup {
    fn drop(&mut self) {
        if self.is_mounted {
            unmount(&self.pool, UnmountFlags::DETACH).unwrap();
        }
    }
}

fn overwrite(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(b"other", 4 * MIB).unwrap();
}

#[test]
fn a_known_digest_is_trusted_until_the_file_changes() {
    let mut setup = Setup::new();
    // Cache a fake digest, so that the import succeeds only if it does not hash the file.
    setup.digest = "0".repeat(64);
    let stamp = Stamp::of(&fs::metadata(&setup.image).unwrap());
    let known = vec![("a.raw".to_owned(), stamp, setup.digest.clone())];
    Digests::load(setup.dir.path()).update(known, |_| true);
    setup.import(&setup.volume(1, 9), "host1", &|_| true).unwrap();
    bases::sweep(&setup.pool, "host1", &BTreeSet::new(), SystemTime::now()).unwrap();
    overwrite(&setup.image);
    let fault = setup.import(&setup.volume(2, 9), "host1", &|_| true).unwrap_err();
    assert_eq!(fault.code, Code::ImageUnusable);
}

#[test]
fn an_image_may_be_deleted_during_its_import_but_not_overwritten() {
    let setup = Setup::new();
    let overwrites = |done| {
        if done > 0 {
            overwrite(&setup.image);
        }
        true
    };
    let fault = setup
        .import(&setup.volume(1, 9), "host1", &overwrites)
        .unwrap_err();
    assert!(fault.message.contains("has changed"), "{fault}");
    assert_eq!((setup.files_in("v1"), setup.files_in(bases::FOLDER)), (0, 0));

    let setup = Setup::new();
    let deletes = |done| done == 0 || remove_if_present(&setup.image).is_ok();
    setup.import(&setup.volume(1, 9), "host1", &deletes).unwrap();
    setup.assert_has_image(&setup.volume(1, 9));
}

#[test]
fn import_caches_no_base_image_without_reflink_support() {
    let Some(setup) = Setup::on_xfs(false) else { return };
    assert!(!copy::supports_reflinks(&setup.pool).unwrap());
    setup.import(&setup.volume(1, 9), "host1", &|_| true).unwrap();
    assert_eq!(setup.files_in(""), 1);
}

#[test]
fn later_imports_clone_the_cached_base_image() {
    let Some(setup) = Setup::on_xfs(true) else { return };
    let free = free_bytes(&setup.pool).unwrap();
    let first = setup.volume(1, 20);
    setup.import(&first, "host1", &|_| true).unwrap();
    setup.assert_has_image(&first);
    overwrite(&path(&setup.pool, &first));
    let fault = setup.import(&setup.volume(2, 8), "host1", &|_| true).unwrap_err();
    assert_eq!(fault.code, Code::ImageUnusable);
    fs::remove_file(&setup.image).unwrap();
    for volume in [setup.volume(3, 9), setup.volume(4, 30)] {
        setup.import(&volume, "host2", &|_| true).unwrap();
        setup.assert_has_image(&volume);
    }
    assert!(free - free_bytes(&setup.pool).unwrap() < 16 * MIB);
    assert_eq!(list(&setup.pool, "default").unwrap().len(), 3);

    // The base is removed while it is being cloned.
    let removes = |_| bases::sweep(&setup.pool, "host1", &BTreeSet::new(), SystemTime::now()).is_ok();
    setup.import(&setup.volume(5, 9), "host2", &removes).unwrap();
    setup.assert_has_image(&setup.volume(5, 9));
    assert_eq!(setup.files_in(bases::FOLDER), 0);
}

#[test]
fn cancelled_killed_and_simultaneous_imports_leave_one_complete_base() {
    let Some(setup) = Setup::on_xfs(true) else { return };
    let fault = setup.import(&setup.volume(1, 9), "host1", &|done| done < MIB);
    assert_eq!(fault.unwrap_err().code, Code::VmStopped);
    assert_eq!((setup.files_in("v1"), setup.files_in(bases::FOLDER)), (0, 0));
    for left in ["v1/.data-1.raw.host9.fill", "v1/.data-1.raw.host9.base"] {
        fs::write(setup.pool.join(left), "incomplete").unwrap();
    }
    std::thread::scope(|scope| {
        for id in 1..=3 {
            let setup = &setup;
            scope.spawn(move || {
                let volume = setup.volume(id, 9);
                setup.import(&volume, &format!("host{id}"), &|_| true).unwrap();
                setup.assert_has_image(&volume);
            });
        }
    });
    assert_eq!(setup.files_in(bases::FOLDER), 1);
}

#[test]
fn base_is_removed_on_image_deletion_expiry_or_a_full_pool() {
    let Some(setup) = Setup::on_xfs(true) else { return };
    let last_id = Cell::new(0);
    let import = || {
        last_id.set(last_id.get() + 1);
        setup
            .import(&setup.volume(last_id.get(), 9), "host1", &|_| true)
            .unwrap();
    };
    let stays = |host: &str, digest: &str, after: Duration| {
        let images = BTreeSet::from([bases::key("a.raw", digest)]);
        bases::sweep(&setup.pool, host, &images, SystemTime::now() + after).unwrap();
        setup.files_in(bases::FOLDER) == 1
    };
    import();
    assert!(stays("host1", &setup.digest, bases::UNUSED_MAX / 2));
    assert!(stays("host2", "replaced", Duration::ZERO));
    assert!(!stays("host1", "replaced", Duration::ZERO));

    import();
    let base = bases::open(&setup.pool, &bases::key("a.raw", &setup.digest)).unwrap();
    base.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    import();
    assert!(stays("host2", &setup.digest, Duration::ZERO));
    assert!(!stays("host2", &setup.digest, bases::UNUSED_MAX * 2));

    import();
    let filler = File::create_new(setup.pool.join(".filler")).unwrap();
    let bytes = free_bytes(&setup.pool).unwrap() - 4 * MIB;
    rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    assert!(!stays("host1", &setup.digest, Duration::ZERO));
}
