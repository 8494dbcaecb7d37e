//! What tests need from the machine, and probes that find out whether it is there.
//!
//! A test may be skipped only because a [`Capability`] is missing. It calls [`require`] first and asserts everything
//! after that. The test runner repeats the probe, and fails the run if it does not agree with the skip.
//!
//! The probes use no product code, so a bug in the product cannot turn a test into a skip. They do not change the
//! calling process.

mod cable;
mod cgroups;
mod janitor;
mod kernel;
mod packages;
mod ports;
mod programs;
pub mod releases;
mod userfaultfd;

pub use cable::Cable;
pub use janitor::Janitor;
pub use ports::reserved_addr;
use programs::installed;

/// The result of a probe. The error says why the capability is missing.
type Probe = Result<(), String>;

/// Declares the enum, its list and its names from one table.
macro_rules! capabilities {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// Something that a test needs from the machine.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Capability {
            $($(#[$doc])* $variant,)*
        }

        impl Capability {
            /// All capabilities.
            pub const ALL: [Self; [$($name),*].len()] = [$(Self::$variant),*];

            /// The name in a `SKIPPED` line, such as `kvm`.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

capabilities! {
    /// The process runs as root.
    Root = "root",
    /// The process runs as root and may create network, mount and PID namespaces.
    Namespaces = "namespaces",
    /// A network namespace can be created, by root or inside a user namespace.
    PrivateNetwork = "private-network",
    /// The process runs as root and may create user namespaces.
    UserNamespaces = "user-namespaces",
    /// `/dev/kvm` can be opened.
    Kvm = "kvm",
    /// `/dev/net/tun` can be opened.
    Tun = "tun",
    /// `/dev/fuse` can be opened.
    Fuse = "fuse",
    /// Loop devices can be created with `losetup`.
    LoopDevice = "loop-device",
    /// The kernel supports XFS, and `mkfs.xfs` is installed.
    Xfs = "xfs",
    /// The kernel supports VLAN interfaces.
    Vlan = "vlan",
    /// The kernel passes bridged packets to iptables.
    BridgeNetfilter = "bridge-netfilter",
    /// The kernel tracks connections on bridges.
    BridgeConntrack = "bridge-conntrack",
    /// The kernel supports transparent huge pages.
    HugePages = "huge-pages",
    /// Shared memory gets huge pages on request, or this process may enable that.
    SharedHugePages = "shared-huge-pages",
    /// This process may use io_uring, in the version of Linux 5.19 or later.
    IoUring = "io-uring",
    /// The kernel has Landlock.
    Landlock = "landlock",
    /// A process may lower its score for the out-of-memory killer.
    OomProtection = "oom-protection",
    /// A process may raise its limit of open files to 6,000.
    ManyFiles = "many-files",
    /// Control groups that limit memory and threads can be created beside this process.
    Cgroups = "cgroups",
    /// A writable hierarchy of version 2 control groups is mounted.
    Cgroup2 = "cgroup2",
    /// userfaultfd handles missing pages of shared memory, also for accesses by the kernel.
    Userfaultfd = "userfaultfd",
    /// userfaultfd can write-protect shared memory (Linux 5.19).
    UserfaultfdWriteProtect = "userfaultfd-write-protect",
    /// userfaultfd can poison pages (Linux 6.6).
    UserfaultfdPoison = "userfaultfd-poison",
    /// `/dev/userfaultfd` can be opened (Linux 6.1).
    UserfaultfdDevice = "userfaultfd-device",
    /// The kernel denies userfaultfd to unprivileged users.
    UserfaultfdRestricted = "userfaultfd-restricted",
    /// The program `ip`.
    Ip = "ip",
    /// The program `nft`.
    Nft = "nft",
    /// The program `blkid`.
    Blkid = "blkid",
    /// The program `busybox`.
    Busybox = "busybox",
    /// The program `cpio`.
    Cpio = "cpio",
    /// The program `curl`.
    Curl = "curl",
    /// The program `mke2fs`.
    Mke2fs = "mke2fs",
    /// The program `sfdisk`.
    Sfdisk = "sfdisk",
    /// The program `openssl`.
    Openssl = "openssl",
    /// The programs `ssh` and `ssh-keygen`.
    Ssh = "ssh",
    /// The program `tc`.
    Tc = "tc",
    /// The program `tcpdump`.
    Tcpdump = "tcpdump",
    /// The programs `qemu-img` and `qemu-nbd`.
    QemuUtils = "qemu-utils",
    /// The program `restic`.
    Restic = "restic",
    /// The program `rclone`.
    Rclone = "rclone",
    /// SeaweedFS is installed, or micromamba can install it.
    S3Server = "s3-server",
    /// An rclone that serves S3 is installed, or micromamba can install it.
    RcloneS3 = "rclone-s3",
    /// The program `mmdebstrap`.
    Mmdebstrap = "mmdebstrap",
    /// This machine runs Debian 12, and has `mmdebstrap` and a mirror to make a root folder of Debian 13.
    Debian13 = "debian-13",
    /// Archives with the stored data of all releases.
    ReleasedData = "released-data",
    /// Archives with the programs of the releases whose packages are upgraded.
    ReleasedPackages = "released-packages",
    /// The test runner has unpacked the programs of a release for this test.
    ReleasedPrograms = "released-programs",
    /// The programs that build and install Debian packages.
    Dpkg = "dpkg",
    /// systemd, and the programs that boot it in a container.
    Systemd = "systemd",
    /// Node.js 18 or newer, with npm.
    Node = "node",
    /// Node.js 20.19 or newer, with npm.
    NewNode = "new-node",
    /// The browser that `$CHROMIUM` names, by default `chromium`.
    Chromium = "chromium",
    /// The model checker Spin, and gcc for the programs that it generates.
    Spin = "spin",
    /// Python 3.11 or newer, with venv.
    Python = "python",
    /// Prometheus is installed or available through apt.
    Prometheus = "prometheus",
    /// nginx and HAProxy are installed or available through apt.
    Proxies = "proxies",
    /// The SMTP server aiosmtpd is installed or available through apt.
    MailServer = "mail-server",
    /// Ceph's packages are available through apt.
    Ceph = "ceph",
    /// QEMU is installed or available through apt.
    Qemu = "qemu",
    /// QEMU, a static busybox and a kernel are installed or available through apt.
    EmulatedHost = "emulated-host",
    /// Debian's firmware and the programs that build guests for it are installed, and apt has the guests' packages.
    FirmwareGuests = "firmware-guests",
    /// The programs that build an emulated Intel host are installed, and apt knows a Debian mirror for Bochs and kernels.
    IntelHost = "intel-host",
}

impl Capability {
    /// The capability with this name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|capability| capability.name() == name)
    }

    /// Probes the machine. Returns the reason, on one line, if the capability is missing.
    pub fn missing(self) -> Option<String> {
        let probe = match self {
            Self::Root => kernel::root(),
            Self::Namespaces => kernel::namespaces(),
            Self::PrivateNetwork => kernel::private_network(),
            Self::UserNamespaces => kernel::user_namespaces(),
            Self::Kvm => kernel::device("/dev/kvm"),
            Self::Tun => kernel::device("/dev/net/tun"),
            Self::Fuse => kernel::device("/dev/fuse"),
            Self::LoopDevice => {
                kernel::device("/dev/loop-control").and_then(|()| installed(&["losetup"], "mount"))
            }
            Self::Xfs => kernel::xfs().and_then(|()| installed(&["mkfs.xfs"], "xfsprogs")),
            Self::Vlan => kernel::vlan(),
            Self::BridgeNetfilter => kernel::bridge_netfilter(),
            Self::BridgeConntrack => kernel::bridge_conntrack(),
            Self::HugePages => kernel::huge_pages(),
            Self::SharedHugePages => kernel::shared_huge_pages(),
            Self::IoUring => kernel::io_uring(),
            Self::Landlock => kernel::landlock(),
            Self::OomProtection => kernel::oom_protection(),
            Self::ManyFiles => kernel::many_files(),
            Self::Cgroups => cgroups::limits(),
            Self::Cgroup2 => cgroups::version_2(),
            Self::Userfaultfd => userfaultfd::missing_pages(),
            Self::UserfaultfdWriteProtect => userfaultfd::write_protection(),
            Self::UserfaultfdPoison => userfaultfd::poison(),
            Self::UserfaultfdDevice => kernel::device(userfaultfd::DEVICE),
            Self::UserfaultfdRestricted => userfaultfd::restricted(),
            Self::Ip => programs::any_version("ip", "iproute2"),
            Self::Nft => installed(&["nft"], "nftables"),
            Self::Blkid => installed(&["blkid"], "util-linux"),
            Self::Busybox => programs::any_version("busybox", "busybox-static"),
            Self::Cpio => installed(&["cpio"], "cpio"),
            Self::Curl => installed(&["curl"], "curl"),
            Self::Mke2fs => installed(&["mke2fs"], "e2fsprogs"),
            Self::Sfdisk => installed(&["sfdisk"], "fdisk"),
            Self::Ssh => installed(&["ssh", "ssh-keygen"], "openssh-client"),
            Self::Tc => installed(&["tc"], "iproute2"),
            Self::Tcpdump => installed(&["tcpdump"], "tcpdump"),
            Self::Openssl => installed(&["openssl"], "openssl"),
            Self::QemuUtils => installed(&["qemu-img", "qemu-nbd"], "qemu-utils"),
            Self::Restic => installed(&["restic"], "restic"),
            Self::Rclone => installed(&["rclone"], "rclone"),
            Self::S3Server => programs::s3_server(),
            Self::RcloneS3 => programs::rclone_s3(),
            Self::Mmdebstrap => installed(&["mmdebstrap"], "mmdebstrap"),
            Self::Debian13 => packages::debian_13(),
            Self::ReleasedData => releases::all_data(),
            Self::ReleasedPackages => releases::all_packages(),
            Self::ReleasedPrograms => releases::programs().map(drop),
            Self::Dpkg => programs::dpkg(),
            Self::Systemd => programs::systemd(),
            Self::Node => programs::node((18, 0)),
            Self::NewNode => programs::node((20, 19)),
            Self::Chromium => programs::chromium(),
            Self::Spin => programs::spin(),
            Self::Python => programs::python(),
            Self::Prometheus => packages::prometheus(),
            Self::Proxies => packages::proxies(),
            Self::MailServer => packages::mail_server(),
            Self::Ceph => packages::ceph(),
            Self::Qemu => packages::qemu(),
            Self::EmulatedHost => packages::emulated_host(),
            Self::FirmwareGuests => packages::firmware_guests(),
            Self::IntelHost => packages::intel_host(),
        };
        probe.err().map(|reason| reason.replace('\n', " "))
    }
}

/// Whether the machine has all of `needed`. Prints `SKIPPED: <name>: <reason>` for the first one that is missing.
#[must_use = "the test must return if a capability is missing"]
pub fn require(needed: &[Capability]) -> bool {
    for capability in needed {
        if let Some(reason) = capability.missing() {
            println!("SKIPPED: {}: {reason}", capability.name());
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_parses_to_its_capability() {
        for capability in Capability::ALL {
            assert_eq!(Capability::parse(capability.name()), Some(capability));
        }
        assert_eq!(Capability::parse("a fast machine"), None);
    }

    #[test]
    fn probes_do_not_change_the_caller() {
        let state = || {
            let namespaces = ["net", "mnt", "user", "pid_for_children"]
                .map(|kind| std::fs::read_link(format!("/proc/thread-self/ns/{kind}")).ok());
            (namespaces, std::fs::read("/proc/self/oom_score_adj").unwrap())
        };
        let before = state();
        for capability in [
            Capability::Namespaces,
            Capability::PrivateNetwork,
            Capability::Vlan,
            Capability::BridgeNetfilter,
            Capability::OomProtection,
        ] {
            capability.missing();
            assert_eq!(state(), before, "{capability:?}");
        }
    }
}
