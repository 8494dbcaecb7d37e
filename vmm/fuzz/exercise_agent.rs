//! What the fuzz targets `agent` and `multiport` do with their bytes; the corpus test of the main workspace does the same.

#[path = "../tests/common/driver.rs"]
mod driver;
#[path = "../tests/common/multiport.rs"]
mod multiport;

use drover_vmm::devices::guest_agent::{GuestAgent, REPLY_TIMEOUT_MS};
use multiport::{AGENT_RECEIVE, CONTROL_RECEIVE, Guest};

/// The first byte selects what the VMM asks a connected agent, and the rest are the replies. Whatever they are, the report
/// is bounded and printable, and a shutdown ends with the power button.
#[allow(dead_code, reason = "each target uses one")]
pub fn agent(bytes: &[u8]) {
    let Some((&kind, replies)) = bytes.split_first() else {
        return;
    };
    let mut agent = GuestAgent::default();
    agent.set_open(true);
    agent.receive(b"\xff{\"return\": 1}\n");
    agent.refresh();
    if kind & 1 != 0 {
        agent.begin_freeze().expect("the agent is connected");
    }
    agent.receive(b"\xff{\"return\": 2}\n");
    let (step_ms, mut elapsed_ms) = (u32::from(kind & 2) * 500, 0);
    for piece in replies.chunks(1 + usize::from(kind)) {
        agent.receive(piece);
        agent.advance(step_ms);
        elapsed_ms += step_ms;
    }
    let info = agent.info();
    assert!(info.addresses.len() <= 64 && info.filesystems.len() <= 64);
    let names = info.os.iter().map(|os| &os.name);
    let interfaces = info.addresses.iter().map(|address| &address.interface);
    let mountpoints = info.filesystems.iter().map(|filesystem| &filesystem.mountpoint);
    for text in names.chain(interfaces).chain(mountpoints) {
        assert!(text.chars().count() <= 128 && !text.contains(char::is_control));
    }
    if agent.is_connected() {
        assert!(agent.shut_down() && agent.advance(u32::MAX));
    } else {
        // Only a timeout disconnects the agent. The caller then presses the button at once.
        assert!(elapsed_ms >= REPLY_TIMEOUT_MS && !agent.shut_down());
    }
}

/// Each step is a queue, a length, and for a transmit queue that many bytes. Whatever a driver sends, the device leaves a
/// state that restores, and works after a reset.
#[allow(dead_code, reason = "each target uses one")]
pub fn multiport(bytes: &[u8]) {
    let Some((&has_console, mut bytes)) = bytes.split_first() else {
        return;
    };
    let mut guest = Guest::new(has_console & 1 != 0);
    guest.start();
    while let [queue, length, rest @ ..] = bytes {
        let queue = usize::from(queue % 6);
        bytes = rest;
        if [0, CONTROL_RECEIVE, AGENT_RECEIVE].contains(&queue) {
            guest.receive(queue, u32::from(*length));
        } else {
            let (data, rest) = rest.split_at(rest.len().min(usize::from(*length)));
            guest.send(queue, data);
            bytes = rest;
        }
    }
    let target = Guest::new(has_console & 1 != 0);
    if let Err(what) = target.rig.device.restore(&guest.rig.device.save()) {
        panic!("a saved console is refused: {what}");
    }
    guest.start();
    guest.connect();
}
