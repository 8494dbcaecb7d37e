//! The calls that change who the controllers are, and what they know.

use std::time::Duration;

use drover_pki::ClusterCa;
use drover_proto::{BACKUP_MESSAGE_BYTES_MAX, v1};

use super::{Client, RetryPolicy, request_id};
use crate::failure::Result;

/// A backup of a large cluster takes a while.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The leader waits up to 6 s for the leases of the lost controllers.
const END_RECOVERY_TIMEOUT: Duration = Duration::from_secs(12);

impl Client {
    /// Lets a controller in; `replaces`: in place of this one, or empty.
    pub async fn add_controller(&self, name: &str, addr: &str, replaces: &str) -> Result<v1::Cluster> {
        let request = v1::AddControllerRequest {
            request_id: request_id()?,
            name: name.to_owned(),
            addr: addr.to_owned(),
            replaces: replaces.to_owned(),
            ..v1::AddControllerRequest::default()
        };
        self.plain(async |mut grpc| grpc.add_controller(request.clone()).await)
            .await
    }

    /// Entrusts the authority to the controllers.
    pub async fn set_authority(&self, ca: &ClusterCa) -> Result<v1::Cluster> {
        let request = v1::SetAuthorityRequest {
            request_id: request_id()?,
            authority: Some(v1::Authority {
                certificate: ca.cert_pem().to_owned(),
                chain: ca.chain_pem().to_owned(),
                key: ca.key_pem(),
                key_id: Vec::new(),
            }),
        };
        self.plain(async |mut grpc| grpc.set_authority(request.clone()).await)
            .await
    }

    /// Takes a controller out.
    pub async fn remove_controller(&self, name: &str) -> Result<v1::Cluster> {
        let request = v1::RemoveControllerRequest {
            request_id: request_id()?,
            name: name.to_owned(),
        };
        self.plain(async |mut grpc| grpc.remove_controller(request.clone()).await)
            .await
    }

    /// Gives a controller another address.
    pub async fn move_controller(&self, name: &str, addr: &str) -> Result<v1::Cluster> {
        let request = v1::MoveControllerRequest {
            request_id: request_id()?,
            name: name.to_owned(),
            addr: addr.to_owned(),
        };
        self.plain(async |mut grpc| grpc.move_controller(request.clone()).await)
            .await
    }

    /// All that the controllers know; `stale`: that one of them does.
    pub async fn backup(&self, stale: bool) -> Result<v1::Backup> {
        let request = v1::GetBackupRequest { allow_stale: stale };
        self.call(RetryPolicy::default(), BACKUP_TIMEOUT, async |grpc| {
            let mut grpc = grpc.max_decoding_message_size(BACKUP_MESSAGE_BYTES_MAX);
            grpc.get_backup(request).await
        })
        .await
    }

    /// Sends a piece of a backup.
    pub async fn restore_cluster(&self, data: &[u8], offset: usize, total: usize) -> Result<v1::Cluster> {
        let request = v1::RestoreClusterRequest {
            request_id: request_id()?,
            data: data.to_vec(),
            offset: offset as u64,
            total: total as u64,
        };
        self.plain(async |mut grpc| grpc.restore_cluster(request.clone()).await)
            .await
    }

    /// Waits no more for hosts that have not said what runs there.
    pub async fn end_recovery(&self) -> Result<v1::Cluster> {
        let request = v1::EndRecoveryRequest {
            request_id: request_id()?,
        };
        let ask = async |mut grpc: super::Grpc| grpc.end_recovery(request.clone()).await;
        self.call(RetryPolicy::default(), END_RECOVERY_TIMEOUT, ask).await
    }

    /// Has another controller lead.
    pub async fn step_down(&self) -> Result<v1::Cluster> {
        let request = v1::StepDownRequest {
            request_id: request_id()?,
        };
        self.plain(async |mut grpc| grpc.step_down(request.clone()).await)
            .await
    }
}
