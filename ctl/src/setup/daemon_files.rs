//! Reads files that this machine's daemons have written, without trusting them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use drover_pki::SecondIps;
use nix::fcntl::OFlag;

use crate::context::Context;

/// Where the agent stores the controllers' addresses, in the daemons' data folder.
const LEARNED_FILE: &str = "agent/controllers.json";
/// Most addresses that are taken from it; the agent stores no more.
const LEARNED_MAX: usize = 16;
/// Most bytes that are read from it.
const LEARNED_BYTES_MAX: u64 = 4 << 10;

/// Adds the controllers that this machine's agent knows, and last their second addresses.
pub(super) fn add_learned(context: &mut Context, data_dir: &str) {
    let folder = Path::new(data_dir);
    let first = learned(&folder.join(LEARNED_FILE));
    let second = second_addrs(&folder.join("agent").join(SecondIps::FILE));
    for addr in first.into_iter().chain(second).flatten() {
        if !context.controllers.contains(&addr) {
            context.controllers.push(addr);
        }
    }
}

/// The text of a regular file of at most `bytes_max`. A daemon may be compromised: its file may be a link, a pipe or endless.
pub(super) fn read_untrusted(path: &Path, bytes_max: u64) -> Option<String> {
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let file = File::options()
        .read(true)
        .custom_flags(flags.bits())
        .open(path)
        .ok()?;
    let about = file.metadata().ok()?;
    if !about.is_file() || about.len() > bytes_max {
        return None;
    }
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes).ok()?;
    Some(drover_text::decode_lossy(&bytes).into_owned())
}

/// The addresses in a file of the agent. A false address learns nothing, because only controllers pass the TLS handshake.
fn learned(path: &Path) -> Option<Vec<String>> {
    let text = read_untrusted(path, LEARNED_BYTES_MAX)?;
    let addrs: Vec<SocketAddr> = serde_json::from_str(&text).ok()?;
    // Without an IPv6 scope, which could make the whole context invalid.
    let plain = |addr: &SocketAddr| SocketAddr::new(addr.ip(), addr.port()).to_string();
    Some(addrs.iter().take(LEARNED_MAX).map(plain).collect())
}

/// The same for the file with the second addresses.
fn second_addrs(path: &Path) -> Option<Vec<String>> {
    let text = read_untrusted(path, LEARNED_BYTES_MAX)?;
    let ips: BTreeMap<SocketAddr, IpAddr> = serde_json::from_str(&text).ok()?;
    let second = |(first, ip): (SocketAddr, IpAddr)| SocketAddr::new(ip, first.port()).to_string();
    Some(ips.into_iter().take(LEARNED_MAX).map(second).collect())
}

#[cfg(test)]
mod tests {
    use nix::sys::stat::Mode;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_few_addresses_in_a_small_plain_file_are_learned() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link, pipe] = ["file", "link", "pipe"].map(|name| dir.path().join(name));
        let with = |addrs: &[&str]| {
            std::fs::write(&file, json!(addrs).to_string()).unwrap();
            learned(&file)
        };
        assert_eq!(with(&["example.org:7001"]), None);
        assert_eq!(with(&["10.0.0.2:7001"; 1000]), None);
        assert_eq!(with(&["10.0.0.2:7001"; 100]).unwrap().len(), LEARNED_MAX);
        assert_eq!(
            with(&["10.0.0.2:7001", "[fd00::3%2]:7001"]).unwrap(),
            ["10.0.0.2:7001", "[fd00::3]:7001"]
        );
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert_eq!(learned(&link), None);
        nix::unistd::mkfifo(&pipe, Mode::S_IRWXU).unwrap();
        assert_eq!(read_untrusted(&pipe, LEARNED_BYTES_MAX), None);
    }
}
