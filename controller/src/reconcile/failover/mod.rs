//! The task `leases`, which begins a failover: it finds out that no lease of a silent host is valid any more.
//!
//! ```text
//!   no heartbeat for lease + margin ──> query the witnesses ──> HostDown ──> the task `starts` ──> FailOverVm
//!        `leader::leases`               `witness_verdicts`      `leases`
//! ```
//!
//! | file | what |
//! | --- | --- |
//! | `leases` | plans the commands: grace periods, hosts that are down or unreachable, timed fences |
//! | `witness_verdicts` | decides from the witnesses' answers whether a host's leases have expired |
//! | `ended_runs` | decides the same for single runs of a host that the witnesses still hear |
//! | `lease_watch` | the timers and the calls to the witnesses |

mod ended_runs;
pub(super) mod lease_watch;
mod leases;
mod witness_verdicts;
