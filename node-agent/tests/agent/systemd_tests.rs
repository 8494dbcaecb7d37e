//! Tests the agent's notifications to the systemd watchdog.

use drover_capabilities::{Capability, require};
use drover_proto::v1::VmmState;
use tokio::net::UnixDatagram;
use tokio::time::timeout;

use crate::PATIENCE;
use crate::vm_tests::started;
use crate::world::{World, kill_9};

pub async fn only_the_agent_can_notify_the_systemd_watchdog() {
    if !cfg!(feature = "chaos") && !require(&[Capability::Kvm]) {
        return;
    }
    let world = World::new().await;
    let socket = world.dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    let _agent = world
        .agent_program()
        .env("NOTIFY_SOCKET", &socket)
        .env("WATCHDOG_USEC", "600000")
        .env_remove("WATCHDOG_PID")
        .spawn()
        .unwrap();
    world.fleet.say(started);
    let vmm = world.until_state("e1-start", VmmState::Running).await;
    let environment = std::fs::read(format!("/proc/{}/environ", vmm.pid)).unwrap();
    kill_9(&vmm);
    let environment = String::from_utf8_lossy(&environment);
    assert!(environment.contains("DROVER_WITHOUT_KVM="));
    assert!(!environment.contains("NOTIFY_SOCKET=") && !environment.contains("WATCHDOG_USEC="));

    // Discard the notifications sent during startup.
    let mut buffer = [0; 64];
    while systemd.try_recv(&mut buffer).is_ok() {}
    for _ in 0..2 {
        let length = timeout(PATIENCE, systemd.recv(&mut buffer))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(&buffer[..length], b"WATCHDOG=1");
    }
}
