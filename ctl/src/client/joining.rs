//! The calls by which machines join.

use drover_pki::SigningRequest;
use drover_proto::v1;
use drover_proto::v1::fleet_client::FleetClient;

use super::channels::channels;
use super::hosts::CHECK_TIMEOUT;
use super::{CALL_TIMEOUT, Client, RetryPolicy, request_id};
use crate::args::JoinTokenArgs;
use crate::context::Context;
use crate::failure::Result;

impl Client {
    /// Creates a join token.
    pub async fn create_join_token(&self, args: &JoinTokenArgs) -> Result<v1::CreatedJoinToken> {
        let request = v1::CreateJoinTokenRequest {
            request_id: request_id()?,
            valid_ms: u64::try_from(args.valid.unwrap_or_default().as_millis()).unwrap_or(u64::MAX),
            uses: args.uses,
            controller: args.controller,
            ..v1::CreateJoinTokenRequest::default()
        };
        self.plain(async |mut grpc| grpc.create_join_token(request.clone()).await)
            .await
    }

    /// Gets this machine's certificates; the same request again uses the token only once.
    pub async fn join_cluster(&self, request: &v1::JoinClusterRequest) -> Result<v1::JoinClusterResponse> {
        self.plain(async |mut grpc| grpc.join_cluster(request.clone()).await)
            .await
    }

    /// Gets root's next certificate. This client has a controller's.
    pub async fn issue_admin_certificate(
        &self,
        key: &SigningRequest,
        policy: RetryPolicy,
    ) -> Result<v1::AdminCertificate> {
        let request = v1::IssueAdminCertificateRequest {
            signing_request: key.der().to_vec(),
        };
        self.call(policy, CALL_TIMEOUT, async |mut grpc| {
            grpc.issue_admin_certificate(request.clone()).await
        })
        .await
    }
}

/// Whether the agent of `host` has registered. `context` has that host's certificate, which may not list hosts.
pub async fn is_registered(context: &Context, host: &str) -> Result<bool> {
    for channel in channels(context)? {
        let request = v1::WatchDesiredRequest {
            host: host.to_owned(),
            ..Default::default()
        };
        let mut fleet = FleetClient::new(channel);
        if let Ok(Ok(_)) = tokio::time::timeout(CALL_TIMEOUT, fleet.watch_desired(request)).await {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Checks `host`, whose certificate `context` has. `None` if no controller does that.
pub async fn check_own_host(context: &Context, host: &str) -> Result<Option<v1::HostChecks>> {
    for channel in channels(context)? {
        let request = v1::CheckHostRequest {
            name: host.to_owned(),
        };
        let mut fleet = FleetClient::new(channel);
        if let Ok(Ok(checks)) = tokio::time::timeout(CHECK_TIMEOUT, fleet.check_own_host(request)).await {
            return Ok(Some(checks.into_inner()));
        }
    }
    Ok(None)
}
