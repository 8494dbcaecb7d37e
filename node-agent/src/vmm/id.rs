//! Identifies a VMM on its host by VM, run epoch and purpose. The id is also the VMM's folder, `vms/<vm>/e<epoch>-start` or
//! `vms/<vm>/e<epoch>-<migration>`, and belongs to at most one process.

use std::fmt;

/// Maximum length of a name, which is the limit of a DNS label.
const NAME_MAX: usize = 63;
/// Longest migration id: "m" and a 64-bit number.
const MIGRATION_ID_MAX: usize = 21;
/// The suffix of a folder for a cold start; no migration id looks like it.
const START: &str = "start";

/// Why a VMM was started.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// The VMM boots the VM.
    Start,
    /// The VMM receives the VM in the migration with this id.
    Incoming(String),
}

/// The id of one VMM process.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VmmId {
    /// The VM.
    pub vm: String,
    /// The run epoch.
    pub epoch: u64,
    /// Why the VMM was started.
    pub kind: Kind,
}

impl VmmId {
    /// The VMM that boots `vm` for `epoch`.
    pub fn start(vm: &str, epoch: u64) -> Self {
        Self {
            vm: vm.to_owned(),
            epoch,
            kind: Kind::Start,
        }
    }

    /// The VMM that receives `vm` for `epoch` in `migration`.
    pub fn incoming(vm: &str, epoch: u64, migration: &str) -> Self {
        Self {
            vm: vm.to_owned(),
            epoch,
            kind: Kind::Incoming(migration.to_owned()),
        }
    }

    /// The id of the incoming migration; `None` if the VMM is not a migration target.
    pub fn migration(&self) -> Option<&str> {
        match &self.kind {
            Kind::Start => None,
            Kind::Incoming(migration) => Some(migration),
        }
    }

    /// The name of the VMM's folder.
    pub fn folder_name(&self) -> String {
        format!("e{}-{}", self.epoch, self.migration().unwrap_or(START))
    }

    /// Parses a folder's name; `None` if it is not the folder of a VMM.
    pub fn parse(vm: &str, folder_name: &str) -> Option<Self> {
        let (epoch, kind) = folder_name.strip_prefix('e')?.split_once('-')?;
        let epoch: u64 = epoch.parse().ok()?;
        let id = if kind == START {
            Self::start(vm, epoch)
        } else {
            Self::incoming(vm, epoch, kind)
        };
        (id.is_well_formed() && id.folder_name() == folder_name).then_some(id)
    }

    /// Whether the VM name, migration id and epoch are valid, which rules out path traversal. The agent does not trust
    /// the controllers to check this.
    pub fn is_well_formed(&self) -> bool {
        let vm = is_name(&self.vm) && !self.vm.starts_with('-') && !self.vm.ends_with('-');
        let migration = self
            .migration()
            .is_none_or(|id| migration_number(id).is_some() && id.len() <= MIGRATION_ID_MAX);
        vm && migration && self.epoch > 0
    }
}

impl fmt::Display for VmmId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.vm, self.folder_name())
    }
}

/// Whether `name`, of a VM, a volume or a pool, is valid and safe as a folder's name.
pub fn is_name(name: &str) -> bool {
    let inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=NAME_MAX).contains(&name.len()) && name.bytes().all(inner)
}

/// The number in a migration's id; later migrations have higher numbers.
pub fn migration_number(id: &str) -> Option<u64> {
    let digits = id.strip_prefix('m')?;
    digits
        .bytes()
        .all(|byte| byte.is_ascii_digit())
        .then(|| digits.parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_name_round_trips() {
        for id in [
            VmmId::start("vm1", 1),
            VmmId::incoming("vm1", 12, "m7"),
            VmmId::start("a", u64::MAX),
        ] {
            assert_eq!(VmmId::parse(&id.vm, &id.folder_name()), Some(id));
        }
    }

    #[test]
    fn parse_rejects_malformed_names_and_path_traversal() {
        for (vm, folder) in [
            ("vm1", "e1"),
            ("vm1", "e01-start"),
            ("vm1", "e0-start"),
            ("vm1", "e1-x"),
            ("vm1", "e1-m"),
            ("vm1", "e1-m1/.."),
            ("..", "e1-start"),
            ("a/b", "e1-start"),
            ("", "e1-start"),
            ("-a", "e1-start"),
            ("vm1", "highest_epoch"),
        ] {
            assert_eq!(VmmId::parse(vm, folder), None, "{vm}/{folder}");
        }
    }
}
