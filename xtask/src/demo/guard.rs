//! Removes a temporary cluster when the demo ends, even if the demo is interrupted or killed.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Takes the cluster down when its input ends. A line before that means a regular end.
const SCRIPT: &str = r#"
trap '' HUP INT TERM
read -r over || echo "The demo was interrupted: its cluster is taken down." >&2
rmdir "$2" 2>/dev/null && exit 0
for attempt in 1 2 3 4 5; do
    "$1" dev down --purge --state-dir "$2" && exit 0
    sleep 1
done
echo "The demo's cluster is left behind. To take it down: $1 dev down --purge --state-dir $2" >&2
exit 1
"#;

/// A process that removes the cluster when this value is dropped or this process ends.
pub struct Guard(Child);

impl Guard {
    /// Guards the cluster in `dir`. The process has its own process group, so Ctrl-C does not reach it.
    pub fn start(ctl: &Path, dir: &Path) -> io::Result<Self> {
        Command::new("sh")
            .args(["-c", SCRIPT, "guard"])
            .args([ctl, dir])
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .map(Self)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(mut input) = self.0.stdin.take() {
            let _ = input.write_all(b"over\n");
        }
        if let Err(error) = self.0.wait() {
            eprintln!("the demo's guard: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guard_ends_with_the_demo_and_leaves_no_empty_folder() {
        let dir = std::env::temp_dir().join(format!("drover-guard-{}", std::process::id()));
        std::fs::create_dir(&dir).expect("a folder");
        let mut guard = Guard::start(Path::new("/bin/false"), &dir).expect("sh starts");
        drop(guard.0.stdin.take());
        assert!(guard.0.wait().expect("its end").success());
        assert!(!dir.exists());
    }
}
