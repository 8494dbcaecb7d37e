//! Holding a cluster's processes at pause points, and waiting for them there.

use std::time::{Duration, Instant};

use drover_proto::v1::{OperationRecord, OperationState};

use super::{CONTROLLERS, Cluster, ClusterProcess};
use crate::{await_some, slowed};

/// The time between two queries of the operations. Most points are reached before the first one.
const QUERY_INTERVAL: Duration = Duration::from_millis(500);
/// How long after the success of an operation a process may still reach a point. For example, a migration is done without
/// waiting for its source.
const LAG_MAX: Duration = Duration::from_secs(10);

impl Cluster {
    /// The processes that can reach `point`: the hosts for a VMM's or agent's point, the controllers for a leader's.
    fn processes_of(&self, point: &str) -> &[ClusterProcess] {
        if point.starts_with("controller.") {
            &self.controllers
        } else {
            &self.hosts
        }
    }

    /// From now on every process that reaches `point` waits there.
    pub fn hold(&self, point: &str) {
        self.processes_of(point)
            .iter()
            .for_each(|process| process.points.hold(point));
    }

    /// Waits until a process has reached `point`.
    ///
    /// # Panics
    /// With the outcome of the migration or operation that began after [`Cluster::hold`], if it ends without reaching the point.
    pub fn await_reached(&self, point: &str) {
        self.await_reached_checking(point, || ());
    }

    /// [`Cluster::await_reached`], which calls `check` before each look at the point.
    pub fn await_reached_checking(&self, point: &str, mut check: impl FnMut()) {
        let held_ms = self.processes_of(point)[0].points.held_since_ms(point);
        let (mut queried, mut last_active) = (Instant::now(), Instant::now());
        let (mut operations, mut controller) = (Vec::new(), 0);
        await_some(&format!("a process to reach {point}"), || {
            check();
            // The operations are older than this look, so their end cannot hide a point that was reached.
            if self.reached(point) {
                return Ok(());
            }
            match last_ended(&operations) {
                None => last_active = Instant::now(),
                Some(last) => assert!(
                    last.state() == OperationState::Succeeded && last_active.elapsed() < slowed(LAG_MAX),
                    "{} ({}) ended before a process reached {point}: {:?}, {:?}",
                    last.id,
                    last.title,
                    last.state(),
                    last.reason
                ),
            }
            if queried.elapsed() >= slowed(QUERY_INTERVAL) {
                operations = self.client.operations_at(controller).unwrap_or_else(|_| {
                    controller = (controller + 1) % CONTROLLERS;
                    Vec::new()
                });
                operations.retain(|operation| is_active(operation) || operation.created_ms >= held_ms);
                queried = Instant::now();
            }
            Err(format!("operations {operations:?}"))
        });
    }

    /// Whether a process has reached `point` since it was held.
    pub fn reached(&self, point: &str) -> bool {
        self.processes_of(point)
            .iter()
            .any(|process| process.points.reached(point))
    }

    /// Lets the processes at `point` continue.
    pub fn release(&self, point: &str) {
        self.processes_of(point)
            .iter()
            .for_each(|process| process.points.release(point));
    }
}

fn is_active(operation: &OperationRecord) -> bool {
    matches!(
        operation.state(),
        OperationState::Running | OperationState::Undoing
    )
}

/// The operation that has ended last, if all have ended. Those that are part of another one do not count.
fn last_ended(operations: &[OperationRecord]) -> Option<&OperationRecord> {
    if operations.iter().any(is_active) {
        return None;
    }
    let whole = operations.iter().filter(|operation| operation.parent.is_empty());
    whole.max_by_key(|operation| operation.changed_ms)
}
