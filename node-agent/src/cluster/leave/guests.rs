//! Shuts this host's guests down through their VMMs' sockets, without controllers and without the agent.
//!
//! This module sends no grants. A guest whose lease the keeper extends shuts down normally. One with an expired lease stays
//! frozen, because its VM may already run elsewhere.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use drover_proto::Code;
use drover_proto::v1::vmm_client::VmmClient;
use drover_proto::v1::{PowerButtonRequest, VmmState, WatchInfoRequest};
use futures_util::future::join_all;

use crate::host::background::within;
use crate::host::store::{folder_of, note_host_left, open_vmms};
use crate::vmm::handle::{VMM_CALL_TIMEOUT, with_timeout};
use crate::vmm::id::VmmId;
use crate::vmm::processes::linux::link_to;

/// Time limit to list the VMMs.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for recording that the VM must restart; the power button is then pressed anyway.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Guests<'a> {
    data_dir: &'a Path,
    asked: BTreeSet<VmmId>,
}

enum Guest {
    Gone,
    Frozen,
    Asked,
    NotAsked,
}

/// The VMs whose guests have not shut down.
#[derive(Default)]
pub(super) struct Remaining {
    pub(super) running: Vec<String>,
    frozen: Vec<String>,
}

impl<'a> Guests<'a> {
    pub(super) fn new(data_dir: &'a Path) -> Self {
        Self {
            data_dir,
            asked: BTreeSet::new(),
        }
    }

    /// Presses each running guest's power button once. With `again`, includes guests whose button the cluster has pressed.
    pub(super) async fn press_power_buttons(&mut self, again: bool) -> anyhow::Result<Remaining> {
        let data_dir = self.data_dir.to_owned();
        let listed = within(LIST_TIMEOUT, move || open_vmms(&data_dir)).await;
        let ids = listed.context("cannot find the guests: the data folder hangs")??;
        let guests = join_all(ids.iter().map(|id| self.press(id, again))).await;
        let mut remaining = Remaining::default();
        for (id, guest) in ids.into_iter().zip(guests) {
            match guest {
                Guest::Gone => {}
                Guest::Frozen => remaining.frozen.push(id.vm),
                Guest::NotAsked => remaining.running.push(id.vm),
                Guest::Asked => {
                    remaining.running.push(id.vm.clone());
                    self.asked.insert(id);
                }
            }
        }
        Ok(remaining)
    }

    async fn press(&self, id: &VmmId, again: bool) -> Guest {
        let folder = folder_of(self.data_dir, id);
        let mut client = VmmClient::new(link_to(&folder, None));
        let now = WatchInfoRequest {
            seen_seq: u64::MAX,
            wait_ms: 0,
        };
        let info = match with_timeout(VMM_CALL_TIMEOUT, client.watch_info(now)).await {
            Ok(info) => info,
            Err(fault) if fault.code == Code::HostUnreachable => return Guest::NotAsked,
            Err(_) => return Guest::Gone,
        };
        match info.state() {
            VmmState::Running => {}
            VmmState::Frozen | VmmState::HandedOver => return Guest::Frozen,
            // The guest runs on another host and still fetches pages from this VMM.
            VmmState::PostCopySource => return Guest::NotAsked,
            _ => return Guest::Gone,
        }
        let pressed = info.devices.map_or(0, |devices| devices.power_button_seq);
        if self.asked.contains(id) || (pressed > 0 && !again) {
            return Guest::Asked;
        }
        if let Some(Err(error)) = within(NOTE_TIMEOUT, move || note_host_left(&folder)).await {
            tracing::warn!(vmm = %id, "cannot record that it must start again: {error}");
        }
        tracing::info!(vmm = %id, "pressing the power button without the controllers");
        let request = PowerButtonRequest {
            request: pressed.saturating_add(1),
        };
        match with_timeout(VMM_CALL_TIMEOUT, client.power_button(request)).await {
            Ok(_) => Guest::Asked,
            Err(fault) => {
                tracing::warn!(vmm = %id, "cannot press the power button: {fault}; retrying");
                Guest::NotAsked
            }
        }
    }
}

impl Remaining {
    /// Returns an error that names the remaining VMs, if there are any. Also fails if the host serves a running Ceph.
    pub(super) fn outcome(&self, host: &str, serves_ceph: bool) -> anyhow::Result<()> {
        let groups = [
            (&self.running, "did not shut down in time"),
            (
                &self.frozen,
                "cannot shut down without a lease from the controllers or witnesses; next time, run `ctl cluster shutdown` first",
            ),
        ];
        let groups = groups.iter().filter(|(vms, _)| !vms.is_empty());
        let problems: Vec<String> = groups
            .map(|(vms, why)| format!("{} {why}", vms.join(", ")))
            .collect();
        if !problems.is_empty() {
            bail!("{host} is not empty: {}", problems.join("; "));
        }
        if serves_ceph {
            bail!("no guest runs on {host}, but no leader has confirmed that Ceph can do without it");
        }
        tracing::info!("no guest runs on {host}: it is safe to shut down");
        Ok(())
    }
}
