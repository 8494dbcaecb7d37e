//! Restores a cluster from its backup, and adopts what its hosts and pools report. Begin with `restore`.

mod adoption;
pub(super) mod conflicts;
mod firewall_adoption;
pub(super) mod pool_reports;
mod reported_terms;
mod restore;
mod stray_runs;
