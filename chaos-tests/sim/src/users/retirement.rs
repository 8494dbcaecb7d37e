//! The administrator removes a host, by docs/guides/removing-a-host.md: a live one with a drain, or a dead one with its data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::ceph::COPIES;
use drover_proto::v1::{self, CephPhase, DrainPhase, OnStuck};
use drover_proto::{ApiError, Code};
use drover_state::levels::FEATURE_LEVEL;
use drover_state::{State, drain_phase, host_of, occupies};
use prost::Message;
use tokio::time::sleep;

use super::ceph::remove_disk;
use super::client::{self, Request};
use super::{ATTEMPTS, list_operations, new_request_id};
use crate::backups::store::Trouble;
use crate::ceph::ceph;
use crate::checks::{self, RETIREMENT, Retirement};
use crate::cluster::{cluster, until};
use crate::kernel::{self, random};
use crate::pools;
use crate::server::Server;
use crate::shape::{has_backups, has_ceph};
use crate::timeline::{self, note, violation};

/// With fewer hosts, a shared pool would become local.
const HOSTS_MIN: usize = 3;
/// Drains after which no remedy has helped.
const DRAINS_MAX: u32 = 4;
const DRAIN_MS: u64 = 120_000;
/// Longer than a lease, a grace period and the time limits of a BMC together.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(240);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// In some runs, retires a host of the cluster, which must be at rest.
pub async fn retire_host() {
    if !random::chance(if pools::has_local() || has_backups() {
        60
    } else {
        10
    }) {
        return;
    }
    let is_dead = random::chance(40);
    let Some(server) = cluster().look(|state| choose(state, is_dead)) else {
        return;
    };
    let host = server.name;
    // Its BMC cannot switch it on again.
    let off = is_dead.then(|| server.unplug());
    let Some(mut retirement) = cluster().look(|state| Some(Retirement::begin(state, host))) else {
        return;
    };
    if is_dead {
        timeline::fault("scrapped host", &format!("{host} is switched off for good"));
    } else {
        let _hang = begin_hung_backups().await;
        drain(host).await;
    }
    remove(host, is_dead, &mut retirement).await;
    checks::await_rest(list_operations).await;
    retirement.check(is_dead).await;
    if has_ceph() {
        checks::await_open_gate().await;
    }
    std::mem::forget(off);
}

/// None while a restore waits, or in a restored cluster, whose volumes may lack their data.
fn choose(state: &State, is_dead: bool) -> Option<&'static Arc<Server>> {
    let is_plain = state.feature_level() == FEATURE_LEVEL
        && state.lineage().restores == 0
        && state.host_count() >= HOSTS_MIN
        && state.vms().all(|vm| vm.restore.is_none());
    let can_leave = |server: &&Arc<Server>| match is_dead {
        true => !cluster().controller_machines().contains(&server.machine),
        false => checks::has_room_elsewhere(state, server.name),
    };
    let members = cluster()
        .servers
        .iter()
        .filter(|server| is_plain && state.host(server.name).is_some())
        .filter(|server| !has_ceph() || can_leave_ceph(state, server.name, is_dead));
    let volumes = state.volumes_with_users();
    let with_weight = |server: &'static Arc<Server>| {
        let own = volumes
            .iter()
            .filter(|volume| pools::owner(&volume.pool) == Some(server.name));
        (1 + 4 * own.count() as u64, server)
    };
    let candidates: Vec<_> = members.filter(can_leave).map(with_weight).collect();
    random::weighted(&candidates).copied()
}

/// Ceph must work without the host. The live disks of a managed Ceph also need other hosts for all copies.
fn can_leave_ceph(state: &State, host: &str, is_dead: bool) -> bool {
    let has_other_disks = |managed: &v1::CephCluster| {
        let others = managed
            .osds()
            .filter(|osd| osd.host != host && osd.phase() == CephPhase::Ready);
        let hosts: BTreeSet<_> = others
            .filter(|osd| state.host(&osd.host).is_some())
            .map(|osd| &osd.host)
            .collect();
        hosts.len() >= COPIES
    };
    ceph().can_spare(host) && (is_dead || state.ceph().managed().is_none_or(has_other_disks))
}

/// A refusal shows when the host cannot be removed.
async fn remove_disks(host: &str) {
    let disks = cluster().look(|state| {
        let own = state
            .ceph()
            .managed()?
            .osds()
            .filter(|osd| osd.host == host && !osd.is_leaving());
        Some(own.map(|osd| osd.id.clone()).collect::<Vec<_>>())
    });
    for uuid in disks.unwrap_or_default() {
        remove_disk(host, &uuid, false).await;
    }
}

async fn ask<M: Message>(method: &str, make: impl FnOnce(String) -> M) -> Result<(), ApiError> {
    let request = Request::new(make(new_request_id()));
    client::call(method, &request, ATTEMPTS).await.map(drop)
}

/// A refused remedy shows when the next step fails.
async fn try_remedy<M: Message>(method: &str, make: impl FnOnce(String) -> M) {
    if let Err(fault) = ask(method, make).await {
        note!("admin: {method} is refused: {fault}");
    }
}

fn vms(fits: impl Fn(&v1::Vm, &v1::VmSpec) -> bool) -> Vec<String> {
    let name = |vm: &v1::Vm| Some(vm.spec.as_ref().filter(|spec| fits(vm, spec))?.name.clone());
    let names = cluster().look(|state| Some(state.vms().filter_map(name).collect::<Vec<_>>()));
    names.unwrap_or_default()
}

async fn unpin(host: &str) {
    for vm in vms(|_, spec| spec.host == host) {
        try_remedy("UpdateVm", |request_id| v1::UpdateVmRequest {
            request_id,
            vm,
            host: Some(String::new()),
            ..Default::default()
        })
        .await;
    }
}

async fn end_protections() {
    for vm in vms(|_, spec| spec.protected) {
        try_remedy("UpdateVm", |request_id| v1::UpdateVmRequest {
            request_id,
            vm,
            protected: Some(false),
            ..Default::default()
        })
        .await;
    }
    let volumes = cluster().look(|state| Some(state.volumes_with_users()));
    for volume in volumes.into_iter().flatten().filter(|volume| volume.protected) {
        try_remedy("SetVolumeProtection", |request_id| {
            v1::SetVolumeProtectionRequest {
                request_id,
                name: volume.name,
                protected: false,
            }
        })
        .await;
    }
}

/// Lifts the rules and limits that keep VMs on the host, and deletes the failed imports that `obstacle` names.
async fn relax(host: &str, obstacle: &str) {
    let generous = v1::MigrationPolicy {
        max_downtime_ms: Some(1_000),
        max_throttle_percent: Some(99),
        allow_postcopy: Some(true),
        bandwidth_mib_s: Some(0),
    };
    for vm in vms(|vm, _| occupies(vm) && host_of(vm) == host) {
        try_remedy("UpdateVm", |request_id| v1::UpdateVmRequest {
            request_id,
            vm,
            clear_rules: true,
            migration_policy: Some(v1::MigrationPolicyChange {
                set: Some(generous),
                ..Default::default()
            }),
            ..Default::default()
        })
        .await;
    }
    try_remedy("SetPolicy", |request_id| v1::SetPolicyRequest {
        request_id,
        policy: Some(v1::Policy::default()),
        change: None,
    })
    .await;
    let volumes = cluster().look(|state| Some(state.volumes_with_users()));
    for volume in volumes.unwrap_or_default() {
        if volume.reason.is_some() && obstacle.contains(&format!("`ctl volume delete {}`", volume.name)) {
            try_remedy("DeleteVolume", |request_id| v1::DeleteVolumeRequest {
                request_id,
                name: volume.name,
                remove_content: true,
                purge: false,
            })
            .await;
        }
    }
}

/// Backups must not block a drain, even if they never end.
async fn begin_hung_backups() -> Option<Trouble> {
    let store = cluster().look(|state| Some(state.backup_stores().next()?.name.clone()))?;
    let hang = Trouble::hang();
    timeline::fault(
        "hung backups in a drain",
        "the backup stores hang during the drain",
    );
    for vm in vms(|_, _| true) {
        let request = |request_id| v1::CreateVmBackupRequest {
            request_id,
            vm,
            store: store.clone(),
            ..Default::default()
        };
        try_remedy("CreateVmBackup", request).await;
    }
    Some(hang)
}

async fn drain(host: &str) {
    note!("admin: drains {host} with its data");
    unpin(host).await;
    let mut obstacles = Vec::new();
    for _ in 0..DRAINS_MAX {
        let Err(obstacle) = drain_once(host).await else {
            return;
        };
        relax(host, &obstacle).await;
        obstacles.push(obstacle);
        sleep(RETRY_INTERVAL).await;
    }
    violation(RETIREMENT, format!("{host} cannot be drained: {obstacles:?}"));
}

async fn drain_once(host: &str) -> Result<(), String> {
    let request = |request_id| v1::DrainHostRequest {
        request_id,
        name: host.to_owned(),
        within_ms: DRAIN_MS,
        on_stuck: OnStuck::Fail.into(),
        with_data: true,
        ..Default::default()
    };
    ask("DrainHost", request).await.map_err(|fault| fault.message)?;
    let phase = || cluster().look(|state| state.host(host).map(drain_phase));
    until(Duration::from_millis(DRAIN_MS * 2), || {
        phase() != Some(DrainPhase::Moving)
    })
    .await;
    if phase() == Some(DrainPhase::Empty) {
        return Ok(());
    }
    let why = cluster().look(|state| state.host(host)?.drain.as_ref()?.reason.clone());
    Err(format!("{:?}: {}", phase(), why.unwrap_or_default().message))
}

/// Gives up data only on a dead host, and only after a refusal has offered that.
async fn remove(host: &str, is_dead: bool, retirement: &mut Retirement) {
    let (end, mut abandon_data) = (kernel::now() + REMOVAL_TIMEOUT, false);
    unpin(host).await;
    loop {
        if abandon_data {
            cluster().look(|state| {
                retirement.abandon_data(state);
                Some(())
            });
        }
        let request = move |request_id| v1::RemoveHostRequest {
            request_id,
            name: host.to_owned(),
            abandon_data,
            ..Default::default()
        };
        let Err(fault) = ask("RemoveHost", request).await else {
            return;
        };
        if kernel::now() >= end {
            violation(RETIREMENT, format!("{host} cannot be removed: {fault}"));
        }
        if fault.code == Code::Protected {
            end_protections().await;
        } else if is_dead {
            abandon_data |= fault.message.contains("--abandon-data");
            let name = host.to_owned();
            try_remedy("ConfirmHostOff", |request_id| v1::ConfirmHostOffRequest {
                request_id,
                name,
            })
            .await;
        } else if fault.code == Code::CephUnsafe {
            remove_disks(host).await;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
