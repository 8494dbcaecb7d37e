//! Scans the images folder and computes the files' digests.
//!
//! A scan detects each file's kind from its headers, so a host is registered at once. Digests take longer: a thread computes
//! them one after the other, and the next scan reports the results. They are kept in the agent's data folder with each
//! file's size and times, so that only new and changed files are read. An image without a digest is listed, but not as the
//! content of a disk, because a volume must get the same bytes on every host.
//!
//! An image that needs a conversion is then checked and measured by another thread. Its digest is reported only afterwards,
//! so that it is `pending` until it is known whether volumes can be created from it.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::time::{Duration, Instant};

use drover_proto::v1::Image;

use super::convert::PROGRAM_FOLDERS;
use super::convert::confined::Confinement;
use super::digests::{self, Digests, Stamp};
use super::disk::Opener;
use super::kind::{ImageKind, detect, quoted};
use crate::host::priority;

/// Maximum number of images reported; the first in alphabetical order are kept.
const IMAGES_MAX: usize = 1024;
/// Longest name of an image, bytes.
const NAME_BYTES_MAX: usize = 128;
/// Longest command that converts an image, bytes. The controllers refuse a host that reports a longer one.
const REMEDY_BYTES_MAX: usize = 1_024;
/// Maximum length of an external program's error, in characters, so that it fits into `REMEDY_BYTES_MAX` bytes.
const PROBLEM_CHARS_MAX: usize = REMEDY_BYTES_MAX / 4;
/// Total bytes that a scan hashes synchronously, so that small images are usable immediately.
const HASHED_AT_ONCE: u64 = 16 << 20;
/// An image that could not be measured is tried again after this time, or after 20 times the attempt's duration if that is
/// longer; each further failure doubles the time. The cause may be the host's, such as a full disk.
const MEASURE_RETRY: Duration = Duration::from_secs(10);
const MEASURE_RETRY_FACTOR: u32 = 20;

/// An images folder and the result of its last scan.
pub struct Images {
    dir: PathBuf,
    data_dir: PathBuf,
    confinement: Confinement,
    digests: Arc<Digests>,
    known: BTreeMap<String, Known>,
    listed: Vec<Image>,
    hashing: Option<Task<String>>,
    measuring: Option<Task<u64>>,
    /// Whether the last scan could not read a folder that exists.
    has_failed: bool,
}

/// A file found by the last scan.
struct Known {
    stamp: Stamp,
    kind: ImageKind,
    /// Why no digest could be computed; retried when the file changes.
    unreadable: Option<String>,
    /// Why the disk size could not be measured, and when to retry.
    unmeasured: Option<(String, Instant)>,
    /// The time between the last failed measurement and the next one.
    retry_pause: Duration,
}

/// A background task that hashes or measures a file.
struct Task<T> {
    name: String,
    stamp: Stamp,
    began: Instant,
    result: Receiver<io::Result<T>>,
}

impl<T: Send + 'static> Task<T> {
    fn start(
        name: String,
        stamp: Stamp,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Option<Self> {
        let (sender, result) = mpsc::channel();
        let thread = std::thread::Builder::new().name("image-reader".to_owned());
        // The thread is detached, so it does not delay the agent's exit.
        if let Err(error) = thread.spawn(move || drop(sender.send(priority::as_normal(work)))) {
            tracing::warn!("cannot start a thread to read image {name}: {error}");
            return None;
        }
        Some(Self {
            name,
            stamp,
            began: Instant::now(),
            result,
        })
    }

    /// Takes the task out of `slot` if it has ended.
    fn finished(slot: &mut Option<Self>) -> Option<(Self, io::Result<T>)> {
        let result = match slot.as_ref()?.result.try_recv() {
            Ok(result) => result,
            Err(TryRecvError::Disconnected) => Err(io::Error::other("the thread that reads it has failed")),
            Err(TryRecvError::Empty) => return None,
        };
        Some((slot.take()?, result))
    }
}

impl Images {
    /// The images in the folder `dir`; reads nothing yet. Compressed images are unpacked there to be measured, or in
    /// `data_dir` if the folder is read-only.
    pub fn new(dir: &Path, data_dir: &Path, confinement: Confinement, digests: &Arc<Digests>) -> Self {
        Self {
            dir: dir.to_owned(),
            data_dir: data_dir.to_owned(),
            confinement,
            digests: digests.clone(),
            known: BTreeMap::new(),
            listed: Vec::new(),
            hashing: None,
            measuring: None,
            has_failed: false,
        }
    }

    /// The result of the last scan, in alphabetical order.
    pub fn list(&self) -> Vec<Image> {
        self.listed.clone()
    }

    /// Whether no work is pending, so that only a change to the folder can change the next scan's result.
    pub(crate) fn is_settled(&self) -> bool {
        let may_retry = |file: &Known| file.unmeasured.is_some();
        // An image can be pending without a task if its thread failed to start.
        let is_pending = |image: &Image| image.blake3.is_empty() && image.problem.is_empty();
        !self.has_failed
            && self.hashing.is_none()
            && self.measuring.is_none()
            && !self.known.values().any(may_retry)
            && !self.listed.iter().any(is_pending)
    }

    fn current(&self) -> Vec<Image> {
        let image = |(name, known): (&String, &Known)| {
            let mut blake3 = self.digests.get(name, known.stamp).unwrap_or_default();
            let ImageKind {
                kind,
                mut disk_bytes,
                conversion,
                mut problem,
                remedy,
                is_truncated: _,
            } = known.kind.clone();
            if let Some(conversion) = conversion {
                // Check for the converter even if the disk size is cached, because it may have been uninstalled since.
                let missing = conversion.program().path().err().map(|error| error.to_string());
                let failure = known.unmeasured.as_ref().map(|(why, _)| why.clone());
                match (missing.or(failure), self.digests.disk_bytes(name, known.stamp)) {
                    (Some(why), _) => problem = why,
                    (None, Some(bytes)) => disk_bytes = bytes,
                    (None, None) => blake3.clear(),
                }
            }
            let remedy = Some(remedy).filter(|command| command.len() <= REMEDY_BYTES_MAX);
            let (kind, problem) = match &known.unreadable {
                Some(why) if problem.is_empty() => ("invalid", why.clone()),
                _ => (kind, problem),
            };
            Image {
                name: name.clone(),
                kind: kind.to_owned(),
                bytes: known.stamp.bytes,
                disk_bytes: if blake3.is_empty() { 0 } else { disk_bytes },
                blake3,
                problem,
                remedy: remedy.unwrap_or_default(),
            }
        };
        self.known.iter().map(image).collect()
    }

    /// Scans the folder; returns whether anything has changed, digests included.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub fn scan(&mut self) -> io::Result<bool> {
        let found = self.files();
        self.has_failed = matches!(&found, Err(error) if error.kind() != io::ErrorKind::NotFound);
        let mut known = BTreeMap::new();
        for (name, stamp) in found? {
            let file = match self.known.remove(&name) {
                Some(file) if file.stamp == stamp => file,
                _ => Known {
                    stamp,
                    kind: inspect(&self.dir.join(&name), &name),
                    unreadable: None,
                    unmeasured: None,
                    retry_pause: Duration::ZERO,
                },
            };
            known.insert(name, file);
        }
        self.known = known;
        self.update_digests();
        self.update_disk_sizes();
        let current = self.current();
        let has_changed = current != self.listed;
        self.listed = current;
        Ok(has_changed)
    }

    fn files(&self) -> io::Result<Vec<(String, Stamp)>> {
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            if name.starts_with('.') || name.contains(char::is_control) {
                continue;
            }
            // Follow links, and skip files that were removed meanwhile.
            let Ok(metadata) = fs::metadata(entry.path()) else {
                continue;
            };
            if metadata.is_file() {
                found.insert(name, Stamp::of(&metadata));
            }
        }
        Ok(found.into_iter().take(IMAGES_MAX).collect())
    }

    /// Collects the hashing thread's result, hashes small files, and starts a thread for the next large file.
    fn update_digests(&mut self) {
        let mut new: Vec<_> = self.finished_hashing().into_iter().collect();
        let (mut left, mut next) = (HASHED_AT_ONCE, None);
        for (name, file) in &mut self.known {
            let is_known = file.unreadable.is_some()
                || self.digests.get(name, file.stamp).is_some()
                || new.iter().any(|(hashed, ..)| hashed == name);
            if is_known {
                continue;
            }
            if file.stamp.bytes <= left {
                left -= file.stamp.bytes;
                let result = digests::compute(&self.dir.join(name), file.stamp);
                new.extend(file.take_result(name, result));
            } else if next.is_none() {
                next = Some((name.clone(), file.stamp));
            }
        }
        let known = &self.known;
        self.digests.update(new, |name| known.contains_key(name));
        if let Some((name, stamp)) = next.filter(|_| self.hashing.is_none()) {
            let path = self.dir.join(&name);
            self.hashing = Task::start(name, stamp, move || digests::compute(&path, stamp));
        }
    }

    /// The hashing thread's finished digest, unless the file has changed meanwhile.
    fn finished_hashing(&mut self) -> Option<(String, Stamp, String)> {
        let (hashing, result) = Task::finished(&mut self.hashing)?;
        let file = self.known.get_mut(&hashing.name);
        let file = file.filter(|file| file.stamp == hashing.stamp)?;
        file.take_result(&hashing.name, result)
    }

    /// Collects the measuring thread's result, and starts a thread for the next image that needs a conversion.
    fn update_disk_sizes(&mut self) {
        if let Some((task, result)) = Task::finished(&mut self.measuring)
            && let Some(file) = self.known.get_mut(&task.name)
            && file.stamp == task.stamp
        {
            file.unmeasured = None;
            match result {
                Ok(bytes) => self.digests.set_disk_bytes(&task.name, task.stamp, bytes),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    let pause = MEASURE_RETRY.max(task.began.elapsed() * MEASURE_RETRY_FACTOR);
                    file.retry_pause = pause.max(file.retry_pause * 2);
                    let why = error.to_string().chars().take(PROBLEM_CHARS_MAX).collect();
                    file.unmeasured = Some((why, Instant::now() + file.retry_pause));
                }
            }
        }
        let is_due = |(name, file): &(&String, &Known)| {
            file.kind
                .conversion
                .is_some_and(|conversion| conversion.program().path().is_ok())
                && file
                    .unmeasured
                    .as_ref()
                    .is_none_or(|(_, retry)| Instant::now() >= *retry)
                && self.digests.get(name, file.stamp).is_some()
                && self.digests.disk_bytes(name, file.stamp).is_none()
        };
        // Measure new images before retrying failed ones.
        let due = self.known.iter().filter(is_due);
        let next = due.min_by_key(|(_, file)| file.unmeasured.as_ref().map(|(_, retry)| *retry));
        if let Some((name, file)) = next.filter(|_| self.measuring.is_none()) {
            let (name, stamp) = (name.clone(), file.stamp);
            self.measuring = Task::start(name.clone(), stamp, self.measurement(name, stamp));
        }
    }

    /// A closure that measures the size of an image's disk. It is cancelled when the file changes or is removed.
    fn measurement(&self, name: String, stamp: Stamp) -> impl FnOnce() -> io::Result<u64> + use<> {
        let (dir, data_dir, confinement) = (self.dir.clone(), self.data_dir.clone(), self.confinement);
        move || {
            let path = dir.join(&name);
            let opener = Opener {
                confinement,
                scratch: &[&dir, &data_dir],
                may_continue: &|| fs::metadata(&path).is_ok_and(|now| Stamp::of(&now) == stamp),
            };
            opener.open(fs::File::open(&path)?, &name)?.bytes()
        }
    }
}

impl Known {
    /// Returns the new digest. Records an error, unless the file has changed, which the next scan handles.
    fn take_result(&mut self, name: &str, result: io::Result<String>) -> Option<(String, Stamp, String)> {
        match result {
            Ok(blake3) => return Some((name.to_owned(), self.stamp, blake3)),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => self.unreadable = Some(format!("cannot be read: {error}")),
        }
        None
    }
}

/// The paths on which a scan of `dir` depends: the folder, the links in it, and the folders of the converters.
pub(crate) fn scanned_paths(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let links = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_symlink()));
    let mut paths = vec![dir.to_owned()];
    paths.extend(links.take(IMAGES_MAX).map(|link| link.path()));
    paths.extend(PROGRAM_FOLDERS.iter().map(PathBuf::from));
    paths
}

/// Whether a file of this name can be used in commands and specifications.
pub fn is_image_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/')
}

/// Detects a file's kind. If its name is not a valid image name, the result includes a command that renames it.
fn inspect(path: &Path, name: &str) -> ImageKind {
    let kind = detect(path, name);
    if is_image_name(name) {
        return kind;
    }
    let plain: String = name
        .chars()
        .map(|c| if c.is_ascii_graphic() { c } else { '-' })
        .take(NAME_BYTES_MAX)
        .collect();
    ImageKind {
        disk_bytes: 0,
        conversion: None,
        problem: format!(
            "its name must have at most {NAME_BYTES_MAX} ASCII characters without blanks; rename it"
        ),
        remedy: format!("mv {} {}", quoted(name), quoted(&plain)),
        ..kind
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::convert::confined::tests::confinement;
    use crate::images::disk::tests::{DISK_BYTES, folder};

    fn images(dir: &Path, data: &Path) -> Images {
        Images::new(dir, data, confinement(), &Arc::new(Digests::load(data)))
    }

    #[test]
    fn scan_reports_whether_the_folder_changed() {
        let (dir, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut found = images(dir.path(), data.path());
        assert!(!found.scan().unwrap());
        fs::write(dir.path().join("a"), "one").unwrap();
        fs::write(dir.path().join(".hidden"), "x").unwrap();
        fs::create_dir(dir.path().join("folder")).unwrap();
        assert!(found.scan().unwrap());
        assert!(!found.scan().unwrap());
        assert_eq!(found.list().len(), 1);
        assert_eq!(found.list()[0].blake3, blake3::hash(b"one").to_hex().to_string());
        fs::write(dir.path().join("a"), "other").unwrap();
        assert!(found.scan().unwrap());
        fs::remove_file(dir.path().join("a")).unwrap();
        assert!(found.scan().unwrap());
        assert!(found.list().is_empty());
        assert!(images(Path::new("/nowhere"), data.path()).scan().is_err());
    }

    #[test]
    fn failed_scan_is_repeated_unless_the_folder_is_missing() {
        let data = tempfile::tempdir().unwrap();
        let dir = data.path().join("folder");
        let mut found = images(&dir, data.path());
        found.scan().unwrap_err();
        assert!(found.is_settled());
        fs::write(&dir, "not a folder").unwrap();
        found.scan().unwrap_err();
        assert!(!found.is_settled());
        fs::remove_file(&dir).unwrap();
        fs::create_dir(&dir).unwrap();
        found.scan().unwrap();
        assert!(found.is_settled());
    }

    #[test]
    fn scan_is_repeated_if_the_hashing_thread_did_not_start() {
        let (dir, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let file = fs::File::create(dir.path().join("large.raw")).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, &[0x55, 0xaa], 0x1fe).unwrap();
        file.set_len(HASHED_AT_ONCE + 1).unwrap();
        let mut found = images(dir.path(), data.path());
        found.scan().unwrap();
        found.hashing = None;
        assert!(!found.is_settled());
        found.scan().unwrap();
        assert!(found.hashing.is_some());
    }

    #[test]
    fn large_image_is_listed_immediately_and_its_digest_is_cached() {
        let (dir, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let path = dir.path().join("large.raw");
        let file = fs::File::create(&path).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, &[0x55, 0xaa], 0x1fe).unwrap();
        file.set_len(HASHED_AT_ONCE + 1).unwrap();
        let mut found = images(dir.path(), data.path());
        assert!(found.scan().unwrap());
        let first = found.list().remove(0);
        assert_eq!((first.kind.as_str(), first.bytes), ("disk", HASHED_AT_ONCE + 1));
        assert_eq!((first.blake3.as_str(), first.disk_bytes), ("", 0));
        let until = Instant::now() + Duration::from_secs(60);
        while !found.scan().unwrap() {
            assert!(Instant::now() < until, "no digest");
            std::thread::sleep(Duration::from_millis(5));
        }
        let complete = found.list();
        assert_eq!(complete[0].disk_bytes, HASHED_AT_ONCE + 1);
        assert_eq!(
            complete[0].blake3,
            blake3::hash(&fs::read(&path).unwrap()).to_hex().to_string()
        );
        let mut again = images(dir.path(), data.path());
        again.scan().unwrap();
        assert_eq!(again.list(), complete);
        file.set_len(HASHED_AT_ONCE + 2).unwrap();
        again.scan().unwrap();
        assert_eq!(again.list()[0].blake3, "");
    }

    #[test]
    fn converted_image_is_pending_until_measured_and_its_size_is_cached() {
        let script = "qemu-img convert -O vmdk disk.raw a.vmdk; head -c 1M a.vmdk > cut.vmdk; xz -0 disk.raw";
        let Some(dir) = folder(script) else { return };
        let data = tempfile::tempdir().unwrap();
        let mut found = images(dir.path(), data.path());
        found.scan().unwrap();
        let is_pending = |image: &Image| image.blake3.is_empty();
        assert!(found.list().iter().all(is_pending));
        let until = Instant::now() + Duration::from_secs(60);
        while found.list().iter().any(is_pending) {
            assert!(Instant::now() < until, "{:?}", found.list());
            std::thread::sleep(Duration::from_millis(5));
            found.scan().unwrap();
        }
        let [whole, cut, packed] = found.list().try_into().unwrap();
        assert_eq!(
            (whole.kind.as_str(), whole.disk_bytes),
            ("vmdk", DISK_BYTES as u64)
        );
        assert_eq!(
            (packed.kind.as_str(), packed.disk_bytes),
            ("xz", DISK_BYTES as u64)
        );
        assert!(
            cut.disk_bytes == 0 && cut.problem.contains("truncated"),
            "{cut:?}"
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
        let mut again = images(dir.path(), data.path());
        again.scan().unwrap();
        assert_eq!((&again.list()[0], &again.list()[2]), (&whole, &packed));
    }

    #[test]
    fn name_with_a_space_is_listed_with_a_rename_command() {
        let (dir, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(dir.path().join("my disk.vmdk"), "KDMV").unwrap();
        let mut found = images(dir.path(), data.path());
        found.scan().unwrap();
        let image = found.list().remove(0);
        assert_eq!(
            (image.name.as_str(), image.kind.as_str()),
            ("my disk.vmdk", "vmdk")
        );
        assert_eq!(image.remedy, "mv 'my disk.vmdk' my-disk.vmdk");
        // An overlong rename command would make the controllers reject the whole host.
        let quotes = "'".repeat(250);
        fs::rename(dir.path().join("my disk.vmdk"), dir.path().join(&quotes)).unwrap();
        found.scan().unwrap();
        let image = found.list().remove(0);
        assert_eq!((image.name, image.remedy.as_str()), (quotes, ""));
    }
}
