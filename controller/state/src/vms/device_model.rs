//! Determines the device model version of running and booting VMs.

use drover_proto::v1::Vm;

use crate::levels::GUEST_DEVICES;
use crate::limits::MODEL_FIRMWARE;
use crate::state::State;

/// The device model of the VM's run, if one of its VMMs has reported it.
pub(crate) fn of_run(vm: &Vm) -> Option<u32> {
    let reported = vm.devices.as_ref().map(|devices| devices.device_model);
    Some(reported.unwrap_or(vm.handed_over_device_model)).filter(|model| *model > 0)
}

/// The highest device model with which a guest may boot: one that every host can take over, even after a rollback.
pub(crate) fn offered(state: &State) -> u32 {
    match state.feature_level() >= GUEST_DEVICES {
        true => state.device_model(),
        false => state.device_model().min(MODEL_FIRMWARE),
    }
}
