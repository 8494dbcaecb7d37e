//! Parts of a host that are broken while its agent still answers.

use drover_proto::v1::{Vm, VmDisk};
use drover_state::State;
use tokio::sync::watch;

use crate::pools;

/// The network of kind bridge that every host offers.
pub const BRIDGE: &str = "lan";

/// A broken part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// Writes to the data folder fail.
    FullDisk,
    /// Syncs in the data folder do not return.
    HungDisk,
    /// The host does not reach the pool [`pools::DEFAULT`], if the run has that.
    LostPool,
    /// The guests' bridge has no carrier.
    LostUplink,
}

impl Defect {
    /// Whether the VM's running guest needs this part.
    pub fn affects(self, state: &State, vm: &Vm) -> bool {
        let is_in_pool = |disk: &VmDisk| {
            state
                .volume(&disk.volume)
                .is_some_and(|volume| volume.pool == pools::DEFAULT)
        };
        vm.spec.as_ref().is_some_and(|spec| match self {
            Self::FullDisk | Self::HungDisk => false,
            Self::LostPool => spec.disks.iter().any(is_in_pool),
            Self::LostUplink => spec
                .nics
                .iter()
                .any(|nic| nic.network == BRIDGE && !nic.unplugged),
        })
    }
}

/// The defects of one host; they outlast a boot. Cheap to clone.
#[derive(Clone, Default)]
pub struct Defects(watch::Sender<Vec<Defect>>);

impl Defects {
    /// Whether the host has this defect.
    pub fn has(&self, defect: Defect) -> bool {
        self.0.borrow().contains(&defect)
    }

    /// Whether the host has any.
    pub fn any(&self) -> bool {
        !self.0.borrow().is_empty()
    }

    /// Faults can overlap, so a defect lasts until it was removed as often as added.
    pub(super) fn set(&self, defect: Defect, is_present: bool) {
        self.0.send_modify(|all| {
            if is_present {
                all.push(defect);
            } else if let Some(at) = all.iter().position(|known| *known == defect) {
                all.remove(at);
            }
        });
    }

    /// Waits until `holds`, which may depend only on the defects.
    pub(super) async fn until(&self, holds: impl Fn() -> bool) {
        let mut changes = self.0.subscribe();
        while !holds() && changes.changed().await.is_ok() {}
    }
}
