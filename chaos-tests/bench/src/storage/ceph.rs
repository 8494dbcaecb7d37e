//! Disks on a Ceph with one OSD that keeps its data in memory: requests of 4 KiB, and the failover from a dead host.
//!
//! Both sides use librbd without its cache, on a new image with the same features.

use std::time::Instant;

use anyhow::{Result, ensure};
use drover_chaos_cluster::ceph::{Ceph, RBD_POOL, USER};
use drover_chaos_cluster::client::{probe_spec, request_id};
use drover_chaos_cluster::cluster::{CONTROLLERS, HOSTS, host_name};
use drover_chaos_cluster::{Cluster, Console, await_some};
use drover_proto::v1::{AddPoolRequest, RestartPolicy, VmSpec, VmState};

use super::{JOURNAL, VM, await_pool, create_disk, guest};
use crate::beside::rows::{Figure, Values};
use crate::guest::Guest;
use crate::many::to_error;
use crate::qemu::{self, Launcher};
use crate::result::millis;
use crate::{disk_load, ours};

pub const REQUEST_FIGURES: [Figure; 1] = [Figure::new("iops", "requests/s", 0)];

pub const FAILOVER_FIGURES: [Figure; 2] = [
    Figure::new("runs_ms", "runs again after ms", 0),
    Figure::new("writes_ms", "reports new writes after ms", 0),
];

pub const POOL: &str = "ceph";

/// The guest writes all of the disk before its requests are counted.
const DISK_MIB: u64 = 16;

/// Starts Ceph, and adds its pool to the cluster.
pub fn start(cluster: &mut Cluster) -> Result<Ceph> {
    let ceph = Ceph::start(cluster);
    cluster.use_libraries(ceph.library_path());
    let request = AddPoolRequest {
        request_id: request_id(),
        name: POOL.to_owned(),
        conf: ceph.conf().display().to_string(),
        rbd_pool: RBD_POOL.to_owned(),
        keyring: ceph.keyring().display().to_string(),
        user: USER.to_owned(),
        ..AddPoolRequest::default()
    };
    let added = (cluster.client).call(&request, async |mut client, request| {
        client.add_pool(request).await
    });
    added.map_err(to_error)?;
    await_pool(cluster, HOSTS, POOL);
    Ok(ceph)
}

/// Measures the requests of the guest with these parameters on Drover.
pub fn requests_on_drover(cluster: &Cluster, parameters: &'static str) -> Result<Values> {
    let disk = create_disk(cluster, POOL, DISK_MIB << 20)?;
    requests(ours::Vm::boot_with(
        cluster,
        guest(parameters),
        VM,
        0,
        vec![disk],
    )?)
}

/// Measures them on QEMU.
pub fn requests_on_qemu(launcher: Launcher<'_>, ceph: &Ceph, parameters: &'static str) -> Result<Values> {
    // A new name, because a killed QEMU keeps the lock of its image.
    let image = format!("{RBD_POOL}/{}", request_id());
    ceph.run(&format!("rbd create --size {DISK_MIB} {image}"));
    let (conf, keyring) = (ceph.conf(), ceph.keyring());
    let (conf, keyring) = (conf.display(), keyring.display());
    let drive = format!("cache=none,file=rbd:{image}:id={USER}:conf={conf}:keyring={keyring}");
    requests(qemu::Vm::boot_with(launcher, guest(parameters), 0, Some(drive))?)
}

fn requests(mut vm: impl Guest) -> Result<Values> {
    let (log, console) = vm.console();
    Ok(Values::from([("iops", disk_load::requests_per_s(log, console)?)]))
}

/// Kills the host of a highly available VM, and waits until the guest reports a flushed write on another host. The guest reports
/// once a second, so it wrote up to a second earlier.
pub fn fail_over(cluster: &mut Cluster) -> Result<Values> {
    let spec = VmSpec {
        disks: vec![create_disk(cluster, POOL, DISK_MIB << 20)?],
        restart: RestartPolicy::OnFailure.into(),
        ..probe_spec(VM, "", guest(JOURNAL).memory_mib, 1, JOURNAL)
    };
    cluster.client.create_vm(&spec, true).map_err(to_error)?;
    let (dead, epoch) = cluster.await_runs_exactly_once(VM);
    let mut console = Console::new(VM);
    console.await_more(&cluster.client, 2);
    let durable = console.acknowledged();
    ensure!(durable > 0, "the guest does not write");

    let died = Instant::now();
    // Unplugged first, so that Ceph does not see the connections close.
    cluster.network.unplug(CONTROLLERS + dead);
    cluster.kill_host(dead);
    cluster.client.await_vm(VM, "a new run", |vm| {
        vm.state() == VmState::Running && vm.placement.as_ref().is_some_and(|now| now.epoch > epoch)
    });
    let (runs, mut console) = (died.elapsed(), Console::new(VM));
    await_some("the guest to write again", || {
        console.pull(&cluster.client)?;
        let writes =
            !console.reports.is_empty() && console.acknowledged() > console.journal_found(durable).sequence;
        writes.then_some(()).ok_or(format!("{:?}", console.lines.last()))
    });
    let writes = died.elapsed();

    cluster.network.plug(CONTROLLERS + dead);
    cluster.start_agent(dead);
    cluster.await_ready();
    // A host that is lost often would be quarantined.
    cluster.client.release_host(&host_name(dead)).map_err(to_error)?;
    Ok(Values::from([
        ("runs_ms", millis(runs)),
        ("writes_ms", millis(writes)),
    ]))
}
