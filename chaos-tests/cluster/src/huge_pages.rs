//! Applies the package's setting for huge pages while clusters run. Without it, unprivileged VMMs get only small pages.
//!
//! The setting applies to the whole machine, so it is changed only from the kernel's default, and only for as long as it
//! is needed. Each cluster holds a shared lock on the setting's file. The cluster that changes it first starts a process
//! that waits for the cluster's end and for the exclusive lock, and then restores the default. This also works if the
//! test is killed.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

const TMPFILES: &str = include_str!("../../../deploy/debian/tmpfiles.conf");

/// The kernel's default.
const DEFAULT: &str = "never";

/// Waits for the end of its input, then writes `$2` to the file `$1` under an exclusive lock.
const RESTORE: &str = r#"read -r _; exec 3<"$1"; flock 3; echo "$2" >"$1""#;

/// Keeps the package's setting in effect until it is dropped.
pub(crate) struct HugePages {
    _lock: File,
    /// Dropping it closes its input.
    _restorer: Option<Child>,
}

impl HugePages {
    /// Fails if the kernel has no such setting, or if it cannot be changed.
    pub fn enable() -> Result<Self> {
        let (path, value) = packaged_setting();
        let lock = File::open(path).with_context(|| format!("opening {path}"))?;
        lock.lock_shared().with_context(|| format!("locking {path}"))?;
        let mut restorer = None;
        if fs::read_to_string(path)?.contains(&format!("[{DEFAULT}]")) {
            let mut shell = Command::new("/bin/sh");
            shell.args(["-c", RESTORE, "sh", path, DEFAULT]);
            shell
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            // Signals for the test's process group, such as that of Ctrl-C, must not reach it.
            restorer = Some(shell.process_group(0).spawn().context("starting a shell")?);
            fs::write(path, value).with_context(|| format!("writing {value} to {path}"))?;
        }
        Ok(Self {
            _lock: lock,
            _restorer: restorer,
        })
    }
}

/// The file that the package writes, and the value (tmpfiles.d(5)).
fn packaged_setting() -> (&'static str, &'static str) {
    let line = TMPFILES.lines().find(|line| line.starts_with('w'));
    let words: Vec<&'static str> = line.unwrap_or_default().split_whitespace().collect();
    match words[..] {
        [_, path, .., value] => (path, value),
        _ => panic!("the package writes no setting"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packaged_setting_is_that_of_shared_memory() {
        let (path, value) = packaged_setting();
        assert!(path.ends_with("/shmem_enabled"), "{path}");
        assert_eq!(value, "advise");
    }
}
