//! Removes control characters from texts of hosts and guests before they enter the state: administrators read them in
//! terminals, and a guest can put escape sequences into them.

use drover_proto::v1::{Reason, VmDevices};

/// Replaces control characters in a reason's message.
pub fn sanitize(reason: Option<&mut Reason>) {
    if let Some(reason) = reason
        && reason.message.contains(is_unsafe)
    {
        reason.message = reason.message.replace(is_unsafe, "\u{fffd}");
    }
}

/// Sanitizes the reasons and I/O paths of all devices.
pub fn sanitize_devices(devices: Option<&mut VmDevices>) {
    let Some(devices) = devices else { return };
    sanitize(devices.cdrom_problem.as_mut());
    for device in &mut devices.devices {
        sanitize(device.reason.as_mut());
        device.io_path.retain(|character| !character.is_control());
    }
}

fn is_unsafe(character: char) -> bool {
    character.is_control() && character != '\n'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_replaced_and_text_is_kept() {
        let mut reason = Reason {
            message: "no kernel \u{1b}[2J\u{9b}31m/boot/größe\r\nsee above".to_owned(),
            ..Reason::default()
        };
        sanitize(Some(&mut reason));
        assert_eq!(
            reason.message,
            "no kernel \u{fffd}[2J\u{fffd}31m/boot/größe\u{fffd}\nsee above"
        );
    }
}
