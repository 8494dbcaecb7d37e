//! Tests how the keeper's process reports the ends of VMM processes to a witness.

use std::fs;

use drover_node_agent::Agent;
use drover_proto::data_folder::FORCED_OFF;
use drover_proto::v1::witness_server::{Witness, WitnessServer};
use drover_proto::v1::*;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::PATIENCE;
use crate::keeper_tests::{end_keeper, offer_terms, serve_witness, start_agent, until_keeper, world};
use crate::vm_tests::started;
use crate::world::{World, kill_9, lives};

/// A witness that records each call and refuses it, so that the keeper calls again soon.
struct Recorder(watch::Sender<KeeperRuns>);

#[tonic::async_trait]
impl Witness for Recorder {
    async fn hear(&self, request: Request<HearRequest>) -> Result<Response<HearResponse>, Status> {
        self.0.send_replace(request.into_inner().runs.unwrap_or_default());
        Err(Status::permission_denied("this witness only records"))
    }

    async fn probe(&self, _: Request<ProbeWitnessRequest>) -> Result<Response<ProbeWitnessResponse>, Status> {
        Ok(Response::new(ProbeWitnessResponse {}))
    }

    async fn query_silence(
        &self,
        _: Request<QuerySilenceRequest>,
    ) -> Result<Response<QuerySilenceResponse>, Status> {
        unreachable!("only a leader calls this")
    }
}

fn run_of(vm: &str) -> RunId {
    RunId {
        vm: vm.to_owned(),
        epoch: 1,
    }
}

/// Starts vm1 and vm2, and waits until the keeper names both and watches the process of vm1. Also returns the info of vm1
/// and the keeper's calls.
async fn start_two_guests(world: &World) -> (Agent, VmmInfo, watch::Receiver<KeeperRuns>) {
    let agent = start_agent(world, "1").await;
    world.fleet.say(|script| {
        started(script);
        let mut second = script.desired.vms[0].clone();
        second.vm = "vm2".into();
        second.spec.as_mut().unwrap().name = "vm2".into();
        script.desired.vms.push(second);
        script.grants.push(("vm2".into(), 1));
    });
    let vmm = world.until_state("e1-start", VmmState::Running).await;
    let (listener, _) = offer_terms(world).await;
    let (heard, mut calls) = watch::channel(KeeperRuns::default());
    serve_witness(world, listener, |_| {
        Routes::new(WitnessServer::new(Recorder(heard)))
    });
    next_call(&mut calls, |runs| runs.extended == ["vm1", "vm2"].map(run_of)).await;
    // The keeper names a run first, because its lease must not wait for the search for its process.
    until_keeper(world, "watches vm1", |keeper| has_pidfd(keeper.pid, vmm.pid)).await;
    (agent, vmm, calls)
}

/// Whether the process `holder` has a descriptor for the process `watched` (`proc_pid_fdinfo`(5)).
fn has_pidfd(holder: u32, watched: u32) -> bool {
    let line = format!("\nPid:\t{watched}\n");
    fs::read_dir(format!("/proc/{holder}/fdinfo"))
        .unwrap()
        .filter_map(|entry| fs::read_to_string(entry.ok()?.path()).ok())
        .any(|info| info.contains(&line))
}

async fn next_call(
    calls: &mut watch::Receiver<KeeperRuns>,
    wanted: impl Fn(&KeeperRuns) -> bool,
) -> KeeperRuns {
    calls.mark_unchanged();
    timeout(PATIENCE, calls.changed()).await.unwrap().unwrap();
    timeout(PATIENCE, calls.wait_for(wanted))
        .await
        .unwrap()
        .unwrap()
        .clone()
}

async fn assert_only_vm1_exits(calls: &mut watch::Receiver<KeeperRuns>, powered_off: bool) {
    let runs = next_call(calls, |runs| !runs.exited.is_empty()).await;
    let run = Some(run_of("vm1"));
    assert_eq!(runs.exited, [ExitedRun { run, powered_off }]);
    assert_eq!(runs.extended, [run_of("vm2")]);
}

pub async fn keeper_reports_a_killed_vmm_whose_folder_is_deleted() {
    let world = world().await;
    let (agent, vmm, mut calls) = start_two_guests(&world).await;
    drop(agent);
    fs::remove_dir_all(world.folder("e1-start")).unwrap();
    let while_alive = next_call(&mut calls, |_| true).await;
    kill_9(&vmm);
    assert!(while_alive.exited.is_empty());
    assert_only_vm1_exits(&mut calls, false).await;
    end_keeper(&world).await;
}

pub async fn keeper_reports_an_ended_guest_and_leaves_its_vmm_to_the_agent() {
    for (event, powered_off, state) in [("exit", true, VmState::Stopped), ("fail", false, VmState::Failed)] {
        let world = world().await;
        let (agent, vmm, mut calls) = start_two_guests(&world).await;
        drop(agent);
        world.happen("e1-start", event).await;
        assert_only_vm1_exits(&mut calls, powered_off).await;
        assert!(lives(&vmm));
        let agent = start_agent(&world, "1").await;
        world.fleet.until_vm(state, 1).await;
        drop(agent);
        end_keeper(&world).await;
    }
}

pub async fn keeper_reports_a_forced_off_vm_while_the_agent_is_cut_off() {
    let world = world().await;
    let (agent, vmm, mut calls) = start_two_guests(&world).await;
    world.fleet.say(|script| script.mute = true);
    fs::write(world.folder("e1-start").join(FORCED_OFF), "").unwrap();
    kill_9(&vmm);
    // Ten calls take a second, in which the agent configures the keeper twice.
    for _ in 0..10 {
        assert_only_vm1_exits(&mut calls, true).await;
    }
    drop(agent);
    end_keeper(&world).await;
}
