//! The calls that a machine makes with its host's certificate while it joins.

use drover_proto::v1;
use drover_proto::v1::fleet_client::FleetClient;

use super::channels::channels;
use super::{CALL_TIMEOUT, CHECK_TIMEOUT};
use crate::context::Context;
use crate::failure::Result;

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
