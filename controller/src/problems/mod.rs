//! The one list of current problems, which `ctl`, REST, the console, the metrics and the notifications read.
//!
//! ```text
//!   state, leader's memory ──> Sources ──> findings by topic ──> start times, causes, silences ──> ProblemList
//! ```
//!
//! | file | what |
//! | --- | --- |
//! | `kinds` | the table of all kinds |
//! | `finding` | the input and the output of a topic |
//! | `cluster`, `hosts`, `vms`, `pools`, `ceph`, `backups` | the topics; pure |
//! | `late_runs` | VMs that are down without a failure |
//! | `causes` | which loss or maintenance explains a problem |
//! | `successions` | which problem continues the harm of another |
//! | `silences` | which silence covers a problem |
//! | `tracker` | combines the topics, remembers start times, and limits the work |
//! | `list` | the result |
//! | `board` | the published list, which `api/cluster/problem_task.rs` renews |

pub(crate) mod backups;
mod board;
mod causes;
pub(crate) mod ceph;
mod cluster;
mod finding;
mod hosts;
mod kinds;
mod late_runs;
mod list;
pub(crate) mod pools;
mod silences;
mod successions;
#[cfg(test)]
mod tests;
mod tracker;
pub(crate) mod vms;

pub use self::board::ProblemBoard;
pub(crate) use self::finding::{Controller, Sources};
pub use self::kinds::{KINDS, ProblemKind, kind};
pub use self::late_runs::TRANSITION_TIME;
pub use self::list::ProblemList;
pub(crate) use self::silences::Silences;
pub(crate) use self::successions::VM_DOWN;
pub(crate) use self::tracker::Tracker;
