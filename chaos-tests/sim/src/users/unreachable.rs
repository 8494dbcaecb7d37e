//! The administrator deals with unreachable hosts: fences one that witnesses hear, and switches one off whose witnesses are
//! missing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::Code;
use drover_proto::v1::ConfirmHostOffRequest;
use drover_state::{State, check_takeover};
use tokio::time::sleep;

use super::client::{self, Request};
use super::{ATTEMPTS, OPEN, new_request_id, steps};
use crate::checks;
use crate::cluster::cluster;
use crate::kernel::{self, lock, random};
use crate::server::Server;
use crate::timeline;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long witnesses must be missing after the repair before they count as gone for good.
const GONE_AFTER: Duration = Duration::from_secs(20);

fn is_unreachable(state: &State, server: &Server, why: Code) -> bool {
    let reason = state.host(server.name).and_then(|host| host.unreachable.as_ref());
    reason.is_some_and(|reason| reason.code == why.as_str())
}

/// Whether a restored cluster refuses the host, because it has rebooted in the middle of its report.
pub(super) fn has_interrupted_report(server: &Server) -> bool {
    let boot_id = lock(&server.host).boot_id().unwrap_or_default().to_owned();
    let is_refused = |state: &State| {
        Some(state.awaits_report_of(server.name) && check_takeover(state, server.name, &boot_id, "").is_err())
    };
    !server.has_copy_on() && cluster().look(is_refused) == Some(true)
}

/// The confirmation is true, because the host stays off until it is answered. No copy of the host may run.
async fn switch_off_and_confirm(server: &Arc<Server>) {
    let _open = OPEN.read().await;
    timeline::fault(
        "pulled plug",
        &format!("the administrator switches {} off", server.name),
    );
    checks::note_intervention();
    let request = Request::new(ConfirmHostOffRequest {
        request_id: new_request_id(),
        name: server.name.to_owned(),
    });
    let request = request.while_off(vec![server.power_off()]);
    // After a refusal the host simply boots again.
    let _ = client::call("ConfirmHostOff", &request, ATTEMPTS).await;
}

/// Until `end`, does not wait for unreachable hosts to return.
pub async fn keep_intervening(end: Duration) {
    while kernel::now() < end {
        sleep(random::millis(500, 3_000)).await;
        for server in &cluster().servers {
            let has = |why| cluster().look(|state| Some(is_unreachable(state, server, why))) == Some(true);
            if has(Code::HeardByWitnesses) {
                steps::fence_host(server.name).await;
            } else if has(Code::WitnessesMissing) && !server.was_copied() && random::chance(40) {
                switch_off_and_confirm(server).await;
            }
        }
    }
}

/// Rescues the hosts whose witnesses will never return, such as copies of hosts. Default witnesses must not need
/// that. Also rescues hosts with an interrupted report. Call it after the repair. Never returns.
pub async fn rescue_hosts() {
    let mut stuck_since = BTreeMap::new();
    loop {
        sleep(POLL_INTERVAL).await;
        for server in &cluster().servers {
            let is_stuck = |state: &State| {
                let is_said = is_unreachable(state, server, Code::WitnessesMissing);
                Some(
                    is_said
                        && !checks::has_default_witnesses(state, server.name)
                        && checks::proven_silence(state, server).is_none(),
                )
            };
            let since = stuck_since.remove(server.name).unwrap_or_else(kernel::now);
            if cluster().look(is_stuck) != Some(true) && !has_interrupted_report(server) {
                continue;
            }
            if kernel::now() >= since + GONE_AFTER {
                switch_off_and_confirm(server).await;
            } else {
                stuck_since.insert(server.name, since);
            }
        }
    }
}
