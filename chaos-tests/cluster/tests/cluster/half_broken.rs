//! Hosts that stay up while their data folder is full or a VMM hangs.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::Command;

use drover_chaos_cluster::await_some;
use drover_chaos_cluster::process::find;
use drover_proto::v1::VmState;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};

use super::failover::boot_highly_available;
use super::full_pool::output;
use super::*;

/// A host's data folder on a small file system of its own.
struct SmallFolder(PathBuf);

impl SmallFolder {
    fn mount(cluster: &mut Cluster, host: usize) -> Self {
        cluster.kill_host(host);
        let folder = Self(cluster.data_dir(host));
        let script =
            r#"mv "$0" "$0.old"; mkdir "$0"; mount -t tmpfs -o size=8m tmpfs "$0"; cp -a "$0.old/." "$0""#;
        output(Command::new("sh").args(["-ec", script]).arg(&folder.0));
        cluster.start_agent(host);
        folder
    }
}

impl Drop for SmallFolder {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

fn await_problem(cluster: &Cluster, host: usize, code: &str) {
    await_some(&format!("the host's problem to be {code:?}"), || {
        let mut hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        let problem = hosts.remove(host).problem.unwrap_or_default();
        (problem.code == code).then_some(()).ok_or(problem.message)
    });
}

fn signal_vmm(cluster: &Cluster, host: usize, vm: &str, signal: Signal) {
    kill(find("drover-vmm", &cluster.vm_dir(host, vm))[0], signal).expect("the VMM exists");
}

/// Waits until the VM's next run has all acknowledged writes, and returns its host.
fn await_next_run(cluster: &Cluster, before: &Console) -> usize {
    cluster.client.await_vm(VM, "started again", |vm| {
        vm.placement.as_ref().is_some_and(|run| run.epoch > 1)
    });
    let (host, _) = cluster.await_runs_exactly_once(VM);
    let mut console = Console::new(VM);
    console.await_more(&cluster.client, 1);
    console.journal_found(before.acknowledged());
    host
}

#[test]
fn a_failover_avoids_the_emptiest_host_while_its_data_folder_is_full() {
    if !require(&[Capability::Kvm, Capability::Namespaces]) {
        return;
    }
    unshare(CloneFlags::CLONE_NEWNS).expect("a mount namespace");
    output(Command::new("mount").args(["--make-rprivate", "/"]));
    let Some(mut cluster) = cluster() else { return };
    cluster.add_storage_to_last_host();
    let console = boot_highly_available(&cluster);
    let (lost, _) = cluster.await_runs_exactly_once(VM);
    let (full, healthy) = (next(lost), next(next(lost)));
    let folder = SmallFolder::mount(&mut cluster, full);
    for (name, host, memory_mib) in [("small", full, 32), ("large", healthy, 512)] {
        let mut spec = probe_spec(name, &host_name(host), memory_mib, 1, "own=4M rate=100");
        spec.set_restart(drover_proto::v1::RestartPolicy::OnFailure);
        cluster.client.create_vm(&spec, true).expect("the VM is created");
        cluster.client.await_running(name);
    }
    let filler = folder.0.join("filler");
    io::copy(&mut io::repeat(1), &mut File::create(&filler).expect("a file"))
        .expect_err("the folder fills up");
    cluster.kill_host(lost);

    assert_eq!(await_next_run(&cluster, &console), healthy);
    await_problem(&cluster, full, "data_folder_unusable");
    let checked = cluster
        .ctl()
        .args(["host", "check", &host_name(full)])
        .output()
        .expect("ctl runs");
    assert!(format!("{checked:?}").contains("No space left"), "{checked:?}");
    assert_eq!(cluster.await_runs_exactly_once("small"), (full, 1));
    fs::remove_file(filler).expect("the file exists");
    await_problem(&cluster, full, "");
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_hung_vmm_is_reported_and_is_killed_only_if_its_vm_is_highly_available() {
    let Some(mut cluster) = cluster() else { return };
    let console = boot_highly_available(&cluster);
    let (host, _) = cluster.await_runs_exactly_once(VM);
    let other = next(host);
    for name in ["recovers", "stopped"] {
        let spec = probe_spec(name, &host_name(other), 32, 1, "own=4M rate=100");
        cluster.client.create_vm(&spec, true).expect("the VM is created");
        cluster.client.await_running(name);
        signal_vmm(&cluster, other, name, Signal::SIGSTOP);
    }
    signal_vmm(&cluster, host, VM, Signal::SIGSTOP);
    for name in ["recovers", "stopped", VM] {
        cluster
            .client
            .await_vm(name, "unresponsive", |vm| reason_of(vm) == "vmm_unresponsive");
    }
    await_next_run(&cluster, &console);

    // The next agent did not report the hang, and is not the VMMs' parent.
    cluster.kill_agent(other);
    cluster.start_agent(other);
    signal_vmm(&cluster, other, "recovers", Signal::SIGCONT);
    cluster
        .client
        .await_vm("recovers", "without a reason", |vm| vm.reason.is_none());
    assert_eq!(cluster.await_runs_exactly_once("recovers"), (other, 1));
    cluster.client.stop_vm("stopped").expect("the stop is accepted");
    cluster
        .client
        .await_vm("stopped", "stopped", |vm| vm.state() == VmState::Stopped);
    assert_eq!(cluster.vmm_processes(other, "stopped"), 0);

    let mut failures = cluster.client.events_after(0).expect("the events are listed");
    failures.retain(|event| event.kind == "vm.failed");
    assert!(
        matches!(&failures[..], [only] if only.message.contains("vmm_unresponsive")),
        "{failures:?}"
    );
    cluster.at_most_one_runner.assert_clean();
}
