//! Tests of whole clusters with real processes and real guests.
//!
//! One cluster a test, reused inside its loops. Every test ends with two checks: no VM ever ran twice or without run permission,
//! and the guest lost nothing.

mod backups;
mod bad_input;
mod balloon;
mod boot_disk;
mod cancel;
mod ceph;
mod ceph_fencing;
mod ceph_pools;
mod ceph_snapshots;
mod ceph_stalls;
mod cloud;
mod crashes;
mod drains;
mod dry_run;
mod evacuation;
mod exports;
mod failover;
mod follow;
mod full_pool;
mod half_broken;
mod harness;
mod host_bandwidth;
mod host_replacement;
mod hosted_ceph;
mod hotplug;
mod installed;
mod io_limits;
mod kills;
mod leaving;
mod lifecycle;
mod links;
mod load;
mod losses;
mod maintenance;
mod migration_port;
mod moving_disks;
mod networks;
mod operations;
mod package_upgrade;
mod packaged;
mod post_copy;
mod power_cuts;
mod procedure;
mod quickstart;
mod recovery;
mod released;
mod resize;
mod restarts;
mod runbooks;
mod sandbox;
mod scratch;
mod slow_syncs;
mod snapshots;
mod soak;
mod starved;
mod storage_cluster;
mod storage_kills;
mod storage_lifecycle;
mod switchover;
mod tcp_measurement;
mod tour;
mod upgrade;
mod validate;
mod vcpus;
mod vm_import;
mod volume_export;
mod volume_moves;
mod volumes;
mod witnesses;

use drover_capabilities::{Capability, require};
use drover_chaos_cluster::client::probe_spec;
use drover_chaos_cluster::cluster::{CONTROLLERS, HOSTS, host_name};
use drover_chaos_cluster::slowdown::slowdown;
use drover_chaos_cluster::{Cluster, Console, Settings, lab};
use drover_proto::v1::{Host, Image, Migration, MigrationPhase, Vm};

/// The VM of every test.
const VM: &str = "vm1";

/// A guest that writes steadily and leaves the processors to the others.
const STEADY: &str = "own=16M hot=4M rate=2000";

/// A guest that writes as fast as it can: in an emulated host over fewer pages, for all that it writes to must fit into a blackout there too.
fn flat_out() -> &'static str {
    match slowdown() {
        1 => "own=32M hot=16M rate=max",
        _ => "own=32M hot=4M rate=max",
    }
}

/// A cluster with the quick settings, or `None` where it cannot run.
fn cluster() -> Option<Cluster> {
    Cluster::or_skip(&Settings::default())
}

/// The same for a test that holds a switchover for as long as its checks take on a busy machine.
fn cluster_with_long_switchover() -> Option<Cluster> {
    let usual = Settings::default();
    Cluster::or_skip(&Settings {
        switchover_timeout_ms: usual.switchover_timeout_ms * 5,
        ..usual
    })
}

/// [`cluster`] for a test that needs more from the machine than a cluster does.
fn cluster_with(needed: &[Capability]) -> Option<Cluster> {
    (require(&[Capability::Kvm]) && require(needed)).then(cluster)?
}

/// Creates and starts the VM on host1 and waits for the guest's first reports.
fn boot(cluster: &Cluster, vcpus: u32, parameters: &str) -> Console {
    let spec = probe_spec(VM, "", 64, vcpus, parameters);
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    cluster.client.await_running(VM);
    let mut console = Console::new(VM);
    console.await_more(&cluster.client, 1);
    console
}

/// Starts the VM again after it failed, with a fresh console.
fn boot_again(cluster: &Cluster) -> Console {
    cluster.client.start_vm(VM).expect("a failed VM can be started");
    cluster.client.await_running(VM);
    let mut console = Console::new(VM);
    console.await_more(&cluster.client, 1);
    console
}

/// The host after `host`, in a ring.
fn next(host: usize) -> usize {
    (host + 1) % HOSTS
}

/// Starts a migration to the next host.
fn migrate_on(cluster: &Cluster, from: usize) -> Migration {
    cluster
        .client
        .migrate(VM, &host_name(next(from)))
        .expect("the migration is planned")
}

/// Fails unless the migration is done; its words otherwise.
fn assert_done(migration: &Migration) {
    assert_eq!(migration.phase(), MigrationPhase::Done, "{migration:?}");
}

/// Fails unless the migration was aborted for one of these reasons.
fn assert_aborted(migration: &Migration, reasons: &[&str]) {
    assert_eq!(migration.phase(), MigrationPhase::Aborted, "{migration:?}");
    let reason = migration.reason.clone().unwrap_or_default();
    assert!(
        reasons.contains(&reason.code.as_str()),
        "aborted for {reason:?}, want one of {reasons:?}"
    );
    assert!(
        !reason.message.is_empty(),
        "a reason without words: {migration:?}"
    );
}

/// Waits until all hosts report an image of this name that satisfies `is_wanted`.
fn await_image(cluster: &Cluster, name: &str, is_wanted: impl Fn(&Image) -> bool) {
    drover_chaos_cluster::await_some("all hosts to report the image", || {
        let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        let reports = |host: &&Host| {
            let images = host.spec.iter().flat_map(|spec| &spec.images);
            let mut images = images.filter(|image| image.name == name);
            images.any(&is_wanted)
        };
        match hosts.iter().filter(reports).count() {
            HOSTS => Ok(()),
            some => Err(format!("{some} of {HOSTS}")),
        }
    });
}

/// The code of a VM's or a migration's reason.
fn reason_of(vm: &Vm) -> String {
    vm.reason.clone().unwrap_or_default().code
}

/// Ends a test: the VM runs once and always did, and the guest lost nothing and still counts.
fn assert_sound_at_the_end(cluster: &Cluster, console: &mut Console) {
    cluster.await_runs_exactly_once(VM);
    console.await_more(&cluster.client, 2);
    cluster.at_most_one_runner.assert_clean();
}
