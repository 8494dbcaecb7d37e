//! Reads images that the agent cannot parse, through the distribution's programs: `qemu-img` for disks of other
//! hypervisors ([`foreign`]), and `gzip`, `xz` or `zstd` for compressed files ([`unpack`]).
//!
//! An image is hostile input for these programs, so they run [`confined`].

pub mod confined;
pub mod foreign;
pub mod unpack;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where programs are searched. The agent's `PATH` may name folders that a confined program cannot read.
pub(super) const PROGRAM_FOLDERS: [&str; 3] = ["/usr/local/bin", "/usr/bin", "/bin"];
/// Minimum time limit for reading a file. Even a small file may unpack into hundreds of GiB of zeros.
const TIME_LIMIT_MIN: Duration = Duration::from_secs(3600);
/// Assumed minimum read rate. The timeout grows with the file's size at this rate.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;

/// An external program from a distribution package.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Program {
    /// The executable's name.
    pub name: &'static str,
    /// The Debian package that provides the program.
    pub package: &'static str,
}

impl Program {
    /// Where the program is installed.
    ///
    /// # Errors
    /// The program is not installed; the message names its package.
    pub fn path(self) -> io::Result<PathBuf> {
        let mut paths = PROGRAM_FOLDERS
            .iter()
            .map(|folder| Path::new(folder).join(self.name));
        paths.find(|path| path.is_file()).ok_or_else(|| {
            let Self { name, package } = self;
            io::Error::other(format!(
                "this host needs the program {name} to read the image; install the package {package}"
            ))
        })
    }
}

/// The time limit for a program that reads all of `file`.
fn time_limit(file: &File) -> io::Result<Duration> {
    Ok(TIME_LIMIT_MIN + Duration::from_secs(file.metadata()?.len() / BYTES_PER_SECOND_MIN))
}
