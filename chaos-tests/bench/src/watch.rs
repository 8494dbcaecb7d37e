//! Watches both VMMs of a migration in progress, by the long poll that their agents use: it answers when something
//! changed, so the instant at which the target runs is known to a millisecond or two without asking all the time.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use drover_proto::v1::vmm_client::VmmClient;
use drover_proto::v1::{VmmInfo, VmmState, WatchInfoRequest};
use tokio::sync::oneshot;
use tonic::transport::{Channel, Endpoint};

use crate::result::{Sample, millis};

/// How long one poll waits.
const WAIT_MS: u32 = 500;

/// A VMM that takes longer to answer is no longer watched. A busy machine must not reach this.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// The shortest time between two polls of a migration's progress, which may change many times a second.
const CHANGE_INTERVAL: Duration = Duration::from_millis(5);

/// Between two attempts to connect to a socket that does not exist yet.
const CONNECT_INTERVAL: Duration = Duration::from_millis(2);

/// Samples kept of one migration; at one in [`CHANGE_INTERVAL`] this is some minutes.
const SAMPLES_MAX: usize = 50_000;

/// The thread that watches the VMMs.
pub struct Watch {
    ran: Receiver<Duration>,
    end: oneshot::Sender<()>,
    thread: JoinHandle<Vec<Sample>>,
}

impl Watch {
    /// Watches the VMMs in these two folders; times are counted from `begun`.
    pub fn start(begun: Instant, source: PathBuf, target: PathBuf) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("starting the watch's runtime")?;
        let (end, ended) = oneshot::channel();
        let (report_run, ran) = channel();
        let thread = std::thread::spawn(move || {
            let mut samples = Vec::new();
            // No pause between polls: the target changes its state just before it runs, and a pause would count as migration time.
            let running = follow(&target, Duration::ZERO, |info| {
                let runs = info.state() == VmmState::Running;
                if runs {
                    // This fails only if the result is no longer wanted.
                    let _ = report_run.send(begun.elapsed());
                }
                !runs
            });
            runtime.block_on(async {
                let both = async { tokio::join!(progress(begun, &source, &mut samples), running) };
                tokio::select! { _ = both => {}, _ = ended => {} }
            });
            samples
        });
        Ok(Self { ran, end, thread })
    }

    /// Waits at most `wait` for the target's vCPUs to run, and returns the time from the beginning until they did.
    pub fn await_run(&self, wait: Duration) -> Option<Duration> {
        self.ran.recv_timeout(wait).ok()
    }

    /// Ends the watch and returns the source's progress.
    pub fn stop(self) -> Result<Vec<Sample>> {
        drop(self.end);
        self.thread
            .join()
            .map_err(|_| anyhow!("the thread that watches the VMMs panicked"))
    }
}

/// Watches, from now on, for the moment in which the VMM in `dir` runs and is the source of no migration.
pub fn until_unmoved(dir: PathBuf) -> Result<JoinHandle<Result<Instant>>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("starting the watch's runtime")?;
    Ok(std::thread::spawn(move || {
        let mut at = None;
        runtime.block_on(follow(&dir, Duration::ZERO, |info| {
            if info.migration.is_none() && info.state() == VmmState::Running {
                at = Some(Instant::now());
            }
            at.is_none()
        }));
        at.context("the source ended before it was done with the migration")
    }))
}

/// Waits for the socket and connects.
async fn connect(dir: &Path) -> Option<VmmClient<Channel>> {
    let address = format!("unix://{}", dir.join("vmm.sock").display());
    let endpoint = Endpoint::from_shared(address).ok()?.timeout(ANSWER_TIMEOUT);
    loop {
        if let Ok(channel) = endpoint.connect().await {
            return Some(VmmClient::new(channel));
        }
        tokio::time::sleep(CONNECT_INTERVAL).await;
    }
}

/// Calls `on_change` with every new state of the VMM until that returns `false`, or the VMM ends. Waits `pause` between polls.
async fn follow(dir: &Path, pause: Duration, mut on_change: impl FnMut(&VmmInfo) -> bool) {
    let Some(mut client) = connect(dir).await else {
        return;
    };
    let mut seen_seq = 0;
    loop {
        let request = WatchInfoRequest {
            seen_seq,
            wait_ms: WAIT_MS,
        };
        let Ok(answer) = client.watch_info(request).await else {
            return;
        };
        let info = answer.into_inner();
        if info.seq != seen_seq && !on_change(&info) {
            return;
        }
        seen_seq = info.seq;
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
}

async fn progress(begun: Instant, source: &Path, samples: &mut Vec<Sample>) {
    follow(source, CHANGE_INTERVAL, |info| {
        let migration = info.migration.as_ref().filter(|migration| migration.outgoing);
        if let Some(progress) = migration.and_then(|migration| migration.progress.as_ref()) {
            samples.push(Sample {
                at_ms: millis(begun.elapsed()),
                sent: progress.bytes_sent,
                remaining: progress.bytes_remaining,
            });
        }
        samples.len() < SAMPLES_MAX
    })
    .await;
}
