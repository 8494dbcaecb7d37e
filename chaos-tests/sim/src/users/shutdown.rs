//! The administrator ends the cluster shutdowns that users have begun.

use std::time::Duration;

use drover_proto::v1::{ShutdownPhase, StartClusterRequest};
use drover_state::State;
use tokio::time::sleep;

use super::client::{self, Request};
use super::new_request_id;
use crate::cluster::cluster;
use crate::kernel::random;
use crate::server::Server;
use crate::timeline::{self, note};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Whenever all guests have stopped, reboots the hosts or starts the cluster. Never returns.
pub async fn end_shutdowns() {
    let mut reboots = random::chance(50);
    let has_stopped = |state: &State| Some(state.shutdown()?.phase() == ShutdownPhase::Stopped);
    loop {
        sleep(POLL_INTERVAL).await;
        if cluster().look(has_stopped) != Some(true) {
            continue;
        }
        if std::mem::take(&mut reboots) {
            note!("admin: reboots all hosts");
            let off: Vec<_> = cluster().servers.iter().map(Server::power_off).collect();
            sleep(POLL_INTERVAL).await;
            drop(off);
            while cluster().look(|state| Some(state.shutdown().is_none())) != Some(true) {
                sleep(POLL_INTERVAL).await;
            }
            timeline::met("shutdown ends after a reboot");
        } else {
            let request = Request::new(StartClusterRequest {
                request_id: new_request_id(),
            });
            // After a failure the next round tries again.
            let _ = client::call("StartCluster", &request, 1).await;
        }
    }
}
