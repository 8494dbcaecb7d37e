//! Quarantine for hosts that fail repeatedly, and for VMs that seem to crash their hosts, so that neither can spread
//! through the cluster.

use drover_proto::Code;
use drover_proto::v1::{Host, ReleaseHostRequest, VmState};

use crate::apply::{Applied, Tx, reason};
use crate::event_kind;
use crate::levels::{FAILOVER, GRACE_PERIODS, WITNESSES};
use crate::limits::{HOST_LOSSES_MAX, LOSSES_WITHIN_MS, SUSPECT_HOSTS_MAX, SUSPECT_MS};
use crate::state::{State, host_of};
use crate::vms::checks::fails_over;

impl State {
    /// Whether any host is up and neither cordoned nor in quarantine.
    pub fn has_usable_host(&self) -> bool {
        self.hosts()
            .any(|host| host.is_reachable() && host.cordon.is_none() && !is_quarantined(host))
    }

    /// Whether a down host may be quarantined: another host is usable, and at most half would be in quarantine.
    fn can_spare_host(&self) -> bool {
        let quarantined = self.hosts().filter(|host| is_quarantined(host)).count();
        self.has_usable_host() && (quarantined + 1) * 2 <= self.hosts.len()
    }

    fn counts_losses(&self) -> bool {
        self.feature_level >= FAILOVER && self.grace_period().is_none() && self.shutdown().is_none()
    }
}

fn is_quarantined(host: &Host) -> bool {
    host.quarantined_ms != 0
}

impl Tx<'_> {
    pub(super) fn record_host_loss(&mut self, name: &str) {
        if !self.state.counts_losses() {
            return;
        }
        let now_ms = self.now_ms;
        let is_needed = self.state.feature_level >= GRACE_PERIODS && !self.state.can_spare_host();
        // Do not count the loss of a cordoned host, which may be down for maintenance.
        let Some(host) = self
            .state
            .hosts
            .get_mut(name)
            .filter(|host| host.cordon.is_none())
        else {
            return;
        };
        host.lost_ms
            .retain(|lost_ms| now_ms.saturating_sub(*lost_ms) < LOSSES_WITHIN_MS);
        host.lost_ms.push(now_ms);
        if host.lost_ms.len() < HOST_LOSSES_MAX || host.quarantined_ms != 0 {
            return;
        }
        if is_needed {
            host.lost_ms.remove(0);
            return;
        }
        host.lost_ms.clear();
        host.quarantined_ms = now_ms;
        let message = format!(
            "{name} was lost {HOST_LOSSES_MAX} times within an hour and is in quarantine: it gets no VMs until it has been up for an hour or you release it: ctl host release {name}"
        );
        self.host_event(event_kind!("host.quarantined"), name, message);
    }

    pub(crate) fn release_host(&mut self, release: &ReleaseHostRequest) -> Applied {
        let name = &release.name;
        let host = self.known_host("name", name)?;
        if std::mem::take(&mut host.quarantined_ms) != 0 {
            host.lost_ms.clear();
            let caller = self.caller;
            let message = format!("{caller} released {name} from quarantine");
            self.host_event(event_kind!("host.released"), name, message);
        }
        Ok(self.host_response(name))
    }

    /// Counts a VM whose host was lost shortly after its start. After several different hosts in a row, the VM is not
    /// restarted automatically.
    pub(super) fn count_host_loss(&mut self, name: &str) {
        if !self.state.counts_losses() {
            return;
        }
        let now_ms = self.now_ms;
        let counts_distinct = self.state.feature_level >= GRACE_PERIODS;
        let vm = self.vm_mut(name);
        let soon = now_ms.saturating_sub(vm.started_ms) < SUSPECT_MS;
        if !soon {
            vm.hosts_lost = 0;
        } else if vm.hosts_lost == 0 || vm.last_lost_host != host_of(vm) {
            vm.hosts_lost += 1;
        }
        if counts_distinct {
            vm.last_lost_host = host_of(vm).to_owned();
        }
        // VMs without high availability are not restarted automatically anyway.
        if fails_over(vm) && vm.state() == VmState::Unknown {
            self.block_if_suspect(name);
        }
    }

    /// Resets the VM's count of consecutive host losses, because a run ended while its host was alive.
    pub(crate) fn forget_host_losses(&mut self, name: &str) {
        if self.state.feature_level >= WITNESSES {
            self.vm_mut(name).hosts_lost = 0;
        }
    }

    /// Resets the host loss count after a long run. Call before the state changes. Time in `Unknown` is not run time.
    pub(crate) fn forget_host_losses_after_long_run(&mut self, name: &str) {
        let now_ms = self.now_ms;
        let vm = self.vm_mut(name);
        let runs = matches!(vm.state(), VmState::Running | VmState::Paused);
        if runs && now_ms.saturating_sub(vm.started_ms) >= SUSPECT_MS {
            self.forget_host_losses(name);
        }
    }

    /// Blocks automatic restarts if the VM may have crashed its hosts; returns whether it did.
    pub(crate) fn block_if_suspect(&mut self, name: &str) -> bool {
        let vm = self.vm_mut(name);
        if vm.hosts_lost < SUSPECT_HOSTS_MAX {
            return false;
        }
        let message = format!(
            "{} hosts in a row were lost within a minute after starting {name}, most recently {}: it is not restarted automatically; start it with: ctl vm start {name}",
            vm.hosts_lost,
            host_of(vm)
        );
        self.run_failed(name, reason(Code::Held, message));
        true
    }
}
