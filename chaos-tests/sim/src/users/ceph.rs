//! The administrator of a cluster with Ceph on its hosts. Only runs with Ceph use this.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_proto::ceph::MONITORS;
use drover_proto::v1::{self, CephDaemon, CephDaemonKind, CephPhase, DrainPhase, OnStuck};
use drover_state::{State, drain_phase};
use tokio::time::sleep;

use super::choices::{Choices, host_name};
use super::client::Request;
use super::commands::{Command, command};
use super::steps::{self, ask};
use crate::ceph::{self as model, FSID, MAINTENANCE_KEY, ceph};
use crate::cluster::{cluster, until};
use crate::kernel::random::{self, between, chance, one_of};
use crate::server::Server;
use crate::shape::has_managed_ceph;
use crate::timeline::{note, violation};
use crate::{kernel, pools};

/// The changing methods that no other run calls.
pub const METHODS: [&str; 2] = ["JoinCeph", "RemoveCephDisk"];

/// Further hosts run no daemon.
const STORAGE_HOSTS_MAX: usize = 4;
const DAEMON_MEMORY_MIB: u64 = 1_024;
/// How long a healthy cluster may take to offer the pool and to find the daemons.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than any drain, including its wait for guests to shut down.
const MAINTENANCE_TIMEOUT: Duration = Duration::from_secs(400);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Other users' drains are mostly too short for a quiet period.
#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    command!("DrainHost", 4, |_| DrainHostRequest { name: host_name(), within_ms: between(18_000, 45_000), on_stuck: one_of([1, 2, 3]), ignore_ceph: chance(10) }),
    command!("RestoreHost", 5, |of| RestoreHostRequest { name: of.host(has_ended_drain)? }),
    command!("RemoveCephDisk", 2, |of| let disk = some_disk(of, false)?;
        RemoveCephDiskRequest { host: disk.host, disk: disk.id, lost: chance(40) }),
    command!("RemoveCephDisk", 2, |of| let disk = some_disk(of, true)?;
        RemoveCephDiskRequest { host: disk.host, disk: disk.id, cancel: true }),
];

fn has_ended_drain(host: &v1::Host) -> bool {
    matches!(
        drain_phase(host),
        DrainPhase::Empty | DrainPhase::Failed | DrainPhase::Aborted
    )
}

fn some_disk(of: &Choices<'_>, is_leaving: bool) -> Option<CephDaemon> {
    let disks = of.0.ceph().managed()?.osds();
    let mut fitting: Vec<_> = disks.filter(|disk| disk.is_leaving() == is_leaving).collect();
    random::take(&mut fitting).cloned()
}

fn require(has_succeeded: bool, what: &str) {
    if !has_succeeded {
        violation("operation-ends", format!("the set-up of Ceph fails at {what}"));
    }
}

/// Gives a new cluster Ceph, its pool, and one VM with a volume there.
pub async fn set_up() {
    model::run();
    let is_managed = has_managed_ceph();
    note!("admin: sets up Ceph; Drover manages it: {is_managed}");
    for (at, server) in cluster().servers.iter().take(STORAGE_HOSTS_MAX).enumerate() {
        if at < MONITORS {
            require(add_monitor(server).await, "a monitor");
        }
        for _ in 0..one_of([1, 1, 2]) {
            require(add_disk(server).await, "a disk");
        }
    }
    ceph().allows_flags = !is_managed && chance(75);
    let mut disks: Vec<_> = ceph().osds().map(|osd| osd.id.clone()).collect();
    if let Some(uuid) = random::take(&mut disks).filter(|_| chance(35)) {
        ceph().flag_by_hand(&uuid);
    }
    require(add_pool().await, "the pool");
    let is_ready = |state: &State| {
        let mut specs = state.hosts().flat_map(|host| &host.spec);
        Some(specs.all(|spec| {
            spec.pools.iter().any(|pool| pool == pools::CEPH)
                && state.is_gated_by_ceph(&spec.name) == ceph().runs_on(&spec.name)
        }))
    };
    let is_found = until(SET_UP_TIMEOUT, || cluster().look(is_ready) == Some(true)).await;
    require(is_found, "the hosts' pools and daemons");
    require(
        steps::create_vm_in_pool("vm1", "", "d1", pools::CEPH).await,
        "the first VM",
    );
}

/// Records a step as `ctl ceph join` does. Nobody tells Drover about the daemons of another Ceph.
async fn join(host: &str, step: v1::JoinCephRequest) -> bool {
    let request = |request_id| v1::JoinCephRequest {
        request_id,
        host: host.to_owned(),
        fsid: FSID.to_owned(),
        ..step
    };
    !has_managed_ceph() || ask("JoinCeph", request).await
}

/// Records the daemon before and after `start`, which returns an OSD's number.
async fn add_daemon(
    server: &Server,
    kind: CephDaemonKind,
    id: &str,
    start: impl FnOnce() -> Option<u32>,
) -> bool {
    let step = |phase: CephPhase, osd: Option<u32>| v1::JoinCephRequest {
        daemons: vec![CephDaemon {
            kind: kind.into(),
            id: id.to_owned(),
            phase: phase.into(),
            address: server.machine.ip().to_string(),
            memory_mib: DAEMON_MEMORY_MIB,
            osd,
            ..Default::default()
        }],
        ..Default::default()
    };
    join(server.name, step(CephPhase::Joining, None)).await
        && join(server.name, step(CephPhase::Ready, start())).await
}

async fn add_monitor(server: &Server) -> bool {
    let key = |letter: &str| letter.repeat(38) + "==";
    let founding = v1::JoinCephRequest {
        identity: Some(v1::CephIdentity {
            fsid: FSID.to_owned(),
            network: String::new(),
            monitor_key: key("M"),
            admin_key: key("A"),
            client_key: key("C"),
            maintenance_key: MAINTENANCE_KEY.to_owned(),
        }),
        ..Default::default()
    };
    let start = || {
        ceph().add_monitor(server.name, server.machine);
        None
    };
    join(server.name, founding).await && add_daemon(server, CephDaemonKind::Monitor, server.name, start).await
}

/// Adds an OSD to a host. After a failure, the join stays unfinished.
pub async fn add_disk(server: &Server) -> bool {
    static DISKS: AtomicU64 = AtomicU64::new(1);
    let uuid = format!(
        "00000000-0000-4000-8000-{:012x}",
        DISKS.fetch_add(1, Ordering::Relaxed)
    );
    let start = || Some(ceph().add_osd(&uuid, server.name, server.machine));
    add_daemon(server, CephDaemonKind::Osd, &uuid, start).await
}

async fn add_pool() -> bool {
    if has_managed_ceph() {
        let step = v1::JoinCephRequest {
            pool_created: true,
            ..Default::default()
        };
        return join(cluster().servers[0].name, step).await;
    }
    let request = |request_id| v1::AddPoolRequest {
        request_id,
        name: pools::CEPH.to_owned(),
        conf: "/etc/ceph/ceph.conf".to_owned(),
        rbd_pool: "volumes".to_owned(),
        keyring: "/etc/ceph/keyring".to_owned(),
        ..Default::default()
    };
    ask("AddPool", request).await
}

/// In some runs, adds a disk beside a monitor before `end`.
pub(super) async fn grow(end: Duration) {
    sleep(random::part_of(end.saturating_sub(kernel::now()))).await;
    let server = cluster().any_server();
    let has_monitor = ceph().monitors().any(|monitor| monitor.host == server.name);
    if has_monitor && server.is_on() && chance(50) {
        add_disk(server).await;
    }
}

/// Begins the removal of an OSD.
pub async fn remove_disk(host: &str, uuid: &str, lost: bool) -> bool {
    let request = |request_id| v1::RemoveCephDiskRequest {
        request_id,
        host: host.to_owned(),
        disk: uuid.to_owned(),
        lost,
        ..Default::default()
    };
    ask("RemoveCephDisk", request).await
}

/// Begins a drain with enough time to wait for another host's.
pub async fn drain(host: &str) -> bool {
    let request = |request_id| v1::DrainHostRequest {
        request_id,
        name: host.to_owned(),
        within_ms: 150_000,
        on_stuck: OnStuck::Fail.into(),
        ..Default::default()
    };
    ask("DrainHost", request).await
}

/// Ends the maintenance of a host.
pub async fn restore(host: &str) -> bool {
    let request = |request_id| v1::RestoreHostRequest {
        request_id,
        name: host.to_owned(),
        ..Default::default()
    };
    ask("RestoreHost", request).await
}

/// Restores each host when its drain has ended, until none has a drain. Call it after the repair.
pub async fn end_maintenance() {
    let end = kernel::now() + MAINTENANCE_TIMEOUT;
    let drains = |state: &State| {
        let drained = state.hosts().filter(|host| host.drain.is_some());
        let named =
            drained.filter_map(|host| Some((host.spec.as_ref()?.name.clone(), has_ended_drain(host))));
        Some(named.collect::<Vec<_>>())
    };
    loop {
        cluster().switch_on_forgotten_hosts();
        let left = cluster().look(drains);
        if left.as_ref().is_some_and(Vec::is_empty) {
            return;
        }
        if kernel::now() >= end {
            violation(
                "operation-ends",
                format!("these hosts cannot be restored: {left:?}"),
            );
        }
        for (host, has_ended) in left.unwrap_or_default() {
            if has_ended {
                restore(&host).await;
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}
