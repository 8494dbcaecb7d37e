//! The administrator holds the feature level during an upgrade.

use std::time::Duration;

use drover_proto::feature_hold;
use tokio::time::sleep;

use super::client::{self, Request};
use super::{ATTEMPTS, OPEN, new_request_id};

/// Holds the level for `period`, if the cluster accepts that. Returns when the hold is in force.
pub async fn hold_level(period: Duration) -> bool {
    let hold = Request::new(feature_hold::hold(new_request_id()));
    let is_held = client::call("CreateUser", &hold, ATTEMPTS).await.is_ok();
    tokio::spawn(async move {
        sleep(period).await;
        let _open = OPEN.read().await;
        let release = Request::new(feature_hold::release(new_request_id()));
        // After a failure the run ends at the old level.
        let _ = client::call("DeleteUser", &release, ATTEMPTS).await;
    });
    is_held
}
