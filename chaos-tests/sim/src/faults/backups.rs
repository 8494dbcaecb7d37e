//! The further faults of runs with VM backups.

use super::Fault;
use crate::backups::store::Trouble;
use crate::cluster::cluster;
use crate::kernel::random;

pub(super) async fn outage(fault: Fault) {
    let _trouble = Trouble::outage();
    fault.last("the backup stores are unreachable").await;
}

pub(super) async fn hang(fault: Fault) {
    let _trouble = Trouble::hang();
    fault.last("the backup stores hang").await;
}

/// The cluster's time follows, so policies meet their next times early, or past ones again.
pub(super) async fn time_step(fault: Fault) {
    let step_s = random::one_of([-50, 50, 50, 86_400]);
    for machine in cluster().controller_machines() {
        machine.step_wall_clock(step_s * 1_000);
    }
    fault.begin(&format!("the clocks of all controllers step by {step_s} s"));
}
