//! Tests that copies keep a pool's reserve free, and that their cost depends on allocated data rather than volume size.

use std::os::unix::fs::FileExt;

use drover_capabilities::{Capability, require};
use drover_proto::space::allocated_bytes;
use nix::sched::{CloneFlags, unshare};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount};
use tempfile::TempDir;

use super::*;
use crate::images::convert::confined::tests::confinement;
use crate::storage::content::Sink;
use crate::storage::pools::free_bytes;
use crate::storage::qcow2_export::Qcow2Export;

const MIB: u64 = 1 << 20;
const TIB: u64 = 1 << 40;

fn volume(content_id: u64, size_bytes: u64) -> Volume {
    Volume {
        name: "data".into(),
        size_bytes,
        content_id,
        ..Volume::default()
    }
}

/// A pool with the volume, which has `data` at each of the offsets.
fn pool_with(volume: &Volume, data: &[u8], offsets: &[u64]) -> TempDir {
    let pool = tempfile::tempdir().unwrap();
    let path = ensure(pool.path(), volume, "host1", &VmmId::start("vm1", 1)).unwrap();
    let file = File::options().write(true).open(path).unwrap();
    for at in offsets {
        file.write_all_at(data, *at).unwrap();
    }
    pool
}

/// A copy function. Source and target are each given as a pool folder and a volume.
type CopyVolume = fn((&Path, &Volume), (&Path, &Volume)) -> Result<(), ApiError>;

const COPIES: [(&str, CopyVolume); 3] = [
    ("move", |from, to| {
        moves::copy_content(from, to, "host1", &|_| true)
    }),
    ("restore", |(from, source), (to, target)| {
        let vmm = VmmId::start("vm1", 1);
        restore_content(to, target, &path(from, source), ("host1", &vmm), &|_| true).map(drop)
    }),
    ("stream", |(from, source), (to, target)| {
        let read = |sink: Sink<'_>| stream::read_content(from, source, sink);
        stream::write_content(to, target, "host1", &read)
    }),
];

/// An empty tmpfs of 2 MiB with a reserve of 128 KiB, for the calling thread alone.
struct SmallPool(TempDir);

impl SmallPool {
    fn mount() -> Option<Self> {
        if !require(&[Capability::Namespaces]) {
            return None;
        }
        let folder = tempfile::tempdir().unwrap();
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
        mount(
            "tmpfs",
            folder.path(),
            "tmpfs",
            MountFlags::empty(),
            Some(c"size=2m"),
        )
        .unwrap();
        Some(Self(folder))
    }

    fn assert_refused(&self, what: &str, result: Result<(), ApiError>) {
        let message = result.unwrap_err().message;
        assert!(message.contains("1 MiB must remain"), "{what}: {message}");
        assert_eq!(free_bytes(self.0.path()).unwrap(), 2 * MIB, "{what}");
    }
}

impl Drop for SmallPool {
    fn drop(&mut self) {
        unmount(self.0.path(), UnmountFlags::DETACH).unwrap();
    }
}

#[test]
fn copy_into_reserved_space_fails_and_frees_its_space() {
    let Some(small) = SmallPool::mount() else { return };
    let (source, target) = (volume(1, 8 * MIB), volume(2, 8 * MIB));
    // The data fits into the pool only by using the free-space reserve.
    let from = pool_with(&source, &vec![7; 1984 << 10], &[MIB]);
    for (what, copy) in COPIES {
        small.assert_refused(what, copy((from.path(), &source), (small.0.path(), &target)));
    }
    let image = path(from.path(), &source);
    let imported = Volume {
        image: "a.raw".into(),
        image_blake3: blake3::hash(&fs::read(&image).unwrap()).to_hex().to_string(),
        ..target
    };
    let result = import_image(
        small.0.path(),
        &imported,
        &image,
        ("host1", confinement()),
        &|_| true,
    );
    small.assert_refused("import", result);
}

#[test]
fn small_pool_accepts_a_copy_that_keeps_the_reserve_free() {
    let Some(small) = SmallPool::mount() else { return };
    let (source, target) = (volume(1, 8 * MIB), volume(2, 8 * MIB));
    let from = pool_with(&source, &vec![7; 1 << 20], &[MIB]);
    for (what, copy) in COPIES {
        copy((from.path(), &source), (small.0.path(), &target)).unwrap();
        assert_eq!(free_bytes(small.0.path()).unwrap(), MIB, "{what}");
        remove_content(small.0.path(), "data", 2).unwrap();
    }
}

#[test]
fn concurrent_copies_keep_the_reserve_free() {
    let Some(small) = SmallPool::mount() else { return };
    let copies = [(); 4].map(|()| {
        let file = tempfile::tempfile_in(small.0.path()).unwrap();
        (copy::GuardedWriter::default(), file)
    });
    let piece = vec![7; 64 << 10];
    for at in (0..MIB).step_by(piece.len()) {
        for (writer, file) in &copies {
            let _ = writer.write(file, &piece, at);
        }
    }
    assert_eq!(free_bytes(small.0.path()).unwrap(), 128 << 10);
}

/// The number of bytes that this thread reads during `work`.
fn bytes_read(work: impl FnOnce()) -> u64 {
    let so_far = || {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        let count = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
        count.unwrap().parse::<u64>().unwrap()
    };
    let before = so_far();
    work();
    so_far() - before
}

#[test]
fn copies_and_exports_of_a_thin_volume_read_only_its_data() {
    // The limit is generous, because a file system may report a whole huge page as data.
    const BYTES_MAX: u64 = 16 * MIB;
    let (source, target, offsets) = (volume(1, TIB), volume(2, TIB), [0, TIB / 3, TIB - 4]);
    let from = pool_with(&source, b"data", &offsets);
    for (what, copy) in COPIES {
        let to = tempfile::tempdir().unwrap();
        let read = bytes_read(|| copy((from.path(), &source), (to.path(), &target)).unwrap());
        let file = File::open(path(to.path(), &target)).unwrap();
        assert!(
            read.max(allocated_bytes(&file)) < BYTES_MAX,
            "{what}: {read} bytes"
        );
        for at in offsets {
            let mut found = [0; 4];
            file.read_exact_at(&mut found, at).unwrap();
            assert_eq!(&found, b"data", "{what}");
        }
    }
    let file = open_content(from.path(), &source).unwrap().unwrap();
    let mut export = Qcow2Export::new(Some(Box::new(file)), TIB).unwrap();
    let read = bytes_read(|| while export.next_response().unwrap().is_some() {});
    assert!((1 << 16..BYTES_MAX).contains(&read), "export: {read} bytes");
}

#[test]
fn a_thin_volume_grows_without_taking_space() {
    let mut grown = volume(1, MIB);
    let pool = pool_with(&grown, b"data", &[0]);
    (grown.initial_bytes, grown.size_bytes) = (MIB, TIB);
    let path = ensure(pool.path(), &grown, "host1", &VmmId::start("vm1", 2)).unwrap();
    let file = File::open(path).unwrap();
    assert_eq!(file.metadata().unwrap().len(), TIB);
    assert!(allocated_bytes(&file) < 8 * MIB);
}

#[test]
fn listing_a_thousand_volumes_reads_each_token_once_and_no_data() {
    let pool = tempfile::tempdir().unwrap();
    for number in 0..1_000 {
        let folder = pool.path().join(format!("v{number}"));
        fs::create_dir(&folder).unwrap();
        File::create(folder.join(data_file(1)))
            .unwrap()
            .set_len(TIB)
            .unwrap();
        fs::write(folder.join(WRITER), [0; 40]).unwrap();
    }
    let read = bytes_read(|| assert_eq!(list(pool.path(), "default").unwrap().len(), 1_000));
    assert!((40_000..41_000).contains(&read), "{read} bytes");
    let read = bytes_read(|| remove_content(pool.path(), "v7", 1).unwrap());
    assert!(read < 1_000, "{read} bytes");
}
