//! The rule `ready-means-current`: a controller that reports ready has a state that was current at most 10 s ago.

use std::time::Duration;

use super::Memory;
use crate::cluster::cluster;
use crate::kernel;
use crate::timeline::violation;

const AGE_MAX: Duration = Duration::from_secs(10);

impl Memory {
    pub(super) fn check_readiness(&self) {
        for controller in cluster().controllers() {
            let process = controller.process().filter(|process| !process.is_paused());
            let Some((process, consensus)) = process.zip(controller.consensus()) else {
                continue;
            };
            let index = consensus.read_at(|index, _| index);
            let Some((missing, applied)) = self.log.first_applied.range(index + 1..).next() else {
                continue;
            };
            let age = kernel::now().saturating_sub(*applied);
            if age > AGE_MAX && process.enter(|| consensus.check_fresh().is_ok()) {
                violation(
                    "ready-means-current",
                    format!(
                        "{} is ready, but lacks entry {missing} of {age:.1?} ago",
                        controller.name
                    ),
                );
            }
        }
    }
}
