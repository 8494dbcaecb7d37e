//! Holds the gRPC client and the shared state of one VMM.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use drover_pki::Link;
use drover_proto::v1::vmm_client::VmmClient;
use drover_proto::v1::{CommitParts, NicLink, SetBandwidthRequest, SlotLimits, VmmInfo, Volume};
use drover_proto::{ApiError, Code};
use tokio::sync::{Mutex, OnceCell, watch};
use tokio::time::{sleep, timeout};
use tonic::{Response, Status};

use super::id::VmmId;
use crate::host::store::{is_restored, was_granted};
use crate::util::releases::check_version;

/// Time limit of a call that a VMM answers from memory.
pub const VMM_CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit of a call that must succeed even on an overloaded host.
const VMM_SLOW_CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause after a setting that the VMM did not accept.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The state of the last grant that was sent to a VMM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// This agent has not sent a grant yet.
    Unknown,
    /// This agent has started the VMM's process, and waits for its first answer before it sends a grant.
    Starting,
    Answered,
    /// A grant is unanswered. The agent's grants to the VMM expire by `lease_end_ns` (`CLOCK_BOOTTIME`).
    Awaited {
        lease_end_ns: u64,
    },
}

/// Access to one VMM, shared by the agent's tasks.
pub struct VmmHandle {
    /// The VMM's id.
    pub id: VmmId,
    /// The VMM's folder.
    pub folder: PathBuf,
    /// The gRPC client for the VMM.
    pub client: VmmClient<Link>,
    /// The latest info that the VMM has reported.
    pub info: watch::Sender<Option<VmmInfo>>,
    /// Whether the epoch is known to belong to this VMM.
    pub epoch_confirmed: watch::Sender<bool>,
    /// The newest revision of the lease policy under which the VMM stops when its lease expires.
    pub lease_revision: watch::Sender<u64>,
    /// The VMM is no longer desired: do not start it.
    pub cancelled: AtomicBool,
    /// Whether the start waits for Ceph.
    pub(crate) stalled: AtomicBool,
    /// The process has exited.
    pub exited: AtomicBool,
    /// Held while the VM's state is reported, so that reports arrive in order.
    pub reporting: Mutex<()>,
    /// Set after the attempt to write the `granted` file, even if the write failed, timed out or was not needed.
    pub(crate) grant_noted: OnceCell<()>,
    /// The durations of the hand-over commit's steps, as measured by the leader. Set only for an incoming VMM.
    pub(crate) commit_parts: OnceLock<CommitParts>,
    /// The PID and start time of an adopted VMM's process, cached on first use.
    pub(crate) adopted_process: OnceCell<(u32, u64)>,
    /// Whether the VMM answers its grants.
    pub(crate) liveness: watch::Sender<Liveness>,
    /// Whether the cluster shows the VMM as unresponsive; `None` unless its run is desired.
    pub(crate) shown_unresponsive: watch::Sender<Option<bool>>,
    /// The desired bandwidth limit of the VMM's outgoing migration.
    pub(crate) desired_bandwidth: watch::Sender<Option<SetBandwidthRequest>>,
    /// The desired I/O limits of the disks and NICs; `None` while they are unknown.
    pub(crate) desired_io_limits: watch::Sender<Option<SlotLimits>>,
    /// The desired link states of the NICs; `None` while they are unknown.
    pub(crate) desired_links: watch::Sender<Option<Vec<NicLink>>>,
    /// The run's volumes from the last desired state. The VMM's changed-block records are stored beside these volumes.
    pub(crate) volumes: watch::Sender<Vec<Volume>>,
}

impl VmmHandle {
    /// Creates the handle for the VMM in `folder`. `link` connects to the VMM's socket.
    pub fn new(id: VmmId, folder: PathBuf, link: Link) -> Arc<Self> {
        let needs_confirmation = id.migration().is_some() || is_restored(&folder);
        let epoch_confirmed = !needs_confirmation || was_granted(&folder);
        Self::with_confirmation(id, folder, link, epoch_confirmed)
    }

    /// Like [`Self::new`], without reading the folder.
    pub(crate) fn with_confirmation(
        id: VmmId,
        folder: PathBuf,
        link: Link,
        epoch_confirmed: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            client: VmmClient::new(link),
            info: watch::Sender::new(None),
            epoch_confirmed: watch::Sender::new(epoch_confirmed),
            lease_revision: watch::Sender::new(0),
            cancelled: AtomicBool::new(false),
            stalled: AtomicBool::new(false),
            exited: AtomicBool::new(false),
            reporting: Mutex::new(()),
            grant_noted: OnceCell::new(),
            commit_parts: OnceLock::new(),
            adopted_process: OnceCell::new(),
            liveness: watch::Sender::new(Liveness::Unknown),
            shown_unresponsive: watch::Sender::new(None),
            desired_bandwidth: watch::Sender::new(None),
            desired_io_limits: watch::Sender::new(None),
            desired_links: watch::Sender::new(None),
            volumes: watch::Sender::default(),
            id,
            folder,
        })
    }

    /// Calls `correct` until it succeeds, and again after each change of `desired` or the info. Never returns.
    pub(crate) async fn follow<T, F>(&self, what: &str, desired: &watch::Sender<T>, correct: impl Fn() -> F)
    where
        F: Future<Output = Result<(), ApiError>>,
    {
        let (mut desired, mut info) = (desired.subscribe(), self.info.subscribe());
        loop {
            while let Err(fault) = correct().await {
                tracing::debug!(vmm = %self.id, "the VMM did not accept its {what}: {fault}");
                sleep(RETRY_INTERVAL).await;
            }
            tokio::select! {
                _ = desired.changed() => {}
                _ = info.changed() => {}
            }
        }
    }

    /// The last info, if the VMM ever answered.
    pub fn newest_info(&self) -> Option<VmmInfo> {
        self.info.borrow().clone()
    }

    /// Fails if the VMM has reported a version that this agent does not support.
    pub(crate) fn check_version(&self) -> Result<(), ApiError> {
        let info = self.info.borrow();
        let build = info.as_ref().and_then(|info| info.build.as_ref());
        let vm = &self.id.vm;
        let remedy = format!("the guest keeps running; run `ctl vm upgrade {vm}`, or stop and start VM {vm}");
        build.map_or(Ok(()), |build| {
            check_version("the VM's VMM", &build.version, &remedy)
        })
    }

    /// Stores the info unless a newer one is known: answers to a watch and to other calls can arrive out of order.
    pub(crate) fn note_info(&self, info: VmmInfo) {
        self.info.send_if_modified(|known| {
            let is_current = known.as_ref().is_none_or(|known| known.seq <= info.seq);
            if is_current {
                *known = Some(info);
            }
            is_current
        });
    }
}

/// Waits until the VMM's info satisfies the predicate `what`.
pub async fn wait_for_info(vmm: &VmmHandle, what: impl Fn(&VmmInfo) -> bool) -> VmmInfo {
    let mut info = vmm.info.subscribe();
    let found = info.wait_for(|info| info.as_ref().is_some_and(&what)).await;
    let found = found.expect("the handle owns the sender").clone();
    found.expect("the condition requires an info")
}

/// Calls a VMM with the long timeout, for calls that must survive an overloaded host or may wait for storage or a TAP.
pub async fn call_vmm<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, ApiError> {
    with_timeout(VMM_SLOW_CALL_TIMEOUT, call).await
}

/// Calls a VMM with a time limit.
pub async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, ApiError> {
    match timeout(limit, call).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(ApiError::from(&status)),
        Err(_) => Err(ApiError::new(Code::HostUnreachable, "the VMM does not answer")),
    }
}
