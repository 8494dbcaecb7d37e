//! Starts the keeper's tasks and implements the `Keeper` gRPC service.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use drover_pki::{Credentials, Link};
use drover_proto::v1::keeper_server::{self, KeeperServer};
use drover_proto::v1::{ConfigureKeeperRequest, GetKeeperStatusRequest, KeepRunningRequest, KeeperStatus};
use drover_proto::{ApiError, Code};
use drover_witness::WitnessService;
use tokio::task::JoinSet;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::exits::{LinuxExits, VmmExits};
use super::tasks::{self, Shared};
use super::vmms::follow_vmms;
use crate::util::clock::boottime_ns;

/// The inputs for starting a keeper.
pub struct KeeperSetup {
    /// The host's certificate and key. Must not be shared with the agent: the keeper sets its own revocations.
    pub credentials: Arc<Credentials>,
    /// A random number that distinguishes this keeper from earlier ones.
    pub instance: u64,
    /// See [`super::Keepers::build`].
    pub build: String,
    /// The advertised addresses (`ip:port`) of the keeper's `Witness` service.
    pub witness_addrs: Vec<String>,
    /// Creates a link to the socket in a VMM's folder. The link connects on the first call.
    #[allow(clippy::type_complexity, reason = "an alias would hide the signature")]
    pub link_to_vmm: Arc<dyn Fn(&Path) -> Link + Send + Sync>,
}

/// A running keeper. Dropping it ends its tasks.
pub struct Keeper {
    tasks: JoinSet<()>,
}

impl Keeper {
    /// Starts a keeper without terms. Also returns its services: first `Keeper` for the local socket, then `Witness`. The
    /// caller must already have bound the witness addresses.
    pub fn start(setup: KeeperSetup) -> (Self, Routes, Routes) {
        Self::start_with(setup, Arc::new(LinuxExits))
    }

    /// Like [`Keeper::start`], for VMMs that are not processes of this machine.
    pub fn start_with(setup: KeeperSetup, exits: Arc<dyn VmmExits>) -> (Self, Routes, Routes) {
        let witness = Routes::new(WitnessService::server(setup.credentials.clone()));
        let shared = Arc::new(Shared::new(setup.credentials));
        let mut tasks = JoinSet::new();
        tasks.spawn(tasks::call_witnesses(shared.clone()));
        tasks.spawn(tasks::probe_witnesses(shared.clone()));
        tasks.spawn(tasks::reload_certificate(shared.clone()));
        let link_to_vmm = setup.link_to_vmm;
        let link_to = move |folder: &Path| link_to_vmm(folder);
        tasks.spawn(follow_vmms(shared.clone(), link_to, exits));
        let identity = KeeperStatus {
            instance: setup.instance,
            build: setup.build,
            pid: std::process::id(),
            witness_addrs: setup.witness_addrs,
            ..KeeperStatus::default()
        };
        let control = Routes::new(KeeperServer::new(Control { shared, identity }));
        (Self { tasks }, control, witness)
    }

    /// Resolves with a message when a task has ended; the keeper must exit then.
    pub async fn broken(&mut self) -> String {
        match self.tasks.join_next().await {
            Some(Err(error)) => format!("a task of the keeper failed: {error}"),
            _ => "a task of the keeper ended".to_owned(),
        }
    }
}

struct Control {
    shared: Arc<Shared>,
    /// The part of the status that never changes.
    identity: KeeperStatus,
}

impl Control {
    fn status(&self) -> Response<KeeperStatus> {
        let mut status = self.identity.clone();
        self.shared.rules().describe(&mut status);
        Response::new(status)
    }
}

#[tonic::async_trait]
impl keeper_server::Keeper for Control {
    async fn get_status(&self, _: Request<GetKeeperStatusRequest>) -> Result<Response<KeeperStatus>, Status> {
        Ok(self.status())
    }

    async fn configure(
        &self,
        request: Request<ConfigureKeeperRequest>,
    ) -> Result<Response<KeeperStatus>, Status> {
        let (request, shared) = (request.into_inner(), &self.shared);
        if request.instance != self.identity.instance {
            let message = "this call is for an earlier keeper";
            return Err(ApiError::new(Code::StaleEpoch, message).field("instance").into());
        }
        let folders = request.vmm_folders.iter().cloned();
        let folders: BTreeSet<_> = folders.map(OsString::from_vec).map(PathBuf::from).collect();
        if shared.configure(&request, folders) {
            // Set revocations only if they changed, because that closes the connections to the witnesses.
            if let Some(revocations) = request.revocations
                && revocations != *shared.credentials.revocations()
            {
                shared.credentials.set_revocations(revocations);
            }
            if request.reload_certificate {
                shared.certificate_changed.notify_one();
            }
        }
        Ok(self.status())
    }

    async fn keep_running(
        &self,
        request: Request<KeepRunningRequest>,
    ) -> Result<Response<KeeperStatus>, Status> {
        let runs = request.into_inner().runs;
        let count = runs.len();
        self.shared.rules().keep_running(runs, boottime_ns())?;
        tracing::warn!(runs = count, "the runs to extend without witnesses were set");
        self.shared.extend_now.send_replace(());
        Ok(self.status())
    }
}
