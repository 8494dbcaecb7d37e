//! Filters lists for callers whose roles cover only some VMs. They see those VMs and the related objects.
//!
//! Records stay when their VM is deleted. A later VM of the same name gives no access to them. A renamed VM or volume
//! keeps its events, and so does one in the trash.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use drover_proto::v1::{Event, Migration, Role, SideEffectAudience, Snapshot, Vm, Volume};
use drover_state::access::Permissions;
use drover_state::{Operation, State, labels_of, labels_of_snapshot, uuid_of};

/// A caller's view of the state.
pub(crate) struct Visible<'a> {
    pub(super) state: &'a State,
    permissions: &'a Permissions,
    everything: bool,
    /// The caller's name, such as `user/ada`; empty if it is not known.
    user: &'a str,
    /// The names of the volumes by UUID, computed at the first event of a renamed or deleted volume.
    volume_names: OnceLock<BTreeMap<String, String>>,
    /// The result of [`last_namings`], computed at the first event of a volume that has no UUID in it.
    namings: OnceLock<BTreeMap<String, u64>>,
    /// The result of [`State::trashed_uuids`], computed at the first use.
    trashed: OnceLock<BTreeSet<String>>,
}

impl<'a> Visible<'a> {
    pub(crate) fn new(state: &'a State, permissions: &'a Permissions) -> Self {
        Self {
            state,
            permissions,
            everything: permissions.may(Role::Viewer, None),
            user: "",
            volume_names: OnceLock::new(),
            namings: OnceLock::new(),
            trashed: OnceLock::new(),
        }
    }

    /// Also shows the side effects on this user's credentials.
    pub(super) fn for_user(self, user: &'a str) -> Self {
        Self { user, ..self }
    }

    /// Whether the caller belongs to this audience of a side effect.
    pub(super) fn is_in(&self, audience: &SideEffectAudience) -> bool {
        self.has(&audience.labels) || !audience.user.is_empty() && audience.user == self.user
    }

    pub(super) fn has(&self, labels: &[String]) -> bool {
        self.everything || self.permissions.may(Role::Viewer, Some(labels))
    }

    pub(crate) fn has_vm(&self, vm: &Vm) -> bool {
        self.has(labels_of(vm))
    }

    pub(crate) fn has_vm_named(&self, name: &str) -> bool {
        self.everything || self.has_owner(self.state.vm(name))
    }

    /// Whether the VM with this name and UUID is visible, also after a rename. A later VM of the same name does not match.
    pub(crate) fn has_vm_with(&self, name: &str, uuid: &str) -> bool {
        if self.everything {
            return true;
        }
        let named = self.state.vm(name).filter(|vm| uuid_of(vm) == uuid);
        self.has_owner(named.or_else(|| self.state.vm_with_uuid(uuid)))
    }

    /// Whether the deleted VM or volume with this UUID has a visible entry in the trash.
    pub(super) fn has_trashed(&self, uuid: &str) -> bool {
        let trashed = self
            .trashed
            .get_or_init(|| self.state.trashed_uuids(self.permissions));
        trashed.contains(uuid)
    }

    /// Whether the volume is attached to a visible VM, or is unattached and kept for the caller's team.
    pub(crate) fn has_volume(&self, volume: &Volume) -> bool {
        if self.everything {
            return true;
        }
        let mut vms = self.state.vms_with_volume(&volume.name).peekable();
        match vms.peek() {
            Some(_) => vms.any(|vm| self.has_vm(vm)),
            None => self.has(&volume.kept_for),
        }
    }

    pub(crate) fn has_snapshot(&self, snapshot: &Snapshot) -> bool {
        self.has(labels_of_snapshot(self.state, snapshot))
    }

    pub(crate) fn has_migration(&self, migration: &Migration) -> bool {
        self.everything || self.has_owner(self.state.vm_of_migration(migration))
    }

    /// Whether all VMs of the operation are visible. An operation without VMs needs a cluster-wide role.
    pub(crate) fn has_operation(&self, operation: Operation<'a>) -> bool {
        if self.everything {
            return true;
        }
        let vms = operation.labels(self.state);
        !vms.is_empty() && vms.iter().all(|labels| self.has(labels))
    }

    /// Whether the event's subject is visible. Events about users are visible only to administrators.
    pub(crate) fn has_event(&self, event: &Event) -> bool {
        match event.subject.split_once('/') {
            Some(("user", _)) => self.permissions.may(Role::Admin, None),
            _ if self.everything => true,
            Some(("vm", _)) => {
                self.has_owner(self.state.vm_of_event(event)) || self.has_trashed(&event.vm_uuid)
            }
            Some(("migration", id)) => {
                let migration = self.state.migration(id);
                migration.is_some_and(|migration| self.has_migration(migration))
            }
            Some(("operation", id)) => self
                .state
                .operation(id)
                .is_some_and(|found| self.has_operation(found)),
            Some(("snapshot", id)) => self
                .state
                .snapshot(id)
                .is_some_and(|snapshot| self.has_snapshot(snapshot)),
            // Hide `volume.created`, which may name another team's VM.
            Some(("volume", _)) if event.kind != "volume.created" => {
                let volume = self.volume_of_event(event);
                volume.map_or_else(
                    || self.has_trashed(&event.volume_uuid),
                    |volume| self.has_volume(volume),
                )
            }
            _ => false,
        }
    }

    /// Whether the event has this subject, or is about the VM or volume that has this name now.
    pub(crate) fn is_about(&self, event: &Event, subject: &str) -> bool {
        match subject.split_once('/') {
            _ if event.subject == subject => true,
            Some(("vm", name)) => {
                let spec = self.state.vm_of_event(event).and_then(|vm| vm.spec.as_ref());
                spec.is_some_and(|spec| spec.name == name)
            }
            Some(("volume", name)) => {
                let volume = self.volume_of_event(event);
                volume.is_some_and(|volume| volume.name == name)
            }
            _ => false,
        }
    }

    /// The volume that is the event's subject; `None` if it was deleted, or the subject is not a volume.
    fn volume_of_event(&self, event: &Event) -> Option<&'a Volume> {
        let named = self.state.volume(event.subject.strip_prefix("volume/")?);
        if event.volume_uuid.is_empty() {
            // Only the name identifies the volume, so the event must not be from before the volume got that name.
            let volume = named.filter(|volume| volume.created_ms <= event.time_ms)?;
            let namings = self.namings.get_or_init(|| last_namings(self.state));
            let named_at = namings.get(&event.subject);
            return named_at.is_none_or(|seq| *seq <= event.seq).then_some(volume);
        }
        let same = named.filter(|volume| self.state.volume_uuid(volume) == event.volume_uuid);
        same.or_else(|| {
            let names = self
                .volume_names
                .get_or_init(|| self.state.volume_names_by_uuid());
            self.state.volume(names.get(&event.volume_uuid)?)
        })
    }

    fn has_owner(&self, vm: Option<&Vm>) -> bool {
        vm.is_some_and(|vm| self.has_vm(vm))
    }
}

/// For each subject, the number of the last event with which another volume may have got its name.
fn last_namings(state: &State) -> BTreeMap<String, u64> {
    const KINDS: [&str; 3] = ["volume.created", "volume.renamed", "volume.restored"];
    let mut namings = BTreeMap::new();
    for event in state.events_after(0, usize::MAX) {
        if KINDS.contains(&event.kind.as_str()) {
            namings.insert(event.subject.clone(), event.seq);
        }
    }
    namings
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::command::Kind;
    use drover_proto::v1::{
        Command, CreateVm, CreateVolume, DeleteVm, DeleteVolume, EmptyTrashRequest, HostSpec,
        RaiseFeatureLevel, RoleBinding, VmSpec,
    };

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, vm_spec};

    #[test]
    fn new_vm_does_not_expose_records_of_a_deleted_vm_of_the_same_name() {
        let mut state = cluster();
        let spec = VmSpec {
            labels: vec!["team=web".into()],
            ..vm_spec("vm1", 64)
        };
        let create = Command {
            now_ms: 100,
            kind: Some(Kind::CreateVm(CreateVm {
                spec: Some(spec),
                start: false,
            })),
            ..Command::default()
        };
        drover_state::into_result(drover_state::apply(&mut state, &create).0).unwrap();
        let role = RoleBinding {
            role: Role::Viewer.into(),
            vms: "team=web".into(),
        };
        let permissions = Permissions::new(&[role], &[]);
        let visible = Visible::new(&state, &permissions);

        let event = |subject: &str, time_ms| Event {
            subject: subject.into(),
            time_ms,
            ..Event::default()
        };
        assert!(visible.has_event(&event("vm/vm1", 100)));
        assert!(!visible.has_event(&event("vm/vm1", 99)));
        assert!(!visible.has_event(&event("vm/vm2", 100)));
        assert!(!visible.has_event(&event("host/host1", 100)));

        let snapshot = |created_ms, label: &str| Snapshot {
            vm: "vm1".into(),
            created_ms,
            spec: Some(VmSpec {
                labels: vec![label.into()],
                ..VmSpec::default()
            }),
            ..Snapshot::default()
        };
        assert!(
            visible.has_snapshot(&snapshot(100, "team=db")),
            "the VM was given to the team since"
        );
        assert!(
            !visible.has_snapshot(&snapshot(99, "team=db")),
            "another team's VM"
        );
        assert!(visible.has_snapshot(&snapshot(99, "team=web")));
    }

    #[test]
    fn vm_recreated_in_the_same_millisecond_shows_only_its_own_events() {
        let mut state = cluster();
        let level = drover_state::levels::IDENTITIES;
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let create = |label: &str| {
            let spec = Some(VmSpec {
                labels: vec![label.into()],
                ..vm_spec("vm1", 64)
            });
            Kind::CreateVm(CreateVm { spec, start: false })
        };
        apply(&mut state, create("team=db"));
        apply(
            &mut state,
            Kind::DeleteVm(DeleteVm {
                name: "vm1".into(),
                purge: false,
            }),
        );
        apply(&mut state, create("team=web"));
        let role = RoleBinding {
            role: Role::Viewer.into(),
            vms: "team=web".into(),
        };
        let permissions = Permissions::new(&[role], &[]);
        let visible = Visible::new(&state, &permissions);
        let events = state.events_after(0, usize::MAX);
        let shown = events.filter(|event| visible.has_event(event));
        let shown: Vec<u64> = shown.map(|event| event.seq).collect();
        assert_eq!(shown, [state.last_event()]);
    }

    #[test]
    fn teams_see_the_events_of_their_own_trash_although_names_are_reused() {
        let mut state = cluster();
        let host = HostSpec {
            pools: vec!["default".into()],
            supports_content_ids: true,
            ..state.host("host1").unwrap().spec.clone().unwrap()
        };
        apply(&mut state, Kind::RegisterHost(host));
        let level = drover_state::levels::FEATURE_LEVEL;
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let shown = |state: &State, team: &str| -> Vec<u64> {
            let role = RoleBinding {
                role: Role::Viewer.into(),
                vms: team.into(),
            };
            let permissions = Permissions::new(&[role], &[]);
            let visible = Visible::new(state, &permissions);
            let events = state.events_after(0, usize::MAX);
            events
                .filter(|event| visible.has_event(event))
                .map(|event| event.seq)
                .collect()
        };
        let mut expected: Vec<(&str, Vec<u64>)> = Vec::new();
        for team in ["team=db", "team=web"] {
            let before = state.last_event();
            let spec = Some(VmSpec {
                labels: vec![team.into()],
                ..vm_spec("vm1", 64)
            });
            let volume = Some(Volume {
                name: "data".into(),
                pool: "default".into(),
                size_bytes: 1 << 20,
                kept_for: vec![team.into()],
                ..Volume::default()
            });
            apply(&mut state, Kind::CreateVm(CreateVm { spec, start: false }));
            apply(&mut state, Kind::CreateVolume(CreateVolume { volume }));
            for (earlier, own) in &expected {
                assert_eq!(&shown(&state, earlier), own, "while the names are in use again");
            }
            let delete_vm = DeleteVm {
                name: "vm1".into(),
                purge: false,
            };
            let delete_volume = DeleteVolume {
                name: "data".into(),
                remove_content: true,
                purge: false,
            };
            apply(&mut state, Kind::DeleteVm(delete_vm));
            apply(&mut state, Kind::DeleteVolume(delete_volume));
            let events = state.events_after(before, usize::MAX);
            let own = events.filter(|event| event.subject == "vm/vm1" || event.kind == "volume.deleted");
            let own: Vec<u64> = own.map(|event| event.seq).collect();
            assert!(own.len() >= 3, "{own:?}");
            expected.push((team, own));
        }
        for (team, own) in &expected {
            assert_eq!(&shown(&state, team), own, "{team}");
        }
        apply(&mut state, Kind::EmptyTrash(EmptyTrashRequest::default()));
        assert!(shown(&state, "team=db").is_empty());
    }

    #[test]
    fn only_administrators_see_user_events() {
        let state = State::default();
        let event = Event {
            subject: "user/ada".into(),
            ..Event::default()
        };
        for (role, sees) in [(Role::Operator, false), (Role::Admin, true)] {
            let binding = RoleBinding {
                role: role.into(),
                vms: String::new(),
            };
            let permissions = Permissions::new(&[binding], &[]);
            assert_eq!(Visible::new(&state, &permissions).has_event(&event), sees);
        }
    }
}
