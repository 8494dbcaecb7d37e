//! A cluster of the previous release becomes one of this version, part by part, while guests write and move.
//!
//! docs/internals/test-suites.md says where the released programs come from.

mod dry_runs;
mod inherited_witnesses;
mod newer_fields;
mod rollback;
mod stored_data;
mod too_old;
mod witnesses;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use drover_chaos_cluster::machine::{assert_built, can_run_guests, target_dir};
use drover_chaos_cluster::process::find;
use drover_chaos_cluster::{Client, Machines, Setup, await_some};
use drover_proto::Code;
use drover_proto::v1::{DrainPhase, OnStuck, RestartPolicy, SetVolumeProtectionRequest, VmSpec, VmmBuild};
use drover_state::levels::FEATURE_LEVEL;

use super::drains::await_phase;
use super::*;

/// This one is highly available, the other is left alone.
const OTHER: &str = "vm2";
/// A link over which a migration takes longer than a daemon's restart.
const SLOW_MBIT_S: u32 = 16;
/// In this time a guest reads back all its pages.
const REPORTS_BETWEEN_MOVES: usize = 11;
/// Entries between two snapshots of the controllers' state: so few that what the released version has applied stays in
/// it, and that the upgraded controllers compare it.
const SNAPSHOT_EVERY: u64 = 10;

/// The released programs, and those of this build.
fn programs() -> (PathBuf, PathBuf) {
    let target = target_dir().expect("tests run from a target folder");
    let released =
        std::env::var_os("DROVER_RELEASED").expect("`cargo xtask test upgrade` sets DROVER_RELEASED");
    let released = PathBuf::from(released);
    let own = target.join("chaos-bin");
    for folder in [&released, &own] {
        assert_built(folder, &released.join("probe"), "cargo xtask test upgrade");
    }
    (released, own)
}

/// Replaces the programs of the cluster's `count` controllers in turn, and calls `work` after each.
fn install_controllers(cluster: &mut Cluster, programs: &Path, count: usize, mut work: impl FnMut(&Cluster)) {
    cluster.use_programs(programs);
    for controller in 0..count {
        cluster.kill_controller(controller);
        cluster.start_controller(controller);
        await_some("the controller to answer", || {
            cluster
                .client
                .cluster_at(controller)
                .map_err(|fault| fault.to_string())
        });
        cluster.await_ready();
        work(cluster);
    }
}

/// The feature level of the released programs.
fn released_level() -> u32 {
    let level = std::env::var("DROVER_RELEASED_LEVEL").expect("`cargo xtask test upgrade` sets it");
    level.parse().expect("a feature level")
}

/// A new cluster begins at level 0.
fn await_released_level(client: &Client) {
    await_level(client, released_level());
}

fn await_level(client: &Client, level: u32) {
    await_some(&format!("feature level {level}"), || match client.cluster() {
        Ok(cluster) if cluster.feature_level == level => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

fn released_setup(released: &Path, hosts: usize) -> Setup {
    Setup {
        settings: Settings::default(),
        binaries: released.to_owned(),
        probe: released.join("probe"),
        hosts,
        machines: Machines::default(),
        host_memory_mib: 2048,
        watched: true,
        sandbox: None,
        as_root: false,
        raises_priority: false,
    }
}

fn start(released: &Path, hosts: usize) -> Cluster {
    let mut cluster =
        Cluster::start(&released_setup(released, hosts)).expect("the released version's cluster starts");
    await_released_level(&cluster.client);
    for controller in 0..CONTROLLERS {
        cluster.configure_controller(controller, |config| {
            config["raft"]["snapshot_every"] = SNAPSHOT_EVERY.into();
        });
        cluster.await_ready();
    }
    cluster
}

/// Moves both VMs one host on, and waits for their next reports.
fn move_on(cluster: &Cluster, consoles: &mut [Console]) {
    for (vm, console) in [VM, OTHER].into_iter().zip(consoles) {
        let (host, _) = cluster.await_runs_exactly_once(vm);
        let migration = cluster.client.migrate(vm, &host_name(next(host)));
        assert_done(&cluster.client.await_end(&migration.expect("it is planned").id));
        console.await_more(&cluster.client, 1);
    }
}

/// The nice value of a process, such as "self".
fn nice_of(process: &str) -> i32 {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).expect("the process lives");
    // Field 19 of proc_pid_stat(5). The program's name is field 2.
    let (_, fields) = stat.rsplit_once(") ").expect("the name is in parentheses");
    let nice = fields.split(' ').nth(16).and_then(|nice| nice.parse().ok());
    nice.expect("the nice value is a number")
}

/// A guest with a raised priority would starve the controllers' threads for users, and the VMMs of this version.
fn assert_guest_has_no_priority(cluster: &Cluster) {
    let (host, _) = cluster.await_runs_exactly_once(VM);
    let vmms = find("drover-vmm", &cluster.vm_dir(host, VM));
    let [vmm] = vmms[..] else { panic!("{vmms:?}") };
    let (nice, own) = (nice_of(&vmm.to_string()), nice_of("self"));
    assert!(
        nice >= own.min(0),
        "the VMM has the nice value {nice}, the test {own}"
    );
}

/// The build of the VMM that a host has registered.
fn registered_vmm(client: &Client, host: usize) -> Result<Option<VmmBuild>, String> {
    let hosts = client.hosts().map_err(|fault| fault.to_string())?;
    let mut specs = hosts.into_iter().filter_map(|host| host.spec);
    let spec = specs.find(|spec| spec.name == host_name(host));
    Ok(spec.and_then(|spec| spec.vmm))
}

/// Upgrades one part while a migration copies, then keeps the VMs moving for this step's share of `DROVER_MIXED_MINUTES`.
///
/// The cluster is ready before the restarted part `is_back`, because its hosts stay up for a lease. The next migration's
/// time limits must not include that start.
fn step(
    cluster: &mut Cluster,
    consoles: &mut [Console],
    upgrade: impl FnOnce(&mut Cluster),
    is_back: impl Fn(&Client) -> Result<(), String>,
) {
    let (source, _) = cluster.await_runs_exactly_once(VM);
    cluster.shape_host(source, SLOW_MBIT_S);
    let id = migrate_on(cluster, source).id;
    cluster.client.await_migration(&id, "copy", |migration| {
        migration.phase() == MigrationPhase::PreCopy
    });
    upgrade(cluster);
    cluster.await_ready();
    cluster.unshape_host(source);
    assert_done(&cluster.client.await_end(&id));
    await_some("the upgraded part to be back", || is_back(&cluster.client));
    move_on(cluster, consoles);

    let minutes: u64 =
        std::env::var("DROVER_MIXED_MINUTES").map_or(0, |text| text.parse().expect("a number of minutes"));
    let until = Instant::now() + Duration::from_secs(minutes * 60 / (CONTROLLERS + HOSTS) as u64);
    while Instant::now() < until {
        consoles[0].await_more(&cluster.client, REPORTS_BETWEEN_MOVES);
        move_on(cluster, consoles);
    }
}

pub(super) fn await_newest_level(client: &Client) {
    await_level(client, FEATURE_LEVEL);
}

/// While a released controller remains, the commands that it lacks change nothing, whichever controller leads.
fn assert_newer_commands_are_refused(cluster: &Cluster) {
    // The client passes over the controllers that do not know the method.
    let request = SetVolumeProtectionRequest {
        name: "data".to_owned(),
        protected: true,
        ..SetVolumeProtectionRequest::default()
    };
    let answer = cluster.client.call(&request, |mut client, request| async move {
        client.set_volume_protection(request).await
    });
    assert_eq!(answer.expect_err("a refusal").code, Code::ProtocolVersion);
}

#[test]
fn a_released_cluster_is_upgraded_part_by_part_while_its_guests_write_and_move() {
    if !can_run_guests() {
        return;
    }
    let (released, own) = programs();
    let mut cluster = start(&released, HOSTS);
    let mut consoles = vec![boot(&cluster, 1, STEADY), Console::new(OTHER)];
    let spec = VmSpec {
        restart: RestartPolicy::OnFailure.into(),
        ..probe_spec(OTHER, "", 64, 1, STEADY)
    };
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    cluster.client.await_running(OTHER);
    consoles[1].await_more(&cluster.client, 1);
    assert_guest_has_no_priority(&cluster);
    move_on(&cluster, &mut consoles);

    cluster.use_programs(&own);
    let leader = cluster.leader();
    for controller in [next(leader), next(next(leader)), leader] {
        let upgrade = |cluster: &mut Cluster| {
            cluster.kill_controller(controller);
            cluster.start_controller(controller);
        };
        step(&mut cluster, &mut consoles, upgrade, |client| {
            let answer = client.cluster_at(controller);
            answer.map(drop).map_err(|fault| fault.to_string())
        });
        if controller != leader {
            assert_newer_commands_are_refused(&cluster);
        }
    }
    await_newest_level(&cluster.client);
    let vmm = fs::read(own.join("drover-vmm")).expect("it was built");
    for host in 0..HOSTS {
        let released_vmm = await_some("the host's VMM", || registered_vmm(&cluster.client, host));
        let upgrade = |cluster: &mut Cluster| {
            cluster.install_vmm(host, &vmm);
            cluster.kill_agent(host);
            cluster.start_agent(host);
        };
        step(
            &mut cluster,
            &mut consoles,
            upgrade,
            |client| match registered_vmm(client, host)? {
                now if now.is_some() && now != released_vmm => Ok(()),
                now => Err(format!("{now:?}")),
            },
        );
    }
    for (vm, console) in [VM, OTHER].into_iter().zip(&mut consoles) {
        let upgraded = await_some("the upgrade to be planned", || {
            cluster.client.upgrade(vm).map_err(|fault| fault.to_string())
        });
        assert_done(&cluster.client.await_end(&upgraded.id));
        console.await_more(&cluster.client, 1);
    }
    let (host, _) = cluster.await_runs_exactly_once(VM);
    let drained = await_some("all controllers to know drains", || {
        let drained = cluster.client.drain_host(&host_name(host), OnStuck::Fail);
        drained.map_err(|fault| fault.to_string())
    });
    assert!(drained.cordon.is_some());
    await_phase(&cluster, &host_name(host), DrainPhase::Empty);
    for (vm, console) in [VM, OTHER].into_iter().zip(&mut consoles) {
        cluster.await_runs_exactly_once(vm);
        console.await_more(&cluster.client, 2);
    }
    cluster.await_ready();
    cluster.at_most_one_runner.assert_clean();
}
