//! Tests of a data folder that fails or hangs. A FIFO in the place of a file blocks its writer until somebody reads it.

use std::fs;
use std::path::Path;

use drover_node_agent::host::process::wait_for_exit;
use drover_node_agent::util::clock::boottime_ns;
use drover_proto::Code;
use drover_proto::v1::*;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::stat::Mode;

use crate::PATIENCE;
use crate::fake_fleet::{Call, LEASE_MS};
use crate::vm_tests::{started, stopping};
use crate::world::{World, run};

fn make_fifo(path: &Path) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    nix::unistd::mkfifo(path, Mode::S_IRWXU).unwrap();
}

pub async fn heartbeats_report_a_data_folder_that_hangs_or_fails() {
    let world = World::new().await;
    let probed = world.config.data_dir.join("health");
    make_fifo(&probed);
    let _agent = world.agent().await;
    let reported = |code: Code| {
        world.fleet.until(code.as_str(), move |call| match call {
            Call::Problem(problem) if problem.code == code.as_str() => Some(problem.message.clone()),
            _ => None,
        })
    };
    reported(Code::DataFolderSlow).await;
    // Reading the FIFO unblocks the probe's write, which then fails because a FIFO cannot be synced.
    fs::read(&probed).unwrap();
    let message = reported(Code::DataFolderUnusable).await;
    assert!(
        message.contains("Invalid argument") && message.contains("free space"),
        "{message}"
    );
}

pub async fn hung_start_is_stopped_without_blocking_other_lease_renewals() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(started);
    world.until_state("e1-start", VmmState::Running).await;
    let staged = world.folder("../vm2/highest_epoch.new");
    make_fifo(&staged);
    let second = |epoch| VmDesired {
        vm: "vm2".into(),
        ..run(epoch, None).vms.remove(0)
    };
    // Epoch 7 stays granted after the stop, to simulate a grant that arrived just before the cancellation.
    world.fleet.say(|script| {
        script.desired.vms.push(second(7));
        script.grants.extend([("vm2".into(), 7), ("vm2".into(), 8)]);
    });
    world.fleet.until_heartbeats(20).await;
    world.fleet.say(|script| {
        script.desired.vms.pop();
        script.desired.stopping = vec![VmRef {
            vm: "vm2".into(),
            epoch: 7,
            ..VmRef::default()
        }];
    });
    world.fleet.until_vm(VmState::Stopped, 7).await;
    let renewed_ns = boottime_ns() + LEASE_MS * 1_000_000;
    world
        .until_vmm("e1-start", "granted again", |info| {
            info.deadline_boottime_ns > renewed_ns
        })
        .await;

    let moved = staged.with_extension("fifo");
    fs::rename(&staged, &moved).unwrap();
    let _reader = fs::File::options().read(true).write(true).open(moved).unwrap();
    world.fleet.say(|script| {
        script.desired.stopping.clear();
        script.desired.vms.push(second(8));
    });
    world.fleet.until_vm(VmState::Running, 8).await;
    assert!(!world.folder("../vm2/e7-start/vmm.log").exists());
}

pub async fn a_stop_is_confirmed_although_the_epoch_cannot_be_stored() {
    let world = World::new().await;
    let _agent = world.agent().await;
    let obstacle = world.folder("highest_epoch.new");
    fs::create_dir_all(&obstacle).unwrap();
    world.fleet.say(|script| script.desired = stopping());
    world.fleet.until_vm(VmState::Stopped, 1).await;
    fs::remove_dir(obstacle).unwrap();
    world.fleet.say(started);
    let refusal = world.fleet.until_vm(VmState::Failed, 1).await.reason.unwrap();
    assert!(refusal.message.contains("too low"), "{refusal:?}");
}

pub async fn a_vmm_that_hangs_before_its_first_answer_is_stopped_and_killed() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(|script| {
        started(script);
        script.desired.vms[0].spec.as_mut().unwrap().cmdline = "hang".into();
    });
    world.until_file("e1-start", "hangs").await;
    // Keep a hard link, because the agent removes the VMM's lock file.
    let lock = world.dir.path().join("lock");
    fs::hard_link(world.folder("e1-start/lock"), &lock).unwrap();
    assert!(Flock::lock(fs::File::open(lock).unwrap(), FlockArg::LockSharedNonblock).is_err());
    world.fleet.say(|script| script.desired = stopping());
    world.fleet.until_vm(VmState::Stopped, 1).await;
    let exited = tokio::time::timeout(PATIENCE, wait_for_exit(world.dir.path())).await;
    exited.expect("the process is killed").unwrap();
}
