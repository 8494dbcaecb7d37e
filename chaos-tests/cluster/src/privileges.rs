//! Starts daemons with the privileges that the packages give them, which are read from the files in `deploy/`.
//!
//! The daemons run in a user namespace in which root appears as the packaged user (user_namespaces(7)). They are not
//! root, and their capabilities apply only to their network namespace. But the files that a test creates, `/dev/kvm` and
//! the control groups belong to them, so the machine needs no user, udev rule or delegation.
//!
//! File permissions and systemd's other restrictions are not reproduced. The tests of the installed packages cover those.
#![allow(unsafe_code, reason = "prctl and capset, between fork and exec")]

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use drover_capabilities::Capability;
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};

const AGENT_UNIT: &str = include_str!("../../../deploy/systemd/drover-agent.service");
const CONTROLLER_UNIT: &str = include_str!("../../../deploy/systemd/drover-controller.service");
const LEAVE_UNIT: &str = include_str!("../../../deploy/systemd/drover-leave.service");
const USERS: &str = include_str!("../../../deploy/debian/sysusers.conf");
/// Contains the addition to the agent's unit for hosts with networks.
const INSTALLATION_GUIDE: &str = include_str!("../../../deploy/INSTALL.md");

/// If this variable is set, all daemons run as root.
const AS_ROOT: &str = "DROVER_AS_ROOT";

/// The capabilities that mean the same in a user namespace as on a host, with their numbers.
const CAPABILITIES: [(&str, u32); 2] = [("CAP_NET_ADMIN", 12), ("CAP_NET_RAW", 13)];
/// `_LINUX_CAPABILITY_VERSION_3` (capget(2)).
const CAPABILITY_VERSION: u32 = 0x2008_0522;

/// The privileges of a systemd unit (systemd.exec(5)). Capability sets have one bit for each capability.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Privileges {
    ambient: u32,
    /// `None`: not limited.
    bounding: Option<u32>,
    no_new_privileges: bool,
}

impl Privileges {
    /// Those of an agent whose host has networks.
    pub fn agent() -> Self {
        let mut blocks = INSTALLATION_GUIDE.split("```");
        let networks = blocks.find(|block| values(block, "AmbientCapabilities").next().is_some());
        let networks = networks.expect("the installation guide grants capabilities for networks");
        Self::parse(&format!("{AGENT_UNIT}\n{networks}"))
    }

    /// Those of a controller.
    pub fn controller() -> Self {
        Self::parse(CONTROLLER_UNIT)
    }

    /// Those of `drover-agent --leave`.
    pub fn leave() -> Self {
        Self::parse(LEAVE_UNIT)
    }

    fn parse(unit: &str) -> Self {
        let user = values(unit, "User").last();
        assert!(user.is_some_and(|user| user != "root"), "a unit runs as root");
        Self {
            ambient: capability_set(unit, "AmbientCapabilities").unwrap_or(0),
            bounding: capability_set(unit, "CapabilityBoundingSet"),
            no_new_privileges: values(unit, "NoNewPrivileges").last() == Some("yes"),
        }
    }

    /// Lets `command` start with these privileges in the user namespace `users`. Call this after everything that
    /// prepares the command as root.
    pub fn apply(self, command: &mut Command, users: File) {
        // SAFETY: between fork and exec the closure makes only system calls, and allocates nothing.
        unsafe {
            command.pre_exec(move || {
                setns(users.as_fd(), CloneFlags::CLONE_NEWUSER)?;
                self.restrict().map_err(io::Error::from)
            });
        }
    }

    /// A process has all capabilities in a user namespace that it has just entered. Only the ambient ones survive exec.
    fn restrict(self) -> nix::Result<()> {
        let contains = |set: u32, capability: libc::c_ulong| (u64::from(set) >> capability) & 1 == 1;
        let header = [CAPABILITY_VERSION, 0];
        let sets = [self.ambient, self.ambient, self.ambient, 0, 0, 0];
        for capability in 0..64 {
            if self.bounding.is_some_and(|set| !contains(set, capability)) {
                match prctl(libc::PR_CAPBSET_DROP, capability, 0) {
                    // The kernel has fewer capabilities.
                    Ok(()) | Err(Errno::EINVAL) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        // SAFETY: the kernel reads a header of two words and two structures of three words (capget(2)).
        Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_ptr(), sets.as_ptr()) })?;
        let raise = libc::PR_CAP_AMBIENT_RAISE.unsigned_abs().into();
        for capability in (0..64).filter(|&capability| contains(self.ambient, capability)) {
            prctl(libc::PR_CAP_AMBIENT, raise, capability)?;
        }
        match self.no_new_privileges {
            true => prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0),
            false => Ok(()),
        }
    }
}

fn prctl(option: libc::c_int, first: libc::c_ulong, second: libc::c_ulong) -> nix::Result<()> {
    let unused: libc::c_ulong = 0;
    // SAFETY: the options used here take numbers, no pointers.
    Errno::result(unsafe { libc::prctl(option, first, second, unused, unused) }).map(drop)
}

/// The values that a unit assigns to `key`, in order.
fn values<'a>(unit: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    unit.lines()
        .filter_map(move |line| line.strip_prefix(key)?.strip_prefix('='))
}

/// Assignments add up, and an empty one resets the set. `None`: there is no assignment.
fn capability_set(unit: &str, key: &str) -> Option<u32> {
    let bit = |name: &str| match CAPABILITIES.iter().find(|(known, _)| *known == name) {
        Some((_, number)) => 1_u32 << number,
        None => panic!("{key} names {name}, which the test cluster cannot grant"),
    };
    let mut set = None;
    for value in values(unit, key) {
        let before = if value.is_empty() { 0 } else { set.unwrap_or(0) };
        set = Some(value.split_whitespace().fold(before, |all, name| all | bit(name)));
    }
    set
}

/// The id of the agent's user. Controllers get the same one, since their user has no fixed id.
pub fn packaged_user() -> u32 {
    let name = values(AGENT_UNIT, "User").last().expect("the unit names a user");
    let start = format!("u {name} ");
    let line = USERS.lines().find_map(|line| line.strip_prefix(start.as_str()));
    let id = line.and_then(|rest| rest.split(' ').next()?.parse().ok());
    id.expect("the package gives the agent's user a fixed id")
}

/// Why the daemons in `binaries` must run as root on this machine, if they must.
pub fn needs_root(binaries: &Path) -> Option<String> {
    if std::env::var_os(AS_ROOT).is_some() {
        return Some(format!("{AS_ROOT} is set"));
    }
    let is_closed = |folder: &&Path| {
        let about = folder.metadata();
        about.is_ok_and(|about| about.uid() != 0 && about.mode() & 0o001 == 0)
    };
    let binaries = binaries.canonicalize().unwrap_or_else(|_| binaries.to_owned());
    match binaries.ancestors().find(is_closed) {
        Some(folder) => Some(format!(
            "other users cannot reach the programs; run `chmod o+x {}`",
            folder.display()
        )),
        None => Capability::UserNamespaces.missing(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_agent_has_capabilities() {
        let with = |set: u32| Privileges {
            ambient: set,
            bounding: Some(set),
            no_new_privileges: true,
        };
        assert_eq!(Privileges::agent(), with(0x3000));
        assert_eq!(Privileges::controller(), with(0));
        assert_eq!(Privileges::leave().ambient, 0);
        assert_eq!(packaged_user(), 770);
    }

    #[test]
    fn capabilities_add_up_until_an_empty_assignment() {
        let unit = "Set=CAP_NET_ADMIN\nSet=CAP_NET_RAW\n";
        assert_eq!(capability_set(unit, "Set"), Some(0x3000));
        assert_eq!(capability_set(&format!("{unit}Set=\n"), "Set"), Some(0));
        assert_eq!(capability_set(unit, "Other"), None);
    }
}
