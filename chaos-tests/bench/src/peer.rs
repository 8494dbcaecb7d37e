//! The QEMU program that Drover is compared with: its version and its firmware.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::qemu::FIRMWARE;

/// A QEMU version: major, minor and patch number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32, pub u32, pub u32);

impl Version {
    /// Parses a line such as `QEMU emulator version 10.0.2 (Debian 1:10.0.2+ds-2)`.
    fn parse(line: &str) -> Option<Self> {
        let (_, rest) = line.split_once("version ")?;
        let mut numbers = rest.split(|letter: char| !letter.is_ascii_digit());
        let mut next = || numbers.next()?.parse().ok();
        Some(Self(next()?, next()?, next()?))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}.{}", self.0, self.1, self.2)
    }
}

/// A QEMU that can be started.
#[derive(Clone, Debug)]
pub struct Peer {
    /// A path, or a name that is searched in `PATH`.
    pub program: PathBuf,
    /// The first line of `--version`.
    pub version_line: String,
    /// The version in that line.
    pub version: Version,
    /// Whether [`FIRMWARE`] is in one of its data directories.
    pub has_small_firmware: bool,
}

impl Peer {
    /// Asks `program` for its version and its data directories.
    pub fn inspect(program: &Path) -> Result<Self> {
        let ask = |arguments: &[&str]| -> Result<String> {
            let output = Command::new(program).args(arguments).output().with_context(|| {
                format!(
                    "cannot start {}: install QEMU (package qemu-system-x86), or use --qemu PROGRAM (for migrations also --peer none)",
                    program.display()
                )
            })?;
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        };
        let version_line = ask(&["--version"])?.lines().next().unwrap_or_default().to_owned();
        let version = Version::parse(&version_line).with_context(|| {
            format!(
                "{} is not QEMU: its --version prints {version_line:?}",
                program.display()
            )
        })?;
        let directories = ask(&["-L", "help"])?;
        Ok(Self {
            program: program.to_owned(),
            version_line,
            version,
            has_small_firmware: directories
                .lines()
                .any(|directory| Path::new(directory).join(FIRMWARE).exists()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_parsed_and_ordered_by_number() {
        let new = Version::parse("QEMU emulator version 10.0.2 (Debian 1:10.0.2+ds-2)").unwrap();
        let old = Version::parse("QEMU emulator version 7.2.22").unwrap();
        assert_eq!((new, old), (Version(10, 0, 2), Version(7, 2, 22)));
        assert!(old < new);
        assert_eq!(new.to_string(), "10.0.2");
        assert_eq!(Version::parse("true (GNU coreutils) 9.1"), None);
    }

    #[test]
    fn missing_program_error_names_the_remedy() {
        let error = Peer::inspect(Path::new("/no/such/qemu")).unwrap_err();
        assert!(error.to_string().contains("--qemu"), "{error}");
    }
}
