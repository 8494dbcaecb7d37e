//! What the machine must have: its distribution's packages, and a `/dev/kvm` that can be opened.
//!
//! With apt, what is missing is installed, and nothing is removed or downgraded for it: a package that cannot be had like that is named
//! and left out. Elsewhere the command to type is said, and nothing is installed. Without what the build needs we end here, on Debian
//! and its relatives; without the rest, tests say that they were skipped.

use std::fs::File;
use std::process::Command;
use std::sync::Once;

use drover_capabilities::Capability;

use crate::Outcome;
use crate::tool::{ask, command, show, succeeds};

/// A package by its name in Debian, Fedora and Arch; empty where a distribution has none, or no use for it.
type Package = [&'static str; 3];

/// Without these nothing can be built.
const TO_BUILD: [Package; 5] = [
    ["gcc", "gcc", "gcc"],
    ["libc6-dev", "glibc-devel", "glibc"],
    // The controller links its libstdc++. It also compiles libFuzzer and the bundled RocksDB.
    ["g++", "gcc-c++", ""],
    LIBCLANG,
    ROCKSDB,
];

/// Generates the bindings of the `rocksdb` crate. With apt, only its [`libclang_parts`] are installed.
const LIBCLANG: Package = ["libclang-dev", "clang-devel", "clang"];

/// The library that controllers keep their log with.
const ROCKSDB: Package = ["librocksdb-dev", "rocksdb-devel", "rocksdb"];

/// The oldest release of it that fits (`controller/raft-log/build/system.rs` has the same).
const ROCKSDB_OLDEST: (u32, u32) = (7, 8);

/// Without these, and those to demonstrate, no host with KVM can be emulated.
const TO_EMULATE: [Package; 2] = [
    ["qemu-system-x86", "qemu-system-x86", "qemu-system-x86"],
    ["e2fsprogs", "e2fsprogs", "e2fsprogs"],
];

/// Finds the libraries that a Debian package depends on.
const DPKG_DEV: Package = ["dpkg-dev", "", ""];

/// These build the web console, unless the machine has a Node.js from elsewhere.
const NODE: [Package; 2] = [["nodejs", "nodejs", "nodejs"], ["npm", "npm", "npm"]];

/// A development cluster needs these for its networks and its Linux guest; the last two unpack the kernel's modules.
const TO_DEMONSTRATE: [Package; 5] = [
    ["iproute2", "iproute", "iproute2"],
    ["nftables", "nftables", "nftables"],
    ["busybox-static", "busybox", "busybox"],
    ["xz-utils", "xz", "xz"],
    ["zstd", "zstd", "zstd"],
];

const CHROMIUM: Package = ["chromium", "chromium", "chromium"];
const SEABIOS: Package = ["seabios", "", ""];
const RESTIC: Package = ["restic", "restic", "restic"];
const QEMU_UTILS: Package = ["qemu-utils", "qemu-img", "qemu-img"];

/// Without these some tests of the default tier are skipped or fail.
const TO_TEST: [Package; 8] = [
    ["acpica-tools", "acpica-tools", "acpica"],
    QEMU_UTILS,
    ["xfsprogs", "xfsprogs", "xfsprogs"],
    ["cpio", "cpio", "cpio"],
    ["curl", "curl", "curl"],
    ["fdisk", "util-linux", "util-linux"],
    ["ca-certificates", "", ""],
    ["python3-venv", "", ""],
];

/// Without these some tests of the other tiers are skipped.
const TO_TEST_ALL: [Package; 15] = [
    DPKG_DEV,
    RESTIC,
    ["rclone", "rclone", "rclone"],
    ["openssh-client", "openssh-clients", "openssh"],
    CHROMIUM,
    ["lz4", "", ""],
    ["mmdebstrap", "", ""],
    ["ovmf", "", ""],
    SEABIOS,
    ["mtools", "", ""],
    ["xorriso", "", ""],
    ["spin", "", ""],
    ["systemd", "", ""],
    ["procps", "procps-ng", "procps-ng"],
    ["tcpdump", "", ""],
];

/// An emulated host boots the first of these that apt knows: Debian's and Ubuntu's. On a fresh machine it knows none before its
/// lists are there.
const KERNELS: [&str; 2] = ["linux-image-cloud-amd64", "linux-image-virtual"];

/// What a command needs of the machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// Only to build.
    Building,
    /// To make Debian packages.
    Packages,
    /// To compare backups with those of restic and QEMU.
    BackupPeers,
    /// To run a development cluster with the web console.
    Demo,
    /// Also to emulate a host with KVM on a machine that has none.
    Emulation,
    /// Also to run the default tier of the tests.
    Tests,
    /// Also to run every test.
    AllTests,
    /// To take screenshots of the web console, also without KVM.
    Screenshots,
}

impl Need {
    /// The packages beyond those of the Rust build. A command goes on without those that cannot be installed.
    fn optional(self) -> Vec<Package> {
        let mut packages = match self {
            Need::Building => return Vec::new(),
            Need::BackupPeers => return vec![RESTIC, QEMU_UTILS],
            Need::Packages => vec![DPKG_DEV],
            Need::Demo => TO_DEMONSTRATE.to_vec(),
            Need::Emulation => [&TO_DEMONSTRATE[..], &TO_EMULATE].concat(),
            Need::Tests => [&TO_DEMONSTRATE[..], &TO_EMULATE, &TO_TEST].concat(),
            Need::AllTests => [&TO_DEMONSTRATE[..], &TO_EMULATE, &TO_TEST, &TO_TEST_ALL].concat(),
            Need::Screenshots => [&TO_DEMONSTRATE[..], &TO_EMULATE, &[CHROMIUM, SEABIOS]].concat(),
        };
        if Capability::Node.missing().is_some() {
            packages.extend(NODE);
        }
        packages
    }
}

/// Sets the machine up.
pub fn prepare(need: Need) -> Outcome<()> {
    let here = Distribution::here();
    if here == Distribution::Debian {
        install_to_build()?;
        install_optional(need);
    } else {
        name_what_is_missing(here, need);
    }
    if rocksdb_feature().is_some() {
        eprintln!(
            "This system has no RocksDB {}.{} or newer: its sources are compiled, once, which takes over half an hour on two cores.",
            ROCKSDB_OLDEST.0, ROCKSDB_OLDEST.1
        );
    }
    Ok(())
}

/// The feature to build the workspace with where the distribution's RocksDB does not fit: cargo then compiles its sources.
pub fn rocksdb_feature() -> Option<&'static str> {
    let here = Distribution::here();
    let there = here.version(here.name(&ROCKSDB)?);
    let fits = match (there, here) {
        (Some(version), _) => rocksdb_fits(&version),
        (None, Distribution::Debian) => candidate(ROCKSDB[0]).is_some_and(|version| rocksdb_fits(&version)),
        // It has one; the build says so if it is missing.
        (None, _) => true,
    };
    (!fits).then_some("drover-controller/bundled-rocksdb")
}

/// Why KVM cannot be used here, and what would help; `None` if it can.
pub fn kvm_problem() -> Option<String> {
    let error = File::options().read(true).write(true).open("/dev/kvm").err()?;
    let remedy = match error.kind() {
        std::io::ErrorKind::PermissionDenied => "your user has to be in the group kvm.",
        _ => {
            "it takes hardware virtualization, enabled in the firmware or by the cloud, and the module kvm_intel or kvm_amd."
        }
    };
    Some(format!("/dev/kvm cannot be opened ({error}): {remedy}"))
}

/// The mirror from which this machine gets Debian, if apt knows one.
pub fn debian_mirror() -> Option<String> {
    let words = ["indextargets", "--format", "$(REPO_URI)", "Label: Debian"];
    let mirrors = ask(&mut command("apt-get", &words)).ok()?;
    let over_http = mirrors.lines().find(|uri| uri.starts_with("http"));
    over_http.map(str::to_owned)
}

/// Whether we are root.
pub fn is_root() -> bool {
    ask(&mut command("id", &["-u"])).is_ok_and(|id| id.trim() == "0")
}

/// Whose packages there are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Distribution {
    /// And what descends from it, as Ubuntu.
    Debian,
    Fedora,
    Arch,
    Other,
}

impl Distribution {
    fn here() -> Self {
        let told = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
        Self::parse(&told)
    }

    /// Reads os-release(5): what it is, or else what it is like.
    fn parse(os_release: &str) -> Self {
        let words = |key: &str| {
            let value = os_release.lines().find_map(|line| line.strip_prefix(key));
            value.unwrap_or_default().trim_matches(['"', '\'']).to_owned()
        };
        let all = format!("{} {}", words("ID="), words("ID_LIKE="));
        let known = all.split_whitespace().find_map(|word| match word {
            "debian" | "ubuntu" => Some(Self::Debian),
            "fedora" | "rhel" | "centos" => Some(Self::Fedora),
            "arch" => Some(Self::Arch),
            _ => None,
        });
        known.unwrap_or(Self::Other)
    }

    /// What it calls the package.
    fn name(self, package: &Package) -> Option<&'static str> {
        let name = match self {
            Self::Debian => package[0],
            Self::Fedora => package[1],
            Self::Arch => package[2],
            Self::Other => "",
        };
        (!name.is_empty()).then_some(name)
    }

    /// The version of a package that is installed.
    fn version(self, package: &str) -> Option<String> {
        let told = match self {
            Self::Debian => ask(&mut command(
                "dpkg-query",
                &["-W", "-f=${Status} ${Version}", package],
            )),
            Self::Fedora => ask(&mut command(
                "rpm",
                &["-q", "--qf", "installed %{VERSION}\\n", package],
            )),
            Self::Arch => ask(&mut command("pacman", &["-Q", package])),
            Self::Other => return None,
        };
        let told = told.ok()?;
        let (before, version) = told.lines().next()?.rsplit_once(' ')?;
        (before.ends_with(" installed") || before == "installed" || before == package)
            .then(|| version.to_owned())
    }

    fn missing(self, packages: impl IntoIterator<Item = Package>) -> Vec<&'static str> {
        let names = packages.into_iter().filter_map(|package| self.name(&package));
        names.filter(|name| self.version(name).is_none()).collect()
    }
}

/// Whether a version, as `7.8.3-2`, is new enough.
fn rocksdb_fits(version: &str) -> bool {
    let mut numbers = version.split(['.', '-', '+']).map(str::parse);
    let (Some(Ok(major)), Some(Ok(minor))) = (numbers.next(), numbers.next()) else {
        return false;
    };
    (major, minor) >= ROCKSDB_OLDEST
}

/// The library and the C headers that this version of `libclang-dev`, as `1:14.0-55`, depends on. The build needs nothing else
/// of it, and the rest is over 200 MB.
fn libclang_parts(version: &str) -> Option<[String; 2]> {
    let without_epoch = version.rsplit(':').next()?;
    let major: u32 = without_epoch.split('.').next()?.parse().ok()?;
    Some([
        format!("libclang1-{major}"),
        format!("libclang-common-{major}-dev"),
    ])
}

/// Where we install nothing, for want of knowing how the machine is kept: what to type.
fn name_what_is_missing(here: Distribution, need: Need) {
    let install = match here {
        Distribution::Fedora => "dnf install",
        Distribution::Arch => "pacman -S",
        Distribution::Debian | Distribution::Other => {
            let names = TO_BUILD.map(|package| package[0]).join(", ");
            eprintln!("This distribution is unknown here. The build needs what Debian calls {names}.");
            return;
        }
    };
    let to_build = here.missing(TO_BUILD);
    let optional = here.missing(need.optional());
    for (missing, what) in [(to_build, "the build"), (optional, "this command")] {
        if !missing.is_empty() {
            eprintln!(
                "Missing for {what}. Install by: sudo {install} {}",
                missing.join(" ")
            );
        }
    }
}

/// A package that was not installed, and why.
type LeftOut = (&'static str, String);

fn install_to_build() -> Outcome<()> {
    let here = Distribution::Debian;
    let mut missing = here.missing(TO_BUILD);
    if missing.iter().any(|package| candidate(package).is_none()) {
        refresh();
    }
    if missing.contains(&LIBCLANG[0])
        && let Some(parts) = candidate(LIBCLANG[0]).as_deref().and_then(libclang_parts)
    {
        missing.retain(|package| *package != LIBCLANG[0]);
        let parts = parts.into_iter().filter(|part| here.version(part).is_none());
        missing.extend(parts.map(|part| &*part.leak()));
    }
    if rocksdb_feature().is_some() {
        missing.retain(|package| *package != ROCKSDB[0]);
    }
    let (names, mut why): (Vec<_>, Vec<_>) = install(&missing).into_iter().unzip();
    if names.is_empty() {
        return Ok(());
    }
    why.dedup();
    let (names, why) = (names.join(" "), why.join("\n"));
    Err(format!(
        "{why}\nThe build needs {names}. Install by hand: apt-get install {names}"
    ))
}

/// What cannot be had is named, and no obstacle.
fn install_optional(need: Need) {
    let missing = Distribution::Debian.missing(need.optional());
    for (package, why) in install(&missing) {
        eprintln!("Not installed: {package}. What needs it does without, or is skipped. apt: {why}");
    }
    if KERNELS.iter().all(|kernel| candidate(kernel).is_none()) {
        refresh();
    }
}

fn install(packages: &[&'static str]) -> Vec<LeftOut> {
    if packages.is_empty() {
        return Vec::new();
    }
    if let Err(why) = apt_get(&INSTALL) {
        return packages.iter().map(|package| (*package, why.clone())).collect();
    }
    if packages.iter().any(|package| candidate(package).is_none()) {
        refresh();
    }
    install_with(
        packages,
        |package| {
            let mut plan = command("apt-get", &["-s"]);
            match ask(plan.env("LC_ALL", "C").args(INSTALL).arg(package)) {
                Ok(_) => Ok(()),
                // After all else that it said.
                Err(why) => Err(why.rsplit("E: ").next().unwrap_or(&why).to_owned()),
            }
        },
        |packages| {
            // Old lists name files that the archive no longer has.
            refresh();
            show(apt_get(&INSTALL)?.args(packages))
        },
    )
}

/// Never at the cost of what is there: apt ends where it would have to remove or downgrade something.
const INSTALL: [&str; 5] = [
    "install",
    "--no-install-recommends",
    "--no-remove",
    "-o",
    "APT::Get::allow-downgrades=false",
];

/// Installs what `can` be: in one go, or, if that fails, one after the other, so that no package costs another.
fn install_with(
    packages: &[&'static str],
    can: impl Fn(&str) -> Outcome<()>,
    install: impl Fn(&[&str]) -> Outcome<()>,
) -> Vec<LeftOut> {
    let (mut possible, mut left_out) = (Vec::new(), Vec::new());
    for package in packages {
        match can(package) {
            Ok(()) => possible.push(*package),
            Err(why) => left_out.push((*package, why)),
        }
    }
    if possible.is_empty() || install(&possible).is_ok() {
        return left_out;
    }
    for package in possible {
        if let Err(why) = install(&[package]) {
            left_out.push((package, why));
        }
    }
    left_out
}

/// The version of a package that apt would install.
fn candidate(package: &str) -> Option<String> {
    let mut policy = command("apt-cache", &["policy", package]);
    let policy = ask(policy.env("LC_ALL", "C")).ok()?;
    let version = policy
        .lines()
        .find_map(|line| line.trim().strip_prefix("Candidate: "))?;
    (version != "(none)").then(|| version.to_owned())
}

/// Has apt fetch its lists, once. Old ones may do as well.
fn refresh() {
    static DONE: Once = Once::new();
    DONE.call_once(|| {
        if let Err(why) = apt_get(&["update"]).and_then(|mut update| show(&mut update)) {
            eprintln!("apt's lists may be old: {why}");
        }
    });
}

fn apt_get(words: &[&str]) -> Outcome<Command> {
    let mut command = if is_root() {
        Command::new("env")
    } else if succeeds(&mut command("sudo", &["--version"])) {
        let mut sudo = Command::new("sudo");
        // A script's command may run in the background, where a prompt for the password would stop it.
        if !std::io::IsTerminal::is_terminal(&std::io::stdin()) {
            sudo.arg("--non-interactive");
        }
        sudo.arg("env");
        sudo
    } else {
        return Err("Only root can install packages, and there is no sudo.".to_owned());
    };
    command.args(["DEBIAN_FRONTEND=noninteractive", "apt-get", "-q", "-y"]);
    // A machine that has just booted may be installing its own updates.
    command.args(["-o", "DPkg::Lock::Timeout=300"]);
    command.args(words);
    Ok(command)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn a_distribution_is_known_by_its_relatives() {
        let of = |told: &str| Distribution::parse(told);
        assert_eq!(of("NAME=Debian\nID=debian\n"), Distribution::Debian);
        assert_eq!(
            of("ID=linuxmint\nID_LIKE=\"ubuntu debian\"\n"),
            Distribution::Debian
        );
        assert_eq!(
            of("ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\n"),
            Distribution::Fedora
        );
        assert_eq!(of("ID=arch"), Distribution::Arch);
        assert_eq!(of("ID=nixos\nVERSION_ID=25\n"), Distribution::Other);
        assert_eq!(of(""), Distribution::Other);
    }

    #[test]
    fn rocksdb_fits_from_debian_12_on() {
        for version in ["7.8.3-2", "8.9.1-2build1", "9.10.0-1+b1", "10.2.1"] {
            assert!(rocksdb_fits(version), "{version}");
        }
        for version in ["6.11.4-3+deb11u1", "7.7.3", "", "new"] {
            assert!(!rocksdb_fits(version), "{version}");
        }
    }

    #[test]
    fn libclang_parts_have_the_distributions_version() {
        for (version, library, headers) in [
            ("1:14.0-55.7~deb12u1", "libclang1-14", "libclang-common-14-dev"),
            ("1:18.0-59~exp2", "libclang1-18", "libclang-common-18-dev"),
            ("1:19.0-63", "libclang1-19", "libclang-common-19-dev"),
        ] {
            assert_eq!(libclang_parts(version).unwrap(), [library, headers]);
        }
        assert_eq!(libclang_parts("new"), None);
    }

    #[test]
    fn a_package_that_conflicts_costs_no_other() {
        let installed: RefCell<Vec<String>> = RefCell::default();
        let left_out = install_with(
            &["a", "unknown", "b", "against-a", "c"],
            |package| match package {
                "unknown" => Err("no such package".to_owned()),
                _ => Ok(()),
            },
            |packages| {
                let mut installed = installed.borrow_mut();
                let all = || {
                    packages
                        .iter()
                        .copied()
                        .chain(installed.iter().map(String::as_str))
                };
                if all().any(|package| package == "a") && all().any(|package| package == "against-a") {
                    return Err("it would remove a".to_owned());
                }
                installed.extend(packages.iter().map(|package| (*package).to_owned()));
                Ok(())
            },
        );
        assert_eq!(*installed.borrow(), ["a", "b", "c"]);
        assert_eq!(
            left_out,
            [
                ("unknown", "no such package".to_owned()),
                ("against-a", "it would remove a".to_owned())
            ]
        );
    }
}
