//! The hosts' keepers, the controllers' witness processes, and the freezes that they are to prevent.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use drover_proto::v1::keeper_client::KeeperClient;
use drover_proto::v1::{
    Availability, GetKeeperStatusRequest, Host, KeeperStatus, VmmState, WitnessChoice, WitnessMode,
    WitnessRef,
};
use nix::unistd::Pid;
use tonic::transport::Endpoint;

use super::{CONTROLLER_WITNESS_PORT, CONTROLLERS, Cluster, host_name};
use crate::process::{find_keepers, find_witnesses, kill_all, pause_all};
use crate::vmms::folders;
use crate::{await_some, slowed};

/// The longest that a keeper may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

impl Cluster {
    /// The processes of a host's keeper: one, except while the agent starts it.
    pub fn keepers(&self, index: usize) -> Vec<Pid> {
        find_keepers(&self.data_dir(index))
    }

    /// `kill -9` of a host's keeper. An agent that runs starts another.
    pub fn kill_keeper(&self, index: usize) {
        kill_all(&self.keepers(index));
    }

    /// Stops a host's keeper (`SIGSTOP`), or lets it continue.
    pub fn pause_keeper(&self, index: usize, paused: bool) {
        pause_all(self.keepers(index), paused);
    }

    /// The processes of a controller's witness: one, except while the controller starts it.
    pub fn witness_processes(&self, index: usize) -> Vec<Pid> {
        find_witnesses(self.controller_dir(index))
    }

    /// `kill -9` of a controller and its witness process, as if their machine had lost its power.
    pub fn kill_controller_and_witness(&mut self, index: usize) {
        self.kill_controller(index);
        kill_all(&self.witness_processes(index));
    }

    /// Stops a controller's witness process (`SIGSTOP`), or lets it continue.
    pub fn pause_witness(&self, index: usize, paused: bool) {
        pause_all(self.witness_processes(index), paused);
    }

    /// The witnesses and warnings in the cluster's status.
    pub fn availability(&self) -> Result<Availability, String> {
        let status = self.client.cluster().map_err(|fault| fault.to_string())?;
        status
            .availability
            .ok_or_else(|| "the status has no availability".to_owned())
    }

    /// The status of a host's keeper.
    pub fn keeper_status(&self, index: usize) -> Result<KeeperStatus> {
        let socket = self.data_dir(index).join("keeper/socket");
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()))?;
        self.runtime.block_on(async {
            let channel = endpoint.timeout(slowed(ANSWER_TIMEOUT)).connect().await?;
            let status = KeeperClient::new(channel)
                .get_status(GetKeeperStatusRequest {})
                .await?;
            anyhow::Ok(status.into_inner())
        })
    }

    /// Waits until the record of a host satisfies `fits`.
    pub fn await_host(&self, index: usize, what: &str, fits: impl Fn(&Host) -> bool) -> Host {
        let name = host_name(index);
        await_some(&format!("{name} to be {what}"), || {
            let hosts = self.client.hosts().map_err(|fault| fault.to_string())?;
            match hosts.into_iter().find(|host| is_named(host, &name)) {
                Some(host) if fits(&host) => Ok(host),
                other => Err(format!("{other:?}")),
            }
        })
    }

    /// Waits until the keepers of all hosts have switched to their final witnesses, and returns these.
    ///
    /// That comes some seconds after the hosts are up. A test whose outcome depends on witnesses must call this first.
    pub fn await_witnesses(&self) -> Vec<WitnessRef> {
        self.await_witnesses_of(&(0..self.hosts.len()).collect::<Vec<_>>())
    }

    /// The same if only these hosts are up and have keepers.
    pub fn await_witnesses_of(&self, hosts: &[usize]) -> Vec<WitnessRef> {
        let names: Vec<String> = hosts.iter().map(|&host| host_name(host)).collect();
        await_some(&format!("the witnesses of {names:?}"), || {
            let known = self.client.hosts().map_err(|fault| fault.to_string())?;
            let choice = self.availability()?.witness_choice.unwrap_or_default();
            let mut witnesses = Vec::new();
            for (&index, name) in hosts.iter().zip(&names) {
                let host = known.iter().find(|host| is_named(host, name));
                let terms = match host.map(|host| host.terms.as_slice()) {
                    Some([only]) if are_final(&only.witnesses, &choice, &names) => only,
                    other => return Err(format!("the terms of {name} are {other:?}")),
                };
                // A host's first terms are in its record before its keeper has them.
                let status = self
                    .keeper_status(index)
                    .map_err(|error| format!("{name}: {error:#}"))?;
                if status.terms.as_ref() != Some(terms) {
                    return Err(format!(
                        "the keeper of {name} has {:?}, expected {terms:?}",
                        status.terms
                    ));
                }
                witnesses.clone_from(&terms.witnesses);
            }
            Ok(witnesses)
        })
    }

    /// How often the VMMs of `vm` have logged that their lease has expired.
    pub fn freezes(&self, vm: &str) -> usize {
        let runs = (0..self.hosts.len()).flat_map(|host| folders(&self.data_dir(host), Some(vm)));
        runs.filter_map(|run| fs::read(run.join("vmm.log")).ok())
            .map(|log| {
                String::from_utf8_lossy(&log)
                    .matches(VmmState::Frozen.as_str_name())
                    .count()
            })
            .sum()
    }

    /// Waits until a VMM of `vm` on a host is frozen because its lease has expired.
    pub fn await_frozen(&self, index: usize, vm: &str) {
        await_some(&format!("{vm} to freeze on {}", host_name(index)), || {
            let seen = self.vmms(vm);
            let mut here = seen.iter().filter(|vmm| vmm.host == index);
            match here.any(|vmm| vmm.info.state() == VmmState::Frozen) && self.freezes(vm) > 0 {
                true => Ok(()),
                false => Err(format!("{seen:?}")),
            }
        });
    }
}

fn is_named(host: &Host, name: &str) -> bool {
    host.spec.as_ref().is_some_and(|spec| spec.name == name)
}

/// Whether the cluster has no reason to change these witnesses while `hosts` are up.
fn are_final(witnesses: &[WitnessRef], choice: &WitnessChoice, hosts: &[String]) -> bool {
    match choice.mode() {
        WitnessMode::Controllers | WitnessMode::Inherited => {
            let port = format!(":{CONTROLLER_WITNESS_PORT}");
            let mut addrs = witnesses.iter().flat_map(|witness| &witness.addrs);
            witnesses.len() == CONTROLLERS && addrs.all(|addr| addr.ends_with(&port))
        }
        WitnessMode::Named => witnesses.iter().map(|witness| &witness.name).eq(&choice.hosts),
        WitnessMode::None => witnesses.is_empty(),
        // Released controllers report no choice.
        WitnessMode::Hosts | WitnessMode::Unspecified => are_final_hosts(witnesses, hosts),
    }
}

/// Controllers only fill a set of hosts up to three.
fn are_final_hosts(witnesses: &[WitnessRef], hosts: &[String]) -> bool {
    let wanted = if hosts.len() >= 5 { 5 } else { 3 };
    let controllers = witnesses.iter().filter(|witness| witness.is_controller).count();
    witnesses.len() == wanted
        && controllers == wanted.saturating_sub(hosts.len())
        && witnesses
            .iter()
            .all(|witness| witness.is_controller || hosts.contains(&witness.name))
}
