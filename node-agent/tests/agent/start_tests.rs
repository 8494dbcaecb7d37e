//! Tests the agent's startup while another process holds its data folder or its port.

use std::net::TcpListener;
use std::process::Stdio;

use drover_capabilities::{Capability, require};
use drover_node_agent::host::store::Store;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

use crate::PATIENCE;
use crate::world::World;

pub async fn an_agent_starts_when_its_folder_and_its_port_are_released() {
    if !cfg!(feature = "chaos") && !require(&[Capability::Kvm]) {
        return;
    }
    let mut world = World::new().await;
    let folder = Store::open(&world.config.data_dir).unwrap();
    // Use an address unique to this test, so that no other test takes the port once it is released.
    let port = TcpListener::bind("127.0.71.1:0").unwrap();
    world.config.listen = port.local_addr().unwrap();
    let mut agent = world.agent_program().stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(agent.stderr.take().unwrap()).lines();
    let mut until_logged = async |text: &str| loop {
        let line = timeout(PATIENCE, log.next_line()).await.unwrap().unwrap();
        if line.expect("the agent has exited").contains(text) {
            break;
        }
    };
    until_logged("is in use by another agent").await;
    drop(folder);
    until_logged("Address already in use").await;
    drop(port);
    until_logged("agent listening").await;
}

pub async fn second_agent_fails_with_a_data_folder_in_use_error() {
    let world = World::new().await;
    let _first = world.agent().await;
    let log = log_of_failed_start(&world).await;
    let last = log.lines().last().unwrap();
    assert_eq!(last.matches("is in use by another agent").count(), 1, "{log}");
}

pub async fn port_used_by_another_program_is_reported_immediately() {
    let mut world = World::new().await;
    let port = TcpListener::bind(world.config.listen).unwrap();
    world.config.listen = port.local_addr().unwrap();
    let log = log_of_failed_start(&world).await;
    assert!(
        log.contains("Address already in use") && !log.contains("retrying"),
        "{log}"
    );
}

async fn log_of_failed_start(world: &World) -> String {
    let ended = timeout(PATIENCE, world.agent_program().output()).await;
    let ended = ended.unwrap().unwrap();
    assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    String::from_utf8(ended.stderr).unwrap()
}
