//! Applies random commands of users, and compares the reported side effects with the changes that public reads show.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::rpc;
use drover_proto::v1::command::Kind;
use drover_proto::v1::job::Work;
use drover_proto::v1::{
    BackupSource, BootMode, Command, CommandResponse, FirewallPolicy, FirewallRules, HostSpec, JobUpdate,
    Role, SideEffect, SideEffectKind as Effect, SnapshotPhase, VmNic, VmSpec, VmState, backup_job,
};
use drover_state::access::{Permissions, Principal, Scoped, list_users};
use drover_state::{FirewallReader, HostView, State, apply, drain_steps, epoch_of, host_of, into_result};

use crate::backups::support::{add_store, back_up, job_ended, operation, restore_backup};
use crate::common::*;
use crate::networks::firewall::{create_policy, set_tier, tier_policy};
use crate::networks::nic_options::set_nic;
use crate::operations::conflict_samples::{able_host, message};
use crate::operations::steps::clone_vm;
use crate::world::{BYTES, HOSTS, Pools, World};

const SEEDS: u64 = 8;
const STEPS: usize = 60;
const VMS: [&str; 5] = ["a", "b", "c", "d", "e"];
const TIERS: [&str; 3] = ["web", "app", "db"];
const TEAMS: [&str; 2] = ["team=blue", "team=red"];
const USERS: [&str; 2] = ["bob", "ann"];
const NETWORK: &str = "nat0";
const OUTSIDE: &str = "203.0.113.1";
const USER: &str = "user/test";
const FORWARD_EFFECTS: [Effect; 3] = [
    Effect::ForwardDeleted,
    Effect::ForwardMoved,
    Effect::ForwardChanged,
];

/// A volume, a snapshot, or the backups of a VM.
struct Data {
    subject: String,
    readers: BTreeSet<&'static str>,
    /// Identifies the content. `None` for a volume that was never written.
    content: Option<u64>,
}

#[derive(PartialEq)]
struct Forward {
    host: String,
    floating_address: String,
    /// The name and the address of the VM.
    target: (String, Option<String>),
}

/// What clients can read of a state. VMs and data are keyed by identities that survive a rename.
#[derive(Default)]
struct Seen {
    vms: BTreeMap<String, VmSpec>,
    rules: Vec<(String, Option<FirewallRules>, Option<FirewallRules>)>,
    /// Whether SSH is allowed, by source and destination.
    verdicts: BTreeMap<(String, String), bool>,
    /// The labels for which users have a role.
    teams: BTreeSet<String>,
    data: BTreeMap<String, Data>,
    forwards: BTreeMap<String, Forward>,
    /// The subjects of the trash's entries.
    trash: BTreeSet<String>,
}

/// The teams that may make this request.
fn readers<R: Scoped>(state: &State, request: &R::Request) -> BTreeSet<&'static str> {
    let may_read = |team: &&str| {
        let principal = Principal {
            name: USER,
            permissions: Permissions::new(&[message!(RoleBinding, role: Role::Viewer, vms: *team)], &[]),
            sso_labels: &[],
            now_ms: 0,
        };
        principal
            .check(state, "", Role::Viewer, || R::scope(request, state))
            .is_ok()
    };
    TEAMS.into_iter().filter(may_read).collect()
}

impl Seen {
    fn of(state: &State) -> Self {
        let specs = state.vms().flat_map(|vm| &vm.spec);
        let roles = list_users(state).into_iter().flat_map(|user| user.roles);
        let mut seen = Self {
            vms: specs.map(|spec| (spec.uuid.clone(), spec.clone())).collect(),
            teams: roles.map(|role| role.vms).collect(),
            ..Self::default()
        };
        seen.read_firewall(state);
        seen.read_data(state);
        for network in state.networks() {
            for forward in &network.forwards {
                let specs = state.vm(&forward.vm).into_iter().flat_map(|vm| &vm.spec);
                let nic = specs
                    .flat_map(|spec| &spec.nics)
                    .find(|nic| !nic.unplugged && nic.detach_revision == 0);
                let found = Forward {
                    host: network.gateway_host.clone(),
                    floating_address: network.floating_address.clone(),
                    target: (forward.vm.clone(), nic.map(|nic| nic.ip.clone())),
                };
                seen.forwards
                    .insert(format!("forward/{}/tcp/{}", network.name, forward.port), found);
            }
        }
        seen
    }

    fn read_firewall(&mut self, state: &State) {
        let everything = Permissions::of_certificate();
        let reader = FirewallReader::new(state, &everything);
        let policies = reader.policies().into_iter();
        self.rules = policies
            .map(|policy| (policy.vms, policy.inbound, policy.outbound))
            .collect();
        let vms = self
            .vms
            .iter()
            .map(|(uuid, spec)| (uuid.as_str(), spec.name.as_str()));
        let ends: Vec<(&str, &str)> = vms.chain([(OUTSIDE, OUTSIDE)]).collect();
        for &(source, from) in &ends {
            for &(target, to) in ends.iter().filter(|(target, _)| *target != source) {
                // A VM without a NIC has no verdicts.
                if let Ok(found) =
                    reader.explain(&message!(ExplainFirewallRequest, from: from, to: to, service: "tcp/22"))
                {
                    let is_allowed = found.paths.iter().any(|path| path.allowed);
                    self.verdicts
                        .insert((source.to_owned(), target.to_owned()), is_allowed);
                }
            }
        }
    }

    fn read_data(&mut self, state: &State) {
        let mut add = |id: &str, subject, readers, content| {
            self.data.insert(
                id.to_owned(),
                Data {
                    subject,
                    readers,
                    content,
                },
            );
        };
        for volume in state.volumes_with_users() {
            let request = message!(ExportVolumeRequest, volume: &volume.name);
            let teams = readers::<rpc::ExportVolume>(state, &request);
            let content = volume.initialized.then_some(volume.content_id);
            add(&volume.uuid, format!("volume/{}", volume.name), teams, content);
        }
        for snapshot in state
            .snapshots()
            .filter(|found| found.phase() == SnapshotPhase::Ready)
        {
            let request = message!(GetSnapshotRequest, vm: &snapshot.vm, name: &snapshot.id);
            let teams = readers::<rpc::GetSnapshot>(state, &request);
            add(
                &snapshot.id,
                format!("snapshot/{}/{}", snapshot.vm, snapshot.name),
                teams,
                Some(0),
            );
        }
        for status in state.backup_statuses(|_, _| true) {
            if status.last_good.is_some() {
                let request = message!(VerifyVmBackupsRequest, vm: &status.uuid);
                let teams = readers::<rpc::VerifyVmBackups>(state, &request);
                add(&status.uuid, format!("backups/{}", status.vm), teams, Some(0));
            }
        }
        let entries = state.list_trash(&drover_state::access::Permissions::of_certificate());
        self.trash = entries
            .iter()
            .map(|entry| format!("trash/{}", entry.id))
            .collect();
    }

    /// The MACs of one end of a connection. `None` if there is no such VM.
    fn macs(&self, end: &str) -> Option<Vec<&str>> {
        if end == OUTSIDE {
            return Some(Vec::new());
        }
        Some(
            self.vms
                .get(end)?
                .nics
                .iter()
                .map(|nic| nic.mac.as_str())
                .collect(),
        )
    }

    /// Everything of the VMs that can decide about their policies and peer groups.
    fn members(&self) -> Vec<(&String, Option<&String>, &[VmNic])> {
        let mut members = Vec::new();
        for (uuid, spec) in &self.vms {
            let tier = spec.labels.iter().find(|label| label.starts_with("tier="));
            members.push((uuid, tier, spec.nics.as_slice()));
        }
        members
    }
}

/// One accepted command, after the hosts have done their part.
struct Outcome {
    kind: Kind,
    before: Seen,
    after: Seen,
    effects: Vec<SideEffect>,
}

impl Outcome {
    /// The volume, snapshot or forward that the command names.
    fn named(&self) -> String {
        match &self.kind {
            Kind::AttachDisk(of) => format!("volume/{}", of.disk.as_ref().unwrap().volume),
            Kind::DetachDisk(of) => format!("volume/{}", of.volume),
            Kind::DeleteSnapshot(of) => format!("snapshot/{}/{}", of.vm, of.name),
            Kind::RemovePortForward(of) => format!("forward/{}/tcp/{}", of.network, of.port),
            other => other.subject(),
        }
    }

    fn reported(&self, kinds: &[Effect]) -> BTreeSet<&str> {
        let effects = self
            .effects
            .iter()
            .filter(|effect| kinds.contains(&effect.kind()));
        effects
            .flat_map(|effect| &effect.subjects)
            .map(String::as_str)
            .collect()
    }

    fn expect(&self, holds: bool, problem: &str) {
        assert!(
            holds,
            "{problem}\ncommand: {:?}\neffects: {:#?}",
            self.kind, self.effects
        );
    }

    /// Each change is a subject, and whether it must be reported. Nothing else may be reported.
    fn compare(&self, kinds: &[Effect], changes: &[(&str, bool)]) {
        let (reported, named) = (self.reported(kinds), self.named());
        for &(subject, is_due) in changes {
            let is_told = !is_due || subject == named || reported.contains(subject);
            self.expect(is_told, &format!("{subject} is missing in {kinds:?}"));
        }
        for subject in reported {
            let has_changed = changes.iter().any(|(changed, _)| *changed == subject);
            self.expect(
                has_changed,
                &format!("{subject} is in {kinds:?} without such a change"),
            );
        }
    }

    fn check_firewall(&self) {
        let Self { before, after, .. } = self;
        let is_copy = matches!(
            self.kind,
            Kind::CloneVm(_) | Kind::RestoreVm(_) | Kind::RestoreVmBackup(_)
        );
        for (ends, &is_allowed) in &after.verdicts {
            let (from, to) = ends;
            let is_due = match before.verdicts.get(ends) {
                Some(&was_allowed) => {
                    was_allowed != is_allowed
                        && [from, to].iter().all(|end| before.macs(end) == after.macs(end))
                }
                // A new VM has a right if the destination drops strangers.
                None => {
                    let drops_strangers =
                        after.verdicts.get(&(OUTSIDE.to_owned(), to.clone())) == Some(&false);
                    is_copy && before.macs(from).is_none() && is_allowed && drops_strangers
                }
            };
            let kind = match is_allowed {
                true => Effect::ConnectionsAllowed,
                false => Effect::ConnectionsDropped,
            };
            let names = [from, to].map(|end| after.vms.get(end).map_or(OUTSIDE, |spec| spec.name.as_str()));
            let reported = self.reported(&[kind]);
            let is_told = names
                .iter()
                .any(|name| reported.contains(format!("vm/{name}").as_str()));
            self.expect(!is_due || is_told, &format!("{names:?} is missing in {kind:?}"));
        }
        if before.rules == after.rules && before.members() == after.members() {
            self.compare(&[Effect::ConnectionsAllowed, Effect::ConnectionsDropped], &[]);
        }
    }

    fn check_readers(&self) {
        let Self { before, after, .. } = self;
        let has_users = |team: &str| before.teams.contains(team) && after.teams.contains(team);
        let (mut shared, mut hidden) = (Vec::new(), Vec::new());
        for (id, new) in &after.data {
            let Some(old) = before.data.get(id) else {
                shared.extend((!new.readers.is_empty()).then_some((new.subject.as_str(), false)));
                continue;
            };
            let gained = new.readers.difference(&old.readers);
            shared.extend(gained.map(|team| (new.subject.as_str(), has_users(team))));
            let lost = old.readers.difference(&new.readers);
            hidden.extend(lost.map(|team| (new.subject.as_str(), has_users(team))));
        }
        self.compare(&[Effect::DataShared], &shared);
        self.compare(&[Effect::DataHidden], &hidden);
    }

    fn check_forwards(&self) {
        let mut changes = Vec::new();
        for (subject, old) in &self.before.forwards {
            let new = self.after.forwards.get(subject);
            // Clients of a floating address need not know its host.
            let is_same_for_clients = new.is_some_and(|new| {
                !new.floating_address.is_empty()
                    && (&new.floating_address, &new.target) == (&old.floating_address, &old.target)
            });
            changes.extend((new != Some(old)).then_some((subject.as_str(), !is_same_for_clients)));
        }
        self.compare(&FORWARD_EFFECTS, &changes);
    }

    fn check_deletions(&self) {
        let mut changes = Vec::new();
        for (id, old) in &self.before.data {
            if self
                .after
                .data
                .get(id)
                .is_none_or(|new| new.content != old.content)
            {
                changes.push((old.subject.as_str(), old.content.is_some()));
            }
        }
        let given_up = self.before.trash.difference(&self.after.trash);
        changes.extend(given_up.map(|entry| (entry.as_str(), true)));
        self.compare(&[Effect::DataDeleted], &changes);
    }
}

/// A cluster whose VMs are stopped between commands. Its world prints the seed after a failure.
struct Run {
    world: World,
    backups: Vec<BackupSource>,
    volumes_created: usize,
}

/// Prepares the cluster if necessary, and returns the command to check. `None` if it has no object.
type Action = fn(&mut Run) -> Option<Kind>;

const OPENING: &[Action] = &[
    Run::create_vm,
    Run::create_vm,
    Run::create_vm,
    Run::set_policy,
    Run::set_policy,
    Run::add_forward,
    Run::take_snapshot,
    Run::take_backup,
];

const ACTIONS: &[Action] = &[
    Run::create_vm,
    Run::delete_vm,
    Run::rename_vm,
    Run::change_team,
    Run::change_team,
    Run::change_tier,
    Run::change_tier,
    Run::change_nics,
    Run::change_disks,
    Run::change_volume,
    Run::take_snapshot,
    Run::use_snapshot,
    Run::take_backup,
    Run::use_backup,
    Run::clone_vm,
    Run::set_policy,
    Run::delete_policy,
    Run::add_forward,
    Run::change_network,
    Run::change_user,
    Run::change_host,
];

impl Run {
    fn new(seed: u64) -> Self {
        let mut run = Self {
            world: World::new(Pools::Shared, seed),
            backups: Vec::new(),
            volumes_created: 0,
        };
        let mut commands = Vec::new();
        for known in run.state().hosts().flat_map(|host| &host.spec).cloned() {
            commands.push(Kind::RegisterHost(HostSpec {
                pools: known.pools,
                local_pool: known.local_pool,
                capacity: known.capacity,
                firmware: known.firmware,
                supports_firmware: true,
                ..able_host(&known.name)
            }));
        }
        let network = message!(Network, name: NETWORK, subnet: "10.9.0.0/24", nat: true);
        commands.push(Kind::CreateNetwork(message!(CreateNetwork, network: network)));
        commands.push(add_store(|_, _| ()));
        for (name, team) in USERS.into_iter().zip(TEAMS) {
            let roles = vec![message!(RoleBinding, role: Role::Operator, vms: team)];
            commands.push(Kind::CreateUser(
                message!(CreateUserRequest, user: message!(User, name: name, roles: roles)),
            ));
        }
        for kind in commands {
            assert!(run.send("leader", kind.clone()).is_some(), "{kind:?} is refused");
        }
        run
    }

    fn state(&self) -> &State {
        &self.world.c.state
    }

    /// The response, unless the command is refused.
    fn send(&mut self, caller: &str, kind: Kind) -> Option<CommandResponse> {
        let c = &mut self.world.c;
        c.now_ms += 1;
        let command = Command {
            now_ms: c.now_ms,
            caller: caller.into(),
            kind: Some(kind),
            ..Command::default()
        };
        into_result(apply(&mut c.state, &command).0).ok()
    }

    fn pick<T>(&mut self, choices: impl IntoIterator<Item = T>) -> Option<T> {
        let mut choices = Vec::from_iter(choices);
        (!choices.is_empty()).then(|| choices.swap_remove(self.world.roll(choices.len())))
    }

    fn any_vm(&mut self) -> Option<VmSpec> {
        self.pick(Vec::from_iter(
            self.state().vms().flat_map(|vm| &vm.spec).cloned(),
        ))
    }

    fn free_name(&mut self) -> Option<&'static str> {
        self.pick(Vec::from_iter(
            VMS.into_iter().filter(|name| self.state().vm(name).is_none()),
        ))
    }

    /// Starts the VM if a host takes it.
    fn boot(&mut self, vm: &str) -> Option<()> {
        self.send(USER, start(vm))?;
        let epoch = self.world.c.epoch(vm);
        let host = HOSTS
            .into_iter()
            .find(|host| self.send("leader", place(vm, host, epoch)).is_some())?;
        let epoch = self.world.c.epoch(vm);
        self.send("host/any", report(host, vm, epoch, VmState::Running))
            .map(drop)
    }

    /// The next report of a host, or the leader's next step of a drain.
    fn next_work(&mut self) -> Option<Kind> {
        let state = &self.world.c.state;
        if let Some(vm) = state.vms().find(|vm| vm.state() == VmState::Stopping) {
            return Some(report(
                host_of(vm),
                &vm.spec.as_ref()?.name,
                epoch_of(vm),
                VmState::Stopped,
            ));
        }
        if state.operations(true).is_empty() {
            return None;
        }
        let watch = message!(WatchDesiredRequest, knows_jobs: true);
        let mut hosts = HOSTS.into_iter().filter(|host| state.host_is_up(host));
        let job =
            hosts.find_map(|host| Some((host, HostView::new(state, host).answer(&watch).jobs.pop()?.work?)));
        match job {
            Some((host, Work::Backup(job))) => {
                let end = job_ended(&(host.to_owned(), job.clone()), None);
                if let (Some(backup_job::Work::Take(take)), Kind::ReportBackupJob(report)) = (job.work, &end)
                {
                    let backup = report.result.clone()?.backup;
                    self.backups.push(BackupSource { backup, vm: take.vm });
                }
                Some(end)
            }
            Some((host, work)) => {
                work.command(&message!(ReportJobRequest, host: host, update: JobUpdate::Done))
            }
            None => drain_steps::plan(state, self.world.c.now_ms).pop(),
        }
    }

    /// Lets the hosts and the leader finish their work.
    fn settle(&mut self) {
        for _ in 0..100 {
            let Some(kind) = self.next_work() else { break };
            self.send("host/any", kind);
        }
    }

    /// Checks one action, and returns its effects.
    fn check(&mut self, action: Action) -> Option<Vec<SideEffect>> {
        let kind = action(self)?;
        let before = self.state().clone();
        let response = self.send(USER, kind.clone())?;
        self.settle();
        let mut effects = response.side_effects;
        if !response.operation.is_empty() {
            let record = operation(&self.world.c, &response.operation);
            if record.reason.is_some() || !self.is_idle() {
                return None;
            }
            effects.extend(record.side_effects);
        }
        let outcome = Outcome {
            kind,
            before: Seen::of(&before),
            after: Seen::of(self.state()),
            effects,
        };
        outcome.check_firewall();
        outcome.check_readers();
        outcome.check_forwards();
        outcome.check_deletions();
        if let Kind::CreateVm(create) = &outcome.kind {
            // One run gives the volumes their content.
            let name = &create.spec.as_ref()?.name;
            self.boot(name);
            self.send(USER, stop(name));
            self.settle();
        }
        Some(outcome.effects)
    }

    fn is_idle(&self) -> bool {
        self.state().operations(true).is_empty()
    }

    fn new_volume_name(&mut self) -> String {
        self.volumes_created += 1;
        format!("v{}", self.volumes_created)
    }

    fn create_vm(&mut self) -> Option<Kind> {
        let (name, volume) = (self.free_name()?, self.new_volume_name());
        let pool = self.pick(["default", "default", "local-host3"])?;
        self.send(USER, create_volume(&volume, pool, BYTES))?;
        let mut spec = VmSpec {
            labels: vec![
                self.pick(TEAMS)?.to_owned(),
                format!("tier={}", self.pick(TIERS)?),
            ],
            disks: vec![message!(VmDisk, volume: volume)],
            nics: vec![message!(VmNic, network: NETWORK)],
            ..vm_spec(name)
        };
        if self.world.roll(2) == 0 {
            spec.set_boot(BootMode::Uefi);
            spec.kernel.clear();
        }
        Some(Kind::CreateVm(message!(CreateVm, spec: spec)))
    }

    /// A running VM is removed only by its host's report.
    fn delete_vm(&mut self) -> Option<Kind> {
        let name = self.any_vm()?.name;
        if self.world.roll(2) == 0 {
            self.boot(&name);
        }
        Some(delete(&name))
    }

    fn rename_vm(&mut self) -> Option<Kind> {
        let (name, new_name) = (self.any_vm()?.name, self.free_name()?);
        Some(Kind::RenameVm(
            message!(RenameVmRequest, name: name, new_name: new_name),
        ))
    }

    fn change_team(&mut self) -> Option<Kind> {
        let (vm, team) = (self.any_vm()?, self.pick(TEAMS.into_iter().chain(["team=none"]))?);
        Some(update(&vm.name, |asked| asked.set_labels = vec![team.to_owned()]))
    }

    fn change_tier(&mut self) -> Option<Kind> {
        Some(set_tier(&self.any_vm()?.name, self.pick(TIERS)?))
    }

    fn change_nics(&mut self) -> Option<Kind> {
        let vm = self.any_vm()?;
        Some(match (vm.nics.first(), self.world.roll(2)) {
            (None, _) => {
                Kind::AttachNic(message!(AttachNic, vm: &vm.name, nic: message!(VmNic, network: NETWORK)))
            }
            (Some(nic), 0) => Kind::DetachNic(message!(DetachNic, vm: &vm.name, nic: &nic.mac)),
            (Some(_), _) => {
                let ip = format!("10.9.0.{}", 100 + self.world.roll(100));
                set_nic(&vm.name, |asked| asked.ip = Some(ip))
            }
        })
    }

    fn unused_volume(&mut self) -> Option<String> {
        let volumes = self.state().volumes_with_users().into_iter();
        self.pick(
            volumes
                .filter(|volume| volume.vms.is_empty())
                .map(|volume| volume.name),
        )
    }

    fn change_disks(&mut self) -> Option<Kind> {
        let vm = self.any_vm()?;
        Some(match self.unused_volume() {
            Some(volume) => attach_disk(&vm.name, &volume),
            None => detach_disk(&vm.name, &self.pick(vm.guest_disks())?.volume),
        })
    }

    fn change_volume(&mut self) -> Option<Kind> {
        let new_name = self.new_volume_name();
        Some(match (self.unused_volume(), self.world.roll(2)) {
            (None, _) => create_volume(&new_name, "default", BYTES),
            (Some(name), 0) => delete_volume(&name),
            (Some(name), _) => {
                Kind::RenameVolume(message!(RenameVolumeRequest, name: name, new_name: new_name))
            }
        })
    }

    fn take_snapshot(&mut self) -> Option<Kind> {
        Some(take(&self.any_vm()?.name, ""))
    }

    fn use_snapshot(&mut self) -> Option<Kind> {
        let snapshot = self.pick(Vec::from_iter(self.state().snapshots().cloned()))?;
        Some(match self.world.roll(4) {
            0 => drop_snapshot(&snapshot.vm, &snapshot.name),
            1 => restore(&snapshot.vm, &snapshot.id, self.free_name()?),
            _ => restore(&snapshot.vm, &snapshot.id, ""),
        })
    }

    fn take_backup(&mut self) -> Option<Kind> {
        Some(back_up(&self.any_vm()?.name))
    }

    fn use_backup(&mut self) -> Option<Kind> {
        let source = self.pick(self.backups.clone())?;
        let uuid = source.backup.clone()?.uuid;
        let new_name = self
            .free_name()
            .filter(|_| self.world.roll(2) == 0)
            .unwrap_or_default();
        Some(restore_backup(&source, |asked| {
            (asked.vm, asked.new_name) = (uuid, new_name.to_owned())
        }))
    }

    fn clone_vm(&mut self) -> Option<Kind> {
        Some(clone_vm(&self.any_vm()?.name, self.free_name()?))
    }

    /// Creates or replaces one of the policies of a tier, which add up.
    fn set_policy(&mut self) -> Option<Kind> {
        let peers = self.pick(["", " tier=web", " tier=app", " tier=db", " 203.0.113.0/24"])?;
        let rule = format!("{}{peers}", self.pick(["tcp/22", "tcp/22", "tcp/80"])?);
        let mut policy = FirewallPolicy {
            name: self.pick(["p1", "p2", "p3"])?.to_owned(),
            ..tier_policy(self.pick(TIERS)?, &[rule.as_str()])
        };
        if self.world.roll(4) == 0 {
            policy.outbound = policy.inbound.take();
        }
        Some(match self.policy_names().contains(&policy.name) {
            true => Kind::SetFirewallPolicy(message!(SetFirewallPolicyRequest, policy: policy)),
            false => create_policy(policy),
        })
    }

    fn policy_names(&self) -> Vec<String> {
        let policies = FirewallReader::new(self.state(), &Permissions::of_certificate()).policies();
        policies.into_iter().map(|policy| policy.name).collect()
    }

    fn delete_policy(&mut self) -> Option<Kind> {
        let name = self.pick(self.policy_names())?;
        Some(Kind::DeleteFirewallPolicy(
            message!(DeleteFirewallPolicyRequest, name: name),
        ))
    }

    fn add_forward(&mut self) -> Option<Kind> {
        let (vm, port) = (self.any_vm()?.name, self.pick(8440..8450_u32)?);
        let forward = message!(PortForward, port: port, vm: vm, vm_port: 443_u32);
        Some(Kind::AddPortForward(
            message!(AddPortForwardRequest, network: NETWORK, forward: forward),
        ))
    }

    fn change_network(&mut self) -> Option<Kind> {
        let network = self.state().network(NETWORK)?.clone();
        if self.world.roll(3) == 0 {
            let port = network.forwards.first()?.port;
            return Some(Kind::RemovePortForward(
                message!(RemovePortForwardRequest, network: NETWORK, port: port),
            ));
        }
        let address = if network.floating_address.is_empty() {
            "192.0.2.50"
        } else {
            ""
        };
        Some(Kind::SetNetwork(
            message!(SetNetworkRequest, name: NETWORK, floating_address: address.to_owned()),
        ))
    }

    fn change_user(&mut self) -> Option<Kind> {
        let (name, team) = (self.pick(USERS)?, self.pick(TEAMS)?);
        let roles = vec![message!(RoleBinding, role: Role::Operator, vms: team)];
        Some(match (self.state().user(name).is_some(), self.world.roll(3)) {
            (false, _) => {
                Kind::CreateUser(message!(CreateUserRequest, user: message!(User, name: name, roles: roles)))
            }
            (true, 0) => Kind::DeleteUser(message!(DeleteUserRequest, name: name)),
            (true, _) => {
                Kind::ChangeUser(message!(ChangeUserRequest, name: name, set_roles: true, roles: roles))
            }
        })
    }

    /// Removes host3 with its data, ends a drain, or drains the gateway.
    fn change_host(&mut self) -> Option<Kind> {
        if self.world.roll(3) == 0 && self.send("leader", host_down("host3")).is_some() {
            return Some(Kind::RemoveHost(
                message!(RemoveHostRequest, name: "host3", abandon_data: true),
            ));
        }
        let state = self.state();
        Some(
            match state.hosts_with_drains().flat_map(|host| &host.spec).next() {
                Some(drained) => Kind::RestoreHost(message!(RestoreHostRequest, name: &drained.name)),
                None => {
                    Kind::DrainHost(message!(DrainHostRequest, name: &state.network(NETWORK)?.gateway_host))
                }
            },
        )
    }
}

#[test]
fn reported_side_effects_equal_the_real_changes() {
    let mut occurred = BTreeSet::new();
    for seed in 0..SEEDS {
        let mut run = Run::new(seed);
        for step in 0..STEPS {
            let action = OPENING.get(step).or_else(|| run.pick(ACTIONS)).unwrap();
            let effects = run.check(*action).unwrap_or_default();
            occurred.extend(effects.iter().map(SideEffect::kind));
            // Work that waits would be blamed on a later command.
            if !run.is_idle() {
                break;
            }
        }
    }
    let others = [
        Effect::ConnectionsAllowed,
        Effect::ConnectionsDropped,
        Effect::DataShared,
        Effect::DataHidden,
        Effect::DataDeleted,
    ];
    for kind in FORWARD_EFFECTS.into_iter().chain(others) {
        assert!(occurred.contains(&kind), "no seed has caused {kind:?}");
    }
}
