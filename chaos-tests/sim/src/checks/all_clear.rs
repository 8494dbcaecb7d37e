//! The rule `problems-have-a-cause`: once the faults have healed, only problems remain whose cause still exists.
//!
//! Users leave such causes behind: VMs that fit nowhere or cannot boot, few witnesses, a held feature level. So do old agents
//! and clocks that stay wrong. Every other kind must end, which includes each new kind until it gets a cause here.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use drover_proto::feature_hold;
use drover_proto::v1::{CephPhase, DrainPhase, Host, Problem, Vm, VmState, WitnessMode};
use drover_state::levels::{WITNESS_CHOICE, WITNESSES};
use drover_state::limits::{CRASH_LOOP_RESTARTS, HEALTHY_MS, LEASE_WITHOUT_WITNESSES_MS_MIN};
use drover_state::{State, drain_phase, host_of, occupies};
use tokio::time::sleep;

use super::room::{describe_wanted, fit, guest_memory_mib, is_open, local_pools_of, spec_of};
use crate::ceph::ceph;
use crate::cluster::cluster;
use crate::kernel::{self, lock};
use crate::server::Server;
use crate::shape::{has_backups, has_ceph};
use crate::timeline::{note, violation};
use crate::vmm::{self, Observed};

const RULE: &str = "problems-have-a-cause";
/// Longer than the slowest end of a problem: a BMC that has failed its check gets the next one after five minutes.
const END_TIMEOUT: Duration = Duration::from_secs(400);
/// How long the leader waits before it tries a rejected login again, so that the BMC does not lock the account.
const LOGIN_RECHECK_DELAY: Duration = Duration::from_secs(20 * 60);
/// The leader renews its list as often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Half of the skew that is a problem, because the leader only estimates it, ms.
const SKEW_MS_MIN: u64 = 1_000;

/// Waits until each problem of the cluster, which must be at rest, has a cause.
pub async fn await_all_clear() {
    let (began, mut limit) = (kernel::now(), END_TIMEOUT);
    while let Err(what) = check() {
        if kernel::now() < began + POLL_INTERVAL / 2 {
            note!("waiting, because {what}");
        }
        let has_refused_login = |state: &State| {
            Some(
                state
                    .hosts()
                    .filter_map(|host| host.bmc.as_ref())
                    .any(|bmc| bmc.login_rejected),
            )
        };
        if cluster().look(has_refused_login) == Some(true) {
            limit = END_TIMEOUT + LOGIN_RECHECK_DELAY;
        }
        if kernel::now() >= began + limit {
            violation(RULE, format!("{limit:?} after the cluster has settled, {what}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn check() -> Result<(), String> {
    let parts = cluster()
        .leader()
        .and_then(|(leader, _)| Some((leader.process()?, leader.consensus()?, leader.problems()?)));
    let (process, consensus, list) = parts.ok_or("no leader has a list of problems")?;
    consensus.read(|state| {
        let facts = Facts {
            state,
            now_ms: process.enter(|| consensus.now_ms(state)),
            vmms: vmm::observe(),
        };
        let describe = |problem: &Problem| {
            format!("{} {} ({}: {})", problem.kind, problem.subject, problem.title, problem.detail)
        };
        let baseless = list.problems.iter().filter(|problem| !facts.explain(problem));
        let baseless: Vec<_> = baseless.map(describe).collect();
        if baseless.is_empty() {
            return Ok(());
        }
        Err(format!(
            "these problems have no cause: {baseless:?}. Feature level {}, restored: {}, witnesses {:?} of {:?}; {}",
            state.feature_level(),
            state.lineage().restores > 0,
            Vec::from_iter(state.witnesses().iter().map(|witness| &witness.name)),
            state.witness_choice(),
            describe_wanted(state)
        ))
    })
}

/// What is really so. The state says only what users have asked for, and what has happened before.
struct Facts<'a> {
    state: &'a State,
    /// The cluster's time.
    now_ms: u64,
    vmms: Vec<Observed>,
}

fn has_keeper(server: &Server) -> bool {
    let keeper = lock(&server.host).keeper();
    keeper.is_some_and(|keeper| keeper.process().is_some())
}

impl Facts<'_> {
    fn explain(&self, problem: &Problem) -> bool {
        let state = self.state;
        let name = problem.subject.split_once('/').map_or("", |(_, name)| name);
        let (vm, host) = (state.vm(name), state.host(name));
        match problem.kind.as_str() {
            "vm_waits" => vm.is_some_and(|vm| vm.desired_running && !self.runs(vm)),
            "vm_failed" => vm.is_some_and(|vm| self.has_failed(vm)),
            "no_failover_host" => state.vms().any(|vm| self.may_lack_failover_host(vm)),
            "no_spare_capacity" => self.may_restart_a_vm_elsewhere() && !self.has_ample_capacity(),

            "failover_at_risk" => self.has_hosts_as_witnesses() || self.controllers_share_a_label(),
            "failover_impossible" | "witness_missing" | "witness_removed" | "witnesses_unreached" => {
                self.lacks_named_witness()
            }
            "keeper_missing" => self.lacks_keeper(),
            "no_witnesses" => self.may_lack_witnesses(),
            "lease_too_short" => {
                state.settings().lease_ms < LEASE_WITHOUT_WITNESSES_MS_MIN
                    && (state.witness_mode() == WitnessMode::None || self.may_lack_witnesses())
            }
            "witnesses_inherited" => state.feature_level() < WITNESS_CHOICE,
            "clock_skew" => self.has_wrong_clock(name),
            "bmc_unusable" => {
                (cluster().server(name)).is_some_and(|server| *lock(&server.bmc_has_lost_track))
            }

            // These wait for an administrator.
            "feature_level_held" => state.user(feature_hold::USER).is_some(),
            "restore_unconfirmed" => state.awaits_confirmation(),
            "host_quarantined" => host.is_some_and(|host| host.quarantined_ms != 0),
            "drain_failed" => host.is_some_and(|host| drain_phase(host) == DrainPhase::Failed),
            // These wait for a further backup or a policy, which the rules for backups judge.
            "backup_failed"
            | "backup_overdue"
            | "backup_unscheduled"
            | "backup_degraded"
            | "backup_damaged"
            | "backup_maintenance_failed"
            | "cluster_backup_old" => has_backups(),

            "ceph_permit_held" => state.ceph().permit.is_some(),
            kind if kind.starts_with("ceph_") => has_ceph() && self.is_ceph_unhealthy(kind == "ceph_warning"),
            _ => false,
        }
    }

    fn runs(&self, vm: &Vm) -> bool {
        self.vmms.iter().any(|vmm| vmm.runs && vmm.vm == spec_of(vm).name)
    }

    /// A VM that has failed repeatedly stays a problem until a run has lasted.
    fn has_failed(&self, vm: &Vm) -> bool {
        let is_young = self.now_ms.saturating_sub(vm.started_ms) < HEALTHY_MS;
        (vm.state() == VmState::Failed && !self.runs(vm))
            || (vm.desired_running && vm.restarts >= CRASH_LOOP_RESTARTS && is_young)
    }

    /// The hosts that have not been removed.
    fn members(&self) -> impl Iterator<Item = (&Server, &Host)> {
        let servers = cluster().servers.iter();
        servers.filter_map(|server| Some((&**server, self.state.host(server.name)?)))
    }

    /// Whether the VM should be restarted after a failure, and is bound to its host or would fit on no other one that is empty.
    fn may_lack_failover_host(&self, vm: &Vm) -> bool {
        let all: Vec<_> = self.state.vms().map(|vm| spec_of(vm).name.clone()).collect();
        let takes_it = |(server, host): (&Server, &Host)| {
            server.name != host_of(vm) && is_open(host) && fit(self.state, &[vm], server, &all)
        };
        let is_bound = vm.left_alone || !local_pools_of(self.state, vm).is_empty();
        vm.desired_running
            && spec_of(vm).restart().restarts()
            && (is_bound || !occupies(vm) || !spec_of(vm).host.is_empty() || !self.members().any(takes_it))
    }

    /// A VM with the restart policy `never` leaves a lost host by itself only through a BMC.
    fn may_restart_a_vm_elsewhere(&self) -> bool {
        let has_bmc = self.state.hosts().any(|host| host.bmc.is_some());
        (self.state.vms()).any(|vm| occupies(vm) && (has_bmc || spec_of(vm).restart().restarts()))
    }

    /// Whether a host remains after the failures to tolerate, and each host could take all VMs.
    fn has_ample_capacity(&self) -> bool {
        let state = self.state;
        let runs = state.vms().filter(|vm| occupies(vm));
        let needed_mib: u64 = runs.map(|vm| spec_of(vm).memory_mib).sum();
        state.host_count() > state.policy().failures_to_tolerate.max(1) as usize
            && (self.members())
                .all(|(server, host)| is_open(host) && guest_memory_mib(state, server) >= needed_mib)
    }

    fn has_hosts_as_witnesses(&self) -> bool {
        !matches!(
            self.state.witness_mode(),
            WitnessMode::Controllers | WitnessMode::None
        )
    }

    /// Two of the three controllers may then be in one failure domain.
    fn controllers_share_a_label(&self) -> bool {
        let (machines, mut seen) = (cluster().controller_machines(), BTreeSet::new());
        let hosts = self
            .members()
            .filter(|(server, _)| machines.contains(&server.machine));
        hosts
            .flat_map(|(_, host)| &host.labels)
            .any(|label| !seen.insert(label))
    }

    fn lacks_keeper(&self) -> bool {
        self.members().any(|(server, _)| !has_keeper(server))
    }

    fn lacks_named_witness(&self) -> bool {
        let works = |name: &String| {
            self.members()
                .any(|(server, _)| server.name == name && has_keeper(server))
        };
        !self.state.witness_choice().hosts.iter().all(works)
    }

    fn may_lack_witnesses(&self) -> bool {
        self.state.feature_level() < WITNESSES || self.lacks_keeper() || self.lacks_named_witness()
    }

    fn has_wrong_clock(&self, controller: &str) -> bool {
        let controllers = cluster().controllers();
        let process = (controllers.iter().find(|one| one.name == controller)).and_then(|one| one.process());
        process.is_some_and(|process| {
            let wall = process
                .enter(SystemTime::now)
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default();
            wall.abs_diff(Duration::from_millis(self.now_ms)) > Duration::from_millis(SKEW_MS_MIN)
        })
    }

    /// Whether Ceph lacks a daemon or a copy, or differs from the cluster's records. `counts_flags` adds flags that stay set or
    /// cannot be set.
    fn is_ceph_unhealthy(&self, counts_flags: bool) -> bool {
        let model = ceph();
        let mut recorded = self.state.ceph().clusters.iter().flat_map(|one| &one.daemons);
        let has_flag_trouble = !model.allows_flags || model.osds().any(|osd| osd.flag.is_some());
        !model.is_healthy()
            || (counts_flags && has_flag_trouble)
            || recorded.any(|daemon| {
                let mut real = model.osds().chain(model.monitors());
                daemon.phase() != CephPhase::Ready
                    || self.state.host(&daemon.host).is_none()
                    || !real.any(|real| real.id == daemon.id)
            })
    }
}
