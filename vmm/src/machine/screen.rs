//! The machine's part in the screen and the CD-ROM drive: when they can be used.

use std::path::Path;

use drover_proto::v1::{ReadScreenRequest, SetCdRequest, VmmInfo, VmmState, WriteScreenRequest};
use drover_proto::{ApiError, Code};
use tracing::info;

use super::{Core, Machine};
use crate::block::cd::Cd;
use crate::devices::chipset::Chipset;
use crate::devices::screen::picture::Reading;
use crate::sys::time::boottime_ns;
use crate::vm::Vm;

impl Machine {
    /// The VM and its chipset, if it has a screen and its guest runs here or is frozen. The memory of any other VM may be
    /// incomplete.
    fn with_screen(&self) -> Result<(&Vm, &Chipset), ApiError> {
        if self.config.firmware.is_none() {
            let message = "the VM has no screen, because it boots without firmware";
            return Err(ApiError::new(Code::DeviceMissing, message).field("vm"));
        }
        let state = self.info.borrow().state();
        let vm = self
            .vm()
            .filter(|_| matches!(state, VmmState::Running | VmmState::Frozen));
        let found = vm.and_then(|vm| Some((vm, vm.devices().chipset.as_ref()?)));
        found.ok_or_else(|| {
            let message = format!("cannot show the screen of a VM in {}", state.as_str_name());
            ApiError::new(Code::VmState, message).field("vm")
        })
    }

    /// The changes of the screen. Takes no lock of the machine: reading may wait for a page of a post-copy.
    pub fn read_screen(&self, request: &ReadScreenRequest) -> Result<Reading, ApiError> {
        Ok(self.with_screen()?.1.read_screen(request))
    }

    /// Passes on a viewer's input; returns how many events the VM has. Like console input, none is accepted by a VM that may
    /// be saved at any moment.
    pub fn write_screen(&self, request: &WriteScreenRequest) -> Result<u32, ApiError> {
        let (vm, chipset) = self.with_screen()?;
        let core = self.core();
        if !core.takes_input() || !core.permission.may_run(boottime_ns()) {
            return Ok(0);
        }
        Ok(chipset.write_screen(request, vm.devices().manager.tablet().as_deref()))
    }

    /// Releases the keys of viewers that have gone.
    pub(super) fn expire_viewers(&self, core: &Core) {
        if let (true, Ok((vm, chipset))) = (core.running, self.with_screen()) {
            chipset.expire_viewers(vm.devices().manager.tablet().as_deref());
        }
    }

    /// Inserts or ejects the CD of the running VM.
    pub fn set_cd(&self, request: &SetCdRequest) -> Result<VmmInfo, ApiError> {
        // Without the lock: storage may hang, and grants must not wait for it.
        let cd = (!request.path.is_empty()).then(|| Cd::open(Path::new(&request.path)));
        {
            let core = self.core();
            let Some(drive) = self.check_changeable(&core)?.devices().manager.cd_drive() else {
                return Err(ApiError::new(Code::DeviceMissing, "the VM has no CD-ROM drive").field("vm"));
            };
            if request.revision > drive.revision() {
                drive.change(cd.transpose()?, request.revision);
                info!(path = request.path, "the CD was changed");
                self.publish(&core);
            }
        }
        Ok(self.info())
    }
}
