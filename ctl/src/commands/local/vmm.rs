//! One VMM of this host.

use std::path::PathBuf;
use std::time::Duration;

use drover_proto::data_folder::VMM_SOCKET;
use drover_proto::v1::vmm_client::VmmClient;
use drover_proto::v1::{VmmInfo, VmmState, WatchInfoRequest};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::socket::{CALL_TIMEOUT, Socket, ask};
use crate::failure::Result;

/// A VMM that listens on its socket.
pub struct Vmm {
    pub vm: String,
    pub folder: PathBuf,
    /// Its info when it was found; `None` if it did not answer.
    pub info: Option<VmmInfo>,
    pub socket: Socket,
}

impl Vmm {
    /// The VMM in `folder`; `None` if it does not run.
    pub async fn find(vm: String, folder: PathBuf) -> Result<Option<Self>> {
        let Some(socket) = Socket::open(&folder, VMM_SOCKET).await? else {
            return Ok(None);
        };
        let mut vmm = Self {
            vm,
            folder,
            info: None,
            socket,
        };
        vmm.info = vmm.read_info().await.ok();
        Ok(Some(vmm))
    }

    pub fn client(&self) -> VmmClient<Channel> {
        VmmClient::new(self.socket.channel.clone())
    }

    /// The answer to `call`, which the VMM may delay by `wait`.
    pub async fn ask<T>(
        &self,
        wait: Duration,
        call: impl Future<Output = std::result::Result<Response<T>, Status>>,
    ) -> Result<T> {
        ask(&format!("the VMM of {}", self.vm), wait + CALL_TIMEOUT, call).await
    }

    /// Its info now.
    pub async fn read_info(&self) -> Result<VmmInfo> {
        let request = WatchInfoRequest {
            seen_seq: u64::MAX,
            wait_ms: 0,
        };
        self.ask(Duration::ZERO, self.client().watch_info(request)).await
    }

    /// Whether its process has ended.
    pub async fn is_gone(&self) -> bool {
        matches!(Socket::open(&self.folder, VMM_SOCKET).await, Ok(None))
    }

    /// Its state when it was found; `None` if it did not answer.
    pub fn state(&self) -> Option<VmmState> {
        self.info.as_ref().map(VmmInfo::state)
    }

    /// Whether it only takes part in the migration of a guest that another VMM runs, or may run. Ending it could lose that guest.
    pub fn serves_other_vmm(&self) -> bool {
        self.info.as_ref().is_some_and(|info| match info.state() {
            VmmState::Incoming | VmmState::Ready | VmmState::PostCopySource => true,
            VmmState::HandedOver => info
                .migration
                .as_ref()
                .is_some_and(|migration| migration.post_copy),
            _ => false,
        })
    }
}

/// The name of a VMM's state; `None` stands for a VMM that does not answer.
pub fn state_name(state: Option<VmmState>) -> &'static str {
    match state {
        None => "unresponsive",
        Some(VmmState::Unspecified) => "unknown",
        Some(VmmState::Waiting) => "starting",
        Some(VmmState::Incoming | VmmState::Ready) => "incoming",
        Some(VmmState::Running) => "running",
        Some(VmmState::Frozen) => "frozen",
        Some(VmmState::HandedOver | VmmState::PostCopySource) => "outgoing",
        Some(VmmState::Failed) => "failed",
        Some(VmmState::Exited) => "stopped",
    }
}

/// Whether the guest will never run again in this VMM, which stays until the agent has reported that.
pub fn has_ended(state: VmmState) -> bool {
    matches!(state, VmmState::Exited | VmmState::Failed)
}
