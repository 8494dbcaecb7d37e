//! The Debian release that the machines run, with Ceph's packages.

use std::path::PathBuf;
use std::process::Command;

use drover_capabilities::Capability;
use drover_emulated_host::cache_dir;

use super::shell::log;
use crate::lab::repository;

const PACKAGES: [&str; 5] = ["ceph-mon", "ceph-mgr", "ceph-osd", "fdisk", "needrestart"];
const NEEDS: [Capability; 11] = [
    Capability::Namespaces,
    Capability::Ip,
    Capability::Nft,
    Capability::Tun,
    Capability::Systemd,
    Capability::Cgroup2,
    Capability::Dpkg,
    Capability::Restic,
    Capability::LoopDevice,
    Capability::Ceph,
    Capability::Tcpdump,
];

/// The operating system of a site's machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// That of this machine.
    Own,
    /// Debian 13, with Ceph 18.
    Debian13,
}

impl Release {
    /// What a site with this release needs from this machine.
    pub fn needs(self) -> Vec<Capability> {
        let root = (self == Self::Debian13).then_some(Capability::Debian13);
        NEEDS.into_iter().chain(root).collect()
    }

    /// The cached files: a layer over this machine's root folder, or a whole root folder. Making them takes about two minutes.
    pub fn files(self) -> PathBuf {
        log(&format!("preparing the system: {self:?}"));
        let (script, suite) = match self {
            Self::Own => ("layer.sh", None),
            Self::Debian13 => ("root.sh", Some("trixie")),
        };
        let made = Command::new("unshare")
            .args(["--mount", "sh"])
            .arg(repository().join("chaos-tests/cluster/src/lab").join(script))
            .arg(lab_cache())
            .args(suite)
            .args(PACKAGES)
            .output()
            .expect("unshare of util-linux");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        String::from_utf8_lossy(&made.stdout).trim_end().into()
    }
}

pub(super) fn lab_cache() -> PathBuf {
    cache_dir().expect("a cache folder").join("lab")
}
