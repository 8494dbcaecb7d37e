//! `ctl dev status`: the processes of the development cluster, and whether it works.

use serde::Serialize;

use super::answers::ProcessView;
use super::daemons::{Daemon, Kind, daemons};
use super::emulated::EmulatedHosts;
use super::folder::Folder;
use super::login::Login;
use super::process::ProcessId;
use super::{keepers, vmms, witnesses};
use crate::client::{Client, RetryPolicy};
use crate::context::Context;
use crate::failure::Result;
use crate::output::{Output, print};

/// All of it, for JSON.
#[derive(Serialize)]
struct StatusView {
    dir: String,
    context: String,
    cluster_id: String,
    leader: Option<String>,
    /// The web console and the REST interface of a controller that is up.
    api: Option<String>,
    /// User and password for the web console; only `ctl dev up` shows them.
    login: Option<Login>,
    /// Whether the hosts run in an emulated machine.
    emulated: bool,
    processes: Vec<ProcessView>,
}

/// Agents, keepers and VMMs that run on this machine.
pub fn hosts(folder: &Folder) -> Vec<ProcessView> {
    let daemons = daemons(folder);
    let agents = daemons.iter().filter(|daemon| daemon.kind == Kind::Agent);
    let mut processes: Vec<_> = agents.map(process).collect();
    for (host, keeper) in keepers::running(folder) {
        processes.push(companion(folder, "keeper", host, &keeper));
    }
    for vmm in vmms::running(&folder.root) {
        let log = format!("{}/data/vms/{}/{}/vmm.log", vmm.host, vmm.vm, vmm.instance);
        let name = format!("{} on {} ({})", vmm.vm, vmm.host, vmm.instance);
        processes.push(running_process(folder, name, "vmm", &vmm.process, log));
    }
    processes
}

/// A keeper or witness process, which writes to the log of the daemon that started it.
fn companion(folder: &Folder, kind: &str, daemon: &str, process: &ProcessId) -> ProcessView {
    let log = format!("{daemon}/daemon.log");
    running_process(folder, format!("{kind} of {daemon}"), kind, process, log)
}

fn running_process(folder: &Folder, name: String, kind: &str, id: &ProcessId, log: String) -> ProcessView {
    ProcessView {
        name,
        kind: kind.to_owned(),
        state: "up".to_owned(),
        pid: Some(id.pid),
        addr: None,
        log: folder.root.join(&log).display().to_string(),
        log_inside: log,
    }
}

/// The emulated machine, and what it says runs in it; the agents are down when it is.
fn emulated_hosts(folder: &Folder) -> Result<Vec<ProcessView>> {
    let emulated = EmulatedHosts::new(folder);
    let machine = emulated.process();
    let log = emulated.console().display().to_string();
    let mut processes = vec![ProcessView {
        name: "emulated machine".to_owned(),
        kind: "qemu".to_owned(),
        state: if machine.is_some() { "up" } else { "down" }.to_owned(),
        pid: machine.map(|process| process.pid),
        addr: None,
        log_inside: inside(folder, &log),
        log,
    }];
    let mut there = emulated.processes()?;
    if there.is_empty() {
        there = hosts(folder);
    }
    for process in &mut there {
        process.log_inside = inside(folder, &process.log);
    }
    processes.append(&mut there);
    Ok(processes)
}

/// A log's path in the folder.
fn inside(folder: &Folder, log: &str) -> String {
    let path = std::path::Path::new(log);
    path.strip_prefix(&folder.root)
        .unwrap_or(path)
        .display()
        .to_string()
}

/// Prints the status of the cluster in `folder`.
pub async fn show(folder: &Folder, login: Option<Login>, out: Output) -> Result<()> {
    let daemons = daemons(folder);
    let controllers = daemons.iter().filter(|daemon| daemon.kind == Kind::Controller);
    let mut processes: Vec<_> = controllers.map(process).collect();
    processes.extend(if folder.plan.emulated {
        emulated_hosts(folder)?
    } else {
        hosts(folder)
    });
    for (controller, witness) in witnesses::running(folder) {
        processes.push(companion(folder, "witness", controller, &witness));
    }
    let view = StatusView {
        dir: folder.root.display().to_string(),
        context: folder.context_file().display().to_string(),
        cluster_id: folder.plan.cluster_id.clone(),
        leader: leader(folder, &processes).await,
        api: api(folder, &processes),
        login,
        emulated: folder.plan.emulated,
        processes,
    };
    if out.json() {
        return out.stream(&view, "");
    }
    if out.quiet {
        return Ok(());
    }
    let leader = view
        .leader
        .as_deref()
        .map_or("no leader".to_owned(), |leader| format!("{leader} leads"));
    print(&format!(
        "cluster {}, {leader}, in {}\n",
        view.cluster_id, view.dir
    ))?;
    out.list(&view.processes)?;
    if let Some(api) = &view.api {
        print(&format!("\nweb console and REST interface: {api}"))?;
    }
    if let Some(Login { user, password }) = &view.login {
        print(&format!(
            "user {user}, password {password} (unless you have changed it)"
        ))?;
    }
    if view.emulated {
        print("\nThe hosts are emulated and much slower than real ones. To see a log: ctl dev exec cat LOG")?;
    }
    Ok(())
}

fn process(daemon: &Daemon) -> ProcessView {
    let process = daemon.process();
    ProcessView {
        name: daemon.node.name.clone(),
        kind: match daemon.kind {
            Kind::Controller => "controller",
            Kind::Agent => "agent",
        }
        .to_owned(),
        state: if process.is_some() { "up" } else { "down" }.to_owned(),
        pid: process.map(|process| process.pid),
        addr: Some(daemon.node.addr()),
        log: daemon.log().display().to_string(),
        log_inside: format!("{}/daemon.log", daemon.node.name),
    }
}

/// The address for browsers of the first controller that is up.
fn api(folder: &Folder, processes: &[ProcessView]) -> Option<String> {
    let is_up = |name: &str| {
        let mut processes = processes.iter();
        processes.any(|process| process.name == name && process.pid.is_some())
    };
    let at = folder
        .plan
        .controllers
        .iter()
        .position(|node| is_up(&node.name))?;
    Some(format!("https://{}", folder.api_addr(at)?))
}

/// Who leads, if anybody answers at once.
async fn leader(folder: &Folder, processes: &[ProcessView]) -> Option<String> {
    let controllers_up = processes
        .iter()
        .any(|process| process.kind == "controller" && process.pid.is_some());
    if !controllers_up {
        return None;
    }
    let client = Client::new(&Context::load(&folder.context_file(), None).ok()?).ok()?;
    let cluster = client.cluster(false, RetryPolicy::ONE_ROUND).await.ok()?;
    Some(cluster.leader).filter(|leader| !leader.is_empty())
}
