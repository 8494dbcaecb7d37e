//! An in-process keeper that calls witnesses but serves none, for the simulated hosts of the scale benchmark.
//!
//! It has the keeper's rules and its calls to witnesses. Function calls replace the sockets of the agent and of one VMM,
//! because a thousand simulated hosts share the CPUs with the system under test.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use drover_pki::Credentials;
use drover_proto::v1::{ConfigureKeeperRequest, GrantRequest, KeeperStatus, VmmInfo};
use tokio::time::timeout;

use super::tasks::{self, Shared};
use crate::util::clock::boottime_ns;

/// Placeholder folder of the only VMM. It is never opened.
const FOLDER: &str = "vmm";

/// A keeper with one VMM, and without the service `Witness`.
pub struct EmbeddedKeeper {
    shared: Arc<Shared>,
}

impl EmbeddedKeeper {
    /// Creates a keeper that has no lease terms yet.
    pub fn new(credentials: Arc<Credentials>) -> Self {
        let shared = Arc::new(Shared::new(credentials));
        // The one VMM stands for all runs of its host.
        shared.rules().omits_runs = true;
        Self { shared }
    }

    /// Applies the request's lease terms, witness survey and heartbeat times.
    pub fn configure(&self, request: &ConfigureKeeperRequest) {
        self.shared
            .configure(request, BTreeSet::from([PathBuf::from(FOLDER)]));
    }

    /// The keeper's status, without its constant identity fields.
    pub fn status(&self) -> KeeperStatus {
        let mut status = KeeperStatus::default();
        self.shared.rules().describe(&mut status);
        status
    }

    /// Runs the keeper forever. The callbacks `info` and `grant` replace the VMM's `WatchInfo` and `Grant` calls.
    pub async fn run(&self, info: impl Fn() -> VmmInfo, grant: impl Fn(GrantRequest) -> VmmInfo) {
        let (shared, folder) = (&self.shared, Path::new(FOLDER));
        let mut extend_now = shared.extend_now.subscribe();
        let follow = async move {
            loop {
                let read = info();
                let extension = shared.rules().read(folder, &read, boottime_ns());
                if let Some(extension) = extension {
                    let extended = grant(extension);
                    shared.rules().extended(folder, &extended, boottime_ns());
                }
                shared.reschedule.notify_one();
                let pause = shared.rules().poll_interval(folder, boottime_ns());
                let _ = timeout(pause, extend_now.changed()).await;
            }
        };
        tokio::select! {
            biased;
            () = tasks::call_witnesses(shared.clone()) => {}
            () = tasks::probe_witnesses(shared.clone()) => {}
            () = follow => {}
        }
    }
}
