//! Other programs of this machine: found, run, and quoted when they fail.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::Error;

/// Where Debian keeps administrators' programs, which are not on every user's `PATH`.
const MORE_FOLDERS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/bin"];

/// The file that `name` runs.
#[must_use]
pub fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(MORE_FOLDERS.iter().map(PathBuf::from))
        .filter(|folder| folder.is_absolute())
        .map(|folder| folder.join(name))
        .find(|file| file.is_file())
}

/// Runs a command and returns its standard output.
///
/// # Errors
/// It could not be started, or it failed: with what it said.
pub fn output(command: &mut Command) -> Result<Vec<u8>, Error> {
    let program = Path::new(command.get_program())
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|source| Error::Io {
            what: program.clone(),
            source,
        })?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(Error::Command { program, said })
}

/// [`output`] as text.
///
/// # Errors
/// As there.
pub fn text(command: &mut Command) -> Result<String, Error> {
    output(command).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}
