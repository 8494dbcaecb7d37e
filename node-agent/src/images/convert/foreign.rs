//! Disk images that `qemu-img` reads: VMDK, VHDX, VHD, VDI, QED, and qcow2 with Zstandard or extended L2 entries.
//!
//! `qemu-img` converts some images without an error although the result is wrong. These images are rejected first:
//!
//! - An image that names another file, as its parent or as an extent. Its author could read that file of the host.
//! - A truncated image, whose missing part would be read as zeros.
//! - A differencing VHD, which would be read without its parent.
//!
//! Compressed data is read only by the conversion, so an image that lacks only a part of its last compressed block is refused
//! only then.

use std::cell::Cell;
use std::fs::{File, Permissions};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_proto::space::Space;
use serde::Deserialize;
use serde_json::Value;

use super::confined::{Confinement, INPUT, Job, output_path};
use super::{Program, time_limit};
use crate::host::copy;
use crate::images::raw_disk::read_at;
use crate::images::reader::{check_content_fits, check_tables, truncated};

/// The program that reads these images.
pub const QEMU_IMG: Program = Program {
    name: "qemu-img",
    package: "qemu-utils",
};

/// Time limit for reading an image's header.
const INFO_TIME_LIMIT: Duration = Duration::from_secs(60);
/// Assumed minimum read rate. The timeout for reading an image grows with the disk's virtual size at this rate.
const EMPTY_BYTES_PER_SECOND_MIN: u64 = 512 << 20;
/// Assumed upper bound on the dirty data that `qemu-img` leaves in the page cache.
const UNSYNCED_BYTES_MAX: u64 = 16 << 30;
/// Maximum output size of `qemu-img info`, in bytes.
const INFO_BYTES_MAX: u64 = 1 << 20;
/// Maximum line length of `qemu-img`'s map and progress output, in bytes.
const LINE_BYTES_MAX: u64 = 1024;
/// Offset of the disk type in a VHD footer. A dynamic VHD has a copy of the footer at its start.
const VHD_TYPE_AT: u64 = 60;
const VHD_DIFFERENCING: [u8; 4] = [0, 0, 0, 4];

/// An image that has passed the checks.
pub struct ForeignDisk {
    confinement: Confinement,
    file: File,
    /// The image options for `qemu-img`. The format is never guessed: a raw disk could begin with any header.
    source: String,
    bytes: u64,
}

/// An entry of `qemu-img map`.
#[derive(Deserialize)]
struct Extent {
    length: u64,
    data: bool,
    /// The extent's file offset. `None` for compressed data, whose truncation the conversion detects instead.
    offset: Option<u64>,
}

impl ForeignDisk {
    /// Checks the image's header and tables. `may_continue` returns false to cancel.
    ///
    /// # Errors
    /// The image is damaged, truncated or names another file, or `qemu-img` is not installed.
    pub fn open(
        confinement: Confinement,
        file: File,
        format: &'static str,
        may_continue: &dyn Fn() -> bool,
    ) -> io::Result<Self> {
        let mut source = format!("driver={format},file.filename={INPUT}");
        match format {
            // Use the stored size, because QEMU would truncate Azure and VirtualBox disks to their CHS geometry.
            "vpc" => source.push_str(",force_size_calc=current_size"),
            // Check for truncation, because QEMU treats tables beyond the end of the file as empty.
            "qcow2" => _ = check_tables(&file)?,
            _ => {}
        }
        let mut disk = Self {
            confinement,
            file,
            source,
            bytes: 0,
        };
        let info = disk.info(may_continue)?;
        let is_differencing = format == "vpc" && read_at(&disk.file, VHD_TYPE_AT, 4)? == VHD_DIFFERENCING;
        if is_differencing || names_another_file(&info) {
            return Err(io::Error::other(
                "the image is incomplete without another file; export the disk as one file, without snapshots",
            ));
        }
        let bytes = info["virtual-size"].as_u64().filter(|bytes| *bytes > 0);
        disk.bytes = bytes.ok_or_else(|| io::Error::other("the image's disk is empty"))?;
        let (needed, has) = (disk.end_of_data(may_continue)?, disk.file.metadata()?.len());
        if needed > has {
            return Err(truncated(format!(
                "its tables need {needed} bytes, but it has {has}"
            )));
        }
        if format == "vmdk" {
            disk.check(may_continue)?;
        }
        Ok(disk)
    }

    /// The disk's size.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Like [`Disk::copy_to`](crate::images::reader::Disk::copy_to). Other users must not be able to enter the folder of `to`.
    ///
    /// # Errors
    /// A read or write fails.
    pub fn copy_to(&self, to: &File, may_continue: &dyn Fn(u64) -> bool) -> io::Result<()> {
        copy::check_space(to)?;
        let target = output_path(to);
        // Allow for unsynced data, because a network file system's free space ignores data still in the page cache.
        let unsynced = self.bytes.min(UNSYNCED_BYTES_MAX);
        let is_tight = Space::of_file(to).is_some_and(|space| space.check(2 * unsynced).is_err());
        let cache = if is_tight { "writethrough" } else { "unsafe" };
        let args = [
            "convert",
            "-O",
            "raw",
            "-t",
            cache,
            "-p",
            "-n",
            "--target-is-zero",
            "--image-opts",
            &self.source,
            &target,
        ];
        let job = Job {
            output: Some(to),
            ..self.job(&args, self.time_limit()?)
        };
        let done = AtomicU64::new(0);
        let read_progress = |output| {
            each_line(output, b'\r', |line| {
                done.fetch_max(self.bytes / 100 * percent(line), Ordering::Relaxed);
                Ok(())
            })
        };
        let private = to.metadata()?.permissions();
        if self.confinement.user.is_some() {
            // Grant access with chmod, because chown fails on NFS servers with root squashing.
            to.set_permissions(Permissions::from_mode(0o666))?;
        }
        let shortage = Cell::new(None);
        let may_continue_now = || match copy::check_space(to) {
            Ok(()) => may_continue(done.load(Ordering::Relaxed)),
            Err(error) => {
                shortage.set(Some(error));
                false
            }
        };
        let ran = self.confinement.run(&job, &may_continue_now, read_progress);
        shortage.take().map_or(ran, Err)?;
        check_content_fits(to, self.bytes)?;
        may_continue(self.bytes);
        to.set_permissions(private)
    }

    /// The timeout for reading the image. With some formats `qemu-img` also reads empty ranges, at about 2 GiB/s.
    fn time_limit(&self) -> io::Result<Duration> {
        Ok(time_limit(&self.file)? + Duration::from_secs(self.bytes / EMPTY_BYTES_PER_SECOND_MIN))
    }

    fn job<'a>(&'a self, args: &'a [&'a str], time_limit: Duration) -> Job<'a> {
        Job {
            program: QEMU_IMG,
            args,
            input: &self.file,
            output: None,
            time_limit,
        }
    }

    fn info(&self, may_continue: &dyn Fn() -> bool) -> io::Result<Value> {
        let is_public = self.file.metadata()?.permissions().mode() & 0o004 != 0;
        if self.confinement.user.is_some() && !is_public {
            return Err(io::Error::other(
                "qemu-img runs as another user and cannot read the image; allow that with chmod a+r",
            ));
        }
        let args = ["info", "--output=json", "--image-opts", &self.source];
        let job = self.job(&args, INFO_TIME_LIMIT);
        self.confinement.run(&job, may_continue, |output| {
            let answer = BufReader::new(output.take(INFO_BYTES_MAX));
            Ok(serde_json::from_reader(answer)?)
        })
    }

    /// Lets QEMU check that all data of a VMDK begins inside the file, because the map has no offsets for compressed data.
    fn check(&self, may_continue: &dyn Fn() -> bool) -> io::Result<()> {
        let args = ["check", "--image-opts", &self.source];
        let job = self.job(&args, self.time_limit()?);
        let checked = self.confinement.run(&job, may_continue, |mut output| {
            io::copy(&mut output, &mut io::sink()).map(drop)
        });
        match checked {
            Err(error) if error.to_string().contains("after EOF") => {
                Err(truncated("its tables point beyond its end".to_owned()))
            }
            other => other,
        }
    }

    /// The largest position in the file that the image's tables refer to.
    fn end_of_data(&self, may_continue: &dyn Fn() -> bool) -> io::Result<u64> {
        let args = ["map", "--output=json", "--image-opts", &self.source];
        let job = self.job(&args, self.time_limit()?);
        self.confinement.run(&job, may_continue, |output| {
            let mut end = 0;
            // Parse line by line, because the output is a JSON array with one entry per line and may have millions of entries.
            each_line(output, b'\n', |line| {
                let extent: Extent = serde_json::from_str(line.trim_matches(['[', ']', ',']))?;
                if let Some(offset) = extent.offset.filter(|_| extent.data) {
                    end = offset.saturating_add(extent.length).max(end);
                }
                Ok(())
            })?;
            Ok(end)
        })
    }
}

fn names_another_file(info: &Value) -> bool {
    let details = &info["format-specific"]["data"];
    let mut extents = details["extents"].as_array().into_iter().flatten();
    !info["backing-filename"].is_null()
        || !details["data-file"].is_null()
        || extents.any(|extent| extent["filename"] != INPUT)
}

/// Calls `take` with each non-blank line, trimmed.
fn each_line(output: impl Read, end: u8, mut take: impl FnMut(&str) -> io::Result<()>) -> io::Result<()> {
    let (mut output, mut line) = (BufReader::new(output), Vec::new());
    while (&mut output).take(LINE_BYTES_MAX).read_until(end, &mut line)? > 0 {
        match String::from_utf8_lossy(&line).trim() {
            "" => {}
            text => take(text)?,
        }
        line.clear();
    }
    Ok(())
}

/// The whole percent of a line such as `(12.34/100%)`; 0 for any other line.
fn percent(line: &str) -> u64 {
    let whole = line.strip_prefix('(').and_then(|rest| rest.split('.').next());
    whole.and_then(|whole| whole.parse().ok()).unwrap_or(0).min(100)
}
