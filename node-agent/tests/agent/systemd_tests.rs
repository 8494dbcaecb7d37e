//! The agent's program under systemd's watchdog.

use drover_capabilities::{Capability, require};
use drover_proto::v1::VmmState;
use serde_json::json;
use tokio::net::UnixDatagram;
use tokio::process::Command;
use tokio::time::timeout;

use crate::PATIENCE;
use crate::vm_tests::started;
use crate::world::{World, kill_9};

pub async fn the_agent_notifies_the_watchdog_and_its_vmms_cannot() {
    if !cfg!(feature = "chaos") && !require(&[Capability::Kvm]) {
        return;
    }
    let world = World::new().await;
    let (config, file) = (&world.config, world.dir.path().join("agent.json"));
    let text = json!({
        "cluster_id": config.cluster_id, "name": config.name, "data_dir": config.data_dir,
        "listen": config.listen, "advertise": config.advertise, "migration_ip": config.migration_ip,
        "controllers": config.controllers, "images_dir": config.images_dir, "vmm": config.vmm,
        "tls": {"ca": config.tls.ca, "cert": config.tls.cert, "key": config.tls.key}, "sandbox": "off",
    });
    std::fs::write(&file, text.to_string()).unwrap();
    let socket = world.dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    let _agent = Command::new(env!("CARGO_BIN_EXE_drover-agent"))
        .arg("--config")
        .arg(&file)
        .env("DROVER_WITHOUT_KVM", "1")
        .env("NOTIFY_SOCKET", &socket)
        .env("WATCHDOG_USEC", "600000")
        .env_remove("WATCHDOG_PID")
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    world.fleet.say(started);
    let vmm = world.until_state("e1-start", VmmState::Running).await;
    let environment = std::fs::read(format!("/proc/{}/environ", vmm.pid)).unwrap();
    kill_9(&vmm);
    let environment = String::from_utf8_lossy(&environment);
    assert!(environment.contains("DROVER_WITHOUT_KVM="));
    assert!(!environment.contains("NOTIFY_SOCKET=") && !environment.contains("WATCHDOG_USEC="));

    // Those of the start do not count.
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
