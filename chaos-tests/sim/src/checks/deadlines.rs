//! Rules for a cluster with permanent faults: it must bring its VMs back in time, without a repair.
//!
//! A deadline applies while a quorum exists and a healthy host has room and the VM's local pools. Its clock stops during the
//! waits that the manual describes: the grace period after a mass loss, fencing by a BMC, a configured start delay, and the
//! restart backoff after a keeper has reported an exit. A hung VMM that holds a lock must be fenced too, which its agent
//! does by killing it.
//!
//! A guest that still runs needs no failover, unless its host is to be fenced. With [default settings](super::defaults), the
//! deadline counts from when the guest stopped, at the latest. Otherwise it counts from when a majority of each of the host's
//! terms last heard the run or started, and none applies while the leader reaches no such majority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::Code;
use drover_proto::v1::{BmcIdentity, MigrationPhase, PlacementRuleKind, Vm, VmState};
use drover_state::levels::{EVACUATIONS, SELECTIVE_FENCING, WITNESS_CHOICE};
use drover_state::{State, epoch_of, host_of, is_permanent, occupies};
use tokio::time::sleep;

use super::causes::PATIENCE;
use super::defaults::is_failover_promised;
use super::health::{Quorum, agent_runs};
use super::reboots::{JOINS, Reboots};
use super::room::{
    describe_wanted, fit, healthy_hosts, is_being_fenced, is_highly_available, is_in_group, rank, spec_of,
};
use super::testimony::{has_unknown_boot, proven_silence};
use super::witnesses::KEEPS_GUESTS;
use super::{SAMPLE_INTERVAL, lacks_deleted_volume};
use crate::cluster::cluster;
use crate::host::Defect;
use crate::kernel::{self, lock};
use crate::server::Server;
use crate::timeline::{self, violation};
use crate::vmm::{self, Observed};
use crate::{pools, storage};

/// Time for a failover besides lease and drift margin: 15 s in all with the defaults.
const FAILOVER_TIME: Duration = Duration::from_millis(9_500);
/// How long an agent waits for a VMM that does not answer.
pub const HANG_TIME: Duration = Duration::from_secs(30);
/// The same while the VMM may be waiting for a pool, or for a page of a post-copy.
const EXCUSED_HANG_TIME: Duration = Duration::from_secs(300);
/// How long agents and the leader take to be sure of a lost uplink.
const UPLINK_TIME: Duration = Duration::from_secs(15);
/// Longer than two grace periods and the time limits of a BMC together.
const WAIT_TIME_MAX: Duration = Duration::from_secs(240);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Trouble {
    DeadHost,
    HungVmm,
    LostPool,
    LostUplink,
}

/// A VM that the cluster must bring back.
struct Duty {
    trouble: Trouble,
    host: String,
    epoch: u64,
    /// The VM, and the lost VMs that must run on one host with it.
    group: Vec<String>,
    /// The hosts that were down when the whole group was last seen lost. The cluster could not choose them for it.
    down_hosts: Vec<&'static str>,
    began: Duration,
    limit: Duration,
    elapsed: Duration,
}

/// The cluster at one moment.
struct Scene<'a> {
    state: &'a State,
    quorum: &'a Quorum,
    vmms: Vec<Observed>,
    /// The time since the last fault began or healed.
    age: Duration,
}

/// Returns when the cluster has done all that it can do without a repair.
pub async fn await_recovery() {
    let (mut duties, mut reboots, began) = (BTreeMap::new(), Reboots::default(), kernel::now());
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let quorum = Quorum::now();
        let Some(newest) = cluster().newest().filter(|_| quorum.exists()) else {
            return;
        };
        newest.read(|state| {
            let scene = Scene {
                state,
                quorum: &quorum,
                vmms: vmm::observe(),
                age: kernel::now() - began,
            };
            reboots.check(state, &quorum);
            let mut earlier = std::mem::take(&mut duties);
            for vm in state.vms() {
                let name = &spec_of(vm).name;
                let duty = earlier.remove(name).or_else(|| scene.new_duty(vm));
                duties.extend(
                    duty.and_then(|duty| scene.advance(vm, duty))
                        .map(|duty| (name.clone(), duty)),
                );
            }
        });
        if duties.is_empty() && reboots.is_empty() {
            return;
        }
    }
}

/// The names of these rules, and of those for the deadlines of leases and reboots.
pub fn deadline_rules() -> impl Iterator<Item = &'static str> {
    let troubles = [
        Trouble::DeadHost,
        Trouble::HungVmm,
        Trouble::LostPool,
        Trouble::LostUplink,
    ];
    troubles
        .into_iter()
        .map(|trouble| trouble.rule().0)
        .chain([KEEPS_GUESTS, JOINS])
}

/// Whether the VM writes to storage that does not fence a lost writer. Only Ceph does.
fn writes_unfenced(state: &State, vm: &Vm) -> bool {
    let mut written = spec_of(vm).disks.iter().filter(|disk| !disk.read_only);
    written.any(|disk| {
        state
            .volume(&disk.volume)
            .is_none_or(|volume| volume.pool != pools::CEPH)
    })
}

fn writes_to_lost_pool(state: &State, vm: &Vm) -> bool {
    let mut writer = vm.clone();
    let disks = &mut writer.spec.get_or_insert_default().disks;
    disks.retain(|disk| !disk.read_only);
    Defect::LostPool.affects(state, &writer)
}

fn has_reason(vm: &Vm, code: Code) -> bool {
    vm.reason
        .as_ref()
        .is_some_and(|reason| reason.code == code.as_str())
}

impl Trouble {
    /// The rule, and how long the cluster may watch the trouble before it acts.
    fn rule(self) -> (&'static str, Duration) {
        match self {
            Self::DeadHost => ("failover-in-time", Duration::ZERO),
            Self::HungVmm => ("hung-vmm-is-handled", HANG_TIME),
            Self::LostPool => ("lost-pool-is-left", PATIENCE),
            Self::LostUplink => ("lost-uplink-is-left", UPLINK_TIME),
        }
    }
}

impl Scene<'_> {
    fn vmm_of(&self, vm: &Vm) -> Option<&Observed> {
        let mut vmms = self.vmms.iter();
        vmms.find(|vmm| {
            vmm.vm == spec_of(vm).name && vmm.epoch == epoch_of(vm) && vmm.machine.name() == host_of(vm)
        })
    }

    /// Whether the agent that has started the host's runs is gone or cut off.
    fn is_lost(&self, server: &Server) -> bool {
        self.quorum.has_lost(server) || has_unknown_boot(self.state, server)
    }

    fn trouble_of(&self, vm: &Vm) -> Option<Trouble> {
        let server = cluster().server(host_of(vm)).filter(|_| occupies(vm))?;
        if self.is_lost(server) {
            return Some(Trouble::DeadHost);
        }
        let vmm = self.vmm_of(vm).filter(|_| self.quorum.is_reached_by(server))?;
        let state = self.state;
        let is_alone_with = |defect: Defect| {
            let affected = cluster()
                .servers
                .iter()
                .filter(|other| lock(&other.host).defects().has(defect));
            state.feature_level() >= EVACUATIONS
                && defect.affects(state, vm)
                && affected.map(|other| other.name).eq([server.name])
        };
        // The agent cannot tell this hang from a wait for the pool, so the rule for a lost pool applies.
        let may_wait_for_pool = is_highly_available(vm)
            && lock(&server.host).defects().has(Defect::LostPool)
            && Defect::LostPool.affects(state, vm);
        if vmm.hangs.iter().any(|hang| hang.contains(&kernel::now())) && !may_wait_for_pool {
            Some(Trouble::HungVmm)
        } else if is_alone_with(Defect::LostPool) {
            Some(Trouble::LostPool)
        } else {
            is_alone_with(Defect::LostUplink).then_some(Trouble::LostUplink)
        }
    }

    fn new_duty(&self, vm: &Vm) -> Option<Duty> {
        let trouble = self.trouble_of(vm)?;
        let is_companion = |other: &&Vm| {
            let mut rules = spec_of(vm).rules.iter();
            is_highly_available(other)
                && self.trouble_of(other) == Some(Trouble::DeadHost)
                && rules.any(|rule| {
                    rule.kind() == PlacementRuleKind::Affinity && !rule.preferred && is_in_group(other, rule)
                })
        };
        let group = self
            .state
            .vms()
            .filter(|other| *other == vm || is_companion(other));
        let is_locked = trouble == Trouble::DeadHost && self.locks_disks(vm, host_of(vm));
        let migration = self.state.migration(&vm.migration);
        let lacks_pages = migration.is_some_and(|migration| migration.phase() == MigrationPhase::PostCopy);
        let lacks_pool = cluster()
            .server(host_of(vm))
            .is_some_and(|server| lock(&server.host).defects().has(Defect::LostPool));
        let patience = if is_locked && !lacks_pool {
            HANG_TIME
        } else if is_locked
            || (trouble == Trouble::LostPool && self.hangs_as_reader(vm))
            || (trouble == Trouble::HungVmm && lacks_pages)
        {
            EXCUSED_HANG_TIME
        } else {
            trouble.rule().1
        };
        Some(Duty {
            trouble,
            host: host_of(vm).to_owned(),
            epoch: epoch_of(vm),
            group: group.map(|member| spec_of(member).name.clone()).collect(),
            down_hosts: Vec::new(),
            began: kernel::now(),
            limit: patience + self.timeout_of(host_of(vm)) + FAILOVER_TIME,
            elapsed: Duration::ZERO,
        })
    }

    fn timeout_of(&self, host: &str) -> Duration {
        let of_host = self.state.host(host).map(|host| self.state.timeout_ms_of(host));
        Duration::from_millis(of_host.unwrap_or_else(|| self.state.host_timeout_ms()))
    }

    /// Whether the administrator has fenced the host, or has asked for a timed fence that applies.
    fn is_to_be_fenced(&self, server: &Server) -> bool {
        let lost = cluster()
            .servers
            .iter()
            .filter(|other| !self.quorum.is_reached_by(other) || self.is_lost(other));
        let is_timed =
            self.state.settings().fence_after_ms != 0 && lost.count() * 2 < self.state.host_count();
        is_timed
            || self
                .state
                .host(server.name)
                .is_some_and(|host| host.fenced_ms != 0)
    }

    fn has_bmc(&self, server: &Server) -> bool {
        self.state
            .host(server.name)
            .and_then(|host| host.bmc.as_ref())
            .is_some_and(|bmc| bmc.identity() != BmcIdentity::Mismatch)
    }

    /// For how long the cluster has been able to give the VM's run up; forever if its host is not lost. `None`: the run
    /// rightly stays.
    fn lost_for(&self, vm: &Vm) -> Option<Duration> {
        let server = cluster().server(host_of(vm));
        let Some(server) = server.filter(|server| occupies(vm) && self.is_lost(server)) else {
            return Some(Duration::MAX);
        };
        let is_promised = is_failover_promised(self.state, self.quorum, server.name);
        let silence = proven_silence(self.state, server).or(is_promised.then_some(Duration::ZERO))?;
        let has_guests = self
            .vmms
            .iter()
            .any(|vmm| vmm.machine == server.machine && vmm.expired_for.is_none());
        let own = self.vmm_of(vm);
        // Only a power cut keeps a living VMM from completing a write, and that would end the host's other guests.
        // The leader cannot tell a run that never had a VMM from one whose start was not reported.
        let may_have_vmm = own.is_some() || matches!(vm.state(), VmState::Starting | VmState::Stopping);
        let needs_power_cut = may_have_vmm && writes_unfenced(self.state, vm) && self.has_bmc(server);
        let needs_whole_host = needs_power_cut || self.state.feature_level() < WITNESS_CHOICE;
        if own.is_some_and(|vmm| vmm.runs) || (has_guests && needs_whole_host) {
            let is_kept = self.age > self.timeout_of(server.name) && !self.is_to_be_fenced(server);
            return (!is_kept).then_some(silence);
        }
        Some(if is_promised || has_guests {
            Duration::MAX
        } else {
            silence
        })
    }

    /// Whether the VMM hangs, and so cannot migrate, while its VM only reads from the lost pool. An evacuation never restarts
    /// such a VM, so its agent has to kill the VMM.
    fn hangs_as_reader(&self, vm: &Vm) -> bool {
        let hangs = |vmm: &Observed| vmm.hangs.iter().any(|hang| hang.contains(&kernel::now()));
        self.vmm_of(vm).is_some_and(hangs) && !writes_to_lost_pool(self.state, vm)
    }

    /// Whether the guest only reads from the lost pool, keeps running, and its user is told that it cannot migrate.
    fn is_stranded_reader(&self, vm: &Vm) -> bool {
        let runs = vm.state() == VmState::Running && self.vmm_of(vm).is_some_and(|vmm| vmm.runs);
        runs && has_reason(vm, Code::PoolLost)
            && !writes_to_lost_pool(self.state, vm)
            && !self.hangs_as_reader(vm)
    }

    /// Whether a hung or suspended VMM on `host` keeps the VM's next run from its disks.
    fn locks_disks(&self, vm: &Vm, host: &str) -> bool {
        let hangs = |vmm: &Observed| {
            vmm.vm == spec_of(vm).name
                && vmm.machine.name() == host
                && (vmm.machine.is_paused() || vmm.hangs.iter().any(|hang| hang.contains(&kernel::now())))
        };
        storage::is_locking() && writes_unfenced(self.state, vm) && self.vmms.iter().any(hangs)
    }

    /// Whether only a person or the storage's own timeout could release the locks of the VM's old run.
    fn stays_locked(&self, vm: &Vm, duty: &Duty) -> bool {
        let cannot_kill = |server: &Arc<Server>| {
            // No power is cut while most hosts are lost, because the controllers may be the ones that are cut off.
            let lost = cluster().servers.iter().filter(|other| self.is_lost(other));
            let has_working_bmc = self.has_bmc(server) && lost.count() * 2 <= self.state.host_count();
            !agent_runs(server) && !has_working_bmc
        };
        duty.trouble == Trouble::DeadHost
            && has_reason(vm, Code::DiskLocked)
            && self.locks_disks(vm, &duty.host)
            && cluster().server(&duty.host).is_some_and(cannot_kill)
    }

    fn applies(&self, vm: &Vm, duty: &Duty) -> bool {
        let state = self.state;
        let group: Vec<_> = duty.group.iter().filter_map(|name| state.vm(name)).collect();
        // Without high availability a VM is never restarted, but it migrates, and its user is told of a hang. Both
        // came with the same feature level.
        let is_covered = match duty.trouble {
            Trouble::DeadHost | Trouble::LostPool => is_highly_available(vm),
            Trouble::HungVmm | Trouble::LostUplink => {
                is_highly_available(vm)
                    || (vm.desired_running
                        && vm.state() == VmState::Running
                        && state.feature_level() >= EVACUATIONS)
            }
        };
        is_covered
            && state.shutdown().is_none()
            && !self.stays_locked(vm, duty)
            && !vm.reason.as_ref().is_some_and(is_permanent)
            && healthy_hosts(state, self.quorum)
                .iter()
                .any(|server| fit(state, &group, server, &[]))
    }

    /// Whether the VM's VMM has exited on a lost host, and its restart is scheduled.
    fn backs_off(&self, vm: &Vm) -> bool {
        vm.next_start_ms != 0
            && has_reason(vm, Code::VmmDied)
            && cluster()
                .server(host_of(vm))
                .is_some_and(|server| self.is_lost(server))
    }

    fn must_wait(&self, vm: &Vm) -> bool {
        let needs_fencing = writes_unfenced(self.state, vm) || self.state.feature_level() < SELECTIVE_FENCING;
        self.state.grace_period().is_some()
            || self.backs_off(vm)
            || (needs_fencing && is_being_fenced(self.state, vm))
            || self.awaits_start_delay(vm)
    }

    fn awaits_start_delay(&self, vm: &Vm) -> bool {
        self.state.settings().start_delay_ms > 0 && has_reason(vm, Code::StartOrder)
    }

    /// Whether a lost VM of a higher priority must wait, and it or the VMs behind it may need the VM's room. VMs of the same
    /// priority count only while the start delay holds them, and if they are enough to fill every host that fits the VM.
    fn must_yield(&self, vm: &Vm) -> bool {
        let is_delayed = |other: &Vm| {
            is_being_fenced(self.state, other) || self.backs_off(other) || self.awaits_start_delay(other)
        };
        let is_ahead = |other: &&Vm| {
            let waits = matches!(other.state(), VmState::Pending | VmState::Unknown);
            let is_held_peer = rank(other) == rank(vm) && *other != vm && self.awaits_start_delay(other);
            is_held_peer || rank(other) > rank(vm) && other.desired_running && (waits || is_delayed(other))
        };
        let rivals: Vec<_> = self.state.vms().filter(is_ahead).chain([vm]).collect();
        let servers = healthy_hosts(self.state, self.quorum);
        let hosts_for = |vms: &[&Vm]| {
            servers
                .iter()
                .filter(|server| fit(self.state, vms, server, &[]))
                .count()
        };
        let yields_to = |other: &&Vm| {
            *other != vm && is_delayed(other) && (rank(other) > rank(vm) || hosts_for(&[vm]) < rivals.len())
        };
        rivals.iter().any(yields_to) && hosts_for(&rivals) == 0
    }

    /// Whether VMs of a higher priority need the VM's room, and wait for a person because too few of the witnesses
    /// that the administrator has chosen answer.
    fn yields_to_unreachable_host(&self, vm: &Vm) -> bool {
        let is_undecided = |other: &Vm| {
            let host = self.state.host(host_of(other));
            host.is_some_and(|host| host.unreachable.is_some() && !host.is_heard_by_witnesses())
                && !is_failover_promised(self.state, self.quorum, host_of(other))
        };
        let is_ahead = |other: &&Vm| {
            rank(other) > rank(vm) && is_highly_available(other) && occupies(other) && is_undecided(other)
        };
        let rivals: Vec<_> = self.state.vms().filter(is_ahead).chain([vm]).collect();
        let servers = healthy_hosts(self.state, self.quorum);
        rivals.len() > 1 && !servers.iter().any(|server| fit(self.state, &rivals, server, &[]))
    }

    fn is_met(&self, vm: &Vm, trouble: Trouble) -> bool {
        match trouble {
            Trouble::HungVmm if !is_highly_available(vm) && has_reason(vm, Code::VmmUnresponsive) => true,
            Trouble::LostPool if self.is_stranded_reader(vm) => true,
            // The guest decides how long its migration takes.
            Trouble::LostUplink if !vm.migration.is_empty() || has_reason(vm, Code::NetworkLost) => true,
            _ => self.trouble_of(vm) != Some(trouble) && self.vmm_of(vm).is_some_and(|vmm| vmm.runs),
        }
    }

    /// Without room for the whole group, the cluster starts the VMs that fit. They bind the others to their host, even if
    /// another host returns afterwards that could have taken all.
    fn follow_group(&self, vm: &Vm, duty: &mut Duty) {
        let is_lost = |member: &Vm| self.trouble_of(member) == Some(Trouble::DeadHost);
        let group: Vec<_> = duty.group.iter().filter_map(|name| self.state.vm(name)).collect();
        let could_take_all = |server: &&Server| {
            !duty.down_hosts.contains(&server.name) && fit(self.state, &group, server, &[])
        };
        if group.iter().all(|member| is_lost(member)) {
            let names = cluster().servers.iter().map(|server| server.name);
            duty.down_hosts = names.filter(|name| !self.state.host_is_up(name)).collect();
        } else if is_lost(vm) && !healthy_hosts(self.state, self.quorum).iter().any(could_take_all) {
            duty.group.retain(|name| self.state.vm(name).is_some_and(is_lost));
        }
    }

    /// Returns the duty unless it has ended.
    fn advance(&self, vm: &Vm, mut duty: Duty) -> Option<Duty> {
        let (rule, _) = duty.trouble.rule();
        if self.is_met(vm, duty.trouble) {
            if !duty.elapsed.is_zero() {
                timeline::met(rule);
            }
            return None;
        }
        self.follow_group(vm, &mut duty);
        if !self.applies(vm, &duty) {
            return None;
        }
        // A restart that becomes due lets the migration in progress end first, because that may still save the guest.
        let awaits_migration =
            duty.trouble == Trouble::LostPool && duty.elapsed >= PATIENCE && !vm.migration.is_empty();
        if !self.must_wait(vm) && !self.must_yield(vm) && !awaits_migration {
            duty.elapsed += SAMPLE_INTERVAL;
        }
        for member in duty.group.iter().filter_map(|name| self.state.vm(name)) {
            duty.elapsed = duty.elapsed.min(self.lost_for(member)?);
        }
        if duty.elapsed > duty.limit || kernel::now() > duty.began + WAIT_TIME_MAX.max(duty.limit) {
            if self.yields_to_unreachable_host(vm) || lacks_deleted_volume(vm) {
                return None;
            }
            let Duty {
                host, epoch, elapsed, ..
            } = duty;
            let (name, why) = (&spec_of(vm).name, vm.reason.clone().unwrap_or_default().message);
            let all = describe_wanted(self.state);
            let now = format!("it is {:?} on {} ({why}); {all}", vm.state(), host_of(vm));
            violation(
                rule,
                format!("{name}, which had epoch {epoch} on {host}, is not back after {elapsed:?}: {now}"),
            );
        }
        Some(duty)
    }
}
