//! The controller's side: starts or adopts the witness process, and replaces it if it has exited, hangs or is outdated.

use std::convert::Infallible;
use std::fs;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, absolute};
use std::pin::pin;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use drover_pki::Credentials;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::{Instant, sleep_until, timeout};

use super::control::{self, Answer, Update};
use super::order::Order;
use super::program::FLAG;
use super::survival::Launch;
use crate::config::Config;
use crate::consensus::Consensus;
use crate::server::{Controller, RENEWED_FOLDER};

/// The controller's executable. This path stays valid after an upgrade has replaced the file.
const PROGRAM: &str = "/proc/self/exe";
/// Interval between updates, which also show that the process answers.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// Silence is counted in steps of this length, so a pause of the controller or its machine counts as only one step.
const SILENCE_STEP: Duration = Duration::from_millis(500);
/// Steps of silence after which a sleeping or stopped process is killed, and after which a busy one is.
const IDLE_STEPS_MAX: u32 = 6;
const BUSY_STEPS_MAX: u32 = 60;
/// Minimum time between two starts.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// After failing for this long, the controller reports that it has no witness process, and retries at this interval.
const WITHDRAW_AFTER: Duration = Duration::from_secs(5);

/// The witness process that a controller should have, which may be none.
pub struct WitnessProcess {
    sockets: [String; 2],
    /// The [`Order`] as JSON. `None`: no process should run.
    order: Option<String>,
    /// The addresses at which other machines reach the process.
    addrs: Vec<String>,
}

/// A series of failures without an answer in between.
struct Outage {
    since: Instant,
    logged: String,
}

impl WitnessProcess {
    /// Decides whether the controller with this configuration gets a witness process. Starts nothing.
    pub fn plan(config: &Config, config_file: &Path) -> Self {
        let config_file = absolute(config_file).unwrap_or_else(|_| config_file.to_owned());
        let mut plan = Self {
            sockets: control::socket_names(&config_file, config.listen),
            order: None,
            addrs: Vec::new(),
        };
        let Some(port) = config.effective_witness_port() else {
            return plan;
        };
        match plan.write_order(config, &config_file, port) {
            Ok(order) => {
                let ips = [config.advertise.ip()].into_iter().chain(config.second_ip);
                plan.addrs = ips.map(|ip| SocketAddr::new(ip, port).to_string()).collect();
                plan.order = Some(order);
            }
            Err(error) => tracing::warn!("starting no witness process: {error:#}"),
        }
        plan
    }

    fn write_order(&self, config: &Config, config_file: &Path, port: u16) -> anyhow::Result<String> {
        if let Some(obstacle) = Launch::of_this_process().obstacle() {
            bail!(obstacle);
        }
        Ok(serde_json::to_string(&Order {
            build: fs::metadata(PROGRAM).ok().map(|file| (file.len(), file.mtime())),
            cluster_id: config.cluster_id.clone(),
            name: config.name.clone(),
            config_dir: config_file.parent().unwrap_or(config_file).to_owned(),
            tls: config.tls.resolve(&std::env::current_dir().unwrap_or_default()),
            renewed_dir: absolute(config.data_dir.join(RENEWED_FOLDER))?,
            listen: SocketAddr::new(config.listen.ip(), port),
            second_ip: config.second_ip,
            sockets: self.sockets.clone(),
        })?)
    }

    /// The addresses for [`Controller::start`]. Empty: there is no witness process.
    pub fn addrs(&self) -> Vec<String> {
        self.addrs.clone()
    }

    /// Keeps the process running, or ends one that is no longer wanted. Dropping the future leaves the process running.
    ///
    /// The calling program must pass the argument after [`FLAG`] to [`super::run`].
    pub async fn supervise(&self, controller: &Controller) -> Infallible {
        let Some(order) = &self.order else {
            if let Some((_, pid)) = control::connect(&self.sockets).await {
                tracing::info!(%pid, "ending the witness process of an earlier configuration");
                force_kill(pid);
            }
            return std::future::pending().await;
        };
        let (consensus, credentials) = (controller.consensus(), controller.credentials());
        let mut outage = None;
        loop {
            let began = Instant::now();
            let Err(error) = self.attend(order, consensus, credentials, &mut outage).await;
            let outage = outage.get_or_insert_with(|| Outage {
                since: Instant::now(),
                logged: String::new(),
            });
            let error = format!("{error:#}");
            if outage.logged != error {
                tracing::warn!("restarting the witness process: {error}");
                outage.logged = error;
            }
            let mut pause = RETRY_INTERVAL;
            if outage.since.elapsed() >= WITHDRAW_AFTER {
                // The leader then names the controller's own witness, so that failovers do not depend on a missing one.
                consensus.set_witness_addrs(Vec::new());
                pause = WITHDRAW_AFTER;
            }
            sleep_until(began + pause).await;
        }
    }

    /// Adopts or starts one process, and sends it updates until it fails. Clears `outage` once the process serves.
    async fn attend(
        &self,
        order: &str,
        consensus: &Consensus,
        credentials: &Credentials,
        outage: &mut Option<Outage>,
    ) -> anyhow::Result<Infallible> {
        let (mut stream, pid) = match control::connect(&self.sockets).await {
            Some(running) => running,
            None => spawn(order).context("cannot start it")?,
        };
        let (mut sent_revision, mut sent_tls) = (None, None);
        loop {
            // Each reload of the certificate or the CAs creates new TLS settings.
            let (revocations, tls) = (credentials.revocations(), credentials.rustls_server());
            let mut update = Update {
                revocations: None,
                reload_certificate: sent_tls.as_ref().is_none_or(|sent| !Arc::ptr_eq(sent, &tls)),
            };
            // A controller that has lost its data must not clear the revocations while it waits for the cluster or a
            // restore. The credentials follow the state with a delay, so the state must have no revocations either.
            let is_known = revocations.daemon_revision != 0
                || consensus.leader().is_some()
                    && consensus.read(|state| {
                        state.hosts().next().is_some() && state.revocations().daemon_revision == 0
                    });
            if is_known && sent_revision != Some(revocations.daemon_revision) {
                sent_revision = Some(revocations.daemon_revision);
                update.revocations = Some(Arc::unwrap_or_clone(revocations));
            }
            let answer = call(&mut stream, pid, &update).await?;
            if let Some(failure) = answer.failure {
                bail!(failure);
            }
            if answer.order != order {
                force_kill(pid);
                bail!("its program or configuration has changed");
            }
            if sent_tls.is_none() {
                tracing::info!(pid = pid.as_raw(), addrs = ?self.addrs, "the witness process serves");
                consensus.set_witness_addrs(self.addrs());
                *outage = None;
            }
            sent_tls = Some(tls);
            // The process sends nothing by itself, so the read ends only when it exits.
            ensure!(
                timeout(UPDATE_INTERVAL, stream.read_u8()).await.is_err(),
                "it has exited"
            );
        }
    }
}

fn spawn(order: &str) -> anyhow::Result<(UnixStream, Pid)> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut child = Command::new(PROGRAM)
        .arg0("drover-controller")
        .args([FLAG, order])
        .stdin(OwnedFd::from(theirs.into_std()?))
        .stdout(Stdio::null())
        .spawn()?;
    let pid = child.id().expect("a child has an id until it is awaited");
    tokio::spawn(async move { child.wait().await });
    Ok((ours, Pid::from_raw(pid.try_into()?)))
}

/// Sends `update` and waits for the answer. Kills the process if it hangs.
async fn call(stream: &mut UnixStream, pid: Pid, update: &Update) -> anyhow::Result<Answer> {
    let exchange = async {
        control::send(stream, update).await?;
        control::receive::<Answer>(stream).await
    };
    let Some(answer) = unless_hung(exchange, || is_busy(pid)).await else {
        force_kill(pid);
        bail!("it does not answer");
    };
    answer.ok().context("it has exited")
}

async fn unless_hung<T>(answer: impl Future<Output = T>, is_busy: impl Fn() -> bool) -> Option<T> {
    let mut answer = pin!(answer);
    let mut idle_steps = 0;
    for _ in 0..BUSY_STEPS_MAX {
        if let Ok(answer) = timeout(SILENCE_STEP, &mut answer).await {
            return Some(answer);
        }
        idle_steps = if is_busy() { 0 } else { idle_steps + 1 };
        if idle_steps == IDLE_STEPS_MAX {
            break;
        }
    }
    None
}

/// Whether the main thread runs, or waits for a CPU or for a page of its program (proc(5)). A new process would be no faster.
fn is_busy(pid: Pid) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_some_and(|(_, state)| state.starts_with(['R', 'D']))
}

fn force_kill(pid: Pid) {
    // The process has this user, so the call fails only if it has just exited.
    let _ = kill(pid, Signal::SIGKILL);
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::{advance, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_witness_gets_more_time_than_an_idle_one() {
        for (is_busy, limit_s) in [(false, 3), (true, 30)] {
            let began = Instant::now();
            assert_eq!(unless_hung(pending::<()>(), || is_busy).await, None);
            assert_eq!(began.elapsed().as_secs(), limit_s);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pause_of_the_controller_does_not_count_as_silence() {
        let answer = async {
            advance(Duration::from_secs(600)).await;
            sleep(Duration::from_secs(1)).await;
        };
        assert_eq!(unless_hung(answer, || false).await, Some(()));
    }
}
