//! The two hosts that VMMs are on: a network namespace each, and in it one thread that does what is an agent's there.
//!
//! What a thread opens and starts is in its own network: sockets for a migration, descriptors for taps, VMMs. So an agent's functions are called there
//! where that matters, and anywhere else where it does not.

use std::process::Command;
use std::sync::{Arc, mpsc};

use anyhow::{Context, Result, ensure};
use drover_linux_guest::report::VMM_USER;
use drover_node_agent::host::cgroup::Cgroups;
use drover_node_agent::vmm::sandbox::{Ids, Sandbox, SandboxMode};
use drover_pki::{ClusterCa, TlsFiles};
use nix::sched::{CloneFlags, unshare};
use tokio::runtime::{Builder, Handle, Runtime};

use crate::identity;

/// The program that is installed on both.
pub const VMM: &str = "/bin/drover-vmm";
/// What both agents' configurations say of a sandbox.
const MODE: SandboxMode = SandboxMode::Required;

/// See the module.
#[derive(Clone)]
pub struct Host {
    /// Its name in the cluster.
    pub name: &'static str,
    /// Its identity.
    pub tls: TlsFiles,
    /// What its VMMs are caged with.
    pub sandbox: Arc<Sandbox>,
    tasks: Handle,
}

/// Gives the calling thread a network of its own, and what runs tasks in it.
fn step_apart() -> Result<Runtime> {
    unshare(CloneFlags::CLONE_NEWNET).context("no network of its own")?;
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.context("starting tokio")
}

impl Host {
    fn new(name: &'static str, ca: &ClusterCa, sandbox: Arc<Sandbox>) -> Result<Self> {
        let (sender, begun) = mpsc::channel::<Result<Handle>>();
        let live = move || match step_apart() {
            Ok(runtime) => {
                let _ = sender.send(Ok(runtime.handle().clone()));
                // Its tasks run as long as it waits.
                runtime.block_on(std::future::pending::<()>());
            }
            Err(error) => drop(sender.send(Err(error))),
        };
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(live);
        thread.with_context(|| format!("no thread for {name}"))?;
        let tasks = begun.recv().context("its thread has ended")?;
        Ok(Self {
            name,
            tls: identity(ca, name)?,
            sandbox,
            tasks: tasks.with_context(|| format!("making {name}"))?,
        })
    }

    /// Does `what` in its network.
    pub async fn run<T: Send + 'static>(
        &self,
        what: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let done = self.tasks.spawn(what).await;
        done.with_context(|| format!("a task on {}", self.name))?
    }
}

/// Asks the installed VMM what it can have here, as agents do when they start.
fn sandbox() -> Result<Arc<Sandbox>> {
    let user = Ids {
        uid: VMM_USER,
        gid: VMM_USER,
    };
    let sandbox = Sandbox::new(MODE, Some(user), Ok(Cgroups::default()));
    let answer = Command::new(VMM).arg(sandbox.query_option()).output();
    let answer = answer.context("asking the VMM for its sandbox")?;
    let said = String::from_utf8_lossy(&answer.stdout).trim().to_owned();
    ensure!(
        answer.status.success(),
        "asked for its sandbox the VMM ended with {}: {said} {}",
        answer.status,
        String::from_utf8_lossy(&answer.stderr)
    );
    println!("the VMMs' sandbox: {said}");
    Ok(Arc::new(sandbox))
}

/// Makes both hosts. No network joins them yet.
pub fn begin(ca: &ClusterCa) -> Result<[Host; 2]> {
    let sandbox = sandbox()?;
    Ok([
        Host::new("host1", ca, sandbox.clone())?,
        Host::new("host2", ca, sandbox)?,
    ])
}
