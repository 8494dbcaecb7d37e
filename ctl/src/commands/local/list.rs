//! `ctl local list`

use std::time::Duration;

use drover_proto::v1::{KeeperStatus, VmmInfo, VmmState};
use drover_views::units::millis;
use nix::time::{ClockId, clock_gettime};
use serde::Serialize;

use super::host::Host;
use super::vmm::{Vmm, has_ended, state_name};
use crate::failure::{CliError, Result};
use crate::output::{Output, Tabular, print};
use crate::units::to_ms;

#[derive(Serialize)]
struct HostView<'a> {
    host: &'a str,
    keeper: KeeperView,
    vms: Vec<GuestView>,
}

#[derive(Default, Serialize)]
struct KeeperView {
    /// `running`, `unresponsive` or `stopped`.
    state: &'static str,
    /// Number of its witnesses.
    witnesses: usize,
    /// Number of those that answered its latest probe.
    witnesses_reached: usize,
    /// The VMs of `ctl host keep-running`.
    kept_running: Vec<String>,
}

#[derive(Serialize)]
struct GuestView {
    name: String,
    state: &'static str,
    /// Null if the VMM does not answer, as are the next two.
    epoch: Option<u64>,
    without_lease: Option<bool>,
    /// Also null for a VM without a lease, and for one that has ended.
    lease_left_ms: Option<u64>,
    pid: Option<i32>,
    #[serde(skip)]
    has_ended: bool,
}

impl GuestView {
    fn new(vmm: &Vmm, now: Duration) -> Self {
        let info = vmm.info.as_ref();
        Self {
            name: vmm.vm.clone(),
            state: state_name(vmm.state()),
            epoch: info.map(|info| info.epoch),
            without_lease: info.map(|info| info.without_lease),
            lease_left_ms: info.and_then(|info| lease_left_ms(info, now)),
            pid: vmm.socket.pid,
            has_ended: vmm.state().is_some_and(has_ended),
        }
    }
}

fn lease_left_ms(info: &VmmInfo, now: Duration) -> Option<u64> {
    let has_lease = !info.without_lease && !has_ended(info.state());
    has_lease.then(|| to_ms(Duration::from_nanos(info.deadline_boottime_ns).saturating_sub(now)))
}

impl Tabular for GuestView {
    const HEAD: &'static [&'static str] = &["NAME", "STATE", "EPOCH", "LEASE", "PID"];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        let lease = match (self.without_lease, self.lease_left_ms) {
            _ if self.has_ended => "-".to_owned(),
            (Some(true), _) => "unlimited".to_owned(),
            (_, Some(left_ms @ 1..)) => millis(left_ms),
            _ => "-".to_owned(),
        };
        vec![
            self.name.clone(),
            self.state.to_owned(),
            self.epoch
                .map_or_else(|| "-".to_owned(), |epoch| epoch.to_string()),
            lease,
            self.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string()),
        ]
    }
}

impl KeeperView {
    async fn read(host: &Host) -> Result<Self> {
        let without_status = |state| Self {
            state,
            ..Self::default()
        };
        let Some(keeper) = host.keeper().await? else {
            return Ok(without_status("stopped"));
        };
        Ok(keeper
            .status()
            .await
            .map_or_else(|_| without_status("unresponsive"), Self::running))
    }

    fn running(status: KeeperStatus) -> Self {
        let witnesses = status.terms.unwrap_or_default().witnesses;
        let unreached = status.report.unwrap_or_default().unreached_addrs;
        let reached = witnesses
            .iter()
            .filter(|witness| witness.addrs.iter().any(|addr| !unreached.contains(addr)));
        Self {
            state: "running",
            witnesses: witnesses.len(),
            witnesses_reached: reached.count(),
            kept_running: status.kept_running.into_iter().map(|run| run.vm).collect(),
        }
    }

    /// The keeper's list still has the VMs that have ended since `ctl host keep-running`.
    fn forget_ended(&mut self, vms: &[GuestView]) {
        self.kept_running
            .retain(|name| vms.iter().any(|vm| vm.name == *name && !vm.has_ended));
    }

    fn line(&self) -> String {
        let mut line = format!("keeper: {}", self.state);
        if self.witnesses > 0 {
            line += &format!(
                ", reaches {} of {} witnesses",
                self.witnesses_reached, self.witnesses
            );
        } else if self.state == "running" {
            line += ", has no witnesses";
        }
        if !self.kept_running.is_empty() {
            line += &format!(
                ", keeps {} running without a majority",
                self.kept_running.join(", ")
            );
        }
        line
    }
}

pub async fn run(host: &Host, out: Output) -> Result<()> {
    // The clock is read first: a hung process delays the output, but must not make the other leases look expired.
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME)
        .map_err(|error| CliError::io("cannot read the clock", &error.into()))?;
    let (vmms, keeper) = tokio::try_join!(host.vmms(&[]), KeeperView::read(host))?;
    let mut view = HostView {
        host: &host.name,
        keeper,
        vms: vmms.iter().map(|vmm| GuestView::new(vmm, now.into())).collect(),
    };
    view.keeper.forget_ended(&view.vms);
    if out.json() {
        return out.done(&view, "");
    }
    out.list(&view.vms)?;
    if out.is_verbose() {
        print(&format!("\n{}", view.keeper.line()))?;
    }
    if vmms.iter().any(|vmm| vmm.state() == Some(VmmState::Frozen)) {
        out.note("A frozen VM has no lease. It continues when the controllers are back, unless it has failed over.");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_that_has_ended_has_no_lease() {
        let left = |state: VmmState| {
            let info = VmmInfo {
                state: state.into(),
                deadline_boottime_ns: 3_000_000_000,
                ..VmmInfo::default()
            };
            lease_left_ms(&info, Duration::from_secs(1))
        };
        assert_eq!(left(VmmState::Running), Some(2_000));
        assert_eq!([left(VmmState::Exited), left(VmmState::Failed)], [None, None]);
    }

    #[test]
    fn a_guest_that_has_ended_is_not_kept_running() {
        let guest = |name: &str, has_ended| GuestView {
            name: name.to_owned(),
            state: "",
            epoch: None,
            without_lease: Some(true),
            lease_left_ms: None,
            pid: None,
            has_ended,
        };
        let mut keeper = KeeperView {
            kept_running: ["web", "stopped", "gone"].map(String::from).to_vec(),
            ..KeeperView::default()
        };
        keeper.forget_ended(&[guest("web", false), guest("stopped", true)]);
        assert_eq!(keeper.kept_running, ["web"]);
        assert_eq!(guest("stopped", true).row()[3], "-");
    }
}
