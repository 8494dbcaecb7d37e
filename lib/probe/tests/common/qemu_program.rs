//! QEMU for tests: the installed one, or else the one that is unpacked for emulated hosts.

use std::env;
use std::ffi::OsString;

use drover_emulated_host::command::find;
use drover_emulated_host::{Tools, cache_dir};

const QEMU: &str = "qemu-system-x86_64";

/// Environment variables with which a process can start `qemu-system-x86_64`. Unpacks it if necessary.
pub fn environment() -> Vec<(&'static str, OsString)> {
    if find(QEMU).is_some() {
        return Vec::new();
    }
    let cache = cache_dir().expect("a cache folder");
    Tools::get(&cache).expect("QEMU can be unpacked");
    // QEMU finds its firmware relative to its program.
    let root = cache.join(QEMU);
    let path = env::var_os("PATH").unwrap_or_default();
    let programs = env::split_paths(&path).chain([root.join("usr/bin")]);
    let libraries =
        ["usr/lib/x86_64-linux-gnu", "lib/x86_64-linux-gnu", "usr/lib"].map(|folder| root.join(folder));
    vec![
        ("PATH", env::join_paths(programs).expect("paths without colons")),
        (
            "LD_LIBRARY_PATH",
            env::join_paths(libraries).expect("paths without colons"),
        ),
    ]
}
