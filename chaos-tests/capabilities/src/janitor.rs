//! Removes temporary files and folders even if their owner is killed.

use std::ffi::OsStr;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// Removes files and folders when it is dropped, and also when this process is killed.
pub struct Janitor(Child);

impl Janitor {
    /// Starts a shell that waits for the end of its input. It has its own process group, so that Ctrl-C does not end it.
    ///
    /// # Errors
    /// `sh` cannot be started.
    pub fn start(paths: impl IntoIterator<Item = impl AsRef<OsStr>>) -> io::Result<Self> {
        // The first attempt may meet files of processes that are still being killed.
        let script = r#"read line; rm -rf -- "$@" 2>/dev/null || { sleep 2; rm -rf -- "$@"; }"#;
        let mut command = Command::new("sh");
        command.args(["-c", script, "sh"]).args(paths).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        command.spawn().map(Self)
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        // This closes its input first, as the end of this process would.
        let _ = self.0.wait();
    }
}
