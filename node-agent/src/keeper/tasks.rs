//! The keeper's tasks that call witnesses and reload the certificate. They run forever and independently of each other.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use drover_pki::Credentials;
use drover_proto::v1::ConfigureKeeperRequest;
use drover_witness::{WitnessLinks, probe_timeout};
use futures_util::StreamExt;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::rules::{PROBE_INTERVAL_MIN, Rules};
use crate::util::clock::boottime_ns;

/// Pause after the certificate could not be loaded.
const RELOAD_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Rounds with the same outcome are logged at most this often.
const LOG_INTERVAL_NS: u64 = 60_000_000_000;

/// The state that the keeper's tasks and its service share.
pub(super) struct Shared {
    pub(super) credentials: Arc<Credentials>,
    links: WitnessLinks,
    rules: Mutex<Rules>,
    pub(super) folders: watch::Sender<BTreeSet<PathBuf>>,
    /// Signals that the time of the next round may have changed.
    pub(super) reschedule: Notify,
    probe_now: Notify,
    /// Makes each VMM task poll its VMM immediately.
    pub(super) extend_now: watch::Sender<()>,
    pub(super) certificate_changed: Notify,
}

impl Shared {
    pub(super) fn new(credentials: Arc<Credentials>) -> Self {
        Self {
            links: WitnessLinks::new(credentials.clone()),
            credentials,
            rules: Mutex::default(),
            folders: watch::Sender::default(),
            reschedule: Notify::new(),
            probe_now: Notify::new(),
            extend_now: watch::Sender::default(),
            certificate_changed: Notify::new(),
        }
    }

    pub(super) fn rules(&self) -> MutexGuard<'_, Rules> {
        self.rules.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`Rules::configure`].
    pub(super) fn configure(&self, request: &ConfigureKeeperRequest, folders: BTreeSet<PathBuf>) -> bool {
        let mut rules = self.rules();
        let (probed, lease_ns) = (rules.to_probe(), rules.shortest_lease_ns());
        let pause = rules.probe_pause();
        if !rules.configure(request, &folders) {
            return false;
        }
        // Probe now if the peers changed or the interval got shorter, as it does with the first VMM.
        if rules.to_probe() != probed || rules.probe_pause() < pause {
            self.probe_now.notify_one();
        }
        // A shorter lease shortens the VMMs' poll intervals, so poll now.
        if rules.shortest_lease_ns() < lease_ns {
            self.extend_now.send_replace(());
        }
        if *self.folders.borrow() != folders {
            self.folders.send_replace(folders);
        }
        self.reschedule.notify_one();
        true
    }
}

/// Runs the witness rounds. Calls still in flight when a round is decided are not cancelled.
pub(super) async fn call_witnesses(shared: Arc<Shared>) {
    let shared = &*shared;
    let mut in_flight = FuturesUnordered::new();
    let mut logged: Option<(bool, u64)> = None;
    loop {
        let now_ns = boottime_ns();
        let calls = shared.rules().begin_round(now_ns);
        if let Some(calls) = calls {
            let (round, limit, runs) = (calls.round, calls.timeout, calls.runs.clone());
            for (witness, delay) in calls.with_delays() {
                let runs = runs.clone();
                in_flight.push(async move {
                    if !delay.is_zero() {
                        sleep(delay).await;
                        if !shared.rules().is_open(round) {
                            return None;
                        }
                    }
                    let limit = limit.saturating_sub(delay);
                    let outcome = match &runs {
                        Some(runs) => shared.links.hear_runs(&witness, runs, limit).await,
                        None => shared.links.hear(&witness, limit).await,
                    };
                    Some((round, witness, outcome))
                });
            }
        }
        let next_ns = shared.rules().next_round_ns(now_ns);
        let pause = Duration::from_nanos(next_ns.unwrap_or(0).saturating_sub(now_ns));
        let answer = tokio::select! {
            biased;
            Some(answer) = in_flight.next() => answer,
            () = shared.reschedule.notified() => continue,
            () = sleep(pause), if next_ns.is_some() => continue,
        };
        let Some((round, witness, outcome)) = answer else {
            continue;
        };
        let now_ns = boottime_ns();
        let Some(is_heard) = shared.rules().answered(round, &witness, outcome.is_ok(), now_ns) else {
            continue;
        };
        if is_heard {
            shared.extend_now.send_replace(());
        }
        if logged.is_none_or(|(was_heard, at_ns)| was_heard != is_heard || now_ns > at_ns + LOG_INTERVAL_NS) {
            logged = Some((is_heard, now_ns));
            match outcome {
                Err(fault) => tracing::warn!("no majority of witnesses hears this host: {fault}"),
                Ok(()) if is_heard => {
                    tracing::info!("heartbeats are late; extending leases through witnesses")
                }
                Ok(()) => tracing::warn!("no majority of witnesses hears this host"),
            }
        }
    }
}

/// Probes the witnesses and the survey's candidates, which also keeps the connections to them open.
pub(super) async fn probe_witnesses(shared: Arc<Shared>) {
    // All hosts learn of new witnesses at once. A per-host offset of the first pause avoids synchronized probes.
    let phase = blake3::hash(shared.credentials.identity().name.as_bytes()).as_bytes()[0];
    let first_pause = PROBE_INTERVAL_MIN * u32::from(phase) / u32::from(u8::MAX);
    let mut are_new = false;
    loop {
        let (survey, witnesses) = shared.rules().to_probe();
        shared.links.keep_only(&witnesses);
        let limit = probe_timeout(Duration::from_nanos(shared.rules().lease_ns()));
        let mut probes = Vec::new();
        for witness in &witnesses {
            probes.push(shared.links.unreached_addrs(witness, limit));
        }
        let unreached = join_all(probes).await;
        shared
            .rules()
            .probed(survey, unreached.iter().flatten().cloned().collect());
        // Keep a call pending to drive each handshake, or a busy witness would time the handshake out before the next probe.
        let mut handshakes = Vec::new();
        for (witness, _) in witnesses
            .iter()
            .zip(unreached)
            .filter(|(_, addrs)| !addrs.is_empty())
        {
            handshakes.push(shared.links.unreached_addrs(witness, PROBE_INTERVAL_MIN));
        }
        let pause = if are_new {
            first_pause
        } else {
            shared.rules().probe_pause()
        };
        are_new = tokio::select! {
            biased;
            () = shared.probe_now.notified() => true,
            _ = join(join_all(handshakes), sleep(pause)) => false,
        };
    }
}

/// Loads the certificate's files on another thread whenever the agent asks for it.
pub(super) async fn reload_certificate(shared: Arc<Shared>) {
    loop {
        shared.certificate_changed.notified().await;
        let credentials = shared.credentials.clone();
        if let Ok(Err(error)) = spawn_blocking(move || credentials.refresh()).await {
            tracing::warn!("cannot load the host's certificate: {error}; retrying");
            let _ = timeout(RELOAD_RETRY_INTERVAL, shared.certificate_changed.notified()).await;
            shared.certificate_changed.notify_one();
        }
    }
}
