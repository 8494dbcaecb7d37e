//! Reads that many commands need.

use std::sync::atomic::Ordering::Relaxed;

use drover_proto::levels::Since;
use drover_proto::{Code, rpc, v1};
use drover_views::{CephView, VolumeView};
use futures_util::future::LocalBoxFuture;

use super::{CALL_TIMEOUT, Client, RetryPolicy};
use crate::failure::{CliError, Exit, Result};

impl Client {
    /// Refuses a field above the cluster's feature level. An older controller would drop it, and report success.
    pub fn check_level(&self, field: Option<Since>) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Some(field) = field else { return Ok(()) };
            if self.known_level.load(Relaxed) < field.level {
                let level = self.feature_level().await?;
                self.known_level.store(level, Relaxed);
                field.check(level)?;
            }
            Ok(())
        })
    }

    /// The cluster's feature level.
    pub async fn feature_level(&self) -> Result<u32> {
        Ok(self.ask::<rpc::WhoAmI>(Default::default()).await?.feature_level)
    }

    /// The controllers and the leader.
    pub async fn cluster(&self, allow_stale: bool, policy: RetryPolicy) -> Result<v1::Cluster> {
        let request = v1::GetClusterRequest {
            allow_stale,
            with_spare: false,
        };
        self.ask_with::<rpc::GetCluster>(request, policy, CALL_TIMEOUT)
            .await
    }

    /// All hosts.
    pub async fn hosts(&self, policy: RetryPolicy) -> Result<Vec<v1::Host>> {
        let answer = self.ask_with::<rpc::ListHosts>(Default::default(), policy, CALL_TIMEOUT);
        Ok(answer.await?.hosts)
    }

    /// One host.
    pub async fn host(&self, name: &str) -> Result<v1::Host> {
        let request = v1::GetHostRequest {
            name: name.to_owned(),
            allow_stale: false,
        };
        self.ask::<rpc::GetHost>(request).await
    }

    /// The status of Ceph. The leader waits some seconds for Ceph's answer.
    pub async fn ceph(&self) -> Result<CephView> {
        let answer =
            self.ask_with::<rpc::GetCeph>(Default::default(), RetryPolicy::default(), CALL_TIMEOUT * 2);
        Ok(answer.await?.into())
    }

    /// All VMs.
    pub async fn vms(&self, policy: RetryPolicy) -> Result<Vec<v1::Vm>> {
        let answer = self.ask_with::<rpc::ListVms>(Default::default(), policy, CALL_TIMEOUT);
        Ok(answer.await?.vms)
    }

    /// One VM.
    pub async fn vm(&self, name: &str) -> Result<v1::Vm> {
        let request = v1::GetVmRequest {
            name: name.to_owned(),
            ..Default::default()
        };
        self.ask::<rpc::GetVm>(request).await
    }

    /// One VM; `None` if it does not exist.
    pub async fn find_vm(&self, name: &str) -> Result<Option<v1::Vm>> {
        match self.vm(name).await {
            Err(failure) if failure.code == Code::VmNotFound.as_str() => Ok(None),
            found => found.map(Some),
        }
    }

    /// All volumes, by name.
    pub async fn volumes(&self) -> Result<Vec<v1::Volume>> {
        Ok(self.ask::<rpc::ListVolumes>(Default::default()).await?.volumes)
    }

    /// The current state of a volume. Fails if it was deleted, even if another one has its name.
    pub async fn volume_again(&self, earlier: &VolumeView) -> Result<VolumeView> {
        let mut volumes = self.volumes().await?.into_iter();
        let found = volumes.find(|now| now.name == earlier.name && now.created_ms == earlier.created_ms);
        found.map(VolumeView::from).ok_or_else(|| {
            let message = format!("{} was deleted in the meantime", earlier.name);
            CliError::with_code(Exit::Refused, Code::VolumeNotFound, message)
        })
    }

    /// One snapshot of a VM, by its name or ID.
    pub async fn snapshot(&self, vm: &str, name: &str) -> Result<v1::Snapshot> {
        let request = v1::GetSnapshotRequest {
            vm: vm.to_owned(),
            name: name.to_owned(),
            allow_stale: false,
        };
        self.ask::<rpc::GetSnapshot>(request).await
    }

    /// The migrations of a VM, or all if `vm` is empty; newest first.
    pub async fn migrations(&self, vm: &str) -> Result<Vec<v1::Migration>> {
        let request = v1::ListMigrationsRequest {
            vm: vm.to_owned(),
            allow_stale: false,
        };
        Ok(self.ask::<rpc::ListMigrations>(request).await?.migrations)
    }

    /// The events of `subject`, or all if it is empty, after `after_seq`. Waits up to `wait_ms` for one.
    pub async fn events(
        &self,
        subject: &str,
        after_seq: u64,
        wait_ms: u32,
    ) -> Result<v1::ListEventsResponse> {
        let request = v1::ListEventsRequest {
            after_seq,
            wait_ms,
            limit: 0,
            subject: subject.to_owned(),
        };
        self.ask::<rpc::ListEvents>(request).await
    }
}
