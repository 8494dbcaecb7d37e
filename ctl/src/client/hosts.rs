//! The calls that change what becomes of a host's VMs.

use std::time::Duration;

use drover_proto::v1;

use super::{Client, RetryPolicy, request_id};
use crate::failure::Result;

/// Time limit of a check of a host, which waits for its agent and then for the probes of other hosts.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(25);

impl Client {
    /// Looks for what is wrong or slow on a host.
    pub async fn check_host(&self, name: &str) -> Result<v1::HostChecks> {
        let request = v1::CheckHostRequest {
            name: name.to_owned(),
        };
        self.call(RetryPolicy::default(), CHECK_TIMEOUT, async |mut grpc| {
            grpc.check_host(request.clone()).await
        })
        .await
    }

    /// Says that nothing runs on a host which is declared down.
    pub async fn confirm_host_off(&self, name: &str) -> Result<v1::Host> {
        let request = v1::ConfirmHostOffRequest {
            request_id: request_id()?,
            name: name.to_owned(),
        };
        self.plain(async |mut grpc| grpc.confirm_host_off(request.clone()).await)
            .await
    }

    /// Ends a host's quarantine.
    pub async fn release_host(&self, name: &str) -> Result<v1::Host> {
        let request = v1::ReleaseHostRequest {
            request_id: request_id()?,
            name: name.to_owned(),
        };
        self.plain(async |mut grpc| grpc.release_host(request.clone()).await)
            .await
    }

    /// Has no more VMs placed on a host.
    pub async fn cordon_host(&self, name: &str, reason: &str) -> Result<v1::Host> {
        let request = v1::CordonHostRequest {
            request_id: request_id()?,
            name: name.to_owned(),
            reason: reason.to_owned(),
        };
        self.plain(async |mut grpc| grpc.cordon_host(request.clone()).await)
            .await
    }

    /// Has VMs placed on a host again.
    pub async fn uncordon_host(&self, name: &str) -> Result<v1::Host> {
        let request = v1::UncordonHostRequest {
            request_id: request_id()?,
            name: name.to_owned(),
        };
        self.plain(async |mut grpc| grpc.uncordon_host(request.clone()).await)
            .await
    }

    /// Has a host emptied; the request gets an id here.
    pub async fn drain_host(&self, request: v1::DrainHostRequest) -> Result<v1::Host> {
        let request = v1::DrainHostRequest {
            request_id: request_id()?,
            ..request
        };
        self.plain(async |mut grpc| grpc.drain_host(request.clone()).await)
            .await
    }

    /// Ends a drain.
    pub async fn abort_drain(&self, name: &str) -> Result<v1::Host> {
        let request = v1::AbortDrainRequest {
            request_id: request_id()?,
            name: name.to_owned(),
        };
        self.plain(async |mut grpc| grpc.abort_drain(request.clone()).await)
            .await
    }

    /// What a drain would do.
    pub async fn plan_drain(&self, name: &str) -> Result<v1::DrainPlan> {
        let request = v1::DrainHostRequest {
            name: name.to_owned(),
            ..v1::DrainHostRequest::default()
        };
        self.plain(async |mut grpc| grpc.plan_drain(request.clone()).await)
            .await
    }

    /// Gives a host back what was moved away from it: all, some, or nothing.
    pub async fn restore_host(&self, name: &str, only: &[String], none: bool) -> Result<v1::Host> {
        let request = v1::RestoreHostRequest {
            request_id: request_id()?,
            name: name.to_owned(),
            only: only.to_vec(),
            none,
        };
        self.plain(async |mut grpc| grpc.restore_host(request.clone()).await)
            .await
    }
}
