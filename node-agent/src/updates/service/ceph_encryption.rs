//! Finds daemons of the managed Ceph that were started before its configuration demanded encryption.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

/// The start of the managed Ceph's configuration.
const MANAGED: &str = "# Written by `ctl ceph join`.";
/// All modes were added together, so this one stands for the others.
const MODE: &str = "ms_service_mode";
const SECURE: &str = "secure";
const DAEMONS: [&str; 3] = ["ceph-mon.", "ceph-mgr.", "ceph-osd."];
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_BYTES_MAX: u32 = 4_096;

/// Whether a restart would make a daemon encrypt. `root` is the root of the file system.
pub(super) fn awaits_restart(root: &Path) -> bool {
    let conf = fs::read_to_string(root.join("etc/ceph/ceph.conf")).unwrap_or_default();
    if !demands_encryption(&conf) {
        return false;
    }
    let sockets = fs::read_dir(root.join("run/ceph"))
        .into_iter()
        .flatten()
        .flatten();
    sockets
        .filter(|socket| {
            DAEMONS
                .iter()
                .any(|daemon| socket.file_name().to_string_lossy().starts_with(daemon))
        })
        .filter_map(|socket| running_mode(&socket.path()).ok())
        .any(|answer| answer[MODE].as_str().is_some_and(|mode| mode != SECURE))
}

/// False if the administrator has chosen another mode anywhere, because every run would then reboot the host in vain.
fn demands_encryption(conf: &str) -> bool {
    let settings = conf.lines().filter_map(|line| line.split_once('='));
    let modes: Vec<&str> = settings
        .filter(|(name, _)| name.trim().replace([' ', '-'], "_") == MODE)
        .map(|(_, mode)| mode.trim())
        .collect();
    conf.starts_with(MANAGED) && !modes.is_empty() && modes.iter().all(|mode| *mode == SECURE)
}

/// A request to a daemon's admin socket ends with a zero byte. The answer begins with its length.
fn running_mode(socket: &Path) -> io::Result<Value> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    let request = format!("{}\0", json!({"prefix": "config get", "var": MODE}));
    stream.write_all(request.as_bytes())?;
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut answer = vec![0; u32::from_be_bytes(length).min(ANSWER_BYTES_MAX) as usize];
    stream.read_exact(&mut answer)?;
    Ok(serde_json::from_slice(&answer)?)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::os::unix::net::UnixListener;

    use super::*;

    const SETTINGS: &str = include_str!("../../../../deploy/ceph/daemons.conf");

    #[test]
    fn only_the_managed_configuration_without_an_override_demands_encryption() {
        assert!(demands_encryption(&format!("{MANAGED}\n{SETTINGS}")));
        assert!(!demands_encryption(SETTINGS) && !demands_encryption(MANAGED));
        assert!(!demands_encryption(&format!(
            "{MANAGED}\n{SETTINGS}[osd]\nms service mode = crc\n"
        )));
    }

    #[test]
    fn a_daemon_awaits_a_restart_while_it_accepts_plaintext() {
        for (mode, expected) in [("crc secure", true), ("secure", false)] {
            let root = tempfile::tempdir().unwrap();
            for folder in ["etc/ceph", "run/ceph"] {
                fs::create_dir_all(root.path().join(folder)).unwrap();
            }
            fs::write(
                root.path().join("etc/ceph/ceph.conf"),
                format!("{MANAGED}\n{SETTINGS}"),
            )
            .unwrap();
            let socket = UnixListener::bind(root.path().join("run/ceph/ceph-osd.0.asok")).unwrap();
            let daemon = std::thread::spawn(move || {
                let (mut stream, _) = socket.accept().unwrap();
                BufReader::new(&stream).read_until(0, &mut Vec::new()).unwrap();
                let answer = json!({"ms_service_mode": mode}).to_string();
                stream.write_all(&(answer.len() as u32).to_be_bytes()).unwrap();
                stream.write_all(answer.as_bytes()).unwrap();
            });
            assert_eq!(awaits_restart(root.path()), expected, "{mode}");
            daemon.join().unwrap();
            // The daemon has ended, and has left its socket behind.
            assert!(!awaits_restart(root.path()));
        }
    }
}
