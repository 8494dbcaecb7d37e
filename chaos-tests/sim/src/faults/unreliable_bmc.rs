//! The BMC of a lost host refuses valid logins, or executes `ForceOff` late.

use std::time::Duration;

use drover_state::State;
use drover_state::fencing::POWER_CUT_DELAY_MS;
use tokio::time::sleep;

use super::aimed::{holds, host_of_unleased_guest};
use super::{Fault, network};
use crate::bmc;
use crate::cluster::{cluster, until};
use crate::kernel::random;
use crate::timeline::note;
use crate::users::steps;

/// A host with a guest without a lease is cut off until its power cut is ordered. The leader may die while its command is on
/// the way, and the host may return before the command arrives.
pub(super) async fn cut(mut fault: Fault) {
    let Some(server) = host_of_unleased_guest().await else {
        return;
    };
    steps::set_bmc(server.name).await;
    if random::chance(50) {
        let time = random::millis(10_000, 20_000);
        note!("fault: BMCs refuse logins for {time:?}");
        bmc::refuse_logins_for(time);
    }
    let delay = random::millis(0, 25_000);
    note!("fault: commands to BMCs take {delay:?} longer");
    bmc::set_command_delay(delay);
    let is_ordered = |state: &State| {
        let bmc = state.host(server.name).and_then(|host| host.bmc.as_ref());
        bmc.is_some_and(|bmc| bmc.ordered)
    };
    fault.duration = Duration::from_millis(POWER_CUT_DELAY_MS + 30_000);
    let ordered = async {
        until(fault.duration, || holds(is_ordered)).await;
        sleep(random::millis(100, 1_000)).await;
    };
    tokio::select! {
        biased;
        () = network::cut_off(&fault, server.machine) => {}
        () = ordered => note!("fault: {} is reachable again", server.name),
    }
    bmc::set_command_delay(Duration::ZERO);
    if let Some((leader, _)) = cluster().leader().filter(|_| random::chance(60)) {
        let _down = leader.kill();
        fault.duration = random::millis(500, 3_000);
        fault.last(&format!("the leader {} is dead", leader.name)).await;
    }
}
