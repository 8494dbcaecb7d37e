//! UUIDs of VMs and volumes: RFC 9562, version 8, from a hash of values that all replicas agree on. They decide which
//! VM a snapshot, migration or event belongs to.

use std::collections::BTreeMap;

use drover_proto::v1::{Event, Migration, Snapshot, Vm, Volume};

use crate::levels::GUEST_CRASHES;
use crate::state::State;

/// Positions of the hyphens in the text form.
const HYPHENS: [usize; 4] = [8, 13, 18, 23];
/// Length of a UUID's text form, in bytes.
const TEXT_BYTES: usize = 36;

/// The VM's UUID; empty below feature level [`crate::levels::IDENTITIES`].
pub fn uuid_of(vm: &Vm) -> &str {
    vm.spec.as_ref().map_or("", |spec| spec.uuid.as_str())
}

/// The UUID of a new VM. For uniqueness, the hash includes a new `id` (same name and timestamp), the restore
/// count (restored clusters) and the cluster's formation time (clusters with the same name).
pub(crate) fn for_new_vm(state: &State, name: &str, now_ms: u64, id: u64) -> String {
    let restores = u64::from(state.lineage.restores);
    derive(state, name, [now_ms, restores, id])
}

/// The UUID of a VM that was created without one. It depends only on what every backup of the VM contains, so the
/// upgrade and the restore of an older backup give the same UUID.
pub(crate) fn for_existing_vm(state: &State, name: &str, vm: &Vm) -> String {
    let created_ms = Some(vm.instance_ms).filter(|ms| *ms > 0).unwrap_or(vm.created_ms);
    derive(state, name, [created_ms, 0, 0])
}

/// The volume's UUID, or the one that it will be assigned. The result is the same for every cluster backup.
pub(crate) fn of_volume(state: &State, volume: &Volume) -> String {
    match volume.uuid.as_str() {
        "" => derive(
            state,
            &format!("volume/{}", volume.stored_as()),
            [volume.created_ms, 0, 0],
        ),
        uuid => uuid.to_owned(),
    }
}

/// The UUID from which the generation ID of the VM's next or current run is derived; empty below [`GUEST_CRASHES`].
/// Each restore gets a new one; restore numbers recur only after a cluster restore or in another cluster.
pub(crate) fn generation_of(state: &State, vm: &Vm) -> String {
    match &vm.restore {
        _ if state.feature_level < GUEST_CRASHES => String::new(),
        Some(restore) => {
            let restores = u64::from(state.lineage.restores);
            derive(
                state,
                &format!("generation/{}", uuid_of(vm)),
                [0, restores, restore.number],
            )
        }
        None if vm.generation.is_empty() => uuid_of(vm).to_owned(),
        None => vm.generation.clone(),
    }
}

fn derive(state: &State, name: &str, [time_ms, restores, id]: [u64; 3]) -> String {
    let (cluster, formed_ms) = (&state.cluster_id, state.lineage.formed_ms);
    let input = format!("vm/{cluster}/{formed_ms}/{name}/{time_ms}/{restores}/{id}");
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&blake3::hash(input.as_bytes()).as_bytes()[..16]);
    // Version and variant (RFC 9562, 4.1 and 4.2).
    bytes[6] = (bytes[6] & 0x0f) | 0x80;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    let mut text = format!("{:032x}", u128::from_be_bytes(bytes));
    for at in HYPHENS {
        text.insert(at, '-');
    }
    text
}

/// Whether the text has the form of the UUIDs that this module derives.
pub(crate) fn is_valid(text: &str) -> bool {
    let fits = |(at, byte): (usize, u8)| match at {
        14 => byte == b'8',
        19 => b"89ab".contains(&byte),
        _ if HYPHENS.contains(&at) => byte == b'-',
        _ => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
    };
    text.len() == TEXT_BYTES && text.bytes().enumerate().all(fits)
}

impl State {
    /// The VM that the snapshot was taken of; `None` if it was deleted.
    pub fn vm_of_snapshot(&self, snapshot: &Snapshot) -> Option<&Vm> {
        let uuid = snapshot.spec.as_ref().map_or("", |spec| spec.uuid.as_str());
        self.owner(&snapshot.vm, uuid, snapshot.created_ms)
    }

    /// The VM that the migration moved; `None` if it was deleted.
    pub fn vm_of_migration(&self, migration: &Migration) -> Option<&Vm> {
        self.owner(&migration.vm, &migration.vm_uuid, migration.created_ms)
    }

    /// The VM that is the event's subject, also after a rename; `None` if it was deleted, or the subject is not a VM.
    pub fn vm_of_event(&self, event: &Event) -> Option<&Vm> {
        self.owner(event.subject.strip_prefix("vm/")?, &event.vm_uuid, event.time_ms)
            .or_else(|| self.vm_with_uuid(&event.vm_uuid))
    }

    /// The UUID by which events refer to the volume, even if the volume does not store one yet.
    pub fn volume_uuid(&self, volume: &Volume) -> String {
        of_volume(self, volume)
    }

    /// The names of all volumes by [`State::volume_uuid`].
    pub fn volume_names_by_uuid(&self) -> BTreeMap<String, String> {
        let entry = |volume: &Volume| (of_volume(self, volume), volume.name.clone());
        self.volumes.values().map(entry).collect()
    }

    fn owner(&self, name: &str, uuid: &str, made_ms: u64) -> Option<&Vm> {
        self.vm(name).filter(|vm| match uuid_of(vm) {
            "" => vm.created_ms <= made_ms,
            own => own == uuid,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn derived_uuids_are_valid(name in "[a-z0-9-]{1,63}", now_ms in any::<u64>()) {
            prop_assert!(is_valid(&for_new_vm(&State::default(), &name, now_ms, 1)));
        }

        #[test]
        fn uuid_validation_accepts_only_well_formed_version_8_text(
            text in "[0-9a-f]{8}-[0-9a-f]{4}-8[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}",
            at in 0..TEXT_BYTES,
        ) {
            prop_assert!(is_valid(&text));
            prop_assert!(!is_valid(&text[..at]));
            let mut damaged = text;
            damaged.replace_range(at..=at, "G");
            prop_assert!(!is_valid(&damaged));
        }
    }
}
