//! The leader's decisions about Ceph, without IO. `api::ceph` makes the calls. See docs/internals/ceph.md.
//!
//! ```text
//!   state, time, agents' answers ──> Planner ──> commands for the log, calls to agents
//! ```
//!
//! | file | what |
//! | --- | --- |
//! | `planner` | combines the other files; `watch` is its memory of one Ceph |
//! | `observer`, `reading` | when and through which agent a Ceph is observed; one checked observation |
//! | `changes` | changes of Ceph, and their retries |
//! | `locations`, `inventory` | the host of each address; keeps the records equal to Ceph's maps |
//! | `verdict`, `gate` | whether one observation lets a host stop; the permit and the drains |
//! | `drain_start` | tells a drain from its host's next one |
//! | `flags` | `noout` |
//! | `removal_checks`, `removal` | whether a removal may begin; its steps |
//! | `problems`, `status` | the report for users |

mod changes;
mod drain_start;
mod flags;
mod gate;
mod inventory;
mod locations;
mod observer;
mod planner;
mod problems;
mod reading;
mod removal;
pub(crate) mod removal_checks;
mod status;
#[cfg(test)]
mod tests;
mod verdict;
mod watch;

use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use self::observer::AgentCall;
pub(crate) use self::planner::Planner;
pub(crate) use self::reading::{Reading, destroy_question, printable};

/// The planner of the current term, shared by its task, handlers, reconcilers and metrics.
#[derive(Debug, Default)]
pub(crate) struct CephMemory {
    pub(crate) planner: Mutex<Planner>,
    /// Wakes the task when a handler needs an observation.
    pub(crate) requested: Notify,
    /// Wakes the handlers when a call or a proposal has ended.
    pub(crate) progressed: Notify,
}
