//! Unpacks a gzipped OVA into a file without a name, which vanishes however `ctl` ends. An import reads each disk twice and
//! in its own order, which a compressed stream does not allow.

use std::fmt::Display;
use std::fs::File;
use std::io::{BufReader, Read, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use drover_ovf::{Package, check_archive_start};
use drover_proto::space::{Guard, Space};
use flate2::bufread::MultiGzDecoder;

use crate::bar::Bar;
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::text_file::GZIP_MAGIC;

/// Bytes that are unpacked at a time. A block of zeros takes no space.
const BLOCK_BYTES: usize = 1 << 20;
/// The folder for the copy without `TMPDIR`. Unlike `/tmp`, it is not in memory.
const FOLDER: &str = "/var/tmp";

/// Opens a package. It can be read only while the file that comes with it, if any, stays open.
pub fn open(out: Output, path: &Path) -> Result<(Package, Option<File>)> {
    let Some(packed) = open_gzip(path) else {
        return Ok((Package::open(path)?, None));
    };
    let mut bar = Bar::new(out, "unpacking");
    let copy = unpack(path, &packed, &mut bar);
    bar.finish();
    let copy = copy?;
    let name = format!("/proc/self/fd/{}", copy.as_raw_fd());
    Ok((Package::open_archive(Path::new(&name))?, Some(copy)))
}

/// The file, if it is a regular one that begins like gzip. [`Package::open`] reports any error.
fn open_gzip(path: &Path) -> Option<File> {
    if !path.is_file() {
        return None;
    }
    let (file, mut magic) = (File::open(path).ok()?, [0; 2]);
    file.read_exact_at(&mut magic, 0).ok()?;
    (magic == GZIP_MAGIC).then_some(file)
}

fn unpack(path: &Path, mut packed: &File, bar: &mut Bar) -> Result<File> {
    let folder = std::env::var_os("TMPDIR").filter(|folder| !folder.is_empty());
    let folder = PathBuf::from(folder.unwrap_or_else(|| FOLDER.into()));
    let unwritable = |why: &dyn Display| {
        let (path, folder) = (path.display(), folder.display());
        let message = format!("cannot unpack {path} in {folder}: {why}; set TMPDIR to another folder");
        CliError::new(Exit::Failed, "io", message)
    };
    let unreadable = |error: std::io::Error| {
        let path = path.display();
        CliError::usage(format!("{path} is truncated or damaged ({error}); copy it again"))
    };
    let copy = tempfile::tempfile_in(&folder).map_err(|error| unwritable(&error))?;
    let bytes_total = packed.metadata().map_err(unreadable)?.len();
    let (guard, zeros) = (Guard::for_copy(), vec![0_u8; BLOCK_BYTES]);
    let mut content = MultiGzDecoder::new(BufReader::new(packed));
    let (mut block, mut at) = (Vec::new(), 0_u64);
    loop {
        block.clear();
        let read = (&mut content).take(BLOCK_BYTES as u64).read_to_end(&mut block);
        let count = read.map_err(unreadable)?;
        if at == 0 {
            check_archive_start(&block)?;
        }
        if count == 0 {
            copy.set_len(at).map_err(|error| unwritable(&error))?;
            return Ok(copy);
        }
        if block != zeros {
            let admitted = guard.admit(count as u64, || Space::of_file(&copy));
            admitted.map_err(|shortage| unwritable(&shortage))?;
            copy.write_all_at(&block, at)
                .map_err(|error| unwritable(&error))?;
        }
        at += count as u64;
        let bytes_done = packed.stream_position().map_err(unreadable)?;
        bar.show_bytes("unpacking", bytes_done, bytes_total);
    }
}
