//! The hosts of a development cluster on the machine that they run on: this one, or the emulated one, where `ctl dev hosts` does
//! what is here.

use std::time::Duration;

use clap::Subcommand;

use super::answers::Ended;
use super::daemons::{Daemon, Kind, Programs, Started, daemons, start_missing};
use super::folder::Folder;
use super::process::{self, ProcessId, not_ending};
use super::{cgroups, forwarder, keepers, network, status, vmms};
use crate::failure::{CliError, Result};
use crate::output::print;

/// A daemon that has not ended so long after SIGTERM is killed.
pub const GRACE: Duration = Duration::from_secs(5);

/// `ctl dev hosts …`
#[derive(Clone, Copy, Debug, Subcommand)]
pub enum HostsCommand {
    /// Start the agents that are not running
    Up,
    /// Stop the agents, then the VMMs
    Down,
    /// Show agents and VMMs
    Status,
    /// Pass connections to the controllers' witnesses out of the emulated machine
    #[command(hide = true)]
    Forward,
}

/// `ctl dev hosts …`
pub async fn run(folder: &Folder, command: HostsCommand) -> Result<()> {
    let not_forwarded = |error| CliError::io("cannot forward the witnesses' ports", &error);
    let answer = match command {
        HostsCommand::Forward => return forwarder::run(folder).await.map_err(not_forwarded),
        HostsCommand::Up => {
            if folder.plan.emulated {
                forwarder::start(folder).map_err(not_forwarded)?;
            }
            let started = start(folder, &Programs::new())?;
            let names: Vec<_> = started.iter().map(|started| started.name().to_owned()).collect();
            serde_json::json!(names)
        }
        HostsCommand::Down => serde_json::json!(end(folder)?),
        HostsCommand::Status => serde_json::json!(status::hosts(folder)),
    };
    print(&answer.to_string())
}

/// Starts the agents that do not run, and before them what their network is made of.
pub fn start(folder: &Folder, programs: &Programs) -> Result<Vec<Started>> {
    if network::is_possible(false) {
        network::create_bridge(folder);
    }
    start_missing(folder, programs, Kind::Agent)
}

/// The agents that run.
pub fn agents(folder: &Folder) -> Vec<ProcessId> {
    let daemons = daemons(folder);
    let agents = daemons.iter().filter(|daemon| daemon.kind == Kind::Agent);
    agents.filter_map(Daemon::process).collect()
}

/// Ends the agents, then the keepers and the VMMs, so that no agent starts what is about to be ended.
pub fn end(folder: &Folder) -> Result<Ended> {
    let agents = agents(folder);
    let groups = cgroups::parents(&agents);
    let mut left = process::end(&agents, GRACE);
    let keepers: Vec<_> = keepers::running(folder)
        .into_iter()
        .map(|(_, keeper)| keeper)
        .collect();
    left.extend(process::end(&keepers, GRACE));
    let vmms: Vec<_> = vmms::running(&folder.root)
        .into_iter()
        .map(|vmm| vmm.process)
        .collect();
    left.extend(process::end(&vmms, GRACE));
    not_ending(&left)?;
    cgroups::remove(folder, &groups);
    network::delete_bridge(folder);
    Ok(Ended {
        hosts: agents.len(),
        vmms: vmms.len(),
    })
}
